//! Errors that prevent the Raft node from starting or continuing.

use std::{error::Error, path::PathBuf};

use super::{local::data_dir::DataDirError, settings::SettingsError};
use crate::store::StoreError;

/// The Raft node cannot start, or must stop.
#[derive(Debug, thiserror::Error)]
pub enum RaftNodeError {
    /// The settings are invalid.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// The data directory is unusable.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The log or the store is unusable.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Another process runs under this node's identity.
    #[error(
        "another process is already running as {name}, at {address}. If it has replaced this \
         node, the data in {data_dir} is stale: move it away. To add this machine as an \
         additional member, start it with another --name and --join"
    )]
    Replaced {
        /// Name of this node.
        name: String,
        /// Address of the other process.
        address: String,
        /// Data directory of this process.
        data_dir: PathBuf,
    },
    /// openraft failed, usually because of a storage error.
    #[error("cannot run Raft: {0}")]
    Raft(#[source] Box<dyn Error + Send + Sync>),
    /// A blocking task panicked or was cancelled.
    #[error("cannot complete a disk operation: {0}")]
    Task(#[from] tokio::task::JoinError),
}

impl RaftNodeError {
    pub(super) fn raft(source: impl Error + Send + Sync + 'static) -> Self {
        Self::Raft(Box::new(source))
    }
}
