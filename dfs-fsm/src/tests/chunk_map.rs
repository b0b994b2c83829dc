//! Versions with many slots share their pages, which have two slots in these tests.

use dfs_common::{ErrorCode, FileId, InodeId, SessionId};

use super::fixture::*;
use crate::{Command, CommittedChunk, FsOp, MetaState, ReleaseCost};

const PAGE: usize = 2;

/// A file of five chunks, 1 to 5, and its writer.
fn written(slots_per_block: usize) -> (Fixture, SessionId, InodeId, FileId) {
    let mut fixture = Fixture::new();
    fixture.state.block_slots = slots_per_block;
    let s = fixture.session(1);
    let (attr, writer) = fixture.create(s, ROOT, "f");
    fixture.ok(s, commit_op(writer, &[1, 2, 3, 4, 5]));
    (fixture, s, attr.ino, writer)
}

fn commit_op(writer: FileId, chunks: &[u8]) -> FsOp {
    let chunks: Vec<_> = chunks.iter().map(|n| stored(*n, &[1, 2])).collect();
    commit(writer, &chunks, false)
}

/// The ids of a file's pages.
fn pages(fixture: &Fixture, ino: InodeId) -> Vec<u64> {
    let id = fixture.state.current_version(ino).expect("published");
    fixture.state.versions[&id]
        .chunks
        .blocks()
        .iter()
        .map(|page| page.id)
        .collect()
}

/// Number of slots that list a chunk in files, trash and garbage.
fn counts(fixture: &Fixture, n: u8) -> Option<(u32, u32, u32)> {
    fixture
        .state
        .chunk(chunk_id(n))
        .map(|chunk| (chunk.current, chunk.trashed, chunk.garbage))
}

#[test]
fn commit_replaces_only_changed_blocks() {
    let (mut fixture, s, ino, writer) = written(PAGE);
    assert_eq!(pages(&fixture, ino), [0, 1, 2]);
    fixture.ok(s, commit_op(writer, &[1, 2, 3, 6, 5]));
    assert_eq!(
        (pages(&fixture, ino), fixture.content(ino)),
        (vec![0, 3, 2], vec![1, 2, 3, 6, 5])
    );
    assert_eq!(
        [1, 3, 4, 6].map(|n| counts(&fixture, n)),
        [(1, 0, 0), (1, 0, 1), (0, 0, 1), (1, 0, 0)].map(Some)
    );
    fixture.release();
    assert_eq!(
        [1, 3, 4].map(|n| counts(&fixture, n)),
        [Some((1, 0, 0)), Some((1, 0, 0)), None]
    );
    assert_eq!(fixture.to_delete(1), [4]);
    assert_eq!(
        fixture.state.blocks.keys().copied().collect::<Vec<_>>(),
        [0, 2, 3]
    );

    // The last page grows, and what is behind the new end goes.
    fixture.ok(s, commit_op(writer, &[1, 2, 3, 6, 5, 7, 8]));
    assert_eq!(pages(&fixture, ino), [0, 3, 4, 5]);
    fixture.ok(s, commit_op(writer, &[1, 2, 3]));
    assert_eq!(pages(&fixture, ino), [0, 6]);
    fixture.ok(s, commit_op(writer, &[1, 2]));
    assert_eq!(
        (pages(&fixture, ino), fixture.content(ino)),
        (vec![], vec![1, 2]),
        "a small version has no pages"
    );
    fixture.release();
    assert_eq!(
        (fixture.state.blocks.len(), fixture.to_delete(1)),
        (0, vec![3, 4, 5, 6, 7, 8])
    );
}

#[test]
fn block_has_strongest_state_of_its_versions() {
    let (mut fixture, s, ino, writer) = written(PAGE);
    fixture.must(Command::SetTrashRetention {
        retention_ns: 1 << 40,
    });
    let first = fixture.state.current_version(ino).expect("published");
    let other = fixture.open_write(s, ino);
    fixture.ok(s, commit_op(other, &[1, 2, 3, 4, 6]));
    assert!(fixture.state.trashed(first).is_some());
    assert_eq!(
        [1, 5].map(|n| counts(&fixture, n)),
        [Some((1, 0, 0)), Some((0, 1, 0))]
    );
    assert_eq!(
        fixture.state.counters().trash_chunks,
        1,
        "only chunk 5 is kept for the trash"
    );
    fixture.ok(s, FsOp::AbortFile { file_id: writer });
    fixture.ok(s, FsOp::AbortFile { file_id: other });
    fixture.ok(s, unlink(ROOT, "f"));
    assert_eq!([1, 5, 6].map(|n| counts(&fixture, n)), [Some((0, 1, 0)); 3]);
    fixture.must(Command::DropTrash {
        file_ids: vec![first],
    });
    assert_eq!(
        [1, 5, 6].map(|n| counts(&fixture, n)),
        [(0, 1, 0), (0, 0, 1), (0, 1, 0)].map(Some)
    );
    let last = fixture
        .state
        .trash_by_age()
        .next()
        .expect("the second version")
        .1;
    let restored = fixture
        .attr(
            s,
            FsOp::Restore {
                file_id: last,
                parent: ROOT,
                name: b"g".to_vec(),
            },
        )
        .ino;
    assert_eq!(
        [1, 5, 6].map(|n| counts(&fixture, n)),
        [(1, 0, 0), (0, 0, 1), (1, 0, 0)].map(Some)
    );
    fixture.release();
    assert_eq!(
        (fixture.content(restored), fixture.to_delete(1)),
        (vec![1, 2, 3, 4, 6], vec![5])
    );
}

#[test]
fn unchanged_slot_can_add_replicas() {
    let (mut fixture, s, _, writer) = written(PAGE);
    let chunks =
        [(1, &[][..]), (2, &[3]), (3, &[]), (4, &[]), (5, &[])].map(|(n, nodes)| stored(n, nodes));
    fixture.ok(s, commit(writer, &chunks, false));
    let holders = |n| {
        fixture
            .state
            .chunk(chunk_id(n))
            .expect("listed")
            .replicas
            .len()
    };
    assert_eq!([1, 2, 3].map(holders), [2, 3, 2]);
}

#[test]
fn chunk_committed_by_other_writer_is_unstaged() {
    let (mut fixture, s, ino, writer) = written(PAGE);
    let other = fixture.open_write(s, ino);
    for file in [writer, other] {
        fixture.must(Command::CommitChunks {
            acks: vec![ack(6, &[1, 2], file)],
        });
    }
    for file in [writer, other] {
        fixture.ok(s, commit_op(file, &[6, 2, 3, 4, file.0[15]]));
        assert_eq!(
            fixture
                .state
                .write_lease(file)
                .expect("open")
                .staged_count(),
            0
        );
    }
}

#[test]
fn apply_cost_counts_modified_records() {
    let (mut fixture, s, ino, writer) = written(PAGE);
    let weight = |fixture: &Fixture, command| {
        fixture.state.apply_cost(&crate::CommandBatch {
            now_ns: 0,
            entropy: 0,
            commands: vec![command],
        })
    };
    let publish = |chunks: &[u8]| Command::Mutate {
        session: s,
        seq: 9,
        acked: 0,
        op: commit_op(writer, chunks),
    };
    // Three pages before and after, and what is in those that differ.
    assert_eq!(weight(&fixture, publish(&[1, 2, 3, 4, 5])), 6);
    assert_eq!(weight(&fixture, publish(&[1, 2, 3, 6, 5])), 6 + 4);
    assert_eq!(weight(&fixture, publish(&[6, 7, 8, 9, 10])), 6 + 10);
    fixture.ok(s, commit_op(writer, &[1, 2, 3, 6, 5]));
    fixture.ok(s, commit_op(writer, &[1, 2, 7, 6, 5]));
    let garbage: Vec<FileId> = fixture.state.garbage().map(|(_, id)| id).collect();
    let release = |file_ids: &[FileId]| Command::ReleaseVersions {
        file_ids: file_ids.to_vec(),
    };
    assert_eq!(
        weight(&fixture, release(&garbage)),
        (3 + 2) + (3 + 2),
        "one page of each"
    );
    fixture.ok(s, FsOp::AbortFile { file_id: writer });
    fixture.ok(s, unlink(ROOT, "f"));
    assert!(fixture.state.current_version(ino).is_none());
    let garbage: Vec<FileId> = fixture.state.garbage().map(|(_, id)| id).collect();
    assert_eq!(
        weight(&fixture, release(&garbage)),
        (3 + 2) + (3 + 2) + (3 + 5),
        "the last one frees what all share"
    );
    let mut leaving = ReleaseCost::default();
    assert_eq!(
        garbage
            .iter()
            .map(|id| fixture.state.cost_of_release(&mut leaving, *id))
            .max(),
        Some(8)
    );
}

#[test]
fn incremental_commit_requires_current_base() {
    let (mut fixture, s, ino, writer) = written(PAGE);
    let base = |fixture: &Fixture| fixture.state.current_version(ino).expect("published");
    let first = base(&fixture);
    let new = |n| stored(n, &[1, 2]);
    fixture.ok(
        s,
        commit_changes(writer, first, 5, &[(1, new(6)), (4, new(7))]),
    );
    assert_eq!(
        (fixture.content(ino), pages(&fixture, ino)),
        (vec![1, 6, 3, 4, 7], vec![3, 1, 4])
    );
    assert_eq!(
        fixture.code(s, commit_changes(writer, first, 5, &[])),
        ErrorCode::VersionConflict
    );
    let second = base(&fixture);
    fixture.ok(s, commit_changes(writer, second, 8, &[(6, new(8))]));
    assert_eq!(
        fixture.content(ino),
        [1, 6, 3, 4, 7, 0, 8, 0],
        "the rest is a hole"
    );
    let third = base(&fixture);
    fixture.ok(s, commit_changes(writer, third, 3, &[]));
    assert_eq!(fixture.content(ino), [1, 6, 3]);

    // The version that another writer has committed is as good.
    let other = fixture.open_write(s, ino);
    let last = base(&fixture);
    fixture.ok(s, commit_changes(other, last, 3, &[(0, new(9))]));
    assert_eq!(
        fixture.code(s, commit_changes(writer, last, 3, &[(2, new(9))])),
        ErrorCode::VersionConflict
    );
    let last = base(&fixture);
    let holes = CommittedChunk {
        length: 0,
        hole_run: 2,
        ..stored(0, &[])
    };
    for wrong in [
        vec![(3, new(9))],
        vec![(2, holes.clone())],
        vec![(1, new(9)), (0, new(9))],
        vec![(0, holes.clone()), (1, new(9))],
        vec![(
            0,
            CommittedChunk {
                hole_run: 0,
                ..new(9)
            },
        )],
        vec![(0, stored(10, &[1]))],
    ] {
        assert_eq!(
            fixture.code(s, commit_changes(writer, last, 3, &wrong)),
            ErrorCode::InvalidArgument,
            "{wrong:?}"
        );
    }
    fixture.ok(s, commit_changes(writer, last, 3, &[(1, holes)]));
    assert_eq!(fixture.content(ino), [9, 0, 0]);
}

#[test]
fn snapshot_with_invalid_blocks_is_rejected() {
    let (fixture, ..) = written(PAGE);
    let error = |slots_per_block| {
        read(&bytes_of(&fixture.state), slots_per_block)
            .map(|_: MetaState| ())
            .expect_err("other pages")
    };
    assert!(
        error(1)
            .to_string()
            .contains("invalid chunk map block length"),
        "{}",
        error(1)
    );
    assert!(
        error(3)
            .to_string()
            .contains("invalid sequence of chunk map blocks"),
        "{}",
        error(3)
    );
}
