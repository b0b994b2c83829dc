//! Writes a new version of a file.
//!
//! ```text
//!   write_at ──► open chunk (buffer) ──full──► sending ──quorum──► stored ──publish──► recorded
//!                    ▲   ▲                        │                   │
//!                    │   └──────── copied ────────┘ rewritten         │ rewritten: fetched and verified
//!                    └────────────────────────────────────────────────┘
//! ```
//!
//! Invariants: bytes are copied once, into the buffer. A chunk that was sent never changes; rewriting it makes a new
//! chunk. After the first failed upload or commit the writer stays failed. Lock: an operation holds `Core::state` until
//! it is done, also while it waits, so the operations on one file are ordered.

mod buffer;
mod fill;
mod publish;
mod ranges;
mod save;
mod slot;
mod spill;
mod store;
mod view;

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use bytes::Bytes;
use dfs_common::{
    Attr, ErrorCode, FileId, InodeId, Layout, SetAttr,
    layout::{CHUNKS_MAX, chunk_count},
};
use tokio::sync::{Mutex, MutexGuard, Semaphore};

pub(crate) use buffer::{BufferPool, TailCache};
pub(crate) use publish::rows;
pub(crate) use spill::Writers;
pub(crate) use store::store;

use crate::{
    Error, Reader, Seek,
    cluster::{Pin, Session},
    dfs::Shared,
};
use ranges::Sources;
use save::{Failures, Occasion};
use slot::Slots;

/// Most publications in a row whose answers may be lost while the writer still recognizes its own versions.
const LOST_ANSWERS_MAX: u64 = 16;

/// A version of a file that is being written. All write handles of an inode share one writer.
///
/// Dropping it also ends the pending version, like [`Writer::finish`] and [`Writer::abort`].
pub struct Writer {
    core: Arc<Core>,
}

pub(crate) struct Core {
    shared: Arc<Shared>,
    session: Arc<Session>,
    ino: InodeId,
    chunk_size: u64,
    state: Mutex<State>,
    size: AtomicU64,
    dirty: AtomicBool,
    /// Whether there is a pending version, readable without waiting for `state`.
    is_pending: AtomicBool,
    failed: Arc<OnceLock<Error>>,
    attempts: Arc<AtomicU64>,
    /// Versions that may have been published by saves whose answers were lost, since the last answer to a publication.
    unanswered: parking_lot::Mutex<Vec<FileId>>,
    /// Attributes of the directory after the last publication, if its caller has not taken them.
    dir: parking_lot::Mutex<Option<Attr>>,
    /// Limits the chunks in flight.
    uploads: Arc<Semaphore>,
    /// Time of the last write, see [`Writers`].
    used_ms: AtomicU64,
}

struct State {
    slots: Slots,
    /// Counts writes, to find the open chunk that was written longest ago.
    turn: u64,
    /// The pending version; `None` after it has ended.
    pending: Option<FileId>,
    /// Attributes at the last publication, or at the start.
    attr: Attr,
    /// Whether `slots` was equal to the published content when `dirty` was last cleared.
    published: bool,
    /// Keeps the version that the stored chunks belong to: at first the one that the writer started from, then the one
    /// published last. The next version refers to its chunks.
    base: Option<Pin>,
    /// Keeps the versions from which chunks were taken over.
    sources: Sources,
    /// Number of versions that `pending` has published.
    publications: u64,
    save_failures: Failures,
}

/// Starting point of a writer.
pub(crate) struct Start {
    pub(crate) session: Arc<Session>,
    pub(crate) file_id: FileId,
    pub(crate) attr: Attr,
    pub(crate) base: Option<(Layout, Pin)>,
    /// Whether this content is the published one.
    pub(crate) published: bool,
}

impl Writer {
    pub(crate) fn new(shared: Arc<Shared>, cluster_chunk_size: u32, start: Start) -> Self {
        let mut chunk_size = cluster_chunk_size;
        let mut size = 0;
        let mut slots = Slots::default();
        let mut pin = None;
        if let Some((
            Layout::Replicated {
                size: s,
                chunk_size: c,
                chunks,
                ..
            },
            base,
        )) = start.base
        {
            chunk_size = c;
            size = s;
            slots = Slots::from_stored(chunks);
            pin = Some(base);
        }
        let known = start.attr.file_id.filter(|_| start.published);
        let pin = pin.or_else(|| known.map(|published| shared.cluster.sessions.pin(published)));
        let uploads = Arc::new(Semaphore::new(shared.options.parallel_uploads.max(1)));
        let state = State {
            slots,
            turn: 0,
            pending: Some(start.file_id),
            attr: start.attr.clone(),
            published: start.published,
            base: pin,
            sources: Sources::default(),
            publications: 0,
            save_failures: Failures::default(),
        };
        let core = Core {
            shared,
            session: start.session,
            ino: start.attr.ino,
            chunk_size: chunk_size.into(),
            state: Mutex::new(state),
            size: AtomicU64::new(size),
            dirty: AtomicBool::new(!start.published),
            is_pending: AtomicBool::new(true),
            failed: Arc::default(),
            attempts: Arc::default(),
            unanswered: parking_lot::Mutex::default(),
            dir: parking_lot::Mutex::default(),
            uploads,
            used_ms: AtomicU64::new(0),
        };
        let core = Arc::new(core);
        core.shared.writers.add(&core);
        Self { core }
    }

    /// Inode of the file.
    #[must_use]
    pub fn ino(&self) -> InodeId {
        self.core.ino
    }

    /// Writes `data` at `offset`. Waits while the memory budget is used up or too many chunks are in flight.
    ///
    /// # Errors
    /// The writer has failed. All later calls return the same error. `TooLarge` does not make the writer fail.
    pub async fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), Error> {
        let state = self.core.lock().await?;
        self.write_locked(state, offset, data).await
    }

    /// Writes `data` at the end, after all earlier writes are done.
    ///
    /// # Errors
    /// As [`Writer::write_at`].
    pub async fn append(&self, data: &[u8]) -> Result<(), Error> {
        let state = self.core.lock().await?;
        self.write_locked(state, self.size(), data).await
    }

    async fn write_locked(
        &self,
        mut state: MutexGuard<'_, State>,
        offset: u64,
        data: &[u8],
    ) -> Result<(), Error> {
        let core = &self.core;
        let end = core.check_size(offset.checked_add(data.len() as u64))?;
        if data.is_empty() {
            return Ok(());
        }
        core.dirty.store(true, Ordering::Release);
        core.shared.writers.note_use(core);
        state.slots.reap();
        let mut at = offset;
        let mut rest = data;
        while !rest.is_empty() {
            let index = at / core.chunk_size;
            let within = at % core.chunk_size;
            let room = usize::try_from(core.chunk_size - within).expect("chunks are small");
            let (piece, behind) = rest.split_at(rest.len().min(room));
            let within = usize::try_from(within).expect("chunks are small");
            core.fill(&mut state, index, within, piece)
                .await
                .map_err(|error| core.fail(error))?;
            at += piece.len() as u64;
            rest = behind;
        }
        core.size.fetch_max(end, Ordering::AcqRel);
        Ok(())
    }

    /// Reads `len` bytes from `offset` as written so far, published or not; fewer only at the end.
    ///
    /// # Errors
    /// The writer has failed, or stored bytes cannot be read back.
    pub async fn read_at(&self, offset: u64, len: usize) -> Result<Vec<Bytes>, Error> {
        self.core.view(offset, len).await
    }

    /// Changes the size of the content to `size` bytes.
    ///
    /// # Errors
    /// As [`Writer::write_at`].
    pub async fn truncate(&self, size: u64) -> Result<(), Error> {
        let core = &self.core;
        core.check_size(Some(size))?;
        let mut state = core.lock().await?;
        // Truncation to 0 counts as a change even if the content is empty: another writer may have published something
        // in the meantime.
        if size == self.size() && size > 0 {
            return Ok(());
        }
        core.dirty.store(true, Ordering::Release);
        core.cut(&mut state, size)
            .await
            .map_err(|error| core.fail(error))
    }

    /// Takes over content of a published version without transferring it: both files then refer to the same chunks.
    /// Returns how many of the `len` bytes from `from_offset` are now at `offset`, counted from the start. Only whole
    /// chunks can be shared, and a shorter last one if it also becomes the end of this file. The result is 0 if the
    /// offsets do not lie on chunk borders or the chunk sizes differ; the caller then has to read and write.
    ///
    /// # Errors
    /// As [`Writer::write_at`].
    pub async fn share_from(
        &self,
        from: &Reader,
        from_offset: u64,
        offset: u64,
        len: u64,
    ) -> Result<u64, Error> {
        self.core
            .share(from.layout(), from_offset, offset, len)
            .await
    }

    /// Fills `len` bytes from `offset` with zeros. Chunks that lie completely in the range take no space any more. The
    /// size does not change.
    ///
    /// # Errors
    /// As [`Writer::write_at`].
    pub async fn zero_range(&self, offset: u64, len: u64) -> Result<(), Error> {
        self.core.zero(offset, len).await
    }

    /// Finds the next data or hole at or after `offset`, in units of whole chunks; `None` if there is none.
    ///
    /// # Errors
    /// The writer has failed.
    pub async fn seek(&self, offset: u64, what: Seek) -> Result<Option<u64>, Error> {
        self.core.seek(offset, what).await
    }

    /// Size of the content written so far, bytes. Never waits.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.core.size.load(Ordering::Acquire)
    }

    /// Size of the chunks of this file, bytes.
    #[must_use]
    pub fn chunk_size(&self) -> u64 {
        self.core.chunk_size
    }

    /// Attributes of the version that this writer has published last, or started from.
    pub async fn attr(&self) -> Attr {
        self.core.state.lock().await.attr.clone()
    }

    /// Attributes of the directory after the publication that was just answered, if the leader has told them. Never waits.
    #[must_use]
    pub fn take_dir(&self) -> Option<Attr> {
        self.core.dir.lock().take()
    }

    /// Whether there are unpublished changes. Never waits.
    #[must_use]
    pub fn is_dirty(&self) -> bool {
        self.core.dirty.load(Ordering::Acquire)
    }

    /// Makes the writer fail, because a part of the data could not be written. Never waits.
    pub fn spoil(&self, why: &str) {
        self.core.fail(Error::new(ErrorCode::Io, why));
    }

    /// Whether the session has ended, and with it the pending version, so that all later writes fail. Never waits.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.core.session.is_lost()
    }

    /// Whether the session may have ended without this client knowing it, because it was not renewed within its lease.
    /// Reads a clock and never waits.
    #[must_use]
    pub fn may_have_ended(&self) -> bool {
        self.core.session.is_overdue()
    }

    /// Finds out whether the session has ended, if [`Writer::may_have_ended`]. To be called before the first change
    /// since the last publication, because a change in an ended session is lost. Waits at most for one deadline; then the
    /// question stays open, and the next publication answers it.
    pub async fn confirm(&self) {
        self.core.shared.cluster.confirm(&self.core.session).await;
    }

    /// The error with which the writer has failed, if any. Never waits.
    #[must_use]
    pub fn failure(&self) -> Option<Error> {
        self.core.failed.get().cloned()
    }

    /// Makes everything written so far durable and visible to all. The writer stays open. Without changes it returns
    /// the attributes of the last publication. `set` becomes visible together with the content; if it has no
    /// modification time, the leader's clock provides one.
    ///
    /// # Errors
    /// `AlreadyExists` if the file is new and empty, and another client has published a file under its name, which stays;
    /// the writer can still be used. Otherwise the writer has failed: a chunk could not be stored, the commit was refused,
    /// or the session has ended.
    pub async fn publish(&self, set: SetAttr) -> Result<Attr, Error> {
        self.core.publish(set, false).await
    }

    /// Does the work of [`Writer::publish`] and [`Writer::finish`] in one call to the metadata leader. Writing is still
    /// possible afterwards: it opens a new pending version, which takes one more call.
    ///
    /// # Errors
    /// As [`Writer::publish`].
    pub async fn publish_and_finish(&self, set: SetAttr) -> Result<Attr, Error> {
        self.core.publish(set, true).await
    }

    /// Like [`Writer::publish`], for a program that has not asked for it: a failure does not make the writer fail, and
    /// nothing is replaced that another client has published. `current` is the current version of the file, which the
    /// caller has just asked for, so that no write waits here while the metadata is away. `is_wanted` is asked when no write
    /// is in progress. Returns `None` if nothing was published.
    ///
    /// # Errors
    /// Why it could not be published. If chunks may have been stored in vain, the next calls do nothing for some time, which
    /// doubles with each further error.
    pub async fn save(
        &self,
        current: Option<FileId>,
        set: SetAttr,
        is_wanted: impl Fn() -> bool + Send,
    ) -> Result<Option<Attr>, Error> {
        self.core
            .save(Occasion::Regular, current, set, is_wanted)
            .await
    }

    /// Like [`Writer::save`], before another process takes over and while nobody writes: it is also tried soon after a
    /// failure, and may take as long as [`Writer::publish`].
    ///
    /// # Errors
    /// As [`Writer::save`].
    pub async fn save_last(
        &self,
        current: Option<FileId>,
        set: SetAttr,
    ) -> Result<Option<Attr>, Error> {
        self.core.save(Occasion::Last, current, set, || true).await
    }

    /// Whether a [`Writer::save`] that has not been answered may have published `version`. Never waits.
    #[must_use]
    pub fn may_have_saved(&self, version: FileId) -> bool {
        self.core.unanswered.lock().contains(&version)
    }

    /// Whether the cluster knows the pending version, and therefore keeps the file for this writer if its name is
    /// removed. False after [`Writer::publish_and_finish`], until later writes are sent. Never waits.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.core.is_pending.load(Ordering::Acquire)
    }

    /// Opens a pending version in the cluster, if there is none.
    ///
    /// # Errors
    /// The writer has failed; `NotFound` if the file is already deleted.
    pub async fn hold(&self) -> Result<(), Error> {
        let mut state = self.core.lock().await?;
        self.core.pending(&mut state).await.map(drop)
    }

    /// Ends the pending version. Published content stays, unpublished changes are lost. The cluster is informed in the
    /// background; if that fails, the version ends with the session.
    pub async fn finish(&self) {
        let mut state = self.core.state.lock().await;
        self.core.end(&mut state);
    }

    /// Discards unpublished changes and ends the pending version. Later operations fail with `Stale`. A new file that
    /// was never published disappears.
    pub async fn abort(&self) {
        let mut state = self.core.state.lock().await;
        let stale = || {
            Error::new(
                ErrorCode::Stale,
                format!("writing inode {}: the writer was aborted", self.core.ino),
            )
        };
        self.core.failed.get_or_init(stale);
        self.core.dirty.store(false, Ordering::Release);
        state.slots = Slots::default();
        self.core.end(&mut state);
    }
}

impl State {
    /// Notes that version `made` was published if `pending` has made it. Answers to earlier publications may be lost.
    fn count_publication(&mut self, pending: FileId, made: FileId) -> bool {
        let numbers = self.publications..self.publications + LOST_ANSWERS_MAX;
        let number = numbers
            .into_iter()
            .find(|number| pending.publication(*number) == made);
        self.publications = number.map_or(self.publications, |number| number + 1);
        number.is_some()
    }
}

impl Core {
    /// Locks the state, unless the writer has failed.
    async fn lock(&self) -> Result<MutexGuard<'_, State>, Error> {
        self.check()?;
        let state = self.state.lock().await;
        self.check()?;
        Ok(state)
    }

    fn check(&self) -> Result<(), Error> {
        if self.session.is_lost() {
            self.failed.get_or_init(|| {
                let message = format!(
                    "writing inode {}: the session has ended, its unpublished bytes are lost",
                    self.ino
                );
                Error::new(ErrorCode::Io, message)
            });
        }
        self.failed.get().map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Makes the writer fail; the first error is kept.
    fn fail(&self, error: Error) -> Error {
        self.failed
            .get_or_init(|| error.context(&format!("writing inode {}", self.ino)))
            .clone()
    }

    fn check_size(&self, size: Option<u64>) -> Result<u64, Error> {
        let fits = |size: &u64| {
            chunk_count(*size, u32::try_from(self.chunk_size).unwrap_or(u32::MAX)) <= CHUNKS_MAX
        };
        size.filter(fits).ok_or_else(|| {
            let limit = CHUNKS_MAX * self.chunk_size;
            Error::new(
                ErrorCode::TooLarge,
                format!("inode {}: a file has at most {limit} bytes", self.ino),
            )
        })
    }
}

impl Drop for Core {
    fn drop(&mut self) {
        if let Some(file_id) = self.state.get_mut().pending.take() {
            self.shared.cluster.abandon(&self.session, file_id);
        }
    }
}
