//! Commits: atomic changes to the content and attributes of a file.
//!
//! A commit lists edits, not the resulting content. The state machine applies them to whatever the
//! file contains at that point, so commits of different clients merge.

use std::collections::BTreeSet;

use crate::{
    ChunkRef, ChunkSlice, Extent, InodeId, SessionId, SetAttr, Timestamp, acl::ACCESS_ACL_XATTR,
};

/// Maximum number of inode numbers that a session can lease at once.
pub const INODE_NUMBER_LEASE_MAX: u32 = 1 << 16;

/// Maximum number of *logged changes* of a client, and also of the changes in one batch. With
/// write-behind, a client completes changes locally, queues them in a log, and sends them to the
/// leader in batches.
pub const LOGGED_CHANGES_MAX: usize = 1024;

/// Maximum number of bytes of file data in a client's write-behind log.
pub const LOGGED_BYTES_MAX: u64 = 8 << 20;

/// Maximum number of bytes of metadata that one change in a write-behind log adds.
pub const LOGGED_METADATA_BYTES_MAX: u64 = 4096;

/// Maximum number of names that a client has reserved without asking the leader.
pub const LOCAL_RESERVATIONS_MAX: usize = 256;

/// Maximum number of directories for which one request takes the [`DirectoryClaim`] without
/// changing them.
pub const CLAIMED_DIRECTORIES_MAX: usize = 128;

/// Maximum number of [`SupersededFiles`] of one commit.
pub const SUPERSEDED_FILES_MAX: usize = 1 << 14;

/// A fencing token for changes in a directory. A client gets the claim with an exclusive lease on
/// the directory, and sends it with each change that it has decided locally under that lease.
///
/// The claim *holds* while no other session has changed the directory, its names, or the files that
/// have their only name in it. If the lease has timed out and another session has interfered, the
/// claim lets the state machine reject the change.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct DirectoryClaim {
    /// The session that has changed a name last.
    pub writer: SessionId,
    /// Grows whenever another session becomes the writer.
    pub epoch: u64,
}

impl DirectoryClaim {
    /// The epoch of the session that has created a directory.
    pub const FIRST_EPOCH: u64 = 1;

    /// Never holds.
    pub const BROKEN: Self = Self {
        writer: SessionId(0),
        epoch: u64::MAX,
    };

    /// The claim for an exclusive lease on a single name. `lapses` is how often the session had
    /// failed to answer a recall, according to the Raft log, when the lease was granted.
    ///
    /// Such a claim never holds in the state machine. Instead, the leader removes it from a commit
    /// if no other session can have used the name.
    #[must_use]
    pub fn of_name(lapses: u32) -> Self {
        Self {
            writer: SessionId(0),
            epoch: lapses.into(),
        }
    }

    /// Returns the argument of [`Self::of_name`], if this is such a claim.
    #[must_use]
    pub fn name_lapses(self) -> Option<u32> {
        u32::try_from(self.epoch)
            .ok()
            .filter(|_| self.writer == SessionId(0))
    }
}

/// Changes to one file, applied atomically.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileCommit {
    /// The file.
    pub ino: InodeId,
    /// Creates the inode. Several sessions can open a new file under its reserved name, so this is
    /// ignored if another of them has already created the inode.
    pub create: Option<NewInode>,
    /// Moves the current content to the trash and starts from an empty file (`O_TRUNC`).
    pub replace: bool,
    /// Takes over the content of another file in constant time, and leaves that file empty. The
    /// same credential must have created it without a name, in the same subvolume. If this is set,
    /// `chunks` and `edits` must be empty.
    pub move_from: Option<InodeId>,
    /// Chunks that were uploaded for this commit, with the nodes that acknowledged them.
    pub chunks: Vec<ChunkRef>,
    /// Applied in order.
    pub edits: Vec<Edit>,
    /// Attributes to set. If the content changes and no modification time is given, the leader's
    /// clock is used.
    pub attrs: SetAttr,
    /// If set, the commit fails with `PreconditionFailed` unless this holds.
    pub precondition: Option<CommitPrecondition>,
}

/// The state that a commit requires of its file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CommitPrecondition {
    /// The inode does not exist yet, so that this commit creates it. Without this precondition,
    /// another session that has opened the same reserved name may commit first.
    Uncreated,
    /// No other session has changed the name of the new file since this claim on its directory was
    /// current. The client has reserved the name locally under an exclusive lease, without asking
    /// the leader.
    Claimed(DirectoryClaim),
    /// The file has this [`Attr::data_version`](crate::Attr::data_version).
    DataVersion(u64),
    /// A directory entry refers to a certain version of a file, or does not exist.
    Entry {
        /// Directory.
        parent: InodeId,
        /// Name in the directory.
        name: Vec<u8>,
        /// The file and its [`Attr::data_version`](crate::Attr::data_version); `None` if the name
        /// must be free.
        file: Option<(InodeId, u64)>,
    },
}

impl FileCommit {
    /// A commit that changes nothing.
    #[must_use]
    pub fn new(ino: InodeId) -> Self {
        Self {
            ino,
            create: None,
            replace: false,
            move_from: None,
            chunks: Vec::new(),
            edits: Vec::new(),
            attrs: SetAttr::default(),
            precondition: None,
        }
    }
}

/// A regular file that its first commit creates.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewInode {
    /// How the file is linked into the directory.
    pub link: NewLink,
    /// Directory. With [`NewLink::None`], the directory in which the file last had a name.
    pub parent: InodeId,
    /// Name in the directory. With [`NewLink::None`], empty if the file never had a name.
    pub name: Vec<u8>,
    /// Permission bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group. The client has already applied the inheritance from a set-group-id directory.
    pub gid: u32,
    /// When the file was opened. Also the initial value of its other times.
    pub btime: Timestamp,
    /// Extended attributes, as names and values, including an inherited access ACL.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// The modification time of the directory was set after the file was opened, and must not
    /// change.
    pub keeps_parent_mtime: bool,
    /// Files that are unlinked when this one gets its name. Requires [`NewLink::Replacing`].
    pub supersedes: Option<SupersededFiles>,
}

impl NewInode {
    /// Returns the directory and the name of each superseded file.
    pub fn superseded_entries(&self) -> impl Iterator<Item = (InodeId, &Vec<u8>)> {
        self.supersedes
            .iter()
            .flat_map(|files| files.names.iter().map(|name| (files.parent, name)))
    }
}

/// Files that a new file makes obsolete, such as the parts from which it was cloned.
///
/// They are unlinked in the same step that names the new file, so their share of the quota is
/// available to it. The commit fails with `PreconditionFailed` unless all are regular files.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SupersededFiles {
    /// Directory.
    pub parent: InodeId,
    /// At most [`SUPERSEDED_FILES_MAX`] names in the directory.
    pub names: BTreeSet<Vec<u8>>,
}

/// How a new file enters the namespace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NewLink {
    /// The file has no name, and exists only while a session has it open.
    None,
    /// The file gets its name. If another file has taken the name, the new file goes to the trash
    /// instead.
    Shared,
    /// The file gets its name. If another file has taken the name, the commit fails.
    Exclusive,
    /// The file goes to the trash under its name.
    Trash,
    /// The file gets its name. Whatever has the name loses it, as in a rename. The name was not
    /// reserved, so the commit applies the default ACL and the group of the directory. If the new
    /// file replaces a regular file, it gets the owner, group, mode and ACL of that file instead,
    /// as if that file had been overwritten.
    Replacing {
        /// Bits to clear from the mode, unless the directory has a default ACL.
        umask: u32,
    },
}

impl NewLink {
    /// Returns whether the commit is meant to add a directory entry.
    #[must_use]
    pub fn adds_name(self) -> bool {
        match self {
            Self::Shared | Self::Exclusive | Self::Replacing { .. } => true,
            Self::None | Self::Trash => false,
        }
    }
}

/// One change to the content of a file. Offsets, lengths and sizes are in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Edit {
    /// Writes at an offset, extending the file if necessary.
    Write(Extent),
    /// Writes at the end of the file.
    Append(ChunkSlice),
    /// Sets the size.
    Truncate {
        /// The new size.
        size: u64,
    },
    /// Sets the size unless the file is already larger.
    Extend {
        /// The minimum size.
        size: u64,
    },
    /// Turns a range into a hole, without changing the size.
    PunchHole {
        /// Start of the range.
        offset: u64,
        /// Length of the range.
        length: u64,
    },
    /// Replaces a range by the extents and holes of another range, sharing their chunks. The copy
    /// stops at the end of the source, and extends the file if necessary.
    Copy {
        /// The source file, which may be this one. It is read as it was before the commit.
        source: InodeId,
        /// Start of the range in the source.
        source_offset: u64,
        /// Start of the range in this file.
        offset: u64,
        /// Length of the range.
        length: u64,
    },
}

/// Reserves a name for a new file, from `open` until the file's first commit creates the directory
/// entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NameReservation {
    /// Directory.
    pub parent: InodeId,
    /// Name in the directory.
    pub name: Vec<u8>,
    /// The inode number that the file will have.
    pub ino: InodeId,
    /// Permission bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Bits that the leader clears from `mode`, unless the directory has a default ACL.
    pub umask: u32,
    /// The encoded access ACL that the file inherits; empty if there is none. Set by the leader.
    pub access_acl: Vec<u8>,
}

impl NameReservation {
    /// The extended attributes with which the file starts, as names and values.
    #[must_use]
    pub fn inherited_xattrs(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        if self.access_acl.is_empty() {
            return Vec::new();
        }
        vec![(ACCESS_ACL_XATTR.to_vec(), self.access_acl.clone())]
    }
}
