//! Tracks what the kernel has cached of regular files: their pages and their attributes.
//!
//! Every write goes through the page cache, so this mount's own writes keep it current. Pages
//! become stale only if another mount commits, if dirty data is discarded, or if an append lands at
//! another offset than the kernel assumed.

use std::num::NonZeroUsize;

use dfs_types::{Attr, InodeId};
use lru::LruCache;
use parking_lot::Mutex;

/// The smallest page size of Linux, bytes.
pub(crate) const PAGE_BYTES: u64 = 4096;
/// Number of files that are tracked. An evicted file loses its pages when it is next opened.
const FILES_MAX: NonZeroUsize = NonZeroUsize::new(131_072).expect("not zero");

/// Identifies the attributes that the kernel was last given.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct KernelAttr {
    /// File size, bytes.
    pub(crate) size: u64,
    pub(crate) generation: u64,
}

/// Lower and upper bounds, in bytes, of the size that the kernel has cached for a file. The mount
/// cannot know the exact value, because the kernel silently ignores the attributes in a reply that
/// has raced with an invalidation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SizeBounds {
    min: u64,
    max: u64,
}

impl SizeBounds {
    pub(crate) const UNKNOWN: Self = Self {
        min: 0,
        max: u64::MAX,
    };

    pub(crate) fn exactly(size: u64) -> Self {
        Self {
            min: size,
            max: size,
        }
    }

    pub(crate) fn min(self) -> u64 {
        self.min
    }

    pub(crate) fn max(self) -> u64 {
        self.max
    }

    /// Records that the kernel may have adopted `size`.
    pub(crate) fn include(&mut self, size: u64) {
        self.min = self.min.min(size);
        self.max = self.max.max(size);
    }

    /// Records that the kernel's size is at least `size`.
    pub(crate) fn set_min(&mut self, size: u64) {
        self.include(size);
        self.min = size;
    }

    /// Records that the kernel's size is at most `size`.
    pub(crate) fn set_max(&mut self, size: u64) {
        self.include(size);
        self.max = size;
    }
}

#[derive(Clone, Copy, Default)]
struct CachedFile {
    /// The data version of the pages; `None` if they may be stale or the file is open.
    data_version: Option<u64>,
    attr: Option<KernelAttr>,
    /// The bounds of the kernel's size. While the file is open, its `FileView` has the current
    /// bounds.
    size: Option<SizeBounds>,
}

/// The kernel's view of recently used files.
pub(crate) struct PageCacheTracker(Mutex<LruCache<InodeId, CachedFile>>);

impl PageCacheTracker {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(LruCache::sparse(FILES_MAX)))
    }

    /// Removes and returns the data version of the cached pages of a file that is being opened. Its
    /// `FileView` tracks the pages from then on.
    pub(crate) fn take_version(&self, ino: InodeId) -> Option<u64> {
        self.0.lock().get_mut(&ino)?.data_version.take()
    }

    /// Returns the bounds of the size that the kernel has for a file that is being opened.
    pub(crate) fn size_bounds(&self, ino: InodeId) -> SizeBounds {
        let files = self.0.lock();
        let known = files.peek(&ino).and_then(|file| file.size);
        known.unwrap_or(SizeBounds::UNKNOWN)
    }

    /// Records the data version of the cached pages of a file that is no longer open, and the
    /// bounds of its size.
    pub(crate) fn record_close(&self, ino: InodeId, data_version: Option<u64>, size: SizeBounds) {
        let mut files = self.0.lock();
        let file = files.get_or_insert_mut(ino, CachedFile::default);
        file.data_version = data_version;
        file.size = Some(size);
    }

    /// Records the attributes that the kernel is given, and returns the previous ones.
    pub(crate) fn replace_attr(&self, attr: &Attr) -> Option<KernelAttr> {
        let mut files = self.0.lock();
        let file = files.get_or_insert_mut(attr.ino, CachedFile::default);
        let size = file.size.get_or_insert(SizeBounds::exactly(attr.size));
        size.include(attr.size);
        file.attr.replace(KernelAttr {
            size: attr.size,
            generation: attr.generation,
        })
    }
}
