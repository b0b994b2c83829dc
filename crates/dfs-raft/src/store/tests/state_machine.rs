//! Tests of apply, checkpoints, Raft snapshots and store faults.

use std::{fs, os::unix::fs::FileExt as _, path::Path, time::Duration};

use dfs_fsm::{
    ClusterSettings, Command, CommandBatch, FEATURE_VERSION_MAX, MetaState,
    kv::{TableId, catch_fault},
};
use dfs_proto::{
    convert::id_bytes,
    v1::{self, mutate_request::Op},
};
use dfs_types::{ChunkId, InodeId, UploadId, commit::NewLink};
use futures::FutureExt as _;
use openraft::{EntryPayload, RaftSnapshotBuilder as _, storage::RaftStateMachine as _};
use tokio_util::sync::CancellationToken;

use super::{at, session};
use crate::{
    raft_types::{Entry, SharedBatch},
    store::{
        BlockEncoder, RecordStreamError, StateMachine, StoreDir, StoreError, StoreSettings,
        database::DatabaseLoader, record_stream::decode_block,
    },
    test_support::{append_chunks, commit_all, new_file},
};

const LARGE_FILE_CHUNKS: u64 = 20_000;
/// Holds the root directory of a new state, and no further record.
const TINY_OVERLAY_BYTES: usize = 256;

fn open_dir(data_dir: &Path) -> StoreDir {
    StoreDir::open(data_dir, 1 << 20, FEATURE_VERSION_MAX).unwrap()
}

/// Opens a state machine without a checkpoint task.
fn open(data_dir: &Path, overlay_bytes_max: usize) -> StateMachine {
    let dir = open_dir(data_dir);
    let store = dir.open_store().unwrap();
    let store = store.unwrap_or_else(|| dir.create_store().unwrap());
    let settings = StoreSettings {
        overlay_bytes_max,
        checkpoint_interval: Duration::from_secs(3600),
        ..StoreSettings::default()
    };
    StateMachine::new(dir, store, settings)
}

fn spawn_checkpoints(state_machine: &StateMachine) {
    let state_machine = state_machine.clone();
    tokio::spawn(async move {
        let cancel = CancellationToken::new();
        state_machine.run_checkpoints(&cancel).await.unwrap();
    });
}

/// Starts a state machine that writes checkpoints only on request.
pub(super) fn start(data_dir: &Path) -> StateMachine {
    let state_machine = open(data_dir, usize::MAX);
    spawn_checkpoints(&state_machine);
    state_machine
}

async fn checkpoint(state_machine: &StateMachine) {
    let mut builder = state_machine.clone().get_snapshot_builder().await;
    builder.build_snapshot().await.unwrap();
}

/// Starts a state machine whose store contains the entries 1 to `last`.
async fn start_at(data_dir: &Path, last: u64) -> StateMachine {
    let state_machine = start(data_dir);
    let entries = (1..=last).map(|index| session(index, 5)).collect();
    state_machine.apply_entries(entries).await.unwrap();
    checkpoint(&state_machine).await;
    state_machine
}

fn entry(index: u64, now_ns: i64, commands: Vec<Command>) -> Entry {
    Entry {
        log_id: at(index),
        payload: EntryPayload::Normal(SharedBatch::new(CommandBatch { now_ns, commands })),
    }
}

fn state_of(state_machine: &StateMachine) -> MetaState {
    state_machine.read_local(MetaState::clone)
}

fn files(data_dir: &Path) -> Vec<String> {
    let mut names: Vec<_> = fs::read_dir(data_dir.join("store"))
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

/// Creates a cluster, and commits and unlinks a large file.
fn commands() -> Vec<Command> {
    let name = b"large".to_vec();
    let upload_id = UploadId([3; 16]);
    let register = |n: u8| {
        Command::RegisterNode(v1::RegisterNodeRequest {
            node_uuid: id_bytes(&[n; 16]),
            name: format!("storage-{n}"),
            address: format!("10.0.0.{n}:4000"),
            rack: String::new(),
            capacity_bytes: 1 << 44,
            incarnation: 1,
            ..Default::default()
        })
    };
    let mutate = |seq, op| {
        Command::Mutate(v1::MutateRequest {
            session_id: 1,
            seq,
            acked: 0,
            op: Some(op),
        })
    };
    let parent = InodeId::ROOT;
    let chunks: Vec<_> = (0..LARGE_FILE_CHUNKS)
        .map(|index| ChunkId::derive(upload_id, index, 0))
        .collect();
    let file = new_file(InodeId(2), parent, &name, NewLink::Exclusive);
    let files = vec![append_chunks(file, &chunks, &[1, 2, 3])];
    vec![
        Command::InitCluster(v1::LogInitCluster {
            cluster_id: id_bytes(&[1; 16]),
            settings: Some(ClusterSettings::default().into()),
        }),
        register(1),
        register(2),
        register(3),
        Command::OpenSession(v1::LogOpenSession {
            client_id: id_bytes(&[9; 16]),
            description: String::new(),
            credential: Some((&crate::test_support::unrestricted()).into()),
        }),
        mutate(1, Op::LeaseInodes(v1::LeaseInodes { count: 1 })),
        mutate(2, commit_all(&files)),
        mutate(
            3,
            Op::Unlink(v1::Unlink {
                parent: parent.0,
                name: name.into(),
                ..v1::Unlink::default()
            }),
        ),
    ]
}

#[tokio::test]
async fn unknown_command_stops_apply() {
    let tmp = tempfile::tempdir().unwrap();
    let state_machine = start(tmp.path());
    let batch = SharedBatch::from_wire(&v1::LogBatch {
        now_ns: 1,
        commands: vec![
            v1::LogCommand {
                kind: Some(Command::FinishRestore(v1::LogEmpty {})),
            },
            v1::LogCommand { kind: None },
        ],
        proposer: 1,
    });
    let entry = Entry {
        log_id: at(7),
        payload: EntryPayload::Normal(batch),
    };
    let result = state_machine.apply_entries(vec![entry]).await;
    let error = result.expect_err("unknown").to_string();
    assert!(
        error.starts_with("cannot apply log entry 7: command 1: unknown command."),
        "{error}"
    );
    assert_eq!(state_machine.applied(), None);
}

#[tokio::test]
async fn unsupported_feature_version_stops_apply() {
    let tmp = tempfile::tempdir().unwrap();
    let state_machine = start_at(tmp.path(), 1).await;
    let before = state_of(&state_machine);
    let version = FEATURE_VERSION_MAX + 1;
    let raise = entry(3, 3, vec![Command::SetFeatureVersion(version)]);
    let result = state_machine
        .apply_entries(vec![session(2, 5), raise])
        .await;
    let error = result.expect_err("unknown").to_string();
    let expected = format!(
        "feature version {version}, but this dfs-meta supports only up to {FEATURE_VERSION_MAX}"
    );
    assert!(error.contains(&expected), "{error}");
    assert!(state_of(&state_machine) == before);
    // Applying continues from the same position.
    let resumed = state_machine.apply_entries(vec![session(2, 5)]).await;
    resumed.unwrap();
    assert_eq!(
        state_of(&state_machine).cluster().sessions().iter().count(),
        2
    );
}

#[tokio::test]
async fn store_with_unsupported_feature_version_is_preserved() {
    let tmp = tempfile::tempdir().unwrap();
    let state_machine = start(tmp.path());
    let version = FEATURE_VERSION_MAX;
    let raise = entry(1, 1, vec![Command::SetFeatureVersion(version)]);
    state_machine.apply_entries(vec![raise]).await.unwrap();
    checkpoint(&state_machine).await;
    let older = StoreDir::open(tmp.path(), 1 << 20, version - 1).unwrap();
    assert!(matches!(
        older.open_store(),
        Err(StoreError::FeatureVersion { .. })
    ));
    assert_eq!(files(tmp.path()), ["state.redb"]);
}

#[test]
fn undecodable_store_of_a_later_release_is_not_reported_as_damage() {
    let tmp = tempfile::tempdir().unwrap();
    let dir = open_dir(tmp.path());
    let mut loader = DatabaseLoader::create(&dir.path().join("state.redb"), 1 << 20).unwrap();
    // Feature version 100, without the fields that this release requires.
    loader.push(TableId::ClusterHeader, &[], &[8, 100]).unwrap();
    drop(loader.finish(&[]).unwrap());
    assert!(matches!(
        dir.open_store(),
        Err(StoreError::FeatureVersion { found: 100, .. })
    ));
    assert_eq!(files(tmp.path()), ["state.redb"]);
}

#[tokio::test]
async fn clock_jump_does_not_age_garbage() {
    const SECOND_NS: i64 = 1_000_000_000;
    let tmp = tempfile::tempdir().unwrap();
    let state_machine = start(tmp.path());
    // The first leader's clock is a day behind; the second leader's is correct.
    let start_ns = 3_600_000 * SECOND_NS;
    let corrected_ns = start_ns + 86_400 * SECOND_NS;
    // The commit uses up its credential's share of an entry.
    let mut setup = commands();
    let unlink = setup.split_off(setup.len() - 1);
    let entries = vec![entry(1, start_ns, setup)];
    state_machine.apply_entries(entries).await.unwrap();
    for (index, now_ns, commands, aged) in [
        (2, start_ns, unlink, 0),
        (3, corrected_ns, Vec::new(), 0),
        (4, corrected_ns + 59 * SECOND_NS, Vec::new(), 0),
        (5, corrected_ns + 60 * SECOND_NS, Vec::new(), 1),
    ] {
        let entries = vec![entry(index, now_ns, commands)];
        state_machine.apply_entries(entries).await.unwrap();
        let state = state_of(&state_machine);
        assert_eq!(state.namespace().garbage().count(), 1);
        let older =
            state
                .namespace()
                .older_than(state.namespace().garbage(), now_ns, 60 * SECOND_NS);
        assert_eq!(older.count(), aged, "entry {index}");
    }
}

#[tokio::test]
async fn state_on_disk_matches_state_in_memory() {
    let tmp = tempfile::tempdir().unwrap();
    // Every entry that changes a record starts a checkpoint, which runs next to the later entries.
    let state_machine = open(tmp.path(), TINY_OVERLAY_BYTES);
    spawn_checkpoints(&state_machine);
    let mut reference = MetaState::default();
    let mut expensive = 0;
    for (index, command) in (1..).zip(commands()) {
        let now_ns = 1_000 * i64::try_from(index).unwrap();
        let batch = CommandBatch {
            now_ns,
            commands: vec![command],
        };
        expensive += usize::from(reference.is_expensive(&batch));
        let entries = vec![entry(index, now_ns, batch.commands.clone())];
        let applied = state_machine.apply_entries(entries).await.unwrap();
        assert_eq!(applied[0].0, reference.apply(&batch));
        assert!(applied[0].0.iter().all(Result::is_ok), "{applied:?}");
        assert_eq!(state_machine.applied(), Some(at(index)));
        assert_eq!(state_machine.now_ns(), now_ns);
    }
    assert!(expensive > 0, "the blocking pool is used too");
    assert!(state_of(&state_machine) == reference);
    let newest_event = *state_machine.newest_event().borrow();
    assert_eq!(newest_event, reference.cluster().events().last_seq());

    checkpoint(&state_machine).await;
    assert!(state_of(&open(tmp.path(), TINY_OVERLAY_BYTES)) == reference);
}

#[tokio::test]
async fn apply_waits_while_overlay_is_full() {
    let tmp = tempfile::tempdir().unwrap();
    let state_machine = open(tmp.path(), TINY_OVERLAY_BYTES);
    let first = vec![entry(1, 1, commands())];
    state_machine.apply_entries(first).await.unwrap();

    let mut second = std::pin::pin!(state_machine.apply_entries(vec![session(2, 5)]));
    assert!(second.as_mut().now_or_never().is_none());
    assert_eq!(state_machine.applied(), Some(at(1)));
    spawn_checkpoints(&state_machine);
    second.await.unwrap();
    assert_eq!(state_machine.applied(), Some(at(2)));
}

#[tokio::test]
async fn snapshot_and_restart_use_the_latest_checkpoint() {
    let tmp = tempfile::tempdir().unwrap();
    let mut state_machine = start_at(tmp.path(), 30).await;
    let durable = state_of(&state_machine);
    let later = state_machine.apply_entries(vec![session(31, 5)]).await;
    later.unwrap();
    let snapshot = state_machine.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(snapshot.meta.last_log_id, Some(at(30)));

    fs::write(tmp.path().join("store/state.tmp"), "half written").unwrap();
    let restarted = start(tmp.path());
    assert_eq!(files(tmp.path()), ["state.redb"]);
    assert_eq!(restarted.applied(), Some(at(30)));
    assert_eq!(restarted.now_ns(), 30);
    assert!(state_of(&restarted) == durable);
}

#[tokio::test]
async fn only_a_newer_snapshot_is_installed() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let mut ahead = start_at(dirs[0].path(), 20).await;
    let mut behind = start_at(dirs[1].path(), 10).await;
    let old = behind.get_current_snapshot().await.unwrap().unwrap();
    let ignored = ahead.install_snapshot(&old.meta, old.snapshot).await;
    ignored.unwrap();
    assert_eq!(ahead.applied(), Some(at(20)));

    let reader = state_of(&behind);
    let records: Vec<_> = reader.records().collect();
    let new = ahead.get_current_snapshot().await.unwrap().unwrap();
    let installed = behind.install_snapshot(&new.meta, new.snapshot).await;
    installed.unwrap();
    assert!(state_of(&behind) == state_of(&ahead));
    assert!(reader.records().eq(records), "the old file stays readable");

    // Later checkpoints go to the new file.
    behind.apply_entries(vec![session(21, 5)]).await.unwrap();
    checkpoint(&behind).await;
    assert_eq!(start(dirs[1].path()).applied(), Some(at(21)));
}

#[tokio::test]
async fn received_snapshot_replaces_only_an_older_store_at_startup() {
    let source_dir = tempfile::tempdir().unwrap();
    let source = start_at(source_dir.path(), 20).await.published();
    for (own, expected) in [(10, 20), (30, 30)] {
        let tmp = tempfile::tempdir().unwrap();
        let state_machine = start_at(tmp.path(), own).await;
        let dir = state_machine.dir();
        let staged = dir.copy(source.state(), &source.header()).unwrap();
        dir.adopt(staged).unwrap();
        assert_eq!(start(tmp.path()).applied(), Some(at(expected)));
        assert_eq!(files(tmp.path()), ["state.redb"]);
    }
}

#[tokio::test]
async fn damaged_record_stream_is_rejected() {
    let tmp = tempfile::tempdir().unwrap();
    let state_machine = start_at(tmp.path(), 2).await;
    let state = state_machine.published();
    let encoder = BlockEncoder::new(state.state()).unwrap();
    let blocks: Vec<_> = encoder.map(Result::unwrap).collect();
    let [block, end] = &blocks[..] else {
        panic!("a small state has one block with records");
    };
    assert!(decode_block(end).unwrap().is_empty());
    for position in 0..block.len() {
        let mut damaged = block.clone();
        damaged[position] ^= 0x10;
        assert!(decode_block(&damaged).is_err(), "byte {position}");
        assert!(
            decode_block(&block[..position]).is_err(),
            "{position} bytes"
        );
    }

    let dir = state_machine.dir();
    let mut incoming = dir.begin_load(dir.permit().unwrap()).unwrap();
    assert!(matches!(dir.permit(), Err(StoreError::Busy)));
    incoming.push(block).unwrap();
    assert!(matches!(
        incoming.finish(&state.header()),
        Err(StoreError::Stream(RecordStreamError::Corrupt(_)))
    ));
    assert_eq!(files(tmp.path()), ["state.redb"]);
}

#[tokio::test]
async fn corruption_at_run_time_sets_the_store_aside() {
    let tmp = tempfile::tempdir().unwrap();
    let writer = start(tmp.path());
    let entries = vec![entry(1, 1, commands())];
    writer.apply_entries(entries).await.unwrap();
    checkpoint(&writer).await;

    let state_machine = open(tmp.path(), usize::MAX);
    let path = tmp.path().join("store/state.redb");
    let file = fs::File::options().write(true).open(path).unwrap();
    let length = usize::try_from(file.metadata().unwrap().len()).unwrap();
    file.write_all_at(&vec![0xa5; length], 0).unwrap();
    let read = catch_fault(|| state_of(&state_machine).records().count());
    read.expect_err("the pages are damaged");

    let cancel = CancellationToken::new();
    let error = state_machine.run_checkpoints(&cancel).await.unwrap_err();
    assert!(error.is_store_corruption(), "{error}");
    assert_eq!(files(tmp.path()), ["state.damaged"]);
}
