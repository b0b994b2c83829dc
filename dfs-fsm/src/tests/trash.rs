//! What goes into the trash, what does not, and how it is restored or deleted.

use dfs_common::{ErrorCode, FileId, InodeId, SetAttr, node::NodeLiveness};

use super::fixture::*;
use crate::{Command, CommandReply, FsOp, MetaState, TrashReason, content::trash::TrashCursor};

const SECOND_NS: i64 = 1_000_000_000;

fn fixture() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.must(Command::SetTrashRetention {
        retention_ns: 60 * SECOND_NS,
    });
    fixture
}

fn wait(fixture: &mut Fixture, seconds: i64) {
    fixture.now_ns += seconds * SECOND_NS;
}

/// Paths and reasons, sorted by path.
fn listed(state: &MetaState) -> Vec<(String, TrashReason)> {
    let entries = state.trash_after(TrashCursor::before(b""));
    let shown = entries.map(|at| {
        let (entry, _) = state.trashed(at.id).expect("indexed");
        (
            String::from_utf8_lossy(&entry.path).into_owned(),
            entry.reason,
        )
    });
    shown.collect()
}

fn restore(file_id: FileId, parent: InodeId, name: &str) -> FsOp {
    FsOp::Restore {
        file_id,
        parent,
        name: name.as_bytes().to_vec(),
    }
}

#[test]
fn restore_preserves_content_and_attributes() {
    let mut fixture = fixture();
    let s = fixture.session(1);
    let dir = fixture.mkdir(s, ROOT, "d");
    let below = fixture.mkdir(s, dir, "e");
    let file = fixture.publish(s, below, "f", &[1, 2]);
    fixture.ok(
        s,
        FsOp::SetXattr {
            ino: file.ino,
            name: b"user.a".to_vec(),
            value: b"v".to_vec(),
            create: true,
            replace: false,
        },
    );
    let set = SetAttr {
        mode: Some(0o640),
        uid: Some(7),
        gid: Some(8),
        ..SetAttr::default()
    };
    let before = fixture.attr(
        s,
        FsOp::SetAttr {
            ino: file.ino,
            attrs: set,
        },
    );
    fixture.ok(s, rename((ROOT, "d"), (ROOT, "moved")));
    fixture.ok(s, unlink(below, "f"));
    assert_eq!(
        listed(&fixture.state),
        [("/moved/e/f".into(), TrashReason::Removed)]
    );
    let id = file.file_id.expect("published");
    assert_eq!(fixture.state.trashed(id).map(|(_, size)| size), Some(200));
    assert_eq!(fixture.state.garbage().count(), 0);
    let after = fixture.attr(s, restore(id, ROOT, "back"));
    assert_ne!(after.ino, before.ino, "inode numbers are never used again");
    let event_list = |a: &dfs_common::Attr| {
        (
            a.mode, a.uid, a.gid, a.size, a.mtime_ns, a.atime_ns, a.nlink, a.file_id,
        )
    };
    assert_eq!(event_list(&after), event_list(&before));
    assert_eq!(
        fixture.state.getxattr(after.ino, b"user.a"),
        Ok(b"v".to_vec())
    );
    assert_eq!(fixture.content(after.ino), [1, 2]);
    assert_eq!(
        fixture.code(s, restore(id, ROOT, "again")),
        ErrorCode::NotFound
    );
}

#[test]
fn restoring_never_overwrites() {
    let mut fixture = fixture();
    let s = fixture.session(1);
    let id = fixture
        .publish(s, ROOT, "f", &[1])
        .file_id
        .expect("published");
    fixture.ok(s, unlink(ROOT, "f"));
    fixture.publish(s, ROOT, "f", &[2]);
    assert_eq!(
        fixture.code(s, restore(id, ROOT, "f")),
        ErrorCode::AlreadyExists
    );
    assert_eq!(
        fixture.code(s, restore(id, InodeId(99), "f")),
        ErrorCode::NotFound
    );
    fixture.ok(s, restore(id, ROOT, "g"));
}

#[test]
fn replaced_content_is_kept_whichever_way_it_was_replaced() {
    let mut fixture = fixture();
    let s = fixture.session(1);
    let old = fixture.publish(s, ROOT, "over", &[1]);
    fixture.publish(s, ROOT, "new", &[2]);
    wait(&mut fixture, 20);
    fixture.ok(s, rename((ROOT, "new"), (ROOT, "over")));
    assert_eq!(
        listed(&fixture.state),
        [("/over".into(), TrashReason::Replaced)]
    );
    let file = fixture.publish(s, ROOT, "written", &[3]);
    wait(&mut fixture, 20);
    let writer = fixture.open_write(s, file.ino);
    fixture.ok(s, commit(writer, &[stored(4, &[1, 2])], true));
    assert_eq!(
        listed(&fixture.state),
        [
            ("/over".into(), TrashReason::Replaced),
            ("/written".into(), TrashReason::Replaced)
        ]
    );
    assert_eq!(
        fixture
            .attr(s, restore(old.file_id.expect("published"), ROOT, "o"))
            .size,
        100
    );
}

#[test]
fn unlinking_one_hard_link_trashes_nothing() {
    let mut fixture = fixture();
    let s = fixture.session(1);
    let file = fixture.publish(s, ROOT, "f", &[1]);
    fixture.ok(s, link(file.ino, ROOT, "g"));
    fixture.ok(s, unlink(ROOT, "f"));
    assert_eq!(listed(&fixture.state), []);
    fixture.ok(s, unlink(ROOT, "g"));
    assert_eq!(
        listed(&fixture.state),
        [("/g".into(), TrashReason::Removed)]
    );
}

#[test]
fn intermediate_commits_are_not_trashed() {
    let mut fixture = fixture();
    let s = fixture.session(1);
    let file = fixture.publish(s, ROOT, "log", &[1]);
    let writer = fixture.open_write(s, file.ino);
    for n in 2..20 {
        wait(&mut fixture, 60);
        fixture.ok(s, commit(writer, &[stored(n, &[1, 2])], false));
    }
    assert_eq!(
        listed(&fixture.state),
        [("/log".into(), TrashReason::Replaced)]
    );
    assert!(
        fixture
            .state
            .trashed(file.file_id.expect("published"))
            .is_some()
    );
}

#[test]
fn frequent_rewrites_do_not_fill_trash() {
    let mut fixture = fixture();
    let s = fixture.session(1);
    let file = fixture.publish(s, ROOT, "f", &[1]);
    for n in 0..30 {
        let writer = fixture.open_write(s, file.ino);
        fixture.ok(s, commit(writer, &[stored(2 + n % 2, &[1, 2])], true));
    }
    assert_eq!(listed(&fixture.state).len(), 8);
    assert!(
        fixture
            .state
            .trashed(file.file_id.expect("published"))
            .is_some(),
        "the first state is among them"
    );
    // Content that was current for a while is always kept.
    wait(&mut fixture, 60);
    let writer = fixture.open_write(s, file.ino);
    fixture.ok(s, commit(writer, &[stored(9, &[1, 2])], true));
    assert_eq!(listed(&fixture.state).len(), 9);
}

#[test]
fn backed_up_versions_are_always_trashed() {
    let mut fixture = fixture();
    let s = fixture.session(1);
    let [log, busy] = ["log", "busy"].map(|name| fixture.publish(s, ROOT, name, &[1]).ino);
    let logger = fixture.open_write(s, log);
    let write_both = |fixture: &mut Fixture, n: u8| {
        fixture.ok(s, commit(logger, &[stored(n, &[1, 2])], false));
        let writer = fixture.open_write(s, busy);
        fixture.ok(s, commit(writer, &[stored(n, &[1, 2])], true));
    };
    (2..12).for_each(|n| write_both(&mut fixture, n));
    let paths = |fixture: &Fixture, path: &str| {
        listed(&fixture.state)
            .iter()
            .filter(|(listed, _)| listed == path)
            .count()
    };
    assert_eq!(
        (paths(&fixture, "/log"), paths(&fixture, "/busy")),
        (1, 8),
        "no more is worth keeping"
    );
    fixture.must(Command::NoteBackup);
    let backup = MetaState::read_snapshot(&mut &bytes_of(&fixture.state)[..]).expect("reads");
    assert!(backup == fixture.state);
    wait(&mut fixture, 1);
    (12..15).for_each(|n| write_both(&mut fixture, n));
    for ino in [log, busy] {
        let id = backup
            .attr(ino)
            .and_then(|attr| attr.file_id)
            .expect("published");
        assert!(
            fixture.state.trashed(id).is_some(),
            "a restored tree would miss its chunks"
        );
    }
    assert_eq!(
        (paths(&fixture, "/log"), paths(&fixture, "/busy")),
        (2, 9),
        "only what the backup refers to is added"
    );
}

#[test]
fn unlinked_open_file_is_trashed_when_lease_ends() {
    let mut fixture = fixture();
    let s = fixture.session(1);
    let file = fixture.publish(s, ROOT, "f", &[1]);
    let writer = fixture.open_write(s, file.ino);
    fixture.ok(s, unlink(ROOT, "f"));
    assert_eq!(listed(&fixture.state), []);
    let bytes = bytes_of(&fixture.state);
    assert!(MetaState::read_snapshot(&mut &bytes[..]).expect("reads") == fixture.state);
    fixture.ok(s, FsOp::AbortFile { file_id: writer });
    assert_eq!(
        listed(&fixture.state),
        [("/f".into(), TrashReason::Removed)]
    );
}

#[test]
fn file_with_revoked_name_is_trashed_when_lease_ends() {
    let mut fixture = fixture();
    let a = fixture.session(1);
    let b = fixture.session(2);
    fixture.publish(b, ROOT, "y", &[1]);
    let (_, copy) = fixture.create(a, ROOT, "x");
    let (_, unresponsive) = fixture.create(a, ROOT, "z");
    fixture.ok(b, rename((ROOT, "y"), (ROOT, "x")));
    fixture.ok(b, rename((ROOT, "x"), (ROOT, "z")));
    let published = fixture.attr(a, commit(copy, &[stored(2, &[1, 2])], true));
    assert_eq!(
        fixture.code(a, commit(unresponsive, &[], true)),
        ErrorCode::AlreadyExists,
        "there is nothing to keep"
    );
    [copy, unresponsive]
        .into_iter()
        .for_each(|file_id| drop(fixture.ok(a, FsOp::AbortFile { file_id })));
    assert_eq!(
        listed(&fixture.state),
        [("/x".into(), TrashReason::Replaced)]
    );
    assert_eq!(
        fixture
            .attr(
                a,
                restore(published.file_id.expect("published"), ROOT, "copy")
            )
            .size,
        100
    );
}

#[test]
fn replaced_file_is_trashed_when_replacement_leaves() {
    let mut fixture = fixture();
    let s = fixture.session(1);
    for name in ["f", "g"] {
        fixture.publish(s, ROOT, name, &[1]);
        fixture.create(s, ROOT, "tmp");
        fixture.ok(s, rename((ROOT, "tmp"), (ROOT, name)));
    }
    assert_eq!(listed(&fixture.state), []);
    fixture.ok(s, unlink(ROOT, "f"));
    fixture.ok(s, rename((ROOT, "g"), (ROOT, "h")));
    assert_eq!(
        listed(&fixture.state),
        [
            ("/f".into(), TrashReason::Removed),
            ("/g".into(), TrashReason::Replaced)
        ]
    );
}

#[test]
fn zero_retention_disables_trash() {
    let mut fixture = fixture();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1]);
    fixture.must(Command::SetTrashRetention { retention_ns: 0 });
    fixture.ok(s, unlink(ROOT, "f"));
    assert_eq!(
        (
            listed(&fixture.state).len(),
            fixture.state.garbage().count()
        ),
        (0, 1)
    );
    assert!(
        fixture
            .apply(Command::SetTrashRetention { retention_ns: -1 })
            .is_err()
    );
}

#[test]
fn garbage_age_includes_time_in_trash() {
    let mut fixture = fixture();
    let s = fixture.session(1);
    let file = fixture.publish(s, ROOT, "f", &[1, 2]);
    fixture.ok(s, unlink(ROOT, "f"));
    let id = file.file_id.expect("published");
    let at_ns = fixture.now_ns;
    wait(&mut fixture, 100);
    let file_ids = vec![id, file_id(4711)];
    assert_eq!(
        fixture.must(Command::DropTrash { file_ids }),
        CommandReply::TrashDropped {
            versions: 1,
            bytes: 200
        }
    );
    assert_eq!(fixture.state.garbage().collect::<Vec<_>>(), [(at_ns, id)]);
    fixture.release();
    assert_eq!(fixture.to_delete(1), [1, 2]);
    assert_eq!(
        fixture
            .state
            .pending_delete_stats()
            .map(|(node, on)| (node.0, on.replicas, on.bytes))
            .collect::<Vec<_>>(),
        [(1, 2, 200), (2, 2, 200), (3, 2, 200)]
    );
}

#[test]
fn trash_chunks_are_repaired_and_counted_separately() {
    let mut fixture = fixture();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1]);
    fixture.publish(s, ROOT, "kept", &[2]);
    fixture.ok(s, unlink(ROOT, "f"));
    let figures = fixture.state.counters();
    assert_eq!(
        (
            figures.trash_versions,
            figures.trash_chunks,
            figures.trash_bytes
        ),
        (1, 1, 100)
    );
    assert_eq!(
        (
            figures.trash_replicas,
            figures.trash_replica_bytes,
            figures.chunks,
            figures.garbage_bytes
        ),
        (3, 300, 1, 0)
    );
    fixture.set_health(1, NodeLiveness::Dead);
    fixture.set_health(2, NodeLiveness::Dead);
    let figures = fixture.state.counters();
    assert_eq!(
        (
            figures.trash_under_replicated,
            figures.trash_endangered,
            figures.trash_missing
        ),
        (1, 1, 0)
    );
    assert_eq!((figures.under_replicated, figures.endangered), (1, 1));
    let danger: Vec<u8> = fixture
        .state
        .under_replicated(None)
        .map(|(_, id)| id.0[0])
        .collect();
    assert_eq!(danger, [1, 2]);
    fixture.set_health(3, NodeLiveness::Dead);
    assert_eq!(fixture.state.counters().trash_missing, 1);
}

#[test]
fn shared_chunks_do_not_count_as_trash() {
    let mut fixture = fixture();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1]);
    fixture.publish(s, ROOT, "copy", &[1]);
    fixture.ok(s, unlink(ROOT, "f"));
    assert_eq!(
        (
            fixture.state.counters().trash_versions,
            fixture.state.counters().trash_chunks
        ),
        (1, 0)
    );
    fixture.ok(s, unlink(ROOT, "copy"));
    assert_eq!(
        (
            fixture.state.counters().trash_versions,
            fixture.state.counters().trash_chunks
        ),
        (2, 1)
    );
}

#[test]
fn trash_survives_snapshot() {
    let mut fixture = fixture();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1, 2]);
    fixture.publish(s, ROOT, "g", &[2]);
    fixture.ok(s, unlink(ROOT, "f"));
    let bytes = bytes_of(&fixture.state);
    let restored = MetaState::read_snapshot(&mut &bytes[..]).expect("reads");
    assert!(restored == fixture.state);
    assert_eq!(listed(&restored), [("/f".into(), TrashReason::Removed)]);
    assert_eq!(restored.trash_retention_ns(), 60 * SECOND_NS);
}
