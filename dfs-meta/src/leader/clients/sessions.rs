//! Renews and expires client sessions, and tracks their *pins*. A pin is a session's report that it
//! has a file open, or has an upload whose chunks are not committed yet. Garbage collection leaves
//! pinned files and uploads alone. Clients report their pins with each renewal.
//!
//! Garbage collection waits for the pins of a session only if the session is *established*, which
//! means that a client may be using it: the session is from an earlier term, or its `OpenSession`
//! request has succeeded. A request that fails or is cancelled after its session was replicated
//! therefore delays nothing.

pub mod table;

use std::{collections::HashSet, sync::Arc, time::Instant};

use dfs_fsm::{AccessChecker, Command, MetaState};
use dfs_proto::status::RpcError;
use dfs_types::{
    InodeId, SessionId, SubvolumeId, UploadId, commit::NameReservation,
    credential::IdentityMapping, id::Pin,
};
use parking_lot::MutexGuard;

use self::table::{FileUser, PINS_MAX, PINS_PER_STEP, PinReport, PinSnapshot, SessionTable};
use super::{
    locks::{LockManager, LockReport},
    reservations::ReservationManager,
};
use crate::{
    blocking::{PlannerMutex, allow_blocking},
    leader::{LeaderError, pause::PauseDetector, term::LeaderTerm},
};

/// Number of unverified pins (see `verify_pins`) that a session may have, in addition to one for
/// each of its name reservations. Each renewal checks all of them again, so without a limit a small
/// request could cause a lot of work.
const UNVERIFIED_PINS_MAX: usize = 128;

struct SessionState {
    table: SessionTable,
    pauses: PauseDetector,
}

/// The session leases and the pins of all sessions.
pub(crate) struct SessionManager {
    term: Arc<LeaderTerm>,
    locks: Arc<LockManager>,
    reservations: Arc<ReservationManager>,
    /// The sessions that existed when the term began.
    inherited: HashSet<SessionId>,
    /// A large pin report holds this lock for a while. Waiting for a `PlannerMutex` does not block
    /// other tasks.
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
        self.locks.recover(session, LockReport::default());
        Ok(())
    }

    /// Records that a new client process has resumed `session`. The uncommitted files of the
    /// previous process are lost, so the reservations of their names end.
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
        locks: LockReport,
        reservations: &[NameReservation],
    ) -> Result<bool, RpcError> {
        self.term.check_session(session).await?;
        self.apply_scope(session, &mut report, reservations)?;
        let is_full = report.full;
        let (mut state, now) = self.lock();
        let captured = report.captured(now);
        let need_full = state.table.renew(session, report, now)?;
        // Recover the file locks before releasing `state`, so that the pins and the file locks come
        // from the same renewal even if two renewals run concurrently.
        if is_full {
            self.locks.recover(session, locks);
        }
        drop(state);
        self.release_dropped_pins();
        let is_awaited = self.reservations.renew(session, reservations, captured);
        Ok(need_full || is_awaited)
    }

    /// Limits the pin report of a session with a restricted credential, such as one that is
    /// confined to a subtree. The leader does not trust such a client. Reports of other sessions
    /// are left unchanged.
    ///
    /// Garbage collection and the recovery of file locks wait for complete and recent reports of
    /// all sessions, so an untrusted client could stall them for everyone. This function therefore
    /// rejects a session that withholds its full report, caps the reported age and the number of
    /// pins, and drops the pins on files that the credential cannot access.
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
                // `pin_ahead` has added these pins already, and `renew` would count them a second
                // time against the limit. Keep only the uploads, whose start times `renew` must
                // still record.
                report.pins.retain(|pin| matches!(pin, Pin::Upload(_)));
            }
        }
        Ok(())
    }

    /// Reduces the pins of `report` to the files that the session's credential could have opened.
    ///
    /// A pin on an inode number that does not exist yet would apply to whichever file gets that
    /// number, and could keep another tenant's file from being freed. Such a pin cannot simply be
    /// dropped either. It may be for an uncommitted file whose name reservation the session shares
    /// with another credential, and a client reports each pin only once. The pin is therefore kept
    /// aside as *unverified*, and is checked again at each renewal until its file exists.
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

    /// Returns whether `session` has opened a file that it may write in `subvolume`, or has
    /// reserved a name in a directory there that it may write. This is tracked only for credentials
    /// whose user ids the leader maps instead of trusting them.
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
            // Read the metadata under the lock. With an earlier snapshot, a session that has just
            // been opened could be missing from it, and its state would be dropped.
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
