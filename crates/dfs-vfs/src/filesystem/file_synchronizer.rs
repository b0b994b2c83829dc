//! [`FileSynchronizer`] implements the calls at which a mount publishes its changes and picks up
//! those of other mounts: close, fsync, lock and unlock.
//!
//! File locks belong here because they are tied to commits. A file is committed before a lock on it
//! is released, and refreshed after a lock is acquired, so that each holder sees what the previous
//! holder has written.
//!
//! A method that implements a system call is documented on `FileSystem`, under the same name.

use std::sync::{Arc, atomic::AtomicBool};

use dfs_client::LockRequest;
use dfs_types::{
    InodeId,
    lock::{Lock, LockClass, LockMode},
};
use futures::{FutureExt as _, StreamExt as _, stream};

use crate::{
    context::MountContext,
    error::Error,
    file::{
        descriptor::{Access, Origin, Syscall},
        file_state::{FileEvent, FileState},
        locks::{self, LockTable, LockWait},
        open_files::{FileHandle, OpenFiles},
        inode_table::OpenInodes,
        open_inode::OpenInode,
        refresh,
    },
    takeover::{CheckpointEntry, CheckpointLog},
    types::{Caller, LockOwnerKey},
};

/// Maximum number of concurrent commits when all files are committed.
const COMMITS_MAX: usize = 16;

pub(super) struct FileSynchronizer {
    mount: Arc<MountContext>,
    inodes: Arc<OpenInodes>,
    files: Arc<OpenFiles>,
    locks: LockTable,
}

impl FileSynchronizer {
    pub(super) fn new(
        mount: Arc<MountContext>,
        inodes: Arc<OpenInodes>,
        files: Arc<OpenFiles>,
        log: CheckpointLog,
    ) -> Self {
        Self {
            locks: LockTable::new(mount.client().locks().clone(), log),
            mount,
            inodes,
            files,
        }
    }

    /// Applies `event` for a call through `handle`, and reports the handle's sticky error, which it
    /// has if the file has lost dirty data while the handle was open.
    async fn commit_and_report(
        &self,
        handle: u64,
        open: &FileHandle,
        event: FileEvent,
        call: Syscall,
    ) -> Result<(), Error> {
        let inode = open.inode();
        inode.check_failure();
        let outcome = match event {
            _ if inode.is_broken(handle) => Ok(()),
            FileEvent::Close(_) => inode.commit_or_log(event, Some(handle)).await,
            _ => inode.commit(event, Some(handle)).await,
        };
        inode.report(handle, call).and(outcome)?;
        // Also fail if the write-behind log, the client's queue of changes whose system calls have
        // already returned, has lost changes. The creation of this file's directory may be among
        // them. A program such as `mv` would remove its source once close(2) succeeds, and the only
        // copy would be gone.
        Ok(self.mount.client().check_log()?)
    }

    pub(super) async fn flush(
        &self,
        handle: u64,
        lock_owner: u64,
        caller: Caller,
    ) -> Result<(), Error> {
        let open = self.files.resolve(handle)?;
        let ino = open.inode().ino();
        open.inode().kernel_file().record_new_call();
        let mut outcome = Ok(());
        if open.access() != Access::Read {
            let event = FileEvent::Close(open.closer(caller.pid));
            outcome = self
                .commit_and_report(handle, &open, event, Syscall::Close)
                .await;
        }
        if self.locks.has_owner((ino, LockClass::Record, lock_owner)) {
            let committed = self
                .commit_for_unlock(handle, &open, FileEvent::SyncVisible)
                .await;
            self.locks
                .unlock(ino, locks::whole_file(LockClass::Record, lock_owner))
                .boxed()
                .await;
            outcome = outcome.and(committed);
        }
        outcome
    }

    pub(super) async fn fsync(&self, handle: u64) -> Result<(), Error> {
        let open = self.files.resolve(handle)?;
        let inode = open.inode();
        self.mount.client().drain_log().await?;
        let is_refreshed_by_commit = inode.has_unsent_changes();
        let outcome = self
            .commit_and_report(handle, &open, FileEvent::Sync, Syscall::Fsync)
            .await;
        outcome.and(self.inodes.deferred().take_error())?;
        if !is_refreshed_by_commit {
            refresh::ensure_current(inode).await?;
        }
        inode.kernel_file().update(inode.file().await?).await;
        Ok(())
    }

    pub(super) async fn fsyncdir(&self, dir: InodeId) -> Result<(), Error> {
        self.mount.client().drain_log().await?;
        let is_root = dir == self.mount.options().root;
        if is_root {
            let mut closed = self.inodes.dirty();
            closed.retain(|inode| !inode.has_writer());
            commit_files(closed).await?;
            self.mount.client().wait_for_salvage().await?;
        }
        let stalled = self.inodes.deferred().take_error();
        if is_root {
            self.mount.client().acknowledge_log_failure()?;
        } else {
            self.mount.client().check_log()?;
        }
        stalled
    }

    pub(super) async fn syncfs(&self) -> Result<(), Error> {
        self.mount.client().drain_log().await?;
        commit_files(self.inodes.dirty()).await?;
        // The kernel also sends this request for sync(2), which ignores errors. So a loss is
        // reported, but stays unacknowledged until an fsync(2).
        self.inodes.deferred().peek_error()?;
        Ok(self.mount.client().check_log()?)
    }

    pub(super) async fn commit_all(&self) -> Result<(), Error> {
        for inode in self.inodes.dirty() {
            match inode.state() {
                FileState::Unnamed => return Err(Error::UnlinkedFileOpen(inode.ino())),
                state if state.is_hidden() => return Err(Error::HiddenFileOpen(inode.ino())),
                _ => {}
            }
        }
        self.mount.client().drain_log().await?;
        commit_files(self.inodes.dirty()).await?;
        self.mount.client().wait_for_salvage().await?;
        self.inodes.deferred().peek_error()
    }

    pub(super) async fn release(&self, handle: u64) {
        match self.files.remove(handle) {
            Some(open) => {
                open.confirm_pages();
                self.close_handle(handle, &open).await;
            }
            // The process that served the mount before a takeover may have died between closing the
            // handle and releasing its locks.
            None => self.locks.release_handle(handle).boxed().await,
        }
    }

    pub(super) async fn release_orphan_handle(&self, handle: u64) {
        let Some(open) = self.files.remove(handle) else {
            return;
        };
        let inode = open.inode();
        let is_unused = inode.state() == FileState::Hidden && inode.handle_count() == 1;
        if open.origin() == Origin::Emptied && is_unused {
            inode.discard();
        }
        // The kernel has not applied the truncation to its own pages and size.
        if open.origin() == Origin::Emptied {
            inode.kernel_file().forget_size();
        }
        self.close_handle(handle, &open).await;
    }

    async fn close_handle(&self, handle: u64, open: &FileHandle) {
        let inode = open.inode();
        let _closing = self.locks.begin_close(handle, inode.ino());
        let mut outcome = Ok(());
        if inode.remove_handle(handle) {
            outcome = inode
                .commit_or_log(FileEvent::Release, None)
                .await;
        }
        if self.locks.has_handle(handle) {
            let drained = self.mount.client().drain_log().await.map_err(Error::from);
            let committed = inode
                .commit(FileEvent::SyncVisible, None)
                .await;
            outcome = outcome.and(drained).and(committed);
            self.locks.release_handle(handle).boxed().await;
        }
        if let Err(error) = outcome {
            tracing::warn!(ino = inode.ino().0, %error, "cannot commit a file at its last close");
        }
    }

    pub(super) async fn lock(
        &self,
        handle: u64,
        ino: InodeId,
        request: LockRequest,
        wait: LockWait,
        cancelled: &AtomicBool,
    ) -> Result<(), Error> {
        // Directories are locked by the kernel, so every handle here is a file's.
        let open = self.files.resolve(handle)?;
        open.inode().check_failure();
        open.inode().report(handle, Syscall::Lock)?;
        // Commit a new file before locking it. Until its first commit, the file's name is only
        // reserved at the leader. A lock survives a crash of this process, but that reservation
        // does not. Another mount could then create the name again and lock a different inode.
        if open.access() != Access::Read && open.inode().is_new() {
            open.inode()
                .commit(FileEvent::Sync, Some(handle))
                .await?;
        }
        let client = self.mount.client();
        if request.kind == LockMode::Shared && client.locks().has_exclusive_lock(ino, request) {
            self.commit_for_unlock(handle, &open, unlock_event(&open))
                .await?;
        }
        let grant = self
            .locks
            .lock(handle, ino, request, wait, cancelled)
            .boxed()
            .await?;
        // If the refresh fails, the lock is kept until unlock or close. Undoing it could release a
        // part of the range that the owner held before this call.
        let inode = open.inode();
        if inode.state() == FileState::Unnamed {
            return Ok(());
        }
        refresh::revalidate(inode, grant.attr).await?;
        inode.kernel_file().update(inode.file().await?).await;
        Ok(())
    }

    pub(super) async fn test_lock(
        &self,
        ino: InodeId,
        request: LockRequest,
    ) -> Result<Option<Lock>, Error> {
        self.locks.test(ino, request).boxed().await
    }

    pub(super) async fn unlock(
        &self,
        handle: u64,
        ino: InodeId,
        request: LockRequest,
    ) -> Result<(), Error> {
        let outcome = match self.files.resolve(handle) {
            Ok(open) => {
                self.commit_for_unlock(handle, &open, unlock_event(&open))
                    .await
            }
            Err(error) => Err(error),
        };
        self.locks.unlock(ino, request).boxed().await;
        outcome
    }

    /// Commits what the next holder of a lock must see. Sticky errors are left for fsync(2) and
    /// close(2), because few applications check the result of an unlock.
    async fn commit_for_unlock(
        &self,
        handle: u64,
        open: &FileHandle,
        event: FileEvent,
    ) -> Result<(), Error> {
        self.mount.client().drain_log().await?;
        open.inode()
            .commit(event, Some(handle))
            .await
    }

    /// See [`LockTable::inherit`].
    pub(super) fn inherit_lock(&self, handle: u64, owner: LockOwnerKey, entry: CheckpointEntry) {
        self.locks.inherit(handle, owner, entry);
    }
}

/// Commits each of `inodes` that is not hidden, and returns the first error.
async fn commit_files(inodes: Vec<Arc<OpenInode>>) -> Result<(), Error> {
    let mut commits = Vec::new();
    for inode in inodes {
        commits.push(async move { inode.commit(FileEvent::SyncVisible, None).await });
    }
    let outcomes: Vec<_> = stream::iter(commits).buffered(COMMITS_MAX).collect().await;
    outcomes.into_iter().collect()
}

/// The event for an unlock through `open`. An unlock by a reader must not commit a private file,
/// which a writer has created or truncated and other mounts do not see yet.
fn unlock_event(open: &FileHandle) -> FileEvent {
    match open.access() {
        Access::Read => FileEvent::SyncVisible,
        Access::Write | Access::Append => FileEvent::Sync,
    }
}
