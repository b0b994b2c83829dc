//! Storage nodes in the model: health and admin state.

use dfs_types::{
    ErrorCode,
    node::{NodeLiveness, NodeState},
};

use super::{Model, ModelResult};
use crate::{AdminAction, AdminState, RemovalCheck};

/// Stands for any dependency version that is not the current one.
pub(in super::super) const OUTDATED_VERSION: u64 = u64::MAX;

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
            (AdminAction::FinishDrain { .. }, AdminState::Drained) => AdminState::Drained,
            (AdminAction::FinishDrain { version }, AdminState::Draining)
                if node.is_live() && version != OUTDATED_VERSION =>
            {
                AdminState::Drained
            }
            (AdminAction::FinishDrain { .. }, _) => return Err(ErrorCode::NodeStateConflict),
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
            (AdminAction::EndMaintenance { .. } | AdminAction::AcceptDisks, admin) => admin,
            (AdminAction::Remove { check, .. }, _) => match check {
                RemovalCheck::Verified {
                    version: OUTDATED_VERSION,
                } => return Err(ErrorCode::NodeStateConflict),
                RemovalCheck::Verified { .. } | RemovalCheck::Forced => AdminState::Decommissioned,
            },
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
}
