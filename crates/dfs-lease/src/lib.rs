//! The lease protocol that keeps the metadata caches of clients coherent, as pure state machines.
//!
//! The model is volume leases (Yin, Alvisi, Dahlin and Lin, "Volume leases for consistency in
//! large-scale systems", 1999). A client registers with the metadata leader as a *holder*. It may
//! have any number of *leases* on directories and inodes, which do not expire by themselves. It may
//! use them only during its *term*, a period of [`LEASE_TERM`] that it renews periodically. One
//! renewal therefore keeps all of its leases valid. This term is unrelated to the Raft term.
//!
//! | type | owner | content |
//! |---|---|---|
//! | [`LeaseTable`] | the metadata leader | who holds which lease, and the recalls not yet acknowledged |
//! | [`CacheTable`] | a client | the inodes and dentries that it may use without a request |
//! | [`KernelLoans`] | a mount | the dentries that its kernel may use without a request |
//!
//! # Invariant
//!
//! Before a change is proposed to Raft, the leader stops granting leases on the change's
//! [`Target`]s, and sends a [`Recall`] to every other holder of such a lease. The leader then waits
//! until each holder has acknowledged the recall, or until the term that the holder had at that
//! moment has ended. A holder applies all earlier recalls before it begins a new term, and its
//! kernel caches nothing beyond the term. When the change is applied, no other client therefore has
//! a valid copy of a target, and reads never have to wait for a change.
//!
//! # Brief leases
//!
//! A lease on a directory is cheap to keep, but every change in the directory sends a recall to all
//! its holders. Once these recalls delay writers too much, the directory is *contended*. Its users
//! then get leases on single names, on single files and on the permissions of the directory
//! instead, so that a change recalls only the clients that use the changed name or file. These
//! leases are *brief*: they end with the holder's current term, so no message is needed to end
//! them.
//!
//! # Exclusive leases
//!
//! A client that is the only one to change a directory also gets an [`ExclusiveLease`] on it, like
//! an NFSv4.1 delegation. The client can then create names, and in write-behind mode make other
//! changes, without asking the leader first. When another client's access conflicts with that
//! lease, the leader recalls all exclusive leases of the holder, which responds by sending its
//! pending reservations and changes. This is the only case in which a read waits. The leader waits
//! for at most two terms, or for one term if the holder is silent. If the wait times out, the
//! leases have *lapsed*. Changes that the holder sends later are fenced by the [`DirectoryClaim`]
//! that came with the lease: they fail if another session has interfered in the meantime.
//!
//! In a contended directory, a client that is about to create a file gets an exclusive lease on
//! that one name only. "Who may create a name" in `docs/metadata.md` compares these mechanisms.
//!
//! # Time
//!
//! No type in this crate reads a clock. A point in time is a [`Duration`] since an origin that the
//! owner of the type chooses. Clocks need no synchronization: a holder counts its term from before
//! it sends the renewal request, and the leader counts from the request's arrival, so the term ends
//! on the holder first.

mod cache;
mod loans;
mod table;

use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::Arc,
    time::Duration,
};

use dfs_types::{InodeId, SubvolumeId, commit::DirectoryClaim};

pub use crate::{
    cache::{CacheStamp, CacheTable, CachedPage, EntryTarget, Leased, Validity},
    loans::{KERNEL_DELAY_MAX, KernelLoans, Loan},
    table::{
        ChangeId, ChangeOrigin, ExclusiveWait, HolderOwner, HolderStats, Lapse, LeaseLimits,
        LeaseStats, LeaseTable, NameFate, ReadStamp, RecallBatch, RecallWait,
    },
};

/// Length of a term on the leader's clock. An unresponsive holder can delay a recall of cached
/// metadata for at most this long.
pub const LEASE_TERM: Duration = Duration::from_secs(2);
/// Length of a term on the holder's clock, which may run 1/16 slower than the leader's.
pub const HOLDER_TERM: Duration = Duration::from_millis(1875);

/// What the holder of an exclusive lease may do without a request. The modes are ordered:
/// `WriteBehind` includes `Names`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum ExclusiveMode {
    /// The holder reserves the names of new files locally. Other clients may still read the
    /// directory.
    Names,
    /// The holder completes changes locally, and queues them in a log that it sends later. No other
    /// client has a lease on the directory or on its files.
    WriteBehind,
}

/// The right to change one directory without asking the leader first.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ExclusiveLease {
    /// The kinds of changes that the lease allows.
    pub mode: ExclusiveMode,
    /// The fencing token that the holder sends with these changes, as their precondition.
    pub claim: DirectoryClaim,
}

/// Identifies the leases of one client process with one leader. Never reused, and never 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct HolderId(pub u64);

/// What a lease covers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum LeaseKey {
    /// The present and absent names of a directory, its parent, and the attributes and layouts of
    /// those entries that have one link and are not directories. The lease survives recalls.
    Directory(InodeId),
    /// The attributes and the layout of one inode. The first recall ends the lease. A brief lease
    /// lasts until the end of the term instead.
    Inode(InodeId),
    /// The names in a directory that have this hash. Always brief.
    Name(InodeId, u32),
    /// The attributes of a directory that do not change with its entries, which are all except the
    /// timestamps and the link count. Always brief.
    Permissions(InodeId),
}

impl LeaseKey {
    /// Returns the directory or inode.
    #[must_use]
    pub fn ino(self) -> InodeId {
        match self {
            Self::Directory(ino) | Self::Inode(ino) => ino,
            Self::Name(dir, _) | Self::Permissions(dir) => dir,
        }
    }
}

/// A name in a directory, which need not exist.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct DentryName {
    /// The directory.
    pub dir: InodeId,
    /// The name, without `/`.
    pub name: Arc<[u8]>,
}

impl DentryName {
    /// Copies `name`.
    #[must_use]
    pub fn new(dir: InodeId, name: &[u8]) -> Self {
        Self {
            dir,
            name: name.into(),
        }
    }

    /// Returns the key of the brief lease on this name. A hash collision only causes a needless
    /// recall.
    fn brief_lease(&self) -> LeaseKey {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&self.name);
        LeaseKey::Name(self.dir, hash as u32)
    }
}

/// A piece of metadata whose cached copies a change makes stale.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Target {
    /// A dentry: whether the name exists, and which inode it refers to.
    Name(DentryName),
    /// The attributes and the content of an inode.
    Inode(InodeId),
    /// The attributes of a directory that [`LeaseKey::Permissions`] covers. A change with this
    /// target also has the directory as an `Inode` target.
    Permissions(InodeId),
}

/// Tells a holder to stop using a part of its cache.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Recall {
    /// The name is about to change. The kernel must forget it too.
    Name(DentryName),
    /// The inode is about to change. The kernel must forget its attributes too.
    Inode(InodeId),
    /// The lease on a directory has ended. The kernel need not be invalidated: the leader goes on
    /// recalling each change in the directory until the current term ends, or until the holder
    /// [releases](LeaseTable::release) the lease.
    Directory(InodeId),
    /// A name in this directory is about to change, but the holder may not list the directory, so
    /// the leader does not reveal the name. The lease on the directory has ended. The holder cannot
    /// tell which dentry to invalidate, so it acknowledges only after everything in its kernel's
    /// cache has timed out.
    Unlisted(InodeId),
    /// All exclusive leases of the holder have ended. The holder acknowledges once the leader has
    /// received the reservations and the logged changes that were made under them.
    Exclusive,
    /// The subvolume was removed, so the subvolume id in the cached attributes of its inodes is
    /// outdated. The kernel does not cache that id, and needs no invalidation.
    Subvolume(SubvolumeId),
    /// Any cached metadata may have changed, except for the parts that the kernel caches.
    All,
}

impl From<&Target> for Recall {
    fn from(target: &Target) -> Self {
        match target {
            Target::Name(name) => Self::Name(name.clone()),
            Target::Inode(ino) | Target::Permissions(ino) => Self::Inode(*ino),
        }
    }
}
