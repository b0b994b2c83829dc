//! A snapshot restores what was written; damaged ones are rejected.

use proptest::prelude::*;

use super::fixture::*;
use crate::{Command, FEATURE_VERSION_MAX, MetaState, SnapshotError, check::check};

/// Slots of a page in [`rich`].
const PAGE: usize = 2;

/// A state that contains records of every kind.
fn rich() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.state.block_slots = PAGE;
    let a = fixture.session(1);
    let b = fixture.session(2);
    let d = fixture.mkdir(a, ROOT, "d");
    let file = fixture.publish(a, d, "f", &[1, 2, 1]).ino;
    fixture.publish(a, ROOT, "gone", &[3]);
    fixture.ok(a, unlink(ROOT, "gone"));
    fixture.release();
    let id = fixture.open_write(b, file);
    fixture.ok(b, commit(id, &[stored(1, &[])], false));
    let (made, pending) = fixture.create(b, d, "reserved");
    fixture.ok(b, link(made.ino, ROOT, "reserved too"));
    fixture.publish(b, ROOT, "replaced", &[]);
    fixture.create(b, ROOT, "new");
    fixture.ok(b, rename((ROOT, "new"), (ROOT, "replaced")));
    fixture.must(Command::CommitChunks {
        acks: vec![ack(6, &[1, 4], pending)],
    });
    fixture.ok(
        a,
        crate::FsOp::SetXattr {
            ino: file,
            name: b"user.a".to_vec(),
            value: vec![1],
            create: false,
            replace: false,
        },
    );
    fixture.code(a, mkdir(ROOT, "d"));
    let paged = fixture.publish(a, ROOT, "paged", &[11, 12, 13, 14, 15]).ino;
    let id = fixture.open_write(a, paged);
    for changed in [16, 17] {
        fixture.ok(
            a,
            commit(
                id,
                &[11, 12, changed, 14, 15].map(|n| stored(n, &[1, 2])),
                false,
            ),
        );
    }
    fixture
}

#[test]
fn snapshot_round_trip_preserves_behavior() {
    let mut fixture = rich();
    let bytes = bytes_of(&fixture.state);
    let mut restored = read(&bytes, PAGE).expect("just written");
    assert!(restored == fixture.state);
    assert_eq!(check(&restored), Ok(()));
    assert_eq!(bytes_of(&restored), bytes);
    assert_eq!(restored.counters(), fixture.state.counters());
    let batch = crate::CommandBatch {
        now_ns: 1 << 40,
        entropy: 0,
        commands: vec![
            Command::ExpireSessions {
                sessions: fixture.state.sessions().map(|session| session.id).collect(),
            },
            Command::ReleaseVersions {
                file_ids: fixture.state.garbage().map(|(_, id)| id).collect(),
            },
        ],
    };
    assert_eq!(restored.apply(&batch), fixture.state.apply(&batch));
    assert_eq!(bytes_of(&restored), bytes_of(&fixture.state));
    assert_eq!(check(&restored), Ok(()));
}

#[test]
fn trailing_bytes_are_not_consumed() {
    let mut bytes = bytes_of(&MetaState::default());
    bytes.extend(b"tail");
    let mut source = &bytes[..];
    MetaState::read_snapshot(&mut source).expect("just written");
    assert_eq!(source, b"tail");
}

#[test]
fn truncated_snapshot_is_rejected() {
    let bytes = bytes_of(&rich().state);
    for end in 0..bytes.len() {
        assert!(
            read(&bytes[..end], PAGE).is_err(),
            "{end} of {}",
            bytes.len()
        );
    }
    assert!(matches!(
        MetaState::read_snapshot(&mut &[9, 0, 0, 0][..]),
        Err(SnapshotError::Format { found: 9 })
    ));
}

#[test]
fn record_with_trailing_bytes_is_rejected() {
    let mut bytes = bytes_of(&MetaState::default());
    let header = u32::from_le_bytes(bytes[4..8].try_into().expect("four"));
    bytes[4..8].copy_from_slice(&(header + 1).to_le_bytes());
    bytes.insert(8 + header as usize, 0);
    assert!(matches!(
        MetaState::read_snapshot(&mut &bytes[..]),
        Err(SnapshotError::Malformed { index: 0, .. })
    ));
}

#[test]
fn feature_version_is_monotonic_and_persisted() {
    let mut fixture = rich();
    let restored = read(&bytes_of(&fixture.state), PAGE).expect("just written");
    assert_eq!(restored.feature_version(), FEATURE_VERSION_MAX);
    let next = FEATURE_VERSION_MAX + 1;
    for version in [next, 1, next] {
        fixture.must(Command::SetFeatureVersion { version });
        assert_eq!(fixture.state.feature_version(), next);
    }
    let unknown = read(&bytes_of(&fixture.state), PAGE).expect_err("another program wrote it");
    assert!(
        matches!(unknown, SnapshotError::FeatureVersion { found } if found == FEATURE_VERSION_MAX + 1),
        "{unknown}"
    );
}

#[test]
fn a_snapshot_of_a_clone_is_not_changed_by_later_commands() {
    let mut fixture = rich();
    let frozen = fixture.state.clone();
    let bytes = bytes_of(&frozen);
    let s = fixture.session(1);
    fixture.mkdir(s, ROOT, "later");
    assert_eq!(bytes_of(&frozen), bytes);
    assert_ne!(bytes_of(&fixture.state), bytes);
}

#[test]
fn long_lists_span_several_records() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let (attr, id) = fixture.create(s, ROOT, "large");
    let chunks = vec![stored(1, &[1, 2]); 10_000];
    fixture.ok(s, commit(id, &chunks, true));
    let restored =
        MetaState::read_snapshot(&mut &bytes_of(&fixture.state)[..]).expect("just written");
    assert_eq!(restored.layout(attr.ino), fixture.state.layout(attr.ino));
}

proptest! {
    #[test]
    fn random_bytes_are_rejected_without_panic(noise in proptest::collection::vec(any::<u8>(), 0..400)) {
        let _ = MetaState::read_snapshot(&mut &noise[..]);
        let framed = [&1_u32.to_le_bytes()[..], &noise].concat();
        prop_assert!(MetaState::read_snapshot(&mut &framed[..]).is_err());
    }

    #[test]
    fn corrupt_snapshot_never_panics(
        at in any::<prop::sample::Index>(), value in any::<u8>(),
    ) {
        let mut bytes = bytes_of(&rich().state);
        let at = at.index(bytes.len());
        bytes[at] = value;
        if let Ok(mut state) = read(&bytes, PAGE) {
            let sessions = state.sessions().map(|session| session.id).collect();
            let file_ids = state.garbage().map(|(_, id)| id).collect();
            let commands = vec![Command::ExpireSessions { sessions }, Command::ReleaseVersions { file_ids }];
            state.apply(&crate::CommandBatch { now_ns: 0, entropy: 0, commands });
        }
    }
}
