//! The unary RPCs: open, delete, verify, stat and status.

use std::sync::Arc;

use bytes::Bytes;
use dfs_proto::{convert, status::RpcError, v1};
use dfs_types::{ChunkId, ErrorCode};

use super::{access::Requester, get::handle_read_error, short_circuit::DescriptorServer, validate};
use crate::{
    engine::{Corruption, EngineError},
    io_queue::IoSize,
    node::StorageNode,
};

/// Maximum number of chunks per `StatChunks` request.
const STAT_MAX: usize = 4096;

/// Like [`StorageNode::stat_chunk`], but reports an unreadable replica as missing rather than
/// failing the whole request.
fn stat_chunk(node: &StorageNode, id: ChunkId) -> Result<Option<i64>, EngineError> {
    match node.stat_chunk(id) {
        Err(error) if error.is_file_error() => {
            node.verify_queue().suspect(id);
            Ok(None)
        }
        found => found,
    }
}

pub(super) async fn open_chunk(
    node: &Arc<StorageNode>,
    descriptors: Option<&DescriptorServer>,
    requester: &Requester,
    request: v1::OpenChunkRequest,
) -> Result<v1::OpenChunkResponse, RpcError> {
    let Some(descriptors) = descriptors else {
        let message = "cannot pass a descriptor: short-circuit reads are disabled on this node";
        return Err(RpcError::new(ErrorCode::NotSupported, message));
    };
    descriptors.open_chunk(node, requester, request).await
}

pub(super) async fn delete_chunk(
    node: &Arc<StorageNode>,
    request: v1::DeleteChunkRequest,
) -> Result<v1::DeleteChunkResponse, RpcError> {
    validate::destination(node, &request.cluster_id, request.node_id)?;
    let id = validate::chunk_id(&request.chunk_id)?;
    let existed = node.with_volumes(move |volumes| volumes.delete(id)).await?;
    if existed {
        node.changes().record_removed(id);
    }
    Ok(v1::DeleteChunkResponse { existed })
}

pub(super) async fn verify_chunk(
    node: &Arc<StorageNode>,
    request: v1::VerifyChunkRequest,
) -> Result<v1::VerifyChunkResponse, RpcError> {
    validate::destination(node, &request.cluster_id, request.node_id)?;
    let id = validate::chunk_id(&request.chunk_id)?;
    let info = node
        .with_chunk(
            id,
            v1::IoClass::Client,
            IoSize::Large,
            move |volumes| match volumes.verify(id) {
                // The error is limited to this replica, so report it as corrupt.
                Err(error) if error.is_file_error() => Err(EngineError::corrupt(
                    id,
                    Corruption::Unreadable(Box::new(error)),
                )),
                verified => verified,
            },
        )
        .await
        .map_err(|error| handle_read_error(node, id, error))?;
    Ok(v1::VerifyChunkResponse {
        length: info.length,
        sha256: Bytes::copy_from_slice(&info.sha256),
    })
}

pub(super) async fn stat_chunks(
    node: &Arc<StorageNode>,
    requester: &Requester,
    request: v1::StatChunksRequest,
) -> Result<v1::StatChunksResponse, RpcError> {
    if request.chunk_ids.len() > STAT_MAX {
        return Err(RpcError::new(
            ErrorCode::InvalidArgument,
            format!("cannot stat more than {STAT_MAX} chunks in one request"),
        ));
    }
    let ids = request
        .chunk_ids
        .iter()
        .map(|id| convert::chunk_id(id))
        .collect::<Result<Vec<_>, _>>()?;
    for (index, id) in ids.iter().enumerate() {
        let capability = request
            .capabilities
            .get(index)
            .map_or(&[][..], Bytes::as_ref);
        requester.check_read(node, "StatChunks", *id, capability)?;
    }
    let owned_node = node.clone();
    let found = node
        .with_volumes(move |_| {
            ids.into_iter()
                .map(|id| stat_chunk(&owned_node, id))
                .collect::<Result<Vec<_>, _>>()
        })
        .await?;
    let (present, verified_ns) = found
        .into_iter()
        .map(|found| (found.is_some(), found.unwrap_or(0)))
        .unzip();
    Ok(v1::StatChunksResponse {
        present,
        verified_ns,
    })
}

pub(super) async fn node_status(
    node: &Arc<StorageNode>,
) -> Result<v1::NodeStatusResponse, RpcError> {
    let usage = node.with_volumes(|volumes| volumes.usage()).await?;
    let member = node.membership();
    Ok(v1::NodeStatusResponse {
        node_id: member.map_or(0, |member| member.node.0),
        cluster_id: member
            .map(|member| Bytes::copy_from_slice(member.cluster.as_bytes()))
            .unwrap_or_default(),
        name: node.name().to_owned(),
        capacity_bytes: usage.capacity_bytes,
        used_bytes: usage.used_bytes,
        chunk_count: usage.chunks,
        bytes_written: node.stats().bytes_written(),
        bytes_read: node.stats().bytes_read(),
    })
}
