//! The interface between an open file and the read path.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use dfs_types::ChunkRef;

use crate::Error;

/// A range of a file whose bytes are all in one place.
pub(crate) struct Span {
    /// Offset in the file.
    pub(crate) offset: u64,
    pub(crate) length: u64,
    pub(crate) data: SpanData,
}

pub(crate) enum SpanData {
    Zeros,
    Memory(Bytes),
    /// A chunk and the offset in it.
    Chunk(Arc<ChunkRef>, u64),
}

/// The content of a file, as read-ahead sees it.
pub(crate) trait SpanSource: Clone + Send + Sync + 'static {
    /// Returns the size in bytes.
    fn size(&self) -> u64;

    /// Returns the spans of `range`, or of its part before the end of the file, as of one instant.
    fn resolve(&self, range: Range<u64>) -> impl Future<Output = Result<Vec<Span>, Error>> + Send;

    /// Shortens `range` to the last extent boundary in it, if it would otherwise cut an extent, so
    /// that chunks are fetched whole. Returns the new end.
    fn align_to_extents(&self, range: Range<u64>) -> u64;
}
