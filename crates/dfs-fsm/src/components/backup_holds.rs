//! Decides which chunks metadata backups still need, and until when. A metadata backup contains no
//! file data, so the chunks that it refers to must not be deleted while it may still be restored.
//! Such a protection is a *hold*.
//!
//! Each chunk records the **generation** in which it was committed. A backup holds all chunks up to
//! the current generation until a deadline, and ends that generation. Data that is written and
//! deleted between two backups is therefore never held.
//!
//! A generation ends not at once, but one second after a backup has begun. Further commands are
//! applied between the start of the hold and the moment when the leader copies the state, and the
//! chunks that they commit must be in the held generation too.
//!
//! Deadlines are seconds of the **hold clock**: cluster time (the timestamps of the Raft log) minus
//! the clock jumps that were detected in it, so that neither a wrong clock nor downtime ends a
//! hold. Releasing all holds advances that clock past them.

use std::{collections::BTreeMap, sync::Arc};

use prost::Message;

use crate::kv::{TableId, TableSchema, Tables, protobuf_record};

const SECOND_NS: i64 = 1_000_000_000;

/// A backup that its client has stored completely.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct FinishedBackup {
    /// Cluster time of the confirmation, in nanoseconds.
    #[prost(int64, tag = "1")]
    pub at_ns: i64,
    /// Seconds from `at_ns` until the holds of this and all earlier finished backups have ended.
    #[prost(uint32, tag = "2")]
    pub hold_s: u32,
}

/// The holds of all backups. Cloning is O(1).
#[derive(Clone, Debug)]
pub struct BackupHolds(Arc<StoredBackupHolds>);

#[derive(Clone, PartialEq, Message)]
struct StoredBackupHolds {
    /// The generation of new chunks.
    #[prost(uint32, tag = "1")]
    generation: u32,
    /// Whether a backup has begun in this generation.
    #[prost(bool, tag = "2")]
    is_ending: bool,
    /// The cluster time at which the generation of the last backup ends; 0 without a backup.
    #[prost(int64, tag = "3")]
    generation_end_ns: i64,
    /// Maps the last generation that a hold covers to the hold's deadline. Later generations have
    /// earlier deadlines, because a hold is dropped when a newer hold outlasts it.
    #[prost(btree_map = "uint32, int64", tag = "4")]
    deadlines: BTreeMap<u32, i64>,
    /// The hold clock minus cluster time.
    #[prost(sint64, tag = "5")]
    clock_offset_s: i64,
    #[prost(message, optional, tag = "6")]
    last_finished: Option<FinishedBackup>,
}
protobuf_record!(StoredBackupHolds);

const BACKUP_HOLDS: TableSchema<(), Arc<StoredBackupHolds>> =
    TableSchema::new(TableId::BackupHolds);

impl BackupHolds {
    pub(crate) fn load(tables: &Tables) -> Self {
        Self(tables.get(BACKUP_HOLDS, &()).unwrap_or_default())
    }

    pub(crate) fn save(&self, saved: &Self, tables: &mut Tables) {
        if self.0 != saved.0 {
            tables.put(BACKUP_HOLDS, &(), &self.0);
        }
    }

    /// The generation of new chunks. A backup may copy any state that still has the generation in
    /// which its [`Command::BeginBackupHoldS`](crate::Command::BeginBackupHoldS) was applied,
    /// because the hold covers all chunks of such a state.
    #[must_use]
    pub fn generation(&self) -> u32 {
        self.0.generation
    }

    /// The cluster time, in nanoseconds, before which the last backup was made; 0 without a backup.
    #[must_use]
    pub fn generation_end_ns(&self) -> i64 {
        self.0.generation_end_ns
    }

    /// The last backup that had a hold and was stored completely, unless all holds were released
    /// since.
    #[must_use]
    pub fn last_finished(&self) -> Option<FinishedBackup> {
        self.0.last_finished
    }

    /// The newest generation of chunks that a backup holds; `None` if there is no hold.
    #[must_use]
    pub fn held_generation(&self) -> Option<u32> {
        self.0.deadlines.keys().next_back().copied()
    }

    /// Until when a chunk of `generation` is needed if it loses its last reference now.
    pub(crate) fn deadline_for(&self, generation: u32) -> Option<i64> {
        let mut holds = self.0.deadlines.range(generation..);
        holds.next().map(|(_, deadline_s)| *deadline_s)
    }

    /// The hold clock at the cluster time `now_ns`.
    pub(crate) fn clock_s(&self, now_ns: i64) -> i64 {
        now_ns / SECOND_NS + self.0.clock_offset_s
    }

    pub(crate) fn has_expired(&self, now_ns: i64) -> bool {
        let earliest_s = self.0.deadlines.values().next_back();
        earliest_s.is_some_and(|deadline_s| *deadline_s <= self.clock_s(now_ns))
    }

    pub(crate) fn begin(&mut self, now_ns: i64, hold_s: u32) {
        // One extra second because `clock_s` rounds down, and one because the backup may copy the
        // state until the generation ends.
        let deadline_s = self.clock_s(now_ns) + i64::from(hold_s) + 2;
        let stored = Arc::make_mut(&mut self.0);
        stored.is_ending = true;
        stored.generation_end_ns = now_ns.saturating_add(SECOND_NS);
        if hold_s > 0 {
            stored.deadlines.retain(|_, other_s| *other_s > deadline_s);
            stored
                .deadlines
                .entry(stored.generation)
                .or_insert(deadline_s);
        }
    }

    pub(crate) fn finish(&mut self, at_ns: i64, hold_s: u32) {
        if hold_s > 0 {
            // Keep what remains of the previous hold, so that an extra backup with a short hold
            // does not make the next regular backup due earlier.
            let remaining_s = self.0.last_finished.map_or(0, |last| {
                i64::from(last.hold_s) - at_ns.saturating_sub(last.at_ns) / SECOND_NS
            });
            let hold_s = hold_s.max(u32::try_from(remaining_s).unwrap_or(0));
            Arc::make_mut(&mut self.0).last_finished = Some(FinishedBackup { at_ns, hold_s });
        }
    }

    /// Starts the next generation if it is due. Called before each batch.
    pub(crate) fn advance_generation(&mut self, now_ns: i64) {
        if self.0.is_ending && now_ns >= self.0.generation_end_ns {
            let stored = Arc::make_mut(&mut self.0);
            stored.is_ending = false;
            stored.generation = stored.generation.saturating_add(1);
        }
    }

    pub(crate) fn record_clock_jump(&mut self, by_ns: i64) {
        if !self.0.deadlines.is_empty() {
            Arc::make_mut(&mut self.0).clock_offset_s -= by_ns / SECOND_NS;
        }
    }

    /// Drops the holds whose deadlines have passed.
    pub(crate) fn expire(&mut self, now_ns: i64) {
        let clock_s = self.clock_s(now_ns);
        let deadlines = &mut Arc::make_mut(&mut self.0).deadlines;
        deadlines.retain(|_, deadline_s| *deadline_s > clock_s);
    }

    /// Lets all deadlines pass, and forgets the last backup.
    pub(crate) fn release(&mut self, now_ns: i64) {
        let clock_s = self.clock_s(now_ns);
        let latest_s = self.deadline_for(0).unwrap_or(clock_s);
        let stored = Arc::make_mut(&mut self.0);
        stored.clock_offset_s += (latest_s - clock_s).max(0);
        stored.deadlines.clear();
        stored.last_finished = None;
    }
}
