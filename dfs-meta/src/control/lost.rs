//! Copies that were lost before a published version listed their chunks.
//!
//! ```text
//!   chunk stored on 1, 2, 3 ──► 1 reports its copy as gone ──► file published with copies on 1, 2, 3
//! ```
//!
//! The writer names the nodes that have stored a chunk when it publishes the file, which may be hours later. So reports
//! about chunks that the record does not list yet must be remembered. A chunk that has no copy left is not published,
//! and the copies that are gone are removed from the record of the others.
//!
//! Only what a node has reported about this very chunk counts. Each node repeats its reports to a new leader, and to
//! one that was restarted.

use std::{
    collections::{BTreeMap, HashMap},
    num::NonZeroUsize,
};

use dfs_common::{ChunkId, NodeId};
use dfs_proto::status::RpcError;
use lru::LruCache;

use super::{Handle, soft::Soft};
use crate::fsm::{Chunk, State};

/// Most chunks that are remembered. Copies of a forgotten one are found by an inventory after the publication.
const CHUNKS_MAX: NonZeroUsize = NonZeroUsize::new(1 << 14).expect("not zero");

/// Most chunks that are compared with the record at once, because this holds the state's lock.
const COMPARED_MAX: usize = 1000;

#[derive(Debug)]
struct Lost {
    /// The nodes that have lost it. Never empty.
    nodes: Vec<NodeId>,
    /// When the first of them said so, in nanoseconds since the Unix epoch.
    since_ns: i64,
}

/// Lost copies of chunks that no published version lists yet.
#[derive(Debug)]
pub(super) struct LostCopies {
    chunks: LruCache<ChunkId, Lost>,
    /// Chunks that are still to be compared with the record, before all are compared again.
    rest: Vec<ChunkId>,
    /// When the oldest file was opened that was being written as `rest` was filled.
    oldest_ns: i64,
}

impl Default for LostCopies {
    fn default() -> Self {
        Self {
            chunks: LruCache::new(CHUNKS_MAX),
            rest: Vec::new(),
            oldest_ns: 0,
        }
    }
}

impl LostCopies {
    /// Notes that `node` has lost its copies of `chunks`, as far as no published version lists them. Returns how many
    /// of these are news.
    fn note(&mut self, state: &State, node: NodeId, chunks: &[ChunkId], now_ns: i64) -> usize {
        let mut news = 0;
        for chunk in chunks
            .iter()
            .filter(|id| !state.chunk(**id).is_some_and(Chunk::is_acknowledged))
        {
            let Lost { nodes, .. } = self.chunks.get_or_insert_mut(*chunk, || Lost {
                nodes: Vec::new(),
                since_ns: now_ns,
            });
            if !nodes.contains(&node) {
                nodes.push(node);
                news += 1;
            }
        }
        news
    }

    /// `node` has a copy of `chunk` again.
    pub(super) fn is_back(&mut self, node: NodeId, chunk: ChunkId) {
        if let Some(Lost { nodes, .. }) = self.chunks.peek_mut(&chunk) {
            nodes.retain(|of| *of != node);
            if nodes.is_empty() {
                self.chunks.pop(&chunk);
            }
        }
    }

    /// `node` may have all its copies again.
    pub(super) fn forget_node(&mut self, node: NodeId) {
        self.chunks.retain(|_, Lost { nodes, .. }| {
            nodes.retain(|of| *of != node);
            !nodes.is_empty()
        });
    }

    /// Compares some of the chunks with the record. Returns those that a publication has listed since, with the lost
    /// copies that it has recorded. Forgets those that none will list, because all files that were being written when
    /// they were lost are closed.
    fn published(&mut self, state: &State, now_ns: i64) -> Vec<(ChunkId, Vec<NodeId>)> {
        if self.rest.is_empty() && !self.chunks.is_empty() {
            self.rest = self.chunks.iter().map(|(id, _)| *id).collect();
            self.oldest_ns = state.oldest_pending_ns().unwrap_or(now_ns);
        }
        let mut published = Vec::new();
        for id in self
            .rest
            .split_off(self.rest.len().saturating_sub(COMPARED_MAX))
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

impl Handle {
    /// Notes that `node` has lost its copies of `chunks`, which a writer may list yet. Returns how many of these are
    /// news.
    pub(super) fn note_lost(&self, soft: &mut Soft, node: NodeId, chunks: &[ChunkId]) -> usize {
        let now_ns = self.inner.raft.now_ns();
        self.inner
            .raft
            .peek(|state| soft.lost.note(state, node, chunks, now_ns))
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
                        "it was lost before its file was published",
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
                .peek(|state| soft.lost.published(state, now_ns))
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
                "they were lost before their file was published",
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
    fn losses_that_no_file_needs_are_forgotten_some_at_a_time() {
        let mut lost = LostCopies::default();
        let state = State::default();
        let ids: Vec<ChunkId> = (0..=2 * COMPARED_MAX as u64)
            .map(|n| ChunkId::derive(FileId([1; 16]), n, 0))
            .collect();
        assert_eq!(lost.note(&state, NodeId(1), &ids, 5), ids.len());
        let left = |lost: &mut LostCopies, now_ns| {
            assert_eq!(lost.published(&state, now_ns), []);
            lost.chunks.len()
        };
        assert_eq!(
            [6; 3].map(|now_ns| left(&mut lost, now_ns)),
            [COMPARED_MAX + 1, 1, 0]
        );
    }

    #[test]
    fn a_chunk_without_lost_copies_is_forgotten() {
        let mut lost = LostCopies::default();
        let state = State::default();
        let id = ChunkId([1; 32]);
        lost.note(&state, NodeId(1), &[id], 5);
        lost.note(&state, NodeId(2), &[id], 5);
        lost.is_back(NodeId(1), id);
        assert_eq!(
            lost.chunks.peek(&id).map(|lost| &lost.nodes[..]),
            Some(&[NodeId(2)][..])
        );
        lost.forget_node(NodeId(2));
        assert!(lost.chunks.is_empty());
        lost.note(&state, NodeId(1), &[id], 5);
        lost.is_back(NodeId(1), id);
        assert!(lost.chunks.is_empty());
    }
}
