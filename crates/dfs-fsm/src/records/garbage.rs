//! Garbage: unlinked files and removed trees that are not in the trash. They are deleted once no
//! session has them open.

use std::{ops::Bound, sync::Arc};

use dfs_types::{CredentialId, InodeId};
use prost::Message;

use super::trash::{FormerAncestor, TrashEntry};
use crate::kv::{Direction, TableId, TableSchema, TableValue, Tables};

/// Inode number -> entry.
pub(crate) const GARBAGE: TableSchema<InodeId, GarbageEntry> = TableSchema::new(TableId::Garbage);

/// Index: (time of the unlink, inode number).
pub(crate) const GARBAGE_BY_AGE: TableSchema<(i64, InodeId), ()> =
    TableSchema::new(TableId::GarbageByAge);

/// An unlinked inode that is not in the trash.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct GarbageEntry {
    /// When it lost its name, in nanoseconds.
    pub(crate) unlinked_ns: i64,
    pub(crate) origin: GarbageOrigin,
}

impl GarbageEntry {
    /// The entry of content that leaves or bypasses the trash.
    pub(crate) fn of(entry: TrashEntry) -> Self {
        Self {
            unlinked_ns: entry.at_ns,
            origin: GarbageOrigin::Unlinked {
                parent: entry.parent,
                path: entry.path,
                ancestors: entry.ancestors,
            },
        }
    }
}

/// Where an unlinked file came from. For a client whose credential is confined to a subtree or
/// mapped to another user, this determines whether it can still use the file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum GarbageOrigin {
    /// The location of its last name, as in [`TrashEntry`].
    Unlinked {
        parent: InodeId,
        path: Arc<[u8]>,
        ancestors: Vec<FormerAncestor>,
    },
    /// The inode has no former path: it was created without a name, or holds content that a commit
    /// has detached from a file. The value is the credential of that commit. An inode that the
    /// target of a mirror has dropped has this origin too, with an id that no credential has.
    CreatedBy(CredentialId),
}

impl GarbageOrigin {
    pub(crate) fn into_path(self) -> Option<Arc<[u8]>> {
        match self {
            Self::Unlinked { path, .. } => Some(path),
            Self::CreatedBy(_) => None,
        }
    }
}

#[derive(Message)]
struct StoredGarbageEntry {
    #[prost(int64, tag = "1")]
    unlinked_ns: i64,
    #[prost(uint64, tag = "2")]
    parent: u64,
    #[prost(bytes = "vec", tag = "3")]
    path: Vec<u8>,
    #[prost(bytes = "vec", optional, tag = "4")]
    creator: Option<Vec<u8>>,
    #[prost(message, repeated, tag = "5")]
    ancestors: Vec<FormerAncestor>,
}

impl TableValue for GarbageEntry {
    fn encode(&self) -> Vec<u8> {
        let mut stored = StoredGarbageEntry {
            unlinked_ns: self.unlinked_ns,
            ..StoredGarbageEntry::default()
        };
        match &self.origin {
            GarbageOrigin::Unlinked {
                parent,
                path,
                ancestors,
            } => {
                stored.ancestors = ancestors.clone();
                stored.parent = parent.0;
                stored.path = path.to_vec();
            }
            GarbageOrigin::CreatedBy(creator) => stored.creator = Some(creator.0.to_vec()),
        }
        stored.encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let stored = StoredGarbageEntry::decode(bytes).ok()?;
        let origin = match stored.creator {
            Some(creator) => GarbageOrigin::CreatedBy(CredentialId::from_slice(&creator)?),
            None => GarbageOrigin::Unlinked {
                parent: InodeId(stored.parent),
                path: stored.path.into(),
                ancestors: stored.ancestors,
            },
        };
        Some(Self {
            unlinked_ns: stored.unlinked_ns,
            origin,
        })
    }
}

pub(crate) fn get(tables: &Tables, ino: InodeId) -> Option<GarbageEntry> {
    tables.get(GARBAGE, &ino)
}

pub(crate) fn by_age(
    tables: &Tables,
    direction: Direction,
) -> impl Iterator<Item = (i64, InodeId)> + use<> {
    let entries = tables.range(
        GARBAGE_BY_AGE,
        Bound::Unbounded,
        Bound::Unbounded,
        direction,
    );
    entries.map(|(key, ())| key)
}
