//! The record of a storage node.

use std::sync::Arc;

use dfs_proto::{convert, status::RpcError, v1::TimelinePosition};
use dfs_types::{
    ErrorCode, NodeId, Uuid,
    class::StorageClass,
    node::{NodeLiveness, NodeState},
};
use prost::Message;

use crate::kv::{TableId, TableSchema, TableValue};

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
    /// Its storage class; `None` for a node of release 0.2.0.
    pub class: Option<StorageClass>,
    /// Bytes it may use, as reported when it registered.
    pub capacity_bytes: u64,
    /// Identifies one run of the node's process. It also depends on the credential with which that
    /// process has registered.
    pub incarnation: u64,
    /// Its health according to the failure detector.
    pub health: NodeLiveness,
    /// When [`StorageNode::state`] last changed, in nanoseconds.
    pub since_ns: i64,
    /// Its administrative state.
    pub admin: AdminState,
    /// A position in the Raft log that all disks of the node have saved. If the node starts with an
    /// earlier position, its disks have been rolled back to an old image.
    pub saved_position: SavedPosition,
    /// Whether the node gets no new chunks, because it may run from an old image of its disks: it
    /// has started without some chunks that exist nowhere else.
    pub is_fenced: bool,
}

/// How far the Raft log had advanced when a storage node last saved that progress on its disks. The
/// default precedes every position.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct SavedPosition {
    /// The cluster epoch, as storage nodes know it. It increases when the metadata is restored or
    /// rescued.
    pub epoch: u64,
    /// An index of the Raft log in that epoch.
    pub index: u64,
}

impl From<TimelinePosition> for SavedPosition {
    fn from(position: TimelinePosition) -> Self {
        Self {
            epoch: position.epoch,
            index: position.index,
        }
    }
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
    pub(crate) class: Option<StorageClass>,
    pub(crate) capacity_bytes: u64,
    pub(crate) incarnation: u64,
}

pub(crate) const NODES: TableSchema<NodeId, Arc<StorageNode>> = TableSchema::new(TableId::Nodes);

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
    #[prost(uint64, tag = "12")]
    saved_epoch: u64,
    #[prost(uint64, tag = "13")]
    saved_index: u64,
    #[prost(bool, tag = "14")]
    is_fenced: bool,
    #[prost(string, tag = "15")]
    class: String,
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
            saved_epoch: self.saved_position.epoch,
            saved_index: self.saved_position.index,
            is_fenced: self.is_fenced,
            class: convert::subvolume::storage_class_to_wire(self.class),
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
            class: convert::subvolume::storage_class(&stored.class).ok()?,
            capacity_bytes: stored.capacity_bytes,
            incarnation: stored.incarnation,
            health: liveness(stored.health).ok()?,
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
            saved_position: SavedPosition {
                epoch: stored.saved_epoch,
                index: stored.saved_index,
            },
            is_fenced: stored.is_fenced,
        })
    }
}

pub(crate) fn liveness(number: i32) -> Result<NodeLiveness, RpcError> {
    match convert::state(number) {
        Ok(NodeState::Alive) => Ok(NodeLiveness::Alive),
        Ok(NodeState::Suspect) => Ok(NodeLiveness::Suspect),
        Ok(NodeState::Dead) => Ok(NodeLiveness::Dead),
        _ => Err(RpcError::new(
            ErrorCode::InvalidArgument,
            format!("unknown node health {number}"),
        )),
    }
}
