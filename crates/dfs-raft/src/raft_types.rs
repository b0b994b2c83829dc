//! The openraft type configuration, which the modules `raft`, `wal` and `store` share.

use std::{fmt, sync::Arc};

use dfs_fsm::{ApplyResult, CommandBatch, DecodeError};
use dfs_proto::v1;
use prost::Message as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Id of a metadata node in the Raft group.
pub(crate) type RaftId = u64;

/// A node's entry in the replicated membership.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct MetaNode {
    /// Node name, such as `meta-1`.
    pub(crate) name: String,
    /// `host:port`.
    pub(crate) address: String,
}

impl fmt::Display for MetaNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.name, self.address)
    }
}

/// The payload of a log entry: an encoded `LogBatch` message.
///
/// The WAL and the replication streams treat it as opaque bytes, so they preserve what this release
/// does not understand. Every node, including the leader, decodes it only to apply it.
#[derive(Clone, PartialEq, Default)]
pub(crate) struct SharedBatch(Arc<[u8]>);

impl SharedBatch {
    pub(crate) fn new(batch: CommandBatch) -> Self {
        Self(batch.encode().into())
    }

    pub(crate) fn from_wire(batch: &v1::LogBatch) -> Self {
        Self(batch.encode_to_vec().into())
    }

    pub(crate) fn decode(&self) -> Result<CommandBatch, DecodeError> {
        CommandBatch::decode(&self.0)
    }

    /// Size of the encoded message in bytes.
    pub(crate) fn size_bytes(&self) -> usize {
        self.0.len()
    }

    /// Returns `LogBatch.proposer`, the random id of the process that proposed the batch, without
    /// decoding the commands.
    pub(crate) fn proposer(&self) -> Result<u64, DecodeError> {
        #[derive(prost::Message)]
        struct Stamp {
            #[prost(fixed64, tag = "3")]
            proposer: u64,
        }

        Ok(Stamp::decode(&self.0[..])?.proposer)
    }
}

impl Serialize for SharedBatch {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for SharedBatch {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <&[u8]>::deserialize(deserializer).map(|bytes| Self(bytes.into()))
    }
}

/// Omits the content, because commands may contain private keys and openraft logs entries.
impl fmt::Debug for SharedBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SharedBatch({} bytes)", self.0.len())
    }
}

impl fmt::Display for SharedBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes of commands", self.0.len())
    }
}

/// The result of applying one entry: an outcome for each command in its batch.
#[derive(Debug, Default)]
pub(crate) struct BatchOutcomes(pub(crate) Vec<ApplyResult>);

// openraft requires responses to be serializable but never serializes them: outcomes go from the
// state machine to the proposer in the same process.
impl Serialize for BatchOutcomes {
    fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
        Err(serde::ser::Error::custom("outcomes are process-local"))
    }
}

impl<'de> Deserialize<'de> for BatchOutcomes {
    fn deserialize<D: Deserializer<'de>>(_: D) -> Result<Self, D::Error> {
        Err(serde::de::Error::custom("outcomes are process-local"))
    }
}

openraft::declare_raft_types!(
    /// The types with which openraft is instantiated.
    pub(crate) TypeConfig:
        D = SharedBatch,
        R = BatchOutcomes,
        NodeId = RaftId,
        Node = MetaNode,
);

/// A term and the node that campaigned in it.
pub(crate) type LeaderId = openraft::vote::leader_id_adv::LeaderId<u64, RaftId>;
/// The leader that created a log entry, and the entry's index.
pub(crate) type LogId = openraft::LogId<LeaderId>;
/// The candidate that a node voted for. It is *committed* once that candidate is elected.
pub(crate) type Vote = openraft::Vote<LeaderId>;
pub(crate) type Entry = <TypeConfig as openraft::RaftTypeConfig>::Entry;
/// The voters, in two sets during a change, and the addresses of all members.
pub(crate) type Membership = openraft::Membership<RaftId, MetaNode>;
/// A membership with the id of the entry that set it.
pub(crate) type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;
/// The last log id and the membership of a snapshot.
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<LeaderId, Membership>;
pub(crate) type RaftMetrics = openraft::RaftMetrics<TypeConfig>;

/// Returns the index of a log id, or 0 if there is none.
pub(crate) fn index_or_zero(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index)
}
