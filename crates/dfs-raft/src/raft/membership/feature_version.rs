//! The rules for the cluster feature version, which the leader raises once every member supports it
//! (module `members`).
//!
//! The feature version determines how log entries are applied. During a rolling upgrade the old
//! version stays in effect, so that old and new members compute the same state.
//!
//! | event | result |
//! |---|---|
//! | a member runs the old release or is unreachable | the version stays; `dfsctl meta status` names the member |
//! | the leader changes before the new version is committed | the next leader polls all members again |
//! | a member is downgraded before the new version is committed | it participates, and the version stays |
//! | a member is downgraded after the new version is committed | it stops at the entry that set the version, or when a peer reports the version ([`check_peer`]) |
//! | a node with the old release is added after the new version is committed | it is rejected ([`check_candidate`]) |
//! | an older backup is restored | its version applies until the new leader raises it |
//! | the old release restores a newer backup | the backup is rejected |

use dfs_proto::{status::RpcError, v1::HandshakeResponse};
use dfs_types::ErrorCode;

use crate::{raft::settings::RaftSettings, store::StoreError};

/// Checks that this node supports the feature version of a peer in the same cluster. Waiting for
/// the log entry that sets the version is not enough, because an old release may be unable to
/// decode that entry.
pub(crate) fn check_peer(
    settings: &RaftSettings,
    peer: &HandshakeResponse,
) -> Result<(), StoreError> {
    let found = peer.feature_version;
    let known = settings.feature_version_max;
    if found > known {
        Err(StoreError::FeatureVersion { found, known })
    } else {
        Ok(())
    }
}

/// Checks that a node being added supports the cluster's feature version, `needed`.
pub(super) fn check_candidate(needed: u32, candidate: &HandshakeResponse) -> Result<(), RpcError> {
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
