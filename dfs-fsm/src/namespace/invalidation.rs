//! Cache invalidations produced by applying a command.

use std::sync::Arc;

use dfs_common::InodeId;

use crate::MetaState;

/// A change that invalidates a client's cached dentry or inode.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Invalidation {
    /// A name was added or removed, or refers to another inode now. The change of the directory's
    /// attributes is reported separately.
    Entry {
        /// The directory of the name.
        parent: InodeId,
        /// The name in it.
        name: Arc<[u8]>,
        /// The inode that got or lost the name.
        ino: InodeId,
    },
    /// The attributes or the content of an inode changed, or it was deleted with its last name.
    /// Releasing an unlinked file is not reported, because no client has it open.
    Inode(InodeId),
}

pub(crate) fn entry_changed(state: &mut MetaState, parent: InodeId, name: &[u8], ino: InodeId) {
    let name = name.into();
    let invalidation = Invalidation::Entry { parent, name, ino };
    state.invalidations.push(invalidation);
}

pub(crate) fn inode_changed(state: &mut MetaState, ino: InodeId) {
    if state.invalidations.last() != Some(&Invalidation::Inode(ino)) {
        state.invalidations.push(Invalidation::Inode(ino));
    }
}
