//! Counts the records that a command reads and writes, and interrupts it at its limit.
//!
//! All metadata nodes must interrupt a command at the same point, so the count may depend only on
//! the Raft log. In particular, it excludes the tombstones (in-memory markers of deleted records)
//! of earlier batches, because each node drops these whenever it happens to write its changes to
//! its store. Skipping such tombstones is therefore work that no limit bounds. To keep that work
//! small, the scans of a batch share the runs of tombstones that they have found, and pass over
//! each run only once.

use std::{
    collections::BTreeMap,
    panic::{self, AssertUnwindSafe},
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
};

use super::{store::RawBytes, table::TableId};

/// An access counts as one record, plus one for each multiple of this size that the record has.
const BYTES_PER_RECORD: usize = 1024;

/// The work of the current command of a batch. All clones of the tables share one meter, so work
/// that is rolled back still counts.
#[derive(Debug, Default)]
pub(super) struct WorkMeter {
    records: AtomicU64,
    limit: AtomicU64,
    /// Disjoint inclusive key ranges in which no record existed before the batch: first key -> last
    /// key.
    tombstone_runs: Mutex<BTreeMap<(TableId, RawBytes), RawBytes>>,
}

/// The payload with which a command that has exceeded its limit unwinds.
struct Overrun;

impl WorkMeter {
    /// Starts counting for a command that may access `limit` records.
    pub(super) fn restart(&self, limit: u64) {
        self.records.store(0, Ordering::Relaxed);
        self.limit.store(limit, Ordering::Relaxed);
    }

    pub(super) fn records(&self) -> u64 {
        self.records.load(Ordering::Relaxed)
    }

    /// Counts one access to a record of `bytes`. Above the limit, unwinds to [`catch_overrun`].
    pub(super) fn charge(&self, bytes: usize) {
        let records = self.records() + 1 + (bytes / BYTES_PER_RECORD) as u64;
        self.records.store(records, Ordering::Relaxed);
        if records > self.limit.load(Ordering::Relaxed) {
            panic::resume_unwind(Box::new(Overrun));
        }
    }

    /// Returns the first and the last key of the known run of tombstones that contains `key`.
    pub(super) fn run_around(&self, table: TableId, key: &RawBytes) -> Option<[RawBytes; 2]> {
        let runs = self.lock_runs();
        let ((run_table, first), last) = runs.range(..=(table, key.clone())).next_back()?;
        (*run_table == table && last >= key).then(|| [first.clone(), last.clone()])
    }

    /// Records that no record existed from `first` to `last`, and merges overlapping runs.
    pub(super) fn add_run(&self, table: TableId, mut first: RawBytes, mut last: RawBytes) {
        let mut runs = self.lock_runs();
        while let Some((start, end)) = runs.range(..=(table, last.clone())).next_back()
            && start.0 == table
            && *end >= first
        {
            let start = start.clone();
            first = first.min(start.1.clone());
            last = last.max(end.clone());
            runs.remove(&start);
        }
        runs.insert((table, first), last);
    }

    fn lock_runs(&self) -> MutexGuard<'_, BTreeMap<(TableId, RawBytes), RawBytes>> {
        self.tombstone_runs.lock().expect("no holder unwinds")
    }
}

/// Runs `command`. Returns `None` if it has exceeded its limit, in which case the state that it was
/// changing must be discarded. Panics and store faults propagate.
pub(crate) fn catch_overrun<R>(command: impl FnOnce() -> R) -> Option<R> {
    match panic::catch_unwind(AssertUnwindSafe(command)) {
        Ok(result) => Some(result),
        Err(payload) if payload.is::<Overrun>() => None,
        Err(payload) => panic::resume_unwind(payload),
    }
}
