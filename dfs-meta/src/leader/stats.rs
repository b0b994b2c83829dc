//! Statistics that only the leader can derive, for status requests and metrics.

use std::time::Duration;

use dfs_fsm::StorageNode;
use dfs_os::clock::unix_now_ns;
use dfs_types::{SessionId, node::NodeState};

use super::{Leader, chunks::gc::policy::PinnedGarbage, nanos};

/// Space that no linked file uses but that is not free yet, as far as only the leader knows of it.
/// The replicated metadata has the remaining numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReclaimableSpace {
    /// Unlinked files that clients still have open.
    pub(crate) pinned: PinnedGarbage,
    /// A session that has the oldest of these files open.
    pub(crate) holder: Option<SessionId>,
    /// Number of orphan replicas.
    pub(crate) orphans: u64,
    /// Number of files that were evicted from the trash early because space was low.
    pub(crate) trash_evicted: u64,
}

/// Statistics of a storage node from its last heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeStats {
    /// Capacity in bytes.
    pub(crate) capacity_bytes: u64,
    /// Used bytes.
    pub(crate) used_bytes: u64,
    /// Number of stored replicas.
    pub(crate) chunk_count: u64,
    /// Time since the last heartbeat.
    pub(crate) last_seen: Duration,
    /// Whether the node has lost a volume whose replicas may still be recorded in the metadata.
    pub(crate) rescan_pending: bool,
    /// Milliseconds by which the node's clock is ahead of the leader's wall clock; 0 if unknown.
    pub(crate) clock_offset_ms: i64,
    /// The time, in nanoseconds since the Unix epoch, until which placement avoids the node
    /// although it is alive; 0 if it does not.
    pub(crate) avoided_until_ns: i64,
    /// For how long uploads have had to wait for the node's memory.
    pub(crate) overloaded_ms: u64,
    /// For how long the node has refused connections at a limit.
    pub(crate) connection_shortage_ms: u64,
    /// The release that the node runs; empty if unknown.
    pub(crate) version: String,
}

/// Returns the statistics of `nodes`, in the same order.
pub(crate) fn node_stats(leader: &Leader, nodes: &[StorageNode]) -> Vec<NodeStats> {
    nodes
        .iter()
        .zip(leader.liveness.observe(nodes))
        .map(|(node, observed)| NodeStats {
            capacity_bytes: observed.load.capacity_bytes,
            used_bytes: observed.load.used_bytes,
            chunk_count: observed.load.chunk_count,
            last_seen: observed.last_seen,
            rescan_pending: leader.chunk_reports.is_rescan_pending(node.id),
            clock_offset_ms: observed.clock_ns.map_or(0, |clock_ns| {
                clock_ns.saturating_sub(unix_now_ns()) / 1_000_000
            }),
            avoided_until_ns: observed
                .avoided_for
                .filter(|_| node.state() == NodeState::Alive)
                .map_or(0, |left| leader.now_ns().saturating_add(nanos(left))),
            overloaded_ms: observed.load.overloaded_ms,
            connection_shortage_ms: observed.load.connection_shortage_ms,
            version: leader.liveness.version(node.id),
        })
        .collect()
}

pub(crate) fn reclaimable_space(leader: &Leader) -> ReclaimableSpace {
    let gc = leader.gc.status();
    ReclaimableSpace {
        pinned: gc.pinned(),
        holder: gc
            .pinned()
            .oldest
            .and_then(|(_, ino)| leader.sessions.users(ino).first().map(|user| user.session)),
        orphans: leader.replicas.tracked_orphans(),
        trash_evicted: gc.trash_evicted(),
    }
}
