//! Replicas that were lost before their chunks were committed.
//!
//! ```text
//!   chunk stored on 1, 2, 3 ──► 1 reports its replica lost ──► file committed with replicas on 1, 2, 3
//! ```
//!
//! The leader learns a chunk's replicas only from the writer's commit, which may come hours after
//! the write. Loss reports for uncommitted chunks must therefore be kept. A commit is rejected if a
//! chunk has no replica left; otherwise the lost replicas are removed from the metadata afterwards.
//!
//! A replica is considered lost only if its node reports that chunk id. Nodes repeat their reports
//! to a new or restarted leader.

use std::{
    collections::{BTreeMap, HashMap},
    num::NonZeroUsize,
    sync::Arc,
    time::Instant,
};

use dfs_common::{ChunkId, NodeId};
use dfs_fsm::{Command, EventKind, MetaState};
use dfs_proto::status::RpcError;
use lru::LruCache;
use parking_lot::Mutex;

use super::{
    COMMAND_CHUNKS_MAX, events::EventRecorder, excess_replicas::ReplicaTrimmer,
    orphans::OrphanCollector, repair::RepairScheduler, term::LeaderTerm,
};

/// Maximum number of tracked chunks. If an entry is evicted, the next full chunk report detects the
/// loss.
const CHUNKS_MAX: NonZeroUsize = NonZeroUsize::new(1 << 14).expect("not zero");

/// Maximum number of chunks compared with the metadata in one round.
const CHECK_BATCH_MAX: usize = 1000;

#[derive(Debug)]
struct LostChunk {
    /// The nodes that have lost a replica of the chunk. Never empty.
    nodes: Vec<NodeId>,
    /// Only uploads that began before this time can list the chunk in a commit.
    relevant_until: Instant,
}

/// Lost replicas of uncommitted chunks.
#[derive(Debug)]
struct LostReplicaTable {
    chunks: LruCache<ChunkId, LostChunk>,
    /// Chunks that the current pass has yet to compare with the metadata.
    unchecked: Vec<ChunkId>,
}

impl Default for LostReplicaTable {
    fn default() -> Self {
        Self {
            chunks: LruCache::new(CHUNKS_MAX),
            unchecked: Vec::new(),
        }
    }
}

impl LostReplicaTable {
    /// Records the loss of `chunks` on `node`, skipping committed chunks. Returns the number of new
    /// entries.
    fn insert(
        &mut self,
        state: &MetaState,
        node: NodeId,
        chunks: &[ChunkId],
        relevant_until: Instant,
    ) -> usize {
        let mut added = 0;
        for chunk in chunks.iter().filter(|id| state.chunk(**id).is_none()) {
            let LostChunk { nodes, .. } = self.chunks.get_or_insert_mut(*chunk, || LostChunk {
                nodes: Vec::new(),
                relevant_until,
            });
            if !nodes.contains(&node) {
                nodes.push(node);
                added += 1;
            }
        }
        added
    }

    /// Records that `node` has a replica of `chunk` again.
    fn remove(&mut self, node: NodeId, chunk: ChunkId) {
        if let Some(LostChunk { nodes, .. }) = self.chunks.peek_mut(&chunk) {
            nodes.retain(|id| *id != node);
            if nodes.is_empty() {
                self.chunks.pop(&chunk);
            }
        }
    }

    /// Removes all entries of `node`.
    fn remove_node(&mut self, node: NodeId) {
        self.chunks.retain(|_, LostChunk { nodes, .. }| {
            nodes.retain(|id| *id != node);
            !nodes.is_empty()
        });
    }

    /// Compares the next batch with the metadata. Returns the chunks that have been committed, each
    /// with the lost replicas that the commit recorded. Drops chunks that can no longer be
    /// committed, because all uploads that began before `upload_horizon` have ended.
    fn find_committed(
        &mut self,
        state: &MetaState,
        upload_horizon: Instant,
    ) -> Vec<(ChunkId, Vec<NodeId>)> {
        if self.unchecked.is_empty() && !self.chunks.is_empty() {
            self.unchecked = self.chunks.iter().map(|(id, _)| *id).collect();
        }
        let mut committed = Vec::new();
        for id in self
            .unchecked
            .split_off(self.unchecked.len().saturating_sub(CHECK_BATCH_MAX))
        {
            let Some(lost) = self.chunks.peek(&id) else {
                continue;
            };
            if let Some(chunk) = state.chunk(id) {
                let recorded = lost
                    .nodes
                    .iter()
                    .copied()
                    .filter(|node| chunk.replicas.contains(node));
                committed.push((id, recorded.collect()));
            } else if lost.relevant_until < upload_horizon {
                self.chunks.pop(&id);
            }
        }
        committed
    }
}

/// Handles the loss of replicas, both before and after their chunks are committed.
pub(crate) struct LostReplicaTracker {
    term: Arc<LeaderTerm>,
    events: Arc<EventRecorder>,
    orphans: Arc<OrphanCollector>,
    repair: Arc<RepairScheduler>,
    trimmer: Arc<ReplicaTrimmer>,
    /// Commits take this lock, so no other component may be called while it is held.
    table: Mutex<LostReplicaTable>,
}

impl LostReplicaTracker {
    pub(super) fn new(
        term: &Arc<LeaderTerm>,
        events: &Arc<EventRecorder>,
        orphans: &Arc<OrphanCollector>,
        repair: &Arc<RepairScheduler>,
        trimmer: &Arc<ReplicaTrimmer>,
    ) -> Self {
        Self {
            term: Arc::clone(term),
            events: Arc::clone(events),
            orphans: Arc::clone(orphans),
            repair: Arc::clone(repair),
            trimmer: Arc::clone(trimmer),
            table: Mutex::default(),
        }
    }

    /// Records the loss of `chunks` on `node`, skipping committed chunks. Returns the number of new
    /// entries.
    ///
    /// Call this before looking up the replicas in the metadata, so that a concurrent commit either
    /// sees the entry or is visible to the lookup.
    pub(super) fn track_uncommitted(&self, node: NodeId, chunks: &[ChunkId]) -> usize {
        // An upload that is resumed just after the report may have found the replica before it.
        let relevant_until = Instant::now() + self.term.settings().session_lease;
        let mut table = self.table.lock();
        table.insert(&self.term.snapshot(), node, chunks, relevant_until)
    }

    /// Records that `node` has readable replicas of `chunks` again.
    pub(super) fn replicas_found(&self, node: NodeId, chunks: impl IntoIterator<Item = ChunkId>) {
        let mut table = self.table.lock();
        for chunk in chunks {
            table.remove(node, chunk);
        }
    }

    /// Discards the entries of a node whose volume has recovered. The node reports again the
    /// replicas that are still lost.
    pub(super) fn volume_recovered(&self, node: NodeId) {
        self.table.lock().remove_node(node);
    }

    /// Maps each of `chunks` to the nodes that lost a replica of it. Chunks without losses are
    /// omitted.
    pub(crate) fn lost_among(
        &self,
        chunks: impl Iterator<Item = ChunkId>,
    ) -> HashMap<ChunkId, Vec<NodeId>> {
        let table = self.table.lock();
        if table.chunks.is_empty() {
            return HashMap::new();
        }
        chunks
            .filter_map(|chunk| Some((chunk, table.chunks.peek(&chunk)?.nodes.clone())))
            .collect()
    }

    /// Tells all components that the replicas of `chunks` on `node` are gone. The caller removes
    /// them from the metadata.
    pub(super) fn invalidate(&self, node: NodeId, chunks: &[ChunkId]) {
        // Cancel the trims first, so that no further trim relies on these replicas.
        self.trimmer.cancel(chunks);
        self.track_uncommitted(node, chunks);
        self.orphans.remove(node, chunks);
        self.repair.end_grace(chunks);
    }

    /// Removes the replicas of `chunks` on `node` from the metadata and starts repair. Unrecorded
    /// replicas are ignored.
    pub(super) async fn drop_replicas(
        &self,
        node: NodeId,
        mut chunks: Vec<ChunkId>,
        reason: &str,
    ) -> Result<(), RpcError> {
        if !chunks.is_empty() {
            let metadata = self.term.snapshot();
            chunks.retain(|chunk| {
                metadata
                    .chunk(*chunk)
                    .is_some_and(|record| record.replicas.contains(&node))
            });
        }
        let Some(first) = chunks.first() else {
            return Ok(());
        };
        tracing::warn!(%node, chunks = chunks.len(), %first, reason, "replicas are lost");
        self.invalidate(node, &chunks);
        for batch in chunks.chunks(COMMAND_CHUNKS_MAX) {
            self.term
                .apply(Command::ReplicasLost {
                    node,
                    chunks: batch.to_vec(),
                })
                .await?;
            self.events.record(EventKind::ReplicasLost {
                node,
                replicas: batch.len() as u64,
                reason: reason.to_owned(),
            });
        }
        self.repair.wake();
        Ok(())
    }

    /// Drops lost replicas that a commit has recorded in the meantime. Every upload that began
    /// before `upload_horizon` has ended.
    pub(super) async fn tick(&self, upload_horizon: Instant) -> Result<(), RpcError> {
        let committed = {
            let mut table = self.table.lock();
            table.find_committed(&self.term.snapshot(), upload_horizon)
        };
        let mut by_node: BTreeMap<NodeId, Vec<ChunkId>> = BTreeMap::new();
        for (chunk, nodes) in &committed {
            for node in nodes {
                by_node.entry(*node).or_default().push(*chunk);
            }
        }
        for (node, chunks) in by_node {
            self.drop_replicas(
                node,
                chunks,
                "they were lost before their file was committed",
            )
            .await?;
        }
        let mut table = self.table.lock();
        for (chunk, _) in &committed {
            table.chunks.pop(chunk);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use dfs_common::FileId;

    use super::*;

    #[test]
    fn obsolete_entries_are_dropped_in_batches() {
        let mut lost = LostReplicaTable::default();
        let state = MetaState::default();
        let now = Instant::now();
        let ids: Vec<ChunkId> = (0..=2 * CHECK_BATCH_MAX as u64)
            .map(|n| ChunkId::derive(FileId([1; 16]), n, 0))
            .collect();
        assert_eq!(lost.insert(&state, NodeId(1), &ids, now), ids.len());
        assert_eq!(lost.find_committed(&state, now), []);
        assert_eq!(lost.chunks.len(), ids.len(), "an upload may still be open");
        lost.unchecked.clear();
        for remaining in [CHECK_BATCH_MAX + 1, 1, 0] {
            let horizon = now + std::time::Duration::from_secs(1);
            assert_eq!(lost.find_committed(&state, horizon), []);
            assert_eq!(lost.chunks.len(), remaining);
        }
    }

    #[test]
    fn chunk_without_lost_replicas_is_dropped() {
        let mut lost = LostReplicaTable::default();
        let state = MetaState::default();
        let now = Instant::now();
        let id = ChunkId([1; 32]);
        lost.insert(&state, NodeId(1), &[id], now);
        lost.insert(&state, NodeId(2), &[id], now);
        lost.remove(NodeId(1), id);
        assert_eq!(
            lost.chunks.peek(&id).map(|lost| &lost.nodes[..]),
            Some(&[NodeId(2)][..])
        );
        lost.remove_node(NodeId(2));
        assert!(lost.chunks.is_empty());
        lost.insert(&state, NodeId(1), &[id], now);
        lost.remove(NodeId(1), id);
        assert!(lost.chunks.is_empty());
    }
}
