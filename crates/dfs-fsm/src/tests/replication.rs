//! Changes of the number of replicas and of the write quorum.

use dfs_proto::v1;
use dfs_types::ErrorCode;

use super::fixture::*;
use crate::Command;

fn set(replication: u32, write_quorum: u32) -> Command {
    Command::SetReplication(v1::ClusterSettings {
        chunk_size: 0,
        replication,
        write_quorum,
    })
}

#[test]
fn invalid_replication_is_rejected() {
    let mut fixture = Fixture::new();
    let before = fixture.state.cluster().settings();
    for (replication, write_quorum) in [(0, 0), (3, 0), (3, 4), (17, 2)] {
        let rejected = fixture
            .apply(set(replication, write_quorum))
            .expect_err("impossible");
        assert_eq!(rejected.code(), ErrorCode::InvalidArgument, "{rejected}");
    }
    assert_eq!(fixture.state.cluster().settings(), before);
}

#[test]
fn session_commits_with_lowest_quorum_since_it_was_opened() {
    let mut fixture = Fixture::new();
    fixture.must(set(3, 1));
    let first = fixture.session(1);
    fixture.must(set(3, 2));
    let second = fixture.session(2);
    fixture.must(set(3, 3));
    let third = fixture.session(3);
    for (session, chunk, nodes) in [
        (first, 1, &[1][..]),
        (second, 2, &[1, 2]),
        (third, 3, &[1, 2, 3]),
    ] {
        let file = fixture.new_file(session, ROOT, &chunk.to_string());
        let too_few = appending(file.clone(), &[stored(chunk, &nodes[1..])]);
        assert_eq!(
            fixture.code(session, commit(too_few)),
            ErrorCode::InvalidArgument
        );
        fixture.ok(session, commit(appending(file, &[stored(chunk, nodes)])));
    }
    fixture.must(set(3, 1));
    fixture.publish_chunks(second, ROOT, "lowered", &[stored(4, &[1])]);
}

#[test]
fn new_replication_factor_applies_without_changing_a_chunk() {
    let mut fixture = Fixture::new();
    let session = fixture.session(1);
    fixture.publish(session, ROOT, "f", &[1]);
    let version = fixture.state.chunks().summary().chunks_version();
    let chunk = fixture
        .state
        .chunks()
        .get(chunk_id(1))
        .expect("is recorded");
    fixture.must(set(4, 2));
    assert!(
        fixture
            .state
            .chunks()
            .redundancy_of(&chunk)
            .is_under_replicated()
    );
    fixture.must(set(1, 1));
    assert!(
        fixture
            .state
            .chunks()
            .redundancy_of(&chunk)
            .is_over_replicated()
    );
    assert_eq!(fixture.state.chunks().summary().chunks_version(), version);
}
