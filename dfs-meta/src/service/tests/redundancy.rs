//! Nodes with more chunks than a request scans or one command drops.

use dfs_fsm::{Command, EventKind, MetaState, test_support::check};
use dfs_proto::v1::{self, log_administer::Action};
use dfs_test_wait::{wait_until, wait_until_async};
use dfs_types::{ChunkId, NodeId};

use super::cluster::{TestClient, TestCluster, no_failure_detection};
use crate::leader::chunks::redundancy::SMALL_SCAN_MAX;

const CHUNKS_PER_FILE: u32 = 4_000;

/// Starts a cluster with more than `count` chunks on the nodes 1, 2 and 3. Returns their number.
async fn filled(count: u64) -> (TestCluster, u64) {
    let cluster = TestCluster::start(no_failure_detection()).await;
    cluster.add_storage(3).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let files = count / u64::from(CHUNKS_PER_FILE) + 1;
    for number in 0..files {
        let file = client.create(&format!("f{number}")).await;
        let chunks: Vec<ChunkId> = (0..CHUNKS_PER_FILE)
            .map(|index| ChunkId::derive(file, index.into(), 0))
            .collect();
        client
            .commit_chunks(file, &chunks, &[1, 2, 3])
            .await
            .expect("commits");
    }
    (cluster, files * u64::from(CHUNKS_PER_FILE))
}

async fn apply(cluster: &TestCluster, command: Command) {
    let result = cluster.raft().propose(command).await;
    result
        .expect("command is committed")
        .expect("command succeeds");
}

#[tokio::test]
#[ignore = "slow"]
async fn large_scan_runs_in_the_background_and_records_an_event() {
    let (cluster, count) = filled(SMALL_SCAN_MAX).await;
    let mark_dead = |node| {
        Command::SetNodeHealth(v1::LogNodeHealth {
            node_id: node,
            health: v1::NodeState::Dead.into(),
            from: v1::NodeState::Alive.into(),
        })
    };
    let lower_replication = Command::SetReplication(v1::ClusterSettings {
        chunk_size: 0,
        replication: 2,
        write_quorum: 2,
    });
    let changes = [
        (mark_dead(1), count),
        (lower_replication, 0),
        (mark_dead(2), count),
    ];
    for (change, under_replicated) in changes {
        apply(&cluster, change).await;
        wait_until_async("the statistics are recomputed", async || {
            !cluster.status().await.recomputing
        })
        .await;
        let chunks = cluster.status().await.chunks.expect("present");
        assert_eq!(chunks.total, count);
        assert_eq!(chunks.under_replicated, under_replicated);
    }
    let expected = EventKind::RedundancyRecomputed {
        endangered: count,
        missing: 0,
    };
    let is_recorded = |state: &MetaState| {
        state
            .cluster()
            .events()
            .after(0)
            .any(|event| event.kind == expected)
    };
    wait_until("the event is recorded", || {
        cluster.raft().read_local(is_recorded)
    })
    .await;
    cluster.stop().await;
}

#[tokio::test]
async fn leader_drops_all_replicas_of_a_removed_node() {
    let (cluster, count) = filled(2 * dfs_fsm::RELEASE_STEP as u64).await;
    let node = NodeId(1);
    let action = Action::ForceRemove;
    apply(
        &cluster,
        Command::Administer(v1::LogAdminister::new(node, action)),
    )
    .await;
    let is_forgotten = |state: &MetaState| state.chunks().summary().replicas_on(node).chunks == 0;
    wait_until("the replicas are dropped", || {
        cluster.raft().read_local(is_forgotten)
    })
    .await;
    let chunks = cluster.status().await.chunks.expect("present");
    assert_eq!(chunks.under_replicated, count);
    assert_eq!(cluster.raft().read_local(check), Ok(()));
    cluster.stop().await;
}
