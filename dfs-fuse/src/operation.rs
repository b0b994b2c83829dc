//! FUSE operations and the properties that determine their timeout, retry and cancellation
//! behaviour.

use strum::VariantArray;

/// Returns the names of all operations.
pub(crate) fn operation_names() -> impl Iterator<Item = &'static str> {
    Operation::VARIANTS.iter().map(|operation| operation.name())
}

/// A FUSE operation. Writes and locks are subdivided, because their variants have different
/// properties.
#[derive(Clone, Copy, PartialEq, Eq, Debug, VariantArray)]
pub(crate) enum Operation {
    Lookup,
    Getattr,
    Statx,
    Setattr,
    Readlink,
    Mknod,
    Mkdir,
    Unlink,
    Rmdir,
    Symlink,
    Rename,
    Link,
    Open,
    Create,
    Tmpfile,
    Read,
    /// A write at a given offset.
    Write,
    /// A write at the current end of the file.
    Append,
    Flush,
    Fsync,
    Fsyncdir,
    Syncfs,
    Release,
    Getlk,
    /// Takes a lock if it is free.
    Setlk,
    /// Waits for a lock. Has no deadline; any signal interrupts it.
    SetlkWait,
    Unlock,
    Opendir,
    Readdir,
    Readdirplus,
    Releasedir,
    Statfs,
    Setxattr,
    Getxattr,
    Listxattr,
    Removexattr,
    Fallocate,
    Lseek,
    CopyFileRange,
}

/// A way in which an operation differs from the simplest kind, which only reads metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Property {
    /// Changes names or attributes that the kernel caches.
    ChangesNames,
    /// Must not be executed twice.
    NotIdempotent,
    /// May upload or download chunks.
    TransfersData,
    /// The operation changes nothing, and its future owns the FUSE reply. If the request is
    /// abandoned, the future is dropped, which sends the error.
    OwnsReply,
}

impl Operation {
    /// Name and properties of each operation. A single match without a wildcard, so that a new
    /// operation has to be classified.
    fn describe(self) -> (&'static str, &'static [Property]) {
        use Property::{ChangesNames, NotIdempotent, OwnsReply, TransfersData};
        match self {
            Self::Lookup => ("lookup", &[]),
            Self::Getattr => ("getattr", &[]),
            Self::Statx => ("statx", &[]),
            Self::Setattr => ("setattr", &[ChangesNames, TransfersData]),
            Self::Readlink => ("readlink", &[]),
            Self::Mknod => ("mknod", &[ChangesNames, NotIdempotent]),
            Self::Mkdir => ("mkdir", &[ChangesNames, NotIdempotent]),
            Self::Unlink => ("unlink", &[ChangesNames, NotIdempotent]),
            Self::Rmdir => ("rmdir", &[ChangesNames, NotIdempotent]),
            Self::Symlink => ("symlink", &[ChangesNames, NotIdempotent]),
            Self::Rename => ("rename", &[ChangesNames, NotIdempotent]),
            Self::Link => ("link", &[ChangesNames, NotIdempotent]),
            Self::Open => ("open", &[ChangesNames]),
            Self::Create => ("create", &[ChangesNames, NotIdempotent]),
            Self::Tmpfile => ("tmpfile", &[]),
            Self::Read => ("read", &[TransfersData]),
            Self::Write => ("write", &[TransfersData]),
            Self::Append => ("append", &[NotIdempotent, TransfersData]),
            Self::Flush => ("flush", &[TransfersData]),
            Self::Fsync => ("fsync", &[TransfersData]),
            Self::Fsyncdir => ("fsyncdir", &[TransfersData]),
            Self::Syncfs => ("syncfs", &[TransfersData]),
            Self::Release => ("release", &[TransfersData]),
            Self::Getlk => ("getlk", &[]),
            Self::Setlk => ("setlk", &[TransfersData]),
            Self::SetlkWait => ("setlkw", &[]),
            Self::Unlock => ("unlock", &[TransfersData]),
            Self::Opendir => ("opendir", &[]),
            Self::Readdir => ("readdir", &[OwnsReply]),
            Self::Readdirplus => ("readdirplus", &[OwnsReply]),
            Self::Releasedir => ("releasedir", &[]),
            Self::Statfs => ("statfs", &[]),
            Self::Setxattr => ("setxattr", &[NotIdempotent]),
            Self::Getxattr => ("getxattr", &[TransfersData]),
            Self::Listxattr => ("listxattr", &[]),
            Self::Removexattr => ("removexattr", &[NotIdempotent]),
            Self::Fallocate => ("fallocate", &[TransfersData]),
            Self::Lseek => ("lseek", &[TransfersData]),
            Self::CopyFileRange => ("copy_file_range", &[TransfersData]),
        }
    }

    fn has(self, wanted: Property) -> bool {
        self.describe().1.contains(&wanted)
    }

    /// The name in logs and reports.
    pub(crate) fn name(self) -> &'static str {
        self.describe().0
    }

    /// Whether cached names or attributes may be stale if the outcome of the operation is unknown.
    pub(crate) fn changes_names(self) -> bool {
        self.has(Property::ChangesNames)
    }

    /// Whether the operation can safely be executed twice.
    pub(crate) fn is_idempotent(self) -> bool {
        !self.has(Property::NotIdempotent)
    }

    /// Whether the operation may transfer chunks, which takes longer than one RPC.
    pub(crate) fn transfers_data(self) -> bool {
        self.has(Property::TransfersData)
    }

    /// Whether the operation continues in the background after cancellation.
    pub(crate) fn survives_cancellation(self) -> bool {
        !self.has(Property::OwnsReply)
    }
}
