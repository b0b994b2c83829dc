//! Refuses storage nodes that start from an old image of their disks.
//!
//! Chunks that such a node stores would be missing once its current disks are back. Every node saves
//! its [timeline position](super::admission) on each disk, and reports the oldest of them. The leader
//! commits these reports, so a node that later registers with an earlier position has gone back.
//! Neither a crash nor the loss of some of its disks can cause that.

use std::collections::BTreeMap;

use dfs_fsm::{Command, SavedPosition, StorageNode};
use dfs_proto::{
    status::RpcError,
    v1::{self, TimelinePosition},
};
use dfs_types::NodeId;
use parking_lot::Mutex;

use super::{Leader, LeaderError};

/// Maximum number of nodes per command.
const BATCH_NODES_MAX: usize = 256;

/// The positions that storage nodes have reported, until they are committed.
#[derive(Default)]
pub(super) struct DiskHistory {
    state: Mutex<DiskHistoryState>,
}

#[derive(Default)]
struct DiskHistoryState {
    reported: BTreeMap<NodeId, SavedPosition>,
    /// The end of the history, not counting the records of positions. Those would otherwise cause
    /// further records in an idle cluster.
    last_change: SavedPosition,
    /// The end of the history after the latest record.
    last_record: SavedPosition,
}

impl DiskHistory {
    /// Notes that all disks of `node` have saved `position`.
    pub(super) fn report(&self, node: NodeId, position: TimelinePosition) {
        self.state.lock().reported.insert(node, position.into());
    }

    /// Drops the report of a node, which may be about the disks that were given up.
    pub(super) fn forget(&self, node: NodeId) {
        self.state.lock().reported.remove(&node);
    }

    /// Takes the reports that are worth a log entry. `end` is the end of the history, and `recorded`
    /// returns the committed position of a node.
    fn take_due(
        &self,
        end: SavedPosition,
        recorded: impl Fn(NodeId) -> Option<SavedPosition>,
    ) -> Vec<(NodeId, SavedPosition)> {
        let mut state = self.state.lock();
        if end != state.last_record {
            state.last_change = end;
        }
        std::mem::take(&mut state.reported)
            .into_iter()
            .filter(|&(node, reported)| {
                recorded(node).is_some_and(|recorded| recorded < reported.min(state.last_change))
            })
            .collect()
    }

    fn finish_record(&self, end: SavedPosition) {
        self.state.lock().last_record = end;
    }
}

/// Fails if `seen`, the latest position on the disks of `node`, is older than one that it has saved.
/// Disks without a position prove nothing, because the file may be damaged.
pub(super) fn check(node: &StorageNode, seen: Option<TimelinePosition>) -> Result<(), LeaderError> {
    match seen.map(SavedPosition::from) {
        Some(found) if node.is_member() && found < node.saved_position => {
            Err(LeaderError::OldDiskImage {
                name: node.name.clone(),
                found: found.index,
                expected: node.saved_position.index,
            })
        }
        _ => Ok(()),
    }
}

/// Waits for one period, and commits the reports of all nodes together.
pub(super) async fn record(leader: &Leader) -> Result<(), RpcError> {
    let term = &leader.term;
    tokio::time::sleep(term.settings().suspect).await;
    let end = || leader.admission.position().unwrap_or_default().into();
    let metadata = term.snapshot();
    let due = leader.disk_history.take_due(end(), |node| {
        Some(metadata.cluster().node(node)?.saved_position)
    });
    drop(metadata);
    for batch in due.chunks(BATCH_NODES_MAX) {
        let positions = batch.iter().map(|(node, saved)| v1::LogNodePosition {
            node_id: node.0,
            epoch: saved.epoch,
            index: saved.index,
        });
        let positions = v1::LogNodePositions {
            positions: positions.collect(),
        };
        term.apply(Command::RecordNodePositions(positions)).await?;
        leader.disk_history.finish_record(end());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);

    fn at(index: u64) -> TimelinePosition {
        TimelinePosition {
            index,
            ..TimelinePosition::default()
        }
    }

    #[test]
    fn records_end_once_a_node_has_saved_the_last_change() {
        let history = DiskHistory::default();
        // Returns whether the report is recorded, in the entry after `end`.
        let round = |end: u64, recorded: u64, reported: u64| {
            history.report(NODE, at(reported));
            let due = history.take_due(at(end).into(), |_| Some(at(recorded).into()));
            if !due.is_empty() {
                history.finish_record(at(end + 1).into());
            }
            !due.is_empty()
        };
        assert!(round(10, 0, 8));
        assert!(!round(11, 8, 8));
        assert!(round(11, 8, 11));
        assert!(!round(12, 11, 12));
        assert!(round(13, 11, 13));
    }
}
