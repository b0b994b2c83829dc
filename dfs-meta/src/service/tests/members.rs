//! Membership changes that the client cancels.

use std::{sync::Arc, time::Duration};

use dfs_proto::{rpc_table::RpcMethod, v1};
use dfs_rpc::{
    security::DataEncryption,
    server::{ResponseFuture, Router, RpcService},
    stream, transport,
};
use dfs_types::{ErrorCode, credential::Role};
use tokio::net::TcpListener;
use tonic::{Status, body::Body, codegen::http};

use super::cluster::{TestCluster, code};
use crate::{leader::LeaderSettings, test_support::issue};

/// A metadata node that waits to be added but rejects all log entries.
struct StuckPeer;

impl RpcService for StuckPeer {
    fn route(
        self: Arc<Self>,
        method: &'static RpcMethod,
        _: http::Request<Body>,
    ) -> Option<ResponseFuture> {
        if method.name != "Handshake" {
            return Some(Box::pin(async { Status::unavailable("stuck").into_http() }));
        }
        let response = stream::unary_response(&v1::HandshakeResponse {
            raft_id: 4,
            name: "meta-4".into(),
            feature_version_max: dfs_fsm::FEATURE_VERSION_MAX,
            ..Default::default()
        });
        Some(Box::pin(async { response }))
    }
}

#[tokio::test]
async fn learner_can_be_removed_after_cancelled_add() {
    let cluster = TestCluster::start(LeaderSettings::default()).await;
    let listener = TcpListener::bind("127.0.0.1:0")
        .await
        .expect("listener binds");
    let address = listener.local_addr().expect("bound").to_string();
    let router = Router(Arc::new(StuckPeer));
    let incoming = transport::incoming(listener, &issue("meta-4", Role::Meta), DataEncryption::On);
    let stuck = tokio::spawn(transport::server().serve_with_incoming(router, incoming));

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
