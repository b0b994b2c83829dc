//! The read path, which returns only verified data.
//!
//! An open file resolves a byte range to *spans*: pieces that each lie in one chunk, in memory, or
//! in a hole. Chunks are immutable, so fetched data can never be outdated. The layers are, from the
//! top:
//!
//! - `read_ahead` reads spans and fetches ahead of them, as far as `window` says.
//! - `ranges` fetches the chunk ranges of a set of spans.
//! - `blocks` caches small ranges.
//! - `fetch` reads and verifies one range from a replica.
//! - `locations` knows where the replicas are.

mod blocks;
mod buffer_chain;
mod fetch;
mod hedge;
mod locations;
mod ranges;
mod read_ahead;
mod short_circuit;
mod span;
mod stats;
mod window;

#[cfg(feature = "snapshot-stream")]
pub(crate) use self::fetch::ChunkRange;
pub use self::stats::ReadStats;
pub(crate) use self::{
    blocks::ChunkReader,
    fetch::ChunkFetcher,
    locations::ChunkLocator,
    read_ahead::{ReadAhead, ReadAheadPool},
    span::{Span, SpanData, SpanSource},
    stats::ReadCounters,
};
