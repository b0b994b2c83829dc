//! Decides where new copies go. Pure: candidates and random bits come in with each call.
//!
//! The policy is the derived order of [`Score`]: the candidate with the smallest score is chosen. [`Outstanding`]
//! counts bytes that were placed on a node but are not in its report yet, so that a burst of small files is spread over
//! all nodes instead of hitting the one that was emptiest at its last heartbeat.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use dfs_common::{ErrorCode, NodeId, layout::Replicas, node::NodeState};
use dfs_proto::status::RpcError;
use rand::Rng;

/// Steps of the fill level. Nodes whose fill differs by less than a thousandth are equally good and take turns.
const FILL_STEPS: u128 = 1000;

/// A storage node as placement sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// Number of the node.
    pub id: NodeId,
    /// Health and admin state combined.
    pub state: NodeState,
    /// Whether it is being emptied: its copies can be read, but do not count towards the wanted number.
    pub leaving: bool,
    /// Failure domain.
    pub rack: String,
    /// Host part of its address.
    pub host: String,
    /// Bytes it may hold.
    pub capacity_bytes: u64,
    /// Bytes it holds, according to its last report.
    pub used_bytes: u64,
    /// Bytes recently placed on it.
    pub outstanding_bytes: u64,
    /// Streams it is serving, according to its last report.
    pub active_streams: u32,
    /// Whether it could not be reached recently, or is flapping.
    pub recently_failed: bool,
}

impl Candidate {
    /// What this node and `other` have in common that could fail: 1 for the same rack, plus 1 for the same machine.
    #[must_use]
    pub fn nearness(&self, other: &Self) -> usize {
        usize::from(self.rack == other.rack) + usize::from(self.host == other.host)
    }

    /// Whether its copies are lost, unless it returns.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        matches!(self.state, NodeState::Dead | NodeState::Decommissioned)
    }

    /// Whether a copy of `bytes` fits and `reserve` stays free. Outstanding bytes do not count: they are an upper bound
    /// that is far too high for small files, and the node itself refuses what does not fit.
    #[must_use]
    pub fn has_room(&self, bytes: u64, reserve: u64) -> bool {
        self.capacity_bytes
            .saturating_sub(self.used_bytes)
            .saturating_sub(reserve)
            >= bytes
    }
}

/// Finds a candidate by number. `candidates` must be sorted by number.
#[must_use]
pub fn find(candidates: &[Candidate], id: NodeId) -> Option<&Candidate> {
    candidates
        .binary_search_by_key(&id, |candidate| candidate.id)
        .ok()
        .map(|at| &candidates[at])
}

/// How good a candidate is for the next copy; the smallest score wins. The order of the fields is the policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Score {
    /// Whether it is on another host than the writer, if the writer's host is preferred.
    pub remote: bool,
    /// How near it is to the other copies, by [`Candidate::nearness`].
    pub nearness: usize,
    /// Whether it can take the copy only later. Nearness comes first, so a copy waits for the node where it belongs.
    pub later: bool,
    /// Whether it could not be reached recently, or is flapping.
    pub recently_failed: bool,
    /// Fill level in steps, outstanding bytes included.
    pub fill: u64,
    /// Outstanding bytes and streams, so that equally full nodes take turns.
    pub load: u64,
    /// Random, to choose between candidates that are otherwise equal.
    pub tie: u32,
}

/// When a node can take another copy of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ready {
    /// At once.
    Now,
    /// After a short wait.
    Soon,
    /// Not in the foreseeable future.
    No,
}

/// Requirements for placements.
#[derive(Clone, Copy, Debug)]
pub struct Rules<'a> {
    /// Wanted copies.
    pub replication: usize,
    /// Copies without which a write cannot succeed.
    pub write_quorum: usize,
    /// Bytes of one copy.
    pub chunk_bytes: u64,
    /// Bytes that stay free on every node.
    pub reserve_bytes: u64,
    /// Nodes that have just failed for the caller, to be avoided if possible.
    pub avoid: &'a [NodeId],
    /// Host to prefer for the first copy; empty for none.
    pub local_host: &'a str,
}

/// Chooses the nodes for `count` new chunks: as many for each as there should be copies, or fewer if not enough nodes
/// are available, but at least the write quorum. Updates the outstanding bytes of the candidates.
///
/// # Errors
/// [`ErrorCode::NotEnoughNodes`] if fewer nodes are alive than the write quorum; [`ErrorCode::NoSpace`] if enough are
/// alive but too few of them have room.
pub fn place<R: Rng>(
    candidates: &mut [Candidate],
    rules: Rules<'_>,
    count: usize,
    rng: &mut R,
) -> Result<Vec<Replicas>, RpcError> {
    let eligible = eligible(candidates, rules)?;
    let mut placements = Vec::with_capacity(count);
    for _ in 0..count {
        let mut chosen: Vec<usize> = Vec::with_capacity(rules.replication);
        while chosen.len() < rules.replication {
            let local = if chosen.is_empty() {
                rules.local_host
            } else {
                ""
            };
            let best = eligible
                .iter()
                .copied()
                .filter(|i| !chosen.contains(i))
                .min_by_key(|i| {
                    score(
                        &candidates[*i],
                        chosen.iter().map(|c| &candidates[*c]),
                        false,
                        local,
                        rng.random(),
                    )
                });
            let Some(best) = best else { break };
            chosen.push(best);
        }
        for i in &chosen {
            candidates[*i].outstanding_bytes += rules.chunk_bytes;
        }
        placements.push(chosen.into_iter().map(|i| candidates[i].id).collect());
    }
    Ok(placements)
}

/// Whether there is room for a new chunk.
///
/// # Errors
/// As [`place`].
pub fn has_room(candidates: &[Candidate], rules: Rules<'_>) -> Result<(), RpcError> {
    eligible(candidates, rules).map(drop)
}

/// The best target for another copy of a chunk that `holders` have, and whether it is ready for it. `ready` can exclude
/// candidates.
pub fn target<'a, R: Rng>(
    candidates: &'a [Candidate],
    holders: &[NodeId],
    bytes: u64,
    reserve: u64,
    ready: &dyn Fn(NodeId) -> Ready,
    rng: &mut R,
) -> Option<(&'a Candidate, Ready)> {
    let (having, others): (Vec<&Candidate>, Vec<&Candidate>) =
        candidates.iter().partition(|c| holders.contains(&c.id));
    let living = || {
        having
            .iter()
            .copied()
            .filter(|h| h.state != NodeState::Dead && !h.leaving)
    };
    others
        .into_iter()
        .filter(|c| c.state == NodeState::Alive && c.has_room(bytes, reserve))
        .map(|c| (c, ready(c.id)))
        .filter(|(_, ready)| *ready != Ready::No)
        .min_by_key(|(c, ready)| score(c, living(), *ready == Ready::Soon, "", rng.random()))
}

/// Scores `candidate`, given the other nodes that have or will have a copy.
fn score<'a>(
    candidate: &Candidate,
    others: impl Iterator<Item = &'a Candidate>,
    later: bool,
    local: &str,
    tie: u32,
) -> Score {
    let bytes = u128::from(candidate.used_bytes) + u128::from(candidate.outstanding_bytes);
    let fill = bytes * FILL_STEPS / u128::from(candidate.capacity_bytes.max(1));
    Score {
        remote: !local.is_empty() && candidate.host != local,
        nearness: others.map(|other| candidate.nearness(other)).sum(),
        later,
        recently_failed: candidate.recently_failed,
        fill: u64::try_from(fill).unwrap_or(u64::MAX),
        // A stream counts as 1 MiB of outstanding bytes.
        load: candidate
            .outstanding_bytes
            .saturating_add(u64::from(candidate.active_streams) << 20),
        tie,
    }
}

fn eligible(candidates: &[Candidate], rules: Rules<'_>) -> Result<Vec<usize>, RpcError> {
    let live = |c: &Candidate| c.state == NodeState::Alive;
    let fits = |c: &Candidate| c.has_room(rules.chunk_bytes, rules.reserve_bytes);
    let alive = candidates.iter().filter(|c| live(c)).count();
    if alive < rules.write_quorum {
        return Err(RpcError::new(
            ErrorCode::NotEnoughNodes,
            format!(
                "{alive} of {} storage nodes are alive, but a write needs {} of them",
                candidates.len(),
                rules.write_quorum
            ),
        ));
    }
    let usable: Vec<usize> = (0..candidates.len())
        .filter(|i| live(&candidates[*i]) && fits(&candidates[*i]))
        .collect();
    if usable.len() < rules.write_quorum {
        return Err(RpcError::new(
            ErrorCode::NoSpace,
            format!(
                "{} of {alive} live storage nodes have room for a chunk of {} bytes, but a write needs {}",
                usable.len(),
                rules.chunk_bytes,
                rules.write_quorum
            ),
        ));
    }
    let wanted: Vec<usize> = usable
        .iter()
        .copied()
        .filter(|i| !rules.avoid.contains(&candidates[*i].id))
        .collect();
    Ok(if wanted.len() < rules.write_quorum {
        usable
    } else {
        wanted
    })
}

/// Bytes recently placed on nodes, which their reports do not show yet.
#[derive(Debug, Default)]
pub struct Outstanding {
    /// For each node, added up over periods of one second.
    placed: BTreeMap<NodeId, VecDeque<(Instant, u64)>>,
}

impl Outstanding {
    /// Notes `bytes` placed on `node`.
    pub fn add(&mut self, node: NodeId, bytes: u64, now: Instant) {
        let placed = self.placed.entry(node).or_default();
        match placed.back_mut() {
            Some((at, sum)) if now.saturating_duration_since(*at) < Duration::from_secs(1) => {
                *sum += bytes
            }
            _ => placed.push_back((now, bytes)),
        }
    }

    /// Bytes placed on `node` within `window`.
    pub fn bytes(&mut self, node: NodeId, window: Duration, now: Instant) -> u64 {
        let Some(placed) = self.placed.get_mut(&node) else {
            return 0;
        };
        while placed
            .front()
            .is_some_and(|(at, _)| now.saturating_duration_since(*at) > window)
        {
            placed.pop_front();
        }
        placed.iter().map(|(_, bytes)| bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeSet, HashMap};

    use proptest::prelude::*;
    use rand::{SeedableRng, rngs::StdRng};

    use super::*;

    const CHUNK: u64 = 4 << 20;

    fn node(id: u32, rack: &str) -> Candidate {
        Candidate {
            id: NodeId(id),
            state: NodeState::Alive,
            leaving: false,
            rack: rack.into(),
            host: format!("h{id}"),
            capacity_bytes: 100 << 30,
            used_bytes: 0,
            outstanding_bytes: 0,
            active_streams: 0,
            recently_failed: false,
        }
    }

    fn rules() -> Rules<'static> {
        Rules {
            replication: 3,
            write_quorum: 2,
            chunk_bytes: CHUNK,
            reserve_bytes: 0,
            avoid: &[],
            local_host: "",
        }
    }

    fn rng() -> StdRng {
        StdRng::seed_from_u64(7)
    }

    #[test]
    fn small_files_spread_evenly_over_equal_nodes() {
        let mut nodes: Vec<_> = (1..=4).map(|i| node(i, "r")).collect();
        let mut counts: HashMap<NodeId, usize> = HashMap::new();
        for placement in place(&mut nodes, rules(), 256, &mut rng()).expect("room") {
            placement
                .iter()
                .for_each(|n| *counts.entry(*n).or_default() += 1);
        }
        assert!(
            counts.values().all(|c| (190..=194).contains(c)),
            "{counts:?}"
        );
    }

    #[test]
    fn the_emptiest_node_is_in_every_placement() {
        let mut nodes: Vec<_> = (1..=5)
            .map(|i| Candidate {
                used_bytes: 10 << 30,
                ..node(i, "r")
            })
            .collect();
        nodes[3].used_bytes = 0;
        let placements = place(&mut nodes, rules(), 20, &mut rng()).expect("room");
        assert!(placements.iter().all(|p| p.contains(&NodeId(4))));
    }

    #[test]
    fn fewer_nodes_give_shorter_placements_down_to_the_quorum() {
        let mut nodes = vec![
            node(1, "r"),
            node(2, "r"),
            Candidate {
                state: NodeState::Suspect,
                ..node(3, "r")
            },
        ];
        assert_eq!(
            place(&mut nodes, rules(), 1, &mut rng()).expect("two live")[0].len(),
            2
        );
        nodes[0].state = NodeState::Dead;
        let error = place(&mut nodes, rules(), 1, &mut rng()).expect_err("one live");
        assert_eq!(error.code, ErrorCode::NotEnoughNodes);
        assert_eq!(
            error.message,
            "1 of 3 storage nodes are alive, but a write needs 2 of them"
        );
    }

    #[test]
    fn full_disks_are_no_space() {
        let mut nodes: Vec<_> = (1..=3)
            .map(|i| Candidate {
                used_bytes: (100 << 30) - CHUNK + 1,
                ..node(i, "r")
            })
            .collect();
        assert_eq!(
            place(&mut nodes, rules(), 1, &mut rng())
                .expect_err("full")
                .code,
            ErrorCode::NoSpace
        );
        nodes[0].used_bytes = 0;
        nodes[1].used_bytes = 0;
        let placements = place(&mut nodes, rules(), 1, &mut rng()).expect("two have room");
        assert!(!placements[0].contains(&NodeId(3)));
    }

    #[test]
    fn avoided_nodes_are_used_only_when_nothing_else_makes_a_quorum() {
        let mut nodes: Vec<_> = (1..=4).map(|i| node(i, "r")).collect();
        let avoid = [NodeId(1), NodeId(2)];
        let placements = place(
            &mut nodes,
            Rules {
                avoid: &avoid,
                ..rules()
            },
            8,
            &mut rng(),
        )
        .expect("two left");
        assert!(
            placements
                .iter()
                .all(|p| p.iter().all(|n| !avoid.contains(n)) && p.len() == 2)
        );
        let avoid = [NodeId(1), NodeId(2), NodeId(3)];
        let placements = place(
            &mut nodes,
            Rules {
                avoid: &avoid,
                ..rules()
            },
            1,
            &mut rng(),
        )
        .expect("falls back");
        assert_eq!(placements[0].len(), 3);
    }

    #[test]
    fn the_writer_gets_its_own_host_first() {
        let mut nodes: Vec<_> = (1..=4)
            .map(|i| Candidate {
                used_bytes: u64::from(i) << 30,
                ..node(i, "r")
            })
            .collect();
        let placements = place(
            &mut nodes,
            Rules {
                local_host: "h4",
                ..rules()
            },
            5,
            &mut rng(),
        )
        .expect("room");
        assert!(placements.iter().all(|p| p[0] == NodeId(4)));
    }

    #[test]
    fn a_repair_target_is_no_holder_and_prefers_a_new_rack() {
        let nodes = vec![
            node(1, "a"),
            node(2, "b"),
            node(3, "a"),
            Candidate {
                used_bytes: 50 << 30,
                ..node(4, "c")
            },
        ];
        let best = |ready: &dyn Fn(NodeId) -> Ready| {
            let best = target(&nodes, &[NodeId(1), NodeId(2)], CHUNK, 0, ready, &mut rng());
            best.map(|(node, ready)| (node.id, ready))
                .expect("a candidate")
        };
        assert_eq!(best(&|_| Ready::Now), (NodeId(4), Ready::Now));
        let fourth = |ready| move |node: NodeId| if node == NodeId(4) { ready } else { Ready::Now };
        assert_eq!(
            best(&fourth(Ready::Soon)),
            (NodeId(4), Ready::Soon),
            "it is worth the wait"
        );
        assert_eq!(best(&fourth(Ready::No)), (NodeId(3), Ready::Now));
    }

    #[test]
    fn outstanding_bytes_fade() {
        let t0 = Instant::now();
        let mut outstanding = Outstanding::default();
        outstanding.add(NodeId(1), 5, t0);
        outstanding.add(NodeId(1), 6, t0 + Duration::from_secs(5));
        let window = Duration::from_secs(10);
        assert_eq!(
            outstanding.bytes(NodeId(1), window, t0 + Duration::from_secs(6)),
            11
        );
        assert_eq!(
            outstanding.bytes(NodeId(1), window, t0 + Duration::from_secs(12)),
            6
        );
        assert_eq!(outstanding.bytes(NodeId(2), window, t0), 0);
    }

    fn any_node(id: u32) -> impl Strategy<Value = Candidate> {
        (0..4u8, 0..120u64, 0..4u8, any::<bool>()).prop_map(
            move |(rack, used, state, recently_failed)| Candidate {
                state: if state == 0 {
                    NodeState::Suspect
                } else {
                    NodeState::Alive
                },
                used_bytes: used << 30,
                recently_failed,
                ..node(id, &format!("rack-{rack}"))
            },
        )
    }

    #[test]
    fn copies_are_on_different_machines_if_there_are_enough() {
        let mut nodes = [1, 2, 3, 4].map(|id| node(id, ""));
        nodes[1].host = nodes[0].host.clone();
        nodes[2].used_bytes = 90 << 30;
        for placement in place(&mut nodes, rules(), 20, &mut rng()).expect("room") {
            let distinct: BTreeSet<_> = placement
                .iter()
                .map(|id| &nodes[id.0 as usize - 1].host)
                .collect();
            assert_eq!(distinct.len(), 3, "{placement:?}");
        }
    }

    proptest! {
        #[test]
        fn copies_are_on_distinct_usable_nodes_in_as_many_racks_as_there_are(
            nodes in (1..9u32).prop_flat_map(|n| (1..=n).map(any_node).collect::<Vec<_>>()),
            avoid in proptest::collection::vec((1..9u32).prop_map(NodeId), 0..4),
            count in 1..20usize,
            seed in any::<u64>(),
        ) {
            let mut nodes = nodes;
            let before = nodes.clone();
            let rules = Rules { avoid: &avoid, ..rules() };
            let usable: Vec<_> =
                before.iter().filter(|n| n.state == NodeState::Alive && n.has_room(CHUNK, 0)).collect();
            match place(&mut nodes, rules, count, &mut StdRng::seed_from_u64(seed)) {
                Err(_) => prop_assert!(usable.len() < 2),
                Ok(placements) => {
                    prop_assert_eq!(placements.len(), count);
                    let wanted = usable.iter().filter(|n| !avoid.contains(&n.id)).count();
                    let pool: Vec<_> =
                        usable.iter().filter(|n| wanted < 2 || !avoid.contains(&n.id)).collect();
                    let racks: BTreeSet<_> = pool.iter().map(|n| &n.rack).collect();
                    for placement in placements {
                        let distinct: BTreeSet<_> = placement.iter().collect();
                        prop_assert_eq!(distinct.len(), placement.len());
                        prop_assert_eq!(placement.len(), pool.len().min(3));
                        let chosen: Vec<_> = pool.iter().filter(|n| placement.contains(&n.id)).collect();
                        prop_assert_eq!(chosen.len(), placement.len(), "only usable nodes");
                        let used: BTreeSet<_> = chosen.iter().map(|n| &n.rack).collect();
                        prop_assert_eq!(used.len(), racks.len().min(placement.len()));
                    }
                }
            }
        }
    }
}
