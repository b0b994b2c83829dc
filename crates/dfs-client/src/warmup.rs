//! Loads whole files into the disk cache.

use std::{
    collections::HashSet,
    fmt,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use dfs_types::{ChunkRef, InodeId};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::{
    ClusterFile, DiskCacheError, Error, Seek,
    data::read::{ChunkFetcher, SpanData, SpanSource as _},
    file::FileContext,
    state::disk_cache::DiskCache,
};

/// Bytes of a file that are resolved to chunks at a time.
const WINDOW_BYTES: u64 = 64 << 20;
/// Maximum number of chunks of one file that are loaded concurrently.
const CONCURRENT_CHUNKS: usize = 8;
/// How many times the layout of a window is fetched again because a chunk was replaced or its
/// capability has expired.
const RELOADS_MAX: usize = 3;

/// Loads a set of files into the disk cache, and detects when they do not fit together. Created by
/// [`Client::start_warmup`](crate::Client::start_warmup).
pub struct CacheWarmup {
    files: Arc<FileContext>,
    fetcher: Arc<ChunkFetcher>,
    /// The logical clock of the cache's index when the warmup started. It identifies the chunks
    /// that have been used since.
    started: u64,
    completed_bytes: AtomicU64,
    fetched_bytes: AtomicU64,
}

impl fmt::Debug for CacheWarmup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CacheWarmup")
            .field("completed_bytes", &self.completed_bytes)
            .finish_non_exhaustive()
    }
}

impl CacheWarmup {
    pub(crate) async fn start(
        files: Arc<FileContext>,
        fetcher: Arc<ChunkFetcher>,
    ) -> Result<Self, Error> {
        let started = disk_cache(&files)?.begin_warmup().await?;
        Ok(Self {
            files,
            fetcher,
            started,
            completed_bytes: AtomicU64::new(0),
            fetched_bytes: AtomicU64::new(0),
        })
    }

    /// Returns how many bytes of file content, including holes, have been processed.
    #[must_use]
    pub fn completed_bytes(&self) -> u64 {
        self.completed_bytes.load(Ordering::Relaxed)
    }

    /// Returns how many bytes were not cached yet, and have been added.
    #[must_use]
    pub fn fetched_bytes(&self) -> u64 {
        self.fetched_bytes.load(Ordering::Relaxed)
    }

    /// Caches every chunk of the committed content of the regular file `ino`. Chunks that are
    /// already cached are verified. Calls may run concurrently, and may be cancelled.
    ///
    /// # Errors
    /// The file cannot be opened or read, or [`Error::DiskCache`]. That includes
    /// [`DiskCacheError::DoesNotFit`] once a chunk that was used since the start of this warmup has
    /// been evicted.
    pub async fn load(&self, ino: InodeId) -> Result<(), Error> {
        let file = ClusterFile::open(&self.files, ino).await?;
        let size = file.size();
        let mut offset = 0;
        while offset < size {
            let start = file.seek(offset, Seek::Data).await?.unwrap_or(size);
            let end = start.saturating_add(WINDOW_BYTES).min(size);
            if start < end {
                self.load_window(&file, start..end).await?;
            }
            self.completed_bytes
                .fetch_add(end - offset, Ordering::Relaxed);
            offset = end;
        }
        Ok(())
    }

    async fn load_window(&self, file: &ClusterFile, range: Range<u64>) -> Result<(), Error> {
        let mut reloads = 0;
        loop {
            let mut seen = HashSet::new();
            let mut loads = Vec::new();
            for span in file.resolve(range.clone()).await? {
                if let SpanData::Chunk(chunk, _) = span.data
                    && seen.insert(chunk.id)
                {
                    loads.push(self.load_chunk(chunk));
                }
            }
            let loads = stream::iter(loads).buffer_unordered(CONCURRENT_CHUNKS);
            match loads.try_collect::<()>().await {
                Err(Error::ChunkLost { .. } | Error::CapabilityRejected { .. })
                    if reloads < RELOADS_MAX =>
                {
                    reloads += 1;
                    file.reload(range.clone()).await?;
                }
                outcome => return outcome,
            }
        }
    }

    /// Loads the whole chunk, even if the file uses only parts of it. A read may fetch the unused
    /// bytes between two extents too, and would otherwise miss the cache.
    async fn load_chunk(&self, chunk: Arc<ChunkRef>) -> Result<(), Error> {
        let cache = disk_cache(&self.files)?;
        let fetch = async {
            let data = self.fetcher.fetch(&chunk, 0, chunk.length as usize).await?;
            Ok::<_, Error>(data.as_slice().to_vec())
        };
        if cache.load(&chunk, fetch).await? {
            self.fetched_bytes
                .fetch_add(chunk.length.into(), Ordering::Relaxed);
        }
        Ok(cache.check_fits(self.started)?)
    }
}

fn disk_cache(files: &FileContext) -> Result<&DiskCache, DiskCacheError> {
    files
        .reader()
        .disk_cache()
        .ok_or(DiskCacheError::NotConfigured)
}
