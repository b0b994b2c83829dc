//! Fetches ranges of chunks as verified 4 KiB blocks, through a cache for small ranges.

use std::{num::NonZeroUsize, sync::Arc};

use bytes::{Bytes, BytesMut};
use dfs_common::{ChunkId, ChunkRef, checksum::BLOCK_BYTES};
use lru::LruCache;
use parking_lot::Mutex;

use super::{buffer_chain::BufferChain, fetch::fetch};
use crate::{Error, client::ClientInner};

/// Maximum length of a cached range, in blocks. Longer ranges would evict everything else.
const CACHED_RANGE_BLOCKS_MAX: usize = 16;

/// LRU cache of blocks, shared by all files.
#[derive(Debug)]
pub(crate) struct BlockCache {
    blocks: Mutex<LruCache<(ChunkId, u32), Bytes>>,
}

impl BlockCache {
    pub(crate) fn new(bytes_max: u64) -> Self {
        let count = usize::try_from(bytes_max).unwrap_or(usize::MAX) / BLOCK_BYTES;
        Self {
            blocks: Mutex::new(LruCache::new(
                NonZeroUsize::new(count).unwrap_or(NonZeroUsize::MIN),
            )),
        }
    }

    fn get(&self, id: ChunkId, block: usize) -> Option<Bytes> {
        let block = u32::try_from(block).ok()?;
        self.blocks.lock().get(&(id, block)).cloned()
    }

    /// Caches the blocks. They are copied, because a slice of a socket buffer may keep a much
    /// larger allocation alive.
    fn put(&self, id: ChunkId, first_block: usize, pieces: &BufferChain) {
        let count = pieces.len().div_ceil(BLOCK_BYTES);
        for i in 0..count {
            let mut block = BytesMut::with_capacity(BLOCK_BYTES);
            let mut parts = Vec::new();
            pieces.slice(
                i * BLOCK_BYTES,
                BLOCK_BYTES.min(pieces.len() - i * BLOCK_BYTES),
                &mut parts,
            );
            parts.iter().for_each(|part| block.extend_from_slice(part));
            let Ok(number) = u32::try_from(first_block + i) else {
                return;
            };
            self.blocks.lock().put((id, number), block.freeze());
        }
    }
}

/// Returns `len` verified bytes of a chunk from offset `at`. The range must lie within the chunk.
///
/// # Errors
/// No replica returned valid data before the deadline.
pub(super) async fn fetch_blocks(
    shared: &Arc<ClientInner>,
    chunk: &ChunkRef,
    at: usize,
    len: usize,
) -> Result<Vec<Bytes>, Error> {
    let chunk_len = chunk.length as usize;
    let mut first_block = at / BLOCK_BYTES;
    let mut end_block = (at + len).div_ceil(BLOCK_BYTES);
    let mut out = Vec::new();
    // Cached blocks at the start and at the end of the range need not be fetched.
    let slice = |block: &Bytes, number: usize, out: &mut Vec<Bytes>| {
        let start = at.saturating_sub(number * BLOCK_BYTES);
        let end = (at + len - number * BLOCK_BYTES).min(block.len());
        out.push(block.slice(start..end));
    };
    while first_block < end_block
        && let Some(block) = shared.blocks.get(chunk.id, first_block)
    {
        slice(&block, first_block, &mut out);
        first_block += 1;
    }
    let mut tail = Vec::new();
    while first_block < end_block
        && let Some(block) = shared.blocks.get(chunk.id, end_block - 1)
    {
        end_block -= 1;
        tail.push((end_block, block));
    }
    if first_block < end_block {
        let from = first_block * BLOCK_BYTES;
        let to = (end_block * BLOCK_BYTES).min(chunk_len);
        let pieces = fetch(shared, chunk, from, to - from).await?;
        if to - from <= CACHED_RANGE_BLOCKS_MAX * BLOCK_BYTES {
            shared.blocks.put(chunk.id, from / BLOCK_BYTES, &pieces);
        }
        let start = at.max(first_block * BLOCK_BYTES);
        let end = (at + len).min(end_block * BLOCK_BYTES);
        pieces.slice(start - from, end - start, &mut out);
    }
    for (number, block) in tail.iter().rev() {
        slice(block, *number, &mut out);
    }
    Ok(out)
}
