//! Options, arguments and results of file system operations.
//!
//! The codes F3, F7 and F8 refer to the rules in `docs/semantics.md`.

use std::{sync::atomic::AtomicU64, time::Duration};

use dfs_client::StatFs;
use dfs_types::{Attr, FileKind, InodeId, SubvolumeId, Timestamp, XattrPresence, lock::LockClass};

/// Maximum size of a write request, bytes. The kernel splits larger writes.
pub const WRITE_BYTES_MAX: u32 = 1 << 20;
/// The number of free inodes that is reported without a quota. dfs has no limit then, but some
/// applications refuse to work if the number is 0.
const INODES_FREE: u64 = 1 << 32;

/// Options of a mount.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MountOptions {
    /// The inode that is the root of the mount.
    pub root: InodeId,
    /// Whether a file can be modified only through the handle that created it (F7).
    pub write_once: bool,
    /// Maximum time for which the kernel may cache names and attributes. A client that reads from
    /// metadata followers gets no cache leases from the leader, and itself caches for this time.
    /// Zero disables all caching of metadata.
    pub attr_timeout: Duration,
    /// Maximum time until written data is committed in the background, unless its file is hidden.
    /// Zero disables those commits.
    pub commit_interval: Duration,
    /// When other mounts see a new or rewritten file.
    pub visibility: Visibility,
    /// Whether changes in directories that only this mount uses return before they are durable
    /// (F8).
    pub write_behind: bool,
}

impl Default for MountOptions {
    fn default() -> Self {
        Self {
            root: InodeId::ROOT,
            write_once: false,
            attr_timeout: Duration::from_secs(1),
            commit_interval: Duration::from_secs(5),
            visibility: Visibility::Live,
            write_behind: false,
        }
    }
}

/// When other mounts see a file that open(2) has created or truncated (F3).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Visibility {
    /// When it is complete. Until then the file is *hidden*.
    Commit,
    /// Before open(2) returns. Its data follows with each background commit.
    Live,
}

/// The thread that makes a request. The default value is root in an unknown process.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Caller {
    /// File system user id.
    pub uid: u32,
    /// File system group id. Supplementary groups are not known.
    pub gid: u32,
    /// Thread id; 0 if it is in another pid namespace.
    pub pid: u32,
    /// File mode creation mask. Known only for requests that create an inode.
    pub umask: u32,
    /// What the kernel has decided about the set-id bits of the file that the request changes.
    pub set_id: SetIdDecision,
}

impl Caller {
    /// Whether the caller has `CAP_FSETID`, so that a file which it modifies keeps its set-id bits.
    pub(crate) fn keeps_set_id(self) -> bool {
        match self.set_id {
            SetIdDecision::Unknown => self.uid == 0,
            SetIdDecision::Keep => true,
            SetIdDecision::Clear => false,
        }
    }
}

/// Whether a request clears set-id bits. That depends on the caller's capabilities and groups, which
/// only the kernel knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SetIdDecision {
    /// The request has no flag for this, or the mount has not negotiated the flag. Root is then
    /// assumed to have `CAP_FSETID`, and other users to lack it.
    #[default]
    Unknown,
    /// The bits stay.
    Keep,
    /// The bits are cleared.
    Clear,
}

/// The flags of open(2).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenMode(i32);

impl OpenMode {
    /// Wraps `O_*` flags. Those that do not concern the file system are ignored.
    pub fn from_flags(flags: i32) -> Self {
        Self(flags)
    }

    pub(crate) fn reads(self) -> bool {
        self.0 & libc::O_ACCMODE != libc::O_WRONLY
    }

    pub(crate) fn writes(self) -> bool {
        self.0 & libc::O_ACCMODE != libc::O_RDONLY
    }

    pub(crate) fn appends(self) -> bool {
        self.0 & libc::O_APPEND != 0
    }

    pub(crate) fn truncates(self) -> bool {
        self.0 & libc::O_TRUNC != 0
    }

    /// Whether execve(2) opens the file, which the kernel marks with `__FMODE_EXEC`.
    pub(crate) fn executes(self) -> bool {
        const FMODE_EXEC: i32 = 0x20;
        self.0 & FMODE_EXEC != 0
    }

    pub(crate) fn is_exclusive(self) -> bool {
        self.0 & libc::O_EXCL != 0
    }

    pub(crate) fn modifies(self) -> bool {
        self.writes() || self.truncates()
    }
}

/// A new file handle.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenReply {
    /// Identifies the open file in later calls.
    pub handle: u64,
    /// Whether the kernel keeps or invalidates its cached pages.
    pub caching: CacheMode,
    /// Whether closing a descriptor of this handle commits the file.
    pub needs_flush: bool,
}

/// Whether opening a file keeps or invalidates its cached pages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CacheMode {
    /// The cached pages are valid.
    Keep,
    /// The cached pages may be stale, and the kernel must drop them.
    Drop,
}

/// Where a write goes. Offsets are in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteOffset {
    /// At this offset.
    At(u64),
    /// At the end of the file (`O_APPEND`).
    End {
        /// The offset at which the kernel has put the data in its page cache.
        expected: u64,
    },
    /// Like `End`, with `O_DIRECT`.
    DirectEnd {
        /// The size that the kernel has for the file.
        expected: u64,
    },
    /// At this offset, as write-back of a shared mapping. The kernel picks any writable handle.
    Mapped(u64),
}

/// The supported modes of fallocate(2).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FallocateMode {
    /// Extends the file to the end of the range.
    Extend,
    /// Keeps the size, even if the range lies after the end. Nothing to do, since dfs does not
    /// reserve space.
    KeepSize,
    /// Fills the range with zeros and keeps the size.
    Punch,
    /// Fills the range with zeros and extends the file to its end.
    Zero,
}

impl FallocateMode {
    /// Decodes the mode of fallocate(2); `None` if dfs does not support it.
    pub fn from_mode(mode: i32) -> Option<Self> {
        const ZERO_KEEP: i32 = libc::FALLOC_FL_ZERO_RANGE | libc::FALLOC_FL_KEEP_SIZE;
        const PUNCH: i32 = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        match mode {
            0 => Some(Self::Extend),
            libc::FALLOC_FL_KEEP_SIZE => Some(Self::KeepSize),
            PUNCH | ZERO_KEEP => Some(Self::Punch),
            libc::FALLOC_FL_ZERO_RANGE => Some(Self::Zero),
            _ => None,
        }
    }
}

/// Attributes, and how long the kernel may cache them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AttrReply {
    /// The attributes, including uncommitted changes made on this mount.
    pub attr: Attr,
    /// How long the attributes may be cached; zero if not at all.
    pub ttl: Duration,
}

/// A dentry with the attributes of its inode, and how long the kernel may cache each.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EntryReply {
    /// The attributes, including uncommitted changes made on this mount.
    pub attr: Attr,
    /// How long the attributes may be cached; zero if not at all.
    pub attr_ttl: Duration,
    /// How long the dentry may be cached; zero if not at all.
    pub entry_ttl: Duration,
}

impl EntryReply {
    pub(crate) fn uncached(attr: Attr) -> Self {
        Self {
            attr,
            attr_ttl: Duration::ZERO,
            entry_ttl: Duration::ZERO,
        }
    }

    /// Forbids the kernel to cache the attributes. This is needed, for example, for a reply whose
    /// attributes the kernel adopts even if the inode was invalidated since the request.
    pub(crate) fn without_attr_ttl(self) -> Self {
        Self {
            attr_ttl: Duration::ZERO,
            ..self
        }
    }
}

/// Commit counters of this process.
#[derive(Debug, Default)]
pub struct CommitStats {
    /// Commits that succeeded.
    pub succeeded: AtomicU64,
    /// Failures after which dirty data was discarded.
    pub failed: AtomicU64,
}

/// A lock owner: the file, the lock class, and the kernel's id of the process or open file.
pub type LockOwnerKey = (InodeId, LockClass, u64);

/// The values of statfs(2). Sizes count file content once, not every replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FileSystemSpace {
    /// Size of the file system.
    pub total_bytes: u64,
    /// The part of `total_bytes` that is not in use.
    pub free_bytes: u64,
    /// The part of `free_bytes` that can be written now.
    pub available_bytes: u64,
    /// Number of used and free inodes.
    pub total_inodes: u64,
    /// Number of inodes that can be created.
    pub free_inodes: u64,
}

impl From<StatFs> for FileSystemSpace {
    fn from(stats: StatFs) -> Self {
        let cluster_free =
            stats.usable_bytes(stats.capacity_bytes.saturating_sub(stats.used_bytes));
        // df(1) shows total minus free as used. If the usage exceeds the quota, report the usage as
        // the total, so that the used figure stays correct.
        let (total_bytes, free_bytes) = match stats.quota.bytes {
            Some(limit) => (
                limit.max(stats.usage.bytes),
                limit.saturating_sub(stats.usage.bytes),
            ),
            None => (stats.usable_bytes(stats.capacity_bytes), cluster_free),
        };
        let (total_inodes, free_inodes) = match stats.quota.inodes {
            Some(limit) => (
                limit.max(stats.usage.inodes),
                limit.saturating_sub(stats.usage.inodes),
            ),
            None => (stats.inodes.saturating_add(INODES_FREE), INODES_FREE),
        };
        Self {
            total_bytes,
            free_bytes,
            available_bytes: free_bytes
                .min(cluster_free)
                .min(stats.usable_bytes(stats.available_bytes)),
            total_inodes,
            free_inodes,
        }
    }
}

/// Attributes of a directory of which only the inode number is known.
pub(crate) fn placeholder_attr(ino: InodeId) -> Attr {
    Attr {
        ino,
        kind: FileKind::Directory,
        mode: 0o755,
        uid: 0,
        gid: 0,
        size: 0,
        nlink: 2,
        atime: Timestamp::default(),
        mtime: Timestamp::default(),
        ctime: Timestamp::default(),
        btime: Timestamp::default(),
        rdev: 0,
        generation: 0,
        data_version: 0,
        allocated_bytes: 0,
        allocated_blocks: 0,
        xattrs: XattrPresence::default(),
        subvolume: SubvolumeId::NONE,
        write_once: false,
    }
}

#[cfg(test)]
mod tests {
    use dfs_types::subvolume::{Quota, Usage};

    use super::*;

    fn bytes(limit: Option<u64>) -> (u64, u64, u64) {
        let space = FileSystemSpace::from(StatFs {
            capacity_bytes: 2000,
            used_bytes: 1200,
            backup_bytes: 0,
            available_bytes: 800,
            inodes: 50,
            replication: 2,
            erasure: None,
            quota: Quota {
                bytes: limit,
                inodes: None,
            },
            usage: Usage {
                bytes: 100,
                inodes: 5,
            },
        });
        (space.total_bytes, space.free_bytes, space.available_bytes)
    }

    #[test]
    fn available_space_is_limited_by_the_quota_and_the_cluster() {
        assert_eq!(bytes(None), (1000, 400, 400));
        assert_eq!(bytes(Some(300)), (300, 200, 200));
        assert_eq!(bytes(Some(5000)), (5000, 4900, 400));
        assert_eq!(bytes(Some(60)), (100, 0, 0));
    }
}
