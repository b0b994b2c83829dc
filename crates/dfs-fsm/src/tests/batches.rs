//! Batches of logged changes, and the claims that fence them.

use dfs_proto::{
    convert::set_attr_to_wire,
    v1::{self, mutate_request::Op},
};
use dfs_types::{
    CredentialId, ErrorCode, InodeId, SessionId, SetAttr,
    commit::{CommitPrecondition, DirectoryClaim, FileCommit, NewLink},
    credential::{AccessScope, Credential, IdentityMapping},
};

use super::{checkpoints::reopened, fixture::*};
use crate::{ApplyError, Command, CommandReply};

/// A session that has created the directory `/dir` with the file `old`.
struct Writer {
    fixture: Fixture,
    session: SessionId,
    other: SessionId,
    dir: InodeId,
    old: InodeId,
}

impl Writer {
    fn new() -> Self {
        let mut fixture = Fixture::new();
        let session = fixture.session(1);
        Self::with(fixture, session)
    }

    /// Returns a writer whose directories remember the changes of other sessions.
    fn with_history() -> Self {
        let mut fixture = Fixture::new();
        fixture.must(Command::SetFeatureVersion(3));
        let session = fixture.session(1);
        announce_write_behind(&mut fixture, session);
        Self::with(fixture, session)
    }

    fn with(mut fixture: Fixture, session: SessionId) -> Self {
        let dir = fixture.mkdir(session, ROOT, "dir");
        Self {
            other: fixture.session(2),
            old: fixture.publish(session, dir, "old", &[1]).ino,
            fixture,
            session,
            dir,
        }
    }

    /// Returns a batch that creates `sub/new`, and renames that over `old`.
    fn batch(&mut self) -> v1::Batch {
        let sub = self.fixture.lease(self.session, 2);
        let file = creating(InodeId(sub.0 + 1), sub, "new");
        let publish = rename((sub, "new"), (self.dir, "old"));
        v1::Batch {
            id: 7,
            writer: self.session.0,
            changes: vec![
                v1::LoggedChange {
                    new_ino: sub.0,
                    ..change(&[self.dir], Some(mkdir(self.dir, "sub")))
                },
                change(&[sub], None),
                change(&[sub, self.dir], Some(publish)),
            ],
            files: vec![(&file).into()],
        }
    }

    /// Returns the number of applied changes, and the error of the next one.
    fn send(&mut self, session: SessionId, batch: v1::Batch) -> (u32, Option<ApplyError>) {
        match self.fixture.ok(session, Op::Batch(batch)) {
            CommandReply::BatchApplied { changes, error, .. } => {
                (changes, error.map(|error| *error))
            }
            reply => panic!("unexpected reply {reply:?}"),
        }
    }

    /// Ends the writer's session, and returns its next one.
    fn expire(&mut self, number: u8) -> SessionId {
        let sessions = self
            .fixture
            .state
            .cluster()
            .sessions()
            .iter()
            .map(|session| session.id);
        let sessions: Vec<_> = sessions.filter(|id| *id != self.other).collect();
        self.fixture
            .must(Command::ExpireSessions(sessions.as_slice().into()));
        self.fixture.session(number)
    }

    fn tenant(&mut self, identity: IdentityMapping) -> (SessionId, InodeId) {
        let home = self.fixture.mkdir(self.other, ROOT, "home");
        let scope = AccessScope {
            path: "/home".parse().unwrap(),
            read_only: false,
            identity,
        };
        let credential = Credential::client(CredentialId([2; 16]), scope);
        (self.fixture.session_of(&credential, 3), home)
    }
}

fn change(dirs: &[InodeId], op: Option<Op>) -> v1::LoggedChange {
    v1::LoggedChange {
        time_ns: 0,
        directories: dirs
            .iter()
            .map(|dir| v1::ClaimedDirectory {
                ino: dir.0,
                epoch: DirectoryClaim::FIRST_EPOCH,
            })
            .collect(),
        new_ino: 0,
        request: op.map(|op| v1::MutateRequest {
            op: Some(op),
            ..Default::default()
        }),
    }
}

fn announce_write_behind(fixture: &mut Fixture, session: SessionId) {
    let batch = v1::Batch {
        id: u64::MAX,
        writer: session.0,
        ..v1::Batch::default()
    };
    fixture.ok(session, Op::Batch(batch));
}

/// Returns the commit of a file that was unlinked before it was closed.
fn removed_lock_file(writer: &mut Writer, name: &str) -> Op {
    let mut lock = creating(writer.fixture.lease(writer.other, 1), writer.dir, name);
    lock.create.as_mut().unwrap().link = NewLink::None;
    commit(lock)
}

/// Makes `session` use the names `PREFIX-0` to `PREFIX-COUNT`. The state, which the fixture checks
/// after every command, stays small.
fn change_names(writer: &mut Writer, session: SessionId, prefix: &str, count: usize) {
    let dir = writer.dir;
    let name = |number: usize| format!("{prefix}-{number}");
    writer.fixture.mkdir(session, dir, &name(0));
    for number in 0..count {
        let op = rename((dir, &name(number)), (dir, &name(number + 1)));
        writer.fixture.ok(session, op);
    }
}

fn chmod(ino: InodeId) -> Op {
    let attrs = SetAttr {
        mode: Some(0o700),
        ..SetAttr::default()
    };
    Op::SetAttr(set_attr_to_wire(ino, &attrs))
}

#[test]
fn batch_is_applied_once_across_sessions() {
    let mut writer = Writer::new();
    let batch = writer.batch();
    writer.fixture.mkdir(writer.other, ROOT, "elsewhere");
    for number in [3, 4] {
        let session = writer.expire(number);
        writer.fixture.state = reopened(&writer.fixture.state);
        assert_eq!(writer.send(session, batch.clone()), (3, None));
        assert_eq!(writer.fixture.names(writer.dir), ["old", "sub"]);
        assert_eq!(
            writer.fixture.look(writer.dir, "old").unwrap().ino,
            InodeId(batch.files[0].ino)
        );
    }
}

#[test]
fn every_change_of_another_session_ends_a_claim_without_history() {
    let interferences: [fn(&mut Writer) -> Op; 5] = [
        |writer| mkdir(writer.dir, "theirs"),
        |writer| chmod(writer.dir),
        |writer| chmod(writer.old),
        |writer| {
            commit(appending(
                FileCommit::new(writer.old),
                &[stored(2, &[1, 2, 3])],
            ))
        },
        |writer| removed_lock_file(writer, "lock"),
    ];
    for interference in interferences {
        let mut writer = Writer::new();
        let dir = writer.dir;
        let batch = writer.batch();
        let claim = writer.fixture.state.namespace().claim(dir).unwrap();
        let op = interference(&mut writer);
        writer.fixture.ok(writer.other, op);
        // A later claim of the same session is another one.
        writer.fixture.mkdir(writer.session, dir, "later");

        let lock = FileCommit {
            precondition: Some(CommitPrecondition::Claimed(claim)),
            ..creating(writer.fixture.lease(writer.session, 1), dir, "lock")
        };
        assert_eq!(
            writer.fixture.code(writer.session, commit(lock)),
            ErrorCode::PreconditionFailed
        );
        assert_eq!(
            writer.send(writer.session, batch),
            (0, Some(ApplyError::ClaimLost { dir }))
        );
    }
}

#[test]
fn failed_batch_leaves_a_prefix_and_cannot_be_repeated() {
    let mut writer = Writer::new();
    let dir = writer.dir;
    let mut batch = writer.batch();
    batch
        .changes
        .insert(1, change(&[dir], Some(unlink(dir, "missing"))));
    let (changes, error) = writer.send(writer.session, batch.clone());
    assert_eq!((changes, error.unwrap().code()), (1, ErrorCode::NotFound));
    assert_eq!(writer.fixture.look(dir, "old").unwrap().ino, writer.old);
    let session = writer.expire(3);
    assert_eq!(
        writer.send(session, batch),
        (0, Some(ApplyError::ClaimLost { dir }))
    );
}

#[test]
fn tenant_cannot_use_or_end_the_claims_of_others() {
    let mut writer = Writer::new();
    let dir = writer.dir;
    let own = writer.batch();
    let (tenant, _) = writer.tenant(IdentityMapping::Trusted);
    assert_eq!(
        writer.fixture.code(tenant, Op::Batch(own.clone())),
        ErrorCode::NotPermitted
    );
    writer.fixture.must(Command::CloseSession(writer.session.0));
    assert_eq!(
        writer.send(tenant, own.clone()),
        (0, Some(ApplyError::ClaimLost { dir }))
    );
    let session = writer.fixture.session(4);
    assert_eq!(writer.send(session, own), (3, None));
}

#[test]
fn tenant_creates_inodes_only_with_its_own_numbers() {
    let mut writer = Writer::new();
    let (tenant, home) = writer.tenant(IdentityMapping::Trusted);
    let ino = writer.fixture.lease(writer.session, 1);
    for (name, op) in [("a", Some(mkdir)), ("b", None)] {
        let dir = writer.fixture.mkdir(tenant, home, name);
        let files = op
            .is_none()
            .then(|| (&creating(ino, dir, "stolen")).into())
            .into_iter()
            .collect();
        let changes = vec![v1::LoggedChange {
            new_ino: op.map_or(0, |_| ino.0),
            ..change(&[dir], op.map(|op| op(dir, "stolen")))
        }];
        let batch = v1::Batch {
            id: 1,
            writer: tenant.0,
            changes,
            files,
        };
        assert_eq!(
            writer.send(tenant, batch),
            (0, Some(ApplyError::InodeNotLeased { ino }))
        );
    }
}

#[test]
fn batch_changes_only_what_it_claims() {
    let mut writer = Writer::new();
    let dir = writer.dir;
    for op in [mkdir(dir, "new"), chmod(writer.old), chmod(dir)] {
        let changes = vec![change(&[], Some(op))];
        let batch = v1::Batch {
            id: 1,
            writer: writer.other.0,
            changes,
            files: Vec::new(),
        };
        assert_eq!(
            writer.send(writer.other, batch),
            (0, Some(ApplyError::ClaimLost { dir }))
        );
    }
}

#[test]
fn mapped_identity_cannot_send_batches() {
    let mut writer = Writer::new();
    let (tenant, _) = writer.tenant(IdentityMapping::Fixed { uid: 7, gid: 8 });
    let batch = v1::Batch {
        writer: tenant.0,
        ..writer.batch()
    };
    assert_eq!(
        writer.fixture.code(tenant, Op::Batch(batch)),
        ErrorCode::NotPermitted
    );
}

#[test]
fn only_changes_of_the_same_names_and_inodes_fail_a_log() {
    type Interference = fn(&mut Writer) -> Vec<Op>;
    // Each with the number of changes that can still be applied.
    let interferences: [(Interference, u32); 8] = [
        (|writer| vec![mkdir(writer.dir, "theirs")], 3),
        (|writer| vec![chmod(writer.dir)], 3),
        (|writer| vec![removed_lock_file(writer, "lock")], 3),
        (|_| vec![rename((ROOT, "dir"), (ROOT, "moved"))], 3),
        (|writer| vec![chmod(writer.old)], 2),
        (|writer| vec![unlink(writer.dir, "old")], 2),
        (
            |writer| vec![mkdir(writer.dir, "sub"), rmdir(writer.dir, "sub")],
            0,
        ),
        (|writer| vec![removed_lock_file(writer, "sub")], 0),
    ];
    for (index, (interference, expected)) in interferences.into_iter().enumerate() {
        let mut writer = Writer::with_history();
        let batch = writer.batch();
        for op in interference(&mut writer) {
            writer.fixture.ok(writer.other, op);
        }
        writer.fixture.mkdir(writer.session, writer.dir, "later");
        writer.fixture.state = reopened(&writer.fixture.state);
        let (changes, error) = writer.send(writer.session, batch);
        assert_eq!(
            (changes, error.is_none()),
            (expected, expected == 3),
            "{index}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn history_overflow_fails_only_the_logs_of_other_sessions() {
    for is_own in [false, true] {
        let mut writer = Writer::with_history();
        let dir = writer.dir;
        let batch = writer.batch();
        announce_write_behind(&mut writer.fixture, writer.other);
        writer.fixture.mkdir(writer.other, dir, "theirs");
        let busy = if is_own { writer.session } else { writer.other };
        change_names(&mut writer, busy, "name", 1100);
        let (changes, _) = writer.send(writer.session, batch);
        assert_eq!(changes, if is_own { 3 } else { 0 });
    }
}

#[test]
fn batch_whose_chunk_has_lost_its_quorum_can_be_repeated_with_a_copy() {
    const REMOVED_NODE: u32 = 99;
    let mut writer = Writer::with_history();
    let batch = writer.batch();
    let with_chunk = |chunk| {
        let mut batch = batch.clone();
        let file = FileCommit::try_from(&batch.files[0]).unwrap();
        batch.files[0] = (&appending(file, &[chunk])).into();
        batch
    };
    let op = Op::Batch(with_chunk(stored(8, &[1, REMOVED_NODE])));
    let code = writer.fixture.code(writer.session, op);
    assert_eq!(code, ErrorCode::ChunkMissing);
    assert_eq!(writer.fixture.names(writer.dir), ["old"]);
    let repeated = with_chunk(stored(9, &[1, 2]));
    assert_eq!(writer.send(writer.session, repeated), (3, None));
}

#[test]
#[ignore = "slow"]
fn history_ends_when_no_log_can_use_it() {
    let mut writer = Writer::with_history();
    let dir = writer.dir;
    let other = writer.other;
    let batch = writer.batch();
    let record_bytes = |writer: &Writer| writer.fixture.state.namespace().metadata_bytes_of(dir);
    let without_history = record_bytes(&writer);
    change_names(&mut writer, other, "first", 100);
    assert!(record_bytes(&writer) > without_history);
    change_names(&mut writer, other, "second", 1000);
    assert_eq!(record_bytes(&writer), without_history);
    assert_eq!(writer.send(writer.session, batch).0, 0);
}

#[test]
fn batch_is_not_repeated_after_a_batch_of_another_session() {
    let mut writer = Writer::with_history();
    let dir = writer.dir;
    let ours = v1::Batch {
        id: 7,
        writer: writer.session.0,
        changes: vec![change(&[dir], Some(unlink(dir, "old")))],
        files: Vec::new(),
    };
    assert_eq!(writer.send(writer.session, ours.clone()), (1, None));
    writer.fixture.mkdir(writer.other, dir, "theirs");
    let mut theirs = v1::Batch {
        id: 8,
        writer: writer.other.0,
        changes: vec![change(&[dir], Some(chmod(dir)))],
        files: Vec::new(),
    };
    theirs.changes[0].directories[0].epoch += 1;
    assert_eq!(writer.send(writer.other, theirs), (1, None));
    let session = writer.expire(3);
    assert_eq!(writer.send(session, ours), (1, None));
}

#[test]
#[ignore = "slow"]
fn changes_from_before_a_claim_do_not_count_against_it() {
    let mut writer = Writer::with_history();
    let dir = writer.dir;
    let other = writer.other;
    change_names(&mut writer, other, "old", 1020);
    writer.fixture.mkdir(writer.session, dir, "ours");
    let claim = writer.fixture.state.namespace().claim(dir).unwrap();
    change_names(&mut writer, other, "new", 200);
    let namespace = writer.fixture.state.namespace();
    assert!(namespace.claim_covers(dir, claim, b"unrelated"));
    assert!(!namespace.claim_covers(dir, claim, b"new-0"));
}

#[test]
fn history_fences_a_session_that_does_not_write_behind() {
    let mut writer = Writer::with_history();
    let dir = writer.dir;
    writer.fixture.mkdir(writer.other, dir, "theirs");
    let claim = writer.fixture.state.namespace().claim(dir).unwrap();
    writer.fixture.mkdir(writer.session, dir, "lock");
    writer.fixture.ok(writer.session, rmdir(dir, "lock"));
    let third = writer.fixture.session(3);
    writer.fixture.mkdir(third, dir, "later");
    let namespace = writer.fixture.state.namespace();
    assert!(!namespace.claim_covers(dir, claim, b"lock"));
}

#[test]
fn failed_batch_revokes_only_the_claims_of_its_session() {
    let mut writer = Writer::with_history();
    let dir = writer.dir;
    let ours = writer.fixture.state.namespace().claim(dir).unwrap();
    let batch = writer.batch();
    writer.fixture.ok(writer.other, unlink(dir, "old"));
    let theirs = writer.fixture.state.namespace().claim(dir).unwrap();
    assert!(writer.send(writer.session, batch).1.is_some());
    let namespace = writer.fixture.state.namespace();
    assert!(!namespace.claim_covers(dir, ours, b"unrelated"));
    assert!(namespace.claim_covers(dir, theirs, b"unrelated"));
}
