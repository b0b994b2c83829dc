//! Re-replicates under-replicated chunks: scans the metadata, plans jobs and issues them in
//! heartbeat responses.

pub mod admin;
pub mod planner;
pub mod throughput;

use std::{
    collections::HashSet,
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_common::{
    ChunkId, NodeId,
    node::{NodeLiveness, NodeState},
};
use dfs_fsm::{EventKind, MetaState};
use dfs_proto::status::RpcError;
use parking_lot::Mutex;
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
    term::LeaderTerm,
};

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

/// A position in the index of under-replicated chunks: live replicas, then chunk id.
type QueuePosition = (u32, ChunkId);

/// The position after the chunks without a live replica, which cannot be repaired.
const FIRST_REPAIRABLE: QueuePosition = (0, ChunkId([0xff; 32]));

struct RepairState {
    planner: RepairPlanner,
    rng: StdRng,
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
    state: Mutex<RepairState>,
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
            queue_cursor: None,
            suspect_cursor: None,
            last_suspect_scan: None,
        };
        Self {
            term: Arc::clone(term),
            events: Arc::clone(events),
            placement: Arc::clone(placement),
            state: Mutex::new(state),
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
        self.plan();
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
        let timed_out = self.with_round(|round| {
            let metadata = round.metadata;
            let replication = metadata.settings().replication;
            let planner = &mut round.state.planner;
            planner.prune_grace_periods(round.now, |chunk| {
                metadata
                    .chunk(chunk)
                    .is_some_and(|record| record.counted() < replication)
            });
            planner.expire(round.now, &round.candidates)
        });
        for job in timed_out {
            tracing::info!(
                chunk = %job.chunk,
                source = %job.source,
                target = %job.target,
                "repair job timed out"
            );
        }
        self.plan();
    }

    /// Plans jobs for a bounded number of chunks, those with the fewest replicas first.
    pub(super) fn plan(&self) {
        let window = self.term.settings().repair.window;
        let summary = self.with_round(|round| round.scan(window));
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
        self.with_round(|round| {
            round
                .state
                .planner
                .begin_round(round.metadata.repair_limits(), round.now);
            for chunk in chunks {
                if round
                    .metadata
                    .chunk(*chunk)
                    .is_some_and(|record| record.is_current())
                {
                    round.plan_chunk(*chunk);
                }
            }
        });
    }

    /// Returns the repair status of `chunks`, omitting unknown ones.
    pub(super) fn explain(&self, chunks: &[ChunkId]) -> Vec<ChunkRepairStatus> {
        self.with_round(|round| {
            chunks
                .iter()
                .filter_map(|chunk| round.explain(*chunk))
                .collect()
        })
    }

    fn with_round<R>(&self, f: impl FnOnce(&mut PlanningRound<'_>) -> R) -> R {
        let mut state = self.state.lock();
        // A job is removed only after its replica is recorded. A snapshot taken under the lock
        // therefore contains the replica of every finished job, and no chunk is repaired twice.
        let metadata = self.term.snapshot();
        f(&mut PlanningRound {
            state: &mut state,
            candidates: self.placement.candidates(&metadata),
            policy: self.policy(&metadata),
            metadata: &metadata,
            now: Instant::now(),
        })
    }

    fn policy(&self, metadata: &MetaState) -> ReplicationPolicy {
        ReplicationPolicy {
            replication: metadata.settings().replication as usize,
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
        let Some(request) = repair_request(metadata, chunk) else {
            return false;
        };
        if metadata.is_pending_delete(target, chunk) {
            return false;
        }
        let RepairState { planner, rng, .. } = &mut *self.state.lock();
        let is_planned = planner.plan_move(
            &request,
            target,
            candidates,
            self.policy(metadata),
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

/// The planner together with one consistent view of the cluster.
struct PlanningRound<'a> {
    state: &'a mut RepairState,
    metadata: &'a MetaState,
    candidates: Vec<Candidate>,
    policy: ReplicationPolicy,
    now: Instant,
}

impl PlanningRound<'_> {
    /// Scans for chunks to repair. Returns the summary of the repair run if the run has just
    /// completed.
    fn scan(&mut self, window: usize) -> Option<RepairSummary> {
        let metadata = self.metadata;
        self.state
            .planner
            .begin_round(metadata.repair_limits(), self.now);

        let suspects: Vec<NodeId> = metadata
            .nodes()
            .filter(|node| node.state() == NodeState::Suspect)
            .map(|node| node.id)
            .collect();
        let may_be_endangered = suspects_may_endanger_chunks(metadata, &suspects);
        let is_suspect_scan_due = self
            .state
            .last_suspect_scan
            .is_none_or(|at| self.now.saturating_duration_since(at) >= SUSPECT_SCAN_INTERVAL);
        if may_be_endangered && is_suspect_scan_due {
            self.state.last_suspect_scan = Some(self.now);
            // Chunks with one replica come before those with one replica on a responsive node.
            self.scan_queue(FIRST_REPAIRABLE, 1, window);
            self.scan_suspects(&suspects);
        }

        // A second window continues where the last round stopped, so that chunks that cannot be
        // repaired now do not starve those behind them.
        if let Some(end) = self.scan_queue(FIRST_REPAIRABLE, u32::MAX, window) {
            let start = self
                .state
                .queue_cursor
                .map_or(end, |cursor| cursor.max(end));
            self.state.queue_cursor = self.scan_queue(start, u32::MAX, window);
        }

        // `missing_replicas == 0` is not sufficient: the counter is also zero while no node is
        // alive, and it omits replicas that are created because of suspect nodes.
        let is_complete = metadata.counters().missing_replicas == 0
            && metadata
                .nodes()
                .any(|node| node.health == NodeLiveness::Alive)
            && !metadata.is_reclassifying()
            && (!may_be_endangered || self.state.planner.is_idle(self.now));
        if is_complete {
            self.state.planner.take_summary()
        } else {
            None
        }
    }

    /// Plans up to `window` chunks after `start` that have at most `live_max` live replicas.
    /// Returns the last position, or `None` if the scan reached the end.
    fn scan_queue(
        &mut self,
        start: QueuePosition,
        live_max: u32,
        window: usize,
    ) -> Option<QueuePosition> {
        let queue = self.metadata.under_replicated(Some(start));
        let mut consecutive_busy = 0;
        for (index, position) in queue
            .take_while(|(live, _)| *live <= live_max)
            .take(window)
            .enumerate()
        {
            match self.plan_chunk(position.1) {
                Some(PlanOutcome::Busy | PlanOutcome::Throttled) => consecutive_busy += 1,
                Some(PlanOutcome::Planned) => consecutive_busy = 0,
                Some(_) | None => {}
            }
            if consecutive_busy >= CONSECUTIVE_BUSY_MAX || index + 1 == window {
                return Some(position);
            }
        }
        None
    }

    /// Plans chunks with only one replica outside `suspects`, which must not be empty. The metadata
    /// counts replicas on suspect nodes as live, so these chunks are not in its index.
    fn scan_suspects(&mut self, suspects: &[NodeId]) {
        let metadata = self.metadata;
        let start = self
            .state
            .suspect_cursor
            .filter(|(node, _)| suspects.contains(node));
        let node = start.map_or(suspects[0], |(node, _)| node);
        let mut last = None;
        for chunk in metadata
            .chunks_on(node, start.map(|(_, chunk)| chunk))
            .take(SUSPECT_WINDOW)
        {
            if !self.state.planner.has_capacity() {
                return;
            }
            let is_endangered = metadata.chunk(chunk).is_some_and(|record| {
                let on_suspects = record
                    .replicas
                    .iter()
                    .filter(|node| suspects.contains(node))
                    .count();
                (record.live() as usize).saturating_sub(on_suspects) == 1
            });
            if is_endangered {
                self.plan_chunk(chunk);
            }
            last = Some((node, chunk));
        }
        self.state.suspect_cursor = last.or_else(|| {
            let next = suspects
                .iter()
                .find(|id| **id > node)
                .unwrap_or(&suspects[0]);
            Some((*next, ChunkId([0; 32])))
        });
    }

    /// Plans a job for `chunk` if it needs one. Returns `None` if the chunk is unknown.
    fn plan_chunk(&mut self, chunk: ChunkId) -> Option<PlanOutcome> {
        let request = repair_request(self.metadata, chunk)?;
        let RepairState { planner, rng, .. } = &mut *self.state;
        loop {
            let outcome = planner.plan(&request, &mut self.candidates, self.policy, self.now, rng);
            // A pending delete on the target would remove the new replica too. Only the chosen
            // target is checked, because there may be thousands of nodes.
            let would_be_deleted = outcome == PlanOutcome::Planned
                && planner
                    .job_of(chunk)
                    .is_some_and(|job| self.metadata.is_pending_delete(job.target, chunk));
            if !would_be_deleted {
                return Some(outcome);
            }
            planner.cancel_and_block_target(chunk, self.now);
        }
    }

    fn explain(&mut self, chunk: ChunkId) -> Option<ChunkRepairStatus> {
        let live = self.metadata.chunk(chunk)?.live();
        let request = repair_request(self.metadata, chunk)?;
        let RepairState { planner, rng, .. } = &mut *self.state;
        Some(ChunkRepairStatus {
            chunk,
            length: request.length,
            live,
            target: self.metadata.settings().replication,
            outcome: planner.explain(&request, &self.candidates, self.policy, self.now, rng),
            replicas: request.replicas,
            route: planner.job_of(chunk).map(|job| (job.source, job.target)),
            failure: planner.failure(chunk, self.now),
        })
    }
}

/// Returns the first `limit` under-replicated chunks that have a live replica.
pub(super) fn most_endangered(metadata: &MetaState, limit: usize) -> Vec<ChunkId> {
    metadata
        .under_replicated(Some(FIRST_REPAIRABLE))
        .take(limit)
        .map(|(_, chunk)| chunk)
        .collect()
}

/// Returns whether some chunk may have all but one of its replicas on `suspects`.
fn suspects_may_endanger_chunks(metadata: &MetaState, suspects: &[NodeId]) -> bool {
    let replication = metadata.settings().replication as usize;
    if replication < 2 || suspects.is_empty() {
        return false;
    }
    suspects.len() + 1 >= replication
        || metadata
            .under_replicated(Some(FIRST_REPAIRABLE))
            .next()
            .is_some()
}

fn repair_request(metadata: &MetaState, chunk: ChunkId) -> Option<RepairRequest> {
    let record = metadata.chunk(chunk)?;
    Some(RepairRequest {
        chunk,
        length: record.length,
        sha256: record.sha256,
        replicas: record.replicas.iter().copied().collect(),
    })
}

/// Returns whether the replica that `job` would create is still needed.
fn is_needed(metadata: &MetaState, job: &RepairJob) -> bool {
    metadata.chunk(job.chunk).is_some_and(|record| {
        let is_being_moved = job.is_move && metadata.rebalance().running && record.is_current();
        let is_missing = record.counted() < metadata.settings().replication || job.urgent;
        (is_missing || is_being_moved)
            && record.replicas.contains(&job.source)
            && !record.replicas.contains(&job.target)
    })
}
