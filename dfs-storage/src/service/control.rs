//! The unary RPCs: open, decode, delete, verify, stat and status.

use std::{pin::Pin, sync::Arc};

use bytes::Bytes;
use dfs_proto::{
    convert,
    status::RpcError,
    v1::{self, storage_service_server::StorageService},
};
use dfs_types::{ChunkId, ErrorCode};
use tokio_stream::Stream;
use tonic::{Request, Response, Status, Streaming};

use super::{access::Requester, decode::ChunkDecoder, short_circuit::DescriptorServer, validate};
use crate::{
    engine::{Corruption, EngineError},
    node::StorageNode,
};

/// Maximum number of chunks per `StatChunks` request.
const STAT_MAX: usize = 4096;

/// Implements the generated service.
#[derive(Debug)]
pub(super) struct ControlService {
    node: Arc<StorageNode>,
    decoder: ChunkDecoder,
    /// `None` if short-circuit reads are disabled.
    descriptors: Option<Arc<DescriptorServer>>,
}

impl ControlService {
    pub(super) fn new(
        node: Arc<StorageNode>,
        decoder: ChunkDecoder,
        descriptors: Option<Arc<DescriptorServer>>,
    ) -> Self {
        Self {
            node,
            decoder,
            descriptors,
        }
    }
}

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

/// The error for streaming RPCs, which are intercepted before they reach the generated server.
fn intercepted() -> Status {
    RpcError::new(
        ErrorCode::Internal,
        "a streaming RPC reached the unary handler",
    )
    .into()
}

#[tonic::async_trait]
impl StorageService for ControlService {
    type GetChunkStream = Pin<Box<dyn Stream<Item = Result<v1::GetChunkResponse, Status>> + Send>>;

    async fn put_chunk(
        &self,
        _: Request<Streaming<v1::PutChunkRequest>>,
    ) -> Result<Response<v1::PutChunkResponse>, Status> {
        Err(intercepted())
    }

    async fn get_chunk(
        &self,
        _: Request<v1::GetChunkRequest>,
    ) -> Result<Response<Self::GetChunkStream>, Status> {
        Err(intercepted())
    }

    async fn decode_chunk(
        &self,
        request: Request<v1::DecodeChunkRequest>,
    ) -> Result<Response<v1::DecodeChunkResponse>, Status> {
        let requester = Requester::of(request.extensions())?;
        let decoded = self.decoder.handle(&requester, request.into_inner());
        Ok(Response::new(decoded.await?))
    }

    async fn open_chunk(
        &self,
        request: Request<v1::OpenChunkRequest>,
    ) -> Result<Response<v1::OpenChunkResponse>, Status> {
        let requester = Requester::of(request.extensions())?;
        let Some(descriptors) = &self.descriptors else {
            let message = "cannot pass a descriptor: short-circuit reads are disabled on this node";
            return Err(RpcError::new(ErrorCode::NotSupported, message).into());
        };
        let request = request.into_inner();
        let opened = descriptors.open_chunk(&self.node, &requester, request);
        Ok(Response::new(opened.await?))
    }

    async fn delete_chunk(
        &self,
        request: Request<v1::DeleteChunkRequest>,
    ) -> Result<Response<v1::DeleteChunkResponse>, Status> {
        let request = request.into_inner();
        validate::destination(&self.node, &request.cluster_id, request.node_id)?;
        let id = validate::chunk_id(&request.chunk_id)?;
        let existed = self
            .node
            .with_volumes(move |volumes| volumes.delete(id))
            .await?;
        if existed {
            self.node.changes().record_removed(id);
        }
        Ok(Response::new(v1::DeleteChunkResponse { existed }))
    }

    async fn verify_chunk(
        &self,
        request: Request<v1::VerifyChunkRequest>,
    ) -> Result<Response<v1::VerifyChunkResponse>, Status> {
        let request = request.into_inner();
        validate::destination(&self.node, &request.cluster_id, request.node_id)?;
        let id = validate::chunk_id(&request.chunk_id)?;
        let info = self
            .node
            .with_volumes(move |volumes| match volumes.verify(id) {
                // The error is limited to this replica, so report it as corrupt.
                Err(error) if error.is_file_error() => Err(EngineError::corrupt(
                    id,
                    Corruption::Unreadable(Box::new(error)),
                )),
                verified => verified,
            })
            .await
            .inspect_err(|error| self.node.on_read_error(id, error))?;
        Ok(Response::new(v1::VerifyChunkResponse {
            length: info.length,
            sha256: Bytes::copy_from_slice(&info.sha256),
        }))
    }

    async fn stat_chunks(
        &self,
        request: Request<v1::StatChunksRequest>,
    ) -> Result<Response<v1::StatChunksResponse>, Status> {
        let requester = Requester::of(request.extensions())?;
        let request = request.into_inner();
        if request.chunk_ids.len() > STAT_MAX {
            return Err(RpcError::new(
                ErrorCode::InvalidArgument,
                format!("cannot stat more than {STAT_MAX} chunks in one request"),
            )
            .into());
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
            requester.check_read(&self.node, "StatChunks", *id, capability)?;
        }
        let node = self.node.clone();
        let found = self
            .node
            .with_volumes(move |_| {
                ids.into_iter()
                    .map(|id| stat_chunk(&node, id))
                    .collect::<Result<Vec<_>, _>>()
            })
            .await?;
        let (present, verified_ns) = found
            .into_iter()
            .map(|found| (found.is_some(), found.unwrap_or(0)))
            .unzip();
        Ok(Response::new(v1::StatChunksResponse {
            present,
            verified_ns,
        }))
    }

    async fn node_status(
        &self,
        _: Request<v1::NodeStatusRequest>,
    ) -> Result<Response<v1::NodeStatusResponse>, Status> {
        let usage = self.node.with_volumes(|volumes| volumes.usage()).await?;
        let member = self.node.membership();
        Ok(Response::new(v1::NodeStatusResponse {
            node_id: member.map_or(0, |member| member.node.0),
            cluster_id: member
                .map(|member| Bytes::copy_from_slice(member.cluster.as_bytes()))
                .unwrap_or_default(),
            name: self.node.name().to_owned(),
            capacity_bytes: usage.capacity_bytes,
            used_bytes: usage.used_bytes,
            chunk_count: usage.chunks,
            bytes_written: self.node.stats().bytes_written(),
            bytes_read: self.node.stats().bytes_read(),
        }))
    }
}
