//! The storage engine, which stores the chunks of one volume. A volume is one data directory of a
//! storage node, normally on its own disk.
//!
//! [`VolumeEngine`] packs small chunks into shared append-only files, called *segments*, and gives
//! each other chunk a *chunk file* of its own. [`crate::volume::set::VolumeSet`] combines the
//! volumes of a node.
//!
//! All calls are synchronous and may block for as long as the disk does, so callers run them on an
//! I/O queue, never on a runtime thread.
//!
//! Invariants: the data stored under an id never changes; a chunk is visible only when it is
//! complete and durable; a chunk with an invalid footer is reported as corrupt and never served.

mod chunk;
mod counters;
mod direct;
mod error;
mod file_check;
mod file_count;
mod file_store;
mod filter;
pub mod footer;
#[cfg(feature = "test-support")]
pub mod inspect;
mod listing;
mod quarantine;
mod segment;
mod shard;
mod space;
mod stored_chunk;
mod volume_engine;
mod writer;

pub use chunk::{
    ChunkEntry, ChunkInfo, ChunkPage, OnUnreadable, VerifyOutcome, WholeChunk, WriteOutcome,
};
pub use counters::IoCounters;
pub use dfs_types::layout::PACKED_BYTES_LIMIT;
pub use error::{Corruption, EngineError, FooterError};
pub(crate) use listing::scan_progress;
pub use quarantine::QuarantinedFile;
pub use segment::SegmentTask;
pub use space::{SpaceClass, SpaceUsage};
pub use stored_chunk::StoredChunk;
pub(crate) use stored_chunk::evict_page_cache;
pub use volume_engine::{PackOutcome, VolumeEngine, VolumeLimits};
pub use writer::{ChunkFileWriter, UnsyncedChunkFile};
