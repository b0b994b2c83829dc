//! Evicts the open chunks of other writers by uploading them early. An evicted chunk must be
//! fetched again if it is written later, so this happens only under memory pressure.

use std::{
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{WriterInner, slot::InflightUpload};

/// A writer without a write for this long counts as idle. Chunks of other writers are sent only if
/// twice the budget is in use: with more active writers than chunks fit into memory, each would
/// fetch again what the next one had sent.
const IDLE_AFTER: Duration = Duration::from_secs(1);

/// All writers of this client.
#[derive(Debug)]
pub(crate) struct WriterRegistry {
    begun: Instant,
    all: Mutex<Vec<Weak<WriterInner>>>,
}

impl WriterRegistry {
    pub(crate) fn new() -> Self {
        Self {
            begun: Instant::now(),
            all: Mutex::default(),
        }
    }

    pub(super) fn add(&self, core: &Arc<WriterInner>) {
        self.record_use(core);
        let mut all = self.all.lock();
        if all.len() == all.capacity() {
            all.retain(|core| core.strong_count() > 0);
        }
        all.push(Arc::downgrade(core));
    }

    /// Notes a write to `core`.
    pub(super) fn record_use(&self, core: &WriterInner) {
        core.last_write_ms.store(self.now_ms(), Ordering::Relaxed);
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// The writers without a write for at least `least`, the longest idle ones first.
    fn unused(&self, least: Duration) -> Vec<Arc<WriterInner>> {
        let before = self
            .now_ms()
            .saturating_sub(u64::try_from(least.as_millis()).unwrap_or(u64::MAX));
        let used = |core: &Arc<WriterInner>| core.last_write_ms.load(Ordering::Relaxed);
        let mut found: Vec<_> = {
            let all = self.all.lock();
            all.iter()
                .filter_map(Weak::upgrade)
                .filter(|core| used(core) <= before)
                .collect()
        };
        found.sort_by_cached_key(used);
        found
    }

    /// Frees the open chunks of writers that can never be read or published again, although
    /// programs still have them open. Returns whether there were any.
    pub(super) fn free_lost(&self) -> bool {
        let all: Vec<_> = {
            let all = self.all.lock();
            all.iter()
                .filter_map(Weak::upgrade)
                .filter(|core| core.is_lost())
                .collect()
        };
        let free = |core: &Arc<WriterInner>| {
            core.state
                .try_lock()
                .is_ok_and(|mut state| state.slots.drop_open())
        };
        all.iter().filter(|core| free(core)).count() > 0
    }
}

impl WriterInner {
    /// Whether every later operation fails, because the writer has failed or its session has ended.
    fn is_lost(&self) -> bool {
        self.session.is_lost() || self.poison_error.get().is_some()
    }

    /// Sends an open chunk of another writer. Returns an upload of that writer, which frees memory
    /// when it finishes; `None` if memory is free already, or if all other writers are in use.
    pub(super) async fn evict(&self) -> Option<Arc<InflightUpload>> {
        let shared = self.shared();
        let least = if shared.budget.is_far_exceeded() {
            Duration::ZERO
        } else {
            IDLE_AFTER
        };
        for other in shared.writers.unused(least) {
            // A locked state belongs to an operation in progress, like our own.
            let Ok(mut state) = other.state.try_lock() else {
                continue;
            };
            // `check` would make the writer of an idle file fail if its session has ended, although
            // nothing of it is lost.
            if other.is_lost() {
                continue;
            }
            state.slots.reap();
            if state.slots.any_sending().is_none() {
                let Some(index) = state.slots.oldest_open(None) else {
                    continue;
                };
                if let Err(error) = other.send(&mut state, index).await {
                    other.fail(error);
                    continue;
                }
            }
            // None if the chunk was stored already, which has freed its memory.
            return state.slots.any_sending().map(|(_, upload)| upload);
        }
        None
    }
}
