//! Commits: creating files, edits, attributes, layouts, hostile input and cost.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use dfs_proto::v1::{self, mutate_request::Op};
use dfs_types::{
    ChunkRef, ErrorCode, FileKind, InodeId, MetaGroupId, SessionId, SetAttr, SetTime, Timestamp,
    commit::{CommitPrecondition, Edit, FileCommit, INODE_NUMBER_LEASE_MAX, NewInode, NewLink},
    layout::FILE_SIZE_MAX,
};

use super::{checkpoints::reopened, fixture::*};
use crate::{
    ApplyError, COMMIT_FILES_MAX, Command, CommandBatch, CommandReply, Invalidation, LinkState,
    TrashReason,
    kv::{Direction, KeyRange, RawBytes, RawRecord, StoreFault, StoreView, TableId},
    test_support::MemoryStore,
};

fn new_inode(commit: &mut FileCommit) -> &mut NewInode {
    commit.create.as_mut().expect("creates a file")
}

fn linked_as(mut commit: FileCommit, link: NewLink) -> FileCommit {
    new_inode(&mut commit).link = link;
    commit
}

/// Asserts that a commit fails with `code` and changes nothing.
#[track_caller]
fn assert_rejected(fixture: &mut Fixture, session: SessionId, file: FileCommit, code: ErrorCode) {
    let mut expected = fixture.state.clone();
    assert_eq!(fixture.code(session, commit(file)), code);
    *expected.core_mut().cluster_mut() = fixture.state.core().cluster().clone();
    assert!(fixture.state == expected);
}

#[test]
fn inode_numbers_never_leave_the_range_of_the_group() {
    let mut fixture = Fixture::new();
    let retention_ns = 1_000_000_000;
    fixture.must(Command::SetTrashRetentionNs(retention_ns));
    let session = fixture.session(1);
    let file = fixture.publish(session, ROOT, "f", &[1]).ino;
    let end = MetaGroupId::ROOT.inodes().end;
    let namespace = fixture.state.core_mut().namespace_mut();
    namespace.skip_inodes(end.0 - 3 - namespace.next_ino().0);

    let too_many = Op::LeaseInodes(v1::LeaseInodes { count: 4 });
    assert_eq!(fixture.code(session, too_many), ErrorCode::NoSpace);
    assert_eq!(fixture.lease(session, 2).0, end.0 - 3);
    assert_eq!(fixture.mkdir(session, ROOT, "last").0, end.0 - 1);
    assert_eq!(fixture.code(session, mkdir(ROOT, "d")), ErrorCode::NoSpace);
    // The replaced content needs an inode in the trash.
    let replacement = replacing(file, &[stored(2, &[1, 2, 3])]);
    assert_rejected(&mut fixture, session, replacement, ErrorCode::NoSpace);
    fixture.ok(session, unlink(ROOT, "f"));

    fixture
        .state
        .core_mut()
        .namespace_mut()
        .skip_inodes(u64::MAX);
    assert!(!fixture.state.namespace().is_inode_allocated(end));
}

#[test]
fn leases_are_disjoint_and_recorded_in_the_session() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let b = fixture.session(2);
    for count in [0, INODE_NUMBER_LEASE_MAX + 1] {
        let code = fixture.code(a, Op::LeaseInodes(v1::LeaseInodes { count }));
        assert_eq!(code, ErrorCode::InvalidArgument);
    }
    assert!(
        !fixture
            .state
            .cluster()
            .sessions()
            .iter()
            .any(|session| session.has_leased_inodes)
    );
    let first = fixture.lease(a, 10);
    assert_eq!(fixture.mkdir(b, ROOT, "d").0, first.0 + 10);
    assert!(
        fixture
            .state
            .namespace()
            .is_inode_allocated(InodeId(first.0 + 9))
    );
    assert!(
        !fixture
            .state
            .namespace()
            .is_inode_allocated(InodeId(first.0 + 11))
    );
    let leased = fixture
        .state
        .cluster()
        .sessions()
        .iter()
        .map(|session| session.has_leased_inodes);
    assert_eq!(leased.collect::<Vec<_>>(), [true, false]);
}

#[test]
fn first_commit_creates_name_attributes_and_content() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let mut file = appending(fixture.new_file(s, ROOT, "f"), &[stored(1, &[1, 2])]);
    new_inode(&mut file).xattrs = vec![(b"user.a".to_vec(), b"v".to_vec())];
    file.attrs.uid = Some(9);
    let attr = fixture.attr(s, commit(file));
    assert_eq!(fixture.look(ROOT, "f").as_ref(), Ok(&attr));
    assert_eq!(
        (attr.mode, attr.uid, attr.gid, attr.nlink),
        (0o644, 9, 2, 1)
    );
    assert_eq!(
        (attr.size, attr.allocated_bytes, attr.data_version),
        (100, 100, 1)
    );
    assert_eq!((attr.btime, attr.atime), (BTIME, BTIME));
    assert_eq!((attr.mtime, attr.ctime), (fixture.now(), fixture.now()));
    assert_eq!(
        fixture.state.namespace().getxattr(attr.ino, b"user.a"),
        Ok(b"v".to_vec())
    );
    assert_eq!(fixture.changes.len(), 3);
    for ino in [attr.ino, ROOT] {
        let parent = None;
        assert!(
            fixture
                .changes
                .contains(&Invalidation::Inode { ino, parent })
        );
    }

    let empty = fixture.publish(s, ROOT, "empty", &[]);
    assert_eq!(
        (empty.mtime, empty.ctime, empty.data_version),
        (BTIME, BTIME, 1)
    );
}

#[test]
fn creators_that_share_a_reservation_merge() {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let b = fixture.session(2);
    let file = fixture.new_file(a, ROOT, "log");
    let first = fixture.attr(b, commit(appending(file.clone(), &[stored(1, &[1, 2])])));
    let second = fixture.attr(a, commit(file.clone()));
    assert_eq!((second.data_version, second.mtime), (2, first.mtime));
    let third = fixture.attr(a, commit(appending(file, &[stored(2, &[1, 2])])));
    assert_eq!((third.data_version, third.nlink), (3, 1));
    assert_eq!(fixture.content(third.ino), [1, 2]);
}

#[test]
fn link_mode_decides_what_happens_to_the_name() {
    let mut fixture = Fixture::new();
    fixture.must(Command::SetTrashRetentionNs(1));
    let s = fixture.session(1);
    let winner = fixture.publish(s, ROOT, "f", &[1]);
    let file = fixture.new_file(s, ROOT, "f");
    assert_rejected(
        &mut fixture,
        s,
        linked_as(file, NewLink::Exclusive),
        ErrorCode::AlreadyExists,
    );
    for (link, name, reason) in [
        (NewLink::Shared, "f", Some(TrashReason::Replaced)),
        (NewLink::Trash, "g", Some(TrashReason::Removed)),
        (NewLink::None, "", None),
    ] {
        let file = linked_as(fixture.new_file(s, ROOT, name), link);
        let attr = fixture.attr(s, commit(appending(file, &[stored(2, &[1, 2])])));
        assert_eq!((attr.nlink, attr.size), (0, 100), "{link:?}");
        let entry = fixture.state.namespace().trashed(attr.ino);
        assert_eq!(entry.map(|(entry, _)| entry.reason), reason, "{link:?}");
    }
    assert_eq!(fixture.look(ROOT, "f"), Ok(winner));
    assert_eq!(fixture.names(ROOT), ["f"]);
    let counters = fixture.state.counters();
    assert_eq!(
        (
            counters.inodes,
            counters.trash_files,
            counters.garbage_files
        ),
        (2, 2, 1)
    );
}

#[test]
fn file_that_is_committed_to_the_trash_counts_as_salvaged() {
    let mut fixture = Fixture::new();
    fixture.must(Command::SetFeatureVersion(
        crate::command::TRASH_REASONS_VERSION,
    ));
    fixture.must(Command::SetTrashRetentionNs(1));
    let s = fixture.session(1);
    let file = linked_as(fixture.new_file(s, ROOT, "f"), NewLink::Trash);
    let attr = fixture.attr(s, commit(file));
    let entry = fixture.state.namespace().trashed(attr.ino);
    assert_eq!(
        entry.map(|(entry, _)| entry.reason),
        Some(TrashReason::Salvaged)
    );
}

#[test]
fn create_requires_leased_number_and_existing_parent() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let dir = fixture.mkdir(s, ROOT, "d");
    let file = fixture.new_file(s, dir, "f");
    for (ino, code) in [
        (InodeId(0), ErrorCode::InvalidArgument),
        (InodeId(file.ino.0 + 1), ErrorCode::InvalidArgument),
        (dir, ErrorCode::IsDirectory),
    ] {
        assert_rejected(
            &mut fixture,
            s,
            FileCommit {
                ino,
                ..file.clone()
            },
            code,
        );
    }
    for (xattrs, code) in [
        (vec![(Vec::new(), Vec::new())], ErrorCode::InvalidArgument),
        (
            (1..6).map(|n| (vec![n], vec![0; 64 << 10])).collect(),
            ErrorCode::NoSpace,
        ),
    ] {
        let mut file = file.clone();
        new_inode(&mut file).xattrs = xattrs;
        assert_rejected(&mut fixture, s, file, code);
    }
    assert_rejected(
        &mut fixture,
        s,
        FileCommit::new(file.ino),
        ErrorCode::NotFound,
    );
    fixture.ok(s, rmdir(ROOT, "d"));
    for link in [NewLink::Shared, NewLink::Exclusive, NewLink::Trash] {
        assert_rejected(
            &mut fixture,
            s,
            linked_as(file.clone(), link),
            ErrorCode::NotFound,
        );
    }
}

#[test]
fn overwrite_splits_extents_and_contiguous_slices_merge() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let ino = fixture.publish(s, ROOT, "f", &[1]).ino;
    let clone = fixture.publish(s, ROOT, "clone", &[1]).ino;
    let edits = [write(40, 0, 0, 10), write(50, 0, 10, 10)];
    fixture.ok(s, commit(editing(ino, &[stored(2, &[1, 2])], &edits)));
    assert_eq!(
        fixture.extents(ino),
        [
            extent(0, 1, 0, 40),
            extent(40, 2, 0, 20),
            extent(60, 1, 60, 40)
        ]
    );
    let chunk = fixture.state.chunks().get(chunk_id(1)).expect("referenced");
    assert_eq!((chunk.refs(), chunk.referenced_bytes()), (3, 180));
    fixture.ok(s, commit(editing(ino, &[], &[copy(clone, 30, 30, 40)])));
    assert_eq!(fixture.extents(ino), [extent(0, 1, 0, 100)]);
    assert_eq!(fixture.to_delete(1), [2]);
}

#[test]
fn unused_chunks_of_a_commit_are_deleted() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let ino = fixture.publish(s, ROOT, "f", &[1]).ino;
    let chunks = [1, 2, 3, 4].map(|n| stored(n, &[1, 2]));
    let edits = [write(100, 1, 0, 100), write(100, 2, 0, 100)];
    fixture.ok(s, commit(editing(ino, &chunks, &edits)));
    assert_eq!(fixture.content(ino), [1, 3]);
    assert_eq!(fixture.to_delete(1), [2, 4]);
}

#[test]
fn only_content_changes_increment_data_version() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let before = fixture.publish(s, ROOT, "f", &[1]);
    let mut file = FileCommit::new(before.ino);
    assert_eq!(fixture.attr(s, commit(file.clone())), before);
    assert_eq!(fixture.changes, []);
    file.attrs.mode = Some(0o600);
    let after = fixture.attr(s, commit(file.clone()));
    assert_eq!(
        (after.data_version, after.mtime, after.ctime),
        (1, before.mtime, fixture.now())
    );
    file.replace = true;
    let after = fixture.attr(s, commit(file));
    assert_eq!(
        (after.data_version, after.size, after.mtime),
        (2, 0, fixture.now())
    );
    let change = Invalidation::Inode {
        ino: before.ino,
        parent: Some(ROOT),
    };
    assert_eq!(fixture.changes, [change]);
}

#[test]
fn recently_observed_ctime_is_preserved() {
    const SECOND_NS: i64 = 1_000_000_000;
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let observed = |ctime| SetAttr {
        mtime: Some(SetTime::Observed { at: ctime, ctime }),
        ..SetAttr::default()
    };
    let mut file = appending(fixture.new_file(s, ROOT, "f"), &[stored(1, &[1, 2])]);
    file.attrs = observed(BTIME);
    let created = fixture.attr(s, commit(file));
    assert_eq!((created.mtime, created.ctime), (BTIME, BTIME));

    // The second case is older than the limit, and the third older than the inode's ctime.
    for (wait_s, age_s, is_kept) in [(10, 2, true), (10, 4, false), (1, 2, false)] {
        fixture.now_ns += wait_s * SECOND_NS;
        let time = Timestamp::from_ns(fixture.now_ns - age_s * SECOND_NS);
        let mut file = editing(created.ino, &[], &[Edit::Truncate { size: 1 }]);
        file.attrs = observed(time);
        let attr = fixture.attr(s, commit(file));
        assert_eq!(attr.mtime, time);
        assert_eq!(attr.ctime, if is_kept { time } else { fixture.now() });
    }
}

#[test]
fn unlinked_file_stays_writable_until_released() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let ino = fixture.publish(s, ROOT, "f", &[1]).ino;
    fixture.ok(s, unlink(ROOT, "f"));
    let file = appending(FileCommit::new(ino), &[stored(2, &[1, 2])]);
    let attr = fixture.attr(s, commit(file));
    assert_eq!((attr.kind, attr.nlink, attr.size), (FileKind::File, 0, 200));
    assert_eq!(
        fixture.state.namespace().link_state(ino),
        Some(LinkState::Garbage)
    );
    assert_eq!(
        fixture.state.namespace().files(None).collect::<Vec<_>>(),
        [ino]
    );
    assert_eq!(fixture.state.counters().garbage_bytes, 200);
    assert_eq!(fixture.code(s, link(ino, ROOT, "g")), ErrorCode::NotFound);
    fixture.release();
    assert_eq!(
        fixture.state.namespace().getattr(ino),
        Err(ErrorCode::NotFound)
    );
    assert_eq!(fixture.to_delete(1), [1, 2]);
}

#[test]
fn files_of_one_operation_succeed_or_fail_independently_and_in_order() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let staging = linked_as(fixture.new_file(s, ROOT, ""), NewLink::None);
    let staging = appending(staging, &[stored(1, &[1, 2])]);
    let invalid = appending(fixture.new_file(s, ROOT, "invalid"), &[stored(2, &[1])]);
    let mut target = fixture.new_file(s, ROOT, "f");
    target.edits.push(copy(staging.ino, 0, 0, u64::MAX));
    let files = vec![staging, invalid, target];
    let CommandReply::Committed { files } = fixture.ok(s, commit_all(&files)) else {
        panic!("wrong reply");
    };
    let sizes: Vec<_> = files
        .iter()
        .map(|file| Some(file.as_ref().ok()?.size))
        .collect();
    assert_eq!(sizes, [Some(100), None, Some(100)]);
    assert_eq!(fixture.names(ROOT), ["f"]);
}

#[test]
fn layout_covers_a_range_and_lists_each_chunk_once() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let ino = fixture.publish(s, ROOT, "f", &[1, 2, 1, 3, 4]).ino;
    let hole = Edit::PunchHole {
        offset: 300,
        length: 100,
    };
    fixture.ok(s, commit(editing(ino, &[], &[hole])));
    let layout = fixture
        .state
        .namespace()
        .layout(ino, 50, 3)
        .expect("a file")
        .layout;
    assert_eq!((layout.start, layout.end), (50, 400));
    let extents: Vec<_> = layout
        .extents
        .iter()
        .map(|e| (e.offset, e.data.chunk))
        .collect();
    assert_eq!(extents, [(0, 0), (100, 1), (200, 0)]);
    assert_eq!(layout.chunks, [1, 2].map(|n| stored(n, &[1, 2, 3])));
    let rest = fixture
        .state
        .namespace()
        .layout(ino, 300, 1)
        .expect("a file")
        .layout;
    assert_eq!((rest.extents.len(), rest.end), (1, u64::MAX));
    let beyond = fixture
        .state
        .namespace()
        .layout(ino, u64::MAX, 0)
        .expect("a file")
        .layout;
    assert_eq!((beyond.extents.len(), beyond.end), (0, u64::MAX));
    assert_eq!(
        fixture.state.namespace().layout(ROOT, 0, 1),
        Err(ErrorCode::IsDirectory)
    );
}

#[test]
fn file_can_reach_but_not_exceed_maximum_size() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let ino = fixture.publish(s, ROOT, "f", &[1]).ino;
    let chunks = [stored(2, &[1, 2])];
    let last = write(FILE_SIZE_MAX - 10, 0, 0, 10);
    let attr = fixture.attr(s, commit(editing(ino, &chunks, &[last])));
    assert_eq!((attr.size, attr.allocated_bytes), (FILE_SIZE_MAX, 110));
    for edit in [
        write(FILE_SIZE_MAX - 9, 0, 0, 10),
        write(u64::MAX, 0, 0, 10),
        Edit::Append(slice(0, 0, 1)),
        Edit::Truncate {
            size: FILE_SIZE_MAX + 1,
        },
        Edit::Extend { size: u64::MAX },
        copy(ino, 0, 1, u64::MAX),
        copy(ino, 0, u64::MAX, 1),
    ] {
        assert_rejected(
            &mut fixture,
            s,
            editing(ino, &chunks, &[edit]),
            ErrorCode::TooLarge,
        );
    }
    let edits = [
        copy(ino, u64::MAX, u64::MAX, u64::MAX),
        Edit::PunchHole {
            offset: u64::MAX,
            length: u64::MAX,
        },
        Edit::PunchHole {
            offset: 50,
            length: u64::MAX,
        },
    ];
    let attr = fixture.attr(s, commit(editing(ino, &[], &edits)));
    assert_eq!((attr.size, attr.allocated_bytes), (FILE_SIZE_MAX, 50));
}

#[test]
fn invalid_edit_rejects_the_whole_commit() {
    let mut fixture = Fixture::new();
    fixture.must(Command::SetTrashRetentionNs(1));
    let s = fixture.session(1);
    let ino = fixture.publish(s, ROOT, "f", &[1]).ino;
    for (edit, code) in [
        (write(0, 1, 0, 1), ErrorCode::InvalidArgument),
        (write(0, 0, 0, 0), ErrorCode::InvalidArgument),
        (write(0, 0, 1, 100), ErrorCode::InvalidArgument),
        (write(0, 0, u32::MAX, 2), ErrorCode::InvalidArgument),
        (
            Edit::Append(slice(u32::MAX, 0, 1)),
            ErrorCode::InvalidArgument,
        ),
        (copy(InodeId(99), 0, 0, 1), ErrorCode::NotFound),
        (copy(ROOT, 0, 0, 1), ErrorCode::IsDirectory),
    ] {
        let mut file = editing(ino, &[stored(2, &[1, 2])], &[write(0, 0, 0, 100), edit]);
        file.replace = true;
        assert_rejected(&mut fixture, s, file, code);
    }
}

#[test]
fn invalid_chunk_rejects_the_whole_commit() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let ino = fixture.publish(s, ROOT, "f", &[1]).ino;
    let with_length = |n, length| ChunkRef {
        length,
        ..stored(n, &[1, 2])
    };
    for invalid in [
        stored(0, &[1, 2]),
        with_length(3, 0),
        with_length(3, CHUNK_SIZE + 1),
        with_length(1, 99),
        with_length(2, 99),
        ChunkRef {
            sha256: [0; 32],
            ..stored(1, &[1, 2])
        },
        stored(3, &[]),
        stored(3, &[1, 1]),
        stored(3, &[1, 99]),
    ] {
        let id = invalid.id;
        let file = editing(ino, &[stored(2, &[1, 2]), invalid], &[write(0, 0, 0, 100)]);
        let error = fixture.run(s, commit(file.clone())).expect_err("invalid");
        assert!(error.to_string().contains(&id.to_string()), "{error}");
        assert_rejected(&mut fixture, s, file, ErrorCode::InvalidArgument);
    }
}

#[test]
fn largest_commit_result_fits_in_a_snapshot() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let file = fixture.new_file(s, InodeId(u64::MAX), &"x".repeat(2000));
    let files = vec![file.clone(); COMMIT_FILES_MAX + 1];
    let result = fixture.run(s, commit_all(&files));
    assert!(matches!(result, Err(ApplyError::TooManyFiles { .. })));
    let files = vec![file; COMMIT_FILES_MAX];
    assert!(fixture.run(s, commit_all(&files)).is_ok());
    assert!(reopened(&fixture.state) == fixture.state);
}

/// A file of `extents` chunks without holes.
fn dense_file(extents: usize) -> (Fixture, SessionId, InodeId) {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let mut file = fixture.new_file(s, ROOT, "f");
    file.chunks.push(stored(1, &[1, 2, 3]));
    file.edits = vec![Edit::Append(slice(0, 0, CHUNK_SIZE)); extents];
    let attr = fixture.attr(s, commit(file));
    (fixture, s, attr.ino)
}

fn mutation(session: SessionId, op: Op) -> CommandBatch {
    CommandBatch {
        now_ns: 5000,
        commands: vec![Command::Mutate(v1::MutateRequest {
            session_id: session.0,
            seq: 100,
            acked: 99,
            op: Some(op),
        })],
    }
}

/// Counts the records that are read from a store.
#[derive(Debug, Default)]
pub(super) struct CountingStore {
    pub(super) store: MemoryStore,
    pub(super) reads: AtomicUsize,
}

impl StoreView for CountingStore {
    fn get(&self, table: TableId, key: &[u8]) -> Result<Option<RawBytes>, StoreFault> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.store.get(table, key)
    }

    fn scan(
        &self,
        table: TableId,
        range: KeyRange<'_>,
        direction: Direction,
        limit: usize,
    ) -> Result<Vec<RawRecord>, StoreFault> {
        let records = self.store.scan(table, range, direction, limit)?;
        self.reads.fetch_add(records.len(), Ordering::Relaxed);
        Ok(records)
    }

    fn report(&self, _: &StoreFault) {}
}

/// The records that an overwrite, a hole and an append read and write in a file of `extents`
/// chunks.
fn work_of_small_commit(extents: usize) -> (usize, usize) {
    let (mut fixture, s, ino) = dense_file(extents);
    let mut store = CountingStore::default();
    store.store.write(&fixture.state.begin_checkpoint());
    let store = Arc::new(store);
    fixture.state.finish_checkpoint(store.clone());

    let size = extents as u64 * u64::from(CHUNK_SIZE);
    let edits = [
        write(size / 2 + 10, 0, 0, 50),
        Edit::PunchHole {
            offset: size / 4 + 10,
            length: 10,
        },
        Edit::Append(slice(0, 50, 50)),
    ];
    let batch = mutation(s, commit(editing(ino, &[stored(2, &[1, 2, 3])], &edits)));
    fixture.state.apply(&batch);
    let reads = store.reads.load(Ordering::Relaxed);
    assert_eq!(
        fixture.state.namespace().extent_count(ino),
        extents as u64 + 4
    );
    (reads, fixture.state.core().tables().overlay().len())
}

#[test]
fn small_commit_does_no_more_work_in_a_large_file_than_in_a_small_one() {
    let (reads, writes) = work_of_small_commit(16);
    let (large_reads, large_writes) = work_of_small_commit(16_000);
    // Counting the allocated blocks reads the neighbors of an extent, which depend on its offset.
    assert!(large_reads <= reads, "{large_reads} reads against {reads}");
    assert_eq!(large_writes, writes);
    assert!(reads < 50 && writes < 20, "{reads} reads, {writes} writes");
}

#[test]
fn prefetch_reads_what_applying_reads_and_changes_nothing() {
    let (mut fixture, s, ino) = dense_file(16);
    let mut store = CountingStore::default();
    store.store.write(&fixture.state.begin_checkpoint());
    let store = Arc::new(store);
    fixture.state.finish_checkpoint(store.clone());
    let take_reads = || store.reads.swap(0, Ordering::Relaxed);

    for op in [
        mkdir(ROOT, "d"),
        rename((ROOT, "f"), (ROOT, "g")),
        unlink(ROOT, "f"),
        commit(replacing(ino, &[stored(2, &[1, 2, 3])])),
    ] {
        let mut state = fixture.state.clone();
        state.prefetch(5000, s, &op, 1);
        let interrupted = take_reads();
        state.prefetch(5000, s, &op, 1000);
        let prefetched = take_reads();
        assert!(state.core().tables().overlay().is_empty());
        assert!(state.apply(&mutation(s, op))[0].is_ok());
        assert_eq!(take_reads(), prefetched);
        assert!(interrupted < prefetched);
    }
}

#[test]
fn commands_that_change_many_extents_are_expensive() {
    let (fixture, s, ino) = dense_file(1000);
    let is_expensive = |op| fixture.state.is_expensive(&mutation(s, op));
    let edit = |edit| commit(editing(ino, &[], &[edit]));
    assert!(is_expensive(edit(Edit::Truncate { size: 0 })));
    assert!(is_expensive(edit(copy(ino, 0, 100_000, u64::MAX))));
    assert!(is_expensive(commit(replacing(ino, &[]))));
    assert!(is_expensive(unlink(ROOT, "f")));
    assert!(!is_expensive(edit(write(0, 0, 0, 1))));
    assert!(!is_expensive(mkdir(ROOT, "d")));
    assert_eq!(fixture.state.namespace().release_cost(ino), 1001);
}

#[test]
fn conditional_creation_fails_after_a_sharer_of_the_inode_has_committed() {
    let mut fixture = Fixture::new();
    let session = fixture.session(1);
    let ino = fixture.lease(session, 1);
    let conditional = FileCommit {
        precondition: Some(CommitPrecondition::Uncreated),
        ..creating(ino, ROOT, "f")
    };
    fixture.ok(session, commit(conditional.clone()));
    assert_rejected(
        &mut fixture,
        session,
        conditional,
        ErrorCode::PreconditionFailed,
    );
}

#[test]
fn precondition_requires_the_same_entry_and_data_version() {
    let mut fixture = Fixture::new();
    let session = fixture.session(1);
    let first = fixture.lease(session, 2);
    let second = InodeId(first.0 + 1);
    fixture.ok(session, commit(creating(first, ROOT, "f")));
    fixture.ok(session, commit(creating(second, ROOT, "g")));
    let conditional = |data_version| FileCommit {
        precondition: Some(CommitPrecondition::Entry {
            parent: ROOT,
            name: b"f".to_vec(),
            file: Some((first, data_version)),
        }),
        ..editing(first, &[], &[Edit::Extend { size: 1 }])
    };
    let failed = ErrorCode::PreconditionFailed;

    fixture.ok(session, commit(conditional(1)));
    assert_rejected(&mut fixture, session, conditional(1), failed);

    // The file keeps its content and a link, but its name refers to another inode.
    fixture.ok(session, link(first, ROOT, "other"));
    fixture.ok(session, rename((ROOT, "g"), (ROOT, "f")));
    assert_rejected(&mut fixture, session, conditional(2), failed);
    fixture.ok(session, unlink(ROOT, "f"));
    assert_rejected(&mut fixture, session, conditional(2), failed);

    fixture.ok(session, rename((ROOT, "other"), (ROOT, "f")));
    fixture.ok(session, commit(conditional(2)));
}

#[test]
fn replacing_commit_takes_the_name_only_if_its_precondition_holds() {
    let mut fixture = Fixture::new();
    let session = fixture.session(1);
    let first = fixture.lease(session, 2);
    let second = InodeId(first.0 + 1);
    let replacing = |ino, file| FileCommit {
        precondition: Some(CommitPrecondition::Entry {
            parent: ROOT,
            name: b"f".to_vec(),
            file,
        }),
        ..linked_as(
            creating(ino, ROOT, "f"),
            NewLink::Replacing { umask: 0o077 },
        )
    };
    let failed = ErrorCode::PreconditionFailed;

    assert_rejected(
        &mut fixture,
        session,
        replacing(first, Some((second, 1))),
        failed,
    );
    fixture.ok(session, commit(replacing(first, None)));
    assert_rejected(&mut fixture, session, replacing(second, None), failed);
    assert_rejected(
        &mut fixture,
        session,
        replacing(second, Some((first, 2))),
        failed,
    );
    let attr = fixture.attr(session, commit(replacing(second, Some((first, 1)))));
    assert_eq!(
        (attr.mode, fixture.look(ROOT, "f")),
        (0o600, Ok(attr.clone()))
    );
    assert_eq!(
        fixture
            .state
            .namespace()
            .getattr(first)
            .map(|old| old.nlink),
        Ok(0)
    );
}

#[test]
fn conditional_rmdir_fails_after_any_change_of_the_directory() {
    let mut fixture = Fixture::new();
    let session = fixture.session(1);
    let removal = |attr: &dfs_types::Attr| {
        Op::Rmdir(v1::Rmdir {
            parent: ROOT.0,
            name: "d".into(),
            expected_ino: attr.ino.0,
            expected_generation: attr.generation,
            ..Default::default()
        })
    };
    let removed = fixture.attr(session, mkdir(ROOT, "d"));
    fixture.ok(session, removal(&removed));
    let created = fixture.attr(session, mkdir(ROOT, "d"));
    assert_eq!(
        fixture.code(session, removal(&removed)),
        ErrorCode::PreconditionFailed
    );
    let mark = Op::SetXattr(v1::SetXattr {
        ino: created.ino.0,
        name: "user.mark".into(),
        value: Default::default(),
        create: false,
        replace: false,
    });
    let marked = fixture.attr(session, mark);
    assert_eq!(
        fixture.code(session, removal(&created)),
        ErrorCode::PreconditionFailed
    );
    fixture.ok(session, removal(&marked));
}
