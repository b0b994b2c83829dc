//! How a new leader learns the reservations that its predecessors have granted, and fences the
//! sessions that report them too late.
//!
//! The leader gives out no name until every session that may hold reservations has listed them in a
//! renewal. It cannot wait long for a client that is frozen or dead, so after a deadline such a
//! session becomes *overdue*, and other sessions may take its names.
//!
//! When an overdue client returns, it must find out that it has lost a name. If the other session's
//! file still has the name, the client's commit fails by itself. But a lock file is soon removed or
//! renamed again, and then leaves no trace in the metadata. The returning client would commit its
//! own lock file, and overwrite what the other session has done under the lock. The leader
//! therefore remembers which names are used while a session is overdue. The overdue session's
//! reservation of such a name is *lost*.
//!
//! This record is only in the leader's memory, and does not survive another failover. The leader
//! therefore marks the overdue sessions in the Raft log before it gives out any name, and a later
//! leader treats all reservations of a marked session as lost.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    hash::BuildHasher as _,
    time::Instant,
};

use dfs_fsm::MetaState;
use dfs_lease::DentryName;
use dfs_proto::v1;
use dfs_types::{InodeId, SessionId};

/// Number of used names that are remembered, at 24 bytes each. After that, every name counts as
/// used.
const USED_NAMES_MAX: usize = 200_000;

/// The state of a session whose reservations have not all been restored.
#[derive(Debug)]
enum SessionRecovery {
    /// The session has not listed its reservations, and the leader is waiting for it.
    Awaited,
    /// The session has not listed its reservations, and this leader has stopped waiting.
    Overdue,
    /// The session has not listed its reservations, and an earlier leader had already stopped
    /// waiting.
    OverdueSinceEarlierTerm,
    /// The session has listed its reservations, and those for these inodes are lost.
    Lost(BTreeSet<InodeId>),
}

/// The leader's verdict on a reservation that is not in the table: whether the reservation may
/// still be restored or committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReservationFate {
    /// No other session has used the name, or the reservation is not from an earlier leader.
    Kept,
    /// Another session may have used the name. The session's next list will show whether the
    /// reservation is from before that, and so is lost.
    Doubtful,
    /// Another session may have used the name while it was reserved.
    Lost,
}

/// The progress of a new leader in learning the reservations of all sessions.
#[derive(Debug)]
pub(super) struct ReservationRecovery {
    unsettled: BTreeMap<SessionId, SessionRecovery>,
    /// The sessions that the log may have marked as overdue.
    marked: BTreeSet<SessionId>,
    /// Hashes of the names that were used while a session was overdue. The value is the session
    /// that used the name, or `None` if several did. The whole field is `None` if there were too
    /// many names.
    used: Option<HashMap<u64, Option<SessionId>>>,
    deadline: Instant,
}

impl ReservationRecovery {
    pub(super) fn new(metadata: &MetaState, deadline: Instant) -> Self {
        let mut unsettled = BTreeMap::new();
        let mut marked = BTreeSet::new();
        for session in metadata.cluster().sessions().iter() {
            if session.is_overdue {
                unsettled.insert(session.id, SessionRecovery::OverdueSinceEarlierTerm);
                marked.insert(session.id);
            } else if session.has_leased_inodes {
                unsettled.insert(session.id, SessionRecovery::Awaited);
            }
        }
        Self {
            unsettled,
            marked,
            used: Some(HashMap::new()),
            deadline,
        }
    }

    /// Returns whether no name may be given out yet.
    pub(super) fn is_waiting(&self) -> bool {
        self.awaited().next().is_some()
    }

    fn awaited(&self) -> impl Iterator<Item = SessionId> {
        self.unsettled
            .iter()
            .filter(|(_, state)| matches!(state, SessionRecovery::Awaited))
            .map(|(session, _)| *session)
    }

    /// Returns whether `session` has yet to send a list of its reservations that it has built in
    /// this Raft term.
    pub(super) fn lacks_list(&self, session: SessionId) -> bool {
        self.unsettled
            .get(&session)
            .is_some_and(|state| !matches!(state, SessionRecovery::Lost(_)))
    }

    /// Records that `session` has listed its reservations in this Raft term. `lost` has the inodes
    /// of those that are lost.
    pub(super) fn record_list(&mut self, session: SessionId, lost: BTreeSet<InodeId>) {
        if lost.is_empty() {
            self.unsettled.remove(&session);
        } else {
            self.unsettled.insert(session, SessionRecovery::Lost(lost));
        }
    }

    /// Returns the number of reservations that `session` has listed and lost.
    pub(super) fn lost_count(&self, session: SessionId) -> usize {
        match self.unsettled.get(&session) {
            Some(SessionRecovery::Lost(lost)) => lost.len(),
            Some(_) | None => 0,
        }
    }

    /// Records that `session` has reserved or changed `names`.
    pub(super) fn record_uses<'a>(
        &mut self,
        session: SessionId,
        names: impl IntoIterator<Item = &'a DentryName>,
    ) {
        let mut states = self.unsettled.values();
        if !states.any(|state| matches!(state, SessionRecovery::Overdue)) {
            return;
        }
        if let Some(used) = &mut self.used {
            for name in names {
                let hash = used.hasher().hash_one(name);
                let user = used.entry(hash).or_insert(Some(session));
                user.take_if(|user| *user != session);
            }
        }
        self.used.take_if(|used| used.len() > USED_NAMES_MAX);
    }

    pub(super) fn fate(
        &self,
        session: SessionId,
        ino: InodeId,
        name: &DentryName,
    ) -> ReservationFate {
        let is_unused = |used: &HashMap<u64, Option<SessionId>>| {
            used.get(&used.hasher().hash_one(name))
                .is_none_or(|user| *user == Some(session))
        };
        match self.unsettled.get(&session) {
            Some(SessionRecovery::Overdue) if self.used.as_ref().is_some_and(is_unused) => {
                ReservationFate::Kept
            }
            Some(SessionRecovery::Overdue | SessionRecovery::OverdueSinceEarlierTerm) => {
                ReservationFate::Doubtful
            }
            Some(SessionRecovery::Lost(lost)) if lost.contains(&ino) => ReservationFate::Lost,
            Some(SessionRecovery::Lost(_) | SessionRecovery::Awaited) | None => {
                ReservationFate::Kept
            }
        }
    }

    /// Returns the sessions whose overdue mark must now be set or cleared in the Raft log, if any.
    /// Call [`Self::marks_applied`] once that entry is applied.
    pub(super) fn next_marks(&mut self, now: Instant) -> Option<v1::LogSessionMarks> {
        let overdue: Vec<_> = self.awaited().filter(|_| now >= self.deadline).collect();
        // A proposal that seems to have failed may still be applied, so treat these sessions as
        // marked from now on.
        self.marked.extend(&overdue);
        let settled = self
            .marked
            .iter()
            .filter(|session| !self.unsettled.contains_key(session));
        let marks = v1::LogSessionMarks {
            mark: v1::SessionMark::Overdue.into(),
            set: overdue.iter().map(|session| session.0).collect(),
            cleared: settled.map(|session| session.0).collect(),
        };
        (!marks.set.is_empty() || !marks.cleared.is_empty()).then_some(marks)
    }

    pub(super) fn marks_applied(&mut self, marks: &v1::LogSessionMarks) {
        for session in marks.set.iter().copied().map(SessionId) {
            if let Some(state @ SessionRecovery::Awaited) = self.unsettled.get_mut(&session) {
                tracing::debug!(%session, "no longer waiting for the names that a session has reserved");
                *state = SessionRecovery::Overdue;
            }
        }
        for session in &marks.cleared {
            self.marked.remove(&SessionId(*session));
        }
    }

    /// Returns whether the log may have marked `session` as overdue.
    pub(super) fn is_marked(&self, session: SessionId) -> bool {
        self.marked.contains(&session)
    }

    pub(super) fn drop_session(&mut self, session: SessionId) {
        self.unsettled.remove(&session);
        self.marked.remove(&session);
    }

    pub(super) fn drop_ended_sessions(&mut self, metadata: &MetaState) {
        let exists = |session: &SessionId| metadata.cluster().session(*session).is_some();
        self.unsettled.retain(|session, _| exists(session));
        self.marked.retain(exists);
        if self.unsettled.is_empty() {
            self.used = None;
        }
    }
}
