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
    MetaService, admin, clients, files, follower, limits::response, nodes, security,
    security::credentials::check_not_revoked, subvolumes,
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
            v1::JoinRequest::PATH => {
                call.unary(|request| security::credentials::handle_join(service, source, request))?
            }
            _ => call.unary(|request| {
                security::join_check::handle_check_join(service, source, request)
            })?,
        };
        return Ok(Response::new(reply.await?));
    }
    let bounded = follower::admit(service, &metadata, method).await?;
    let copy = bounded.or_else(|| clients::leases::admit(service, &metadata));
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

/// Defines `dispatch` from a table with one row for each RPC: whether its response is `unary` or
/// `streaming`, its request type, and its handler.
macro_rules! define_dispatch {
    ($($kind:ident $request:ident => $handler:path;)+) => {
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

// `Join` and `CheckJoin` have no caller to authenticate, so `handle` calls their handlers itself.
// The test `every_rpc_has_a_handler_and_a_size_limit` fails if any other row is missing.
define_dispatch! {
    streaming BackupRequest => admin::backup::handle_backup;
    unary FinishBackupRequest => admin::backup::handle_finish_backup;
    unary ReleaseBackupsRequest => admin::backup::handle_release_backups;
    unary ChangeNodeRequest => admin::drain::handle_change_node;
    unary RebalanceRequest => admin::drain::handle_rebalance;
    unary SetErasureRequest => admin::erasure::handle_set_erasure;
    unary ErasureStatusRequest => admin::erasure::handle_erasure_status;
    unary ListEventsRequest => admin::events::handle_list_events;
    unary ReportLoadRequest => admin::load::handle_report_load;
    unary GetLoadRequest => admin::load::handle_get_load;
    streaming AddMetaNodeRequest => admin::members::handle_add_meta_node;
    unary RemoveMetaNodeRequest => admin::members::handle_remove_meta_node;
    unary TransferLeaderRequest => admin::members::handle_transfer_leader;
    unary RepairStatusRequest => admin::repair::handle_repair_status;
    unary RepairQueueRequest => admin::repair::handle_repair_queue;
    unary RepairNowRequest => admin::repair::handle_repair_now;
    unary SetRepairLimitsRequest => admin::repair::handle_set_repair_limits;
    unary SetReplicationRequest => admin::replication::handle_set_replication;
    unary SafeModeRequest => admin::safe_mode::handle_safe_mode;
    unary DeleteOrphansRequest => admin::safe_mode::handle_delete_orphans;
    unary ScrubStatusRequest => admin::scrub::handle_scrub_status;
    unary ControlScrubRequest => admin::scrub::handle_control_scrub;
    unary ClusterStatusRequest => admin::status::handle_cluster_status;
    unary MetaStatusRequest => admin::status::handle_meta_status;
    unary TriggerSnapshotRequest => admin::status::handle_trigger_snapshot;
    unary FileUsersRequest => admin::status::handle_file_users;
    unary FinishRestoreRequest => admin::status::handle_finish_restore;

    unary RenewLeasesRequest => clients::leases::handle_renew_leases;
    unary LockRequest => clients::locks::handle_lock;
    unary ReserveNameRequest => clients::reservations::handle_reserve_name;
    unary AbandonRequest => clients::reservations::handle_abandon;
    unary OpenSessionRequest => clients::session::handle_open_session;
    unary RenewSessionRequest => clients::session::handle_renew_session;
    unary CloseSessionRequest => clients::session::handle_close_session;

    streaming DiskUsageRequest => files::disk_usage::handle_disk_usage;
    unary GetLayoutRequest => files::layouts::handle_get_layout;
    unary GetLayoutsRequest => files::layouts::handle_get_layouts;
    unary AllocateChunksRequest => files::layouts::handle_allocate_chunks;
    unary GetChunkLocationsRequest => files::layouts::handle_get_chunk_locations;
    unary ReportCorruptionRequest => files::layouts::handle_report_corruption;
    unary ListFilesRequest => files::listing::handle_list_files;
    unary MutateRequest => files::mutation::handle_mutate;
    unary LookupRequest => files::namespace::handle_lookup;
    unary LookupPathRequest => files::namespace::handle_lookup_path;
    unary GetAttrRequest => files::namespace::handle_get_attr;
    unary ReadDirRequest => files::namespace::handle_read_dir;
    unary ReadLinkRequest => files::namespace::handle_read_link;
    unary GetXattrRequest => files::namespace::handle_get_xattr;
    unary ListXattrRequest => files::namespace::handle_list_xattr;
    unary GetNamesRequest => files::namespace::handle_get_names;
    unary StatFsRequest => files::namespace::handle_stat_fs;
    unary ListTrashRequest => files::trash::handle_list_trash;
    unary EmptyTrashRequest => files::trash::handle_empty_trash;
    unary TrashRetentionRequest => files::trash::handle_trash_retention;

    unary RegisterNodeRequest => nodes::handle_register_node;
    unary DeregisterNodeRequest => nodes::handle_deregister_node;
    unary NodeStartingRequest => nodes::handle_node_starting;
    unary HeartbeatRequest => nodes::handle_heartbeat;
    unary ReportRepairResultRequest => nodes::handle_report_repair_result;

    unary GetAccessKeyRequest => security::access_keys::handle_get_access_key;
    unary CertifyHostRequest => security::access_keys::handle_certify_host;
    unary CreateAccessKeyRequest => security::access_keys::handle_create_access_key;
    unary ListAccessKeysRequest => security::access_keys::handle_list_access_keys;
    unary RefreshRequest => security::credentials::handle_refresh;
    unary OpenRenewalWindowRequest => security::credentials::handle_open_renewal_window;
    unary CreateTokenRequest => security::management::handle_create_token;
    unary ListTokensRequest => security::management::handle_list_tokens;
    unary RevokeTokenRequest => security::management::handle_revoke_token;
    unary ListCredentialsRequest => security::management::handle_list_credentials;
    unary RevokeCredentialRequest => security::management::handle_revoke_credential;
    unary ListAuthoritiesRequest => security::management::handle_list_authorities;
    unary AddAuthorityRequest => security::management::handle_add_authority;
    unary RetireAuthoritiesRequest => security::management::handle_retire_authorities;
    unary ListClientsRequest => security::management::handle_list_clients;
    unary EvictClientRequest => security::management::handle_evict_client;

    unary BucketLifecycleRequest => subvolumes::bucket_lifecycle::handle_bucket_lifecycle;
    unary CreateSubvolumeRequest => subvolumes::management::handle_create_subvolume;
    unary RemoveSubvolumeRequest => subvolumes::management::handle_remove_subvolume;
    unary ListSubvolumesRequest => subvolumes::management::handle_list_subvolumes;
    unary SetQuotaRequest => subvolumes::management::handle_set_quota;
    unary SetPolicyRequest => subvolumes::management::handle_set_policy;
    unary SetSnapshotScheduleRequest => subvolumes::management::handle_set_snapshot_schedule;
    unary ReadStreamRequest => subvolumes::mirrors::handle_read_stream;
    unary ChangeMirrorRequest => subvolumes::mirrors::handle_change_mirror;
    unary GetMirrorCredentialsRequest => subvolumes::mirrors::handle_get_mirror_credentials;
    unary GetMirrorTargetRequest => subvolumes::mirrors::handle_get_mirror_target;
    streaming PreviewPolicyRequest => subvolumes::policy_preview::handle_preview_policy;
    unary CreateSnapshotRequest => subvolumes::snapshots::handle_create_snapshot;
    unary DeleteSnapshotRequest => subvolumes::snapshots::handle_delete_snapshot;
    unary ListSnapshotsRequest => subvolumes::snapshots::handle_list_snapshots;
    streaming DiffSnapshotsRequest => subvolumes::snapshots::handle_diff_snapshots;
}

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
