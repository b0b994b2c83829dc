//! Adds and removes names, in both the directory and the inode.

use dfs_types::{InodeId, Timestamp};

use super::{inode_update::InodeUpdate, versioned};
use crate::{
    core_state::CoreState,
    error::RefcountUnderflow,
    query::{dentry, inode},
    records::{DENTRIES, Dentry, DentryKey, HistoryScope, InodeKind, LINKS},
};

/// Gives an inode a name, which must be free. The caller updates the times of both inodes.
pub(crate) fn add_name(state: &mut CoreState, inode: &mut InodeUpdate, entry: DentryKey) {
    let dentry = Dentry {
        ino: inode.ino(),
        kind: inode.file_kind(),
    };
    insert_dentry(state, &entry, dentry);
    if inode.is_directory() {
        change_subdirs(state, entry.parent, 1);
    }
    inode.nlink += 1;
    if inode.name.is_none() {
        inode.name = Some(entry);
    } else {
        versioned::put(
            state,
            LINKS,
            inode.history_scope(),
            &(inode.ino(), entry),
            &(),
        );
    }
}

/// Removes one of the names of an inode. The caller updates the times of both inodes.
pub(crate) fn remove_name(state: &mut CoreState, inode: &mut InodeUpdate, entry: &DentryKey) {
    let ino = inode.ino();
    remove_dentry(state, entry);
    if inode.is_directory() {
        change_subdirs(state, entry.parent, -1);
    }
    match inode.nlink.checked_sub(1) {
        Some(nlink) => inode.nlink = nlink,
        None => state.chunks_mut().halt_gc(RefcountUnderflow::Inode(ino)),
    }
    let link = if inode.name.as_ref() != Some(entry) {
        Some(entry.clone())
    } else if inode.nlink == 0 {
        inode.name = None;
        None
    } else {
        inode.name = dentry::further_names(state, ino).next();
        inode.name.clone()
    };
    if let Some(link) = link {
        versioned::delete(state, LINKS, inode.history_scope(), &(ino, link));
    }
}

fn change_subdirs(state: &mut CoreState, dir: InodeId, change: i32) {
    if let Ok(mut dir) = InodeUpdate::load(state, dir)
        && let InodeKind::Directory { subdirs } = &mut dir.kind
    {
        *subdirs = subdirs.saturating_add_signed(change);
        dir.store(state);
    }
}

/// Adds an entry, which must not exist.
fn insert_dentry(state: &mut CoreState, key: &DentryKey, dentry: Dentry) {
    let scope = scope_of(state, key.parent);
    versioned::put(state, DENTRIES, scope, key, &dentry);
    versioned::note_added(state, DENTRIES, scope, key);
    state.invalidate_entry(key.parent, &key.name);
}

/// Removes an entry, which must exist.
fn remove_dentry(state: &mut CoreState, key: &DentryKey) {
    let scope = scope_of(state, key.parent);
    versioned::delete(state, DENTRIES, scope, key);
    state.invalidate_entry(key.parent, &key.name);
}

fn scope_of(state: &CoreState, dir: InodeId) -> HistoryScope {
    if !state.subvolumes().has_any_snapshot() {
        return HistoryScope::NONE;
    }
    inode::get(state, dir).map_or(HistoryScope::NONE, |dir| dir.history_scope())
}

/// Updates the times of a directory whose entries have changed.
pub(crate) fn entries_changed(state: &mut CoreState, now_ns: i64, dir: InodeId) {
    if let Ok(mut dir) = InodeUpdate::load(state, dir) {
        dir.mtime = Timestamp::from_ns(now_ns);
        dir.ctime = dir.mtime;
        dir.touch(state);
        dir.store(state);
    }
}
