//! The read path.
//!
//! The file resolves a range to spans of immutable chunks, so fetched data can never be outdated.
//! `window` sizes the read-ahead, `read_ahead` runs it, `ranges` fetches the chunk ranges of a set
//! of spans, `blocks` caches small ranges, `fetch` reads and verifies one range from a replica, and
//! `locations` tracks chunks that have moved. This module returns only verified data.

mod blocks;
mod buffer_chain;
mod fetch;
mod hedge;
mod locations;
mod ranges;
mod read_ahead;
mod short_circuit;
mod stats;
mod window;

use std::{fmt, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_common::{ChunkId, ErrorCode};
use tokio::time::Instant;

pub(crate) use blocks::BlockCache;
pub(crate) use blocks::prefetch_blocks;
pub(crate) use fetch::ChunkRange;
pub(crate) use fetch::fetch as fetch_uncached;
pub(crate) use hedge::HedgePolicy;
pub(crate) use locations::LocationCache;
pub(crate) use read_ahead::ReadAhead;
pub(crate) use short_circuit::ShortCircuitReader;
pub(crate) use stats::ReadCounters;
pub use stats::ReadStats;

use crate::{
    ClusterFile, Error,
    file::{Span, SpanData},
};
use ranges::FetchedRanges;
use read_ahead::Batch;

/// Delay before a read is retried whose new capability was rejected too. A storage node may not
/// have received the current keys yet.
const CAPABILITY_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Reads a [`ClusterFile`], including its uncommitted changes, with read-ahead.
pub struct FileReader {
    file: ClusterFile,
    read_ahead: Arc<ReadAhead>,
}

impl fmt::Debug for FileReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("FileReader").field(&self.file.ino()).finish()
    }
}

impl FileReader {
    pub(crate) fn new(file: ClusterFile) -> Self {
        let read_ahead = ReadAhead::new(file.shared());
        Self { file, read_ahead }
    }

    /// Returns the file that is being read.
    #[must_use]
    pub fn file(&self) -> &ClusterFile {
        &self.file
    }

    /// Reads `len` verified bytes at `offset`, or fewer at the end of the file. The result never
    /// mixes two commits. Calls may run concurrently.
    ///
    /// # Errors
    /// `Io` if every replica is corrupt, `Unavailable` if no replica or no leader was reachable
    /// before the deadline, or the file has [failed](ClusterFile#failure).
    pub async fn read_at(&self, offset: u64, len: usize) -> Result<Vec<Bytes>, Error> {
        self.read(offset..offset.saturating_add(len as u64))
            .await
            .map_err(|error| error.context(format!("read inode {}", self.file.ino())))
    }

    async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>, Error> {
        let mut spans = self.file.resolve(range.clone()).await?;
        let mut first_rejected_at = None;
        loop {
            let error = match self.read_spans(&spans).await {
                Ok(data) => return Ok(data),
                Err(error) => error,
            };
            let lost_chunk = match &error {
                Error::ChunkLost { chunk, .. } => Some(*chunk),
                Error::CapabilityRejected { .. } => {
                    if !self.pause_after_rejection(&mut first_rejected_at).await {
                        return Err(error);
                    }
                    Box::pin(self.file.reload(range.clone())).await?;
                    None
                }
                _ if error.code() == ErrorCode::Unavailable
                    && self.file.shared().meta.waits_past_deadline() =>
                {
                    None
                }
                _ => return Err(error),
            };
            // Usually the chunk was overwritten or compacted after its extent was cached.
            if lost_chunk.is_some() {
                Box::pin(self.file.reload(range.clone())).await?;
            }
            spans = self.file.resolve(range.clone()).await?;
            if lost_chunk.is_some_and(|chunk| refers_to(&spans, chunk)) {
                return Err(error);
            }
        }
    }

    /// Returns whether a read whose capability was rejected may be retried. Waits first, unless this
    /// is the read's first rejection.
    async fn pause_after_rejection(&self, first_rejected_at: &mut Option<Instant>) -> bool {
        let Some(since) = *first_rejected_at else {
            *first_rejected_at = Some(Instant::now());
            return true;
        };
        let shared = self.file.shared();
        if since.elapsed() >= shared.options.deadline && !shared.meta.waits_past_deadline() {
            return false;
        }
        let pause = tokio::time::sleep(CAPABILITY_RETRY_DELAY);
        shared.meta.stop.run_until_cancelled(pause).await.is_some()
    }

    async fn read_spans(&self, spans: &[Span]) -> Result<Vec<Bytes>, Error> {
        let started = Instant::now();
        let batches = self.read_ahead.observe(&self.file, spans);
        // A random read usually lies within one chunk, and needs no planning or reassembly.
        if batches.is_empty()
            && let [span] = spans
            && let SpanData::Chunk(chunk, offset) = &span.data
        {
            let shared = self.file.shared();
            let _memory = shared.budget.acquire_for_read(span.length);
            return blocks::fetch_blocks(shared, chunk, *offset as usize, span.length as usize)
                .await;
        }
        self.assemble(spans, batches, started).await
    }

    /// Reads `spans` from `batches`, and fetches whatever they lack. The read began at `started`.
    async fn assemble(
        &self,
        spans: &[Span],
        batches: Vec<Arc<Batch>>,
        started: Instant,
    ) -> Result<Vec<Bytes>, Error> {
        let mut fetched = Vec::new();
        for batch in batches {
            match batch.wait().await {
                Ok(ranges) => fetched.push(ranges),
                // This read has already waited for a whole deadline.
                Err(error)
                    if error.code() == ErrorCode::Unavailable && !batch.started_before(started) =>
                {
                    return Err(error);
                }
                // The error may concern other bytes of the batch. If not, the fetch below repeats it.
                Err(_) => {}
            }
        }
        let missing: Vec<_> = spans
            .iter()
            .filter(|span| !append_span(span, &fetched, &mut Vec::new()))
            .collect();
        if !missing.is_empty() {
            let ranges = FetchedRanges::fetch(self.file.shared(), missing, 0).await?;
            fetched.push(Arc::new(ranges));
        }
        let mut data = Vec::new();
        for span in spans {
            if !append_span(span, &fetched, &mut data) {
                return Err(Error::Internal("a fetched range is incomplete"));
            }
        }
        Ok(data)
    }
}

fn refers_to(spans: &[Span], id: ChunkId) -> bool {
    spans
        .iter()
        .any(|span| matches!(&span.data, SpanData::Chunk(chunk, _) if chunk.id == id))
}

/// Appends the bytes of `span` to `out`. Returns false if `fetched` lacks some of them.
fn append_span(span: &Span, fetched: &[Arc<FetchedRanges>], out: &mut Vec<Bytes>) -> bool {
    match &span.data {
        SpanData::Zeros => append_zeros(span.length as usize, out),
        SpanData::Memory(data) => out.push(data.clone()),
        SpanData::Chunk(chunk, offset) => {
            let mut rest = *offset..offset + span.length;
            while !rest.is_empty() {
                let appended = fetched
                    .iter()
                    .find_map(|ranges| ranges.append_prefix(chunk.id, rest.clone(), out));
                match appended {
                    Some(length) => rest.start += length,
                    None => return false,
                }
            }
        }
    }
    true
}

/// Appends `len` zero bytes to `out`, without allocating them.
fn append_zeros(mut len: usize, out: &mut Vec<Bytes>) {
    static ZEROS: [u8; 256 << 10] = [0; 256 << 10];
    while len > 0 {
        let take = len.min(ZEROS.len());
        out.push(Bytes::from_static(&ZEROS[..take]));
        len -= take;
    }
}
