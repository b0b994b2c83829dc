//! Computes checksums on blocking threads, off the async runtime.
//!
//! SHA-256 of a 4 MiB chunk takes about 2 ms, or ten times that without SHA instructions. Small
//! inputs are hashed inline, because a thread switch would cost more.

use std::sync::Arc;

use bytes::Bytes;
use dfs_rpc::security::ContentHash;
use dfs_types::checksum::{self, Sha256};
use tokio::sync::Semaphore;

/// Inputs up to this size are hashed on the calling thread: SHA-256 takes 17 us for them, about as
/// long as a thread switch.
const INLINE_BYTES: usize = 32 << 10;

/// Checksums of a chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ChunkChecksums {
    pub(crate) sha256: [u8; 32],
    pub(crate) block_crcs: Vec<u32>,
    /// The hash that each secondary (a node to which the primary forwards the chunk) must include
    /// in its authenticated acknowledgement.
    pub(crate) content: ContentHash,
}

/// Limits the number of chunks that are hashed at the same time. Clones share the limit.
#[derive(Clone, Debug)]
pub(crate) struct HashPool {
    slots: Arc<Semaphore>,
}

impl HashPool {
    pub(crate) fn new() -> Self {
        let cores = std::thread::available_parallelism().map_or(2, usize::from);
        Self {
            slots: Arc::new(Semaphore::new(cores.max(2))),
        }
    }

    /// Computes the checksums of a new chunk.
    pub(crate) async fn checksums(&self, data: &Bytes) -> ChunkChecksums {
        let work = |data: &[u8]| ChunkChecksums {
            sha256: checksum::sha256(data),
            block_crcs: checksum::block_crcs(data),
            content: ContentHash::of(data),
        };
        if data.len() <= INLINE_BYTES {
            return work(data);
        }
        let data = data.clone();
        self.run_blocking(move || work(&data)).await
    }

    /// Computes the SHA-256 of the concatenation of `pieces`.
    pub(crate) async fn sha256(&self, pieces: &[Bytes]) -> [u8; 32] {
        let work = |pieces: &[Bytes]| {
            let mut hash = Sha256::default();
            pieces.iter().for_each(|piece| hash.update(piece));
            hash.finish()
        };
        if pieces.iter().map(Bytes::len).sum::<usize>() <= INLINE_BYTES {
            return work(pieces);
        }
        let pieces = pieces.to_vec();
        self.run_blocking(move || work(&pieces)).await
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let permit = self
            .slots
            .clone()
            .acquire_owned()
            .await
            .expect("never closed");
        let task = dfs_rpc::platform::spawn_blocking(move || {
            let out = work();
            drop(permit);
            out
        });
        match task.await {
            Ok(out) => out,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down, so the result is not needed.
            Err(_) => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn inline_and_blocking_hashes_agree() {
        let hashing = HashPool::new();
        for len in [0, INLINE_BYTES, INLINE_BYTES + 1] {
            let data = Bytes::from(vec![7; len]);
            let sums = hashing.checksums(&data).await;
            assert_eq!(sums.sha256, checksum::sha256(&data));
            let half = data.len() / 2;
            assert_eq!(
                hashing
                    .sha256(&[data.slice(..half), data.slice(half..)])
                    .await,
                sums.sha256
            );
        }
    }
}
