//! The absent names that sessions may reserve without a request.
//!
//! Whoever else wants such a name first recalls the exclusive leases of its session, which then reports its
//! reservations. A frozen client reports nothing, and may later commit a lock file that somebody else has taken
//! and removed meanwhile. The claim on a contended directory changes too often to reveal that. The name therefore
//! stays here as *lost* until the client has answered a recall, and so knows which of its reservations hold.

use std::collections::{BTreeMap, BTreeSet};

use dfs_types::SessionId;

use crate::{DentryName, Target};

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
}

impl ExclusiveNames {
    pub(super) fn count(&self, session: SessionId) -> usize {
        self.by_session.get(&session).map_or(0, BTreeSet::len)
    }

    /// Whether another session may have used `name` without knowing that `session` has reserved it.
    pub(super) fn is_lost(&self, session: SessionId, name: &DentryName) -> bool {
        self.names.get(name) == Some(&(session, NameState::Lost))
    }

    /// Returns false if another session has the name or has wanted it.
    pub(super) fn insert(&mut self, session: SessionId, name: DentryName) -> bool {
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
