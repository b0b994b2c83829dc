//! A backup, and what happens to the content that it refers to.

use dfs_common::{ChunkId, InodeId};
use dfs_daemon::backup;

use super::cluster::{Client, Cluster};
use crate::{
    leader::LeaderSettings,
    fsm::{Command, State},
};

#[tokio::test]
async fn what_an_open_file_contains_in_a_backup_is_kept_in_the_trash() {
    let cluster = Cluster::start(LeaderSettings::default()).await;
    let raft = cluster.raft();
    cluster.add_storage(3).await;
    let keep = Command::SetTrashRetention {
        retention_ns: i64::MAX,
    };
    raft.propose(keep)
        .await
        .expect("is applied")
        .expect("is set");
    let mut client = Client::open(&cluster, 1).await;
    let file = client.create("log").await;
    for n in 1..=2 {
        client
            .publish(file, &[ChunkId([n; 32])], &[1, 2], false)
            .await
            .expect("publishes");
    }

    let bytes = cluster.backup().await;
    backup::verify(&bytes[..]).expect("is whole");
    let mut source = &bytes[..];
    backup::skip_header(&mut source).expect("has a head");
    let saved = State::read_snapshot(&mut source).expect("has a state");

    client
        .publish(file, &[ChunkId([3; 32])], &[1, 2], false)
        .await
        .expect("publishes");
    let version = saved
        .lookup(None, InodeId::ROOT, b"log")
        .expect("is in the backup")
        .file_id
        .expect("has content");
    assert!(
        raft.read_local(|state| state.trashed(version).is_some()),
        "its chunks are deleted"
    );
    cluster.stop().await;
}
