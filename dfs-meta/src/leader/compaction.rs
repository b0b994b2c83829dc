//! Background compaction: rewrites fragmented windows of files, and evacuates mostly dead chunks.
//!
//! ```text
//!   commit or scan ──► planner ── job ──► writer ── hash ──► verifier ── hash ──► Command::Compact
//! ```
//!
//! Jobs travel in heartbeat responses, and results in heartbeats. The new chunk replaces data that
//! carries its writer's checksum, so it is committed only if two nodes have derived the same hash.
//!
//! The command repoints only bytes that have not changed since the job was planned, so a job needs
//! no lock on its file. While a job exists, the replica tracker spares its new chunk, and the
//! deletion of its source chunks is postponed. A job ends only after its command was proposed, and
//! the result of a job that has ended is ignored. A deleted chunk is therefore never committed.

mod planner;
mod policy;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_common::{ChunkId, ChunkRef, ErrorCode, InodeId, NodeId};
use dfs_fsm::Command;
use dfs_proto::{status::RpcError, v1::NodeObjection};
use dfs_sys::failpoint::{self, Failpoint};
use parking_lot::Mutex;
use tracing::Instrument as _;

use self::planner::{CompactionPlanner, FILES_MAX};
use super::{
    jobs::{
        JobDispatcher,
        spec::{CompactionPhase, CompactionSpec, JobKind, JobSpec},
        table::{Job, JobOutcome},
    },
    placement::{
        ChunkAllocator,
        policy::{PlacementRules, place},
    },
    redundancy::RedundancyMonitor,
    replicas::ReplicaTracker,
    term::LeaderTerm,
};
use crate::blocking::{PlannerMutex, allow_blocking};

/// The compaction jobs of a storage node, according to its heartbeat.
#[derive(Clone, Debug, Default)]
pub(crate) struct CompactionReport {
    /// Ids of the running jobs.
    pub(crate) running: Vec<u64>,
    /// Ids of the finished jobs, each with its new chunk or its error.
    pub(crate) finished: Vec<(u64, Result<ChunkRef, RpcError>)>,
}

/// How long a disagreement about a new chunk is reported.
const MISMATCH_LIFETIME: Duration = Duration::from_secs(86_400);

/// Plans compaction jobs and commits their results.
pub(crate) struct Compactor {
    term: Arc<LeaderTerm>,
    redundancy: Arc<RedundancyMonitor>,
    placement: Arc<ChunkAllocator>,
    jobs: Arc<JobDispatcher>,
    replicas: Arc<ReplicaTracker>,
    /// Files written since the last tick. Commits take only this lock.
    written: Mutex<BTreeSet<InodeId>>,
    /// Locked before the job table.
    planner: PlannerMutex<CompactionPlanner>,
    /// When each node last disagreed about a new chunk, and with which node.
    mismatches: Mutex<BTreeMap<NodeId, (Instant, NodeId)>>,
}

impl Compactor {
    pub(super) fn new(
        term: &Arc<LeaderTerm>,
        redundancy: &Arc<RedundancyMonitor>,
        placement: &Arc<ChunkAllocator>,
        jobs: &Arc<JobDispatcher>,
        replicas: &Arc<ReplicaTracker>,
    ) -> Self {
        let planner = CompactionPlanner::new(term.settings().compaction.clone(), term.started());
        Self {
            term: Arc::clone(term),
            redundancy: Arc::clone(redundancy),
            placement: Arc::clone(placement),
            jobs: Arc::clone(jobs),
            replicas: Arc::clone(replicas),
            written: Mutex::default(),
            planner: PlannerMutex::new(planner),
            mismatches: Mutex::default(),
        }
    }

    fn is_enabled(&self) -> bool {
        self.term.settings().compaction.bytes_per_s > 0
    }

    /// Reports that a commit has changed the content of files. Never waits for the planner.
    pub(crate) fn notify_written(&self, files: &[InodeId]) {
        let mut written = self.written.lock();
        if self.is_enabled() && written.len() < FILES_MAX {
            written.extend(files);
        }
    }

    /// Returns the number of files that wait to be examined or compacted.
    pub(crate) fn backlog(&self) -> u64 {
        let queued = self.planner.lock().backlog();
        (queued + self.written.lock().len()) as u64
    }

    /// Queues files and plans a round.
    pub(super) fn tick(&self) {
        if !self.is_enabled() {
            return;
        }
        allow_blocking(|| {
            let written = std::mem::take(&mut *self.written.lock());
            let metadata = self.term.snapshot();
            let now = Instant::now();
            // A heartbeat with a result needs the planner, so it is not locked for all of these
            // lookups at once.
            for ino in written {
                self.planner.lock().file_written(ino, &metadata, now);
            }
            self.planner.lock().scan(&metadata, now);
            self.plan();
        });
    }

    fn plan(&self) {
        // The result would not be committed.
        if self.redundancy.latest().stats().missing > 0 {
            return;
        }
        let mut planner = self.planner.lock();
        // Held for the whole round, so that the snapshot reflects every finished job, and so that no
        // source is deleted before its job is in the table.
        let mut table = self.jobs.table();
        let metadata = self.term.snapshot();
        // Without garbage collection, compaction would only consume space.
        if table.count(JobKind::Repair) > 0 || !metadata.may_collect_garbage() {
            return;
        }
        let mut candidates = self.placement.candidates(&metadata);
        let mut place_chunk = |length: u32, subvolume| {
            let rules = PlacementRules {
                chunk_bytes: length.into(),
                ..self.placement.rules(&metadata, subvolume)
            };
            // The health checks report a lack of nodes or space.
            place(&mut candidates, rules, 1, &mut rand::rng())
                .ok()?
                .pop()
        };
        let now = Instant::now();
        table.refill(metadata.repair_limits(), now);
        let mut round = planner.begin_round(&metadata, &table, now, &mut place_chunk);
        while let Some(job) = planner.next_job(&mut round, &table) {
            let chunk = ChunkId::of_compaction(job.upload_id);
            table.insert(chunk, JobSpec::Compaction(job), now);
            self.jobs.notify_planned();
        }
    }

    /// Passes the results in a heartbeat of `node` to their verifiers or commits them, and fails the
    /// jobs that the node has lost.
    pub(super) async fn apply_report(&self, node: NodeId, report: CompactionReport) {
        let has_results = !report.finished.is_empty();
        for (id, result) in report.finished {
            let Some(job) = self
                .jobs
                .table()
                .accept_compaction(node, id, Instant::now())
            else {
                continue;
            };
            let spec = job.spec().as_compaction().expect("it was accepted as one");
            let result = self.check_result(&job, spec, result);
            if let Ok(chunk) = &result
                && spec.phase == CompactionPhase::Write
                && spec.verifier.is_some()
            {
                self.jobs
                    .table()
                    .begin_verification(chunk.id, chunk.sha256, Instant::now());
                self.jobs.notify_planned();
                continue;
            }
            let mut accepted = AcceptedJob {
                jobs: &self.jobs,
                job: &job,
                outcome: JobOutcome::Failed(RpcError::new(
                    ErrorCode::Indeterminate,
                    "the heartbeat with the result was cancelled",
                )),
            };
            accepted.outcome = match self
                .commit(spec, result)
                .instrument(job.span().clone())
                .await
            {
                Ok(()) => JobOutcome::Succeeded,
                Err(error) => JobOutcome::Failed(error),
            };
        }
        self.jobs
            .table()
            .fail_lost_compactions(node, &report.running, Instant::now());
        // The response to this heartbeat can then carry the next job.
        if has_results {
            allow_blocking(|| self.plan());
        }
    }

    /// Checks that a node has reported the chunk that the job describes, and that a verifier agrees with
    /// the writer.
    fn check_result(
        &self,
        job: &Job,
        spec: &CompactionSpec,
        result: Result<ChunkRef, RpcError>,
    ) -> Result<ChunkRef, RpcError> {
        let chunk = result?;
        let is_on_targets = chunk.replicas.len() == spec.targets.len()
            && spec
                .targets
                .iter()
                .all(|node| chunk.replicas.contains(node));
        if chunk.id != job.chunk() || chunk.length != job.spec().length() || !is_on_targets {
            let message = format!("chunk {} does not belong to the job", chunk.id);
            return Err(RpcError::new(ErrorCode::InvalidArgument, message));
        }
        if let (CompactionPhase::Verify { sha256 }, Some(verifier)) = (spec.phase, spec.verifier)
            && sha256 != chunk.sha256
        {
            tracing::warn!(
                parent: job.span(),
                writer = %spec.targets[0],
                %verifier,
                "two storage nodes have derived different chunks from the same data, so the file is \
                 not compacted; check both for faulty memory or a compromise"
            );
            let writer = spec.targets[0];
            let now = Instant::now();
            self.mismatches
                .lock()
                .extend([(writer, (now, verifier)), (verifier, (now, writer))]);
            let message = "the verifier has derived another SHA-256";
            return Err(RpcError::new(ErrorCode::Corrupt, message));
        }
        Ok(chunk)
    }

    /// Returns the members that have recently disagreed about a new chunk.
    pub(crate) fn mismatches(&self) -> Vec<NodeObjection> {
        let metadata = self.term.snapshot();
        let name_of = |id| {
            metadata
                .node(id)
                .filter(|node| node.is_member())
                .map(|node| &node.name)
        };
        let mut mismatches = self.mismatches.lock();
        mismatches.retain(|_, (at, _)| at.elapsed() < MISMATCH_LIFETIME);
        mismatches
            .iter()
            .filter_map(|(node, (_, other))| {
                Some(NodeObjection {
                    name: name_of(*node)?.clone(),
                    evidence: format!(
                        "has derived another chunk from the same data than {}",
                        name_of(*other)?
                    ),
                })
            })
            .collect()
    }

    async fn commit(
        &self,
        spec: &CompactionSpec,
        result: Result<ChunkRef, RpcError>,
    ) -> Result<(), RpcError> {
        let chunk = result?;
        if !self.replicas.lost_among([chunk.id].into_iter()).is_empty() {
            let message = "a replica of the new chunk is lost";
            return Err(RpcError::new(ErrorCode::ChunkMissing, message));
        }
        // Storage nodes may be running from old disk images. A chunk written to those disks is gone
        // when the current ones return, and so is the data that it has replaced.
        let report = self.redundancy.report(&self.term.snapshot()).await?;
        if report.stats().missing > 0 {
            let message = "no file is compacted while chunks are missing";
            return Err(RpcError::new(ErrorCode::ChunkMissing, message));
        }
        failpoint::hit(Failpoint::CompactionReported);
        let command = Command::Compact {
            ino: spec.ino,
            chunk,
            sources: spec.sources.clone(),
        };
        self.term.apply(command).await?;
        failpoint::hit(Failpoint::CompactionApplied);
        Ok(())
    }

    /// Removes the chunks that a job may still read from a list of deletions. Otherwise a window
    /// that is overwritten continuously would lose a source during every job.
    pub(super) fn postpone_deletions(&self, chunks: &mut Vec<ChunkId>) {
        if chunks.is_empty() {
            return;
        }
        let mut unused: BTreeSet<ChunkId> = chunks.iter().copied().collect();
        let table = self.jobs.table();
        let jobs = table.jobs(JobKind::Compaction);
        for spec in jobs.filter_map(|job| job.spec().as_compaction()) {
            for source in &spec.chunks {
                unused.remove(&source.id);
            }
        }
        chunks.retain(|chunk| unused.contains(chunk));
    }

    #[cfg(test)]
    pub(super) fn stall(&self) -> impl Sized + '_ {
        self.planner.lock()
    }
}

/// Finishes an accepted job when dropped, even if its heartbeat is cancelled. A command that is
/// still in flight then precedes any deletion of its chunk in the log.
struct AcceptedJob<'a> {
    jobs: &'a JobDispatcher,
    job: &'a Job,
    outcome: JobOutcome,
}

impl Drop for AcceptedJob<'_> {
    fn drop(&mut self) {
        let Self { jobs, job, outcome } = self;
        jobs.table()
            .finish(job.chunk(), job.id(), outcome.clone(), Instant::now());
    }
}
