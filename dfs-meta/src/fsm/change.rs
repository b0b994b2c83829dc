//! Changes that make directory entries and attributes cached by clients outdated.

use dfs_common::InodeId;

use super::{name::Name, state::State};

/// A change that clients must hear about if they have cached its object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// A name was added or removed, or refers to another inode now. The change of the directory's attributes is
    /// reported separately.
    Entry {
        /// The directory of the name.
        parent: InodeId,
        /// The name in it.
        name: Name,
    },
    /// The attributes or the content of an inode changed, or the inode is gone.
    Inode(InodeId),
}

impl State {
    pub(super) fn entry_changed(&mut self, parent: InodeId, name: &Name) {
        self.changes.push(Change::Entry {
            parent,
            name: name.clone(),
        });
    }

    /// Reports the change, unless only the writer can see the inode.
    pub(super) fn inode_changed(&mut self, ino: InodeId) {
        if !self.unpublished.contains_key(&ino) && self.changes.last() != Some(&Change::Inode(ino))
        {
            self.changes.push(Change::Inode(ino));
        }
    }
}
