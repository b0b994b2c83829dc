//! Sessions: exactly-once mutations.

use std::sync::Arc;

use dfs_common::{SessionId, Uuid};
use imbl::OrdMap;

use crate::{
    command::{ApplyResult, CommandReply, FsOp},
    error::ApplyError,
    record::SessionRecord,
    state::MetaState,
};

/// Maximum number of outcomes kept for one session. Clients acknowledge outcomes with every call,
/// so a session normally has no more of them than calls in flight. The limit protects against
/// clients that do not acknowledge.
pub(crate) const OUTCOMES_MAX: usize = 4096;
/// Longest description of a session in bytes.
const DESCRIPTION_MAX: usize = 1024;

impl MetaState {
    pub(crate) fn open_session(
        &mut self,
        now_ns: i64,
        client_id: Uuid,
        description: &str,
    ) -> ApplyResult {
        if let Some(session) = self.sessions_by_client.get(&client_id) {
            return Ok(CommandReply::Session { session: *session });
        }
        let id = SessionId(self.next_session);
        self.next_session += 1;
        let end = (0..=DESCRIPTION_MAX.min(description.len()))
            .rev()
            .find(|at| description.is_char_boundary(*at))
            .unwrap_or(0);
        let session = SessionRecord {
            id,
            client_id,
            description: description[..end].to_owned(),
            opened_ns: now_ns,
            acked: 0,
            has_leased_inodes: false,
            earlier_write_quorum: None,
            outcomes: OrdMap::new(),
        };
        self.sessions.insert(id, Arc::new(session));
        self.sessions_by_client.insert(client_id, id);
        Ok(CommandReply::Session { session: id })
    }

    pub(crate) fn end_session(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.remove(&id) {
            self.sessions_by_client.remove(&session.client_id);
        }
    }

    pub(crate) fn session_mut(&mut self, id: SessionId) -> Result<&mut SessionRecord, ApplyError> {
        let session = self.sessions.get_mut(&id).map(Arc::make_mut);
        session.ok_or(ApplyError::SessionExpired { session: id })
    }

    /// Runs one client operation exactly once.
    ///
    /// Retryable errors are not stored: they changed nothing, and the client retries with the same
    /// number.
    pub(crate) fn mutate(
        &mut self,
        now_ns: i64,
        id: SessionId,
        seq: u64,
        acked: u64,
        op: &FsOp,
    ) -> ApplyResult {
        let session = self.session_mut(id)?;
        if acked >= seq {
            return Err(ApplyError::SelfAcknowledged { seq });
        }
        session.acknowledge(acked);
        if seq <= session.acked {
            let acked = session.acked;
            return Err(ApplyError::AlreadyAcknowledged {
                session: id,
                seq,
                acked,
            });
        }
        if let Some(outcome) = session.outcomes.get(&seq) {
            return outcome.as_ref().clone();
        }
        if session.outcomes.len() >= OUTCOMES_MAX {
            return Err(ApplyError::TooManyUnacknowledged { session: id });
        }
        let outcome = self.run(now_ns, id, op);
        let is_final = outcome
            .as_ref()
            .map_or_else(|error| !error.code().is_retryable(), |_| true);
        if is_final && let Ok(session) = self.session_mut(id) {
            session.outcomes.insert(seq, Arc::new(outcome.clone()));
        }
        outcome
    }
}

impl SessionRecord {
    /// Drops the outcomes that the client has received.
    fn acknowledge(&mut self, acked: u64) {
        self.acked = self.acked.max(acked);
        while let Some(first) = self
            .outcomes
            .get_min()
            .map(|(seq, _)| *seq)
            .filter(|seq| *seq <= self.acked)
        {
            self.outcomes.remove(&first);
        }
    }
}
