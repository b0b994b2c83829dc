//! Combines concurrent chunk writes into one request, so that small chunks share a round trip.
//!
//! No task is spawned for a batch. A batch is a future that its callers share: whichever caller is
//! polled drives the batch, and the batch is cancelled when its last caller is. A lone caller
//! therefore sends its request itself.

use std::{
    fmt,
    sync::{Arc, Weak},
};

use dfs_proto::BATCH_CHUNKS_MAX;
use futures::future::{BoxFuture, FutureExt as _, WeakShared};
use parking_lot::Mutex;

use crate::transport::FRAMED_DATA_BYTES_MAX;

/// The size of a write or a batch. A batch must fit into one request on a framed connection (see
/// `transport::FramedConnection`).
#[derive(Clone, Copy, Debug)]
pub struct BatchSize {
    /// Number of chunks.
    pub chunks: usize,
    /// Their total length in bytes.
    pub bytes: usize,
}

/// The writes of a batch. More may be added until [`BatchWrites::close`].
#[derive(Debug)]
pub struct BatchWrites<W>(Arc<Mutex<Option<Vec<W>>>>);

impl<W> BatchWrites<W> {
    /// Returns the writes, of which there is at least one. Later writes start another batch.
    #[must_use]
    pub fn close(self) -> Vec<W> {
        let writes = self.0.lock().take();
        writes.expect("only this method closes a batch")
    }
}

struct OpenBatch<K, W, R> {
    key: K,
    size: BatchSize,
    writes: Weak<Mutex<Option<Vec<W>>>>,
    replies: WeakShared<BoxFuture<'static, Arc<[R]>>>,
}

/// Collects writes `W` with equal keys `K` into batches, and returns a reply `R` to each.
pub struct WriteBatcher<K, W, R> {
    writes_max: usize,
    /// The batches that may still accept writes, at most one for each key.
    open: Mutex<Vec<OpenBatch<K, W, R>>>,
}

impl<K, W, R> fmt::Debug for WriteBatcher<K, W, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WriteBatcher")
    }
}

impl<K: PartialEq, W, R: Clone + Send + Sync + 'static> WriteBatcher<K, W, R> {
    /// Creates a batcher whose batches have at most `writes_max` writes.
    #[must_use]
    pub fn new(writes_max: usize) -> Self {
        Self {
            writes_max,
            open: Mutex::default(),
        }
    }

    /// Adds `write` to the open batch of `key`. If there is none or it is full, starts a batch with
    /// `send`, whose future must return one reply for each write, in order.
    ///
    /// A batch runs only while a future returned by this method is polled. Dropping that future
    /// does not remove `write` from a batch that has other callers.
    pub fn submit(
        &self,
        key: K,
        write: W,
        size: BatchSize,
        send: impl FnOnce(BatchWrites<W>) -> BoxFuture<'static, Vec<R>>,
    ) -> BoxFuture<'static, R> {
        let mut open = self.open.lock();
        open.retain(|batch| batch.writes.strong_count() > 0);
        if let Some(at) = open.iter().position(|batch| batch.key == key) {
            let batch = &mut open[at];
            let total = BatchSize {
                chunks: batch.size.chunks + size.chunks,
                bytes: batch.size.bytes + size.bytes,
            };
            if total.chunks <= BATCH_CHUNKS_MAX
                && total.bytes <= FRAMED_DATA_BYTES_MAX
                && let Some(replies) = batch.replies.upgrade()
                && let Some(writes) = batch.writes.upgrade()
                && let Some(writes) = writes.lock().as_mut()
                && writes.len() < self.writes_max
            {
                let position = writes.len();
                writes.push(write);
                batch.size = total;
                return replies.map(move |all| all[position].clone()).boxed();
            }
            open.swap_remove(at);
        }
        let writes = Arc::new(Mutex::new(Some(vec![write])));
        let weak_writes = Arc::downgrade(&writes);
        let replies = send(BatchWrites(writes)).map(Arc::<[R]>::from);
        let replies = replies.boxed().shared();
        open.push(OpenBatch {
            key,
            size,
            writes: weak_writes,
            replies: replies.downgrade().expect("not polled yet"),
        });
        replies.map(|all| all[0].clone()).boxed()
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    /// Replies to each write with its value and the number of writes in its batch.
    type TestBatcher = WriteBatcher<u8, u32, (u32, usize)>;

    fn submit(
        batcher: &TestBatcher,
        key: u8,
        value: u32,
        (chunks, bytes): (usize, usize),
    ) -> BoxFuture<'static, (u32, usize)> {
        batcher.submit(key, value, BatchSize { chunks, bytes }, |writes| {
            Box::pin(async {
                let writes = writes.close();
                tokio::task::yield_now().await;
                writes.iter().map(|value| (*value, writes.len())).collect()
            })
        })
    }

    #[tokio::test]
    async fn batch_is_limited_by_key_writes_chunks_and_bytes() {
        let batcher = TestBatcher::new(3);
        for (size, expected) in [
            ((1, 1), [3, 3, 3, 1]),
            ((BATCH_CHUNKS_MAX / 2, 1), [2; 4]),
            ((1, FRAMED_DATA_BYTES_MAX / 2 + 1), [1; 4]),
        ] {
            let replies = [0, 1, 2, 3].map(|value| submit(&batcher, 0, value, size));
            assert_eq!(join_all(replies).await, Vec::from_iter((0..).zip(expected)));
        }
        let replies = [0, 1, 0].map(|key| submit(&batcher, key, 7, (1, 1)));
        assert_eq!(join_all(replies).await, [(7, 2), (7, 1), (7, 2)]);
    }

    #[tokio::test]
    async fn batch_outlives_the_caller_that_started_it() {
        let batcher = TestBatcher::new(3);
        let mut first = submit(&batcher, 0, 1, (1, 1));
        let second = submit(&batcher, 0, 2, (1, 1));
        assert!((&mut first).now_or_never().is_none());
        drop(first);
        let late = submit(&batcher, 0, 3, (1, 1));
        assert_eq!((second.await, late.await), ((2, 2), (3, 1)));
    }
}
