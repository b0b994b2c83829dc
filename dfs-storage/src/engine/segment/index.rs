//! The index of a volume's segments, the append-only files that store small chunks as records. It
//! says where the record of each chunk is, and how much of each segment is live (not deleted).
//!
//! The index has two parts. The [`file`] has the sealed segments, which are complete and have a
//! footer. The [`overlay`] in memory has the other segments, and all changes since the last
//! *checkpoint*, which moves changes from the overlay to the file. Neither the memory use nor the
//! startup time therefore depends on the number of chunks, and an append does not write to the
//! index file.
//!
//! The file is derived from the segments, and is rebuilt if it is missing or corrupt. It may have
//! records of a segment that no longer exists, so a record counts only if its segment file exists.
//!
//! The lock of the overlay is never held during I/O. The caller must not run checkpoints or changes
//! concurrently with each other, except that new chunks may be appended at any time.

mod file;
mod overlay;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::Arc,
};

use dfs_os::failpoint::{self, Failpoint};
use dfs_redb::DatabaseError;
use dfs_types::ChunkId;
use parking_lot::{Mutex, MutexGuard};

use self::{file::IndexFile, overlay::OverlayLookup};
pub(super) use self::{file::IndexHeader, overlay::IndexOverlay};
use super::{
    format::{self, RecordEntry, SegmentName},
    read,
};
use crate::engine::{error::EngineError, space::SpaceTracker};

/// Name of the index file in the directory of segments.
const INDEX_FILE: &str = "INDEX";
/// Maximum number of records in one step of a listing.
const STEP_RECORDS: usize = 256;

/// Background work on the segments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SegmentTask {
    /// Write the footer of the segment with this number, so that it can enter the index file.
    Seal(u32),
    /// Copy the live records of the segment to the active segment and remove the file.
    Reclaim(u32),
    /// Add the segment with this number to the index again, because its file was missing and has
    /// returned.
    Adopt(u32),
    /// Write the sealed segments and the deletions to the index file.
    Checkpoint,
}

/// A copy of a record's index entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct IndexedRecord {
    pub(super) segment: SegmentName,
    /// The position of the record in its segment, counted in records from 0.
    slot: u32,
    pub(super) entry: RecordEntry,
}

impl IndexedRecord {
    /// Returns whether `self` and `other` describe the same bytes on disk.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.is_at(other.segment, other.entry.offset)
    }

    /// Returns whether the record starts at `offset` of `segment`.
    pub(super) fn is_at(&self, segment: SegmentName, offset: u32) -> bool {
        self.segment == segment && self.entry.offset == offset
    }

    /// Returns the segment number and the offset, which ascend in the order of writing.
    fn position(&self) -> (u32, u32) {
        (self.segment.number, self.entry.offset)
    }
}

/// A record in the index file, with everything that is needed to replace it without I/O.
#[derive(Clone, Copy, Debug)]
pub(super) struct StoredRecord {
    record: IndexedRecord,
    summary: Option<SegmentSummary>,
    /// Whether its segment file does not exist.
    is_missing: bool,
}

/// The place in a segment file at which a deletion mark must be written to persist the deletion of
/// a record.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingMark {
    pub(super) segment: SegmentName,
    pub(super) offset: u64,
}

/// The size of a segment and of its live part.
#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentSummary {
    pub(super) name: SegmentName,
    file_bytes: u64,
    /// Number of records, including deleted ones.
    records: u32,
    /// The offset that follows the last record.
    records_end: u32,
    pub(super) live_records: u32,
    live_bytes: u32,
}

impl SegmentSummary {
    fn empty(name: SegmentName) -> Self {
        Self {
            name,
            file_bytes: 0,
            records: 0,
            records_end: 0,
            live_records: 0,
            live_bytes: 0,
        }
    }

    /// Returns the file offset of the deletion mark of `record` in the footer. The segment must be
    /// sealed.
    fn footer_mark_offset(&self, record: &IndexedRecord) -> u64 {
        u64::from(self.records_end) + format::footer_mark_offset(self.records as usize, record.slot)
    }
}

/// The number of live chunks and the file size, summed over several segments.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SegmentTotals {
    pub(super) chunks: u64,
    file_bytes: u64,
}

impl SegmentTotals {
    fn subtract(&mut self, segment: &SegmentSummary) {
        self.chunks -= u64::from(segment.live_records);
        self.file_bytes -= segment.file_bytes;
    }
}

/// The segments of one volume and their records.
#[derive(Debug)]
pub(super) struct SegmentIndex {
    dir: PathBuf,
    file: IndexFile,
    overlay: Mutex<IndexOverlay>,
    space: Arc<SpaceTracker>,
}

impl SegmentIndex {
    /// Creates an empty index for the segments in `dir`.
    pub(super) fn new(dir: &Path, space: Arc<SpaceTracker>) -> Self {
        Self {
            dir: dir.to_owned(),
            file: IndexFile::empty(dir.join(INDEX_FILE)),
            overlay: Mutex::default(),
            space,
        }
    }

    /// Opens the index file, if there is one, and returns its header, which says which segments the
    /// file lacks.
    pub(super) fn open_file(&self) -> Result<IndexHeader, EngineError> {
        let (view, header) = self.file.open()?;
        self.update(|overlay| *overlay = IndexOverlay::new(view, &header));
        Ok(header)
    }

    /// Returns why the index has become unusable, if it has.
    pub(super) fn failure(&self) -> Option<&str> {
        self.file.failure()
    }

    /// Locks the overlay. Operations that change the `SegmentTotals` must use `update` instead.
    pub(super) fn overlay(&self) -> MutexGuard<'_, IndexOverlay> {
        self.overlay.lock()
    }

    /// Applies `change` to the overlay, and passes the new totals to the volume's space accounting.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut IndexOverlay) -> T) -> T {
        let mut overlay = self.overlay();
        let result = change(&mut overlay);
        let totals = overlay.totals();
        self.space.set_packed(totals.file_bytes, totals.chunks);
        result
    }

    fn check<T>(&self, read: Result<T, DatabaseError>) -> Result<T, EngineError> {
        read.map_err(|error| self.file.fail(error))
    }

    pub(super) fn get(&self, id: ChunkId) -> Result<Option<IndexedRecord>, EngineError> {
        let lookup = self.overlay().record(id);
        match lookup {
            OverlayLookup::Known(record) => Ok(record),
            OverlayLookup::Unchanged(view) => self.check(view.record(id)),
        }
    }

    /// Returns the next records with ids above `after`, in id order, and the cursor for the next
    /// step. The result has all records up to that cursor, which is `None` if no more records
    /// follow.
    pub(super) fn step(
        &self,
        after: Option<ChunkId>,
    ) -> Result<(Vec<IndexedRecord>, Option<ChunkId>), EngineError> {
        let page = self.overlay().page(after, STEP_RECORDS);
        let mut records = self.check(page.view.records_after(after, STEP_RECORDS))?;
        let last = STEP_RECORDS - 1;
        let ends = [
            records.get(last).map(|record| record.entry.id),
            page.records.get(last).map(|record| record.entry.id),
            page.removed.get(last).copied(),
        ];
        let end = ends.into_iter().flatten().min();
        records.retain(|record| page.removed.binary_search(&record.entry.id).is_err());
        records.extend(page.records);
        records.retain(|record| end.is_none_or(|end| record.entry.id <= end));
        records.sort_unstable_by_key(|record| record.entry.id);
        Ok((records, end))
    }

    /// Looks up the records of `ids` that are in the file, for [`IndexOverlay::extend`].
    pub(super) fn stored_records(
        &self,
        ids: impl Iterator<Item = ChunkId>,
    ) -> Result<BTreeMap<ChunkId, StoredRecord>, EngineError> {
        let view = self.overlay().view();
        let mut found = BTreeMap::new();
        for id in ids {
            if let Some(record) = self.check(view.record(id))? {
                let stored = StoredRecord {
                    record,
                    summary: self.segment(record.segment.number)?,
                    is_missing: read::is_missing(&record.segment.path(&self.dir)),
                };
                found.insert(id, stored);
            }
        }
        Ok(found)
    }

    /// Deletes the current record of a chunk. Returns the deletion mark that the caller must write
    /// to the segment, if any.
    pub(super) fn delete(
        &self,
        record: &IndexedRecord,
    ) -> Result<Option<PendingMark>, EngineError> {
        let summary = self.segment(record.segment.number)?;
        Ok(self.update(|overlay| overlay.delete(record, summary)))
    }

    pub(super) fn segment(&self, number: u32) -> Result<Option<SegmentSummary>, EngineError> {
        let lookup = self.overlay().segment(number);
        match lookup {
            OverlayLookup::Known(summary) => Ok(summary),
            OverlayLookup::Unchanged(view) => {
                Ok(self.check(view.segments(number..=number, 1))?.pop())
            }
        }
    }

    /// Returns the offset of a record's deletion mark in the footer of its segment, or `None` if
    /// the index file does not have that segment.
    pub(super) fn footer_mark_offset(
        &self,
        record: &IndexedRecord,
    ) -> Result<Option<u64>, EngineError> {
        let number = record.segment.number;
        let view = self.overlay().view();
        let stored = self.check(view.segments(number..=number, 1))?.pop();
        let stored = stored.filter(|summary| summary.name == record.segment);
        Ok(stored.map(|summary| summary.footer_mark_offset(record)))
    }

    /// Returns the lowest segment number that is at least `first`. That segment may have been
    /// removed since the last checkpoint.
    pub(super) fn first_segment_from(&self, first: u32) -> Result<Option<u32>, EngineError> {
        let view = self.overlay().view();
        let stored = self.check(view.segments(first..=u32::MAX, 1))?;
        let stored = stored.iter().map(|summary| summary.name.number);
        Ok(stored.chain(self.overlay().first_segment_from(first)).min())
    }

    /// Returns the segments with the given numbers; concurrent changes may be missing. Also loads
    /// the summaries of those with many deleted records into the overlay, so that the next
    /// maintenance rounds consider reclaiming them.
    pub(super) fn visit_segments(
        &self,
        numbers: RangeInclusive<u32>,
    ) -> Result<BTreeSet<SegmentName>, EngineError> {
        let view = self.overlay().view();
        let stored = self.check(view.segments(numbers.clone(), usize::MAX))?;
        Ok(self.overlay().merge_segments(numbers, &view, stored))
    }

    /// Durably moves the sealed segments and the deletions to the file.
    pub(super) fn checkpoint(&self) -> Result<(), EngineError> {
        if self.overlay().has_changes() {
            failpoint::hit(Failpoint::SegmentIndexOutdated);
            let view = self.file.commit(|| self.overlay().changes())?;
            let previous = self.overlay().complete_checkpoint(view);
            // Ends the read transaction outside the lock.
            drop(previous);
        }
        self.file.flush()
    }
}
