//! Tests of the rebalance planner on simulated nodes.

use proptest::prelude::*;

use super::*;

const LENGTH: u32 = 4 << 20;

fn candidate(id: u32, rack: &str) -> Candidate {
    Candidate {
        id: NodeId(id),
        state: NodeState::Alive,
        draining: false,
        rack: rack.into(),
        host: String::new(),
        class: None,
        capacity_bytes: 1 << 40,
        used_bytes: 0,
        outstanding_bytes: 0,
        disks: 1,
        queue_length: 0,
        recently_failed: false,
    }
}

fn fill(id: u32, chunks: u64, capacity: u64) -> NodeUsage {
    NodeUsage {
        node: NodeId(id),
        bytes: chunks * u64::from(LENGTH),
        capacity_bytes: capacity * u64::from(LENGTH),
        class: None,
    }
}

fn ids(ids: &[u32]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

#[test]
fn holders_of_the_same_chunks_take_turns_in_giving_up_a_replica() {
    let nodes = (1..=3).map(|id| fill(id, 100, 1000));
    let mut usage = ClusterUsage::new(nodes.collect(), LENGTH);
    let mut sources = Vec::new();
    for _ in 0..6 {
        let mut holders = ids(&[1, 2, 3]);
        usage.sort_fullest_first(&mut holders);
        sources.push(holders[0]);
        usage.apply_move(ReplicaMove {
            length: LENGTH,
            from: holders[0],
            to: NodeId(4),
        });
    }
    assert_eq!(sources, ids(&[1, 2, 3, 1, 2, 3]));
}

#[test]
fn fullest_node_is_source_and_emptiest_is_target() {
    let usage = ClusterUsage::new(
        vec![
            fill(1, 90, 1000),
            fill(2, 100, 1000),
            fill(3, 80, 1000),
            fill(4, 0, 1000),
        ],
        LENGTH,
    );
    assert!(!usage.all_balanced());
    assert_eq!(usage.sources(), ids(&[2, 1, 3]));
    assert_eq!(usage.targets(NodeId(2), LENGTH), ids(&[4]));
    let even = ClusterUsage::new(
        vec![fill(1, 100, 1000), fill(2, 109, 1000), fill(3, 91, 1000)],
        LENGTH,
    );
    assert!(
        even.all_balanced() && even.targets(NodeId(2), LENGTH).is_empty(),
        "nothing moves within the tolerance"
    );
}

#[test]
fn utilization_is_relative_to_capacity() {
    let usage = ClusterUsage::new(
        vec![fill(1, 100, 1000), fill(2, 200, 2000), fill(3, 50, 500)],
        LENGTH,
    );
    assert!(usage.all_balanced());
    let usage = ClusterUsage::new(vec![fill(1, 100, 1000), fill(2, 100, 2000)], LENGTH);
    assert_eq!(
        (usage.sources(), usage.targets(NodeId(1), LENGTH)),
        (ids(&[1]), ids(&[2]))
    );
}

#[test]
fn each_class_is_balanced_by_itself() {
    let usage = |chunks: [u64; 4]| {
        let classes = [StorageClass::SSD, StorageClass::HDD].map(|class| [Some(class); 2]);
        let nodes = (1..).zip(chunks).zip(classes.concat());
        let nodes = nodes.map(|((id, chunks), class)| NodeUsage {
            class,
            ..fill(id, chunks, 1000)
        });
        ClusterUsage::new(Vec::from_iter(nodes), LENGTH)
    };
    let even = usage([800, 800, 100, 100]);
    assert!(even.all_balanced() && even.sources().is_empty());
    let uneven = usage([900, 600, 200, 0]);
    assert!(!uneven.all_balanced());
    assert_eq!(uneven.sources(), ids(&[1, 3]));
    assert_eq!(uneven.targets(NodeId(1), LENGTH), ids(&[2]));
    assert_eq!(uneven.targets(NodeId(3), LENGTH), ids(&[4]));
}

#[test]
fn difference_of_one_chunk_is_balanced() {
    let usage = ClusterUsage::new(
        vec![fill(1, 2, 1000), fill(2, 1, 1000), fill(3, 1, 1000)],
        LENGTH,
    );
    assert!(usage.all_balanced());
    assert!(ClusterUsage::new(Vec::new(), LENGTH).all_balanced());
}

#[test]
fn source_is_exhausted_after_complete_scan_without_changes() {
    let source = NodeId(1);
    let chunk = ChunkId([7; ChunkId::LEN]);
    let mut planner = RebalancePlanner::default();
    assert_eq!(planner.resume_scan(source), None);
    planner.suspend_scan(source, Some(chunk));
    assert_eq!(
        planner.resume_scan(source),
        Some(chunk),
        "the scan resumes in the next round"
    );
    planner.begin(
        chunk,
        ReplicaMove {
            length: LENGTH,
            from: NodeId(2),
            to: NodeId(3),
        },
    );
    planner.end_scan(source);
    assert!(
        !planner.is_exhausted(source),
        "a move of another node may have made room"
    );
    assert_eq!(planner.resume_scan(source), None);
    planner.suspend_scan(source, Some(chunk));
    planner.end_scan(source);
    assert!(planner.is_exhausted(source));
    planner.remove_finished(|_, _| false, |_, _| false);
    assert!(!planner.is_exhausted(source));
}

#[test]
fn move_preserves_failure_domain_spread() {
    let usage = ClusterUsage::new(
        vec![
            fill(1, 9, 100),
            fill(2, 9, 100),
            fill(3, 0, 100),
            fill(4, 1, 100),
        ],
        LENGTH,
    );
    let mut nodes = [
        candidate(1, "a"),
        candidate(2, "b"),
        candidate(3, "b"),
        candidate(4, "c"),
    ];
    let replicas = ids(&[1, 2]);
    let to = |nodes: &[Candidate], from| {
        destination(&replicas, LENGTH, NodeId(from), &usage, nodes, |_| true)
    };
    assert_eq!(
        to(&nodes, 1),
        Some(NodeId(4)),
        "node 3 is in the rack of the other replica"
    );
    assert_eq!(
        to(&nodes, 2),
        Some(NodeId(3)),
        "a move within a rack does not reduce the spread"
    );
    nodes[3].recently_failed = true;
    assert_eq!(to(&nodes, 1), None);
    nodes[3].recently_failed = false;
    nodes[1].state = NodeState::Suspect;
    assert_eq!(
        to(&nodes, 1),
        None,
        "nothing moves while a replica is on a suspect node"
    );
    nodes[1].state = NodeState::Dead;
    assert_eq!(
        to(&nodes, 1),
        Some(NodeId(3)),
        "a lost replica occupies no failure domain"
    );
}

#[test]
fn moves_in_progress_count_as_complete() {
    let mut planner = RebalancePlanner::default();
    let chunk = ChunkId([1; ChunkId::LEN]);
    let moved = ReplicaMove {
        length: LENGTH,
        from: NodeId(1),
        to: NodeId(2),
    };
    planner.exhausted.insert(NodeId(1));
    planner.begin(chunk, moved);
    assert!(planner.exhausted.is_empty());
    let nodes = || [fill(1, 5, 100), fill(2, 3, 100)].into_iter();
    let bytes = |usage: ClusterUsage| {
        usage
            .nodes()
            .iter()
            .map(|node| node.bytes / u64::from(LENGTH))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        bytes(planner.projected_usage(nodes(), LENGTH, |node, _| node == NodeId(1))),
        [4, 4],
        "not copied yet"
    );
    assert_eq!(
        bytes(planner.projected_usage(nodes(), LENGTH, |_, _| true)),
        [4, 3],
        "copied, not trimmed yet"
    );
    assert_eq!(
        bytes(planner.projected_usage(nodes(), LENGTH, |node, _| node == NodeId(2))),
        [5, 3],
        "trimmed"
    );
    assert!(planner.remove_finished(|_, _| true, |_, _| true).is_empty());
    assert_eq!(planner.remove_finished(|_, _| false, |_, _| true), [moved]);
    assert_eq!(planner.active(), 0);
}

const MOVE: ReplicaMove = ReplicaMove {
    length: LENGTH,
    from: NodeId(1),
    to: NodeId(2),
};

#[test]
fn moves_that_cannot_be_trimmed_hold_up_no_others() {
    let mut planner = RebalancePlanner::default();
    for n in 0..MOVES_PER_DISK_MAX as u32 {
        planner.begin(
            ChunkId(std::array::from_fn(|at| n.to_be_bytes()[at % 4])),
            MOVE,
        );
    }
    planner.recount(|_| false);
    assert!(!planner.can_give_up(NodeId(1), 1));
    assert!(planner.can_give_up(NodeId(1), 2), "the limit is per disk");
    assert!(planner.has_capacity() && planner.can_give_up(NodeId(3), 1));
    planner.recount(|_| true);
    assert!(planner.can_give_up(NodeId(1), 1));
}

#[test]
fn moves_of_a_chunk_stay_until_its_last_copy() {
    let mut planner = RebalancePlanner::default();
    let chunk = ChunkId([1; ChunkId::LEN]);
    let second = ReplicaMove {
        from: NodeId(3),
        to: NodeId(4),
        ..MOVE
    };
    planner.begin(chunk, MOVE);
    planner.expect_copies(chunk);
    assert!(
        planner
            .remove_finished(|_, _| false, |_, _| true)
            .is_empty()
    );
    planner.begin(chunk, second);
    planner.end_copies(chunk);
    assert_eq!(
        planner.remove_finished(|_, _| false, |_, _| true),
        [MOVE, second]
    );
    assert_eq!(planner.active(), 0);
}

#[test]
fn move_between_classes_unbalances_neither() {
    let nodes = [(1, StorageClass::SSD), (2, StorageClass::HDD)].map(|(id, class)| NodeUsage {
        class: Some(class),
        ..fill(id, 10, 1000)
    });
    let mut usage = ClusterUsage::new(nodes.to_vec(), LENGTH);
    for _ in 0..5 {
        usage.apply_move(MOVE);
    }
    assert_eq!(usage.surplus_bytes(), 0);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    /// Every move reduces the imbalance, the moves terminate, and all nodes end up within the
    /// tolerance.
    #[test]
    fn rebalance_converges(
        sizes in proptest::collection::vec((0..400u64, 500..2000u64), 2..8),
    ) {
        let nodes: Vec<NodeUsage> = (1..).zip(&sizes).map(|(id, (chunks, capacity))| fill(id, *chunks, *capacity)).collect();
        let total: u64 = nodes.iter().map(|node| node.bytes).sum();
        let mut usage = ClusterUsage::new(nodes, LENGTH);
        let distance = |usage: &ClusterUsage| {
            let of = |node: &NodeUsage| (usage.excess(node) as f64).powi(2) / node.capacity_bytes as f64;
            usage.nodes().iter().map(of).sum::<f64>()
        };
        let mut moves = 0;
        loop {
            let found = usage.sources().into_iter().find_map(|from| {
                Some(ReplicaMove { length: LENGTH, from, to: *usage.targets(from, LENGTH).first()? })
            });
            let Some(moved) = found else { break };
            let before = distance(&usage);
            usage.apply_move(moved);
            prop_assert!(distance(&usage) < before);
            moves += 1;
            prop_assert!(moves <= 8 * 400, "does not terminate");
        }
        prop_assert!(usage.all_balanced(), "{usage:?}");
        prop_assert_eq!(usage.nodes().iter().map(|node| node.bytes).sum::<u64>(), total, "the total is preserved");
    }
}
