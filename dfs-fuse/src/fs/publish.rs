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
    Fs, Options,
    backend::{Backend, Outcome, VersionWriter as _},
    caller::{self, Closing},
    error::Error,
    file::Handle,
    inode::{OpenInode, Unpublished},
};

/// Files that are saved at the same time.
const SAVES_MAX: usize = 4;
/// Part of the time for which saving may keep the cluster busy, as its inverse, and the longest pause, in intervals.
const SAVING_SHARE: u32 = 10;
const SAVING_PAUSE_MAX: u32 = 10;

/// Publishes what is appended to open files every `interval`, until `fs` is dropped.
pub(crate) async fn save_regularly<B: Backend>(fs: Weak<Fs<B>>, interval: Duration) {
    let mut pause = interval;
    loop {
        tokio::time::sleep(pause).await;
        let Some(fs) = fs.upgrade() else { return };
        let begun = Instant::now();
        fs.save_appended(interval).await;
        pause = (begun.elapsed() * SAVING_SHARE).clamp(interval, interval * SAVING_PAUSE_MAX);
    }
}

impl<B: Backend> Fs<B> {
    /// To be called when the thread `pid` closes a descriptor.
    pub(crate) async fn flush(&self, number: u64, pid: u32) -> Result<(), Error> {
        let handle = self.file(number)?;
        let Handle::Write { inode, .. } = &*handle else {
            return Ok(());
        };
        self.flush_changes(inode, number, pid).await?;
        // Nobody learns what a process gets that exits. It may be a child that has inherited the log of its parent.
        if inode.misses_append(number) && !matches!(caller::closing(pid), Closing::Explicitly) {
            return Ok(());
        }
        // The next process must not tell of the same loss again.
        inode
            .check_refused(number)
            .inspect_err(|_| handle.record_version())
    }

    async fn flush_changes(
        &self,
        inode: &OpenInode<B>,
        number: u64,
        pid: u32,
    ) -> Result<(), Error> {
        inode.flushed(number);
        // While this waits for the file, a killed process may disappear, and then nobody knows why it has closed the file.
        let early = inode.try_slot().is_none().then(|| caller::closing(pid));
        let Some(unpublished) = self.unpublished(inode).await? else {
            return Ok(());
        };
        match early.unwrap_or_else(|| caller::closing(pid)) {
            Closing::Killed(signal) => {
                let Options {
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
                // What is kept is published by the last close. Nobody would learn an error here, but it would spoil the
                // file for those who still have it open. A lock ends before that, and the next holder must find it.
                if self.lock_owners.lock().has(inode.ino) {
                    self.publish(inode, false).await
                } else {
                    Ok(())
                }
            }
            // Duplicates share a handle. If the file was opened twice, this is not a redirection of a shell.
            Closing::Explicitly
                if unpublished.is_untouched
                    && unpublished.write_handles == 1
                    && self.holds_another(pid, inode.ino) =>
            {
                Ok(())
            }
            // A child process that exits flushes inherited descriptors too, while its parent may continue to write.
            Closing::Explicitly if unpublished.may_end => self.publish(inode, true).await,
            Closing::Explicitly | Closing::AtExit => self.publish(inode, false).await,
        }
    }

    /// Makes everything written to the file durable, through whichever descriptor it was written.
    pub(crate) async fn fsync(&self, number: u64) -> Result<(), Error> {
        let handle = self.file(number)?;
        let inode = handle.inode();
        self.publish_changes(inode).await?;
        let ended = inode.end_reading(number);
        handle.record_version();
        ended
    }

    /// Publishes what was written under a lock before the lock is released. A handle for reading has written nothing. A
    /// refused write is not reported here, but by fsync(2) and close(2): hardly any program checks whether it could unlock.
    pub(crate) async fn publish_locked(&self, number: u64) -> Result<(), Error> {
        match &*self.file(number)? {
            Handle::Write { inode, .. } => self.publish_changes(inode).await,
            _ => Ok(()),
        }
    }

    /// Whether something is still being published after the mount has ended, when nobody will ask for it again.
    pub(crate) fn is_publishing(&self) -> bool {
        self.inodes
            .all()
            .into_iter()
            .filter_map(|ino| self.inodes.get(ino))
            .any(|inode| {
                let left = inode
                    .writer_now()
                    .filter(|writer| writer.failure().is_none());
                left.and_then(|writer| inode.unpublished(&writer))
                    .is_some_and(|left| !left.has_only_killed)
            })
    }

    /// Closes a handle. Its locks must have been released before.
    pub(crate) async fn release(&self, number: u64) {
        let Some(handle) = self.handles.remove(number) else {
            return;
        };
        handle.inode().forget_handle(number);
        match &*handle {
            Handle::Read {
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
            Handle::Lost { inode, .. } => self.inodes.release_read(inode),
            Handle::Write { inode, .. } => self.release_write(inode).await,
        }
    }

    /// Closes a handle that no program has received, because the program was killed or got an error. Nothing written
    /// through it is published.
    pub(crate) async fn unclaimed(&self, handle: u64) {
        if let Ok(Handle::Write { inode, .. }) = self.handles.get(handle).as_deref() {
            inode.set_killed_if_alone(Some(handle));
        }
        // Nothing was locked through it.
        self.release(handle).await;
    }

    /// The unpublished changes, or the error with which the writer has failed.
    async fn unpublished(&self, inode: &OpenInode<B>) -> Result<Option<Unpublished>, Error> {
        match inode.slot().await.as_ref() {
            None => Ok(None),
            Some(writer) => match writer.failure() {
                Some(error) => {
                    // A removed file is not published, which is as it should be.
                    if error.code != ErrorCode::NotFound {
                        self.count_failure(inode);
                    }
                    Err(error.into())
                }
                None => Ok(inode.unpublished(writer)),
            },
        }
    }

    /// Publishes the unpublished changes, if there are any. Fails if the writer has failed.
    async fn publish_changes(&self, inode: &OpenInode<B>) -> Result<(), Error> {
        match self.unpublished(inode).await? {
            Some(_) => self.publish(inode, false).await,
            None => Ok(()),
        }
    }

    pub(super) async fn publish(&self, inode: &OpenInode<B>, end: bool) -> Result<(), Error> {
        if inode.is_left_by_killed() {
            // Others may have published the file since. What the killed process has left must not replace that.
            inode.renew(&self.backend).await?;
        }
        let slot = inode.slot().await;
        let Some(writer) = slot.as_ref() else {
            return Ok(());
        };
        let Some(unpublished) = inode.unpublished(writer) else {
            return Ok(());
        };
        let outcome = match end {
            true => writer.publish_and_finish(unpublished.set).await,
            false => writer.publish(unpublished.set).await,
        };
        self.published(inode, writer, unpublished, outcome)
    }

    /// Publishes what programs have appended with `O_APPEND` to files that they keep open. Otherwise a log that is never
    /// closed or synced would be lost with this machine. Files are due every `interval` or, if they grow slowly, later.
    pub(crate) async fn save_appended(&self, interval: Duration) {
        if self.options.write_once {
            return;
        }
        let save = |ino| async move {
            let Some(inode) = self.inodes.get(ino) else {
                return;
            };
            match self.save(&inode, interval).await {
                // A removed file is not published.
                Err(error) if error.code != ErrorCode::NotFound => {
                    tracing::info!(ino = ino.0, %error, "background commit failed");
                }
                Ok(()) | Err(_) => {}
            }
        };
        stream::iter(self.inodes.all())
            .for_each_concurrent(SAVES_MAX, save)
            .await;
    }

    async fn save(&self, inode: &OpenInode<B>, interval: Duration) -> Outcome<()> {
        let is_wanted = || inode.is_only_appended();
        let is_due = |writer: &Arc<B::Writer>| is_wanted() && inode.is_due(writer, interval);
        if !inode.writer_now().as_ref().is_some_and(is_due) {
            return Ok(());
        }
        // Programs do not wait for this answer.
        let current = self.backend.getattr(inode.ino).await?.file_id;
        // As for any publication, so that nobody replaces the writer or postpones attributes meanwhile.
        let slot = inode.slot().await;
        let Some(writer) = slot.as_ref().filter(|writer| writer.failure().is_none()) else {
            return Ok(());
        };
        let Some(unpublished) = inode.unpublished(writer) else {
            return Ok(());
        };
        if let Some(attr) = writer.save(current, unpublished.set, is_wanted).await? {
            self.note_published(inode, writer, unpublished, attr);
            inode.set_saved();
        }
        Ok(())
    }

    /// Publishes the changes of a file before another process takes over the mount. Unlike fsync(2), it leaves the file as
    /// it is if that is impossible, because this process can continue with it.
    async fn publish_last(&self, inode: &OpenInode<B>) -> Result<(), Error> {
        if self.unpublished(inode).await?.is_none() {
            return Ok(());
        }
        if inode.is_left_by_killed() {
            inode.renew(&self.backend).await?;
        }
        // The cluster answers, but others have published or removed the file, or the metadata node is older. Only a usual
        // publication can deal with that.
        let is_refused = |code| {
            use ErrorCode::{AlreadyExists, InvalidArgument, NotFound, NoWriteLease, VersionConflict};
            matches!(code, AlreadyExists | InvalidArgument | NotFound | NoWriteLease | VersionConflict)
        };
        match self.save_last(inode).await {
            Ok(true) => Ok(()),
            Err(error) if !is_refused(error.code) => Err(error.into()),
            Ok(false) | Err(_) => self.publish(inode, false).await,
        }
    }

    /// Returns whether nothing is left to publish.
    async fn save_last(&self, inode: &OpenInode<B>) -> Outcome<bool> {
        let current = self.backend.getattr(inode.ino).await?.file_id;
        let slot = inode.slot().await;
        let Some(writer) = slot.as_ref() else {
            return Ok(true);
        };
        let Some(unpublished) = inode.unpublished(writer) else {
            return Ok(true);
        };
        let saved = writer.save_last(current, unpublished.set).await?;
        Ok(saved
            .map(|attr| self.note_published(inode, writer, unpublished, attr))
            .is_some())
    }

    /// Publishes all changes before another process takes over the mount.
    pub(crate) async fn publish_all(&self) -> Result<(), Error> {
        for ino in self.inodes.all() {
            let Some(inode) = self.inodes.get(ino) else {
                continue;
            };
            self.publish_last(&inode).await?;
            if inode.is_written_without_name()
                || inode.is_open_for_writing() && self.is_gone(ino).await?
            {
                let why = match inode.is_beaten() {
                    true => {
                        "a process has an empty new file open for writing whose name now \
                         belongs to a file of another mount: stop or restart that process"
                    }
                    false => {
                        "an unlinked file is open for writing, and its data would be lost"
                    }
                };
                return Err(Error::refused(libc::EBUSY, why));
            }
        }
        // A handle that had failed works again if its file was emptied since.
        let writing = |handle: &&Arc<Handle<B>>| matches!(***handle, Handle::Write { .. });
        self.handles
            .all()
            .iter()
            .filter(writing)
            .for_each(|handle| handle.record_version());
        Ok(())
    }

    /// Whether `ino` has no name any more.
    pub(super) async fn is_gone(&self, ino: InodeId) -> Result<bool, Error> {
        match self.backend.getattr(ino).await.map_err(Error::from) {
            Ok(attr) => Ok(attr.nlink == 0),
            Err(error) if error.is_not_found() => Ok(true),
            Err(error) => Err(error),
        }
    }

    fn published(
        &self,
        inode: &OpenInode<B>,
        writer: &B::Writer,
        published: Unpublished,
        outcome: Result<Attr, dfs_client::Error>,
    ) -> Result<(), Error> {
        match outcome.map_err(Error::from) {
            Ok(attr) => {
                self.note_published(inode, writer, published, attr);
                Ok(())
            }
            // The file was removed while it was open. Nobody can see its content any more, as on a local disk. `NoWriteLease`
            // does not say so, but that the cluster has refused this writer.
            Err(Error::Cluster(error)) if error.code == ErrorCode::NotFound => {
                tracing::debug!(ino = inode.ino.0, %error, "skipped the commit of an unlinked file");
                Ok(())
            }
            // Another mount has published a file under the name of this new one, which is empty.
            Err(Error::Cluster(error)) if error.code == ErrorCode::AlreadyExists => {
                inode.set_beaten(true);
                Ok(())
            }
            Err(error) => {
                self.count_failure(inode);
                Err(error)
            }
        }
    }

    fn note_published(
        &self,
        inode: &OpenInode<B>,
        writer: &B::Writer,
        published: Unpublished,
        attr: Attr,
    ) {
        self.publications.done.fetch_add(1, Ordering::Relaxed);
        inode.set_published(published, attr);
        self.settle_name(inode.ino, writer.take_dir());
        // The cluster has set times that the kernel does not know.
        self.coherence.attr_changed_here(inode.ino);
    }

    /// Notes that the name of a new file is published, or gone. Either changes the times of its directory once more, which
    /// are `dir` by now, if that is known.
    fn settle_name(&self, ino: InodeId, dir: Option<Attr>) {
        let parent = self.pending.lock().settle(ino);
        if let Some(parent) = parent {
            self.coherence.dir_changed_here(parent, None, dir);
            self.coherence.forget_attr(parent);
        }
    }

    /// Counts the failure of a writer, which every later call is told again.
    fn count_failure(&self, inode: &OpenInode<B>) {
        if inode.is_first_failure() {
            self.publications.failed.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) async fn release_write(&self, inode: &Arc<OpenInode<B>>) {
        let mut slot = inode.slot_mut().await;
        self.pages.lock().soil(inode.ino);
        if self.inodes.leave(inode)
            && let Some(writer) = slot.clone()
        {
            if inode.has_hidden_changes(&writer) && !self.readers_without_version(inode).is_empty()
            {
                // Readers that were opened before the first publication expect everything that was written.
                match writer.publish(SetAttr::default()).await {
                    Ok(attr) => inode.refresh(&attr, false),
                    Err(error) => {
                        tracing::debug!(ino = inode.ino.0, %error, "cannot commit an unlinked file for its readers")
                    }
                }
            }
            self.settle(inode, &*writer).await;
            inode.uninstall(&mut slot);
            self.settle_name(inode.ino, None);
            self.written.lock().settle(inode.ino);
            // Reads wait for the slot, so none of them opens another version in the meantime.
            self.settle_readers(inode).await;
        }
        drop(slot);
        self.inodes.sweep(inode);
    }

    /// Ends the pending version after the last write handle was closed.
    async fn settle(&self, inode: &OpenInode<B>, writer: &B::Writer) {
        let unpublished = inode.unpublished(writer);
        match unpublished {
            _ if writer.failure().is_some() => self.give_up(writer).await,
            // No unpublished changes, or those of a removed file, which nobody can see.
            None => writer.finish().await,
            Some(left) if left.has_only_killed => self.give_up(writer).await,
            // The kernel writes back memory mappings after the last close.
            Some(left) => {
                if let Err(error) = self.published(
                    inode,
                    writer,
                    left,
                    writer.publish_and_finish(left.set).await,
                ) {
                    tracing::warn!(ino = inode.ino.0, %error, "data written after the last close was lost");
                    self.give_up(writer).await;
                }
            }
        }
    }

    /// Discards all unpublished changes. If the file was never published, its name disappears, but the kernel knows the
    /// name.
    async fn give_up(&self, writer: &B::Writer) {
        writer.abort().await;
        self.doubt();
    }
}
