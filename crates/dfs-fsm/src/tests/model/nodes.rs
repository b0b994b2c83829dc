//! Storage nodes in the model: health and admin state.

use dfs_proto::v1::{self, log_administer::Action};
use dfs_types::{
    ErrorCode,
    node::{NodeLiveness, NodeState},
};

use super::{Model, ModelResult};
use crate::AdminState;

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

    pub(super) fn administer(&mut self, now_ns: i64, change: &v1::LogAdminister) -> ModelResult {
        let v1::LogAdminister {
            node_id: id,
            version,
            until_ns,
            ..
        } = *change;
        let node = self.nodes[&id];
        let next = match (change.action(), node.admin) {
            (_, AdminState::Decommissioned) => return Err(ErrorCode::NotPermitted),
            (Action::Drain, AdminState::Draining | AdminState::Drained) => node.admin,
            (Action::Drain, _) if node.health == NodeLiveness::Dead => {
                return Err(ErrorCode::NotPermitted);
            }
            (Action::Drain, _) => AdminState::Draining,
            (Action::Undrain, AdminState::Draining | AdminState::Drained) => AdminState::InService,
            (Action::Undrain, admin) => admin,
            (Action::FinishDrain, AdminState::Drained) => AdminState::Drained,
            (Action::FinishDrain, AdminState::Draining)
                if node.is_live() && version != OUTDATED_VERSION =>
            {
                AdminState::Drained
            }
            (Action::FinishDrain, _) => return Err(ErrorCode::NodeStateConflict),
            (Action::StartMaintenance, _) if node.is_draining() || !node.is_live() => {
                return Err(ErrorCode::NotPermitted);
            }
            (Action::StartMaintenance, _) if until_ns <= now_ns => {
                return Err(ErrorCode::InvalidArgument);
            }
            (Action::StartMaintenance, _) => AdminState::Maintenance { until_ns },
            (Action::ExpireMaintenance, AdminState::Maintenance { until_ns })
                if now_ns < until_ns =>
            {
                return Err(ErrorCode::NodeStateConflict);
            }
            (
                Action::EndMaintenance | Action::ExpireMaintenance,
                AdminState::Maintenance { .. },
            ) => AdminState::InService,
            (
                Action::EndMaintenance
                | Action::ExpireMaintenance
                | Action::AcceptDisks
                | Action::Fence,
                admin,
            ) => admin,
            (Action::Remove, _) if version == OUTDATED_VERSION => {
                return Err(ErrorCode::NodeStateConflict);
            }
            (Action::Remove | Action::ForceRemove, _) => AdminState::Decommissioned,
            (Action::Unspecified, _) => panic!("the command has no action"),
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
