//! The error codes that are exchanged between processes.
//!
//! Libraries have their own error enums, which are mapped to these codes at the RPC boundary. Three
//! exhaustive tables map the codes further: to gRPC statuses (dfs-proto), to errno values (below),
//! and to exit codes (dfsctl).

/// Why a request failed. The discriminant is sent on the wire, so its meaning must never change.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error, strum::VariantArray)]
#[repr(u32)]
pub enum ErrorCode {
    /// No such file, directory or chunk.
    #[error("not found")]
    NotFound = 1,
    /// The name already exists.
    #[error("already exists")]
    AlreadyExists = 2,
    /// A path component is not a directory.
    #[error("not a directory")]
    NotDirectory = 3,
    /// The operation does not work on directories.
    #[error("is a directory")]
    IsDirectory = 4,
    /// The directory still has entries.
    #[error("directory not empty")]
    NotEmpty = 5,
    /// A name of more than 255 bytes, or a path of more than 4096 bytes.
    #[error("name too long")]
    NameTooLong = 6,
    /// An argument is invalid.
    #[error("invalid argument")]
    InvalidArgument = 7,
    /// The operation is not permitted on this object.
    #[error("operation not permitted")]
    NotPermitted = 8,
    /// The caller lacks the permission.
    #[error("permission denied")]
    PermissionDenied = 9,
    /// The extended attribute does not exist.
    #[error("no such attribute")]
    NoAttribute = 10,
    /// Too many hard links.
    #[error("too many links")]
    TooManyLinks = 11,
    /// The value or file is too large.
    #[error("too large")]
    TooLarge = 12,
    /// The disks are full.
    #[error("no space left")]
    NoSpace = 13,
    /// The mount, the credential or the snapshot is read-only.
    #[error("read-only")]
    ReadOnly = 14,
    /// The operation is not implemented.
    #[error("not supported")]
    NotSupported = 15,
    /// The file is not in the state that a conditional write requires. Nothing was changed.
    #[error("precondition failed")]
    PreconditionFailed = 16,
    /// The change would exceed the byte or inode quota of a subvolume. Nothing was changed.
    #[error("quota exceeded")]
    QuotaExceeded = 17,
    /// A rename, link or restore would move an inode across the boundary of a subvolume.
    #[error("crosses a subvolume boundary")]
    CrossDevice = 18,

    /// The metadata node is not the leader. The request had no effect.
    #[error("not the leader")]
    NotLeader = 32,
    /// The server is temporarily unavailable. The request had no effect.
    #[error("unavailable")]
    Unavailable = 33,
    /// The mutation may or may not have been applied. Retrying with the same sequence number is
    /// safe.
    #[error("outcome unknown")]
    Indeterminate = 34,
    /// The deadline passed.
    #[error("timed out")]
    TimedOut = 35,
    /// The server's queues are full. The request had no effect.
    #[error("overloaded")]
    Overloaded = 36,
    /// Fewer live storage nodes than the write quorum.
    #[error("not enough storage nodes")]
    NotEnoughNodes = 37,
    /// The disks are full, but the space of removed files is being freed.
    #[error("no space left yet")]
    NoSpaceYet = 38,
    /// The cluster has fewer storage nodes than the write quorum, even if those that are down
    /// return. Nodes that are being drained do not count. The request succeeds only after an
    /// administrator has added nodes, cancelled a drain, or lowered the write quorum or the
    /// replication factor.
    #[error("too few storage nodes in the cluster")]
    ClusterTooSmall = 39,

    /// The session has expired, and its locks and name reservations are lost.
    #[error("session expired")]
    SessionExpired = 48,
    /// Data does not match its checksum.
    #[error("corrupt")]
    Corrupt = 50,
    /// The node has no replica of the chunk.
    #[error("chunk missing")]
    ChunkMissing = 51,
    /// The request was meant for another node that used to have this address.
    #[error("wrong node")]
    WrongNode = 52,
    /// The request or data directory belongs to another cluster.
    #[error("wrong cluster")]
    WrongCluster = 53,
    /// The two processes use incompatible protocol versions.
    #[error("incompatible version")]
    Incompatible = 54,
    /// A disk or network error that has no more specific code.
    #[error("input/output error")]
    Io = 55,
    /// A bug in dfs.
    #[error("internal error")]
    Internal = 56,
    /// A delayed duplicate of a mutation whose response the client has already acknowledged.
    #[error("request already acknowledged")]
    AlreadyAcknowledged = 59,
    /// The storage node is not in the state that the command requires.
    #[error("node state conflict")]
    NodeStateConflict = 60,
    /// A certificate or join token is missing, expired, revoked or from another cluster.
    #[error("not authenticated")]
    Unauthenticated = 61,
    /// A capability, the signed token for access to a chunk, has expired. The request succeeds with
    /// a new one from the leader.
    #[error("capability expired")]
    CapabilityExpired = 62,
}

impl ErrorCode {
    /// Every code, for tests of the tables.
    pub const ALL: &'static [Self] = <Self as strum::VariantArray>::VARIANTS;

    /// The code with this wire number.
    #[must_use]
    pub fn from_wire(number: u32) -> Option<Self> {
        Self::ALL
            .iter()
            .copied()
            .find(|code| *code as u32 == number)
    }

    /// Whether the same request may succeed later, perhaps on another node. This includes
    /// [`ErrorCode::Indeterminate`], because a mutation that is retried with its original sequence
    /// number is idempotent.
    #[must_use]
    pub fn is_retryable(self) -> bool {
        match self {
            Self::NotLeader
            | Self::Unavailable
            | Self::Indeterminate
            | Self::TimedOut
            | Self::Overloaded
            | Self::NotEnoughNodes
            | Self::ClusterTooSmall
            | Self::NoSpaceYet => true,
            Self::NotFound
            | Self::AlreadyExists
            | Self::NotDirectory
            | Self::IsDirectory
            | Self::NotEmpty
            | Self::NameTooLong
            | Self::InvalidArgument
            | Self::NotPermitted
            | Self::PermissionDenied
            | Self::NoAttribute
            | Self::TooManyLinks
            | Self::TooLarge
            | Self::NoSpace
            | Self::ReadOnly
            | Self::NotSupported
            | Self::PreconditionFailed
            | Self::QuotaExceeded
            | Self::CrossDevice
            | Self::SessionExpired
            | Self::AlreadyAcknowledged
            | Self::NodeStateConflict
            | Self::Unauthenticated
            | Self::CapabilityExpired
            | Self::Corrupt
            | Self::ChunkMissing
            | Self::WrongNode
            | Self::WrongCluster
            | Self::Incompatible
            | Self::Io
            | Self::Internal => false,
        }
    }

    /// The errno that an application on the mount sees.
    #[must_use]
    pub fn errno(self) -> i32 {
        match self {
            Self::NotFound => libc::ENOENT,
            Self::AlreadyExists => libc::EEXIST,
            Self::NotDirectory => libc::ENOTDIR,
            Self::IsDirectory => libc::EISDIR,
            Self::NotEmpty => libc::ENOTEMPTY,
            Self::NameTooLong => libc::ENAMETOOLONG,
            Self::InvalidArgument => libc::EINVAL,
            Self::NotPermitted => libc::EPERM,
            Self::PermissionDenied | Self::Unauthenticated => libc::EACCES,
            Self::NoAttribute => libc::ENODATA,
            Self::TooManyLinks => libc::EMLINK,
            Self::TooLarge => libc::EFBIG,
            Self::NoSpace | Self::NoSpaceYet => libc::ENOSPC,
            Self::QuotaExceeded => libc::EDQUOT,
            Self::CrossDevice => libc::EXDEV,
            Self::ReadOnly => libc::EROFS,
            Self::NotSupported => libc::EOPNOTSUPP,
            Self::AlreadyAcknowledged | Self::NodeStateConflict | Self::PreconditionFailed => {
                libc::ESTALE
            }
            Self::NotLeader
            | Self::Unavailable
            | Self::Indeterminate
            | Self::TimedOut
            | Self::Overloaded
            | Self::NotEnoughNodes
            | Self::ClusterTooSmall
            | Self::SessionExpired
            | Self::CapabilityExpired
            | Self::Corrupt
            | Self::ChunkMissing
            | Self::WrongNode
            | Self::WrongCluster
            | Self::Incompatible
            | Self::Io
            | Self::Internal => libc::EIO,
        }
    }
}

/// Whether `error` means that the process is out of descriptors or memory. Such an error does not
/// indicate a fault in the file or connection.
#[must_use]
pub fn is_resource_exhausted(error: &std::io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM | libc::ENOBUFS)
    )
}

/// A store on disk cannot return a record.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StoreFault {
    /// The stored bytes are damaged.
    #[error("the store is corrupt: {0}")]
    Corrupt(String),
    /// The store cannot be read, but its content may be intact.
    #[error("cannot read the store: {0}")]
    Unavailable(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wire_numbers_are_distinct_and_round_trip() {
        for &code in ErrorCode::ALL {
            assert_eq!(ErrorCode::from_wire(code as u32), Some(code));
        }
        assert_eq!(ErrorCode::from_wire(0), None);
    }
}
