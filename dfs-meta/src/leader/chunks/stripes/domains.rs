//! Limits how many members of an erasure-coded stripe one failure domain may hold, and checks
//! whether the nodes in service can hold a stripe within these limits.
//!
//! A stripe with M parity chunks survives the loss of any M members. If the cluster has several
//! racks, none should hold more than M members, so that the stripe survives the loss of a rack. The
//! same goes for hosts.

use std::collections::{BTreeMap, BTreeSet};

use dfs_types::{
    NodeId, class::StorageClass, erasure::ErasureScheme, node::NodeState,
    redundancy::StripeHolders, text::pluralize_with_verb,
};

use crate::leader::chunks::placement::{candidate::Candidate, policy as placement};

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

/// Returns the candidates as if only the nodes of `class` were in service. The other nodes are
/// marked as dead rather than removed, so that their racks and hosts still count. Otherwise a class
/// within a single rack would escape the limit on members per rack.
pub(in crate::leader) fn restrict_to(
    candidates: &[Candidate],
    class: Option<StorageClass>,
) -> Vec<Candidate> {
    let mut candidates = candidates.to_vec();
    for node in &mut candidates {
        if !node.is_in(class) && node.state != NodeState::Decommissioned {
            node.state = NodeState::Dead;
        }
    }
    candidates
}

/// Checks that the nodes in service can hold a full stripe, whatever their free space.
///
/// # Errors
/// The reason why they cannot.
pub(in crate::leader) fn check_topology(
    candidates: &[Candidate],
    scheme: ErasureScheme,
) -> Result<(), String> {
    let width = scheme.width() as usize;
    let in_service = || candidates.iter().filter(|c| c.state == NodeState::Alive);
    let nodes = in_service().count();
    if nodes < width {
        return Err(format!(
            "{scheme} needs {width} storage nodes, but {} in service",
            pluralize_with_verb(nodes as u64, "node")
        ));
    }
    let limits = DomainLimits::new(candidates, scheme);
    let placeable = limits.placeable(candidates, width);
    if placeable == width {
        return Ok(());
    }
    let mut racks: BTreeMap<&str, usize> = BTreeMap::new();
    in_service().for_each(|node| *racks.entry(&node.rack).or_default() += 1);
    let in_racks: usize = racks
        .values()
        .map(|nodes| limits.per_rack().min(*nodes))
        .sum();
    let domain = if in_racks < width { "rack" } else { "host" };
    Err(format!(
        "{scheme} survives the loss of a {domain} only with at most {} of its {width} chunks in each, \
         but the {domain}s then have room for {}",
        scheme.parity(),
        placeable
    ))
}

/// Returns the maximum number of data chunks in a stripe that repacking can create on the nodes in
/// service. Repacking combines the remaining chunks of partly deleted stripes into new stripes.
///
/// If nodes have died and too few are left for a full stripe, deleted data must still give its
/// space back, so the stripes become shorter. That is not worthwhile while a node is expected to
/// return, and the result is then 0.
pub(super) fn data_count_max(candidates: &[Candidate], scheme: ErasureScheme) -> usize {
    let width = scheme.width() as usize;
    let placeable = DomainLimits::new(candidates, scheme).placeable(candidates, width);
    let is_expected =
        |node: &Candidate| matches!(node.state, NodeState::Suspect | NodeState::Maintenance);
    if placeable < width && candidates.iter().any(is_expected) {
        0
    } else {
        placeable.saturating_sub(scheme.parity() as usize)
    }
}
