//! The error of a transfer.

use dfs_client::{Error, snapshot_stream::SendError};
use dfs_proto::status::RpcError;
use dfs_types::ErrorCode;

use crate::repository::RepositoryError;

/// Why a transfer has failed, and where.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// In the cluster that sends.
    #[error(transparent)]
    Source(#[from] Error),
    /// In the cluster that receives.
    #[error("on the target: {0}")]
    Target(Error),
    /// In the repository of a backup.
    #[error(transparent)]
    Repository(#[from] RepositoryError),
}

impl<E: Into<Self>> From<SendError<E>> for TransferError {
    fn from(error: SendError<E>) -> Self {
        match error {
            SendError::Source(error) => error.into(),
            SendError::Target(error) => Self::Target(error),
        }
    }
}

pub(crate) fn failure(code: ErrorCode, reason: impl Into<String>) -> Error {
    Error::Rpc {
        operation: "run the transfer".to_owned(),
        source: RpcError::new(code, reason),
    }
}
