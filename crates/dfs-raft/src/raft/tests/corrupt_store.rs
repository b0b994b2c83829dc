//! A node with a corrupt store keeps its log, and rebuilds the store from that log or from a peer.

use std::fs;

use super::{
    group::{self, Group, TIMEOUT},
    sessions, write_snapshot,
};

/// Purges the log of a node up to the last entry that the node has applied.
pub(super) async fn purge_log(group: &Group, at: usize) {
    let handle = group.handle(at);
    let index = handle.clone_state().1;
    write_snapshot(handle).await;
    let raft = group.raft(at);
    raft.trigger().purge_log(index).await.unwrap();
    raft.wait(Some(TIMEOUT))
        .metrics(
            |now| now.purged.is_some_and(|id| id.index >= index),
            "purge",
        )
        .await
        .unwrap();
}

/// Overwrites the store of a stopped node, and returns the new content.
fn corrupt_store(group: &Group, at: usize) -> Vec<u8> {
    let garbage = vec![0xa5; 64 << 10];
    fs::write(group.path(at).join("store/state.redb"), &garbage).unwrap();
    garbage
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refilled_node_keeps_acknowledged_entries_and_needs_no_quorum() {
    let mut group = Group::start(3).await;
    group.open_session().await;
    let leader = group.leader().await;
    let behind = (leader + 1) % 3;
    let damaged = (leader + 2) % 3;
    let index = group.handle(leader).clone_state().1;
    for at in [damaged, behind] {
        group.applied(at, index).await;
    }
    purge_log(&group, damaged).await;
    let purged = group.handle(damaged).status().purged_index;
    group.applied(behind, purged).await;
    write_snapshot(group.handle(behind)).await;
    group.stop(behind).await;
    let session = group.open_session().await;
    group.stop(leader).await;
    group.stop(damaged).await;
    corrupt_store(&group, damaged);

    // Of the two running nodes, only the damaged one has the entry of the session.
    group.restart(damaged).await;
    group.restart(behind).await;
    group.open_session().await;
    let elected = group.handle(group.leader().await);
    assert!(elected.read_local(|state| state.cluster().session(session).is_some()));
    assert_eq!(
        elected.read_local(|state| state.cluster().sessions().iter().count()),
        3
    );
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sole_node_replays_a_complete_log_and_otherwise_needs_a_backup() {
    let mut group = Group::start(1).await;
    group.open_session().await;
    write_snapshot(group.handle(0)).await;
    group.stop(0).await;
    corrupt_store(&group, 0);
    group.restart(0).await;
    group.open_session().await;
    assert_eq!(sessions(&group, 0), 2);

    purge_log(&group, 0).await;
    group.stop(0).await;
    let garbage = corrupt_store(&group, 0);
    for _ in 0..2 {
        let started = group::start(group.settings(0)).await;
        let error = started.err().expect("the state is lost").to_string();
        assert!(error.contains("`dfs-meta restore`"), "{error}");
        let kept = fs::read(group.path(0).join("store/state.damaged")).unwrap();
        assert!(kept == garbage);
    }
}
