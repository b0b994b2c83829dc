//! The part of the chunk state that is kept in memory: totals over the chunk tables, counters that
//! tell the leader whether chunks have changed, and whether garbage collection is halted.

use std::ops::{AddAssign, SubAssign};

use dfs_proto::v1;
use dfs_types::{ChunkId, InodeId, NodeId};
use imbl::{OrdMap, Vector};
use prost::Message;

use crate::{
    error::{ApplyError, RefcountUnderflow},
    kv::{Key, KeyBuffer, TableId, TableSchema, TableValue, Tables, protobuf_record},
    records::{ChunkGroup, ChunkRecord, ChunkUsage, chunk::holders_only_of},
};

/// Number of recent changes of chunk records for which the chunk id is remembered. The ids take 5
/// MB, and cover a few seconds at the highest rate of changes.
const RECENT_CHANGES_MAX: usize = 1 << 17;

/// A number of chunks and their bytes. The arithmetic saturates, because no decision to delete data
/// depends on it.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ChunkTotals {
    /// Number of chunks.
    #[prost(uint64, tag = "1")]
    pub chunks: u64,
    /// Their bytes, counting one replica.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
}
protobuf_record!(ChunkTotals);

impl ChunkTotals {
    /// The totals of one chunk of `length` bytes.
    #[must_use]
    pub fn one(length: u32) -> Self {
        Self {
            chunks: 1,
            bytes: length.into(),
        }
    }

    /// The totals of `count` replicas of each chunk.
    #[must_use]
    pub fn times(self, count: u32) -> Self {
        Self {
            chunks: self.chunks.saturating_mul(count.into()),
            bytes: self.bytes.saturating_mul(count.into()),
        }
    }
}

impl From<ChunkTotals> for v1::ChunkTotals {
    fn from(ChunkTotals { chunks, bytes }: ChunkTotals) -> Self {
        Self { chunks, bytes }
    }
}

impl AddAssign for ChunkTotals {
    fn add_assign(&mut self, other: Self) {
        self.chunks = self.chunks.saturating_add(other.chunks);
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

impl SubAssign for ChunkTotals {
    fn sub_assign(&mut self, other: Self) {
        self.chunks = self.chunks.saturating_sub(other.chunks);
        self.bytes = self.bytes.saturating_sub(other.bytes);
    }
}

/// Totals of the pending deletes of one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PendingDeleteStats {
    /// Number of replicas.
    pub replicas: u64,
    /// Their size in bytes. Orphan chunks, whose length is unknown, count as 0.
    pub bytes: u64,
}

/// Cluster-wide counters that do not depend on the state of the storage nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ClusterCounters {
    /// Inodes that have a name.
    pub inodes: u64,
    /// Sessions.
    pub sessions: u64,
    /// Chunks that files with a name reference.
    pub chunks: u64,
    /// Bytes of `chunks`, counting one replica.
    pub file_bytes: u64,
    /// Chunks that snapshots reference, but no linked file.
    pub snapshot_chunks: u64,
    /// Bytes of `snapshot_chunks`, counting one replica.
    pub snapshot_bytes: u64,
    /// Replicas of `snapshot_chunks`.
    pub snapshot_replicas: u64,
    /// Bytes of `snapshot_replicas`.
    pub snapshot_replica_bytes: u64,
    /// Trash entries.
    pub trash_files: u64,
    /// Chunks that are kept only for the trash.
    pub trash_chunks: u64,
    /// Bytes of `trash_chunks`, counting one replica.
    pub trash_bytes: u64,
    /// Replicas of `trash_chunks`.
    pub trash_replicas: u64,
    /// Bytes of `trash_replicas`.
    pub trash_replica_bytes: u64,
    /// Unlinked files that are not in the trash and have not been released.
    pub garbage_files: u64,
    /// Chunks that only `garbage_files` reference.
    pub garbage_chunks: u64,
    /// Bytes of `garbage_chunks`, counting one replica.
    pub garbage_bytes: u64,
    /// Replicas of `garbage_chunks`.
    pub garbage_replicas: u64,
    /// Bytes of `garbage_replicas`.
    pub garbage_replica_bytes: u64,
    /// Chunks that only metadata backups hold.
    pub backup_chunks: u64,
    /// Bytes of `backup_chunks`, counting one replica.
    pub backup_bytes: u64,
    /// Replicas of `backup_chunks`.
    pub backup_replicas: u64,
    /// Bytes of `backup_replicas`.
    pub backup_replica_bytes: u64,
    /// Replicas that are waiting to be deleted.
    pub pending_deletes: u64,
}

/// Sums and counters of the chunk tables. Cloning is O(1).
#[derive(Clone, Debug, Default)]
pub struct ChunkSummary {
    header: SummaryHeader,
    nodes: OrdMap<NodeId, NodeSummary>,
    /// Contains no empty totals.
    groups: OrdMap<(ChunkGroup, ChunkUsage), ChunkTotals>,
    /// Sums of `groups`, indexed by [`ChunkUsage`].
    by_usage: [UsageTotals; 7],
    /// Sum over `nodes`.
    pending_deletes: u64,
    /// For each of the latest increments of `chunks_version`, the chunk that has changed. This list
    /// is not stored and differs between metadata nodes, so no command may depend on it.
    recent_changes: Vector<ChunkId>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct SummaryHeader {
    /// See [`ChunkSummary::chunks_version`](crate::ChunkSummary::chunks_version).
    chunks_version: u64,
    /// The part of [`ChunkSummary::dependency_version`](crate::ChunkSummary::dependency_version)
    /// that all nodes share.
    cluster_version: u64,
    /// Set by the first reference count underflow; see `update::refcount`.
    gc_halt: Option<RefcountUnderflow>,
    /// Number of erasure-coded stripes in which several members are on the same node.
    crowded_stripes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct NodeSummary {
    replicas: ChunkTotals,
    pending_deletes: ChunkTotals,
    /// The node's own part of
    /// [`ChunkSummary::dependency_version`](crate::ChunkSummary::dependency_version).
    version: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct UsageTotals {
    chunks: ChunkTotals,
    replicas: ChunkTotals,
}

impl ChunkSummary {
    pub(crate) fn load(tables: &Tables) -> Self {
        let mut summary = Self {
            header: tables.get(CHUNK_HEADER, &()).unwrap_or_default(),
            nodes: tables.load_map(CHUNK_NODE_TOTALS),
            ..Self::default()
        };
        for (key, totals) in tables.all(CHUNK_GROUP_TOTALS) {
            summary.add_to_group(key, totals);
        }
        let nodes = summary.nodes.values();
        summary.pending_deletes = nodes.map(|node| node.pending_deletes.chunks).sum();
        summary
    }

    /// Writes what has changed since `saved`, which is the summary that the tables contain.
    pub(crate) fn save(&self, saved: &Self, tables: &mut Tables) {
        // The header is not written while it has its default value. Its versions never return to 0,
        // so a written header never has to be deleted for equal states to have equal records.
        if self.header != saved.header {
            tables.put(CHUNK_HEADER, &(), &self.header);
        }
        tables.save_map(CHUNK_NODE_TOTALS, &saved.nodes, &self.nodes);
        tables.save_map(CHUNK_GROUP_TOTALS, &saved.groups, &self.groups);
    }

    /// Returns the counters of chunks and replicas. The other fields of the result are 0.
    pub(crate) fn counters(&self) -> ClusterCounters {
        let [
            linked,
            snapshot,
            trash,
            garbage,
            _unreferenced,
            backup,
            _stripe,
        ] = self.by_usage;
        ClusterCounters {
            chunks: linked.chunks.chunks,
            file_bytes: linked.chunks.bytes,
            snapshot_chunks: snapshot.chunks.chunks,
            snapshot_bytes: snapshot.chunks.bytes,
            snapshot_replicas: snapshot.replicas.chunks,
            snapshot_replica_bytes: snapshot.replicas.bytes,
            trash_chunks: trash.chunks.chunks,
            trash_bytes: trash.chunks.bytes,
            trash_replicas: trash.replicas.chunks,
            trash_replica_bytes: trash.replicas.bytes,
            garbage_chunks: garbage.chunks.chunks,
            garbage_bytes: garbage.chunks.bytes,
            garbage_replicas: garbage.replicas.chunks,
            garbage_replica_bytes: garbage.replicas.bytes,
            backup_chunks: backup.chunks.chunks,
            backup_bytes: backup.chunks.bytes,
            backup_replicas: backup.replicas.chunks,
            backup_replica_bytes: backup.replicas.bytes,
            pending_deletes: self.pending_deletes,
            ..ClusterCounters::default()
        }
    }

    /// The totals of [`ChunkView::records_on`](crate::ChunkView::records_on), without a scan.
    #[must_use]
    pub fn replicas_on(&self, node: NodeId) -> ChunkTotals {
        self.node(node).replicas
    }

    pub(crate) fn pending_deletes_on(&self, node: NodeId) -> PendingDeleteStats {
        let totals = self.node(node).pending_deletes;
        PendingDeleteStats {
            replicas: totals.chunks,
            bytes: totals.bytes,
        }
    }

    /// Returns the pending delete totals of each node that has any.
    pub fn pending_delete_stats(&self) -> impl Iterator<Item = (NodeId, PendingDeleteStats)> + '_ {
        self.nodes
            .keys()
            .map(|node| (*node, self.pending_deletes_on(*node)))
            .filter(|(_, stats)| stats.replicas > 0)
    }

    /// The totals of all chunks by group and usage, sorted, without a scan. Combinations without
    /// chunks are left out.
    pub fn groups(&self) -> impl Iterator<Item = (ChunkGroup, ChunkUsage, ChunkTotals)> + '_ {
        self.groups
            .iter()
            .map(|((group, usage), totals)| (*group, *usage, *totals))
    }

    /// A counter that advances whenever a chunk record is created, changed or removed, or a policy
    /// of erasure coding or of storage classes changes.
    #[must_use]
    pub fn chunks_version(&self) -> u64 {
        self.header.chunks_version
    }

    /// Returns the chunks whose records were created, changed or removed since `version` of
    /// [`Self::chunks_version`], once for each change. Returns `None` if that is too long ago.
    #[must_use]
    pub fn changed_since(&self, version: u64) -> Option<impl ExactSizeIterator<Item = ChunkId>> {
        let count = usize::try_from(self.chunks_version().checked_sub(version)?).ok()?;
        let changes = &self.recent_changes;
        (count <= changes.len()).then(|| changes.iter().rev().take(count).copied())
    }

    /// A counter that advances whenever a chunk may have come to depend on a dead or draining node:
    /// the node gains a replica, one of its chunks loses a replica or changes its subvolume and is
    /// then under-replicated, any node changes its `ReplicaClass`, or a replication factor changes.
    /// Writes to other nodes and deletions do not advance it.
    ///
    /// Before the leader finishes a drain or removes a node, it scans the node's chunks to see
    /// whether any still depends on the node. An unchanged counter shows that the result of that
    /// scan is still valid.
    #[must_use]
    pub fn dependency_version(&self, node: NodeId) -> u64 {
        self.header.cluster_version + self.node(node).version
    }

    /// Advances the dependency version of all nodes. Must be called when the replica class of a
    /// node or a replication factor changes.
    pub(crate) fn invalidate_scans(&mut self) {
        self.header.cluster_version += 1;
    }

    /// Advances the dependency version of one node.
    pub(crate) fn invalidate_scans_of(&mut self, node: NodeId) {
        self.node_mut(node).version += 1;
    }

    /// Advances the version of the chunks, because a policy of erasure coding or of classes has
    /// changed.
    pub(crate) fn note_policy_change(&mut self) {
        self.header.chunks_version += 1;
        self.recent_changes.clear();
    }

    /// The number of [`ChunkView::crowded_stripes`](crate::ChunkView::crowded_stripes), without a
    /// scan.
    #[must_use]
    pub fn crowded_stripes(&self) -> u64 {
        self.header.crowded_stripes
    }

    pub(crate) fn add_crowded_stripes(&mut self, count: i64) {
        self.header.crowded_stripes = self.header.crowded_stripes.saturating_add_signed(count);
    }

    /// Returns the underflow that halted garbage collection, if any.
    #[must_use]
    pub fn gc_halt(&self) -> Option<RefcountUnderflow> {
        self.header.gc_halt
    }

    /// Rejects a command that would delete data while garbage collection is halted.
    pub(crate) fn check_gc_running(&self) -> Result<(), ApplyError> {
        match self.gc_halt() {
            Some(source) => Err(ApplyError::GcHalted { source }),
            None => Ok(()),
        }
    }

    pub(crate) fn halt_gc(&mut self, cause: RefcountUnderflow) {
        self.header.gc_halt.get_or_insert(cause);
    }

    pub(crate) fn resume_gc(&mut self) {
        self.header.gc_halt = None;
    }

    /// Accounts for the creation, change or removal of a record.
    pub(crate) fn replace_chunk(
        &mut self,
        id: ChunkId,
        before: Option<&ChunkRecord>,
        after: Option<&ChunkRecord>,
    ) {
        self.header.chunks_version += 1;
        if self.recent_changes.len() == RECENT_CHANGES_MAX {
            self.recent_changes.pop_front();
        }
        self.recent_changes.push_back(id);
        if let Some(before) = before {
            let totals = ChunkTotals::one(before.length);
            self.remove_from_group((ChunkGroup::of(before), before.usage()), totals);
            for node in holders_only_of(before, after) {
                self.node_mut(node).replicas -= totals;
            }
        }
        if let Some(after) = after {
            let totals = ChunkTotals::one(after.length);
            self.add_to_group((ChunkGroup::of(after), after.usage()), totals);
            for node in holders_only_of(after, before) {
                let summary = self.node_mut(node);
                summary.replicas += totals;
                summary.version += 1;
            }
        }
    }

    pub(crate) fn add_pending_delete(&mut self, node: NodeId, length: u32) {
        self.node_mut(node).pending_deletes += ChunkTotals::one(length);
        self.pending_deletes += 1;
    }

    pub(crate) fn remove_pending_delete(&mut self, node: NodeId, length: u32) {
        self.node_mut(node).pending_deletes -= ChunkTotals::one(length);
        self.pending_deletes = self.pending_deletes.saturating_sub(1);
    }

    fn add_to_group(&mut self, key: (ChunkGroup, ChunkUsage), totals: ChunkTotals) {
        *self.groups.entry(key).or_default() += totals;
        let (group, usage) = key;
        let sums = &mut self.by_usage[usage as usize];
        sums.chunks += totals;
        sums.replicas += totals.times(group.replicas.into());
    }

    fn remove_from_group(&mut self, key: (ChunkGroup, ChunkUsage), totals: ChunkTotals) {
        let remaining = self.groups.entry(key).or_default();
        *remaining -= totals;
        if remaining.chunks == 0 {
            self.groups.remove(&key);
        }
        let (group, usage) = key;
        let sums = &mut self.by_usage[usage as usize];
        sums.chunks -= totals;
        sums.replicas -= totals.times(group.replicas.into());
    }

    fn node(&self, node: NodeId) -> NodeSummary {
        self.nodes.get(&node).copied().unwrap_or_default()
    }

    fn node_mut(&mut self, node: NodeId) -> &mut NodeSummary {
        self.nodes.entry(node).or_default()
    }
}

const CHUNK_HEADER: TableSchema<(), SummaryHeader> = TableSchema::new(TableId::ChunkHeader);

#[derive(Message)]
struct StoredSummaryHeader {
    #[prost(uint64, tag = "1")]
    chunks_version: u64,
    #[prost(uint64, tag = "2")]
    cluster_version: u64,
    #[prost(bytes = "vec", optional, tag = "3")]
    halted_by_chunk: Option<Vec<u8>>,
    #[prost(uint64, optional, tag = "4")]
    halted_by_inode: Option<u64>,
    #[prost(uint64, tag = "5")]
    crowded_stripes: u64,
}

impl TableValue for SummaryHeader {
    fn encode(&self) -> Vec<u8> {
        let (halted_by_chunk, halted_by_inode) = match self.gc_halt {
            Some(RefcountUnderflow::Chunk(id)) => (Some(id.0.to_vec()), None),
            Some(RefcountUnderflow::Inode(ino)) => (None, Some(ino.0)),
            None => (None, None),
        };
        let stored = StoredSummaryHeader {
            chunks_version: self.chunks_version,
            cluster_version: self.cluster_version,
            halted_by_chunk,
            halted_by_inode,
            crowded_stripes: self.crowded_stripes,
        };
        stored.encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let stored = StoredSummaryHeader::decode(bytes).ok()?;
        let gc_halt = match (stored.halted_by_chunk, stored.halted_by_inode) {
            (Some(id), _) => Some(RefcountUnderflow::Chunk(ChunkId(id.try_into().ok()?))),
            (None, Some(ino)) => Some(RefcountUnderflow::Inode(InodeId(ino))),
            (None, None) => None,
        };
        Some(Self {
            chunks_version: stored.chunks_version,
            cluster_version: stored.cluster_version,
            gc_halt,
            crowded_stripes: stored.crowded_stripes,
        })
    }
}

const CHUNK_NODE_TOTALS: TableSchema<NodeId, NodeSummary> =
    TableSchema::new(TableId::ChunkNodeTotals);

#[derive(Message)]
struct StoredNodeSummary {
    #[prost(uint64, tag = "1")]
    replicas: u64,
    #[prost(uint64, tag = "2")]
    replica_bytes: u64,
    #[prost(uint64, tag = "3")]
    pending_deletes: u64,
    #[prost(uint64, tag = "4")]
    pending_delete_bytes: u64,
    #[prost(uint64, tag = "5")]
    version: u64,
}

impl TableValue for NodeSummary {
    fn encode(&self) -> Vec<u8> {
        let stored = StoredNodeSummary {
            replicas: self.replicas.chunks,
            replica_bytes: self.replicas.bytes,
            pending_deletes: self.pending_deletes.chunks,
            pending_delete_bytes: self.pending_deletes.bytes,
            version: self.version,
        };
        stored.encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let stored = StoredNodeSummary::decode(bytes).ok()?;
        Some(Self {
            replicas: ChunkTotals {
                chunks: stored.replicas,
                bytes: stored.replica_bytes,
            },
            pending_deletes: ChunkTotals {
                chunks: stored.pending_deletes,
                bytes: stored.pending_delete_bytes,
            },
            version: stored.version,
        })
    }
}

const CHUNK_GROUP_TOTALS: TableSchema<(ChunkGroup, ChunkUsage), ChunkTotals> =
    TableSchema::new(TableId::ChunkGroupTotals);

impl Key for ChunkUsage {
    fn encode(&self, out: &mut KeyBuffer) {
        out.push(*self as u8);
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        Self::from_repr(<u8 as Key>::decode(input)?)
    }
}
