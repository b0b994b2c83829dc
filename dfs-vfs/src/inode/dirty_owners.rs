//! Tracks which handles own a file's dirty data. With `killed=discard`, data left by a killed
//! process is not committed unless another process has also modified the file.

use std::collections::HashSet;

#[derive(Default)]
pub(super) struct DirtyOwners {
    /// Whether the last flush came from a process that was killed. Its changes must not be
    /// published when the handle is closed.
    was_killed: bool,
    /// Handles that were flushed by a killed process since the last publication. They may be closed
    /// by now.
    killed: HashSet<u64>,
    /// Open handles through which the content was changed since the last publication.
    changed_by: HashSet<u64>,
    /// Handles through which the kernel has written stores back that were made through a memory
    /// mapping, since their last flush. A program may close its descriptor before it stores.
    stored: HashSet<u64>,
    /// Whether such a handle was closed, but not by a killed process.
    has_live_mmap_writer: bool,
}

impl DirtyOwners {
    pub(super) fn was_killed(&self) -> bool {
        self.was_killed
    }

    /// Whether only killed processes have left changes. Those who still have the file open may have
    /// made others.
    pub(super) fn has_only_killed(&self) -> bool {
        self.was_killed && !self.has_live_mmap_writer
    }

    /// Whether only killed processes have left changes, and nobody who still has the file open has
    /// made any.
    pub(super) fn are_all_killed(&self) -> bool {
        self.has_only_killed() && self.changed_by.is_empty()
    }

    pub(super) fn set_changed_by(&mut self, handle: u64) {
        self.changed_by.insert(handle);
    }

    pub(super) fn set_stored_by(&mut self, handle: u64) {
        self.stored.insert(handle);
    }

    /// A process closes the file through `handle`. The kernel has written its earlier stores back
    /// by now.
    pub(super) fn set_flushed(&mut self, handle: u64) {
        self.stored.remove(&handle);
    }

    /// A killed process has closed the file through `handle`, if it had got one. `has_changed`
    /// tells whether the unpublished changes count as its own.
    pub(super) fn set_killed(&mut self, handle: Option<u64>, has_changed: bool) {
        self.was_killed |= has_changed;
        self.killed.extend(handle);
    }

    /// What was changed through `handles` was left by a killed process, although they are still
    /// open.
    pub(super) fn abandon_changes(&mut self, handles: &[u64]) {
        self.changed_by.retain(|handle| !handles.contains(handle));
    }

    /// A handle was closed. `is_changed` tells whether there are unpublished changes.
    pub(super) fn forget_handle(&mut self, handle: u64, is_changed: bool) {
        self.changed_by.remove(&handle);
        let has_stored = self.stored.remove(&handle);
        self.has_live_mmap_writer |= has_stored && is_changed && !self.killed.contains(&handle);
    }

    /// The content is no longer only what a killed process has left.
    pub(super) fn join(&mut self) {
        self.was_killed = false;
    }

    /// The file was emptied by a program that opened it.
    pub(super) fn reset_empty(&mut self) {
        self.was_killed = false;
        self.has_live_mmap_writer = false;
    }
}
