//! Sends chunks to storage nodes and fetches them: one call each, without retries (`write` and `read` retry).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_common::{ChunkId, ClusterId, ErrorCode, FileId, NodeId};
use dfs_proto::{
    convert,
    status::RpcError,
    stream::{self, Item},
    v1,
};

use crate::{
    hash::Sums,
    nodes::{Node, Nodes},
};

/// The slowest acceptable transfer, in bytes per second. Its duration is added to the timeout of the call.
const SLOWEST_BYTES_PER_S: u64 = 1 << 20;

/// A chunk to store.
pub(crate) struct Put<'a> {
    pub(crate) cluster_id: ClusterId,
    pub(crate) file_id: FileId,
    pub(crate) chunk_id: ChunkId,
    pub(crate) data: Bytes,
    pub(crate) sums: &'a Sums,
    pub(crate) write_quorum: u32,
}

/// Outcome of sending a chunk.
#[derive(Debug)]
pub(crate) struct Stored {
    /// Nodes that store it durably.
    pub(crate) nodes: Vec<NodeId>,
    /// Nodes that failed to store it.
    pub(crate) failed: Vec<(NodeId, RpcError)>,
}

/// The bytes of a chunk in the pieces in which they arrived, unverified.
#[derive(Debug)]
pub(crate) struct Got {
    pub(crate) header: v1::GetChunkHeader,
    pub(crate) pieces: Vec<Bytes>,
}

/// How long a transfer of `bytes` may take. Time in which a slow link is busy with other transfers does not count.
pub(crate) fn limit(rpc_timeout: Duration, bytes: u64) -> Duration {
    rpc_timeout + Duration::from_millis(bytes * 1000 / SLOWEST_BYTES_PER_S)
}

/// Sends a chunk to the primary, which forwards it to the others.
///
/// # Errors
/// The error of the primary, or of the connection to it.
pub(crate) async fn put(
    nodes: &Nodes,
    primary: &Arc<Node>,
    others: &[NodeId],
    timeout: Duration,
    put: Put<'_>,
) -> Result<Stored, RpcError> {
    let connection = nodes.connection(primary)?;
    let forward = |id: &NodeId| {
        nodes.address(*id).map(|at| v1::ForwardTo {
            node_id: id.0,
            address: at.to_string(),
        })
    };
    let length = u32::try_from(put.data.len()).expect("chunks are shorter than 4 GiB");
    let header = v1::PutChunkHeader {
        cluster_id: convert::id_bytes(put.cluster_id.as_bytes()),
        chunk_id: convert::id_bytes(put.chunk_id.as_bytes()),
        file_id: convert::id_bytes(put.file_id.as_bytes()),
        length,
        sha256: convert::id_bytes(&put.sums.sha256),
        block_crc32c: put.sums.block_crcs.clone(),
        forward: others.iter().filter_map(forward).collect(),
        write_quorum: put.write_quorum,
        capability: Bytes::new(),
        node_id: primary.id.0,
    };
    let in_flight = primary.start();
    let body = stream::whole_body(&header, put.data, &connection.traffic);
    let request = stream::request("/dfs.v1.StorageService/PutChunk", body);
    let mut channel = connection.channel.clone();
    let call = async {
        let mut reader = stream::MessageReader::new(stream::call(&mut channel, request).await?);
        stream::read_message(&mut reader).await?.ok_or_else(|| {
            RpcError::new(
                ErrorCode::Indeterminate,
                "the node ended the call without an answer",
            )
        })
    };
    let answer: v1::PutChunkResponse = nodes.within(timeout, primary, &connection, call).await?;
    // The duration of a failed attempt is that of the nodes that failed, not of the primary.
    if answer.stored.len() >= put.write_quorum as usize {
        nodes.took_chunk(in_flight.done());
    }
    let failure = |f: v1::ReplicaFailure| {
        let code = ErrorCode::from_wire(f.code).unwrap_or(ErrorCode::Internal);
        (NodeId(f.node_id), RpcError::new(code, f.message))
    };
    Ok(Stored {
        nodes: answer.stored.into_iter().map(NodeId).collect(),
        failed: answer.failed.into_iter().map(failure).collect(),
    })
}

/// Fetches `length` bytes of a chunk from `offset`, unverified. Both ends lie on 64 KiB borders, or at the end of the
/// chunk.
///
/// # Errors
/// The error of the node or of the connection; or the bytes do not match their header.
pub(crate) async fn get(
    nodes: &Nodes,
    node: &Arc<Node>,
    cluster_id: ClusterId,
    chunk_id: ChunkId,
    (offset, length): (u32, u32),
    rpc_timeout: Duration,
) -> Result<(Got, Duration), RpcError> {
    let connection = nodes.connection(node)?;
    let request = v1::GetChunkRequest {
        chunk_id: convert::id_bytes(chunk_id.as_bytes()),
        offset,
        length,
        capability: Bytes::new(),
        node_id: node.id.0,
        cluster_id: convert::id_bytes(cluster_id.as_bytes()),
    };
    let in_flight = node.start();
    let request = stream::request(
        "/dfs.v1.StorageService/GetChunk",
        stream::message_body(&request),
    );
    let mut channel = connection.channel.clone();
    let call = async {
        let mut reader =
            stream::Reader::<v1::GetChunkHeader>::new(stream::call(&mut channel, request).await?);
        let header = reader.header().await?;
        // Begun only now: bytes that a hung node never sends must not count as traffic, which would extend other
        // timeouts.
        let _under_way = connection.traffic.begin(length.into());
        if header.offset != offset || header.length != length {
            let message = format!(
                "asked for {length} bytes at {offset}, the node sends {} at {}",
                header.length, header.offset
            );
            // The copy is not corrupt; the node speaks another protocol.
            return Err(RpcError::new(ErrorCode::Incompatible, message));
        }
        let mut pieces = Vec::new();
        let mut received = 0u64;
        while let Some(item) = reader.next().await? {
            let Item::Data(piece) = item else {
                return Err(RpcError::new(
                    ErrorCode::Incompatible,
                    "a second header in a chunk stream",
                ));
            };
            received += piece.len() as u64;
            if received > u64::from(length) {
                return Err(RpcError::new(
                    ErrorCode::Incompatible,
                    "more bytes than announced",
                ));
            }
            pieces.push(piece);
        }
        if received < u64::from(length) {
            return Err(RpcError::new(
                ErrorCode::Indeterminate,
                "the stream ended early",
            ));
        }
        Ok(Got { header, pieces })
    };
    let got = nodes
        .within(limit(rpc_timeout, length.into()), node, &connection, call)
        .await?;
    Ok((got, in_flight.done()))
}
