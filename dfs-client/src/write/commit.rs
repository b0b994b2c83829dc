//! Commits the content and releases the write lease.

use std::{sync::atomic::Ordering, time::Duration};

use dfs_common::{Attr, ChunkRef, ErrorCode, FileId, SetAttr, SetTime, layout::chunk_count};
use dfs_daemon::failpoint::{self, Failpoint};
use dfs_proto::{convert, v1, v1::mutate_request::Op};

use super::{WriterInner, WriterState, background_commit::CommitBackoff, slot::Slot};
use crate::{
    Error,
    meta_client::LeaseGuard,
    types::{optional_attr, required_attr},
};

impl WriterInner {
    /// The pending version; opens a new one if it has ended.
    pub(super) async fn ensure_lease(&self, state: &mut WriterState) -> Result<FileId, Error> {
        match state.lease_id {
            Some(file_id) => Ok(file_id),
            None => self.claim(state, self.request_lease().await?),
        }
    }

    /// Like [`Self::ensure_lease`], but does not hold the state while it waits for the cluster.
    pub(super) async fn prefetch_lease(&self) -> Result<(), Error> {
        if !self.has_lease.load(Ordering::Acquire) {
            let opened = self.request_lease().await?;
            let mut state = self.lock().await?;
            // Otherwise the new one ends here.
            if state.lease_id.is_none() {
                self.claim(&mut state, opened)?;
            }
        }
        Ok(())
    }

    async fn request_lease(&self) -> Result<LeaseGuard, Error> {
        let operation = format!("open inode {} for writing", self.ino);
        let op = |nonce| {
            Op::OpenWrite(v1::OpenWrite {
                ino: self.ino.0,
                nonce,
            })
        };
        self.shared()
            .meta
            .acquire_lease(Some(&self.session), operation, op)
            .await
            .map(|(_, opened)| opened)
    }

    fn claim(&self, state: &mut WriterState, opened: LeaseGuard) -> Result<FileId, Error> {
        let (_, file_id) = opened.claim_required()?;
        state.lease_id = Some(file_id);
        state.commits = 0;
        self.has_lease.store(true, Ordering::Release);
        Ok(file_id)
    }

    pub(super) async fn commit(&self, set: SetAttr, done: bool) -> Result<Attr, Error> {
        let mut state = self.lock().await?;
        let state = &mut *state;
        // Nobody has taken them, and they may be old by now.
        *self.parent_attr.lock() = None;
        if state.has_committed_content && !self.dirty.load(Ordering::Acquire) {
            if done && state.attr.nlink > 0 {
                self.release_lease(state);
            }
            return self.touch(state, set).await;
        }
        let published = async {
            self.trim(state).await?;
            self.flush(state).await?;
            self.send_commit(state, set, done).await
        };
        match published.await {
            Ok(attr) => Ok(attr),
            // There was nothing to lose, and what is written later can still be published.
            Err(error) if error.code() == ErrorCode::AlreadyExists => Err(error),
            Err(error) => Err(self.fail(error)),
        }
    }

    /// Applies attributes that were set after the last publication.
    async fn touch(&self, state: &mut WriterState, mut set: SetAttr) -> Result<Attr, Error> {
        let known = state.attr.mtime_ns;
        set.mtime = set
            .mtime
            .filter(|time| matches!(time, SetTime::Now) || time.at(known) != known);
        if set != SetAttr::default() {
            let dfs = crate::Client {
                inner: self.shared().clone(),
            };
            let attr = dfs.setattr(self.ino, set).await?;
            // `state.attr` describes the version that this writer has published, even if somebody
            // has replaced it since.
            state.attr = Attr {
                file_id: state.attr.file_id,
                ..attr.clone()
            };
            return Ok(attr);
        }
        Ok(state.attr.clone())
    }

    /// Drops bytes after the end of the file, which an interrupted write may have left.
    pub(super) async fn trim(&self, state: &mut WriterState) -> Result<(), Error> {
        let size = self.size.load(Ordering::Acquire);
        match usize::try_from(size % self.chunk_size).expect("chunks are small") {
            // A full last chunk has no room for such bytes, and chunks after it are not committed.
            0 => Ok(()),
            keep => self.cut_slot(state, size / self.chunk_size, keep).await,
        }
    }

    /// Stores every chunk on as many nodes as the write quorum requires.
    async fn flush(&self, state: &mut WriterState) -> Result<(), Error> {
        for index in state.slots.open_indices() {
            self.send(state, index).await?;
        }
        while let Some((_, upload)) = state.slots.any_sending() {
            upload.wait().await.as_ref().map_err(Clone::clone)?;
            state.slots.reap();
        }
        Ok(())
    }

    async fn send_commit(
        &self,
        state: &mut WriterState,
        set: SetAttr,
        done: bool,
    ) -> Result<Attr, Error> {
        let size = self.size.load(Ordering::Acquire);
        let count = chunk_count(
            size,
            u32::try_from(self.chunk_size).expect("chunks are small"),
        );
        state.slots.resize(count);
        let pending = self.ensure_lease(state).await?;
        failpoint::hit(Failpoint::CommitChunksStored);
        let published = self.commit_changes(state, pending, size, set, done).await;
        // Fall back to a full commit if another writer has committed in the meantime.

        let response = match published {
            Ok(Some(response)) => response,
            Err(error) if error.code() != ErrorCode::VersionConflict => {
                return Err(error);
            }
            Ok(None) | Err(_) => {
                let chunks = rows(state.slots.iter().map(committed))?
                    .into_iter()
                    .map(|(_, chunk)| chunk)
                    .collect();
                let file_id = convert::id_bytes(pending.as_bytes());
                let set = Some(convert::set_attr_to_wire(self.ino, &set));
                let op = Op::CommitFile(v1::CommitFile {
                    file_id,
                    size,
                    chunks,
                    attrs: set,
                    release_lease: done,
                });
                self.mutate(op, self.shared().options.deadline).await?
            }
        };
        failpoint::hit(Failpoint::CommitAcknowledged);
        let attr = self.finish_commit(state, pending, response)?;
        // The cluster keeps a file without a name only as long as it has a writer.
        if done && state.attr.nlink > 0 {
            state.lease_id = None;
            self.has_lease.store(false, Ordering::Release);
            self.shared().meta.checkpoint.remove_lease(pending);
        }
        Ok(attr)
    }

    /// Notes that everything was published.
    pub(super) fn finish_commit(
        &self,
        state: &mut WriterState,
        pending: FileId,
        response: v1::MutateResponse,
    ) -> Result<Attr, Error> {
        state.attr = required_attr(response.attr)?;
        *self.parent_attr.lock() = optional_attr(response.dir);
        state
            .attr
            .file_id
            .map(|made| state.recognize_own_commit(pending, made));
        state.base = state
            .attr
            .file_id
            .map(|published| self.shared().meta.sessions.pin(published));
        state.slots.mark_committed();
        state.clone_source_pins.mark_committed();
        state.commit_backoff = CommitBackoff::default();
        self.in_doubt_versions.lock().clear();
        state.has_committed_content = true;
        self.dirty.store(false, Ordering::Release);
        Ok(state.attr.clone())
    }

    /// Publishes only the changed chunks of a large file: the others would take megabytes in each
    /// call. Returns `None` if everything has to be listed.
    async fn commit_changes(
        &self,
        state: &WriterState,
        pending: FileId,
        size: u64,
        set: SetAttr,
        done: bool,
    ) -> Result<Option<v1::MutateResponse>, Error> {
        let base = state.base.as_ref();
        let Some((base, changed)) = base.zip(state.slots.changed()) else {
            return Ok(None);
        };
        let op = self.changes_op(pending, Some(base.file_id()), size, changed, set, done)?;
        self.mutate(op, self.shared().options.deadline)
            .await
            .map(Some)
    }

    /// Publishes `changed` slots on top of `base`, or of nothing.
    pub(super) fn changes_op<'a>(
        &self,
        pending: FileId,
        base: Option<FileId>,
        size: u64,
        changed: impl Iterator<Item = (u64, &'a Slot)>,
        set: SetAttr,
        done: bool,
    ) -> Result<Op, Error> {
        let rows = rows(changed.map(committed))?;
        Ok(Op::CommitChanges(v1::CommitChanges {
            file_id: convert::id_bytes(pending.as_bytes()),
            base: convert::id_bytes(base.unwrap_or(FileId([0; FileId::LEN])).as_bytes()),
            size,
            chunks: rows
                .into_iter()
                .map(|(index, chunk)| v1::ChangedChunk {
                    index,
                    chunk: Some(chunk),
                })
                .collect(),
            attrs: Some(convert::set_attr_to_wire(self.ino, &set)),
            release_lease: done,
        }))
    }

    pub(super) async fn mutate(
        &self,
        op: Op,
        limit: Duration,
    ) -> Result<v1::MutateResponse, Error> {
        self.shared()
            .meta
            .mutate_with_timeout(
                limit,
                &self.session,
                format!("commit inode {}", self.ino),
                op,
            )
            .await
    }

    /// Ends the pending version in the background.
    pub(super) fn release_lease(&self, state: &mut WriterState) {
        self.has_lease.store(false, Ordering::Release);
        if let Some(file_id) = state.lease_id.take() {
            self.shared().meta.release_lease(&self.session, file_id);
        }
    }
}

/// The chunks for a commit, each with the index of its first slot. Consecutive holes are combined
/// into one entry.
pub(crate) fn rows(
    slots: impl Iterator<Item = Result<(u64, v1::CommittedChunk), Error>>,
) -> Result<Vec<(u32, v1::CommittedChunk)>, Error> {
    let mut rows: Vec<(u32, v1::CommittedChunk)> = Vec::new();
    for slot in slots {
        let (index, chunk) = slot?;
        let index = u32::try_from(index).expect("the number of chunks is limited");
        match rows.last_mut() {
            // Only a hole has length 0.
            Some((first, hole))
                if chunk.length == 0 && hole.length == 0 && *first + hole.hole_run == index =>
            {
                hole.hole_run += 1;
            }
            _ => rows.push((index, chunk)),
        }
    }
    Ok(rows)
}

fn committed((index, slot): (u64, &Slot)) -> Result<(u64, v1::CommittedChunk), Error> {
    let chunk = match slot {
        Slot::Hole => (&ChunkRef::HOLE).into(),
        Slot::Stored(stored) if stored.recorded => v1::CommittedChunk {
            replicas: vec![],
            ..(&stored.chunk).into()
        },
        Slot::Stored(stored) => (&stored.chunk).into(),
        Slot::Open(_) | Slot::Sending(_) => {
            return Err(Error::Internal("a chunk to commit is not stored yet"));
        }
    };
    Ok((index, chunk))
}
