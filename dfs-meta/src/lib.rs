//! The dfs metadata server: serves the state machine of [`dfs_fsm`], which [`dfs_raft`] replicates.
//!
//! - [`leader`] has the leader's components: failure detection, placement, repair, garbage
//!   collection.
//! - `service` implements the gRPC services for clients, storage nodes and administrators.
//! - [`offline`] restores or rescues a data directory.
//! - `refresh` keeps this node's credentials current.
//! - `metrics` exports Prometheus metrics.
//! - [`server`] assembles the process from the settings in [`config`].

mod blocking;
pub mod config;
pub mod leader;
mod metrics;
pub mod offline;
mod refresh;
pub mod server;
mod service;
mod tree_walker;

#[cfg(test)]
use dfs_raft::test_support;
