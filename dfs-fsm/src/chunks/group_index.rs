//! The index of chunks by subvolume and number of recorded replicas.
//!
//! All chunks of a group have the same replication factor. The leader therefore finds the chunks
//! with too few or too many replicas without visiting the others, whatever the factors are.

use std::ops::Bound;

use dfs_common::{ChunkId, SubvolumeId};

use super::record::{self, ChunkRecord, IdPrefix};
use crate::kv::{Key, KeyBuffer, TableId, TableSchema, Tables};

/// The chunks of one subvolume that have the same number of recorded replicas.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ChunkGroup {
    /// See [`ChunkRecord::subvolume`].
    pub subvolume: SubvolumeId,
    /// Number of replicas, whatever the state of their nodes. 255 stands for 255 or more.
    pub replicas: u8,
}

impl ChunkGroup {
    /// Returns the group that a chunk belongs to.
    #[must_use]
    pub fn of(chunk: &ChunkRecord) -> Self {
        Self {
            subvolume: chunk.subvolume,
            replicas: u8::try_from(chunk.replicas.len()).unwrap_or(u8::MAX),
        }
    }
}

impl Key for ChunkGroup {
    fn encode(&self, out: &mut KeyBuffer) {
        (self.subvolume, self.replicas).encode(out);
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        let (subvolume, replicas) = Key::decode(input)?;
        Some(Self {
            subvolume,
            replicas,
        })
    }
}

/// An entry exists while the group has any chunk with that prefix.
pub(super) struct ChunksByGroup;

impl TableSchema for ChunksByGroup {
    const ID: TableId = TableId::ChunksByGroup;
    type Key = (ChunkGroup, IdPrefix);
    type Value = ();
}

/// The chunks of `group`, sorted.
pub(crate) fn records_in(
    tables: &Tables,
    group: ChunkGroup,
) -> impl Iterator<Item = (ChunkId, ChunkRecord)> + use<> {
    let entries = tables.scan::<ChunksByGroup>(&group, Bound::Unbounded);
    let tables = tables.clone();
    entries
        .flat_map(move |((_, prefix), ())| record::with_prefix(&tables, prefix))
        .filter(move |(_, chunk)| ChunkGroup::of(chunk) == group)
}
