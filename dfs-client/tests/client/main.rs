//! Tests of the client against fake metadata and storage nodes, over real gRPC on loopback, with
//! fault injection.

mod cluster;
mod fsck;
mod meta;
mod model;
mod read;
mod storage;
mod transfer;
mod write;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_client::{Client, Options};

use crate::{
    meta::{Meta, MetaNode},
    storage::Storage,
};

/// Chunk size of the fake cluster, bytes: small, so that files have many chunks.
pub(crate) const CHUNK: u32 = 64 << 10;

/// A fake cluster.
pub(crate) struct Cluster {
    pub(crate) meta: Arc<Meta>,
    pub(crate) metas: Vec<MetaNode>,
    pub(crate) storage: Vec<Storage>,
}

impl Cluster {
    pub(crate) async fn start(metas: usize, storage: u32) -> Self {
        Self::with_chunk_size(metas, storage, CHUNK).await
    }

    pub(crate) async fn with_chunk_size(metas: usize, storage: u32, chunk_size: u32) -> Self {
        let registry = storage::Registry::default();
        let mut nodes = Vec::new();
        for id in 1..=storage {
            nodes.push(Storage::start(id, registry.clone()).await);
        }
        let meta = Meta::new(
            chunk_size,
            nodes.iter().map(|node| node.address()).collect(),
        );
        let mut listening = Vec::new();
        for number in 0..metas {
            listening.push(MetaNode::start(number, meta.clone()).await);
        }
        Self {
            meta,
            metas: listening,
            storage: nodes,
        }
    }

    pub(crate) fn options(&self) -> Options {
        Options {
            deadline: Duration::from_secs(5),
            rpc_timeout: Duration::from_secs(2),
            connect_timeout: Duration::from_millis(500),
            ..Options::new(self.metas.iter().map(|meta| meta.address.clone()).collect())
        }
    }

    pub(crate) async fn connect(&self) -> Client {
        Client::connect(self.options()).await.expect("connects")
    }
}

/// Test timeout: far longer than any passing test takes, and far shorter than [`LONG_TIMEOUT`].
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(30);
/// A client timeout that never expires during a test.
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_secs(300);

/// Waits until `condition` holds.
pub(crate) async fn eventually(what: &str, condition: impl Fn() -> bool) {
    let since = Instant::now();
    while !condition() {
        assert!(
            since.elapsed() < TEST_TIMEOUT,
            "not within {TEST_TIMEOUT:?}: {what}"
        );
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Returns `len` pseudo-random bytes.
pub(crate) fn pattern(len: usize, seed: u64) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    (0..len)
        .map(|_| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state.to_le_bytes()[3]
        })
        .collect()
}
