//! Name reservations: names of files that clients have created but not committed yet.
//!
//! A reservation costs no Raft entry. It is not replicated, so a new leader restores the
//! reservations from session renewals. Every mutation is proposed through this component, which
//! orders it against the reservations and against other mutations of the same names. [`table`] and
//! `name_locks` have the rules; this module adds the waiting and the connection to Raft. "Who may
//! create a name" in `docs/metadata.md` gives an overview.
//!
//! A decision is returned to a client only after the leadership has been confirmed, so a deposed
//! leader neither grants nor refuses a name.

mod history;
pub mod mutation_id;
mod name_locks;
mod recovery;
mod sticky;
pub mod table;

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_fsm::{ApplyResult, Command, MetaState, SESSION_MARKS_VERSION};
use dfs_lease::DentryName;
use dfs_proto::{
    footprint::{Footprint, NameUse},
    status::RpcError,
    v1,
};
use dfs_types::{ErrorCode, InodeId, SessionId, commit::NameReservation};
use tokio::sync::Notify;

use self::table::{
    Attempt, CreateMode, Mutation, MutationLocks, ProposalBarrier, ReservationTable, ReserveOutcome,
};
use crate::{
    blocking::PlannerMutex,
    leader::{LeaderError, term::LeaderTerm},
};

/// Maximum time that a request waits for mutations of the same name, in addition to the recovery
/// after a failover.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The name reservations of all sessions.
pub(crate) struct ReservationManager {
    term: Arc<LeaderTerm>,
    table: PlannerMutex<ReservationTable>,
    /// Wakes the requests that wait for a name lock or for the recovery.
    unblocked: Notify,
    /// Wakes the task that runs [`Self::propose_next`].
    proposal_needed: Notify,
}

impl ReservationManager {
    pub(crate) fn new(term: &Arc<LeaderTerm>) -> Self {
        let table = term.read_local(|metadata| {
            ReservationTable::new(metadata, term.settings(), term.started())
        });
        Self {
            term: Arc::clone(term),
            table: PlannerMutex::new(table),
            unblocked: Notify::new(),
            proposal_needed: Notify::new(),
        }
    }

    /// Reserves a name for `session`, or returns the existing inode that has the name.
    pub(crate) async fn reserve(
        &self,
        session: SessionId,
        request: &NameReservation,
        mode: CreateMode,
    ) -> Result<ReserveOutcome, RpcError> {
        self.term
            .read_local(|metadata| table::prefetch_reservation(metadata, session, request));
        let outcome = self
            .wait_for(|table, metadata| {
                table.reserve(metadata, session, request, mode, Instant::now())
            })
            .await?;
        self.term.read_linearizable(|_| ()).await?;
        Ok(outcome?)
    }

    /// Removes `session` from the holders of the reservations for `inodes`.
    pub(crate) fn abandon(&self, session: SessionId, inodes: impl Iterator<Item = InodeId>) {
        self.with_table(|table, metadata| {
            for ino in inodes {
                table.abandon(metadata, session, ino);
            }
        });
    }

    /// Returns whether `session` is a holder of the reservation for `ino`.
    pub(crate) fn holds(&self, session: SessionId, ino: InodeId) -> bool {
        self.table.lock().holds(session, ino)
    }

    /// See [`ReservationTable::is_unreserved`].
    pub(crate) fn is_unreserved(&self, name: &DentryName) -> bool {
        self.table.lock().is_unreserved(name)
    }

    /// See [`ReservationTable::is_sole_creator`].
    pub(crate) fn is_sole_creator(&self, session: SessionId, dir: InodeId) -> bool {
        self.with_table(|table, metadata| table.is_sole_creator(metadata, session, dir))
    }

    /// Removes `session` from the holders of all reservations. A renewal can restore them.
    pub(super) fn abandon_all(&self, session: SessionId) {
        self.table.lock().abandon_all(session);
    }

    /// Locks the names that a mutation may change. `footprint` must be restricted to the part that
    /// the mutation's credential is allowed to change.
    ///
    /// # Errors
    /// Other mutations have kept a name locked for too long, or the term has ended.
    pub(crate) async fn lock_names(
        &self,
        footprint: &Footprint,
    ) -> Result<NameLockGuard<'_>, RpcError> {
        let locks = if footprint.names().iter().any(NameUse::is_changed) {
            self.wait_for(|table, _| table.lock_names(footprint))
                .await?
        } else {
            MutationLocks::default()
        };
        Ok(NameLockGuard {
            manager: self,
            locks,
        })
    }

    /// Returns whether this leader is still recovering from its election, for example by waiting
    /// for sessions to report the reservations that its predecessor granted.
    pub(super) fn is_recovering(&self) -> bool {
        self.table.lock().is_recovering()
    }

    /// Locks the table, then reads the metadata, and runs `f` on both. The documentation of
    /// [`table`] explains why the order matters.
    fn with_table<R>(&self, f: impl FnOnce(&mut ReservationTable, &MetaState) -> R) -> R {
        let mut table = self.table.lock();
        self.term.read_local(|metadata| f(&mut table, metadata))
    }

    /// Repeats `attempt` until it is no longer blocked.
    async fn wait_for<R>(
        &self,
        mut attempt: impl FnMut(&mut ReservationTable, &MetaState) -> Attempt<R>,
    ) -> Result<R, RpcError> {
        let deadline = Instant::now().max(self.recovery_deadline()) + WAIT_MAX;
        loop {
            // Created before the attempt, so that a wakeup in between is not missed.
            let unblocked = self.unblocked.notified();
            if let Attempt::Done(result) = self.with_table(&mut attempt) {
                return Ok(result);
            }
            tokio::select! {
                biased;
                () = self.term.wait_until_ended() => return Err(self.term.raft().not_leader()),
                () = tokio::time::sleep_until(deadline.into()) => return Err(LeaderError::NameBusy.into()),
                () = unblocked => {}
            }
        }
    }

    /// Returns when this leader stops waiting for sessions to list their reservations.
    fn recovery_deadline(&self) -> Instant {
        self.term.started() + self.term.settings().reservation_recovery
    }

    /// Reconciles the reservations of `session` with those that its client listed at `captured`.
    /// Returns whether the leader still waits for a more recent list from this session.
    pub(super) fn renew(
        &self,
        session: SessionId,
        listed: &[NameReservation],
        captured: Instant,
    ) -> bool {
        let unknown = self.table.lock().begin_renewal(session, listed, captured);
        let mut lost = BTreeSet::new();
        // Unlock the table after each reservation. The access check of a reservation walks up to
        // the root, so a long list in a deep tree would otherwise keep all other clients from
        // changing names for minutes.
        for reservation in unknown {
            self.term
                .read_local(|metadata| table::prefetch_reservation(metadata, session, reservation));
            self.with_table(|table, metadata| {
                table.restore(metadata, session, reservation, captured, &mut lost);
            });
        }
        self.with_table(|table, metadata| {
            let was_awaited = table.is_awaited(session);
            table.finish_renewal(metadata, session, lost, captured);
            let is_awaited = table.is_awaited(session);
            if was_awaited && !is_awaited {
                self.unblocked.notify_waiters();
            }
            if table.is_marked(session) {
                self.proposal_needed.notify_one();
            }
            is_awaited
        })
    }

    /// Drops the reservations of a session that has ended.
    pub(super) fn drop_session(&self, session: SessionId) {
        self.table.lock().drop_session(session);
        self.unblocked.notify_waiters();
    }

    /// Drops the reservations of sessions that are no longer in the metadata.
    pub(crate) fn drop_ended_sessions(&self) {
        self.with_table(ReservationTable::drop_ended_sessions);
        self.unblocked.notify_waiters();
    }

    /// Waits until the table needs a Raft entry, and proposes it. The entry is either a barrier
    /// (see [`Self::propose_barrier`]), or it marks sessions as overdue or clears such marks.
    pub(crate) async fn propose_next(&self) -> Result<(), RpcError> {
        let deadline = self.recovery_deadline();
        loop {
            let now = Instant::now();
            let barrier = self.table.lock().next_barrier();
            if let Some(barrier) = barrier {
                return self.propose_barrier(barrier).await;
            }
            let marks = self.table.lock().next_marks(now);
            if let Some(marks) = marks {
                return self.propose_marks(marks).await;
            }
            tokio::select! {
                biased;
                () = self.proposal_needed.notified() => {}
                () = tokio::time::sleep_until(deadline.into()), if now < deadline => {}
            }
        }
    }

    async fn propose_marks(&self, marks: v1::LogSessionMarks) -> Result<(), RpcError> {
        let feature_version = self
            .term
            .read_local(|metadata| metadata.cluster().header().feature_version);
        if feature_version >= SESSION_MARKS_VERSION {
            self.term
                .apply(Command::MarkSessions(marks.clone()))
                .await?;
        }
        self.table.lock().marks_applied(&marks);
        self.unblocked.notify_waiters();
        Ok(())
    }

    /// Proposes a *barrier*: an empty command that settles the earlier proposals whose outcome is
    /// unknown.
    ///
    /// Mutations and empty commands are applied in the order in which they were queued. Once an
    /// empty command is applied, every earlier mutation has therefore been applied too, or never
    /// will be.
    async fn propose_barrier(&self, barrier: ProposalBarrier) -> Result<(), RpcError> {
        let command = Command::RecordEvents(v1::LogEvents::default());
        self.term.apply(command).await?;
        self.with_table(|table, metadata| table.barrier_applied(metadata, barrier));
        self.unblocked.notify_waiters();
        Ok(())
    }

    /// Returns the number of reserved names.
    pub(crate) fn count(&self) -> u64 {
        self.table.lock().reservation_count() as u64
    }
}

/// The name locks of a mutation. Dropping the guard releases them, unless the mutation may be in
/// the Raft log. In that case they are kept until the next barrier is applied, which settles the
/// mutation's outcome.
pub(crate) struct NameLockGuard<'a> {
    manager: &'a ReservationManager,
    locks: MutationLocks,
}

impl NameLockGuard<'_> {
    /// Proposes the mutation, and returns its outcome. `footprint` is its whole footprint,
    /// including any part that its credential may not change. If [`ReservationTable::admit`]
    /// refuses the mutation, the outcome is that error, and nothing is proposed.
    ///
    /// # Cancel safety
    /// The mutation may still take effect. Its names stay locked until its outcome is known.
    pub(crate) async fn propose(
        mut self,
        mut mutation: Mutation,
        footprint: &Footprint,
    ) -> Result<ApplyResult, RpcError> {
        let manager = self.manager;
        if !footprint.names().is_empty() || !footprint.claims().is_empty() {
            let admitted = manager.wait_for(|table, metadata| {
                table.admit(metadata, &mut mutation, footprint, &mut self.locks)
            });
            if let Err(refusal) = admitted.await? {
                manager.term.read_linearizable(|_| ()).await?;
                return Ok(Err(refusal));
            }
            // If the credential has lost access to all its names during the recalls, `admit` has
            // unlocked them. `release` then finds no locks and wakes nobody, so wake the waiting
            // requests here.
            if self.locks.is_empty() {
                manager.unblocked.notify_waiters();
            }
        }
        let command = Command::Mutate(v1::MutateRequest {
            session_id: mutation.id.session.0,
            seq: mutation.id.seq,
            acked: mutation.acked,
            op: Some(mutation.op),
        });
        self.submit(command).await
    }

    /// Like [`Self::propose`], for the leader's removal of expired files. The names in `expiry`
    /// must be among those that were locked.
    pub(crate) async fn propose_expiry(
        mut self,
        mut expiry: v1::LogExpiry,
    ) -> Result<ApplyResult, RpcError> {
        let footprint = Footprint::of_expiry(&expiry);
        let manager = self.manager;
        let admitted = manager.wait_for(|table, metadata| {
            table.admit_removals(metadata, &footprint, &mut self.locks)
        });
        let kept = admitted.await?;
        // The expiry may have fewer names than were locked at first. The other names are unlocked
        // now, so wake the requests that wait for them.
        manager.unblocked.notify_waiters();
        expiry
            .directories
            .retain(|dir| !kept.contains(&DentryName::new(InodeId(dir.parent), &dir.name)));
        self.submit(Command::ExpireFiles(expiry)).await
    }

    async fn submit(&mut self, command: Command) -> Result<ApplyResult, RpcError> {
        let result = self.manager.term.propose(command).await;
        if !result.as_ref().is_err_and(is_outcome_unknown) {
            self.release();
        }
        result
    }

    /// Unlocks the names, because the mutation has been applied or never will be.
    fn release(&mut self) {
        let locks = std::mem::take(&mut self.locks);
        if !locks.is_empty() {
            self.manager
                .with_table(|table, metadata| table.release(metadata, locks));
            self.manager.unblocked.notify_waiters();
        }
    }
}

impl Drop for NameLockGuard<'_> {
    fn drop(&mut self) {
        if self.locks.is_proposed() {
            let locks = std::mem::take(&mut self.locks);
            self.manager.table.lock().release_after_barrier(locks);
            self.manager.proposal_needed.notify_one();
        } else {
            self.release();
        }
    }
}

/// Returns whether a proposal that has failed with `error` may still be applied.
pub(crate) fn is_outcome_unknown(error: &RpcError) -> bool {
    matches!(error.code, ErrorCode::Indeterminate | ErrorCode::Internal)
}
