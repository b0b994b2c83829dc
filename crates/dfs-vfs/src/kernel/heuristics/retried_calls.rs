//! Guesses whether a request belongs to the first attempt at a system call or to the kernel's
//! retry.
//!
//! When a system call on a path fails with ESTALE, the kernel looks the path up again and retries
//! the call once. Requests do not say which attempt they belong to. The mount therefore remembers
//! each thread to which it has returned ESTALE, and takes the next open, setattr, setxattr or
//! removexattr request of that thread for the retry if it names the expected inode.

use std::num::NonZeroUsize;

use dfs_types::{Attr, FileKind, InodeId};
use lru::LruCache;
use parking_lot::Mutex;

/// Number of threads whose system call can be between its first attempt and its retry.
const RETRIED_CALLS_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

/// One of the two attempts that the kernel makes at a system call on a path.
///
/// Another mount can replace a file between the lookup of its name and the request that uses its
/// inode. The first attempt then fails with ESTALE, because the name may have come from the
/// kernel's cache and may have been replaced before the system call began. The retry has looked the
/// name up during the call, so it may act on the replaced file, as it would on a local file system.
/// The kernel makes no third attempt: a second ESTALE would reach the program.
#[derive(Clone, Copy)]
pub(crate) enum Attempt {
    First { thread: u32 },
    Retry,
}

/// The threads whose system call got ESTALE, each with the inode that its retry may use even if
/// that inode is unlinked.
pub(super) struct RetriedCalls(Mutex<LruCache<u32, InodeId>>);

impl RetriedCalls {
    pub(super) fn new() -> Self {
        Self(Mutex::new(LruCache::sparse(RETRIED_CALLS_MAX)))
    }

    /// Records that `thread` is getting ESTALE for `ino`.
    pub(super) fn expect(&self, thread: u32, ino: InodeId) {
        self.0.lock().put(thread, ino);
    }

    /// Records the result of a lookup by `thread`, which is `None` if the lookup has failed.
    ///
    /// The retry resolves the path again, and acts on the file that has the name by then. If a
    /// lookup fails, the request that was expected does not follow.
    pub(super) fn record_lookup(&self, thread: u32, found: Option<&Attr>) {
        let mut calls = self.0.lock();
        match (found, calls.peek_mut(&thread)) {
            (Some(attr), Some(ino)) if attr.kind == FileKind::File => *ino = attr.ino,
            (None, Some(_)) => drop(calls.pop(&thread)),
            _ => {}
        }
    }

    /// Classifies a request of `thread` for `ino`, and ends the wait for that thread's retry.
    pub(super) fn begin_attempt(&self, thread: u32, ino: InodeId) -> Attempt {
        // All threads of other PID namespaces have the id 0, so any of their requests may be a
        // retry.
        if thread == 0 || self.0.lock().pop(&thread) == Some(ino) {
            Attempt::Retry
        } else {
            Attempt::First { thread }
        }
    }
}
