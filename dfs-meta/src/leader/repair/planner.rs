//! The repair planner: chooses the source and target of each new replica. Pure: the caller passes
//! the time, the chunks and the candidates.
//!
//! ```text
//!   under-replicated chunk (from the redundancy report, fewest replicas first)
//!     │ plan: choose source and target within the limits
//!     ▼
//!   queued ──► issued in the source's heartbeat response ──► result ──► replica recorded, job removed
//!     │             │ timed out                                │ failed
//!     └─────────────┴────────► job removed; backoff for ◄──────┘
//!                              that chunk and node
//! ```
//!
//! The planner keeps no backlog, only a bounded set of jobs in progress. The work is derived from
//! the replicated state in every round, so losing a job, its result or the leader loses no work.
//!
//! A source is given more jobs than it runs concurrently, bounded in bytes and count, so that it
//! never idles until the next heartbeat. Chunks with one replica left are *urgent*: they have their
//! own queue and streams and bypass the throttle.
//!
//! If every target in an unused failure domain is busy, repair of the chunk is deferred. It stays
//! deferred while such a target completes jobs and has free space. Urgent chunks are never
//! deferred.

mod load;
mod redundancy;

use std::{
    collections::{BTreeMap, HashMap},
    time::{Duration, Instant},
};

use dfs_common::{ChunkId, ErrorCode, NodeId, layout::Replicas, node::NodeState};
use dfs_fsm::RepairLimits;
use rand::Rng;

use self::{
    load::LoadTable,
    redundancy::{Redundancy, can_send},
};
use super::throughput::{RepairSummary, ThroughputMeter};
use crate::leader::{
    RepairSettings,
    placement::policy::{self as placement, Availability, Candidate},
    throttle::Throttle,
};

/// Maximum number of backoff entries. Beyond that, the one that expires first is evicted.
const BACKOFFS_MAX: usize = 16_384;
/// Maximum number of chunks whose grace period is tracked. Further chunks get no grace period.
const GRACE_PERIODS_MAX: usize = 65_536;
/// Rebalance moves get 1/N of the streams and bandwidth allowed for repair.
const REBALANCE_SHARE_DIVISOR: u32 = 4;
/// Bandwidth for moves if repair is unthrottled. Moves are not urgent, so most of the network is
/// left to applications.
const MOVE_BYTES_PER_S: u64 = 100 << 20;
/// Maximum number of times that a job's timeout is doubled. The longest timeout allows a 4 MiB
/// chunk to be copied over a 35 KB/s link.
const TIMEOUT_DOUBLINGS_MAX: u32 = 2;
/// Fraction (1/N) of the job timeout without a completed job after which a busy target is
/// considered stalled. Repair thus skips a stalled target long before its jobs time out.
const TARGET_STALL_DIVISOR: u32 = 3;
/// Duration of a repair run after which chunks no longer wait for busy targets. Redundancy matters
/// more than spread, which a rebalance can restore.
const TARGET_WAIT_MAX: Duration = Duration::from_secs(600);
/// Maximum length of a stored error message, in characters.
const CAUSE_CHARS_MAX: usize = 200;

/// A chunk that may be under-replicated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairRequest {
    /// The chunk.
    pub chunk: ChunkId,
    /// Its length in bytes.
    pub length: u32,
    /// SHA-256 of its bytes.
    pub sha256: [u8; 32],
    /// Nodes with a recorded replica.
    pub replicas: Replicas,
}

/// Requirements for the replicas of one chunk.
#[derive(Clone, Copy, Debug)]
pub struct ReplicationPolicy {
    /// Target number of replicas.
    pub replication: usize,
    /// Bytes that stay free on every target.
    pub reserve_bytes: u64,
}

/// A job that creates one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairJob {
    /// Job id, unique across leaders.
    pub id: u64,
    /// The chunk.
    pub chunk: ChunkId,
    /// Its length in bytes.
    pub length: u32,
    /// SHA-256 of its bytes.
    pub sha256: [u8; 32],
    /// The node that sends its replica.
    pub source: NodeId,
    /// The node that receives it.
    pub target: NodeId,
    /// Number of replicas at planning time, excluding those on dead or draining nodes.
    pub replicas: usize,
    /// Whether only one live replica is left.
    pub urgent: bool,
    /// Whether this is a rebalance move instead of a repair.
    pub is_move: bool,
    /// Whether the job was sent to the source. Until then it waits for the source's heartbeat.
    pub issued: bool,
    /// When it was planned or issued.
    since: Instant,
    /// Time after `since` within which the job must complete.
    pub timeout: Duration,
}

/// Why a job failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailureCause {
    /// Kind of the error.
    pub code: ErrorCode,
    /// Message of the node that reported it.
    pub message: String,
}

#[derive(Clone, Debug)]
struct Backoff {
    until: Instant,
    failures: u32,
    last_failure: Instant,
    /// Whether the node was the source of the last failed job.
    was_source: bool,
    cause: FailureCause,
}

/// A failure that delays copying a chunk from or to a node.
#[derive(Clone, Debug)]
pub struct RepairFailure {
    /// The chunk.
    pub chunk: ChunkId,
    /// The source or target node.
    pub node: NodeId,
    /// Whether the node was the source.
    pub was_source: bool,
    /// Number of consecutive failures.
    pub failures: u32,
    /// Time since the last failure.
    pub ago: Duration,
    /// Remaining backoff.
    pub retry_in: Duration,
    /// Cause of the last failure.
    pub cause: FailureCause,
}

/// Result of planning a repair for one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlanOutcome {
    /// A job was planned, or could be.
    Planned,
    /// The chunk has enough replicas.
    Satisfied,
    /// A job for the chunk is in progress.
    Running,
    /// The chunk is new, and its last replica is probably still being written.
    Grace,
    /// No live node has a replica.
    NoSource,
    /// No live node without a replica has free space.
    NoTarget,
    /// The preferred target is in backoff for this chunk, or all targets are.
    Backoff,
    /// The preferred target is at its job limit, or all sources or all targets are.
    Busy,
    /// The bandwidth limit is exhausted.
    Throttled,
}

/// Source and target chosen for a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Route {
    source: NodeId,
    target: NodeId,
    replicas: usize,
    urgent: bool,
    is_move: bool,
}

/// Jobs in progress, and backoffs from failed jobs.
#[derive(Debug)]
pub struct RepairPlanner {
    settings: RepairSettings,
    limits: RepairLimits,
    /// Id of the last job.
    last_job_id: u64,
    jobs: BTreeMap<u64, RepairJob>,
    /// Number of jobs that are moves.
    moves: usize,
    by_chunk: HashMap<ChunkId, u64>,
    loads: LoadTable,
    throttle: Throttle,
    /// Throttle for moves, at a fraction of the repair limit.
    move_throttle: Throttle,
    move_meter: ThroughputMeter,
    grace_periods: HashMap<ChunkId, (Instant, Instant)>,
    backoffs: BTreeMap<(ChunkId, NodeId), Backoff>,
    /// When each node last rejected a replica for lack of space. Heartbeats report the sum over all
    /// volumes, so a node may appear to have space for a chunk that fits on none of them.
    no_space: BTreeMap<NodeId, Instant>,
    repair_meter: ThroughputMeter,
}

impl RepairPlanner {
    /// Creates a planner without jobs. Job ids start after `last_job_id`.
    #[must_use]
    pub fn new(settings: RepairSettings, last_job_id: u64, now: Instant) -> Self {
        Self {
            loads: LoadTable::new(settings.queue_jobs, settings.queue_bytes),
            settings,
            limits: RepairLimits::default(),
            last_job_id,
            jobs: BTreeMap::new(),
            moves: 0,
            by_chunk: HashMap::new(),
            throttle: Throttle::new(now),
            move_throttle: Throttle::new(now),
            move_meter: ThroughputMeter::default(),
            grace_periods: HashMap::new(),
            backoffs: BTreeMap::new(),
            no_space: BTreeMap::new(),
            repair_meter: ThroughputMeter::default(),
        }
    }

    /// Applies the current limits and refills the throttles.
    pub fn begin_round(&mut self, limits: RepairLimits, now: Instant) {
        self.limits = limits;
        self.throttle.refill(limits.bytes_per_s, now);
        // A small limit must not be rounded down to 0, which would mean no limit.
        let move_bytes_per_s = match limits.bytes_per_s {
            0 => MOVE_BYTES_PER_S,
            rate => rate.div_ceil(REBALANCE_SHARE_DIVISOR.into()),
        };
        self.move_throttle.refill(move_bytes_per_s, now);
    }

    /// Returns the number of jobs in progress.
    #[must_use]
    pub fn active(&self) -> usize {
        self.jobs.len()
    }

    /// Returns the throughput of repair jobs.
    #[must_use]
    pub fn repair_meter(&self) -> &ThroughputMeter {
        &self.repair_meter
    }

    /// Estimates the time to copy `bytes` more at the recent rate; `None` if repair makes no
    /// progress.
    #[must_use]
    pub fn time_left(&self, bytes: u64, now: Instant) -> Option<Duration> {
        if bytes == 0 {
            return Some(Duration::ZERO);
        }
        let mut bytes_per_s = self.repair_meter.rate(now).bytes_per_s;
        // The average lags behind a limit that was just lowered. Urgent jobs are not throttled.
        if self.limits.bytes_per_s > 0 && !self.jobs.values().any(|job| job.urgent) {
            bytes_per_s = bytes_per_s.min(self.limits.bytes_per_s as f64);
        }
        Duration::try_from_secs_f64(bytes as f64 / bytes_per_s).ok()
    }

    /// Returns the throughput of move jobs.
    #[must_use]
    pub fn move_meter(&self) -> &ThroughputMeter {
        &self.move_meter
    }

    /// Returns whether any job other than a move is in progress.
    #[must_use]
    pub fn is_repairing(&self) -> bool {
        self.jobs.len() > self.moves
    }

    /// Returns whether no repair has completed for several seconds.
    #[must_use]
    pub fn is_idle(&self, now: Instant) -> bool {
        self.repair_meter.is_idle(now)
    }

    /// Returns whether non-urgent repairs are waiting for the bandwidth limit.
    #[must_use]
    pub fn is_throttled(&self) -> bool {
        self.throttle.is_empty()
    }

    /// Returns whether another move fits within the limits for moves, in a cluster of `nodes`
    /// nodes.
    #[must_use]
    pub fn can_move(&self, nodes: usize) -> bool {
        let streams = usize::try_from(self.limits.streams_per_node)
            .unwrap_or(usize::MAX)
            .saturating_mul(nodes);
        let streams = streams.min(usize::try_from(self.limits.streams_total).unwrap_or(usize::MAX));
        self.moves < (streams / REBALANCE_SHARE_DIVISOR as usize).max(1)
            && !self.move_throttle.is_empty()
            && self.has_capacity()
    }

    /// Returns the job with this id, if it is in progress.
    #[must_use]
    pub fn job(&self, id: u64) -> Option<&RepairJob> {
        self.jobs.get(&id)
    }

    /// Plans an additional replica on `target` for a fully replicated chunk. Returns `false` if no
    /// source is available, or the target is busy or in backoff.
    pub fn plan_move<R: Rng>(
        &mut self,
        request: &RepairRequest,
        target: NodeId,
        candidates: &[Candidate],
        policy: ReplicationPolicy,
        now: Instant,
        rng: &mut R,
    ) -> bool {
        let redundancy = Redundancy::of(request, candidates, policy);
        let has_job_slot = self.loads.can_receive(target, false)
            && !self.is_backed_off(request.chunk, target, now);
        if self.has_job(request.chunk) || !has_job_slot {
            return false;
        }
        let Some(source) = self.choose_source(request.chunk, &redundancy, rng) else {
            return false;
        };
        self.move_throttle.spend(request.length);
        self.insert(
            request,
            Route {
                source,
                target,
                replicas: redundancy.replicas,
                urgent: false,
                is_move: true,
            },
            now,
        );
        true
    }

    /// Ends the current repair run and takes its summary. Call this when no repairable chunk is
    /// under-replicated.
    pub fn take_summary(&mut self) -> Option<RepairSummary> {
        if self.is_repairing() {
            None
        } else {
            self.repair_meter.finish()
        }
    }

    /// Returns whether the total job limit allows another job.
    #[must_use]
    pub fn has_capacity(&self) -> bool {
        self.jobs.len() < self.settings.jobs_max
    }

    /// Returns whether a job for `chunk` is in progress.
    #[must_use]
    pub fn has_job(&self, chunk: ChunkId) -> bool {
        self.by_chunk.contains_key(&chunk)
    }

    /// Returns the job in progress for `chunk`.
    #[must_use]
    pub fn job_of(&self, chunk: ChunkId) -> Option<&RepairJob> {
        self.by_chunk.get(&chunk).and_then(|id| self.jobs.get(id))
    }

    /// Whether `source` has jobs, issued or not.
    #[must_use]
    pub fn source_has_jobs(&self, source: NodeId) -> bool {
        self.loads.has_jobs(source)
    }

    /// Returns how many jobs of each priority a source may run concurrently: its share of the
    /// total.
    #[must_use]
    pub fn streams_per_source(&self) -> u32 {
        let sources = u32::try_from(self.loads.sources().max(1)).unwrap_or(u32::MAX);
        (self.limits.streams_total / sources).clamp(1, self.limits.streams_per_node)
    }

    /// Removes jobs that have timed out or whose source or target is no longer alive, so that they
    /// are planned again. Returns the jobs that timed out.
    pub fn expire(&mut self, now: Instant, candidates: &[Candidate]) -> Vec<RepairJob> {
        let to_remove: Vec<(u64, bool)> = self
            .jobs
            .values()
            .filter_map(|job| {
                let is_overdue = now.saturating_duration_since(job.since) > job.timeout;
                (is_overdue || !has_usable_nodes(job, candidates))
                    .then_some((job.id, is_overdue && job.issued))
            })
            .collect();
        let mut timed_out_jobs = Vec::new();
        for (id, timed_out) in to_remove {
            let Some(job) = self.remove(id) else { continue };
            if timed_out {
                let message = format!("no result within {:?}", job.timeout);
                let cause = FailureCause {
                    code: ErrorCode::TimedOut,
                    message,
                };
                self.loads.halve_byte_limit(job.source, job.length);
                self.loads.record_target_failure(job.target, now);
                self.back_off(job.chunk, job.target, &cause, now);
                self.back_off(job.chunk, job.source, &cause, now);
                timed_out_jobs.push(job);
            }
        }
        self.backoffs
            .retain(|_, backoff| backoff.until + self.settings.backoff_max > now);
        let retention = self.settings.grace * 12;
        self.grace_periods
            .retain(|_, (_, last_seen)| now.saturating_duration_since(*last_seen) <= retention);
        timed_out_jobs
    }

    /// Returns the chunks with a grace period that were not seen for the length of one.
    #[must_use]
    pub fn idle_grace_periods(&self, now: Instant) -> Vec<ChunkId> {
        self.grace_periods
            .keys()
            .copied()
            .filter(|chunk| self.is_grace_period_idle(*chunk, now))
            .collect()
    }

    /// Forgets the grace periods of those `chunks` that are still idle.
    pub fn forget_grace_periods(&mut self, chunks: &[ChunkId], now: Instant) {
        for chunk in chunks {
            if self.is_grace_period_idle(*chunk, now) {
                self.grace_periods.remove(chunk);
            }
        }
    }

    fn is_grace_period_idle(&self, chunk: ChunkId, now: Instant) -> bool {
        self.grace_periods
            .get(&chunk)
            .is_some_and(|(_, last_seen)| {
                now.saturating_duration_since(*last_seen) >= self.settings.grace
            })
    }

    /// Plans a job for one chunk if it needs one and the limits allow it.
    pub fn plan<R: Rng>(
        &mut self,
        request: &RepairRequest,
        candidates: &mut [Candidate],
        policy: ReplicationPolicy,
        now: Instant,
        rng: &mut R,
    ) -> PlanOutcome {
        match self.choose_route(request, candidates, policy, now, rng) {
            Ok(route) => {
                if !route.urgent {
                    self.throttle.spend(request.length);
                }
                if let Ok(at) = candidates.binary_search_by_key(&route.target, |c| c.id) {
                    candidates[at].outstanding_bytes += u64::from(request.length);
                }
                self.insert(request, route, now);
                PlanOutcome::Planned
            }
            Err(PlanOutcome::Running) => {
                self.escalate(request, candidates, policy);
                PlanOutcome::Running
            }
            Err(PlanOutcome::Grace) => {
                self.record_under_replicated(request.chunk, now, now);
                PlanOutcome::Grace
            }
            Err(outcome) => outcome,
        }
    }

    /// Returns what planning this chunk would yield, without creating a job.
    pub fn explain<R: Rng>(
        &self,
        request: &RepairRequest,
        candidates: &[Candidate],
        policy: ReplicationPolicy,
        now: Instant,
        rng: &mut R,
    ) -> PlanOutcome {
        self.choose_route(request, candidates, policy, now, rng)
            .err()
            .unwrap_or(PlanOutcome::Planned)
    }

    /// The latest failure to copy `chunk`.
    #[must_use]
    pub fn failure(&self, chunk: ChunkId, now: Instant) -> Option<RepairFailure> {
        let chunk_backoffs = self
            .backoffs
            .range((chunk, NodeId(0))..=(chunk, NodeId(u32::MAX)));
        // A failed job backs off both nodes. Report the target's entry: another source can be
        // chosen, so the target is what delays the repair.
        chunk_backoffs
            .max_by_key(|(_, backoff)| (backoff.last_failure, !backoff.was_source))
            .map(|(key, backoff)| failure(*key, backoff, now))
    }

    /// The failures that delay repairs, latest first.
    #[must_use]
    pub fn failures(&self, limit: usize, now: Instant) -> Vec<RepairFailure> {
        let mut all: Vec<_> = self
            .backoffs
            .iter()
            .filter(|(_, backoff)| backoff.until > now)
            .collect();
        all.sort_unstable_by_key(|(key, backoff)| (std::cmp::Reverse(backoff.last_failure), **key));
        all.into_iter()
            .take(limit)
            .map(|(key, backoff)| failure(*key, backoff, now))
            .collect()
    }

    /// Clears the backoffs of `chunks`, or of all chunks if the slice is empty, except those for
    /// which `keep` returns true. Returns the number cleared.
    pub fn clear_backoffs(
        &mut self,
        chunks: &[ChunkId],
        now: Instant,
        keep: impl Fn(ChunkId, NodeId) -> bool,
    ) -> usize {
        let before = self.backoffs.len();
        self.backoffs.retain(|(chunk, node), _| {
            let is_selected = chunks.is_empty() || chunks.contains(chunk);
            !is_selected || keep(*chunk, *node)
        });
        for chunk in chunks {
            self.record_under_replicated(
                *chunk,
                now.checked_sub(self.settings.grace).unwrap_or(now),
                now,
            );
        }
        before - self.backoffs.len()
    }

    /// Ends the grace period of `chunks`, because each has lost a replica.
    pub fn end_grace(&mut self, chunks: &[ChunkId], now: Instant) {
        let Some(expired_start) = now.checked_sub(self.settings.grace) else {
            return;
        };
        for chunk in chunks {
            self.record_under_replicated(*chunk, expired_start, now);
        }
    }

    /// Issues the jobs queued for `source`. Jobs for which the predicate returns false are dropped,
    /// for example because the replica was reported in the meantime.
    pub fn issue(
        &mut self,
        source: NodeId,
        now: Instant,
        is_needed: impl Fn(&RepairJob) -> bool,
    ) -> Vec<RepairJob> {
        let mut issued = Vec::new();
        for id in self.loads.take_waiting(source) {
            let Some(job) = self.jobs.get_mut(&id) else {
                continue;
            };
            if is_needed(job) {
                job.issued = true;
                job.since = now;
                issued.push(job.clone());
            } else {
                self.remove(id);
            }
        }
        issued.sort_by_key(|job| (!job.urgent, job.id));
        issued
    }

    /// Ends a job without counting it as a success or a failure.
    pub fn cancel(&mut self, id: u64) {
        self.remove(id);
    }

    /// Ends a job with its result. Returns `None` if the job is no longer known.
    pub fn finish(
        &mut self,
        id: u64,
        failure: Option<&FailureCause>,
        now: Instant,
    ) -> Option<RepairJob> {
        let job = self.remove(id)?;
        if let Some(cause) = failure {
            // The source aborts a job when it times out, usually before the leader notices.
            if now.saturating_duration_since(job.since) >= job.timeout {
                self.loads.halve_byte_limit(job.source, job.length);
            }
            // These errors concern the source replica, not the target.
            if !matches!(cause.code, ErrorCode::Corrupt | ErrorCode::ChunkMissing) {
                self.loads.record_target_failure(job.target, now);
            }
            if cause.code == ErrorCode::NoSpace {
                self.no_space.insert(job.target, now);
            }
            self.back_off(job.chunk, job.target, cause, now);
            self.back_off(job.chunk, job.source, cause, now);
            if let Some(backoff) = self.backoffs.get_mut(&(job.chunk, job.source)) {
                backoff.was_source = true;
            }
        } else {
            self.loads.raise_byte_limit(job.source, job.length);
            self.loads.record_received(job.target, now);
            let meter = if job.is_move {
                &mut self.move_meter
            } else {
                &mut self.repair_meter
            };
            meter.job_completed(job.length, now.saturating_duration_since(job.since), now);
            self.backoffs.remove(&(job.chunk, job.target));
        }
        Some(job)
    }

    /// Blocks `node` as a target for `chunk`, because it has a replica that is about to be deleted.
    /// The block lasts for the maximum backoff or until [`RepairPlanner::unblock_target`].
    pub fn block_target(&mut self, chunk: ChunkId, node: NodeId, reason: &str, now: Instant) {
        self.back_off(
            chunk,
            node,
            &FailureCause {
                code: ErrorCode::Corrupt,
                message: reason.to_owned(),
            },
            now,
        );
        if let Some(backoff) = self.backoffs.get_mut(&(chunk, node)) {
            backoff.until = now + self.settings.backoff_max;
        }
    }

    /// Cancels the job just planned for `chunk` and blocks its target, which has a pending delete
    /// for that chunk.
    pub fn cancel_and_block_target(&mut self, chunk: ChunkId, now: Instant) {
        if let Some(job) = self
            .by_chunk
            .get(&chunk)
            .copied()
            .and_then(|id| self.remove(id))
        {
            self.block_target(
                chunk,
                job.target,
                "an earlier replica on this node is still being deleted",
                now,
            );
        }
    }

    /// Allows `node` as a target for `chunk` again.
    pub fn unblock_target(&mut self, chunk: ChunkId, node: NodeId) {
        self.backoffs.remove(&(chunk, node));
    }

    /// Returns the jobs in progress.
    pub fn jobs(&self) -> impl Iterator<Item = &RepairJob> {
        self.jobs.values()
    }

    /// Chooses source and target, or returns why the chunk must wait.
    fn choose_route<R: Rng>(
        &self,
        request: &RepairRequest,
        candidates: &[Candidate],
        policy: ReplicationPolicy,
        now: Instant,
        rng: &mut R,
    ) -> Result<Route, PlanOutcome> {
        if self.has_job(request.chunk) {
            return Err(PlanOutcome::Running);
        }
        let redundancy = Redundancy::of(request, candidates, policy);
        if redundancy.sources.is_empty() {
            return Err(PlanOutcome::NoSource);
        }
        if redundancy.is_satisfied(policy) {
            return Err(PlanOutcome::Satisfied);
        }
        let Redundancy {
            replicas, urgent, ..
        } = redundancy;
        let none_lost = replicas == request.replicas.len() && replicas == redundancy.sources.len();
        if none_lost && self.is_in_grace(request.chunk, now) {
            return Err(PlanOutcome::Grace);
        }
        if !urgent && self.throttle.is_empty() {
            return Err(PlanOutcome::Throttled);
        }
        if !urgent && !self.has_capacity() {
            return Err(PlanOutcome::Busy);
        }
        let source = self
            .choose_source(request.chunk, &redundancy, rng)
            .ok_or(PlanOutcome::Busy)?;
        let target = self.choose_target(request, candidates, policy, urgent, now, rng)?;
        Ok(Route {
            source,
            target,
            replicas,
            urgent,
            is_move: false,
        })
    }

    /// Chooses the best target, or returns why there is none.
    fn choose_target<R: Rng>(
        &self,
        request: &RepairRequest,
        candidates: &[Candidate],
        policy: ReplicationPolicy,
        urgent: bool,
        now: Instant,
        rng: &mut R,
    ) -> Result<NodeId, PlanOutcome> {
        let bytes = u64::from(request.length);
        let mut find = |availability: &dyn Fn(NodeId) -> Availability| {
            let best = placement::choose_target(
                candidates,
                &request.replicas,
                bytes,
                policy.reserve_bytes,
                availability,
                rng,
            );
            best.map(|(node, availability)| (node.id, availability))
        };
        let has_job_slot = |node: NodeId| self.loads.can_receive(node, urgent);
        let best = find(&|node| match has_job_slot(node)
            && !self.is_backed_off(request.chunk, node, now)
        {
            true => Availability::Now,
            false if !urgent && self.is_soon_ready(request, node, now) => Availability::Soon,
            false => Availability::No,
        });
        let slot_availability = |node| {
            if has_job_slot(node) {
                Availability::Now
            } else {
                Availability::No
            }
        };
        match best {
            Some((target, Availability::Now)) => Ok(target),
            Some((target, _)) if has_job_slot(target) => Err(PlanOutcome::Backoff),
            Some(_) => Err(PlanOutcome::Busy),
            None if find(&slot_availability).is_some() => Err(PlanOutcome::Backoff),
            None if find(&|_| Availability::Now).is_some() => Err(PlanOutcome::Busy),
            None => Err(PlanOutcome::NoTarget),
        }
    }

    /// Makes a chunk's job urgent if the chunk is now down to one replica. An issued job is issued
    /// again, because it may be queued behind many others at the source.
    fn escalate(
        &mut self,
        request: &RepairRequest,
        candidates: &[Candidate],
        policy: ReplicationPolicy,
    ) {
        let Some(id) = self.by_chunk.get(&request.chunk) else {
            return;
        };
        let Some(job) = self.jobs.get_mut(id).filter(|job| !job.urgent) else {
            return;
        };
        if Redundancy::of(request, candidates, policy).urgent {
            self.loads.remove(job);
            job.urgent = true;
            job.issued = false;
            self.loads.add(job);
        }
    }

    fn insert(&mut self, request: &RepairRequest, route: Route, now: Instant) {
        self.last_job_id += 1;
        let id = self.last_job_id;
        let RepairRequest {
            chunk,
            length,
            sha256,
            ..
        } = *request;
        let Route {
            source,
            target,
            replicas,
            urgent,
            is_move,
        } = route;
        let issued = false;
        let timeout = self.job_timeout(request, target);
        let job = RepairJob {
            id,
            chunk,
            length,
            sha256,
            source,
            target,
            replicas,
            urgent,
            is_move,
            issued,
            since: now,
            timeout,
        };
        self.loads.add(&job);
        self.jobs.insert(id, job);
        self.by_chunk.insert(chunk, id);
        self.grace_periods.remove(&chunk);
        self.moves += usize::from(is_move);
        let meter = if is_move {
            &mut self.move_meter
        } else {
            &mut self.repair_meter
        };
        meter.job_started(now);
    }

    /// Returns the timeout for a job to `target`. It doubles each time a job times out, because the
    /// only route may be a slow link between sites.
    fn job_timeout(&self, request: &RepairRequest, target: NodeId) -> Duration {
        let timeout_backoff = self
            .backoffs
            .get(&(request.chunk, target))
            .filter(|backoff| backoff.cause.code == ErrorCode::TimedOut);
        let doublings =
            timeout_backoff.map_or(0, |backoff| backoff.failures.min(TIMEOUT_DOUBLINGS_MAX));
        self.settings.job_timeout_for(request.length) * (1 << doublings)
    }

    fn remove(&mut self, id: u64) -> Option<RepairJob> {
        let job = self.jobs.remove(&id)?;
        self.by_chunk.remove(&job.chunk);
        self.moves -= usize::from(job.is_move);
        self.loads.remove(&job);
        Some(job)
    }

    /// Chooses the source with the fewest failures for this chunk, then with the fewest queued
    /// bytes.
    ///
    /// Failures are considered even after their backoff has expired, because the link from one
    /// source to the only target may be down permanently. When all streams are in use, only urgent
    /// jobs may use a source that has no jobs yet.
    fn choose_source<R: Rng>(
        &self,
        chunk: ChunkId,
        redundancy: &Redundancy<'_>,
        rng: &mut R,
    ) -> Option<NodeId> {
        let urgent = redundancy.urgent;
        let at_stream_limit = !urgent && self.loads.sources() >= self.limits.streams_total as usize;
        redundancy
            .sources
            .iter()
            .filter(|c| {
                self.loads.can_send(c.id, urgent) && (!at_stream_limit || self.loads.has_jobs(c.id))
            })
            .map(|c| {
                let failures = self
                    .backoffs
                    .get(&(chunk, c.id))
                    .map_or(0, |backoff| backoff.failures);
                (
                    failures,
                    self.loads.queued_bytes(c.id),
                    rng.random::<u32>(),
                    c.id,
                )
            })
            .min()
            .map(|(.., id)| id)
    }

    fn is_in_grace(&self, chunk: ChunkId, now: Instant) -> bool {
        match self.grace_periods.get(&chunk) {
            Some((first_seen, _)) => {
                now.saturating_duration_since(*first_seen) < self.settings.grace
            }
            None => self.grace_periods.len() < GRACE_PERIODS_MAX,
        }
    }

    fn record_under_replicated(&mut self, chunk: ChunkId, since: Instant, now: Instant) {
        if self.grace_periods.len() < GRACE_PERIODS_MAX || self.grace_periods.contains_key(&chunk) {
            let (first_seen, last_seen) = self.grace_periods.entry(chunk).or_insert((since, now));
            *first_seen = (*first_seen).min(since);
            *last_seen = now;
        }
    }

    fn is_backed_off(&self, chunk: ChunkId, node: NodeId, now: Instant) -> bool {
        self.backoffs
            .get(&(chunk, node))
            .is_some_and(|backoff| backoff.until > now)
    }

    /// Returns whether a busy or backed-off `node` will probably accept this chunk soon. The node
    /// must be completing other jobs and must not have run out of space recently. Any backoff for
    /// this chunk must be from a single recent failure.
    fn is_soon_ready(&self, request: &RepairRequest, node: NodeId, now: Instant) -> bool {
        let wait_max = self.settings.job_timeout_for(request.length) / TARGET_STALL_DIVISOR;
        let is_recent = |at: Instant| now.saturating_duration_since(at) < wait_max;
        let backoff = self
            .backoffs
            .get(&(request.chunk, node))
            .filter(|backoff| backoff.until > now);
        self.repair_meter.elapsed(now) < TARGET_WAIT_MAX
            && !self.no_space.get(&node).copied().is_some_and(is_recent)
            && self.loads.stalled_since(node).is_none_or(is_recent)
            && backoff
                .is_none_or(|backoff| backoff.failures == 1 && is_recent(backoff.last_failure))
    }

    fn back_off(&mut self, chunk: ChunkId, node: NodeId, cause: &FailureCause, now: Instant) {
        if self.backoffs.len() >= BACKOFFS_MAX
            && let Some(key) = self
                .backoffs
                .iter()
                .min_by_key(|(_, backoff)| backoff.until)
                .map(|(key, _)| *key)
        {
            self.backoffs.remove(&key);
        }
        let cause = FailureCause {
            code: cause.code,
            message: cause.message.chars().take(CAUSE_CHARS_MAX).collect(),
        };
        let backoff = self
            .backoffs
            .entry((chunk, node))
            .or_insert_with(|| Backoff {
                until: now,
                failures: 0,
                last_failure: now,
                was_source: false,
                cause: cause.clone(),
            });
        let wait: Duration = self
            .settings
            .backoff
            .saturating_mul(1 << backoff.failures.min(16));
        backoff.failures += 1;
        backoff.until = now + wait.min(self.settings.backoff_max);
        backoff.last_failure = now;
        backoff.was_source = false;
        backoff.cause = cause;
    }
}

/// Returns whether the source of `job` can still send and its target is still alive.
fn has_usable_nodes(job: &RepairJob, candidates: &[Candidate]) -> bool {
    placement::find(candidates, job.source).is_some_and(|c| can_send(c.state))
        && placement::find(candidates, job.target).is_some_and(|c| c.state == NodeState::Alive)
}

fn failure((chunk, node): (ChunkId, NodeId), backoff: &Backoff, now: Instant) -> RepairFailure {
    RepairFailure {
        chunk,
        node,
        was_source: backoff.was_source,
        failures: backoff.failures,
        ago: now.saturating_duration_since(backoff.last_failure),
        retry_in: backoff.until.saturating_duration_since(now),
        cause: backoff.cause.clone(),
    }
}

#[cfg(test)]
mod tests;
