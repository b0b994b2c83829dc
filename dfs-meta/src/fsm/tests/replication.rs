//! Changes of the number of copies and of the write quorum. In tests, a command recounts four chunks.

use dfs_common::ErrorCode;

use super::{
    super::Command,
    lab::*,
    recounts::{filled, finish},
};

fn set(replication: u32, write_quorum: u32) -> Command {
    Command::SetReplication {
        replication,
        write_quorum,
    }
}

#[test]
fn impossible_numbers_are_refused() {
    let mut lab = Lab::new();
    let before = lab.state.settings();
    for (replication, write_quorum) in [(0, 0), (3, 0), (3, 4), (17, 2)] {
        let refused = lab
            .apply(set(replication, write_quorum))
            .expect_err("impossible");
        assert_eq!(refused.code, ErrorCode::InvalidArgument, "{refused}");
    }
    assert_eq!(lab.state.settings(), before);
}

#[test]
fn what_was_placed_before_a_change_is_published_by_the_earlier_quorum() {
    let mut lab = Lab::new();
    let s = lab.session(1);
    lab.must(set(3, 1));
    let (_, before) = lab.create(s, ROOT, "before");
    lab.must(set(3, 3));
    let (_, soon) = lab.create(s, ROOT, "soon");
    lab.now_ns += 60_000_000_000;
    let (_, later) = lab.create(s, ROOT, "later");
    lab.ok(s, commit(before, &[stored(1, &[1])], true));
    lab.ok(s, commit(soon, &[stored(2, &[1])], true));
    assert_eq!(
        lab.code(s, commit(later, &[stored(3, &[1, 2])], true)),
        ErrorCode::InvalidArgument
    );
    lab.must(set(3, 2));
    lab.ok(s, commit(later, &[stored(3, &[1, 2])], true));
}

#[test]
fn a_change_takes_over_what_an_earlier_one_has_left() {
    let mut lab = filled();
    let figures = |lab: &Lab| {
        let counters = lab.state.counters();
        (
            counters.under_replicated,
            counters.full,
            counters.over_replicated,
        )
    };
    lab.must(set(4, 2));
    assert_eq!(
        (figures(&lab), lab.state.is_recounting()),
        ((4, 6, 0), true)
    );
    lab.must(set(3, 2));
    assert_eq!(
        (figures(&lab), lab.state.is_recounting()),
        ((0, 10, 0), false),
        "only four had to change back"
    );
    lab.must(set(4, 2));
    lab.must(set(1, 1));
    assert_eq!(finish(&mut lab), 2);
    assert_eq!(figures(&lab), (0, 10, 10));
}
