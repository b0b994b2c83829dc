//! Remembers the replicas that were lost before their chunk was committed, and gives new chunks a
//! *grace period* in which repair waits for their last replicas. This module does no I/O.
//!
//! The leader learns a chunk's replicas only from the writer's commit, which may come hours after
//! the write, and which lists only a write quorum:
//!
//! ```text
//!   stored on 1, 2, 3 ──► 1 reports its replica lost ──► committed with replicas on 1, 2, 3
//!
//!   two replicas durable ──► committed ──► third replica durable ──► third replica reported
//!                            └──── grace period: under-replicated, but nothing is wrong ────┘
//! ```

use std::{
    collections::{BTreeMap, HashMap},
    num::NonZeroUsize,
    time::{Duration, Instant},
};

use dfs_types::{ChunkId, NodeId};
use lru::LruCache;

/// Maximum number of chunks with lost replicas. If an entry is evicted, the next full chunk report
/// of the node detects the loss.
const LOST_MAX: NonZeroUsize = NonZeroUsize::new(1 << 14).expect("not zero");
/// Maximum number of grace periods, enough for a few seconds of commits on a busy cluster.
const GRACE_PERIODS_MAX: NonZeroUsize = NonZeroUsize::new(1 << 16).expect("not zero");
/// Maximum number of chunks with losses that are compared with the metadata in one round.
const CHECK_BATCH_MAX: usize = 1000;

#[derive(Debug)]
struct LostChunk {
    /// The nodes that have lost a replica of the chunk. Never empty.
    nodes: Vec<NodeId>,
    /// Only uploads that began before this time can list the chunk in a commit.
    relevant_until: Instant,
}

/// The last change of a chunk's grace period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GraceChange {
    Started,
    Ended,
}

/// The lost replicas of uncommitted chunks, and the grace periods of new chunks.
#[derive(Debug)]
pub(super) struct CommitTable {
    lost: LruCache<ChunkId, LostChunk>,
    /// Chunks in `lost` that the current pass has yet to compare with the metadata.
    unchecked: Vec<ChunkId>,
    grace: Duration,
    /// The last change of each chunk's grace period, and its time. Iteration yields the latest
    /// first.
    grace_changes: LruCache<ChunkId, (GraceChange, Instant)>,
    term_started: Instant,
}

impl CommitTable {
    pub(super) fn new(grace: Duration, term_started: Instant) -> Self {
        Self {
            lost: LruCache::new(LOST_MAX),
            unchecked: Vec::new(),
            grace,
            grace_changes: LruCache::new(GRACE_PERIODS_MAX),
            term_started,
        }
    }

    /// Starts the grace period of a chunk that is being committed with too few replicas.
    pub(super) fn start_grace(&mut self, chunk: ChunkId, now: Instant) {
        self.grace_changes.put(chunk, (GraceChange::Started, now));
    }

    pub(super) fn end_grace(&mut self, chunk: ChunkId, now: Instant) {
        if self.is_in_grace(chunk, now) {
            self.grace_changes.put(chunk, (GraceChange::Ended, now));
        }
    }

    /// Returns whether replicas of `chunk` may still be in flight. At the start of a leader's term,
    /// that holds for every chunk, because the previous leader may have just committed it.
    pub(super) fn is_in_grace(&self, chunk: ChunkId, now: Instant) -> bool {
        let latest = self.grace_changes.peek(&chunk).copied();
        let (change, at) = latest.unwrap_or((GraceChange::Started, self.term_started));
        change == GraceChange::Started && self.is_recent(at, now)
    }

    /// Returns whether `chunk` is one of [`Self::new_chunks`].
    pub(super) fn is_new(&self, chunk: ChunkId, now: Instant) -> bool {
        self.grace_changes.contains(&chunk) && self.is_in_grace(chunk, now)
    }

    /// Returns the chunks in their grace period that were committed in this term. Older
    /// under-replication is thus never mistaken for a write in progress.
    pub(super) fn new_chunks(&self, now: Instant) -> Vec<ChunkId> {
        self.grace_changes
            .iter()
            .take_while(|(_, (_, at))| self.is_recent(*at, now))
            .filter(|(_, (change, _))| *change == GraceChange::Started)
            .map(|(chunk, _)| *chunk)
            .collect()
    }

    /// Records the loss of `chunks` on `node`. Returns the number of new entries.
    pub(super) fn record_lost(
        &mut self,
        node: NodeId,
        chunks: &[ChunkId],
        relevant_until: Instant,
    ) -> usize {
        let mut added = 0;
        for chunk in chunks {
            let LostChunk { nodes, .. } = self.lost.get_or_insert_mut(*chunk, || LostChunk {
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

    /// Forgets that `node` has lost its replica of `chunk`.
    pub(super) fn forget_loss(&mut self, node: NodeId, chunk: ChunkId) {
        if let Some(LostChunk { nodes, .. }) = self.lost.peek_mut(&chunk) {
            nodes.retain(|id| *id != node);
            if nodes.is_empty() {
                self.lost.pop(&chunk);
            }
        }
    }

    /// Forgets all losses of `node`.
    pub(super) fn forget_losses_on(&mut self, node: NodeId) {
        self.lost.retain(|_, LostChunk { nodes, .. }| {
            nodes.retain(|id| *id != node);
            !nodes.is_empty()
        });
    }

    /// Maps each of `chunks` to the nodes that lost a replica of it. Chunks without losses are
    /// omitted.
    pub(super) fn lost_among(
        &self,
        chunks: impl Iterator<Item = ChunkId>,
    ) -> HashMap<ChunkId, Vec<NodeId>> {
        if self.lost.is_empty() {
            return HashMap::new();
        }
        chunks
            .filter_map(|chunk| Some((chunk, self.lost.peek(&chunk)?.nodes.clone())))
            .collect()
    }

    /// Returns the lost replicas of `chunks` by node.
    pub(super) fn lost_by_node(&self, chunks: &[ChunkId]) -> BTreeMap<NodeId, Vec<ChunkId>> {
        let mut by_node: BTreeMap<NodeId, Vec<ChunkId>> = BTreeMap::new();
        for chunk in chunks {
            for node in self.lost.peek(chunk).iter().flat_map(|lost| &lost.nodes) {
                by_node.entry(*node).or_default().push(*chunk);
            }
        }
        by_node
    }

    /// Takes the next chunks with losses to compare with the metadata.
    pub(super) fn next_batch(&mut self) -> Vec<ChunkId> {
        if self.unchecked.is_empty() {
            self.unchecked = self.lost.iter().map(|(id, _)| *id).collect();
        }
        self.unchecked
            .split_off(self.unchecked.len().saturating_sub(CHECK_BATCH_MAX))
    }

    /// Drops those of the uncommitted `chunks` that can no longer be committed, because all uploads
    /// that began before `upload_horizon` have ended.
    pub(super) fn drop_obsolete(&mut self, chunks: &[ChunkId], upload_horizon: Instant) {
        for chunk in chunks {
            let lost = self.lost.peek(chunk);
            if lost.is_some_and(|lost| lost.relevant_until < upload_horizon) {
                self.lost.pop(chunk);
            }
        }
    }

    fn is_recent(&self, at: Instant, now: Instant) -> bool {
        now.saturating_duration_since(at) < self.grace
    }
}

#[cfg(test)]
mod tests {
    use dfs_types::UploadId;

    use super::*;

    const GRACE: Duration = Duration::from_secs(5);

    #[test]
    fn grace_period_runs_from_the_commit_or_the_start_of_the_term() {
        let start = Instant::now();
        let mut table = CommitTable::new(GRACE, start);
        let [old, damaged, new] = [1, 2, 3].map(|n| ChunkId([n; ChunkId::LEN]));
        table.end_grace(damaged, start);
        assert!(table.is_in_grace(old, start) && !table.is_in_grace(damaged, start));
        assert_eq!(table.new_chunks(start), []);

        let later = start + GRACE;
        table.start_grace(new, later);
        assert!(table.is_in_grace(new, later) && !table.is_in_grace(old, later));
        assert_eq!(table.new_chunks(later), [new]);
        assert!(!table.is_in_grace(new, later + GRACE));
        assert_eq!(table.new_chunks(later + GRACE), []);

        table.end_grace(new, later);
        assert!(!table.is_in_grace(new, later));
        assert_eq!(table.new_chunks(later), []);
    }

    #[test]
    fn obsolete_entries_are_dropped_in_batches() {
        let now = Instant::now();
        let mut table = CommitTable::new(GRACE, now);
        let ids: Vec<ChunkId> = (0..=2 * CHECK_BATCH_MAX as u64)
            .map(|n| ChunkId::derive(UploadId([1; 16]), n, 0))
            .collect();
        assert_eq!(table.record_lost(NodeId(1), &ids, now), ids.len());
        let batch = table.next_batch();
        table.drop_obsolete(&batch, now);
        assert_eq!(table.lost.len(), ids.len(), "an upload may still be open");
        table.unchecked.clear();
        for remaining in [CHECK_BATCH_MAX + 1, 1, 0] {
            let horizon = now + Duration::from_secs(1);
            let batch = table.next_batch();
            table.drop_obsolete(&batch, horizon);
            assert_eq!(table.lost.len(), remaining);
        }
    }

    #[test]
    fn chunk_without_lost_replicas_is_dropped() {
        let now = Instant::now();
        let mut table = CommitTable::new(GRACE, now);
        let id = ChunkId([1; ChunkId::LEN]);
        table.record_lost(NodeId(1), &[id], now);
        table.record_lost(NodeId(2), &[id], now);
        table.forget_loss(NodeId(1), id);
        assert_eq!(
            table.lost.peek(&id).map(|lost| &lost.nodes[..]),
            Some(&[NodeId(2)][..])
        );
        table.forget_losses_on(NodeId(2));
        assert!(table.lost.is_empty());
        table.record_lost(NodeId(1), &[id], now);
        table.forget_loss(NodeId(1), id);
        assert!(table.lost.is_empty());
    }
}
