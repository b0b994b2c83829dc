//! Attributes and layouts of recently opened and prefetched files.
//!
//! An entry is never updated by a commit. With close-to-open consistency, open(2) validates it
//! against the data version in the cluster. With `nocto`, it is used as it is while the cache lease
//! is held and no local or remote change of the inode has been recorded since it was requested.

use std::time::Duration;

use dfs_client::FileLayout;
use dfs_common::InodeId;
use lru::LruCache;
use parking_lot::Mutex;

use crate::cache_lease::ChangeSeq;

/// Age at which an entry expires. Repair and compaction move data without a change notification,
/// and capabilities expire. Reads recover from both, but with extra requests.
const AGE_MAX: Duration = Duration::from_secs(600);
/// Memory of an entry in addition to its layout, bytes.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// A layout, and the change sequence number before its attributes were requested.
#[derive(Clone)]
pub(crate) struct CachedLayout {
    pub(crate) layout: FileLayout,
    pub(crate) requested_at: ChangeSeq,
}

impl CachedLayout {
    fn memory_bytes(&self) -> usize {
        ENTRY_OVERHEAD_BYTES + self.layout.memory_bytes()
    }
}

/// An LRU cache of layouts with a memory limit.
pub(crate) struct FileLayoutCache {
    bytes_max: usize,
    state: Mutex<CacheState>,
}

struct CacheState {
    files: LruCache<InodeId, CachedLayout>,
    bytes: usize,
}

impl FileLayoutCache {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self {
            bytes_max: usize::try_from(bytes_max).unwrap_or(usize::MAX),
            state: Mutex::new(CacheState {
                files: LruCache::unbounded(),
                bytes: 0,
            }),
        }
    }

    /// Returns the entry of a file, which may have changed since.
    pub(crate) fn get(&self, ino: InodeId) -> Option<CachedLayout> {
        let mut state = self.state.lock();
        let cached = state.files.get(&ino)?;
        (cached.layout.age() < AGE_MAX).then(|| cached.clone())
    }

    /// Adds a layout whose attributes were requested at `requested_at`, unless a concurrent request
    /// has returned newer ones.
    pub(crate) fn insert(&self, layout: FileLayout, requested_at: ChangeSeq) {
        let ino = layout.attr().ino;
        let mut state = self.state.lock();
        if let Some(known) = state.files.peek(&ino)
            && known.layout.attr().generation > layout.attr().generation
            && known.layout.age() < AGE_MAX
        {
            return;
        }
        let cached = CachedLayout {
            layout,
            requested_at,
        };
        state.bytes += cached.memory_bytes();
        if let Some(replaced) = state.files.put(ino, cached) {
            state.bytes -= replaced.memory_bytes();
        }
        while state.bytes > self.bytes_max
            && let Some((_, evicted)) = state.files.pop_lru()
        {
            state.bytes -= evicted.memory_bytes();
        }
    }
}
