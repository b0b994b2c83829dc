//! Reads directory entries and the names of inodes, also in snapshots.
//!
//! The top directory of a mirror's target shows the entries of the last snapshot that the target
//! has received completely (its *published* snapshot), and not those of its live tree.

use std::ops::Bound;

use dfs_types::{FileKind, InodeId, SnapshotId, subvolume::SNAPSHOT_DIRECTORY};

use super::{
    history,
    inode::{self, InodeOrigin},
};
use crate::{
    components::optional_snapshot,
    core_state::CoreState,
    records::{DENTRIES, Dentry, DentryKey, Inode, LINKS},
};

/// Returns the inode of an entry, which may be `.snapshot` or below it.
pub(crate) fn get(state: &CoreState, parent: InodeId, name: &[u8]) -> Option<InodeId> {
    match InodeOrigin::of(state, parent)? {
        InodeOrigin::Live
            if name == SNAPSHOT_DIRECTORY && inode::rooted_at(state, parent).is_some() =>
        {
            Some(parent.snapshot_directory())
        }
        InodeOrigin::Live => {
            if let Some(target) = state.mirrors().target(parent) {
                let published = optional_snapshot(target.published)?;
                return get(state, parent.in_snapshot(published), name);
            }
            let key = DentryKey::new(parent, name);
            Some(state.tables().get(DENTRIES, &key)?.ino)
        }
        InodeOrigin::SnapshotDirectory(subvolume) => {
            let snapshot = state.subvolumes().snapshot_named(subvolume.id, name)?;
            Some(subvolume.root.in_snapshot(snapshot.id))
        }
        InodeOrigin::Snapshot { snapshot, original } => {
            inode::get(state, parent)?;
            let key = DentryKey::new(original, name);
            let epoch = inode::epoch_in(state, snapshot, original)?;
            let dentry = history::get_at(state.tables(), DENTRIES, epoch, &key)?;
            Some(dentry.ino.in_snapshot(snapshot.id))
        }
    }
}

/// The entries of an existing directory whose names are greater than `after`, sorted by name.
pub(crate) fn list(
    state: &CoreState,
    dir: InodeId,
    after: &[u8],
) -> Box<dyn Iterator<Item = (Vec<u8>, Dentry)>> {
    match InodeOrigin::of(state, dir) {
        None => Box::new(std::iter::empty()),
        Some(InodeOrigin::Live) => {
            if let Some(target) = state.mirrors().target(dir) {
                return match optional_snapshot(target.published) {
                    Some(published) => list(state, dir.in_snapshot(published), after),
                    None => Box::new(std::iter::empty()),
                };
            }
            let start = DentryKey::new(dir, after);
            let entries = state.tables().scan(DENTRIES, &dir, Bound::Excluded(&start));
            Box::new(entries.map(|(key, dentry)| (key.name, dentry)))
        }
        Some(InodeOrigin::SnapshotDirectory(subvolume)) => {
            let root = Dentry {
                ino: subvolume.root,
                kind: FileKind::Directory,
            };
            let mut entries: Vec<_> = state
                .subvolumes()
                .snapshots(subvolume.id)
                .filter(|snapshot| snapshot.name.as_bytes() > after)
                .map(|snapshot| {
                    let name = snapshot.name.clone().into_bytes();
                    (name, in_snapshot(root, snapshot.id))
                })
                .collect();
            entries.sort_unstable_by(|left, right| left.0.cmp(&right.0));
            Box::new(entries.into_iter())
        }
        Some(InodeOrigin::Snapshot { snapshot, original }) => {
            let Some(epoch) = inode::epoch_in(state, snapshot, original) else {
                return Box::new(std::iter::empty());
            };
            let id = snapshot.id;
            let start = DentryKey::new(original, after);
            let entries = history::scan_at(state.tables(), DENTRIES, epoch, &original, &start)
                .filter(move |(key, _)| *key != start);
            Box::new(entries.map(move |(key, dentry)| (key.name, in_snapshot(dentry, id))))
        }
    }
}

fn in_snapshot(dentry: Dentry, snapshot: SnapshotId) -> Dentry {
    Dentry {
        ino: dentry.ino.in_snapshot(snapshot),
        ..dentry
    }
}

pub(crate) fn has_entries(state: &CoreState, dir: InodeId) -> bool {
    list(state, dir, b"").next().is_some()
}

/// All names of an inode, which may be in a snapshot.
pub(crate) fn names_of(state: &CoreState, ino: InodeId, inode: &Inode) -> Vec<DentryKey> {
    let mut names: Vec<DentryKey> = inode.name.iter().cloned().collect();
    if inode.nlink <= 1 {
        return names;
    }
    if let Some(InodeOrigin::Snapshot { snapshot, original }) = InodeOrigin::of(state, ino) {
        let start = (original, DentryKey::new(InodeId(0), b""));
        let links = inode::epoch_in(state, snapshot, original)
            .into_iter()
            .flat_map(|epoch| history::scan_at(state.tables(), LINKS, epoch, &original, &start));
        names.extend(links.map(|((_, entry), ())| DentryKey {
            parent: entry.parent.in_snapshot(snapshot.id),
            ..entry
        }));
    } else {
        names.extend(further_names(state, ino));
    }
    names
}

pub(crate) fn further_names(
    state: &CoreState,
    ino: InodeId,
) -> impl Iterator<Item = DentryKey> + use<> {
    let links = state.tables().scan(LINKS, &ino, Bound::Unbounded);
    links.map(|((_, entry), ())| entry)
}
