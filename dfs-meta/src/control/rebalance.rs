//! The rebalance planner: decides which chunk moves from where to where, until all nodes are about equally full. Pure:
//! the fill of the nodes and their chunks come in with each call. The module `spread` chooses the moves that put copies
//! further apart.
//!
//! ```text
//!   nodes in service, their recorded bytes, what is on its way
//!     │ fullest above the mean, emptiest below it, one of them outside the tolerance
//!     ▼
//!   a chunk of the full node that fits ──► copied as by a repair ──► surplus copy ──► trimmed on the full node
//! ```
//!
//! A move only makes a copy. The trimmer decides which copy is deleted, after the other nodes have confirmed theirs. So
//! a rebalance that is interrupted at any moment leaves surplus copies at worst. Fill is measured by the record, not by
//! the nodes' reports: the record changes with each move, and does not include copies that are only waiting to be
//! deleted.

use std::collections::{BTreeMap, BTreeSet};

use dfs_common::{ChunkId, NodeId, node::NodeState};

use super::placement::{self, Candidate};

/// Largest distance from the mean fill, in thousandths of it.
const TOLERANCE_PER_MILLE: u128 = 100;
/// Most moves in progress, from the plan to the trim. Limits memory, and the data that is stored twice in the meantime.
const MOVES_MAX: usize = 256;

/// A chunk that is being moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    /// Length of the chunk in bytes.
    pub length: u32,
    /// The node whose copy is deleted at the end.
    pub from: NodeId,
    /// The node that gets a copy.
    pub to: NodeId,
}

/// How full a node is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fill {
    /// Number of the node.
    pub node: NodeId,
    /// Bytes of its recorded copies, as if all moves in progress were done.
    pub bytes: u64,
    /// Bytes it may hold.
    pub capacity_bytes: u64,
}

/// Nodes in service and how full they are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fills {
    nodes: Vec<Fill>,
    bytes: u128,
    capacity: u128,
    /// Difference in bytes that does not matter on the smallest node, because only whole chunks can be moved.
    grain: u128,
    /// Capacity of the smallest node.
    smallest: u128,
}

impl Fills {
    /// `grain` is the length of a chunk.
    #[must_use]
    pub fn new(nodes: Vec<Fill>, grain: u32) -> Self {
        let nodes: Vec<Fill> = nodes
            .into_iter()
            .filter(|node| node.capacity_bytes > 0)
            .collect();
        let bytes = nodes.iter().map(|node| u128::from(node.bytes)).sum();
        let capacity = nodes
            .iter()
            .map(|node| u128::from(node.capacity_bytes))
            .sum();
        let smallest = nodes
            .iter()
            .map(|node| u128::from(node.capacity_bytes))
            .min()
            .unwrap_or(1);
        Self {
            nodes,
            bytes,
            capacity,
            grain: grain.into(),
            smallest,
        }
    }

    /// The nodes.
    #[must_use]
    pub fn nodes(&self) -> &[Fill] {
        &self.nodes
    }

    /// Bytes that a node would hold at the mean fill.
    fn share(&self, node: &Fill) -> u128 {
        self.bytes * u128::from(node.capacity_bytes) / self.capacity.max(1)
    }

    /// Bytes above (positive) or below the mean fill.
    fn excess(&self, node: &Fill) -> i128 {
        i128::from(node.bytes) - i128::try_from(self.share(node)).unwrap_or(i128::MAX)
    }

    /// Whether a node is within the tolerance.
    #[must_use]
    pub fn is_even(&self, node: &Fill) -> bool {
        // Only whole chunks can be moved. So a node may be off by one chunk, and a larger node by the same share of its
        // capacity.
        let allowed = (self.share(node) * TOLERANCE_PER_MILLE / 1000)
            .max(self.grain * u128::from(node.capacity_bytes) / self.smallest);
        self.excess(node).unsigned_abs() <= allowed
    }

    /// Whether all nodes are within the tolerance.
    #[must_use]
    pub fn are_even(&self) -> bool {
        self.nodes.iter().all(|node| self.is_even(node))
    }

    /// Excess in billionths of the capacity, so that nodes of different sizes can be compared.
    fn level(&self, node: &Fill) -> i128 {
        self.excess(node).saturating_mul(1_000_000_000) / i128::from(node.capacity_bytes.max(1))
    }

    /// All nodes, emptiest first.
    #[must_use]
    pub fn emptiest_first(&self) -> Vec<NodeId> {
        let mut nodes: Vec<(i128, NodeId)> = self
            .nodes
            .iter()
            .map(|node| (self.level(node), node.node))
            .collect();
        nodes.sort_unstable();
        nodes.into_iter().map(|(_, node)| node).collect()
    }

    /// Nodes that may give away chunks, fullest first.
    #[must_use]
    pub fn givers(&self) -> Vec<NodeId> {
        let mut givers: Vec<&Fill> = self
            .nodes
            .iter()
            .filter(|node| self.excess(node) > 0)
            .collect();
        givers.sort_by_key(|node| (std::cmp::Reverse(self.level(node)), node.node));
        givers.into_iter().map(|node| node.node).collect()
    }

    /// Nodes below the mean that may receive `length` bytes from `from`, emptiest first. One of the two nodes must be
    /// outside the tolerance, and the move must reduce the sum of the squared excesses, each divided by the capacity.
    /// That sum falls with each move, so the moves come to an end.
    #[must_use]
    pub fn takers(&self, from: NodeId, length: u32) -> Vec<NodeId> {
        let Some(giver) = self.find(from) else {
            return Vec::new();
        };
        let length = i128::from(length);
        let given = 2 * self.excess(giver) - length;
        let takes = |node: &&Fill| {
            let taken = 2 * self.excess(node) + length;
            let lessens = given.saturating_mul(node.capacity_bytes.into())
                > taken.saturating_mul(giver.capacity_bytes.into());
            let is_below = self.excess(node) < 0;
            node.node != from && is_below && lessens && !(self.is_even(giver) && self.is_even(node))
        };
        let mut takers: Vec<&Fill> = self.nodes.iter().filter(takes).collect();
        takers.sort_by_key(|node| (self.level(node), node.node));
        takers.into_iter().map(|node| node.node).collect()
    }

    /// Counts a planned move as done.
    pub fn shift(&mut self, moved: Move) {
        for node in &mut self.nodes {
            if node.node == moved.from {
                node.bytes = node.bytes.saturating_sub(moved.length.into());
            } else if node.node == moved.to {
                node.bytes = node.bytes.saturating_add(moved.length.into());
            }
        }
    }

    fn find(&self, node: NodeId) -> Option<&Fill> {
        self.nodes.iter().find(|fill| fill.node == node)
    }
}

/// The moves in progress, and the state of the search for more.
#[derive(Debug, Default)]
pub struct Rebalancer {
    moves: BTreeMap<ChunkId, Move>,
    /// Unfinished searches through the chunks of a giver.
    searches: BTreeMap<NodeId, SearchState>,
    /// Givers without a chunk that can move anywhere, as of the latest change.
    exhausted: BTreeSet<NodeId>,
    /// Number of moves begun or ended. Each of them may make other moves possible.
    changes: u64,
}

/// A search that takes several rounds.
#[derive(Clone, Copy, Debug)]
struct SearchState {
    /// The last chunk looked at.
    last: Option<ChunkId>,
    /// Value of [`Rebalancer::changes`] when the search began.
    since: u64,
}

impl Rebalancer {
    /// Moves under way.
    #[must_use]
    pub fn active(&self) -> usize {
        self.moves.len()
    }

    /// Whether another move may begin.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.moves.len() < MOVES_MAX
    }

    /// The move of a chunk, if it is being moved.
    #[must_use]
    pub fn of(&self, chunk: ChunkId) -> Option<Move> {
        self.moves.get(&chunk).copied()
    }

    /// Adds a move.
    pub fn begin(&mut self, chunk: ChunkId, moved: Move) {
        self.moves.insert(chunk, moved);
        self.look_again();
    }

    /// Something has changed, so chunks that could not move before may be able to now.
    pub fn look_again(&mut self) {
        self.changes += 1;
        self.exhausted.clear();
    }

    /// Whether no chunk of `giver` can go anywhere.
    #[must_use]
    pub fn is_exhausted(&self, giver: NodeId) -> bool {
        self.exhausted.contains(&giver)
    }

    /// The chunk of `giver` after which the search continues; `None` for the beginning.
    pub fn search(&mut self, giver: NodeId) -> Option<ChunkId> {
        self.searches
            .entry(giver)
            .or_insert(SearchState {
                last: None,
                since: self.changes,
            })
            .last
    }

    /// Interrupts the search. The next round continues it after `last`.
    pub fn interrupt_search(&mut self, giver: NodeId, last: Option<ChunkId>) {
        if let Some(search) = self.searches.get_mut(&giver) {
            search.last = last;
        }
    }

    /// The search has reached the last chunk of `giver`. If nothing has changed since it began, none of the chunks can
    /// move.
    pub fn end_search(&mut self, giver: NodeId) {
        if self
            .searches
            .remove(&giver)
            .is_some_and(|search| search.since == self.changes)
        {
            self.exhausted.insert(giver);
        }
    }

    /// Forgets moves for which `goes_on` returns false. Returns those of them for which `is_done` returns true.
    pub fn settle(
        &mut self,
        goes_on: impl Fn(ChunkId, Move) -> bool,
        is_done: impl Fn(ChunkId, Move) -> bool,
    ) -> Vec<Move> {
        let over: Vec<(ChunkId, Move)> = self
            .moves
            .iter()
            .map(|(chunk, moved)| (*chunk, *moved))
            .filter(|(c, m)| !goes_on(*c, *m))
            .collect();
        for (chunk, _) in &over {
            self.moves.remove(chunk);
        }
        if !over.is_empty() {
            self.look_again();
        }
        over.into_iter()
            .filter(|(chunk, moved)| is_done(*chunk, *moved))
            .map(|(_, moved)| moved)
            .collect()
    }

    /// How full `nodes` will be when all moves in progress are done. `holds` tells whether a node already has a chunk.
    #[must_use]
    pub fn fills(
        &self,
        nodes: impl Iterator<Item = Fill>,
        grain: u32,
        holds: impl Fn(NodeId, ChunkId) -> bool,
    ) -> Fills {
        let mut fills: Vec<Fill> = nodes.collect();
        for (chunk, moved) in &self.moves {
            for fill in &mut fills {
                let length = u64::from(moved.length);
                if fill.node == moved.from && holds(moved.from, *chunk) {
                    fill.bytes = fill.bytes.saturating_sub(length);
                }
                if fill.node == moved.to && !holds(moved.to, *chunk) {
                    fill.bytes = fill.bytes.saturating_add(length);
                }
            }
        }
        Fills::new(fills, grain)
    }
}

/// Whether no holder of a chunk is in doubt: each is alive, or is dead and does not count.
#[must_use]
pub fn are_certain(holders: &[NodeId], candidates: &[Candidate]) -> bool {
    let mut holders = holders
        .iter()
        .filter_map(|id| placement::find(candidates, *id));
    holders.all(|holder| holder.state == NodeState::Alive || holder.is_gone())
}

/// Chooses the node that receives a chunk from `from`: the emptiest one that has no copy, has room, and is no nearer to
/// the other copies than `from` is. `None` if there is none, or if a holder is in doubt.
#[must_use]
pub fn destination(
    holders: &[NodeId],
    length: u32,
    from: NodeId,
    fills: &Fills,
    candidates: &[Candidate],
    reserve: u64,
) -> Option<NodeId> {
    if !are_certain(holders, candidates) {
        return None;
    }
    let sure = |id: NodeId| placement::find(candidates, id).filter(|c| c.state == NodeState::Alive);
    let others: Vec<&Candidate> = holders
        .iter()
        .filter(|id| **id != from)
        .filter_map(|id| sure(*id))
        .collect();
    let giver = sure(from)?;
    let crowd = |of: &Candidate| others.iter().map(|other| of.nearness(other)).sum::<usize>();
    let fits = |taker: &&Candidate| {
        !holders.contains(&taker.id)
            && !taker.recently_failed
            && taker.has_room(length.into(), reserve)
            && crowd(taker) <= crowd(giver)
    };
    fills
        .takers(from, length)
        .into_iter()
        .filter_map(sure)
        .find(fits)
        .map(|taker| taker.id)
}

#[cfg(test)]
#[path = "rebalance/tests.rs"]
mod tests;
