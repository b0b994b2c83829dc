//! Recounts the copies on a storage node when they count differently than before, for example because the node died,
//! and forgets the copies on a node that was removed.
//!
//! A node may hold millions of chunks, and all other changes wait while a command is applied. So each command deals
//! with a limited number of copies, and the leader proposes [`Command::Recount`](super::Command::Recount) until all are
//! done. Until then, some copies on the node still count as before: [`State::share_of`] tells how each copy counts, and
//! all figures agree with it.

use dfs_common::{ChunkId, NodeId};

use super::{
    command::Reply,
    event::Fact,
    holders::prefix,
    record::{Counters, Share},
    state::State,
};

/// Most copies that one command recounts or forgets: about 20 ms of work. Few enough that the entry is not applied to a
/// clone of the state, which takes longer (see `BLOCKING_CHUNKS_MAX`). Tests have only few chunks.
pub(super) const COPIES_MAX: usize = if cfg!(test) { 4 } else { 4_000 };

/// How the copies on a node count while they are being recounted: ranges of chunk ids, each with its first prefix and
/// the share of its copies. The first range starts at 0, and neighbours have different shares. A change of the number of
/// copies has ranges of chunks with that number instead.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Recount<T = Share>(Vec<(u32, T)>);

/// A range of chunk ids that is not recounted yet.
pub(super) struct Due<T = Share> {
    /// Its position in the list.
    at: usize,
    pub(super) start: u32,
    /// Start of the next range.
    pub(super) end: Option<u32>,
    before: T,
}

impl<T: Copy + PartialEq> Recount<T> {
    /// Everything still counts like `before`.
    pub(super) fn all(before: T) -> Self {
        Self(vec![(0, before)])
    }

    /// `None` if these are not valid ranges.
    pub(super) fn new(ranges: Vec<(u32, T)>) -> Option<Self> {
        let starts_at_zero = ranges.first().is_some_and(|(start, _)| *start == 0);
        (starts_at_zero && ranges.is_sorted_by(|a, b| a.0 < b.0)).then_some(Self(ranges))
    }

    pub(super) fn ranges(&self) -> &[(u32, T)] {
        &self.0
    }

    /// How a chunk counts.
    pub(super) fn of(&self, id: ChunkId) -> Option<T> {
        let range = self.0.iter().rev().find(|(start, _)| *start <= prefix(id));
        range.map(|(_, counts)| *counts)
    }

    /// The first range that does not count like `after`.
    pub(super) fn due(&self, after: T) -> Option<Due<T>> {
        let at = self.0.iter().position(|(_, counts)| *counts != after)?;
        let (start, before) = self.0[at];
        Some(Due {
            at,
            start,
            end: self.0.get(at + 1).map(|(start, _)| *start),
            before,
        })
    }

    /// A range counts like `after` now, up to the prefix `until` (exclusive).
    pub(super) fn advance(&mut self, due: &Due<T>, until: Option<u32>, after: T) {
        self.0[due.at].1 = after;
        if let Some(until) = until.filter(|_| until != due.end) {
            self.0.insert(due.at + 1, (until, due.before));
        }
        self.0.dedup_by_key(|(_, counts)| *counts);
    }
}

impl State {
    /// How the copy of a chunk on a node counts.
    pub(super) fn share_of(&self, node: NodeId, id: ChunkId) -> Share {
        self.recounts
            .get(&node)
            .and_then(|recount| recount.of(id))
            .unwrap_or_else(|| self.share(node))
    }

    /// Whether some copies do not count yet as the state of their node demands, or some chunks not yet by the number of
    /// copies that the cluster keeps.
    #[must_use]
    pub fn is_recounting(&self) -> bool {
        !self.recounts.is_empty() || self.rewanted.is_some()
    }

    /// Recounts or forgets the copies on a node after its record has changed, or the first of them if there are many.
    /// `before` is how they counted until then.
    pub(super) fn start_recount(&mut self, node: NodeId, before: Share) {
        // If an earlier recount is not complete, this one takes over what it has left.
        if !self.recounts.contains_key(&node) {
            self.recounts.insert(node, Recount::all(before));
        }
        self.recount_on(node);
    }

    /// Recounts more copies. Starts with nodes whose copies are lost, because their chunks may be in danger. At the end,
    /// an event tells how many are: the events of the nodes could only estimate that.
    pub(super) fn continue_recounts(&mut self, now_ns: i64) -> Reply {
        if !self.is_recounting() {
            return Reply::Done;
        }
        match self
            .recounts
            .keys()
            .copied()
            .min_by_key(|node| (self.share(*node), *node))
        {
            Some(node) => self.recount_on(node),
            None => self.recount_wanted(),
        }
        if !self.is_recounting() {
            let Counters {
                endangered,
                missing,
                ..
            } = self.counters;
            self.event(
                now_ns,
                Fact::CopiesCounted {
                    endangered,
                    missing,
                },
            );
        }
        Reply::Done
    }

    fn recount_on(&mut self, node: NodeId) {
        let is_member = self.node(node).is_some_and(|node| node.is_member());
        let is_done = if is_member {
            self.recount_some(node)
        } else {
            self.forget_some(node)
        };
        if is_done {
            self.recounts.remove(&node);
        }
    }

    /// Returns whether all copies on the node are recounted.
    fn recount_some(&mut self, node: NodeId) -> bool {
        let after = self.share(node);
        let mut left = COPIES_MAX;
        while let Some(due) = self
            .recounts
            .get(&node)
            .and_then(|recount| recount.due(after))
        {
            if left == 0 {
                return false;
            }
            let (ids, until) = self.copies_in(node, &due, left);
            if let Some(recount) = self.recounts.get_mut(&node) {
                recount.advance(&due, until, after);
            }
            left = left.saturating_sub(ids.len());
            ids.into_iter()
                .for_each(|id| self.recount_copy(id, node, due.before));
        }
        true
    }

    /// About `limit` chunks on a node that are in a range, and the first prefix behind them. Chunks with the same
    /// prefix stay together.
    fn copies_in(&self, node: NodeId, range: &Due, limit: usize) -> (Vec<ChunkId>, Option<u32>) {
        let mut ids = Vec::new();
        let held = self
            .chunks_by_node
            .get(&node)
            .into_iter()
            .flat_map(|held| held.range(range.start..));
        for prefix in held.take_while(|prefix| range.end.is_none_or(|end| **prefix < end)) {
            if ids.len() >= limit {
                return (ids, Some(*prefix));
            }
            ids.extend(self.held_alike(node, *prefix).map(|(id, _)| id));
        }
        (ids, range.end)
    }

    /// Forgets copies on a node that was removed for good, including doomed ones. Returns whether none are left.
    fn forget_some(&mut self, node: NodeId) -> bool {
        let held: Vec<ChunkId> = self.chunks_on(node, None).take(COPIES_MAX).collect();
        let doomed = self.doomed(node).map(|(chunk, _)| chunk);
        let doomed: Vec<ChunkId> = doomed.take(COPIES_MAX - held.len()).collect();
        held.into_iter()
            .for_each(|id| self.remove_replica(id, node));
        for id in doomed {
            self.remove_doomed(node, id);
        }
        !self.chunks_by_node.contains_key(&node) && !self.doomed_on.contains_key(&node)
    }
}
