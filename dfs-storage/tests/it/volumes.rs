//! Volume failure and recovery on a node with two data directories.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use dfs_process::data_dir::DataDirError;
use dfs_proto::{convert::id_bytes, v1};
use dfs_rpc::stream::{self, MessageReader};
use dfs_storage::{
    config::Config,
    scrub::checkpoint::ScrubCheckpoint,
    server::{ServerError, StorageServer},
    volume::dir::VolumeDirError,
};
use dfs_test_wait::wait_until;
use dfs_types::{
    ErrorCode,
    disk_report::{ScrubAction, ScrubState},
};

use crate::{
    fake_meta::{FakeMeta, MetaState},
    harness::{TestNode, apply_scrub_action, chunk_id, config, content, node_credentials},
};

const CHUNKS: u64 = 12;

fn stored_chunks(dir: &Path) -> BTreeSet<u64> {
    (0..CHUNKS)
        .filter(|n| crate::harness::chunk_file(dir, chunk_id(*n)).exists())
        .collect()
}

/// Moves everything in `from` to `to`.
fn move_contents(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("mkdir");
    for entry in fs::read_dir(from).expect("list") {
        let entry = entry.expect("entry");
        fs::rename(entry.path(), to.join(entry.file_name())).expect("rename");
    }
}

/// Starts a node with chunks on two volumes. Returns it with its configuration and the volume
/// paths.
async fn start_with_two_volumes() -> (TestNode, Config, [PathBuf; 2]) {
    let (meta, address) = FakeMeta::start().await;
    let dir = tempfile::tempdir().expect("tmp");
    let [one, two] = ["one", "two"].map(|name| dir.path().join(name));
    let extra_args = ["--data-dir", two.to_str().expect("UTF-8")];
    let config = config(&one, 1, &address.to_string(), &extra_args);
    let server = StorageServer::start(&config, node_credentials())
        .await
        .expect("starts");
    let node = TestNode { id: 1, server, dir };
    wait_until("a heartbeat arrives", || {
        meta.with(|state| !state.heartbeats.is_empty())
    })
    .await;
    for n in 0..CHUNKS {
        node.put_local(n, &content(270_000, n)).await;
    }
    (node, config, [one, two])
}

fn failures(state: &MetaState) -> Vec<v1::DiskFailure> {
    let events = state
        .heartbeats
        .iter()
        .flat_map(|heartbeat| heartbeat.disk_events.clone());
    events
        .filter_map(|event| match event.kind {
            Some(v1::disk_event::Kind::Failed(failure)) => Some(failure),
            _ => None,
        })
        .collect()
}

fn volume_recovered(state: &MetaState) -> bool {
    let mut events = state
        .heartbeats
        .iter()
        .flat_map(|heartbeat| &heartbeat.disk_events);
    events.any(|event| matches!(event.kind, Some(v1::disk_event::Kind::Recovered(_))))
}

/// Starts a node with a short heartbeat interval and [`CHUNKS`] chunks on two volumes. The third
/// path does not exist yet; tests move a volume there to simulate its failure.
async fn start_with_fast_heartbeat() -> (FakeMeta, TestNode, [PathBuf; 3]) {
    let (meta, address) = FakeMeta::start().await;
    meta.with(|state| state.heartbeat_ms = 50);
    let dir = tempfile::tempdir().expect("tmp");
    let [one, two, away] = ["one", "two", "away"].map(|name| dir.path().join(name));
    let extra_args = [
        "--data-dir",
        two.to_str().expect("UTF-8"),
        "--capacity",
        "100M",
    ];
    let server = StorageServer::start(
        &config(&one, 1, &address.to_string(), &extra_args),
        node_credentials(),
    )
    .await
    .expect("starts");
    let node = TestNode { id: 1, server, dir };
    wait_until("a heartbeat arrives", || {
        meta.with(|state| !state.heartbeats.is_empty())
    })
    .await;
    for n in 0..CHUNKS {
        node.put_local(n, &content(1_000_000, n)).await;
    }
    (meta, node, [one, two, away])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn emptied_volume_goes_offline_and_returns_with_its_chunks() {
    let (meta, node, [one, two, away]) = start_with_fast_heartbeat().await;
    let first = stored_chunks(&one);
    let second = stored_chunks(&two);
    assert!(first.is_disjoint(&second) && first.len() + second.len() == CHUNKS as usize);
    assert!(
        (4..=8).contains(&second.len()),
        "equal volumes get about the same number of chunks: {second:?}"
    );
    move_contents(&two, &away);
    wait_until("the volume is offline", || {
        meta.with(|state| !failures(state).is_empty())
    })
    .await;
    let failure = meta.with(|state| failures(state)[0].clone());
    assert!(
        failure.replicas == second.len() as u64 && failure.reason.contains("no longer exists"),
        "{failure:?}"
    );
    wait_until("a full chunk report is requested", || {
        meta.with(|state| {
            state
                .heartbeats
                .iter()
                .any(|heartbeat| heartbeat.full_report_due)
        })
    })
    .await;
    let page = node
        .server
        .node()
        .volumes()
        .list(None, 100)
        .await
        .expect("lists");
    assert_eq!(page.chunks.len(), first.len());
    for n in 0..CHUNKS {
        match node.get(chunk_id(n), 0, 0).await {
            Ok((_, read)) => assert!(first.contains(&n) && read == content(1_000_000, n)),
            Err(error) => assert!(
                second.contains(&n) && error.code == ErrorCode::ChunkMissing,
                "{error}"
            ),
        }
    }
    // One of the lost chunks is repaired onto the remaining volume.
    let copied = *second.first().expect("the volume has chunks");
    node.put_local(copied, &content(1_000_000, copied)).await;
    assert!(stored_chunks(&one).contains(&copied));
    move_contents(&away, &two);
    wait_until("the volume is back online", || {
        meta.with(|state| volume_recovered(state))
    })
    .await;
    for n in 0..CHUNKS {
        assert!(node.get(chunk_id(n), 0, 0).await.expect("reads").1 == content(1_000_000, n));
    }
    wait_until("the duplicate replica is deleted", || {
        stored_chunks(&one).is_disjoint(&stored_chunks(&two))
    })
    .await;
    assert_eq!(
        stored_chunks(&one).len() + stored_chunks(&two).len(),
        CHUNKS as usize
    );
    wait_until("the heartbeat reports both volumes", || {
        let reports_both_volumes = |heartbeat: &v1::HeartbeatRequest| {
            heartbeat.disks.len() == 2 && heartbeat.chunk_count == CHUNKS
        };
        meta.with(|state| state.heartbeats.last().is_some_and(reports_both_volumes))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn packed_chunks_go_offline_and_return_with_their_volume() {
    let (meta, node, [one, two, away]) = start_with_fast_heartbeat().await;
    let packed = 100..110;
    // The second round must find each chunk on its volume.
    for n in packed.clone().chain(packed.clone()) {
        node.put_local(n, &content(100_000, n)).await;
    }
    let stored_on = |dir: &Path| -> Vec<u64> {
        let is_stored = |n: &u64| crate::harness::locate(dir, chunk_id(*n)).is_some();
        packed.clone().filter(is_stored).collect()
    };
    let lost = stored_on(&two);
    assert_eq!(stored_on(&one).len() + lost.len(), 10);
    assert!((3..=7).contains(&lost.len()), "{lost:?}");
    let replicas = (lost.len() + stored_chunks(&two).len()) as u64;
    move_contents(&two, &away);
    wait_until("the volume is offline", || {
        meta.with(|state| {
            failures(state)
                .iter()
                .any(|failure| failure.replicas == replicas)
        })
    })
    .await;
    let error = node.get(chunk_id(lost[0]), 0, 0).await.expect_err("lost");
    assert_eq!(error.code, ErrorCode::ChunkMissing);
    node.put_local(lost[0], &content(100_000, lost[0])).await;
    move_contents(&away, &two);
    wait_until("the duplicate replica is deleted", || {
        stored_on(&two) == lost[1..]
    })
    .await;
    for n in packed {
        assert!(node.get(chunk_id(n), 0, 0).await.expect("reads").1 == content(100_000, n));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writes_of_a_chunk_leave_one_replica() {
    let (_meta, node, [one, two, _]) = start_with_fast_heartbeat().await;
    let id = chunk_id(CHUNKS);
    let data = content(4 << 20, 1);
    let (mut sender, body) = stream::body(8);
    let mut channel = node.channel_as(&crate::harness::node_credentials());
    let request = stream::request("/dfs.v1.ReplicationService/ReplicateChunk", body);
    let replicate_task = tokio::spawn(async move { stream::call(&mut channel, request).await });
    sender
        .send(Some(&node.header(id, &data, &[], 1)), data.slice(..3 << 20))
        .await
        .expect("open");
    let written = |disk: &Path| fs::read_dir(disk.join("tmp")).expect("list").count();
    wait_until("the first write has started", || {
        written(&one) + written(&two) == 1
    })
    .await;
    // The other volume now has the shorter queue.
    node.put(id, &data, &[], 1).await.expect("stored");
    sender
        .send::<v1::PutChunkHeader>(None, data.slice(3 << 20..))
        .await
        .expect("open");
    sender.end();
    let mut responses = MessageReader::new(
        replicate_task
            .await
            .expect("the task does not panic")
            .expect("responds"),
    );
    while !stream::read_message::<v1::ReplicateChunkResponse>(&mut responses)
        .await
        .expect("valid response")
        .expect("stream is not finished")
        .done
    {}
    assert!(
        crate::harness::chunk_file(&one, id).exists()
            != crate::harness::chunk_file(&two, id).exists()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn startup_keeps_only_the_newer_duplicate() {
    let (node, config, [one, two]) = start_with_two_volumes().await;
    let TestNode { server, dir, .. } = node;
    server.stop().await;
    // Simulate a first volume that recovered after all its chunks were repaired onto the second.
    let first = stored_chunks(&one);
    assert!(!first.is_empty());
    for n in &first {
        let [replica, source] =
            [&two, &one].map(|disk| crate::harness::chunk_file(disk, chunk_id(*n)));
        fs::create_dir_all(replica.parent().expect("a directory")).expect("mkdir");
        fs::copy(source, replica).expect("copied");
    }
    let server = StorageServer::start(&config, node_credentials())
        .await
        .expect("starts");
    wait_until("one replica of each chunk is left", || {
        stored_chunks(&one).is_empty()
    })
    .await;
    assert_eq!(stored_chunks(&two).len(), CHUNKS as usize);
    server.stop().await;
    drop(dir);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_all_volumes_offline_is_unavailable_and_reports_no_chunks() {
    let (meta, address) = FakeMeta::start().await;
    meta.with(|state| state.heartbeat_ms = 50);
    let dir = tempfile::tempdir().expect("tmp");
    let one = dir.path().join("one");
    let away = dir.path().join("away");
    let server = StorageServer::start(
        &config(&one, 1, &address.to_string(), &[]),
        node_credentials(),
    )
    .await
    .expect("starts");
    let node = TestNode { id: 1, server, dir };
    wait_until("a heartbeat arrives", || {
        meta.with(|state| !state.heartbeats.is_empty())
    })
    .await;
    node.put_local(1, &content(5000, 1)).await;
    move_contents(&one, &away);
    wait_until("the volume is offline", || {
        meta.with(|state| !failures(state).is_empty())
    })
    .await;
    assert_eq!(
        node.get(chunk_id(1), 0, 0)
            .await
            .expect_err("no volume is online")
            .code,
        ErrorCode::Unavailable
    );
    let put = node
        .put(chunk_id(2), &content(5000, 2), &[], 1)
        .await
        .expect("a response");
    assert!(
        put.stored.is_empty() && put.failed[0].code == ErrorCode::Unavailable as u32,
        "{put:?}"
    );
    let page = node
        .server
        .node()
        .volumes()
        .list(None, 100)
        .await
        .expect("lists");
    assert!(
        page.chunks.is_empty() && page.last,
        "the leader must learn that no chunk is left"
    );
    wait_until("the heartbeat reports zero capacity", || {
        meta.with(|state| {
            state
                .heartbeats
                .last()
                .is_some_and(|heartbeat| heartbeat.capacity_bytes == 0 && heartbeat.disks[0].failed)
        })
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrub_paused_while_volume_is_offline_stays_paused() {
    let (meta, address) = FakeMeta::start().await;
    meta.with(|state| state.heartbeat_ms = 50);
    let dir = tempfile::tempdir().expect("tmp");
    let one = dir.path().join("one");
    let away = dir.path().join("away");
    let server = StorageServer::start(
        &config(&one, 1, &address.to_string(), &[]),
        node_credentials(),
    )
    .await
    .expect("starts");
    let scrubber = server.node().scrubbers()[0].clone();
    wait_until("a heartbeat arrives", || {
        meta.with(|state| !state.heartbeats.is_empty())
    })
    .await;
    wait_until("the checkpoint is saved", || {
        ScrubCheckpoint::load(&one).is_some()
    })
    .await;
    move_contents(&one, &away);
    wait_until("the volume is offline", || {
        meta.with(|state| !failures(state).is_empty())
    })
    .await;
    apply_scrub_action(&scrubber, ScrubAction::Pause);
    move_contents(&away, &one);
    wait_until("the volume is back online", || {
        meta.with(|state| volume_recovered(state))
    })
    .await;
    assert_eq!(scrubber.report().state, ScrubState::Paused);
    wait_until("the pause is persisted", || {
        ScrubCheckpoint::load(&one).is_some_and(|checkpoint| checkpoint.paused)
    })
    .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volume_catches_up_on_scrub_commands_after_restart() {
    let (meta, node, [one, two, away]) = start_with_fast_heartbeat().await;
    let TestNode { server, dir, .. } = node;
    wait_until("the initial checkpoints are saved", || {
        [&one, &two]
            .iter()
            .all(|disk| ScrubCheckpoint::load(disk).is_some())
    })
    .await;
    move_contents(&one, &away);
    wait_until("the volume is offline", || {
        meta.with(|state| !failures(state).is_empty())
    })
    .await;
    for (seq, action) in [(7, v1::ScrubAction::Start), (8, v1::ScrubAction::Pause)] {
        let command = Some(v1::ScrubCommand {
            seq,
            action: action.into(),
        });
        meta.with(|state| {
            state.responses.push_back(v1::HeartbeatResponse {
                scrub: command,
                ..Default::default()
            })
        });
    }
    let is_reported = || {
        meta.with(|state| {
            state
                .heartbeats
                .last()
                .is_some_and(|heartbeat| heartbeat.applied_scrub_command == 8)
        })
    };
    wait_until("the commands are acknowledged", is_reported).await;
    let persisted = ScrubCheckpoint::load(&two).map(|checkpoint| {
        (
            checkpoint.paused,
            checkpoint.last_start_command,
            checkpoint.last_command,
        )
    });
    assert_eq!(
        persisted,
        Some((true, 7, 8)),
        "acknowledged commands are persisted"
    );
    let checkpoint = |disk| {
        ScrubCheckpoint::load(disk).map(|checkpoint| {
            (
                checkpoint.paused,
                checkpoint.pass.is_some(),
                checkpoint.last_command,
            )
        })
    };
    server.stop().await;
    move_contents(&away, &one);
    let third = dir.path().join("three");
    let extra_args = [
        "--data-dir",
        two.to_str().expect("UTF-8"),
        "--data-dir",
        third.to_str().expect("UTF-8"),
    ];
    let server = StorageServer::start(
        &config(&one, 1, crate::harness::NOWHERE, &extra_args),
        node_credentials(),
    )
    .await
    .expect("starts");
    wait_until("the commands are persisted on each volume", || {
        checkpoint(&one) == Some((true, true, 8)) && checkpoint(&third) == Some((true, false, 8))
    })
    .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn startup_fails_without_a_usable_directory() {
    let dir = tempfile::tempdir().expect("tmp");
    let file = dir.path().join("file");
    fs::write(&file, b"no directory").expect("write");
    let error = StorageServer::start(
        &config(&file.join("x"), 1, crate::harness::NOWHERE, &[]),
        node_credentials(),
    )
    .await
    .expect_err("rejected");
    assert!(
        matches!(error, ServerError::DataDir(_)) && error.to_string().contains("file/x"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn intact_duplicate_is_reported_after_quarantine() {
    let (meta, address) = FakeMeta::start().await;
    meta.with(|state| state.heartbeat_ms = 50);
    let dir = tempfile::tempdir().expect("tmp");
    let [one, two] = ["one", "two"].map(|name| dir.path().join(name));
    let extra_args = [
        "--data-dir",
        two.to_str().expect("UTF-8"),
        "--scrub-tranquility",
        "0",
    ];
    let server = StorageServer::start(
        &config(&one, 1, &address.to_string(), &extra_args),
        node_credentials(),
    )
    .await
    .expect("starts");
    let node = TestNode { id: 1, server, dir };
    wait_until("a heartbeat arrives", || {
        meta.with(|state| !state.heartbeats.is_empty())
    })
    .await;
    node.put_local(1, &content(270_000, 1)).await;
    // Simulate a volume that came back after its chunks were repaired onto the other one.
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
    fs::write(&from, bytes).expect("write");
    let command = Some(v1::ScrubCommand {
        seq: 1,
        action: v1::ScrubAction::Start.into(),
    });
    meta.with(|state| {
        state.responses.push_back(v1::HeartbeatResponse {
            scrub: command,
            ..Default::default()
        })
    });
    wait_until(
        "the intact replica is reported with or after the corrupt one",
        || {
            let id = chunk_id(1).0;
            meta.with(|state| {
                let bad = state.heartbeats.iter().position(|heartbeat| {
                    heartbeat
                        .quarantined
                        .iter()
                        .any(|replica| replica.chunk_id == id[..])
                });
                let good = state.heartbeats.iter().rposition(|heartbeat| {
                    heartbeat.added.iter().any(|entry| entry.chunk_id == id[..])
                });
                bad.is_some() && good >= bad
            })
        },
    )
    .await;
    assert!(to.exists() && !from.exists());
}

/// A thread blocked on a hung disk outlives its process and keeps its files open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_hung_disk_can_restart() {
    let (node, config, [one, two]) = start_with_two_volumes().await;
    let [readable_chunk, blocked_chunk] =
        [&one, &two].map(|dir| stored_chunks(dir).pop_first().expect("a chunk"));
    // Opening a FIFO for reading blocks until a writer opens it.
    let pipe = crate::harness::chunk_file(&two, chunk_id(blocked_chunk));
    fs::remove_file(&pipe).expect("remove");
    assert!(
        Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .expect("mkfifo runs")
            .success()
    );
    let read = tokio::time::timeout(
        Duration::from_secs(1),
        node.get(chunk_id(blocked_chunk), 0, 0),
    )
    .await;
    let start_while_running = StorageServer::start(&config, node_credentials()).await;
    let TestNode { server, dir, .. } = node;
    server.stop().await;
    let restart = StorageServer::start(&config, node_credentials()).await;
    // Unblock the hung call. Nothing may panic before this, because the test would wait for its
    // thread.
    let released = fs::OpenOptions::new()
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(&pipe);
    assert!(
        read.is_err() && released.is_ok(),
        "the read stayed blocked: {released:?}"
    );
    let start_while_running = start_while_running.expect_err("the directories are in use");
    assert!(
        matches!(
            start_while_running,
            ServerError::DataDir(VolumeDirError::Dir(DataDirError::Locked { .. }))
        ),
        "{start_while_running}"
    );
    let node = TestNode {
        id: 1,
        server: restart.expect("starts"),
        dir,
    };
    assert!(
        node.get(chunk_id(readable_chunk), 0, 0)
            .await
            .expect("reads")
            .1
            == content(270_000, readable_chunk)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recent_losses_are_reported_to_each_leader() {
    let (meta, _node, [one, two, away]) = start_with_fast_heartbeat().await;
    let ids = |chunks: &BTreeSet<u64>| {
        chunks
            .iter()
            .map(|n| id_bytes(chunk_id(*n).as_bytes()))
            .collect::<BTreeSet<_>>()
    };
    let left = ids(&stored_chunks(&one));
    let lost = ids(&stored_chunks(&two));
    assert!(!left.is_empty() && !lost.is_empty());
    let reported_removed = |state: &MetaState| {
        state
            .heartbeats
            .iter()
            .flat_map(|heartbeat| heartbeat.removed.clone())
            .collect::<BTreeSet<_>>()
    };
    move_contents(&two, &away);
    wait_until("the lost chunks are reported", || {
        meta.with(|state| reported_removed(state) == lost)
    })
    .await;

    // Loss reports are kept only in the leader's memory, so the node resends them when the leader's
    // term or incarnation changes.
    for (leader_term, leader_incarnation) in [(7, 1), (7, 2)] {
        wait_until("the report is acknowledged", || {
            meta.with(|state| {
                state
                    .heartbeats
                    .last()
                    .is_some_and(|heartbeat| heartbeat.removed.is_empty())
            })
        })
        .await;
        meta.with(|state| {
            state.heartbeats.clear();
            // Respond to all further heartbeats as the new leader. The node sends the next part of
            // a report only after the previous part is acknowledged.
            let response = v1::HeartbeatResponse {
                leader_term,
                leader_incarnation,
                ..Default::default()
            };
            state.responses = vec![response; 1000].into();
        });
        wait_until("the lost chunks are reported again", || {
            meta.with(|state| reported_removed(state) == lost)
        })
        .await;
    }
}
