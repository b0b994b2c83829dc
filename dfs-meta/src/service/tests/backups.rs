//! Retention of the versions that a backup references.

use dfs_common::{ChunkId, InodeId};
use dfs_daemon::backup;
use dfs_fsm::{Command, MetaState};

use super::cluster::{TestClient, TestCluster};
use crate::leader::LeaderSettings;

#[tokio::test]
async fn backed_up_version_of_open_file_goes_to_trash() {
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
    for n in 1..=2 {
        client
            .commit_chunks(file, &[ChunkId([n; 32])], &[1, 2], false)
            .await
            .expect("commits");
    }

    let bytes = cluster.backup().await;
    backup::verify(&bytes[..]).expect("backup is valid");
    let mut source = &bytes[..];
    backup::skip_header(&mut source).expect("backup has a header");
    let saved = MetaState::read_snapshot(&mut source).expect("backup contains a snapshot");

    client
        .commit_chunks(file, &[ChunkId([3; 32])], &[1, 2], false)
        .await
        .expect("commits");
    let version = saved
        .lookup(None, InodeId::ROOT, b"log")
        .expect("file is in the backup")
        .file_id
        .expect("file has a committed version");
    assert!(
        raft.read_local(|state| state.trashed(version).is_some()),
        "the backed-up version must be in the trash"
    );
    cluster.stop().await;
}
