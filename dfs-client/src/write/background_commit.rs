//! Background commits, which the application has not requested.
//!
//! They differ from a commit for fsync(2) in three ways. Open chunks are uploaded as copies, so a
//! failure does not affect the writer and the next write needs no read-back. Each step times out
//! within seconds, because writes block meanwhile. And the commit is conditional on the version
//! that this writer knows, so it never overwrites another client's commit.
//!
//! The final commit before a mount takeover blocks no writes and cannot be retried, so it may take
//! as long as a regular commit.

use std::{collections::BTreeMap, sync::atomic::Ordering, time::Duration};

use dfs_common::{Attr, FileId, SetAttr, layout::chunk_count};
use dfs_daemon::failpoint::{self, Failpoint};
use tokio::time::{Instant, timeout};

use super::{
    WriterInner, WriterState,
    slot::{Slot, StoredChunk},
    upload,
};
use crate::{Error, meta_client::VersionPin};

/// Longest time for each step.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after the first failure; it doubles with each further one. What was stored in vain takes
/// space until the file is closed, but what is not saved is lost with this machine.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(600);

/// When something is saved, and therefore how long it may take.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CommitTrigger {
    /// The regular time has come. Writes wait meanwhile. After a failure there is a pause.
    Periodic,
    /// This process hands over to another one.
    Takeover,
}

/// Failures since the last publication.
#[derive(Debug, Default)]
pub(super) struct CommitBackoff {
    pause: Duration,
    until: Option<Instant>,
}

impl CommitBackoff {
    fn add(&mut self) {
        self.pause = (self.pause * 2).clamp(RETRY_PAUSE, RETRY_PAUSE_MAX);
        self.until = Some(Instant::now() + self.pause);
    }
}

impl WriterInner {
    /// See [`super::FileWriter::background_commit`] and `commit_before_takeover`.
    pub(super) async fn background_commit(
        &self,
        trigger: CommitTrigger,
        current: Option<FileId>,
        set: SetAttr,
        is_wanted: impl Fn() -> bool,
    ) -> Result<Option<Attr>, Error> {
        // Checked first: without changes, nothing is lost if the session has ended, and the writer
        // need not fail.
        if !self.dirty.load(Ordering::Acquire) {
            return Ok(None);
        }
        self.with_timeout(trigger, "acquiring the write lease", self.prefetch_lease())
            .await?;
        let mut state = self.lock().await?;
        let state = &mut *state;
        let Some(pending) = state.lease_id else {
            return Ok(None);
        };
        let is_early = trigger == CommitTrigger::Periodic
            && state
                .commit_backoff
                .until
                .is_some_and(|until| Instant::now() < until);
        // Asked under the lock, so that every change that is published has been announced.
        if is_early || !is_wanted() {
            return Ok(None);
        }
        // The last save is tried all the same: the cluster refuses it, but only after everything
        // could be stored.
        if !self.continues(state, pending, current) && trigger == CommitTrigger::Periodic {
            return Ok(None);
        }
        let saved = self.commit_copy(trigger, state, pending, set).await;
        if saved.is_err() {
            state.commit_backoff.add();
            // It may have been published all the same, and be the only version that lists the
            // latest chunks.
            let made = pending.commit_id(state.commits);
            state
                .clone_source_pins
                .keep(made, || self.shared().meta.sessions.pin(made));
        }
        saved.map(Some)
    }

    /// Whether this writer has published the `current` version last, or started from it.
    fn continues(&self, state: &mut WriterState, pending: FileId, current: Option<FileId>) -> bool {
        if current == state.base.as_ref().map(VersionPin::file_id) {
            return true;
        }
        // The answer to an earlier call may have been lost.
        let Some(made) = current.filter(|id| state.recognize_own_commit(pending, *id)) else {
            return false;
        };
        state.base = Some(self.shared().meta.sessions.pin(made));
        state.slots.forget_base();
        true
    }

    async fn commit_copy(
        &self,
        trigger: CommitTrigger,
        state: &mut WriterState,
        pending: FileId,
        set: SetAttr,
    ) -> Result<Attr, Error> {
        self.with_timeout(trigger, "trimming", self.trim(state))
            .await?;
        let copies = self
            .with_timeout(trigger, "storing", self.store_copies(state, pending))
            .await?;
        let size = self.size.load(Ordering::Acquire);
        state.slots.resize(chunk_count(
            size,
            u32::try_from(self.chunk_size).expect("chunks are small"),
        ));
        let changed = state
            .slots
            .differences()
            .map(|(index, slot)| (index, copies.get(&index).unwrap_or(slot)));
        let base = state.base.as_ref().map(VersionPin::file_id);
        let op = self.changes_op(pending, base, size, changed, set, false)?;
        failpoint::hit(Failpoint::CommitChunksStored);
        let made = pending.commit_id(state.commits);
        {
            let mut unanswered = self.in_doubt_versions.lock();
            if !unanswered.contains(&made) {
                unanswered.push(made);
            }
        }
        let response = self.mutate(op, self.step_timeout(trigger)).await?;
        failpoint::hit(Failpoint::CommitAcknowledged);
        let attr = self.finish_commit(state, pending, response)?;
        for (index, copy) in copies {
            if let (Some(open), Slot::Stored(stored)) = (state.slots.open_mut(index), copy) {
                open.copy = Some(stored.chunk);
            }
        }
        Ok(attr)
    }

    fn step_timeout(&self, trigger: CommitTrigger) -> Duration {
        let deadline = self.shared().options.deadline;
        match trigger {
            CommitTrigger::Periodic => STEP_TIMEOUT.min(deadline),
            CommitTrigger::Takeover => deadline,
        }
    }

    async fn with_timeout<T>(
        &self,
        trigger: CommitTrigger,
        operation: &'static str,
        step: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        if trigger == CommitTrigger::Takeover {
            // Every call in it has its own limit, which grows while a slow link is busy.
            return step.await;
        }
        let late = |_| Error::BackgroundCommitTimeout {
            ino: self.ino,
            step: operation,
        };
        timeout(self.step_timeout(trigger), step)
            .await
            .map_err(late)?
    }

    /// Stores copies of the open chunks that have changed, and waits for the chunks on their way.
    async fn store_copies(
        &self,
        state: &mut WriterState,
        pending: FileId,
    ) -> Result<BTreeMap<u64, Slot>, Error> {
        while let Some((_, upload)) = state.slots.any_sending() {
            upload.wait().await.as_ref().map_err(Clone::clone)?;
            state.slots.reap();
        }
        let mut copies = BTreeMap::new();
        for (index, slot) in state.slots.differences() {
            if let Slot::Open(open) = slot {
                let data = open.buffer.bytes();
                let chunk = upload::store(
                    self.shared(),
                    pending,
                    index,
                    &self.upload_attempt_seq,
                    &data,
                )
                .await?;
                copies.insert(
                    index,
                    Slot::Stored(Box::new(StoredChunk {
                        chunk,
                        recorded: false,
                    })),
                );
            }
        }
        Ok(copies)
    }
}
