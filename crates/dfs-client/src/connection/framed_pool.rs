//! The framed connections of a client to one storage node, and their limits.
//!
//! A *framed* connection carries one request at a time as a length-prefixed message, without
//! HTTP/2. Small reads and batches of small chunks use these connections instead of gRPC.

use std::sync::{Arc, LazyLock};

use dfs_proto::v1::framed_request::Method;
use dfs_rpc::transport::FramedPool;
use rustix::process::{Resource, getrlimit};
use tokio::sync::Semaphore;

/// Maximum number of connections of each pool, and so of concurrent requests. When all are busy,
/// the waiting small chunks form larger batches, which keeps even a node with more disks than
/// connections busy.
const CONNECTIONS_MAX: usize = 32;

/// Limits the framed connections of the process to a quarter of its descriptors, and to about
/// 64 MiB of TLS buffers.
static DESCRIPTORS: LazyLock<Semaphore> = LazyLock::new(|| {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    Semaphore::new((limit / 4).min(1024) as usize)
});

/// Reads and writes have separate pools, so that writes that wait for a quorum delay no read.
#[derive(Debug)]
pub(crate) struct FramedPools {
    reads: FramedPool,
    writes: FramedPool,
    batch_permits: Arc<Semaphore>,
}

impl FramedPools {
    pub(crate) fn new() -> Self {
        Self {
            reads: FramedPool::new(CONNECTIONS_MAX, Some(&DESCRIPTORS)),
            writes: FramedPool::new(CONNECTIONS_MAX, Some(&DESCRIPTORS)),
            batch_permits: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
        }
    }

    /// Returns the semaphore that limits the concurrent batches of small chunks to the number of
    /// write connections.
    ///
    /// A batch takes its permit before it enters the node's upload queue. Otherwise the node could
    /// admit it and set memory aside for it while it has no connection, and the batches that occupy
    /// all connections would wait for that memory until the node gives up the reservation.
    pub(crate) fn batch_permits(&self) -> Arc<Semaphore> {
        self.batch_permits.clone()
    }

    pub(crate) fn pool_for(&self, method: &Method) -> &FramedPool {
        match method {
            Method::ReadBlocks(_) => &self.reads,
            Method::PutBatch(_) | Method::ReplicateBatch(_) => &self.writes,
        }
    }

    /// Closes the connections that have not been used recently.
    pub(crate) fn close_unused(&self) {
        self.reads.close_unused();
        self.writes.close_unused();
    }

    /// Closes the connections that are not in use.
    pub(crate) fn close_all(&self) {
        self.reads.close_all();
        self.writes.close_all();
    }
}
