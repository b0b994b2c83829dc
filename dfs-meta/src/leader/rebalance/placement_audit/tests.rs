//! Tests of the placement audit on simulated nodes.

use proptest::prelude::*;

use super::{
    super::planner::{NodeUsage, ReplicaMove, destination},
    *,
};

const LENGTH: u32 = 4 << 20;

fn node(id: u32, rack: &str, host: &str) -> Candidate {
    Candidate {
        id: NodeId(id),
        state: NodeState::Alive,
        draining: false,
        rack: rack.into(),
        host: host.into(),
        class: None,
        capacity_bytes: 1 << 40,
        used_bytes: 0,
        outstanding_bytes: 0,
        active_streams: 0,
        recently_failed: false,
    }
}

/// One node for each rack, all on different machines.
fn nodes(racks: &[&str]) -> Vec<Candidate> {
    (1..)
        .zip(racks)
        .map(|(id, rack)| node(id, rack, &format!("h{id}")))
        .collect()
}

/// Builds the usage of nodes that store the given numbers of chunks.
fn fills(chunks: &[u64]) -> ClusterUsage {
    let fill = |(id, chunks): (u32, &u64)| NodeUsage {
        class: None,
        node: NodeId(id),
        bytes: chunks * u64::from(LENGTH),
        capacity_bytes: 1000 * u64::from(LENGTH),
    };
    ClusterUsage::new((1..).zip(chunks).map(fill).collect(), LENGTH)
}

fn best_move(nodes: &[Candidate], chunks: &[u64], replicas: &[u32]) -> Option<(u32, u32)> {
    let replicas: Vec<NodeId> = replicas.iter().copied().map(NodeId).collect();
    let topology = Topology::new(nodes, &fills(chunks), |node| !node.recently_failed);
    topology
        .improving_move(&replicas)
        .map(|(from, to)| (from.0, to.0))
}

#[test]
fn replica_moves_to_emptiest_node_of_another_rack() {
    let mut nodes = nodes(&["a", "a", "a", "b", "b"]);
    assert_eq!(
        best_move(&nodes, &[5, 7, 6, 3, 2], &[1, 2, 3]),
        Some((2, 5)),
        "the replica moves off the fullest node"
    );
    assert_eq!(
        best_move(&nodes, &[5, 7, 6, 3, 2], &[1, 3, 5]),
        None,
        "the spread over two racks is already optimal"
    );
    nodes[4].recently_failed = true;
    assert_eq!(
        best_move(&nodes, &[5, 7, 6, 3, 2], &[1, 2, 3]),
        Some((2, 4))
    );
    nodes[3].state = NodeState::Suspect;
    assert_eq!(
        best_move(&nodes, &[5, 7, 6, 3, 2], &[1, 2, 3]),
        None,
        "no node in the other rack can accept a replica"
    );
}

#[test]
fn move_to_new_rack_or_host_improves_spread() {
    let mut nodes = nodes(&["a", "a", "b", "b", "c"]);
    assert_eq!(
        best_move(&nodes, &[1, 1, 1, 1, 9], &[1, 2, 3]).map(|(_, to)| to),
        Some(5),
        "an unused rack is preferred regardless of utilization"
    );
    assert_eq!(best_move(&nodes, &[1, 1, 1, 1, 9], &[1, 3, 5]), None);
    nodes[4].state = NodeState::Dead;
    assert_eq!(
        best_move(&nodes, &[1, 1, 1, 1, 9], &[1, 3, 4, 5]),
        None,
        "lost replicas do not count"
    );
    // Two nodes on one machine, in one rack with the others.
    let nodes = [
        node(1, "", "h"),
        node(2, "", "h"),
        node(3, "", "i"),
        node(4, "", "j"),
    ];
    assert_eq!(best_move(&nodes, &[2, 1, 1, 1], &[1, 2, 3]), Some((1, 4)));
    assert_eq!(best_move(&nodes, &[9, 1, 1, 1], &[1, 3, 4]), None);
}

fn chunk(n: u8) -> ChunkId {
    ChunkId([n; ChunkId::LEN])
}

#[test]
fn audit_repeats_after_node_change_or_interval() {
    let mut nodes = nodes(&["a", "a", "b"]);
    let mut now = Instant::now();
    let mut audit = PlacementAudit::default();
    assert!(audit.resume(&nodes, None, now) && audit.count().is_none());
    audit.record_misplaced(chunk(1));
    audit.pause(Some(chunk(2)));
    nodes[1].rack = "c".into();
    assert!(
        audit.resume(&nodes, None, now),
        "a scan in progress is completed"
    );
    assert_eq!(audit.cursor(), Some(chunk(2)));
    audit.end(7, now);
    assert_eq!(
        audit.count(),
        Some(MisplacedCount {
            chunks: 1,
            at_ns: 7
        })
    );
    assert!(
        audit.resume(&nodes, None, now),
        "a node has changed meanwhile"
    );
    assert_eq!(audit.cursor(), None);
    audit.end(8, now);
    assert_eq!(
        audit.count(),
        Some(MisplacedCount {
            chunks: 0,
            at_ns: 8
        })
    );
    assert!(!audit.resume(&nodes, None, now));
    assert!(audit.take_misplaced().is_none(), "no rebalance runs");
    now += AUDIT_INTERVAL;
    assert!(audit.resume(&nodes, None, now));
}

#[test]
fn rebalance_is_done_after_clean_audit() {
    let mut nodes = nodes(&["a", "a", "b"]);
    let now = Instant::now();
    let mut audit = PlacementAudit::default();
    assert!(audit.resume(&nodes, None, now));
    audit.end(1, now);
    assert!(!audit.is_done(), "that scan preceded the rebalance");
    assert!(audit.resume(&nodes, Some(2), now));
    audit.record_misplaced(chunk(1));
    audit.end(3, now);
    assert!(
        !audit.resume(&nodes, Some(2), now),
        "misplaced chunks are processed first"
    );
    assert_eq!(
        (audit.take_misplaced(), audit.take_misplaced()),
        (Some(chunk(1)), None)
    );
    assert!(!audit.is_done() && audit.resume(&nodes, Some(2), now));
    audit.end(4, now);
    assert!(!audit.resume(&nodes, Some(2), now) && audit.is_done());
    nodes[1].rack = "c".into();
    assert!(
        audit.resume(&nodes, Some(2), now) && !audit.is_done(),
        "there is a new rack"
    );
    (0..MISPLACED_QUEUE_MAX).for_each(|_| audit.record_misplaced(chunk(1)));
    assert!(!audit.resume(&nodes, Some(2), now), "the queue is full");
}

/// Failure domains shared between all pairs of a chunk's replicas.
fn closeness(nodes: &[Candidate], replicas: &[NodeId]) -> usize {
    let at = |id: NodeId| &nodes[id.0 as usize - 1];
    let others = |a: NodeId| replicas.iter().filter(move |b| **b > a);
    replicas
        .iter()
        .map(|a| {
            others(*a)
                .map(|b| at(*a).shared_domains(at(*b)))
                .sum::<usize>()
        })
        .sum()
}

fn replaced(replicas: &[NodeId], from: NodeId, to: NodeId) -> Vec<NodeId> {
    replicas
        .iter()
        .map(|id| if *id == from { to } else { *id })
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    /// Alternating moves for spread and for utilization terminate, and afterwards no single move
    /// improves the spread of any chunk.
    #[test]
    fn spreading_converges(
        places in proptest::collection::vec((0..4u8, 0..3u8), 3..9),
        seeds in proptest::collection::vec(any::<u32>(), 1..40),
    ) {
        let nodes: Vec<Candidate> =
            (1..).zip(&places).map(|(id, (rack, host))| node(id, &rack.to_string(), &format!("{rack}-{host}"))).collect();
        let count = u32::try_from(nodes.len()).expect("few");
        let first = |seed: u32| -> Vec<NodeId> { (0..3).map(|i| NodeId((seed % count + i) % count + 1)).collect() };
        let mut chunks: Vec<Vec<NodeId>> = seeds.iter().map(|seed| first(*seed)).collect();
        let held = |chunks: &[Vec<NodeId>]| -> Vec<u64> {
            nodes.iter().map(|node| chunks.iter().filter(|holders| holders.contains(&node.id)).count() as u64).collect()
        };
        let mut moves = 0;
        loop {
            let mut has_moved = false;
            for at in 0..chunks.len() {
                let mut fills = fills(&held(&chunks));
                if let Some((from, to)) = Topology::new(&nodes, &fills, |_| true).improving_move(&chunks[at]) {
                    let after = replaced(&chunks[at], from, to);
                    prop_assert!(!chunks[at].contains(&to) && closeness(&nodes, &after) < closeness(&nodes, &chunks[at]));
                    fills.apply_move(ReplicaMove { length: LENGTH, from, to });
                    chunks[at] = after;
has_moved = true;
                }
                let evened = fills.sources().into_iter().filter(|from| chunks[at].contains(from)).find_map(|from| {
                    Some((from, destination(&chunks[at], LENGTH, from, &fills, &nodes, 0)?))
                });
                if let Some((from, to)) = evened {
                    let after = replaced(&chunks[at], from, to);
                    prop_assert!(closeness(&nodes, &after) <= closeness(&nodes, &chunks[at]));
                    chunks[at] = after;
has_moved = true;
                }
            }
            moves += 1;
            prop_assert!(moves < 1000, "does not terminate");
            if !has_moved {
                break;
            }
        }
        for holders in &chunks {
            let after = |from, to| closeness(&nodes, &replaced(holders, from, to));
            for to in nodes.iter().map(|node| node.id).filter(|id| !holders.contains(id)) {
                let is_best = holders.iter().all(|from| after(*from, to) >= closeness(&nodes, holders));
                prop_assert!(is_best, "{holders:?} to {to}");
            }
        }
    }
}
