//! Authenticates each request and passes it to its handler.

use std::sync::Arc;

use dfs_proto::{
    StreamingRequest as _, UnaryRequest as _, rpc_table::RpcMethod, status::RpcError, v1,
};
use dfs_raft::RaftHandle;
use dfs_rpc::{
    security::{Caller, audit},
    server::{self, Call, Reply, ReplyFuture, ResponseFuture, Router, RpcService},
    transport::{RequestMemory, SourceAddress},
};
use dfs_types::{ErrorCode, credential::Role};
use tonic::{Extensions, Request, Response, Status, body::Body, codegen::http};

use super::{
    MetaService, access_keys::*, admin::*, backup::*, credentials::*, disk_usage::*, drain::*,
    erasure::*, events::*, files::*, follower, leases, leases::*, listing::*, load::*, locks::*,
    members::*, mirrors::*, mutation::*, namespace::*, nodes::*, repair::*, replication::*,
    reservations::*, response, safe_mode::*, scrub::*, security::*, session::*, snapshots::*,
    subvolumes::*, trash::*,
};
use crate::leader;

/// All gRPC services of a metadata node.
struct MetaServices {
    service: MetaService,
    raft_service: Arc<dyn RpcService>,
}

/// Returns the router of a metadata node, which passes the Raft RPCs to `raft_service`.
pub(crate) fn router(
    raft: RaftHandle,
    controller: leader::Controller,
    raft_service: Arc<dyn RpcService>,
) -> Router {
    let service = MetaService {
        raft,
        controller,
        shares: Arc::default(),
        turns: Arc::default(),
        read_bound: None,
        holder: None,
    };
    Router(Arc::new(MetaServices {
        service,
        raft_service,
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
            _ => Some(server::serve(self, method, request, handle)),
        }
    }
}

/// Runs the steps that all RPCs share, and the handler.
async fn handle(
    services: Arc<MetaServices>,
    request: Request<Call>,
) -> Result<Response<Reply>, Status> {
    let service = &services.service;
    let (metadata, extensions, call) = request.into_parts();
    let method = call.method();
    // The only RPC that has no caller to authenticate.
    if method.path == v1::JoinRequest::PATH {
        let source = extensions.get::<SourceAddress>();
        let source = source.and_then(|source| Some(source.0?.ip()));
        let reply = call.unary(|request| handle_join(service, source, request))?;
        return Ok(Response::new(reply.await?));
    }
    let bounded = follower::admit(service, &metadata, method).await?;
    let copy = bounded.or_else(|| leases::admit(service, &metadata));
    // A long poll must not keep the headers, which are not charged to the caller.
    drop(metadata);
    let service = copy.as_ref().unwrap_or(service);
    let caller = authenticate(service, &extensions, method.name)?;
    let request_bytes = call.request_bytes();
    let reply = dispatch(service, &caller, call)?;
    let mut result = response::metered(
        method,
        extensions.get::<RequestMemory>(),
        request_bytes,
        reply,
    )
    .await
    .map_err(|error| reject(&caller, method.name, error));
    follower::add_receipt(service, &mut result);
    result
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
    method: &str,
) -> Result<Caller, RpcError> {
    let caller = Caller::of(extensions)?;
    service
        .raft
        .read_local(|state| check_not_revoked(state.cluster().security(), caller.credential()))
        .inspect_err(|error| audit::denial(&caller, method, error))?;
    let credential = caller.credential();
    if credential.role == Role::Storage {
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
