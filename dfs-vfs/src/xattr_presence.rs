//! Remembers which inodes have an ACL or a file capability.
//!
//! The kernel requests these attributes on its own, for permission checks and before `chown`,
//! usually just after it has received the inode's attributes. Those say whether the extended
//! attributes exist, so the request needs no RPC if they do not. Like an ACL in the kernel's cache,
//! an entry is valid until its inode changes.

use std::num::NonZeroUsize;

use dfs_common::{Attr, InodeId, XattrPresence};
use lru::LruCache;
use parking_lot::Mutex;

use crate::cache_lease::{CacheLease, ChangeSeq};

/// Number of cached inodes, each about 70 bytes.
const INODES_MAX: NonZeroUsize = NonZeroUsize::new(65_536).expect("not zero");

#[derive(Clone, Copy)]
struct CachedPresence {
    presence: XattrPresence,
    generation: u64,
    requested_at: ChangeSeq,
}

/// The [`XattrPresence`] of recently used inodes.
pub(crate) struct XattrPresenceCache(Mutex<LruCache<InodeId, CachedPresence>>);

impl XattrPresenceCache {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(LruCache::sparse(INODES_MAX)))
    }

    /// Records attributes that were requested at `seq`, unless newer ones are known.
    pub(crate) fn insert(&self, lease: &CacheLease, seq: ChangeSeq, attr: &Attr) {
        let mut cache = self.0.lock();
        let is_superseded = cache.peek(&attr.ino).is_some_and(|known| {
            known.generation > attr.generation
                && !lease.has_changed(known.requested_at, &[attr.ino])
        });
        if !is_superseded {
            let entry = CachedPresence {
                presence: attr.xattrs,
                generation: attr.generation,
                requested_at: seq,
            };
            cache.put(attr.ino, entry);
        }
    }

    /// Returns the entry of an inode, unless the inode may have changed since.
    pub(crate) fn get(&self, lease: &CacheLease, ino: InodeId) -> Option<XattrPresence> {
        let known = *self.0.lock().get(&ino)?;
        let is_valid = lease.is_active() && !lease.has_changed(known.requested_at, &[ino]);
        is_valid.then_some(known.presence)
    }
}
