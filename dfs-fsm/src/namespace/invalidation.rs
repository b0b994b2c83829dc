//! Cache invalidations produced by applying a command.

use dfs_common::InodeId;

use crate::{namespace::dentry::EntryName, state::MetaState};

/// A change that invalidates a client's cached dentry or inode.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Invalidation {
    /// A name was added or removed, or refers to another inode now. The change of the directory's
    /// attributes is reported separately.
    Entry {
        /// The directory of the name.
        parent: InodeId,
        /// The name in it.
        name: EntryName,
        /// The inode that got or lost the name.
        ino: InodeId,
    },
    /// The attributes or the content of an inode changed, or it was deleted with its last name.
    /// Releasing an unlinked file is not reported, because no client has it open.
    Inode(InodeId),
}

impl MetaState {
    pub(crate) fn entry_changed(&mut self, parent: InodeId, name: &EntryName, ino: InodeId) {
        self.changes.push(Invalidation::Entry {
            parent,
            name: name.clone(),
            ino,
        });
    }

    pub(crate) fn inode_changed(&mut self, ino: InodeId) {
        if self.changes.last() != Some(&Invalidation::Inode(ino)) {
            self.changes.push(Invalidation::Inode(ino));
        }
    }
}
