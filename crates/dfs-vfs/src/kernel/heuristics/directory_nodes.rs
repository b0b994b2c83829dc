//! Keeps a directory reachable after another mount has moved it.
//!
//! The kernel has at most one dentry for a directory. When a lookup finds the directory in a new
//! parent, the kernel moves that dentry, for which it tries to take the mount's rename lock and the
//! lock of the old parent. If either is held, the lookup fails with ESTALE. The kernel repeats the
//! system call once, and that can fail in the same way.
//!
//! A repeated lookup is therefore answered with an *alias*: a second node id for the directory,
//! which the kernel takes for a new inode and gives a new dentry. The first lookup still gets the
//! real id. Moving the real dentry is better when it works, because the mounts below the directory
//! and the working directories of processes move with it.
//!
//! The kernel does not report that a move has failed. A lookup counts as repeated if the same
//! thread has just made the same lookup, and has sent no request for the directory since. The reply
//! to the first lookup has an attribute timeout of zero, so after a successful move nearly every
//! use of the directory causes such a request.
//!
//! The kernel may cache neither the attributes of an alias nor the dentries in it, so recalls need
//! to invalidate only real node ids. The subdirectories of an alias are aliases too, because their
//! real dentries are still below the real dentry in the old parent.

use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    num::NonZeroUsize,
    time::{Duration, Instant},
};

use dfs_types::InodeId;
use lru::LruCache;

use crate::kernel::numbering::InodeNumbering;

/// Number of directories whose position is remembered. A directory that has been evicted gets no
/// alias, even if the kernel fails to move its dentry.
const DIRECTORIES_MAX: NonZeroUsize = NonZeroUsize::new(1 << 17).expect("not zero");
/// Number of threads for which an attempted move is remembered.
const THREADS_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");
/// Maximum time between a lookup and its repetition by the kernel.
const RETRY_WINDOW: Duration = Duration::from_secs(1);
/// Limits the search for a cycle. A path of `PATH_MAX` bytes has no more components.
const DEPTH_MAX: usize = 2048;

/// The node id under which a lookup presents a directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DirectoryNode {
    /// The real node id. The kernel is not known to have the dentry anywhere else.
    Real,
    /// The real node id. The kernel has to move the dentry from another parent.
    Moving,
    /// See [`alias`].
    Alias,
}

#[derive(Clone, Copy)]
struct Position {
    /// The directory in which the kernel has the real dentry.
    parent: InodeId,
    /// The directory in which the kernel has an alias. Lookups there keep getting the alias. A
    /// reply with the real id would remove the alias from the kernel's tree, and getcwd(3) would
    /// fail for a process that works inside it.
    alias_parent: Option<InodeId>,
}

#[derive(Clone, Copy)]
struct AttemptedMove {
    dir: InodeId,
    parent: InodeId,
    at: Instant,
}

/// Where the kernel has the dentries of directories.
pub(super) struct DirectoryPositions {
    positions: LruCache<InodeId, Position>,
    /// For each thread, the last move that the kernel has attempted, until it is known to have
    /// succeeded.
    attempts: LruCache<u32, AttemptedMove>,
}

impl DirectoryPositions {
    pub(super) fn new() -> Self {
        Self {
            positions: LruCache::sparse(DIRECTORIES_MAX),
            attempts: LruCache::sparse(THREADS_MAX),
        }
    }

    /// Whether the kernel has the real dentry of `dir` in a directory other than `parent`, or has
    /// an alias of `dir` in `parent`.
    pub(super) fn is_elsewhere(&self, dir: InodeId, parent: InodeId) -> bool {
        self.positions.peek(&dir).is_some_and(|position| {
            position.parent != parent || position.alias_parent == Some(parent)
        })
    }

    /// Records that the kernel has the dentry of `dir` in `parent`.
    pub(super) fn record(&mut self, dir: InodeId, parent: InodeId) {
        let position = Position {
            parent,
            alias_parent: None,
        };
        self.positions.put(dir, position);
    }

    /// Records that this mount has renamed `dir`. If the rename went through an alias, the kernel
    /// has moved only the alias, and the position of the real dentry is unchanged.
    pub(super) fn record_rename(&mut self, dir: InodeId, from: InodeId, to: InodeId) {
        if !self.is_elsewhere(dir, from) {
            self.record(dir, to);
        }
    }

    /// Decides the reply to a lookup by `thread` that has found `dir` in `parent`. `may_alias` is
    /// asked before an alias is created.
    pub(super) fn resolve(
        &mut self,
        thread: u32,
        (dir, parent): (InodeId, InodeId),
        now: Instant,
        may_alias: impl FnOnce() -> bool,
    ) -> DirectoryNode {
        if !self.is_elsewhere(dir, parent) {
            self.record(dir, parent);
            return DirectoryNode::Real;
        }
        let is_repeated = self.attempts.pop(&thread).is_some_and(|attempt| {
            (attempt.dir, attempt.parent) == (dir, parent) && now - attempt.at < RETRY_WINDOW
        });
        // The kernel refuses to move a dentry below itself, with ELOOP and without a retry.
        let cannot_move = is_repeated || self.is_below(parent, dir);
        if let Some(position) = self.positions.get_mut(&dir)
            && (position.alias_parent == Some(parent) || cannot_move && may_alias())
        {
            position.alias_parent = Some(parent);
            return DirectoryNode::Alias;
        }
        let at = now;
        self.attempts.put(thread, AttemptedMove { dir, parent, at });
        DirectoryNode::Moving
    }

    fn is_below(&self, dir: InodeId, ancestor: InodeId) -> bool {
        std::iter::successors(Some(dir), |dir| Some(self.positions.peek(dir)?.parent))
            .take(DEPTH_MAX)
            .any(|dir| dir == ancestor)
    }

    /// Records a request of `thread` for the real node of `ino`. If the thread has attempted to
    /// move the dentry of `ino`, the request proves that the move has succeeded.
    pub(super) fn confirm(&mut self, thread: u32, ino: InodeId) {
        if let Some(&AttemptedMove { dir, parent, .. }) = self.attempts.peek(&thread)
            && dir == ino
        {
            self.attempts.pop(&thread);
            // Keep `alias_parent`: another thread may have been given an alias meanwhile, and may
            // be working in it.
            if let Some(position) = self.positions.peek_mut(&dir) {
                position.parent = parent;
            }
        }
    }

    /// Records that the kernel has dropped the alias `node`. Has no effect if the directory has
    /// since been given an alias in another parent.
    pub(super) fn forget_alias(&mut self, node: u64) {
        let dir = InodeId(node).original();
        if let Some(position) = self.positions.peek_mut(&dir) {
            position
                .alias_parent
                .take_if(|parent| alias(dir, parent.0) == node);
        }
    }
}

/// Returns the node id of the alias of `dir` in the node `parent`. The id depends on the parent, so
/// that the kernel does not have to move the dentry of an alias when the directory moves again.
pub(super) fn alias(dir: InodeId, parent: u64) -> u64 {
    let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(parent);
    InodeNumbering::alias(dir, hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: InodeId = InodeId(2);
    const NEW: InodeId = InodeId(3);
    const DIR: InodeId = InodeId(4);

    fn positions() -> DirectoryPositions {
        let mut positions = DirectoryPositions::new();
        positions.record(DIR, OLD);
        positions
    }

    #[test]
    fn repeated_lookup_gets_an_alias_until_the_kernel_forgets_it() {
        let mut positions = positions();
        let now = Instant::now();
        let mut look_up = |thread| positions.resolve(thread, (DIR, NEW), now, || true);
        assert_eq!(look_up(1), DirectoryNode::Moving);
        assert_eq!(look_up(2), DirectoryNode::Moving);
        assert_eq!(look_up(1), DirectoryNode::Alias);
        assert_eq!(look_up(3), DirectoryNode::Alias);
        positions.forget_alias(alias(DIR, OLD.0));
        let node = positions.resolve(3, (DIR, NEW), now, || true);
        assert_eq!(node, DirectoryNode::Alias);
        positions.forget_alias(alias(DIR, NEW.0));
        let node = positions.resolve(3, (DIR, NEW), now, || true);
        assert_eq!(node, DirectoryNode::Moving);
    }

    #[test]
    fn directory_that_has_moved_keeps_its_real_node() {
        let mut positions = positions();
        let now = Instant::now();
        positions.resolve(1, (DIR, NEW), now, || true);
        positions.confirm(1, DIR);
        let node = positions.resolve(1, (DIR, NEW), now, || true);
        assert_eq!(node, DirectoryNode::Real);
    }

    #[test]
    fn former_ancestor_gets_an_alias_at_once_if_that_is_allowed() {
        for (may_alias, expected) in [(true, DirectoryNode::Alias), (false, DirectoryNode::Moving)]
        {
            let mut positions = positions();
            positions.record(OLD, InodeId::ROOT);
            let node = positions.resolve(1, (OLD, DIR), Instant::now(), || may_alias);
            assert_eq!(node, expected);
        }
    }
}
