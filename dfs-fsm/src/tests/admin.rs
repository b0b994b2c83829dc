//! An administrator's decisions about storage nodes, and their consequences for chunks.

use dfs_common::{
    ErrorCode, NodeId,
    node::{NodeLiveness, NodeState},
};

use super::{fixture::*, nodes::register};
use crate::{
    AdminAction, AdminState, ChunkTotals, Command, EventKind, MetaState, RebalanceChange,
    RebalanceState,
};

const MINUTE_NS: i64 = 60_000_000_000;

/// The reason given by the error.
fn rejected(fixture: &mut Fixture, node: u32, action: AdminAction) -> String {
    let error = fixture.administer(node, action).expect_err("rejected");
    assert_eq!(error.code(), ErrorCode::NotPermitted);
    error.to_string()
}

fn kinds(fixture: &Fixture) -> Vec<&'static str> {
    fixture
        .state
        .events_after(0)
        .map(|event| event.kind.name())
        .collect()
}

/// Adds a replica of chunk `n` on another node.
fn copy(fixture: &mut Fixture, n: u8, node: u32) {
    fixture.must(Command::ReplicasAdded {
        replicas: vec![(chunk_id(n), NodeId(node))],
    });
}

#[test]
fn draining_replicas_are_live_but_need_replacement() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1, 2]);
    fixture
        .administer(1, AdminAction::Drain)
        .expect("may be drained");
    assert_eq!(
        (fixture.node(1).state(), fixture.node(1).admin),
        (NodeState::Draining, AdminState::Draining)
    );
    let counters = fixture.state.counters();
    assert_eq!(
        (counters.full, counters.moving, counters.under_replicated),
        (2, 2, 0),
        "nothing is in danger"
    );
    assert_eq!(
        (counters.missing_replicas, counters.missing_bytes),
        (2, 200),
        "and two replicas are to be made"
    );
    assert_eq!(
        fixture.state.drain_remaining(NodeId(1)),
        ChunkTotals {
            chunks: 2,
            bytes: 200
        }
    );
    assert_eq!(
        fixture
            .administer(1, AdminAction::FinishDrain)
            .expect_err("not yet")
            .code(),
        ErrorCode::NodeStateConflict
    );
    copy(&mut fixture, 1, 4);
    assert_eq!(fixture.state.drain_remaining(NodeId(1)).chunks, 1);
    copy(&mut fixture, 2, 4);
    let counters = fixture.state.counters();
    assert_eq!(
        (
            counters.moving,
            counters.missing_replicas,
            counters.over_replicated
        ),
        (0, 0, 0)
    );
    fixture
        .administer(1, AdminAction::FinishDrain)
        .expect("it is done");
    assert_eq!(fixture.node(1).admin, AdminState::Drained);
    assert!(kinds(&fixture).ends_with(&["drain-started", "drain-done"]));
}

#[test]
fn last_replicas_on_draining_nodes_are_at_risk() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1]);
    fixture
        .administer(1, AdminAction::Drain)
        .expect("may be drained");
    fixture.set_health(2, NodeLiveness::Dead);
    fixture.set_health(3, NodeLiveness::Dead);
    let counters = fixture.state.counters();
    assert_eq!(
        (
            counters.missing,
            counters.endangered,
            counters.missing_replicas
        ),
        (0, 1, 3)
    );
    assert_eq!(
        fixture.state.scan_risks().by_node[&NodeId(1)].lost.chunks,
        1
    );
    assert_eq!(
        fixture.state.under_replicated(None).next(),
        Some((1, chunk_id(1))),
        "before all others"
    );
    fixture.set_health(1, NodeLiveness::Dead);
    assert_eq!(
        (
            fixture.state.counters().missing,
            fixture.state.drain_remaining(NodeId(1)).chunks
        ),
        (1, 0)
    );
    assert_eq!(fixture.node(1).state(), NodeState::Dead);
    assert!(
        fixture.administer(1, AdminAction::FinishDrain).is_err(),
        "what it alone has is not elsewhere"
    );
    assert!(
        rejected(&mut fixture, 1, AdminAction::Remove { force: false })
            .contains("1 chunk with no replica on another responsive node")
    );
    fixture.must(fixture.register(1));
    assert_eq!(
        (fixture.node(1).state(), fixture.state.counters().endangered),
        (NodeState::Draining, 1),
        "still to be emptied"
    );
}

#[test]
fn undrain_restores_replica_counts() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1, 2]);
    fixture
        .administer(1, AdminAction::Drain)
        .expect("may be drained");
    fixture
        .administer(1, AdminAction::Drain)
        .expect("once more changes nothing");
    copy(&mut fixture, 1, 4);
    fixture
        .administer(1, AdminAction::Undrain)
        .expect("may come back");
    let counters = fixture.state.counters();
    assert_eq!(
        (
            counters.moving,
            counters.missing_replicas,
            counters.over_replicated
        ),
        (0, 0, 1)
    );
    assert_eq!(fixture.state.excess_bytes(9), 100);
    copy(&mut fixture, 2, 4);
    assert_eq!(
        (fixture.state.excess_bytes(9), fixture.state.excess_bytes(1)),
        (200, 200),
        "one tells about the other"
    );
    let undrained = fixture
        .state
        .events_after(0)
        .last()
        .map(|event| event.kind.clone());
    assert_eq!(
        undrained,
        Some(EventKind::DrainCancelled {
            node: NodeId(1),
            chunks: 1
        })
    );
    fixture.set_health(2, NodeLiveness::Dead);
    assert!(
        rejected(&mut fixture, 2, AdminAction::Drain).contains("is dead and cannot be drained")
    );
}

#[test]
fn drained_node_can_be_removed_and_cannot_rejoin() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1]);
    fixture.publish(s, ROOT, "g", &[2]);
    fixture.ok(s, unlink(ROOT, "g"));
    fixture.release();
    assert_eq!(fixture.to_delete(1), [2]);
    assert!(
        rejected(&mut fixture, 1, AdminAction::Remove { force: false })
            .contains("is in service: drain it first")
    );
    fixture
        .administer(1, AdminAction::Drain)
        .expect("may be drained");
    assert!(
        rejected(&mut fixture, 1, AdminAction::Remove { force: false })
            .contains("1 chunk is left to move")
    );
    copy(&mut fixture, 1, 4);
    fixture
        .administer(1, AdminAction::Remove { force: false })
        .expect("it is empty in effect");
    assert!(fixture.to_delete(1).is_empty());
    assert_eq!(
        fixture
            .state
            .chunk(chunk_id(1))
            .map(|chunk| (chunk.replicas.len(), chunk.live())),
        Some((3, 3))
    );
    let error = fixture.apply(fixture.register(1)).expect_err("for good");
    assert_eq!(error.code(), ErrorCode::NotPermitted);
    assert!(
        error
            .to_string()
            .contains("start it with an empty data directory"),
        "{error}"
    );
    assert!(
        rejected(&mut fixture, 1, AdminAction::Undrain)
            .contains("was already removed from the cluster")
    );
    let back = Command::SetNodeHealth {
        node: NodeId(1),
        health: NodeLiveness::Suspect,
        from: NodeLiveness::Alive,
    };
    assert!(fixture.apply(back).is_err());
    copy(&mut fixture, 1, 1);
    assert_eq!(
        fixture
            .state
            .chunk(chunk_id(1))
            .map(|chunk| chunk.replicas.len()),
        Some(3),
        "it holds nothing any more"
    );
    fixture.must(register(9, "storage-1", "host-1:4000"));
    let removed = fixture
        .state
        .events_after(0)
        .filter(|event| event.kind.name() == "node-removed")
        .count();
    assert_eq!(removed, 1);
}

#[test]
fn lossy_removal_requires_force_and_records_event() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish_chunks(
        s,
        ROOT,
        "f",
        &[
            stored(1, &[1, 2]),
            stored(2, &[1, 2]),
            stored(3, &[1, 2, 3]),
        ],
    );
    fixture.set_health(2, NodeLiveness::Dead);
    fixture.must(Command::ReplicasLost {
        node: NodeId(2),
        chunks: vec![chunk_id(1)],
    });
    assert!(
        rejected(&mut fixture, 1, AdminAction::Remove { force: false })
            .contains("2 chunks with no replica on another responsive node")
    );
    let mut last_event = Vec::new();
    let impact = fixture
        .state
        .impact(NodeId(1), || true, &mut |chunk, lost| {
            last_event.push((chunk.0[0], lost))
        });
    assert_eq!(
        (
            impact.stored.chunks,
            impact.lost.chunks,
            impact.endangered.chunks
        ),
        (3, 2, 1)
    );
    assert_eq!(last_event, [(1, true), (2, true), (3, false)]);
    fixture
        .administer(1, AdminAction::Remove { force: true })
        .expect("accepted");
    let counters = fixture.state.counters();
    assert_eq!((counters.missing, counters.endangered), (2, 1));
    let removed = fixture
        .state
        .events_after(0)
        .last()
        .map(|event| event.kind.clone());
    assert_eq!(
        removed,
        Some(EventKind::NodeRemoved {
            node: NodeId(1),
            endangered: 1,
            lost: 2
        })
    );
    assert_eq!(
        fixture
            .state
            .chunk(chunk_id(1))
            .map(|chunk| chunk.replicas.len()),
        Some(0)
    );
}

#[test]
fn impact_ignores_replicas_on_unresponsive_nodes() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1]);
    let lost_and_endangered = |fixture: &Fixture| {
        let risks = fixture.state.scan_risks().by_node;
        [1, 2, 3].map(|n| {
            let risk = risks.get(&NodeId(n)).copied().unwrap_or_default();
            (risk.lost.chunks, risk.endangered.chunks)
        })
    };
    assert_eq!(lost_and_endangered(&fixture), [(0, 0), (0, 0), (0, 0)]);
    fixture.set_health(3, NodeLiveness::Suspect);
    assert_eq!(lost_and_endangered(&fixture), [(0, 1), (0, 1), (0, 0)]);
    fixture.set_health(2, NodeLiveness::Suspect);
    assert_eq!(lost_and_endangered(&fixture), [(1, 0), (0, 1), (0, 1)]);
    // The node is drained, and then all nodes with the same chunks fall unresponsive.
    fixture
        .administer(1, AdminAction::Drain)
        .expect("may be drained");
    copy(&mut fixture, 1, 4);
    fixture
        .administer(1, AdminAction::FinishDrain)
        .expect("it is elsewhere");
    fixture.set_health(4, NodeLiveness::Suspect);
    let obstacle = |fixture: &Fixture| {
        let impact = fixture.state.impact(NodeId(1), || true, &mut |_, _| {});
        fixture
            .state
            .removal_blocker(fixture.node(1), &impact)
            .unwrap_or_default()
    };
    assert!(obstacle(&fixture).contains("no replica on another responsive node"));
    fixture.must(fixture.register(4));
    assert!(obstacle(&fixture).contains("only one replica on a responsive node"));
    fixture.must(fixture.register(3));
    assert_eq!(obstacle(&fixture), "");
}

#[test]
fn dead_node_can_be_removed_after_repair() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1]);
    fixture.set_health(1, NodeLiveness::Dead);
    assert_eq!(fixture.state.counters().under_replicated, 1);
    let impact = fixture.state.impact(NodeId(1), || true, &mut |_, _| {});
    assert_eq!(
        (
            impact.to_copy.chunks,
            fixture.state.removal_impact(fixture.node(1)).to_copy.chunks
        ),
        (1, 1)
    );
    let reason = rejected(&mut fixture, 1, AdminAction::Remove { force: false });
    assert!(
        reason.contains("holds replicas of 1 under-replicated chunk"),
        "{reason}"
    );
    copy(&mut fixture, 1, 4);
    fixture
        .administer(1, AdminAction::Remove { force: false })
        .expect("three others live");
    assert_eq!(fixture.state.counters().under_replicated, 0);
}

#[test]
fn dead_node_can_be_force_removed() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1]);
    fixture.set_health(1, NodeLiveness::Dead);
    fixture
        .administer(1, AdminAction::Remove { force: true })
        .expect("accepted");
    assert_eq!(fixture.state.counters().under_replicated, 1);
}

#[test]
fn garbage_blocks_node_removal_until_released() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1]);
    fixture.ok(s, unlink(ROOT, "f"));
    fixture
        .administer(1, AdminAction::Drain)
        .expect("may be drained");
    assert_eq!(
        fixture.state.drain_remaining(NodeId(1)).chunks,
        1,
        "a program may have it open"
    );
    assert_eq!(
        fixture
            .administer(1, AdminAction::FinishDrain)
            .expect_err("not yet")
            .code(),
        ErrorCode::NodeStateConflict
    );
    assert!(
        rejected(&mut fixture, 1, AdminAction::Remove { force: false })
            .contains("1 chunk is left to move")
    );
    fixture.release();
    assert_eq!(fixture.state.drain_remaining(NodeId(1)).chunks, 0);
    fixture
        .administer(1, AdminAction::FinishDrain)
        .expect("nobody reads it any more");
}

#[test]
fn maintenance_is_bounded_and_ends() {
    let mut fixture = Fixture::new();
    let now = fixture.now_ns;
    for until_ns in [now, now - 1, now + 25 * 60 * MINUTE_NS] {
        let error = fixture
            .administer(1, AdminAction::StartMaintenance { until_ns })
            .expect_err("no time for it");
        assert_eq!(error.code(), ErrorCode::InvalidArgument);
    }
    let until_ns = now + 30 * MINUTE_NS;
    fixture
        .administer(1, AdminAction::StartMaintenance { until_ns })
        .expect("half an hour");
    assert_eq!(fixture.node(1).state(), NodeState::Maintenance);
    assert!(
        fixture.node(1).is_in_maintenance(until_ns - 1)
            && !fixture.node(1).is_in_maintenance(until_ns)
    );
    let early = fixture
        .administer(1, AdminAction::EndMaintenance { expired: true })
        .expect_err("not over");
    assert_eq!(early.code(), ErrorCode::NodeStateConflict);
    let restored =
        MetaState::read_snapshot(&mut &bytes_of(&fixture.state)[..]).expect("just written");
    assert_eq!(
        restored.node(NodeId(1)).map(|node| node.admin),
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
        .administer(1, AdminAction::EndMaintenance { expired: false })
        .expect("any time");
    assert_eq!(fixture.node(1).state(), NodeState::Alive);
    fixture
        .administer(1, AdminAction::StartMaintenance { until_ns })
        .expect("again");
    fixture.administer(1, AdminAction::Drain).expect("instead");
    assert!(
        rejected(&mut fixture, 1, AdminAction::StartMaintenance { until_ns })
            .contains("is draining")
    );
    let events = kinds(&fixture);
    let wanted = ["maintenance-started", "maintenance-ended", "drain-started"];
    assert!(events.ends_with(&wanted), "{events:?}");
}

#[test]
fn node_death_ends_maintenance() {
    let mut fixture = Fixture::new();
    let until_ns = fixture.now_ns + MINUTE_NS;
    fixture
        .administer(1, AdminAction::StartMaintenance { until_ns })
        .expect("a minute");
    fixture.set_health(1, NodeLiveness::Dead);
    assert_eq!(
        (fixture.node(1).state(), fixture.node(1).admin),
        (NodeState::Dead, AdminState::InService)
    );
    assert!(
        rejected(&mut fixture, 1, AdminAction::StartMaintenance { until_ns }).contains("is dead")
    );
}

#[test]
fn rebalance_accumulates_progress_until_ended() {
    let mut fixture = Fixture::new();
    let change = |change| Command::Rebalance { change };
    fixture.must(change(RebalanceChange::End {
        reason: "nothing runs".into(),
    }));
    assert_eq!(fixture.state.rebalance(), RebalanceState::default());
    fixture.must(change(RebalanceChange::Start));
    let started_ns = fixture.state.rebalance().started_ns;
    let moved = EventKind::RebalanceProgress {
        chunks: 2,
        bytes: 10,
        from_ns: 1,
        to_ns: 2,
    };
    fixture.must(Command::RecordEvents {
        events: vec![moved.clone(), moved.clone()],
    });
    fixture.must(change(RebalanceChange::Start));
    let restored = MetaState::read_snapshot(&mut &bytes_of(&fixture.state)[..])
        .expect("just written")
        .rebalance();
    let wanted = RebalanceState {
        running: true,
        started_ns,
        ended_ns: 0,
        chunks: 4,
        bytes: 20,
    };
    assert_eq!(
        (fixture.state.rebalance(), restored),
        (wanted, wanted),
        "a second start changes nothing"
    );
    fixture.must(change(RebalanceChange::End {
        reason: String::new(),
    }));
    fixture.must(Command::RecordEvents {
        events: vec![moved],
    });
    let ended = fixture.state.rebalance();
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
