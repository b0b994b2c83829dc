//! The spread of replicas over racks.

use dfs_fsm::{LIFECYCLE_VERSION, MetaState};

use super::*;

/// Starts three nodes in one rack, and a fourth in another.
async fn start_two_racks(cluster: &TestCluster) -> FakeStorageNodes {
    let mut nodes = FakeStorageNodes(Vec::new());
    for (number, rack) in (1..).zip(["a", "a", "a", "b"]) {
        let mut node = FakeStorageNode::new(cluster, number);
        node.rack = rack.into();
        node.class = "ssd".into();
        node.register().await;
        nodes.0.push(node);
    }
    for _ in 0..3 {
        nodes.heartbeat_round(&[]).await;
    }
    nodes
}

/// Lets the node in the second rack report a replica, and waits until any replica is deleted.
async fn return_replica(nodes: &mut FakeStorageNodes, chunk: ChunkId) {
    nodes.0[3].stored.insert(chunk);
    nodes.0[3].added.push(FakeStorageNode::chunk_entry(&chunk));
    while nodes.0.iter().all(|node| node.stored.contains(&chunk)) {
        nodes.heartbeat_round(&[]).await;
    }
}

#[tokio::test]
async fn returning_replica_stays_if_it_is_alone_in_its_rack() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = start_two_racks(&cluster).await;
    let (_, chunk) = nodes.store(&mut client, "f", 3).await;
    return_replica(&mut nodes, chunk).await;
    assert!(nodes.0[3].stored.contains(&chunk));
    cluster.stop().await;
}

#[tokio::test]
async fn false_replica_displaces_no_other_although_it_is_alone_in_its_rack() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = start_two_racks(&cluster).await;
    let file = client.create("f").await;
    let chunk = ChunkId::derive(file, 0, 0);
    nodes.0[3].forged.insert(chunk);
    let mut all = Vec::new();
    for node in &mut nodes.0 {
        node.stored.insert(chunk);
        all.push(node.id);
    }
    // The commit records the false replica without a check.
    nodes.commit(&mut client, (file, chunk), &all, &[]).await;
    while nodes.0.iter().all(|node| node.stored.contains(&chunk)) {
        nodes.heartbeat_round(&[]).await;
    }
    assert!(nodes.0[..3].iter().all(|node| node.stored.contains(&chunk)));
    cluster.stop().await;
}

async fn misplaced(cluster: &TestCluster) -> Option<u64> {
    let status = cluster.status().await;
    status.misplaced.map(|misplaced| misplaced.chunks)
}

#[tokio::test]
async fn status_counts_a_misplaced_chunk_at_once() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = start_two_racks(&cluster).await;
    assert_eq!(misplaced(&cluster).await, Some(0));
    let (_, chunk) = nodes.store(&mut client, "f", 3).await;
    assert_eq!(misplaced(&cluster).await, Some(1));
    return_replica(&mut nodes, chunk).await;
    assert_eq!(misplaced(&cluster).await, Some(0));
    cluster.stop().await;
}

async fn rebalance(cluster: &TestCluster, action: v1::RebalanceAction) -> v1::RebalanceResponse {
    let request = v1::RebalanceRequest {
        action: action.into(),
    };
    let response = cluster.admin().rebalance(request).await;
    response.expect("responds").into_inner()
}

#[tokio::test]
async fn stopping_a_rebalance_cancels_its_queued_copies() {
    let mut settings = fast_settings();
    // A queued copy must not end by its timeout.
    settings.repair.job_timeout = Duration::from_secs(3600);
    let cluster = TestCluster::start_with_all_features(settings).await;
    let has_classes =
        |state: &MetaState| state.cluster().header().feature_version >= LIFECYCLE_VERSION;
    while !cluster.raft().read_local(has_classes) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = start_two_racks(&cluster).await;
    // Moves between classes outlast a rebalance, but this chunk is on its class already.
    let policy = v1::SetPolicyRequest {
        classes: Some(v1::ClassPolicy {
            class: "ssd".into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    cluster.admin().set_policy(policy).await.expect("is valid");
    let (_, chunk) = nodes.store(&mut client, "f", 3).await;

    // Without heartbeats, the copy to the second rack stays queued.
    rebalance(&cluster, v1::RebalanceAction::Start).await;
    while rebalance(&cluster, v1::RebalanceAction::Status)
        .await
        .active
        == 0
    {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    rebalance(&cluster, v1::RebalanceAction::Stop).await;
    nodes.heartbeat_round(&[]).await;
    assert!(nodes.0.iter().all(|node| node.jobs.is_empty()));

    // The next rebalance makes the move, and ends by itself.
    rebalance(&cluster, v1::RebalanceAction::Start).await;
    while rebalance(&cluster, v1::RebalanceAction::Status)
        .await
        .running
    {
        nodes.heartbeat_round(&[]).await;
    }
    assert!(nodes.0[3].stored.contains(&chunk));
    assert_eq!(misplaced(&cluster).await, Some(0));
    cluster.stop().await;
}
