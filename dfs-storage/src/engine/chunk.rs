//! The types that the engine takes and returns: chunks in memory, pages of chunk listings, and the
//! outcomes of writing and verifying a chunk.

use std::sync::Arc;

use bytes::Bytes;
use dfs_proto::{convert::id_bytes, v1};
use dfs_types::{
    ChunkId, UploadId,
    checksum::{self, BLOCK_BYTES, BlockMismatch},
    chunk_digest::ChunkRangeDigest,
};

use super::error::EngineError;

/// The unit in which the page cache reads and writes files.
pub(super) const PAGE_BYTES: u64 = 4 << 10;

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

/// An entry of a chunk report, the list of replicas that a storage node sends to the metadata
/// leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChunkEntry {
    /// Chunk id.
    pub id: ChunkId,
    /// The upload that the chunk belongs to.
    pub upload_id: UploadId,
    /// Length in bytes.
    pub length: u32,
}

impl From<ChunkEntry> for v1::ChunkEntry {
    fn from(entry: ChunkEntry) -> Self {
        Self {
            chunk_id: id_bytes(entry.id.as_bytes()),
            upload_id: id_bytes(entry.upload_id.as_bytes()),
            length: entry.length,
            charged_subvolume: None,
        }
    }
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
/// When `ChunkPage::fill` extends a page that is too short, each further listing asks for at least
/// the page's limit divided by this number.
const FILL_DIVISOR: usize = 8;

impl ChunkPage {
    /// Adds a damaged chunk. Damaged chunks do not count against the page limit, so that paging by
    /// the last valid chunk always makes progress.
    pub(crate) fn damaged(&mut self, id: ChunkId) {
        if self.damaged.len() < DAMAGED_MAX {
            self.damaged.push(id);
        }
    }

    /// Returns whether the page matches `digest`, the metadata leader's hash of the chunk ids that
    /// it expects in a range. The page must cover the whole range.
    pub(crate) fn has_digest(&self, digest: ChunkRangeDigest) -> bool {
        let ids = self.chunks.iter().map(|entry| entry.id);
        // A range that has an end includes the chunk with that id. A page that stops before the end
        // lacks that chunk, and so has a different digest. For a range without an end, only `last`
        // shows that the page is complete.
        (self.last || digest.end.is_some()) && ChunkRangeDigest::new(ids, digest.end) == digest
    }

    /// Calls `list` repeatedly, starting after the id `after`, and concatenates the pages until
    /// they have `limit` chunks or the listing ends. `list` takes a cursor and a limit.
    pub(crate) async fn fill<F: Future<Output = Result<ChunkPage, EngineError>>>(
        mut after: Option<ChunkId>,
        limit: usize,
        list: impl Fn(Option<ChunkId>, usize) -> F,
    ) -> Result<ChunkPage, EngineError> {
        let mut filled = ChunkPage::default();
        while !filled.last && filled.chunks.len() < limit {
            let page = list(
                after,
                (limit - filled.chunks.len()).max(limit / FILL_DIVISOR),
            )
            .await?;
            after = page.chunks.last().map(|entry| entry.id);
            filled.chunks.extend(page.chunks);
            page.damaged.into_iter().for_each(|id| filled.damaged(id));
            filled.last = page.last;
        }
        Ok(Self::merge(vec![filled], limit))
    }

    /// Merges pages of the same id range from several stores. The result ends at the lowest id at
    /// which any store's page was cut short, because that store's later chunks are not known yet.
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
