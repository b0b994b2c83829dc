//! A scriptable metadata server.

use std::{collections::VecDeque, net::SocketAddr, sync::Arc};

use dfs_proto::{
    convert::id_bytes,
    status::RpcError,
    v1::{
        self, metadata_service_server::MetadataService,
        metadata_service_server::MetadataServiceServer,
    },
};
use dfs_rpc::{
    security::{Caller, DataEncryption},
    transport,
};
use dfs_types::{CredentialId, ErrorCode, credential::Role};
use parking_lot::{Mutex, MutexGuard};
use tonic::{Request, Response, Status};

use crate::harness::{CLUSTER, issue};

#[derive(Default)]
pub(crate) struct MetaState {
    pub(crate) registrations: Vec<v1::RegisterNodeRequest>,
    pub(crate) deregistrations: Vec<v1::DeregisterNodeRequest>,
    /// Uuids from startup pings.
    pub(crate) startup_pings: Vec<bytes::Bytes>,
    pub(crate) heartbeats: Vec<v1::HeartbeatRequest>,
    pub(crate) repairs: Vec<v1::RepairOutcome>,
    /// Referenced chunks that have no live replica.
    pub(crate) lost: Vec<bytes::Bytes>,
    /// Responses to the next heartbeats, in order.
    pub(crate) responses: VecDeque<v1::HeartbeatResponse>,
    /// The full-report page that every response requests until it arrives.
    pub(crate) wanted: Option<v1::ChunkReportRequest>,
    /// Number of heartbeats that will fail.
    pub(crate) fail: usize,
    pub(crate) cluster: Option<[u8; 16]>,
    /// Address of the leader, if it is another node.
    pub(crate) leader: Option<String>,
    pub(crate) heartbeat_ms: u64,
    /// The credential whose registrations and heartbeats are rejected.
    pub(crate) revoked: Option<CredentialId>,
}

#[derive(Clone, Default)]
pub(crate) struct FakeMeta {
    pub(crate) state: Arc<Mutex<MetaState>>,
}

impl MetaState {
    fn authenticate<T>(&self, request: &Request<T>) -> Result<(), RpcError> {
        if self.revoked == Some(Caller::of(request.extensions())?.credential().id) {
            return Err(RpcError::new(
                ErrorCode::Unauthenticated,
                "the credential is revoked",
            ));
        }
        Ok(())
    }

    /// Returns whether a heartbeat reported a quarantined replica of this chunk.
    pub(crate) fn has_quarantine_report(&self, id: &[u8]) -> bool {
        self.heartbeats
            .iter()
            .flat_map(|heartbeat| &heartbeat.quarantined)
            .any(|replica| replica.chunk_id == *id)
    }
}

impl FakeMeta {
    pub(crate) async fn start() -> (Self, SocketAddr) {
        let meta = Self::default();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("bind");
        let address = listener.local_addr().expect("address");
        let server = transport::server().add_service(MetadataServiceServer::new(meta.clone()));
        let incoming = transport::incoming(listener, &issue(Role::Meta), DataEncryption::On);
        tokio::spawn(server.serve_with_incoming(incoming));
        (meta, address)
    }

    pub(crate) fn with<T>(&self, use_it: impl FnOnce(&mut MetaState) -> T) -> T {
        use_it(&mut self.state.lock())
    }

    fn as_leader(&self) -> Result<MutexGuard<'_, MetaState>, Status> {
        let state = self.state.lock();
        match &state.leader {
            Some(leader) => Err(RpcError {
                code: ErrorCode::NotLeader,
                message: "not the leader".into(),
                leader: Some(leader.clone()),
            }
            .into()),
            None => Ok(state),
        }
    }
}

macro_rules! unused {
    ($($name:ident($request:ident) -> $response:ident;)*) => {
        #[tonic::async_trait]
        impl MetadataService for FakeMeta {
            $(async fn $name(&self, _: Request<v1::$request>) -> Result<Response<v1::$response>, Status> {
                Err(Status::unimplemented("not implemented by the test server"))
            })*

            async fn register_node(
                &self,
                request: Request<v1::RegisterNodeRequest>,
            ) -> Result<Response<v1::RegisterNodeResponse>, Status> {
                let mut state = self.as_leader()?;
                state.authenticate(&request)?;
                let request = request.into_inner();
                let cluster = state.cluster.unwrap_or(CLUSTER.0);
                if !request.cluster_id.is_empty() && request.cluster_id != cluster[..] {
                    return Err(RpcError::new(ErrorCode::WrongCluster, "another cluster").into());
                }
                state.registrations.push(request);
                Ok(Response::new(v1::RegisterNodeResponse {
                    node_id: 1,
                    cluster_id: id_bytes(&cluster),
                    heartbeat_ms: state.heartbeat_ms,
                    ..Default::default()
                }))
            }

            async fn heartbeat(
                &self,
                request: Request<v1::HeartbeatRequest>,
            ) -> Result<Response<v1::HeartbeatResponse>, Status> {
                let mut state = self.as_leader()?;
                state.authenticate(&request)?;
                let request = request.into_inner();
                let acked_seq = request.report_seq;
                let received = request.full_report.as_ref().map(|page| page.after.clone());
                state.heartbeats.push(request);
                if state.fail > 0 {
                    state.fail -= 1;
                    return Err(RpcError::new(ErrorCode::Internal, "injected failure").into());
                }
                let mut response = state.responses.pop_front().unwrap_or_default();
                response.acked_seq = acked_seq;
                state.wanted.take_if(|wanted| received.as_ref() == Some(&wanted.after));
                response.full_report.clone_from(&state.wanted);
                Ok(Response::new(response))
            }

            async fn deregister_node(
                &self,
                request: Request<v1::DeregisterNodeRequest>,
            ) -> Result<Response<v1::DeregisterNodeResponse>, Status> {
                self.as_leader()?.deregistrations.push(request.into_inner());
                Ok(Response::new(Default::default()))
            }

            async fn node_starting(
                &self,
                request: Request<v1::NodeStartingRequest>,
            ) -> Result<Response<v1::NodeStartingResponse>, Status> {
                self.as_leader()?.startup_pings.push(request.into_inner().uuid);
                Ok(Response::new(Default::default()))
            }

            async fn report_repair_result(
                &self,
                request: Request<v1::ReportRepairResultRequest>,
            ) -> Result<Response<v1::ReportRepairResultResponse>, Status> {
                self.as_leader()?.repairs.extend(request.into_inner().outcomes);
                Ok(Response::new(Default::default()))
            }

            async fn get_chunk_locations(
                &self,
                request: Request<v1::GetChunkLocationsRequest>,
            ) -> Result<Response<v1::GetChunkLocationsResponse>, Status> {
                let state = self.as_leader()?;
                let lost = request.into_inner().chunk_ids.into_iter().filter(|id| state.lost.contains(id));
                let chunks = lost.map(|chunk_id| v1::ChunkRef { chunk_id, ..Default::default() }).collect();
                Ok(Response::new(v1::GetChunkLocationsResponse { chunks, ..Default::default() }))
            }
        }
    };
}

unused! {
    open_session(OpenSessionRequest) -> OpenSessionResponse;
    renew_session(RenewSessionRequest) -> RenewSessionResponse;
    close_session(CloseSessionRequest) -> CloseSessionResponse;
    lookup(LookupRequest) -> AttrResponse;
    lookup_path(LookupPathRequest) -> LookupPathResponse;
    get_attr(GetAttrRequest) -> AttrResponse;
    read_dir(ReadDirRequest) -> ReadDirResponse;
    get_names(GetNamesRequest) -> GetNamesResponse;
    report_load(ReportLoadRequest) -> ReportLoadResponse;
    read_link(ReadLinkRequest) -> ReadLinkResponse;
    get_xattr(GetXattrRequest) -> GetXattrResponse;
    list_xattr(ListXattrRequest) -> ListXattrResponse;
    lock(LockRequest) -> LockResponse;
    stat_fs(StatFsRequest) -> StatFsResponse;
    renew_leases(RenewLeasesRequest) -> RenewLeasesResponse;
    mutate(MutateRequest) -> MutateResponse;
    reserve_name(ReserveNameRequest) -> ReserveNameResponse;
    abandon(AbandonRequest) -> AbandonResponse;
    get_layout(GetLayoutRequest) -> GetLayoutResponse;
    get_layouts(GetLayoutsRequest) -> GetLayoutsResponse;
    allocate_chunks(AllocateChunksRequest) -> AllocateChunksResponse;
    report_corruption(ReportCorruptionRequest) -> ReportCorruptionResponse;
    list_files(ListFilesRequest) -> ListFilesResponse;
}
