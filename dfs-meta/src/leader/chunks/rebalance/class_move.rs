//! Chooses the next move that brings a chunk onto its storage class. This module has no side
//! effects.
//!
//! Each move replaces one replica outside the class by one inside, and never makes the spread over
//! failure domains less safe. The placement audit, which looks for badly spread chunks, therefore
//! has no reason to undo the move.

use dfs_types::{NodeId, class::StorageClass, erasure::ErasureScheme, node::NodeState};
use rand::Rng;

use crate::leader::chunks::{
    placement::{
        candidate::Candidate, policy as placement, policy::Availability, rules::TargetRules,
    },
    stripes::domains::DomainLimits,
};

/// A chunk with replicas outside its class.
pub(super) struct MisclassedChunk<'a> {
    pub(super) length: u32,
    /// The class to move to; `None` for a chunk in the trash, which may go to any class.
    pub(super) class: Option<StorageClass>,
    /// The nodes of the replicas outside the class, in the order in which these replicas should be
    /// moved.
    pub(super) outside: &'a [NodeId],
    /// All nodes that hold the chunk or another member of its stripe.
    pub(super) supporting: &'a [NodeId],
    /// The erasure coding scheme of the chunk's stripe; `None` if the chunk is replicated.
    pub(super) scheme: Option<ErasureScheme>,
}

impl MisclassedChunk<'_> {
    /// Returns the move (from, to); `None` if no node that `can_accept` admits would be safe.
    /// `queued_bytes` returns the bytes that are being copied to a node.
    pub(super) fn next_move(
        &self,
        candidates: &[Candidate],
        can_accept: impl Fn(&Candidate) -> bool,
        queued_bytes: &dyn Fn(NodeId) -> u64,
        rng: &mut impl Rng,
    ) -> Option<(NodeId, NodeId)> {
        let find = |id| placement::find(candidates, id);
        let limits = self
            .scheme
            .map(|scheme| DomainLimits::new(candidates, scheme));
        let rules = TargetRules {
            bytes: self.length.into(),
            reserve_bytes: 0,
            class: self.class,
            needs_own_host: false,
        };
        self.outside.iter().find_map(|&from| {
            let source = find(from)?;
            let mut other_ids = self.supporting.to_vec();
            other_ids.retain(|id| *id != from);
            let mut others: Vec<&Candidate> = other_ids.iter().filter_map(|id| find(*id)).collect();
            others.retain(|other| other.state == NodeState::Alive);
            // For a member of a stripe, it is enough that no rack or host gets more members than
            // the stripe can lose. The stripe need not be spread as widely as the nodes of all
            // classes together would allow.
            let is_safe = |target: &Candidate| {
                target.spreads_as_well_as(source, &others)
                    || limits.is_some_and(|limits| limits.allow(target, &others))
            };
            let availability = |id| match find(id) {
                Some(node) if node.is_in(rules.class) && can_accept(node) && is_safe(node) => {
                    Availability::Now
                }
                _ => Availability::No,
            };
            let (target, _) = placement::choose_target(
                candidates,
                &other_ids,
                rules,
                &availability,
                queued_bytes,
                rng,
            )?;
            Some((from, target.id))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leader::nodes::classes::tests::nodes;

    /// Moves replicas to `hdd` until none can move, and returns the nodes that have one then.
    fn settle(nodes: &[Candidate], replicas: &[u32], scheme: Option<ErasureScheme>) -> Vec<u32> {
        let mut holders: Vec<NodeId> = replicas.iter().copied().map(NodeId).collect();
        loop {
            let mut outside = holders.clone();
            outside.retain(|id| nodes[id.0 as usize - 1].class != Some(StorageClass::HDD));
            let chunk = MisclassedChunk {
                length: 1,
                class: Some(StorageClass::HDD),
                outside: &outside,
                supporting: &holders,
                scheme,
            };
            let Some((from, to)) = chunk.next_move(nodes, |_| true, &|_| 0, &mut rand::rng())
            else {
                holders.sort_unstable();
                return holders.iter().map(|id| id.0).collect();
            };
            holders.retain(|id| *id != from);
            holders.push(to);
        }
    }

    #[test]
    fn replicas_never_come_to_share_a_host() {
        let mut nodes = nodes("ssd:a ssd:b ssd:c hdd:a hdd:b hdd:c hdd:a");
        let settled = settle(&nodes, &[1, 2, 3], None);
        assert!(settled == [4, 5, 6] || settled == [5, 6, 7], "{settled:?}");
        nodes[5].state = NodeState::Dead;
        let settled = settle(&nodes, &[1, 2, 3], None);
        assert!(settled == [3, 4, 5] || settled == [3, 5, 7], "{settled:?}");
    }

    #[test]
    fn stripe_may_fill_a_host_up_to_its_parity() {
        let nodes = nodes("ssd:a ssd:b ssd:c ssd:d hdd:e hdd:e hdd:f hdd:f");
        let settled = settle(&nodes, &[1, 2, 3, 4], ErasureScheme::new(2, 2));
        assert_eq!(settled, [5, 6, 7, 8]);
        let settled = settle(&nodes, &[1, 2, 3], ErasureScheme::new(2, 1));
        assert_eq!(settled.iter().filter(|id| **id > 4).count(), 2);
    }
}
