//! Storage nodes that start without a chunk which a tenant has committed.

use dfs_fsm::{Command, FEATURE_VERSION_MAX, MetaState};
use dfs_types::{InodeId, NodeId, commit::NewLink, credential::AccessScope};

use super::*;
use crate::{
    service::tests::cluster::{commit, commit_results, mkdir},
    test_support::{append_chunks, new_file},
};

/// Starts a cluster in which a tenant has committed a chunk with replicas on the first two of three
/// nodes. No node has stored or reported it.
async fn start_with_claimed_chunk() -> (TestCluster, FakeStorageNodes, ChunkId) {
    let cluster = TestCluster::start_with_all_features(fast_settings()).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    let is_upgraded =
        |state: &MetaState| state.cluster().header().feature_version == FEATURE_VERSION_MAX;
    nodes
        .until(&cluster, &[], |_| cluster.raft().read_local(is_upgraded))
        .await;
    for node in &mut nodes.0 {
        node.seen = node.heartbeat().await.position;
        node.ignores_repair_jobs = true;
    }
    let mut admin = TestClient::open(&cluster, 1).await;
    let created = admin.mutate(mkdir("tenant")).await.expect("creates");
    let home = InodeId(created.attr.expect("present").ino);
    let credentials = cluster.client_credentials(AccessScope {
        path: "/tenant".parse().expect("valid"),
        ..AccessScope::default()
    });
    let mut tenant = TestClient::open_as(&cluster, &credentials, 2).await;
    let ino = tenant.allocate_inode().await;
    let chunk = ChunkId::derive(UploadId::generate(ino), 0, 0);
    let file = new_file(ino, home, b"f", NewLink::Exclusive);
    let file = append_chunks(file, &[chunk], &[nodes.0[0].id, nodes.0[1].id]);
    let response = tenant.mutate(commit(&[file])).await.expect("commits");
    assert_eq!(commit_results(&response), [Ok(ino)]);
    (cluster, nodes, chunk)
}

/// Restarts the first two nodes, which then report that they lack `chunk`.
async fn restart_without(cluster: &TestCluster, nodes: &mut FakeStorageNodes, chunk: ChunkId) {
    for node in &mut nodes.0[..2] {
        node.incarnation += 1;
        node.register().await;
        // The response to the first heartbeat asks for the list of chunks, and the second one
        // carries it.
        node.heartbeat().await;
        node.heartbeat().await;
    }
    let record = cluster.raft().read_local(|state| state.chunks().get(chunk));
    assert!(record.expect("is committed").replicas.is_empty());
}

fn fenced_nodes(cluster: &TestCluster) -> usize {
    cluster.raft().read_local(|state| {
        let nodes = state.cluster().nodes().iter();
        nodes.filter(|node| node.is_fenced).count()
    })
}

#[tokio::test]
async fn chunk_that_no_node_has_reported_neither_causes_nor_keeps_a_fence() {
    let (cluster, mut nodes, chunk) = start_with_claimed_chunk().await;
    restart_without(&cluster, &mut nodes, chunk).await;
    assert_eq!(fenced_nodes(&cluster), 0);

    let fence = v1::LogAdminister::new(NodeId(nodes.0[2].id), Action::Fence);
    let fenced = cluster.controller().apply(Command::Administer(fence)).await;
    fenced.expect("fences");
    nodes
        .until(&cluster, &[], |_| fenced_nodes(&cluster) == 0)
        .await;
    cluster.stop().await;
}

#[tokio::test]
async fn loss_of_a_chunk_that_a_node_has_reported_causes_a_fence() {
    let (cluster, mut nodes, chunk) = start_with_claimed_chunk().await;
    nodes.0[0].added.push(FakeStorageNode::chunk_entry(&chunk));
    nodes.0[0].heartbeat().await;
    restart_without(&cluster, &mut nodes, chunk).await;
    assert_eq!(fenced_nodes(&cluster), 2);
    cluster.stop().await;
}
