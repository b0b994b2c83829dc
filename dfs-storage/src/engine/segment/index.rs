//! The in-memory index of a volume's segments, and the policy for sealing and reclaiming them.
//! Does no I/O.
//!
//! Invariant: `chunks` refers to exactly the records that are not deleted, at most one per chunk.

use std::{collections::BTreeMap, ops::Bound};

use dfs_common::ChunkId;

use super::{
    format::{self, RecordEntry, RecordState, SegmentName},
    read::{SegmentContents, SegmentState},
};
use crate::engine::space::SpaceLevel;

/// Full maintenance rounds without a deletion before a segment is rewritten. Records tend to die in
/// bursts, and copying records that are about to die is wasted work.
const QUIET_ROUNDS: u64 = 2;
/// Maintenance rounds before a failed task is retried. Frequent errors would take the volume
/// offline because of one bad file.
const RETRY_ROUNDS: u64 = 60;

/// Background work on the segment with the given number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SegmentTask {
    /// Write the footer, so that startup need not scan the segment.
    Seal(u32),
    /// Copy the live records to the active segment and remove the file.
    Reclaim(u32),
}

/// The position of a record in the index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Slot {
    segment: u32,
    record: u32,
}

/// A copy of a record's index entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct IndexedRecord {
    pub(super) segment: SegmentName,
    pub(super) entry: RecordEntry,
}

impl IndexedRecord {
    /// Returns whether both describe the same bytes on disk.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.segment == other.segment && self.entry.offset == other.entry.offset
    }
}

/// The place where the deletion of a record must be persisted.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingMark {
    pub(super) segment: SegmentName,
    pub(super) offset: u64,
}

#[derive(Debug)]
struct Segment {
    name: SegmentName,
    state: SegmentState,
    /// All records in file order, including deleted ones.
    records: Vec<RecordEntry>,
    file_bytes: u64,
    /// Bytes of the records that are not deleted.
    live_bytes: u32,
    last_deletion_round: u64,
    /// The first round in which the segment may be sealed or rewritten.
    retry_round: u64,
}

impl Segment {
    fn records_end(&self) -> u32 {
        self.records.last().map_or(0, RecordEntry::end)
    }

    fn mark(&self, record: u32) -> PendingMark {
        let offset = if self.state == SegmentState::Sealed {
            u64::from(self.records_end()) + format::footer_mark_offset(self.records.len(), record)
        } else {
            (self.records[record as usize].offset + format::MARK_OFFSET).into()
        };
        PendingMark {
            segment: self.name,
            offset,
        }
    }

    fn next_task(&self, round: u64, space: SpaceLevel) -> Option<SegmentTask> {
        let is_quiet = round > self.last_deletion_round + QUIET_ROUNDS;
        let reclaim = Some(SegmentTask::Reclaim(self.name.number));
        if self.state == SegmentState::Unreadable {
            return None;
        }
        if self.live_bytes == 0 && (is_quiet || self.state != SegmentState::Active) {
            return reclaim;
        }
        if round < self.retry_round {
            return None;
        }
        // A rewrite copies at most one byte for each byte it frees, or nine if the space is needed.
        let live_bytes_max = match space {
            SpaceLevel::Ample => self.records_end() / 2,
            SpaceLevel::Low => self.records_end() / 10 * 9,
        };
        // Damaged records cannot be copied and wait for quarantine.
        if is_quiet
            && self.live_bytes <= live_bytes_max
            && self
                .records
                .iter()
                .any(|record| record.state == RecordState::Live)
        {
            return reclaim;
        }
        (self.state == SegmentState::Closed).then_some(SegmentTask::Seal(self.name.number))
    }
}

/// The segments of one volume and their records.
#[derive(Debug, Default)]
pub(super) struct SegmentIndex {
    segments: BTreeMap<u32, Segment>,
    chunks: BTreeMap<ChunkId, Slot>,
    /// Number of records in all segments, including deleted ones.
    records: usize,
    file_bytes: u64,
    /// Number of maintenance rounds so far.
    round: u64,
}

impl SegmentIndex {
    /// Returns the number of chunks.
    pub(super) fn chunk_count(&self) -> u64 {
        self.chunks.len() as u64
    }

    /// Returns the number of records in memory, including deleted ones.
    pub(super) fn record_count(&self) -> usize {
        self.records
    }

    /// Returns the total size of the segment files.
    pub(super) fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Returns all segments, oldest first.
    pub(super) fn names(&self) -> Vec<SegmentName> {
        self.segments.values().map(|segment| segment.name).collect()
    }

    /// Returns the numbers of the segments that are not sealed.
    pub(super) fn unsealed(&self) -> Vec<u32> {
        self.segments
            .values()
            .filter(|segment| segment.state != SegmentState::Sealed)
            .map(|segment| segment.name.number)
            .collect()
    }

    pub(super) fn get(&self, id: ChunkId) -> Option<IndexedRecord> {
        self.chunks.get(&id).map(|slot| self.resolve(*slot))
    }

    /// Iterates over the chunks with ids above `after`, in id order.
    pub(super) fn after(&self, after: Option<ChunkId>) -> impl Iterator<Item = RecordEntry> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.chunks
            .range((start, Bound::Unbounded))
            .map(|(_, slot)| self.resolve(*slot).entry)
    }

    /// Returns the name, state and records of a segment.
    pub(super) fn segment(
        &self,
        number: u32,
    ) -> Option<(SegmentName, SegmentState, Vec<RecordEntry>)> {
        let segment = self.segments.get(&number)?;
        Some((segment.name, segment.state, segment.records.clone()))
    }

    fn resolve(&self, slot: Slot) -> IndexedRecord {
        let segment = &self.segments[&slot.segment];
        IndexedRecord {
            segment: segment.name,
            entry: segment.records[slot.record as usize],
        }
    }

    /// Adds `contents` to the end of a segment, which is created if it is new.
    ///
    /// A new record supersedes an older record of its chunk, unless only the older one is intact.
    /// Returns the marks of the superseded records.
    pub(super) fn extend(
        &mut self,
        name: SegmentName,
        contents: SegmentContents,
    ) -> Vec<PendingMark> {
        let segment = self.segments.entry(name.number).or_insert(Segment {
            name,
            state: contents.state,
            records: Vec::new(),
            file_bytes: 0,
            live_bytes: 0,
            last_deletion_round: 0,
            retry_round: 0,
        });
        let first = segment.records.len() as u32;
        segment.records.extend_from_slice(&contents.records);
        segment.live_bytes += contents
            .records
            .iter()
            .filter(|entry| entry.state != RecordState::Deleted)
            .map(|entry| format::record_bytes(entry.length))
            .sum::<u32>();
        self.records += contents.records.len();
        self.set_file_bytes(name.number, contents.file_bytes);

        let mut marks = Vec::new();
        for (entry, record) in contents.records.iter().zip(first..) {
            if entry.state == RecordState::Deleted {
                continue;
            }
            let new = Slot {
                segment: name.number,
                record,
            };
            let Some(old) = self.chunks.insert(entry.id, new) else {
                continue;
            };
            if entry.state == RecordState::Damaged
                && self.resolve(old).entry.state == RecordState::Live
            {
                self.chunks.insert(entry.id, old);
                marks.push(self.delete_record(new));
            } else {
                marks.push(self.delete_record(old));
            }
        }
        marks
    }

    /// Deletes a chunk. Returns the mark to write, or `None` if the chunk does not exist.
    pub(super) fn delete(&mut self, id: ChunkId) -> Option<PendingMark> {
        let slot = self.chunks.remove(&id)?;
        Some(self.delete_record(slot))
    }

    fn delete_record(&mut self, slot: Slot) -> PendingMark {
        let segment = self
            .segments
            .get_mut(&slot.segment)
            .expect("a slot refers to a segment");
        let entry = &mut segment.records[slot.record as usize];
        entry.state = RecordState::Deleted;
        segment.live_bytes -= format::record_bytes(entry.length);
        segment.last_deletion_round = self.round;
        segment.mark(slot.record)
    }

    /// Sets a record to [`RecordState::Live`] or [`RecordState::Damaged`], unless it has been
    /// deleted or moved.
    pub(super) fn set_record_state(&mut self, record: &IndexedRecord, state: RecordState) {
        if let Some(slot) = self.chunks.get(&record.entry.id).copied()
            && self.resolve(slot).is_same(record)
            && let Some(segment) = self.segments.get_mut(&slot.segment)
        {
            segment.records[slot.record as usize].state = state;
        }
    }

    /// Changes the state of a segment if it is `from`.
    pub(super) fn transition(&mut self, number: u32, from: SegmentState, to: SegmentState) {
        if let Some(segment) = self.segments.get_mut(&number)
            && segment.state == from
        {
            segment.state = to;
            segment.records.shrink_to_fit();
        }
    }

    pub(super) fn set_file_bytes(&mut self, number: u32, file_bytes: u64) {
        if let Some(segment) = self.segments.get_mut(&number) {
            self.file_bytes = self.file_bytes - segment.file_bytes + file_bytes;
            segment.file_bytes = file_bytes;
        }
    }

    /// Removes a segment with all its records. Returns whether it existed.
    pub(super) fn remove_segment(&mut self, number: u32) -> bool {
        let Some(segment) = self.segments.remove(&number) else {
            return false;
        };
        for entry in &segment.records {
            if entry.state != RecordState::Deleted {
                self.chunks.remove(&entry.id);
            }
        }
        self.records -= segment.records.len();
        self.file_bytes -= segment.file_bytes;
        true
    }

    /// Returns whether a segment exists and all its records are deleted.
    pub(super) fn is_dead(&self, number: u32) -> bool {
        self.segments
            .get(&number)
            .is_some_and(|segment| segment.live_bytes == 0)
    }

    /// Postpones sealing or rewriting a segment after a failure.
    pub(super) fn postpone(&mut self, number: u32) {
        if let Some(segment) = self.segments.get_mut(&number) {
            segment.retry_round = self.round + RETRY_ROUNDS;
        }
    }

    /// Starts a maintenance round and returns its tasks. Segments with the least live data come
    /// first, because they free space for the others.
    pub(super) fn next_round(&mut self, space: SpaceLevel) -> Vec<SegmentTask> {
        self.round += 1;
        let mut tasks: Vec<(u32, SegmentTask)> = self
            .segments
            .values()
            .filter_map(|segment| Some((segment.live_bytes, segment.next_task(self.round, space)?)))
            .collect();
        tasks.sort_by_key(|(live_bytes, _)| *live_bytes);
        tasks.into_iter().map(|(_, task)| task).collect()
    }
}
