//! The write path: builds and commits a new version of a file.
//!
//! ```text
//!   write_at ──► open chunk (buffer) ──full──► sending ──quorum──► stored ──commit──► recorded
//!                    ▲   ▲                        │                   │
//!                    │   └──────── copied ────────┘ rewritten         │ rewritten: fetched and verified
//!                    └────────────────────────────────────────────────┘
//! ```
//!
//! Invariants: data is copied once, into the buffer. An uploaded chunk is immutable, so rewriting
//! it creates a new chunk. The first failed upload or commit poisons the writer. Each operation
//! holds `WriterInner::state` until it completes, even across awaits, so the operations on one file
//! are serialized.

mod background_commit;
mod buffer;
mod buffering;
mod commit;
mod eviction;
mod ranges;
mod read_back;
mod slot;
mod upload;

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use bytes::Bytes;
use dfs_common::{
    Attr, FileId, InodeId, Layout, SetAttr,
    layout::{CHUNKS_MAX, chunk_count},
};
use tokio::sync::{Mutex, MutexGuard, Semaphore};

pub(crate) use buffer::{BufferPool, TailCache};
pub(crate) use commit::rows;
pub(crate) use eviction::WriterRegistry;
pub(crate) use upload::store;

use crate::{
    Error, FileReader, Seek,
    client::ClientInner,
    meta_client::{Session, VersionPin},
};
use background_commit::{CommitBackoff, CommitTrigger};
use ranges::SharedSources;
use slot::SlotMap;

/// Number of version ids that are tried when checking whether a commit with a lost response
/// succeeded.
const LOST_RESPONSES_MAX: u64 = 16;

/// A file opened for writing. All write handles of an inode share one writer.
///
/// Dropping the writer releases its write lease, as do [`FileWriter::finish`] and
/// [`FileWriter::abort`].
pub struct FileWriter {
    inner: Arc<WriterInner>,
}

pub(crate) struct WriterInner {
    shared: Arc<ClientInner>,
    session: Arc<Session>,
    ino: InodeId,
    chunk_size: u64,
    state: Mutex<WriterState>,
    size: AtomicU64,
    dirty: AtomicBool,
    /// Whether a write lease is held. Readable without locking `state`.
    has_lease: AtomicBool,
    poison_error: Arc<OnceLock<Error>>,
    upload_attempt_seq: Arc<AtomicU64>,
    /// Version ids of in-doubt background commits (response lost). Cleared by the next acknowledged
    /// commit.
    in_doubt_versions: parking_lot::Mutex<Vec<FileId>>,
    /// Attributes of the parent directory after the last commit, until the caller takes them.
    parent_attr: parking_lot::Mutex<Option<Attr>>,
    /// Limits the chunks in flight.
    upload_permits: Arc<Semaphore>,
    /// Time of the last write, see [`WriterRegistry`].
    last_write_ms: AtomicU64,
}

struct WriterState {
    slots: SlotMap,
    /// Write counter, for finding the least recently written open chunk.
    write_seq: u64,
    /// The write lease; `None` after it has been released.
    lease_id: Option<FileId>,
    /// Attributes at the last commit, or when the writer was opened.
    attr: Attr,
    /// False until the first commit if the writer did not start from committed content.
    has_committed_content: bool,
    /// Pins the version whose chunks the next commit reuses: initially the one opened, then the one
    /// last committed.
    base: Option<VersionPin>,
    /// Pins the source versions of cloned ranges.
    clone_source_pins: SharedSources,
    /// Number of commits made under the current write lease.
    commits: u64,
    commit_backoff: CommitBackoff,
}

/// Initial state of a writer.
pub(crate) struct WriterInit {
    pub(crate) session: Arc<Session>,
    pub(crate) file_id: FileId,
    pub(crate) attr: Attr,
    pub(crate) base: Option<(Layout, VersionPin)>,
    /// Whether the initial content is already committed.
    pub(crate) committed: bool,
}

impl FileWriter {
    pub(crate) fn new(shared: Arc<ClientInner>, cluster_chunk_size: u32, init: WriterInit) -> Self {
        let mut chunk_size = cluster_chunk_size;
        let mut size = 0;
        let mut slots = SlotMap::default();
        let mut pin = None;
        if let Some((
            Layout::Replicated {
                size: s,
                chunk_size: c,
                chunks,
                ..
            },
            base,
        )) = init.base
        {
            chunk_size = c;
            size = s;
            slots = SlotMap::from_stored(chunks);
            pin = Some(base);
        }
        let committed_version = init.attr.file_id.filter(|_| init.committed);
        let pin =
            pin.or_else(|| committed_version.map(|committed| shared.meta.sessions.pin(committed)));
        let upload_permits = Arc::new(Semaphore::new(shared.options.parallel_uploads.max(1)));
        let state = WriterState {
            slots,
            write_seq: 0,
            lease_id: Some(init.file_id),
            attr: init.attr.clone(),
            has_committed_content: init.committed,
            base: pin,
            clone_source_pins: SharedSources::default(),
            commits: 0,
            commit_backoff: CommitBackoff::default(),
        };
        let inner = WriterInner {
            shared,
            session: init.session,
            ino: init.attr.ino,
            chunk_size: chunk_size.into(),
            state: Mutex::new(state),
            size: AtomicU64::new(size),
            dirty: AtomicBool::new(!init.committed),
            has_lease: AtomicBool::new(true),
            poison_error: Arc::default(),
            upload_attempt_seq: Arc::default(),
            in_doubt_versions: parking_lot::Mutex::default(),
            parent_attr: parking_lot::Mutex::default(),
            upload_permits,
            last_write_ms: AtomicU64::new(0),
        };
        let inner = Arc::new(inner);
        inner.shared.writers.add(&inner);
        Self { inner }
    }

    /// Inode of the file.
    #[must_use]
    pub fn ino(&self) -> InodeId {
        self.inner.ino
    }

    /// Writes `data` at `offset`. Waits while the memory budget is exhausted or too many chunks are
    /// in flight.
    ///
    /// # Errors
    /// `TooLarge`, which leaves the writer usable. Any other error poisons the writer, and all
    /// later calls return it.
    pub async fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), Error> {
        let state = self.inner.lock().await?;
        self.write_locked(state, offset, data).await
    }

    /// Writes `data` at the end of the file, after all earlier writes.
    ///
    /// # Errors
    /// Same as [`FileWriter::write_at`].
    pub async fn append(&self, data: &[u8]) -> Result<(), Error> {
        let state = self.inner.lock().await?;
        self.write_locked(state, self.size(), data).await
    }

    async fn write_locked(
        &self,
        mut state: MutexGuard<'_, WriterState>,
        offset: u64,
        data: &[u8],
    ) -> Result<(), Error> {
        let inner = &self.inner;
        let end = inner.check_size(offset.checked_add(data.len() as u64))?;
        if data.is_empty() {
            return Ok(());
        }
        inner.dirty.store(true, Ordering::Release);
        inner.shared.writers.record_use(inner);
        state.slots.reap();
        let mut at = offset;
        let mut rest = data;
        while !rest.is_empty() {
            let index = at / inner.chunk_size;
            let offset_in_chunk = at % inner.chunk_size;
            let space_in_chunk =
                usize::try_from(inner.chunk_size - offset_in_chunk).expect("chunks are small");
            let (piece, remainder) = rest.split_at(rest.len().min(space_in_chunk));
            let offset_in_chunk = usize::try_from(offset_in_chunk).expect("chunks are small");
            inner
                .fill(&mut state, index, offset_in_chunk, piece)
                .await
                .map_err(|error| inner.fail(error))?;
            at += piece.len() as u64;
            rest = remainder;
        }
        inner.size.fetch_max(end, Ordering::AcqRel);
        Ok(())
    }

    /// Reads `len` bytes at `offset`, including uncommitted writes, or fewer at the end of the
    /// file.
    ///
    /// # Errors
    /// The writer is poisoned, or stored data cannot be read back.
    pub async fn read_at(&self, offset: u64, len: usize) -> Result<Vec<Bytes>, Error> {
        self.inner.read_back(offset, len).await
    }

    /// Truncates or extends the file to `size` bytes.
    ///
    /// # Errors
    /// Same as [`FileWriter::write_at`].
    pub async fn truncate(&self, size: u64) -> Result<(), Error> {
        let inner = &self.inner;
        inner.check_size(Some(size))?;
        let mut state = inner.lock().await?;
        // Always commit a truncate to 0, even of empty content: another client may have committed
        // data since this writer was opened.
        if size == self.size() && size > 0 {
            return Ok(());
        }
        inner.dirty.store(true, Ordering::Release);
        inner
            .cut(&mut state, size)
            .await
            .map_err(|error| inner.fail(error))
    }

    /// Clones a range of `from` into this file without copying data, like `FICLONERANGE`. The range
    /// has `len` bytes and starts at `from_offset` in `from` and at `offset` in this file.
    ///
    /// Returns the number of leading bytes cloned. Only whole chunks can be shared, plus a short
    /// last chunk if it also becomes the end of this file. Returns 0 if the offsets are not
    /// chunk-aligned or the chunk sizes differ; the caller must then copy the data.
    ///
    /// # Errors
    /// Same as [`FileWriter::write_at`].
    pub async fn share_from(
        &self,
        from: &FileReader,
        from_offset: u64,
        offset: u64,
        len: u64,
    ) -> Result<u64, Error> {
        self.inner
            .share(from.layout(), from_offset, offset, len)
            .await
    }

    /// Zeroes `len` bytes at `offset` without changing the size. Chunks entirely within the range
    /// become holes.
    ///
    /// # Errors
    /// Same as [`FileWriter::write_at`].
    pub async fn zero_range(&self, offset: u64, len: u64) -> Result<(), Error> {
        self.inner.zero(offset, len).await
    }

    /// Returns the offset of the next data or hole at or after `offset`, at chunk granularity, or
    /// `None` if there is none.
    ///
    /// # Errors
    /// The writer is poisoned.
    pub async fn seek(&self, offset: u64, whence: Seek) -> Result<Option<u64>, Error> {
        self.inner.seek(offset, whence).await
    }

    /// Returns the size in bytes, including uncommitted writes. Does not block.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.inner.size.load(Ordering::Acquire)
    }

    /// Returns this file's chunk size in bytes.
    #[must_use]
    pub fn chunk_size(&self) -> u64 {
        self.inner.chunk_size
    }

    /// Returns the attributes of the version that this writer last committed or started from.
    pub async fn attr(&self) -> Attr {
        self.inner.state.lock().await.attr.clone()
    }

    /// Takes the parent directory's attributes from the last commit response, if it included them.
    /// Does not block.
    #[must_use]
    pub fn take_dir(&self) -> Option<Attr> {
        self.inner.parent_attr.lock().take()
    }

    /// Returns whether there are uncommitted changes. Does not block.
    #[must_use]
    pub fn is_dirty(&self) -> bool {
        self.inner.dirty.load(Ordering::Acquire)
    }

    /// Poisons the writer because some data could not be written, so that all later operations
    /// fail. Does not block.
    pub fn poison(&self, reason: &str) {
        self.inner.fail(Error::WriterPoisoned {
            reason: reason.to_owned(),
        });
    }

    /// Returns whether the session, and with it the write lease, has expired, so that all later
    /// writes fail. Does not block.
    #[must_use]
    pub fn is_session_expired(&self) -> bool {
        self.inner.session.is_lost()
    }

    /// Returns whether the session was not renewed in time and may have expired without this client
    /// knowing. Does not block.
    #[must_use]
    pub fn session_may_be_expired(&self) -> bool {
        self.inner.session.lease_may_be_expired()
    }

    /// Checks with the leader whether the session has expired, if
    /// [`FileWriter::session_may_be_expired`]. Call this before the first change after a commit,
    /// because changes in an expired session are lost. Waits at most the client's `deadline`. After
    /// a timeout, an expired session is detected by the next commit.
    pub async fn verify_session(&self) {
        self.inner
            .shared
            .meta
            .verify_session(&self.inner.session)
            .await;
    }

    /// Returns the error that poisoned the writer, if any. Does not block.
    #[must_use]
    pub fn failure(&self) -> Option<Error> {
        self.inner.poison_error.get().cloned()
    }

    /// Makes all writes so far durable and visible to other clients. The writer stays open. If
    /// nothing has changed, returns the attributes of the last commit. `set` is applied atomically
    /// with the content; if it has no mtime, the leader's clock supplies one.
    ///
    /// # Errors
    /// `AlreadyExists` if the file is new and empty and another client has committed a file with
    /// the same name. The other file is not replaced, and the writer remains usable. Any other
    /// error (a failed upload, a rejected commit, an expired session) poisons the writer.
    pub async fn commit(&self, set: SetAttr) -> Result<Attr, Error> {
        self.inner.commit(set, false).await
    }

    /// Combines [`FileWriter::commit`] and [`FileWriter::finish`] in one RPC. A later write
    /// acquires a new write lease, at the cost of one more RPC.
    ///
    /// # Errors
    /// Same as [`FileWriter::commit`].
    pub async fn commit_and_finish(&self, set: SetAttr) -> Result<Attr, Error> {
        self.inner.commit(set, true).await
    }

    /// Commits without a request from the application. Unlike [`FileWriter::commit`], a failure
    /// does not poison the writer, and another client's commit is never overwritten. Returns `None`
    /// if nothing was committed.
    ///
    /// `current` is the file's latest version. The caller fetches it, because an RPC under the
    /// writer lock would block writes during a metadata outage. `is_wanted` is evaluated while no
    /// write is in progress.
    ///
    /// # Errors
    /// The commit failed. If the failed attempt may have uploaded chunks, later calls return `None`
    /// during an exponential backoff.
    pub async fn background_commit(
        &self,
        current: Option<FileId>,
        set: SetAttr,
        is_wanted: impl Fn() -> bool + Send,
    ) -> Result<Option<Attr>, Error> {
        self.inner
            .background_commit(CommitTrigger::Periodic, current, set, is_wanted)
            .await
    }

    /// Like [`FileWriter::background_commit`], for use before a mount takeover, when no writes are
    /// in progress. Ignores the backoff and may take as long as [`FileWriter::commit`].
    ///
    /// # Errors
    /// Same as [`FileWriter::background_commit`].
    pub async fn commit_before_takeover(
        &self,
        current: Option<FileId>,
        set: SetAttr,
    ) -> Result<Option<Attr>, Error> {
        self.inner
            .background_commit(CommitTrigger::Takeover, current, set, || true)
            .await
    }

    /// Returns whether a [`FileWriter::background_commit`] whose response was lost may have created
    /// `version`. Does not block.
    #[must_use]
    pub fn may_have_committed(&self, version: FileId) -> bool {
        self.inner.in_doubt_versions.lock().contains(&version)
    }

    /// Returns whether the writer holds a write lease, which keeps the file alive if it is
    /// unlinked. [`FileWriter::commit_and_finish`] releases the lease; the next chunk upload
    /// acquires a new one. Does not block.
    #[must_use]
    pub fn has_lease(&self) -> bool {
        self.inner.has_lease.load(Ordering::Acquire)
    }

    /// Acquires a write lease unless one is held.
    ///
    /// # Errors
    /// The writer is poisoned, or `NotFound` if the file has been deleted.
    pub async fn acquire_lease(&self) -> Result<(), Error> {
        let mut state = self.inner.lock().await?;
        self.inner.ensure_lease(&mut state).await.map(drop)
    }

    /// Releases the write lease in the background, discarding uncommitted changes. If the release
    /// fails, the lease expires with the session.
    pub async fn finish(&self) {
        let mut state = self.inner.state.lock().await;
        self.inner.release_lease(&mut state);
    }

    /// Discards uncommitted changes and releases the write lease. Later operations fail with
    /// `NoWriteLease`. A new file that was never committed disappears.
    pub async fn abort(&self) {
        let mut state = self.inner.state.lock().await;
        self.inner
            .poison_error
            .get_or_init(|| Error::WriterAborted {
                ino: self.inner.ino,
            });
        self.inner.dirty.store(false, Ordering::Release);
        state.slots = SlotMap::default();
        self.inner.release_lease(&mut state);
    }
}

impl WriterState {
    /// Returns whether this writer committed `version` under `lease_id`, and if so advances
    /// `commits` past that version. Responses to earlier commits may have been lost.
    fn recognize_own_commit(&mut self, lease_id: FileId, version: FileId) -> bool {
        let numbers = self.commits..self.commits + LOST_RESPONSES_MAX;
        let number = numbers
            .into_iter()
            .find(|number| lease_id.commit_id(*number) == version);
        self.commits = number.map_or(self.commits, |number| number + 1);
        number.is_some()
    }
}

impl WriterInner {
    /// Locks the state, unless the writer is poisoned.
    async fn lock(&self) -> Result<MutexGuard<'_, WriterState>, Error> {
        self.check_not_poisoned()?;
        let state = self.state.lock().await;
        self.check_not_poisoned()?;
        Ok(state)
    }

    fn check_not_poisoned(&self) -> Result<(), Error> {
        if self.session.is_lost() {
            self.poison_error
                .get_or_init(|| Error::WritesLost { ino: self.ino });
        }
        self.poison_error
            .get()
            .map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Poisons the writer, keeping the first error.
    fn fail(&self, error: Error) -> Error {
        self.poison_error
            .get_or_init(|| error.context(format!("write inode {}", self.ino)))
            .clone()
    }

    fn check_size(&self, size: Option<u64>) -> Result<u64, Error> {
        let fits = |size: &u64| {
            chunk_count(*size, u32::try_from(self.chunk_size).unwrap_or(u32::MAX)) <= CHUNKS_MAX
        };
        size.filter(fits).ok_or(Error::FileTooLarge {
            ino: self.ino,
            limit: CHUNKS_MAX * self.chunk_size,
        })
    }
}

impl Drop for WriterInner {
    fn drop(&mut self) {
        if let Some(file_id) = self.state.get_mut().lease_id.take() {
            self.shared.meta.release_lease(&self.session, file_id);
        }
    }
}
