//! What a new leader does not know yet about the reservations that its predecessors have granted.
//!
//! The leader gives out no name until every session that may hold reservations has listed them. It
//! cannot wait long for a client that is frozen or dead, so after a deadline such a session becomes
//! *overdue*, and others may take its names.
//!
//! The client must find out when it returns. If the other file still has the name, the commit fails by
//! itself. But a lock file is soon removed or renamed again, and then leaves no trace in the metadata.
//! The returning client would commit its own, and overwrite what the other has done under the lock. The
//! leader therefore remembers which names are used while a session is overdue, and a reservation of
//! one of these is *lost*.
//!
//! That memory ends with the term. The log therefore marks the overdue sessions before any name is
//! given out, and a later leader takes all reservations of a marked session for lost.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    hash::BuildHasher as _,
    time::Instant,
};

use dfs_fsm::MetaState;
use dfs_lease::DentryName;
use dfs_proto::v1;
use dfs_types::{InodeId, SessionId};

/// Number of used names that are remembered, at 24 bytes each. After that, every name counts as used.
const USED_NAMES_MAX: usize = 200_000;

/// Why the reservations of a session are not settled.
#[derive(Debug)]
enum SessionRecovery {
    /// It has not listed them, and the leader waits for it.
    Awaited,
    /// It has not listed them, and this leader has stopped waiting.
    Overdue,
    /// It has not listed them, and an earlier leader had stopped waiting.
    OverdueSinceEarlierTerm,
    /// It has listed those for these inodes, which are lost.
    Lost(BTreeSet<InodeId>),
}

/// Whether a reservation that the table lacks may still be restored or committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReservationFate {
    /// No other session has had the name, or this is no reservation of an earlier leader.
    Kept,
    /// Another session may have had the name. The next list of the session tells whether it matters.
    Doubtful,
    /// Another session may have had the name while it was reserved.
    Lost,
}

/// The progress of a new leader in learning the reservations of all sessions.
#[derive(Debug)]
pub(super) struct ReservationRecovery {
    unsettled: BTreeMap<SessionId, SessionRecovery>,
    /// The sessions that the log may have marked as overdue.
    marked: BTreeSet<SessionId>,
    /// Hashes of the names that were used while a session was overdue, each with its user if it has
    /// had only one. `None` if there were too many.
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

    /// Returns whether `session` has yet to send a list that it has captured in this term.
    pub(super) fn lacks_list(&self, session: SessionId) -> bool {
        self.unsettled
            .get(&session)
            .is_some_and(|state| !matches!(state, SessionRecovery::Lost(_)))
    }

    /// Records a list from this term, of which the reservations for `lost` have not been kept.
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

    /// Returns the marks that the log must set or clear now, if any. Call [`Self::marks_applied`] once
    /// it has.
    pub(super) fn next_marks(&mut self, now: Instant) -> Option<v1::LogSessionMarks> {
        let overdue: Vec<_> = self.awaited().filter(|_| now >= self.deadline).collect();
        // A proposal that seems to have failed may still set its marks, so they count from now on.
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
