//! `Compact` repoints only unchanged bytes, and is invisible to clients.

use dfs_proto::v1;
use dfs_types::{ErrorCode, InodeId, SessionId, commit::Edit};

use super::fixture::*;
use crate::{Command, CommandReply, FileExtent};

/// A file with 25 bytes of each of the chunks 1 to 4, and a hole of 10 bytes in the middle.
fn fragmented() -> (Fixture, SessionId, InodeId) {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let ino = fixture.publish(s, ROOT, "f", &[]).ino;
    let chunks = [1, 2, 3, 4].map(|n| stored(n, &[1, 2, 3]));
    let edits = [(0, 0), (25, 1), (60, 2), (85, 3)].map(|(at, chunk)| write(at, chunk, 5, 25));
    fixture.ok(s, commit(editing(ino, &chunks, &edits)));
    (fixture, s, ino)
}

fn compact(ino: InodeId, sources: Vec<FileExtent>) -> Command {
    let chunk = stored(9, &[1, 2]);
    crate::compaction_command(ino, &chunk, &sources)
}

#[test]
fn compaction_changes_neither_attributes_nor_caches() {
    let (mut fixture, _, ino) = fragmented();
    let before = fixture.state.namespace().getattr(ino);
    let reply = fixture.must(compact(ino, fixture.extents(ino)));
    assert_eq!(reply, CommandReply::Compacted { bytes: 100 });
    assert_eq!(
        fixture.extents(ino),
        [extent(0, 9, 0, 50), extent(60, 9, 50, 50)]
    );
    assert_eq!(fixture.state.namespace().getattr(ino), before);
    assert_eq!(fixture.changes, []);
    assert_eq!(fixture.to_delete(1), [1, 2, 3, 4]);
}

#[test]
fn bytes_changed_since_the_plan_are_not_repointed() {
    let (mut fixture, s, ino) = fragmented();
    let plan = compact(ino, fixture.extents(ino));
    // The copy maps a range to other bytes of the same chunk.
    let edits = [
        write(10, 0, 0, 5),
        copy(ino, 25, 30, 20),
        Edit::Truncate { size: 70 },
    ];
    fixture.ok(s, commit(editing(ino, &[stored(5, &[1, 2])], &edits)));
    assert_eq!(fixture.must(plan), CommandReply::Compacted { bytes: 35 });
    let expected = [
        extent(0, 9, 0, 10),
        extent(10, 5, 0, 5),
        extent(15, 9, 15, 15),
        extent(30, 2, 5, 20),
        extent(60, 9, 50, 10),
    ];
    assert_eq!(fixture.extents(ino), expected);
}

#[test]
fn unused_result_is_deleted() {
    let (mut fixture, s, ino) = fragmented();
    let sources = fixture.extents(ino);
    fixture.ok(s, commit(editing(ino, &[], &[Edit::Truncate { size: 0 }])));
    for target in [ino, ROOT, InodeId(99)] {
        let reply = fixture.must(compact(target, sources.clone()));
        assert_eq!(reply, CommandReply::Compacted { bytes: 0 });
        assert!(fixture.state.chunks().get(chunk_id(9)).is_none());
        for node in replicas(&[1, 2]) {
            assert!(fixture.state.chunks().is_pending_delete(node, chunk_id(9)));
            let chunks = vec![chunk_id(9)];
            fixture.must(Command::ConfirmDeleted(v1::LogNodeChunks::new(
                node, &chunks,
            )));
        }
    }
}

#[test]
fn invalid_compaction_changes_nothing() {
    let (mut fixture, _, ino) = fragmented();
    let before = fixture.state.clone();
    let mut commands = Vec::from(
        [
            vec![],
            vec![extent(0, 1, 5, 99)],
            vec![extent(0, 1, 0, u32::MAX), extent(1 << 40, 2, 0, 101)],
            vec![extent(0, 1, 0, 100), extent(100, 2, 0, 0)],
            vec![extent(0, 1, 0, 50), extent(49, 2, 0, 50)],
            vec![extent(u64::MAX - 5, 1, 0, 100)],
            vec![extent(0, 1, u32::MAX, 100)],
            vec![extent(0, 9, 0, 100)],
        ]
        .map(|sources| compact(ino, sources)),
    );
    commands.push(crate::compaction_command(
        ino,
        &stored(9, &[1]),
        &fixture.extents(ino),
    ));
    for command in commands {
        let error = fixture.apply(command).expect_err("invalid");
        assert_eq!(error.code(), ErrorCode::InvalidArgument);
        assert!(fixture.state == before);
    }
}
