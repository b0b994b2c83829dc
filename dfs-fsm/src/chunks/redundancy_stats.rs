//! Per-node redundancy statistics: the chunks that a node's failure would lose or endanger, the
//! chunks that block its drain, and the cost of its removal.
//!
//! The statistics are updated with every chunk change and never require a scan. Chunks with three
//! or more live replicas, normally almost all, cost nothing here.

use std::collections::BTreeMap;

use dfs_common::{ChunkId, NodeId, layout::Replicas, node::NodeLiveness};

use crate::{
    record::{ChunkRecord, ReplicaClass},
    state::MetaState,
};

/// A number of chunks and their bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ChunkTotals {
    /// Number of chunks.
    pub chunks: u64,
    /// Their bytes, counting one replica.
    pub bytes: u64,
}

impl ChunkTotals {
    pub(crate) fn count(&mut self, length: u64, enter: bool) {
        if enter {
            (self.chunks, self.bytes) = (
                self.chunks.saturating_add(1),
                self.bytes.saturating_add(length),
            );
        } else {
            (self.chunks, self.bytes) = (
                self.chunks.saturating_sub(1),
                self.bytes.saturating_sub(length),
            );
        }
    }
}

/// What the loss of one node would cost.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NodeRisk {
    /// Chunks of files that would have no live replica.
    pub lost: ChunkTotals,
    /// Chunks of files that would have one live replica left.
    pub endangered: ChunkTotals,
}

/// The failure risks, assuming that the unresponsive nodes do not return.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClusterRisks {
    /// The risk of each node whose failure would lose or endanger chunks.
    pub by_node: BTreeMap<NodeId, NodeRisk>,
    /// Chunks of files whose live replicas are all on unresponsive nodes.
    pub unreadable: u64,
}

/// What depends on the replicas on one node, whether or not the node is dead.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct NodeDependency {
    /// Chunks without a live replica elsewhere.
    pub(crate) last: ChunkTotals,
    /// Chunks with one live replica elsewhere, unless more are not wanted.
    pub(crate) second: ChunkTotals,
    /// Chunks that repair still has to copy, if the node is dead: it may hold what they lack.
    pub(crate) lacking: ChunkTotals,
}

/// What a chunk means for the nodes that hold its replicas.
pub(crate) struct ChunkExposure {
    /// The nodes with live replicas, if a single failure would lose or endanger the chunk.
    holders: Replicas,
    /// The draining nodes that cannot be removed yet because of it.
    leavers: Replicas,
    /// The nodes without which the chunk has no live replica.
    last: Replicas,
    /// The nodes without which it has only one, although more are wanted.
    second: Replicas,
    /// The dead nodes with a replica, if it has too few live ones.
    lacking: Replicas,
    length: u64,
}

impl MetaState {
    /// The stake of a chunk; `None` if no single failure would lose or endanger it, no draining
    /// node waits for it, and it has enough live replicas. `moved` is a node whose share has
    /// changed, with the share that the chunk's record is still based on.
    pub(crate) fn exposure(
        &self,
        id: ChunkId,
        chunk: &ChunkRecord,
        moved: Option<(NodeId, ReplicaClass)>,
    ) -> Option<ChunkExposure> {
        let wanted = self.target_replication(id);
        let is_tied = chunk.live() <= 2 && chunk.refs() > 0;
        let is_at_stake = chunk.is_current() && (1..=2).contains(&chunk.live());
        let is_awaited = chunk.draining > 0 && chunk.refs() > 0 && chunk.counted() < wanted;
        let is_lacking = chunk.is_acknowledged() && chunk.live() < wanted;
        if !is_tied && !is_awaited && !is_lacking {
            return None;
        }
        let class = |node: &NodeId| match moved {
            Some((moved, before)) if moved == *node => before,
            Some(_) | None => self.replica_class_of(*node, id),
        };
        let those = |wanted: bool, of: &dyn Fn(ReplicaClass) -> bool| -> Replicas {
            chunk
                .replicas
                .iter()
                .copied()
                .filter(|node| wanted && of(class(node)))
                .collect()
        };
        let holders = those(is_at_stake, &|class| class != ReplicaClass::Lost);
        let leavers = those(is_awaited, &|class| class == ReplicaClass::Draining);
        let last = those(is_tied, &|class| {
            chunk.live() == u32::from(class != ReplicaClass::Lost)
        });
        let second = those(is_tied, &|class| {
            let live = u32::from(class != ReplicaClass::Lost);
            let counted = u32::from(class == ReplicaClass::Counted);
            chunk.live() == live + 1 && chunk.counted() < wanted + counted
        });
        let lacking = those(is_lacking, &|class| class == ReplicaClass::Lost);
        Some(ChunkExposure {
            holders,
            leavers,
            last,
            second,
            lacking,
            length: u64::from(chunk.length),
        })
    }

    /// Adds a stake to the stats of its nodes, or removes it.
    pub(crate) fn count_exposure(&mut self, exposure: &ChunkExposure, enter: bool) {
        for node in &exposure.holders {
            let mut risk = self.risks.get(node).copied().unwrap_or_default();
            let figure = if exposure.holders.len() == 1 {
                &mut risk.lost
            } else {
                &mut risk.endangered
            };
            figure.count(exposure.length, enter);
            if risk == NodeRisk::default() {
                self.risks.remove(node);
            } else {
                self.risks.insert(*node, risk);
            }
        }
        for node in &exposure.leavers {
            let mut remaining_to_move = self.drain_remaining.get(node).copied().unwrap_or_default();
            remaining_to_move.count(exposure.length, enter);
            if remaining_to_move == ChunkTotals::default() {
                self.drain_remaining.remove(node);
            } else {
                self.drain_remaining.insert(*node, remaining_to_move);
            }
        }
        self.count_dependency(&exposure.last, |ties| {
            ties.last.count(exposure.length, enter)
        });
        self.count_dependency(&exposure.second, |ties| {
            ties.second.count(exposure.length, enter)
        });
        self.count_dependency(&exposure.lacking, |ties| {
            ties.lacking.count(exposure.length, enter)
        });
    }

    fn count_dependency(&mut self, nodes: &Replicas, count: impl Fn(&mut NodeDependency)) {
        for node in nodes {
            let ties = self.dependencies.entry(*node).or_default();
            count(ties);
            if *ties == NodeDependency::default() {
                self.dependencies.remove(node);
            }
        }
    }

    /// Chunks on a draining node that have too few replicas elsewhere. The node cannot be removed
    /// as long as there are any.
    #[must_use]
    pub fn drain_remaining(&self, node: NodeId) -> ChunkTotals {
        self.drain_remaining.get(&node).copied().unwrap_or_default()
    }

    /// Returns the additional damage that each node's failure would cause, assuming that the
    /// unresponsive nodes return. Nodes without risk are omitted.
    #[must_use]
    pub fn node_risks(&self) -> BTreeMap<NodeId, NodeRisk> {
        self.risks
            .iter()
            .map(|(node, risk)| (*node, *risk))
            .collect()
    }

    /// Whether [`MetaState::scan_risks`] may differ from [`MetaState::node_risks`].
    #[must_use]
    pub fn has_unresponsive_nodes(&self) -> bool {
        self.nodes().any(|node| {
            node.health == NodeLiveness::Suspect && node.replica_class() != ReplicaClass::Lost
        })
    }

    /// Like [`MetaState::node_risks`], but assumes that the unresponsive nodes do not return. Scans
    /// all their chunks.
    #[must_use]
    pub fn scan_risks(&self) -> ClusterRisks {
        let mut risks = self.node_risks();
        let mut unreadable = 0;
        let is_unresponsive = |node: &NodeId| {
            self.node(*node)
                .is_some_and(|node| node.health == NodeLiveness::Suspect)
        };
        for unresponsive in self
            .nodes()
            .filter(|node| is_unresponsive(&node.id) && node.replica_class() != ReplicaClass::Lost)
        {
            for (id, chunk) in self
                .chunks_on(unresponsive.id, None)
                .filter_map(|id| Some((id, self.chunk(id)?)))
            {
                let live = || {
                    chunk
                        .replicas
                        .iter()
                        .filter(|node| self.replica_class_of(**node, id) != ReplicaClass::Lost)
                };
                // A chunk on several unresponsive nodes is only counted for the first of them.
                if !chunk.is_current()
                    || live().find(|node| is_unresponsive(node)) != Some(&unresponsive.id)
                {
                    continue;
                }
                let responsive = live().filter(|node| !is_unresponsive(node)).count();
                unreadable += u64::from(responsive == 0);
                for node in live() {
                    let risk = risks.entry(*node).or_default();
                    for (left, enter) in [
                        (chunk.live() as usize - 1, false),
                        (responsive - usize::from(!is_unresponsive(node)), true),
                    ] {
                        match left {
                            0 => risk.lost.count(chunk.length.into(), enter),
                            1 => risk.endangered.count(chunk.length.into(), enter),
                            _ => {}
                        }
                    }
                }
            }
        }
        risks.retain(|_, risk| *risk != NodeRisk::default());
        ClusterRisks {
            by_node: risks,
            unreadable,
        }
    }
}
