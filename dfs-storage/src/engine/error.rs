//! Errors of the storage engine, and what they say about a replica or a disk.

use std::{io, path::PathBuf};

use dfs_os::atomic_file;
use dfs_proto::status::RpcError;
use dfs_types::{ChunkId, ErrorCode, checksum::BlockMismatch, error::is_resource_exhausted};

use crate::io_queue::IoQueueError;

/// The footer is invalid, or does not match the file.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FooterError {
    /// The file is too short for its footer.
    #[error("the file of {0} bytes is truncated")]
    Truncated(u64),
    /// The magic number is missing.
    #[error("the file does not end in a chunk footer")]
    NoMagic,
    /// The footer was written by another version of dfs.
    #[error("unsupported footer version {0}")]
    Version(u32),
    /// The footer's own checksum is wrong.
    #[error("footer checksum mismatch")]
    Checksum,
    /// The fields are inconsistent with each other or with the file size.
    #[error("the footer does not match the file size of {0} bytes")]
    Size(u64),
    /// The footer belongs to another chunk.
    #[error("the footer belongs to chunk {0}")]
    OtherChunk(ChunkId),
}

/// The way in which a stored replica is corrupt.
#[derive(Debug, thiserror::Error)]
pub enum Corruption {
    /// The footer is invalid.
    #[error(transparent)]
    Footer(#[from] FooterError),
    /// The header of a record in a segment is invalid.
    #[error("the record header is invalid")]
    RecordHeader,
    /// A block does not match its checksum.
    #[error(transparent)]
    Block(#[from] BlockMismatch),
    /// All blocks match their checksums, but the SHA-256 does not.
    #[error("SHA-256 does not match")]
    Sha256,
    /// The file ends before the data does.
    #[error("the file is truncated")]
    Truncated,
    /// The file cannot be read, for example because of a bad sector.
    #[error(transparent)]
    Unreadable(Box<EngineError>),
}

/// An error of the storage engine.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The chunk does not exist.
    #[error("chunk {0} is not stored on this node")]
    Missing(ChunkId),
    /// The stored data differs from what was written.
    #[error("chunk {id} on disk is corrupt: {source}")]
    Corrupt {
        /// Chunk id.
        id: ChunkId,
        /// The kind of corruption.
        source: Corruption,
    },
    /// Received data does not match its checksums.
    #[error("chunk {id} was corrupted in transit: {mismatch}")]
    CorruptInTransit {
        /// Chunk id.
        id: ChunkId,
        /// The first mismatching block.
        mismatch: BlockMismatch,
    },
    /// The amount of data differs from the declared length.
    #[error("chunk {id} has {found} bytes, expected {expected}")]
    Length {
        /// Chunk id.
        id: ChunkId,
        /// Bytes declared.
        expected: u64,
        /// Bytes received.
        found: u64,
    },
    /// The chunk cannot be written or deleted for a moment, because it is being moved to another
    /// volume of this node.
    #[error("chunk {0} is being moved to another disk of this node; try again")]
    Moving(ChunkId),
    /// Different content is stored under this id.
    #[error("chunk {0} already exists with different content")]
    Conflict(ChunkId),
    /// The disk is full, or the configured capacity is exhausted.
    #[error("no space for {requested} bytes in {path}: {available} available")]
    NoSpace {
        /// The data directory.
        path: PathBuf,
        /// Bytes requested.
        requested: u64,
        /// Bytes available.
        available: u64,
    },
    /// The volume is offline.
    #[error("disk {path} has failed: {reason}")]
    VolumeOffline {
        /// The data directory.
        path: PathBuf,
        /// The reason that the volume is offline.
        reason: String,
    },
    /// The volume cannot store or delete chunks.
    #[error("disk {path} is read-only")]
    VolumeReadOnly {
        /// The data directory.
        path: PathBuf,
    },
    /// The index of the segments has failed. The volume goes offline, and is opened again.
    #[error("cannot use the segment index until its disk is reopened: {cause}")]
    IndexFailed {
        /// Message of the first error.
        cause: String,
    },
    /// All volumes are offline.
    #[error("every disk of this node has failed")]
    AllVolumesOffline,
    /// The I/O job produced no result.
    #[error(transparent)]
    Queue(#[from] IoQueueError),
    /// An I/O error.
    #[error("cannot {action} {path}: {source}")]
    Io {
        /// The action that failed.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

impl From<EngineError> for RpcError {
    fn from(error: EngineError) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

impl EngineError {
    pub(crate) fn corrupt(id: ChunkId, source: impl Into<Corruption>) -> Self {
        Self::Corrupt {
            id,
            source: source.into(),
        }
    }

    /// Wraps an I/O error, mapping a full disk to [`EngineError::NoSpace`].
    pub(crate) fn io(action: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        if atomic_file::is_full(&source) {
            return Self::NoSpace {
                path: path.into(),
                requested: 0,
                available: 0,
            };
        }
        Self::Io {
            action,
            path: path.into(),
            source,
        }
    }

    /// Returns whether the error may be limited to one file, such as a bad sector or inode.
    #[must_use]
    pub fn is_file_error(&self) -> bool {
        matches!(self, Self::Io { source, .. } if is_file_error(source))
    }

    /// Returns whether the node may not access a file, such as one restored with the wrong owner.
    pub(crate) fn is_permission_denied(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::PermissionDenied)
    }

    /// Returns whether a change was rejected because the disk is read-only.
    pub(crate) fn is_read_only(&self) -> bool {
        match self {
            Self::VolumeReadOnly { .. } => true,
            Self::Io { source, .. } => atomic_file::is_read_only(source),
            _ => false,
        }
    }

    /// Returns whether the error means that one replica is corrupt or unreadable.
    pub(crate) fn is_replica_damage(&self) -> bool {
        matches!(self, Self::Corrupt { .. }) || self.is_file_error()
    }

    /// Returns whether the error counts against the volume's health. Running out of file
    /// descriptors or memory is not a disk error. Permission errors are also excluded, because
    /// probes detect them if they affect the whole volume.
    #[must_use]
    pub fn is_disk_error(&self) -> bool {
        let Self::Io { source, .. } = self else {
            return matches!(self, Self::IndexFailed { .. });
        };
        source.kind() != io::ErrorKind::PermissionDenied && !is_resource_exhausted(source)
    }

    /// Returns the error code for the RPC response.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Missing(_) => ErrorCode::ChunkMissing,
            Self::Corrupt { .. } | Self::CorruptInTransit { .. } => ErrorCode::Corrupt,
            Self::Length { .. } => ErrorCode::InvalidArgument,
            Self::Conflict(_) => ErrorCode::AlreadyExists,
            Self::NoSpace { .. } => ErrorCode::NoSpace,
            Self::Moving(_)
            | Self::VolumeOffline { .. }
            | Self::IndexFailed { .. }
            | Self::AllVolumesOffline => ErrorCode::Unavailable,
            Self::Queue(error) => error.code(),
            Self::VolumeReadOnly { .. } | Self::Io { .. } => ErrorCode::Io,
        }
    }
}

/// Returns whether an error may be limited to one file, such as a bad sector or inode.
pub(super) fn is_file_error(error: &io::Error) -> bool {
    // ext4 and XFS return EBADMSG for a metadata checksum error, EUCLEAN for inconsistent metadata
    // and ENODATA for a bad sector under metadata. Permission errors are excluded because they do
    // not indicate damage.
    matches!(
        error.raw_os_error(),
        Some(libc::EIO | libc::EISDIR | libc::EBADMSG | libc::EUCLEAN | libc::ENODATA)
    )
}
