//! Fetches ranges of chunks as verified 4 KiB blocks, through the memory cache for small ranges
//! and the optional disk cache.

use std::{num::NonZeroUsize, ops::Range, sync::Arc};

use bytes::{Bytes, BytesMut};
use dfs_types::{ChunkId, ChunkRef, checksum::BLOCK_BYTES};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use lru::LruCache;
use parking_lot::Mutex;

use super::{
    buffer_chain::BufferChain,
    fetch::{ChunkFetcher, ChunkRange},
    stats::ReadCounters,
};
use crate::{
    Error, FileLayout,
    state::disk_cache::{CachedEnds, DiskCache},
};

/// Maximum length of a cached range, in blocks. Longer ranges would evict everything else.
const CACHED_RANGE_BLOCKS_MAX: usize = 16;
/// Maximum number of concurrent disk cache reads of one prefetch.
const PREFETCH_DISK_READS_MAX: usize = 32;
/// Maximum number of concurrent single-range reads of [`ChunkReader::read_all`].
const READS_MAX: usize = 16;

/// LRU cache of blocks, shared by all files.
#[derive(Debug)]
struct BlockCache {
    blocks: Mutex<LruCache<(ChunkId, u32), Bytes>>,
}

impl BlockCache {
    fn new(bytes_max: u64) -> Self {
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

    fn contains(&self, range: &ChunkRange) -> bool {
        let mut blocks =
            range.offset / BLOCK_BYTES..(range.offset + range.len).div_ceil(BLOCK_BYTES);
        blocks.all(|block| self.get(range.chunk.id, block).is_some())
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

/// Reads the chunk data of one client through its caches.
pub(crate) struct ChunkReader {
    fetcher: Arc<ChunkFetcher>,
    blocks: BlockCache,
    disk_cache: Option<DiskCache>,
    counters: Arc<ReadCounters>,
}

impl ChunkReader {
    /// Creates a reader with a memory cache of `cache_bytes`.
    pub(crate) fn new(
        fetcher: Arc<ChunkFetcher>,
        cache_bytes: u64,
        disk_cache: Option<DiskCache>,
        counters: Arc<ReadCounters>,
    ) -> Self {
        Self {
            fetcher,
            blocks: BlockCache::new(cache_bytes),
            disk_cache,
            counters,
        }
    }

    pub(crate) fn disk_cache(&self) -> Option<&DiskCache> {
        self.disk_cache.as_ref()
    }

    /// Returns `len` verified bytes of a chunk from offset `at`. The range must lie within the
    /// chunk.
    ///
    /// # Errors
    /// No replica returned valid data before the deadline.
    pub(crate) async fn read(
        &self,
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
            && let Some(block) = self.blocks.get(chunk.id, first_block)
        {
            slice(&block, first_block, &mut out);
            first_block += 1;
        }
        let mut tail = Vec::new();
        while first_block < end_block
            && let Some(block) = self.blocks.get(chunk.id, end_block - 1)
        {
            end_block -= 1;
            tail.push((end_block, block));
        }
        let mut missed_bytes = 0;
        if first_block < end_block {
            let from = first_block * BLOCK_BYTES;
            let to = (end_block * BLOCK_BYTES).min(chunk_len);
            let pieces = self.fetch_through_disk_cache(chunk, from..to).await?;
            if to - from <= CACHED_RANGE_BLOCKS_MAX * BLOCK_BYTES {
                self.blocks.put(chunk.id, from / BLOCK_BYTES, &pieces);
            }
            let start = at.max(first_block * BLOCK_BYTES);
            let end = (at + len).min(end_block * BLOCK_BYTES);
            pieces.slice(start - from, end - start, &mut out);
            missed_bytes = end - start;
        }
        let counters = &self.counters;
        counters.memory_cache_miss_bytes.add(missed_bytes as u64);
        counters
            .memory_cache_hit_bytes
            .add((len - missed_bytes) as u64);
        for (number, block) in tail.iter().rev() {
            slice(block, *number, &mut out);
        }
        Ok(out)
    }

    /// Returns a range of whole blocks. The blocks that the disk cache lacks are fetched in one
    /// request, and added to the cache.
    async fn fetch_through_disk_cache(
        &self,
        chunk: &ChunkRef,
        range: Range<usize>,
    ) -> Result<BufferChain, Error> {
        let Some(disk_cache) = &self.disk_cache else {
            return self.fetcher.fetch(chunk, range.start, range.len()).await;
        };
        let cached = self.read_disk_cache(chunk, range.clone()).await;
        let missing = range.start + cached.head.len()..range.end - cached.tail.len();
        let mut pieces = vec![cached.head];
        if !missing.is_empty() {
            let fetched = self
                .fetcher
                .fetch(chunk, missing.start, missing.len())
                .await?;
            disk_cache.fill_in_background(chunk, missing.start, fetched.as_slice());
            pieces.extend_from_slice(fetched.as_slice());
        }
        pieces.push(cached.tail);
        pieces.retain(|piece| !piece.is_empty());
        Ok(BufferChain::new(pieces))
    }

    /// Reads from the disk cache, if there is one, and counts hits and misses.
    async fn read_disk_cache(&self, chunk: &ChunkRef, range: Range<usize>) -> CachedEnds {
        let Some(disk_cache) = &self.disk_cache else {
            return CachedEnds::default();
        };
        let len = range.len();
        let cached = disk_cache.read(chunk, range).await;
        let hit_bytes = cached.head.len() + cached.tail.len();
        let counters = &self.counters;
        counters.disk_cache_hit_bytes.add(hit_bytes as u64);
        counters.disk_cache_miss_bytes.add((len - hit_bytes) as u64);
        cached
    }

    /// Loads the data of small files into the block cache. Best effort: a later read fetches
    /// whatever is missing.
    pub(crate) async fn prefetch(&self, files: &[FileLayout]) {
        let ranges = small_file_ranges(files);
        let loads: Vec<_> = ranges
            .iter()
            .map(|range| self.prefetch_locally(range))
            .collect();
        let missing: Vec<_> = stream::iter(loads)
            .buffered(PREFETCH_DISK_READS_MAX)
            .collect()
            .await;
        let missing: Vec<ChunkRange> = missing.into_iter().flatten().collect();
        if missing.is_empty() {
            return;
        }
        let fetched = self.fetcher.fetch_many(&missing).await;
        for (range, data) in missing.iter().zip(fetched) {
            let Some(data) = data else { continue };
            let first_block = range.offset / BLOCK_BYTES;
            self.blocks.put(range.chunk.id, first_block, &data);
            if let Some(disk_cache) = &self.disk_cache {
                disk_cache.fill_in_background(&range.chunk, range.offset, data.as_slice());
            }
        }
    }

    /// Returns the verified bytes of each range, which need not be aligned. Small ranges share
    /// requests.
    ///
    /// # Errors
    /// As [`Self::read`].
    #[cfg_attr(
        not(feature = "snapshot-stream"),
        allow(dead_code, reason = "only that feature uses it")
    )]
    pub(crate) async fn read_all(&self, ranges: &[ChunkRange]) -> Result<Vec<Bytes>, Error> {
        let is_small = |range: &&ChunkRange| range.len <= CACHED_RANGE_BLOCKS_MAX * BLOCK_BYTES;
        let small: Vec<ChunkRange> = ranges.iter().filter(is_small).map(aligned).collect();
        let mut fetched = self.fetcher.fetch_many(&small).await.into_iter();
        let reads: Vec<_> = ranges
            .iter()
            .map(|range| {
                let blocks = is_small(&range).then(|| fetched.next().flatten()).flatten();
                self.read_unless_fetched(range, blocks)
            })
            .collect();
        stream::iter(reads).buffered(READS_MAX).try_collect().await
    }

    async fn read_unless_fetched(
        &self,
        range: &ChunkRange,
        blocks: Option<BufferChain>,
    ) -> Result<Bytes, Error> {
        let mut pieces = Vec::new();
        match blocks {
            Some(blocks) => blocks.slice(range.offset % BLOCK_BYTES, range.len, &mut pieces),
            None => pieces = Box::pin(self.read(&range.chunk, range.offset, range.len)).await?,
        }
        Ok(match <[Bytes; 1]>::try_from(pieces) {
            Ok([whole]) => whole,
            Err(pieces) => pieces.concat().into(),
        })
    }

    /// Copies what the disk cache has of `range` to the block cache. Returns the part that must be
    /// fetched.
    async fn prefetch_locally(&self, range: &ChunkRange) -> Option<ChunkRange> {
        if self.blocks.contains(range) {
            return None;
        }
        let end = range.offset + range.len;
        let cached = self.read_disk_cache(&range.chunk, range.offset..end).await;
        let missing = range.offset + cached.head.len()..end - cached.tail.len();
        for (offset, data) in [(range.offset, cached.head), (missing.end, cached.tail)] {
            let data = BufferChain::new(vec![data]);
            self.blocks.put(range.chunk.id, offset / BLOCK_BYTES, &data);
        }
        (!missing.is_empty()).then(|| ChunkRange {
            chunk: Arc::clone(&range.chunk),
            offset: missing.start,
            len: missing.len(),
        })
    }
}

/// Returns the blocks that hold `range`.
fn aligned(range: &ChunkRange) -> ChunkRange {
    let offset = range.offset - range.offset % BLOCK_BYTES;
    let end = (range.offset + range.len).next_multiple_of(BLOCK_BYTES);
    ChunkRange {
        chunk: Arc::clone(&range.chunk),
        offset,
        len: end.min(range.chunk.length as usize) - offset,
    }
}

/// Returns the blocks that hold the data of those `files` that are small enough to be prefetched.
fn small_file_ranges(files: &[FileLayout]) -> Vec<ChunkRange> {
    let mut ranges = Vec::new();
    for file in files {
        if file.attr().size > FileLayout::PREFETCH_BYTES_MAX {
            continue;
        }
        for extent in &file.layout().extents {
            let chunk = &file.layout().chunks[extent.data.chunk as usize];
            let mut range = aligned(&ChunkRange {
                chunk: Arc::new(chunk.clone()),
                offset: extent.data.offset as usize,
                len: extent.data.length as usize,
            });
            // Alignment can add a block to an extent of the maximum size.
            range.len = range.len.min(FileLayout::PREFETCH_BYTES_MAX as usize);
            ranges.push(range);
        }
    }
    ranges
}
