//! Requests with a staleness bound.

use std::time::Duration;

use dfs_proto::{status::RpcError, v1};
use dfs_rpc::staleness::{LogPosition, ReadBound, ReadReceipt};
use dfs_types::{ErrorCode, InodeId, credential::AccessScope};

use super::cluster::{TestClient, TestCluster, code, fast_settings, mkdir};

const BOUND: ReadBound = ReadBound {
    max_staleness: Duration::from_secs(30),
    min_position: LogPosition { epoch: 0, index: 0 },
};

/// Returns a cluster whose node has confirmed its state.
async fn fresh_cluster() -> TestCluster {
    let cluster = TestCluster::start(fast_settings()).await;
    let confirmed = async {
        while cluster.raft().read_bounded(BOUND, |_| ()).await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let confirmed = tokio::time::timeout(Duration::from_secs(10), confirmed).await;
    confirmed.expect("the leader confirms its own state");
    cluster
}

fn lookup(name: &str) -> v1::LookupRequest {
    v1::LookupRequest {
        parent: InodeId::ROOT.0,
        name: name.to_owned().into(),
        ..Default::default()
    }
}

#[tokio::test]
async fn errors_report_the_position_and_a_node_behind_it_does_not_serve() {
    let cluster = fresh_cluster().await;
    let mut meta = cluster.meta();
    let applied = cluster.raft().read_receipt().position;
    let missing = meta.lookup(BOUND.request(lookup("missing"))).await;
    let status = missing.expect_err("the name does not exist");
    let receipt = ReadReceipt::read(status.metadata()).expect("a receipt");
    assert_eq!(RpcError::from(status).code, ErrorCode::NotFound);
    assert!(receipt.position >= applied && receipt.is_leader);

    let mut ahead = BOUND;
    ahead.min_position = receipt.position;
    ahead.min_position.index += 1_000_000;
    let rejected = meta.lookup(ahead.request(lookup("missing"))).await;
    assert_eq!(code(rejected), ErrorCode::Unavailable);
    cluster.stop().await;
}

#[tokio::test]
async fn bound_does_not_weaken_access_checks() {
    let cluster = fresh_cluster().await;
    let mut owner = TestClient::open(&cluster, 1).await;
    owner.mutate(mkdir("a")).await.expect("creates");
    let secret = owner.mutate(mkdir("secret")).await.expect("creates");
    let ino = secret.attr.expect("present").ino;
    let mut meta = cluster.meta_as(&cluster.client_credentials(AccessScope {
        path: "/a".parse().expect("valid"),
        ..AccessScope::default()
    }));

    let visible = meta.lookup(BOUND.request(lookup("a"))).await;
    visible.expect("within the scope");
    let request = v1::GetAttrRequest { ino };
    assert_eq!(
        code(meta.get_attr(BOUND.request(request)).await),
        code(meta.get_attr(request).await)
    );

    let mut unbounded = BOUND;
    unbounded.max_staleness += Duration::from_secs(1);
    let rejected = meta.lookup(unbounded.request(lookup("a"))).await;
    assert_eq!(code(rejected), ErrorCode::InvalidArgument);
    let close = v1::CloseSessionRequest { session_id: 0 };
    let rejected = meta.close_session(BOUND.request(close)).await;
    assert_eq!(code(rejected), ErrorCode::InvalidArgument);
    cluster.stop().await;
}
