//! Changes of the membership that their client interrupts.

use std::time::Duration;

use dfs_common::ErrorCode;
use dfs_proto::v1::{
        self, HelloRequest, HelloResponse, PreVoteReply, RaftReply, RaftRequest, SnapshotPart,
        raft_service_server::{RaftService, RaftServiceServer},
    };
use dfs_rpc::transport;
use tokio::net::TcpListener;
use tonic::{Request, Response, Status, Streaming};

use super::cluster::{Cluster, code};
use crate::leader::LeaderSettings;

/// A metadata node that waits to be added, but takes no entries.
struct Stuck;

type Answer<T> = Result<Response<T>, Status>;

fn refuse<T>() -> Answer<T> {
    Err(Status::unavailable("stuck"))
}

#[tonic::async_trait]
impl RaftService for Stuck {
    async fn append_entries(&self, _: Request<RaftRequest>) -> Answer<RaftReply> {
        refuse()
    }

    async fn vote(&self, _: Request<RaftRequest>) -> Answer<RaftReply> {
        refuse()
    }

    async fn install_snapshot(&self, _: Request<Streaming<SnapshotPart>>) -> Answer<RaftReply> {
        refuse()
    }

    async fn hello(&self, _: Request<HelloRequest>) -> Answer<HelloResponse> {
        Ok(Response::new(HelloResponse {
            raft_id: 4,
            name: "meta-4".into(),
            ..Default::default()
        }))
    }

    async fn take_over(&self, _: Request<RaftRequest>) -> Answer<RaftReply> {
        refuse()
    }

    async fn pre_vote(&self, _: Request<RaftRequest>) -> Answer<PreVoteReply> {
        refuse()
    }
}

#[tokio::test]
async fn a_node_whose_addition_was_interrupted_can_be_removed() {
    let cluster = Cluster::start(LeaderSettings::default()).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let router = transport::server().add_service(RaftServiceServer::new(Stuck));
    let stuck = tokio::spawn(router.serve_with_incoming(transport::incoming(listener)));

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
        .expect("goes on")
        .expect("is not done")
        .step
        .starts_with("filling")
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
                // The leader has not noticed yet that the client has left.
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
