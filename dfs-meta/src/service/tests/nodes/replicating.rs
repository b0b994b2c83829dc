//! New chunks whose last replicas are still in flight.

use super::*;

async fn stats(cluster: &TestCluster) -> (u64, u64) {
    let status = cluster.status().await;
    (
        status.chunks.expect("present").under_replicated,
        status.replicating,
    )
}

fn with_repair_grace(grace: Duration) -> LeaderSettings {
    let fast_settings = fast_settings();
    LeaderSettings {
        repair: RepairSettings {
            grace,
            ..fast_settings.repair.clone()
        },
        ..fast_settings
    }
}

#[tokio::test]
async fn replicating_count_excludes_lost_replicas() {
    let cluster = TestCluster::start(with_repair_grace(Duration::from_secs(600))).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    let (_, chunk) = nodes.store(&mut client, "f", 2).await;
    nodes.store(&mut client, "g", 2).await;
    nodes.store(&mut client, "h", 3).await;
    assert_eq!(stats(&cluster).await, (2, 2));
    let node = &mut nodes.0[1];
    node.stored.remove(&chunk);
    node.removed.push(id_bytes(chunk.as_bytes()));
    node.heartbeat().await;
    assert_eq!(stats(&cluster).await, (2, 1));
    cluster.stop().await;
}

#[tokio::test]
async fn late_replica_counts_as_missing() {
    let cluster = TestCluster::start(with_repair_grace(Duration::ZERO)).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    nodes.store(&mut client, "f", 2).await;
    assert_eq!(stats(&cluster).await, (1, 0));
    cluster.stop().await;
}
