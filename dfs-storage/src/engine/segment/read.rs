//! Reads segments, the append-only files that store small chunks as records: lists the segment
//! files, lists the records in a segment, and reads single records.
//!
//! Segments are numbered. Each *group* of 1,024 consecutive numbers has its own subdirectory.

use std::{
    ffi::CString,
    fs::{self, File},
    io,
    ops::Range,
    os::unix::{ffi::OsStrExt as _, fs::FileExt as _},
    path::{Path, PathBuf},
};

use dfs_types::{ChunkId, checksum};

use super::format::{self, GROUP_SEGMENTS, RecordAddress, RecordEntry, SEGMENT_BYTES, SegmentName};
use crate::engine::{
    chunk::{ChunkInfo, PAGE_BYTES, WholeChunk},
    error::{Corruption, EngineError, is_file_error},
    shard,
    stored_chunk::{ReplicaFile, StoredChunk, advise},
};

/// The state of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SegmentState {
    /// Records are being appended.
    Active,
    /// No more records are appended, but the footer is missing or outdated.
    Closed,
    /// The footer is durable and lists all records.
    Sealed,
    /// Part of the file could not be read at startup. It may hold more records, so it is never
    /// sealed or removed.
    Unreadable,
}

/// The content of a segment file.
#[derive(Debug)]
pub(in crate::engine) struct SegmentContents {
    /// In file order.
    pub(in crate::engine) records: Vec<RecordEntry>,
    pub(super) state: SegmentState,
    pub(super) file_bytes: u64,
}

/// Lists the segments in `dir` whose number is at least `first`, oldest first.
pub(in crate::engine) fn list_segments(dir: &Path, first: u32) -> io::Result<Vec<SegmentName>> {
    let mut names = Vec::new();
    for group in list_groups(dir)? {
        if group >= first / GROUP_SEGMENTS {
            names.extend(list_group(dir, group)?);
        }
    }
    names.retain(|name| name.number >= first);
    Ok(names)
}

/// Lists the numbers of the groups that have a subdirectory in `dir`, in ascending order. Skips
/// files with other names.
pub(super) fn list_groups(dir: &Path) -> io::Result<Vec<u32>> {
    let mut groups = Vec::new();
    for entry in fs::read_dir(dir)? {
        groups.extend(format::parse_group(&entry?.file_name()));
    }
    groups.sort_unstable();
    Ok(groups)
}

/// Lists the segments of a group, oldest first. Skips files with other names.
pub(super) fn list_group(dir: &Path, group: u32) -> io::Result<Vec<SegmentName>> {
    let mut names = Vec::new();
    let entries = shard::read_dir(&format::group_dir(dir, group))?;
    for entry in entries.into_iter().flatten() {
        names.extend(SegmentName::parse(&entry?.file_name()));
    }
    names.retain(|name| name.number / GROUP_SEGMENTS == group);
    names.sort_unstable();
    Ok(names)
}

/// Checks that `path` exists.
///
/// This uses `access`, because `stat` reads the timestamps. With multigrain timestamps (Linux 6.13
/// and later), the first write after such a read gets a new fine-grained mtime. The active segment
/// is checked after every append, so every append would update its inode.
pub(super) fn check_exists(path: &Path) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes()).map_err(io::Error::other)?;
    // SAFETY: `path` is NUL-terminated and outlives the call.
    match unsafe { libc::access(path.as_ptr(), libc::F_OK) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Returns whether `path` is known not to exist. Other errors are left to a read of the file.
pub(super) fn is_missing(path: &Path) -> bool {
    check_exists(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Lists the records of a segment from its footer, or by a scan if it has no valid footer.
pub(in crate::engine) fn read_contents(file: &File, salt: u64) -> io::Result<SegmentContents> {
    let file_bytes = file.metadata()?.len();
    match read_footer(file, file_bytes, salt) {
        Ok(Some(records)) => {
            return Ok(SegmentContents {
                records,
                state: SegmentState::Sealed,
                file_bytes,
            });
        }
        Ok(None) => {}
        Err(error) if is_file_error(&error) => {}
        Err(error) => return Err(error),
    }
    let mut state = SegmentState::Closed;
    let mut content = vec![0; file_bytes.min(SEGMENT_BYTES.into()) as usize];
    if file.read_exact_at(&mut content, 0).is_err() {
        // A bad sector must not hide the records in the other pages.
        for (page, offset) in content
            .chunks_mut(PAGE_BYTES as usize)
            .zip((0..).step_by(PAGE_BYTES as usize))
        {
            match file.read_exact_at(page, offset) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                Err(error) if is_file_error(&error) => state = SegmentState::Unreadable,
                Err(error) => return Err(error),
            }
        }
    }
    Ok(SegmentContents {
        records: format::scan(&content, salt),
        state,
        file_bytes,
    })
}

fn read_footer(file: &File, file_bytes: u64, salt: u64) -> io::Result<Option<Vec<RecordEntry>>> {
    let Some(trailer_offset) = file_bytes.checked_sub(format::TRAILER_BYTES as u64) else {
        return Ok(None);
    };
    let mut trailer = [0; format::TRAILER_BYTES];
    file.read_exact_at(&mut trailer, trailer_offset)?;
    let Some(offset) = format::footer_bytes(&trailer, salt)
        .and_then(|footer_bytes| file_bytes.checked_sub(footer_bytes as u64))
    else {
        return Ok(None);
    };
    let mut footer = vec![0; (file_bytes - offset) as usize];
    file.read_exact_at(&mut footer, offset)?;
    Ok(format::decode_footer(&footer, offset))
}

/// A verified chunk and the time at which it was first stored on the volume.
#[derive(Debug)]
pub(super) struct RecordContent {
    pub(super) chunk: WholeChunk,
    /// Nanoseconds since the Unix epoch.
    pub(super) stored_ns: i64,
}

/// A segment file that is open for reading one record. The record stays readable even if the
/// segment is removed meanwhile, because the descriptor stays valid and the bytes of a record are
/// never overwritten.
#[derive(Debug)]
pub(super) struct RecordFile {
    source: ReplicaFile,
    address: RecordAddress,
}

impl RecordFile {
    /// Opens the file that holds chunk `id` at `address`.
    pub(super) fn open(
        path: PathBuf,
        id: ChunkId,
        address: RecordAddress,
    ) -> Result<Self, EngineError> {
        let source = ReplicaFile::open(path, id)?;
        Ok(Self { source, address })
    }

    /// Loads the header and the data up to the end of `range` with one read.
    pub(super) fn prefetch(&self, range: &Range<u32>) {
        let end = self.address.data_offset() + u64::from(range.end.min(self.address.length));
        self.source.prefetch(self.address.offset.into()..end);
    }

    /// Reads and verifies the header.
    pub(super) fn into_chunk(self) -> Result<StoredChunk, EngineError> {
        let mut header = vec![0; format::header_bytes(self.address.length)];
        self.source
            .read_exact_at(&mut header, self.address.offset.into())?;
        let (info, _) = self.decode_header(&header)?;
        Ok(StoredChunk::new(
            self.source,
            self.address.data_offset(),
            info,
        ))
    }

    /// Reads the record and verifies its header and its blocks.
    pub(super) fn read(&self) -> Result<RecordContent, EngineError> {
        let mut record = vec![0; format::record_bytes(self.address.length) as usize];
        self.source
            .read_exact_at(&mut record, self.address.offset.into())?;
        let (info, stored_ns) = self.decode_header(&record)?;
        let data = bytes::Bytes::from(record).slice(format::header_bytes(info.length)..);
        match WholeChunk::new(info, data) {
            Ok(chunk) => Ok(RecordContent { chunk, stored_ns }),
            Err(EngineError::CorruptInTransit { id, mismatch }) => {
                Err(EngineError::corrupt(id, mismatch))
            }
            Err(error) => Err(error),
        }
    }

    /// Like [`Self::read`], but bypasses the page cache and also verifies the SHA-256.
    pub(super) fn verify(&self) -> Result<RecordContent, EngineError> {
        let start = u64::from(self.address.offset) / PAGE_BYTES * PAGE_BYTES;
        let end = self.address.data_offset() + u64::from(self.address.length);
        let length = end.next_multiple_of(PAGE_BYTES) - start;
        // Disable read-ahead. The scrub reads chunks in id order, not in file order, so read-ahead
        // would fetch records that it does not need next.
        advise(self.source.file(), 0, 0, libc::POSIX_FADV_RANDOM);
        advise(self.source.file(), start, length, libc::POSIX_FADV_DONTNEED);
        let content = self.read()?;
        if checksum::sha256(content.chunk.data()) != content.chunk.info().sha256 {
            return Err(EngineError::corrupt(self.source.id(), Corruption::Sha256));
        }
        Ok(content)
    }

    fn decode_header(&self, bytes: &[u8]) -> Result<(ChunkInfo, i64), EngineError> {
        format::decode_header(bytes, self.address.salt, self.address.offset)
            .filter(|header| {
                header.info.id == self.source.id() && header.info.length == self.address.length
            })
            .map(|header| (header.info, header.entry.stored_ns))
            .ok_or_else(|| EngineError::corrupt(self.source.id(), Corruption::RecordHeader))
    }
}
