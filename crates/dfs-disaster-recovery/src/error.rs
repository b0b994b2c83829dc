//! The error of a snapshot transfer, which is one run of a mirror, a backup or a restore.

use dfs_client::{Error, snapshot_stream::SendError};
use dfs_proto::status::RpcError;
use dfs_types::ErrorCode;

use crate::repository::RepositoryError;

/// Why a transfer has failed, and where.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The sending cluster has failed, or the sender has refused or cancelled the transfer.
    #[error(transparent)]
    Source(#[from] Error),
    /// The receiving cluster has failed.
    #[error("on the target: {0}")]
    Target(Error),
    /// The backup repository has failed.
    #[error(transparent)]
    Repository(#[from] RepositoryError),
    /// The sender cannot read a file, and the target cannot skip it.
    #[error(
        "cannot send {}: its data is lost; upgrade the target, or restore or delete the file and run \
         `dfsctl mirror sync --restart`",
        path.escape_ascii()
    )]
    Lost {
        /// Relative to the directory that is sent.
        path: Vec<u8>,
    },
}

impl<E: Into<Self>> From<SendError<E>> for TransferError {
    fn from(error: SendError<E>) -> Self {
        match error {
            SendError::Source(error) => error.into(),
            SendError::Target(error) => Self::Target(error),
            SendError::Lost(path) => Self::Lost { path },
        }
    }
}

pub(crate) fn failure(code: ErrorCode, reason: impl Into<String>) -> Error {
    Error::Rpc {
        operation: "run the transfer".to_owned(),
        source: RpcError::new(code, reason),
    }
}
