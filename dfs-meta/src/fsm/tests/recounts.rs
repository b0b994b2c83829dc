//! Storage nodes with more copies than one command recounts, which is four in tests.

use dfs_common::{ErrorCode, NodeId, node::NodeLiveness};
use proptest::prelude::*;

use super::{
    super::{Action, Command, Fact, State},
    lab::*,
};

const CHUNKS: [u8; 10] = [1, 2, 3, 4, 5, 6, 7, 8, 9, 10];

/// Ten chunks on the nodes 1, 2 and 3.
pub(super) fn filled() -> Lab {
    let mut lab = Lab::new();
    let s = lab.session(1);
    lab.publish(s, ROOT, "f", &CHUNKS);
    lab
}

/// Number of commands until everything is recounted.
pub(super) fn finish(lab: &mut Lab) -> usize {
    (0..)
        .find(|_| !lab.state.is_recounting() || lab.apply(Command::Recount).is_err())
        .expect("it ends")
}

#[test]
fn one_command_recounts_only_some_copies() {
    let mut lab = filled();
    lab.set_health(2, NodeLiveness::Dead);
    let mut seen = vec![lab.state.counters().under_replicated];
    while lab.state.is_recounting() {
        lab.must(Command::Recount);
        seen.push(lab.state.counters().under_replicated);
    }
    assert_eq!(seen, [4, 8, 10]);
    lab.must(Command::Recount);
    assert_eq!(
        lab.state.counters().under_replicated,
        10,
        "nothing is left to recount"
    );
}

#[test]
fn a_node_that_returns_early_is_recounted_only_where_it_was_lost() {
    let mut lab = filled();
    lab.set_health(2, NodeLiveness::Dead);
    lab.set_health(2, NodeLiveness::Alive);
    assert_eq!(
        (lab.state.counters().full, lab.state.is_recounting()),
        (10, false)
    );
    lab.set_health(2, NodeLiveness::Dead);
    lab.must(Command::Recount);
    lab.must(lab.register(2));
    lab.administer(2, Action::Drain).expect("may be drained");
    assert!(lab.state.is_recounting());
    assert_eq!(
        lab.administer(2, Action::FinishDrain)
            .expect_err("not counted")
            .code,
        ErrorCode::NodeStateConflict
    );
    finish(&mut lab);
    assert_eq!(
        (
            lab.state.counters().moving,
            lab.state.rests(NodeId(2)).chunks
        ),
        (10, 10)
    );
}

#[test]
fn the_event_of_a_death_tells_all_losses_at_once() {
    let mut lab = filled();
    lab.set_health(1, NodeLiveness::Dead);
    finish(&mut lab);
    for (node, wanted) in [(2, (10, 0)), (3, (0, 10))] {
        lab.set_health(node, NodeLiveness::Dead);
        assert!(lab.state.is_recounting());
        let told = lab
            .state
            .events_after(0)
            .last()
            .map(|event| event.fact.clone());
        let Some(Fact::NodeState {
            endangered,
            missing,
            ..
        }) = told
        else {
            panic!("{told:?}")
        };
        assert_eq!((endangered, missing), wanted);
        finish(&mut lab);
        let figures = lab.state.counters();
        assert_eq!((figures.endangered, figures.missing), wanted);
    }
}

#[test]
fn what_several_changes_at_once_mean_is_told_when_everything_is_counted() {
    let mut lab = filled();
    let last = |lab: &Lab| {
        lab.state
            .events_after(0)
            .last()
            .map(|event| event.fact.clone())
            .expect("told")
    };
    (1..=3).for_each(|node| lab.set_health(node, NodeLiveness::Dead));
    finish(&mut lab);
    assert_eq!(
        last(&lab),
        Fact::CopiesCounted {
            endangered: 0,
            missing: 10
        }
    );
    lab.set_health(1, NodeLiveness::Alive);
    let told = last(&lab);
    assert!(
        matches!(
            told,
            Fact::NodeState {
                endangered: 0,
                missing: 0,
                ..
            }
        ),
        "not known yet: {told:?}"
    );
    finish(&mut lab);
    assert_eq!(
        last(&lab),
        Fact::CopiesCounted {
            endangered: 10,
            missing: 0
        }
    );
}

#[test]
fn a_removed_node_is_forgotten_little_by_little() {
    let mut lab = filled();
    let s = lab.session(2);
    lab.publish(s, ROOT, "g", &[21, 22, 23]);
    lab.ok(s, unlink(ROOT, "g"));
    lab.release();
    lab.set_health(1, NodeLiveness::Dead);
    let remove = Action::Remove { lose: true };
    assert_eq!(
        lab.administer(1, remove).expect_err("not counted yet").code,
        ErrorCode::Overloaded
    );
    finish(&mut lab);
    lab.administer(1, remove).expect("two others live");
    assert_eq!(lab.node(1).chunk_count, 6);
    assert_eq!(finish(&mut lab), 3, "ten copies, and three to be deleted");
    assert_eq!((lab.node(1).chunk_count, lab.doomed(1)), (0, vec![]));
    assert!(CHUNKS.iter().all(|n| {
        lab.state
            .chunk(chunk_id(*n))
            .is_some_and(|chunk| chunk.replicas.len() == 2)
    }));
}

proptest! {
    /// After each command, the lab checks that all figures agree with how each copy counts.
    #[test]
    fn changes_may_interrupt_each_other(steps in proptest::collection::vec((0..13u8, 1..4u32, 0..10usize), 1..60)) {
        let mut lab = filled();
        for (what, node, chunk) in steps {
            let id = NodeId(node);
let chunk = chunk_id(CHUNKS[chunk]);
            let health = lab.node(node).health;
            let set = |health, from| Command::SetNodeHealth { node: id, health, from };
            // Some of these are refused.
            let _ = lab.apply(match what {
                0 | 1 => set(NodeLiveness::Dead, health),
                2 | 3 => set(NodeLiveness::Alive, health),
                4 => Command::Administer { node: id, action: Action::Drain },
                5 => Command::Administer { node: id, action: Action::Undrain },
                6 => Command::Administer { node: id, action: Action::Remove { lose: node == 3 } },
                7 => Command::ReplicasLost { node: id, chunks: vec![chunk] },
                8 => Command::ReplicasAdded { replicas: vec![(chunk, id)] },
                9 => Command::SetReplication { replication: node, write_quorum: 1 },
                _ => Command::Recount,
            });
            let restored = State::read_snapshot(&mut &bytes_of(&lab.state)[..]);
            prop_assert!(restored.is_ok_and(|restored| restored == lab.state));
        }
        finish(&mut lab);
        for chunk in CHUNKS.iter().filter_map(|n| lab.state.chunk(chunk_id(*n))) {
            let holders = || chunk.replicas.iter().map(|node| lab.node(node.0));
            prop_assert!(holders().all(|node| node.is_member()));
            let live = holders().filter(|node| node.health != NodeLiveness::Dead);
            prop_assert_eq!(chunk.live() as usize, live.clone().count());
            prop_assert_eq!(chunk.counted() as usize, live.filter(|node| !node.is_leaving()).count());
        }
    }
}
