//! A damaged old log entry must not stop a node.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
};

use futures::FutureExt as _;

use super::{group::Group, sessions};

const MARKER: &str = "the entry that is damaged";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_unreadable_entry_sends_a_snapshot_and_restarts() {
    let mut group = Group::start(3).await;
    group.open_session().await;
    group.stop(2).await;
    group.open_session_with(MARKER).await;
    // The leader first probes the middle of its log, possibly with a request that it has read
    // before the damage. That request must not contain the entry.
    for _ in 0..45 {
        group.open_session().await;
    }
    // A restart empties the cache of recent entries.
    for at in 0..2 {
        group.stop(at).await;
    }
    for at in 0..2 {
        group.restart(at).await;
    }
    group.open_session().await;
    let target = group.acknowledged_index().await;
    for at in 0..2 {
        group.applied(at, target).await;
        let path = group.path(at).join("raft/journal-0000000001");
        let offset = fs::read(&path)
            .unwrap()
            .windows(MARKER.len())
            .position(|bytes| bytes == MARKER.as_bytes())
            .expect("the entry is in the log");
        let file = File::options().write(true).open(&path).unwrap();
        file.write_all_at(b"!", offset as u64).unwrap();
    }

    group.restart(2).await;
    group.applied(2, target).await;
    assert_eq!(sessions(&group, 2), 48);
    for node in group.nodes.iter().flatten() {
        assert!(node.node.failed().now_or_never().is_none());
    }

    // The damaged bytes are still on disk.
    let healed = (0..2)
        .find(|at| group.node(*at).log().unreadable_index().is_some())
        .expect("the leader has read the entry");
    group.stop(healed).await;
    group.restart(healed).await;
    group.open_session().await;
    let target = group.acknowledged_index().await;
    group.applied(healed, target).await;
    assert_eq!(sessions(&group, healed), 49);
    group.end().await;
}
