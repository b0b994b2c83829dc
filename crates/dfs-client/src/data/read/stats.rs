//! Counters of where the data of reads came from.

use std::sync::atomic::{AtomicU64, Ordering};

/// Totals since the client was created.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct ReadStats {
    /// Read requests sent to storage nodes, including retries and hedged requests.
    pub storage_requests: u64,
    /// Bytes of chunk data received from storage nodes.
    pub storage_bytes: u64,
    /// Bytes that reads found in the block cache in memory.
    pub memory_cache_hit_bytes: u64,
    /// Bytes that reads did not find in the block cache in memory.
    pub memory_cache_miss_bytes: u64,
    /// Bytes that reads and prefetching found in the disk cache.
    pub disk_cache_hit_bytes: u64,
    /// Bytes that reads and prefetching did not find in the disk cache. 0 without a disk cache.
    pub disk_cache_miss_bytes: u64,
    /// Bytes read directly from replicas on this host. They are not part of `storage_bytes`.
    pub short_circuit_bytes: u64,
    /// Descriptors of chunk files received from storage nodes on this host.
    pub short_circuit_opens: u64,
}

/// A monotonic counter.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The counters behind [`ReadStats`].
#[derive(Debug, Default)]
pub(crate) struct ReadCounters {
    pub(crate) storage_requests: Counter,
    pub(crate) storage_bytes: Counter,
    pub(crate) memory_cache_hit_bytes: Counter,
    pub(crate) memory_cache_miss_bytes: Counter,
    pub(crate) disk_cache_hit_bytes: Counter,
    pub(crate) disk_cache_miss_bytes: Counter,
    pub(crate) short_circuit_bytes: Counter,
    pub(crate) short_circuit_opens: Counter,
}

impl ReadCounters {
    pub(crate) fn snapshot(&self) -> ReadStats {
        ReadStats {
            storage_requests: self.storage_requests.get(),
            storage_bytes: self.storage_bytes.get(),
            memory_cache_hit_bytes: self.memory_cache_hit_bytes.get(),
            memory_cache_miss_bytes: self.memory_cache_miss_bytes.get(),
            disk_cache_hit_bytes: self.disk_cache_hit_bytes.get(),
            disk_cache_miss_bytes: self.disk_cache_miss_bytes.get(),
            short_circuit_bytes: self.short_circuit_bytes.get(),
            short_circuit_opens: self.short_circuit_opens.get(),
        }
    }
}
