//! Storage nodes in the model: health, admin state, and which chunks depend on them, counted anew
//! each time.

use dfs_common::{
    ErrorCode,
    node::{NodeLiveness, NodeState},
};

use super::{Model, ModelResult};
use crate::{AdminAction, AdminState};

/// The replication factor in these tests.
const REPLICATION: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in super::super) struct Node {
    pub(in super::super) health: NodeLiveness,
    pub(in super::super) admin: AdminState,
}

impl Node {
    pub(super) const NEW: Self = Self {
        health: NodeLiveness::Alive,
        admin: AdminState::InService,
    };

    fn is_decommissioned(self) -> bool {
        self.admin == AdminState::Decommissioned
    }

    pub(in super::super) fn is_live(self) -> bool {
        !self.is_decommissioned() && self.health != NodeLiveness::Dead
    }

    pub(in super::super) fn is_draining(self) -> bool {
        matches!(self.admin, AdminState::Draining | AdminState::Drained)
    }

    fn state(self) -> NodeState {
        match self.health {
            _ if self.is_decommissioned() => NodeState::Decommissioned,
            NodeLiveness::Alive if self.is_draining() => NodeState::Draining,
            NodeLiveness::Alive if self.admin != AdminState::InService => NodeState::Maintenance,
            health => health.into(),
        }
    }
}

impl Model {
    pub(super) fn set_health(&mut self, id: u32, health: NodeLiveness) -> ModelResult {
        let node = self.nodes.get_mut(&id).expect("one of ours");
        if node.is_decommissioned() {
            return Err(ErrorCode::NotPermitted);
        }
        let from = node.state();
        node.health = health;
        let to = node.state();
        if from != to {
            self.transitions.push((id, from, to));
        }
        if health == NodeLiveness::Dead && matches!(node.admin, AdminState::Maintenance { .. }) {
            node.admin = AdminState::InService;
        }
        Ok(None)
    }

    pub(super) fn administer(&mut self, now_ns: i64, id: u32, action: AdminAction) -> ModelResult {
        let node = self.nodes[&id];
        let remaining_to_move = self.remaining_to_move(id);
        let is_removable = self.is_removable(id);
        let next = match (action, node.admin) {
            (_, AdminState::Decommissioned) => return Err(ErrorCode::NotPermitted),
            (AdminAction::Drain, AdminState::Draining | AdminState::Drained) => node.admin,
            (AdminAction::Drain, _) if node.health == NodeLiveness::Dead => {
                return Err(ErrorCode::NotPermitted);
            }
            (AdminAction::Drain, _) => AdminState::Draining,
            (AdminAction::Undrain, AdminState::Draining | AdminState::Drained) => {
                AdminState::InService
            }
            (AdminAction::Undrain, admin) => admin,
            (AdminAction::FinishDrain, AdminState::Drained) => AdminState::Drained,
            (AdminAction::FinishDrain, AdminState::Draining)
                if node.is_live() && remaining_to_move == 0 =>
            {
                AdminState::Drained
            }
            (AdminAction::FinishDrain, _) => return Err(ErrorCode::NodeStateConflict),
            (AdminAction::StartMaintenance { .. }, _) if node.is_draining() || !node.is_live() => {
                return Err(ErrorCode::NotPermitted);
            }
            (AdminAction::StartMaintenance { until_ns }, _) if until_ns <= now_ns => {
                return Err(ErrorCode::InvalidArgument);
            }
            (AdminAction::StartMaintenance { until_ns }, _) => AdminState::Maintenance { until_ns },
            (
                AdminAction::EndMaintenance { expired: true },
                AdminState::Maintenance { until_ns },
            ) if now_ns < until_ns => {
                return Err(ErrorCode::NodeStateConflict);
            }
            (AdminAction::EndMaintenance { .. }, AdminState::Maintenance { .. }) => {
                AdminState::InService
            }
            (AdminAction::EndMaintenance { .. }, admin) => admin,
            (AdminAction::Remove { force }, _) if force || is_removable => {
                AdminState::Decommissioned
            }
            (AdminAction::Remove { .. }, _) => return Err(ErrorCode::NotPermitted),
        };
        self.nodes.get_mut(&id).expect("one of ours").admin = next;
        if next == AdminState::Decommissioned {
            self.chunks
                .values_mut()
                .for_each(|holders| holders.retain(|node| *node != id));
            self.to_delete.retain(|(node, _)| *node != id);
        }
        Ok(None)
    }

    /// Number of replicas of a chunk on nodes for which `of` is true, leaving out one node.
    fn replicas(&self, chunk: u8, without: Option<u32>, of: impl Fn(Node) -> bool) -> usize {
        self.chunks[&chunk]
            .iter()
            .filter(|node| Some(**node) != without && of(self.nodes[*node]))
            .count()
    }

    /// Number of chunks on a draining node that have too few replicas elsewhere.
    pub(in super::super) fn remaining_to_move(&self, id: u32) -> u64 {
        let node = self.nodes[&id];
        if !node.is_live() || !node.is_draining() {
            return 0;
        }
        let counts = |node: Node| node.is_live() && !node.is_draining();
        let remaining_to_move = |(chunk, holders): (&u8, &std::collections::BTreeSet<u32>)| {
            holders.contains(&id) && self.replicas(*chunk, None, counts) < REPLICATION
        };
        self.chunks
            .iter()
            .filter(|entry| remaining_to_move(*entry))
            .count() as u64
    }

    /// Whether a node may be removed without accepting losses.
    fn is_removable(&self, id: u32) -> bool {
        let node = self.nodes[&id];
        let counts = |node: Node| node.is_live() && !node.is_draining();
        let held = self
            .chunks
            .iter()
            .filter(|(_, holders)| holders.contains(&id));
        let is_safe = |chunk: u8| {
            // If a chunk has only one live replica, a dead node's replica may be the last one soon.
            let live = self.replicas(chunk, Some(id), Node::is_live);
            let is_repaired = node.is_live() || live >= REPLICATION;
            is_repaired
                && (live > 1
                    || (live == 1 && self.replicas(chunk, Some(id), counts) >= REPLICATION))
        };
        let is_ready = !node.is_live() || (node.is_draining() && self.remaining_to_move(id) == 0);
        is_ready && held.into_iter().all(|(chunk, _)| is_safe(*chunk))
    }
}
