//! The effect of losing one node on its chunks. Replicas on other unresponsive nodes are assumed to
//! be lost as well.

use dfs_common::{NodeId, node::NodeLiveness};
use dfs_fsm::{ChunkRecord, ChunkRedundancy, ChunkTotals, ChunkUsage, MetaState, ReplicaClass};

/// The effect that losing one node would have on its chunks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NodeImpact {
    /// Chunks with a replica on the node.
    pub stored: ChunkTotals,
    /// Chunks that would be under-replicated, but keep at least two replicas on responsive nodes.
    pub under_replicated: ChunkTotals,
    /// Chunks that would drop to a single replica on a responsive node.
    pub endangered: ChunkTotals,
    /// Chunks that would have no replica on a responsive node.
    pub lost: ChunkTotals,
    /// Chunks that need a new replica before the node can be removed. For a dead node, its chunks
    /// that are still under-replicated.
    pub to_copy: ChunkTotals,
    /// For a dead node: chunks with a single live replica, which would have two if the node
    /// returned.
    pub spare: ChunkTotals,
}

impl NodeImpact {
    /// Counts a chunk that has a replica on `node`, and returns the effect on that chunk.
    pub(in crate::leader) fn add(
        &mut self,
        state: &MetaState,
        node: NodeId,
        chunk: &ChunkExposure,
    ) -> RemovalEffect {
        let class = state.replica_class(node);
        let ChunkRedundancy {
            live,
            counted,
            wanted,
        } = chunk.redundancy;
        let others = chunk.survivors(state, node);
        self.stored += chunk.totals;
        let needs_copy = match class {
            ReplicaClass::Lost => live < wanted,
            ReplicaClass::Draining => counted < wanted,
            ReplicaClass::Counted => counted <= wanted,
        };
        // Repair does not copy chunks without a reference.
        if needs_copy && chunk.usage != ChunkUsage::Unreferenced {
            self.to_copy += chunk.totals;
        }
        let has_one_survivor = others.live == 1 && others.counted < wanted;
        if others.live == 0 {
            self.lost += chunk.totals;
            return RemovalEffect::Lost;
        } else if has_one_survivor && class == ReplicaClass::Lost {
            self.spare += chunk.totals;
        } else if has_one_survivor {
            self.endangered += chunk.totals;
            return RemovalEffect::Endangered;
        } else if class == ReplicaClass::Counted && others.counted + 1 == wanted {
            self.under_replicated += chunk.totals;
        }
        RemovalEffect::Tolerable
    }
}

/// The effect of losing one node on one chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::leader) enum RemovalEffect {
    Tolerable,
    Endangered,
    Lost,
}

/// Numbers of replicas on responsive nodes.
#[derive(Clone, Copy, Default)]
pub(super) struct ResponsiveReplicas {
    pub(super) live: u32,
    /// Those that are not on draining nodes.
    counted: u32,
}

impl ResponsiveReplicas {
    /// The contribution of one replica on `node`.
    fn on(state: &MetaState, node: NodeId) -> Self {
        let class = state
            .node(node)
            .filter(|node| node.health == NodeLiveness::Alive)
            .map_or(ReplicaClass::Lost, |node| node.replica_class());
        Self {
            live: u32::from(class != ReplicaClass::Lost),
            counted: u32::from(class == ReplicaClass::Counted),
        }
    }
}

/// The properties of a chunk that determine the effect of losing one of its nodes.
pub(in crate::leader) struct ChunkExposure {
    totals: ChunkTotals,
    usage: ChunkUsage,
    redundancy: ChunkRedundancy,
    responsive: ResponsiveReplicas,
}

impl ChunkExposure {
    pub(in crate::leader) fn of(state: &MetaState, chunk: &ChunkRecord) -> Self {
        let mut responsive = ResponsiveReplicas::default();
        for node in &chunk.replicas {
            let replica = ResponsiveReplicas::on(state, *node);
            responsive.live += replica.live;
            responsive.counted += replica.counted;
        }
        Self {
            totals: ChunkTotals::one(chunk.length),
            usage: chunk.usage(),
            redundancy: state.redundancy_of(chunk),
            responsive,
        }
    }

    /// Number of live replicas, including those on unresponsive nodes.
    pub(in crate::leader) fn live(&self) -> u32 {
        self.redundancy.live
    }

    /// Whether the chunk has live replicas, but only on unresponsive nodes.
    pub(super) fn is_unreadable(&self) -> bool {
        self.redundancy.live > 0 && self.responsive.live == 0
    }

    /// The replicas that remain without `node`, which must hold one.
    pub(super) fn survivors(&self, state: &MetaState, node: NodeId) -> ResponsiveReplicas {
        let own = ResponsiveReplicas::on(state, node);
        ResponsiveReplicas {
            live: self.responsive.live - own.live,
            counted: self.responsive.counted - own.counted,
        }
    }
}
