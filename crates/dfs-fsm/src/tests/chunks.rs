//! Chunk references, replica reports, deletion and the chunk indexes.

use dfs_proto::v1::{self, log_administer::Action};
use dfs_types::{ChunkId, ChunkRef, ErrorCode, InodeId, NodeId, SubvolumeId, node::NodeLiveness};

use super::{checkpoints::reopened, fixture::*};
use crate::{ChunkGroup, Command, CommandReply, RepairLimits};

fn skipped(reply: CommandReply) -> Vec<u8> {
    match reply {
        CommandReply::Chunks { skipped } => skipped.iter().map(|id| id.0[0]).collect(),
        other => panic!("{other:?}"),
    }
}

fn held_on(fixture: &Fixture, n: u8) -> Vec<u32> {
    fixture
        .state
        .chunks()
        .get(chunk_id(n))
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
    assert_eq!(held_on(&fixture, 1), [1, 2]);
    let replicas = vec![(chunk_id(1), NodeId(2)), (chunk_id(1), NodeId(3))];
    assert!(
        skipped(fixture.must(Command::ReplicasAdded(v1::LogReplicas::new(&replicas)))).is_empty()
    );
    assert_eq!(held_on(&fixture, 1), [1, 2, 3]);
}

#[test]
fn unreferenced_chunk_is_pending_delete_until_acknowledged() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "garbage", &[1, 1, 2]);
    let file = fixture.publish(s, ROOT, "f", &[1]).ino;
    fixture.ok(s, unlink(ROOT, "garbage"));
    assert_eq!(fixture.state.counters().garbage_bytes, 100);
    fixture.must(Command::ReleaseInodes(
        [file, ROOT, InodeId(77)].as_slice().into(),
    ));
    assert_eq!(fixture.content(file), [1], "a linked file is not released");
    fixture.release();
    assert_eq!(
        fixture
            .state
            .chunks()
            .get(chunk_id(1))
            .map(|chunk| chunk.refs()),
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
    let added = Command::ReplicasAdded(v1::LogReplicas::new(&[(chunk_id(2), NodeId(1))]));
    assert!(skipped(fixture.must(added)).is_empty());
    assert_eq!(
        fixture.to_delete(1),
        [2],
        "a report does not cancel a pending delete"
    );
    let confirm = Command::ConfirmDeleted(v1::LogNodeChunks::new(
        NodeId(1),
        &[chunk_id(2), chunk_id(1)],
    ));
    assert_eq!(skipped(fixture.must(confirm)), [1]);
    assert!(fixture.to_delete(1).is_empty());
    assert_eq!(fixture.state.counters().pending_deletes, 2);
}

#[test]
fn pending_delete_does_not_count_towards_quorum() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let file = fixture.new_file(s, ROOT, "f");
    fixture.must(Command::DeleteOrphans(v1::LogNodeChunks::new(
        NodeId(1),
        &[chunk_id(1)],
    )));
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
        skipped(fixture.must(Command::DeleteOrphans(v1::LogNodeChunks::new(
            NodeId(4),
            &chunks
        )))),
        [1]
    );
    assert_eq!(fixture.to_delete(4), [2]);
    assert!(
        fixture
            .apply(Command::DeleteOrphans(v1::LogNodeChunks::new(
                NodeId(9),
                &[]
            )))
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
        skipped(fixture.must(Command::ReplicasAdded(v1::LogReplicas::new(&replicas)))),
        [7]
    );
    assert_eq!(held_on(&fixture, 1), [1, 2, 3, 4]);
    let lost = Command::ReplicasLost(v1::LogNodeChunks::new(
        NodeId(2),
        &[chunk_id(1), chunk_id(7)],
    ));
    assert_eq!(skipped(fixture.must(lost)), [7]);
    assert_eq!(held_on(&fixture, 1), [1, 3, 4]);
    assert_eq!(
        fixture
            .state
            .chunks()
            .ids_on(NodeId(4), None)
            .collect::<Vec<_>>(),
        [chunk_id(1)]
    );
    assert_eq!(
        fixture
            .state
            .chunks()
            .ids_on(NodeId(4), Some(chunk_id(1)))
            .count(),
        0
    );
    assert_eq!(
        fixture
            .state
            .chunks()
            .ids_on(NodeId(4), Some(ChunkId::MAX))
            .count(),
        0
    );
}

#[test]
fn node_state_changes_the_redundancy_but_no_record() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1]);
    let version = fixture.state.chunks().summary().chunks_version();
    fixture.set_health(1, NodeLiveness::Dead);
    fixture.set_health(2, NodeLiveness::Suspect);
    fixture
        .administer(3, admin(Action::Drain))
        .expect("may be drained");
    let chunk = fixture
        .state
        .chunks()
        .get(chunk_id(1))
        .expect("is recorded");
    let expected = dfs_types::redundancy::ChunkRedundancy::new(2, 1, 3);
    assert_eq!(fixture.state.chunks().redundancy_of(&chunk), expected);
    assert_eq!(fixture.state.chunks().summary().chunks_version(), version);
}

#[test]
fn chunks_with_the_same_prefix_share_index_entries() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let [a, b, c] = [1, 2, 3].map(|last| {
        let mut id = chunk_id(7);
        id.0[ChunkId::LEN - 1] = last;
        id
    });
    let chunk = |id, nodes| ChunkRef {
        id,
        ..stored(7, nodes)
    };
    let chunks = [chunk(a, &[1, 2]), chunk(b, &[2, 3]), chunk(c, &[1, 2])];
    fixture.publish_chunks(s, ROOT, "f", &chunks);
    let on_first = |fixture: &Fixture, after| -> Vec<ChunkId> {
        fixture.state.chunks().ids_on(NodeId(1), after).collect()
    };
    let with_replicas = |fixture: &Fixture, replicas| -> Vec<ChunkId> {
        let group = ChunkGroup {
            subvolume: SubvolumeId::NONE,
            replicas,
            role: crate::ChunkRole::Large,
        };
        fixture
            .state
            .chunks()
            .records_in(group, None)
            .map(|(id, _)| id)
            .collect()
    };
    assert_eq!(on_first(&fixture, None), [a, c]);
    assert_eq!(on_first(&fixture, Some(a)), [c]);
    fixture.must(Command::ReplicasLost(v1::LogNodeChunks::new(
        NodeId(1),
        &[a],
    )));
    assert_eq!(on_first(&fixture, None), [c]);
    assert_eq!(with_replicas(&fixture, 1), [a]);
    assert_eq!(with_replicas(&fixture, 2), [b, c]);
    fixture.ok(s, unlink(ROOT, "f"));
    fixture.release();
    assert_eq!(fixture.state.chunks().summary().groups().count(), 0);
    assert_eq!(
        fixture
            .state
            .chunks()
            .summary()
            .replicas_on(NodeId(2))
            .chunks,
        0
    );
}

#[test]
fn commit_writes_a_new_chunk_record_once() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let listed_twice = [stored(1, &[1, 2]), stored(1, &[3])];
    fixture.publish_chunks(s, ROOT, "f", &listed_twice);
    assert_eq!(held_on(&fixture, 1), [1, 2, 3]);
    assert_eq!(fixture.state.chunks().summary().chunks_version(), 1);
}

#[test]
fn repair_limits_are_stored_and_validated() {
    let mut fixture = Fixture::new();
    let limits = RepairLimits {
        streams_per_node: 2,
        streams_total: 7,
        bytes_per_s: 10,
    };
    fixture.must(Command::SetRepairLimits(limits.into()));
    for (streams_per_node, streams_total) in [(0, 1), (1, 0), (65, 1), (1, 65_537)] {
        let limits = RepairLimits {
            streams_per_node,
            streams_total,
            bytes_per_s: 0,
        };
        let error = fixture
            .apply(Command::SetRepairLimits(limits.into()))
            .expect_err("rejected");
        assert_eq!(error.code(), ErrorCode::InvalidArgument);
    }
    assert_eq!(fixture.state.cluster().header().repair_limits, limits);
    let restored = reopened(&fixture.state);
    assert_eq!(restored.cluster().header().repair_limits, limits);
}
