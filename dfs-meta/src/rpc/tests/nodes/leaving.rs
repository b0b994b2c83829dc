//! Copies and nodes that are about to go.

use dfs_common::NodeId;

use super::*;
use crate::fsm::Command;

#[tokio::test]
async fn a_node_that_must_delete_an_earlier_copy_gets_a_new_one_only_after_that() {
    let cluster = Cluster::start(quick()).await;
    let mut client = Client::open(&cluster, 1).await;
    let mut nodes = Nodes::start(&cluster, 3).await;
    let file = client.create("f").await;
    let third = nodes.0[2].id;
    let chunk = ChunkId::derive(file, 0, 0);
    for node in &mut nodes.0 {
        node.held.insert(chunk);
    }
    nodes.node(third).keeps_copies = true;
    // An interrupted upload has stored the chunk. Its copies are doomed node by node, and this one is the first.
    let doom = Command::DoomUnknown {
        node: NodeId(third),
        chunks: vec![(chunk, FileId([7; 16]))],
    };
    cluster
        .raft()
        .propose(doom)
        .await
        .expect("is applied")
        .expect("is doomed");
    let holders: Vec<u32> = nodes.0.iter().map(|node| node.id).collect();
    client.commit(file, chunk, &holders).await;

    let page = v1::RepairQueueRequest {
        limit: 1,
        ..Default::default()
    };
    let mut waits = None;
    while waits != Some(v1::RepairWait::Backoff) {
        nodes.round(&[]).await;
        assert!(
            nodes.0.iter().all(|node| node.jobs.is_empty()),
            "it would delete the new copy, too"
        );
        let queue = cluster
            .admin()
            .repair_queue(page.clone())
            .await
            .expect("answers")
            .into_inner();
        waits = queue.chunks.first().map(v1::QueuedChunk::wait);
    }
    nodes.node(third).keeps_copies = false;
    nodes.until(&cluster, &[], full(1)).await;
    assert!(nodes.0[2].held.contains(&chunk) && nodes.0[2].deleted.is_empty());
    cluster.stop().await;
}

#[tokio::test]
async fn a_draining_node_stays_until_its_chunks_of_open_files_are_known() {
    let cluster = Cluster::start(quick()).await;
    let mut client = Client::open(&cluster, 1).await;
    let mut nodes = Nodes::start(&cluster, 4).await;
    let file = client.create("f").await;
    let chunk = ChunkId::derive(file, 0, 0);
    let change = async |verb: v1::NodeAction| {
        let request = v1::ChangeNodeRequest {
            node: "storage-1".into(),
            action: verb.into(),
            ..Default::default()
        };
        cluster
            .admin()
            .change_node(request)
            .await
            .expect("answers")
            .into_inner()
    };
    let first = &mut nodes.0[0];
    let held = v1::ChunkEntry {
        file_id: id_bytes(file.as_bytes()),
        ..Storage::held_chunk(&chunk)
    };
    let report = v1::HeartbeatRequest {
        node_id: first.id,
        incarnation: first.incarnation,
        capacity_bytes: CAPACITY,
        added: vec![held],
        report_seq: 8,
        ..Default::default()
    };
    first.meta.heartbeat(report).await.expect("is taken");
    assert!(change(v1::NodeAction::Drain).await.applied);
    let refused = change(v1::NodeAction::Remove).await;
    assert!(
        !refused.applied && refused.blockers[0].contains("being written"),
        "{refused:?}"
    );
    first.incarnation += 1;
    first.register().await;
    let refused = change(v1::NodeAction::Remove).await;
    assert!(
        !refused.applied && refused.blockers[0].contains("has not sent a full chunk report"),
        "{refused:?}"
    );
    // It turns out that the chunk is gone.
    while !change(v1::NodeAction::Remove).await.applied {
        nodes.0[0].beat().await;
    }
    cluster.stop().await;
}

#[tokio::test]
async fn a_chunk_is_unreadable_while_all_its_holders_are_off_for_maintenance() {
    let cluster = Cluster::start(quick()).await;
    let mut client = Client::open(&cluster, 1).await;
    let mut nodes = Nodes::start(&cluster, 3).await;
    nodes.store(&mut client, "f", 3).await;
    for node in &mut nodes.0 {
        let name = format!("storage-{}", node.number);
        let verb = v1::NodeAction::Maintenance.into();
        let request = v1::ChangeNodeRequest {
            node: name,
            action: verb,
            duration_ms: 3_600_000,
            ..Default::default()
        };
        cluster
            .admin()
            .change_node(request)
            .await
            .expect("is taken");
        node.leave().await;
    }
    nodes
        .until(&cluster, &[1, 2, 3], |status| status.unreadable == 1)
        .await;
    nodes.0[0].incarnation += 1;
    nodes.0[0].register().await;
    nodes
        .until(&cluster, &[2, 3], |status| status.unreadable == 0)
        .await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_node_that_has_returned_with_the_last_copies_is_not_given_up() {
    let cluster = Cluster::start(quick()).await;
    let mut client = Client::open(&cluster, 1).await;
    let mut nodes = Nodes::start(&cluster, 3).await;
    nodes.store(&mut client, "f", 3).await;
    let remove = async |lose: bool| {
        let verb = v1::NodeAction::Remove.into();
        let request = v1::ChangeNodeRequest {
            node: "storage-1".into(),
            action: verb,
            force: lose,
            ..Default::default()
        };
        cluster.admin().change_node(request).await
    };
    for node in &mut nodes.0 {
        node.leave().await;
    }
    let shown = remove(false).await.expect("answers").into_inner();
    assert_eq!(
        (shown.applied, shown.impact.map(|impact| impact.lost_files)),
        (false, Some(1))
    );
    nodes.0[0].incarnation += 1;
    nodes.0[0].register().await;
    assert_eq!(code(remove(true).await), ErrorCode::NotPermitted);
    nodes.0[0].leave().await;
    assert!(
        remove(true)
            .await
            .expect("it is silent again")
            .into_inner()
            .applied
    );
    cluster.stop().await;
}
