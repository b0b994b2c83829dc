//! Authenticates each request and passes it to its handler.

use std::pin::Pin;

use dfs_proto::{
    status::RpcError,
    v1::{
        self,
        admin_service_server::{AdminService, AdminServiceServer},
        credential_service_server::{CredentialService, CredentialServiceServer},
        metadata_service_server::{MetadataService, MetadataServiceServer},
        security_service_server::{SecurityService, SecurityServiceServer},
    },
};
use dfs_raft::RaftHandle;
use dfs_rpc::{
    security::{Caller, audit},
    transport::SourceAddress,
};
use dfs_types::{ErrorCode, credential::Role};
use tonic::{
    Request, Response, Status,
    transport::{Server, server::Router},
};

use super::{
    MetaService, ResponseStream, access_keys, admin, backup, credentials, disk_usage, drain,
    erasure, events, files, follower, leases, listing, load, locks, members, mirrors, mutation,
    namespace, nodes, repair, replication, reservations, response, safe_mode, scrub, security,
    session, snapshots, subvolumes, trash,
};
use crate::leader;

/// Maximum request size in bytes. The largest requests are commits, and renewals with many pins.
const REQUEST_BYTES_MAX: usize = 32 << 20;
/// Maximum request size of the credential and security services in bytes. `Join` is anonymous.
const SECURITY_REQUEST_BYTES_MAX: usize = 64 << 10;

type ResponseFuture<'a, T> = Pin<Box<dyn Future<Output = Result<Response<T>, Status>> + Send + 'a>>;

/// Generates a method of a tonic service, like `async_trait`.
///
/// The future is created in a function without the lifetime bounds of the method. Under those bounds,
/// the compiler proves for each method anew that the whole service is `Sync`, which doubles the time
/// to check this crate.
macro_rules! method {
    ($name:ident ( $service:ident, $request:ident: $message:ty ) -> $response:ty $body:block) => {
        fn $name<'life, 'future>(
            &'life self,
            request: Request<$message>,
        ) -> ResponseFuture<'future, $response>
        where
            'life: 'future,
            Self: 'future,
        {
            fn call(
                $service: &MetaService,
                $request: Request<$message>,
            ) -> ResponseFuture<'_, $response> {
                Box::pin(async move $body)
            }
            call(self, request)
        }
    };
}

/// Generates methods that call the corresponding handler.
macro_rules! dispatch {
    ($($name:ident ( $request:ident ) -> $response:ident => $handler:path;)*) => {
        $(
            method!($name(service, request: v1::$request) -> v1::$response {
                let method = stringify!($request).trim_end_matches("Request");
                let bounded = follower::admit(service, request.metadata(), method).await?;
                let copy = bounded.or_else(|| leases::admit(service, request.metadata()));
                let service = copy.as_ref().unwrap_or(service);
                let caller = authenticate(service, &request, method)?;
                let handler = |message| $handler(service, &caller, message);
                let mut result = response::metered(method, request, handler)
                    .await
                    .map_err(|error| reject(&caller, method, error));
                follower::add_receipt(service, &mut result);
                result
            });
        )*
    };
}

/// Like `dispatch`, for handlers that return a stream.
macro_rules! dispatch_streams {
    ($($name:ident ( $request:ident ) -> $item:ident => $handler:path;)*) => {
        $(
            method!($name(service, request: v1::$request) -> ResponseStream<v1::$item> {
                let method = stringify!($request).trim_end_matches("Request");
                let caller = authenticate(service, &request, method)?;
                let responses = $handler(service, &caller, request.into_inner()).await?;
                Ok(Response::new(responses))
            });
        )*
    };
}

impl MetadataService for MetaService {
    dispatch! {
        open_session(OpenSessionRequest) -> OpenSessionResponse => session::handle_open_session;
        renew_session(RenewSessionRequest) -> RenewSessionResponse => session::handle_renew_session;
        close_session(CloseSessionRequest) -> CloseSessionResponse => session::handle_close_session;
        report_load(ReportLoadRequest) -> ReportLoadResponse => load::handle_report_load;
        lookup(LookupRequest) -> AttrResponse => namespace::handle_lookup;
        lookup_path(LookupPathRequest) -> LookupPathResponse => namespace::handle_lookup_path;
        get_attr(GetAttrRequest) -> AttrResponse => namespace::handle_get_attr;
        read_dir(ReadDirRequest) -> ReadDirResponse => namespace::handle_read_dir;
        read_link(ReadLinkRequest) -> ReadLinkResponse => namespace::handle_read_link;
        get_xattr(GetXattrRequest) -> GetXattrResponse => namespace::handle_get_xattr;
        list_xattr(ListXattrRequest) -> ListXattrResponse => namespace::handle_list_xattr;
        get_names(GetNamesRequest) -> GetNamesResponse => namespace::handle_get_names;
        stat_fs(StatFsRequest) -> StatFsResponse => namespace::handle_stat_fs;
        renew_leases(RenewLeasesRequest) -> RenewLeasesResponse => leases::handle_renew_leases;
        lock(LockRequest) -> LockResponse => locks::handle_lock;
        mutate(MutateRequest) -> MutateResponse => mutation::handle_mutate;
        reserve_name(ReserveNameRequest) -> ReserveNameResponse => reservations::handle_reserve_name;
        abandon(AbandonRequest) -> AbandonResponse => reservations::handle_abandon;
        get_layout(GetLayoutRequest) -> GetLayoutResponse => files::handle_get_layout;
        get_layouts(GetLayoutsRequest) -> GetLayoutsResponse => files::handle_get_layouts;
        allocate_chunks(AllocateChunksRequest) -> AllocateChunksResponse => files::handle_allocate_chunks;
        get_chunk_locations(GetChunkLocationsRequest) -> GetChunkLocationsResponse => files::handle_get_chunk_locations;
        list_files(ListFilesRequest) -> ListFilesResponse => listing::handle_list_files;
        report_corruption(ReportCorruptionRequest) -> ReportCorruptionResponse => files::handle_report_corruption;
        register_node(RegisterNodeRequest) -> RegisterNodeResponse => nodes::handle_register_node;
        deregister_node(DeregisterNodeRequest) -> DeregisterNodeResponse => nodes::handle_deregister_node;
        node_starting(NodeStartingRequest) -> NodeStartingResponse => nodes::handle_node_starting;
        heartbeat(HeartbeatRequest) -> HeartbeatResponse => nodes::handle_heartbeat;
        report_repair_result(ReportRepairResultRequest) -> ReportRepairResultResponse => nodes::handle_report_repair_result;
    }
}

impl AdminService for MetaService {
    dispatch! {
        cluster_status(ClusterStatusRequest) -> ClusterStatusResponse => admin::handle_cluster_status;
        meta_status(MetaStatusRequest) -> MetaStatusResponse => admin::handle_meta_status;
        file_users(FileUsersRequest) -> FileUsersResponse => admin::handle_file_users;
        get_load(GetLoadRequest) -> GetLoadResponse => load::handle_get_load;
        list_events(ListEventsRequest) -> ListEventsResponse => events::handle_list_events;
        trigger_snapshot(TriggerSnapshotRequest) -> TriggerSnapshotResponse => admin::handle_trigger_snapshot;
        list_trash(ListTrashRequest) -> ListTrashResponse => trash::handle_list_trash;
        empty_trash(EmptyTrashRequest) -> EmptyTrashResponse => trash::handle_empty_trash;
        trash_retention(TrashRetentionRequest) -> TrashRetentionResponse => trash::handle_trash_retention;
        repair_status(RepairStatusRequest) -> RepairStatusResponse => repair::handle_repair_status;
        repair_queue(RepairQueueRequest) -> RepairQueueResponse => repair::handle_repair_queue;
        repair_now(RepairNowRequest) -> RepairNowResponse => repair::handle_repair_now;
        set_repair_limits(SetRepairLimitsRequest) -> SetRepairLimitsResponse => repair::handle_set_repair_limits;
        set_replication(SetReplicationRequest) -> SetReplicationResponse => replication::handle_set_replication;
        set_erasure(SetErasureRequest) -> SetErasureResponse => erasure::handle_set_erasure;
        erasure_status(ErasureStatusRequest) -> ErasureStatusResponse => erasure::handle_erasure_status;
        scrub_status(ScrubStatusRequest) -> ScrubStatusResponse => scrub::handle_scrub_status;
        control_scrub(ControlScrubRequest) -> ControlScrubResponse => scrub::handle_control_scrub;
        remove_meta_node(RemoveMetaNodeRequest) -> RemoveMetaNodeResponse => members::handle_remove_meta_node;
        transfer_leader(TransferLeaderRequest) -> TransferLeaderResponse => members::handle_transfer_leader;
        finish_backup(FinishBackupRequest) -> FinishBackupResponse => backup::handle_finish_backup;
        release_backups(ReleaseBackupsRequest) -> ReleaseBackupsResponse => backup::handle_release_backups;
        finish_restore(FinishRestoreRequest) -> FinishRestoreResponse => admin::handle_finish_restore;
        safe_mode(SafeModeRequest) -> SafeModeResponse => safe_mode::handle_safe_mode;
        delete_orphans(DeleteOrphansRequest) -> DeleteOrphansResponse => safe_mode::handle_delete_orphans;
        change_node(ChangeNodeRequest) -> ChangeNodeResponse => drain::handle_change_node;
        rebalance(RebalanceRequest) -> RebalanceResponse => drain::handle_rebalance;
        create_subvolume(CreateSubvolumeRequest) -> CreateSubvolumeResponse => subvolumes::handle_create_subvolume;
        remove_subvolume(RemoveSubvolumeRequest) -> RemoveSubvolumeResponse => subvolumes::handle_remove_subvolume;
        list_subvolumes(ListSubvolumesRequest) -> ListSubvolumesResponse => subvolumes::handle_list_subvolumes;
        set_quota(SetQuotaRequest) -> UpdateSubvolumeResponse => subvolumes::handle_set_quota;
        set_policy(SetPolicyRequest) -> UpdateSubvolumeResponse => subvolumes::handle_set_policy;
        set_snapshot_schedule(SetSnapshotScheduleRequest) -> UpdateSubvolumeResponse => subvolumes::handle_set_snapshot_schedule;
        create_snapshot(CreateSnapshotRequest) -> CreateSnapshotResponse => snapshots::handle_create_snapshot;
        delete_snapshot(DeleteSnapshotRequest) -> DeleteSnapshotResponse => snapshots::handle_delete_snapshot;
        list_snapshots(ListSnapshotsRequest) -> ListSnapshotsResponse => snapshots::handle_list_snapshots;
        read_stream(ReadStreamRequest) -> ReadStreamResponse => mirrors::handle_read_stream;
        change_mirror(ChangeMirrorRequest) -> ChangeMirrorResponse => mirrors::handle_change_mirror;
        get_mirror_credentials(GetMirrorCredentialsRequest) -> GetMirrorCredentialsResponse => mirrors::handle_get_mirror_credentials;
        get_mirror_target(GetMirrorTargetRequest) -> GetMirrorTargetResponse => mirrors::handle_get_mirror_target;
    }

    type AddMetaNodeStream = ResponseStream<v1::MembershipProgress>;
    type BackupStream = ResponseStream<v1::BackupPart>;
    type DiffSnapshotsStream = ResponseStream<v1::DiffSnapshotsResponse>;
    type DiskUsageStream = ResponseStream<v1::DiskUsageResponse>;

    dispatch_streams! {
        backup(BackupRequest) -> BackupPart => backup::handle_backup;
        diff_snapshots(DiffSnapshotsRequest) -> DiffSnapshotsResponse => snapshots::handle_diff_snapshots;
        disk_usage(DiskUsageRequest) -> DiskUsageResponse => disk_usage::handle_disk_usage;
    }

    method!(add_meta_node(service, request: v1::AddMetaNodeRequest) -> ResponseStream<v1::MembershipProgress> {
        let caller = authenticate(service, &request, "AddMetaNode")?;
        let responses = members::handle_add_meta_node(service, caller, request.into_inner())?;
        Ok(Response::new(responses))
    });
}

impl CredentialService for MetaService {
    dispatch! {
        refresh(RefreshRequest) -> RefreshResponse => credentials::handle_refresh;
        open_renewal_window(OpenRenewalWindowRequest) -> OpenRenewalWindowResponse => credentials::handle_open_renewal_window;
        get_access_key(GetAccessKeyRequest) -> GetAccessKeyResponse => access_keys::handle_get_access_key;
        certify_host(CertifyHostRequest) -> CertifyHostResponse => access_keys::handle_certify_host;
    }

    method!(join(service, request: v1::JoinRequest) -> v1::JoinResponse {
        let source = request.extensions().get::<SourceAddress>();
        let source = source.and_then(|source| Some(source.0?.ip()));
        let response = credentials::handle_join(service, source, request.into_inner()).await?;
        Ok(Response::new(response))
    });
}

impl SecurityService for MetaService {
    dispatch! {
        create_token(CreateTokenRequest) -> CreateTokenResponse => security::handle_create_token;
        list_tokens(ListTokensRequest) -> ListTokensResponse => security::handle_list_tokens;
        revoke_token(RevokeTokenRequest) -> RevokeTokenResponse => security::handle_revoke_token;
        list_credentials(ListCredentialsRequest) -> ListCredentialsResponse => security::handle_list_credentials;
        revoke_credential(RevokeCredentialRequest) -> RevokeCredentialResponse => security::handle_revoke_credential;
        list_authorities(ListAuthoritiesRequest) -> ListAuthoritiesResponse => security::handle_list_authorities;
        add_authority(AddAuthorityRequest) -> AddAuthorityResponse => security::handle_add_authority;
        retire_authorities(RetireAuthoritiesRequest) -> RetireAuthoritiesResponse => security::handle_retire_authorities;
        list_clients(ListClientsRequest) -> ListClientsResponse => security::handle_list_clients;
        evict_client(EvictClientRequest) -> EvictClientResponse => security::handle_evict_client;
        create_access_key(CreateAccessKeyRequest) -> CreateAccessKeyResponse => access_keys::handle_create_access_key;
        list_access_keys(ListAccessKeysRequest) -> ListAccessKeysResponse => access_keys::handle_list_access_keys;
    }
}

/// Adds all services except Raft's to `server`.
pub(crate) fn add_services<L: Clone>(
    server: &mut Server<L>,
    raft: RaftHandle,
    controller: leader::Controller,
) -> Router<L> {
    let service = MetaService {
        raft,
        controller,
        shares: std::sync::Arc::default(),
        turns: std::sync::Arc::default(),
        read_bound: None,
        holder: None,
    };
    server
        .add_service(
            MetadataServiceServer::new(service.clone())
                .max_decoding_message_size(REQUEST_BYTES_MAX),
        )
        .add_service(
            CredentialServiceServer::new(service.clone())
                .max_decoding_message_size(SECURITY_REQUEST_BYTES_MAX),
        )
        .add_service(
            SecurityServiceServer::new(service.clone())
                .max_decoding_message_size(SECURITY_REQUEST_BYTES_MAX),
        )
        .add_service(AdminServiceServer::new(service))
}

/// Returns the caller of a request. The transport learns of a revocation only with this node's next
/// refresh, so the replicated state is checked too.
fn authenticate<T>(
    service: &MetaService,
    request: &Request<T>,
    method: &str,
) -> Result<Caller, RpcError> {
    let caller = Caller::of(request.extensions())?;
    service
        .raft
        .read_local(|state| credentials::check_not_revoked(state.security(), caller.credential()))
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
