//! The state of a storage node: its name in the output, and what it means for the replicas on the
//! node.

use dfs_proto::v1::NodeState;
use serde::Serializer;

/// Returns whether the replicas on a node in `state` count as live.
pub(crate) fn is_serving(state: NodeState) -> bool {
    match state {
        NodeState::Alive | NodeState::Suspect | NodeState::Draining | NodeState::Maintenance => {
            true
        }
        NodeState::Unspecified | NodeState::Dead | NodeState::Decommissioned => false,
    }
}

/// The name of a node state.
pub fn state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Unspecified => "unknown",
        NodeState::Alive => "alive",
        NodeState::Suspect => "suspect",
        NodeState::Dead => "dead",
        NodeState::Draining => "draining",
        NodeState::Decommissioned => "decommissioned",
        NodeState::Maintenance => "maintenance",
    }
}

/// Serializes a node state as its [`state_name`], for use with `#[serde(serialize_with)]`.
///
/// # Errors
/// The serializer failed.
pub fn serialize_state<S: Serializer>(state: &NodeState, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(state_name(*state))
}
