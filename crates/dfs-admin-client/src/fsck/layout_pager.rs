//! Iterates over the layout of a file in pages of bounded size.

use dfs_client::{Client, Error};
use dfs_proto::convert::NodeAddress;
use dfs_types::{ChunkRef, InodeId, Layout, SubvolumeId};

/// Extents per request; the server's maximum.
const PAGE_EXTENTS: u32 = 4096;

/// Fetches the extents of a file in ascending order. If the file changes meanwhile, the pages
/// describe different commits.
pub struct LayoutPager<'a> {
    dfs: &'a Client,
    ino: InodeId,
    /// Start of the next page; `None` after the last one.
    offset: Option<u64>,
}

/// Up to 4096 consecutive extents of a file.
#[derive(Clone, Debug)]
pub struct LayoutPage {
    /// The extents and their chunks.
    pub layout: Layout,
    /// The nodes that store these chunks.
    pub nodes: Vec<NodeAddress>,
    /// The subvolume of the file, which determines its replication factor.
    pub subvolume: SubvolumeId,
}

impl<'a> LayoutPager<'a> {
    /// Starts at the beginning of the regular file `ino`.
    #[must_use]
    pub fn new(dfs: &'a Client, ino: InodeId) -> Self {
        Self {
            dfs,
            ino,
            offset: Some(0),
        }
    }

    /// Returns the next page, or `None` after the last one. Even an empty file has one page.
    ///
    /// # Errors
    /// Same as [`Client::layout`].
    pub async fn next(&mut self) -> Result<Option<LayoutPage>, Error> {
        let Some(offset) = self.offset else {
            return Ok(None);
        };
        let (attr, layout, nodes) = self.dfs.layout(self.ino, offset, PAGE_EXTENTS).await?;
        if layout.end <= offset {
            return Err(Error::Internal(
                "a layout does not cover the requested offset",
            ));
        }
        self.offset = Some(layout.end).filter(|end| *end != u64::MAX);
        Ok(Some(LayoutPage {
            layout,
            nodes,
            subvolume: attr.subvolume,
        }))
    }
}

impl LayoutPage {
    /// Returns each chunk once, with the file offset of the first extent that refers to it.
    pub fn chunks(&self) -> impl Iterator<Item = (u64, &ChunkRef)> {
        let mut unseen: Vec<_> = self.layout.chunks.iter().map(Some).collect();
        self.layout.extents.iter().filter_map(move |extent| {
            let chunk = unseen.get_mut(extent.data.chunk as usize)?.take()?;
            Some((extent.offset, chunk))
        })
    }
}
