//! Limits how many members of an erasure-coded stripe one failure domain may hold.
//!
//! A stripe with M parity chunks survives the loss of any M members. If the cluster has several
//! racks, none should hold more than M members, so that the stripe survives the loss of a rack. The
//! same goes for hosts.

use std::collections::{BTreeMap, BTreeSet};

use dfs_types::{NodeId, erasure::ErasureScheme, node::NodeState, redundancy::StripeHolders};

use crate::leader::chunks::placement::{policy as placement, policy::Candidate};

/// How many members of a stripe one rack and one host may hold.
#[derive(Clone, Copy)]
pub(in crate::leader) struct DomainLimits {
    per_rack: usize,
    per_host: usize,
}

impl DomainLimits {
    /// Returns the limits for `scheme`. There is no limit per rack in a cluster with one rack, and
    /// likewise for hosts. Nodes that are down count too, so that the limits do not change when a
    /// rack fails.
    pub(in crate::leader) fn new(candidates: &[Candidate], scheme: ErasureScheme) -> Self {
        let limit = |domain: fn(&Candidate) -> &str| {
            let staying = candidates.iter().filter(|node| node.is_staying());
            match staying.map(domain).collect::<BTreeSet<_>>().len() {
                0 | 1 => usize::MAX,
                _ => scheme.parity() as usize,
            }
        };
        Self {
            per_rack: limit(|node| &node.rack),
            per_host: limit(|node| &node.host),
        }
    }

    pub(super) fn per_rack(self) -> usize {
        self.per_rack
    }

    /// Returns whether `node` may hold a member in addition to the `chosen` ones.
    pub(in crate::leader) fn allow(self, node: &Candidate, chosen: &[&Candidate]) -> bool {
        let in_rack = chosen.iter().filter(|other| other.rack == node.rack);
        let on_host = chosen.iter().filter(|other| other.host == node.host);
        chosen.iter().all(|other| other.id != node.id)
            && in_rack.count() < self.per_rack
            && on_host.count() < self.per_host
    }

    /// Returns for how many of `width` members the nodes in service have room.
    pub(in crate::leader) fn placeable(self, candidates: &[Candidate], width: usize) -> usize {
        let mut chosen = Vec::new();
        for node in candidates.iter().filter(|c| c.state == NodeState::Alive) {
            if chosen.len() < width && self.allow(node, &chosen) {
                chosen.push(node);
            }
        }
        chosen.len()
    }

    /// Returns how many of the `members` of a stripe can each keep one of their replicas, on a node
    /// of its own and within these limits.
    ///
    /// This is a maximum flow from the members through nodes and hosts to racks, found with
    /// augmenting paths (Ford and Fulkerson, 1956). Judging one member at a time is not enough: its
    /// best replica may be on the only node that another member has outside a crowded rack.
    pub(in crate::leader) fn spread(
        self,
        holders: &StripeHolders,
        members: usize,
        candidates: &[Candidate],
    ) -> usize {
        let mut capacities = FlowCapacities::new();
        for index in 0..members {
            let member = FlowVertex::Member(index);
            capacities.insert((FlowVertex::Source, member), 1);
            for id in holders.of(index) {
                if let Some(node) = placement::find(candidates, *id) {
                    let host = FlowVertex::Host(&node.rack, &node.host);
                    let rack = FlowVertex::Rack(&node.rack);
                    capacities.insert((member, FlowVertex::Node(*id)), 1);
                    capacities.insert((FlowVertex::Node(*id), host), 1);
                    capacities.insert((host, rack), self.per_host.min(members));
                    capacities.insert((rack, FlowVertex::Sink), self.per_rack.min(members));
                }
            }
        }
        let mut flow = 0;
        while augment(&mut capacities, FlowVertex::Source, &mut BTreeSet::new()) {
            flow += 1;
        }
        flow
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum FlowVertex<'a> {
    Source,
    Member(usize),
    Node(NodeId),
    Host(&'a str, &'a str),
    Rack(&'a str),
    Sink,
}

/// The capacity that is left on each edge.
type FlowCapacities<'a> = BTreeMap<(FlowVertex<'a>, FlowVertex<'a>), usize>;

/// Sends one more unit from `from` to the sink, if a path is left.
fn augment<'a>(
    capacities: &mut FlowCapacities<'a>,
    from: FlowVertex<'a>,
    visited: &mut BTreeSet<FlowVertex<'a>>,
) -> bool {
    if from == FlowVertex::Sink {
        return true;
    }
    let edges = capacities.range((from, FlowVertex::Source)..=(from, FlowVertex::Sink));
    let open = edges.filter(|(_, capacity)| **capacity > 0);
    let successors: Vec<_> = open.map(|((_, to), _)| *to).collect();
    visited.insert(from);
    for to in successors {
        if !visited.contains(&to) && augment(capacities, to, visited) {
            *capacities.entry((from, to)).or_default() -= 1;
            *capacities.entry((to, from)).or_default() += 1;
            return true;
        }
    }
    false
}
