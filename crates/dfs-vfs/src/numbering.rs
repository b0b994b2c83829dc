//! The inode numbers that the kernel and applications see.

use dfs_types::InodeId;

/// Maps between the inodes of the cluster and their numbers on one mount.
///
/// A mount of a snapshot, or of a directory in one, shows the numbers of the originals. Backup tools
/// compare them to find the files that have changed since the previous snapshot. Any other mount
/// can contain several versions of a file, which must have different numbers.
#[derive(Clone, Copy, Debug)]
pub struct InodeNumbering {
    root: InodeId,
}

impl InodeNumbering {
    /// The numbering of a mount of the directory `root`.
    #[must_use]
    pub fn new(root: InodeId) -> Self {
        Self { root }
    }

    /// The top directory of the mount.
    #[must_use]
    pub fn root(self) -> InodeId {
        self.root
    }

    /// The number of `ino` in attributes and directory entries.
    #[must_use]
    pub fn number(self, ino: InodeId) -> u64 {
        match ino.snapshot_parts() {
            Some((_, original)) if self.root.is_in_snapshot() => original.0,
            Some(_) | None => ino.0,
        }
    }

    /// The inverse of [`Self::number`]. The kernel calls the root 1, whatever its number.
    #[must_use]
    pub fn inode(self, number: u64) -> InodeId {
        if number == InodeId::ROOT.0 {
            self.root
        } else if self.root.is_in_snapshot() {
            InodeId(number).in_snapshot_of(self.root)
        } else {
            InodeId(number)
        }
    }
}
