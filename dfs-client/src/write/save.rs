//! Publishes what was written so far for a program that has not asked for it.
//!
//! It differs from a publication for fsync(2) in three ways. Open chunks are stored as copies, so that a failure changes
//! nothing for the writer, and the next write needs no bytes from the cluster. It takes seconds at most, because writes
//! wait meanwhile. And it is only accepted on top of the version that this writer knows, so that it replaces nothing that
//! others have published.
//!
//! Before another process takes over a mount, nobody writes, and there is no later attempt. Then a save may take as long as
//! any publication.

use std::{collections::BTreeMap, sync::atomic::Ordering, time::Duration};

use dfs_common::{
    Attr, ErrorCode, FileId, SetAttr,
    crash::{self, Point},
    layout::chunk_count,
};
use tokio::time::{Instant, timeout};

use super::{
    Core, State,
    slot::{Slot, StoredChunk},
    store,
};
use crate::{Error, cluster::Pin};

/// Longest time for each step.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after the first failure; it doubles with each further one. What was stored in vain takes space until the file is
/// closed, but what is not saved is lost with this machine.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(600);

/// When something is saved, and therefore how long it may take.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Occasion {
    /// The regular time has come. Writes wait meanwhile. After a failure there is a pause.
    Regular,
    /// This process hands over to another one.
    Last,
}

/// Failures since the last publication.
#[derive(Debug, Default)]
pub(super) struct Failures {
    pause: Duration,
    until: Option<Instant>,
}

impl Failures {
    fn add(&mut self) {
        self.pause = (self.pause * 2).clamp(RETRY_PAUSE, RETRY_PAUSE_MAX);
        self.until = Some(Instant::now() + self.pause);
    }
}

impl Core {
    /// See [`super::Writer::save`] and [`super::Writer::save_last`].
    pub(super) async fn save(
        &self,
        occasion: Occasion,
        current: Option<FileId>,
        set: SetAttr,
        is_wanted: impl Fn() -> bool,
    ) -> Result<Option<Attr>, Error> {
        // Checked first: without changes, nothing is lost if the session has ended, and the writer need not fail.
        if !self.dirty.load(Ordering::Acquire) {
            return Ok(None);
        }
        self.in_time(occasion, "opening a version", self.announce())
            .await?;
        let mut state = self.lock().await?;
        let state = &mut *state;
        let Some(pending) = state.pending else {
            return Ok(None);
        };
        let is_early = occasion == Occasion::Regular
            && state
                .save_failures
                .until
                .is_some_and(|until| Instant::now() < until);
        // Asked under the lock, so that every change that is published has been announced.
        if is_early || !is_wanted() {
            return Ok(None);
        }
        // The last save is tried all the same: the cluster refuses it, but only after everything could be stored.
        if !self.continues(state, pending, current) && occasion == Occasion::Regular {
            return Ok(None);
        }
        let saved = self.publish_copy(occasion, state, pending, set).await;
        if saved.is_err() {
            state.save_failures.add();
            // It may have been published all the same, and be the only version that lists the latest chunks.
            let made = pending.publication(state.publications);
            state
                .sources
                .keep(made, || self.shared().cluster.sessions.pin(made));
        }
        saved.map(Some)
    }

    /// Whether this writer has published the `current` version last, or started from it.
    fn continues(&self, state: &mut State, pending: FileId, current: Option<FileId>) -> bool {
        if current == state.base.as_ref().map(Pin::file_id) {
            return true;
        }
        // The answer to an earlier call may have been lost.
        let Some(made) = current.filter(|id| state.count_publication(pending, *id)) else {
            return false;
        };
        state.base = Some(self.shared().cluster.sessions.pin(made));
        state.slots.forget_base();
        true
    }

    async fn publish_copy(
        &self,
        occasion: Occasion,
        state: &mut State,
        pending: FileId,
        set: SetAttr,
    ) -> Result<Attr, Error> {
        self.in_time(occasion, "trimming", self.trim(state)).await?;
        let copies = self
            .in_time(occasion, "storing", self.store_copies(state, pending))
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
        let base = state.base.as_ref().map(Pin::file_id);
        let op = self.changes_op(pending, base, size, changed, set, false)?;
        crash::point(Point::PublishStored);
        let made = pending.publication(state.publications);
        {
            let mut unanswered = self.unanswered.lock();
            if !unanswered.contains(&made) {
                unanswered.push(made);
            }
        }
        let answer = self.mutate(op, self.step_timeout(occasion)).await?;
        crash::point(Point::PublishAnswered);
        let attr = self.published(state, pending, answer)?;
        for (index, copy) in copies {
            if let (Some(open), Slot::Stored(stored)) = (state.slots.open_mut(index), copy) {
                open.copy = Some(stored.chunk);
            }
        }
        Ok(attr)
    }

    fn step_timeout(&self, occasion: Occasion) -> Duration {
        let deadline = self.shared().options.deadline;
        match occasion {
            Occasion::Regular => STEP_TIMEOUT.min(deadline),
            Occasion::Last => deadline,
        }
    }

    async fn in_time<T>(
        &self,
        occasion: Occasion,
        what: &str,
        step: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        if occasion == Occasion::Last {
            // Every call in it has its own limit, which grows while a slow link is busy.
            return step.await;
        }
        let late = |_| {
            Error::new(
                ErrorCode::TimedOut,
                format!("inode {}: {what} takes too long", self.ino),
            )
        };
        timeout(self.step_timeout(occasion), step)
            .await
            .map_err(late)?
    }

    /// Stores copies of the open chunks that have changed, and waits for the chunks on their way.
    async fn store_copies(
        &self,
        state: &mut State,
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
                let chunk =
                    store::store(self.shared(), pending, index, &self.attempts, &data).await?;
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
