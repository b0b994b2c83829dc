//! The tables of sessions and of their cached outcomes.

use std::sync::Arc;

use dfs_common::{CredentialId, SessionId, Uuid, credential::Credential};
use dfs_proto::v1;
use imbl::OrdMap;
use prost::Message;

use super::session::{OUTCOMES_MAX, SessionRecord};
use crate::{
    ApplyError, ApplyResult, decode_exact,
    kv::{TableId, TableSchema, TableValue, Tables},
};

/// Maximum number of sessions of an unrestricted credential, which many machines may share.
const SESSIONS_MAX: usize = 16_384;
/// Maximum number of sessions of a restricted credential.
const RESTRICTED_SESSIONS_MAX: usize = 1024;
/// Longest description of a session in bytes.
const DESCRIPTION_MAX: usize = 1024;

/// The sessions, without their outcomes.
struct Sessions;

impl TableSchema for Sessions {
    const ID: TableId = TableId::Sessions;
    type Key = SessionId;
    type Value = SessionRecord;
}

/// The outcomes of mutations by session and sequence number.
struct Outcomes;

impl TableSchema for Outcomes {
    const ID: TableId = TableId::Outcomes;
    type Key = (SessionId, u64);
    type Value = Arc<ApplyResult>;
}

/// The open sessions.
#[derive(Clone, Debug, Default)]
pub(crate) struct SessionRegistry {
    sessions: OrdMap<SessionId, Arc<SessionRecord>>,
    /// Index of `sessions`, which is not stored.
    by_client: OrdMap<(CredentialId, Uuid), SessionId>,
}

impl SessionRegistry {
    pub(super) fn load(tables: &Tables) -> Self {
        let mut table = Self::default();
        for (_, session) in tables.all::<Sessions>() {
            table.insert(session);
        }
        for ((id, seq), outcome) in tables.all::<Outcomes>() {
            let Some(session) = table.get_mut(id) else {
                tables.invalid(Outcomes::ID, "an outcome has no session");
            };
            session.outcomes.insert(seq, outcome);
        }
        table
    }

    pub(super) fn save(&self, saved: &Self, tables: &mut Tables) {
        if self.sessions.ptr_eq(&saved.sessions) {
            return;
        }
        let none = OrdMap::new();
        for (id, ended) in &saved.sessions {
            if !self.sessions.contains_key(id) {
                tables.delete::<Sessions>(id);
                save_outcomes(*id, &ended.outcomes, &none, tables);
            }
        }
        for (id, session) in &self.sessions {
            let previous = saved.sessions.get(id);
            if previous.is_some_and(|previous| Arc::ptr_eq(previous, session)) {
                continue;
            }
            tables.put::<Sessions>(id, session);
            let saved_outcomes = previous.map_or(&none, |previous| &previous.outcomes);
            save_outcomes(*id, saved_outcomes, &session.outcomes, tables);
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.sessions.len() as u64
    }

    pub(crate) fn get(&self, id: SessionId) -> Option<&SessionRecord> {
        self.sessions.get(&id).map(Arc::as_ref)
    }

    /// Returns all sessions, sorted by id.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &SessionRecord> {
        self.sessions.values().map(Arc::as_ref)
    }

    /// Returns the sessions that a credential has opened.
    pub(crate) fn of_credential(&self, id: CredentialId) -> impl Iterator<Item = SessionId> {
        self.by_client
            .range((id, Uuid([0; 16]))..=(id, Uuid([0xff; 16])))
            .map(|(_, session)| *session)
    }

    /// Returns the credential of a session, if the session exists and the credential is restricted.
    pub(crate) fn restricted_credential(&self, id: SessionId) -> Option<&Credential> {
        let credential = &self.get(id)?.credential;
        (!credential.scope.is_unrestricted()).then_some(credential)
    }

    pub(super) fn of_client(&self, credential: CredentialId, client_id: Uuid) -> Option<SessionId> {
        self.by_client.get(&(credential, client_id)).copied()
    }

    /// Adds the session `id` for a client that has none.
    pub(super) fn open(
        &mut self,
        now_ns: i64,
        id: SessionId,
        client_id: Uuid,
        description: &str,
        credential: &Credential,
    ) -> Result<(), ApplyError> {
        let limit = if credential.scope.is_unrestricted() {
            SESSIONS_MAX
        } else {
            RESTRICTED_SESSIONS_MAX
        };
        if self.sessions.len() >= limit && self.of_credential(credential.id).count() >= limit {
            let limit = limit as u64;
            return Err(ApplyError::TooManySessions { limit });
        }
        let end = (0..=DESCRIPTION_MAX.min(description.len()))
            .rev()
            .find(|at| description.is_char_boundary(*at))
            .unwrap_or(0);
        self.insert(SessionRecord {
            id,
            client_id,
            description: description[..end].to_owned(),
            credential: credential.clone(),
            opened_ns: now_ns,
            acked: 0,
            has_leased_inodes: false,
            earlier_write_quorum: None,
            outcomes: OrdMap::new(),
        });
        Ok(())
    }

    /// Ends a session if it exists.
    pub(crate) fn remove(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.remove(&id) {
            self.by_client
                .remove(&(session.credential.id, session.client_id));
        }
    }

    pub(super) fn get_mut(&mut self, id: SessionId) -> Option<&mut SessionRecord> {
        self.sessions.get_mut(&id).map(Arc::make_mut)
    }

    pub(crate) fn note_inode_lease(&mut self, id: SessionId) {
        if let Some(session) = self.get_mut(id) {
            session.has_leased_inodes = true;
        }
    }

    /// Returns the number of replicas that a new chunk needs in a commit of the session `id`, where
    /// other sessions need `current`.
    pub(crate) fn write_quorum_of(&self, id: SessionId, current: u32) -> u32 {
        self.get(id)
            .and_then(|session| session.earlier_write_quorum)
            .map_or(current, |earlier| earlier.min(current))
    }

    /// Lets all open sessions keep committing with the quorum `previous`, because their open files
    /// may have chunks that were written before the quorum was raised.
    pub(crate) fn note_raised_write_quorum(&mut self, previous: u32) {
        let ids: Vec<SessionId> = self.sessions.keys().copied().collect();
        for id in ids {
            let lowest = self.write_quorum_of(id, previous);
            if let Some(session) = self.get_mut(id) {
                session.earlier_write_quorum = Some(lowest);
            }
        }
    }

    pub(super) fn violations(&self, next_session: u64) -> Vec<String> {
        let mut violations = Vec::new();
        for (id, session) in &self.sessions {
            if session.id != *id || id.0 >= next_session {
                violations.push(format!("session {id}: the id is wrong or not allocated"));
            }
            if let Some((seq, _)) = session.outcomes.get_min()
                && *seq <= session.acked
            {
                violations.push(format!("session {id}: outcome {seq} was acknowledged"));
            }
            if session.outcomes.len() > OUTCOMES_MAX {
                violations.push(format!("session {id}: too many outcomes"));
            }
            if self.of_client(session.credential.id, session.client_id) != Some(*id) {
                violations.push(format!("session {id}: not indexed by its client"));
            }
        }
        if self.by_client.len() != self.sessions.len() {
            violations.push("the index of sessions has stale entries".to_owned());
        }
        violations
    }

    fn insert(&mut self, session: SessionRecord) {
        self.by_client
            .insert((session.credential.id, session.client_id), session.id);
        self.sessions.insert(session.id, Arc::new(session));
    }
}

/// Outcomes never change, so their sequence numbers determine the difference.
fn save_outcomes(
    id: SessionId,
    saved: &OrdMap<u64, Arc<ApplyResult>>,
    current: &OrdMap<u64, Arc<ApplyResult>>,
    tables: &mut Tables,
) {
    for seq in saved.keys().filter(|seq| !current.contains_key(*seq)) {
        tables.delete::<Outcomes>(&(id, *seq));
    }
    for (seq, outcome) in current.iter().filter(|(seq, _)| !saved.contains_key(*seq)) {
        tables.put::<Outcomes>(&(id, *seq), outcome);
    }
}

/// Replies have no protobuf schema, so they are stored as postcard bytes in field 1.
impl TableValue for ApplyResult {
    fn encode(&self) -> Vec<u8> {
        TableValue::encode(&postcard::to_allocvec(self).expect("serializing to memory succeeds"))
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: Vec<u8> = TableValue::decode(bytes)?;
        decode_exact(&bytes).ok()
    }
}

#[derive(Message)]
struct StoredSession {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(bytes = "vec", tag = "2")]
    client_id: Vec<u8>,
    #[prost(string, tag = "3")]
    description: String,
    #[prost(message, optional, tag = "4")]
    credential: Option<v1::Credential>,
    #[prost(int64, tag = "5")]
    opened_ns: i64,
    #[prost(uint64, tag = "6")]
    acked: u64,
    #[prost(bool, tag = "7")]
    has_leased_inodes: bool,
    #[prost(uint32, optional, tag = "8")]
    earlier_write_quorum: Option<u32>,
}

impl TableValue for SessionRecord {
    fn encode(&self) -> Vec<u8> {
        let stored = StoredSession {
            id: self.id.0,
            client_id: self.client_id.as_bytes().to_vec(),
            description: self.description.clone(),
            credential: Some((&self.credential).into()),
            opened_ns: self.opened_ns,
            acked: self.acked,
            has_leased_inodes: self.has_leased_inodes,
            earlier_write_quorum: self.earlier_write_quorum,
        };
        stored.encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let stored = StoredSession::decode(bytes).ok()?;
        Some(Self {
            id: SessionId(stored.id),
            client_id: Uuid::from_slice(&stored.client_id)?,
            description: stored.description,
            credential: stored.credential?.try_into().ok()?,
            opened_ns: stored.opened_ns,
            acked: stored.acked,
            has_leased_inodes: stored.has_leased_inodes,
            earlier_write_quorum: stored.earlier_write_quorum,
            outcomes: OrdMap::new(),
        })
    }
}
