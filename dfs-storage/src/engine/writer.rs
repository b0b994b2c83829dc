//! Writes a chunk file: create a temporary file, verify and write each block, append the footer,
//! fdatasync, rename, fsync the directory. Large chunks bypass the page cache (see
//! [`super::direct`]).
//!
//! Several files can be *committed* together: all are synced, then all are renamed, and then their
//! directories are synced. The file system then commits its journal twice for the whole group,
//! rather than twice for each file.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, IoSlice, Write as _},
    os::fd::AsRawFd as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use dfs_os::failpoint::{self, Failpoint};
use dfs_rpc::platform;
use dfs_types::checksum::BlockVerifier;

use super::{
    chunk::{ChunkInfo, WriteOutcome},
    direct::{self, DIRECT_BYTES_MIN, DirectWriter},
    error::EngineError,
    file_check,
    file_store::FileStore,
    footer,
    space::{Reservation, SpaceClass, SpaceTracker},
};

/// Maximum number of slices per `writev` (`IOV_MAX` on Linux).
const SLICES_MAX: usize = 1024;

/// A temporary file that is removed on drop unless it was committed.
#[derive(Debug)]
struct TmpFile {
    path: PathBuf,
    committed: bool,
}

impl Drop for TmpFile {
    fn drop(&mut self) {
        if !self.committed
            && let Err(error) = fs::remove_file(&self.path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove a temporary file; it will be removed at the next start");
        }
    }
}

/// A chunk file being written. Dropping the writer discards the data.
#[derive(Debug)]
pub struct ChunkFileWriter {
    store: Arc<FileStore>,
    info: ChunkInfo,
    file: File,
    /// Present if the file bypasses the page cache.
    direct: Option<DirectWriter>,
    tmp: TmpFile,
    verifier: BlockVerifier,
    written: u64,
    reservation: Reservation,
}

impl ChunkFileWriter {
    /// Creates the temporary file of a chunk, and reserves the chunk's space.
    pub(super) fn create(
        store: Arc<FileStore>,
        space: &Arc<SpaceTracker>,
        info: ChunkInfo,
        class: SpaceClass,
    ) -> Result<Self, EngineError> {
        let reservation = space.reserve(footer::file_bytes(info.length), class)?;
        let path = store.tmp_path(info.id);
        let use_direct_io = info.length >= DIRECT_BYTES_MIN;
        let (file, direct) =
            create_file(&path, use_direct_io).map_err(|e| EngineError::io("create", &path, e))?;
        let verifier = BlockVerifier::new(info.block_crcs.clone());
        let tmp = TmpFile {
            path,
            committed: false,
        };
        Ok(Self {
            store,
            info,
            file,
            direct,
            tmp,
            verifier,
            written: 0,
            reservation,
        })
    }

    /// Asks the file system to allocate the whole file now. It would otherwise allocate the footer
    /// separately, and leave gaps between consecutive files, each of which costs a hard disk a
    /// seek.
    pub(crate) fn preallocate(&self) {
        let length = footer::file_bytes(self.info.length) as libc::off_t;
        // SAFETY: the descriptor is open for the whole call, which accesses no memory. The result
        // is ignored: if the cause matters, as with a full disk, the write fails too.
        unsafe { libc::fallocate(self.file.as_raw_fd(), libc::FALLOC_FL_KEEP_SIZE, 0, length) };
    }

    fn write_all(&mut self, pieces: &[Bytes]) -> io::Result<()> {
        if let Some(direct_writer) = &mut self.direct {
            return direct_writer.write(&self.file, self.store.direct_buffers(), pieces);
        }
        for group in pieces.chunks(SLICES_MAX) {
            let mut slices: Vec<_> = group.iter().map(|piece| IoSlice::new(piece)).collect();
            let mut rest = &mut slices[..];
            IoSlice::advance_slices(&mut rest, 0);
            while !rest.is_empty() {
                match self.file.write_vectored(rest) {
                    Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                    Ok(count) => IoSlice::advance_slices(&mut rest, count),
                    Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                    Err(e) => return Err(e),
                }
            }
        }
        Ok(())
    }

    fn length_error(&self) -> EngineError {
        EngineError::Length {
            id: self.info.id,
            expected: self.info.length.into(),
            found: self.written,
        }
    }

    /// Appends data. Each block is verified when it is complete.
    ///
    /// # Errors
    /// A block checksum does not match, the data exceeds the declared length, or an I/O error
    /// occurred. The writer must not be used afterwards.
    pub fn append(&mut self, pieces: &[Bytes]) -> Result<(), EngineError> {
        let id = self.info.id;
        self.written += pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
        if self.written > u64::from(self.info.length) {
            return Err(self.length_error());
        }
        for piece in pieces {
            self.verifier
                .update(piece)
                .map_err(|mismatch| EngineError::CorruptInTransit { id, mismatch })?;
        }
        self.write_all(pieces)
            .map_err(|e| EngineError::io("write", &self.tmp.path, e))
    }

    /// Makes the chunk durable and visible.
    ///
    /// # Errors
    /// The data is incomplete, the id exists with different content, or an I/O error occurred.
    /// Nothing becomes visible in that case.
    pub fn finish(self) -> Result<WriteOutcome, EngineError> {
        UnsyncedChunkFile::commit_all(vec![self.complete()?]).remove(0)
    }

    /// Appends the footer.
    ///
    /// # Errors
    /// The data is incomplete, or an I/O error occurred.
    pub fn complete(mut self) -> Result<UnsyncedChunkFile, EngineError> {
        let id = self.info.id;
        if self.written != u64::from(self.info.length) {
            return Err(self.length_error());
        }
        self.verifier
            .finish()
            .map_err(|mismatch| EngineError::CorruptInTransit { id, mismatch })?;
        let footer = footer::encode(&self.info);
        match self.direct.take() {
            Some(direct_writer) => direct_writer.finish(&self.file, &footer),
            None => self.file.write_all(&footer),
        }
        .map_err(|error| EngineError::io("write the footer of", &self.tmp.path, error))?;
        file_check::stamp(&self.file, &self.info);
        failpoint::hit(Failpoint::ChunkWritten);
        let counters = self.store.counters();
        counters.record_write(0, footer::file_bytes(self.info.length));
        Ok(UnsyncedChunkFile {
            store: self.store,
            info: self.info,
            file: self.file,
            tmp: self.tmp,
            _reservation: self.reservation,
        })
    }
}

/// A complete chunk file that is neither durable nor visible. Dropping it discards the data.
#[derive(Debug)]
pub struct UnsyncedChunkFile {
    store: Arc<FileStore>,
    info: ChunkInfo,
    file: File,
    tmp: TmpFile,
    _reservation: Reservation,
}

impl UnsyncedChunkFile {
    /// Starts the write-back of the file's dirty pages, without waiting. This makes nothing
    /// durable.
    ///
    /// With direct I/O, the data is already on the disk, except for its unaligned end and the
    /// footer, which went through the page cache. Right after the data has been written, the head
    /// of a hard disk is still near the end of the file, so writing that tail now saves a seek at
    /// the later sync.
    pub(crate) fn write_back(&self) {
        // SAFETY: the descriptor is open for the whole call, which accesses no memory. The flags do
        // not ask to wait: a waiting call would receive any write-back error, and the later
        // `fdatasync` would no longer report it.
        unsafe { libc::sync_file_range(self.file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
    }

    fn sync(&self) -> Result<(), EngineError> {
        self.store.counters().record_data_sync();
        self.file
            .sync_data()
            .map_err(|error| EngineError::io("sync", &self.tmp.path, error))?;
        failpoint::hit(Failpoint::ChunkSynced);
        Ok(())
    }

    /// Makes files of one volume durable and visible, and returns the outcome of each. A file
    /// fails, and stays invisible, if its id exists with different content or after an I/O error.
    #[must_use]
    pub fn commit_all(mut files: Vec<Self>) -> Vec<Result<WriteOutcome, EngineError>> {
        let Some(store) = files.first().map(|file| file.store.clone()) else {
            return Vec::new();
        };
        // Sync the files concurrently, so that they share one flush of the disk's write cache.
        // Sequential syncs would need one flush each.
        let synced = platform::map_concurrently(&files, |file| {
            file.sync()?;
            Ok((file.tmp.path.as_path(), &file.info))
        });
        let outcomes = store.commit(synced);
        for (file, outcome) in files.iter_mut().zip(&outcomes) {
            file.tmp.committed = matches!(outcome, Ok(WriteOutcome::Created));
        }
        outcomes
    }
}

fn create_file(path: &Path, use_direct_io: bool) -> io::Result<(File, Option<DirectWriter>)> {
    if use_direct_io && let Some(file) = direct::create(path)? {
        return Ok((file, Some(DirectWriter::default())));
    }
    OpenOptions::new()
        .write(true)
        .create_new(true)
        .open(path)
        .map(|file| (file, None))
}
