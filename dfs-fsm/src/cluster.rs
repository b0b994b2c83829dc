//! Cluster state: settings, storage nodes, client sessions, credentials and the event log.
//!
//! This state is small and is read by almost every request, so it is resident in memory. It reaches
//! its tables only at a checkpoint, as the difference to the state at the previous checkpoint.

pub(crate) mod admin;
pub(crate) mod event;
mod event_field;
mod event_log;
pub(crate) mod event_text;
mod header;
pub(crate) mod node;
mod node_table;
pub(crate) mod rebalance;
pub(crate) mod restore;
pub(crate) mod security;
pub(crate) mod session;
mod session_table;
mod state;

pub(crate) use state::{ClusterState, init_cluster};
