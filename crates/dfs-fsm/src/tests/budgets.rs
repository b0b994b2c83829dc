//! No command exceeds the work budget, and work on large files proceeds in steps with the same
//! result.

use std::sync::{Arc, atomic::Ordering};

use dfs_proto::v1::{self, log_subvolume::Change, mutate_request::Op};
use dfs_types::commit::CommitPrecondition;
use dfs_types::{
    CredentialId, ErrorCode, InodeId, SessionId, SubvolumeId,
    commit::{Edit, FileCommit, NewLink, SUPERSEDED_FILES_MAX},
    credential::{AccessScope, Credential},
};
use proptest::prelude::*;

use super::{commits::CountingStore, fixture::*};
use crate::{
    ApplyError, ApplyResult, COMMIT_FILES_MAX, ChunkUsage, Command, CommandBatch, CommandReply,
    FileExtent, MetaState,
};

/// The work budget in these tests.
const RECORDS_MAX: u64 = 800;
const NAMES: [&str; 2] = ["a", "b"];

/// A cluster with the subvolume `/v`.
struct BudgetFixture {
    fixture: Fixture,
    session: SessionId,
    dir: InodeId,
    subvolume: SubvolumeId,
    last_chunk: u8,
}

impl BudgetFixture {
    /// With the default limits, which these tests never reach.
    fn unlimited() -> Self {
        let mut fixture = Fixture::new();
        let session = fixture.session(1);
        let dir = fixture.mkdir(session, ROOT, "v");
        fixture.must(Command::SetTrashRetentionNs(1));
        fixture.must(Command::Subvolume(v1::LogSubvolume::new(
            SubvolumeId::NONE,
            Change::Create(dir.0),
        )));
        let subvolume = fixture.state.namespace().subvolume_of(dir).unwrap().id;
        Self {
            fixture,
            session,
            dir,
            subvolume,
            last_chunk: 0,
        }
    }

    /// With steps of about ten extents.
    fn limited() -> Self {
        let mut this = Self::unlimited();
        let limits = this.fixture.state.core_mut().limits_mut();
        limits.command_records = RECORDS_MAX;
        limits.step_records = 200;
        this
    }

    /// Adds `count` separate extents of a new chunk from `offset` on.
    fn scattering(&mut self, mut file: FileCommit, offset: u64, count: u64) -> FileCommit {
        self.last_chunk += 1;
        file.chunks.push(stored(self.last_chunk, &[1, 2, 3]));
        let writes = (0..count).map(|n| write(offset + 4 * n, 0, 0, 3));
        file.edits.extend(writes);
        file
    }

    /// Gives `file` 400 extents of 16 chunks, which is more than one command can touch.
    fn fill(&mut self, file: FileCommit) -> InodeId {
        let ino = file.ino;
        self.fixture.ok(self.session, commit(file));
        for offset in (0..1600).step_by(100) {
            let file = self.scattering(FileCommit::new(ino), offset, 25);
            self.fixture.ok(self.session, commit(file));
        }
        ino
    }

    fn large_file(&mut self, parent: InodeId, name: &str) -> InodeId {
        let file = self.fixture.new_file(self.session, parent, name);
        self.fill(file)
    }

    fn unnamed_file(&mut self, parent: InodeId) -> FileCommit {
        let mut file = self.fixture.new_file(self.session, parent, "");
        file.create.as_mut().unwrap().link = NewLink::None;
        file
    }

    /// Returns an empty commit of a file, which creates the file if necessary.
    fn open(&mut self, name: &str) -> FileCommit {
        match self.fixture.look(self.dir, name) {
            Ok(attr) => FileCommit::new(attr.ino),
            Err(_) => self.fixture.new_file(self.session, self.dir, name),
        }
    }

    /// Runs an operation, which must succeed within the budget.
    fn ok(&mut self, op: Op) {
        self.measure(|this| this.fixture.run(this.session, op))
            .unwrap();
    }

    fn must(&mut self, command: Command) {
        self.measure(|this| this.fixture.apply(command)).unwrap();
    }

    /// Checks the work of the one command that `run` applies. It repeats the command on a node that
    /// has just written a checkpoint, and counts at the store instead of trusting the meter.
    fn measure(&mut self, run: impl FnOnce(&mut Self) -> ApplyResult) -> ApplyResult {
        let mut store = CountingStore::default();
        for (table, key, value) in self.fixture.state.records() {
            store.store.insert(table, &key, &value);
        }
        let store = Arc::new(store);
        let mut replica = MetaState::open(store.clone()).unwrap();
        *replica.core_mut().limits_mut() = self.fixture.state.core().limits();
        store.reads.store(0, Ordering::Relaxed);

        let result = run(self);
        let batch = self.fixture.batches.last().unwrap();
        replica.apply(batch);
        let reads = store.reads.load(Ordering::Relaxed) as u64;
        let writes = replica.core().tables().overlay().len() as u64;
        // Scans prefetch up to four times what they return.
        assert!(reads <= 4 * RECORDS_MAX, "{reads} reads in {batch:?}");
        assert!(writes <= RECORDS_MAX, "{writes} writes in {batch:?}");
        assert!(replica == self.fixture.state, "diverged in {batch:?}");
        result
    }

    /// Runs all background work, and releases all garbage.
    fn settle(&mut self) {
        while self.fixture.state.chunks().has_outdated_references() {
            self.must(Command::UpdateReferences(v1::LogEmpty {}));
        }
        while self.fixture.state.namespace().garbage().next().is_some() {
            self.must(self.release());
        }
    }

    fn release(&self) -> Command {
        let inodes: Vec<_> = self
            .fixture
            .state
            .namespace()
            .garbage()
            .map(|(_, ino)| ino)
            .collect();
        Command::ReleaseInodes(inodes.as_slice().into())
    }

    fn newest_trash(&self) -> InodeId {
        let newest = self.fixture.state.namespace().trash_by_age().last();
        newest.map_or(InodeId(9999), |(_, id)| id)
    }

    /// The sizes and extents of the files, their versions in snapshots, and the trash.
    fn visible_content(&self) -> Vec<(u64, Vec<FileExtent>)> {
        let state = &self.fixture.state;
        let snapshots = state.namespace().snapshots(self.subvolume);
        let dirs = snapshots.map(|snapshot| self.dir.in_snapshot(snapshot.id));
        let named = dirs
            .chain([self.dir])
            .flat_map(|dir| NAMES.map(|name| self.fixture.look(dir, name)));
        let trash = state
            .namespace()
            .trash_by_age()
            .map(|(_, id)| state.namespace().getattr(id));
        let files = named.chain(trash).flatten();
        files
            .map(|attr| (attr.size, self.fixture.extents(attr.ino)))
            .collect()
    }

    /// Applies the preparations of a random step, and returns its command.
    fn prepare(&mut self, (kind, file, a, b): RandomStep) -> Action {
        let name = NAMES[file];
        let edit = match kind {
            0..5 => {
                let file = self.open(name);
                return Action::Run(commit(self.scattering(file, a, b % 40)));
            }
            5 => {
                let file = FileCommit {
                    replace: true,
                    ..self.open(name)
                };
                return Action::Run(commit(self.scattering(file, a, b % 20)));
            }
            6 => {
                let staged = self.unnamed_file(self.dir);
                let staged = self.scattering(staged, a, b % 30);
                let staged = self.fixture.attr(self.session, commit(staged)).ino;
                let file = FileCommit {
                    replace: a.is_multiple_of(2),
                    ..moving(staged, self.open(name))
                };
                return Action::Run(commit(file));
            }
            7 => {
                let mut file = self.open(name);
                file.edits = vec![Edit::Truncate { size: 1 }, Edit::Extend { size: u64::MAX }];
                let files = vec![file; b as usize];
                return Action::Run(commit_all(&files));
            }
            8 | 9 => return Action::Run(unlink(self.dir, name)),
            10 | 11 => {
                return Action::Run(Op::Restore(v1::Restore {
                    id: self.newest_trash().0,
                    parent: self.dir.0,
                    name: name.to_owned().into(),
                    is_relocation: false,
                }));
            }
            12 => {
                let ids = vec![self.newest_trash()];
                return Action::Apply(Command::DropTrash(ids.as_slice().into()));
            }
            13 => return Action::Apply(self.release()),
            14 => return Action::Apply(Command::UpdateReferences(v1::LogEmpty {})),
            15 => {
                return Action::Apply(Command::Subvolume(v1::LogSubvolume::new(
                    self.subvolume,
                    Change::CreateSnapshot(v1::LogSnapshot {
                        name: (a % 3).to_string(),
                        period: v1::SnapshotPeriod::Unspecified.into(),
                        token: 1,
                    }),
                )));
            }
            16 => {
                let oldest = self
                    .fixture
                    .state
                    .namespace()
                    .snapshots(self.subvolume)
                    .next();
                let change = oldest.map_or(
                    v1::LogSubvolume::new(SubvolumeId::NONE, Change::Reclaim(v1::LogEmpty {})),
                    |oldest| {
                        let snapshot = oldest.id;
                        v1::LogSubvolume::new(SubvolumeId::NONE, Change::DeleteSnapshot(snapshot.0))
                    },
                );
                return Action::Apply(Command::Subvolume(change));
            }
            17 => Edit::Truncate { size: 0 },
            18 => Edit::Truncate { size: a },
            19 => Edit::PunchHole {
                offset: a,
                length: b,
            },
            _ => copy(self.open(NAMES[b as usize % 2]).ino, 0, a, b),
        };
        let mut file = self.open(name);
        file.edits.push(edit);
        Action::Run(commit(file))
    }

    fn perform(&mut self, action: Action) -> ApplyResult {
        match action {
            Action::Run(op) => self.fixture.run(self.session, op),
            Action::Apply(command) => self.fixture.apply(command),
        }
    }
}

/// The kind of a step, the index of a name, and two numbers.
type RandomStep = (u8, usize, u64, u64);

enum Action {
    Run(Op),
    Apply(Command),
}

fn moving(staged: InodeId, file: FileCommit) -> FileCommit {
    FileCommit {
        replace: true,
        move_from: Some(staged),
        ..file
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow"]
    fn random_commands_stay_within_the_budget_and_steps_change_no_result(
        steps in prop::collection::vec((0..23_u8, 0..2_usize, 0..600_u64, 1..600_u64), 1..60),
    ) {
        let mut limited = BudgetFixture::limited();
        let mut reference = BudgetFixture::unlimited();
        for step in steps {
            let action = limited.prepare(step);
            let result = limited.measure(|limited| limited.perform(action));
            let action = reference.prepare(step);
            if result != Err(ApplyError::WorkBudgetExceeded) {
                prop_assert_eq!(result.is_ok(), reference.perform(action).is_ok());
            }
            prop_assert_eq!(limited.visible_content(), reference.visible_content());
        }
        let mut chunks = Vec::new();
        for mut cluster in [limited, reference] {
            while let Some((_, id)) = cluster.fixture.state.namespace().trash_by_age().next() {
                cluster.fixture.must(Command::DropTrash([id].as_slice().into()));
            }
            let snapshots = cluster.fixture.state.namespace().snapshots(cluster.subvolume);
            for snapshot in snapshots.map(|snapshot| snapshot.id).collect::<Vec<_>>() {
                let change = v1::LogSubvolume::new(SubvolumeId::NONE, Change::DeleteSnapshot(snapshot.0));
                cluster.fixture.must(Command::Subvolume(change));
            }
            cluster.fixture.reclaim();
            cluster.fixture.update_references();
            while cluster.fixture.state.namespace().garbage().next().is_some() {
                cluster.fixture.release();
            }
            chunks.push(cluster.fixture.state.chunks().records_after(None).collect::<Vec<_>>());
        }
        prop_assert_eq!(&chunks[0], &chunks[1]);
    }
}

#[test]
fn large_file_is_unlinked_restored_and_released_in_steps() {
    let mut cluster = BudgetFixture::limited();
    let dir = cluster.dir;
    let id = cluster.large_file(dir, "a");
    cluster.ok(unlink(dir, "a"));
    cluster.settle();
    assert_eq!(cluster.fixture.state.counters().trash_chunks, 16);
    cluster.ok(Op::Restore(v1::Restore {
        id: id.0,
        parent: dir.0,
        name: "b".into(),
        is_relocation: false,
    }));
    cluster.ok(unlink(dir, "b"));
    cluster.must(Command::DropTrash([id].as_slice().into()));
    cluster.settle();
    assert_eq!(
        cluster.fixture.state.chunks().records_after(None).count(),
        0
    );
}

#[test]
fn large_file_is_replaced_and_emptied_by_one_command() {
    let mut cluster = BudgetFixture::limited();
    let ino = cluster.large_file(cluster.dir, "a");
    let old = cluster.fixture.extents(ino);
    let staged = cluster.unnamed_file(cluster.dir);
    let staged = cluster.fill(staged);
    let new = cluster.fixture.extents(staged);

    cluster.ok(commit(moving(staged, FileCommit::new(ino))));
    assert_eq!(cluster.fixture.extents(ino), new);
    assert_eq!(cluster.fixture.extents(staged), []);
    assert_eq!(cluster.fixture.extents(cluster.newest_trash()), old);

    cluster.ok(commit(editing(ino, &[], &[Edit::Truncate { size: 0 }])));
    cluster.settle();
    let chunks = cluster.fixture.state.chunks().records_after(None);
    let usage: Vec<_> = chunks.map(|(_, chunk)| chunk.usage()).collect();
    assert_eq!(usage, [ChunkUsage::Trash; 16]);
}

#[test]
fn staged_change_in_place_requires_its_base_and_leaves_no_trash() {
    let mut cluster = BudgetFixture::limited();
    let ino = cluster.large_file(cluster.dir, "a");
    let base = cluster
        .fixture
        .state
        .namespace()
        .getattr(ino)
        .unwrap()
        .data_version;
    let staged = cluster.unnamed_file(cluster.dir);
    let staged = cluster.fill(staged);
    let new = cluster.fixture.extents(staged);
    let based_on = |data_version| {
        commit(FileCommit {
            move_from: Some(staged),
            precondition: Some(CommitPrecondition::DataVersion(data_version)),
            ..FileCommit::new(ino)
        })
    };

    let code = cluster.fixture.code(cluster.session, based_on(base - 1));
    assert_eq!(code, ErrorCode::PreconditionFailed);
    let attr = cluster.fixture.attr(cluster.session, based_on(base));
    assert_eq!(attr.data_version, base + 1);
    assert_eq!(cluster.fixture.extents(ino), new);
    assert_eq!(cluster.fixture.state.namespace().trash_by_age().count(), 0);
    cluster.settle();
    assert_eq!(
        cluster.fixture.state.chunks().records_after(None).count(),
        16
    );
}

#[test]
fn large_file_joins_a_subvolume_in_steps() {
    let mut cluster = BudgetFixture::limited();
    let root = cluster.fixture.mkdir(cluster.session, ROOT, "other");
    cluster.large_file(root, "f");
    cluster.must(Command::Subvolume(v1::LogSubvolume::new(
        SubvolumeId::NONE,
        Change::Create(root.0),
    )));
    cluster.settle();
    let mut chunks = cluster.fixture.state.chunks().records_after(None);
    assert!(chunks.all(|(_, chunk)| chunk.subvolume != SubvolumeId::NONE));
}

#[test]
fn only_own_unnamed_content_of_the_same_subvolume_can_be_moved() {
    let mut cluster = BudgetFixture::limited();
    let session = cluster.session;
    let [target, named] = NAMES.map(|name| {
        cluster
            .fixture
            .publish(session, cluster.dir, name, &[1])
            .ino
    });
    let [own, outside] = [cluster.dir, ROOT].map(|parent| {
        let file = cluster.unnamed_file(parent);
        cluster.fixture.attr(session, commit(file)).ino
    });
    let stranger = Credential::client(CredentialId([7; 16]), AccessScope::default());
    let stranger = cluster.fixture.session_of(&stranger, 2);
    let empty = FileCommit::new(target);
    let extending = editing(target, &[], &[Edit::Extend { size: 1 }]);
    for (session, file) in [
        (session, moving(named, empty.clone())),
        (session, moving(outside, empty.clone())),
        (session, moving(own, extending)),
        (session, moving(own, FileCommit::new(own))),
        (stranger, moving(own, empty)),
    ] {
        let code = cluster.fixture.code(session, commit(file));
        assert_eq!(code, ErrorCode::InvalidArgument);
    }
}

#[test]
fn aborted_command_affects_only_its_own_credential() {
    let mut cluster = BudgetFixture::limited();
    let ino = cluster.large_file(cluster.dir, "a");
    let other = Credential::client(CredentialId([7; 16]), AccessScope::default());
    let other = cluster.fixture.session_of(&other, 2);
    let mutate = |session: SessionId, seq, op| {
        Command::Mutate(v1::MutateRequest {
            session_id: session.0,
            seq,
            acked: 0,
            op: Some(op),
        })
    };
    // Each file would be rolled back by itself.
    let failing = editing(
        ino,
        &[],
        &[
            Edit::Truncate { size: 3900 },
            Edit::Extend { size: u64::MAX },
        ],
    );
    let files = vec![failing; 4096];
    let batch = CommandBatch {
        now_ns: 1_000_000,
        commands: vec![
            mutate(other, 1, mkdir(ROOT, "before")),
            mutate(cluster.session, 1000, commit_all(&files)),
            mutate(cluster.session, 1001, mkdir(ROOT, "refused")),
            mutate(other, 2, mkdir(ROOT, "after")),
        ],
    };
    let state = &mut cluster.fixture.state;
    let mut invalidations = 0;
    let outcomes = state.apply_with_changes(&batch, |_, _| invalidations += 1);
    assert!(matches!(
        outcomes[..],
        [
            Ok(CommandReply::Mutated { .. }),
            Err(ApplyError::WorkBudgetExceeded),
            Err(ApplyError::CredentialBusy),
            Ok(CommandReply::Mutated { .. }),
        ]
    ));
    // A name and a directory for each mkdir.
    assert_eq!(invalidations, 4);
    let session = state.cluster().session(cluster.session).unwrap();
    assert!(session.has_outcome(1000) && !session.has_outcome(1001));
    assert_eq!(state.namespace().extent_count(ino), 400);
    assert_eq!(cluster.fixture.names(ROOT), ["after", "before", "v"]);
}

#[test]
#[ignore = "slow"]
fn largest_number_of_superseded_files_fits_into_the_budget() {
    let mut this = BudgetFixture::unlimited();
    let session = this.session;
    let area = this.fixture.mkdir(session, this.dir, "area");
    let dir = this.fixture.mkdir(session, area, "parts");
    let names: Vec<_> = (0..SUPERSEDED_FILES_MAX).map(|n| n.to_string()).collect();
    for names in names.chunks(COMMIT_FILES_MAX) {
        let first = this.fixture.lease(session, names.len() as u32);
        let files: Vec<_> = (first.0..)
            .zip(names)
            .map(|(ino, name)| creating(InodeId(ino), dir, name))
            .collect();
        this.fixture.ok(session, commit_all(&files));
    }
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    let whole = this.open("whole");
    this.fixture
        .ok(session, commit(superseding(whole, dir, &names)));
    assert!(this.fixture.names(dir).is_empty());
}
