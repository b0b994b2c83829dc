//! Tests of the search for badly spread chunks on simulated nodes.

use proptest::prelude::*;

use super::{
    super::rebalance::{Fill, Move, destination},
    *,
};

const LENGTH: u32 = 4 << 20;

fn node(id: u32, rack: &str, host: &str) -> Candidate {
    Candidate {
        id: NodeId(id),
        state: NodeState::Alive,
        leaving: false,
        rack: rack.into(),
        host: host.into(),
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

/// Nodes with this many chunks.
fn fills(chunks: &[u64]) -> Fills {
    let fill = |(id, chunks): (u32, &u64)| Fill {
        node: NodeId(id),
        bytes: chunks * u64::from(LENGTH),
        capacity_bytes: 1000 * u64::from(LENGTH),
    };
    Fills::new((1..).zip(chunks).map(fill).collect(), LENGTH)
}

fn better(nodes: &[Candidate], chunks: &[u64], holders: &[u32]) -> Option<(u32, u32)> {
    let holders: Vec<NodeId> = holders.iter().copied().map(NodeId).collect();
    let places = Places::new(nodes, &fills(chunks), |node| !node.recently_failed);
    places.better(&holders).map(|(from, to)| (from.0, to.0))
}

#[test]
fn copies_in_one_rack_go_to_the_emptiest_node_of_another() {
    let mut nodes = nodes(&["a", "a", "a", "b", "b"]);
    assert_eq!(
        better(&nodes, &[5, 7, 6, 3, 2], &[1, 2, 3]),
        Some((2, 5)),
        "from the fullest"
    );
    assert_eq!(
        better(&nodes, &[5, 7, 6, 3, 2], &[1, 3, 5]),
        None,
        "two racks cannot do better"
    );
    nodes[4].recently_failed = true;
    assert_eq!(better(&nodes, &[5, 7, 6, 3, 2], &[1, 2, 3]), Some((2, 4)));
    nodes[3].state = NodeState::Suspect;
    assert_eq!(
        better(&nodes, &[5, 7, 6, 3, 2], &[1, 2, 3]),
        None,
        "nobody can take it now"
    );
}

#[test]
fn a_third_rack_and_another_machine_are_better() {
    let mut nodes = nodes(&["a", "a", "b", "b", "c"]);
    assert_eq!(
        better(&nodes, &[1, 1, 1, 1, 9], &[1, 2, 3]).map(|(_, to)| to),
        Some(5),
        "however full it is"
    );
    assert_eq!(better(&nodes, &[1, 1, 1, 1, 9], &[1, 3, 5]), None);
    nodes[4].state = NodeState::Dead;
    assert_eq!(
        better(&nodes, &[1, 1, 1, 1, 9], &[1, 3, 4, 5]),
        None,
        "lost copies do not count"
    );
    // Two nodes on one machine, in one rack with the others.
    let nodes = [
        node(1, "", "h"),
        node(2, "", "h"),
        node(3, "", "i"),
        node(4, "", "j"),
    ];
    assert_eq!(better(&nodes, &[2, 1, 1, 1], &[1, 2, 3]), Some((1, 4)));
    assert_eq!(better(&nodes, &[9, 1, 1, 1], &[1, 3, 4]), None);
}

fn chunk(n: u8) -> ChunkId {
    ChunkId([n; 32])
}

#[test]
fn all_chunks_are_searched_again_when_the_nodes_change_or_time_has_passed() {
    let mut nodes = nodes(&["a", "a", "b"]);
    let mut now = Instant::now();
    let mut survey = Survey::default();
    assert!(survey.resume(&nodes, None, now) && survey.count().is_none());
    survey.note(chunk(1));
    survey.pause(Some(chunk(2)));
    nodes[1].rack = "c".into();
    assert!(
        survey.resume(&nodes, None, now),
        "what has begun is completed"
    );
    assert_eq!(survey.last(), Some(chunk(2)));
    survey.end(7, now);
    assert_eq!(
        survey.count(),
        Some(Count {
            chunks: 1,
            at_ns: 7
        })
    );
    assert!(
        survey.resume(&nodes, None, now),
        "a node has changed meanwhile"
    );
    assert_eq!(survey.last(), None);
    survey.end(8, now);
    assert_eq!(
        survey.count(),
        Some(Count {
            chunks: 0,
            at_ns: 8
        })
    );
    assert!(!survey.resume(&nodes, None, now));
    assert!(survey.take_found().is_none(), "no rebalance runs");
    now += SEARCH_INTERVAL;
    assert!(survey.resume(&nodes, None, now));
}

#[test]
fn a_rebalance_is_done_after_a_whole_search_without_a_find() {
    let mut nodes = nodes(&["a", "a", "b"]);
    let now = Instant::now();
    let mut survey = Survey::default();
    assert!(survey.resume(&nodes, None, now));
    survey.end(1, now);
    assert!(!survey.is_done(), "that was before it began");
    assert!(survey.resume(&nodes, Some(2), now));
    survey.note(chunk(1));
    survey.end(3, now);
    assert!(!survey.resume(&nodes, Some(2), now), "first what was found");
    assert_eq!(
        (survey.take_found(), survey.take_found()),
        (Some(chunk(1)), None)
    );
    assert!(!survey.is_done() && survey.resume(&nodes, Some(2), now));
    survey.end(4, now);
    assert!(!survey.resume(&nodes, Some(2), now) && survey.is_done());
    nodes[1].rack = "c".into();
    assert!(
        survey.resume(&nodes, Some(2), now) && !survey.is_done(),
        "there is a new rack"
    );
    (0..FOUND_MAX).for_each(|_| survey.note(chunk(1)));
    assert!(!survey.resume(&nodes, Some(2), now), "enough for now");
}

/// How near the copies of a chunk are to each other.
fn closeness(nodes: &[Candidate], holders: &[NodeId]) -> usize {
    let at = |id: NodeId| &nodes[id.0 as usize - 1];
    let others = |a: NodeId| holders.iter().filter(move |b| **b > a);
    holders
        .iter()
        .map(|a| others(*a).map(|b| at(*a).nearness(at(*b))).sum::<usize>())
        .sum()
}

fn replaced(holders: &[NodeId], from: NodeId, to: NodeId) -> Vec<NodeId> {
    holders
        .iter()
        .map(|id| if *id == from { to } else { *id })
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    /// Moves that spread copies and moves that even out the fill take turns. Together they come to an end, and then no
    /// single move would spread any chunk better.
    #[test]
    fn any_cluster_is_spread_and_then_rests(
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
                if let Some((from, to)) = Places::new(&nodes, &fills, |_| true).better(&chunks[at]) {
                    let after = replaced(&chunks[at], from, to);
                    prop_assert!(!chunks[at].contains(&to) && closeness(&nodes, &after) < closeness(&nodes, &chunks[at]));
                    fills.shift(Move { length: LENGTH, from, to });
                    chunks[at] = after;
has_moved = true;
                }
                let evened = fills.givers().into_iter().filter(|from| chunks[at].contains(from)).find_map(|from| {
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
            prop_assert!(moves < 1000, "it goes on and on");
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
