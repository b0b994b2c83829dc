//! Keeps two mounts that claim a file by the same rename from both succeeding.
//!
//! The kernel looks up the source and then the target. If another mount moves the file in between, both
//! names lead to one inode, and the kernel reports success without a request. The second lookup
//! therefore fails with ESTALE, which makes the kernel resolve both paths again.
//!
//! A source that the kernel has cached needs no detection: its recall waits for the directory's lock,
//! which the rename holds. The threads of other PID namespaces all have the id 0, and count as one.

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
    /// The inode that each thread has found last, with the hash of its name.
    last_found: Mutex<LruCache<u32, (InodeId, u64)>>,
}

impl RenameRaceDetector {
    pub(super) fn new() -> Self {
        Self {
            hasher: RandomState::new(),
            last_found: Mutex::new(LruCache::sparse(THREADS_MAX)),
        }
    }

    /// Records the result of a lookup by `thread`. Returns whether its previous one has found the same
    /// inode under a name that it no longer has. The repeated lookup then succeeds.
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

    /// Records that `thread` has moved a file itself, so that finding it elsewhere is no race.
    pub(super) fn forget(&self, thread: u32) {
        self.last_found.lock().pop(&thread);
    }
}
