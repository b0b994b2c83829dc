//! The read path for committed file versions.
//!
//! `window` sizes the read-ahead, `pipeline` holds the fetched parts of a file, `fetch` reads and
//! verifies a part from a replica, `locations` tracks chunks that have moved, and `blocks` serves
//! random reads. This module returns only verified data.

mod blocks;
mod buffer_chain;
mod fetch;
mod hedge;
mod locations;
mod part;
mod pipeline;
mod seek;
mod window;

use std::sync::Arc;

use bytes::Bytes;
use dfs_common::{Attr, ChunkRef, Layout};

pub(crate) use blocks::{BlockCache, fetch_blocks, fetch_whole};
pub(crate) use hedge::HedgePolicy;
pub(crate) use locations::LocationCache;
pub(crate) use pipeline::ReadPipeline;
pub use seek::Seek;
pub(crate) use seek::seek;

use crate::{Error, client::ClientInner, meta_client::VersionPin};

/// Chunks up to this size are always fetched whole and verified by SHA-256, so that a small file
/// takes one RPC.
const SMALL_BYTES: usize = 128 << 10;

/// A file version opened for reading. Its content is immutable, and it stays pinned until the
/// reader is dropped, even if the file is unlinked or replaced.
pub struct FileReader {
    attr: Attr,
    pipeline: Arc<ReadPipeline>,
    _pin: VersionPin,
}

impl FileReader {
    pub(crate) fn new(
        shared: Arc<ClientInner>,
        attr: Attr,
        layout: Arc<Layout>,
        pin: VersionPin,
    ) -> Self {
        Self {
            attr,
            pipeline: ReadPipeline::new(shared, layout),
            _pin: pin,
        }
    }

    /// Returns another reader of the same version with independent read-ahead state. The layout is
    /// shared.
    #[must_use]
    pub fn clone_cursor(&self) -> Self {
        let ReadPipeline { shared, layout, .. } = &*self.pipeline;
        let pin = shared.meta.sessions.pin(layout.file_id());
        Self::new(
            Arc::clone(shared),
            self.attr.clone(),
            Arc::clone(layout),
            pin,
        )
    }

    /// Attributes of the file when it was opened.
    #[must_use]
    pub fn attr(&self) -> &Attr {
        &self.attr
    }

    /// Returns the chunks of this version and their replica locations.
    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.pipeline.layout
    }

    /// Returns the size of this version in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.pipeline.layout.size()
    }

    /// Returns the offset of the next data or hole at or after `offset`, at chunk granularity, or
    /// `None` if there is none.
    #[must_use]
    pub fn seek(&self, offset: u64, whence: Seek) -> Option<u64> {
        let Layout::Replicated {
            size,
            chunk_size,
            chunks,
            ..
        } = self.layout();
        seek(*size, (*chunk_size).into(), offset, whence, |index| {
            usize::try_from(index)
                .ok()
                .and_then(|index| chunks.get(index))
                .is_none_or(ChunkRef::is_hole)
        })
    }

    /// Reads `len` verified bytes at `offset`, or fewer at the end of the file. Calls may run
    /// concurrently.
    ///
    /// # Errors
    /// `Io` if every replica is corrupt, or `Unavailable` if no replica was reachable before the
    /// deadline.
    pub async fn read_at(&self, offset: u64, len: usize) -> Result<Vec<Bytes>, Error> {
        self.pipeline
            .read(offset, len)
            .await
            .map_err(|error| error.context(format!("read inode {}", self.attr.ino)))
    }
}
