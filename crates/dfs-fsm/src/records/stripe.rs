//! The table of erasure-coded stripes. The data chunks and the parity chunks of a stripe are its
//! *members*.
//!
//! Every member of a stripe, including its parity, has a [`ChunkRecord`](super::ChunkRecord), so
//! chunk reports, scrub, drains and deletions need not know about stripes. The stripe's record
//! repeats the replicas of its members, so that one read gives the redundancy of each member.

use dfs_proto::{convert, v1};
use dfs_types::{
    ChunkId, NodeId, StripeId,
    erasure::{ErasureCodec, ErasureScheme},
    layout::Replicas,
    redundancy::StripeHolders,
};
use prost::Message;

use crate::kv::{TableId, TableSchema, TableValue};

/// Only `stripe_store::store` writes it.
pub(crate) const STRIPES: TableSchema<StripeId, StripeRecord> = TableSchema::new(TableId::Stripes);

/// The stripes in which members share a node ([`StripeRecord::is_crowded`]). Each member has its
/// one replica, so no other index shows that these stripes need repair.
pub(crate) const CROWDED_STRIPES: TableSchema<StripeId, ()> =
    TableSchema::new(TableId::CrowdedStripes);

/// The place of a chunk in its stripe.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StripeMembership {
    /// The stripe.
    pub id: StripeId,
    /// Its scheme.
    pub scheme: ErasureScheme,
    /// Its number of data chunks.
    pub data_count: usize,
    /// The position of the chunk among the members.
    pub index: usize,
}

#[derive(Message)]
pub(super) struct StoredMembership {
    #[prost(bytes = "vec", tag = "1")]
    id: Vec<u8>,
    /// One byte each for the scheme's numbers of data and parity chunks, the stripe's actual number
    /// of data chunks, and the index.
    #[prost(fixed32, tag = "2")]
    position: u32,
}

impl From<StripeMembership> for StoredMembership {
    fn from(membership: StripeMembership) -> Self {
        Self {
            id: membership.id.0.to_vec(),
            position: u32::from_be_bytes([
                membership.scheme.data() as u8,
                membership.scheme.parity() as u8,
                membership.data_count as u8,
                membership.index as u8,
            ]),
        }
    }
}

impl StoredMembership {
    pub(super) fn parse(self) -> Option<StripeMembership> {
        let [data, parity, data_count, index] = self.position.to_be_bytes();
        Some(StripeMembership {
            id: StripeId::from_slice(&self.id)?,
            scheme: ErasureScheme::new(data.into(), parity.into())?,
            data_count: data_count.into(),
            index: index.into(),
        })
    }
}

/// A member as the record of its stripe lists it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StripeMember {
    /// The chunk.
    pub id: ChunkId,
    /// As in its [`ChunkRecord`](super::ChunkRecord).
    pub replicas: Replicas,
}

/// The record of a stripe.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StripeRecord {
    /// The erasure code with which the parity was computed.
    pub codec: ErasureCodec,
    /// The scheme under which it was encoded.
    pub scheme: ErasureScheme,
    /// The data chunks, followed by the parity chunks.
    pub members: Vec<StripeMember>,
}

impl StripeRecord {
    /// The number of data chunks.
    #[must_use]
    pub fn data_count(&self) -> usize {
        self.members.len() - self.scheme.parity() as usize
    }

    /// The recorded replicas of all members on the nodes that `includes` accepts.
    #[must_use]
    pub fn holders(&self, includes: impl Fn(NodeId) -> bool) -> StripeHolders {
        let members = self.members.iter().map(|member| {
            let nodes = member.replicas.iter().copied();
            nodes.filter(|node| includes(*node)).collect()
        });
        StripeHolders::new(self.data_count(), members)
    }

    /// Whether members share a node, whatever the state of the nodes.
    #[must_use]
    pub fn is_crowded(&self) -> bool {
        self.holders(|_| true).is_crowded()
    }
}

#[derive(Message)]
struct StoredStripe {
    #[prost(uint32, tag = "1")]
    codec: u32,
    #[prost(message, optional, tag = "2")]
    scheme: Option<v1::ErasureScheme>,
    #[prost(message, repeated, tag = "3")]
    members: Vec<StoredMember>,
}

#[derive(Message)]
struct StoredMember {
    #[prost(bytes = "vec", tag = "1")]
    id: Vec<u8>,
    #[prost(uint32, repeated, tag = "2")]
    replicas: Vec<u32>,
}

impl TableValue for StripeRecord {
    fn encode(&self) -> Vec<u8> {
        let members = self.members.iter().map(|member| StoredMember {
            id: member.id.0.to_vec(),
            replicas: convert::replicas_to_wire(&member.replicas),
        });
        let stored = StoredStripe {
            codec: self.codec as u32,
            scheme: Some(self.scheme.into()),
            members: members.collect(),
        };
        stored.encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let stored = StoredStripe::decode(bytes).ok()?;
        let members = stored.members.iter().map(|member| {
            Some(StripeMember {
                id: ChunkId::from_slice(&member.id)?,
                replicas: convert::replicas(&member.replicas),
            })
        });
        let record = Self {
            codec: ErasureCodec::from_id(stored.codec)?,
            scheme: stored.scheme?.try_into().ok()?,
            members: members.collect::<Option<_>>()?,
        };
        (record.members.len() > record.scheme.parity() as usize).then_some(record)
    }
}
