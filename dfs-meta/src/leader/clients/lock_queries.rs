//! The open *lock queries*, with which the leader asks a mount whether it is releasing its locks on
//! a file.
//!
//! close(2) returns before the kernel tells the mount to release a flock(2) lock. A program that
//! learns of the close and then locks without waiting would find the file still locked. So before
//! the leader reports such a conflict, it asks the holder's mount. Queries and answers travel in the
//! long poll for recalls. They affect only when a conflict is reported, never who holds a lock, so
//! a query that is lost in a failover does no harm.

use std::collections::BTreeMap;

use dfs_proto::v1;
use dfs_types::{InodeId, SessionId};
use tokio::sync::oneshot;

/// What the holder of a lock has answered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LockAnswer {
    /// Every release that was on its way has reached the leader.
    Settled,
    /// A closed file keeps its locks until a commit in progress has ended.
    Releasing,
}

#[derive(Debug)]
struct OpenQuery {
    ino: InodeId,
    answer: oneshot::Sender<LockAnswer>,
}

/// Each query belongs to a lock request in progress, which bounds their number.
#[derive(Debug, Default)]
pub(super) struct LockQueries {
    last_id: u64,
    /// The sessions that answer queries, each with its open queries by id.
    sessions: BTreeMap<SessionId, BTreeMap<u64, OpenQuery>>,
}

impl LockQueries {
    /// Records a poll of a session that answers queries.
    pub(super) fn record_poll(&mut self, session: SessionId, answers: &[v1::LockAnswer]) {
        let open = self.sessions.entry(session).or_default();
        for wire in answers {
            if let Some(query) = open.remove(&wire.id) {
                let answer = if wire.is_releasing {
                    LockAnswer::Releasing
                } else {
                    LockAnswer::Settled
                };
                // The lock request may have ended.
                let _ = query.answer.send(answer);
            }
        }
    }

    /// Adds a query, unless `session` would not answer it.
    pub(super) fn ask(
        &mut self,
        session: SessionId,
        ino: InodeId,
    ) -> Option<oneshot::Receiver<LockAnswer>> {
        let open = self.sessions.get_mut(&session)?;
        let (answer, receiver) = oneshot::channel();
        self.last_id += 1;
        open.insert(self.last_id, OpenQuery { ino, answer });
        Some(receiver)
    }

    /// Returns the open queries for `session` whose id is above `seen`.
    pub(super) fn after(&self, session: SessionId, seen: u64) -> Vec<v1::LockQuery> {
        let open = self.sessions.get(&session).into_iter().flatten();
        open.filter(|(id, query)| **id > seen && !query.answer.is_closed())
            .map(|(id, query)| v1::LockQuery {
                id: *id,
                ino: query.ino.0,
            })
            .collect()
    }

    /// Stops asking `session` until its next poll, so that a frozen mount delays only the first
    /// conflict.
    pub(super) fn record_silence(&mut self, session: SessionId) {
        self.sessions.remove(&session);
    }

    /// Forgets the sessions that have ended, and the queries whose lock requests have.
    pub(super) fn prune(&mut self, has_session: impl Fn(SessionId) -> bool) {
        self.sessions.retain(|session, open| {
            open.retain(|_, query| !query.answer.is_closed());
            has_session(*session)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOLDER: SessionId = SessionId(1);
    const OTHER: SessionId = SessionId(2);
    const FILE: InodeId = InodeId(7);

    #[test]
    fn only_a_session_that_polls_is_asked() {
        let mut queries = LockQueries::default();
        assert!(queries.ask(HOLDER, FILE).is_none());
        queries.record_poll(HOLDER, &[]);
        assert!(queries.ask(HOLDER, FILE).is_some());
        queries.record_silence(HOLDER);
        assert!(queries.ask(HOLDER, FILE).is_none());
    }

    #[test]
    fn query_is_repeated_until_seen_and_answered_only_by_its_session() {
        let mut queries = LockQueries::default();
        queries.record_poll(HOLDER, &[]);
        let mut receiver = queries.ask(HOLDER, FILE).unwrap();
        let id = queries.after(HOLDER, 0)[0].id;
        assert_eq!(queries.after(HOLDER, 0).len(), 1);
        assert!(queries.after(HOLDER, id).is_empty());
        let answers = [v1::LockAnswer {
            id,
            is_releasing: true,
        }];
        queries.record_poll(OTHER, &answers);
        assert!(receiver.try_recv().is_err());
        queries.record_poll(HOLDER, &answers);
        assert_eq!(receiver.try_recv(), Ok(LockAnswer::Releasing));
    }
}
