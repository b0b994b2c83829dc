//! The rule that decides whether a chunk is safe, endangered or lost.

use crate::{id::NodeId, layout::Replicas};

/// The replicas of a chunk, given the state of their nodes. A member of an erasure-coded stripe
/// counts as having as many replicas as it takes node failures to lose it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ChunkRedundancy {
    /// Replicas on nodes that are neither dead nor removed.
    pub live: u32,
    /// Live replicas on nodes that are not draining.
    pub counted: u32,
    /// The replication factor of the chunk's subvolume; at least 1.
    pub wanted: u32,
    /// The replicas that repair has to add. A member of a stripe may lack redundancy only because
    /// of the other members, and then needs none.
    pub missing: u32,
}

/// How well a chunk is protected, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RedundancyLevel {
    /// No replica is live.
    Lost,
    /// One more failure would lose the chunk, although its replication factor should prevent that.
    Endangered,
    /// Several replicas are live, but fewer than the replication factor.
    Degraded,
    /// Enough replicas are live, but only if those on draining nodes are included.
    Draining,
    /// The counted replicas match the replication factor.
    Safe,
    /// There are more counted replicas than the replication factor.
    Excess,
}

impl ChunkRedundancy {
    /// The redundancy of a chunk with `replicas` replicas, none of them on a draining node.
    #[must_use]
    pub fn with_replicas(replicas: u32, wanted: u32) -> Self {
        Self::new(replicas, replicas, wanted)
    }

    /// The redundancy of a replicated chunk.
    #[must_use]
    pub fn new(live: u32, counted: u32, wanted: u32) -> Self {
        Self {
            live,
            counted,
            wanted,
            missing: wanted.saturating_sub(counted),
        }
    }

    /// The redundancy of the member `index` of a stripe. `live` and `counted` describe the same
    /// stripe, `live` with the nodes that are neither dead nor removed, and `counted` with those of
    /// them that are not draining.
    #[must_use]
    pub fn of_member(
        live: &StripeHolders,
        counted: &StripeHolders,
        index: usize,
        need: MemberNeed,
    ) -> Self {
        let wanted = (live.members.len() - live.data_count) as u32 + 1;
        let own = counted.members[index].len() as u32;
        let missing = match need {
            _ if live.is_decodable() => counted.lacks_own_node(index).into(),
            // Too few members are live to decode the stripe, so it protects nothing until some
            // nodes return. A member whose content is needed gets ordinary replicas meanwhile.
            MemberNeed::Content => wanted.saturating_sub(own),
            MemberNeed::Decoding => (own == 0 && !live.members[index].is_empty()).into(),
        };
        Self {
            live: live.failures_to_lose(index),
            counted: counted.failures_to_lose(index),
            wanted,
            missing,
        }
    }

    /// Like [`Self::of_member`], for a data chunk that also keeps `factor` replicas, because a
    /// metadata backup from before the stripe relies on them. None of them is excess, and repair
    /// replaces those that are lost.
    #[must_use]
    pub fn of_replicated_member(
        live: &StripeHolders,
        counted: &StripeHolders,
        index: usize,
        factor: u32,
    ) -> Self {
        let member = Self::of_member(live, counted, index, MemberNeed::Content);
        let own = |holders: &StripeHolders| holders.members[index].len() as u32;
        // The replicas may share their nodes with other members, so the protection by replicas and
        // that by parity do not add up. Take the better of the two.
        let worth = |holders: &StripeHolders| {
            let by_stripe = holders.failures_to_lose(index) - own(holders).saturating_sub(1);
            by_stripe.max(own(holders)).min(member.wanted)
        };
        Self {
            live: worth(live),
            counted: worth(counted),
            wanted: member.wanted,
            missing: member.missing.max(factor.saturating_sub(own(counted))),
        }
    }

    /// Classifies the chunk. Repair, trimming, drains, node removal, the statistics and `fsck` all
    /// decide by this function instead of comparing numbers of replicas.
    #[must_use]
    pub fn level(self) -> RedundancyLevel {
        match self.live {
            0 => RedundancyLevel::Lost,
            1 if self.wanted > 1 => RedundancyLevel::Endangered,
            live if live < self.wanted => RedundancyLevel::Degraded,
            _ if self.counted < self.wanted => RedundancyLevel::Draining,
            _ if self.counted == self.wanted => RedundancyLevel::Safe,
            _ => RedundancyLevel::Excess,
        }
    }

    /// Whether the live replicas reach the replication factor, including those on draining nodes.
    #[must_use]
    pub fn has_enough_live(self) -> bool {
        self.level() >= RedundancyLevel::Draining
    }

    /// Whether repair has to add a replica.
    #[must_use]
    pub fn is_under_replicated(self) -> bool {
        self.missing > 0
    }

    /// Whether a replica can be trimmed.
    #[must_use]
    pub fn is_over_replicated(self) -> bool {
        self.level() == RedundancyLevel::Excess
    }
}

/// What a member of a stripe is kept for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MemberNeed {
    /// A file, a snapshot or a backup needs its bytes.
    Content,
    /// It is parity or deleted data, which serves only to decode the other members.
    Decoding,
}

/// The nodes that hold each member of a stripe.
///
/// Normally each member is on one node of its own. While replicas move or after nodes return, a
/// member may have several, and a node may hold several members, of which only one counts.
#[derive(Clone, Debug)]
pub struct StripeHolders {
    data_count: usize,
    members: Vec<Replicas>,
}

impl StripeHolders {
    /// Describes a stripe of which the first `data_count` members are data chunks.
    #[must_use]
    pub fn new(data_count: usize, members: impl IntoIterator<Item = Replicas>) -> Self {
        Self {
            data_count,
            members: members.into_iter().collect(),
        }
    }

    /// The nodes of the member `index`.
    #[must_use]
    pub fn of(&self, index: usize) -> &[NodeId] {
        &self.members[index]
    }

    /// Replaces the nodes of the member `index`.
    pub fn set(&mut self, index: usize, nodes: Replicas) {
        self.members[index] = nodes;
    }

    /// The nodes of all members, each once.
    #[must_use]
    pub fn nodes(&self) -> Replicas {
        let mut nodes: Replicas = self.members.iter().flatten().copied().collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    /// Whether enough members are present to compute the others.
    #[must_use]
    pub fn is_decodable(&self) -> bool {
        self.present() >= self.data_count
    }

    /// Whether every member is on a node of its own.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.spread() == self.members.len()
    }

    /// Whether members share nodes, so that not every present member can be counted on a node of
    /// its own.
    #[must_use]
    pub fn is_crowded(&self) -> bool {
        self.spread() < self.present()
    }

    /// The nodes on which the member `index` would add no redundancy, because the other members
    /// need these nodes.
    #[must_use]
    pub fn reserved_by_others(&self, index: usize) -> Replicas {
        let mut others = self.clone();
        others.members[index].clear();
        let spread = others.spread();
        let mut nodes = others.nodes();
        nodes.retain(|node| {
            let mut without_node = others.clone();
            for holders in &mut without_node.members {
                holders.retain(|holder| holder != node);
            }
            without_node.spread() < spread
        });
        nodes
    }

    /// The number of node failures that it takes to lose the member `index`.
    #[must_use]
    pub fn failures_to_lose(&self, index: usize) -> u32 {
        let own = self.members[index].len();
        if !self.is_decodable() {
            return own as u32;
        }
        let to_break_stripe = self.spread().saturating_sub(self.data_count) + 1;
        (to_break_stripe + own.saturating_sub(1)) as u32
    }

    /// Whether the member `index` has no node, or competes for its nodes with other members.
    #[must_use]
    pub fn lacks_own_node(&self, index: usize) -> bool {
        let spread = self.spread();
        if spread == self.members.len() {
            return false;
        }
        let mut others = self.clone();
        others.members[index].clear();
        others.spread() == spread
    }

    fn present(&self) -> usize {
        let present = self.members.iter().filter(|nodes| !nodes.is_empty());
        present.count()
    }

    /// The number of members that can have a node of their own.
    fn spread(&self) -> usize {
        self.assign().into_iter().flatten().count()
    }

    /// Gives as many members as possible one of their nodes, no two the same: a maximum bipartite
    /// matching, found with augmenting paths (Kuhn, 1955).
    fn assign(&self) -> Vec<Option<NodeId>> {
        let mut assigned = vec![None; self.members.len()];
        for index in 0..self.members.len() {
            self.augment(index, &mut assigned, &mut Replicas::new());
        }
        assigned
    }

    fn augment(&self, index: usize, assigned: &mut [Option<NodeId>], tried: &mut Replicas) -> bool {
        for &node in &self.members[index] {
            if tried.contains(&node) {
                continue;
            }
            tried.push(node);
            let owner = assigned.iter().position(|other| *other == Some(node));
            if owner.is_none_or(|owner| self.augment(owner, assigned, tried)) {
                assigned[index] = Some(node);
                return true;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn level_depends_on_live_and_counted_replicas() {
        for (live, counted, wanted, expected) in [
            (0, 0, 1, RedundancyLevel::Lost),
            (1, 1, 1, RedundancyLevel::Safe),
            (1, 0, 1, RedundancyLevel::Draining),
            (1, 1, 2, RedundancyLevel::Endangered),
            (2, 0, 3, RedundancyLevel::Degraded),
            (4, 2, 3, RedundancyLevel::Draining),
            (4, 3, 3, RedundancyLevel::Safe),
            (4, 4, 3, RedundancyLevel::Excess),
        ] {
            let redundancy = ChunkRedundancy::new(live, counted, wanted);
            assert_eq!(redundancy.level(), expected, "{redundancy:?}");
        }
    }

    /// A stripe with two data chunks.
    fn holders(members: &[&[u32]]) -> StripeHolders {
        let nodes = |ids: &&[u32]| ids.iter().copied().map(NodeId).collect();
        StripeHolders::new(2, members.iter().map(nodes))
    }

    /// Returns (live, missing) of each member, none of them on a draining node.
    fn members(nodes: &[&[u32]]) -> Vec<(u32, u32)> {
        let stripe = holders(nodes);
        let need = |index| match index {
            0 | 1 => MemberNeed::Content,
            _ => MemberNeed::Decoding,
        };
        (0..nodes.len())
            .map(|index| ChunkRedundancy::of_member(&stripe, &stripe, index, need(index)))
            .map(|redundancy| (redundancy.live, redundancy.missing))
            .collect()
    }

    #[test]
    fn only_the_lost_members_of_a_stripe_need_repair() {
        assert_eq!(members(&[&[1], &[2], &[3], &[4]]), [(3, 0); 4]);
        assert_eq!(
            members(&[&[], &[2], &[3], &[4]]),
            [(2, 1), (2, 0), (2, 0), (2, 0)]
        );
        assert_eq!(
            members(&[&[], &[2], &[], &[4]]),
            [(1, 1), (1, 0), (1, 1), (1, 0)]
        );
    }

    #[test]
    fn data_that_survives_its_stripe_is_replicated() {
        assert_eq!(
            members(&[&[], &[2], &[], &[]]),
            [(0, 3), (1, 2), (0, 0), (0, 0)]
        );
    }

    #[test]
    fn members_on_one_node_count_once() {
        assert_eq!(
            members(&[&[1], &[1], &[3], &[4]]),
            [(2, 1), (2, 1), (2, 0), (2, 0)]
        );
        assert!(holders(&[&[1], &[1], &[3], &[]]).is_crowded());
        assert!(holders(&[&[1, 2], &[1], &[3], &[4]]).is_complete());
    }

    #[test]
    fn a_node_with_an_excess_replica_can_take_another_member() {
        let stripe = holders(&[&[1, 2], &[], &[3], &[4]]);
        assert_eq!(stripe.reserved_by_others(1)[..], [NodeId(3), NodeId(4)]);
    }
}
