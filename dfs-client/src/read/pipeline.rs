//! The fetched parts of one open file, and those that are being fetched.
//!
//! Invariant: parts do not overlap. Each lies within one chunk, and starts and ends on a block border or at the end of
//! the chunk.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_common::{ChunkRef, ErrorCode, Layout, checksum::BLOCK_BYTES};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::Semaphore, time::Instant};

use super::{
    SMALL_BYTES,
    blocks::fetch_blocks,
    part::{Part, Source},
    window::{Pattern, Streams},
};
use crate::{
    Error,
    dfs::{Shared, zeros},
};

/// Largest part, bytes. Larger chunks are fetched in several parts, which are verified by block CRCs.
const PART_BYTES_MAX: u64 = 4 << 20;
/// Least size of the first fetch of a handle: enough for `head` and `file`, and small enough to be quick.
const FIRST_BYTES: u64 = 256 << 10;
/// Least size of a fetch for a read that cannot wait for a whole chunk.
const URGENT_BYTES: u64 = 1 << 20;
/// After this time without a read, a reader gives its window back.
const IDLE_AFTER: Duration = Duration::from_secs(5);
const BLOCK: u64 = BLOCK_BYTES as u64;

pub(crate) struct ReaderCore {
    pub(super) shared: Arc<Shared>,
    pub(super) layout: Arc<Layout>,
    state: Mutex<State>,
    /// Limits the parts that are fetched ahead at the same time.
    turns: Arc<Semaphore>,
}

struct State {
    streams: Streams,
    parts: BTreeMap<u64, Arc<Part>>,
    used: Instant,
}

impl State {
    fn part_at(&mut self, at: u64) -> Option<Arc<Part>> {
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

    /// The parts that contain `offset..end`, if all of it is there or on its way.
    fn parts_at(&mut self, offset: u64, end: u64) -> Option<Vec<Arc<Part>>> {
        let mut at = offset;
        let mut found = Vec::new();
        while at < end {
            let part = self.part_at(at)?;
            at = part.range.end;
            found.push(part);
        }
        Some(found)
    }

    /// Start of the first part at or after `at`.
    fn next_start(&self, at: u64) -> u64 {
        self.parts
            .range(at..)
            .next()
            .map_or(u64::MAX, |(start, _)| *start)
    }
}

impl ReaderCore {
    pub(crate) fn new(shared: Arc<Shared>, layout: Arc<Layout>) -> Arc<Self> {
        let Layout::Replicated { chunk_size, .. } = &*layout;
        let least = PART_BYTES_MAX.min(u64::from(*chunk_size));
        let state = State {
            streams: Streams::new(least, shared.options.read_ahead_max_bytes),
            parts: BTreeMap::new(),
            used: Instant::now(),
        };
        let turns = Arc::new(Semaphore::new(shared.options.parallel_downloads.max(1)));
        let core = Arc::new(Self {
            shared,
            layout,
            state: Mutex::new(state),
            turns,
        });
        core.shared.register(&core);
        core
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Frees the window if nobody has read for a while.
    pub(crate) fn prune(&self) {
        let mut state = self.lock();
        // A read in progress holds references to its parts, and may have waited for them for long.
        let is_idle = state
            .parts
            .values()
            .all(|part| Arc::strong_count(part) == 1);
        if is_idle && state.used.elapsed() >= IDLE_AFTER {
            state.parts.clear();
        }
    }

    pub(super) async fn read(&self, offset: u64, len: usize) -> Result<Vec<Bytes>, Error> {
        let end = offset.saturating_add(len as u64).min(self.layout.size());
        if offset >= end {
            return Ok(Vec::new());
        }
        let begun = Instant::now();
        let Some(parts) = self.plan(offset, end) else {
            return self.random(offset, end).await;
        };
        let mut out = Vec::new();
        for part in parts {
            let range = offset.max(part.range.start)..end.min(part.range.end);
            match part.read(range.clone(), &mut out).await {
                Err(error)
                    if error.code == ErrorCode::Unavailable && part.was_begun_before(begun) =>
                {
                    out.extend(self.random(range.start, range.end).await?);
                }
                read => read?,
            }
        }
        if begun.elapsed() >= IDLE_AFTER / 5 {
            self.lock().used = Instant::now();
        }
        Ok(out)
    }

    /// Returns the parts that contain the range, and starts to fetch those after it; `None` for a random read of bytes
    /// that are not at hand.
    fn plan(&self, offset: u64, end: u64) -> Option<Vec<Arc<Part>>> {
        let mut state = self.lock();
        let state = &mut *state;
        state.used = Instant::now();
        let at_hand = state.part_at(offset).is_some();
        let pattern = state.streams.observe(offset, end, at_hand);
        let is_scarce = self.shared.budget.is_far_exceeded();
        let State { streams, parts, .. } = state;
        parts.retain(|_, part| {
            let Range { start, end: to } = part.range;
            streams.want(start, to, is_scarce) || (start < end && to > offset)
        });
        if pattern == Pattern::Random {
            return state.parts_at(offset, end);
        }
        let mut at = offset;
        let mut starved = false;
        let mut needed = Vec::new();
        while at < end {
            let part = state
                .part_at(at)
                .unwrap_or_else(|| self.urgent(state, at, end, pattern));
            starved |= !part.is_ready();
            at = part.range.end;
            needed.push(part);
        }
        if state.streams.current().is_streaming() {
            if starved {
                state.streams.current().starved();
            }
            self.look_ahead(state, end);
        }
        Some(needed)
    }

    /// Starts a part that a read waits for.
    fn urgent(&self, state: &mut State, at: u64, end: u64, pattern: Pattern) -> Arc<Part> {
        let (chunk, index, slot) = self.slot(at);
        let within = at - slot.start;
        let free = slot.end.min(state.next_start(at));
        // This memory is granted in any case, so the part is small if the budget is far exceeded.
        let is_scarce = self.shared.budget.is_far_exceeded();
        let window = state.streams.current().window();
        let is_at_border = within == 0 && slot.end - slot.start <= PART_BYTES_MAX.min(window);
        let whole = chunk.length as usize <= SMALL_BYTES
            || (pattern == Pattern::Sequential && is_at_border && !is_scarce);
        let least = if pattern == Pattern::First || is_scarce {
            FIRST_BYTES
        } else {
            URGENT_BYTES.min(window)
        };
        let range =
            if whole && free == slot.end && state.parts.range(slot.start..at).next().is_none() {
                slot
            } else {
                let from = within / BLOCK * BLOCK;
                let to = (end.max(at + least) - slot.start).next_multiple_of(BLOCK);
                slot.start + from..free.min(slot.start + to).min(at + PART_BYTES_MAX)
            };
        // Where the largest size cuts the part, it must end on a block border too.
        let range = match range.end < free {
            true => range.start..range.end - (range.end - self.slot(at).2.start) % BLOCK,
            false => range,
        };
        let grant = self.shared.budget.read(range.end - range.start);
        self.insert(state, range, chunk, index, Some(grant), None)
    }

    /// Starts to fetch the window after `end`, as far as there is memory.
    fn look_ahead(&self, state: &mut State, end: u64) {
        let window = state.streams.current().window();
        let is_young = state.streams.current().is_young();
        let target = end.saturating_add(window).min(self.layout.size());
        let mut at = end;
        while at < target {
            if let Some(part) = state.part_at(at) {
                at = part.range.end;
                continue;
            }
            // A short window is fetched in halves, or each read would fetch a tiny part.
            if is_young && target - at < window / 2 && target < self.layout.size() {
                return;
            }
            let (chunk, index, slot) = self.slot(at);
            let from = slot.start + (at - slot.start) / BLOCK * BLOCK;
            let most = if is_young {
                window.next_multiple_of(BLOCK).max(SMALL_BYTES as u64)
            } else {
                PART_BYTES_MAX
            };
            let to = slot.end.min(state.next_start(at)).min(from + most);
            let Some(grant) = self.shared.budget.try_read(to - from) else {
                state.streams.current().refused();
                return;
            };
            self.insert(
                state,
                from..to,
                chunk,
                index,
                Some(grant),
                Some(self.turns.clone()),
            );
            at = to;
        }
    }

    fn insert(
        &self,
        state: &mut State,
        range: Range<u64>,
        chunk: &ChunkRef,
        index: u64,
        grant: Option<crate::budget::Grant>,
        turns: Option<Arc<Semaphore>>,
    ) -> Arc<Part> {
        let at = usize::try_from(range.start % self.chunk_size()).expect("chunks are small");
        let len = usize::try_from(range.end - range.start).expect("parts are small");
        // Storage nodes send whole blocks.
        let stored = (at + len)
            .next_multiple_of(BLOCK_BYTES)
            .min(chunk.length as usize);
        let len = stored.saturating_sub(at);
        let source = Source {
            chunk: chunk.clone(),
            index,
            at,
            len,
        };
        let part = Part::start(&self.shared, range.clone(), source, grant, turns);
        state.parts.insert(range.start, part.clone());
        part
    }

    fn chunk_size(&self) -> u64 {
        let Layout::Replicated { chunk_size, .. } = &*self.layout;
        (*chunk_size).into()
    }

    /// The chunk that contains byte `at` of the file, its index, and its range in the file.
    fn slot(&self, at: u64) -> (&ChunkRef, u64, Range<u64>) {
        let Layout::Replicated { size, chunks, .. } = &*self.layout;
        let index = at / self.chunk_size();
        let start = index * self.chunk_size();
        let chunk = &chunks[usize::try_from(index).expect("checked when the layout came")];
        (
            chunk,
            index,
            start..size.min(&(start + self.chunk_size())).to_owned(),
        )
    }

    async fn random(&self, offset: u64, end: u64) -> Result<Vec<Bytes>, Error> {
        let mut stretches = Vec::new();
        let mut at = offset;
        while at < end {
            let (chunk, index, slot) = self.slot(at);
            let to = end.min(slot.end);
            let from = at - slot.start;
            let len = to - at;
            stretches.push((
                chunk,
                index,
                usize::try_from(from).expect("chunks are small"),
                usize::try_from(len).expect("chunks are small"),
            ));
            at = to;
        }
        let fetch = |(chunk, index, from, len): (&ChunkRef, u64, usize, usize)| {
            let shared = self.shared.clone();
            let chunk = chunk.clone();
            async move {
                let stored = len.min((chunk.length as usize).saturating_sub(from));
                let mut out = match stored {
                    0 => Vec::new(),
                    stored => fetch_blocks(&shared, &chunk, index, from, stored).await?,
                };
                zeros(len - stored, &mut out);
                Ok::<_, Error>(out)
            }
        };
        // Collected into a vector, because the compiler cannot prove that a lazy iterator over borrowed chunks is
        // `Send`.
        let fetches: Vec<_> = stretches.into_iter().map(fetch).collect();
        let parallel = self.shared.options.parallel_downloads.max(1);
        let parts: Vec<Vec<Bytes>> = stream::iter(fetches)
            .buffered(parallel)
            .try_collect()
            .await?;
        Ok(parts.into_iter().flatten().collect())
    }
}
