//! Keeps two mounts that claim a file by the same rename from both succeeding.
//!
//! For rename(2), the kernel looks up the source and then the target. If another mount makes the
//! same rename between those lookups, both names lead to one inode, and the kernel reports success
//! without sending a rename request. Both programs would then believe that they have claimed the
//! file.
//!
//! So when two consecutive lookups of a thread find one inode under different names, the second
//! lookup fails with ESTALE. The kernel then resolves both paths again, and finds that the source
//! is gone.
//!
//! If the kernel has cached the dentry of the source, there is no race. The other mount's rename
//! must recall that dentry, and the recall waits for the directory lock, which the local rename
//! holds.
//!
//! All threads of other PID namespaces have the id 0, and are treated as one thread.

use std::{
    hash::{BuildHasher, RandomState},
    num::NonZeroUsize,
};

use dfs_types::{Attr, FileKind, InodeId};
use lru::LruCache;
use parking_lot::Mutex;

/// Number of threads whose last lookup is remembered.
const THREADS_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

pub(super) struct RenameRaceDetector {
    hasher: RandomState,
    /// For each thread, the inode that its last lookup has found, and a hash of the directory and
    /// name.
    last_found: Mutex<LruCache<u32, (InodeId, u64)>>,
}

impl RenameRaceDetector {
    pub(super) fn new() -> Self {
        Self {
            hasher: RandomState::new(),
            last_found: Mutex::new(LruCache::sparse(THREADS_MAX)),
        }
    }

    /// Records the result of a lookup by `thread`. Returns whether the previous lookup of that
    /// thread has found the same inode under another name. Files with several links are ignored,
    /// because they can have both names. Since the new name is recorded, repeating the lookup
    /// returns false.
    pub(super) fn has_moved(
        &self,
        thread: u32,
        name: (InodeId, &[u8]),
        found: Option<&Attr>,
    ) -> bool {
        let mut last_found = self.last_found.lock();
        let Some(attr) = found.filter(|attr| attr.nlink == 1 || attr.kind == FileKind::Directory)
        else {
            last_found.pop(&thread);
            return false;
        };
        let hash = self.hasher.hash_one(name);
        let previous = last_found.put(thread, (attr.ino, hash));
        previous.is_some_and(|(ino, previous)| ino == attr.ino && previous != hash)
    }

    /// Forgets the last lookup of `thread`, so that finding the same inode under another name does
    /// not count as a race.
    pub(super) fn forget(&self, thread: u32) {
        self.last_found.lock().pop(&thread);
    }
}
