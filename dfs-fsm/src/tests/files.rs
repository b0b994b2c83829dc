//! Creating, writing and committing, and who sees a file before it is committed.

use dfs_common::{ErrorCode, FileId, SetAttr, SetTime};

use super::fixture::*;
use crate::{Command, CommandReply, FsOp};

#[test]
fn new_name_is_private_until_commit() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let b = fixture.session(2);
    let (attr, id) = fixture.create(a, ROOT, "f");
    assert_eq!((attr.size, attr.nlink, attr.file_id), (0, 1, None));
    assert_eq!(fixture.look(a, ROOT, "f"), Ok(attr.clone()));
    assert_eq!(fixture.look(b, ROOT, "f"), Err(ErrorCode::NotFound));
    assert_eq!(
        fixture.state.getattr(Some(b), attr.ino),
        Err(ErrorCode::NotFound)
    );
    assert_eq!(
        fixture.code(
            b,
            FsOp::SetAttr {
                ino: attr.ino,
                attrs: SetAttr::default()
            }
        ),
        ErrorCode::NotFound
    );
    fixture.ok(
        a,
        FsOp::SetAttr {
            ino: attr.ino,
            attrs: SetAttr {
                mode: Some(0o600),
                ..SetAttr::default()
            },
        },
    );
    let published = fixture.attr(a, commit(id, &[stored(1, &[1, 2])], false));
    assert_eq!(
        (published.size, published.file_id, published.mode),
        (100, Some(id), 0o600)
    );
    assert_eq!(fixture.look(b, ROOT, "f"), Ok(published));
    assert!(fixture.state.write_lease(id).is_some());
    fixture.ok(a, commit(id, &[stored(1, &[])], true));
    assert!(fixture.state.write_lease(id).is_none());
}

#[test]
fn one_of_two_exclusive_creators_wins() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let b = fixture.session(2);
    fixture.ok(a, create_exclusive(ROOT, "f", file_id(1)));
    assert_eq!(
        fixture.code(b, create_exclusive(ROOT, "f", file_id(2))),
        ErrorCode::AlreadyExists
    );
    assert_eq!(
        fixture.code(a, create_exclusive(ROOT, "f", file_id(2))),
        ErrorCode::AlreadyExists
    );
    assert_eq!(fixture.code(b, mkdir(ROOT, "f")), ErrorCode::AlreadyExists);
    fixture.ok(a, commit(file_id(1), &[], true));
    assert_eq!(
        fixture.code(b, create_exclusive(ROOT, "f", file_id(2))),
        ErrorCode::AlreadyExists
    );
}

#[test]
fn non_exclusive_create_returns_existing_file() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let b = fixture.session(2);
    let there = fixture.publish(a, ROOT, "f", &[1]);
    let reply = fixture.ok(b, create(ROOT, "f", file_id(90)));
    assert_eq!(
        reply,
        CommandReply::Mutated {
            attr: Some(there),
            file_id: None,
            existed: true
        }
    );
    assert!(fixture.state.write_lease(file_id(90)).is_none());
    let (mine, _) = fixture.create(b, ROOT, "g");
    let reply = fixture.ok(b, create(ROOT, "g", file_id(91)));
    assert_eq!(
        reply,
        CommandReply::Mutated {
            attr: Some(mine),
            file_id: None,
            existed: true
        }
    );
    fixture.mkdir(a, ROOT, "d");
    assert_eq!(
        fixture.code(b, create(ROOT, "d", file_id(92))),
        ErrorCode::IsDirectory
    );
}

#[test]
fn last_commit_of_a_name_wins() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let b = fixture.session(2);
    let (first, first_id) = fixture.create(a, ROOT, "f");
    let (second, second_id) = fixture.create(b, ROOT, "f");
    assert_ne!(first.ino, second.ino);
    fixture.ok(a, commit(first_id, &[stored(1, &[1, 2])], true));
    assert_eq!(
        fixture.look(a, ROOT, "f").map(|attr| attr.ino),
        Ok(first.ino)
    );
    assert_eq!(
        fixture.look(b, ROOT, "f").map(|attr| attr.ino),
        Ok(second.ino)
    );
    fixture.ok(b, commit(second_id, &[stored(2, &[1, 2])], true));
    assert_eq!(
        fixture.look(a, ROOT, "f").map(|attr| attr.ino),
        Ok(second.ino)
    );
    assert_eq!(
        fixture.state.getattr(None, first.ino),
        Err(ErrorCode::NotFound)
    );
    assert_eq!(
        fixture
            .state
            .garbage()
            .map(|(_, id)| id)
            .collect::<Vec<_>>(),
        [first_id]
    );
}

#[test]
fn empty_new_file_does_not_replace_committed_file() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let b = fixture.session(2);
    let (_, unresponsive) = fixture.create(a, ROOT, "log");
    let log = fixture.publish(b, ROOT, "log", &[1]);
    assert_eq!(
        fixture.code(a, commit(unresponsive, &[], true)),
        ErrorCode::AlreadyExists
    );
    assert_eq!(fixture.look(b, ROOT, "log"), Ok(log.clone()));
    // What is written later is committed, as by any writer.
    let written = fixture.attr(a, commit(unresponsive, &[stored(2, &[1, 2])], true));
    assert_eq!(fixture.look(b, ROOT, "log"), Ok(written.clone()));
    // Who opens the committed file can empty it.
    let writer = fixture.open_write(b, written.ino);
    assert_eq!(fixture.attr(b, commit(writer, &[], true)).size, 0);
}

#[test]
fn incremental_commit_replaces_only_its_base() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let b = fixture.session(2);
    let nothing = FileId([0; 16]);
    let changes = |id, base, chunks: &[u8]| {
        let listed: Vec<_> = (0..)
            .zip(chunks.iter().map(|n| stored(*n, &[1, 2])))
            .collect();
        commit_changes(id, base, chunks.len(), &listed)
    };
    let (log, id) = fixture.create(a, ROOT, "log");
    let first = fixture.attr(a, changes(id, nothing, &[1]));
    assert_eq!(
        (fixture.look(b, ROOT, "log"), fixture.content(log.ino)),
        (Ok(first.clone()), vec![1])
    );
    // A response was lost, and the client sends the same again.
    assert_eq!(
        fixture.attr(a, changes(id, nothing, &[1])).file_id,
        first.file_id
    );
    let second = fixture.attr(a, changes(id, first.file_id.expect("published"), &[1, 2]));
    assert_eq!(
        fixture.attr(a, changes(id, first.file_id.expect("published"), &[1, 2])),
        second
    );
    // An older one arrives late.
    for (base, chunks) in [
        (nothing, &[1][..]),
        (nothing, &[]),
        (first.file_id.expect("published"), &[1, 3]),
    ] {
        assert_eq!(
            fixture.code(a, changes(id, base, chunks)),
            ErrorCode::VersionConflict
        );
    }
    assert_eq!(fixture.content(log.ino), [1, 2]);

    let (other, id) = fixture.create(a, ROOT, "other");
    let there = fixture.publish(b, ROOT, "other", &[3]);
    assert_eq!(
        fixture.code(a, changes(id, nothing, &[4])),
        ErrorCode::AlreadyExists
    );
    assert_eq!(fixture.look(b, ROOT, "other"), Ok(there));
    // What the session itself has replaced by a rename is no obstacle.
    fixture.publish(b, ROOT, "old", &[5]);
    fixture.ok(a, rename((ROOT, "other"), (ROOT, "old")));
    fixture.ok(a, changes(id, nothing, &[4]));
    assert_eq!(
        fixture.look(b, ROOT, "old").map(|attr| attr.ino),
        Ok(other.ino)
    );
}

#[test]
fn empty_new_file_commits_only_free_names() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let b = fixture.session(2);
    let (empty, id) = fixture.create(a, ROOT, "f");
    fixture.ok(a, link(empty.ino, ROOT, "g"));
    let other = fixture.publish(b, ROOT, "f", &[1]).ino;
    assert_eq!(fixture.attr(a, commit(id, &[], true)).nlink, 1);
    assert_eq!(fixture.look(b, ROOT, "f").map(|attr| attr.ino), Ok(other));
    assert_eq!(
        fixture.look(b, ROOT, "g").map(|attr| attr.ino),
        Ok(empty.ino)
    );
}

#[test]
fn an_empty_file_that_was_renamed_over_another_replaces_it() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    fixture.publish(a, ROOT, "final", &[1]);
    let (tmp, id) = fixture.create(a, ROOT, "tmp");
    fixture.ok(a, rename((ROOT, "tmp"), (ROOT, "final")));
    fixture.ok(a, commit(id, &[], true));
    assert_eq!(
        fixture
            .look(a, ROOT, "final")
            .map(|attr| (attr.ino, attr.size)),
        Ok((tmp.ino, 0))
    );
}

#[test]
fn rename_revokes_reservations_of_target() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let b = fixture.session(2);
    let moved = fixture.publish(b, ROOT, "y", &[1]).ino;
    let dir = fixture.mkdir(b, ROOT, "dir");
    for (name, from, stays) in [("x", "y", moved), ("d", "dir", dir)] {
        let (_, id) = fixture.create(a, ROOT, name);
        fixture.ok(b, rename((ROOT, from), (ROOT, name)));
        assert_eq!(fixture.look(a, ROOT, name).map(|attr| attr.ino), Ok(stays));
        for chunk in [2, 3] {
            let attr = fixture.attr(a, commit(id, &[stored(chunk, &[1, 2])], true));
            assert_eq!(attr.nlink, 0, "another process may still write it");
        }
        assert_eq!(fixture.look(b, ROOT, name).map(|attr| attr.ino), Ok(stays));
    }
}

#[test]
fn exchange_revokes_reservations_of_both_names() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let b = fixture.session(2);
    let (_, first) = fixture.create(a, ROOT, "x");
    let (_, second) = fixture.create(a, ROOT, "d");
    let file = fixture.publish(b, ROOT, "x", &[1]).ino;
    let dir = fixture.mkdir(b, ROOT, "dir");
    fixture.ok(b, rename((ROOT, "dir"), (ROOT, "d")));
    fixture.ok(b, rename_with((ROOT, "x"), (ROOT, "d"), false, true));
    for id in [first, second] {
        fixture.ok(a, commit(id, &[stored(2, &[1, 2])], true));
    }
    assert_eq!(fixture.look(a, ROOT, "x").map(|attr| attr.ino), Ok(dir));
    assert_eq!(fixture.look(a, ROOT, "d").map(|attr| attr.ino), Ok(file));
}

#[test]
fn replaced_file_stays_gone_when_replacement_is_unlinked() {
    for give_up in [
        unlink(ROOT, "final"),
        rename((ROOT, "final"), (ROOT, "other")),
    ] {
        let mut fixture = Fixture::new();
        let a = fixture.session(1);
        let b = fixture.session(2);
        let old = fixture.publish(a, ROOT, "final", &[1]).ino;
        let (_, id) = fixture.create(a, ROOT, "tmp");
        fixture.ok(a, rename((ROOT, "tmp"), (ROOT, "final")));
        assert_eq!(
            fixture.look(b, ROOT, "final").map(|attr| attr.ino),
            Ok(old),
            "others see it until then"
        );
        fixture.ok(a, give_up);
        assert_eq!(fixture.look(a, ROOT, "final"), Err(ErrorCode::NotFound));
        assert_eq!(fixture.look(b, ROOT, "final"), Err(ErrorCode::NotFound));
        fixture.ok(a, commit(id, &[stored(2, &[1, 2])], true));
        assert_eq!(fixture.look(b, ROOT, "final"), Err(ErrorCode::NotFound));
    }
}

#[test]
fn replaced_file_survives_if_replacement_never_commits() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let old = fixture.publish(a, ROOT, "final", &[1]).ino;
    let (_, id) = fixture.create(a, ROOT, "tmp");
    fixture.ok(a, rename((ROOT, "tmp"), (ROOT, "final")));
    fixture.ok(a, FsOp::AbortFile { file_id: id });
    assert_eq!(fixture.look(a, ROOT, "final").map(|attr| attr.ino), Ok(old));
}

#[test]
fn unlinking_uncommitted_file_keeps_committed_one() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let b = fixture.session(2);
    fixture.create(a, ROOT, "f");
    let other = fixture.publish(b, ROOT, "f", &[1]).ino;
    fixture.ok(a, unlink(ROOT, "f"));
    assert_eq!(fixture.look(a, ROOT, "f").map(|attr| attr.ino), Ok(other));
}

#[test]
fn uncommitted_name_can_be_renamed_linked_and_unlinked() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let b = fixture.session(2);
    let old = fixture.publish(a, ROOT, "final", &[1]).ino;
    let (tmp, id) = fixture.create(a, ROOT, "tmp");
    fixture.ok(a, rename((ROOT, "tmp"), (ROOT, "final")));
    assert_eq!(
        fixture.look(a, ROOT, "final").map(|attr| attr.ino),
        Ok(tmp.ino)
    );
    assert_eq!(fixture.look(b, ROOT, "final").map(|attr| attr.ino), Ok(old));
    assert_eq!(fixture.attr(a, link(tmp.ino, ROOT, "other")).nlink, 2);
    fixture.ok(a, commit(id, &[stored(2, &[1, 2])], true));
    assert_eq!(fixture.names(b, ROOT), ["final", "other"]);
    assert_eq!(
        fixture
            .look(b, ROOT, "final")
            .map(|attr| (attr.ino, attr.nlink)),
        Ok((tmp.ino, 2))
    );
}

#[test]
fn unlinked_uncommitted_file_stays_writable() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let (attr, id) = fixture.create(a, ROOT, "f");
    assert_eq!(fixture.attr(a, unlink(ROOT, "f")).nlink, 0);
    assert_eq!(fixture.look(a, ROOT, "f"), Err(ErrorCode::NotFound));
    let published = fixture.attr(a, commit(id, &[stored(1, &[1, 2])], false));
    assert_eq!((published.nlink, published.size), (0, 100));
    assert_eq!(fixture.content(attr.ino), [1]);
    fixture.ok(a, commit(id, &[stored(1, &[]), stored(2, &[1, 2])], true));
    fixture.ok(a, FsOp::AbortFile { file_id: id });
    assert_eq!(
        fixture.state.getattr(Some(a), attr.ino),
        Err(ErrorCode::NotFound)
    );
    fixture.release();
    assert_eq!(fixture.state.counters().versions, 0);
    assert_eq!(fixture.to_delete(1), [1, 2]);
}

#[test]
fn unlinked_committed_file_stays_writable() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let b = fixture.session(2);
    let file = fixture.publish(a, ROOT, "f", &[1]).ino;
    let id = fixture.open_write(a, file);
    fixture.ok(b, unlink(ROOT, "f"));
    assert_eq!(
        fixture.state.getattr(Some(a), file).map(|attr| attr.nlink),
        Ok(0)
    );
    assert_eq!(
        fixture.code(a, link(file, ROOT, "again")),
        ErrorCode::NotFound
    );
    fixture.ok(a, commit(id, &[stored(2, &[1, 2])], true));
    fixture.ok(a, FsOp::AbortFile { file_id: id });
    assert_eq!(
        fixture.state.getattr(Some(a), file),
        Err(ErrorCode::NotFound)
    );
    assert_eq!(fixture.state.counters().garbage_versions, 2);
}

#[test]
fn each_commit_has_its_own_file_id() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let (attr, id) = fixture.create(a, ROOT, "f");
    let first = fixture
        .attr(a, commit(id, &[stored(1, &[1, 2])], false))
        .file_id;
    let second = fixture
        .attr(a, commit(id, &[stored(1, &[]), stored(2, &[1, 2])], false))
        .file_id;
    let third = fixture
        .attr(a, commit(id, &[stored(2, &[])], false))
        .file_id;
    assert_eq!(first, Some(id));
    assert!(second != first && third != first && third != second);
    assert_eq!(fixture.content(attr.ino), [2]);
    let old = fixture
        .state
        .layout_of(id)
        .expect("a garbage version that is kept can be read");
    assert_eq!(
        (old.layout.size(), old.attr.map(|attr| attr.ino)),
        (100, Some(attr.ino))
    );
    fixture.release();
    assert_eq!(fixture.state.layout_of(id), Err(ErrorCode::VersionDeleted));
    assert_eq!(fixture.to_delete(1), [1]);
}

#[test]
fn identical_commit_only_sets_attributes() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let (_, id) = fixture.create(a, ROOT, "f");
    let first = fixture.attr(a, commit(id, &[stored(1, &[1, 2])], false));
    assert_eq!(fixture.attr(a, commit(id, &[stored(1, &[])], false)), first);
    let set = SetAttr {
        mode: Some(0o400),
        mtime: Some(SetTime::At(5)),
        ..SetAttr::default()
    };
    let op = FsOp::CommitFile {
        file_id: id,
        size: 100,
        chunks: vec![stored(1, &[])],
        attrs: set,
        release_lease: true,
    };
    let timed = fixture.attr(a, op);
    assert_eq!(
        (timed.mtime_ns, timed.mode, timed.file_id),
        (5, 0o400, first.file_id)
    );
    assert_eq!(fixture.state.counters().garbage_versions, 0);
}

#[test]
fn recently_observed_ctime_is_preserved() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let (_, id) = fixture.create(a, ROOT, "f");
    let created_ns = fixture.now_ns;
    let publish = |fixture: &mut Fixture, chunk, mtime| {
        let set = SetAttr {
            mtime: Some(mtime),
            ..SetAttr::default()
        };
        let op = FsOp::CommitFile {
            file_id: id,
            size: 100,
            chunks: vec![stored(chunk, &[1, 2])],
            attrs: set,
            release_lease: false,
        };
        let attr = fixture.attr(a, op);
        (attr.mtime_ns, attr.ctime_ns)
    };
    fixture.now_ns += 2_000_000_000;
    let observed_time = |changed_ns| SetTime::Observed {
        at_ns: 7,
        ctime_ns: changed_ns,
    };
    assert_eq!(
        publish(&mut fixture, 1, observed_time(created_ns + 1)),
        (7, created_ns + 1)
    );
    assert_eq!(
        publish(&mut fixture, 2, observed_time(created_ns + 1)),
        (7, fixture.now_ns),
        "other content has another time"
    );
    fixture.now_ns += 60_000_000_000;
    assert_eq!(
        publish(&mut fixture, 3, SetTime::At(8)),
        (8, fixture.now_ns),
        "nobody was told"
    );
    let observed_ns = fixture.now_ns + 1;
    fixture.now_ns += 60_000_000_000;
    assert_eq!(
        publish(&mut fixture, 4, observed_time(observed_ns)),
        (7, fixture.now_ns),
        "too long ago for a backup"
    );
}

#[test]
fn empty_file_commits_without_chunks() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let file = fixture.publish(a, ROOT, "empty", &[]);
    assert_eq!(file.size, 0);
    assert!(file.file_id.is_some());
    assert_eq!(fixture.content(file.ino), [0; 0]);
}

#[test]
fn commit_error_names_invalid_chunk() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let (_, id) = fixture.create(a, ROOT, "f");
    let mut long = stored(3, &[1, 2]);
    long.length = SLOT + 1;
    let mut hole = stored(0, &[]);
    hole.length = 1;
    for (chunks, what) in [
        (vec![stored(1, &[])], "unknown"),
        (vec![stored(1, &[1])], "1 known nodes"),
        (vec![stored(1, &[1, 1])], "1 known nodes"),
        (vec![stored(1, &[1, 77])], "1 known nodes"),
        (vec![long], "do not fit"),
        (vec![hole], "hole"),
    ] {
        let before = bytes_of(&fixture.state).len();
        let chunks = [vec![stored(9, &[1, 2])], chunks].concat();
        let error = fixture.run(a, commit(id, &chunks, true)).expect_err(what);
        assert_eq!(error.code(), ErrorCode::InvalidArgument, "{what}");
        assert!(
            error.to_string().starts_with("chunk 1 (") && error.to_string().contains(what),
            "{error}"
        );
        assert!(
            fixture.state.chunk(chunk_id(9)).is_none(),
            "{before}: a refused commit changes nothing"
        );
    }
    let size = |size| FsOp::CommitFile {
        file_id: id,
        size,
        chunks: vec![stored(1, &[1, 2])],
        attrs: SetAttr::default(),
        release_lease: false,
    };
    assert_eq!(fixture.code(a, size(0)), ErrorCode::InvalidArgument);
    assert_eq!(fixture.code(a, size(101)), ErrorCode::InvalidArgument);
    assert_eq!(fixture.code(a, size(u64::MAX)), ErrorCode::TooLarge);
    fixture.ok(a, size(1));
}

#[test]
fn holes_need_no_chunk() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let (attr, id) = fixture.create(a, ROOT, "sparse");
    let hole = crate::CommittedChunk {
        length: 0,
        ..stored(0, &[])
    };
    fixture.ok(
        a,
        commit(id, &[hole.clone(), stored(1, &[1, 2]), hole], true),
    );
    assert_eq!(fixture.content(attr.ino), [0, 1, 0]);
    assert_eq!(fixture.state.counters().chunks, 1);
}

#[test]
fn hole_runs_are_one_entry() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let (attr, id) = fixture.create(a, ROOT, "sparse");
    let holes = |slots| crate::CommittedChunk {
        length: 0,
        hole_run: slots,
        ..stored(0, &[])
    };
    let sized = |slots: u64, chunks| FsOp::CommitFile {
        file_id: id,
        size: slots * u64::from(SLOT),
        chunks,
        attrs: SetAttr::default(),
        release_lease: false,
    };
    fixture.ok(a, sized(6, vec![holes(3), stored(1, &[1, 2]), holes(2)]));
    assert_eq!(fixture.content(attr.ino), [0, 0, 0, 1, 0, 0]);
    // The same content, with the holes grouped differently, is not a change.
    let versions = fixture.state.counters().versions;
    fixture.ok(
        a,
        sized(6, vec![holes(1), holes(2), stored(1, &[1, 2]), holes(2)]),
    );
    assert_eq!(fixture.state.counters().versions, versions);
    assert_eq!(
        fixture.code(a, sized(5, vec![holes(6)])),
        ErrorCode::InvalidArgument
    );
    assert_eq!(
        fixture.code(a, sized(6, vec![holes(0); 6])),
        ErrorCode::InvalidArgument
    );
    let row = crate::CommittedChunk {
        hole_run: 2,
        ..stored(1, &[1, 2])
    };
    assert_eq!(
        fixture.code(a, sized(2, vec![row])),
        ErrorCode::InvalidArgument
    );
    let most = dfs_common::layout::CHUNKS_MAX;
    assert_eq!(
        fixture.code(a, sized(most + 1, vec![holes(u32::MAX); 2])),
        ErrorCode::TooLarge
    );
    fixture.ok(
        a,
        sized(most, vec![holes(u32::try_from(most).expect("a u32"))]),
    );
    assert_eq!(fixture.content(attr.ino).len() as u64, most);
}

#[test]
fn write_lease_belongs_to_its_session() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let b = fixture.session(2);
    let file = fixture.publish(a, ROOT, "f", &[1]).ino;
    let id = fixture.open_write(a, file);
    assert_eq!(
        fixture.code(b, commit(id, &[], true)),
        ErrorCode::NoWriteLease
    );
    assert_eq!(
        fixture.code(b, FsOp::AbortFile { file_id: id }),
        ErrorCode::NoWriteLease
    );
    assert_eq!(
        fixture.code(
            b,
            FsOp::OpenWrite {
                ino: file,
                file_id: id
            }
        ),
        ErrorCode::InvalidArgument
    );
    assert_eq!(
        fixture.code(
            b,
            FsOp::OpenWrite {
                ino: file,
                file_id: FileId([0; 16])
            }
        ),
        ErrorCode::InvalidArgument
    );
    assert_eq!(
        fixture.code(
            b,
            FsOp::OpenWrite {
                ino: ROOT,
                file_id: file_id(80)
            }
        ),
        ErrorCode::IsDirectory
    );
    fixture.ok(a, FsOp::AbortFile { file_id: id });
    fixture.ok(a, FsOp::AbortFile { file_id: id });
    assert_eq!(
        fixture.code(a, commit(id, &[], true)),
        ErrorCode::NoWriteLease
    );
    assert_eq!(fixture.content(file), [1]);
}

#[test]
fn concurrent_writers_commit_whole_versions() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let b = fixture.session(2);
    let file = fixture.publish(a, ROOT, "f", &[1]).ino;
    let x = fixture.open_write(a, file);
    let y = fixture.open_write(b, file);
    fixture.ok(a, commit(x, &[stored(1, &[]), stored(2, &[1, 2])], true));
    fixture.ok(b, commit(y, &[stored(1, &[]), stored(3, &[1, 2])], true));
    assert_eq!(fixture.content(file), [1, 3]);
    assert_eq!(fixture.state.counters().garbage_bytes, 100);
}

#[test]
fn session_end_discards_uncommitted_files() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let b = fixture.session(2);
    let file = fixture.publish(a, ROOT, "f", &[1]).ino;
    let (_, created) = fixture.create(a, ROOT, "g");
    let opened = fixture.open_write(a, file);
    fixture.must(Command::CommitChunks {
        acks: vec![ack(5, &[1], created), ack(6, &[2], opened)],
    });
    assert_eq!(fixture.state.counters().garbage_chunks, 0);
    fixture.must(Command::ExpireSessions {
        sessions: vec![a, a],
    });
    assert_eq!(fixture.state.counters().write_leases, 0);
    assert_eq!(fixture.names(b, ROOT), ["f"]);
    assert_eq!(fixture.content(file), [1]);
    // A resumed upload may list the chunks again, so they are kept as orphan chunks for their grace
    // period.
    assert!(
        fixture.state.chunk(chunk_id(5)).is_none() && fixture.state.chunk(chunk_id(6)).is_none()
    );
    assert_eq!(
        (fixture.to_delete(1), fixture.to_delete(2)),
        (vec![], vec![])
    );
    fixture.ok(b, create_exclusive(ROOT, "g", file_id(70)));
}
