//! Exclusive leases on single nonexistent names, which let a session reserve such a name without a
//! request. "Who may create a name" in `docs/metadata.md` gives the context.
//!
//! When another session wants a leased name, the name is *contested*. The leader recalls the
//! exclusive leases of the name's holder, which responds by reporting its reservations. A frozen
//! holder reports nothing. Suppose that mount A leases the free name `x.lock`, creates the file
//! locally and freezes. Mount B then creates and removes `x.lock`. If A could still commit its
//! file, both would have held the lock and neither would know. The directory's claim cannot fence
//! A, because the claim on a contended directory changes all the time. The name therefore stays in
//! this table, marked as *lost*, until A has acknowledged a recall and so knows which of its
//! reservations are still valid.
//!
//! The table does not survive a failover, so a new leader does not know which names its
//! predecessors have leased. Instead, it remembers which names have been used since its election,
//! so that a client that is slow to reconnect loses only those names. The Raft log covers the time
//! before the election: before a leader admits B in the example, it records a *lapse* for A, which
//! says that A has failed to answer a recall. Later leaders distrust the names that were leased to
//! A before the lapse.

use std::collections::{BTreeMap, BTreeSet};

use dfs_types::{SessionId, commit::LOCAL_RESERVATIONS_MAX};

use crate::{DentryName, LeaseKey, Target};

/// Maximum number of used names that a new leader remembers. Beyond that, it assumes that every
/// name has been used.
const USED_MAX: usize = 1 << 15;
/// Maximum number of exclusive names of one session. The leader already recalls them at half of
/// this number. But a client that never answers keeps its names, and without this limit it could
/// add another name each time that a recall has timed out.
const SESSION_NAMES_MAX: usize = 2 * LOCAL_RESERVATIONS_MAX;

/// The leader's verdict on a name that a session has reserved under an exclusive lease on that
/// name: whether another session may have used the name in the meantime.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NameFate {
    /// This leader has granted the lease, and no other session has used the name.
    Kept,
    /// No other session has used the name under this leader. Another session may have used it under
    /// an earlier leader, but only if that leader has recorded a
    /// [lapse](crate::LeaseTable::unrecorded_lapses) since the lease was granted.
    UnusedSinceElection,
    /// Another session may have used the name without knowing of the reservation.
    Lost,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum NameState {
    Held,
    /// Another session wants the name, and is waiting for the holder to answer the recall.
    Contested,
    /// The recall has timed out, so another session may have used the name.
    Lost,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct ExclusiveNames {
    names: BTreeMap<DentryName, (SessionId, NameState)>,
    by_session: BTreeMap<SessionId, BTreeSet<DentryName>>,
    /// The hashes of the names that were used since the election. The value is the session that
    /// used the name, or `None` if several did. The whole field is `None` if there were too many
    /// names, or if no session can have an exclusive name from an earlier leader.
    used: Option<BTreeMap<LeaseKey, Option<SessionId>>>,
}

impl ExclusiveNames {
    pub(super) fn count(&self, session: SessionId) -> usize {
        self.by_session.get(&session).map_or(0, BTreeSet::len)
    }

    /// Begins to remember which names are used. Must be called before any name has been used under
    /// this leader.
    pub(super) fn watch_uses(&mut self) {
        self.used.get_or_insert_default();
    }

    pub(super) fn record_uses(&mut self, session: SessionId, names: &[DentryName]) {
        self.used
            .take_if(|used| used.len() + names.len() > USED_MAX);
        let Some(used) = &mut self.used else {
            return;
        };
        for name in names {
            let user = used.entry(name.brief_lease()).or_insert(Some(session));
            user.take_if(|user| *user != session);
        }
    }

    pub(super) fn fate(&self, session: SessionId, name: &DentryName) -> NameFate {
        let is_unused = |used: &BTreeMap<LeaseKey, Option<SessionId>>| {
            used.get(&name.brief_lease())
                .is_none_or(|user| *user == Some(session))
        };
        match self.names.get(name).filter(|(owner, _)| *owner == session) {
            Some((_, NameState::Held | NameState::Contested)) => NameFate::Kept,
            None if self.used.as_ref().is_some_and(is_unused) => NameFate::UnusedSinceElection,
            Some((_, NameState::Lost)) | None => NameFate::Lost,
        }
    }

    /// Leases `name` to `session`. Returns false if another session has the name, if the name is
    /// contested or lost, or if `session` has too many names.
    pub(super) fn insert(&mut self, session: SessionId, name: DentryName) -> bool {
        if self.count(session) >= SESSION_NAMES_MAX {
            return false;
        }
        let held = (session, NameState::Held);
        let is_held = *self.names.entry(name.clone()).or_insert(held) == held;
        if is_held {
            self.by_session.entry(session).or_default().insert(name);
        }
        is_held
    }

    /// Returns whether `session` had the name.
    pub(super) fn remove(&mut self, session: SessionId, name: &DentryName) -> bool {
        let own = self.by_session.get_mut(&session);
        own.is_some_and(|names| names.remove(name)) && self.names.remove(name).is_some()
    }

    pub(super) fn clear(&mut self, session: SessionId) {
        for name in self.by_session.remove(&session).unwrap_or_default() {
            self.names.remove(&name);
        }
    }

    /// Records that `accessor` wants one name, or all names of a directory if `target` is
    /// `Permissions`.
    ///
    /// Returns the other sessions that hold such a name and for which `may_answer` is true. Their
    /// names become contested, and the caller must wait for them. The names of the remaining
    /// sessions are lost at once.
    pub(super) fn contest(
        &mut self,
        target: &Target,
        accessor: SessionId,
        may_answer: impl Fn(SessionId) -> bool,
    ) -> Vec<SessionId> {
        let (first, count) = match target {
            Target::Name(name) if self.names.contains_key(name) => (name.clone(), 1),
            Target::Permissions(dir) => (DentryName::new(*dir, b""), usize::MAX),
            Target::Name(_) | Target::Inode(_) => return Vec::new(),
        };
        let mut awaited = Vec::new();
        let names = self.names.range_mut(&first..).take(count);
        for (_, (session, state)) in names.take_while(|(name, _)| name.dir == first.dir) {
            if *session == accessor || *state == NameState::Lost {
                continue;
            }
            if may_answer(*session) {
                *state = NameState::Contested;
                awaited.push(*session);
            } else {
                *state = NameState::Lost;
            }
        }
        awaited
    }

    /// Marks the contested names of `session` as lost, because its recall has timed out.
    pub(super) fn lose_contested(&mut self, session: SessionId) {
        for name in self.by_session.get(&session).into_iter().flatten() {
            if let Some((_, state @ NameState::Contested)) = self.names.get_mut(name) {
                *state = NameState::Lost;
            }
        }
    }

    pub(super) fn retain_sessions(&mut self, has_session: impl Fn(SessionId) -> bool) {
        let sessions = self.by_session.keys().copied();
        let ended: Vec<_> = sessions.filter(|session| !has_session(*session)).collect();
        ended.into_iter().for_each(|session| self.clear(session));
    }
}
