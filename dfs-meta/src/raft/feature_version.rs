//! Raises the cluster feature version once every member supports it.
//!
//! The feature version determines how log entries are applied. During a rolling upgrade the old
//! version stays in effect, so that old and new members compute the same state.
//!
//! | event | result |
//! |---|---|
//! | a member runs the old release or is unreachable | the version stays; `dfsctl meta status` names the member |
//! | the leader changes before the new version is committed | the next leader polls all members again |
//! | a member is downgraded before that | it participates, and the version stays |
//! | a member is downgraded after that | it stops at the entry that set the version, or when a peer reports it ([`check_peer`]) |
//! | a node with the old release is added after that | it is rejected ([`check_candidate`]) |
//! | an older backup is restored | its version applies until the new leader raises it |
//! | the old release restores a newer backup | the backup is rejected |

use dfs_common::ErrorCode;
use dfs_fsm::{Command, MetaState};
use dfs_proto::{status::RpcError, v1::HandshakeResponse};
use futures::future::join_all;

use super::{core::RaftNodeState, members::probe, proposer::propose};
use crate::store::StoreError;

/// On the leader, raises the feature version to the highest one that every member supports. Returns
/// the version in effect.
///
/// Does nothing if a member is unreachable, because it may come back with any release.
///
/// # Errors
/// Those of a proposal. The version may or may not have been raised.
///
/// # Cancel safety
/// Cancel safe; the version may or may not have been raised.
pub(crate) async fn raise(core: &RaftNodeState) -> Result<u32, RpcError> {
    let current = core.state_machine.read_local(MetaState::feature_version);
    if current >= core.settings.feature_version_max {
        return Ok(current);
    }
    let Some((_, membership)) = core.leading() else {
        return Ok(current);
    };
    let asked = membership.nodes().map(|(id, node)| async move {
        if *id == core.settings.me.raft_id {
            return Some(core.settings.feature_version_max);
        }
        Some(probe(core, *id, node).await?.feature_version_max)
    });
    // Poll without the membership lock, which a leader transfer at shutdown needs.
    let known: Option<Vec<u32>> = join_all(asked).await.into_iter().collect();
    let Some(version) = known
        .and_then(|known| known.into_iter().min())
        .filter(|version| *version > current)
    else {
        return Ok(current);
    };
    // The membership must not have changed since the poll.
    let Ok(_change) = core.membership_lock.try_lock() else {
        return Ok(current);
    };
    if core.leading().is_none_or(|(_, now)| now != membership) {
        return Ok(current);
    }
    propose(core, Command::SetFeatureVersion { version })
        .await?
        .map_err(|error| RpcError::new(error.code(), error.to_string()))?;
    tracing::info!(
        version,
        was = current,
        "raised the cluster feature version, which all metadata nodes now support"
    );
    Ok(version)
}

/// Checks that this node supports the feature version of a peer in the same cluster. If not, it may
/// be unable even to decode the entry that sets the version.
pub(super) fn check_peer(core: &RaftNodeState, peer: &HandshakeResponse) -> Result<(), StoreError> {
    let found = peer.feature_version;
    let known = core.settings.feature_version_max;
    if found > known {
        Err(StoreError::FeatureVersion { found, known })
    } else {
        Ok(())
    }
}

/// Checks that a node being added supports the cluster's feature version.
pub(super) fn check_candidate(
    core: &RaftNodeState,
    candidate: &HandshakeResponse,
) -> Result<(), RpcError> {
    let needed = core.state_machine.read_local(MetaState::feature_version);
    let known = candidate.feature_version_max;
    if known >= needed {
        return Ok(());
    }
    let message = format!(
        "the cluster uses feature version {needed}, but {} supports only up to {known}: \
         install the release that `dfsctl meta status` shows for the other nodes",
        candidate.name
    );
    Err(RpcError::new(ErrorCode::Incompatible, message))
}
