//! Sends snapshots out of a cluster, and brings them back: mirrors, backups and restores.
//!
//! All of them carry the snapshot stream of `stream.proto`:
//!
//! | Operation   | From           | To             |
//! |-------------|----------------|----------------|
//! | [`mirror`]  | a cluster      | a cluster      |
//! | [`backup`]  | a cluster      | a [`repository`] |
//! | [`restore`] | a repository   | a cluster, or a local directory |
//!
//! One run of any of these operations is called a *transfer*. A mirror or a backup keeps no state
//! in the process that runs it. It asks the receiver which snapshots it has, asks the source which
//! snapshot is being sent, and derives the next step from the two answers. Any process can
//! therefore continue a transfer that another process has begun. A restore finds its progress in
//! the receiving cluster, or in a file beside the local destination. [`run_worker`] runs the
//! scheduled transfers.

pub mod backup;
mod error;
mod gaps;
pub mod mirror;
pub mod repository;
pub mod restore;
mod snapshot_tree;
mod source;
mod target;
mod worker;

pub use dfs_client::snapshot_stream::StreamStats;

pub use self::{
    error::TransferError,
    source::{SyncMode, snapshot_name},
    worker::run_worker,
};
