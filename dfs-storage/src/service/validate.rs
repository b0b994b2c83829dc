//! Request validation.

use std::collections::BTreeSet;

use dfs_proto::{
    BATCH_CHUNKS_MAX, BATCH_UPLOADS_MAX, convert,
    status::RpcError,
    v1::{NewChunk, PutBatchRequest},
};
use dfs_types::{
    ChunkId, ErrorCode, NodeId, checksum,
    layout::{CHUNK_SIZE_MAX, PACKED_BYTES_LIMIT},
};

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

/// Checks the sizes of the `uploads` of one frame against the limits, and against the `data_bytes`
/// that follow them.
pub(super) fn batch_size(uploads: &[PutBatchRequest], data_bytes: usize) -> Result<(), RpcError> {
    let chunks = || uploads.iter().flat_map(|upload| &upload.chunks);
    if uploads.len() > BATCH_UPLOADS_MAX || chunks().count() > BATCH_CHUNKS_MAX {
        return Err(invalid(format!(
            "a batch may have at most {BATCH_UPLOADS_MAX} uploads and {BATCH_CHUNKS_MAX} chunks"
        )));
    }
    if chunks().any(|chunk| chunk.length >= PACKED_BYTES_LIMIT) {
        return Err(invalid(format!(
            "the chunks of a batch must be shorter than {PACKED_BYTES_LIMIT} bytes"
        )));
    }
    let declared: usize = chunks().map(|chunk| chunk.length as usize).sum();
    if declared != data_bytes {
        return Err(invalid(format!(
            "the frame has {data_bytes} bytes of data for chunks of {declared} bytes"
        )));
    }
    Ok(())
}

/// Validates the destination and the chunks of an upload. Returns at least one chunk.
pub(super) fn chunks(
    node: &StorageNode,
    upload: &PutBatchRequest,
) -> Result<Vec<ChunkInfo>, RpcError> {
    destination(node, &upload.cluster_id, upload.node_id)?;
    if upload.chunks.is_empty() {
        return Err(invalid("the upload has no chunks"));
    }
    upload.chunks.iter().map(chunk_info).collect()
}

fn chunk_info(chunk: &NewChunk) -> Result<ChunkInfo, RpcError> {
    if chunk.length == 0 || chunk.length > CHUNK_SIZE_MAX {
        return Err(invalid(format!(
            "the chunk length must be 1 to {CHUNK_SIZE_MAX} bytes, not {}",
            chunk.length
        )));
    }
    let blocks = checksum::block_count(chunk.length.into());
    if chunk.block_crc32c.len() != blocks {
        return Err(invalid(format!(
            "received {} block checksums for {blocks} blocks",
            chunk.block_crc32c.len()
        )));
    }
    Ok(ChunkInfo {
        id: chunk_id(&chunk.chunk_id)?,
        upload_id: convert::upload_id(&chunk.upload_id)?,
        length: chunk.length,
        sha256: convert::sha256(&chunk.sha256)?,
        block_crcs: chunk.block_crc32c.clone(),
    })
}

/// Validates the forwarding targets of an upload and returns its write quorum.
pub(super) fn forwards(local_node: NodeId, upload: &PutBatchRequest) -> Result<usize, RpcError> {
    let mut nodes = BTreeSet::from([local_node.0]);
    if upload.forward.len() > FORWARD_MAX {
        return Err(invalid(format!(
            "more than {FORWARD_MAX} forwarding targets"
        )));
    }
    if let Some(duplicate) = upload.forward.iter().find(|to| !nodes.insert(to.node_id)) {
        return Err(invalid(format!(
            "node {} is listed twice",
            duplicate.node_id
        )));
    }
    let quorum = upload.write_quorum as usize;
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
