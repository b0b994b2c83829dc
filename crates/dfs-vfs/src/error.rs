//! The error of a file system operation, and its errno.
//!
//! The *previous server* is the process that served the mount before a crash or an upgrade. It
//! leaves the state of its open files in a *checkpoint* file (see `takeover`).

use std::{io, sync::Arc, time::Duration};

use dfs_types::{ErrorCode, InodeId};
use tokio::task::JoinError;

/// The error of a file system operation.
///
/// Applications see only [`Error::errno`]; the message is for the log. Errors are `Clone` because a
/// failed write is reported again by later calls on the same handle.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The cluster returned an error or did not respond. The client determines the errno.
    #[error(transparent)]
    Cluster(#[from] dfs_client::Error),

    /// EIO: the request exceeded its timeout. Normally the client's deadline expires first.
    #[error("the request timed out after {0:?}")]
    TimedOut(Duration),
    /// ETIMEDOUT: an operation stopped because its caller has already received an error.
    #[error("the request was cancelled")]
    Cancelled,
    /// EINTR: the caller was killed, or received a signal while waiting for a lock.
    #[error("interrupted by a signal")]
    Interrupted,
    /// EIO: an administrator aborted the request.
    #[error("aborted by an administrator")]
    Aborted,

    /// EINVAL: the named argument is not valid.
    #[error("invalid argument: {0}")]
    InvalidArgument(&'static str),
    /// E2BIG: an access control list has too many entries. The kernel returns the same errno for a
    /// list that exceeds its own, larger limit.
    #[error("the access control list has too many entries")]
    AclTooLarge,
    /// EOPNOTSUPP: dfs does not implement the named feature.
    #[error("not supported: {0}")]
    Unsupported(&'static str),
    /// EBADF: the handle is not open.
    #[error("handle {0} is not open")]
    BadHandle(u64),
    /// EBADF: the handle is read-only.
    #[error("the handle is not open for writing")]
    NotWritable,
    /// EACCES: the mode of a file that another mount is creating denies the access.
    #[error("another mount is creating this file with a mode that denies the access")]
    AccessDenied,
    /// EROFS, EACCES or EPERM: the leader would reject the commit because the mount's credential is
    /// read-only or may not act as the user who has the permission.
    #[error("the credential of the mount does not allow this: {0}")]
    DeniedByScope(ErrorCode),
    /// EEXIST: this mount is creating a file with the same name.
    #[error("the name exists")]
    AlreadyExists,
    /// ESTALE: the kernel must look the name up again.
    #[error("inode {0} is not the file that the path names now")]
    Stale(InodeId),
    /// EPERM: the `write_once` mount option or the write-once policy protects an existing file.
    #[error("the file exists and is write-once")]
    WriteOnce,
    /// EROFS: the inode is a `.snapshot` directory or below one.
    #[error("snapshots are read-only")]
    ReadOnlySnapshot,
    /// ETXTBSY: a running program cannot be truncated.
    #[error("a program is running from the file")]
    TextBusy,
    /// EFBIG: the end of a range overflows.
    #[error("the range exceeds the maximum file size")]
    FileTooLarge,
    /// ENXIO: `SEEK_DATA` or `SEEK_HOLE` found nothing.
    #[error("no data or hole at or after this offset")]
    SeekOutOfRange,
    /// ENODATA: a virtual attribute is unknown, or the inode is not a committed file.
    #[error("no such extended attribute")]
    NoXattr,
    /// EPERM: virtual attributes cannot be changed.
    #[error("user.dfs.* attributes are read-only")]
    ReadOnlyXattr,

    /// EAGAIN: another owner holds a conflicting lock.
    #[error("the lock is held by another owner")]
    LockConflict,
    /// EAGAIN: a new leader grants no locks until clients have reclaimed theirs.
    #[error("the new leader is in its lock grace period: try again")]
    LockGracePeriod,

    /// EIO: a listing cannot resume, because the name at the offset is no longer known.
    #[error("the directory offset is no longer valid; list the directory again")]
    DirOffsetLost,
    /// EIO: the task that fetches the next directory page panicked or was cancelled.
    #[error("cannot prefetch a directory page: {0}")]
    Prefetch(#[source] Arc<JoinError>),

    /// ENOMEM: the checkpoint file cannot grow.
    #[error("cannot add a checkpoint record: {0}")]
    Checkpoint(#[source] Arc<io::Error>),
    /// EIO: dirty data of the file was discarded after a failure, or lost with the previous server.
    #[error("uncommitted data of the file was lost")]
    DataLost,
    /// EIO: the previous server may or may not have executed a request that is not idempotent.
    #[error("the previous FUSE server died during this request; the outcome is unknown")]
    OutcomeUnknown,
    /// EBUSY: an upgrade would lose the data of an unlinked file.
    #[error("an unlinked file is open for writing (inode {0}), and its data would be lost")]
    UnlinkedFileOpen(InodeId),
    /// EBUSY: an upgrade would publish a part of a hidden file.
    #[error("a hidden file is being written (inode {0}); try again when it is closed")]
    HiddenFileOpen(InodeId),
}

impl Error {
    /// The errno that the application receives.
    pub fn errno(&self) -> i32 {
        match self {
            Self::Cluster(error) => error.errno(),
            Self::DeniedByScope(code) => code.errno(),
            Self::Cancelled => libc::ETIMEDOUT,
            Self::Interrupted => libc::EINTR,
            Self::InvalidArgument(_) => libc::EINVAL,
            Self::AclTooLarge => libc::E2BIG,
            Self::Unsupported(_) => libc::EOPNOTSUPP,
            Self::BadHandle(_) | Self::NotWritable => libc::EBADF,
            Self::AccessDenied => libc::EACCES,
            Self::AlreadyExists => libc::EEXIST,
            Self::WriteOnce | Self::ReadOnlyXattr => libc::EPERM,
            Self::ReadOnlySnapshot => libc::EROFS,
            Self::TextBusy => libc::ETXTBSY,
            Self::FileTooLarge => libc::EFBIG,
            Self::SeekOutOfRange => libc::ENXIO,
            Self::NoXattr => libc::ENODATA,
            Self::LockConflict | Self::LockGracePeriod => libc::EAGAIN,
            Self::Stale(_) => libc::ESTALE,
            Self::Checkpoint(_) => libc::ENOMEM,
            Self::UnlinkedFileOpen(_) | Self::HiddenFileOpen(_) => libc::EBUSY,
            Self::TimedOut(_)
            | Self::Aborted
            | Self::DirOffsetLost
            | Self::Prefetch(_)
            | Self::DataLost
            | Self::OutcomeUnknown => libc::EIO,
        }
    }

    /// Whether the error indicates a fault and deserves a warning. A missing name does not; a lost
    /// replica or a full disk does.
    pub fn is_unexpected(&self) -> bool {
        matches!(self.errno(), libc::EIO | libc::ENOSPC)
    }

    /// Whether the cluster has not done what was asked, but may do so later.
    pub(crate) fn is_outage(&self) -> bool {
        match self {
            Self::TimedOut(_) | Self::Cluster(dfs_client::Error::Stalled { .. }) => true,
            Self::Cluster(error) => {
                error.code().is_retryable() || error.code() == ErrorCode::TimedOut
            }
            _ => false,
        }
    }

    /// Whether the inode or name does not exist.
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Cluster(error) if error.code() == ErrorCode::NotFound)
    }
}
