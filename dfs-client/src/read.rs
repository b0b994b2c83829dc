//! Reads a published version.
//!
//! `window` decides what to fetch ahead, `pipeline` holds the parts of a file, `fetch` gets the verified bytes of a
//! part from one of the replicas, `locations` finds chunks that have moved, `blocks` serves random reads. No unverified
//! byte leaves this module.

mod blocks;
mod fetch;
mod latency;
mod locations;
mod part;
mod pieces;
mod pipeline;
mod seek;
mod window;

use std::sync::Arc;

use bytes::Bytes;
use dfs_common::{Attr, ChunkRef, Layout};

pub(crate) use blocks::{BlockCache, fetch_blocks, fetch_whole};
pub(crate) use latency::Latencies;
pub(crate) use locations::Locations;
pub(crate) use pipeline::ReaderCore;
pub use seek::Seek;
pub(crate) use seek::seek;

use crate::{Error, cluster::Pin, dfs::Shared};

/// Chunks up to this size are always fetched whole and verified by SHA-256, so that a small file takes one call.
const SMALL_BYTES: usize = 128 << 10;

/// An open version of a file. It never changes, whatever happens to the file's name, and the cluster keeps it until
/// this is dropped.
pub struct Reader {
    attr: Attr,
    core: Arc<ReaderCore>,
    _pin: Pin,
}

impl Reader {
    pub(crate) fn new(shared: Arc<Shared>, attr: Attr, layout: Arc<Layout>, pin: Pin) -> Self {
        Self {
            attr,
            core: ReaderCore::new(shared, layout),
            _pin: pin,
        }
    }

    /// Another reader of the same version, with read-ahead of its own. They share the list of chunks.
    #[must_use]
    pub fn apart(&self) -> Self {
        let ReaderCore { shared, layout, .. } = &*self.core;
        let pin = shared.cluster.sessions.pin(layout.file_id());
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

    /// The chunks of this version, and the nodes that have them.
    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.core.layout
    }

    /// Size of this version, bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.core.layout.size()
    }

    /// Finds the next data or hole at or after `offset`, in units of whole chunks; `None` if there is none.
    #[must_use]
    pub fn seek(&self, offset: u64, what: Seek) -> Option<u64> {
        let Layout::Replicated {
            size,
            chunk_size,
            chunks,
            ..
        } = self.layout();
        let is_hole = |index| {
            usize::try_from(index)
                .ok()
                .and_then(|index| chunks.get(index))
                .is_none_or(ChunkRef::is_hole)
        };
        seek(*size, (*chunk_size).into(), offset, what, is_hole)
    }

    /// Reads `len` verified bytes from `offset`; fewer only at the end of the file. Calls may run concurrently.
    ///
    /// # Errors
    /// Every copy is corrupt (`Io`), or no replica was reachable within the deadline (`Unavailable`).
    pub async fn read_at(&self, offset: u64, len: usize) -> Result<Vec<Bytes>, Error> {
        self.core
            .read(offset, len)
            .await
            .map_err(|error| error.context(&format!("inode {}", self.attr.ino)))
    }
}
