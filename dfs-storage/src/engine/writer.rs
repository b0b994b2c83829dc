//! Writes a chunk file: create a temporary file, verify and write each block, append the footer,
//! fdatasync, rename, fsync the directory. Large chunks bypass the page cache (see
//! [`super::direct`]).

use std::{
    fs::{self, File, OpenOptions},
    io::{self, IoSlice, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use dfs_common::checksum::BlockVerifier;
use dfs_sys::failpoint::{self, Failpoint};

use super::{
    ChunkInfo, ChunkWriter, EngineError, WriteOutcome,
    direct::{self, DIRECT_BYTES_MIN, DirectWriter},
    file_per_chunk::EngineInner,
    footer,
    space::Reservation,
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

/// Writes one chunk.
#[derive(Debug)]
pub(super) struct ChunkFileWriter {
    shared: Arc<EngineInner>,
    info: ChunkInfo,
    file: File,
    /// Present if the file bypasses the page cache.
    direct: Option<DirectWriter>,
    tmp: TmpFile,
    verifier: Option<BlockVerifier>,
    written: u64,
    _reservation: Reservation,
}

impl ChunkFileWriter {
    pub(super) fn create(shared: Arc<EngineInner>, info: ChunkInfo) -> Result<Self, EngineError> {
        let reservation = shared.space.reserve(footer::file_bytes(info.length))?;
        let path = shared
            .tmp
            .join(format!("{}-{:08x}", info.id, rand::random::<u32>()));
        let use_direct_io = info.length >= DIRECT_BYTES_MIN;
        let (file, direct) =
            create_file(&path, use_direct_io).map_err(|e| EngineError::io("create", &path, e))?;
        let verifier = Some(BlockVerifier::new(info.block_crcs.clone()));
        let tmp = TmpFile {
            path,
            committed: false,
        };
        Ok(Self {
            shared,
            info,
            file,
            direct,
            tmp,
            verifier,
            written: 0,
            _reservation: reservation,
        })
    }

    fn write_all(&mut self, pieces: &[Bytes]) -> io::Result<()> {
        if let Some(direct_writer) = &mut self.direct {
            return direct_writer.write(&self.file, &self.shared.direct, pieces);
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

impl ChunkWriter for ChunkFileWriter {
    fn append(&mut self, pieces: &[Bytes]) -> Result<(), EngineError> {
        let id = self.info.id;
        self.written += pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
        if self.written > u64::from(self.info.length) {
            return Err(EngineError::Length {
                id,
                expected: self.info.length.into(),
                found: self.written,
            });
        }
        let verifier = self
            .verifier
            .as_mut()
            .expect("taken only by finish, which consumes the writer");
        for piece in pieces {
            verifier
                .update(piece)
                .map_err(|mismatch| EngineError::CorruptInTransit { id, mismatch })?;
        }
        self.write_all(pieces)
            .map_err(|e| EngineError::io("write", &self.tmp.path, e))
    }

    fn finish(mut self: Box<Self>) -> Result<WriteOutcome, EngineError> {
        let id = self.info.id;
        if self.written != u64::from(self.info.length) {
            return Err(EngineError::Length {
                id,
                expected: self.info.length.into(),
                found: self.written,
            });
        }
        let verifier = self.verifier.take().expect("finish runs once");
        verifier
            .finish()
            .map_err(|mismatch| EngineError::CorruptInTransit { id, mismatch })?;
        let io_error = |action| {
            let path = self.tmp.path.clone();
            move |e| EngineError::io(action, path, e)
        };
        let footer = footer::encode(&self.info);
        match self.direct.take() {
            Some(direct_writer) => direct_writer.finish(&self.file, &footer),
            None => self.file.write_all(&footer),
        }
        .map_err(io_error("write the footer of"))?;
        failpoint::hit(Failpoint::ChunkWritten);
        let counters = &self.shared.counters;
        counters.record_write(0, footer::file_bytes(self.info.length));
        counters.record_data_sync();
        self.file.sync_data().map_err(io_error("sync"))?;
        failpoint::hit(Failpoint::ChunkSynced);
        let outcome = self.shared.commit(&self.tmp.path, &self.info)?;
        self.tmp.committed = outcome == WriteOutcome::Created;
        Ok(outcome)
    }
}
