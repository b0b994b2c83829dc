//! The scan for the cost of losing each node, assuming that the unresponsive nodes do not return.

use std::collections::BTreeMap;

use dfs_fsm::{ChunkTotals, MetaState, ReplicaClass, StorageNode};
use dfs_types::{NodeId, node::NodeLiveness, redundancy::RedundancyLevel};

use super::{
    impact::{NodeImpact, nodes_relied_on, survivors},
    scan::{ScanBasis, ScanPlan, assumed_redundancy},
};

/// The cost of the failure of one node, in chunks that linked files or snapshots reference.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct NodeRisk {
    /// Chunks that would have no live replica.
    pub(crate) lost: ChunkTotals,
    /// Chunks that would have one live replica.
    pub(crate) endangered: ChunkTotals,
}

/// The cost of losing each node at one instant. The default is empty and outdated.
#[derive(Debug, Default)]
pub(crate) struct RiskReport {
    basis: ScanBasis,
    suspects: Vec<NodeId>,
    risks: BTreeMap<NodeId, NodeRisk>,
    impacts: BTreeMap<NodeId, NodeImpact>,
    unreadable: u64,
}

impl RiskReport {
    /// Scans the chunks that may have fewer than three replicas on responsive nodes in service. It
    /// reads from the disk, so it must run on a blocking thread.
    pub(crate) fn scan(state: &MetaState) -> Self {
        let mut report = Self {
            basis: ScanBasis::of(state),
            suspects: suspects(state).collect(),
            ..Self::default()
        };
        Self::plan(state).run(state, |_, chunk| {
            let readable = state
                .chunks()
                .redundancy_among(chunk, StorageNode::is_responsive);
            let is_unreadable = readable.level() == RedundancyLevel::Lost
                && state.chunks().redundancy_of(chunk).level() != RedundancyLevel::Lost;
            let is_retained = chunk.is_retained();
            report.unreadable += u64::from(is_retained && is_unreadable);
            for node in nodes_relied_on(state, chunk) {
                let impact = report.impacts.entry(node).or_default();
                impact.add(state, node, chunk);
                if is_retained && state.cluster().nodes().replica_class(node) != ReplicaClass::Lost
                {
                    let risk = report.risks.entry(node).or_default();
                    match survivors(state, chunk, node).live {
                        0 => risk.lost += ChunkTotals::one(chunk.length),
                        1 => risk.endangered += ChunkTotals::one(chunk.length),
                        _ => {}
                    }
                }
            }
        });
        report
    }

    fn plan(state: &MetaState) -> ScanPlan {
        ScanPlan::new(
            state,
            |node| node.replica_class() != ReplicaClass::Counted || !node.is_responsive(),
            // A stripe that lacks one member may lack others.
            |group| group.replicas == 0 || assumed_redundancy(state, group).live <= 2,
        )
    }

    /// The number of records that a scan of `state` reads.
    pub(super) fn scan_size(state: &MetaState) -> u64 {
        Self::plan(state).size()
    }

    pub(super) fn basis(&self) -> &ScanBasis {
        &self.basis
    }

    /// Whether the state of a node or a replication factor has changed since the scan, or the first
    /// scan has not finished.
    pub(crate) fn is_outdated(&self, state: &MetaState) -> bool {
        self.basis.is_outdated(state) || !self.suspects.iter().copied().eq(suspects(state))
    }

    /// Whether a scan of `state` would give the same numbers.
    pub(crate) fn is_current(&self, state: &MetaState) -> bool {
        self.basis.has_same_chunks(state) && !self.is_outdated(state)
    }

    /// Returns the additional damage that the failure of a node would cause.
    pub(crate) fn risk(&self, node: NodeId) -> NodeRisk {
        self.risks.get(&node).copied().unwrap_or_default()
    }

    /// Number of chunks of linked files and snapshots whose live replicas are all on unresponsive
    /// nodes.
    pub(crate) fn unreadable(&self) -> u64 {
        self.unreadable
    }

    /// Returns the effect of losing a node, unless it may be worse in `state`.
    ///
    /// For a node in service, `stored`, `under_replicated` and `to_copy` are lower bounds, and
    /// recent writes are not included, because they never stop. Only a forced removal applies to
    /// such a node.
    pub(crate) fn impact(&self, state: &MetaState, node: NodeId) -> Option<NodeImpact> {
        let is_valid = !self.is_outdated(state)
            && (state.cluster().nodes().replica_class(node) == ReplicaClass::Counted
                || self.basis.covers_dependents(state, node));
        is_valid.then(|| self.impacts.get(&node).copied().unwrap_or_default())
    }
}

fn suspects(state: &MetaState) -> impl Iterator<Item = NodeId> {
    state
        .cluster()
        .nodes()
        .iter()
        .filter(|node| node.is_member() && node.health == NodeLiveness::Suspect)
        .map(|node| node.id)
}
