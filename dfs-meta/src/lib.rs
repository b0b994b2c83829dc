//! The dfs metadata server: replicates the state machine of [`dfs_fsm`] with Raft and serves it.
//!
//! - [`raft`] replicates and applies commands, and serves reads under the leader's lease.
//! - `wal` and `store` persist the Raft log and the state.
//! - `timeline` tells a history from its forks.
//! - [`leader`] has the leader's components: failure detection, placement, repair, garbage
//!   collection.
//! - `service` implements the gRPC services for clients, storage nodes and administrators.
//! - [`offline`] restores or rescues a data directory.
//! - `refresh` keeps this node's credentials current.
//! - `metrics` exports Prometheus metrics.
//! - [`server`] assembles the process from the settings in [`config`].

mod blocking;
mod clock;
pub mod config;
pub mod leader;
mod metrics;
pub mod offline;
pub mod raft;
mod raft_types;
mod refresh;
pub mod server;
mod service;
mod store;
#[cfg(test)]
mod test_support;
mod timeline;
mod tree_walker;
mod wal;

pub use store::write_records;
#[cfg(fuzzing)]
pub use wal::fuzz::fuzz_wal;
