//! Chunk records: reference counts, replica locations and pending deletes.
//!
//! A chunk has a record exactly as long as it is referenced. Every change goes through
//! [`MetaState::change_chunk`], which maintains the counters and the under- and over-replication
//! indexes, and schedules the replicas for deletion when the last reference is dropped. A pending
//! delete is removed only when its node acknowledges it.

use dfs_common::{ChunkId, FileId, NodeId};

use crate::{
    RefcountUnderflow,
    chunks::replica_index::ReplicaSet,
    command::{ApplyResult, CommandReply, RepairLimits, ReplicaAck},
    error::ApplyError,
    record::{ChunkRecord, ClusterCounters, ReplicaClass},
    state::MetaState,
};

/// How a chunk counts in the stats.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ChunkStats {
    length: u64,
    replicas: u64,
    live: u32,
    counted: u32,
    committed: bool,
    acknowledged: bool,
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
            committed: chunk.is_current(),
            acknowledged: chunk.is_acknowledged(),
            referenced: chunk.refs() > 0,
            trash: chunk.is_trash(),
            garbage: chunk.is_garbage(),
        }
    }

    fn is_under_replicated(self, wanted: u32) -> bool {
        self.acknowledged && self.counted < wanted
    }

    fn is_over_replicated(self, wanted: u32) -> bool {
        self.acknowledged && self.counted > wanted
    }

    /// Adds the chunk to the stats, or removes it.
    fn count(self, counters: &mut ClusterCounters, wanted: u32, enter: bool) {
        let change = |figure: &mut u64, by: u64| {
            *figure = if enter {
                figure.saturating_add(by)
            } else {
                figure.saturating_sub(by)
            };
        };
        if self.garbage {
            change(&mut counters.garbage_chunks, 1);
            change(&mut counters.garbage_bytes, self.length);
            change(&mut counters.garbage_replicas, self.replicas);
            change(
                &mut counters.garbage_replica_bytes,
                self.length * self.replicas,
            );
        }
        if self.trash {
            change(&mut counters.trash_chunks, 1);
            change(&mut counters.trash_bytes, self.length);
            change(&mut counters.trash_replicas, self.replicas);
            change(
                &mut counters.trash_replica_bytes,
                self.length * self.replicas,
            );
            match self.live {
                live if live >= wanted => {}
                0 => change(&mut counters.trash_missing, 1),
                live => {
                    change(&mut counters.trash_under_replicated, 1);
                    change(&mut counters.trash_endangered, u64::from(live == 1));
                }
            }
        }
        change(
            &mut counters.over_replicated,
            u64::from(self.is_over_replicated(wanted)),
        );
        if self.committed {
            change(&mut counters.chunks, 1);
            change(&mut counters.file_bytes, self.length);
            counters.by_live[self.live.min(4) as usize].count(self.length, enter);
            match self.live {
                live if live >= wanted => {
                    change(&mut counters.full, 1);
                    change(&mut counters.moving, u64::from(self.counted < wanted));
                }
                0 => change(&mut counters.missing, 1),
                live => {
                    change(&mut counters.under_replicated, 1);
                    change(&mut counters.endangered, u64::from(live == 1));
                }
            }
            if self.live > 0 {
                let lacking = u64::from(wanted.saturating_sub(self.counted));
                change(&mut counters.missing_replicas, lacking);
                change(&mut counters.missing_bytes, lacking * self.length);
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
    /// adds one or removes the chunk. `moved` is a node whose replicas counted differently before.
    /// Returns whether the chunk has no reference.
    fn edit_chunk(
        &mut self,
        id: ChunkId,
        moved: Option<(NodeId, ReplicaClass)>,
        change: impl FnOnce(&mut ChunkRecord),
    ) -> bool {
        let wanted = self.target_replication(id);
        let exposure = self
            .chunks
            .get(&id)
            .and_then(|chunk| self.exposure(id, chunk, moved));
        let Some(chunk) = self.chunks.get_mut(&id) else {
            return false;
        };
        let before = ChunkStats::of(chunk);
        change(chunk);
        let after = ChunkStats::of(chunk);
        let has_none = chunk.refs() == 0;
        if before != after {
            exposure
                .iter()
                .for_each(|exposure| self.count_exposure(exposure, false));
            let exposure = self
                .chunks
                .get(&id)
                .and_then(|chunk| self.exposure(id, chunk, None));
            exposure
                .iter()
                .for_each(|exposure| self.count_exposure(exposure, true));
            before.count(&mut self.counters, wanted, false);
            after.count(&mut self.counters, wanted, true);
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
        has_none
    }

    /// Forgets a chunk without references; its replicas are to be deleted.
    fn schedule_deletion(&mut self, id: ChunkId) {
        let Some(chunk) = self.chunks.remove(&id) else {
            return;
        };
        for node in chunk.replicas.iter().copied() {
            self.unindex_replica(node, id);
            self.count_on_node(node, chunk.length, false);
            self.add_pending_delete(node, id, chunk.length);
        }
    }

    /// Forgets a chunk whose last reference was a write lease, but leaves its replicas where they
    /// are. They become orphan chunks, which are kept for their grace period, so that a resumed
    /// upload can list them again.
    pub(crate) fn forget_chunk(&mut self, id: ChunkId) {
        // Takes the chunk out of the stats.
        self.edit_chunk(id, None, |chunk| chunk.staged = 0);
        let Some(chunk) = self.chunks.remove(&id) else {
            return;
        };
        for node in chunk.replicas.iter().copied() {
            self.unindex_replica(node, id);
            self.count_on_node(node, chunk.length, false);
        }
    }

    /// Adds replicas to the record of a chunk. Creates the record if there is none, but without a
    /// reference: the caller adds one.
    pub(crate) fn record_chunk(
        &mut self,
        id: ChunkId,
        length: u32,
        sha256: [u8; 32],
        replicas: &[NodeId],
    ) {
        if id.is_zero() {
            return;
        }
        if !self.chunks.contains_key(&id) {
            let replicas = ReplicaSet::NONE;
            let chunk = ChunkRecord {
                length,
                sha256,
                replicas,
                live: 0,
                draining: 0,
                current: 0,
                trashed: 0,
                garbage: 0,
                staged: 0,
            };
            self.chunks.insert(id, chunk);
        }
        for node in replicas {
            self.add_replica(id, *node);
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
        self.count_on_node(node, length, true);
        self.edit_chunk(id, None, |chunk| {
            chunk.replicas.add(node);
            chunk.count_replica(class, true);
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
        self.count_on_node(node, length, false);
        self.edit_chunk(id, None, |chunk| {
            chunk.replicas.remove(node);
            chunk.count_replica(class, false);
        });
    }

    /// How the replicas on a node should count. While they are being recounted, some still count
    /// differently.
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
        let on = self.pending_delete_stats.entry(node).or_default();
        on.replicas += 1;
        on.bytes += u64::from(length);
    }

    pub(crate) fn remove_pending_delete(&mut self, node: NodeId, id: ChunkId) -> bool {
        let Some(length) = self.pending_deletes.remove(&(node, id)) else {
            return false;
        };
        if let Some(on) = self.pending_delete_stats.get_mut(&node) {
            on.replicas -= 1;
            on.bytes -= u64::from(length);
            if on.replicas == 0 {
                self.pending_delete_stats.remove(&node);
            }
        }
        true
    }

    /// Recounts a replica. `before` is how it counted until now.
    pub(crate) fn reclassify_replica(&mut self, id: ChunkId, node: NodeId, before: ReplicaClass) {
        let after = self.replica_class_of(node, id);
        self.edit_chunk(id, Some((node, before)), |chunk| {
            chunk.count_replica(before, false);
            chunk.count_replica(after, true);
        });
    }

    /// Derives the stats and the indexes of chunks in danger from the records.
    pub(crate) fn rebuild_chunk_stats(&mut self) {
        self.counters = ClusterCounters::default();
        self.under_replicated.clear();
        self.over_replicated.clear();
        self.risks.clear();
        self.drain_remaining.clear();
        self.dependencies.clear();
        // A clone is cheap, and allows changing the stats during the iteration.
        for (id, chunk) in &self.chunks.clone() {
            self.tally(*id, chunk, true);
        }
    }

    /// Adds a chunk to the stats and indexes, or removes it.
    pub(crate) fn tally(&mut self, id: ChunkId, chunk: &ChunkRecord, enter: bool) {
        let stats = ChunkStats::of(chunk);
        let wanted = self.target_replication(id);
        stats.count(&mut self.counters, wanted, enter);
        match (stats.is_under_replicated(wanted), enter) {
            (true, true) => drop(self.under_replicated.insert((chunk.live(), id))),
            (true, false) => drop(self.under_replicated.remove(&(chunk.live(), id))),
            (false, _) => {}
        }
        match (stats.is_over_replicated(wanted), enter) {
            (true, true) => drop(self.over_replicated.insert(id)),
            (true, false) => drop(self.over_replicated.remove(&id)),
            (false, _) => {}
        }
        self.exposure(id, chunk, None)
            .iter()
            .for_each(|exposure| self.count_exposure(exposure, enter));
    }

    /// Changes the repair limits, if the new ones are valid.
    pub(crate) fn set_repair_limits(&mut self, limits: RepairLimits) -> ApplyResult {
        let RepairLimits {
            streams_per_node,
            streams_total,
            ..
        } = limits;
        let sane = (1..=RepairLimits::STREAMS_PER_NODE_MAX).contains(&streams_per_node)
            && (1..=RepairLimits::STREAMS_TOTAL_MAX).contains(&streams_total);
        if !sane {
            return Err(ApplyError::InvalidRepairLimits { limits });
        }
        self.repair_limits = limits;
        Ok(CommandReply::Done)
    }
}

/// Reports.
impl MetaState {
    pub(crate) fn commit_chunks(&mut self, acks: &[ReplicaAck]) -> CommandReply {
        let skipped = acks
            .iter()
            .filter(|ack| !self.commit_chunk(ack))
            .map(|ack| ack.chunk);
        CommandReply::Chunks {
            skipped: skipped.collect(),
        }
    }

    /// Processes a replica ack. If no committed version lists the chunk yet, the write lease holds
    /// it from now on, even if others hold it already: a resumed upload continues with the chunks
    /// that the interrupted one has stored.
    fn commit_chunk(&mut self, ack: &ReplicaAck) -> bool {
        if let Some(chunk) = self.chunks.get(&ack.chunk) {
            let agrees = (chunk.length, chunk.sha256) == (ack.length, ack.sha256);
            let is_acknowledged = chunk.is_acknowledged();
            if agrees {
                self.record_chunk(ack.chunk, ack.length, ack.sha256, &ack.replicas);
                if !is_acknowledged {
                    self.stage(ack.file, ack.chunk);
                }
            }
            return agrees;
        }
        let Some(pending) = self.write_leases.get(&ack.file) else {
            return false;
        };
        let fits = (1..=pending.chunk_size).contains(&ack.length) && !ack.chunk.is_zero();
        if !fits
            || !ack
                .replicas
                .iter()
                .any(|node| self.may_hold(*node, ack.chunk))
        {
            return false;
        }
        self.record_chunk(ack.chunk, ack.length, ack.sha256, &ack.replicas);
        self.stage(ack.file, ack.chunk);
        true
    }

    /// Makes a write lease hold a recorded chunk, unless it already does.
    fn stage(&mut self, file: FileId, chunk: ChunkId) {
        let Some(pending) = self.write_leases.get_mut(&file) else {
            return;
        };
        if pending.staged.insert(chunk).is_none() {
            self.change_chunk(chunk, |chunk| {
                chunk.staged += 1;
                Some(())
            });
        }
    }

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
    /// a version may have been committed since the proposal.
    pub(crate) fn delete_orphans(
        &mut self,
        node: NodeId,
        chunks: &[(ChunkId, FileId)],
    ) -> ApplyResult {
        if !self.nodes.get(&node).is_some_and(|node| node.is_member()) {
            return Err(ApplyError::UnknownNode { node });
        }
        self.check_gc_running()?;
        if self.restored.is_some() {
            return Err(ApplyError::RestoreUnfinished);
        }
        let mut skipped = Vec::new();
        for (id, file_id) in chunks {
            if self.chunks.contains_key(id) || self.write_leases.contains_key(file_id) {
                skipped.push(*id);
            } else {
                self.add_pending_delete(node, *id, 0);
            }
        }
        Ok(CommandReply::Chunks { skipped })
    }
}
