//! FUSE operations and the properties that determine their timeout, retry and cancellation
//! behaviour.

/// A FUSE operation. Writes and locks are subdivided, because their variants have different
/// properties.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Operation {
    Lookup,
    Getattr,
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
    Read,
    /// A write at a given offset.
    Write,
    /// A write at the current end of the file.
    Append,
    Flush,
    Fsync,
    Release,
    Getlk,
    /// Takes a lock if it is free.
    Setlk,
    /// Waits for a lock. Has no deadline; any signal interrupts it.
    SetlkWait,
    Unlock,
    Readdir,
    Readdirplus,
    Statfs,
    Setxattr,
    Getxattr,
    Listxattr,
    Removexattr,
    Access,
    Fallocate,
    Lseek,
    CopyFileRange,
}

/// A property that distinguishes an operation from a read-only metadata RPC.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Property {
    /// Changes names or attributes that the kernel caches.
    ChangesNames,
    /// Acquires or releases handles or locks.
    CountsHandles,
    /// Must not be executed twice.
    OnlyOnce,
    /// May upload or download chunks.
    MovesChunks,
    /// Read-only, and its future owns the reply.
    OwnsReply,
}

impl Operation {
    /// Name and properties of each operation. A single match without a wildcard, so that a new operation has to be
    /// classified.
    fn describe(self) -> (&'static str, &'static [Property]) {
        use Property::{ChangesNames, CountsHandles, MovesChunks, OnlyOnce, OwnsReply};
        match self {
            Self::Lookup => ("lookup", &[]),
            Self::Getattr => ("getattr", &[]),
            Self::Setattr => ("setattr", &[ChangesNames, CountsHandles, MovesChunks]),
            Self::Readlink => ("readlink", &[]),
            Self::Mknod => ("mknod", &[ChangesNames, OnlyOnce]),
            Self::Mkdir => ("mkdir", &[ChangesNames, OnlyOnce]),
            Self::Unlink => ("unlink", &[ChangesNames, OnlyOnce]),
            Self::Rmdir => ("rmdir", &[ChangesNames, OnlyOnce]),
            Self::Symlink => ("symlink", &[ChangesNames, OnlyOnce]),
            Self::Rename => ("rename", &[ChangesNames, OnlyOnce]),
            Self::Link => ("link", &[ChangesNames, OnlyOnce]),
            Self::Open => ("open", &[ChangesNames, CountsHandles]),
            Self::Create => ("create", &[ChangesNames, CountsHandles, OnlyOnce]),
            Self::Read => ("read", &[MovesChunks]),
            Self::Write => ("write", &[MovesChunks]),
            Self::Append => ("append", &[OnlyOnce, MovesChunks]),
            Self::Flush => ("flush", &[MovesChunks]),
            Self::Fsync => ("fsync", &[MovesChunks]),
            Self::Release => ("release", &[CountsHandles, MovesChunks]),
            Self::Getlk => ("getlk", &[]),
            Self::Setlk => ("setlk", &[CountsHandles, MovesChunks]),
            Self::SetlkWait => ("setlkw", &[]),
            Self::Unlock => ("unlock", &[CountsHandles, MovesChunks]),
            Self::Readdir => ("readdir", &[OwnsReply]),
            Self::Readdirplus => ("readdirplus", &[OwnsReply]),
            Self::Statfs => ("statfs", &[]),
            Self::Setxattr => ("setxattr", &[OnlyOnce]),
            Self::Getxattr => ("getxattr", &[MovesChunks]),
            Self::Listxattr => ("listxattr", &[]),
            Self::Removexattr => ("removexattr", &[OnlyOnce]),
            Self::Access => ("access", &[]),
            Self::Fallocate => ("fallocate", &[MovesChunks]),
            Self::Lseek => ("lseek", &[MovesChunks]),
            Self::CopyFileRange => ("copy_file_range", &[MovesChunks]),
        }
    }

    fn has(self, wanted: Property) -> bool {
        self.describe().1.contains(&wanted)
    }

    /// The name in logs and reports.
    pub(super) fn name(self) -> &'static str {
        self.describe().0
    }

    /// Whether cached names or attributes may be stale if the outcome of the operation is unknown.
    pub(super) fn changes_names(self) -> bool {
        self.has(Property::ChangesNames)
    }

    /// Whether the operation must run to completion after cancellation, because it acquires or
    /// releases handles or locks.
    pub(super) fn counts_handles(self) -> bool {
        self.has(Property::CountsHandles)
    }

    /// Whether the operation can safely be executed twice.
    pub(super) fn can_be_repeated(self) -> bool {
        !self.has(Property::OnlyOnce)
    }

    /// Whether the operation may transfer chunks, which takes longer than one RPC.
    pub(super) fn moves_chunks(self) -> bool {
        self.has(Property::MovesChunks)
    }

    /// Whether the operation continues in the background after cancellation.
    pub(super) fn outlives_answer(self) -> bool {
        !self.has(Property::OwnsReply)
    }
}
