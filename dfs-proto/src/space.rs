//! What clients and the leader must agree on about space grants.

use dfs_types::SubvolumeId;

use crate::v1::{SpaceAccount, SpaceKind};

/// Maximum number of accounts of a report that the leader considers.
pub const SPACE_ACCOUNTS_MAX: usize = 1024;

/// One kind of space, as far as the files of one subvolume can use it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SpacePool {
    /// Determines the unit: bytes or inodes.
    pub kind: SpaceKind,
    /// The innermost subvolume of the files, or [`SubvolumeId::NONE`].
    pub subvolume: SubvolumeId,
}

impl SpacePool {
    /// Returns the pools that the files of `subvolume` draw on. No quota applies outside of subvolumes.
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

    /// Returns how much a session gets beyond its needs while space is plentiful. A client asks for
    /// more when half of that is left, so this covers many round trips at full speed.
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
