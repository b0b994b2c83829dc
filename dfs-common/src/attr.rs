//! POSIX inode attributes.

use serde::{Deserialize, Serialize};

use crate::id::{FileId, InodeId};

/// The type of an inode.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum FileKind {
    /// Regular file.
    File,
    /// Directory.
    Directory,
    /// Symbolic link.
    Symlink,
    /// Named pipe.
    Fifo,
    /// Unix socket node.
    Socket,
    /// Character device node.
    CharDevice,
    /// Block device node.
    BlockDevice,
}

/// Attributes of an inode. Times are nanoseconds since the Unix epoch, negative before it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Attr {
    /// Inode number.
    pub ino: InodeId,
    /// Type of the inode.
    pub kind: FileKind,
    /// Permission bits, `0o7777` at most.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Size in bytes; for a symbolic link, the length of its target.
    pub size: u64,
    /// Number of hard links; for a directory, 2 plus the number of its subdirectories.
    pub nlink: u32,
    /// Access time in nanoseconds.
    pub atime_ns: i64,
    /// Modification time in nanoseconds.
    pub mtime_ns: i64,
    /// Change time in nanoseconds.
    pub ctime_ns: i64,
    /// Device number of a device node.
    pub rdev: u32,
    /// Incremented by every change to the inode.
    pub generation: u64,
    /// Committed version of a regular file; `None` before the first commit and for other inode
    /// types.
    pub file_id: Option<FileId>,
}

/// The new value of a timestamp.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SetTime {
    /// The metadata leader's clock.
    Now,
    /// Nanoseconds since the Unix epoch.
    At(i64),
    /// Like `At`, for a write that is committed after it happened. Applications have already
    /// observed the ctime of that write, so the commit must preserve it.
    Observed {
        /// Nanoseconds since the Unix epoch.
        at_ns: i64,
        /// The ctime that applications have observed, in nanoseconds since the Unix epoch.
        ctime_ns: i64,
    },
}

impl SetTime {
    /// Resolves to nanoseconds since the Unix epoch, given the current time `now_ns`.
    #[must_use]
    pub fn at(self, now_ns: i64) -> i64 {
        match self {
            Self::Now => now_ns,
            Self::At(at_ns) | Self::Observed { at_ns, .. } => at_ns,
        }
    }
}

/// Attributes to change; `None` leaves one unchanged. The size is not included, because a new size
/// is a new version.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SetAttr {
    /// Permission bits.
    pub mode: Option<u32>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Access time.
    pub atime: Option<SetTime>,
    /// Modification time.
    pub mtime: Option<SetTime>,
}
