//! What a rescue can still use of a damaged log. Nothing is written.
//!
//! After damage, the rest of a file is unknown, but the next file can be read again. So each damage divides the log into
//! parts. Entries that seem to follow one another across such a gap may not belong together, because a record in the gap
//! may have replaced some of them. So only one part is used: the last one that continues from the state. If the state
//! covers everything up to the gap, nothing is lost.

use std::{
    collections::BTreeMap,
    fs::File,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{Contents, Extent, Replay, numbers, read_entry};
use crate::{
    raft::types::{Entry, LogId, Vote},
    store::{StoreError, mark::Mark},
};

/// Most encoded bytes of the entries that are read at once, unless a single one is larger.
const READ_BYTES_MAX: u64 = 2 << 20;

/// The usable rest of a log.
pub(crate) struct Salvage {
    root: PathBuf,
    entries: BTreeMap<u64, Extent>,
    files: BTreeMap<u64, Arc<File>>,
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    pub(crate) purged: Option<LogId>,
    /// What is damaged, in words.
    pub(crate) damage: Vec<String>,
    /// First and last of the entries that the log once had, but that cannot be used.
    pub(crate) lost: Option<(u64, u64)>,
}

impl Salvage {
    /// Reads the log in `root`. The state has all entries before `next`. Blocks on the disk.
    ///
    /// # Errors
    /// The log is not damaged, but was written by another version.
    pub(crate) fn open(root: &Path, next: u64) -> Result<Self, StoreError> {
        let is_there = root.try_exists().map_err(StoreError::io(root))?;
        let files = if is_there { numbers(root)? } else { Vec::new() };
        let mut replay = Replay::of(root);
        let mut parts = Vec::new();
        let mut damage = Vec::new();
        let mut expected = files.first().copied();
        for number in &files {
            if expected != Some(*number) {
                damage.push(format!(
                    "a file before {} is missing",
                    super::path_of(root, *number).display()
                ));
                parts.push(std::mem::take(&mut replay.index.entries));
            }
            expected = Some(number + 1);
            if let Err(error) = replay.records(*number, files.last() == Some(number)) {
                damage.push(match error {
                    StoreError::Corrupt {
                        path,
                        record,
                        reason,
                    } => format!("{} at {record}: {reason}", path.display()),
                    StoreError::Io { path, source } => format!("{}: {source}", path.display()),
                    other => return Err(other),
                });
                parts.push(std::mem::take(&mut replay.index.entries));
            }
        }
        let Contents {
            vote,
            committed,
            purged,
            ..
        } = replay.contents()?;
        parts.push(replay.index.entries);
        let marked = if is_there {
            Mark::open(root).map(|mark| mark.noted().next)
        } else {
            Ok(0)
        };
        let marked = marked.unwrap_or_else(|error| {
            damage.push(error.to_string());
            0
        });
        let ends = parts
            .iter()
            .filter_map(|part| part.last_key_value())
            .map(|(last, _)| last + 1);
        let had = ends.max().unwrap_or(0).max(marked);
        if had == 0 && vote.is_none() {
            damage.push(format!(
                "{} holds no log: everything after the last snapshot is lost",
                root.display()
            ));
        }
        let entries = usable(parts, next);
        let end = entries.last_key_value().map_or(next, |(last, _)| last + 1);
        let lost = (end < had).then(|| (end, had - 1));
        let files = replay.index.files;
        Ok(Self {
            root: root.to_owned(),
            entries,
            files,
            vote,
            committed,
            purged,
            damage,
            lost,
        })
    }

    /// The usable entries from `next` on, or the first of them if there are many.
    pub(crate) fn read(&self, next: u64) -> Result<Vec<Entry>, StoreError> {
        let mut bytes = 0;
        let some = self.entries.range(next..).take_while(|(_, extent)| {
            let fits = bytes == 0 || bytes + u64::from(extent.length) <= READ_BYTES_MAX;
            bytes += u64::from(extent.length);
            fits
        });
        some.map(|(index, extent)| {
            read_entry(&self.root, *index, *extent, &self.files[&extent.file])
        })
        .collect()
    }
}

/// The entries from `next` on, without a gap, in the last part that has or precedes it.
fn usable(parts: Vec<BTreeMap<u64, Extent>>, next: u64) -> BTreeMap<u64, Extent> {
    let mut end = u64::MAX;
    for mut part in parts.into_iter().rev() {
        let Some(first) = part.first_key_value().map(|(first, _)| *first) else {
            continue;
        };
        if first <= next {
            let mut found = part.split_off(&next);
            let gap = (next..)
                .zip(found.keys())
                .find(|(expected, index)| expected != *index)
                .map(|(gap, _)| gap);
            // What a later part begins with has replaced what was here.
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
    fn entries_that_were_replaced_after_the_damage_are_not_used() {
        let part = |indexes: std::ops::Range<u64>| -> BTreeMap<u64, Extent> {
            indexes
                .map(|index| {
                    (
                        index,
                        Extent {
                            file: 1,
                            at: 0,
                            length: 0,
                        },
                    )
                })
                .collect()
        };
        let found = |next| {
            usable(vec![part(0..10), part(6..8)], next)
                .into_keys()
                .collect::<Vec<_>>()
        };
        assert_eq!(found(3), [3, 4, 5]);
        assert_eq!(found(6), [6, 7]);
        assert_eq!(found(9), [0; 0]);
    }
}
