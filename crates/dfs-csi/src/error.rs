//! The errors of CSI calls, and their mapping to the gRPC codes of the specification.

use dfs_types::ErrorCode;
use tonic::{Code, Status};

/// Messages quote the request and are sent in an HTTP/2 header, whose size is limited.
const MESSAGE_CHARS_MAX: usize = 600;

/// The reason why a CSI call failed.
#[derive(Debug, thiserror::Error)]
pub enum CsiError {
    /// A required field is absent or empty.
    #[error("{0} is required")]
    MissingField(&'static str),
    /// A field has a value that the driver does not support.
    #[error("{0}")]
    InvalidArgument(String),
    /// No volume has this id, or the volume is not completely created.
    #[error("volume {0:?} does not exist")]
    VolumeNotFound(String),
    /// No snapshot has this id.
    #[error("snapshot {0:?} does not exist")]
    SnapshotNotFound(String),
    /// The name belongs to an existing volume or snapshot that differs from the requested one. The
    /// field names the property that differs.
    #[error("the name is in use with a different {0}")]
    NameConflict(&'static str),
    /// The size of the volume or of its source exceeds the requested limit.
    #[error("the volume needs {needed_bytes} bytes, but limit_bytes is {limit_bytes}")]
    CapacityOutOfRange {
        /// The smallest possible capacity.
        needed_bytes: u64,
        /// The limit of the request.
        limit_bytes: u64,
    },
    /// Another call for the same volume or snapshot has not finished.
    #[error("another operation on it is in progress; retry later")]
    OperationPending,
    /// The limit on concurrent operations is reached.
    #[error("too many operations are in progress; retry later")]
    Overloaded,
    /// The task of the operation has panicked, or was cancelled by a shutdown.
    #[error("the operation was interrupted; see the log of the plugin")]
    Interrupted,
    /// A volume is being created from the snapshot.
    #[error("a volume is being created from it; retry later")]
    SnapshotInUse,
    /// The pagination token was not issued by this driver.
    #[error("starting_token is invalid; list again from the start")]
    InvalidPageToken,
    /// A node plugin mounts a volume with a join token that it derives from the driver key
    /// (`--key-file`). The token hashes that the controller has stored for the volume do not match,
    /// so the two plugins have different keys.
    #[error(
        "its tokens were derived from another driver key; restart the controller and the node \
         plugins with the same --key-file"
    )]
    KeyMismatch,
    /// The driver's files in the cluster were modified by hand.
    #[error("{path} is damaged: {reason}")]
    Damaged {
        /// The record or directory in the cluster.
        path: String,
        /// The first problem.
        reason: String,
    },
    /// The record at this path has a format that this release does not know.
    #[error("{0} was written by a later release; upgrade the driver")]
    NewerFormat(String),
    /// The cluster has its maximum number of subvolumes or snapshots.
    #[error(transparent)]
    LimitReached(dfs_client::Error),
    /// A request to the cluster failed.
    #[error(transparent)]
    Cluster(#[from] dfs_client::Error),
}

impl CsiError {
    /// Returns the gRPC code that the CSI specification assigns to the error.
    #[must_use]
    pub fn code(&self) -> Code {
        match self {
            Self::MissingField(_) | Self::InvalidArgument(_) => Code::InvalidArgument,
            Self::VolumeNotFound(_) | Self::SnapshotNotFound(_) => Code::NotFound,
            Self::NameConflict(_) => Code::AlreadyExists,
            Self::CapacityOutOfRange { .. } => Code::OutOfRange,
            Self::OperationPending | Self::InvalidPageToken => Code::Aborted,
            Self::Overloaded | Self::Interrupted | Self::KeyMismatch | Self::NewerFormat(_) => {
                Code::Unavailable
            }
            Self::SnapshotInUse => Code::FailedPrecondition,
            Self::LimitReached(_) => Code::ResourceExhausted,
            Self::Damaged { .. } => Code::Internal,
            Self::Cluster(error) => cluster_code(error.code()),
        }
    }

    /// Returns whether the error leaves the outcome of the call open. After such an error, the CSI
    /// sidecars retry the call even if its volume or snapshot is no longer wanted, and then delete
    /// the result. After any other error they assume that nothing was created, so the driver must
    /// clean up itself.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self.code(), Code::Unavailable | Code::Aborted)
    }

    /// Converts the error to a status with the message `cannot ACTION: CAUSE`.
    #[must_use]
    pub fn into_status(self, action: &str) -> Status {
        let message = format!("cannot {action}: {self}");
        let message: String = message.chars().take(MESSAGE_CHARS_MAX).collect();
        Status::new(self.code(), message)
    }
}

/// Maps an error code of the cluster to a gRPC code. `NotFound`, `AlreadyExists` and
/// `InvalidArgument` are not passed on, because in CSI they mean that the request is at fault, and
/// callers do not retry it unchanged.
fn cluster_code(code: ErrorCode) -> Code {
    match code {
        ErrorCode::NotLeader
        | ErrorCode::Unavailable
        | ErrorCode::Indeterminate
        | ErrorCode::TimedOut
        | ErrorCode::Overloaded
        | ErrorCode::NotEnoughNodes
        | ErrorCode::ClusterTooSmall
        | ErrorCode::NoSpaceYet
        | ErrorCode::SessionExpired => Code::Unavailable,
        // Another controller has changed a record, or the session of a crashed controller still
        // reserves the name of a file that it was creating.
        ErrorCode::PreconditionFailed | ErrorCode::AlreadyExists | ErrorCode::NotEmpty => {
            Code::Aborted
        }
        ErrorCode::NoSpace | ErrorCode::QuotaExceeded | ErrorCode::TooLarge => {
            Code::ResourceExhausted
        }
        _ => Code::Internal,
    }
}
