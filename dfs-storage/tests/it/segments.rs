//! Segments on a real directory: costs, recovery, corruption, reclamation and crash points.

use std::{
    collections::BTreeSet,
    env, fs,
    os::unix::{fs::FileExt as _, process::ExitStatusExt as _},
    panic::UnwindSafe,
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use dfs_os::failpoint;
use dfs_storage::engine::{
    EngineError, IoCounters, OnUnreadable, PACKED_BYTES_LIMIT, PackOutcome, SpaceClass,
    VerifyOutcome, VolumeEngine, VolumeLimits, WholeChunk, WriteOutcome,
    inspect::{self, ReplicaKind},
};
use dfs_types::{ChunkId, ErrorCode};
use tempfile::TempDir;

use crate::harness::{chunk_id, content, flip_byte, info, locate};

const CREATED: PackOutcome = PackOutcome::Packed(WriteOutcome::Created);
const LIMITS: VolumeLimits = VolumeLimits {
    capacity: None,
    reserve: Some(0),
    share: 1,
};

pub(crate) fn open(dir: &Path) -> VolumeEngine {
    VolumeEngine::open(dir, LIMITS, Arc::default()).expect("opens")
}

pub(crate) fn open_counted(dir: &Path) -> (VolumeEngine, Arc<IoCounters>) {
    let counters = Arc::<IoCounters>::default();
    let engine = VolumeEngine::open(dir, LIMITS, counters.clone()).expect("opens");
    (engine, counters)
}

pub(crate) fn chunk(n: u64, length: usize) -> WholeChunk {
    let data = content(length, n);
    WholeChunk::new(info(chunk_id(n), &data), data).expect("valid")
}

/// Stores the chunks with one group commit.
pub(crate) fn store(engine: &VolumeEngine, numbers: impl IntoIterator<Item = u64>, length: usize) {
    let chunks: Vec<_> = numbers.into_iter().map(|n| chunk(n, length)).collect();
    let outcomes = engine.pack(&chunks.iter().collect::<Vec<_>>());
    assert_eq!(outcomes.expect("stores"), vec![CREATED; chunks.len()]);
}

pub(crate) fn delete(engine: &VolumeEngine, numbers: impl IntoIterator<Item = u64>) {
    for n in numbers {
        assert!(engine.delete(chunk_id(n)).expect("deletes"), "chunk {n}");
    }
    engine.persist_deletions();
}

pub(crate) fn assert_readable(engine: &VolumeEngine, n: u64) {
    let stored = engine.open_chunk(chunk_id(n)).expect("opens");
    let mut data = vec![0; stored.info().length as usize];
    stored.read_at(&mut data, 0).expect("reads");
    assert!(data == content(data.len(), n), "chunk {n}");
}

/// Asserts that the engine has exactly these chunks, and that they are intact.
pub(crate) fn assert_stores(engine: &VolumeEngine, numbers: impl IntoIterator<Item = u64>) {
    let mut expected = Vec::new();
    for n in numbers {
        assert_readable(engine, n);
        expected.push(chunk_id(n));
    }
    expected.sort_unstable();
    assert_eq!(engine.ids(None, usize::MAX).expect("lists"), expected);
    assert_eq!(engine.counts().0, expected.len() as u64);
}

/// Runs one maintenance round, and returns the chunks that it found damaged.
pub(crate) fn maintain(engine: &VolumeEngine) -> Vec<ChunkId> {
    let tasks = engine.plan_maintenance().into_iter();
    tasks
        .flat_map(|task| engine.maintain(task).expect("succeeds"))
        .collect()
}

/// Runs the maintenance rounds of a node that is idle for five seconds.
pub(crate) fn settle(engine: &VolumeEngine) -> Vec<ChunkId> {
    (0..5).flat_map(|_| maintain(engine)).collect()
}

pub(crate) fn segments(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir.join("segments/000000")).expect("lists");
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("entry").path()).collect();
    paths.sort();
    paths
}

fn segment_bytes(dir: &Path) -> u64 {
    let paths = segments(dir).into_iter();
    paths.map(|path| path.metadata().expect("stat").len()).sum()
}

/// Runs `test` in a tmpfs of `size`, which needs root.
pub(crate) fn with_tmpfs(size: &str, test: impl FnOnce(&TempDir) + UnwindSafe) {
    let tmp = tempfile::tempdir().expect("tmp");
    let mounted = Command::new("mount")
        .args(["-t", "tmpfs", "-o", &format!("size={size}"), "dfs-test"])
        .arg(tmp.path())
        .status();
    assert!(mounted.expect("mount runs").success());
    let result = std::panic::catch_unwind(|| test(&tmp));
    let unmounted = Command::new("umount").arg(tmp.path()).status();
    assert!(unmounted.expect("umount runs").success());
    if let Err(panic) = result {
        std::panic::resume_unwind(panic);
    }
}

fn corrupt(dir: &Path, n: u64) {
    let replica = locate(dir, chunk_id(n)).expect("stored");
    flip_byte(&replica.path, replica.offset);
}

fn quarantine(engine: &VolumeEngine, n: u64) {
    let outcome = engine.verify_or_quarantine(chunk_id(n), OnUnreadable::Fail);
    assert!(
        matches!(outcome, Ok(VerifyOutcome::Quarantined { .. })),
        "{outcome:?}"
    );
}

#[test]
fn small_chunks_need_few_inodes_and_little_overhead() {
    let tmp = tempfile::tempdir().expect("tmp");
    let (engine, counters) = open_counted(tmp.path());
    for batch in 0..200 {
        store(&engine, batch * 50..(batch + 1) * 50, 1024);
    }
    assert_eq!(counters.data_syncs(), 200, "one sync per group commit");
    settle(&engine);
    assert_eq!(segments(tmp.path()).len(), 2);
    assert_eq!(
        fs::read_dir(tmp.path().join("chunks"))
            .expect("lists")
            .count(),
        0
    );
    let bytes = segment_bytes(tmp.path());
    assert!(bytes <= 10_000 * 1024 * 5 / 4, "{bytes} bytes");
    let (chunks, used) = engine.counts();
    assert_eq!(chunks, 10_000);
    assert!(bytes - used <= 256 << 10, "only the zeros do not count");
    drop(engine);
    let engine = open(tmp.path());
    assert_stores(&engine, 0..10_000);
    assert_eq!(engine.counts().1, bytes);
}

#[test]
fn synced_small_chunk_costs_one_sync_and_at_most_16_kib() {
    for length in [200, 4096] {
        let tmp = tempfile::tempdir().expect("tmp");
        let (engine, counters) = open_counted(tmp.path());
        for count in 1..=100 {
            store(&engine, [count], length);
            assert_eq!(counters.data_syncs(), count);
            assert!(counters.written_bytes() <= count * (16 << 10));
            assert!(segment_bytes(tmp.path()) <= count * (8 << 10));
        }
        assert_eq!(
            counters.metadata_syncs(),
            2,
            "the new segment's directories"
        );
    }
}

#[test]
fn short_lived_chunks_cost_at_most_four_times_their_size() {
    const CHUNKS: u64 = 2400;
    let tmp = tempfile::tempdir().expect("tmp");
    let (engine, counters) = open_counted(tmp.path());
    for n in 0..CHUNKS {
        store(&engine, [n], 4096);
    }
    // The chunks die in steps that each affect every segment, as when windows are compacted.
    for step in 0..15 {
        delete(&engine, (0..CHUNKS).filter(|n| n % 16 == step));
        maintain(&engine);
    }
    settle(&engine);
    let survivors = || (0..CHUNKS).filter(|n| n % 16 == 15);
    assert_stores(&engine, survivors());
    let written = counters.written_bytes();
    assert!(written <= 4 * CHUNKS * 4096, "{written} bytes");
    assert!(segment_bytes(tmp.path()) <= CHUNKS / 16 * 4096 * 3 / 2);
    // The survivors are in the active segment.
    delete(&engine, survivors());
    settle(&engine);
    assert_eq!((engine.counts(), segments(tmp.path())), ((0, 0), vec![]));
    store(&engine, [0], 10);
}

#[test]
fn mostly_live_segment_is_not_rewritten() {
    let tmp = tempfile::tempdir().expect("tmp");
    let (engine, counters) = open_counted(tmp.path());
    store(&engine, 0..10, 1000);
    delete(&engine, 0..4);
    settle(&engine);
    assert_eq!(counters.data_syncs(), 1);
}

#[test]
fn deletions_survive_a_restart_in_every_segment_state() {
    let tmp = tempfile::tempdir().expect("tmp");
    let engine = open(tmp.path());
    store(&engine, 0..10, 1000);
    delete(&engine, [0]);
    drop(engine);
    let engine = open(tmp.path());
    assert_stores(&engine, 1..10);
    delete(&engine, [1]);
    engine.seal_segments().expect("seals");
    delete(&engine, [2]);
    // The chunk returns in a new segment and is deleted there too.
    store(&engine, [2], 1000);
    delete(&engine, [2]);
    drop(engine);
    assert_stores(&open(tmp.path()), 3..10);
    assert_eq!(inspect::replicas(tmp.path()).expect("lists").len(), 7);
}

#[test]
fn deletion_that_cannot_be_marked_in_the_active_segment_is_sealed_later() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let engine = open(dir.path());
    store(&engine, 0..4, 100);
    let segment = segments(dir.path()).remove(0);
    let hidden = dir.path().join("hidden");
    fs::rename(&segment, &hidden).expect("renames");
    delete(&engine, [0]);
    fs::rename(&hidden, &segment).expect("renames");
    settle(&engine);
    drop(engine);
    assert_stores(&open(dir.path()), 1..4);
}

#[test]
fn startup_uses_the_footer_and_rebuilds_a_corrupt_one() {
    let tmp = tempfile::tempdir().expect("tmp");
    let engine = open(tmp.path());
    store(&engine, 0..10, 1000);
    engine.seal_segments().expect("seals");
    drop(engine);
    let path = &segments(tmp.path())[0];
    let size = path.metadata().expect("stat").len();
    // A scan would not find a record with a corrupt header.
    flip_byte(path, 0);
    assert_eq!(open(tmp.path()).counts().0, 10);
    flip_byte(path, 0);
    flip_byte(path, size - 100);
    let engine = open(tmp.path());
    assert_stores(&engine, 0..10);
    maintain(&engine);
    assert_eq!(path.metadata().expect("stat").len(), size);
    assert_eq!(open(tmp.path()).plan_maintenance(), [], "sealed again");
}

#[test]
fn torn_tail_loses_nothing_acknowledged() {
    let tmp = tempfile::tempdir().expect("tmp");
    let engine = open(tmp.path());
    store(&engine, 0..3, 3000);
    store(&engine, 3..6, 3000);
    drop(engine);
    let torn = locate(tmp.path(), chunk_id(3)).expect("stored");
    let cut = locate(tmp.path(), chunk_id(5)).expect("stored");
    let file = fs::File::options()
        .write(true)
        .open(&torn.path)
        .expect("opens");
    file.write_all_at(&[0; 512], torn.offset + 100)
        .expect("writes");
    file.set_len(cut.offset + 100).expect("truncates");
    let engine = open(tmp.path());
    assert_stores(&engine, [0, 1, 2, 4]);
    assert_eq!(engine.list(None, 10).expect("lists").damaged, []);
    store(&engine, [3, 5], 3000);
    settle(&engine);
    drop(engine);
    assert_stores(&open(tmp.path()), 0..6);
}

#[test]
fn corruption_in_an_unsealed_segment_hides_no_other_record() {
    let tmp = tempfile::tempdir().expect("tmp");
    let engine = open(tmp.path());
    for n in 0..5 {
        store(&engine, [n], 3000);
    }
    drop(engine);
    let bad_header = locate(tmp.path(), chunk_id(1)).expect("stored");
    flip_byte(&bad_header.path, bad_header.offset - 50);
    corrupt(tmp.path(), 2);
    let engine = open(tmp.path());
    let page = engine.list(None, 10).expect("lists");
    assert_eq!((page.chunks.len(), page.damaged), (3, vec![chunk_id(2)]));
    quarantine(&engine, 2);
    assert_stores(&engine, [0, 3, 4]);
}

#[test]
fn quarantined_record_outlives_its_segment_and_can_be_restored() {
    let tmp = tempfile::tempdir().expect("tmp");
    let engine = open(tmp.path());
    store(&engine, 0..3, 10_000);
    engine.seal_segments().expect("seals");
    corrupt(tmp.path(), 1);
    assert!(matches!(
        engine.verify(chunk_id(1)),
        Err(EngineError::Corrupt { .. })
    ));
    quarantine(&engine, 1);
    let quarantine_size = engine.quarantine_size();
    drop(engine);
    let engine = open(tmp.path());
    assert_stores(&engine, [0, 2]);
    assert_eq!(engine.quarantine_size(), quarantine_size);
    delete(&engine, [0, 2]);
    settle(&engine);
    assert!(segments(tmp.path()).is_empty());

    let replica = &engine.quarantined().expect("lists")[0];
    assert_eq!(engine.restore(replica).expect("reads"), None);
    let location = &inspect::quarantined(tmp.path()).expect("lists")[0];
    flip_byte(&location.path, location.offset);
    let restored = engine.restore(replica).expect("restores");
    assert_eq!(restored.as_ref(), Some(chunk(1, 10_000).info()));
    assert_stores(&engine, [1]);
    assert_eq!(engine.quarantine_size(), (0, 0));
}

#[test]
fn corrupt_record_is_not_copied_and_keeps_its_segment_until_quarantined() {
    let tmp = tempfile::tempdir().expect("tmp");
    let engine = open(tmp.path());
    store(&engine, 0..10, 1000);
    corrupt(tmp.path(), 9);
    delete(&engine, 0..8);
    assert_eq!(settle(&engine), [chunk_id(9)]);
    assert_eq!(segments(tmp.path()).len(), 2);
    quarantine(&engine, 9);
    settle(&engine);
    assert_eq!(segments(tmp.path()).len(), 1);
    assert_stores(&engine, [8]);
}

#[test]
fn write_is_idempotent_and_replaces_only_a_corrupt_record() {
    let tmp = tempfile::tempdir().expect("tmp");
    let engine = open(tmp.path());
    let original = chunk(1, 1000);
    let outcomes = engine.pack(&[&original, &original, &chunk(1, 999)]);
    let exists = PackOutcome::Packed(WriteOutcome::AlreadyExists);
    assert_eq!(
        outcomes.expect("stores"),
        [CREATED, exists, PackOutcome::Conflict]
    );
    assert!(matches!(
        engine.begin(chunk(1, 300_000).info().clone(), SpaceClass::Regular),
        Err(EngineError::Conflict(_))
    ));
    corrupt(tmp.path(), 1);
    store(&engine, [1], 1000);
    assert_stores(&engine, [1]);
    assert_eq!(engine.quarantine_size().0, 1);
    let stored = engine.open_chunk(chunk_id(1)).expect("opens");
    stored
        .read_at(&mut [0; 2], 999)
        .expect_err("beyond the end");
}

#[test]
fn pages_cover_segments_and_chunk_files() {
    let tmp = tempfile::tempdir().expect("tmp");
    let engine = open(tmp.path());
    let large = chunk(99, PACKED_BYTES_LIMIT as usize);
    assert_eq!(
        engine.pack(&[&large]).expect("runs"),
        [PackOutcome::NeedsFile]
    );
    store(&engine, 0..20, 100);
    for n in 20..30 {
        let chunk = chunk(n, 100);
        let mut writer = engine
            .begin(chunk.info().clone(), SpaceClass::Regular)
            .expect("begins");
        writer
            .append(std::slice::from_ref(chunk.data()))
            .expect("appends");
        writer.finish().expect("finishes");
    }
    assert_stores(&engine, 0..30);
    let replicas = inspect::replicas(tmp.path()).expect("lists");
    let packed = replicas
        .iter()
        .filter(|replica| replica.kind == ReplicaKind::Packed);
    assert_eq!((packed.count(), replicas.len()), (20, 30));
    for limit in [1, 7, 30, 100] {
        let mut found = Vec::new();
        loop {
            let page = engine.list(found.last().copied(), limit).expect("lists");
            assert!(page.chunks.len() <= limit);
            found.extend(page.chunks.iter().map(|entry| entry.id));
            if page.last {
                break;
            }
        }
        assert_eq!(found, engine.ids(None, 100).expect("lists"));
    }
    delete(&engine, 0..20);
    settle(&engine);
    store(&engine, [0], 100);
    let in_file = engine.pack(&[&chunk(20, 100)]).expect("runs");
    assert_eq!(in_file, [PackOutcome::NeedsFile], "no second replica");
}

#[test]
fn capacity_is_enforced_and_reclaimed_when_exhausted() {
    let tmp = tempfile::tempdir().expect("tmp");
    let limits = VolumeLimits {
        capacity: Some(105_000),
        ..LIMITS
    };
    let engine = VolumeEngine::open(tmp.path(), limits, Arc::default()).expect("opens");
    for n in 0..10 {
        store(&engine, [n], 10_000);
    }
    let error = engine.pack(&[&chunk(10, 10_000)]).expect_err("full");
    assert_eq!(error.code(), ErrorCode::NoSpace);
    // Much less than half of the segment.
    delete(&engine, 0..2);
    settle(&engine);
    store(&engine, 10..12, 10_000);
    assert_stores(&engine, 2..12);
}

#[test]
fn preallocation_takes_no_available_space() {
    let tmp = tempfile::tempdir().expect("tmp");
    let limits = VolumeLimits {
        capacity: Some(100 << 20),
        ..LIMITS
    };
    let engine = VolumeEngine::open(tmp.path(), limits, Arc::default()).expect("opens");
    let available = engine.usage().expect("is known").available_bytes;
    for n in 0..20 {
        store(&engine, [n], 10_000);
        let last = locate(tmp.path(), chunk_id(n)).expect("stored");
        let usage = engine.usage().expect("is known");
        assert_eq!(usage.used_bytes, last.offset + last.length);
        assert_eq!(usage.available_bytes, available - usage.used_bytes);
        assert!(fs::metadata(&last.path).expect("exists").len() > usage.used_bytes);
    }
}

#[test]
#[ignore = "needs the privilege to mount file systems"]
fn failed_write_is_not_acknowledged_and_does_not_affect_later_records() {
    with_tmpfs("32m", |tmp| {
        let engine = open(tmp.path());
        store(&engine, 0..4, 10_000);
        // Without its preallocated blocks, the next append runs out of space in the middle.
        let last = locate(tmp.path(), chunk_id(3)).expect("stored");
        let file = fs::File::options()
            .write(true)
            .open(&last.path)
            .expect("opens");
        file.set_len(last.offset + last.length).expect("truncates");
        let filler = tmp.path().join("filler");
        fs::write(&filler, vec![1; 32 << 20]).expect_err("fills the disk");
        let error = engine
            .pack(&[&chunk(4, 10), &chunk(5, 5000)])
            .expect_err("full");
        assert_eq!(error.code(), ErrorCode::NoSpace);
        delete(&engine, [0]);
        assert_stores(&engine, 1..4);
        fs::remove_file(filler).expect("removes");
        store(&engine, [6], 5000);
        drop(engine);
        assert_stores(&open(tmp.path()), [1, 2, 3, 6]);
    });
}

#[test]
fn removed_segment_is_detected_and_takes_no_more_writes() {
    let tmp = tempfile::tempdir().expect("tmp");
    let engine = open(tmp.path());
    store(&engine, 0..3, 1000);
    fs::remove_file(&segments(tmp.path())[0]).expect("removes");
    engine.pack(&[&chunk(3, 1000)]).expect_err("not durable");
    assert!(matches!(
        engine.open_chunk(chunk_id(0)),
        Err(EngineError::Missing(_))
    ));
    store(&engine, [0, 3], 1000);
    assert!(engine.is_root_unchanged().expect("probes") && engine.take_dirs_removed());
    assert_stores(&engine, [0, 3]);
    fs::remove_dir_all(tmp.path().join("segments")).expect("removes");
    assert!(!engine.is_root_unchanged().expect("probes"));
}

#[test]
fn readers_are_not_disturbed_by_reclamation() {
    let tmp = tempfile::tempdir().expect("tmp");
    let engine = open(tmp.path());
    store(&engine, 0..4, 1000);
    let opened = engine.open_chunk(chunk_id(0)).expect("opens");
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                (0..4).for_each(|n| assert_readable(&engine, n));
            }
        });
        let rewriter = scope.spawn(|| {
            for _ in 0..40 {
                let before = segments(tmp.path());
                store(&engine, [9], 10_000);
                delete(&engine, [9]);
                settle(&engine);
                assert_ne!(segments(tmp.path()), before);
            }
        });
        let rewritten = rewriter.join();
        is_done.store(true, Ordering::Relaxed);
        rewritten.expect("no panic");
    });
    let mut data = vec![0; 1000];
    opened.read_at(&mut data, 0).expect("reads");
    assert!(data == content(1000, 0));
}

/// The environment variable with the data directory of [`crash_workload`].
const CRASH_DIR: &str = "DFS_TEST_CRASH_DIR";

/// Passes every crash point of segments, and prints each step that has been acknowledged.
fn crash_workload(dir: &Path) {
    failpoint::arm().expect("known");
    let engine = open(dir);
    for n in 0..10 {
        store(&engine, [n], 5000);
        println!("stored {n}");
    }
    engine.seal_segments().expect("seals");
    maintain(&engine);
    for n in 0..6 {
        println!("deleting {n}");
        delete(&engine, [n]);
        println!("deleted {n}");
    }
    settle(&engine);
    store(&engine, [10], 5000);
    println!("stored 10");
    corrupt(dir, 9);
    println!("corrupted 9");
    quarantine(&engine, 9);
    let location = &inspect::quarantined(dir).expect("lists")[0];
    flip_byte(&location.path, location.offset);
    println!("repaired 9");
    engine
        .restore(&engine.quarantined().expect("lists")[0])
        .expect("restores");
}

#[test]
fn segments_survive_each_crash_point() {
    // The test runs itself in child processes, which are the ones that crash.
    if let Some(dir) = env::var_os(CRASH_DIR) {
        return crash_workload(Path::new(&dir));
    }
    for point in [
        "segment-created",
        "segment-created:2",
        "segment-written:5",
        "segment-written:11",
        "segment-footer-written",
        "segment-index-outdated",
        "segment-index-outdated:2",
        "segment-index-outdated:7",
        "segment-index-outdated:8",
        "segment-copied",
        "segment-emptied",
        "record-quarantined",
        "record-restored",
    ] {
        let tmp = tempfile::tempdir().expect("tmp");
        let output = Command::new(env::current_exe().expect("known"))
            .args(["--exact", "--nocapture", "--quiet"])
            .arg("segments::segments_survive_each_crash_point")
            .env(CRASH_DIR, tmp.path())
            .env(failpoint::VARIABLE, point)
            .output()
            .expect("runs");
        assert_eq!(
            output.status.signal(),
            Some(libc::SIGKILL),
            "{point}: {output:?}"
        );

        let mut stored = BTreeSet::new();
        let mut deleted = BTreeSet::new();
        let mut corrupted = BTreeSet::new();
        for line in String::from_utf8_lossy(&output.stdout).lines() {
            let Some((step, Ok(n))) = line
                .split_once(' ')
                .map(|(step, n)| (step, n.parse::<u64>()))
            else {
                continue;
            };
            match step {
                "stored" => stored.insert(n),
                "deleting" => stored.remove(&n),
                "deleted" => stored.insert(n) && deleted.insert(n),
                "corrupted" => corrupted.insert(n),
                "repaired" => corrupted.remove(&n),
                _ => panic!("unknown step: {line}"),
            };
        }
        let engine = open(tmp.path());
        for n in &stored {
            if deleted.contains(n) {
                assert!(
                    !engine.contains(chunk_id(*n)).expect("looks up"),
                    "{point}: {n}"
                );
            } else if corrupted.contains(n) {
                quarantine(&engine, *n);
            } else {
                assert_readable(&engine, *n);
            }
        }
        // No leftover copy may bring a chunk back or keep its space.
        for id in engine.ids(None, 100).expect("lists") {
            engine.delete(id).expect("deletes");
        }
        engine.persist_deletions();
        drop(engine);
        let engine = open(tmp.path());
        assert_stores(&engine, []);
        settle(&engine);
        assert!(segments(tmp.path()).is_empty(), "{point}");
    }
}
