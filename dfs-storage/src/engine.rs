//! Storage of chunks on local disks, as the rest of the node sees it.
//!
//! All calls are synchronous and may block for as long as the disk does. Callers run them on the
//! [`DiskPool`](crate::pool::DiskPool), never on a runtime thread. [`disk::DiskEngine`] stores the chunks of one disk,
//! one file per chunk; [`crate::disks::Disks`] combines the disks of a node. An engine that packs small chunks into
//! segment files could implement the same traits.
//!
//! Invariants: the bytes stored under an id never change; a chunk is visible only when it is complete and durable; a
//! chunk whose footer does not prove it whole is reported as corrupt and never served.

mod direct;
pub mod disk;
pub mod footer;
mod listing;
pub mod quarantine;
mod shard;
mod space;
mod writer;

use std::{fmt, io, path::PathBuf, sync::Arc};

use bytes::Bytes;
use dfs_common::{
    ChunkId, ErrorCode, FileId,
    checksum::{self, BLOCK_BYTES, BlockMismatch},
    durable, limits,
};

pub use listing::counted;
pub use space::Usage;
pub(crate) use space::file_system;

/// Everything known about a chunk except its bytes. This is also the content of its footer on disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkFacts {
    /// Its id.
    pub id: ChunkId,
    /// The file version it was written for.
    pub file_id: FileId,
    /// Length in bytes, at most 64 MiB and never 0.
    pub length: u32,
    /// SHA-256 of the bytes.
    pub sha256: [u8; 32],
    /// CRC32C of each 64 KiB block.
    pub block_crcs: Vec<u32>,
}

#[cfg(test)]
impl ChunkFacts {
    /// Those of a chunk with these bytes.
    pub(crate) fn of(id: ChunkId, bytes: &[u8]) -> Self {
        let sha256 = checksum::sha256(bytes);
        let block_crcs = checksum::block_crcs(bytes);
        let length = u32::try_from(bytes.len()).expect("a chunk");
        Self {
            id,
            file_id: FileId([0; 16]),
            length,
            sha256,
            block_crcs,
        }
    }
}

impl ChunkFacts {
    /// Checks `bytes`, which start at `offset` (a multiple of 64 KiB) and end at a block boundary or at the end of the
    /// chunk.
    ///
    /// # Errors
    /// The first block that does not match, counted from the start of the chunk.
    pub fn check_blocks(&self, offset: u32, bytes: &[u8]) -> Result<(), BlockMismatch> {
        let first = offset as usize / BLOCK_BYTES;
        for (block, part) in (first..).zip(bytes.chunks(BLOCK_BYTES)) {
            let found = checksum::crc32c(part);
            let expected = self.block_crcs.get(block).copied().unwrap_or(0);
            if found != expected {
                return Err(BlockMismatch {
                    block,
                    expected,
                    found,
                });
            }
        }
        Ok(())
    }
}

/// A chunk as an inventory lists it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Held {
    /// Its id.
    pub id: ChunkId,
    /// The file version in its footer.
    pub file_id: FileId,
    /// Length in bytes.
    pub length: u32,
}

/// One page of the inventory, in id order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    /// Chunks with a valid footer.
    pub chunks: Vec<Held>,
    /// Chunks in the same range whose footer is not valid.
    pub damaged: Vec<ChunkId>,
    /// Whether this is the last page.
    pub last: bool,
}

/// Most damaged chunks named in one page. The others are named when these are gone.
const DAMAGED_MAX: usize = 1024;

impl Page {
    /// Adds a damaged chunk. Damaged chunks do not count against the limit of a page, so that paging by the last good
    /// chunk always makes progress.
    pub(crate) fn damaged(&mut self, id: ChunkId) {
        if self.damaged.len() < DAMAGED_MAX {
            self.damaged.push(id);
        }
    }
}

/// Result of reading a copy in full.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Judged {
    /// Every block and the SHA-256 match.
    Whole(ChunkFacts),
    /// There is no copy here.
    Missing,
    /// It was bad, and is in quarantine now.
    SetAside {
        /// What was wrong.
        reason: String,
    },
    /// It is bad, but could not be moved to quarantine.
    Stays {
        /// What is wrong, and why it could not be set aside.
        reason: String,
    },
}

/// Result of a successful write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Finished {
    /// The chunk is new on this disk.
    New,
    /// The identical chunk was already here.
    AlreadyThere,
}

/// Why the engine refused or failed.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The chunk is not on this disk.
    #[error("chunk {0} is not here")]
    Missing(ChunkId),
    /// The content on the disk differs from what was written.
    #[error("chunk {id} on disk is corrupt: {reason}")]
    Corrupt {
        /// The chunk.
        id: ChunkId,
        /// What is wrong.
        reason: String,
    },
    /// Bytes that arrived do not match the checksums that came with them.
    #[error("chunk {id} arrived damaged: {mismatch}")]
    Damaged {
        /// The chunk.
        id: ChunkId,
        /// The first bad block.
        mismatch: BlockMismatch,
    },
    /// The number of bytes differs from the announced length.
    #[error("chunk {id} has {found} bytes, but {expected} were announced")]
    Length {
        /// The chunk.
        id: ChunkId,
        /// Bytes announced.
        expected: u64,
        /// Bytes received.
        found: u64,
    },
    /// Different content is stored under this id.
    #[error("chunk {0} is stored with a different content")]
    Conflict(ChunkId),
    /// The disk is full, or the capacity configured for this node is used up.
    #[error("no space for {wanted} bytes in {path}: {available} available")]
    NoSpace {
        /// The data directory.
        path: PathBuf,
        /// Bytes wanted.
        wanted: u64,
        /// Bytes that may still be used.
        available: u64,
    },
    /// The disk was taken out.
    #[error("the disk {path} has failed: {reason}")]
    DiskFailed {
        /// The data directory.
        path: PathBuf,
        /// Why it was taken out.
        reason: String,
    },
    /// All disks were taken out.
    #[error("every disk of this node has failed")]
    NoDisk,
    /// An I/O error of the disk.
    #[error("cannot {action} {path}: {source}")]
    Io {
        /// The action that failed.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// Why it failed.
        source: io::Error,
    },
}

impl EngineError {
    /// An I/O error; [`EngineError::NoSpace`] if it means that the disk is full.
    pub(crate) fn io(action: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        if durable::is_full(&source) {
            return Self::NoSpace {
                path: path.into(),
                wanted: 0,
                available: 0,
            };
        }
        Self::Io {
            action,
            path: path.into(),
            source,
        }
    }

    /// Whether the error may affect only one file, whose sectors or inode are bad, rather than all files.
    #[must_use]
    pub fn is_of_one_file(&self) -> bool {
        matches!(self, Self::Io { source, .. } if listing::is_of_one_file(source))
    }

    /// Whether the error counts against the disk. A lack of descriptors or memory does not, nor does a file that this
    /// process may not access. If that applies to all files of a disk, its probes find out.
    #[must_use]
    pub fn is_of_the_disk(&self) -> bool {
        let Self::Io { source, .. } = self else {
            return false;
        };
        source.kind() != io::ErrorKind::PermissionDenied && !limits::is_reached(source)
    }

    /// The error code for other processes.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Missing(_) => ErrorCode::ChunkMissing,
            Self::Corrupt { .. } | Self::Damaged { .. } => ErrorCode::Corrupt,
            Self::Length { .. } => ErrorCode::InvalidArgument,
            Self::Conflict(_) => ErrorCode::AlreadyExists,
            Self::NoSpace { .. } => ErrorCode::NoSpace,
            Self::DiskFailed { .. } | Self::NoDisk => ErrorCode::Unavailable,
            Self::Io { .. } => ErrorCode::Io,
        }
    }
}

/// A store of chunks.
pub trait ChunkEngine: Send + Sync + fmt::Debug + 'static {
    /// Begins to write a chunk. Its space is reserved before the first byte.
    ///
    /// # Errors
    /// [`EngineError::NoSpace`] if it does not fit, or the error of the disk.
    fn begin(&self, facts: ChunkFacts) -> Result<Box<dyn ChunkWriter>, EngineError>;

    /// Opens a chunk for reading; its footer is checked, its bytes are not.
    ///
    /// # Errors
    /// It is missing, its footer is bad, or the disk failed.
    fn open(&self, id: ChunkId) -> Result<Arc<dyn StoredChunk>, EngineError>;

    /// Reads the whole chunk from the disk, not from the page cache, and checks every block and the SHA-256.
    ///
    /// # Errors
    /// It is missing, corrupt, or the disk failed.
    fn verify(&self, id: ChunkId) -> Result<ChunkFacts, EngineError>;

    /// Removes a chunk; `false` if it was not here. A crash of the machine may undo the removal, so the caller repeats
    /// removals that were not confirmed.
    ///
    /// # Errors
    /// The disk failed.
    fn delete(&self, id: ChunkId) -> Result<bool, EngineError>;

    /// Lists the chunks with ids above `after`, at most `limit` of them, in id order. Memory is bounded by `limit` and
    /// the size of one directory.
    ///
    /// # Errors
    /// The disk failed.
    fn list(&self, after: Option<ChunkId>, limit: usize) -> Result<Page, EngineError>;

    /// The current space and number of chunks.
    ///
    /// # Errors
    /// The file system does not answer.
    fn usage(&self) -> Result<Usage, EngineError>;
}

/// A chunk being written. Dropping it removes what was written.
pub trait ChunkWriter: Send {
    /// Writes the next bytes. Every block is checked when it is complete.
    ///
    /// # Errors
    /// A block does not match, there are more bytes than announced, or the disk failed. The writer cannot be used after
    /// that.
    fn append(&mut self, pieces: &[Bytes]) -> Result<(), EngineError>;

    /// Makes the chunk durable and visible.
    ///
    /// # Errors
    /// Bytes are missing, different content has this id, or the disk failed. Nothing becomes visible then.
    fn finish(self: Box<Self>) -> Result<Finished, EngineError>;
}

/// A chunk open for reading.
pub trait StoredChunk: Send + Sync {
    /// The content of its footer.
    fn facts(&self) -> &ChunkFacts;

    /// Fills `buffer` with the bytes from `offset`.
    ///
    /// # Errors
    /// The file ends early ([`EngineError::Corrupt`]) or the disk failed.
    fn read_at(&self, buffer: &mut [u8], offset: u32) -> Result<(), EngineError>;
}
