//! Scrubs and quarantine on a complete node.

use std::{collections::BTreeSet, fs, path::Path, time::Duration};

use dfs_common::disk::{ScrubState, ScrubVerb};
use dfs_proto::{convert::id_bytes, v1};
use dfs_storage::{scrub::checkpoint::Checkpoint, server::Server};

use crate::{
    fake_meta::FakeMeta,
    harness::{self, TestNode, chunk_id, config, content, eventually},
};

const CHUNKS: u64 = 40;

/// A node with chunks, known to `meta`.
async fn filled(meta: &FakeMeta, address: std::net::SocketAddr, more: &[&str]) -> TestNode {
    meta.with(|state| state.heartbeat_ms = 50);
    let dir = tempfile::tempdir().expect("tmp");
    let server = Server::start(&config(dir.path(), 1, &address.to_string(), more))
        .await
        .expect("starts");
    let node = TestNode { id: 1, server, dir };
    eventually("beats", || meta.with(|state| !state.heartbeats.is_empty())).await;
    for n in 0..CHUNKS {
        node.put_as_member(n, &content(70_000, n)).await;
    }
    node
}

fn spoil(node: &TestNode, n: u64) {
    flip(&node.file(chunk_id(n)), n);
}

/// Damages the file of a chunk, or repairs it if it was damaged by this.
fn flip(path: &Path, n: u64) {
    let mut bytes = fs::read(path).expect("read");
    let at = (n as usize * 1000) % bytes.len();
    bytes[at] ^= 0x20;
    fs::write(path, bytes).expect("write");
}

fn order(meta: &FakeMeta, number: u64, verb: v1::ScrubVerb) {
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

fn passes(state: &crate::fake_meta::State) -> Vec<v1::ScrubPass> {
    let notices = state.heartbeats.iter().flat_map(|beat| &beat.notices);
    notices
        .filter_map(|notice| match &notice.what {
            Some(v1::disk_notice::What::Pass(pass)) => Some(*pass),
            _ => None,
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ordered_pass_finds_every_bad_copy_and_says_so() {
    let (meta, address) = FakeMeta::start().await;
    let node = filled(&meta, address, &["--scrub-tranquility", "0"]).await;
    let bad: BTreeSet<u64> = (0..CHUNKS).filter(|n| n % 5 == 3).collect();
    bad.iter().for_each(|n| spoil(&node, *n));
    fs::OpenOptions::new()
        .write(true)
        .open(node.file(chunk_id(0)))
        .expect("open")
        .set_len(500)
        .expect("cut");
    order(&meta, 7, v1::ScrubVerb::Start);
    // Sent twice: an order is carried out only once.
    order(&meta, 7, v1::ScrubVerb::Start);
    eventually("the pass is told", || {
        meta.with(|state| !passes(state).is_empty())
    })
    .await;
    let pass = meta.with(|state| passes(state)[0]);
    assert_eq!((pass.chunks, pass.bad), (CHUNKS - 9, 9));
    for n in bad.iter().chain([&0]) {
        assert!(!node.file(chunk_id(*n)).exists());
        eventually("told", || {
            meta.with(|state| state.was_told_of(&chunk_id(*n).0))
        })
        .await;
    }
    assert_eq!(node.quarantined(), 9);
    eventually("the report says so", || {
        meta.with(|state| {
            let beat = state.heartbeats.last().expect("beats");
            let disk = &beat.disks[0];
            let last = disk
                .scrub
                .as_ref()
                .and_then(|scrub| scrub.last)
                .unwrap_or_default();
            beat.scrub_order == 7
                && (disk.quarantined_copies, last.bad, disk.chunk_count) == (9, 9, CHUNKS - 9)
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
    // A good copy may take the place of a bad one at once. No pass has verified it yet, unlike the other copies.
    node.put_as_member(3, &content(70_000, 3)).await;
    let ids = [1, 3, 8].map(|n| id_bytes(chunk_id(n).as_bytes())).to_vec();
    let stat = node
        .control()
        .stat_chunks(v1::StatChunksRequest { chunk_ids: ids })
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
async fn a_pass_that_is_due_begins_by_itself_and_a_pause_survives_a_restart() {
    let (meta, address) = FakeMeta::start().await;
    let more = ["--scrub-interval", "1s", "--scrub-tranquility", "0"];
    let node = filled(&meta, address, &more).await;
    eventually("two passes", || meta.with(|state| passes(state).len() >= 2)).await;
    order(&meta, 1, v1::ScrubVerb::Pause);
    eventually("it is noted", || {
        Checkpoint::load(node.dir.path()).is_some_and(|noted| noted.paused)
    })
    .await;
    let TestNode { server, dir, .. } = node;
    server.stop().await;
    let server = Server::start(&config(dir.path(), 1, &address.to_string(), &more))
        .await
        .expect("starts");
    let scrub = server.node().scrubs[0].clone();
    tokio::time::sleep(Duration::from_millis(1500)).await;
    assert_eq!(scrub.report().state, ScrubState::Paused);
    harness::order(&scrub, ScrubVerb::Resume);
    let before = meta.with(|state| passes(state).len());
    eventually("it goes on", || {
        meta.with(|state| passes(state).len() > before)
    })
    .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pass_goes_back_with_the_state_of_its_disk() {
    let (meta, address) = FakeMeta::start().await;
    let node = filled(&meta, address, &["--scrub-tranquility", "1000"]).await;
    let mut order: Vec<u64> = (0..CHUNKS).collect();
    order.sort_by_key(|n| chunk_id(*n));
    let scrub = node.server.node().scrubs[0].clone();
    harness::order(&scrub, ScrubVerb::Start);
    eventually("it has begun", || {
        // Each order ends a pause.
        harness::order(&scrub, ScrubVerb::Resume);
        scrub.report().chunks >= 2
    })
    .await;
    harness::order(&scrub, ScrubVerb::Pause);
    eventually("it is noted", || {
        Checkpoint::load(node.dir.path()).is_some_and(|noted| noted.paused)
    })
    .await;
    // As if the disk had come back with what was saved after the first chunk.
    let mut noted = Checkpoint::load(node.dir.path()).expect("there");
    noted.pass.as_mut().expect("it is under way").cursor = Some(chunk_id(order[0]));
    noted.save(node.dir.path()).expect("saved");
    spoil(&node, order[1]);
    scrub.reload();
    harness::order(&scrub, ScrubVerb::Resume);
    eventually("the next chunk is read", || {
        meta.with(|state| state.was_told_of(&chunk_id(order[1]).0))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_quarantine_keeps_what_no_good_copy_is_left_of() {
    let (meta, address) = FakeMeta::start().await;
    let more = ["--quarantine-keep", "0s", "--scrub-interval", "0"];
    let node = filled(&meta, address, &more).await;
    let lost = id_bytes(chunk_id(1).as_bytes());
    meta.with(|state| state.lost = vec![lost.clone()]);
    (1..4).for_each(|n| spoil(&node, n));
    let confirm = (1..4).map(|n| id_bytes(chunk_id(n).as_bytes())).collect();
    meta.with(|state| {
        state.answers.push_back(v1::HeartbeatResponse {
            confirm,
            ..Default::default()
        })
    });
    eventually("all are told", || {
        meta.with(|state| (1..4).all(|n| state.was_told_of(&chunk_id(n).0)))
    })
    .await;
    eventually("the others are gone", || node.quarantined() == 1).await;
    let kept = fs::read_dir(node.dir.path().join("quarantine"))
        .expect("list")
        .next()
        .expect("one")
        .expect("entry");
    assert!(
        kept.file_name()
            .to_string_lossy()
            .starts_with(&chunk_id(1).to_string())
    );
    assert_eq!(node.server.node().scrubs[0].report().state, ScrubState::Off);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_copy_of_a_chunk_counts_again_when_it_can_be_read_again() {
    let (meta, address) = FakeMeta::start().await;
    let node = filled(&meta, address, &["--scrub-interval", "0"]).await;
    let [lost, other] = [1, 2].map(|n| id_bytes(chunk_id(n).as_bytes()));
    meta.with(|state| state.lost = vec![lost.clone()]);
    let confirm = |id| {
        let answer = v1::HeartbeatResponse {
            confirm: vec![id],
            ..Default::default()
        };
        meta.with(|state| state.answers.push_back(answer));
    };
    spoil(&node, 1);
    confirm(lost.clone());
    eventually("it is told", || meta.with(|state| state.was_told_of(&lost))).await;
    assert!(!node.file(chunk_id(1)).exists());
    let kept = fs::read_dir(node.dir.path().join("quarantine"))
        .expect("list")
        .next()
        .expect("one")
        .expect("entry");
    flip(&kept.path(), 1);
    // The next bad copy starts another round.
    spoil(&node, 2);
    confirm(other);
    eventually("it counts again", || {
        meta.with(|state| {
            let aside = state
                .heartbeats
                .iter()
                .position(|beat| !beat.quarantined.is_empty());
            let back = state
                .heartbeats
                .iter()
                .rposition(|beat| beat.added.iter().any(|held| held.chunk_id == lost));
            aside.is_some() && back > aside
        })
    })
    .await;
    assert!(node.get(chunk_id(1), 0, 0).await.expect("reads").1 == content(70_000, 1));
    eventually("the other one is kept", || node.quarantined() == 1).await;
    let chunks = async || {
        node.server
            .node()
            .on_disk(|engine| engine.usage())
            .await
            .expect("usage")
            .chunks
    };
    // A file is gone a moment before it stops counting.
    let counted = async {
        while chunks().await != CHUNKS - 1 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), counted)
        .await
        .expect("the bad copy does not count");
}
