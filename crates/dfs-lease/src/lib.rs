//! The lease protocol that keeps the metadata caches of clients coherent, as pure state machines.
//!
//! The model is volume leases (Yin, Alvisi, Dahlin and Lin, "Volume leases for consistency in
//! large-scale systems", 1999). A client is a *holder* of any number of *leases*, which do not
//! expire, and of one short *term*, which validates all of them.
//!
//! | type | owner | content |
//! |---|---|---|
//! | [`LeaseTable`] | the metadata leader | who holds which lease, and the recalls not yet acknowledged |
//! | [`CacheTable`] | a client | the inodes and dentries that it may use without a request |
//! | [`KernelLoans`] | a mount | the dentries that its kernel may use without a request |
//!
//! # Invariant
//!
//! Before a change is proposed, the leader stops granting leases on its [`Target`]s, and sends a
//! [`Recall`] to every other holder of one. It then waits until each has acknowledged, or until the
//! term that the holder had at that moment has ended. A holder applies all earlier recalls before it
//! begins a new term, and its kernel caches nothing beyond the term. No other client therefore has a
//! valid copy of a target when the change is applied, and reads need not wait for it.
//!
//! # Brief leases
//!
//! A lease on a directory is cheap to keep, but every change there recalls it. Once that costs too much,
//! the directory is *contended*, and its users get leases on single names, on single files and on the
//! permissions of the directory instead. A change then recalls only the clients that use what it changes.
//! These leases are *brief*: they end with the current term, so nobody has to give them back.
//!
//! # Exclusive leases
//!
//! The only client that changes a directory also gets an [`ExclusiveLease`], under which it decides
//! changes without a request. An access that conflicts with one first recalls all exclusive leases
//! of that client, which then sends what it has decided. This is the only case in which a read waits.
//! The wait ends after two terms, or after one if the client is silent. The claim of the lease then
//! decides whether what the client sends later can still be applied.
//!
//! In a contended directory, a client that is about to create a file gets only that name exclusively.
//!
//! # Time
//!
//! No type reads a clock. A point in time is a [`Duration`] since an origin that the owner of the
//! type chooses. Clocks need no synchronization, because a holder counts its term from before the
//! request, and the leader from its arrival.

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

/// Length of a term on the leader's clock. No holder delays a change for longer.
pub const LEASE_TERM: Duration = Duration::from_secs(2);
/// Length of a term on the holder's clock, which may run 1/16 slower than the leader's.
pub const HOLDER_TERM: Duration = Duration::from_millis(1875);

/// What the holder of an exclusive lease may decide. The greater mode includes the other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum ExclusiveMode {
    /// It reserves names. Other clients may read the directory.
    Names,
    /// It logs changes. No other client has a lease on the directory or on its files.
    WriteBehind,
}

/// The right to decide changes of one directory without a request.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ExclusiveLease {
    /// Which changes.
    pub mode: ExclusiveMode,
    /// The precondition with which they are sent.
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
    /// The attributes and the layout of one inode. The first recall ends the lease, unless it is brief.
    Inode(InodeId),
    /// The names in a directory that have this hash. Always brief.
    Name(InodeId, u32),
    /// The attributes of a directory that do not change with its entries: all but the times and the number
    /// of links. Always brief.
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

    /// Returns the brief lease on this name. A collision only causes a needless recall.
    fn brief_lease(&self) -> LeaseKey {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&self.name);
        LeaseKey::Name(self.dir, hash as u32)
    }
}

/// Something that a change makes stale.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Target {
    /// What a name refers to.
    Name(DentryName),
    /// The attributes and the content of an inode.
    Inode(InodeId),
    /// What [`LeaseKey::Permissions`] covers. A change of it also has the directory as an `Inode`.
    Permissions(InodeId),
}

/// Tells a holder to stop using a part of its cache.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Recall {
    /// The name is about to change. The kernel must forget it too.
    Name(DentryName),
    /// The inode is about to change. The kernel must forget its attributes too.
    Inode(InodeId),
    /// The lease on a directory has ended. The kernel may keep what it has, because the leader
    /// recalls changes until the current term ends, or until the holder [releases](LeaseTable::release) it.
    Directory(InodeId),
    /// A name that the holder may not learn is about to change in this directory. The lease has
    /// ended, and the holder acknowledges when all loans to its kernel have run out.
    Unlisted(InodeId),
    /// All exclusive leases have ended. The holder acknowledges when the leader has everything that it
    /// has decided under them.
    Exclusive,
    /// The subvolume was removed, so the attributes that name it are outdated. The kernel does not cache
    /// that attribute.
    Subvolume(SubvolumeId),
    /// Everything that the kernel does not cache may have changed.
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
