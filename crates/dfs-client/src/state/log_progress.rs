//! Tracks how far the leader has applied the write-behind log.
//!
//! That log holds the changes that the client has completed locally, but not yet made durable.
//! Requests that must come after those changes wait here.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use dfs_os::clock::boot_now_ns;
use dfs_proto::v1::LogHealth;
use dfs_types::commit::LOGGED_BYTES_MAX;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::Error;

/// Time without progress after which a log counts as stalled, in nanoseconds. It is longer than a
/// failover.
const STALL_NS: u64 = 5_000_000_000;

/// The progress of the log. A *position* is the total number of changes that were added to the log
/// up to that point.
#[derive(Default)]
pub(crate) struct LogProgress {
    is_enabled: AtomicBool,
    end: AtomicU64,
    /// The changes up to here have been applied, or have failed.
    processed: watch::Sender<u64>,
    /// The highest position for which somebody has waited.
    awaited: AtomicU64,
    /// The bytes of file data in the changes that have not been processed yet.
    bytes: AtomicU64,
    /// When a change was last processed, or was added to an empty log, according to
    /// [`boot_now_ns`].
    progressed_ns: AtomicU64,
    sender_needed: Notify,
    /// Why changes were dropped, until that is acknowledged.
    failure: Mutex<Option<Error>>,
}

impl LogProgress {
    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Acquire)
    }

    pub(crate) fn set_enabled(&self, is_enabled: bool) {
        self.is_enabled.store(is_enabled, Ordering::Release);
    }

    pub(crate) fn end(&self) -> u64 {
        self.end.load(Ordering::SeqCst)
    }

    pub(crate) fn processed(&self) -> u64 {
        *self.processed.borrow()
    }

    pub(crate) fn awaited(&self) -> u64 {
        self.awaited.load(Ordering::SeqCst)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::SeqCst)
    }

    /// Counts a change that has been added to the log.
    pub(crate) fn record_append(&self) {
        if self.end() == self.processed() {
            self.progressed_ns.store(boot_now_ns(), Ordering::SeqCst);
        }
        self.end.fetch_add(1, Ordering::SeqCst);
    }

    /// Adds `bytes` of file data to the total. Returns false, and adds nothing, if that would
    /// exceed the limit.
    pub(crate) fn reserve(&self, bytes: u64) -> bool {
        let add = |held: u64| {
            held.checked_add(bytes)
                .filter(|sum| *sum <= LOGGED_BYTES_MAX)
        };
        self.bytes
            .try_update(Ordering::SeqCst, Ordering::SeqCst, add)
            .is_ok()
    }

    pub(crate) fn release(&self, bytes: u64) {
        self.bytes.fetch_sub(bytes, Ordering::SeqCst);
    }

    /// Counts changes that have been applied, or have failed.
    pub(crate) fn record_processed(&self, changes: usize) {
        self.progressed_ns.store(boot_now_ns(), Ordering::SeqCst);
        self.processed
            .send_modify(|processed| *processed += changes as u64);
    }

    /// Has the changes up to `position` sent without delay, and waits until they are processed.
    pub(crate) async fn wait_for(&self, position: u64) {
        if self.processed() < position {
            self.awaited.fetch_max(position, Ordering::SeqCst);
            self.wake_sender();
            let mut processed = self.processed.subscribe();
            let reached = processed.wait_for(|processed| *processed >= position).await;
            reached.map(drop).expect("self owns the sender");
        }
    }

    /// Fails if changes have been lost, until the loss is acknowledged. Later changes must not
    /// proceed, because they may depend on the lost ones. For example, a program may remove files
    /// because it believes that it has copied them.
    pub(crate) fn check(&self) -> Result<(), Error> {
        self.failure.lock().clone().map_or(Ok(()), Err)
    }

    /// Returns what the leader is told about the log.
    pub(crate) fn health(&self) -> LogHealth {
        let has_changes = self.end() > self.processed();
        let waited_ns = boot_now_ns().saturating_sub(self.progressed_ns.load(Ordering::SeqCst));
        if self.check().is_err() {
            LogHealth::Dropped
        } else if has_changes && waited_ns >= STALL_NS {
            LogHealth::Stalled
        } else {
            LogHealth::Ok
        }
    }

    /// Sets or clears the failure, and returns the previous one.
    pub(crate) fn replace_failure(&self, failure: Option<Error>) -> Option<Error> {
        std::mem::replace(&mut self.failure.lock(), failure)
    }

    pub(crate) fn wake_sender(&self) {
        self.sender_needed.notify_one();
    }

    /// Completes after a call of [`Self::wake_sender`].
    pub(crate) async fn sender_needed(&self) {
        self.sender_needed.notified().await;
    }
}
