//! The placement policy: chooses the nodes for new replicas. These functions do no I/O: the caller
//! passes the candidate nodes and a random number generator.
//!
//! The derived order of [`PlacementScore`] ranks the nodes, and [`WeightedChoice`] draws one of the
//! nodes with the lowest score. Failure domains (racks and hosts) rank above the storage class, so
//! a replica goes to the wrong class rather than share a failure domain with another replica.
//! [`OutstandingBytes`] counts bytes that were placed on a node, but that its heartbeats do not
//! reflect yet.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use dfs_types::{NodeId, layout::Replicas, node::NodeState};
use rand::Rng;

use super::{
    candidate::Candidate,
    choice::{WeightedChoice, WeightedDisks},
    index::PlacementIndex,
    rules::{PlacementRules, PlacementScore, TargetRules, score},
    usable_space::UsableSpace,
};
use crate::leader::LeaderError;

/// The unit of [`PlacementScore::backlog`]: enough data for a hard disk to write efficiently in one
/// batch with one sync.
const BACKLOG_STEP_BYTES: u64 = 32 << 20;

/// Finds a candidate by id. `candidates` must be sorted by id.
pub(crate) fn find(candidates: &[Candidate], id: NodeId) -> Option<&Candidate> {
    candidates
        .binary_search_by_key(&id, |candidate| candidate.id)
        .ok()
        .map(|at| &candidates[at])
}

/// When a node can accept another replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Availability {
    /// Immediately.
    Now,
    /// After a short wait.
    Soon,
    /// Not in the foreseeable future.
    No,
}

/// Returns whether the cluster has at least `replicas` hosts, counting those that are down.
///
/// If it has, placement keeps the replicas of a chunk on distinct hosts. Without this rule, while
/// one of three hosts is down, the third replica could go to a second node on one of the remaining
/// hosts. That would hide the missing redundancy, and a write could reach its quorum on a single
/// machine.
pub(crate) fn has_hosts_for(candidates: &[Candidate], replicas: usize) -> bool {
    let mut hosts = Vec::with_capacity(replicas);
    let mut staying = candidates.iter().filter(|node| node.is_staying());
    staying.any(|node| {
        if !hosts.contains(&&node.host) {
            hosts.push(&node.host);
        }
        hosts.len() >= replicas
    })
}

/// Chooses the nodes for `count` new chunks: the target number for each, or fewer if too few nodes
/// are available, but at least the write quorum. Updates the candidates' outstanding bytes.
///
/// # Errors
/// Fewer nodes than the write quorum are alive, or have free space.
pub(crate) fn place<R: Rng>(
    candidates: &mut [Candidate],
    rules: PlacementRules<'_>,
    count: usize,
    rng: &mut R,
) -> Result<Vec<Replicas>, LeaderError> {
    PlacementIndex::new(candidates, rules).place(candidates, rules, count, rng)
}

/// Checks that there is space to promise to a client for a new chunk, and that the chunk could be
/// placed.
///
/// # Errors
/// The errors of [`place`], or `StorageExhausted` if there is no room for all replicas.
pub(crate) fn has_space(
    candidates: &[Candidate],
    rules: PlacementRules<'_>,
) -> Result<(), LeaderError> {
    PlacementIndex::new(candidates, rules).check_quorum(candidates, rules)?;
    match storable_bytes(candidates, rules) {
        0 => Err(LeaderError::StorageExhausted),
        _ => Ok(()),
    }
}

/// Returns how many more bytes of chunks the cluster can store. That many bytes have room for all
/// their replicas, and reach a write quorum whichever nodes placement chooses for them.
///
/// If fewer nodes than the write quorum are working, the nodes that are suspect or in maintenance
/// count too. If there are still too few, the result is `u64::MAX`: writes wait for the end of an
/// outage, and must not fail for lack of space because of it.
pub(crate) fn storable_bytes(candidates: &[Candidate], rules: PlacementRules<'_>) -> u64 {
    let free_bytes = |c: &Candidate| {
        let bytes = c.capacity_bytes.saturating_sub(c.used_bytes);
        bytes.saturating_sub(rules.reserve_bytes)
    };
    let working = candidates
        .iter()
        .filter(|c| c.state == NodeState::Alive && !c.draining && c.capacity_bytes > 0);
    let mut free: Vec<u64> = working.map(free_bytes).collect();
    // Unresponsive nodes count only if there is no working quorum. If they always counted, a client
    // would accept a write that fits only on such a node, and the upload would fail for lack of
    // space when the file is closed.
    if free.len() < rules.write_quorum {
        let live = candidates.iter().filter(|c| !c.is_gone() && !c.draining);
        free = live.map(free_bytes).collect();
    }
    free.sort_unstable_by(|a, b| b.cmp(a));
    // Writes fail once all nodes but `write_quorum - 1` are full, so that many of the emptiest
    // nodes are left out. One byte of data takes at most one byte on any node, and at most
    // `replication` bytes in total. Each of these facts gives a lower bound on the data that it
    // takes to fill the remaining nodes.
    let Some(filling @ [largest, ..]) = free.get(rules.write_quorum.saturating_sub(1)..) else {
        return u64::MAX;
    };
    let total = filling.iter().copied().fold(0, u64::saturating_add);
    let with_quorum = (total / rules.replication.max(1) as u64).max(*largest);
    // The second limit is the room for all replicas. A dead node counts here, because repair adds
    // its replicas when it returns. Otherwise its death would stop all writes if one of the
    // remaining hosts is full. A node without a working disk does not count, and chunks are stored
    // without it.
    //
    // A node that is down counts as empty. It deletes nothing, and keeps the usage that it last
    // reported. If that usage counted, a node that was full would stop all writes until its return,
    // whatever users delete meanwhile.
    let future_bytes = |c: &Candidate| match c.state {
        NodeState::Dead | NodeState::Maintenance => {
            c.capacity_bytes.saturating_sub(rules.reserve_bytes)
        }
        _ => free_bytes(c),
    };
    let nodes: Vec<(&str, u64)> = candidates
        .iter()
        .filter(|c| c.is_staying() && c.capacity_bytes > 0)
        .map(|c| (c.host.as_str(), future_bytes(c)))
        .collect();
    with_quorum.min(UsableSpace::of_replicas(&nodes, rules.replication).data_bytes())
}

/// Returns the bytes of data in the chunks of `chunk_bytes` that fill `disk_bytes`. `u64::MAX`
/// stands for no limit.
///
/// The file of a chunk also has checksums, and ends with a partly used block. Heartbeats report
/// that space only afterwards, so a client that fills a node between two of them would otherwise be
/// granted too much.
pub(super) fn data_bytes_in(disk_bytes: u64, chunk_bytes: u64) -> u64 {
    if disk_bytes == u64::MAX {
        return disk_bytes;
    }
    let overhead_bytes = chunk_bytes / 512 + 4096;
    disk_bytes - disk_bytes / (chunk_bytes + overhead_bytes) * overhead_bytes
}

/// Returns the best target for an additional replica of a chunk, with its availability.
/// `availability` excludes a candidate by returning `Availability::No`, and `queued_bytes` returns
/// the bytes of the copies that are queued for a candidate.
pub(crate) fn choose_target<'a, R: Rng>(
    candidates: &'a [Candidate],
    replicas: &[NodeId],
    rules: TargetRules,
    availability: &dyn Fn(NodeId) -> Availability,
    queued_bytes: &dyn Fn(NodeId) -> u64,
    rng: &mut R,
) -> Option<(&'a Candidate, Availability)> {
    let (replica_nodes, others): (Vec<&Candidate>, Vec<&Candidate>) =
        candidates.iter().partition(|c| replicas.contains(&c.id));
    let counted_replicas = replica_nodes
        .iter()
        .copied()
        .filter(|h| !h.is_gone() && !h.draining);
    let ranked = others
        .into_iter()
        .filter(|c| c.state == NodeState::Alive && c.has_space(rules.bytes, rules.reserve_bytes))
        .filter(|c| !rules.needs_own_host || counted_replicas.clone().all(|h| h.host != c.host))
        .map(|c| (c, availability(c.id)))
        .filter(|(_, availability)| *availability != Availability::No)
        .map(|(c, availability)| {
            let rank = PlacementScore {
                busy: availability == Availability::Soon,
                backlog: queued_bytes(c.id) / u64::from(c.disks.max(1)) / BACKLOG_STEP_BYTES,
                ..score(c, counted_replicas.clone(), rules.class, "")
            };
            (rank, c)
        });
    let target = choose_best(ranked, rng)?;
    Some((target, availability(target.id)))
}

/// Draws one of the nodes with the lowest rank, with the same weights as for a new chunk.
pub(crate) fn choose_best<'a, K: Ord + Copy>(
    ranked: impl Iterator<Item = (K, &'a Candidate)>,
    rng: &mut impl Rng,
) -> Option<&'a Candidate> {
    let mut choice = WeightedChoice::new(BACKLOG_STEP_BYTES);
    for (rank, node) in ranked {
        choice.offer(rank, node, node, WeightedDisks::of(node));
    }
    choice.draw(rng)
}

/// The time resolution of [`OutstandingBytes`]. Bytes may be forgotten up to this much earlier than
/// the requested window implies.
pub(crate) const BUCKET_TIME: Duration = Duration::from_secs(1);

/// Bytes recently sent to each `K`, such as a node, that the heartbeats do not reflect yet.
#[derive(Debug)]
pub(crate) struct OutstandingBytes<K> {
    /// For each target, the start time and the bytes of each interval of [`BUCKET_TIME`], oldest
    /// first.
    placed: BTreeMap<K, VecDeque<(Instant, u64)>>,
}

impl<K> Default for OutstandingBytes<K> {
    fn default() -> Self {
        Self {
            placed: BTreeMap::new(),
        }
    }
}

impl<K: Ord> OutstandingBytes<K> {
    /// Records `bytes` placed on `target`.
    pub(crate) fn add(&mut self, target: K, bytes: u64, now: Instant) {
        let placed = self.placed.entry(target).or_default();
        match placed.back_mut() {
            Some((at, sum)) if now.saturating_duration_since(*at) < BUCKET_TIME => {
                *sum = sum.saturating_add(bytes)
            }
            _ => placed.push_back((now, bytes)),
        }
    }

    /// Returns the bytes placed on `target` within `window`.
    pub(crate) fn bytes(&mut self, target: K, window: Duration, now: Instant) -> u64 {
        let Some(placed) = self.placed.get_mut(&target) else {
            return 0;
        };
        while placed
            .front()
            .is_some_and(|(at, _)| now.saturating_duration_since(*at) > window)
        {
            placed.pop_front();
        }
        placed
            .iter()
            .map(|(_, bytes)| *bytes)
            .fold(0, u64::saturating_add)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use dfs_types::{ErrorCode, class::StorageClass};
    use proptest::prelude::*;
    use rand::{SeedableRng, rngs::StdRng};

    use super::*;

    const CHUNK: u64 = 4 << 20;

    fn node(id: u32, rack: &str) -> Candidate {
        Candidate {
            id: NodeId(id),
            state: NodeState::Alive,
            draining: false,
            rack: rack.into(),
            host: format!("h{id}"),
            class: None,
            capacity_bytes: 100 << 30,
            used_bytes: 0,
            outstanding_bytes: 0,
            disks: 1,
            queue_length: 0,
            recently_failed: false,
        }
    }

    fn rules() -> PlacementRules<'static> {
        PlacementRules {
            replication: 3,
            write_quorum: 2,
            chunk_bytes: CHUNK,
            reserve_bytes: 0,
            avoid: &[],
            class: None,
            local_host: "",
        }
    }

    fn rng() -> StdRng {
        StdRng::seed_from_u64(7)
    }

    /// `count` nodes in one rack, each with one disk and `free_gib` of 100 GiB free.
    fn cluster(count: u32, free_gib: u64) -> Vec<Candidate> {
        let nodes = (1..=count).map(|id| Candidate {
            used_bytes: (100 - free_gib) << 30,
            ..node(id, "r")
        });
        nodes.collect()
    }

    /// Returns how many of `placements` contain each of `nodes`.
    fn replica_counts(nodes: &[Candidate], placements: &[Replicas]) -> Vec<usize> {
        let mut counts = vec![0; nodes.len()];
        for id in placements.iter().flatten() {
            counts[id.0 as usize - 1] += 1;
        }
        counts
    }

    /// Places `count` chunks so slowly that no bytes are outstanding, and counts the replicas by
    /// node.
    fn place_slowly(nodes: &mut [Candidate], replication: usize, count: usize) -> Vec<usize> {
        let rules = PlacementRules {
            replication,
            write_quorum: 1,
            ..rules()
        };
        let index = PlacementIndex::new(nodes, rules);
        let mut rng = rng();
        let mut placements = Vec::new();
        for _ in 0..count {
            let placed = index.place(nodes, rules, 1, &mut rng).expect("room");
            for id in &placed[0] {
                nodes[id.0 as usize - 1].outstanding_bytes = 0;
            }
            placements.extend(placed);
        }
        replica_counts(nodes, &placements)
    }

    #[test]
    fn chunks_spread_evenly_over_equal_nodes() {
        let mut nodes = cluster(40, 100);
        let placements = place(&mut nodes, rules(), 1600, &mut rng()).expect("room");
        let counts = replica_counts(&nodes, &placements);
        assert!(counts.iter().all(|c| (95..=145).contains(c)), "{counts:?}");
    }

    #[test]
    fn new_node_does_not_limit_a_burst() {
        let mut nodes = cluster(13, 50);
        nodes[12].used_bytes = 0;
        let placements = place(&mut nodes, rules(), 520, &mut rng()).expect("room");
        let counts = replica_counts(&nodes, &placements);
        // The average is 120.
        assert!((125..=170).contains(&counts[12]), "{counts:?}");
    }

    #[test]
    fn light_writes_follow_free_space() {
        let mut nodes = cluster(3, 10);
        nodes[1].used_bytes = 60 << 30;
        nodes[2].used_bytes = 50 << 30;
        let counts = place_slowly(&mut nodes, 1, 4000);
        for (count, expected) in counts.iter().zip([400, 1600, 2000]) {
            assert!(count.abs_diff(expected) < 130, "{counts:?}");
        }
    }

    #[test]
    fn no_disk_gets_more_than_twice_the_average() {
        // The larger cluster is sampled.
        for count in [12, 100] {
            let mut nodes = cluster(count, 1);
            nodes[0].used_bytes = 0;
            let counts = place_slowly(&mut nodes, 1, 200 * count as usize);
            assert!((300..=480).contains(&counts[0]), "{counts:?}");
        }
    }

    #[test]
    fn cap_holds_within_a_rack_that_is_fuller_than_the_others() {
        let mut nodes = cluster(30, 100);
        for (position, node) in nodes.iter_mut().enumerate() {
            node.rack = (position / 10).to_string();
        }
        for node in &mut nodes[1..10] {
            node.used_bytes = 99 << 30;
        }
        let counts = place_slowly(&mut nodes, 3, 2000);
        assert_eq!(counts[..10].iter().sum::<usize>(), 2000);
        // Its rack gets a replica of every chunk, which is 200 for each node.
        assert!((300..=480).contains(&counts[0]), "{counts:?}");
    }

    #[test]
    fn share_of_a_node_follows_its_disks_and_their_queues() {
        for count in [10, 100] {
            let mut nodes = cluster(count, 100);
            nodes[0].disks = 6;
            nodes[0].capacity_bytes *= 6;
            nodes[1].queue_length = 144;
            let counts = place_slowly(&mut nodes, 1, 100 * (count as usize + 4));
            assert!((500..=700).contains(&counts[0]), "{counts:?}");
            assert!(counts[1] < 30, "{counts:?}");
        }
    }

    #[test]
    fn repair_targets_are_weighted_and_capped() {
        let mut nodes = cluster(12, 1);
        nodes[0].used_bytes = 0;
        let rules = TargetRules {
            bytes: CHUNK,
            reserve_bytes: 0,
            class: None,
            needs_own_host: false,
        };
        let mut rng = rng();
        let mut on_empty_node = 0;
        for _ in 0..2400 {
            let target =
                choose_target(&nodes, &[], rules, &|_| Availability::Now, &|_| 0, &mut rng);
            on_empty_node += usize::from(target.expect("room").0.id == NodeId(1));
        }
        assert!((320..=480).contains(&on_empty_node), "{on_empty_node}");
    }

    #[test]
    fn index_finds_the_score_that_a_scan_finds() {
        let mut rng = rng();
        for racks in [1, 2, 3, 40] {
            let mut nodes = cluster(400, 50);
            for node in &mut nodes {
                let host: u32 = rng.random_range(0..100);
                node.host = format!("h{host}");
                // The first rack has a single host.
                node.rack = host.min(1 + host % racks).min(racks - 1).to_string();
                node.class = rng.random_bool(0.3).then_some(StorageClass::SSD);
                node.recently_failed = rng.random_bool(0.1);
                node.disks = rng.random_range(1..12);
            }
            for (class, local_host) in [(None, ""), (Some(StorageClass::SSD), "h7")] {
                let rules = PlacementRules {
                    class,
                    local_host,
                    ..rules()
                };
                for placement in place(&mut nodes, rules, 20, &mut rng).expect("room") {
                    assert_eq!(placement.len(), 3);
                    let mut chosen: Vec<&Candidate> = Vec::new();
                    for id in placement {
                        let host = if chosen.is_empty() { local_host } else { "" };
                        let rank =
                            |node: &Candidate| score(node, chosen.iter().copied(), class, host);
                        let others = nodes.iter().filter(|node| {
                            let is_third = chosen.len() == 2;
                            chosen
                                .iter()
                                .all(|c| c.id != node.id && (!is_third || c.host != node.host))
                        });
                        let node = find(&nodes, id).expect("a candidate");
                        assert_eq!(Some(rank(node)), others.map(rank).min());
                        chosen.push(node);
                    }
                }
            }
        }
    }

    #[test]
    fn grants_need_room_for_all_replicas() {
        let mut nodes = cluster(3, 40);
        nodes[0].used_bytes = 96 << 30;
        assert_eq!(storable_bytes(&nodes, rules()), 4 << 30);
        assert!(has_space(&nodes, rules()).is_ok());
        nodes[0].used_bytes = 100 << 30;
        assert_eq!(storable_bytes(&nodes, rules()), 0);
        let error = has_space(&nodes, rules()).expect_err("one of three nodes is full");
        assert_eq!(error.code(), ErrorCode::NoSpace);
    }

    #[test]
    fn host_that_is_down_does_not_end_grants() {
        let mut nodes = cluster(4, 40);
        nodes[0].used_bytes = 100 << 30;
        assert_eq!(storable_bytes(&nodes, rules()), 40 << 30);
        nodes[1].state = NodeState::Dead;
        assert_eq!(storable_bytes(&nodes, rules()), 40 << 30);

        let mut nodes = cluster(3, 40);
        nodes[0].capacity_bytes = 0;
        assert_eq!(
            storable_bytes(&nodes, rules()),
            40 << 30,
            "its disks have failed"
        );
    }

    #[test]
    fn granted_chunks_fit_with_their_checksums_and_padding() {
        let disk_bytes = 52 << 20;
        let chunk_bytes = 256 << 10;
        let file_bytes = 260 << 10;
        let chunks = data_bytes_in(disk_bytes, chunk_bytes) / chunk_bytes;
        assert_eq!(chunks, disk_bytes / file_bytes);
        assert_eq!(data_bytes_in(u64::MAX, chunk_bytes), u64::MAX);
    }

    #[test]
    fn space_of_a_silent_node_is_granted_only_in_an_outage() {
        for state in [NodeState::Suspect, NodeState::Maintenance] {
            let mut nodes = cluster(4, 40);
            nodes[0].used_bytes = 99 << 30;
            nodes[1].used_bytes = 99 << 30;
            nodes[2].state = state;
            assert_eq!(storable_bytes(&nodes, rules()), 1 << 30, "{state:?}");
        }
        let mut nodes = cluster(3, 40);
        nodes[0].state = NodeState::Suspect;
        nodes[1].state = NodeState::Suspect;
        assert_eq!(storable_bytes(&nodes, rules()), 40 << 30);
    }

    #[test]
    fn host_that_was_full_when_it_went_down_does_not_end_grants() {
        for state in [NodeState::Dead, NodeState::Maintenance] {
            let mut nodes = cluster(3, 40);
            nodes[0].used_bytes = nodes[0].capacity_bytes;
            nodes[0].state = state;
            assert_eq!(storable_bytes(&nodes, rules()), 40 << 30, "{state:?}");
        }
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
            place(&mut nodes, rules(), 1, &mut rng()).expect("two live nodes form a quorum")[0]
                .len(),
            2
        );
        nodes[0].state = NodeState::Dead;
        let error =
            place(&mut nodes, rules(), 1, &mut rng()).expect_err("one live node is not a quorum");
        assert_eq!(error.code(), ErrorCode::NotEnoughNodes);
        assert_eq!(
            error.to_string(),
            "1 of 3 storage nodes are alive, but a write needs 2 of them"
        );
    }

    #[test]
    fn full_nodes_yield_no_space() {
        let mut nodes: Vec<_> = (1..=3)
            .map(|i| Candidate {
                used_bytes: (100 << 30) - CHUNK + 1,
                ..node(i, "r")
            })
            .collect();
        assert_eq!(
            place(&mut nodes, rules(), 1, &mut rng())
                .expect_err("full")
                .code(),
            ErrorCode::NoSpace
        );
        nodes[0].used_bytes = 0;
        nodes[1].used_bytes = 0;
        let placements =
            place(&mut nodes, rules(), 1, &mut rng()).expect("two nodes have free space");
        assert!(!placements[0].contains(&NodeId(3)));
    }

    #[test]
    fn avoided_nodes_are_used_only_if_needed_for_quorum() {
        let mut nodes: Vec<_> = (1..=4).map(|i| node(i, "r")).collect();
        let avoid = [NodeId(1), NodeId(2)];
        let placements = place(
            &mut nodes,
            PlacementRules {
                avoid: &avoid,
                ..rules()
            },
            8,
            &mut rng(),
        )
        .expect("two nodes are not avoided");
        assert!(
            placements
                .iter()
                .all(|p| p.iter().all(|n| !avoid.contains(n)) && p.len() == 2)
        );
        let avoid = [NodeId(1), NodeId(2), NodeId(3)];
        let placements = place(
            &mut nodes,
            PlacementRules {
                avoid: &avoid,
                ..rules()
            },
            1,
            &mut rng(),
        )
        .expect("avoided nodes complete the quorum");
        assert_eq!(placements[0].len(), 3);
    }

    #[test]
    fn first_replica_is_on_writer_host() {
        let mut nodes: Vec<_> = (1..=4)
            .map(|i| Candidate {
                used_bytes: u64::from(i) << 30,
                ..node(i, "r")
            })
            .collect();
        let placements = place(
            &mut nodes,
            PlacementRules {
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
    fn repair_target_has_no_replica_and_prefers_new_rack() {
        let nodes = vec![
            node(1, "a"),
            node(2, "b"),
            node(3, "a"),
            Candidate {
                used_bytes: 50 << 30,
                ..node(4, "c")
            },
        ];
        let best = |availability: &dyn Fn(NodeId) -> Availability| {
            let best = choose_target(
                &nodes,
                &[NodeId(1), NodeId(2)],
                TargetRules {
                    bytes: CHUNK,
                    reserve_bytes: 0,
                    class: None,
                    needs_own_host: false,
                },
                availability,
                &|_| 0,
                &mut rng(),
            );
            best.map(|(node, availability)| (node.id, availability))
                .expect("a target exists")
        };
        assert_eq!(best(&|_| Availability::Now), (NodeId(4), Availability::Now));
        let fourth = |availability| {
            move |node: NodeId| {
                if node == NodeId(4) {
                    availability
                } else {
                    Availability::Now
                }
            }
        };
        assert_eq!(
            best(&fourth(Availability::Soon)),
            (NodeId(4), Availability::Soon),
            "a busy node in an unused rack is preferred"
        );
        assert_eq!(
            best(&fourth(Availability::No)),
            (NodeId(3), Availability::Now)
        );
    }

    #[test]
    fn replica_on_removed_node_does_not_occupy_its_rack_and_host() {
        let on_host = |id: u32, rack: &str, host: &str| Candidate {
            host: host.into(),
            ..node(id, rack)
        };
        let nodes = [
            Candidate {
                state: NodeState::Decommissioned,
                ..on_host(1, "a", "a1")
            },
            on_host(2, "b", "b1"),
            on_host(3, "c", "c1"),
            on_host(4, "a", "a1"),
            on_host(5, "b", "b2"),
        ];
        let rules = TargetRules {
            bytes: CHUNK,
            reserve_bytes: 0,
            class: None,
            needs_own_host: true,
        };
        let replicas = [1, 2, 3].map(NodeId);
        let best = choose_target(
            &nodes,
            &replicas,
            rules,
            &|_| Availability::Now,
            &|_| 0,
            &mut rng(),
        );
        assert_eq!(best.map(|(node, _)| node.id), Some(NodeId(4)));
    }

    #[test]
    fn outstanding_bytes_expire() {
        let t0 = Instant::now();
        let mut outstanding = OutstandingBytes::default();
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
    fn replicas_are_on_different_hosts_if_possible() {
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
        fn replicas_are_on_distinct_usable_nodes_across_all_racks(
            nodes in (1..9u32).prop_flat_map(|n| (1..=n).map(any_node).collect::<Vec<_>>()),
            avoid in proptest::collection::vec((1..9u32).prop_map(NodeId), 0..4),
            count in 1..20usize,
            seed in any::<u64>(),
        ) {
            let mut nodes = nodes;
            let before = nodes.clone();
            let rules = PlacementRules { avoid: &avoid, ..rules() };
            let usable: Vec<_> =
                before.iter().filter(|n| n.state == NodeState::Alive && n.has_space(CHUNK, 0)).collect();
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
