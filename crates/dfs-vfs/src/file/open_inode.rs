//! One regular file that is open on this mount. All its handles share one content and one state, so
//! they see each other's writes at once (rule F1 in `docs/semantics.md`).
//!
//! [`OpenInode`] drives the state machine of `file_state`: it admits changes, runs commits, and
//! handles their failure. A *commit* makes the changes durable and visible to other mounts. The
//! *log* is the client's queue of changes that have returned to the application but are not
//! committed yet, with the mount option `write_behind`. Invariants:
//!
//! - The state changes only in [`OpenInode::apply`], which also records the takeover checkpoint. A
//!   file leaves `Clean` before its content changes, so a crash never loses data unnoticed.
//! - A deadline fails only the call that was waiting. The file *fails*, and its dirty data goes to
//!   the trash, only if the client has rejected that data, or if a hidden file is incomplete.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use dfs_client::{
    CallingThread, ClusterFile, CommitCallback, CommitMode, CommitOutcome, LayoutChange,
    LockHolder, LockLossCursor, PinGuard,
};
use dfs_lease::DentryName;
use dfs_types::{Attr, ErrorCode, InodeId, SetAttr};
use futures::FutureExt as _;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{OnceCell, OwnedRwLockReadGuard, RwLock, oneshot},
    time::{Instant, timeout},
};

use super::{
    commit_timer::CommitTimer,
    descriptor::{Access, Descriptor, Descriptors, Syscall},
    file_state::{FileAction, FileEvent, FileState, Remaining},
    inode_table::OpenInodes,
    kernel_file::KernelFile,
    refresh::{self, RefreshState},
    uncommitted_names::Dentry,
};
use crate::{
    cancellation,
    context::MountContext,
    error::Error,
    takeover::{CheckpointEntry, CheckpointRecord},
    types::AttrReply,
};

/// A regular file that is open, has changes in the write-behind log, or is being committed.
pub(crate) struct OpenInode {
    ino: InodeId,
    table: Arc<OpenInodes>,
    /// Empty until the first use of an inode that was inherited in a takeover.
    file: OnceCell<ClusterFile>,
    _inherited_pin: Option<PinGuard>,
    inner: Mutex<InodeState>,
    /// Each commit holds a read lock. Hiding the file takes the write lock, because a commit that
    /// was requested before could otherwise publish the emptied file.
    commits: Arc<RwLock<()>>,
    kernel_file: Arc<KernelFile>,
    refresh_state: RefreshState,
}

struct InodeState {
    state: FileState,
    descriptors: Descriptors,
    /// Records whether the state is dirty. Empty until the file has a handle.
    checkpoint: Option<CheckpointEntry>,
    /// Number of changes of the content that are in progress.
    changes: usize,
    /// The handle and the thread that began the latest change.
    last_writer: Option<(u64, CallingThread)>,
    /// Number of times that the file has failed. An operation reads this counter when it begins. If
    /// the counter has changed when the operation fails, its data is already discarded, and it must
    /// not discard what has been written since.
    failures: u64,
    /// Position in the client's list of lost file locks. The losses before it have already been
    /// handled by `lock_after_fencing`.
    lock_losses: LockLossCursor,
    timer: CommitTimer,
    has_background_commit: bool,
    /// Whether [`OpenInode::try_commit`] has waited in vain, and no commit has succeeded since.
    has_slow_commit: bool,
}

/// Who waits for a commit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Waiter {
    /// A system call, until its deadline.
    Caller,
    /// The write-behind log.
    Log,
    /// The file's background task, through an outage of any length.
    Background,
}

impl OpenInode {
    pub(super) fn new(table: &Arc<OpenInodes>, file: &ClusterFile, state: FileState) -> Self {
        let kernel_file = KernelFile::new(Arc::clone(table.mount()), file);
        Self::with_parts(table, file.ino(), Some(file.clone()), kernel_file, state)
    }

    /// Returns an inode that was open under the previous server.
    pub(super) fn inherited(table: &Arc<OpenInodes>, ino: InodeId, state: FileState) -> Self {
        let kernel_file = KernelFile::inherited(Arc::clone(table.mount()), ino);
        Self::with_parts(table, ino, None, kernel_file, state)
    }

    fn with_parts(
        table: &Arc<OpenInodes>,
        ino: InodeId,
        file: Option<ClusterFile>,
        kernel_file: Arc<KernelFile>,
        state: FileState,
    ) -> Self {
        Self {
            ino,
            table: Arc::clone(table),
            _inherited_pin: file
                .is_none()
                .then(|| table.mount().client().pin_inode(ino)),
            file: OnceCell::new_with(file),
            inner: Mutex::new(InodeState {
                state,
                descriptors: Descriptors::new(ino),
                checkpoint: None,
                changes: 0,
                last_writer: None,
                failures: 0,
                lock_losses: LockLossCursor::default(),
                timer: CommitTimer::default(),
                has_background_commit: false,
                has_slow_commit: false,
            }),
            commits: Arc::default(),
            kernel_file,
            refresh_state: RefreshState::default(),
        }
    }

    pub(crate) fn ino(&self) -> InodeId {
        self.ino
    }

    pub(crate) fn state(&self) -> FileState {
        self.inner.lock().state
    }

    pub(crate) fn kernel_file(&self) -> &Arc<KernelFile> {
        &self.kernel_file
    }

    pub(super) fn refresh_state(&self) -> &RefreshState {
        &self.refresh_state
    }

    pub(super) fn table(&self) -> &OpenInodes {
        &self.table
    }

    pub(super) fn mount(&self) -> &Arc<MountContext> {
        self.table.mount()
    }

    /// The content, if it is known without an RPC.
    pub(crate) fn loaded_file(&self) -> Option<&ClusterFile> {
        self.file.get()
    }

    /// The attributes with all uncommitted changes, if they are known without an RPC.
    pub(crate) fn known_attr(&self) -> Option<Attr> {
        self.file.get().map(ClusterFile::attr)
    }

    /// Whether the file has never been committed, and is not in the log either.
    pub(crate) fn is_new(&self) -> bool {
        self.file
            .get()
            .is_some_and(|file| !file.is_logged() && !file.is_created())
    }

    /// Whether the first commit of the file is in the log of write-behind.
    pub(crate) fn is_logged(&self) -> bool {
        self.file.get().is_some_and(ClusterFile::is_logged)
    }

    /// Whether the log will commit all changes of the file so far.
    pub(crate) fn is_covered_by_log(&self) -> bool {
        self.file.get().is_some_and(ClusterFile::is_covered_by_log)
    }

    /// See [`ClusterFile::has_unsent_changes`].
    pub(crate) fn has_unsent_changes(&self) -> bool {
        self.file.get().is_some_and(ClusterFile::has_unsent_changes)
    }

    /// See [`ClusterFile::is_written_by`].
    pub(crate) fn is_written_by(&self, holders: &[LockHolder]) -> bool {
        let file = self.file.get();
        file.is_some_and(|file| file.is_written_by(holders))
    }

    /// Whether `O_TRUNC` has emptied the file, and other mounts still see its old content.
    pub(crate) fn is_being_rewritten(&self) -> bool {
        self.state().is_hidden() && !self.is_new()
    }

    /// The content. Needs an RPC only at the first use after a takeover.
    pub(crate) async fn file(self: &Arc<Self>) -> Result<&ClusterFile, Error> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let open = || {
            Box::pin(async {
                let file = self.mount().client().open_file(self.ino).await?;
                self.kernel_file.attach(&file);
                Ok::<_, dfs_client::Error>(file)
            })
        };
        match self.file.get_or_try_init(open).await {
            Ok(file) => {
                self.recover();
                Ok(file)
            }
            Err(error) if error.code() == ErrorCode::NotFound => Err(Error::DataLost),
            Err(error) => Err(error.into()),
        }
    }

    /// Builds a reply from `attr`, which are attributes of this inode's file.
    pub(crate) fn attr_reply(&self, attr: Attr) -> AttrReply {
        let kernel = self.mount().kernel();
        let dentry = self.table.uncommitted_names().name_of(self.ino);
        let ttl = match (self.kernel_file.record_reply(&attr), dentry) {
            (false, _) => Duration::ZERO,
            (true, Some((dir, name))) => kernel.uncommitted_ttl((dir, &name), self.ino),
            (true, None) => kernel.attr_ttl(&attr),
        };
        AttrReply { attr, ttl }
    }

    /// Performs one transition and checkpoints the new state. Executes the action unless it is a
    /// commit, which the caller must run.
    fn apply(self: &Arc<Self>, inner: &mut InodeState, event: FileEvent) -> FileAction {
        let (next, action) = inner.state.next(event);
        let previous = std::mem::replace(&mut inner.state, next);
        if next != previous {
            tracing::trace!(
                ino = self.ino.0,
                ?previous,
                ?event,
                ?next,
                "file state changed"
            );
        }
        if next.is_dirty() != previous.is_dirty() {
            inner.timer.reset();
            inner.has_slow_commit = false;
            self.table.record_state(self, next);
            if let Some(checkpoint) = &inner.checkpoint {
                checkpoint.set(self.inode_record(inner));
            }
        }
        match (action, self.file.get()) {
            (FileAction::Enqueue, Some(_)) => self.commit_in_background(inner),
            (FileAction::Discard, Some(file)) => file.discard(),
            _ => {}
        }
        action
    }

    fn inode_record(&self, inner: &InodeState) -> CheckpointRecord {
        CheckpointRecord::Inode {
            ino: self.ino,
            is_dirty: inner.state.is_dirty(),
        }
    }

    // Handles

    /// Adds a handle.
    ///
    /// # Errors
    /// ENOMEM if it cannot be checkpointed.
    pub(crate) fn add_handle(self: &Arc<Self>, handle: u64, access: Access) -> Result<(), Error> {
        // Process a pending failure first, so that only the existing handles get its error.
        self.check_failure();
        let log = self.table.checkpoint_log();
        let mut inner = self.inner.lock();
        if inner.checkpoint.is_none() {
            inner.checkpoint = Some(log.add(self.inode_record(&inner))?);
        }
        inner.descriptors.add(log, handle, access)?;
        if inner.descriptors.len() == 1 {
            self.kernel_file.opened();
        }
        Ok(())
    }

    /// Adds a handle of the previous server.
    pub(crate) fn inherit_handle(
        &self,
        handle: u64,
        descriptor: Descriptor,
        entry: CheckpointEntry,
    ) {
        let mut inner = self.inner.lock();
        inner.descriptors.inherit(handle, descriptor, entry);
    }

    /// Continues the previous server's record of this inode.
    pub(crate) fn inherit_checkpoint(&self, entry: CheckpointEntry) {
        self.inner.lock().checkpoint = Some(entry);
    }

    /// Removes a handle. Returns whether it was the last writer.
    pub(crate) fn remove_handle(&self, handle: u64) -> bool {
        let mut inner = self.inner.lock();
        let removed = inner.descriptors.remove(handle);
        if inner.descriptors.len() == 0 {
            self.kernel_file.closed();
        }
        removed.is_some_and(|descriptor| descriptor.is_writer()) && !inner.descriptors.has_writer()
    }

    pub(crate) fn handle_count(&self) -> usize {
        self.inner.lock().descriptors.len()
    }

    pub(crate) fn has_writer(&self) -> bool {
        self.inner.lock().descriptors.has_writer()
    }

    /// Whether the file has a writer that has not failed permanently.
    pub(crate) fn has_working_writer(&self) -> bool {
        let descriptors = &self.inner.lock().descriptors;
        descriptors.any(|_, descriptor| descriptor.is_writer() && !descriptor.is_broken())
    }

    /// Whether the file has a fenced writer: a writable handle that was open when a lock on the
    /// file was lost.
    pub(crate) fn has_fenced_writer(self: &Arc<Self>) -> bool {
        let descriptors = &self.lock_after_fencing().descriptors;
        descriptors.any(|_, descriptor| descriptor.is_writer() && descriptor.is_fenced())
    }

    /// Whether a handle other than `handle` may be in the middle of an append.
    fn has_appender_other_than(&self, handle: Option<u64>) -> bool {
        self.inner.lock().descriptors.any(|number, descriptor| {
            descriptor.access() == Access::Append && Some(number) != handle
        })
    }

    /// Whether `handle` fails until it is released.
    pub(crate) fn is_broken(&self, handle: u64) -> bool {
        self.inner.lock().descriptors.is_broken(handle)
    }

    /// Returns the sticky error that `call` must report through `handle` (F6).
    pub(crate) fn report(&self, handle: u64, call: Syscall) -> Result<(), Error> {
        self.inner.lock().descriptors.report(handle, call)
    }

    /// Gives one handle a sticky error.
    pub(crate) fn fail_handle(&self, handle: u64, error: &Error) {
        self.inner.lock().descriptors.fail(handle, error);
    }

    // Failures

    /// Fails the file if an upload has failed in the background.
    pub(crate) fn check_failure(self: &Arc<Self>) {
        let failures = self.lock_after_fencing().failures;
        if let Some(error) = self.file.get().and_then(ClusterFile::failure) {
            self.fail(failures, &error.into());
        }
    }

    /// Locks the state. If a file lock on this inode has been lost, first discards the dirty data
    /// and fences every handle, so that all its calls fail. Another mount may hold the lock by now,
    /// and a commit from this mount could overwrite what that mount has written.
    fn lock_after_fencing(self: &Arc<Self>) -> MutexGuard<'_, InodeState> {
        let locks = self.mount().client().locks();
        loop {
            let mut inner = self.inner.lock();
            if !locks.take_loss(self.ino, &mut inner.lock_losses) {
                return inner;
            }
            let error = Error::from(dfs_client::Error::LockLost { ino: self.ino });
            tracing::warn!(
                ino = self.ino.0,
                "a lock was lost; fencing the open descriptors of its file"
            );
            self.keep_unreportable_error(&inner, &error);
            inner.descriptors.fence_all(&error);
            self.discard_locked(inner);
            // A read from the page cache would succeed without reaching the fenced handle.
            self.kernel_file.expire_pages();
        }
    }

    /// Keeps `error` for the next fsync(2) on this mount if the file loses data that it was keeping
    /// after its last close.
    fn keep_unreportable_error(&self, inner: &InodeState, error: &Error) {
        if inner.has_background_commit && !inner.descriptors.has_writer() {
            self.table.deferred().record_error(error);
        }
    }

    /// Saves the dirty data in the trash and gives every handle a sticky error, unless the file has
    /// failed since `failures` was read.
    fn fail(self: &Arc<Self>, failures: u64, error: &Error) {
        let mut inner = self.inner.lock();
        if inner.failures != failures {
            return;
        }
        tracing::warn!(ino = self.ino.0, %error, "cannot commit a file");
        let stats = self.table.commit_stats();
        stats.failed.fetch_add(1, Ordering::Relaxed);
        self.keep_unreportable_error(&inner, error);
        inner.descriptors.fail_all(error);
        if let Some(file) = self.file.get() {
            file.salvage_writes();
        }
        self.discard_locked(inner);
    }

    /// Drops the dirty data, and the name of a file that was never committed.
    pub(crate) fn discard(self: &Arc<Self>) {
        self.discard_locked(self.inner.lock());
    }

    fn discard_locked(self: &Arc<Self>, mut inner: MutexGuard<'_, InodeState>) {
        inner.failures += 1;
        self.apply(&mut inner, FileEvent::Fail);
        self.recover_locked(&mut inner);
        drop(inner);
        if let Some(dentry) = self.table.remove_uncommitted_name(self.ino) {
            self.expire_entry(&dentry);
        }
        self.kernel_file.expire_attrs();
        refresh::mark_outdated(self);
        self.kernel_file.catch_up_in_background();
    }

    /// Expires the dentry of a name that the file has lost. This runs in the background, because
    /// expiring needs the kernel's lock on the directory, which the current request may hold.
    fn expire_entry(&self, (dir, name): &Dentry) {
        let mount = Arc::clone(self.mount());
        let names = vec![DentryName::new(*dir, name)];
        self.mount()
            .spawn(async move { mount.kernel().expire_entries(names).await });
    }

    /// Lets a failed file be used again once the changes from before the failure have ended.
    pub(super) fn recover(self: &Arc<Self>) {
        self.recover_locked(&mut self.inner.lock());
    }

    fn recover_locked(self: &Arc<Self>, inner: &mut InodeState) {
        if inner.changes == 0 {
            let event = match self.file.get() {
                Some(file) if file.is_created() => FileEvent::Recover,
                _ => FileEvent::Vanish,
            };
            self.apply(inner, event);
        }
    }

    // Changes

    /// Begins to change the content on behalf of `handle`. `None` stands for a change that any
    /// working writer may have made.
    ///
    /// # Errors
    /// The sticky error of the handle, or EIO if the file is lost.
    pub(crate) async fn begin_write(
        self: &Arc<Self>,
        handle: Option<u64>,
    ) -> Result<ContentChange<'_>, Error> {
        self.begin_change(handle, FileEvent::Write).await
    }

    async fn begin_change(
        self: &Arc<Self>,
        handle: Option<u64>,
        event: FileEvent,
    ) -> Result<ContentChange<'_>, Error> {
        self.kernel_file.record_new_write();
        let file = self.file().await?;
        // A truncation that is refused must not hide the file.
        self.mount().client().locks().check_caller(self.ino)?;
        let mut inner = self.lock_after_fencing();
        if let Some(handle) = handle {
            inner.descriptors.report(handle, Syscall::Write)?;
        }
        if self.apply(&mut inner, event) == FileAction::Reject {
            return Err(Error::DataLost);
        }
        inner.changes += 1;
        let thread = CallingThread::current().unwrap_or(CallingThread::UNKNOWN);
        inner.last_writer = handle.map(|handle| (handle, thread));
        Ok(ContentChange {
            inode: self,
            file,
            handle,
            failures: inner.failures,
        })
    }

    /// Empties the file for `O_TRUNC`, and hides that until it is published. The old content goes
    /// to the trash then.
    pub(crate) async fn replace_hidden(self: &Arc<Self>) -> Result<(), Error> {
        if self.is_logged() {
            self.mount().client().drain_log().await?;
        }
        let file = self.file().await?;
        let _no_commits = self
            .mount()
            .with_deadline(file, self.commits.write())
            .await?;
        cancellation::check()?;
        // Earlier changes would be dropped if the file were never published.
        if self.state() == FileState::Dirty {
            file.commit(CommitMode::BetweenAppends).boxed().await?;
        }
        let change = self.begin_change(None, FileEvent::Hide).await?;
        let outcome = change.file().replace_content().boxed().await;
        if let Err(error) = &outcome {
            // The state has already changed, and the file must not stay hidden.
            self.fail(change.failures, &error.clone().into());
        }
        change.finish(outcome)
    }

    /// Truncates or extends the file, or punches a hole, on behalf of `handle`. If other mounts can
    /// see the file, the changes are committed before this returns, or never.
    pub(crate) async fn change_layout(
        self: &Arc<Self>,
        handle: Option<u64>,
        changes: &[LayoutChange],
    ) -> Result<(), Error> {
        // Another mount may have opened the same new file, and committed data to it.
        if self.is_new() && !self.file().await?.replaces_content() {
            refresh::ensure_current(self).await?;
        }
        let file = self.file().await?;
        let is_hidden = self.state().defers_attrs() && (self.is_new() || file.replaces_content());
        let is_unlinked = file.attr().nlink == 0 && self.has_writer();
        if is_hidden || is_unlinked {
            let change = self.begin_write(handle).await?;
            let mut outcome = Ok(());
            for layout_change in changes {
                outcome = outcome.and(change.file().change_layout(*layout_change).await);
            }
            return change.finish(outcome);
        }
        self.check_failure();
        if let Some(handle) = handle {
            self.report(handle, Syscall::Write)?;
        }
        if matches!(self.state(), FileState::Failed | FileState::Lost) {
            return Err(Error::DataLost);
        }
        let commit = async {
            self.commit(FileEvent::Sync, handle).await?;
            Ok(file.commit_layout_changes(changes).await?)
        };
        match cancellation::abort_on_cancel(commit.boxed()).await {
            Ok(outcome) => {
                self.record_commit(outcome);
                Ok(())
            }
            Err(error) => {
                // The leader may have applied the changes.
                self.kernel_file.expire_attrs();
                refresh::mark_outdated(self);
                Err(error)
            }
        }
    }

    /// Adds `change` to the next commit if the file is dirty, and returns whether it was added. If
    /// `change` were sent on its own, the later commit could undo it.
    pub(crate) async fn set_attr_with_commit(
        self: &Arc<Self>,
        change: SetAttr,
    ) -> Result<bool, Error> {
        let is_due = {
            let inner = self.inner.lock();
            let file = match (inner.state, self.file.get()) {
                (FileState::Clean | FileState::Failed | FileState::Lost, _) | (_, None) => {
                    return Ok(false);
                }
                (_, Some(file)) => file,
            };
            file.set_attr(change)?;
            !inner.state.defers_attrs() && !file.is_covered_by_log()
        };
        if is_due {
            self.commit(FileEvent::SyncVisible, None).await?;
        }
        Ok(true)
    }

    /// Removes the name of a file that was never committed. Returns false if it has been committed
    /// by now.
    pub(crate) async fn unlink_new(self: &Arc<Self>) -> Result<bool, Error> {
        let file = self.file().await?;
        let was_new = file.drop_name().boxed().await?;
        if was_new {
            self.apply(&mut self.inner.lock(), FileEvent::Unlink);
        }
        self.table.remove_uncommitted_name(self.ino);
        Ok(was_new)
    }

    /// Names and commits an unnamed file. Returns false if the file is not unnamed.
    pub(crate) async fn link_unnamed(
        self: &Arc<Self>,
        dir: InodeId,
        name: &[u8],
    ) -> Result<bool, Error> {
        if self.state() != FileState::Unnamed
            || !self.file().await?.set_name(dir, name).boxed().await?
        {
            return Ok(false);
        }
        self.table.uncommitted_names().insert(dir, name, self.ino);
        self.apply(&mut self.inner.lock(), FileEvent::Link);
        self.commit(FileEvent::Sync, None).await?;
        Ok(true)
    }

    // Commits

    /// Commits the creation of a new file, or logs it. If that fails, the file is never created.
    pub(crate) async fn commit_creation(self: &Arc<Self>, handle: u64) -> Result<(), Error> {
        let commit = self.commit_or_log(FileEvent::SyncVisible, Some(handle));
        let outcome = cancellation::abort_on_cancel(commit.boxed()).await;
        if outcome.is_err() && self.is_new() {
            self.discard();
        }
        outcome
    }

    /// Commits the data of a file that is about to get another name, so that the new name never
    /// shows a part of it.
    pub(crate) async fn commit_for_new_name(self: &Arc<Self>) -> Result<(), Error> {
        self.check_failure();
        // The log applies the change of the name after the file.
        if !self.is_covered_by_log() {
            self.commit(FileEvent::Sync, None).await?;
        }
        self.inner.lock().descriptors.check_writers()
    }

    /// Like [`Self::commit`], but leaves the first commit of a file to the log if that can take it.
    pub(crate) async fn commit_or_log(
        self: &Arc<Self>,
        event: FileEvent,
        handle: Option<u64>,
    ) -> Result<(), Error> {
        if !self.mount().options().write_behind {
            return self.commit(event, handle).await;
        }
        if self.is_covered_by_log() {
            return Ok(());
        }
        let Some(commit) = self.begin_commit(event, Waiter::Caller).await else {
            return Ok(());
        };
        if commit.action != FileAction::Commit || self.has_appender_other_than(handle) {
            return self.run_commit(commit, handle).await;
        }
        match self.log_commit(commit).await? {
            Some(unlogged) => self.run_commit(unlogged, handle).await,
            None => Ok(()),
        }
    }

    /// Applies `event`, caused through `handle`, and runs the commit that it calls for, if any.
    /// After a timeout, the commit continues in the background.
    pub(crate) async fn commit(
        self: &Arc<Self>,
        event: FileEvent,
        handle: Option<u64>,
    ) -> Result<(), Error> {
        match self.begin_commit(event, Waiter::Caller).await {
            Some(commit) => self.run_commit(commit, handle).await,
            None => Ok(()),
        }
    }

    /// Starts a background commit if one is due before `time`.
    pub(super) fn commit_if_due(self: &Arc<Self>, time: Instant) {
        let is_write_once = self
            .known_attr()
            .is_some_and(|attr| self.mount().is_write_once(&attr));
        let mut inner = self.inner.lock();
        let interval = self.mount().options().commit_interval;
        if inner.state == FileState::Dirty && !is_write_once && inner.timer.is_due(time, interval) {
            self.commit_in_background(&mut inner);
        }
    }

    fn commit_in_background(self: &Arc<Self>, inner: &mut InodeState) {
        if std::mem::replace(&mut inner.has_background_commit, true) {
            return;
        }
        let inode = Arc::clone(self);
        self.mount().spawn(async move {
            let begun = inode.begin_commit(FileEvent::SyncVisible, Waiter::Background);
            if let Some(commit) = begun.await {
                let outcome = commit.file.commit(CommitMode::Periodic).await;
                // The inode logs a failure and reports it through its handles.
                let _ = commit.finish(outcome.map_err(Error::from));
            }
        });
    }

    /// Whether a reader on this mount could see appended data at an offset that is not final.
    pub(super) fn has_appends_to_settle(&self) -> bool {
        let inner = self.inner.lock();
        inner.state == FileState::Dirty
            && (inner.descriptors).any(|_, descriptor| descriptor.access() == Access::Read)
            && (self.file.get()).is_some_and(ClusterFile::has_uncommitted_appends)
    }

    /// Runs `commit` for a caller that can do without it, and returns whether it has succeeded
    /// within `limit`. After one that has not, no such caller waits until a commit succeeds.
    pub(crate) async fn try_commit(
        &self,
        limit: Duration,
        commit: impl Future<Output = Result<(), Error>> + Send + 'static,
    ) -> bool {
        if self.inner.lock().has_slow_commit {
            return false;
        }
        let (sender, outcome) = oneshot::channel();
        self.mount().spawn(async move {
            // The caller may have stopped waiting. The inode keeps the data after a timeout, and
            // reports a failure through its handles.
            let _ = sender.send(commit.await);
        });
        let has_succeeded = matches!(timeout(limit, outcome).await, Ok(Ok(Ok(()))));
        if !has_succeeded {
            let mut inner = self.inner.lock();
            inner.has_slow_commit = inner.state.is_dirty();
        }
        has_succeeded
    }

    /// Hands `commit` over to the write-behind log, which finishes it later. If the log cannot take
    /// it, returns `commit`, and the caller must run it.
    async fn log_commit(&self, commit: RunningCommit) -> Result<Option<RunningCommit>, Error> {
        let file = commit.file.clone();
        let mut unlogged = Some(commit);
        let on_commit = || -> CommitCallback {
            let mut commit = unlogged.take().expect("called at most once");
            commit.waiter = Waiter::Log;
            // The result is not needed: the client reports a failure of the log for all logged
            // changes together.
            Box::new(move |outcome| drop(commit.finish(outcome.map_err(Error::from))))
        };
        let logged = self.mount().client().commit_behind(&file, on_commit).await;
        match (logged, unlogged) {
            (Err(error), Some(commit)) => commit.finish(Err(error.into())).map(|()| None),
            (Ok(_), Some(commit)) => Ok(Some(commit)),
            (_, None) => {
                if let Some((dir, _)) = self.table.remove_uncommitted_name(self.ino) {
                    self.mount().kernel().invalidate_attr(dir);
                }
                Ok(None)
            }
        }
    }

    /// Runs `commit` for a call through `handle`.
    async fn run_commit(
        self: &Arc<Self>,
        commit: RunningCommit,
        handle: Option<u64>,
    ) -> Result<(), Error> {
        let file = &commit.file;
        // Boxed, because most calls find nothing to commit.
        let outcome = Box::pin(async {
            if commit.action == FileAction::Trash {
                tracing::info!(
                    ino = self.ino.0,
                    "moving the file of a killed writer to the trash"
                );
                if !file.send_to_trash().await? {
                    // The file keeps its old content.
                    file.salvage_writes();
                    self.discard();
                }
            }
            // The kernel splits a large append into several requests. A commit between them would
            // let another mount's append land in the middle.
            let mode = if self.has_appender_other_than(None) {
                self.complete_append_of(handle, file);
                CommitMode::BetweenAppends
            } else {
                CommitMode::Foreground
            };
            Ok(file.commit(mode).await?)
        });
        let outcome = outcome.await;
        commit.finish(outcome)
    }

    /// Marks the last append as complete if the calling process has made it through `handle`. The
    /// commit would otherwise wait for a continuation that is not coming.
    fn complete_append_of(&self, handle: Option<u64>, file: &ClusterFile) {
        // Keep the lock, so that no other append begins between the check and the call.
        let inner = self.inner.lock();
        let caller = CallingThread::current().unwrap_or(CallingThread::UNKNOWN);
        let is_own = |(last, thread): (u64, CallingThread)| {
            Some(last) == handle
                && (thread == caller
                    || thread
                        .process()
                        .is_none_or(|pid| caller.process() == Some(pid)))
        };
        if inner.last_writer.is_some_and(is_own) {
            file.complete_append();
        }
    }

    /// Applies `event`. If it calls for a commit, the caller must run that and pass the outcome to
    /// [`RunningCommit::finish`].
    async fn begin_commit(
        self: &Arc<Self>,
        event: FileEvent,
        waiter: Waiter,
    ) -> Option<RunningCommit> {
        let file = self.file.get()?;
        let guard = Arc::clone(&self.commits).read_owned().await;
        let mut inner = self.lock_after_fencing();
        let action = self.apply(&mut inner, event);
        if !matches!(action, FileAction::Commit | FileAction::Trash) {
            inner.has_background_commit &= waiter != Waiter::Background;
            return None;
        }
        inner.timer.reset();
        Some(RunningCommit {
            inode: Arc::clone(self),
            file: file.clone(),
            action,
            waiter,
            failures: inner.failures,
            // A background commit may follow one that has succeeded after its caller had left.
            has_changes: file.is_dirty() || waiter == Waiter::Background,
            remaining: Remaining::Unattended,
            _guard: guard,
        })
    }

    /// Updates the kernel's caches after a commit.
    fn record_commit(self: &Arc<Self>, outcome: CommitOutcome) {
        let kernel = self.mount().kernel();
        let stats = self.table.commit_stats();
        stats.succeeded.fetch_add(1, Ordering::Relaxed);
        if !outcome.intervened {
            // No other mount has committed in between, so the kernel already knows the size from
            // its own writes.
            kernel.pages().replace_attr(&outcome.attr);
        }
        self.kernel_file.expire_attrs();
        let dentry = self.table.remove_uncommitted_name(self.ino);
        // The file went to the trash, but the kernel still has its name.
        if let Some(dentry) = &dentry
            && outcome.attr.nlink == 0
        {
            self.expire_entry(dentry);
        }
        let parent = outcome.parent.map(|parent| parent.ino);
        if let Some(dir) = parent.or(dentry.map(|(dir, _)| dir)) {
            kernel.invalidate_attr(dir);
        }
        self.kernel_file.catch_up_in_background();
    }
}

impl Drop for OpenInode {
    fn drop(&mut self) {
        let attr = self.known_attr().filter(|_| !self.state().is_dirty());
        let data_version = attr.map(|attr| attr.data_version);
        self.kernel_file.record_close(data_version);
        self.table.forget(self.ino);
    }
}

/// A change of the content that is in progress. It keeps the file dirty.
pub(crate) struct ContentChange<'a> {
    inode: &'a Arc<OpenInode>,
    file: &'a ClusterFile,
    handle: Option<u64>,
    failures: u64,
}

impl ContentChange<'_> {
    pub(crate) fn file(&self) -> &ClusterFile {
        self.file
    }

    /// Ends the change with the client's result.
    ///
    /// If the change has timed out or found no space, only this call fails. But a hidden file is
    /// then incomplete, and fails too, so that close(2) does not publish it.
    pub(crate) fn finish<T>(self, outcome: Result<T, dfs_client::Error>) -> Result<T, Error> {
        if let Err(error) = &outcome {
            let is_missing = error.code() == ErrorCode::TimedOut
                || matches!(
                    error,
                    dfs_client::Error::Stalled { .. } | dfs_client::Error::SpaceRefused(_)
                );
            if (is_missing && self.inode.state().is_hidden()) || self.file.failure().is_some() {
                self.inode.fail(self.failures, &error.clone().into());
            }
        }
        // The file may also have failed in another operation, which discards this change too.
        if let Some(handle) = self.handle {
            self.inode.report(handle, Syscall::Write)?;
        }
        let kernel_file = &self.inode.kernel_file;
        kernel_file.record_write();
        kernel_file.catch_up_in_background();
        Ok(outcome?)
    }
}

impl Drop for ContentChange<'_> {
    fn drop(&mut self) {
        let mut inner = self.inode.inner.lock();
        inner.changes -= 1;
        inner.timer.record_change(Instant::now());
        self.inode.recover_locked(&mut inner);
    }
}

/// A commit that is in progress. Dropping it moves the file to its next state.
struct RunningCommit {
    inode: Arc<OpenInode>,
    file: ClusterFile,
    action: FileAction,
    waiter: Waiter,
    failures: u64,
    /// Whether there was anything to commit.
    has_changes: bool,
    /// What becomes of changes that are still dirty at the end, if the file has a writer.
    remaining: Remaining,
    _guard: OwnedRwLockReadGuard<()>,
}

impl RunningCommit {
    /// Ends the commit with the client's result.
    fn finish(mut self, outcome: Result<CommitOutcome, Error>) -> Result<(), Error> {
        match outcome {
            Ok(outcome) => {
                self.remaining = Remaining::Attended;
                self.inode.inner.lock().has_slow_commit = false;
                if self.has_changes {
                    self.inode.record_commit(outcome);
                }
                Ok(())
            }
            Err(error) => {
                // Only a caller has a deadline.
                if self.waiter != Waiter::Caller || self.file.failure().is_some() {
                    self.inode.fail(self.failures, &error);
                }
                Err(error)
            }
        }
    }
}

impl Drop for RunningCommit {
    fn drop(&mut self) {
        let mut inner = self.inode.inner.lock();
        inner.has_background_commit &= self.waiter != Waiter::Background;
        let remaining =
            if inner.changes == 0 && !self.file.is_dirty() && self.file.failure().is_none() {
                Remaining::Nothing
            } else if inner.descriptors.has_writer() {
                self.remaining
            } else {
                Remaining::Unattended
            };
        self.inode
            .apply(&mut inner, FileEvent::CommitEnded(remaining));
    }
}
