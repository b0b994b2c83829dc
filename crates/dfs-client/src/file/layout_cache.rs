//! The known extents and holes of one data version of a file.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use dfs_types::{
    ChunkRef, ChunkSlice, Layout,
    commit::{Edit, FileCommit},
};

use super::changes::Location;
use crate::base::range_map::{Lookup, Mapping, RangeMap};

/// Number of extents per layout request: about 100 kB, and 4 GiB of a sequentially written file.
pub(super) const PAGE_EXTENTS: u32 = 1024;
/// Number of ranges that all files together may cache, at about 200 bytes each.
const CLIENT_RANGES_MAX: usize = 128 << 10;
/// Number of ranges that a file may keep even if `CLIENT_RANGES_MAX` is exceeded: one page of
/// extents with the holes between them.
const FILE_RANGES_MIN: usize = 2 * PAGE_EXTENTS as usize + 1;

pub(super) struct LayoutCache {
    /// A source of `None` is a hole. Offsets that are not mapped are unknown.
    ranges: RangeMap<Option<Arc<ChunkRef>>>,
    /// Number of ranges in all caches of the client.
    client_ranges: Arc<AtomicUsize>,
    /// This cache's part of `client_ranges`.
    counted_ranges: usize,
}

impl LayoutCache {
    pub(super) fn new(client_ranges: Arc<AtomicUsize>) -> Self {
        Self {
            ranges: RangeMap::default(),
            client_ranges,
            counted_ranges: 0,
        }
    }

    /// Returns an empty cache that counts towards the same limit.
    pub(super) fn new_empty(&self) -> Self {
        Self::new(Arc::clone(&self.client_ranges))
    }

    /// Returns where the byte at `at` is, and how many bytes from `at` on are in the same place.
    pub(super) fn locate(&self, at: u64) -> (Location<'_>, u64) {
        match self.ranges.get(at) {
            Lookup::Mapped(range) => match range.source {
                Some(chunk) => (Location::Stored(chunk, range.offset), range.length),
                None => (Location::Hole, range.length),
            },
            Lookup::Gap(length) => (Location::Unknown, length),
        }
    }

    pub(super) fn clear(&mut self) {
        self.ranges = RangeMap::default();
        self.update_count();
    }

    /// Replaces what is known about `range` with what `source` knows about it.
    pub(super) fn copy_from(&mut self, source: &Self, range: Range<u64>) {
        if self.is_full() {
            self.clear();
        }
        self.ranges.remove(range.clone());
        let mut at = range.start;
        while at < range.end {
            at += match source.ranges.get(at) {
                Lookup::Mapped(known) => {
                    let length = known.length.min(range.end - at);
                    let mapping = Mapping {
                        source: known.source.clone(),
                        offset: known.offset,
                        length,
                    };
                    self.ranges.insert(at, mapping);
                    length
                }
                Lookup::Gap(length) => length.min(range.end - at),
            };
        }
        self.update_count();
    }

    /// Adds a page of the cached data version. If the cache is full, first evicts everything
    /// outside `needed`.
    pub(super) fn insert(&mut self, layout: Layout, needed: Range<u64>) {
        if self.is_full() {
            self.ranges.remove(0..needed.start);
            self.ranges.remove(needed.end..u64::MAX);
        }
        self.insert_hole(layout.start..layout.end);
        let chunks: Vec<_> = layout.chunks.into_iter().map(Arc::new).collect();
        for extent in layout.extents {
            self.insert_extent(extent.offset, extent.data, &chunks);
        }
        self.update_count();
    }

    /// Advances to the next data version, which `commit` has produced from a file of `size` bytes.
    pub(super) fn apply(&mut self, commit: FileCommit, mut size: u64) {
        if self.is_full() {
            self.clear();
        }
        if commit.replace {
            size = 0;
        }
        self.insert_hole(size..u64::MAX);
        let chunks: Vec<_> = commit.chunks.into_iter().map(Arc::new).collect();
        for edit in commit.edits {
            match edit {
                Edit::Write(extent) => {
                    self.insert_extent(extent.offset, extent.data, &chunks);
                    size = size.max(extent.end());
                }
                Edit::Append(data) => {
                    self.insert_extent(size, data, &chunks);
                    size += u64::from(data.length);
                }
                Edit::Truncate { size: new_size } => {
                    size = new_size;
                    self.insert_hole(size..u64::MAX);
                }
                Edit::Extend { size: min_size } => size = size.max(min_size),
                Edit::PunchHole { offset, length } => self.insert_hole(offset..offset + length),
                Edit::Copy { offset, length, .. } => {
                    self.ranges.remove(offset..offset + length);
                    size = size.max(offset + length);
                }
            }
        }
        self.update_count();
    }

    fn insert_extent(&mut self, offset: u64, data: ChunkSlice, chunks: &[Arc<ChunkRef>]) {
        let extent = Mapping {
            source: Some(chunks[data.chunk as usize].clone()),
            offset: data.offset.into(),
            length: data.length.into(),
        };
        self.ranges.insert(offset, extent);
    }

    fn insert_hole(&mut self, range: Range<u64>) {
        let hole = Mapping {
            source: None,
            offset: range.start,
            length: range.end - range.start,
        };
        self.ranges.insert(range.start, hole);
    }

    fn is_full(&self) -> bool {
        self.ranges.len() > FILE_RANGES_MIN
            && self.client_ranges.load(Ordering::Relaxed) > CLIENT_RANGES_MAX
    }

    fn update_count(&mut self) {
        let previous = std::mem::replace(&mut self.counted_ranges, self.ranges.len());
        self.client_ranges
            .fetch_add(self.counted_ranges, Ordering::Relaxed);
        self.client_ranges.fetch_sub(previous, Ordering::Relaxed);
    }
}

impl Drop for LayoutCache {
    fn drop(&mut self) {
        self.client_ranges
            .fetch_sub(self.counted_ranges, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use dfs_types::{ChunkId, Extent, credential::Capability};

    use super::*;

    /// A page of one-byte extents at even offsets.
    fn page(start: u64) -> Layout {
        let data = ChunkSlice {
            chunk: 0,
            offset: 0,
            length: 1,
        };
        let end = start + 2 * u64::from(PAGE_EXTENTS);
        Layout {
            start,
            end,
            extents: (start..end)
                .step_by(2)
                .map(|offset| Extent { offset, data })
                .collect(),
            chunks: vec![ChunkRef {
                id: ChunkId([1; ChunkId::LEN]),
                length: 1,
                sha256: [0; 32],
                replicas: Default::default(),
                capability: Capability::NONE,
            }],
        }
    }

    #[test]
    fn full_cache_keeps_only_the_needed_range() {
        let client_ranges = Arc::new(AtomicUsize::new(CLIENT_RANGES_MAX));
        let mut cache = LayoutCache::new(client_ranges.clone());
        for start in [0, 10_000, 20_000] {
            cache.insert(page(start), 10_000..10_002);
        }
        assert!(matches!(cache.locate(0).0, Location::Unknown));
        assert!(matches!(cache.locate(10_000).0, Location::Stored(..)));
        assert!(matches!(cache.locate(10_001).0, Location::Hole));
        assert!(matches!(cache.locate(20_000).0, Location::Stored(..)));
        drop(cache);
        assert_eq!(client_ranges.load(Ordering::Relaxed), CLIENT_RANGES_MAX);
    }
}
