//! The table of name reservations, which keep the names of new files between `open` and their first
//! commit. It does no I/O and reads no clock: the caller passes the applied metadata and the time.
//! "Who may create a name" in `docs/metadata.md` gives an overview.
//!
//! # Why only one `O_EXCL` create of a name succeeds
//!
//! A name is taken if it is in the metadata or reserved. A mutation is checked before it is
//! proposed, but changes the metadata only when it is applied. In between it holds **name locks**
//! on the entries that it may change and on the directory that it may remove. No reservation is
//! granted and no other mutation is checked for a locked name, so a check stays valid until its
//! mutation is applied.
//!
//! If the outcome of a proposal is unknown, its locks are held until a **barrier** is applied. That
//! is an empty command that was proposed later, so the earlier proposal has then been applied or
//! never will be. A leader also begins its term with a barrier, because a node that regains its
//! quorum may still commit proposals from before it lost the quorum.
//!
//! A reservation is *live* while its inode does not exist. Only live reservations count, so it does
//! not matter how late the reservation of a committed file is removed.
//!
//! The metadata must be read after the table was locked. The metadata then includes every mutation
//! that has released its name locks, and all other mutations still hold their locks. In the
//! opposite order, a mutation could be applied and unlock its name in between, and the name would
//! seem free.
//!
//! # Removed directories
//!
//! A client cannot list the reservations of other sessions, so they do not keep it from removing a
//! directory. `RemoveTree` ignores the session's own reservations too. No name can be reserved there
//! afterwards, and the first commit of a reserved file fails with `NotFound`. The removals that no
//! user has asked for spare a directory with any reservation: those of the leader, and the
//! conditional ones with which the S3 gateway prunes empty directories.
//!
//! # Renewals
//!
//! Every session renewal lists the session's reservations. The table restores the listed ones that
//! it lacks, and drops those that are no longer listed. A new leader blocks all decisions until
//! each session that may hold reservations has sent a list that it built in this term, or until a
//! deadline. `super::recovery` explains what happens to the reservations of a session that misses
//! the deadline.
//!
//! # Exclusive leases
//!
//! The holder of an exclusive lease reserves names locally. It reports such a reservation only if
//! the file stays uncommitted until a renewal, or if the lease is recalled. The commit of such a
//! file, like a write-behind batch, carries the *claim* on its directory, a fencing token that came
//! with the lease. The commit or batch fails if the lease has ended without the holder's answer,
//! and another session has changed or reserved one of its names since.
//!
//! # Restricted credentials
//!
//! The requests of a restricted credential are authorized before the table is consulted, so that
//! they neither reveal nor lock names that the credential cannot reach. They can reserve and create
//! only inode numbers that are leased to the credential, or that belong to a reservation that the
//! credential may share.

#[cfg(test)]
mod tests;

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use dfs_fsm::{AccessChecker, ApplyError, LEADER_SESSION, MetaState};
use dfs_lease::DentryName;
use dfs_proto::{
    footprint::{Atomicity, Footprint, NameUse, NewEntry, OldEntry},
    v1::{self, mutate_request::Op, new_inode::Link},
};
use dfs_types::{
    Attr, ErrorCode, FileKind, InodeId, SessionId, SubvolumeId,
    acl::InitialPermissions,
    commit::{CommitPrecondition, FileCommit, LOCAL_RESERVATIONS_MAX, NameReservation},
    credential::Credential,
    subvolume::Usage,
};

use super::{
    history::DecisionHistory,
    mutation_id::MutationId,
    name_locks::{LockMode, LockTarget, NameLockTable, NameLocks},
    recovery::{ReservationFate, ReservationRecovery},
    sticky::RemovingUser,
};
use crate::leader::{LeaderError, LeaderSettings, clients::shares::share_usage};

/// Maximum number of reservations per session, and over all sessions of a restricted credential.
const SESSION_RESERVATIONS_MAX: usize = 1 << 16;
/// Maximum number of reservations over all sessions. One takes about 400 bytes, and at most 1,200.
const RESERVATIONS_MAX: usize = 1 << 18;
/// Number of reservations that a session, or a restricted credential, gets even if others have
/// filled the table.
const GUARANTEED_RESERVATIONS: usize = LOCAL_RESERVATIONS_MAX;
/// For the limits above, a reservation counts as one more for every this many bytes of its name and
/// its ACL.
const BYTES_PER_RESERVATION: usize = 512;
/// The set-group-id bit of a mode.
const MODE_SETGID: u32 = 0o2000;

/// An inode number that no inode has. The state machine does not know about reservations, so the
/// leader refuses one file of a commit by replacing it with an empty commit for this inode, which
/// fails. The failure is then part of the replicated result, and a retry gets the same result.
const REFUSED_INODE: InodeId = InodeId(0);

/// Like [`REFUSED_INODE`], for a file that its credential may not create.
const DENIED_INODE: InodeId = InodeId(u64::MAX);

/// An epoch that no claim on a directory has. The leader sets it to make a change of a batch fail.
const BROKEN_CLAIM_EPOCH: u64 = 0;

/// The behavior of a create if the name is taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CreateMode {
    /// The create fails (`O_EXCL`).
    Exclusive,
    /// The create opens the file that has the name.
    Shared,
}

/// The result of a successful reservation request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReserveOutcome {
    /// The session holds this reservation, possibly together with other sessions.
    Reserved(NameReservation),
    /// A committed inode has the name.
    Existing(Attr),
}

/// The result of an operation that may have to wait.
#[derive(PartialEq, Eq, Debug)]
pub enum Attempt<T> {
    /// The operation is complete.
    Done(T),
    /// A name is locked, or the recovery is incomplete. Nothing has changed.
    Blocked,
}

/// What a mutation in progress holds in the table. It must be passed to
/// [`ReservationTable::release`] or [`ReservationTable::release_after_barrier`].
#[derive(Debug, Default)]
#[must_use]
pub struct MutationLocks {
    names: NameLocks,
    /// The files that the mutation creates, by session and inode. Their reservations end when the
    /// mutation is applied.
    created: Vec<(SessionId, InodeId)>,
}

impl MutationLocks {
    /// Returns whether there is nothing to release.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.names.is_empty() && self.created.is_empty()
    }

    /// Returns whether the mutation has been admitted, and so may be in the Raft log.
    #[must_use]
    pub fn is_proposed(&self) -> bool {
        self.names.mode() == LockMode::Proposed
    }
}

/// A client's mutation on its way to the Raft log.
#[derive(Debug)]
pub struct Mutation {
    /// Identifies it across retries.
    pub id: MutationId,
    /// The client has received the responses up to this sequence number.
    pub acked: u64,
    /// The operation, which the leader may change before it is proposed.
    pub op: Op,
    /// The user for whom the sticky bit is enforced; 0 is exempt.
    pub caller_uid: u32,
}

/// The proposals that a barrier settles: those whose outcome was unknown when the barrier was
/// proposed.
#[derive(Debug)]
pub struct ProposalBarrier {
    proposals: usize,
}

#[derive(Debug)]
struct ReservedName {
    reservation: NameReservation,
    /// Never empty.
    holders: Vec<SessionId>,
}

impl ReservedName {
    fn is_foreign(&self, metadata: &MetaState, session: SessionId) -> bool {
        self.holders != [session] && is_live(metadata, &self.reservation)
    }
}

/// One session's hold on a reservation. Several sessions hold the same reservation if they create
/// the same name without `O_EXCL`.
#[derive(Debug)]
struct ReservationHold {
    entry: DentryName,
    /// When the client last requested or listed the reservation.
    confirmed: Instant,
    /// See [`weight_of`].
    weight: usize,
}

#[derive(Debug)]
enum UndecidedProposal {
    /// Whatever this node proposed before the term began.
    BeforeTerm,
    Mutation(MutationLocks),
}

/// Reserved names, and the locks of the mutations in flight.
#[derive(Debug)]
pub struct ReservationTable {
    names: BTreeMap<DentryName, ReservedName>,
    holds: BTreeMap<SessionId, BTreeMap<InodeId, ReservationHold>>,
    /// The number of holds, each counted with its weight.
    hold_count: usize,
    /// The part of `hold_count` of each session in `holds`.
    session_counts: BTreeMap<SessionId, usize>,
    locked: NameLockTable,
    /// Oldest first.
    undecided: VecDeque<UndecidedProposal>,
    history: DecisionHistory,
    recovery: ReservationRecovery,
    term_start: Instant,
    grace: Duration,
}

impl ReservationTable {
    /// Creates the table of a term that began at `term_start`.
    #[must_use]
    pub fn new(metadata: &MetaState, settings: &LeaderSettings, term_start: Instant) -> Self {
        Self {
            names: BTreeMap::new(),
            holds: BTreeMap::new(),
            hold_count: 0,
            session_counts: BTreeMap::new(),
            locked: NameLockTable::default(),
            undecided: VecDeque::from([UndecidedProposal::BeforeTerm]),
            history: DecisionHistory::default(),
            recovery: ReservationRecovery::new(
                metadata,
                term_start + settings.reservation_recovery,
            ),
            term_start,
            grace: settings.reservation_grace,
        }
    }

    /// Reserves a name for `session`. Idempotent. If the session has reserved another name for the
    /// same inode, that reservation moves to this name.
    pub fn reserve(
        &mut self,
        metadata: &MetaState,
        session: SessionId,
        request: &NameReservation,
        mode: CreateMode,
        now: Instant,
    ) -> Attempt<Result<ReserveOutcome, LeaderError>> {
        let request = match self.authorize(metadata, session, request) {
            Ok(request) => request,
            Err(error) => return Attempt::Done(Err(LeaderError::Rejected(error))),
        };
        let request = request.as_ref();
        let parent = match check_request(metadata, session, request) {
            Ok(parent) => parent,
            Err(error) => return Attempt::Done(Err(error)),
        };
        let mut reservation = request.clone();
        if parent.mode & MODE_SETGID != 0 {
            reservation.gid = parent.gid;
        }
        let default_acl = metadata.namespace().default_acl(request.parent);
        let permissions =
            InitialPermissions::new(request.mode, request.umask, default_acl.as_ref());
        reservation.mode = permissions.mode;
        reservation.access_acl = permissions
            .access_acl
            .map_or_else(Vec::new, |acl| acl.encode());
        if !is_live(metadata, request) {
            // A retry: a session that shares the reservation has committed the file since.
            return Attempt::Done(Ok(ReserveOutcome::Reserved(reservation)));
        }
        if let Ok(existing) = metadata.namespace().lookup(request.parent, &request.name) {
            return Attempt::Done(match mode {
                CreateMode::Exclusive => Err(name_taken(request)),
                CreateMode::Shared => Ok(ReserveOutcome::Existing(existing)),
            });
        }
        if let Err(error) = metadata
            .namespace()
            .check_creatable(request.parent, &request.name)
        {
            return Attempt::Done(Err(LeaderError::Rejected(error)));
        }
        let entry = entry_of(request);
        if self.is_recovering() || self.is_locked(&entry) {
            return Attempt::Blocked;
        }
        if let Some(earlier) = self.live_reservation(metadata, &entry) {
            if mode == CreateMode::Exclusive && earlier.ino != request.ino {
                return Attempt::Done(Err(name_taken(request)));
            }
            if let Some(credential) = metadata.cluster().sessions().restricted_credential(session)
                && !may_share(credential, earlier)
            {
                let code = ErrorCode::PermissionDenied;
                let error = entry_error(request.parent, &request.name, code);
                return Attempt::Done(Err(LeaderError::Rejected(error)));
            }
            reservation = earlier.clone();
        } else if let Err(error) = self.check_subvolume(metadata, session, request) {
            return Attempt::Done(Err(LeaderError::Rejected(error)));
        }
        if !self.has_room(metadata, session, &reservation) {
            return Attempt::Done(Err(LeaderError::TooManyReservations));
        }
        self.history.forget_end(metadata, session, reservation.ino);
        self.add_hold(session, &reservation, now);
        self.recovery.record_uses(session, [&entry]);
        Attempt::Done(Ok(ReserveOutcome::Reserved(reservation)))
    }

    /// For a new reservation, checks that the file fits into the inode quota, so that open(2) fails
    /// instead of close(2). Uncommitted files do not count towards the quota, so the commit checks
    /// it again. For a reservation that moves to another name, checks that the file stays in its
    /// subvolume.
    fn check_subvolume(
        &self,
        metadata: &MetaState,
        session: SessionId,
        request: &NameReservation,
    ) -> Result<(), ApplyError> {
        let target = subvolume_id(metadata, request.parent);
        let Some(hold) = self.hold(session, request.ino) else {
            let new_file = Usage {
                bytes: 0,
                inodes: 1,
            };
            return metadata.namespace().check_quota(target, new_file);
        };
        let source = hold.entry.dir;
        if subvolume_id(metadata, source) != target && metadata.namespace().getattr(source).is_ok()
        {
            return Err(ApplyError::CrossSubvolume {
                ino: request.ino,
                parent: request.parent,
            });
        }
        Ok(())
    }

    /// Applies the scope of the session's credential to a reservation.
    fn authorize<'r>(
        &self,
        metadata: &MetaState,
        session: SessionId,
        request: &'r NameReservation,
    ) -> Result<Cow<'r, NameReservation>, ApplyError> {
        let Some(credential) = metadata.cluster().sessions().restricted_credential(session) else {
            return Ok(Cow::Borrowed(request));
        };
        let checker = AccessChecker::new(metadata, credential);
        let request = checker.authorize_reservation(request)?;
        let ino = request.ino;
        // A session that shares the reservation may have committed the file.
        if self.may_create(metadata, session, ino, &entry_of(&request))
            || checker.check_reachable(ino).is_ok()
        {
            Ok(Cow::Owned(request))
        } else {
            Err(ApplyError::InodeNotLeased { ino })
        }
    }

    /// Returns whether `session` may use the inode number `ino` for a new file at `entry`. The
    /// caller checks that the session may create files in that directory.
    fn may_create(
        &self,
        metadata: &MetaState,
        session: SessionId,
        ino: InodeId,
        entry: &DentryName,
    ) -> bool {
        let Some(credential) = metadata.cluster().sessions().restricted_credential(session) else {
            return true;
        };
        metadata.namespace().is_leased_to(credential.id, ino)
            || self.holds(session, ino)
            || self
                .live_reservation(metadata, entry)
                .is_some_and(|shared| shared.ino == ino && may_share(credential, shared))
    }

    /// Returns whether `session` is a holder of the reservation for `ino`.
    #[must_use]
    pub fn holds(&self, session: SessionId, ino: InodeId) -> bool {
        self.hold(session, ino).is_some()
    }

    /// Removes `session` from the holders of the reservation for `ino`. The name stays reserved
    /// while other sessions hold it.
    pub fn abandon(&mut self, metadata: &MetaState, session: SessionId, ino: InodeId) {
        self.remove_hold(session, ino);
        self.history.record_end(metadata, session, ino);
    }

    /// Removes `session` from the holders of all reservations. A renewal can restore them.
    pub fn abandon_all(&mut self, session: SessionId) {
        let holds = self
            .holds
            .get(&session)
            .into_iter()
            .flat_map(|holds| holds.keys());
        for ino in holds.copied().collect::<Vec<_>>() {
            self.remove_hold(session, ino);
        }
    }

    /// Locks the names that a mutation may change, before its recalls. `footprint` is the part of
    /// the mutation's footprint that its credential may change. A batch is never blocked; see
    /// `super::name_locks`.
    pub fn lock_names(&mut self, footprint: &Footprint) -> Attempt<MutationLocks> {
        let targets: Vec<_> = entry_locks(footprint).collect();
        if footprint.atomicity() != Atomicity::LogPrefix
            && targets.iter().any(|target| self.locked.is_locked(target))
        {
            return Attempt::Blocked;
        }
        Attempt::Done(MutationLocks {
            names: self.locked.lock(targets, LockMode::Preparing),
            created: Vec::new(),
        })
    }

    /// Checks a mutation against the scope of its credential, the sticky bit and the reservations,
    /// and upgrades the `locks` that it has from [`Self::lock_names`].
    ///
    /// A commit is never refused as a whole. If the name of one of its new files is reserved for
    /// another inode, that file's part is rewritten to fail or to go to the trash, as if the name
    /// existed.
    pub fn admit(
        &mut self,
        metadata: &MetaState,
        mutation: &mut Mutation,
        footprint: &Footprint,
        locks: &mut MutationLocks,
    ) -> Attempt<Result<(), ApplyError>> {
        let MutationId { session, seq } = mutation.id;
        // For a duplicate request, or one of an ended session, the state machine returns a cached
        // result or an error and changes nothing. No check is needed.
        let is_decided = metadata
            .cluster()
            .session(session)
            .is_none_or(|session| seq <= session.acked || session.has_outcome(seq));
        if is_decided {
            return Attempt::Done(Ok(()));
        }
        if let Some(error) = self.history.refusal(metadata, mutation.id) {
            return Attempt::Done(Err(error));
        }

        let checker = metadata
            .cluster()
            .sessions()
            .restricted_credential(session)
            .map(|credential| AccessChecker::new(metadata, credential));
        // The credential may have gained access to further names since they were first locked.
        let permitted = checker
            .as_ref()
            .map(|checker| checker.permitted_part(footprint, |ino| self.holds(session, ino)));
        let footprint = permitted.as_ref().unwrap_or(footprint);
        let user = RemovingUser::new(metadata, session, mutation.caller_uid);
        let is_pruning = matches!(&mutation.op, Op::Rmdir(op) if op.expected_ino != 0);
        let holder = (!is_pruning).then_some(session);
        let (conditions, targets) = NameCondition::of(metadata, footprint, user, holder);
        if targets.iter().any(|target| self.locked.is_proposed(target)) {
            return Attempt::Blocked;
        }
        // A commit waits for the recovery only if it requires a free name. For any other new file,
        // the client has already reserved the name.
        let mut files = mutation.op.files().iter();
        if self.is_recovering()
            && (!conditions.is_empty() || files.any(v1::FileCommit::requires_free_name))
        {
            return Attempt::Blocked;
        }
        let mut files = mutation.op.files().iter();
        if !matches!(mutation.op, Op::Batch(_))
            && files.any(|file| self.fate(metadata, session, file) == ReservationFate::Doubtful)
        {
            return Attempt::Blocked;
        }
        let denial = checker
            .as_ref()
            .and_then(|checker| checker.authorize(&mutation.op).err());
        let mut violations = conditions
            .iter()
            .filter_map(|(entry, condition)| self.violation(metadata, entry, *condition));
        if let Some(error) = denial.or_else(|| violations.next()) {
            self.history
                .record_refusal(metadata, mutation.id, error.clone());
            return Attempt::Done(Err(error));
        }

        match &mut mutation.op {
            Op::Batch(batch) => self.break_contested_claims(metadata, session, footprint, batch),
            op => {
                for file in op.files_mut() {
                    self.admit_file(metadata, session, checker.as_ref(), file);
                }
            }
        }
        let created = mutation
            .op
            .files()
            .iter()
            .filter(|file| file.create.is_some());
        locks.created = created.map(|file| (session, InodeId(file.ino))).collect();
        let changed = footprint.names().iter().filter(|name| name.is_changed());
        self.recovery
            .record_uses(session, changed.map(|name| &name.entry));
        self.locked.unlock(std::mem::take(&mut locks.names));
        locks.names = self.locked.lock(targets, LockMode::Proposed);
        Attempt::Done(Ok(()))
    }

    /// Like [`Self::admit`], for removals that the leader makes by itself. Returns the names that
    /// must not be removed, because they are directories that contain reserved names.
    pub fn admit_removals(
        &mut self,
        metadata: &MetaState,
        footprint: &Footprint,
        locks: &mut MutationLocks,
    ) -> Attempt<Vec<DentryName>> {
        let root = RemovingUser::new(metadata, LEADER_SESSION, 0);
        let (mut conditions, targets) = NameCondition::of(metadata, footprint, root, None);
        if self.is_recovering() || targets.iter().any(|target| self.locked.is_proposed(target)) {
            return Attempt::Blocked;
        }
        conditions
            .retain(|(entry, condition)| self.violation(metadata, entry, *condition).is_some());
        self.locked.unlock(std::mem::take(&mut locks.names));
        locks.names = self.locked.lock(targets, LockMode::Proposed);
        Attempt::Done(
            conditions
                .into_iter()
                .map(|(entry, _)| entry.clone())
                .collect(),
        )
    }

    /// Returns the error for an operation if `entry` does not meet `condition`.
    fn violation(
        &self,
        metadata: &MetaState,
        entry: &DentryName,
        condition: NameCondition,
    ) -> Option<ApplyError> {
        let code = match condition {
            NameCondition::OwnedBy(user) => {
                let owner = match metadata.namespace().lookup(entry.dir, &entry.name) {
                    Ok(attr) => attr.uid,
                    Err(_) => self.live_reservation(metadata, entry)?.uid,
                };
                (!user.acts_as(owner)).then_some(ErrorCode::NotPermitted)
            }
            NameCondition::Unreserved => self
                .live_reservation(metadata, entry)
                .map(|_| ErrorCode::AlreadyExists),
            NameCondition::NothingReservedIn { dir, holder } => self
                .names_in(dir)
                .filter(|name| holder.is_none_or(|holder| name.holders.contains(&holder)))
                .any(|name| is_live(metadata, &name.reservation))
                .then_some(ErrorCode::NotEmpty),
        };
        Some(entry_error(entry.dir, &entry.name, code?))
    }

    /// Checks one file of a commit against the reservations, and rewrites it if it must fail or go
    /// to the trash.
    fn admit_file(
        &self,
        metadata: &MetaState,
        session: SessionId,
        checker: Option<&AccessChecker<'_>>,
        file: &mut v1::FileCommit,
    ) {
        let Some(new) = &file.create else {
            return;
        };
        let ino = InodeId(file.ino);
        let is_writable = checker.is_none_or(|checker| {
            checker
                .check_writable_directory(InodeId(new.parent))
                .is_ok()
        });
        if checker.is_some_and(|checker| checker.check_reachable(ino).is_err()) {
            // If the session may not write to the directory, it may not join a reservation there
            // either. No reservation has the parent 0, so `may_create` then accepts only the
            // session's own inode numbers.
            let parent = if is_writable { new.parent } else { 0 };
            if !self.may_create(metadata, session, ino, &entry_key(parent, &new.name)) {
                // The commit now fails like that of a file that the session cannot reach.
                file.create = None;
                return;
            }
        }
        if !is_writable {
            return;
        }
        if self.fate(metadata, session, file) == ReservationFate::Lost {
            *file = refused_commit();
        } else if self.replaces_sticky_reservation(metadata, session, file) {
            *file = denied_commit();
        } else {
            self.settle_claim(metadata, session, file);
            self.divert_if_reserved(metadata, file);
        }
    }

    /// Returns whether `file` would take its name from an uncommitted file that the sticky bit
    /// protects. The state machine applies the same rule, but knows only committed files.
    fn replaces_sticky_reservation(
        &self,
        metadata: &MetaState,
        session: SessionId,
        file: &v1::FileCommit,
    ) -> bool {
        let Some(new) = file
            .create
            .as_ref()
            .filter(|new| new.link() == Link::Replacing)
        else {
            return false;
        };
        let name = NameUse {
            entry: entry_key(new.parent, &new.name),
            old: OldEntry::Unlinked,
            new: NewEntry::Created,
        };
        // A commit does not say which user makes it, so it has all rights of its credential.
        let user = RemovingUser::new(metadata, session, 0);
        self.live_reservation(metadata, &name.entry)
            .is_some_and(|reserved| user.must_own(metadata, &name) && !user.acts_as(reserved.uid))
    }

    /// If `file` is created with `O_EXCL`, returns whether its reservation has survived the last
    /// failover. Any other file only needs a name that is free now, and is always `Kept`.
    fn fate(
        &self,
        metadata: &MetaState,
        session: SessionId,
        file: &v1::FileCommit,
    ) -> ReservationFate {
        let ino = InodeId(file.ino);
        // A commit with a precondition is fenced by that precondition instead.
        let Some(new) = file
            .create
            .as_ref()
            .filter(|new| new.link() == Link::Exclusive && file.precondition.is_none())
        else {
            return ReservationFate::Kept;
        };
        match self
            .recovery
            .fate(session, ino, &entry_key(new.parent, &new.name))
        {
            ReservationFate::Kept => ReservationFate::Kept,
            _ if self.holds(session, ino) || metadata.namespace().getattr(ino).is_ok() => {
                ReservationFate::Kept
            }
            fate => fate,
        }
    }

    /// Removes the claim, which is the precondition, from the commit of a locally reserved name.
    /// The claim stays only if another session may have interfered with a file that needs this
    /// fence, such as one created with `O_EXCL`.
    fn settle_claim(&self, metadata: &MetaState, session: SessionId, file: &mut v1::FileCommit) {
        let (Some(CommitPrecondition::Claimed(claim)), Some(new)) =
            (file.precondition.as_ref().map(Into::into), &mut file.create)
        else {
            return;
        };
        let ino = InodeId(file.ino);
        let is_uncontested =
            metadata
                .namespace()
                .claim_covers(InodeId(new.parent), claim, &new.name)
                && self
                    .live_reservation(metadata, &entry_key(new.parent, &new.name))
                    .is_none();
        if self.holds(session, ino) || is_uncontested || metadata.namespace().getattr(ino).is_ok() {
            file.precondition = None;
        } else if new.link() == Link::Shared {
            // Without `O_EXCL`, the file is not a lock file, so it only needs a name that is free
            // now. `Exclusive` makes the commit fail if the name is taken, where `Shared` would
            // silently put the file into the trash.
            new.set_link(Link::Exclusive);
            file.precondition = None;
        }
    }

    /// Makes the changes of a batch fail that conflict with other sessions' reservations, by
    /// invalidating their claims. A change conflicts if it uses a reserved name. Only the
    /// directories that the `permitted` part of the footprint claims are checked, so that the
    /// outcome does not reveal names in directories that the credential cannot reach.
    fn break_contested_claims(
        &self,
        metadata: &MetaState,
        session: SessionId,
        permitted: &Footprint,
        batch: &mut v1::Batch,
    ) {
        let is_foreign = |name: &ReservedName| name.is_foreign(metadata, session);
        let mut contested = permitted.claims().clone();
        contested.retain(|dir| self.names_in(*dir).any(is_foreign));
        if contested.is_empty() {
            return;
        }
        let is_reserved = |entry: &DentryName| {
            contested.contains(&entry.dir) && self.names.get(entry).is_some_and(is_foreign)
        };
        let mut files = batch.files.iter();
        for change in &mut batch.changes {
            let conflicts = match change.op() {
                Some(op) => Footprint::of(op)
                    .names()
                    .iter()
                    .any(|name| is_reserved(&name.entry)),
                None => files
                    .next()
                    .and_then(|file| file.create.as_ref())
                    .is_some_and(|new| is_reserved(&entry_key(new.parent, &new.name))),
            };
            for dir in change.directories.iter_mut().filter(|_| conflicts) {
                dir.epoch = BROKEN_CLAIM_EPOCH;
            }
        }
    }

    /// Whether `session` is the only holder of all reservations in `dir`. It then knows which names
    /// are free there, and can reserve further ones locally.
    #[must_use]
    pub fn is_sole_creator(&self, metadata: &MetaState, session: SessionId, dir: InodeId) -> bool {
        let mut names = self.names_in(dir);
        !self.is_recovering()
            && !names
                .by_ref()
                .take(LOCAL_RESERVATIONS_MAX)
                .any(|name| name.is_foreign(metadata, session))
            && names.next().is_none()
    }

    /// Returns whether it is certain that no session has reserved `name` at the leader.
    #[must_use]
    pub fn is_unreserved(&self, name: &DentryName) -> bool {
        !self.is_recovering() && !self.names.contains_key(name)
    }

    fn names_in(&self, dir: InodeId) -> impl Iterator<Item = &ReservedName> {
        let names = self.names.range(DentryName::new(dir, b"")..);
        names.map_while(move |(entry, name)| (entry.dir == dir).then_some(name))
    }

    fn divert_if_reserved(&self, metadata: &MetaState, file: &mut v1::FileCommit) {
        let ino = InodeId(file.ino);
        let requires_free_name = file.requires_free_name();
        let Some(new) = &mut file.create else {
            return;
        };
        let is_taken = self
            .live_reservation(metadata, &entry_key(new.parent, &new.name))
            .is_some_and(|reservation| reservation.ino != ino);
        if !is_taken || metadata.namespace().getattr(ino).is_ok() {
            return;
        }
        match new.link() {
            Link::Exclusive => *file = refused_commit(),
            Link::Shared => new.set_link(Link::Trash),
            Link::Replacing if requires_free_name => *file = refused_commit(),
            // Like a rename, a replacing commit ends the reservation.
            Link::Replacing | Link::None | Link::Trash => {}
        }
    }

    /// Unlocks the names of a mutation that has been applied or never will be, and removes the
    /// reservations that it has ended.
    pub fn release(&mut self, metadata: &MetaState, locks: MutationLocks) {
        let was_proposed = locks.is_proposed();
        let targets = self.locked.unlock(locks.names);
        if !was_proposed {
            return;
        }
        for (session, ino) in locks.created {
            if let Some(hold) = self.hold(session, ino)
                && metadata.namespace().getattr(ino).is_ok()
            {
                self.remove_name(&hold.entry.clone());
            }
        }
        for target in targets {
            // A rename or a replacing commit has given a reserved name to another inode.
            if let LockTarget::Entry(entry) = target
                && self.names.contains_key(&entry)
                && metadata.namespace().lookup(entry.dir, &entry.name).is_ok()
            {
                for (session, ino) in self.remove_name(&entry) {
                    self.history.record_end(metadata, session, ino);
                }
            }
        }
    }

    /// Keeps the locks of a mutation whose outcome is unknown until the next barrier.
    pub fn release_after_barrier(&mut self, locks: MutationLocks) {
        self.undecided.push_back(UndecidedProposal::Mutation(locks));
    }

    /// Returns the barrier to propose, if one is needed. At most one may be in flight.
    #[must_use]
    pub fn next_barrier(&self) -> Option<ProposalBarrier> {
        let proposals = self.undecided.len();
        (proposals > 0).then_some(ProposalBarrier { proposals })
    }

    /// Releases the locks of the proposals that preceded `barrier`.
    pub fn barrier_applied(&mut self, metadata: &MetaState, barrier: ProposalBarrier) {
        let decided: Vec<_> = self.undecided.drain(..barrier.proposals).collect();
        for proposal in decided {
            match proposal {
                UndecidedProposal::BeforeTerm => {}
                UndecidedProposal::Mutation(locks) => self.release(metadata, locks),
            }
        }
    }

    /// Begins to reconcile the table with the reservations that the client of `session` held at the
    /// time `captured`. Returns the listed reservations that the table lacks. Pass each to
    /// [`Self::restore`], and then call [`Self::finish_renewal`]. The table may be unlocked between
    /// these calls.
    pub fn begin_renewal<'r>(
        &mut self,
        session: SessionId,
        listed: &'r [NameReservation],
        captured: Instant,
    ) -> Vec<&'r NameReservation> {
        if let Some(holds) = self.holds.get_mut(&session) {
            for reservation in listed {
                if let Some(hold) = holds.get_mut(&reservation.ino)
                    && hold.entry.dir == reservation.parent
                    && *hold.entry.name == *reservation.name
                {
                    hold.confirmed = hold.confirmed.max(captured);
                }
            }
            // Drop the reservations that the client no longer lists, but only after a grace period.
            // The client may have built its list while the response that granted a reservation was
            // in flight, and the renewal itself takes time to arrive.
            let leaked: Vec<InodeId> = holds
                .iter()
                .filter(|(_, hold)| hold.confirmed + self.grace < captured)
                .map(|(ino, _)| *ino)
                .collect();
            for ino in leaked {
                self.remove_hold(session, ino);
            }
        }
        let is_unknown = |listed: &&NameReservation| !self.holds(session, listed.ino);
        listed.iter().filter(is_unknown).collect()
    }

    /// Restores a reservation that `session` has listed, if that is allowed. Adds its inode to
    /// `lost` if another session may have had the name in the meantime.
    pub fn restore(
        &mut self,
        metadata: &MetaState,
        session: SessionId,
        reservation: &NameReservation,
        captured: Instant,
        lost: &mut BTreeSet<InodeId>,
    ) {
        let ino = reservation.ino;
        if self.holds(session, ino) {
            return;
        }
        if self.recovery.fate(session, ino, &entry_of(reservation)) != ReservationFate::Kept {
            lost.insert(ino);
        } else if let Ok(reservation) = self.authorize(metadata, session, reservation)
            && self.may_restore(metadata, session, &reservation)
        {
            self.add_hold(session, &reservation, captured);
        }
    }

    /// Records that the list of `session` is reconciled, and that the reservations for `lost` are
    /// lost.
    pub fn finish_renewal(
        &mut self,
        metadata: &MetaState,
        session: SessionId,
        lost: BTreeSet<InodeId>,
        captured: Instant,
    ) {
        let lost_count = |other: SessionId| {
            if other == session {
                lost.len()
            } else {
                self.recovery.lost_count(other)
            }
        };
        // No leader grants that many reservations, so the list is false. If it is ignored, this
        // session's reservations stay in doubt, and no other session is affected.
        let is_excessive =
            !lost.is_empty() && share_usage(metadata, session, lost_count) > RESERVATIONS_MAX;
        // A list from before this term may lack reservations that the previous leader granted
        // afterwards.
        if captured >= self.term_start && !is_excessive {
            self.recovery.record_list(session, lost);
        }
    }

    fn may_restore(
        &self,
        metadata: &MetaState,
        session: SessionId,
        reservation: &NameReservation,
    ) -> bool {
        let ino = reservation.ino;
        if self.history.has_ended(metadata, session, ino) {
            return false;
        }
        let entry = entry_of(reservation);
        self.has_room(metadata, session, reservation)
            && check_request(metadata, session, reservation).is_ok()
            && metadata
                .namespace()
                .check_creatable(entry.dir, &entry.name)
                .is_ok()
            && is_live(metadata, reservation)
            && metadata.namespace().lookup(entry.dir, &entry.name).is_err()
            && self
                .live_reservation(metadata, &entry)
                .is_none_or(|other| other.ino == ino)
    }

    /// Returns whether this leader lacks a list of the reservations of `session`.
    #[must_use]
    pub fn is_awaited(&self, session: SessionId) -> bool {
        self.recovery.lacks_list(session)
    }

    /// Returns whether the log may have marked `session` as overdue.
    #[must_use]
    pub fn is_marked(&self, session: SessionId) -> bool {
        self.recovery.is_marked(session)
    }

    /// Returns the sessions whose overdue mark must now be set or cleared in the Raft log, if any.
    pub fn next_marks(&mut self, now: Instant) -> Option<v1::LogSessionMarks> {
        self.recovery.next_marks(now)
    }

    /// Records that the log has `marks`, and stops waiting for the sessions that they mark.
    pub fn marks_applied(&mut self, marks: &v1::LogSessionMarks) {
        self.recovery.marks_applied(marks);
    }

    /// Drops the reservations of a session that has ended.
    pub fn drop_session(&mut self, session: SessionId) {
        self.recovery.drop_session(session);
        self.abandon_all(session);
    }

    /// Drops the reservations of sessions that are not in `metadata`.
    pub fn drop_ended_sessions(&mut self, metadata: &MetaState) {
        self.recovery.drop_ended_sessions(metadata);
        self.history.drop_unused(metadata);
        let ended: Vec<(SessionId, InodeId)> = self
            .holds
            .iter()
            .filter(|(session, _)| metadata.cluster().session(**session).is_none())
            .flat_map(|(session, holds)| holds.keys().map(|ino| (*session, *ino)))
            .collect();
        for (session, ino) in ended {
            self.remove_hold(session, ino);
        }
    }

    /// Returns the number of reserved names.
    #[must_use]
    pub fn reservation_count(&self) -> usize {
        self.names.len()
    }

    pub(super) fn is_recovering(&self) -> bool {
        matches!(self.undecided.front(), Some(UndecidedProposal::BeforeTerm))
            || self.recovery.is_waiting()
    }

    fn is_locked(&self, entry: &DentryName) -> bool {
        self.locked.is_proposed(&LockTarget::Directory(entry.dir))
            || self.locked.is_proposed(&LockTarget::Entry(entry.clone()))
    }

    fn live_reservation(
        &self,
        metadata: &MetaState,
        entry: &DentryName,
    ) -> Option<&NameReservation> {
        let reservation = &self.names.get(entry)?.reservation;
        is_live(metadata, reservation).then_some(reservation)
    }

    fn hold(&self, session: SessionId, ino: InodeId) -> Option<&ReservationHold> {
        self.holds.get(&session)?.get(&ino)
    }

    /// Returns whether `session` may add `reservation`, or replace the one that it has for the
    /// inode.
    fn has_room(
        &self,
        metadata: &MetaState,
        session: SessionId,
        reservation: &NameReservation,
    ) -> bool {
        let replaced = self.hold(session, reservation.ino);
        let added = weight_of(reservation).saturating_sub(replaced.map_or(0, |hold| hold.weight));
        let total = self.hold_count + added;
        if added == 0 || total <= SESSION_RESERVATIONS_MAX {
            return true;
        }
        let count = |other: SessionId| self.session_counts.get(&other).copied().unwrap_or(0);
        let held = share_usage(metadata, session, count) + added;
        held <= GUARANTEED_RESERVATIONS
            || (held <= SESSION_RESERVATIONS_MAX && total <= RESERVATIONS_MAX)
    }

    /// Adds or refreshes a hold. The name must not have a live reservation for another inode.
    fn add_hold(&mut self, session: SessionId, reservation: &NameReservation, confirmed: Instant) {
        let entry = entry_of(reservation);
        self.remove_hold(session, reservation.ino);
        let is_replacing = self
            .names
            .get(&entry)
            .is_some_and(|name| name.reservation.ino != reservation.ino);
        if is_replacing {
            self.remove_name(&entry);
        }
        let name = self
            .names
            .entry(entry.clone())
            .or_insert_with(|| ReservedName {
                reservation: reservation.clone(),
                holders: Vec::new(),
            });
        name.holders.push(session);
        // Use the weight of the reservation in the table, not of the request. That copy stays in
        // memory for this session even if the other holders leave.
        let weight = weight_of(&name.reservation);
        let holds = self.holds.entry(session).or_default();
        holds.insert(
            reservation.ino,
            ReservationHold {
                entry,
                confirmed,
                weight,
            },
        );
        self.hold_count += weight;
        *self.session_counts.entry(session).or_default() += weight;
    }

    fn remove_hold(&mut self, session: SessionId, ino: InodeId) {
        let Some(holds) = self.holds.get_mut(&session) else {
            return;
        };
        let Some(hold) = holds.remove(&ino) else {
            return;
        };
        self.hold_count -= hold.weight;
        if holds.is_empty() {
            self.holds.remove(&session);
            self.session_counts.remove(&session);
        } else if let Some(count) = self.session_counts.get_mut(&session) {
            *count -= hold.weight;
        }
        if let Some(name) = self.names.get_mut(&hold.entry) {
            name.holders.retain(|holder| *holder != session);
            if name.holders.is_empty() {
                self.names.remove(&hold.entry);
            }
        }
    }

    /// Removes a reservation and returns its holds.
    fn remove_name(&mut self, entry: &DentryName) -> Vec<(SessionId, InodeId)> {
        let Some(name) = self.names.remove(entry) else {
            return Vec::new();
        };
        let ino = name.reservation.ino;
        for session in &name.holders {
            self.remove_hold(*session, ino);
        }
        name.holders.iter().map(|session| (*session, ino)).collect()
    }
}

/// What the reservations must satisfy for an operation to use a name.
#[derive(Clone, Copy)]
enum NameCondition {
    /// The inode or the reservation that has the name belongs to this user.
    OwnedBy(RemovingUser),
    /// The name is not reserved.
    Unreserved,
    /// The name refers to the directory `dir`, which must contain no name that `holder` has
    /// reserved. `None` stands for any session.
    NothingReservedIn {
        dir: InodeId,
        holder: Option<SessionId>,
    },
}

impl NameCondition {
    /// Returns the conditions of a mutation in the order in which they are checked, and the locks
    /// under which they stay true until it is applied. `holder` is for [`Self::NothingReservedIn`].
    fn of<'a>(
        metadata: &MetaState,
        footprint: &'a Footprint,
        user: RemovingUser,
        holder: Option<SessionId>,
    ) -> (Vec<(&'a DentryName, Self)>, Vec<LockTarget>) {
        let claimed = footprint
            .claims()
            .iter()
            .copied()
            .map(LockTarget::Directory);
        let mut targets: Vec<_> = entry_locks(footprint).chain(claimed).collect();
        let mut conditions = Vec::new();
        // A commit or a batch has no conditions as a whole. Its parts fail individually, in the
        // state machine.
        if footprint.atomicity() != Atomicity::Whole {
            return (conditions, targets);
        }
        for name in footprint.names() {
            let entry = &name.entry;
            if user.must_own(metadata, name) {
                conditions.push((entry, Self::OwnedBy(user)));
            }
            if name.old == OldEntry::Absent {
                conditions.push((entry, Self::Unreserved));
            }
            // The lock on the entry keeps the name from referring to another directory before the
            // mutation is applied.
            if matches!(name.old, OldEntry::Removed | OldEntry::Detached)
                && let Ok(dir) = metadata.namespace().lookup(entry.dir, &entry.name)
                && dir.kind == FileKind::Directory
            {
                targets.push(LockTarget::Directory(dir.ino));
                if name.old == OldEntry::Removed {
                    conditions.push((
                        entry,
                        Self::NothingReservedIn {
                            dir: dir.ino,
                            holder,
                        },
                    ));
                }
            }
        }
        (conditions, targets)
    }
}

fn entry_locks(footprint: &Footprint) -> impl Iterator<Item = LockTarget> {
    let changed = footprint.names().iter().filter(|name| name.is_changed());
    changed.map(|name| LockTarget::Entry(name.entry.clone()))
}

/// Reads the records on which the decision about a reservation depends, to load them into the
/// cache. Call this before locking the table, so that a disk read does not delay other requests.
pub fn prefetch_reservation(metadata: &MetaState, session: SessionId, request: &NameReservation) {
    _ = metadata.namespace().getattr(request.ino);
    _ = metadata.namespace().lookup(request.parent, &request.name);
    _ = metadata
        .namespace()
        .check_creatable(request.parent, &request.name);
    if let Some(credential) = metadata.cluster().sessions().restricted_credential(session) {
        _ = AccessChecker::new(metadata, credential).authorize_reservation(request);
    }
}

/// Returns how many times a reservation counts towards the limits. An inherited ACL takes up to 4
/// KB.
fn weight_of(reservation: &NameReservation) -> usize {
    1 + (reservation.name.len() + reservation.access_acl.len()) / BYTES_PER_RESERVATION
}

fn refused_commit() -> v1::FileCommit {
    v1::FileCommit::from(&FileCommit::new(REFUSED_INODE))
}

/// Returns a commit that fails. It replaces the commit of a file that the credential may not
/// create.
#[must_use]
pub fn denied_commit() -> v1::FileCommit {
    v1::FileCommit::from(&FileCommit::new(DENIED_INODE))
}

/// If `error` is the result of a commit that the leader has substituted, returns the code and the
/// message for the client.
#[must_use]
pub fn explain_refusal(error: &ApplyError) -> Option<(ErrorCode, &'static str)> {
    match error {
        ApplyError::Inode { ino, .. } if *ino == REFUSED_INODE => Some((
            ErrorCode::AlreadyExists,
            "cannot create the file: its name is reserved for another file",
        )),
        ApplyError::Inode { ino, .. } if *ino == DENIED_INODE => Some((
            ErrorCode::PermissionDenied,
            "cannot create the file: the credential may not write to its directory, or another user \
             is creating a file of that name in a sticky directory",
        )),
        _ => None,
    }
}

/// Validates a reservation, and returns the attributes of its directory.
fn check_request(
    metadata: &MetaState,
    session: SessionId,
    request: &NameReservation,
) -> Result<Attr, LeaderError> {
    if metadata.cluster().session(session).is_none() {
        return Err(LeaderError::SessionExpired { session });
    }
    let ino = request.ino;
    let is_other_kind = metadata
        .namespace()
        .getattr(ino)
        .is_ok_and(|attr| attr.kind != FileKind::File);
    if !metadata.namespace().is_inode_allocated(ino) || is_other_kind {
        return Err(LeaderError::Rejected(ApplyError::InodeNotLeased { ino }));
    }
    dfs_types::name::check(&request.name)
        .and_then(|()| metadata.namespace().getattr(request.parent))
        .and_then(|parent| match parent.kind {
            FileKind::Directory => Ok(parent),
            _ => Err(ErrorCode::NotDirectory),
        })
        .map_err(|code| LeaderError::Rejected(entry_error(request.parent, &request.name, code)))
}

/// Returns whether `credential` may open the uncommitted file of another session. The reservation
/// does not reflect a later `chmod` of the file, so only a credential that may act as the owner is
/// allowed to.
fn may_share(credential: &Credential, reservation: &NameReservation) -> bool {
    credential.scope.identity.allows_user(reservation.uid)
}

fn is_live(metadata: &MetaState, reservation: &NameReservation) -> bool {
    metadata.namespace().link_state(reservation.ino).is_none()
}

fn subvolume_id(metadata: &MetaState, dir: InodeId) -> SubvolumeId {
    let subvolume = metadata.namespace().subvolume_of(dir);
    subvolume.map_or(SubvolumeId::NONE, |subvolume| subvolume.id)
}

fn entry_key(parent: u64, name: &[u8]) -> DentryName {
    DentryName::new(InodeId(parent), name)
}

fn entry_of(reservation: &NameReservation) -> DentryName {
    DentryName::new(reservation.parent, &reservation.name)
}

fn name_taken(request: &NameReservation) -> LeaderError {
    let error = entry_error(request.parent, &request.name, ErrorCode::AlreadyExists);
    LeaderError::Rejected(error)
}

fn entry_error(parent: InodeId, name: &[u8], code: ErrorCode) -> ApplyError {
    let name = name[..name.len().min(dfs_types::name::NAME_MAX)].to_vec();
    ApplyError::Entry { parent, name, code }
}
