//! A snapshot restores what was written; damaged ones are refused.

use proptest::prelude::*;

use super::{
    super::{Command, RULES, SnapshotError, State, check::check},
    lab::*,
};

/// Slots of a page in [`rich`].
const PAGE: usize = 2;

/// A state that contains records of every kind.
fn rich() -> Lab {
    let mut lab = Lab::new();
    lab.state.page_slots = PAGE;
    let a = lab.session(1);
    let b = lab.session(2);
    let d = lab.mkdir(a, ROOT, "d");
    let file = lab.publish(a, d, "f", &[1, 2, 1]).ino;
    lab.publish(a, ROOT, "gone", &[3]);
    lab.ok(a, unlink(ROOT, "gone"));
    lab.release();
    let id = lab.open_write(b, file);
    lab.ok(b, commit(id, &[stored(1, &[])], false));
    let (made, pending) = lab.create(b, d, "reserved");
    lab.ok(b, link(made.ino, ROOT, "reserved too"));
    lab.publish(b, ROOT, "replaced", &[]);
    lab.create(b, ROOT, "new");
    lab.ok(b, rename((ROOT, "new"), (ROOT, "replaced")));
    lab.must(Command::CommitChunks {
        receipts: vec![receipt(6, &[1, 4], pending)],
    });
    lab.ok(
        a,
        super::super::Op::SetXattr {
            ino: file,
            name: b"user.a".to_vec(),
            value: vec![1],
            create: false,
            replace: false,
        },
    );
    lab.code(a, mkdir(ROOT, "d"));
    let paged = lab.publish(a, ROOT, "paged", &[11, 12, 13, 14, 15]).ino;
    let id = lab.open_write(a, paged);
    for changed in [16, 17] {
        lab.ok(
            a,
            commit(
                id,
                &[11, 12, changed, 14, 15].map(|n| stored(n, &[1, 2])),
                false,
            ),
        );
    }
    lab
}

#[test]
fn a_restored_state_is_the_same_and_goes_on_the_same() {
    let mut lab = rich();
    let bytes = bytes_of(&lab.state);
    let mut restored = read(&bytes, PAGE).expect("just written");
    assert!(restored == lab.state);
    assert_eq!(check(&restored), Ok(()));
    assert_eq!(bytes_of(&restored), bytes);
    assert_eq!(restored.counters(), lab.state.counters());
    let batch = super::super::Batch {
        now_ns: 1 << 40,
        entropy: 0,
        commands: vec![
            Command::ExpireSessions {
                sessions: lab.state.sessions().map(|session| session.id).collect(),
            },
            Command::ReleaseVersions {
                file_ids: lab.state.garbage().map(|(_, id)| id).collect(),
            },
        ],
    };
    assert_eq!(restored.apply(&batch), lab.state.apply(&batch));
    assert_eq!(bytes_of(&restored), bytes_of(&lab.state));
    assert_eq!(check(&restored), Ok(()));
}

#[test]
fn bytes_behind_a_snapshot_are_left_alone() {
    let mut bytes = bytes_of(&State::default());
    bytes.extend(b"tail");
    let mut source = &bytes[..];
    State::read_snapshot(&mut source).expect("just written");
    assert_eq!(source, b"tail");
}

#[test]
fn a_torn_snapshot_is_refused() {
    let bytes = bytes_of(&rich().state);
    for end in 0..bytes.len() {
        assert!(
            read(&bytes[..end], PAGE).is_err(),
            "{end} of {}",
            bytes.len()
        );
    }
    assert!(matches!(
        State::read_snapshot(&mut &[9, 0, 0, 0][..]),
        Err(SnapshotError::Format { found: 9 })
    ));
}

#[test]
fn a_record_with_more_than_is_known_is_refused() {
    let mut bytes = bytes_of(&State::default());
    let header = u32::from_le_bytes(bytes[4..8].try_into().expect("four"));
    bytes[4..8].copy_from_slice(&(header + 1).to_le_bytes());
    bytes.insert(8 + header as usize, 0);
    assert!(matches!(
        State::read_snapshot(&mut &bytes[..]),
        Err(SnapshotError::Malformed { index: 0, .. })
    ));
}

#[test]
fn the_rules_only_rise_and_are_in_snapshots_unless_they_are_the_first() {
    let mut lab = rich();
    let first = bytes_of(&lab.state);
    lab.must(Command::SetRules { rules: 1 });
    assert!(
        bytes_of(&lab.state) == first,
        "nothing is written that an older program does not know"
    );
    for rules in [RULES, 1, RULES] {
        lab.must(Command::SetRules { rules });
        assert_eq!(lab.state.rules(), RULES);
    }
    let restored = read(&bytes_of(&lab.state), PAGE).expect("just written");
    assert!(restored == lab.state);
    assert_eq!(read(&first, PAGE).expect("of rules 1").rules(), 1);
    lab.must(Command::SetRules { rules: RULES + 1 });
    let unknown = read(&bytes_of(&lab.state), PAGE).expect_err("another program wrote it");
    assert!(
        matches!(unknown, SnapshotError::Rules { found } if found == RULES + 1),
        "{unknown}"
    );
}

#[test]
fn a_snapshot_of_a_clone_is_not_changed_by_later_commands() {
    let mut lab = rich();
    let frozen = lab.state.clone();
    let bytes = bytes_of(&frozen);
    let s = lab.session(1);
    lab.mkdir(s, ROOT, "later");
    assert_eq!(bytes_of(&frozen), bytes);
    assert_ne!(bytes_of(&lab.state), bytes);
}

#[test]
fn lists_longer_than_a_record_are_cut_and_joined() {
    let mut lab = Lab::new();
    let s = lab.session(1);
    let (attr, id) = lab.create(s, ROOT, "large");
    let chunks = vec![stored(1, &[1, 2]); 10_000];
    lab.ok(s, commit(id, &chunks, true));
    let restored = State::read_snapshot(&mut &bytes_of(&lab.state)[..]).expect("just written");
    assert_eq!(restored.layout(attr.ino), lab.state.layout(attr.ino));
}

proptest! {
    #[test]
    fn garbage_is_refused_without_a_panic(noise in proptest::collection::vec(any::<u8>(), 0..400)) {
        let _ = State::read_snapshot(&mut &noise[..]);
        let framed = [&1_u32.to_le_bytes()[..], &noise].concat();
        prop_assert!(State::read_snapshot(&mut &framed[..]).is_err());
    }

    #[test]
    fn a_damaged_snapshot_gives_an_error_or_a_state_that_does_not_panic(
        at in any::<prop::sample::Index>(), value in any::<u8>(),
    ) {
        let mut bytes = bytes_of(&rich().state);
        let at = at.index(bytes.len());
        bytes[at] = value;
        if let Ok(mut state) = read(&bytes, PAGE) {
            let sessions = state.sessions().map(|session| session.id).collect();
            let file_ids = state.garbage().map(|(_, id)| id).collect();
            let commands = vec![Command::ExpireSessions { sessions }, Command::ReleaseVersions { file_ids }];
            state.apply(&super::super::Batch { now_ns: 0, entropy: 0, commands });
        }
    }
}
