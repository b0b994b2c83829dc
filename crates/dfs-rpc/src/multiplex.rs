//! Many small unary calls on one gRPC stream.
//!
//! For a lookup or a small mutation, opening an HTTP/2 stream, its headers and its trailers cost
//! the leader as much as the work itself. A channel therefore keeps one stream of `Multiplex` open,
//! and sends the RPCs with the property
//! [`Multiplexed`](dfs_proto::rpc_table::RpcProperty::Multiplexed) as messages on it. They are
//! handled concurrently, in no particular order, and pass the same authorization checks as unary
//! calls. Messages that are ready at the same time share one write.
//!
//! A server offers the stream with [`OFFER_HEADER`] in its unary responses. Until the stream is
//! open, and whenever it is full or has ended, calls are unary. A server of an older release never
//! offers the stream, and so needs no special case.

mod client;
mod server;
#[cfg(test)]
mod tests;

pub(crate) use client::Multiplexer;
pub use server::{MultiplexedCall, serve};

/// The HTTP path of the stream.
pub const PATH: &str = "/dfs.v1.MetadataService/Multiplex";

/// The gRPC metadata key with which a response offers the stream.
pub const OFFER_HEADER: &str = "dfs-multiplex";

/// Larger requests are unary, so that they do not delay the small ones behind them.
const MESSAGE_BYTES_MAX: usize = 8 << 10;

/// A server stops reading a stream that has this many calls in progress. A client uses at most half
/// as many, so that the server never stops reading. Otherwise the calls could all be waiting for
/// the client to acknowledge a lease recall, while the call with that acknowledgment stays unread.
const CALLS_MAX: usize = 256;
