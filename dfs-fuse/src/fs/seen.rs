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

use super::{Found, Fs, backend::Backend, coherence::Mark};

/// Number of cached entries, each 200 to 400 bytes. Listings are fetched with attributes up to this
/// position.
const SEEN_MAX: NonZeroUsize = NonZeroUsize::new(65_536).expect("not zero");

/// Cached attributes, by directory and name.
pub(crate) struct Seen(LruCache<(InodeId, Vec<u8>), (Attr, Mark)>);

impl Seen {
    pub(crate) fn new() -> Self {
        Self(LruCache::new(SEEN_MAX))
    }
}

impl<B: Backend> Fs<B> {
    /// Whether entry `index` of a listing should be fetched with attributes that the kernel has not requested.
    pub(super) fn wants_seen(&self, index: u64) -> bool {
        index < SEEN_MAX.get() as u64 && self.coherence().is_leased()
    }

    /// Caches entries of `dir` that were requested at `seq` and returned to the kernel without
    /// attributes.
    pub(super) fn see(&self, dir: InodeId, entries: &[DirEntry], mark: Mark) {
        let mut seen = self.seen.lock();
        // Check under the lock, so that a changed name is either skipped here or evicted
        // afterwards.
        if !self.coherence().is_leased() || self.coherence().has_changed(mark, &[dir]) {
            return;
        }
        let is_sure = |attr: &&Attr| {
            attr.kind == FileKind::Directory || attr.nlink == 1 && !self.is_left_behind(attr)
        };
        // A file that is open here may be visible only on this mount.
        for entry in entries
            .iter()
            .filter(|entry| self.inodes.get(entry.ino).is_none())
        {
            if let Some(attr) = entry.attr.as_ref().filter(is_sure) {
                seen.0.put((dir, entry.name.clone()), (attr.clone(), mark));
            }
        }
    }

    /// Removes a name from the cache and returns its attributes, if they are still valid.
    pub(crate) fn seen(&self, parent: InodeId, name: &[u8]) -> Option<Found> {
        let (attr, mark) = self.seen.lock().0.pop(&(parent, name.to_vec()))?;
        let is_open = self.inodes.get(attr.ino).is_some();
        let is_good = !is_open
            && self.coherence().is_leased()
            && !self.coherence().has_changed(mark, &[attr.ino]);
        is_good.then(|| self.found(mark, attr))
    }

    /// Evicts a changed name. Call after recording the change of its directory.
    pub(crate) fn unsee(&self, parent: InodeId, name: &[u8]) {
        self.seen.lock().0.pop(&(parent, name.to_vec()));
    }
}
