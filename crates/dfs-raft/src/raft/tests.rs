//! Tests of whole Raft groups in one process, over real connections.

mod corrupt_store;
mod damaged_log;
mod feature_version;
mod frozen_schema;
mod group;
mod history;
mod log_retention;
mod validation;

use std::{
    collections::HashSet,
    fs,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use dfs_fsm::Command;
use dfs_os::clock::boot_now_ns;
use dfs_proto::{
    convert::id_bytes,
    v1::{self, HandshakeRequest, SnapshotPart},
};
use dfs_test_wait::wait_until;
use dfs_types::{ErrorCode, Uuid, credential::Role};
use futures::future::join_all;
use openraft::{async_runtime::WatchReceiver as _, raft::VoteRequest};
use tokio::time::timeout;
use tokio_stream::StreamExt as _;

use self::group::{Group, TIMEOUT, long_elections, open_session, restart, short_elections};
use super::{
    RaftHandle, RaftNode, RaftSettings, inspect, rescue,
    transport::{identity, snapshot_transfer::TransferHeader, wire::WireVoteRequest},
};
use crate::{
    raft_types::{LeaderId, LogId, MetaNode, Vote},
    store::CheckpointHeader,
    test_support::issue,
};

/// Purges the log soon after each snapshot.
fn short_log(settings: &mut RaftSettings, snapshot_threshold: u64) {
    settings.snapshot_threshold = snapshot_threshold;
    settings.log_retain_entries = 20;
}

fn sessions(group: &Group, at: usize) -> usize {
    group
        .handle(at)
        .read_local(|state| state.cluster().sessions().iter().count())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_node_forms_serves_and_restarts() {
    let mut group = Group::start(1).await;
    let session = group.open_session().await;
    let cluster = group
        .handle(0)
        .cluster_id()
        .expect("a serving cluster has an id");
    group.stop(0).await;
    group.restart(0).await;
    assert_eq!(group.leader().await, 0);
    assert_eq!(group.handle(0).cluster_id(), Some(cluster));
    let there = group
        .handle(0)
        .read_linearizable(|state| state.cluster().session(session).is_some())
        .await
        .unwrap();
    assert!(there, "acknowledged changes survive");
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_elect_commit_and_fail_over() {
    let mut group = Group::start(3).await;
    let first = group.open_session().await;
    let check_follower = async {
        loop {
            let leader = group.leader().await;
            let follower = group.handle((leader + 1) % 3);
            let address = group.settings(leader).me.address;
            let mut leadership = follower.leadership();
            let known = leadership.wait_for(|now| now.leader.is_some());
            let term = known.await.unwrap().term;
            let written = open_session(follower, Uuid::random(), "").await;
            let read = follower.read_linearizable(|_| ()).await;
            // A pause of the test may have caused an election.
            let is_stable = [leader, (leader + 1) % 3].into_iter().all(|at| {
                let leadership = group.handle(at).leadership();
                let now = leadership.borrow();
                now.term == term && now.leader.is_some() && now.is_leader == (at == leader)
            });
            if is_stable {
                break (written.unwrap_err(), read.unwrap_err(), address);
            }
            tokio::task::yield_now().await;
        }
    };
    let (written, read, address) = timeout(TIMEOUT, check_follower)
        .await
        .expect("learns the leader");
    assert_eq!(written.code, ErrorCode::NotLeader);
    assert_eq!(written.leader, Some(address), "the error names the leader");
    assert_eq!(read.code, ErrorCode::NotLeader);

    let leader = timeout(TIMEOUT, async {
        loop {
            let leader = group.leader().await;
            if group
                .handle(leader)
                .members()
                .iter()
                .all(|m| m.voter && m.reachable)
            {
                return leader;
            }
            tokio::task::yield_now().await;
        }
    })
    .await
    .expect("all members are reachable voters");
    group.stop(leader).await;
    let next = group.leader().await;
    assert_ne!(next, leader);
    let there = group.has_session(first).await;
    assert!(there, "the new leader has what the old one acknowledged");
    let second = group.open_session().await;
    assert!(second > first);

    group.restart(leader).await;
    let target = group.acknowledged_index().await;
    group.applied(leader, target).await;
    assert_eq!(sessions(&group, leader), 2);
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whole_group_restarts() {
    let mut group = Group::start(3).await;
    let session = group.open_session().await;
    for at in 0..3 {
        group.stop(at).await;
    }
    for at in 0..3 {
        group.restart(at).await;
    }
    assert!(group.has_session(session).await);
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_follower_receives_snapshot() {
    let mut group = Group::start_with(3, |settings| {
        short_log(settings, 50);
        settings.log_retention.silence_max = Duration::from_millis(200);
    })
    .await;
    let lagging = (group.leader().await + 1) % 3;
    group.stop(lagging).await;
    for _ in 0..150 {
        group.open_session().await;
    }
    // Snapshot and purge follow automatically. Any new entry makes the leader check again.
    let purged = timeout(TIMEOUT, async {
        loop {
            let leader = group.leader().await;
            let status = group.handle(leader).status();
            if status.snapshot_index > 100 && status.purged_index > 0 {
                return (leader, status);
            }
            group.open_session().await;
        }
    });
    let (leader, status) = purged.await.expect("the log is purged");
    group.restart(lagging).await;
    group.applied(lagging, status.applied_index).await;
    assert_eq!(sessions(&group, lagging), sessions(&group, leader));
    let store = group.handle(lagging).store_stats();
    assert!(store.checkpoint_index >= status.purged_index, "{store:?}");
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_rejects_snapshots_is_not_down() {
    let group = Group::start(1).await;
    let node = group.node(group.leader().await);
    let peer = node.peers().get(
        9,
        &MetaNode {
            name: "meta-9".into(),
            address: group.settings(0).me.address,
        },
    );
    for _ in 0..2 {
        peer.handshake(HandshakeRequest::default(), TIMEOUT)
            .await
            .expect("the peer responds to other calls");
        let rejected = peer
            .install(tokio_stream::empty(), None)
            .await
            .expect_err("the stream is empty");
        assert_eq!(rejected.code, ErrorCode::InvalidArgument, "{rejected}");
        assert!(
            peer.snapshots().is_rejected && !peer.is_down(),
            "the peer is up"
        );
    }
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unusable_snapshot_is_rejected_by_header_for_a_few_seconds() {
    let group = Group::start(1).await;
    let node = group.node(group.leader().await);
    let me = group.settings(0).me;
    let peer = node.peers().get(
        me.raft_id,
        &MetaNode {
            name: me.name,
            address: me.address,
        },
    );
    let header = TransferHeader {
        vote: Vote::new_committed(1, 1),
        checkpoint: CheckpointHeader::default(),
    };
    let header = SnapshotPart {
        header: Some(peer.request(postcard::to_vec(&header).unwrap().into())),
        data: Bytes::new(),
    };
    let send = async |block: Vec<u8>| {
        let part = SnapshotPart {
            header: None,
            data: block.into(),
        };
        let parts = tokio_stream::iter([header.clone(), part]);
        peer.install(parts, None).await.expect_err("unusable")
    };
    // Damage in transit says nothing about the next attempt.
    let damaged = send(b"too short".to_vec()).await;
    assert_eq!(damaged.code, ErrorCode::Corrupt, "{damaged}");
    let record = [u8::MAX, 0, 0];
    let checksum = dfs_types::checksum::crc32c(&record).to_le_bytes();
    let first = send([&3_u32.to_le_bytes()[..], &record, &checksum].concat()).await;
    assert_eq!(first.code, ErrorCode::Incompatible, "{first}");
    // The stream never ends, so the receiver must reject it by its header.
    let endless = tokio_stream::once(header.clone()).chain(tokio_stream::pending());
    let again = timeout(TIMEOUT, peer.install(endless, None)).await;
    let again = again.expect("a response").expect_err("known");
    assert_eq!((again.code, again.message), (first.code, first.message));
    tokio::time::sleep(super::transport::snapshot_transfer::REJECTION_TTL_FIRST).await;
    let later = send(b"too short".to_vec()).await;
    assert_eq!(later.code, ErrorCode::Corrupt, "it is received again");
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_of_few_large_entries_is_compacted() {
    let limit = 1 << 20;
    let group = Group::start_with(3, |settings| settings.log_bytes_max = limit).await;
    for _ in 0..100 {
        group.open_session_with(&"x".repeat(100 << 10)).await;
    }
    let compaction = timeout(TIMEOUT, async {
        loop {
            let leader = group.leader().await;
            let bytes = group.node(leader).log().live_bytes();
            if bytes <= limit {
                return group.handle(leader).status();
            }
            // Any new entry makes the leader check again.
            group.open_session().await;
        }
    });
    let status = compaction.await.expect("the log is compacted");
    assert!(
        status.purged_index <= status.snapshot_index,
        "what is newer than the snapshot stays"
    );
    assert!(
        status.snapshot_index > 0 && status.applied_index < 8192,
        "{status:?}"
    );
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn wiped_follower_catches_up_before_voting() {
    for threshold in [8192, 50] {
        let mut group = Group::start_with(3, |settings| short_log(settings, threshold)).await;
        for _ in 0..150 {
            group.open_session().await;
        }
        let leader = group.leader().await;
        let wiped = (leader + 1) % 3;
        group.stop(wiped).await;
        fs::remove_dir_all(group.path(wiped)).unwrap();
        group.restart(wiped).await;
        assert!(
            !group.node(wiped).local().is_full_member(),
            "must catch up first"
        );
        group.joined(wiped).await;
        assert_eq!(sessions(&group, wiped), sessions(&group, leader));
        assert_eq!(
            group.handle(wiped).cluster_id(),
            group.handle(leader).cluster_id()
        );

        // The node counts towards the quorum again.
        group.stop(leader).await;
        group.open_session().await;
        group.end().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_node_does_not_elect_leader_that_lacks_entries() {
    let mut group = Group::start_with(3, short_elections).await;
    let leader = group.leader().await;
    let behind = (leader + 1) % 3;
    let wiped = (leader + 2) % 3;
    group.stop(behind).await;
    // Acknowledged by two nodes.
    let session = group.open_session().await;
    group.stop(leader).await;
    group.stop(wiped).await;
    fs::remove_dir_all(group.path(wiped)).unwrap();
    group.restart(wiped).await;
    group.restart(behind).await;
    // Two of three nodes run, but one has lost the entry, and the other never had it.
    let election_timeout = group.settings[behind].election_timeout_max;
    let elected = timeout(election_timeout * 3, group.leader()).await;
    assert!(
        elected.is_err(),
        "node {elected:?} leads without an acknowledged entry"
    );
    group.restart(leader).await;
    assert!(group.has_session(session).await);
    group.end().await;
}

/// Registers a storage node. Unlike a session, it survives a rescue.
async fn register(handle: &RaftHandle, number: u8) {
    let command = Command::RegisterNode(v1::RegisterNodeRequest {
        node_uuid: id_bytes(&[number; 16]),
        name: format!("storage-{number}"),
        address: format!("host-{number}:1"),
        rack: String::new(),
        capacity_bytes: 1,
        incarnation: 1,
        ..Default::default()
    });
    handle
        .propose(command)
        .await
        .expect("it leads")
        .expect("registers");
}

/// Writes a snapshot of everything applied so far.
async fn write_snapshot(handle: &RaftHandle) {
    let applied = handle.clone_state().1;
    // A snapshot that is already being written may cover less.
    let write = async { while handle.write_snapshot().await.unwrap() < applied {} };
    timeout(TIMEOUT, write).await.expect("a snapshot");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_without_log_requires_rescue() {
    let mut group = Group::start(1).await;
    let leader = group.leader().await;
    register(group.handle(leader), 1).await;
    write_snapshot(group.handle(leader)).await;
    group.stop(0).await;
    fs::remove_dir_all(group.path(0).join("raft")).unwrap();
    for _ in 0..2 {
        let error = group::start(group.settings(0))
            .await
            .err()
            .expect("acknowledged entries may be missing")
            .to_string();
        assert!(
            error.contains("holds no log") && error.contains("`dfs-meta rescue`"),
            "{error}"
        );
    }
    rescue(&group.path(0), None, None)
        .await
        .expect("the snapshot is there");
    group.restart(0).await;
    let leader = group.leader().await;
    assert_eq!(
        group
            .handle(leader)
            .read_linearizable(|state| state.cluster().nodes().iter().count())
            .await,
        Ok(1)
    );
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rescue_of_corrupt_log_reports_lost_entries() {
    let mut group = Group::start(1).await;
    group.leader().await;
    group.stop(0).await;
    let settings = RaftSettings {
        log_segment_bytes: 10_000,
        ..group.settings(0)
    };
    group.nodes[0] = Some(restart(settings.clone()).await);
    let handle = group.handle(group.leader().await).clone();
    register(&handle, 1).await;
    let first = group.path(0).join("raft/journal-0000000001");
    let fill = async || {
        for _ in 0..20 {
            open_session(&handle, Uuid::random(), &"x".repeat(1000))
                .await
                .unwrap();
        }
    };
    fill().await;
    write_snapshot(&handle).await;
    let covered = handle.clone_state().1;
    register(&handle, 2).await;
    fill().await;
    register(&handle, 3).await;
    let last = handle.clone_state().1;
    drop(handle);
    group.stop(0).await;

    let flip = |path: &Path| {
        let mut bytes = fs::read(path).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(path, bytes).unwrap();
    };
    flip(&first);
    let found = inspect(&group.path(0)).expect("the snapshot covers it");
    assert_eq!(
        (found.last_index, found.lost, found.damage.len()),
        (last, None, 1),
        "{found:?}"
    );

    // Repeat on a copy with corruption after the snapshot.
    let worse = copy(&settings, "worse");
    flip(&worse.data_dir.join("raft/journal-0000000004"));
    let error = group::start(worse.clone())
        .await
        .err()
        .expect("rejected")
        .to_string();
    assert!(
        error.contains("journal-0000000001") && error.contains("`dfs-meta rescue`"),
        "{error}"
    );
    let found = inspect(&worse.data_dir).expect("something is left");
    let end = found.last_index;
    assert!(
        covered < end && end < last && found.lost == Some((end + 1, last)),
        "{covered} {last} {found:?}"
    );
    rescue(&worse.data_dir, None, None)
        .await
        .expect("recovers up to the corruption");
    let node = restart(worse).await;
    let mut leadership = node.handle.leadership();
    timeout(TIMEOUT, leadership.wait_for(|now| now.is_leader))
        .await
        .expect("leads")
        .unwrap();
    assert_eq!(
        node.handle
            .read_local(|state| state.cluster().nodes().iter().count()),
        2,
        "the third one was lost"
    );
    drop(leadership);
    node.stop().await;

    rescue(&group.path(0), None, None)
        .await
        .expect("the snapshot covers it");
    group.restart(0).await;
    let leader = group.leader().await;
    assert_eq!(
        group
            .handle(leader)
            .read_linearizable(|state| state.cluster().nodes().iter().count())
            .await,
        Ok(3)
    );
    group.end().await;
}

fn copy_of(settings: &RaftSettings, name: &str) -> RaftSettings {
    RaftSettings {
        data_dir: settings.data_dir.with_extension(name),
        ..settings.clone()
    }
}

/// Returns the settings of the same node with a fresh copy of its data.
fn copy(settings: &RaftSettings, name: &str) -> RaftSettings {
    let copy = copy_of(settings, name);
    if copy.data_dir.exists() {
        fs::remove_dir_all(&copy.data_dir).unwrap();
    }
    let copied = std::process::Command::new("cp")
        .arg("-a")
        .args([&settings.data_dir, &copy.data_dir])
        .status();
    assert!(copied.unwrap().success());
    copy
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn majority_of_old_images_does_not_overwrite_the_current_node() {
    let mut group = Group::start(3).await;
    group.open_session().await;
    let mut images = Vec::new();
    for at in [0, 1] {
        group.applied(at, group.acknowledged_index().await).await;
        group.stop(at).await;
        images.push(copy(&group.settings(at), "image"));
        group.restart(at).await;
    }
    for _ in 0..5 {
        group.open_session_with("current").await;
    }
    let current_index = group.acknowledged_index().await;
    group.applied(2, current_index).await;
    let current = sessions(&group, 2);
    for at in 0..3 {
        group.stop(at).await;
    }

    for (at, image) in images.into_iter().enumerate() {
        group.nodes[at] = Some(restart(image).await);
    }
    // The fork outgrows the original, so the length of the log proves nothing.
    while group.acknowledged_index().await <= current_index {
        group.open_session_with("fork").await;
    }
    group.restart(2).await;
    // The node stays until the leader has acted on its word.
    let leader = group.leader().await;
    let history = group.node(leader).local().history();
    wait_until("the leader has a witness", || {
        history.take_witnesses().contains_key("meta-3")
    })
    .await;
    let conflict = Command::ReportTimelineConflict("meta-3".into());
    let reported = group.handle(leader).propose(conflict).await;
    reported.expect("proposed").expect("applied");
    let error = timeout(TIMEOUT, group.node(2).failed()).await;
    let message = error.expect("the node stops").to_string();
    assert!(message.contains("another metadata history"), "{message}");
    assert_eq!(sessions(&group, 2), current);

    // Undoing the mistake is enough.
    for at in 0..3 {
        group.stop(at).await;
    }
    for at in 0..3 {
        group.restart(at).await;
    }
    assert_eq!(sessions(&group, group.leader().await), current);
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_machine_cannot_rejoin() {
    let mut group = Group::start(3).await;
    group.open_session().await;
    let leader = group.leader().await;
    let lost = (leader + 1) % 3;
    group.stop(lost).await;
    let kept = group.replace_machine(lost).await;
    let (steps, _) = tokio::sync::mpsc::channel(1);
    let place = group.settings(lost).me;
    timeout(TIMEOUT, async {
        let mut may_be_applied = false;
        loop {
            let members = group.handle(group.leader().await).member_admin();
            match members.add(&place, None, &steps).await {
                Ok(()) => break,
                Err(error) if error.code == ErrorCode::AlreadyExists && may_be_applied => break,
                // A pause of the test has cost the leader its quorum.
                Err(error) if error.code.is_retryable() => may_be_applied = true,
                // For a moment, the stopped node still counts as reachable.
                Err(error) => assert_eq!(error.code, ErrorCode::NotPermitted, "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await
    .expect("replaces the member");
    group.joined(lost).await;

    // Test both cases: another node leads, or the replacement itself.
    for target in [leader, lost] {
        feature_version::lead(&group, target).await;
        let back = restart(copy(&kept, "first")).await;
        let message = timeout(TIMEOUT, back.node.failed())
            .await
            .expect("ends")
            .to_string();
        assert!(
            message.contains(&format!(
                "another process is already running as {}, at {}",
                place.name, place.address
            )),
            "{message}"
        );
        back.stop().await;
        let again = RaftNode::start(copy_of(&kept, "first"), issue("meta", Role::Meta))
            .await
            .err()
            .expect("the directory is marked as removed");
        assert!(again.to_string().contains("was removed"), "{again}");
    }
    // The old machine is not readmitted while the replacement is down, either.
    group.stop(lost).await;
    let back = restart(copy(&kept, "second")).await;
    let leader = group.leader().await;
    group.open_session().await;
    let has_moved = timeout(Duration::from_secs(3), async {
        while group
            .handle(leader)
            .members()
            .iter()
            .all(|member| member.member.address != back.address())
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    assert!(has_moved.await.is_err(), "the stale node was readmitted");
    group.restart(lost).await;
    let message = timeout(TIMEOUT, back.node.failed())
        .await
        .expect("ends")
        .to_string();
    assert!(message.contains("another process is"), "{message}");
    back.stop().await;
    group.stop(leader).await;
    group.open_session().await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_minority_releases_its_followers() {
    let mut group = Group::start(5).await;
    group.open_session().await;
    let leader = group.leader().await;
    for away in 2..5 {
        group.stop((leader + away) % 5).await;
    }
    // The remaining follower must become free to vote for a node that reaches a quorum.
    let follower = group.raft((leader + 1) % 5);
    timeout(TIMEOUT, async {
        loop {
            let term = follower.metrics().borrow_watched().current_term;
            let last = LogId::new(
                LeaderId {
                    term,
                    node_id: u64::MAX,
                },
                u64::MAX - 1,
            );
            let request = VoteRequest::new(Vote::new(term + 1, 9), Some(last));
            if follower.pre_vote(request).await.unwrap().vote_granted {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await
    .expect("the heartbeats pause");
    group.restart((leader + 2) % 5).await;
    group.open_session().await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_leader_transfer_revokes_the_read_lease() {
    let mut group = Group::start(3).await;
    group.open_session().await;
    let leader = group.leader().await;
    let target = (leader + 1) % 3;
    group.stop(target).await;
    // Bypass the module `leader_transfer`, as openraft does when a leader is removed.
    let target_id = group.settings(target).me.raft_id;
    let before_ns = boot_now_ns();
    let trigger = group.raft(leader).trigger();
    trigger.transfer_leader(target_id).await.unwrap();
    let read_lease = group.node(leader).read_lease();
    wait_until("the read lease is revoked", || {
        !read_lease.holds_at(before_ns)
    })
    .await;
    // The failed transfer costs an election.
    group.open_session().await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_without_quorum_rejects_reads_and_writes() {
    let mut group = Group::start(3).await;
    group.open_session().await;
    let leader = group.leader().await;
    group.stop((leader + 1) % 3).await;
    group.stop((leader + 2) % 3).await;
    let mut leadership = group.handle(leader).leadership();
    timeout(TIMEOUT, leadership.wait_for(|now| !now.is_leader))
        .await
        .expect("stops serving")
        .unwrap();
    for _ in 0..20 {
        let read = timeout(TIMEOUT, group.handle(leader).read_linearizable(|_| ()))
            .await
            .expect("does not hang");
        let error = read.unwrap_err();
        assert_eq!(error.code, ErrorCode::Unavailable, "{error}");
        let opened = timeout(
            TIMEOUT,
            open_session(group.handle(leader), Uuid::random(), ""),
        )
        .await
        .expect("does not hang");
        let error = opened.unwrap_err();
        assert_eq!(error.code, ErrorCode::Unavailable, "{error}");
    }
    group.restart((leader + 1) % 3).await;
    group.open_session().await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_follower_does_not_disrupt_leader() {
    let mut group = Group::start_with(3, short_elections).await;
    group.open_session().await;
    let (leader, follower) = loop {
        let leader = group.leader().await;
        let follower = (leader + 1) % 3;
        group.close_listener(follower).await;
        // Nothing observable happens while pre-vote works, so wait for three election timeouts.
        tokio::time::sleep(group.settings[follower].election_timeout_max * 3).await;
        // On a busy machine, the third node may have missed heartbeats too and been elected, with
        // this one's vote.
        if group.handle(leader).leadership().borrow().is_leader {
            break (leader, follower);
        }
        group.reopen_listener(follower).await;
    };
    let term = group.handle(leader).leadership().borrow().term;
    let vote = |group: &Group| group.raft(follower).metrics().borrow_watched().vote;
    assert_eq!(
        vote(&group).leader_id.term,
        term,
        "the follower started an election"
    );
    group.reopen_listener(follower).await;
    group.open_session().await;
    let last = group.node(leader).log().last_index().unwrap();
    group.applied(follower, last).await;
    assert_eq!(vote(&group).leader_id.term, term, "the leader was deposed");
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_lease_is_bounded_by_shortest_voter_lease() {
    let mut group = Group::start(3).await;
    group.open_session().await;
    group.stop(0).await;
    group.settings[0].election_timeout_max = Duration::from_secs(60);
    group.restart(0).await;
    let read_lease = group.node(0).read_lease();
    timeout(TIMEOUT, async {
        loop {
            // After a pause of the test, the other two elect one of themselves.
            feature_version::lead(&group, 0).await;
            if read_lease.renew().await.is_ok() {
                break;
            }
            tokio::task::yield_now().await;
        }
    })
    .await
    .expect("a quorum responds");
    // With its own settings, the lease would last 22 seconds.
    let voters = u64::try_from(group.settings(1).leader_lease().as_nanos()).unwrap();
    assert!(!read_lease.holds_at(boot_now_ns() + voters));
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_voter_honors_longer_previous_lease() {
    let mut group = Group::start_with(3, short_elections).await;
    group.open_session().await;
    let (leader, voter, granted_lease, stopped) = loop {
        let leader = group.leader().await;
        let voter = (leader + 1) % 3;
        let usual = std::mem::replace(
            &mut group.settings[voter].election_timeout_max,
            Duration::from_secs(3),
        );
        group.stop(voter).await;
        group.restart(voter).await;
        let granted_lease = group.settings(voter).leader_lease();
        group.settings[voter].election_timeout_max = usual;
        let mut stopped = Instant::now();
        // The first of these processes exits before the lease expires.
        for _ in 0..2 {
            group.stop(voter).await;
            stopped = Instant::now();
            group.restart(voter).await;
        }
        // On a busy machine, the third node may have missed heartbeats and been elected, which
        // violates no lease.
        if group.handle(leader).leadership().borrow().is_leader {
            break (leader, voter, granted_lease, stopped);
        }
    };
    group.stop(leader).await;
    group.leader().await;
    assert!(
        stopped.elapsed() >= granted_lease,
        "a leader was elected after {:?}",
        stopped.elapsed()
    );
    let local = group.node(voter).local();
    wait_until("the recorded lease is lowered", || {
        local.dir().leader_lease() == local.settings().leader_lease()
    })
    .await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_are_applied_in_submission_order() {
    let group = Group::start(1).await;
    let leader = group.leader().await;
    let handle = group.handle(leader);
    let description = "x".repeat(200);
    let proposals = (0..4000).map(|_| open_session(handle, Uuid::random(), &description));
    // Unconstrained and no more than the queue holds, so that the commands are queued in order.
    let opened: Vec<_> = tokio::task::unconstrained(join_all(proposals))
        .await
        .into_iter()
        .map(Result::unwrap)
        .collect();
    assert!(opened.is_sorted(), "session ids are assigned in log order");
    let entries = handle.status().applied_index;
    assert!(entries < 1000, "4000 commands took {entries} entries");
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_proposals_share_an_entry() {
    for nodes in [1, 3] {
        let group = Group::start(nodes).await;
        let applied = async || group.acknowledged_index().await;
        let before = applied().await;
        let workers = (0..64).map(|_| async {
            for _ in 0..50 {
                group.open_session().await;
            }
        });
        join_all(workers).await;
        let entries = applied().await - before;
        assert!(entries < 64 * 50 / 4, "{nodes} nodes: {entries} entries");
        group.end().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_tolerate_one_peer_in_another_cluster() {
    let mut group = Group::start(3).await;
    let session = group.open_session().await;
    group.stop(2).await;
    let place = group.settings(2);
    // A request of the old leader may arrive before the node has formed its own cluster. The node
    // then follows that leader, and the attempt is repeated.
    let mut attempt = 0;
    let (foreign, leadership) = loop {
        let alone = RaftSettings {
            peers: vec![place.me.clone()],
            ..copy_of(&place, &format!("alone-{attempt}"))
        };
        let foreign = restart(alone).await;
        let mut leadership = foreign.handle.leadership();
        let elected = timeout(TIMEOUT, leadership.wait_for(|now| now.is_leader));
        let is_elected = elected.await.is_ok();
        if is_elected && foreign.node.local().cluster().id() != group.node(0).local().cluster().id()
        {
            break (foreign, leadership);
        }
        drop(leadership);
        foreign.stop().await;
        attempt += 1;
        assert!(attempt < 3, "does not form a cluster");
    };
    for at in [0, 1] {
        let node = group.node(at);
        let mut foreign_peers = HashSet::new();
        timeout(TIMEOUT, async {
            while foreign_peers.is_empty() {
                identity::check_peers(
                    node.local(),
                    node.consensus(),
                    node.peers(),
                    node.state_machine(),
                    &mut foreign_peers,
                )
                .await
                .expect("keeps running");
            }
        })
        .await
        .expect("notices");
        assert_eq!(foreign_peers, [place.me.address.clone()].into());
    }
    assert!(group.has_session(session).await);
    drop(leadership);
    foreign.stop().await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_stops_when_peers_are_in_another_cluster() {
    let mut groups = [Group::start(3).await, Group::start(3).await];
    for group in &groups {
        group.open_session().await;
    }
    // Node 3 of the first group is started with the peers of the second.
    groups[0].stop(2).await;
    let settings = groups[1].settings(2);
    groups[1].stop(2).await;
    let mixed = super::RaftSettings {
        data_dir: groups[0].path(2),
        ..settings
    };
    let node = Arc::new(
        RaftNode::start(mixed, issue("meta-3", Role::Meta))
            .await
            .unwrap(),
    );
    let message = timeout(TIMEOUT, node.failed())
        .await
        .expect("notices")
        .to_string();
    assert!(
        message.contains("cluster") && message.contains("--peers"),
        "{message}"
    );
    node.stop().await;
    drop(node);
    for group in groups {
        group.end().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_of_one_voter_passes_through_a_joint_membership() {
    use openraft::{RaftLogReader as _, entry::RaftEntry as _};

    // An election in the middle of the removal would make the next attempt remove another voter.
    let group = Group::start_with(3, long_elections).await;
    let leader = timeout(TIMEOUT, async {
        loop {
            group.open_session().await;
            let leader = group.leader().await;
            let name = group.settings((leader + 1) % 3).me.name;
            match group.handle(leader).member_admin().remove(&name).await {
                Ok(_) => break leader,
                Err(error) => assert!(error.code.is_retryable(), "{error}"),
            }
        }
    })
    .await
    .expect("the voter is removed");
    let mut log = group.node(leader).log().clone();
    let entries = log.try_get_log_entries(..).await.unwrap();
    let voter_sets_and_members: Vec<_> = entries
        .iter()
        .filter_map(|entry| entry.get_membership())
        .map(|membership| {
            (
                membership.get_joint_config().len(),
                membership.nodes().count(),
            )
        })
        .collect();
    assert_eq!(voter_sets_and_members, [(1, 3), (2, 3), (1, 2)]);
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_overrides_only_the_leader_lease_of_the_leader_that_began_it() {
    let group = Group::start_with(3, long_elections).await;
    group.open_session().await;
    let leader = group.leader().await;
    let follower = (leader + 1) % 3;
    group
        .applied(follower, group.acknowledged_index().await)
        .await;
    let current = group
        .node(follower)
        .log()
        .vote()
        .expect("follows")
        .leader_id;
    let rival = LeaderId {
        node_id: u64::MAX,
        ..current
    };
    for (began_by, is_granted) in [(rival, false), (current, true)] {
        let sent = WireVoteRequest::from(VoteRequest {
            vote: Vote::new(current.term + 1, 9),
            last_log_id: Some(LogId::new(began_by, 1 << 40)),
            leadership_transfer_from: Some(Vote::new_committed(began_by.term, began_by.node_id)),
        });
        let response = group.raft(follower).vote(sent.into()).await.unwrap();
        assert_eq!(response.vote_granted, is_granted, "{began_by}");
    }
    group.end().await;
}
