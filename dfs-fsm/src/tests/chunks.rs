//! References, replica acks, garbage, deletion, danger.

use dfs_common::{ChunkId, ErrorCode, FileId, NodeId, node::NodeLiveness};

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
fn late_ack_adds_replica() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let (_, id) = fixture.create(s, ROOT, "f");
    fixture.ok(s, commit(id, &[stored(1, &[1, 2])], true));
    assert_eq!(fixture.state.counters().under_replicated, 1);
    assert!(
        skipped(fixture.must(Command::CommitChunks {
            acks: vec![ack(1, &[2, 3], id)]
        }))
        .is_empty()
    );
    assert_eq!(held_on(&fixture, 1), [1, 2, 3]);
    assert_eq!(fixture.state.counters().full, 1);
}

#[test]
fn early_ack_stages_chunk_until_commit() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let (_, id) = fixture.create(s, ROOT, "f");
    let acks = vec![
        ack(1, &[1, 2], id),
        ack(2, &[1], id),
        ack(3, &[1], file_id(99)),
    ];
    assert_eq!(skipped(fixture.must(Command::CommitChunks { acks })), [3]);
    assert_eq!(fixture.state.counters().chunks, 0);
    // The second chunk has only one replica, which is not enough for a commit.
    assert!(
        fixture
            .run(s, commit(id, &[stored(1, &[]), stored(2, &[])], false))
            .is_err()
    );
    fixture.ok(s, commit(id, &[stored(1, &[])], false));
    assert_eq!(
        fixture.state.chunk(chunk_id(2)).map(|chunk| chunk.refs()),
        Some(1)
    );
    fixture.ok(s, commit(id, &[stored(1, &[])], true));
    assert!(fixture.state.chunk(chunk_id(2)).is_none());
    assert_eq!(fixture.to_delete(1), [2]);
}

#[test]
fn resumed_upload_stages_existing_chunks() {
    let mut fixture = Fixture::new();
    let first = fixture.session(1);
    let second = fixture.session(2);
    let (_, killed) = fixture.create(first, ROOT, "killed");
    let (_, resumed) = fixture.create(second, ROOT, "resumed");
    fixture.must(Command::CommitChunks {
        acks: vec![ack(1, &[1, 2], killed)],
    });
    for _ in 0..2 {
        fixture.must(Command::CommitChunks {
            acks: vec![ack(1, &[1, 2], resumed)],
        });
    }
    fixture.must(Command::ExpireSessions {
        sessions: vec![first],
    });
    assert_eq!(
        fixture.state.chunk(chunk_id(1)).map(|chunk| chunk.refs()),
        Some(1)
    );
    fixture.ok(second, commit(resumed, &[stored(1, &[])], true));
    assert_eq!(
        fixture.state.chunk(chunk_id(1)).map(|chunk| chunk.refs()),
        Some(1)
    );
    // Write leases do not hold committed chunks.
    let (_, other) = fixture.create(second, ROOT, "other");
    fixture.must(Command::CommitChunks {
        acks: vec![ack(1, &[1, 2], other)],
    });
    assert_eq!(
        fixture.state.chunk(chunk_id(1)).map(|chunk| chunk.refs()),
        Some(1)
    );
}

#[test]
fn conflicting_ack_is_skipped() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1]);
    let mut other = ack(1, &[4], file_id(1));
    other.sha256 = [0; 32];
    assert_eq!(
        skipped(fixture.must(Command::CommitChunks { acks: vec![other] })),
        [1]
    );
    assert_eq!(held_on(&fixture, 1), [1, 2, 3]);
}

#[test]
fn unreferenced_chunk_is_pending_delete_until_acknowledged() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let file = fixture.publish(s, ROOT, "f", &[1, 1, 2]).ino;
    let id = fixture.open_write(s, file);
    fixture.ok(s, commit(id, &[stored(1, &[])], true));
    assert_eq!(fixture.state.counters().garbage_bytes, 100);
    fixture.must(Command::ReleaseVersions {
        file_ids: vec![id, file_id(77)],
    });
    assert_eq!(
        fixture.content(file),
        [1],
        "a current version is not released"
    );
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
        "a doomed chunk that is reported again stays doomed"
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
    let (_, id) = fixture.create(s, ROOT, "f");
    let unknown = vec![(chunk_id(1), file_id(55)), (chunk_id(2), id)];
    assert_eq!(
        skipped(fixture.must(Command::DeleteOrphans {
            node: NodeId(1),
            chunks: unknown
        })),
        [2]
    );
    assert!(
        fixture
            .run(s, commit(id, &[stored(1, &[1, 2])], true))
            .is_err()
    );
    fixture.ok(s, commit(id, &[stored(1, &[1, 2, 3])], true));
    assert_eq!(held_on(&fixture, 1), [2, 3]);
}

#[test]
fn referenced_chunks_are_not_deleted_as_orphans() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1]);
    let chunks = vec![
        (chunk_id(1), FileId([3; 16])),
        (chunk_id(2), FileId([3; 16])),
    ];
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
    let (_, id) = fixture.create(s, ROOT, "f");
    let chunks = [
        stored(1, &[1, 2, 3]),
        stored(2, &[1, 2]),
        stored(3, &[1, 4]),
        stored(4, &[2, 4]),
    ];
    fixture.ok(s, commit(id, &chunks, true));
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
    let figures = fixture.state.counters();
    assert_eq!(
        (
            figures.missing,
            figures.under_replicated,
            figures.endangered,
            figures.full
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
        "a suspect node's copies count"
    );
}

#[test]
fn garbage_is_repaired_until_it_is_released() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let (_, id) = fixture.create(s, ROOT, "f");
    fixture.ok(s, commit(id, &[stored(1, &[1, 2])], true));
    assert_eq!(fixture.state.under_replicated(None).count(), 1);
    fixture.ok(s, unlink(ROOT, "f"));
    assert_eq!(
        fixture.state.under_replicated(None).count(),
        1,
        "a program may have it open"
    );
    let figures = fixture.state.counters();
    assert_eq!(
        (
            figures.chunks,
            figures.under_replicated,
            figures.missing_replicas
        ),
        (0, 0, 0),
        "no file is in danger"
    );
    assert_eq!(figures.garbage_chunks, 1);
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
        "copies of dead nodes do not count"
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
            .expect_err("refused");
        assert_eq!(error.code(), ErrorCode::InvalidArgument);
    }
    assert_eq!(fixture.state.repair_limits(), limits);
    let restored =
        crate::MetaState::read_snapshot(&mut &bytes_of(&fixture.state)[..]).expect("just written");
    assert_eq!(restored.repair_limits(), limits);
}
