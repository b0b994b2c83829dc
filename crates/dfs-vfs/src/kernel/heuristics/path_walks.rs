//! [`PathWalkTracker`] follows the kernel's path resolution, thread by thread.
//!
//! It combines the three heuristics that interpret a series of lookups: `retried_calls`,
//! `rename_race` and `directory_nodes`. They have to cooperate because the kernel retries a system
//! call only once after ESTALE. If one heuristic has used up that retry, a second ESTALE would
//! reach the program.

use std::time::{Duration, Instant};

use dfs_types::{Attr, FileKind, InodeId};
use parking_lot::Mutex;

use super::{
    directory_nodes::{self, DirectoryNode, DirectoryPositions},
    rename_race::RenameRaceDetector,
    retried_calls::{Attempt, RetriedCalls},
};
use crate::{
    error::Error,
    kernel::numbering::InodeNumbering,
    types::{Caller, EntryReply},
};

pub(crate) struct PathWalkTracker {
    numbering: InodeNumbering,
    retried_calls: RetriedCalls,
    rename_races: RenameRaceDetector,
    positions: Mutex<DirectoryPositions>,
}

impl PathWalkTracker {
    pub(crate) fn new(numbering: InodeNumbering) -> Self {
        Self {
            numbering,
            retried_calls: RetriedCalls::new(),
            rename_races: RenameRaceDetector::new(),
            positions: Mutex::new(DirectoryPositions::new()),
        }
    }

    /// Records the result of a lookup by `thread`, which is `None` if the lookup has failed.
    ///
    /// # Errors
    /// ESTALE if the kernel must resolve the path again, because the thread may be in a rename(2)
    /// whose source another mount has just moved to the target.
    pub(crate) fn check_lookup(
        &self,
        thread: u32,
        (parent, name): (InodeId, &[u8]),
        found: Option<&Attr>,
    ) -> Result<(), Error> {
        if self.rename_races.has_moved(thread, (parent, name), found)
            && let Some(attr) = found
            // If the kernel has this directory's dentry in another parent, no ESTALE is returned
            // here. A rename between directories holds the lock that the kernel needs to move the
            // dentry, so the move fails and the kernel retries the rename anyway. Any other system
            // call must keep its only retry in case the move fails.
            && !self.positions.lock().is_elsewhere(attr.ino, parent)
        {
            self.expect_retry(thread, attr.ino);
            return Err(Error::Stale(attr.ino));
        }
        self.retried_calls.record_lookup(thread, found);
        Ok(())
    }

    /// Records that `thread` is moving a file itself, so that finding it under the new name is no
    /// race.
    pub(crate) fn begin_rename(&self, thread: u32) {
        self.rename_races.forget(thread);
    }

    /// Records that this mount has moved the directory `dir` from one parent to another.
    pub(crate) fn record_directory_rename(&self, dir: InodeId, from: InodeId, to: InodeId) {
        self.positions.lock().record_rename(dir, from, to);
    }

    /// Implements `FileSystem::assign_node`.
    pub(crate) fn assign_node(
        &self,
        parent: u64,
        mut entry: EntryReply,
        thread: u32,
        has_submounts: impl FnOnce() -> bool,
    ) -> EntryReply {
        let ino = entry.attr.ino;
        let is_in_alias = InodeNumbering::is_alias(parent);
        if is_in_alias {
            entry.entry_ttl = Duration::ZERO;
        }
        if entry.attr.kind != FileKind::Directory || ino.is_snapshot() {
            return entry;
        }
        let node = if is_in_alias {
            DirectoryNode::Alias
        } else {
            // An alias would hide the mounts below the real dentry, or detach them if that has
            // moved.
            let may_alias = || !has_submounts();
            let found = (ino, self.numbering.inode(parent));
            self.positions
                .lock()
                .resolve(thread, found, Instant::now(), may_alias)
        };
        match node {
            DirectoryNode::Real => entry,
            DirectoryNode::Moving => entry.without_attr_ttl(),
            DirectoryNode::Alias => {
                // The root has the node id 1, whatever its number.
                let parent = if is_in_alias {
                    parent
                } else {
                    self.numbering.inode(parent).0
                };
                entry.attr.ino = InodeId(directory_nodes::alias(ino, parent));
                EntryReply::uncached(entry.attr)
            }
        }
    }

    /// Implements `FileSystem::admit_listed`.
    pub(crate) fn admit_listed(&self, parent: u64, attr: &Attr) -> bool {
        if InodeNumbering::is_alias(parent) {
            return false;
        }
        if attr.kind != FileKind::Directory || attr.ino.is_snapshot() {
            return true;
        }
        let mut positions = self.positions.lock();
        let is_admitted = !positions.is_elsewhere(attr.ino, self.numbering.inode(parent));
        if is_admitted {
            positions.record(attr.ino, self.numbering.inode(parent));
        }
        is_admitted
    }

    /// Implements `FileSystem::record_request`.
    pub(crate) fn record_request(&self, node: u64, thread: u32) {
        self.positions.lock().confirm(thread, InodeId(node));
    }

    /// Implements `FileSystem::forget`.
    pub(crate) fn forget(&self, node: u64) {
        if InodeNumbering::is_alias(node) {
            self.positions.lock().forget_alias(node);
        }
    }

    /// Guesses which attempt at its system call has caused a request of `caller` for `ino`.
    pub(crate) fn begin_attempt(&self, ino: InodeId, caller: Caller) -> Attempt {
        self.retried_calls.begin_attempt(caller.pid, ino)
    }

    /// Records that the system call of `thread` is getting ESTALE for `ino`. The kernel retries
    /// only once, so the retry must not get ESTALE again: neither because its file is unlinked, nor
    /// because an earlier lookup of the thread has found that file under another name.
    pub(crate) fn expect_retry(&self, thread: u32, ino: InodeId) {
        self.retried_calls.expect(thread, ino);
        self.rename_races.forget(thread);
    }
}
