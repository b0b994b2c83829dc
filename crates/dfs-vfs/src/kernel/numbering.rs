//! The inode numbers that the kernel and applications see.

use dfs_types::{InodeId, SnapshotId};

/// Maps between the inodes of the cluster and their numbers on one mount.
///
/// A mount of a snapshot, or of a directory in a snapshot, shows the inode numbers of the original
/// files. Backup tools compare inode numbers to find the files that have changed since the previous
/// snapshot. Any other mount can show several versions of a file through `.snapshot`, and those
/// must have different numbers.
#[derive(Clone, Copy, Debug)]
pub struct InodeNumbering {
    root: InodeId,
}

/// The number of different aliases that a directory can have. It gets one for each parent in which
/// it needs an alias, chosen by a hash. An alias is numbered in the bits from `ALIAS_SHIFT` up,
/// which in the id of a snapshot's inode identify the snapshot (see `SnapshotId::slot`).
const ALIASES: u64 = SnapshotId::SLOTS as u64 - 1;
const ALIAS_SHIFT: u32 = 48;

impl InodeNumbering {
    /// Returns the node id of one of the aliases of `dir`, which is not in a snapshot.
    pub(crate) fn alias(dir: InodeId, hash: u64) -> u64 {
        dir.0 | (hash % ALIASES + 1) << ALIAS_SHIFT
    }

    /// Whether `node` is an alias: a second node id of a directory.
    ///
    /// When another mount has renamed a directory into a new parent, the next lookup there makes
    /// the kernel move the directory's only dentry. That fails with ESTALE if one of the locks for
    /// the move is held. The repeated lookup then gets an alias, which the kernel takes for a new
    /// inode and gives a new dentry. The module `directory_nodes` has the details.
    ///
    /// The kernel must not be allowed to cache the attributes of an alias or the names in it,
    /// because recalls invalidate only real node ids.
    #[must_use]
    pub fn is_alias(node: u64) -> bool {
        !InodeId(node).is_snapshot() && node >> ALIAS_SHIFT != 0
    }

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
        } else if Self::is_alias(number) {
            InodeId(number).original()
        } else if self.root.is_in_snapshot() {
            InodeId(number).in_snapshot_of(self.root)
        } else {
            InodeId(number)
        }
    }
}
