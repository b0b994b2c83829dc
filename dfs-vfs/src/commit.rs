//! Commits dirty data on flush, fsync, release and upgrade.
//!
//! `docs/architecture.md` describes the state machine of a write handle. Two optimizations are
//! decided here:
//!
//! - Flushing the only write handle of a new file commits it *and* releases the write lease, which
//!   saves one RPC per small file in a `cp -a`. If a duplicate descriptor writes later, the writer
//!   acquires a new lease.
//! - If a file has only been created or truncated, and the closing process has another descriptor
//!   for it, a shell is closing a duplicate for `> file`. The commit is then deferred to the next
//!   flush or the release.
//!
//! Appended data is also committed in the background, every `--commit-interval`.
//!
//! With `killed=discard`, data written by a killed process is discarded, so that a partial file
//! never replaces a complete one. Data appended with `O_APPEND` is still committed, because log
//! writers are usually ended by a signal.

use std::{
    sync::{Arc, Weak, atomic::Ordering},
    time::{Duration, Instant},
};

use dfs_common::{Attr, ErrorCode, InodeId, SetAttr};
use futures::{StreamExt as _, stream};

use super::{
    FileSystem, MountOptions,
    backend::{Backend, ClientResult, VersionWriter as _},
    error::Error,
    file::FileHandleState,
    inode::{OpenInode, UncommittedChanges},
    procfs::{self, CloseReason},
};

/// Files that are saved at the same time.
const BACKGROUND_COMMITS_MAX: usize = 4;
/// Part of the time for which saving may keep the cluster busy, as its inverse, and the longest
/// pause, in intervals.
const BACKGROUND_TIME_DIVISOR: u32 = 10;
const BACKGROUND_DELAY_MAX: u32 = 10;

/// Commits data appended to open files every `interval`, until `fs` is dropped.
pub async fn run_background_commits<B: Backend>(fs: Weak<FileSystem<B>>, interval: Duration) {
    let mut pause = interval;
    loop {
        tokio::time::sleep(pause).await;
        let Some(fs) = fs.upgrade() else { return };
        let begun = Instant::now();
        fs.commit_appended(interval).await;
        pause = (begun.elapsed() * BACKGROUND_TIME_DIVISOR)
            .clamp(interval, interval * BACKGROUND_DELAY_MAX);
    }
}

impl<B: Backend> FileSystem<B> {
    /// Commits dirty data when the thread `pid` closes a descriptor.
    pub async fn flush(&self, number: u64, pid: u32) -> Result<(), Error> {
        let handle = self.file(number)?;
        let FileHandleState::Write { inode, .. } = &*handle else {
            return Ok(());
        };
        self.flush_changes(inode, number, pid).await?;
        // Nobody learns what a process gets that exits. It may be a child that has inherited the
        // log of its parent.
        if inode.misses_append(number)
            && !matches!(procfs::close_reason(pid), CloseReason::Explicit)
        {
            return Ok(());
        }
        // The next process must not tell of the same loss again.
        inode
            .check_errors(number)
            .inspect_err(|_| handle.checkpoint())
    }

    async fn flush_changes(
        &self,
        inode: &OpenInode<B>,
        number: u64,
        pid: u32,
    ) -> Result<(), Error> {
        inode.flushed(number);
        // While this waits for the file, a killed process may disappear, and then nobody knows why
        // it has closed the file.
        let early = inode
            .try_slot()
            .is_none()
            .then(|| procfs::close_reason(pid));
        let Some(uncommitted) = self.uncommitted(inode).await? else {
            return Ok(());
        };
        match early.unwrap_or_else(|| procfs::close_reason(pid)) {
            CloseReason::Killed(signal) => {
                let MountOptions {
                    keeps_killed,
                    write_once,
                    ..
                } = self.options;
                if !keeps_killed && (write_once || !inode.is_only_appended()) {
                    tracing::info!(
                        ino = inode.ino.0,
                        pid,
                        signal,
                        "the writer was killed; discarding its uncommitted data"
                    );
                    inode.set_killed(Some(number));
                    return Ok(());
                }
                // What is kept is published by the last close. Nobody would learn an error here,
                // but it would spoil the file for those who still have it open. A lock ends before
                // that, and the next holder must find it.
                if self.lock_owners.lock().has(inode.ino) {
                    self.commit(inode, false).await
                } else {
                    Ok(())
                }
            }
            // Duplicates share a handle. If the file was opened twice, this is not a redirection of
            // a shell.
            CloseReason::Explicit
                if uncommitted.is_untouched
                    && uncommitted.write_handles == 1
                    && self.has_other_writable_fd(pid, inode.ino) =>
            {
                Ok(())
            }
            // A child process that exits flushes inherited descriptors too, while its parent may
            // continue to write.
            CloseReason::Explicit if uncommitted.may_end => self.commit(inode, true).await,
            CloseReason::Explicit | CloseReason::AtExit => self.commit(inode, false).await,
        }
    }

    /// Commits all dirty data of the file, whichever handle wrote it.
    pub async fn fsync(&self, number: u64) -> Result<(), Error> {
        let handle = self.file(number)?;
        let inode = handle.inode();
        self.commit_changes(inode).await?;
        let ended = inode.on_sync(number);
        handle.checkpoint();
        ended
    }

    /// Commits dirty data before a lock is released. A rejected write is reported by fsync(2) and
    /// close(2) instead, because few applications check the result of an unlock.
    pub async fn commit_before_unlock(&self, number: u64) -> Result<(), Error> {
        match &*self.file(number)? {
            FileHandleState::Write { inode, .. } => self.commit_changes(inode).await,
            _ => Ok(()),
        }
    }

    /// Whether any open file still has data to commit.
    pub fn is_committing(&self) -> bool {
        self.inodes
            .all()
            .into_iter()
            .filter_map(|ino| self.inodes.get(ino))
            .any(|inode| {
                let left = inode
                    .writer_now()
                    .filter(|writer| writer.failure().is_none());
                left.and_then(|writer| inode.uncommitted(&writer))
                    .is_some_and(|left| !left.has_only_killed)
            })
    }

    /// Closes a handle. Release its locks first, with [`Self::unlock_handle`].
    pub async fn release(&self, number: u64) {
        let Some(handle) = self.handles.remove(number) else {
            return;
        };
        handle.inode().forget_handle(number);
        match &*handle {
            FileHandleState::Read {
                inode,
                version,
                inherited,
                ..
            } => {
                let inherited = inherited
                    .as_ref()
                    .filter(|inherited| inherited.is_cached)
                    .map(|it| it.version);
                let mut pages = self.pages.lock();
                let cached = match version.get() {
                    Some(version) => version.is_cached().then(|| version.id()),
                    None => inherited,
                };
                if let Some(cached) = cached {
                    pages.close(inode.ino, cached);
                }
                drop(pages);
                self.inodes.release_read(inode);
            }
            FileHandleState::Lost { inode, .. } => self.inodes.release_read(inode),
            FileHandleState::Write { inode, .. } => self.release_write(inode).await,
        }
    }

    /// Closes a handle that no process received because its request was cancelled. Nothing is
    /// committed.
    pub async fn release_orphan_handle(&self, handle: u64) {
        if let Ok(FileHandleState::Write { inode, .. }) = self.handles.get(handle).as_deref() {
            inode.set_killed_if_alone(Some(handle));
        }
        // Nothing was locked through it.
        self.release(handle).await;
    }

    /// The unpublished changes, or the error with which the writer has failed.
    async fn uncommitted(&self, inode: &OpenInode<B>) -> Result<Option<UncommittedChanges>, Error> {
        match inode.slot().await.as_ref() {
            None => Ok(None),
            Some(writer) => match writer.failure() {
                Some(error) => {
                    // A removed file is not published, which is as it should be.
                    if error.code() != ErrorCode::NotFound {
                        self.count_failure(inode);
                    }
                    Err(error.into())
                }
                None => Ok(inode.uncommitted(writer)),
            },
        }
    }

    /// Publishes the unpublished changes, if there are any. Fails if the writer has failed.
    async fn commit_changes(&self, inode: &OpenInode<B>) -> Result<(), Error> {
        match self.uncommitted(inode).await? {
            Some(_) => self.commit(inode, false).await,
            None => Ok(()),
        }
    }

    pub(super) async fn commit(&self, inode: &OpenInode<B>, end: bool) -> Result<(), Error> {
        if inode.is_left_by_killed() {
            // Others may have published the file since. What the killed process has left must not
            // replace that.
            inode.renew(&self.backend).await?;
        }
        let slot = inode.slot().await;
        let Some(writer) = slot.as_ref() else {
            return Ok(());
        };
        let Some(uncommitted) = inode.uncommitted(writer) else {
            return Ok(());
        };
        let outcome = match end {
            true => writer.commit_and_finish(uncommitted.set).await,
            false => writer.commit(uncommitted.set).await,
        };
        self.finish_commit(inode, writer, uncommitted, outcome)
    }

    /// Publishes what programs have appended with `O_APPEND` to files that they keep open.
    /// Otherwise a log that is never closed or synced would be lost with this machine. Files are
    /// due every `interval` or, if they grow slowly, later.
    pub(crate) async fn commit_appended(&self, interval: Duration) {
        if self.options.write_once {
            return;
        }
        let background_commit = |ino| async move {
            let Some(inode) = self.inodes.get(ino) else {
                return;
            };
            match self.background_commit(&inode, interval).await {
                // A removed file is not published.
                Err(error) if error.code() != ErrorCode::NotFound => {
                    tracing::info!(ino = ino.0, %error, "background commit failed");
                }
                Ok(()) | Err(_) => {}
            }
        };
        stream::iter(self.inodes.all())
            .for_each_concurrent(BACKGROUND_COMMITS_MAX, background_commit)
            .await;
    }

    async fn background_commit(
        &self,
        inode: &OpenInode<B>,
        interval: Duration,
    ) -> ClientResult<()> {
        let is_wanted = || inode.is_only_appended();
        let is_due = |writer: &Arc<B::Writer>| is_wanted() && inode.is_due(writer, interval);
        if !inode.writer_now().as_ref().is_some_and(is_due) {
            return Ok(());
        }
        // Programs do not wait for this answer.
        let current = self.backend.getattr(inode.ino).await?.file_id;
        // As for any publication, so that nobody replaces the writer or postpones attributes
        // meanwhile.
        let slot = inode.slot().await;
        let Some(writer) = slot.as_ref().filter(|writer| writer.failure().is_none()) else {
            return Ok(());
        };
        let Some(uncommitted) = inode.uncommitted(writer) else {
            return Ok(());
        };
        if let Some(attr) = writer
            .background_commit(current, uncommitted.set, is_wanted)
            .await?
        {
            self.record_commit(inode, writer, uncommitted, attr);
            inode.set_background_committed();
        }
        Ok(())
    }

    /// Publishes the changes of a file before another process takes over the mount. Unlike
    /// fsync(2), it leaves the file as it is if that is impossible, because this process can
    /// continue with it.
    async fn commit_for_takeover(&self, inode: &OpenInode<B>) -> Result<(), Error> {
        if self.uncommitted(inode).await?.is_none() {
            return Ok(());
        }
        if inode.is_left_by_killed() {
            inode.renew(&self.backend).await?;
        }
        // The cluster answers, but others have published or removed the file, or the metadata node
        // is older. Only a usual publication can deal with that.
        let is_rejected = |code| {
            use ErrorCode::{
                AlreadyExists, InvalidArgument, NoWriteLease, NotFound, VersionConflict,
            };
            matches!(
                code,
                AlreadyExists | InvalidArgument | NotFound | NoWriteLease | VersionConflict
            )
        };
        match self.try_commit_for_takeover(inode).await {
            Ok(true) => Ok(()),
            Err(error) if !is_rejected(error.code()) => Err(error.into()),
            Ok(false) | Err(_) => self.commit(inode, false).await,
        }
    }

    /// Returns whether nothing is left to publish.
    async fn try_commit_for_takeover(&self, inode: &OpenInode<B>) -> ClientResult<bool> {
        let current = self.backend.getattr(inode.ino).await?.file_id;
        let slot = inode.slot().await;
        let Some(writer) = slot.as_ref() else {
            return Ok(true);
        };
        let Some(uncommitted) = inode.uncommitted(writer) else {
            return Ok(true);
        };
        let saved = writer
            .commit_before_takeover(current, uncommitted.set)
            .await?;
        Ok(saved
            .map(|attr| self.record_commit(inode, writer, uncommitted, attr))
            .is_some())
    }

    /// Commits all dirty data before an upgrade.
    ///
    /// # Errors
    /// A commit failed, or EBUSY if an unlinked file is open for writing.
    pub async fn commit_all(&self) -> Result<(), Error> {
        for ino in self.inodes.all() {
            let Some(inode) = self.inodes.get(ino) else {
                continue;
            };
            self.commit_for_takeover(&inode).await?;
            if inode.is_unlinked_and_writable()
                || inode.is_open_for_writing() && self.is_unlinked(ino).await?
            {
                return Err(if inode.lost_create_race() {
                    Error::SupersededFileOpen(ino)
                } else {
                    Error::UnlinkedFileOpen(ino)
                });
            }
        }
        // A handle that had failed works again if its file was emptied since.
        let writing =
            |handle: &&Arc<FileHandleState<B>>| matches!(***handle, FileHandleState::Write { .. });
        self.handles
            .all()
            .iter()
            .filter(writing)
            .for_each(|handle| handle.checkpoint());
        Ok(())
    }

    /// Whether `ino` has no name any more.
    pub(super) async fn is_unlinked(&self, ino: InodeId) -> Result<bool, Error> {
        match self.backend.getattr(ino).await.map_err(Error::from) {
            Ok(attr) => Ok(attr.nlink == 0),
            Err(error) if error.is_not_found() => Ok(true),
            Err(error) => Err(error),
        }
    }

    fn finish_commit(
        &self,
        inode: &OpenInode<B>,
        writer: &B::Writer,
        changes: UncommittedChanges,
        outcome: Result<Attr, dfs_client::Error>,
    ) -> Result<(), Error> {
        match outcome.map_err(Error::from) {
            Ok(attr) => {
                self.record_commit(inode, writer, changes, attr);
                Ok(())
            }
            // The file was removed while it was open. Nobody can see its content any more, as on a
            // local disk. `NoWriteLease` does not say so, but that the cluster has refused this
            // writer.
            Err(Error::Cluster(error)) if error.code() == ErrorCode::NotFound => {
                tracing::debug!(ino = inode.ino.0, %error, "skipped the commit of an unlinked file");
                Ok(())
            }
            // Another mount has published a file under the name of this new one, which is empty.
            Err(Error::Cluster(error)) if error.code() == ErrorCode::AlreadyExists => {
                inode.set_lost_create_race(true);
                Ok(())
            }
            Err(error) => {
                self.count_failure(inode);
                Err(error)
            }
        }
    }

    fn record_commit(
        &self,
        inode: &OpenInode<B>,
        writer: &B::Writer,
        changes: UncommittedChanges,
        attr: Attr,
    ) {
        self.commit_stats.succeeded.fetch_add(1, Ordering::Relaxed);
        inode.set_committed(changes, attr);
        self.finalize_name(inode.ino, writer.take_dir());
        // The cluster has set times that the kernel does not know.
        self.cache.record_and_invalidate_attr(inode.ino);
    }

    /// Notes that the name of a new file is published, or gone. Either changes the times of its
    /// directory once more, which are `dir` by now, if that is known.
    fn finalize_name(&self, ino: InodeId, dir: Option<Attr>) {
        let parent = self.uncommitted_names.lock().remove_inode(ino);
        if let Some(parent) = parent {
            self.cache.record_local_dir_change(parent, None, dir);
            self.cache.invalidate_attr(parent);
        }
    }

    /// Counts the failure of a writer, which every later call is told again.
    fn count_failure(&self, inode: &OpenInode<B>) {
        if inode.is_first_failure() {
            self.commit_stats.failed.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) async fn release_write(&self, inode: &Arc<OpenInode<B>>) {
        let mut slot = inode.slot_mut().await;
        self.pages.lock().mark_stale(inode.ino);
        if self.inodes.release_write(inode)
            && let Some(writer) = slot.clone()
        {
            if inode.has_hidden_changes(&writer) && !self.readers_without_version(inode).is_empty()
            {
                // Readers that were opened before the first publication expect everything that was
                // written.
                match writer.commit(SetAttr::default()).await {
                    Ok(attr) => inode.refresh(&attr, false),
                    Err(error) => {
                        tracing::debug!(ino = inode.ino.0, %error, "cannot commit an unlinked file for its readers")
                    }
                }
            }
            self.finalize_writer(inode, &*writer).await;
            inode.uninstall(&mut slot);
            self.finalize_name(inode.ino, None);
            self.created_names.lock().remove_inode(inode.ino);
            // Reads wait for the slot, so none of them opens another version in the meantime.
            self.pin_reader_versions(inode).await;
        }
        drop(slot);
        self.inodes.remove_if_unused(inode);
    }

    /// Ends the pending version after the last write handle was closed.
    async fn finalize_writer(&self, inode: &OpenInode<B>, writer: &B::Writer) {
        let uncommitted = inode.uncommitted(writer);
        match uncommitted {
            _ if writer.failure().is_some() => self.abort_writer(writer).await,
            // No unpublished changes, or those of a removed file, which nobody can see.
            None => writer.finish().await,
            Some(left) if left.has_only_killed => self.abort_writer(writer).await,
            // The kernel writes back memory mappings after the last close.
            Some(left) => {
                if let Err(error) = self.finish_commit(
                    inode,
                    writer,
                    left,
                    writer.commit_and_finish(left.set).await,
                ) {
                    tracing::warn!(ino = inode.ino.0, %error, "data written after the last close was lost");
                    self.abort_writer(writer).await;
                }
            }
        }
    }

    /// Discards all unpublished changes. If the file was never published, its name disappears, but
    /// the kernel knows the name.
    async fn abort_writer(&self, writer: &B::Writer) {
        writer.abort().await;
        self.invalidate_all();
    }
}
