//! Pool of 1 MiB read buffers.
//!
//! A buffer is converted to [`Bytes`] without copying and returns to the pool when the transport
//! drops it, so a busy node does not allocate or fault in new memory.

use std::sync::Arc;

use bytes::Bytes;
use dfs_rpc::memory_budget::MemoryPermit;
use dfs_rpc::stream::MESSAGE_BYTES;
use parking_lot::Mutex;

use crate::request_limit::RequestSlot;

/// A pool of read buffers that retains at most `free_max` idle ones.
#[derive(Debug)]
pub(crate) struct BufferPool {
    free: Mutex<Vec<Box<[u8]>>>,
    free_max: usize,
}

/// A read buffer, returned to its pool on drop.
#[derive(Debug)]
pub(crate) struct ReadBuffer {
    bytes: Box<[u8]>,
    length: usize,
    pool: Option<Arc<BufferPool>>,
    _guard: BufferGuard,
}

/// Resources that are released when a buffer is dropped.
#[derive(Debug)]
pub(crate) struct BufferGuard {
    /// The buffer's share of a memory budget; `None` if the caller bounds its memory in another
    /// way.
    pub(crate) permit: Option<MemoryPermit>,
    /// Shared by all buffers of a stream, so its refcount is the number of buffers in flight. The
    /// request counts as in progress until the transport has dropped the last one.
    pub(crate) _stream: Arc<RequestSlot>,
}

impl BufferPool {
    /// Creates a pool that retains at most `free_max` idle buffers of 1 MiB.
    pub(crate) fn new(free_max: usize) -> Arc<Self> {
        Arc::new(Self {
            free: Mutex::default(),
            free_max,
        })
    }

    /// Returns a buffer of `length` bytes with unspecified content. Only lengths above 256 KiB and
    /// up to 1 MiB use the pool; for smaller ones, a new allocation wastes less memory.
    pub(crate) fn acquire(self: &Arc<Self>, length: usize, guard: BufferGuard) -> ReadBuffer {
        if length > MESSAGE_BYTES || length <= MESSAGE_BYTES / 4 {
            let bytes = vec![0; length].into_boxed_slice();
            return ReadBuffer {
                bytes,
                length,
                pool: None,
                _guard: guard,
            };
        }
        let bytes = self.free.lock().pop();
        let bytes = bytes.unwrap_or_else(|| vec![0; MESSAGE_BYTES].into_boxed_slice());
        ReadBuffer {
            bytes,
            length,
            pool: Some(self.clone()),
            _guard: guard,
        }
    }
}

impl ReadBuffer {
    /// Returns the content for writing.
    pub(crate) fn as_mut_slice(&mut self) -> &mut [u8] {
        &mut self.bytes[..self.length]
    }

    /// Converts the buffer to [`Bytes`]. It returns to the pool when the last reference is dropped.
    pub(crate) fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for ReadBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}

impl Drop for ReadBuffer {
    fn drop(&mut self) {
        if let Some(pool) = &self.pool {
            let mut free = pool.free.lock();
            if free.len() < pool.free_max {
                free.push(std::mem::take(&mut self.bytes));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_returns_to_pool_on_last_drop() {
        let pool = BufferPool::new(1);
        let guard = || BufferGuard {
            permit: None,
            _stream: Arc::default(),
        };
        let mut buffer = pool.acquire(MESSAGE_BYTES - 5, guard());
        buffer.as_mut_slice()[0] = 7;
        let bytes = buffer.freeze();
        let part = bytes.slice(..1);
        drop(bytes);
        assert_eq!(pool.free.lock().len(), 0);
        assert_eq!(part[0], 7);
        drop(part);
        drop(pool.acquire(10, guard()));
        assert_eq!(pool.free.lock().len(), 1);
    }
}
