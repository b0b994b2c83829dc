//! A scriptable metadata server.

use std::{collections::VecDeque, net::SocketAddr, sync::Arc};

use dfs_proto::{convert::id_bytes, rpc_table::RpcMethod, status::RpcError, v1};
use dfs_rpc::{
    security::{Caller, DataEncryption},
    server::{self, Call, Reply, ResponseFuture, Router, RpcService},
    transport,
};
use dfs_types::{CredentialId, ErrorCode, credential::Role};
use parking_lot::{Mutex, MutexGuard};
use tonic::{Request, Response, Status, body::Body};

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
    /// The other referenced chunks.
    pub(crate) recorded: Vec<v1::ChunkRef>,
    /// The id that a registration gets, if it is not 1.
    pub(crate) node_id: Option<u32>,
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
    fn authenticate(&self, caller: &Caller) -> Result<(), RpcError> {
        if self.revoked == Some(caller.credential().id) {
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
        let router = Router(Arc::new(meta.clone()));
        let incoming = transport::incoming(listener, &issue(Role::Meta), DataEncryption::On);
        tokio::spawn(transport::server().serve_with_incoming(router, incoming));
        (meta, address)
    }

    pub(crate) fn with<T>(&self, use_it: impl FnOnce(&mut MetaState) -> T) -> T {
        use_it(&mut self.state.lock())
    }

    fn as_leader(&self) -> Result<MutexGuard<'_, MetaState>, RpcError> {
        let state = self.state.lock();
        match &state.leader {
            Some(leader) => Err(RpcError {
                code: ErrorCode::NotLeader,
                message: "not the leader".into(),
                leader: Some(leader.clone()),
            }),
            None => Ok(state),
        }
    }
}

impl RpcService for FakeMeta {
    fn route(
        self: Arc<Self>,
        method: &'static RpcMethod,
        request: http::Request<Body>,
    ) -> Option<ResponseFuture> {
        (method.service == "MetadataService")
            .then(|| server::serve(self, method, request, Self::handle))
    }
}

impl FakeMeta {
    async fn handle(self: Arc<Self>, request: Request<Call>) -> Result<Response<Reply>, Status> {
        let caller = Caller::of(request.extensions())?;
        let call = request.into_inner();
        let reply = match call.method().name {
            "RegisterNode" => call.unary(|request| self.register_node(&caller, request)),
            "Heartbeat" => call.unary(|request| self.heartbeat(&caller, request)),
            "DeregisterNode" => call.unary(|request| self.deregister_node(request)),
            "NodeStarting" => call.unary(|request| self.node_starting(request)),
            "ReportRepairResult" => call.unary(|request| self.report_repair_result(request)),
            "GetChunkLocations" => call.unary(|request| self.get_chunk_locations(request)),
            _ => Err(Status::unimplemented("not implemented by the test server")),
        };
        Ok(Response::new(reply?.await?))
    }

    async fn register_node(
        &self,
        caller: &Caller,
        request: v1::RegisterNodeRequest,
    ) -> Result<v1::RegisterNodeResponse, RpcError> {
        let mut state = self.as_leader()?;
        state.authenticate(caller)?;
        let cluster = state.cluster.unwrap_or(CLUSTER.0);
        if !request.cluster_id.is_empty() && request.cluster_id != cluster[..] {
            return Err(RpcError::new(ErrorCode::WrongCluster, "another cluster"));
        }
        state.registrations.push(request);
        Ok(v1::RegisterNodeResponse {
            node_id: state.node_id.unwrap_or(1),
            cluster_id: id_bytes(&cluster),
            heartbeat_ms: state.heartbeat_ms,
            ..Default::default()
        })
    }

    async fn heartbeat(
        &self,
        caller: &Caller,
        request: v1::HeartbeatRequest,
    ) -> Result<v1::HeartbeatResponse, RpcError> {
        let mut state = self.as_leader()?;
        state.authenticate(caller)?;
        let acked_seq = request.report_seq;
        let received = request.full_report.as_ref().map(|page| page.after.clone());
        state.heartbeats.push(request);
        if state.fail > 0 {
            state.fail -= 1;
            return Err(RpcError::new(ErrorCode::Internal, "injected failure"));
        }
        let mut response = state.responses.pop_front().unwrap_or_default();
        response.acked_seq = acked_seq;
        state
            .wanted
            .take_if(|wanted| received.as_ref() == Some(&wanted.after));
        response.full_report.clone_from(&state.wanted);
        Ok(response)
    }

    async fn deregister_node(
        &self,
        request: v1::DeregisterNodeRequest,
    ) -> Result<v1::DeregisterNodeResponse, RpcError> {
        self.as_leader()?.deregistrations.push(request);
        Ok(Default::default())
    }

    async fn node_starting(
        &self,
        request: v1::NodeStartingRequest,
    ) -> Result<v1::NodeStartingResponse, RpcError> {
        self.as_leader()?.startup_pings.push(request.uuid);
        Ok(Default::default())
    }

    async fn report_repair_result(
        &self,
        request: v1::ReportRepairResultRequest,
    ) -> Result<v1::ReportRepairResultResponse, RpcError> {
        let mut state = self.as_leader()?;
        state.repairs.extend(request.outcomes);
        let false_replicas = request.received.into_iter().filter_map(|replica| {
            let id = replica.entry?.chunk_id;
            let recorded = state.recorded.iter().find(|chunk| chunk.chunk_id == id)?;
            (recorded.sha256 != replica.sha256).then_some(id)
        });
        Ok(v1::ReportRepairResultResponse {
            false_replicas: false_replicas.collect(),
        })
    }

    async fn get_chunk_locations(
        &self,
        request: v1::GetChunkLocationsRequest,
    ) -> Result<v1::GetChunkLocationsResponse, RpcError> {
        let state = self.as_leader()?;
        let lost = request
            .chunk_ids
            .iter()
            .filter(|id| state.lost.contains(id))
            .cloned();
        let chunks = lost
            .map(|chunk_id| v1::ChunkRef {
                chunk_id,
                ..Default::default()
            })
            .collect();
        Ok(v1::GetChunkLocationsResponse {
            chunks,
            ..Default::default()
        })
    }
}
