//! The in-memory part of the segment index, and the policy for segment maintenance. Does no I/O.
//!
//! A segment is an append-only file that stores small chunks as records. The index maps each chunk
//! to its record. Most of it is in the *index file*, which the comments here call "the file". The
//! *overlay* has all changes since the last *checkpoint*, which writes changes to that file.
//!
//! A background task starts a *maintenance round* about once per second, and the overlay decides
//! what the round does: *seal* a closed segment by writing its footer, *reclaim* (rewrite) a
//! segment by copying its live records and removing it, or write a checkpoint. Separately, a
//! periodic *audit* compares the segment directories with the index.
//!
//! Invariant: `chunks` refers to exactly the records in memory that are not deleted, at most one
//! per chunk. If the file also has a record of such a chunk, the chunk is in `removed_chunks`.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, RangeInclusive},
};

use dfs_types::ChunkId;

use super::{
    IndexedRecord, PendingMark, SegmentSummary, SegmentTask, SegmentTotals, StoredRecord,
    file::{IndexChanges, IndexHeader, IndexView},
};
use crate::engine::{
    segment::{
        format::{self, RecordEntry, RecordState, SEGMENT_RECORDS, SegmentName},
        read::{SegmentContents, SegmentState},
    },
    space::SpaceLevel,
};

/// A segment is rewritten only after this many full maintenance rounds without a deletion in it.
/// Records tend to be deleted in bursts, and copying records that are about to be deleted is wasted
/// work.
const QUIET_ROUNDS: u64 = 2;
/// Maintenance rounds before a failed task is retried. Frequent errors would take the volume
/// offline because of one bad file.
const RETRY_ROUNDS: u64 = 60;
/// If the overlay has more records and removals than this, a checkpoint is written at once rather
/// than in the next round. That many take about 5 MB.
const BACKLOG_MAX: usize = 4 * SEGMENT_RECORDS;
/// Maximum number of records in memory during a rebuild of the index. If checkpoints fail and the
/// number is exceeded, the rebuild gives up.
const UNWRITTEN_MAX: usize = 3 * BACKLOG_MAX;
/// If the overlay has more segments than this, it drops those whose summary is up to date in the
/// file. The audit loads them again if they are worth a rewrite.
const SEGMENTS_MAX: usize = 4096;

/// The position of a record in memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Slot {
    segment: u32,
    record: u32,
}

/// Where the index keeps the records of a segment.
#[derive(Debug)]
enum Residence {
    Memory {
        state: SegmentState,
        /// All records in file order, including deleted ones.
        records: Vec<RecordEntry>,
    },
    /// The records are in the file, and the file's summary of the segment is up to date.
    File,
    /// The records are in the file, but some were deleted since the last checkpoint, so the file's
    /// summary of the segment is outdated.
    FileChanged,
}

#[derive(Debug)]
struct Segment {
    summary: SegmentSummary,
    residence: Residence,
    last_deletion_round: u64,
    /// The first round in which the segment may be sealed or reclaimed.
    retry_round: u64,
}

impl Segment {
    fn new(summary: SegmentSummary, residence: Residence) -> Self {
        Self {
            summary,
            residence,
            last_deletion_round: 0,
            retry_round: 0,
        }
    }

    fn state(&self) -> SegmentState {
        match self.residence {
            Residence::Memory { state, .. } => state,
            Residence::File | Residence::FileChanged => SegmentState::Sealed,
        }
    }

    /// Returns whether the next checkpoint writes the segment.
    fn is_pending(&self) -> bool {
        self.state() == SegmentState::Sealed && !matches!(self.residence, Residence::File)
    }

    fn mark(&self, record: &IndexedRecord) -> PendingMark {
        let summary = &self.summary;
        let offset = if self.state() == SegmentState::Sealed {
            summary.footer_mark_offset(record)
        } else {
            (record.entry.offset + format::MARK_OFFSET).into()
        };
        PendingMark {
            segment: summary.name,
            offset,
        }
    }

    fn next_task(&self, round: u64, space: SpaceLevel, damaged: usize) -> Option<SegmentTask> {
        let summary = &self.summary;
        let is_quiet = round > self.last_deletion_round + QUIET_ROUNDS;
        let reclaim = Some(SegmentTask::Reclaim(summary.name.number));
        if self.state() == SegmentState::Unreadable || round < self.retry_round {
            return None;
        }
        if summary.live_records == 0 && (is_quiet || self.state() != SegmentState::Active) {
            return reclaim;
        }
        // Damaged records cannot be copied, and stay until they are quarantined. A rewrite is
        // therefore useless if all live records are damaged.
        if is_quiet && is_worth_rewriting(summary, space) && summary.live_records as usize > damaged
        {
            return reclaim;
        }
        self.seal_task(round)
    }

    fn seal_task(&self, round: u64) -> Option<SegmentTask> {
        (self.state() == SegmentState::Closed && round >= self.retry_round)
            .then_some(SegmentTask::Seal(self.summary.name.number))
    }
}

/// Returns whether enough of a segment is deleted to rewrite it. A rewrite may copy at most one
/// byte for each byte that it frees, or nine bytes if the volume is low on space.
fn is_worth_rewriting(summary: &SegmentSummary, space: SpaceLevel) -> bool {
    let live_bytes_max = match space {
        SpaceLevel::Ample => summary.records_end / 2,
        SpaceLevel::Low => summary.records_end / 10 * 9,
    };
    summary.live_bytes <= live_bytes_max
}

/// What the overlay knows about a chunk or a segment.
pub(super) enum OverlayLookup<T> {
    Known(Option<T>),
    /// The overlay has no change for it, so the caller must look it up in this view of the file.
    Unchanged(IndexView),
}

/// The changes of a range of chunk ids, and the content of the file that they apply to.
pub(super) struct OverlayPage {
    pub(super) view: IndexView,
    pub(super) records: Vec<IndexedRecord>,
    pub(super) removed: Vec<ChunkId>,
}

/// The differences between the segments of a volume and its index file.
#[derive(Debug, Default)]
pub(in crate::engine::segment) struct IndexOverlay {
    view: IndexView,
    /// The segments that are not in the file, have changed since the last checkpoint, or may be
    /// worth a rewrite, by number.
    segments: BTreeMap<u32, Segment>,
    chunks: BTreeMap<ChunkId, Slot>,
    removed_segments: BTreeSet<u32>,
    removed_chunks: BTreeSet<ChunkId>,
    /// Segment number and offset of the records whose last read has failed.
    damaged: BTreeSet<(u32, u32)>,
    /// Segment files that the audit has found on disk, but that the index lacks. They wait for a
    /// `SegmentTask::Adopt`.
    strays: BTreeMap<u32, SegmentName>,
    /// Number of records in memory, including deleted ones.
    records: usize,
    totals: SegmentTotals,
    /// The number for the next new segment, which is higher than that of every segment that has
    /// been in the index.
    next_number: u32,
    /// Number of maintenance rounds so far.
    round: u64,
    /// If the last checkpoint has failed, the round in which it is repeated.
    checkpoint_retry_round: Option<u64>,
}

impl IndexOverlay {
    pub(super) fn new(view: IndexView, header: &IndexHeader) -> Self {
        Self {
            view,
            totals: header.totals,
            next_number: header.next_number,
            ..Self::default()
        }
    }

    pub(super) fn view(&self) -> IndexView {
        self.view.clone()
    }

    pub(in crate::engine::segment) fn totals(&self) -> SegmentTotals {
        self.totals
    }

    pub(in crate::engine::segment) fn next_number(&self) -> u32 {
        self.next_number
    }

    // Records

    pub(super) fn record(&self, id: ChunkId) -> OverlayLookup<IndexedRecord> {
        match self.chunks.get(&id) {
            Some(slot) => OverlayLookup::Known(Some(self.resolve(*slot))),
            None if self.removed_chunks.contains(&id) => OverlayLookup::Known(None),
            None => OverlayLookup::Unchanged(self.view()),
        }
    }

    /// Returns the first `limit` records and the first `limit` removals above `after`.
    pub(super) fn page(&self, after: Option<ChunkId>, limit: usize) -> OverlayPage {
        let range = (
            after.map_or(Bound::Unbounded, Bound::Excluded),
            Bound::Unbounded,
        );
        let slots = self.chunks.range(range).take(limit);
        let removed = self.removed_chunks.range(range).take(limit);
        OverlayPage {
            view: self.view(),
            records: slots.map(|(_, slot)| self.resolve(*slot)).collect(),
            removed: removed.copied().collect(),
        }
    }

    fn resolve(&self, slot: Slot) -> IndexedRecord {
        let segment = &self.segments[&slot.segment];
        let Residence::Memory { records, .. } = &segment.residence else {
            unreachable!("a slot refers to a record in memory");
        };
        IndexedRecord {
            segment: segment.summary.name,
            slot: slot.record,
            entry: records[slot.record as usize],
        }
    }

    pub(in crate::engine::segment) fn is_damaged(&self, record: &IndexedRecord) -> bool {
        self.damaged.contains(&record.position())
    }

    pub(in crate::engine::segment) fn mark_damaged(&mut self, record: &IndexedRecord) {
        self.damaged.insert(record.position());
    }

    pub(in crate::engine::segment) fn mark_intact(&mut self, record: &IndexedRecord) {
        self.damaged.remove(&record.position());
    }

    /// Appends the records in `contents` to the segment `name`, which is added to the overlay if it
    /// is new. `stored` has the records of the same chunks that are in the file.
    ///
    /// If a chunk then has two records, the newer one is kept, unless only the older one is intact.
    /// Returns the deletion marks to write for the records that were not kept.
    pub(in crate::engine::segment) fn extend(
        &mut self,
        name: SegmentName,
        contents: SegmentContents,
        stored: &BTreeMap<ChunkId, StoredRecord>,
    ) -> Vec<PendingMark> {
        self.next_number = self.next_number.max(name.number.saturating_add(1));
        let segment = self.segments.entry(name.number).or_insert_with(|| {
            let residence = Residence::Memory {
                state: contents.state,
                records: Vec::new(),
            };
            Segment::new(SegmentSummary::empty(name), residence)
        });
        let Residence::Memory { records, .. } = &mut segment.residence else {
            unreachable!("a segment in the file is sealed");
        };
        records.extend_from_slice(&contents.records);
        let summary = &mut segment.summary;
        let first = summary.records;
        for entry in &contents.records {
            summary.records += 1;
            summary.records_end = entry.end();
            if entry.state != RecordState::Deleted {
                summary.live_records += 1;
                summary.live_bytes += format::record_bytes(entry.length);
                self.totals.chunks += 1;
            }
        }
        self.records += contents.records.len();
        self.set_file_bytes(name.number, contents.file_bytes);

        let mut marks = Vec::new();
        for (entry, slot) in contents.records.into_iter().zip(first..) {
            let new = IndexedRecord {
                segment: name,
                slot,
                entry,
            };
            marks.extend(self.insert(&new, stored.get(&entry.id)));
        }
        marks
    }

    /// Makes `new`, which has just been added to its segment, the current record of its chunk,
    /// unless the chunk has a better record. Returns the deletion mark for the record that loses.
    fn insert(
        &mut self,
        new: &IndexedRecord,
        stored: Option<&StoredRecord>,
    ) -> Option<PendingMark> {
        let id = new.entry.id;
        // This segment was missing for a while, and is being added again. The file can still have
        // its old entries, which must not count as competing records.
        if stored.is_some_and(|stored| stored.record.segment == new.segment) {
            self.removed_chunks.insert(id);
        }
        match new.entry.state {
            RecordState::Deleted => return None,
            RecordState::Damaged => self.mark_damaged(new),
            RecordState::Live => {}
        }
        let old = match self.record(id) {
            OverlayLookup::Known(record) => record.map(|record| StoredRecord {
                record,
                summary: None,
                is_missing: false,
            }),
            OverlayLookup::Unchanged(_) => stored.copied(),
        };
        let mut mark = None;
        if let Some(old) = old {
            let is_usable = !old.is_missing && !self.is_damaged(&old.record);
            if is_usable && (self.is_damaged(new) || old.record.position() > new.position()) {
                return Some(self.delete_in_segment(new));
            }
            mark = self.delete(&old.record, old.summary);
        }
        let slot = Slot {
            segment: new.segment.number,
            record: new.slot,
        };
        self.chunks.insert(id, slot);
        mark
    }

    /// Deletes the current record of a chunk. `stored` is the summary of the record's segment in
    /// the file. Returns the deletion mark to write, unless the index no longer has that segment.
    pub(super) fn delete(
        &mut self,
        record: &IndexedRecord,
        stored: Option<SegmentSummary>,
    ) -> Option<PendingMark> {
        if self.chunks.remove(&record.entry.id).is_some() {
            return Some(self.delete_in_segment(record));
        }
        self.removed_chunks.insert(record.entry.id);
        if let Some(summary) = stored {
            self.remember(summary);
        }
        let segment = self.segments.get(&record.segment.number)?;
        let is_counted = segment.summary.name == record.segment
            && !matches!(segment.residence, Residence::Memory { .. });
        is_counted.then(|| self.delete_in_segment(record))
    }

    fn delete_in_segment(&mut self, record: &IndexedRecord) -> PendingMark {
        self.mark_intact(record);
        let segment = self
            .segments
            .get_mut(&record.segment.number)
            .expect("the caller has found the segment");
        match &mut segment.residence {
            Residence::Memory { records, .. } => {
                records[record.slot as usize].state = RecordState::Deleted;
            }
            residence => *residence = Residence::FileChanged,
        }
        let summary = &mut segment.summary;
        // The count can already be zero. If a segment file disappeared and came back damaged, its
        // new summary counts fewer records than the index file still has for it.
        if let Some(live_records) = summary.live_records.checked_sub(1) {
            let bytes = format::record_bytes(record.entry.length);
            summary.live_records = live_records;
            summary.live_bytes = summary.live_bytes.saturating_sub(bytes);
            self.totals.chunks -= 1;
        }
        // An empty segment is reclaimed by just removing its file, which works even on a full disk.
        // So do not wait out the retry delay of an earlier task that may have failed for lack of
        // space.
        if summary.live_records == 0 {
            segment.retry_round = 0;
        }
        segment.last_deletion_round = self.round;
        segment.mark(record)
    }

    // Segments

    pub(super) fn segment(&self, number: u32) -> OverlayLookup<SegmentSummary> {
        match self.segments.get(&number) {
            Some(segment) => OverlayLookup::Known(Some(segment.summary)),
            None if self.removed_segments.contains(&number) => OverlayLookup::Known(None),
            None => OverlayLookup::Unchanged(self.view()),
        }
    }

    /// Returns the name, state and records of a segment that is not in the file.
    pub(in crate::engine::segment) fn records_of(
        &self,
        number: u32,
    ) -> Option<(SegmentName, SegmentState, Vec<RecordEntry>)> {
        let segment = self.segments.get(&number)?;
        let Residence::Memory { state, records } = &segment.residence else {
            return None;
        };
        Some((segment.summary.name, *state, records.clone()))
    }

    /// Returns the segments that are not sealed.
    pub(in crate::engine::segment) fn unsealed(&self) -> impl Iterator<Item = &SegmentSummary> {
        self.segments
            .values()
            .filter(|segment| segment.state() != SegmentState::Sealed)
            .map(|segment| &segment.summary)
    }

    /// Returns the names of all segments whose numbers are in `numbers`. `stored` are the summaries
    /// that the caller has read from `view` for that range. The summaries that may be worth a
    /// rewrite are kept in the overlay, so that the maintenance rounds see them.
    pub(super) fn merge_segments(
        &mut self,
        numbers: RangeInclusive<u32>,
        view: &IndexView,
        stored: Vec<SegmentSummary>,
    ) -> BTreeSet<SegmentName> {
        let mut names = BTreeSet::new();
        for summary in stored {
            if self.removed_segments.contains(&summary.name.number) {
                continue;
            }
            names.insert(summary.name);
            if view.is_same(&self.view) && is_worth_rewriting(&summary, SpaceLevel::Low) {
                self.remember(summary);
            }
        }
        let in_memory = self.segments.range(numbers);
        names.extend(in_memory.map(|(_, segment)| segment.summary.name));
        names
    }

    /// Returns the lowest number of a segment in memory that is at least `first`.
    pub(super) fn first_segment_from(&self, first: u32) -> Option<u32> {
        self.segments
            .range(first..)
            .map(|(number, _)| *number)
            .next()
    }

    /// Keeps a summary from the file in memory, unless the overlay already has the segment or has
    /// removed it.
    fn remember(&mut self, summary: SegmentSummary) {
        let number = summary.name.number;
        if !self.removed_segments.contains(&number) {
            self.segments
                .entry(number)
                .or_insert_with(|| Segment::new(summary, Residence::File));
        }
    }

    /// Changes the state of a segment to `to`, if its state is `from` and it is not in the file.
    pub(in crate::engine::segment) fn transition(
        &mut self,
        number: u32,
        from: SegmentState,
        to: SegmentState,
    ) {
        if let Some(segment) = self.segments.get_mut(&number)
            && let Residence::Memory { state, .. } = &mut segment.residence
            && *state == from
        {
            *state = to;
        }
    }

    pub(in crate::engine::segment) fn set_file_bytes(&mut self, number: u32, file_bytes: u64) {
        if let Some(segment) = self.segments.get_mut(&number) {
            let totals = &mut self.totals;
            totals.file_bytes = totals.file_bytes - segment.summary.file_bytes + file_bytes;
            segment.summary.file_bytes = file_bytes;
        }
    }

    /// Removes a segment, given its current summary. The segment's records stay in the file until a
    /// lookup or a listing finds that their segment is missing.
    pub(in crate::engine::segment) fn remove_segment(&mut self, summary: SegmentSummary) {
        let number = summary.name.number;
        match self
            .segments
            .remove(&number)
            .map(|segment| segment.residence)
        {
            Some(Residence::Memory { records, .. }) => self.forget_records(&records),
            Some(Residence::File | Residence::FileChanged) | None => {
                self.removed_segments.insert(number);
            }
        }
        self.damaged.retain(|(segment, _)| *segment != number);
        self.totals.subtract(&summary);
    }

    fn forget_records(&mut self, records: &[RecordEntry]) {
        for entry in records {
            if entry.state != RecordState::Deleted {
                self.chunks.remove(&entry.id);
            }
        }
        self.records -= records.len();
    }

    /// Records a segment file that the index lacked when its directory was listed.
    pub(in crate::engine::segment) fn add_stray(&mut self, name: SegmentName) {
        if name.number < self.next_number && !self.segments.contains_key(&name.number) {
            self.strays.insert(name.number, name);
        }
    }

    pub(in crate::engine::segment) fn take_stray(&mut self, number: u32) -> Option<SegmentName> {
        self.strays.remove(&number)
    }

    pub(in crate::engine::segment) fn adoptions(&self) -> Vec<SegmentTask> {
        let numbers = self.strays.keys().copied();
        numbers.map(SegmentTask::Adopt).collect()
    }

    // Checkpoints

    /// Returns whether the file has records of deleted chunks.
    pub(in crate::engine::segment) fn has_deletions(&self) -> bool {
        !self.removed_chunks.is_empty()
    }

    pub(super) fn has_changes(&self) -> bool {
        self.has_deletions()
            || !self.removed_segments.is_empty()
            || self.segments.values().any(Segment::is_pending)
    }

    /// Returns what a checkpoint writes. Only the active segment may change until
    /// [`Self::complete_checkpoint`].
    pub(super) fn changes(&self) -> IndexChanges {
        let mut totals = self.totals;
        self.unsealed().for_each(|summary| totals.subtract(summary));
        let pending = self
            .segments
            .values()
            .filter(|segment| segment.is_pending());
        let sealed_slots = self
            .chunks
            .values()
            .filter(|slot| self.segments[&slot.segment].is_pending());
        IndexChanges {
            removed_records: self.removed_chunks.iter().copied().collect(),
            removed_segments: self.removed_segments.iter().copied().collect(),
            records: sealed_slots.map(|slot| self.resolve(*slot)).collect(),
            segments: pending.map(|segment| segment.summary).collect(),
            header: IndexHeader {
                next_number: self.next_number,
                unsealed: self.unsealed().map(|summary| summary.name).collect(),
                totals,
            },
        }
    }

    /// Drops the changes that a checkpoint has written, and switches to `view`, the new content of
    /// the file. Returns the previous view.
    pub(super) fn complete_checkpoint(&mut self, view: IndexView) -> IndexView {
        let mut written = Vec::new();
        for segment in self.segments.values_mut() {
            if segment.is_pending() {
                written.push(std::mem::replace(&mut segment.residence, Residence::File));
            }
        }
        for residence in written {
            if let Residence::Memory { records, .. } = residence {
                self.forget_records(&records);
            }
        }
        self.removed_chunks.clear();
        self.removed_segments.clear();
        if self.segments.len() > SEGMENTS_MAX {
            self.forget_segments(|_| true);
        }
        std::mem::replace(&mut self.view, view)
    }

    /// Drops from memory the segments that match `filter` and are up to date in the file.
    fn forget_segments(&mut self, filter: impl Fn(&Segment) -> bool) {
        self.segments
            .retain(|_, segment| !matches!(segment.residence, Residence::File) || !filter(segment));
    }

    // Planning

    /// Records that a task has succeeded.
    pub(in crate::engine::segment) fn record_success(&mut self, task: SegmentTask) {
        if task == SegmentTask::Checkpoint {
            self.checkpoint_retry_round = None;
        }
    }

    /// Postpones a task after a failure.
    pub(in crate::engine::segment) fn postpone(&mut self, task: SegmentTask) {
        let retry_round = self.round + RETRY_ROUNDS;
        match task {
            SegmentTask::Seal(number) | SegmentTask::Reclaim(number) => {
                if let Some(segment) = self.segments.get_mut(&number) {
                    segment.retry_round = retry_round;
                }
            }
            SegmentTask::Checkpoint => self.checkpoint_retry_round = Some(retry_round),
            // The next audit finds the file again.
            SegmentTask::Adopt(_) => {}
        }
    }

    /// Returns the tasks that must run now to limit the memory of the overlay.
    pub(in crate::engine::segment) fn urgent_tasks(&self) -> Vec<SegmentTask> {
        if self.records + self.removed_chunks.len() <= BACKLOG_MAX {
            return Vec::new();
        }
        let segments = self.segments.values();
        let seals = segments.filter_map(|segment| segment.seal_task(self.round));
        seals.chain([SegmentTask::Checkpoint]).collect()
    }

    /// Returns whether so many checkpoints have failed that no further segment may be loaded.
    pub(in crate::engine::segment) fn is_full(&self) -> bool {
        self.records > UNWRITTEN_MAX
    }

    /// Starts a maintenance round and returns its tasks. Segments with the least live data come
    /// first, because reclaiming them needs the least free space, and makes room for copying the
    /// fuller segments.
    pub(in crate::engine::segment) fn next_round(&mut self, space: SpaceLevel) -> Vec<SegmentTask> {
        self.round += 1;
        let mut ranked = Vec::new();
        for (number, segment) in &self.segments {
            let damaged = self.damaged.range((*number, 0)..=(*number, u32::MAX));
            let task = segment.next_task(self.round, space, damaged.count());
            ranked.extend(task.map(|task| (segment.summary.live_bytes, task)));
        }
        ranked.sort_by_key(|(live_bytes, _)| *live_bytes);
        let mut tasks = self.adoptions();
        tasks.extend(ranked.into_iter().map(|(_, task)| task));
        let is_checkpoint_due = match self.checkpoint_retry_round {
            Some(round) => self.round >= round,
            None => !tasks.is_empty() || self.has_changes(),
        };
        if is_checkpoint_due {
            tasks.push(SegmentTask::Checkpoint);
        }
        let is_crowded = self.segments.len() > SEGMENTS_MAX;
        self.forget_segments(|segment| {
            is_crowded || !is_worth_rewriting(&segment.summary, SpaceLevel::Low)
        });
        tasks
    }
}
