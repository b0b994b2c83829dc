//! Storage nodes with more replicas than one command reclassifies, which is four in tests.

use dfs_common::{ErrorCode, NodeId, node::NodeLiveness};
use proptest::prelude::*;

use super::fixture::*;
use crate::{AdminAction, Command, EventKind};

const CHUNKS: [u8; 10] = [1, 2, 3, 4, 5, 6, 7, 8, 9, 10];

/// Ten chunks on the nodes 1, 2 and 3.
pub(super) fn filled() -> Fixture {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &CHUNKS);
    fixture
}

/// Number of commands until everything is reclassified.
pub(super) fn finish(fixture: &mut Fixture) -> usize {
    (0..)
        .find(|_| !fixture.state.is_reclassifying() || fixture.apply(Command::Reclassify).is_err())
        .expect("it ends")
}

#[test]
fn reclassification_step_is_bounded() {
    let mut fixture = filled();
    fixture.set_health(2, NodeLiveness::Dead);
    let mut seen = vec![fixture.state.counters().under_replicated];
    while fixture.state.is_reclassifying() {
        fixture.must(Command::Reclassify);
        seen.push(fixture.state.counters().under_replicated);
    }
    assert_eq!(seen, [4, 8, 10]);
    fixture.must(Command::Reclassify);
    assert_eq!(
        fixture.state.counters().under_replicated,
        10,
        "nothing is left to reclassify"
    );
}

#[test]
fn early_return_reclassifies_only_processed_range() {
    let mut fixture = filled();
    fixture.set_health(2, NodeLiveness::Dead);
    fixture.set_health(2, NodeLiveness::Alive);
    assert_eq!(
        (
            fixture.state.counters().full,
            fixture.state.is_reclassifying()
        ),
        (10, false)
    );
    fixture.set_health(2, NodeLiveness::Dead);
    fixture.must(Command::Reclassify);
    fixture.must(fixture.register(2));
    fixture
        .administer(2, AdminAction::Drain)
        .expect("may be drained");
    assert!(fixture.state.is_reclassifying());
    assert_eq!(
        fixture
            .administer(2, AdminAction::FinishDrain)
            .expect_err("not counted")
            .code(),
        ErrorCode::NodeStateConflict
    );
    finish(&mut fixture);
    assert_eq!(
        (
            fixture.state.counters().moving,
            fixture.state.drain_remaining(NodeId(2)).chunks
        ),
        (10, 10)
    );
}

#[test]
fn death_event_includes_unprocessed_replicas() {
    let mut fixture = filled();
    fixture.set_health(1, NodeLiveness::Dead);
    finish(&mut fixture);
    for (node, wanted) in [(2, (10, 0)), (3, (0, 10))] {
        fixture.set_health(node, NodeLiveness::Dead);
        assert!(fixture.state.is_reclassifying());
        let last_event = fixture
            .state
            .events_after(0)
            .last()
            .map(|event| event.kind.clone());
        let Some(EventKind::NodeState {
            endangered,
            missing,
            ..
        }) = last_event
        else {
            panic!("{last_event:?}")
        };
        assert_eq!((endangered, missing), wanted);
        finish(&mut fixture);
        let counters = fixture.state.counters();
        assert_eq!((counters.endangered, counters.missing), wanted);
    }
}

#[test]
fn final_event_reports_combined_impact() {
    let mut fixture = filled();
    let last = |fixture: &Fixture| {
        fixture
            .state
            .events_after(0)
            .last()
            .map(|event| event.kind.clone())
            .expect("an event")
    };
    (1..=3).for_each(|node| fixture.set_health(node, NodeLiveness::Dead));
    finish(&mut fixture);
    assert_eq!(
        last(&fixture),
        EventKind::ReplicasReclassified {
            endangered: 0,
            missing: 10
        }
    );
    fixture.set_health(1, NodeLiveness::Alive);
    let last_event = last(&fixture);
    assert!(
        matches!(
            last_event,
            EventKind::NodeState {
                endangered: 0,
                missing: 0,
                ..
            }
        ),
        "not known yet: {last_event:?}"
    );
    finish(&mut fixture);
    assert_eq!(
        last(&fixture),
        EventKind::ReplicasReclassified {
            endangered: 10,
            missing: 0
        }
    );
}

#[test]
fn replicas_of_removed_node_are_dropped_incrementally() {
    let mut fixture = filled();
    let s = fixture.session(2);
    fixture.publish(s, ROOT, "g", &[21, 22, 23]);
    fixture.ok(s, unlink(ROOT, "g"));
    fixture.release();
    fixture.set_health(1, NodeLiveness::Dead);
    let remove = AdminAction::Remove { force: true };
    assert_eq!(
        fixture
            .administer(1, remove)
            .expect_err("not counted yet")
            .code(),
        ErrorCode::Overloaded
    );
    finish(&mut fixture);
    fixture.administer(1, remove).expect("two others live");
    assert_eq!(fixture.node(1).chunk_count, 6);
    assert_eq!(
        finish(&mut fixture),
        3,
        "ten replicas, and three to be deleted"
    );
    assert_eq!(
        (fixture.node(1).chunk_count, fixture.to_delete(1)),
        (0, vec![])
    );
    assert!(CHUNKS.iter().all(|n| {
        fixture
            .state
            .chunk(chunk_id(*n))
            .is_some_and(|chunk| chunk.replicas.len() == 2)
    }));
}

proptest! {
    /// After each command, the fixture checks that all statistics match the replica classes.
    #[test]
    fn changes_may_interrupt_each_other(steps in proptest::collection::vec((0..13u8, 1..4u32, 0..10usize), 1..60)) {
        let mut fixture = filled();
        for (what, node, chunk) in steps {
            let id = NodeId(node);
            let chunk = chunk_id(CHUNKS[chunk]);
            let health = fixture.node(node).health;
            let set = |health, from| Command::SetNodeHealth { node: id, health, from };
            // Some of these are rejected.
            let _ = fixture.apply(match what {
                0 | 1 => set(NodeLiveness::Dead, health),
                2 | 3 => set(NodeLiveness::Alive, health),
                4 => Command::Administer { node: id, action: AdminAction::Drain },
                5 => Command::Administer { node: id, action: AdminAction::Undrain },
                6 => Command::Administer { node: id, action: AdminAction::Remove { force: node == 3 } },
                7 => Command::ReplicasLost { node: id, chunks: vec![chunk] },
                8 => Command::ReplicasAdded { replicas: vec![(chunk, id)] },
                9 => Command::SetReplication { replication: node, write_quorum: 1 },
                _ => Command::Reclassify,
            });
            let restored = read(&bytes_of(&fixture.state));
            prop_assert!(restored.is_ok_and(|restored| restored == fixture.state));
        }
        finish(&mut fixture);
        for chunk in CHUNKS.iter().filter_map(|n| fixture.state.chunk(chunk_id(*n))) {
            let holders = || chunk.replicas.iter().map(|node| fixture.node(node.0));
            prop_assert!(holders().all(|node| node.is_member()));
            let live = holders().filter(|node| node.health != NodeLiveness::Dead);
            prop_assert_eq!(chunk.live() as usize, live.clone().count());
            prop_assert_eq!(chunk.counted() as usize, live.filter(|node| !node.is_draining()).count());
        }
    }
}
