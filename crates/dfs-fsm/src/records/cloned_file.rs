//! The list of cloned files. A clone in another subvolume shares the chunks of the original, so a
//! file may reference chunks that follow another storage policy than that of its own subvolume. The
//! leader works through this list, and copies such data into chunks with the right policy.
//! `update::cloned_files` maintains the list.
//!
//! If the list may be incomplete, the leader *sweeps*: it scans all files for missing entries.

use std::ops::Bound;

use dfs_types::{InodeId, SubvolumeId};
use prost::Message;

use crate::kv::{TableId, TableSchema, Tables, protobuf_record};

pub(crate) const CLONED_FILE_HEADER: TableSchema<(), ClonedFileHeader> =
    TableSchema::new(TableId::ClonedFileHeader);

/// File -> its key in [`CLONED_FILE_QUEUES`].
pub(crate) const CLONED_FILES: TableSchema<InodeId, QueuePosition> =
    TableSchema::new(TableId::ClonedFiles);

/// (subvolume, sequence number) -> inode number. Each subvolume has its own queue, so that the
/// files of one tenant do not delay those of another.
pub(crate) const CLONED_FILE_QUEUES: TableSchema<(SubvolumeId, u64), u64> =
    TableSchema::new(TableId::ClonedFileQueues);

/// The counters from which the leader learns that it has files to examine. They never decrease.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ClonedFileHeader {
    /// The sequence number of the latest entry; 0 before the first.
    #[prost(uint64, tag = "1")]
    pub last_sequence: u64,
    /// Advances whenever a policy changes, so that all listed files must be examined again.
    #[prost(uint64, tag = "2")]
    pub policy_changes: u64,
    /// Advances whenever the list may have become incomplete, so that all files must be swept.
    #[prost(uint64, tag = "3")]
    pub sweeps_requested: u64,
    /// The value of `sweeps_requested` when the last complete sweep began.
    #[prost(uint64, tag = "4")]
    pub sweeps_done: u64,
    /// Whether the list may lack files whose shared chunks have a policy equal to theirs. These
    /// files need no copy, so a sweep for them is requested only at the next change of a policy.
    #[prost(bool, tag = "5")]
    pub has_deferred_sweep: bool,
    /// The value of `sweeps_requested` after the last change of a policy that may have left a
    /// shared chunk with less redundancy than one of its files requires.
    #[prost(uint64, tag = "6")]
    pub redundancy_sweep: u64,
}

impl ClonedFileHeader {
    /// Whether files that need a copy may be missing from the list.
    #[must_use]
    pub fn needs_sweep(self) -> bool {
        self.sweeps_done < self.sweeps_requested
    }

    /// Whether a shared chunk may have less redundancy than one of its files or snapshots requires.
    #[must_use]
    pub fn may_have_weak_chunks(self) -> bool {
        self.sweeps_done < self.redundancy_sweep
    }
}

#[derive(Clone, Copy, Message)]
pub(crate) struct QueuePosition {
    #[prost(uint32, tag = "1")]
    subvolume: u32,
    #[prost(uint64, tag = "2")]
    sequence: u64,
}
protobuf_record!(ClonedFileHeader, QueuePosition);

impl QueuePosition {
    pub(crate) fn new(subvolume: SubvolumeId, sequence: u64) -> Self {
        Self {
            subvolume: subvolume.0,
            sequence,
        }
    }

    pub(crate) fn key(self) -> (SubvolumeId, u64) {
        (SubvolumeId(self.subvolume), self.sequence)
    }
}

/// An entry of the list of cloned files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClonedFile {
    /// The file.
    pub ino: InodeId,
    /// Identifies the entry. A file gets a higher number whenever it must be examined again.
    pub sequence: u64,
}

pub(crate) fn header(tables: &Tables) -> ClonedFileHeader {
    tables.get(CLONED_FILE_HEADER, &()).unwrap_or_default()
}

/// Whether `file` is still the entry of its inode in the list, and has been neither removed nor
/// replaced.
pub(crate) fn is_current(tables: &Tables, file: ClonedFile) -> bool {
    let position = tables.get(CLONED_FILES, &file.ino);
    position.is_some_and(|position| position.sequence == file.sequence)
}

/// The subvolumes whose queues have entries. Each costs one seek.
pub(crate) fn queues(tables: &Tables) -> Vec<SubvolumeId> {
    let mut queues = Vec::new();
    let mut next = tables.all(CLONED_FILE_QUEUES).next();
    while let Some(((subvolume, _), _)) = next {
        queues.push(subvolume);
        let last = (subvolume, u64::MAX);
        next = tables
            .scan(CLONED_FILE_QUEUES, &(), Bound::Excluded(&last))
            .next();
    }
    queues
}

/// The first entry in the queue of `subvolume` whose sequence number is above `after`.
pub(crate) fn next_in(tables: &Tables, subvolume: SubvolumeId, after: u64) -> Option<ClonedFile> {
    let start = (subvolume, after);
    let mut entries = tables.scan(CLONED_FILE_QUEUES, &subvolume, Bound::Excluded(&start));
    entries.next().map(|((_, sequence), ino)| ClonedFile {
        ino: InodeId(ino),
        sequence,
    })
}
