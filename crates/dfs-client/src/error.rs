//! The error type of this crate, and its mapping to [`ErrorCode`].

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use dfs_proto::status::RpcError;
use dfs_rpc::{
    AttemptLog,
    leader::{EndpointError, LeaderError},
    security::CredentialsError,
    stall_timeout::TimeoutError,
    transport::AddressError,
};
use dfs_types::{ChunkId, ClusterId, ErrorCode, InodeId};
use tokio::task::JoinError;

/// The error of a client operation.
///
/// The message is complete: it includes the message of the source. Use [`Error::code`] to handle
/// errors by class. `operation` fields hold a verb phrase such as `look up "x" in inode 7`.
///
/// The error converts to an [`io::Error`] of the same [kind](Error::kind), whose method
/// `downcast` recovers it.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An operation of the path-based API has failed.
    #[error("cannot {operation} {path:?}: {}", source.brief())]
    Path {
        /// The failed operation.
        operation: String,
        /// The path as the caller gave it.
        path: PathBuf,
        /// The error of the step that has failed.
        source: Box<Error>,
    },
    /// A path leads through more than 40 symbolic links.
    #[error("too many levels of symbolic links")]
    SymlinkLoop,
    /// The credentials file is missing, unreadable or damaged.
    #[error(transparent)]
    Credentials(Arc<CredentialsError>),
    /// The configured metadata node addresses are unusable.
    #[error(transparent)]
    Endpoints(#[from] EndpointError),
    /// The address of a node is malformed.
    #[error("cannot connect to a node: {0}")]
    Address(#[from] AddressError),
    /// The leader rejected the request, or no leader responded before the deadline.
    #[error("cannot {operation}: {source}")]
    Leader {
        /// The failed operation.
        operation: String,
        /// The leader's error, with the endpoints that were tried.
        source: LeaderError,
    },
    /// An RPC that is not retried has failed: a response stream, or a request to a specific node.
    #[error("cannot {operation}: {}", source.message)]
    Rpc {
        /// The failed operation.
        operation: String,
        /// The error of the RPC.
        source: RpcError,
    },
    /// The client rejected the operation itself, for a reason that the code describes fully.
    #[error("cannot {operation}: {source}")]
    Rejected {
        /// The rejected operation.
        operation: String,
        /// The reason.
        source: ErrorCode,
    },
    /// A step of a larger operation has failed.
    #[error("cannot {operation}: {source}")]
    Context {
        /// The larger operation.
        operation: String,
        /// The error of the step.
        source: Box<Error>,
    },
    /// A field of a response has an invalid value.
    #[error("cannot decode the response: {}", .0.message)]
    InvalidResponse(#[from] RpcError),
    /// A response lacks a required field.
    #[error("cannot decode the response: field `{field}` is missing")]
    MissingField {
        /// Name of the field.
        field: &'static str,
    },

    /// Another task was still trying to open the session when the deadline expired.
    #[error("cannot open a session: timed out after {deadline:?}")]
    SessionTimeout {
        /// The configured deadline.
        deadline: Duration,
    },
    /// The metadata addresses now lead to a different cluster.
    #[error("cannot open a session: expected cluster {expected}, found {found}")]
    WrongCluster {
        /// The cluster of the first session.
        expected: ClusterId,
        /// The cluster that responded.
        found: ClusterId,
    },
    /// The cluster's chunk size is outside the range that this client supports.
    #[error("cannot open a session: unsupported chunk size of {bytes} bytes")]
    UnsupportedChunkSize {
        /// The cluster's chunk size.
        bytes: u32,
    },
    /// The deadline expired before the mutation could be sent.
    #[error("cannot {operation}: too many mutations are waiting for a response")]
    MutationBacklog {
        /// The failed operation.
        operation: String,
    },

    /// The disk cache cannot be started or warmed up.
    #[error(transparent)]
    DiskCache(#[from] crate::DiskCacheError),
    /// Every replica of a chunk is corrupt or missing.
    #[error("cannot read chunk {chunk}: no good replica is left{tried}")]
    ChunkLost {
        /// Id of the chunk.
        chunk: ChunkId,
        /// The error of each replica.
        tried: AttemptLog,
    },
    /// No replica of a chunk could be read before the deadline.
    #[error("cannot read chunk {chunk}: no replica is reachable{tried}")]
    ChunkUnavailable {
        /// Id of the chunk.
        chunk: ChunkId,
        /// The error of each replica.
        tried: AttemptLog,
    },
    /// The capability for a chunk, the signed token that authorizes reading it, is not accepted.
    /// Fetching the file's layout again provides a new capability.
    #[error("cannot read chunk {chunk}: its capability is not accepted{tried}")]
    CapabilityRejected {
        /// Id of the chunk.
        chunk: ChunkId,
        /// The error of each server.
        tried: AttemptLog,
    },

    /// No storage nodes could be allocated for a chunk.
    #[error("cannot store chunk {index}: {source}{tried}")]
    Placement {
        /// Index of the chunk in its commit.
        index: u64,
        /// The error of the allocation.
        source: Box<Error>,
        /// The primaries of earlier attempts.
        tried: AttemptLog,
    },
    /// No attempt to store a chunk reached the write quorum.
    #[error("cannot store chunk {index}: {}{tried}", source.message)]
    ChunkUpload {
        /// Index of the chunk in its commit.
        index: u64,
        /// Whether an attempt failed because storage nodes were full.
        out_of_space: bool,
        /// The error of the last attempt.
        source: RpcError,
        /// The primaries that were tried.
        tried: AttemptLog,
    },
    /// The deadline expired while a chunk was queued behind slow uploads.
    #[error("cannot store chunk {index}: earlier uploads have not finished: {source}")]
    UploadBacklog {
        /// Index of the chunk in its commit.
        index: u64,
        /// The expired timeout.
        source: TimeoutError,
    },
    /// The client was closed while a chunk upload was waiting to be retried.
    #[error("cannot store chunk {index}: the client is shutting down")]
    UploadCancelled {
        /// Index of the chunk in its commit.
        index: u64,
    },
    /// A write would exceed the maximum file size.
    #[error("cannot write inode {ino}: the maximum file size is {limit} bytes")]
    FileTooLarge {
        /// The file.
        ino: InodeId,
        /// Maximum size in bytes.
        limit: u64,
    },
    /// The session has expired, and the uncommitted changes of the file cannot safely be committed
    /// in a new one.
    #[error(
        "cannot write inode {ino}: the session has expired, and its uncommitted writes are lost or may conflict with another client; write the file again"
    )]
    WritesLost {
        /// The file.
        ino: InodeId,
    },
    /// The client reserved the name of a new file locally, under an exclusive lease on the
    /// directory. The lease has since timed out, and another client has changed the directory.
    #[error(
        "cannot create inode {ino}: this client did not respond for a while, and another one has changed the directory meanwhile; write the file again"
    )]
    NameLost {
        /// The file.
        ino: InodeId,
    },
    /// The previous server process of this mount has ended while its write-behind log still had
    /// changes that it had not sent.
    #[error(
        "logged changes were lost with the previous server; no further change is accepted until the mount point is synced"
    )]
    LogLost,
    /// Changes that were reported as complete under write-behind could not be applied.
    #[error(
        "cannot apply {changes} logged changes: {source}; {trashed} of their {files} new files are in the trash; no further change is accepted until the mount point is synced"
    )]
    LogFailed {
        /// Number of changes that were dropped.
        changes: usize,
        /// Number of new files among them.
        files: usize,
        /// Number of the new files that were saved to the trash.
        trashed: usize,
        /// Why the first change has failed.
        source: Box<Error>,
    },
    /// A change was not accepted, because the cluster or a quota has no room for it.
    #[error("cannot write: {}", .0.message)]
    SpaceRefused(#[source] RpcError),
    /// A lock has ended with an expired session, so another client may hold it now.
    #[error(
        "cannot continue without the lock on inode {ino}, which was lost when the session expired: close the file and open it again"
    )]
    LockLost {
        /// The file that was locked.
        ino: InodeId,
    },
    /// [`crate::ClusterFile::discard`] was called during the commit.
    #[error("cannot commit inode {ino}: its changes were discarded")]
    ChangesDiscarded {
        /// The file.
        ino: InodeId,
    },
    /// The deadline expired while the operation waited for requests that are still being retried.
    /// If the `cause` is `ClusterTooSmall`, the operation may have given up earlier.
    #[error("cannot {operation}: {}", describe_stall(*deadline, cause))]
    Stalled {
        /// The failed operation.
        operation: String,
        /// The configured deadline.
        deadline: Duration,
        /// The latest error of any request of this client.
        #[source]
        cause: RpcError,
    },

    /// An upload, download or clone has failed because of the state of the cluster.
    #[error(transparent)]
    Copy(#[from] CopyError),
    /// An upload or download has failed because of a local file.
    #[error(transparent)]
    LocalFile(#[from] LocalFileError),

    /// A background task panicked or was cancelled.
    #[error("background task failed: {0}")]
    Task(#[source] Arc<JoinError>),
    /// An invariant of this crate does not hold.
    #[error("internal error: {0}")]
    Internal(&'static str),
}

impl Error {
    /// Creates an [`Error::Rejected`].
    pub fn rejected(code: ErrorCode, operation: impl Into<String>) -> Self {
        Self::Rejected {
            operation: operation.into(),
            source: code,
        }
    }

    /// Returns the class of the error, which determines the errno and whether to retry.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Leader { source, .. } => source.code(),
            Self::Rpc { source, .. }
            | Self::InvalidResponse(source)
            | Self::SpaceRefused(source) => source.code,
            Self::Rejected { source, .. } => *source,
            Self::Context { source, .. } | Self::Placement { source, .. } => source.code(),
            Self::Path { source, .. } => source.code(),
            Self::SymlinkLoop => ErrorCode::InvalidArgument,
            Self::Credentials(_) => ErrorCode::Unauthenticated,
            Self::Copy(error) => error.code(),
            Self::LocalFile(error) => error.code(),
            Self::DiskCache(error) => error.code(),
            Self::ChunkUpload {
                out_of_space: true, ..
            } => ErrorCode::NoSpace,
            Self::ChunkUpload { source, .. }
                if is_permanent_upload_error(source.code)
                    || source.code == ErrorCode::QuotaExceeded =>
            {
                source.code
            }
            Self::ChunkUpload { .. }
            | Self::ChunkLost { .. }
            | Self::UploadBacklog { .. }
            | Self::UploadCancelled { .. }
            | Self::WritesLost { .. }
            | Self::NameLost { .. }
            | Self::LogFailed { .. }
            | Self::LogLost
            | Self::LockLost { .. }
            | Self::ChangesDiscarded { .. } => ErrorCode::Io,
            Self::Endpoints(_) | Self::Address(_) => ErrorCode::InvalidArgument,
            Self::Stalled { cause, .. }
                if matches!(
                    cause.code,
                    ErrorCode::QuotaExceeded | ErrorCode::ClusterTooSmall
                ) =>
            {
                cause.code
            }
            Self::Stalled { cause, .. }
                if matches!(cause.code, ErrorCode::NoSpace | ErrorCode::NoSpaceYet) =>
            {
                ErrorCode::NoSpace
            }
            Self::SessionTimeout { .. } | Self::MutationBacklog { .. } | Self::Stalled { .. } => {
                ErrorCode::TimedOut
            }
            Self::WrongCluster { .. } => ErrorCode::WrongCluster,
            Self::UnsupportedChunkSize { .. } => ErrorCode::Incompatible,
            Self::ChunkUnavailable { .. } => ErrorCode::Unavailable,
            Self::CapabilityRejected { .. } => ErrorCode::CapabilityExpired,
            Self::FileTooLarge { .. } => ErrorCode::TooLarge,
            Self::MissingField { .. } | Self::Task(_) | Self::Internal(_) => ErrorCode::Internal,
        }
    }

    /// Returns the errno that an application on a mount sees.
    #[must_use]
    pub fn errno(&self) -> i32 {
        self.code().errno()
    }

    /// Returns the kind that the same failure has in [`std::fs`]. `PreconditionFailed` has no
    /// counterpart there, and is `StaleNetworkFileHandle`.
    #[must_use]
    pub fn kind(&self) -> io::ErrorKind {
        match self.code() {
            ErrorCode::NoSpaceYet => io::ErrorKind::StorageFull,
            ErrorCode::ClusterTooSmall => io::ErrorKind::Other,
            // An error that could be retried is returned only once the retries have run out.
            code if code.is_retryable() => io::ErrorKind::TimedOut,
            ErrorCode::Corrupt => io::ErrorKind::InvalidData,
            code if code.errno() == ErrorCode::Io.errno() => io::ErrorKind::Other,
            code => io::Error::from_raw_os_error(code.errno()).kind(),
        }
    }

    /// Returns the message to show after a path. If the code says everything, the operation and its
    /// inode numbers are omitted.
    #[must_use]
    pub fn brief(&self) -> String {
        match (self, self.code()) {
            (Self::Path { source, .. }, _) => source.brief(),
            (
                _,
                code @ (ErrorCode::NotFound
                | ErrorCode::AlreadyExists
                | ErrorCode::NotDirectory
                | ErrorCode::IsDirectory
                | ErrorCode::NotEmpty
                | ErrorCode::PreconditionFailed),
            ) => code.to_string(),
            _ => self.to_string(),
        }
    }

    /// Wraps the error in an [`Error::Path`].
    pub(crate) fn at_path(self, operation: impl Into<String>, path: &Path) -> Self {
        Self::Path {
            operation: operation.into(),
            path: path.to_owned(),
            source: Box::new(self),
        }
    }

    /// Returns whether a request to the leader may have been applied despite this error.
    pub(crate) fn is_ambiguous(&self) -> bool {
        matches!(self, Self::Leader { source, .. } if source.is_ambiguous())
    }

    /// Returns whether the cluster or a quota is full.
    pub(crate) fn is_lack_of_space(&self) -> bool {
        matches!(self.code(), ErrorCode::NoSpace | ErrorCode::QuotaExceeded)
    }

    /// Returns whether a chunk upload has failed only because nodes are unavailable.
    pub(crate) fn is_upload_outage(&self) -> bool {
        match self {
            Self::ChunkUpload { .. } | Self::UploadBacklog { .. } => self.code() == ErrorCode::Io,
            Self::Placement { .. } => {
                self.code().is_retryable() || self.code() == ErrorCode::SessionExpired
            }
            _ => false,
        }
    }

    /// Wraps the error in an [`Error::Context`].
    pub(crate) fn context(self, operation: String) -> Self {
        Self::Context {
            operation,
            source: Box::new(self),
        }
    }
}

fn describe_stall(deadline: Duration, cause: &RpcError) -> String {
    match cause.code {
        ErrorCode::ClusterTooSmall => cause.message.clone(),
        _ => format!("timed out after {deadline:?}: {}", cause.message),
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::new(error.kind(), error)
    }
}

impl From<JoinError> for Error {
    fn from(error: JoinError) -> Self {
        Self::Task(Arc::new(error))
    }
}

/// Returns whether a chunk upload that failed with `code` would also fail on any other node.
pub(crate) fn is_permanent_upload_error(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::WrongCluster | ErrorCode::Incompatible | ErrorCode::TooLarge
    )
}

/// An upload, download or clone has failed because of the state of the cluster.
///
/// Cluster paths and names have their non-ASCII bytes escaped.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CopyError {
    /// The source of a download is a symbolic link, FIFO, socket or device.
    #[error("cannot download \"{path}\": not a regular file")]
    NotRegularFile {
        /// Path in the cluster.
        path: String,
    },
    /// The manifest, the local progress record of an upload, belongs to an upload to another
    /// cluster.
    #[error(
        "cannot resume from the manifest {}: it belongs to cluster {recorded}, but this is cluster \
         {current}; resume the upload there, or upload without --resume",
        manifest.display()
    )]
    ForeignManifest {
        /// Local path of the manifest.
        manifest: PathBuf,
        /// Id of the cluster in the manifest.
        recorded: String,
        /// Id of this client's cluster.
        current: String,
    },
    /// Chunks of the interrupted upload were repeatedly garbage-collected during the upload.
    #[error(
        "cannot resume the upload of \"{path}\": its stored chunks keep being deleted; upload \
         without --resume"
    )]
    ChunksCollected {
        /// Path in the cluster.
        path: String,
    },
    /// The source of a download changed during every attempt.
    #[error(
        "cannot download \"{path}\": it changed during the download; try again when it is no \
         longer being written, or clone it and download the clone"
    )]
    SourceChanged {
        /// Path in the cluster.
        path: String,
    },
    /// The session expired during an upload.
    #[error(
        "cannot upload \"{path}\": the session expired while the cluster was unreachable; upload \
         again with --resume to reuse the stored chunks"
    )]
    SessionExpired {
        /// Path in the cluster.
        path: String,
    },
    /// Other clients repeatedly replaced an entry that was being cloned.
    #[error("cannot clone \"{name}\": other clients keep replacing it; try again later")]
    SourceReplaced {
        /// Name of the entry.
        name: String,
    },
    /// A directory that was being cloned was replaced by another kind of file.
    #[error("cannot clone \"{name}\": it is no longer a directory; try again")]
    DirectoryReplaced {
        /// Name of the entry.
        name: String,
    },
}

impl CopyError {
    fn code(&self) -> ErrorCode {
        match self {
            Self::NotRegularFile { .. } => ErrorCode::InvalidArgument,
            Self::ForeignManifest { .. } => ErrorCode::WrongCluster,
            Self::SessionExpired { .. } => ErrorCode::SessionExpired,
            Self::ChunksCollected { .. }
            | Self::SourceChanged { .. }
            | Self::SourceReplaced { .. }
            | Self::DirectoryReplaced { .. } => ErrorCode::Io,
        }
    }
}

/// A local file cannot be used as the source or destination of a copy.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LocalFileError {
    /// A system call has failed.
    #[error("cannot {operation} {}: {source}", path.display())]
    Io {
        /// A verb phrase such as `read`.
        operation: &'static str,
        /// The file.
        path: PathBuf,
        /// The error of the system call.
        source: Arc<io::Error>,
    },
    /// The caller's sink for a metadata backup has failed.
    #[error("cannot write the backup: {0}")]
    BackupSink(#[source] Arc<io::Error>),
    /// The source of an upload is not a regular file.
    #[error("cannot upload {}: not a regular file", path.display())]
    NotRegularFile {
        /// The file.
        path: PathBuf,
        /// Whether it is a directory.
        is_directory: bool,
    },
    /// More data can be read from the source of an upload than its size indicates.
    #[error(
        "cannot upload {}: it is longer than its reported size of {size} bytes, so it is growing \
         or generated on read; copy it to a regular file and upload that",
        path.display()
    )]
    LongerThanSize {
        /// The file.
        path: PathBuf,
        /// The reported size in bytes.
        size: u64,
    },
    /// The source of an upload was modified during the upload.
    #[error("cannot upload {}: it changed during the upload", path.display())]
    Modified {
        /// The file.
        path: PathBuf,
    },
    /// The destination of a download is a directory.
    #[error("cannot download to {}: it is a directory; give a file name", path.display())]
    DestinationIsDirectory {
        /// The directory.
        path: PathBuf,
    },
    /// The destination of a download ends with a slash and does not exist.
    #[error(
        "cannot download to {}: no such directory; create it and give a file name",
        path.display()
    )]
    MissingDirectory {
        /// The directory.
        path: PathBuf,
    },
}

impl LocalFileError {
    fn code(&self) -> ErrorCode {
        match self {
            Self::Io { source, .. } => match source.kind() {
                io::ErrorKind::NotFound => ErrorCode::NotFound,
                io::ErrorKind::PermissionDenied => ErrorCode::PermissionDenied,
                io::ErrorKind::AlreadyExists => ErrorCode::AlreadyExists,
                io::ErrorKind::IsADirectory => ErrorCode::IsDirectory,
                io::ErrorKind::NotADirectory => ErrorCode::NotDirectory,
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ErrorCode::NoSpace,
                io::ErrorKind::ReadOnlyFilesystem => ErrorCode::ReadOnly,
                _ => ErrorCode::Io,
            },
            Self::NotRegularFile {
                is_directory: true, ..
            }
            | Self::DestinationIsDirectory { .. } => ErrorCode::IsDirectory,
            Self::NotRegularFile { .. } | Self::LongerThanSize { .. } => ErrorCode::InvalidArgument,
            Self::MissingDirectory { .. } => ErrorCode::NotFound,
            Self::BackupSink(_) | Self::Modified { .. } => ErrorCode::Io,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::error::Error as _;

    use super::*;

    #[test]
    fn context_keeps_code_and_source() {
        let error = Error::rejected(ErrorCode::NameTooLong, "look up \"x\"")
            .context("resolve \"a/x\"".to_owned());
        assert_eq!(error.code(), ErrorCode::NameTooLong);
        assert_eq!(
            error.to_string(),
            "cannot resolve \"a/x\": cannot look up \"x\": name too long"
        );
        assert!(error.source().is_some_and(|step| step.source().is_some()));
    }

    #[test]
    fn failed_upload_is_an_io_error_unless_out_of_space_or_permanent() {
        for (last, out_of_space, expected) in [
            (ErrorCode::Unavailable, false, ErrorCode::Io),
            (ErrorCode::Unavailable, true, ErrorCode::NoSpace),
            (ErrorCode::WrongCluster, false, ErrorCode::WrongCluster),
        ] {
            let error = Error::ChunkUpload {
                index: 0,
                out_of_space,
                source: last.into(),
                tried: AttemptLog::default(),
            };
            assert_eq!(error.code(), expected);
        }
    }
}
