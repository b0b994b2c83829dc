//! The RPC that carries each administrative request.

use dfs_proto::{UnaryRequest, v1};
use dfs_rpc::leader::{LeaderClient, LeaderError, admin_service};
use tokio::time::Instant;
use tonic::Streaming;

/// A request that the metadata leader serves. The `.proto` files document each request.
pub trait AdminRequest: Clone + Send + Sync {
    /// The message or stream that the leader returns.
    type Response: Send;

    /// A verb phrase for error messages, such as `list the trash`.
    const OPERATION: &str;

    /// Sends the request to `leader`, retrying until `deadline`.
    fn send(
        self,
        leader: &LeaderClient,
        deadline: Instant,
    ) -> impl Future<Output = Result<Self::Response, LeaderError>> + Send;
}

/// Implements [`AdminRequest`] for each row `Request, "operation";`.
macro_rules! unary_requests {
    ($($request:ident, $operation:literal;)+) => {$(
        impl AdminRequest for v1::$request {
            type Response = <Self as UnaryRequest>::Response;

            const OPERATION: &str = $operation;

            async fn send(
                self,
                leader: &LeaderClient,
                deadline: Instant,
            ) -> Result<<Self as UnaryRequest>::Response, LeaderError> {
                leader.send(deadline, &self).await
            }
        }
    )+};
}

/// Implements [`AdminRequest`] for each row `method(Request) -> StreamedMessage, "operation";`.
macro_rules! streaming_requests {
    ($($method:ident($request:ident) -> $message:ident, $operation:literal;)+) => {$(
        impl AdminRequest for v1::$request {
            type Response = Streaming<v1::$message>;

            const OPERATION: &str = $operation;

            async fn send(
                self,
                leader: &LeaderClient,
                deadline: Instant,
            ) -> Result<Self::Response, LeaderError> {
                let attempt = |channel| {
                    let request = Clone::clone(&self);
                    async move { admin_service(channel).$method(request).await }
                };
                leader.call(deadline, attempt).await
            }
        }
    )+};
}

unary_requests! {
    ClusterStatusRequest, "get the cluster status";
    GetLoadRequest, "get the cluster load";
    ListEventsRequest, "list cluster events";
    FileUsersRequest, "list the users of the file";
    ChangeNodeRequest, "change the storage node";
    RebalanceRequest, "send the rebalance request";
    RepairStatusRequest, "get the repair status";
    RepairQueueRequest, "list the repair queue";
    RepairNowRequest, "start an immediate repair";
    SetRepairLimitsRequest, "set the repair limits";
    SetReplicationRequest, "set the replication factor";
    SetErasureRequest, "set erasure coding";
    ErasureStatusRequest, "get the status of erasure coding";
    ScrubStatusRequest, "get the scrub status";
    ControlScrubRequest, "send the scrub command";
    RemoveMetaNodeRequest, "remove the metadata node";
    TransferLeaderRequest, "transfer leadership";
    TriggerSnapshotRequest, "write a metadata snapshot";
    FinishBackupRequest, "record the finished backup";
    ReleaseBackupsRequest, "release the backups";
    FinishRestoreRequest, "finish the restore";
    SafeModeRequest, "send the safe mode request";
    DeleteOrphansRequest, "delete the orphan replicas";
    ListTrashRequest, "list the trash";
    EmptyTrashRequest, "empty the trash";
    TrashRetentionRequest, "access the trash retention period";
    CreateSubvolumeRequest, "create the subvolume";
    RemoveSubvolumeRequest, "remove the subvolume";
    ListSubvolumesRequest, "list the subvolumes";
    SetQuotaRequest, "set the quota";
    SetPolicyRequest, "set the policy";
    SetSnapshotScheduleRequest, "set the snapshot schedule";
    CreateSnapshotRequest, "create the snapshot";
    DeleteSnapshotRequest, "delete the snapshot";
    ListSnapshotsRequest, "list the snapshots";
    ChangeMirrorRequest, "change the mirror";
    GetMirrorCredentialsRequest, "get the credentials of the mirror";
    GetMirrorTargetRequest, "get the state of the mirror";
    CreateTokenRequest, "create a token";
    ListTokensRequest, "list the tokens";
    RevokeTokenRequest, "revoke the token";
    ListCredentialsRequest, "list the credentials";
    RevokeCredentialRequest, "revoke the credential";
    ListAuthoritiesRequest, "list the authorities";
    AddAuthorityRequest, "add the authority";
    RetireAuthoritiesRequest, "retire the old authority";
    ListClientsRequest, "list the clients";
    EvictClientRequest, "evict the client";
    CreateAccessKeyRequest, "create the access key";
    ListAccessKeysRequest, "list the access keys";
    GetAccessKeyRequest, "get the access key";
    CertifyHostRequest, "get a host certificate";
    GetChunkLocationsRequest, "locate chunks";
    ReportCorruptionRequest, "report a bad replica";
}

streaming_requests! {
    add_meta_node(AddMetaNodeRequest) -> MembershipProgress, "add the metadata node";
    backup(BackupRequest) -> BackupPart, "back up the metadata";
    diff_snapshots(DiffSnapshotsRequest) -> DiffSnapshotsResponse, "compare the snapshots";
    disk_usage(DiskUsageRequest) -> DiskUsageResponse, "compute the disk usage";
}
