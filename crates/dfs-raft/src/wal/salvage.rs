//! WAL salvage: read-only recovery of a corrupt log, for `dfs-meta rescue`.
//!
//! Corruption makes the rest of a segment unreadable, but the next segment can be read again, so
//! each corruption splits the log into runs. Entries that look consecutive across such a gap may
//! not belong together, because a truncation in the gap may have replaced some of them. Only one
//! run is therefore used: the last one that continues from the snapshot. If the snapshot covers
//! everything up to the gap, nothing is lost.

use std::{
    collections::BTreeMap,
    fs::File,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{HardState, RecordLocation, Replay, read_entry, segment_numbers};
use crate::{raft_types::Entry, store::StoreError, wal::watermark::WatermarkFile};

/// Maximum encoded size of the entries read at once, unless a single entry is larger.
const READ_BYTES_MAX: u64 = 2 << 20;

/// The recoverable part of a log.
pub(crate) struct SalvagedWal {
    root: PathBuf,
    entries: BTreeMap<u64, RecordLocation>,
    files: BTreeMap<u64, Arc<File>>,
    pub(crate) hard_state: HardState,
    /// One description per corrupt part.
    pub(crate) damage: Vec<String>,
    /// First and last index of the entries that are lost.
    pub(crate) lost: Option<(u64, u64)>,
}

impl SalvagedWal {
    /// Reads the log in `root`. The snapshot covers all entries before `next`. Blocks on the disk.
    ///
    /// # Errors
    /// The log is intact but was written by another version.
    pub(crate) fn open(root: &Path, next: u64) -> Result<Self, StoreError> {
        let root_exists = root.try_exists().map_err(StoreError::io(root))?;
        let files = if root_exists {
            segment_numbers(root)?
        } else {
            Vec::new()
        };
        let mut replay = Replay::new(root);
        let mut runs = Vec::new();
        let mut damage = Vec::new();
        let mut expected = files.first().copied();
        for number in &files {
            if expected != Some(*number) {
                damage.push(format!(
                    "a file before {} is missing",
                    super::path_of(root, *number).display()
                ));
                runs.push(std::mem::take(&mut replay.index.entries));
            }
            expected = Some(number + 1);
            if let Err(error) = replay.replay_records(*number, files.last() == Some(number)) {
                damage.push(error.describe_damage().ok_or(error)?);
                runs.push(std::mem::take(&mut replay.index.entries));
            }
        }
        let hard_state = replay.hard_state;
        runs.push(replay.index.entries);
        let watermark_next = if root_exists {
            WatermarkFile::open(root).map(|mark| mark.current().next)
        } else {
            Ok(0)
        };
        let watermark_next = watermark_next.unwrap_or_else(|error| {
            damage.push(error.to_string());
            0
        });
        let ends = runs
            .iter()
            .filter_map(|part| part.last_key_value())
            .map(|(last, _)| last + 1);
        let original_end = ends.max().unwrap_or(0).max(watermark_next);
        if original_end == 0 && hard_state.vote.is_none() {
            damage.push(format!(
                "{} holds no log: everything after the last snapshot is lost",
                root.display()
            ));
        }
        let entries = usable_entries(runs, next);
        let end = entries.last_key_value().map_or(next, |(last, _)| last + 1);
        let lost = (end < original_end).then(|| (end, original_end - 1));
        let files = replay.index.files;
        Ok(Self {
            root: root.to_owned(),
            entries,
            files,
            hard_state,
            damage,
            lost,
        })
    }

    /// Returns the next batch of recoverable entries, starting at `next`.
    pub(crate) fn read(&self, next: u64) -> Result<Vec<Entry>, StoreError> {
        let mut bytes = 0;
        let batch = self.entries.range(next..).take_while(|(_, location)| {
            let fits = bytes == 0 || bytes + u64::from(location.length) <= READ_BYTES_MAX;
            bytes += u64::from(location.length);
            fits
        });
        batch
            .map(|(index, location)| {
                read_entry(
                    &self.root,
                    *index,
                    *location,
                    &self.files[&location.segment],
                )
            })
            .collect()
    }
}

/// Returns the contiguous entries from `next` on in the last run that starts at or before `next`.
fn usable_entries(
    runs: Vec<BTreeMap<u64, RecordLocation>>,
    next: u64,
) -> BTreeMap<u64, RecordLocation> {
    let mut end = u64::MAX;
    for mut part in runs.into_iter().rev() {
        let Some(first) = part.first_key_value().map(|(first, _)| *first) else {
            continue;
        };
        if first <= next {
            let mut found = part.split_off(&next);
            let gap = (next..)
                .zip(found.keys())
                .find(|(expected, index)| expected != *index)
                .map(|(gap, _)| gap);
            // A later run has overwritten everything from its first index on.
            found.split_off(&gap.unwrap_or(end).min(end));
            return found;
        }
        end = end.min(first);
    }
    BTreeMap::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_overwritten_after_corruption_are_not_used() {
        let part = |indexes: std::ops::Range<u64>| -> BTreeMap<u64, RecordLocation> {
            indexes
                .map(|index| {
                    (
                        index,
                        RecordLocation {
                            segment: 1,
                            offset: 0,
                            length: 0,
                            salt: 0,
                        },
                    )
                })
                .collect()
        };
        let found = |next| {
            usable_entries(vec![part(0..10), part(6..8)], next)
                .into_keys()
                .collect::<Vec<_>>()
        };
        assert_eq!(found(3), [3, 4, 5]);
        assert_eq!(found(6), [6, 7]);
        assert_eq!(found(9), [0; 0]);
    }
}
