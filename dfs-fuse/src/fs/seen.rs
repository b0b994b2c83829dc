//! Caches attributes from listings until the kernel asks for them.
//!
//! Programs that walk a tree (`find`, `du`, `rm -r`, `rsync`) first read a whole directory and then look up each name,
//! in another order. The kernel requests attributes together with a listing only for programs that alternate between
//! the two, so each name would take a call to the cluster. Under a lease ([`super::coherence`]) listings are therefore
//! always fetched with attributes, and the next lookup of each name is answered from here, once. This is as reliable as
//! the kernel's own cache: changed names are dropped, and the attributes of changed inodes are not used.
//!
//! Files with several names are not cached: if one of the names is removed, the cluster does not report which inode it
//! belonged to.

use std::num::NonZeroUsize;

use dfs_client::DirEntry;
use dfs_common::{Attr, FileKind, InodeId};
use lru::LruCache;

use super::{Found, Fs, backend::Backend, coherence::Mark};

/// Number of cached entries, each of 200 to 400 bytes. Listings are fetched with attributes up to this entry.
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

    /// Caches entries of `dir` that were requested at `mark` and passed to the kernel without attributes.
    pub(super) fn see(&self, dir: InodeId, entries: &[DirEntry], mark: Mark) {
        let mut seen = self.seen.lock();
        // Checked under the lock: a changed name is dropped either from this page or from the cache.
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

    /// Drops a changed name. To be called after the change of its directory was noted.
    pub(crate) fn unsee(&self, parent: InodeId, name: &[u8]) {
        self.seen.lock().0.pop(&(parent, name.to_vec()));
    }
}
