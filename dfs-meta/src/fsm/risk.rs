//! What the next failure would cost: for each storage node, the chunks of files whose only live copy is on it, and
//! those that would have only one live copy left without it. Here, copies on draining nodes count like any others.
//! Also, what still depends on a draining node: its chunks that have too few copies elsewhere. And what the removal of
//! a node would cost, including chunks that are not part of files.
//!
//! The figures are updated with every change of a chunk (see `State::change_chunk`) and never counted by a scan. Chunks
//! with three or more live copies, which are normally almost all, cost nothing here.

use std::collections::BTreeMap;

use dfs_common::{ChunkId, NodeId, layout::Replicas, node::NodeLiveness};

use super::{
    record::{Chunk, Share},
    state::State,
};

/// A number of chunks and their bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Figure {
    /// Number of chunks.
    pub chunks: u64,
    /// Their bytes, counting one copy.
    pub bytes: u64,
}

impl Figure {
    pub(super) fn count(&mut self, length: u64, enter: bool) {
        if enter {
            (self.chunks, self.bytes) = (
                self.chunks.saturating_add(1),
                self.bytes.saturating_add(length),
            );
        } else {
            (self.chunks, self.bytes) = (
                self.chunks.saturating_sub(1),
                self.bytes.saturating_sub(length),
            );
        }
    }
}

/// What the loss of one node would cost.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Risk {
    /// Chunks of files that would have no live copy.
    pub lost: Figure,
    /// Chunks of files that would have one live copy left.
    pub endangered: Figure,
}

/// What is at stake if the nodes that are silent now do not return.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Risks {
    /// The figures of each node whose loss would have consequences.
    pub by_node: BTreeMap<NodeId, Risk>,
    /// Chunks of files whose live copies are all on silent nodes.
    pub unreadable: u64,
}

/// What depends on the copies on one node, whether or not the node is dead.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Ties {
    /// Chunks without a live copy elsewhere.
    pub(super) last: Figure,
    /// Chunks with one live copy elsewhere, unless more are not wanted.
    pub(super) second: Figure,
    /// Chunks that repair still has to copy, if the node is dead: it may hold what they lack.
    pub(super) lacking: Figure,
}

/// What a chunk means for the nodes that hold its copies.
pub(super) struct Stake {
    /// The nodes with live copies, if a single failure would lose or endanger the chunk.
    holders: Replicas,
    /// The draining nodes that cannot be removed yet because of it.
    leavers: Replicas,
    /// The nodes without which the chunk has no live copy.
    last: Replicas,
    /// The nodes without which it has only one, although more are wanted.
    second: Replicas,
    /// The dead nodes with a copy, if it has too few live ones.
    lacking: Replicas,
    length: u64,
}

impl State {
    /// The stake of a chunk; `None` if no single failure would lose or endanger it, no draining node waits for it, and
    /// it has enough live copies.
    /// `moved` is a node whose share has changed, with the share that the chunk's record is still based on.
    pub(super) fn stake(
        &self,
        id: ChunkId,
        chunk: &Chunk,
        moved: Option<(NodeId, Share)>,
    ) -> Option<Stake> {
        let wanted = self.wanted(id);
        let is_tied = chunk.live() <= 2 && chunk.refs() > 0;
        let is_at_stake = chunk.is_published() && (1..=2).contains(&chunk.live());
        let is_awaited = chunk.leaving > 0 && chunk.refs() > 0 && chunk.counted() < wanted;
        let is_lacking = chunk.is_acknowledged() && chunk.live() < wanted;
        if !is_tied && !is_awaited && !is_lacking {
            return None;
        }
        let share = |node: &NodeId| match moved {
            Some((moved, before)) if moved == *node => before,
            Some(_) | None => self.share_of(*node, id),
        };
        let those = |wanted: bool, of: &dyn Fn(Share) -> bool| -> Replicas {
            chunk
                .replicas
                .iter()
                .copied()
                .filter(|node| wanted && of(share(node)))
                .collect()
        };
        let holders = those(is_at_stake, &|share| share != Share::Lost);
        let leavers = those(is_awaited, &|share| share == Share::Leaving);
        let last = those(is_tied, &|share| {
            chunk.live() == u32::from(share != Share::Lost)
        });
        let second = those(is_tied, &|share| {
            let live = u32::from(share != Share::Lost);
            let counted = u32::from(share == Share::Counted);
            chunk.live() == live + 1 && chunk.counted() < wanted + counted
        });
        let lacking = those(is_lacking, &|share| share == Share::Lost);
        Some(Stake {
            holders,
            leavers,
            last,
            second,
            lacking,
            length: u64::from(chunk.length),
        })
    }

    /// Adds a stake to the figures of its nodes, or removes it.
    pub(super) fn count_stake(&mut self, stake: &Stake, enter: bool) {
        for node in &stake.holders {
            let mut risk = self.risks.get(node).copied().unwrap_or_default();
            let figure = if stake.holders.len() == 1 {
                &mut risk.lost
            } else {
                &mut risk.endangered
            };
            figure.count(stake.length, enter);
            if risk == Risk::default() {
                self.risks.remove(node);
            } else {
                self.risks.insert(*node, risk);
            }
        }
        for node in &stake.leavers {
            let mut rests = self.rests.get(node).copied().unwrap_or_default();
            rests.count(stake.length, enter);
            if rests == Figure::default() {
                self.rests.remove(node);
            } else {
                self.rests.insert(*node, rests);
            }
        }
        self.count_ties(&stake.last, |ties| ties.last.count(stake.length, enter));
        self.count_ties(&stake.second, |ties| ties.second.count(stake.length, enter));
        self.count_ties(&stake.lacking, |ties| {
            ties.lacking.count(stake.length, enter)
        });
    }

    fn count_ties(&mut self, nodes: &Replicas, count: impl Fn(&mut Ties)) {
        for node in nodes {
            let ties = self.ties.entry(*node).or_default();
            count(ties);
            if *ties == Ties::default() {
                self.ties.remove(node);
            }
        }
    }

    /// Chunks on a draining node that have too few copies elsewhere. The node cannot be removed as long as there are
    /// any.
    #[must_use]
    pub fn rests(&self, node: NodeId) -> Figure {
        self.rests.get(&node).copied().unwrap_or_default()
    }

    /// What the loss of each node would cost in addition to what is already lost, if currently silent nodes return.
    /// Nodes whose loss would cost nothing are left out.
    #[must_use]
    pub fn kept_risks(&self) -> BTreeMap<NodeId, Risk> {
        self.risks
            .iter()
            .map(|(node, risk)| (*node, *risk))
            .collect()
    }

    /// Whether [`State::risks`] may differ from [`State::kept_risks`].
    #[must_use]
    pub fn has_silent_nodes(&self) -> bool {
        self.nodes()
            .any(|node| node.health == NodeLiveness::Suspect && node.share() != Share::Lost)
    }

    /// Like [`State::kept_risks`], but if currently silent nodes do not return. Visits every chunk on them.
    #[must_use]
    pub fn risks(&self) -> Risks {
        let mut risks = self.kept_risks();
        let mut unreadable = 0;
        let is_silent = |node: &NodeId| {
            self.node(*node)
                .is_some_and(|node| node.health == NodeLiveness::Suspect)
        };
        for silent in self
            .nodes()
            .filter(|node| is_silent(&node.id) && node.share() != Share::Lost)
        {
            for (id, chunk) in self
                .chunks_on(silent.id, None)
                .filter_map(|id| Some((id, self.chunk(id)?)))
            {
                let live = || {
                    chunk
                        .replicas
                        .iter()
                        .filter(|node| self.share_of(**node, id) != Share::Lost)
                };
                // A chunk on several silent nodes is only counted for the first of them.
                if !chunk.is_published() || live().find(|node| is_silent(node)) != Some(&silent.id)
                {
                    continue;
                }
                let answering = live().filter(|node| !is_silent(node)).count();
                unreadable += u64::from(answering == 0);
                for node in live() {
                    let risk = risks.entry(*node).or_default();
                    for (left, enter) in [
                        (chunk.live() as usize - 1, false),
                        (answering - usize::from(!is_silent(node)), true),
                    ] {
                        match left {
                            0 => risk.lost.count(chunk.length.into(), enter),
                            1 => risk.endangered.count(chunk.length.into(), enter),
                            _ => {}
                        }
                    }
                }
            }
        }
        risks.retain(|_, risk| *risk != Risk::default());
        Risks {
            by_node: risks,
            unreadable,
        }
    }
}
