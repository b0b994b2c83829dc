//! Re-replicates under-replicated chunks: plans jobs and issues them in heartbeat responses.
//!
//! The candidates come from the latest [`RedundancyReport`], which may be outdated, so each one is
//! checked against the current state. Heartbeats need the planner, and a check may read the disk.
//! A round therefore locks the planner for one chunk at a time.

pub mod admin;
pub mod planner;
pub mod throughput;

use std::{
    collections::HashSet,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use dfs_common::{
    ChunkId, NodeId,
    node::{NodeLiveness, NodeState},
};
use dfs_fsm::{ChunkRecord, ChunkRedundancy, EventKind, MetaState};
use dfs_proto::status::RpcError;
use rand::{SeedableRng, rngs::StdRng};
use tokio::sync::{Notify, futures::Notified};

use self::{
    admin::ChunkRepairStatus,
    planner::{
        FailureCause, PlanOutcome, RepairJob, RepairPlanner, RepairRequest, ReplicationPolicy,
    },
    throughput::RepairSummary,
};
use super::{
    events::EventRecorder,
    nanos,
    placement::{ChunkAllocator, policy::Candidate},
    redundancy::{RedundancyMonitor, RedundancyReport},
    term::LeaderTerm,
};
use crate::blocking::{PlannerMutex, allow_blocking};

/// Delay between a wakeup and planning, so that results that arrive together are planned together.
const WAKEUP_DELAY: Duration = Duration::from_millis(25);
/// Maximum number of chunks on suspect nodes that are scanned in one round.
const SUSPECT_WINDOW: usize = 4096;
/// Minimum interval between two such scans. Rounds may be milliseconds apart, and a scan takes
/// several milliseconds.
const SUSPECT_SCAN_INTERVAL: Duration = Duration::from_millis(500);
/// Number of consecutive chunks waiting for busy nodes after which a scan stops. The following
/// chunks probably wait for the same nodes.
const CONSECUTIVE_BUSY_MAX: usize = 128;

/// A position in the list of under-replicated chunks: live replicas, then chunk id.
type QueuePosition = (u32, ChunkId);

/// The position after the chunks without a live replica, which cannot be repaired.
const FIRST_REPAIRABLE: QueuePosition = (0, ChunkId::MAX);

struct RepairState {
    planner: RepairPlanner,
    rng: StdRng,
}

/// Progress of the scans across rounds.
#[derive(Default)]
struct ScanCursors {
    /// The report that `obsolete_until` refers to.
    report: Weak<RedundancyReport>,
    /// All candidates up to this position are obsolete. A large report serves many rounds, which
    /// would otherwise spend their window on chunks that are already repaired.
    obsolete_until: Option<QueuePosition>,
    /// Where the last round stopped among the under-replicated chunks.
    queue_cursor: Option<QueuePosition>,
    /// Where the last round stopped among the chunks of suspect nodes.
    suspect_cursor: Option<(NodeId, ChunkId)>,
    last_suspect_scan: Option<Instant>,
}

/// Owns all jobs that copy a replica, including the moves of a rebalance.
pub(crate) struct RepairScheduler {
    term: Arc<LeaderTerm>,
    events: Arc<EventRecorder>,
    placement: Arc<ChunkAllocator>,
    redundancy: Arc<RedundancyMonitor>,
    /// Held for a whole round, and locked before `state`.
    cursors: PlannerMutex<ScanCursors>,
    state: PlannerMutex<RepairState>,
    /// Requests a round before the next tick.
    wakeup: Arc<Notify>,
    /// Signals the end of a round requested by `wakeup`. The rebalance then uses the remaining
    /// capacity.
    replanned: Notify,
    /// Wakes the heartbeats that are waiting for jobs.
    jobs_planned: Notify,
}

impl RepairScheduler {
    pub(super) fn new(
        term: &Arc<LeaderTerm>,
        events: &Arc<EventRecorder>,
        redundancy: &Arc<RedundancyMonitor>,
        placement: &Arc<ChunkAllocator>,
        wakeup: Arc<Notify>,
    ) -> Self {
        let state = RepairState {
            planner: RepairPlanner::new(
                term.settings().repair.clone(),
                term.incarnation(),
                term.started(),
            ),
            rng: StdRng::from_os_rng(),
        };
        Self {
            term: Arc::clone(term),
            events: Arc::clone(events),
            placement: Arc::clone(placement),
            redundancy: Arc::clone(redundancy),
            cursors: PlannerMutex::default(),
            state: PlannerMutex::new(state),
            wakeup,
            replanned: Notify::new(),
            jobs_planned: Notify::new(),
        }
    }

    /// Requests a round before the next tick, because there is new work or free capacity.
    pub(super) fn wake(&self) {
        self.wakeup.notify_one();
    }

    /// Waits for [`Self::wake`], and plans a round.
    pub(super) async fn plan_when_woken(&self) -> Result<(), RpcError> {
        self.wakeup.notified().await;
        tokio::time::sleep(WAKEUP_DELAY).await;
        self.plan(&self.redundancy.latest());
        self.replanned.notify_one();
        Ok(())
    }

    /// Completes after the next round that [`Self::wake`] has requested.
    pub(super) async fn replanned(&self) {
        self.replanned.notified().await;
    }

    /// Returns a future that completes when there may be new jobs to issue.
    pub(super) fn jobs_planned(&self) -> Notified<'_> {
        self.jobs_planned.notified()
    }

    /// Expires jobs that timed out or depend on a failed node, and plans a round.
    pub(super) fn tick(&self) {
        self.prune_grace_periods();
        let timed_out = {
            let mut state = self.state.lock();
            state.planner.expire(Instant::now(), &self.candidates())
        };
        for job in timed_out {
            tracing::info!(
                chunk = %job.chunk,
                source = %job.source,
                target = %job.target,
                "repair job timed out"
            );
        }
        self.plan(&self.redundancy.latest());
    }

    /// Forgets the grace periods of chunks that were not seen recently and are no longer
    /// under-replicated. Most new chunks are under-replicated briefly, and would otherwise fill the
    /// table.
    fn prune_grace_periods(&self) {
        let now = Instant::now();
        let mut chunks = self.inspect(|planner| planner.idle_grace_periods(now));
        if chunks.is_empty() {
            return;
        }
        self.term.read_records(|metadata| {
            chunks.sort_unstable();
            chunks.retain(|chunk| {
                metadata
                    .chunk(*chunk)
                    .is_none_or(|record| !metadata.redundancy_of(&record).is_under_replicated())
            });
        });
        self.state.lock().planner.forget_grace_periods(&chunks, now);
    }

    /// Plans jobs for a bounded number of the chunks in `report`, those with the fewest replicas
    /// first.
    pub(super) fn plan(&self, report: &Arc<RedundancyReport>) {
        let summary = allow_blocking(|| {
            let mut cursors = self.cursors.lock();
            if !cursors.report.ptr_eq(&Arc::downgrade(report)) {
                cursors.report = Arc::downgrade(report);
                cursors.obsolete_until = None;
            }
            PlanningRound::begin(self).scan(report, &mut cursors)
        });
        self.jobs_planned.notify_waiters();
        if let Some(RepairSummary {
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

    /// Plans jobs for `chunks` ahead of all others.
    pub(super) fn plan_chunks(&self, chunks: &[ChunkId]) {
        allow_blocking(|| {
            let mut round = PlanningRound::begin(self);
            for chunk in chunks {
                round.plan_chunk(*chunk, |record, _| record.is_retained());
            }
        });
    }

    /// Returns the repair status of `chunks`, omitting unknown ones.
    pub(super) fn explain(&self, chunks: &[ChunkId]) -> Vec<ChunkRepairStatus> {
        let candidates = self.candidates();
        allow_blocking(|| {
            chunks
                .iter()
                .filter_map(|chunk| self.explain_chunk(*chunk, &candidates))
                .collect()
        })
    }

    fn explain_chunk(&self, chunk: ChunkId, candidates: &[Candidate]) -> Option<ChunkRepairStatus> {
        let RepairState { planner, rng } = &mut *self.state.lock();
        let metadata = self.term.snapshot();
        let record = metadata.chunk(chunk)?;
        let redundancy = metadata.redundancy_of(&record);
        let request = repair_request(chunk, &record);
        let now = Instant::now();
        Some(ChunkRepairStatus {
            chunk,
            length: request.length,
            live: redundancy.live,
            target: redundancy.wanted,
            outcome: planner.explain(&request, candidates, self.policy(&redundancy), now, rng),
            replicas: request.replicas,
            route: planner.job_of(chunk).map(|job| (job.source, job.target)),
            failure: planner.failure(chunk, now),
        })
    }

    /// Returns the repair status of up to `limit` under-replicated chunks, those with the fewest
    /// live replicas first. Chunks without a live replica are omitted.
    pub(super) fn explain_most_endangered(&self, limit: usize) -> Vec<ChunkRepairStatus> {
        let report = self.redundancy.latest();
        let chunks: Vec<ChunkId> = self.term.read_records(|metadata| {
            report
                .under_replicated(Some(FIRST_REPAIRABLE))
                .take(self.term.settings().repair.window)
                .filter(|position| is_queued_at(metadata, *position))
                .take(limit)
                .map(|(_, chunk)| chunk)
                .collect()
        });
        self.explain(&chunks)
    }

    fn candidates(&self) -> Vec<Candidate> {
        self.placement.candidates(&self.term.snapshot())
    }

    fn policy(&self, redundancy: &ChunkRedundancy) -> ReplicationPolicy {
        ReplicationPolicy {
            replication: redundancy.wanted as usize,
            reserve_bytes: self.term.settings().reserve_bytes,
        }
    }

    /// Runs a short query on the planner.
    pub(super) fn inspect<R>(&self, f: impl FnOnce(&RepairPlanner) -> R) -> R {
        f(&self.state.lock().planner)
    }

    /// Returns the chunks that have a move job.
    pub(super) fn moving_chunks(&self) -> HashSet<ChunkId> {
        self.inspect(|planner| {
            planner
                .jobs()
                .filter(|job| job.is_move)
                .map(|job| job.chunk)
                .collect()
        })
    }

    /// Plans an additional replica of `chunk` on `target` for a rebalance. Returns `false` if the
    /// chunk cannot be copied there now.
    pub(super) fn plan_move(
        &self,
        chunk: ChunkId,
        target: NodeId,
        metadata: &MetaState,
        candidates: &[Candidate],
    ) -> bool {
        let Some(record) = metadata.chunk(chunk) else {
            return false;
        };
        if metadata.is_pending_delete(target, chunk) {
            return false;
        }
        let RepairState { planner, rng } = &mut *self.state.lock();
        let is_planned = planner.plan_move(
            &repair_request(chunk, &record),
            target,
            candidates,
            self.policy(&metadata.redundancy_of(&record)),
            Instant::now(),
            rng,
        );
        if is_planned {
            self.jobs_planned.notify_waiters();
        }
        is_planned
    }

    /// Takes the jobs that are queued for `source`, each with the address of its target.
    pub(super) fn issue(&self, source: NodeId) -> Vec<(RepairJob, String)> {
        let mut state = self.state.lock();
        let metadata = self.term.snapshot();
        let jobs = state
            .planner
            .issue(source, Instant::now(), |job| is_needed(&metadata, job));
        jobs.into_iter()
            .filter_map(|job| {
                let address = metadata.node(job.target)?.address.clone();
                Some((job, address))
            })
            .collect()
    }

    /// Ends jobs, each given by its id and the cause of its failure, if any. The replica of a
    /// successful job must already be recorded.
    pub(super) fn finish<'a>(
        &self,
        results: impl Iterator<Item = (u64, Option<&'a FailureCause>)>,
    ) {
        let mut state = self.state.lock();
        let now = Instant::now();
        for (job, failure) in results {
            state.planner.finish(job, failure, now);
        }
    }

    /// Ends a job without counting it as a success or a failure.
    pub(super) fn cancel(&self, job: u64) {
        self.state.lock().planner.cancel(job);
    }

    /// Lets `chunks` be repaired without a grace period, because each has lost a replica.
    pub(super) fn end_grace(&self, chunks: &[ChunkId]) {
        self.state.lock().planner.end_grace(chunks, Instant::now());
    }

    /// Excludes `node` as a target for `chunks`, because it is about to delete its replicas.
    pub(super) fn block_target(&self, node: NodeId, chunks: &[ChunkId]) {
        let mut state = self.state.lock();
        let now = Instant::now();
        for chunk in chunks {
            state
                .planner
                .block_target(*chunk, node, "an excess replica is being deleted", now);
        }
    }

    pub(super) fn unblock_target(&self, node: NodeId, chunks: &[ChunkId]) {
        if chunks.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        for chunk in chunks {
            state.planner.unblock_target(*chunk, node);
        }
    }

    /// See [`RepairPlanner::clear_backoffs`].
    pub(super) fn clear_backoffs(
        &self,
        chunks: &[ChunkId],
        keep: impl Fn(ChunkId, NodeId) -> bool,
    ) -> usize {
        self.state
            .lock()
            .planner
            .clear_backoffs(chunks, Instant::now(), keep)
    }

    #[cfg(test)]
    pub(super) fn stall(&self) -> impl Sized + '_ {
        self.state.lock()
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
        let mut state = scheduler.state.lock();
        let metadata = scheduler.term.snapshot();
        state
            .planner
            .begin_round(metadata.repair_limits(), Instant::now());
        Self {
            scheduler,
            candidates: scheduler.placement.candidates(&metadata),
            metadata,
        }
    }

    /// Scans for chunks to repair. Returns the summary of the repair run if the run has just
    /// completed.
    fn scan(
        &mut self,
        report: &RedundancyReport,
        cursors: &mut ScanCursors,
    ) -> Option<RepairSummary> {
        let now = Instant::now();
        let suspects: Vec<NodeId> = self
            .metadata
            .nodes()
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
            // Chunks with one replica come before those with one replica on a responsive node.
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
        let planner = &mut self.scheduler.state.lock().planner;
        let is_complete = report.stats().missing_replicas == 0
            && !report.is_outdated(&self.metadata)
            && self
                .metadata
                .nodes()
                .any(|node| node.health == NodeLiveness::Alive)
            && (!may_be_endangered || planner.is_idle(now));
        if is_complete {
            planner.take_summary()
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
                self.metadata.chunk(*chunk).is_none_or(|record| {
                    !is_candidate_valid(&self.metadata.redundancy_of(&record), *listed_live)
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
        for (index, (listed_live, chunk)) in report
            .under_replicated(Some(start))
            .take_while(|(live, _)| *live <= live_max)
            .take(window)
            .enumerate()
        {
            let outcome = self.plan_chunk(chunk, |_, redundancy| {
                is_candidate_valid(redundancy, listed_live)
            });
            match outcome {
                Some(PlanOutcome::Busy | PlanOutcome::Throttled) => consecutive_busy += 1,
                Some(PlanOutcome::Planned) => consecutive_busy = 0,
                Some(_) | None => {}
            }
            if consecutive_busy >= CONSECUTIVE_BUSY_MAX || index + 1 == window {
                return Some((listed_live, chunk));
            }
        }
        None
    }

    /// Plans chunks with only one replica outside `suspects`, which must not be empty. Replicas on
    /// suspect nodes count as live, so these chunks are not in the report.
    fn scan_suspects(&mut self, suspects: &[NodeId], cursor: &mut Option<(NodeId, ChunkId)>) {
        let start = cursor.filter(|(node, _)| suspects.contains(node));
        let node = start.map_or(suspects[0], |(node, _)| node);
        let mut last = None;
        let records = self
            .metadata
            .records_on(node, start.map(|(_, chunk)| chunk));
        for (chunk, record) in records.take(SUSPECT_WINDOW) {
            let on_suspects = record
                .replicas
                .iter()
                .filter(|node| suspects.contains(node))
                .count();
            let live = self.metadata.redundancy_of(&record).live as usize;
            if live.saturating_sub(on_suspects) == 1 {
                if !self.scheduler.inspect(RepairPlanner::has_capacity) {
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
        is_eligible: impl FnOnce(&ChunkRecord, &ChunkRedundancy) -> bool,
    ) -> Option<PlanOutcome> {
        let RepairState { planner, rng } = &mut *self.scheduler.state.lock();
        // A job is removed only after its replica is recorded. A snapshot taken under the lock
        // therefore contains the replica of every finished job, and no chunk is repaired twice.
        let metadata = self.scheduler.term.snapshot();
        let record = metadata.chunk(chunk)?;
        let redundancy = metadata.redundancy_of(&record);
        if !is_eligible(&record, &redundancy) {
            return None;
        }
        let request = repair_request(chunk, &record);
        let policy = self.scheduler.policy(&redundancy);
        let now = Instant::now();
        loop {
            let outcome = planner.plan(&request, &mut self.candidates, policy, now, rng);
            // A pending delete on the target would remove the new replica too. Only the chosen
            // target is checked, because there may be thousands of nodes.
            let would_be_deleted = outcome == PlanOutcome::Planned
                && planner
                    .job_of(chunk)
                    .is_some_and(|job| metadata.is_pending_delete(job.target, chunk));
            if !would_be_deleted {
                return Some(outcome);
            }
            planner.cancel_and_block_target(chunk, now);
        }
    }
}

/// Returns whether a chunk that a report lists with `listed_live` replicas may be planned at that
/// priority. A chunk that has gained a replica waits for the next report, so that it does not delay
/// the more endangered ones.
fn is_candidate_valid(redundancy: &ChunkRedundancy, listed_live: u32) -> bool {
    redundancy.is_under_replicated() && redundancy.live <= listed_live
}

/// Returns whether a chunk is under-replicated and still has the position that a report lists.
fn is_queued_at(metadata: &MetaState, (listed_live, chunk): QueuePosition) -> bool {
    metadata.chunk(chunk).is_some_and(|record| {
        let redundancy = metadata.redundancy_of(&record);
        redundancy.is_under_replicated() && redundancy.live == listed_live
    })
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
    let lowest_redundant_target = metadata
        .subvolumes()
        .map(|subvolume| metadata.replication_of(subvolume.id))
        .chain([metadata.settings().replication])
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

fn repair_request(chunk: ChunkId, record: &ChunkRecord) -> RepairRequest {
    RepairRequest {
        chunk,
        length: record.length,
        sha256: record.sha256,
        replicas: record.replicas.iter().copied().collect(),
    }
}

/// Returns whether the replica that `job` would create is still needed.
fn is_needed(metadata: &MetaState, job: &RepairJob) -> bool {
    metadata.chunk(job.chunk).is_some_and(|record| {
        let is_being_moved = job.is_move && metadata.rebalance().running && record.is_retained();
        let is_missing = metadata.redundancy_of(&record).is_under_replicated() || job.urgent;
        (is_missing || is_being_moved)
            && record.replicas.contains(&job.source)
            && !record.replicas.contains(&job.target)
    })
}
