//! Transfer counters, for metrics and heartbeats.

use std::sync::{
    Arc,
    atomic::{AtomicU32, AtomicU64, Ordering},
};

/// Transfer counters since process start.
#[derive(Debug, Default)]
pub struct TransferStats {
    bytes_written: AtomicU64,
    bytes_read: AtomicU64,
    repair_bytes: AtomicU64,
    streams: Arc<AtomicU32>,
}

impl TransferStats {
    /// Returns the bytes of chunks stored.
    #[must_use]
    pub fn bytes_written(&self) -> u64 {
        self.bytes_written.load(Ordering::Relaxed)
    }

    /// Returns the bytes of chunks sent to clients and to other nodes.
    #[must_use]
    pub fn bytes_read(&self) -> u64 {
        self.bytes_read.load(Ordering::Relaxed)
    }

    /// Returns the part of [`TransferStats::bytes_read`] that was sent to repair or move replicas.
    #[must_use]
    pub fn repair_bytes(&self) -> u64 {
        self.repair_bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of chunk streams in progress.
    #[must_use]
    pub fn active_streams(&self) -> u32 {
        self.streams.load(Ordering::Relaxed)
    }

    pub(crate) fn record_write(&self, bytes: u64) {
        self.bytes_written.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn record_read(&self, bytes: u64) {
        self.bytes_read.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn record_repair_read(&self, bytes: u64) {
        self.record_read(bytes);
        self.repair_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts a stream as active until the guard is dropped.
    pub(crate) fn stream_guard(&self) -> StreamGuard {
        self.streams.fetch_add(1, Ordering::Relaxed);
        StreamGuard(self.streams.clone())
    }
}

/// Counts a stream as active until dropped.
#[derive(Debug)]
pub(crate) struct StreamGuard(Arc<AtomicU32>);

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
