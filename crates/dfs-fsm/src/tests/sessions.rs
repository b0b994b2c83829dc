//! Operations take effect exactly once.

use dfs_proto::{convert::id_bytes, v1};
use dfs_types::{
    CredentialId, ErrorCode, SessionId,
    commit::FileCommit,
    credential::{AccessScope, Credential, IdentityMapping},
};

use super::{checkpoints::reopened, fixture::*};
use crate::{ApplyError, COMMIT_FILES_MAX, Command, CommandReply, limits::OUTCOMES_MAX};

fn mutate(session: SessionId, seq: u64, acked: u64, name: &str) -> Command {
    Command::Mutate(v1::MutateRequest {
        session_id: session.0,
        seq,
        acked,
        op: Some(mkdir(ROOT, name)),
    })
}

#[test]
fn retried_operation_is_idempotent() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let first = fixture.apply(mutate(s, 1, 0, "a"));
    let rejected = fixture.apply(mutate(s, 2, 0, "a"));
    assert!(first.is_ok());
    let before = fixture.state.clone();
    assert_eq!(fixture.apply(mutate(s, 1, 0, "a")), first);
    assert_eq!(fixture.apply(mutate(s, 2, 0, "a")), rejected);
    assert!(fixture.state == before);
}

#[test]
fn acknowledged_sequence_number_is_rejected() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.must(mutate(s, 1, 0, "a"));
    fixture.must(mutate(s, 2, 1, "b"));
    let code = |fixture: &mut Fixture, seq, acked| {
        fixture
            .apply(mutate(s, seq, acked, "x"))
            .expect_err("rejected")
            .code()
    };
    assert_eq!(code(&mut fixture, 1, 0), ErrorCode::AlreadyAcknowledged);
    assert_eq!(code(&mut fixture, 3, 3), ErrorCode::InvalidArgument);
    assert_eq!(code(&mut fixture, 0, 0), ErrorCode::InvalidArgument);
    fixture.must(mutate(s, 5, 2, "out of order"));
    fixture.must(mutate(s, 4, 2, "later"));
}

#[test]
fn full_result_cache_gives_retryable_error() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let batch = |from: u64, to: u64| crate::CommandBatch {
        now_ns: 1,
        commands: (from..=to).map(|seq| mutate(s, seq, 0, "a")).collect(),
    };
    let max = OUTCOMES_MAX as u64;
    assert_eq!(fixture.state.apply(&batch(1, max)).len(), OUTCOMES_MAX);
    let code = fixture
        .apply(mutate(s, max + 1, 0, "b"))
        .expect_err("full")
        .code();
    assert_eq!(code, ErrorCode::Overloaded);
    fixture.must(mutate(s, max + 1, 1, "b"));
}

#[test]
fn unacknowledged_results_are_bounded_per_credential() {
    let mut fixture = Fixture::new();
    let scope = AccessScope {
        identity: IdentityMapping::RootSquash,
        ..AccessScope::default()
    };
    let tenant = Credential::client(CredentialId([7; 16]), scope);
    let [greedy, sibling] = [1, 2].map(|n| fixture.session_of(&tenant, n));
    let other = fixture.session(3);
    let commit = |session: SessionId, seq, acked, count| {
        Command::Mutate(v1::MutateRequest {
            session_id: session.0,
            seq,
            acked,
            op: Some(commit_all(&vec![FileCommit::new(ROOT); count])),
        })
    };
    let large = |session, seq, acked| commit(session, seq, acked, COMMIT_FILES_MAX);
    // Each result counts a little more than 1 MiB.
    for seq in 1..=31 {
        fixture.must(large(greedy, seq, 0));
    }
    fixture.state = reopened(&fixture.state);
    assert_eq!(
        fixture.apply(large(greedy, 32, 0)),
        Err(ApplyError::ResultTooLarge)
    );
    assert_eq!(
        fixture.apply(large(sibling, 1, 0)),
        Err(ApplyError::ResultTooLarge)
    );
    fixture.must(large(other, 1, 0));

    // Smaller results use up the rest.
    let commands = (33..2000).map(|seq| commit(greedy, seq, 0, 1)).collect();
    let mut results = fixture.state.apply(&crate::CommandBatch {
        now_ns: 1,
        commands,
    });
    let session = greedy;
    assert_eq!(
        results.pop(),
        Some(Err(ApplyError::TooManyUnacknowledged { session }))
    );
    fixture.must(large(greedy, 31, 0));
    fixture.must(commit(sibling, 2, 0, 32));

    fixture.must(large(greedy, 2000, 2));
    fixture.must(Command::CloseSession(session.0));
    fixture.must(large(sibling, 3, 0));
}

#[test]
fn one_client_has_one_session_until_it_ends() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    assert_eq!(fixture.session(1), s);
    assert_ne!(fixture.session(2), s);
    fixture.must(Command::CloseSession(s.0));
    fixture.must(Command::CloseSession(s.0));
    assert_eq!(
        fixture
            .apply(mutate(s, 1, 0, "a"))
            .expect_err("ended")
            .code(),
        ErrorCode::SessionExpired
    );
    let again = fixture.session(1);
    assert_ne!(again, s);
    let description = "é".repeat(2000);
    fixture.must(Command::OpenSession(v1::LogOpenSession {
        client_id: id_bytes(&[7; 16]),
        description,
        credential: Some((&unrestricted()).into()),
    }));
    assert!(
        fixture
            .state
            .cluster()
            .sessions()
            .iter()
            .all(|session| session.description.len() <= 1024)
    );
}

#[test]
fn cluster_is_initialized_once() {
    let mut fixture = Fixture::new();
    let cluster_id = fixture.state.cluster().id().expect("named");
    let other = Command::InitCluster(v1::LogInitCluster {
        cluster_id: id_bytes(&[8; 16]),
        settings: Some(crate::ClusterSettings::default().into()),
    });
    assert_eq!(fixture.must(other), CommandReply::Cluster { cluster_id });
    assert_eq!(fixture.state.cluster().settings().chunk_size, CHUNK_SIZE);
}
