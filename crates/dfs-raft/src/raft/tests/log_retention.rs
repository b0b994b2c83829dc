//! The leader keeps its log for a follower that is behind, within its limits.

use std::sync::Arc;

use dfs_test_wait::wait_until;

use super::{
    corrupt_store::purge_log,
    group::{Group, TIMEOUT, long_elections},
    sessions, short_log,
};
use crate::raft::{log::compaction::ENTRY_MEMORY_BYTES, transport::peer::Peer};

const SNAPSHOT_THRESHOLD: u64 = 10;
/// Far more entries than [`short_log`] retains.
const LOAD_ENTRIES: u64 = 100;

/// A group of three with one follower that is to fall behind.
struct Fixture {
    group: Group,
    leader: usize,
    follower: usize,
    /// The follower as the leader sees it.
    peer: Arc<Peer>,
}

impl Fixture {
    /// Starts a group whose leader has memory for `entries_max` entries.
    async fn start(entries_max: u64) -> Self {
        let group = Group::start_with(3, |settings| {
            short_log(settings, SNAPSHOT_THRESHOLD);
            // A leader that loses its quorum aborts its snapshot transfers, and a former leader
            // keeps no entries for followers.
            long_elections(settings);
            settings.log_retention.memory_bytes = entries_max * ENTRY_MEMORY_BYTES;
        })
        .await;
        let leader = group.leader().await;
        let follower = (leader + 1) % 3;
        let id = group.settings[follower].me.raft_id;
        let peer = group.node(leader).peers().find(id).expect("a member");
        Self {
            group,
            leader,
            follower,
            peer,
        }
    }

    /// Appends entries, and waits until a snapshot of the leader covers most of them.
    async fn apply_load(&self) {
        for _ in 0..LOAD_ENTRIES {
            self.group.open_session().await;
        }
        let covered = self.group.acknowledged_index().await - SNAPSHOT_THRESHOLD;
        wait_until("the leader writes a snapshot", || {
            self.group.handle(self.leader).status().snapshot_index >= covered
        })
        .await;
    }

    fn purged_index(&self) -> u64 {
        self.group.handle(self.leader).status().purged_index
    }

    /// Blocks until the leader's Raft reports that it has purged entries after `kept`.
    async fn await_purge_after(&self, kept: u64) {
        let raft = self.group.raft(self.leader);
        raft.wait(Some(TIMEOUT))
            .metrics(|now| now.purged.is_some_and(|id| id.index > kept), "purge")
            .await
            .unwrap();
    }

    /// Cuts the follower off, and purges an entry that it lacks.
    async fn fall_behind_the_log(&mut self) {
        self.group.close_listener(self.follower).await;
        self.group.open_session().await;
        purge_log(&self.group, self.leader).await;
    }

    /// Waits until the follower has received a snapshot that it cannot install yet, and returns the
    /// index of that snapshot.
    async fn received_snapshot(&self) -> u64 {
        let path = self.group.path(self.follower).join("store/state.received");
        wait_until("the follower receives a snapshot", || path.exists()).await;
        self.peer.snapshots().index.expect("the leader has sent it")
    }

    /// Waits until the follower has caught up, and the leader has purged the entries after `kept`.
    async fn catch_up(&self, kept: u64) {
        let index = self.group.acknowledged_index().await;
        self.group.applied(self.follower, index).await;
        assert_eq!(
            sessions(&self.group, self.follower),
            sessions(&self.group, self.leader)
        );
        self.await_purge_after(kept).await;
    }

    fn log_overruns(&self) -> u64 {
        self.group.handle(self.leader).members()[self.follower].log_overruns
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_reboot_needs_no_snapshot() {
    let mut fixture = Fixture::start(10 * LOAD_ENTRIES).await;
    fixture.group.stop(fixture.follower).await;
    let stopped_at = fixture
        .group
        .node(fixture.leader)
        .log()
        .last_index()
        .unwrap();
    fixture.apply_load().await;
    assert!(fixture.purged_index() <= stopped_at);

    fixture.group.restart(fixture.follower).await;
    fixture.catch_up(stopped_at).await;
    assert_eq!(fixture.peer.snapshots().index, None);
    fixture.group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_transfer_under_load_is_not_repeated() {
    let mut fixture = Fixture::start(10 * LOAD_ENTRIES).await;
    fixture.fall_behind_the_log().await;
    let store = fixture.group.node(fixture.follower).state_machine().clone();
    let installation = store.lock_file().await;
    fixture.group.reopen_listener(fixture.follower).await;
    let sent = fixture.received_snapshot().await;
    fixture.apply_load().await;
    assert!(fixture.purged_index() <= sent);
    assert_eq!(fixture.log_overruns(), 0);

    drop(installation);
    fixture.catch_up(sent).await;
    assert_eq!(fixture.peer.snapshots().index, Some(sent));
    fixture.group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_repeats_and_is_reported_while_the_load_exceeds_the_limit() {
    let mut fixture = Fixture::start(LOAD_ENTRIES / 2).await;
    fixture.fall_behind_the_log().await;
    let store = fixture.group.node(fixture.follower).state_machine().clone();
    let mut installation = store.lock_file().await;
    fixture.group.reopen_listener(fixture.follower).await;
    let mut sent = 0;
    for round in 1..=2 {
        let previous = std::mem::replace(&mut sent, fixture.received_snapshot().await);
        assert!(sent > previous);
        fixture.apply_load().await;
        fixture.await_purge_after(sent).await;
        assert!(fixture.log_overruns() >= round);
        // The lock is fair, so the snapshot that has been waiting is installed in between.
        drop(installation);
        installation = store.lock_file().await;
    }

    drop(installation);
    fixture.catch_up(sent).await;
    wait_until("the report ends", || fixture.log_overruns() == 0).await;
    fixture.group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_is_not_kept_for_a_follower_that_is_down_and_needs_a_snapshot() {
    let mut fixture = Fixture::start(10 * LOAD_ENTRIES).await;
    fixture.fall_behind_the_log().await;
    let purged = fixture.purged_index();
    fixture.apply_load().await;
    fixture.await_purge_after(purged).await;
    assert_eq!(fixture.log_overruns(), 0);
    fixture.group.reopen_listener(fixture.follower).await;
    fixture.catch_up(purged).await;
    fixture.group.end().await;
}
