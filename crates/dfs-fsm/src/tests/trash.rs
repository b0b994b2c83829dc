//! What goes into the trash, what does not, and how it is restored or deleted.

use dfs_proto::{
    convert::set_attr_to_wire,
    v1::{self, mutate_request::Op},
};
use dfs_types::{ErrorCode, InodeId, SetAttr};

use super::{checkpoints::reopened, fixture::*};
use crate::{Command, CommandReply, LinkState, MetaState, TrashCursor, TrashReason};

const SECOND_NS: i64 = 1_000_000_000;

fn fixture() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.must(Command::SetTrashRetentionNs(60 * SECOND_NS));
    fixture
}

fn wait(fixture: &mut Fixture, seconds: i64) {
    fixture.now_ns += seconds * SECOND_NS;
}

/// Paths and reasons, sorted by path.
fn listed(state: &MetaState) -> Vec<(String, TrashReason)> {
    let entries = state.namespace().trash_after(TrashCursor::before(b""));
    let shown = entries.map(|at| {
        let (entry, _) = state.namespace().trashed(at.id).expect("indexed");
        (
            String::from_utf8_lossy(&entry.path).into_owned(),
            entry.reason,
        )
    });
    shown.collect()
}

fn restore(id: InodeId, parent: InodeId, name: &str) -> Op {
    Op::Restore(v1::Restore {
        id: id.0,
        parent: parent.0,
        name: name.to_owned().into(),
        is_relocation: false,
    })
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
        Op::SetXattr(v1::SetXattr {
            ino: file.ino.0,
            name: "user.a".into(),
            value: "v".into(),
            create: true,
            replace: false,
        }),
    );
    let set = SetAttr {
        mode: Some(0o640),
        uid: Some(7),
        gid: Some(8),
        ..SetAttr::default()
    };
    let before = fixture.attr(s, Op::SetAttr(set_attr_to_wire(file.ino, &set)));
    fixture.ok(s, rename((ROOT, "d"), (ROOT, "moved")));
    fixture.ok(s, unlink(below, "f"));
    assert_eq!(
        listed(&fixture.state),
        [("/moved/e/f".into(), TrashReason::Removed)]
    );
    let id = file.ino;
    assert_eq!(
        fixture
            .state
            .namespace()
            .trashed(id)
            .map(|(_, attr)| attr.size),
        Some(200)
    );
    assert_eq!(fixture.state.namespace().garbage().count(), 0);
    let after = fixture.attr(s, restore(id, ROOT, "back"));
    let expected = dfs_types::Attr {
        ctime: fixture.now(),
        generation: after.generation,
        ..before
    };
    assert_eq!(after, expected);
    assert_eq!(
        fixture.state.namespace().getxattr(after.ino, b"user.a"),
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
    let id = fixture.publish(s, ROOT, "f", &[1]).ino;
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
    fixture.ok(s, commit(replacing(file.ino, &[stored(4, &[1, 2])])));
    assert_eq!(
        listed(&fixture.state),
        [
            ("/over".into(), TrashReason::Replaced),
            ("/written".into(), TrashReason::Replaced)
        ]
    );
    assert_eq!(fixture.attr(s, restore(old.ino, ROOT, "o")).size, 100);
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
fn replace_moves_old_content_to_a_new_inode() {
    let mut fixture = fixture();
    let s = fixture.session(1);
    let old = fixture.publish(s, ROOT, "f", &[1]);
    fixture.ok(s, commit(replacing(old.ino, &[])));
    fixture.ok(s, commit(replacing(old.ino, &[stored(2, &[1, 2])])));
    let ids: Vec<InodeId> = fixture
        .state
        .namespace()
        .trash_by_age()
        .map(|(_, id)| id)
        .collect();
    assert_eq!(ids.len(), 1, "empty content is not kept");
    let (entry, attr) = fixture.state.namespace().trashed(ids[0]).expect("indexed");
    assert_eq!(entry.ino, old.ino);
    assert_eq!(
        attr,
        dfs_types::Attr {
            ino: ids[0],
            nlink: 0,
            ..old
        }
    );
    assert_eq!(fixture.content(ids[0]), [1]);
    assert_eq!(fixture.content(old.ino), [2]);
}

#[test]
fn bytes_overwritten_in_place_are_not_trashed() {
    let mut fixture = fixture();
    let s = fixture.session(1);
    let ino = fixture.publish(s, ROOT, "f", &[1, 2]).ino;
    wait(&mut fixture, 60);
    let edits = [
        write(0, 0, 0, 100),
        dfs_types::commit::Edit::Truncate { size: 100 },
    ];
    fixture.ok(s, commit(editing(ino, &[stored(3, &[1, 2])], &edits)));
    assert_eq!(listed(&fixture.state), []);
    assert_eq!(fixture.to_delete(1), [1, 2]);
}

#[test]
fn frequent_rewrites_do_not_fill_trash() {
    let mut fixture = fixture();
    let s = fixture.session(1);
    let file = fixture.publish(s, ROOT, "f", &[1]);
    for n in 0..30 {
        fixture.ok(
            s,
            commit(replacing(file.ino, &[stored(2 + n % 2, &[1, 2])])),
        );
    }
    assert_eq!(listed(&fixture.state).len(), 8);
    assert!(
        fixture
            .state
            .namespace()
            .trash_by_age()
            .any(|(_, id)| fixture.content(id) == [1]),
        "the first content is among them"
    );
    // Content that was current for a while is always kept.
    wait(&mut fixture, 60);
    fixture.ok(s, commit(replacing(file.ino, &[stored(9, &[1, 2])])));
    assert_eq!(listed(&fixture.state).len(), 9);
}

#[test]
fn trash_entry_includes_writes_after_the_unlink() {
    let mut fixture = fixture();
    let s = fixture.session(1);
    let ino = fixture.publish(s, ROOT, "f", &[1]).ino;
    fixture.ok(s, unlink(ROOT, "f"));
    fixture.ok(
        s,
        commit(editing(
            ino,
            &[stored(2, &[1, 2])],
            &[write(100, 0, 0, 100)],
        )),
    );
    fixture.must(Command::ReleaseInodes([ino].as_slice().into()));
    assert_eq!(
        fixture.state.namespace().link_state(ino),
        Some(LinkState::Trashed)
    );
    assert_eq!(fixture.state.counters().trash_bytes, 200);
    assert_eq!(fixture.attr(s, restore(ino, ROOT, "f")).size, 200);
}

#[test]
fn zero_retention_disables_trash() {
    let mut fixture = fixture();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1]);
    fixture.must(Command::SetTrashRetentionNs(0));
    fixture.ok(s, unlink(ROOT, "f"));
    assert_eq!(
        (
            listed(&fixture.state).len(),
            fixture.state.namespace().garbage().count()
        ),
        (0, 1)
    );
    assert!(fixture.apply(Command::SetTrashRetentionNs(-1)).is_err());
}

#[test]
fn garbage_age_includes_time_in_trash() {
    let mut fixture = fixture();
    let s = fixture.session(1);
    let file = fixture.publish(s, ROOT, "f", &[1, 2]);
    fixture.ok(s, unlink(ROOT, "f"));
    let id = file.ino;
    let at_ns = fixture.now_ns;
    wait(&mut fixture, 100);
    let ids = vec![id, InodeId(4711)];
    assert_eq!(
        fixture.must(Command::DropTrash(ids.as_slice().into())),
        CommandReply::TrashDropped {
            files: 1,
            bytes: 200
        }
    );
    assert_eq!(
        fixture.state.namespace().garbage().collect::<Vec<_>>(),
        [(at_ns, id)]
    );
    fixture.release();
    assert_eq!(fixture.to_delete(1), [1, 2]);
    assert_eq!(
        fixture
            .state
            .chunks()
            .summary()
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
    let counters = fixture.state.counters();
    assert_eq!(
        (
            counters.trash_files,
            counters.trash_chunks,
            counters.trash_bytes
        ),
        (1, 1, 100)
    );
    assert_eq!(
        (
            counters.trash_replicas,
            counters.trash_replica_bytes,
            counters.chunks,
            counters.garbage_bytes
        ),
        (3, 300, 1, 0)
    );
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
            fixture.state.counters().trash_files,
            fixture.state.counters().trash_chunks
        ),
        (1, 0)
    );
    fixture.ok(s, unlink(ROOT, "copy"));
    assert_eq!(
        (
            fixture.state.counters().trash_files,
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
    let restored = reopened(&fixture.state);
    assert!(restored == fixture.state);
    assert_eq!(listed(&restored), [("/f".into(), TrashReason::Removed)]);
    assert_eq!(restored.namespace().trash_retention_ns(), 60 * SECOND_NS);
}

#[test]
fn entry_is_not_restored_through_a_name_that_another_user_has_taken() {
    let mut fixture = fixture();
    fixture.must(Command::SetFeatureVersion(
        crate::command::RESTORE_OWNER_VERSION,
    ));
    let s = fixture.session(1);
    let chown = |fixture: &mut Fixture, ino, uid| {
        let attrs = SetAttr {
            uid: Some(uid),
            ..SetAttr::default()
        };
        fixture.ok(s, Op::SetAttr(set_attr_to_wire(ino, &attrs)));
    };
    let home = fixture.mkdir(s, ROOT, "home");
    chown(&mut fixture, home, 1001);
    let sub = fixture.mkdir(s, home, "sub");
    let files = ["f", "g"].map(|name| {
        let file = fixture.publish(s, sub, name, &[1]);
        fixture.ok(s, unlink(sub, name));
        file.ino
    });
    fixture.ok(s, rmdir(home, "sub"));
    fixture.ok(s, rmdir(ROOT, "home"));

    let elsewhere = fixture.mkdir(s, ROOT, "elsewhere");
    let symlink = Op::Symlink(v1::Symlink {
        parent: ROOT.0,
        name: "home".into(),
        target: "elsewhere".into(),
        uid: 1002,
        ..Default::default()
    });
    fixture.ok(s, symlink);
    let code = fixture.code(s, restore(files[0], elsewhere, "f"));
    assert_eq!(code, ErrorCode::PermissionDenied);
    fixture.ok(s, unlink(ROOT, "home"));

    let taken = fixture.mkdir(s, ROOT, "home");
    chown(&mut fixture, taken, 1002);
    let sub = fixture.mkdir(s, taken, "sub");
    let code = fixture.code(s, restore(files[0], sub, "f"));
    assert_eq!(code, ErrorCode::PermissionDenied);
    fixture.ok(s, restore(files[1], elsewhere, "saved"));

    chown(&mut fixture, taken, 1001);
    fixture.ok(s, restore(files[0], sub, "f"));
}

#[test]
fn entry_is_not_restored_into_a_directory_that_was_renamed_after_the_lookup() {
    let mut fixture = fixture();
    fixture.must(Command::SetFeatureVersion(
        crate::command::RESTORE_OWNER_VERSION,
    ));
    let s = fixture.session(1);
    let set = |fixture: &mut Fixture, ino, uid, mode| {
        let attrs = SetAttr {
            uid: Some(uid),
            mode: Some(mode),
            ..SetAttr::default()
        };
        fixture.ok(s, Op::SetAttr(set_attr_to_wire(ino, &attrs)));
    };
    set(&mut fixture, ROOT, 0, 0o755);
    let tmp = fixture.mkdir(s, ROOT, "tmp");
    set(&mut fixture, tmp, 0, 0o1777);
    let home = fixture.mkdir(s, tmp, "alice");
    set(&mut fixture, home, 1001, 0o700);
    let [f, g] = ["f", "g"].map(|name| {
        let file = fixture.publish(s, home, name, &[1]);
        fixture.ok(s, unlink(home, name));
        file.ino
    });
    fixture.ok(s, rmdir(tmp, "alice"));

    // The client has found this directory as /tmp/alice.
    let renamed = fixture.mkdir(s, tmp, "renamed");
    set(&mut fixture, renamed, 1002, 0o755);
    let code = fixture.code(s, restore(f, renamed, "f"));
    assert_eq!(code, ErrorCode::PermissionDenied);

    let relocation = v1::Restore {
        id: f.0,
        parent: renamed.0,
        name: "f".into(),
        is_relocation: true,
    };
    fixture.ok(s, Op::Restore(relocation));

    // Nobody can have redirected the path, so the client must have chosen the destination.
    set(&mut fixture, tmp, 0, 0o755);
    fixture.ok(s, restore(g, renamed, "g"));
}
