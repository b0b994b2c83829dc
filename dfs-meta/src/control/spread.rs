//! Finds chunks whose copies are closer together than they need to be, and the moves that spread them. Pure.
//!
//! New copies are spread as far as the nodes of that moment allow. Racks may be named or added later, and a lost rack may
//! be replaced by empty nodes. So [`Survey`] looks at all chunks in steps, again and again: the administrator sees how
//! many are badly spread, and a running rebalance moves them.
//!
//! Each of these moves lowers the sum of [`Candidate::nearness`] over all pairs of copies. Moves that even out the fill
//! never raise it. So neither kind undoes the other, and both come to an end.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use dfs_common::{ChunkId, NodeId, node::NodeState};

use super::{placement::Candidate, rebalance::Fills};

/// Time from the end of one search to the next, if the nodes stay the same. The result can change in the meantime, for
/// example because a chunk was repaired while a rack was away.
const SEARCH_INTERVAL: Duration = Duration::from_secs(600);
/// The search pauses while this many of the chunks that it has found wait to be moved. Limits memory.
const FOUND_MAX: usize = 1024;

/// The nodes in service, and where copies can go.
#[derive(Debug)]
pub struct Places<'a> {
    candidates: &'a [Candidate],
    /// For each candidate, how many nodes are emptier.
    ranks: Vec<usize>,
    /// For each rack, the candidates that can take a copy, emptiest first. Most racks are decided by their first node,
    /// so that looking at a chunk does not take longer in a cluster with many nodes.
    racks: Vec<Vec<usize>>,
}

impl<'a> Places<'a> {
    /// `candidates` must be sorted by number. `can_take` tells whether a node that is alive can take a copy.
    #[must_use]
    pub fn new(
        candidates: &'a [Candidate],
        fills: &Fills,
        can_take: impl Fn(&Candidate) -> bool,
    ) -> Self {
        let mut ranks = vec![usize::MAX; candidates.len()];
        let mut racks: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (rank, node) in fills.emptiest_first().into_iter().enumerate() {
            let Ok(at) = candidates.binary_search_by_key(&node, |c| c.id) else {
                continue;
            };
            ranks[at] = rank;
            if candidates[at].state == NodeState::Alive && can_take(&candidates[at]) {
                racks.entry(&candidates[at].rack).or_default().push(at);
            }
        }
        Self {
            candidates,
            ranks,
            racks: racks.into_values().collect(),
        }
    }

    /// The move (from, to) that spreads the copies of a chunk best; `None` if none spreads them better than now. Copies
    /// on dead nodes do not count.
    #[must_use]
    pub fn better(&self, holders: &[NodeId]) -> Option<(NodeId, NodeId)> {
        let at = |id: &NodeId| self.candidates.binary_search_by_key(id, |c| c.id).ok();
        let is_there = |at: &usize| !self.candidates[*at].is_gone();
        let held: Vec<usize> = holders.iter().filter_map(at).filter(is_there).collect();
        let moves = held.iter().filter_map(|from| {
            let now = self.nearness(*from, *from, &held);
            if now == 0 {
                return None;
            }
            let (then, rank, to) = self
                .racks
                .iter()
                .filter_map(|rack| self.best_in(rack, *from, &held))
                .min()?;
            (then < now).then(|| {
                (
                    Reverse(now - then),
                    Reverse(self.ranks[*from]),
                    rank,
                    *from,
                    to,
                )
            })
        });
        moves
            .min()
            .map(|(.., from, to)| (self.candidates[from].id, self.candidates[to].id))
    }

    /// The best node of a rack for the copy on `from`: its nearness to the other copies, its rank and its index.
    fn best_in(
        &self,
        rack: &[usize],
        from: usize,
        held: &[usize],
    ) -> Option<(usize, usize, usize)> {
        let name = &self.candidates[*rack.first()?].rack;
        let least = held
            .iter()
            .filter(|other| **other != from && self.candidates[**other].rack == *name)
            .count();
        let mut best: Option<(usize, usize, usize)> = None;
        for at in rack.iter().copied().filter(|at| !held.contains(at)) {
            let nearness = self.nearness(at, from, held);
            if best.is_none_or(|(known, ..)| nearness < known) {
                best = Some((nearness, self.ranks[at], at));
            }
            if nearness == least {
                break;
            }
        }
        best
    }

    /// How near `node` is to the copies that are left without the one on `from`.
    fn nearness(&self, node: usize, from: usize, held: &[usize]) -> usize {
        let others = held.iter().filter(|other| **other != from);
        others
            .map(|other| self.candidates[node].nearness(&self.candidates[*other]))
            .sum()
    }
}

/// Result of a search through all chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Count {
    /// Chunks whose copies are closer together than they need to be.
    pub chunks: u64,
    /// When the search ended, nanoseconds since the Unix epoch.
    pub at_ns: i64,
}

/// What matters about a node for the spread of copies.
type Position = (NodeId, NodeState, String, String);

/// A search in progress.
#[derive(Clone, Copy, Debug, Default)]
struct Search {
    /// The last chunk looked at.
    last: Option<ChunkId>,
    /// Badly spread chunks so far.
    chunks: u64,
}

/// The repeated search through all chunks.
#[derive(Debug, Default)]
pub struct Survey {
    search: Option<Search>,
    /// The result of the last complete search, and when it ended.
    result: Option<(Count, Instant)>,
    /// The nodes when the last search began.
    nodes: Vec<Position>,
    /// Whether the nodes have changed since then.
    is_outdated: bool,
    /// Start of the rebalance that runs.
    rebalance_ns: Option<i64>,
    /// Whether that rebalance has nothing to spread, according to a search through all chunks.
    is_done: bool,
    /// Badly spread chunks that the rebalance still has to look at.
    found: VecDeque<ChunkId>,
}

impl Survey {
    /// Begins a search if one is due. Returns whether more chunks should be looked at now. `rebalance_ns` is the start
    /// of the rebalance, if one is running.
    pub fn resume(
        &mut self,
        candidates: &[Candidate],
        rebalance_ns: Option<i64>,
        now: Instant,
    ) -> bool {
        let position = |c: &Candidate| (c.id, c.state, c.rack.clone(), c.host.clone());
        let nodes: Vec<Position> = candidates.iter().map(position).collect();
        self.is_outdated = nodes != self.nodes;
        if self.rebalance_ns != rebalance_ns {
            self.rebalance_ns = rebalance_ns;
            self.found.clear();
            // A rebalance does not rely on what was found before it began.
            self.search = self.search.filter(|_| rebalance_ns.is_none());
            self.is_done = false;
        }
        self.is_done &= !self.is_outdated;
        if self.search.is_none() {
            let is_old = |ended: Instant| now.saturating_duration_since(ended) >= SEARCH_INTERVAL;
            let is_due = self.is_outdated
                || (rebalance_ns.is_some() && !self.is_done)
                || self.result.is_none_or(|(_, ended)| is_old(ended));
            if !is_due || !self.found.is_empty() {
                return false;
            }
            self.nodes = nodes;
            self.is_outdated = false;
            self.search = Some(Search::default());
        }
        self.found.len() < FOUND_MAX
    }

    /// The chunk after which the search continues; `None` for the beginning.
    #[must_use]
    pub fn last(&self) -> Option<ChunkId> {
        self.search.and_then(|search| search.last)
    }

    /// A chunk is badly spread.
    pub fn note(&mut self, chunk: ChunkId) {
        let Some(search) = &mut self.search else {
            return;
        };
        search.chunks += 1;
        self.is_done = false;
        if self.rebalance_ns.is_some() {
            self.found.push_back(chunk);
        }
    }

    /// Interrupts the search after `last`.
    pub fn pause(&mut self, last: Option<ChunkId>) {
        if let Some(search) = &mut self.search {
            search.last = last;
        }
    }

    /// The search has reached the last chunk.
    pub fn end(&mut self, now_ns: i64, now: Instant) {
        let Some(Search { chunks, .. }) = self.search.take() else {
            return;
        };
        self.result = Some((
            Count {
                chunks,
                at_ns: now_ns,
            },
            now,
        ));
        self.is_done = self.rebalance_ns.is_some() && chunks == 0 && !self.is_outdated;
    }

    /// Takes the next chunk for the rebalance to spread.
    pub fn take_found(&mut self) -> Option<ChunkId> {
        self.found.pop_front()
    }

    /// Whether the running rebalance has nothing left to spread.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// The result of the last complete search.
    #[must_use]
    pub fn count(&self) -> Option<Count> {
        self.result.map(|(count, _)| count)
    }
}

#[cfg(test)]
#[path = "spread/tests.rs"]
mod tests;
