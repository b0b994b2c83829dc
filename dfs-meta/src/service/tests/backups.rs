//! Retention of the content that a backup references.

use dfs_fsm::ChunkUsage;
use dfs_process::backup;
use dfs_proto::v1;
use dfs_types::{ChunkId, InodeId};

use super::cluster::{TestClient, TestCluster};
use crate::leader::LeaderSettings;

#[tokio::test]
async fn chunks_of_a_backup_are_held_and_repaired() {
    let cluster = TestCluster::start(LeaderSettings::default()).await;
    cluster.add_storage(3).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let file = client.create("log").await;
    let [old, new] = [1, 2].map(|n| ChunkId([n; ChunkId::LEN]));
    client
        .commit_chunks(file, &[old], &[1, 2])
        .await
        .expect("commits");

    let bytes = cluster.backup().await;
    backup::verify(&bytes[..]).expect("backup is valid");
    let mut source = &bytes[..];
    backup::skip_header(&mut source).expect("backup has a header");
    let saved = crate::test_support::read_records(source);
    let ino = saved
        .namespace()
        .lookup(InodeId::ROOT, b"log")
        .expect("file is in the backup")
        .ino;
    assert_eq!(
        saved
            .namespace()
            .extents(ino, 0)
            .next()
            .map(|extent| extent.chunk),
        Some(old)
    );

    client
        .commit_chunks(file, &[new], &[1, 2, 3])
        .await
        .expect("commits");
    let state = cluster.raft().read_local(Clone::clone);
    assert_eq!(
        state.chunks().get(old).map(|chunk| chunk.usage()),
        Some(ChunkUsage::Backup)
    );
    let leader = cluster.controller().leader().await.expect("leads");
    let report = leader.redundancy().report(&state).await.expect("scans");
    assert_eq!(Vec::from_iter(report.under_replicated(None)), [(2, old)]);

    assert_eq!(cluster.status().await.last_backup, None);
    let finish = v1::FinishBackupRequest { hold_s: 3600 };
    cluster
        .admin()
        .finish_backup(finish)
        .await
        .expect("is recorded");
    let status = cluster.status().await;
    assert_eq!(status.last_backup.map(|last| last.hold_s), Some(3600));
    let held = status.reclaimable.and_then(|space| space.backups);
    assert_eq!(held.map(|held| held.replicas), Some(2));
    drop(leader);
    cluster.stop().await;
}
