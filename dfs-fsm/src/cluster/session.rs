//! Sessions: exactly-once mutations.

use std::sync::Arc;

use dfs_common::{CredentialId, SessionId, Uuid, credential::Credential};
use imbl::OrdMap;

use crate::{
    command::{ApplyResult, CommandReply, FsOp},
    error::ApplyError,
    namespace::access::AccessChecker,
    record::SessionRecord,
    state::MetaState,
};

/// Maximum number of outcomes kept for one session. Clients acknowledge outcomes with every call,
/// so a session normally has no more of them than calls in flight. The limit protects against
/// clients that do not acknowledge.
pub(crate) const OUTCOMES_MAX: usize = 4096;
/// Maximum number of sessions of an unrestricted credential, which many machines may share.
const SESSIONS_MAX: usize = 16_384;
/// Maximum number of sessions of a restricted credential.
const RESTRICTED_SESSIONS_MAX: usize = 1024;
/// Longest description of a session in bytes.
const DESCRIPTION_MAX: usize = 1024;

impl MetaState {
    /// Returns the sessions that a credential has opened.
    pub fn sessions_of(&self, credential: CredentialId) -> impl Iterator<Item = SessionId> + '_ {
        self.sessions_by_client
            .range((credential, Uuid([0; 16]))..=(credential, Uuid([0xff; 16])))
            .map(|(_, session)| *session)
    }

    /// Returns the credential of a session, if the session exists and the credential is restricted.
    #[must_use]
    pub fn restricted_credential(&self, session: SessionId) -> Option<&Credential> {
        let credential = &self.sessions.get(&session)?.credential;
        (!credential.scope.is_unrestricted()).then_some(credential)
    }

    pub(crate) fn open_session(
        &mut self,
        now_ns: i64,
        client_id: Uuid,
        description: &str,
        credential: &Credential,
    ) -> ApplyResult {
        let client = (credential.id, client_id);
        if let Some(session) = self.sessions_by_client.get(&client) {
            return Ok(CommandReply::Session { session: *session });
        }
        let limit = if credential.scope.is_unrestricted() {
            SESSIONS_MAX
        } else {
            RESTRICTED_SESSIONS_MAX
        };
        if self.sessions.len() >= limit && self.sessions_of(credential.id).count() >= limit {
            let limit = limit as u64;
            return Err(ApplyError::TooManySessions { limit });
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
            credential: credential.clone(),
            opened_ns: now_ns,
            acked: 0,
            has_leased_inodes: false,
            earlier_write_quorum: None,
            outcomes: OrdMap::new(),
        };
        self.sessions.insert(id, Arc::new(session));
        self.sessions_by_client.insert(client, id);
        Ok(CommandReply::Session { session: id })
    }

    pub(crate) fn end_session(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.remove(&id) {
            self.sessions_by_client
                .remove(&(session.credential.id, session.client_id));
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
        let outcome = if session.credential.scope.is_unrestricted() {
            self.run(now_ns, id, op)
        } else {
            self.run_restricted(now_ns, id, op)
        };
        let is_final = outcome
            .as_ref()
            .map_or_else(|error| !error.code().is_retryable(), |_| true);
        if is_final && let Ok(session) = self.session_mut(id) {
            session.outcomes.insert(seq, Arc::new(outcome.clone()));
        }
        outcome
    }

    fn run_restricted(&mut self, now_ns: i64, session: SessionId, op: &FsOp) -> ApplyResult {
        let record = self.session(session);
        let record = record.ok_or(ApplyError::SessionExpired { session })?;
        let op = AccessChecker::new(self, &record.credential).authorize(op)?;
        self.run(now_ns, session, &op)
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
