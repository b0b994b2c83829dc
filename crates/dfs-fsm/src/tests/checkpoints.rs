//! Checkpoints write everything that has changed, and a reopened state behaves like the original.

use std::sync::Arc;

use dfs_proto::v1::{self, log_administer::Action, mutate_request::Op};
use dfs_types::{ErrorCode, node::NodeLiveness};

use super::{fixture::*, security::every_change};
use crate::{
    Command, CommandBatch, EVENTS_MAX, EventKind, FEATURE_VERSION_MAX, MetaState, RepairLimits,
    RestoreInfo,
    kv::{StoreFault, TableId},
    test_support::{MemoryStore, check},
};

/// Loads the records of `state` into a new store and opens it, like the receiver of a Raft
/// snapshot.
pub(super) fn reopened(state: &MetaState) -> MetaState {
    let mut reopened = open(&store_of(state));
    *reopened.core_mut().limits_mut() = state.core().limits();
    reopened
}

fn store_of(state: &MetaState) -> MemoryStore {
    let mut store = MemoryStore::default();
    for (table, key, value) in state.records() {
        store.insert(table, &key, &value);
    }
    store
}

fn open(store: &MemoryStore) -> MetaState {
    MetaState::open(Arc::new(store.clone())).expect("the store is intact")
}

pub(super) fn checkpoint(state: &mut MetaState, store: &mut MemoryStore) {
    store.write(&state.begin_checkpoint());
    state.finish_checkpoint(Arc::new(store.clone()));
}

/// A history that adds, changes and deletes records of most tables.
fn history() -> Fixture {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let b = fixture.session(2);
    let d = fixture.mkdir(a, ROOT, "d");
    let file = fixture.publish(a, d, "f", &[1, 2, 1]).ino;
    fixture.publish(a, ROOT, "released", &[3]);
    fixture.ok(a, unlink(ROOT, "released"));
    fixture.release();
    fixture.publish(a, ROOT, "garbage", &[2, 4]);
    fixture.ok(a, unlink(ROOT, "garbage"));
    fixture.must(Command::SetTrashRetentionNs(1));
    fixture.ok(b, link(file, ROOT, "link"));
    let set_xattr = Op::SetXattr(v1::SetXattr {
        ino: file.0,
        name: "user.a".into(),
        value: vec![1].into(),
        create: false,
        replace: false,
    });
    fixture.ok(a, set_xattr);
    fixture.code(a, mkdir(ROOT, "d"));
    let mut replace = replacing(file, &[stored(5, &[1, 4])]);
    replace.edits.push(copy(file, 50, 500, 100));
    fixture.ok(b, commit(replace));
    for change in every_change() {
        fixture.must(change);
    }
    fixture.must(Command::CloseSession(b.0));
    fixture.set_health(4, NodeLiveness::Dead);
    fixture.administer(3, admin(Action::Drain)).unwrap();
    let until_ns = fixture.now_ns + 1_000_000;
    let maintenance = maintenance_until(until_ns);
    fixture.administer(2, maintenance).unwrap();
    fixture.must(Command::SetReplication(v1::ClusterSettings {
        chunk_size: 0,
        replication: 4,
        write_quorum: 3,
    }));
    fixture.must(Command::SetRepairLimits(
        RepairLimits {
            streams_per_node: 5,
            streams_total: 6,
            bytes_per_s: 7,
        }
        .into(),
    ));
    fixture.must(Command::StartRebalance(v1::LogEmpty {}));
    fixture
}

#[test]
fn empty_store_opens_as_the_default_state() {
    let state = open(&MemoryStore::default());
    assert!(state == MetaState::default());
    assert_eq!(check(&state), Ok(()));
}

/// Equality of states compares records, so it cannot detect a field that is not stored.
#[test]
fn reopened_state_has_the_same_resident_values() {
    let mut state = history().state;
    let assert_same = |state: &MetaState| {
        let reopened = reopened(state);
        assert_eq!(check(&reopened), Ok(()));
        assert_eq!(reopened.cluster().id(), state.cluster().id());
        assert_eq!(reopened.cluster().settings(), state.cluster().settings());
        assert_eq!(
            reopened.cluster().header().repair_limits,
            state.cluster().header().repair_limits
        );
        assert_eq!(
            reopened.cluster().header().rebalance,
            state.cluster().header().rebalance
        );
        assert_eq!(
            reopened.cluster().header().restored,
            state.cluster().header().restored
        );
        assert_eq!(reopened.counters(), state.counters());
        assert_eq!(reopened.cluster().security(), state.cluster().security());
        assert!(
            reopened
                .cluster()
                .nodes()
                .iter()
                .eq(state.cluster().nodes().iter())
        );
        assert!(
            reopened
                .cluster()
                .sessions()
                .iter()
                .eq(state.cluster().sessions().iter())
        );
        assert!(
            reopened
                .cluster()
                .events()
                .after(0)
                .eq(state.cluster().events().after(0))
        );
    };
    assert_same(&state);
    let restored = RestoreInfo {
        as_of_ns: 5,
        done_ns: 9,
        rescued: true,
    };
    state.resume_from(7, restored, 1);
    assert_same(&state);
}

#[test]
fn restart_after_every_command_changes_no_outcome() {
    let mut store = MemoryStore::default();
    let mut uninterrupted = MetaState::default();
    for batch in &history().batches {
        let mut state = open(&store);
        assert_eq!(state.apply(batch), uninterrupted.apply(batch));
        checkpoint(&mut state, &mut store);
        assert!(open(&store) == uninterrupted, "after {batch:?}");
    }
}

#[test]
fn commands_during_a_checkpoint_reach_only_the_next_one() {
    let fixture = history();
    for step in 1..=4 {
        let mut store = MemoryStore::default();
        let mut state = MetaState::default();
        for batches in fixture.batches.chunks(step) {
            let at_begin = state.clone();
            let changes = state.begin_checkpoint();
            for batch in batches {
                state.apply(batch);
            }
            let before_finish = state.clone();
            store.write(&changes);
            state.finish_checkpoint(Arc::new(store.clone()));
            assert!(open(&store) == at_begin);
            assert!(state == before_finish);
            assert_eq!(check(&state), Ok(()));
        }
        checkpoint(&mut state, &mut store);
        assert!(open(&store) == fixture.state);
    }
}

#[test]
fn next_checkpoint_includes_the_changes_of_a_failed_one() {
    let fixture = history();
    let mut store = MemoryStore::default();
    let mut state = MetaState::default();
    for batches in fixture.batches.chunks(3) {
        for batch in batches {
            drop(state.begin_checkpoint());
            state.apply(batch);
        }
        checkpoint(&mut state, &mut store);
        assert!(open(&store) == state);
    }
    assert!(state == fixture.state);
}

#[test]
fn checkpoint_writes_only_the_changed_cluster_records() {
    let mut fixture = history();
    let mut store = MemoryStore::default();
    checkpoint(&mut fixture.state, &mut store);
    fixture.session(3);
    let changes = fixture.state.begin_checkpoint();
    let tables: Vec<_> = changes
        .iter()
        .map(|(table, _, _)| table)
        .filter(|table| *table >= TableId::ClusterHeader)
        .collect();
    assert_eq!(tables, [TableId::ClusterHeader, TableId::Sessions]);
}

#[test]
fn evicted_events_are_deleted_from_the_store() {
    let mut fixture = Fixture::new();
    let mut store = MemoryStore::default();
    checkpoint(&mut fixture.state, &mut store);
    fixture.must(Command::RecordEvents(
        vec![EventKind::RebalanceStarted {}; EVENTS_MAX]
            .iter()
            .collect(),
    ));
    checkpoint(&mut fixture.state, &mut store);
    assert_eq!(open(&store).cluster().events().after(0).count(), EVENTS_MAX);
}

#[test]
fn retry_after_a_restart_gets_the_cached_outcome() {
    let mut fixture = Fixture::new();
    let session = fixture.session(1);
    let commands = [1, 2].map(|seq| {
        Command::Mutate(v1::MutateRequest {
            session_id: session.0,
            seq,
            acked: 0,
            op: Some(mkdir(ROOT, "d")),
        })
    });
    let batch = CommandBatch {
        now_ns: fixture.now_ns,
        commands: commands.into(),
    };
    let outcomes = fixture.state.apply(&batch);
    assert!(outcomes[0].is_ok());
    let error = outcomes[1].as_ref().unwrap_err();
    assert_eq!(error.code(), ErrorCode::AlreadyExists);
    assert_eq!(reopened(&fixture.state).apply(&batch), outcomes);
}

#[test]
fn records_are_sorted_and_unaffected_by_later_commands() {
    let mut fixture = history();
    let expected: Vec<_> = fixture.state.records().collect();
    assert!(expected.is_sorted_by(|a, b| (a.0, &a.1) < (b.0, &b.1)));
    let records = fixture.state.records();
    let session = fixture.session(3);
    fixture.mkdir(session, ROOT, "later");
    assert!(records.eq(expected.iter().cloned()));
    assert!(fixture.state.records().ne(expected));
}

#[test]
fn feature_version_is_monotonic_and_stored() {
    let mut fixture = Fixture::new();
    let next = FEATURE_VERSION_MAX + 1;
    for version in [next, 1, next] {
        fixture.must(Command::SetFeatureVersion(version));
        assert_eq!(
            reopened(&fixture.state).cluster().header().feature_version,
            next
        );
    }
}

#[test]
fn undecodable_resident_record_fails_the_open() {
    let state = history().state;
    let intact = store_of(&state);
    let resident = state
        .records()
        .filter(|(table, _, _)| *table >= TableId::ClusterHeader);
    for (table, key, _) in resident {
        let mut store = intact.clone();
        store.insert(table, &key, &[0xff]);
        let Err(StoreFault::Unavailable(problem)) = MetaState::open(Arc::new(store)) else {
            panic!("the damage in {} was not detected", table.name());
        };
        assert!(problem.contains(table.name()), "{problem}");
    }
}
