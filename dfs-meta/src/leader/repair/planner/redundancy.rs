//! Determines which replicas of a chunk count, and which can serve as a source.

use dfs_common::node::NodeState;

use super::{RepairRequest, ReplicationPolicy};
use crate::leader::placement::policy::{self as placement, Candidate};

/// The replicas of a chunk.
pub(super) struct Redundancy<'a> {
    /// Nodes that can send their replica.
    pub(super) sources: Vec<&'a Candidate>,
    /// Replicas that count towards the target. Those on draining nodes do not.
    pub(super) replicas: usize,
    /// Whether only one replica is known to be readable, although the target is higher.
    pub(super) urgent: bool,
}

impl<'a> Redundancy<'a> {
    pub(super) fn of(
        request: &RepairRequest,
        candidates: &'a [Candidate],
        policy: ReplicationPolicy,
    ) -> Self {
        let replica_nodes = || {
            request
                .replicas
                .iter()
                .filter_map(|id| placement::find(candidates, *id))
        };
        let sources: Vec<&Candidate> = replica_nodes().filter(|c| can_send(c.state)).collect();
        let replicas = replica_nodes()
            .filter(|c| !c.draining && !c.is_gone())
            .count();
        let urgent = sources.len() == 1 && policy.replication > 1;
        Self {
            sources,
            replicas,
            urgent,
        }
    }

    /// Returns whether the chunk has enough replicas. Replicas on suspect nodes count, because such
    /// nodes usually return, unless only one replica is readable.
    pub(super) fn is_satisfied(&self, policy: ReplicationPolicy) -> bool {
        self.replicas >= policy.replication && !(self.urgent && self.sources.len() < self.replicas)
    }
}

/// Returns whether a node in this state can be a repair source.
pub(super) fn can_send(state: NodeState) -> bool {
    match state {
        NodeState::Alive | NodeState::Draining | NodeState::Maintenance => true,
        NodeState::Suspect | NodeState::Dead | NodeState::Decommissioned => false,
    }
}
