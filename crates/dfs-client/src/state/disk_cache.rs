//! The local disk cache of chunk data (ADR 0022).
//!
//! `directory` opens and checks the cache directory, `chunk_file` is the on-disk format, `index`
//! orders chunks for eviction, `writer` is the one thread that modifies the directory, and
//! `health` tracks faults.
//!
//! Invariants:
//!
//! - Every block is verified when it is read, so nothing on disk is trusted and nothing is synced.
//! - Only the process that has locked the directory modifies it. Any process may read it.
//! - Only the cache's own threads make system calls on the directory. They are never joined, and a
//!   read waits for them for at most [`READ_TIMEOUT`].

mod chunk_file;
mod directory;
mod health;
mod index;
#[cfg(test)]
mod tests;

mod writer;

use std::{
    io,
    ops::Range,
    path::PathBuf,
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use bytes::Bytes;
use dfs_types::{ChunkRef, ErrorCode, checksum::BLOCK_BYTES, units::ByteSize};
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch},
    time::timeout,
};

pub(crate) use self::chunk_file::CachedEnds;
use self::{
    chunk_file::ChunkKey,
    directory::CacheDirectory,
    health::CacheHealth,
    index::CacheIndex,
    writer::{CacheFill, CacheWriter, WriterJob},
};

/// A read that takes longer is served by the storage nodes, and the cache is bypassed for a while.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
const READ_THREADS: usize = 8;
/// Maximum number of queued reads. Further reads are misses.
const READ_QUEUE_MAX: usize = 4096;
/// Bytes of the client's memory limit per cached chunk. An index entry takes about a quarter of
/// this.
const MEMORY_BYTES_PER_CHUNK: u64 = 512;
/// A *fill* is data that is queued for writing to the cache. Fills up to this size are copied,
/// because a slice of a socket buffer may keep a much larger allocation alive.
const COPIED_FILL_BYTES_MAX: usize = 256 << 10;

/// Location and size of a disk cache. See [`Options::disk_cache`](crate::Options::disk_cache).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskCacheOptions {
    /// Directory on a local file system, created if it is missing. Other users must not be able to
    /// replace it. The cache uses only its subdirectory `dfs-chunks-v2`.
    pub dir: PathBuf,
    /// Maximum disk space, in bytes.
    pub size_bytes: u64,
}

/// State of a disk cache. Counts are totals since the client was created.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct DiskCacheStatus {
    /// Disk space in use, in bytes. 0 until this client has locked and scanned the directory.
    pub used_bytes: u64,
    /// Number of chunks that are cached in whole or in part. Known when `used_bytes` is.
    pub chunks: u64,
    /// Number of chunks that were evicted.
    pub evictions: u64,
    /// Number of I/O errors, timeouts and checksum mismatches.
    pub errors: u64,
    /// Bytes that were not cached because the queue of data that waits to be written to the cache
    /// was full.
    pub dropped_bytes: u64,
    /// Why the cache currently serves no reads or accepts no new data.
    pub problem: Option<DiskCacheError>,
}

/// A fault of the disk cache. It fails a [`CacheWarmup`](crate::CacheWarmup), but never a read.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DiskCacheError {
    /// The client has no disk cache.
    #[error("no disk cache is configured")]
    NotConfigured,
    /// A system call failed.
    #[error("cannot {operation} {}: {source}", path.display())]
    Io {
        /// The failed operation, such as `write to`.
        operation: &'static str,
        /// The directory.
        path: PathBuf,
        /// The error of the system call.
        source: Arc<io::Error>,
    },
    /// Another user could read or replace the cache.
    #[error(
        "cannot use {} for the disk cache: another user has access to it; change its owner and \
         mode, or choose another directory",
        path.display()
    )]
    NotPrivate {
        /// The cache directory, or one of its ancestors.
        path: PathBuf,
    },
    /// Another process has locked the directory. Its data can be read, but none can be added.
    #[error(
        "cannot add data to {}: another process has locked it; give each mount its own cache \
         directory",
        path.display()
    )]
    Locked {
        /// The cache directory.
        path: PathBuf,
    },
    /// A cached block does not match its checksum.
    #[error("a block in {} does not match its checksum", path.display())]
    Corrupt {
        /// The cache directory.
        path: PathBuf,
    },
    /// A read or write did not complete in time.
    #[error("cannot use {}: the disk has not responded for {timeout:?}", path.display())]
    Stalled {
        /// The cache directory.
        path: PathBuf,
        /// The timeout that expired.
        timeout: Duration,
    },
    /// The data needs more space or more files than the cache may use.
    #[error(
        "the data does not fit in the disk cache, which holds at most {} and {chunks_max} chunks, \
         or less if its disk is full",
        ByteSize(*size_bytes)
    )]
    DoesNotFit {
        /// Size of the cache, in bytes.
        size_bytes: u64,
        /// Maximum number of chunks, which depends on the client's memory limit.
        chunks_max: usize,
    },
}

impl DiskCacheError {
    pub(crate) fn code(&self) -> ErrorCode {
        match self {
            Self::NotConfigured => ErrorCode::NotSupported,
            Self::DoesNotFit { .. } => ErrorCode::NoSpace,
            Self::Io { .. }
            | Self::NotPrivate { .. }
            | Self::Locked { .. }
            | Self::Corrupt { .. }
            | Self::Stalled { .. } => ErrorCode::Io,
        }
    }

    fn io(operation: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        Self::Io {
            operation,
            path: path.into(),
            source: Arc::new(source),
        }
    }
}

/// The directory, as seen by readers.
#[derive(Clone)]
enum DirectoryState {
    Opening,
    Open(Arc<CacheDirectory>),
    Unavailable,
}

/// The state that the cache shares with its threads.
struct CacheShared {
    options: DiskCacheOptions,
    chunks_max: usize,
    directory: watch::Sender<DirectoryState>,
    index: Mutex<CacheIndex>,
    health: CacheHealth,
}

impl CacheShared {
    fn does_not_fit(&self) -> DiskCacheError {
        DiskCacheError::DoesNotFit {
            size_bytes: self.options.size_bytes,
            chunks_max: self.chunks_max,
        }
    }
}

struct ReadJob {
    directory: Arc<CacheDirectory>,
    key: ChunkKey,
    range: Range<usize>,
    reply: oneshot::Sender<CachedEnds>,
    /// Lets [`CacheHealth`] observe when a read that has timed out ends.
    _running: Arc<()>,
}

/// A disk cache. Its threads exit when it is dropped.
pub(crate) struct DiskCache {
    shared: Arc<CacheShared>,
    reads: mpsc::SyncSender<ReadJob>,
    /// Bounded by `queue_space`.
    writes: mpsc::Sender<WriterJob>,
    /// One permit per byte of the fill queue.
    queue_space: Arc<Semaphore>,
    queue_bytes: u32,
}

impl DiskCache {
    /// Starts the cache's threads, which open the directory in the background. The index and the
    /// fill queue are sized from `memory_bytes`. The disk counts as hung when one write takes
    /// longer than `write_timeout`.
    ///
    /// # Errors
    /// A thread cannot be started.
    pub(crate) fn start(
        options: DiskCacheOptions,
        memory_bytes: u64,
        write_timeout: Duration,
    ) -> Result<Self, DiskCacheError> {
        let shared = Arc::new(CacheShared {
            chunks_max: usize::try_from(memory_bytes / MEMORY_BYTES_PER_CHUNK)
                .unwrap_or(usize::MAX)
                .max(1),
            directory: watch::Sender::new(DirectoryState::Opening),
            index: Mutex::new(CacheIndex::new()),
            health: CacheHealth::new(options.dir.clone(), write_timeout),
            options,
        });
        let spawn_error =
            |error| DiskCacheError::io("start a thread for", &shared.options.dir, error);
        let (reads, read_jobs) = mpsc::sync_channel(READ_QUEUE_MAX);
        let read_jobs = Arc::new(Mutex::new(read_jobs));
        for _ in 0..READ_THREADS {
            let shared = Arc::clone(&shared);
            let jobs = Arc::clone(&read_jobs);
            thread::Builder::new()
                .name("cache-read".into())
                .spawn(move || serve_reads(&shared, &jobs))
                .map_err(spawn_error)?;
        }
        let (writes, write_jobs) = mpsc::channel();
        let writer = CacheWriter::new(Arc::clone(&shared));
        thread::Builder::new()
            .name("cache-write".into())
            .spawn(move || writer.run(&write_jobs))
            .map_err(spawn_error)?;
        let queue_bytes = (memory_bytes / 8).clamp(BLOCK_BYTES as u64, 1 << 28) as u32;
        Ok(Self {
            shared,
            reads,
            writes,
            queue_space: Arc::new(Semaphore::new(queue_bytes as usize)),
            queue_bytes,
        })
    }

    /// Returns the verified blocks at the start and at the end of `range`, which must be
    /// block-aligned or end at the end of the chunk. Any fault is a miss.
    pub(crate) async fn read(&self, chunk: &ChunkRef, range: Range<usize>) -> CachedEnds {
        let health = &self.shared.health;
        if health.is_bypassed() || !self.shared.index.lock().lookup(chunk.id) {
            return CachedEnds::default();
        }
        let running = Arc::new(());
        let read = async {
            let (reply, response) = oneshot::channel();
            let job = ReadJob {
                directory: self.directory().await?,
                key: ChunkKey::new(chunk),
                range,
                reply,
                _running: Arc::clone(&running),
            };
            self.reads.try_send(job).ok()?;
            response.await.ok()
        };
        match timeout(READ_TIMEOUT, read).await {
            Ok(ends) => ends.unwrap_or_default(),
            Err(_) => {
                health.record_read_timeout(Arc::downgrade(&running));
                CachedEnds::default()
            }
        }
    }

    async fn directory(&self) -> Option<Arc<CacheDirectory>> {
        let mut states = self.shared.directory.subscribe();
        let state = states
            .wait_for(|state| !matches!(state, DirectoryState::Opening))
            .await
            .ok()?;
        match &*state {
            DirectoryState::Open(directory) => Some(Arc::clone(directory)),
            DirectoryState::Opening | DirectoryState::Unavailable => None,
        }
    }

    /// Queues verified blocks that start at `offset` for writing. Drops them if the queue is full.
    pub(crate) fn fill_in_background(&self, chunk: &ChunkRef, offset: usize, pieces: &[Bytes]) {
        if self.shared.health.is_bypassed() {
            return;
        }
        let len = pieces.iter().map(Bytes::len).sum();
        let space = Arc::clone(&self.queue_space).try_acquire_many_owned(self.queue_cost(len));
        let Ok(space) = space else {
            self.shared.health.record_dropped_fill(len);
            return;
        };
        let pieces = if len <= COPIED_FILL_BYTES_MAX {
            vec![Bytes::from(pieces.concat())]
        } else {
            pieces.to_vec()
        };
        let fill = CacheFill {
            key: ChunkKey::new(chunk),
            offset,
            pieces,
            _queue_space: space,
        };
        // If the writer has panicked, its heartbeat stops, which `status` reports.
        let _ = self.writes.send(WriterJob::WriteBehind(fill));
    }

    /// Waits until the directory is locked and scanned, and all queued fills are written. Returns
    /// the logical time to pass to [`Self::check_fits`].
    pub(crate) async fn begin_warmup(&self) -> Result<u64, DiskCacheError> {
        self.flush().await?;
        Ok(self.shared.index.lock().clock())
    }

    /// Caches the whole of `chunk`, awaiting `fetch` for its data unless it is cached already.
    /// Returns whether it was fetched.
    pub(crate) async fn load<E: From<DiskCacheError>>(
        &self,
        chunk: &ChunkRef,
        fetch: impl Future<Output = Result<Vec<Bytes>, E>>,
    ) -> Result<bool, E> {
        let len = chunk.length as usize;
        // Reserving first bounds the memory of the read and the fetch too.
        let space = self.reserve(len).await?;
        if self.read(chunk, 0..len).await.head.len() >= len {
            return Ok(false);
        }
        let fill = CacheFill {
            key: ChunkKey::new(chunk),
            offset: 0,
            pieces: fetch.await?,
            _queue_space: space,
        };
        self.write(fill).await?;
        Ok(true)
    }

    /// Fails if a chunk that was used after the logical time `since` has been evicted.
    pub(crate) fn check_fits(&self, since: u64) -> Result<(), DiskCacheError> {
        if self.shared.index.lock().has_evicted_use_after(since) {
            return Err(self.shared.does_not_fit());
        }
        Ok(())
    }

    fn queue_cost(&self, len: usize) -> u32 {
        len.clamp(BLOCK_BYTES, self.queue_bytes as usize) as u32
    }

    /// Waits for `len` bytes of queue space. Waiters take precedence over
    /// [`Self::fill_in_background`].
    async fn reserve(&self, len: usize) -> Result<OwnedSemaphorePermit, DiskCacheError> {
        let space = Arc::clone(&self.queue_space).acquire_many_owned(self.queue_cost(len));
        let space = self.shared.health.while_writer_responds(space).await?;
        Ok(space.expect("the semaphore is never closed"))
    }

    /// Writes blocks, and waits for the result.
    async fn write(&self, fill: CacheFill) -> Result<(), DiskCacheError> {
        self.call_writer(|reply| WriterJob::Write(fill, reply))
            .await
    }

    /// Waits until the directory is locked and scanned, and all queued fills are written.
    async fn flush(&self) -> Result<(), DiskCacheError> {
        self.call_writer(WriterJob::Flush).await
    }

    async fn call_writer(
        &self,
        job: impl FnOnce(oneshot::Sender<Result<(), DiskCacheError>>) -> WriterJob,
    ) -> Result<(), DiskCacheError> {
        let (reply, response) = oneshot::channel();
        // A failure drops `reply`, and is reported below.
        let _ = self.writes.send(job(reply));
        let response = self.shared.health.while_writer_responds(response).await?;
        response.map_err(|_| {
            let cause = io::Error::other("the writer thread has exited");
            DiskCacheError::io("write to", &self.shared.options.dir, cause)
        })?
    }

    pub(crate) fn status(&self) -> DiskCacheStatus {
        let status = self.shared.health.status();
        let index = self.shared.index.lock();
        DiskCacheStatus {
            used_bytes: index.used_bytes(),
            chunks: index.chunks() as u64,
            evictions: index.evictions(),
            ..status
        }
    }
}

fn serve_reads(shared: &CacheShared, jobs: &Mutex<mpsc::Receiver<ReadJob>>) {
    loop {
        let Ok(job) = jobs.lock().recv() else {
            return;
        };
        if job.reply.is_closed() {
            continue;
        }
        let outcome = job
            .directory
            .open_for_read(job.key.id())
            .and_then(|file| chunk_file::read(&file, &job.key, job.range));
        let ends = match outcome {
            Ok((ends, corrupt_blocks)) => {
                if corrupt_blocks > 0 {
                    let path = shared.options.dir.clone();
                    shared
                        .health
                        .record_error(&DiskCacheError::Corrupt { path });
                }
                ends
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => CachedEnds::default(),
            Err(error) => {
                let error = DiskCacheError::io("read from", &shared.options.dir, error);
                shared.health.record_error(&error);
                CachedEnds::default()
            }
        };
        // The reader may have timed out.
        let _ = job.reply.send(ends);
    }
}
