//! The lock around an open file's layers (its committed and uncommitted content), and the means to
//! wait for the layers to change.
//!
//! Reads, writes, uploads and commits all work on this state. A task that makes a change that
//! another task may be waiting for calls [`OpenFileState::notify_changed`] afterwards.

use std::sync::Arc;

use dfs_types::{ChunkRef, ErrorCode, InodeId, layout::FILE_SIZE_MAX};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, futures::Notified};

use super::{ClusterFile, context::FileContext, layers::FileLayers, transaction::UploadGroup};
use crate::{CallingThread, Error, connection::meta_client::MetaClient, data::write::WaitError};

/// The state that all clones of a [`ClusterFile`] and its background tasks share.
pub(super) struct OpenFileState {
    context: Arc<FileContext>,
    ino: InodeId,
    layers: Mutex<FileLayers<ClusterFile>>,
    /// Notified when an upload, a commit or an incomplete append ends, and when changes are
    /// dropped.
    changed: Notify,
}

impl OpenFileState {
    pub(super) fn new(context: Arc<FileContext>, layers: FileLayers<ClusterFile>) -> Self {
        Self {
            context,
            ino: layers.committed_attr().ino,
            layers: Mutex::new(layers),
            changed: Notify::new(),
        }
    }

    pub(super) fn ino(&self) -> InodeId {
        self.ino
    }

    pub(super) fn context(&self) -> &Arc<FileContext> {
        &self.context
    }

    pub(super) fn meta(&self) -> &Arc<MetaClient> {
        self.context.meta()
    }

    /// Locks the layers, even if the file has failed. The guard must not be held across an await.
    pub(super) fn lock(&self) -> MutexGuard<'_, FileLayers<ClusterFile>> {
        self.layers.lock()
    }

    /// Locks the layers, unless the file has failed. This is also where a file learns that the
    /// client has lost a file lock, which makes it fail.
    pub(super) fn lock_checked(&self) -> Result<MutexGuard<'_, FileLayers<ClusterFile>>, Error> {
        let mut layers = self.lock();
        layers.notice_losses(self.meta().sessions().lost_locks());
        if let Err(error) = layers.check() {
            // The check may just have dropped uploads that other tasks are waiting for.
            self.notify_changed();
            return Err(error);
        }
        Ok(layers)
    }

    /// Completes at the next [`Self::notify_changed`]. Call this before looking at the state: a
    /// change between the look and the call would otherwise never wake the caller.
    pub(super) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    pub(super) fn notify_changed(&self) {
        self.changed.notify_waiters();
    }

    /// Records the end of the upload of chunk `index`. An error fails the file.
    pub(super) fn finish_upload(
        &self,
        uploads: &Arc<UploadGroup>,
        index: u32,
        result: Result<ChunkRef, Error>,
    ) {
        self.lock().finish_upload(uploads, index, result);
        self.notify_changed();
    }

    /// Waits until `poll` returns a value or the file fails.
    pub(super) async fn wait_for<T>(
        &self,
        mut poll: impl FnMut(&mut FileLayers<ClusterFile>) -> Option<T>,
    ) -> Result<T, Error> {
        loop {
            let changed = self.changed();
            if let Some(value) = poll(&mut *self.lock_checked()?) {
                return Ok(value);
            }
            changed.await;
        }
    }

    /// See [`ClusterFile::is_commit_advancing`].
    pub(super) fn is_commit_advancing(&self) -> bool {
        let progress = self.lock().last_commit_progress();
        progress.is_some_and(|at| at.elapsed() < self.meta().options().deadline)
            || self.context().writer().is_queue_advancing_for(self.ino())
    }

    /// Runs `work`, which waits for background activity, until the caller's deadline.
    pub(super) async fn within_deadline<T>(
        &self,
        verb: &str,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let writer = self.context().writer();
        let is_advancing = || self.is_commit_advancing();
        // A full cluster ends only the wait for a commit. A write-back of mapped pages that failed
        // here would lose those pages.
        let depends_on = |ino, code| ino == self.ino() && code == ErrorCode::ClusterTooSmall;
        let waited = writer.within_deadline(work, is_advancing, depends_on);
        waited.await.map_err(|error| self.stalled(verb, &error))?
    }

    /// Returns the error of a caller that has stopped waiting to `verb` the file.
    pub(super) fn stalled(&self, verb: &str, error: &WaitError) -> Error {
        error.to_error(self.meta(), format!("{verb} inode {}", self.ino()))
    }

    /// Returns the end of `length` bytes at `offset`, unless it exceeds the maximum file size.
    pub(super) fn checked_end(&self, offset: u64, length: u64) -> Result<u64, Error> {
        let end = offset.checked_add(length);
        end.filter(|end| *end <= FILE_SIZE_MAX)
            .ok_or(Error::FileTooLarge {
                ino: self.ino(),
                limit: FILE_SIZE_MAX,
            })
    }

    /// Rejects a change by a thread that still relies on a lost file lock.
    ///
    /// Call this under [`Self::lock_checked`], and keep the guard until the change is applied. A
    /// lock that is lost after this check then fails the file, because the next check finds the
    /// file dirty. If the guard were released in between, another task could notice the loss while
    /// the file is still clean, and the change would later be committed without the lock.
    pub(super) fn check_caller(&self) -> Result<(), Error> {
        let caller = CallingThread::current();
        self.meta()
            .sessions()
            .lost_locks()
            .check_caller(caller, Some(self.ino()))
    }

    /// Moves a clean file to a session that is known to be alive, because changes that are made in
    /// an expired session must be uploaded twice, and can conflict.
    pub(super) async fn ensure_session(&self) -> Result<(), Error> {
        let is_doubtful = {
            let layers = self.lock();
            let session = layers.session();
            !layers.is_dirty() && (session.is_lost() || session.lease_may_be_expired())
        };
        if is_doubtful {
            let session = Box::pin(self.meta().verified_session()).await?;
            self.lock().set_session(session);
        }
        Ok(())
    }
}
