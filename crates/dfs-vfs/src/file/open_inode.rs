//! The regular files that are open on this mount. All handles of a file share one content and one
//! state, so they see each other's writes at once (rule F1 in `docs/semantics.md`).
//!
//! A *commit* makes the changes of a file durable and visible to other mounts. A *refresh* fetches
//! the commits of other mounts. The *log* is the client's queue of changes that have returned to
//! the application but are not committed yet, with the mount option `write_behind`. The *previous
//! server* is the process that served this mount before a takeover (see `takeover`).
//!
//! The *page epoch* of a file is a counter that grows whenever the pages in the kernel's cache
//! become stale. Comparing epochs shows whether an invalidation is still needed.
//!
//! A *lease* from the metadata leader lets this mount cache a file's attributes. Before another
//! mount changes the file, the leader sends a *recall*. A *private* file was created or truncated
//! by open(2), which other mounts do not see until its first commit. A file that is changed in
//! place is *shared*, and is also committed periodically. When a file loses dirty data, its handles
//! get a *sticky error*, which later calls on them report.
//!
//! [`OpenInode`] drives the state machine of `file_state` and keeps the kernel's page cache
//! coherent with its [`ClusterFile`]. Invariants:
//!
//! - The state changes only in [`OpenInode::apply`], which also records the takeover checkpoint. A
//!   file leaves `Clean` before its content changes, so a crash never loses data unnoticed.
//! - No lock that a read or write needs is held while the kernel invalidates pages, because the
//!   kernel waits for reads and writes of those pages.
//! - When another mount makes the file grow, the kernel learns the new size only from
//!   [`OpenInode::catch_up_kernel`], which first makes it drop its pages. The kernel's copy of the
//!   old last page is padded with zeros. If a reply carried the larger size, the kernel would adopt
//!   the size first and drop the pages afterwards, and a concurrent reader would take the padding
//!   for content.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use dfs_client::{
    ClusterFile, CommitCallback, CommitMode, CommitOutcome, LockLossCursor, PinGuard,
};
use dfs_lease::DentryName;
use dfs_types::{Attr, ErrorCode, FileKind, InodeId, SetAttr};
use futures::FutureExt as _;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{OnceCell, OwnedRwLockReadGuard, RwLock, Semaphore, oneshot},
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{
    deferred::DeferredChanges,
    descriptor::{Access, Descriptor, Syscall},
    file_state::{FileAction, FileEvent, FileState, Remaining},
    uncommitted_names::{Dentry, UncommittedNames},
};
use crate::{
    cancellation,
    context::MountContext,
    error::Error,
    kernel::{
        NameState,
        heuristics::{
            fresh_readers::FreshReaders,
            retried_calls::Attempt,
            size_correction::{INVALIDATION_PAUSE, SETTLE_TIME, ShortReadVerdict},
        },
        page_cache::{PageCacheTracker, SizeBounds},
    },
    takeover::{CheckpointEntry, CheckpointLog, CheckpointRecord},
    types::{AttrReply, CacheMode, Caller, CommitStats, EntryReply, Visibility},
};

/// How long getattr waits for a refresh before it uses the known attributes.
const REFRESH_WAIT: Duration = Duration::from_secs(1);
/// Minimum interval at which open files without a lease are refreshed.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Delay before the first refresh after a recall. It doubles with each further attempt. A recall
/// arrives before the change that it announces, so one refresh may be too early, and the file is
/// refreshed until it has a lease again.
const RECALL_DELAY: Duration = Duration::from_millis(2);
/// Number of refreshes after a recall. After that, the periodic refresh takes over.
const RECALL_ATTEMPTS: u32 = 8;
/// How long getattr and open(2) wait for the kernel to drop stale pages and to accept a larger
/// size. Dropping pages waits for the reads in progress, and such a read may be stuck on an
/// unresponsive storage node.
const KERNEL_WAIT: Duration = Duration::from_secs(1);
/// Maximum number of commits in one call of [`OpenInode::settle_appends`]. Without a limit, a
/// writer that keeps appending could block a reader forever.
const SETTLE_ATTEMPTS: u32 = 3;
/// Maximum number of open files that are refreshed concurrently in the background.
const REFRESHES_MAX: usize = 32;

/// The policy for dirty data whose commit misses its deadline.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum StalledCommit {
    /// The file fails: its dirty data goes to the trash, and its handles report the error (F6).
    Fail,
    /// The data is kept and committed when the cluster returns.
    Keep,
}

/// The open inodes of one mount, and the names of the new files among them that are not committed
/// yet.
pub(crate) struct OpenInodes {
    mount: Arc<MountContext>,
    /// An [`OpenInode`] takes this lock to remove its entry when it is dropped. Dropping one while
    /// the lock is held would deadlock.
    inodes: Mutex<BTreeMap<InodeId, Weak<OpenInode>>>,
    uncommitted_names: Mutex<UncommittedNames>,
    deferred: Arc<DeferredChanges>,
    checkpoint_log: CheckpointLog,
    pages: PageCacheTracker,
    commit_stats: CommitStats,
    refresh_slots: Semaphore,
}

impl OpenInodes {
    pub(crate) fn new(mount: Arc<MountContext>, checkpoint_log: CheckpointLog) -> Self {
        Self {
            mount,
            inodes: Mutex::default(),
            uncommitted_names: Mutex::default(),
            deferred: Arc::new(DeferredChanges::new(checkpoint_log.clone())),
            checkpoint_log,
            pages: PageCacheTracker::new(),
            commit_stats: CommitStats::default(),
            refresh_slots: Semaphore::new(REFRESHES_MAX),
        }
    }

    pub(crate) fn uncommitted_names(&self) -> MutexGuard<'_, UncommittedNames> {
        self.uncommitted_names.lock()
    }

    pub(crate) fn deferred(&self) -> &Arc<DeferredChanges> {
        &self.deferred
    }

    pub(crate) fn commit_stats(&self) -> &CommitStats {
        &self.commit_stats
    }

    /// Returns the open inode of `file`. If the inode is open already, `file` is dropped.
    pub(crate) fn register(
        self: &Arc<Self>,
        file: &ClusterFile,
        state: FileState,
    ) -> Arc<OpenInode> {
        let ino = file.ino();
        self.get_or_insert(ino, || {
            let inode = OpenInode::new(self, ino, Some(file.clone()), state);
            let has_valid_pages = !file.is_created()
                || self.pages.take_version(ino) == Some(file.attr().data_version);
            let mut inner = inode.inner.lock();
            inner.valid_epoch = file.content_epoch();
            if file.is_created() {
                inner.kernel_size = self.pages.size_bounds(ino);
                // A concurrent lookup may have run before this open inode was registered. Its reply
                // may then give the kernel this size without recording it in `kernel_size`.
                inner.kernel_size.include(file.size());
            }
            // The reply to open(2) makes the kernel drop stale pages.
            inner.page_epoch_offset = u64::from(!has_valid_pages);
            inner.requested_epoch = inode.page_epoch_in(&inner);
            drop(inner);
            inode
        })
    }

    /// Returns the open inode for a handle of the previous server. No RPC is sent until the inode
    /// is used.
    pub(crate) fn inherit(self: &Arc<Self>, ino: InodeId, state: FileState) -> Arc<OpenInode> {
        self.get_or_insert(ino, || {
            let inode = OpenInode::new(self, ino, None, state);
            let mut inner = inode.inner.lock();
            inner.page_epoch_offset = 1;
            inner.kernel_size = SizeBounds::UNKNOWN;
            drop(inner);
            inode
        })
    }

    pub(crate) fn get(&self, ino: InodeId) -> Option<Arc<OpenInode>> {
        self.inodes.lock().get(&ino)?.upgrade()
    }

    /// All open inodes, in the order of their numbers.
    pub(crate) fn all(&self) -> Vec<Arc<OpenInode>> {
        let inodes = self.inodes.lock();
        inodes.values().filter_map(Weak::upgrade).collect()
    }

    /// Returns the open inode with this number, creating it with `create` if there is none.
    fn get_or_insert(&self, ino: InodeId, create: impl FnOnce() -> OpenInode) -> Arc<OpenInode> {
        let mut inodes = self.inodes.lock();
        if let Some(inode) = inodes.get(&ino).and_then(Weak::upgrade) {
            return inode;
        }
        let inode = Arc::new(create());
        inodes.insert(ino, Arc::downgrade(&inode));
        inode
    }

    /// Removes the entry of an inode that is being dropped, unless it has been opened again.
    fn forget(&self, ino: InodeId) {
        let mut inodes = self.inodes.lock();
        if inodes
            .get(&ino)
            .is_some_and(|weak| weak.strong_count() == 0)
        {
            inodes.remove(&ino);
        }
    }

    /// Returns the open inode of a regular file, and creates it if there is none. Its content
    /// includes every commit that other mounts have finished.
    pub(crate) async fn fetch_inode(
        self: &Arc<Self>,
        ino: InodeId,
    ) -> Result<Arc<OpenInode>, Error> {
        let inode = match self.get(ino) {
            Some(inode) => inode,
            None => {
                let file = self.mount.client().open_file(ino).boxed().await?;
                let inode = self.register(&file, FileState::Clean);
                // A concurrent call may have registered the inode first, with older content. In
                // that case `update_attr` returns false, and the inode is refreshed below.
                if inode.file().await?.update_attr(&file.attr()) {
                    return Ok(inode);
                }
                inode
            }
        };
        inode.ensure_current().await?;
        Ok(inode)
    }

    /// Returns the file that this mount has created under `name` and not committed yet.
    pub(crate) async fn uncommitted_file(
        &self,
        dir: InodeId,
        name: &[u8],
    ) -> Result<Option<Arc<OpenInode>>, Error> {
        let Some(ino) = self.uncommitted_names().get(dir, name) else {
            return Ok(None);
        };
        let Some(inode) = self.get(ino).filter(|inode| inode.is_new()) else {
            return Ok(None);
        };
        // Another mount may have committed the file, or renamed another file to its name.
        match self
            .mount
            .client()
            .lookup(dir, name)
            .boxed()
            .await
            .map_err(Error::from)
        {
            Ok(_) => {
                self.remove_uncommitted_name(ino);
                Ok(None)
            }
            Err(error) if error.is_not_found() => Ok(Some(inode)),
            Err(error) => Err(error),
        }
    }

    /// Returns the client's file for `ino` if it has never been committed. The extended attributes
    /// of such a file exist only in the client.
    pub(crate) async fn new_file(&self, ino: InodeId) -> Result<Option<ClusterFile>, Error> {
        match self.get(ino).filter(|inode| inode.is_new()) {
            Some(inode) => Ok(Some(inode.file().await?.clone())),
            None => Ok(None),
        }
    }

    /// Passes the attributes in the response to a mutation on to the open file, if there is one.
    pub(crate) fn record_mutation(&self, attr: &Attr) {
        if let Some(inode) = self.get(attr.ino) {
            inode.merge_attr(attr.clone());
        }
    }

    /// Fails with ESTALE for an unlinked file that is not open on this mount, so that the kernel
    /// looks its name up again.
    pub(crate) fn check_reachable(&self, attr: &Attr) -> Result<(), Error> {
        if attr.nlink > 0 || attr.kind == FileKind::Directory {
            return Ok(());
        }
        match self.get(attr.ino) {
            Some(inode) if inode.handle_count() > 0 => Ok(()),
            _ => Err(Error::Stale(attr.ino)),
        }
    }

    /// Like [`Self::check_reachable`], but always succeeds if the kernel is already retrying the
    /// system call, because a second ESTALE would reach the program.
    pub(crate) fn check_attempt(&self, attempt: Attempt, attr: &Attr) -> Result<(), Error> {
        let Attempt::First { thread } = attempt else {
            return Ok(());
        };
        self.check_reachable(attr).inspect_err(|_| {
            self.mount.path_walks().expect_retry(thread, attr.ino);
        })
    }

    /// Removes a file from the overlay of uncommitted names, and returns its directory and name.
    pub(crate) fn remove_uncommitted_name(&self, ino: InodeId) -> Option<Dentry> {
        self.uncommitted_names.lock().remove(ino)
    }

    /// Passes attributes from the cluster to the open file, if there is one, and returns them with
    /// this mount's uncommitted changes applied. Records that the kernel receives the result, so
    /// the caller must put it into a reply.
    fn shown_attr(&self, mut attr: Attr) -> Attr {
        if attr.kind == FileKind::File {
            if let Some(inode) = self.get(attr.ino) {
                attr = inode.merge_attr(attr);
                inode.prepare_reply(attr.size);
            }
            self.pages.replace_attr(&attr);
        }
        attr
    }

    /// Updates the size in `attr` for the reply to a setattr or link request. The kernel adopts the
    /// size in such a reply even if the inode was invalidated since the request, so
    /// [`OpenInode::prepare_reply`] cannot stop the kernel from adopting a larger size. The kernel
    /// must drop its stale pages first.
    pub(crate) async fn prepare_unconditional_reply(&self, attr: &mut Attr) -> Result<(), Error> {
        if let Some(inode) = self.get(attr.ino).filter(|inode| inode.handle_count() > 0) {
            attr.size = inode.attr_for_kernel().await?.size;
        }
        Ok(())
    }

    /// Builds the reply for `attr`, with the uncommitted changes of this mount on top.
    pub(crate) fn attr_reply(&self, attr: Attr) -> AttrReply {
        let attr = self.shown_attr(attr);
        let ttl = self.mount.kernel().attr_ttl(&attr);
        AttrReply { attr, ttl }
    }

    /// Like [`Self::attr_reply`], for the inode of a name.
    pub(crate) fn entry_reply(&self, dir: InodeId, name: &[u8], attr: Attr) -> EntryReply {
        let state = match self.uncommitted_names.lock().get(dir, name) {
            Some(ino) if ino == attr.ino => NameState::Uncommitted,
            Some(_) | None => NameState::Committed,
        };
        let attr = self.shown_attr(attr);
        self.mount.kernel().lend_entry((dir, name), attr, state)
    }

    /// Periodically refreshes the open files that have no lease. No recall announces changes to
    /// those files, so their cached pages and mappings would otherwise miss the commits of other
    /// mounts (F5).
    pub(crate) async fn refresh_periodically(self: Arc<Self>) {
        loop {
            sleep(self.mount.options().attr_timeout.max(REFRESH_INTERVAL_MIN)).await;
            for inode in self.all() {
                let is_in_use = inode.handle_count() > 0 && inode.state() != FileState::Lost;
                if is_in_use && !inode.is_new() && !inode.is_logged() && !inode.is_followed() {
                    inode.refresh_in_background(1);
                }
            }
        }
    }

    /// Commits shared files every `commit_interval` (F3).
    pub(crate) async fn commit_periodically(self: Arc<Self>) {
        loop {
            sleep(self.mount.options().commit_interval).await;
            for inode in self.all() {
                if inode.state() == FileState::Shared && !inode.is_write_once() {
                    self.mount.spawn(async move {
                        // The inode logs a failure and reports it through its handles.
                        let _ = inode
                            .commit(FileEvent::Tick, None, StalledCommit::Keep)
                            .await;
                    });
                }
            }
        }
    }
}

/// A regular file that is open, has changes in the write-behind log, or is being committed.
pub(crate) struct OpenInode {
    ino: InodeId,
    mount: Arc<MountContext>,
    table: Arc<OpenInodes>,
    /// Empty until the first use of an inode that was inherited in a takeover.
    file: OnceCell<ClusterFile>,
    _inherited_pin: Option<PinGuard>,
    inner: Mutex<InodeState>,
    /// Each commit holds a read lock. `O_TRUNC` takes the write lock, because a commit that was
    /// requested before the truncation could otherwise publish the emptied file.
    commits: Arc<RwLock<()>>,
    /// Held while the kernel invalidates the pages.
    invalidating: tokio::sync::Mutex<()>,
    /// The last truncation through this mount that has reduced the kernel's size. Locked while any
    /// change of the size is in progress.
    last_resize: tokio::sync::Mutex<Option<FinishedResize>>,
    fresh_readers: FreshReaders,
}

/// A change of the size whose reply the kernel may not have processed yet.
#[derive(Clone, Copy)]
struct FinishedResize {
    thread: u32,
    at: Instant,
}

/// The state of the task that refreshes an open file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum BackgroundRefresh {
    Idle,
    Running,
    /// The task is waiting for a cluster that has not responded promptly. Until it responds,
    /// getattr returns the known attributes without waiting.
    Stalled,
}

struct InodeState {
    state: FileState,
    descriptors: BTreeMap<u64, (Descriptor, CheckpointEntry)>,
    /// Records whether the state is dirty, and the upper bound in `kernel_size`. Empty until the
    /// file has a handle.
    checkpoint: Option<CheckpointEntry>,
    /// Number of changes of the content that are in progress.
    changes: usize,
    /// The handle that began the latest change.
    last_writer: Option<u64>,
    /// Number of times that the file has failed. An operation reads this counter when it begins. If
    /// the counter has changed when the operation fails, its data is already discarded, and it must
    /// not discard what has been written since.
    failures: u64,
    /// Position in the client's list of lost file locks. The losses before it have already been
    /// handled by `lock_after_fencing`.
    lock_losses: LockLossCursor,

    background_refresh: BackgroundRefresh,

    /// Added to the file's content epoch to form the page epoch, which grows whenever cached pages
    /// become stale.
    page_epoch_offset: u64,
    /// The kernel has no pages from before this page epoch.
    valid_epoch: u64,
    /// The latest page epoch for which an invalidation has been requested.
    requested_epoch: u64,
    /// The page epoch at which the oldest of the current handles was opened. No reader can get at
    /// earlier pages, because the kernel drops them before open(2) returns.
    opened_epoch: u64,
    /// The last page epoch in which the kernel's size was known to include all growth by other
    /// mounts. The kernel tracks growth by this mount's own writes without help.
    sized_epoch: Option<u64>,
    kernel_size: SizeBounds,
    /// Whether the kernel may have a partly written page beyond the end of the file. See
    /// [`OpenInode::record_written_pages`].
    has_partial_page: bool,
}

impl InodeState {
    fn has_writer(&self) -> bool {
        self.descriptors
            .values()
            .any(|(descriptor, _)| descriptor.is_writer())
    }
}

impl OpenInode {
    fn new(
        table: &Arc<OpenInodes>,
        ino: InodeId,
        file: Option<ClusterFile>,
        state: FileState,
    ) -> Self {
        Self {
            ino,
            mount: Arc::clone(&table.mount),
            table: Arc::clone(table),
            _inherited_pin: file.is_none().then(|| table.mount.client().pin_inode(ino)),
            file: OnceCell::new_with(file),
            inner: Mutex::new(InodeState {
                state,
                descriptors: BTreeMap::new(),
                checkpoint: None,
                changes: 0,
                last_writer: None,
                failures: 0,
                lock_losses: LockLossCursor::default(),
                background_refresh: BackgroundRefresh::Idle,
                page_epoch_offset: 0,
                valid_epoch: 0,
                requested_epoch: 0,
                opened_epoch: 0,
                sized_epoch: None,
                kernel_size: SizeBounds::exactly(0),
                has_partial_page: false,
            }),
            commits: Arc::default(),
            invalidating: tokio::sync::Mutex::default(),
            last_resize: tokio::sync::Mutex::default(),
            fresh_readers: FreshReaders::default(),
        }
    }

    pub(crate) fn ino(&self) -> InodeId {
        self.ino
    }

    pub(crate) fn state(&self) -> FileState {
        self.inner.lock().state
    }

    pub(crate) fn fresh_readers(&self) -> &FreshReaders {
        &self.fresh_readers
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
    fn is_covered_by_log(&self) -> bool {
        self.file.get().is_some_and(ClusterFile::is_covered_by_log)
    }

    /// See [`ClusterFile::has_unsent_changes`].
    pub(crate) fn has_unsent_changes(&self) -> bool {
        self.file.get().is_some_and(ClusterFile::has_unsent_changes)
    }

    /// Whether the mount option or the last known policy makes the file write-once (F7).
    pub(crate) fn is_write_once(&self) -> bool {
        self.mount.options().write_once || self.known_attr().is_some_and(|attr| attr.write_once)
    }

    /// Whether `O_TRUNC` has emptied the file, and other mounts still see its old content.
    pub(crate) fn is_being_rewritten(&self) -> bool {
        self.state() == FileState::Private && !self.is_new()
    }

    /// The content. Needs an RPC only at the first use after a takeover.
    pub(crate) async fn file(self: &Arc<Self>) -> Result<&ClusterFile, Error> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let open = || Box::pin(self.mount.client().open_file(self.ino));
        match self.file.get_or_try_init(open).await {
            Ok(file) => {
                self.recover(&mut self.inner.lock());
                Ok(file)
            }
            Err(error) if error.code() == ErrorCode::NotFound => Err(Error::DataLost),
            Err(error) => Err(error.into()),
        }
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
        if next.is_dirty() != previous.is_dirty()
            && let Some(checkpoint) = &inner.checkpoint
        {
            checkpoint.set(self.inode_record(inner));
        }
        match (action, self.file.get()) {
            (FileAction::Enqueue, Some(_)) => self.commit_in_background(),
            (FileAction::Discard, Some(file)) => file.discard(),
            _ => {}
        }
        action
    }

    /// Commits a file in the background after its commit has timed out and its last writer has been
    /// closed. Keeps trying through an outage of any length.
    fn commit_in_background(self: &Arc<Self>) {
        let inode = Arc::clone(self);
        let commit = async move {
            let Some(commit) = inode.begin_commit(FileEvent::SyncShared).await else {
                return;
            };
            let outcome = commit.file().commit(CommitMode::Periodic).await;
            if let Err(error) = commit.finish(outcome.map_err(Error::from), StalledCommit::Fail) {
                inode.table.deferred.record_error(&error);
            }
        };
        self.mount.spawn(commit);
    }

    fn inode_record(&self, inner: &InodeState) -> CheckpointRecord {
        CheckpointRecord::Inode {
            ino: self.ino,
            is_dirty: inner.state.is_dirty(),
            size_max: inner.kernel_size.max(),
        }
    }

    fn handle_record(&self, handle: u64, descriptor: &Descriptor) -> CheckpointRecord {
        CheckpointRecord::Handle {
            handle,
            ino: self.ino,
            access: descriptor.access(),
            unreported: descriptor.unreported(),
        }
    }

    /// Adds a handle.
    ///
    /// # Errors
    /// ENOMEM if it cannot be checkpointed.
    pub(crate) fn add_handle(self: &Arc<Self>, handle: u64, access: Access) -> Result<(), Error> {
        // Process a pending failure first, so that only the existing handles get its error.
        self.check_failure();
        let log = &self.table.checkpoint_log;
        let descriptor = Descriptor::new(access);
        let mut inner = self.inner.lock();
        if inner.checkpoint.is_none() {
            inner.checkpoint = Some(log.add(self.inode_record(&inner))?);
        }
        let entry = log.add(self.handle_record(handle, &descriptor))?;
        if inner.descriptors.is_empty() {
            inner.opened_epoch = self.page_epoch_in(&inner);
        }
        inner.descriptors.insert(handle, (descriptor, entry));
        self.update_sized_epoch(&mut inner);
        drop(inner);
        if self.may_be_larger_in_kernel() {
            let corrections = self.mount.kernel().size_corrections();
            corrections.record_open(self.ino, handle);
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
        entry.set(self.handle_record(handle, &descriptor));
        self.inner
            .lock()
            .descriptors
            .insert(handle, (descriptor, entry));
    }

    /// Continues the previous server's record of this inode.
    pub(crate) fn inherit_checkpoint(&self, entry: CheckpointEntry, kernel_size_max: u64) {
        let mut inner = self.inner.lock();
        inner.checkpoint = Some(entry);
        if !inner.state.is_dirty() {
            inner.kernel_size.set_max(kernel_size_max);
        }
    }

    /// Removes a handle. Returns whether it was the last writer.
    pub(crate) fn remove_handle(&self, handle: u64) -> bool {
        let corrections = self.mount.kernel().size_corrections();
        corrections.record_release(self.ino, handle);
        self.fresh_readers.remove(handle);
        let mut inner = self.inner.lock();
        let removed = inner.descriptors.remove(&handle);
        removed.is_some_and(|(descriptor, _)| descriptor.is_writer()) && !inner.has_writer()
    }

    pub(crate) fn handle_count(&self) -> usize {
        self.inner.lock().descriptors.len()
    }

    /// Whether the file has a writer that has not failed permanently.
    pub(crate) fn has_working_writer(&self) -> bool {
        let inner = self.inner.lock();
        let mut descriptors = inner.descriptors.values();
        descriptors.any(|(descriptor, _)| descriptor.is_writer() && !descriptor.is_broken())
    }

    /// Whether the file has a fenced writer: a writable handle that was open when a lock on the
    /// file was lost.
    pub(crate) fn has_fenced_writer(self: &Arc<Self>) -> bool {
        let inner = self.lock_after_fencing();
        let mut descriptors = inner.descriptors.values();
        descriptors.any(|(descriptor, _)| descriptor.is_writer() && descriptor.is_fenced())
    }

    /// Whether a handle other than `handle` may be in the middle of an append.
    fn has_appender_other_than(&self, handle: Option<u64>) -> bool {
        let inner = self.inner.lock();
        inner.descriptors.iter().any(|(number, (descriptor, _))| {
            descriptor.access() == Access::Append && Some(*number) != handle
        })
    }

    /// Whether `handle` fails until it is released.
    pub(crate) fn is_broken(&self, handle: u64) -> bool {
        let inner = self.inner.lock();
        let found = inner.descriptors.get(&handle);
        found.is_some_and(|(descriptor, _)| descriptor.is_broken())
    }

    /// Returns the sticky error that `call` must report through `handle` (F6).
    pub(crate) fn report(&self, handle: u64, call: Syscall) -> Result<(), Error> {
        self.report_in(&mut self.inner.lock(), handle, call)
    }

    fn report_in(&self, inner: &mut InodeState, handle: u64, call: Syscall) -> Result<(), Error> {
        if let Some((descriptor, entry)) = inner.descriptors.get_mut(&handle)
            && let Some(error) = descriptor.report(call)
        {
            entry.set(self.handle_record(handle, descriptor));
            return Err(error);
        }
        Ok(())
    }

    /// Gives one handle a sticky error.
    pub(crate) fn fail_handle(&self, handle: u64, error: &Error) {
        if let Some((descriptor, entry)) = self.inner.lock().descriptors.get_mut(&handle) {
            descriptor.fail(error);
            entry.set(self.handle_record(handle, descriptor));
        }
    }

    /// Fails the file if an upload has failed in the background. Returns whether one has.
    pub(crate) fn check_failure(self: &Arc<Self>) -> bool {
        let failures = self.lock_after_fencing().failures;
        let Some(error) = self.file.get().and_then(ClusterFile::failure) else {
            return false;
        };
        self.fail(failures, &error.into());
        true
    }

    /// Locks the state. If a file lock on this inode has been lost, first discards the dirty data
    /// and fences every handle, so that all its calls fail. Another mount may hold the lock by now,
    /// and a commit from this mount could overwrite what that mount has written.
    fn lock_after_fencing(self: &Arc<Self>) -> MutexGuard<'_, InodeState> {
        let locks = self.mount.client().locks();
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
            if inner.state == FileState::Queued {
                self.table.deferred.record_error(&error);
            }
            for (handle, (descriptor, entry)) in &mut inner.descriptors {
                descriptor.fence(&error);
                entry.set(self.handle_record(*handle, descriptor));
            }
            // Make the kernel drop its pages. A read from the page cache would otherwise succeed
            // without reaching the fenced handle.
            inner.page_epoch_offset += 1;
            self.discard_locked(inner);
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
        self.table
            .commit_stats
            .failed
            .fetch_add(1, Ordering::Relaxed);
        if inner.state == FileState::Queued {
            self.table.deferred.record_error(error);
        }
        for (handle, (descriptor, entry)) in &mut inner.descriptors {
            descriptor.fail(error);
            entry.set(self.handle_record(*handle, descriptor));
        }
        // If this mount has merely given up waiting for the commit, the client still has the data
        // and can save it in the trash.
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
        self.recover(&mut inner);
        drop(inner);
        if let Some(dentry) = self.table.remove_uncommitted_name(self.ino) {
            self.expire_entry(&dentry);
        }
        self.mount.kernel().invalidate_attr(self.ino);
        self.mark_outdated();
        self.invalidate_stale_pages();
    }

    /// Expires the dentry of a name that the file has lost. This runs in the background, because
    /// expiring needs the kernel's lock on the directory, which the current request may hold.
    fn expire_entry(&self, (dir, name): &Dentry) {
        let mount = Arc::clone(&self.mount);
        let names = vec![DentryName::new(*dir, name)];
        self.mount
            .spawn(async move { mount.kernel().expire_entries(names).await });
    }

    /// Lets a failed file be used again once the changes from before the failure have ended.
    fn recover(self: &Arc<Self>, inner: &mut InodeState) {
        if inner.changes == 0 {
            let event = match self.file.get() {
                Some(file) if file.is_created() => FileEvent::Recover,
                _ => FileEvent::Vanish,
            };
            self.apply(inner, event);
        }
    }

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
        let file = self.file().await?;
        // A truncation that is refused must not make the file private.
        self.mount.client().locks().check_caller(self.ino)?;
        let mut inner = self.lock_after_fencing();
        if let Some(handle) = handle {
            self.report_in(&mut inner, handle, Syscall::Write)?;
        }
        if self.apply(&mut inner, event) == FileAction::Reject {
            return Err(Error::DataLost);
        }
        inner.changes += 1;
        inner.last_writer = handle;
        Ok(ContentChange {
            inode: self,
            file,
            handle,
            failures: inner.failures,
        })
    }

    /// Empties the file for `O_TRUNC`. The old content goes to the trash with the next commit.
    pub(crate) async fn replace(self: &Arc<Self>, visibility: Visibility) -> Result<(), Error> {
        if self.is_logged() {
            self.mount.client().drain_log().await?;
        }
        let file = self.file().await?;
        let _no_commits = self.mount.with_deadline(file, self.commits.write()).await?;
        cancellation::check()?;
        let change = self
            .begin_change(None, FileEvent::Replace(visibility))
            .await?;
        let outcome = change.file().replace_content().boxed().await;
        // A file lock turns out to be lost after the state has already changed. Fail the file, so
        // that it does not stay private.
        if let Err(error @ dfs_client::Error::LockLost { .. }) = &outcome {
            self.fail(change.failures, &error.clone().into());
        }
        change.finish(outcome)?;
        self.record_resize(&mut self.inner.lock(), 0);
        Ok(())
    }

    /// Prepares a truncation or fallocate(2) of a new file. If another mount has opened the same
    /// new file and committed data to it, the change must apply to that data, so the file is
    /// refreshed first.
    pub(crate) async fn prepare_layout_change(self: &Arc<Self>) -> Result<(), Error> {
        if self.is_new() && !self.file().await?.replaces_content() {
            self.ensure_current().await?;
        }
        Ok(())
    }

    /// Commits a truncation or fallocate(2) through `handle`, unless the file is private or has no
    /// name.
    ///
    /// A commit applies its edits to whatever the file contains by then. Suppose that a truncation
    /// were left to a later commit. Another mount could write and sync data after truncate(2) had
    /// returned here, and the late truncation would erase that data.
    pub(crate) async fn commit_layout_change(self: &Arc<Self>, handle: u64) -> Result<(), Error> {
        let file = self.file().await?;
        if file.attr().nlink == 0 {
            return Ok(());
        }
        // A new file is no longer private once another mount has committed it.
        let event = if file.is_created() && !file.replaces_content() {
            FileEvent::Sync
        } else {
            FileEvent::SyncShared
        };
        self.commit(event, Some(handle), StalledCommit::Fail).await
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
            self.commit(FileEvent::SyncShared, None, StalledCommit::Fail)
                .await?;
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
        self.table
            .uncommitted_names
            .lock()
            .insert(dir, name, self.ino);
        self.apply(&mut self.inner.lock(), FileEvent::Link);
        self.commit(FileEvent::Sync, None, StalledCommit::Fail)
            .await?;
        Ok(true)
    }

    /// Applies `event`, caused through `handle`, and runs the commit that it calls for, if any.
    pub(crate) async fn commit(
        self: &Arc<Self>,
        event: FileEvent,
        handle: Option<u64>,
        on_stall: StalledCommit,
    ) -> Result<(), Error> {
        let may_log = self.mount.options().write_behind
            && matches!(event, FileEvent::Close | FileEvent::Release);
        if may_log && self.is_covered_by_log() {
            return Ok(());
        }
        let Some(mut commit) = self.begin_commit(event).await else {
            return Ok(());
        };
        if may_log && commit.action == FileAction::Commit && !self.has_appender_other_than(handle) {
            match self.log_commit(commit, on_stall).await? {
                Some(unlogged) => commit = unlogged,
                None => return Ok(()),
            }
        }
        // Boxed, because most calls find nothing to commit.
        let outcome = Box::pin(self.run_commit(&commit, event, handle)).await;
        commit.finish(outcome, on_stall)
    }

    /// Hands `commit` over to the write-behind log, which finishes it later. If the log cannot take
    /// it, returns `commit`, and the caller must run it.
    async fn log_commit(
        &self,
        commit: RunningCommit,
        on_stall: StalledCommit,
    ) -> Result<Option<RunningCommit>, Error> {
        let file = commit.file().clone();
        let mut unlogged = Some(commit);
        let on_commit = || -> CommitCallback {
            let commit = unlogged.take().expect("called at most once");
            // The result is not needed: the client reports a failure of the log for all logged
            // changes together.
            Box::new(move |outcome| {
                drop(commit.finish(outcome.map_err(Error::from), StalledCommit::Fail))
            })
        };
        let logged = self.mount.client().commit_behind(&file, on_commit).await;
        match (logged, unlogged) {
            (Err(error), Some(commit)) => commit.finish(Err(error.into()), on_stall).map(|()| None),
            (Ok(_), Some(commit)) => Ok(Some(commit)),
            (_, None) => {
                if let Some((dir, _)) = self.table.remove_uncommitted_name(self.ino) {
                    self.mount.kernel().invalidate_attr(dir);
                }
                Ok(None)
            }
        }
    }

    async fn run_commit(
        &self,
        commit: &RunningCommit,
        event: FileEvent,
        handle: Option<u64>,
    ) -> Result<CommitOutcome, Error> {
        let file = commit.file();
        if commit.action == FileAction::Trash {
            tracing::info!(
                ino = self.ino.0,
                "moving the file of a killed writer to the trash"
            );
            file.send_to_trash().boxed().await?;
        }
        // The kernel splits a large append into several requests. A commit between them would let
        // another mount's append land in the middle, so `CommitMode::Periodic` waits for the rest.
        if event == FileEvent::Tick {
            Ok(file.commit(CommitMode::Periodic).await?)
        } else if self.has_appender_other_than(handle) {
            self.complete_append_of(handle, file);
            Ok(self
                .mount
                .with_deadline(file, file.commit(CommitMode::Periodic))
                .await??)
        } else {
            Ok(file.commit(CommitMode::Foreground).await?)
        }
    }

    /// Marks the last append as complete if it came through `handle`. The commit through that
    /// handle would otherwise wait for a continuation that is not coming.
    fn complete_append_of(&self, handle: Option<u64>, file: &ClusterFile) {
        // Keep the lock, so that no other handle begins an append between the check and the call.
        let inner = self.inner.lock();
        if handle.is_some() && inner.last_writer == handle {
            file.complete_append();
        }
    }

    /// Applies `event`. If it calls for a commit, the caller must run that and pass the outcome to
    /// [`RunningCommit::finish`].
    async fn begin_commit(self: &Arc<Self>, event: FileEvent) -> Option<RunningCommit> {
        let file = self.file.get()?;
        let guard = Arc::clone(&self.commits).read_owned().await;
        let mut inner = self.lock_after_fencing();
        let action = self.apply(&mut inner, event);
        let failures = inner.failures;
        drop(inner);
        matches!(action, FileAction::Commit | FileAction::Trash).then(|| RunningCommit {
            inode: Arc::clone(self),
            file: file.clone(),
            action,
            failures,
            has_changes: file.is_dirty(),
            _guard: guard,
        })
    }

    /// Updates the kernel's caches after a commit.
    fn record_commit(self: &Arc<Self>, outcome: CommitOutcome) {
        let kernel = self.mount.kernel();
        self.table
            .commit_stats
            .succeeded
            .fetch_add(1, Ordering::Relaxed);
        if !outcome.intervened {
            // No other mount has committed in between, so the kernel already knows the size from
            // its own writes.
            self.table.pages.replace_attr(&outcome.attr);
        }
        self.expire_partial_page();
        kernel.invalidate_attr(self.ino);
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
        self.invalidate_stale_pages();
    }

    /// Whether this inode is known to have every commit of other mounts.
    pub(crate) fn is_current(&self) -> bool {
        let cache = self.mount.cache();
        match self.file.get() {
            Some(file) if file.is_logged() || file.is_created() => {
                let cached = cache.attr(self.ino);
                cached.is_some_and(|cached| file.update_attr(&cached.value))
            }
            // Another mount can commit this new file only under its name, so the file is current
            // while that name is known to be absent.
            Some(_) => {
                let dentry = self.table.uncommitted_names().name_of(self.ino);
                let cached = dentry.and_then(|(dir, name)| cache.entry(dir, &name));
                cached.is_some_and(|cached| cached.value.is_none())
            }
            None => false,
        }
    }

    /// Whether this inode has every commit of other mounts, and a recall will announce the next
    /// one. A file in a snapshot never changes, so the result is always true for it.
    fn is_followed(&self) -> bool {
        let followed = self.mount.cache().followed_attr(self.ino);
        let file = self.file.get().zip(followed);
        self.ino.is_in_snapshot() || file.is_some_and(|(file, attr)| file.update_attr(&attr))
    }

    /// Refreshes the file in the background, because it has changed in the cluster or is about to.
    pub(crate) fn mark_outdated(self: &Arc<Self>) {
        self.expire_partial_page();
        self.refresh_in_background(RECALL_ATTEMPTS);
    }

    /// Refreshes the file in a background task until [`Self::is_followed`] is true, but at most
    /// `attempts` times.
    fn refresh_in_background(self: &Arc<Self>, attempts: u32) {
        let mut inner = self.inner.lock();
        if inner.state == FileState::Unnamed || inner.background_refresh != BackgroundRefresh::Idle
        {
            return;
        }
        inner.background_refresh = BackgroundRefresh::Running;
        drop(inner);
        let inode = Arc::downgrade(self);
        self.mount.spawn(async move {
            for attempt in 1..=attempts {
                sleep(RECALL_DELAY * (1 << (attempt - 1))).await;
                let Some(inode) = inode.upgrade() else {
                    return;
                };
                let slot = inode.table.refresh_slots.acquire().await;
                let outcome = inode.refresh().await;
                drop(slot);
                inode.invalidate_stale_pages();
                if let Err(error) = &outcome {
                    tracing::debug!(ino = inode.ino.0, %error, "cannot refresh an open file");
                }
                // Lock before checking `is_followed`. A recall that arrived between the check and
                // the change to `Idle` would find this task running and start no other, and the
                // file would stay outdated.
                let mut inner = inode.inner.lock();
                if outcome.is_err() || attempt == attempts || inode.is_followed() {
                    inner.background_refresh = BackgroundRefresh::Idle;
                    return;
                }
            }
        });
    }

    /// Records that the cluster has responded.
    fn end_stall(&self) {
        let mut inner = self.inner.lock();
        if inner.background_refresh == BackgroundRefresh::Stalled {
            inner.background_refresh = BackgroundRefresh::Running;
        }
    }

    /// Fetches the commits of other mounts (F5). The caller must then invalidate the kernel's
    /// caches.
    pub(crate) async fn refresh(self: &Arc<Self>) -> Result<(), Error> {
        self.refresh_for(None).await
    }

    /// Like [`Self::refresh`], for a call that reads through the handle `reader` if it has one.
    async fn refresh_for(self: &Arc<Self>, reader: Option<u64>) -> Result<(), Error> {
        self.check_failure();
        let was_loaded = self.file.initialized();
        match self.file().await {
            Ok(file) if was_loaded => {
                let adopts_rewrite = self.fresh_readers.admit_rewrite(reader);
                file.refresh_if(adopts_rewrite).boxed().await?;
            }
            // An inherited file that was never committed stays lost.
            Ok(_) | Err(Error::DataLost) => {}
            Err(error) => return Err(error),
        }
        self.end_stall();
        self.recover(&mut self.inner.lock());
        Ok(())
    }

    /// Like [`Self::refresh`], but sends no request if the file is current.
    pub(crate) async fn ensure_current(self: &Arc<Self>) -> Result<(), Error> {
        self.check_failure();
        match self.state() {
            FileState::Unnamed => Ok(()),
            FileState::Failed | FileState::Lost => self.refresh().await,
            _ if self.is_current() => Ok(()),
            _ => self.refresh().await,
        }
    }

    /// Like [`Self::refresh`], but sends no request if `current`, the attributes that the leader
    /// has just reported, show that the content is unchanged.
    pub(crate) async fn revalidate(self: &Arc<Self>, current: Option<Attr>) -> Result<(), Error> {
        self.check_failure();
        if !matches!(self.state(), FileState::Failed | FileState::Lost)
            && let (Some(file), Some(attr)) = (self.file.get(), current)
            && file.is_created()
            && file.update_attr(&attr)
        {
            return Ok(());
        }
        self.refresh().await
    }

    /// Merges attributes from the cluster into the file, and returns the attributes that this mount
    /// shows. If `attr` belongs to newer content, starts a refresh. Until the refresh has finished,
    /// a file that is in use keeps the attributes of its old content.
    pub(crate) fn merge_attr(self: &Arc<Self>, attr: Attr) -> Attr {
        let Some(file) = self.file.get() else {
            return attr;
        };
        self.end_stall();
        let is_adopted = file.update_attr(&attr);
        if !is_adopted {
            self.mark_outdated();
        }
        // Without a handle, nothing can read the old content.
        let is_unused = self.state() == FileState::Clean && self.handle_count() == 0;
        if !is_adopted && is_unused {
            attr
        } else {
            file.attr()
        }
    }

    /// Prepares a reply that contains the size `size` and cannot wait for
    /// [`Self::catch_up_kernel`].
    ///
    /// If the kernel has stale pages or too small a size, it must not adopt `size` yet (see the
    /// module documentation), so this invalidates the attributes. The kernel then ignores the
    /// attributes in the replies to all earlier requests, and sends a getattr request when it needs
    /// them.
    fn prepare_reply(&self, size: u64) {
        if !(self.is_kernel_behind() && self.mount.kernel().try_invalidate_attr(self.ino)) {
            self.record_kernel_size(size);
        }
    }

    /// Returns the attributes. If they may be outdated and the cluster does not respond promptly,
    /// returns the known ones, so that open files stay usable during an outage.
    ///
    /// `reader` is the handle of a read that has reached the end of the file. With
    /// [`Visibility::Live`], the kernel also sends a getattr request before any read for which it
    /// lacks valid attributes. Such a read waits for the cluster, because a job must not compute
    /// with old data just because the leader is slow.
    pub(crate) async fn getattr(self: &Arc<Self>, reader: Option<u64>) -> Result<AttrReply, Error> {
        self.settle_appends().await;
        if reader.is_some() && self.mount.options().visibility == Visibility::Live {
            if self.file().await?.is_created() && !self.is_current() {
                self.refresh_for(reader).boxed().await?;
            }
            if self.is_kernel_behind() {
                Box::pin(self.catch_up_kernel(self.file().await?)).await;
            }
        } else {
            self.refreshed_file(reader).await?;
        }
        Ok(self.attr_reply(self.attr_for_kernel().await?))
    }

    /// Returns the attributes for a reply, after waiting briefly for [`Self::catch_up_kernel`].
    async fn attr_for_kernel(self: &Arc<Self>) -> Result<Attr, Error> {
        let file = self.file().await?;
        // Read the attributes before the check. A concurrent refresh could otherwise make the file
        // grow after the check, and the reply would carry a size for which the kernel is not
        // prepared.
        let mut attr = file.attr();
        if self.is_kernel_behind() {
            match self.catch_up_kernel_briefly(file).await {
                Some(known_to_kernel) => attr = known_to_kernel,
                // The kernel still has stale pages, so make it ignore this reply. stat(2) returns
                // the attributes in the reply even if the kernel does not cache them.
                None if self.has_stale_readable_pages(&self.inner.lock()) => {
                    self.mount.kernel().invalidate_attr(self.ino);
                }
                None => {}
            }
        }
        self.record_kernel_size(attr.size);
        Ok(attr)
    }

    /// Commits appended data that a reader on this mount is about to learn of.
    ///
    /// An uncommitted append has only a provisional offset: the commit places it after whatever
    /// other mounts have appended meanwhile. If a reader such as `tail -f` saw the data at its
    /// provisional offset, it would skip the lines of the other mounts and then print this mount's
    /// lines again. Every write invalidates the size in the kernel, so such a reader sends a
    /// getattr request first, which calls this method.
    async fn settle_appends(self: &Arc<Self>) {
        let is_due = || {
            let inner = self.inner.lock();
            let mut descriptors = inner.descriptors.values();
            inner.state == FileState::Shared
                && inner.background_refresh != BackgroundRefresh::Stalled
                && descriptors.any(|(descriptor, _)| descriptor.access() == Access::Read)
                && self
                    .file
                    .get()
                    .is_some_and(ClusterFile::has_uncommitted_appends)
        };
        for _ in 0..SETTLE_ATTEMPTS {
            if !is_due() {
                return;
            }
            let (settled, is_settled) = oneshot::channel();
            let inode = Arc::clone(self);
            self.mount.spawn(async move {
                // The inode logs a failure and reports it through its handles.
                let _ = inode
                    .commit(FileEvent::Tick, None, StalledCommit::Keep)
                    .await;
                inode.invalidate_pages().await;
                // The reader may have stopped waiting.
                let _ = settled.send(());
            });
            if timeout(REFRESH_WAIT, is_settled).await.is_err() {
                return self.begin_stall();
            }
        }
    }

    /// Records that the cluster has not responded promptly, and refreshes the file once it does.
    fn begin_stall(self: &Arc<Self>) {
        self.mark_outdated();
        let mut inner = self.inner.lock();
        if inner.background_refresh == BackgroundRefresh::Running {
            inner.background_refresh = BackgroundRefresh::Stalled;
        }
    }

    /// Returns the file, after waiting briefly for a refresh if its attributes may be outdated.
    pub(crate) async fn refreshed_file(
        self: &Arc<Self>,
        reader: Option<u64>,
    ) -> Result<&ClusterFile, Error> {
        let file = self.file().await?;
        let is_stalled = self.inner.lock().background_refresh == BackgroundRefresh::Stalled;
        if !file.is_created() || self.is_current() || is_stalled {
            return Ok(file);
        }
        if let Ok(Ok(())) = timeout(REFRESH_WAIT, self.refresh_for(reader).boxed()).await {
            self.invalidate_stale_pages();
            return Ok(file);
        }
        self.begin_stall();
        Ok(file)
    }

    /// Builds a reply from `attr`, which are attributes of this inode's file.
    pub(crate) fn attr_reply(&self, attr: Attr) -> AttrReply {
        let kernel = self.mount.kernel();
        self.table.pages.replace_attr(&attr);
        self.record_kernel_size(attr.size);
        let dentry = self.table.uncommitted_names().name_of(self.ino);
        let ttl = match dentry {
            Some((dir, name)) => kernel.uncommitted_ttl((dir, &name), self.ino),
            None => kernel.attr_ttl(&attr),
        };
        AttrReply { attr, ttl }
    }

    /// Records that the kernel may take `size` bytes as the size of the file.
    pub(crate) fn record_kernel_size(&self, size: u64) {
        self.change_kernel_size(&mut self.inner.lock(), |bounds| bounds.include(size));
    }

    /// Records that the kernel's size is exactly `size` bytes, because the kernel has itself
    /// requested a truncation to that size.
    fn record_resize(&self, inner: &mut InodeState, size: u64) {
        self.change_kernel_size(inner, |bounds| *bounds = SizeBounds::exactly(size));
        self.update_sized_epoch(inner);
    }

    fn change_kernel_size(&self, inner: &mut InodeState, change: impl FnOnce(&mut SizeBounds)) {
        let previous_max = inner.kernel_size.max();
        change(&mut inner.kernel_size);
        if let Some(checkpoint) = &inner.checkpoint
            && !inner.state.is_dirty()
            && inner.kernel_size.max() != previous_max
        {
            checkpoint.set(self.inode_record(inner));
        }
    }

    fn may_be_larger_in_kernel(&self) -> bool {
        let size = self.file.get().map_or(0, ClusterFile::size);
        self.mount.kernel().is_connected() && self.inner.lock().kernel_size.max() > size
    }

    /// Advances `sized_epoch` if the kernel's size is known to be large enough. Returns whether it
    /// is.
    fn update_sized_epoch(&self, inner: &mut InodeState) -> bool {
        // Read the epoch before the size. In the other order, a concurrent refresh could make the
        // file grow in between, and the new epoch would be marked on the strength of the old size.
        let epoch = Some(self.page_epoch_in(inner));
        let size = self.file.get().map_or(u64::MAX, ClusterFile::size);
        if inner.sized_epoch != epoch && size <= inner.kernel_size.min() {
            inner.sized_epoch = epoch;
            inner.kernel_size.include(size);
        }
        inner.sized_epoch == epoch
    }

    /// Whether another mount may have made the file grow beyond the size that the kernel has.
    fn may_be_smaller_in_kernel(&self) -> bool {
        self.mount.kernel().is_connected() && !self.update_sized_epoch(&mut self.inner.lock())
    }

    fn has_stale_readable_pages(&self, inner: &InodeState) -> bool {
        self.page_epoch_in(inner) > inner.valid_epoch.max(inner.opened_epoch)
    }

    /// Whether an open descriptor may get an outdated page or size from the kernel.
    fn is_kernel_behind(&self) -> bool {
        let mut inner = self.inner.lock();
        self.mount.kernel().is_connected()
            && !inner.descriptors.is_empty()
            && (self.has_stale_readable_pages(&inner) || !self.update_sized_epoch(&mut inner))
    }

    /// Runs `resize`, which serves a request of `caller` to change the size.
    pub(crate) async fn resize(
        &self,
        caller: Caller,
        resize: impl Future<Output = Result<AttrReply, Error>>,
    ) -> Result<AttrReply, Error> {
        let mut last_resize = self.last_resize.lock().await;
        let reply = resize.await?;
        let mut inner = self.inner.lock();
        if reply.attr.size < inner.kernel_size.max() {
            *last_resize = Some(FinishedResize {
                thread: caller.pid,
                at: Instant::now(),
            });
        }
        self.record_resize(&mut inner, reply.attr.size);
        Ok(reply)
    }

    /// Waits until it is safe to answer a READ of `range` into the page cache with a short reply
    /// that ends at byte `end`.
    ///
    /// The kernel fills the rest of the range with zeros, and normally reduces its cached size to
    /// match. If it ignored the new size, programs would read those zeros as content (see
    /// `size_correction`).
    ///
    /// # Errors
    /// [`Error::ShortReadRejected`] if the kernel might ignore the size. It must repeat the
    /// request.
    pub(crate) async fn permit_short_read(
        self: &Arc<Self>,
        handle: u64,
        range: Range<u64>,
        end: u64,
        caller: Caller,
    ) -> Result<(), Error> {
        // The kernel ignores the size that a READ reveals while a truncation through this mount is
        // in progress. So wait for the truncation, and then give its thread time to process the
        // reply. If that same thread is reading now, it has already done so.
        let last_resize = *self.last_resize.lock().await;
        if let Some(resize) = last_resize
            && (resize.thread != caller.pid || caller.pid == 0)
            && resize.at.elapsed() < SETTLE_TIME
        {
            sleep_until(resize.at + SETTLE_TIME).await;
        }
        let size = self.file().await?.size().min(end);
        let is_too_large = self.inner.lock().kernel_size.max() > size;
        let corrections = self.mount.kernel().size_corrections();
        let now = std::time::Instant::now();
        match corrections.judge(self.ino, handle, range, is_too_large, now) {
            ShortReadVerdict::Reply => Ok(()),
            ShortReadVerdict::Correct => {
                if is_too_large {
                    self.change_kernel_size(&mut self.inner.lock(), |bounds| bounds.set_max(end));
                    self.invalidate_padding(end);
                }
                self.finish_size_correction();
                Ok(())
            }
            ShortReadVerdict::Reject => {
                self.finish_size_correction();
                sleep(INVALIDATION_PAUSE).await;
                Err(Error::ShortReadRejected)
            }
        }
    }

    /// Records a write to the pages that cover the byte range `pages`.
    ///
    /// After a write to a part of a page, the kernel keeps that page without knowing the rest of
    /// its content. It later reads the page without read-ahead, and so does not repeat a READ that
    /// [`Self::permit_short_read`] rejects: the program would get EINTR or SIGBUS. Recording the
    /// write lets such a READ be answered until the next invalidation. Before that invalidation,
    /// [`Self::expire_partial_page`] arranges for the page to be dropped.
    pub(crate) fn record_written_pages(&self, pages: Range<u64>) {
        let size = self.file.get().map_or(u64::MAX, ClusterFile::size);
        let corrections = self.mount.kernel().size_corrections();
        let now = std::time::Instant::now();
        if size < pages.end
            && corrections.record_write(self.ino, pages, size, self.may_be_larger_in_kernel(), now)
        {
            self.inner.lock().has_partial_page = true;
        }
    }

    /// Marks the pages as stale if [`Self::record_written_pages`] has recorded a partly written
    /// page. Call this before the attributes are invalidated, because a READ of that page could be
    /// rejected afterwards.
    fn expire_partial_page(&self) {
        let mut inner = self.inner.lock();
        inner.page_epoch_offset += u64::from(std::mem::take(&mut inner.has_partial_page));
    }

    /// Drops the pages from byte `end` on, which the kernel pads with zeros after a short READ
    /// reply. If the kernel processes that reply late and ignores its size, the zeros would
    /// otherwise stay in the file. The invalidation waits for the lock on those pages, so it
    /// follows the reply however late that is.
    fn invalidate_padding(self: &Arc<Self>, end: u64) {
        let inode = Arc::clone(self);
        self.mount.spawn(async move {
            inode.mount.kernel().invalidate_data(inode.ino, end).await;
        });
    }

    /// Invalidates the attributes in the background once the size correction has ended. A size
    /// correction is the attempt to reduce the kernel's cached size with a short READ reply.
    /// Invalidations of the attributes are skipped while it lasts, and this one makes up for them.
    fn finish_size_correction(self: &Arc<Self>) {
        let inode = Arc::clone(self);
        self.mount.spawn(async move {
            let kernel = inode.mount.kernel();
            kernel.invalidate_attr_and_wait(inode.ino).await;
            // The pages of a rejected read-ahead stay in the cache without content. The kernel
            // would read them one by one later, and would not repeat a rejected READ of them, so
            // drop them.
            if inode.may_be_larger_in_kernel() {
                inode.mark_pages_stale();
                inode.invalidate_stale_pages();
            }
        });
    }

    fn page_epoch_in(&self, inner: &InodeState) -> u64 {
        inner.page_epoch_offset + self.file.get().map_or(0, ClusterFile::content_epoch)
    }

    /// Returns whether the kernel must drop its pages when it opens a new handle of the file, and
    /// the page epoch to pass to [`Self::confirm_pages`] once the kernel has done so.
    pub(crate) fn cache_mode(&self) -> (CacheMode, u64) {
        let inner = self.inner.lock();
        let epoch = self.page_epoch_in(&inner);
        if inner.valid_epoch >= epoch {
            (CacheMode::Keep, epoch)
        } else {
            (CacheMode::Drop, epoch)
        }
    }

    /// Records that the kernel has dropped all pages from before `epoch`.
    pub(crate) fn confirm_pages(&self, epoch: u64) {
        let mut inner = self.inner.lock();
        inner.valid_epoch = inner.valid_epoch.max(epoch);
    }

    /// Records that the kernel has cached data at the wrong offset.
    pub(crate) fn mark_pages_stale(&self) {
        self.inner.lock().page_epoch_offset += 1;
    }

    /// Invalidates the pages after a write has failed. The kernel copies the data into its page
    /// cache before it sends the request, and may leave it there.
    pub(crate) fn drop_rejected_write(self: &Arc<Self>) {
        self.mark_pages_stale();
        self.invalidate_stale_pages();
    }

    /// Invalidates the kernel's pages and attributes in the background if the pages are stale.
    pub(crate) fn invalidate_stale_pages(self: &Arc<Self>) {
        let mut inner = self.inner.lock();
        let epoch = self.page_epoch_in(&inner);
        if epoch <= inner.valid_epoch.max(inner.requested_epoch) {
            return;
        }
        inner.requested_epoch = epoch;
        drop(inner);
        let inode = Arc::clone(self);
        self.mount
            .spawn(async move { inode.invalidate_pages().await });
    }

    /// Returns when the kernel has no stale pages, also in mappings.
    async fn invalidate_pages(&self) {
        let invalidating = self.invalidating.lock().await;
        self.invalidate_pages_under(&invalidating).await;
    }

    async fn invalidate_pages_under(&self, _invalidating: &tokio::sync::MutexGuard<'_, ()>) {
        if let (CacheMode::Drop, epoch) = self.cache_mode() {
            self.mount.kernel().invalidate_data(self.ino, 0).await;
            self.confirm_pages(epoch);
        }
    }

    /// Returns when read(2), mappings and all other ways of reading through the kernel see the
    /// content that this mount knows. Called after the refresh for a lock or fsync(2).
    pub(crate) async fn update_kernel(self: &Arc<Self>) -> Result<(), Error> {
        let file = self.file().await?;
        self.invalidate_outdated_attr(file).await;
        if self.is_kernel_behind() {
            Box::pin(self.catch_up_kernel(file)).await;
        }
        Ok(())
    }

    /// Like [`Self::update_kernel`], for open(2), whose reply makes the kernel drop stale pages.
    pub(crate) async fn update_kernel_for_open(self: &Arc<Self>, file: &ClusterFile) {
        self.invalidate_outdated_attr(file).await;
        if self.may_be_smaller_in_kernel() {
            self.catch_up_kernel_briefly(file).await;
        }
    }

    /// Invalidates the attributes that the kernel has cached, unless they are those of `file`.
    async fn invalidate_outdated_attr(&self, file: &ClusterFile) {
        let attr = file.attr();
        let is_current = self.table.pages.replace_attr(&attr).is_some_and(|cached| {
            // The size of a dirty file may differ from the recorded size, because the kernel
            // updates its size for this mount's own writes.
            cached.generation == attr.generation && (cached.size == attr.size || file.is_dirty())
        });
        if !is_current {
            self.expire_partial_page();
            self.mount.kernel().invalidate_attr_and_wait(self.ino).await;
        }
    }

    /// Runs [`Self::catch_up_kernel`] in the background, and returns its result if that comes
    /// promptly.
    async fn catch_up_kernel_briefly(self: &Arc<Self>, file: &ClusterFile) -> Option<Attr> {
        let (sender, result) = oneshot::channel();
        let inode = Arc::clone(self);
        let file = file.clone();
        self.mount.spawn(async move {
            // The caller may have stopped waiting.
            let _ = sender.send(inode.catch_up_kernel(&file).await);
        });
        timeout(KERNEL_WAIT, result).await.ok()?.ok()
    }

    /// Makes the kernel drop its stale pages, and then extends its cached size. Returns the
    /// attributes for which the kernel is now prepared.
    ///
    /// A getattr reply is not enough to extend the size, so this sends a notification. The kernel
    /// ignores the reply to a request during which the inode was invalidated. Also, only read(2)
    /// and stat(2) ask for the size at all: a mapping, execve(2), sendfile(2) and
    /// copy_file_range(2) stop at the cached size.
    async fn catch_up_kernel(self: &Arc<Self>, file: &ClusterFile) -> Attr {
        let epoch = Some(self.cache_mode().1);
        let attr = file.attr();
        let must_extend = attr.size > 0 && self.may_be_smaller_in_kernel();
        let invalidating = self.invalidating.lock().await;
        self.invalidate_pages_under(&invalidating).await;
        // Another task may already have extended the kernel's size, for this page epoch or a later
        // one.
        if self.inner.lock().sized_epoch >= epoch {
            return attr;
        }
        if must_extend && file.size() >= attr.size {
            let old_size = self.inner.lock().kernel_size.min();
            self.record_kernel_size(attr.size);
            let kernel = self.mount.kernel();
            kernel.extend_size(self.ino, old_size, attr.size).await;
            // A truncation may have come between the reading of the size and the notification.
            self.record_kernel_size(attr.size);
            let size = file.size();
            self.inner.lock().kernel_size.set_min(size.min(attr.size));
            if size < attr.size {
                self.mark_pages_stale();
                self.invalidate_stale_pages();
            }
        }
        let mut inner = self.inner.lock();
        inner.sized_epoch = inner.sized_epoch.max(epoch);
        attr
    }
}

impl Drop for OpenInode {
    fn drop(&mut self) {
        let is_valid = self.state() == FileState::Clean && self.cache_mode().0 == CacheMode::Keep;
        let attr = self.known_attr().filter(|_| is_valid);
        let data_version = attr.map(|attr| attr.data_version);
        let size = self.inner.lock().kernel_size;
        self.table.pages.record_close(self.ino, data_version, size);
        self.mount.kernel().size_corrections().forget(self.ino);
        self.table.remove_uncommitted_name(self.ino);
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
    /// If there is no space for the change, normally only this call fails. The whole file fails if
    /// the change has timed out or an upload has failed, because data is then missing from the
    /// file, and close(2) must not commit it.
    pub(crate) fn finish<T>(self, outcome: Result<T, dfs_client::Error>) -> Result<T, Error> {
        if let Err(error) = &outcome {
            let has_stalled = error.code() == ErrorCode::TimedOut
                || matches!(error, dfs_client::Error::Stalled { .. });
            // A write-once file cannot be completed after its commit, so it must be committed whole
            // or not at all.
            let is_fragment = matches!(error, dfs_client::Error::SpaceRefused(_))
                && self.inode.is_write_once()
                && self.inode.state() == FileState::Private;
            if has_stalled || is_fragment || self.file.failure().is_some() {
                self.inode.fail(self.failures, &error.clone().into());
            }
        }
        // The file may also have failed in another operation, which discards this change too.
        if let Some(handle) = self.handle {
            self.inode.report(handle, Syscall::Write)?;
        }
        let mut inner = self.inode.inner.lock();
        let size = self.file.size();
        // Read the epoch after the size. In the other order, the size could include growth by
        // another mount that the kernel does not know about.
        let is_followed = inner.sized_epoch == Some(self.inode.page_epoch_in(&inner));
        self.inode.change_kernel_size(&mut inner, |bounds| {
            bounds.include(size);
            if is_followed {
                bounds.set_min(size);
            }
        });
        drop(inner);
        self.inode.invalidate_stale_pages();
        Ok(outcome?)
    }
}

impl Drop for ContentChange<'_> {
    fn drop(&mut self) {
        let mut inner = self.inode.inner.lock();
        inner.changes -= 1;
        self.inode.recover(&mut inner);
    }
}

/// A commit that is in progress. Dropping it moves the file to its next state.
struct RunningCommit {
    inode: Arc<OpenInode>,
    file: ClusterFile,
    action: FileAction,
    failures: u64,
    /// Whether there was anything to commit.
    has_changes: bool,
    _guard: OwnedRwLockReadGuard<()>,
}

impl RunningCommit {
    fn file(&self) -> &ClusterFile {
        &self.file
    }

    /// Ends the commit with the client's result.
    fn finish(
        self,
        outcome: Result<CommitOutcome, Error>,
        on_stall: StalledCommit,
    ) -> Result<(), Error> {
        match outcome {
            Ok(outcome) => {
                if self.has_changes {
                    self.inode.record_commit(outcome);
                }
                Ok(())
            }
            Err(error) => {
                // If the request was cancelled, for example because the process was killed while it
                // waited, the data that the process has written is kept (rule F2).
                let keeps_data = on_stall == StalledCommit::Keep || cancellation::check().is_err();
                if !keeps_data || self.file.failure().is_some() {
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
        let remaining =
            if inner.changes == 0 && !self.file.is_dirty() && self.file.failure().is_none() {
                Remaining::Nothing
            } else if inner.has_writer() {
                Remaining::Open
            } else {
                Remaining::Closed
            };
        self.inode
            .apply(&mut inner, FileEvent::CommitEnded(remaining));
    }
}
