//! Tracks what the kernel has cached of regular files: their pages and their attributes.
//!
//! Every write goes through the page cache, so this mount's own writes keep it current. Pages
//! become stale only if another mount commits, if dirty data is discarded, or if an append lands at
//! another offset than the kernel assumed.

use std::num::NonZeroUsize;

use dfs_types::{Attr, InodeId};
use lru::LruCache;
use parking_lot::Mutex;

/// Number of files that are tracked. An evicted file loses its pages when it is next opened.
const FILES_MAX: NonZeroUsize = NonZeroUsize::new(131_072).expect("not zero");

/// Identifies the attributes that the kernel was last given.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct KernelAttr {
    /// File size, bytes.
    pub(crate) size: u64,
    pub(crate) generation: u64,
}

#[derive(Clone, Copy, Default)]
struct CachedFile {
    /// The data version of the pages; `None` if they may be stale or the file is open.
    data_version: Option<u64>,
    attr: Option<KernelAttr>,
    /// Upper bound of the kernel's size in bytes, since it may ignore the attributes that it is
    /// given. The open inode keeps the bound while there is one.
    size_max: Option<u64>,
}

/// The kernel's view of recently used files.
pub(crate) struct PageCacheTracker(Mutex<LruCache<InodeId, CachedFile>>);

impl PageCacheTracker {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(LruCache::sparse(FILES_MAX)))
    }

    /// Returns the data version of the cached pages of a file that is being opened.
    pub(crate) fn take_version(&self, ino: InodeId) -> Option<u64> {
        self.0.lock().get_mut(&ino)?.data_version.take()
    }

    /// Returns an upper bound of the size that the kernel has for a file that is being opened.
    pub(crate) fn size_max(&self, ino: InodeId) -> u64 {
        let files = self.0.lock();
        let known = files.peek(&ino).and_then(|file| file.size_max);
        known.unwrap_or(u64::MAX)
    }

    /// Records the data version of the cached pages of a file that is no longer open, and the upper
    /// bound of its size.
    pub(crate) fn record_close(&self, ino: InodeId, data_version: Option<u64>, size_max: u64) {
        let mut files = self.0.lock();
        let file = files.get_or_insert_mut(ino, CachedFile::default);
        file.data_version = data_version;
        file.size_max = Some(size_max);
    }

    /// Records the attributes that the kernel is given, and returns the previous ones.
    pub(crate) fn replace_attr(&self, attr: &Attr) -> Option<KernelAttr> {
        let mut files = self.0.lock();
        let file = files.get_or_insert_mut(attr.ino, CachedFile::default);
        file.size_max = file.size_max.max(Some(attr.size));
        file.attr.replace(KernelAttr {
            size: attr.size,
            generation: attr.generation,
        })
    }
}
