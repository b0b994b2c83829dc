//! A reference count underflow halts garbage collection instead of deleting data. The tests
//! simulate a counting bug by corrupting the state.

use dfs_proto::v1::{self, mutate_request::Op};
use dfs_types::{InodeId, NodeId, SessionId};

use super::{checkpoints::reopened, fixture::*};
use crate::{
    ApplyError, ApplyResult, ChunkRecord, Command, CommandBatch, EventKind, MetaState,
    RefcountUnderflow, RestoreInfo, test_support::check, update::chunk_store,
    update::inode_update::InodeUpdate,
};

/// Applies a command without the fixture's invariant check, which a corrupt state would fail.
fn apply(state: &mut MetaState, command: Command) -> ApplyResult {
    let batch = CommandBatch {
        now_ns: 1_000_000,
        commands: vec![command],
    };
    state.apply(&batch).remove(0)
}

fn mutate(state: &mut MetaState, session: SessionId, op: Op) {
    let acked = state.cluster().session(session).expect("is open").acked + 100;
    let command = Command::Mutate(v1::MutateRequest {
        session_id: session.0,
        seq: acked + 1,
        acked,
        op: Some(op),
    });
    apply(state, command).expect("mutations still succeed");
}

fn corrupt(state: &mut MetaState, chunk: u8, change: impl FnOnce(&mut ChunkRecord)) {
    let before = state.chunks().get(chunk_id(chunk)).expect("is recorded");
    let mut after = before.clone();
    change(&mut after);
    chunk_store::store(
        state.core_mut(),
        chunk_id(chunk),
        Some(&before),
        Some(&after),
    );
}

fn release_all(state: &mut MetaState) -> ApplyResult {
    let inodes: Vec<_> = state.namespace().garbage().map(|(_, id)| id).collect();
    apply(state, Command::ReleaseInodes(inodes.as_slice().into()))
}

fn halt_events(state: &MetaState) -> usize {
    state
        .cluster()
        .events()
        .after(0)
        .filter(|event| matches!(event.kind, EventKind::GcHalted { .. }))
        .inspect(|event| assert_eq!(event.kind.severity(), dfs_proto::v1::Severity::Error))
        .count()
}

/// Two files share chunk 1, whose count is corrupted to zero. Then `a`, which also has chunk 2, is
/// unlinked and released. Returns the state, the session and the inode of `b`.
fn underflowed() -> (MetaState, SessionId, InodeId) {
    let mut fixture = Fixture::new();
    let session = fixture.session(1);
    fixture.publish(session, ROOT, "a", &[1, 2]);
    let survivor = fixture.publish(session, ROOT, "b", &[1]).ino;
    fixture.ok(session, unlink(ROOT, "a"));
    let mut state = fixture.state;
    corrupt(&mut state, 1, |shared| shared.refs = [0; 4]);
    release_all(&mut state).expect("the underflow is not known yet");
    (state, session, survivor)
}

#[test]
fn chunk_underflow_raises_event_and_deletes_nothing() {
    let (state, _, survivor) = underflowed();
    assert_eq!(
        state.chunks().summary().gc_halt(),
        Some(RefcountUnderflow::Chunk(chunk_id(1)))
    );
    assert_eq!(halt_events(&state), 1);
    assert_eq!(state.counters().pending_deletes, 0);
    let chunks = state
        .namespace()
        .layout(survivor, 0, 1)
        .expect("is readable")
        .layout
        .chunks;
    assert_eq!(chunks[0].id, chunk_id(1));
    assert!(!chunks[0].replicas.is_empty());
}

#[test]
fn halt_rejects_deletions_but_not_mutations() {
    let (mut state, session, _) = underflowed();
    let halted = Err(ApplyError::GcHalted {
        source: RefcountUnderflow::Chunk(chunk_id(1)),
    });
    mutate(&mut state, session, unlink(ROOT, "b"));
    assert_eq!(release_all(&mut state), halted);
    let orphans = Command::DeleteOrphans(v1::LogNodeChunks::new(NodeId(1), &[chunk_id(9)]));
    assert_eq!(apply(&mut state, orphans), halted);
    assert_eq!(state.counters().pending_deletes, 0);
    assert_eq!(
        halt_events(&state),
        1,
        "only the first underflow is an event"
    );
}

#[test]
fn halt_survives_restart_and_is_lifted_by_restore() {
    let (state, ..) = underflowed();
    let loaded = reopened(&state);
    assert_eq!(
        loaded.chunks().summary().gc_halt(),
        state.chunks().summary().gc_halt()
    );
    for mut state in [state, loaded] {
        let restore = RestoreInfo {
            as_of_ns: 1_000_000,
            done_ns: 2_000_000,
            rescued: true,
        };
        state.resume_from(1, restore, 1);
        assert_eq!(check(&state), Ok(()));
        assert_eq!(
            state.chunks().get(chunk_id(1)).map(|chunk| chunk.refs()),
            Some(1)
        );
        assert_eq!(state.chunks().get(chunk_id(2)), None, "it is an orphan now");
        assert_eq!(state.counters().pending_deletes, 0);
    }
}

#[test]
fn underflow_in_commit_halts_gc() {
    let mut fixture = Fixture::new();
    let session = fixture.session(1);
    let ino = fixture.publish(session, ROOT, "f", &[1, 2]).ino;
    let mut state = fixture.state;
    corrupt(&mut state, 1, |chunk| chunk.referenced_bytes = 99);
    mutate(&mut state, session, commit(replacing(ino, &[])));
    assert_eq!(
        state.chunks().summary().gc_halt(),
        Some(RefcountUnderflow::Chunk(chunk_id(1)))
    );
    assert_eq!(state.counters().pending_deletes, 0);
}

#[test]
fn link_count_underflow_halts_gc() {
    let mut fixture = Fixture::new();
    let session = fixture.session(1);
    let ino = fixture.publish(session, ROOT, "f", &[1]).ino;
    let mut state = fixture.state;
    let mut inode = InodeUpdate::load(state.core(), ino).expect("exists");
    inode.nlink = 0;
    inode.store(state.core_mut());
    mutate(&mut state, session, unlink(ROOT, "f"));
    assert_eq!(
        state.chunks().summary().gc_halt(),
        Some(RefcountUnderflow::Inode(ino))
    );
}
