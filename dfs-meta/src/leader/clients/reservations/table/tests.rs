use dfs_fsm::{ApplyResult, ClusterSettings, Command, CommandBatch, CommandReply};
use dfs_proto::convert::{id_bytes, set_attr_to_wire};
use dfs_types::{
    CredentialId, SetAttr,
    commit::NewLink,
    credential::{AccessScope, IdentityMapping},
};

use super::*;
use crate::{
    leader::clients::reservations::history::HISTORY_MAX,
    test_support::{commit_all, new_file},
};

const A: SessionId = SessionId(1);
const B: SessionId = SessionId(2);
const ROOT: InodeId = InodeId::ROOT;
const SECOND: Duration = Duration::from_secs(1);
const TAKEN: Attempt<Result<InodeId, ErrorCode>> = Attempt::Done(Err(ErrorCode::AlreadyExists));

/// A table with a real state machine, in which two sessions have leased inode numbers from 2 on.
struct Fixture {
    metadata: MetaState,
    table: ReservationTable,
    now: Instant,
    seq: u64,
    caller_uid: u32,
}

/// A mutation that is admitted but not applied yet.
struct InFlight {
    id: MutationId,
    op: Op,
    locks: MutationLocks,
}

impl Fixture {
    fn new() -> Self {
        let metadata = MetaState::default();
        let now = Instant::now();
        let mut fixture = Self {
            table: ReservationTable::new(&metadata, &LeaderSettings::default(), now),
            metadata,
            now,
            seq: 0,
            caller_uid: 0,
        };
        fixture.apply_barrier();
        let init = Command::InitCluster(v1::LogInitCluster {
            cluster_id: id_bytes(&[1; 16]),
            settings: Some(ClusterSettings::default().into()),
        });
        fixture.apply(init).expect("initializes");
        for n in 1..=2 {
            let open = Command::OpenSession(v1::LogOpenSession {
                client_id: id_bytes(&[n; 16]),
                description: String::new(),
                credential: Some((&crate::test_support::unrestricted()).into()),
            });
            fixture.apply(open).expect("opens");
            let lease = Op::LeaseInodes(v1::LeaseInodes { count: 1 << 16 });
            fixture.run(SessionId(n.into()), lease).expect("leases");
        }
        fixture
    }

    fn apply(&mut self, command: Command) -> ApplyResult {
        let batch = CommandBatch {
            now_ns: 1,
            commands: vec![command],
        };
        self.metadata.apply(&batch).remove(0)
    }

    fn apply_barrier(&mut self) {
        let barrier = self.table.next_barrier().expect("a proposal is undecided");
        self.table.barrier_applied(&self.metadata, barrier);
    }

    fn fail_over(&mut self) {
        self.now += SECOND;
        self.table = ReservationTable::new(&self.metadata, &LeaderSettings::default(), self.now);
    }

    /// Applies the marks that the table asks for.
    fn apply_marks(&mut self) {
        let marks = self.table.next_marks(self.now).expect("marks are due");
        let command = Command::MarkSessions(marks.clone());
        self.apply(command).expect("marks");
        self.table.marks_applied(&marks);
    }

    /// Changes the leader, which hears from B and stops waiting for A.
    fn fail_over_without_a(&mut self) {
        self.fail_over();
        self.apply_barrier();
        self.renew(B, &[]);
        assert_eq!(self.table.next_marks(self.now), None);
        self.now += LeaderSettings::default().reservation_recovery;
        assert!(self.is_blocked(mkdir("early")), "the log lacks the mark");
        self.apply_marks();
    }

    /// Returns whether the file that A has reserved with `O_EXCL` gets its name.
    fn commits_exclusive(&mut self, name: &str, ino: u64) -> bool {
        let op = commit(name, ino, NewLink::Exclusive);
        self.run(A, op)
            .expect("a commit is never refused as a whole");
        self.metadata.namespace().entry(ROOT, name.as_bytes()) == Some(InodeId(ino))
    }

    fn next_id(&mut self, session: SessionId) -> MutationId {
        self.seq += 1;
        MutationId {
            session,
            seq: self.seq,
        }
    }

    fn admit(&mut self, id: MutationId, op: Op) -> Attempt<Result<InFlight, ErrorCode>> {
        match self.table.lock_names(&Footprint::of(&op)) {
            Attempt::Blocked => Attempt::Blocked,
            Attempt::Done(locks) => self.admit_locked(id, op, locks),
        }
    }

    /// Releases the locks unless the mutation is admitted.
    fn admit_locked(
        &mut self,
        id: MutationId,
        op: Op,
        mut locks: MutationLocks,
    ) -> Attempt<Result<InFlight, ErrorCode>> {
        let footprint = Footprint::of(&op);
        let mut mutation = Mutation {
            id,
            acked: 0,
            op,
            caller_uid: self.caller_uid,
        };
        let refusal = match self
            .table
            .admit(&self.metadata, &mut mutation, &footprint, &mut locks)
        {
            Attempt::Done(Ok(())) => {
                let op = mutation.op;
                return Attempt::Done(Ok(InFlight { id, op, locks }));
            }
            Attempt::Done(Err(error)) => Attempt::Done(Err(error.code())),
            Attempt::Blocked => Attempt::Blocked,
        };
        self.table.release(&self.metadata, locks);
        refusal
    }

    /// Locks the names of a mutation that is about to recall leases.
    fn prepare(&mut self, op: &Op) -> MutationLocks {
        let Attempt::Done(locks) = self.table.lock_names(&Footprint::of(op)) else {
            panic!("a name is locked");
        };
        locks
    }

    fn start(&mut self, session: SessionId, op: Op) -> InFlight {
        let id = self.next_id(session);
        let Attempt::Done(Ok(in_flight)) = self.admit(id, op) else {
            panic!("the mutation is not admitted");
        };
        in_flight
    }

    fn is_blocked(&mut self, op: Op) -> bool {
        let id = self.next_id(B);
        matches!(self.admit(id, op), Attempt::Blocked)
    }

    fn apply_mutation(&mut self, id: MutationId, op: Op) -> Result<(), ErrorCode> {
        let command = Command::Mutate(v1::MutateRequest {
            session_id: id.session.0,
            seq: id.seq,
            acked: 0,
            op: Some(op),
        });
        self.apply(command).map(drop).map_err(|error| error.code())
    }

    fn finish(&mut self, in_flight: InFlight) -> Result<(), ErrorCode> {
        let result = self.apply_mutation(in_flight.id, in_flight.op);
        self.table.release(&self.metadata, in_flight.locks);
        result
    }

    fn run_as(&mut self, id: MutationId, op: Op) -> Result<(), ErrorCode> {
        let Attempt::Done(admitted) = self.admit(id, op) else {
            panic!("the mutation is blocked");
        };
        self.finish(admitted?)
    }

    fn run(&mut self, session: SessionId, op: Op) -> Result<(), ErrorCode> {
        let id = self.next_id(session);
        self.run_as(id, op)
    }

    fn make_dir(&mut self, name: &str) -> InodeId {
        self.run(A, mkdir(name)).expect("creates");
        let attr = self.metadata.namespace().lookup(ROOT, name.as_bytes());
        attr.expect("exists").ino
    }

    /// Returns the inode that the session gets for the name.
    fn reserve(
        &mut self,
        session: SessionId,
        request: &NameReservation,
        mode: CreateMode,
    ) -> Attempt<Result<InodeId, ErrorCode>> {
        match self
            .table
            .reserve(&self.metadata, session, request, mode, self.now)
        {
            Attempt::Blocked => Attempt::Blocked,
            Attempt::Done(Ok(ReserveOutcome::Reserved(granted))) => Attempt::Done(Ok(granted.ino)),
            Attempt::Done(Ok(ReserveOutcome::Existing(attr))) => Attempt::Done(Ok(attr.ino)),
            Attempt::Done(Err(error)) => Attempt::Done(Err(error.code())),
        }
    }

    fn exclusive(
        &mut self,
        session: SessionId,
        request: &NameReservation,
    ) -> Attempt<Result<InodeId, ErrorCode>> {
        self.reserve(session, request, CreateMode::Exclusive)
    }

    fn renew(&mut self, session: SessionId, listed: &[NameReservation]) {
        self.renew_as_of(session, listed, self.now);
    }

    fn renew_as_of(&mut self, session: SessionId, listed: &[NameReservation], captured: Instant) {
        let mut lost = BTreeSet::new();
        for reservation in self.table.begin_renewal(session, listed, captured) {
            self.table
                .restore(&self.metadata, session, reservation, captured, &mut lost);
        }
        self.table
            .finish_renewal(&self.metadata, session, lost, captured);
    }

    /// Opens a session for the client `number` with `credential`.
    fn open_session(&mut self, credential: &Credential, number: u8) -> SessionId {
        let open = Command::OpenSession(v1::LogOpenSession {
            client_id: id_bytes(&[number; 16]),
            description: String::new(),
            credential: Some(credential.into()),
        });
        match self.apply(open) {
            Ok(CommandReply::Session { session }) => session,
            other => panic!("{other:?}"),
        }
    }
}

fn granted(ino: u64) -> Attempt<Result<InodeId, ErrorCode>> {
    Attempt::Done(Ok(InodeId(ino)))
}

fn claim_in(parent: InodeId, name: &str, ino: u64) -> NameReservation {
    NameReservation {
        parent,
        name: name.into(),
        ino: InodeId(ino),
        mode: 0o644,
        uid: 0,
        gid: 0,
        umask: 0,
        access_acl: Vec::new(),
    }
}

fn claim(name: &str, ino: u64) -> NameReservation {
    claim_in(ROOT, name, ino)
}

fn commit(name: &str, ino: u64, link: NewLink) -> Op {
    let files = vec![new_file(InodeId(ino), ROOT, name.as_bytes(), link)];
    commit_all(&files)
}

fn mkdir(name: &str) -> Op {
    Op::Mkdir(v1::Mkdir {
        parent: ROOT.0,
        name: name.to_owned().into(),
        mode: 0o2755,
        umask: 0,
        uid: 0,
        gid: 42,
    })
}

fn rmdir(name: &str) -> Op {
    Op::Rmdir(v1::Rmdir {
        parent: ROOT.0,
        name: name.to_owned().into(),
        ..Default::default()
    })
}

fn unlink(name: &str) -> Op {
    Op::Unlink(v1::Unlink {
        parent: ROOT.0,
        name: name.to_owned().into(),
        ..v1::Unlink::default()
    })
}

fn rename(from: &str, to: &str) -> Op {
    Op::Rename(v1::Rename {
        parent: ROOT.0,
        name: from.to_owned().into(),
        new_parent: ROOT.0,
        new_name: to.to_owned().into(),
        no_replace: false,
        exchange: false,
        caller_uid: 0,
        whiteout: None,
    })
}

#[test]
fn reserved_name_is_taken_for_every_exclusive_operation() {
    let mut f = Fixture::new();
    f.run(A, commit("old", 9, NewLink::Exclusive)).expect("ok");
    assert_eq!(f.exclusive(A, &claim("f", 2)), granted(2));
    assert_eq!(f.exclusive(A, &claim("f", 2)), granted(2), "a retry");
    assert_eq!(f.exclusive(A, &claim("f", 3)), TAKEN);
    assert_eq!(f.exclusive(B, &claim("old", 3)), TAKEN);
    let link = Op::Link(v1::Link {
        ino: 9,
        parent: ROOT.0,
        name: "f".into(),
    });
    let rename_no_replace = Op::Rename(v1::Rename {
        parent: ROOT.0,
        name: "old".into(),
        new_parent: ROOT.0,
        new_name: "f".into(),
        no_replace: true,
        exchange: false,
        caller_uid: 0,
        whiteout: None,
    });
    for op in [mkdir("f"), link, rename_no_replace] {
        assert_eq!(f.run(B, op), Err(ErrorCode::AlreadyExists));
    }
    f.run(B, commit("f", 4, NewLink::Shared)).expect("applied");
    assert_eq!(
        f.metadata.namespace().lookup(ROOT, b"f"),
        Err(ErrorCode::NotFound)
    );
    assert_eq!(
        f.metadata
            .namespace()
            .getattr(InodeId(4))
            .map(|attr| attr.nlink),
        Ok(0)
    );
    f.run(A, commit("f", 2, NewLink::Exclusive)).expect("ok");
    assert_eq!(f.table.reservation_count(), 0);
    assert_eq!(f.reserve(B, &claim("f", 3), CreateMode::Shared), granted(2));
}

#[test]
fn invalid_requests_are_rejected() {
    let mut f = Fixture::new();
    f.run(A, commit("file", 9, NewLink::Exclusive)).expect("ok");
    for (request, code) in [
        (claim("..", 2), ErrorCode::InvalidArgument),
        (claim(&"x".repeat(256), 2), ErrorCode::NameTooLong),
        (claim("f", 1 << 40), ErrorCode::InvalidArgument),
        (claim("f", ROOT.0), ErrorCode::InvalidArgument),
        (claim_in(InodeId(8), "f", 2), ErrorCode::NotFound),
        (claim_in(InodeId(9), "f", 2), ErrorCode::NotDirectory),
    ] {
        assert_eq!(f.exclusive(A, &request), Attempt::Done(Err(code)));
        f.renew(A, &[request]);
    }
    assert_eq!(
        f.exclusive(SessionId(9), &claim("f", 2)),
        Attempt::Done(Err(ErrorCode::SessionExpired))
    );
    assert_eq!(f.table.reservation_count(), 0);
}

#[test]
fn group_is_inherited_from_a_setgid_directory() {
    let mut f = Fixture::new();
    let request = claim_in(f.make_dir("d"), "f", 2);
    let outcome = f
        .table
        .reserve(&f.metadata, A, &request, CreateMode::Shared, f.now);
    let Attempt::Done(Ok(ReserveOutcome::Reserved(reservation))) = outcome else {
        panic!("{outcome:?}");
    };
    assert_eq!(reservation.gid, 42);
}

#[test]
fn shared_reservation_lasts_until_its_last_holder_leaves() {
    let mut f = Fixture::new();
    assert_eq!(f.exclusive(A, &claim("f", 2)), granted(2));
    assert_eq!(f.reserve(B, &claim("f", 3), CreateMode::Shared), granted(2));
    f.table.abandon(&f.metadata, A, InodeId(2));
    assert_eq!(f.exclusive(A, &claim("f", 4)), TAKEN);
    f.apply(Command::CloseSession(B.0)).expect("ok");
    f.table.drop_ended_sessions(&f.metadata);
    assert_eq!((f.table.reservation_count(), f.table.hold_count), (0, 0));
    assert_eq!(f.exclusive(A, &claim("f", 4)), granted(4));
}

#[test]
fn exclusive_retry_succeeds_after_another_holder_has_committed() {
    let mut f = Fixture::new();
    assert_eq!(f.exclusive(A, &claim("f", 2)), granted(2));
    assert_eq!(f.reserve(B, &claim("f", 3), CreateMode::Shared), granted(2));
    f.run(B, commit("f", 2, NewLink::Shared)).expect("commits");
    assert_eq!(f.exclusive(A, &claim("f", 2)), granted(2));
    assert_eq!((f.table.reservation_count(), f.table.hold_count), (0, 0));
}

#[test]
fn reservation_moves_to_a_new_name() {
    let mut f = Fixture::new();
    assert_eq!(f.exclusive(A, &claim("f", 2)), granted(2));
    assert_eq!(f.exclusive(A, &claim("g", 2)), granted(2));
    f.renew(A, &[claim("f", 2)]);
    assert_eq!(f.exclusive(B, &claim("g", 3)), TAKEN);
    assert_eq!(f.exclusive(B, &claim("f", 3)), granted(3));
    assert_eq!(f.exclusive(A, &claim("f", 2)), TAKEN);
    assert_eq!(f.exclusive(B, &claim("g", 4)), TAKEN);
}

#[test]
fn mutation_in_flight_blocks_its_name() {
    let mut f = Fixture::new();
    let in_flight = f.start(A, mkdir("d"));
    assert_eq!(f.exclusive(B, &claim("d", 2)), Attempt::Blocked);
    assert_eq!(f.exclusive(B, &claim("other", 3)), granted(3));
    f.finish(in_flight).expect("creates");
    assert_eq!(f.exclusive(B, &claim("d", 2)), TAKEN);
}

#[test]
fn changes_of_one_name_take_turns() {
    let mut f = Fixture::new();
    let first = f.prepare(&unlink("name"));
    assert!(f.is_blocked(unlink("name")) && f.is_blocked(rename("name", "other")));
    // The rename has not kept the lock that it could get.
    f.run(B, mkdir("other")).expect("creates");
    f.table.release(&f.metadata, first);
    assert!(!f.is_blocked(unlink("name")));
}

#[test]
fn lease_holder_does_not_wait_for_the_mutation_that_recalls_it() {
    let mut f = Fixture::new();
    f.make_dir("claimed");
    let epoch = f
        .metadata
        .namespace()
        .claim(ROOT)
        .expect("is claimed")
        .epoch;
    let batch = Op::Batch(v1::Batch {
        id: 1,
        writer: A.0,
        changes: vec![v1::LoggedChange {
            directories: vec![v1::ClaimedDirectory { ino: ROOT.0, epoch }],
            request: Some(v1::MutateRequest {
                op: Some(mkdir("logged")),
                ..Default::default()
            }),
            ..Default::default()
        }],
        files: Vec::new(),
    });
    let recalling = ["reserved", "logged"].map(|name| (name, f.prepare(&mkdir(name))));
    assert_eq!(f.exclusive(A, &claim("reserved", 2)), granted(2));
    let in_flight = f.start(A, batch);
    assert_eq!(f.exclusive(B, &claim("other", 3)), Attempt::Blocked);
    f.finish(in_flight).expect("is applied");

    for (name, locks) in recalling {
        assert!(f.is_blocked(rmdir(name)), "{name} is still locked");
        let id = f.next_id(B);
        let Attempt::Done(admitted) = f.admit_locked(id, mkdir(name), locks) else {
            panic!("the mutation is blocked");
        };
        let result = admitted.and_then(|in_flight| f.finish(in_flight));
        assert_eq!(result, Err(ErrorCode::AlreadyExists));
    }
    assert!(f.table.locked.is_empty());
}

#[test]
fn commit_in_flight_keeps_the_name_after_its_reservation_is_dropped() {
    let mut f = Fixture::new();
    assert_eq!(f.exclusive(A, &claim("f", 2)), granted(2));
    let in_flight = f.start(A, commit("f", 2, NewLink::Exclusive));
    f.table.abandon(&f.metadata, A, InodeId(2));
    assert_eq!(f.exclusive(B, &claim("f", 3)), Attempt::Blocked);
    assert!(f.is_blocked(mkdir("f")));
    f.finish(in_flight).expect("commits");
    assert_eq!(f.exclusive(B, &claim("f", 3)), TAKEN);
}

#[test]
fn barrier_releases_only_earlier_proposals() {
    let mut f = Fixture::new();
    let early = f.start(A, mkdir("early"));
    f.table.release_after_barrier(early.locks);
    let barrier = f.table.next_barrier().expect("needed");
    let late = f.start(A, mkdir("late"));
    f.table.release_after_barrier(late.locks);
    assert_eq!(f.exclusive(B, &claim("early", 2)), Attempt::Blocked);
    f.table.barrier_applied(&f.metadata, barrier);
    assert_eq!(f.exclusive(B, &claim("early", 2)), granted(2));
    assert_eq!(f.exclusive(B, &claim("late", 3)), Attempt::Blocked);
    f.apply_mutation(late.id, late.op).expect("creates");
    f.apply_barrier();
    assert_eq!(f.exclusive(B, &claim("late", 3)), TAKEN);
    assert!(f.table.next_barrier().is_none() && f.table.locked.is_empty());
}

#[test]
fn only_own_reservations_keep_a_session_from_removing_a_directory() {
    let mut f = Fixture::new();
    let dir = f.make_dir("d");
    f.make_dir("empty");
    assert_eq!(f.exclusive(A, &claim_in(dir, "f", 2)), granted(2));
    assert_eq!(f.run(A, rmdir("d")), Err(ErrorCode::NotEmpty));
    assert_eq!(f.run(A, rename("empty", "d")), Err(ErrorCode::NotEmpty));
    let pruning = Op::Rmdir(v1::Rmdir {
        parent: ROOT.0,
        name: "d".into(),
        expected_ino: dir.0,
        ..Default::default()
    });
    assert_eq!(f.run(B, pruning), Err(ErrorCode::NotEmpty));
    assert_eq!(f.run(B, rename("d", "d")), Ok(()));

    // The removal must not be checked against the directory that is about to be replaced.
    let in_flight = f.start(A, rename("d", "empty"));
    assert!(f.is_blocked(rmdir("empty")));
    f.finish(in_flight).expect("renames");
    assert_eq!(f.run(A, rmdir("empty")), Err(ErrorCode::NotEmpty));

    let in_flight = f.start(B, rmdir("empty"));
    assert_eq!(f.exclusive(A, &claim_in(dir, "g", 3)), Attempt::Blocked);
    f.finish(in_flight).expect("removes");
    assert_eq!(
        f.exclusive(A, &claim_in(dir, "g", 3)),
        Attempt::Done(Err(ErrorCode::NotFound))
    );
}

#[test]
fn rename_ends_a_reservation_but_its_retry_does_not() {
    let mut f = Fixture::new();
    f.run(B, commit("old", 9, NewLink::Exclusive)).expect("ok");
    assert_eq!(f.exclusive(A, &claim("f", 2)), granted(2));
    assert_eq!(f.run(B, rename("missing", "f")), Err(ErrorCode::NotFound));
    assert_eq!(f.table.reservation_count(), 1);
    let id = f.next_id(B);
    f.run_as(id, rename("old", "f")).expect("renames");
    f.run(B, unlink("f")).expect("unlinks");
    f.renew(A, &[claim("f", 2)]);
    assert_eq!(f.exclusive(B, &claim("f", 3)), granted(3));
    f.run_as(id, rename("old", "f")).expect("cached");
    assert_eq!(f.exclusive(A, &claim("f", 4)), TAKEN);
}

#[test]
fn duplicate_gets_the_result_of_the_original() {
    let mut f = Fixture::new();
    let applied = f.next_id(B);
    f.run_as(applied, mkdir("d")).expect("creates");
    f.run(B, rmdir("d")).expect("removes");
    assert_eq!(f.exclusive(A, &claim("d", 2)), granted(2));
    assert_eq!(f.run_as(applied, mkdir("d")), Ok(()));

    let refused = f.next_id(B);
    assert_eq!(f.run_as(refused, mkdir("d")), Err(ErrorCode::AlreadyExists));
    f.table.abandon(&f.metadata, A, InodeId(2));
    assert_eq!(f.run_as(refused, mkdir("d")), Err(ErrorCode::AlreadyExists));
    assert_eq!(
        f.metadata.namespace().lookup(ROOT, b"d"),
        Err(ErrorCode::NotFound)
    );
}

#[test]
fn renewal_drops_only_reservations_that_the_client_must_know() {
    let mut f = Fixture::new();
    assert_eq!(f.exclusive(A, &claim("kept", 2)), granted(2));
    assert_eq!(f.exclusive(A, &claim("leaked", 3)), granted(3));
    f.now += SECOND;
    f.renew(A, &[]);
    assert_eq!(f.table.reservation_count(), 2);
    f.now += 10 * SECOND;
    f.renew(A, &[claim("kept", 2)]);
    assert_eq!(f.exclusive(B, &claim("kept", 4)), TAKEN);
    assert_eq!(f.exclusive(B, &claim("leaked", 4)), granted(4));
}

#[test]
fn delayed_renewal_restores_neither_committed_nor_abandoned_files() {
    let mut f = Fixture::new();
    f.run(A, commit("f", 2, NewLink::Exclusive)).expect("ok");
    f.run(A, rename("f", "moved")).expect("renames");
    f.table.abandon(&f.metadata, A, InodeId(3));
    f.renew(A, &[claim("f", 2), claim("g", 3), claim("moved", 4)]);
    assert_eq!(f.table.reservation_count(), 0);
}

#[test]
fn recovery_needs_a_barrier_and_a_recent_list_from_every_session() {
    let mut f = Fixture::new();
    let previous_term = f.now;
    f.fail_over();
    f.apply_barrier();
    f.renew(B, &[]);
    f.renew_as_of(A, &[], previous_term);
    assert!(f.table.is_awaited(A));
    assert_eq!(f.exclusive(B, &claim("f", 3)), Attempt::Blocked);
    assert!(f.is_blocked(mkdir("f")));
    f.renew(A, &[claim("f", 2)]);
    assert_eq!(f.exclusive(B, &claim("f", 3)), TAKEN);

    f.fail_over();
    f.now += LeaderSettings::default().reservation_recovery;
    assert_eq!(f.exclusive(B, &claim("f", 3)), Attempt::Blocked);
    f.apply_barrier();
    f.apply_marks();
    assert_eq!(f.exclusive(B, &claim("f", 3)), granted(3));
    f.renew(A, &[claim("f", 2)]);
    assert_eq!(f.exclusive(A, &claim("f", 2)), TAKEN);
}

#[test]
fn overdue_session_loses_only_the_names_that_others_have_used() {
    let mut f = Fixture::new();
    f.fail_over_without_a();
    assert_eq!(f.exclusive(B, &claim("reserved", 9)), granted(9));
    f.table.abandon(&f.metadata, B, InodeId(9));
    f.run(B, mkdir("removed")).expect("is free");
    f.run(B, rmdir("removed")).expect("exists");

    assert!(f.commits_exclusive("unlisted", 2), "needs no list");
    let id = f.next_id(A);
    let early = f.admit(id, commit("removed", 3, NewLink::Exclusive));
    assert!(matches!(early, Attempt::Blocked));
    let listed = [claim("removed", 3), claim("reserved", 4), claim("kept", 5)];
    f.renew(A, &listed);
    f.renew(A, &listed);
    assert_eq!(f.exclusive(B, &claim("kept", 10)), TAKEN);
    assert!(!f.commits_exclusive("removed", 3));
    assert!(!f.commits_exclusive("reserved", 4));
    assert!(f.commits_exclusive("kept", 5));
    assert!(f.commits_exclusive("removed", 6), "is another file");
}

#[test]
fn overdue_session_loses_its_names_in_another_failover_until_they_are_settled() {
    let mut f = Fixture::new();
    f.fail_over_without_a();
    for _ in 0..2 {
        f.fail_over();
        f.apply_barrier();
        f.renew(A, &[claim("lock", 2)]);
        f.renew(B, &[]);
        assert_eq!(f.table.next_marks(f.now), None);
    }
    assert!(!f.commits_exclusive("lock", 2));

    f.renew(A, &[]);
    f.apply_marks();
    f.fail_over();
    f.apply_barrier();
    f.renew(A, &[claim("lock", 3)]);
    assert!(f.commits_exclusive("lock", 3));
}

#[test]
fn reservations_per_session_are_bounded() {
    let mut f = Fixture::new();
    let end = 2 + SESSION_RESERVATIONS_MAX as u64;
    for ino in 2..end {
        assert_eq!(f.exclusive(A, &claim(&ino.to_string(), ino)), granted(ino));
    }
    assert_eq!(
        f.exclusive(A, &claim("more", end)),
        Attempt::Done(Err(ErrorCode::Overloaded))
    );
    f.renew(A, &[claim("more", end)]);
    assert_eq!(f.exclusive(A, &claim("2", 2)), granted(2), "a retry");
    assert_eq!(f.exclusive(B, &claim("more", end + 1)), granted(end + 1));
}

/// Returns a reservation that counts `weight` times.
fn heavy_claim(ino: u64, weight: usize) -> NameReservation {
    NameReservation {
        access_acl: vec![0; (weight - 1) * BYTES_PER_RESERVATION],
        ..claim(&ino.to_string(), ino)
    }
}

#[test]
fn reservations_count_by_their_size() {
    let mut f = Fixture::new();
    let weight = SESSION_RESERVATIONS_MAX / 2;
    f.renew(A, &[2, 3, 4].map(|ino| heavy_claim(ino, weight)));
    assert_eq!(f.table.reservation_count(), 2);
    assert_eq!(
        f.exclusive(A, &claim("more", 5)),
        Attempt::Done(Err(ErrorCode::Overloaded))
    );
    f.table.abandon(&f.metadata, A, InodeId(2));
    assert_eq!(f.exclusive(A, &claim("more", 5)), granted(5));
    f.table.drop_session(A);
    assert_eq!((f.table.reservation_count(), f.table.hold_count), (0, 0));
    assert!(f.table.session_counts.is_empty());
}

#[test]
fn full_table_leaves_each_session_some_reservations() {
    let mut f = Fixture::new();
    for number in 10..14 {
        let session = f.open_session(&crate::test_support::unrestricted(), number);
        let reservation = heavy_claim(number.into(), SESSION_RESERVATIONS_MAX);
        f.renew(session, &[reservation]);
    }
    assert_eq!(f.table.hold_count, RESERVATIONS_MAX);
    let end = 100 + GUARANTEED_RESERVATIONS as u64;
    for ino in 100..end {
        assert_eq!(f.exclusive(A, &claim(&ino.to_string(), ino)), granted(ino));
    }
    assert_eq!(
        f.exclusive(A, &claim("more", end)),
        Attempt::Done(Err(ErrorCode::Overloaded))
    );
}

#[test]
fn credential_cannot_evict_the_history_of_another() {
    let mut f = Fixture::new();
    let credential = Credential::client(CredentialId([3; 16]), AccessScope::default());
    let hostile = f.open_session(&credential, 3);
    assert_eq!(f.exclusive(A, &claim("f", 2)), granted(2));
    let refused = f.next_id(B);
    assert_eq!(f.run_as(refused, mkdir("f")), Err(ErrorCode::AlreadyExists));
    f.table.abandon(&f.metadata, A, InodeId(2));

    assert_eq!(f.exclusive(A, &claim("g", 3)), granted(3));
    for ino in 0..HISTORY_MAX.get() as u64 {
        f.table.abandon(&f.metadata, hostile, InodeId(ino));
        assert_eq!(f.run(hostile, mkdir("g")), Err(ErrorCode::AlreadyExists));
    }
    f.renew(A, &[claim("f", 2)]);
    assert!(!f.table.holds(A, InodeId(2)));
    assert_eq!(f.run_as(refused, mkdir("f")), Err(ErrorCode::AlreadyExists));
}

#[test]
fn list_with_more_lost_reservations_than_a_leader_grants_is_ignored() {
    let mut f = Fixture::new();
    f.fail_over_without_a();
    let lost = (0..=RESERVATIONS_MAX as u64).map(InodeId).collect();
    f.table.finish_renewal(&f.metadata, A, lost, f.now);
    assert!(f.table.is_awaited(A));
    assert_eq!(f.table.recovery.lost_count(A), 0);
}

/// Returns a fixture whose root is sticky, with the file `own` of user 7, the file `committed` and
/// the directory `dir` of root, and the name `reserved` that root has reserved.
fn sticky_fixture() -> Fixture {
    let mut f = Fixture::new();
    f.make_dir("dir");
    for (name, ino) in [("own", 8), ("committed", 9)] {
        f.run(A, commit(name, ino, NewLink::Exclusive)).expect("ok");
    }
    for (ino, uid) in [(ROOT, 0), (InodeId(8), 7), (InodeId(9), 0)] {
        let attrs = SetAttr {
            mode: Some(0o1777),
            uid: Some(uid),
            ..SetAttr::default()
        };
        f.run(A, Op::SetAttr(set_attr_to_wire(ino, &attrs)))
            .expect("ok");
    }
    assert_eq!(f.exclusive(A, &claim("reserved", 2)), granted(2));
    f
}

#[test]
fn sticky_bit_protects_committed_and_reserved_names() {
    let mut f = sticky_fixture();
    f.caller_uid = 7;
    for op in [
        rename("own", "reserved"),
        rename("own", "committed"),
        rename("committed", "free"),
        unlink("committed"),
        rmdir("dir"),
    ] {
        assert_eq!(f.run(B, op), Err(ErrorCode::NotPermitted));
    }
    f.run(B, rename("own", "free")).expect("is the owner");

    // The entry cannot be replaced between the check and the removal.
    let in_flight = f.start(B, unlink("free"));
    f.caller_uid = 0;
    assert!(f.is_blocked(rename("committed", "free")));
    f.finish(in_flight).expect("is the owner");
    f.run(B, rename("committed", "reserved")).expect("is root");
}

#[test]
fn mapped_identity_cannot_replace_a_reserved_name_by_claiming_to_be_root() {
    let mut f = sticky_fixture();
    let scope = AccessScope {
        identity: IdentityMapping::Fixed { uid: 7, gid: 7 },
        ..AccessScope::default()
    };
    let open = Command::OpenSession(v1::LogOpenSession {
        client_id: id_bytes(&[3; 16]),
        description: String::new(),
        credential: Some((&Credential::client(CredentialId([3; 16]), scope)).into()),
    });
    f.apply(open).expect("opens");
    let mapped = SessionId(3);
    assert_eq!(
        f.run(mapped, rename("own", "reserved")),
        Err(ErrorCode::NotPermitted)
    );
    f.run(mapped, rename("own", "free")).expect("is the owner");
}
