//! Membership changes that the client cancels.

use std::time::Duration;

use dfs_proto::v1::{
    self, HandshakeRequest, HandshakeResponse, RaftRequest, RaftResponse, SnapshotPart,
    raft_service_server::{RaftService, RaftServiceServer},
};
use dfs_rpc::{security::DataEncryption, transport};
use dfs_types::{ErrorCode, credential::Role};
use tokio::net::TcpListener;
use tonic::{Request, Response, Status, Streaming};

use super::cluster::{TestCluster, code};
use crate::{leader::LeaderSettings, test_support::issue};

/// A metadata node that waits to be added but rejects all log entries.
struct StuckPeer;

type RpcResult<T> = Result<Response<T>, Status>;

fn reject<T>() -> RpcResult<T> {
    Err(Status::unavailable("stuck"))
}

#[tonic::async_trait]
impl RaftService for StuckPeer {
    type AppendEntriesStream = Streaming<RaftResponse>;
    type FetchSnapshotStream = Streaming<SnapshotPart>;

    async fn append_entries(
        &self,
        _: Request<Streaming<RaftRequest>>,
    ) -> RpcResult<Self::AppendEntriesStream> {
        reject()
    }

    async fn heartbeat(&self, _: Request<RaftRequest>) -> RpcResult<RaftResponse> {
        reject()
    }

    async fn vote(&self, _: Request<RaftRequest>) -> RpcResult<RaftResponse> {
        reject()
    }

    async fn install_snapshot(
        &self,
        _: Request<Streaming<SnapshotPart>>,
    ) -> RpcResult<RaftResponse> {
        reject()
    }

    async fn fetch_snapshot(
        &self,
        _: Request<RaftRequest>,
    ) -> RpcResult<Self::FetchSnapshotStream> {
        reject()
    }

    async fn handshake(&self, _: Request<HandshakeRequest>) -> RpcResult<HandshakeResponse> {
        Ok(Response::new(HandshakeResponse {
            raft_id: 4,
            name: "meta-4".into(),
            feature_version_max: dfs_fsm::FEATURE_VERSION_MAX,
            ..Default::default()
        }))
    }

    async fn transfer_leader(&self, _: Request<RaftRequest>) -> RpcResult<RaftResponse> {
        reject()
    }

    async fn read_index(&self, _: Request<RaftRequest>) -> RpcResult<v1::ReadIndexResponse> {
        reject()
    }

    async fn pre_vote(&self, _: Request<RaftRequest>) -> RpcResult<RaftResponse> {
        reject()
    }
}

#[tokio::test]
async fn learner_can_be_removed_after_cancelled_add() {
    let cluster = TestCluster::start(LeaderSettings::default()).await;
    let listener = TcpListener::bind("127.0.0.1:0")
        .await
        .expect("listener binds");
    let address = listener.local_addr().expect("bound").to_string();
    let router = transport::server().add_service(RaftServiceServer::new(StuckPeer));
    let incoming = transport::incoming(listener, &issue("meta-4", Role::Meta), DataEncryption::On);
    let stuck = tokio::spawn(router.serve_with_incoming(incoming));

    let add = v1::AddMetaNodeRequest {
        name: "meta-4".into(),
        address,
        replaces: String::new(),
    };
    let mut steps = cluster
        .admin()
        .add_meta_node(add)
        .await
        .expect("begins")
        .into_inner();
    while !steps
        .message()
        .await
        .expect("progress stream does not fail")
        .expect("membership change is still in progress")
        .step
        .starts_with("replicating the log")
    {}
    assert_eq!(cluster.raft().members().len(), 2);
    drop(steps);

    let mut admin = cluster.admin();
    let removed = async {
        loop {
            match admin
                .remove_meta_node(v1::RemoveMetaNodeRequest {
                    name: "meta-4".into(),
                })
                .await
            {
                Ok(removed) => break removed.into_inner(),
                // The leader has not noticed the disconnect yet.
                busy => assert_eq!(code(busy), ErrorCode::Unavailable),
            }
        }
    };
    let removed = tokio::time::timeout(Duration::from_secs(20), removed)
        .await
        .expect("the change ends");
    assert_eq!(removed.voters, ["meta-1"]);
    assert_eq!(cluster.raft().members().len(), 1);
    cluster.stop().await;
    stuck.abort();
}
