//! Definitions for space grants that clients and the leader share.
//!
//! A *grant* is an amount of cluster space or quota that the leader promises to a client's session
//! in advance, so that the client can accept writes without a request. A *pool* is one kind of
//! space in one subvolume. A client sends *reports* with one *account* for each pool, which says
//! how much of the grant it has used and how much more it wants. See ADR 0041.

use dfs_types::SubvolumeId;

use crate::v1::{SpaceAccount, SpaceKind};

/// Maximum number of accounts in one report that the leader considers.
pub const SPACE_ACCOUNTS_MAX: usize = 1024;

/// One kind of space that the files of one subvolume use: cluster storage, or the bytes or inodes
/// of a quota.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SpacePool {
    /// Determines the unit: bytes or inodes.
    pub kind: SpaceKind,
    /// The innermost subvolume of the files, or [`SubvolumeId::NONE`].
    pub subvolume: SubvolumeId,
}

impl SpacePool {
    /// Returns the pools that the files of `subvolume` draw on. No quota applies outside of
    /// subvolumes.
    pub fn all_of(subvolume: SubvolumeId) -> impl Iterator<Item = Self> {
        [SpaceKind::Storage, SpaceKind::Bytes, SpaceKind::Inodes]
            .into_iter()
            .map(move |kind| Self { kind, subvolume })
            .filter(|pool| pool.is_limited())
    }

    /// Returns whether the pool can ever run out.
    #[must_use]
    pub fn is_limited(self) -> bool {
        self.kind == SpaceKind::Storage || self.subvolume != SubvolumeId::NONE
    }

    /// Returns the most that a session is granted beyond its needs while space is plentiful, in the
    /// unit of the pool. A client asks for more when half of this slack is left, and the other half
    /// lasts for many round trips at full speed.
    #[must_use]
    pub fn slack_max(self) -> u64 {
        match self.kind {
            SpaceKind::Storage | SpaceKind::Bytes => 256 << 20,
            SpaceKind::Inodes => 4096,
        }
    }
}

impl SpaceAccount {
    /// Returns the pool that the account draws on.
    #[must_use]
    pub fn pool(&self) -> SpacePool {
        SpacePool {
            kind: self.kind(),
            subvolume: SubvolumeId(self.subvolume),
        }
    }
}
