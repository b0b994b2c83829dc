//! Reports of storage nodes and clients: finished uploads, finished repairs, bad copies.

use std::collections::BTreeSet;

use dfs_common::{ChunkId, ErrorCode, NodeId};
use dfs_daemon::{clock::unix_now_ns, failpoint::{self, Failpoint}};
use dfs_proto::status::RpcError;

use super::{
    Controller,
    repair::{FailureCause, RepairJob},
};
use crate::fsm::{Command, EventKind, ReplicaAck, CommandReply};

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

impl Controller {
    /// Records finished uploads, which primaries report.
    ///
    /// # Errors
    /// The errors of [`crate::raft::Handle::propose`].
    pub async fn commit_chunks(&self, receipts: Vec<ReplicaAck>) -> Result<(), RpcError> {
        if receipts.is_empty() {
            return Ok(());
        }
        let (holders, files): (Vec<_>, Vec<_>) = receipts
            .iter()
            .map(|r| ((r.chunk, r.replicas.clone()), (r.chunk, r.file)))
            .unzip();
        let reply = self.apply(Command::CommitChunks { acks: receipts }).await?;
        failpoint::hit(Failpoint::ReplicaAcksApplied);
        let CommandReply::Chunks { skipped } = reply else {
            return Ok(());
        };
        // Their version is neither pending nor published: a writer that gave up has left them behind.
        self.lead(|soft, now| {
            for ((chunk, replicas), (_, file)) in holders
                .iter()
                .zip(&files)
                .filter(|((c, _), _)| skipped.contains(c))
            {
                replicas
                    .iter()
                    .for_each(|node| soft.unknown.insert(*node, *chunk, *file, now));
            }
        })
    }

    /// Processes the results of repair jobs of `source`, and `arrived_bytes` of its other jobs. One command records all
    /// new copies.
    ///
    /// # Errors
    /// The errors of [`crate::raft::Handle::propose`]. The jobs are then repeated when their lease ends.
    pub async fn repair_results(
        &self,
        source: NodeId,
        results: Vec<RepairResult>,
        arrived_bytes: u64,
    ) -> Result<(), RpcError> {
        self.lead(|soft, now| {
            let made = results.iter().filter(|result| result.failure.is_none());
            soft.planner
                .hear(source, made.map(|result| result.job), arrived_bytes, now);
        })?;
        // This includes jobs that this leader does not know, because their copies exist. If a chunk is no longer
        // referenced, the inventory finds its new copy.
        let replicas: Vec<_> = results
            .iter()
            .filter(|r| r.failure.is_none())
            .map(|r| (r.chunk, r.target))
            .collect();
        if !replicas.is_empty() {
            let before = self.copies_before(&results, &replicas)?;
            self.lead(|soft, _| {
                replicas
                    .iter()
                    .for_each(|(chunk, target)| soft.lost.remove(*target, *chunk))
            })?;
            failpoint::hit(Failpoint::RepairReported);
            self.apply(Command::ReplicasAdded { replicas }).await?;
            let now_ns = unix_now_ns();
            for (live, bytes) in before {
                self.record_event(EventKind::RepairProgress {
                    live,
                    chunks: 1,
                    bytes,
                    from_ns: now_ns,
                    to_ns: now_ns,
                });
            }
            // After the events, because the last job also reports the end of the repair. Before anything that takes
            // time, because copies that are no longer missing must count as made.
            self.finish_jobs(results.iter().filter(|result| result.failure.is_none()))?;
        }
        for result in &results {
            if let Some(cause) = &result.failure {
                self.repair_failed(source, result, cause).await?;
            }
        }
        self.finish_jobs(results.iter().filter(|result| result.failure.is_some()))?;
        self.inner.finished.notify_one();
        Ok(())
    }

    /// Number of live copies that each chunk had before its new copy in `replicas`, and its length in bytes. Chunks that
    /// were only moved are left out.
    fn copies_before(
        &self,
        results: &[RepairResult],
        replicas: &[(ChunkId, NodeId)],
    ) -> Result<Vec<(u32, u64)>, RpcError> {
        let (moved, urgent) = self.lead(|soft, _| {
            let of = |is_one: fn(&RepairJob) -> bool| -> BTreeSet<ChunkId> {
                let of_these = results
                    .iter()
                    .filter(|result| soft.planner.job(result.job).is_some_and(is_one));
                of_these.map(|result| result.chunk).collect()
            };
            (of(|job| job.is_move), of(|job| job.urgent))
        })?;
        Ok(self.inner.raft.read_local(|state| {
            // An urgent chunk has at most one copy that is certain to be readable, however many copies silent nodes
            // have.
            let left = |chunk: &ChunkId, live: u32| {
                if urgent.contains(chunk) {
                    live.min(1)
                } else {
                    live
                }
            };
            let record = |(chunk, target): &(ChunkId, NodeId)| {
                // The target may already have reported the new copy itself.
                let before = |c: &crate::fsm::ChunkRecord| {
                    c.live()
                        .saturating_sub(u32::from(c.replicas.contains(target)))
                };
                state
                    .chunk(*chunk)
                    .map(|c| (left(chunk, before(c)), u64::from(c.length)))
            };
            // Moves are recorded when the old copy is gone.
            replicas
                .iter()
                .filter(|(chunk, _)| !moved.contains(chunk))
                .filter_map(record)
                .collect()
        }))
    }

    async fn repair_failed(
        &self,
        source: NodeId,
        result: &RepairResult,
        cause: &FailureCause,
    ) -> Result<(), RpcError> {
        let RepairResult { chunk, target, .. } = *result;
        let FailureCause { code, message } = cause;
        if *code == ErrorCode::ChunkMissing {
            let recorded = |c: &crate::fsm::ChunkRecord| c.replicas.contains(&source);
            if self
                .inner
                .raft
                .read_local(|state| state.chunk(chunk).is_some_and(recorded))
            {
                self.lose(source, vec![chunk], "a repair job found its source replica missing")
                    .await?;
            }
            return Ok(());
        }
        tracing::info!(%chunk, %source, %target, %code, message, "repair job failed and will be retried");
        let reason = format!("{code}: {message}");
        self.record_event(EventKind::RepairFailed {
            chunk,
            source,
            target,
            reason,
            failures: 1,
        });
        Ok(())
    }

    fn finish_jobs<'a>(
        &self,
        results: impl Iterator<Item = &'a RepairResult>,
    ) -> Result<(), RpcError> {
        self.lead(|soft, now| {
            for result in results {
                soft.planner
                    .finish(result.job, result.failure.as_ref(), now);
            }
        })
    }

    /// A client could not use a copy. Its node is asked to read it in full, and only the node's answer changes the
    /// record.
    ///
    /// # Errors
    /// The errors of [`crate::raft::Handle::read_linearizable`].
    pub async fn bad_copy(&self, bad: BadReplicaReport) -> Result<(), RpcError> {
        let BadReplicaReport {
            chunk,
            node,
            reason,
            missing,
        } = bad;
        let is_recorded = |c: &crate::fsm::ChunkRecord| c.replicas.contains(&node);
        // A copy that is not recorded was reported before, or by a client with an outdated layout.
        if self
            .inner
            .raft
            .read_linearizable(|state| state.chunk(chunk).is_some_and(is_recorded))
            .await?
        {
            let is_news = self.lead(|soft, now| soft.checks.report(node, chunk, &reason, now))?;
            if is_news {
                tracing::info!(%chunk, %node, reason, missing, "a client reported a bad replica; asking its node to verify it");
            }
        }
        Ok(())
    }
}
