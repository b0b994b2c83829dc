//! The client's memory budget, shared by the write buffers and read-ahead of all open files.
//!
//! Writers wait while write buffers occupy three quarters of the budget. They check before they
//! allocate, so each thread can exceed that limit by one write. Readers never wait. They fetch more
//! than they were asked for only if the budget has room for it. Otherwise they fetch just the
//! caller's range, and keep it no longer than the call lasts, so an idle reader never exceeds the
//! budget.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::SeqCst},
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, futures::Notified};

/// Smallest budget, in bytes.
const BYTES_MIN: u64 = 16 << 10;
/// Buffers up to this size are not pooled, because the allocator reuses them anyway.
const UNPOOLED_BYTES_MAX: usize = 256 << 10;

#[derive(Debug)]
pub(crate) struct ClientMemory {
    capacity: u64,
    used: AtomicU64,
    peak: AtomicU64,
    /// The part of `used` that is in write buffers.
    write_bytes: AtomicU64,
    /// The part of `write_bytes` that is in *open* buffers, whose upload has not started yet.
    open_bytes: AtomicU64,
    write_released: Notify,
    /// Large buffers for reuse: the page faults of fresh memory cost more than copying into it.
    pool: Mutex<Vec<Vec<u8>>>,
    pool_bytes_max: u64,
}

impl ClientMemory {
    /// Creates a budget of `bytes`, and a pool that keeps up to `pool_bytes_max` in addition.
    pub(crate) fn new(bytes: u64, pool_bytes_max: u64) -> Arc<Self> {
        Arc::new(Self {
            capacity: bytes.max(BYTES_MIN),
            used: AtomicU64::new(0),
            peak: AtomicU64::new(0),
            write_bytes: AtomicU64::new(0),
            open_bytes: AtomicU64::new(0),
            write_released: Notify::new(),
            pool: Mutex::default(),
            pool_bytes_max,
        })
    }

    /// Returns the current and the peak usage in bytes.
    pub(crate) fn usage(&self) -> (u64, u64) {
        (self.used.load(SeqCst), self.peak.load(SeqCst))
    }

    /// Returns whether `bytes` more fit into the budget.
    pub(crate) fn has_room_for(&self, bytes: u64) -> bool {
        self.used.load(SeqCst) + bytes <= self.capacity
    }

    /// Acquires memory for read-ahead if it is available.
    pub(crate) fn try_acquire_for_read(self: &Arc<Self>, bytes: u64) -> Option<ReadPermit> {
        self.has_room_for(bytes)
            .then(|| self.acquire_for_read(bytes))
    }

    /// Acquires memory for data that a reader is waiting for, even beyond the budget.
    pub(crate) fn acquire_for_read(self: &Arc<Self>, bytes: u64) -> ReadPermit {
        self.charge(bytes);
        ReadPermit {
            memory: self.clone(),
            bytes,
        }
    }

    fn charge(&self, bytes: u64) {
        let used = self.used.fetch_add(bytes, SeqCst) + bytes;
        self.peak.fetch_max(used, SeqCst);
    }

    fn write_limit(&self) -> u64 {
        self.capacity - self.capacity / 4
    }

    /// Returns whether a writer may allocate.
    pub(crate) fn has_room_for_writes(&self) -> bool {
        self.write_bytes.load(SeqCst) < self.write_limit()
    }

    /// Returns whether buffers that are not being uploaded occupy more than half of the writers'
    /// share. Such buffers are never released unless their upload is started.
    pub(crate) fn has_excess_open_buffers(&self) -> bool {
        self.open_bytes.load(SeqCst) > self.write_limit() / 2
    }

    /// Completes when a write buffer is released after this call.
    pub(crate) fn write_released(&self) -> Notified<'_> {
        self.write_released.notified()
    }

    /// Allocates an empty write buffer for `capacity` bytes.
    pub(crate) fn allocate(self: &Arc<Self>, capacity: usize) -> WriteBuffer {
        self.charge(capacity as u64);
        self.write_bytes.fetch_add(capacity as u64, SeqCst);
        self.open_bytes.fetch_add(capacity as u64, SeqCst);
        let bytes = self.take_pooled(capacity);
        WriteBuffer {
            bytes: bytes.unwrap_or_else(|| Vec::with_capacity(capacity)),
            capacity,
            state: BufferState::Open,
            memory: self.clone(),
        }
    }

    fn take_pooled(&self, capacity: usize) -> Option<Vec<u8>> {
        if capacity <= UNPOOLED_BYTES_MAX {
            return None;
        }
        let mut pool = self.pool.lock();
        let index = pool.iter().rposition(|idle| idle.capacity() == capacity)?;
        Some(pool.remove(index))
    }

    fn recycle(&self, mut bytes: Vec<u8>) {
        if bytes.capacity() <= UNPOOLED_BYTES_MAX {
            return;
        }
        bytes.clear();
        let mut pool = self.pool.lock();
        pool.push(bytes);
        while pool.iter().map(|idle| idle.capacity() as u64).sum::<u64>() > self.pool_bytes_max {
            pool.remove(0);
        }
    }
}

/// Memory for fetched data, released on drop.
#[derive(Debug)]
pub(crate) struct ReadPermit {
    memory: Arc<ClientMemory>,
    bytes: u64,
}

impl Drop for ReadPermit {
    fn drop(&mut self) {
        self.memory.used.fetch_sub(self.bytes, SeqCst);
    }
}

/// A buffer of fixed capacity that counts against the budget until it is dropped.
pub(crate) struct WriteBuffer {
    bytes: Vec<u8>,
    capacity: usize,
    state: BufferState,
    memory: Arc<ClientMemory>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum BufferState {
    Open,
    Sealed,
}

impl WriteBuffer {
    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the number of bytes that can still be appended.
    pub(crate) fn remaining(&self) -> usize {
        self.capacity - self.bytes.len()
    }

    pub(crate) fn append(&mut self, data: &[u8]) {
        debug_assert!(data.len() <= self.remaining());
        self.bytes.extend_from_slice(data);
    }

    pub(crate) fn overwrite(&mut self, at: usize, data: &[u8]) {
        self.bytes[at..at + data.len()].copy_from_slice(data);
    }

    /// Makes the buffer immutable, for uploading. It is released with the last clone of the result.
    pub(crate) fn seal(mut self) -> Bytes {
        self.state = BufferState::Sealed;
        self.memory
            .open_bytes
            .fetch_sub(self.capacity as u64, SeqCst);
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for WriteBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for WriteBuffer {
    fn drop(&mut self) {
        let memory = &self.memory;
        let bytes = self.capacity as u64;
        memory.recycle(std::mem::take(&mut self.bytes));
        if self.state == BufferState::Open {
            memory.open_bytes.fetch_sub(bytes, SeqCst);
        }
        memory.write_bytes.fetch_sub(bytes, SeqCst);
        memory.used.fetch_sub(bytes, SeqCst);
        memory.write_released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn writers_leave_a_quarter_to_readers() {
        let memory = ClientMemory::new(64 << 10, 0);
        let buffer = memory.allocate(48 << 10);
        assert!(!memory.has_room_for_writes());
        let read = memory.try_acquire_for_read(16 << 10);
        assert!(read.is_some());
        assert!(memory.try_acquire_for_read(1).is_none());
        drop((buffer, read));
        assert_eq!(memory.usage(), (0, 64 << 10));
    }

    #[test]
    fn sealed_buffer_is_released_with_its_last_reference() {
        let memory = ClientMemory::new(1 << 20, 1 << 20);
        let buffer = memory.allocate(1 << 20);
        assert!(memory.has_excess_open_buffers());
        let sealed = buffer.seal();
        assert!(!memory.has_excess_open_buffers() && !memory.has_room_for_writes());
        let released = memory.write_released();
        drop(sealed);
        assert!(released.now_or_never().is_some());
        assert!(memory.has_room_for_writes());
        assert!(memory.take_pooled(1 << 20).is_some());
    }
}
