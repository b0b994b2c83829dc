//! Reclassification that takes several commands.

use std::time::Duration;

use dfs_common::{ChunkId, NodeId, node::NodeLiveness};
use dfs_fsm::{Command, MetaState, RECLASSIFY_STEP, check::check};

use super::cluster::{TestClient, TestCluster};
use crate::leader::LeaderSettings;

#[tokio::test]
async fn leader_drives_reclassification_to_completion() {
    let cluster = TestCluster::start(LeaderSettings::default()).await;
    let raft = cluster.raft();
    cluster.add_storage(3).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let file = client.create("f").await;
    let count = 2 * RECLASSIFY_STEP as u64 + 1;
    let chunks: Vec<ChunkId> = (0..count)
        .map(|index| ChunkId::derive(file, index as _, 0))
        .collect();
    client
        .commit_chunks(file, &chunks, &[1, 2, 3])
        .await
        .expect("commits");
    let mut newest_event = raft.newest_event();
    let mark_dead = Command::SetNodeHealth {
        node: NodeId(1),
        health: NodeLiveness::Dead,
        from: NodeLiveness::Alive,
    };
    let lower_replication = Command::SetReplication {
        replication: 2,
        write_quorum: 2,
    };
    for (change, under_replicated) in [(mark_dead, count), (lower_replication, 0)] {
        raft.propose(change)
            .await
            .expect("command is committed")
            .expect("command succeeds");
        let reclassified = async {
            // The end of a reclassification records an event.
            while raft.read_local(MetaState::is_reclassifying) {
                newest_event.changed().await.expect("the node runs");
            }
        };
        tokio::time::timeout(Duration::from_secs(20), reclassified)
            .await
            .expect("reclassification finishes");
        assert_eq!(
            raft.read_local(|state| state.counters().under_replicated),
            under_replicated
        );
        assert_eq!(raft.read_local(check), Ok(()));
    }
    cluster.stop().await;
}
