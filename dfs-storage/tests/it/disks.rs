//! A node with two data directories, one of which disappears and comes back.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use dfs_common::{
    ErrorCode,
    disk::{ScrubState, ScrubVerb},
};
use dfs_proto::{
    convert::id_bytes,
    stream::{self, MessageReader},
    v1,
};
use dfs_storage::{
    config::Config,
    data_dir::DataDirError,
    scrub::checkpoint::Checkpoint,
    server::{Server, ServerError},
};

use crate::{
    fake_meta::{FakeMeta, State},
    harness::{TestNode, chunk_id, config, content, eventually, order},
};

const CHUNKS: u64 = 12;

fn held(dir: &Path) -> BTreeSet<u64> {
    (0..CHUNKS)
        .filter(|n| crate::harness::chunk_file(dir, chunk_id(*n)).exists())
        .collect()
}

/// Moves everything in `from` to `to`.
fn carry(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("mkdir");
    for entry in fs::read_dir(from).expect("list") {
        let entry = entry.expect("entry");
        fs::rename(entry.path(), to.join(entry.file_name())).expect("rename");
    }
}

/// A node with chunks on two disks, its configuration, and the disks.
async fn with_two_disks() -> (TestNode, Config, [PathBuf; 2]) {
    let (meta, address) = FakeMeta::start().await;
    let dir = tempfile::tempdir().expect("tmp");
    let [one, two] = ["one", "two"].map(|name| dir.path().join(name));
    let more = ["--data-dir", two.to_str().expect("UTF-8")];
    let config = config(&one, 1, &address.to_string(), &more);
    let server = Server::start(&config).await.expect("starts");
    let node = TestNode { id: 1, server, dir };
    eventually("beats", || meta.with(|state| !state.heartbeats.is_empty())).await;
    for n in 0..CHUNKS {
        node.put_as_member(n, &content(70_000, n)).await;
    }
    (node, config, [one, two])
}

fn failures(state: &State) -> Vec<v1::DiskFailure> {
    let notices = state
        .heartbeats
        .iter()
        .flat_map(|beat| beat.notices.clone());
    notices
        .filter_map(|notice| match notice.what {
            Some(v1::disk_notice::What::Failed(failure)) => Some(failure),
            _ => None,
        })
        .collect()
}

fn has_returned(state: &State) -> bool {
    let mut notices = state.heartbeats.iter().flat_map(|beat| &beat.notices);
    notices.any(|notice| matches!(notice.what, Some(v1::disk_notice::What::Returned(_))))
}

/// A node that heartbeats often and has [`CHUNKS`] chunks on two disks. The third path is free.
async fn registered_with_two_disks() -> (FakeMeta, TestNode, [PathBuf; 3]) {
    let (meta, address) = FakeMeta::start().await;
    meta.with(|state| state.heartbeat_ms = 50);
    let dir = tempfile::tempdir().expect("tmp");
    let [one, two, away] = ["one", "two", "away"].map(|name| dir.path().join(name));
    let more = [
        "--data-dir",
        two.to_str().expect("UTF-8"),
        "--capacity",
        "100M",
    ];
    let server = Server::start(&config(&one, 1, &address.to_string(), &more))
        .await
        .expect("starts");
    let node = TestNode { id: 1, server, dir };
    eventually("beats", || meta.with(|state| !state.heartbeats.is_empty())).await;
    for n in 0..CHUNKS {
        node.put_as_member(n, &content(1_000_000, n)).await;
    }
    (meta, node, [one, two, away])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_is_emptied_goes_alone_and_comes_back_with_its_chunks() {
    let (meta, node, [one, two, away]) = registered_with_two_disks().await;
    let first = held(&one);
    let second = held(&two);
    assert!(first.is_disjoint(&second) && first.len() + second.len() == CHUNKS as usize);
    assert_eq!(
        (first.len(), second.len()),
        (6, 6),
        "the one with most room each time"
    );
    carry(&two, &away);
    eventually("it is taken out", || {
        meta.with(|state| !failures(state).is_empty())
    })
    .await;
    let failure = meta.with(|state| failures(state)[0].clone());
    assert!(
        failure.copies == 6 && failure.reason.contains("not there any more"),
        "{failure:?}"
    );
    eventually("an inventory is asked for", || {
        meta.with(|state| state.heartbeats.iter().any(|beat| beat.inventory_due))
    })
    .await;
    let page = node
        .server
        .node()
        .on_disk(|engine| engine.list(None, 100))
        .await
        .expect("lists");
    assert_eq!(page.chunks.len(), 6);
    for n in 0..CHUNKS {
        match node.get(chunk_id(n), 0, 0).await {
            Ok((_, read)) => assert!(first.contains(&n) && read == content(1_000_000, n)),
            Err(error) => assert!(
                second.contains(&n) && error.code == ErrorCode::ChunkMissing,
                "{error}"
            ),
        }
    }
    // One of the lost chunks is copied to the remaining disk.
    let copied = *second.first().expect("six");
    node.put_as_member(copied, &content(1_000_000, copied))
        .await;
    assert!(held(&one).contains(&copied));
    carry(&away, &two);
    eventually("it is back", || meta.with(|state| has_returned(state))).await;
    for n in 0..CHUNKS {
        assert!(node.get(chunk_id(n), 0, 0).await.expect("reads").1 == content(1_000_000, n));
    }
    eventually("what is there twice is dropped", || {
        held(&one).is_disjoint(&held(&two))
    })
    .await;
    assert_eq!(held(&one).len() + held(&two).len(), CHUNKS as usize);
    eventually("it says so", || {
        let is_right =
            |beat: &v1::HeartbeatRequest| beat.disks.len() == 2 && beat.chunk_count == CHUNKS;
        meta.with(|state| state.heartbeats.last().is_some_and(is_right))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_writes_of_a_chunk_at_the_same_time_leave_one_copy() {
    let (_meta, node, [one, two, _]) = registered_with_two_disks().await;
    let id = chunk_id(CHUNKS);
    let data = content(4 << 20, 1);
    let (mut sender, body) = stream::body(8);
    let mut channel = node.channel();
    let request = stream::request("/dfs.v1.ReplicationService/ReplicateChunk", body);
    let copy = tokio::spawn(async move { stream::call(&mut channel, request).await });
    sender
        .send(Some(&node.header(id, &data, &[], 1)), data.slice(..3 << 20))
        .await
        .expect("open");
    let written = |disk: &Path| fs::read_dir(disk.join("tmp")).expect("list").count();
    eventually("the first is being written", || {
        written(&one) + written(&two) == 1
    })
    .await;
    // The other disk has more room now.
    node.put(id, &data, &[], 1).await.expect("stored");
    sender
        .send::<v1::PutChunkHeader>(None, data.slice(3 << 20..))
        .await
        .expect("open");
    sender.end();
    let mut answers = MessageReader::new(copy.await.expect("joins").expect("answers"));
    while !stream::read_message::<v1::ReplicateChunkResponse>(&mut answers)
        .await
        .expect("fine")
        .expect("more")
        .done
    {}
    assert!(
        crate::harness::chunk_file(&one, id).exists()
            != crate::harness::chunk_file(&two, id).exists()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_start_only_the_newer_copy_of_each_chunk_is_kept() {
    let (node, config, [one, two]) = with_two_disks().await;
    let TestNode { server, dir, .. } = node;
    server.stop().await;
    // As if the first disk had been repaired meanwhile, after all its chunks were copied to the second one.
    let first = held(&one);
    assert!(!first.is_empty());
    for n in &first {
        let [copy, source] =
            [&two, &one].map(|disk| crate::harness::chunk_file(disk, chunk_id(*n)));
        fs::create_dir_all(copy.parent().expect("a directory")).expect("mkdir");
        fs::copy(source, copy).expect("copied");
    }
    let server = Server::start(&config).await.expect("starts");
    eventually("one copy of each is left", || held(&one).is_empty()).await;
    assert_eq!(held(&two).len(), CHUNKS as usize);
    server.stop().await;
    drop(dir);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_any_disk_that_works_answers_unavailable_and_has_no_chunks() {
    let (meta, address) = FakeMeta::start().await;
    meta.with(|state| state.heartbeat_ms = 50);
    let dir = tempfile::tempdir().expect("tmp");
    let one = dir.path().join("one");
    let away = dir.path().join("away");
    let server = Server::start(&config(&one, 1, &address.to_string(), &[]))
        .await
        .expect("starts");
    let node = TestNode { id: 1, server, dir };
    eventually("beats", || meta.with(|state| !state.heartbeats.is_empty())).await;
    node.put_as_member(1, &content(5000, 1)).await;
    carry(&one, &away);
    eventually("it is taken out", || {
        meta.with(|state| !failures(state).is_empty())
    })
    .await;
    assert_eq!(
        node.get(chunk_id(1), 0, 0).await.expect_err("no disk").code,
        ErrorCode::Unavailable
    );
    let put = node
        .put(chunk_id(2), &content(5000, 2), &[], 1)
        .await
        .expect("an answer");
    assert!(
        put.stored.is_empty() && put.failed[0].code == ErrorCode::Unavailable as u32,
        "{put:?}"
    );
    let page = node
        .server
        .node()
        .on_disk(|engine| engine.list(None, 100))
        .await
        .expect("lists");
    assert!(
        page.chunks.is_empty() && page.last,
        "metadata is to know that nothing is left"
    );
    eventually("it says that it can hold nothing", || {
        meta.with(|state| {
            state
                .heartbeats
                .last()
                .is_some_and(|beat| beat.capacity_bytes == 0 && beat.disks[0].failed)
        })
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scrub_that_is_paused_while_its_disk_is_away_stays_paused() {
    let (meta, address) = FakeMeta::start().await;
    meta.with(|state| state.heartbeat_ms = 50);
    let dir = tempfile::tempdir().expect("tmp");
    let one = dir.path().join("one");
    let away = dir.path().join("away");
    let server = Server::start(&config(&one, 1, &address.to_string(), &[]))
        .await
        .expect("starts");
    let scrub = server.node().scrubs[0].clone();
    eventually("beats", || meta.with(|state| !state.heartbeats.is_empty())).await;
    eventually("its state is noted", || Checkpoint::load(&one).is_some()).await;
    carry(&one, &away);
    eventually("the disk is taken out", || {
        meta.with(|state| !failures(state).is_empty())
    })
    .await;
    order(&scrub, ScrubVerb::Pause);
    carry(&away, &one);
    eventually("it is back", || meta.with(|state| has_returned(state))).await;
    assert_eq!(scrub.report().state, ScrubState::Paused);
    eventually("that is noted", || {
        Checkpoint::load(&one).is_some_and(|noted| noted.paused)
    })
    .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_learns_after_a_restart_which_orders_it_has_missed() {
    let (meta, node, [one, two, away]) = registered_with_two_disks().await;
    let TestNode { server, dir, .. } = node;
    eventually("the first state is noted", || {
        [&one, &two]
            .iter()
            .all(|disk| Checkpoint::load(disk).is_some())
    })
    .await;
    carry(&one, &away);
    eventually("the disk is taken out", || {
        meta.with(|state| !failures(state).is_empty())
    })
    .await;
    for (number, verb) in [(7, v1::ScrubVerb::Start), (8, v1::ScrubVerb::Pause)] {
        let scrub = Some(v1::ScrubOrder {
            number,
            verb: verb.into(),
        });
        meta.with(|state| {
            state.answers.push_back(v1::HeartbeatResponse {
                scrub,
                ..Default::default()
            })
        });
    }
    let is_told = || {
        meta.with(|state| {
            state
                .heartbeats
                .last()
                .is_some_and(|beat| beat.scrub_order == 8)
        })
    };
    eventually("the orders are told", is_told).await;
    let told = Checkpoint::load(&two).map(|noted| (noted.paused, noted.started, noted.ordered));
    assert_eq!(told, Some((true, 7, 8)), "what is told is saved");
    let noted = |disk| {
        Checkpoint::load(disk).map(|noted| (noted.paused, noted.pass.is_some(), noted.ordered))
    };
    server.stop().await;
    carry(&away, &one);
    let third = dir.path().join("three");
    let more = [
        "--data-dir",
        two.to_str().expect("UTF-8"),
        "--data-dir",
        third.to_str().expect("UTF-8"),
    ];
    let server = Server::start(&config(&one, 1, crate::harness::NOWHERE, &more))
        .await
        .expect("starts");
    eventually("it is noted on each disk", || {
        noted(&one) == Some((true, true, 8)) && noted(&third) == Some((true, false, 8))
    })
    .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_directory_that_can_be_used_it_does_not_start() {
    let dir = tempfile::tempdir().expect("tmp");
    let file = dir.path().join("file");
    fs::write(&file, b"no directory").expect("write");
    let error = Server::start(&config(&file.join("x"), 1, crate::harness::NOWHERE, &[]))
        .await
        .expect_err("refused");
    assert!(
        matches!(error, ServerError::DataDir(_)) && error.to_string().contains("file/x"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_good_copy_beside_a_bad_one_counts_again() {
    let (meta, address) = FakeMeta::start().await;
    meta.with(|state| state.heartbeat_ms = 50);
    let dir = tempfile::tempdir().expect("tmp");
    let [one, two] = ["one", "two"].map(|name| dir.path().join(name));
    let more = [
        "--data-dir",
        two.to_str().expect("UTF-8"),
        "--scrub-tranquility",
        "0",
    ];
    let server = Server::start(&config(&one, 1, &address.to_string(), &more))
        .await
        .expect("starts");
    let node = TestNode { id: 1, server, dir };
    eventually("beats", || meta.with(|state| !state.heartbeats.is_empty())).await;
    node.put_as_member(1, &content(70_000, 1)).await;
    // As if a disk had come back after its chunks were copied to the other one.
    let [here, there] = [&one, &two].map(|disk| crate::harness::chunk_file(disk, chunk_id(1)));
    let (from, to) = if here.exists() {
        (here, there)
    } else {
        (there, here)
    };
    fs::create_dir_all(to.parent().expect("a directory")).expect("mkdir");
    fs::copy(&from, &to).expect("copied");
    let mut bytes = fs::read(&from).expect("read");
    bytes[1000] ^= 1;
    fs::write(&from, bytes).expect("spoilt");
    let scrub = Some(v1::ScrubOrder {
        number: 1,
        verb: v1::ScrubVerb::Start.into(),
    });
    meta.with(|state| {
        state.answers.push_back(v1::HeartbeatResponse {
            scrub,
            ..Default::default()
        })
    });
    eventually("the good one is told with the bad one, or after it", || {
        let id = chunk_id(1).0;
        meta.with(|state| {
            let bad = state
                .heartbeats
                .iter()
                .position(|beat| beat.quarantined.iter().any(|copy| copy.chunk_id == id[..]));
            let good = state
                .heartbeats
                .iter()
                .rposition(|beat| beat.added.iter().any(|held| held.chunk_id == id[..]));
            bad.is_some() && good >= bad
        })
    })
    .await;
    assert!(to.exists() && !from.exists());
}

/// A thread that hangs on a disk outlives its process, whose files then stay open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_disk_that_hangs_can_be_started_again() {
    let (node, config, [one, two]) = with_two_disks().await;
    let [good, hangs] = [&one, &two].map(|dir| held(dir).pop_first().expect("a chunk"));
    // Opening a pipe takes as long as nobody writes to it.
    let pipe = crate::harness::chunk_file(&two, chunk_id(hangs));
    fs::remove_file(&pipe).expect("remove");
    assert!(
        Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .expect("runs")
            .success()
    );
    let read = tokio::time::timeout(Duration::from_secs(1), node.get(chunk_id(hangs), 0, 0)).await;
    let second = Server::start(&config).await;
    let TestNode { server, dir, .. } = node;
    server.stop().await;
    let again = Server::start(&config).await;
    // Ends the call that hangs. Nothing may panic before that, because the test would wait for its thread.
    let released = fs::OpenOptions::new()
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(&pipe);
    assert!(
        read.is_err() && released.is_ok(),
        "it has hung all the time: {released:?}"
    );
    let second = second.expect_err("the directories are in use");
    assert!(
        matches!(second, ServerError::DataDir(DataDirError::Locked { .. })),
        "{second}"
    );
    let node = TestNode {
        id: 1,
        server: again.expect("starts"),
        dir,
    };
    assert!(node.get(chunk_id(good), 0, 0).await.expect("reads").1 == content(70_000, good));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_latest_chunks_of_a_lost_disk_are_named_to_each_leader() {
    let (meta, _node, [one, two, away]) = registered_with_two_disks().await;
    let ids = |chunks: &BTreeSet<u64>| {
        chunks
            .iter()
            .map(|n| id_bytes(chunk_id(*n).as_bytes()))
            .collect::<BTreeSet<_>>()
    };
    let left = ids(&held(&one));
    let lost = ids(&held(&two));
    assert!(!left.is_empty() && !lost.is_empty());
    let named = |state: &State| {
        state
            .heartbeats
            .iter()
            .flat_map(|beat| beat.removed.clone())
            .collect::<BTreeSet<_>>()
    };
    carry(&two, &away);
    eventually("they are named", || meta.with(|state| named(state) == lost)).await;

    // The leader has taken the reports. The next one has not, and neither has the same one after a restart in its term.
    for (leader_term, leadership) in [(7, 1), (7, 2)] {
        eventually("that is acknowledged", || {
            meta.with(|state| {
                state
                    .heartbeats
                    .last()
                    .is_some_and(|beat| beat.removed.is_empty())
            })
        })
        .await;
        meta.with(|state| {
            state.heartbeats.clear();
            // For each heartbeat until the end: this leader must take a partial report before it gets the rest.
            let answer = v1::HeartbeatResponse {
                leader_term,
                leadership,
                ..Default::default()
            };
            state.answers = vec![answer; 1000].into();
        });
        eventually("they are named again", || {
            meta.with(|state| named(state) == lost)
        })
        .await;
    }
}
