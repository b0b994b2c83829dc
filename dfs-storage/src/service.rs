//! The services of a storage node, and the upload pipeline behind them.
//!
//! RPCs that carry chunk data are intercepted and handled on raw HTTP bodies, because the generated
//! server would copy the data. All other RPCs go to the generated server. The wire protocol is the
//! same.

pub(crate) mod access;
mod control;
pub(crate) mod decode;
pub(crate) mod framed;
pub(crate) mod get;
mod group_commit;
mod inflight_writes;
mod ingest;
pub(crate) mod put;
mod read_blocks;
pub(crate) mod replica;
pub(crate) mod replica_reader;
pub mod replicate;
pub(crate) mod replicate_batch;
pub(crate) mod short_circuit;
pub(crate) mod uncommitted;
mod validate;
pub(crate) mod write_path;

use std::{
    convert::Infallible,
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use dfs_proto::v1::storage_service_server::StorageServiceServer;
use dfs_rpc::{stall_timeout::TrafficCounter, stream};
use http::{Request, Response};
use tonic::{body::Body, server::NamedService};
use tower_service::Service;

use self::{
    access::Requester, decode::ChunkDecoder, short_circuit::DescriptorServer, write_path::WritePath,
};

/// Maximum size of a unary request in bytes: twice that of the largest `StatChunks`.
const UNARY_REQUEST_BYTES_MAX: usize = 512 << 10;

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

/// `dfs.v1.StorageService`.
#[derive(Clone, Debug)]
pub(crate) struct StorageRouter {
    writes: Arc<WritePath>,
    control: StorageServiceServer<control::ControlService>,
}

impl StorageRouter {
    /// Creates the service. Without `descriptors`, it refuses short-circuit reads.
    pub(crate) fn new(
        writes: Arc<WritePath>,
        decoder: ChunkDecoder,
        descriptors: Option<Arc<DescriptorServer>>,
    ) -> Self {
        let control = control::ControlService::new(writes.node().clone(), decoder, descriptors);
        let control =
            StorageServiceServer::new(control).max_decoding_message_size(UNARY_REQUEST_BYTES_MAX);
        Self { writes, control }
    }
}

impl NamedService for StorageRouter {
    const NAME: &'static str = "dfs.v1.StorageService";
}

impl Service<Request<Body>> for StorageRouter {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        let writes = self.writes.clone();
        let requester = match Requester::of(request.extensions()) {
            Ok(requester) => requester,
            Err(error) => return Box::pin(async { Ok(stream::error_response(error)) }),
        };
        match request.uri().path() {
            "/dfs.v1.StorageService/PutChunk" => {
                let traffic = traffic(&request);
                Box::pin(async move {
                    Ok(put::put_chunk(&writes, requester, request.into_body(), traffic).await)
                })
            }
            "/dfs.v1.StorageService/GetChunk" => Box::pin(async move {
                Ok(get::get_chunk(writes.node(), requester, request.into_body()).await)
            }),
            _ => Box::pin(self.control.call(request)),
        }
    }
}

/// Returns the traffic counter of the connection that carried `request`.
fn traffic(request: &Request<Body>) -> TrafficCounter {
    request
        .extensions()
        .get()
        .cloned()
        .expect("every connection has a traffic counter")
}

/// `dfs.v1.ReplicationService`.
#[derive(Clone, Debug)]
pub(crate) struct ReplicationRouter {
    writes: Arc<WritePath>,
}

impl ReplicationRouter {
    /// Creates the service.
    pub(crate) fn new(writes: Arc<WritePath>) -> Self {
        Self { writes }
    }
}

impl NamedService for ReplicationRouter {
    const NAME: &'static str = "dfs.v1.ReplicationService";
}

impl Service<Request<Body>> for ReplicationRouter {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        let writes = self.writes.clone();
        Box::pin(async move {
            Ok(match request.uri().path() {
                replicate::PATH => {
                    let traffic = traffic(&request);
                    replica::replicate_chunk(&writes, request.into_body(), traffic).await
                }
                _ => tonic::Status::unimplemented("unknown method").into_http(),
            })
        })
    }
}
