//! The chunk storage engine interface.
//!
//! All calls are synchronous and may block for as long as the disk does, so callers run them on the
//! [`IoPool`](crate::io_pool::IoPool), never on a runtime thread. [`VolumeEngine`] stores the
//! chunks of one volume, in segments and chunk files; [`crate::volume::VolumeSet`] combines the
//! volumes of a node.
//!
//! Invariants: the data stored under an id never changes; a chunk is visible only when it is
//! complete and durable; a chunk with an invalid footer is reported as corrupt and never served.

mod counters;
mod direct;
pub mod file_per_chunk;
pub mod footer;
pub mod inspect;
mod listing;
pub mod quarantine;
mod segment;
mod shard;
mod space;
mod volume_engine;
mod writer;

use std::{fmt, io, path::PathBuf, sync::Arc};

use bytes::Bytes;
use dfs_common::{
    ChunkId, ErrorCode, UploadId,
    checksum::{self, BLOCK_BYTES, BlockMismatch},
    error::is_resource_exhausted,
};
use dfs_sys::atomic_file;

use dfs_proto::status::RpcError;

use crate::io_pool::IoPoolError;
pub use counters::IoCounters;
pub use dfs_common::layout::PACKED_BYTES_LIMIT;
pub use listing::scan_progress;
pub use segment::SegmentTask;
pub use space::SpaceUsage;
pub use volume_engine::{PackOutcome, VolumeEngine, VolumeLimits};

/// The unit in which the page cache reads and writes files.
const PAGE_BYTES: u64 = 4 << 10;

/// Identity, length and checksums of a chunk. Stored with its data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkInfo {
    /// Chunk id.
    pub id: ChunkId,
    /// The upload that the chunk belongs to.
    pub upload_id: UploadId,
    /// Length in bytes, at most 64 MiB and never 0.
    pub length: u32,
    /// SHA-256 of the data.
    pub sha256: [u8; 32],
    /// CRC32C of each 4 KiB block.
    pub block_crcs: Vec<u32>,
}

#[cfg(test)]
impl ChunkInfo {
    /// Computes the info of a chunk with content `bytes`.
    pub(crate) fn of(id: ChunkId, bytes: &[u8]) -> Self {
        let sha256 = checksum::sha256(bytes);
        let block_crcs = checksum::block_crcs(bytes);
        let length = u32::try_from(bytes.len()).expect("a chunk is at most 64 MiB");
        Self {
            id,
            upload_id: UploadId([0; 16]),
            length,
            sha256,
            block_crcs,
        }
    }
}

impl ChunkInfo {
    /// Returns the entry of the chunk in a chunk report.
    #[must_use]
    pub fn entry(&self) -> ChunkEntry {
        ChunkEntry {
            id: self.id,
            upload_id: self.upload_id,
            length: self.length,
        }
    }

    /// Verifies `bytes`, which start at `offset` (a multiple of 4 KiB) and end at a block boundary
    /// or at the end of the chunk.
    ///
    /// # Errors
    /// The first mismatching block, indexed from the start of the chunk.
    pub fn verify_blocks(&self, offset: u32, bytes: &[u8]) -> Result<(), BlockMismatch> {
        let first_block = offset as usize / BLOCK_BYTES;
        for (block, block_data) in (first_block..).zip(bytes.chunks(BLOCK_BYTES)) {
            let found = checksum::crc32c(block_data);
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

/// A complete chunk in memory whose data matches its block checksums. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct WholeChunk {
    info: Arc<ChunkInfo>,
    data: Bytes,
}

impl WholeChunk {
    /// Verifies `data` against `info`.
    ///
    /// # Errors
    /// [`EngineError::Length`] or [`EngineError::CorruptInTransit`].
    pub fn new(info: ChunkInfo, data: Bytes) -> Result<Self, EngineError> {
        let id = info.id;
        if data.len() != info.length as usize
            || info.block_crcs.len() != checksum::block_count(info.length.into())
        {
            return Err(EngineError::Length {
                id,
                expected: info.length.into(),
                found: data.len() as u64,
            });
        }
        info.verify_blocks(0, &data)
            .map_err(|mismatch| EngineError::CorruptInTransit { id, mismatch })?;
        Ok(Self {
            info: Arc::new(info),
            data,
        })
    }

    /// Returns the identity and checksums.
    #[must_use]
    pub fn info(&self) -> &ChunkInfo {
        &self.info
    }

    /// Returns the data.
    #[must_use]
    pub fn data(&self) -> &Bytes {
        &self.data
    }
}

/// An entry of a chunk report.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChunkEntry {
    /// Chunk id.
    pub id: ChunkId,
    /// The upload that the chunk belongs to.
    pub upload_id: UploadId,
    /// Length in bytes.
    pub length: u32,
}

/// One page of a full chunk report, in id order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ChunkPage {
    /// Chunks with a valid footer.
    pub chunks: Vec<ChunkEntry>,
    /// Chunks in the same id range with an invalid footer.
    pub damaged: Vec<ChunkId>,
    /// Whether this is the last page.
    pub last: bool,
}

/// Maximum number of damaged chunks per page. Further damaged chunks appear in a later report,
/// after the listed chunks are quarantined.
const DAMAGED_MAX: usize = 1024;

impl ChunkPage {
    /// Adds a damaged chunk. Damaged chunks do not count against the page limit, so that paging by
    /// the last valid chunk always makes progress.
    pub(crate) fn damaged(&mut self, id: ChunkId) {
        if self.damaged.len() < DAMAGED_MAX {
            self.damaged.push(id);
        }
    }

    /// Merges pages of the same id range from several stores. The result ends where the first
    /// incomplete page ends.
    pub(crate) fn merge(pages: Vec<ChunkPage>, limit: usize) -> ChunkPage {
        let end = pages
            .iter()
            .filter(|page| !page.last)
            .filter_map(|page| page.chunks.last())
            .map(|entry| entry.id)
            .min();
        let mut merged = ChunkPage {
            last: pages.iter().all(|page| page.last),
            ..ChunkPage::default()
        };
        for page in pages {
            merged.chunks.extend(page.chunks);
            page.damaged.into_iter().for_each(|id| merged.damaged(id));
        }
        merged.chunks.sort_unstable_by_key(|entry| entry.id);
        merged.chunks.dedup_by_key(|entry| entry.id);
        if let Some(end) = end {
            merged.chunks.retain(|entry| entry.id <= end);
        }
        if merged.chunks.len() > limit {
            merged.chunks.truncate(limit);
            merged.last = false;
        }
        merged
    }
}

/// Result of verifying a replica in full.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum VerifyOutcome {
    /// All block checksums and the SHA-256 match.
    Intact(ChunkInfo),
    /// The replica does not exist.
    Missing,
    /// The replica was corrupt and has been quarantined.
    Quarantined {
        /// Description of the corruption.
        reason: String,
    },
    /// The replica is corrupt but could not be quarantined.
    QuarantineFailed {
        /// Description of the corruption and of the quarantine failure.
        reason: String,
    },
}

/// Result of a successful write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteOutcome {
    /// The chunk was created.
    Created,
    /// An identical chunk already existed.
    AlreadyExists,
}

/// What verification does with a replica that cannot be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OnUnreadable {
    /// Return the I/O error, which may be transient.
    Fail,
    /// Treat the replica as corrupt.
    Quarantine,
}

/// The way in which a stored replica is corrupt.
#[derive(Debug, thiserror::Error)]
pub enum Corruption {
    /// The footer is invalid.
    #[error(transparent)]
    Footer(#[from] footer::FooterError),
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
    /// All volumes are offline.
    #[error("every disk of this node has failed")]
    AllVolumesOffline,
    /// The I/O job produced no result.
    #[error(transparent)]
    Pool(#[from] IoPoolError),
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
        matches!(self, Self::Io { source, .. } if listing::is_file_error(source))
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
            return false;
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
            Self::VolumeOffline { .. } | Self::AllVolumesOffline => ErrorCode::Unavailable,
            Self::Pool(error) => error.code(),
            Self::VolumeReadOnly { .. } | Self::Io { .. } => ErrorCode::Io,
        }
    }
}

/// A chunk store.
pub trait ChunkEngine: Send + Sync + fmt::Debug + 'static {
    /// Starts writing a chunk file and reserves its space.
    ///
    /// # Errors
    /// [`EngineError::NoSpace`] if the chunk does not fit, or an I/O error.
    fn begin(&self, info: ChunkInfo) -> Result<Box<dyn ChunkWriter>, EngineError>;

    /// Opens a chunk for reading. Verifies the footer but not the data.
    ///
    /// # Errors
    /// The chunk is missing, its footer is invalid, or an I/O error occurred.
    fn open(&self, id: ChunkId) -> Result<Arc<dyn StoredChunk>, EngineError>;

    /// Reads the whole chunk, bypassing the page cache, and verifies every block and the SHA-256.
    ///
    /// # Errors
    /// The chunk is missing or corrupt, or an I/O error occurred.
    fn verify(&self, id: ChunkId) -> Result<ChunkInfo, EngineError>;

    /// Deletes a chunk and returns whether it existed. The deletion is not synced, so a power
    /// failure may undo it.
    ///
    /// # Errors
    /// An I/O error.
    fn delete(&self, id: ChunkId) -> Result<bool, EngineError>;

    /// Lists at most `limit` chunks with ids above `after`, in id order. Memory use is bounded by
    /// `limit` and the size of one directory.
    ///
    /// # Errors
    /// An I/O error.
    fn list(&self, after: Option<ChunkId>, limit: usize) -> Result<ChunkPage, EngineError>;

    /// Returns the current space usage.
    ///
    /// # Errors
    /// `statvfs` failed.
    fn usage(&self) -> Result<SpaceUsage, EngineError>;
}

/// A chunk being written. Dropping the writer discards the data.
pub trait ChunkWriter: Send {
    /// Appends data. Each block is verified when it is complete.
    ///
    /// # Errors
    /// A block checksum does not match, the data exceeds the declared length, or an I/O error
    /// occurred. The writer must not be used afterwards.
    fn append(&mut self, pieces: &[Bytes]) -> Result<(), EngineError>;

    /// Makes the chunk durable and visible.
    ///
    /// # Errors
    /// The data is incomplete, the id exists with different content, or an I/O error occurred.
    /// Nothing becomes visible in that case.
    fn finish(self: Box<Self>) -> Result<WriteOutcome, EngineError>;
}

/// A chunk open for reading.
pub trait StoredChunk: Send + Sync {
    /// Returns the content of the footer.
    fn info(&self) -> &ChunkInfo;

    /// Fills `buffer` with the data at `offset`.
    ///
    /// # Errors
    /// The file is truncated ([`EngineError::Corrupt`]), or an I/O error occurred.
    fn read_at(&self, buffer: &mut [u8], offset: u32) -> Result<(), EngineError>;
}
