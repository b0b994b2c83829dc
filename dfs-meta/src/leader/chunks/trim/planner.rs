//! Chooses which excess replica of a chunk to delete, the *victim*, and which replicas must be
//! verified first. These functions have no side effects.

use dfs_fsm::StripeRecord;
use dfs_types::{
    NodeId,
    class::StorageClass,
    layout::Replicas,
    node::NodeState,
    redundancy::{ChunkRedundancy, StripeHolders},
};

use crate::leader::chunks::{
    jobs::spec::TrimSpec,
    placement::{candidate::Candidate, policy as placement},
    stripes::domains::DomainLimits,
};

/// A replica that a trim should delete rather than another, and why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PreferredVictim {
    /// The node has read the replica and found another SHA-256 than the metadata records. The
    /// replica protects against no failure, so it is deleted wherever it is.
    False(NodeId),
    /// The chunk is being moved away from the node.
    MoveSource(NodeId),
    /// The node has reported a replica that nobody asked for. Only the node's word supports it, so
    /// it displaces another replica only if that improves the spread, as after the return of a
    /// disk.
    Unsolicited(NodeId),
}

impl PreferredVictim {
    pub(in crate::leader) fn node(self) -> NodeId {
        match self {
            Self::False(node) | Self::MoveSource(node) | Self::Unsolicited(node) => node,
        }
    }
}

/// What decides between the replicas of a chunk, apart from the nodes.
#[derive(Clone, Copy, Default)]
pub(crate) struct TrimPreference {
    /// The replica to delete, unless deleting another one leaves the chunk better spread over
    /// failure domains.
    pub(in crate::leader) victim: Option<PreferredVictim>,
    /// The storage class on which the chunk belongs.
    pub(in crate::leader) class: Option<StorageClass>,
}

/// Rank of a replica for deletion; the highest score is deleted. The field order is the policy.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct TrimScore {
    /// Whether the replica is [`PreferredVictim::False`].
    is_false: bool,
    /// Failure domains shared with the other replicas, see [`Candidate::shared_domains`].
    shared_domains: usize,
    /// Number of other replicas in the same rack. It breaks ties in `shared_domains`, because the
    /// loss of a rack destroys more replicas than the loss of a host.
    in_rack: usize,
    /// Whether the replica is the [`PreferredVictim`].
    is_preferred: bool,
    /// Whether the node has another storage class than the chunk should be on.
    off_class: bool,
    /// Whether its node recently failed or is flapping.
    recently_failed: bool,
    /// Utilization of the node, in thousandths.
    utilization: u64,
    /// Tie-breaker: the newer node loses its replica.
    id: NodeId,
}

/// Returns the trim of the replica with the highest [`TrimScore`].
/// Returns `None` unless `wanted` other replicas remain on nodes in service.
///
/// Replicas on other nodes are neither counted nor chosen. A suspect or dead node cannot execute a
/// deletion. A replica on a draining node stays readable until the node is removed, and counts
/// again if the drain is cancelled.
pub(super) fn plan(
    replicas: &[NodeId],
    wanted: u32,
    candidates: &[Candidate],
    preference: TrimPreference,
) -> Option<TrimSpec> {
    let mut verifiers = Replicas::from(replicas);
    verifiers.retain(|id| is_in_service(candidates, *id));
    if !ChunkRedundancy::with_replicas(verifiers.len() as u32, wanted).is_over_replicated() {
        return None;
    }
    let victim = worst_placed(&verifiers, &verifiers, candidates, preference)?;
    verifiers.retain(|id| *id != victim);
    // Verify exactly the replicas that will remain after all trims. If any `wanted` replicas were
    // enough, two verified ones in the same rack could justify deleting the last intact replica in
    // another rack.
    if preference.victim != Some(PreferredVictim::False(victim)) {
        while verifiers.len() > wanted as usize {
            let next = worst_placed(&verifiers, &verifiers, candidates, preference)?;
            verifiers.retain(|id| *id != next);
        }
    }
    Some(TrimSpec {
        victim,
        further_victims: Replicas::new(),
        verifiers,
        required: wanted as usize,
    })
}

/// Like [`plan`], for the member `index` of `stripe`. Returns `None` unless every member keeps a
/// node of its own, and the stripe stays as well spread over racks and hosts as it can be now.
///
/// The spread must also be kept if the replicas on nodes that are down are counted. Otherwise,
/// while a rack returns node by node, a replica on its first node could be trimmed, and that could
/// leave the member only in a rack that has too many members.
pub(super) fn plan_member(
    stripe: &StripeRecord,
    index: usize,
    candidates: &[Candidate],
    preference: TrimPreference,
) -> Option<TrimSpec> {
    let in_service = stripe.holders(|id| is_in_service(candidates, id));
    let staying =
        stripe.holders(|id| placement::find(candidates, id).is_some_and(Candidate::is_staying));
    let without = |holders: &StripeHolders, victim: NodeId| {
        let own = holders.of(index).iter().copied();
        let mut remaining = holders.clone();
        remaining.set(index, own.filter(|node| *node != victim).collect());
        remaining
    };
    let limits = DomainLimits::new(candidates, stripe.scheme);
    let spread = |holders: &StripeHolders| limits.spread(holders, stripe.members.len(), candidates);
    let mut spare = Replicas::from(in_service.of(index));
    spare.retain(|victim| {
        let keeps_spread = |holders| spread(&without(holders, *victim)) == spread(holders);
        let is_false = preference.victim == Some(PreferredVictim::False(*victim));
        without(&in_service, *victim).is_complete()
            && (is_false || (keeps_spread(&in_service) && keeps_spread(&staying)))
    });
    let victim = match preference.victim {
        // Delete the source of a move even if the new replica is placed worse. A move to another
        // storage class may bring members closer together, as long as the stripe survives the same
        // failures. Trimming the new replica instead would repeat that move forever.
        Some(PreferredVictim::MoveSource(source)) if spare.contains(&source) => source,
        _ => worst_placed(&spare, &in_service.nodes(), candidates, preference)?,
    };
    let verifiers = Replicas::from(without(&in_service, victim).of(index));
    Some(TrimSpec {
        victim,
        further_victims: Replicas::new(),
        required: verifiers.len(),
        verifiers,
    })
}

fn is_in_service(candidates: &[Candidate], id: NodeId) -> bool {
    placement::find(candidates, id).is_some_and(|node| node.state == NodeState::Alive)
}

/// Returns the node among `victims` with the highest [`TrimScore`]. `all` lists the nodes with
/// which shared failure domains are counted.
fn worst_placed(
    victims: &[NodeId],
    all: &[NodeId],
    candidates: &[Candidate],
    preference: TrimPreference,
) -> Option<NodeId> {
    let find = |id: &NodeId| placement::find(candidates, *id);
    let others = |id: NodeId| {
        all.iter()
            .filter(move |other| **other != id)
            .filter_map(find)
    };
    let victim = victims
        .iter()
        .filter_map(find)
        .max_by_key(|node| TrimScore {
            is_false: preference.victim == Some(PreferredVictim::False(node.id)),
            shared_domains: others(node.id).map(|o| node.shared_domains(o)).sum(),
            in_rack: others(node.id).filter(|o| o.rack == node.rack).count(),
            is_preferred: preference.victim.map(PreferredVictim::node) == Some(node.id),
            off_class: !node.is_in(preference.class),
            recently_failed: node.recently_failed,
            utilization: node.used_bytes.saturating_mul(1000) / node.capacity_bytes.max(1),
            id: node.id,
        });
    victim.map(|node| node.id)
}

#[cfg(test)]
mod tests {
    use dfs_fsm::StripeMember;
    use dfs_types::erasure::{ErasureCodec, ErasureScheme};
    use proptest::prelude::*;

    use super::*;

    fn node(id: u32, state: NodeState, rack: &str, used: u64) -> Candidate {
        Candidate {
            id: NodeId(id),
            state,
            draining: state == Draining,
            rack: rack.into(),
            host: String::new(),
            class: None,
            capacity_bytes: 1000,
            used_bytes: used,
            outstanding_bytes: 0,
            disks: 1,
            queue_length: 0,
            recently_failed: false,
        }
    }

    use NodeState::{Alive, Dead, Draining, Suspect};

    fn ids(ids: &[u32]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn victim(replicas: &[NodeId], nodes: &[Candidate], wanted: usize) -> Option<NodeId> {
        plan(replicas, wanted as u32, nodes, TrimPreference::default()).map(|trim| trim.victim)
    }

    fn prefer(victim: Option<NodeId>) -> TrimPreference {
        TrimPreference {
            victim: victim.map(PreferredVictim::MoveSource),
            class: None,
        }
    }

    fn with_victim(victim: PreferredVictim) -> TrimPreference {
        TrimPreference {
            victim: Some(victim),
            class: None,
        }
    }

    /// Nodes 1, 2 and so on, each with its rack and its host.
    fn located(places: &[(&str, &str)]) -> Vec<Candidate> {
        let locate = |(id, (rack, host)): (u32, &(&str, &str))| Candidate {
            host: (*host).into(),
            ..node(id, Alive, rack, 0)
        };
        (1..).zip(places).map(locate).collect()
    }

    /// Trims a chunk that is on all `nodes`, and has one replica too many.
    fn victim_among(nodes: &[Candidate], preferred: PreferredVictim) -> Option<u32> {
        let all: Vec<NodeId> = nodes.iter().map(|node| node.id).collect();
        let wanted = all.len() as u32 - 1;
        plan(&all, wanted, nodes, with_victim(preferred)).map(|trim| trim.victim.0)
    }

    #[test]
    fn only_a_false_replica_is_trimmed_at_the_cost_of_a_rack_or_host() {
        let layouts: [&[(&str, &str)]; 3] = [
            &[("b", "h"), ("a", "i"), ("a", "j"), ("a", "k")],
            &[("b", "h"), ("a", "i"), ("a", "j")],
            &[("", "h"), ("", "i"), ("", "i")],
        ];
        let first = NodeId(1);
        for places in layouts {
            let nodes = located(places);
            let last = Some(places.len() as u32);
            assert_eq!(
                victim_among(&nodes, PreferredVictim::Unsolicited(first)),
                last
            );
            assert_eq!(
                victim_among(&nodes, PreferredVictim::MoveSource(first)),
                last
            );
            assert_eq!(victim_among(&nodes, PreferredVictim::False(first)), Some(1));
        }
    }

    #[test]
    fn unsolicited_replica_is_victim_if_it_adds_no_spread() {
        let nodes = located(&[("a", "h"), ("a", "i"), ("b", "j"), ("b", "k")]);
        let preferred = PreferredVictim::Unsolicited(NodeId(1));
        assert_eq!(victim_among(&nodes, preferred), Some(1));
    }

    #[test]
    fn crowded_rack_loses_a_replica_before_a_crowded_host() {
        let nodes = located(&[("a", "h"), ("a", "i"), ("a", "j"), ("b", "k"), ("b", "k")]);
        let preferred = PreferredVictim::Unsolicited(NodeId(5));
        assert_eq!(victim_among(&nodes, preferred), Some(3));
    }

    #[test]
    fn trim_needs_a_verified_replica_in_each_rack() {
        let nodes = located(&[("a", "h"), ("a", "i"), ("b", "j"), ("b", "k")]);
        let trim = plan(&ids(&[1, 2, 3, 4]), 2, &nodes, prefer(None)).expect("over-replicated");
        assert_eq!((trim.victim, trim.required), (NodeId(4), 2));
        assert_eq!(trim.verifiers[..], ids(&[1, 3]));
    }

    #[test]
    fn class_decides_between_replicas_that_are_equally_well_spread() {
        let mut nodes = [1, 2, 3, 4].map(|id| Candidate {
            class: Some(StorageClass::SSD),
            ..node(id, Alive, &id.to_string(), 0)
        });
        nodes[0].class = Some(StorageClass::HDD);
        let preference = TrimPreference {
            victim: None,
            class: Some(StorageClass::SSD),
        };
        let victim = |nodes: &[Candidate]| {
            plan(&ids(&[1, 2, 3, 4]), 3, nodes, preference).map(|trim| trim.victim)
        };
        assert_eq!(victim(&nodes), Some(NodeId(1)));
        nodes[3].rack = "3".into();
        assert_eq!(victim(&nodes), Some(NodeId(4)), "the spread comes first");
    }

    #[test]
    fn worst_placed_replica_is_victim() {
        let mut nodes = [
            node(1, Alive, "a", 10),
            node(2, Alive, "b", 900),
            node(3, Alive, "c", 10),
            node(4, Alive, "a", 500),
        ];
        let all = ids(&[1, 2, 3, 4]);
        assert_eq!(
            victim(&all, &nodes, 3),
            Some(NodeId(4)),
            "the victim is the fuller node of the shared rack"
        );
        nodes[3].rack = "d".into();
        assert_eq!(
            victim(&all, &nodes, 3),
            Some(NodeId(2)),
            "the victim is the fullest node"
        );
        nodes[2].state = Draining;
        assert_eq!(
            victim(&all, &nodes, 3),
            None,
            "a replica on a draining node is not excess"
        );
        assert_eq!(victim(&all, &nodes, 2), Some(NodeId(2)));
        nodes[0].state = Suspect;
        assert_eq!(
            victim(&all, &nodes, 2),
            None,
            "only one readable replica would remain"
        );
        assert_eq!(victim(&ids(&[2, 3, 4]), &nodes, 2), None);
        nodes[0].state = Dead;
        assert_eq!(victim(&all, &nodes, 1), Some(NodeId(2)));
    }

    #[test]
    fn source_of_a_move_is_victim_while_it_is_in_service() {
        let mut nodes = [1, 2, 3, 4].map(|id| node(id, Alive, "", u64::from(id)));
        let all = ids(&[1, 2, 3, 4]);
        let trim = plan(&all, 2, &nodes, prefer(Some(NodeId(1)))).expect("over-replicated");
        assert_eq!(trim.victim, NodeId(1));
        assert_eq!(trim.verifiers[..], ids(&[2, 3]));
        nodes[0].state = Suspect;
        let trim = plan(&all, 2, &nodes, prefer(Some(NodeId(1)))).expect("over-replicated");
        assert_eq!(trim.victim, NodeId(4));
        assert_eq!(trim.verifiers[..], ids(&[2, 3]));
    }

    /// A stripe of 4+2 on the racks a (nodes 1 to 3), b (4 and 5) and c (6 and 7).
    fn across_racks(last_members: [&[u32]; 2]) -> (StripeRecord, Vec<Candidate>) {
        let racks = (1..).zip(["a", "a", "a", "b", "b", "c", "c"]);
        let nodes = racks.map(|(id, rack)| node(id, Alive, rack, 0)).collect();
        let first: [&[u32]; 4] = [&[1], &[2], &[6], &[7]];
        let members = first
            .into_iter()
            .chain(last_members)
            .map(|nodes| StripeMember {
                id: dfs_types::ChunkId::MIN,
                replicas: ids(nodes).into(),
            });
        let stripe = StripeRecord {
            codec: ErasureCodec::Cauchy,
            scheme: ErasureScheme::new(4, 2).expect("valid"),
            members: members.collect(),
        };
        (stripe, nodes)
    }

    #[test]
    fn trim_of_a_member_leaves_room_for_the_others_outside_a_full_rack() {
        // Node 5 has returned after repair put its member on node 4.
        let (stripe, mut nodes) = across_racks([&[3, 4], &[4, 5]]);
        for preferred in [None, Some(NodeId(4)), Some(NodeId(5))] {
            let victim =
                |index| plan_member(&stripe, index, &nodes, prefer(preferred)).map(|t| t.victim);
            assert_eq!((victim(4), victim(5)), (Some(NodeId(3)), Some(NodeId(4))));
        }
        // Until it has, nothing is trimmed.
        nodes[4].state = Dead;
        assert!(plan_member(&stripe, 4, &nodes, prefer(None)).is_none());
    }

    #[test]
    fn returning_member_stays_if_it_spreads_the_stripe() {
        // Node 8 is alone in its rack, and node 5 shares one with another member.
        let (stripe, mut nodes) = across_racks([&[4], &[5, 8]]);
        nodes.push(node(8, Alive, "d", 0));
        let victim = |preferred| {
            plan_member(&stripe, 5, &nodes, with_victim(preferred)).map(|trim| trim.victim.0)
        };
        assert_eq!(victim(PreferredVictim::Unsolicited(NodeId(8))), Some(5));
        assert_eq!(victim(PreferredVictim::False(NodeId(8))), Some(8));
        assert_eq!(
            victim(PreferredVictim::MoveSource(NodeId(8))),
            Some(8),
            "the stripe survives the loss of any rack either way"
        );
    }

    #[test]
    fn one_node_displaces_no_second_member_of_a_stripe() {
        // Node 8 has displaced the member 4 by claiming a rack of its own, and now claims the
        // member 5.
        let (stripe, mut nodes) = across_racks([&[8], &[3, 8]]);
        nodes.push(node(8, Alive, "d", 0));
        let trim = plan_member(&stripe, 5, &nodes, TrimPreference::default());
        assert_eq!(trim.map(|trim| trim.victim), Some(NodeId(8)));
    }

    proptest! {
        #[test]
        fn trim_leaves_target_number_of_live_replicas(
            states in proptest::collection::vec(0..5u8, 1..7),
            racks in proptest::collection::vec(0..3u8, 7),
            fills in proptest::collection::vec(0..1000u64, 7),
            replication in 1..4usize,
        ) {
            let nodes: Vec<Candidate> = (0..states.len())
                .map(|i| {
                    let state = [Alive, Alive, Suspect, Dead, Draining][usize::from(states[i])];
                    node(u32::try_from(i).expect("few"), state, &racks[i].to_string(), fills[i])
                })
                .collect();
            let replicas: Vec<NodeId> = nodes.iter().map(|n| n.id).collect();
            let sure = |left: &[NodeId]| nodes.iter().filter(|n| n.state == Alive && left.contains(&n.id)).count();
            match victim(&replicas, &nodes, replication) {
                Some(gone) => {
                    let left: Vec<NodeId> = replicas.iter().copied().filter(|id| *id != gone).collect();
                    prop_assert!(sure(&left) >= replication);
                    prop_assert!(nodes.iter().any(|n| n.id == gone && n.state == Alive));
                }
                None => prop_assert!(sure(&replicas) <= replication),
            }
        }
    }
}
