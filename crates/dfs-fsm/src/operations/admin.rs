//! Administrative states of storage nodes: drain, maintenance, removal.
//!
//! ```text
//!                    drain                 no chunk depends on it          remove
//!   in service ────────────────► draining ─────────────────────► drained ──────────► decommissioned
//!     │    ▲ ▲                      │                               │                      ▲
//!     │    │ └──────── undrain ─────┴───────────────────────────────┘                      │
//!     │    └── expired, --end, dead ──── maintenance                                       │
//!     ├──────── maintenance ────────────────▲                                              │
//!     └──────────────────── remove a dead node, or with --force ───────────────────────────┘
//! ```
//!
//! The administrative state is independent of liveness: a draining node may become unresponsive and
//! return. Each transition is one command, so a new leader continues where the previous one
//! stopped.
//!
//! Whether a chunk depends on a node takes a scan, which the leader runs on a clone of the state.
//! The command carries the node's [`MetaState::dependency_version`](crate::MetaState::dependency_version) in that clone, and is rejected
//! if a chunk may have come to depend on the node since.

use dfs_types::{NodeId, node::NodeLiveness};

use super::chunks;
use crate::{
    command::{AdminAction, ApplyResult, CommandReply, RemovalCheck},
    components::ChunkTotals,
    core_state::CoreState,
    error::ApplyError,
    limits::MAINTENANCE_HOURS_MAX,
    records::{AdminState, EventKind, ReplicaClass, SavedPosition, StorageNode},
};

const MAINTENANCE_MAX_NS: i64 = MAINTENANCE_HOURS_MAX * 3600 * 1_000_000_000;

/// Checks the preconditions of `action` that do not depend on the node's chunks.
///
/// # Errors
/// The action is not allowed in the node's current state.
pub fn check_admin_action(
    now_ns: i64,
    node: &StorageNode,
    action: AdminAction,
) -> Result<(), ApplyError> {
    match action {
        AdminAction::Drain if node.health == NodeLiveness::Dead && !node.is_draining() => {
            Err(ApplyError::DrainOfDeadNode {
                name: node.name.clone(),
            })
        }
        AdminAction::StartMaintenance { .. } if node.is_draining() => {
            Err(ApplyError::MaintenanceOfDrainingNode {
                name: node.name.clone(),
            })
        }
        AdminAction::StartMaintenance { .. } if node.health == NodeLiveness::Dead => {
            Err(ApplyError::MaintenanceOfDeadNode {
                name: node.name.clone(),
            })
        }
        AdminAction::StartMaintenance { until_ns }
            if !(1..=MAINTENANCE_MAX_NS).contains(&until_ns.saturating_sub(now_ns)) =>
        {
            Err(ApplyError::InvalidMaintenanceWindow)
        }
        _ => Ok(()),
    }
}

pub(crate) fn administer(
    state: &mut CoreState,
    now_ns: i64,
    id: NodeId,
    action: AdminAction,
) -> ApplyResult {
    let node = state.cluster().nodes().member(id)?.clone();
    check_admin_action(now_ns, &node, action)?;
    match action {
        AdminAction::Drain => drain(state, now_ns, &node),
        AdminAction::Undrain => undrain(state, now_ns, &node),
        AdminAction::FinishDrain { version } => finish_drain(state, now_ns, &node, version)?,
        AdminAction::StartMaintenance { until_ns } => {
            set_admin_state(state, now_ns, id, AdminState::Maintenance { until_ns });
            let event = EventKind::MaintenanceStarted { node: id, until_ns };
            state.cluster_mut().record_event(now_ns, event);
        }
        AdminAction::EndMaintenance { expired: true } => {
            if node.is_in_maintenance(now_ns) {
                return Err(ApplyError::MaintenanceExtended { name: node.name });
            }
            end_maintenance(state, now_ns, &node, "the maintenance window expired");
        }
        AdminAction::EndMaintenance { expired: false } => {
            end_maintenance(state, now_ns, &node, "an administrator ended it");
        }
        AdminAction::AcceptDisks => {
            let cluster = state.cluster_mut();
            cluster.set_saved_position(now_ns, id, SavedPosition::default());
        }
        AdminAction::Remove {
            check,
            endangered,
            lost,
        } => {
            if let RemovalCheck::Verified { version } = check {
                check_version(state, &node, version)?;
            }
            end_maintenance(state, now_ns, &node, "the node was removed");
            set_admin_state(state, now_ns, id, AdminState::Decommissioned);
            let event = EventKind::NodeRemoved {
                node: id,
                endangered,
                lost,
            };
            state.cluster_mut().record_event(now_ns, event);
            return chunks::forget_replicas(state, id);
        }
    }
    Ok(CommandReply::Done)
}

fn drain(state: &mut CoreState, now_ns: i64, node: &StorageNode) {
    if node.is_draining() {
        return;
    }
    end_maintenance(state, now_ns, node, "a drain was started");
    set_admin_state(state, now_ns, node.id, AdminState::Draining);
    let ChunkTotals { chunks, bytes } = state.chunks().replicas_on(node.id);
    let event = EventKind::DrainStarted {
        node: node.id,
        chunks,
        bytes,
    };
    state.cluster_mut().record_event(now_ns, event);
}

fn undrain(state: &mut CoreState, now_ns: i64, node: &StorageNode) {
    if node.is_draining() {
        set_admin_state(state, now_ns, node.id, AdminState::InService);
        let event = EventKind::DrainCancelled { node: node.id };
        state.cluster_mut().record_event(now_ns, event);
    }
}

fn finish_drain(
    state: &mut CoreState,
    now_ns: i64,
    node: &StorageNode,
    version: u64,
) -> Result<(), ApplyError> {
    if node.admin == AdminState::Drained {
        return Ok(());
    }
    // A dead node has nothing left to move, but chunks that only it holds are not elsewhere.
    if node.replica_class() != ReplicaClass::Draining {
        return Err(ApplyError::DrainIncomplete {
            name: node.name.clone(),
        });
    }
    check_version(state, node, version)?;
    set_admin_state(state, now_ns, node.id, AdminState::Drained);
    let ChunkTotals { chunks, bytes } = state.chunks().replicas_on(node.id);
    let event = EventKind::DrainDone {
        node: node.id,
        chunks,
        bytes,
    };
    state.cluster_mut().record_event(now_ns, event);
    Ok(())
}

fn check_version(state: &CoreState, node: &StorageNode, version: u64) -> Result<(), ApplyError> {
    if state.chunks().dependency_version(node.id) != version {
        return Err(ApplyError::DependenciesChanged {
            name: node.name.clone(),
        });
    }
    Ok(())
}

/// Does nothing unless the node is in maintenance.
fn end_maintenance(state: &mut CoreState, now_ns: i64, node: &StorageNode, reason: &str) {
    if matches!(node.admin, AdminState::Maintenance { .. }) {
        state.cluster_mut().end_maintenance(now_ns, node.id, reason);
    }
}

fn set_admin_state(state: &mut CoreState, now_ns: i64, id: NodeId, admin: AdminState) {
    let before = state.cluster().nodes().replica_class(id);
    state.cluster_mut().set_admin_state(now_ns, id, admin);
    if state.cluster().nodes().replica_class(id) != before {
        state.chunks_mut().invalidate_scans();
    }
}
