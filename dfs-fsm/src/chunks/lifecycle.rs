//! Chunk records: reference counts, replica locations and pending deletes.
//!
//! A chunk has a record exactly as long as it is referenced. Every change goes through
//! [`MetaState::change_chunk`], which maintains the counters and the under- and over-replication
//! indexes, and schedules the replicas for deletion when the last reference is dropped. A pending
//! delete is removed only when its node acknowledges it.

use dfs_common::{ChunkId, ChunkRef, NodeId};

use crate::{
    RefcountUnderflow,
    command::{ApplyResult, CommandReply, RepairLimits},
    error::ApplyError,
    record::{ChunkRecord, ClusterCounters, ReplicaClass, Tally},
    state::MetaState,
};

/// How a chunk counts in the stats.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ChunkStats {
    length: u64,
    replicas: u64,
    live: u32,
    counted: u32,
    current: bool,
    referenced: bool,
    trash: bool,
    garbage: bool,
}

impl ChunkStats {
    fn of(chunk: &ChunkRecord) -> Self {
        Self {
            length: u64::from(chunk.length),
            replicas: chunk.replicas.len() as u64,
            live: chunk.live(),
            counted: chunk.counted(),
            current: chunk.is_current(),
            referenced: chunk.refs() > 0,
            trash: chunk.is_trash(),
            garbage: chunk.is_garbage(),
        }
    }

    fn is_under_replicated(self, wanted: u32) -> bool {
        self.referenced && self.counted < wanted
    }

    fn is_over_replicated(self, wanted: u32) -> bool {
        self.referenced && self.counted > wanted
    }

    /// Adds the chunk to the stats, or removes it.
    fn count(self, counters: &mut ClusterCounters, wanted: u32, tally: Tally) {
        if self.garbage {
            tally.apply(&mut counters.garbage_chunks, 1);
            tally.apply(&mut counters.garbage_bytes, self.length);
            tally.apply(&mut counters.garbage_replicas, self.replicas);
            tally.apply(
                &mut counters.garbage_replica_bytes,
                self.length * self.replicas,
            );
        }
        if self.trash {
            tally.apply(&mut counters.trash_chunks, 1);
            tally.apply(&mut counters.trash_bytes, self.length);
            tally.apply(&mut counters.trash_replicas, self.replicas);
            tally.apply(
                &mut counters.trash_replica_bytes,
                self.length * self.replicas,
            );
            match self.live {
                live if live >= wanted => {}
                0 => tally.apply(&mut counters.trash_missing, 1),
                live => {
                    tally.apply(&mut counters.trash_under_replicated, 1);
                    tally.apply(&mut counters.trash_endangered, u64::from(live == 1));
                }
            }
        }
        tally.apply(
            &mut counters.over_replicated,
            u64::from(self.is_over_replicated(wanted)),
        );
        if self.current {
            tally.apply(&mut counters.chunks, 1);
            tally.apply(&mut counters.file_bytes, self.length);
            counters.by_live[self.live.min(4) as usize].count(self.length, tally);
            match self.live {
                live if live >= wanted => {
                    tally.apply(&mut counters.full, 1);
                    tally.apply(&mut counters.moving, u64::from(self.counted < wanted));
                }
                0 => tally.apply(&mut counters.missing, 1),
                live => {
                    tally.apply(&mut counters.under_replicated, 1);
                    tally.apply(&mut counters.endangered, u64::from(live == 1));
                }
            }
            if self.live > 0 {
                let missing = u64::from(wanted.saturating_sub(self.counted));
                tally.apply(&mut counters.missing_replicas, missing);
                tally.apply(&mut counters.missing_bytes, missing * self.length);
            }
        }
    }
}

/// Records.
impl MetaState {
    /// Changes the reference counts of a chunk, and schedules its deletion if none is left.
    /// `change` returns `None` on underflow. That, or a missing record, halts garbage collection.
    pub(crate) fn change_chunk(
        &mut self,
        id: ChunkId,
        change: impl FnOnce(&mut ChunkRecord) -> Option<()>,
    ) {
        let mut counted = None;
        let is_unreferenced = self.edit_chunk(id, None, |chunk| counted = change(chunk));
        if counted.is_none() {
            self.halt_gc(RefcountUnderflow::Chunk(id));
        }
        if is_unreferenced && self.gc_halt.is_none() {
            self.schedule_deletion(id);
        }
    }

    /// Like [`MetaState::change_chunk`], but keeps a chunk without references, because the caller
    /// adds one or removes the chunk. `reclassified` is a node whose class has changed, with its previous class.
    /// Returns whether the chunk has no reference.
    fn edit_chunk(
        &mut self,
        id: ChunkId,
        reclassified: Option<(NodeId, ReplicaClass)>,
        change: impl FnOnce(&mut ChunkRecord),
    ) -> bool {
        let wanted = self.target_replication(id);
        let exposure = self
            .chunks
            .get(&id)
            .and_then(|chunk| self.exposure(id, chunk, reclassified));
        let Some(chunk) = self.chunks.get_mut(&id) else {
            return false;
        };
        let before = ChunkStats::of(chunk);
        change(chunk);
        let after = ChunkStats::of(chunk);
        let is_unreferenced = chunk.refs() == 0;
        if before != after {
            exposure
                .iter()
                .for_each(|exposure| self.count_exposure(exposure, Tally::Subtract));
            let exposure = self
                .chunks
                .get(&id)
                .and_then(|chunk| self.exposure(id, chunk, None));
            exposure
                .iter()
                .for_each(|exposure| self.count_exposure(exposure, Tally::Add));
            before.count(&mut self.counters, wanted, Tally::Subtract);
            after.count(&mut self.counters, wanted, Tally::Add);
            if before.is_under_replicated(wanted) {
                self.under_replicated.remove(&(before.live, id));
            }
            if after.is_under_replicated(wanted) {
                self.under_replicated.insert((after.live, id));
            }
            match (
                before.is_over_replicated(wanted),
                after.is_over_replicated(wanted),
            ) {
                (false, true) => drop(self.over_replicated.insert(id)),
                (true, false) => drop(self.over_replicated.remove(&id)),
                (false, false) | (true, true) => {}
            }
        }
        is_unreferenced
    }

    /// Removes the record of an unreferenced chunk and schedules its replicas for deletion.
    fn schedule_deletion(&mut self, id: ChunkId) {
        if let Some(chunk) = self.remove_chunk(id) {
            for node in &chunk.replicas {
                self.add_pending_delete(*node, id, chunk.length);
            }
        }
    }

    /// Removes the record of an unreferenced chunk, which turns its replicas into orphans.
    pub(crate) fn remove_chunk(&mut self, id: ChunkId) -> Option<ChunkRecord> {
        let chunk = self.chunks.remove(&id)?;
        for node in chunk.replicas.iter().copied() {
            self.unindex_replica(node, id);
            self.count_on_node(node, chunk.length, Tally::Subtract);
        }
        Some(chunk)
    }

    /// Adds the replicas of an uploaded chunk to its record. A new record has no references, so the
    /// caller must follow up with [`MetaState::change_chunk`].
    pub(crate) fn record_chunk(&mut self, chunk: &ChunkRef) {
        if !self.chunks.contains_key(&chunk.id) {
            let record = ChunkRecord::new(chunk.length, chunk.sha256);
            self.chunks.insert(chunk.id, record);
        }
        for node in &chunk.replicas {
            self.add_replica(chunk.id, *node);
        }
    }

    /// Whether a node may be recorded as a holder: it exists and is not about to delete its
    /// replica.
    pub(crate) fn may_hold(&self, node: NodeId, chunk: ChunkId) -> bool {
        let is_member = self.nodes.get(&node).is_some_and(|node| node.is_member());
        is_member && !self.pending_deletes.contains_key(&(node, chunk))
    }

    fn add_replica(&mut self, id: ChunkId, node: NodeId) {
        if !self.may_hold(node, id) {
            return;
        }
        let Some(chunk) = self.chunks.get(&id) else {
            return;
        };
        if chunk.replicas.contains(&node) {
            return;
        }
        let length = chunk.length;
        let class = self.replica_class_of(node, id);
        self.index_replica(node, id);
        self.count_on_node(node, length, Tally::Add);
        self.edit_chunk(id, None, |chunk| {
            chunk.replicas.add(node);
            chunk.count_replica(class, Tally::Add);
        });
    }

    pub(crate) fn remove_replica(&mut self, id: ChunkId, node: NodeId) {
        let Some(chunk) = self.chunks.get(&id) else {
            return;
        };
        if !chunk.replicas.contains(&node) {
            return;
        }
        let length = chunk.length;
        let class = self.replica_class_of(node, id);
        self.unindex_replica(node, id);
        self.count_on_node(node, length, Tally::Subtract);
        self.edit_chunk(id, None, |chunk| {
            chunk.replicas.remove(node);
            chunk.count_replica(class, Tally::Subtract);
        });
    }

    /// The class that a node's state implies. During a reclassification, some of its replicas still
    /// have an earlier one.
    pub(crate) fn replica_class(&self, node: NodeId) -> ReplicaClass {
        self.nodes
            .get(&node)
            .map_or(ReplicaClass::Lost, |node| node.replica_class())
    }

    /// Marks a replica for deletion. `length` is 0 if it is unknown.
    pub(crate) fn add_pending_delete(&mut self, node: NodeId, id: ChunkId, length: u32) {
        if self.pending_deletes.contains_key(&(node, id)) {
            return;
        }
        self.pending_deletes.insert((node, id), length);
        let stats = self.pending_delete_stats.entry(node).or_default();
        stats.replicas += 1;
        stats.bytes += u64::from(length);
    }

    pub(crate) fn remove_pending_delete(&mut self, node: NodeId, id: ChunkId) -> bool {
        let Some(length) = self.pending_deletes.remove(&(node, id)) else {
            return false;
        };
        if let Some(stats) = self.pending_delete_stats.get_mut(&node) {
            stats.replicas -= 1;
            stats.bytes -= u64::from(length);
            if stats.replicas == 0 {
                self.pending_delete_stats.remove(&node);
            }
        }
        true
    }

    /// Moves a replica from the class `before` to its current one.
    pub(crate) fn reclassify_replica(&mut self, id: ChunkId, node: NodeId, before: ReplicaClass) {
        let after = self.replica_class_of(node, id);
        self.edit_chunk(id, Some((node, before)), |chunk| {
            chunk.count_replica(before, Tally::Subtract);
            chunk.count_replica(after, Tally::Add);
        });
    }

    /// Derives the stats and the under- and over-replication indexes from the records.
    pub(crate) fn rebuild_chunk_stats(&mut self) {
        self.counters = ClusterCounters::default();
        self.under_replicated.clear();
        self.over_replicated.clear();
        self.risks.clear();
        self.drain_remaining.clear();
        self.dependencies.clear();
        // A clone is cheap, and allows changing the stats during the iteration.
        for (id, chunk) in &self.chunks.clone() {
            self.count_chunk(*id, chunk, Tally::Add);
        }
    }

    /// Adds a chunk to the stats and indexes, or removes it.
    pub(crate) fn count_chunk(&mut self, id: ChunkId, chunk: &ChunkRecord, tally: Tally) {
        let stats = ChunkStats::of(chunk);
        let wanted = self.target_replication(id);
        stats.count(&mut self.counters, wanted, tally);
        match (stats.is_under_replicated(wanted), tally) {
            (true, Tally::Add) => drop(self.under_replicated.insert((chunk.live(), id))),
            (true, Tally::Subtract) => drop(self.under_replicated.remove(&(chunk.live(), id))),
            (false, _) => {}
        }
        match (stats.is_over_replicated(wanted), tally) {
            (true, Tally::Add) => drop(self.over_replicated.insert(id)),
            (true, Tally::Subtract) => drop(self.over_replicated.remove(&id)),
            (false, _) => {}
        }
        self.exposure(id, chunk, None)
            .iter()
            .for_each(|exposure| self.count_exposure(exposure, tally));
    }

    /// Changes the repair limits, if the new ones are valid.
    pub(crate) fn set_repair_limits(&mut self, limits: RepairLimits) -> ApplyResult {
        let RepairLimits {
            streams_per_node,
            streams_total,
            ..
        } = limits;
        let is_valid = (1..=RepairLimits::STREAMS_PER_NODE_MAX).contains(&streams_per_node)
            && (1..=RepairLimits::STREAMS_TOTAL_MAX).contains(&streams_total);
        if !is_valid {
            return Err(ApplyError::InvalidRepairLimits { limits });
        }
        self.repair_limits = limits;
        Ok(CommandReply::Done)
    }
}

/// Reports.
impl MetaState {
    pub(crate) fn replicas_added(&mut self, replicas: &[(ChunkId, NodeId)]) -> CommandReply {
        let mut skipped = Vec::new();
        for (id, node) in replicas {
            if self.chunks.contains_key(id) {
                self.add_replica(*id, *node);
            } else if !self.pending_deletes.contains_key(&(*node, *id)) {
                skipped.push(*id);
            }
        }
        CommandReply::Chunks { skipped }
    }

    pub(crate) fn replicas_lost(&mut self, node: NodeId, chunks: &[ChunkId]) -> CommandReply {
        let mut skipped = Vec::new();
        for id in chunks {
            if self.chunks.contains_key(id) {
                self.remove_replica(*id, node);
            } else {
                skipped.push(*id);
            }
        }
        CommandReply::Chunks { skipped }
    }

    pub(crate) fn confirm_deleted(&mut self, node: NodeId, chunks: &[ChunkId]) -> CommandReply {
        let skipped = chunks
            .iter()
            .filter(|id| !self.remove_pending_delete(node, **id))
            .copied();
        CommandReply::Chunks {
            skipped: skipped.collect(),
        }
    }

    /// Schedules the deletion of orphan chunks. Checks again that nothing references them, because
    /// a commit may have been applied since the proposal.
    pub(crate) fn delete_orphans(&mut self, node: NodeId, chunks: &[ChunkId]) -> ApplyResult {
        if !self.nodes.get(&node).is_some_and(|node| node.is_member()) {
            return Err(ApplyError::UnknownNode { node });
        }
        self.check_gc_running()?;
        if self.restored.is_some() {
            return Err(ApplyError::RestoreUnfinished);
        }
        let mut skipped = Vec::new();
        for id in chunks {
            if self.chunks.contains_key(id) {
                skipped.push(*id);
            } else {
                self.add_pending_delete(node, *id, 0);
            }
        }
        Ok(CommandReply::Chunks { skipped })
    }
}
