//! How the leader divides the capacity of an in-memory table, such as that of the file locks, among
//! clients.
//!
//! Limits apply per *share*. A restricted credential, such as one that is confined to a subtree,
//! belongs to an untrusted tenant, who could evade a limit per session by opening many sessions.
//! All its sessions therefore have one share together. An unrestricted credential may serve
//! thousands of machines, so each of its sessions has a share of its own.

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
