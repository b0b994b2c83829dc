//! The scan for the cost of losing each node, assuming that the unresponsive nodes do not return.

use std::{collections::BTreeMap, sync::Arc};

use dfs_fsm::{ChunkTotals, MetaState, ReplicaClass, StorageNode};
use dfs_types::{NodeId, node::NodeLiveness, redundancy::RedundancyLevel};

use super::{
    impact::{NodeImpact, nodes_relied_on, survivors},
    scan::{ChunkVisit, IncrementalScan, ScanBasis, ScanLimits, ScanPlan, assumed_redundancy},
};

/// The cost of the failure of one node, in chunks that linked files or snapshots reference.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct NodeRisk {
    /// Chunks that would have no live replica.
    pub(crate) lost: ChunkTotals,
    /// Chunks that would have one live replica.
    pub(crate) endangered: ChunkTotals,
}

/// The sums over the chunks that a scan has visited.
#[derive(Clone, Default)]
struct RiskTally {
    risks: BTreeMap<NodeId, NodeRisk>,
    impacts: BTreeMap<NodeId, NodeImpact>,
    unreadable: u64,
    deferred: u64,
}

impl RiskTally {
    fn count(&mut self, visit: &ChunkVisit<'_>) {
        let ChunkVisit {
            state,
            chunk,
            change,
            ..
        } = *visit;
        let totals = ChunkTotals::one(chunk.length);
        let readable = state
            .chunks()
            .redundancy_among(chunk, StorageNode::is_responsive);
        let is_unreadable = readable.level() == RedundancyLevel::Lost
            && state.chunks().redundancy_of(chunk).level() != RedundancyLevel::Lost;
        let is_retained = chunk.is_retained();
        change.apply(&mut self.unreadable, (is_retained && is_unreadable).into());
        let is_deferred = readable.live < readable.wanted
            && chunk
                .replicas
                .iter()
                .any(|node| state.cluster().nodes().get(*node).is_some_and(is_suspect));
        change.apply(&mut self.deferred, (is_retained && is_deferred).into());
        for node in nodes_relied_on(state, chunk) {
            let mut impact = NodeImpact::default();
            impact.add(state, node, chunk);
            self.impacts.entry(node).or_default().merge(change, impact);
            if is_retained && state.cluster().nodes().replica_class(node) != ReplicaClass::Lost {
                let risk = self.risks.entry(node).or_default();
                match survivors(state, chunk, node).live {
                    0 => change.apply(&mut risk.lost, totals),
                    1 => change.apply(&mut risk.endangered, totals),
                    _ => {}
                }
            }
        }
    }
}

/// The numbers of the last state for which a scan was complete.
#[derive(Default)]
struct RiskTotals {
    basis: ScanBasis,
    suspects: Vec<NodeId>,
    tally: RiskTally,
}

/// The cost of losing each node at one instant. The default is empty and outdated.
#[derive(Default)]
pub(crate) struct RiskReport {
    totals: Arc<RiskTotals>,
    tally: RiskTally,
    /// `None` if there was nothing to scan.
    scan: Option<IncrementalScan>,
}

impl RiskReport {
    /// Returns the report for `state`, or takes one step towards it. It visits the chunks that may
    /// have fewer than three replicas on responsive nodes in service. It reads from the disk, so it
    /// must run on a blocking thread.
    pub(super) fn advance(&self, state: &MetaState, limits: ScanLimits) -> Self {
        let plan = Self::plan(state);
        let size = plan.size();
        let previous = self.scan.as_ref().map(|scan| (scan, &self.tally));
        let (mut scan, mut tally) =
            IncrementalScan::resume(previous, plan, limits, RiskTally::count);
        scan.step(|visit| tally.count(visit));
        let totals = if scan.is_complete() {
            Arc::new(RiskTotals {
                basis: ScanBasis::of(state),
                suspects: suspects(state).collect(),
                tally: tally.clone(),
            })
        } else {
            Arc::clone(&self.totals)
        };
        Self {
            totals,
            tally,
            scan: (size > 0).then_some(scan),
        }
    }

    /// Returns the report of a small `state`.
    #[cfg(test)]
    pub(crate) fn scan(state: &MetaState) -> Self {
        Self::default().advance(state, super::LIMITS)
    }

    /// Whether a scan is in progress.
    pub(super) fn is_unfinished(&self) -> bool {
        self.scan.as_ref().is_some_and(|scan| !scan.is_complete())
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

    /// Whether a scan has not finished, or the state of a node or a replication factor has changed
    /// since the last one.
    pub(crate) fn is_outdated(&self, state: &MetaState) -> bool {
        let known = self.totals.suspects.iter().copied();
        self.is_unfinished() || self.totals.basis.is_outdated(state) || !known.eq(suspects(state))
    }

    /// Whether a scan of `state` would give the same numbers.
    pub(crate) fn is_current(&self, state: &MetaState) -> bool {
        self.totals.basis.has_same_chunks(state) && !self.is_outdated(state)
    }

    /// Returns the additional damage that the failure of a node would cause.
    pub(crate) fn risk(&self, node: NodeId) -> NodeRisk {
        self.totals
            .tally
            .risks
            .get(&node)
            .copied()
            .unwrap_or_default()
    }

    /// Number of chunks of linked files and snapshots whose live replicas are all on unresponsive
    /// nodes.
    pub(crate) fn unreadable(&self) -> u64 {
        self.totals.tally.unreadable
    }

    /// Number of chunks of linked files and snapshots that lack a replica unless a suspect node
    /// returns. `None` if the report does not cover the suspect nodes of `state` yet.
    pub(crate) fn deferred(&self, state: &MetaState) -> Option<u64> {
        let known = self.totals.suspects.iter().copied();
        known
            .eq(suspects(state))
            .then_some(self.totals.tally.deferred)
    }

    /// Returns the effect of losing a node; `None` if the report is so old that the effect may be
    /// worse in `state`.
    ///
    /// For a node in service, `stored`, `under_replicated` and `to_copy` are lower bounds, because
    /// the scan skips chunks with enough replicas. Writes since the scan do not invalidate the
    /// result for such a node, because they never stop. Only a forced removal applies to a node in
    /// service.
    pub(crate) fn impact(&self, state: &MetaState, node: NodeId) -> Option<NodeImpact> {
        let is_valid = !self.is_outdated(state)
            && (state.cluster().nodes().replica_class(node) == ReplicaClass::Counted
                || self.totals.basis.covers_dependents(state, node));
        is_valid.then(|| {
            self.totals
                .tally
                .impacts
                .get(&node)
                .copied()
                .unwrap_or_default()
        })
    }
}

fn is_suspect(node: &StorageNode) -> bool {
    node.is_member() && node.health == NodeLiveness::Suspect
}

fn suspects(state: &MetaState) -> impl Iterator<Item = NodeId> {
    state
        .cluster()
        .nodes()
        .iter()
        .filter(|node| is_suspect(node))
        .map(|node| node.id)
}
