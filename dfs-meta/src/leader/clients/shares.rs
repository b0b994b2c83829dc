//! How the leader divides a table among clients.
//!
//! The sessions of a restricted credential have one *share* together, because a tenant can open many
//! of them. An unrestricted credential may serve thousands of machines, so each of its sessions has
//! a share of its own.

use dfs_fsm::MetaState;
use dfs_types::SessionId;

/// Returns the sum of `usage` over the sessions that have the same share as `session`.
pub(super) fn share_usage(
    metadata: &MetaState,
    session: SessionId,
    usage: impl Fn(SessionId) -> usize,
) -> usize {
    let sessions = metadata.cluster().sessions();
    match sessions.restricted_credential(session) {
        Some(credential) => sessions.of_credential(credential.id).map(usage).sum(),
        None => usage(session),
    }
}
