//! Chunk files on a real directory: crash recovery, corruption, paging and a full disk.

use std::{fs, os::unix::fs::FileExt as _, path::Path, process::Command, sync::Arc};

use bytes::Bytes;
use dfs_storage::engine::{
    EngineError, IoCounters, OnUnreadable, SpaceClass, UnsyncedChunkFile, VerifyOutcome,
    VolumeEngine, VolumeLimits, WriteOutcome, footer,
};
use dfs_types::{ChunkId, ErrorCode};
use proptest::prelude::*;

use crate::harness::{chunk_file, chunk_id, content, info};

fn try_open(dir: &Path, capacity: Option<u64>) -> Result<VolumeEngine, EngineError> {
    let limits = VolumeLimits {
        capacity,
        reserve: Some(0),
        ..VolumeLimits::default()
    };
    VolumeEngine::open(dir, limits, Arc::default())
}

fn open(dir: &Path) -> VolumeEngine {
    try_open(dir, None).expect("opens")
}

fn store(engine: &VolumeEngine, id: ChunkId, data: &Bytes) -> Result<WriteOutcome, EngineError> {
    let mut writer = engine.begin(info(id, data), SpaceClass::Regular)?;
    writer.append(std::slice::from_ref(data))?;
    writer.finish()
}

#[test]
fn group_shares_its_directory_syncs_and_each_file_has_its_own_outcome() {
    let tmp = tempfile::tempdir().expect("tmp");
    let counters = Arc::new(IoCounters::default());
    let engine = VolumeEngine::open(tmp.path(), VolumeLimits::default(), counters.clone());
    let engine = engine.expect("opens");
    store(&engine, chunk_id(0), &content(5000, 0)).expect("stores");
    let syncs_before = counters.metadata_syncs();
    let group = [(1, 1), (2, 2), (1, 1), (2, 9), (0, 0), (3, 3)].map(|(n, seed)| {
        let data = content(5000, seed);
        let writer = engine.begin(info(chunk_id(n), &data), SpaceClass::Regular);
        let mut writer = writer.expect("begins");
        writer.append(&[data]).expect("appends");
        writer.complete().expect("completes")
    });
    assert_eq!(engine.ids(None, 10).expect("lists"), [chunk_id(0)]);

    let outcomes = UnsyncedChunkFile::commit_all(group.into());
    let outcomes: Vec<_> = outcomes.into_iter().map(Result::ok).collect();
    let created = WriteOutcome::Created;
    let exists = WriteOutcome::AlreadyExists;
    let expected = [Some(created), Some(created), Some(exists), None];
    assert_eq!(outcomes[..4], expected);
    assert_eq!(outcomes[4..], [Some(exists), Some(created)]);
    assert_eq!(counters.metadata_syncs(), syncs_before + 1);
    assert_eq!((engine.counts().0, tmp_files(tmp.path())), (4, 0));
    for n in 0..4 {
        let stored = engine.verify(chunk_id(n)).expect("is intact");
        assert_eq!(stored, info(chunk_id(n), &content(5000, n)));
    }
}

fn tmp_files(dir: &Path) -> usize {
    fs::read_dir(dir.join("tmp")).expect("list").count()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn pieces_of_any_size_round_trip(
        length in 1usize..400_000,
        cuts in proptest::collection::vec(1usize..150_000, 0..20),
        from in any::<prop::sample::Index>(),
    ) {
        let tmp = tempfile::tempdir().expect("tmp");
        let engine = open(tmp.path());
        let data = content(length, 1);
let id = chunk_id(1);
        let mut writer = engine.begin(info(id, &data), SpaceClass::Regular).expect("begins");
        let mut rest = data.clone();
        let mut pieces = vec![];
        for cut in cuts {
            pieces.push(rest.split_to(cut.min(rest.len())));
        }
        pieces.push(rest);
        for group in pieces.chunks(3) {
            writer.append(group).expect("appends");
        }
        prop_assert_eq!(writer.finish().expect("finishes"), WriteOutcome::Created);
        let chunk = engine.open_chunk(id).expect("opens");
        prop_assert_eq!(chunk.info(), &info(id, &data));
        let from = from.index(length);
        let mut buffer = vec![0; length - from];
        chunk.read_at(&mut buffer, from as u32).expect("reads");
        prop_assert!(buffer == data[from..]);
        prop_assert_eq!(tmp_files(tmp.path()), 0);
    }

    #[test]
    fn bit_flips_and_truncation_are_detected(
        length in 1usize..200_000,
        at in any::<prop::sample::Index>(),
        bit in 0u8..8,
        truncate in any::<bool>(),
    ) {
        let tmp = tempfile::tempdir().expect("tmp");
        let engine = open(tmp.path());
        let data = content(length, 2);
let id = chunk_id(2);
        store(&engine, id, &data).expect("stores");
        let path = chunk_file(tmp.path(), id);
        let size = fs::metadata(&path).expect("stat").len() as usize;
        let at = at.index(size);
        let file = fs::OpenOptions::new().read(true).write(true).open(&path).expect("open");
        if truncate {
            file.set_len(at as u64).expect("truncate");
        } else {
            let mut byte = [0];
            file.read_exact_at(&mut byte, at as u64).expect("read");
            file.write_all_at(&[byte[0] ^ (1 << bit)], at as u64).expect("write");
        }
        let corrupt = |result: Result<_, EngineError>| matches!(result, Err(EngineError::Corrupt { .. }));
        prop_assert!(corrupt(engine.verify(id).map(drop)));
        if truncate || at >= length {
            prop_assert!(corrupt(engine.open_chunk(id).map(drop)));
            prop_assert_eq!(engine.list(None, 10).expect("lists").damaged, vec![id]);
            // An intact replica replaces the corrupt one.
            prop_assert_eq!(store(&engine, id, &data).expect("stores"), WriteOutcome::Created);
            prop_assert!(engine.verify(id).is_ok());
            prop_assert_eq!(engine.usage().expect("usage").chunks, 1);
        }
    }
}

#[test]
fn corrupt_data_never_becomes_visible() {
    let tmp = tempfile::tempdir().expect("tmp");
    let engine = open(tmp.path());
    let data = content(200_000, 3);
    let id = chunk_id(3);
    let mut bad = data.to_vec();
    bad[70_000] ^= 1;
    let mut writer = engine
        .begin(info(id, &data), SpaceClass::Regular)
        .expect("begins");
    let error = writer.append(&[Bytes::from(bad)]).expect_err("damaged");
    assert!(
        matches!(error, EngineError::CorruptInTransit { .. }),
        "{error}"
    );
    drop(writer);
    for length in [199_999, 200_001] {
        let mut writer = engine
            .begin(info(id, &data), SpaceClass::Regular)
            .expect("begins");
        let error = writer
            .append(&[content(length, 3)])
            .and_then(|()| writer.finish())
            .expect_err("length");
        assert_eq!(error.code(), ErrorCode::InvalidArgument);
    }
    assert!(!engine.contains(id).expect("stat succeeds"));
    assert_eq!(tmp_files(tmp.path()), 0);
    assert_eq!(engine.usage().expect("usage").used_bytes, 0);
}

#[test]
fn write_is_idempotent_and_different_content_is_rejected() {
    let tmp = tempfile::tempdir().expect("tmp");
    let engine = open(tmp.path());
    let data = content(100_000, 4);
    let id = chunk_id(4);
    assert_eq!(
        store(&engine, id, &data).expect("stores"),
        WriteOutcome::Created
    );
    assert_eq!(
        store(&engine, id, &data).expect("stores"),
        WriteOutcome::AlreadyExists
    );
    assert!(matches!(
        store(&engine, id, &content(100_000, 5)),
        Err(EngineError::Conflict(_))
    ));
    assert_eq!(engine.usage().expect("usage").chunks, 1);
    assert!(engine.verify(id).is_ok());
    assert!(engine.delete(id).expect("deletes"));
    assert!(!engine.delete(id).expect("deletes"));
    assert!(matches!(
        engine.open_chunk(id),
        Err(EngineError::Missing(_))
    ));
    assert_eq!(engine.usage().expect("usage").used_bytes, 0);
    assert_eq!(tmp_files(tmp.path()), 0);
}

#[test]
fn recovery_removes_temporary_files_and_counts_chunks() {
    let tmp = tempfile::tempdir().expect("tmp");
    let engine = open(tmp.path());
    for n in 0..20 {
        store(&engine, chunk_id(n), &content(1000, n)).expect("stores");
    }
    let usage = engine.usage().expect("usage");
    // Simulate a crash that leaves a partially written file.
    let mut writer = engine
        .begin(info(chunk_id(99), &content(5000, 99)), SpaceClass::Regular)
        .expect("begins");
    writer
        .append(&[content(5000, 99).slice(..2000)])
        .expect("appends");
    std::mem::forget(writer);
    assert_eq!(tmp_files(tmp.path()), 1);
    drop(engine);
    // Foreign files are left alone and not counted.
    let leaf = chunk_file(tmp.path(), chunk_id(0));
    fs::write(leaf.with_file_name("notes.txt"), b"x").expect("write");
    fs::write(leaf.with_file_name(format!("{}.chunk", ChunkId::MIN)), b"x").expect("write");
    let engine = open(tmp.path());
    assert_eq!(tmp_files(tmp.path()), 0);
    let again = engine.usage().expect("usage");
    assert_eq!((again.chunks, again.used_bytes), (20, usage.used_bytes));
    assert!(!engine.contains(chunk_id(99)).expect("stat succeeds"));
    assert_eq!(engine.list(None, 100).expect("lists").chunks.len(), 20);
    assert!(leaf.with_file_name("notes.txt").exists());
}

#[test]
#[ignore = "needs the privilege to mount file systems"]
fn unremovable_temporary_file_is_tolerated() {
    let tmp = tempfile::tempdir().expect("tmp");
    drop(open(tmp.path()));
    let [source, left] = ["source", "tmp/left"].map(|name| tmp.path().join(name));
    [&source, &left]
        .into_iter()
        .for_each(|path| fs::write(path, b"x").expect("write"));
    let mounted = Command::new("mount")
        .arg("--bind")
        .args([&source, &left])
        .status();
    assert!(mounted.expect("mount runs").success());
    let removed = fs::remove_file(&left);
    let opened = try_open(tmp.path(), None);
    assert!(
        Command::new("umount")
            .arg(&left)
            .status()
            .expect("umount runs")
            .success()
    );
    removed.expect_err("a mount point is busy");
    let engine = opened.expect("opens");
    assert_eq!(
        store(&engine, chunk_id(1), &content(1000, 1)).expect("stores"),
        WriteOutcome::Created
    );
}

#[test]
fn a_chunk_under_another_name_is_corrupt() {
    let tmp = tempfile::tempdir().expect("tmp");
    let engine = open(tmp.path());
    store(&engine, chunk_id(1), &content(100, 1)).expect("stores");
    let target = chunk_file(tmp.path(), chunk_id(2));
    fs::create_dir_all(
        target
            .parent()
            .expect("a chunk file has a parent directory"),
    )
    .expect("mkdir");
    fs::rename(chunk_file(tmp.path(), chunk_id(1)), target).expect("rename");
    assert!(matches!(
        engine.open_chunk(chunk_id(2)),
        Err(EngineError::Corrupt { .. })
    ));
}

#[test]
fn pages_list_everything_once_in_order() {
    let tmp = tempfile::tempdir().expect("tmp");
    let engine = open(tmp.path());
    let mut ids: Vec<ChunkId> = (0..200).map(|n| chunk_id(n * 64)).collect();
    // Also several chunks in one directory.
    for n in 0..50u8 {
        let mut id = chunk_id(7);
        id.0[ChunkId::LEN - 1] = n;
        ids.push(id);
    }
    for id in &ids {
        store(&engine, *id, &content(10, 1)).expect("stores");
    }
    ids.sort_unstable();
    ids.dedup();
    for limit in [1, 7, 250, 1000] {
        let mut found = vec![];
        let mut after = None;
        loop {
            let page = engine.list(after, limit).expect("lists");
            assert!(page.chunks.len() <= limit);
            found.extend(page.chunks.iter().map(|entry| entry.id));
            after = found.last().copied();
            if page.last {
                break;
            }
        }
        assert!(found == ids, "limit {limit}");
    }
}

#[test]
fn capacity_is_enforced_before_the_first_byte() {
    let tmp = tempfile::tempdir().expect("tmp");
    let engine = try_open(tmp.path(), Some(300_000)).expect("opens");
    store(&engine, chunk_id(1), &content(200_000, 1)).expect("fits");
    let error = store(&engine, chunk_id(2), &content(200_000, 2)).expect_err("full");
    assert_eq!(error.code(), ErrorCode::NoSpace);
    assert_eq!(tmp_files(tmp.path()), 0);
    engine.delete(chunk_id(1)).expect("deletes");
    store(&engine, chunk_id(2), &content(200_000, 2)).expect("fits again");
}

#[test]
#[ignore = "needs the privilege to mount file systems"]
fn full_disk_returns_no_space_and_leaves_no_file() {
    crate::segments::with_tmpfs("2m", |tmp| {
        let engine = open(tmp.path());
        // Another process fills the disk after the engine has reserved the space.
        let mut writer = engine
            .begin(info(chunk_id(1), &content(1 << 20, 1)), SpaceClass::Regular)
            .expect("begins");
        fs::write(tmp.path().join("other"), vec![1; 1800 << 10]).expect("fill");
        let error = writer
            .append(&[content(1 << 20, 1)])
            .and_then(|()| writer.finish())
            .expect_err("full");
        assert_eq!(error.code(), ErrorCode::NoSpace);
        assert_eq!(tmp_files(tmp.path()), 0);
        assert_eq!(
            store(&engine, chunk_id(2), &content(1 << 20, 2))
                .expect_err("full")
                .code(),
            ErrorCode::NoSpace
        );
        fs::remove_file(tmp.path().join("other")).expect("remove");
        store(&engine, chunk_id(1), &content(1 << 20, 1)).expect("fits again");
    });
}

#[test]
fn corrupt_replicas_are_quarantined_and_replaceable() {
    let tmp = tempfile::tempdir().expect("tmp");
    let engine = open(tmp.path());
    let data = content(300_000, 5);
    for n in 1..=3 {
        store(&engine, chunk_id(n), &data).expect("stores");
    }
    let flip = |n: u64| {
        let file = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .open(chunk_file(tmp.path(), chunk_id(n)))
            .expect("open");
        let mut byte = [0];
        file.read_exact_at(&mut byte, 200_000).expect("read");
        file.write_all_at(&[byte[0] ^ 1], 200_000).expect("write");
    };
    assert_eq!(
        engine
            .verify_or_quarantine(chunk_id(1), OnUnreadable::Fail)
            .expect("reads"),
        VerifyOutcome::Intact(info(chunk_id(1), &data))
    );
    assert_eq!(
        engine
            .verify_or_quarantine(chunk_id(9), OnUnreadable::Fail)
            .expect("the lookup succeeds"),
        VerifyOutcome::Missing
    );
    let opened = engine.open_chunk(chunk_id(2)).expect("opens");
    flip(2);
    assert!(
        matches!(engine.verify_or_quarantine(chunk_id(2), OnUnreadable::Fail), Ok(VerifyOutcome::Quarantined { reason }) if reason.contains("block"))
    );
    assert!(
        matches!(engine.open_chunk(chunk_id(2)), Err(EngineError::Missing(_))),
        "the open-chunk cache is invalidated"
    );
    drop(opened);
    assert_eq!((engine.counts().0, engine.quarantine_size().0), (2, 1));
    assert_eq!(
        store(&engine, chunk_id(2), &data).expect("stores"),
        WriteOutcome::Created
    );
    // A replica with an invalid footer is quarantined when an intact one is written.
    fs::OpenOptions::new()
        .write(true)
        .open(chunk_file(tmp.path(), chunk_id(3)))
        .expect("open")
        .set_len(1000)
        .expect("truncated");
    assert_eq!(
        store(&engine, chunk_id(3), &data).expect("stores"),
        WriteOutcome::Created
    );
    let kept: Vec<ChunkId> = engine
        .quarantined()
        .expect("lists")
        .into_iter()
        .map(|replica| replica.id)
        .collect();
    assert_eq!(kept.len(), 2);
    assert!(kept.contains(&chunk_id(2)) && kept.contains(&chunk_id(3)));
    // A corrupt replica that cannot be quarantined is overwritten by an intact one.
    let quarantine = tmp.path().join("quarantine");
    let elsewhere = tmp.path().join("elsewhere");
    fs::rename(&quarantine, &elsewhere).expect("rename");
    fs::write(&quarantine, "no directory").expect("write");
    flip(1);
    assert!(
        matches!(engine.verify_or_quarantine(chunk_id(1), OnUnreadable::Fail), Ok(VerifyOutcome::QuarantineFailed { reason }) if reason.contains("quarantine failed"))
    );
    assert_eq!(
        store(&engine, chunk_id(1), &data).expect("stores"),
        WriteOutcome::Created
    );
    assert_eq!(
        engine
            .verify_or_quarantine(chunk_id(1), OnUnreadable::Fail)
            .expect("reads"),
        VerifyOutcome::Intact(info(chunk_id(1), &data))
    );
    assert_eq!(
        store(&engine, chunk_id(1), &data).expect("stores"),
        WriteOutcome::AlreadyExists
    );
    assert_eq!(engine.counts().0, 3);
    // A removed quarantine directory is recreated.
    fs::remove_file(&quarantine).expect("remove");
    flip(1);
    assert!(matches!(
        engine.verify_or_quarantine(chunk_id(1), OnUnreadable::Fail),
        Ok(VerifyOutcome::Quarantined { .. })
    ));
    let kept = quarantine
        .read_dir()
        .expect("exists")
        .next()
        .expect("there is one entry")
        .expect("reads");
    fs::rename(kept.path(), elsewhere.join(kept.file_name())).expect("rename");
    fs::remove_dir(&quarantine).expect("remove");
    fs::rename(&elsewhere, &quarantine).expect("rename");
    drop(engine);
    let engine = open(tmp.path());
    assert_eq!(
        (engine.counts().0, engine.quarantine_size().0),
        (2, 3),
        "counted at startup"
    );
    assert_eq!(engine.ids(None, 2).expect("lists").len(), 2);
}

#[test]
fn many_files_are_counted_after_the_start_and_their_totals_are_saved() {
    const FILES: u64 = 5000;
    let tmp = tempfile::tempdir().expect("tmp");
    let data = content(10, 1);
    let file_bytes = footer::file_bytes(10);
    for id in (0..FILES).map(chunk_id) {
        let path = chunk_file(tmp.path(), id);
        fs::create_dir_all(path.parent().expect("has a parent")).expect("creates");
        fs::write(
            path,
            [&data[..], &footer::encode(&info(id, &data))].concat(),
        )
        .expect("writes");
    }
    let engine = open(tmp.path());
    assert!(engine.counts().0 < FILES / 2, "{:?}", engine.counts());
    // Some of the changes are in directories that have been counted.
    for n in 0..20 {
        assert!(engine.delete(chunk_id(n)).expect("deletes"));
    }
    for n in FILES..FILES + 10 {
        store(&engine, chunk_id(n), &data).expect("stores");
    }
    engine.count_files().expect("counts");
    let totals = |files| (files, files * file_bytes);
    assert_eq!(
        (engine.counts(), engine.needs_count()),
        (totals(FILES - 10), false)
    );
    drop(engine);

    fs::remove_file(chunk_file(tmp.path(), chunk_id(100))).expect("removes");
    let engine = open(tmp.path());
    assert!(engine.delete(chunk_id(101)).expect("deletes"));
    assert_eq!(engine.counts(), totals(FILES - 11), "the estimate");
    engine.count_files().expect("counts");
    assert!(engine.needs_count(), "a step is bounded");
    engine.count_files().expect("counts");
    assert_eq!(engine.counts(), totals(FILES - 12));
}
