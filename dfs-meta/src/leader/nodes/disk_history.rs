//! Refuses storage nodes that start from an old image of their disks, such as a reverted snapshot
//! of a virtual machine.
//!
//! The chunks that such a node stores would be missing once its current disks are back. To detect
//! an old image, every node saves on each disk how far the metadata had advanced at its last
//! heartbeat, its [timeline position](super::admission), and reports the oldest of these positions.
//! The leader commits the reports to the metadata. A node that later registers with an earlier
//! position must have gone back in time, because neither a crash nor the loss of some of its disks
//! can cause that.
//!
//! An image that is only seconds old passes that check, and is recognizable only by the chunks that
//! it lacks. If other nodes have those chunks, repair replaces them, and the image is as good as
//! the original. Otherwise the administrator will want the original disks back, so the nodes that
//! lack chunks are *fenced*: they serve reads, but get no new chunks, which would be lost when the
//! disks are swapped back.
//!
//! An [unconfirmed](dfs_fsm::ChunkRecord::is_unconfirmed) chunk, which no storage node has ever
//! reported, neither causes a fence nor keeps one. A tenant can commit a chunk with replicas that
//! never existed. Every node that the chunk's record lists would otherwise be fenced at its next
//! start, and a rolling restart would leave no node for the writes of the other tenants.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use dfs_fsm::{Command, MetaState, RESCUE_VERSION, SavedPosition, StorageNode};
use dfs_proto::{
    status::RpcError,
    v1::{self, NodeObjection, TimelinePosition, log_administer::Action},
};
use dfs_types::{ChunkId, NodeId, redundancy::RedundancyLevel};
use parking_lot::Mutex;

use crate::leader::{Leader, LeaderError};

/// Maximum number of nodes per command.
const BATCH_NODES_MAX: usize = 256;
/// How long a node that has started without some of its chunks remains under suspicion. If a second
/// such node then turns out to lack the last replica of a chunk, both nodes are fenced. Machines
/// that were reverted together may boot minutes apart.
const SUSPICION_TIME: Duration = Duration::from_secs(3600);

/// The positions that storage nodes have reported, until they are committed.
#[derive(Default)]
pub(crate) struct DiskHistory {
    state: Mutex<DiskHistoryState>,
    /// Held from the examination of missing replicas until they are dropped from the metadata.
    /// Otherwise two nodes that lack the same chunk and report at the same time could each see the
    /// other's replica as intact, and neither would be fenced.
    dropping: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct DiskHistoryState {
    reported: BTreeMap<NodeId, SavedPosition>,
    /// The latest timeline position, not counting the log entries that only record node positions.
    /// If those entries counted, each would advance the positions and cause another such entry,
    /// even in an idle cluster.
    last_change: SavedPosition,
    /// The timeline position after the latest log entry that recorded node positions.
    last_record: SavedPosition,
    /// The nodes that have not yet completed a list of their chunks since they started.
    unlisted: BTreeSet<NodeId>,
    /// When each node was found to have started without some of its chunks.
    suspected: BTreeMap<NodeId, Instant>,
}

impl DiskHistory {
    /// Notes that all disks of `node` have saved `position`.
    pub(crate) fn report(&self, node: NodeId, position: TimelinePosition) {
        self.state.lock().reported.insert(node, position.into());
    }

    /// Forgets what is known about `node`, because an administrator has accepted its present disks.
    /// A pending report may be about the disks that were given up.
    pub(crate) fn forget(&self, node: NodeId) {
        let mut state = self.state.lock();
        state.reported.remove(&node);
        state.unlisted.remove(&node);
        state.suspected.remove(&node);
    }

    /// Notes that a list of all chunks of `node` has been applied.
    pub(super) fn record_listed(&self, node: NodeId) {
        self.state.lock().unlisted.remove(&node);
    }

    /// Notes that `node` has started, with a position on this timeline.
    pub(super) fn record_start(&self, node: NodeId) {
        let mut state = self.state.lock();
        state.unlisted.insert(node);
        state.suspected.remove(&node);
    }

    /// Takes the reports that are worth a log entry. `end` is the current timeline position, and
    /// `recorded` returns the committed position of a node.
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
                // A node that has not listed its chunks yet may still turn out to be running from
                // an old image, whose positions must not be recorded.
                !state.unlisted.contains(&node)
                    && recorded(node)
                        .is_some_and(|recorded| recorded < reported.min(state.last_change))
            })
            .collect()
    }

    fn finish_record(&self, end: SavedPosition) {
        self.state.lock().last_record = end;
    }
}

/// Fails if `seen`, the latest position on the disks of `node`, is older than the position that the
/// metadata records for the node. Disks without a position prove nothing, because the file with the
/// position may be damaged.
pub(crate) fn check(node: &StorageNode, seen: Option<TimelinePosition>) -> Result<(), LeaderError> {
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

/// Drops from the metadata the replicas that are `missing` from a page of the chunk report of
/// `node`. If the node has just started and this loses a chunk, first fences all nodes that have
/// recently started without some of their chunks. A node that reports a failed volume causes no
/// fence, because the failure explains its missing replicas.
pub(super) async fn drop_missing(
    leader: &Leader,
    node: NodeId,
    missing: Vec<ChunkId>,
) -> Result<(), RpcError> {
    if missing.is_empty() {
        return Ok(());
    }
    let _dropping = leader.disk_history.dropping.lock().await;
    let history = &leader.disk_history.state;
    let has_failed_disk = || {
        leader
            .volumes
            .reports(node)
            .iter()
            .any(|disk| disk.failure.is_some())
    };
    if history.lock().unlisted.contains(&node) && !has_failed_disk() {
        history.lock().suspected.insert(node, Instant::now());
        let loses_data = leader.term.read_records(|metadata| {
            let chunks = metadata.chunks();
            let mut records = missing.iter().filter_map(|id| chunks.get(*id));
            metadata.cluster().header().feature_version >= RESCUE_VERSION
                && records.any(|record| {
                    let others = chunks.redundancy_among(&record, |other| other.id != node);
                    record.is_retained()
                        && !record.is_unconfirmed
                        && others.level() == RedundancyLevel::Lost
                })
        });
        if loses_data {
            fence_suspects(leader).await?;
        }
    }
    let reason = "they are missing from the node's full chunk report";
    leader.replicas.drop_lost(node, missing, reason).await
}

async fn fence_suspects(leader: &Leader) -> Result<(), RpcError> {
    let suspected = leader.disk_history.state.lock().suspected.clone();
    for (id, since) in suspected {
        let is_due = |metadata: &MetaState| {
            let node = metadata.cluster().node(id);
            node.is_some_and(|node| node.is_member() && !node.is_fenced)
        };
        if since.elapsed() < SUSPICION_TIME && leader.term.read_local(is_due) {
            tracing::info!(node = %id, "fencing a storage node that has started without some of its chunks");
            let fence = v1::LogAdminister::new(id, Action::Fence);
            leader.term.apply(Command::Administer(fence)).await?;
        }
    }
    Ok(())
}

/// Ends the fencing once no confirmed chunk is missing: the original disks are back, or the files
/// were deleted.
pub(crate) async fn lift_fences(leader: &Leader) -> Result<(), RpcError> {
    let metadata = leader.term.snapshot();
    // Lift a fence only after the node has listed all its chunks to this leader. A node is fenced
    // before the loss that it reports is recorded, which may only happen under the next leader.
    // Until then, no chunk appears to be missing.
    let is_listed = |node: &StorageNode| {
        leader.chunk_reports.ensure_reported(node.id)
            && !leader.disk_history.state.lock().unlisted.contains(&node.id)
    };
    if fenced(&metadata).next().is_none()
        || !fenced(&metadata).all(|node| is_listed(node) || !node.is_responsive())
        || leader.redundancy.latest().confirmed_missing() > 0
    {
        return Ok(());
    }
    let metadata = leader.term.snapshot();
    let report = leader.redundancy.report(&metadata).await?;
    if report.is_current(&metadata) && report.confirmed_missing() == 0 {
        for node in fenced(&metadata).filter(|node| is_listed(node)) {
            tracing::info!(node = %node.id, "no chunk is missing any more; ending the fencing");
            let accept = v1::LogAdminister::new(node.id, Action::AcceptDisks);
            leader.term.apply(Command::Administer(accept)).await?;
        }
    }
    Ok(())
}

/// Returns whether missing chunks may mean that storage nodes are running from old images of their
/// disks. That is the case if a node is fenced, which happens before its loss is recorded. It must
/// also be assumed while the cluster's feature version is too old for fencing.
pub(crate) fn may_have_old_images(metadata: &MetaState) -> bool {
    metadata.cluster().header().feature_version < RESCUE_VERSION
        || fenced(metadata).next().is_some()
}

fn fenced(metadata: &MetaState) -> impl Iterator<Item = &StorageNode> {
    let nodes = metadata.cluster().nodes().iter();
    nodes.filter(|node| node.is_fenced && node.is_member())
}

/// Describes the fenced nodes for the status.
pub(super) fn objections(metadata: &MetaState) -> impl Iterator<Item = NodeObjection> {
    fenced(metadata).map(|node| NodeObjection {
        name: node.name.clone(),
        evidence: format!(
            "it has started without chunks that are now lost, so its disks may be an old image, and it gets \
             no new chunks; start it with its current disks or, if they are lost, run `dfsctl node accept {}`",
            node.name
        ),
    })
}

/// Waits for the length of the suspect timeout, and then commits the reported positions of all
/// nodes together.
pub(crate) async fn record(leader: &Leader) -> Result<(), RpcError> {
    let term = &leader.term;
    tokio::time::sleep(term.settings().suspect).await;
    let end = || leader.admission.position().unwrap_or_default().into();
    let metadata = term.snapshot();
    let due = leader.disk_history.take_due(end(), |node| {
        // Skip fenced nodes. If the positions of an old image were recorded, the original disks
        // would look older, and would be refused when they return.
        let node = metadata
            .cluster()
            .node(node)
            .filter(|node| !node.is_fenced)?;
        Some(node.saved_position)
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
