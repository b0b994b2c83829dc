//! Repair status, queue and limits.

use std::collections::BTreeSet;

use dfs_common::ChunkId;
use dfs_fsm::{MetaState, RepairLimits, StorageNode};
use dfs_proto::{
    convert::{self, id_bytes},
    status::RpcError,
    v1,
};
use dfs_rpc::security::Caller;

use super::{MetaService, admin::chunks_to_wire, audit_trail, invalid, session::millis};
use crate::leader::{
    repair::{
        admin::{self, ChunkRepairStatus, LimitChange, NodeRepairLoad, RepairStats},
        planner::{PlanOutcome, RepairFailure},
    },
    scan_budget::{FILE_SCAN_BUDGET, ScanBudget},
};

/// Maximum number of failures per response.
const FAILURES_MAX: usize = 1000;
/// Maximum number of chunks per request or response.
const QUEUE_MAX: usize = 4096;

pub(super) async fn handle_repair_status(
    service: &MetaService,
    _caller: &Caller,
    request: v1::RepairStatusRequest,
) -> Result<v1::RepairStatusResponse, RpcError> {
    let (limits, nodes) = service
        .raft
        .read_linearizable(|state| {
            let nodes: Vec<StorageNode> = state.nodes().cloned().collect();
            (state.repair_limits(), nodes)
        })
        .await?;
    let leader = service.controller.try_leader()?;
    let report = admin::current_report(&leader).await?;
    let stats = admin::stats(&leader, report.stats());
    let failures = admin::failures(&leader, (request.failures_limit as usize).min(FAILURES_MAX));
    Ok(v1::RepairStatusResponse {
        limits: Some(limits_to_wire(limits)),
        progress: Some(repair_progress_to_wire(stats)),
        chunks: Some(chunks_to_wire(report.stats())),
        failures: failures.into_iter().map(failure_to_wire).collect(),
        nodes: admin::node_loads(&leader, &nodes)
            .into_iter()
            .map(load_to_wire)
            .collect(),
    })
}

pub(super) async fn handle_repair_queue(
    service: &MetaService,
    _caller: &Caller,
    request: v1::RepairQueueRequest,
) -> Result<v1::RepairQueueResponse, RpcError> {
    let after = match &request.after[..] {
        [] => None,
        id => Some((request.after_live, convert::chunk_id(id)?)),
    };
    let limit = (request.limit as usize).clamp(1, QUEUE_MAX);
    if request.chunk_ids.len() > QUEUE_MAX {
        return Err(invalid(format!(
            "the request lists {} chunks, but the limit is {QUEUE_MAX}",
            request.chunk_ids.len()
        )));
    }
    let requested_chunks: Vec<ChunkId> = request
        .chunk_ids
        .iter()
        .map(|id| convert::chunk_id(id))
        .collect::<Result<_, _>>()?;
    let leader = service.controller.leader().await?;
    let report = admin::current_report(&leader).await?;
    let (chunks, end) = match requested_chunks.is_empty() {
        true => admin::queue(&leader, &report, after, limit),
        false => (admin::chunk_status(&leader, &requested_chunks), true),
    };
    let listed_chunks: BTreeSet<ChunkId> = chunks.iter().map(|queued| queued.chunk).collect();
    // Finding the paths scans all files, so it runs on the blocking pool.
    let find_paths = move |state: &MetaState| {
        let mut budget = ScanBudget::new(FILE_SCAN_BUDGET);
        let paths = state.paths_of_chunks(&listed_chunks, || budget.try_step());
        (paths, budget.is_exhausted())
    };
    let (paths, paths_incomplete) = service.raft.read_blocking(find_paths).await?;
    let to_wire = |queued: ChunkRepairStatus| {
        let path = paths
            .get(&queued.chunk)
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

pub(super) async fn handle_repair_now(
    service: &MetaService,
    caller: &Caller,
    request: v1::RepairNowRequest,
) -> Result<v1::RepairNowResponse, RpcError> {
    if request.chunk_ids.len() > QUEUE_MAX {
        return Err(invalid(format!(
            "the request lists {} chunks, but the limit is {QUEUE_MAX}",
            request.chunk_ids.len()
        )));
    }
    let chunks: Vec<ChunkId> = request
        .chunk_ids
        .iter()
        .map(|id| convert::chunk_id(id))
        .collect::<Result<_, _>>()?;
    let leader = service.controller.leader().await?;
    let result = admin::repair_now(&leader, &chunks).await?;
    audit_trail::record(service, caller, "requested an immediate repair").await;
    let report = admin::current_report(&leader).await?;
    let stats = admin::stats(&leader, report.stats());
    Ok(v1::RepairNowResponse {
        backoffs_cleared: result.backoffs_cleared as u64,
        chunks: result.chunks.into_iter().map(queued_to_wire).collect(),
        active_replicas: stats.active,
        missing_replicas: stats.missing,
    })
}

pub(super) async fn handle_set_repair_limits(
    service: &MetaService,
    caller: &Caller,
    request: v1::SetRepairLimitsRequest,
) -> Result<v1::SetRepairLimitsResponse, RpcError> {
    let v1::SetRepairLimitsRequest {
        streams_per_node,
        streams_total,
        bytes_per_s,
    } = request;
    let change = LimitChange {
        streams_per_node,
        streams_total,
        bytes_per_s,
    };
    let leader = service.controller.leader().await?;
    let limits = admin::change_limits(&leader, change).await?;
    // A request without values only reads the limits.
    if streams_per_node.is_some() || streams_total.is_some() || bytes_per_s.is_some() {
        let action = format!(
            "set the repair limits to {} streams per node, {} in total and {} bytes/s",
            limits.streams_per_node, limits.streams_total, limits.bytes_per_s
        );
        audit_trail::record(service, caller, action).await;
    }
    Ok(v1::SetRepairLimitsResponse {
        limits: Some(limits_to_wire(limits)),
    })
}

fn limits_to_wire(limits: RepairLimits) -> v1::RepairLimits {
    let RepairLimits {
        streams_per_node,
        streams_total,
        bytes_per_s,
    } = limits;
    v1::RepairLimits {
        streams_per_node,
        streams_total,
        bytes_per_s,
    }
}

pub(super) fn repair_progress_to_wire(stats: RepairStats) -> v1::RepairProgress {
    v1::RepairProgress {
        active_replicas: stats.active,
        active_urgent: stats.urgent,
        active_bytes: stats.active_bytes,
        missing_replicas: stats.missing,
        missing_bytes: stats.missing_bytes,
        chunks_per_s: stats.rate.chunks_per_s,
        bytes_per_s: stats.rate.bytes_per_s,
        eta_ms: stats.eta.map(millis),
        over_replicated: stats.over_replicated,
        trimming: stats.trimming,
        out_of_space: stats.out_of_space,
    }
}

fn failure_to_wire(failure: RepairFailure) -> v1::RepairFailure {
    v1::RepairFailure {
        chunk_id: id_bytes(failure.chunk.as_bytes()),
        node_id: failure.node.0,
        is_source: failure.was_source,
        failures: failure.failures,
        ago_ms: millis(failure.ago),
        retry_in_ms: millis(failure.retry_in),
        code: failure.cause.code as u32,
        message: failure.cause.message,
    }
}

fn load_to_wire(load: NodeRepairLoad) -> v1::RepairNode {
    v1::RepairNode {
        node_id: load.node.0,
        name: load.name,
        sending: load.sending.0,
        sending_bytes: load.sending.1,
        receiving: load.receiving.0,
        receiving_bytes: load.receiving.1,
    }
}

fn queued_to_wire(queued: ChunkRepairStatus) -> v1::QueuedChunk {
    let (source, target) = queued
        .route
        .map_or((0, 0), |(source, target)| (source.0, target.0));
    v1::QueuedChunk {
        chunk_id: id_bytes(queued.chunk.as_bytes()),
        length: queued.length,
        live: queued.live,
        target_replication: queued.target,
        replicas: queued.replicas.iter().map(|node| node.0).collect(),
        wait: wait_to_wire(queued.outcome).into(),
        failure: queued.failure.map(failure_to_wire),
        source,
        target,
        path: bytes::Bytes::new(),
    }
}

fn wait_to_wire(outcome: PlanOutcome) -> v1::RepairWait {
    match outcome {
        PlanOutcome::Planned => v1::RepairWait::Next,
        PlanOutcome::Satisfied => v1::RepairWait::Satisfied,
        PlanOutcome::Running => v1::RepairWait::Running,
        PlanOutcome::Grace => v1::RepairWait::Grace,
        PlanOutcome::NoSource => v1::RepairWait::NoSource,
        PlanOutcome::NoTarget => v1::RepairWait::NoTarget,
        PlanOutcome::Backoff => v1::RepairWait::Backoff,
        PlanOutcome::Busy => v1::RepairWait::Busy,
        PlanOutcome::Throttled => v1::RepairWait::Throttled,
    }
}
