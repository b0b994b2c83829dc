//! Storage nodes that have seen metadata which the leader lacks.

use dfs_fsm::Command;
use dfs_types::NodeId;

use super::*;

#[tokio::test]
async fn one_witness_protects_its_chunks_and_two_stop_the_cluster() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    let genuine = nodes.0[0].heartbeat().await.position.expect("is sent");
    let forked = v1::TimelinePosition {
        proposer: !genuine.proposer,
        ..genuine
    };
    let schedule_deletion = async |node: u32, byte: u8| {
        let command = Command::DeleteOrphans(v1::LogNodeChunks::new(
            NodeId(node),
            &[ChunkId([byte; ChunkId::LEN])],
        ));
        cluster
            .controller()
            .apply(command)
            .await
            .expect("schedules");
    };
    for node in &nodes.0 {
        schedule_deletion(node.id, 1).await;
    }

    nodes.0[0].seen = Some(forked);
    let response = nodes.0[0].heartbeat().await;
    assert!(response.timeline_conflict && response.position.is_none());
    assert!(response.delete.is_empty() && response.meta_addresses.is_empty());
    let status = cluster.status().await;
    assert_eq!(
        (status.safe_mode, status.timeline_conflicts.len()),
        (None, 1)
    );
    nodes.0[1].seen = Some(genuine);
    assert_eq!(nodes.0[1].heartbeat().await.delete.len(), 1);

    nodes.0[1].seen = Some(v1::TimelinePosition {
        index: genuine.index + 1_000_000,
        ..genuine
    });
    nodes.0[1].heartbeat().await;
    let safe_mode = cluster.status().await.safe_mode.expect("is entered");
    assert!(safe_mode.timeline_conflict);
    assert!(nodes.0[2].heartbeat().await.delete.is_empty());
    cluster.stop().await;
}
