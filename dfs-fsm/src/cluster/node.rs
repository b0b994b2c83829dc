//! Registration and liveness of storage nodes.

use std::sync::Arc;

use dfs_common::{
    NodeId, Uuid,
    node::{NodeLiveness, NodeState},
};

use crate::{
    cluster::event::EventKind,
    command::{ApplyResult, CommandReply},
    error::ApplyError,
    record::{AdminState, ClusterCounters, ReplicaClass, StorageNode, Tally},
    state::MetaState,
};

/// Longest name, address or rack in bytes: a host name has at most 253, plus a port.
pub(crate) const TEXT_MAX: usize = 260;

/// The registration request of a storage node.
pub(crate) struct Registration<'a> {
    pub(crate) uuid: Uuid,
    pub(crate) name: &'a str,
    pub(crate) address: &'a str,
    pub(crate) rack: &'a str,
    pub(crate) capacity_bytes: u64,
    pub(crate) incarnation: u64,
}

impl MetaState {
    pub(crate) fn register_node(&mut self, now_ns: i64, request: &Registration<'_>) -> ApplyResult {
        let known = self.nodes_by_uuid.get(&request.uuid).copied();
        self.check_registration(known, request)?;
        let conflicting_nodes: Vec<(NodeId, u64)> = self
            .conflicting_nodes(known, request)
            .map(|node| (node.id, node.chunk_count))
            .collect();
        for (other, replicas) in conflicting_nodes {
            self.change_health(now_ns, other, NodeLiveness::Dead);
            if known.is_none() {
                self.event(
                    now_ns,
                    EventKind::NodeWiped {
                        node: other,
                        replicas,
                    },
                );
            }
        }
        let id = known.unwrap_or_else(|| self.add_node(now_ns, request));
        let is_new_process = self
            .node(id)
            .is_some_and(|node| node.incarnation != request.incarnation);
        if let Some(node) = self.nodes.get_mut(&id).map(Arc::make_mut) {
            request.name.clone_into(&mut node.name);
            request.address.clone_into(&mut node.address);
            request.rack.clone_into(&mut node.rack);
            node.capacity_bytes = request.capacity_bytes;
            node.incarnation = request.incarnation;
        }
        if is_new_process || known.is_none() {
            let address = request.address.to_owned();
            self.event(
                now_ns,
                EventKind::NodeRegistered {
                    node: id,
                    address,
                    created: known.is_none(),
                },
            );
        }
        // The admin state does not change with a restart.
        self.change_health(now_ns, id, NodeLiveness::Alive);
        Ok(CommandReply::Node {
            node: id,
            created: known.is_none(),
        })
    }

    fn check_registration(
        &self,
        known: Option<NodeId>,
        request: &Registration<'_>,
    ) -> Result<(), ApplyError> {
        let texts = [request.name, request.address, request.rack];
        if request.uuid.is_zero()
            || request.name.is_empty()
            || request.address.is_empty()
            || texts.iter().any(|text| text.len() > TEXT_MAX)
        {
            return Err(ApplyError::InvalidRegistration);
        }
        if let Some(node) = known.and_then(|id| self.nodes.get(&id))
            && !node.is_member()
        {
            return Err(ApplyError::RemovedNodeRejoined {
                name: node.name.clone(),
            });
        }
        if let Some(other) = self
            .conflicting_nodes(known, request)
            .find(|node| !may_replace(request, node))
        {
            let name = other.name.clone();
            let address = other.address.clone();
            let state = other.state();
            return Err(if address == request.address {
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
            });
        }
        Ok(())
    }

    /// Other nodes with the same name or address that have not been removed.
    fn conflicting_nodes(
        &self,
        known: Option<NodeId>,
        request: &Registration<'_>,
    ) -> impl Iterator<Item = &StorageNode> {
        self.nodes().filter(move |node| {
            Some(node.id) != known
                && node.is_member()
                && (node.name == request.name || node.address == request.address)
        })
    }

    fn add_node(&mut self, now_ns: i64, request: &Registration<'_>) -> NodeId {
        let id = NodeId(self.next_node);
        self.next_node += 1;
        let node = StorageNode {
            id,
            uuid: request.uuid,
            name: String::new(),
            address: String::new(),
            rack: String::new(),
            capacity_bytes: 0,
            incarnation: 0,
            health: NodeLiveness::Dead,
            since_ns: now_ns,
            chunk_count: 0,
            chunk_bytes: 0,
            admin: AdminState::InService,
        };
        self.nodes.insert(id, Arc::new(node));
        self.nodes_by_uuid.insert(request.uuid, id);
        id
    }

    pub(crate) fn deregister_node(
        &mut self,
        now_ns: i64,
        id: NodeId,
        incarnation: u64,
    ) -> ApplyResult {
        let node = self.existing_node(id)?;
        if node.incarnation != incarnation {
            return Err(ApplyError::NodeRestarted {
                name: node.name.clone(),
            });
        }
        if node.health == NodeLiveness::Alive {
            self.change_health(now_ns, id, NodeLiveness::Suspect);
        }
        Ok(CommandReply::Done)
    }

    pub(crate) fn set_node_health(
        &mut self,
        now_ns: i64,
        id: NodeId,
        health: NodeLiveness,
        from: NodeLiveness,
    ) -> ApplyResult {
        let node = self.existing_node(id)?;
        if !node.is_member() {
            return Err(ApplyError::NodeRemoved {
                name: node.name.clone(),
            });
        }
        if node.health != from {
            return Err(ApplyError::LivenessChanged {
                name: node.name.clone(),
                expected: from,
                actual: node.health,
            });
        }
        self.change_health(now_ns, id, health);
        Ok(CommandReply::Done)
    }

    pub(crate) fn existing_node(&self, id: NodeId) -> Result<&StorageNode, ApplyError> {
        self.node(id).ok_or(ApplyError::UnknownNode { node: id })
    }

    fn change_health(&mut self, now_ns: i64, id: NodeId, health: NodeLiveness) {
        let Some(from) = self.change_node(now_ns, id, |node| node.health = health) else {
            return;
        };
        let Some(node) = self.node(id) else { return };
        let to = node.state();
        let replicas = node.chunk_count;
        if from != to {
            let (endangered, missing) = self.endangered_and_missing(id);
            self.event(
                now_ns,
                EventKind::NodeState {
                    node: id,
                    from,
                    to,
                    replicas,
                    endangered,
                    missing,
                },
            );
        }
        // The maintenance is over: the replicas on a dead node are replaced.
        if health == NodeLiveness::Dead
            && matches!(
                self.node(id).map(|node| node.admin),
                Some(AdminState::Maintenance { .. })
            )
        {
            self.end_maintenance(now_ns, id, "the node is dead");
        }
    }

    /// Numbers of endangered and missing chunks after a change of node `id`, including those that
    /// are at risk on dead nodes whose replicas are still being reclassified.
    fn endangered_and_missing(&self, id: NodeId) -> (u64, u64) {
        if self.reclassifications.contains_key(&id) && self.replica_class(id) != ReplicaClass::Lost
        {
            // It has returned, and its replicas still count as lost.
            return (0, 0);
        }
        let ClusterCounters {
            mut endangered,
            mut missing,
            ..
        } = self.counters;
        for node in self
            .reclassifications
            .keys()
            .filter(|node| self.replica_class(**node) == ReplicaClass::Lost)
        {
            let risk = self.risks.get(node).copied().unwrap_or_default();
            missing += risk.lost.chunks;
            // Where only one replica is wanted, no chunk counts as endangered.
            if self.settings.replication > 1 {
                endangered = (endangered + risk.endangered.chunks).saturating_sub(risk.lost.chunks);
            }
        }
        (endangered, missing)
    }

    /// Changes the health or admin state of a node, and reclassifies or drops its replicas if
    /// necessary. Returns its previous state.
    pub(crate) fn change_node(
        &mut self,
        now_ns: i64,
        id: NodeId,
        change: impl FnOnce(&mut StorageNode),
    ) -> Option<NodeState> {
        let node = self.nodes.get_mut(&id).map(Arc::make_mut)?;
        let from = node.state();
        let before = node.replica_class();
        change(node);
        let to = node.state();
        let after = node.replica_class();
        if from != to {
            node.since_ns = now_ns;
        }
        // The replicas on a removed node are dropped, even if they did not count before.
        if before != after || to == NodeState::Decommissioned {
            self.start_reclassification(id, before);
        }
        Some(from)
    }

    /// Adds a replica to the totals of a node, or subtracts it.
    pub(crate) fn count_on_node(&mut self, id: NodeId, length: u32, tally: Tally) {
        let Some(node) = self.nodes.get_mut(&id).map(Arc::make_mut) else {
            return;
        };
        tally.apply(&mut node.chunk_count, 1);
        tally.apply(&mut node.chunk_bytes, length.into());
    }
}

/// Whether a node that registers may replace `other`, which is dead from then on.
///
/// Only one process can listen at an address, so an unresponsive node there has been replaced.
/// Elsewhere it may only restart, or be in maintenance, and the new node has its name by mistake.
fn may_replace(request: &Registration<'_>, other: &StorageNode) -> bool {
    match other.health {
        NodeLiveness::Alive => false,
        NodeLiveness::Suspect => other.address == request.address,
        NodeLiveness::Dead => true,
    }
}
