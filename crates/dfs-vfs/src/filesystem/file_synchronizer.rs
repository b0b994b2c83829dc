//! [`FileSynchronizer`] implements the calls at which a mount publishes its changes and picks up
//! those of other mounts: close and fsync. [`FileLocker`] releases the locks that end at a close.
//!
//! A method that implements a system call is documented on `FileSystem`, under the same name.

use std::{sync::Arc, time::Duration};

use dfs_types::InodeId;
use futures::{FutureExt as _, StreamExt as _, stream};

use super::file_locker::FileLocker;
use crate::{
    context::MountContext,
    error::Error,
    file::{
        descriptor::{Access, Origin, Syscall},
        file_state::{FileEvent, FileState},
        inode_table::OpenInodes,
        open_files::{FileHandle, OpenFiles},
        open_inode::OpenInode,
        refresh,
    },
    types::Caller,
};

/// Maximum number of concurrent commits when all files are committed.
const COMMITS_MAX: usize = 16;

/// How long the close of a [bystander](FileHandle::is_bystander) waits for the commit.
const BYSTANDER_WAIT: Duration = Duration::from_secs(5);

pub(super) struct FileSynchronizer {
    mount: Arc<MountContext>,
    inodes: Arc<OpenInodes>,
    files: Arc<OpenFiles>,
    locker: Arc<FileLocker>,
}

impl FileSynchronizer {
    pub(super) fn new(
        mount: Arc<MountContext>,
        inodes: Arc<OpenInodes>,
        files: Arc<OpenFiles>,
        locker: Arc<FileLocker>,
    ) -> Self {
        Self {
            mount,
            inodes,
            files,
            locker,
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
        open.inode().kernel_file().record_new_call();
        let mut outcome = Ok(());
        if open.access() != Access::Read {
            let event = FileEvent::Close(open.closer(caller.pid));
            if open.is_bystander(caller.pid) {
                // As on NFS, a child that is started to use the file on another host finds the data
                // there. But an outage must neither hold up nor fail every command of a script.
                let inode = Arc::clone(open.inode());
                let commit = async move { inode.commit_or_log(event, Some(handle)).await };
                open.inode().try_commit(BYSTANDER_WAIT, commit).await;
            } else {
                outcome = self
                    .commit_and_report(handle, &open, event, Syscall::Close)
                    .await;
            }
        }
        let unlocked = self.locker.flush(handle, open.inode(), lock_owner, caller);
        outcome.and(unlocked.await)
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

    /// Commits the write-behind log and all files but the hidden ones.
    pub(super) async fn commit_visible(&self) -> Result<(), Error> {
        self.mount.client().drain_log().await?;
        commit_files(self.inodes.dirty()).await
    }

    pub(super) async fn syncfs(&self) -> Result<(), Error> {
        self.commit_visible().await?;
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
        self.commit_visible().await?;
        self.mount.client().wait_for_salvage().await?;
        self.inodes.deferred().peek_error()
    }

    pub(super) async fn release(&self, handle: u64) {
        if let Some(open) = self.files.remove(handle) {
            open.confirm_pages();
            self.close_handle(handle, &open).await;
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
        let releasing = self.locker.begin_release(handle, inode.ino());
        let mut outcome = Ok(());
        if inode.remove_handle(handle) {
            outcome = inode.commit_or_log(FileEvent::Release, None).await;
        }
        if let Some(releasing) = releasing {
            let released = self.locker.release(releasing, handle, inode);
            outcome = outcome.and(released.boxed().await);
        }
        if let Err(error) = outcome {
            tracing::warn!(ino = inode.ino().0, %error, "cannot commit a file at its last close");
        }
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
