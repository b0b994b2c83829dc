//! How many copies of a chunk count, and which of them can be copied.

use dfs_common::node::NodeState;

use super::{Need, Wanted};
use crate::control::placement::{self, Candidate};

/// The copies of a chunk.
pub(super) struct Redundancy<'a> {
    /// Holders that can be told to send their copy.
    pub(super) sources: Vec<&'a Candidate>,
    /// Copies that count. Those on nodes that are being emptied do not.
    pub(super) copies: usize,
    /// Whether only one copy is certain to be readable, although more are wanted.
    pub(super) urgent: bool,
}

impl<'a> Redundancy<'a> {
    pub(super) fn of(need: &Need, candidates: &'a [Candidate], wanted: Wanted) -> Self {
        let holders = || {
            need.holders
                .iter()
                .filter_map(|id| placement::find(candidates, *id))
        };
        let sources: Vec<&Candidate> = holders().filter(|c| can_send(c.state)).collect();
        let counts = |c: &&Candidate| !c.leaving && !c.is_gone();
        let copies = holders().filter(counts).count();
        let urgent = sources.len() == 1 && wanted.replication > 1;
        Self {
            sources,
            copies,
            urgent,
        }
    }

    /// Copies on suspect nodes count, because these nodes usually return; but not if all copies but one are on suspect
    /// nodes.
    pub(super) fn is_enough(&self, wanted: Wanted) -> bool {
        self.copies >= wanted.replication && !(self.urgent && self.sources.len() < self.copies)
    }
}

/// Whether a node in this state can be told to send.
pub(super) fn can_send(state: NodeState) -> bool {
    match state {
        NodeState::Alive | NodeState::Draining | NodeState::Maintenance => true,
        NodeState::Suspect | NodeState::Dead | NodeState::Decommissioned => false,
    }
}
