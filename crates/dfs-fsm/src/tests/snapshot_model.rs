//! Runs random histories with subvolumes. The model of a snapshot is a full copy of its tree, and
//! the model of a diff is the comparison of two such copies.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::v1::{self, log_subvolume::Change, mutate_request::Op};
use dfs_types::{
    Attr, FileKind, InodeId, SessionId, SetAttr, SnapshotId, SubvolumeId,
    commit::{Edit, FileCommit},
    subvolume::{Quota, Usage},
};
use proptest::prelude::*;

use super::{
    checkpoints::{checkpoint, reopened},
    fixture::*,
};
use crate::{
    ChangeKind, Command, CommandReply, FileExtent, MetaState, kv::TableId,
    test_support::MemoryStore,
};

/// A step, whose meaning depends on what exists when it is taken.
pub(super) type RawStep = [u8; 6];

const NAMES: [&str; 3] = ["a", "b", "c"];

/// An inode as a client sees it, with the numbers of the originals.
#[derive(Clone, PartialEq, Eq, Debug)]
struct InodeCopy {
    attr: Attr,
    extents: Vec<FileExtent>,
    entries: BTreeMap<Vec<u8>, InodeId>,
    paths: BTreeSet<Vec<u8>>,
}

type TreeCopy = BTreeMap<InodeId, InodeCopy>;

fn original(ino: InodeId) -> InodeId {
    ino.snapshot_parts().map_or(ino, |(_, original)| original)
}

/// The attributes without what differs between a snapshot and the tree at its time.
fn comparable(attr: Attr) -> Attr {
    Attr {
        ino: original(attr.ino),
        subvolume: SubvolumeId::NONE,
        ..attr
    }
}

pub(super) fn join(dir: &[u8], name: &[u8]) -> Vec<u8> {
    match dir {
        [] => name.to_vec(),
        _ => [dir, b"/", name].concat(),
    }
}

fn copy_tree(state: &MetaState, root: InodeId) -> TreeCopy {
    let mut tree = TreeCopy::new();
    let mut pending = vec![(root, Vec::new())];
    while let Some((ino, path)) = pending.pop() {
        let attr = state
            .namespace()
            .getattr(ino)
            .expect("the entry has an inode");
        let mut entries = BTreeMap::new();
        if attr.kind == FileKind::Directory {
            let listed = state
                .namespace()
                .readdir(ino, b"", 100)
                .expect("a directory")
                .entries;
            let names = state
                .namespace()
                .read_names(ino, b"", 100)
                .expect("a directory")
                .entries;
            assert_eq!(names.len(), listed.len());
            for (entry, (name, dentry)) in listed.into_iter().zip(names) {
                assert_eq!(
                    (&name, dentry.ino, dentry.kind),
                    (&entry.name, entry.attr.ino, entry.attr.kind)
                );
                assert_eq!(
                    state.namespace().lookup(ino, &entry.name).as_ref(),
                    Ok(&entry.attr)
                );
                pending.push((entry.attr.ino, join(&path, &entry.name)));
                entries.insert(entry.name, original(entry.attr.ino));
            }
        } else {
            // This fails if a chunk has been deleted.
            state
                .namespace()
                .layout(ino, 0, 1000)
                .expect("a readable file");
        }
        let extents: Vec<_> = state.namespace().extents(ino, 0).collect();
        let tail = extents.iter().copied().filter(|extent| extent.end() > 130);
        assert!(state.namespace().extents(ino, 130).eq(tail));
        let ino = original(ino);
        let copy = tree.entry(ino).or_insert(InodeCopy {
            attr: comparable(attr),
            extents,
            entries,
            paths: BTreeSet::new(),
        });
        copy.paths.insert(path);
    }
    tree
}

/// The entries of `tree` that `other` lacks: path, inode, and whether the directory is in both.
fn missing_entries(tree: &TreeCopy, other: &TreeCopy) -> Vec<(Vec<u8>, InodeId, bool)> {
    let mut missing = Vec::new();
    for (ino, dir) in tree {
        let other = other.get(ino);
        for (name, child) in &dir.entries {
            if other.is_none_or(|other| other.entries.get(name) != Some(child)) {
                let path = join(dir.paths.first().expect("reachable"), name);
                missing.push((path, *child, other.is_some()));
            }
        }
    }
    missing
}

/// The byte at `offset` of a chunk. In this model, the digest describes the content: it starts with
/// the number of the upload, and with a counter that increases with each byte.
pub(super) fn model_byte(sha256: &[u8; 32], offset: u32) -> [u8; 2] {
    [sha256[0], sha256[1].wrapping_add(offset as u8)]
}

fn pick<T: Clone>(from: &[T], n: u8) -> Option<T> {
    from.get(usize::from(n) % from.len().max(1)).cloned()
}

pub(super) struct SnapshotHistory {
    fixture: Fixture,
    store: MemoryStore,
    session: SessionId,
    /// The directories that become subvolumes, on four levels.
    roots: [InodeId; 5],
    snapshots: BTreeMap<SnapshotId, (InodeId, TreeCopy)>,
    last_chunk: u8,
}

impl SnapshotHistory {
    pub(super) fn new() -> Self {
        let mut fixture = Fixture::new();
        let session = fixture.session(1);
        fixture.must(Command::SetTrashRetentionNs(1));
        let [x, y] = ["x", "y"].map(|name| fixture.mkdir(session, ROOT, name));
        // The other subvolumes are created later, from trees that take several steps to convert.
        let [(nested, innermost), ..] = NAMES.map(|outer| {
            let dir = fixture.mkdir(session, y, outer);
            fixture.publish(session, dir, "b", &[1]);
            (dir, fixture.mkdir(session, dir, "a"))
        });
        let roots = [x, y, nested, innermost, ROOT];
        fixture.must(Command::Subvolume(v1::LogSubvolume::new(
            SubvolumeId::NONE,
            Change::Create(roots[0].0),
        )));
        Self {
            fixture,
            store: MemoryStore::default(),
            session,
            roots,
            snapshots: BTreeMap::new(),
            last_chunk: 1,
        }
    }

    pub(super) fn state(&self) -> &MetaState {
        &self.fixture.state
    }

    pub(super) fn fixture_mut(&mut self) -> &mut Fixture {
        &mut self.fixture
    }

    fn new_chunk(&mut self) -> dfs_types::ChunkRef {
        self.last_chunk += 1;
        stored(self.last_chunk, &[1, 2, 3])
    }

    fn subvolume_change(&self, raw: &RawStep) -> v1::LogSubvolume {
        let root = self.roots[usize::from(raw[2]) % self.roots.len()];
        let subvolume = self.state().namespace().subvolume_of(root);
        let Some(subvolume) = subvolume.filter(|subvolume| subvolume.root == root) else {
            return v1::LogSubvolume::new(SubvolumeId::NONE, Change::Create(root.0));
        };
        let id = subvolume.id;
        let snapshots: Vec<_> = self.snapshots.keys().copied().collect();
        match (raw[1] % 16, pick(&snapshots, raw[3])) {
            (0 | 8, _) => v1::LogSubvolume::new(id, Change::Remove(v1::LogEmpty {})),
            _ if subvolume.is_converting() => {
                v1::LogSubvolume::new(id, Change::Convert(v1::LogEmpty {}))
            }
            (1, _) => v1::LogSubvolume::new(
                id,
                Change::SetQuota(
                    Quota {
                        bytes: Some(u64::from(raw[3]) * 5),
                        inodes: Some(u64::from(raw[4] / 8)),
                    }
                    .into(),
                ),
            ),
            (2..5, Some(snapshot)) => {
                v1::LogSubvolume::new(SubvolumeId::NONE, Change::DeleteSnapshot(snapshot.0))
            }
            (5..8, _) => v1::LogSubvolume::new(SubvolumeId::NONE, Change::Reclaim(v1::LogEmpty {})),
            _ => v1::LogSubvolume::new(
                id,
                Change::CreateSnapshot(v1::LogSnapshot {
                    name: self.fixture.batches.len().to_string(),
                    period: v1::SnapshotPeriod::Unspecified.into(),
                    token: 1,
                }),
            ),
        }
    }

    pub(super) fn step(&mut self, raw: &RawStep) {
        let state = self.state();
        let tree = copy_tree(state, ROOT);
        let dirs = tree
            .values()
            .filter(|copy| copy.attr.kind == FileKind::Directory);
        let dirs: Vec<_> = dirs.map(|copy| copy.attr.ino).collect();
        let dir = pick(&dirs, raw[1]).expect("the root exists");
        let other_dir = pick(&dirs, raw[1].wrapping_add(raw[4] % 3)).expect("the root exists");
        let name = NAMES[usize::from(raw[2] % 3)];
        let other_name = NAMES[usize::from(raw[3] % 3)];
        // This includes unlinked files and those in removed trees.
        let files: Vec<_> = state.namespace().files(None).collect();
        let file = pick(&files, raw[3]).unwrap_or(ROOT);
        let trash: Vec<_> = state.namespace().trash_by_age().map(|(_, id)| id).collect();
        let trashed = pick(&trash, raw[3]).unwrap_or(ROOT);
        let offset = u64::from(raw[2]);

        let op = match raw[0] % 40 {
            0..7 | 32..40 => return self.change_subvolume(self.subvolume_change(raw)),
            7 => {
                return drop(
                    self.fixture
                        .must(Command::DropTrash([trashed].as_slice().into())),
                );
            }
            8 | 9 => return self.fixture.release(),
            10 => return self.compact(file),
            11 | 12 => mkdir(dir, name),
            13..17 => {
                let new = self.fixture.new_file(self.session, dir, name);
                commit(appending(new, &[self.new_chunk()]))
            }
            17 => link(file, dir, name),
            18 | 19 => unlink(dir, name),
            20 if raw[4] < 128 => rmdir(dir, name),
            20 => Op::RemoveTree(v1::RemoveTree {
                parent: dir.0,
                name: name.to_owned().into(),
            }),
            21..24 => rename_with((dir, name), (other_dir, other_name), false, raw[5] < 64),
            24 => Op::Restore(v1::Restore {
                id: trashed.0,
                parent: dir.0,
                name: name.to_owned().into(),
                is_relocation: false,
            }),
            25 | 26 => commit(editing(
                file,
                &[self.new_chunk()],
                &[write(offset, 0, 10, 50)],
            )),
            27 => commit(replacing(file, &[self.new_chunk()])),
            28 => commit(editing(file, &[], &[Edit::Truncate { size: offset }])),
            29 | 30 => {
                let snapshots: Vec<_> = self.snapshots.keys().copied().collect();
                let source = pick(&files, raw[4]).unwrap_or(ROOT);
                let source = pick(&snapshots, raw[1]).map_or(source, |id| source.in_snapshot(id));
                commit(editing(file, &[], &[copy(source, 20, offset, 150)]))
            }
            _ => commit(FileCommit {
                attrs: SetAttr {
                    mode: Some(raw[2].into()),
                    ..SetAttr::default()
                },
                ..FileCommit::new(file)
            }),
        };
        self.mutate(op);
    }

    fn mutate(&mut self, op: Op) {
        let mut before = self.state().clone();
        if self.fixture.run(self.session, op).is_err() {
            *before.core_mut().cluster_mut() = self.state().core().cluster().clone();
            assert!(
                before == *self.state(),
                "a rejected operation changed the state"
            );
        }
        for old in before.namespace().subvolumes().iter() {
            let new = self
                .state()
                .namespace()
                .subvolume(old.id)
                .expect("the roots are never removed");
            let limit = |limit: Option<u64>, used: u64| limit.unwrap_or(u64::MAX).max(used);
            assert!(new.usage.bytes <= limit(old.quota.bytes, old.usage.bytes));
            assert!(new.usage.inodes <= limit(old.quota.inodes, old.usage.inodes));
        }
    }

    fn compact(&mut self, ino: InodeId) {
        let sources: Vec<_> = self.state().namespace().extents(ino, 0).take(1).collect();
        if let [source] = sources[..] {
            let mut chunk = self.new_chunk();
            chunk.length = source.length;
            chunk.sha256 = self
                .state()
                .chunks()
                .get(source.chunk)
                .expect("referenced")
                .sha256;
            chunk.sha256[1] = model_byte(&chunk.sha256, source.chunk_offset)[1];
            self.fixture
                .must(crate::compaction_command(ino, &chunk, &sources));
        }
    }

    fn change_subvolume(&mut self, change: v1::LogSubvolume) {
        if let Some(Change::DeleteSnapshot(snapshot)) = change.change {
            let snapshot = SnapshotId(snapshot);
            self.check_exclusive_bytes(snapshot);
            self.snapshots.remove(&snapshot);
        }
        if let Ok(CommandReply::Snapshot { id }) = self.fixture.apply(Command::Subvolume(change)) {
            let subvolume = self
                .state()
                .namespace()
                .subvolumes()
                .snapshot(id)
                .expect("just taken")
                .subvolume;
            let root = self
                .state()
                .namespace()
                .subvolume(subvolume)
                .expect("has a snapshot")
                .root;
            self.snapshots
                .insert(id, (root, copy_tree(self.state(), root)));
        }
    }

    fn check_exclusive_bytes(&self, snapshot: SnapshotId) {
        let stored_bytes = |state: &MetaState| -> u64 {
            state
                .chunks()
                .records_after(None)
                .map(|(_, chunk)| u64::from(chunk.length))
                .sum()
        };
        let mut trial = Fixture::new();
        trial.state = self.state().clone();
        trial.reclaim();
        let before = stored_bytes(&trial.state);
        let predicted = trial.state.namespace().exclusive_bytes(snapshot);
        trial.must(Command::Subvolume(v1::LogSubvolume::new(
            SubvolumeId::NONE,
            Change::DeleteSnapshot(snapshot.0),
        )));
        trial.reclaim();
        assert_eq!(before - stored_bytes(&trial.state), predicted);
    }

    fn check_snapshots(&self) {
        for (id, (root, tree)) in &self.snapshots {
            assert_eq!(
                &copy_tree(self.state(), root.in_snapshot(*id)),
                tree,
                "snapshot {id}"
            );
        }
    }

    fn check_diffs(&self) {
        for (from, (root, old)) in &self.snapshots {
            self.check_diff(*from, old, None, &copy_tree(self.state(), *root));
            for (to, (other_root, new)) in self.snapshots.range(from..) {
                if other_root == root {
                    self.check_diff(*from, old, Some(*to), new);
                }
            }
        }
    }

    fn check_diff(&self, from: SnapshotId, old: &TreeCopy, to: Option<SnapshotId>, new: &TreeCopy) {
        let mut listed = BTreeSet::new();
        for change in self.state().namespace().snapshot_diff(from, to) {
            let ino = original(change.attr.ino);
            let tree = if change.kind == ChangeKind::Removed {
                old
            } else {
                new
            };
            assert_eq!(comparable(change.attr), tree[&ino].attr);
            assert!(tree[&ino].paths.contains(&change.path));
            let path = (change.kind != ChangeKind::Modified).then_some(change.path);
            assert!(
                listed.insert((change.kind, ino, path)),
                "a change is listed twice"
            );
        }
        for (kind, tree, other) in [
            (ChangeKind::Added, new, old),
            (ChangeKind::Removed, old, new),
        ] {
            for (path, ino, is_required) in missing_entries(tree, other) {
                // Of a tree that was removed or restored as a whole, only the top must be listed.
                let was_listed = listed.remove(&(kind, ino, Some(path)));
                assert!(was_listed || !is_required, "{kind:?} {ino} is not listed");
            }
        }
        for (ino, copy) in new {
            let was_listed = listed.remove(&(ChangeKind::Modified, *ino, None));
            if let Some(old) = old.get(ino) {
                assert_eq!(was_listed, old.attr != copy.attr, "inode {ino}");
            }
        }
        assert_eq!(listed, BTreeSet::new(), "{from} to {to:?}");
    }

    pub(super) fn delete_snapshots(&mut self) {
        for snapshot in std::mem::take(&mut self.snapshots).into_keys() {
            self.fixture.must(Command::Subvolume(v1::LogSubvolume::new(
                SubvolumeId::NONE,
                Change::DeleteSnapshot(snapshot.0),
            )));
        }
        self.fixture.reclaim();
    }

    /// Deletes all snapshots, empties the trash, and checks that only the current tree remains.
    fn check_cleanup(&mut self) {
        self.delete_snapshots();
        let ids: Vec<_> = self
            .state()
            .namespace()
            .trash_by_age()
            .map(|(_, id)| id)
            .collect();
        self.fixture.must(Command::DropTrash(ids.as_slice().into()));
        while self.state().namespace().garbage().next().is_some() {
            self.fixture.release();
        }
        let state = self.state();
        let mut records = state.records();
        assert!(
            records.all(|(table, ..)| ![TableId::History, TableId::ChangeIndex].contains(&table))
        );
        let tree = copy_tree(state, ROOT);
        assert_eq!(state.core().namespace().inode_count(), tree.len() as u64);
        let used: BTreeSet<_> = tree
            .values()
            .flat_map(|copy| &copy.extents)
            .map(|extent| extent.chunk)
            .collect();
        assert!(
            state
                .chunks()
                .records_after(None)
                .map(|(id, _)| id)
                .eq(used)
        );
        for subvolume in state.namespace().subvolumes().iter() {
            let tree = copy_tree(state, subvolume.root);
            let usage = Usage {
                bytes: tree.values().map(|copy| copy.attr.allocated_bytes).sum(),
                inodes: tree.len() as u64,
            };
            assert!(subvolume.is_converting() || subvolume.usage == usage);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 10, max_shrink_iters: 2000, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow"]
    fn snapshots_equal_copies_of_the_tree(steps in prop::collection::vec(any::<RawStep>(), 1..160)) {
        let mut history = SnapshotHistory::new();
        for raw in &steps {
            history.step(raw);
            history.check_snapshots();
            if raw[5].is_multiple_of(16) {
                checkpoint(&mut history.fixture.state, &mut history.store);
                history.check_diffs();
            }
        }
        history.fixture.state = reopened(history.state());
        history.check_snapshots();
        history.check_diffs();
        history.check_cleanup();
    }
}
