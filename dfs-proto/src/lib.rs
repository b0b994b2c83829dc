//! The wire protocol: generated messages and clients, the table of RPCs, conversions to domain
//! types, the footprint of a mutation, and the mapping between error codes and gRPC statuses.

pub mod codec;
pub mod convert;
pub mod footprint;
#[cfg(test)]
mod frozen_schema;
pub mod rpc_table;
pub mod space;
pub mod status;

/// Generated from `proto/dfs/v1/*.proto`.
#[expect(
    missing_docs,
    reason = "generated; the .proto files hold the documentation"
)]
#[allow(
    clippy::all,
    clippy::pedantic,
    clippy::unwrap_used,
    clippy::allow_attributes_without_reason,
    unreachable_pub,
    reason = "generated code"
)]
pub mod v1 {
    tonic::include_proto!("dfs.v1");
}

/// The request of an RPC without streams, which determines the method and the type of the response.
pub trait UnaryRequest: prost::Message {
    /// The response message.
    type Response: prost::Message + Default + 'static;
    /// The HTTP path of the method.
    const PATH: &'static str;
}

/// The single request of an RPC whose response is a stream.
pub trait StreamingRequest: prost::Message {
    /// A message of the response.
    type Response: prost::Message + Default + 'static;
    /// The HTTP path of the method.
    const PATH: &'static str;
}

include!(concat!(env!("OUT_DIR"), "/requests.rs"));

/// Version of Raft requests and of the registration of storage nodes. The receiver refuses any
/// other version.
///
/// Additions do not change it. After an incompatible change, a release must still accept this
/// version, and send it until the cluster's feature version includes the change.
pub const WIRE_VERSION: u32 = 1;

/// The gRPC metadata key in which a client sends its holder id, in decimal. The leader keeps the
/// client's cache leases under that id.
pub const HOLDER_HEADER: &str = "dfs-holder";

/// Maximum number of ranges in a [`v1::ReadBlocksRequest`].
pub const READ_BLOCKS_RANGES_MAX: usize = 64;
/// Maximum length of the range in a [`v1::DecodeChunkRequest`], in bytes.
pub const DECODE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of chunks in a [`v1::PutBatchRequest`] or a [`v1::ReplicateBatchRequest`].
pub const BATCH_CHUNKS_MAX: usize = 256;
/// Maximum number of uploads in a [`v1::ReplicateBatchRequest`].
pub const BATCH_UPLOADS_MAX: usize = 64;
