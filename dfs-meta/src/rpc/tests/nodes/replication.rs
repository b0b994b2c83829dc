//! Changes of the number of copies.

use super::*;

async fn set(cluster: &Cluster, replication: u32) -> v1::SetReplicationResponse {
    let request = v1::SetReplicationRequest {
        replication,
        ..Default::default()
    };
    cluster
        .admin()
        .set_replication(request)
        .await
        .expect("is possible")
        .into_inner()
}

#[tokio::test]
async fn a_surplus_copy_that_is_wanted_again_is_not_deleted() {
    let cluster = Cluster::start(quick()).await;
    let mut client = Client::open(&cluster, 1).await;
    let mut nodes = Nodes::start(&cluster, 3).await;
    let (_, chunk) = nodes.store(&mut client, "f", 3).await;
    set(&cluster, 2).await;
    // The newest node loses its copy, but is not told yet.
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
        .read_local(|state| state.chunk(chunk).map(|chunk| chunk.replicas.len()));
    assert_eq!(recorded, Some(2));
    set(&cluster, 3).await;
    nodes.round(&[]).await;
    assert!(
        nodes.0[2].held.contains(&chunk),
        "it is the third copy again"
    );
    cluster.stop().await;
}

#[tokio::test]
async fn placements_come_with_the_write_quorum_that_they_were_made_for() {
    let cluster = Cluster::start(quick()).await;
    let mut client = Client::open(&cluster, 1).await;
    let _nodes = Nodes::start(&cluster, 3).await;
    for (replication, write_quorum) in [(1, 1), (3, 2)] {
        let answer = set(&cluster, replication).await;
        assert_eq!(
            (answer.replication, answer.write_quorum),
            (replication, write_quorum)
        );
        let ask = v1::AllocateChunksRequest {
            session_id: client.session,
            count: 1,
            ..Default::default()
        };
        let answer = client
            .meta
            .allocate_chunks(ask)
            .await
            .expect("there is room")
            .into_inner();
        assert_eq!(
            (answer.placements[0].nodes.len(), answer.write_quorum),
            (replication as usize, write_quorum)
        );
    }
    cluster.stop().await;
}

#[tokio::test]
async fn surplus_copies_are_kept_until_a_restore_is_finished() {
    let cluster = Cluster::start(quick()).await;
    let mut client = Client::open(&cluster, 1).await;
    let mut nodes = Nodes::start(&cluster, 3).await;
    set(&cluster, 2).await;
    let (_, chunk) = nodes.store(&mut client, "f", 2).await;
    let temp = tempfile::tempdir().expect("a temporary directory");
    let backup = temp.path().join("backup");
    std::fs::write(&backup, cluster.backup().await).expect("can be written");
    cluster.stop().await;

    // The number of copies was raised after the backup, and the third copy was made.
    let cluster = Cluster::start_from(Some(&backup), quick()).await;
    for node in &mut nodes.0 {
        node.held.insert(chunk);
        node.meta = cluster.meta();
        node.register().await;
    }
    let surplus = |count| {
        move |status: &v1::ClusterStatusResponse| {
            status
                .repair
                .is_some_and(|repair| repair.over_replicated == count)
        }
    };
    nodes.until(&cluster, &[], surplus(1)).await;
    for _ in 0..30 {
        nodes.round(&[]).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(
        nodes.0.iter().map(|node| node.asked).sum::<usize>(),
        0,
        "nobody has looked at the restored tree yet"
    );
    cluster
        .admin()
        .finish_restore(v1::FinishRestoreRequest::default())
        .await
        .expect("is finished");
    nodes.until(&cluster, &[], surplus(0)).await;
    cluster.stop().await;
}
