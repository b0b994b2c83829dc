//! Tests of the log and the store across restarts and with corruption.

mod state_machine;

use std::{error::Error, fs, path::Path};

use dfs_fsm::{Command, CommandBatch};
use dfs_proto::{convert::id_bytes, v1};
use openraft::{
    EntryPayload, LogState, RaftLogReader, StorageError,
    entry::RaftEntry as _,
    storage::{RaftLogStorage, RaftLogStorageExt as _},
    testing::log::{StoreBuilder, Suite},
};

use self::state_machine::start;
use super::{StateMachine, StoreError};
use crate::{
    raft_types::{Entry, LeaderId, LogId, SharedBatch, TypeConfig, Vote},
    wal::{self, LogStore, Wal, codec},
};

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

struct Builder;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, tempfile::TempDir> for Builder {
    async fn build(
        &self,
    ) -> Result<(tempfile::TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let log = LogStore::open(&dir.path().join("raft")).unwrap();
        let state_machine = start(dir.path());
        Ok((dir, log, state_machine))
    }
}

fn at(index: u64) -> LogId {
    LogId::new(
        LeaderId {
            term: 1,
            node_id: 1,
        },
        index,
    )
}

fn blank(index: u64) -> Entry {
    Entry::new_blank(at(index))
}

fn session(index: u64, bytes: usize) -> Entry {
    let description = "x".repeat(bytes);
    let command = Command::OpenSession(v1::LogOpenSession {
        client_id: id_bytes(dfs_types::Uuid::random().as_bytes()),
        description,
        credential: Some((&crate::test_support::unrestricted()).into()),
    });
    let batch = CommandBatch {
        now_ns: i64::try_from(index).unwrap(),
        commands: vec![command],
    };
    Entry {
        log_id: at(index),
        payload: EntryPayload::Normal(SharedBatch::new(batch)),
    }
}

#[tokio::test]
async fn openraft_storage_suite() {
    Suite::test_all(Builder).await.unwrap();
}

#[tokio::test]
async fn large_entries_are_read_ahead_without_their_commands() {
    use futures::TryStreamExt as _;

    let dir = tempfile::tempdir().unwrap();
    let mut log = LogStore::open(dir.path()).unwrap();
    let entries = [blank(0), session(1, 100), session(2, 1 << 20)];
    log.blocking_append(entries.clone()).await.unwrap();
    log.close().await.unwrap();
    drop(log);

    let mut log = LogStore::open(dir.path()).unwrap();
    let ahead: Vec<Entry> = log.entries_stream(..).await.try_collect().await.unwrap();
    assert_eq!(ahead[..2], entries[..2]);
    assert_eq!(
        ahead[2].payload,
        EntryPayload::Normal(SharedBatch::default())
    );
    for (ahead, entry) in ahead.iter().zip(entries) {
        assert_eq!(log.load_deferred(ahead.clone()).await.unwrap(), entry);
    }
    log.purge(at(2)).await.unwrap();
    log.load_deferred(ahead[2].clone()).await.unwrap_err();
}

#[tokio::test]
async fn acknowledged_state_survives_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = LogStore::open(dir.path()).unwrap();
    assert!(log.is_blank());
    log.save_vote(&Vote::new(7, 3)).await.unwrap();
    log.blocking_append((0..100).map(|index| session(index, 100)))
        .await
        .unwrap();
    log.save_committed(Some(at(90))).await.unwrap();
    log.truncate_after(Some(at(94))).await.unwrap();
    log.purge(at(9)).await.unwrap();
    log.blocking_append([blank(95)]).await.unwrap();
    let before = log.try_get_log_entries(..).await.unwrap();
    log.close().await.unwrap();
    drop(log);

    let mut log = LogStore::open(dir.path()).unwrap();
    assert!(!log.is_blank());
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(7, 3)));
    assert_eq!(log.read_committed().await.unwrap(), Some(at(90)));
    let state = LogState {
        last_purged_log_id: Some(at(9)),
        last_log_id: Some(at(95)),
    };
    assert_eq!(log.get_log_state().await.unwrap(), state);
    let after = log.try_get_log_entries(..).await.unwrap();
    assert_eq!(
        after
            .iter()
            .map(|entry| entry.log_id.index)
            .collect::<Vec<_>>(),
        (10..96).collect::<Vec<_>>()
    );
    assert_eq!(
        after, before,
        "entries read from disk match the cached ones"
    );
}

#[tokio::test]
async fn purge_removes_entries_that_conflict_with_snapshot() -> Outcome {
    let dir = tempfile::tempdir()?;
    let mut log = LogStore::open(dir.path())?;
    log.blocking_append((0..20).map(blank)).await?;
    // The snapshot has another entry 10, committed in a later term.
    let snapshot_id = LogId::new(
        LeaderId {
            term: 2,
            node_id: 2,
        },
        10,
    );
    log.purge(snapshot_id).await?;
    let state = LogState {
        last_purged_log_id: Some(snapshot_id),
        last_log_id: Some(snapshot_id),
    };
    assert_eq!(log.get_log_state().await?, state);
    log.close().await?;
    drop(log);
    assert_eq!(LogStore::open(dir.path())?.get_log_state().await?, state);
    Ok(())
}

#[tokio::test]
async fn log_is_aligned_with_snapshot_at_startup() -> Outcome {
    let other = |index| {
        LogId::new(
            LeaderId {
                term: 2,
                node_id: 2,
            },
            index,
        )
    };
    // The snapshot is within the log, conflicts with it, or is ahead of it.
    for (snapshot, purged, last) in [
        (at(10), None, at(19)),
        (other(10), Some(other(10)), other(10)),
        (at(30), Some(at(30)), at(30)),
    ] {
        let dir = tempfile::tempdir()?;
        let mut log = LogStore::open(dir.path())?;
        log.blocking_append((0..20).map(blank)).await?;
        log.align_with_snapshot(snapshot).await?;
        let expected = LogState {
            last_purged_log_id: purged,
            last_log_id: Some(last),
        };
        assert_eq!(log.get_log_state().await?, expected);
    }
    Ok(())
}

#[tokio::test]
async fn messages_to_followers_are_limited_in_bytes_but_never_empty() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = LogStore::open(dir.path()).unwrap();
    log.blocking_append((0..8).map(|index| session(index, 1 << 20)))
        .await
        .unwrap();
    log.blocking_append([session(8, 5 << 20)]).await.unwrap();
    assert_eq!(log.limited_get_log_entries(0, 9).await.unwrap().len(), 1);
    assert_eq!(log.limited_get_log_entries(8, 9).await.unwrap().len(), 1);
}

#[tokio::test]
async fn old_entries_leave_memory_and_are_read_from_disk() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = LogStore::open(dir.path()).unwrap();
    for round in 0..50 {
        log.blocking_append((0..100).map(|index| session(round * 100 + index, 10)))
            .await
            .unwrap();
    }
    let all = log.try_get_log_entries(0..5000).await.unwrap();
    assert_eq!(
        all.iter()
            .map(|entry| entry.log_id.index)
            .collect::<Vec<_>>(),
        (0..5000).collect::<Vec<_>>()
    );
}

#[tokio::test]
async fn purge_frees_disk_space() -> Outcome {
    let dir = tempfile::tempdir()?;
    let mut log = LogStore::open_with(dir.path(), 1 << 20)?;
    let mut next = 0;
    for _ in 0..20 {
        log.blocking_append((next..next + 100).map(|index| session(index, 20_000)))
            .await?;
        next += 100;
        log.purge(at(next - 10)).await?;
        // In total, 40 MB are written.
        let size = disk_usage(dir.path());
        assert!(size < 6 << 20, "{size} bytes");
    }
    log.close().await?;
    drop(log);
    let mut log = LogStore::open(dir.path())?;
    assert_eq!(log.try_get_log_entries(..).await?.len(), 9);
    assert_eq!(
        log.get_log_state().await?.last_purged_log_id,
        Some(at(next - 10))
    );
    Ok(())
}

fn disk_usage(path: &Path) -> u64 {
    fs::read_dir(path)
        .unwrap()
        .map(|entry| {
            let entry = entry.unwrap();
            let meta = entry.metadata().unwrap();
            if meta.is_dir() {
                disk_usage(&entry.path())
            } else {
                meta.len()
            }
        })
        .sum()
}

#[test]
fn bad_value_checksum_is_reported() -> Outcome {
    let dir = tempfile::tempdir()?;
    let (wal, _) = Wal::open(dir.path(), wal::SEGMENT_BYTES)?;
    wal.put_entries(&[
        (0, codec::encode(&blank(0))),
        (1, b"\x02 no such thing".to_vec()),
    ])?;
    wal.flush()?;
    drop(wal);
    let error = LogStore::open(dir.path())
        .err()
        .expect("rejected")
        .to_string();
    assert!(
        error.contains("entry 1")
            && error.contains("journal-0000000001")
            && error.contains("start this node again"),
        "{error}"
    );
    Ok(())
}

#[test]
fn log_of_other_version_is_not_reported_as_corrupt() -> Outcome {
    let put = |record: Vec<u8>| -> Outcome<_> {
        let dir = tempfile::tempdir()?;
        let (wal, _) = Wal::open(dir.path(), wal::SEGMENT_BYTES)?;
        wal.put_entries(&[(0, codec::encode(&blank(0))), (1, record)])?;
        wal.flush()?;
        Ok((dir, wal))
    };
    let check = |error: StoreError| {
        let text = error.to_string();
        assert!(matches!(error, StoreError::Version { .. }), "{text}");
        assert!(
            text.contains("entry 1") && text.contains("journal-0000000001"),
            "{text}"
        );
    };
    for record in [b"\x63 another format".to_vec(), codec::encode(&())] {
        let (dir, wal) = put(record)?;
        drop(wal);
        let path = dir.path().join("journal-0000000001");
        let before = fs::read(&path)?;
        check(LogStore::open(dir.path()).err().expect("rejected"));
        assert!(fs::read(&path)? == before, "the file must not be modified");
    }
    // Payloads are decoded lazily.
    let (_dir, wal) = put(codec::encode(&(at(1), 99_u32)))?;
    check(wal.read(0, 2).expect_err("payload type is unknown").source);
    Ok(())
}

#[tokio::test]
async fn missing_first_segment_is_reported() -> Outcome {
    let dir = tempfile::tempdir()?;
    let mut log = LogStore::open_with(dir.path(), 100_000)?;
    for index in 0..30 {
        log.blocking_append([session(index, 10_000)]).await?;
    }
    log.close().await?;
    drop(log);
    fs::remove_file(dir.path().join("journal-0000000001"))?;
    let error = LogStore::open(dir.path())
        .err()
        .expect("rejected")
        .to_string();
    assert!(
        error.contains("entry 0") && error.contains("missing"),
        "{error}"
    );
    Ok(())
}

#[test]
fn missing_entry_is_reported() -> Outcome {
    let dir = tempfile::tempdir()?;
    let (wal, _) = Wal::open(dir.path(), wal::SEGMENT_BYTES)?;
    let record = |index| (index, codec::encode(&blank(index)));
    wal.put_entries(&[record(0), record(2)])?;
    wal.flush()?;
    drop(wal);
    let error = LogStore::open(dir.path())
        .err()
        .expect("rejected")
        .to_string();
    assert!(error.contains("entry 1"), "{error}");
    Ok(())
}

#[tokio::test]
async fn log_behind_watermark_is_rejected() -> Outcome {
    let dir = tempfile::tempdir()?;
    let mut log = LogStore::open(dir.path())?;
    log.save_vote(&Vote::new(1, 1)).await?;
    log.blocking_append((0..10).map(blank)).await?;
    log.truncate_after(Some(at(7))).await?;
    log.close().await?;
    drop(log);
    let mut log = LogStore::open(dir.path())?;
    assert_eq!(
        log.last_index(),
        Some(7),
        "a truncation lowers the watermark"
    );
    log.save_vote(&Vote::new(2, 1)).await?;
    log.blocking_append((8..20).map(blank)).await?;
    log.close().await?;
    drop(log);

    let change = |change: &dyn Fn(&Wal) -> std::io::Result<()>| -> Outcome {
        let (wal, _) = Wal::open(dir.path(), wal::SEGMENT_BYTES)?;
        change(&wal)?;
        Ok(wal.flush()?)
    };
    let open_error = || {
        LogStore::open(dir.path())
            .err()
            .expect("rejected")
            .to_string()
    };
    change(&|wal| {
        wal.truncate(19);
        Ok(())
    })?;
    let error = open_error();
    assert!(
        error.contains("up to 19, and it ends at 18") && error.contains("start this node again"),
        "{error}"
    );
    change(&|wal| wal.put_entries(&[(19, codec::encode(&blank(19)))]))?;
    drop(LogStore::open(dir.path())?);
    change(&|wal| {
        wal.put_vote(Vote::new(1, 1));
        Ok(())
    })?;
    let error = open_error();
    assert!(error.contains("its vote was"), "{error}");
    // The solution that the message suggests.
    fs::remove_file(dir.path().join("MARK"))?;
    let mut log = LogStore::open(dir.path())?;
    log.blocking_append([blank(20)]).await?;
    log.close().await?;
    drop(log);
    fs::remove_file(dir.path().join("journal-0000000001"))?;
    let error = open_error();
    assert!(error.contains("it is empty"), "{error}");
    Ok(())
}

#[tokio::test]
async fn corrupt_acknowledged_tail_is_rejected_and_preserved() -> Outcome {
    let dir = tempfile::tempdir()?;
    let mut log = LogStore::open(dir.path())?;
    log.blocking_append((0..10).map(|index| session(index, 100)))
        .await?;
    log.close().await?;
    drop(log);
    let path = dir.path().join("journal-0000000001");
    let mut bytes = fs::read(&path)?;
    let last = bytes
        .iter()
        .rposition(|byte| *byte != 0)
        .ok_or("it is empty")?;
    bytes[last] ^= 1;
    fs::write(&path, &bytes)?;
    for _ in 0..2 {
        let error = LogStore::open(dir.path())
            .err()
            .expect("rejected")
            .to_string();
        assert!(error.contains("up to 9, and it ends at 8"), "{error}");
        assert_eq!(fs::read(&path)?, bytes, "the file must not be modified");
    }
    // The administrator accepts the loss, which is then permanent.
    fs::remove_file(dir.path().join("MARK"))?;
    let mut log = LogStore::open(dir.path())?;
    assert_eq!(log.last_index(), Some(8));
    log.blocking_append([blank(9)]).await?;
    log.close().await?;
    drop(log);
    let mut log = LogStore::open(dir.path())?;
    assert_eq!(log.try_get_log_entries(9..10).await?, [blank(9)]);
    Ok(())
}

#[tokio::test]
async fn unreadable_entry_fails_replication_only_if_it_is_uncommitted() -> Outcome {
    let dir = tempfile::tempdir()?;
    let mut log = LogStore::open(dir.path())?;
    log.blocking_append([blank(0), session(1, 100), blank(2)])
        .await?;
    log.close().await?;
    drop(log);
    let mut log = LogStore::open(dir.path())?;
    let path = dir.path().join("journal-0000000001");
    let mut bytes = fs::read(&path)?;
    let offset = bytes.windows(8).position(|bytes| bytes == b"xxxxxxxx");
    bytes[offset.ok_or("entry 1 is missing")?] ^= 1;
    fs::write(&path, &bytes)?;

    log.save_committed(Some(at(0))).await?;
    let uncommitted = log.limited_get_log_entries(0, 3).await;
    uncommitted.expect_err("no snapshot can cover the entry");
    assert_eq!(log.unreadable_index(), None);

    log.save_committed(Some(at(1))).await?;
    assert!(log.limited_get_log_entries(0, 3).await?.is_empty());
    assert_eq!(log.unreadable_index(), Some(1));
    assert_eq!(log.limited_get_log_entries(2, 3).await?, [blank(2)]);
    let applied = log.try_get_log_entries(0..3).await;
    applied.expect_err("the state machine must not skip an entry");
    Ok(())
}
