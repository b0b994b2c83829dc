//! Changes to the replication factor.

use super::*;

async fn set(cluster: &TestCluster, replication: u32) -> v1::SetReplicationResponse {
    let request = v1::SetReplicationRequest {
        replication,
        ..Default::default()
    };
    cluster
        .admin()
        .set_replication(request)
        .await
        .expect("replication factor is accepted")
        .into_inner()
}

#[tokio::test]
async fn raising_replication_cancels_pending_trim() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    let (_, chunk) = nodes.store(&mut client, "f", 3).await;
    set(&cluster, 2).await;
    // The newest node's replica is scheduled for deletion, but the command is not delivered yet.
    let third = nodes.0[2].id;
    nodes
        .until(&cluster, &[third], |status| {
            status
                .repair
                .is_some_and(|repair| repair.over_replicated == 0)
        })
        .await;
    let recorded = cluster
        .raft()
        .read_local(|state| state.chunks().get(chunk).map(|chunk| chunk.replicas.len()));
    assert_eq!(recorded, Some(2));
    set(&cluster, 3).await;
    nodes.heartbeat_round(&[]).await;
    assert!(
        nodes.0[2].stored.contains(&chunk),
        "the third replica is needed again and must not be deleted"
    );
    cluster.stop().await;
}

#[tokio::test]
async fn placements_carry_their_write_quorum() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let _nodes = FakeStorageNodes::start(&cluster, 3).await;
    for (replication, write_quorum) in [(1, 1), (3, 2)] {
        let response = set(&cluster, replication).await;
        assert_eq!(
            (response.replication, response.write_quorum),
            (replication, write_quorum)
        );
        let request = v1::AllocateChunksRequest {
            session_id: client.session,
            count: 1,
            ..Default::default()
        };
        let response = client
            .meta
            .allocate_chunks(request)
            .await
            .expect("placement is allocated")
            .into_inner();
        assert_eq!(
            (response.placements[0].nodes.len(), response.write_quorum),
            (replication as usize, write_quorum)
        );
    }
    cluster.stop().await;
}

#[tokio::test]
async fn excess_replicas_are_kept_until_restore_finishes() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    set(&cluster, 2).await;
    let (_, chunk) = nodes.store(&mut client, "f", 2).await;
    let temp = tempfile::tempdir().expect("a temporary directory");
    let backup = temp.path().join("backup");
    std::fs::write(&backup, cluster.backup().await).expect("backup file is written");
    cluster.stop().await;

    // The replication factor was raised after the backup, and the third replica was created.
    let cluster = TestCluster::start_from(Some(&backup), fast_settings()).await;
    for node in &mut nodes.0 {
        node.stored.insert(chunk);
        node.meta = cluster.storage(node.number);
        node.register().await;
    }
    let over_replicated_is = |count| {
        move |status: &v1::ClusterStatusResponse| {
            status
                .repair
                .is_some_and(|repair| repair.over_replicated == count)
        }
    };
    nodes.until(&cluster, &[], over_replicated_is(1)).await;
    for _ in 0..30 {
        nodes.heartbeat_round(&[]).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(
        nodes
            .0
            .iter()
            .map(|node| node.verify_commands)
            .sum::<usize>(),
        0,
        "the restore is not finished yet"
    );
    cluster
        .admin()
        .finish_restore(v1::FinishRestoreRequest::default())
        .await
        .expect("restore finishes");
    nodes.until(&cluster, &[], over_replicated_is(0)).await;
    cluster.stop().await;
}
