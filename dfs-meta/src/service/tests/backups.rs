//! Retention of the content that a backup references.

use dfs_common::{ChunkId, InodeId};
use dfs_daemon::backup;
use dfs_fsm::Command;

use super::cluster::{TestClient, TestCluster};
use crate::leader::LeaderSettings;

#[tokio::test]
async fn backed_up_content_of_rewritten_file_goes_to_trash() {
    let cluster = TestCluster::start(LeaderSettings::default()).await;
    let raft = cluster.raft();
    cluster.add_storage(3).await;
    let keep = Command::SetTrashRetention {
        retention_ns: i64::MAX,
    };
    raft.propose(keep)
        .await
        .expect("command is committed")
        .expect("retention is set");
    let mut client = TestClient::open(&cluster, 1).await;
    let file = client.create("log").await;
    // More short-lived entries than the trash keeps for one path.
    for n in 1..=20 {
        client
            .commit_chunks(file, &[ChunkId([n; ChunkId::LEN])], &[1, 2])
            .await
            .expect("commits");
    }

    let bytes = cluster.backup().await;
    backup::verify(&bytes[..]).expect("backup is valid");
    let mut source = &bytes[..];
    backup::skip_header(&mut source).expect("backup has a header");
    let saved = crate::test_support::read_records(source);

    client
        .commit_chunks(file, &[ChunkId([21; ChunkId::LEN])], &[1, 2])
        .await
        .expect("commits");
    let ino = saved
        .lookup(InodeId::ROOT, b"log")
        .expect("file is in the backup")
        .ino;
    let chunk = saved.extents(ino, 0).next().expect("not empty").chunk;
    assert!(
        raft.read_local(|state| state
            .chunk(chunk)
            .is_some_and(|record| record.usage() == dfs_fsm::ChunkUsage::Trash)),
        "the backed-up content must be in the trash"
    );
    cluster.stop().await;
}
