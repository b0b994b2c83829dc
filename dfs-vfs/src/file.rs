//! Open files: create, open, read, write, truncate. Written data is committed in `commit`.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use dfs_client::NewFile;
use dfs_common::{Attr, ErrorCode, FileId, FileKind, InodeId, SetAttr};
use dfs_daemon::failpoint::{self, Failpoint};
use tokio::{sync::RwLockReadGuard, time::timeout};

use super::{
    FileSystem,
    backend::{Backend, VersionReader as _, VersionWriter},
    cancellation,
    dirty_owners::HandleWriters,
    error::Error,
    inode::{AccessMode, OpenInode, WriterSlot, reader_version},
    page_cache::CacheMode,
    tail_follow::ReadVersion,
    takeover::{CheckpointEntry, CheckpointRecord, LastAttr},
};

/// How long a reader waits for unpublished bytes that a program on the same mount has written after
/// the end of its version.
const WRITER_TIMEOUT: Duration = Duration::from_secs(1);

/// An open file.
pub(crate) enum FileHandleState<B: Backend> {
    /// Opened for reading.
    Read {
        inode: Arc<OpenInode<B>>,
        /// The open version. Not set while the file was never published and is read through its
        /// writer.
        version: OnceLock<Arc<ReadVersion<B::Reader>>>,
        /// Whether the kernel has to drop its cached pages, and has not confirmed that with a read.
        is_unconfirmed: AtomicBool,
        /// The version that a previous process had open, until it is opened again.
        inherited: Option<InheritedVersion<B>>,
        number: u64,
        recorded: CheckpointEntry,
    },
    /// Opened for writing, perhaps also for reading.
    Write {
        inode: Arc<OpenInode<B>>,
        writers: HandleWriters,
        number: u64,
        /// Whether it was opened with `O_APPEND`.
        appends: bool,
        recorded: CheckpointEntry,
    },
    /// Unpublished bytes written through this handle were lost with a previous process. The handle
    /// can only be closed.
    Lost {
        inode: Arc<OpenInode<B>>,
        /// Removes the record on drop.
        _recorded: CheckpointEntry,
    },
}

/// A version that a previous process had open.
pub(crate) struct InheritedVersion<B: Backend> {
    /// Attributes for the case that the file has no name any more.
    pub(super) last: Attr,
    pub(super) version: FileId,
    pub(super) is_cached: bool,
    /// Keeps the version until drop.
    pub(super) _pin: B::Pin,
}

impl<B: Backend> FileHandleState<B> {
    pub(super) fn inode(&self) -> &Arc<OpenInode<B>> {
        match self {
            Self::Read { inode, .. } | Self::Write { inode, .. } | Self::Lost { inode, .. } => {
                inode
            }
        }
    }
}

/// The result of opening a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenReply {
    /// The handle to pass to later operations.
    pub handle: u64,
    /// How the kernel may use its page cache.
    pub caching: CacheMode,
    /// Whether the size that the kernel got last belongs to the opened version.
    pub is_size_current: bool,
    /// Whether the kernel has to send FLUSH on close.
    pub wants_flush: bool,
}

/// How a file is to be opened, and by whom.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenMode {
    /// Open for reading.
    pub read: bool,
    /// Open for writing.
    pub write: bool,
    /// `O_TRUNC`.
    pub truncate: bool,
    /// `O_APPEND`.
    pub append: bool,
    /// `O_EXCL`.
    pub exclusive: bool,
    /// The thread that opens it; 0 if it is unknown.
    pub opener: u32,
}

impl OpenMode {
    /// Decodes the flags with which the thread `opener` calls open(2).
    pub fn from_flags(flags: i32, opener: u32) -> Self {
        Self {
            read: flags & libc::O_ACCMODE != libc::O_WRONLY,
            write: flags & libc::O_ACCMODE != libc::O_RDONLY,
            truncate: flags & libc::O_TRUNC != 0,
            append: flags & libc::O_APPEND != 0,
            exclusive: flags & libc::O_EXCL != 0,
            opener,
        }
    }
}

/// The mode after a write by a user who may not keep the set-user-id and set-group-id bits. Without
/// group execution permission, set-group-id means mandatory locking, and stays.
fn without_set_id(mode: u32) -> u32 {
    let both = libc::S_ISGID | libc::S_IXGRP;
    let group = if mode & both == both {
        libc::S_ISGID
    } else {
        0
    };
    mode & !(libc::S_ISUID | group)
}

/// Where to write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteOffset {
    /// At this offset.
    At(u64),
    /// At the end. The writer determines the offset, because a write of a killed process may still
    /// be in progress.
    End,
    /// At this offset, from a memory mapping. Such a write never extends the file. But the kernel
    /// writes whole pages up to the size that it knows, which may belong to a reader's version.
    Mapped(u64),
}

impl WriteOffset {
    pub(super) fn start(self, size: u64) -> u64 {
        match self {
            Self::At(offset) | Self::Mapped(offset) => offset,
            Self::End => size,
        }
    }
}

async fn write_to<B: Backend>(
    inode: &OpenInode<B>,
    writer: &B::Writer,
    position: WriteOffset,
    data: &[u8],
) -> Result<(), Error> {
    match position {
        WriteOffset::At(offset) => {
            writer.write_at(offset, data).await?;
            if offset.saturating_add(data.len() as u64) >= writer.size() {
                inode.on_write_to_end();
            }
        }
        WriteOffset::End => writer.append(data).await?,
        WriteOffset::Mapped(offset) => {
            inode.set_mapped();
            let rest = usize::try_from(writer.size().saturating_sub(offset)).unwrap_or(usize::MAX);
            writer
                .write_at(offset, &data[..data.len().min(rest)])
                .await?;
        }
    }
    Ok(())
}

impl<B: Backend> FileSystem<B> {
    /// Creates and opens a file, or opens the existing one unless `open.exclusive` is set. A new
    /// file is invisible to other mounts until its first commit.
    pub async fn create(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        owner: (u32, u32),
        open: OpenMode,
    ) -> Result<(Attr, OpenReply), Error> {
        let file = NewFile {
            mode: mode & 0o7777,
            uid: owner.0,
            gid: owner.1,
            exclusive: open.exclusive,
        };
        let create = || async {
            let created = self.backend.create(parent, name, file).await?;
            match created.existed && self.is_failed_create(&created.attr) {
                true => Err(dfs_client::Error::rejected(
                    ErrorCode::AlreadyExists,
                    "reuse the name of a file whose create failed",
                )),
                false => Ok(created),
            }
        };
        let seq = self.cache.change_seq();
        let created = self.create_with_retry(parent, name, create).await?;
        let ino = created.attr.ino;
        if created.existed {
            // The kernel believed that the name was unused, so it has not checked whether this user
            // may open the existing file. ESTALE makes it look up the name again. Root needs no
            // check.
            if created.attr.kind != FileKind::File || owner.0 != 0 {
                return Err(Error::CreateRace);
            }
            let opened =
                self.open(ino, open)
                    .await
                    .map_err(|error| match error.is_not_found() {
                        true => Error::CreateRace,
                        false => error,
                    })?;
            return Ok((self.with_uncommitted(created.attr), opened));
        }
        let writer = self.backend.open_new_writer(&created).await?;
        // After an early answer the file must not become visible: somebody could open it and lose
        // what they write.
        cancellation::check()?;
        let inode = self.inodes.acquire(ino, AccessMode::Write);
        if !open.append {
            inode.mark_non_append();
        }
        let prepared = inode.install_new(writer, created.attr.clone()).await;
        let handle = match prepared.and_then(|()| self.write_handle(&inode, None, open.append)) {
            Ok(handle) => handle,
            Err(error) => {
                inode.set_killed(None);
                self.release_write(&inode).await;
                return Err(error);
            }
        };
        self.cache
            .record_local_dir_change(parent, Some(seq), created.dir);
        self.uncommitted_names.lock().insert(parent, name, ino);
        self.created_names.lock().insert(parent, name, ino);
        Ok((
            created.attr,
            OpenReply {
                handle,
                caching: CacheMode::Bypass,
                is_size_current: false,
                wants_flush: true,
            },
        ))
    }

    /// Opens a file. The handle sees every commit that finished earlier on any mount.
    pub async fn open(&self, ino: InodeId, mode: OpenMode) -> Result<OpenReply, Error> {
        if mode.write || mode.truncate {
            self.open_write(ino, mode).await
        } else {
            self.open_read(ino, mode.opener).await
        }
    }

    /// With the option `write_once`, fails if the content of `ino` is published.
    async fn check_write_once(&self, ino: InodeId) -> Result<(), Error> {
        if !self.options.write_once
            || self
                .inodes
                .get(ino)
                .is_some_and(|inode| inode.is_new_uncommitted())
        {
            return Ok(());
        }
        if self.backend.getattr(ino).await?.file_id.is_none() {
            return Ok(());
        }
        if self.logged_rejections.lock().put(ino, ()).is_none() {
            tracing::warn!(
                ino = ino.0,
                "rejected a write to a committed file with EPERM because of -o write_once; \
                 write a new file and rename it over the old one, or mount without write_once"
            );
        }
        Err(Error::WriteOnce)
    }

    async fn open_write(&self, ino: InodeId, mode: OpenMode) -> Result<OpenReply, Error> {
        self.check_write_once(ino).await?;
        let inode = self.inodes.acquire(ino, AccessMode::Write);
        self.pages.lock().mark_stale(ino);
        let prepared = match mode {
            OpenMode { truncate: true, .. } => {
                inode.truncate_at_open(&self.backend).await.map(|()| None)
            }
            OpenMode { read, .. } => self.open_current(&inode, read).await,
        };
        match prepared.and_then(|version| self.write_handle(&inode, version, mode.append)) {
            Ok(handle) => {
                if mode.truncate {
                    inode.set_changed_by(handle);
                }
                Ok(OpenReply {
                    handle,
                    caching: CacheMode::Bypass,
                    is_size_current: false,
                    wants_flush: true,
                })
            }
            Err(error) => {
                if mode.truncate {
                    inode.set_killed_if_alone(None);
                }
                self.release_write(&inode).await;
                Err(error)
            }
        }
    }

    /// Makes the latest published content visible to a new write handle: through the shared writer,
    /// or with `read` as a version that is opened now and so stays readable if the name is removed.
    async fn open_current(
        &self,
        inode: &OpenInode<B>,
        read: bool,
    ) -> Result<Option<Arc<B::Reader>>, Error> {
        inode.renew(&self.backend).await?;
        if read && inode.slot().await.is_none() {
            inode.open_current(&self.backend).await
        } else {
            Ok(None)
        }
    }

    fn write_handle(
        &self,
        inode: &Arc<OpenInode<B>>,
        version: Option<Arc<B::Reader>>,
        appends: bool,
    ) -> Result<u64, Error> {
        let handle = self.handles.allocate();
        let id = version.as_deref().map(reader_version::<B>);
        let last = inode
            .known_attr()
            .as_ref()
            .map(LastAttr::of)
            .unwrap_or_default();
        let ino = inode.ino;
        let misses_append = false;
        let record = CheckpointRecord::Write {
            handle,
            ino,
            appends,
            misses_append,
            version: id,
            last,
        };
        let recorded = self.checkpoint_log.add(record)?;
        let inode = Arc::clone(inode);
        if let Some(version) = version {
            inode.pin_version(handle, version);
        }
        let writers = HandleWriters::default();
        self.handles.insert(
            handle,
            FileHandleState::Write {
                inode,
                writers,
                number: handle,
                appends,
                recorded,
            },
        );
        failpoint::hit(Failpoint::HandleRecorded);
        Ok(handle)
    }

    async fn open_read(&self, ino: InodeId, opener: u32) -> Result<OpenReply, Error> {
        let inode = self.inodes.acquire(ino, AccessMode::Read);
        let opened = self.open_version(&inode, opener).await;
        if opened.is_err() {
            self.inodes.release_read(&inode);
        }
        opened
    }

    async fn open_version(
        &self,
        inode: &Arc<OpenInode<B>>,
        opener: u32,
    ) -> Result<OpenReply, Error> {
        let seq = self.cache.change_seq();
        // A program that writes the file expects to read what it has written. Without a version,
        // the handle reads that. If it is lost, the program gets what was there before.
        let is_readable = |writer: Arc<B::Writer>| {
            writer.is_dirty() && writer.failure().is_none() && !writer.is_session_expired()
        };
        let is_own = || {
            inode.writer_now().is_some_and(is_readable)
                && self.has_other_writable_fd(opener, inode.ino)
        };
        let opened = match inode.is_new_uncommitted() || is_own() {
            true => None,
            false => inode.open_latest(&self.backend).await?,
        };
        let mut caching = CacheMode::Bypass;
        let mut version = None;
        let mut is_size_current = false;
        if let Some((reader, attr)) = opened {
            inode.refresh(&attr, false);
            let id = reader_version::<B>(&reader);
            let mut pages = self.pages.lock();
            // While there are unpublished changes, the kernel has the size of the writer.
            caching = if inode.is_growing() {
                CacheMode::Bypass
            } else {
                pages.open(inode.ino, id)
            };
            is_size_current = pages.is_size_current(inode.ino, id);
            // Under the lock of `pages`, so that no reader changes the shared version in between.
            version = Some(match caching {
                CacheMode::Bypass => Arc::new(ReadVersion::new(
                    OpenInode::<B>::clone_cursor(reader),
                    false,
                    seq,
                )),
                CacheMode::Keep | CacheMode::Fresh => inode.share(reader, seq),
            });
        }
        let handle = self.handles.allocate();
        let record = CheckpointRecord::Read {
            handle,
            ino: inode.ino,
            version: version.as_ref().map(|version| version.id()),
            is_cached: caching != CacheMode::Bypass,
            last: inode
                .known_attr()
                .as_ref()
                .map(LastAttr::of)
                .unwrap_or_default(),
        };
        let recorded = match self.checkpoint_log.add(record) {
            Ok(recorded) => recorded,
            Err(error) => {
                if let Some(version) = version.filter(|version| version.is_cached()) {
                    self.pages.lock().close(inode.ino, version.id());
                }
                return Err(error);
            }
        };
        let read = FileHandleState::Read {
            inode: Arc::clone(inode),
            version: version.map_or_else(OnceLock::new, OnceLock::from),
            is_unconfirmed: AtomicBool::new(caching == CacheMode::Fresh),
            inherited: None,
            number: handle,
            recorded,
        };
        self.handles.insert(handle, read);
        failpoint::hit(Failpoint::HandleRecorded);
        Ok(OpenReply {
            handle,
            caching,
            is_size_current,
            wants_flush: false,
        })
    }

    /// Reads to fill the page cache. All handles of a file share the cached pages and one size, so
    /// data past the end of the handle's version comes from the local writer instead of being
    /// zeros.
    pub async fn read_pages(
        &self,
        number: u64,
        offset: u64,
        len: usize,
    ) -> Result<Vec<Bytes>, Error> {
        let handle = self.file(number)?;
        if let FileHandleState::Write { inode, .. } = &*handle
            && inode.cached().is_some()
            && inode.writer_now().is_none()
            && let Err(error) = inode.writer(&self.backend).await
        {
            // Without a writer, readers of an older version would report a size that cuts off the
            // mapping.
            tracing::debug!(ino = inode.ino.0, %error, "cannot open a writer for a mapped file");
        }
        if let FileHandleState::Read { inode, .. } = &*handle
            && let Some(writer) = inode
                .mapped_writer()
                .filter(|writer| inode.is_mapped() && offset < writer.size())
        {
            // The mapping shares this page, and the kernel will write back all of it.
            return Ok(writer.read_at(offset, len).await?);
        }
        let mut bytes = self.read(number, offset, len).await?;
        let read = bytes.iter().map(Bytes::len).sum::<usize>();
        let FileHandleState::Read { inode, version, .. } = &*handle else {
            return Ok(bytes);
        };
        let Some(version) = version.get().filter(|_| read < len) else {
            return Ok(bytes);
        };
        let offset = offset + read as u64;
        let len = len - read;
        if let Some(writer) = inode
            .mapped_writer()
            .filter(|writer| writer.size() > offset)
        {
            // The mapping shares these pages, so they must contain its own bytes.
            bytes.extend(writer.read_at(offset, len).await?);
            return Ok(bytes);
        }
        if !version.is_cached() {
            return Ok(bytes);
        }
        if let Some(writer) = inode
            .writer_extending(version.id())
            .filter(|writer| writer.size() > offset)
        {
            match timeout(WRITER_TIMEOUT, writer.read_at(offset, len)).await {
                Ok(Ok(written)) => bytes.extend(written),
                // Errors are reported to the writer. The time limit keeps the reader from waiting
                // for a large publication.
                Ok(Err(_)) | Err(_) => tracing::debug!(
                    ino = inode.ino.0,
                    "cannot read uncommitted data into the page cache"
                ),
            }
        } else if inode
            .writer_now()
            .is_some_and(|writer| writer.size() > offset)
            || self.may_have_changed(inode, version)
        {
            // The writer has published its changes in the meantime.
            self.follow(inode.ino, version, None).await;
            bytes.extend(version.reader().read_at(offset, len).await?);
        }
        Ok(bytes)
    }

    /// Records that the kernel fills the page cache through a handle, for a memory mapping or for
    /// read-ahead.
    pub fn page_read(&self, number: u64) {
        let Ok(handle) = self.handles.get(number) else {
            return;
        };
        match &*handle {
            FileHandleState::Write { inode, .. } => inode.set_mapped(),
            FileHandleState::Read {
                inode,
                version,
                inherited,
                ..
            } => {
                // A handle without a version reads unpublished content, unless it was opened by the
                // previous process.
                let is_foreign = version
                    .get()
                    .map_or(inherited.is_none(), |version| !version.is_cached());
                if is_foreign && inode.foreign_fault() {
                    self.cache.invalidate_attr(inode.ino);
                }
            }
            FileHandleState::Lost { .. } => {}
        }
    }

    /// Reads up to `len` bytes, bypassing the page cache. Returns fewer only at the end of the
    /// file.
    pub async fn read(&self, number: u64, offset: u64, len: usize) -> Result<Vec<Bytes>, Error> {
        let handle = self.file(number)?;
        if let FileHandleState::Read {
            inode,
            is_unconfirmed,
            ..
        } = &*handle
            && let Some(version) = self.version(&handle).await?
        {
            if version.is_cached() && is_unconfirmed.swap(false, Ordering::Relaxed) {
                let mut pages = self.pages.lock();
                pages.confirm(inode.ino, version.id());
            }
            // The read goes beyond the end of the version, but there may be a longer one. The
            // kernel may know its size; without page cache it asks for no size at all.
            let size = version.size();
            let may_have_grown = || match version.is_cached() {
                true => self.may_have_changed(inode, &version),
                false => offset >= size && Self::appending(inode, &version).is_none(),
            };
            if offset.saturating_add(len as u64) > size && may_have_grown() {
                self.follow(inode.ino, &version, None).await;
            }
            return self.read_version(inode, &version, offset, len).await;
        }
        let inode = handle.inode();
        if let Some(version) = self.pinned_version(number, &handle).await? {
            inode.record_read(number, Some(&version));
            return Ok(version.read_at(offset, len).await?);
        }
        if let Some(writer) = inode.slot_in_use(&self.backend).await?.as_ref() {
            if matches!(*handle, FileHandleState::Write { .. }) {
                inode.record_read(number, None);
            }
            return Ok(writer.read_at(offset, len).await?);
        }
        let Some(committed) = self.committed_for(number, &handle).await? else {
            return Ok(Vec::new());
        };
        if let FileHandleState::Write { .. } = &*handle {
            inode.record_read(number, Some(&committed));
        }
        Ok(committed.read_at(offset, len).await?)
    }

    /// Whether a newer version than that of a reader may exist.
    fn may_have_changed(&self, inode: &OpenInode<B>, version: &ReadVersion<B::Reader>) -> bool {
        inode
            .known_attr()
            .is_some_and(|known| known.file_id != Some(version.id()))
            || self.cache.has_changed(version.requested_at(), &[inode.ino])
    }

    /// To be called after a write has extended a file beyond `size` bytes, before the kernel is
    /// answered. The last cached page still contains zeros after the old end and has to be dropped.
    /// The caller must not hold the writer's slot, because this waits for reads in progress.
    async fn on_extend(&self, inode: &OpenInode<B>, size: u64) {
        let known = {
            let mut pages = self.pages.lock();
            pages.record_size_version(inode.ino, None);
            pages.size(
                inode.ino,
                inode.cached().map_or(size, |version| version.size()),
            )
        };
        if let Some(known) = known {
            self.cache
                .invalidate_data(inode.ino, known.min(size), None)
                .await;
            // The kernel derives the new size from the write. It may be smaller if the write began
            // where a reader's version ends.
            self.pages.lock().set_size(inode.ino, known);
        }
    }

    /// The version that a handle keeps, if it does, also if it has read that version in a previous
    /// process.
    pub(super) async fn pinned_version(
        &self,
        number: u64,
        handle: &FileHandleState<B>,
    ) -> Result<Option<Arc<B::Reader>>, Error> {
        if handle.inode().inherited_by(number).is_some() {
            self.committed_for(number, handle).await?;
        }
        Ok(handle.inode().version_of(number))
    }

    /// The published version, for a handle that reads while nobody on this mount writes. The handle
    /// keeps it: a handle that may write until somebody writes, and a reader, which was opened
    /// before there was a version, until it is closed.
    pub(super) async fn committed_for(
        &self,
        number: u64,
        handle: &FileHandleState<B>,
    ) -> Result<Option<Arc<B::Reader>>, Error> {
        let inode = handle.inode();
        if let Some(version) = inode.version_of(number) {
            return Ok(Some(version));
        }
        let seq = self.cache.change_seq();
        let committed = match inode.inherited_by(number) {
            // Not the latest version: the program would get a mixture of both.
            Some((version, last)) => {
                Some(Arc::new(self.reopen_version(inode, version, last).await?))
            }
            None => match inode.committed(&self.backend).await {
                Err(error) if error.is_not_found() => {
                    // Without a name, the file can only be found by the id of its version.
                    let known = inode
                        .known_attr()
                        .and_then(|attr| Some((attr.file_id?, attr)));
                    let (version, last) = known.ok_or(error)?;
                    Some(Arc::new(self.reopen_version(inode, version, last).await?))
                }
                committed => committed?,
            },
        };
        let Some(committed) = committed else {
            return Ok(None);
        };
        match handle {
            FileHandleState::Read { version, .. } => {
                // If two calls get here at the same time, either version is fine.
                let version =
                    version.get_or_init(|| Arc::new(ReadVersion::new(committed, false, seq)));
                handle.checkpoint();
                Ok(Some(version.reader()))
            }
            FileHandleState::Write { .. } => {
                inode.pin_version(number, Arc::clone(&committed));
                handle.checkpoint();
                Ok(Some(committed))
            }
            FileHandleState::Lost { .. } => Ok(Some(committed)),
        }
    }

    /// To be called when the last writer has left. Readers that were opened before the first
    /// publication open their version now: later the file may have lost its name, and a version
    /// without a name is kept only while it is open.
    pub(super) async fn pin_reader_versions(&self, inode: &OpenInode<B>) {
        for (number, handle) in self.readers_without_version(inode) {
            if let Err(error) = self.committed_for(number, &handle).await {
                tracing::debug!(ino = inode.ino.0, %error, "cannot open the version for an existing reader");
            }
        }
    }

    /// The readers of a file that were opened before there was a version to read.
    pub(super) fn readers_without_version(
        &self,
        inode: &OpenInode<B>,
    ) -> Vec<(u64, Arc<FileHandleState<B>>)> {
        let all = if inode.is_open_for_reading() {
            self.handles.all()
        } else {
            Vec::new()
        };
        let of_inode = all
            .into_iter()
            .filter(|handle| std::ptr::eq(&**handle.inode(), inode));
        let waiting = of_inode.filter_map(|handle| match &*handle {
            FileHandleState::Read {
                version,
                inherited: None,
                number,
                ..
            } if version.get().is_none() => Some((*number, Arc::clone(&handle))),
            _ => None,
        });
        waiting.collect()
    }

    /// The fast path of [`Self::write`]. Returns `None` unless the file has a writer and the data
    /// lies within one chunk.
    ///
    /// # Cancel safety
    /// The future may be dropped at any point; repeating the write with [`Self::write`] gives the
    /// same result.
    pub async fn try_write(
        &self,
        number: u64,
        position: WriteOffset,
        data: &[u8],
    ) -> Option<Result<(), Error>> {
        let handle = self.file(number).ok()?;
        let FileHandleState::Write { inode, .. } = &*handle else {
            return None;
        };
        let slot = inode.try_slot()?;
        let writer = OpenInode::<B>::ready(&slot)?;
        let size = writer.size();
        let start = position.start(size);
        if start % writer.chunk_size() + data.len() as u64 > writer.chunk_size() {
            return None;
        }
        let is_longer = start + data.len() as u64 > size;
        // The cached pages of readers have to be dropped first.
        if is_longer
            && (matches!(position, WriteOffset::Mapped(_))
                || self.pages.lock().has_cached_handles(inode.ino))
        {
            return None;
        }
        let _changing = match inode.begin_change_by(number, position) {
            Ok(changing) => changing,
            Err(error) => return Some(Err(error)),
        };
        Some(write_to(inode, writer, position, data).await)
    }

    /// Writes `data`, which becomes durable at the next commit.
    pub async fn write(
        &self,
        number: u64,
        position: WriteOffset,
        data: &[u8],
    ) -> Result<(), Error> {
        let handle = self.file(number)?;
        let FileHandleState::Write { inode, .. } = &*handle else {
            return Err(Error::NotWritable);
        };
        let slot = self.writer_for(inode, number, position).await?;
        let writer = slot
            .as_ref()
            .expect("OpenInode::writer leaves one in the slot");
        let changing = inode.begin_change_by(number, position)?;
        let size = writer.size();
        let written = write_to(inode, writer, position, data).await;
        let is_longer = writer.size() > size;
        drop(changing);
        drop(slot);
        if is_longer {
            self.on_extend(inode, size).await;
        }
        written
    }

    /// The writer of a file, for a change through the handle `number`. If none can be opened, the
    /// change is missing, and the handle fails as described at [`OpenInode::set_failed`].
    pub(super) async fn writer_for<'a>(
        &self,
        inode: &'a OpenInode<B>,
        number: u64,
        position: WriteOffset,
    ) -> Result<RwLockReadGuard<'a, WriterSlot<B::Writer>>, Error> {
        let slot = inode.writer(&self.backend).await;
        if let Err(error) = &slot {
            self.fail_handle(number, position, error);
        }
        slot
    }

    /// Records that a write failed before it reached the writer. The handle keeps failing
    /// afterwards, unless the write was an append.
    pub fn fail_handle(&self, number: u64, position: WriteOffset, error: &Error) {
        let Ok(failed) = self.handles.get(number) else {
            return;
        };
        // The kernel writes a page back through any handle with a mapping, whoever has changed the
        // page.
        let affects_all = matches!(position, WriteOffset::Mapped(_));
        for handle in self.handles.all() {
            if let FileHandleState::Write {
                inode,
                number: other,
                ..
            } = &*handle
                && (*other == number || affects_all && Arc::ptr_eq(inode, failed.inode()))
            {
                inode.set_failed(*other, position, error);
                handle.checkpoint();
            }
        }
    }

    /// Whether the file is known to have no set-user-ID or set-group-ID bit that a write would
    /// clear.
    pub fn has_no_set_id(&self, handle: u64) -> bool {
        let mode = self
            .handles
            .get(handle)
            .ok()
            .and_then(|handle| handle.inode().last_attr())
            .map(|attr| attr.mode);
        mode.is_some_and(|mode| without_set_id(mode) == mode)
    }

    /// Clears the set-user-ID and set-group-ID bits before a write; returns whether any was set.
    ///
    /// # Errors
    /// A failure counts as a failed write, so the incomplete content is not committed on close.
    pub async fn clear_set_id(&self, handle: u64, position: WriteOffset) -> Result<bool, Error> {
        let inode = Arc::clone(self.handles.get(handle)?.inode());
        let dropped = self.clear_set_id_of(&inode).await;
        if let Err(error) = &dropped {
            self.fail_handle(handle, position, error);
            // What follows in a log does not depend on an append that is missing.
            if position != WriteOffset::End
                && let Some(writer) = inode
                    .slot()
                    .await
                    .as_ref()
                    .filter(|writer| writer.is_dirty())
            {
                writer.poison(&error.to_string());
            }
        }
        dropped
    }

    async fn clear_set_id_of(&self, inode: &OpenInode<B>) -> Result<bool, Error> {
        let mode = self.getattr(inode.ino, None).await?.attr.mode;
        let plain = without_set_id(mode);
        if plain != mode {
            self.setattr(
                inode.ino,
                None,
                None,
                SetAttr {
                    mode: Some(plain),
                    ..SetAttr::default()
                },
            )
            .await?;
        }
        Ok(plain != mode)
    }

    /// Sets the size through a handle or by path. By path there is no later flush, so the change is
    /// published here. But if the file has other unpublished changes, it is published with them.
    pub(crate) async fn resize(
        &self,
        ino: InodeId,
        handle: Option<u64>,
        size: u64,
    ) -> Result<(), Error> {
        let by_writer = match handle {
            // The kernel may use a handle that is unknown here. It counts as a path.
            Some(number) if self.handles.get(number).is_ok() => {
                matches!(*self.file(number)?, FileHandleState::Write { .. })
            }
            Some(_) | None => false,
        };
        if !by_writer {
            self.check_write_once(ino).await?;
        }
        let inode = self.inodes.acquire(ino, AccessMode::Write);
        let outcome = async {
            match handle.filter(|_| by_writer) {
                Some(number) => drop(
                    self.writer_for(&inode, number, WriteOffset::At(size))
                        .await?,
                ),
                None => inode.renew(&self.backend).await?,
            }
            let is_clean = inode
                .slot()
                .await
                .as_ref()
                .is_none_or(|writer| !writer.is_dirty());
            self.resize_open(
                &inode,
                handle.filter(|_| by_writer),
                size,
                is_clean && !by_writer,
            )
            .await
        };
        let outcome = outcome.await;
        self.release_write(&inode).await;
        outcome
    }

    async fn resize_open(
        &self,
        inode: &OpenInode<B>,
        handle: Option<u64>,
        size: u64,
        at_once: bool,
    ) -> Result<(), Error> {
        let slot = inode.truncate(&self.backend, handle, size).await?;
        let writer = slot
            .as_ref()
            .expect("OpenInode::truncate leaves one in the slot");
        match inode
            .uncommitted(writer)
            .map(|unpublished| unpublished.write_handles == 1)
        {
            Some(is_last) if is_last || at_once => {
                drop(slot);
                self.commit(inode, is_last).await
            }
            Some(_) | None => Ok(()),
        }
    }

    /// The open file with this number, unless its written bytes were lost.
    pub(crate) fn file(&self, handle: u64) -> Result<Arc<FileHandleState<B>>, Error> {
        let handle = self.handles.get(handle)?;
        match *handle {
            FileHandleState::Lost { .. } => Err(Error::DataLost),
            FileHandleState::Read { .. } | FileHandleState::Write { .. } => Ok(handle),
        }
    }
}
