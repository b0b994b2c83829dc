//! Incremental reclassification of a node's replicas after its state changes, and removal of the
//! replicas of a decommissioned node.
//!
//! A node may have millions of replicas, and applying a command blocks all other mutations. Each
//! command therefore processes a bounded number, and the leader proposes
//! [`Command::Reclassify`](crate::Command::Reclassify) until all are done. Meanwhile
//! [`MetaState::replica_class_of`] gives the effective class of each replica, and all counters are
//! consistent with it.

use dfs_common::{ChunkId, NodeId};

use crate::{
    chunks::replica_index::prefix,
    cluster::event::EventKind,
    command::CommandReply,
    record::{ClusterCounters, ReplicaClass},
    state::MetaState,
};

/// Maximum number of replicas that one command reclassifies or drops: about 20 ms of work, which is
/// cheap enough to apply in place instead of to a clone.
pub const RECLASSIFY_STEP: usize = 4_000;

/// The effective classes of a node's replicas during a reclassification: ranges of chunk ids, each
/// with its first prefix and its class. The first range starts at 0, and adjacent ranges differ.
/// After a change of the replication factor, the ranges have a factor instead of a class.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Reclassification<T = ReplicaClass>(Vec<(u32, T)>);

/// A range of chunk ids that is not reclassified yet.
pub(crate) struct PendingRange<T = ReplicaClass> {
    /// Its position in the list.
    at: usize,
    pub(crate) start: u32,
    /// Start of the next range.
    pub(crate) end: Option<u32>,
    before: T,
}

impl<T: Copy + PartialEq> Reclassification<T> {
    /// One range, which has the value `before`.
    pub(crate) fn all(before: T) -> Self {
        Self(vec![(0, before)])
    }

    /// `None` if these are not valid ranges.
    pub(crate) fn new(ranges: Vec<(u32, T)>) -> Option<Self> {
        let starts_at_zero = ranges.first().is_some_and(|(start, _)| *start == 0);
        (starts_at_zero && ranges.is_sorted_by(|a, b| a.0 < b.0)).then_some(Self(ranges))
    }

    pub(crate) fn ranges(&self) -> &[(u32, T)] {
        &self.0
    }

    /// The effective value of a chunk.
    pub(crate) fn of(&self, id: ChunkId) -> Option<T> {
        let range = self.0.iter().rev().find(|(start, _)| *start <= prefix(id));
        range.map(|(_, value)| *value)
    }

    /// The first range whose value is not `after`.
    pub(crate) fn due(&self, after: T) -> Option<PendingRange<T>> {
        let at = self.0.iter().position(|(_, value)| *value != after)?;
        let (start, before) = self.0[at];
        Some(PendingRange {
            at,
            start,
            end: self.0.get(at + 1).map(|(start, _)| *start),
            before,
        })
    }

    /// Sets a range to `after`, up to the prefix `until` (exclusive).
    pub(crate) fn advance(&mut self, due: &PendingRange<T>, until: Option<u32>, after: T) {
        self.0[due.at].1 = after;
        if let Some(until) = until.filter(|_| until != due.end) {
            self.0.insert(due.at + 1, (until, due.before));
        }
        self.0.dedup_by_key(|(_, value)| *value);
    }
}

impl MetaState {
    /// The effective class of a replica.
    pub(crate) fn replica_class_of(&self, node: NodeId, id: ChunkId) -> ReplicaClass {
        self.reclassifications
            .get(&node)
            .and_then(|reclassification| reclassification.of(id))
            .unwrap_or_else(|| self.replica_class(node))
    }

    /// Returns whether a reclassification is in progress, after a node state change or a change of
    /// the replication factor.
    #[must_use]
    pub fn is_reclassifying(&self) -> bool {
        !self.reclassifications.is_empty() || self.replication_change.is_some()
    }

    /// Runs the first step of reclassifying or dropping the replicas of a node whose class was
    /// `before`.
    pub(crate) fn start_reclassification(&mut self, node: NodeId, before: ReplicaClass) {
        // An unfinished reclassification continues towards the new class.
        if !self.reclassifications.contains_key(&node) {
            self.reclassifications
                .insert(node, Reclassification::all(before));
        }
        self.reclassify_node(node);
    }

    /// Runs the next step, starting with dead nodes, because their chunks may be endangered. The
    /// last step records an event with exact value, which the node events could only estimate.
    pub(crate) fn continue_reclassification(&mut self, now_ns: i64) -> CommandReply {
        if !self.is_reclassifying() {
            return CommandReply::Done;
        }
        match self
            .reclassifications
            .keys()
            .copied()
            .min_by_key(|node| (self.replica_class(*node), *node))
        {
            Some(node) => self.reclassify_node(node),
            None => self.reclassify_chunks(),
        }
        if !self.is_reclassifying() {
            let ClusterCounters {
                endangered,
                missing,
                ..
            } = self.counters;
            self.event(
                now_ns,
                EventKind::ReplicasReclassified {
                    endangered,
                    missing,
                },
            );
        }
        CommandReply::Done
    }

    fn reclassify_node(&mut self, node: NodeId) {
        let is_member = self.node(node).is_some_and(|node| node.is_member());
        let is_done = if is_member {
            self.reclassify_step(node)
        } else {
            self.drop_replicas_step(node)
        };
        if is_done {
            self.reclassifications.remove(&node);
        }
    }

    /// Returns whether all replicas on the node are reclassified.
    fn reclassify_step(&mut self, node: NodeId) -> bool {
        let after = self.replica_class(node);
        let mut budget = self.limits.reclassify_step;
        while let Some(due) = self
            .reclassifications
            .get(&node)
            .and_then(|reclassification| reclassification.due(after))
        {
            if budget == 0 {
                return false;
            }
            let (ids, until) = self.replicas_in(node, &due, budget);
            if let Some(reclassification) = self.reclassifications.get_mut(&node) {
                reclassification.advance(&due, until, after);
            }
            budget = budget.saturating_sub(ids.len());
            ids.into_iter()
                .for_each(|id| self.reclassify_replica(id, node, due.before));
        }
        true
    }

    /// About `limit` chunks on a node that are in a range, and the next prefix. Chunks
    /// with the same prefix stay together.
    fn replicas_in(
        &self,
        node: NodeId,
        range: &PendingRange,
        limit: usize,
    ) -> (Vec<ChunkId>, Option<u32>) {
        let mut ids = Vec::new();
        let held = self
            .chunks_by_node
            .get(&node)
            .into_iter()
            .flat_map(|held| held.range(range.start..));
        for prefix in held.take_while(|prefix| range.end.is_none_or(|end| **prefix < end)) {
            if ids.len() >= limit {
                return (ids, Some(*prefix));
            }
            ids.extend(self.replicas_with_prefix(node, *prefix).map(|(id, _)| id));
        }
        (ids, range.end)
    }

    /// Drops replicas and pending deletes of a decommissioned node. Returns whether none remain.
    fn drop_replicas_step(&mut self, node: NodeId) -> bool {
        let step = self.limits.reclassify_step;
        let held: Vec<ChunkId> = self.chunks_on(node, None).take(step).collect();
        let to_delete = self.pending_deletes(node).map(|(chunk, _)| chunk);
        let to_delete: Vec<ChunkId> = to_delete.take(step - held.len()).collect();
        held.into_iter()
            .for_each(|id| self.remove_replica(id, node));
        for id in to_delete {
            self.remove_pending_delete(node, id);
        }
        !self.chunks_by_node.contains_key(&node) && !self.pending_delete_stats.contains_key(&node)
    }
}
