//! Tracks which storage nodes have evened out the utilization of their own disks.
//!
//! A node moves chunks between its disks only while a rebalance is running, so the rebalance must
//! not end until all nodes have finished.

use std::collections::BTreeMap;

use dfs_types::NodeId;
use parking_lot::Mutex;

/// What each node has reported to this leader: the start time of the last rebalance for which it
/// has finished, or `None` if it has only one disk or runs a release that does not move chunks
/// between disks.
#[derive(Debug, Default)]
pub(crate) struct DiskBalanceProgress(Mutex<BTreeMap<NodeId, Option<i64>>>);

impl DiskBalanceProgress {
    pub(crate) fn record(&self, node: NodeId, balanced_for_ns: Option<i64>) {
        self.0.lock().insert(node, balanced_for_ns);
    }

    /// Returns whether `node` is known to have nothing left to do in the rebalance that started at
    /// `started_ns`.
    pub(super) fn is_finished(&self, node: NodeId, started_ns: i64) -> bool {
        let reported = self.0.lock().get(&node).copied();
        reported.is_some_and(|reported| reported.is_none_or(|ns| ns == started_ns))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rebalance_waits_for_silent_and_working_nodes_only() {
        let progress = DiskBalanceProgress::default();
        progress.record(NodeId(2), Some(5));
        progress.record(NodeId(3), Some(7));
        progress.record(NodeId(4), None);
        let finished = [1, 2, 3, 4].map(|node| progress.is_finished(NodeId(node), 7));
        assert_eq!(finished, [false, false, true, true]);
    }
}
