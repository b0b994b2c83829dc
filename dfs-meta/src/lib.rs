//! The metadata node: a replicated, in-memory description of the file tree, the chunks and the storage nodes.
//!
//! - [`fsm`] is the pure state machine: commands in, outcomes out.
//! - [`raft`] replicates commands, applies and answers them, and serves reads under the leader's lease.
//! - `store` keeps the log and the snapshots on disk.
//! - [`leader`] is what the leader does on its own: failure detection, placement, repair, garbage.
//! - [`offline`] restores and rescues a data directory.
//! - [`rpc`] serves clients, storage nodes and administrators.
//! - `metrics` reports figures to Prometheus.
//! - [`server`] assembles the process; [`config`] holds its settings.

mod change_feed;
mod clock;
pub mod config;
pub mod leader;
pub mod fsm;
mod metrics;
pub mod offline;
pub mod raft;
pub mod rpc;
pub mod server;
mod store;
mod wal;
