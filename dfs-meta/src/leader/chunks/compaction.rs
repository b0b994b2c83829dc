//! Background compaction: copies extents of a file into a new chunk, one *window* at a time. A
//! window is an aligned range of the file that is as long as the chunk size. There are three
//! reasons for a copy:
//!
//! - The window is fragmented into many small extents.
//! - Most bytes of a chunk are *dead*: they were overwritten or truncated, and no extent refers to
//!   them. Once the remaining extents have been copied, the chunk can be deleted.
//! - The file's chunks are stored under another policy (replication, erasure coding, storage class)
//!   than that of the file's subvolume, for example after a clone from another subvolume.
//!
//! ```text
//! commit or scan ──► planner ── job ──► writer ── hash ──► verifier ── hash ──► Command::Compact
//! ```
//!
//! The writer is the storage node that builds the new chunk, and the verifier is a second node that
//! must arrive at the same hash. Jobs travel in heartbeat responses, and results in heartbeats. See
//! `jobs::derivation`.
//!
//! `Command::Compact` points only those bytes at the new chunk that have not changed since the job
//! was planned, so a job needs no lock on its file.
//!
//! No file refers to the new chunk until that command is applied, but the chunk is not deleted as
//! an orphan while its job exists. The deletion of the source chunks is postponed likewise. A job
//! ends only after its command was proposed, and the result of a job that has ended is ignored. A
//! deleted chunk is therefore never committed.

mod planner;
mod policy;
mod survey;
#[cfg(test)]
mod tests;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Instant,
};

use dfs_fsm::{Command, MetaState, compaction_command};
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{status::RpcError, v1};
use dfs_types::{ChunkId, ChunkRef, ErrorCode, InodeId, class::StorageClass, text::pluralize};
use parking_lot::Mutex;

use self::{
    planner::{CompactionPlanner, CopyPurpose, FILES_MAX, NewChunk},
    survey::{CopyProblem, PolicySurvey, WaitingFiles},
};
use super::{
    jobs::{
        JobDispatcher,
        derivation::{NextStep, unexpected_result},
        spec::{CompactionPhase, CompactionSpec, JobKind, JobSpec},
        table::Job,
    },
    placement::{ChunkAllocator, candidate::Candidate, policy::place, rules::PlacementRules},
    redundancy::RedundancyMonitor,
    replicas::ReplicaTracker,
};
use crate::{
    blocking::{PlannerMutex, allow_blocking},
    leader::{nodes::disk_history::may_have_old_images, term::LeaderTerm},
};

/// Maximum number of subvolumes for which the status describes the pending copies.
const REPORTED_SUBVOLUMES_MAX: usize = 100;
/// The pause between two steps of a sweep over all files (see `survey`), as a multiple of the
/// duration of a step.
const SWEEP_PAUSE_FACTOR: u32 = 4;

/// Plans compaction jobs and commits their results.
pub(crate) struct Compactor {
    term: Arc<LeaderTerm>,
    redundancy: Arc<RedundancyMonitor>,
    placement: Arc<ChunkAllocator>,
    jobs: Arc<JobDispatcher>,
    replicas: Arc<ReplicaTracker>,
    /// Files written since the last tick. This is the only lock of the compactor that a client's
    /// commit takes.
    written: Mutex<BTreeSet<InodeId>>,
    /// Locked before the job table.
    planner: PlannerMutex<CompactionPlanner>,
    /// Never held together with another lock, so that a status request does not wait for the
    /// planner.
    survey: PlannerMutex<PolicySurvey>,
}

impl Compactor {
    pub(crate) fn new(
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
            survey: PlannerMutex::default(),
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

    /// Queues the files that need to be examined, and plans a round of jobs.
    pub(crate) fn tick(&self) {
        if !self.is_enabled() {
            return;
        }
        allow_blocking(|| {
            let written = std::mem::take(&mut *self.written.lock());
            let metadata = self.term.snapshot();
            let now = Instant::now();
            // Lock the planner for one file at a time. A heartbeat that carries a result also needs
            // the planner, and must not wait for all of these lookups.
            for ino in written {
                self.planner.lock().file_written(ino, &metadata, now);
            }
            self.queue_policy_copies(&metadata, now);
            self.planner.lock().scan(&metadata, now);
            self.plan();
        });
    }

    /// Passes the files that must be copied to their policy from the survey to the planner, and
    /// tells the survey which of them the planner cannot copy at present.
    fn queue_policy_copies(&self, metadata: &MetaState, now: Instant) {
        let released = self.survey.lock().take_released();
        for ino in released {
            self.planner.lock().forget(ino);
        }
        let waiting = self.survey.lock().waiting_inodes();
        let mut problems = BTreeMap::new();
        for ino in waiting {
            let lacks_placement = self.planner.lock().file_off_policy(ino, now);
            if lacks_placement {
                problems.insert(ino, CopyProblem::NoPlacement);
            } else if self.jobs.table().backoffs().is_file_delayed(ino, now) {
                problems.insert(ino, CopyProblem::JobFailed);
            }
        }
        self.survey.lock().set_problems(&problems, metadata);
    }

    /// Runs one step of the survey, and proposes the resulting changes to the list of cloned files.
    /// If a sweep over all files is in progress, continues until the sweep has ended.
    pub(crate) async fn survey_cloned_files(&self) -> Result<(), RpcError> {
        loop {
            let started = tokio::time::Instant::now();
            let (update, is_sweeping) = allow_blocking(|| {
                let mut survey = self.survey.lock();
                let metadata = self.term.snapshot();
                survey.advance(&metadata, Instant::now());
                if metadata.cluster().header().safe_mode.is_some() {
                    return (None, false);
                }
                (survey.take_update(&metadata), survey.is_sweeping())
            });
            if let Some(update) = update
                && let Err(error) = self.term.apply(Command::UpdateClonedFiles(update)).await
            {
                self.survey.lock().restart_sweep();
                return Err(error);
            }
            if !is_sweeping {
                return Ok(());
            }
            tokio::time::sleep(started.elapsed() * SWEEP_PAUSE_FACTOR).await;
        }
    }

    /// Describes the data that has yet to be copied to the policy of its file. The result takes
    /// into account every clone and every policy change that has been applied in `state`.
    pub(crate) fn policy_copies(&self, state: &MetaState) -> v1::PolicyCopies {
        allow_blocking(|| {
            let now = Instant::now();
            let mut survey = self.survey.lock();
            // Advance the survey here as well. If clones are frequent, there is always a new one
            // since the last background step, and the status would always be "examining".
            let metadata = self.term.snapshot();
            survey.advance(&metadata, now);
            let chunks_version = state.chunks().summary().chunks_version();
            let redundancy_unknown = state
                .chunks()
                .cloned_files()
                .header()
                .may_have_weak_chunks();
            let examining = redundancy_unknown || survey.is_examining(chunks_version);
            let mut waiting = survey.waiting(now);
            drop(survey);
            let files = waiting.iter().map(|files| files.count).sum();
            waiting.sort_by_key(|files| {
                Reverse(files.problem.is_some() || files.is_stalled || files.is_under_protected)
            });
            let directories = waiting
                .iter()
                .take(REPORTED_SUBVOLUMES_MAX)
                .map(|files| self.waiting_to_wire(&metadata, files))
                .collect();
            v1::PolicyCopies {
                examining,
                files,
                directories,
                redundancy_unknown,
            }
        })
    }

    /// Describes what [`Self::policy_copies`] reports; `None` if nothing is pending.
    pub(crate) fn describe_policy_copies(&self, state: &MetaState) -> Option<String> {
        let copies = self.policy_copies(state);
        if copies.files > 0 {
            let files = pluralize(copies.files, "moved or cloned file");
            return Some(format!("{files} must be copied to another policy"));
        }
        copies
            .examining
            .then(|| "moved and cloned files are being examined".to_owned())
    }

    fn waiting_to_wire(&self, metadata: &MetaState, files: &WaitingFiles) -> v1::DirectoryCopies {
        let obstacle = if !self.is_enabled() {
            v1::CopyObstacle::CompactionDisabled
        } else if !metadata.chunks().may_collect_garbage() {
            v1::CopyObstacle::GcSuspended
        } else if files.problem == Some(CopyProblem::NoPlacement) {
            v1::CopyObstacle::NoSpace
        } else if files.problem == Some(CopyProblem::SourceLost) {
            v1::CopyObstacle::SourceLost
        } else if files.is_stalled {
            v1::CopyObstacle::Stalled
        } else {
            v1::CopyObstacle::Unspecified
        };
        let namespace = metadata.namespace();
        let subvolume = namespace.subvolumes().lineage(files.subvolume).next();
        let path = subvolume.and_then(|subvolume| namespace.path_of(subvolume.root));
        let example = namespace.path_of(files.example).unwrap_or_default();
        v1::DirectoryCopies {
            path: path.as_deref().unwrap_or(b"/").to_vec().into(),
            files: files.count,
            example_path: example.to_vec().into(),
            under_protected: files.is_under_protected,
            obstacle: obstacle.into(),
        }
    }

    /// Returns the storage class on which a new chunk of `length` bytes belongs. A copy of data
    /// that is already old enough for the cold class is placed there directly.
    fn class_of(&self, metadata: &MetaState, length: u32, new: NewChunk) -> Option<StorageClass> {
        let policy = metadata.chunks().classes_of(new.subvolume);
        if let CopyPurpose::Policy {
            written_s: Some(written_s),
        } = new.purpose
            && length >= metadata.cluster().settings().encoded_bytes_min()
            && let Some(after_s) = policy.moves_after_s()
            && written_s.saturating_add(after_s) <= self.term.now_s()
        {
            return policy.final_class();
        }
        policy.class
    }

    fn plan(&self) {
        // `commit` refuses every result under this condition, so a job would be wasted.
        if self.redundancy.latest().stats().missing > 0 && self.term.read_local(may_have_old_images)
        {
            return;
        }
        let mut planner = self.planner.lock();
        // The job table stays locked for the whole round. The snapshot then reflects every finished
        // job, and `postpone_deletions` cannot let a source chunk be deleted between the planning
        // of its job and the insertion of the job into the table.
        let mut table = self.jobs.table();
        let metadata = self.term.snapshot();
        // Without garbage collection, compaction would only consume space.
        if table.count(JobKind::Repair) > 0 || !metadata.chunks().may_collect_garbage() {
            return;
        }
        let mut candidates = self.placement.candidates(&metadata);
        let mut with_headroom: Option<Vec<Candidate>> = None;
        let mut place_chunk = |length: u32, new: NewChunk| {
            let rules = PlacementRules {
                chunk_bytes: length.into(),
                class: self.class_of(&metadata, length, new),
                ..self.placement.rules(&metadata, new.subvolume)
            };
            let nodes = match new.purpose {
                CopyPurpose::Compaction => &mut candidates,
                // Unlike compaction, a copy to another policy may free no space. It therefore goes
                // only to nodes with headroom, so that it does not take the last free space from
                // clients and the trash.
                CopyPurpose::Policy { .. } => with_headroom.get_or_insert_with(|| {
                    let chunk_bytes = u64::from(metadata.cluster().settings().chunk_size);
                    let mut nodes = candidates.clone();
                    nodes.retain(|node| node.has_headroom(chunk_bytes, self.term.settings()));
                    nodes
                }),
            };
            // The error can be dropped, because the health checks report a lack of nodes or space.
            place(nodes, rules, 1, &mut rand::rng()).ok()?.pop()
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
    pub(crate) fn replan(&self) {
        allow_blocking(|| self.plan());
    }

    /// Handles the new chunk that a node reports as the result of `job`. The writer's result is
    /// passed on to the verifier. The verifier's result is committed if the two hashes match. A job
    /// without a verifier is committed at once.
    pub(crate) async fn apply_result(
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
        // Missing chunks can mean that storage nodes were started from old images of their disks. A
        // new chunk on such an image would vanish when the real disks return, and the chunks that
        // it replaced would have been deleted by then. Missing chunks alone must not stop
        // compaction, because any tenant can cause one by committing a chunk that it has never
        // stored.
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

    /// Removes from `chunks`, a list of chunks to delete, those that a compaction job may still
    /// read. Otherwise, in a window that is overwritten continuously, a source chunk would be
    /// deleted during every job, and no job would succeed.
    pub(crate) fn postpone_deletions(&self, chunks: &mut Vec<ChunkId>) {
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
    pub(crate) fn stall(&self) -> impl Sized + '_ {
        self.planner.lock()
    }
}
