//! The thread that opens, locks and scans the cache directory, writes chunk files and evicts them.

use std::{
    collections::VecDeque,
    io,
    os::unix::fs::MetadataExt as _,
    sync::{
        Arc,
        mpsc::{Receiver, RecvTimeoutError},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use dfs_types::ChunkId;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::{
    CacheShared, DirectoryState, DiskCacheError,
    chunk_file::{self, ChunkKey, UNCACHED_BYTES_MIN},
    directory::CacheDirectory,
    index::{ChunkList, FILE_OVERHEAD_BYTES},
};

/// Interval between attempts to open or lock the directory, and between checks that it still
/// exists.
pub(super) const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of later large writes after which a file's write-back has usually finished, so that its
/// pages can be dropped.
const WRITE_BACK_FILES: usize = 32;

/// Verified blocks that wait to be written to the cache.
pub(super) struct CacheFill {
    pub(super) key: ChunkKey,
    /// Offset of the first block in the chunk.
    pub(super) offset: usize,
    pub(super) pieces: Vec<Bytes>,
    pub(super) _queue_space: OwnedSemaphorePermit,
}

pub(super) enum WriterJob {
    WriteBehind(CacheFill),
    Write(CacheFill, oneshot::Sender<Result<(), DiskCacheError>>),
    /// Responds with whether the directory is locked and scanned.
    Flush(oneshot::Sender<Result<(), DiskCacheError>>),
}

pub(super) struct CacheWriter {
    shared: Arc<CacheShared>,
    /// Files whose write-back has been started, oldest first.
    writing_back: VecDeque<ChunkId>,
    /// Makes the pieces of a fill contiguous.
    buffer: Vec<u8>,
}

impl CacheWriter {
    pub(super) fn new(shared: Arc<CacheShared>) -> Self {
        Self {
            shared,
            writing_back: VecDeque::new(),
            buffer: Vec::new(),
        }
    }

    /// Serves jobs until the sender is dropped.
    pub(super) fn run(mut self, jobs: &Receiver<WriterJob>) {
        let mut directory = self.acquire();
        let mut maintained_at = Instant::now();
        loop {
            self.shared.health.record_writer_heartbeat();
            let job = match jobs.recv_timeout(MAINTENANCE_INTERVAL) {
                Ok(job) => Some(job),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            let is_flush = matches!(job, Some(WriterJob::Flush(_)));
            if is_flush || maintained_at.elapsed() >= MAINTENANCE_INTERVAL {
                if !directory.as_ref().is_ok_and(|dir| !dir.is_removed()) {
                    directory = self.acquire();
                }
                maintained_at = Instant::now();
            }
            // `write` and `acquire` have recorded their errors, and a waiter may have given up.
            match (job, &directory) {
                (Some(WriterJob::WriteBehind(fill)), Ok(dir)) => drop(self.write(dir, &fill)),
                (Some(WriterJob::Write(fill, reply)), Ok(dir)) => {
                    drop(reply.send(self.write(dir, &fill)));
                }
                (Some(WriterJob::Flush(reply)), Ok(_)) => drop(reply.send(Ok(()))),
                (Some(WriterJob::Write(_, reply) | WriterJob::Flush(reply)), Err(error)) => {
                    drop(reply.send(Err(error.clone())));
                }
                (None, Ok(dir)) => self.release_written_pages(dir, 0),
                (Some(WriterJob::WriteBehind(_)) | None, Err(_)) => {}
            }
        }
    }

    /// Opens, locks and scans the directory, and records the outcome.
    fn acquire(&self) -> Result<Arc<CacheDirectory>, DiskCacheError> {
        self.shared.index.lock().unload();
        let outcome = self.try_acquire();
        let health = &self.shared.health;
        match &outcome {
            // `Locked` is not counted as an error. It is expected while the previous FUSE server
            // process of a mount is exiting.
            Ok(_) | Err(DiskCacheError::Locked { .. }) => {}
            Err(error) => health.record_error(error),
        }
        health.set_writer_problem(outcome.as_ref().err().cloned());
        outcome
    }

    fn try_acquire(&self) -> Result<Arc<CacheDirectory>, DiskCacheError> {
        let path = &self.shared.options.dir;
        let opened = CacheDirectory::open(path).map(Arc::new);
        // Reads need neither the lock nor the index.
        self.shared.directory.send_replace(match &opened {
            Ok(dir) => DirectoryState::Open(Arc::clone(dir)),
            Err(_) => DirectoryState::Unavailable,
        });
        let dir = opened?;
        let is_locked = dir
            .try_lock()
            .map_err(|error| DiskCacheError::io("lock", path, error))?;
        if !is_locked {
            return Err(DiskCacheError::Locked { path: path.clone() });
        }
        self.load_index(&dir)
            .map_err(|error| DiskCacheError::io("scan", path, error))?;
        Ok(dir)
    }

    /// Builds the index, and enforces limits that have been lowered since the files were written.
    fn load_index(&self, dir: &CacheDirectory) -> io::Result<()> {
        let mut found = Vec::new();
        dir.scan(|chunk| {
            self.shared.health.record_writer_heartbeat();
            if found.len() < self.shared.chunks_max {
                found.push(chunk);
            } else if let Err(error) = dir.remove(chunk.id) {
                self.record_eviction_error(error);
            }
        })?;
        found.sort_unstable_by_key(|chunk| chunk.last_used_s);
        let list = ChunkList::new(found.iter().map(|chunk| (chunk.id, chunk.allocated_bytes)));
        self.shared.index.lock().load(list);
        // A read-only disk can still serve reads.
        if let Err(error) = self.evict(dir, self.shared.options.size_bytes, self.shared.chunks_max)
        {
            self.record_eviction_error(error);
        }
        Ok(())
    }

    fn record_eviction_error(&self, error: io::Error) {
        let error = DiskCacheError::io("evict data from", &self.shared.options.dir, error);
        self.shared.health.record_error(&error);
    }

    /// Evicts chunks until at most `bytes_max` and `chunks_max` are in use.
    fn evict(&self, dir: &CacheDirectory, bytes_max: u64, chunks_max: usize) -> io::Result<()> {
        loop {
            let index = self.shared.index.lock();
            let is_over = index.used_bytes() > bytes_max || index.chunks() > chunks_max;
            let Some(id) = index.least_recently_used().filter(|_| is_over) else {
                return Ok(());
            };
            drop(index);
            dir.remove(id)?;
            self.shared.index.lock().record_eviction(id);
            self.shared.health.record_writer_heartbeat();
        }
    }

    /// Writes a fill, and records the outcome.
    fn write(&mut self, dir: &CacheDirectory, fill: &CacheFill) -> Result<(), DiskCacheError> {
        self.buffer.clear();
        for piece in &fill.pieces {
            self.buffer.extend_from_slice(piece);
        }
        let needed = chunk_file::space_needed(self.buffer.len()) + FILE_OVERHEAD_BYTES;
        if needed > self.shared.options.size_bytes {
            return Err(self.shared.does_not_fit());
        }
        let outcome = self
            .evict_and_write(dir, fill, needed)
            .map_err(|error| DiskCacheError::io("write to", &self.shared.options.dir, error));
        let health = &self.shared.health;
        if let Err(error) = &outcome {
            health.record_error(error);
        }
        health.set_writer_problem(outcome.as_ref().err().cloned());
        self.release_written_pages(dir, WRITE_BACK_FILES);
        outcome
    }

    fn evict_and_write(
        &mut self,
        dir: &CacheDirectory,
        fill: &CacheFill,
        needed: u64,
    ) -> io::Result<()> {
        let is_cached = self.shared.index.lock().lookup(fill.key.id());
        let chunks_max = self.shared.chunks_max - usize::from(!is_cached);
        self.evict(dir, self.shared.options.size_bytes - needed, chunks_max)?;
        match self.write_buffer(dir, fill) {
            // The disk has filled up before the cache has reached its configured size. Evict
            // anyway, or the content of the cache would never change again.
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
                ) =>
            {
                let used_bytes = self.shared.index.lock().used_bytes();
                self.evict(dir, used_bytes.saturating_sub(needed), usize::MAX)?;
                self.write_buffer(dir, fill)
            }
            outcome => outcome,
        }
    }

    fn write_buffer(&mut self, dir: &CacheDirectory, fill: &CacheFill) -> io::Result<()> {
        let id = fill.key.id();
        let file = dir.open_for_write(id)?;
        let outcome = chunk_file::write(&file, &fill.key, fill.offset, &self.buffer);
        // A failed write may have allocated space too. Some file systems report allocated blocks
        // only later, so count at least the bytes that were written.
        let written_bytes = outcome.as_ref().map_or(0, |()| self.buffer.len() as u64);
        let allocated_bytes = written_bytes.max(file.metadata()?.blocks() * 512);
        self.shared.index.lock().record_write(id, allocated_bytes);
        if self.buffer.len() >= UNCACHED_BYTES_MIN {
            chunk_file::release_pages(&file);
            self.writing_back.push_back(id);
        }
        outcome
    }

    /// Drops the pages of written files from the page cache, except for the newest `kept_files`.
    fn release_written_pages(&mut self, dir: &CacheDirectory, kept_files: usize) {
        let count = self.writing_back.len().saturating_sub(kept_files);
        for id in self.writing_back.drain(..count) {
            // The file may have been evicted.
            if let Ok(file) = dir.open_for_read(id) {
                chunk_file::release_pages(&file);
            }
        }
    }
}
