//! Pending deletes, drains and node removal.

use dfs_fsm::Command;
use dfs_types::NodeId;

use super::*;

#[tokio::test]
async fn repair_waits_for_pending_delete_on_target() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    let file = client.create("f").await;
    let third = nodes.0[2].id;
    let chunk = ChunkId::derive(file, 0, 0);
    for node in &mut nodes.0 {
        node.stored.insert(chunk);
    }
    nodes.node(third).ignores_deletes = true;
    // An interrupted upload left the chunk behind. Orphans are deleted node by node, starting with
    // this one.
    let delete_orphans = Command::DeleteOrphans(v1::LogNodeChunks::new(NodeId(third), &[chunk]));
    cluster
        .raft()
        .propose(delete_orphans)
        .await
        .expect("command is committed")
        .expect("delete is scheduled");
    let replica_nodes: Vec<u32> = nodes.0.iter().map(|node| node.id).collect();
    client.commit(file, chunk, &replica_nodes).await;

    let page = v1::RepairQueueRequest {
        limit: 1,
        ..Default::default()
    };
    let mut waits = None;
    while waits != Some(v1::RepairWait::Backoff) {
        nodes.heartbeat_round(&[]).await;
        assert!(
            nodes.0.iter().all(|node| node.jobs.is_empty()),
            "the pending delete would remove the new replica"
        );
        let queue = cluster
            .admin()
            .repair_queue(page.clone())
            .await
            .expect("responds")
            .into_inner();
        waits = queue.chunks.first().map(v1::QueuedChunk::wait);
    }
    nodes.node(third).ignores_deletes = false;
    nodes.until(&cluster, &[], full(1)).await;
    assert!(nodes.0[2].stored.contains(&chunk) && nodes.0[2].deleted.is_empty());
    cluster.stop().await;
}

#[tokio::test]
async fn uncommitted_chunks_block_removal_of_draining_node() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 4).await;
    let file = client.create("f").await;
    let chunk = ChunkId::derive(file, 0, 0);
    let change = async |action: v1::NodeAction| {
        let request = v1::ChangeNodeRequest {
            node: "storage-1".into(),
            action: action.into(),
            ..Default::default()
        };
        cluster
            .admin()
            .change_node(request)
            .await
            .expect("responds")
            .into_inner()
    };
    let first = &mut nodes.0[0];
    let held = v1::ChunkEntry {
        upload_id: id_bytes(file.as_bytes()),
        ..FakeStorageNode::chunk_entry(&chunk)
    };
    let report = v1::HeartbeatRequest {
        node_id: first.id,
        incarnation: first.incarnation,
        capacity_bytes: CAPACITY,
        added: vec![held],
        report_seq: 8,
        ..Default::default()
    };
    first.meta.heartbeat(report).await.expect("accepted");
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
    // The full chunk report shows that the node no longer has the chunk.
    while !change(v1::NodeAction::Remove).await.applied {
        nodes.0[0].heartbeat().await;
    }
    cluster.stop().await;
}

#[tokio::test]
async fn chunk_is_unreadable_while_all_replicas_in_maintenance() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    nodes.store(&mut client, "f", 3).await;
    for node in &mut nodes.0 {
        let name = format!("storage-{}", node.number);
        let action = v1::NodeAction::Maintenance.into();
        let request = v1::ChangeNodeRequest {
            node: name,
            action,
            duration_ms: 3_600_000,
            ..Default::default()
        };
        cluster
            .admin()
            .change_node(request)
            .await
            .expect("accepted");
        node.deregister().await;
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
async fn live_node_with_last_replicas_cannot_be_force_removed() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    nodes.store(&mut client, "f", 3).await;
    let remove = async |lose: bool| {
        let action = v1::NodeAction::Remove.into();
        let request = v1::ChangeNodeRequest {
            node: "storage-1".into(),
            action,
            force: lose,
            ..Default::default()
        };
        cluster.admin().change_node(request).await
    };
    for node in &mut nodes.0 {
        node.deregister().await;
    }
    let preview = remove(false).await.expect("responds").into_inner();
    assert_eq!(
        (
            preview.applied,
            preview.impact.map(|impact| impact.lost_files)
        ),
        (false, Some(1))
    );
    nodes.0[0].incarnation += 1;
    nodes.0[0].register().await;
    assert_eq!(code(remove(true).await), ErrorCode::NotPermitted);
    nodes.0[0].deregister().await;
    assert!(
        remove(true)
            .await
            .expect("an unresponsive node can be force-removed")
            .into_inner()
            .applied
    );
    cluster.stop().await;
}
