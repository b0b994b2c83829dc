//! The table of all jobs in progress, with the limits that the planners must respect. The parent
//! module describes the life cycle of a job and the invariants. The table does no I/O: the caller
//! passes the time and the state of the nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    time::{Duration, Instant},
};

use dfs_fsm::RepairLimits;
use dfs_proto::status::RpcError;
use dfs_rpc::token_bucket::{RateLimit, TokenBucket};
use dfs_types::{ChunkId, ErrorCode, NodeId, layout::Replicas, node::NodeState};
use tracing::{Span, info_span};

use super::{
    backoff::BackoffTable,
    load::{DiskCounts, LoadTable, MOVE_SHARE_DIVISOR},
    spec::{JobKind, JobSpec, StripePurpose},
    throughput::{RunSummary, ThroughputMeter},
};
use crate::leader::settings::LeaderSettings;

/// Unused bandwidth that can be saved up, as time at the full rate. The planner runs at least twice
/// a second.
const BANDWIDTH_BURST: Duration = Duration::from_secs(1);
/// Bandwidth of compaction for each disk of the cluster, unless an administrator has set a rate.
const COMPACTION_BYTES_PER_DISK_S: u64 = 16 << 20;
/// Minimum of that default bandwidth for the whole cluster, however few disks it has.
const COMPACTION_BYTES_PER_S_MIN: u64 = 64 << 20;
/// Maximum number of times that the timeout of a copy is doubled. The longest timeout allows a
/// 4 MiB chunk to be copied over a 35 KB/s link.
const TIMEOUT_DOUBLINGS_MAX: u32 = 2;
/// Time within which the verifiers of a trim must respond. After a timeout, the trim is planned
/// again, possibly with another victim (the node whose replica is deleted).
const TRIM_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of verification requests in one heartbeat response, for each disk of the node.
const VERIFICATIONS_PER_DISK_MAX: usize = 64;
/// Maximum number of verification requests in one heartbeat response, however many disks the node
/// has. A storage node can queue 4,096 requests.
const VERIFICATIONS_PER_RESPONSE_MAX: usize = 1024;
/// Maximum number of pending deletions of one node, which bounds the table if the node cannot
/// execute them. Chunk reports and later planning rounds find the node's remaining excess replicas
/// again.
const DELETIONS_PER_NODE_MAX: usize = 4096;
/// Time after which a deletion that cannot be issued is abandoned. The replica may then be recorded
/// in the metadata again, so this time exceeds the time for which a storage node keeps a command.
/// Otherwise a deletion that was issued earlier could still remove the recorded replica.
const DELETION_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of jobs of [`JobKind::Encoding`], which bounds the leader's memory.
const ENCODINGS_MAX: usize = 1024;
/// Number of rebuilds that a node is given for each of its streams (concurrent transfers), so that
/// it has work until its next heartbeat.
const REBUILDS_PER_STREAM: usize = 2;
/// Maximum number of rebuilds of one node. Each rebuild must read as many chunks as its stripe has
/// data chunks before it times out.
const REBUILDS_PER_NODE_MAX: usize = 16;

/// A job in progress.
#[derive(Clone, Debug)]
pub(crate) struct Job {
    id: u64,
    chunk: ChunkId,
    spec: JobSpec,
    state: JobState,
    /// When the job was planned or issued.
    since: Instant,
    timeout: Duration,
    span: Span,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum JobState {
    /// Waiting for a heartbeat of the node that will run the job.
    Queued,
    Running,
    /// The result is being proposed.
    Committing,
}

impl Job {
    /// Returns the id, which is unique across leaders.
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn chunk(&self) -> ChunkId {
        self.chunk
    }

    pub(crate) fn spec(&self) -> &JobSpec {
        &self.spec
    }

    /// Returns the time from the issue of the job until it is given up.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the span that covers the job from planning to its end.
    pub(crate) fn span(&self) -> &Span {
        &self.span
    }

    fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.since)
    }
}

/// How a job ends.
#[derive(Clone, Debug)]
pub(crate) enum JobOutcome {
    /// The job's result is in the replicated state.
    Succeeded,
    Failed(RpcError),
    /// The job is no longer needed or possible. This does not count as a failure, and causes no
    /// backoff.
    Cancelled,
}

/// The jobs, the bandwidth limit and the statistics of one [`JobKind`].
#[derive(Debug)]
struct JobsOfKind {
    chunks: BTreeSet<ChunkId>,
    /// A token is a byte that a job may copy.
    bandwidth: TokenBucket,
    meter: ThroughputMeter,
    failures: u64,
}

impl JobsOfKind {
    /// Sets the bandwidth limit, where 0 means none, and adds tokens for the time that has passed.
    fn refill(&mut self, bytes_per_s: u64, now: Instant) {
        let limit = (bytes_per_s > 0).then(|| RateLimit {
            per_second: bytes_per_s as f64,
            burst: bytes_per_s as f64 * BANDWIDTH_BURST.as_secs_f64(),
        });
        self.bandwidth.update(limit, now);
    }
}

/// The jobs in progress, with the limits and backoffs that planners must respect.
#[derive(Debug)]
pub(crate) struct JobTable {
    settings: LeaderSettings,
    limits: RepairLimits,
    last_id: u64,
    jobs: BTreeMap<ChunkId, Job>,
    /// Indexed by [`JobKind`].
    kinds: [JobsOfKind; JobKind::COUNT],
    /// The jobs in [`JobState::Queued`], by runner.
    queued: BTreeSet<(NodeId, ChunkId)>,
    /// The verifications that trims are waiting for.
    unverified: BTreeSet<(NodeId, ChunkId)>,
    /// The compactions and stripe jobs, by their writers and verifiers.
    derivations: BTreeSet<(NodeId, ChunkId)>,
    /// Maps each member of a stripe that has a job to the key of that job in `jobs`.
    claimed: BTreeMap<ChunkId, ChunkId>,
    /// The parity chunks of failed and cancelled encodings, until [`Self::take_abandoned_parity`]
    /// hands them over for garbage collection.
    abandoned_parity: Vec<ChunkId>,
    /// The replicas that their nodes have yet to delete: the victims of completed trims, and the
    /// replicas that a stripe has replaced. The value is the time at which the deletion was decided
    /// or last issued. Deletions are not jobs, because a job would block the repair of a chunk that
    /// loses another replica in the meantime.
    deletions: BTreeMap<(NodeId, ChunkId), Instant>,
    loads: LoadTable,
    backoffs: BackoffTable,
}

impl JobTable {
    /// Creates an empty table. Job ids start after `last_id`.
    pub(crate) fn new(settings: &LeaderSettings, last_id: u64, now: Instant) -> Self {
        Self {
            settings: settings.clone(),
            limits: RepairLimits::default(),
            last_id,
            jobs: BTreeMap::new(),
            kinds: std::array::from_fn(|_| JobsOfKind {
                chunks: BTreeSet::new(),
                bandwidth: TokenBucket::new(None, now),
                meter: ThroughputMeter::default(),
                failures: 0,
            }),
            queued: BTreeSet::new(),
            unverified: BTreeSet::new(),
            derivations: BTreeSet::new(),
            claimed: BTreeMap::new(),
            abandoned_parity: Vec::new(),
            deletions: BTreeMap::new(),
            loads: LoadTable::new(settings),
            backoffs: BackoffTable::new(settings),
        }
    }

    pub(crate) fn job(&self, chunk: ChunkId) -> Option<&Job> {
        self.jobs.get(&chunk)
    }

    pub(crate) fn jobs(&self, kind: JobKind) -> impl Iterator<Item = &Job> {
        self.kind(kind).chunks.iter().map(|chunk| &self.jobs[chunk])
    }

    pub(crate) fn count(&self, kind: JobKind) -> usize {
        self.kind(kind).chunks.len()
    }

    /// Returns the throughput of the successful jobs of this term.
    pub(crate) fn meter(&self, kind: JobKind) -> &ThroughputMeter {
        &self.kind(kind).meter
    }

    /// Returns the number of jobs that have failed or timed out in this term.
    pub(crate) fn failures(&self, kind: JobKind) -> u64 {
        self.kind(kind).failures
    }

    pub(crate) fn loads(&self) -> &LoadTable {
        &self.loads
    }

    /// Adapts the limits of `node` to its disks.
    pub(crate) fn set_disks(&mut self, node: NodeId, disks: DiskCounts) {
        self.loads.set_disks(node, disks);
    }

    pub(crate) fn backoffs(&self) -> &BackoffTable {
        &self.backoffs
    }

    /// Returns whether the limit on the number of jobs allows another one.
    pub(crate) fn has_capacity(&self, kind: JobKind) -> bool {
        match kind {
            JobKind::Repair | JobKind::Move => {
                self.count(JobKind::Repair) + self.count(JobKind::Move)
                    < self.settings.repair.jobs_max
            }
            JobKind::Trim => self.count(kind) < self.settings.repair.jobs_max,
            JobKind::Compaction => self.count(kind) < self.settings.compaction.jobs_max,
            JobKind::Encoding => self.count(kind) < ENCODINGS_MAX,
        }
    }

    /// Returns whether the bandwidth limit is exhausted.
    pub(crate) fn is_throttled(&self, kind: JobKind) -> bool {
        self.kind(kind).bandwidth.is_empty()
    }

    /// Returns whether the cluster-wide limits allow another move. [`LoadTable::can_move`] checks
    /// the limits of a node.
    pub(crate) fn can_move(&self) -> bool {
        let jobs_max = (self.limits.cluster_streams() as usize).min(self.settings.repair.jobs_max);
        self.count(JobKind::Move) < (jobs_max / MOVE_SHARE_DIVISOR as usize).max(1)
            && !self.is_throttled(JobKind::Move)
            && self.has_capacity(JobKind::Move)
    }

    /// Returns whether `source` may be given another copy. When all streams are in use, only urgent
    /// jobs may use a source that has no jobs yet.
    pub(crate) fn can_send(&self, source: NodeId, urgent: bool) -> bool {
        let has_stream = self.loads.sources() < self.limits.cluster_streams() as usize
            || self.loads.sending(source).chunks > 0;
        self.loads.can_send(source, urgent) && (urgent || has_stream)
    }

    /// Returns whether `writer` may be given another rebuild.
    pub(crate) fn can_rebuild(&self, writer: NodeId) -> bool {
        let (own, total) = self.loads.rebuilds(writer);
        let own_max = self.limits.streams_per_node as usize * REBUILDS_PER_STREAM;
        own < own_max.min(REBUILDS_PER_NODE_MAX) && total < self.limits.cluster_streams() as usize
    }

    /// Returns whether `chunk` has a job other than a trim, or a stripe job has claimed it.
    pub(crate) fn is_busy(&self, chunk: ChunkId) -> bool {
        let job = self.job(chunk);
        self.claimed.contains_key(&chunk) || job.is_some_and(|job| job.spec.kind() != JobKind::Trim)
    }

    /// Returns how many copies of each priority a source may run concurrently, which is an equal
    /// share of the cluster's streams. The limit per node is multiplied by the number of
    /// `hard_disks`, because one stream keeps at most one hard disk busy.
    pub(crate) fn streams_per_source(&self, hard_disks: u32) -> u32 {
        let streams_max = self.limits.streams_per_node * hard_disks.max(1);
        let sources = u32::try_from(self.loads.sources().max(1)).unwrap_or(u32::MAX);
        (self.limits.cluster_streams() / sources).clamp(1, streams_max)
    }

    /// Estimates the time to repair `bytes` more at the recent rate; `None` if repair makes no
    /// progress.
    pub(crate) fn repair_time_left(&self, bytes: u64, now: Instant) -> Option<Duration> {
        if bytes == 0 {
            return Some(Duration::ZERO);
        }
        let mut bytes_per_s = self.meter(JobKind::Repair).rate(now).bytes_per_s;
        // The average lags behind a limit that was just lowered. Urgent jobs are not throttled.
        if self.limits.bytes_per_s > 0 && !self.jobs.values().any(|job| job.spec.is_urgent()) {
            bytes_per_s = bytes_per_s.min(self.limits.bytes_per_s as f64);
        }
        Duration::try_from_secs_f64(bytes as f64 / bytes_per_s).ok()
    }

    /// Applies the current limits and refills the token buckets. Call this before a round of
    /// planning.
    pub(crate) fn refill(&mut self, limits: RepairLimits, now: Instant) {
        self.limits = limits;
        // A small limit must not be rounded down to 0, which would mean no limit.
        let move_bytes_per_s = limits.bytes_per_s.div_ceil(MOVE_SHARE_DIVISOR.into());
        let compaction_bytes_per_s = self.settings.compaction.bytes_per_s.unwrap_or(
            (COMPACTION_BYTES_PER_DISK_S * self.loads.total_disks())
                .max(COMPACTION_BYTES_PER_S_MIN),
        );
        for (kind, bytes_per_s) in [
            (JobKind::Repair, limits.bytes_per_s),
            (JobKind::Move, move_bytes_per_s),
            (JobKind::Compaction, compaction_bytes_per_s),
        ] {
            self.kind_mut(kind).refill(bytes_per_s, now);
        }
    }

    /// Like [`Self::refill`], for [`JobKind::Encoding`], whose limit grows with the cluster.
    pub(crate) fn refill_encoding(&mut self, bytes_per_s: u64, now: Instant) {
        self.kind_mut(JobKind::Encoding).refill(bytes_per_s, now);
    }

    /// Adds a job, unless the chunk already has one or is claimed. Only repairs and stripe jobs
    /// replace other jobs, namely trims. Returns whether the job was added.
    pub(crate) fn insert(&mut self, chunk: ChunkId, spec: JobSpec, now: Instant) -> bool {
        let kind = spec.kind();
        if kind == JobKind::Repair {
            self.cancel_trim(chunk);
        }
        let members = spec.as_stripe().map_or(&[][..], |job| &job.stripe.members);
        if self.jobs.contains_key(&chunk)
            || self.claimed.contains_key(&chunk)
            || members.iter().any(|member| self.is_busy(member.id))
        {
            return false;
        }
        for member in members {
            self.cancel_trim(member.id);
            self.claimed.insert(member.id, chunk);
        }
        self.derivations
            .extend(spec.derivers().map(|node| (node, chunk)));
        // A trim is never queued. Its verification requests are small, so every heartbeat response
        // repeats them until the verifier has answered.
        let (state, index) = match kind {
            JobKind::Trim => (JobState::Running, &mut self.unverified),
            _ => (JobState::Queued, &mut self.queued),
        };
        index.extend(spec.runners().iter().map(|node| (*node, chunk)));
        self.loads.add(&spec, now);
        let of_kind = self.kind_mut(kind);
        of_kind.chunks.insert(chunk);
        of_kind.meter.job_started(now);
        if !spec.is_urgent() {
            of_kind.bandwidth.take(spec.length().into());
        }
        self.last_id += 1;
        let job = Job {
            id: self.last_id,
            chunk,
            state,
            since: now,
            timeout: self.timeout_for(chunk, &spec),
            span: span(self.last_id, chunk, &spec),
            spec,
        };
        tracing::debug!(parent: &job.span, "job planned");
        self.jobs.insert(chunk, job);
        true
    }

    /// Makes the copy of `chunk` urgent. If the job has been issued, it is issued again, because
    /// the source may have queued it behind many normal jobs.
    pub(crate) fn escalate(&mut self, chunk: ChunkId) {
        let Some(job) = self.jobs.get_mut(&chunk) else {
            return;
        };
        let before = job.spec.clone();
        if let JobSpec::Repair(copy) | JobSpec::Move(copy) = &mut job.spec
            && !copy.urgent
        {
            copy.urgent = true;
            job.state = JobState::Queued;
            self.queued.insert((copy.source, chunk));
            self.loads.remove(&before);
            self.loads.add(&job.spec, job.since);
        }
    }

    pub(crate) fn has_queued(&self, node: NodeId) -> bool {
        self.queued.range(replicas_of(node)).next().is_some()
    }

    /// Issues the jobs that are queued for `node`, urgent ones first, and restarts their timeouts.
    /// Jobs that `is_needed` rejects are cancelled.
    pub(crate) fn issue(
        &mut self,
        node: NodeId,
        now: Instant,
        is_needed: impl Fn(ChunkId, &JobSpec) -> bool,
    ) -> Vec<Job> {
        let queued: Vec<_> = self.queued.range(replicas_of(node)).copied().collect();
        let mut issued = Vec::new();
        for (node, chunk) in queued {
            self.queued.remove(&(node, chunk));
            match self.jobs.get_mut(&chunk) {
                Some(job) if is_needed(chunk, &job.spec) => {
                    debug_assert_eq!(job.state, JobState::Queued, "only queued jobs are issued");
                    job.state = JobState::Running;
                    job.since = now;
                    issued.push(job.clone());
                }
                _ => self.cancel(chunk),
            }
        }
        issued.sort_by_key(|job| (!job.spec.is_urgent(), job.id));
        issued
    }

    /// Accepts the result of a compaction or stripe job, at most once, and suspends its timeout.
    /// Returns `None` unless `node` is running the job and the job has not timed out. The caller
    /// must [finish](Self::finish) an accepted job, or [have it
    /// verified](Self::begin_verification).
    pub(crate) fn accept_result(&mut self, node: NodeId, id: u64, now: Instant) -> Option<Job> {
        let chunk = self
            .running_derivations(node)
            .find(|job| job.id == id && job.age(now) < job.timeout)?
            .chunk;
        let job = self.jobs.get_mut(&chunk)?;
        job.state = JobState::Committing;
        Some(job.clone())
    }

    /// Queues the accepted job of `chunk` for its verifier, with a new timeout. `spec` must differ
    /// from the job's only in what the verification needs.
    pub(crate) fn begin_verification(&mut self, chunk: ChunkId, spec: JobSpec, now: Instant) {
        if let Some(job) = self.jobs.get_mut(&chunk) {
            debug_assert_eq!(
                job.state,
                JobState::Committing,
                "only a job with an accepted result is verified"
            );
            debug_assert!(
                spec.kind() == job.spec.kind() && spec.derivers().eq(job.spec.derivers()),
                "the indexes rely on a job keeping its kind, its writer and its verifier"
            );
            self.queued
                .extend(spec.runners().iter().map(|node| (*node, chunk)));
            job.spec = spec;
            job.state = JobState::Queued;
            job.since = now;
        }
    }

    /// Returns the number of compactions and stripe jobs whose writer or verifier is `node`.
    pub(crate) fn derivations(&self, node: NodeId) -> usize {
        self.derivations.range(replicas_of(node)).count()
    }

    /// Returns the chunks that jobs are writing and that are not in the metadata yet.
    pub(crate) fn new_chunks(&self) -> impl Iterator<Item = ChunkId> {
        let stripes = self.jobs(JobKind::Encoding);
        let stripes = stripes.filter_map(|job| job.spec.as_stripe());
        let parity = stripes.flat_map(|job| job.stripe.parity());
        self.jobs(JobKind::Compaction)
            .map(Job::chunk)
            .chain(parity.map(|chunk| chunk.id))
    }

    /// Fails the compactions and stripe jobs that were issued to `node`, but whose ids are missing
    /// from `running`, the list in the node's heartbeat.
    pub(crate) fn fail_lost_derivations(&mut self, node: NodeId, running: &[u64], now: Instant) {
        let lost: Vec<(ChunkId, u64)> = self
            .running_derivations(node)
            .filter(|job| !running.contains(&job.id))
            .map(|job| (job.chunk, job.id))
            .collect();
        for (chunk, id) in lost {
            let cause = RpcError::new(ErrorCode::Unavailable, "the node has lost the job");
            self.finish(chunk, id, JobOutcome::Failed(cause), now);
        }
    }

    /// Ends the job `id` of `chunk`. Does nothing if that job has already ended.
    pub(crate) fn finish(&mut self, chunk: ChunkId, id: u64, outcome: JobOutcome, now: Instant) {
        if self.job(chunk).is_none_or(|job| job.id != id) {
            return;
        }
        let Some(job) = self.remove(chunk) else {
            return;
        };
        if let JobSpec::Stripe(stripe_job) = &job.spec
            && matches!(stripe_job.purpose, StripePurpose::Encode { .. })
            && !matches!(outcome, JobOutcome::Succeeded)
        {
            let parity = stripe_job.stripe.parity().iter();
            self.abandoned_parity.extend(parity.map(|chunk| chunk.id));
        }
        match outcome {
            JobOutcome::Succeeded => self.record_success(&job, now),
            JobOutcome::Failed(cause) => self.record_failure(&job, &cause, now),
            JobOutcome::Cancelled => tracing::debug!(parent: &job.span, "job cancelled"),
        }
    }

    /// Ends the jobs that have timed out or depend on a failed node, so that they are planned
    /// again.
    pub(crate) fn expire(&mut self, now: Instant, state_of: impl Fn(NodeId) -> Option<NodeState>) {
        let mut expired = Vec::new();
        for job in self.jobs.values() {
            let is_overdue = job.age(now) > job.timeout;
            // A queued job that is overdue is normally just cancelled. A queued compaction fails
            // instead, so that its file gets a backoff.
            let can_time_out =
                job.state == JobState::Running || job.spec.kind() == JobKind::Compaction;
            let outcome = match job.state {
                JobState::Committing => continue,
                _ if is_overdue && can_time_out => {
                    let message = format!("no result within {:?}", job.timeout);
                    JobOutcome::Failed(RpcError::new(ErrorCode::TimedOut, message))
                }
                _ if is_overdue || !job.spec.is_viable(&state_of) => JobOutcome::Cancelled,
                _ => continue,
            };
            expired.push((job.chunk, job.id, outcome));
        }
        for (chunk, id, outcome) in expired {
            self.finish(chunk, id, outcome, now);
        }
        self.backoffs.expire(now);
        #[cfg(debug_assertions)]
        self.check_invariants();
    }

    /// Clears the copy backoffs of `chunks`, or of all chunks if the slice is empty. Returns the
    /// number cleared.
    pub(crate) fn clear_backoffs(&mut self, chunks: &[ChunkId]) -> usize {
        self.backoffs.clear(chunks)
    }

    /// Ends the current run of repairs and returns its summary, unless a repair is in progress.
    pub(crate) fn finish_repair_run(&mut self) -> Option<RunSummary> {
        if self.count(JobKind::Repair) > 0 {
            return None;
        }
        self.kind_mut(JobKind::Repair).meter.finish()
    }

    /// Cancels the job of `chunk` if it is a trim.
    pub(crate) fn cancel_trim(&mut self, chunk: ChunkId) {
        if self.kind(JobKind::Trim).chunks.contains(&chunk) {
            self.cancel(chunk);
        }
    }

    /// Cancels the job of [`JobKind::Encoding`] that has claimed `chunk`, unless the job's result
    /// is being committed.
    pub(crate) fn cancel_conversion(&mut self, chunk: ChunkId, now: Instant) {
        if let Some(job) = self.claimed.get(&chunk).and_then(|key| self.job(*key))
            && job.spec.kind() == JobKind::Encoding
            && job.state != JobState::Committing
        {
            self.finish(job.chunk, job.id, JobOutcome::Cancelled, now);
        }
    }

    /// Returns the parity chunks of the encodings that have failed or were cancelled since the last
    /// call.
    pub(crate) fn take_abandoned_parity(&mut self) -> Vec<ChunkId> {
        std::mem::take(&mut self.abandoned_parity)
    }

    /// Returns the replicas that `node` should verify for trims.
    pub(crate) fn verifications(&self, node: NodeId) -> Vec<ChunkId> {
        let limit = VERIFICATIONS_PER_DISK_MAX * self.loads.disks(node) as usize;
        self.unverified
            .range(replicas_of(node))
            .take(limit.min(VERIFICATIONS_PER_RESPONSE_MAX))
            .map(|(_, chunk)| *chunk)
            .collect()
    }

    /// Records that `node` has verified its replica of `chunk`. If that completes a trim, the job
    /// ends. Its victims are then returned and [being deleted](Self::is_deleting), provided that
    /// `is_safe` accepts each victim and the verified nodes.
    pub(crate) fn record_verified(
        &mut self,
        node: NodeId,
        chunk: ChunkId,
        now: Instant,
        mut is_safe: impl FnMut(NodeId, &[NodeId]) -> bool,
    ) -> Replicas {
        if !self.unverified.remove(&(node, chunk)) {
            return Replicas::new();
        }
        let Some(Job {
            id,
            spec: JobSpec::Trim(trim),
            ..
        }) = self.job(chunk)
        else {
            return Replicas::new();
        };
        let id = *id;
        let mut verified: Replicas = trim.verifiers.clone();
        verified.retain(|node| !self.unverified.contains(&(*node, chunk)));
        if verified.len() < trim.required {
            return Replicas::new();
        }
        let mut victims: Replicas = trim.victims().collect();
        victims.retain(|victim| self.has_room_for_deletion(*victim) && is_safe(*victim, &verified));
        if victims.is_empty() {
            self.cancel(chunk);
            return victims;
        }
        self.finish(chunk, id, JobOutcome::Succeeded, now);
        for victim in &victims {
            self.deletions.insert((*victim, chunk), now);
        }
        victims
    }

    /// Starts the deletion of replicas that are about to leave the metadata.
    pub(crate) fn begin_deletions(&mut self, replicas: &[(NodeId, ChunkId)], now: Instant) {
        for &(node, chunk) in replicas {
            if self.has_room_for_deletion(node) {
                self.deletions.insert((node, chunk), now);
            }
        }
    }

    fn has_room_for_deletion(&self, node: NodeId) -> bool {
        let mut deletions = self.deletions.range(replicas_of(node));
        deletions.nth(DELETIONS_PER_NODE_MAX - 1).is_none()
    }

    /// Returns the number of replicas that are being deleted on the nodes that `includes` accepts.
    pub(crate) fn deletion_count(&self, includes: impl Fn(NodeId) -> bool) -> usize {
        self.deletions
            .keys()
            .filter(|(node, _)| includes(*node))
            .count()
    }

    /// Returns whether the replica of `chunk` on any of `nodes` is being deleted.
    pub(crate) fn is_deleting(&self, chunk: ChunkId, nodes: &[NodeId]) -> bool {
        nodes
            .iter()
            .any(|node| self.deletions.contains_key(&(*node, chunk)))
    }

    /// Returns up to `limit` trimmed replicas of `node` that `may_delete` accepts.
    pub(crate) fn issue_deletions(
        &mut self,
        node: NodeId,
        limit: usize,
        now: Instant,
        may_delete: impl Fn(ChunkId) -> bool,
    ) -> Vec<ChunkId> {
        let mut issued = Vec::new();
        let deletions = self.deletions.range_mut(replicas_of(node));
        for ((_, chunk), since) in deletions
            .filter(|((_, chunk), _)| may_delete(*chunk))
            .take(limit)
        {
            *since = now;
            issued.push(*chunk);
        }
        issued
    }

    /// Ends the deletions of `chunks` on `node`, if there are any.
    pub(crate) fn end_deletions(&mut self, node: NodeId, chunks: &[ChunkId]) {
        for chunk in chunks {
            self.deletions.remove(&(node, *chunk));
        }
    }

    /// Abandons the deletions that have not been issued for [`DELETION_TIMEOUT`] and that
    /// `can_issue` rejects. Returns the node of each abandoned deletion.
    pub(crate) fn abandon_deletions(
        &mut self,
        now: Instant,
        can_issue: impl Fn(NodeId, ChunkId) -> bool,
    ) -> Vec<NodeId> {
        let mut nodes = Vec::new();
        self.deletions.retain(|(node, chunk), since| {
            let keep = now.saturating_duration_since(*since) <= DELETION_TIMEOUT
                || can_issue(*node, *chunk);
            if !keep {
                nodes.push(*node);
            }
            keep
        });
        nodes
    }

    fn kind(&self, kind: JobKind) -> &JobsOfKind {
        &self.kinds[kind as usize]
    }

    fn kind_mut(&mut self, kind: JobKind) -> &mut JobsOfKind {
        &mut self.kinds[kind as usize]
    }

    fn running_derivations(&self, node: NodeId) -> impl Iterator<Item = &Job> {
        self.derivations
            .range(replicas_of(node))
            .map(|(_, chunk)| &self.jobs[chunk])
            .filter(move |job| job.state == JobState::Running && job.spec.runners() == [node])
    }

    fn timeout_for(&self, chunk: ChunkId, spec: &JobSpec) -> Duration {
        match spec {
            JobSpec::Repair(copy) | JobSpec::Move(copy) => {
                // Double the timeout after each timeout, because the only route may be a slow link.
                let doublings = self
                    .backoffs
                    .get(chunk, copy.target)
                    .filter(|backoff| backoff.cause.code == ErrorCode::TimedOut)
                    .map_or(0, |backoff| backoff.failures.min(TIMEOUT_DOUBLINGS_MAX));
                self.settings.repair.job_timeout_for(copy.length) * (1 << doublings)
            }
            JobSpec::Trim(_) => TRIM_TIMEOUT,
            JobSpec::Compaction(_) => self.settings.compaction.job_timeout,
            JobSpec::Stripe(job) => {
                // Allow twice the timeout of a copy for every four chunks that the job reads.
                let reads = job.stripe.data_count().div_ceil(4) as u32;
                let length = job.stripe.member_length();
                self.settings.repair.job_timeout_for(length) * 2 * reads
            }
        }
    }

    fn cancel(&mut self, chunk: ChunkId) {
        if let Some(job) = self.remove(chunk) {
            tracing::debug!(parent: &job.span, "job cancelled");
        }
    }

    fn remove(&mut self, chunk: ChunkId) -> Option<Job> {
        let job = self.jobs.remove(&chunk)?;
        self.kind_mut(job.spec.kind()).chunks.remove(&chunk);
        self.loads.remove(&job.spec);
        for node in job.spec.derivers() {
            self.derivations.remove(&(node, chunk));
        }
        for member in job
            .spec
            .as_stripe()
            .iter()
            .flat_map(|job| &job.stripe.members)
        {
            self.claimed.remove(&member.id);
        }
        for node in job.spec.runners() {
            self.queued.remove(&(*node, chunk));
            self.unverified.remove(&(*node, chunk));
        }
        Some(job)
    }

    fn record_success(&mut self, job: &Job, now: Instant) {
        tracing::debug!(parent: &job.span, "job succeeded");
        let meter = &mut self.kind_mut(job.spec.kind()).meter;
        meter.job_completed(job.spec.length(), job.age(now), now);
        if let Some(copy) = job.spec.as_copy() {
            self.loads.record_success(copy, now);
            self.backoffs.record_copy_success(job.chunk, copy);
        }
        for (chunk, copy) in job.spec.as_stripe().iter().flat_map(|job| job.as_copies()) {
            self.backoffs.record_copy_success(chunk, &copy);
        }
    }

    fn record_failure(&mut self, job: &Job, cause: &RpcError, now: Instant) {
        tracing::info!(parent: &job.span, error = %cause, "job failed and will be retried");
        self.kind_mut(job.spec.kind()).failures += 1;
        match &job.spec {
            JobSpec::Repair(copy) | JobSpec::Move(copy) => {
                // The source aborts a job when it times out, usually before the leader notices.
                if job.age(now) >= job.timeout {
                    self.loads.record_timeout(copy);
                }
                self.loads.record_failure(copy, cause.code, now);
                self.backoffs
                    .record_copy_failure(job.chunk, copy, cause, now);
            }
            JobSpec::Compaction(compaction) => {
                self.backoffs.record_file_failure(compaction.ino, now);
            }
            JobSpec::Stripe(rebuild) if job.spec.kind() == JobKind::Repair => {
                for (chunk, copy) in rebuild.as_copies() {
                    self.backoffs.record_copy_failure(chunk, &copy, cause, now);
                }
            }
            // The stripe planner's next survey of the chunks finds the work again. That planner
            // delays the survey after a failure, so no backoff is needed here.
            JobSpec::Stripe(_) => {}
            // A trim fails only by timing out, so the retry has already been delayed.
            JobSpec::Trim(_) => {}
        }
    }

    /// Recomputes the indexes and the loads of the nodes from `jobs`, and panics if the recorded
    /// values differ.
    ///
    /// Every tick calls this function with the table locked, so it skips a large table.
    #[cfg(debug_assertions)]
    fn check_invariants(&self) {
        const CHECKED_JOBS_MAX: usize = 256;
        if self.jobs.len() > CHECKED_JOBS_MAX {
            return;
        }

        let mut by_kind: [BTreeSet<ChunkId>; JobKind::COUNT] = Default::default();
        let mut queued = BTreeSet::new();
        let mut verifications = BTreeSet::new();
        let mut derivations = BTreeSet::new();
        let mut claimed = BTreeMap::new();
        let mut loads = LoadTable::new(&self.settings);
        for (&chunk, job) in &self.jobs {
            assert_eq!(job.chunk, chunk, "a job must be stored under its chunk");
            by_kind[job.spec.kind() as usize].insert(chunk);
            let runners = job.spec.runners().iter().map(|node| (*node, chunk));
            if job.spec.kind() == JobKind::Trim {
                verifications.extend(runners);
            } else if job.state == JobState::Queued {
                queued.extend(runners);
            }
            derivations.extend(job.spec.derivers().map(|node| (node, chunk)));
            if let Some(stripe_job) = job.spec.as_stripe() {
                for member in &stripe_job.stripe.members {
                    let earlier = claimed.insert(member.id, chunk);
                    assert!(
                        earlier.is_none_or(|key| key == chunk)
                            && !self.jobs.contains_key(&member.id),
                        "chunk {} must have no other job while a stripe job claims it",
                        member.id
                    );
                }
            }
            loads.add(&job.spec, job.since);
        }
        for (of_kind, chunks) in self.kinds.iter().zip(by_kind) {
            assert_eq!(
                of_kind.chunks, chunks,
                "`kinds` must list exactly the jobs of each kind"
            );
        }
        assert_eq!(
            self.queued, queued,
            "`queued` must list exactly the queued jobs"
        );
        assert!(
            self.unverified.is_subset(&verifications),
            "`unverified` must list only the verifiers of trims in progress"
        );
        assert_eq!(
            self.derivations, derivations,
            "`derivations` must list exactly the writers and verifiers of jobs"
        );
        assert_eq!(
            self.claimed, claimed,
            "`claimed` must list exactly the members of stripe jobs"
        );
        self.loads.check_invariants(&loads);
    }
}

fn replicas_of(node: NodeId) -> RangeInclusive<(NodeId, ChunkId)> {
    (node, ChunkId::MIN)..=(node, ChunkId::MAX)
}

/// Creates the span of a job. It has no parent, because the job outlives the request or round that
/// plans it.
fn span(id: u64, chunk: ChunkId, spec: &JobSpec) -> Span {
    match spec {
        JobSpec::Repair(copy) => {
            info_span!(parent: None, "repair", id, %chunk, source = %copy.source, target = %copy.target)
        }
        JobSpec::Move(copy) => {
            info_span!(parent: None, "move", id, %chunk, source = %copy.source, target = %copy.target)
        }
        JobSpec::Trim(trim) => info_span!(parent: None, "trim", id, %chunk, victim = %trim.victim),
        JobSpec::Compaction(job) => {
            info_span!(parent: None, "compaction", id, ino = %job.ino, node = %job.targets[0])
        }
        JobSpec::Stripe(job) => {
            info_span!(parent: None, "stripe", id, stripe = %job.stripe.id, node = %job.writer)
        }
    }
}

#[cfg(test)]
mod tests;
