//! The gRPC services of a storage node, and the upload pipeline behind them.
//!
//! RPCs that carry chunk data are intercepted and handled on raw HTTP bodies, because the generated
//! server would copy the data. All other RPCs go to the generated server. The wire protocol is the
//! same.

pub mod access;
mod control;
pub(crate) mod get;
pub mod group_commit;
pub mod inflight_writes;
pub mod ingest;
pub(crate) mod put;
pub(crate) mod read_blocks;
mod replica;
pub mod replicate;
pub mod short_circuit;
mod validate;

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

use crate::node::StorageNode;
use access::Requester;
use short_circuit::DescriptorServer;

/// Maximum size of a unary request in bytes: twice that of the largest `StatChunks`.
const UNARY_REQUEST_BYTES_MAX: usize = 512 << 10;

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

/// `dfs.v1.StorageService`.
#[derive(Clone, Debug)]
pub struct StorageRouter {
    node: Arc<StorageNode>,
    control: StorageServiceServer<control::ControlService>,
}

impl StorageRouter {
    /// Creates the service for `node`. Without `descriptors`, it refuses short-circuit reads.
    #[must_use]
    pub fn new(node: Arc<StorageNode>, descriptors: Option<Arc<DescriptorServer>>) -> Self {
        let control = control::ControlService::new(node.clone(), descriptors);
        let control =
            StorageServiceServer::new(control).max_decoding_message_size(UNARY_REQUEST_BYTES_MAX);
        Self { node, control }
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
        let node = self.node.clone();
        let requester = match Requester::of(request.extensions()) {
            Ok(requester) => requester,
            Err(error) => return Box::pin(async { Ok(stream::error_response(error)) }),
        };
        match request.uri().path() {
            "/dfs.v1.StorageService/PutChunk" => {
                let traffic = traffic(&request);
                Box::pin(async move {
                    Ok(put::put_chunk(node, requester, request.into_body(), traffic).await)
                })
            }
            "/dfs.v1.StorageService/GetChunk" => {
                Box::pin(
                    async move { Ok(get::get_chunk(node, requester, request.into_body()).await) },
                )
            }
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
pub struct ReplicationRouter {
    node: Arc<StorageNode>,
}

impl ReplicationRouter {
    /// Creates the service for `node`.
    #[must_use]
    pub fn new(node: Arc<StorageNode>) -> Self {
        Self { node }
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
        let node = self.node.clone();
        Box::pin(async move {
            Ok(match request.uri().path() {
                crate::service::replicate::PATH => {
                    let traffic = traffic(&request);
                    replica::replicate_chunk(&node, request.into_body(), traffic).await
                }
                _ => tonic::Status::unimplemented("unknown method").into_http(),
            })
        })
    }
}
