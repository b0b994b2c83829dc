//! Replicas that were lost before their chunks were committed.
//!
//! ```text
//!   chunk stored on 1, 2, 3 ──► 1 reports its replica lost ──► file committed with replicas on 1, 2, 3
//! ```
//!
//! The writer lists the nodes that stored a chunk when it commits, which may be hours later, so
//! loss reports for uncommitted chunks must be kept. A commit is rejected if a chunk has no replica
//! left; otherwise the lost replicas are removed from the metadata afterwards.
//!
//! Only a node's report about that exact chunk counts. Nodes repeat their reports to a new or
//! restarted leader.

use std::{
    collections::{BTreeMap, HashMap},
    num::NonZeroUsize,
};

use dfs_common::{ChunkId, NodeId};
use dfs_proto::status::RpcError;
use lru::LruCache;

use super::{Controller, soft::Soft};
use crate::fsm::{ChunkRecord, MetaState};

/// Maximum number of tracked chunks. A full chunk report finds the lost replicas of evicted ones.
const CHUNKS_MAX: NonZeroUsize = NonZeroUsize::new(1 << 14).expect("not zero");

/// Maximum number of chunks compared with the metadata in one round.
const COMPARED_MAX: usize = 1000;

#[derive(Debug)]
struct LostChunk {
    /// The nodes that have lost it. Never empty.
    nodes: Vec<NodeId>,
    /// Time of the first report, in nanoseconds since the Unix epoch.
    since_ns: i64,
}

/// Lost replicas of uncommitted chunks.
#[derive(Debug)]
pub(super) struct LostReplicaTable {
    chunks: LruCache<ChunkId, LostChunk>,
    /// Chunks that the current pass has yet to compare with the metadata.
    unchecked: Vec<ChunkId>,
    /// Start of the oldest write lease when the current pass began.
    oldest_ns: i64,
}

impl Default for LostReplicaTable {
    fn default() -> Self {
        Self {
            chunks: LruCache::new(CHUNKS_MAX),
            unchecked: Vec::new(),
            oldest_ns: 0,
        }
    }
}

impl LostReplicaTable {
    /// Records that `node` has lost those of `chunks` that are not committed. Returns the number of
    /// new entries.
    fn insert(&mut self, state: &MetaState, node: NodeId, chunks: &[ChunkId], now_ns: i64) -> usize {
        let mut added = 0;
        for chunk in chunks
            .iter()
            .filter(|id| !state.chunk(**id).is_some_and(ChunkRecord::is_acknowledged))
        {
            let LostChunk { nodes, .. } = self.chunks.get_or_insert_mut(*chunk, || LostChunk {
                nodes: Vec::new(),
                since_ns: now_ns,
            });
            if !nodes.contains(&node) {
                nodes.push(node);
                added += 1;
            }
        }
        added
    }

    /// Records that `node` has a replica of `chunk` again.
    pub(super) fn remove(&mut self, node: NodeId, chunk: ChunkId) {
        if let Some(LostChunk { nodes, .. }) = self.chunks.peek_mut(&chunk) {
            nodes.retain(|of| *of != node);
            if nodes.is_empty() {
                self.chunks.pop(&chunk);
            }
        }
    }

    /// Removes all entries of `node`.
    pub(super) fn remove_node(&mut self, node: NodeId) {
        self.chunks.retain(|_, LostChunk { nodes, .. }| {
            nodes.retain(|of| *of != node);
            !nodes.is_empty()
        });
    }

    /// Compares the next batch with the metadata. Returns the chunks that have been committed, each
    /// with the lost replicas that the commit recorded. Drops chunks that can no longer be
    /// committed, because all write leases that were open at the time of the loss have ended.
    fn find_committed(&mut self, state: &MetaState, now_ns: i64) -> Vec<(ChunkId, Vec<NodeId>)> {
        if self.unchecked.is_empty() && !self.chunks.is_empty() {
            self.unchecked = self.chunks.iter().map(|(id, _)| *id).collect();
            self.oldest_ns = state.oldest_lease_ns().unwrap_or(now_ns);
        }
        let mut published = Vec::new();
        for id in self
            .unchecked
            .split_off(self.unchecked.len().saturating_sub(COMPARED_MAX))
        {
            let Some(lost) = self.chunks.peek(&id) else {
                continue;
            };
            if let Some(chunk) = state.chunk(id).filter(|chunk| chunk.is_acknowledged()) {
                let recorded = lost
                    .nodes
                    .iter()
                    .copied()
                    .filter(|node| chunk.replicas.contains(node));
                published.push((id, recorded.collect()));
            } else if lost.since_ns < self.oldest_ns {
                self.chunks.pop(&id);
            }
        }
        published
    }
}

impl Controller {
    /// Notes that `node` has lost its copies of `chunks`, which a writer may list yet. Returns how many of these are
    /// news.
    pub(super) fn note_lost(&self, soft: &mut Soft, node: NodeId, chunks: &[ChunkId]) -> usize {
        let now_ns = self.inner.raft.now_ns();
        self.inner
            .raft
            .read_local(|state| soft.lost.insert(state, node, chunks, now_ns))
    }

    /// The nodes that have lost their copies of `chunks`, for each chunk of which one has.
    ///
    /// # Errors
    /// This node does not lead.
    pub fn lost_among(
        &self,
        chunks: impl Iterator<Item = ChunkId>,
    ) -> Result<HashMap<ChunkId, Vec<NodeId>>, RpcError> {
        self.lead(|soft, _| {
            let known = &soft.lost.chunks;
            let find = |id: ChunkId| Some((id, known.peek(&id)?.nodes.clone()));
            if known.is_empty() {
                HashMap::new()
            } else {
                chunks.filter_map(find).collect()
            }
        })
    }

    /// Asks the nodes to look for these copies once more, because a writer needs them. A node may not have told yet
    /// that one is readable again.
    ///
    /// # Errors
    /// This node does not lead.
    pub fn look_for(&self, lost: &HashMap<ChunkId, Vec<NodeId>>) -> Result<(), RpcError> {
        self.lead(|soft, now| {
            for (chunk, nodes) in lost {
                for node in nodes {
                    soft.checks.report(
                        *node,
                        *chunk,
                        "it was lost before its file was committed",
                        now,
                    );
                }
            }
        })
    }

    /// Removes lost copies from the record that a publication has listed since.
    pub(super) async fn drop_lost(&self) -> Result<(), RpcError> {
        let now_ns = self.inner.raft.now_ns();
        let published = self.lead(|soft, _| {
            self.inner
                .raft
                .read_local(|state| soft.lost.find_committed(state, now_ns))
        })?;
        let mut by_node: BTreeMap<NodeId, Vec<ChunkId>> = BTreeMap::new();
        for (id, nodes) in &published {
            nodes
                .iter()
                .for_each(|node| by_node.entry(*node).or_default().push(*id));
        }
        for (node, chunks) in by_node {
            self.lose(
                node,
                chunks,
                "they were lost before their file was committed",
            )
            .await?;
        }
        self.lead(|soft, _| {
            published
                .iter()
                .for_each(|(id, _)| drop(soft.lost.chunks.pop(id)))
        })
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
        let ids: Vec<ChunkId> = (0..=2 * COMPARED_MAX as u64)
            .map(|n| ChunkId::derive(FileId([1; 16]), n, 0))
            .collect();
        assert_eq!(lost.insert(&state, NodeId(1), &ids, 5), ids.len());
        let left = |lost: &mut LostReplicaTable, now_ns| {
            assert_eq!(lost.find_committed(&state, now_ns), []);
            lost.chunks.len()
        };
        assert_eq!(
            [6; 3].map(|now_ns| left(&mut lost, now_ns)),
            [COMPARED_MAX + 1, 1, 0]
        );
    }

    #[test]
    fn chunk_without_lost_replicas_is_dropped() {
        let mut lost = LostReplicaTable::default();
        let state = MetaState::default();
        let id = ChunkId([1; 32]);
        lost.insert(&state, NodeId(1), &[id], 5);
        lost.insert(&state, NodeId(2), &[id], 5);
        lost.remove(NodeId(1), id);
        assert_eq!(
            lost.chunks.peek(&id).map(|lost| &lost.nodes[..]),
            Some(&[NodeId(2)][..])
        );
        lost.remove_node(NodeId(2));
        assert!(lost.chunks.is_empty());
        lost.insert(&state, NodeId(1), &[id], 5);
        lost.remove(NodeId(1), id);
        assert!(lost.chunks.is_empty());
    }
}
