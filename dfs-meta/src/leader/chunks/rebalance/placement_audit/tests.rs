//! Tests of the placement audit on simulated nodes.

use dfs_types::UploadId;
use proptest::prelude::*;

use super::{
    super::planner::{NodeUsage, ReplicaMove, destination},
    PlacementVerdict::{Misplaced, Spread},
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
        disks: 1,
        queue_length: 0,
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

fn chunk(n: usize) -> ChunkId {
    ChunkId::derive(UploadId([1; UploadId::LEN]), n as u64, 0)
}

/// Begins a round on nodes that have space unless they hold data.
fn round(
    audit: &mut PlacementAudit,
    nodes: &[Candidate],
    changed: Option<Vec<ChunkId>>,
) -> Vec<ChunkId> {
    let basis = AuditBasis::new(nodes, |node| node.used_bytes == 0, Vec::new());
    let to_judge = audit.begin_round(basis, 0, |_| changed.map(Vec::into_iter));
    to_judge.into_iter().collect()
}

fn counted(audit: &PlacementAudit) -> Option<u64> {
    audit.count().map(|count| count.chunks)
}

/// An audit whose first scan has found nothing.
fn clean_audit(nodes: &[Candidate]) -> PlacementAudit {
    let mut audit = PlacementAudit::default();
    round(&mut audit, nodes, None);
    assert!(audit.is_scanning() && !audit.is_done());
    assert_eq!(counted(&audit), None);
    audit.advance_scan(&[], None);
    assert!(audit.is_done());
    audit
}

#[test]
fn changed_chunks_are_judged_without_a_scan() {
    let nodes = nodes(&["a", "a", "b"]);
    let mut audit = clean_audit(&nodes);
    assert_eq!(round(&mut audit, &nodes, Some(vec![chunk(1)])), [chunk(1)]);
    audit.update(&[(chunk(1), Misplaced)], 7);
    assert_eq!(
        audit.count(),
        Some(MisplacedCount {
            chunks: 1,
            at_ns: 7
        })
    );
    assert!(!audit.is_done());
    for _ in 0..2 {
        round(&mut audit, &nodes, Some(Vec::new()));
        assert_eq!(
            (audit.take_misplaced(), audit.take_misplaced()),
            (Some(chunk(1)), None)
        );
    }
    assert!(!audit.is_scanning());
    audit.update(&[(chunk(1), Spread)], 8);
    assert!(audit.is_done());
}

#[test]
fn scan_repeats_after_node_change_or_unknown_changes() {
    let mut nodes = nodes(&["a", "a", "b"]);
    let mut audit = clean_audit(&nodes);
    nodes[2].used_bytes = 1;
    round(&mut audit, &nodes, Some(Vec::new()));
    assert!(audit.is_scanning(), "a node is full");
    audit.advance_scan(&[], Some(chunk(2)));
    nodes[1].rack = "c".into();
    round(&mut audit, &nodes, Some(Vec::new()));
    assert_eq!(
        audit.cursor(),
        Some(chunk(2)),
        "a scan in progress is completed"
    );
    audit.advance_scan(&[], None);
    assert!(!audit.is_done(), "a node has changed meanwhile");
    round(&mut audit, &nodes, Some(Vec::new()));
    assert!(audit.is_scanning() && audit.cursor().is_none());
    audit.advance_scan(&[(chunk(1), Misplaced)], Some(chunk(1)));
    assert_eq!(counted(&audit), Some(1), "findings count at once");
    audit.advance_scan(&[], None);
    round(&mut audit, &nodes, Some(Vec::new()));
    assert!(!audit.is_scanning());
    assert_eq!(round(&mut audit, &nodes, None), [chunk(1)]);
    assert!(audit.is_scanning());
}

#[test]
fn unlisted_chunks_are_counted_and_scanned_for_again() {
    let nodes = nodes(&["a", "a", "b"]);
    let mut audit = clean_audit(&nodes);
    let mut verdicts: Vec<_> = (0..LISTED_MAX + 2).map(|n| (chunk(n), Misplaced)).collect();
    round(&mut audit, &nodes, None);
    audit.advance_scan(&verdicts, None);
    assert_eq!(counted(&audit), Some(verdicts.len() as u64));
    assert_eq!(
        round(&mut audit, &nodes, Some(Vec::new())).len(),
        OFFERED_MAX
    );
    assert!(!audit.is_scanning());
    for (_, verdict) in &mut verdicts {
        *verdict = Spread;
    }
    audit.update(&verdicts[..LISTED_MAX], 1);
    assert!(counted(&audit) == Some(2) && !audit.is_done());
    round(&mut audit, &nodes, Some(Vec::new()));
    assert!(audit.is_scanning());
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
                    Some((from, destination(&chunks[at], LENGTH, from, &fills, &nodes, |_| true)?))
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
