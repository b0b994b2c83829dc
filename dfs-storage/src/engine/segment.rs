//! Small chunks, packed as records into append-only segment files.
//!
//! ```text
//! DIR/segments/<number>-<salt>.seg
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
//!
//! Lock order: `maintenance`, `appender`, `index`. The index lock is never held during I/O.

mod active;
pub(super) mod format;
mod index;
pub(super) mod read;

use std::{
    collections::BTreeSet, fs::File, io, os::unix::fs::FileExt as _, path::PathBuf, sync::Arc,
};

use dfs_common::ChunkId;
use dfs_sys::{
    atomic_file,
    clock::unix_now_ns,
    failpoint::{self, Failpoint},
};
use parking_lot::Mutex;

pub use self::index::SegmentTask;
use self::{
    active::{ActiveSegment, SpacePolicy},
    format::{DELETED_MARK, RecordAddress, RecordEntry, RecordState, SegmentName},
    index::{IndexedRecord, PendingMark, SegmentIndex},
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

/// Name of the directory of segments within a data directory.
pub(super) const SEGMENTS_DIR: &str = "segments";
/// Maximum bytes of records per write. New chunks wait for at most one such write of a rewrite.
const BATCH_BYTES_MAX: u32 = 2 << 20;

#[derive(Debug)]
struct Appender {
    active: Option<ActiveSegment>,
    /// Above the number of every segment that has been in the index.
    next_number: u32,
}

/// The packed chunks of one volume.
#[derive(Debug)]
pub(super) struct SegmentStore {
    dir: PathBuf,
    space: Arc<SpaceTracker>,
    quarantine: Arc<Quarantine>,
    counters: Arc<IoCounters>,
    /// Serializes everything that deletes or moves records or writes a footer.
    maintenance: Mutex<()>,
    appender: Mutex<Appender>,
    index: Mutex<SegmentIndex>,
}

impl SegmentStore {
    /// Opens the segments in `dir` and builds the index. The caller must have synced the file
    /// system, because an earlier process may have been killed between a write and its sync.
    pub(super) fn open(
        dir: PathBuf,
        space: Arc<SpaceTracker>,
        quarantine: Arc<Quarantine>,
        counters: Arc<IoCounters>,
    ) -> Result<Self, EngineError> {
        atomic_file::create_dir_all(&dir).map_err(|e| EngineError::io("create", &dir, e))?;
        let names = read::list_segments(&dir).map_err(|e| EngineError::io("list", &dir, e))?;
        let store = Self {
            dir,
            space,
            quarantine,
            counters,
            maintenance: Mutex::default(),
            appender: Mutex::new(Appender {
                active: None,
                next_number: names.last().map_or(0, |name| name.number.saturating_add(1)),
            }),
            index: Mutex::default(),
        };
        for same_number in names.chunk_by(|a, b| a.number == b.number) {
            let name = same_number[0];
            if let Some(other) = same_number.get(1) {
                let cause = io::Error::other(
                    "another segment has the same number; change the first part of one file name \
                     to an unused number",
                );
                return Err(EngineError::io("load", other.path(&store.dir), cause));
            }
            let contents = store.load(name)?;
            let superseded = store.update_index(|index| index.extend(name, contents));
            store.write_marks(&superseded);
            listing::record_scan_progress();
        }
        Ok(store)
    }

    fn load(&self, name: SegmentName) -> Result<SegmentContents, EngineError> {
        let path = name.path(&self.dir);
        let loaded = File::open(&path).and_then(|file| {
            // After a failed sync, the page cache may hold records that are not on the disk.
            advise(&file, 0, 0, libc::POSIX_FADV_DONTNEED);
            read::read_contents(&file, name.salt)
        });
        let contents = match loaded {
            Ok(contents) => contents,
            // One bad inode must not fail the volume.
            Err(error) if is_file_error(&error) => SegmentContents {
                records: Vec::new(),
                state: SegmentState::Unreadable,
                file_bytes: 0,
            },
            Err(error) => return Err(EngineError::io("read", path, error)),
        };
        if contents.state == SegmentState::Unreadable {
            tracing::error!(path = %path.display(), "cannot read all of a segment; its unreadable replicas are reported as missing until the next start");
        }
        Ok(contents)
    }

    /// Changes the index and updates the space accounting.
    fn update_index<T>(&self, change: impl FnOnce(&mut SegmentIndex) -> T) -> T {
        let mut index = self.index.lock();
        let result = change(&mut index);
        self.space
            .set_packed(index.file_bytes(), index.chunk_count());
        result
    }

    /// Returns the index entry of a chunk, without I/O.
    pub(super) fn entry(&self, id: ChunkId) -> Option<RecordEntry> {
        self.get(id).map(|record| record.entry)
    }

    fn get(&self, id: ChunkId) -> Option<IndexedRecord> {
        self.index.lock().get(id)
    }

    /// Returns whether `record` is still the record of its chunk.
    fn is_current(&self, record: &IndexedRecord) -> bool {
        self.get(record.entry.id)
            .is_some_and(|current| current.is_same(record))
    }

    /// Returns the number of records in memory, including deleted ones.
    pub(super) fn record_count(&self) -> usize {
        self.index.lock().record_count()
    }

    /// Returns the number of chunks.
    pub(super) fn chunk_count(&self) -> u64 {
        self.index.lock().chunk_count()
    }

    /// Returns at most `limit` chunk ids above `after`, in order.
    pub(super) fn ids(&self, after: Option<ChunkId>, limit: usize) -> Vec<ChunkId> {
        let index = self.index.lock();
        index
            .after(after)
            .take(limit)
            .map(|entry| entry.id)
            .collect()
    }

    /// Lists one page of a full chunk report, without I/O.
    pub(super) fn list(&self, after: Option<ChunkId>, limit: usize) -> ChunkPage {
        let mut page = ChunkPage::default();
        for entry in self.index.lock().after(after) {
            if page.chunks.len() == limit {
                return page;
            }
            if entry.state == RecordState::Damaged {
                page.damaged(entry.id);
            } else {
                page.chunks.push(ChunkEntry {
                    id: entry.id,
                    upload_id: entry.upload_id,
                    length: entry.length,
                });
            }
        }
        page.last = true;
        page
    }

    fn open_record(&self, record: &IndexedRecord) -> Result<RecordFile, EngineError> {
        RecordFile::open(
            record.segment.path(&self.dir),
            record.entry.id,
            record.entry.address(record.segment.salt),
        )
    }

    /// Calls `read` with the record of a chunk. Returns `None` if the chunk is not in the index.
    fn with_record<T>(
        &self,
        id: ChunkId,
        read: impl Fn(RecordFile) -> Result<T, EngineError>,
    ) -> Option<(IndexedRecord, Result<T, EngineError>)> {
        loop {
            let record = self.get(id)?;
            match self.open_record(&record) {
                // The segment was reclaimed after the lookup.
                Err(EngineError::Missing(_)) if !self.is_current(&record) => {}
                opened => return Some((record, opened.and_then(read))),
            }
        }
    }

    /// Opens a chunk and verifies its header. Returns `None` if the chunk is not in the index.
    pub(super) fn open_chunk(&self, id: ChunkId) -> Option<Result<StoredChunk, EngineError>> {
        let (_, opened) = self.with_record(id, RecordFile::into_chunk)?;
        Some(opened)
    }

    /// Verifies a chunk in full. Returns `None` if the chunk is not in the index.
    pub(super) fn verify(&self, id: ChunkId) -> Option<Result<ChunkInfo, EngineError>> {
        let (_, verified) = self.with_record(id, |file| file.verify())?;
        Some(verified.map(|content| content.chunk.info().clone()))
    }

    /// Verifies a chunk and quarantines it if two reads find it corrupt. Returns
    /// [`VerifyOutcome::Missing`] if the chunk is not in the index.
    pub(super) fn verify_or_quarantine(
        &self,
        id: ChunkId,
        on_unreadable: OnUnreadable,
    ) -> Result<VerifyOutcome, EngineError> {
        // The second read distinguishes corruption on disk from corruption in transfer.
        while let Some((record, verified)) =
            self.with_record(id, |file| file.verify().or_else(|_| file.verify()))
        {
            let reason = match verified {
                Ok(content) => {
                    self.index
                        .lock()
                        .set_record_state(&record, RecordState::Live);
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
            if !self.is_current(&record) {
                continue;
            }
            let path = record.segment.path(&self.dir);
            let address = record.entry.address(record.segment.salt);
            if let Err(error) = self.quarantine.link_record(&path, id, address) {
                self.index
                    .lock()
                    .set_record_state(&record, RecordState::Damaged);
                return Ok(VerifyOutcome::QuarantineFailed {
                    reason: format!("{reason}; quarantine failed: {error}"),
                });
            }
            failpoint::hit(Failpoint::RecordQuarantined);
            self.delete_locked(id);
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
        if self.get(replica.id).is_some() {
            return Ok(None);
        }
        self.append_batch(&mut appender, &[content], SpacePolicy::IncludeReserve)?;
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
        let stored_ns = unix_now_ns();
        let mut appender = self.appender.lock();
        let mut ids = BTreeSet::new();
        let mut appended = Vec::with_capacity(chunks.len());
        let mut records = Vec::with_capacity(chunks.len());
        for chunk in chunks {
            let id = chunk.info().id;
            let is_new = self.get(id).is_none() && ids.insert(id);
            appended.push(is_new);
            if is_new {
                records.push(RecordContent {
                    chunk: WholeChunk::clone(chunk),
                    stored_ns,
                });
            }
        }
        for batch in batches(&records) {
            self.append_batch(&mut appender, batch, SpacePolicy::Available)?;
        }
        Ok(appended)
    }

    /// Appends at most [`BATCH_BYTES_MAX`] of records and indexes them. Returns the marks of the
    /// records that they supersede.
    fn append_batch(
        &self,
        appender: &mut Appender,
        records: &[RecordContent],
        policy: SpacePolicy,
    ) -> Result<Vec<PendingMark>, EngineError> {
        let bytes = records.iter().map(record_bytes).sum();
        if let Some(full) = appender.active.take_if(|active| !active.has_room(bytes)) {
            self.mark_closed(full.name());
        }
        let (file_bytes, _reservation) =
            ActiveSegment::reserve(appender.active.as_ref(), bytes, &self.space, policy)?;
        let mut active = match appender.active.take() {
            Some(active) => active,
            None => ActiveSegment::create(&self.dir, appender.next_number, &self.counters)?,
        };
        let name = active.name();
        match active.append(records, file_bytes, &self.counters) {
            Ok(contents) => {
                appender.active = Some(active);
                appender.next_number = name.number + 1;
                Ok(self.update_index(|index| index.extend(name, contents)))
            }
            Err(error) => {
                active.discard_unsynced();
                self.mark_closed(name);
                Err(error)
            }
        }
    }

    fn mark_closed(&self, name: SegmentName) {
        self.index
            .lock()
            .transition(name.number, SegmentState::Active, SegmentState::Closed);
    }

    /// Stops appending to the segment with this number.
    fn close(&self, number: u32) {
        let mut appender = self.appender.lock();
        if let Some(active) = appender
            .active
            .take_if(|active| active.name().number == number)
        {
            self.mark_closed(active.name());
        }
    }

    /// Deletes a chunk and returns whether it existed. A power failure may undo the deletion.
    pub(super) fn delete(&self, id: ChunkId) -> bool {
        // Deletions of chunk files must not wait for a rewrite.
        if self.get(id).is_none() {
            return false;
        }
        let _maintenance = self.maintenance.lock();
        self.delete_locked(id)
    }

    /// Deletes a chunk if its segment was removed externally.
    pub(super) fn delete_if_file_missing(&self, id: ChunkId) {
        let _maintenance = self.maintenance.lock();
        if let Some((_, Err(EngineError::Missing(_)))) = self.with_record(id, Ok) {
            self.update_index(|index| index.delete(id));
        }
    }

    fn delete_locked(&self, id: ChunkId) -> bool {
        let mark = self.update_index(|index| index.delete(id));
        self.write_marks(mark.as_slice());
        mark.is_some()
    }

    /// Persists deletions, without a sync. The caller holds the maintenance lock.
    ///
    /// A failure does not fail the deletion, because a full copy-on-write file system rejects even
    /// an overwrite, and only deletions can free space there. The next footer includes the marks.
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
                tracing::warn!(path = %path.display(), %error, "cannot mark records as deleted; the segment will be sealed again");
                self.close(name.number);
                self.index.lock().transition(
                    name.number,
                    SegmentState::Sealed,
                    SegmentState::Closed,
                );
            }
        }
    }

    /// Starts a maintenance round and returns its tasks, without I/O.
    pub(super) fn plan_maintenance(&self) -> Vec<SegmentTask> {
        self.index.lock().next_round(self.space.level())
    }

    /// Runs a maintenance task. Returns the chunks that it found damaged.
    pub(super) fn maintain(&self, task: SegmentTask) -> Result<Vec<ChunkId>, EngineError> {
        let _maintenance = self.maintenance.lock();
        let (number, result) = match task {
            SegmentTask::Seal(number) => (number, self.seal(number).map(|()| Vec::new())),
            SegmentTask::Reclaim(number) => (number, self.reclaim(number)),
        };
        result.inspect_err(|_| self.index.lock().postpone(number))
    }

    /// Seals all segments, including the active one.
    pub(super) fn seal_all(&self) -> Result<(), EngineError> {
        let _maintenance = self.maintenance.lock();
        let unsealed = self.index.lock().unsealed();
        for number in unsealed {
            self.close(number);
            self.seal(number)?;
        }
        Ok(())
    }

    fn seal(&self, number: u32) -> Result<(), EngineError> {
        let Some((name, SegmentState::Closed, records)) = self.index.lock().segment(number) else {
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
            // Later deletions are marked in the record headers, which a valid footer would hide.
            if let Err(error) = file.set_len(offset) {
                tracing::warn!(path = %path.display(), %error, "cannot discard an incomplete segment footer");
            }
            return Err(EngineError::io("seal", path, error));
        }
        self.update_index(|index| {
            index.set_file_bytes(number, file_bytes);
            index.transition(number, SegmentState::Closed, SegmentState::Sealed);
        });
        Ok(())
    }

    /// Copies the intact records of a segment, and removes it if no damaged ones remain.
    fn reclaim(&self, number: u32) -> Result<Vec<ChunkId>, EngineError> {
        self.close(number);
        let Some((segment, _, entries)) = self.index.lock().segment(number) else {
            return Ok(Vec::new());
        };
        let mut intact = Vec::new();
        let mut damaged = Vec::new();
        for entry in entries {
            if entry.state != RecordState::Live {
                continue;
            }
            let record = IndexedRecord { segment, entry };
            match self.open_record(&record).and_then(|file| file.read()) {
                Ok(content) => intact.push(content),
                Err(error) if error.is_replica_damage() => {
                    self.index
                        .lock()
                        .set_record_state(&record, RecordState::Damaged);
                    damaged.push(entry.id);
                }
                Err(error) => return Err(error),
            }
        }
        for batch in batches(&intact) {
            let originals = self.append_batch(
                &mut self.appender.lock(),
                batch,
                SpacePolicy::IncludeReserve,
            )?;
            failpoint::hit(Failpoint::SegmentCopied);
            self.write_marks(&originals);
        }
        // The index entry goes first, so that a missing file always means an external removal.
        if self.update_index(|index| index.is_dead(number) && index.remove_segment(number)) {
            failpoint::hit(Failpoint::SegmentEmptied);
            let path = segment.path(&self.dir);
            atomic_file::remove_file(&path).map_err(|e| EngineError::io("remove", path, e))?;
        }
        Ok(damaged)
    }

    /// Drops the segments whose files were removed externally. Returns whether there were any.
    pub(super) fn drop_removed(&self) -> io::Result<bool> {
        let known = self.index.lock().names();
        let found = read::list_segments(&self.dir)?;
        let mut any_removed = false;
        for name in known {
            if found.binary_search(&name).is_err() {
                let _maintenance = self.maintenance.lock();
                self.close(name.number);
                any_removed |= self.update_index(|index| index.remove_segment(name.number));
            }
        }
        Ok(any_removed)
    }
}

fn record_bytes(record: &RecordContent) -> u32 {
    format::record_bytes(record.chunk.info().length)
}

/// Splits `records` into runs of at most [`BATCH_BYTES_MAX`].
fn batches(mut records: &[RecordContent]) -> impl Iterator<Item = &[RecordContent]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let count = records
            .iter()
            .take_while(|record| {
                bytes += record_bytes(record);
                bytes <= BATCH_BYTES_MAX
            })
            .count();
        records.split_off(..count).filter(|batch| !batch.is_empty())
    })
}
