//! Cache invalidations produced by applying a command.

use std::sync::Arc;

use dfs_types::{InodeId, SubvolumeId};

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
    },
    /// Any entry of a directory may have changed.
    Directory {
        /// The inode number of the directory.
        dir: InodeId,
    },
    /// The attributes or the content of an inode changed, or it was deleted with its last name.
    /// Releasing an unlinked file is not reported, because no client has it open.
    Inode {
        /// The number of the inode.
        ino: InodeId,
        /// The inode's [sole directory](crate::NamespaceView::sole_parent) before the change.
        parent: Option<InodeId>,
    },
    /// A subvolume was removed, so the attributes of its inodes now carry the id of the enclosing
    /// subvolume.
    Subvolume {
        /// The id of the removed subvolume.
        id: SubvolumeId,
    },
}
