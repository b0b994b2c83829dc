//! Cache invalidations produced by applying a command.

use std::{fmt, ops::Deref, sync::Arc};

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
        name: EntryName,
        /// The inode that got or lost the name.
        ino: InodeId,
    },
    /// The attributes or the content of an inode changed, or it was deleted with its last name.
    /// Releasing an unlinked file is not reported, because no client has it open.
    Inode(InodeId),
}

/// The name of an entry. Cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryName(Arc<[u8]>);

impl EntryName {
    /// Creates a name from its bytes.
    #[must_use]
    pub fn from_slice(bytes: &[u8]) -> Self {
        Self(bytes.into())
    }

    /// The bytes of the name.
    #[must_use]
    pub fn as_slice(&self) -> &[u8] {
        &self.0
    }
}

impl Deref for EntryName {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.as_slice()
    }
}

impl fmt::Debug for EntryName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.escape_ascii())
    }
}

pub(crate) fn entry_changed(state: &mut MetaState, parent: InodeId, name: &[u8], ino: InodeId) {
    let name = EntryName::from_slice(name);
    let invalidation = Invalidation::Entry { parent, name, ino };
    state.invalidations.push(invalidation);
}

pub(crate) fn inode_changed(state: &mut MetaState, ino: InodeId) {
    if state.invalidations.last() != Some(&Invalidation::Inode(ino)) {
        state.invalidations.push(Invalidation::Inode(ino));
    }
}
