//! Background compaction: rewrites fragmented windows of files, and evacuates mostly dead chunks.
//!
//! ```text
//!   commit or scan ──► planner ── job ──► writer ── hash ──► verifier ── hash ──► Command::Compact
//! ```
//!
//! Jobs travel in heartbeat responses, and results in heartbeats. See `jobs::derivation`.
//!
//! The command repoints only bytes that have not changed since the job was planned, so a job needs
//! no lock on its file. While a job exists, the replica tracker spares its new chunk, and the
//! deletion of its source chunks is postponed. A job ends only after its command was proposed, and
//! the result of a job that has ended is ignored. A deleted chunk is therefore never committed.

mod planner;
mod policy;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::Arc, time::Instant};

use dfs_fsm::compaction_command;
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::status::RpcError;
use dfs_types::{ChunkId, ChunkRef, ErrorCode, InodeId};
use parking_lot::Mutex;

use self::planner::{CompactionPlanner, FILES_MAX};
use super::{
    disk_history::may_have_old_images,
    jobs::{
        JobDispatcher,
        derivation::{NextStep, unexpected_result},
        spec::{CompactionPhase, CompactionSpec, JobKind, JobSpec},
        table::Job,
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
        }
    }

    fn is_enabled(&self) -> bool {
        self.term.settings().compaction.bytes_per_s != Some(0)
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
        if self.redundancy.latest().stats().missing > 0 && self.term.read_local(may_have_old_images)
        {
            return;
        }
        let mut planner = self.planner.lock();
        // Held for the whole round, so that the snapshot reflects every finished job, and so that no
        // source is deleted before its job is in the table.
        let mut table = self.jobs.table();
        let metadata = self.term.snapshot();
        // Without garbage collection, compaction would only consume space.
        if table.count(JobKind::Repair) > 0 || !metadata.chunks().may_collect_garbage() {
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
        table.refill(metadata.cluster().header().repair_limits, now);
        let mut round = planner.begin_round(&metadata, &table, now, &mut place_chunk);
        while let Some(job) = planner.next_job(&mut round, &table) {
            let chunk = ChunkId::of_compaction(job.upload_id);
            table.insert(chunk, JobSpec::Compaction(job), now);
            self.jobs.notify_planned();
        }
    }

    /// Plans a round between two ticks, so that the response to a heartbeat with a result can carry
    /// the next job.
    pub(super) fn replan(&self) {
        allow_blocking(|| self.plan());
    }

    /// Passes the chunk that a node has reported to its verifier, or commits it.
    pub(super) async fn apply_result(
        &self,
        job: &Job,
        spec: &CompactionSpec,
        chunk: ChunkRef,
    ) -> Result<NextStep, RpcError> {
        let is_on_targets = chunk.replicas.len() == spec.targets.len()
            && spec
                .targets
                .iter()
                .all(|node| chunk.replicas.contains(node));
        if chunk.id != job.chunk() || chunk.length != job.spec().length() || !is_on_targets {
            return Err(unexpected_result());
        }
        match (spec.phase, spec.verifier) {
            (CompactionPhase::Write, Some(_)) => {
                let sha256 = chunk.sha256;
                Ok(NextStep::Verify(JobSpec::Compaction(CompactionSpec {
                    phase: CompactionPhase::Verify { sha256 },
                    ..spec.clone()
                })))
            }
            (CompactionPhase::Verify { sha256 }, Some(verifier)) if sha256 != chunk.sha256 => {
                Err(self.jobs.mismatches().record(spec.targets[0], verifier))
            }
            _ => self.commit(spec, chunk).await.map(|()| NextStep::Finish),
        }
    }

    async fn commit(&self, spec: &CompactionSpec, chunk: ChunkRef) -> Result<(), RpcError> {
        if !self.replicas.lost_among([chunk.id].into_iter()).is_empty() {
            let message = "a replica of the new chunk is lost";
            return Err(RpcError::new(ErrorCode::ChunkMissing, message));
        }
        // Storage nodes may be running from old disk images. A chunk written to those disks is gone
        // when the current ones return, and so is the data that it has replaced. Other missing chunks
        // are no reason to stop, because any tenant can commit one.
        let report = self.redundancy.report(&self.term.snapshot()).await?;
        if report.stats().missing > 0 && self.term.read_local(may_have_old_images) {
            let message =
                "no file is compacted while storage nodes may be running from old disk images";
            return Err(RpcError::new(ErrorCode::ChunkMissing, message));
        }
        failpoint::hit(Failpoint::CompactionReported);
        let command = compaction_command(spec.ino, &chunk, &spec.sources);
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
