//! States of a storage node.

use serde::{Deserialize, Serialize};
use strum::Display;

/// The failure detector's view of a storage node, as committed in the metadata.
///
/// The variant indexes are persisted and match those of [`NodeState`].
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize, Display,
)]
#[strum(serialize_all = "lowercase")]
pub enum NodeLiveness {
    /// The node is sending heartbeats.
    Alive,
    /// The node has missed heartbeats, or its peers cannot reach it.
    Suspect,
    /// Unresponsive for longer than the dead timeout: its replicas count as lost until it returns.
    Dead,
}

impl From<NodeLiveness> for NodeState {
    fn from(liveness: NodeLiveness) -> Self {
        match liveness {
            NodeLiveness::Alive => Self::Alive,
            NodeLiveness::Suspect => Self::Suspect,
            NodeLiveness::Dead => Self::Dead,
        }
    }
}

/// The combined health and admin state of a storage node: whichever restricts its use more.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize, Display,
)]
#[strum(serialize_all = "lowercase")]
pub enum NodeState {
    /// The node is sending heartbeats.
    Alive,
    /// The node has missed heartbeats, or its peers cannot reach it. Reads and placement avoid it,
    /// but nothing is repaired yet.
    Suspect,
    /// Unresponsive for longer than the dead timeout: its replicas count as lost until it returns.
    Dead,
    /// Serves reads but accepts no new chunks, and its replicas are being moved to other nodes.
    Draining,
    /// Permanently removed.
    Decommissioned,
    /// Alive, but expected to go down temporarily, so it accepts no new chunks.
    Maintenance,
}
