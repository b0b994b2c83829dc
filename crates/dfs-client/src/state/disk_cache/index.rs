//! The cached chunks in LRU order, with their disk usage.

use dfs_types::ChunkId;
use lru::LruCache;

/// Approximate disk space of a file's inode and directory entry.
pub(super) const FILE_OVERHEAD_BYTES: u64 = 512;

struct IndexEntry {
    bytes: u64,
    /// Value of [`CacheIndex::clock`] at the last use; 0 if there was none in this process.
    last_used: u64,
}

/// The chunk files of a directory.
pub(super) struct ChunkList {
    entries: LruCache<ChunkId, IndexEntry>,
    used_bytes: u64,
}

impl ChunkList {
    /// Creates a list from chunk ids and their allocated bytes, least recently used first.
    pub(super) fn new(chunks: impl IntoIterator<Item = (ChunkId, u64)>) -> Self {
        let mut list = Self {
            entries: LruCache::unbounded(),
            used_bytes: 0,
        };
        for (id, allocated_bytes) in chunks {
            list.insert(id, allocated_bytes, 0);
        }
        list
    }

    fn insert(&mut self, id: ChunkId, allocated_bytes: u64, last_used: u64) {
        let bytes = allocated_bytes + FILE_OVERHEAD_BYTES;
        self.used_bytes += bytes;
        if let Some(old) = self.entries.put(id, IndexEntry { bytes, last_used }) {
            self.used_bytes -= old.bytes;
        }
    }
}

pub(super) struct CacheIndex {
    /// `None` unless this process has locked and scanned the directory.
    list: Option<ChunkList>,
    /// Logical time, which advances with each use of a chunk.
    clock: u64,
    /// The latest use of any chunk that has been evicted.
    last_evicted_use: u64,
    evictions: u64,
}

impl CacheIndex {
    pub(super) fn new() -> Self {
        Self {
            list: None,
            clock: 0,
            last_evicted_use: 0,
            evictions: 0,
        }
    }

    pub(super) fn load(&mut self, list: ChunkList) {
        self.list = Some(list);
    }

    /// Forgets all chunks, as if they had been evicted.
    pub(super) fn unload(&mut self) {
        self.list = None;
        self.last_evicted_use = self.clock;
    }

    /// Marks a chunk as used. Returns false if it is known not to be cached.
    pub(super) fn lookup(&mut self, id: ChunkId) -> bool {
        let Some(list) = &mut self.list else {
            return true;
        };
        let Some(entry) = list.entries.get_mut(&id) else {
            return false;
        };
        self.clock += 1;
        entry.last_used = self.clock;
        true
    }

    /// Records the size of a chunk file, and marks the chunk as used.
    pub(super) fn record_write(&mut self, id: ChunkId, allocated_bytes: u64) {
        self.clock += 1;
        if let Some(list) = &mut self.list {
            list.insert(id, allocated_bytes, self.clock);
        }
    }

    pub(super) fn least_recently_used(&self) -> Option<ChunkId> {
        self.list.as_ref()?.entries.peek_lru().map(|(id, _)| *id)
    }

    pub(super) fn record_eviction(&mut self, id: ChunkId) {
        if let Some(list) = &mut self.list
            && let Some(entry) = list.entries.pop(&id)
        {
            list.used_bytes -= entry.bytes;
            self.last_evicted_use = self.last_evicted_use.max(entry.last_used);
            self.evictions += 1;
        }
    }

    pub(super) fn clock(&self) -> u64 {
        self.clock
    }

    /// Returns whether a chunk that was used after the logical time `since` has been evicted.
    pub(super) fn has_evicted_use_after(&self, since: u64) -> bool {
        self.last_evicted_use > since
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.list.as_ref().map_or(0, |list| list.used_bytes)
    }

    pub(super) fn chunks(&self) -> usize {
        self.list.as_ref().map_or(0, |list| list.entries.len())
    }

    pub(super) fn evictions(&self) -> u64 {
        self.evictions
    }
}
