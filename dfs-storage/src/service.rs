//! The RPC services of a storage node, and the pipeline that stores and replicates uploads.
//!
//! RPCs that carry chunk data are handled on raw HTTP bodies, because decoding and encoding their
//! messages with prost would copy the data. The wire protocol is the same.

pub(crate) mod access;
mod control;
mod data_batch;
pub(crate) mod decode;
pub(crate) mod framed;
pub(crate) mod get;
mod group_commit;
mod inflight_writes;
mod ingest;
pub(crate) mod put;
pub(crate) mod range_reader;
mod read_blocks;
pub(crate) mod replica;
pub(crate) mod replica_reader;
pub mod replicate;
pub(crate) mod replicate_batch;
mod salvage;
pub(crate) mod short_circuit;
mod uncommitted;
mod validate;
pub(crate) mod write_path;

use std::sync::Arc;

use dfs_proto::{rpc_table::RpcMethod, v1};
use dfs_rpc::{
    leader::LeaderClient,
    server::{self, Call, Reply, ResponseFuture, RpcService},
    stall_timeout::TrafficCounter,
    stream,
};
use tonic::{Request, Response, Status, body::Body};

use self::{
    access::Requester, decode::ChunkDecoder, short_circuit::DescriptorServer, write_path::WritePath,
};

/// The gRPC services `StorageService` and `ReplicationService`.
pub(crate) struct StorageServices {
    writes: Arc<WritePath>,
    meta: Arc<LeaderClient>,
    decoder: ChunkDecoder,
    descriptors: Option<Arc<DescriptorServer>>,
}

impl StorageServices {
    /// Creates the services. Without `descriptors`, they refuse short-circuit reads, in which a
    /// client on the same host gets the descriptor of a chunk file.
    pub(crate) fn new(
        writes: Arc<WritePath>,
        meta: Arc<LeaderClient>,
        descriptors: Option<Arc<DescriptorServer>>,
    ) -> Self {
        Self {
            decoder: ChunkDecoder::new(writes.node().clone(), meta.clone(), v1::IoClass::Client),
            writes,
            meta,
            descriptors,
        }
    }

    async fn handle_unary(
        self: Arc<Self>,
        request: Request<Call>,
    ) -> Result<Response<Reply>, Status> {
        let requester = &Requester::of(request.extensions())?;
        let node = self.writes.node();
        let descriptors = self.descriptors.as_deref();
        let call = request.into_inner();
        let reply = match call.method().name {
            "DecodeChunk" => call.unary(|request| self.decoder.handle(requester, request)),
            "SalvageBlocks" => call.unary(|request| salvage::salvage_blocks(node, request)),
            "OpenChunk" => {
                call.unary(|request| control::open_chunk(node, descriptors, requester, request))
            }
            "DeleteChunk" => call.unary(|request| control::delete_chunk(node, request)),
            "VerifyChunk" => call.unary(|request| control::verify_chunk(node, request)),
            "StatChunks" => call.unary(|request| control::stat_chunks(node, requester, request)),
            "NodeStatus" => call.unary(|_: v1::NodeStatusRequest| control::node_status(node)),
            _ => Err(Status::unimplemented("")),
        };
        Ok(Response::new(reply?.await?))
    }
}

impl RpcService for StorageServices {
    fn route(
        self: Arc<Self>,
        method: &'static RpcMethod,
        request: http::Request<Body>,
    ) -> Option<ResponseFuture> {
        Some(match (method.service, method.name) {
            ("StorageService", "PutChunk") => Box::pin(async move {
                let response = put::put_chunk(&self.writes, request).await;
                response.unwrap_or_else(stream::error_response)
            }),
            ("StorageService", "QueueUpload") => Box::pin(async move {
                let response = put::queue_upload(self.writes.node(), request).await;
                response.unwrap_or_else(stream::error_response)
            }),
            ("StorageService", "GetChunk") => Box::pin(async move {
                let response = get::get_chunk(self.writes.node(), request).await;
                response.unwrap_or_else(stream::error_response)
            }),
            ("StorageService", _) => server::serve(self, method, request, Self::handle_unary),
            ("ReplicationService", "ReplicateChunk") => Box::pin(async move {
                let traffic = traffic(&request);
                replica::replicate_chunk(&self.writes, &self.meta, request.into_body(), traffic)
                    .await
            }),
            _ => return None,
        })
    }
}

/// Returns the traffic counter of the connection that carried `request`.
fn traffic(request: &http::Request<Body>) -> TrafficCounter {
    request
        .extensions()
        .get()
        .cloned()
        .expect("every connection has a traffic counter")
}
