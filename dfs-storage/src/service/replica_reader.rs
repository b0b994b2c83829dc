//! Reads replicas from this node or from others, for background jobs and for degraded reads, which
//! decode an erasure-coded chunk from other chunks.
//!
//! A local read calls the RPC handler directly, so it is checked, limited and reported like a read
//! that arrives over the network.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_proto::{
    convert::id_bytes,
    status::RpcError,
    v1::{self, IoClass},
};
use dfs_rpc::{
    leader::LeaderClient,
    stream::{self, ChunkStreamReader, StreamItem},
};
use dfs_types::{
    ChunkId, ChunkRef, ErrorCode, NodeId,
    checksum::{BlockVerifier, Sha256},
};
use tokio::time::timeout;

use super::{access::Requester, get};
use crate::node::StorageNode;

const GET_CHUNK_PATH: &str = "/dfs.v1.StorageService/GetChunk";
/// How long the report of a corrupt replica is retried.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads replicas from a given set of nodes.
#[derive(Debug)]
pub(crate) struct ReplicaReader {
    node: Arc<StorageNode>,
    meta: Arc<LeaderClient>,
    nodes: BTreeMap<NodeId, v1::NodeAddress>,
    class: IoClass,
}

impl ReplicaReader {
    pub(crate) fn new(
        node: &Arc<StorageNode>,
        meta: &Arc<LeaderClient>,
        nodes: Vec<v1::NodeAddress>,
        class: IoClass,
    ) -> Self {
        let nodes = nodes.into_iter().map(|node| (NodeId(node.node_id), node));
        Self {
            node: Arc::clone(node),
            meta: Arc::clone(meta),
            nodes: nodes.collect(),
            class,
        }
    }

    /// Returns the I/O class of the reads.
    pub(crate) fn class(&self) -> IoClass {
        self.class
    }

    /// Returns the `host:port` of one of the nodes.
    pub(crate) fn address(&self, node: NodeId) -> Result<&str, RpcError> {
        let address = self.nodes.get(&node).map(|node| node.address.as_str());
        address.ok_or_else(|| {
            let message = format!("the leader has sent no address for node {node}");
            RpcError::new(ErrorCode::InvalidArgument, message)
        })
    }

    /// Returns the nodes.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes.keys().copied()
    }

    /// Returns whether the leader was receiving heartbeats from `node` when it sent the list of
    /// nodes.
    pub(crate) fn is_responsive(&self, node: NodeId) -> bool {
        use v1::NodeState::{Alive, Draining, Maintenance};
        let state = self.nodes.get(&node).map(v1::NodeAddress::state);
        matches!(state, Some(Alive | Draining | Maintenance))
    }

    /// Reads a whole replica, and verifies it against the SHA-256 of `chunk`.
    pub(crate) async fn read_whole(
        &self,
        chunk: &ChunkRef,
        replica: NodeId,
    ) -> Result<Vec<u8>, RpcError> {
        let whole = 0..chunk.length;
        self.read(chunk, replica, &whole, &whole).await
    }

    /// Like [`Self::read_whole`], but discards the data.
    pub(crate) async fn verify(&self, chunk: &ChunkRef, replica: NodeId) -> Result<(), RpcError> {
        let read = self.read(chunk, replica, &(0..chunk.length), &(0..0)).await;
        read.map(drop)
    }

    /// Like [`Self::fetch`], with a timeout and an error that names the replica. A corrupt replica
    /// is reported, because nobody else may ever read it.
    pub(crate) async fn read(
        &self,
        chunk: &ChunkRef,
        replica: NodeId,
        fetched: &Range<u32>,
        kept: &Range<u32>,
    ) -> Result<Vec<u8>, RpcError> {
        let id = chunk.id;
        let attempt = self.fetch(chunk, replica, fetched, kept);
        let error = match timeout(self.node.transfers().stall, attempt).await {
            Ok(Ok(data)) => return Ok(data),
            Ok(Err(error)) => error,
            Err(_) => ErrorCode::TimedOut.into(),
        };
        if error.code == ErrorCode::Corrupt {
            tracing::warn!(chunk = %id, %replica, %error, "found a corrupt replica");
            if replica == self.node.member()?.node {
                self.node.on_read_error(id, &error);
            } else {
                self.report_later(id, replica, &error);
            }
        }
        let message = format!(
            "cannot read chunk {id} from node {replica}: {}",
            error.message
        );
        Err(RpcError::new(error.code, message))
    }

    fn report_later(&self, chunk: ChunkId, replica: NodeId, error: &RpcError) {
        let request = v1::ReportCorruptionRequest {
            chunk_id: id_bytes(chunk.as_bytes()),
            node_id: replica.0,
            reason: error.message.clone(),
            ..v1::ReportCorruptionRequest::default()
        };
        let meta = Arc::clone(&self.meta);
        let span = tracing::Span::current();
        self.node.tasks().spawn_job(span, async move {
            if let Err(error) = meta.send_within(REPORT_TIMEOUT, &request).await {
                // The next read reports it again.
                tracing::debug!(%error, "cannot report a corrupt replica");
            }
        });
    }

    /// Reads the range `fetched` of one replica, and returns its subrange `kept`. The data is
    /// verified against the replica's block checksums, and a whole chunk against its SHA-256 too.
    async fn fetch(
        &self,
        chunk: &ChunkRef,
        replica: NodeId,
        fetched: &Range<u32>,
        kept: &Range<u32>,
    ) -> Result<Vec<u8>, RpcError> {
        let node = &self.node;
        let member = node.member()?;
        let request = stream::message_body(&v1::GetChunkRequest {
            chunk_id: id_bytes(chunk.id.as_bytes()),
            offset: fetched.start,
            length: fetched.len() as u32,
            capability: Bytes::new(),
            io_class: self.class.into(),
            node_id: replica.0,
            cluster_id: id_bytes(member.cluster.as_bytes()),
        });
        let response = if replica == member.node {
            get::handle(node, &Requester::StorageNode, request).await?
        } else {
            let mut channel = node.peers(self.class).get(self.address(replica)?)?;
            stream::call(&mut channel, stream::request(GET_CHUNK_PATH, request)).await?
        };

        let mut reader = ChunkStreamReader::<v1::GetChunkHeader>::new(response);
        let header = reader.header().await?;
        if header.sha256 != chunk.sha256[..] || header.offset != fetched.start {
            return Err(corrupt("the replica has another SHA-256 or range"));
        }
        let mut data = Vec::with_capacity(kept.len());
        let mut verifier = BlockVerifier::new(header.block_crc32c);
        let mut hasher = (*fetched == (0..chunk.length)).then(Sha256::default);
        let mut offset = fetched.start as usize;
        while let Some(item) = reader.next().await? {
            let piece = match item {
                StreamItem::Data(piece) if offset + piece.len() <= fetched.end as usize => piece,
                _ => return Err(corrupt("the response is too long")),
            };
            verifier.update(&piece).map_err(corrupt)?;
            if let Some(hasher) = &mut hasher {
                hasher.update(&piece);
            }
            let in_piece = |at: u32| (at as usize).saturating_sub(offset).min(piece.len());
            data.extend_from_slice(&piece[in_piece(kept.start)..in_piece(kept.end)]);
            offset += piece.len();
        }
        if offset < fetched.end as usize {
            return Err(RpcError::new(
                ErrorCode::Indeterminate,
                "the response ended early",
            ));
        }
        verifier.finish().map_err(corrupt)?;
        if hasher.is_some_and(|hasher| hasher.finish() != chunk.sha256) {
            return Err(corrupt("the data does not match its SHA-256"));
        }
        Ok(data)
    }
}

fn corrupt(cause: impl ToString) -> RpcError {
    RpcError::new(ErrorCode::Corrupt, cause.to_string())
}
