//! Fetches the chunk data of a set of spans, concurrently and in few requests.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use bytes::Bytes;
use dfs_types::{ChunkId, ChunkRef};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{
    blocks::ChunkReader,
    buffer_chain::BufferChain,
    span::{Span, SpanData},
    window::GAP_BYTES_MAX,
};
use crate::{
    Error,
    base::budget::{ClientMemory, ReadPermit},
};

/// Maximum number of concurrent requests for one set of spans.
const REQUESTS_MAX: usize = 32;

/// Verified, disjoint ranges of chunks.
pub(super) struct FetchedRanges {
    /// By chunk and offset in the chunk.
    ranges: BTreeMap<(ChunkId, u64), BufferChain>,
    _memory: ReadPermit,
}

impl FetchedRanges {
    /// Fetches the spans that are stored in chunks. The caller has already acquired
    /// `reserved_bytes` of the memory budget.
    pub(super) async fn fetch(
        reader: &ChunkReader,
        budget: &Arc<ClientMemory>,
        spans: Vec<&Span>,
        reserved_bytes: u64,
    ) -> Result<Self, Error> {
        let requests = plan_requests(&spans);
        let bytes: u64 = requests
            .iter()
            .map(|(_, range)| range.end - range.start)
            .sum();
        let memory = budget.acquire_for_read(bytes.saturating_sub(reserved_bytes));
        let fetches: Vec<_> = requests
            .into_iter()
            .map(|(chunk, range)| fetch_range(reader, chunk, range))
            .collect();
        let ranges = stream::iter(fetches)
            .buffer_unordered(REQUESTS_MAX)
            .try_collect()
            .await?;
        Ok(Self {
            ranges,
            _memory: memory,
        })
    }

    /// Appends the leading bytes of `range` of a chunk to `out`, and returns their number. Returns
    /// `None` if the first byte was not fetched.
    pub(super) fn append_prefix(
        &self,
        chunk: ChunkId,
        range: Range<u64>,
        out: &mut Vec<Bytes>,
    ) -> Option<u64> {
        let ((_, start), data) = self
            .ranges
            .range((chunk, 0)..=(chunk, range.start))
            .next_back()?;
        let end = range.end.min(start + data.len() as u64);
        let length = end.checked_sub(range.start).filter(|length| *length > 0)?;
        data.slice((range.start - start) as usize, length as usize, out);
        Some(length)
    }
}

/// Merges ranges of one chunk across small gaps, such as those left by small overwrites.
fn plan_requests(spans: &[&Span]) -> Vec<(Arc<ChunkRef>, Range<u64>)> {
    let mut requests = Vec::new();
    for span in spans {
        if let SpanData::Chunk(chunk, offset) = &span.data {
            requests.push((chunk.clone(), *offset..offset + span.length));
        }
    }
    requests.sort_unstable_by_key(|(chunk, range)| (chunk.id, range.start));
    requests.dedup_by(|(chunk, range), (merged_chunk, merged)| {
        let is_near = chunk.id == merged_chunk.id && range.start <= merged.end + GAP_BYTES_MAX;
        if is_near {
            merged.end = merged.end.max(range.end);
        }
        is_near
    });
    requests
}

async fn fetch_range(
    reader: &ChunkReader,
    chunk: Arc<ChunkRef>,
    range: Range<u64>,
) -> Result<((ChunkId, u64), BufferChain), Error> {
    let length = (range.end - range.start) as usize;
    let pieces = reader.read(&chunk, range.start as usize, length).await?;
    Ok(((chunk.id, range.start), BufferChain::new(pieces)))
}
