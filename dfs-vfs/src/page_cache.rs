//! Tracks which version of a file the kernel's page cache holds.
//!
//! The kernel has one page cache per inode, but a file can have several open versions, so the cache
//! belongs to one version at a time. Read handles of that version keep it. The first handle of
//! another version invalidates it, unless cached handles are still open, in which case the new
//! handle bypasses the cache.
//!
//! Only the first READ through a new handle proves that the kernel has dropped the old pages. Until
//! then no other handle may keep the cache, because it could see stale pages.

use std::{collections::HashMap, num::NonZeroUsize};

use dfs_common::{FileId, InodeId};
use lru::LruCache;

/// Number of inodes whose cached version is tracked. After an eviction, the next open invalidates
/// the pages.
const OWNERS_MAX: NonZeroUsize = NonZeroUsize::new(65_536).expect("not zero");

/// How a read handle uses the page cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CacheMode {
    /// Use the cache and keep its pages.
    Keep,
    /// Use the cache after the kernel has dropped its pages.
    Fresh,
    /// Bypass the cache.
    Bypass,
}

/// The known state of the kernel's page cache.
#[derive(Debug)]
pub(crate) struct PageCacheTracker {
    /// The version of the open cached handles, and their number.
    open: HashMap<InodeId, (FileId, usize)>,
    /// The version whose pages the kernel may have cached.
    owner: LruCache<InodeId, FileId>,
    /// The version whose size was last reported to the kernel. Replies may be reordered, but the
    /// kernel ignores attributes requested before its current ones.
    reported: LruCache<InodeId, FileId>,
    /// The kernel's size for inodes with cached handles.
    sizes: HashMap<InodeId, u64>,
}

impl PageCacheTracker {
    pub(crate) fn new() -> Self {
        Self {
            open: HashMap::new(),
            owner: LruCache::new(OWNERS_MAX),
            reported: LruCache::new(OWNERS_MAX),
            sizes: HashMap::new(),
        }
    }

    /// Adds a read handle of `version`. Unless the result is [`CacheMode::Bypass`], it must be
    /// removed with [`PageCacheTracker::close`].
    pub(crate) fn open(&mut self, ino: InodeId, version: FileId) -> CacheMode {
        let (current, count) = self.open.entry(ino).or_insert((version, 0));
        if *current != version {
            return CacheMode::Bypass;
        }
        *count += 1;
        if self.owner.get(&ino) == Some(&version) {
            CacheMode::Keep
        } else {
            CacheMode::Fresh
        }
    }

    /// Records a READ through a handle opened with [`CacheMode::Fresh`].
    pub(crate) fn confirm(&mut self, ino: InodeId, version: FileId) {
        if self
            .open
            .get(&ino)
            .is_some_and(|(current, _)| *current == version)
        {
            self.owner.put(ino, version);
        }
    }

    /// Removes a cached handle.
    pub(crate) fn close(&mut self, ino: InodeId, version: FileId) {
        if let Some((current, count)) = self.open.get_mut(&ino)
            && *current == version
        {
            *count -= 1;
            if *count == 0 {
                self.open.remove(&ino);
                self.sizes.remove(&ino);
            }
        }
    }

    /// Records that the cached handles of `old` advance to `new`. The cached pages end where `old`
    /// ends, so they belong to no version until invalidated.
    pub(crate) fn follow(&mut self, ino: InodeId, old: FileId, new: FileId) {
        if let Some((current, _)) = self.open.get_mut(&ino)
            && *current == old
        {
            *current = new;
            self.owner.pop(&ino);
        }
    }

    /// Whether there are cached handles.
    pub(crate) fn has_cached_handles(&self, ino: InodeId) -> bool {
        self.open.contains_key(&ino)
    }

    /// The kernel's size for an inode with cached handles, where its last cached page ends.
    /// Defaults to `size` until [`PageCacheTracker::set_size`] is called.
    pub(crate) fn size(&mut self, ino: InodeId, size: u64) -> Option<u64> {
        self.has_cached_handles(ino)
            .then(|| *self.sizes.entry(ino).or_insert(size))
    }

    /// Records the kernel's new size.
    pub(crate) fn set_size(&mut self, ino: InodeId, size: u64) {
        if self.has_cached_handles(ino) {
            self.sizes.insert(ino, size);
        }
    }

    /// Records that a write handle may put uncommitted data into the cache through a memory
    /// mapping.
    pub(crate) fn mark_stale(&mut self, ino: InodeId) {
        self.owner.pop(&ino);
    }

    /// Records that the size of `version` is reported to the kernel; `None` for a size that matches
    /// no committed version.
    pub(crate) fn record_size_version(&mut self, ino: InodeId, version: Option<FileId>) {
        match version {
            Some(version) => drop(self.reported.put(ino, version)),
            None => drop(self.reported.pop(&ino)),
        }
    }

    /// Whether the size last reported to the kernel is that of `version`.
    pub(crate) fn is_size_current(&self, ino: InodeId, version: FileId) -> bool {
        self.reported.peek(&ino) == Some(&version)
    }

    /// Whether there are cached handles of a version other than `current`. Attributes must not be
    /// cached then, because each handle needs its own size and the kernel keeps only one.
    pub(crate) fn is_mixed(&self, ino: InodeId, current: Option<FileId>) -> bool {
        self.open
            .get(&ino)
            .is_some_and(|(version, _)| Some(*version) != current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INO: InodeId = InodeId(7);
    const ONE: FileId = FileId([1; 16]);
    const TWO: FileId = FileId([2; 16]);

    #[test]
    fn cache_is_kept_only_after_first_read() {
        let mut pages = PageCacheTracker::new();
        assert_eq!(pages.open(INO, ONE), CacheMode::Fresh);
        assert_eq!(
            pages.open(INO, ONE),
            CacheMode::Fresh,
            "the first invalidation may still be in progress"
        );
        pages.confirm(INO, ONE);
        assert_eq!(pages.open(INO, ONE), CacheMode::Keep);
        for _ in 0..3 {
            pages.close(INO, ONE);
        }
        assert_eq!(
            pages.open(INO, ONE),
            CacheMode::Keep,
            "pages outlive handles"
        );
    }

    #[test]
    fn other_version_bypasses_then_invalidates() {
        let mut pages = PageCacheTracker::new();
        pages.open(INO, ONE);
        pages.confirm(INO, ONE);
        assert_eq!(pages.open(INO, TWO), CacheMode::Bypass);
        assert!(pages.is_mixed(INO, Some(TWO)) && !pages.is_mixed(INO, Some(ONE)));
        pages.close(INO, ONE);
        assert_eq!(pages.open(INO, TWO), CacheMode::Fresh);
        pages.confirm(INO, ONE);
        assert_eq!(
            pages.open(INO, TWO),
            CacheMode::Fresh,
            "a late confirmation of the old version does not count"
        );
    }

    #[test]
    fn following_readers_move_cache_to_new_version() {
        let mut pages = PageCacheTracker::new();
        pages.open(INO, ONE);
        pages.confirm(INO, ONE);
        pages.follow(INO, ONE, TWO);
        assert_eq!(
            pages.open(INO, TWO),
            CacheMode::Fresh,
            "what is cached may end with the old version"
        );
        assert_eq!(pages.size(INO, 100), Some(100));
        pages.set_size(INO, 200);
        assert_eq!(pages.size(INO, 100), Some(200));
        pages.close(INO, TWO);
        pages.close(INO, TWO);
        pages.follow(INO, ONE, TWO);
        assert!(!pages.is_mixed(INO, Some(ONE)), "the file is not open");
        pages.set_size(INO, 300);
        assert_eq!(pages.size(INO, 100), None);
    }

    #[test]
    fn last_reported_size_wins() {
        let mut pages = PageCacheTracker::new();
        assert!(!pages.is_size_current(INO, ONE));
        pages.record_size_version(INO, Some(ONE));
        assert!(pages.is_size_current(INO, ONE) && !pages.is_size_current(INO, TWO));
        pages.record_size_version(INO, None);
        assert!(
            !pages.is_size_current(INO, ONE),
            "the size includes uncommitted data"
        );
    }

    #[test]
    fn writer_marks_cache_stale() {
        let mut pages = PageCacheTracker::new();
        pages.open(INO, ONE);
        pages.confirm(INO, ONE);
        pages.mark_stale(INO);
        assert_eq!(pages.open(INO, ONE), CacheMode::Fresh);
    }
}
