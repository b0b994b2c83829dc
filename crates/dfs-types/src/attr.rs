//! POSIX inode attributes.

use serde::{Deserialize, Serialize};

use crate::{
    acl::{ACCESS_ACL_XATTR, DEFAULT_ACL_XATTR},
    credential::IdentityMapping,
    id::InodeId,
    time::Timestamp,
};

/// Name of the extended attribute that holds the capabilities of a file; see capabilities(7).
pub const CAPABILITY_XATTR: &[u8] = b"security.capability";

/// Name of the extended attribute that marks an incomplete copy in the trash. When a commit fails,
/// the client saves the uncommitted data in the trash, and sets this attribute if the copy lacks a
/// part of the file. The value is empty.
pub const INCOMPLETE_COPY_XATTR: &[u8] = b"user.dfs-incomplete";

/// Returns whether the extended attribute `name` describes the content of an S3 object, so that a
/// write removes it. S3 clients keep times and hashes in user metadata, and would consider a
/// changed file unchanged if these stayed.
#[must_use]
pub fn describes_object_content(name: &[u8]) -> bool {
    name.starts_with(b"user.s3.meta.") || name == b"user.s3.content-encoding"
}

/// Returns whether a credential with `identity` may ever set the extended attribute `name`.
#[must_use]
pub fn may_set_xattr(identity: IdentityMapping, name: &[u8]) -> bool {
    identity == IdentityMapping::Trusted
        || name.starts_with(b"user.")
        || matches!(name, ACCESS_ACL_XATTR | DEFAULT_ACL_XATTR)
}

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

/// Attributes of an inode.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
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
    /// Number of hard links; for a directory, 2 plus the number of its subdirectories. It is 0 for
    /// an inode that has been removed.
    pub nlink: u32,
    /// Access time.
    pub atime: Timestamp,
    /// Modification time.
    pub mtime: Timestamp,
    /// Change time.
    pub ctime: Timestamp,
    /// Birth time.
    pub btime: Timestamp,
    /// Device number of a device node.
    pub rdev: u32,
    /// Incremented by every change to the inode.
    pub generation: u64,
    /// Incremented by every commit that changes the content of a regular file, and by nothing else.
    /// It is 1 after the first commit, and 0 before it and for other inode types.
    pub data_version: u64,
    /// Bytes of a regular file that are not holes.
    pub allocated_bytes: u64,
    /// Number of [blocks](crate::layout::FILE_BLOCK_BYTES) that contain any of those bytes.
    pub allocated_blocks: u64,
    /// Whether the inode has ACLs or file capabilities.
    pub xattrs: XattrPresence,
    /// The subvolume that the inode belongs to.
    pub subvolume: crate::SubvolumeId,
    /// Whether that subvolume has the write-once policy. A policy change does not increment
    /// `generation`.
    pub write_once: bool,
}

/// Which of the extended attributes that affect permissions an inode has. The kernel requests them
/// often, and most inodes have none.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct XattrPresence {
    /// The inode has an access ACL that its mode does not express.
    pub has_access_acl: bool,
    /// The inode is a directory with a default ACL.
    pub has_default_acl: bool,
    /// The inode has file capabilities.
    pub has_capability: bool,
}

impl XattrPresence {
    /// Builds the flags from a function that says whether an extended attribute exists.
    #[must_use]
    pub fn from_fn(exists: impl Fn(&[u8]) -> bool) -> Self {
        Self {
            has_access_acl: exists(ACCESS_ACL_XATTR),
            has_default_acl: exists(DEFAULT_ACL_XATTR),
            has_capability: exists(CAPABILITY_XATTR),
        }
    }

    /// Whether there is a flag for the extended attribute `name`.
    #[must_use]
    pub fn covers(name: &[u8]) -> bool {
        Self::default().excludes(name)
    }

    /// Whether the flags show that the extended attribute `name` does not exist.
    #[must_use]
    pub fn excludes(self, name: &[u8]) -> bool {
        match name {
            ACCESS_ACL_XATTR => !self.has_access_acl,
            DEFAULT_ACL_XATTR => !self.has_default_acl,
            CAPABILITY_XATTR => !self.has_capability,
            _ => false,
        }
    }
}

/// The new value of a timestamp.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SetTime {
    /// The metadata leader's clock.
    Now,
    /// An explicit time.
    At(Timestamp),
    /// Like `At`, for a write that is committed after it happened. Applications have already
    /// observed the ctime of that write, so the commit must preserve it.
    Observed {
        /// The new value.
        at: Timestamp,
        /// The ctime that applications have observed.
        ctime: Timestamp,
    },
}

impl SetTime {
    /// Resolves to a timestamp, given the current time.
    #[must_use]
    pub fn at(self, now: Timestamp) -> Timestamp {
        match self {
            Self::Now => now,
            Self::At(at) | Self::Observed { at, .. } => at,
        }
    }
}

/// Attributes to change; `None` leaves one unchanged. The size is part of the content, and changes
/// with a [commit](crate::commit).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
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

impl SetAttr {
    /// Whether the change sets the owner or the group.
    #[must_use]
    pub fn changes_owner(&self) -> bool {
        self.uid.is_some() || self.gid.is_some()
    }
}
