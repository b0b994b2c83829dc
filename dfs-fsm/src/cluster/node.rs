//! Storage nodes: their record, their registration and their liveness.
//!
//! A change of a node's state changes no chunk record. The leader derives its effect on redundancy.

use dfs_common::{
    NodeId, Uuid,
    node::{NodeLiveness, NodeState},
};

use super::{event::EventKind, node_table::NodeTable};
use crate::{ApplyError, ApplyResult, CommandReply, MetaState};

/// Longest name, address or rack in bytes: a host name has at most 253, plus a port.
pub(crate) const TEXT_MAX: usize = 260;

/// A storage node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StorageNode {
    /// Its number.
    pub id: NodeId,
    /// Its identity, stored in its data directory.
    pub uuid: Uuid,
    /// Its name.
    pub name: String,
    /// `host:port` of its listener.
    pub address: String,
    /// Failure domain; may be empty.
    pub rack: String,
    /// Bytes it may use, as reported when it registered.
    pub capacity_bytes: u64,
    /// Identifies the run of its process, together with the credential that has registered it.
    pub incarnation: u64,
    /// Its health according to the failure detector.
    pub health: NodeLiveness,
    /// When [`StorageNode::state`] last changed, in nanoseconds.
    pub since_ns: i64,
    /// Its administrative state.
    pub admin: AdminState,
}

/// The administrative state of a storage node, independent of its liveness.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum AdminState {
    /// In normal operation.
    #[default]
    InService,
    /// Receives no new chunks. Its replicas stay readable while they are moved to other nodes.
    Draining,
    /// Like [`AdminState::Draining`], but the drain is complete: no chunk depended on the node at
    /// that time.
    Drained,
    /// Receives no new chunks, and may be offline until the given time.
    Maintenance {
        /// The leader's clock, nanoseconds since the Unix epoch.
        until_ns: i64,
    },
    /// Removed permanently. The record remains so that the data directory cannot rejoin.
    Decommissioned,
}

/// How the replicas on a node count towards redundancy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ReplicaClass {
    /// Not live, because the node is dead or removed.
    Lost,
    /// Live, but not counted towards the replication factor.
    Draining,
    /// Live and counted.
    Counted,
}

impl StorageNode {
    /// The name followed by the start of the node's UUID, such as `storage-1@3f2a9c1e`. It
    /// distinguishes a dead node from a replacement with the same name.
    #[must_use]
    pub fn qualified_name(&self) -> String {
        format!("{}@{:.8}", self.name, self.uuid.to_string())
    }

    /// Health and admin state combined.
    #[must_use]
    pub fn state(&self) -> NodeState {
        match (self.admin, self.health) {
            (AdminState::Decommissioned, _) => NodeState::Decommissioned,
            (_, NodeLiveness::Dead) => NodeState::Dead,
            (_, NodeLiveness::Suspect) => NodeState::Suspect,
            (AdminState::Draining | AdminState::Drained, NodeLiveness::Alive) => {
                NodeState::Draining
            }
            (AdminState::Maintenance { .. }, NodeLiveness::Alive) => NodeState::Maintenance,
            (AdminState::InService, NodeLiveness::Alive) => NodeState::Alive,
        }
    }

    /// Returns the class of the node's replicas.
    #[must_use]
    pub fn replica_class(&self) -> ReplicaClass {
        match (self.admin, self.health) {
            (AdminState::Decommissioned, _) | (_, NodeLiveness::Dead) => ReplicaClass::Lost,
            (
                AdminState::Draining | AdminState::Drained,
                NodeLiveness::Alive | NodeLiveness::Suspect,
            ) => ReplicaClass::Draining,
            (
                AdminState::InService | AdminState::Maintenance { .. },
                NodeLiveness::Alive | NodeLiveness::Suspect,
            ) => ReplicaClass::Counted,
        }
    }

    /// Whether its heartbeats arrive, so that its replicas can be read.
    #[must_use]
    pub fn is_responsive(&self) -> bool {
        self.health == NodeLiveness::Alive
    }

    /// Whether it is draining or drained.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        matches!(self.admin, AdminState::Draining | AdminState::Drained)
    }

    /// Whether it belongs to the cluster.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.admin != AdminState::Decommissioned
    }

    /// Returns whether the node is within a maintenance window at `now_ns`.
    #[must_use]
    pub fn is_in_maintenance(&self, now_ns: i64) -> bool {
        matches!(self.admin, AdminState::Maintenance { until_ns } if now_ns < until_ns)
    }
}

/// The registration request of a storage node.
pub(crate) struct RegistrationRequest<'a> {
    pub(crate) uuid: Uuid,
    pub(crate) name: &'a str,
    pub(crate) address: &'a str,
    pub(crate) rack: &'a str,
    pub(crate) capacity_bytes: u64,
    pub(crate) incarnation: u64,
}

/// Applies [`Command::RegisterNode`](crate::Command::RegisterNode).
pub(crate) fn register(
    state: &mut MetaState,
    now_ns: i64,
    request: &RegistrationRequest<'_>,
) -> ApplyResult {
    let nodes = state.cluster.nodes();
    let known = nodes.iter().find(|node| node.uuid == request.uuid);
    check_registration(nodes, known, request)?;
    let known = known.map(|node| node.id);
    let replaced: Vec<NodeId> = conflicting_nodes(nodes, request)
        .map(|node| node.id)
        .collect();
    for node in replaced {
        change_health(state, now_ns, node, NodeLiveness::Dead);
        if known.is_none() {
            let replicas = state.replicas_on(node).chunks;
            let event = EventKind::NodeWiped { node, replicas };
            state.cluster.record_event(now_ns, event);
        }
    }
    let id = state.cluster.record_registration(now_ns, known, request);
    change_health(state, now_ns, id, NodeLiveness::Alive);
    Ok(CommandReply::Node {
        node: id,
        created: known.is_none(),
    })
}

/// Applies [`Command::DeregisterNode`](crate::Command::DeregisterNode).
pub(crate) fn deregister(
    state: &mut MetaState,
    now_ns: i64,
    id: NodeId,
    incarnation: u64,
) -> ApplyResult {
    let node = state.cluster.nodes().existing(id)?;
    if node.incarnation != incarnation {
        return Err(ApplyError::NodeRestarted {
            name: node.name.clone(),
        });
    }
    if node.health == NodeLiveness::Alive {
        change_health(state, now_ns, id, NodeLiveness::Suspect);
    }
    Ok(CommandReply::Done)
}

/// Applies [`Command::SetNodeHealth`](crate::Command::SetNodeHealth).
pub(crate) fn set_health(
    state: &mut MetaState,
    now_ns: i64,
    id: NodeId,
    health: NodeLiveness,
    from: NodeLiveness,
) -> ApplyResult {
    let node = state.cluster.nodes().member(id)?;
    if node.health != from {
        return Err(ApplyError::LivenessChanged {
            name: node.name.clone(),
            expected: from,
            actual: node.health,
        });
    }
    change_health(state, now_ns, id, health);
    Ok(CommandReply::Done)
}

fn change_health(state: &mut MetaState, now_ns: i64, id: NodeId, health: NodeLiveness) {
    let replicas = state.replicas_on(id).chunks;
    let class = state.replica_class(id);
    state.cluster.set_health(now_ns, id, health, replicas);
    if state.replica_class(id) != class {
        state.chunks.invalidate_scans();
    }
}

fn check_registration(
    nodes: &NodeTable,
    known: Option<&StorageNode>,
    request: &RegistrationRequest<'_>,
) -> Result<(), ApplyError> {
    let texts = [request.name, request.address, request.rack];
    if request.uuid.is_zero()
        || request.name.is_empty()
        || request.address.is_empty()
        || texts.iter().any(|text| text.len() > TEXT_MAX)
    {
        return Err(ApplyError::InvalidRegistration);
    }
    if let Some(node) = known
        && !node.is_member()
    {
        return Err(ApplyError::RemovedNodeRejoined {
            name: node.name.clone(),
        });
    }
    let Some(other) = conflicting_nodes(nodes, request).find(|node| !may_replace(request, node))
    else {
        return Ok(());
    };
    let name = other.name.clone();
    let address = other.address.clone();
    let state = other.state();
    Err(if address == request.address {
        ApplyError::NodeAddressInUse {
            name,
            address,
            state,
        }
    } else {
        ApplyError::NodeNameInUse {
            name,
            address,
            state,
        }
    })
}

/// Returns the other members that have the requested name or address.
fn conflicting_nodes<'a>(
    nodes: &'a NodeTable,
    request: &RegistrationRequest<'_>,
) -> impl Iterator<Item = &'a StorageNode> {
    nodes.iter().filter(move |node| {
        node.uuid != request.uuid
            && node.is_member()
            && (node.name == request.name || node.address == request.address)
    })
}

/// Whether a node that registers may replace `other`, which is dead from then on.
///
/// Only one process can listen at an address, so an unresponsive node there has been replaced.
/// Elsewhere it may only restart, or be in maintenance, and the new node has its name by mistake.
fn may_replace(request: &RegistrationRequest<'_>, other: &StorageNode) -> bool {
    match other.health {
        NodeLiveness::Alive => false,
        NodeLiveness::Suspect => other.address == request.address,
        NodeLiveness::Dead => true,
    }
}
