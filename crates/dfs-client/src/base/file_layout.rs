//! Layouts that outlive an open file, for callers that cache them or fetch them in batches.

use std::{sync::Arc, time::Duration};

use dfs_types::{Attr, Layout};
use tokio::time::Instant;

/// The committed attributes of a regular file, and the first page of extents of that data version.
/// Clones are cheap. Unlike a [`ClusterFile`](crate::ClusterFile), it does not keep an unlinked
/// file from being deleted.
///
/// Replica locations and capabilities become outdated with [age](Self::age). A read then fetches
/// the layout again, as it does for a file that has been open for a long time.
#[derive(Clone, Debug)]
pub struct FileLayout {
    attr: Attr,
    layout: Arc<Layout>,
    fetched_at: Instant,
}

impl FileLayout {
    /// Size of the largest file that [`Client::prefetch_data`](crate::Client::prefetch_data) loads,
    /// bytes.
    pub const PREFETCH_BYTES_MAX: u64 = 256 << 10;

    pub(crate) fn new(attr: Attr, layout: Layout) -> Self {
        Self {
            attr,
            layout: Arc::new(layout),
            fetched_at: Instant::now(),
        }
    }

    /// Returns the committed attributes.
    #[must_use]
    pub fn attr(&self) -> &Attr {
        &self.attr
    }

    /// Returns the time since the extents were fetched.
    #[must_use]
    pub fn age(&self) -> Duration {
        self.fetched_at.elapsed()
    }

    /// Returns the approximate memory usage, bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + size_of::<Layout>()
            + size_of_val(self.layout.extents.as_slice())
            + size_of_val(self.layout.chunks.as_slice())
    }

    pub(crate) fn layout(&self) -> &Layout {
        &self.layout
    }
}
