//! Caches attributes from directory listings for the lookups that follow.
//!
//! Tree walkers (`find`, `du`, `rm -r`, `rsync`) read a whole directory and then look up each name
//! in a different order. The kernel uses READDIRPLUS only for applications that interleave the two,
//! so each name would cost an RPC. Under a cache lease, listings are therefore always fetched with
//! attributes, and the next lookup of each name is served from here, once. This is as consistent as
//! the kernel's own cache: changed names are evicted, and attributes of changed inodes are ignored.
//!
//! Files with several links are not cached, because the change feed does not say which inode an
//! unlinked name referred to.

use std::num::NonZeroUsize;

use dfs_client::DirEntry;
use dfs_common::{Attr, FileKind, InodeId};
use lru::LruCache;

use super::{AttrReply, FileSystem, backend::Backend, cache_lease::ChangeSeq};

/// Number of cached entries, each 200 to 400 bytes. Listings are fetched with attributes up to this
/// position.
const ENTRIES_MAX: NonZeroUsize = NonZeroUsize::new(65_536).expect("not zero");

/// Cached attributes, by directory and name.
pub(crate) struct ReaddirCache(LruCache<(InodeId, Vec<u8>), (Attr, ChangeSeq)>);

impl ReaddirCache {
    pub(crate) fn new() -> Self {
        Self(LruCache::new(ENTRIES_MAX))
    }
}

impl<B: Backend> FileSystem<B> {
    /// Whether entry `index` of a listing should be fetched with attributes that the kernel has not requested.
    pub(super) fn should_prefetch_attrs(&self, index: u64) -> bool {
        index < ENTRIES_MAX.get() as u64 && self.cache().is_leased()
    }

    /// Caches entries of `dir` that were requested at `seq` and returned to the kernel without
    /// attributes.
    pub(super) fn cache_entries(&self, dir: InodeId, entries: &[DirEntry], seq: ChangeSeq) {
        let mut cache = self.readdir_cache.lock();
        // Check under the lock, so that a changed name is either skipped here or evicted
        // afterwards.
        if !self.cache().is_leased() || self.cache().has_changed(seq, &[dir]) {
            return;
        }
        let is_cacheable = |attr: &&Attr| {
            attr.kind == FileKind::Directory || attr.nlink == 1 && !self.is_failed_create(attr)
        };
        // A file that is open here may be visible only on this mount.
        for entry in entries
            .iter()
            .filter(|entry| self.inodes.get(entry.ino).is_none())
        {
            if let Some(attr) = entry.attr.as_ref().filter(is_cacheable) {
                cache.0.put((dir, entry.name.clone()), (attr.clone(), seq));
            }
        }
    }

    /// Removes a name from the cache and returns its attributes, if they are still valid.
    pub fn take_cached_entry(&self, parent: InodeId, name: &[u8]) -> Option<AttrReply> {
        let (attr, seq) = self.readdir_cache.lock().0.pop(&(parent, name.to_vec()))?;
        let is_open = self.inodes.get(attr.ino).is_some();
        let is_valid =
            !is_open && self.cache().is_leased() && !self.cache().has_changed(seq, &[attr.ino]);
        is_valid.then(|| self.attr_reply(seq, attr))
    }

    /// Evicts a changed name. Call after recording the change of its directory.
    pub(crate) fn evict_entry(&self, parent: InodeId, name: &[u8]) {
        self.readdir_cache.lock().0.pop(&(parent, name.to_vec()));
    }
}
