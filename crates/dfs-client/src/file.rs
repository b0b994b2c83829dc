//! Open files: reading, buffering writes, uploading them as chunks, and committing them. A *commit*
//! is the request that atomically applies the buffered changes to the file's metadata, and so makes
//! them visible to other clients.
//!
//! [`ClusterFile`] is the interface. Each of its jobs has a module:
//!
//! | module                | job                                                             |
//! |-----------------------|-----------------------------------------------------------------|
//! | `reader`, `read_plan` | reads, and fetching the layout                                  |
//! | `writer`              | changes of the content, backpressure, write-back of full chunks |
//! | `commit`, `resubmit`  | commits, also across the expiry of their session                |
//! | `layout_change`       | truncations and holes that are committed at once, or never      |
//! | `logged`              | a commit that the log of the mount option `write_behind` sends  |
//! | `uncreated`           | the name and extended attributes before the first commit        |
//! | `salvage`             | saving the dirty data of a failed file to the trash             |
//!
//! These modules do the I/O and the waiting. They share the file's in-memory state, which `layers`
//! defines and `state` puts behind a lock. That state is a stack of *layers*: the committed content
//! at the bottom, then the changes that are being committed, then the dirty changes. `transaction`
//! and `changes` implement an uncommitted layer, `layout_cache` caches the committed layer, and
//! `new_inode` describes the inode that the first commit will create.
//!
//! # Locks
//!
//! A task takes them in this order, and may skip any:
//!
//! 1. The **commit lock** is held for a whole commit, by `CommitBatch` or `LoggedCommit`. A file
//!    has only one committing layer: a second commit would replace it, or reach the leader first
//!    and be overwritten by older data. `UncreatedFile` holds the lock too, so that a change of the
//!    name cannot miss a first commit that is already in flight. A batch locks its files in the
//!    order of their serial numbers.
//! 2. The **write lock** ([`WriteLock`]) is held for a whole change of the content, by
//!    `ContentWriter`, and for the moment in which a commit takes the dirty changes. Without it, a
//!    commit could publish half of a write, and the pieces of two appends could interleave.
//! 3. The **lock of the layers** ([`OpenFileState`]) protects all data, and is never held across an
//!    await. It is the only lock that readers and uploads take, so a writer that waits for memory
//!    or a commit that waits for the cluster blocks neither.
//!
//! With the mount option `write_behind`, the client queues changes in an in-memory *write-behind
//! log*, and sends them to the leader later. The log takes the first two locks to send a file. A
//! task must therefore release both locks before it waits for the log to send that file.

mod changes;
mod commit;
mod context;
mod layers;
mod layout_cache;
mod layout_change;
mod logged;
mod new_inode;
mod read_plan;
mod reader;
mod registry;
mod resubmit;
mod salvage;
mod state;
mod transaction;
mod uncreated;
mod write_lock;
mod writer;

use std::{
    fmt,
    ops::Range,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{space::SpacePool, v1::SpaceKind};
use dfs_types::{
    Attr, ErrorCode, FileKind, InodeId, SetAttr, XattrPresence,
    acl::{ACCESS_ACL_XATTR, PosixAcl},
    commit::{CommitPrecondition, Edit, FileCommit, NewInode, NewLink, SupersededFiles},
    id::Pin,
    layout::FILE_SIZE_MAX,
};
use parking_lot::MutexGuard;

use self::{
    changes::Location,
    layers::FileLayers,
    layout_cache::{LayoutCache, PAGE_EXTENTS},
    new_inode::PendingInode,
    read_plan::{LayoutRequest, ReadPlan},
    registry::BufferOwner,
    state::OpenFileState,
    uncreated::UncreatedFile,
    write_lock::WriteLock,
    writer::{ContentWriter, WritePosition},
};
pub(crate) use self::{
    commit::commit_files,
    context::{FileContext, SharedFileState},
    layers::{LOGGED_FILE_BYTES_MAX, LoggableFile},
    logged::LoggedCommit,
};
pub use self::{
    layers::{CommitOutcome, ContentState},
    layout_change::LayoutChange,
    reader::FileReader,
};
use crate::{
    Error, NewFile, PinGuard, PutCondition, XattrMode,
    connection::meta_client::{MetaClient, Retry},
    coordination::reservation::{InheritedAttr, Reservation},
    data::{
        read::{Span, SpanSource},
        write::{charge_space, new_staging_inode, send_commit},
    },
    state::session::{Session, SpaceCharge},
    types::{check_name, check_not_snapshot},
};

/// How long the caller of a commit waits, and whether the commit may separate appends that belong
/// to one `write` system call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CommitMode {
    /// The caller waits until the commit has made no progress for the deadline, unless
    /// [`crate::Options::hard`] is set.
    Foreground,
    /// Like `Foreground`, but waits up to 2 s for the end of an [`AppendEnd::MayContinue`] append.
    BetweenAppends,
    /// The caller waits through an outage of any length.
    Background,
    /// Like `Background`, but waits for the end of an append as `BetweenAppends` does.
    Periodic,
}

impl CommitMode {
    fn waits_for_append(self) -> bool {
        matches!(self, Self::BetweenAppends | Self::Periodic)
    }
}

/// Whether an append is the last part of the application's `write` system call.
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

/// How a [`ClusterFile`] was obtained.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FileOrigin {
    Opened,
    Created,
}

/// An open regular file: its attributes, its cached layout, and uncommitted changes on top.
///
/// Clones share all state. Changes are visible to this file's readers immediately, and to other
/// clients after [`ClusterFile::commit`]. The file stays usable if it is unlinked. Dropping the
/// last clone discards uncommitted changes. If this file has created the inode under the write-once
/// policy, it also seals the inode, after which the cluster rejects all changes of the content.
///
/// # Failure
/// Uploads and commits are retried through an outage of any length. A caller that is waiting for
/// them gets [`Error::Stalled`] at its deadline, and the changes are kept. Space is set aside
/// before a write is accepted. If the cluster rejects an upload or a commit, the file *fails*: its
/// changes are dropped, and reads, writes and commits return the error until
/// [`ClusterFile::discard`] is called. After
/// [`Client::enable_salvage`](crate::Client::enable_salvage), the dropped data goes to the trash,
/// and a full cluster counts as an outage, of which a waiting commit is told at once.
///
/// Changes survive the expiry of the session. They fail with [`Error::WritesLost`] if another
/// client has changed the file or taken its name, if they include a clone, or if the session held
/// an exclusive lock or created the file exclusively. Even a clean file fails, with
/// [`Error::LockLost`], if the client loses a lock on it.
///
/// # Cancel safety
/// Every future may be dropped. A write of up to 1 MiB is applied entirely or not at all, and a
/// commit that has started continues in the background.
#[derive(Clone)]
pub struct ClusterFile {
    inner: Arc<FileInner>,
}

struct FileInner {
    state: OpenFileState,
    /// Identifies this object within the client.
    serial: u64,
    origin: FileOrigin,
    commit_lock: Arc<tokio::sync::Mutex<()>>,
    write_lock: WriteLock,
    _pin: PinGuard,
}

impl Drop for FileInner {
    fn drop(&mut self) {
        self.state.context().registry().remove(self.serial);
        let mut layers = self.state.lock();
        if self.origin == FileOrigin::Created
            && layers.committed_attr().write_once
            && layers.pending_inode().is_none()
        {
            self.state
                .meta()
                .seal_later(layers.session(), self.state.ino());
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
        let origin = match pending_inode {
            Some(_) => FileOrigin::Created,
            None => FileOrigin::Opened,
        };
        let layout = LayoutCache::new(context.registry().cached_ranges());
        let lock_losses = context.meta().sessions().lost_locks().end();
        let layers = FileLayers::new(session, lock_losses, attr, layout, pending_inode);
        let inner = FileInner {
            state: OpenFileState::new(context.clone(), layers),
            serial: context.registry().next_serial(),
            origin,
            commit_lock: Arc::default(),
            write_lock: WriteLock::default(),
            _pin: pin,
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// See [`Client::open_file`](crate::Client::open_file).
    pub(crate) async fn open(context: &Arc<FileContext>, ino: InodeId) -> Result<Self, Error> {
        // Pin the inode first. If the file were unlinked between the response and the pin, garbage
        // collection could release it.
        let pin = context.meta().sessions().pin(Pin::Inode(ino));
        let session = context.meta().session_for_read().await?;
        let source = match context.meta().cache().layout(ino) {
            Some(cached) => cached,
            None => Box::pin(context.locator().first_page(ino, PAGE_EXTENTS)).await?,
        };
        let attr = source.attr().clone();
        let file = Self::new(context, session, pin, attr.clone(), None);
        let layout = Some(source.layout().clone());
        file.layers().install(attr.data_version, attr, layout, 0..0);
        Ok(file)
    }

    /// Returns an empty file that its first commit creates with the reserved name. `charge` is the
    /// inode quota that has been set aside for the file.
    pub(crate) fn new_named(
        context: &Arc<FileContext>,
        reservation: Reservation,
        charge: SpaceCharge,
    ) -> Self {
        let session = reservation.session().clone();
        let ino = reservation.get().ino;
        let inherited = reservation.inherited();
        let pending = PendingInode::new(reservation.new_inode(), Some(reservation), charge);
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
        let pending = PendingInode::new(inode, None, SpaceCharge::default());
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

    fn state(&self) -> &OpenFileState {
        &self.inner.state
    }

    fn layers(&self) -> MutexGuard<'_, FileLayers<Self>> {
        self.state().lock()
    }

    fn meta(&self) -> &Arc<MetaClient> {
        self.state().meta()
    }

    fn commit_lock(&self) -> &Arc<tokio::sync::Mutex<()>> {
        &self.inner.commit_lock
    }

    fn write_lock(&self) -> &WriteLock {
        &self.inner.write_lock
    }

    fn serial(&self) -> u64 {
        self.inner.serial
    }

    /// Returns a reference that does not keep the file open.
    fn downgrade(&self) -> Weak<FileInner> {
        Arc::downgrade(&self.inner)
    }

    /// Returns the inode number.
    #[must_use]
    pub fn ino(&self) -> InodeId {
        self.state().ino()
    }

    /// Returns the attributes, including uncommitted changes. While there are any,
    /// `allocated_bytes` and `allocated_blocks` are upper bounds. `generation` and `data_version`
    /// describe the committed state, and are 0 before the first commit.
    #[must_use]
    pub fn attr(&self) -> Attr {
        self.layers().attr()
    }

    /// Returns the size in bytes, including uncommitted changes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.layers().size()
    }

    /// Returns whether there is anything to commit, or a commit is in flight.
    #[must_use]
    pub fn is_dirty(&self) -> bool {
        self.layers().is_dirty()
    }

    /// Returns whether there are changes that no commit has taken yet. If so, the response to the
    /// next commit brings the file up to date with all commits of other clients that have finished
    /// by now.
    #[must_use]
    pub fn has_unsent_changes(&self) -> bool {
        self.layers().has_unsent_changes()
    }

    /// Returns whether a commit of the file has made progress within the last
    /// [`crate::Options::deadline`]. A caller should keep waiting for such a commit, because a
    /// large commit can take any number of requests. It also counts as progress if any upload of
    /// this client advances in the queue of a busy storage node, unless an upload of this file has
    /// missed its deadline.
    #[must_use]
    pub fn is_commit_advancing(&self) -> bool {
        self.state().is_commit_advancing()
    }

    /// Returns whether the next commit replaces all of the committed content.
    #[must_use]
    pub fn replaces_content(&self) -> bool {
        self.layers().replaces_content()
    }

    /// Returns whether there is appended data whose offset is not final, because it is not
    /// committed.
    #[must_use]
    pub fn has_uncommitted_appends(&self) -> bool {
        self.layers().has_appends()
    }

    /// Returns whether the inode is known to exist in the cluster.
    #[must_use]
    pub fn is_created(&self) -> bool {
        self.layers().pending_inode().is_none()
    }

    /// Returns whether the first commit of the file is queued in the write-behind log, which sends
    /// it to the leader later.
    #[must_use]
    pub fn is_logged(&self) -> bool {
        self.layers().is_logged()
    }

    /// Returns whether the file's commit is in the write-behind log, and includes all changes so
    /// far.
    #[must_use]
    pub fn is_covered_by_log(&self) -> bool {
        self.layers().is_covered_by_log()
    }

    /// Puts the commit of a new and small file into the write-behind log, if `append` accepts it
    /// and no write or commit is in progress. Returns whether it has.
    pub(crate) fn enter_log(&self, append: impl FnOnce(&LoggableFile) -> bool) -> bool {
        let (Ok(_commit_guard), Some(_write_guard)) =
            (self.commit_lock().try_lock(), self.write_lock().try_lock())
        else {
            return false;
        };
        let Ok(mut layers) = self.state().lock_checked() else {
            return false;
        };
        let logged = layers.loggable().filter(append);
        logged.map(|file| layers.enter_log(file.bytes)).is_some()
    }

    /// Returns [`ContentState::epoch`].
    #[must_use]
    pub fn content_epoch(&self) -> u64 {
        self.content_state().epoch
    }

    /// Returns the epoch and the size of the content at one instant.
    #[must_use]
    pub fn content_state(&self) -> ContentState {
        self.layers().content_state()
    }

    /// Returns whether one of `holders`, or a descendant of one, may have made uncommitted changes
    /// of the file. A change whose [`CallingThread`](crate::CallingThread) is unknown counts.
    #[must_use]
    pub fn is_written_by(&self, holders: &[crate::LockHolder]) -> bool {
        self.layers().is_written_by(holders)
    }

    /// Returns the error with which the file has [failed](Self#failure), if any.
    #[must_use]
    pub fn failure(&self) -> Option<Error> {
        self.state().lock_checked().err()
    }

    /// Drops all uncommitted changes and clears a failure. A commit in flight is given up, but may
    /// still be applied. A new file whose first commit has not succeeded also loses its reserved
    /// name.
    pub fn discard(&self) {
        let mut layers = self.layers();
        layers.notice_losses(self.meta().sessions().lost_locks());
        layers.discard();
        drop(layers);
        self.state().notify_changed();
    }

    /// Like [`ClusterFile::discard`], but saves the dropped data to the trash if salvage is
    /// enabled; see [`Client::enable_salvage`](crate::Client::enable_salvage).
    pub fn salvage_writes(&self) {
        self.layers().salvage_writes();
        self.state().notify_changed();
    }

    /// Adopts committed attributes that another request has returned, unless they are outdated.
    /// Returns false if they belong to newer content, which only [`ClusterFile::refresh`] can
    /// adopt. The result of [`ClusterFile::attr`] is not committed, and must not be passed.
    pub fn update_attr(&self, attr: &Attr) -> bool {
        let mut layers = self.layers();
        layers.update_attr(attr);
        attr.data_version <= layers.data_version()
    }

    /// Changes attributes with the next commit, and returns the new attributes.
    ///
    /// # Errors
    /// The file has failed, `ReadOnly` in a snapshot, or `SessionExpired` if the client has no
    /// session at the moment.
    pub fn set_attr(&self, change: SetAttr) -> Result<Attr, Error> {
        check_not_snapshot(self.ino())?;
        let context = self.state().context();
        let mut layers = self.state().lock_checked()?;
        let session = context.meta().sessions().live_session().ok_or_else(|| {
            let operation = format!("set the attributes of inode {}", self.ino());
            Error::rejected(ErrorCode::SessionExpired, operation)
        })?;
        self.state().check_caller()?;
        layers.set_session(session);
        layers
            .dirty(context)
            .set_attr(change, context.meta().clock().now());
        Ok(layers.attr())
    }

    /// Makes the next commit fail, and the file with it, unless `precondition` holds.
    pub(crate) fn set_precondition(&self, precondition: CommitPrecondition) {
        self.layers().set_precondition(precondition);
    }

    /// Returns a reader with its own read-ahead state.
    #[must_use]
    pub fn reader(&self) -> FileReader {
        FileReader::new(self.clone())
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
        match read_plan::fetch_layout(self.state(), LayoutRequest::Revalidate).await {
            Err(error) if error.code() == ErrorCode::NotFound && !was_created => {}
            result => drop(result?),
        }
        Ok(self.content_epoch() != epoch)
    }

    /// Reads the bytes that the file last had in `range`, before other clients made it shorter.
    /// The result ends early where those bytes are not known.
    ///
    /// # Errors
    /// Their chunks have been deleted, or cannot be read before the deadline.
    pub async fn read_removed(&self, range: Range<u64>) -> Result<Vec<Bytes>, Error> {
        read_plan::read_removed(self.state(), range).await
    }

    /// Releases the memory that [`ClusterFile::read_removed`] needs.
    pub fn forget_removed(&self) {
        self.layers().forget_removed();
    }

    /// Fetches the layout of `range` again, because a chunk in it no longer exists or its
    /// capability has expired.
    pub(crate) async fn reload(&self, range: Range<u64>) -> Result<(), Error> {
        read_plan::reload(self.state(), range).await
    }

    /// Returns the offset of the next data or hole at or after `offset`, like lseek(2). Returns
    /// `None` if `offset` is not within the file, or if data is wanted and only a hole follows.
    ///
    /// # Errors
    /// The file has failed, or its layout cannot be fetched before the deadline.
    pub async fn seek(&self, offset: u64, whence: Seek) -> Result<Option<u64>, Error> {
        read_plan::seek(self.state(), offset, whence).await
    }

    /// Writes `data` at `offset`. Waits only while the memory budget is exhausted or too many
    /// chunks are in flight. If the range reaches uncommitted appended data, the file is committed
    /// first.
    ///
    /// # Errors
    /// `TooLarge`, `ReadOnly` in a snapshot, [`Error::Stalled`], or the file has
    /// [failed](Self#failure). [`Error::SpaceRefused`], after which the file keeps its earlier
    /// writes. They are only a fragment of what was intended, so their commit fails with the same
    /// error if it would replace all data of an existing file, is a
    /// [publication](ClusterFile::publish), or creates a write-once file.
    pub async fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), Error> {
        ContentWriter::write(self, WritePosition::At(offset), data).await
    }

    /// Like [`ClusterFile::write_at`], for data whose writer cannot be told of an error, such as
    /// the dirty pages of a memory mapping. The data is accepted even if there is no room for it.
    /// If the quota is exhausted, the commit of the data fails. If the cluster is full, the
    /// data waits for room.
    ///
    /// # Errors
    /// Same as [`ClusterFile::write_at`].
    pub async fn write_back_at(&self, offset: u64, data: &[u8]) -> Result<(), Error> {
        ContentWriter::write(self, WritePosition::Unattended(offset), data).await
    }

    /// Checks that the quota has room at present for filling the holes in `range`. Sets nothing
    /// aside.
    ///
    /// # Errors
    /// [`Error::SpaceRefused`], which does not fail the file, or the deadline expired.
    pub async fn check_quota(&self, range: Range<u64>) -> Result<(), Error> {
        let (subvolume, bytes) = {
            let layers = self.state().lock_checked()?;
            let holes = layers.unallocated_bytes(range);
            (layers.subvolume(), layers.missing_quota(holes))
        };
        let kind = SpaceKind::Bytes;
        let pool = SpacePool { kind, subvolume };
        let charge = charge_space(self.meta(), pool, bytes, async { Ok(()) });
        charge.await.map(drop)
    }

    /// Writes `data` at the end of the file. The commit places it after whatever other clients have
    /// added by then.
    ///
    /// # Errors
    /// Same as [`ClusterFile::write_at`], but [`Error::SpaceRefused`] never fails the commit.
    pub async fn append(&self, data: &[u8], end: AppendEnd) -> Result<(), Error> {
        ContentWriter::write(self, WritePosition::End(end), data).await
    }

    /// Records that the last append does not continue, although it was [`AppendEnd::MayContinue`].
    pub fn complete_append(&self) {
        self.write_lock().complete_append(self.state());
    }

    /// Sets the size to `size` bytes. Bytes that are cut off do not go to the trash.
    ///
    /// # Errors
    /// Same as [`ClusterFile::write_at`].
    pub async fn truncate(&self, size: u64) -> Result<(), Error> {
        self.state().checked_end(size, 0)?;
        ContentWriter::truncate(self, size).await
    }

    /// Sets the size to `size` bytes, unless the file is already at least that large.
    ///
    /// # Errors
    /// Same as [`ClusterFile::write_at`].
    pub async fn extend(&self, size: u64) -> Result<(), Error> {
        self.state().checked_end(size, 0)?;
        if self.own_size()?.is_some_and(|own| size <= own) {
            return Ok(());
        }
        ContentWriter::edit(self, size, |transaction| transaction.changes.extend(size)).await
    }

    /// Turns `length` bytes at `offset` into a hole, without changing the size.
    ///
    /// # Errors
    /// Same as [`ClusterFile::write_at`].
    pub async fn punch_hole(&self, offset: u64, length: u64) -> Result<(), Error> {
        let end = offset
            .saturating_add(length)
            .min(self.own_size()?.unwrap_or(FILE_SIZE_MAX));
        if offset >= end {
            return Ok(());
        }
        ContentWriter::edit(self, end, |transaction| {
            transaction.changes.punch_hole(offset..end)
        })
        .await
    }

    /// Returns the size of a file that does not exist in the cluster yet, and otherwise `None`.
    /// Another client may have resized an existing file, so its cached size cannot show that an
    /// edit would have no effect.
    fn own_size(&self) -> Result<Option<u64>, Error> {
        let layers = self.state().lock_checked()?;
        Ok(layers.is_new().then(|| layers.size()))
    }

    /// Empties the file, like `O_TRUNC`. The next commit moves the old content to the trash.
    ///
    /// # Errors
    /// Same as [`ClusterFile::write_at`].
    pub async fn replace_content(&self) -> Result<(), Error> {
        ContentWriter::replace(self).await
    }

    /// Makes `change` with the next commit.
    ///
    /// # Errors
    /// Same as [`ClusterFile::write_at`].
    pub async fn change_layout(&self, change: LayoutChange) -> Result<(), Error> {
        match change {
            LayoutChange::Replace => self.replace_content().await,
            LayoutChange::Truncate(size) => self.truncate(size).await,
            LayoutChange::Extend(size) => self.extend(size).await,
            LayoutChange::PunchHole { offset, length } => self.punch_hole(offset, length).await,
        }
    }

    /// Commits the file, and then commits `changes` together. If the call fails or is dropped,
    /// `changes` are not sent again, but a request that had reached the leader may be applied.
    ///
    /// # Errors
    /// `TooLarge`, `ReadOnly` in a snapshot, a refusal of the leader, and those of
    /// [`ClusterFile::commit`]. The failure of `changes` does not fail the file.
    pub async fn commit_layout_changes(
        &self,
        changes: &[LayoutChange],
    ) -> Result<CommitOutcome, Error> {
        layout_change::commit(self, changes).await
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
        if source.state().lock_checked()?.is_dirty() {
            return Ok(None);
        }
        if length == 0 || source_offset >= FILE_SIZE_MAX || !source.is_created() {
            return Ok(Some(0));
        }
        let staging = source.clone_to_staging(source_offset, length).await?;
        let attr = staging.attr();
        let cloned = attr.size;
        if cloned > 0 {
            ContentWriter::insert_staged(self, offset, staging, &attr).await?;
        }
        Ok(Some(cloned))
    }

    /// Creates an unnamed inode whose content is a range of this file's committed content.
    async fn clone_to_staging(&self, source_offset: u64, length: u64) -> Result<Self, Error> {
        let context = self.state().context();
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
        let committed = send_commit(self.meta(), &session, commit, Retry::UntilDeadline)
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
        commit_files(self.state().context(), std::slice::from_ref(self), mode)
            .await
            .remove(0)
    }

    /// Prevents the first commit from changing the modification time of the file's directory. Waits
    /// for a commit that is in flight.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn keep_parent_mtime(&self) -> Result<(), Error> {
        UncreatedFile::change(self, PendingInode::keep_parent_mtime)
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
        match UncreatedFile::lock(self).await? {
            Some(uncreated) => uncreated.set_name(parent, name).await,
            None => Ok(false),
        }
    }

    /// Commits a file from [`Client::create_unnamed`](crate::Client::create_unnamed) as `name` in
    /// `parent`, with one request. An existing entry with that name is replaced atomically, as in a
    /// rename, provided that `condition` holds at that moment. The bits of `umask` are cleared from
    /// the mode, unless the directory has a default ACL. If a regular file is replaced, the new
    /// file takes over its owner, group, mode and ACL. The files in `supersedes` are unlinked in
    /// the same step.
    ///
    /// # Errors
    /// After `NotFound`, if the directory no longer exists, the file keeps its content and can be
    /// published again. `PreconditionFailed`, `IsDirectory`, `NotPermitted` if the name belongs to
    /// a write-once file, `InvalidArgument` if this file has a name or was committed before, and
    /// those of [`ClusterFile::commit`].
    pub async fn publish(
        &self,
        parent: InodeId,
        name: &[u8],
        umask: u32,
        condition: Option<PutCondition>,
        supersedes: Option<SupersededFiles>,
    ) -> Result<CommitOutcome, Error> {
        check_name("create", parent, name)?;
        let uncreated = UncreatedFile::lock(self).await?;
        self.state().ensure_session().await?;
        let precondition = condition.map(|condition| condition.at(parent, name.to_vec()));
        let link = NewLink::Replacing { umask };
        self.state().lock_checked()?.prepare_publication(
            link,
            parent,
            name,
            precondition,
            supersedes,
        )?;
        drop(uncreated);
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
        UncreatedFile::drop_name(self).await
    }

    /// Makes the first commit put the file into the trash instead of its directory. Returns false
    /// without doing anything if the file is created.
    ///
    /// # Errors
    /// [`Error::Stalled`] if a commit in flight does not finish before the deadline.
    pub async fn send_to_trash(&self) -> Result<bool, Error> {
        Ok(UncreatedFile::change(self, PendingInode::send_to_trash)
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
            .layers()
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
            .layers()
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
        if let Some(_uncreated) = UncreatedFile::lock(self).await? {
            let local = self
                .layers()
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
        if let Some(result) =
            UncreatedFile::change(self, |pending| pending.removexattr(name)).await?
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
        ReadPlan::new(self.state(), range).await?.into_spans().await
    }

    fn align_to_extents(&self, range: Range<u64>) -> u64 {
        let layers = self.layers();
        let mut at = range.start;
        while at < range.end.min(layers.size()) {
            let (location, length) = layers.locate(at);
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
        let sealed = file.layers().seal_all();
        for (uploads, chunk) in sealed {
            writer::start_write_back(&file, uploads, chunk);
        }
    }
}
