//! The indexes of the chunk table, and the *pending deletes*: the replicas that storage nodes have
//! to delete.
//!
//! | table | key | value |
//! |---|---|---|
//! | [`CHUNKS_BY_NODE`] | node, id prefix | |
//! | [`CHUNKS_BY_GROUP`] | subvolume, number of replicas, role, id prefix | |
//! | [`HELD_CHUNKS`] | deadline, chunk id | |
//! | [`PENDING_DELETES`] | node, chunk id | length |
//!
//! The index by node has an entry per replica, so it is large. To save space, the indexes by node
//! and by group store only a prefix of each chunk id. An entry exists while the node or group has
//! any chunk with that prefix. A *group* is the chunks with the same subvolume, number of replicas
//! and role in erasure coding. They all have the same replication factor, so the leader finds the
//! chunks with too few or too many replicas without visiting any other chunk.
//!
//! No key depends on the state of a node or on a replication factor, so a node failure or a new
//! setting changes no record. The leader derives the redundancy by scanning the indexes.
//!
//! A pending delete is removed only when its node acknowledges the deletion or leaves the cluster.

use std::ops::Bound;

use dfs_types::{ChunkId, NodeId, SubvolumeId, erasure::ErasureScheme, redundancy::MemberNeed};

use super::chunk::{self, ChunkRecord, EarlierLayout, IdPrefix};
use crate::kv::{Key, KeyBuffer, TableId, TableSchema, Tables};

pub(crate) const CHUNKS_BY_NODE: TableSchema<(NodeId, IdPrefix), ()> =
    TableSchema::new(TableId::ChunksByNode);

/// The chunks on `node` after `after`, sorted. Each costs one seek in the chunk table, and the
/// seeks ascend, so every page of that table is read at most once.
pub(crate) fn records_on(
    tables: &Tables,
    node: NodeId,
    after: Option<ChunkId>,
) -> impl Iterator<Item = (ChunkId, ChunkRecord)> + use<> {
    let start = (node, chunk::prefix_of(after.unwrap_or(ChunkId::MIN)));
    let entries = tables.scan(CHUNKS_BY_NODE, &node, Bound::Included(&start));
    let tables = tables.clone();
    entries
        .flat_map(move |((_, prefix), ())| chunk::with_prefix(&tables, prefix))
        .filter(move |(id, chunk)| Some(*id) > after && chunk.replicas.contains(&node))
}

/// The role of a chunk in erasure coding.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ChunkRole {
    /// It is replicated, and too small to be erasure coded.
    Small,
    /// It is replicated, and large enough to be erasure coded.
    Large,
    /// It is a data chunk of a stripe.
    Data(ErasureScheme),
    /// It is a data chunk that no file references any more, but that its stripe needs to decode the
    /// other members.
    Dead(ErasureScheme),
    /// It is parity.
    Parity(ErasureScheme),
    /// It is parity of a stripe with at most half the data chunks of its scheme, so that two such
    /// stripes can be merged.
    ShortParity(ErasureScheme),
    /// It is a data chunk of a stripe, and also keeps its replicas for a metadata backup
    /// ([`EarlierLayout::Replicated`]).
    ReplicatedData(ErasureScheme),
    /// It belonged to a stripe that was replaced, and is kept for a metadata backup
    /// ([`EarlierLayout::FormerMember`]).
    FormerMember,
}

impl ChunkRole {
    fn of(chunk: &ChunkRecord) -> Self {
        let Some(stripe) = chunk.stripe else {
            return match chunk.earlier_layout {
                Some(EarlierLayout::FormerMember) => Self::FormerMember,
                _ => chunk.written_s.map_or(Self::Small, |_| Self::Large),
            };
        };
        let is_data = stripe.index < stripe.data_count;
        match chunk.need() {
            _ if chunk.keeps_replicas() => Self::ReplicatedData(stripe.scheme),
            MemberNeed::Content => Self::Data(stripe.scheme),
            MemberNeed::Decoding if is_data => Self::Dead(stripe.scheme),
            MemberNeed::Decoding if stripe.data_count * 2 <= stripe.scheme.data() as usize => {
                Self::ShortParity(stripe.scheme)
            }
            MemberNeed::Decoding => Self::Parity(stripe.scheme),
        }
    }

    /// The scheme of the chunk's stripe; `None` if it is replicated.
    #[must_use]
    pub fn scheme(self) -> Option<ErasureScheme> {
        match self {
            Self::Small | Self::Large | Self::FormerMember => None,
            Self::Data(scheme)
            | Self::ReplicatedData(scheme)
            | Self::Dead(scheme)
            | Self::Parity(scheme)
            | Self::ShortParity(scheme) => Some(scheme),
        }
    }
}

/// One byte for the variant, followed by the numbers of data and parity chunks if it has a scheme.
impl Key for ChunkRole {
    fn encode(&self, out: &mut KeyBuffer) {
        out.push(match self {
            Self::Small => 0,
            Self::Large => 1,
            Self::Data(_) => 2,
            Self::Dead(_) => 3,
            Self::Parity(_) => 4,
            Self::ShortParity(_) => 5,
            Self::ReplicatedData(_) => 6,
            Self::FormerMember => 7,
        });
        if let Some(scheme) = self.scheme() {
            (scheme.data() as u8, scheme.parity() as u8).encode(out);
        }
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        let with_scheme = match u8::decode(input)? {
            0 => return Some(Self::Small),
            1 => return Some(Self::Large),
            2 => Self::Data,
            3 => Self::Dead,
            4 => Self::Parity,
            5 => Self::ShortParity,
            6 => Self::ReplicatedData,
            7 => return Some(Self::FormerMember),
            _ => return None,
        };
        let (data, parity) = <(u8, u8)>::decode(input)?;
        ErasureScheme::new(data.into(), parity.into()).map(with_scheme)
    }
}

/// The chunks of one subvolume that have the same role and the same number of recorded replicas.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ChunkGroup {
    /// See [`ChunkRecord::subvolume`].
    pub subvolume: SubvolumeId,
    /// Number of replicas, whatever the state of their nodes. 255 stands for 255 or more.
    pub replicas: u8,
    /// Whether the chunks are in stripes, or could be.
    pub role: ChunkRole,
}

impl ChunkGroup {
    /// Returns the group that a chunk belongs to.
    #[must_use]
    pub fn of(chunk: &ChunkRecord) -> Self {
        Self {
            subvolume: chunk.subvolume,
            replicas: u8::try_from(chunk.replicas.len()).unwrap_or(u8::MAX),
            role: ChunkRole::of(chunk),
        }
    }
}

impl Key for ChunkGroup {
    fn encode(&self, out: &mut KeyBuffer) {
        (self.subvolume, self.replicas, self.role).encode(out);
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        let (subvolume, replicas, role) = Key::decode(input)?;
        Some(Self {
            subvolume,
            replicas,
            role,
        })
    }
}

/// An entry exists while the group has any chunk with that prefix.
pub(crate) const CHUNKS_BY_GROUP: TableSchema<(ChunkGroup, IdPrefix), ()> =
    TableSchema::new(TableId::ChunksByGroup);

/// The chunks of `group` that are not below `first`, sorted.
pub(crate) fn records_in(
    tables: &Tables,
    group: ChunkGroup,
    first: ChunkId,
) -> impl Iterator<Item = (ChunkId, ChunkRecord)> + use<> {
    let start = (group, chunk::prefix_of(first));
    let entries = tables.scan(CHUNKS_BY_GROUP, &group, Bound::Included(&start));
    let tables = tables.clone();
    entries
        .flat_map(move |((_, prefix), ())| chunk::with_prefix(&tables, prefix))
        .filter(move |(id, chunk)| *id >= first && ChunkGroup::of(chunk) == group)
}

/// The chunks that are kept only for metadata backups, or that keep extra replicas for them, sorted
/// by the deadline until which they must be kept.
pub(crate) const HELD_CHUNKS: TableSchema<(i64, ChunkId), ()> =
    TableSchema::new(TableId::HeldChunks);

/// The chunks that are held until `clock_s` at the latest.
pub(crate) fn held_until(tables: &Tables, clock_s: i64) -> impl Iterator<Item = ChunkId> + use<> {
    tables
        .all(HELD_CHUNKS)
        .map_while(move |((deadline_s, id), ())| (deadline_s <= clock_s).then_some(id))
}

/// The value is the length in bytes, or 0 if it is unknown.
pub(crate) const PENDING_DELETES: TableSchema<(NodeId, ChunkId), u32> =
    TableSchema::new(TableId::PendingDeletes);

/// The pending deletes of `node` that are not below `first`, sorted, with their lengths.
pub(crate) fn pending_deletes(
    tables: &Tables,
    node: NodeId,
    first: ChunkId,
) -> impl Iterator<Item = (ChunkId, u32)> + use<> {
    tables
        .scan(PENDING_DELETES, &node, Bound::Included(&(node, first)))
        .map(|((_, id), length)| (id, length))
}
