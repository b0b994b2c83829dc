//! The chunk table: one record for each chunk that a file references, that a metadata backup holds
//! (keeps from being deleted), or that is in an erasure-coded stripe. While garbage collection is
//! halted, the other chunks keep their records too.
//!
//! *Cluster time* is the clock that stamps the Raft log.

use std::ops::{Bound, Deref};

use dfs_types::{
    ChunkId, ChunkRef, NodeId, SubvolumeId,
    class::{ClassPolicy, StorageClass},
    credential::Capability,
    layout::Replicas,
    redundancy::MemberNeed,
};
use prost::Message;

use super::stripe::{StoredMembership, StripeMembership};
use crate::kv::{TableId, TableSchema, TableValue, Tables};

/// Chunk records by id. Only `chunk_store::store` writes it.
pub(crate) const CHUNKS: TableSchema<ChunkId, ChunkRecord> = TableSchema::new(TableId::Chunks);

/// The part of a chunk id that the indexes store: its first eight bytes, which keep the chunks of
/// neighboring inodes together, and four bytes of the hash. Prefixes sort like ids. Chunks with the
/// same prefix, which are rare, share an index entry.
pub(super) type IdPrefix = [u8; 12];

pub(crate) fn prefix_of(id: ChunkId) -> IdPrefix {
    *id.0.first_chunk().expect("an id is longer than its prefix")
}

/// The chunks whose ids start with `prefix`, sorted.
pub(crate) fn with_prefix(
    tables: &Tables,
    prefix: IdPrefix,
) -> impl Iterator<Item = (ChunkId, ChunkRecord)> + use<> {
    tables.scan(CHUNKS, &prefix, Bound::Unbounded)
}

/// The chunks after `after`, sorted.
pub(crate) fn all_after(
    tables: &Tables,
    after: Option<ChunkId>,
) -> impl Iterator<Item = (ChunkId, ChunkRecord)> + use<> {
    let start = after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
    tables.scan(CHUNKS, &(), start)
}

/// Where a reference to a chunk comes from. References are counted separately for each state.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LinkState {
    /// A file with at least one name.
    Linked,
    /// A trash entry.
    Trashed,
    /// An unlinked file that is not in the trash. It is deleted once no session has it open.
    Garbage,
    /// An earlier version of a file, which a snapshot contains.
    Snapshot,
}

impl LinkState {
    /// All states, in the order of their discriminants.
    pub const ALL: [Self; 4] = [Self::Linked, Self::Trashed, Self::Garbage, Self::Snapshot];
}

/// The strongest reason for keeping a chunk. The numbers are part of the stored format.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, strum::FromRepr)]
#[repr(u8)]
pub enum ChunkUsage {
    /// A file with a name references it.
    Linked = 0,
    /// A snapshot references it, but no file with a name.
    Snapshot = 1,
    /// It is kept only for the trash.
    Trash = 2,
    /// Only garbage references it.
    Garbage = 3,
    /// It has no reference, and is kept because garbage collection is halted.
    Unreferenced = 4,
    /// It has no reference, but a metadata backup holds it.
    Backup = 5,
    /// Only its stripe needs it: it is parity, or data that was deleted.
    Stripe = 6,
}

impl ChunkUsage {
    /// Whether a file with a name or a snapshot needs the chunk, so that its loss is data loss.
    #[must_use]
    pub fn is_retained(self) -> bool {
        matches!(self, Self::Linked | Self::Snapshot)
    }
}

/// The nodes that have a replica of a chunk, in ascending order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReplicaSet(Replicas);

impl ReplicaSet {
    /// Adds a node, unless it is there already.
    pub(crate) fn add(&mut self, node: NodeId) {
        if let Err(at) = self.binary_search(&node) {
            self.0.insert(at, node);
        }
    }

    pub(crate) fn remove(&mut self, node: NodeId) {
        self.0.retain(|holder| *holder != node);
    }
}

impl Deref for ReplicaSet {
    type Target = [NodeId];

    fn deref(&self) -> &[NodeId] {
        &self.0
    }
}

impl<'a> IntoIterator for &'a ReplicaSet {
    type Item = &'a NodeId;
    type IntoIter = std::slice::Iter<'a, NodeId>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// Replicas that only a metadata backup relies on. The backup was taken before the chunk joined its
/// stripe, or before the stripe was replaced. A cluster that is restored from the backup would not
/// know the present parity, so these replicas must stay.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EarlierLayout {
    /// The chunk is in a stripe, but keeps its replicas until `until_s`, in seconds of the clock
    /// that `components::backup_holds` describes.
    Replicated {
        /// The end of the hold of the last backup without the stripe.
        until_s: i64,
    },
    /// The chunk was parity or deleted data of a stripe that has been replaced by a fuller one. The
    /// chunk keeps its one replica for as long as a backup holds it.
    FormerMember,
}

/// The record of a chunk that is referenced, held or in a stripe.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkRecord {
    /// Length in bytes.
    pub length: u32,
    /// SHA-256 of the bytes.
    pub sha256: [u8; 32],
    /// All nodes that hold it, whatever their state.
    pub replicas: ReplicaSet,
    /// The subvolume whose policy the chunk follows, as the argument of
    /// [`ChunkView::replication_of`](crate::ChunkView::replication_of). The subvolume may no longer
    /// exist. The top bits are flags, which are set if files in other subvolumes share the chunk.
    pub subvolume: SubvolumeId,
    /// The cluster time of its commit, in seconds. Only a data chunk that is large enough to be
    /// erasure coded has this time.
    pub written_s: Option<u32>,
    /// Its place in a stripe; `None` if it is replicated.
    pub stripe: Option<StripeMembership>,
    /// Set if a metadata backup needs replicas of the chunk that the present state does not need.
    pub earlier_layout: Option<EarlierLayout>,
    /// Whether the chunk was committed by an untrusted client (one whose credential is confined to
    /// a subtree or mapped to another user, or the source of a mirror), and no storage node has
    /// confirmed that it exists. The first replica that a storage node reports clears the flag.
    pub is_unconfirmed: bool,
    /// Number of extents that reference it, indexed by [`LinkState`].
    pub(crate) refs: [u32; 4],
    /// The sum of the lengths of these extents.
    pub(crate) referenced_bytes: u64,
    /// The backup generation in which it was committed; see `components::backup_holds`.
    pub(crate) generation: u32,
    /// The deadline until which backups hold it. Set only while it has no reference.
    pub(crate) held_until_s: Option<i64>,
}

impl ChunkRecord {
    /// A record without replicas and references.
    pub(crate) fn new(chunk: &ChunkRef, subvolume: SubvolumeId, generation: u32) -> Self {
        Self {
            length: chunk.length,
            sha256: chunk.sha256,
            replicas: ReplicaSet::default(),
            subvolume,
            written_s: None,
            stripe: None,
            earlier_layout: None,
            is_unconfirmed: false,
            refs: [0; 4],
            referenced_bytes: 0,
            generation,
            held_until_s: None,
        }
    }

    /// Number of extents that reference the chunk, including those of snapshots, the trash and
    /// garbage. It is 0 only while a backup or a stripe needs the chunk, or garbage collection is
    /// halted.
    #[must_use]
    pub fn refs(&self) -> u64 {
        self.refs.into_iter().map(u64::from).sum()
    }

    /// Number of extents in `state` that reference the chunk.
    #[must_use]
    pub fn refs_from(&self, state: LinkState) -> u32 {
        self.refs[state as usize]
    }

    /// The sum of the lengths of the extents that reference the chunk. Bytes that clones share
    /// count once per extent, so it can exceed the length.
    #[must_use]
    pub fn referenced_bytes(&self) -> u64 {
        self.referenced_bytes
    }

    /// The strongest reason for keeping the chunk.
    #[must_use]
    pub fn usage(&self) -> ChunkUsage {
        let by_precedence = [
            (LinkState::Linked, ChunkUsage::Linked),
            (LinkState::Snapshot, ChunkUsage::Snapshot),
            (LinkState::Trashed, ChunkUsage::Trash),
            (LinkState::Garbage, ChunkUsage::Garbage),
        ];
        let without_reference = match self.held_until_s {
            Some(_) => ChunkUsage::Backup,
            None if self.stripe.is_some() => ChunkUsage::Stripe,
            None => ChunkUsage::Unreferenced,
        };
        by_precedence
            .into_iter()
            .find(|(state, _)| self.refs_from(*state) > 0)
            .map_or(without_reference, |(_, usage)| usage)
    }

    /// Whether a file with a name, or a snapshot, references the chunk.
    #[must_use]
    pub fn is_retained(&self) -> bool {
        self.usage().is_retained()
    }

    /// Whether it is expected to stay, so that moving it is worthwhile.
    #[must_use]
    pub fn is_long_lived(&self) -> bool {
        self.is_retained() || self.usage() == ChunkUsage::Stripe
    }

    /// Whether only the trash needs it and it is in no stripe, so that the leader may move it off a
    /// full storage class, whichever class its policy names.
    #[must_use]
    pub fn is_replicated_trash(&self) -> bool {
        self.usage() == ChunkUsage::Trash && self.stripe.is_none()
    }

    /// Whether anything needs the content of the chunk, or the chunk only serves to decode the
    /// other members of its stripe.
    #[must_use]
    pub fn need(&self) -> MemberNeed {
        match self.usage() {
            ChunkUsage::Stripe => MemberNeed::Decoding,
            _ => MemberNeed::Content,
        }
    }

    /// The cluster time in seconds at which `policy` moves it to the cold class; `None` if its
    /// class does not depend on its age.
    #[must_use]
    pub fn cold_at_s(&self, policy: ClassPolicy) -> Option<u32> {
        let written_s = self.written_s.filter(|_| self.stripe.is_none())?;
        Some(written_s.saturating_add(policy.moves_after_s()?))
    }

    /// The storage class on which `policy` keeps it at the cluster time `now_s`; `None` for any.
    #[must_use]
    pub fn wanted_class(&self, policy: ClassPolicy, now_s: u32) -> Option<StorageClass> {
        let is_cold = self.cold_at_s(policy).is_some_and(|at_s| at_s <= now_s);
        if is_cold || self.stripe.is_some() {
            policy.final_class()
        } else {
            policy.class
        }
    }

    /// Whether the chunk is in a stripe, but still keeps its replicas for a metadata backup.
    #[must_use]
    pub fn keeps_replicas(&self) -> bool {
        self.replicated_until_s().is_some()
    }

    pub(crate) fn replicated_until_s(&self) -> Option<i64> {
        match self.earlier_layout? {
            EarlierLayout::Replicated { until_s } => Some(until_s),
            EarlierLayout::FormerMember => None,
        }
    }

    /// The deadlines at which the holds of metadata backups on this chunk end, so that the record
    /// must be changed.
    pub(crate) fn deadlines_s(&self) -> impl Iterator<Item = i64> + use<> {
        self.held_until_s
            .into_iter()
            .chain(self.replicated_until_s())
    }

    /// The chunk as readers see it, without a capability.
    #[must_use]
    pub fn into_chunk_ref(self, id: ChunkId) -> ChunkRef {
        ChunkRef {
            id,
            length: self.length,
            sha256: self.sha256,
            replicas: self.replicas.0,
            capability: Capability::NONE,
        }
    }
}

/// The nodes that hold a replica in `chunk`, but not in `other`.
pub(crate) fn holders_only_of<'a>(
    chunk: &'a ChunkRecord,
    other: Option<&'a ChunkRecord>,
) -> impl Iterator<Item = NodeId> + 'a {
    let holders = chunk.replicas.iter().copied();
    holders.filter(move |node| other.is_none_or(|other| !other.replicas.contains(node)))
}

/// Fields that are zero take no space, so a typical record has about 50 bytes.
#[derive(Message)]
struct StoredChunkRecord {
    #[prost(uint32, tag = "1")]
    length: u32,
    #[prost(bytes = "vec", tag = "2")]
    sha256: Vec<u8>,
    #[prost(uint32, repeated, tag = "3")]
    replicas: Vec<u32>,
    #[prost(uint32, tag = "4")]
    subvolume: u32,
    #[prost(uint32, tag = "5")]
    linked_refs: u32,
    #[prost(uint32, tag = "6")]
    trashed_refs: u32,
    #[prost(uint32, tag = "7")]
    garbage_refs: u32,
    #[prost(uint32, tag = "8")]
    snapshot_refs: u32,
    #[prost(uint64, tag = "9")]
    referenced_bytes: u64,
    #[prost(uint32, tag = "10")]
    generation: u32,
    #[prost(int64, optional, tag = "11")]
    held_until_s: Option<i64>,
    #[prost(fixed32, optional, tag = "12")]
    written_s: Option<u32>,
    #[prost(message, optional, tag = "13")]
    stripe: Option<StoredMembership>,
    #[prost(int64, optional, tag = "14")]
    replicated_until_s: Option<i64>,
    #[prost(bool, tag = "15")]
    is_former_member: bool,
    #[prost(bool, tag = "16")]
    is_unconfirmed: bool,
}

impl TableValue for ChunkRecord {
    fn encode(&self) -> Vec<u8> {
        let [linked_refs, trashed_refs, garbage_refs, snapshot_refs] = self.refs;
        let stored = StoredChunkRecord {
            length: self.length,
            sha256: self.sha256.to_vec(),
            replicas: self.replicas.iter().map(|node| node.0).collect(),
            subvolume: self.subvolume.0,
            linked_refs,
            trashed_refs,
            garbage_refs,
            snapshot_refs,
            referenced_bytes: self.referenced_bytes,
            generation: self.generation,
            held_until_s: self.held_until_s,
            written_s: self.written_s,
            stripe: self.stripe.map(Into::into),
            replicated_until_s: self.replicated_until_s(),
            is_former_member: self.earlier_layout == Some(EarlierLayout::FormerMember),
            is_unconfirmed: self.is_unconfirmed,
        };
        stored.encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let stored = StoredChunkRecord::decode(bytes).ok()?;
        Some(Self {
            length: stored.length,
            sha256: stored.sha256.try_into().ok()?,
            replicas: ReplicaSet(stored.replicas.into_iter().map(NodeId).collect()),
            subvolume: SubvolumeId(stored.subvolume),
            written_s: stored.written_s,
            stripe: match stored.stripe {
                Some(membership) => Some(membership.parse()?),
                None => None,
            },
            earlier_layout: match stored.replicated_until_s {
                Some(until_s) => Some(EarlierLayout::Replicated { until_s }),
                None => stored
                    .is_former_member
                    .then_some(EarlierLayout::FormerMember),
            },
            is_unconfirmed: stored.is_unconfirmed,
            refs: [
                stored.linked_refs,
                stored.trashed_refs,
                stored.garbage_refs,
                stored.snapshot_refs,
            ],
            referenced_bytes: stored.referenced_bytes,
            generation: stored.generation,
            held_until_s: stored.held_until_s,
        })
    }
}

#[cfg(test)]
mod tests {
    use dfs_types::{StripeId, erasure::ErasureScheme};

    use super::*;

    fn record(refs: [u32; 4]) -> ChunkRecord {
        let mut replicas = ReplicaSet::default();
        for node in [5, 1, 3, 1] {
            replicas.add(NodeId(node));
        }
        ChunkRecord {
            length: 4 << 20,
            sha256: [7; 32],
            replicas,
            subvolume: SubvolumeId::NONE,
            written_s: None,
            stripe: None,
            earlier_layout: None,
            is_unconfirmed: false,
            refs,
            referenced_bytes: 4 << 20,
            generation: 0,
            held_until_s: None,
        }
    }

    #[test]
    fn encoding_is_compact_and_reversible() {
        let typical = record([1, 0, 0, 0]);
        assert_eq!(&*typical.replicas, [1, 3, 5].map(NodeId));
        // This is a large part of the size of the store per file.
        assert_eq!(typical.encode().len(), 51);
        let shared = ChunkRecord {
            subvolume: SubvolumeId(9),
            generation: 2,
            held_until_s: Some(0),
            written_s: Some(0),
            is_unconfirmed: true,
            stripe: Some(StripeMembership {
                id: StripeId::generate(ChunkId::MIN),
                scheme: ErasureScheme::new(10, 4).unwrap(),
                data_count: 9,
                index: 12,
            }),
            ..record([1, 2, 3, 4])
        };
        assert_eq!(ChunkRecord::decode(&shared.encode()), Some(shared));
    }

    #[test]
    fn usage_is_that_of_the_strongest_reference() {
        let refs = [[1; 4], [0, 1, 1, 1], [0, 1, 1, 0], [0, 0, 1, 0], [0; 4]];
        assert_eq!(
            refs.map(|refs| record(refs).usage()),
            [
                ChunkUsage::Linked,
                ChunkUsage::Snapshot,
                ChunkUsage::Trash,
                ChunkUsage::Garbage,
                ChunkUsage::Unreferenced
            ]
        );
    }
}
