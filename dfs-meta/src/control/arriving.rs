//! New chunks whose last copies are on their way.
//!
//! ```text
//!   two copies durable ──► file published ──► third copy durable ──► third copy reported
//!                          └───── the chunk lacks a copy, but nothing is wrong ─────┘
//! ```
//!
//! While files are written there are always some such chunks. They must not make a cluster look ill, or it would never
//! be healthy while it is used. Only chunks that this leader has seen published count as new, so that a shortage from
//! before is never taken for one. All of this is soft state.

use std::{
    num::NonZeroUsize,
    time::{Duration, Instant},
};

use dfs_common::ChunkId;
use dfs_proto::status::RpcError;
use lru::LruCache;

use super::Handle;
use crate::fsm::{Chunk, CommittedChunk, State};

/// Most chunks that are remembered: those that a busy cluster publishes in a few seconds. The copies of the oldest have
/// most likely arrived when they are forgotten.
const CHUNKS_MAX: NonZeroUsize = NonZeroUsize::new(1 << 14).expect("not zero");

/// A chunk that was published with fewer copies than wanted.
#[derive(Debug)]
struct New {
    at: Instant,
    /// Number of copies that its writer has named.
    copies: u32,
}

/// Chunks that were published lately with fewer copies than wanted, latest first.
#[derive(Debug)]
pub(super) struct Arriving(LruCache<ChunkId, New>);

impl Default for Arriving {
    fn default() -> Self {
        Self(LruCache::new(CHUNKS_MAX))
    }
}

impl Arriving {
    /// Number of chunks in `state` that lack copies only because they were published less than `patience` ago. A chunk
    /// with fewer live copies than its writer has named has lost one, and does not count.
    fn count(&self, state: &State, patience: Duration, now: Instant) -> u64 {
        let wanted = state.settings().replication;
        let is_arriving = |(id, new): &(&ChunkId, &New)| {
            let chunk = state.chunk(**id).filter(|chunk| chunk.is_published());
            chunk.is_some_and(|chunk| (new.copies.max(1)..wanted).contains(&chunk.live()))
        };
        let recent = self
            .0
            .iter()
            .take_while(|(_, new)| now.saturating_duration_since(new.at) < patience);
        recent.filter(is_arriving).count() as u64
    }
}

impl Handle {
    /// Notes those of `chunks` that are about to be published for the first time, and lack copies.
    ///
    /// # Errors
    /// This node does not lead.
    pub fn expect_copies(&self, chunks: &[&CommittedChunk]) -> Result<(), RpcError> {
        self.lead(|soft, now| {
            self.inner.raft.peek(|state| {
                let wanted = state.settings().replication as usize;
                let short = chunks.iter().filter(|chunk| chunk.replicas.len() < wanted);
                // The others have lacked copies for longer.
                let new = short
                    .filter(|chunk| !state.chunk(chunk.chunk).is_some_and(Chunk::is_acknowledged));
                for CommittedChunk {
                    chunk, replicas, ..
                } in new
                {
                    soft.arriving.0.put(
                        *chunk,
                        New {
                            at: now,
                            copies: replicas.len() as u32,
                        },
                    );
                }
            });
        })
    }

    /// Number of under-replicated chunks in `state` that are new, so that their last copies are probably on their way.
    ///
    /// # Errors
    /// This node does not lead.
    pub fn arriving(&self, state: &State) -> Result<u64, RpcError> {
        let patience = self.settings().repair.fresh;
        self.lead(|soft, now| soft.arriving.count(state, patience, now))
    }
}
