//! Per-node redundancy statistics: the chunks that a node's failure would lose or endanger, the
//! chunks that block its drain, and the cost of its removal.
//!
//! The statistics are updated with every chunk change and never require a scan. Chunks with three
//! or more live replicas, normally almost all, cost nothing here.

use std::collections::BTreeMap;

use dfs_common::{ChunkId, NodeId, layout::Replicas, node::NodeLiveness};

use crate::{
    record::{ChunkRecord, ReplicaClass, Tally},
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
    pub(crate) fn count(&mut self, length: u64, tally: Tally) {
        tally.apply(&mut self.chunks, 1);
        tally.apply(&mut self.bytes, length);
    }
}

/// What the loss of one node would cost.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NodeRisk {
    /// Chunks of files that would have no live replica.
    pub lost: ChunkTotals,
    /// Chunks of files that would have one live replica survivors.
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
    draining: Replicas,
    /// The nodes without which the chunk has no live replica.
    last: Replicas,
    /// The nodes without which it has only one, although more are wanted.
    second: Replicas,
    /// The dead nodes with a replica, if it has too few live ones.
    lacking: Replicas,
    length: u64,
}

impl MetaState {
    /// The exposure of a chunk; `None` if no single failure would lose or endanger it, no draining
    /// node waits for it, and it has enough live replicas. `reclassified` is a node whose class has
    /// changed, with the class that the chunk's record is still based on.
    pub(crate) fn exposure(
        &self,
        id: ChunkId,
        chunk: &ChunkRecord,
        reclassified: Option<(NodeId, ReplicaClass)>,
    ) -> Option<ChunkExposure> {
        let wanted = self.target_replication(id);
        let has_dependents = chunk.live() <= 2 && chunk.refs() > 0;
        let is_at_risk = chunk.is_current() && (1..=2).contains(&chunk.live());
        let blocks_drain = chunk.draining > 0 && chunk.refs() > 0 && chunk.counted() < wanted;
        let is_lacking = chunk.refs() > 0 && chunk.live() < wanted;
        if !has_dependents && !blocks_drain && !is_lacking {
            return None;
        }
        let class = |node: &NodeId| match reclassified {
            Some((reclassified, before)) if reclassified == *node => before,
            Some(_) | None => self.replica_class_of(*node, id),
        };
        let nodes_if = |condition: bool, of: &dyn Fn(ReplicaClass) -> bool| -> Replicas {
            chunk
                .replicas
                .iter()
                .copied()
                .filter(|node| condition && of(class(node)))
                .collect()
        };
        let holders = nodes_if(is_at_risk, &|class| class != ReplicaClass::Lost);
        let draining = nodes_if(blocks_drain, &|class| class == ReplicaClass::Draining);
        let last = nodes_if(has_dependents, &|class| {
            chunk.live() == u32::from(class != ReplicaClass::Lost)
        });
        let second = nodes_if(has_dependents, &|class| {
            let live = u32::from(class != ReplicaClass::Lost);
            let counted = u32::from(class == ReplicaClass::Counted);
            chunk.live() == live + 1 && chunk.counted() < wanted + counted
        });
        let lacking = nodes_if(is_lacking, &|class| class == ReplicaClass::Lost);
        Some(ChunkExposure {
            holders,
            draining,
            last,
            second,
            lacking,
            length: u64::from(chunk.length),
        })
    }

    /// Adds an exposure to the stats of its nodes, or removes it.
    pub(crate) fn count_exposure(&mut self, exposure: &ChunkExposure, tally: Tally) {
        for node in &exposure.holders {
            let mut risk = self.risks.get(node).copied().unwrap_or_default();
            let totals = if exposure.holders.len() == 1 {
                &mut risk.lost
            } else {
                &mut risk.endangered
            };
            totals.count(exposure.length, tally);
            if risk == NodeRisk::default() {
                self.risks.remove(node);
            } else {
                self.risks.insert(*node, risk);
            }
        }
        for node in &exposure.draining {
            let mut remaining_to_move = self.drain_remaining.get(node).copied().unwrap_or_default();
            remaining_to_move.count(exposure.length, tally);
            if remaining_to_move == ChunkTotals::default() {
                self.drain_remaining.remove(node);
            } else {
                self.drain_remaining.insert(*node, remaining_to_move);
            }
        }
        self.count_dependency(&exposure.last, |dependency| {
            dependency.last.count(exposure.length, tally)
        });
        self.count_dependency(&exposure.second, |dependency| {
            dependency.second.count(exposure.length, tally)
        });
        self.count_dependency(&exposure.lacking, |dependency| {
            dependency.lacking.count(exposure.length, tally)
        });
    }

    fn count_dependency(&mut self, nodes: &Replicas, count: impl Fn(&mut NodeDependency)) {
        for node in nodes {
            let dependency = self.dependencies.entry(*node).or_default();
            count(dependency);
            if *dependency == NodeDependency::default() {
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
                    for (survivors, tally) in [
                        (chunk.live() as usize - 1, Tally::Subtract),
                        (responsive - usize::from(!is_unresponsive(node)), Tally::Add),
                    ] {
                        match survivors {
                            0 => risk.lost.count(chunk.length.into(), tally),
                            1 => risk.endangered.count(chunk.length.into(), tally),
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
