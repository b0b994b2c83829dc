//! An administrator's decisions about storage nodes. The checks that need a scan are the
//! leader's, so these tests cover only their precondition.

use dfs_proto::v1::{self, log_administer::Action};
use dfs_types::{
    ErrorCode, NodeId,
    node::{NodeLiveness, NodeState},
};

use super::{checkpoints::reopened, fixture::*, nodes::register};
use crate::{AdminState, ApplyError, Command, EventKind, RebalanceState};

const MINUTE_NS: i64 = 60_000_000_000;

/// The reason given by the error.
fn rejected(fixture: &mut Fixture, node: u32, action: v1::LogAdminister) -> String {
    let error = fixture.administer(node, action).expect_err("rejected");
    assert_eq!(error.code(), ErrorCode::NotPermitted);
    error.to_string()
}

fn kinds(fixture: &Fixture) -> Vec<&'static str> {
    fixture
        .state
        .cluster()
        .events()
        .after(0)
        .map(|event| event.kind.name())
        .collect()
}

/// Adds a replica of chunk `n` on another node.
fn copy(fixture: &mut Fixture, n: u8, node: u32) {
    fixture.must(Command::ReplicasAdded(v1::LogReplicas::new(&[(
        chunk_id(n),
        NodeId(node),
    )])));
}

fn lose(fixture: &mut Fixture, n: u8, node: u32) {
    fixture.must(Command::ReplicasLost(v1::LogNodeChunks::new(
        NodeId(node),
        &[chunk_id(n)],
    )));
}

/// The actions that finish the drain of node 1 and remove it, as of the current state.
fn verified_actions(fixture: &Fixture) -> [v1::LogAdminister; 2] {
    let version = fixture
        .state
        .chunks()
        .summary()
        .dependency_version(NodeId(1));
    let remove = v1::LogAdminister {
        version,
        ..admin(Action::Remove)
    };
    [
        v1::LogAdminister {
            version,
            ..admin(Action::FinishDrain)
        },
        remove,
    ]
}

/// Node 1 is draining. Chunk 1 is on all four nodes, and chunk 2 on all but the first.
fn emptied() -> Fixture {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let chunks = [stored(1, &[1, 2, 3, 4]), stored(2, &[2, 3, 4])];
    fixture.publish_chunks(s, ROOT, "f", &chunks);
    fixture
        .administer(1, admin(Action::Drain))
        .expect("may be drained");
    fixture
}

#[test]
fn new_dependency_rejects_drain_completion_and_removal() {
    let changes: [fn(&mut Fixture); 5] = [
        |fixture| copy(fixture, 2, 1),
        |fixture| lose(fixture, 1, 2),
        |fixture| fixture.set_health(2, NodeLiveness::Dead),
        |fixture| drop(fixture.administer(2, admin(Action::Drain))),
        |fixture| {
            fixture.must(Command::SetReplication(v1::ClusterSettings {
                chunk_size: 0,
                replication: 4,
                write_quorum: 2,
            }));
        },
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut fixture = emptied();
        let actions = verified_actions(&fixture);
        change(&mut fixture);
        for action in actions {
            let name = "storage-1".to_owned();
            let expected = Err(ApplyError::DependenciesChanged { name });
            assert_eq!(fixture.administer(1, action), expected, "change {index}");
        }
        fixture
            .administer(1, admin(Action::ForceRemove))
            .expect("has no precondition");
    }
}

#[test]
fn ordinary_load_does_not_delay_drain_completion_or_removal() {
    let mut fixture = emptied();
    let s = fixture.session(2);
    fixture.must(fixture.register(5));
    fixture.publish(s, ROOT, "old", &[3]);
    copy(&mut fixture, 3, 4);
    let actions = verified_actions(&fixture);

    fixture.publish_chunks(s, ROOT, "new", &[stored(4, &[2, 3])]);
    fixture.ok(s, unlink(ROOT, "old"));
    fixture.release();
    lose(&mut fixture, 2, 2);
    // A rebalance moves a replica of a chunk that the node also holds.
    copy(&mut fixture, 1, 5);
    lose(&mut fixture, 1, 2);
    for action in actions {
        fixture
            .administer(1, action)
            .expect("nothing depends on it");
    }
    assert!(kinds(&fixture).ends_with(&["drain-done", "node-removed"]));
}

#[test]
fn only_a_live_draining_node_becomes_drained() {
    let mut fixture = emptied();
    fixture.set_health(1, NodeLiveness::Dead);
    let [finish, _] = verified_actions(&fixture);
    let error = fixture.administer(1, finish).expect_err("is dead");
    assert_eq!(error.code(), ErrorCode::NodeStateConflict);
    fixture.must(fixture.register(1));
    assert_eq!(fixture.node(1).state(), NodeState::Draining);
    let [finish, _] = verified_actions(&fixture);
    fixture.administer(1, finish).expect("has returned");
    assert_eq!(fixture.node(1).admin, AdminState::Drained);

    fixture
        .administer(1, admin(Action::Undrain))
        .expect("may return to service");
    assert!(kinds(&fixture).ends_with(&["drain-done", "drain-cancelled"]));
    let [finish, _] = verified_actions(&fixture);
    let error = fixture.administer(1, finish).expect_err("is in service");
    assert_eq!(error.code(), ErrorCode::NodeStateConflict);
    fixture.set_health(2, NodeLiveness::Dead);
    assert!(
        rejected(&mut fixture, 2, admin(Action::Drain)).contains("is dead and cannot be drained")
    );
}

#[test]
fn replicas_of_removed_node_are_dropped_in_steps() {
    let mut fixture = Fixture::new();
    fixture.state.core_mut().limits_mut().step = 4;
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1, 2, 3, 4, 5, 6, 7, 8, 9, 10]);
    fixture.publish(s, ROOT, "g", &[21, 22, 23]);
    fixture.ok(s, unlink(ROOT, "g"));
    fixture.release();
    let node = NodeId(1);
    let error = fixture
        .apply(Command::ForgetReplicas(node.0))
        .expect_err("is a member");
    assert_eq!(error.code(), ErrorCode::NotPermitted);

    fixture
        .administer(1, admin(Action::ForceRemove))
        .expect("has no precondition");
    for expected in [(6, 3), (2, 3), (0, 1)] {
        let replicas = fixture.state.chunks().summary().replicas_on(node).chunks;
        assert_eq!((replicas, fixture.to_delete(1).len()), expected);
        assert_eq!(fixture.state.chunks().node_to_forget(), Some(node));
        fixture.must(Command::ForgetReplicas(node.0));
    }
    assert_eq!(fixture.state.chunks().node_to_forget(), None);
    let mut chunks = fixture.state.chunks().records_after(None);
    assert!(chunks.all(|(_, chunk)| *chunk.replicas == [NodeId(2), NodeId(3)]));
}

#[test]
fn removed_node_cannot_rejoin() {
    let mut fixture = emptied();
    let [_, remove] = verified_actions(&fixture);
    fixture
        .administer(1, remove)
        .expect("nothing depends on it");
    let error = fixture.apply(fixture.register(1)).expect_err("for good");
    assert_eq!(error.code(), ErrorCode::NotPermitted);
    assert!(
        error
            .to_string()
            .contains("start it with an empty data directory"),
        "{error}"
    );
    assert!(
        rejected(&mut fixture, 1, admin(Action::Undrain))
            .contains("was already removed from the cluster")
    );
    let back = Command::SetNodeHealth(v1::LogNodeHealth {
        node_id: 1,
        health: v1::NodeState::Suspect.into(),
        from: v1::NodeState::Alive.into(),
    });
    assert!(fixture.apply(back).is_err());
    copy(&mut fixture, 1, 1);
    assert_eq!(
        fixture
            .state
            .chunks()
            .get(chunk_id(1))
            .map(|chunk| chunk.replicas.len()),
        Some(3),
        "it holds nothing any more"
    );
    fixture.must(register(9, "storage-1", "host-1:4000"));
    let removed = fixture
        .state
        .cluster()
        .events()
        .after(0)
        .filter(|event| event.kind.name() == "node-removed")
        .count();
    assert_eq!(removed, 1);
}

#[test]
fn maintenance_is_bounded_and_ends() {
    let mut fixture = Fixture::new();
    let now = fixture.now_ns;
    for until_ns in [now, now - 1, now + 25 * 60 * MINUTE_NS] {
        let error = fixture
            .administer(1, maintenance_until(until_ns))
            .expect_err("no time for it");
        assert_eq!(error.code(), ErrorCode::InvalidArgument);
    }
    let until_ns = now + 30 * MINUTE_NS;
    fixture
        .administer(1, maintenance_until(until_ns))
        .expect("half an hour");
    assert_eq!(fixture.node(1).state(), NodeState::Maintenance);
    assert!(
        fixture.node(1).is_in_maintenance(until_ns - 1)
            && !fixture.node(1).is_in_maintenance(until_ns)
    );
    let early = fixture
        .administer(1, admin(Action::ExpireMaintenance))
        .expect_err("not over");
    assert_eq!(early.code(), ErrorCode::NodeStateConflict);
    let restored = reopened(&fixture.state);
    assert_eq!(
        restored.cluster().node(NodeId(1)).map(|node| node.admin),
        Some(AdminState::Maintenance { until_ns })
    );
    fixture.set_health(1, NodeLiveness::Suspect);
    fixture.must(fixture.register(1));
    assert_eq!(
        fixture.node(1).state(),
        NodeState::Maintenance,
        "a restart does not end it"
    );
    fixture
        .administer(1, admin(Action::EndMaintenance))
        .expect("any time");
    assert_eq!(fixture.node(1).state(), NodeState::Alive);
    fixture
        .administer(1, maintenance_until(until_ns))
        .expect("again");
    fixture
        .administer(1, admin(Action::Drain))
        .expect("instead");
    assert!(rejected(&mut fixture, 1, maintenance_until(until_ns)).contains("is draining"));
    let events = kinds(&fixture);
    let wanted = ["maintenance-started", "maintenance-ended", "drain-started"];
    assert!(events.ends_with(&wanted), "{events:?}");
}

#[test]
fn node_death_ends_maintenance() {
    let mut fixture = Fixture::new();
    let until_ns = fixture.now_ns + MINUTE_NS;
    fixture
        .administer(1, maintenance_until(until_ns))
        .expect("a minute");
    fixture.set_health(1, NodeLiveness::Dead);
    assert_eq!(
        (fixture.node(1).state(), fixture.node(1).admin),
        (NodeState::Dead, AdminState::InService)
    );
    assert!(rejected(&mut fixture, 1, maintenance_until(until_ns)).contains("is dead"));
}

#[test]
fn rebalance_accumulates_progress_until_ended() {
    let mut fixture = Fixture::new();
    let change = |change| change;
    fixture.must(change(Command::EndRebalance("nothing runs".into())));
    assert_eq!(
        fixture.state.cluster().header().rebalance,
        RebalanceState::default()
    );
    fixture.must(change(Command::StartRebalance(v1::LogEmpty {})));
    let started_ns = fixture.state.cluster().header().rebalance.started_ns;
    let moved = EventKind::RebalanceProgress {
        chunks: 2,
        bytes: 10,
        from_ns: 1,
        to_ns: 2,
    };
    fixture.must(Command::RecordEvents(
        [moved.clone(), moved.clone()].iter().collect(),
    ));
    fixture.must(change(Command::StartRebalance(v1::LogEmpty {})));
    let restored = reopened(&fixture.state).cluster().header().rebalance;
    let wanted = RebalanceState {
        running: true,
        started_ns,
        ended_ns: 0,
        chunks: 4,
        bytes: 20,
    };
    assert_eq!(
        (fixture.state.cluster().header().rebalance, restored),
        (wanted, wanted),
        "a second start changes nothing"
    );
    fixture.must(change(Command::EndRebalance(String::new())));
    fixture.must(Command::RecordEvents([moved].iter().collect()));
    let ended = fixture.state.cluster().header().rebalance;
    assert_eq!(
        (ended.running, ended.chunks, ended.ended_ns > started_ns),
        (false, 4, true)
    );
    let events = kinds(&fixture);
    let wanted = [
        "rebalance-started",
        "rebalance-progress",
        "rebalance-progress",
        "rebalance-done",
        "rebalance-progress",
    ];
    assert!(events.ends_with(&wanted), "{events:?}");
}
