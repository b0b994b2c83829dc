//! Renews and expires client sessions, and tracks the versions that they have open.

pub mod table;

use std::{sync::Arc, time::Instant};

use dfs_common::{FileId, InodeId, SessionId, lock::Lock};
use dfs_fsm::{Command, MetaState};
use dfs_proto::status::RpcError;
use parking_lot::{Mutex, MutexGuard};

use self::table::{PinReport, PinSnapshot, SessionTable};
use super::{
    LeaderError, locks::LockManager, orphans::OrphanCollector, pause::PauseDetector,
    term::LeaderTerm,
};

struct SessionState {
    table: SessionTable,
    pauses: PauseDetector,
}

/// The leases and pins of all sessions.
pub(crate) struct SessionManager {
    term: Arc<LeaderTerm>,
    locks: Arc<LockManager>,
    orphans: Arc<OrphanCollector>,
    state: Mutex<SessionState>,
}

impl SessionManager {
    pub(super) fn new(
        term: &Arc<LeaderTerm>,
        locks: &Arc<LockManager>,
        orphans: &Arc<OrphanCollector>,
    ) -> Self {
        let state = SessionState {
            table: SessionTable::new(term.settings().session_lease, term.started()),
            pauses: PauseDetector::new(term.settings(), term.started()),
        };
        Self {
            term: Arc::clone(term),
            locks: Arc::clone(locks),
            orphans: Arc::clone(orphans),
            state: Mutex::new(state),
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

    /// Adds a new session whose client has the versions `pins` open. It holds no locks.
    pub(crate) fn opened(&self, session: SessionId, pins: Vec<FileId>) -> Result<(), LeaderError> {
        let (mut state, now) = self.lock();
        state.table.opened(session, pins, now)?;
        drop(state);
        self.locks.recover(session, Vec::new());
        Ok(())
    }

    /// Records that a new client process has resumed `session`.
    pub(crate) fn resumed(&self, session: SessionId) {
        let (mut state, now) = self.lock();
        state.table.resumed(session, now);
    }

    /// Releases the pins and locks of a session that was removed from the metadata.
    pub(crate) fn closed(&self, session: SessionId) {
        self.lock().0.table.closed(session);
        self.locks.retain_sessions(|other| other != session);
    }

    /// Renews a session. Returns whether the next renewal must contain the full set of pins and
    /// locks.
    pub(crate) async fn renew(
        &self,
        session: SessionId,
        report: PinReport,
        locks: Vec<(InodeId, Lock)>,
    ) -> Result<bool, RpcError> {
        self.term.check_session(session).await?;
        let is_full = report.full;
        let (mut state, now) = self.lock();
        let need_full = state.table.renew(session, report, now)?;
        // Under the lock, so that the pins and the locks are recovered from the same renewal.
        if is_full {
            self.locks.recover(session, locks);
        }
        Ok(need_full)
    }

    /// Returns the sessions that have `file` open, sorted by id.
    pub(crate) fn readers(&self, file: FileId) -> Vec<SessionId> {
        self.state.lock().table.readers(file)
    }

    /// Captures the pins together with how complete and recent they are for the sessions in
    /// `metadata`.
    pub(super) fn pin_snapshot(&self, metadata: &MetaState) -> PinSnapshot {
        let sessions: Vec<SessionId> = metadata.sessions().map(|session| session.id).collect();
        let (state, now) = self.lock();
        state.table.snapshot(&sessions, now)
    }

    /// Expires the sessions whose lease has run out.
    pub(super) async fn tick(&self) -> Result<(), RpcError> {
        let (metadata, expired) = {
            let (mut state, now) = self.lock();
            // Read under the lock, so that a session that was just opened is included.
            let metadata = self.term.snapshot();
            state.table.retain(|id| metadata.session(id).is_some());
            state
                .table
                .start_leases(metadata.sessions().map(|session| session.id), now);
            let expired = state
                .table
                .expired(metadata.sessions().map(|session| session.id), now);
            (metadata, expired)
        };
        if expired.is_empty() {
            return Ok(());
        }
        let mut staged = Vec::new();
        for session in &expired {
            let client = metadata
                .session(*session)
                .map(|session| session.description.as_str());
            tracing::info!(%session, client = client.unwrap_or_default(), "session expired");
            staged.extend(metadata.staged_by_session(*session));
        }
        drop(metadata);
        self.term
            .apply(Command::ExpireSessions {
                sessions: expired.clone(),
            })
            .await?;
        self.orphans.notify_abandoned(staged);
        self.locks
            .retain_sessions(|session| !expired.contains(&session));
        let (mut state, _) = self.lock();
        for session in expired {
            state.table.closed(session);
        }
        Ok(())
    }
}
