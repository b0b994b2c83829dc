//! The table of storage nodes.

use std::sync::Arc;

use dfs_types::{
    NodeId,
    node::{NodeLiveness, NodeState},
};
use imbl::OrdMap;

use crate::{
    error::ApplyError,
    kv::Tables,
    records::{AdminState, NODES, RegistrationRequest, ReplicaClass, StorageNode},
};

/// All storage nodes that have ever registered. Records are never deleted.
#[derive(Clone, Debug, Default)]
pub struct NodeTable {
    nodes: OrdMap<NodeId, Arc<StorageNode>>,
}

impl NodeTable {
    pub(crate) fn load(tables: &Tables) -> Self {
        Self {
            nodes: tables.load_map(NODES),
        }
    }

    pub(crate) fn save(&self, saved: &Self, tables: &mut Tables) {
        tables.save_map(NODES, &saved.nodes, &self.nodes);
    }

    /// A storage node.
    #[must_use]
    pub fn get(&self, id: NodeId) -> Option<&StorageNode> {
        self.nodes.get(&id).map(Arc::as_ref)
    }

    /// Returns all nodes, including decommissioned ones, sorted by id.
    pub fn iter(&self) -> impl Iterator<Item = &StorageNode> {
        self.nodes.values().map(Arc::as_ref)
    }

    /// Returns whether `other` is a clone of this table and neither has changed since. Takes
    /// constant time.
    #[must_use]
    pub fn is_same_version(&self, other: &Self) -> bool {
        self.nodes.ptr_eq(&other.nodes)
    }

    /// Whether a node exists and is not decommissioned.
    pub(crate) fn is_member(&self, id: NodeId) -> bool {
        self.get(id).is_some_and(StorageNode::is_member)
    }

    /// Returns how the replicas on a node count towards redundancy. The replicas on an unknown node
    /// count as lost.
    #[must_use]
    pub fn replica_class(&self, id: NodeId) -> ReplicaClass {
        self.get(id)
            .map_or(ReplicaClass::Lost, StorageNode::replica_class)
    }

    /// Returns a node, which may be decommissioned.
    pub(crate) fn existing(&self, id: NodeId) -> Result<&StorageNode, ApplyError> {
        self.get(id).ok_or(ApplyError::UnknownNode { node: id })
    }

    /// Returns a node that is not decommissioned.
    pub(crate) fn member(&self, id: NodeId) -> Result<&StorageNode, ApplyError> {
        let node = self.existing(id)?;
        if !node.is_member() {
            return Err(ApplyError::NodeRemoved {
                name: node.name.clone(),
            });
        }
        Ok(node)
    }

    /// Adds a node, which starts as dead, or updates an existing node with the properties in its
    /// registration request.
    pub(crate) fn register(&mut self, now_ns: i64, id: NodeId, request: &RegistrationRequest<'_>) {
        let previous = self.get(id);
        let node = StorageNode {
            id,
            uuid: request.uuid,
            name: request.name.to_owned(),
            address: request.address.to_owned(),
            rack: request.rack.to_owned(),
            class: request.class,
            capacity_bytes: request.capacity_bytes,
            incarnation: request.incarnation,
            health: previous.map_or(NodeLiveness::Dead, |node| node.health),
            since_ns: previous.map_or(now_ns, |node| node.since_ns),
            admin: previous.map_or(AdminState::InService, |node| node.admin),
            saved_position: previous.map(|node| node.saved_position).unwrap_or_default(),
            is_fenced: previous.is_some_and(|node| node.is_fenced),
        };
        self.nodes.insert(id, Arc::new(node));
    }

    /// Changes a node, if it exists. Returns the previous state and the changed node.
    pub(crate) fn update(
        &mut self,
        now_ns: i64,
        id: NodeId,
        change: impl FnOnce(&mut StorageNode),
    ) -> Option<(NodeState, &StorageNode)> {
        let node = Arc::make_mut(self.nodes.get_mut(&id)?);
        let from = node.state();
        change(node);
        if node.state() != from {
            node.since_ns = now_ns;
        }
        Some((from, node))
    }

    #[cfg(feature = "test-support")]
    pub(crate) fn violations(&self, next_node: u32) -> Vec<String> {
        let mut violations = Vec::new();
        let mut uuids = std::collections::BTreeSet::new();
        for (id, node) in &self.nodes {
            if node.id != *id || id.0 >= next_node {
                violations.push(format!("node {id}: the id is wrong or not allocated"));
            }
            if !uuids.insert(node.uuid) {
                violations.push(format!("node {id}: another node has the same UUID"));
            }
        }
        violations
    }
}
