//! A snapshot restores what was written; damaged ones are rejected.

use std::sync::LazyLock;

use proptest::prelude::*;

use super::fixture::*;
use crate::{Command, FEATURE_VERSION_MAX, MetaState, SnapshotError, check::check};

/// A state with sessions, cached results, hard links, trash, garbage and pending deletes.
fn rich() -> Fixture {
    let mut fixture = Fixture::new();
    let a = fixture.session(1);
    let b = fixture.session(2);
    let d = fixture.mkdir(a, ROOT, "d");
    let file = fixture.publish(a, d, "f", &[1, 2, 1]).ino;
    fixture.publish(a, ROOT, "released", &[3]);
    fixture.ok(a, unlink(ROOT, "released"));
    fixture.release();
    fixture.publish(a, ROOT, "garbage", &[2, 4]);
    fixture.ok(a, unlink(ROOT, "garbage"));
    fixture.must(Command::SetTrashRetention { retention_ns: 1 });
    fixture.ok(b, link(file, ROOT, "link"));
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
    let mut replace = replacing(file, &[stored(5, &[1, 4])]);
    replace.edits.push(copy(file, 50, 500, 100));
    fixture.ok(b, commit(replace));
    fixture
}

#[test]
fn snapshot_round_trip_preserves_behavior() {
    let mut fixture = rich();
    let bytes = bytes_of(&fixture.state);
    let mut restored = read(&bytes).expect("just written");
    assert!(restored == fixture.state);
    assert_eq!(check(&restored), Ok(()));
    assert_eq!(bytes_of(&restored), bytes);
    assert_eq!(restored.counters(), fixture.state.counters());
    let batch = crate::CommandBatch {
        now_ns: 1 << 40,
        commands: vec![
            Command::ExpireSessions {
                sessions: fixture.state.sessions().map(|session| session.id).collect(),
            },
            Command::ReleaseInodes {
                inodes: fixture.state.garbage().map(|(_, id)| id).collect(),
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
        assert!(read(&bytes[..end]).is_err(), "{end} of {}", bytes.len());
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
    let restored = read(&bytes_of(&fixture.state)).expect("just written");
    assert_eq!(restored.feature_version(), FEATURE_VERSION_MAX);
    let next = FEATURE_VERSION_MAX + 1;
    for version in [next, 1, next] {
        fixture.must(Command::SetFeatureVersion { version });
        assert_eq!(fixture.state.feature_version(), next);
    }
    let unknown = read(&bytes_of(&fixture.state)).expect_err("another program wrote it");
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
    fixture.publish(s, ROOT, "large", &[1; 5000]);
    assert!(read(&bytes_of(&fixture.state)).expect("just written") == fixture.state);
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
        static SNAPSHOT: LazyLock<Vec<u8>> = LazyLock::new(|| bytes_of(&rich().state));
        let mut bytes = SNAPSHOT.clone();
        let at = at.index(bytes.len());
        bytes[at] = value;
        if let Ok(mut state) = read(&bytes) {
            let sessions = state.sessions().map(|session| session.id).collect();
            let inodes = state.garbage().map(|(_, id)| id).collect();
            let commands = vec![Command::ExpireSessions { sessions }, Command::ReleaseInodes { inodes }];
            state.apply(&crate::CommandBatch { now_ns: 0, commands });
        }
    }
}
