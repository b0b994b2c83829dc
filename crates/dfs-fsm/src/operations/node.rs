//! The registration and the liveness of storage nodes.
//!
//! A change of a node's state changes no chunk record. The leader derives its effect on redundancy.

use dfs_proto::{convert::subvolume::storage_class, v1};
use dfs_types::{NodeId, node::NodeLiveness};

use crate::{
    command::{ApplyResult, CommandReply, validation::uuid},
    components::NodeTable,
    core_state::CoreState,
    error::ApplyError,
    limits::NODE_TEXT_MAX,
    records::{RegistrationRequest, StorageNode, node::liveness},
};

/// Applies [`Command::RegisterNode`](crate::Command::RegisterNode).
pub(crate) fn register(
    state: &mut CoreState,
    now_ns: i64,
    command: &v1::RegisterNodeRequest,
) -> ApplyResult {
    let request = &RegistrationRequest {
        uuid: uuid(&command.node_uuid)?,
        name: &command.name,
        address: &command.address,
        rack: &command.rack,
        class: storage_class(&command.class)?,
        capacity_bytes: command.capacity_bytes,
        incarnation: command.incarnation,
    };
    let nodes = state.cluster().nodes();
    let known = nodes.iter().find(|node| node.uuid == request.uuid);
    check_registration(nodes, known, request)?;
    let known = known.map(|node| node.id);
    let replaced: Vec<NodeId> = conflicting_nodes(nodes, request)
        .map(|node| node.id)
        .collect();
    for node in replaced {
        change_health(state, now_ns, node, NodeLiveness::Dead);
    }
    let id = state
        .cluster_mut()
        .record_registration(now_ns, known, request);
    change_health(state, now_ns, id, NodeLiveness::Alive);
    Ok(CommandReply::Node {
        node: id,
        created: known.is_none(),
    })
}

/// Applies [`Command::DeregisterNode`](crate::Command::DeregisterNode).
pub(crate) fn deregister(
    state: &mut CoreState,
    now_ns: i64,
    command: &v1::DeregisterNodeRequest,
) -> ApplyResult {
    let id = NodeId(command.node_id);
    let node = state.cluster().nodes().existing(id)?;
    if node.incarnation != command.incarnation {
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
    state: &mut CoreState,
    now_ns: i64,
    command: &v1::LogNodeHealth,
) -> ApplyResult {
    let id = NodeId(command.node_id);
    let from = liveness(command.from)?;
    let node = state.cluster().nodes().member(id)?;
    if node.health != from {
        return Err(ApplyError::LivenessChanged {
            name: node.name.clone(),
            expected: from,
            actual: node.health,
        });
    }
    change_health(state, now_ns, id, liveness(command.health)?);
    Ok(CommandReply::Done)
}

fn change_health(state: &mut CoreState, now_ns: i64, id: NodeId, health: NodeLiveness) {
    let replicas = state.chunks().replicas_on(id).chunks;
    let class = state.cluster().nodes().replica_class(id);
    state.cluster_mut().set_health(now_ns, id, health, replicas);
    if state.cluster().nodes().replica_class(id) != class {
        state.chunks_mut().invalidate_scans();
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
        || texts.iter().any(|text| text.len() > NODE_TEXT_MAX)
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
    // The name comes from the credential, so no node can take the place of another.
    if let Some(node) = known
        && node.name != request.name
    {
        return Err(ApplyError::DataOfOtherNode {
            name: node.name.clone(),
        });
    }
    for other in conflicting_nodes(nodes, request) {
        let name = other.name.clone();
        let address = other.address.clone();
        let state = other.state();
        // The disks of the member may only be unmounted. Chunks that were written to the bare mount
        // points would be hidden when the disks return.
        if name == request.name {
            return Err(ApplyError::NodeNameInUse {
                name,
                address,
                state,
            });
        }
        // Only one process can listen at an address, so a node with this address that is not alive
        // has been replaced by the new one. A node that is alive is a real conflict.
        if other.health == NodeLiveness::Alive {
            return Err(ApplyError::NodeAddressInUse {
                name,
                address,
                state,
            });
        }
    }
    Ok(())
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
