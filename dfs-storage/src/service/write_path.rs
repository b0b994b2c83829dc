//! The state that uploads and incoming replicas share.

use std::sync::Arc;

use super::{
    group_commit::CommitQueue, inflight_writes::InflightWrites, uncommitted::UncommittedUploads,
};
use crate::node::StorageNode;

/// The writes of a node's local replicas.
#[derive(Debug)]
pub(crate) struct WritePath {
    node: Arc<StorageNode>,
    inflight: Arc<InflightWrites>,
    commits: Arc<CommitQueue>,
    uncommitted: Arc<UncommittedUploads>,
}

impl WritePath {
    pub(crate) fn new(node: Arc<StorageNode>) -> Self {
        Self {
            inflight: Arc::new(InflightWrites::new(node.clone())),
            commits: Arc::new(CommitQueue::new(node.clone())),
            uncommitted: Arc::default(),
            node,
        }
    }

    pub(crate) fn node(&self) -> &Arc<StorageNode> {
        &self.node
    }

    pub(super) fn inflight(&self) -> &Arc<InflightWrites> {
        &self.inflight
    }

    pub(super) fn uncommitted(&self) -> &Arc<UncommittedUploads> {
        &self.uncommitted
    }

    pub(super) fn commits(&self) -> &Arc<CommitQueue> {
        &self.commits
    }
}
