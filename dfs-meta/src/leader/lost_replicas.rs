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
use dfs_fsm::{Command, EventKind};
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
    /// Records the loss of `chunks` on `node`. Returns the number of new entries.
    fn insert(&mut self, node: NodeId, chunks: &[ChunkId], relevant_until: Instant) -> usize {
        let mut added = 0;
        for chunk in chunks {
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

    /// Takes the next chunks to compare with the metadata.
    fn next_batch(&mut self) -> Vec<ChunkId> {
        if self.unchecked.is_empty() {
            self.unchecked = self.chunks.iter().map(|(id, _)| *id).collect();
        }
        self.unchecked
            .split_off(self.unchecked.len().saturating_sub(CHECK_BATCH_MAX))
    }

    /// Drops those of the uncommitted `chunks` that can no longer be committed, because all uploads
    /// that began before `upload_horizon` have ended.
    fn drop_obsolete(&mut self, chunks: &[ChunkId], upload_horizon: Instant) {
        for chunk in chunks {
            let lost = self.chunks.peek(chunk);
            if lost.is_some_and(|lost| lost.relevant_until < upload_horizon) {
                self.chunks.pop(chunk);
            }
        }
    }
}

/// Handles the loss of replicas, both before and after their chunks are committed.
pub(crate) struct LostReplicaTracker {
    term: Arc<LeaderTerm>,
    events: Arc<EventRecorder>,
    orphans: Arc<OrphanCollector>,
    repair: Arc<RepairScheduler>,
    trimmer: Arc<ReplicaTrimmer>,
    /// Commits take this lock, so no other component may be called and no record may be read
    /// while it is held.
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
        let mut uncommitted = chunks.to_vec();
        if !uncommitted.is_empty() {
            self.term.read_records(|metadata| {
                uncommitted.retain(|chunk| metadata.chunk(*chunk).is_none());
            });
        }
        self.table.lock().insert(node, &uncommitted, relevant_until)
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
            self.term.read_records(|metadata| {
                chunks.retain(|chunk| {
                    metadata
                        .chunk(*chunk)
                        .is_some_and(|record| record.replicas.contains(&node))
                });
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
        let batch = self.table.lock().next_batch();
        if batch.is_empty() {
            return Ok(());
        }
        let (committed, uncommitted): (Vec<ChunkId>, Vec<ChunkId>) =
            self.term.read_records(|metadata| {
                batch
                    .into_iter()
                    .partition(|chunk| metadata.chunk(*chunk).is_some())
            });
        self.table
            .lock()
            .drop_obsolete(&uncommitted, upload_horizon);
        let mut by_node: BTreeMap<NodeId, Vec<ChunkId>> = BTreeMap::new();
        let losses = self.lost_among(committed.iter().copied());
        for chunk in &committed {
            for node in losses.get(chunk).into_iter().flatten() {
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
        for chunk in &committed {
            table.chunks.pop(chunk);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use dfs_common::UploadId;

    use super::*;

    #[test]
    fn obsolete_entries_are_dropped_in_batches() {
        let mut lost = LostReplicaTable::default();
        let now = Instant::now();
        let ids: Vec<ChunkId> = (0..=2 * CHECK_BATCH_MAX as u64)
            .map(|n| ChunkId::derive(UploadId([1; 16]), n, 0))
            .collect();
        assert_eq!(lost.insert(NodeId(1), &ids, now), ids.len());
        let batch = lost.next_batch();
        lost.drop_obsolete(&batch, now);
        assert_eq!(lost.chunks.len(), ids.len(), "an upload may still be open");
        lost.unchecked.clear();
        for remaining in [CHECK_BATCH_MAX + 1, 1, 0] {
            let horizon = now + std::time::Duration::from_secs(1);
            let batch = lost.next_batch();
            lost.drop_obsolete(&batch, horizon);
            assert_eq!(lost.chunks.len(), remaining);
        }
    }

    #[test]
    fn chunk_without_lost_replicas_is_dropped() {
        let mut lost = LostReplicaTable::default();
        let now = Instant::now();
        let id = ChunkId([1; ChunkId::LEN]);
        lost.insert(NodeId(1), &[id], now);
        lost.insert(NodeId(2), &[id], now);
        lost.remove(NodeId(1), id);
        assert_eq!(
            lost.chunks.peek(&id).map(|lost| &lost.nodes[..]),
            Some(&[NodeId(2)][..])
        );
        lost.remove_node(NodeId(2));
        assert!(lost.chunks.is_empty());
        lost.insert(NodeId(1), &[id], now);
        lost.remove(NodeId(1), id);
        assert!(lost.chunks.is_empty());
    }
}
