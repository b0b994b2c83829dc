//! Where the bytes of a file are stored.

use std::ops::Range;

use smallvec::SmallVec;

use crate::{
    credential::Capability,
    id::{ChunkId, NodeId},
};

/// The unit in which a mount reports holes and `st_blocks`, as ext4 does. Programs rely on it: GNU
/// tar writes a corrupt archive if a hole does not start at a multiple of 512 bytes.
pub const FILE_BLOCK_BYTES: u64 = 4 << 10;

/// Returns the number of blocks of [`FILE_BLOCK_BYTES`] that a non-empty byte range overlaps.
#[must_use]
pub fn blocks_spanned(range: Range<u64>) -> u64 {
    range.end.div_ceil(FILE_BLOCK_BYTES) - range.start / FILE_BLOCK_BYTES
}

/// Default chunk size in bytes: 4 MiB amortizes one metadata entry and one RPC over about 2 ms of
/// disk time.
pub const CHUNK_SIZE_DEFAULT: u32 = 4 << 20;
/// Smallest configurable chunk size in bytes.
pub const CHUNK_SIZE_MIN: u32 = 64 << 10;
/// Largest configurable chunk size in bytes.
pub const CHUNK_SIZE_MAX: u32 = 64 << 20;
/// Storage nodes pack chunks shorter than this many bytes into shared, append-only segment files.
pub const PACKED_BYTES_LIMIT: u32 = 256 << 10;

/// Node ids of a chunk's replicas; up to three are stored inline.
pub type Replicas = SmallVec<NodeId, 3>;

/// Maximum file size in bytes: the largest `off_t`.
pub const FILE_SIZE_MAX: u64 = i64::MAX as u64;

/// A chunk and its replica locations.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkRef {
    /// Identifier of the chunk.
    pub id: ChunkId,
    /// Length in bytes, at least 1.
    pub length: u32,
    /// SHA-256 of the chunk's bytes.
    pub sha256: [u8; 32],
    /// Nodes that have a replica.
    pub replicas: Replicas,
    /// Allows one client to read the chunk and to refer to it in a commit. It is
    /// [`Capability::NONE`] in the state machine and between servers.
    pub capability: Capability,
}

/// A byte range of a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChunkSlice {
    /// Index into the chunk list of the enclosing [`Layout`] or commit.
    pub chunk: u32,
    /// Offset in the chunk, in bytes.
    pub offset: u32,
    /// Length in bytes, at least 1.
    pub length: u32,
}

impl ChunkSlice {
    /// Whether the slice is not empty and lies within one of `chunks`.
    #[must_use]
    pub fn is_within(self, chunks: &[ChunkRef]) -> bool {
        let end = u64::from(self.offset) + u64::from(self.length);
        let chunk = chunks.get(self.chunk as usize);
        self.length > 0 && chunk.is_some_and(|chunk| end <= u64::from(chunk.length))
    }
}

/// Maps a byte range of a file to a slice of a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Extent {
    /// Offset in the file, in bytes.
    pub offset: u64,
    /// Where the bytes are stored.
    pub data: ChunkSlice,
}

impl Extent {
    /// The file offset after the last byte.
    #[must_use]
    pub fn end(self) -> u64 {
        self.offset.saturating_add(self.data.length.into())
    }
}

/// Maximum number of files in a batch of layouts.
pub const LAYOUT_BATCH_FILES_MAX: usize = 256;

/// The extents of a file that overlap `start..end`. Gaps between them are holes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layout {
    /// First file offset that the layout describes.
    pub start: u64,
    /// End of the described range; `u64::MAX` if the file has no further extents.
    pub end: u64,
    /// In ascending order, without overlaps. The first one may begin before `start`.
    pub extents: Vec<Extent>,
    /// The chunks that `extents` refer to.
    pub chunks: Vec<ChunkRef>,
}
