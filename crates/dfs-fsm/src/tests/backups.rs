//! A backup keeps the chunks that it references, and no others, until its hold ends.

use dfs_proto::v1;
use dfs_types::{InodeId, NodeId, SessionId, commit::Edit};

use super::{checkpoints::reopened, fixture::*};
use crate::{CLOCK_JUMP_MIN_NS, ChunkUsage, Command};

const SECOND_NS: i64 = 1_000_000_000;

/// A cluster with one file, which has chunk 1.
fn with_file() -> (Fixture, SessionId, InodeId) {
    let mut fixture = Fixture::new();
    let session = fixture.session(1);
    let ino = fixture.publish(session, ROOT, "f", &[1]).ino;
    (fixture, session, ino)
}

/// Begins a backup, and waits for the next generation.
fn back_up(fixture: &mut Fixture, hold_s: u32) {
    fixture.must(Command::BeginBackupHoldS(hold_s));
    fixture.now_ns += SECOND_NS;
}

fn overwrite(fixture: &mut Fixture, session: SessionId, ino: InodeId, chunk: u8) {
    let chunks = [stored(chunk, &[1, 2])];
    fixture.ok(
        session,
        commit(editing(ino, &chunks, &[write(0, 0, 0, CHUNK_SIZE)])),
    );
}

/// Waits, and expires holds as the leader does. Returns all chunks that have been deleted.
fn deleted_after(fixture: &mut Fixture, seconds: i64) -> Vec<u8> {
    fixture.now_ns += seconds * SECOND_NS;
    while fixture.state.chunks().has_expired_holds(fixture.now_ns) {
        fixture.must(Command::ExpireBackups(v1::LogEmpty {}));
    }
    fixture.to_delete(1)
}

#[test]
fn chunks_are_held_however_they_lose_their_references() {
    let (mut fixture, s, overwritten) = with_file();
    let [truncated, replaced, compacted, _] =
        [2, 3, 4, 5].map(|n| fixture.publish(s, ROOT, &n.to_string(), &[n]).ino);
    back_up(&mut fixture, 100);
    overwrite(&mut fixture, s, overwritten, 11);
    fixture.ok(
        s,
        commit(editing(truncated, &[], &[Edit::Truncate { size: 0 }])),
    );
    fixture.ok(s, commit(replacing(replaced, &[])));
    fixture.must(crate::compaction_command(
        compacted,
        &stored(12, &[1, 2]),
        &fixture.extents(compacted),
    ));
    fixture.ok(s, unlink(ROOT, "5"));
    fixture.release();
    // The backup does not reference chunk 11.
    overwrite(&mut fixture, s, overwritten, 13);
    assert_eq!(fixture.state.counters().backup_replica_bytes, 1500);

    let replicas = vec![(chunk_id(1), NodeId(4))];
    fixture.must(Command::ReplicasAdded(v1::LogReplicas::new(&replicas)));
    fixture.state = with_test_limits(reopened(&fixture.state));
    assert_eq!(deleted_after(&mut fixture, 99), [11]);
    assert_eq!(deleted_after(&mut fixture, 2), [1, 2, 3, 4, 5, 11]);
    assert_eq!(fixture.to_delete(4), [1]);
    assert_eq!(
        fixture.state.chunks().backup_holds().held_generation(),
        None
    );
}

#[test]
fn chunks_committed_while_the_state_is_copied_are_held() {
    let (mut fixture, s, ino) = with_file();
    let generation = fixture.state.chunks().backup_holds().generation();
    fixture.must(Command::BeginBackupHoldS(100));
    overwrite(&mut fixture, s, ino, 2);
    assert_eq!(
        fixture.state.chunks().backup_holds().generation(),
        generation
    );
    fixture.now_ns += SECOND_NS;
    overwrite(&mut fixture, s, ino, 3);
    assert_ne!(
        fixture.state.chunks().backup_holds().generation(),
        generation
    );
    assert_eq!(fixture.to_delete(1), [0; 0]);
}

#[test]
fn each_chunk_is_held_as_long_as_the_longest_of_its_backups() {
    let (mut fixture, s, ino) = with_file();
    let other = fixture.publish(s, ROOT, "g", &[2]).ino;
    back_up(&mut fixture, 100);
    overwrite(&mut fixture, s, ino, 3);
    back_up(&mut fixture, 1000);
    overwrite(&mut fixture, s, ino, 4);
    back_up(&mut fixture, 10);
    overwrite(&mut fixture, s, ino, 5);
    overwrite(&mut fixture, s, other, 6);
    back_up(&mut fixture, 0);
    overwrite(&mut fixture, s, ino, 7);
    assert_eq!(deleted_after(&mut fixture, 0), [5]);
    assert_eq!(deleted_after(&mut fixture, 20), [4, 5]);
    assert_eq!(deleted_after(&mut fixture, 100), [1, 4, 5]);
    assert_eq!(deleted_after(&mut fixture, 1000), [1, 2, 3, 4, 5]);
}

#[test]
fn held_chunk_that_is_referenced_again_outlives_the_hold() {
    let (mut fixture, s, ino) = with_file();
    back_up(&mut fixture, 100);
    overwrite(&mut fixture, s, ino, 2);
    overwrite(&mut fixture, s, ino, 1);
    assert_eq!(deleted_after(&mut fixture, 200), [2]);
    let usage = fixture
        .state
        .chunks()
        .get(chunk_id(1))
        .map(|chunk| chunk.usage());
    assert_eq!(usage, Some(ChunkUsage::Linked));
}

#[test]
fn clock_jump_does_not_end_a_hold() {
    let (mut fixture, s, ino) = with_file();
    back_up(&mut fixture, 100);
    overwrite(&mut fixture, s, ino, 2);
    let to_ns = fixture.now_ns + 2 * CLOCK_JUMP_MIN_NS;
    fixture.state.advance_clock(fixture.now_ns, to_ns);
    fixture.now_ns = to_ns;
    assert_eq!(deleted_after(&mut fixture, 90), [0; 0]);
    assert_eq!(deleted_after(&mut fixture, 20), [1]);
}

#[test]
fn short_hold_does_not_hide_the_rest_of_a_longer_one() {
    let mut fixture = Fixture::new();
    let mut finish_after = |seconds: i64, hold_s: u32| {
        fixture.now_ns += seconds * SECOND_NS;
        fixture.must(Command::FinishBackupHoldS(hold_s));
        fixture
            .state
            .chunks()
            .backup_holds()
            .last_finished()
            .map(|last| last.hold_s)
    };
    assert_eq!(finish_after(0, 1000), Some(1000));
    assert_eq!(finish_after(100, 10), Some(900));
    assert_eq!(finish_after(2000, 10), Some(10));
}

#[test]
fn release_ends_only_the_existing_holds() {
    let (mut fixture, s, ino) = with_file();
    back_up(&mut fixture, 1000);
    fixture.must(Command::FinishBackupHoldS(1000));
    assert_eq!(
        fixture
            .state
            .chunks()
            .backup_holds()
            .last_finished()
            .map(|last| last.hold_s),
        Some(1000)
    );
    overwrite(&mut fixture, s, ino, 2);
    fixture.must(Command::ReleaseBackups(v1::LogEmpty {}));
    assert_eq!(fixture.state.chunks().backup_holds().last_finished(), None);
    back_up(&mut fixture, 10);
    overwrite(&mut fixture, s, ino, 3);
    assert_eq!(deleted_after(&mut fixture, 0), [1]);
    assert_eq!(deleted_after(&mut fixture, 20), [1, 2]);
}
