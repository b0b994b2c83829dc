//! Invariants of inodes, directory entries and links.

use std::collections::{BTreeMap, BTreeSet};

use dfs_types::InodeId;

use super::{
    tree::CurrentTree,
    violations::{Violations, describe},
};
use crate::{
    core_state::CoreState,
    query::depth,
    records::{DENTRIES, DIRECTORY_HEIGHTS, DentryKey, Inode, InodeKind, LINKS},
};

pub(super) fn check(state: &CoreState, tree: &CurrentTree, violations: &mut Violations) {
    check_allocation(state, tree, violations);
    check_names(state, tree, violations);
    check_directories(tree, violations);
    check_heights(state, tree, violations);
}

/// Only directories have a height, and it is less than that of the parent.
fn check_heights(state: &CoreState, tree: &CurrentTree, violations: &mut Violations) {
    for (ino, height) in state.tables().all(DIRECTORY_HEIGHTS) {
        let dir = tree.inodes.get(&ino).filter(|inode| inode.is_directory());
        violations.require(dir.is_some(), || {
            format!("inode {ino} has a height, but is not a directory")
        });
        let parent = dir.and_then(Inode::parent);
        violations.require(
            parent.is_none_or(|parent| depth::height_of(state, parent) > height),
            || format!("directory {ino} is as high as its parent"),
        );
    }
}

fn check_allocation(state: &CoreState, tree: &CurrentTree, violations: &mut Violations) {
    violations.require_eq(
        format_args!("inodes"),
        state.namespace().inode_count(),
        tree.inodes.len() as u64,
    );
    for ino in tree.inodes.keys() {
        violations.require(state.namespace().is_allocated(*ino), || {
            format!("inode {ino}: the number is not allocated")
        });
    }
    violations.require(state.namespace().has_valid_pools(), || {
        "an inode pool has numbers that are not allocated".to_owned()
    });
}

/// The first name, the further links and the link count of each inode match the directory entries.
fn check_names(state: &CoreState, tree: &CurrentTree, violations: &mut Violations) {
    let mut entries: BTreeMap<InodeId, Vec<DentryKey>> = BTreeMap::new();
    for (entry, ino) in &tree.dentries {
        let parent = tree.inodes.get(&entry.parent);
        violations.require(parent.is_some_and(Inode::is_directory), || {
            format!("{}: no such directory", describe(entry))
        });
        entries.entry(*ino).or_default().push(entry.clone());
    }
    for (entry, dentry) in state.tables().all(DENTRIES) {
        let inode = tree.inodes.get(&dentry.ino);
        violations.require(
            inode.is_none_or(|inode| inode.file_kind() == dentry.kind),
            || format!("{}: the inode has another type", describe(&entry)),
        );
    }
    let mut links: BTreeMap<InodeId, Vec<DentryKey>> = BTreeMap::new();
    for ((ino, entry), ()) in state.tables().all(LINKS) {
        links.entry(ino).or_default().push(entry);
    }
    for (ino, inode) in &tree.inodes {
        let found = entries.remove(ino).unwrap_or_default();
        let nlink = found.len() + usize::from(*ino == InodeId::ROOT);
        violations.require_eq(format_args!("nlink of {ino}"), inode.nlink as usize, nlink);
        violations.require(inode.name.is_some() || found.is_empty(), || {
            format!("inode {ino} lacks a first name")
        });
        let mut recorded = links.remove(ino).unwrap_or_default();
        recorded.extend(inode.name.clone());
        recorded.sort();
        violations.require_eq(format_args!("names of {ino}"), recorded, found);
    }
    violations.require(entries.is_empty() && links.is_empty(), || {
        format!("inodes that do not exist have the entries {entries:?} and the links {links:?}")
    });
}

/// Every directory has at most one name, and is below the root or in a removed tree.
fn check_directories(tree: &CurrentTree, violations: &mut Violations) {
    let root = tree.inodes.get(&InodeId::ROOT);
    violations.require(root.is_some_and(Inode::is_directory), || {
        "the root directory does not exist".to_owned()
    });
    let mut found: BTreeMap<InodeId, u32> = BTreeMap::new();
    for (entry, ino) in &tree.dentries {
        if tree.inodes.get(ino).is_some_and(Inode::is_directory) {
            *found.entry(entry.parent).or_default() += 1;
        }
    }
    for (ino, inode) in &tree.inodes {
        let InodeKind::Directory { subdirs } = inode.kind else {
            continue;
        };
        let found = found.get(ino).copied().unwrap_or(0);
        violations.require_eq(format_args!("subdirectories of {ino}"), subdirs, found);
        violations.require(inode.nlink <= 1, || {
            format!("directory {ino} has {} names", inode.nlink)
        });
        let mut seen = BTreeSet::new();
        violations.require(tree.ancestry(*ino).all(|dir| seen.insert(dir)), || {
            format!("the ancestors of directory {ino} form a cycle")
        });
    }
}
