//! Reads segment files: their lists of records, and single records.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use dfs_common::{ChunkId, checksum};

use super::format::{self, RecordAddress, RecordEntry, SEGMENT_BYTES, SegmentName};
use crate::engine::{
    chunk::{ChunkInfo, PAGE_BYTES, WholeChunk},
    error::{Corruption, EngineError, is_file_error},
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

/// Lists the segments in `dir`, oldest first. Skips foreign files.
pub(in crate::engine) fn list_segments(dir: &Path) -> io::Result<Vec<SegmentName>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        names.extend(SegmentName::parse(&entry?.file_name()));
    }
    names.sort_unstable();
    Ok(names)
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

/// The open file of one record. It stays readable after the segment has been reclaimed, because
/// the bytes of a record are never overwritten.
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
        // Scrub proceeds in id order, so read-ahead would fetch unrelated records.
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
