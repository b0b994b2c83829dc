//! The records of the log on disk: files that are only appended to.
//!
//! ```text
//! journal-0000000007   sealed: ends with its last record                 removed once all of its entries are purged
//! journal-0000000008   sealed                                            oldest first, each synced before the next
//! journal-0000000009   head, vote, committed, purged │ records │ zeros   appended to
//! ```
//!
//! A flush appends everything that was added since the last one, and ends with fdatasync. The file is filled with zeros
//! ahead of the records, so that most flushes change neither its size nor its extents. They only write the blocks of
//! the records, and cause no commit of the file system's journal. When a file has reached [`FILE_BYTES`], it is cut off
//! after its last record and synced. Then the next file is created atomically. It begins with the last record of every
//! other kind, so that older files are only needed for their entries.
//!
//! In a sealed file, a wrong checksum means damage, and the log is refused. In the last file, it ends the log: a crash
//! may have cut the last write short, or only later parts of that write may have reached the disk. So the rest is cut
//! off before the first write. Whether it was acknowledged is known to [`super::mark`], which is always asked before
//! anything is cut off.
//!
//! The thread in [`super::writer`] makes all changes. Any thread may read.

mod record;
mod salvage;

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    io::{self, Read as _},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use dfs_common::{
    crash::{self, Point},
    durable,
};
use parking_lot::{Mutex, MutexGuard};
use record::{HEAD_BYTES, Kind, Records, file_head, head, other_version, push};

use super::{
    StoreError,
    codec::{self, CodecError},
    mark,
};
use crate::raft::types::{Entry, LogId, Vote};

/// Size at which the next file is started. Limits how much a purged log still holds, and how much is read at once at
/// the start.
pub(crate) const FILE_BYTES: u64 = 16 << 20;
/// Number of zeros that are written at a time. This makes about one in a few thousand flushes slow.
const FILL_BYTES: usize = 512 << 10;

const PREFIX: &str = "journal-";

pub(crate) use salvage::Salvage;

pub(crate) struct Journal {
    root: PathBuf,
    file_bytes: u64,
    index: Mutex<Index>,
    tail: Mutex<Tail>,
}

/// The location of everything. Never locked during a write.
#[derive(Default)]
struct Index {
    entries: BTreeMap<u64, Extent>,
    /// The files by their number; the last one is appended to.
    files: BTreeMap<u64, Arc<File>>,
    /// Sizes of the sealed files in bytes.
    sealed_bytes: BTreeMap<u64, u64>,
}

/// The location of an entry's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Extent {
    file: u64,
    at: u64,
    length: u32,
}

/// The end of the journal, used by the writer.
struct Tail {
    number: u64,
    file: Arc<File>,
    /// End of the last record in the file.
    end: u64,
    /// Length of the file. From `end` on, it has zeros, unless it is `torn`.
    filled: u64,
    /// Whether a crash has left something after `end`.
    torn: bool,
    /// What the next flush writes.
    unwritten: Vec<u8>,
    /// Whether `unwritten` contains entries.
    has_entries: bool,
    singles: Singles,
    /// Whether entries were purged since files were last removed.
    purged: bool,
}

/// The last record of each kind except entries, encoded.
#[derive(Clone, Default, Debug, PartialEq, Eq)]
struct Singles {
    vote: Option<Vec<u8>>,
    committed: Option<Vec<u8>>,
    purged: Option<(u64, Vec<u8>)>,
}

/// The contents of the journal, except the payload of the entries.
#[derive(Default)]
pub(crate) struct Contents {
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    pub(crate) purged: Option<LogId>,
    /// Position and encoded size in bytes of each entry, in order.
    pub(crate) entries: Vec<(LogId, u32)>,
}

impl Journal {
    /// Opens the files in `root`, and reads and checks everything. A file that reaches `file_bytes` is followed by the
    /// next one.
    pub(crate) fn open(root: &Path, file_bytes: u64) -> Result<(Self, Contents), StoreError> {
        let failed = |error: io::Error| match error {
            full if durable::is_full(&full) => StoreError::Full {
                path: root.to_owned(),
            },
            other => StoreError::io(root)(other),
        };
        durable::create_dir_all(root).map_err(failed)?;
        let mut numbers = numbers(root)?;
        if numbers.is_empty() {
            let path = path_of(root, 1);
            durable::write_file(&path, &file_head(1)).map_err(failed)?;
            numbers.push(1);
        }
        // A process that was killed may have renamed or removed a file without syncing the directory. From here on, the
        // names must be durable.
        durable::sync_dir(root).map_err(failed)?;
        if let Some(gap) = numbers.windows(2).find(|pair| pair[0] + 1 != pair[1]) {
            let path = path_of(root, gap[0] + 1);
            let reason = "the file is missing".to_owned();
            return Err(StoreError::Open { path, reason });
        }
        let mut replay = Replay::of(root);
        let mut tail = None;
        for (at, number) in numbers.iter().enumerate() {
            tail = Some(replay.file(*number, at + 1 == numbers.len())?);
        }
        let tail = tail.expect("there is a file");
        let contents = replay.contents()?;
        let index = Mutex::new(replay.index);
        Ok((
            Self {
                root: root.to_owned(),
                file_bytes,
                index,
                tail: Mutex::new(tail),
            },
            contents,
        ))
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        self.index.lock()
    }

    fn tail(&self) -> MutexGuard<'_, Tail> {
        self.tail.lock()
    }

    /// Returns flushed entries with an index in `from..to`. Missing ones are left out.
    pub(crate) fn read(&self, from: u64, to: u64) -> Result<Vec<Entry>, StoreError> {
        let extents: Vec<(u64, Extent, Arc<File>)> = {
            let index = self.index();
            let file = |number| {
                index
                    .files
                    .get(&number)
                    .expect("a file with entries is open")
                    .clone()
            };
            index
                .entries
                .range(from..to)
                .map(|(entry, extent)| (*entry, *extent, file(extent.file)))
                .collect()
        };
        extents
            .into_iter()
            .map(|(index, extent, file)| read_entry(&self.root, index, extent, &file))
            .collect()
    }

    /// Adds encoded entries. Like every change, this is durable after [`Journal::flush`].
    pub(crate) fn put_entries(&self, records: &[(u64, Vec<u8>)]) -> io::Result<()> {
        let tail = &mut *self.tail();
        let index = &mut *self.index();
        for (entry, value) in records {
            let length = u32::try_from(value.len()).map_err(io::Error::other)?;
            let at = tail.end + (tail.unwritten.len() + HEAD_BYTES) as u64;
            push(&mut tail.unwritten, tail.number, Kind::Entry, *entry, value);
            index.entries.insert(
                *entry,
                Extent {
                    file: tail.number,
                    at,
                    length,
                },
            );
        }
        tail.has_entries |= !records.is_empty();
        Ok(())
    }

    /// Discards the entries from `since` on.
    pub(crate) fn truncate(&self, since: u64) {
        let tail = &mut *self.tail();
        push(
            &mut tail.unwritten,
            tail.number,
            Kind::Truncated,
            since,
            &[],
        );
        self.index().entries.split_off(&since);
    }

    /// Discards the entries up to `upto`, which are no longer needed. `record` is the encoded position.
    pub(crate) fn purge(&self, upto: u64, record: Vec<u8>) {
        let tail = &mut *self.tail();
        push(
            &mut tail.unwritten,
            tail.number,
            Kind::Purged,
            upto,
            &record,
        );
        tail.singles.purged = Some((upto, record));
        tail.purged = true;
        let index = &mut *self.index();
        index.entries = index.entries.split_off(&(upto.saturating_add(1)));
    }

    /// Sets the vote.
    pub(crate) fn put_vote(&self, record: Vec<u8>) {
        let tail = &mut *self.tail();
        push(&mut tail.unwritten, tail.number, Kind::Vote, 0, &record);
        tail.singles.vote = Some(record);
    }

    /// Sets the committed position.
    pub(crate) fn put_committed(&self, record: Vec<u8>) {
        let tail = &mut *self.tail();
        push(
            &mut tail.unwritten,
            tail.number,
            Kind::Committed,
            0,
            &record,
        );
        tail.singles.committed = Some(record);
    }

    /// Makes all changes so far durable.
    pub(crate) fn flush(&self) -> io::Result<()> {
        let tail = &mut *self.tail();
        if !tail.unwritten.is_empty() {
            tail.write(self.file_bytes)?;
            if std::mem::take(&mut tail.has_entries) {
                crash::point(Point::LogWritten);
            }
            tail.file.sync_data()?;
        }
        if tail.end >= self.file_bytes {
            self.begin_file(tail)?;
        }
        if std::mem::take(&mut tail.purged) {
            self.remove_purged(tail.number);
        }
        Ok(())
    }

    /// Seals the last file and begins the next one.
    fn begin_file(&self, tail: &mut Tail) -> io::Result<()> {
        tail.file.set_len(tail.end)?;
        tail.filled = tail.end;
        tail.file.sync_all()?;
        crash::point(Point::LogSealed);
        let number = tail.number + 1;
        let path = path_of(&self.root, number);
        let bytes = tail.singles.first_bytes(number);
        let named = durable::write_tmp(&path, &bytes)
            .and_then(|tmp| durable::rename_past(Point::LogNamed, &tmp, &path));
        match named {
            // The current file may grow longer. The lack of space matters only when there is no room for an entry. But
            // once the next file has its name, nothing may be written to the current one any more.
            Err(error) if durable::is_full(&error) && !path.try_exists()? => {
                tracing::warn!(path = %path.display(), %error, "no room for the next part of the log");
                return Ok(());
            }
            outcome => outcome?,
        }
        let file = Arc::new(OpenOptions::new().read(true).write(true).open(&path)?);
        let mut index = self.index();
        index.sealed_bytes.insert(tail.number, tail.end);
        index.files.insert(number, file.clone());
        tail.number = number;
        tail.file = file;
        tail.end = bytes.len() as u64;
        tail.filled = bytes.len() as u64;
        Ok(())
    }

    /// Removes the files whose entries are all purged. A failure only costs space, and is retried after the next purge.
    fn remove_purged(&self, last: u64) {
        loop {
            let oldest = {
                let index = self.index();
                let needed = index
                    .entries
                    .first_key_value()
                    .map_or(last, |(_, extent)| extent.file);
                index
                    .files
                    .keys()
                    .next()
                    .copied()
                    .filter(|oldest| *oldest < needed.min(last))
            };
            let Some(oldest) = oldest else { return };
            let path = path_of(&self.root, oldest);
            // One after the other, so that a crash leaves no gap. The file is gone already if the directory could not be
            // synced the last time.
            let removed = durable::remove_file(&path).and_then(|()| {
                crash::point(Point::LogRemoved);
                durable::sync_dir(&self.root)
            });
            if let Err(error) = removed {
                tracing::warn!(path = %path.display(), %error, "a purged part of the log cannot be removed now");
                return;
            }
            let mut index = self.index();
            index.files.remove(&oldest);
            index.sealed_bytes.remove(&oldest);
            drop(index);
            crash::point(Point::LogShortened);
        }
    }

    /// Bytes on disk.
    pub(crate) fn size_bytes(&self) -> u64 {
        let filled = self.tail().filled;
        self.index().sealed_bytes.values().sum::<u64>() + filled
    }

    /// The directory, for messages.
    pub(crate) fn path(&self) -> &Path {
        &self.root
    }
}

impl Tail {
    /// Writes everything that was added after the last record.
    fn write(&mut self, file_bytes: u64) -> io::Result<()> {
        if self.torn {
            // Cut off the remains durably before writing anything: otherwise, a later start could read them as a
            // continuation of the new records.
            self.file.set_len(self.end)?;
            self.file.sync_all()?;
            self.filled = self.end;
            self.torn = false;
        }
        self.file.write_all_at(&self.unwritten, self.end)?;
        self.end += self.unwritten.len() as u64;
        self.unwritten.clear();
        // Do not keep a large entry in memory twice.
        self.unwritten.shrink_to(FILL_BYTES);
        if self.end > self.filled {
            self.filled = self.end;
            let room = usize::try_from(file_bytes.saturating_sub(self.end)).unwrap_or(FILL_BYTES);
            let zeros = vec![0; FILL_BYTES.min(room)];
            match self.file.write_all_at(&zeros, self.end) {
                Ok(()) => self.filled += zeros.len() as u64,
                // There was enough room for the records.
                Err(error) if durable::is_full(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Singles {
    /// The first bytes of the file `number`, with these records.
    fn first_bytes(&self, number: u64) -> Vec<u8> {
        let mut bytes = file_head(number).to_vec();
        let mut put = |kind, index, record: Option<&Vec<u8>>| {
            record
                .into_iter()
                .for_each(|record| push(&mut bytes, number, kind, index, record));
        };
        put(Kind::Vote, 0, self.vote.as_ref());
        put(Kind::Committed, 0, self.committed.as_ref());
        put(
            Kind::Purged,
            self.purged.as_ref().map_or(0, |(upto, _)| *upto),
            self.purged.as_ref().map(|(_, r)| r),
        );
        bytes
    }
}

fn read_entry(root: &Path, index: u64, extent: Extent, file: &File) -> Result<Entry, StoreError> {
    let path = path_of(root, extent.file);
    let mut bytes = vec![0; HEAD_BYTES + extent.length as usize];
    file.read_exact_at(&mut bytes, extent.at - HEAD_BYTES as u64)
        .map_err(StoreError::io(&path))?;
    let (found, value) = bytes.split_at(HEAD_BYTES);
    if head(extent.file, Kind::Entry, index, extent.length, value) != found {
        return Err(corrupt(
            &path,
            &format!("entry {index}"),
            &"its checksum does not match",
        ));
    }
    codec::decode(value).map_err(|e| unreadable(&path, &format!("entry {index}"), &e))
}

/// Reads the files one after the other.
struct Replay<'a> {
    root: &'a Path,
    index: Index,
    ids: BTreeMap<u64, LogId>,
    singles: Singles,
}

impl<'a> Replay<'a> {
    fn of(root: &'a Path) -> Self {
        Self {
            root,
            index: Index::default(),
            ids: BTreeMap::new(),
            singles: Singles::default(),
        }
    }

    /// Reads the records of a file. Returns its bytes and the end of the last record. After an error, the records before
    /// the damage count.
    fn records(&mut self, number: u64, is_last: bool) -> Result<(Vec<u8>, usize), StoreError> {
        let path = path_of(self.root, number);
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(&path)
            .map_err(StoreError::io(&path))?;
        let mut bytes = Vec::new();
        // If a part of it cannot be read, the bytes before are there.
        let read = file.read_to_end(&mut bytes).map_err(StoreError::io(&path));
        self.index.files.insert(number, Arc::new(file));
        let Some(mut records) = Records::of(&bytes, number) else {
            read?;
            return Err(match other_version(&bytes) {
                Some(version) => StoreError::Version {
                    path,
                    reason: format!("its format is {version}"),
                },
                None => corrupt(&path, "its first bytes", &"they are not those of this file"),
            });
        };
        for found in &mut records {
            match found.kind {
                Kind::Entry => {
                    let what = format!("entry {}", found.index);
                    let id: LogId = codec::decode_prefix(found.value)
                        .map_err(|e| unreadable(&path, &what, &e))?;
                    if id.index != found.index {
                        return Err(corrupt(
                            &path,
                            &what,
                            &format!("it holds entry {}", id.index),
                        ));
                    }
                    let length =
                        u32::try_from(found.value.len()).map_err(|e| corrupt(&path, &what, &e))?;
                    let extent = Extent {
                        file: number,
                        at: found.at as u64,
                        length,
                    };
                    self.index.entries.insert(found.index, extent);
                    self.ids.insert(found.index, id);
                }
                Kind::Truncated => {
                    self.index.entries.split_off(&found.index);
                    self.ids.split_off(&found.index);
                }
                Kind::Vote => self.singles.vote = Some(found.value.to_vec()),
                Kind::Committed => self.singles.committed = Some(found.value.to_vec()),
                Kind::Purged => {
                    self.singles.purged = Some((found.index, found.value.to_vec()));
                    let behind = found.index.saturating_add(1);
                    self.index.entries = self.index.entries.split_off(&behind);
                    self.ids = self.ids.split_off(&behind);
                }
            }
        }
        let end = records.end;
        read?;
        if !is_last && end != bytes.len() {
            return Err(corrupt(
                &path,
                &format!("byte {end}"),
                &"what stands there is no record",
            ));
        }
        Ok((bytes, end))
    }

    /// Reads a file. The end of the last one is where the journal continues.
    fn file(&mut self, number: u64, is_last: bool) -> Result<Tail, StoreError> {
        let (bytes, end) = self.records(number, is_last)?;
        let path = path_of(self.root, number);
        let file = self.index.files[&number].clone();
        let length = bytes.len() as u64;
        let torn = bytes[end..].iter().any(|byte| *byte != 0);
        if torn {
            tracing::info!(path = %path.display(), byte = end, "the last write to the log was cut short");
        }
        if is_last {
            // A process that was killed may have written this without syncing it, or the sync has failed. Then the data
            // is only in the kernel's cache, and the kernel takes it for written. So it is written again, because from
            // here on it counts as flushed.
            file.write_all_at(&bytes[..end], 0)
                .and_then(|()| file.sync_data())
                .map_err(StoreError::io(&path))?;
        } else {
            self.index.sealed_bytes.insert(number, length);
        }
        Ok(Tail {
            number,
            file,
            end: end as u64,
            filled: length,
            torn,
            unwritten: Vec::new(),
            has_entries: false,
            singles: self.singles.clone(),
            // A crash may have happened between a purge and the removal of files.
            purged: true,
        })
    }

    fn contents(&self) -> Result<Contents, StoreError> {
        let root = self.root;
        let singles = &self.singles;
        let purged = singles.purged.as_ref().map(|(_, record)| record);
        let sizes = self
            .index
            .entries
            .iter()
            .map(|(index, extent)| (self.ids[index], extent.length));
        Ok(Contents {
            vote: decoded(root, "the vote", singles.vote.as_ref())?,
            committed: decoded(root, "the committed position", singles.committed.as_ref())?,
            purged: decoded(root, "the purged position", purged)?,
            entries: sizes.collect(),
        })
    }
}

fn decoded<T: serde::de::DeserializeOwned>(
    root: &Path,
    what: &str,
    record: Option<&Vec<u8>>,
) -> Result<Option<T>, StoreError> {
    record
        .map(|bytes| codec::decode(bytes).map_err(|e| unreadable(root, what, &e)))
        .transpose()
}

fn corrupt(path: &Path, record: &str, reason: &dyn ToString) -> StoreError {
    StoreError::Corrupt {
        path: path.to_owned(),
        record: record.to_owned(),
        reason: reason.to_string(),
    }
}

/// The error for a record that arrived as it was written, because the checksum around it is right.
fn unreadable(path: &Path, record: &str, error: &CodecError) -> StoreError {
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

/// Renames the files of a log from which not everything could be read, so that they are kept for inspection.
pub(crate) fn set_aside(root: &Path) -> Result<(), StoreError> {
    for number in numbers(root)? {
        let path = path_of(root, number);
        durable::rename(&path, &path.with_extension("damaged")).map_err(StoreError::io(&path))?;
    }
    Ok(())
}

/// Removes a log that is not needed any more, because a snapshot has everything in it.
pub(crate) fn remove(root: &Path) -> Result<(), StoreError> {
    if !root.try_exists().map_err(StoreError::io(root))? {
        return Ok(());
    }
    // Not the directory, which may be a mount point.
    let paths = numbers(root)?
        .into_iter()
        .map(|number| path_of(root, number));
    for path in paths.chain([root.join(mark::NAME)]) {
        durable::remove_file(&path).map_err(StoreError::io(&path))?;
    }
    durable::sync_dir(root).map_err(StoreError::io(root))
}

/// Numbers of the files in `root`, sorted. Removes a file that was not complete at a crash.
fn numbers(root: &Path) -> Result<Vec<u64>, StoreError> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(root).map_err(StoreError::io(root))? {
        let entry = entry.map_err(StoreError::io(root))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name == "CURRENT" || name.starts_with("log-") {
            return Err(StoreError::Earlier { path: entry.path() });
        }
        let Some(number) = name.strip_prefix(PREFIX) else {
            continue;
        };
        if number.ends_with(".tmp") {
            fs::remove_file(entry.path()).map_err(StoreError::io(entry.path()))?;
        } else if let Ok(number) = number.parse() {
            numbers.push(number);
        }
    }
    numbers.sort_unstable();
    Ok(numbers)
}

#[cfg(test)]
mod tests;
