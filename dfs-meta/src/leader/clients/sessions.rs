//! Renews and expires client sessions, and tracks their pins.
//!
//! Garbage collection waits for the pins of a session only if a client may be using it: the session
//! is from an earlier term, or its `OpenSession` has succeeded. A request that fails or is cancelled
//! after its session was replicated therefore delays nothing.

pub mod table;

use std::{collections::HashSet, sync::Arc, time::Instant};

use dfs_fsm::{AccessChecker, Command, MetaState};
use dfs_proto::status::RpcError;
use dfs_types::{
    InodeId, SessionId, SubvolumeId, UploadId, commit::NameReservation,
    credential::IdentityMapping, id::Pin, lock::Lock,
};
use parking_lot::MutexGuard;

use self::table::{FileUser, PINS_MAX, PINS_PER_STEP, PinReport, PinSnapshot, SessionTable};
use super::{locks::LockManager, reservations::ReservationManager};
use crate::{
    blocking::{PlannerMutex, allow_blocking},
    leader::{LeaderError, pause::PauseDetector, term::LeaderTerm},
};

/// Number of unverified pins that a session may have beyond those of its reservations. Each renewal
/// checks all of them again, so a small request must not be able to keep many.
const UNVERIFIED_PINS_MAX: usize = 128;

struct SessionState {
    table: SessionTable,
    pauses: PauseDetector,
}

/// The leases and pins of all sessions.
pub(crate) struct SessionManager {
    term: Arc<LeaderTerm>,
    locks: Arc<LockManager>,
    reservations: Arc<ReservationManager>,
    /// The sessions that existed when the term began.
    inherited: HashSet<SessionId>,
    /// A large report holds it for a while.
    state: PlannerMutex<SessionState>,
}

impl SessionManager {
    pub(crate) fn new(
        term: &Arc<LeaderTerm>,
        locks: &Arc<LockManager>,
        reservations: &Arc<ReservationManager>,
    ) -> Self {
        let state = SessionState {
            table: SessionTable::new(term.settings().session_lease, term.started()),
            pauses: PauseDetector::new(term.settings(), term.started()),
        };
        Self {
            term: Arc::clone(term),
            locks: Arc::clone(locks),
            reservations: Arc::clone(reservations),
            inherited: term.read_local(|metadata| {
                metadata
                    .cluster()
                    .sessions()
                    .iter()
                    .map(|session| session.id)
                    .collect()
            }),
            state: PlannerMutex::new(state),
        }
    }

    fn lock(&self) -> (MutexGuard<'_, SessionState>, Instant) {
        let mut state = self.state.lock();
        let now = Instant::now();
        if let Some(pause) = state.pauses.observe(now) {
            tracing::info!(
                ?pause,
                "this process was suspended; restarting the session leases"
            );
            state.table.reset_timers(now);
        }
        (state, now)
    }

    /// Returns whether a client may be using `session`.
    fn is_established(&self, table: &SessionTable, session: SessionId) -> bool {
        self.inherited.contains(&session) || table.has_full_pins(session)
    }

    fn established(&self, table: &SessionTable, metadata: &MetaState) -> Vec<SessionId> {
        let sessions = metadata
            .cluster()
            .sessions()
            .iter()
            .map(|session| session.id);
        sessions
            .filter(|session| self.is_established(table, *session))
            .collect()
    }

    /// Completes an `OpenSession` request. A new session starts with `pins` and without locks. An
    /// established one is resumed, and may have pins that this leader does not know.
    pub(crate) fn opened(&self, session: SessionId, pins: Vec<Pin>) -> Result<(), LeaderError> {
        let is_established = self.is_established(&self.state.lock().table, session);
        if is_established {
            self.resumed(session);
            return Ok(());
        }
        let mut report = PinReport {
            full: true,
            pins,
            ..PinReport::default()
        };
        self.apply_scope(session, &mut report, &[])?;
        let (mut state, now) = self.lock();
        state.table.opened(session, report.pins, now)?;
        drop(state);
        self.locks.recover(session, Vec::new());
        Ok(())
    }

    /// Records that a new client process has resumed `session`. The uncommitted files of the
    /// previous process are lost, so their reservations end.
    fn resumed(&self, session: SessionId) {
        let (mut state, now) = self.lock();
        state.table.resumed(session, now);
        drop(state);
        self.reservations.abandon_all(session);
    }

    /// Releases the pins, locks and reservations of a session that was removed from the metadata.
    pub(crate) fn closed(&self, session: SessionId) {
        self.lock().0.table.closed(session);
        self.release_dropped_pins();
        self.locks.drop_session(session);
        self.reservations.drop_session(session);
    }

    /// Renews a session. Returns whether the next renewal must contain the full set of pins and
    /// locks.
    pub(crate) async fn renew(
        &self,
        session: SessionId,
        mut report: PinReport,
        locks: Vec<(InodeId, Lock)>,
        reservations: &[NameReservation],
    ) -> Result<bool, RpcError> {
        self.term.check_session(session).await?;
        self.apply_scope(session, &mut report, reservations)?;
        let is_full = report.full;
        let (mut state, now) = self.lock();
        let captured = report.captured(now);
        let need_full = state.table.renew(session, report, now)?;
        // Under the lock, so that the pins and the locks are recovered from the same renewal.
        if is_full {
            self.locks.recover(session, locks);
        }
        drop(state);
        self.release_dropped_pins();
        let is_awaited = self.reservations.renew(session, reservations, captured);
        Ok(need_full || is_awaited)
    }

    /// Keeps the report of a restricted credential from affecting other clients. Garbage collection
    /// and the recovery of locks wait for complete and recent reports of all sessions.
    fn apply_scope(
        &self,
        session: SessionId,
        report: &mut PinReport,
        reservations: &[NameReservation],
    ) -> Result<(), LeaderError> {
        let snapshot = self.term.read_local(|metadata| {
            let credential = metadata
                .cluster()
                .sessions()
                .restricted_credential(session)?;
            Some((credential.clone(), metadata.clone()))
        });
        let Some((credential, metadata)) = snapshot else {
            return Ok(());
        };
        let lease = self.term.settings().session_lease;
        {
            let table = &self.state.lock().table;
            if !report.full
                && !table.has_full_pins(session)
                && self.term.started().elapsed() > lease
            {
                return Err(LeaderError::SessionExpired { session });
            }
            let others = metadata
                .cluster()
                .sessions()
                .of_credential(credential.id)
                .filter(|other| *other != session || !report.full);
            let retained: usize = others.map(|other| table.pin_count(other)).sum();
            if retained + report.pins.len() > PINS_MAX {
                return Err(LeaderError::TooManyPins { limit: PINS_MAX });
            }
        }
        report.age = report.age.min(lease);
        let checker = AccessChecker::new(&metadata, &credential);
        self.verify_pins(session, report, reservations.len(), &metadata, &checker);
        if credential.scope.identity != IdentityMapping::Trusted {
            let files = report.pins.iter().map(|pin| match pin {
                Pin::Inode(ino) => *ino,
                Pin::Upload(upload) => upload.ino(),
            });
            let dirs: HashSet<_> = reservations.iter().map(|name| name.parent).collect();
            let writable = files.chain(dirs);
            let writable = writable.filter_map(|ino| checker.writable_subvolume(ino));
            let writable = writable.collect();
            let (mut state, now) = self.lock();
            state.table.record_writable(session, report, writable, now);
        }
        if report.pins.len() > PINS_PER_STEP {
            for pins in report.pins.chunks(PINS_PER_STEP) {
                let (mut state, now) = self.lock();
                state.table.pin_ahead(session, pins, now);
                MutexGuard::unlock_fair(state);
            }
            if !report.full {
                // The table would count them twice against its limit. It must still date uploads.
                report.pins.retain(|pin| matches!(pin, Pin::Upload(_)));
            }
        }
        Ok(())
    }

    /// Reduces the pins of `report` to the files that its credential could have opened.
    ///
    /// A pin on a number that does not exist yet would apply to whichever file gets that number, and
    /// would keep another tenant's file from being freed. It cannot simply be dropped either: the file
    /// may be an uncommitted one whose reservation the session shares with another credential, and a
    /// client reports each pin only once. Such a pin therefore waits until its file exists.
    fn verify_pins(
        &self,
        session: SessionId,
        report: &mut PinReport,
        reservations: usize,
        metadata: &MetaState,
        checker: &AccessChecker<'_>,
    ) {
        let previous = self.state.lock().table.unverified(session);
        if !report.full {
            report.pins.extend(previous.iter().copied().map(Pin::Inode));
        }
        let mut unverified = Vec::new();
        report.pins.retain(|pin| match *pin {
            Pin::Inode(ino) if checker.may_open(ino) => true,
            Pin::Inode(ino) => {
                if metadata.namespace().link_state(ino).is_none() {
                    unverified.push(ino);
                }
                false
            }
            Pin::Upload(upload) => checker.may_upload(upload.ino()),
        });
        if unverified.is_empty() && previous.is_empty() {
            return;
        }
        let closed: HashSet<_> = report.unpins.iter().collect();
        unverified.retain(|ino| !closed.contains(&Pin::Inode(*ino)));
        let limit = UNVERIFIED_PINS_MAX + reservations;
        let (mut state, now) = self.lock();
        state
            .table
            .replace_unverified(session, &previous, unverified, limit, now);
    }

    /// Releases the pins that a large report or session has dropped, and lets other requests use
    /// the table in between.
    fn release_dropped_pins(&self) {
        let step = || {
            let mut state = self.state.lock();
            let has_more = state.table.release_step();
            MutexGuard::unlock_fair(state);
            has_more
        };
        if step() {
            allow_blocking(|| while step() {});
        }
    }

    /// Removes the pin of `session` on an upload. Returns whether the session had the pin.
    pub(crate) fn unpin_upload(&self, session: SessionId, upload: UploadId) -> bool {
        self.state.lock().table.unpin(session, Pin::Upload(upload))
    }

    /// Returns whether `session`, whose credential has an identity mapping, has opened a file that it may
    /// write in `subvolume`, or has reserved a name there.
    pub(crate) fn has_writable_file_in(&self, session: SessionId, subvolume: SubvolumeId) -> bool {
        self.state.lock().table.is_writable(session, subvolume)
    }

    /// Returns the sessions that have the file `ino` open, sorted by id.
    pub(crate) fn users(&self, ino: InodeId) -> Vec<FileUser> {
        self.state.lock().table.users(ino)
    }

    /// Returns the number of files that `session` has open, as of its last renewal.
    pub(crate) fn open_files(&self, session: SessionId) -> u64 {
        self.state.lock().table.open_files(session) as u64
    }

    /// Returns the number of files with uncommitted uploads, as of the last renewals.
    pub(crate) fn files_being_written(&self) -> u64 {
        self.state.lock().table.files_being_written() as u64
    }

    /// Returns a time such that every upload that began before it has ended.
    pub(crate) fn upload_horizon(&self) -> Instant {
        let (state, now) = self.lock();
        self.term.read_local(|metadata| {
            let sessions = self.established(&state.table, metadata);
            state.table.upload_horizon(sessions.into_iter(), now)
        })
    }

    /// Whether any session has pinned `ino`, or has yet to report its pins to this leader.
    pub(crate) fn may_be_pinned(&self, ino: InodeId) -> bool {
        let pins = self.pin_snapshot(&self.term.snapshot());
        !pins.is_complete() || pins.is_pinned(Pin::Inode(ino))
    }

    /// Captures the pins together with how complete and recent they are for the sessions in
    /// `metadata`.
    pub(crate) fn pin_snapshot(&self, metadata: &MetaState) -> PinSnapshot {
        let (state, now) = self.lock();
        let sessions = self.established(&state.table, metadata);
        state.table.snapshot(&sessions, now)
    }

    /// Expires the sessions whose lease has run out.
    pub(crate) async fn tick(&self) -> Result<(), RpcError> {
        self.reservations.drop_ended_sessions();
        self.release_dropped_pins();
        let (metadata, expired) = {
            let (mut state, now) = self.lock();
            // Read under the lock, so that a session that was just opened is included.
            let metadata = self.term.snapshot();
            state
                .table
                .retain(|id| metadata.cluster().session(id).is_some());
            state.table.start_leases(
                metadata
                    .cluster()
                    .sessions()
                    .iter()
                    .map(|session| session.id),
                now,
            );
            let expired = state.table.expired(
                metadata
                    .cluster()
                    .sessions()
                    .iter()
                    .map(|session| session.id),
                now,
            );
            (metadata, expired)
        };
        if expired.is_empty() {
            return Ok(());
        }
        for session in &expired {
            let client = metadata
                .cluster()
                .session(*session)
                .map(|session| session.description.as_str());
            tracing::info!(%session, client = client.unwrap_or_default(), "session expired");
        }
        drop(metadata);
        let command = Command::ExpireSessions(expired.as_slice().into());
        self.term.apply(command).await?;
        self.reservations.drop_ended_sessions();
        self.locks
            .retain_sessions(|session| !expired.contains(&session));
        let (mut state, _) = self.lock();
        for session in expired {
            state.table.closed(session);
        }
        Ok(())
    }
}
