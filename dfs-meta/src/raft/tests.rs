//! Tests of whole groups in one process, over real connections.

mod group;
mod rules;

use std::{
    collections::HashSet,
    fs,
    os::unix::fs::symlink,
    path::Path,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use bytes::Bytes;
use dfs_common::{ErrorCode, Uuid, clock::boot_now_ns};
use dfs_proto::{
    WIRE_VERSION, metrics,
    status::RpcError,
    v1::{HelloRequest, RaftRequest, SnapshotPart, raft_service_client::RaftServiceClient},
};
use futures::future::join_all;
use group::{Group, LIMIT, open_session, restart};
use openraft::{RaftMetrics, ServerState};
use tokio::time::timeout;
use tokio_stream::StreamExt as _;

use super::{
    Handle, Node, Settings,
    core::Phase,
    handover, identity, members, remains, rescue,
    types::{MetaNode, SnapshotMeta, Vote},
    watcher::Cut,
};
use crate::{control, fsm::Command};

fn sessions(group: &Group, at: usize) -> usize {
    group.handle(at).peek(|state| state.sessions().count())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_of_one_forms_serves_and_comes_back() {
    let mut group = Group::start(1).await;
    let session = group.open_session().await;
    let cluster = group
        .handle(0)
        .cluster_id()
        .expect("it is named before it serves others");
    group.stop(0).await;
    group.restart(0).await;
    assert_eq!(group.leader().await, 0);
    assert_eq!(group.handle(0).cluster_id(), Some(cluster));
    let there = group
        .handle(0)
        .read(|state| state.session(session).is_some())
        .await
        .unwrap();
    assert!(there, "what was acknowledged is there");
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_elect_agree_and_replace_their_leader() {
    let mut group = Group::start(3).await;
    let first = group.open_session().await;
    let leader = group.leader().await;
    let follower = (leader + 1) % 3;
    let mut leadership = group.handle(follower).leadership();
    timeout(LIMIT, leadership.wait_for(|now| now.leader.is_some()))
        .await
        .expect("hears of the leader")
        .unwrap();
    let refused = open_session(group.handle(follower), Uuid::random(), "")
        .await
        .unwrap_err();
    assert_eq!(refused.code, ErrorCode::NotLeader);
    assert_eq!(
        refused.leader,
        Some(group.settings(leader).me.address),
        "it says who leads"
    );
    let refused = group.handle(follower).read(|_| ()).await.unwrap_err();
    assert_eq!(refused.code, ErrorCode::NotLeader);

    let leader = timeout(LIMIT, async {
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
    .expect("all of them vote and answer");
    group.stop(leader).await;
    let next = group.leader().await;
    assert_ne!(next, leader);
    let there = group
        .handle(next)
        .read(|state| state.session(first).is_some())
        .await
        .unwrap();
    assert!(there, "the new leader has what the old one acknowledged");
    let second = group.open_session().await;
    assert!(second > first);

    group.restart(leader).await;
    let target = group.handle(next).status().applied_index;
    group.applied(leader, target).await;
    assert_eq!(sessions(&group, leader), 2);
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_whole_group_comes_back() {
    let mut group = Group::start(3).await;
    let session = group.open_session().await;
    for at in 0..3 {
        group.stop(at).await;
    }
    for at in 0..3 {
        group.restart(at).await;
    }
    let leader = group.leader().await;
    assert!(
        group
            .handle(leader)
            .read(|state| state.session(session).is_some())
            .await
            .unwrap()
    );
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_lags_is_sent_a_snapshot() {
    let mut group = Group::start_with(3, 200).await;
    let lagging = (group.leader().await + 1) % 3;
    group.stop(lagging).await;
    for _ in 0..1500 {
        group.open_session().await;
    }
    // Snapshot and purge follow automatically. Any new entry makes the leader check again.
    let purged = timeout(LIMIT, async {
        loop {
            let leader = group.leader().await;
            let status = group.handle(leader).status();
            if status.snapshot_index > 1000 && status.purged_index > 0 {
                return (leader, status);
            }
            group.open_session().await;
        }
    });
    let (leader, status) = purged.await.expect("the log is purged");
    group.restart(lagging).await;
    group.applied(lagging, status.applied_index).await;
    assert_eq!(sessions(&group, lagging), sessions(&group, leader));
    let names = fs::read_dir(group.path(lagging).join("snapshots")).unwrap();
    assert!(names.count() >= 1, "it was installed as a file");
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_snapshot_cannot_be_read_writes_another_one() {
    let mut group = Group::start_limited(3, 8192, 64 << 10).await;
    let damage = |path: &Path| {
        fs::write(
            path,
            vec![0; usize::try_from(fs::metadata(path)?.len()).unwrap()],
        )
    };
    // Reading a directory fails, as reading a bad sector does.
    let lose = |path: &Path| fs::remove_file(path).and_then(|()| fs::create_dir(path));
    // A link to itself cannot be opened, as a file with an unreadable inode.
    let shut = |path: &Path| fs::remove_file(path).and_then(|()| symlink(path, path));
    for spoil in [
        &damage as &dyn Fn(&Path) -> std::io::Result<()>,
        &lose,
        &shut,
    ] {
        loop {
            let purged = timeout(LIMIT, async {
                loop {
                    group.open_session_with(&"x".repeat(10 << 10)).await;
                    let leader = group.leader().await;
                    if group.handle(leader).status().purged_index > 0 {
                        return leader;
                    }
                }
            });
            let leader = purged.await.expect("who has no data needs a snapshot");
            let lagging = (leader + 1) % 3;
            write_snapshot(group.handle(leader)).await;
            group.open_session_with("after the snapshot").await;
            group.stop(lagging).await;
            fs::remove_dir_all(group.path(lagging)).unwrap();
            let files = fs::read_dir(group.path(leader).join("snapshots")).unwrap();
            let files = files
                .map(|file| file.unwrap().path())
                .filter(|path| path.extension().is_none());
            spoil(&files.max().unwrap()).unwrap();
            group.restart(lagging).await;
            group.joined(lagging).await;
            let next = group.leader().await;
            assert_eq!(sessions(&group, lagging), sessions(&group, next));
            assert_ne!(group.handle(leader).status().role, "stopped");
            // On a busy machine, another node may have been elected, whose snapshot can be read.
            if next == leader {
                break;
            }
        }
    }
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_is_kept_for_a_member_that_is_being_filled() {
    let group = Group::start(1).await;
    let handle = group.handle(group.leader().await).clone();
    let cut = || Cut::due(&handle.core, 1 << 40, 0);
    assert_eq!(cut(), Some(Cut::Snapshot));
    // It accepts connections and says nothing.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = silent.local_addr().expect("bound").to_string();
    let peer = handle.core.peers.get(
        9,
        &MetaNode {
            name: "meta-9".into(),
            address,
        },
    );
    {
        let mut filling = std::pin::pin!(peer.install(tokio_stream::pending(), LIMIT));
        assert!(futures::poll!(filling.as_mut()).is_pending());
        assert_eq!(cut(), None, "it needs the entries after its snapshot");
    }
    assert_eq!(cut(), Some(Cut::Snapshot));
    drop(silent);
    peer.install(tokio_stream::empty(), LIMIT)
        .await
        .expect_err("nobody listens there");
    assert_eq!(cut(), None, "the next attempt begins in a moment");
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_is_not_kept_for_a_member_that_refuses_snapshots() {
    let group = Group::start(1).await;
    let handle = group.handle(group.leader().await).clone();
    let peer = handle.core.peers.get(
        9,
        &MetaNode {
            name: "meta-9".into(),
            address: group.settings(0).me.address,
        },
    );
    for _ in 0..2 {
        peer.hello(HelloRequest::default(), LIMIT)
            .await
            .expect("it answers other calls");
        let refused = peer
            .install(tokio_stream::empty(), LIMIT)
            .await
            .expect_err("this is no snapshot");
        assert_eq!(refused.code, ErrorCode::InvalidArgument, "{refused}");
        assert_eq!(
            Cut::due(&handle.core, 1 << 40, 0),
            Some(Cut::Snapshot),
            "it will refuse the next one too"
        );
        assert!(peer.refuses_snapshots() && !peer.is_down(), "it is there");
    }
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_could_not_be_used_is_refused_by_its_header() {
    let group = Group::start(1).await;
    let handle = group.handle(group.leader().await).clone();
    let me = group.settings(0).me;
    let peer = handle.core.peers.get(
        me.raft_id,
        &MetaNode {
            name: me.name,
            address: me.address,
        },
    );
    let header = |id: &str| {
        let meta = SnapshotMeta {
            snapshot_id: id.into(),
            ..SnapshotMeta::default()
        };
        let payload = postcard::to_allocvec(&(Vote::new(1, 1), meta)).unwrap();
        SnapshotPart {
            header: Some(peer.request(payload.into())),
            data: Bytes::new(),
        }
    };
    let damaged = SnapshotPart {
        header: None,
        data: Bytes::from_static(b"too short"),
    };
    let first = peer
        .install(tokio_stream::iter([header("a"), damaged]), LIMIT)
        .await
        .expect_err("damaged");
    assert_eq!(first.code, ErrorCode::Io, "{first}");
    // The rest never comes, and nobody waits for it.
    let endless = tokio_stream::once(header("a")).chain(tokio_stream::pending());
    let again = peer.install(endless, LIMIT).await.expect_err("known");
    assert_eq!((again.code, again.message), (first.code, first.message));
    // Another snapshot is received, even if it covers the same entries.
    let longer = SnapshotPart {
        header: None,
        data: Bytes::from_static(&[7; 100]),
    };
    let other = peer
        .install(tokio_stream::iter([header("b"), longer]), LIMIT)
        .await
        .expect_err("damaged");
    assert!(
        other.message.contains("does not match its trailer"),
        "{other}"
    );
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_of_few_large_entries_is_cut() {
    let limit = 1 << 20;
    let group = Group::start_limited(3, 8192, limit).await;
    for _ in 0..100 {
        group.open_session_with(&"x".repeat(100 << 10)).await;
    }
    let cut = timeout(LIMIT, async {
        loop {
            let handle = group.handle(group.leader().await);
            let bytes = handle.core.log.live_bytes();
            if bytes <= limit {
                return (bytes, handle.status());
            }
            // Any new entry makes the leader check again.
            group.open_session().await;
        }
    });
    let (bytes, status) = cut.await.expect("the log is cut");
    assert!(bytes > 0, "what is newer than the snapshot stays");
    assert!(
        status.snapshot_index > 0 && status.applied_index < 8192,
        "{status:?}"
    );
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_follower_is_filled_before_it_votes() {
    for threshold in [8192, 200] {
        let mut group = Group::start_with(3, threshold).await;
        for _ in 0..1300 {
            group.open_session().await;
        }
        let leader = group.leader().await;
        let wiped = (leader + 1) % 3;
        group.stop(wiped).await;
        fs::remove_dir_all(group.path(wiped)).unwrap();
        group.restart(wiped).await;
        assert_ne!(
            *group.handle(wiped).core.phase.borrow(),
            Phase::Member,
            "not before it has caught up"
        );
        group.joined(wiped).await;
        assert_eq!(sessions(&group, wiped), sessions(&group, leader));
        assert_eq!(
            group.handle(wiped).cluster_id(),
            group.handle(leader).cluster_id()
        );

        // The node counts again: with it, there is a majority without the old leader.
        group.stop(leader).await;
        group.open_session().await;
        group.end().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_node_does_not_help_to_elect_a_leader_that_lacks_entries() {
    let mut group = Group::start(3).await;
    let leader = group.leader().await;
    let behind = (leader + 1) % 3;
    let wiped = (leader + 2) % 3;
    group.stop(behind).await;
    // Acknowledged by two.
    let session = group.open_session().await;
    group.stop(leader).await;
    group.stop(wiped).await;
    fs::remove_dir_all(group.path(wiped)).unwrap();
    group.restart(wiped).await;
    group.restart(behind).await;
    // Two of three nodes run, but one has lost the entry, and the other never had it.
    let elected = timeout(Duration::from_secs(3), group.leader()).await;
    assert!(
        elected.is_err(),
        "node {elected:?} leads without what was acknowledged"
    );
    group.restart(leader).await;
    let leader = group.leader().await;
    assert!(
        group
            .handle(leader)
            .read(|state| state.session(session).is_some())
            .await
            .unwrap()
    );
    group.end().await;
}

/// Adds a storage node to the state. Unlike a session, it is still there after a rescue.
async fn register(handle: &Handle, number: u8) {
    let command = Command::RegisterNode {
        uuid: Uuid([number; 16]),
        name: format!("storage-{number}"),
        address: format!("host-{number}:1"),
        rack: String::new(),
        capacity_bytes: 1,
        incarnation: 1,
    };
    handle
        .propose(command)
        .await
        .expect("it leads")
        .expect("registers");
}

/// Writes a snapshot of everything so far, of a node that writes none by itself.
async fn write_snapshot(handle: &Handle) {
    let raft = handle.core.raft.get().unwrap().clone();
    let write = async {
        loop {
            let upto = handle.trigger_snapshot().await.unwrap();
            let written = |now: &RaftMetrics<_, _>| {
                now.snapshot.is_some_and(|snapshot| snapshot.index >= upto)
            };
            // The request is ignored while another snapshot is being written.
            if raft
                .wait(Some(LIMIT / 4))
                .metrics(written, "a snapshot")
                .await
                .is_ok()
            {
                return;
            }
        }
    };
    timeout(LIMIT, write).await.expect("a snapshot");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_lost_only_its_log_does_not_start_before_it_is_rescued() {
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
            .expect("it may have acknowledged more")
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
            .read(|state| state.nodes().count())
            .await,
        Ok(1)
    );
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_log_is_rescued_and_what_cannot_be_saved_is_named() {
    let mut group = Group::start(1).await;
    group.leader().await;
    group.stop(0).await;
    let settings = Settings {
        log_file_bytes: 10_000,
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
    let covered = handle.freeze().1;
    register(&handle, 2).await;
    fill().await;
    register(&handle, 3).await;
    let last = handle.freeze().1;
    drop(handle);
    group.stop(0).await;

    let flip = |path: &Path| {
        let mut bytes = fs::read(path).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(path, bytes).unwrap();
    };
    flip(&first);
    let error = group::start(settings.clone())
        .await
        .err()
        .expect("refused")
        .to_string();
    assert!(
        error.contains("journal-0000000001") && error.contains("`dfs-meta rescue`"),
        "{error}"
    );
    let found = remains(&group.path(0))
        .await
        .expect("the snapshot covers it");
    assert_eq!(
        (found.last_index, found.lost, found.damage.len()),
        (last, None, 1),
        "{found:?}"
    );

    // The same with damage behind the snapshot, in a copy.
    let worse = copy(&settings, "worse");
    flip(&worse.data_dir.join("raft/journal-0000000004"));
    let found = remains(&worse.data_dir).await.expect("something is left");
    let end = found.last_index;
    assert!(
        covered < end && end < last && found.lost == Some((end + 1, last)),
        "{covered} {last} {found:?}"
    );
    rescue(&worse.data_dir, None, None)
        .await
        .expect("goes on before the damage");
    let node = restart(worse).await;
    let mut leadership = node.handle.leadership();
    timeout(LIMIT, leadership.wait_for(|now| now.is_leader))
        .await
        .expect("leads")
        .unwrap();
    assert_eq!(
        node.handle.peek(|state| state.nodes().count()),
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
            .read(|state| state.nodes().count())
            .await,
        Ok(3)
    );
    group.end().await;
}

fn copy_of(settings: &Settings, name: &str) -> Settings {
    Settings {
        data_dir: settings.data_dir.with_extension(name),
        ..settings.clone()
    }
}

/// The same node with a new copy of its data.
fn copy(settings: &Settings, name: &str) -> Settings {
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
async fn a_machine_whose_place_was_taken_stays_out_when_it_is_back() {
    let mut group = Group::start(3).await;
    group.open_session().await;
    let leader = group.leader().await;
    let lost = (leader + 1) % 3;
    group.stop(lost).await;
    let kept = group.replace_machine(lost).await;
    let (steps, _) = tokio::sync::mpsc::channel(1);
    let place = group.settings(lost).me;
    timeout(LIMIT, async {
        // For a moment, the stopped node still counts as reachable.
        while let Err(error) =
            members::add(&group.handle(leader).core, place.clone(), None, &steps).await
        {
            assert_eq!(error.code, ErrorCode::NotPermitted, "{error}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await
    .expect("takes the place");
    group.joined(lost).await;

    // Test both cases: another node leads, or the replacement itself.
    for heir in [None, Some(place.raft_id)] {
        if heir.is_some() {
            timeout(LIMIT, handover::hand_over(&group.handle(leader).core, heir))
                .await
                .expect("ends")
                .unwrap();
        }
        let back = restart(copy(&kept, "first")).await;
        let why = timeout(LIMIT, back.node.failed()).await.expect("ends");
        assert!(
            why.contains(&format!(
                "another process is {} already, at {}",
                place.name, place.address
            )),
            "{why}"
        );
        back.stop().await;
        let again = Node::start(copy_of(&kept, "first"))
            .await
            .err()
            .expect("its directory says that it is out");
        assert!(again.to_string().contains("was removed"), "{again}");
    }
    // It does not get its place back while the replacement is down, either.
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
    assert!(has_moved.await.is_err(), "old data has the place again");
    group.restart(lost).await;
    let why = timeout(LIMIT, back.node.failed()).await.expect("ends");
    assert!(why.contains("another process is"), "{why}");
    back.stop().await;
    group.stop(leader).await;
    group.open_session().await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_reaches_some_nodes_but_no_majority_resigns() {
    let mut group = Group::start(5).await;
    group.open_session().await;
    let leader = group.leader().await;
    for away in 2..5 {
        group.stop((leader + away) % 5).await;
    }
    let raft = group.handle(leader).core.raft.get().unwrap().clone();
    let resigned = |metrics: &RaftMetrics<_, _>| metrics.state != ServerState::Leader;
    raft.wait(Some(LIMIT))
        .metrics(resigned, "resigns")
        .await
        .unwrap();
    group.restart((leader + 2) % 5).await;
    group.open_session().await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_a_majority_answers_nothing() {
    let mut group = Group::start(3).await;
    group.open_session().await;
    let leader = group.leader().await;
    group.stop((leader + 1) % 3).await;
    group.stop((leader + 2) % 3).await;
    let mut leadership = group.handle(leader).leadership();
    timeout(LIMIT, leadership.wait_for(|now| !now.is_leader))
        .await
        .expect("steps back")
        .unwrap();
    let mut registry = metrics::Registry::default();
    let control = control::Handle::new(group.handle(leader).clone(), control::Settings::default());
    crate::metrics::register(&mut registry, group.handle(leader).clone(), control);
    let page = metrics::text(&registry).unwrap();
    assert!(
        page.contains("dfs_meta_is_leader 0\n") && page.contains("dfs_meta_has_leader 0\n"),
        "{page}"
    );
    drop(registry);
    for _ in 0..20 {
        let read = timeout(LIMIT, group.handle(leader).read(|_| ()))
            .await
            .expect("does not hang");
        let error = read.unwrap_err();
        assert_eq!(error.code, ErrorCode::Unavailable, "{error}");
        let opened = timeout(
            LIMIT,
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
async fn a_follower_that_was_cut_off_does_not_depose_the_leader() {
    let mut group = Group::start(3).await;
    group.open_session().await;
    let (leader, follower) = loop {
        let leader = group.leader().await;
        let follower = (leader + 1) % 3;
        group.deafen(follower).await;
        let core = group.handle(follower).core.clone();
        let silent = || boot_now_ns() - core.heard_ns.load(Ordering::Acquire);
        // Three times as long as it takes until a follower stands for election.
        let enough = u64::try_from(group.election_max[follower].as_nanos()).unwrap() * 3;
        timeout(LIMIT, async {
            while silent() < enough {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await
        .expect("time passes");
        // On a busy machine, the third node may have missed heartbeats too and been elected, with this one's vote.
        if group.handle(leader).leadership().borrow().is_leader {
            break (leader, follower);
        }
        group.hear(follower).await;
    };
    let term = group.handle(leader).leadership().borrow().term;
    let vote = |group: &Group| {
        group
            .handle(follower)
            .core
            .raft
            .get()
            .unwrap()
            .metrics()
            .borrow()
            .vote
    };
    assert_eq!(vote(&group).leader_id.term, term, "it stood for election");
    group.hear(follower).await;
    group.open_session().await;
    let last = group.handle(leader).core.log.last_index().unwrap();
    group.applied(follower, last).await;
    assert_eq!(vote(&group).leader_id.term, term, "the leader was deposed");
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_ends_before_voters_with_a_shorter_election_timeout_may_elect_another_leader() {
    let mut group = Group::start(3).await;
    group.open_session().await;
    group.stop(0).await;
    group.election_max[0] = Duration::from_secs(60);
    group.restart(0).await;
    rules::lead(&group, 0).await;
    let core = group.handle(0).core.clone();
    timeout(LIMIT, async {
        while core.lease.renew(&core).await.is_err() {
            tokio::task::yield_now().await;
        }
    })
    .await
    .expect("a majority answers");
    // On its own, it would be sure of its place for 22 seconds.
    let voters = u64::try_from(group.settings(1).vote_silence().as_nanos()).unwrap();
    assert!(!core.lease.holds_at(boot_now_ns() + voters));
    drop(core);
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_restarts_with_a_shorter_election_timeout_keeps_its_promise() {
    let mut group = Group::start(3).await;
    group.open_session().await;
    let (leader, voter, promised, stopped) = loop {
        let leader = group.leader().await;
        let voter = (leader + 1) % 3;
        let usual = std::mem::replace(&mut group.election_max[voter], Duration::from_secs(6));
        group.stop(voter).await;
        group.restart(voter).await;
        let promised = group.settings(voter).vote_silence();
        group.election_max[voter] = usual;
        let mut stopped = Instant::now();
        // The first of these processes ends before the promise does.
        for _ in 0..2 {
            group.stop(voter).await;
            stopped = Instant::now();
            group.restart(voter).await;
        }
        // On a busy machine, the third node may have missed heartbeats and been elected, which breaks no promise.
        if group.handle(leader).leadership().borrow().is_leader {
            break (leader, voter, promised, stopped);
        }
    };
    group.stop(leader).await;
    group.leader().await;
    assert!(
        stopped.elapsed() >= promised,
        "a leader was elected after {:?}",
        stopped.elapsed()
    );
    let core = group.handle(voter).core.clone();
    timeout(LIMIT, async {
        while core.dir.vote_silence() != core.settings.vote_silence() {
            tokio::task::yield_now().await;
        }
    })
    .await
    .expect("only the present promise is left");
    drop(core);
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_are_applied_in_the_order_in_which_they_came() {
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
    assert!(
        opened.is_sorted(),
        "numbers are given in the order of the log"
    );
    let entries = handle.status().applied_index;
    assert!(entries < 1000, "4000 commands took {entries} entries");
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proposals_made_at_the_same_time_share_an_entry() {
    for nodes in [1, 3] {
        let group = Group::start(nodes).await;
        let applied = async || group.handle(group.leader().await).status().applied_index;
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
async fn strangers_are_refused() {
    let group = Group::start(1).await;
    group.open_session().await;
    let address = group.settings(0).me.address;
    let channel = dfs_proto::transport::connect(&address, Duration::from_secs(1)).unwrap();
    let mut client = RaftServiceClient::new(channel);
    let good = RaftRequest {
        wire_version: WIRE_VERSION,
        target: 1,
        ..RaftRequest::default()
    };
    for (request, code) in [
        (
            RaftRequest {
                target: 9,
                ..good.clone()
            },
            ErrorCode::WrongNode,
        ),
        (
            RaftRequest {
                wire_version: WIRE_VERSION + 2,
                ..good.clone()
            },
            ErrorCode::Incompatible,
        ),
        (
            RaftRequest {
                cluster_id: vec![7; 16].into(),
                ..good.clone()
            },
            ErrorCode::WrongCluster,
        ),
        (
            RaftRequest {
                payload: vec![0xff; 64].into(),
                ..good.clone()
            },
            ErrorCode::InvalidArgument,
        ),
    ] {
        let error = RpcError::from(client.append_entries(request.clone()).await.unwrap_err());
        assert_eq!(error.code, code, "{error}");
        let error = RpcError::from(client.vote(request).await.unwrap_err());
        assert_eq!(error.code, code, "{error}");
    }
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_go_on_when_one_of_their_peers_has_formed_another_cluster() {
    let mut group = Group::start(3).await;
    let session = group.open_session().await;
    group.stop(2).await;
    let place = group.settings(2);
    let alone = Settings {
        peers: vec![place.me.clone()],
        ..copy_of(&place, "alone")
    };
    let stranger = restart(alone).await;
    let mut leadership = stranger.handle.leadership();
    timeout(LIMIT, leadership.wait_for(|now| now.is_leader))
        .await
        .expect("forms a cluster")
        .unwrap();
    for at in [0, 1] {
        let mut strangers = HashSet::new();
        timeout(LIMIT, async {
            while strangers.is_empty() {
                identity::look(&group.handle(at).core, &mut strangers)
                    .await
                    .expect("goes on");
            }
        })
        .await
        .expect("notices");
        assert_eq!(strangers, [place.me.address.clone()].into());
    }
    let leader = group.leader().await;
    assert!(
        group
            .handle(leader)
            .read(|state| state.session(session).is_some())
            .await
            .unwrap()
    );
    drop(leadership);
    stranger.stop().await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_stops_when_its_peers_are_of_another_cluster() {
    let mut groups = [Group::start(3).await, Group::start(3).await];
    for group in &groups {
        group.open_session().await;
    }
    // Node 3 of the first group is started with the peers of the second.
    groups[0].stop(2).await;
    let settings = groups[1].settings(2);
    groups[1].stop(2).await;
    let mixed = super::Settings {
        data_dir: groups[0].path(2),
        ..settings
    };
    let node = Arc::new(Node::start(mixed).await.unwrap());
    let why = timeout(LIMIT, node.failed()).await.expect("notices");
    assert!(why.contains("cluster") && why.contains("--peers"), "{why}");
    node.stop().await;
    drop(node);
    for group in groups {
        group.end().await;
    }
}
