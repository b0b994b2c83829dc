//! The read-ahead of one reader: batches of the file that are fetched by background tasks.
//!
//! The *window* is the range ahead of the reader that is to be fetched (see `window`). Batches are
//! scheduled by file offset and do not overlap. Their data is looked up by chunk id, and chunks are
//! immutable, so a batch needs no invalidation when the file changes: it merely stops being useful.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use dfs_rpc::request_id;
use dfs_types::ErrorCode;
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, watch},
    task::AbortHandle,
    time::Instant,
};

use super::{
    blocks::ChunkReader,
    ranges::FetchedRanges,
    span::{Span, SpanData, SpanSource},
    window::{AccessPattern, AccessTracker},
};
use crate::{
    Error,
    base::budget::{ClientMemory, ReadPermit},
    connection::meta_client::MetaClient,
};

/// Largest batch, in bytes. Larger chunks are fetched in several parts, which are verified by block
/// CRCs.
const BATCH_BYTES_MAX: u64 = 4 << 20;
/// Number of concurrent read-ahead batches that a reader may have however small its window is.
const CONCURRENT_BATCHES_MIN: u64 = 8;
/// Minimum size of a reader's first fetch: enough for the commands `head` and `file`, and small
/// enough to be fast.
const FIRST_FETCH_BYTES: u64 = 256 << 10;
/// Idle time after which a reader frees its batches.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which idle readers are looked for.
const PRUNE_INTERVAL: Duration = Duration::from_secs(2);

type BatchResult = Result<Arc<FetchedRanges>, Error>;

/// A fetch of a range of the file. Dropping it cancels the fetch and frees its memory.
struct Batch {
    range: Range<u64>,
    started: Instant,
    result: watch::Receiver<Option<BatchResult>>,
    task: AbortHandle,
    _memory: ReadPermit,
}

impl Batch {
    /// Returns whether the fetch started before `moment`, and so times out earlier than a read that
    /// started then.
    fn started_before(&self, moment: Instant) -> bool {
        self.started < moment
    }

    fn is_ready(&self) -> bool {
        self.result.borrow().is_some()
    }

    fn has_failed(&self) -> bool {
        matches!(*self.result.borrow(), Some(Err(_)))
    }

    async fn wait(&self) -> BatchResult {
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

fn is_remote(span: &Span) -> bool {
    matches!(span.data, SpanData::Chunk(..))
}

/// What the readers of one client share: the chunk reader and the memory budget.
pub(crate) struct ReadAheadPool {
    meta: Arc<MetaClient>,
    chunks: ChunkReader,
    budget: Arc<ClientMemory>,
    readers: Mutex<Vec<Weak<ReadAhead>>>,
}

impl ReadAheadPool {
    /// Creates the pool, and starts the task that frees the batches of idle readers.
    pub(crate) fn start(
        meta: Arc<MetaClient>,
        chunks: ChunkReader,
        budget: Arc<ClientMemory>,
    ) -> Arc<Self> {
        let pool = Arc::new(Self {
            meta,
            chunks,
            budget,
            readers: Mutex::default(),
        });
        let prune = Box::pin(Self::prune_idle_readers(Arc::downgrade(&pool)));
        pool.meta.tasks().spawn_until_stopped(prune);
        pool
    }

    pub(crate) fn chunks(&self) -> &ChunkReader {
        &self.chunks
    }

    async fn prune_idle_readers(pool: Weak<Self>) {
        loop {
            tokio::time::sleep(PRUNE_INTERVAL).await;
            let Some(pool) = pool.upgrade() else {
                return;
            };
            pool.readers.lock().retain(|reader| {
                let reader = reader.upgrade();
                reader.inspect(|reader| reader.prune()).is_some()
            });
        }
    }

    /// Starts the fetch of `range` of `file`, after acquiring a permit from `queue` if one is
    /// given.
    fn start_batch(
        self: &Arc<Self>,
        file: &impl SpanSource,
        range: Range<u64>,
        memory: ReadPermit,
        queue: Option<Arc<Semaphore>>,
    ) -> Arc<Batch> {
        let (sender, result) = watch::channel(None);
        let fetch = self.clone().fetch_batch(file.clone(), range.clone(), queue);
        let task = self.meta.tasks().spawn(request_id::propagate(async move {
            sender.send_replace(Some(fetch.await));
        }));
        Arc::new(Batch {
            range,
            started: Instant::now(),
            result,
            task: task.abort_handle(),
            _memory: memory,
        })
    }

    async fn fetch_batch(
        self: Arc<Self>,
        file: impl SpanSource,
        range: Range<u64>,
        queue: Option<Arc<Semaphore>>,
    ) -> BatchResult {
        let _permit = match queue {
            Some(queue) => queue.acquire_owned().await.ok(),
            None => None,
        };
        let reserved_bytes = range.end - range.start;
        let spans = file.resolve(range).await?;
        let remote = spans.iter().filter(|span| is_remote(span)).collect();
        let ranges =
            FetchedRanges::fetch(&self.chunks, &self.budget, remote, reserved_bytes).await?;
        Ok(Arc::new(ranges))
    }
}

/// Reads the spans of one reader, and fetches ahead of them.
pub(crate) struct ReadAhead {
    pool: Arc<ReadAheadPool>,
    state: Mutex<ReadAheadState>,
}

impl ReadAhead {
    pub(crate) fn new(pool: &Arc<ReadAheadPool>) -> Arc<Self> {
        let options = pool.meta.options();
        let batch_bytes = BATCH_BYTES_MAX.min(pool.meta.settings().chunk_size.into());
        // A whole window of full batches may be in flight, or a larger window would not make up for
        // a longer round trip. A cluster with small chunks gets no more concurrent requests than
        // one with full batches, because a request costs a storage node a seek and a place in its
        // queue, whatever its size.
        let concurrent_batches =
            (options.read_ahead_max_bytes / BATCH_BYTES_MAX).max(CONCURRENT_BATCHES_MIN);
        let state = ReadAheadState {
            pool: pool.clone(),
            tracker: AccessTracker::new(2 * batch_bytes, options.read_ahead_max_bytes),
            batches: BTreeMap::new(),
            batch_bytes,
            queue: Arc::new(Semaphore::new(concurrent_batches as usize)),
            last_read_at: Instant::now(),
        };
        let read_ahead = Arc::new(Self {
            pool: pool.clone(),
            state: Mutex::new(state),
        });
        pool.readers.lock().push(Arc::downgrade(&read_ahead));
        read_ahead
    }

    /// Returns the verified data of `spans`, which are consecutive spans of `file`.
    pub(crate) async fn read(
        &self,
        file: &impl SpanSource,
        spans: &[Span],
    ) -> Result<Vec<Bytes>, Error> {
        let started = Instant::now();
        let batches = self.observe(file, spans);
        // A random read usually lies within one chunk, and needs no planning or reassembly.
        if batches.is_empty()
            && let [span] = spans
            && let SpanData::Chunk(chunk, offset) = &span.data
        {
            let _memory = self.pool.budget.acquire_for_read(span.length);
            return self
                .pool
                .chunks
                .read(chunk, *offset as usize, span.length as usize)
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
                // The batch started no earlier than this read, so the read has already waited for a
                // whole deadline.
                Err(error)
                    if error.code() == ErrorCode::Unavailable && !batch.started_before(started) =>
                {
                    return Err(error);
                }
                // The error may concern bytes of the batch that this read does not need. Otherwise
                // the fetch below fails with the same error.
                Err(_) => {}
            }
        }
        let missing: Vec<_> = spans
            .iter()
            .filter(|span| !append_span(span, &fetched, &mut Vec::new()))
            .collect();
        if !missing.is_empty() {
            let ranges =
                FetchedRanges::fetch(&self.pool.chunks, &self.pool.budget, missing, 0).await?;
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

    /// Frees the batches if the reader is idle.
    fn prune(&self) {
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
    fn observe(&self, file: &impl SpanSource, spans: &[Span]) -> Vec<Arc<Batch>> {
        let (Some(first), Some(last)) = (spans.first(), spans.last()) else {
            return Vec::new();
        };
        let range = first.offset..last.offset + last.length;
        let mut state = self.state.lock();
        let pattern = state.record_read(range.clone());
        if !spans.iter().any(is_remote) {
            return Vec::new();
        }
        let demand_bytes = state.demand_bytes(file, &range, pattern);
        let mut batches = Vec::new();
        let mut at = range.start;
        while at < range.end {
            let batch = match state.batch_at(at) {
                Some(batch) => Some(batch),
                // No later read would use this data, so the caller fetches it directly, without a
                // background task.
                None if demand_bytes == 0 && batches.is_empty() => None,
                None => state.fetch_on_demand(file, at, demand_bytes.max(range.end - at)),
            };
            let Some(batch) = batch else {
                break;
            };
            at = batch.range.end;
            batches.push(batch);
        }
        if pattern == AccessPattern::Sequential {
            if !batches.iter().all(|batch| batch.is_ready()) {
                state.tracker.grow();
            }
            state.read_ahead(file);
        }
        batches
    }
}

struct ReadAheadState {
    pool: Arc<ReadAheadPool>,
    tracker: AccessTracker,
    /// By start offset.
    batches: BTreeMap<u64, Arc<Batch>>,
    /// Size of a full batch.
    batch_bytes: u64,
    /// Limits the number of concurrent read-ahead batches.
    queue: Arc<Semaphore>,
    last_read_at: Instant,
}

impl ReadAheadState {
    /// Classifies a read, and drops the batches that no sequential run of reads needs any more.
    fn record_read(&mut self, read: Range<u64>) -> AccessPattern {
        self.last_read_at = Instant::now();
        let pattern = self.tracker.observe(read.clone());
        let has_room = self.pool.budget.has_room_for(self.batch_bytes);
        self.batches.retain(|_, batch| {
            self.tracker.is_ahead(&batch.range)
                || (batch.range.start < read.end && batch.range.end > read.start)
                || (self.tracker.is_just_behind(&batch.range) && has_room)
        });
        pattern
    }

    /// Returns the size to which a fetch for `read` is extended so that it also serves the
    /// following reads, or 0 if only `read` is fetched.
    fn demand_bytes(
        &self,
        file: &impl SpanSource,
        read: &Range<u64>,
        pattern: AccessPattern,
    ) -> u64 {
        let has_room = self.pool.budget.has_room_for(self.batch_bytes);
        match pattern {
            AccessPattern::First if read.end < FIRST_FETCH_BYTES.min(file.size()) => {
                FIRST_FETCH_BYTES
            }
            // A first read this large is not just for a file header, so fetch the whole chunk now.
            // Fetching its rest later would cost another seek.
            AccessPattern::First if read.end > FIRST_FETCH_BYTES && has_room => self.batch_bytes,
            AccessPattern::First | AccessPattern::Random => 0,
            // Memory is scarce, but a small batch may still fit. It saves most of the requests of a
            // reader that reads small pieces.
            AccessPattern::Sequential if !has_room => self.refill_bytes().min(FIRST_FETCH_BYTES),
            AccessPattern::Sequential => self.refill_bytes(),
        }
    }

    /// Returns the unit in which the current window is fetched. Topping the window up after every
    /// read would take as many requests as there are reads.
    fn refill_bytes(&self) -> u64 {
        let window = self.tracker.window();
        match window.end - window.start {
            length if length >= self.batch_bytes => self.batch_bytes,
            length => length / 2,
        }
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
    fn batch_range(&self, file: &impl SpanSource, start: u64, length: u64) -> Range<u64> {
        let next_batch = self.batches.range(start..).next();
        let end = (start + length.min(self.batch_bytes))
            .min(next_batch.map_or(u64::MAX, |(start, _)| *start))
            // The file may have shrunk since the read was resolved.
            .min(file.size().max(start + 1));
        start..file.align_to_extents(start..end)
    }

    /// Starts a batch of at most `length` bytes at `start`, for which a read is waiting. Returns
    /// `None` if the memory budget has no room for it.
    fn fetch_on_demand(
        &mut self,
        file: &impl SpanSource,
        start: u64,
        length: u64,
    ) -> Option<Arc<Batch>> {
        let range = self.batch_range(file, start, length);
        let memory = self.pool.budget.try_acquire_for_read(range.end - start)?;
        let batch = self.pool.start_batch(file, range, memory, None);
        self.batches.insert(start, batch.clone());
        Some(batch)
    }

    /// Fills the current window, as far as the memory budget allows.
    fn read_ahead(&mut self, file: &impl SpanSource) {
        let window = self.tracker.window();
        let refill_bytes = self.refill_bytes();
        let size = file.size();
        let target = window.end.min(size);
        let mut at = window.start;
        while at < target {
            if let Some(batch) = self.batch_at(at) {
                at = batch.range.end;
                continue;
            }
            if target - at < refill_bytes && target < size {
                return;
            }
            let range = self.batch_range(file, at, target - at);
            let Some(memory) = self.pool.budget.try_acquire_for_read(range.end - at) else {
                self.tracker.shrink();
                return;
            };
            let batch = self
                .pool
                .start_batch(file, range, memory, Some(self.queue.clone()));
            at = batch.range.end;
            self.batches.insert(batch.range.start, batch);
        }
    }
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
