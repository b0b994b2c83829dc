//! The lock that keeps a commit from taking half of a write.
//!
//! A write of more than 1 MiB is buffered in pieces, and waits for memory between them. A commit
//! takes the dirty changes under the same lock, so it includes all pieces or none.
//!
//! The kernel also splits one `write` system call into several appends, and the lock is free
//! between them. If a periodic commit ran there, another client's append could land in the middle
//! of the record. The lock therefore remembers whether the last append may continue.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{CommitMode, state::OpenFileState};

/// Time after which an append that may continue is taken to be complete.
const APPEND_CONTINUATION_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) type WriteGuard<'a> = tokio::sync::MutexGuard<'a, ()>;

/// Serializes the changes of a file's content, and the moments at which commits take them.
#[derive(Default)]
pub(super) struct WriteLock {
    lock: tokio::sync::Mutex<()>,
    /// Time of the last append, if it may be continued. Set only under `lock`, but cleared at any
    /// time.
    incomplete_append: Mutex<Option<Instant>>,
}

impl WriteLock {
    pub(super) async fn lock(&self) -> WriteGuard<'_> {
        self.lock.lock().await
    }

    pub(super) fn try_lock(&self) -> Option<WriteGuard<'_>> {
        self.lock.try_lock().ok()
    }

    /// Takes the lock for a commit. Depending on `mode`, first waits for a moment at which no
    /// append is incomplete, but not forever, because a busy writer may never leave one.
    pub(super) async fn lock_between_records(
        &self,
        state: &OpenFileState,
        mode: CommitMode,
    ) -> WriteGuard<'_> {
        let give_up_at = Instant::now() + 2 * APPEND_CONTINUATION_TIMEOUT;
        loop {
            let guard = self.lock().await;
            let changed = state.changed();
            let appended_at = *self.incomplete_append.lock();
            let wait_until = appended_at
                .map(|at| give_up_at.min(at + APPEND_CONTINUATION_TIMEOUT))
                .filter(|until| mode.waits_for_append() && *until > Instant::now());
            let Some(wait_until) = wait_until else {
                return guard;
            };
            drop(guard);
            tokio::select! {
                biased;
                () = changed => {}
                () = tokio::time::sleep_until(wait_until) => {}
            }
        }
    }

    /// Records that the next append may continue the one that the caller has just made under the
    /// lock.
    pub(super) fn expect_continuation(&self) {
        *self.incomplete_append.lock() = Some(Instant::now());
    }

    /// Records that the last append does not continue, and wakes a commit that waits for that.
    pub(super) fn complete_append(&self, state: &OpenFileState) {
        if self.incomplete_append.lock().take().is_some() {
            state.notify_changed();
        }
    }
}
