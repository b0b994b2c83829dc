//! The table of storage nodes.

use std::{collections::BTreeSet, sync::Arc};

use dfs_common::{
    NodeId, Uuid,
    node::{NodeLiveness, NodeState},
};
use dfs_proto::convert;
use imbl::OrdMap;
use prost::Message;

use super::node::{AdminState, RegistrationRequest, StorageNode};
use crate::{
    ApplyError, codec,
    kv::{TableId, TableSchema, TableValue, Tables},
};

struct Nodes;

impl TableSchema for Nodes {
    const ID: TableId = TableId::Nodes;
    type Key = NodeId;
    type Value = Arc<StorageNode>;
}

/// All storage nodes that have ever registered. Records are never deleted.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeTable {
    nodes: OrdMap<NodeId, Arc<StorageNode>>,
}

impl NodeTable {
    pub(super) fn load(tables: &Tables) -> Self {
        Self {
            nodes: tables.load_map::<Nodes>(),
        }
    }

    pub(super) fn save(&self, saved: &Self, tables: &mut Tables) {
        tables.save_map::<Nodes>(&saved.nodes, &self.nodes);
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<&StorageNode> {
        self.nodes.get(&id).map(Arc::as_ref)
    }

    /// Returns all nodes, including decommissioned ones, sorted by id.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &StorageNode> {
        self.nodes.values().map(Arc::as_ref)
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

    /// Adds a dead node, or replaces the reported properties of an existing one.
    pub(super) fn register(&mut self, now_ns: i64, id: NodeId, request: &RegistrationRequest<'_>) {
        let previous = self.get(id);
        let node = StorageNode {
            id,
            uuid: request.uuid,
            name: request.name.to_owned(),
            address: request.address.to_owned(),
            rack: request.rack.to_owned(),
            capacity_bytes: request.capacity_bytes,
            incarnation: request.incarnation,
            health: previous.map_or(NodeLiveness::Dead, |node| node.health),
            since_ns: previous.map_or(now_ns, |node| node.since_ns),
            admin: previous.map_or(AdminState::InService, |node| node.admin),
        };
        self.nodes.insert(id, Arc::new(node));
    }

    /// Changes the health or the administrative state of a node, if the node exists. Returns the
    /// previous state and the changed node.
    pub(super) fn update(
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

    pub(super) fn violations(&self, next_node: u32) -> Vec<String> {
        let mut violations = Vec::new();
        let mut uuids = BTreeSet::new();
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

#[derive(Message)]
struct StoredNode {
    #[prost(uint32, tag = "1")]
    id: u32,
    #[prost(bytes = "vec", tag = "2")]
    uuid: Vec<u8>,
    #[prost(string, tag = "3")]
    name: String,
    #[prost(string, tag = "4")]
    address: String,
    #[prost(string, tag = "5")]
    rack: String,
    #[prost(uint64, tag = "6")]
    capacity_bytes: u64,
    #[prost(uint64, tag = "7")]
    incarnation: u64,
    /// A `dfs.v1.NodeState`.
    #[prost(int32, tag = "8")]
    health: i32,
    #[prost(int64, tag = "9")]
    since_ns: i64,
    /// The variant of [`AdminState`].
    #[prost(uint32, tag = "10")]
    admin: u32,
    #[prost(int64, tag = "11")]
    maintenance_until_ns: i64,
}

impl TableValue for StorageNode {
    fn encode(&self) -> Vec<u8> {
        let (admin, maintenance_until_ns) = match self.admin {
            AdminState::InService => (0, 0),
            AdminState::Draining => (1, 0),
            AdminState::Drained => (2, 0),
            AdminState::Maintenance { until_ns } => (3, until_ns),
            AdminState::Decommissioned => (4, 0),
        };
        let stored = StoredNode {
            id: self.id.0,
            uuid: self.uuid.as_bytes().to_vec(),
            name: self.name.clone(),
            address: self.address.clone(),
            rack: self.rack.clone(),
            capacity_bytes: self.capacity_bytes,
            incarnation: self.incarnation,
            health: convert::state_to_wire(self.health.into()).into(),
            since_ns: self.since_ns,
            admin,
            maintenance_until_ns,
        };
        stored.encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let stored = StoredNode::decode(bytes).ok()?;
        Some(Self {
            id: NodeId(stored.id),
            uuid: Uuid::from_slice(&stored.uuid)?,
            name: stored.name,
            address: stored.address,
            rack: stored.rack,
            capacity_bytes: stored.capacity_bytes,
            incarnation: stored.incarnation,
            health: codec::liveness(stored.health).ok()?,
            since_ns: stored.since_ns,
            admin: match stored.admin {
                0 => AdminState::InService,
                1 => AdminState::Draining,
                2 => AdminState::Drained,
                3 => AdminState::Maintenance {
                    until_ns: stored.maintenance_until_ns,
                },
                4 => AdminState::Decommissioned,
                _ => return None,
            },
        })
    }
}
