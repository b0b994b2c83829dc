//! Fsck while the cluster changes.

use dfs_client::{
    NewFile,
    fsck::{Fsck, FsckTarget},
};
use dfs_common::{InodeId, SetAttr};

use crate::{CHUNK, Cluster, pattern};

#[tokio::test]
async fn fsck_finds_replicas_on_node_that_joins_during_check() {
    let cluster = Cluster::start(1, 4).await;
    let dfs = cluster.connect().await;
    let newcomer = cluster.meta.state.lock().nodes.pop().expect("four nodes");
    let check = Fsck::new(&dfs, false).await.expect("begins");
    cluster.meta.state.lock().nodes.push(newcomer);
    let created = dfs
        .create(InodeId::ROOT, b"f", NewFile::default())
        .await
        .expect("created");
    let writer = dfs.open_new_writer(&created).await.expect("opens");
    writer
        .write_at(0, &pattern(8 * CHUNK as usize, 1))
        .await
        .expect("written");
    let ino = writer
        .commit_and_finish(SetAttr::default())
        .await
        .expect("committed")
        .ino;
    assert!(
        cluster
            .meta
            .chunks_of(ino.0)
            .iter()
            .any(|chunk| chunk.replicas.contains(&4))
    );
    let found = check
        .check(
            &[FsckTarget {
                path: b"f".to_vec(),
                ino,
            }],
            |_| (),
        )
        .await
        .expect("checks");
    assert!(
        found.is_empty() && cluster.meta.state.lock().reports.is_empty(),
        "{found:?}"
    );
}
