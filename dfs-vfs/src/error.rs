//! The error of a file system operation, and its errno.

use std::time::Duration;

use dfs_common::ErrorCode;

/// The error of a file system operation.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// An error of the cluster, or no answer.
    #[error("{0}")]
    Cluster(#[from] dfs_client::Error),
    /// Refused by this mount, without a call to the cluster.
    #[error("{why}")]
    Rejected {
        errno: i32,
        /// Reason for the log.
        why: &'static str,
    },
    /// The operation exceeded its time limit. Normally the client's own deadlines end it before.
    #[error("gave up after {0:?}")]
    TimedOut(Duration),
}

impl Error {
    pub fn rejected(errno: i32, why: &'static str) -> Self {
        Self::Rejected { errno, why }
    }

    /// The errno that the program gets.
    pub fn errno(&self) -> i32 {
        match self {
            Self::Cluster(error) => error.errno(),
            Self::Rejected { errno, .. } => *errno,
            Self::TimedOut(_) => libc::EIO,
        }
    }

    /// Whether the inode or name does not exist.
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Cluster(error) if matches!(error.code(), ErrorCode::NotFound | ErrorCode::VersionDeleted))
    }

    /// Whether to log the error as a warning. A name that does not exist is ordinary; a lost replica or a full disk is
    /// not.
    pub fn is_unexpected(&self) -> bool {
        matches!(self.errno(), libc::EIO | libc::ENOSPC | libc::ESTALE)
    }
}
