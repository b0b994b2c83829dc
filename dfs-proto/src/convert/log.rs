//! Builds and parses the messages of the commands in the Raft log.

use dfs_types::{ChunkId, InodeId, NodeId, SessionId, StripeId, SubvolumeId};

use super::{chunk_id, erasure::stripe_id, id_bytes, malformed};
use crate::{
    status::RpcError,
    v1::{self, log_administer::Action, log_subvolume::Change},
};

impl From<&[InodeId]> for v1::LogIds {
    fn from(inodes: &[InodeId]) -> Self {
        Self {
            ids: inodes.iter().map(|ino| ino.0).collect(),
        }
    }
}

impl From<&[SessionId]> for v1::LogIds {
    fn from(sessions: &[SessionId]) -> Self {
        Self {
            ids: sessions.iter().map(|session| session.0).collect(),
        }
    }
}

impl v1::LogIds {
    /// Returns the ids as inode numbers.
    #[must_use]
    pub fn inodes(&self) -> Vec<InodeId> {
        self.ids.iter().copied().map(InodeId).collect()
    }
}

impl v1::LogNodeChunks {
    /// Lists `chunks` of `node`.
    #[must_use]
    pub fn new(node: NodeId, chunks: &[ChunkId]) -> Self {
        Self {
            node_id: node.0,
            chunk_ids: chunks.iter().map(|id| id_bytes(id.as_bytes())).collect(),
        }
    }

    /// Parses the ids of the chunks.
    ///
    /// # Errors
    /// Fails if an id is malformed.
    pub fn chunks(&self) -> Result<Vec<ChunkId>, RpcError> {
        self.chunk_ids.iter().map(|id| chunk_id(id)).collect()
    }
}

impl v1::LogReplicas {
    /// Lists chunks, each with a node that holds it.
    #[must_use]
    pub fn new(replicas: &[(ChunkId, NodeId)]) -> Self {
        let (chunk_ids, node_ids) = replicas
            .iter()
            .map(|(chunk, node)| (id_bytes(chunk.as_bytes()), node.0))
            .unzip();
        Self {
            chunk_ids,
            node_ids,
        }
    }

    /// Parses the pairs of a chunk and a node.
    ///
    /// # Errors
    /// Fails if an id is malformed, or the lists differ in length.
    pub fn replicas(&self) -> Result<Vec<(ChunkId, NodeId)>, RpcError> {
        if self.chunk_ids.len() != self.node_ids.len() {
            return Err(malformed("replicas: the lists differ in length"));
        }
        let pairs = self.chunk_ids.iter().zip(&self.node_ids);
        pairs
            .map(|(chunk, node)| Ok((chunk_id(chunk)?, NodeId(*node))))
            .collect()
    }
}

impl v1::LogStripeIds {
    /// Lists `stripes`.
    #[must_use]
    pub fn new(stripes: &[StripeId]) -> Self {
        Self {
            ids: stripes.iter().map(|id| id_bytes(id.as_bytes())).collect(),
        }
    }

    /// Parses the ids.
    ///
    /// # Errors
    /// Fails if an id is malformed.
    pub fn stripes(&self) -> Result<Vec<StripeId>, RpcError> {
        self.ids.iter().map(|id| stripe_id(id)).collect()
    }
}

impl v1::LogAdminister {
    /// Returns `action` for `node`, with all arguments 0.
    #[must_use]
    pub fn new(node: NodeId, action: Action) -> Self {
        Self {
            node_id: node.0,
            action: action.into(),
            ..Self::default()
        }
    }
}

impl v1::LogSubvolume {
    /// Returns `change` of the subvolume `id`, which is [`SubvolumeId::NONE`] for `Create`,
    /// `DeleteSnapshot` and `Reclaim`.
    #[must_use]
    pub fn new(id: SubvolumeId, change: Change) -> Self {
        Self {
            id: id.0,
            change: Some(change),
        }
    }
}
