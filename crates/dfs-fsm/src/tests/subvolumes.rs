//! The rules of subvolumes: boundaries, conversion, nesting, snapshots, quotas, policies and
//! removed trees.

use dfs_proto::v1::{self, log_subvolume::Change, mutate_request::Op};
use dfs_types::{
    CredentialId, ErrorCode, InodeId, SessionId, SnapshotId, SubvolumeId,
    commit::{Edit, FileCommit, NewLink},
    credential::{AccessScope, Credential, IdentityMapping},
    subvolume::{Quota, SubvolumePolicy, Usage},
};

use super::fixture::*;
use crate::{
    AccessChecker, ApplyError, ApplyResult, Command, CommandBatch, CommandReply, Invalidation,
    PolicyFit, SweepPosition,
};

/// A cluster with the subvolume `/data`.
struct SubvolumeFixture {
    fixture: Fixture,
    session: SessionId,
    root: InodeId,
    id: SubvolumeId,
}

fn change(fixture: &mut Fixture, change: v1::LogSubvolume) -> ApplyResult {
    fixture.apply(Command::Subvolume(change))
}

fn mark(fixture: &mut Fixture, root: InodeId) -> SubvolumeId {
    match change(
        fixture,
        v1::LogSubvolume::new(SubvolumeId::NONE, Change::Create(root.0)),
    ) {
        Ok(CommandReply::Subvolume { id }) => id,
        other => panic!("{other:?}"),
    }
}

fn create_snapshot(id: SubvolumeId, name: &str, token: u64) -> v1::LogSubvolume {
    v1::LogSubvolume::new(
        id,
        Change::CreateSnapshot(v1::LogSnapshot {
            name: name.into(),
            period: v1::SnapshotPeriod::Unspecified.into(),
            token,
        }),
    )
}

fn remove_tree(parent: InodeId, name: &str) -> Op {
    Op::RemoveTree(v1::RemoveTree {
        parent: parent.0,
        name: name.to_owned().into(),
    })
}

/// Makes `root` the subvolume of a lifecycle rule of `bucket`.
fn create_for_rule(fixture: &mut Fixture, bucket: InodeId, root: InodeId) -> SubvolumeId {
    let create = Change::CreateForRule(v1::LogRuleDirectory {
        bucket: bucket.0,
        root: root.0,
    });
    change(fixture, v1::LogSubvolume::new(SubvolumeId::NONE, create)).unwrap();
    fixture.state.namespace().subvolume_of(root).unwrap().id
}

impl SubvolumeFixture {
    fn new() -> Self {
        let mut fixture = Fixture::new();
        let session = fixture.session(1);
        let root = fixture.mkdir(session, ROOT, "data");
        let id = mark(&mut fixture, root);
        Self {
            fixture,
            session,
            root,
            id,
        }
    }

    fn snapshot(&mut self, name: &str) -> SnapshotId {
        match change(&mut self.fixture, create_snapshot(self.id, name, 1)) {
            Ok(CommandReply::Snapshot { id }) => id,
            other => panic!("{other:?}"),
        }
    }

    fn set_policy(&mut self, policy: SubvolumePolicy) {
        let id = self.id;
        change(
            &mut self.fixture,
            v1::LogSubvolume::new(id, Change::SetPolicy(policy.into())),
        )
        .unwrap();
    }

    /// Creates an empty subvolume in `/data`.
    fn nest(&mut self, name: &str) -> (InodeId, SubvolumeId) {
        let root = self.fixture.mkdir(self.session, self.root, name);
        (root, mark(&mut self.fixture, root))
    }

    fn publish(&mut self, name: &str, chunks: &[u8]) -> InodeId {
        self.fixture
            .publish(self.session, self.root, name, chunks)
            .ino
    }

    fn ok(&mut self, op: Op) {
        self.fixture.ok(self.session, op);
    }

    fn code(&mut self, op: Op) -> ErrorCode {
        self.fixture.code(self.session, op)
    }

    fn usage(&self) -> Usage {
        self.fixture
            .state
            .namespace()
            .subvolume(self.id)
            .unwrap()
            .usage
    }
}

/// The number of records that a snapshot of a subvolume with `files` files writes.
fn records_of_snapshot(files: u64) -> usize {
    let mut data = SubvolumeFixture::new();
    let first = data.fixture.lease(data.session, files as u32 + 1);
    let files = (0..files).map(|n| creating(InodeId(first.0 + n), data.root, &n.to_string()));
    let files: Vec<_> = files.collect();
    data.ok(commit_all(&files));
    let state = &mut data.fixture.state;
    let mut store = crate::test_support::MemoryStore::default();
    super::checkpoints::checkpoint(state, &mut store);
    let commands = vec![Command::Subvolume(create_snapshot(data.id, "s", 1))];
    assert!(
        state.apply(&CommandBatch {
            now_ns: 9000,
            commands
        })[0]
            .is_ok()
    );
    state.begin_checkpoint().len()
}

#[test]
fn snapshot_writes_the_same_records_for_any_tree() {
    assert_eq!(records_of_snapshot(4000), records_of_snapshot(0));
}

#[test]
fn snapshot_is_hidden_and_read_only() {
    let mut data = SubvolumeFixture::new();
    let file = data.publish("f", &[1]);
    let id = data.snapshot("s");
    assert_eq!(data.fixture.names(data.root), ["f"]);
    let snapshots = data.fixture.look(data.root, ".snapshot").unwrap().ino;
    assert_eq!(data.fixture.names(snapshots), ["s"]);
    let top = data.fixture.look(snapshots, "s").unwrap().ino;
    assert_eq!(data.fixture.look(top, "..").unwrap().ino, snapshots);
    assert_eq!(
        data.fixture.look(top, ".snapshot"),
        Err(ErrorCode::NotFound)
    );
    let old = file.in_snapshot(id);
    assert_eq!(
        &*data.fixture.state.namespace().path_of(old).unwrap(),
        b"/data/.snapshot/s/f"
    );
    for op in [
        mkdir(top, "d"),
        mkdir(snapshots, "d"),
        unlink(top, "f"),
        rmdir(snapshots, "s"),
        rmdir(data.root, ".snapshot"),
        remove_tree(data.root, ".snapshot"),
        rename((data.root, ".snapshot"), (data.root, "x")),
        rename((data.root, "f"), (data.root, ".snapshot")),
        commit(replacing(old, &[])),
        commit(creating(old, data.root, "g")),
    ] {
        assert_eq!(data.code(op), ErrorCode::ReadOnly);
    }
    assert_eq!(data.code(link(old, data.root, "g")), ErrorCode::CrossDevice);
}

#[test]
fn retried_snapshot_succeeds_but_another_with_its_name_fails() {
    let mut data = SubvolumeFixture::new();
    assert_eq!(data.snapshot("s"), data.snapshot("s"));
    for (name, code) in [
        ("s", ErrorCode::AlreadyExists),
        ("a/b", ErrorCode::InvalidArgument),
        ("..", ErrorCode::InvalidArgument),
    ] {
        let result = change(&mut data.fixture, create_snapshot(data.id, name, 2));
        assert_eq!(result.unwrap_err().code(), code);
    }
}

#[test]
fn snapshot_does_not_expose_inodes_outside_of_its_subvolume_or_scope() {
    let mut data = SubvolumeFixture::new();
    let secret = data.fixture.publish(data.session, ROOT, "secret", &[1]).ino;
    let file = data.publish("f", &[2]);
    data.fixture.mkdir(data.session, data.root, "sub");
    let id = data.snapshot("s");
    let state = &data.fixture.state;
    assert_eq!(
        state.namespace().getattr(secret.in_snapshot(id)),
        Err(ErrorCode::NotFound)
    );
    assert_eq!(
        state.namespace().extents(secret.in_snapshot(id), 0).count(),
        0
    );
    for (path, may_read) in [
        ("/data", true),
        ("/data/.snapshot/s", true),
        ("/data/sub", false),
    ] {
        let scope = AccessScope {
            path: path.parse().unwrap(),
            ..AccessScope::default()
        };
        let credential = Credential::client(CredentialId([2; 16]), scope);
        let result = AccessChecker::new(state, &credential).check_readable(file.in_snapshot(id));
        assert_eq!(result.is_ok(), may_read, "{path}");
    }
}

#[test]
fn number_of_a_deleted_file_in_a_snapshot_cannot_be_reused() {
    let mut data = SubvolumeFixture::new();
    let file = data.publish("f", &[1]);
    data.snapshot("s");
    data.ok(unlink(data.root, "f"));
    data.fixture.release();
    let code = data.code(commit(creating(file, ROOT, "again")));
    assert_eq!(code, ErrorCode::InvalidArgument);
}

#[test]
fn names_do_not_cross_boundaries() {
    let mut data = SubvolumeFixture::new();
    let inside = data.publish("f", &[1]);
    let outside = data.fixture.publish(data.session, ROOT, "g", &[2]).ino;
    for op in [
        rename((data.root, "f"), (ROOT, "f")),
        rename((ROOT, "g"), (data.root, "g")),
        link(inside, ROOT, "f"),
        link(outside, data.root, "g"),
    ] {
        assert_eq!(data.code(op), ErrorCode::CrossDevice);
    }
    data.ok(rename((ROOT, "data"), (ROOT, "renamed")));
}

#[test]
fn snapshot_covers_nested_subvolumes_even_after_their_removal() {
    let mut data = SubvolumeFixture::new();
    let (home, inner) = data.nest("home");
    let file = data.fixture.publish(data.session, home, "f", &[1]).ino;
    let outer_snapshot = data.snapshot("s");
    assert_eq!(data.fixture.state.namespace().snapshots(inner).count(), 0);
    let Ok(CommandReply::Snapshot { id: inner_snapshot }) =
        change(&mut data.fixture, create_snapshot(inner, "s", 1))
    else {
        panic!("the name is free in the nested subvolume")
    };
    data.ok(commit(replacing(file, &[stored(2, &[1, 2, 3])])));
    let exclusive = |data: &SubvolumeFixture| {
        data.fixture
            .state
            .namespace()
            .exclusive_bytes(outer_snapshot)
    };
    assert_eq!(exclusive(&data), 0);

    let snapshot = inner_snapshot;
    change(
        &mut data.fixture,
        v1::LogSubvolume::new(SubvolumeId::NONE, Change::DeleteSnapshot(snapshot.0)),
    )
    .unwrap();
    data.fixture.reclaim();
    change(
        &mut data.fixture,
        v1::LogSubvolume::new(inner, Change::Remove(v1::LogEmpty {})),
    )
    .unwrap();
    assert_eq!(data.fixture.content(file.in_snapshot(outer_snapshot)), [1]);
    assert_eq!(exclusive(&data), 100);
    data.ok(rename((home, "f"), (data.root, "f")));
}

#[test]
fn snapshot_of_a_nested_subvolume_does_not_expose_the_enclosing_one() {
    let mut data = SubvolumeFixture::new();
    let secret = data.publish("secret", &[1]);
    let (_, inner) = data.nest("home");
    let Ok(CommandReply::Snapshot { id }) =
        change(&mut data.fixture, create_snapshot(inner, "s", 1))
    else {
        panic!("the subvolume is converted")
    };
    let attr = data
        .fixture
        .state
        .namespace()
        .getattr(secret.in_snapshot(id));
    assert_eq!(attr, Err(ErrorCode::NotFound));
}

#[test]
fn quota_bounds_all_nested_subvolumes_together() {
    let mut data = SubvolumeFixture::new();
    let (one, one_id) = data.nest("one");
    let (two, two_id) = data.nest("two");
    for (id, bytes) in [(data.id, 300), (one_id, 200), (two_id, 200)] {
        let quota = Quota {
            bytes: Some(bytes),
            inodes: None,
        };
        change(
            &mut data.fixture,
            v1::LogSubvolume::new(id, Change::SetQuota(quota.into())),
        )
        .unwrap();
    }
    let first = data.fixture.publish(data.session, one, "f", &[1, 2]).ino;
    let second = data.fixture.publish(data.session, two, "f", &[3]).ino;
    assert_eq!(data.usage().bytes, 300);
    for (file, full) in [(first, "/data/one"), (second, "/data")] {
        let append = appending(FileCommit::new(file), &[stored(4, &[1, 2, 3])]);
        let error = data.fixture.run(data.session, commit(append)).unwrap_err();
        assert!(matches!(error, ApplyError::QuotaExceeded { path, .. } if path == full));
    }
    let state = &data.fixture.state;
    let quota = state
        .namespace()
        .effective_quota(state.namespace().subvolume(two_id).unwrap());
    assert_eq!(quota.bytes, Some(100));
}

#[test]
fn nested_subvolume_inherits_the_settings_that_it_lacks() {
    let mut data = SubvolumeFixture::new();
    let (home, id) = data.nest("home");
    let file = data.fixture.publish(data.session, home, "f", &[1, 2]).ino;
    let mut clone = data.fixture.new_file(data.session, data.root, "clone");
    clone.edits.push(copy(file, 0, 0, 100));
    data.ok(commit(clone));
    data.set_policy(SubvolumePolicy {
        replicas: Some(5),
        write_once: true,
        trash_retention_ns: Some(7),
        ..SubvolumePolicy::default()
    });
    let wanted = |data: &SubvolumeFixture| {
        let state = &data.fixture.state;
        [1, 2].map(|n| {
            state
                .chunks()
                .redundancy_of(&state.chunks().get(chunk_id(n)).unwrap())
                .wanted
        })
    };
    assert_eq!(wanted(&data), [5, 5]);

    let policy = SubvolumePolicy {
        replicas: Some(1),
        ..SubvolumePolicy::default()
    };
    change(
        &mut data.fixture,
        v1::LogSubvolume::new(id, Change::SetPolicy(policy.into())),
    )
    .unwrap();
    assert_eq!(wanted(&data), [5, 1]);
    assert_eq!(data.fixture.state.namespace().trash_retention_of(id), 7);
    assert_eq!(
        data.code(commit(replacing(file, &[]))),
        ErrorCode::NotPermitted
    );

    change(
        &mut data.fixture,
        v1::LogSubvolume::new(id, Change::Remove(v1::LogEmpty {})),
    )
    .unwrap();
    assert_eq!(wanted(&data), [5, 5]);
    assert_eq!(
        data.code(commit(replacing(file, &[]))),
        ErrorCode::NotPermitted
    );
}

#[test]
fn trashed_file_is_restored_into_a_nested_subvolume_but_not_out_of_it() {
    let mut data = SubvolumeFixture::new();
    data.fixture.must(Command::SetTrashRetentionNs(1));
    let file = data.publish("f", &[1]);
    data.ok(unlink(data.root, "f"));
    let (home, _) = data.nest("home");
    let restore = |parent: InodeId| {
        Op::Restore(v1::Restore {
            id: file.0,
            parent: parent.0,
            name: "f".into(),
            is_relocation: false,
        })
    };
    data.ok(restore(home));
    data.ok(unlink(home, "f"));
    assert_eq!(data.code(restore(data.root)), ErrorCode::CrossDevice);
}

/// Helpers for the tests of the list of cloned files.
impl SubvolumeFixture {
    fn with_cloned_files() -> Self {
        let mut data = Self::new();
        let version = crate::command::CLONED_FILES_VERSION;
        data.fixture.must(Command::SetFeatureVersion(version));
        data
    }

    fn set_replicas(&mut self, id: SubvolumeId, replicas: u32) {
        let policy = SubvolumePolicy {
            replicas: Some(replicas),
            ..SubvolumePolicy::default()
        };
        let command = v1::LogSubvolume::new(id, Change::SetPolicy(policy.into()));
        change(&mut self.fixture, command).unwrap();
    }

    fn clone_into(&mut self, source: InodeId, parent: InodeId, name: &str) -> InodeId {
        let ino = self.fixture.lease(self.session, 1);
        let mut file = creating(ino, parent, name);
        file.edits.push(copy(source, 0, 0, u64::MAX));
        self.ok(commit(file));
        ino
    }

    fn factor_of_chunk(&self, n: u8) -> u32 {
        let chunks = self.fixture.state.chunks();
        chunks.replication_of(chunks.get(chunk_id(n)).unwrap().subvolume)
    }

    fn is_in_doubt(&self, n: u8) -> bool {
        let chunks = self.fixture.state.chunks();
        chunks.is_policy_in_doubt(chunks.get(chunk_id(n)).unwrap().subvolume)
    }

    fn sweeps_requested(&self) -> u64 {
        let view = self.fixture.state.chunks().cloned_files();
        view.header().sweeps_requested
    }

    /// Runs the pending sweep, in the smallest possible steps.
    fn sweep(&mut self) {
        let requested = self.sweeps_requested();
        let mut next = (requested > 0).then(SweepPosition::default);
        while let Some(position) = next {
            let mut update = v1::LogClonedFiles::default();
            let view = self.fixture.state.chunks().cloned_files();
            next = view.sweep(position, 1, &mut update);
            if next.is_none() {
                update.swept = requested;
            }
            self.fixture.must(Command::UpdateClonedFiles(update));
        }
    }

    /// The fit of the first chunk of a file; `None` if the file is not listed.
    fn listed_fit(&self, ino: InodeId) -> Option<PolicyFit> {
        let view = self.fixture.state.chunks().cloned_files();
        let id = view.target_of(ino)?;
        let next = |after| view.next_in(id, after);
        std::iter::successors(next(0), |file| next(file.sequence)).find(|file| file.ino == ino)?;
        view.fits(ino, id, 0).next().map(|(_, fit)| fit)
    }
}

#[test]
fn lowering_the_policy_of_the_source_does_not_weaken_a_clone() {
    let mut data = SubvolumeFixture::with_cloned_files();
    let (first, first_id) = data.nest("first");
    let (second, second_id) = data.nest("second");
    data.set_replicas(first_id, 2);
    data.set_replicas(second_id, 2);
    let source = data.fixture.publish(data.session, first, "f", &[1]).ino;
    data.fixture.publish(data.session, first, "unshared", &[2]);
    let clone = data.clone_into(source, second, "f");
    assert_eq!(data.factor_of_chunk(1), 2);
    assert_eq!(data.listed_fit(source), Some(PolicyFit::Equal));
    assert_eq!(data.listed_fit(clone), Some(PolicyFit::Equal));

    data.set_replicas(first_id, 1);
    assert_eq!([1, 2].map(|n| data.is_in_doubt(n)), [true, false]);
    data.sweep();
    assert!(!data.is_in_doubt(1));
    assert_eq!([1, 2].map(|n| data.factor_of_chunk(n)), [3, 1]);
    assert_eq!(data.listed_fit(source), Some(PolicyFit::Different));
}

/// Returns a cluster in which only a snapshot of `/data` has the chunks 1 to 3, in a file that was
/// moved from the first of the two subvolumes to the second. Both have four replicas, and the
/// cluster three.
fn with_moved_file_in_snapshot(trash_retention_ns: i64) -> (SubvolumeFixture, [SubvolumeId; 2]) {
    let mut data = SubvolumeFixture::with_cloned_files();
    data.fixture
        .must(Command::SetTrashRetentionNs(trash_retention_ns));
    let (first, first_id) = data.nest("first");
    let (second, second_id) = data.nest("second");
    data.set_replicas(first_id, 4);
    data.set_replicas(second_id, 4);
    let source = data
        .fixture
        .publish(data.session, first, "f", &[1, 2, 3])
        .ino;
    let moved = data.clone_into(source, second, "f");
    data.ok(unlink(first, "f"));
    data.snapshot("s");
    data.ok(unlink(second, "f"));
    data.fixture
        .must(Command::ReleaseInodes([source, moved][..].into()));
    (data, [first_id, second_id])
}

#[test]
fn snapshot_keeps_its_replicas_when_the_source_is_lowered_or_removed() {
    for trash_retention_ns in [0, 1] {
        for removes in [false, true] {
            let (mut data, [source, _]) = with_moved_file_in_snapshot(trash_retention_ns);
            if removes {
                let remove = v1::LogSubvolume::new(source, Change::Remove(v1::LogEmpty {}));
                change(&mut data.fixture, remove).unwrap();
            } else {
                data.set_replicas(source, 1);
            }
            assert!(data.is_in_doubt(1));
            data.sweep();
            assert_eq!([1, 2, 3].map(|n| data.factor_of_chunk(n)), [4; 3]);
        }
    }
}

#[test]
fn snapshot_follows_the_raised_policy_of_its_directory() {
    for trash_retention_ns in [0, 1] {
        let (mut data, [_, target]) = with_moved_file_in_snapshot(trash_retention_ns);
        data.set_replicas(target, 5);
        assert!(data.is_in_doubt(1));
        data.sweep();
        assert_eq!([1, 2, 3].map(|n| data.factor_of_chunk(n)), [5; 3]);
    }
}

#[test]
fn policy_of_a_new_subvolume_causes_no_sweep() {
    let (mut data, _) = with_moved_file_in_snapshot(0);
    let (dir, id) = data.nest("new");
    data.set_replicas(id, 5);
    assert_eq!(data.sweeps_requested(), 0);

    data.fixture.mkdir(data.session, dir, "entry");
    data.set_replicas(id, 6);
    assert_eq!(data.sweeps_requested(), 1);
}

#[test]
fn restore_into_a_weaker_subvolume_does_not_weaken_a_snapshot() {
    let mut data = SubvolumeFixture::with_cloned_files();
    data.fixture.must(Command::SetTrashRetentionNs(1));
    let (scratch, scratch_id) = data.nest("scratch");
    data.set_replicas(scratch_id, 1);
    let file = data.publish("f", &[1]);
    data.snapshot("s");
    data.ok(unlink(data.root, "f"));
    data.ok(Op::Restore(v1::Restore {
        id: file.0,
        parent: scratch.0,
        name: "f".into(),
        is_relocation: true,
    }));
    assert_eq!(data.factor_of_chunk(1), 3);
    assert_eq!(data.listed_fit(file), Some(PolicyFit::Different));
}

#[test]
fn file_restored_from_a_snapshot_is_listed_if_its_chunk_is_shared() {
    let mut data = SubvolumeFixture::with_cloned_files();
    data.set_replicas(data.id, 2);
    let file = data.publish("f", &[1]);
    let old = file.in_snapshot(data.snapshot("s"));
    data.ok(unlink(data.root, "f"));
    let inside = data.clone_into(old, data.root, "inside");
    assert_eq!(
        (data.listed_fit(inside), data.factor_of_chunk(1)),
        (None, 2)
    );

    data.ok(unlink(data.root, "inside"));
    data.clone_into(old, ROOT, "outside");
    let inside = data.clone_into(old, data.root, "again");
    assert_eq!(data.factor_of_chunk(1), 3);
    assert_eq!(data.listed_fit(inside), Some(PolicyFit::Different));
}

#[test]
fn file_restored_from_the_trash_is_listed_again() {
    let mut data = SubvolumeFixture::with_cloned_files();
    data.fixture.must(Command::SetTrashRetentionNs(1));
    data.set_replicas(data.id, 2);
    let file = data.publish("f", &[1]);
    data.clone_into(file, ROOT, "moved");
    data.ok(unlink(data.root, "f"));
    // The leader removes the entry of a file without a name.
    let view = data.fixture.state.chunks().cloned_files();
    let entry = view.next_in(data.id, 0).unwrap();
    data.fixture
        .must(Command::UpdateClonedFiles(v1::LogClonedFiles {
            removed: vec![v1::LogClonedFile {
                ino: file.0,
                sequence: entry.sequence,
            }],
            ..v1::LogClonedFiles::default()
        }));
    assert_eq!(
        data.fixture
            .state
            .chunks()
            .cloned_files()
            .next_in(data.id, 0),
        None
    );

    data.ok(Op::Restore(v1::Restore {
        id: file.0,
        parent: data.root.0,
        name: "f".into(),
        is_relocation: false,
    }));
    assert_eq!(data.listed_fit(file), Some(PolicyFit::Different));
}

#[test]
fn tree_with_a_nested_subvolume_cannot_be_removed() {
    let mut data = SubvolumeFixture::new();
    let top = data.fixture.mkdir(data.session, data.root, "top");
    let home = data.fixture.mkdir(data.session, top, "home");
    mark(&mut data.fixture, home);
    let code = data.code(remove_tree(data.root, "top"));
    assert_eq!(code, ErrorCode::NotPermitted);
}

#[test]
fn depth_of_subvolumes_is_limited() {
    let mut data = SubvolumeFixture::new();
    let mut dir = data.root;
    for _ in 1..8 {
        dir = data.fixture.mkdir(data.session, dir, "d");
        mark(&mut data.fixture, dir);
    }
    let deepest = data.fixture.mkdir(data.session, dir, "d");
    for root in [ROOT, deepest] {
        let result = change(
            &mut data.fixture,
            v1::LogSubvolume::new(SubvolumeId::NONE, Change::Create(root.0)),
        );
        assert!(matches!(result, Err(ApplyError::SubvolumesTooDeep { .. })));
    }
}

#[test]
fn root_of_a_subvolume_cannot_be_removed_or_replaced() {
    let mut data = SubvolumeFixture::new();
    data.ok(mkdir(ROOT, "other"));
    for op in [rmdir(ROOT, "data"), rename((ROOT, "other"), (ROOT, "data"))] {
        assert_eq!(data.code(op), ErrorCode::NotPermitted);
    }
    change(
        &mut data.fixture,
        v1::LogSubvolume::new(data.id, Change::Remove(v1::LogEmpty {})),
    )
    .unwrap();
    data.ok(rmdir(ROOT, "data"));
}

#[test]
fn lifecycle_rule_removes_only_an_unused_subvolume_that_it_has_created() {
    let mut data = SubvolumeFixture::new();
    let [plain, limited, overridden] = ["plain", "limited", "overridden"].map(|name| {
        let root = data.fixture.mkdir(data.session, data.root, name);
        let create = Change::CreateForRule(v1::LogRuleDirectory {
            bucket: data.root.0,
            root: root.0,
        });
        let create = v1::LogSubvolume::new(SubvolumeId::NONE, create);
        change(&mut data.fixture, create).unwrap();
        // This finds the existing subvolume.
        mark(&mut data.fixture, root)
    });
    let existing = data.id;
    let mut apply = |id, kind| change(&mut data.fixture, v1::LogSubvolume::new(id, kind));
    for id in [existing, plain, limited, overridden] {
        apply(id, Change::SetRule(5)).unwrap();
    }
    let quota = Quota {
        bytes: Some(1),
        inodes: None,
    };
    apply(limited, Change::SetQuota(quota.into())).unwrap();
    let never = SubvolumePolicy {
        expiry: Some(dfs_types::subvolume::Expiry::Never),
        ..SubvolumePolicy::default()
    };
    apply(overridden, Change::SetPolicy(never.into())).unwrap();
    let error = apply(overridden, Change::SetRule(5)).unwrap_err();
    assert_eq!(error.code(), ErrorCode::NotPermitted);

    for id in [existing, plain, limited, overridden] {
        apply(id, Change::SetRule(0)).unwrap();
    }
    let namespace = data.fixture.state.namespace();
    let policy_of = |id| namespace.subvolume(id).map(|subvolume| subvolume.policy);
    assert_eq!(policy_of(plain), None);
    assert_eq!(policy_of(existing), Some(SubvolumePolicy::default()));
    assert_eq!(policy_of(limited), Some(SubvolumePolicy::default()));
    assert_eq!(policy_of(overridden), Some(never));
}

#[test]
fn subvolume_of_a_rule_invalidates_only_its_own_inodes() {
    let mut fixture = Fixture::new();
    fixture.must(Command::SetFeatureVersion(
        crate::command::RULE_SUBVOLUMES_VERSION,
    ));
    let session = fixture.session(1);
    let bucket = fixture.mkdir(session, ROOT, "bucket");
    let file = fixture.publish(session, bucket, "file", &[1]).ino;
    fixture.publish(session, ROOT, "other", &[2]);
    let generation = fixture.state.namespace().subvolumes().policy_generation();

    let id = create_for_rule(&mut fixture, bucket, bucket);
    let inodes = fixture.changes.iter().filter_map(|change| match change {
        Invalidation::Inode { ino, .. } => Some(*ino),
        _ => None,
    });
    assert_eq!(Vec::from_iter(inodes), [bucket, file]);

    change(&mut fixture, v1::LogSubvolume::new(id, Change::SetRule(0))).unwrap();
    assert!(fixture.changes.contains(&Invalidation::Subvolume { id }));
    assert_eq!(
        fixture.state.namespace().subvolumes().policy_generation(),
        generation
    );
}

#[test]
fn removed_tree_takes_the_subvolumes_of_its_rules_along() {
    let mut fixture = Fixture::new();
    fixture.must(Command::SetFeatureVersion(
        crate::command::RULE_SUBVOLUMES_VERSION,
    ));
    let session = fixture.session(1);
    let bucket = fixture.mkdir(session, ROOT, "bucket");
    create_for_rule(&mut fixture, bucket, bucket);
    let app = fixture.mkdir(session, bucket, "app");
    let [_, limited] = [app, bucket].map(|parent| {
        let root = fixture.mkdir(session, parent, "logs");
        let id = create_for_rule(&mut fixture, bucket, root);
        change(&mut fixture, v1::LogSubvolume::new(id, Change::SetRule(5))).unwrap();
        id
    });
    let set_quota = |bytes| {
        let quota = Quota {
            bytes,
            inodes: None,
        };
        v1::LogSubvolume::new(limited, Change::SetQuota(quota.into()))
    };
    let count = |fixture: &Fixture| fixture.state.namespace().subvolumes().iter().count();

    // Only an administrator may end a quota.
    change(&mut fixture, set_quota(Some(1))).unwrap();
    let code = fixture.code(session, remove_tree(ROOT, "bucket"));
    assert_eq!((code, count(&fixture)), (ErrorCode::NotPermitted, 3));

    fixture.ok(session, remove_tree(bucket, "app"));
    assert_eq!(count(&fixture), 2);
    change(&mut fixture, set_quota(None)).unwrap();
    fixture.ok(session, remove_tree(ROOT, "bucket"));
    assert_eq!(count(&fixture), 0);
}

#[test]
fn rmdir_ends_a_rule_only_if_asked_by_a_client_of_the_whole_bucket() {
    let mut fixture = Fixture::new();
    fixture.must(Command::SetFeatureVersion(crate::RULE_SUBVOLUMES_VERSION));
    let session = fixture.session(1);
    let bucket = fixture.mkdir(session, ROOT, "bucket");
    create_for_rule(&mut fixture, bucket, bucket);
    let app = fixture.mkdir(session, bucket, "app");
    let logs = fixture.mkdir(session, app, "logs");
    let id = create_for_rule(&mut fixture, bucket, logs);
    change(&mut fixture, v1::LogSubvolume::new(id, Change::SetRule(5))).unwrap();
    let [of_prefix, of_bucket] = [("/bucket/app", 2), ("/bucket", 3)].map(|(path, n)| {
        let scope = AccessScope {
            path: path.parse().unwrap(),
            ..AccessScope::default()
        };
        fixture.session_of(&Credential::client(CredentialId([n; 16]), scope), n)
    });
    let ending = |parent: InodeId, name: &str| {
        Op::Rmdir(v1::Rmdir {
            parent: parent.0,
            name: name.to_owned().into(),
            ends_rule: true,
            ..Default::default()
        })
    };
    let count = |fixture: &Fixture| fixture.state.namespace().subvolumes().iter().count();

    let codes = [
        fixture.code(session, rmdir(app, "logs")),
        fixture.code(of_prefix, ending(app, "logs")),
    ];
    assert_eq!(codes, [ErrorCode::NotPermitted; 2]);
    let code = fixture.code(session, ending(ROOT, "bucket"));
    assert_eq!((code, count(&fixture)), (ErrorCode::NotEmpty, 2));

    fixture.ok(of_bucket, ending(app, "logs"));
    assert!(fixture.changes.contains(&Invalidation::Subvolume { id }));
    fixture.ok(session, ending(bucket, "app"));
    fixture.ok(session, ending(ROOT, "bucket"));
    assert_eq!(count(&fixture), 0);

    let data = fixture.mkdir(session, ROOT, "data");
    mark(&mut fixture, data);
    let code = fixture.code(session, ending(ROOT, "data"));
    assert_eq!(code, ErrorCode::NotPermitted);
}

#[test]
fn removal_ends_no_rule_that_the_credential_may_not_change() {
    let mut fixture = Fixture::new();
    fixture.must(Command::SetFeatureVersion(crate::RULE_SUBVOLUMES_VERSION));
    let session = fixture.session(1);
    let bucket = fixture.mkdir(session, ROOT, "bucket");
    create_for_rule(&mut fixture, bucket, bucket);
    let app = fixture.mkdir(session, bucket, "app");
    let old = fixture.mkdir(session, app, "old");
    let logs = fixture.mkdir(session, old, "logs");
    let id = create_for_rule(&mut fixture, bucket, logs);
    change(&mut fixture, v1::LogSubvolume::new(id, Change::SetRule(5))).unwrap();
    let owner = fixture.look(app, "old").unwrap();
    let mapped = IdentityMapping::Fixed {
        uid: owner.uid,
        gid: owner.gid,
    };
    let scopes = [
        ("/bucket/app", IdentityMapping::Trusted, 2),
        ("/bucket", mapped, 3),
        ("/bucket", IdentityMapping::Trusted, 4),
    ];
    let [of_prefix, of_user, of_bucket] = scopes.map(|(path, identity, n)| {
        let scope = AccessScope {
            path: path.parse().unwrap(),
            identity,
            ..AccessScope::default()
        };
        fixture.session_of(&Credential::client(CredentialId([n; 16]), scope), n)
    });
    let ending = Op::Rmdir(v1::Rmdir {
        parent: old.0,
        name: "logs".into(),
        ends_rule: true,
        ..Default::default()
    });

    for (session, op) in [
        (of_user, ending),
        (of_prefix, remove_tree(old, "logs")),
        (of_prefix, remove_tree(app, "old")),
    ] {
        let path = "/bucket/app/old/logs".to_owned();
        let refusal = ApplyError::TreeContainsSubvolume { path };
        assert_eq!(fixture.run(session, op).err(), Some(refusal));
    }
    fixture.ok(of_bucket, remove_tree(app, "old"));
}

#[test]
fn rmdir_removes_all_subdirectories_and_rules_or_none() {
    let mut fixture = Fixture::new();
    fixture.must(Command::SetFeatureVersion(crate::RULE_SUBVOLUMES_VERSION));
    let session = fixture.session(1);
    let bucket = fixture.mkdir(session, ROOT, "bucket");
    create_for_rule(&mut fixture, bucket, bucket);
    let app = fixture.mkdir(session, bucket, "app");
    let logs = fixture.mkdir(session, app, "logs");
    let id = create_for_rule(&mut fixture, bucket, logs);
    change(&mut fixture, v1::LogSubvolume::new(id, Change::SetRule(5))).unwrap();
    let subdirectories = [(app, "logs"), (bucket, "app")].map(|(parent, name)| v1::Subdirectory {
        parent: parent.0,
        name: name.into(),
    });
    let removal = Op::Rmdir(v1::Rmdir {
        parent: ROOT.0,
        name: "bucket".into(),
        ends_rule: true,
        subdirectories: subdirectories.into(),
        ..Default::default()
    });

    fixture.publish(session, bucket, "new", &[1]);
    assert_eq!(fixture.code(session, removal.clone()), ErrorCode::NotEmpty);
    assert_eq!(fixture.names(app), ["logs"]);
    let subvolumes = fixture.state.namespace().subvolumes();
    assert!(subvolumes.policy_of(id).expiry.is_some());

    fixture.ok(session, unlink(bucket, "new"));
    fixture.ok(session, removal);
    assert!(fixture.names(ROOT).is_empty());
    assert_eq!(fixture.state.namespace().subvolumes().iter().count(), 0);
}

#[test]
fn conversion_waits_for_a_link_outside() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let [a, b] = ["a", "b"].map(|name| fixture.mkdir(s, ROOT, name));
    let file = fixture.publish(s, b, "f", &[1]).ino;
    fixture.ok(s, link(file, a, "f"));
    let inside = fixture.publish(s, b, "g", &[2]).ino;
    fixture.ok(s, link(inside, b, "h"));
    let id = mark(&mut fixture, b);
    let error = change(
        &mut fixture,
        v1::LogSubvolume::new(id, Change::Convert(v1::LogEmpty {})),
    )
    .unwrap_err();
    assert!(
        error
            .to_string()
            .contains("/b/f has a hard link outside of it, /a/f;"),
        "{error}"
    );
    for op in [link(file, b, "x"), rename((b, "f"), (b, "x"))] {
        assert_eq!(fixture.code(s, op), ErrorCode::CrossDevice);
    }
    let append = appending(FileCommit::new(file), &[stored(3, &[1, 2, 3])]);
    fixture.ok(s, commit(append));
    let result = change(&mut fixture, create_snapshot(id, "s", 1));
    assert!(matches!(
        result,
        Err(ApplyError::SubvolumeConverting { .. })
    ));
    fixture.ok(s, unlink(b, "f"));
    // The remaining entries take two steps.
    for _ in 0..2 {
        change(
            &mut fixture,
            v1::LogSubvolume::new(id, Change::Convert(v1::LogEmpty {})),
        )
        .unwrap();
    }
    assert!(
        !fixture
            .state
            .namespace()
            .subvolume(id)
            .unwrap()
            .is_converting()
    );

    let policy = SubvolumePolicy {
        replicas: Some(1),
        ..SubvolumePolicy::default()
    };
    change(
        &mut fixture,
        v1::LogSubvolume::new(id, Change::SetPolicy(policy.into())),
    )
    .unwrap();
    let state = &fixture.state;
    assert_eq!(
        state.namespace().getattr(file).unwrap().subvolume,
        SubvolumeId::NONE
    );
    let wanted = |n| {
        state
            .chunks()
            .redundancy_of(&state.chunks().get(chunk_id(n)).unwrap())
            .wanted
    };
    assert_eq!([1, 2, 3].map(wanted), [3, 1, 3]);
}

#[test]
fn new_file_gets_the_quota_of_the_files_that_it_supersedes() {
    let mut data = SubvolumeFixture::new();
    let id = data.id;
    let root = data.root;
    let first = data.publish("1", &[1]);
    let second = data.publish("2", &[2]);
    data.fixture.publish(data.session, ROOT, "outside", &[3, 4]);
    let usage = data.usage();
    let quota = Quota {
        bytes: Some(usage.bytes),
        inodes: Some(usage.inodes),
    };
    change(
        &mut data.fixture,
        v1::LogSubvolume::new(id, Change::SetQuota(quota.into())),
    )
    .unwrap();
    let whole = FileCommit {
        edits: vec![copy(first, 0, 0, 100), copy(second, 0, 100, 100)],
        ..data.fixture.new_file(data.session, root, "whole")
    };
    let complete = |parent, names: &[&str]| commit(superseding(whole.clone(), parent, names));

    for (op, code) in [
        (complete(root, &["1"]), ErrorCode::QuotaExceeded),
        (complete(ROOT, &["outside"]), ErrorCode::QuotaExceeded),
        (
            complete(root, &["1", "2", "3"]),
            ErrorCode::PreconditionFailed,
        ),
    ] {
        assert_eq!(data.code(op), code);
    }
    // A file with another name frees nothing.
    data.ok(link(second, root, "3"));
    assert_eq!(
        data.code(complete(root, &["1", "2"])),
        ErrorCode::QuotaExceeded
    );
    data.ok(unlink(root, "3"));
    assert_eq!(data.fixture.names(root), ["1", "2"]);

    data.ok(complete(root, &["1", "2"]));
    assert_eq!(data.fixture.names(root), ["whole"]);
    assert_eq!(data.fixture.content(whole.ino), [1, 2]);
    assert_eq!(data.usage().bytes, usage.bytes);
}

#[test]
fn quota_rejects_only_growth() {
    let mut data = SubvolumeFixture::new();
    let id = data.id;
    let quota = Quota {
        bytes: Some(200),
        inodes: Some(2),
    };
    change(
        &mut data.fixture,
        v1::LogSubvolume::new(id, Change::SetQuota(quota.into())),
    )
    .unwrap();
    let file = data.publish("f", &[1, 2]);
    let chunk = [stored(3, &[1, 2])];
    let mut hidden = data.fixture.new_file(data.session, data.root, "");
    hidden.create.as_mut().unwrap().link = NewLink::None;
    for op in [
        commit(editing(file, &chunk, &[write(199, 0, 0, 2)])),
        commit(editing(file, &[], &[copy(file, 0, 200, 1)])),
        commit(appending(hidden, &chunk)),
        mkdir(data.root, "d"),
    ] {
        assert_eq!(data.code(op), ErrorCode::QuotaExceeded);
    }
    assert_eq!(data.fixture.content(file), [1, 2]);
    data.ok(commit(editing(
        file,
        &chunk,
        &[write(0, 0, 0, 100), Edit::Extend { size: 1000 }],
    )));
    data.ok(link(file, data.root, "g"));
    assert_eq!(
        data.usage(),
        Usage {
            bytes: 200,
            inodes: 2
        }
    );
}

#[test]
fn file_is_written_to_the_trash_at_a_full_quota() {
    let mut data = SubvolumeFixture::new();
    let id = data.id;
    let quota = Quota {
        bytes: Some(100),
        inodes: None,
    };
    change(
        &mut data.fixture,
        v1::LogSubvolume::new(id, Change::SetQuota(quota.into())),
    )
    .unwrap();
    data.fixture.must(Command::SetTrashRetentionNs(1));
    let file = data.publish("f", &[1]);
    let mut saved = data.fixture.new_file(data.session, data.root, "g");
    saved.create.as_mut().unwrap().link = NewLink::Trash;
    for chunk in [2, 3] {
        data.ok(commit(appending(saved.clone(), &[stored(chunk, &[1, 2])])));
    }
    assert_eq!(data.fixture.content(saved.ino), [2, 3]);
    assert_eq!(data.usage().bytes, 100);

    // The link of a commit does not exempt a file that has a name.
    saved.ino = file;
    let op = commit(appending(saved, &[stored(4, &[1, 2])]));
    assert_eq!(data.code(op), ErrorCode::QuotaExceeded);
}

#[test]
#[ignore = "slow"]
fn byte_quota_bounds_the_metadata_of_named_and_removed_files() {
    let mut data = SubvolumeFixture::new();
    let id = data.id;
    let root = data.root;
    let quota = Quota {
        bytes: Some(1 << 20),
        inodes: None,
    };
    change(
        &mut data.fixture,
        v1::LogSubvolume::new(id, Change::SetQuota(quota.into())),
    )
    .unwrap();
    data.fixture.must(Command::SetTrashRetentionNs(1));
    let file = data.publish("f", &[1]);

    // Fills the limit with ever smaller trash entries.
    let mut count = 0;
    for (xattrs, bytes) in [(4, 65_536), (1, 16_000), (1, 1000), (0, 0)] {
        let error = loop {
            count += 1;
            assert!(count < 200, "the trash is not limited");
            let mut trashed = data
                .fixture
                .new_file(data.session, root, &count.to_string());
            let new = trashed.create.as_mut().unwrap();
            new.link = NewLink::Trash;
            new.xattrs = (0..xattrs)
                .map(|n| (format!("user.{n}").into_bytes(), vec![0; bytes]))
                .collect();
            if let Err(error) = data.fixture.run(data.session, commit(trashed)) {
                break error;
            }
        };
        assert!(matches!(error, ApplyError::MetadataLimitExceeded { .. }));
    }
    let used = data
        .fixture
        .state
        .namespace()
        .subvolume(id)
        .unwrap()
        .metadata_bytes;
    assert!((16 << 20..=(16 << 20) + (1 << 17)).contains(&used));

    let scatter: Vec<_> = (1..10).map(|n| copy(file, 0, 200 * n, 1)).collect();
    let growth = [
        mkdir(root, "d"),
        link(file, root, "g"),
        commit(editing(file, &[], &scatter)),
        commit(replacing(file, &[])),
        Op::SetXattr(v1::SetXattr {
            ino: file.0,
            name: "user.a".into(),
            value: vec![0; 256].into(),
            create: false,
            replace: false,
        }),
    ];
    for op in growth.clone() {
        assert_eq!(data.code(op), ErrorCode::QuotaExceeded);
    }
    data.ok(commit(editing(file, &[], &[Edit::Truncate { size: 1 }])));

    let ids: Vec<_> = data
        .fixture
        .state
        .namespace()
        .trash_in(id)
        .take(1)
        .collect();
    data.fixture.must(Command::DropTrash(ids.as_slice().into()));
    data.fixture.release();
    for op in growth {
        data.ok(op);
    }
}

#[test]
fn write_once_file_accepts_only_its_creator_until_it_is_sealed() {
    let mut data = SubvolumeFixture::new();
    data.set_policy(SubvolumePolicy {
        write_once: true,
        ..SubvolumePolicy::default()
    });
    let file = data.publish("f", &[1]);
    let truncate = |size| commit(editing(file, &[], &[Edit::Truncate { size }]));
    let seal = Op::Seal(v1::Seal {
        inodes: vec![file.0],
    });
    let other = data.fixture.session(2);
    assert_eq!(
        data.fixture.code(other, truncate(50)),
        ErrorCode::NotPermitted
    );
    data.fixture.ok(other, seal.clone());
    data.ok(truncate(50));
    data.ok(seal);
    assert_eq!(data.code(truncate(0)), ErrorCode::NotPermitted);
    assert_eq!(
        data.code(commit(replacing(file, &[]))),
        ErrorCode::NotPermitted
    );
    data.ok(unlink(data.root, "f"));
}

#[test]
fn policy_sets_replicas_and_trash_retention() {
    let mut data = SubvolumeFixture::new();
    data.set_policy(SubvolumePolicy {
        replicas: Some(1),
        trash_retention_ns: Some(7),
        ..SubvolumePolicy::default()
    });
    let file = data
        .fixture
        .publish_chunks(data.session, data.root, "f", &[stored(1, &[1])])
        .ino;
    let wanted = |fixture: &Fixture| {
        let state = &fixture.state;
        state
            .chunks()
            .redundancy_of(&state.chunks().get(chunk_id(1)).unwrap())
            .wanted
    };
    assert_eq!(wanted(&data.fixture), 1);
    let mut clone = data.fixture.new_file(data.session, ROOT, "clone");
    clone.edits.push(copy(file, 0, 0, 100));
    data.ok(commit(clone));
    assert_eq!(wanted(&data.fixture), 3);

    data.ok(unlink(data.root, "f"));
    data.ok(unlink(ROOT, "clone"));
    let queues = data.fixture.state.namespace().trash_queues().into_iter();
    let queues: Vec<_> = queues
        .map(|(retention_ns, queue)| (retention_ns, queue.count()))
        .collect();
    assert_eq!(queues, [(7, 1)]);
}

#[test]
fn removed_tree_is_frozen_and_restored_as_a_whole() {
    let mut data = SubvolumeFixture::new();
    data.fixture.must(Command::SetTrashRetentionNs(1));
    let top = data.fixture.mkdir(data.session, data.root, "top");
    let sub = data.fixture.mkdir(data.session, top, "sub");
    let file = data.fixture.publish(data.session, sub, "f", &[1]).ino;
    assert_eq!(
        data.code(remove_tree(ROOT, "data")),
        ErrorCode::NotPermitted
    );
    data.ok(remove_tree(data.root, "top"));
    assert_eq!(data.code(mkdir(sub, "d")), ErrorCode::NotFound);
    assert_eq!(
        data.code(rename((sub, "f"), (data.root, "f"))),
        ErrorCode::NotFound
    );
    data.ok(Op::Restore(v1::Restore {
        id: top.0,
        parent: data.root.0,
        name: "back".into(),
        is_relocation: false,
    }));
    assert_eq!(
        &*data.fixture.state.namespace().path_of(file).unwrap(),
        b"/data/back/sub/f"
    );
}

#[test]
fn snapshot_taken_after_the_removal_of_a_tree_does_not_keep_its_data() {
    let mut data = SubvolumeFixture::new();
    let top = data.fixture.mkdir(data.session, data.root, "top");
    let sub = data.fixture.mkdir(data.session, top, "sub");
    for n in 1..=10 {
        data.fixture
            .publish(data.session, sub, &n.to_string(), &[n]);
    }
    data.ok(remove_tree(data.root, "top"));
    data.snapshot("s");
    while data.fixture.state.namespace().garbage().next().is_some() {
        data.fixture.release();
    }
    assert_eq!(data.fixture.state.chunks().records_after(None).count(), 0);
    assert_eq!(
        data.usage(),
        Usage {
            bytes: 0,
            inodes: 1
        }
    );
}

#[test]
fn policy_does_not_lower_the_replicas_of_clones_outside() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let scratch = fixture.mkdir(s, ROOT, "scratch");
    let clone = |fixture: &mut Fixture, source, parent, name| {
        let mut file = fixture.new_file(s, parent, name);
        file.edits.push(copy(source, 0, 0, 100));
        fixture.ok(s, commit(file));
    };
    let outside = fixture.publish(s, ROOT, "outside", &[1]).ino;
    clone(&mut fixture, outside, scratch, "cloned-in");
    let inside = fixture.publish(s, scratch, "inside", &[2, 3, 3]).ino;
    let id = mark(&mut fixture, scratch);
    change(
        &mut fixture,
        v1::LogSubvolume::new(id, Change::Convert(v1::LogEmpty {})),
    )
    .unwrap();
    clone(&mut fixture, inside, ROOT, "cloned-out");
    for (replicas, expected) in [(1, [3, 3, 1]), (4, [4, 4, 4])] {
        let policy = SubvolumePolicy {
            replicas: Some(replicas),
            ..SubvolumePolicy::default()
        };
        change(
            &mut fixture,
            v1::LogSubvolume::new(id, Change::SetPolicy(policy.into())),
        )
        .unwrap();
        let state = &fixture.state;
        let wanted = [1, 2, 3].map(|n| {
            state
                .chunks()
                .redundancy_of(&state.chunks().get(chunk_id(n)).unwrap())
                .wanted
        });
        assert_eq!(wanted, expected);
    }
}
