//! Compares two versions of a subvolume by scanning the changes between them.
//!
//! If the subvolume contains the target of a mirror, the content of that target is left out. It can
//! be compared through the target's own snapshots.

use std::collections::BTreeSet;

use dfs_types::{Attr, InodeId, SnapshotId};

use super::{dentry, history, inode, namespace, path};
use crate::{
    core_state::CoreState,
    kv::TableId,
    records::{ChangeEvent, ChangeKey, DENTRIES, Dentry, DentryKey, INODES, change_index},
};

/// How a path differs between two versions of a subvolume.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ChangeKind {
    /// The name is new, or refers to another inode.
    Added,
    /// The name is gone, or refers to another inode. The entries below a removed or renamed
    /// directory are only listed if they were removed one by one.
    Removed,
    /// The content, the attributes or the entries of the inode have changed, or one of its names.
    Modified,
}

/// One difference between two versions of a subvolume. A rename is the removal and the addition of
/// one name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotChange {
    /// The kind of the change.
    pub kind: ChangeKind,
    /// The path relative to the root of the subvolume, which is itself the empty path. For a
    /// removal, this is the path in the older version, and otherwise the path in the newer version.
    pub path: Vec<u8>,
    /// The attributes of the inode, in the same version as `path`.
    pub attr: Attr,
}

/// One side of a comparison.
#[derive(Clone, Copy)]
struct TreeVersion {
    root: InodeId,
    /// `None` for the current tree.
    snapshot: Option<SnapshotId>,
}

impl TreeVersion {
    fn ino(self, original: InodeId) -> InodeId {
        self.snapshot
            .map_or(original, |id| original.in_snapshot(id))
    }

    fn has_entry(self, state: &CoreState, entry: &DentryKey, ino: InodeId) -> bool {
        dentry::get(state, self.ino(entry.parent), &entry.name) == Some(self.ino(ino))
    }
}

struct SnapshotComparison {
    state: CoreState,
    old: TreeVersion,
    new: TreeVersion,
    old_epoch: SnapshotId,
    new_epoch: SnapshotId,
    /// The top directories of the targets of mirrors in either version.
    targets: BTreeSet<InodeId>,
}

impl SnapshotComparison {
    fn new(state: &CoreState, from: SnapshotId, to: Option<SnapshotId>) -> Option<Self> {
        let subvolume = state.subvolumes().snapshot(from)?.subvolume;
        if let Some(to) = to
            && state.subvolumes().snapshot(to)?.subvolume != subvolume
        {
            return None;
        }
        let root = state.subvolumes().get(subvolume)?.root;
        let snapshots = [Some(from), to]
            .into_iter()
            .flatten()
            .filter_map(|id| state.subvolumes().snapshot(id));
        let mut targets: BTreeSet<_> = snapshots
            .flat_map(|snapshot| &snapshot.nested_targets)
            .map(|target| target.root)
            .collect();
        if to.is_none() {
            targets.extend(state.mirrors().targets().map(|(root, _)| root));
        }
        Some(Self {
            targets,
            state: state.clone(),
            old: TreeVersion {
                root,
                snapshot: Some(from),
            },
            new: TreeVersion { root, snapshot: to },
            old_epoch: from,
            new_epoch: to.unwrap_or(state.subvolumes().snapshot_epoch()),
        })
    }

    /// The relative path of a name in a directory of `version`; `None` if the directory is not
    /// below the root, or is in the target of a mirror.
    fn path(&self, version: TreeVersion, dir: InodeId, name: &[u8]) -> Option<Vec<u8>> {
        let mut parts = vec![name.to_vec()];
        for (ino, ancestor) in path::ancestry(&self.state, dir) {
            if ino == version.ino(version.root) {
                parts.reverse();
                return Some(parts.join(&b'/'));
            }
            if self.targets.contains(&ino.original()) {
                return None;
            }
            parts.push(ancestor.name?.name);
        }
        None
    }

    fn entry_change(
        &self,
        version: TreeVersion,
        kind: ChangeKind,
        entry: &DentryKey,
        ino: InodeId,
    ) -> Option<SnapshotChange> {
        Some(SnapshotChange {
            kind,
            path: self.path(version, version.ino(entry.parent), &entry.name)?,
            attr: namespace::getattr(&self.state, version.ino(ino)).ok()?,
        })
    }

    /// Returns the difference that an entry of the change index stands for, if any. A record may
    /// have changed several times between the two sides of the comparison. Only the changes that
    /// concern its version on either side count.
    fn difference(&self, change: &ChangeKey, written_in: SnapshotId) -> Option<SnapshotChange> {
        match (change.event, change.table) {
            (ChangeEvent::Added, _) => self.addition(change),
            (ChangeEvent::Retired, _) if written_in > self.old_epoch => None,
            (ChangeEvent::Retired, TableId::Dentries) => self.removal(change),
            (ChangeEvent::Retired, TableId::Inodes) => self.modification(change),
            (ChangeEvent::Retired, _) => None,
        }
    }

    fn addition(&self, change: &ChangeKey) -> Option<SnapshotChange> {
        let tables = self.state.tables();
        let entry: DentryKey = tables.decode_key(TableId::ChangeIndex, &change.key);
        let (Dentry { ino, .. }, written_in) =
            history::version_at(tables, DENTRIES, self.new_epoch, &entry)?;
        if written_in != change.epoch || self.old.has_entry(&self.state, &entry, ino) {
            return None;
        }
        self.entry_change(self.new, ChangeKind::Added, &entry, ino)
    }

    fn removal(&self, change: &ChangeKey) -> Option<SnapshotChange> {
        let (entry, Dentry { ino, .. }) = history::retired(self.state.tables(), DENTRIES, change);
        if self.new.has_entry(&self.state, &entry, ino) {
            return None;
        }
        self.entry_change(self.old, ChangeKind::Removed, &entry, ino)
    }

    fn modification(&self, change: &ChangeKey) -> Option<SnapshotChange> {
        let state = &self.state;
        let (original, old) = history::retired(state.tables(), INODES, change);
        let ino = self.new.ino(original);
        let new = inode::get(state, ino).filter(|new| new.generation != old.generation)?;
        let path = if original == self.new.root {
            Vec::new()
        } else {
            let names = dentry::names_of(state, ino, &new);
            names
                .iter()
                .find_map(|entry| self.path(self.new, entry.parent, &entry.name))?
        };
        Some(SnapshotChange {
            kind: ChangeKind::Modified,
            path,
            attr: state.attr_of(ino, &new),
        })
    }
}

pub(crate) fn between(
    state: &CoreState,
    from: SnapshotId,
    to: Option<SnapshotId>,
) -> impl Iterator<Item = SnapshotChange> + use<> {
    let start = state
        .subvolumes()
        .snapshot(from)
        .map(|old| ChangeKey::after(old.subvolume, from));
    let comparison = SnapshotComparison::new(state, from, to).zip(start);
    comparison.into_iter().flat_map(|(comparison, start)| {
        change_index::scan(comparison.state.tables(), &start, comparison.new_epoch)
            .filter_map(move |(change, written_in)| comparison.difference(&change, written_in))
    })
}
