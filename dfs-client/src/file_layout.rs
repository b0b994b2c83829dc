//! Layouts that outlive an open file, for callers that cache them or fetch them in batches.

use std::{sync::Arc, time::Duration};

use dfs_common::{
    Attr, InodeId, Layout, checksum::BLOCK_BYTES, id::Pin, layout::LAYOUT_BATCH_FILES_MAX,
};
use dfs_proto::{convert, v1};
use dfs_rpc::leader::metadata_service;
use tokio::time::Instant;

use crate::{
    Client, ClusterFile, Error,
    file::PAGE_EXTENTS,
    read::{ChunkRange, prefetch_blocks},
    types::required_attr,
};

/// The committed attributes of a regular file, and the first page of extents of that data version.
/// Clones are cheap. Unlike a [`ClusterFile`], it does not pin the inode.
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
    /// Size of the largest file whose data [`Self::prefetch_data`] loads, bytes.
    pub const PREFETCH_BYTES_MAX: u64 = 256 << 10;

    fn new(attr: Attr, layout: Layout) -> Self {
        Self {
            attr,
            layout: Arc::new(layout),
            fetched_at: Instant::now(),
        }
    }

    /// Like [`Client::open_file`], and also returns the current layout. If the file still has the
    /// data version of `cached`, the response carries only attributes.
    ///
    /// # Errors
    /// Same as [`Client::open_file`].
    pub async fn open_current(
        client: &Client,
        ino: InodeId,
        cached: Option<Self>,
    ) -> Result<(ClusterFile, Self), Error> {
        let shared = &client.inner;
        // Pin first, so that the inode cannot be released after the response.
        let pin = shared.meta.sessions.pin(Pin::Inode(ino));
        let session = shared.meta.session_for_read().await?;
        let version = cached.as_ref().map(|cached| cached.attr.data_version);
        let page = shared.get_layout(ino, 0, PAGE_EXTENTS, version).await?;
        let current = match (page.layout, cached) {
            (Some(layout), _) => Self::new(page.attr, layout),
            (None, Some(cached)) => Self {
                attr: page.attr,
                ..cached
            },
            (None, None) => return Err(Error::MissingField { field: "layout" }),
        };
        let file = ClusterFile::from_layout(shared, session, pin, &current);
        Ok((file, current))
    }

    /// Opens the file as this layout describes it, without a request. The caller must know that the
    /// file has not changed, for example from [`Client::watch`].
    ///
    /// # Errors
    /// The client has no session and cannot open one before the deadline.
    pub async fn open(&self, client: &Client) -> Result<ClusterFile, Error> {
        let shared = &client.inner;
        let pin = shared.meta.sessions.pin(Pin::Inode(self.attr.ino));
        let session = shared.meta.session_for_read().await?;
        Ok(ClusterFile::from_layout(shared, session, pin, self))
    }

    /// Fetches the complete layouts of `inodes`, with one request per 256 files. Omits inodes that
    /// do not exist, are not regular files, may not be read, or have more than 8 extents.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn fetch_many(client: &Client, inodes: &[InodeId]) -> Result<Vec<Self>, Error> {
        let shared = &client.inner;
        let mut layouts = Vec::with_capacity(inodes.len());
        for batch in inodes.chunks(LAYOUT_BATCH_FILES_MAX) {
            let request = v1::GetLayoutsRequest {
                inodes: batch.iter().map(|ino| ino.0).collect(),
            };
            let response = shared
                .meta
                .read("get the layouts of files", request, |c, q| async move {
                    metadata_service(c).get_layouts(q).await
                })
                .await?;
            let nodes = response.nodes.into_iter().map(TryInto::try_into);
            shared
                .storage
                .update_nodes(nodes.collect::<Result<_, _>>()?);
            for file in response.files {
                let wire = file.layout.ok_or(Error::MissingField { field: "layout" })?;
                let (layout, _) = convert::layout(wire)?;
                shared.locations.update_from(&layout);
                layouts.push(Self::new(required_attr(file.attr)?, layout));
            }
        }
        Ok(layouts)
    }

    /// Loads the data of small `files` into the client's block cache, in few requests. Best effort:
    /// a later read fetches whatever is missing. The data should fit into
    /// [`Client::block_cache_bytes`].
    pub async fn prefetch_data(client: &Client, files: &[Self]) {
        let mut ranges = Vec::new();
        for file in files {
            if file.attr.size > Self::PREFETCH_BYTES_MAX {
                continue;
            }
            for extent in &file.layout.extents {
                let chunk = &file.layout.chunks[extent.data.chunk as usize];
                let start = extent.data.offset as usize;
                let end = (start + extent.data.length as usize)
                    .next_multiple_of(BLOCK_BYTES)
                    .min(chunk.length as usize);
                let offset = start - start % BLOCK_BYTES;
                ranges.push(ChunkRange {
                    chunk: Arc::new(chunk.clone()),
                    offset,
                    // Alignment can add a block to an extent of the maximum size.
                    len: (end - offset).min(Self::PREFETCH_BYTES_MAX as usize),
                });
            }
        }
        prefetch_blocks(&client.inner, &ranges).await;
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
