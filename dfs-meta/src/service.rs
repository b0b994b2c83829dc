//! The metadata and admin gRPC services. Handlers validate requests (here or in
//! `dfs_proto::convert`) and translate them into state reads, Raft commands and calls to the
//! leader's components.
//!
//! [`MetaService`] only dispatches: each RPC is a `handle_*` function in the module of its topic.
//!
//! Only the leader serves requests, except for `MetaStatus`. Followers respond with `NotLeader` and
//! the leader's address.

mod admin;
mod backup;
mod drain;
mod events;
mod files;
mod listing;
mod locks;
mod members;
mod mutation;
mod namespace;
mod nodes;
mod repair;
mod replication;
mod reservations;
mod scrub;
mod session;
#[cfg(test)]
mod tests;
mod trash;
mod watch;

use dfs_common::{ErrorCode, NodeId, node::NodeState};
use dfs_fsm::MetaState;
use dfs_proto::{
    convert::NodeAddress,
    status::RpcError,
    v1::{
        self,
        admin_service_server::{AdminService, AdminServiceServer},
        metadata_service_server::{MetadataService, MetadataServiceServer},
    },
};
use tonic::{
    Request, Response, Status,
    transport::{Server, server::Router},
};

use crate::{leader, raft};

/// Maximum request size in bytes. The largest requests are commits, and renewals with many pins.
const REQUEST_BYTES_MAX: usize = 32 << 20;

/// Implements the metadata and admin services.
#[derive(Clone)]
pub struct MetaService {
    raft: raft::RaftHandle,
    controller: leader::Controller,
}

impl MetaService {
    fn new(raft: raft::RaftHandle, controller: leader::Controller) -> Self {
        Self { raft, controller }
    }
}

/// A response stream.
type ResponseStream<T> =
    std::pin::Pin<Box<dyn tokio_stream::Stream<Item = Result<T, Status>> + Send>>;
/// The future of a server-streaming RPC.
type Streaming<'future, T> =
    std::pin::Pin<Box<dyn Future<Output = Result<Response<T>, Status>> + Send + 'future>>;

/// Generates trait methods that call the corresponding handler.
macro_rules! dispatch {
    ($($name:ident ( $request:ident ) -> $response:ident => $handler:path;)*) => {
        $(
            fn $name<'life, 'future>(
                &'life self,
                request: Request<v1::$request>,
            ) -> std::pin::Pin<
                Box<dyn Future<Output = Result<Response<v1::$response>, Status>> + Send + 'future>,
            >
            where
                'life: 'future,
                Self: 'future,
            {
                Box::pin(async move {
                    match $handler(self, request.into_inner()).await {
                        Ok(response) => Ok(Response::new(response)),
                        Err(error) => Err(error.into()),
                    }
                })
            }
        )*
    };
}

impl MetadataService for MetaService {
    dispatch! {
        open_session(OpenSessionRequest) -> OpenSessionResponse => session::handle_open_session;
        renew_session(RenewSessionRequest) -> RenewSessionResponse => session::handle_renew_session;
        close_session(CloseSessionRequest) -> CloseSessionResponse => session::handle_close_session;
        lookup(LookupRequest) -> AttrResponse => namespace::handle_lookup;
        get_attr(GetAttrRequest) -> AttrResponse => namespace::handle_get_attr;
        read_dir(ReadDirRequest) -> ReadDirResponse => namespace::handle_read_dir;
        read_link(ReadLinkRequest) -> ReadLinkResponse => namespace::handle_read_link;
        get_xattr(GetXattrRequest) -> GetXattrResponse => namespace::handle_get_xattr;
        list_xattr(ListXattrRequest) -> ListXattrResponse => namespace::handle_list_xattr;
        stat_fs(StatFsRequest) -> StatFsResponse => namespace::handle_stat_fs;
        watch(WatchRequest) -> WatchResponse => watch::handle_watch;
        lock(LockRequest) -> LockResponse => locks::handle_lock;
        mutate(MutateRequest) -> MutateResponse => mutation::handle_mutate;
        reserve_name(ReserveNameRequest) -> ReserveNameResponse => reservations::handle_reserve_name;
        abandon(AbandonRequest) -> AbandonResponse => reservations::handle_abandon;
        get_layout(GetLayoutRequest) -> GetLayoutResponse => files::handle_get_layout;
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
        scrub_status(ScrubStatusRequest) -> ScrubStatusResponse => scrub::handle_scrub_status;
        control_scrub(ControlScrubRequest) -> ControlScrubResponse => scrub::handle_control_scrub;
        remove_meta_node(RemoveMetaNodeRequest) -> RemoveMetaNodeResponse => members::handle_remove_meta_node;
        transfer_leader(TransferLeaderRequest) -> TransferLeaderResponse => members::handle_transfer_leader;
        finish_restore(FinishRestoreRequest) -> FinishRestoreResponse => admin::handle_finish_restore;
        change_node(ChangeNodeRequest) -> ChangeNodeResponse => drain::handle_change_node;
        rebalance(RebalanceRequest) -> RebalanceResponse => drain::handle_rebalance;
    }

    type AddMetaNodeStream = ResponseStream<v1::MembershipProgress>;
    type BackupStream = ResponseStream<v1::BackupPart>;

    fn add_meta_node<'life, 'future>(
        &'life self,
        request: Request<v1::AddMetaNodeRequest>,
    ) -> Streaming<'future, Self::AddMetaNodeStream>
    where
        'life: 'future,
        Self: 'future,
    {
        Box::pin(async move {
            let responses =
                members::handle_add_meta_node(self, request.into_inner()).map_err(Status::from)?;
            Ok(Response::new(Box::pin(responses) as Self::AddMetaNodeStream))
        })
    }

    fn backup<'life, 'future>(
        &'life self,
        request: Request<v1::BackupRequest>,
    ) -> Streaming<'future, Self::BackupStream>
    where
        'life: 'future,
        Self: 'future,
    {
        Box::pin(async move {
            let responses = backup::handle_backup(self, request.into_inner())
                .await
                .map_err(Status::from)?;
            Ok(Response::new(Box::pin(responses) as Self::BackupStream))
        })
    }
}

/// Adds the metadata and admin services to `server`.
#[must_use]
pub fn add_services<L: Clone>(
    server: &mut Server<L>,
    raft: raft::RaftHandle,
    controller: leader::Controller,
) -> Router<L> {
    let service = MetaService::new(raft, controller);
    server
        .add_service(
            MetadataServiceServer::new(service.clone())
                .max_decoding_message_size(REQUEST_BYTES_MAX),
        )
        .add_service(AdminServiceServer::new(service))
}

fn invalid(message: impl Into<String>) -> RpcError {
    RpcError::new(ErrorCode::InvalidArgument, message)
}

/// Returns the addresses of the registered nodes among `ids`, sorted by id.
fn addresses(state: &MetaState, ids: impl IntoIterator<Item = NodeId>) -> Vec<NodeAddress> {
    let ids: std::collections::BTreeSet<NodeId> = ids.into_iter().collect();
    ids.into_iter()
        .filter_map(|id| state.node(id))
        .map(|node| NodeAddress {
            id: node.id,
            address: node.address.clone(),
            name: node.name.clone(),
            // Maintenance only affects placement, so clients see the node as alive.
            state: match node.state() {
                NodeState::Maintenance => NodeState::Alive,
                state => state,
            },
        })
        .collect()
}
