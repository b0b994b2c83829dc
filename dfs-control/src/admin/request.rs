//! The RPC that carries each administrative request.

use dfs_proto::v1;
use dfs_rpc::{
    leader::{admin_service, security_service},
    transport::Channel,
};
use tonic::{Response, Status, Streaming};

/// A request that the metadata leader serves. The `.proto` files document each request.
pub trait AdminRequest: Clone + Send + Sync {
    /// The message or stream that the leader returns.
    type Response: Send;

    /// A verb phrase for error messages, such as `list the trash`.
    const OPERATION: &str;

    /// Sends the request once.
    fn send(
        self,
        channel: Channel,
    ) -> impl Future<Output = Result<Response<Self::Response>, Status>> + Send;
}

/// Implements [`AdminRequest`] for each row `method(Request) -> Response, "operation";`.
macro_rules! requests {
    ($service:ident; $($method:ident($request:ident) -> $response:ty, $operation:literal;)+) => {$(
        impl AdminRequest for v1::$request {
            type Response = $response;

            const OPERATION: &str = $operation;

            async fn send(self, channel: Channel) -> Result<Response<$response>, Status> {
                $service(channel).$method(self).await
            }
        }
    )+};
}

requests! {
    admin_service;
    cluster_status(ClusterStatusRequest) -> v1::ClusterStatusResponse, "get the cluster status";
    get_load(GetLoadRequest) -> v1::GetLoadResponse, "get the cluster load";
    list_events(ListEventsRequest) -> v1::ListEventsResponse, "list cluster events";
    file_users(FileUsersRequest) -> v1::FileUsersResponse, "list the users of the file";
    change_node(ChangeNodeRequest) -> v1::ChangeNodeResponse, "change the storage node";
    rebalance(RebalanceRequest) -> v1::RebalanceResponse, "send the rebalance request";
    repair_status(RepairStatusRequest) -> v1::RepairStatusResponse, "get the repair status";
    repair_queue(RepairQueueRequest) -> v1::RepairQueueResponse, "list the repair queue";
    repair_now(RepairNowRequest) -> v1::RepairNowResponse, "start an immediate repair";
    set_repair_limits(SetRepairLimitsRequest) -> v1::SetRepairLimitsResponse,
        "set the repair limits";
    set_replication(SetReplicationRequest) -> v1::SetReplicationResponse,
        "set the replication factor";
    scrub_status(ScrubStatusRequest) -> v1::ScrubStatusResponse, "get the scrub status";
    control_scrub(ControlScrubRequest) -> v1::ControlScrubResponse, "send the scrub command";
    add_meta_node(AddMetaNodeRequest) -> Streaming<v1::MembershipProgress>, "add the metadata node";
    remove_meta_node(RemoveMetaNodeRequest) -> v1::RemoveMetaNodeResponse,
        "remove the metadata node";
    transfer_leader(TransferLeaderRequest) -> v1::TransferLeaderResponse, "transfer leadership";
    trigger_snapshot(TriggerSnapshotRequest) -> v1::TriggerSnapshotResponse,
        "write a metadata snapshot";
    backup(BackupRequest) -> Streaming<v1::BackupPart>, "back up the metadata";
    finish_restore(FinishRestoreRequest) -> v1::FinishRestoreResponse, "finish the restore";
    list_trash(ListTrashRequest) -> v1::ListTrashResponse, "list the trash";
    empty_trash(EmptyTrashRequest) -> v1::EmptyTrashResponse, "empty the trash";
    trash_retention(TrashRetentionRequest) -> v1::TrashRetentionResponse,
        "access the trash retention period";
    create_subvolume(CreateSubvolumeRequest) -> v1::CreateSubvolumeResponse, "create the subvolume";
    remove_subvolume(RemoveSubvolumeRequest) -> v1::RemoveSubvolumeResponse, "remove the subvolume";
    list_subvolumes(ListSubvolumesRequest) -> v1::ListSubvolumesResponse, "list the subvolumes";
    set_quota(SetQuotaRequest) -> v1::UpdateSubvolumeResponse, "set the quota";
    set_policy(SetPolicyRequest) -> v1::UpdateSubvolumeResponse, "set the policy";
    set_snapshot_schedule(SetSnapshotScheduleRequest) -> v1::UpdateSubvolumeResponse,
        "set the snapshot schedule";
    create_snapshot(CreateSnapshotRequest) -> v1::CreateSnapshotResponse, "create the snapshot";
    delete_snapshot(DeleteSnapshotRequest) -> v1::DeleteSnapshotResponse, "delete the snapshot";
    list_snapshots(ListSnapshotsRequest) -> v1::ListSnapshotsResponse, "list the snapshots";
    diff_snapshots(DiffSnapshotsRequest) -> Streaming<v1::DiffSnapshotsResponse>,
        "compare the snapshots";
    disk_usage(DiskUsageRequest) -> Streaming<v1::DiskUsageResponse>, "compute the disk usage";
}

requests! {
    security_service;
    create_token(CreateTokenRequest) -> v1::CreateTokenResponse, "create a token";
    list_tokens(ListTokensRequest) -> v1::ListTokensResponse, "list the tokens";
    revoke_token(RevokeTokenRequest) -> v1::RevokeTokenResponse, "revoke the token";
    list_credentials(ListCredentialsRequest) -> v1::ListCredentialsResponse, "list the credentials";
    revoke_credential(RevokeCredentialRequest) -> v1::RevokeCredentialResponse,
        "revoke the credential";
    list_authorities(ListAuthoritiesRequest) -> v1::ListAuthoritiesResponse, "list the authorities";
    add_authority(AddAuthorityRequest) -> v1::AddAuthorityResponse, "add the authority";
    retire_authorities(RetireAuthoritiesRequest) -> v1::RetireAuthoritiesResponse,
        "retire the old authority";
    list_clients(ListClientsRequest) -> v1::ListClientsResponse, "list the clients";
    evict_client(EvictClientRequest) -> v1::EvictClientResponse, "evict the client";
}
