//! What storage nodes hold: chunks, stripes, their redundancy and their deletion.
//!
//! Times are *cluster time*, the clock that stamps the Raft log. A *stripe* is a set of
//! erasure-coded data and parity chunks, its *members*.

use std::ops::Bound;

use dfs_types::{
    ChunkId, ChunkRef, NodeId, StripeId, SubvolumeId,
    class::{ClassPolicy, StorageClass},
    erasure::{ErasureScheme, Stripe},
    layout::Replicas,
    redundancy::ChunkRedundancy,
};

use super::ClonedFileView;
use crate::{
    components::{BackupHolds, ChunkSummary},
    core_state::CoreState,
    operations::references,
    query::{replicas, replication},
    records::{
        CROWDED_STRIPES, ChunkGroup, ChunkRecord, ChunkUsage, ReplicaClass, StorageNode,
        StripeRecord, Subvolume, chunk, chunk_index,
    },
};

/// Reads the chunks of a [`MetaState`](crate::MetaState).
#[derive(Clone, Copy)]
pub struct ChunkView<'a> {
    core: &'a CoreState,
}

impl<'a> ChunkView<'a> {
    pub(crate) fn new(core: &'a CoreState) -> Self {
        Self { core }
    }

    /// Totals and counters that need no scan.
    #[must_use]
    pub fn summary(self) -> &'a ChunkSummary {
        self.core.chunks()
    }

    /// The holds with which metadata backups keep chunks from being deleted.
    #[must_use]
    pub fn backup_holds(self) -> &'a BackupHolds {
        self.core.backups()
    }

    /// The files that share chunks with another subvolume.
    #[must_use]
    pub fn cloned_files(self) -> ClonedFileView<'a> {
        ClonedFileView::new(self.core)
    }

    // Records

    /// The record of a chunk. A chunk without references may have one too; see [`ChunkUsage`].
    #[must_use]
    pub fn get(self, id: ChunkId) -> Option<ChunkRecord> {
        self.core.chunk(id)
    }

    /// A recorded chunk as readers see it: with all nodes that hold it, sorted by number, whatever
    /// their state.
    #[must_use]
    pub fn chunk_ref(self, id: ChunkId) -> Option<ChunkRef> {
        self.get(id).map(|chunk| chunk.into_chunk_ref(id))
    }

    /// All recorded chunks after `after`, sorted.
    pub fn records_after(
        self,
        after: Option<ChunkId>,
    ) -> impl Iterator<Item = (ChunkId, ChunkRecord)> + use<> {
        chunk::all_after(self.core.tables(), after)
    }

    /// The chunks that a node holds according to the records, sorted, starting after `after`.
    pub fn records_on(
        self,
        node: NodeId,
        after: Option<ChunkId>,
    ) -> impl Iterator<Item = (ChunkId, ChunkRecord)> + use<> {
        chunk_index::records_on(self.core.tables(), node, after)
    }

    /// The ids of [`Self::records_on`], at the same cost.
    pub fn ids_on(
        self,
        node: NodeId,
        after: Option<ChunkId>,
    ) -> impl Iterator<Item = ChunkId> + use<> {
        self.records_on(node, after).map(|(id, _)| id)
    }

    /// The subvolume whose policy the chunks of a group follow.
    #[must_use]
    pub fn subvolume_of_group(self, group: ChunkGroup) -> Option<&'a Subvolume> {
        replication::governing(self.core, group.subvolume)
    }

    /// The chunks of a group, sorted, starting after `after`.
    pub fn records_in(
        self,
        group: ChunkGroup,
        after: Option<ChunkId>,
    ) -> impl Iterator<Item = (ChunkId, ChunkRecord)> + use<> {
        chunk_index::records_in(self.core.tables(), group, after.unwrap_or(ChunkId::MIN))
            .filter(move |(id, _)| Some(*id) > after)
    }

    /// The chunks of a group from `first` on, followed by those below `first`.
    pub fn records_around(
        self,
        group: ChunkGroup,
        first: ChunkId,
    ) -> impl Iterator<Item = (ChunkId, ChunkRecord)> + use<> {
        let below = self
            .records_in(group, None)
            .take_while(move |(id, _)| *id < first);
        chunk_index::records_in(self.core.tables(), group, first).chain(below)
    }

    /// The part of the replica bytes in the trash that must not be deleted early when space runs
    /// low, because a subvolume's policy sets their retention. It costs O(subvolumes).
    #[must_use]
    pub fn protected_trash_bytes(self) -> u64 {
        self.summary()
            .groups()
            .filter(|(group, usage, _)| {
                *usage == ChunkUsage::Trash
                    && self.subvolume_of_group(*group).is_some_and(|subvolume| {
                        self.core
                            .subvolumes()
                            .policy_of(subvolume.id)
                            .protects_trash()
                    })
            })
            .map(|(group, _, totals)| totals.times(group.replicas.into()).bytes)
            .fold(0, u64::saturating_add)
    }

    /// Whether `UpdateReferences` has anything to do. Until it is done, some chunks of large files
    /// have an outdated [`ChunkUsage`] or subvolume.
    #[must_use]
    pub fn has_outdated_references(self) -> bool {
        references::are_outdated(self.core)
    }

    // Stripes

    /// The record of the stripe that `chunk` is a member of.
    #[must_use]
    pub fn stripe_of(self, chunk: &ChunkRecord) -> Option<StripeRecord> {
        self.core.stripe(chunk.stripe?.id)
    }

    /// The records of the members of a stripe, data chunks first; none if it does not exist.
    #[must_use]
    pub fn stripe_members(self, id: StripeId) -> Vec<(ChunkId, ChunkRecord)> {
        let members = self.core.stripe(id).into_iter().flat_map(|s| s.members);
        members
            .filter_map(|member| Some((member.id, self.get(member.id)?)))
            .collect()
    }

    /// A stripe as storage nodes see it: with all nodes that hold its members, whatever their
    /// state.
    #[must_use]
    pub fn stripe(self, id: StripeId) -> Option<Stripe> {
        let record = self.core.stripe(id)?;
        let members = record
            .members
            .iter()
            .map(|member| self.chunk_ref(member.id));
        Some(Stripe {
            id,
            codec: record.codec,
            scheme: record.scheme,
            members: members.collect::<Option<_>>()?,
        })
    }

    /// The stripes in which members share a node, sorted, starting after `after`.
    pub fn crowded_stripes(
        self,
        after: Option<StripeId>,
    ) -> impl Iterator<Item = StripeId> + use<> {
        let start = after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let entries = self.core.tables().scan(CROWDED_STRIPES, &(), start);
        entries.map(|(id, ())| id)
    }

    // Redundancy

    /// The subvolume whose policy `chunk` follows. Files in other subvolumes may share the chunk.
    #[must_use]
    pub fn subvolume_of(self, chunk: &ChunkRecord) -> SubvolumeId {
        let subvolume = replication::governing(self.core, chunk.subvolume);
        subvolume.map_or(SubvolumeId::NONE, |subvolume| subvolume.id)
    }

    /// The replication factor of the chunks of a subvolume.
    #[must_use]
    pub fn replication_of(self, id: SubvolumeId) -> u32 {
        replication::factor_of(self.core, id)
    }

    /// Whether the chunks with this subvolume id must keep the redundancy that they have, whatever
    /// their policy says: they are shared, a policy has changed, and the leader has not finished
    /// checking whether that policy still satisfies all files that share the chunks.
    #[must_use]
    pub fn is_policy_in_doubt(self, id: SubvolumeId) -> bool {
        replication::is_policy_in_doubt(self.core, id)
    }

    /// Whether a snapshot may need the chunks with this subvolume id and usage, although the usage
    /// does not say so. The references of a deleted file count as trash or garbage, and become
    /// references of snapshots only when garbage collection deletes the file.
    #[must_use]
    pub fn may_be_deleted_from_snapshot(self, id: SubvolumeId, usage: ChunkUsage) -> bool {
        let subvolumes = self.core.subvolumes();
        matches!(usage, ChunkUsage::Trash | ChunkUsage::Garbage)
            && subvolumes.has_any_snapshot()
            && (replication::is_shared(id) || !subvolumes.with_snapshots_of(id).is_empty())
    }

    /// Like [`Self::replication_of`], if the factor of the cluster were `cluster`.
    #[must_use]
    pub fn replication_with(self, id: SubvolumeId, cluster: u32) -> u32 {
        replication::factor_with(self.core, id, cluster)
    }

    /// The scheme with which the cold chunks of a subvolume are encoded; `None` if they stay
    /// replicated.
    #[must_use]
    pub fn erasure_scheme_of(self, id: SubvolumeId) -> Option<ErasureScheme> {
        replication::scheme_of(self.core, id)
    }

    /// The age in seconds at which the chunks of a subvolume are cold.
    #[must_use]
    pub fn erasure_after_s(self, id: SubvolumeId) -> u32 {
        replication::erasure_after_s(self.core, id)
    }

    /// The number of durable replicas that a new chunk of a subvolume needs.
    #[must_use]
    pub fn write_quorum_in(self, id: SubvolumeId) -> u32 {
        replication::write_quorum_in(self.core, id)
    }

    /// The nodes that hold `chunk` or another member of its stripe, whatever their state.
    #[must_use]
    pub fn supporting_nodes(self, chunk: &ChunkRecord) -> Replicas {
        replication::supporting_nodes(self.core, chunk)
    }

    /// Counts the replicas of a chunk, and looks up its replication factor or its stripe.
    #[must_use]
    pub fn redundancy_of(self, chunk: &ChunkRecord) -> ChunkRedundancy {
        self.redundancy_among(chunk, |_| true)
    }

    /// Returns the redundancy that a chunk would have if only the nodes that `includes` accepts
    /// were left, for example the responsive ones.
    #[must_use]
    pub fn redundancy_among(
        self,
        chunk: &ChunkRecord,
        includes: impl Fn(&StorageNode) -> bool,
    ) -> ChunkRedundancy {
        replication::redundancy_among(self.core, chunk, includes)
    }

    // Storage classes

    /// The storage classes of the chunks of a subvolume.
    #[must_use]
    pub fn classes_of(self, id: SubvolumeId) -> ClassPolicy {
        replication::classes_of(self.core, id)
    }

    /// The storage class on which `chunk` belongs at the cluster time `now_s`; `None` for any.
    #[must_use]
    pub fn wanted_class(self, chunk: &ChunkRecord, now_s: u32) -> Option<StorageClass> {
        chunk.wanted_class(self.classes_of(chunk.subvolume), now_s)
    }

    /// The nodes of other classes than `class` that hold a counted replica of `chunk`.
    #[must_use]
    pub fn replicas_outside(self, chunk: &ChunkRecord, class: StorageClass) -> Replicas {
        let holders = chunk.replicas.iter();
        holders
            .filter_map(|node| self.core.cluster().node(*node))
            .filter(|node| node.replica_class() == ReplicaClass::Counted)
            .filter(|node| node.class != Some(class))
            .map(|node| node.id)
            .collect()
    }

    /// Whether any policy names a storage class. It costs O(subvolumes).
    #[must_use]
    pub fn uses_classes(self) -> bool {
        let subvolumes = self.core.subvolumes().iter();
        std::iter::once(self.core.cluster().header().classes)
            .chain(subvolumes.map(|subvolume| subvolume.policy.classes))
            .any(|policy| policy.final_class().is_some())
    }

    // Deletion

    /// Returns a removed node whose replicas or pending deletes are still recorded, and which
    /// therefore needs the command `ForgetReplicas`.
    #[must_use]
    pub fn node_to_forget(self) -> Option<NodeId> {
        let removed = self
            .core
            .cluster()
            .nodes()
            .iter()
            .filter(|node| !node.is_member());
        removed.map(|node| node.id).find(|node| {
            self.summary().replicas_on(*node).chunks > 0
                || self.summary().pending_deletes_on(*node).replicas > 0
        })
    }

    /// Returns the pending deletes of a node, sorted, each with its length in bytes (0 if unknown).
    pub fn pending_deletes(self, node: NodeId) -> impl Iterator<Item = (ChunkId, u32)> + use<> {
        self.pending_deletes_from(node, ChunkId::MIN)
    }

    /// Like [`Self::pending_deletes`], but omits the chunks below `first`.
    pub fn pending_deletes_from(
        self,
        node: NodeId,
        first: ChunkId,
    ) -> impl Iterator<Item = (ChunkId, u32)> + use<> {
        chunk_index::pending_deletes(self.core.tables(), node, first)
    }

    /// Returns whether a replica is pending deletion.
    #[must_use]
    pub fn is_pending_delete(self, node: NodeId, chunk: ChunkId) -> bool {
        replicas::is_pending_delete(self.core, node, chunk)
    }

    /// Returns whether unreferenced data may be deleted: false while garbage collection is halted,
    /// a restore is unfinished, or the cluster is in safe mode.
    #[must_use]
    pub fn may_collect_garbage(self) -> bool {
        self.summary().gc_halt().is_none() && self.core.cluster().may_trim()
    }

    /// Whether a metadata backup would keep a chunk from being deleted after the loss of its last
    /// reference.
    #[must_use]
    pub fn is_in_backup(self, chunk: &ChunkRecord) -> bool {
        self.core.backups().deadline_for(chunk.generation).is_some()
    }

    /// Whether a metadata backup relies on the present replicas of a chunk, so that they would be
    /// kept if the chunk joined a stripe or its stripe were replaced.
    #[must_use]
    pub fn is_layout_in_backup(self, chunk: &ChunkRecord) -> bool {
        crate::operations::erasure::backup_deadline(self.core, chunk).is_some()
    }

    /// Whether [`Command::ExpireBackups`](crate::Command::ExpireBackups) has work to do at
    /// `now_ns`.
    #[must_use]
    pub fn has_expired_holds(self, now_ns: i64) -> bool {
        let backups = self.core.backups();
        let first_expired =
            || chunk_index::held_until(self.core.tables(), backups.clock_s(now_ns)).next();
        backups.has_expired(now_ns) || first_expired().is_some()
    }
}
