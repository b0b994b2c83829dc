//! Request validation.

use std::collections::BTreeSet;

use dfs_common::{ChunkId, ErrorCode, NodeId, checksum, layout::CHUNK_SIZE_MAX};
use dfs_proto::{convert, status::RpcError, v1::PutChunkHeader};

use crate::{engine::ChunkInfo, node::StorageNode};

/// Maximum number of forwarding targets per upload.
const FORWARD_MAX: usize = 15;

fn invalid(message: impl Into<String>) -> RpcError {
    RpcError::new(ErrorCode::InvalidArgument, message)
}

/// Checks that the request is addressed to this cluster and node.
pub(super) fn destination(
    node: &StorageNode,
    cluster_id: &[u8],
    node_id: u32,
) -> Result<(), RpcError> {
    let membership = node.member()?;
    if cluster_id != membership.cluster.as_bytes() {
        return Err(RpcError::new(
            ErrorCode::WrongCluster,
            format!("{} belongs to cluster {}", node.name(), membership.cluster),
        ));
    }
    if node_id != membership.node.0 {
        return Err(RpcError::new(
            ErrorCode::WrongNode,
            format!(
                "this is node {} ({}), but the request is for node {node_id}",
                membership.node,
                node.name()
            ),
        ));
    }
    Ok(())
}

/// Parses a chunk id. Rejects the zero id, which denotes a hole.
pub(super) fn chunk_id(bytes: &[u8]) -> Result<ChunkId, RpcError> {
    let id = convert::chunk_id(bytes)?;
    if id.is_zero() {
        return Err(invalid(
            "the zero chunk id denotes a hole and is never stored",
        ));
    }
    Ok(id)
}

/// Validates the header of an incoming chunk.
pub(super) fn put_header(
    node: &StorageNode,
    header: &PutChunkHeader,
) -> Result<ChunkInfo, RpcError> {
    destination(node, &header.cluster_id, header.node_id)?;
    if header.length == 0 || header.length > CHUNK_SIZE_MAX {
        return Err(invalid(format!(
            "the chunk length must be 1 to {CHUNK_SIZE_MAX} bytes, not {}",
            header.length
        )));
    }
    let blocks = checksum::block_count(header.length.into());
    if header.block_crc32c.len() != blocks {
        return Err(invalid(format!(
            "received {} block checksums for {blocks} blocks",
            header.block_crc32c.len()
        )));
    }
    Ok(ChunkInfo {
        id: chunk_id(&header.chunk_id)?,
        upload_id: convert::upload_id(&header.upload_id)?,
        length: header.length,
        sha256: convert::sha256(&header.sha256)?,
        block_crcs: header.block_crc32c.clone(),
    })
}

/// Validates the forwarding targets of an upload and returns its write quorum.
pub(super) fn forwards(local_node: NodeId, header: &PutChunkHeader) -> Result<usize, RpcError> {
    let mut nodes = BTreeSet::from([local_node.0]);
    if header.forward.len() > FORWARD_MAX {
        return Err(invalid(format!(
            "more than {FORWARD_MAX} forwarding targets"
        )));
    }
    if let Some(duplicate) = header.forward.iter().find(|to| !nodes.insert(to.node_id)) {
        return Err(invalid(format!(
            "node {} is listed twice",
            duplicate.node_id
        )));
    }
    let quorum = header.write_quorum as usize;
    if quorum == 0 {
        return Err(invalid("the write quorum must not be 0"));
    }
    if quorum > nodes.len() {
        return Err(RpcError::new(
            ErrorCode::NotEnoughNodes,
            format!(
                "a write quorum of {quorum} cannot be reached with {} nodes",
                nodes.len()
            ),
        ));
    }
    Ok(quorum)
}
