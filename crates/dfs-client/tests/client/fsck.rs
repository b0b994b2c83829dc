//! Fsck while the cluster changes.

use dfs_admin_client::fsck::{ChunkFinding, Fsck, FsckEvent, FsckStats, FsckTarget};
use dfs_client::ClusterFile;
use dfs_storage::engine::inspect;
use dfs_test_wait::wait_until;

use crate::{CHUNK, Cluster, commit, copy::block_on, create, pattern, put};

/// Checks `file`. `after_listing` runs once its first layout page has been fetched.
async fn check(
    fsck: &Fsck,
    file: &ClusterFile,
    after_listing: impl FnOnce(),
) -> (FsckStats, Vec<ChunkFinding>) {
    let target = FsckTarget {
        path: b"f".to_vec(),
        ino: file.ino(),
    };
    let mut after_listing = Some(after_listing);
    let mut total = FsckStats::default();
    let mut findings = Vec::new();
    let on_event = |event: FsckEvent<'_>| match event {
        FsckEvent::Progress(stats) => {
            total.files += stats.files;
            total.bytes += stats.bytes;
            if let Some(action) = after_listing.take() {
                action();
            }
        }
        FsckEvent::Finding(_, finding) => findings.push(finding),
    };
    fsck.check(&[target], on_event).await.expect("checks");
    (total, findings)
}

#[tokio::test(flavor = "multi_thread")]
async fn chunks_deleted_during_the_check_are_not_findings() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect_admin().await;
    let file = put(&dfs, "f", &pattern(3 * CHUNK, 1)).await;
    wait_until("all replicas exist", || cluster.replica_count() == 9).await;
    let fsck = Fsck::new(&dfs, true).await.expect("begins");
    let delete_chunks = async {
        file.truncate(0).await.expect("truncated");
        commit(&file).await;
        wait_until("the chunks are deleted", || cluster.replica_count() == 0).await;
    };
    let (stats, findings) = check(&fsck, &file, || block_on(delete_chunks)).await;
    assert_eq!((stats.bytes, findings), (3 * CHUNK as u64, vec![]));
    assert_eq!(cluster.meta().calls("ReportCorruption"), 0);
}

#[tokio::test]
async fn corrupt_replica_is_found_beyond_the_first_layout_page() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect_admin().await;
    let file = create(&dfs, "f").await;
    for extent in 0..5000 {
        file.write_at(2 * extent, b"x").await.expect("written");
    }
    commit(&file).await;
    let offset = 1 << 40;
    file.write_at(offset, b"last").await.expect("written");
    commit(&file).await;
    let (_, layout, _) = dfs.layout(file.ino(), offset, 1).await.expect("layout");
    let chunk = layout.chunks[0].id;
    let find_replica = || {
        let replicas = inspect::replicas(&cluster.nodes.storage_dir(0)).ok()?;
        replicas.into_iter().find(|replica| replica.id == chunk)
    };
    wait_until("the replica exists", || find_replica().is_some()).await;
    let replica = find_replica().expect("exists");
    let data = std::fs::File::options()
        .write(true)
        .open(replica.path)
        .expect("opens");
    std::os::unix::fs::FileExt::write_all_at(&data, b"!", replica.offset).expect("written");

    let fsck = Fsck::new(&dfs, true).await.expect("begins");
    let (stats, mut findings) = check(&fsck, &file, || {}).await;
    findings.retain(ChunkFinding::is_fault);
    assert_eq!((stats.files, findings.len()), (1, 1), "{findings:?}");
    assert_eq!((findings[0].offset, findings[0].chunk), (offset, chunk));
    assert_eq!(findings[0].corrupt.len(), 1);
}

#[tokio::test]
async fn fsck_finds_replicas_on_node_that_joins_during_check() {
    let mut cluster = Cluster::start(1, 2).await;
    let dfs = cluster.connect_admin().await;
    let check = Fsck::new(&dfs, false).await.expect("begins");
    cluster.nodes.add_storage().await;
    let ino = put(&dfs, "f", &pattern(8 * CHUNK, 1)).await.ino();
    wait_until("every node has every chunk", || {
        let layout = cluster
            .state(|state| state.namespace().layout(ino, 0, 8))
            .expect("exists")
            .layout;
        layout.chunks.iter().all(|chunk| chunk.replicas.len() == 3)
    })
    .await;
    let target = FsckTarget {
        path: b"f".to_vec(),
        ino,
    };
    let mut findings = 0;
    let count =
        |event: FsckEvent<'_>| findings += usize::from(matches!(event, FsckEvent::Finding(..)));
    check.check(&[target], count).await.expect("checks");
    assert_eq!(findings, 0);
    assert_eq!(cluster.meta().calls("ReportCorruption"), 0);
    assert!(
        cluster
            .storage
            .iter()
            .all(|node| node.calls("StatChunks") > 0)
    );
}
