//! Buffers of 1 MiB for reads. A buffer becomes [`Bytes`] without a copy and returns to the pool when the network is
//! done with it, so a busy node neither allocates nor touches fresh memory.

use std::sync::Arc;

use bytes::Bytes;
use dfs_proto::stream::MESSAGE_BYTES;
use parking_lot::Mutex;

use crate::budget::Grant;

/// A pool of buffers; at most `free_max` unused ones are kept.
#[derive(Debug)]
pub struct BufferPool {
    free: Mutex<Vec<Box<[u8]>>>,
    free_max: usize,
}

/// A buffer to fill.
#[derive(Debug)]
pub struct Buffer {
    bytes: Option<Box<[u8]>>,
    length: usize,
    pool: Option<Arc<BufferPool>>,
    _held: Held,
}

/// What a buffer holds besides its bytes: a memory grant and the mark of its stream.
#[derive(Debug)]
pub struct Held {
    /// Bytes of a budget; `None` if they are limited in another way.
    pub grant: Option<Grant>,
    /// Shared by all buffers of a stream: its reference count tells how many there are.
    pub stream: Arc<()>,
}

impl BufferPool {
    /// A pool that keeps at most `free_max` unused buffers of 1 MiB.
    #[must_use]
    pub fn new(free_max: usize) -> Arc<Self> {
        Arc::new(Self {
            free: Mutex::default(),
            free_max,
        })
    }

    /// A buffer of `length` bytes with arbitrary content. Lengths above 256 KiB and up to 1 MiB use the pool; for
    /// smaller ones, a fresh allocation wastes less memory.
    #[must_use]
    pub fn take(self: &Arc<Self>, length: usize, held: Held) -> Buffer {
        if length > MESSAGE_BYTES || length <= MESSAGE_BYTES / 4 {
            let bytes = Some(vec![0; length].into_boxed_slice());
            return Buffer {
                bytes,
                length,
                pool: None,
                _held: held,
            };
        }
        let bytes = self.free.lock().pop();
        let bytes = bytes.unwrap_or_else(|| vec![0; MESSAGE_BYTES].into_boxed_slice());
        Buffer {
            bytes: Some(bytes),
            length,
            pool: Some(self.clone()),
            _held: held,
        }
    }
}

impl Buffer {
    /// The bytes to fill.
    pub fn as_mut_slice(&mut self) -> &mut [u8] {
        &mut self.bytes.as_mut().expect("taken only by drop")[..self.length]
    }

    /// The filled buffer, which returns to the pool when the last reference to it is dropped.
    #[must_use]
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes.as_ref().expect("taken only by drop")[..self.length]
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if let (Some(pool), Some(bytes)) = (self.pool.take(), self.bytes.take()) {
            let mut free = pool.free.lock();
            if free.len() < pool.free_max {
                free.push(bytes);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_come_back_when_the_last_reference_goes() {
        let pool = BufferPool::new(1);
        let held = || Held {
            grant: None,
            stream: Arc::default(),
        };
        let mut buffer = pool.take(MESSAGE_BYTES - 5, held());
        buffer.as_mut_slice()[0] = 7;
        let bytes = buffer.freeze();
        let part = bytes.slice(..1);
        drop(bytes);
        assert_eq!(pool.free.lock().len(), 0);
        assert_eq!(part[0], 7);
        drop(part);
        drop(pool.take(10, held()));
        assert_eq!(pool.free.lock().len(), 1);
    }
}
