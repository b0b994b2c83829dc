//! The names of an inode: the reverse of the directory entries.
//!
//! The first name is in the inode. The table has only the further names of hard links.

use std::ops::Bound;

use dfs_common::InodeId;

use super::{
    dentry::{self, DentryKey},
    inode::{Inode, InodeKind},
    inode_update::InodeUpdate,
};
use crate::{
    MetaState, RefcountUnderflow,
    kv::{TableId, TableSchema},
    subvolumes::{history, view::InodeView},
};

/// (inode number, directory, name). Versioned.
pub(crate) struct Links;

impl TableSchema for Links {
    const ID: TableId = TableId::Links;
    type Key = (InodeId, DentryKey);
    type Value = ();
}

/// All names of an inode, which may be in a snapshot.
pub(crate) fn names_of(state: &MetaState, ino: InodeId, inode: &Inode) -> Vec<DentryKey> {
    let mut names: Vec<DentryKey> = inode.name.iter().cloned().collect();
    if inode.nlink <= 1 {
        return names;
    }
    if let Some(InodeView::Snapshot { snapshot, original }) = InodeView::of(state, ino) {
        let start = (original, DentryKey::new(InodeId(0), b""));
        let links = history::scan_at::<Links>(&state.tables, snapshot.id, &original, &start);
        names.extend(links.map(|((_, entry), ())| DentryKey {
            parent: entry.parent.in_snapshot(snapshot.id),
            ..entry
        }));
    } else {
        names.extend(further_names(state, ino));
    }
    names
}

fn further_names(state: &MetaState, ino: InodeId) -> impl Iterator<Item = DentryKey> + use<> {
    let links = state.tables.scan::<Links>(&ino, Bound::Unbounded);
    links.map(|((_, entry), ())| entry)
}

/// Gives an inode a name, which must be free. The caller updates the times of both inodes.
pub(crate) fn add_name(state: &mut MetaState, inode: &mut InodeUpdate, entry: DentryKey) {
    dentry::insert(state, &entry, inode.ino());
    if inode.is_directory() {
        change_subdirs(state, entry.parent, 1);
    }
    inode.nlink += 1;
    if inode.name.is_none() {
        inode.name = Some(entry);
    } else {
        history::put::<Links>(state, inode.history_scope(), &(inode.ino(), entry), &());
    }
}

/// Removes one of the names of an inode. The caller updates the times of both inodes.
pub(crate) fn remove_name(state: &mut MetaState, inode: &mut InodeUpdate, entry: &DentryKey) {
    let ino = inode.ino();
    dentry::remove(state, entry, ino);
    if inode.is_directory() {
        change_subdirs(state, entry.parent, -1);
    }
    match inode.nlink.checked_sub(1) {
        Some(nlink) => inode.nlink = nlink,
        None => state.chunks.halt_gc(RefcountUnderflow::Inode(ino)),
    }
    let link = if inode.name.as_ref() != Some(entry) {
        Some(entry.clone())
    } else if inode.nlink == 0 {
        inode.name = None;
        None
    } else {
        inode.name = further_names(state, ino).next();
        inode.name.clone()
    };
    if let Some(link) = link {
        history::delete::<Links>(state, inode.history_scope(), &(ino, link));
    }
}

fn change_subdirs(state: &mut MetaState, dir: InodeId, change: i32) {
    if let Ok(mut dir) = InodeUpdate::load(state, dir)
        && let InodeKind::Directory { subdirs } = &mut dir.kind
    {
        *subdirs = subdirs.saturating_add_signed(change);
        dir.store(state);
    }
}
