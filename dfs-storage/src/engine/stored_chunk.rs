//! Reads the data of a replica. A large chunk has a file of its own, and a small chunk is a range
//! of a segment file that it shares with other chunks.

use std::{
    fs::File,
    io,
    ops::Range,
    os::{fd::AsRawFd as _, unix::fs::FileExt as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use dfs_types::{ChunkId, checksum::Sha256, layout::CHUNK_SIZE_MAX};

use super::{
    chunk::ChunkInfo,
    error::{Corruption, EngineError},
    footer,
};

/// Size of the first read from the end of a file. It covers the whole footer of chunks up to 4 MiB.
const TAIL_BYTES: usize = 4 * 1024 + footer::TRAILER_BYTES;
/// Read size when verifying a whole chunk.
const VERIFY_BYTES: usize = 1 << 20;
/// Bytes per `POSIX_FADV_WILLNEED` call. The kernel silently truncates a request to the read-ahead
/// limit of the device, which is rarely lower than this.
const ADVICE_BYTES: u64 = 512 << 10;

/// An open file that holds the replica of chunk `id`: a chunk file, or a segment that also holds
/// other chunks.
#[derive(Debug)]
pub(super) struct ReplicaFile {
    file: File,
    path: PathBuf,
    id: ChunkId,
}

impl ReplicaFile {
    /// Opens the file of chunk `id`. If the file does not exist, the chunk is missing.
    pub(super) fn open(path: PathBuf, id: ChunkId) -> Result<Self, EngineError> {
        match File::open(&path) {
            Ok(file) => Ok(Self { file, path, id }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(EngineError::Missing(id)),
            Err(error) => Err(EngineError::io("open", path, error)),
        }
    }

    pub(super) fn id(&self) -> ChunkId {
        self.id
    }

    pub(super) fn file(&self) -> &File {
        &self.file
    }

    /// Fills `buffer` from `offset` of the file. If the file ends earlier, the replica is corrupt.
    pub(super) fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> Result<(), EngineError> {
        self.file
            .read_exact_at(buffer, offset)
            .map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => {
                    EngineError::corrupt(self.id, Corruption::Truncated)
                }
                _ => EngineError::io("read", &self.path, error),
            })
    }

    /// Returns the size of the file in bytes.
    pub(super) fn size(&self) -> Result<u64, EngineError> {
        let metadata = self.file.metadata();
        let metadata = metadata.map_err(|error| EngineError::io("stat", &self.path, error))?;
        Ok(metadata.len())
    }

    /// Loads `range` of the file into the page cache in one sequential pass, and waits until the
    /// last byte has been read. Errors are ignored here, because the read that follows reports
    /// them.
    pub(super) fn prefetch(&self, range: Range<u64>) {
        for offset in range.clone().step_by(ADVICE_BYTES as usize) {
            let length = ADVICE_BYTES.min(range.end - offset);
            advise(&self.file, offset, length, libc::POSIX_FADV_WILLNEED);
        }
        if let Some(last) = range.last() {
            let _ = self.file.read_at(&mut [0], last);
        }
    }

    /// Reads and verifies the footer of a chunk file.
    fn read_footer(&self) -> Result<ChunkInfo, EngineError> {
        let corrupt = |error| EngineError::corrupt(self.id, error);
        let size = self.size()?;
        let mut tail = vec![0; size.min(TAIL_BYTES as u64) as usize];
        let offset = size - tail.len() as u64;
        self.read_exact_at(&mut tail, offset)?;
        let trailer = &tail[tail.len().saturating_sub(footer::TRAILER_BYTES)..];
        let footer_bytes = footer::size_from_trailer(trailer, size).map_err(corrupt)?;
        if footer_bytes > tail.len() {
            tail = vec![0; footer_bytes];
            self.read_exact_at(&mut tail, size - footer_bytes as u64)?;
        }
        footer::decode(&tail[tail.len() - footer_bytes..], self.id, size).map_err(corrupt)
    }
}

/// A replica that is open for reading. Its footer or header is verified, but its data is not.
#[derive(Debug)]
pub struct StoredChunk {
    source: ReplicaFile,
    /// Offset of the data in the file.
    data_offset: u64,
    info: Arc<ChunkInfo>,
}

impl StoredChunk {
    pub(super) fn new(source: ReplicaFile, data_offset: u64, info: ChunkInfo) -> Self {
        Self {
            source,
            data_offset,
            info: Arc::new(info),
        }
    }

    /// Opens a chunk file.
    pub(super) fn open_file(path: &Path, id: ChunkId) -> Result<Self, EngineError> {
        let source = ReplicaFile::open(path.to_owned(), id)?;
        let info = source.read_footer()?;
        Ok(Self::new(source, 0, info))
    }

    /// Reads and verifies a whole chunk file, bypassing the page cache.
    pub(super) fn verify_file(path: &Path, id: ChunkId) -> Result<ChunkInfo, EngineError> {
        let source = ReplicaFile::open(path.to_owned(), id)?;
        advise(&source.file, 0, 0, libc::POSIX_FADV_DONTNEED);
        // Load the whole file in one pass. Reading the footer first and then the data would cost a
        // hard disk a second seek.
        source.prefetch(0..source.size()?.min(footer::file_bytes(CHUNK_SIZE_MAX)));
        let info = source.read_footer()?;
        let chunk = Self::new(source, 0, info);
        let length = chunk.info.length as usize;
        let mut buffer = vec![0; VERIFY_BYTES.min(length)];
        let mut sha256 = Sha256::default();
        for offset in (0..length).step_by(VERIFY_BYTES) {
            let part = &mut buffer[..VERIFY_BYTES.min(length - offset)];
            chunk.read_verified_at(part, offset as u32)?;
            sha256.update(&*part);
        }
        if sha256.finish() != chunk.info.sha256 {
            return Err(EngineError::corrupt(id, Corruption::Sha256));
        }
        // Data read only for verification must not evict data that clients need.
        advise(&chunk.source.file, 0, 0, libc::POSIX_FADV_DONTNEED);
        Ok(chunk.into_parts().1)
    }

    /// Returns the identity and checksums.
    #[must_use]
    pub fn info(&self) -> &ChunkInfo {
        &self.info
    }

    pub(super) fn into_parts(self) -> (File, ChunkInfo) {
        (self.source.file, Arc::unwrap_or_clone(self.info))
    }

    /// Fills `buffer` with the data at `offset`.
    ///
    /// # Errors
    /// The range exceeds the chunk, the file is truncated ([`EngineError::Corrupt`]), or an I/O
    /// error occurred.
    pub fn read_at(&self, buffer: &mut [u8], offset: u32) -> Result<(), EngineError> {
        // Check the range explicitly. In a segment, a read past the end of the chunk would succeed,
        // and return bytes of another chunk.
        let end = u64::from(offset) + buffer.len() as u64;
        if end > self.info.length.into() {
            return Err(EngineError::Length {
                id: self.info.id,
                expected: end,
                found: self.info.length.into(),
            });
        }
        let position = self.data_offset + u64::from(offset);
        self.source.read_exact_at(buffer, position)
    }

    /// Like [`Self::read_at`] for whole blocks, whose checksums it verifies.
    pub(crate) fn read_verified_at(
        &self,
        buffer: &mut [u8],
        offset: u32,
    ) -> Result<(), EngineError> {
        self.read_at(buffer, offset)?;
        self.info
            .verify_blocks(offset, buffer)
            .map_err(|mismatch| EngineError::corrupt(self.info.id, mismatch))
    }

    /// Returns whether the part of `range` within the chunk is in the page cache. Never blocks.
    pub(super) fn is_cached(&self, range: &Range<u32>) -> bool {
        let position = |offset: u32| self.data_offset + u64::from(offset.min(self.info.length));
        dfs_os::page_cache::contains(
            &self.source.file,
            position(range.start)..position(range.end),
        )
    }

    /// Fills `buffer` from `offset` if that range is in the page cache. Never blocks. The range is
    /// not checked against the end of the chunk, so the caller must check it against the length in
    /// the returned `ChunkInfo`.
    pub(super) fn read_cached(&self, buffer: &mut [u8], offset: u32) -> Option<Arc<ChunkInfo>> {
        let position = self.data_offset + u64::from(offset);
        dfs_os::page_cache::read_exact_at(&self.source.file, buffer, position)
            .then(|| self.info.clone())
    }
}

/// Evicts a file from the page cache. Best effort: dirty pages stay cached, but their content is
/// correct.
pub(crate) fn evict_page_cache(path: &Path) {
    if let Ok(file) = File::open(path) {
        advise(&file, 0, 0, libc::POSIX_FADV_DONTNEED);
    }
}

/// Calls `posix_fadvise`. A `length` of 0 means to the end of the file.
pub(super) fn advise(file: &File, offset: u64, length: u64, advice: libc::c_int) {
    // SAFETY: the descriptor is open for the whole call, which accesses no memory. The call is
    // advisory, so a failure is harmless.
    unsafe {
        libc::posix_fadvise(
            file.as_raw_fd(),
            offset as libc::off_t,
            length as libc::off_t,
            advice,
        )
    };
}
