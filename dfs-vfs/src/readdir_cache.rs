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

use dfs_common::{Attr, InodeId};
use lru::LruCache;
use parking_lot::Mutex;

use crate::cache_lease::{CacheLease, ChangeSeq, Dentry};

/// Number of cached entries, each 200 to 400 bytes.
const ENTRIES_MAX: NonZeroUsize = NonZeroUsize::new(65_536).expect("not zero");

/// Attributes by directory and name, each with the change sequence number of its listing.
pub(crate) struct ReaddirCache(Mutex<LruCache<Dentry, (Attr, ChangeSeq)>>);

impl ReaddirCache {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(LruCache::new(ENTRIES_MAX)))
    }

    /// Whether entry `index` of a listing can be cached without evicting the earlier ones.
    pub(crate) fn has_room_for(index: u64) -> bool {
        index < ENTRIES_MAX.get() as u64
    }

    /// Caches entries of `dir` that were requested at `seq`, unless `dir` has changed since.
    pub(crate) fn insert<'a>(
        &self,
        lease: &CacheLease,
        dir: InodeId,
        seq: ChangeSeq,
        entries: impl Iterator<Item = (&'a [u8], &'a Attr)>,
    ) {
        let mut cache = self.0.lock();
        // Check under the lock, so that a changed name is either skipped here or evicted
        // afterwards.
        if !lease.use_lease() || lease.has_changed(seq, &[dir]) {
            return;
        }
        for (name, attr) in entries {
            cache.put((dir, name.to_vec()), (attr.clone(), seq));
        }
    }

    /// Removes a name and returns its attributes, if they are still valid.
    pub(crate) fn take(
        &self,
        lease: &CacheLease,
        dir: InodeId,
        name: &[u8],
    ) -> Option<(Attr, ChangeSeq)> {
        let (attr, seq) = self.0.lock().pop(&(dir, name.to_vec()))?;
        (lease.use_lease() && !lease.has_changed(seq, &[attr.ino])).then_some((attr, seq))
    }

    /// Evicts a changed name. Call after recording the change of its directory.
    pub(crate) fn evict(&self, dir: InodeId, name: &[u8]) {
        self.0.lock().pop(&(dir, name.to_vec()));
    }
}
