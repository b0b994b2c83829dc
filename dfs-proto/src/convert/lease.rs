//! Conversion of cache leases, which let a client cache metadata, and of the recalls with which the
//! leader revokes them.

use bytes::Bytes;
use dfs_lease::{DentryName, ExclusiveLease, ExclusiveMode, LeaseKey, Recall};
use dfs_types::{InodeId, SubvolumeId};

use crate::v1::{self, recall::Kind};

/// Encodes the lease under which a client may cache an inode's attributes. The result is the number
/// of the leased inode or directory, or 0 for no lease.
#[must_use]
pub fn lease_to_wire(key: Option<LeaseKey>) -> u64 {
    key.map_or(0, |key| key.ino().0)
}

/// Decodes the lease that covers the attributes of `ino`.
#[must_use]
pub fn lease(ino: InodeId, wire: u64) -> Option<LeaseKey> {
    match InodeId(wire) {
        InodeId(0) => None,
        own if own == ino => Some(LeaseKey::Inode(ino)),
        dir => Some(LeaseKey::Directory(dir)),
    }
}

/// Encodes an exclusive lease on `dir`.
#[must_use]
pub fn exclusive_lease_to_wire(dir: InodeId, lease: ExclusiveLease) -> v1::ExclusiveLease {
    v1::ExclusiveLease {
        dir: dir.0,
        claim: Some(lease.claim.into()),
        allows_write_behind: lease.mode == ExclusiveMode::WriteBehind,
    }
}

/// Decodes an exclusive lease with its directory. Returns `None` if the message lacks the claim,
/// which is the fencing token that the client must send with its changes to the directory.
#[must_use]
pub fn exclusive_lease(wire: &v1::ExclusiveLease) -> Option<(InodeId, ExclusiveLease)> {
    let mode = if wire.allows_write_behind {
        ExclusiveMode::WriteBehind
    } else {
        ExclusiveMode::Names
    };
    let claim = wire.claim?.into();
    Some((InodeId(wire.dir), ExclusiveLease { mode, claim }))
}

impl From<&Recall> for v1::Recall {
    fn from(recall: &Recall) -> Self {
        let (kind, ino, name) = match recall {
            Recall::Name(name) => (Kind::Name, name.dir, Bytes::copy_from_slice(&name.name)),
            Recall::Inode(ino) => (Kind::Inode, *ino, Bytes::new()),
            Recall::Directory(dir) => (Kind::Directory, *dir, Bytes::new()),
            Recall::Unlisted(dir) => (Kind::Unlisted, *dir, Bytes::new()),
            Recall::Exclusive => (Kind::Exclusive, InodeId(0), Bytes::new()),
            Recall::Subvolume(id) => (Kind::Subvolume, InodeId(id.0.into()), Bytes::new()),
            Recall::All => (Kind::All, InodeId(0), Bytes::new()),
        };
        Self {
            kind: kind.into(),
            ino: ino.0,
            name,
        }
    }
}

/// A kind that a later release has added is parsed as `All`, which recalls every lease.
impl From<&v1::Recall> for Recall {
    fn from(wire: &v1::Recall) -> Self {
        let ino = InodeId(wire.ino);
        match wire.kind() {
            Kind::Name => Self::Name(DentryName::new(ino, &wire.name)),
            Kind::Inode => Self::Inode(ino),
            Kind::Directory => Self::Directory(ino),
            Kind::Unlisted => Self::Unlisted(ino),
            Kind::Exclusive => Self::Exclusive,
            Kind::Subvolume => {
                u32::try_from(wire.ino).map_or(Self::All, |id| Self::Subvolume(SubvolumeId(id)))
            }
            Kind::All => Self::All,
        }
    }
}
