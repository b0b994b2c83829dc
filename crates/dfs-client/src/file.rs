//! Open files.
//!
//! [`ClusterFile`] does the I/O and the waiting. `layers` holds the committed and uncommitted layers
//! of a file, `transaction` and `changes` one uncommitted layer, and `layout_cache` the committed
//! one. `resubmit` carries a commit over the expiry of its session, `logged` is a commit that the
//! log of write-behind sends, and `salvage` saves the data of a failed file.
//!
//! Locks, in the order in which they are taken:
//!
//! | lock          | held                                                        |
//! |---------------|-------------------------------------------------------------|
//! | `commit_lock` | for a whole commit, and while an uncreated inode is changed |
//! | `write_lock`  | for a whole write, and while a commit takes the changes     |
//! | `state`       | never across an await; the only lock that readers take      |

mod changes;
mod context;
mod layers;
mod layout_cache;
mod logged;
mod new_inode;
mod registry;
mod resubmit;
mod salvage;
mod transaction;

use std::{collections::BTreeMap, fmt, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_os::failpoint::{self, Failpoint};
use dfs_rpc::request_id;
use dfs_types::{
    Attr, ChunkId, ChunkRef, ErrorCode, FileKind, InodeId, SetAttr, XattrPresence,
    acl::{ACCESS_ACL_XATTR, PosixAcl},
    commit::{
        CommitPrecondition, Edit, FileCommit, NameReservation, NewInode, NewLink, SupersededFiles,
    },
    id::Pin,
    layout::FILE_SIZE_MAX,
};
use futures::{StreamExt as _, stream};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Notify, OwnedMutexGuard},
    time::Instant,
};

pub(crate) use context::{FileContext, SharedFileState};
pub use layers::CommitOutcome;
pub(crate) use layers::{LOGGED_FILE_BYTES_MAX, LoggableFile};
pub(crate) use logged::LoggedCommit;

use crate::{
    CallingThread, Error, FileVersion, NewFile, PinGuard, PutCondition, XattrMode,
    meta_client::{MetaClient, Retry},
    read::{ReadAhead, Span, SpanData, SpanSource},
    reservation::{InheritedAttr, Reservation, ReserveMode, ReserveOutcome},
    session::Session,
    types::{check_name, check_not_snapshot},
    write::{Committed, new_staging_inode, send_commit, send_commits},
};
use changes::{Location, SealedChunk};
use layers::FileLayers;
use layout_cache::{LayoutCache, PAGE_EXTENTS};
use new_inode::PendingInode;
use registry::BufferOwner;
use resubmit::EarlierAttempts;
use transaction::{Transaction, UploadGroup};

/// A write of up to this many bytes is applied entirely or not at all.
const ATOMIC_WRITE_BYTES: usize = 1 << 20;
/// Time after which an [`AppendEnd::MayContinue`] append is taken to be complete.
const APPEND_CONTINUATION_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of files of a batch whose last chunks are uploaded concurrently.
const BATCH_UPLOADS_MAX: usize = 64;
/// Delay before a read is retried whose new capability was rejected too. A storage node may not
/// have received the current keys yet.
const CAPABILITY_RETRY_DELAY: Duration = Duration::from_millis(500);

/// How long a commit may take, and where it may cut a stream of appends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CommitMode {
    /// The caller waits at most until the deadline, unless [`crate::Options::hard`] is set.
    Foreground,
    /// The caller waits through an outage of any length.
    Background,
    /// Like `Background`, but waits up to 2 s for the end of an [`AppendEnd::MayContinue`] append.
    Periodic,
}

/// Whether an append ends a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppendEnd {
    /// A commit may end after this data.
    Complete,
    /// The next append may belong to the same `write` system call, which the kernel has split.
    MayContinue,
}

/// The target of [`ClusterFile::seek`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Seek {
    /// The next stored byte.
    Data,
    /// The next byte in a hole. The end of the file counts as a hole.
    Hole,
}

/// The spans of a range at one instant, except for the parts that are in staging inodes.
#[derive(Default)]
struct ReadPlan {
    spans: Vec<Span>,
    staged: Vec<StagedRange>,
}

struct StagedRange {
    /// Offset in the file that is being read.
    offset: u64,
    staging: ClusterFile,
    /// Range in the staging inode.
    range: Range<u64>,
}

/// Why a layout is fetched.
enum LayoutRequest {
    /// To learn whether the file has changed.
    Revalidate,
    /// To get the extents from `offset` on, without evicting those in `needed`.
    Page { offset: u64, needed: Range<u64> },
}

#[derive(Clone, Copy)]
enum WritePosition {
    At(u64),
    End(AppendEnd),
}

/// The commit of one file of a batch, whose chunks are stored.
struct PreparedCommit {
    /// Position of the file in the batch.
    index: usize,
    uploads: Arc<UploadGroup>,
    commit: FileCommit,
}

/// How a [`ClusterFile`] was obtained.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FileOrigin {
    Opened,
    Created,
}

/// An open regular file: its attributes, its cached layout, and uncommitted changes on top.
///
/// Clones share all state. Changes are visible to this file's readers immediately, and to other
/// clients after [`ClusterFile::commit`]. The file stays usable if it is unlinked. Dropping the last
/// clone discards uncommitted changes. If this file has created the inode under the write-once
/// policy, it also seals the inode, after which the cluster rejects all changes of the content.
///
/// # Failure
/// Uploads and commits are retried through an outage of any length. A caller that is waiting for
/// them gets [`Error::Stalled`] at its deadline, and the changes are kept. If instead the cluster
/// or the quota is full, or the cluster rejects a commit, the file *fails*: its changes are dropped,
/// and reads, writes and commits return the error until [`ClusterFile::discard`] is called. After
/// [`Client::enable_salvage`](crate::Client::enable_salvage), the dropped data goes to the trash.
///
/// Changes survive the expiry of the session. They fail with [`Error::WritesLost`] if another client
/// has changed the file or taken its name, if they include a clone, or if the session held an
/// exclusive lock or created the file exclusively.
/// Even a clean file fails, with [`Error::LockLost`], if the client loses a lock on it.
///
/// # Cancel safety
/// Every future may be dropped. A write of up to 1 MiB is applied entirely or not at all, and a
/// commit that has started continues in the background.
#[derive(Clone)]
pub struct ClusterFile {
    inner: Arc<FileInner>,
}

struct FileInner {
    context: Arc<FileContext>,
    ino: InodeId,
    /// Identifies this object within the client.
    serial: u64,
    origin: FileOrigin,
    commit_lock: Arc<tokio::sync::Mutex<()>>,
    write_lock: tokio::sync::Mutex<()>,
    state: Mutex<FileLayers<ClusterFile>>,
    /// Time of the last append, if it may be continued.
    incomplete_append: Mutex<Option<Instant>>,
    /// Notified when an upload, a commit or an incomplete append ends, and on discard.
    changed: Notify,
    _pin: PinGuard,
}

impl Drop for FileInner {
    fn drop(&mut self) {
        self.context.registry().remove(self.serial);
        let state = self.state.get_mut();
        if self.origin == FileOrigin::Created
            && state.committed_attr().write_once
            && state.pending_inode().is_none()
        {
            self.context.meta().seal_later(state.session(), self.ino);
        }
    }
}

impl fmt::Debug for ClusterFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ClusterFile").field(&self.ino()).finish()
    }
}

impl ClusterFile {
    fn new(
        context: &Arc<FileContext>,
        session: Arc<Session>,
        pin: PinGuard,
        attr: Attr,
        pending_inode: Option<PendingInode>,
    ) -> Self {
        let ino = attr.ino;
        let origin = match pending_inode {
            Some(_) => FileOrigin::Created,
            None => FileOrigin::Opened,
        };
        let layout = LayoutCache::new(context.registry().cached_ranges());
        let lock_losses = context.meta().sessions().lost_locks().end();
        let layers = FileLayers::new(session, lock_losses, attr, layout, pending_inode);
        let inner = FileInner {
            context: context.clone(),
            ino,
            serial: context.registry().next_serial(),
            origin,
            commit_lock: Arc::default(),
            write_lock: tokio::sync::Mutex::default(),
            state: Mutex::new(layers),
            incomplete_append: Mutex::default(),
            changed: Notify::new(),
            _pin: pin,
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// See [`Client::open_file`](crate::Client::open_file).
    pub(crate) async fn open(context: &Arc<FileContext>, ino: InodeId) -> Result<Self, Error> {
        // Pin first, so that the inode cannot be released after the response.
        let pin = context.meta().sessions().pin(Pin::Inode(ino));
        let session = context.meta().session_for_read().await?;
        let source = match context.meta().cache().layout(ino) {
            Some(cached) => cached,
            None => Box::pin(context.locator().first_page(ino, PAGE_EXTENTS)).await?,
        };
        let attr = source.attr().clone();
        let file = Self::new(context, session, pin, attr.clone(), None);
        let layout = Some(source.layout().clone());
        file.state().install(attr.data_version, attr, layout, 0..0);
        Ok(file)
    }

    /// Returns an empty file that its first commit creates with the reserved name.
    pub(crate) fn new_named(context: &Arc<FileContext>, reservation: Reservation) -> Self {
        let session = reservation.session().clone();
        let ino = reservation.get().ino;
        let inherited = reservation.inherited();
        let pending = PendingInode::new(reservation.new_inode(), Some(reservation));
        Self::new_uncreated(context, session, ino, inherited, pending)
    }

    /// Returns an empty file without a name, in the subvolume of the directory `dir`.
    pub(crate) async fn new_unnamed(
        context: &Arc<FileContext>,
        dir: &Attr,
        file: NewFile,
    ) -> Result<Self, Error> {
        let (session, ino) = context.meta().allocate_inode().await?;
        let inherited = InheritedAttr {
            subvolume: dir.subvolume,
            write_once: dir.write_once,
        };
        let inode = NewInode {
            mode: file.mode & 0o7777 & !file.umask,
            uid: file.uid,
            gid: file.gid,
            ..new_staging_inode(context.meta(), dir.ino)
        };
        let pending = PendingInode::new(inode, None);
        Ok(Self::new_uncreated(
            context, session, ino, inherited, pending,
        ))
    }

    fn new_uncreated(
        context: &Arc<FileContext>,
        session: Arc<Session>,
        ino: InodeId,
        inherited: InheritedAttr,
        pending: PendingInode,
    ) -> Self {
        let inode = pending.inode();
        let now = inode.btime;
        let attr = Attr {
            ino,
            kind: FileKind::File,
            mode: inode.mode,
            uid: inode.uid,
            gid: inode.gid,
            size: 0,
            nlink: 0,
            atime: now,
            mtime: now,
            ctime: now,
            btime: now,
            rdev: 0,
            generation: 0,
            data_version: 0,
            allocated_bytes: 0,
            allocated_blocks: 0,
            xattrs: XattrPresence::default(),
            subvolume: inherited.subvolume,
            write_once: inherited.write_once,
        };
        let pin = context.meta().sessions().pin(Pin::Inode(ino));

        Self::new(context, session, pin, attr, Some(pending))
    }

    fn state(&self) -> MutexGuard<'_, FileLayers<ClusterFile>> {
        self.inner.state.lock()
    }

    /// Locks the state, unless the file has failed.
    fn checked_state(&self) -> Result<MutexGuard<'_, FileLayers<ClusterFile>>, Error> {
        let mut state = self.state();
        state.notice_losses(self.meta().sessions().lost_locks());
        if let Err(error) = state.check() {
            // The check may just have dropped uploads that other tasks are waiting for.
            self.inner.changed.notify_waiters();
            return Err(error);
        }
        Ok(state)
    }

    fn context(&self) -> &Arc<FileContext> {
        &self.inner.context
    }

    fn meta(&self) -> &Arc<MetaClient> {
        self.inner.context.meta()
    }

    /// Waits until `poll` returns a value or the file fails.
    async fn wait_for<T>(
        &self,
        mut poll: impl FnMut(&mut FileLayers<ClusterFile>) -> Option<T>,
    ) -> Result<T, Error> {
        loop {
            let changed = self.inner.changed.notified();
            if let Some(value) = poll(&mut *self.checked_state()?) {
                return Ok(value);
            }
            changed.await;
        }
    }

    /// Runs `work`, which waits for background activity, until the caller's deadline.
    async fn within_deadline<T>(
        &self,
        verb: &str,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        match self.context().writer().within_deadline(work).await {
            Some(result) => result,
            None => Err(self.stalled(verb)),
        }
    }

    fn stalled(&self, verb: &str) -> Error {
        self.meta().stalled(format!("{verb} inode {}", self.ino()))
    }

    /// Returns the inode number.
    #[must_use]
    pub fn ino(&self) -> InodeId {
        self.inner.ino
    }

    /// Returns the attributes, including uncommitted changes. While there are any,
    /// `allocated_bytes` and `allocated_blocks` are upper bounds. `generation` and `data_version`
    /// describe the committed state, and are 0 before the first commit.
    #[must_use]
    pub fn attr(&self) -> Attr {
        self.state().attr()
    }

    /// Returns the size in bytes, including uncommitted changes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.state().size()
    }

    /// Returns whether there is anything to commit, or a commit is in flight.
    #[must_use]
    pub fn is_dirty(&self) -> bool {
        self.state().is_dirty()
    }

    /// Returns whether the inode is known to exist in the cluster.
    #[must_use]
    pub fn is_created(&self) -> bool {
        self.state().pending_inode().is_none()
    }

    /// Returns whether the first commit of the file is in the log of write-behind.
    #[must_use]
    pub fn is_logged(&self) -> bool {
        self.state().is_logged()
    }

    /// Returns whether that commit includes all changes so far.
    #[must_use]
    pub fn is_covered_by_log(&self) -> bool {
        self.state().is_covered_by_log()
    }

    /// Puts the commit of a new and small file into the log, if `append` accepts it. Returns whether it has.
    pub(crate) fn enter_log(&self, append: impl FnOnce(&LoggableFile) -> bool) -> bool {
        let (Ok(_commit_guard), Ok(_write_guard)) = (
            self.inner.commit_lock.try_lock(),
            self.inner.write_lock.try_lock(),
        ) else {
            return false;
        };
        let Ok(mut state) = self.checked_state() else {
            return false;
        };
        let logged = state.loggable().filter(append);
        logged.map(|file| state.enter_log(file.bytes)).is_some()
    }

    /// Returns a counter that grows whenever the content changes other than through this file:
    /// when a refresh, commit or read notices another client's commit, and when uncommitted changes
    /// are dropped.
    #[must_use]
    pub fn content_epoch(&self) -> u64 {
        self.state().content_epoch()
    }

    /// Returns the error with which the file has [failed](Self#failure), if any.
    #[must_use]
    pub fn failure(&self) -> Option<Error> {
        self.checked_state().err()
    }

    /// Drops all uncommitted changes and clears a failure. A commit in flight is given up, but may
    /// still be applied. A file that is not created yet also loses its name.
    pub fn discard(&self) {
        let mut state = self.state();
        state.notice_losses(self.meta().sessions().lost_locks());
        state.discard();
        drop(state);
        self.inner.changed.notify_waiters();
    }

    /// Like [`ClusterFile::discard`], but treats the data like that of a failed file; see
    /// [`Client::enable_salvage`](crate::Client::enable_salvage).
    pub fn salvage(&self) {
        self.state().salvage();
        self.inner.changed.notify_waiters();
    }

    /// Adopts attributes that another request has returned, unless they are outdated. Returns false
    /// if they belong to newer content, which only [`ClusterFile::refresh`] can adopt.
    pub fn update_attr(&self, attr: &Attr) -> bool {
        let mut state = self.state();
        state.update_attr(attr);
        attr.data_version <= state.data_version()
    }

    /// Changes attributes with the next commit, and returns the new attributes.
    ///
    /// # Errors
    /// The file has failed, `ReadOnly` in a snapshot, or `SessionExpired` if the client has no
    /// session at the moment.
    pub fn set_attr(&self, change: SetAttr) -> Result<Attr, Error> {
        check_not_snapshot(self.ino())?;
        let context = self.context();
        let mut state = self.checked_state()?;
        let session = context.meta().sessions().live_session().ok_or_else(|| {
            let operation = format!("set the attributes of inode {}", self.ino());
            Error::rejected(ErrorCode::SessionExpired, operation)
        })?;
        self.check_caller()?;
        state.set_session(session);
        state
            .dirty(context)
            .set_attr(change, context.meta().clock().now());
        Ok(state.attr())
    }

    /// Makes the next commit fail, and the file with it, unless `precondition` holds.
    pub(crate) fn set_precondition(&self, precondition: CommitPrecondition) {
        self.state().set_precondition(precondition);
    }

    /// Returns a reader with its own read-ahead state.
    #[must_use]
    pub fn reader(&self) -> FileReader {
        FileReader {
            file: self.clone(),
            read_ahead: self.context().new_read_ahead(),
        }
    }

    /// Fetches the committed attributes and layout, and returns whether the content has changed.
    /// Uncommitted changes stay on top of the new content.
    ///
    /// # Errors
    /// The deadline expired, or `NotFound` if the file was deleted while the client had no session.
    /// The file keeps its attributes and layout.
    pub async fn refresh(&self) -> Result<bool, Error> {
        let epoch = self.content_epoch();
        let was_created = self.is_created();
        match self.fetch_layout(LayoutRequest::Revalidate).await {
            Err(error) if error.code() == ErrorCode::NotFound && !was_created => {}
            result => drop(result?),
        }
        Ok(self.content_epoch() != epoch)
    }

    /// Fetches and installs a page of the layout, and returns the offset at which it ends.
    async fn fetch_layout(&self, request: LayoutRequest) -> Result<u64, Error> {
        let requested_at = self.state().data_version();
        let (offset, needed, unless_version) = match request {
            LayoutRequest::Revalidate => (0, 0..0, Some(requested_at)),
            LayoutRequest::Page { offset, needed } => (offset, needed, None),
        };
        let page = self
            .context()
            .locator()
            .layout_page(self.ino(), offset, PAGE_EXTENTS, unless_version)
            .await?;
        let end = page.layout.as_ref().map_or(u64::MAX, |layout| layout.end);
        let install = async {
            loop {
                let changed = self.inner.changed.notified();
                {
                    let mut state = self.state();
                    if state.can_install(page.attr.data_version) {
                        state.install(requested_at, page.attr, page.layout, needed);
                        return Ok(end);
                    }
                }
                changed.await;
            }
        };
        self.within_deadline("get the layout of", install).await
    }

    async fn plan_read(&self, range: Range<u64>) -> Result<ReadPlan, Error> {
        loop {
            let planned = plan_cached(&*self.checked_state()?, range.clone());
            let offset = match planned {
                Ok(plan) => return Ok(plan),
                Err(unknown_offset) => unknown_offset,
            };
            let needed = range.clone();
            Box::pin(self.fetch_layout(LayoutRequest::Page { offset, needed })).await?;
        }
    }

    /// Fetches the layout of `range` again, because a chunk in it no longer exists or its
    /// capability has expired.
    pub(crate) async fn reload(&self, range: Range<u64>) -> Result<(), Error> {
        if self.is_created() {
            self.reload_committed(range.clone()).await?;
        }
        for part in self.plan_read(range).await?.staged {
            part.staging.reload_committed(part.range).await?;
        }
        Ok(())
    }

    async fn reload_committed(&self, range: Range<u64>) -> Result<(), Error> {
        let mut offset = range.start;
        while offset < range.end {
            let needed = range.clone();
            offset = self
                .fetch_layout(LayoutRequest::Page { offset, needed })
                .await?;
        }
        Ok(())
    }

    /// Returns the offset of the next data or hole at or after `offset`, like lseek(2). Returns
    /// `None` if `offset` is not within the file, or if data is wanted and only a hole follows.
    ///
    /// # Errors
    /// The file has failed, or its layout cannot be fetched before the deadline.
    pub async fn seek(&self, offset: u64, whence: Seek) -> Result<Option<u64>, Error> {
        let mut at = offset;
        loop {
            let staged = {
                let state = self.checked_state()?;
                loop {
                    let size = state.size();
                    if at >= size {
                        return Ok((whence == Seek::Hole && offset < size).then_some(size));
                    }
                    let (location, length) = state.locate(at);
                    match location {
                        Location::Unknown => break None,
                        Location::Staged(ino, start) => {
                            break Some((state.staging_file(ino), start..start + length));
                        }
                        _ if matches!(location, Location::Hole) == (whence == Seek::Hole) => {
                            return Ok(Some(at));
                        }
                        _ => at += length,
                    }
                }
            };
            let Some((staging, range)) = staged else {
                let needed = at..at;
                self.fetch_layout(LayoutRequest::Page { offset: at, needed })
                    .await?;
                continue;
            };
            match Box::pin(staging.seek(range.start, whence)).await? {
                Some(found) if found < range.end => return Ok(Some(at + (found - range.start))),
                _ => at += range.end - range.start,
            }
        }
    }

    /// Writes `data` at `offset`. Waits only while the memory budget is exhausted or too many chunks
    /// are in flight. If the range reaches uncommitted appended data, the file is committed first.
    ///
    /// # Errors
    /// `TooLarge`, `ReadOnly` in a snapshot, [`Error::Stalled`], or the file has [failed](Self#failure).
    /// [`Error::QuotaFull`], with which the file fails only if it is new or its content was replaced.
    pub async fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), Error> {
        self.write(WritePosition::At(offset), data).await
    }

    /// Writes `data` at the end of the file. The commit places it after whatever other clients have
    /// added by then.
    ///
    /// # Errors
    /// Same as [`ClusterFile::write_at`].
    pub async fn append(&self, data: &[u8], end: AppendEnd) -> Result<(), Error> {
        self.write(WritePosition::End(end), data).await
    }

    async fn write(&self, mut position: WritePosition, data: &[u8]) -> Result<(), Error> {
        if data.is_empty() {
            return self.checked_state().map(drop);
        }
        let reach = match position {
            WritePosition::At(offset) => self.checked_end(offset, data.len() as u64)?,
            WritePosition::End(_) => 0,
        };
        let _guard = self.lock_for_change(reach, Some(data.len() as u64)).await?;
        if let WritePosition::End(_) = position {
            self.checked_end(self.size(), data.len() as u64)?;
        }
        for piece in data.chunks(ATOMIC_WRITE_BYTES) {
            self.within_deadline("write", self.wait_for_capacity(piece.len()))
                .await?;
            let added_bytes = match position {
                WritePosition::At(offset) => {
                    let end = offset + piece.len() as u64;
                    end.saturating_sub(self.size().max(offset))
                }
                WritePosition::End(_) => piece.len() as u64,
            };
            self.check_quota(added_bytes).await?;
            self.buffer(position, piece, added_bytes)?;
            if let WritePosition::At(offset) = &mut position {
                *offset += piece.len() as u64;
            }
        }
        match position {
            WritePosition::At(_) => {}
            WritePosition::End(AppendEnd::Complete) => self.complete_append(),
            WritePosition::End(AppendEnd::MayContinue) => {
                *self.inner.incomplete_append.lock() = Some(Instant::now());
            }
        }
        Ok(())
    }

    /// Records that the last append does not continue, although it was [`AppendEnd::MayContinue`].
    pub fn complete_append(&self) {
        if self.inner.incomplete_append.lock().take().is_some() {
            self.inner.changed.notify_waiters();
        }
    }

    fn checked_end(&self, offset: u64, length: u64) -> Result<u64, Error> {
        let end = offset.checked_add(length);
        end.filter(|end| *end <= FILE_SIZE_MAX)
            .ok_or(Error::FileTooLarge {
                ino: self.ino(),
                limit: FILE_SIZE_MAX,
            })
    }

    /// Takes the write lock for a change of the bytes before the offset `reach`. A write passes the number
    /// of its bytes.
    async fn lock_for_change(
        &self,
        reach: u64,
        written_bytes: Option<u64>,
    ) -> Result<tokio::sync::MutexGuard<'_, ()>, Error> {
        check_not_snapshot(self.ino())?;
        let lock = async {
            loop {
                let guard = self.inner.write_lock.lock().await;
                if self.checked_state()?.must_commit_before(reach) {
                    drop(guard);
                    Box::pin(self.commit(CommitMode::Background)).await?;
                    continue;
                }
                if !self
                    .state()
                    .admit_change(written_bytes, |bytes| self.meta().log().reserve(bytes))
                {
                    drop(guard);
                    self.meta().drain_log().await?;
                    continue;
                }
                self.ensure_session().await?;
                return Ok(guard);
            }
        };
        self.within_deadline("write", lock).await
    }

    /// Call with the checked state locked until the change is applied: a loss is then either found
    /// here, or finds the file dirty.
    fn check_caller(&self) -> Result<(), Error> {
        let caller = CallingThread::current();
        self.meta()
            .sessions()
            .lost_locks()
            .check_caller(caller, Some(self.ino()))
    }

    /// Moves a clean file to a session that is known to be alive, because changes that are made in
    /// an expired session must be uploaded twice, and can conflict.
    async fn ensure_session(&self) -> Result<(), Error> {
        let is_doubtful = {
            let state = self.state();
            let session = state.session();
            !state.is_dirty() && (session.is_lost() || session.lease_may_be_expired())
        };
        if is_doubtful {
            let session = Box::pin(self.meta().verified_session()).await?;
            self.state().set_session(session);
        }
        Ok(())
    }

    /// Applies backpressure to a write of `length` bytes.
    async fn wait_for_capacity(&self, length: usize) -> Result<(), Error> {
        let context = self.context();
        let uploads_max = context.meta().options().parallel_uploads.max(1);
        let has_capacity = self
            .wait_for(|state| {
                (state.uploads_in_flight() <= uploads_max).then(|| state.has_capacity_for(length))
            })
            .await?;
        if !has_capacity {
            context.registry().wait_for_memory(context.memory()).await;
        }
        Ok(())
    }

    /// Rejects a change that adds `added_bytes` of data beyond the end, if it exceeds the quota.
    async fn check_quota(&self, added_bytes: u64) -> Result<(), Error> {
        let Some(growth) = self.state().growth(added_bytes) else {
            return Ok(());
        };
        self.context()
            .quotas()
            .admit(growth)
            .await
            .inspect_err(|error| {
                self.state().reject_write(error);
                self.inner.changed.notify_waiters();
            })
    }

    /// Buffers `data`, of which `added_bytes` lie beyond the end of the file.
    fn buffer(&self, position: WritePosition, data: &[u8], added_bytes: u64) -> Result<(), Error> {
        let context = self.context();
        let mut state = self.checked_state()?;
        self.check_caller()?;
        let allocates = !state.has_capacity_for(data.len());
        let transaction = state.dirty(context);
        transaction.touch(context.meta().clock().now());
        transaction.record_growth(added_bytes);
        let filled = match position {
            WritePosition::At(offset) => transaction.changes.write(offset, data),
            WritePosition::End(_) => transaction.changes.append(data),
        };
        let uploads = transaction.uploads().clone();
        drop(state);
        if allocates {
            let file = Arc::downgrade(&self.inner);
            context.registry().add_buffering(self.inner.serial, file);
        }
        for chunk in filled {
            self.spawn_upload(uploads.clone(), chunk);
        }
        Ok(())
    }

    fn spawn_upload(&self, uploads: Arc<UploadGroup>, chunk: SealedChunk) {
        let request = self.state().placement_request(&uploads);
        // The task must not keep the file open: dropping the file cancels the upload.
        let file = Arc::downgrade(&self.inner);
        self.meta().tasks().spawn(request_id::propagate(async move {
            let index = chunk.index;
            if let Some(result) = uploads.upload(chunk, request).await
                && let Some(inner) = file.upgrade()
            {
                Self { inner }.finish_upload(&uploads, index, result);
            }
        }));
    }

    fn finish_upload(
        &self,
        uploads: &Arc<UploadGroup>,
        index: u32,
        result: Result<ChunkRef, Error>,
    ) {
        self.state().finish_upload(uploads, index, result);
        self.inner.changed.notify_waiters();
    }

    /// Applies a change of the bytes before the offset `reach` that needs no buffer.
    async fn change(
        &self,
        reach: u64,
        apply: impl FnOnce(&mut Transaction<Self>),
    ) -> Result<(), Error> {
        let context = self.context();
        let _guard = self.lock_for_change(reach, None).await?;
        let mut state = self.checked_state()?;
        self.check_caller()?;
        let transaction = state.dirty(context);
        transaction.touch(context.meta().clock().now());
        apply(transaction);
        Ok(())
    }

    /// Sets the size to `size` bytes. Bytes that are cut off do not go to the trash.
    ///
    /// # Errors
    /// Same as [`ClusterFile::write_at`].
    pub async fn truncate(&self, size: u64) -> Result<(), Error> {
        self.checked_end(size, 0)?;
        self.change(size, |transaction| transaction.changes.truncate(size))
            .await
    }

    /// Sets the size to `size` bytes, unless the file is already at least that large.
    ///
    /// # Errors
    /// Same as [`ClusterFile::write_at`].
    pub async fn extend(&self, size: u64) -> Result<(), Error> {
        self.checked_end(size, 0)?;
        if size <= self.checked_state()?.size() {
            return Ok(());
        }
        self.change(size, |transaction| transaction.changes.extend(size))
            .await
    }

    /// Turns `length` bytes at `offset` into a hole, without changing the size.
    ///
    /// # Errors
    /// Same as [`ClusterFile::write_at`].
    pub async fn punch_hole(&self, offset: u64, length: u64) -> Result<(), Error> {
        let end = offset
            .saturating_add(length)
            .min(self.checked_state()?.size());
        if offset >= end {
            return Ok(());
        }
        self.change(end, |transaction| {
            transaction.changes.punch_hole(offset..end)
        })
        .await
    }

    /// Empties the file, like `O_TRUNC`. The next commit moves the old content to the trash.
    ///
    /// # Errors
    /// Same as [`ClusterFile::write_at`].
    pub async fn replace_content(&self) -> Result<(), Error> {
        self.change(0, |transaction| transaction.changes.replace())
            .await
    }

    /// Clones `length` bytes at `source_offset` of `source`, which may be this file, to `offset`.
    /// No data is copied, and later changes of the source have no effect on the clone.
    ///
    /// Returns the number of bytes cloned, which is less than `length` at the end of the source.
    /// Returns `None` without doing anything if the source has uncommitted changes.
    ///
    /// # Errors
    /// Same as [`ClusterFile::write_at`], or the deadline expired.
    pub async fn copy_from(
        &self,
        source: &Self,
        source_offset: u64,
        offset: u64,
        length: u64,
    ) -> Result<Option<u64>, Error> {
        if source.checked_state()?.is_dirty() {
            return Ok(None);
        }
        if length == 0 || source_offset >= FILE_SIZE_MAX || !source.is_created() {
            return Ok(Some(0));
        }
        let staging = source.clone_to_staging(source_offset, length).await?;
        let attr = staging.attr();
        let cloned = attr.size;
        if cloned > 0 {
            let end = self.checked_end(offset, cloned)?;
            let overwritten_bytes = self.size().saturating_sub(offset);
            let added_bytes = attr.allocated_bytes.saturating_sub(overwritten_bytes);
            // The clones in a file without a name count only when it gets one.
            if self.attr().nlink > 0 {
                self.check_quota(added_bytes).await?;
            }
            self.change(end, |transaction| {
                transaction.record_growth(added_bytes);
                transaction.insert_staged(offset, staging, &attr)
            })
            .await?;
        }
        Ok(Some(cloned))
    }

    /// Creates an unnamed inode whose content is a range of this file's committed content.
    async fn clone_to_staging(&self, source_offset: u64, length: u64) -> Result<Self, Error> {
        let context = self.context();
        context.meta().verified_session().await?;
        let (session, ino) = context.meta().allocate_inode().await?;
        let pin = context.meta().sessions().pin(Pin::Inode(ino));
        let mut commit = FileCommit::new(ino);
        commit.create = Some(new_staging_inode(self.meta(), InodeId::ROOT));
        commit.edits.push(Edit::Copy {
            source: self.ino(),
            source_offset,
            offset: 0,
            length: length.min(FILE_SIZE_MAX - source_offset),
        });
        let committed = send_commit(self.meta(), &session, commit)
            .await
            .map_err(|error| error.context(format!("clone inode {}", self.ino())))?;
        failpoint::hit(Failpoint::CommitStaged);
        Ok(Self::new(context, session, pin, committed.attr, None))
    }

    /// Atomically makes all changes that finished before this call durable and visible to other
    /// clients. Commits of one file are serialized, but reads and writes may continue. A clean file
    /// needs no request.
    ///
    /// # Errors
    /// [`Error::Stalled`], in which case the commit continues in the background, or the file has
    /// [failed](Self#failure) or was discarded.
    pub async fn commit(&self, mode: CommitMode) -> Result<CommitOutcome, Error> {
        Self::commit_all(self.context(), std::slice::from_ref(self), mode)
            .await
            .remove(0)
    }

    /// See [`Client::commit_files`](crate::Client::commit_files).
    pub(crate) async fn commit_all(
        context: &Arc<FileContext>,
        files: &[Self],
        mode: CommitMode,
    ) -> Vec<Result<CommitOutcome, Error>> {
        // A file may be listed twice. The map also gives a lock order that cannot deadlock.
        let mut index_by_serial = BTreeMap::new();
        let mut distinct = Vec::new();
        for file in files {
            index_by_serial.entry(file.inner.serial).or_insert_with(|| {
                distinct.push(file.clone());
                distinct.len() - 1
            });
            if mode != CommitMode::Periodic {
                file.complete_append();
            }
        }
        let commit = async {
            // The log needs the commit lock of its files, and one may enter it while it drains.
            let guards = loop {
                let log = context.meta().log();
                log.wait_for(log.end()).await;
                let mut guards = Vec::with_capacity(distinct.len());
                for index in index_by_serial.values() {
                    guards.push(
                        distinct[*index]
                            .inner
                            .commit_lock
                            .clone()
                            .lock_owned()
                            .await,
                    );
                }
                if !distinct.iter().any(Self::is_logged) {
                    break guards;
                }
            };
            let commit = Self::commit_locked(context.clone(), distinct, guards, mode);
            context.meta().tasks().run_to_completion(commit).await
        };
        let results = match mode {
            CommitMode::Foreground => context.writer().within_deadline(commit).await,
            CommitMode::Background | CommitMode::Periodic => Some(commit.await),
        };
        files
            .iter()
            .map(|file| match &results {
                Some(results) => results[index_by_serial[&file.inner.serial]].clone(),
                None => Err(file.stalled("commit")),
            })
            .collect()
    }

    async fn commit_locked(
        context: Arc<FileContext>,
        files: Vec<Self>,
        _commit_guards: Vec<OwnedMutexGuard<()>>,
        mode: CommitMode,
    ) -> Vec<Result<CommitOutcome, Error>> {
        let uploaded: Vec<_> = stream::iter(files.clone())
            .map(|file| file.upload_changes(mode))
            .buffered(BATCH_UPLOADS_MAX)
            .collect()
            .await;

        let mut results = Vec::with_capacity(files.len());
        let mut prepared = Vec::new();
        for (index, (file, uploads)) in files.iter().zip(uploaded).enumerate() {
            let result = uploads.and_then(|uploads| {
                let mut state = file.checked_state()?;
                if let Some(uploads) = uploads {
                    prepared.push(PreparedCommit {
                        index,
                        uploads,
                        commit: state.send_commit()?,
                    });
                }
                Ok(CommitOutcome {
                    attr: state.committed_attr().clone(),
                    parent: None,
                    intervened: false,
                })
            });
            results.push(result);
        }
        for batch in prepared.chunk_by(|a, b| Arc::ptr_eq(a.uploads.session(), b.uploads.session()))
        {
            let responses = Self::send_prepared(&context, batch).await;
            for (prepared, mut response) in batch.iter().zip(responses) {
                let file = &files[prepared.index];
                let mut commit = prepared.commit.clone();
                if let Err(error) = &response
                    && error.code() == ErrorCode::SessionExpired
                {
                    let resubmit = Box::pin(file.resubmit(&prepared.uploads, &mut commit, error));
                    response = tokio::select! {
                        biased;
                        response = resubmit => response,
                        () = prepared.uploads.cancelled() => Err(Error::ChangesDiscarded { ino: file.ino() }),
                    };
                }
                if let (Err(error), Some(CommitPrecondition::Claimed(_))) =
                    (&response, &commit.precondition)
                    && matches!(
                        error.code(),
                        ErrorCode::PreconditionFailed | ErrorCode::AlreadyExists
                    )
                {
                    response = Err(Error::NameLost { ino: file.ino() });
                }
                results[prepared.index] = file.state().finish_commit(commit, response);
                file.inner.changed.notify_waiters();
            }
        }
        results
    }

    /// Sends a non-empty batch of commits of one session, and returns a result for each.
    async fn send_prepared(
        context: &FileContext,
        batch: &[PreparedCommit],
    ) -> Vec<Result<Committed, Error>> {
        let session = batch[0].uploads.session();
        if session.is_lost() {
            let error = Error::rejected(ErrorCode::SessionExpired, "commit files");
            return vec![Err(error); batch.len()];
        }
        failpoint::hit(Failpoint::CommitChunksStored);
        let commits = batch
            .iter()
            .map(|prepared| prepared.commit.clone())
            .collect();
        let all_discarded = async {
            for prepared in batch {
                prepared.uploads.cancelled().await;
            }
        };
        let responses = tokio::select! {
            biased;
            responses = send_commits(context.meta(), session, commits, Retry::Forever) => responses,
            () = all_discarded => {
                let discarded = batch.iter().map(|prepared| prepared.commit.ino);
                discarded.map(|ino| Err(Error::ChangesDiscarded { ino })).collect()
            }
        };
        if responses.iter().any(Result::is_ok) {
            failpoint::hit(Failpoint::CommitAcknowledged);
        }
        responses
    }

    /// Repeats `commit`, which has failed with `expiry`, in the current session. Updates `commit` to
    /// what was sent.
    async fn resubmit(
        &self,
        uploads: &Arc<UploadGroup>,
        commit: &mut FileCommit,
        expiry: &Error,
    ) -> Result<Committed, Error> {
        let has_own_precondition = !matches!(
            commit.precondition,
            None | Some(CommitPrecondition::Claimed(_))
        );
        let mut expiry = expiry.clone();
        loop {
            let earlier = match expiry.is_ambiguous() {
                true => EarlierAttempts::MaybeApplied,
                false => EarlierAttempts::NotApplied,
            };
            let error = match self.resubmit_once(uploads, commit, earlier).await {
                Ok(committed) => return Ok(committed),
                Err(error) => error,
            };
            match (error.code(), earlier) {
                (ErrorCode::SessionExpired, EarlierAttempts::NotApplied) => expiry = error,
                (ErrorCode::SessionExpired, EarlierAttempts::MaybeApplied) => {}
                // The commit may conflict with its own earlier attempt.
                (_, EarlierAttempts::MaybeApplied) => return Err(expiry),
                (ErrorCode::PreconditionFailed | ErrorCode::AlreadyExists, _)
                    if !has_own_precondition =>
                {
                    return Err(Error::WritesLost { ino: self.ino() });
                }
                _ => return Err(error),
            }
        }
    }

    async fn resubmit_once(
        &self,
        uploads: &Arc<UploadGroup>,
        commit: &mut FileCommit,
        earlier: EarlierAttempts,
    ) -> Result<Committed, Error> {
        let lost = Error::WritesLost { ino: self.ino() };
        let (base_version, request) = {
            let state = self.checked_state()?;
            (state.base_version(), state.placement_request(uploads))
        };
        if !resubmit::guard_against_conflicts(commit, base_version, earlier) {
            return Err(lost);
        }
        let copies = match resubmit::store_again(self.context(), commit, request).await {
            Err(Error::ChunkLost { .. } | Error::CapabilityRejected { .. }) => return Err(lost),
            result => result?,
        };
        // Checked again, because further sessions may have expired with their locks.
        self.checked_state()?.continue_in(copies.session().clone());
        let commits = vec![commit.clone()];
        let mut responses =
            send_commits(self.meta(), copies.session(), commits, Retry::Forever).await;
        responses.remove(0)
    }

    /// Takes the changes for a commit and waits until their chunks are stored. Returns `None` if the
    /// file is clean.
    async fn upload_changes(self, mode: CommitMode) -> Result<Option<Arc<UploadGroup>>, Error> {
        let guard = self.lock_between_records(mode).await;
        let begun = self.checked_state()?.begin_commit(self.context());
        drop(guard);
        self.upload_begun(begun).await
    }

    /// Waits until the chunks of a commit that has just begun are stored.
    async fn upload_begun(
        &self,
        begun: Option<(Arc<UploadGroup>, Option<SealedChunk>)>,
    ) -> Result<Option<Arc<UploadGroup>>, Error> {
        let Some((uploads, last_chunk)) = begun else {
            return Ok(None);
        };
        // The last chunk is uploaded on this task, so that a small file needs no other.
        if let Some(chunk) = last_chunk {
            let index = chunk.index;
            let request = self.state().placement_request(&uploads);
            if let Some(result) = uploads.upload(chunk, request).await {
                self.finish_upload(&uploads, index, result);
            }
        }
        self.wait_for(|state| (!state.is_commit_uploading()).then_some(()))
            .await?;
        Ok(Some(uploads))
    }

    /// Takes the write lock. A periodic commit waits for a moment at which no append is incomplete,
    /// because another client's append could otherwise land in the middle of a record.
    async fn lock_between_records(&self, mode: CommitMode) -> tokio::sync::MutexGuard<'_, ()> {
        let give_up_at = Instant::now() + 2 * APPEND_CONTINUATION_TIMEOUT;
        loop {
            let guard = self.inner.write_lock.lock().await;
            let changed = self.inner.changed.notified();
            let appended_at = *self.inner.incomplete_append.lock();
            let wait_until = appended_at
                .map(|at| give_up_at.min(at + APPEND_CONTINUATION_TIMEOUT))
                .filter(|until| mode == CommitMode::Periodic && *until > Instant::now());
            let Some(wait_until) = wait_until else {
                return guard;
            };
            drop(guard);
            tokio::select! {
                biased;
                () = changed => {}
                () = tokio::time::sleep_until(wait_until) => {}
            }
        }
    }

    /// Waits for a commit in flight, and returns the commit lock if the file is still not created.
    async fn lock_if_uncreated(&self) -> Result<Option<tokio::sync::MutexGuard<'_, ()>>, Error> {
        if self.is_created() {
            return Ok(None);
        }
        let lock = async {
            loop {
                let guard = self.inner.commit_lock.lock().await;
                if !self.is_logged() {
                    return Ok(guard);
                }
                drop(guard);
                self.meta().drain_log().await?;
            }
        };
        let guard = self.within_deadline("change", lock).await?;
        Ok((!self.is_created()).then_some(guard))
    }

    /// Applies `change` and returns its result, unless the file is created.
    async fn change_uncreated<T>(
        &self,
        change: impl FnOnce(&mut PendingInode) -> T,
    ) -> Result<Option<T>, Error> {
        let _guard = self.lock_if_uncreated().await?;
        Ok(self.state().pending_inode().map(change))
    }

    /// Prevents the first commit from changing the modification time of the file's directory. Waits
    /// for a commit that is in flight.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn keep_parent_mtime(&self) -> Result<(), Error> {
        self.change_uncreated(PendingInode::keep_parent_mtime)
            .await
            .map(drop)
    }

    /// Reserves a name for a file that is not created yet, in place of the name that it had.
    /// Returns false without doing anything if the file is created.
    ///
    /// # Errors
    /// `AlreadyExists`, `NotFound`, `NotDirectory`, `NameTooLong`, `CrossDevice` if `parent` is in
    /// another subvolume, the deadline expired, or the file has failed. It keeps its old name.
    pub async fn set_name(&self, parent: InodeId, name: &[u8]) -> Result<bool, Error> {
        check_name("create", parent, name)?;
        let Some(_guard) = self.lock_if_uncreated().await? else {
            return Ok(false);
        };
        self.ensure_session().await?;
        let session = self.meta().session().await?;
        let attr = self.checked_state()?.attr();
        let request = NameReservation {
            parent,
            name: name.to_vec(),
            ino: attr.ino,
            mode: attr.mode,
            uid: attr.uid,
            gid: attr.gid,
            umask: 0,
            access_acl: Vec::new(),
        };
        let outcome =
            Reservation::request(self.meta(), &session, request, ReserveMode::Exclusive).await?;
        let ReserveOutcome::Reserved(reservation) = outcome else {
            return Err(Error::rejected(
                ErrorCode::AlreadyExists,
                format!("name inode {}", attr.ino),
            ));
        };
        self.checked_state()?.set_name(reservation)
    }

    /// Commits a file from [`Client::create_unnamed`](crate::Client::create_unnamed) as `name` in
    /// `parent`, with one request. Whatever has that name loses it atomically, as in a rename, provided
    /// that `condition` holds at that moment. The bits of `umask` are cleared from the mode, unless the
    /// directory has a default ACL. The files in `supersedes` are unlinked in the same step.
    ///
    /// # Errors
    /// After `NotFound`, if the directory no longer exists, the file keeps its content and can be
    /// published again. `PreconditionFailed`, `IsDirectory`, `NotPermitted` if the name belongs to a
    /// write-once file, `InvalidArgument` if this file has a name or was committed before, and those
    /// of [`ClusterFile::commit`].
    pub async fn publish(
        &self,
        parent: InodeId,
        name: &[u8],
        umask: u32,
        condition: Option<PutCondition>,
        supersedes: Option<SupersededFiles>,
    ) -> Result<CommitOutcome, Error> {
        check_name("create", parent, name)?;
        let guard = self.lock_if_uncreated().await?;
        self.ensure_session().await?;
        let precondition = condition.map(|condition| condition.at(parent, name.to_vec()));
        let link = NewLink::Replacing { umask };
        self.checked_state()?
            .prepare_publication(link, parent, name, precondition, supersedes)?;
        drop(guard);
        match self.commit(CommitMode::Foreground).await {
            // The name is reserved for a file that another client has not committed yet.
            Err(error) if error.code() == ErrorCode::AlreadyExists => Err(Error::rejected(
                ErrorCode::PreconditionFailed,
                "publish the file",
            )),
            result => result,
        }
    }

    /// Removes the name of a file that is not created yet. Returns false without doing anything if
    /// the file is created, also if another client has just created it.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn drop_name(&self) -> Result<bool, Error> {
        if self.unlinked_creation().is_some() {
            self.meta().drain_log().await?;
        }
        let Some(guard) = self.lock_if_uncreated().await? else {
            return Ok(false);
        };
        // Other clients may share the reservation. Creating the inode without a name ends it for
        // them too; otherwise the name would come back with this inode number.
        if let Some((session, commit)) = self.unlinked_creation() {
            let committed = send_commit(self.meta(), &session, commit).await?;
            if committed.attr.nlink > 0 {
                drop(guard);
                self.refresh().await?;
                return Ok(false);
            }
        }
        if let Some(pending) = self.state().pending_inode() {
            pending.drop_name();
        }
        Ok(true)
    }

    /// Returns a commit that creates this file empty and unlinked, and the session for it, if the file
    /// has a reserved name.
    fn unlinked_creation(&self) -> Option<(Arc<Session>, FileCommit)> {
        let mut state = self.checked_state().ok()?;
        let pending = state.pending_inode()?;
        let session = pending.reserving_session()?.clone();
        let inode = NewInode {
            link: NewLink::None,
            ..pending.inode().clone()
        };
        let commit = FileCommit {
            create: Some(inode),
            ..FileCommit::new(self.ino())
        };
        Some((session, commit))
    }

    /// Makes the first commit put the file into the trash instead of its directory. Returns false
    /// without doing anything if the file is created.
    ///
    /// # Errors
    /// [`Error::Stalled`] if a commit in flight does not finish before the deadline.
    pub async fn send_to_trash(&self) -> Result<bool, Error> {
        Ok(self
            .change_uncreated(PendingInode::send_to_trash)
            .await?
            .is_some())
    }

    /// Like [`Client::getxattr`](crate::Client::getxattr), but also works before the first commit.
    /// An access ACL reflects uncommitted changes of the mode.
    ///
    /// # Errors
    /// Same as [`Client::getxattr`](crate::Client::getxattr).
    pub async fn getxattr(&self, name: &[u8]) -> Result<Vec<u8>, Error> {
        let local = self
            .state()
            .pending_inode()
            .map(|pending| pending.getxattr(name));
        let value = match local {
            Some(result) => result.map_err(|code| self.xattr_error("get", name, code))?,
            None => self.meta().getxattr(self.ino(), name).await?,
        };
        if name != ACCESS_ACL_XATTR {
            return Ok(value);
        }
        let acl = PosixAcl::decode(&value).map_err(|code| self.xattr_error("get", name, code))?;
        Ok(acl.with_mode(self.attr().mode).encode())
    }

    /// Like [`Client::listxattr`](crate::Client::listxattr), but also works before the first
    /// commit.
    ///
    /// # Errors
    /// Same as [`Client::listxattr`](crate::Client::listxattr).
    pub async fn listxattr(&self) -> Result<Vec<Vec<u8>>, Error> {
        let local = self
            .state()
            .pending_inode()
            .map(|pending| pending.listxattr());
        match local {
            Some(names) => Ok(names),
            None => self.meta().listxattr(self.ino()).await,
        }
    }

    /// Like [`Client::setxattr`](crate::Client::setxattr). Before the first commit, the attribute
    /// is sent with that commit.
    ///
    /// # Errors
    /// Same as [`Client::setxattr`](crate::Client::setxattr).
    pub async fn setxattr(&self, name: &[u8], value: &[u8], mode: XattrMode) -> Result<(), Error> {
        if let Some(_guard) = self.lock_if_uncreated().await? {
            let local = self
                .state()
                .pending_inode()
                .map(|pending| pending.setxattr(name, value, mode));
            if let Some(result) = local {
                let access_acl = result.map_err(|code| self.xattr_error("set", name, code))?;
                // Under the commit lock, so that the ACL and its mode are committed together.
                if let Some(acl) = access_acl {
                    self.set_attr(SetAttr {
                        mode: Some(acl.apply_to_mode(self.attr().mode)),
                        ..SetAttr::default()
                    })?;
                }
                return Ok(());
            }
        }
        self.update_attr(&self.meta().setxattr(self.ino(), name, value, mode).await?);
        Ok(())
    }

    /// Like [`Client::removexattr`](crate::Client::removexattr), but also works before the first
    /// commit.
    ///
    /// # Errors
    /// Same as [`Client::removexattr`](crate::Client::removexattr).
    pub async fn removexattr(&self, name: &[u8]) -> Result<(), Error> {
        if let Some(result) = self
            .change_uncreated(|pending| pending.removexattr(name))
            .await?
        {
            return result.map_err(|code| self.xattr_error("remove", name, code));
        }
        self.update_attr(&self.meta().removexattr(self.ino(), name).await?);
        Ok(())
    }

    fn xattr_error(&self, verb: &str, name: &[u8], code: ErrorCode) -> Error {
        let name = name.escape_ascii();
        Error::rejected(
            code,
            format!("{verb} attribute \"{name}\" of inode {}", self.ino()),
        )
    }
}

impl SpanSource for ClusterFile {
    fn size(&self) -> u64 {
        Self::size(self)
    }

    async fn resolve(&self, range: Range<u64>) -> Result<Vec<Span>, Error> {
        let ReadPlan { mut spans, staged } = self.plan_read(range).await?;
        if staged.is_empty() {
            return Ok(spans);
        }
        // The content of a staging inode never changes, so it can be resolved later.
        for part in staged {
            for mut span in part.staging.plan_read(part.range.clone()).await?.spans {
                span.offset = span.offset - part.range.start + part.offset;
                spans.push(span);
            }
        }
        spans.sort_unstable_by_key(|span| span.offset);
        Ok(spans)
    }

    fn align_to_extents(&self, range: Range<u64>) -> u64 {
        let state = self.state();
        let mut at = range.start;
        while at < range.end.min(state.size()) {
            let (location, length) = state.locate(at);
            let is_cut = matches!(location, Location::Stored(..)) && at + length > range.end;
            if is_cut && at > range.start {
                return at;
            }
            at += length;
        }
        range.end
    }
}

impl BufferOwner for FileInner {
    fn upload_buffers(self: Arc<Self>) {
        let file = ClusterFile { inner: self };
        let sealed = file.state().seal_all();
        for (uploads, chunk) in sealed {
            file.spawn_upload(uploads, chunk);
        }
    }
}

/// Reads a [`ClusterFile`], including its uncommitted changes, with read-ahead.
pub struct FileReader {
    file: ClusterFile,
    read_ahead: Arc<ReadAhead>,
}

impl fmt::Debug for FileReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("FileReader").field(&self.file.ino()).finish()
    }
}

impl FileReader {
    /// Returns the file that is being read.
    #[must_use]
    pub fn file(&self) -> &ClusterFile {
        &self.file
    }

    /// Reads `len` verified bytes at `offset`, or fewer at the end of the file. The result never
    /// mixes two commits. Calls may run concurrently.
    ///
    /// # Errors
    /// `Io` if every replica is corrupt, `Unavailable` if no replica or no leader was reachable
    /// before the deadline, or the file has [failed](ClusterFile#failure).
    pub async fn read_at(&self, offset: u64, len: usize) -> Result<Vec<Bytes>, Error> {
        self.read(offset..offset.saturating_add(len as u64))
            .await
            .map_err(|error| error.context(format!("read inode {}", self.file.ino())))
    }

    /// Like [`FileReader::read_at`], but returns only bytes of `version`. A series of these reads
    /// therefore never mixes two commits.
    ///
    /// # Errors
    /// Also `PreconditionFailed` if the file has moved to another version.
    pub async fn read_version(
        &self,
        version: FileVersion,
        offset: u64,
        len: usize,
    ) -> Result<Vec<Bytes>, Error> {
        let pieces = self.read_at(offset, len).await?;
        if FileVersion::of(&self.file.attr()) != version {
            let operation = format!("read inode {} while it is being modified", self.file.ino());
            return Err(Error::rejected(ErrorCode::PreconditionFailed, operation));
        }
        Ok(pieces)
    }

    async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>, Error> {
        let mut spans = self.file.resolve(range.clone()).await?;
        let mut first_rejected_at = None;
        loop {
            let error = match self.read_ahead.read(&self.file, &spans).await {
                Ok(data) => return Ok(data),
                Err(error) => error,
            };
            let lost_chunk = match &error {
                Error::ChunkLost { chunk, .. } => Some(*chunk),
                Error::CapabilityRejected { .. } => {
                    if !self.pause_after_rejection(&mut first_rejected_at).await {
                        return Err(error);
                    }
                    Box::pin(self.file.reload(range.clone())).await?;
                    None
                }
                _ if error.code() == ErrorCode::Unavailable
                    && self.file.meta().waits_past_deadline() =>
                {
                    None
                }
                _ => return Err(error),
            };
            // Usually the chunk was overwritten or compacted after its extent was cached.
            if lost_chunk.is_some() {
                Box::pin(self.file.reload(range.clone())).await?;
            }
            spans = self.file.resolve(range.clone()).await?;
            if lost_chunk.is_some_and(|chunk| refers_to(&spans, chunk)) {
                return Err(error);
            }
        }
    }

    /// Returns whether a read whose capability was rejected may be retried. Waits first, unless this
    /// is the read's first rejection.
    async fn pause_after_rejection(&self, first_rejected_at: &mut Option<Instant>) -> bool {
        let Some(since) = *first_rejected_at else {
            *first_rejected_at = Some(Instant::now());
            return true;
        };
        let meta = self.file.meta();
        if since.elapsed() >= meta.options().deadline && !meta.waits_past_deadline() {
            return false;
        }
        let pause = tokio::time::sleep(CAPABILITY_RETRY_DELAY);
        meta.tasks()
            .stop_token()
            .run_until_cancelled(pause)
            .await
            .is_some()
    }
}

fn refers_to(spans: &[Span], id: ChunkId) -> bool {
    spans
        .iter()
        .any(|span| matches!(&span.data, SpanData::Chunk(chunk, _) if chunk.id == id))
}

/// Plans a read of `range`, or returns the first offset whose layout is not cached.
fn plan_cached(state: &FileLayers<ClusterFile>, range: Range<u64>) -> Result<ReadPlan, u64> {
    let end = range.end.min(state.size());
    let mut plan = ReadPlan::default();
    let mut at = range.start;
    while at < end {
        let (location, length) = state.locate(at);
        let length = length.min(end - at);
        let offset = at;
        at += length;
        let data = match location {
            Location::Unknown => return Err(offset),
            Location::Hole => SpanData::Zeros,
            Location::Buffered(buffer, start) => {
                let bytes = &buffer[start as usize..(start + length) as usize];
                SpanData::Memory(Bytes::copy_from_slice(bytes))
            }
            Location::Uploading(data, start) => {
                SpanData::Memory(data.slice(start as usize..(start + length) as usize))
            }
            Location::Stored(chunk, start) => SpanData::Chunk(chunk.clone(), start),
            Location::Staged(ino, start) => {
                plan.staged.push(StagedRange {
                    offset,
                    staging: state.staging_file(ino),
                    range: start..start + length,
                });
                continue;
            }
        };
        plan.spans.push(Span {
            offset,
            length,
            data,
        });
    }
    Ok(plan)
}
