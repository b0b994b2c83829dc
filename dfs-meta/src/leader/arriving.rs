//! Newly committed chunks whose last replicas are still being written.
//!
//! ```text
//!   two replicas durable ──► file committed ──► third replica durable ──► third replica reported
//!                            └──────── under-replicated, but nothing is wrong ────────┘
//! ```
//!
//! A cluster that is being written to always has such chunks, so they must not count against its
//! health. Only chunks committed under this leader are tracked, so that older under-replication is
//! never mistaken for a write in progress.

use std::{
    num::NonZeroUsize,
    time::{Duration, Instant},
};

use dfs_common::ChunkId;
use dfs_proto::status::RpcError;
use lru::LruCache;

use super::Controller;
use crate::fsm::{ChunkRecord, CommittedChunk, MetaState};

/// Maximum number of tracked chunks: a few seconds of commits on a busy cluster.
const CHUNKS_MAX: NonZeroUsize = NonZeroUsize::new(1 << 14).expect("not zero");

/// A chunk that was committed with fewer replicas than the target.
#[derive(Debug)]
struct PendingChunk {
    at: Instant,
    /// Number of replicas that the writer listed in the commit.
    replicas: u32,
}

/// Chunks that were published lately with fewer copies than wanted, latest first.
#[derive(Debug)]
pub(super) struct Arriving(LruCache<ChunkId, PendingChunk>);

impl Default for Arriving {
    fn default() -> Self {
        Self(LruCache::new(CHUNKS_MAX))
    }
}

impl Arriving {
    /// Number of chunks in `state` that lack copies only because they were published less than `patience` ago. A chunk
    /// with fewer live copies than its writer has named has lost one, and does not count.
    fn count(&self, state: &MetaState, patience: Duration, now: Instant) -> u64 {
        let wanted = state.settings().replication;
        let is_arriving = |(id, new): &(&ChunkId, &PendingChunk)| {
            let chunk = state.chunk(**id).filter(|chunk| chunk.is_current());
            chunk.is_some_and(|chunk| (new.replicas.max(1)..wanted).contains(&chunk.live()))
        };
        let recent = self
            .0
            .iter()
            .take_while(|(_, new)| now.saturating_duration_since(new.at) < patience);
        recent.filter(is_arriving).count() as u64
    }
}

impl Controller {
    /// Notes those of `chunks` that are about to be published for the first time, and lack copies.
    ///
    /// # Errors
    /// This node does not lead.
    pub fn expect_copies(&self, chunks: &[&CommittedChunk]) -> Result<(), RpcError> {
        self.lead(|soft, now| {
            self.inner.raft.read_local(|state| {
                let wanted = state.settings().replication as usize;
                let short = chunks.iter().filter(|chunk| chunk.replicas.len() < wanted);
                // The others have lacked copies for longer.
                let new = short
                    .filter(|chunk| !state.chunk(chunk.chunk).is_some_and(ChunkRecord::is_acknowledged));
                for CommittedChunk {
                    chunk, replicas, ..
                } in new
                {
                    soft.arriving.0.put(
                        *chunk,
                        PendingChunk {
                            at: now,
                            replicas: replicas.len() as u32,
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
    pub fn arriving(&self, state: &MetaState) -> Result<u64, RpcError> {
        let patience = self.settings().repair.grace;
        self.lead(|soft, now| soft.arriving.count(state, patience, now))
    }
}
