//! Copies that are lost with a disk, or before their file is published.

use super::*;
use crate::{leader, rpc::Service};

fn failure() -> v1::DiskEvent {
    let failure = v1::DiskFailure {
        reason: "it is gone".into(),
        replicas: 1,
    };
    let what = Some(v1::disk_notice::Kind::Failed(failure));
    v1::DiskEvent {
        disk_id: vec![3; 16].into(),
        disk: "/disk-3".into(),
        kind: what,
    }
}

#[tokio::test]
async fn copies_that_were_lost_with_a_disk_are_found_by_name_and_count_as_a_problem_until_then() {
    let cluster = Cluster::start(quick()).await;
    let mut client = Client::open(&cluster, 1).await;
    let mut nodes = Nodes::start(&cluster, 3).await;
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
    node.held.clear();
    node.notices.push(failure());
    let asked = node.beat().await.full_report.expect("at once");
    assert!(asked.ids_only && asked.after.is_empty());
    assert_eq!(counts(cluster.status().await), [false, false, true]);
    node.beat().await;
    let status = cluster.status().await;
    assert_eq!(status.chunks.expect("told").under_replicated, 1);
    assert_eq!(counts(status), [false; 3]);
    cluster.stop().await;
}

impl Nodes {
    /// Runs rounds until the node at `index` has got a copy of `chunk`.
    async fn until_copied(&mut self, index: usize, chunk: ChunkId) {
        for _ in 0..300 {
            if self.0[index].held.contains(&chunk) {
                return;
            }
            self.round(&[]).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("nothing is copied to node {index}");
    }
}

/// A file is published with copies on all nodes, although the third one has lost its copy before, as `lose` says.
async fn lost_before_publication(lose: impl FnOnce(&mut Storage, ChunkId)) {
    let cluster = Cluster::start(quick()).await;
    let mut client = Client::open(&cluster, 1).await;
    let mut nodes = Nodes::start(&cluster, 3).await;
    let file = client.create("f").await;
    let chunk = ChunkId::derive(file, 0, 0);
    for node in nodes.0.iter_mut().take(2) {
        node.held.insert(chunk);
    }
    lose(&mut nodes.0[2], chunk);
    // Its inventory lacks nothing that is recorded.
    for _ in 0..10 {
        nodes.round(&[]).await;
    }
    let holders: Vec<u32> = nodes.0.iter().map(|node| node.id).collect();
    client.commit(file, chunk, &holders).await;
    nodes.until_copied(2, chunk).await;
    nodes.until(&cluster, &[], full(1)).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_copy_that_went_with_its_disk_before_its_file_was_published_is_replaced() {
    lost_before_publication(|node, _| node.notices.push(failure())).await;
}

#[tokio::test]
async fn so_is_one_whose_disk_failed_under_an_earlier_leader() {
    // That one has received the notice, and it is not repeated.
    lost_before_publication(|node, _| node.has_failed = true).await;
}

#[tokio::test]
async fn so_is_one_that_its_node_has_missed_before_its_file_was_published() {
    lost_before_publication(|node, chunk| node.removed.push(id_bytes(chunk.as_bytes()))).await;
}

#[tokio::test]
async fn so_is_one_that_was_bad_before_its_file_was_published() {
    lost_before_publication(|node, chunk| {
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
async fn a_file_is_not_published_while_every_copy_of_a_chunk_is_lost() {
    let cluster = Cluster::start(quick()).await;
    let mut client = Client::open(&cluster, 1).await;
    let mut nodes = Nodes::start(&cluster, 3).await;
    let holders: Vec<u32> = nodes.0.iter().map(|node| node.id).collect();
    let file = client.create("f").await;
    let other = client.create("g").await;
    let chunk = ChunkId::derive(file, 0, 0);
    let other_chunk = ChunkId::derive(other, 0, 0);
    for node in &mut nodes.0 {
        node.removed.push(id_bytes(chunk.as_bytes()));
        node.held.insert(other_chunk);
    }
    nodes.0[0].held.clear();
    nodes.0[0].removed.push(id_bytes(other_chunk.as_bytes()));
    nodes.round(&[]).await;
    client.commit(other, other_chunk, &holders).await;
    let error = client
        .try_commit(file, chunk, &holders)
        .await
        .expect_err("nothing is left of it");
    assert_eq!(error.code, ErrorCode::NotEnoughNodes, "{error}");
    assert!(error.message.contains(&chunk.to_string()), "{error}");
    let mut reader = Client::open(&cluster, 2).await;
    assert_eq!(reader.lookup("f").await, Err(ErrorCode::NotFound));

    // One of the copies can be read again, which the leader learns when it asks.
    let third = client.create("h").await;
    let third_chunk = ChunkId::derive(third, 0, 0);
    for node in &mut nodes.0 {
        node.removed.push(id_bytes(third_chunk.as_bytes()));
    }
    nodes.round(&[]).await;
    nodes.0[2].held.insert(third_chunk);
    client
        .try_commit(third, third_chunk, &holders)
        .await
        .expect_err("the leader does not know it yet");
    nodes.round(&[]).await;
    nodes.round(&[]).await;
    client.commit(third, third_chunk, &holders).await;
    nodes.until_copied(1, third_chunk).await;

    // One of the disks is back, and its copy with it.
    let node = &mut nodes.0[1];
    let what = Some(v1::disk_notice::Kind::Recovered(v1::DiskRecovery {}));
    node.notices.push(v1::DiskEvent { kind: what, ..failure() });
    node.held.insert(chunk);
    node.beat().await;
    client.commit(file, chunk, &holders).await;
    nodes.until_copied(0, chunk).await;
    nodes.until_copied(2, chunk).await;
    nodes.until_copied(0, other_chunk).await;
    nodes.until(&cluster, &[], full(3)).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_disk_that_is_back_does_not_bring_back_what_is_reported_as_lost_with_its_return() {
    let cluster = Cluster::start(quick()).await;
    let mut client = Client::open(&cluster, 1).await;
    let mut nodes = Nodes::start(&cluster, 3).await;
    let holders: Vec<u32> = nodes.0.iter().map(|node| node.id).collect();
    for (name, is_bad) in [("missing", false), ("bad", true)] {
        let file = client.create(name).await;
        let chunk = ChunkId::derive(file, 0, 0);
        let id = id_bytes(chunk.as_bytes());
        nodes
            .0
            .iter_mut()
            .for_each(|node| node.removed.push(id.clone()));
        nodes.round(&[]).await;
        let node = &mut nodes.0[1];
        let what = Some(v1::disk_notice::Kind::Recovered(v1::DiskRecovery {}));
        // Each return is news.
        node.notices.push(v1::DiskEvent {
            kind: what,
            disk: name.into(),
            ..failure()
        });
        if is_bad {
            node.quarantined.push(v1::QuarantinedReplica {
                chunk_id: id,
                disk: name.into(),
                ..Default::default()
            });
        } else {
            node.removed.push(id);
        }
        node.beat().await;
        let error = client
            .try_commit(file, chunk, &holders)
            .await
            .expect_err("nothing is left of it");
        assert_eq!(error.code, ErrorCode::NotEnoughNodes, "{error}");
    }
    cluster.stop().await;
}

#[tokio::test]
async fn a_node_that_restarts_has_lost_what_it_had_lost_before() {
    // The copy on the repaired disk belongs to no file until the commit.
    let settings = LeaderSettings {
        orphan_grace: Duration::from_secs(60),
        ..quick()
    };
    let cluster = Cluster::start(settings).await;
    let mut client = Client::open(&cluster, 1).await;
    let mut nodes = Nodes::start(&cluster, 3).await;
    let holders: Vec<u32> = nodes.0.iter().map(|node| node.id).collect();
    let file = client.create("f").await;
    let other = client.create("g").await;
    let chunk = ChunkId::derive(file, 0, 0);
    let other_chunk = ChunkId::derive(other, 0, 0);
    nodes.0[0].held.insert(chunk);
    nodes.0[1].held.insert(chunk);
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
    nodes.round(&[]).await;
    let node = &mut nodes.0[2];
    node.incarnation += 1;
    node.register().await;
    // Its disk was repaired meanwhile.
    node.held.insert(other_chunk);
    for _ in 0..10 {
        nodes.round(&[]).await;
    }
    client.commit(file, chunk, &holders).await;
    client.commit(other, other_chunk, &holders).await;
    nodes.until_copied(2, chunk).await;
    nodes.until_copied(0, other_chunk).await;
    nodes.until_copied(1, other_chunk).await;
    nodes.until(&cluster, &[], full(2)).await;
    cluster.stop().await;
}

#[tokio::test]
async fn nodes_are_asked_again_only_for_chunks_of_which_every_copy_is_lost() {
    let cluster = Cluster::start(quick()).await;
    let mut client = Client::open(&cluster, 1).await;
    let mut nodes = Nodes::start(&cluster, 3).await;
    let holders: Vec<u32> = nodes.0.iter().map(|node| node.id).collect();
    let file = client.create("f").await;
    let [gone, left] = [0, 1].map(|n| ChunkId::derive(file, n, 0));
    nodes
        .0
        .iter_mut()
        .for_each(|node| node.removed.push(id_bytes(gone.as_bytes())));
    nodes.0[0].removed.push(id_bytes(left.as_bytes()));
    nodes.round(&[]).await;
    client
        .publish(file, &[gone, left], &holders, true)
        .await
        .expect_err("nothing is left of the first one");
    assert_eq!(nodes.0[0].beat().await.verify, [id_bytes(gone.as_bytes())]);
    cluster.stop().await;
}

#[tokio::test]
async fn a_leader_that_was_restarted_in_its_term_has_another_number() {
    let cluster = Cluster::start(quick()).await;
    let mut node = Storage::start(&cluster, 1).await;
    let before = node.beat().await;
    let again = node.beat().await;
    assert_eq!(before.leader_incarnation, again.leader_incarnation);
    // This one leads in the same term, and knows as little as after a restart.
    let restarted = Service::new(
        cluster.raft(),
        leader::Controller::new(cluster.raft(), quick()),
    );
    let beat = v1::HeartbeatRequest {
        node_id: node.id,
        incarnation: node.incarnation,
        ..Default::default()
    };
    let after = restarted.handle_heartbeat(beat).await.expect("answers");
    assert_eq!(after.leader_term, before.leader_term);
    assert_ne!(after.leader_incarnation, before.leader_incarnation);
    cluster.stop().await;
}

#[tokio::test]
async fn a_copy_that_cannot_be_read_does_not_count_because_its_name_is_there() {
    let settings = LeaderSettings {
        orphan_grace: Duration::from_secs(60),
        ..quick()
    };
    let cluster = Cluster::start(settings).await;
    let mut client = Client::open(&cluster, 1).await;
    let mut nodes = Nodes::start(&cluster, 3).await;
    let holders: Vec<u32> = nodes.0.iter().map(|node| node.id).collect();
    let file = client.create("f").await;
    let chunk = ChunkId::derive(file, 0, 0);
    nodes
        .0
        .iter_mut()
        .for_each(|node| node.removed.push(id_bytes(chunk.as_bytes())));
    nodes.round(&[]).await;
    let node = &mut nodes.0[2];
    node.incarnation += 1;
    node.register().await;
    node.held.insert(chunk);
    assert!(node.beat().await.full_report.expect("at once").ids_only);
    let next = node
        .beat()
        .await
        .full_report
        .expect("the names are followed by the footers");
    assert!(!next.ids_only);
    client
        .try_commit(file, chunk, &holders)
        .await
        .expect_err("nobody has read the copy");
    node.beat().await;
    client.commit(file, chunk, &holders).await;
    cluster.stop().await;
}
