//! Fsck while the cluster changes.

use dfs_client::fsck::{Fsck, FsckEvent, FsckTarget};

use crate::{CHUNK, Cluster, eventually, pattern, put};

#[tokio::test]
async fn fsck_finds_replicas_on_node_that_joins_during_check() {
    let mut cluster = Cluster::start(1, 2).await;
    let dfs = cluster.connect().await;
    let check = Fsck::new(&dfs, false).await.expect("begins");
    cluster.nodes.add_storage().await;
    let ino = put(&dfs, "f", &pattern(8 * CHUNK, 1)).await.ino();
    eventually("every node has every chunk", || {
        let layout = cluster.state(|state| state.layout(ino, 0, 8)).expect("exists").layout;
        layout.chunks.iter().all(|chunk| chunk.replicas.len() == 3)
    })
    .await;
    let target = FsckTarget { path: b"f".to_vec(), ino };
    let mut findings = 0;
    let count = |event: FsckEvent<'_>| findings += usize::from(matches!(event, FsckEvent::Finding(..)));
    check.check(&[target], count).await.expect("checks");
    assert_eq!(findings, 0);
    assert_eq!(cluster.meta().calls("ReportCorruption"), 0);
    assert!(cluster.storage.iter().all(|node| node.calls("StatChunks") > 0));
}
