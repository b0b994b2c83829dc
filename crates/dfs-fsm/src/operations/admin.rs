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
//! A chunk *depends* on a node if it would have too few replicas without that node. Finding such
//! chunks takes a scan, which the leader runs on a clone of the state. The command carries the
//! node's [`ChunkSummary::dependency_version`](crate::ChunkSummary::dependency_version) in that
//! clone, and is rejected if a chunk may have come to depend on the node since.

use dfs_proto::{
    convert::malformed,
    v1::{self, log_administer::Action},
};
use dfs_types::{NodeId, node::NodeLiveness};

use super::chunks;
use crate::{
    command::{ApplyResult, CommandReply},
    components::ChunkTotals,
    core_state::CoreState,
    error::ApplyError,
    limits::MAINTENANCE_HOURS_MAX,
    records::{AdminState, EventKind, ReplicaClass, SavedPosition, StorageNode},
};

const MAINTENANCE_MAX_NS: i64 = MAINTENANCE_HOURS_MAX * 3600 * 1_000_000_000;

/// Checks the preconditions of `change` that do not depend on the node's chunks.
///
/// # Errors
/// The action is not allowed in the node's current state.
pub fn check_admin_action(
    now_ns: i64,
    node: &StorageNode,
    change: &v1::LogAdminister,
) -> Result<(), ApplyError> {
    match change.action() {
        Action::Drain if node.health == NodeLiveness::Dead && !node.is_draining() => {
            Err(ApplyError::DrainOfDeadNode {
                name: node.name.clone(),
            })
        }
        Action::StartMaintenance if node.is_draining() => {
            Err(ApplyError::MaintenanceOfDrainingNode {
                name: node.name.clone(),
            })
        }
        Action::StartMaintenance if node.health == NodeLiveness::Dead => {
            Err(ApplyError::MaintenanceOfDeadNode {
                name: node.name.clone(),
            })
        }
        Action::StartMaintenance
            if !(1..=MAINTENANCE_MAX_NS).contains(&change.until_ns.saturating_sub(now_ns)) =>
        {
            Err(ApplyError::InvalidMaintenanceWindow)
        }
        _ => Ok(()),
    }
}

pub(crate) fn administer(
    state: &mut CoreState,
    now_ns: i64,
    change: &v1::LogAdminister,
) -> ApplyResult {
    let id = NodeId(change.node_id);
    let node = state.cluster().nodes().member(id)?.clone();
    check_admin_action(now_ns, &node, change)?;
    match change.action() {
        Action::Unspecified => return Err(malformed("admin action").into()),
        Action::Drain => drain(state, now_ns, &node),
        Action::Undrain => undrain(state, now_ns, &node),
        Action::FinishDrain => finish_drain(state, now_ns, &node, change.version)?,
        Action::StartMaintenance => {
            let until_ns = change.until_ns;
            set_admin_state(state, now_ns, id, AdminState::Maintenance { until_ns });
            let event = EventKind::MaintenanceStarted { node: id, until_ns };
            state.cluster_mut().record_event(now_ns, event);
        }
        Action::ExpireMaintenance => {
            if node.is_in_maintenance(now_ns) {
                return Err(ApplyError::MaintenanceExtended { name: node.name });
            }
            end_maintenance(state, now_ns, &node, "the maintenance window expired");
        }
        Action::EndMaintenance => {
            end_maintenance(state, now_ns, &node, "an administrator ended it");
        }
        Action::AcceptDisks => {
            let cluster = state.cluster_mut();
            cluster.set_saved_position(now_ns, id, SavedPosition::default());
            cluster.set_fenced(now_ns, id, false);
        }
        Action::Fence => state.cluster_mut().set_fenced(now_ns, id, true),
        Action::Remove | Action::ForceRemove => {
            if change.action() == Action::Remove {
                check_version(state, &node, change.version)?;
            }
            end_maintenance(state, now_ns, &node, "the node was removed");
            set_admin_state(state, now_ns, id, AdminState::Decommissioned);
            let event = EventKind::NodeRemoved {
                node: id,
                endangered: change.endangered,
                lost: change.lost,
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
    // The drain of a dead node cannot finish. Nothing more can be moved from the node, but it may
    // hold the only replica of some chunks.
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
