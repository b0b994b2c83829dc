//! The errors of the node service, and their gRPC codes.

use std::path::PathBuf;

use dfs_proto::status::RpcError;
use tonic::{Code, Status};

use super::options::MountOptionError;
use crate::{controller::MAINTENANCE_INTERVAL, error::CsiError};

/// The reason why a call of the node service failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum NodeError {
    #[error(transparent)]
    Csi(#[from] CsiError),
    #[error(transparent)]
    MountOption(#[from] MountOptionError),
    #[error("it is already mounted on {} with other options", .0.display())]
    IncompatibleMount(PathBuf),
    #[error("another file system is mounted on {}", .0.display())]
    ForeignMount(PathBuf),
    #[error("it is staged at {}; unstage it first", .0.display())]
    StagedElsewhere(PathBuf),
    #[error("it is not staged at {}; call NodeStageVolume first", .0.display())]
    NotStaged(PathBuf),
    #[error("staging_target_path is required; call NodeStageVolume first")]
    NoStagingPath,
    #[error(
        "it is staged read-only; publish it read-only, or stage it with a writable access mode"
    )]
    StagedReadOnly,
    #[error(
        "{} is not on a shared mount; give the kubelet's directory `mountPropagation: Bidirectional`",
        .0.display()
    )]
    NotShared(PathBuf),
    #[error("it is not mounted on {}", .0.display())]
    NotMounted(PathBuf),
    #[error("cannot get its credential: {0}")]
    Join(#[source] RpcError),
    #[error(
        "the cluster rejected its join token; the controller replaces a revoked token within {} \
         minutes, or when it is restarted",
        MAINTENANCE_INTERVAL.as_secs() / 60
    )]
    TokenRejected,
    /// The text is the output of `mount.dfs`.
    #[error("{0}")]
    MountUsage(String),
    /// The text is the output of `mount.dfs`.
    #[error("{0}")]
    MountFailed(String),
    /// A system call on the node failed.
    #[error("{0:#}")]
    System(#[from] anyhow::Error),
}

impl NodeError {
    fn code(&self) -> Code {
        match self {
            Self::Csi(error) => error.code(),
            Self::MountOption(_) | Self::MountUsage(_) => Code::InvalidArgument,
            Self::IncompatibleMount(_) => Code::AlreadyExists,
            Self::ForeignMount(_)
            | Self::StagedElsewhere(_)
            | Self::NotStaged(_)
            | Self::NoStagingPath
            | Self::StagedReadOnly
            | Self::NotShared(_) => Code::FailedPrecondition,
            Self::NotMounted(_) => Code::NotFound,
            Self::Join(_) | Self::TokenRejected | Self::MountFailed(_) => Code::Unavailable,
            Self::System(_) => Code::Internal,
        }
    }

    /// Converts the error to a status with the message `cannot ACTION: CAUSE`.
    pub(super) fn into_status(self, action: &str) -> Status {
        Status::new(self.code(), format!("cannot {action}: {self}"))
    }
}
