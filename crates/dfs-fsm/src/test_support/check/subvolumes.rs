//! Invariants of subvolumes, their conversion and their snapshots.

use std::collections::{BTreeMap, BTreeSet};

use dfs_types::{
    InodeId, SubvolumeId,
    subvolume::{SNAPSHOT_DIRECTORY, Usage},
};

use super::{
    content::check_file,
    tree::CurrentTree,
    violations::{Violations, describe},
};
use crate::{
    core_state::CoreState,
    query::{dentry, extent, inode, subvolume::assigned},
    records::{CONVERSION_QUEUE, DentryKey, Inode, InodeKind, SnapshotRecord, Subvolume},
};

pub(super) fn check(state: &CoreState, tree: &CurrentTree, violations: &mut Violations) {
    check_usage(state, tree, violations);
    check_assignment(state, tree, violations);
    check_mirrors(state, violations);
    let mut snapshot_count = 0;
    for subvolume in state.subvolumes().iter() {
        check_root(state, tree, subvolume, violations);
        let mut names = BTreeSet::new();
        for snapshot in state.subvolumes().snapshots(subvolume.id) {
            let id = snapshot.id;
            violations.require(names.insert(&snapshot.name), || {
                format!("snapshot {id}: the name is not unique")
            });
            let is_valid = id.slot() != 0
                && id < state.subvolumes().snapshot_epoch()
                && state.subvolumes().snapshot(id) == Some(snapshot)
                && !subvolume.is_converting();
            violations.require(is_valid, || {
                format!("snapshot {id}: invalid id or slot, or the subvolume is converting")
            });
            check_snapshot(state, subvolume.root, snapshot, violations);
            snapshot_count += 1;
        }
    }
    violations.require_eq(
        format_args!("snapshots of existing subvolumes"),
        state.subvolumes().snapshot_count(),
        snapshot_count,
    );
}

/// A mirror is that of a subvolume, which has the snapshots that it needs. A snapshot without a
/// name is the base of a target.
fn check_mirrors(state: &CoreState, violations: &mut Violations) {
    let subvolumes = state.subvolumes();
    for root in state.mirrors().roots() {
        let owner = inode::rooted_at(state, root).map(|subvolume| subvolume.id);
        let mut held = state.mirrors().held_snapshots(root).into_iter();
        let is_valid = owner.is_some()
            && held.all(|id| subvolumes.snapshot(id).map(|snapshot| snapshot.subvolume) == owner);
        violations.require(is_valid, || {
            format!("mirror {root}: its subvolume or one of its snapshots does not exist")
        });
    }
    for subvolume in subvolumes.iter() {
        let base = state
            .mirrors()
            .target(subvolume.root)
            .map(|target| target.base);
        for snapshot in subvolumes.snapshots(subvolume.id) {
            violations.require(snapshot.is_listed() || base == Some(snapshot.id.0), || {
                format!("snapshot {} has no name and no use", snapshot.id)
            });
        }
    }
}

fn add_usage(total: &mut Usage, inode: &Inode) {
    total.bytes += inode.usage().bytes;
    total.inodes += inode.usage().inodes;
}

fn check_usage(state: &CoreState, tree: &CurrentTree, violations: &mut Violations) {
    for subvolume in state.subvolumes().iter() {
        let id = subvolume.id;
        let members = || {
            let inodes = tree.inodes.values();
            inodes.filter(|inode| state.subvolumes().is_within(inode.subvolume, id))
        };
        let mut found = Usage::default();
        for inode in members() {
            add_usage(&mut found, inode);
        }
        violations.require_eq(
            format_args!("usage of subvolume {id}"),
            subvolume.usage,
            found,
        );
        violations.require_eq(
            format_args!("metadata of subvolume {id}"),
            subvolume.metadata_bytes,
            members().map(Inode::metadata_bytes).sum(),
        );
    }
}

/// The root of a subvolume is a directory of the current tree, and its parent is the nearest
/// subvolume above that.
fn check_root(
    state: &CoreState,
    tree: &CurrentTree,
    subvolume: &Subvolume,
    violations: &mut Violations,
) {
    let Subvolume { id, root, .. } = *subvolume;
    let dir = tree.inodes.get(&root);
    let is_valid = dir.is_some_and(|dir| dir.is_directory() && dir.subvolume == id)
        && tree.ancestry(root).last() == Some(InodeId::ROOT);
    violations.require(is_valid, || {
        format!("subvolume {id}: its root {root} is not an attached directory with this id")
    });
    let mut ancestors = tree.ancestry(root).skip(1);
    let nearest = ancestors.find_map(|dir| inode::rooted_at(state, dir));
    violations.require_eq(
        format_args!("parent of subvolume {id}"),
        subvolume.parent,
        nearest.map_or(SubvolumeId::NONE, |nearest| nearest.id),
    );
    let reserved = DentryKey::new(root, SNAPSHOT_DIRECTORY);
    violations.require(
        tree.dentries.iter().all(|(entry, _)| *entry != reserved),
        || format!("subvolume {id}: an entry hides the snapshot directory"),
    );
}

/// An entry of a subvolume's directory refers to an inode of that subvolume, unless the conversion
/// has yet to visit the entry. Only the root of a subvolume has a name outside of it.
fn check_assignment(state: &CoreState, tree: &CurrentTree, violations: &mut Violations) {
    let queue: BTreeMap<_, _> = state.tables().all(CONVERSION_QUEUE).collect();
    for (id, dir) in queue.keys() {
        // A directory that is deleted stays in the queue until the conversion reaches it.
        let is_valid = state
            .subvolumes()
            .get(*id)
            .is_some_and(Subvolume::is_converting)
            && tree.inodes.get(dir).is_none_or(|dir| dir.subvolume == *id);
        violations.require(is_valid, || {
            format!("directory {dir} is queued for subvolume {id}, which is not converting it")
        });
    }
    let subvolumes = state.subvolumes();
    for id in subvolumes
        .iter()
        .map(|subvolume| subvolume.id)
        .chain([SubvolumeId::NONE])
    {
        violations.require_eq(
            format_args!("whether a subvolume in {id} is converting"),
            subvolumes.has_conversions_in(id),
            subvolumes.children(id).any(Subvolume::is_converting),
        );
    }
    for (id, heir) in subvolumes.removed() {
        let is_valid = subvolumes.get(id).is_none() && subvolumes.get(heir).is_some();
        violations.require(is_valid, || {
            format!("the removed subvolume {id} exists, or its heir {heir} does not")
        });
    }
    for (entry, ino) in &tree.dentries {
        let Some((dir, inode)) = tree.inodes.get(&entry.parent).zip(tree.inodes.get(ino)) else {
            continue;
        };
        let id = assigned(state, dir);
        let own = assigned(state, inode);
        if id == own || subvolumes.get(own).is_some_and(|own| own.root == *ino) {
            continue;
        }
        let is_valid = if subvolumes.get(id).is_some_and(|outer| outer.parent == own) {
            let visited = queue.get(&(id, entry.parent));
            visited.is_some_and(|visited| entry.name > *visited)
        } else {
            subvolumes.get(own).is_some_and(|own| {
                let mut ancestry = tree.ancestry(entry.parent);
                own.parent == id && own.is_converting() && ancestry.any(|dir| dir == own.root)
            })
        };
        violations.require(is_valid, || {
            let other = inode.subvolume;
            format!(
                "{} of subvolume {id} is an inode of {other}",
                describe(entry)
            )
        });
    }
}

/// A snapshot is a well-formed tree, as readers see it.
fn check_snapshot(
    state: &CoreState,
    root: InodeId,
    snapshot: &SnapshotRecord,
    violations: &mut Violations,
) {
    let id = snapshot.id;
    for target in &snapshot.nested_targets {
        let is_missing = |published| state.subvolumes().snapshot(published).is_none();
        violations.require(!target.published.is_some_and(is_missing), || {
            format!("snapshot {id}: the snapshot of {target:?} does not exist")
        });
    }
    let top = DentryKey::new(root.snapshot_directory(), snapshot.name.as_bytes());
    let mut pending = vec![(top, root.in_snapshot(id))];
    let mut visited = BTreeSet::new();
    let mut reachable = Usage::default();
    let mut subdirs: BTreeMap<InodeId, i64> = BTreeMap::new();
    while let Some((entry, ino)) = pending.pop() {
        let Some(inode) = inode::get(state, ino) else {
            violations.add(format!("snapshot {id}: {} has no inode", describe(&entry)));
            continue;
        };
        let names = dentry::names_of(state, ino, &inode);
        let is_named = names.contains(&entry) && names.len() == inode.nlink as usize;
        violations.require(is_named, || {
            let entry = describe(&entry);
            format!(
                "snapshot {id}: {entry} has the names {names:?} and nlink {}",
                inode.nlink
            )
        });
        if !visited.insert(ino) {
            violations.require(!inode.is_directory(), || {
                format!("snapshot {id}: directory {ino} has several names")
            });
            continue;
        }
        add_usage(&mut reachable, &inode);
        let extents: Vec<_> = extent::extents_of(state, ino, 0).collect();
        check_file(ino, &inode, &extents, violations);
        if let InodeKind::Directory { subdirs: recorded } = inode.kind {
            *subdirs.entry(ino).or_default() += i64::from(recorded);
            subdirs.entry(entry.parent).and_modify(|count| *count -= 1);
            let entries = dentry::list(state, ino, b"");
            pending
                .extend(entries.map(|(name, child)| (DentryKey { parent: ino, name }, child.ino)));
        }
    }
    for (dir, excess) in subdirs {
        violations.require(excess == 0, || {
            format!("snapshot {id}: the subdirectory count of {dir} is off by {excess}")
        });
    }
    // The recorded usage also includes removed trees, and files whose names are all outside.
    let recorded = snapshot.usage;
    let is_covered = if reachable.inodes == recorded.inodes {
        reachable.bytes == recorded.bytes
    } else {
        reachable.inodes < recorded.inodes && reachable.bytes <= recorded.bytes
    };
    violations.require(is_covered, || {
        format!("snapshot {id}: {recorded:?} recorded, {reachable:?} reachable")
    });
}
