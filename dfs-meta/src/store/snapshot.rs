//! Snapshot files. They are written atomically, without stopping the state machine.
//!
//! ```text
//! "DFSSNAP1" │ header length (u32) │ header (postcard) │ state │ length so far (u64) │ CRC32C (u32)
//! ```
//!
//! Integers are little-endian. The trailer is the same in all versions, so corruption can be
//! distinguished from an unknown version. A file is written under a temporary name, fsynced and
//! renamed, and then its directory is fsynced. The whole file is verified before use. The newest
//! [`SNAPSHOTS_KEPT`] are retained: if the newest is corrupt, the previous one is used, provided
//! the log still reaches back to it.

use std::{
    cmp::Reverse,
    fs::{self, File},
    io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

use dfs_daemon::{
    atomic_file,
    backup::{ChecksumWriter, TRAILER_BYTES},
    failpoint::{self, Failpoint},
};
use dfs_fsm::{MetaState, SnapshotError, decode_exact};
use serde::{Deserialize, Serialize};

use super::StoreError;
use crate::raft::types::{LogId, SnapshotMeta};

const MAGIC: &[u8; 8] = b"DFSSNAP1";
/// Maximum header size in bytes.
const HEADER_BYTES_MAX: u32 = 1 << 20;
/// Number of snapshots that are kept.
const SNAPSHOTS_KEPT: usize = 2;
const BUFFER_BYTES: usize = 1 << 20;
/// Free space that a snapshot must leave for the log.
const LOG_RESERVE_BYTES: u64 = 1 << 20;

/// The header of a snapshot file.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub(crate) struct SnapshotHeader {
    /// Last log id and membership.
    pub(crate) meta: SnapshotMeta,
    /// Timestamp of the last batch, in nanoseconds since the Unix epoch.
    pub(crate) now_ns: i64,
}

/// An open snapshot file. It stays readable when a newer snapshot replaces it.
#[derive(Debug)]
pub(crate) struct SnapshotFile {
    /// The open file, or the open error, which every read then returns.
    file: io::Result<File>,
    path: PathBuf,
    length: u64,
    id: u64,
    /// Whether the file is removed when this is dropped. Not set once the snapshot is installed.
    temporary: bool,
    /// The decoded contents, between [`SnapshotFile::read`] and [`SnapshotFile::take`].
    contents: Option<Box<(SnapshotHeader, MetaState)>>,
}

impl SnapshotFile {
    fn open(path: PathBuf, temporary: bool) -> io::Result<Self> {
        let file = File::open(&path)?;
        let length = file.metadata()?.len();
        Ok(Self {
            file: Ok(file),
            path,
            length,
            id: 0,
            temporary,
            contents: None,
        })
    }

    fn file(&self) -> io::Result<&File> {
        self.file
            .as_ref()
            .map_err(|error| io::Error::new(error.kind(), error.to_string()))
    }

    fn load(&self) -> Result<(SnapshotHeader, MetaState), StoreError> {
        load(&self.path, self.file().map_err(StoreError::io(&self.path))?)
    }

    /// For a file from [`SnapshotDir::get`], a random id that changes whenever a snapshot is
    /// written. It distinguishes a rewritten snapshot from the corrupt one that it replaces.
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// File size in bytes.
    pub(crate) fn length(&self) -> u64 {
        self.length
    }

    /// Reads up to `max` bytes at `offset`; returns no bytes at the end of the file.
    pub(crate) fn read_at(&self, offset: u64, max: usize) -> io::Result<Vec<u8>> {
        let file = self.file()?;
        let remaining_bytes =
            usize::try_from(self.length.saturating_sub(offset)).unwrap_or(usize::MAX);
        let mut bytes = vec![0; remaining_bytes.min(max)];
        file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    /// Verifies the whole file and returns its header.
    pub(crate) fn read_header(&self) -> Result<SnapshotHeader, StoreError> {
        open_checked(&self.path, self.file().map_err(StoreError::io(&self.path))?)
            .map(|(head, _)| head)
    }

    /// Verifies and decodes the whole file, so that [`SnapshotFile::take`] cannot fail.
    pub(crate) fn read(&mut self) -> Result<&SnapshotHeader, StoreError> {
        let contents = Box::new(self.load()?);
        Ok(&self.contents.insert(contents).0)
    }

    /// Returns the contents, verifying and decoding the file if necessary.
    pub(crate) fn take(&mut self) -> Result<(SnapshotHeader, MetaState), StoreError> {
        self.contents
            .take()
            .map_or_else(|| self.load(), |contents| Ok(*contents))
    }
}

impl Drop for SnapshotFile {
    fn drop(&mut self) {
        if self.temporary {
            // Remaining files are removed at the next start.
            drop(fs::remove_file(&self.path));
        }
    }
}

/// The directory of the snapshots.
#[derive(Debug)]
pub(crate) struct SnapshotDir {
    path: PathBuf,
    next_tmp_number: AtomicU64,
    /// See [`SnapshotFile::id`].
    newest_id: AtomicU64,
    /// Whether the newest snapshot is unreadable, so that older ones must be retained.
    is_newest_unreadable: AtomicBool,
}

impl SnapshotDir {
    /// Opens the directory, or creates it, and removes incomplete files that a crash has left.
    pub(crate) fn open(path: &Path) -> Result<Self, StoreError> {
        let mut next_tmp_number = 0_u64;
        let mut prepare = || {
            atomic_file::create_dir_all(path)?;
            for entry in fs::read_dir(path)? {
                let entry = entry?.path();
                if entry
                    .extension()
                    .is_some_and(|extension| extension == "tmp")
                    && !remove(&entry)
                {
                    // Do not reuse the name of a file that cannot be deleted.
                    let name = entry
                        .file_stem()
                        .and_then(|name| name.to_str()?.strip_prefix("snapshot-"));
                    let number = name.and_then(|name| name.parse::<u64>().ok());
                    next_tmp_number =
                        next_tmp_number.max(number.map_or(0, |number| number.saturating_add(1)));
                }
            }
            // A killed process may have renamed a file without syncing the directory. The log is
            // purged based on these names, so they must be durable.
            atomic_file::sync_dir(path)
        };
        prepare().map_err(StoreError::io(path))?;
        Ok(Self {
            path: path.to_owned(),
            next_tmp_number: AtomicU64::new(next_tmp_number),
            newest_id: AtomicU64::new(rand::random()),
            is_newest_unreadable: AtomicBool::new(false),
        })
    }

    /// Whether there is any snapshot, damaged ones included.
    pub(crate) fn is_empty(&self) -> Result<bool, StoreError> {
        Ok(self.list()?.is_empty())
    }

    /// Loads the newest valid snapshot. Corrupt files are logged and quarantined. Files that fail
    /// with an I/O error are skipped but left in place, because the error may be transient.
    pub(crate) fn load_newest(&self) -> Result<Option<(SnapshotHeader, MetaState)>, StoreError> {
        for path in self.list()? {
            let file = SnapshotFile::open(path.clone(), false).map_err(StoreError::io(&path));
            match file.and_then(|mut file| file.take()) {
                Ok(found) => return Ok(Some(found)),
                Err(error @ StoreError::Io { .. }) => {
                    tracing::error!(%error, "trying the previous snapshot");
                    self.mark_newest_unreadable();
                }
                Err(error @ StoreError::Snapshot { .. }) => {
                    tracing::warn!(%error, "trying the previous snapshot; the damaged one is kept as .damaged");
                    let quarantine_path = path.with_extension("damaged");
                    atomic_file::rename(&path, &quarantine_path).map_err(StoreError::io(&path))?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Quarantines the snapshots that cover the entry `index`, so that they are never loaded again.
    pub(crate) fn quarantine_from(&self, index: u64) -> Result<(), StoreError> {
        for path in self.list()? {
            let last = path.file_name().and_then(|name| parse_name(name.to_str()?));
            if last.is_some_and(|(last, _)| last >= index) {
                atomic_file::rename(&path, &path.with_extension("damaged"))
                    .map_err(StoreError::io(&path))?;
            }
        }
        Ok(())
    }

    /// Records that the newest snapshot is unreadable.
    pub(crate) fn mark_newest_unreadable(&self) {
        self.is_newest_unreadable.store(true, Ordering::Release);
    }

    /// Free bytes in the file system.
    pub(crate) fn free_bytes(&self) -> io::Result<u64> {
        atomic_file::free_bytes(&self.path)
    }

    /// Size of the newest snapshot that `stat` succeeds on; 0 if there is none.
    pub(crate) fn newest_bytes(&self) -> Result<u64, StoreError> {
        Ok(self
            .list()?
            .iter()
            .find_map(|path| fs::metadata(path).ok())
            .map_or(0, |found| found.len()))
    }

    /// Opens the snapshot that `meta` describes. An open error is deferred to the first read, so
    /// callers handle both failures alike.
    pub(crate) fn get(&self, meta: &SnapshotMeta) -> SnapshotFile {
        let path = self.path_of(meta.last_log_id);
        let mut file =
            SnapshotFile::open(path.clone(), false).unwrap_or_else(|error| SnapshotFile {
                file: Err(error),
                path,
                length: 0,
                id: 0,
                temporary: false,
                contents: None,
            });
        file.id = self.newest_id.load(Ordering::Acquire);
        file
    }

    /// Writes a snapshot durably, deleting older ones first if space is short. Returns `None` if
    /// there is still too little space: the rest is reserved for the log.
    pub(crate) fn write(
        &self,
        header: &SnapshotHeader,
        state: &MetaState,
    ) -> Result<Option<SnapshotFile>, StoreError> {
        if !self.reclaim_space()? {
            return Ok(None);
        }
        self.write_with(&header.meta, |tmp| write(tmp, header, state))
    }

    /// Calls `write` to fill a temporary file, and commits that file as a snapshot. Returns `None`
    /// if the disk is full.
    fn write_with(
        &self,
        meta: &SnapshotMeta,
        write: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<Option<SnapshotFile>, StoreError> {
        let tmp = self.temporary_path();
        let written = write(&tmp);
        let is_full = written.as_ref().is_err_and(atomic_file::is_full);
        let result = written.map_err(StoreError::io(&tmp)).and_then(|()| {
            failpoint::hit(Failpoint::SnapshotWritten);
            self.commit(&tmp, meta)
        });
        if result.is_err() {
            drop(fs::remove_file(&tmp));
        }
        if is_full {
            // Free space for the next attempt.
            self.remove_older()?;
            return Ok(None);
        }
        result.map(Some)
    }

    /// Returns whether there is space for another snapshot, deleting older ones if necessary.
    fn reclaim_space(&self) -> Result<bool, StoreError> {
        Ok(self.has_space()? || self.remove_older()? && self.has_space()?)
    }

    /// Deletes all snapshots except the newest, unless that one is unreadable. Returns whether any
    /// was deleted.
    fn remove_older(&self) -> Result<bool, StoreError> {
        if self.is_newest_unreadable.load(Ordering::Acquire) {
            return Ok(false);
        }
        let mut removed = false;
        for old in self.list()?.into_iter().skip(1) {
            tracing::warn!(path = %old.display(), "the disk is full: deleting an older snapshot");
            removed |= remove(&old);
        }
        Ok(removed)
    }

    /// Whether there is space for a snapshot a quarter larger than the last one. Quotas may not be
    /// visible here.
    fn has_space(&self) -> Result<bool, StoreError> {
        // The newest snapshot may be unreadable; that was already logged when loading it.
        let newest_size = self.newest_bytes()?;
        let free = self.free_bytes().map_err(StoreError::io(&self.path))?;
        Ok(free >= newest_size + newest_size / 4 + LOG_RESERVE_BYTES)
    }

    /// Creates a temporary file for an incoming snapshot, deleting older snapshots if space is
    /// short.
    pub(crate) fn receive(&self) -> Result<IncomingSnapshot, StoreError> {
        // The size is not known yet, so try even if space seems short.
        self.reclaim_space()?;
        let path = self.temporary_path();
        let file = File::create(&path).map_err(StoreError::io(&path))?;
        Ok(IncomingSnapshot {
            file,
            path: Some(path),
            length: 0,
        })
    }

    /// Appends bytes to an incoming snapshot, deleting older snapshots if the disk is full.
    pub(crate) fn append(&self, incoming: &mut IncomingSnapshot, bytes: &[u8]) -> io::Result<()> {
        match incoming.push(bytes) {
            Err(error) if atomic_file::is_full(&error) && self.remove_older()? => {
                incoming.push(bytes)
            }
            pushed => pushed,
        }
    }

    /// Adds a received snapshot to the directory, unless it is there already.
    pub(crate) fn adopt(
        &self,
        mut received: SnapshotFile,
        meta: &SnapshotMeta,
    ) -> Result<SnapshotFile, StoreError> {
        let contents = received.contents.take();
        let mut placed = self.move_or_copy_in(received, meta)?;
        placed.contents = contents;
        Ok(placed)
    }

    fn move_or_copy_in(
        &self,
        mut received: SnapshotFile,
        meta: &SnapshotMeta,
    ) -> Result<SnapshotFile, StoreError> {
        if !received.temporary && received.path == self.path_of(meta.last_log_id) {
            return Ok(received);
        }
        if received.temporary && received.path.parent() == Some(&self.path) {
            received.temporary = false;
            return self.commit(&received.path, meta);
        }
        let tmp = self.temporary_path();
        let copy = || {
            fs::copy(&received.path, &tmp)?;
            File::open(&tmp)?.sync_all()
        };
        copy().map_err(StoreError::io(&tmp))?;
        self.commit(&tmp, meta)
    }

    fn commit(&self, tmp: &Path, meta: &SnapshotMeta) -> Result<SnapshotFile, StoreError> {
        let path = self.path_of(meta.last_log_id);
        atomic_file::rename_with_failpoint(Failpoint::SnapshotRenamed, tmp, &path)
            .map_err(StoreError::io(&path))?;
        failpoint::hit(Failpoint::SnapshotDurable);
        let file = SnapshotFile::open(path.clone(), false).map_err(StoreError::io(&path))?;
        self.newest_id.store(rand::random(), Ordering::Release);
        let snapshot_paths = self.list()?;
        // The unreadable snapshot may be newer than this one.
        if snapshot_paths.first() == Some(&path) {
            self.is_newest_unreadable.store(false, Ordering::Release);
        }
        for old in snapshot_paths.into_iter().skip(SNAPSHOTS_KEPT) {
            remove(&old);
        }
        Ok(file)
    }

    /// Paths of all snapshots, the newest first.
    fn list(&self) -> Result<Vec<PathBuf>, StoreError> {
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.path).map_err(StoreError::io(&self.path))? {
            let path = entry.map_err(StoreError::io(&self.path))?.path();
            if let Some(position) = path.file_name().and_then(|name| parse_name(name.to_str()?)) {
                found.push((Reverse(position), path));
            }
        }
        found.sort();
        Ok(found.into_iter().map(|(_, path)| path).collect())
    }

    fn path_of(&self, position: Option<LogId>) -> PathBuf {
        let (index, term) = position.map_or((0, 0), |id| (id.index, id.leader_id.term));
        self.path.join(format!("snapshot-{index:020}-{term}"))
    }

    fn temporary_path(&self) -> PathBuf {
        let number = self.next_tmp_number.fetch_add(1, Ordering::Relaxed);
        self.path.join(format!("snapshot-{number}.tmp"))
    }
}

/// Deletes an old snapshot and returns whether that succeeded. A failure is not fatal.
fn remove(old: &Path) -> bool {
    let removed = atomic_file::remove_file(old);
    if let Err(error) = &removed {
        tracing::error!(path = %old.display(), %error, "cannot delete an old snapshot; check the disk");
    }
    removed.is_ok()
}

fn parse_name(name: &str) -> Option<(u64, u64)> {
    let (index, term) = name.strip_prefix("snapshot-")?.split_once('-')?;
    Some((index.parse().ok()?, term.parse().ok()?))
}

/// A snapshot that is being received.
#[derive(Debug)]
pub(crate) struct IncomingSnapshot {
    file: File,
    path: Option<PathBuf>,
    /// Number of bytes received.
    length: u64,
}

impl IncomingSnapshot {
    /// Appends bytes. After a failure, the same bytes can be appended again.
    fn push(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.length)?;
        self.length += bytes.len() as u64;
        Ok(())
    }

    /// Makes the received file durable, still under its temporary name.
    pub(crate) fn finish(mut self) -> io::Result<SnapshotFile> {
        self.file.sync_all()?;
        let path = self
            .path
            .take()
            .ok_or_else(|| io::Error::other("finished twice"))?;
        SnapshotFile::open(path, true)
    }
}

impl Drop for IncomingSnapshot {
    fn drop(&mut self) {
        if let Some(path) = &self.path {
            drop(fs::remove_file(path));
        }
    }
}

fn write(path: &Path, header: &SnapshotHeader, state: &MetaState) -> io::Result<()> {
    let mut file = ChecksumWriter::new(BufWriter::with_capacity(BUFFER_BYTES, File::create(path)?));
    let header = postcard::to_allocvec(header).map_err(io::Error::other)?;
    let header_len = u32::try_from(header.len()).map_err(io::Error::other)?;
    file.write_all(MAGIC)?;
    file.write_all(&header_len.to_le_bytes())?;
    file.write_all(&header)?;
    state.write_snapshot(&mut file)?;
    file.finish()?
        .into_inner()
        .map_err(io::IntoInnerError::into_error)?
        .sync_all()
}

fn load(path: &Path, file: &File) -> Result<(SnapshotHeader, MetaState), StoreError> {
    let (header, mut body) = open_checked(path, file)?;
    // The checksum is valid, so a decoding error means another version.
    let state = MetaState::read_snapshot(&mut body).map_err(|error| match error {
        SnapshotError::Io(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
            StoreError::io(path)(error)
        }
        other => StoreError::Version {
            path: path.to_owned(),
            reason: other.to_string(),
        },
    })?;
    Ok((header, state))
}

/// Verifies the whole file. Returns its header and a reader for the state.
fn open_checked<'f>(
    path: &Path,
    file: &'f File,
) -> Result<(SnapshotHeader, impl Read + use<'f>), StoreError> {
    let damaged = |reason: String| StoreError::Snapshot {
        path: path.to_owned(),
        reason,
    };
    let length = verify(file)
        .map_err(StoreError::io(path))?
        .map_err(damaged)?;
    let mut rewound = file;
    rewound
        .seek(SeekFrom::Start(0))
        .map_err(StoreError::io(path))?;
    let mut body = BufReader::with_capacity(BUFFER_BYTES, rewound.take(length));
    // As in `load`: anything but an I/O error means another version.
    let header = read_header(&mut body).map_err(|error| match error.raw_os_error() {
        Some(_) => StoreError::io(path)(error),
        None => StoreError::Version {
            path: path.to_owned(),
            reason: error.to_string(),
        },
    })?;
    Ok((header, body))
}

fn read_header(body: &mut impl Read) -> io::Result<SnapshotHeader> {
    let mut magic = [0; MAGIC.len()];
    body.read_exact(&mut magic)?;
    if &magic != MAGIC {
        return Err(io::Error::other("its magic number is unknown"));
    }
    let mut length = [0; 4];
    body.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length);
    if length > HEADER_BYTES_MAX {
        return Err(io::Error::other("its header is too long"));
    }
    let mut bytes = vec![0; length as usize];
    body.read_exact(&mut bytes)?;
    decode_exact(&bytes).map_err(io::Error::other)
}

/// Verifies the length and checksum. Returns the length without the trailer, or the kind of
/// corruption.
fn verify(mut file: &File) -> io::Result<Result<u64, String>> {
    let total = file.metadata()?.len();
    let Some(length) = total
        .checked_sub(TRAILER_BYTES as u64)
        .filter(|length| *length >= 12)
    else {
        return Ok(Err("it is too short".into()));
    };
    file.seek(SeekFrom::Start(0))?;
    let mut checksum = ChecksumWriter::new(io::sink());
    let mut body = BufReader::with_capacity(BUFFER_BYTES, file.take(length));
    io::copy(&mut body, &mut checksum)?;
    let mut trailer = [0; TRAILER_BYTES];
    file.read_exact_at(&mut trailer, length)?;
    Ok(if trailer == checksum.trailer() {
        Ok(length)
    } else if trailer.starts_with(&length.to_le_bytes()) {
        Err("its checksum does not match".into())
    } else {
        Err("its length does not match its trailer".into())
    })
}

#[cfg(test)]
mod tests {
    use crate::raft::types::LeaderId;

    use super::*;

    fn write_failing_with(errno: i32) -> impl FnOnce(&Path) -> io::Result<()> {
        move |tmp| fs::write(tmp, "half written").and(Err(io::Error::from_raw_os_error(errno)))
    }

    #[test]
    fn full_disk_or_quota_defers_snapshot() -> Result<(), StoreError> {
        let tmp = tempfile::tempdir().expect("tmp");
        let dir = SnapshotDir::open(tmp.path())?;
        for errno in [libc::ENOSPC, libc::EDQUOT] {
            assert!(
                dir.write_with(&SnapshotMeta::default(), write_failing_with(errno))?
                    .is_none(),
                "error {errno}"
            );
            assert_eq!(
                fs::read_dir(tmp.path()).expect("lists").count(),
                0,
                "the partial file is deleted"
            );
        }
        dir.write_with(&SnapshotMeta::default(), write_failing_with(libc::EIO))
            .expect_err("an I/O error is not deferred");
        Ok(())
    }

    #[test]
    fn undeletable_temporary_file_is_tolerated() -> Result<(), StoreError> {
        let tmp = tempfile::tempdir().expect("tmp");
        fs::create_dir(tmp.path().join("snapshot-0.tmp")).expect("creates");
        let dir = SnapshotDir::open(tmp.path())?;
        let written = dir.write_with(&SnapshotMeta::default(), |tmp| fs::write(tmp, "state"))?;
        assert!(
            written.is_some(),
            "the snapshot uses another temporary name"
        );
        Ok(())
    }

    #[test]
    fn snapshot_is_retained_while_newer_one_is_unreadable() -> Result<(), StoreError> {
        let tmp = tempfile::tempdir().expect("tmp");
        let dir = SnapshotDir::open(tmp.path())?;
        let at = |index| {
            Some(LogId::new(
                LeaderId {
                    term: 1,
                    node_id: 1,
                },
                index,
            ))
        };
        let write = |index| {
            let meta = SnapshotMeta {
                last_log_id: at(index),
                ..SnapshotMeta::default()
            };
            dir.write_with(&meta, |tmp| fs::write(tmp, "state"))
        };
        write(10)?;
        let unreadable = dir.path_of(at(20));
        std::os::unix::fs::symlink(&unreadable, &unreadable).expect("links to itself");
        dir.mark_newest_unreadable();
        write(15)?;
        assert!(
            !dir.remove_older()? && dir.path_of(at(15)).exists(),
            "the newest readable snapshot is retained"
        );
        write(30)?;
        assert!(
            dir.remove_older()?,
            "older snapshots are deleted once the newest is readable"
        );
        assert_eq!(dir.list()?, [dir.path_of(at(30))]);
        Ok(())
    }

    /// Creates two sparse snapshot files of `bytes` bytes each.
    fn create_two_snapshots(dir: &SnapshotDir, bytes: u64) -> [PathBuf; 2] {
        [1, 2].map(|index| {
            let path = dir.path.join(format!("snapshot-{index:020}-1"));
            File::create(&path)
                .and_then(|file| file.set_len(bytes))
                .expect("creates");
            path
        })
    }

    #[test]
    fn older_snapshot_is_deleted_for_incoming_one() -> Result<(), StoreError> {
        let tmp = tempfile::tempdir().expect("tmp");
        let dir = SnapshotDir::open(tmp.path())?;
        let [old, new] = create_two_snapshots(&dir, 1);
        let mut incoming = dir.receive()?;
        assert!(old.exists() && new.exists(), "there is enough space");
        // Simulate an incoming snapshot that is larger than the free space.
        incoming.file = File::options()
            .write(true)
            .open("/dev/full")
            .expect("opens");
        let error = dir
            .append(&mut incoming, b"more")
            .expect_err("the disk is still full");
        assert!(atomic_file::is_full(&error), "{error}");
        assert!(!old.exists() && new.exists());

        let [old, new] =
            create_two_snapshots(&dir, atomic_file::free_bytes(tmp.path()).expect("tells"));
        dir.mark_newest_unreadable();
        drop(dir.receive()?);
        assert!(old.exists(), "the only readable snapshot is retained");
        dir.is_newest_unreadable.store(false, Ordering::Release);
        let mut incoming = dir.receive()?;
        assert!(
            !old.exists() && new.exists(),
            "there is no space for a third snapshot"
        );
        dir.append(&mut incoming, b"all ")
            .and_then(|()| dir.append(&mut incoming, b"there"))
            .expect("fits");
        assert_eq!(
            incoming
                .finish()
                .and_then(|file| file.read_at(0, 100))
                .expect("reads"),
            b"all there"
        );
        Ok(())
    }
}
