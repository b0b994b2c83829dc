//! The identity of a mutation, by which the leader recognizes its retries.

use dfs_fsm::MetaState;
use dfs_types::SessionId;

/// Identifies a mutation across retries.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct MutationId {
    /// The session of the client.
    pub session: SessionId,
    /// Sequence number in the session.
    pub seq: u64,
}

impl MutationId {
    /// Returns whether the session has cached the outcome of the mutation.
    ///
    /// No check of the leader may reject such a request. It is a retry after a lost response, and
    /// its client would take a change that has happened for one that has failed.
    #[must_use]
    pub fn is_applied(self, metadata: &MetaState) -> bool {
        let session = metadata.cluster().session(self.session);
        session.is_some_and(|session| session.has_outcome(self.seq))
    }
}
