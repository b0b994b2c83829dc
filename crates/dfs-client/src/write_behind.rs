//! Write-behind: in directories on which it has an exclusive lease, a client completes changes
//! locally and queues them in one ordered, bounded, in-memory log. See
//! `docs/adr/0035-write-behind.md`.
//!
//! A change is logged only if the cache proves that it will succeed. It takes effect in the cache
//! at once, and [`LogSender`] sends it to the leader shortly afterwards, in a batch. A mutation
//! that is not logged first waits until the log is applied. So does a read of an item that a logged
//! change affects, if the item is no longer cached. The cluster therefore always holds a prefix of
//! the client's changes. If logged changes are lost, the client refuses further changes until the
//! loss is acknowledged with
//! [`Client::acknowledge_log_failure`](crate::Client::acknowledge_log_failure).
//!
//! Locks are taken in this order: the state of a file, the cache, the queue, the space grants.

mod decision;
mod sender;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use dfs_lease::{DentryName, ExclusiveMode};
use dfs_proto::v1::{self, mutate_request::Op};
use dfs_types::{
    InodeId, SessionId,
    commit::{LOGGED_BYTES_MAX, LOGGED_CHANGES_MAX},
};
use parking_lot::Mutex;
use tokio::time::Instant;

pub(crate) use self::decision::Decision;
pub use self::sender::LogSender;
use crate::{
    Error,
    base::{caller::CallingThread, writers::Writers},
    cancellation,
    connection::meta_client::MetaClient,
    file::{ClusterFile, CommitOutcome, LOGGED_FILE_BYTES_MAX},
    state::{
        metadata_cache::LoggedTargets,
        session::{LockLossCursor, SpaceCharge},
    },
    types::EntryName,
};

/// How long a change waits for others to join its batch.
const BATCH_DELAY: Duration = Duration::from_millis(100);

/// A batch is sent without delay once the log has reached its capacity divided by this number.
const BATCH_FILL_DIVISOR: usize = 4;

/// Receives the result of a logged commit. A file that has gone to the trash has no links.
pub type CommitCallback = Box<dyn FnOnce(Result<CommitOutcome, Error>) + Send>;

/// Is told when the log of a client becomes non-empty or empty. The methods run under the log's
/// locks, so they must not call the client.
pub trait LogObserver: Send + Sync {
    /// Called just before a change is added to an empty log.
    fn on_dirty(&self);

    /// Called when all logged changes have been applied, or their loss has been acknowledged.
    fn on_clean(&self);
}

/// One logged change.
struct LogEntry {
    /// The session that held the exclusive leases when the change was logged.
    writer: SessionId,
    /// Marks the file locks that had already been lost when the change was logged. If one of its
    /// writers loses an exclusive lock later, the change is not applied.
    lock_losses: LockLossCursor,
    writers: Writers,
    logged_at: Instant,
    change: v1::LoggedChange,
    targets: LoggedTargets,
    file: Option<LoggedFile>,
    /// The quota that is set aside for the inode or link that the change adds. A new file has its
    /// own charges.
    charge: SpaceCharge,
}

impl LogEntry {
    /// Whether one of `holders`, or a descendant of one, may have contributed to the change.
    fn is_written_by(&self, holders: &[crate::LockHolder]) -> bool {
        let mut files = self.file.iter();
        self.writers.may_include(holders) || files.any(|logged| logged.file.is_written_by(holders))
    }
}

/// The new file that a logged change commits.
struct LoggedFile {
    file: ClusterFile,
    name: DentryName,
    on_commit: CommitCallback,
}

#[derive(Default)]
struct LogQueue {
    /// The changes that the sender has not taken yet.
    entries: VecDeque<LogEntry>,
    /// `None` unless a sender exists.
    observer: Option<Arc<dyn LogObserver>>,
}

/// The log of one client. Nothing is logged unless a [`LogSender`] exists.
pub(crate) struct ChangeLog {
    meta: Arc<MetaClient>,
    queue: Mutex<LogQueue>,
}

impl ChangeLog {
    pub(crate) fn new(meta: Arc<MetaClient>) -> Self {
        Self {
            meta,
            queue: Mutex::default(),
        }
    }

    /// Runs `decide`, and logs the change if `decide` returns a result. Returns `None` if the
    /// change was not logged, and the caller must then send it to the leader.
    ///
    /// # Errors
    /// The calling thread has lost a lock, or the log has stayed full until the deadline.
    pub(crate) async fn log<R>(
        &self,
        decide: impl FnOnce(&mut Decision<'_>) -> Option<R>,
    ) -> Result<Option<R>, Error> {
        if !self.wait_for_room().await? {
            return Ok(None);
        }
        let lost_locks = self.meta.sessions().lost_locks();
        let lock_losses = lost_locks.end();
        lost_locks.check_caller(CallingThread::current(), None)?;
        if cancellation::is_cancelled() {
            return Ok(None);
        }
        Ok(self.append(lock_losses, |decision| Some((decide(decision)?, None))))
    }

    /// Like [`Self::log`], for a change that creates an inode in `parent`. `decide` receives the
    /// number of the new inode.
    pub(crate) async fn log_creation<R>(
        &self,
        parent: InodeId,
        decide: impl FnOnce(&mut Decision<'_>, InodeId) -> Option<R>,
    ) -> Result<Option<R>, Error> {
        let mode = || {
            self.meta
                .cache()
                .update(|table, now| Some(table.exclusive(parent, now)?.value.mode))
        };
        if !self.meta.log().is_enabled() || mode() != Some(ExclusiveMode::WriteBehind) {
            return Ok(None);
        }
        let (_, ino) = self.meta.allocate_inode().await?;
        self.log(|decision| decide(decision, ino)).await
    }

    /// Like [`Self::log`], for a change that removes `name` from `dir`.
    ///
    /// A client normally gets the exclusive lease on a directory with the response to its first
    /// change there. Removing a tree would then wait for the leader at least once per directory.
    /// This method therefore requests the leases for many directories of the tree at once, with
    /// `ClaimDirectories`.
    pub(crate) async fn log_removal<R>(
        &self,
        (dir, name): (InodeId, &[u8]),
        decide: impl Fn(&mut Decision<'_>) -> Option<R>,
    ) -> Result<Option<R>, Error> {
        let logged = self.log(&decide).await?;
        if logged.is_some() || !self.meta.log().is_enabled() {
            return Ok(logged);
        }
        let cache = self.meta.cache();
        let Some(dirs) = cache.update(|table, now| table.directories_to_claim(dir, name, now))
        else {
            return Ok(None);
        };
        let dirs = dirs.iter().map(|dir| dir.0).collect();
        let op = Op::ClaimDirectories(v1::ClaimDirectories { dirs });
        let operation = format!("remove {}", EntryName(dir, name));
        match Box::pin(self.meta.mutate_beside_log(operation, op)).await {
            Ok(_) => self.log(decide).await,
            // Fail now. Falling back to a request for the removal would only wait for another
            // deadline.
            Err(error) if error.is_ambiguous() || error.code().is_retryable() => Err(error),
            // The metadata nodes may run an earlier release that lacks this operation, so fall back
            // to a request for the removal. Any other cause of the error will fail that request
            // too.
            Err(error) => {
                tracing::debug!(%error, "cannot claim directories");
                Ok(None)
            }
        }
    }

    /// See [`Client::commit_behind`](crate::Client::commit_behind).
    pub(crate) async fn log_commit(
        &self,
        file: &ClusterFile,
        on_commit: impl FnOnce() -> CommitCallback,
    ) -> Result<bool, Error> {
        if file.is_created() || !self.wait_for_room().await? {
            return Ok(false);
        }
        let lock_losses = self.meta.sessions().lost_locks().end();
        Ok(file.enter_log(|new| {
            if !self.meta.log().reserve(new.bytes) {
                return false;
            }
            let logged = self.append(lock_losses, |decision| {
                decision.create_file(new)?;
                let file = LoggedFile {
                    file: file.clone(),
                    name: DentryName::new(new.parent, &new.name),
                    on_commit: on_commit(),
                };
                Some(((), Some(file)))
            });
            if logged.is_none() {
                self.meta.log().release(new.bytes);
            }
            logged.is_some()
        }))
    }

    /// Waits until the log has room for a change of the maximum size. Returns false if write-behind
    /// is disabled.
    async fn wait_for_room(&self) -> Result<bool, Error> {
        let progress = self.meta.log();
        while progress.is_enabled() {
            let processed = progress.processed();
            let changes = progress.end() - processed;
            let has_room = changes < LOGGED_CHANGES_MAX as u64
                && progress.bytes() + LOGGED_FILE_BYTES_MAX <= LOGGED_BYTES_MAX;
            if has_room || changes == 0 {
                return Ok(true);
            }
            self.meta.wait_for_log(processed + 1).await?;
        }
        Ok(false)
    }

    /// Runs `decide` and queues its change. Both happen under the lock of the cache, so a recall
    /// either prevents the change or finds it in the queue.
    fn append<R>(
        &self,
        lock_losses: LockLossCursor,
        decide: impl FnOnce(&mut Decision<'_>) -> Option<(R, Option<LoggedFile>)>,
    ) -> Option<R> {
        let session = self.meta.sessions().live_session()?;
        let progress = self.meta.log();
        let writers = Writers::caller();
        self.meta.cache().update(|table, now| {
            let mut queue = self.queue.lock();
            let observer = queue.observer.as_ref()?;
            let changes = progress.end() - progress.processed();
            if changes >= LOGGED_CHANGES_MAX as u64 || progress.check().is_err() {
                return None;
            }
            let space = self.meta.sessions().space();
            let mut decision = Decision::new(table, now, &session, space, self.meta.clock().now());
            let (result, file) = decide(&mut decision)?;
            let (change, targets, charge) = decision.finish();
            if changes == 0 {
                observer.on_dirty();
            }
            let logged_at = Instant::now();
            queue.entries.push_back(LogEntry {
                writer: session.id(),
                lock_losses,
                writers,
                logged_at,
                change,
                targets,
                file,
                charge,
            });
            progress.record_append();
            if queue.entries.len() == 1 || self.is_batch_full(&queue) {
                progress.wake_sender();
            }
            Some(result)
        })
    }

    fn is_batch_full(&self, queue: &LogQueue) -> bool {
        queue.entries.len() >= LOGGED_CHANGES_MAX / BATCH_FILL_DIVISOR
            || self.meta.log().bytes() >= LOGGED_BYTES_MAX / BATCH_FILL_DIVISOR as u64
    }

    /// Waits until a batch is due, and removes it from the queue. All earlier batches must have
    /// been applied or dropped.
    async fn next_batch(&self) -> Vec<LogEntry> {
        let progress = self.meta.log();
        loop {
            let due_at = {
                let mut queue = self.queue.lock();
                let due_at = queue
                    .entries
                    .front()
                    .map(|entry| entry.logged_at + BATCH_DELAY);
                let is_awaited = progress.awaited() > progress.processed();
                if due_at.is_some_and(|at| {
                    is_awaited || at <= Instant::now() || self.is_batch_full(&queue)
                }) {
                    return take_batch(
                        &mut queue.entries,
                        progress.awaited().saturating_sub(progress.processed()),
                    );
                }
                due_at
            };
            match due_at {
                // The next iteration handles a timeout like a notification.
                Some(at) => drop(tokio::time::timeout_at(at, progress.sender_needed()).await),
                None => progress.sender_needed().await,
            }
        }
    }

    /// Removes and returns all queued changes. Also gives up the exclusive leases, so that nothing
    /// is logged until a later response grants new ones.
    fn take_all(&self) -> Vec<LogEntry> {
        self.meta.cache().update(|table, _| {
            table.end_exclusive();
            self.queue.lock().entries.drain(..).collect()
        })
    }

    /// Counts changes that have been applied or dropped.
    fn record_processed(&self, changes: usize) {
        let queue = self.queue.lock();
        let progress = self.meta.log();
        if let Some(observer) = &queue.observer
            && progress.processed() + changes as u64 == progress.end()
            && progress.check().is_ok()
        {
            observer.on_clean();
        }
        let previous_health = progress.health();
        progress.record_processed(changes);
        if progress.health() != previous_health {
            self.meta.sessions().renew_now();
        }
    }

    /// See [`Client::acknowledge_log_failure`](crate::Client::acknowledge_log_failure).
    pub(crate) fn acknowledge_failure(&self) -> Result<(), Error> {
        let queue = self.queue.lock();
        let Some(failure) = self.meta.log().replace_failure(None) else {
            return Ok(());
        };
        if let Some(observer) = &queue.observer {
            observer.on_clean();
        }
        self.meta.sessions().renew_now();
        Err(failure)
    }

    /// Enables logging if `observer` is `Some`, and disables it otherwise.
    fn set_observer(&self, observer: Option<Arc<dyn LogObserver>>) {
        self.meta.log().set_enabled(observer.is_some());
        self.queue.lock().observer = observer;
    }
}

/// Removes the next batch from the front of `entries`. All its changes were logged by the same
/// session. A caller is waiting for the first `awaited` entries to be applied.
fn take_batch(entries: &mut VecDeque<LogEntry>, awaited: u64) -> Vec<LogEntry> {
    let writer = entries.front().map(|entry| entry.writer);
    let mut count = entries
        .iter()
        .take_while(|entry| Some(entry.writer) == writer)
        .count();
    // Hold back the last change if it commits a file that has just been closed, and nobody waits
    // for it. Programs often write to such a file or set its attributes right afterwards.
    let is_last_fresh = entries
        .back()
        .is_some_and(|entry| entry.file.is_some() && entry.logged_at.elapsed() < BATCH_DELAY);
    if count == entries.len() && count as u64 > awaited.max(1) && is_last_fresh {
        count -= 1;
    }
    entries.drain(..count).collect()
}
