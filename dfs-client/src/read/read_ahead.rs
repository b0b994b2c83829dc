//! The read-ahead of one reader: batches of the file that are fetched by background tasks.
//!
//! Batches are scheduled by file offset and do not overlap. Their data is looked up by chunk, so a
//! batch needs no invalidation when the file changes: it merely stops being useful.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use dfs_rpc::request_id;
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, watch},
    task::AbortHandle,
    time::Instant,
};

use super::{
    ranges::FetchedRanges,
    window::{AccessPattern, ReadStreams},
};
use crate::{
    ClusterFile, Error,
    budget::ReadPermit,
    client::ClientInner,
    file::{Span, SpanData},
};

/// Largest batch, in bytes. Larger chunks are fetched in several parts, which are verified by block
/// CRCs.
const BATCH_BYTES_MAX: u64 = 4 << 20;
/// Smallest batch of read-ahead, in bytes.
const BATCH_BYTES_MIN: u64 = 128 << 10;
/// Minimum size of a reader's first fetch: enough for `head` and `file`, and small enough to be
/// fast.
const FIRST_FETCH_BYTES: u64 = 256 << 10;
/// Minimum size of a demand fetch that cannot wait for a whole chunk.
const DEMAND_FETCH_BYTES: u64 = 1 << 20;
/// Idle time after which a reader frees its batches.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

type BatchResult = Result<Arc<FetchedRanges>, Error>;

/// A fetch of a range of the file. Dropping it cancels the fetch and frees its memory.
pub(super) struct Batch {
    range: Range<u64>,
    started: Instant,
    result: watch::Receiver<Option<BatchResult>>,
    task: AbortHandle,
    _memory: ReadPermit,
}

impl Batch {
    /// Starts the fetch, after acquiring a permit from `queue` if one is given.
    fn start(
        file: &ClusterFile,
        range: Range<u64>,
        memory: ReadPermit,
        queue: Option<Arc<Semaphore>>,
    ) -> Arc<Self> {
        let (sender, result) = watch::channel(None);
        let fetch = fetch_batch(file.clone(), range.clone(), queue);
        let task = file
            .shared()
            .meta
            .tasks
            .spawn(request_id::propagate(async move {
                sender.send_replace(Some(fetch.await));
            }));
        Arc::new(Self {
            range,
            started: Instant::now(),
            result,
            task: task.abort_handle(),
            _memory: memory,
        })
    }

    /// Returns whether the fetch started before `moment`, and so times out earlier than a read that
    /// started then.
    pub(super) fn started_before(&self, moment: Instant) -> bool {
        self.started < moment
    }

    fn is_ready(&self) -> bool {
        self.result.borrow().is_some()
    }

    fn has_failed(&self) -> bool {
        matches!(*self.result.borrow(), Some(Err(_)))
    }

    pub(super) async fn wait(&self) -> BatchResult {
        let mut receiver = self.result.clone();
        let result = receiver.wait_for(Option::is_some).await.ok();
        let result = result.and_then(|result| result.clone());
        result.unwrap_or(Err(Error::Internal(
            "a read-ahead task has ended without a result",
        )))
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn fetch_batch(
    file: ClusterFile,
    range: Range<u64>,
    queue: Option<Arc<Semaphore>>,
) -> BatchResult {
    let _permit = match queue {
        Some(queue) => queue.acquire_owned().await.ok(),
        None => None,
    };
    let reserved_bytes = range.end - range.start;
    let mut spans = file.resolve(range).await?;
    spans.retain(is_remote);
    let ranges =
        FetchedRanges::fetch(file.shared(), spans.iter().collect(), reserved_bytes).await?;
    Ok(Arc::new(ranges))
}

fn is_remote(span: &Span) -> bool {
    matches!(span.data, SpanData::Chunk(..))
}

pub(crate) struct ReadAhead {
    state: Mutex<ReadAheadState>,
}

impl ReadAhead {
    pub(super) fn new(shared: &Arc<ClientInner>) -> Arc<Self> {
        let batch_bytes = BATCH_BYTES_MAX.min(shared.settings().chunk_size.into());
        let state = ReadAheadState {
            streams: ReadStreams::new(batch_bytes, shared.options.read_ahead_max_bytes),
            batches: BTreeMap::new(),
            batch_bytes,
            queue: Arc::new(Semaphore::new(shared.options.parallel_downloads.max(1))),
            last_read_at: Instant::now(),
        };
        let read_ahead = Arc::new(Self {
            state: Mutex::new(state),
        });
        shared.register_reader(&read_ahead);
        read_ahead
    }

    /// Frees the batches if the reader is idle.
    pub(crate) fn prune(&self) {
        let mut state = self.state.lock();
        // A read in progress holds references to its batches, and may wait for a long time.
        if state
            .batches
            .values()
            .any(|batch| Arc::strong_count(batch) > 1)
        {
            state.last_read_at = Instant::now();
        } else if state.last_read_at.elapsed() >= IDLE_TIMEOUT {
            state.batches.clear();
        }
    }

    /// Records a read of `spans`, starts read-ahead, and returns the batches that the read should
    /// wait for. The caller fetches whatever they lack.
    pub(super) fn observe(&self, file: &ClusterFile, spans: &[Span]) -> Vec<Arc<Batch>> {
        let (Some(first), Some(last)) = (spans.first(), spans.last()) else {
            return Vec::new();
        };
        let range = first.offset..last.offset + last.length;
        let mut state = self.state.lock();
        let pattern = state.record_read(file, range.clone());
        if !spans.iter().any(is_remote) {
            return Vec::new();
        }
        // A read to the end of the file leaves nothing to fetch ahead, so it needs no task.
        let starts_batches = match pattern {
            AccessPattern::Random => false,
            AccessPattern::First => range.start == 0 && range.end < file.size(),
            AccessPattern::Sequential => true,
        };
        let mut batches = Vec::new();
        let mut at = range.start;
        while at < range.end {
            let batch = match state.batch_at(at) {
                Some(batch) => batch,
                None if starts_batches => state.fetch_on_demand(file, at..range.end, pattern),
                None => break,
            };
            at = batch.range.end;
            batches.push(batch);
        }
        if starts_batches && state.streams.current().is_streaming() {
            if !batches.iter().all(|batch| batch.is_ready()) {
                state.streams.current().grow();
            }
            state.read_ahead(file, range.end);
        }
        batches
    }
}

struct ReadAheadState {
    streams: ReadStreams,
    /// By start offset.
    batches: BTreeMap<u64, Arc<Batch>>,
    /// Size of a full batch.
    batch_bytes: u64,
    /// Limits the number of concurrent read-ahead batches.
    queue: Arc<Semaphore>,
    last_read_at: Instant,
}

impl ReadAheadState {
    /// Classifies a read, and drops the batches that no stream needs any more.
    fn record_read(&mut self, file: &ClusterFile, read: Range<u64>) -> AccessPattern {
        self.last_read_at = Instant::now();
        let is_buffered = self.batch_at(read.start).is_some();
        let pattern = self.streams.observe(read.start, read.end, is_buffered);
        let is_memory_scarce = file.shared().budget.is_far_exceeded();
        self.batches.retain(|_, batch| {
            let Range { start, end } = batch.range;
            self.streams.is_needed(start, end, is_memory_scarce)
                || (start < read.end && end > read.start)
        });
        pattern
    }

    fn batch_at(&mut self, at: u64) -> Option<Arc<Batch>> {
        let (&start, batch) = self.batches.range(..=at).next_back()?;
        if batch.range.end <= at {
            return None;
        }
        if batch.has_failed() {
            self.batches.remove(&start);
            return None;
        }
        Some(batch.clone())
    }

    /// Returns the range of a new batch of at most `length` bytes at `start`.
    fn batch_range(&self, file: &ClusterFile, start: u64, length: u64) -> Range<u64> {
        let next_batch = self.batches.range(start..).next();
        let end = (start + length.min(self.batch_bytes))
            .min(next_batch.map_or(u64::MAX, |(start, _)| *start))
            // The file may have shrunk since the read was resolved.
            .min(file.size().max(start + 1));
        start..file.align_to_extents(start..end)
    }

    /// Starts a batch at the beginning of `needed`, for which a read is waiting.
    fn fetch_on_demand(
        &mut self,
        file: &ClusterFile,
        needed: Range<u64>,
        pattern: AccessPattern,
    ) -> Arc<Batch> {
        let budget = &file.shared().budget;
        let stream = self.streams.current();
        // A demand fetch always gets its memory, so keep it small if the budget is far exceeded.
        let min_bytes = if pattern == AccessPattern::First || budget.is_far_exceeded() {
            FIRST_FETCH_BYTES
        } else if stream.is_ramping_up() {
            DEMAND_FETCH_BYTES.min(stream.window())
        } else {
            self.batch_bytes
        };
        let range = self.batch_range(file, needed.start, min_bytes.max(needed.end - needed.start));
        let memory = budget.acquire_for_read(range.end - range.start);
        let batch = Batch::start(file, range, memory, None);
        self.batches.insert(needed.start, batch.clone());
        batch
    }

    /// Starts read-ahead from `start`, as far as the memory budget allows.
    fn read_ahead(&mut self, file: &ClusterFile, start: u64) {
        let window = self.streams.current().window();
        let is_ramping_up = self.streams.current().is_ramping_up();
        let size = file.size();
        let target = start.saturating_add(window).min(size);
        let mut at = start;
        while at < target {
            if let Some(batch) = self.batch_at(at) {
                at = batch.range.end;
                continue;
            }
            // Fetch a small window in halves, or each read would start a tiny batch.
            if is_ramping_up && target - at < window / 2 && target < size {
                return;
            }
            let range = self.batch_range(file, at, window.max(BATCH_BYTES_MIN));
            let Some(memory) = file.shared().budget.try_acquire_for_read(range.end - at) else {
                self.streams.current().shrink();
                return;
            };
            let batch = Batch::start(file, range, memory, Some(self.queue.clone()));
            at = batch.range.end;
            self.batches.insert(batch.range.start, batch);
        }
    }
}
