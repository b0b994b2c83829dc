//! Chunk references, replica reports, deletion and under-replication.

use dfs_common::{ChunkId, ErrorCode, InodeId, NodeId, node::NodeLiveness};

use super::fixture::*;
use crate::{Command, CommandReply, RepairLimits};

fn skipped(reply: CommandReply) -> Vec<u8> {
    match reply {
        CommandReply::Chunks { skipped } => skipped.iter().map(|id| id.0[0]).collect(),
        other => panic!("{other:?}"),
    }
}

fn held_on(fixture: &Fixture, n: u8) -> Vec<u32> {
    fixture
        .state
        .chunk(chunk_id(n))
        .expect("known")
        .replicas
        .iter()
        .map(|node| node.0)
        .collect()
}

#[test]
fn replica_reported_after_commit_is_added() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish_chunks(s, ROOT, "f", &[stored(1, &[1, 2])]);
    assert_eq!(fixture.state.counters().under_replicated, 1);
    let replicas = vec![(chunk_id(1), NodeId(2)), (chunk_id(1), NodeId(3))];
    assert!(skipped(fixture.must(Command::ReplicasAdded { replicas })).is_empty());
    assert_eq!(held_on(&fixture, 1), [1, 2, 3]);
    assert_eq!(fixture.state.counters().full, 1);
}

#[test]
fn unreferenced_chunk_is_pending_delete_until_acknowledged() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "garbage", &[1, 1, 2]);
    let file = fixture.publish(s, ROOT, "f", &[1]).ino;
    fixture.ok(s, unlink(ROOT, "garbage"));
    assert_eq!(fixture.state.counters().garbage_bytes, 100);
    fixture.must(Command::ReleaseInodes {
        inodes: vec![file, ROOT, InodeId(77)],
    });
    assert_eq!(fixture.content(file), [1], "a linked file is not released");
    fixture.release();
    assert_eq!(
        fixture.state.chunk(chunk_id(1)).map(|chunk| chunk.refs()),
        Some(1)
    );
    assert_eq!(
        (
            fixture.to_delete(1),
            fixture.to_delete(2),
            fixture.to_delete(3),
            fixture.to_delete(4)
        ),
        (vec![2], vec![2], vec![2], vec![])
    );
    let added = Command::ReplicasAdded {
        replicas: vec![(chunk_id(2), NodeId(1))],
    };
    assert!(skipped(fixture.must(added)).is_empty());
    assert_eq!(
        fixture.to_delete(1),
        [2],
        "a report does not cancel a pending delete"
    );
    let confirm = Command::ConfirmDeleted {
        node: NodeId(1),
        chunks: vec![chunk_id(2), chunk_id(1)],
    };
    assert_eq!(skipped(fixture.must(confirm)), [1]);
    assert!(fixture.to_delete(1).is_empty());
    assert_eq!(fixture.state.counters().pending_deletes, 2);
}

#[test]
fn pending_delete_does_not_count_towards_quorum() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let file = fixture.new_file(s, ROOT, "f");
    fixture.must(Command::DeleteOrphans {
        node: NodeId(1),
        chunks: vec![chunk_id(1)],
    });
    let too_few = appending(file.clone(), &[stored(1, &[1, 2])]);
    assert_eq!(fixture.code(s, commit(too_few)), ErrorCode::InvalidArgument);
    fixture.ok(s, commit(appending(file, &[stored(1, &[1, 2, 3])])));
    assert_eq!(held_on(&fixture, 1), [2, 3]);
}

#[test]
fn referenced_chunks_are_not_deleted_as_orphans() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1]);
    let chunks = vec![chunk_id(1), chunk_id(2)];
    assert_eq!(
        skipped(fixture.must(Command::DeleteOrphans {
            node: NodeId(4),
            chunks
        })),
        [1]
    );
    assert_eq!(fixture.to_delete(4), [2]);
    assert!(
        fixture
            .apply(Command::DeleteOrphans {
                node: NodeId(9),
                chunks: vec![]
            })
            .is_err()
    );
}

#[test]
fn orphan_replicas_are_returned() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1]);
    let replicas = vec![
        (chunk_id(1), NodeId(4)),
        (chunk_id(7), NodeId(4)),
        (chunk_id(1), NodeId(99)),
    ];
    assert_eq!(
        skipped(fixture.must(Command::ReplicasAdded { replicas })),
        [7]
    );
    assert_eq!(held_on(&fixture, 1), [1, 2, 3, 4]);
    let lost = Command::ReplicasLost {
        node: NodeId(2),
        chunks: vec![chunk_id(1), chunk_id(7)],
    };
    assert_eq!(skipped(fixture.must(lost)), [7]);
    assert_eq!(held_on(&fixture, 1), [1, 3, 4]);
    assert_eq!(
        fixture.state.chunks_on(NodeId(4), None).collect::<Vec<_>>(),
        [chunk_id(1)]
    );
    assert_eq!(
        fixture
            .state
            .chunks_on(NodeId(4), Some(chunk_id(1)))
            .count(),
        0
    );
    assert_eq!(
        fixture
            .state
            .chunks_on(NodeId(4), Some(ChunkId([0xff; 32])))
            .count(),
        0
    );
}

#[test]
fn the_most_endangered_chunk_comes_first() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let chunks = [
        stored(1, &[1, 2, 3]),
        stored(2, &[1, 2]),
        stored(3, &[1, 4]),
        stored(4, &[2, 4]),
    ];
    fixture.publish_chunks(s, ROOT, "f", &chunks);
    let order = |fixture: &Fixture| {
        fixture
            .state
            .under_replicated(None)
            .map(|(n, id)| (n, id.0[0]))
            .collect::<Vec<_>>()
    };
    assert_eq!(order(&fixture), [(2, 2), (2, 3), (2, 4)]);
    fixture.set_health(1, NodeLiveness::Dead);
    assert_eq!(order(&fixture), [(1, 2), (1, 3), (2, 1), (2, 4)]);
    fixture.set_health(4, NodeLiveness::Dead);
    assert_eq!(order(&fixture), [(0, 3), (1, 2), (1, 4), (2, 1)]);
    let counters = fixture.state.counters();
    assert_eq!(
        (
            counters.missing,
            counters.under_replicated,
            counters.endangered,
            counters.full
        ),
        (1, 3, 2, 0)
    );
    let repairable = fixture
        .state
        .under_replicated(Some((0, ChunkId([0xff; 32]))))
        .count();
    assert_eq!(repairable, 3);
    fixture.set_health(1, NodeLiveness::Alive);
    fixture.set_health(4, NodeLiveness::Suspect);
    assert_eq!(
        order(&fixture),
        [(2, 2), (2, 3), (2, 4)],
        "a suspect node's replicas count"
    );
}

#[test]
fn garbage_is_repaired_until_it_is_released() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish_chunks(s, ROOT, "f", &[stored(1, &[1, 2])]);
    assert_eq!(fixture.state.under_replicated(None).count(), 1);
    fixture.ok(s, unlink(ROOT, "f"));
    assert_eq!(
        fixture.state.under_replicated(None).count(),
        1,
        "a program may have it open"
    );
    let counters = fixture.state.counters();
    assert_eq!(
        (
            counters.chunks,
            counters.under_replicated,
            counters.missing_replicas
        ),
        (0, 0, 0),
        "no file is in danger"
    );
    assert_eq!(counters.garbage_chunks, 1);
    fixture.release();
    assert_eq!(fixture.state.under_replicated(None).count(), 0);
}

#[test]
fn over_replicated_chunks_are_indexed_until_released() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1, 2]);
    let over_replicated = |fixture: &Fixture| {
        fixture
            .state
            .over_replicated(None)
            .map(|id| id.0[0])
            .collect::<Vec<_>>()
    };
    assert!(over_replicated(&fixture).is_empty());
    fixture.must(Command::ReplicasAdded {
        replicas: vec![(chunk_id(1), NodeId(4)), (chunk_id(2), NodeId(4))],
    });
    assert_eq!(
        (
            over_replicated(&fixture),
            fixture.state.counters().over_replicated
        ),
        (vec![1, 2], 2)
    );
    assert_eq!(fixture.state.over_replicated(Some(chunk_id(1))).count(), 1);
    fixture.must(Command::ReplicasLost {
        node: NodeId(2),
        chunks: vec![chunk_id(1)],
    });
    assert_eq!(over_replicated(&fixture), [2]);
    fixture.set_health(3, NodeLiveness::Dead);
    assert_eq!(
        over_replicated(&fixture),
        Vec::<u8>::new(),
        "replicas of dead nodes do not count"
    );
    fixture.set_health(3, NodeLiveness::Alive);
    fixture.ok(s, unlink(ROOT, "f"));
    assert_eq!(over_replicated(&fixture), [2]);
    fixture.release();
    assert_eq!(
        (
            over_replicated(&fixture),
            fixture.state.counters().over_replicated
        ),
        (vec![], 0)
    );
}

#[test]
fn missing_replicas_and_bytes_are_counted() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1, 2]);
    fixture.set_health(1, NodeLiveness::Dead);
    let lacking = |fixture: &Fixture| {
        (
            fixture.state.counters().missing_replicas,
            fixture.state.counters().missing_bytes,
        )
    };
    assert_eq!(lacking(&fixture), (2, 200));
    fixture.set_health(2, NodeLiveness::Dead);
    assert_eq!(lacking(&fixture), (4, 400));
    fixture.set_health(3, NodeLiveness::Dead);
    assert_eq!(
        lacking(&fixture),
        (0, 0),
        "without a live copy none can be made"
    );
}

#[test]
fn repair_limits_are_stored_and_validated() {
    let mut fixture = Fixture::new();
    let limits = RepairLimits {
        streams_per_node: 2,
        streams_total: 7,
        bytes_per_s: 10,
    };
    fixture.must(Command::SetRepairLimits { limits });
    for (streams_per_node, streams_total) in [(0, 1), (1, 0), (65, 1), (1, 65_537)] {
        let limits = RepairLimits {
            streams_per_node,
            streams_total,
            bytes_per_s: 0,
        };
        let error = fixture
            .apply(Command::SetRepairLimits { limits })
            .expect_err("rejected");
        assert_eq!(error.code(), ErrorCode::InvalidArgument);
    }
    assert_eq!(fixture.state.repair_limits(), limits);
    let restored =
        crate::MetaState::read_snapshot(&mut &bytes_of(&fixture.state)[..]).expect("just written");
    assert_eq!(restored.repair_limits(), limits);
}
