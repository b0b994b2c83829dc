//! The index file of the segments: what a start reads, and recovery when the file and the segments
//! disagree.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use dfs_storage::engine::{
    EngineError, PackOutcome, SegmentTask, VolumeEngine, VolumeLimits, WriteOutcome,
};
use proptest::prelude::*;

use crate::{
    harness::{chunk_id, flip_byte},
    segments::{
        assert_readable, assert_stores, chunk, delete, maintain, open, segments, settle, store,
        with_tmpfs,
    },
};

fn index_file(dir: &Path) -> PathBuf {
    dir.join("segments/INDEX")
}

/// Stores the chunks in a segment of their own, and writes that to the index file.
fn store_indexed(engine: &VolumeEngine, numbers: impl IntoIterator<Item = u64>) {
    store(engine, numbers, 100);
    engine.seal_segments().expect("seals");
    maintain(engine);
}

/// Returns the bytes that this thread has read so far.
fn bytes_read() -> u64 {
    let counters = fs::read_to_string("/proc/thread-self/io").expect("reads");
    let mut lines = counters.lines();
    let value = lines.find_map(|line| line.strip_prefix("rchar: "));
    value.expect("is listed").parse().expect("a number")
}

#[test]
fn start_reads_only_the_segments_that_the_index_file_lacks() {
    const CHUNKS: u64 = 50_000;
    let tmp = tempfile::tempdir().expect("tmp");
    let engine = open(tmp.path());
    for first in (0..CHUNKS).step_by(5000) {
        store(&engine, first..first + 5000, 1);
    }
    assert!(
        index_file(tmp.path()).exists(),
        "a backlog does not wait for maintenance"
    );
    store_indexed(&engine, [CHUNKS]);
    store(&engine, [CHUNKS + 1], 1);
    drop(engine);

    let before = bytes_read();
    let engine = open(tmp.path());
    assert_readable(&engine, 7);
    let read = bytes_read() - before;
    assert!(read < 128 << 10, "{read} bytes; the footers have 3.8 MB");
    assert_stores(&engine, 0..CHUNKS + 2);
}

#[test]
fn missing_or_corrupt_index_file_is_rebuilt_at_the_start() {
    let tmp = tempfile::tempdir().expect("tmp");
    let path = index_file(tmp.path());
    let engine = open(tmp.path());
    store_indexed(&engine, 0..10);
    delete(&engine, [0]);
    let counts = engine.counts();
    drop(engine);
    let damages: [fn(&Path); 3] = [
        |path| fs::remove_file(path).expect("removes"),
        |path| flip_byte(path, 20),
        |path| fs::write(path, b"").expect("truncates"),
    ];
    for damage in damages {
        damage(&path);
        let engine = open(tmp.path());
        assert_stores(&engine, 1..10);
        assert_eq!(engine.counts(), counts);
        maintain(&engine);
    }
}

#[test]
fn corrupt_page_of_the_index_file_never_makes_a_chunk_look_missing() {
    const CHUNKS: u64 = 300;
    let tmp = tempfile::tempdir().expect("tmp");
    let path = index_file(tmp.path());
    store_indexed(&open(tmp.path()), 0..CHUNKS);
    let intact = fs::read(&path).expect("reads");
    let mut failures = 0;
    let pages = intact.chunks(4096).zip((0..).step_by(4096));
    for (_, offset) in pages.filter(|(page, _)| page.iter().any(|byte| *byte != 0)) {
        fs::write(&path, &intact).expect("writes");
        flip_byte(&path, offset + 100);
        let engine = open(tmp.path());
        for n in 0..CHUNKS {
            let opened = engine.open_chunk(chunk_id(n));
            assert!(
                matches!(opened, Ok(_) | Err(EngineError::IndexFailed { .. })),
                "{opened:?}"
            );
        }
        if engine.index_failure().is_some() {
            failures += 1;
            engine.ids(None, 1000).expect_err("is not listed as empty");
            drop(engine);
            assert_stores(&open(tmp.path()), 0..CHUNKS);
        }
    }
    assert!(failures > 0, "no page was read after the start");
}

#[test]
fn indexed_segment_that_is_moved_away_and_back_loses_nothing() {
    let tmp = tempfile::tempdir().expect("tmp");
    let engine = open(tmp.path());
    store_indexed(&engine, 0..10);
    store_indexed(&engine, 10..20);
    delete(&engine, [0]);
    let counts = engine.counts();
    let segment = segments(tmp.path()).remove(0);
    let hidden = tmp.path().join("hidden");
    fs::rename(&segment, &hidden).expect("renames");
    assert_stores(&engine, 10..20);
    assert!(engine.take_dirs_removed());
    maintain(&engine);

    fs::rename(&hidden, &segment).expect("renames");
    assert!(engine.is_root_unchanged().expect("probes"));
    maintain(&engine);
    assert!(engine.take_dirs_removed(), "the leader must learn of it");
    assert_stores(&engine, 1..20);
    assert_eq!(engine.counts(), counts);
}

#[test]
fn unmounted_disk_keeps_its_index() {
    let tmp = tempfile::tempdir().expect("tmp");
    let engine = open(tmp.path());
    store_indexed(&engine, 0..10);
    let dir = tmp.path().join("segments");
    let hidden = tmp.path().join("hidden");
    fs::rename(&dir, &hidden).expect("renames");
    engine.list(None, 100).expect_err("is not listed as empty");
    maintain(&engine);
    fs::rename(&hidden, &dir).expect("renames");
    assert_stores(&engine, 0..10);
}

#[test]
fn acknowledged_write_after_an_undone_deletion_survives_a_rebuild() {
    let tmp = tempfile::tempdir().expect("tmp");
    let engine = open(tmp.path());
    store_indexed(&engine, 0..10);
    assert!(engine.delete(chunk_id(3)).expect("deletes"));
    drop(engine);
    let outcomes = open(tmp.path()).pack(&[&chunk(3, 100)]).expect("stores");
    assert_eq!(outcomes, [PackOutcome::Packed(WriteOutcome::AlreadyExists)]);
    fs::remove_file(index_file(tmp.path())).expect("removes");
    assert_stores(&open(tmp.path()), 0..10);
}

#[test]
fn audit_finds_dead_space_in_every_group_after_a_start() {
    let tmp = tempfile::tempdir().expect("tmp");
    store_indexed(&open(tmp.path()), 0..10);
    // Moves the segment to the end of its group, so that the next one starts another.
    let first = segments(tmp.path()).remove(0);
    let name = first.file_name().expect("has a name").to_string_lossy();
    let last = first.with_file_name(name.replacen("00000000", "000003ff", 1));
    fs::rename(&first, last).expect("renames");
    fs::remove_file(index_file(tmp.path())).expect("removes");
    let engine = open(tmp.path());
    store_indexed(&engine, 10..20);
    delete(&engine, (0..8).chain(10..18));
    let (_, bytes) = engine.counts();
    drop(engine);

    let engine = open(tmp.path());
    for _ in 0..3 {
        assert!(engine.is_root_unchanged().expect("probes"));
        settle(&engine);
    }
    assert_stores(&engine, [8, 9, 18, 19]);
    let groups = ["000000", "000001"].map(|group| tmp.path().join("segments").join(group));
    assert!(!groups[0].exists());
    assert_eq!(fs::read_dir(&groups[1]).expect("lists").count(), 1);
    assert_ne!(engine.counts().1, bytes);
    assert!(!engine.take_dirs_removed());
}

#[test]
#[ignore = "needs the privilege to mount file systems"]
fn full_disk_serves_deletes_and_catches_up() {
    with_tmpfs("4m", |tmp| {
        let engine = open(tmp.path());
        store_indexed(&engine, 0..500);
        store(&engine, 500..1500, 100);
        engine.seal_segments().expect("seals");
        let filler = tmp.path().join("filler");
        fs::write(&filler, vec![1; 4 << 20]).expect_err("fills the disk");
        let error = engine.maintain(SegmentTask::Checkpoint).expect_err("full");
        assert!(matches!(error, EngineError::NoSpace { .. }), "{error}");
        delete(&engine, [0, 500]);
        let survivors = || (1..1500).filter(|n| *n != 500);
        assert_stores(&engine, survivors());

        fs::remove_file(filler).expect("removes");
        engine.persist_deletions();
        drop(engine);
        let engine = open(tmp.path());
        assert_eq!(engine.plan_maintenance(), []);
        assert_stores(&engine, survivors());
    });
}

#[test]
#[ignore = "needs the privilege to mount file systems"]
fn read_only_disk_uses_its_index_file() {
    with_tmpfs("4m", |tmp| {
        store_indexed(&open(tmp.path()), 0..10);
        let mut remount = Command::new("mount");
        let status = remount.args(["-o", "remount,ro"]).arg(tmp.path()).status();
        assert!(status.expect("runs").success());
        let engine = open(tmp.path());
        assert_stores(&engine, 0..10);
        assert_eq!(engine.plan_maintenance(), [], "nothing was rebuilt");
    });
}

#[test]
#[ignore = "needs the privilege to mount file systems"]
fn large_index_is_not_rebuilt_in_memory() {
    const CHUNKS: u64 = 110_000;
    with_tmpfs("64m", |tmp| {
        let engine = open(tmp.path());
        for first in (0..CHUNKS).step_by(1000) {
            store(&engine, first..first + 1000, 1);
        }
        drop(engine);
        fs::remove_file(index_file(tmp.path())).expect("removes");
        let filler = tmp.path().join("filler");
        fs::write(&filler, vec![1; 64 << 20]).expect_err("fills the disk");
        let opened = VolumeEngine::open(tmp.path(), VolumeLimits::default(), Arc::default());
        let error = opened.expect_err("has no space for the index").to_string();
        assert!(error.contains("cannot rebuild the index of"), "{error}");

        fs::remove_file(filler).expect("removes");
        let ids = open(tmp.path()).ids(None, usize::MAX).expect("lists");
        assert_eq!(ids.len() as u64, CHUNKS);
    });
}

#[derive(Clone, Debug)]
enum Step {
    Store(BTreeSet<u64>),
    Delete(BTreeSet<u64>),
    Seal,
    Settle,
    /// Runs only this many tasks of a maintenance round.
    Maintain(usize),
    Crash,
    LoseIndex,
    /// Hides a segment for a while, during which one chunk is looked up.
    Hide(prop::sample::Index, u64),
}

fn step() -> impl Strategy<Value = Step> {
    let numbers = || prop::collection::btree_set(0..24_u64, 1..16);
    prop_oneof![
        3 => numbers().prop_map(Step::Store),
        3 => numbers().prop_map(Step::Delete),
        2 => Just(Step::Seal),
        1 => Just(Step::Settle),
        4 => (0..4_usize).prop_map(Step::Maintain),
        2 => Just(Step::Crash),
        1 => Just(Step::LoseIndex),
        1 => (any::<prop::sample::Index>(), 0..24_u64).prop_map(|(index, n)| Step::Hide(index, n)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn index_agrees_with_a_model(steps in prop::collection::vec(step(), 1..40)) {
        check_against_model(steps);
    }
}

fn check_against_model(steps: Vec<Step>) {
    let tmp = tempfile::tempdir().expect("tmp");
    let mut engine = open(tmp.path());
    store(&engine, [0], 100);
    let mut model = BTreeSet::from([0]);
    for step in steps {
        match step {
            Step::Store(numbers) => {
                store(&engine, numbers.difference(&model).copied(), 100);
                model.extend(numbers);
            }
            Step::Delete(numbers) => {
                delete(&engine, numbers.intersection(&model).copied());
                model.retain(|n| !numbers.contains(n));
            }
            Step::Seal => engine.seal_segments().expect("seals"),
            Step::Settle => assert_eq!(settle(&engine), []),
            Step::Maintain(tasks) => {
                for task in engine.plan_maintenance().into_iter().take(tasks) {
                    engine.maintain(task).expect("succeeds");
                }
            }
            Step::Crash => {
                drop(engine);
                engine = open(tmp.path());
            }
            Step::LoseIndex => {
                drop(engine);
                fs::write(index_file(tmp.path()), b"").expect("truncates");
                engine = open(tmp.path());
            }
            Step::Hide(index, n) => {
                let paths = segments(tmp.path());
                if paths.is_empty() {
                    continue;
                }
                let hidden = tmp.path().join("hidden");
                fs::rename(index.get(&paths), &hidden).expect("renames");
                engine.contains(chunk_id(n)).expect("looks up");
                fs::rename(&hidden, index.get(&paths)).expect("renames");
                assert!(engine.is_root_unchanged().expect("probes"));
                maintain(&engine);
            }
        }
        assert_stores(&engine, model.iter().copied());
    }
    delete(&engine, model);
    settle(&engine);
    assert_eq!((engine.counts(), segments(tmp.path())), ((0, 0), vec![]));
}
