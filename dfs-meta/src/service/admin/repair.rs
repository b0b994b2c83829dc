//! The RPCs that show the status and the queue of re-replication, and set its limits.

use std::{collections::BTreeSet, sync::Arc, time::Instant};

use bytes::Bytes;
use dfs_fsm::{Command, MetaState, RepairLimits, StorageNode};
use dfs_proto::{
    convert::{self, id_bytes},
    status::RpcError,
    v1,
};
use dfs_rpc::security::Caller;
use dfs_types::ChunkId;

use crate::{
    leader::{
        Leader,
        chunks::{
            jobs::{backoff::CopyBackoff, spec::JobKind, table::JobTable},
            redundancy::{RedundancyReport, RedundancyStats},
            repair::{ChunkRepairStatus, planner::RepairWait},
        },
        scan_budget::{FILE_SCAN_BUDGET, ScanBudget},
    },
    service::{MetaService, clients::session::millis, invalid, security::audit_trail},
};

/// Maximum number of failures per response.
const FAILURES_MAX: usize = 1000;
/// Maximum number of chunks per request or response.
const QUEUE_MAX: usize = 4096;

pub(crate) async fn handle_repair_status(
    service: &MetaService,
    caller: &Caller,
    request: v1::RepairStatusRequest,
) -> Result<v1::RepairStatusResponse, RpcError> {
    let _turn = service.turns.acquire(caller.credential().id).await?;
    let state = service.raft.read_linearizable(MetaState::clone).await?;
    let leader = service.controller.try_leader()?;
    let report = leader.redundancy().report(&state).await?;
    let risks = leader.redundancy().risks(&state).await?;
    let progress = repair_progress(&leader, report.stats(), risks.deferred(&state));
    let table = leader.jobs().table();
    let failures = table.backoffs().all_active(Instant::now());
    let failures_limit = (request.failures_limit as usize).min(FAILURES_MAX);
    Ok(v1::RepairStatusResponse {
        limits: Some(limits_to_wire(state.cluster().header().repair_limits)),
        progress: Some(progress),
        chunks: Some(chunks_to_wire(report.stats())),
        failures: failures
            .into_iter()
            .take(failures_limit)
            .map(failure_to_wire)
            .collect(),
        nodes: state
            .cluster()
            .nodes()
            .iter()
            .map(|node| load_to_wire(&table, node))
            .filter(|load| load.sending + load.receiving > 0)
            .collect(),
    })
}

pub(crate) async fn handle_repair_queue(
    service: &MetaService,
    _caller: &Caller,
    request: v1::RepairQueueRequest,
) -> Result<v1::RepairQueueResponse, RpcError> {
    let after = match &request.after[..] {
        [] => None,
        id => Some((request.after_live, convert::chunk_id(id)?)),
    };
    let limit = (request.limit as usize).clamp(1, QUEUE_MAX);
    let requested_chunks = parse_chunks(&request.chunk_ids)?;
    let leader = service.controller.leader().await?;
    let report = current_report(service, &leader).await?;
    let (chunks, end) = if requested_chunks.is_empty() {
        leader.repair().queue(&report, after, limit)
    } else {
        (leader.repair().explain(&requested_chunks), true)
    };
    let listed_chunks: BTreeSet<ChunkId> =
        chunks.iter().map(|queued| queued.request.chunk).collect();
    // Finding the paths scans all files, so it runs on the blocking pool.
    let find_paths = move |state: &MetaState| {
        let mut budget = ScanBudget::new(FILE_SCAN_BUDGET);
        let paths = state
            .namespace()
            .paths_of_chunks(&listed_chunks, || budget.try_step());
        (paths, budget.is_exhausted())
    };
    let (paths, paths_incomplete) = service.raft.read_blocking(find_paths).await?;
    let to_wire = |queued: ChunkRepairStatus| {
        let path = paths
            .get(&queued.request.chunk)
            .map(|path| path.to_vec().into())
            .unwrap_or_default();
        v1::QueuedChunk {
            path,
            ..queued_to_wire(queued)
        }
    };
    let chunks = chunks.into_iter().map(to_wire).collect();
    Ok(v1::RepairQueueResponse {
        chunks,
        total: report.stats().queued,
        end,
        paths_incomplete,
    })
}

pub(crate) async fn handle_repair_now(
    service: &MetaService,
    caller: &Caller,
    request: v1::RepairNowRequest,
) -> Result<v1::RepairNowResponse, RpcError> {
    let chunks = parse_chunks(&request.chunk_ids)?;
    let leader = service.controller.leader().await?;
    let report = current_report(service, &leader).await?;
    let backoffs_cleared = leader.repair().repair_now(&chunks, &report);
    let chunks = leader.repair().explain(&chunks);
    audit_trail::record(service, caller, "requested an immediate repair").await;
    let report = current_report(service, &leader).await?;
    Ok(v1::RepairNowResponse {
        backoffs_cleared: backoffs_cleared as u64,
        chunks: chunks.into_iter().map(queued_to_wire).collect(),
        active_replicas: leader.jobs().table().count(JobKind::Repair) as u64,
        missing_replicas: report.stats().missing_replicas,
    })
}

pub(crate) async fn handle_set_repair_limits(
    service: &MetaService,
    caller: &Caller,
    request: v1::SetRepairLimitsRequest,
) -> Result<v1::SetRepairLimitsResponse, RpcError> {
    let v1::SetRepairLimitsRequest {
        streams_per_node,
        streams_total,
        bytes_per_s,
    } = request;
    let leader = service.controller.leader().await?;
    let old = service
        .raft
        .read_linearizable(|state| state.cluster().header().repair_limits)
        .await?;
    let limits = RepairLimits {
        streams_per_node: streams_per_node.unwrap_or(old.streams_per_node),
        streams_total: streams_total.unwrap_or(old.streams_total),
        bytes_per_s: bytes_per_s.unwrap_or(old.bytes_per_s),
    };
    if limits != old {
        let command = Command::SetRepairLimits(limits.into());
        service.controller.apply(command).await?;
        tracing::info!(?limits, "repair limits changed");
        for ((name, from), (_, to)) in named_limits(old).into_iter().zip(named_limits(limits)) {
            leader.events().record_setting_change(name, from, to);
        }
        leader.repair().wake();
    }
    // A request without values only reads the limits.
    if streams_per_node.is_some() || streams_total.is_some() || bytes_per_s.is_some() {
        let action = format!(
            "set the repair limits to {} streams per node, {} in total and {} bytes/s",
            limits.streams_per_node,
            limits.cluster_streams(),
            limits.bytes_per_s
        );
        audit_trail::record(service, caller, action).await;
    }
    Ok(v1::SetRepairLimitsResponse {
        limits: Some(limits_to_wire(limits)),
    })
}

/// Returns a redundancy report that is exact as of now, or an older report if updating it would
/// take a long scan.
async fn current_report(
    service: &MetaService,
    leader: &Leader,
) -> Result<Arc<RedundancyReport>, RpcError> {
    let state = service.raft.read_linearizable(MetaState::clone).await?;
    leader.redundancy().report(&state).await
}

fn parse_chunks(ids: &[Bytes]) -> Result<Vec<ChunkId>, RpcError> {
    if ids.len() > QUEUE_MAX {
        return Err(invalid(format!(
            "the request lists {} chunks, but the limit is {QUEUE_MAX}",
            ids.len()
        )));
    }
    ids.iter().map(|id| convert::chunk_id(id)).collect()
}

/// Returns the limits under the names that events use.
fn named_limits(limits: RepairLimits) -> [(&'static str, u64); 3] {
    [
        ("repair-streams-per-node", limits.streams_per_node.into()),
        ("repair-streams-total", limits.streams_total.into()),
        ("repair-bytes-per-s", limits.bytes_per_s),
    ]
}

fn limits_to_wire(limits: RepairLimits) -> v1::RepairLimits {
    v1::RepairLimits {
        streams_per_node: limits.streams_per_node,
        streams_total: limits.cluster_streams(),
        bytes_per_s: limits.bytes_per_s,
    }
}

/// Combines the leader's measurements of repair jobs with the redundancy statistics.
pub(super) fn repair_progress(
    leader: &Leader,
    redundancy: &RedundancyStats,
    deferred_chunks: Option<u64>,
) -> v1::RepairProgress {
    let out_of_space = redundancy.missing_replicas > 0 && leader.repair().is_out_of_space();
    let table = leader.jobs().table();
    let now = Instant::now();
    let active = || table.jobs(JobKind::Repair).map(|job| job.spec());
    let rate = table.meter(JobKind::Repair).rate(now);
    let eta = table.repair_time_left(redundancy.missing_bytes, now);
    v1::RepairProgress {
        active_replicas: table.count(JobKind::Repair) as u64,
        active_urgent: active().filter(|spec| spec.is_urgent()).count() as u64,
        active_bytes: active().map(|spec| u64::from(spec.length())).sum(),
        missing_replicas: redundancy.missing_replicas,
        missing_bytes: redundancy.missing_bytes,
        chunks_per_s: rate.chunks_per_s,
        bytes_per_s: rate.bytes_per_s,
        eta_ms: eta.filter(|_| !out_of_space).map(millis),
        over_replicated: redundancy.over_replicated,
        trimming: table.count(JobKind::Trim) as u64,
        out_of_space,
        deferred_chunks,
    }
}

pub(super) fn chunks_to_wire(redundancy: &RedundancyStats) -> v1::ChunkCounts {
    v1::ChunkCounts {
        total: redundancy.chunks,
        full: redundancy.full,
        under_replicated: redundancy.under_replicated,
        endangered: redundancy.endangered,
        missing: redundancy.missing,
        moving: redundancy.moving,
    }
}

fn failure_to_wire(backoff: &CopyBackoff) -> v1::RepairFailure {
    v1::RepairFailure {
        chunk_id: id_bytes(backoff.chunk.as_bytes()),
        node_id: backoff.node.0,
        is_source: backoff.was_source,
        failures: backoff.failures,
        ago_ms: millis(backoff.last_failure.elapsed()),
        retry_in_ms: millis(backoff.until.saturating_duration_since(Instant::now())),
        code: backoff.cause.code as u32,
        message: backoff.cause.message.clone(),
    }
}

fn load_to_wire(table: &JobTable, node: &StorageNode) -> v1::RepairNode {
    let sending = table.loads().sending(node.id);
    let receiving = table.loads().receiving(node.id);
    v1::RepairNode {
        node_id: node.id.0,
        name: node.name.clone(),
        sending: sending.chunks,
        sending_bytes: sending.bytes,
        receiving: receiving.chunks,
        receiving_bytes: receiving.bytes,
    }
}

fn queued_to_wire(queued: ChunkRepairStatus) -> v1::QueuedChunk {
    let request = queued.request;
    v1::QueuedChunk {
        chunk_id: id_bytes(request.chunk.as_bytes()),
        length: request.length,
        live: request.redundancy.live,
        target_replication: request.redundancy.wanted,
        replicas: convert::replicas_to_wire(&request.replicas),
        wait: queued
            .wait
            .map_or(v1::RepairWait::Next, wait_to_wire)
            .into(),
        failure: queued.failure.as_ref().map(failure_to_wire),
        source: queued.copy.map_or(0, |copy| copy.source.0),
        target: queued.copy.map_or(0, |copy| copy.target.0),
        path: Bytes::new(),
    }
}

fn wait_to_wire(wait: RepairWait) -> v1::RepairWait {
    match wait {
        RepairWait::Satisfied => v1::RepairWait::Satisfied,
        RepairWait::Running => v1::RepairWait::Running,
        RepairWait::Grace => v1::RepairWait::Grace,
        RepairWait::NoSource => v1::RepairWait::NoSource,
        RepairWait::NoTarget => v1::RepairWait::NoTarget,
        RepairWait::Backoff => v1::RepairWait::Backoff,
        RepairWait::Busy => v1::RepairWait::Busy,
        RepairWait::Throttled => v1::RepairWait::Throttled,
    }
}
