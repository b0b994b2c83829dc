//! The versions that read handles see. A reader advances to a newer version if the file has only
//! grown, as `tail -f` expects.
//!
//! An open file keeps its version regardless of what happens to its path. A newer version that has
//! the old content as a prefix changes nothing the reader has seen, so the reader advances to it on
//! getattr or on a read at the end. Whole chunks are compared by id. An append rewrites the last
//! chunk, so that one is compared byte by byte.
//!
//! The kernel keeps one size per inode, which includes uncommitted appends on the same mount. New
//! readers can therefore read up to that size. Otherwise backup tools would see a shrinking file
//! and pad it with zeros.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_common::{Attr, ErrorCode, FileId, InodeId, Layout};
use parking_lot::{Mutex, RwLock};
use tokio::time::timeout;

use super::{
    FileSystem,
    backend::{Backend, ClientResult, VersionReader, VersionWriter as _},
    cache_lease::ChangeSeq,
    error::Error,
    file::FileHandleState,
    inode::{OpenInode, reader_version},
    takeover::{CheckpointRecord, LastAttr},
};

/// How long an answer with attributes waits until readers have changed to a longer version.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(1);

/// The version of one or more read handles. All handles that use the kernel's page cache share one,
/// because they share the pages.
pub(crate) struct ReadVersion<R> {
    reader: RwLock<Arc<R>>,
    /// Whether the handles use the kernel's page cache.
    is_cached: bool,
    /// A newer version that is known not to continue this one.
    unrelated: Mutex<Option<FileId>>,
    following: tokio::sync::Mutex<()>,
    /// Changes that were known when the latest version was last requested.
    requested_at: Mutex<ChangeSeq>,
}

impl<R: VersionReader> ReadVersion<R> {
    /// `reader` was requested at `asked`.
    pub(crate) fn new(reader: Arc<R>, is_cached: bool, requested_at: ChangeSeq) -> Self {
        Self {
            reader: RwLock::new(reader),
            is_cached,
            unrelated: Mutex::default(),
            following: tokio::sync::Mutex::default(),
            requested_at: Mutex::new(requested_at),
        }
    }

    pub(crate) fn reader(&self) -> Arc<R> {
        Arc::clone(&self.reader.read())
    }

    pub(crate) fn id(&self) -> FileId {
        self.reader().layout().file_id()
    }

    pub(crate) fn size(&self) -> u64 {
        self.reader().layout().size()
    }

    /// Modification time, nanoseconds since the Unix epoch.
    pub(crate) fn modified(&self) -> i64 {
        self.reader().attr().mtime_ns
    }

    pub(crate) fn is_cached(&self) -> bool {
        self.is_cached
    }

    /// Changes that were known when the latest version was last requested.
    pub(crate) fn requested_at(&self) -> ChangeSeq {
        *self.requested_at.lock()
    }
}

impl<B: Backend> FileSystem<B> {
    /// Lets the readers of `version` continue with the latest version if that only appends to their
    /// own. `current` is the id of the latest version as far as it is known. After an error the
    /// readers keep their version.
    pub(crate) async fn follow(
        &self,
        ino: InodeId,
        version: &ReadVersion<B::Reader>,
        current: Option<FileId>,
    ) {
        let _alone = version.following.lock().await;
        if current.is_some_and(|current| {
            current == version.id() || *version.unrelated.lock() == Some(current)
        }) {
            return;
        }
        let Some(inode) = self.inodes.get(ino) else {
            return;
        };
        let old = version.reader();
        let seq = self.cache.change_seq();
        let new = match inode.open_latest(&self.backend).await {
            Ok(new) => new,
            Err(error) => {
                tracing::debug!(ino = ino.0, %error, "cannot advance a reader to the latest version");
                return;
            }
        };
        *version.requested_at.lock() = seq;
        let Some((new, _)) = new else { return };
        let old_id = old.layout().file_id();
        let new_id = new.layout().file_id();
        if old_id == new_id || *version.unrelated.lock() == Some(new_id) {
            return;
        }
        match is_prefix_of(&*old, &*new).await {
            Ok(true) => {
                let mut pages = self.pages.lock();
                if version.is_cached {
                    pages.follow(ino, old_id, new_id);
                }
                *version.reader.write() = if version.is_cached {
                    new
                } else {
                    OpenInode::<B>::clone_cursor(new)
                };
                drop(pages);
                self.checkpoint_followers(version);
            }
            Ok(false) => *version.unrelated.lock() = Some(new_id),
            Err(error) => {
                tracing::debug!(ino = ino.0, %error, "cannot advance a reader to the latest version")
            }
        }
    }
}

impl<B: Backend> FileSystem<B> {
    /// To be called before the kernel gets the attributes `attr`.
    ///
    /// The kernel has one size for each inode. If it gets a larger size, readers with a cached
    /// version see its last cached page up to the new size, with zeros after the end of their
    /// version. The kernel drops cached pages only after it has taken a new size. So before it
    /// learns of a larger one, this function lets the readers continue with the longer version if
    /// possible, drops the page, and sets the new size by storing the last byte of the file. From
    /// then on the kernel ignores attributes that it requested earlier.
    pub(super) async fn sync_kernel_size(&self, attr: &Attr) {
        let Some(inode) = self.inodes.get(attr.ino) else {
            return;
        };
        let Some(version) = inode.cached() else {
            return;
        };
        let size = inode.patch(attr.clone()).0.size;
        let known = self.pages.lock().size(attr.ino, version.size());
        let following = async {
            if size > version.size() {
                self.follow(attr.ino, &version, attr.file_id).await;
            }
            // A read makes a writer fail whose session has ended, although everything may be
            // published.
            let writer = inode
                .writer_now()
                .filter(|writer| writer.size() == size && !writer.is_session_expired());
            match known.filter(|known| *known < size)? {
                known if version.size() == size => {
                    Some((known, version.reader().read_at(size - 1, 1).await))
                }
                // The size belongs to a version that no reader here can continue with. The kernel
                // gets it from the attributes.
                known => Some((known, writer?.read_at(size - 1, 1).await)),
            }
        };
        // A request for attributes must not wait for a storage node that does not answer.
        let (known, last) = match timeout(FOLLOW_TIMEOUT, following).await {
            Ok(None) => return,
            Ok(Some((known, last))) => (
                known,
                last.ok().and_then(|last| last.first()?.first().copied()),
            ),
            Err(_) => (known.unwrap_or(size), None),
        };
        // Without this byte the kernel keeps the old size until it asks again.
        self.cache
            .invalidate_data(attr.ino, known, last.map(|last| (size, last)))
            .await;
        if last.is_some() {
            self.pages.lock().set_size(attr.ino, size);
        }
    }
}

impl<B: Backend> FileSystem<B> {
    /// The writer, if it has appended something to the version of a reader and changed nothing
    /// else. Only for readers around the page cache: the cached pages end with what is published.
    pub(super) fn appending(
        inode: &OpenInode<B>,
        version: &ReadVersion<B::Reader>,
    ) -> Option<Arc<B::Writer>> {
        let works =
            |writer: &Arc<B::Writer>| writer.failure().is_none() && !writer.is_session_expired();
        let writer = inode.appends_to(version.id()).filter(works)?;
        (!version.is_cached() && writer.size() > version.size()).then_some(writer)
    }

    /// Reads a version and what was appended to it on this mount.
    pub(super) async fn read_version(
        &self,
        inode: &OpenInode<B>,
        version: &ReadVersion<B::Reader>,
        offset: u64,
        len: usize,
    ) -> Result<Vec<Bytes>, Error> {
        let appending = Self::appending(inode, version);
        let mut bytes = version.reader().read_at(offset, len).await?;
        let read = bytes.iter().map(Bytes::len).sum::<usize>();
        let offset = offset + read as u64;
        let len = len - read;
        let Some(writer) = appending.filter(|writer| len > 0 && writer.size() > offset) else {
            return Ok(bytes);
        };
        let appended = writer.read_at(offset, len).await;
        if Self::appending(inode, version).is_some() {
            match appended {
                Ok(appended) => bytes.extend(appended),
                // The next read starts there and gets the error. An end of the file would be wrong.
                Err(_) if read > 0 => {}
                Err(error) => return Err(error.into()),
            }
        } else {
            // Meanwhile it was published, or the file is being written anew.
            self.follow(inode.ino, version, None).await;
            bytes.extend(version.reader().read_at(offset, len).await?);
        }
        Ok(bytes)
    }
}

impl<B: Backend> FileHandleState<B> {
    /// Records for the next process which version the handle reads.
    pub(super) fn checkpoint(&self) {
        let last = || {
            self.inode()
                .known_attr()
                .as_ref()
                .map(LastAttr::of)
                .unwrap_or_default()
        };
        match self {
            Self::Read {
                inode,
                version,
                number,
                recorded,
                ..
            } => {
                if let Some(version) = version.get() {
                    let handle = *number;
                    let ino = inode.ino;
                    let id = version.id();
                    let is_cached = version.is_cached();
                    recorded.set(CheckpointRecord::Read {
                        handle,
                        ino,
                        version: Some(id),
                        is_cached,
                        last: last(),
                    });
                }
            }
            Self::Write {
                inode,
                number,
                appends,
                recorded,
                ..
            } => {
                let handle = *number;
                let ino = inode.ino;
                let has_failed = || inode.check_failed(*number).is_err();
                if !has_failed() {
                    let (version, last) = match inode.inherited_by(handle) {
                        Some((version, attr)) => (Some(version), LastAttr::of(&attr)),
                        None => (
                            inode
                                .version_of(handle)
                                .map(|version| reader_version::<B>(&version)),
                            last(),
                        ),
                    };
                    let appends = *appends;
                    let misses_append = inode.misses_append(handle);
                    recorded.set(CheckpointRecord::Write {
                        handle,
                        ino,
                        appends,
                        misses_append,
                        version,
                        last,
                    });
                }
                // Checked again, because the handle may have failed in between.
                if has_failed() {
                    recorded.set(CheckpointRecord::Lost { handle, ino });
                }
            }
            Self::Lost { .. } => {}
        }
    }
}

impl<B: Backend> FileSystem<B> {
    /// The version of a read handle.
    pub(crate) async fn version_of(
        &self,
        handle: Option<u64>,
    ) -> Option<Arc<ReadVersion<B::Reader>>> {
        self.version(&*self.file(handle?).ok()?).await.ok()?
    }

    /// Opens the versions of an inode again that a previous process had open. If the inode has lost
    /// its name, only they know its attributes.
    pub(super) async fn reopen_inherited(&self, ino: InodeId) {
        for handle in self
            .handles
            .all()
            .into_iter()
            .filter(|handle| handle.inode().ino == ino)
        {
            let opened = match &*handle {
                FileHandleState::Write { number, .. } => {
                    self.committed_for(*number, &handle).await.map(drop)
                }
                FileHandleState::Read { .. } | FileHandleState::Lost { .. } => {
                    self.version(&handle).await.map(drop)
                }
            };
            if let Err(error) = opened {
                tracing::debug!(%ino, %error, "cannot reopen a version");
            }
        }
    }

    /// The version of a read handle. If a previous process had it open, it is opened again.
    pub(crate) async fn version(
        &self,
        handle: &FileHandleState<B>,
    ) -> Result<Option<Arc<ReadVersion<B::Reader>>>, Error> {
        let FileHandleState::Read {
            inode,
            version,
            inherited,
            ..
        } = handle
        else {
            return Ok(None);
        };
        let (None, Some(inherited)) = (version.get(), inherited) else {
            return Ok(version.get().cloned());
        };
        let seq = self.cache.change_seq();
        let reader = inode.join(
            self.reopen_version(inode, inherited.version, inherited.last.clone())
                .await?,
        );
        // If two calls get here at the same time, the first version is kept and the other one
        // closed.
        let opened = match inherited.is_cached {
            true => inode.share(reader, seq),
            false => Arc::new(ReadVersion::new(
                OpenInode::<B>::clone_cursor(reader),
                false,
                seq,
            )),
        };
        Ok(Some(Arc::clone(version.get_or_init(|| opened))))
    }

    /// Opens a version by its id, so that it does not matter whether it is still the latest one or
    /// has a name.
    pub(super) async fn reopen_version(
        &self,
        inode: &OpenInode<B>,
        version: FileId,
        last: Attr,
    ) -> Result<B::Reader, Error> {
        let opened = self.backend.open_version(version, last).await;
        let reader = opened.map_err(|error| match error.code() {
            ErrorCode::NotFound | ErrorCode::VersionDeleted => Error::VersionDeleted,
            _ => error.into(),
        })?;
        inode.inherit(reader.attr());
        Ok(reader)
    }

    fn checkpoint_followers(&self, followed: &ReadVersion<B::Reader>) {
        for handle in self.handles.all() {
            if let FileHandleState::Read { version, .. } = &*handle
                && version
                    .get()
                    .is_some_and(|version| std::ptr::eq(&**version, followed))
            {
                handle.checkpoint();
            }
        }
    }
}

/// Whether `new` starts with the whole content of `old`.
async fn is_prefix_of<R: VersionReader>(old: &R, new: &R) -> ClientResult<bool> {
    let Layout::Replicated {
        size,
        chunk_size,
        chunks,
        ..
    } = old.layout();
    let Layout::Replicated {
        size: new_size,
        chunk_size: new_chunk_size,
        chunks: new_chunks,
        ..
    } = new.layout();
    if new_size < size || chunk_size != new_chunk_size {
        return Ok(false);
    }
    let chunk_size = u64::from(*chunk_size);
    let whole = size / chunk_size;
    let rest = size % chunk_size;
    let slots = usize::try_from(whole).unwrap_or(usize::MAX);
    let ids = |chunks: &[dfs_common::ChunkRef]| {
        chunks
            .iter()
            .take(slots)
            .map(|chunk| chunk.id)
            .collect::<Vec<_>>()
    };
    if ids(chunks) != ids(new_chunks) {
        return Ok(false);
    }
    if let (Some(last), Some(new_last)) = (chunks.get(slots), new_chunks.get(slots))
        && last.id == new_last.id
    {
        return Ok(true);
    }
    let length = usize::try_from(rest).unwrap_or(usize::MAX);
    let start = whole * chunk_size;
    let mut at = 0;
    while at < length {
        let offset = start + at as u64;
        let bytes = old.read_at(offset, length - at).await?.concat();
        let same = new.read_at(offset, bytes.len()).await?.concat();
        if bytes.is_empty() || bytes != same {
            return Ok(false);
        }
        at += bytes.len();
    }
    Ok(true)
}
