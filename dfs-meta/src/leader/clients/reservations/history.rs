//! Remembers ended reservations and refused mutations, so that a request that was delayed in the
//! network cannot restore the reservation or apply the mutation after all.
//!
//! Each credential has its own bounded history. Abandoning a reservation or sending a mutation that
//! is refused costs a client nothing. With a shared history, one client could therefore evict the
//! entries of all other clients, whose delayed requests would then take effect.

use std::{collections::BTreeMap, num::NonZeroUsize};

use dfs_fsm::{ApplyError, MetaState};
use dfs_types::{CredentialId, InodeId, SessionId};
use lru::LruCache;

use super::mutation_id::MutationId;

/// Number of ended reservations, and of refused mutations, that are remembered for one credential.
/// An ended reservation takes about 60 bytes, and a refused mutation up to 400.
pub(super) const HISTORY_MAX: NonZeroUsize = NonZeroUsize::new(1 << 14).expect("not zero");

#[derive(Debug)]
struct CredentialHistory {
    /// The reservations that ended without a commit, by session and inode. A delayed renewal must
    /// not restore them.
    ended: LruCache<(SessionId, InodeId), ()>,
    /// The refused mutations with their errors. A delayed duplicate must get the same error, and
    /// must not take effect.
    refused: LruCache<MutationId, ApplyError>,
}

/// The histories of all credentials. Nothing is recorded for a session that has ended.
#[derive(Debug, Default)]
pub(super) struct DecisionHistory(BTreeMap<CredentialId, CredentialHistory>);

impl DecisionHistory {
    fn of(&self, metadata: &MetaState, session: SessionId) -> Option<&CredentialHistory> {
        let credential = metadata.cluster().session(session)?.credential.id;
        self.0.get(&credential)
    }

    fn of_mut(
        &mut self,
        metadata: &MetaState,
        session: SessionId,
    ) -> Option<&mut CredentialHistory> {
        let credential = metadata.cluster().session(session)?.credential.id;
        let history = self.0.entry(credential);
        Some(history.or_insert_with(|| CredentialHistory {
            ended: LruCache::sparse(HISTORY_MAX),
            refused: LruCache::sparse(HISTORY_MAX),
        }))
    }

    pub(super) fn record_end(&mut self, metadata: &MetaState, session: SessionId, ino: InodeId) {
        if let Some(history) = self.of_mut(metadata, session) {
            history.ended.put((session, ino), ());
        }
    }

    pub(super) fn forget_end(&mut self, metadata: &MetaState, session: SessionId, ino: InodeId) {
        if let Some(history) = self.of_mut(metadata, session) {
            history.ended.pop(&(session, ino));
        }
    }

    pub(super) fn has_ended(&self, metadata: &MetaState, session: SessionId, ino: InodeId) -> bool {
        self.of(metadata, session)
            .is_some_and(|history| history.ended.contains(&(session, ino)))
    }

    pub(super) fn record_refusal(
        &mut self,
        metadata: &MetaState,
        id: MutationId,
        error: ApplyError,
    ) {
        if let Some(history) = self.of_mut(metadata, id.session) {
            history.refused.put(id, error);
        }
    }

    pub(super) fn refusal(&self, metadata: &MetaState, id: MutationId) -> Option<ApplyError> {
        self.of(metadata, id.session)?.refused.peek(&id).cloned()
    }

    /// Drops the histories of the credentials that have no session.
    pub(super) fn drop_unused(&mut self, metadata: &MetaState) {
        let sessions = metadata.cluster().sessions();
        self.0
            .retain(|credential, _| sessions.of_credential(*credential).next().is_some());
    }
}
