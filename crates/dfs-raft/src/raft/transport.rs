//! The connections to the other metadata nodes, and the messages that this node sends over them.

pub(crate) mod append_stream;
pub(crate) mod identity;
pub(crate) mod latency;
pub(crate) mod network;
pub(crate) mod peer;
pub(crate) mod peers;
pub(crate) mod snapshot_transfer;
pub(crate) mod wire;
