//! Changes of the number of replicas and of the write quorum. In tests, a command recounts four
//! chunks.

use dfs_common::ErrorCode;

use super::{
    fixture::*,
    reclassify::{filled, finish},
};
use crate::Command;

fn set(replication: u32, write_quorum: u32) -> Command {
    Command::SetReplication {
        replication,
        write_quorum,
    }
}

#[test]
fn invalid_replication_is_rejected() {
    let mut fixture = Fixture::new();
    let before = fixture.state.settings();
    for (replication, write_quorum) in [(0, 0), (3, 0), (3, 4), (17, 2)] {
        let rejected = fixture
            .apply(set(replication, write_quorum))
            .expect_err("impossible");
        assert_eq!(rejected.code(), ErrorCode::InvalidArgument, "{rejected}");
    }
    assert_eq!(fixture.state.settings(), before);
}

#[test]
fn earlier_placements_commit_with_earlier_quorum() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.must(set(3, 1));
    let (_, before) = fixture.create(s, ROOT, "before");
    fixture.must(set(3, 3));
    let (_, soon) = fixture.create(s, ROOT, "soon");
    fixture.now_ns += 60_000_000_000;
    let (_, later) = fixture.create(s, ROOT, "later");
    fixture.ok(s, commit(before, &[stored(1, &[1])], true));
    fixture.ok(s, commit(soon, &[stored(2, &[1])], true));
    assert_eq!(
        fixture.code(s, commit(later, &[stored(3, &[1, 2])], true)),
        ErrorCode::InvalidArgument
    );
    fixture.must(set(3, 2));
    fixture.ok(s, commit(later, &[stored(3, &[1, 2])], true));
}

#[test]
fn replication_change_supersedes_unfinished_one() {
    let mut fixture = filled();
    let figures = |fixture: &Fixture| {
        let counters = fixture.state.counters();
        (
            counters.under_replicated,
            counters.full,
            counters.over_replicated,
        )
    };
    fixture.must(set(4, 2));
    assert_eq!(
        (figures(&fixture), fixture.state.is_reclassifying()),
        ((4, 6, 0), true)
    );
    fixture.must(set(3, 2));
    assert_eq!(
        (figures(&fixture), fixture.state.is_reclassifying()),
        ((0, 10, 0), false),
        "only four had to change back"
    );
    fixture.must(set(4, 2));
    fixture.must(set(1, 1));
    assert_eq!(finish(&mut fixture), 2);
    assert_eq!(figures(&fixture), (0, 10, 10));
}
