//! Scrub and quarantine on a complete node.

use std::{collections::BTreeSet, fs, time::Duration};

use dfs_proto::{convert::id_bytes, v1};
use dfs_storage::{engine::inspect, scrub::checkpoint::ScrubCheckpoint, server::StorageServer};
use dfs_test_wait::wait_until;
use dfs_types::disk_report::{ScrubAction, ScrubState};

use crate::{
    fake_meta::FakeMeta,
    harness::{self, TestNode, chunk_id, config, content, flip_byte, node_credentials},
};

const CHUNKS: u64 = 40;

/// Returns the content of chunk `n`. Every fourth chunk gets a file, and the others are packed.
fn chunk_content(n: u64) -> bytes::Bytes {
    content(if n.is_multiple_of(4) { 270_000 } else { 70_000 }, n)
}

/// Starts a node with chunks, registered with `meta`.
async fn start_with_chunks(
    meta: &FakeMeta,
    address: std::net::SocketAddr,
    extra_args: &[&str],
) -> TestNode {
    meta.with(|state| state.heartbeat_ms = 50);
    let dir = tempfile::tempdir().expect("tmp");
    let server = StorageServer::start(
        &config(dir.path(), 1, &address.to_string(), extra_args),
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
        node.put_local(n, &chunk_content(n)).await;
    }
    node
}

fn corrupt(node: &TestNode, n: u64) {
    node.corrupt(chunk_id(n));
}

fn send_command(meta: &FakeMeta, seq: u64, action: v1::ScrubAction) {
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

fn passes(state: &crate::fake_meta::MetaState) -> Vec<v1::ScrubPass> {
    let events = state
        .heartbeats
        .iter()
        .flat_map(|heartbeat| &heartbeat.disk_events);
    events
        .filter_map(|event| match &event.kind {
            Some(v1::disk_event::Kind::ScrubPass(pass)) => Some(*pass),
            _ => None,
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requested_pass_reports_every_corrupt_replica() {
    let (meta, address) = FakeMeta::start().await;
    let node = start_with_chunks(&meta, address, &["--scrub-tranquility", "0"]).await;
    let bad: BTreeSet<u64> = (0..CHUNKS).filter(|n| n % 5 == 3).collect();
    bad.iter().for_each(|n| corrupt(&node, *n));
    fs::OpenOptions::new()
        .write(true)
        .open(node.file(chunk_id(0)))
        .expect("open")
        .set_len(500)
        .expect("truncated");
    send_command(&meta, 7, v1::ScrubAction::Start);
    // Sent twice: a command is applied only once.
    send_command(&meta, 7, v1::ScrubAction::Start);
    wait_until("the pass is reported", || {
        meta.with(|state| !passes(state).is_empty())
    })
    .await;
    let pass = meta.with(|state| passes(state)[0]);
    assert_eq!((pass.chunks, pass.corrupt), (CHUNKS - 9, 9));
    for n in bad.iter().chain([&0]) {
        assert!(!node.stores(chunk_id(*n)));
        wait_until("reported", || {
            meta.with(|state| state.has_quarantine_report(&chunk_id(*n).0))
        })
        .await;
    }
    assert_eq!(node.quarantined(), 9);
    wait_until("the disk report includes the pass", || {
        meta.with(|state| {
            let heartbeat = state.heartbeats.last().expect("a heartbeat");
            let disk = &heartbeat.disks[0];
            let last = disk
                .scrub
                .as_ref()
                .and_then(|scrubber| scrubber.last)
                .unwrap_or_default();
            heartbeat.applied_scrub_command == 7
                && (disk.quarantined_replicas, last.corrupt, disk.chunk_count) == (9, 9, CHUNKS - 9)
        })
    })
    .await;
    assert_eq!(
        meta.with(|state| passes(state)
            .iter()
            .map(|pass| pass.ended_ns)
            .collect::<BTreeSet<_>>()
            .len()),
        1
    );
    // An intact replica can replace a corrupt replica immediately. No pass has verified the new
    // replica yet.
    node.put_local(3, &chunk_content(3)).await;
    let stat = node
        .control()
        .stat_chunks(harness::stat_request(&[1, 3, 8].map(chunk_id)))
        .await
        .expect("stat")
        .into_inner();
    assert_eq!(stat.present, [true, true, false]);
    assert!(
        stat.verified_ns[0] > 0 && stat.verified_ns[1..] == [0, 0],
        "{stat:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduled_pass_starts_and_pause_survives_restart() {
    let (meta, address) = FakeMeta::start().await;
    let extra_args = ["--scrub-interval", "1s", "--scrub-tranquility", "0"];
    let node = start_with_chunks(&meta, address, &extra_args).await;
    wait_until("two passes are reported", || {
        meta.with(|state| passes(state).len() >= 2)
    })
    .await;
    send_command(&meta, 1, v1::ScrubAction::Pause);
    wait_until("the pause is persisted", || {
        ScrubCheckpoint::load(node.dir.path()).is_some_and(|checkpoint| checkpoint.paused)
    })
    .await;
    let TestNode { server, dir, .. } = node;
    server.stop().await;
    let server = StorageServer::start(
        &config(dir.path(), 1, &address.to_string(), &extra_args),
        node_credentials(),
    )
    .await
    .expect("starts");
    let scrubber = server.node().scrubbers()[0].clone();
    tokio::time::sleep(Duration::from_millis(1500)).await;
    assert_eq!(scrubber.report().state, ScrubState::Paused);
    harness::apply_scrub_action(&scrubber, ScrubAction::Resume);
    let before = meta.with(|state| passes(state).len());
    wait_until("the scrub resumes", || {
        meta.with(|state| passes(state).len() > before)
    })
    .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pass_resumes_from_reloaded_checkpoint() {
    let (meta, address) = FakeMeta::start().await;
    let node = start_with_chunks(&meta, address, &["--scrub-tranquility", "1000"]).await;
    let mut order: Vec<u64> = (0..CHUNKS).collect();
    order.sort_by_key(|n| chunk_id(*n));
    let scrubber = node.server.node().scrubbers()[0].clone();
    harness::apply_scrub_action(&scrubber, ScrubAction::Start);
    wait_until("the pass has started", || {
        // Each command interrupts the delay between chunks.
        harness::apply_scrub_action(&scrubber, ScrubAction::Resume);
        scrubber.report().chunks >= 2
    })
    .await;
    harness::apply_scrub_action(&scrubber, ScrubAction::Pause);
    wait_until("the pause is persisted", || {
        ScrubCheckpoint::load(node.dir.path()).is_some_and(|checkpoint| checkpoint.paused)
    })
    .await;
    // Simulate a volume that came back with the checkpoint from after the first chunk.
    let mut checkpoint = ScrubCheckpoint::load(node.dir.path()).expect("the value is present");
    checkpoint
        .pass
        .as_mut()
        .expect("a pass is in progress")
        .cursor = Some(dfs_process::data_dir::AsText(chunk_id(order[0])));
    checkpoint.save(node.dir.path()).expect("saved");
    corrupt(&node, order[1]);
    scrubber.reload();
    harness::apply_scrub_action(&scrubber, ScrubAction::Resume);
    wait_until("the next chunk is read", || {
        meta.with(|state| state.has_quarantine_report(&chunk_id(order[1]).0))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quarantine_retains_chunks_without_intact_replica() {
    let (meta, address) = FakeMeta::start().await;
    let extra_args = ["--quarantine-retention", "0s", "--scrub-interval", "0"];
    let node = start_with_chunks(&meta, address, &extra_args).await;
    let lost = id_bytes(chunk_id(1).as_bytes());
    meta.with(|state| state.lost = vec![lost.clone()]);
    (1..4).for_each(|n| corrupt(&node, n));
    let confirm = (1..4).map(|n| id_bytes(chunk_id(n).as_bytes())).collect();
    meta.with(|state| {
        state.responses.push_back(v1::HeartbeatResponse {
            verify: confirm,
            ..Default::default()
        })
    });
    wait_until("all corrupt replicas are reported", || {
        meta.with(|state| (1..4).all(|n| state.has_quarantine_report(&chunk_id(n).0)))
    })
    .await;
    wait_until("the unreferenced replicas are purged", || {
        node.quarantined() == 1
    })
    .await;
    let quarantined_file = fs::read_dir(node.dir.path().join("quarantine"))
        .expect("list")
        .next()
        .expect("there is one entry")
        .expect("entry");
    assert!(
        quarantined_file
            .file_name()
            .to_string_lossy()
            .starts_with(&chunk_id(1).to_string())
    );
    assert_eq!(
        node.server.node().scrubbers()[0].report().state,
        ScrubState::Off
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_packed_replica_is_restored_when_readable_again() {
    last_replica_is_restored_when_readable_again(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_chunk_file_is_restored_when_readable_again() {
    last_replica_is_restored_when_readable_again(4).await;
}

async fn last_replica_is_restored_when_readable_again(n: u64) {
    let (meta, address) = FakeMeta::start().await;
    let node = start_with_chunks(&meta, address, &["--scrub-interval", "0"]).await;
    let [lost, other] = [n, 2].map(|n| id_bytes(chunk_id(n).as_bytes()));
    meta.with(|state| state.lost = vec![lost.clone()]);
    let confirm = |id| {
        let response = v1::HeartbeatResponse {
            verify: vec![id],
            ..Default::default()
        };
        meta.with(|state| state.responses.push_back(response));
    };
    corrupt(&node, n);
    confirm(lost.clone());
    wait_until("the corrupt replica is reported", || {
        meta.with(|state| state.has_quarantine_report(&lost))
    })
    .await;
    assert!(!node.stores(chunk_id(n)));
    let replica = &inspect::quarantined(node.dir.path()).expect("lists")[0];
    flip_byte(&replica.path, replica.offset + replica.length / 2);
    // Quarantining another replica triggers a maintenance round.
    corrupt(&node, 2);
    confirm(other);
    wait_until("the restored replica is reported", || {
        meta.with(|state| {
            let quarantined = state
                .heartbeats
                .iter()
                .position(|heartbeat| !heartbeat.quarantined.is_empty());
            let added_index = state
                .heartbeats
                .iter()
                .rposition(|heartbeat| heartbeat.added.iter().any(|entry| entry.chunk_id == lost));
            quarantined.is_some() && added_index > quarantined
        })
    })
    .await;
    assert!(node.get(chunk_id(n), 0, 0).await.expect("reads").1 == chunk_content(n));
    wait_until("the other replica stays in quarantine", || {
        node.quarantined() == 1
    })
    .await;
    let chunks = async || {
        node.server
            .node()
            .with_volumes(|volumes| volumes.usage())
            .await
            .expect("usage")
            .chunks
    };
    // The counter is updated shortly after the file is moved.
    let counted = async {
        while chunks().await != CHUNKS - 1 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), counted)
        .await
        .expect("the corrupt replica is not counted");
}
