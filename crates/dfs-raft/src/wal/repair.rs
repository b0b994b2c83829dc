//! Repairs a damaged log at startup, if the Raft snapshot already covers all damaged entries, so
//! that nothing is lost.
//!
//! Damage may have destroyed any record, including one that truncates the log, so only the entries
//! after the last damage are trusted. They must continue the snapshot without a gap. They must also
//! reach the durable watermark, a separate file with the last flushed index and vote, which shows
//! that no acknowledged entry or vote was lost. These entries are copied to a new segment, and then
//! all older segments are deleted. After a crash between the two steps, the next start repairs the
//! log again.

use std::{collections::BTreeMap, fs, path::Path};

use dfs_os::{
    atomic_file,
    failpoint::{self, Failpoint},
};

use super::{
    HardState, entry_id, path_of,
    record::{Record, RecordKind, Records, other_version, push},
    segment_numbers,
    watermark::{DurableWatermark, WatermarkFile},
};
use crate::{raft_types::LogId, store::StoreError};

/// Rewrites the log in `root` without the entries up to `snapshot`, which is the last log id of a
/// verified snapshot. Returns `false`, and changes nothing, if that could lose an acknowledged
/// entry or vote. Blocks on the disk.
///
/// # Errors
/// The watermark cannot be read, or the new log cannot be written.
pub(crate) fn repair(root: &Path, snapshot: LogId) -> Result<bool, StoreError> {
    let numbers = segment_numbers(root)?;
    let Some(scan) = LogScan::read(root, &numbers, snapshot) else {
        return Ok(false);
    };
    let Some(extent) = scan.extent() else {
        return Ok(false);
    };
    if WatermarkFile::open(root)?.check(extent, root).is_err() {
        return Ok(false);
    }

    let number = numbers.last().map_or(1, |last| last + 1);
    let path = path_of(root, number);
    atomic_file::write_tmp(&path, &scan.encode(number))
        .and_then(|tmp| atomic_file::rename_with_failpoint(Failpoint::LogRenamed, &tmp, &path))
        .map_err(StoreError::io(&path))?;
    for number in numbers {
        let path = path_of(root, number);
        atomic_file::remove_file(&path)
            .and_then(|()| {
                failpoint::hit(Failpoint::LogRemoved);
                atomic_file::sync_dir(root)
            })
            .map_err(StoreError::io(&path))?;
    }
    tracing::warn!(
        log = %root.display(),
        damage = scan.damage.join("; "),
        purged = snapshot.index,
        "repaired a damaged log; check the disk. Nothing is lost, because the snapshot covers the damage"
    );
    Ok(true)
}

/// The valid records of a damaged log.
struct LogScan {
    snapshot: LogId,
    hard_state: HardState,
    /// Whether the log contains the snapshot's last entry, at a position after the last damage.
    has_snapshot_entry: bool,
    /// The encoded entries that follow both the snapshot and the last damage.
    entries: BTreeMap<u64, Vec<u8>>,
    /// The highest index of an entry that was discarded because damage follows it.
    discarded: Option<u64>,
    /// The location of each damage.
    damage: Vec<String>,
}

impl LogScan {
    /// Reads the segments `numbers`. Returns `None` if the active segment is unreadable, or an
    /// intact part of the log is not understood.
    fn read(root: &Path, numbers: &[u64], snapshot: LogId) -> Option<Self> {
        let mut scan = Self {
            snapshot,
            hard_state: HardState::default(),
            has_snapshot_entry: false,
            entries: BTreeMap::new(),
            discarded: None,
            damage: Vec::new(),
        };
        let mut expected = *numbers.first()?;
        for number in numbers {
            if *number != expected {
                scan.note_damage(&path_of(root, expected), "is missing");
            }
            expected = number.checked_add(1)?;
            let is_active = numbers.last() == Some(number);
            let path = path_of(root, *number);
            let bytes = match fs::read(&path) {
                Ok(bytes) => bytes,
                Err(_) if is_active => return None,
                Err(error) => {
                    scan.note_damage(&path, &format!("cannot be read: {error}"));
                    continue;
                }
            };
            let Some(mut records) = Records::new(&bytes, *number) else {
                if is_active || other_version(&bytes).is_some() {
                    return None;
                }
                scan.note_damage(&path, "has an invalid header");
                continue;
            };
            loop {
                records.try_for_each(|record| scan.add(&path, &record))?;
                let end = records.end;
                let has_more = records.skip_damage();
                // The active segment may end with zeros or a torn write.
                if has_more || (!is_active && end != bytes.len()) {
                    scan.note_damage(&path, &format!("is invalid at byte {end}"));
                }
                if !has_more {
                    break;
                }
            }
        }
        Some(scan)
    }

    fn note_damage(&mut self, path: &Path, predicate: &str) {
        self.damage.push(format!("{} {predicate}", path.display()));
        self.has_snapshot_entry = false;
        let last = std::mem::take(&mut self.entries).into_keys().next_back();
        self.discarded = self.discarded.max(last);
    }

    /// Replays a record. Returns `None` if its value is invalid.
    fn add(&mut self, path: &Path, record: &Record<'_>) -> Option<()> {
        self.hard_state.replay(path, record).ok()?;
        match record.kind {
            RecordKind::Entry => {
                let id = entry_id(path, record).ok()?;
                if id.index == self.snapshot.index {
                    self.has_snapshot_entry = id == self.snapshot;
                } else if id.index > self.snapshot.index {
                    self.entries.insert(id.index, record.value.to_vec());
                }
            }
            RecordKind::Truncated => drop(self.entries.split_off(&record.index)),
            RecordKind::Vote | RecordKind::Committed | RecordKind::Purged => {}
        }
        Some(())
    }

    /// Returns how far the log reaches, or `None` if the entries do not continue the snapshot.
    fn extent(&self) -> Option<DurableWatermark> {
        let HardState { vote, purged, .. } = self.hard_state;
        // The log must have been purged exactly up to the snapshot, or contain the snapshot's last
        // entry. Otherwise the entries may be uncommitted ones that a snapshot from the leader has
        // replaced.
        let follows_snapshot = purged == Some(self.snapshot)
            || (self.has_snapshot_entry && purged.is_none_or(|id| id.index < self.snapshot.index));
        let next = self.snapshot.index + 1 + self.entries.len() as u64;
        let is_contiguous = self.entries.keys().all(|index| *index < next);
        (follows_snapshot && is_contiguous && self.discarded < Some(next))
            .then_some(DurableWatermark { next, vote })
    }

    /// Encodes the whole log as segment `number`.
    fn encode(&self, number: u64) -> Vec<u8> {
        let hard_state = HardState {
            purged: Some(self.snapshot),
            ..self.hard_state
        };
        let salt = rand::random();
        let mut bytes = hard_state.segment_prefix(number, salt);
        for (index, value) in &self.entries {
            push(&mut bytes, salt, RecordKind::Entry, *index, value);
        }
        bytes
    }
}
