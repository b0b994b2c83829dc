//! Stores small chunks by packing them as *records* into append-only files, called *segments*.
//! Chunks that are written together share one write and one sync.
//!
//! An *index* maps each chunk to its record. It consists of an index file, and of an in-memory
//! *overlay* with the changes since the last *checkpoint* wrote that file. Deleting a chunk removes
//! it from the index and sets a *deletion mark* in the segment. When enough of a segment's records
//! are deleted, the segment is *reclaimed*, or rewritten: its live records are copied to the active
//! segment, and its file is removed. A background task does such work in *maintenance rounds*.
//!
//! The segments are numbered, and each *group* of 1,024 consecutive numbers has a subdirectory.
//! Each health probe of the volume runs an *audit*, which compares one group with the index to find
//! files that were removed or put back from outside.
//!
//! ```text
//! DIR/segments/<group>/<number>-<salt>.seg
//! DIR/segments/INDEX
//!
//!          full, failed write,            footer                  enough of it dead
//! Active ──────or restart─────► Closed ───written───► Sealed ──────────────────────► removed
//!                                                          live records are copied
//! ```
//!
//! Invariants:
//!
//! - A record enters the index only when it is durable.
//! - The bytes of a record never change, except for its deletion mark, so readers need no lock.
//! - Nothing is appended to a segment after a failed write or a restart, so a torn write is always
//!   in the last batch of its segment.
//! - A segment is removed only when the copies of its live records are durable. If a crash leaves
//!   two records of a chunk, the newer one wins.
//! - A record that was not deleted leaves the index only if its whole segment file is missing. If
//!   the file returns, the audit finds it, and the segment is *adopted*: added to the index again.
//!
//! Lock order: `maintenance`, `appender`, the overlay of the index.

mod active;
pub(super) mod format;
mod index;
pub(super) mod read;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    ops::{ControlFlow, Range},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
};

use dfs_os::{
    atomic_file,
    clock::unix_now_ns,
    failpoint::{self, Failpoint},
};
use dfs_types::ChunkId;
use parking_lot::Mutex;

pub use self::index::SegmentTask;
use self::{
    active::{ActiveSegment, SpacePolicy},
    format::{
        DELETED_MARK, GROUP_SEGMENTS, LIVE_MARK, RecordAddress, RecordEntry, SEGMENT_RECORDS,
        SegmentName,
    },
    index::{IndexHeader, IndexedRecord, PendingMark, SegmentIndex, StoredRecord},
    read::{RecordContent, RecordFile, SegmentContents, SegmentState},
};
use super::{
    chunk::{ChunkEntry, ChunkInfo, ChunkPage, OnUnreadable, VerifyOutcome, WholeChunk},
    counters::IoCounters,
    error::{EngineError, is_file_error},
    listing,
    quarantine::{Quarantine, QuarantinedFile},
    space::SpaceTracker,
    stored_chunk::{StoredChunk, advise},
};
use crate::io_queue::IoSlot;

/// Name of the directory of segments within a data directory.
pub(super) const SEGMENTS_DIR: &str = "segments";
/// Maximum bytes of records per write. While a segment is being rewritten, new chunks wait for at
/// most one such write.
const BATCH_BYTES_MAX: u32 = 2 << 20;

/// A record, and the result of reading it.
type RecordRead<T> = (IndexedRecord, Result<T, EngineError>);

/// The packed chunks of one volume.
#[derive(Debug)]
pub(super) struct SegmentStore {
    dir: PathBuf,
    space: Arc<SpaceTracker>,
    quarantine: Arc<Quarantine>,
    counters: Arc<IoCounters>,
    /// Serializes all operations that delete or move records, write a footer, or write the index
    /// file.
    maintenance: Mutex<()>,
    /// The segment that receives new records.
    appender: Mutex<Option<ActiveSegment>>,
    index: SegmentIndex,
    /// The next audit checks the first existing group whose number is at least this.
    audit_group: AtomicU32,
    /// Whether segment files have been removed or put back by something other than this store.
    has_external_changes: AtomicBool,
}

impl SegmentStore {
    /// Opens the store in `dir`, and reads the segments that the index file lacks.
    ///
    /// The caller must have synced the file system. An earlier process may have been killed between
    /// a write and its sync, and the records of that write must not enter the index before they are
    /// durable.
    pub(super) fn open(
        dir: &Path,
        space: &Arc<SpaceTracker>,
        quarantine: &Arc<Quarantine>,
        counters: &Arc<IoCounters>,
    ) -> Result<Self, EngineError> {
        atomic_file::create_dir_all(dir).map_err(|e| EngineError::io("create", dir, e))?;
        let store = Self::new(dir, space, quarantine, counters);
        let opened = store.index.open_file();
        match opened.and_then(|header| store.recover(header)) {
            Err(EngineError::IndexFailed { .. }) => {}
            recovered => return recovered.map(|()| store),
        }
        drop(store);
        space.set_packed(0, 0);
        let store = Self::new(dir, space, quarantine, counters);
        store.recover(IndexHeader::default())?;
        Ok(store)
    }

    fn new(
        dir: &Path,
        space: &Arc<SpaceTracker>,
        quarantine: &Arc<Quarantine>,
        counters: &Arc<IoCounters>,
    ) -> Self {
        Self {
            dir: dir.to_owned(),
            space: space.clone(),
            quarantine: quarantine.clone(),
            counters: counters.clone(),
            maintenance: Mutex::default(),
            appender: Mutex::default(),
            index: SegmentIndex::new(dir, space.clone()),
            audit_group: AtomicU32::new(0),
            has_external_changes: AtomicBool::new(false),
        }
    }

    /// Reads into the index the segments that the index file lacks, according to the file's
    /// `header`.
    fn recover(&self, header: IndexHeader) -> Result<(), EngineError> {
        let newer = read::list_segments(&self.dir, header.next_number)
            .map_err(|error| EngineError::io("list", &self.dir, error))?;
        if let Some([_, other]) = newer.windows(2).find(|two| two[0].number == two[1].number) {
            let cause = io::Error::other(
                "another segment has the same number; change the first part of one file name to \
                 an unused number of the same directory",
            );
            return Err(EngineError::io("load", other.path(&self.dir), cause));
        }
        // This loop does not call `limit_memory`, which may write a checkpoint. The new header
        // would list only the unsealed segments that have been added so far, so the next start
        // would not read the remaining ones.
        for name in header.unsealed {
            self.add_segment(name)?;
            listing::record_scan_progress();
        }
        for name in newer {
            self.add_segment(name)?;
            self.limit_memory();
            if self.index.overlay().is_full() {
                let cause = io::Error::other(
                    "the disk is full or read-only; free 200 bytes per small chunk, or copy the \
                     data directory to a writable disk",
                );
                return Err(EngineError::io("rebuild the index of", &self.dir, cause));
            }
            listing::record_scan_progress();
        }
        self.audit()?;
        let adoptions = self.index.overlay().adoptions();
        for task in adoptions {
            self.maintain(task)?;
        }
        // Discard the flag, which would request a full chunk report. The node sends one anyway
        // whenever a volume has been opened.
        self.take_external_changes();
        Ok(())
    }

    /// Reads a segment into the index, if it exists. The caller holds the maintenance lock, or is
    /// the only user of the store.
    fn add_segment(&self, name: SegmentName) -> Result<(), EngineError> {
        let Some(contents) = self.load(name)? else {
            return Ok(());
        };
        if contents.state == SegmentState::Unreadable {
            tracing::error!(path = %name.path(&self.dir).display(), "cannot read all of a segment; its unreadable replicas are reported as missing until the next start");
        }
        let appender = self.appender.lock();
        let ids = contents.records.iter().map(|entry| entry.id);
        let stored = self.index.stored_records(ids)?;
        let superseded = self
            .index
            .update(|overlay| overlay.extend(name, contents, &stored));
        drop(appender);
        self.write_marks(&superseded);
        Ok(())
    }

    /// Lists the records of a segment. Returns `None` if its file does not exist.
    fn load(&self, name: SegmentName) -> Result<Option<SegmentContents>, EngineError> {
        let path = name.path(&self.dir);
        let loaded = File::open(&path).and_then(|file| {
            // After a failed sync, the page cache may hold records that are not on the disk.
            advise(&file, 0, 0, libc::POSIX_FADV_DONTNEED);
            read::read_contents(&file, name.salt)
        });
        match loaded {
            Ok(contents) => Ok(Some(contents)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            // One bad inode must not fail the volume.
            Err(error) if is_file_error(&error) => Ok(Some(SegmentContents {
                records: Vec::new(),
                state: SegmentState::Unreadable,
                file_bytes: 0,
            })),
            Err(error) => Err(EngineError::io("read", path, error)),
        }
    }

    /// Returns why the index has become unusable, if it has.
    pub(super) fn index_failure(&self) -> Option<&str> {
        self.index.failure()
    }

    /// Returns the index entry of a chunk, if its segment file exists. This may take any lock of
    /// the store, so the caller must hold none.
    pub(super) fn entry(&self, id: ChunkId) -> Result<Option<RecordEntry>, EngineError> {
        Ok(self.find(id)?.map(|record| record.entry))
    }

    fn find(&self, id: ChunkId) -> Result<Option<IndexedRecord>, EngineError> {
        match self.index.get(id)? {
            Some(record) if self.is_missing(record.segment) => {}
            found => return Ok(found),
        }
        // The segment file is missing, but it may have been reclaimed after the lookup, and the
        // record then has a new place. Look again under the lock, which excludes reclaims.
        let _maintenance = self.maintenance.lock();
        match self.index.get(id)? {
            Some(record) if self.remove_if_missing(record.segment)? => {
                if self.is_current(&record)? {
                    self.index.delete(&record)?;
                }
                self.limit_memory_locked();
                Ok(None)
            }
            found => Ok(found),
        }
    }

    fn is_missing(&self, segment: SegmentName) -> bool {
        read::is_missing(&segment.path(&self.dir))
    }

    /// Returns whether the file of a segment is missing, and if so removes it from the index. The
    /// caller holds the maintenance lock.
    fn remove_if_missing(&self, name: SegmentName) -> Result<bool, EngineError> {
        if !self.is_missing(name) {
            return Ok(false);
        }
        // If the whole directory is missing, the disk may only be unmounted for a moment. Fail in
        // that case, so that its segments stay in the index.
        read::check_exists(&self.dir).map_err(|e| EngineError::io("find", &self.dir, e))?;
        self.close(name.number);
        let summary = self.index.segment(name.number)?;
        if let Some(summary) = summary.filter(|summary| summary.name == name) {
            self.index.update(|overlay| overlay.remove_segment(summary));
            self.has_external_changes.store(true, Ordering::Relaxed);
        }
        Ok(true)
    }

    /// Returns whether the index still maps the chunk of `record` to that record.
    fn is_current(&self, record: &IndexedRecord) -> Result<bool, EngineError> {
        let current = self.index.get(record.entry.id)?;
        Ok(current.is_some_and(|current| current.is_same(record)))
    }

    /// Returns the number of chunks.
    pub(super) fn chunk_count(&self) -> u64 {
        self.index.overlay().totals().chunks
    }

    /// Calls `visit` with the records above `after` whose segment exists, in id order.
    fn visit_records(
        &self,
        mut after: Option<ChunkId>,
        mut visit: impl FnMut(IndexedRecord) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, EngineError> {
        loop {
            let (records, end) = self.index.step(after)?;
            let mut existing = BTreeSet::new();
            for record in records {
                let found = if existing.contains(&record.segment) {
                    Some(record)
                } else {
                    self.find(record.entry.id)?
                };
                let Some(record) = found else { continue };
                existing.insert(record.segment);
                if visit(record).is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
            if end.is_none() {
                return Ok(ControlFlow::Continue(()));
            }
            after = end;
            if let Some(slot) = IoSlot::current() {
                slot.record_progress();
            }
        }
    }

    /// Returns at most `limit` chunk ids above `after`, in order.
    pub(super) fn ids(
        &self,
        after: Option<ChunkId>,
        limit: usize,
    ) -> Result<Vec<ChunkId>, EngineError> {
        let mut ids = Vec::new();
        let visited = self.visit_records(after, |record| {
            if ids.len() == limit {
                return ControlFlow::Break(());
            }
            ids.push(record.entry.id);
            ControlFlow::Continue(())
        });
        visited.map(|_| ids)
    }

    /// Lists one page of a full chunk report. Reads no segment.
    pub(super) fn list(
        &self,
        after: Option<ChunkId>,
        limit: usize,
    ) -> Result<ChunkPage, EngineError> {
        let mut page = ChunkPage::default();
        let visited = self.visit_records(after, |record| {
            if page.chunks.len() == limit {
                return ControlFlow::Break(());
            }
            if self.index.overlay().is_damaged(&record) {
                page.damaged(record.entry.id);
            } else {
                page.chunks.push(ChunkEntry {
                    id: record.entry.id,
                    upload_id: record.entry.upload_id,
                    length: record.entry.length,
                });
            }
            ControlFlow::Continue(())
        })?;
        page.last = visited.is_continue();
        Ok(page)
    }

    fn open_record(&self, record: &IndexedRecord) -> Result<RecordFile, EngineError> {
        RecordFile::open(
            record.segment.path(&self.dir),
            record.entry.id,
            record.entry.address(record.segment.salt),
        )
    }

    /// Calls `read` with the record of a chunk. Returns `None` if no segment has the chunk.
    fn with_record<T>(
        &self,
        id: ChunkId,
        read: impl Fn(RecordFile) -> Result<T, EngineError>,
    ) -> Result<Option<RecordRead<T>>, EngineError> {
        let mut found = self.index.get(id)?;
        while let Some(record) = found {
            let opened = self.open_record(&record);
            // The segment was reclaimed after the lookup, or removed externally.
            if let Err(EngineError::Missing(_)) = opened {
                found = self.find(id)?;
                if found.is_none_or(|current| !current.is_same(&record)) {
                    continue;
                }
            }
            return Ok(Some((record, opened.and_then(read))));
        }
        Ok(None)
    }

    /// Loads `range` of a chunk and its header into the page cache. Returns whether a segment has
    /// the chunk.
    pub(super) fn prefetch(&self, id: ChunkId, range: &Range<u32>) -> Result<bool, EngineError> {
        let found = self.with_record(id, |file| {
            file.prefetch(range);
            Ok(())
        })?;
        Ok(found.is_some())
    }

    /// Opens a chunk and verifies its header. Returns `None` if no segment has the chunk.
    pub(super) fn open_chunk(&self, id: ChunkId) -> Result<Option<StoredChunk>, EngineError> {
        let found = self.with_record(id, RecordFile::into_chunk)?;
        found.map(|(_, opened)| opened).transpose()
    }

    /// Verifies a chunk in full. Returns `None` if no segment has the chunk.
    pub(super) fn verify(&self, id: ChunkId) -> Result<Option<ChunkInfo>, EngineError> {
        let Some((record, verified)) = self.with_record(id, |file| file.verify())? else {
            return Ok(None);
        };
        let content = verified?;
        self.confirm_live(&record);
        Ok(Some(content.chunk.info().clone()))
    }

    /// Clears the deletion mark, if any, of a record that has just been verified.
    ///
    /// A record that is in the index can have a mark: a deletion writes the mark at once, but
    /// reaches the index file only with the next checkpoint, so a crash in between brings the chunk
    /// back. The cluster may rely on the replica after this verification, and a rebuild of the
    /// index would drop the record if the mark stayed.
    fn confirm_live(&self, record: &IndexedRecord) {
        if let Err(error) = self.clear_mark(record) {
            tracing::debug!(chunk = %record.entry.id, %error, "cannot check the deletion mark of a record");
        }
    }

    fn clear_mark(&self, record: &IndexedRecord) -> Result<(), EngineError> {
        let Some(offset) = self.index.footer_mark_offset(record)? else {
            return Ok(());
        };
        let path = record.segment.path(&self.dir);
        let mut mark = LIVE_MARK;
        File::open(&path)
            .and_then(|file| file.read_exact_at(&mut mark, offset))
            .map_err(|error| EngineError::io("read", &path, error))?;
        if mark != DELETED_MARK {
            return Ok(());
        }
        let _maintenance = self.maintenance.lock();
        if !self.is_current(record)? {
            return Ok(());
        }
        let cleared = File::options().write(true).open(&path).and_then(|file| {
            file.write_all_at(&LIVE_MARK, offset)?;
            file.sync_data()
        });
        cleared.map_err(|error| EngineError::io("write", path, error))
    }

    /// Verifies a chunk and quarantines it if two reads find it corrupt. Returns
    /// [`VerifyOutcome::Missing`] if the chunk is not in the index.
    pub(super) fn verify_or_quarantine(
        &self,
        id: ChunkId,
        on_unreadable: OnUnreadable,
    ) -> Result<VerifyOutcome, EngineError> {
        // Read again after a failure. If the second read succeeds, the data was corrupted on its
        // way from the disk, and the stored replica is intact.
        while let Some((record, verified)) =
            self.with_record(id, |file| file.verify().or_else(|_| file.verify()))?
        {
            let reason = match verified {
                Ok(content) => {
                    self.index.overlay().mark_intact(&record);
                    self.confirm_live(&record);
                    return Ok(VerifyOutcome::Intact(content.chunk.info().clone()));
                }
                Err(EngineError::Missing(_)) => break,
                Err(EngineError::Corrupt { source, .. }) => source.to_string(),
                Err(error)
                    if on_unreadable == OnUnreadable::Quarantine && error.is_file_error() =>
                {
                    error.to_string()
                }
                Err(error) => return Err(error),
            };
            let _maintenance = self.maintenance.lock();
            if !self.is_current(&record)? {
                continue;
            }
            let path = record.segment.path(&self.dir);
            let address = record.entry.address(record.segment.salt);
            if let Err(error) = self.quarantine.link_record(&path, id, address) {
                self.index.overlay().mark_damaged(&record);
                return Ok(VerifyOutcome::QuarantineFailed {
                    reason: format!("{reason}; quarantine failed: {error}"),
                });
            }
            failpoint::hit(Failpoint::RecordQuarantined);
            self.delete_locked(id)?;
            self.persist_deletions_locked();
            return Ok(VerifyOutcome::Quarantined { reason });
        }
        Ok(VerifyOutcome::Missing)
    }

    /// Verifies a quarantined record and stores it again. Returns `None` if the record is still
    /// corrupt or the chunk is already in the index.
    pub(super) fn restore(
        &self,
        replica: &QuarantinedFile,
        address: RecordAddress,
    ) -> Result<Option<ChunkInfo>, EngineError> {
        let verified = RecordFile::open(replica.path().to_owned(), replica.id, address)
            .and_then(|file| file.verify());
        let content = match verified {
            Ok(content) => content,
            Err(EngineError::Missing(_)) => return Ok(None),
            Err(error) if error.is_replica_damage() => return Ok(None),
            Err(error) => return Err(error),
        };
        let info = content.chunk.info().clone();
        let mut appender = self.appender.lock();
        if self.index.get(replica.id)?.is_some() {
            return Ok(None);
        }
        let policy = SpacePolicy::IncludeReserve;
        self.append_batch(&mut appender, &[content], policy, &BTreeMap::new())?;
        drop(appender);
        failpoint::hit(Failpoint::RecordRestored);
        if let Err(error) = self.quarantine.remove(replica) {
            tracing::warn!(chunk = %replica.id, %error, "cannot remove a restored replica from quarantine");
        }
        Ok(Some(info))
    }

    /// Durably appends the chunks that are not in the index, with one write and one sync per
    /// [`BATCH_BYTES_MAX`]. Returns for each chunk whether it was appended.
    pub(super) fn append_new(&self, chunks: &[&WholeChunk]) -> Result<Vec<bool>, EngineError> {
        self.limit_memory();
        let stored_ns = unix_now_ns();
        let mut appender = self.appender.lock();
        let mut ids = BTreeSet::new();
        let mut appended = Vec::with_capacity(chunks.len());
        let mut records = Vec::with_capacity(chunks.len());
        for chunk in chunks {
            let id = chunk.info().id;
            let is_new = self.index.get(id)?.is_none() && ids.insert(id);
            appended.push(is_new);
            if is_new {
                records.push(RecordContent {
                    chunk: WholeChunk::clone(chunk),
                    stored_ns,
                });
            }
        }
        for batch in batches(&records) {
            self.append_batch(
                &mut appender,
                batch,
                SpacePolicy::Available,
                &BTreeMap::new(),
            )?;
        }
        Ok(appended)
    }

    /// Appends one of the [`batches`] to the active segment, and adds its records to the index.
    /// `stored` has the older records of the same chunks that are in the index file. Returns the
    /// deletion marks that the caller must write for the superseded records.
    fn append_batch(
        &self,
        appender: &mut Option<ActiveSegment>,
        records: &[RecordContent],
        policy: SpacePolicy,
        stored: &BTreeMap<ChunkId, StoredRecord>,
    ) -> Result<Vec<PendingMark>, EngineError> {
        let bytes = records.iter().map(record_bytes).sum();
        if let Some(full) = appender.take_if(|active| !active.has_room(records.len(), bytes)) {
            self.mark_closed(full.name());
        }
        let (file_bytes, _reservation) =
            ActiveSegment::reserve(appender.as_ref(), bytes, &self.space, policy)?;
        let mut active = match appender.take() {
            Some(active) => active,
            None => {
                let number = self.index.overlay().next_number();
                ActiveSegment::create(&self.dir, number, &self.counters)?
            }
        };
        let name = active.name();
        match active.append(records, file_bytes, &self.counters) {
            Ok(contents) => {
                self.space.set_preallocated(active.preallocated_bytes());
                *appender = Some(active);
                Ok(self
                    .index
                    .update(|overlay| overlay.extend(name, contents, stored)))
            }
            Err(error) => {
                active.discard_unsynced();
                self.mark_closed(name);
                Err(error)
            }
        }
    }

    fn mark_closed(&self, name: SegmentName) {
        self.space.set_preallocated(0);
        self.index
            .overlay()
            .transition(name.number, SegmentState::Active, SegmentState::Closed);
    }

    /// Stops appending to the segment with this number.
    fn close(&self, number: u32) {
        let mut appender = self.appender.lock();
        if let Some(active) = appender.take_if(|active| active.name().number == number) {
            self.mark_closed(active.name());
        }
    }

    /// Deletes a chunk and returns whether it existed. A crash before [`Self::persist_deletions`],
    /// or a power failure, may undo the deletion.
    pub(super) fn delete(&self, id: ChunkId) -> Result<bool, EngineError> {
        // Check before taking the lock, which a rewrite of a segment holds for a long time. Every
        // deletion comes through here, and that of a chunk file must not wait for a rewrite.
        if self.index.get(id)?.is_none() {
            return Ok(false);
        }
        let _maintenance = self.maintenance.lock();
        self.delete_locked(id)
    }

    fn delete_locked(&self, id: ChunkId) -> Result<bool, EngineError> {
        let Some(record) = self.index.get(id)? else {
            return Ok(false);
        };
        let mark = self.index.delete(&record)?;
        self.write_marks(mark.as_slice());
        self.limit_memory_locked();
        Ok(true)
    }

    /// Writes a checkpoint if the index file still has records of deleted chunks. A failure is not
    /// returned, because deletions must succeed on a full disk; a later maintenance round retries
    /// the checkpoint.
    pub(super) fn persist_deletions(&self) {
        if self.index.overlay().has_deletions() {
            let _maintenance = self.maintenance.lock();
            self.persist_deletions_locked();
        }
    }

    fn persist_deletions_locked(&self) {
        if self.index.overlay().has_deletions() {
            self.run_or_postpone(SegmentTask::Checkpoint);
        }
    }

    /// Seals segments and writes a checkpoint if the overlay has grown too large, which happens
    /// when the maintenance rounds have fallen behind.
    fn limit_memory(&self) {
        if !self.index.overlay().urgent_tasks().is_empty() {
            let _maintenance = self.maintenance.lock();
            self.limit_memory_locked();
        }
    }

    fn limit_memory_locked(&self) {
        let tasks = self.index.overlay().urgent_tasks();
        for task in tasks {
            self.run_or_postpone(task);
        }
    }

    /// Runs a task whose failure must not fail the caller. If the task fails, a later maintenance
    /// round retries it and reports the error.
    fn run_or_postpone(&self, task: SegmentTask) {
        if let Err(error) = self.run(task) {
            tracing::debug!(?task, %error, "segment maintenance is postponed");
        }
    }

    /// Writes deletion marks to their segment files, without a sync. The caller holds the
    /// maintenance lock.
    ///
    /// A failure does not fail the deletion, because a full copy-on-write file system rejects even
    /// an overwrite, and only deletions can free space there. If the segment is not in the index
    /// file yet, it becomes `Closed`, so that it is sealed again with a footer that includes the
    /// marks. If it is in the index file, its marks matter only when the index is rebuilt.
    fn write_marks(&self, marks: &[PendingMark]) {
        for marks in marks.chunk_by(|a, b| a.segment == b.segment) {
            let name = marks[0].segment;
            let path = name.path(&self.dir);
            let written = File::options().write(true).open(&path).and_then(|file| {
                marks
                    .iter()
                    .try_for_each(|mark| file.write_all_at(&DELETED_MARK, mark.offset))
            });
            if let Err(error) = written {
                tracing::warn!(path = %path.display(), %error, "cannot mark records as deleted");
                self.close(name.number);
                self.index.overlay().transition(
                    name.number,
                    SegmentState::Sealed,
                    SegmentState::Closed,
                );
            }
        }
    }

    /// Starts a maintenance round and returns its tasks, without I/O.
    pub(super) fn plan_maintenance(&self) -> Vec<SegmentTask> {
        self.index.overlay().next_round(self.space.level())
    }

    /// Runs a maintenance task. Returns the chunks that it found damaged.
    pub(super) fn maintain(&self, task: SegmentTask) -> Result<Vec<ChunkId>, EngineError> {
        let _maintenance = self.maintenance.lock();
        let damaged = self.run(task)?;
        self.limit_memory_locked();
        Ok(damaged)
    }

    fn run(&self, task: SegmentTask) -> Result<Vec<ChunkId>, EngineError> {
        let result = match task {
            SegmentTask::Seal(number) => self.seal(number).map(|()| Vec::new()),
            SegmentTask::Reclaim(number) => self.reclaim(number),
            SegmentTask::Adopt(number) => self.adopt(number).map(|()| Vec::new()),
            SegmentTask::Checkpoint => self.index.checkpoint().map(|()| Vec::new()),
        };
        match result {
            Ok(_) => self.index.overlay().record_success(task),
            Err(_) => self.index.overlay().postpone(task),
        }
        result
    }

    /// Seals all segments, including the active one.
    pub(super) fn seal_all(&self) -> Result<(), EngineError> {
        let _maintenance = self.maintenance.lock();
        let unsealed: Vec<_> = self.index.overlay().unsealed().copied().collect();
        for summary in unsealed {
            self.close(summary.name.number);
            self.seal(summary.name.number)?;
        }
        Ok(())
    }

    fn seal(&self, number: u32) -> Result<(), EngineError> {
        let segment = self.index.overlay().records_of(number);
        let Some((name, SegmentState::Closed, records)) = segment else {
            return Ok(());
        };
        let Some(offset) = records.last().map(|last| u64::from(last.end())) else {
            return Ok(());
        };
        let path = name.path(&self.dir);
        let file = File::options()
            .write(true)
            .open(&path)
            .map_err(|error| EngineError::io("open", &path, error))?;
        let footer = format::encode_footer(name.salt, &records);
        let file_bytes = offset + footer.len() as u64;
        self.counters.record_write(offset, footer.len() as u64);
        let sealed = file.write_all_at(&footer, offset).and_then(|()| {
            file.set_len(file_bytes)?;
            failpoint::hit(Failpoint::SegmentFooterWritten);
            self.counters.record_metadata_sync();
            file.sync_data()
        });
        if let Err(error) = sealed {
            // Cut off the footer. The segment stays unsealed, so later deletions are marked in the
            // record headers. If the footer turned out to be valid, the next start would read it
            // instead of the headers, and miss those deletions.
            if let Err(error) = file.set_len(offset) {
                tracing::warn!(path = %path.display(), %error, "cannot discard an incomplete segment footer");
            }
            return Err(EngineError::io("seal", path, error));
        }
        self.index.update(|overlay| {
            overlay.set_file_bytes(number, file_bytes);
            overlay.transition(number, SegmentState::Closed, SegmentState::Sealed);
        });
        Ok(())
    }

    /// Returns the records of a segment to which the index still refers.
    fn live_records(&self, segment: SegmentName) -> Result<Vec<IndexedRecord>, EngineError> {
        let in_memory = self.index.overlay().records_of(segment.number);
        let entries = match in_memory {
            Some((_, _, entries)) => entries,
            None => self.load(segment)?.map_or(Vec::new(), |file| file.records),
        };
        let mut records = Vec::new();
        // Ask the index rather than the deletion marks. A crash can undo a deletion in the index
        // and leave its mark, and such a record is live.
        for entry in entries {
            let current = self.index.get(entry.id)?;
            records.extend(current.filter(|record| record.is_at(segment, entry.offset)));
        }
        Ok(records)
    }

    /// Copies the intact live records of a segment to the active segment, and removes the file
    /// unless damaged records remain in it. Returns the chunks that were newly found damaged.
    fn reclaim(&self, number: u32) -> Result<Vec<ChunkId>, EngineError> {
        self.close(number);
        let Some(segment) = self.index.segment(number)?.map(|summary| summary.name) else {
            return Ok(Vec::new());
        };
        let records = self.live_records(segment)?;
        let live_count = records.len();
        let mut intact = Vec::new();
        let mut damaged = Vec::new();
        for record in records {
            if self.index.overlay().is_damaged(&record) {
                continue;
            }
            match self.open_record(&record).and_then(|file| file.read()) {
                Ok(content) => intact.push(content),
                Err(error) if error.is_replica_damage() => {
                    self.index.overlay().mark_damaged(&record);
                    damaged.push(record.entry.id);
                }
                Err(error) => return Err(error),
            }
        }
        for batch in batches(&intact) {
            let ids = batch.iter().map(|content| content.chunk.info().id);
            let stored = self.index.stored_records(ids)?;
            let policy = SpacePolicy::IncludeReserve;
            let originals = self.append_batch(&mut self.appender.lock(), batch, policy, &stored)?;
            failpoint::hit(Failpoint::SegmentCopied);
            self.write_marks(&originals);
        }
        if intact.len() < live_count {
            return Ok(damaged);
        }
        match self.index.segment(number)? {
            Some(summary) if summary.live_records == 0 => {
                failpoint::hit(Failpoint::SegmentEmptied);
                let path = segment.path(&self.dir);
                atomic_file::remove_file(&path).map_err(|e| EngineError::io("remove", path, e))?;
                self.index.update(|overlay| overlay.remove_segment(summary));
            }
            // The index has live records of this segment that could not be found in the file. Keep
            // the segment until the scrub has quarantined those records.
            _ => self.index.overlay().postpone(SegmentTask::Reclaim(number)),
        }
        Ok(damaged)
    }

    fn adopt(&self, number: u32) -> Result<(), EngineError> {
        let Some(name) = self.index.overlay().take_stray(number) else {
            return Ok(());
        };
        if self.index.segment(number)?.is_some() || self.is_missing(name) {
            return Ok(());
        }
        self.add_segment(name)?;
        self.has_external_changes.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Compares the directory of the next group with the index. Drops from the index the segments
    /// whose files were removed externally, and schedules a task to adopt each segment file that
    /// the index lacks.
    pub(super) fn audit(&self) -> Result<(), EngineError> {
        let list_error = |error| EngineError::io("list", &self.dir, error);
        let groups = read::list_groups(&self.dir).map_err(list_error)?;
        let cursor = self.audit_group.load(Ordering::Relaxed);
        let group = match self.first_group_from(cursor, &groups)? {
            Some(group) => group,
            None => self.first_group_from(0, &groups)?.unwrap_or(0),
        };
        self.audit_group.store(group + 1, Ordering::Relaxed);

        let first = group * GROUP_SEGMENTS;
        let is_complete = group < self.index.overlay().next_number() / GROUP_SEGMENTS;
        let known = self
            .index
            .visit_segments(first..=first + (GROUP_SEGMENTS - 1))?;
        let found = read::list_group(&self.dir, group).map_err(list_error)?;
        for name in &known {
            if found.binary_search(name).is_err() {
                let _maintenance = self.maintenance.lock();
                self.remove_if_missing(*name)?;
            }
        }
        for name in found.iter().filter(|name| !known.contains(name)) {
            self.index.overlay().add_stray(*name);
        }
        if is_complete
            && found.is_empty()
            && let Err(error) = fs::remove_dir(format::group_dir(&self.dir, group))
        {
            tracing::debug!(group, %error, "cannot remove a directory without segments");
        }
        Ok(())
    }

    /// Returns the lowest group number from `first` on that is in `groups` or has a segment in the
    /// index.
    fn first_group_from(&self, first: u32, groups: &[u32]) -> Result<Option<u32>, EngineError> {
        let Some(number) = first.checked_mul(GROUP_SEGMENTS) else {
            return Ok(None);
        };
        let indexed = self.index.first_segment_from(number)?;
        let indexed = indexed.map(|number| number / GROUP_SEGMENTS);
        let listed = groups.iter().copied().find(|group| *group >= first);
        Ok(indexed.into_iter().chain(listed).min())
    }

    /// Returns whether segments have disappeared or returned since the last call.
    pub(super) fn take_external_changes(&self) -> bool {
        self.has_external_changes.swap(false, Ordering::Relaxed)
    }
}

fn record_bytes(record: &RecordContent) -> u32 {
    format::record_bytes(record.chunk.info().length)
}

/// Splits `records` into runs of at most [`BATCH_BYTES_MAX`] that fit into a segment.
fn batches(mut records: &[RecordContent]) -> impl Iterator<Item = &[RecordContent]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let count = records
            .iter()
            .take(SEGMENT_RECORDS)
            .take_while(|record| {
                bytes += record_bytes(record);
                bytes <= BATCH_BYTES_MAX
            })
            .count();
        records.split_off(..count).filter(|batch| !batch.is_empty())
    })
}
