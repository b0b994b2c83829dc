//! The state that is shared by all writes on a node: uploads from clients, and replicas from other
//! nodes.

use std::sync::Arc;

use dfs_proto::{
    status::RpcError,
    v1::{HeartbeatRequest, IoClass, UploadLimit},
};
use dfs_rpc::leader::LeaderClient;

use super::{
    group_commit::CommitQueue,
    inflight_writes::{InflightWrites, WriteGuard},
    uncommitted::{ChargeGuard, UncommittedUploads},
};
use crate::{engine::ChunkInfo, io_queue::IO_CLASSES, node::StorageNode};

/// Tracks the writes of a node's local replicas: those in progress, the small chunks that wait for
/// a shared sync, and the data that clients have not committed to a file yet.
#[derive(Debug)]
pub(crate) struct WritePath {
    node: Arc<StorageNode>,
    inflight: Arc<InflightWrites>,
    /// The queue of small chunks to store, for each I/O class.
    commits: [Arc<CommitQueue>; 4],
    uncommitted: Arc<UncommittedUploads>,
}

impl WritePath {
    pub(crate) fn new(node: Arc<StorageNode>) -> Self {
        Self {
            inflight: Arc::new(InflightWrites::new(node.clone())),
            commits: IO_CLASSES.map(|class| Arc::new(CommitQueue::new(node.clone(), class))),
            uncommitted: Arc::default(),
            node,
        }
    }

    /// Starts the task that credits the charges of uploads that have been committed or deleted.
    pub(crate) fn start_crediting(self: &Arc<Self>, meta: &Arc<LeaderClient>) {
        let writes = Arc::clone(self);
        let meta = Arc::clone(meta);
        let span = tracing::error_span!("uncommitted");
        self.node.tasks().spawn_job(span, async move {
            let uploads = &writes.uncommitted;
            uploads
                .credit_forever(&writes.node, &writes.inflight, &meta)
                .await;
        });
    }

    pub(crate) fn node(&self) -> &Arc<StorageNode> {
        &self.node
    }

    pub(super) fn inflight(&self) -> &Arc<InflightWrites> {
        &self.inflight
    }

    pub(super) fn commits(&self, class: IoClass) -> &Arc<CommitQueue> {
        &self.commits[class as usize]
    }

    /// Counts `chunks` against their subvolume's `limit` on uncommitted data; see
    /// [`UncommittedUploads::charge`].
    pub(super) fn charge(
        &self,
        limit: Option<UploadLimit>,
        chunks: &[ChunkInfo],
    ) -> Result<Vec<ChargeGuard>, RpcError> {
        let charge = |chunk| self.uncommitted.charge(limit, chunk).transpose();
        chunks.iter().filter_map(charge).collect()
    }

    /// Labels each replica that `request` reports with the subvolume whose limit on uncommitted
    /// data it counts against.
    pub(crate) fn label_charges(&self, request: &mut HeartbeatRequest) {
        self.uncommitted.label(&mut request.added);
        if let Some(page) = &mut request.full_report {
            self.uncommitted.label(&mut page.chunks);
        }
    }

    /// Registers a write of each of `chunks`; see [`InflightWrites::begin`].
    pub(super) fn begin(&self, chunks: &[ChunkInfo]) -> Result<Vec<Arc<WriteGuard>>, RpcError> {
        let begin = |chunk: &ChunkInfo| self.inflight.begin(chunk.id).map(Arc::new);
        chunks.iter().map(begin).collect()
    }
}
