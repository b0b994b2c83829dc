//! The read-ahead pipeline of one open file: its fetched and in-flight parts.
//!
//! Invariant: parts do not overlap. Each lies within one chunk, and is block-aligned or ends at the
//! end of the chunk.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_common::{ChunkRef, ErrorCode, Layout, checksum::BLOCK_BYTES};
use dfs_rpc::memory_budget::MemoryPermit;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::Semaphore, time::Instant};

use super::{
    SMALL_BYTES,
    blocks::fetch_blocks,
    part::{FilePart, PartSource},
    window::{AccessPattern, ReadStreams},
};
use crate::{
    Error,
    client::{ClientInner, append_zeros},
};

/// Largest part, bytes. Larger chunks are fetched in several parts, which are verified by block
/// CRCs.
const PART_BYTES_MAX: u64 = 4 << 20;
/// Minimum size of a reader's first fetch: enough for `head` and `file`, and small enough to be
/// fast.
const FIRST_FETCH_BYTES: u64 = 256 << 10;
/// Minimum size of a demand fetch that cannot wait for a whole chunk.
const DEMAND_FETCH_BYTES: u64 = 1 << 20;
/// Idle time after which a reader frees its read-ahead buffers.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const BLOCK: u64 = BLOCK_BYTES as u64;

pub(crate) struct ReadPipeline {
    pub(super) shared: Arc<ClientInner>,
    pub(super) layout: Arc<Layout>,
    state: Mutex<PipelineState>,
    /// Limits the number of concurrent read-ahead fetches.
    permits: Arc<Semaphore>,
}

struct PipelineState {
    streams: ReadStreams,
    parts: BTreeMap<u64, Arc<FilePart>>,
    last_read_at: Instant,
}

impl PipelineState {
    fn part_at(&mut self, at: u64) -> Option<Arc<FilePart>> {
        let (start, part) = self.parts.range(..=at).next_back()?;
        if part.range.end <= at {
            return None;
        }
        if part.has_failed() {
            let start = *start;
            self.parts.remove(&start);
            return None;
        }
        Some(part.clone())
    }

    /// Returns the parts that cover `offset..end`, if all of it is fetched or in flight.
    fn parts_at(&mut self, offset: u64, end: u64) -> Option<Vec<Arc<FilePart>>> {
        let mut at = offset;
        let mut covering_parts = Vec::new();
        while at < end {
            let part = self.part_at(at)?;
            at = part.range.end;
            covering_parts.push(part);
        }
        Some(covering_parts)
    }

    /// Start of the first part at or after `at`.
    fn next_start(&self, at: u64) -> u64 {
        self.parts
            .range(at..)
            .next()
            .map_or(u64::MAX, |(start, _)| *start)
    }
}

impl ReadPipeline {
    pub(crate) fn new(shared: Arc<ClientInner>, layout: Arc<Layout>) -> Arc<Self> {
        let Layout::Replicated { chunk_size, .. } = &*layout;
        let min_bytes = PART_BYTES_MAX.min(u64::from(*chunk_size));
        let state = PipelineState {
            streams: ReadStreams::new(min_bytes, shared.options.read_ahead_max_bytes),
            parts: BTreeMap::new(),
            last_read_at: Instant::now(),
        };
        let permits = Arc::new(Semaphore::new(shared.options.parallel_downloads.max(1)));
        let pipeline = Arc::new(Self {
            shared,
            layout,
            state: Mutex::new(state),
            permits,
        });
        pipeline.shared.register_reader(&pipeline);
        pipeline
    }

    fn lock(&self) -> MutexGuard<'_, PipelineState> {
        self.state.lock()
    }

    /// Frees the read-ahead buffers if the reader is idle.
    pub(crate) fn prune(&self) {
        let mut state = self.lock();
        // A read in progress holds references to its parts, and may have been waiting for a long
        // time.
        let is_idle = state
            .parts
            .values()
            .all(|part| Arc::strong_count(part) == 1);
        if is_idle && state.last_read_at.elapsed() >= IDLE_TIMEOUT {
            state.parts.clear();
        }
    }

    pub(super) async fn read(&self, offset: u64, len: usize) -> Result<Vec<Bytes>, Error> {
        let end = offset.saturating_add(len as u64).min(self.layout.size());
        if offset >= end {
            return Ok(Vec::new());
        }
        let started = Instant::now();
        let Some(parts) = self.plan(offset, end) else {
            return self.read_random(offset, end).await;
        };
        let mut out = Vec::new();
        for part in parts {
            let range = offset.max(part.range.start)..end.min(part.range.end);
            match part.read(range.clone(), &mut out).await {
                Err(error)
                    if error.code() == ErrorCode::Unavailable && part.started_before(started) =>
                {
                    out.extend(self.read_random(range.start, range.end).await?);
                }
                read => read?,
            }
        }
        if started.elapsed() >= IDLE_TIMEOUT / 5 {
            self.lock().last_read_at = Instant::now();
        }
        Ok(out)
    }

    /// Returns the parts that cover the range and starts read-ahead. Returns `None` for a random
    /// read of data that is not buffered.
    fn plan(&self, offset: u64, end: u64) -> Option<Vec<Arc<FilePart>>> {
        let mut state = self.lock();
        let state = &mut *state;
        state.last_read_at = Instant::now();
        let is_buffered = state.part_at(offset).is_some();
        let pattern = state.streams.observe(offset, end, is_buffered);
        let is_memory_scarce = self.shared.budget.is_far_exceeded();
        let PipelineState { streams, parts, .. } = state;
        parts.retain(|_, part| {
            let Range { start, end: to } = part.range;
            streams.is_needed(start, to, is_memory_scarce) || (start < end && to > offset)
        });
        if pattern == AccessPattern::Random {
            return state.parts_at(offset, end);
        }
        let mut at = offset;
        let mut must_wait = false;
        let mut needed_parts = Vec::new();
        while at < end {
            let part = state
                .part_at(at)
                .unwrap_or_else(|| self.fetch_on_demand(state, at, end, pattern));
            must_wait |= !part.is_ready();
            at = part.range.end;
            needed_parts.push(part);
        }
        if state.streams.current().is_streaming() {
            if must_wait {
                state.streams.current().grow();
            }
            self.read_ahead(state, end);
        }
        Some(needed_parts)
    }

    /// Starts a demand fetch, for which a read is waiting.
    fn fetch_on_demand(
        &self,
        state: &mut PipelineState,
        at: u64,
        end: u64,
        pattern: AccessPattern,
    ) -> Arc<FilePart> {
        let (chunk, index, chunk_range) = self.chunk_at(at);
        let offset_in_chunk = at - chunk_range.start;
        let gap_end = chunk_range.end.min(state.next_start(at));
        // A demand fetch always gets its memory, so keep it small if the budget is far exceeded.
        let is_memory_scarce = self.shared.budget.is_far_exceeded();
        let window = state.streams.current().window();
        let is_at_boundary = offset_in_chunk == 0
            && chunk_range.end - chunk_range.start <= PART_BYTES_MAX.min(window);
        let fetch_whole_chunk = chunk.length as usize <= SMALL_BYTES
            || (pattern == AccessPattern::Sequential && is_at_boundary && !is_memory_scarce);
        let min_bytes = if pattern == AccessPattern::First || is_memory_scarce {
            FIRST_FETCH_BYTES
        } else {
            DEMAND_FETCH_BYTES.min(window)
        };
        let range = if fetch_whole_chunk
            && gap_end == chunk_range.end
            && state.parts.range(chunk_range.start..at).next().is_none()
        {
            chunk_range
        } else {
            let from = offset_in_chunk / BLOCK * BLOCK;
            let to = (end.max(at + min_bytes) - chunk_range.start).next_multiple_of(BLOCK);
            chunk_range.start + from..gap_end.min(chunk_range.start + to).min(at + PART_BYTES_MAX)
        };
        // A part that is cut off at the maximum size must still end on a block boundary.
        let range = match range.end < gap_end {
            true => range.start..range.end - (range.end - self.chunk_at(at).2.start) % BLOCK,
            false => range,
        };
        let memory = self.shared.budget.acquire_for_read(range.end - range.start);
        self.start_part(state, range, chunk, index, Some(memory), None)
    }

    /// Starts read-ahead after `end`, as far as the memory budget allows.
    fn read_ahead(&self, state: &mut PipelineState, end: u64) {
        let window = state.streams.current().window();
        let is_ramping_up = state.streams.current().is_ramping_up();
        let target = end.saturating_add(window).min(self.layout.size());
        let mut at = end;
        while at < target {
            if let Some(part) = state.part_at(at) {
                at = part.range.end;
                continue;
            }
            // Fetch a small window in halves, or each read would fetch a tiny part.
            if is_ramping_up && target - at < window / 2 && target < self.layout.size() {
                return;
            }
            let (chunk, index, chunk_range) = self.chunk_at(at);
            let from = chunk_range.start + (at - chunk_range.start) / BLOCK * BLOCK;
            let max_bytes = if is_ramping_up {
                window.next_multiple_of(BLOCK).max(SMALL_BYTES as u64)
            } else {
                PART_BYTES_MAX
            };
            let to = chunk_range
                .end
                .min(state.next_start(at))
                .min(from + max_bytes);
            let Some(memory) = self.shared.budget.try_acquire_for_read(to - from) else {
                state.streams.current().shrink();
                return;
            };
            self.start_part(
                state,
                from..to,
                chunk,
                index,
                Some(memory),
                Some(self.permits.clone()),
            );
            at = to;
        }
    }

    fn start_part(
        &self,
        state: &mut PipelineState,
        range: Range<u64>,
        chunk: &ChunkRef,
        index: u64,
        memory: Option<MemoryPermit>,
        permits: Option<Arc<Semaphore>>,
    ) -> Arc<FilePart> {
        let at = usize::try_from(range.start % self.chunk_size()).expect("chunks are small");
        let len = usize::try_from(range.end - range.start).expect("parts are small");
        // Storage nodes send whole blocks.
        let stored_end = (at + len)
            .next_multiple_of(BLOCK_BYTES)
            .min(chunk.length as usize);
        let len = stored_end.saturating_sub(at);
        let source = PartSource {
            chunk: chunk.clone(),
            index,
            offset: at,
            len,
        };
        let part = FilePart::start(&self.shared, range.clone(), source, memory, permits);
        state.parts.insert(range.start, part.clone());
        part
    }

    fn chunk_size(&self) -> u64 {
        let Layout::Replicated { chunk_size, .. } = &*self.layout;
        (*chunk_size).into()
    }

    /// The chunk that contains byte `at` of the file, its index, and its range in the file.
    fn chunk_at(&self, at: u64) -> (&ChunkRef, u64, Range<u64>) {
        let Layout::Replicated { size, chunks, .. } = &*self.layout;
        let index = at / self.chunk_size();
        let start = index * self.chunk_size();
        let chunk =
            &chunks[usize::try_from(index).expect("validated when the layout was received")];
        (
            chunk,
            index,
            start..size.min(&(start + self.chunk_size())).to_owned(),
        )
    }

    async fn read_random(&self, offset: u64, end: u64) -> Result<Vec<Bytes>, Error> {
        let mut ranges = Vec::new();
        let mut at = offset;
        while at < end {
            let (chunk, index, chunk_range) = self.chunk_at(at);
            let to = end.min(chunk_range.end);
            let from = at - chunk_range.start;
            let len = to - at;
            ranges.push((
                chunk,
                index,
                usize::try_from(from).expect("chunks are small"),
                usize::try_from(len).expect("chunks are small"),
            ));
            at = to;
        }
        // Collected into a vector, because the compiler cannot prove that a lazy iterator over
        // borrowed chunks is `Send`.
        let fetches: Vec<_> = ranges
            .into_iter()
            .map(
                |(chunk, index, from, len): (&ChunkRef, u64, usize, usize)| {
                    let shared = self.shared.clone();
                    let chunk = chunk.clone();
                    async move {
                        let stored_len = len.min((chunk.length as usize).saturating_sub(from));
                        let mut out = match stored_len {
                            0 => Vec::new(),
                            stored_len => {
                                fetch_blocks(&shared, &chunk, index, from, stored_len).await?
                            }
                        };
                        append_zeros(len - stored_len, &mut out);
                        Ok::<_, Error>(out)
                    }
                },
            )
            .collect();
        let parallel = self.shared.options.parallel_downloads.max(1);
        let parts: Vec<Vec<Bytes>> = stream::iter(fetches)
            .buffered(parallel)
            .try_collect()
            .await?;
        Ok(parts.into_iter().flatten().collect())
    }
}
