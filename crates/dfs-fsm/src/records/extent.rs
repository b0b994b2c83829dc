//! The table of extents, which map ranges of files to slices of chunks. The extents of a file do
//! not overlap.

use std::collections::BTreeMap;

use dfs_proto::{convert, status::RpcError, v1};
use dfs_types::{ChunkId, ChunkSlice, Extent};
use prost::{Message, bytes::Bytes};

use crate::kv::{Key, KeyBuffer, TableId, TableSchema, TableValue};

/// (extent map, file offset) -> slice of a chunk. Old versions are preserved for snapshots; see
/// `query::history`.
pub(crate) const EXTENTS: TableSchema<(ExtentMapId, u64), ExtentData> =
    TableSchema::new(TableId::Extents);

/// Identifies the extents of one file. It is not the inode number, so that content of any size can
/// move to another inode in constant time. Ids are never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ExtentMapId(pub(crate) u64);

impl ExtentMapId {
    /// The map of all files that have not had an extent yet.
    pub(crate) const NONE: Self = Self(0);
}

impl Key for ExtentMapId {
    fn encode(&self, out: &mut KeyBuffer) {
        Key::encode(&self.0, out);
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        Key::decode(input).map(Self)
    }
}

/// An extent that names its chunk by id.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileExtent {
    /// Offset in the file, in bytes.
    pub offset: u64,
    /// Length in bytes, at least 1.
    pub length: u32,
    /// The chunk that holds the bytes.
    pub chunk: ChunkId,
    /// Offset in the chunk, in bytes.
    pub chunk_offset: u32,
}

impl FileExtent {
    /// The file offset after the last byte.
    #[must_use]
    pub fn end(self) -> u64 {
        self.offset.saturating_add(self.length.into())
    }

    /// The part of the extent within `start..end`, if any.
    pub(crate) fn clip(self, start: u64, end: u64) -> Option<Self> {
        let start = start.max(self.offset);
        let end = end.min(self.end());
        // Both differences are at most `self.length`.
        (start < end).then(|| Self {
            offset: start,
            length: (end - start) as u32,
            chunk: self.chunk,
            chunk_offset: self.chunk_offset + (start - self.offset) as u32,
        })
    }

    /// Whether `next` follows this extent directly, both in the file and in the same chunk.
    pub(crate) fn is_continued_by(self, next: Self) -> bool {
        self.end() == next.offset
            && self.chunk == next.chunk
            && self.chunk_end() == u64::from(next.chunk_offset)
    }

    /// The chunk offset after the last byte.
    pub(crate) fn chunk_end(self) -> u64 {
        u64::from(self.chunk_offset) + u64::from(self.length)
    }

    pub(crate) fn data(self) -> ExtentData {
        ExtentData {
            length: self.length,
            chunk: self.chunk,
            chunk_offset: self.chunk_offset,
        }
    }
}

/// An extent without its file offset, which is in the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ExtentData {
    length: u32,
    chunk: ChunkId,
    chunk_offset: u32,
}

impl ExtentData {
    pub(crate) fn at(self, offset: u64) -> FileExtent {
        FileExtent {
            offset,
            length: self.length,
            chunk: self.chunk,
            chunk_offset: self.chunk_offset,
        }
    }
}

#[derive(Message)]
struct StoredExtent {
    #[prost(uint32, tag = "1")]
    length: u32,
    #[prost(bytes = "vec", tag = "2")]
    chunk: Vec<u8>,
    #[prost(uint32, tag = "3")]
    chunk_offset: u32,
}

impl TableValue for ExtentData {
    fn encode(&self) -> Vec<u8> {
        let stored = StoredExtent {
            length: self.length,
            chunk: self.chunk.as_bytes().to_vec(),
            chunk_offset: self.chunk_offset,
        };
        stored.encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let stored = StoredExtent::decode(bytes).ok()?;
        Some(Self {
            length: stored.length,
            chunk: ChunkId::from_slice(&stored.chunk)?,
            chunk_offset: stored.chunk_offset,
        })
    }
}

/// Returns the distinct chunks of `extents` in order of first use, and the extents with an index
/// into that list in place of each chunk id.
#[must_use]
pub fn index_chunks(extents: &[FileExtent]) -> (Vec<ChunkId>, Vec<Extent>) {
    let mut chunks = Vec::new();
    let mut indexes = BTreeMap::new();
    let mut indexed = Vec::with_capacity(extents.len());
    for extent in extents {
        let index = *indexes.entry(extent.chunk).or_insert_with(|| {
            chunks.push(extent.chunk);
            chunks.len() as u32 - 1
        });
        indexed.push(Extent {
            offset: extent.offset,
            data: ChunkSlice {
                chunk: index,
                offset: extent.chunk_offset,
                length: extent.length,
            },
        });
    }
    (chunks, indexed)
}

/// The inverse of [`index_chunks`], from the wire.
pub(crate) fn resolve_chunks(
    chunk_ids: &[Bytes],
    extents: &[v1::Extent],
) -> Result<Vec<FileExtent>, RpcError> {
    let chunks = chunk_ids.iter().map(|id| convert::chunk_id(id));
    let chunks: Vec<_> = chunks.collect::<Result<_, _>>()?;
    let resolve = |Extent { offset, data }| {
        let chunk = chunks.get(data.chunk as usize);
        Ok(FileExtent {
            offset,
            length: data.length,
            chunk: *chunk.ok_or_else(|| convert::malformed("extent: its chunk is not listed"))?,
            chunk_offset: data.offset,
        })
    };
    extents
        .iter()
        .copied()
        .map(Extent::from)
        .map(resolve)
        .collect()
}
