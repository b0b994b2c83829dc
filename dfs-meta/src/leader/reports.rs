//! Reports that arrive outside heartbeats: repair results and bad replicas.

use std::time::Instant;

use dfs_common::{ChunkId, ErrorCode, NodeId};
use dfs_fsm::{Command, CommandReply, EventKind};
use dfs_proto::status::RpcError;
use dfs_sys::{
    clock::unix_now_ns,
    failpoint::{self, Failpoint},
};

use super::{Leader, repair::planner::FailureCause};

/// Outcome of a repair job as its source reports it.
#[derive(Clone, Debug)]
pub struct RepairResult {
    /// Job id.
    pub job: u64,
    /// The chunk that was to be copied.
    pub chunk: ChunkId,
    /// The target node.
    pub target: NodeId,
    /// Why it failed; `None` if it succeeded.
    pub failure: Option<FailureCause>,
}

/// A replica that a reader could not use.
#[derive(Clone, Debug)]
pub struct BadReplicaReport {
    /// The chunk.
    pub chunk: ChunkId,
    /// The node that holds the replica.
    pub node: NodeId,
    /// The reader's description of the problem.
    pub reason: String,
    /// Whether the replica was missing instead of corrupt.
    pub missing: bool,
}

/// Applies the results of the repair jobs of `source`. After an error, the jobs time out and are
/// planned again.
pub(crate) async fn record_repair_results(
    leader: &Leader,
    source: NodeId,
    mut results: Vec<RepairResult>,
) -> Result<(), RpcError> {
    // A job may fail only because its chunk was overwritten and deleted in the meantime.
    let obsolete: Vec<RepairResult> = leader.term.read_records(|metadata| {
        results
            .extract_if(.., |result| {
                result.failure.is_some() && metadata.chunk(result.chunk).is_none()
            })
            .collect()
    });
    for result in obsolete {
        leader.repair.cancel(result.job);
    }
    let succeeded: Vec<&RepairResult> = results
        .iter()
        .filter(|result| result.failure.is_none())
        .collect();
    if !succeeded.is_empty() {
        record_new_replicas(leader, &succeeded).await?;
    }
    for result in &results {
        if let Some(cause) = &result.failure {
            record_failure(leader, source, result, cause).await?;
        }
    }
    let failed = results.iter().filter(|result| result.failure.is_some());
    leader
        .repair
        .finish(failed.map(|result| (result.job, result.failure.as_ref())));
    leader.repair.wake();
    Ok(())
}

/// Records the replicas of successful jobs, including jobs that this leader does not know.
async fn record_new_replicas(leader: &Leader, results: &[&RepairResult]) -> Result<(), RpcError> {
    let progress = repair_progress(leader, results);
    for result in results {
        leader
            .lost_replicas
            .replicas_found(result.target, [result.chunk]);
    }
    failpoint::hit(Failpoint::RepairReported);
    let replicas = results
        .iter()
        .map(|result| (result.chunk, result.target))
        .collect();
    let reply = leader
        .term
        .apply(Command::ReplicasAdded { replicas })
        .await?;
    if let CommandReply::Chunks { skipped } = reply {
        // These chunks are no longer referenced. Their new replicas are deleted once reported.
        leader.orphans.notify_committed(skipped);
    }

    let now_ns = unix_now_ns();
    for (live, bytes) in progress {
        leader.events.record(EventKind::RepairProgress {
            live,
            chunks: 1,
            bytes,
            from_ns: now_ns,
            to_ns: now_ns,
        });
    }
    // Finish the jobs after recording their events, because finishing the last job triggers the
    // event for the end of the repair run.
    leader
        .repair
        .finish(results.iter().map(|result| (result.job, None)));
    Ok(())
}

/// Returns, for each repaired chunk, its number of live replicas before the repair and its length
/// in bytes. Moves are omitted; they are recorded when the old replica is gone.
fn repair_progress(leader: &Leader, results: &[&RepairResult]) -> Vec<(u32, u64)> {
    leader.term.read_records(|metadata| {
        let mut progress = Vec::new();
        for result in results {
            let job = leader
                .repair
                .inspect(|planner| planner.job(result.job).cloned());
            if job.as_ref().is_some_and(|job| job.is_move) {
                continue;
            }
            let Some(record) = metadata.chunk(result.chunk) else {
                continue;
            };
            // The target may already have reported the new replica itself.
            let mut live = metadata
                .redundancy_of(&record)
                .live
                .saturating_sub(u32::from(record.replicas.contains(&result.target)));
            // An urgent chunk had one readable replica, however many are on unresponsive nodes.
            if job.is_some_and(|job| job.urgent) {
                live = live.min(1);
            }
            progress.push((live, u64::from(record.length)));
        }
        progress
    })
}

async fn record_failure(
    leader: &Leader,
    source: NodeId,
    result: &RepairResult,
    cause: &FailureCause,
) -> Result<(), RpcError> {
    let RepairResult { chunk, target, .. } = *result;
    let FailureCause { code, message } = cause;
    if *code == ErrorCode::ChunkMissing {
        let reason = "a repair job found its source replica missing";
        return leader
            .lost_replicas
            .drop_replicas(source, vec![chunk], reason)
            .await;
    }
    tracing::info!(
        %chunk,
        %source,
        %target,
        %code,
        message,
        "repair job failed and will be retried"
    );
    leader.events.record(EventKind::RepairFailed {
        chunk,
        source,
        target,
        reason: format!("{code}: {message}"),
        failures: 1,
    });
    Ok(())
}

/// Asks a node to verify a replica that a client could not read. Only the node's result changes the
/// metadata.
pub(crate) async fn record_bad_replica(
    leader: &Leader,
    report: BadReplicaReport,
) -> Result<(), RpcError> {
    let BadReplicaReport {
        chunk,
        node,
        reason,
        missing,
    } = report;
    // An unrecorded replica was reported before, or by a client with a stale layout.
    let is_recorded = leader
        .term
        .read_linearizable(|metadata| {
            metadata
                .chunk(chunk)
                .is_some_and(|record| record.replicas.contains(&node))
        })
        .await?;
    if is_recorded
        && leader
            .verify_queue
            .report(node, chunk, &reason, Instant::now())
    {
        tracing::info!(
            %chunk,
            %node,
            reason,
            missing,
            "a client reported a bad replica; asking its node to verify it"
        );
    }
    Ok(())
}
