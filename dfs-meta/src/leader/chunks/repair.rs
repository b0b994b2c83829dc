//! Re-replicates under-replicated chunks and rebuilds lost members of erasure-coded stripes: plans
//! repair jobs, and records the results of copies.
//!
//! The candidates come from the latest [`RedundancyReport`], which may be outdated, so each
//! candidate is checked against the current metadata. That check may read the disk, and heartbeats
//! need the lock of the job table. A round of planning therefore locks the table for one chunk at a
//! time, and examines a bounded *window* of candidates.

pub(crate) mod planner;

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use dfs_fsm::{ChunkRecord, EventKind, MetaState, StorageNode};
use dfs_os::clock::unix_now_ns;
use dfs_proto::status::RpcError;
use dfs_types::{
    ChunkId, ErrorCode, NodeId, erasure::ErasureScheme, node::NodeState,
    redundancy::ChunkRedundancy,
};
use tokio::sync::Notify;

use self::planner::{RepairPlanner, RepairRequest, RepairWait};
use super::{
    jobs::{
        JobDispatcher,
        backoff::CopyBackoff,
        spec::{CopySpec, JobKind, JobSpec},
        table::{Job, JobOutcome, JobTable},
        throughput::RunSummary,
    },
    placement::{ChunkAllocator, candidate::Candidate},
    redundancy::{RedundancyMonitor, RedundancyReport},
    replicas::ReplicaTracker,
};
use crate::{
    blocking::{PlannerMutex, allow_blocking},
    leader::{events::EventRecorder, nanos, tasks::Trigger, term::LeaderTerm},
};

/// Delay between a wakeup and planning, so that results that arrive together are planned together.
const WAKEUP_DELAY: Duration = Duration::from_millis(25);
/// Maximum number of chunks on suspect nodes that are scanned in one round.
const SUSPECT_WINDOW: usize = 4096;
/// Minimum interval between two scans of the chunks on suspect nodes. Rounds may be milliseconds
/// apart, and a scan takes several milliseconds.
const SUSPECT_SCAN_INTERVAL: Duration = Duration::from_millis(500);
/// Number of consecutive chunks waiting for busy nodes after which a scan stops. The following
/// chunks probably wait for the same nodes.
const CONSECUTIVE_BUSY_MAX: usize = 128;
/// Number of chunks that are sampled to detect whether repair is out of space or can make progress.
/// The sample consists of the chunks with the fewest replicas.
const SAMPLE_CHUNKS: usize = 16;

/// A position in the list of under-replicated chunks: live replicas, then chunk id.
type QueuePosition = (u32, ChunkId);

/// The position after the chunks without a live replica, which cannot be repaired.
const FIRST_REPAIRABLE: QueuePosition = (0, ChunkId::MAX);

/// Outcome of a repair or move as its source reports it.
#[derive(Clone, Debug)]
pub(crate) struct CopyResult {
    /// Id of the job.
    pub(crate) job: u64,
    pub(crate) chunk: ChunkId,
    pub(crate) target: NodeId,
    /// Why the job failed; `None` if it succeeded.
    pub(crate) failure: Option<RpcError>,
}

/// The repair status of a chunk.
#[derive(Clone, Debug)]
pub(crate) struct ChunkRepairStatus {
    pub(crate) request: RepairRequest,
    /// Why no job can be planned now; `None` if the next round plans one.
    pub(crate) wait: Option<RepairWait>,
    /// The copy in progress.
    pub(crate) copy: Option<CopySpec>,
    /// The last failed job.
    pub(crate) failure: Option<CopyBackoff>,
}

/// Progress of the scans across rounds.
#[derive(Default)]
struct ScanCursors {
    /// The report that `obsolete_until` refers to.
    report: Weak<RedundancyReport>,
    /// All candidates up to this position are obsolete: they have been repaired or deleted since
    /// the report. A large report serves many rounds, which would otherwise spend their window on
    /// these chunks.
    obsolete_until: Option<QueuePosition>,
    /// Where the last round stopped among the under-replicated chunks.
    queue_cursor: Option<QueuePosition>,
    /// Where the last round stopped among the chunks of suspect nodes.
    suspect_cursor: Option<(NodeId, ChunkId)>,
    last_suspect_scan: Option<Instant>,
}

/// Plans all jobs that copy a replica, including the copies for the moves that the rebalancer asks
/// for.
pub(crate) struct RepairScheduler {
    term: Arc<LeaderTerm>,
    events: Arc<EventRecorder>,
    placement: Arc<ChunkAllocator>,
    redundancy: Arc<RedundancyMonitor>,
    jobs: Arc<JobDispatcher>,
    replicas: Arc<ReplicaTracker>,
    /// Held for a whole round, and locked before the job table.
    cursors: PlannerMutex<ScanCursors>,
    wakeup: Arc<Notify>,
    replanned: Arc<Notify>,
}

impl RepairScheduler {
    pub(crate) fn new(
        term: &Arc<LeaderTerm>,
        events: &Arc<EventRecorder>,
        redundancy: &Arc<RedundancyMonitor>,
        placement: &Arc<ChunkAllocator>,
        jobs: &Arc<JobDispatcher>,
        replicas: &Arc<ReplicaTracker>,
        wakeup: Arc<Notify>,
    ) -> Self {
        Self {
            term: Arc::clone(term),
            events: Arc::clone(events),
            placement: Arc::clone(placement),
            redundancy: Arc::clone(redundancy),
            jobs: Arc::clone(jobs),
            replicas: Arc::clone(replicas),
            cursors: PlannerMutex::default(),
            wakeup,
            replanned: Arc::default(),
        }
    }

    /// Requests a round before the next tick, because there is new work or free capacity.
    pub(crate) fn wake(&self) {
        self.wakeup.notify_one();
    }

    /// Returns the signal that [`Self::wake`] sends.
    pub(crate) fn wakeup(&self) -> Arc<Notify> {
        Arc::clone(&self.wakeup)
    }

    /// Returns the signal that is sent after each round that ran between two ticks. The rebalancer
    /// waits for it, and then plans moves with the capacity that repair has left.
    pub(crate) fn replanned(&self) -> Arc<Notify> {
        Arc::clone(&self.replanned)
    }

    /// Plans a round. A tick first removes the jobs of all kinds that have timed out, so that the
    /// same round can plan their repairs again.
    pub(crate) async fn run(&self, trigger: Trigger) -> Result<(), RpcError> {
        match trigger {
            Trigger::Tick => self.jobs.expire(),
            Trigger::Wakeup => tokio::time::sleep(WAKEUP_DELAY).await,
        }
        self.plan(&self.redundancy.latest());
        if trigger == Trigger::Wakeup {
            self.replanned.notify_one();
        }
        Ok(())
    }

    /// Plans jobs for a bounded number of the chunks in `report`, those with the fewest replicas
    /// first.
    fn plan(&self, report: &Arc<RedundancyReport>) {
        let summary = allow_blocking(|| {
            let mut cursors = self.cursors.lock();
            if !cursors.report.ptr_eq(&Arc::downgrade(report)) {
                cursors.report = Arc::downgrade(report);
                cursors.obsolete_until = None;
            }
            PlanningRound::begin(self).scan(report, &mut cursors)
        });
        self.jobs.notify_planned();
        if let Some(RunSummary {
            chunks,
            bytes,
            took,
        }) = summary
        {
            tracing::info!(
                replicas = chunks,
                bytes,
                ?took,
                "repair complete: all chunks are fully replicated"
            );
            let to_ns = self.term.now_ns();
            let from_ns = to_ns.saturating_sub(nanos(took));
            self.events.record(EventKind::RepairDone {
                chunks,
                bytes,
                from_ns,
                to_ns,
            });
        }
    }

    /// Clears the backoffs of `chunks`, or of all chunks if the slice is empty. Then plans repairs
    /// for `chunks`, without waiting for the late replicas of new chunks, and then for the chunks
    /// in `report`. Returns the number of backoffs cleared.
    pub(crate) fn repair_now(&self, chunks: &[ChunkId], report: &Arc<RedundancyReport>) -> usize {
        let cleared = self.jobs.table().clear_backoffs(chunks);
        self.replicas.end_grace(chunks);
        allow_blocking(|| {
            let mut round = PlanningRound::begin(self);
            for chunk in chunks {
                round.plan_chunk(*chunk, |record, _| record.is_long_lived());
            }
        });
        self.plan(report);
        cleared
    }

    /// Plans an additional replica of `chunk` on `target` for a move. Returns `false` if the chunk
    /// cannot be copied there now. The caller must call `notify_planned` on the job dispatcher
    /// after its round, so that waiting heartbeats pick up the new jobs.
    pub(super) fn plan_move(&self, chunk: ChunkId, target: NodeId) -> bool {
        let mut table = self.jobs.table();
        let metadata = self.term.snapshot();
        let copy = metadata.chunks().get(chunk).and_then(|record| {
            let request = RepairRequest::new(&metadata, chunk, &record);
            self.with_planner(&table, &metadata, &[], |planner| {
                planner.plan_move(&request, target, &mut rand::rng())
            })
        });
        copy.is_some_and(|copy| table.insert(chunk, JobSpec::Move(copy), Instant::now()))
    }

    /// Applies the results of the repairs and moves of `source`. After an error, the jobs time out
    /// and are planned again.
    pub(crate) async fn record_results(
        &self,
        source: NodeId,
        results: &[CopyResult],
    ) -> Result<(), RpcError> {
        for result in results {
            match &result.failure {
                Some(cause) => {
                    let outcome = self.record_failure(source, result, cause).await?;
                    self.finish(source, result, outcome);
                }
                None => self.record_success(source, result),
            }
        }
        self.wake();
        Ok(())
    }

    /// Ends the copies of `chunks` to `target`, which has read its replicas back.
    pub(crate) fn record_verified(&self, target: NodeId, chunks: &[ChunkId]) {
        for &chunk in chunks {
            let copy = self.jobs.table().job(chunk).and_then(|job| {
                let copy = job.spec().as_copy().filter(|copy| copy.target == target)?;
                Some((job.id(), copy.source))
            });
            if let Some((job, source)) = copy {
                let result = CopyResult {
                    job,
                    chunk,
                    target,
                    failure: None,
                };
                self.record_success(source, &result);
                self.wake();
            }
        }
    }

    /// Handles the success that `source` reports for a copy, even if this leader does not know the
    /// job.
    ///
    /// The leader does not record a replica on the word of the source. Normally the target has
    /// reported the replica by now, and the job ends. The target does not if it had a replica
    /// already, or runs an older release. The job then continues until the target has read its
    /// replica back, or until the job times out.
    fn record_success(&self, source: NodeId, result: &CopyResult) {
        let CopyResult { chunk, target, .. } = *result;
        let record = self
            .term
            .read_records(|metadata| metadata.chunks().get(chunk));
        match record {
            Some(record) if !record.replicas.contains(&target) => return,
            Some(_) => self.replicas.expect_copy(chunk, target),
            // The chunk was overwritten and deleted during the copy, so have the new replica
            // deleted promptly. This requires a known job: otherwise a node could name a chunk that
            // is still being uploaded, and get its replicas deleted.
            None if job_of(&self.jobs.table(), source, result).is_some() => {
                self.replicas.notify_committed(vec![chunk]);
            }
            None => {}
        }
        let progress = self
            .term
            .read_records(|metadata| self.progress_event(metadata, source, result));
        if let Some(event) = progress {
            self.events.record(event);
        }
        // Finish the job after recording its event, because finishing the last job triggers the
        // event for the end of the repair run.
        self.finish(source, result, JobOutcome::Succeeded);
    }

    /// Returns the event for a successful repair. A move has none until its old replica is gone.
    fn progress_event(
        &self,
        metadata: &MetaState,
        source: NodeId,
        result: &CopyResult,
    ) -> Option<EventKind> {
        let spec = job_of(&self.jobs.table(), source, result).map(|job| job.spec().clone());
        if matches!(spec, Some(JobSpec::Move(_))) {
            return None;
        }
        let record = metadata.chunks().get(result.chunk)?;
        let mut live = metadata
            .chunks()
            .redundancy_among(&record, |node| node.id != result.target)
            .live;
        // An urgent chunk had one readable replica, however many are on unresponsive nodes.
        if spec.is_some_and(|spec| spec.is_urgent()) {
            live = live.min(1);
        }
        let now_ns = unix_now_ns();
        Some(EventKind::RepairProgress {
            live,
            chunks: 1,
            bytes: record.length.into(),
            from_ns: now_ns,
            to_ns: now_ns,
        })
    }

    /// Handles a failure that `source` has reported, and returns how its job ends.
    async fn record_failure(
        &self,
        source: NodeId,
        result: &CopyResult,
        cause: &RpcError,
    ) -> Result<JobOutcome, RpcError> {
        let CopyResult { chunk, target, .. } = *result;
        // A job may fail only because its chunk was overwritten and deleted in the meantime.
        if self
            .term
            .read_records(|state| state.chunks().get(chunk).is_none())
        {
            return Ok(JobOutcome::Cancelled);
        }
        if cause.code == ErrorCode::ChunkMissing {
            let reason = "a repair job found its source replica missing";
            self.replicas.drop_lost(source, vec![chunk], reason).await?;
        } else {
            self.events.record(EventKind::RepairFailed {
                chunk,
                source,
                target,
                reason: cause.to_string(),
                failures: 1,
            });
        }
        Ok(JobOutcome::Failed(cause.clone()))
    }

    fn finish(&self, source: NodeId, result: &CopyResult, outcome: JobOutcome) {
        let mut table = self.jobs.table();
        if job_of(&table, source, result).is_some() {
            table.finish(result.chunk, result.job, outcome, Instant::now());
        }
    }

    /// Returns the repair status of `chunks`, omitting unknown ones.
    pub(crate) fn explain(&self, chunks: &[ChunkId]) -> Vec<ChunkRepairStatus> {
        let candidates = self.placement.candidates(&self.term.snapshot());
        let explain = |chunk: &ChunkId| {
            let table = self.jobs.table();
            let metadata = self.term.snapshot();
            let request = self.request(&metadata, *chunk, &metadata.chunks().get(*chunk)?);
            let planned = self.with_planner(&table, &metadata, &candidates, |planner| {
                planner.plan(&request, &mut rand::rng())
            });
            let copy = table.job(*chunk).and_then(|job| job.spec().as_copy());
            Some(ChunkRepairStatus {
                request,
                wait: planned.err(),
                copy: copy.copied(),
                failure: table.backoffs().latest_of(*chunk).cloned(),
            })
        };
        allow_blocking(|| chunks.iter().filter_map(explain).collect())
    }

    /// Returns a page of the under-replicated chunks in `report` after `after` (live replicas,
    /// chunk id), fewest replicas first, and whether it is the last page.
    pub(crate) fn queue(
        &self,
        report: &RedundancyReport,
        after: Option<QueuePosition>,
        limit: usize,
    ) -> (Vec<ChunkRepairStatus>, bool) {
        let mut chunks = self.still_queued(report.under_replicated(after), limit + 1);
        let is_last = chunks.len() <= limit;
        chunks.truncate(limit);
        (self.explain(&chunks), is_last)
    }

    /// Returns whether one of the most endangered chunks cannot be repaired because the nodes
    /// without a replica are full.
    pub(crate) fn is_out_of_space(&self) -> bool {
        let mut targets = self.placement.candidates(&self.term.snapshot());
        // A node whose volumes have all failed is not merely full.
        targets.retain(|node| node.state == NodeState::Alive && node.capacity_bytes > 0);
        let reserve_bytes = self.term.settings().reserve_bytes;
        self.sample().iter().any(|chunk| match chunk.wait {
            Some(RepairWait::NoTarget) => targets.iter().any(|node| {
                !chunk.request.occupied().contains(&node.id)
                    && !node.has_space(chunk.request.length.into(), reserve_bytes)
            }),
            Some(RepairWait::Backoff) => chunk
                .failure
                .as_ref()
                .is_some_and(|failure| failure.cause.code == ErrorCode::NoSpace),
            _ => false,
        })
    }

    /// Returns whether one of the most endangered chunks is waiting for a replica that can be made.
    pub(super) fn can_progress(&self) -> bool {
        use RepairWait::{Busy, Grace, Running, Throttled};
        self.sample()
            .iter()
            .any(|chunk| matches!(chunk.wait, None | Some(Running | Grace | Busy | Throttled)))
    }

    /// Returns the status of the repairable chunks with the fewest live replicas.
    fn sample(&self) -> Vec<ChunkRepairStatus> {
        let report = self.redundancy.latest();
        let positions = report
            .under_replicated(Some(FIRST_REPAIRABLE))
            .take(self.term.settings().repair.window);
        self.explain(&self.still_queued(positions, SAMPLE_CHUNKS))
    }

    /// Returns up to `limit` of the chunks at `positions` that are still under-replicated, with the
    /// number of live replicas that the report lists. That number must match because a client that
    /// pages through the queue derives its next position from the replica count of the last chunk.
    fn still_queued(
        &self,
        positions: impl Iterator<Item = QueuePosition>,
        limit: usize,
    ) -> Vec<ChunkId> {
        self.term.read_records(|metadata| {
            let current = positions.filter(|(listed_live, chunk)| {
                metadata.chunks().get(*chunk).is_some_and(|record| {
                    let redundancy = metadata.chunks().redundancy_of(&record);
                    redundancy.is_under_replicated() && redundancy.live == *listed_live
                })
            });
            current.take(limit).map(|(_, chunk)| chunk).collect()
        })
    }

    fn request(&self, metadata: &MetaState, chunk: ChunkId, record: &ChunkRecord) -> RepairRequest {
        RepairRequest {
            is_new: self.replicas.is_in_grace(chunk),
            class: metadata.chunks().wanted_class(record, self.term.now_s()),
            ..RepairRequest::new(metadata, chunk, record)
        }
    }

    fn with_planner<R>(
        &self,
        table: &JobTable,
        metadata: &MetaState,
        candidates: &[Candidate],
        plan: impl FnOnce(&RepairPlanner<'_>) -> R,
    ) -> R {
        plan(&RepairPlanner {
            settings: self.term.settings(),
            table,
            candidates,
            is_pending_delete: &|node, chunk| metadata.chunks().is_pending_delete(node, chunk),
            now: Instant::now(),
        })
    }

    #[cfg(test)]
    pub(crate) fn stall(&self) -> impl Sized + '_ {
        self.cursors.lock()
    }
}

/// One round of planning. It reads the disk, so it must run in [`allow_blocking`].
struct PlanningRound<'a> {
    scheduler: &'a RepairScheduler,
    /// The state at the start of the round.
    metadata: MetaState,
    candidates: Vec<Candidate>,
}

impl<'a> PlanningRound<'a> {
    fn begin(scheduler: &'a RepairScheduler) -> Self {
        let mut table = scheduler.jobs.table();
        let metadata = scheduler.term.snapshot();
        table.refill(metadata.cluster().header().repair_limits, Instant::now());
        Self {
            scheduler,
            candidates: scheduler.placement.candidates(&metadata),
            metadata,
        }
    }

    /// Scans for chunks to repair. Returns the summary of the repair run, the period since repairs
    /// became necessary, if the run has just completed.
    fn scan(&mut self, report: &RedundancyReport, cursors: &mut ScanCursors) -> Option<RunSummary> {
        let now = Instant::now();
        let suspects: Vec<NodeId> = self
            .metadata
            .cluster()
            .nodes()
            .iter()
            .filter(|node| node.state() == NodeState::Suspect)
            .map(|node| node.id)
            .collect();
        let may_be_endangered = suspects_may_endanger_chunks(&self.metadata, report, &suspects);
        let is_suspect_scan_due = cursors
            .last_suspect_scan
            .is_none_or(|at| now.saturating_duration_since(at) >= SUSPECT_SCAN_INTERVAL);
        let head = self.skip_obsolete(report, cursors);
        if may_be_endangered && is_suspect_scan_due {
            cursors.last_suspect_scan = Some(now);
            // Chunks with only one live replica come first. Then come the chunks that have more
            // live replicas, but only one on a responsive node.
            self.scan_queue(report, head, 1);
            self.scan_suspects(&suspects, &mut cursors.suspect_cursor);
        }

        // A second window continues where the last round stopped, so that chunks that cannot be
        // repaired now do not starve those behind them.
        if let Some(end) = self.scan_queue(report, head, u32::MAX) {
            let start = cursors.queue_cursor.map_or(end, |cursor| cursor.max(end));
            cursors.queue_cursor = self.scan_queue(report, start, u32::MAX);
        }

        // `missing_replicas == 0` is not sufficient: the count is also zero while no node is
        // alive, and it omits replicas that are created because of suspect nodes.
        let mut table = self.scheduler.jobs.table();
        let is_complete = report.stats().missing_replicas == 0
            && !report.is_outdated(&self.metadata)
            && self
                .metadata
                .cluster()
                .nodes()
                .iter()
                .any(StorageNode::is_responsive)
            && (!may_be_endangered || table.meter(JobKind::Repair).is_idle(now));
        if is_complete {
            table.finish_repair_run()
        } else {
            None
        }
    }

    fn window(&self) -> usize {
        self.scheduler.term.settings().repair.window
    }

    /// Advances past up to one window of obsolete candidates at the head of `report`, and returns
    /// the position after which planning starts.
    fn skip_obsolete(&self, report: &RedundancyReport, cursors: &mut ScanCursors) -> QueuePosition {
        let start = cursors.obsolete_until.unwrap_or(FIRST_REPAIRABLE);
        let head = report
            .under_replicated(Some(start))
            .take(self.window())
            .take_while(|(listed_live, chunk)| {
                self.scheduler.redundancy.record_reads(1);
                self.metadata.chunks().get(*chunk).is_none_or(|record| {
                    !is_candidate_valid(self.metadata.chunks().redundancy_of(&record), *listed_live)
                })
            })
            .last()
            .unwrap_or(start);
        cursors.obsolete_until = Some(head);
        head
    }

    /// Plans up to one window of chunks after `start` that have at most `live_max` live replicas.
    /// Returns the last position, or `None` if the scan reached the end.
    fn scan_queue(
        &mut self,
        report: &RedundancyReport,
        start: QueuePosition,
        live_max: u32,
    ) -> Option<QueuePosition> {
        let window = self.window();
        let mut consecutive_busy = 0;
        let jobs = &self.scheduler.jobs;
        // Many rounds pass while a job runs. Skip a chunk that has a job without reading its
        // record, unless the chunk is down to one live replica and its job may have to be made
        // urgent.
        let is_planned = |(live, chunk): &QueuePosition| {
            let table = jobs.table();
            let is_urgent = table.job(*chunk).is_some_and(|job| job.spec().is_urgent());
            table.is_busy(*chunk) && (*live > 1 || is_urgent)
        };
        for (index, (listed_live, chunk)) in report
            .under_replicated(Some(start))
            .take_while(|(live, _)| *live <= live_max)
            .filter(|position| !is_planned(position))
            .take(window)
            .enumerate()
        {
            let outcome = self.plan_chunk(chunk, |_, redundancy| {
                is_candidate_valid(redundancy, listed_live)
            });
            match outcome {
                Some(Err(RepairWait::Busy | RepairWait::Throttled)) => consecutive_busy += 1,
                Some(Ok(())) => consecutive_busy = 0,
                Some(Err(_)) | None => {}
            }
            if consecutive_busy >= CONSECUTIVE_BUSY_MAX || index + 1 == window {
                return Some((listed_live, chunk));
            }
        }
        None
    }

    /// Plans repairs for chunks with only one replica outside `suspects`, which must not be empty.
    /// Replicas on suspect nodes count as live, so these chunks are not in the report.
    fn scan_suspects(&mut self, suspects: &[NodeId], cursor: &mut Option<(NodeId, ChunkId)>) {
        let start = cursor.filter(|(node, _)| suspects.contains(node));
        let node = start.map_or(suspects[0], |(node, _)| node);
        let mut last = None;
        let records = self
            .metadata
            .chunks()
            .records_on(node, start.map(|(_, chunk)| chunk));
        for (chunk, record) in records.take(SUSPECT_WINDOW) {
            self.scheduler.redundancy.record_reads(1);
            if planner::is_urgent(&self.metadata, &record) {
                if !self.scheduler.jobs.table().has_capacity(JobKind::Repair) {
                    return;
                }
                self.plan_chunk(chunk, |_, _| true);
            }
            last = Some((node, chunk));
        }
        *cursor = last.or_else(|| {
            let next = suspects
                .iter()
                .find(|id| **id > node)
                .unwrap_or(&suspects[0]);
            Some((*next, ChunkId::MIN))
        });
    }

    /// Plans a job for `chunk` if it needs one. Returns `None` if the chunk is unknown, or if
    /// `is_eligible` rejects its current record.
    fn plan_chunk(
        &mut self,
        chunk: ChunkId,
        is_eligible: impl FnOnce(&ChunkRecord, ChunkRedundancy) -> bool,
    ) -> Option<Result<(), RepairWait>> {
        let scheduler = self.scheduler;
        let mut table = scheduler.jobs.table();
        // The snapshot is taken while the job table is locked, so that it contains the replica of
        // every finished job.
        let metadata = scheduler.term.snapshot();
        scheduler.redundancy.record_reads(1);
        let record = metadata.chunks().get(chunk)?;
        let request = scheduler.request(&metadata, chunk, &record);
        if !is_eligible(&record, request.redundancy) {
            return None;
        }
        let planned = scheduler.with_planner(&table, &metadata, &self.candidates, |planner| {
            planner.plan(&request, &mut rand::rng())
        });
        if matches!(planned, Err(RepairWait::Running)) && request.urgent {
            table.escalate(chunk);
        }
        Some(planned.map(|spec| {
            let (key, targets) = match &spec {
                JobSpec::Stripe(rebuild) => {
                    let targets = rebuild.outputs.iter().map(|(_, target)| *target);
                    (rebuild.key(), targets.collect())
                }
                other => (
                    chunk,
                    Vec::from_iter(other.as_copy().map(|copy| copy.target)),
                ),
            };
            table.insert(key, spec, Instant::now());
            for target in targets {
                if let Ok(at) = self.candidates.binary_search_by_key(&target, |c| c.id) {
                    self.candidates[at].outstanding_bytes += u64::from(request.length);
                }
            }
        }))
    }
}

/// Returns the job that `result` is about, if it is in progress and a copy from `source`.
fn job_of<'a>(table: &'a JobTable, source: NodeId, result: &CopyResult) -> Option<&'a Job> {
    table.job(result.chunk).filter(|job| {
        let copy = job.spec().as_copy();
        job.id() == result.job && copy.is_some_and(|copy| copy.source == source)
    })
}

/// Returns whether a chunk that a report lists with `listed_live` replicas may be planned at that
/// priority. A chunk that has gained a replica waits for the next report, so that it does not delay
/// the more endangered ones.
fn is_candidate_valid(redundancy: ChunkRedundancy, listed_live: u32) -> bool {
    redundancy.is_under_replicated() && redundancy.live <= listed_live
}

/// Returns whether some chunk may have all but one of its replicas on `suspects`.
fn suspects_may_endanger_chunks(
    metadata: &MetaState,
    report: &RedundancyReport,
    suspects: &[NodeId],
) -> bool {
    if suspects.is_empty() {
        return false;
    }
    let schemes = metadata
        .chunks()
        .summary()
        .groups()
        .filter_map(|(group, ..)| group.role.scheme());
    let lowest_redundant_target = metadata
        .namespace()
        .subvolumes()
        .iter()
        .map(|subvolume| metadata.chunks().replication_of(subvolume.id))
        .chain([metadata.cluster().settings().replication])
        .chain(schemes.map(ErasureScheme::equivalent_replicas))
        .filter(|target| *target >= 2)
        .min();
    lowest_redundant_target.is_some_and(|target| {
        suspects.len() + 1 >= target as usize
            || report
                .under_replicated(Some(FIRST_REPAIRABLE))
                .next()
                .is_some()
    })
}
