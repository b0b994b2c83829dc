//! Replicas that are lost with a volume or before their file is committed.

use super::*;
use crate::leader;

fn disk_failure_event() -> v1::DiskEvent {
    let failure = v1::DiskFailure {
        reason: "it is gone".into(),
        replicas: 1,
    };
    let kind = Some(v1::disk_event::Kind::Failed(failure));
    v1::DiskEvent {
        disk_id: vec![3; 16].into(),
        disk: "/disk-3".into(),
        kind,
    }
}

#[tokio::test]
async fn volume_failure_triggers_ids_only_rescan() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    nodes.store(&mut client, "f", 3).await;
    let counts = |status: v1::ClusterStatusResponse| {
        status
            .nodes
            .iter()
            .map(|n| n.rescan_pending)
            .collect::<Vec<_>>()
    };
    assert_eq!(counts(cluster.status().await), [false; 3]);
    let node = &mut nodes.0[2];
    node.stored.clear();
    node.disk_events.push(disk_failure_event());
    let report_request = node
        .heartbeat()
        .await
        .full_report
        .expect("a chunk report is requested immediately");
    assert!(report_request.ids_only && report_request.after.is_empty());
    assert_eq!(counts(cluster.status().await), [false, false, true]);
    node.heartbeat().await;
    let status = cluster.status().await;
    assert_eq!(status.chunks.expect("present").under_replicated, 1);
    assert_eq!(counts(status), [false; 3]);
    cluster.stop().await;
}

impl FakeStorageNodes {
    /// Runs rounds until the node at `index` has got a replica of `chunk`.
    async fn wait_for_replica(&mut self, index: usize, chunk: ChunkId) {
        for _ in 0..300 {
            if self.0[index].stored.contains(&chunk) {
                return;
            }
            self.heartbeat_round(&[]).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("timed out waiting for a replica on node {index}");
    }
}

/// Commits a file with replicas on all nodes after `lose` has made the third node lose its replica.
async fn lost_before_commit(lose: impl FnOnce(&mut FakeStorageNode, ChunkId)) {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    let file = client.create("f").await;
    let chunk = ChunkId::derive(file, 0, 0);
    for node in nodes.0.iter_mut().take(2) {
        node.stored.insert(chunk);
    }
    lose(&mut nodes.0[2], chunk);
    // The full chunk report shows no discrepancy, because the replica is not recorded yet.
    for _ in 0..10 {
        nodes.heartbeat_round(&[]).await;
    }
    let replica_nodes: Vec<u32> = nodes.0.iter().map(|node| node.id).collect();
    client.commit(file, chunk, &replica_nodes).await;
    nodes.wait_for_replica(2, chunk).await;
    nodes.until(&cluster, &[], full(1)).await;
    cluster.stop().await;
}

#[tokio::test]
async fn replica_on_volume_failed_before_commit_is_repaired() {
    lost_before_commit(|node, _| node.disk_events.push(disk_failure_event())).await;
}

#[tokio::test]
async fn replica_on_volume_failed_under_previous_leader_is_repaired() {
    // The previous leader received the disk event, which is not repeated.
    lost_before_commit(|node, _| node.has_failed = true).await;
}

#[tokio::test]
async fn replica_missing_before_commit_is_repaired() {
    lost_before_commit(|node, chunk| node.removed.push(id_bytes(chunk.as_bytes()))).await;
}

#[tokio::test]
async fn replica_quarantined_before_commit_is_repaired() {
    lost_before_commit(|node, chunk| {
        let chunk_id = id_bytes(chunk.as_bytes());
        let disk = "/disk-3".into();
        node.quarantined.push(v1::QuarantinedReplica {
            chunk_id,
            disk,
            ..Default::default()
        });
    })
    .await;
}

#[tokio::test]
async fn commit_fails_while_all_replicas_lost() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    let replica_nodes: Vec<u32> = nodes.0.iter().map(|node| node.id).collect();
    let file = client.create("f").await;
    let other = client.create("g").await;
    let chunk = ChunkId::derive(file, 0, 0);
    let other_chunk = ChunkId::derive(other, 0, 0);
    for node in &mut nodes.0 {
        node.removed.push(id_bytes(chunk.as_bytes()));
        node.stored.insert(other_chunk);
    }
    nodes.0[0].stored.clear();
    nodes.0[0].removed.push(id_bytes(other_chunk.as_bytes()));
    nodes.heartbeat_round(&[]).await;
    client.commit(other, other_chunk, &replica_nodes).await;
    let error = client
        .try_commit(file, chunk, &replica_nodes)
        .await
        .expect_err("all replicas are lost");
    assert_eq!(error.code, ErrorCode::NotEnoughNodes, "{error}");
    assert!(error.message.contains(&chunk.to_string()), "{error}");
    let mut reader = TestClient::open(&cluster, 2).await;
    assert_eq!(reader.lookup("f").await, Err(ErrorCode::NotFound));

    // One replica is readable again, which the leader learns by verifying it.
    let third = client.create("h").await;
    let third_chunk = ChunkId::derive(third, 0, 0);
    for node in &mut nodes.0 {
        node.removed.push(id_bytes(third_chunk.as_bytes()));
    }
    nodes.heartbeat_round(&[]).await;
    nodes.0[2].stored.insert(third_chunk);
    client
        .try_commit(third, third_chunk, &replica_nodes)
        .await
        .expect_err("the leader has not verified the replica yet");
    nodes.heartbeat_round(&[]).await;
    nodes.heartbeat_round(&[]).await;
    client.commit(third, third_chunk, &replica_nodes).await;
    nodes.wait_for_replica(1, third_chunk).await;

    // One volume recovers, along with its replica.
    let node = &mut nodes.0[1];
    let kind = Some(v1::disk_event::Kind::Recovered(v1::DiskRecovery {}));
    node.disk_events.push(v1::DiskEvent {
        kind,
        ..disk_failure_event()
    });
    node.stored.insert(chunk);
    node.heartbeat().await;
    client.commit(file, chunk, &replica_nodes).await;
    nodes.wait_for_replica(0, chunk).await;
    nodes.wait_for_replica(2, chunk).await;
    nodes.wait_for_replica(0, other_chunk).await;
    nodes.until(&cluster, &[], full(3)).await;
    cluster.stop().await;
}

#[tokio::test]
async fn volume_recovery_keeps_losses_reported_with_it() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    let replica_nodes: Vec<u32> = nodes.0.iter().map(|node| node.id).collect();
    for (name, is_quarantined) in [("missing", false), ("bad", true)] {
        let file = client.create(name).await;
        let chunk = ChunkId::derive(file, 0, 0);
        let id = id_bytes(chunk.as_bytes());
        nodes
            .0
            .iter_mut()
            .for_each(|node| node.removed.push(id.clone()));
        nodes.heartbeat_round(&[]).await;
        let node = &mut nodes.0[1];
        let kind = Some(v1::disk_event::Kind::Recovered(v1::DiskRecovery {}));
        // Distinct names prevent deduplication of the events.
        node.disk_events.push(v1::DiskEvent {
            kind,
            disk: name.into(),
            ..disk_failure_event()
        });
        if is_quarantined {
            node.quarantined.push(v1::QuarantinedReplica {
                chunk_id: id,
                disk: name.into(),
                ..Default::default()
            });
        } else {
            node.removed.push(id);
        }
        node.heartbeat().await;
        let error = client
            .try_commit(file, chunk, &replica_nodes)
            .await
            .expect_err("all replicas are lost");
        assert_eq!(error.code, ErrorCode::NotEnoughNodes, "{error}");
    }
    cluster.stop().await;
}

#[tokio::test]
async fn lost_replicas_are_remembered_across_node_restart() {
    // The replica on the repaired disk belongs to no file until the commit.
    let settings = LeaderSettings {
        orphan_grace: Duration::from_secs(60),
        ..fast_settings()
    };
    let cluster = TestCluster::start(settings).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    let replica_nodes: Vec<u32> = nodes.0.iter().map(|node| node.id).collect();
    let file = client.create("f").await;
    let other = client.create("g").await;
    let chunk = ChunkId::derive(file, 0, 0);
    let other_chunk = ChunkId::derive(other, 0, 0);
    nodes.0[0].stored.insert(chunk);
    nodes.0[1].stored.insert(chunk);
    let bad = v1::QuarantinedReplica {
        chunk_id: id_bytes(chunk.as_bytes()),
        disk: "/d".into(),
        ..Default::default()
    };
    nodes.0[2].quarantined.push(bad);
    nodes
        .0
        .iter_mut()
        .for_each(|node| node.removed.push(id_bytes(other_chunk.as_bytes())));
    nodes.heartbeat_round(&[]).await;
    let node = &mut nodes.0[2];
    node.incarnation += 1;
    node.register().await;
    // The node's disk was repaired while the node was down.
    node.stored.insert(other_chunk);
    for _ in 0..10 {
        nodes.heartbeat_round(&[]).await;
    }
    client.commit(file, chunk, &replica_nodes).await;
    client.commit(other, other_chunk, &replica_nodes).await;
    nodes.wait_for_replica(2, chunk).await;
    nodes.wait_for_replica(0, other_chunk).await;
    nodes.wait_for_replica(1, other_chunk).await;
    nodes.until(&cluster, &[], full(2)).await;
    cluster.stop().await;
}

#[tokio::test]
async fn only_fully_lost_chunks_are_reverified() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    let replica_nodes: Vec<u32> = nodes.0.iter().map(|node| node.id).collect();
    let file = client.create("f").await;
    let [gone, left] = [0, 1].map(|n| ChunkId::derive(file, n, 0));
    nodes
        .0
        .iter_mut()
        .for_each(|node| node.removed.push(id_bytes(gone.as_bytes())));
    nodes.0[0].removed.push(id_bytes(left.as_bytes()));
    nodes.heartbeat_round(&[]).await;
    client
        .commit_chunks(file, &[gone, left], &replica_nodes)
        .await
        .expect_err("all replicas of the first chunk are lost");
    assert_eq!(
        nodes.0[0].heartbeat().await.verify,
        [id_bytes(gone.as_bytes())]
    );
    cluster.stop().await;
}

#[tokio::test]
async fn leader_incarnation_changes_on_restart_within_term() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut node = FakeStorageNode::start(&cluster, 1).await;
    let before = node.heartbeat().await;
    let again = node.heartbeat().await;
    assert_eq!(before.leader_incarnation, again.leader_incarnation);
    // A new controller in the same term has no soft state, as after a restart.
    let restarted = leader::Controller::new(cluster.raft(), fast_settings());
    let credentials = cluster.storage_credentials(1);
    let channel = cluster.serve_again(restarted, &credentials).await;
    node.meta = v1::metadata_service_client::MetadataServiceClient::new(channel);
    let after = node.heartbeat().await;
    assert_eq!(after.leader_term, before.leader_term);
    assert_ne!(after.leader_incarnation, before.leader_incarnation);
    cluster.stop().await;
}

#[tokio::test]
async fn ids_only_report_does_not_revive_lost_replica() {
    let settings = LeaderSettings {
        orphan_grace: Duration::from_secs(60),
        ..fast_settings()
    };
    let cluster = TestCluster::start(settings).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    let replica_nodes: Vec<u32> = nodes.0.iter().map(|node| node.id).collect();
    let file = client.create("f").await;
    let chunk = ChunkId::derive(file, 0, 0);
    nodes
        .0
        .iter_mut()
        .for_each(|node| node.removed.push(id_bytes(chunk.as_bytes())));
    nodes.heartbeat_round(&[]).await;
    let node = &mut nodes.0[2];
    node.incarnation += 1;
    node.register().await;
    node.stored.insert(chunk);
    assert!(
        node.heartbeat()
            .await
            .full_report
            .expect("a chunk report is requested immediately")
            .ids_only
    );
    let next = node
        .heartbeat()
        .await
        .full_report
        .expect("a full report follows the ids-only report");
    assert!(!next.ids_only);
    client
        .try_commit(file, chunk, &replica_nodes)
        .await
        .expect_err("an ids-only report does not prove that the replica is readable");
    node.heartbeat().await;
    client.commit(file, chunk, &replica_nodes).await;
    cluster.stop().await;
}
