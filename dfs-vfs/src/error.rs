//! The error of a file system operation, and its errno.

use std::{io, sync::Arc, time::Duration};

use dfs_common::{ErrorCode, InodeId};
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
    /// EOPNOTSUPP: dfs does not implement the named feature.
    #[error("not supported: {0}")]
    Unsupported(&'static str),
    /// EBADF: the handle is not open.
    #[error("handle {0} is not open")]
    BadHandle(u64),
    /// EBADF: the handle is read-only.
    #[error("the handle is not open for writing")]
    NotWritable,
    /// EACCES: the file has no execute bit.
    #[error("the file has no execute permission")]
    NotExecutable,
    /// EPERM: a `write_once` mount does not modify committed files.
    #[error("the file is committed and the mount is write_once")]
    WriteOnce,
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
    /// ESTALE: another mount created or removed the same name at the same time.
    #[error("another mount created or removed this name concurrently: open it again")]
    CreateRace,
    /// ESTALE: an in-place write would mix two versions of the file.
    #[error(
        "another mount committed the file since this process read it: reopen, lock or sync it, and \
         read it again"
    )]
    WriteConflict,
    /// ESTALE: data that was read under a lock is outdated, because the lock was lost.
    #[error(
        "another mount committed the file after this process lost its lock: unlock it, and read it \
         again"
    )]
    LockLost,

    /// EIO: the version that a handle reads no longer exists.
    #[error("the open version has been deleted")]
    VersionDeleted,
    /// EIO: the chunks of a file hold fewer bytes than its size.
    #[error("the file ends after {read} bytes, but its layout has {size}")]
    ShortFile {
        /// Bytes that could be read.
        read: u64,
        /// The size according to the layout, bytes.
        size: u64,
    },
    /// EIO: a listing cannot resume, because the name at the offset is no longer known.
    #[error("the directory offset is no longer valid; list the directory again")]
    DirOffsetLost,
    /// EIO: the task that fetches the next directory page panicked or was cancelled.
    #[error("cannot prefetch a directory page: {0}")]
    Prefetch(#[source] Arc<JoinError>),

    /// ENOMEM: the checkpoint file cannot grow.
    #[error("cannot add a checkpoint record: {0}")]
    Checkpoint(#[source] Arc<io::Error>),
    /// EIO: the previous server died with uncommitted data of this handle.
    #[error("uncommitted data was lost when the FUSE server died")]
    DataLost,
    /// EIO: the previous server may or may not have executed a request that is not idempotent.
    #[error("the previous FUSE server died during this request; the outcome is unknown")]
    OutcomeUnknown,
    /// EBUSY: an upgrade would lose the data of an unlinked file.
    #[error("an unlinked file is open for writing (inode {0}), and its data would be lost")]
    UnlinkedFileOpen(InodeId),
    /// EBUSY: an upgrade would lose a new file whose name another mount has taken.
    #[error(
        "a process has an empty new file open for writing (inode {0}) whose name now belongs to a \
         file of another mount: stop or restart that process"
    )]
    SupersededFileOpen(InodeId),
}

impl Error {
    /// The errno that the application receives.
    pub fn errno(&self) -> i32 {
        match self {
            Self::Cluster(error) => error.errno(),
            Self::Cancelled => libc::ETIMEDOUT,
            Self::Interrupted => libc::EINTR,
            Self::InvalidArgument(_) => libc::EINVAL,
            Self::Unsupported(_) => libc::EOPNOTSUPP,
            Self::BadHandle(_) | Self::NotWritable => libc::EBADF,
            Self::NotExecutable => libc::EACCES,
            Self::WriteOnce | Self::ReadOnlyXattr => libc::EPERM,
            Self::FileTooLarge => libc::EFBIG,
            Self::SeekOutOfRange => libc::ENXIO,
            Self::NoXattr => libc::ENODATA,
            Self::LockConflict | Self::LockGracePeriod => libc::EAGAIN,
            Self::CreateRace | Self::WriteConflict | Self::LockLost => libc::ESTALE,
            Self::Checkpoint(_) => libc::ENOMEM,
            Self::UnlinkedFileOpen(_) | Self::SupersededFileOpen(_) => libc::EBUSY,
            Self::TimedOut(_)
            | Self::Aborted
            | Self::VersionDeleted
            | Self::ShortFile { .. }
            | Self::DirOffsetLost
            | Self::Prefetch(_)
            | Self::DataLost
            | Self::OutcomeUnknown => libc::EIO,
        }
    }

    /// Whether the error indicates a fault and deserves a warning. A missing name does not; a lost
    /// replica or a full disk does.
    pub fn is_unexpected(&self) -> bool {
        matches!(self.errno(), libc::EIO | libc::ENOSPC | libc::ESTALE)
    }

    /// Whether the inode or name does not exist.
    pub(crate) fn is_not_found(&self) -> bool {
        let Self::Cluster(error) = self else {
            return false;
        };
        matches!(
            error.code(),
            ErrorCode::NotFound | ErrorCode::VersionDeleted
        )
    }
}
