//! The absent names that sessions may reserve without a request.
//!
//! Whoever else wants such a name first recalls the exclusive leases of its session, which then reports its
//! reservations. A frozen client reports nothing, and may later commit a lock file that somebody else has taken
//! and removed meanwhile. The claim on a contended directory changes too often to reveal that. The name therefore
//! stays here as *lost* until the client has answered a recall, and so knows which of its reservations hold.
//!
//! A new leader does not know which names its predecessors have leased. It remembers which ones are used after
//! its election instead, so that a client which finds it late loses only those. About earlier uses it learns from
//! the log: a leader records there that the leases of a session have *lapsed* before it lets anybody use its names.

use std::collections::{BTreeMap, BTreeSet};

use dfs_types::{SessionId, commit::LOCAL_RESERVATIONS_MAX};

use crate::{DentryName, LeaseKey, Target};

/// Number of names that a new leader remembers. After that, it assumes that every name has been used.
const USED_MAX: usize = 1 << 15;
/// Maximum number of names of one session. They are recalled at half of it, but a client that never answers
/// keeps them, and could add another after each recall that the leader has given up.
const SESSION_NAMES_MAX: usize = 2 * LOCAL_RESERVATIONS_MAX;

/// What a leader knows about a name that a session has reserved under an exclusive lease on it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NameFate {
    /// This leader has granted the lease, and no other session has used the name.
    Kept,
    /// No other session has used the name under this leader. One may have under an earlier leader, but only
    /// if that has recorded a [lapse](crate::LeaseTable::unrecorded_lapses) since the grant.
    UnusedSinceElection,
    /// Another session may have used the name without knowing of the reservation.
    Lost,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum NameState {
    Held,
    /// Another session waits for the recall.
    Contested,
    /// Another session has stopped waiting.
    Lost,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct ExclusiveNames {
    names: BTreeMap<DentryName, (SessionId, NameState)>,
    by_session: BTreeMap<SessionId, BTreeSet<DentryName>>,
    /// The names that were used since the election, each with its user if it has had only one. `None` if there
    /// were too many, or no session can have a name from an earlier leader.
    used: Option<BTreeMap<LeaseKey, Option<SessionId>>>,
}

impl ExclusiveNames {
    pub(super) fn count(&self, session: SessionId) -> usize {
        self.by_session.get(&session).map_or(0, BTreeSet::len)
    }

    /// Begins to remember the names that are used. None must have been so far.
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

    /// Returns false if another session has the name or has wanted it, or if `session` has too many.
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

    /// Records that `accessor` wants a name, or a whole directory. Returns the sessions to wait for, which are
    /// those with a conflicting name that `may_answer`. The others lose their names.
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

    /// Records that nobody waits for `session` any longer.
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
