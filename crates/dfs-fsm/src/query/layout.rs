//! Layouts: ranges of a file's extents with their chunks, as readers receive them.

use std::collections::BTreeMap;

use dfs_types::{Attr, ChunkSlice, ErrorCode, Extent, InodeId, Layout};

use super::{extent, inode};
use crate::core_state::CoreState;

/// Maximum number of extents in one layout: with their chunks about 500 KiB on the wire.
pub const LAYOUT_EXTENTS_MAX: usize = 4096;

/// A range of a file's layout, and the attributes of the file at the same instant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LayoutWithAttr {
    /// Attributes of the file.
    pub attr: Attr,
    /// The layout.
    pub layout: Layout,
}

pub(crate) fn read(
    state: &CoreState,
    ino: InodeId,
    offset: u64,
    limit: usize,
) -> Result<LayoutWithAttr, ErrorCode> {
    let limit = limit.clamp(1, LAYOUT_EXTENTS_MAX);
    let inode = inode::get(state, ino).ok_or(ErrorCode::NotFound)?;
    let mut layout = Layout {
        start: offset,
        end: u64::MAX,
        extents: Vec::new(),
        chunks: Vec::new(),
    };
    let mut indexes = BTreeMap::new();
    for extent in extent::overlapping(state, ino, &inode.file()?, offset, u64::MAX) {
        if layout.extents.len() == limit {
            layout.end = extent.offset;
            break;
        }
        let next_index = layout.chunks.len() as u32;
        let index = *indexes.entry(extent.chunk).or_insert(next_index);
        if index == next_index {
            let chunk = state.chunk(extent.chunk).ok_or(ErrorCode::Internal)?;
            layout.chunks.push(chunk.into_chunk_ref(extent.chunk));
        }
        layout.extents.push(Extent {
            offset: extent.offset,
            data: ChunkSlice {
                chunk: index,
                offset: extent.chunk_offset,
                length: extent.length,
            },
        });
    }
    let attr = state.attr_of(ino, &inode);
    Ok(LayoutWithAttr { attr, layout })
}
