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
/// Bytes that can be read from a storage node in the time of one GETATTR, roughly.
const BYTES_PER_GETATTR: u64 = 64 << 10;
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

/// The number of replies whose attributes the kernel is still made to ignore, in order to keep its
/// pages.
///
/// The kernel drops all pages of a file when it learns a new modification time, even if its own
/// write has set that time. stat(2) returns the attributes in an ignored reply all the same. The
/// price is a GETATTR for every read, so the mount stops once those have cost about as much as
/// reading the file again.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct PageRetention(u64);

impl PageRetention {
    /// Returns the retention for a file of `size` bytes that this mount has just written.
    pub(crate) fn after_write(size: u64) -> Self {
        Self(size / BYTES_PER_GETATTR)
    }

    /// Counts one reply, and returns whether the kernel is to ignore it.
    pub(crate) fn take_reply(&mut self) -> bool {
        let remaining = self.0.checked_sub(1);
        self.0 = remaining.unwrap_or(0);
        remaining.is_some()
    }
}

/// The attributes by which the kernel decides on access.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum KernelAccess {
    #[default]
    NeverSent,
    Known {
        mode: u32,
        uid: u32,
        gid: u32,
        nlink: u32,
    },
    /// They have changed, and the kernel may have ignored the reply that said so.
    Uncertain,
}

impl KernelAccess {
    fn of(attr: &Attr) -> Self {
        Self::Known {
            mode: attr.mode,
            uid: attr.uid,
            gid: attr.gid,
            nlink: attr.nlink,
        }
    }
}

/// What the kernel does with the attributes in a reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReplyUse {
    Adopt,
    /// The caller must invalidate the attributes before it replies. See [`PageRetention`].
    Ignore,
}

#[derive(Clone, Copy, Default)]
struct CachedFile {
    /// The data version of the pages; `None` if they may be stale or the file is open.
    data_version: Option<u64>,
    attr: Option<KernelAttr>,
    /// The bounds of the kernel's size. While the file is open, its `FileView` has the current
    /// bounds.
    size: Option<SizeBounds>,
    access: KernelAccess,
    /// While the file is open, its `FileView` has this.
    retention: PageRetention,
}

impl CachedFile {
    fn replace_attr(&mut self, attr: &Attr) -> Option<KernelAttr> {
        let size = self.size.get_or_insert(SizeBounds::exactly(attr.size));
        size.include(attr.size);
        self.attr.replace(KernelAttr {
            size: attr.size,
            generation: attr.generation,
        })
    }

    fn record_reply(&mut self, attr: &Attr) -> bool {
        self.replace_attr(attr);
        let access = KernelAccess::of(attr);
        let is_known = self.access == access;
        self.access = if is_known || self.access == KernelAccess::NeverSent {
            access
        } else {
            KernelAccess::Uncertain
        };
        is_known
    }
}

/// The kernel's view of recently used files.
pub(crate) struct PageCacheTracker(Mutex<LruCache<InodeId, CachedFile>>);

impl PageCacheTracker {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(LruCache::sparse(FILES_MAX)))
    }

    /// Removes and returns the data version and the retention of the cached pages of a file that is
    /// being opened. Its `FileView` tracks the pages from then on.
    pub(crate) fn take_pages(&self, ino: InodeId) -> Option<(u64, PageRetention)> {
        let mut files = self.0.lock();
        let file = files.get_mut(&ino)?;
        Some((file.data_version.take()?, file.retention))
    }

    /// Returns the bounds of the size that the kernel has for a file that is being opened.
    pub(crate) fn size_bounds(&self, ino: InodeId) -> SizeBounds {
        let files = self.0.lock();
        let known = files.peek(&ino).and_then(|file| file.size);
        known.unwrap_or(SizeBounds::UNKNOWN)
    }

    /// Records the data version and the retention of the cached pages of a file that is no longer
    /// open, and the bounds of its size.
    pub(crate) fn record_close(
        &self,
        ino: InodeId,
        data_version: Option<u64>,
        retention: PageRetention,
        size: SizeBounds,
    ) {
        let mut files = self.0.lock();
        let file = files.get_or_insert_mut(ino, CachedFile::default);
        file.data_version = data_version;
        file.retention = retention;
        file.size = Some(size);
    }

    /// Records the attributes that the kernel is given, and returns the previous ones.
    pub(crate) fn replace_attr(&self, attr: &Attr) -> Option<KernelAttr> {
        let mut files = self.0.lock();
        let file = files.get_or_insert_mut(attr.ino, CachedFile::default);
        file.replace_attr(attr)
    }

    /// Records that a reply carries `attr`. Returns whether the kernel certainly has their mode,
    /// owner and link count already.
    pub(crate) fn record_reply(&self, attr: &Attr) -> bool {
        let mut files = self.0.lock();
        let file = files.get_or_insert_mut(attr.ino, CachedFile::default);
        file.record_reply(attr)
    }

    /// Like [`Self::record_reply`], for a file that is not open.
    pub(crate) fn record_reply_of_closed(&self, attr: &Attr) -> ReplyUse {
        let mut files = self.0.lock();
        let file = files.get_or_insert_mut(attr.ino, CachedFile::default);
        let needs_nothing = file.record_reply(attr)
            && file.data_version == Some(attr.data_version)
            && file.size == Some(SizeBounds::exactly(attr.size));
        if needs_nothing && file.retention.take_reply() {
            ReplyUse::Ignore
        } else {
            ReplyUse::Adopt
        }
    }

    /// Records that the kernel gets `attr` in a reply that it never ignores.
    pub(crate) fn confirm_access(&self, attr: &Attr) {
        if let Some(file) = self.0.lock().peek_mut(&attr.ino) {
            file.access = KernelAccess::of(attr);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::placeholder_attr;

    /// Returns a tracker that knows one closed file, which was just written, and its attributes.
    fn written_file() -> (PageCacheTracker, Attr) {
        let attr = Attr {
            size: 2 * BYTES_PER_GETATTR,
            ..placeholder_attr(InodeId(7))
        };
        let pages = PageCacheTracker::new();
        pages.record_reply(&attr);
        pages.record_close(
            attr.ino,
            Some(attr.data_version),
            PageRetention::after_write(attr.size),
            SizeBounds::exactly(attr.size),
        );
        (pages, attr)
    }

    #[test]
    fn retention_is_proportional_to_the_size() {
        let (pages, attr) = written_file();
        for expected in [ReplyUse::Ignore, ReplyUse::Ignore, ReplyUse::Adopt] {
            assert_eq!(pages.record_reply_of_closed(&attr), expected);
        }
    }

    #[test]
    fn kernel_adopts_any_change_but_that_of_the_times() {
        let changes: [fn(&mut Attr); _] = [
            |attr| attr.size += 1,
            |attr| attr.data_version += 1,
            |attr| attr.mode ^= 0o004,
            |attr| attr.uid += 1,
            |attr| attr.gid += 1,
            |attr| attr.nlink += 1,
        ];
        for change in changes {
            let (pages, mut attr) = written_file();
            change(&mut attr);
            // The first reply may have raced with an invalidation.
            for _ in 0..2 {
                assert_eq!(pages.record_reply_of_closed(&attr), ReplyUse::Adopt);
            }
        }
    }

    #[test]
    fn own_chmod_keeps_the_retention() {
        let (pages, mut attr) = written_file();
        attr.mode ^= 0o004;
        assert!(!pages.record_reply(&attr));
        pages.confirm_access(&attr);
        assert_eq!(pages.record_reply_of_closed(&attr), ReplyUse::Ignore);
    }
}
