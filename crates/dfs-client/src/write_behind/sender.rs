//! Sends the write-behind log to the leader in batches, one batch at a time. The files of a batch
//! are uploaded concurrently, and the whole batch takes one Raft entry.
//!
//! A batch is retried through outages, a lack of space and the expiry of its session. If a change
//! fails, it is dropped together with all later changes, because they may depend on it. The new
//! files of the dropped changes go to the trash.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use dfs_lease::DentryName;
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{
    status::RpcError,
    v1::{self, commit_result, mutate_request::Op},
};
use dfs_types::{Attr, ErrorCode, InodeId, name::NAME_MAX};
use futures::{StreamExt, stream};

use super::{ChangeLog, LogEntry, LogObserver};
use crate::{
    Error,
    connection::meta_client::{MetaClient, Retry},
    file::{FileContext, LoggedCommit},
    state::session::LockLoss,
};

/// Number of files whose chunks are uploaded concurrently.
const UPLOADS_MAX: usize = 256;

/// Delay before a batch is sent again while the cluster is in safe mode.
const SAFE_MODE_DELAY: Duration = Duration::from_secs(1);

/// Stands for `/` in the trash name of a file whose directories were never created.
const ESCAPED_SLASH: &[u8] = b"%2F";

/// A logged change that is ready to be sent. If it creates a file, the file's data has been
/// uploaded.
struct UploadedEntry {
    entry: LogEntry,
    commit: Option<LoggedCommit>,
}

/// Enables write-behind for a client for as long as it exists. See
/// [`Client::write_behind`](crate::Client::write_behind). Dropping it discards the changes that are
/// still in the log.
pub struct LogSender {
    log: Arc<ChangeLog>,
    context: Arc<FileContext>,
}

impl LogSender {
    pub(crate) fn new(
        log: Arc<ChangeLog>,
        context: Arc<FileContext>,
        observer: Arc<dyn LogObserver>,
    ) -> Self {
        log.set_observer(Some(observer));
        Self { log, context }
    }

    /// Sends the logged changes forever.
    pub async fn run(self) {
        loop {
            let mut entries = upload(self.log.next_batch().await).await;
            let mut limit = entries.len();
            while !entries.is_empty() {
                match self.send_front(&mut entries, limit).await {
                    Ok(()) => {}
                    // The batch is too large for the state machine's work budget. Retry with half
                    // as many changes.
                    Err(error) if error.code() == ErrorCode::TooLarge && limit > 1 => limit /= 2,
                    Err(error) => self.fail(std::mem::take(&mut entries), error).await,
                }
            }
        }
    }

    fn meta(&self) -> &MetaClient {
        self.context.meta()
    }

    /// Sends up to `limit` of `entries` as one batch, and removes those that are applied.
    ///
    /// # Errors
    /// The first of the remaining entries has failed.
    async fn send_front(
        &self,
        entries: &mut VecDeque<UploadedEntry>,
        limit: usize,
    ) -> Result<(), Error> {
        let meta = self.meta();
        let id = rand::random_range(1..u64::MAX);
        let (ticket, mut response) = loop {
            let session = LoggedCommit::current_session(&self.context).await?;
            let commits = entries
                .iter_mut()
                .take(limit)
                .filter_map(|entry| entry.commit.as_mut());
            futures::future::join_all(commits.map(LoggedCommit::revive)).await;
            if session.is_lost() {
                continue;
            }
            let batch = self.batch_of(entries.iter().take(limit), id)?;
            failpoint::hit(Failpoint::CommitChunksStored);
            let ticket = meta.cache().ticket();
            let sent = meta.mutate_in_session(
                &session,
                Retry::Forever,
                "apply the logged changes",
                Op::Batch(batch),
            );
            match sent.await {
                Ok(response) => break (ticket, response),
                Err(error) if error.code() == ErrorCode::SessionExpired => {}
                Err(error) if error.code() == ErrorCode::ReadOnly => {
                    tokio::time::sleep(SAFE_MODE_DELAY).await
                }
                Err(error) if error.code() == ErrorCode::ChunkMissing => {
                    tracing::info!(%error, "storing the files of a batch again");
                    let commits = entries.iter_mut().filter_map(|entry| entry.commit.as_mut());
                    futures::future::join_all(commits.map(LoggedCommit::store_again)).await;
                }
                Err(error) if error.is_lack_of_space() && meta.wait_for_space(&error).await => {}
                Err(error) => return Err(error),
            }
        };
        failpoint::hit(Failpoint::CommitAcknowledged);
        let count = entries.len().min(response.applied_changes as usize);
        let applied: Vec<_> = entries.drain(..count).collect();
        let targets = applied.iter().map(|applied| &applied.entry.targets);
        meta.cache().finish_batch(ticket, targets, &response);
        let mut attrs = std::mem::take(&mut response.commits)
            .into_iter()
            .map(committed_attr);
        for UploadedEntry { mut entry, commit } in applied {
            entry.charge.consume_all();
            if let (Some(file), Some(commit)) = (entry.file, commit) {
                (file.on_commit)(commit.finish(attrs.next().flatten()));
            }
        }
        self.log.record_processed(count);
        match response.batch_error {
            Some(detail) => {
                let code = ErrorCode::from_wire(detail.code).unwrap_or(ErrorCode::Internal);
                Err(Error::Rpc {
                    operation: "send a batch".to_owned(),
                    source: RpcError::new(code, detail.message),
                })
            }
            None if count == 0 => Err(Error::MissingField {
                field: "applied_changes",
            }),
            None => Ok(()),
        }
    }

    /// Builds a batch from `entries`. It ends before the first entry that must not be applied.
    ///
    /// # Errors
    /// The very first entry must not be applied.
    fn batch_of<'a>(
        &self,
        entries: impl Iterator<Item = &'a UploadedEntry>,
        id: u64,
    ) -> Result<v1::Batch, Error> {
        let lost_locks = self.meta().sessions().lost_locks();
        let mut batch = v1::Batch {
            id,
            ..v1::Batch::default()
        };
        for UploadedEntry { entry, commit } in entries {
            // If a writer of the change has lost a lock since, the change may have relied on that
            // lock, which another client may hold now.
            let is_fenced = match lost_locks.advance(&mut entry.lock_losses.clone(), InodeId(0)) {
                LockLoss::None => false,
                LockLoss::OtherFile(holders) => entry.is_written_by(&holders),
                LockLoss::ThisFile => true,
            };
            let file = if is_fenced {
                Err(Error::rejected(
                    ErrorCode::SessionExpired,
                    "apply a change that was logged under a lost lock",
                ))
            } else {
                commit.as_ref().map(LoggedCommit::commit).transpose()
            };
            match file {
                Ok(file) => batch.files.extend(file.map(Into::into)),
                Err(error) if batch.changes.is_empty() => return Err(error),
                Err(_) => break,
            }
            batch.writer = entry.writer.0;
            batch.changes.push(entry.change.clone());
        }
        Ok(batch)
    }

    /// Drops `entries` and the rest of the log after a failure, and saves their new files in the
    /// trash.
    async fn fail(&self, mut entries: VecDeque<UploadedEntry>, cause: Error) {
        entries.extend(upload(self.log.take_all()).await);
        let cache = self.meta().cache();
        let changes = entries.len();
        let mut dropped = Vec::new();
        let mut saves = Vec::new();
        let mut names = DroppedNames::of(&entries);
        let root = self.meta().subtree_root().await;
        for UploadedEntry { entry, commit } in entries {
            dropped.push(entry.targets);
            if let (Some(file), Some(commit)) = (entry.file, commit) {
                let (dir, name) = names.take(file.file.ino());
                saves.push(async move {
                    let outcome = commit.send_to_trash([dir, root], name).await;
                    let is_saved = outcome.is_ok();
                    (file.on_commit)(outcome);
                    is_saved
                });
            }
        }
        let saved: Vec<bool> = stream::iter(saves).buffered(UPLOADS_MAX).collect().await;
        cache.give_up(dropped.iter());
        let error = Error::LogFailed {
            changes,
            files: saved.len(),
            trashed: saved.iter().filter(|is_saved| **is_saved).count(),
            source: Box::new(cause),
        };
        tracing::error!(%error, "write-behind has failed");
        self.meta().log().replace_failure(Some(error));
        // The cluster's health must show the loss by the time that a sync reports it, and a session
        // renewal tells the leader. Wait for two renewals, because the first to finish may have
        // started before the failure.
        self.meta().sessions().renew_until(2, || false).await;
        self.log.record_processed(changes);
    }
}

impl Drop for LogSender {
    fn drop(&mut self) {
        self.log.set_observer(None);
        drop(self.log.take_all());
    }
}

/// The names that the new files of dropped changes would have had, from which their names in the
/// trash are built.
#[derive(Default)]
struct DroppedNames {
    /// The directories that were never created, with their names.
    dirs: BTreeMap<InodeId, DentryName>,
    files: BTreeMap<InodeId, DentryName>,
}

impl DroppedNames {
    fn of(entries: &VecDeque<UploadedEntry>) -> Self {
        let mut names = Self::default();
        for UploadedEntry { entry, .. } in entries {
            let op = entry
                .change
                .request
                .as_ref()
                .and_then(|request| request.op.as_ref());
            match (op, &entry.file) {
                (_, Some(new)) => _ = names.files.insert(new.file.ino(), new.name.clone()),
                (Some(Op::Mkdir(op)), _) => {
                    _ = names.dirs.insert(
                        InodeId(entry.change.new_ino),
                        DentryName::new(InodeId(op.parent), &op.name),
                    )
                }
                (Some(Op::Rename(op)), _) => {
                    let from = DentryName::new(InodeId(op.parent), &op.name);
                    // If several inodes had this name, the newest has replaced the others. Inode
                    // numbers grow, so that is the last match.
                    let mut all = names.files.values_mut().chain(names.dirs.values_mut());
                    if let Some(name) = all.rfind(|name| **name == from) {
                        *name = DentryName::new(InodeId(op.new_parent), &op.new_name);
                    }
                }
                _ => {}
            }
        }
        names
    }

    /// Returns the nearest ancestor of a file that exists in the cluster, and the file's path from
    /// there, escaped to form a single name.
    fn take(&mut self, ino: InodeId) -> (InodeId, Vec<u8>) {
        let Some(DentryName { mut dir, name }) = self.files.remove(&ino) else {
            return (InodeId::ROOT, ino.to_string().into_bytes());
        };
        let mut path = name.to_vec();
        while let Some(parent) = self.dirs.get(&dir) {
            path = [&parent.name, ESCAPED_SLASH, &path].concat();
            dir = parent.dir;
        }
        (dir, path.split_off(path.len().saturating_sub(NAME_MAX)))
    }
}

async fn upload(entries: Vec<LogEntry>) -> VecDeque<UploadedEntry> {
    let mut uploads = Vec::with_capacity(entries.len());
    for entry in entries {
        uploads.push(async move {
            let commit = match entry.file.as_ref().map(|logged| logged.file.clone()) {
                Some(file) => Some(Box::pin(LoggedCommit::upload(file)).await),
                None => None,
            };
            UploadedEntry { entry, commit }
        });
    }
    stream::iter(uploads).buffered(UPLOADS_MAX).collect().await
}

fn committed_attr(result: v1::CommitResult) -> Option<Attr> {
    match result.result? {
        commit_result::Result::Attr(attr) => attr.try_into().ok(),
        commit_result::Result::Error(_) => None,
    }
}
