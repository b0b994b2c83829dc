//! Client library of dfs: everything between a program's request and the cluster.
//!
//! A [`Client`] is a connection to one cluster with one session. It finds the metadata leader, retries until the deadline
//! of each operation, applies every mutation exactly once, writes file versions through [`FileWriter`] and reads them
//! through [`FileReader`], all within one memory budget. It does not depend on FUSE or a command line;
//! [`config::ClientArgs`] describes its options, so that all programs name them alike.
//!
//! Modules: `cluster` (leader, retry, session), `meta` (namespace), `chunk` (transfers from and to storage nodes),
//! `write`, `read`, `clock` (the cluster's time), `watch` (changes made by other clients), `handover` (state for the
//! next process after a crash), `cancellation` (whether a program still waits), `budget`, `transfer` (upload, download
//! and copies), `fsck` (compares storage nodes with the metadata), `mounts` (status of the mounts of this machine).

pub mod cancellation;
pub mod config;
pub mod fsck;
pub mod mount_control;
pub mod transfer;

mod admin;
mod budget;
mod chunk;
mod clock;
mod meta_client;
mod client;
mod error;
mod files;
mod session_resume;
mod hash;
mod locks;
mod namespace;
mod storage_pool;
mod options;
mod placement;
mod read;
mod types;
mod watch;
mod write;

pub use clock::ClusterClock;
pub use meta_client::VersionPin;
pub use client::Client;
pub use dfs_rpc::stall_timeout::StallTimeout;
pub use error::{Attempt, Error};
pub use session_resume::{CLIENT_KINDS, SavedSession};
pub use locks::LockRequest;
pub use options::{Options, ClusterSettings};
pub use read::{FileReader, Seek};
pub use types::{
    CreatedFile, DirEntry, DirPage, FilePage, ListedFile, NewFile, NewNode, RenameFlags, StatFs,
};
pub use watch::{ChangeSet, WatchCursor};
pub use write::FileWriter;
