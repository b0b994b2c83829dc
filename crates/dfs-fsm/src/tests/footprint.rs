//! Applies random operations, and compares what each has changed with its footprint.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::{
    convert::{kind_to_wire, set_attr_to_wire},
    footprint::{Footprint, InodeUse},
    v1::{self, mutate_request::Op},
};
use dfs_types::{
    FileKind, InodeId, SessionId, SetAttr,
    commit::{Edit, FileCommit, NewLink},
    subvolume::Usage,
};
use proptest::{
    prelude::*,
    test_runner::{RngAlgorithm, TestRng},
};

use super::fixture::*;
use crate::{
    Command, CommandReply, Invalidation, MetaState, apply::run_operation, query::inode,
    records::Inode,
};

/// The random choices of one operation. Their meaning depends on what exists when it is made.
type Choices = [u8; 8];

/// One mutation. The first choices select its kind, and the others describe its further parts.
type Step = [Choices; 5];

type Name = (InodeId, Vec<u8>);

/// Few, so that operations collide.
const NAMES: [&str; 3] = ["a", "b", "c"];

/// All inodes and names of a state.
struct Namespace {
    inodes: BTreeMap<InodeId, Inode>,
    entries: BTreeMap<Name, InodeId>,
}

impl Namespace {
    fn of(state: &MetaState) -> Self {
        let inodes: BTreeMap<_, _> = inode::after(state.core(), None).collect();
        let names = inodes
            .keys()
            .flat_map(|dir| NAMES.map(|name| (*dir, name.as_bytes())));
        let entries = names
            .filter_map(|(dir, name)| {
                Some(((dir, name.to_vec()), state.namespace().entry(dir, name)?))
            })
            .collect();
        Self { inodes, entries }
    }

    fn usage(&self) -> Usage {
        let usages = || self.inodes.values().map(Inode::usage);
        Usage {
            bytes: usages().map(|usage| usage.bytes).sum(),
            inodes: usages().map(|usage| usage.inodes).sum(),
        }
    }

    /// Picks an inode for which `filter` holds, or the root.
    fn inode(&self, choice: u8, filter: impl Fn(&Inode) -> bool) -> InodeId {
        let found: Vec<_> = self
            .inodes
            .iter()
            .filter(|(_, inode)| filter(inode))
            .collect();
        let picked = found.get(usize::from(choice) % found.len().max(1));
        picked.map_or(ROOT, |(ino, _)| **ino)
    }

    fn file(&self, choice: u8) -> InodeId {
        self.inode(choice, |inode| inode.content().is_some())
    }

    /// Picks a name that may or may not exist.
    fn name(&self, choice: u8) -> (InodeId, &'static str) {
        let dir = self.inode(choice / 3, |inode| inode.is_directory() && inode.nlink > 0);
        (dir, NAMES[usize::from(choice % 3)])
    }

    /// Picks a name that exists, if there is one.
    fn entry(&self, choice: u8) -> (InodeId, &'static str) {
        let mut names = self.entries.keys();
        let found = names.nth(usize::from(choice) % self.entries.len().max(1));
        found.map_or((ROOT, NAMES[0]), |(dir, name)| {
            let name = NAMES.into_iter().find(|known| known.as_bytes() == name);
            (*dir, name.expect("one of ours"))
        })
    }
}

/// What a footprint promises about a mutation in one state.
struct Bounds {
    names: BTreeSet<Name>,
    directories: BTreeSet<InodeId>,
    numbered: BTreeSet<InodeId>,
    relinked: BTreeSet<InodeId>,
    hidden: BTreeSet<InodeId>,
    claims: BTreeSet<InodeId>,
    growth: Usage,
}

impl Bounds {
    fn of(op: &Op, state: &MetaState) -> Self {
        let footprint = Footprint::of(op);
        let names = footprint.changed_names().into_iter();
        let relinked = footprint.relinked_inodes(|dir, name| state.namespace().entry(dir, name));
        let hidden = footprint
            .inodes()
            .iter()
            .filter(|(_, usage)| *usage == InodeUse::Hidden);
        Self {
            names: names.map(|name| (name.dir, name.name.to_vec())).collect(),
            directories: footprint.changed_directories().into_iter().collect(),
            numbered: footprint.changed_inodes().collect(),
            relinked: relinked.into_iter().collect(),
            hidden: hidden.map(|(ino, _)| *ino).collect(),
            claims: footprint.claims().clone(),
            growth: footprint.growth(),
        }
    }

    fn has_inode(&self, ino: InodeId) -> bool {
        [&self.directories, &self.numbered, &self.relinked]
            .iter()
            .any(|set| set.contains(&ino))
    }

    /// Describes the first change that exceeds the bounds. The state machine allocates inode
    /// numbers from `first_allocated` on.
    fn check(
        &self,
        (before, after): (&Namespace, &Namespace),
        invalidations: &[Invalidation],
        first_allocated: InodeId,
    ) -> Result<(), String> {
        for name in before.entries.keys().chain(after.entries.keys()) {
            if before.entries.get(name) != after.entries.get(name) && !self.names.contains(name) {
                return Err(format!("the name {name:?} has changed"));
            }
        }
        for &ino in before.inodes.keys().chain(after.inodes.keys()) {
            let is_covered = match (before.inodes.get(&ino), after.inodes.get(&ino)) {
                _ if self.has_inode(ino) || self.hidden.contains(&ino) => true,
                (Some(old), Some(new)) if old == new => true,
                // The claim on a directory also covers the files in it.
                (Some(old), Some(new)) => {
                    let mut entries = before.entries.iter();
                    let has_new_writer_only = *new
                        == Inode {
                            writer: new.writer.clone(),
                            ..old.clone()
                        };
                    has_new_writer_only
                        && (self.claims.contains(&ino)
                            || entries.any(|((dir, _), file)| *dir == ino && self.has_inode(*file)))
                }
                (None, _) => ino >= first_allocated,
                (Some(_), None) => false,
            };
            if !is_covered {
                return Err(format!("inode {ino} has changed"));
            }
        }
        // These also reveal what a later part of the mutation has undone.
        for invalidation in invalidations {
            let is_covered = match invalidation {
                Invalidation::Entry { parent, name } => {
                    self.names.contains(&(*parent, name.to_vec()))
                }
                Invalidation::Inode { ino, .. } => self.has_inode(*ino) || *ino >= first_allocated,
                Invalidation::Directory { .. } | Invalidation::Subvolume { .. } => false,
            };
            if !is_covered {
                return Err(format!("{invalidation:?} was not announced"));
            }
        }
        let old = before.usage();
        let new = after.usage();
        if new.bytes.saturating_sub(old.bytes) > self.growth.bytes
            || new.inodes.saturating_sub(old.inodes) > self.growth.inodes
        {
            return Err(format!("the usage has grown from {old:?} to {new:?}"));
        }
        Ok(())
    }
}

struct History {
    fixture: Fixture,
    /// Makes most changes, so that it usually has the claims that its batches need.
    writer: SessionId,
    other: SessionId,
    /// The last inode number that an operation has used, of those that the writer has leased.
    last_leased: u64,
}

impl History {
    fn new() -> Self {
        let mut fixture = Fixture::new();
        fixture.must(Command::SetTrashRetentionNs(1 << 60));
        let writer = fixture.session(1);
        Self {
            other: fixture.session(2),
            last_leased: fixture.lease(writer, 1000).0,
            fixture,
            writer,
        }
    }

    fn unused_inode(&mut self) -> InodeId {
        self.last_leased += 1;
        InodeId(self.last_leased)
    }

    fn file_commit(&mut self, namespace: &Namespace, choices: &Choices) -> FileCommit {
        let (parent, name) = namespace.name(choices[2]);
        let mut file = creating(self.unused_inode(), parent, name);
        let new = file.create.as_mut().expect("creates a file");
        match choices[1] % 12 {
            0 => new.link = NewLink::None,
            1 => (new.link, new.name) = (NewLink::None, Vec::new()),
            2 => new.link = NewLink::Trash,
            3 => new.link = NewLink::Exclusive,
            4 | 5 => new.link = NewLink::Replacing { umask: 0 },
            6 | 7 => {
                let (dir, name) = namespace.entry(choices[3]);
                file = superseding(file, dir, &[name]);
            }
            8 | 9 => file = FileCommit::new(namespace.file(choices[3])),
            _ => {}
        }
        file.replace = choices[4].is_multiple_of(4);
        let chunks = [stored(choices[5] % 4 + 1, &[1, 2, 3])];
        let offset = u64::from(choices[6]);
        match choices[7] % 8 {
            0 | 1 => {
                let is_staged = |inode: &Inode| inode.nlink == 0 && inode.content().is_some();
                file.move_from = Some(namespace.inode(choices[6], is_staged));
            }
            2 => file
                .edits
                .push(copy(namespace.file(choices[6]), 0, offset, 150)),
            3 => file.edits.push(Edit::Truncate { size: offset }),
            4 => {
                file.chunks = chunks.into();
                file.edits.push(write(offset, 0, 0, CHUNK_SIZE));
            }
            _ => file = appending(file, &chunks),
        }
        file
    }

    /// Returns an operation that a client can log.
    fn loggable(namespace: &Namespace, choices: &Choices) -> Op {
        let (parent, name) = namespace.name(choices[2]);
        let existing = namespace.entry(choices[3]);
        match choices[1] % 14 {
            0..3 => mkdir(parent, name),
            3 => Op::Symlink(v1::Symlink {
                parent: parent.0,
                name: name.into(),
                target: "target".into(),
                ..Default::default()
            }),
            4..7 => link(namespace.file(choices[3]), parent, name),
            7 => unlink(existing.0, existing.1),
            8 => rmdir(existing.0, existing.1),
            9 => rename(existing, namespace.entry(choices[4])),
            10 | 11 => rename_with(existing, (parent, name), choices[4] < 64, false),
            12 => rename_with(existing, namespace.entry(choices[4]), false, true),
            _ => {
                let attrs = SetAttr {
                    mode: Some(choices[4].into()),
                    ..SetAttr::default()
                };
                Op::SetAttr(set_attr_to_wire(
                    namespace.inode(choices[3], |_| true),
                    &attrs,
                ))
            }
        }
    }

    /// Returns a batch in which each change builds on the earlier ones.
    fn batch(&mut self, parts: &[Choices]) -> Op {
        let mut state = self.fixture.state.clone();
        let id = self.unused_inode().0;
        let mut batch = v1::Batch {
            id,
            writer: self.writer.0,
            ..Default::default()
        };
        for choices in parts {
            let namespace = Namespace::of(&state);
            let mut change = v1::LoggedChange::default();
            let mut files = Vec::new();
            let op = if choices[0] % 3 == 0 {
                let file = self.file_commit(&namespace, choices);
                files.push((&file).into());
                commit(file)
            } else {
                let op = Self::loggable(&namespace, choices);
                if matches!(op, Op::Mkdir(_) | Op::Symlink(_)) {
                    change.new_ino = self.unused_inode().0;
                }
                change.request = Some(v1::MutateRequest {
                    op: Some(op.clone()),
                    ..Default::default()
                });
                op
            };
            let bounds = Bounds::of(&op, &state);
            let inodes = namespace
                .inodes
                .keys()
                .filter(|ino| bounds.has_inode(**ino));
            let dirs: BTreeSet<_> = inodes
                .filter_map(|ino| state.namespace().covering_directory(*ino))
                .collect();
            let claims = dirs.into_iter().filter_map(|dir| {
                Some(v1::ClaimedDirectory {
                    ino: dir.0,
                    epoch: state.namespace().claim(dir)?.epoch,
                })
            });
            change.directories = claims.take(4).collect();
            let trial = Op::Batch(v1::Batch {
                id: self.unused_inode().0,
                writer: self.writer.0,
                changes: vec![change.clone()],
                files: files.clone(),
            });
            let mut changed = state.clone();
            let reply = run_operation(changed.core_mut(), self.fixture.now_ns, self.writer, &trial);
            let has_failed = !matches!(reply, Ok(CommandReply::BatchApplied { error: None, .. }));
            // A failure ends the batch, so most changes that would fail are left out.
            if !has_failed || choices[0] > 240 {
                state = changed;
                batch.changes.push(change);
                batch.files.extend(files);
            }
        }
        Op::Batch(batch)
    }

    fn operation(&mut self, namespace: &Namespace, [choices, parts @ ..]: &Step) -> Op {
        let (parent, name) = namespace.name(choices[2]);
        let ino = namespace.inode(choices[3], |_| true).0;
        let xattr = "user.name".into();
        match choices[0] % 25 {
            0..8 => Self::loggable(namespace, choices),
            8..13 => {
                let parts = parts.iter().take(usize::from(choices[1] % 3) + 1);
                let files: Vec<_> = parts
                    .map(|part| self.file_commit(namespace, part))
                    .collect();
                commit_all(&files)
            }
            13..17 => self.batch(parts),
            17 => Op::Mknod(v1::Mknod {
                parent: parent.0,
                name: name.into(),
                kind: kind_to_wire(FileKind::File).into(),
                ..Default::default()
            }),
            18 => {
                let (parent, name) = namespace.entry(choices[3]);
                Op::RemoveTree(v1::RemoveTree {
                    parent: parent.0,
                    name: name.into(),
                })
            }
            19 | 20 => Op::Restore(v1::Restore {
                id: namespace.inode(choices[3], |inode| inode.nlink == 0).0,
                parent: parent.0,
                name: name.into(),
                is_relocation: false,
            }),
            21 => Op::SetXattr(v1::SetXattr {
                ino,
                name: xattr,
                ..Default::default()
            }),
            22 => {
                let ino = namespace
                    .inode(choices[3], |inode| !inode.xattrs.is_empty())
                    .0;
                Op::RemoveXattr(v1::RemoveXattr { ino, name: xattr })
            }
            23 => {
                let (parent, name) = namespace.entry(choices[3]);
                let dir = namespace.entries.get(&(parent, name.into()));
                let children = namespace.entries.keys().filter(|key| Some(&key.0) == dir);
                let subdirectories = children.map(|(dir, name)| v1::Subdirectory {
                    parent: dir.0,
                    name: name.clone().into(),
                });
                Op::Rmdir(v1::Rmdir {
                    parent: parent.0,
                    name: name.into(),
                    subdirectories: subdirectories.collect(),
                    ..Default::default()
                })
            }
            _ => Op::Seal(v1::Seal { inodes: vec![ino] }),
        }
    }

    /// Applies one mutation, and compares it with its bounds after `adjust` has changed them.
    fn step(&mut self, step: &Step, adjust: fn(&mut Bounds)) -> Result<(), String> {
        let first_allocated = self.fixture.lease(self.other, 1);
        let before = Namespace::of(&self.fixture.state);
        let op = self.operation(&before, step);
        let mut bounds = Bounds::of(&op, &self.fixture.state);
        adjust(&mut bounds);
        let session = if step[0][7] > 230 {
            self.other
        } else {
            self.writer
        };
        // A mutation that fails must stay within its footprint too.
        let outcome = self.fixture.run(session, op.clone());
        let after = Namespace::of(&self.fixture.state);
        bounds
            .check((&before, &after), &self.fixture.changes, first_allocated)
            .map_err(|excess| format!("{excess} in {op:?}, which returned {outcome:?}"))
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 50, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow"]
    fn footprint_covers_every_change(steps in proptest::collection::vec(any::<Step>(), 1..80)) {
        let mut history = History::new();
        for step in &steps {
            prop_assert_eq!(history.step(step, |_| ()), Ok(()));
        }
    }
}

#[test]
fn incomplete_footprints_are_noticed() {
    let omissions: [fn(&mut Bounds); 8] = [
        |bounds| bounds.names.retain(|(_, name)| name != b"c"),
        // One side of a rename across directories.
        |bounds| bounds.directories = bounds.directories.pop_first().into_iter().collect(),
        // The inode that a rename replaces, or one that has further links.
        |bounds| bounds.relinked = bounds.relinked.pop_first().into_iter().collect(),
        |bounds| bounds.relinked.clear(),
        // A staged file, or a further file of a commit.
        |bounds| bounds.numbered = bounds.numbered.pop_last().into_iter().collect(),
        |bounds| bounds.growth.bytes = bounds.growth.bytes.saturating_sub(1),
        |bounds| bounds.growth.inodes = bounds.growth.inodes.min(1),
        // Restores, and commits of staged files.
        |bounds| bounds.growth.bytes %= u64::MAX,
    ];
    for (index, omission) in omissions.into_iter().enumerate() {
        let mut rng = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
        let is_noticed = (0..20).any(|_| {
            let mut history = History::new();
            (0..80).any(|_| {
                let step = std::array::from_fn(|_| rng.next_u64().to_le_bytes());
                history.step(&step, omission).is_err()
            })
        });
        assert!(is_noticed, "omission {index}");
    }
}
