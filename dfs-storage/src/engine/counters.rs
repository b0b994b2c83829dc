//! Counters of physical disk work, for metrics.

use std::sync::atomic::{AtomicU64, Ordering};

use super::chunk::PAGE_BYTES;

/// The writes and syncs of one volume's chunk files and segments since process start.
#[derive(Debug, Default)]
pub struct IoCounters {
    written_bytes: AtomicU64,
    data_syncs: AtomicU64,
    metadata_syncs: AtomicU64,
}

impl IoCounters {
    /// Returns the bytes written, in whole 4 KiB pages. Includes headers, footers, preallocation
    /// and rewrites. Excludes file system metadata, and deletion marks, which are not synced.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// Returns the syncs of chunk data: one per group commit or chunk file.
    #[must_use]
    pub fn data_syncs(&self) -> u64 {
        self.data_syncs.load(Ordering::Relaxed)
    }

    /// Returns the syncs of chunk directories, the segment directory and segment footers.
    #[must_use]
    pub fn metadata_syncs(&self) -> u64 {
        self.metadata_syncs.load(Ordering::Relaxed)
    }

    pub(super) fn record_write(&self, offset: u64, length: u64) {
        let pages = (offset + length).div_ceil(PAGE_BYTES) - offset / PAGE_BYTES;
        self.written_bytes
            .fetch_add(pages * PAGE_BYTES, Ordering::Relaxed);
    }

    pub(super) fn record_data_sync(&self) {
        self.data_syncs.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn record_metadata_sync(&self) {
        self.metadata_syncs.fetch_add(1, Ordering::Relaxed);
    }
}
