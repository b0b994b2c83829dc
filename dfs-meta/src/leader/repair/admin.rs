//! Repair statistics, queue listing and limits, for the administrator.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_common::{ChunkId, ErrorCode, NodeId, layout::Replicas, node::NodeState};
use dfs_fsm::{Command, MetaState, RepairLimits, StorageNode};
use dfs_proto::status::RpcError;

use super::{
    is_queued_at,
    planner::{PlanOutcome, RepairFailure},
    throughput::Throughput,
};
use crate::leader::{
    Leader,
    redundancy::{RedundancyReport, RedundancyStats},
};

/// Number of chunks, those with the fewest replicas, that are sampled to detect whether repair is
/// out of space.
const SPACE_SAMPLE: usize = 16;

/// The progress of repair.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RepairStats {
    /// Jobs that are running or queued for their source.
    pub active: u64,
    /// Active jobs for chunks with only one live replica.
    pub urgent: u64,
    /// Total size of the active jobs in bytes.
    pub active_bytes: u64,
    /// Missing replicas that can be copied from a live one, including those with an active job.
    pub missing: u64,
    /// Total size of the missing replicas in bytes.
    pub missing_bytes: u64,
    /// Replicas created under this leader, and their bytes.
    pub completed: (u64, u64),
    /// Recent throughput.
    pub rate: Throughput,
    /// Whether some missing replicas fit on no node.
    pub out_of_space: bool,
    /// Estimated time until no replica is missing; `None` if repair makes no progress or is out of
    /// space.
    pub eta: Option<Duration>,
    /// Chunks with more live replicas than the target.
    pub over_replicated: u64,
    /// Over-replicated chunks whose remaining replicas are being verified.
    pub trimming: u64,
}

/// Repair load of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRepairLoad {
    /// Node id.
    pub node: NodeId,
    /// Name of the node.
    pub name: String,
    /// Jobs with this node as the source, and their bytes.
    pub sending: (u64, u64),
    /// Jobs with this node as the target, and their bytes.
    pub receiving: (u64, u64),
}

/// The repair status of a chunk.
#[derive(Clone, Debug)]
pub struct ChunkRepairStatus {
    /// The chunk.
    pub chunk: ChunkId,
    /// Its length in bytes.
    pub length: u32,
    /// Live replicas, including those on draining nodes.
    pub live: u32,
    /// Target number of replicas.
    pub target: u32,
    /// Nodes with a recorded replica, in any state.
    pub replicas: Replicas,
    /// Whether a job is in progress, and if not, why.
    pub outcome: PlanOutcome,
    /// Source and target of its current job.
    pub route: Option<(NodeId, NodeId)>,
    /// The last failed job.
    pub failure: Option<RepairFailure>,
}

/// Limits to change; `None` leaves a limit unchanged.
#[derive(Clone, Copy, Debug, Default)]
pub struct LimitChange {
    /// Concurrent streams per node.
    pub streams_per_node: Option<u32>,
    /// Concurrent streams in the cluster.
    pub streams_total: Option<u32>,
    /// Bytes per second; 0 means no limit.
    pub bytes_per_s: Option<u64>,
}

/// Outcome of a request to repair chunks immediately.
#[derive(Clone, Debug)]
pub struct RepairNowResult {
    /// Number of backoffs that were cleared.
    pub backoffs_cleared: usize,
    /// The current state of the named chunks.
    pub chunks: Vec<ChunkRepairStatus>,
}

/// Combines the scheduler's measurements with the redundancy statistics.
pub(crate) fn stats(leader: &Leader, redundancy: &RedundancyStats) -> RepairStats {
    let mut stats = RepairStats {
        missing: redundancy.missing_replicas,
        missing_bytes: redundancy.missing_bytes,
        out_of_space: redundancy.missing_replicas > 0 && is_out_of_space(leader),
        over_replicated: redundancy.over_replicated,
        trimming: leader.trimmer.active_trims() as u64,
        ..RepairStats::default()
    };
    let now = Instant::now();
    leader.repair.inspect(|planner| {
        stats.completed = planner.repair_meter().totals();
        stats.rate = planner.repair_meter().rate(now);
        if !stats.out_of_space {
            stats.eta = planner.time_left(redundancy.missing_bytes, now);
        }
        for job in planner.jobs().filter(|job| !job.is_move) {
            stats.active += 1;
            stats.urgent += u64::from(job.urgent);
            stats.active_bytes += u64::from(job.length);
        }
    });
    stats
}

/// Returns whether a chunk cannot be repaired because the nodes without a replica are full.
fn is_out_of_space(leader: &Leader) -> bool {
    let mut targets = leader.placement.candidates(&leader.term.snapshot());
    // A node whose volumes have all failed is not merely full.
    targets.retain(|node| node.state == NodeState::Alive && node.capacity_bytes > 0);
    let chunks = leader.repair.explain_most_endangered(SPACE_SAMPLE);
    chunks.iter().any(|chunk| match chunk.outcome {
        PlanOutcome::NoTarget => targets
            .iter()
            .any(|node| !chunk.replicas.contains(&node.id)),
        PlanOutcome::Backoff => chunk
            .failure
            .as_ref()
            .is_some_and(|failure| failure.cause.code == ErrorCode::NoSpace),
        _ => false,
    })
}

/// Returns the load of those `nodes` that are the source or target of a job.
pub(crate) fn node_loads(leader: &Leader, nodes: &[StorageNode]) -> Vec<NodeRepairLoad> {
    let mut sending: BTreeMap<NodeId, (u64, u64)> = BTreeMap::new();
    let mut receiving: BTreeMap<NodeId, (u64, u64)> = BTreeMap::new();
    leader.repair.inspect(|planner| {
        for job in planner.jobs() {
            for (jobs, bytes) in [
                sending.entry(job.source).or_default(),
                receiving.entry(job.target).or_default(),
            ] {
                *jobs += 1;
                *bytes += u64::from(job.length);
            }
        }
    });
    nodes
        .iter()
        .filter(|node| sending.contains_key(&node.id) || receiving.contains_key(&node.id))
        .map(|node| NodeRepairLoad {
            node: node.id,
            name: node.name.clone(),
            sending: sending.get(&node.id).copied().unwrap_or_default(),
            receiving: receiving.get(&node.id).copied().unwrap_or_default(),
        })
        .collect()
}

/// Returns up to `limit` failures whose backoff is in effect, latest first.
pub(crate) fn failures(leader: &Leader, limit: usize) -> Vec<RepairFailure> {
    leader
        .repair
        .inspect(|planner| planner.failures(limit, Instant::now()))
}

/// Returns a page of the under-replicated chunks in `report` after `after` (live replicas, chunk
/// id), fewest replicas first, and whether it is the last page.
pub(crate) fn queue(
    leader: &Leader,
    report: &RedundancyReport,
    after: Option<(u32, ChunkId)>,
    limit: usize,
) -> (Vec<ChunkRepairStatus>, bool) {
    let mut chunks: Vec<ChunkId> = leader.term.read_records(|metadata| {
        // The caller derives the next `after` from the current replica count of the last chunk.
        report
            .under_replicated(after)
            .filter(|position| is_queued_at(metadata, *position))
            .take(limit + 1)
            .map(|(_, chunk)| chunk)
            .collect()
    });
    let is_last = chunks.len() <= limit;
    chunks.truncate(limit);
    (leader.repair.explain(&chunks), is_last)
}

/// Returns a report that is exact as of now, unless that would take a long scan.
pub(crate) async fn current_report(leader: &Leader) -> Result<Arc<RedundancyReport>, RpcError> {
    let metadata = leader.term.read_linearizable(MetaState::clone).await?;
    leader.redundancy.report(&metadata).await
}

/// Returns the repair status of `chunks`, omitting unknown ones.
pub(crate) fn chunk_status(leader: &Leader, chunks: &[ChunkId]) -> Vec<ChunkRepairStatus> {
    leader.repair.explain(chunks)
}

/// Clears the backoffs of `chunks`, or of all chunks if the slice is empty, and plans immediately.
pub(crate) async fn repair_now(
    leader: &Leader,
    chunks: &[ChunkId],
) -> Result<RepairNowResult, RpcError> {
    let report = current_report(leader).await?;
    let backoffs_cleared = leader.trimmer.clear_repair_backoffs(chunks);
    leader.repair.plan_chunks(chunks);
    leader.repair.plan(&report);
    Ok(RepairNowResult {
        backoffs_cleared,
        chunks: leader.repair.explain(chunks),
    })
}

/// Changes the repair limits, and returns those now in effect.
pub(crate) async fn change_limits(
    leader: &Leader,
    change: LimitChange,
) -> Result<RepairLimits, RpcError> {
    let old = leader
        .term
        .read_linearizable(MetaState::repair_limits)
        .await?;
    let new = RepairLimits {
        streams_per_node: change.streams_per_node.unwrap_or(old.streams_per_node),
        streams_total: change.streams_total.unwrap_or(old.streams_total),
        bytes_per_s: change.bytes_per_s.unwrap_or(old.bytes_per_s),
    };
    if new == old {
        return Ok(new);
    }
    leader
        .term
        .apply(Command::SetRepairLimits { limits: new })
        .await?;
    let RepairLimits {
        streams_per_node,
        streams_total,
        bytes_per_s,
    } = new;
    tracing::info!(
        streams_per_node,
        streams_total,
        bytes_per_s,
        "repair limits changed"
    );
    let events = &leader.events;
    events.record_setting_change(
        "repair-streams-per-node",
        old.streams_per_node.into(),
        streams_per_node.into(),
    );
    events.record_setting_change(
        "repair-streams-total",
        old.streams_total.into(),
        streams_total.into(),
    );
    events.record_setting_change("repair-bytes-per-s", old.bytes_per_s, bytes_per_s);
    leader.repair.wake();
    Ok(new)
}
