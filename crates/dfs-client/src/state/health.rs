//! The problems that a client reports to the leader with each session renewal, for the cluster's
//! health checks. Those of the write-behind log are in `log_progress`.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

#[derive(Default)]
pub(crate) struct ClientHealth {
    stalled_commits: AtomicUsize,
    needs_remount: AtomicBool,
}

/// Counts a commit as stalled until it is dropped.
pub(crate) struct StallGuard<'a>(&'a AtomicUsize);

impl ClientHealth {
    pub(crate) fn record_stalled_commit(&self) -> StallGuard<'_> {
        self.stalled_commits.fetch_add(1, Ordering::Relaxed);
        StallGuard(&self.stalled_commits)
    }

    pub(crate) fn has_stalled_commits(&self) -> bool {
        self.stalled_commits.load(Ordering::Relaxed) > 0
    }

    pub(crate) fn set_needs_remount(&self) {
        self.needs_remount.store(true, Ordering::Relaxed);
    }

    pub(crate) fn needs_remount(&self) -> bool {
        self.needs_remount.load(Ordering::Relaxed)
    }
}

impl Drop for StallGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
