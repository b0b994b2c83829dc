//! Authenticates each request and passes it to its handler.

use std::{future::ready, sync::Arc};

use dfs_lease::HolderId;
use dfs_process::metrics::RpcMetricsLayer;
use dfs_proto::{
    StreamingRequest as _, UnaryRequest as _,
    rpc_table::{Access, RpcMethod, RpcProperty},
    status::RpcError,
    v1,
};
use dfs_raft::RaftHandle;
use dfs_rpc::{
    multiplex::{self, MultiplexedCall},
    security::{Caller, audit},
    server::{self, Call, Reply, ReplyFuture, ResponseFuture, Router, RpcService},
    transport::{RequestMemory, SourceAddress},
};
use dfs_types::{ErrorCode, credential::Role};
use futures::FutureExt as _;
use tokio_util::sync::CancellationToken;
use tonic::{
    Code, Extensions, Request, Response, Status, body::Body, codegen::http, metadata::MetadataValue,
};

use super::{
    MetaService,
    admin::{
        backup::*, drain::*, erasure::*, events::*, load::*, members::*, repair::*, replication::*,
        safe_mode::*, scrub::*, status::*,
    },
    clients::{leases, leases::*, locks::*, reservations::*, session::*},
    files::{disk_usage::*, layouts::*, listing::*, mutation::*, namespace::*, trash::*},
    follower,
    limits::response,
    nodes::*,
    security::{access_keys::*, credentials::*, join_check::*, management::*},
    subvolumes::{bucket_lifecycle::*, management::*, mirrors::*, policy_preview::*, snapshots::*},
};
use crate::leader;

/// All gRPC services of a metadata node.
struct MetaServices {
    service: MetaService,
    raft_service: Arc<dyn RpcService>,
    metrics: RpcMetricsLayer,
    shutdown: CancellationToken,
}

/// Returns the router of a metadata node, which passes the Raft RPCs to `raft_service`. It records
/// multiplexed calls in `metrics`, and ends their streams at `shutdown`.
pub(crate) fn router(
    raft: RaftHandle,
    controller: leader::Controller,
    raft_service: Arc<dyn RpcService>,
    metrics: RpcMetricsLayer,
    shutdown: CancellationToken,
) -> Router {
    let service = MetaService {
        raft,
        controller,
        shares: Arc::default(),
        turns: Arc::default(),
        bucket_locks: Arc::default(),
        read_bound: None,
        holder: None,
    };
    Router(Arc::new(MetaServices {
        service,
        raft_service,
        metrics,
        shutdown,
    }))
}

impl RpcService for MetaServices {
    fn route(
        self: Arc<Self>,
        method: &'static RpcMethod,
        request: http::Request<Body>,
    ) -> Option<ResponseFuture> {
        match method.service {
            "RaftService" => self.raft_service.clone().route(method, request),
            "StorageService" | "ReplicationService" => None,
            _ if method.path == multiplex::PATH => {
                let shutdown = self.shutdown.clone();
                let handle = move |call| handle_multiplexed(self.clone(), call).boxed();
                let response = multiplex::serve(request, shutdown, Box::new(handle));
                Some(ready(response).boxed())
            }
            _ => Some(server::serve(self, method, request, handle)),
        }
    }
}

/// Handles a call that has an HTTP request of its own.
async fn handle(
    services: Arc<MetaServices>,
    request: Request<Call>,
) -> Result<Response<Reply>, Status> {
    let service = &services.service;
    let (metadata, extensions, call) = request.into_parts();
    let method = call.method();
    // These RPCs have no caller to authenticate.
    if method.access == Access::Anonymous {
        let source = extensions.get::<SourceAddress>();
        let source = source.and_then(|source| Some(source.0?.ip()));
        let reply = match method.path {
            v1::JoinRequest::PATH => call.unary(|request| handle_join(service, source, request))?,
            _ => call.unary(|request| handle_check_join(service, source, request))?,
        };
        return Ok(Response::new(reply.await?));
    }
    let bounded = follower::admit(service, &metadata, method).await?;
    let copy = bounded.or_else(|| leases::admit(service, &metadata));
    // A long poll must not keep the headers, which are not charged to the caller.
    drop(metadata);
    let service = copy.as_ref().unwrap_or(service);
    let mut result = run(service, &extensions, call).await;
    follower::add_receipt(service, &mut result);
    if let Ok(response) = &mut result
        && method.has(RpcProperty::Multiplexed)
        && service.read_bound.is_none()
    {
        let offer = MetadataValue::from_static("1");
        response
            .metadata_mut()
            .insert(multiplex::OFFER_HEADER, offer);
    }
    result
}

async fn handle_multiplexed(
    services: Arc<MetaServices>,
    request: MultiplexedCall,
) -> Result<Response<Reply>, Status> {
    let mut measured = services.metrics.start(request.call.method().label());
    let service = MetaService {
        holder: request.holder.map(HolderId),
        ..services.service.clone()
    };
    let result = run(&service, &request.extensions, request.call).await;
    measured.set_code(result.as_ref().map_or_else(Status::code, |_| Code::Ok));
    result
}

/// Runs the steps that all RPCs share, and the handler.
async fn run(
    service: &MetaService,
    extensions: &Extensions,
    call: Call,
) -> Result<Response<Reply>, Status> {
    let method = call.method();
    let caller = authenticate(service, extensions, method)?;
    let request_bytes = call.request_bytes();
    let reply = dispatch(service, &caller, call)?;
    let memory = extensions.get::<RequestMemory>();
    let result = response::metered(method, memory, request_bytes, reply).await;
    result.map_err(|error| reject(&caller, method.name, error))
}

/// Defines `dispatch` from the RPCs of the `.proto` files. The handler of `GetAttr` is the function
/// `handle_get_attr` in any of the modules that are imported above; without one, this does not compile.
macro_rules! define_dispatch {
    ($($kind:ident v1::$request:ident => $handler:ident;)+) => {
        /// Decodes the request, and returns the future of its handler.
        fn dispatch<'a>(
            service: &'a MetaService,
            caller: &'a Caller,
            call: Call,
        ) -> Result<ReplyFuture<'a>, Status> {
            match call.method().path {
                $(v1::$request::PATH => {
                    call.$kind(|request: v1::$request| $handler(service, caller, request))
                })+
                _ => Err(Status::unimplemented("")),
            }
        }
    };
}

dfs_proto::for_each_meta_rpc!(define_dispatch);

/// Returns the caller of a request. The transport learns of a revocation only with this node's next
/// refresh, so the replicated state is checked too.
fn authenticate(
    service: &MetaService,
    extensions: &Extensions,
    method: &RpcMethod,
) -> Result<Caller, RpcError> {
    let caller = Caller::of(extensions)?;
    service
        .raft
        .read_local(|state| check_not_revoked(state.cluster().security(), caller.credential()))
        .inspect_err(|error| audit::denial(&caller, method.name, error))?;
    let credential = caller.credential();
    // A status request comes from dfsctl, and does not prove that the storage node is running.
    if credential.role == Role::Storage && !method.has(RpcProperty::WholeTree) {
        service.raft.storage_contacts().record(&credential.name);
    }
    Ok(caller)
}

/// Converts the error of a handler, and records it in the audit log if it is a denial.
fn reject(caller: &Caller, method: &str, error: RpcError) -> Status {
    if matches!(
        error.code,
        ErrorCode::PermissionDenied | ErrorCode::ReadOnly
    ) {
        audit::denial(caller, method, &error);
    }
    error.into()
}
