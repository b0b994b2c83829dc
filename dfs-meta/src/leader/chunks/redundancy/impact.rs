//! Computes what the loss of one storage node would mean for its chunks, for example before the
//! node is removed. Replicas on other unresponsive nodes are assumed to be lost as well.

use dfs_fsm::{ChunkRecord, ChunkTotals, ChunkUsage, MetaState, ReplicaClass, StorageNode};
use dfs_types::{
    NodeId,
    layout::Replicas,
    redundancy::{ChunkRedundancy, RedundancyLevel},
};

use super::scan::TallyChange;

/// The effect that losing one node would have on its chunks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct NodeImpact {
    /// Chunks with a replica on the node.
    pub(crate) stored: ChunkTotals,
    /// Chunks that would be under-replicated, but keep at least two replicas on responsive nodes.
    pub(crate) under_replicated: ChunkTotals,
    /// Chunks that would drop to a single replica on a responsive node.
    pub(crate) endangered: ChunkTotals,
    /// Chunks that would have no replica on a responsive node.
    pub(crate) lost: ChunkTotals,
    /// Chunks that need a new replica before the node can be removed. For a dead node, its chunks
    /// that are still under-replicated.
    pub(crate) to_copy: ChunkTotals,
    /// For a dead node: chunks with a single live replica, which would have two if the node
    /// returned.
    pub(crate) spare: ChunkTotals,
}

impl NodeImpact {
    /// Adds or subtracts `other`.
    pub(super) fn merge(&mut self, change: TallyChange, other: Self) {
        change.apply(&mut self.stored, other.stored);
        change.apply(&mut self.under_replicated, other.under_replicated);
        change.apply(&mut self.endangered, other.endangered);
        change.apply(&mut self.lost, other.lost);
        change.apply(&mut self.to_copy, other.to_copy);
        change.apply(&mut self.spare, other.spare);
    }

    /// Counts a chunk that [relies on](nodes_relied_on) `node`, and returns the effect on that
    /// chunk.
    pub(in crate::leader) fn add(
        &mut self,
        state: &MetaState,
        node: NodeId,
        chunk: &ChunkRecord,
    ) -> RemovalEffect {
        let totals = ChunkTotals::one(chunk.length);
        let class = state.cluster().nodes().replica_class(node);
        let is_holder = chunk.replicas.contains(&node);
        if is_holder {
            self.stored += totals;
        }

        let without_node = state
            .chunks()
            .redundancy_among(chunk, |other| other.id != node);
        let needs_copy = match class {
            ReplicaClass::Lost => !without_node.has_enough_live(),
            ReplicaClass::Draining | ReplicaClass::Counted => without_node.is_under_replicated(),
        };
        // Repair does not copy chunks without a reference.
        if is_holder && needs_copy && chunk.usage() != ChunkUsage::Unreferenced {
            self.to_copy += totals;
        }

        let survivors = survivors(state, chunk, node);
        let has_one_survivor = survivors.live == 1 && survivors.is_under_replicated();
        if survivors.level() == RedundancyLevel::Lost {
            self.lost += totals;
            return RemovalEffect::Lost;
        } else if has_one_survivor && class == ReplicaClass::Lost {
            self.spare += totals;
        } else if has_one_survivor {
            self.endangered += totals;
            return RemovalEffect::Endangered;
        } else if class == ReplicaClass::Counted && survivors.counted + 1 == survivors.wanted {
            self.under_replicated += totals;
        }
        RemovalEffect::Tolerable
    }
}

/// The effect of losing one node on one chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RemovalEffect {
    Tolerable,
    Endangered,
    Lost,
}

/// Returns the nodes that have a replica of `chunk`. If the chunk can be read only by decoding its
/// stripe, also returns the responsive nodes that hold the other members of the stripe.
pub(crate) fn nodes_relied_on(state: &MetaState, chunk: &ChunkRecord) -> Replicas {
    let is_responsive = |node: &NodeId| {
        state
            .cluster()
            .node(*node)
            .is_some_and(StorageNode::is_responsive)
    };
    let is_decoded = chunk.stripe.is_some()
        && !chunk.replicas.iter().any(is_responsive)
        && state
            .chunks()
            .redundancy_among(chunk, StorageNode::is_responsive)
            .level()
            != RedundancyLevel::Lost;
    if !is_decoded {
        return chunk.replicas[..].into();
    }
    let mut nodes = state.chunks().supporting_nodes(chunk);
    nodes.retain(|node| is_responsive(node) || chunk.replicas.contains(node));
    nodes
}

/// Returns the redundancy of `chunk` without `node` and without the unresponsive nodes.
pub(super) fn survivors(state: &MetaState, chunk: &ChunkRecord, node: NodeId) -> ChunkRedundancy {
    state
        .chunks()
        .redundancy_among(chunk, |other| other.id != node && other.is_responsive())
}
