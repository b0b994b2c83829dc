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

use std::{num::NonZeroUsize, sync::Arc, time::Instant};

use dfs_common::{ChunkId, ChunkRef};
use dfs_fsm::MetaState;
use lru::LruCache;
use parking_lot::Mutex;

use super::term::LeaderTerm;
use crate::blocking::allow_blocking;

/// Maximum number of tracked chunks: a few seconds of commits on a busy cluster.
const CHUNKS_MAX: NonZeroUsize = NonZeroUsize::new(1 << 16).expect("not zero");

/// A chunk that was committed with fewer replicas than its target.
#[derive(Debug)]
struct PendingChunk {
    committed_at: Instant,
    /// Number of replicas that the writer listed in the commit.
    replicas: u32,
}

/// Chunks that were recently committed with fewer replicas than their target.
pub(crate) struct PendingReplicas {
    term: Arc<LeaderTerm>,
    /// Latest first.
    chunks: Mutex<LruCache<ChunkId, PendingChunk>>,
}

impl PendingReplicas {
    pub(super) fn new(term: &Arc<LeaderTerm>) -> Self {
        Self {
            term: Arc::clone(term),
            chunks: Mutex::new(LruCache::new(CHUNKS_MAX)),
        }
    }

    /// Tracks `chunks`, which have fewer replicas than their target, just before their commit.
    /// Chunks that are already committed are skipped.
    pub(crate) fn track<'a>(&self, chunks: impl Iterator<Item = &'a ChunkRef>) {
        let metadata = self.term.snapshot();
        let new_chunks: Vec<&ChunkRef> = chunks
            .filter(|chunk| metadata.chunk(chunk.id).is_none())
            .collect();
        let mut pending = self.chunks.lock();
        let committed_at = Instant::now();
        for chunk in new_chunks {
            let tracked = PendingChunk {
                committed_at,
                replicas: chunk.replicas.len() as u32,
            };
            pending.put(chunk.id, tracked);
        }
    }

    /// Returns the number of chunks in `metadata` that are under-replicated only because they are
    /// new. A chunk with fewer live replicas than its writer listed has lost one and does not
    /// count.
    pub(crate) fn count(&self, metadata: &MetaState) -> u64 {
        let grace = self.term.settings().repair.grace;
        let now = Instant::now();
        // Copied first, so that commits do not wait for the lookups.
        let recent: Vec<(ChunkId, u32)> = self
            .chunks
            .lock()
            .iter()
            .take_while(|(_, pending)| now.saturating_duration_since(pending.committed_at) < grace)
            .map(|(chunk, pending)| (*chunk, pending.replicas))
            .collect();
        let replicating = recent.into_iter().filter(|(chunk, listed)| {
            metadata.chunk(*chunk).is_some_and(|record| {
                let redundancy = metadata.redundancy_of(&record);
                record.is_retained()
                    && ((*listed).max(1)..redundancy.wanted).contains(&redundancy.live)
            })
        });
        allow_blocking(|| replicating.count() as u64)
    }
}
