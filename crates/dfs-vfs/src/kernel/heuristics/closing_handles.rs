//! Tracks which handles with locks are about to release them.
//!
//! close(2) waits for FLUSH, but not for RELEASE, which ends a flock(2) lock or an open file
//! description lock. A program that closes a file and then locks it again without blocking, as HDF5
//! does, would conflict with itself. So would a program on another host that it has notified.
//!
//! The kernel sends FLUSH for every descriptor and does not say which is the last. So after any
//! FLUSH, a RELEASE is assumed to be queued in the kernel for [`RELEASE_DELAY_MAX`].

use std::{collections::HashMap, time::Duration};

use dfs_client::ReleaseProgress;
use dfs_types::InodeId;
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

/// Maximum time from the reply to the last FLUSH of a handle until its RELEASE arrives. It must stay
/// well below the 500 ms for which the leader waits for the answer to a lock query.
pub(crate) const RELEASE_DELAY_MAX: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ClosePhase {
    Open,
    /// A descriptor has been closed. If it was the last one, RELEASE arrives by this time.
    Flushed(Instant),
    /// RELEASE is being served.
    Releasing,
}

struct TrackedHandle {
    /// Dropped when RELEASE has been served.
    phase: watch::Sender<ClosePhase>,
    /// The process that has last closed a descriptor.
    closer: Option<u32>,
}

/// The handles through which locks have been requested, by file.
#[derive(Default)]
pub(crate) struct ClosingHandles {
    files: Mutex<HashMap<InodeId, HashMap<u64, TrackedHandle>>>,
}

impl ClosingHandles {
    /// Begins to track `handle`, unless it is tracked already.
    pub(crate) fn track(&self, ino: InodeId, handle: u64) {
        let mut files = self.files.lock();
        let handles = files.entry(ino).or_default();
        handles.entry(handle).or_insert_with(|| TrackedHandle {
            phase: watch::Sender::new(ClosePhase::Open),
            closer: None,
        });
    }

    /// Records that the process `closer` has closed a descriptor, and that the handle keeps locks.
    pub(crate) fn record_flush(&self, ino: InodeId, handle: u64, closer: Option<u32>) {
        let mut files = self.files.lock();
        if let Some(tracked) = files.get_mut(&ino).and_then(|file| file.get_mut(&handle))
            && *tracked.phase.borrow() != ClosePhase::Releasing
        {
            let due = Instant::now() + RELEASE_DELAY_MAX;
            tracked.phase.send_replace(ClosePhase::Flushed(due));
            tracked.closer = closer;
        }
    }

    /// Records that RELEASE is being served until the result is dropped. Returns `None` if the
    /// handle is not tracked.
    pub(crate) fn begin_release(&self, ino: InodeId, handle: u64) -> Option<ReleasingHandle<'_>> {
        let files = self.files.lock();
        let tracked = files.get(&ino)?.get(&handle)?;
        tracked.phase.send_replace(ClosePhase::Releasing);
        Some(ReleasingHandle {
            handles: self,
            ino,
            handle,
            closer: tracked.closer,
        })
    }

    /// Returns the releases on `ino` that may be on their way now, other than that of the handle
    /// `except`.
    pub(crate) fn expected(&self, ino: InodeId, except: Option<u64>) -> ExpectedReleases {
        let files = self.files.lock();
        let handles = files.get(&ino).into_iter().flatten();
        let expected = handles.filter_map(|(handle, tracked)| {
            let due = match *tracked.phase.borrow() {
                _ if Some(*handle) == except => return None,
                ClosePhase::Flushed(due) if Instant::now() < due => due,
                ClosePhase::Open | ClosePhase::Flushed(_) => return None,
                ClosePhase::Releasing => Instant::now(),
            };
            Some((due, tracked.phase.subscribe()))
        });
        ExpectedReleases(expected.collect())
    }
}

/// Exists while the RELEASE of a handle is being served.
pub(crate) struct ReleasingHandle<'a> {
    handles: &'a ClosingHandles,
    ino: InodeId,
    handle: u64,
    closer: Option<u32>,
}

impl ReleasingHandle<'_> {
    /// The process that has closed the last descriptor, if it is known.
    pub(crate) fn closer(&self) -> Option<u32> {
        self.closer
    }
}

impl Drop for ReleasingHandle<'_> {
    fn drop(&mut self) {
        let mut files = self.handles.files.lock();
        if let Some(handles) = files.get_mut(&self.ino) {
            handles.remove(&self.handle);
            if handles.is_empty() {
                files.remove(&self.ino);
            }
        }
    }
}

/// The handles whose RELEASE may be on its way, each with the time by which it must have arrived.
pub(crate) struct ExpectedReleases(Vec<(Instant, watch::Receiver<ClosePhase>)>);

impl ExpectedReleases {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Waits until each release has been served or has turned out not to come. Waits for those that
    /// have arrived until `deadline` at most.
    pub(crate) async fn wait(self, deadline: Instant) -> ReleaseProgress {
        for (due, mut phase) in self.0 {
            let arrival = phase.wait_for(|phase| *phase == ClosePhase::Releasing);
            let has_arrived = timeout_at(due, arrival).await.is_ok();
            // No phase follows `Releasing`, so this wait ends when the sender is dropped.
            if has_arrived
                && timeout_at(deadline, phase.wait_for(|_| false))
                    .await
                    .is_err()
            {
                return ReleaseProgress::Releasing;
            }
        }
        ReleaseProgress::Settled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: InodeId = InodeId(7);

    fn flushed() -> ClosingHandles {
        let handles = ClosingHandles::default();
        handles.track(FILE, 1);
        assert!(handles.expected(FILE, None).is_empty());
        handles.record_flush(FILE, 1, Some(9));
        assert!(handles.expected(FILE, Some(1)).is_empty());
        handles
    }

    #[tokio::test(start_paused = true)]
    async fn close_of_a_duplicate_delays_a_conflict_only_briefly() {
        let handles = flushed();
        let start = Instant::now();
        let expected = handles.expected(FILE, None);
        let progress = expected.wait(start + RELEASE_DELAY_MAX * 10).await;
        assert_eq!(progress, ReleaseProgress::Settled);
        assert_eq!(start.elapsed(), RELEASE_DELAY_MAX);
        assert!(handles.expected(FILE, None).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn release_is_awaited_until_it_has_been_served() {
        let handles = flushed();
        let [early, late] = [(); 2].map(|()| handles.expected(FILE, None));
        let releasing = handles.begin_release(FILE, 1).unwrap();
        assert_eq!(releasing.closer(), Some(9));
        let deadline = Instant::now() + RELEASE_DELAY_MAX * 10;
        assert_eq!(early.wait(deadline).await, ReleaseProgress::Releasing);
        drop(releasing);
        assert_eq!(late.wait(deadline).await, ReleaseProgress::Settled);
        assert!(handles.files.lock().is_empty());
    }
}
