//! The write-ahead log: append-only segment files that hold the Raft log and hard state.
//!
//! ```text
//! journal-0000000007   sealed: ends with its last record          deleted once all entries are purged,
//! journal-0000000008   sealed                                     oldest first
//! journal-0000000009   header, hard state │ records │ zeros       active
//! ```
//!
//! A flush appends everything buffered since the last one and ends with fdatasync. The active
//! segment is zero-filled ahead of the records, so most flushes change neither its size nor its
//! extents and need no file system journal commit. When a segment reaches [`SEGMENT_BYTES`], it is
//! truncated after its last record and synced, and the next one is created atomically. Each segment
//! starts with the current hard state (vote, committed and purged log id), so older segments are
//! only needed for their entries.
//!
//! In a sealed segment, a checksum mismatch is corruption and the log is rejected. In the active
//! segment it marks the end of the log, because a crash may have torn the last write. The torn tail
//! is truncated before the first new write. Before that, the module `watermark`, which records in a
//! separate file how far the log was flushed, confirms that the tail was never acknowledged. The
//! module `repair` rewrites a rejected log if the Raft snapshot covers the damaged entries.
//!
//! Only the writer thread modifies the log. Any thread may read.

pub(crate) mod codec;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod log_store;
mod record;
mod repair;
mod salvage;
mod watermark;
mod writer;

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    io::{self, Read as _},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use codec::CodecError;
use dfs_os::{
    atomic_file,
    failpoint::{self, Failpoint},
};
use parking_lot::{Mutex, MutexGuard};
use record::{
    RECORD_HEADER_BYTES, Record, RecordKind, Records, head, other_version, push, segment_header,
};

use crate::{
    raft_types::{Entry, LogId, Vote},
    store::StoreError,
};

/// Segment size in bytes. Bounds the space held by purged entries and the size of one read at
/// startup.
pub(crate) const SEGMENT_BYTES: u64 = 16 << 20;
/// Number of bytes zero-filled at a time. The flush that follows must also commit the new file
/// size, so about one in a few thousand flushes is slow.
const FILL_BYTES: usize = 512 << 10;

/// Largest valid log index. No cluster reaches it, and arithmetic on smaller ones cannot overflow.
pub(crate) const INDEX_MAX: u64 = 1 << 62;

const PREFIX: &str = "journal-";

pub(crate) use log_store::LogStore;
pub(crate) use repair::repair;
pub(crate) use salvage::SalvagedWal;

pub(crate) struct Wal {
    root: PathBuf,
    segment_bytes: u64,
    index: Mutex<WalIndex>,
    tail: Mutex<ActiveSegment>,
}

/// The in-memory index of entries and segments. Never locked during a write.
#[derive(Default)]
struct WalIndex {
    entries: BTreeMap<u64, RecordLocation>,
    /// Segments by number; the last one is active.
    files: BTreeMap<u64, Arc<File>>,
    /// Sizes of the sealed segments in bytes.
    sealed_bytes: BTreeMap<u64, u64>,
}

/// The location of an entry's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RecordLocation {
    segment: u64,
    offset: u64,
    length: u32,
    /// The segment's random salt, which is part of the checksum of each record.
    salt: u32,
}

/// A flushed entry cannot be read back.
#[derive(Debug, thiserror::Error)]
#[error("{source}")]
pub(crate) struct UnreadableEntry {
    pub(crate) index: u64,
    pub(crate) source: StoreError,
}

/// The active segment, used by the writer.
struct ActiveSegment {
    number: u64,
    salt: u32,
    file: Arc<File>,
    /// End of the last record in the file.
    end: u64,
    /// Length of the file. Bytes from `end` on are zero unless the tail is torn.
    file_len: u64,
    /// Whether a crash left a partial write after `end`.
    has_torn_tail: bool,
    /// Records buffered for the next flush.
    unwritten: Vec<u8>,
    /// Whether the buffered records contain entries.
    has_entries: bool,
    hard_state: HardState,
    /// Whether entries were purged since segments were last deleted.
    has_purged_entries: bool,
}

/// The latest vote, committed and purged log id.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub(crate) struct HardState {
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    pub(crate) purged: Option<LogId>,
}

/// The contents of the WAL, without entry payloads.
pub(crate) struct WalContents {
    pub(crate) hard_state: HardState,
    /// Log id and encoded size in bytes of each entry, in order.
    pub(crate) entries: Vec<(LogId, u32)>,
}

impl Wal {
    /// Opens and verifies the segments in `root`. The size argument sets the length at which a
    /// segment is sealed.
    pub(crate) fn open(root: &Path, segment_bytes: u64) -> Result<(Self, WalContents), StoreError> {
        let map_io_error = |error: io::Error| match error {
            full if atomic_file::is_full(&full) => StoreError::Full {
                path: root.to_owned(),
            },
            other => StoreError::io(root)(other),
        };
        atomic_file::create_dir_all(root).map_err(map_io_error)?;
        let mut segment_numbers = segment_numbers(root)?;
        if segment_numbers.is_empty() {
            let path = path_of(root, 1);
            atomic_file::write_file(&path, &segment_header(1, rand::random()))
                .map_err(map_io_error)?;
            segment_numbers.push(1);
        }
        // A killed process may have renamed or removed a file without syncing the directory.
        atomic_file::sync_dir(root).map_err(map_io_error)?;
        if let Some(gap) = segment_numbers
            .windows(2)
            .find(|pair| pair[0] + 1 != pair[1])
        {
            let path = path_of(root, gap[0] + 1);
            let reason = "the file is missing".to_owned();
            return Err(StoreError::Open { path, reason });
        }
        let mut replay = Replay::new(root);
        let mut tail = None;
        for (at, number) in segment_numbers.iter().enumerate() {
            tail = Some(replay.replay_segment(*number, at + 1 == segment_numbers.len())?);
        }
        let tail = tail.expect("there is at least one segment");
        let contents = replay.contents();
        let index = Mutex::new(replay.index);
        Ok((
            Self {
                root: root.to_owned(),
                segment_bytes,
                index,
                tail: Mutex::new(tail),
            },
            contents,
        ))
    }

    fn index(&self) -> MutexGuard<'_, WalIndex> {
        self.index.lock()
    }

    fn tail(&self) -> MutexGuard<'_, ActiveSegment> {
        self.tail.lock()
    }

    /// Returns flushed entries with an index in `from..to`. Missing ones are left out.
    pub(crate) fn read(&self, from: u64, to: u64) -> Result<Vec<Entry>, UnreadableEntry> {
        let extents: Vec<(u64, RecordLocation, Arc<File>)> = {
            let index = self.index();
            let file = |number| {
                index
                    .files
                    .get(&number)
                    .expect("segments with entries are open")
                    .clone()
            };
            index
                .entries
                .range(from..to)
                .map(|(entry, location)| (*entry, *location, file(location.segment)))
                .collect()
        };
        extents
            .into_iter()
            .map(|(index, location, file)| {
                read_entry(&self.root, index, location, &file)
                    .map_err(|source| UnreadableEntry { index, source })
            })
            .collect()
    }

    /// Buffers encoded entries. Like every change, they are durable after [`Wal::flush`].
    pub(crate) fn put_entries(&self, records: &[(u64, Vec<u8>)]) -> io::Result<()> {
        let tail = &mut *self.tail();
        let index = &mut *self.index();
        for (entry, value) in records {
            let length = u32::try_from(value.len()).map_err(io::Error::other)?;
            let at = tail.end + (tail.unwritten.len() + RECORD_HEADER_BYTES) as u64;
            tail.buffer(RecordKind::Entry, *entry, value);
            index.entries.insert(
                *entry,
                RecordLocation {
                    segment: tail.number,
                    offset: at,
                    length,
                    salt: tail.salt,
                },
            );
        }
        tail.has_entries |= !records.is_empty();
        Ok(())
    }

    /// Discards the entries from `since` on.
    pub(crate) fn truncate(&self, since: u64) {
        let tail = &mut *self.tail();
        tail.buffer(RecordKind::Truncated, since, &[]);
        self.index().entries.split_off(&since);
    }

    /// Discards the entries up to and including `upto`.
    pub(crate) fn purge(&self, upto: LogId) {
        let tail = &mut *self.tail();
        tail.buffer(RecordKind::Purged, upto.index, &codec::encode(&upto));
        tail.hard_state.purged = Some(upto);
        tail.has_purged_entries = true;
        let index = &mut *self.index();
        index.entries = index.entries.split_off(&upto.index.saturating_add(1));
    }

    /// Sets the vote.
    pub(crate) fn put_vote(&self, vote: Vote) {
        let tail = &mut *self.tail();
        tail.buffer(RecordKind::Vote, 0, &codec::encode(&vote));
        tail.hard_state.vote = Some(vote);
    }

    /// Sets the committed log id.
    pub(crate) fn put_committed(&self, committed: LogId) {
        let tail = &mut *self.tail();
        tail.buffer(RecordKind::Committed, 0, &codec::encode(&committed));
        tail.hard_state.committed = Some(committed);
    }

    /// Makes all changes so far durable.
    pub(crate) fn flush(&self) -> io::Result<()> {
        let tail = &mut *self.tail();
        if !tail.unwritten.is_empty() {
            tail.write(self.segment_bytes)?;
            if std::mem::take(&mut tail.has_entries) {
                failpoint::hit(Failpoint::LogWritten);
            }
            tail.file.sync_data()?;
        }
        if tail.end >= self.segment_bytes {
            self.roll_segment(tail)?;
        }
        if std::mem::take(&mut tail.has_purged_entries) {
            self.remove_purged(tail.number);
        }
        Ok(())
    }

    /// Seals the active segment and creates the next one.
    fn roll_segment(&self, tail: &mut ActiveSegment) -> io::Result<()> {
        tail.file.set_len(tail.end)?;
        tail.file_len = tail.end;
        tail.file.sync_all()?;
        failpoint::hit(Failpoint::LogSealed);
        let number = tail.number + 1;
        let path = path_of(&self.root, number);
        let salt = rand::random();
        let bytes = tail.hard_state.segment_prefix(number, salt);
        let create_result = atomic_file::write_tmp(&path, &bytes)
            .and_then(|tmp| atomic_file::rename_with_failpoint(Failpoint::LogRenamed, &tmp, &path));
        match create_result {
            // Keep appending to the current segment: a full disk only matters when an entry does
            // not fit. That is not allowed once the next segment has its final name. The current
            // segment then counts as sealed, and a torn write in it would be taken for corruption.
            Err(error) if atomic_file::is_full(&error) && !path.try_exists()? => {
                tracing::warn!(path = %path.display(), %error, "cannot create the next log segment: the disk is full");
                return Ok(());
            }
            outcome => outcome?,
        }
        let file = Arc::new(OpenOptions::new().read(true).write(true).open(&path)?);
        let mut index = self.index();
        index.sealed_bytes.insert(tail.number, tail.end);
        index.files.insert(number, file.clone());
        tail.number = number;
        tail.salt = salt;
        tail.file = file;
        tail.end = bytes.len() as u64;
        tail.file_len = bytes.len() as u64;
        Ok(())
    }

    /// Deletes the segments whose entries are all purged. A failure only costs space and is retried
    /// after the next purge.
    fn remove_purged(&self, active_segment: u64) {
        loop {
            let oldest = {
                let index = self.index();
                let first_needed_segment = index
                    .entries
                    .first_key_value()
                    .map_or(active_segment, |(_, location)| location.segment);
                index
                    .files
                    .keys()
                    .next()
                    .copied()
                    .filter(|oldest| *oldest < first_needed_segment.min(active_segment))
            };
            let Some(oldest) = oldest else { return };
            let path = path_of(&self.root, oldest);
            // Delete in order, so that a crash leaves no gap. The file is already gone if the
            // previous directory sync failed.
            let removed = atomic_file::remove_file(&path).and_then(|()| {
                failpoint::hit(Failpoint::LogRemoved);
                atomic_file::sync_dir(&self.root)
            });
            if let Err(error) = removed {
                tracing::warn!(path = %path.display(), %error, "cannot delete a purged log segment");
                return;
            }
            let mut index = self.index();
            index.files.remove(&oldest);
            index.sealed_bytes.remove(&oldest);
            drop(index);
            failpoint::hit(Failpoint::LogShortened);
        }
    }

    /// Bytes on disk.
    pub(crate) fn size_bytes(&self) -> u64 {
        let filled = self.tail().file_len;
        self.index().sealed_bytes.values().sum::<u64>() + filled
    }

    /// The directory, for messages.
    pub(crate) fn path(&self) -> &Path {
        &self.root
    }
}

impl ActiveSegment {
    /// Buffers a record for the next flush.
    fn buffer(&mut self, kind: RecordKind, index: u64, value: &[u8]) {
        push(&mut self.unwritten, self.salt, kind, index, value);
    }

    /// Writes the buffered records.
    fn write(&mut self, segment_bytes: u64) -> io::Result<()> {
        if self.has_torn_tail {
            // Truncate the torn tail durably first; otherwise a later start could read it as a
            // continuation of the new records.
            self.file.set_len(self.end)?;
            self.file.sync_all()?;
            self.file_len = self.end;
            self.has_torn_tail = false;
        }
        self.file.write_all_at(&self.unwritten, self.end)?;
        self.end += self.unwritten.len() as u64;
        self.unwritten.clear();
        // Do not keep a large entry in memory twice.
        self.unwritten.shrink_to(FILL_BYTES);
        if self.end > self.file_len {
            self.file_len = self.end;
            let remaining_bytes =
                usize::try_from(segment_bytes.saturating_sub(self.end)).unwrap_or(FILL_BYTES);
            let zeros = vec![0; FILL_BYTES.min(remaining_bytes)];
            match self.file.write_all_at(&zeros, self.end) {
                Ok(()) => self.file_len += zeros.len() as u64,
                // The records have been written, and the zeros are only an optimization.
                Err(error) if atomic_file::is_full(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl HardState {
    /// Encodes the header of segment `number`, followed by the hard state.
    fn segment_prefix(&self, number: u64, salt: u32) -> Vec<u8> {
        let mut bytes = segment_header(number, salt).to_vec();
        let records = [
            self.vote
                .map(|vote| (RecordKind::Vote, 0, codec::encode(&vote))),
            self.committed
                .map(|id| (RecordKind::Committed, 0, codec::encode(&id))),
            self.purged
                .map(|id| (RecordKind::Purged, id.index, codec::encode(&id))),
        ];
        for (kind, index, value) in records.into_iter().flatten() {
            push(&mut bytes, salt, kind, index, &value);
        }
        bytes
    }

    /// Applies a record of the segment at `path`, unless it is an entry or a truncation.
    fn replay(&mut self, path: &Path, record: &Record<'_>) -> Result<(), StoreError> {
        let value = record.value;
        match record.kind {
            RecordKind::Entry | RecordKind::Truncated => {}
            RecordKind::Vote => self.vote = Some(decode(path, "the vote", value)?),
            RecordKind::Committed => {
                self.committed = Some(decode(path, "the committed log id", value)?);
            }
            RecordKind::Purged => {
                let what = "the purged log id";
                let purged: LogId = decode(path, what, value)?;
                if purged.index != record.index {
                    let reason = "it does not match the index of its record";
                    return Err(corrupt(path, what, &reason));
                }
                self.purged = Some(purged);
            }
        }
        Ok(())
    }
}

fn read_entry(
    root: &Path,
    index: u64,
    location: RecordLocation,
    file: &File,
) -> Result<Entry, StoreError> {
    let path = path_of(root, location.segment);
    let mut bytes = vec![0; RECORD_HEADER_BYTES + location.length as usize];
    file.read_exact_at(&mut bytes, location.offset - RECORD_HEADER_BYTES as u64)
        .map_err(StoreError::io(&path))?;
    let (stored_header, value) = bytes.split_at(RECORD_HEADER_BYTES);
    if head(
        location.salt,
        RecordKind::Entry,
        index,
        location.length,
        value,
    ) != stored_header
    {
        return Err(corrupt(
            &path,
            &format!("entry {index}"),
            &"its checksum does not match",
        ));
    }
    decode(&path, &format!("entry {index}"), value)
}

/// Returns the log id in an entry record of the segment at `path`.
fn entry_id(path: &Path, record: &Record<'_>) -> Result<LogId, StoreError> {
    let what = format!("entry {}", record.index);
    let id: LogId =
        codec::decode_prefix(record.value).map_err(|e| decode_error(path, &what, &e))?;
    if id.index != record.index {
        return Err(corrupt(
            path,
            &what,
            &format!("it holds entry {}", id.index),
        ));
    }
    Ok(id)
}

/// Replays the segments in order.
struct Replay<'a> {
    root: &'a Path,
    index: WalIndex,
    ids: BTreeMap<u64, LogId>,
    hard_state: HardState,
}

impl<'a> Replay<'a> {
    fn new(root: &'a Path) -> Self {
        Self {
            root,
            index: WalIndex::default(),
            ids: BTreeMap::new(),
            hard_state: HardState::default(),
        }
    }

    /// Replays one segment. Returns its bytes, the end of the last record and its salt. After an
    /// error, the records before the corruption remain in the index.
    fn replay_records(
        &mut self,
        number: u64,
        is_last: bool,
    ) -> Result<(Vec<u8>, usize, u32), StoreError> {
        let path = path_of(self.root, number);
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(&path)
            .map_err(StoreError::io(&path))?;
        let mut bytes = Vec::new();
        // After a read error, the bytes before it are still usable.
        let read = file.read_to_end(&mut bytes).map_err(StoreError::io(&path));
        self.index.files.insert(number, Arc::new(file));
        let Some(mut records) = Records::new(&bytes, number) else {
            read?;
            return Err(match other_version(&bytes) {
                Some(version) => StoreError::Version {
                    path,
                    reason: format!("its format is {version}"),
                },
                None => corrupt(&path, "its header", &"it does not belong to this segment"),
            });
        };
        let salt = records.salt;
        for record in &mut records {
            if record.index > INDEX_MAX {
                let what = format!("index {}", record.index);
                return Err(corrupt(&path, &what, &"it is out of range"));
            }
            self.hard_state.replay(&path, &record)?;
            match record.kind {
                RecordKind::Entry => {
                    let id = entry_id(&path, &record)?;
                    let length = u32::try_from(record.value.len()).expect("was read from a u32");
                    let location = RecordLocation {
                        segment: number,
                        offset: record.offset as u64,
                        length,
                        salt,
                    };
                    self.index.entries.insert(record.index, location);
                    self.ids.insert(record.index, id);
                }
                RecordKind::Truncated => {
                    self.index.entries.split_off(&record.index);
                    self.ids.split_off(&record.index);
                }
                RecordKind::Vote | RecordKind::Committed => {}
                RecordKind::Purged => {
                    let first_kept = record.index.saturating_add(1);
                    self.index.entries = self.index.entries.split_off(&first_kept);
                    self.ids = self.ids.split_off(&first_kept);
                }
            }
        }
        let end = records.end;
        read?;
        if !is_last && end != bytes.len() {
            return Err(corrupt(
                &path,
                &format!("byte {end}"),
                &"the record there is invalid",
            ));
        }
        Ok((bytes, end, salt))
    }

    /// Replays one segment and returns it as the tail of the log.
    fn replay_segment(&mut self, number: u64, is_last: bool) -> Result<ActiveSegment, StoreError> {
        let (bytes, end, salt) = self.replay_records(number, is_last)?;
        let path = path_of(self.root, number);
        let file = self.index.files[&number].clone();
        let length = bytes.len() as u64;
        let torn = bytes[end..].iter().any(|byte| *byte != 0);
        if torn {
            tracing::info!(path = %path.display(), byte = end, "the last write to the log was torn");
        }
        if is_last {
            // A killed process may have written these records without syncing them, or its sync may
            // have failed. After a failed sync the kernel marks the pages clean, so another sync
            // alone would do nothing. Write the records again before treating them as flushed.
            file.write_all_at(&bytes[..end], 0)
                .and_then(|()| file.sync_data())
                .map_err(StoreError::io(&path))?;
        } else {
            self.index.sealed_bytes.insert(number, length);
        }
        Ok(ActiveSegment {
            number,
            salt,
            file,
            end: end as u64,
            file_len: length,
            has_torn_tail: torn,
            unwritten: Vec::new(),
            has_entries: false,
            hard_state: self.hard_state,
            // A crash may have happened between a purge and the removal of files.
            has_purged_entries: true,
        })
    }

    fn contents(&self) -> WalContents {
        let entries = self.index.entries.iter();
        WalContents {
            hard_state: self.hard_state,
            entries: entries
                .map(|(index, location)| (self.ids[index], location.length))
                .collect(),
        }
    }
}

/// Decodes the value of the record that `what` describes.
fn decode<T: serde::de::DeserializeOwned>(
    path: &Path,
    what: &str,
    value: &[u8],
) -> Result<T, StoreError> {
    codec::decode(value).map_err(|error| decode_error(path, what, &error))
}

fn corrupt(path: &Path, record: &str, reason: &dyn ToString) -> StoreError {
    StoreError::Corrupt {
        path: path.to_owned(),
        record: record.to_owned(),
        reason: reason.to_string(),
    }
}

/// Classifies a decoding error for a record whose outer checksum is valid.
fn decode_error(path: &Path, record: &str, error: &CodecError) -> StoreError {
    match error {
        CodecError::Format(_) | CodecError::Parse(_) => StoreError::Version {
            path: path.to_owned(),
            reason: format!("{record}: {error}"),
        },
        CodecError::Short | CodecError::Checksum => corrupt(path, record, error),
    }
}

fn path_of(root: &Path, number: u64) -> PathBuf {
    root.join(format!("{PREFIX}{number:010}"))
}

/// Renames the segments of a partly unreadable log to `*.damaged`, so that they are kept for
/// inspection.
pub(crate) fn quarantine(root: &Path) -> Result<(), StoreError> {
    for number in segment_numbers(root)? {
        let path = path_of(root, number);
        atomic_file::rename(&path, &path.with_extension("damaged"))
            .map_err(StoreError::io(&path))?;
    }
    Ok(())
}

/// Deletes a log that a snapshot fully covers.
pub(crate) fn remove(root: &Path) -> Result<(), StoreError> {
    if !root.try_exists().map_err(StoreError::io(root))? {
        return Ok(());
    }
    // Keep the directory, which may be a mount point.
    let paths = segment_numbers(root)?
        .into_iter()
        .map(|number| path_of(root, number));
    for path in paths.chain([root.join(watermark::NAME)]) {
        atomic_file::remove_file(&path).map_err(StoreError::io(&path))?;
    }
    atomic_file::sync_dir(root).map_err(StoreError::io(root))
}

/// Returns the sorted segment numbers in `root`, and deletes temporary files left by a crash.
fn segment_numbers(root: &Path) -> Result<Vec<u64>, StoreError> {
    let mut segment_numbers = Vec::new();
    for entry in fs::read_dir(root).map_err(StoreError::io(root))? {
        let entry = entry.map_err(StoreError::io(root))?;
        let name = entry.file_name().to_string_lossy().into_owned();

        let Some(number) = name.strip_prefix(PREFIX) else {
            continue;
        };
        if number.ends_with(".tmp") {
            fs::remove_file(entry.path()).map_err(StoreError::io(entry.path()))?;
        } else if let Ok(number) = number.parse() {
            segment_numbers.push(number);
        }
    }
    segment_numbers.sort_unstable();
    Ok(segment_numbers)
}

#[cfg(test)]
mod tests;
