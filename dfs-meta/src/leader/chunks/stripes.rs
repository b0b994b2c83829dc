//! Erasure coding. A *stripe* consists of K data chunks and M parity chunks, its *members*, any K
//! of which suffice to compute the others. This module converts replicated chunks to stripes once
//! they are old enough, *repacks* stripes with deleted members into full ones, and converts stripes
//! back to replicas when the policy changes. Repair rebuilds lost members.
//!
//! A *survey* of the chunk records finds the tasks, and the planner turns each task into a job for
//! two storage nodes, the writer and the verifier:
//!
//! ```text
//!   survey ── tasks ──► planner ── job ──► writer ── hashes ──► verifier ── hashes ──► CreateStripe
//!                                                                                        │
//!                              the other replicas are deleted while the stripe is intact ◄┘
//! ```
//!
//! The writer computes the parity and stores it. The verifier reads the one replica of each data
//! chunk that will remain, computes the parity again, and reads the stored parity back. Until
//! `CreateStripe` is applied, the data is replicated as before, and nothing references the parity.
//! If the leader fails after the command, but before the other replicas are deleted, full chunk
//! reports record those replicas again, and they are trimmed as excess replicas. Replicas that a
//! metadata backup lists are kept until the backup's hold on them expires, and are trimmed then.
//!
//! All work is derived from the replicated state, so a new leader just surveys again.

pub(crate) mod domains;
pub(crate) mod planner;
pub(crate) mod policy;
mod survey;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeSet, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use dfs_fsm::{ChunkRole, ChunkTotals, Command, EventKind, MetaState, StorageNode};
use dfs_os::{
    clock::unix_now_ns,
    failpoint::{self, Failpoint},
};
use dfs_proto::{status::RpcError, v1};
use dfs_types::{
    ChunkId, ErrorCode, NodeId, StripeId, erasure::ErasureScheme, layout::Replicas,
    node::NodeState, text::pluralize,
};
use parking_lot::Mutex;

use self::{
    domains::check_topology,
    planner::{StripePlanner, TaskObstacle},
    survey::{ChunkGrouping, SETTLE_TIME_S, StripeSurvey, StripeTask},
};
use super::{
    jobs::{
        JobDispatcher,
        derivation::{NextStep, unexpected_result},
        spec::{JobKind, JobSpec, StripePhase, StripePurpose, StripeSpec},
    },
    placement::ChunkAllocator,
    redundancy::{RedundancyMonitor, SMALL_SCAN_MAX},
    replicas::ReplicaTracker,
};
use crate::{
    blocking::{PlannerMutex, allow_blocking},
    leader::{events::EventRecorder, run_scan, term::LeaderTerm, whole_seconds},
};

/// The pause after a survey, for each chunk record that the survey has read without finding work.
/// It is several times the cost of reading a record.
const PAUSE_PER_RECORD: Duration = Duration::from_micros(50);
/// The pause after a round in which jobs have failed or could not be placed, in ticks.
const RETRY_TICKS: u32 = 6;
/// Maximum number of tasks that one round examines. Heartbeats are blocked meanwhile, because the
/// round holds the lock of the job table.
const ROUND_TASKS_MAX: usize = 64;
const DELETIONS_SUSPENDED: &str = "deletions are suspended; see `dfsctl status`";

/// The work that the last survey has found.
#[derive(Default)]
struct StripeBacklog {
    survey: Arc<StripeSurvey>,
    /// The tasks of the survey that have no job yet.
    tasks: VecDeque<StripeTask>,
    /// Why a task of the survey was last dropped, or why its job failed.
    last_problem: Option<String>,
    /// How the next survey combines chunks.
    grouping: ChunkGrouping,
}

/// Plans the jobs that create and remove stripes, and commits the results of all stripe jobs.
pub(crate) struct StripeManager {
    term: Arc<LeaderTerm>,
    events: Arc<EventRecorder>,
    redundancy: Arc<RedundancyMonitor>,
    placement: Arc<ChunkAllocator>,
    jobs: Arc<JobDispatcher>,
    replicas: Arc<ReplicaTracker>,
    /// Locked before the job table.
    backlog: PlannerMutex<StripeBacklog>,
    /// When the next survey may start, unless a node or a setting changes.
    next_survey: Mutex<Instant>,
    /// All chunks that were due for erasure coding by this cluster time, in seconds, have been
    /// considered by a survey.
    tried_until_s: AtomicU32,
}

impl StripeManager {
    pub(crate) fn new(
        term: &Arc<LeaderTerm>,
        events: &Arc<EventRecorder>,
        redundancy: &Arc<RedundancyMonitor>,
        placement: &Arc<ChunkAllocator>,
        jobs: &Arc<JobDispatcher>,
        replicas: &Arc<ReplicaTracker>,
    ) -> Self {
        Self {
            term: Arc::clone(term),
            events: Arc::clone(events),
            redundancy: Arc::clone(redundancy),
            placement: Arc::clone(placement),
            jobs: Arc::clone(jobs),
            replicas: Arc::clone(replicas),
            backlog: PlannerMutex::default(),
            next_survey: Mutex::new(term.started()),
            tried_until_s: AtomicU32::new(0),
        }
    }

    /// Surveys the chunks if the work of the last survey is done, and plans a round.
    pub(crate) async fn tick(&self) -> Result<(), RpcError> {
        // The parity chunks of jobs that have ended without success are garbage, unless the job's
        // command was applied after all, because no later job reuses their ids. Reporting them as
        // committed makes the replica tracker delete those that the metadata does not reference.
        let abandoned = self.jobs.table().take_abandoned_parity();
        self.replicas.notify_committed(abandoned);
        let is_idle = {
            let backlog = self.backlog.lock();
            backlog.tasks.is_empty() && self.jobs.table().count(JobKind::Encoding) == 0
        };
        if is_idle {
            self.refresh_survey().await?;
        }
        self.plan();
        Ok(())
    }

    /// Lets the next tick survey the chunks, and drops the tasks that follow from earlier settings.
    pub(crate) fn restart(&self) {
        *self.backlog.lock() = StripeBacklog::default();
        self.tried_until_s.store(0, Ordering::Relaxed);
        *self.next_survey.lock() = Instant::now();
    }

    /// Returns a time in seconds. A chunk that was due for erasure coding by then, and is still
    /// replicated, will not be encoded soon: there are too few similar chunks for a stripe, or the
    /// nodes cannot hold a stripe.
    pub(super) fn passed_over_until_s(&self) -> u32 {
        if self.term.settings().erasure_bytes_per_s == 0 {
            return u32::MAX;
        }
        self.tried_until_s
            .load(Ordering::Relaxed)
            .saturating_sub(SETTLE_TIME_S + 1)
    }

    async fn refresh_survey(&self) -> Result<(), RpcError> {
        let now_s = self.term.now_s();
        let metadata = self.term.snapshot();
        let latest = Arc::clone(&self.backlog.lock().survey);
        if let Some(started_ns) = latest.complete_as_of_ns() {
            self.tried_until_s
                .fetch_max(whole_seconds(started_ns), Ordering::Relaxed);
        }
        if Instant::now() < *self.next_survey.lock()
            || !metadata.chunks().may_collect_garbage()
            || StripeSurvey::size(&metadata) == 0
        {
            return Ok(());
        }
        if latest.is_final(&metadata, self.term.now_ns()) {
            self.tried_until_s.store(now_s, Ordering::Relaxed);
            return Ok(());
        }
        let grouping = std::mem::take(&mut self.backlog.lock().grouping);
        let survey = self.survey(metadata, grouping).await?;
        let records = u32::try_from(survey.idle_records()).unwrap_or(u32::MAX);
        *self.next_survey.lock() = Instant::now() + PAUSE_PER_RECORD * records;
        let mut backlog = self.backlog.lock();
        backlog.tasks = survey.tasks().iter().cloned().collect();
        backlog.survey = survey;
        if backlog.tasks.is_empty() {
            backlog.last_problem = None;
        }
        Ok(())
    }

    async fn survey(
        &self,
        metadata: MetaState,
        grouping: ChunkGrouping,
    ) -> Result<Arc<StripeSurvey>, RpcError> {
        let candidates = self.placement.candidates(&metadata);
        let now_ns = self.term.now_ns();
        let seed = rand::random();
        let previous = Arc::clone(&self.backlog.lock().survey);
        let survey =
            run_scan(move || previous.next(&metadata, &candidates, grouping, now_ns, seed));
        Ok(Arc::new(survey.await?))
    }

    /// Returns why no job may be planned now, apart from the limits on the number and the rate of
    /// jobs.
    fn obstacle(&self, metadata: &MetaState) -> Option<&'static str> {
        if self.term.settings().erasure_bytes_per_s == 0 {
            Some("the metadata leader runs with `--erasure-rate 0`")
        } else if !metadata.chunks().may_collect_garbage() {
            Some(DELETIONS_SUSPENDED)
        } else {
            None
        }
    }

    /// Turns tasks into jobs, as far as the limits allow.
    pub(crate) fn plan(&self) {
        let mut backlog = self.backlog.lock();
        if backlog.tasks.is_empty() || self.obstacle(&self.term.snapshot()).is_some() {
            return;
        }
        let mut table = self.jobs.table();
        // The snapshot is taken while the job table is locked, so that it reflects every finished
        // job.
        let metadata = self.term.snapshot();
        let mut candidates = self.placement.candidates(&metadata);
        let settings = self.term.settings();
        let now = Instant::now();
        let nodes = candidates.iter().filter(|c| c.state == NodeState::Alive);
        let rate = settings
            .erasure_bytes_per_s
            .saturating_mul(nodes.count().max(1) as u64);
        table.refill_encoding(rate, now);
        allow_blocking(|| {
            for _ in 0..ROUND_TASKS_MAX {
                // Repair comes first, so no further job starts while repairs are running. One job
                // at a time is still allowed, because repair may be waiting for the space that
                // erasure coding frees.
                let yields = table.count(JobKind::Repair) > 0 && table.count(JobKind::Encoding) > 0;
                if yields
                    || !table.has_capacity(JobKind::Encoding)
                    || table.is_throttled(JobKind::Encoding)
                {
                    break;
                }
                let Some(task) = backlog.tasks.pop_front() else {
                    break;
                };
                let mut planner = StripePlanner::new(settings, &metadata, &table, &mut candidates);
                match planner.plan(&task, &mut rand::rng()) {
                    Ok(spec) => {
                        table.insert(spec.key(), JobSpec::Stripe(Box::new(spec)), now);
                    }
                    Err(TaskObstacle::Busy) => {
                        backlog.tasks.push_front(task);
                        break;
                    }
                    Err(TaskObstacle::Outdated) => {}
                    Err(TaskObstacle::NoSpace) => {
                        backlog.last_problem = Some("too few nodes have free space".to_owned());
                        backlog.grouping = ChunkGrouping::Random;
                        self.delay_survey();
                    }
                }
            }
        });
        self.jobs.notify_planned();
    }

    fn delay_survey(&self) {
        let retry_at = Instant::now() + self.term.settings().tick * RETRY_TICKS;
        let mut next_survey = self.next_survey.lock();
        *next_survey = retry_at.max(*next_survey);
    }

    /// Handles the result of a stripe job, which consists of the hashes of any new parity chunks.
    /// The writer's result is passed on to the verifier, if the job has one. Otherwise the result
    /// is committed.
    pub(crate) async fn apply_result(
        &self,
        spec: &StripeSpec,
        result: Result<Vec<[u8; 32]>, RpcError>,
    ) -> Result<NextStep, RpcError> {
        let next = async { self.advance(spec, result?).await }.await;
        let Err(error) = &next else {
            return next;
        };
        if let StripePurpose::Rebuild { .. } = spec.purpose {
            let exists = |state: &MetaState| state.chunks().stripe(spec.stripe.id).is_some();
            if let Some((member, target)) = spec.new_replicas().next()
                && self.term.read_records(exists)
            {
                self.events.record(EventKind::RepairFailed {
                    chunk: member.id,
                    source: spec.writer,
                    target,
                    reason: error.to_string(),
                    failures: 1,
                });
            }
            return next;
        }
        self.backlog.lock().last_problem = Some(format!("a job has failed: {}", error.message));
        self.delay_survey();
        next
    }

    async fn advance(
        &self,
        spec: &StripeSpec,
        hashes: Vec<[u8; 32]>,
    ) -> Result<NextStep, RpcError> {
        if let (StripePhase::Write, Some(_)) = (spec.phase, spec.verifier) {
            let verification = verification_of(spec, &hashes)?;
            return Ok(NextStep::Verify(JobSpec::Stripe(Box::new(verification))));
        }
        failpoint::hit(Failpoint::StripeReported);
        match &spec.purpose {
            StripePurpose::Encode { replaces, .. } => {
                let written = spec.stripe.parity().iter().map(|chunk| &chunk.sha256);
                if !written.eq(&hashes) {
                    let verifier = spec.verifier.expect("new parity is always verified");
                    return Err(self.jobs.mismatches().record(spec.writer, verifier));
                }
                self.create_stripe(spec, replaces).await?;
            }
            StripePurpose::Rebuild { .. } => self.record_rebuild(spec).await?,
            StripePurpose::Replicate => {
                self.record_replicas(spec, spec.stripe.data_count()).await?;
                let command = Command::RemoveStripes(v1::LogStripeIds::new(&[spec.stripe.id]));
                self.term.apply(command).await?;
                failpoint::hit(Failpoint::StripeApplied);
            }
        }
        Ok(NextStep::Finish)
    }

    /// Records the new replicas that the job has written for the first `count` members of the
    /// stripe. If the job has no verifier, only the replicas on the writer itself are recorded
    /// here. The other nodes report their own replicas.
    async fn record_replicas(&self, spec: &StripeSpec, count: usize) -> Result<(), RpcError> {
        let outputs = spec.outputs.iter().filter(|(index, _)| *index < count);
        let (believed, others): (Vec<_>, Vec<_>) = outputs
            .map(|(index, node)| (spec.stripe.members[*index].id, *node))
            .partition(|(_, node)| spec.verifier.is_some() || *node == spec.writer);
        self.replicas.record_copies(believed).await?;
        // If the stripe has been deleted in the meantime, this makes the replica tracker delete the
        // new replicas.
        let others = others.into_iter().map(|(chunk, _)| chunk);
        self.replicas.notify_committed(others.collect());
        failpoint::hit(Failpoint::StripeReplicasRecorded);
        Ok(())
    }

    async fn record_rebuild(&self, spec: &StripeSpec) -> Result<(), RpcError> {
        let members = &spec.stripe.members;
        self.record_replicas(spec, members.len()).await?;
        let sources = members.iter().filter(|member| !member.replicas.is_empty());
        let now_ns = unix_now_ns();
        self.events.record(EventKind::RepairProgress {
            live: (sources.count() + 1).saturating_sub(spec.stripe.data_count()) as u32,
            chunks: spec.outputs.len() as u64,
            bytes: spec
                .new_replicas()
                .map(|(member, _)| u64::from(member.length))
                .sum(),
            from_ns: now_ns,
            to_ns: now_ns,
        });
        Ok(())
    }

    /// Commits a verified stripe, and starts the deletion of the replicas that it replaces.
    async fn create_stripe(
        &self,
        spec: &StripeSpec,
        replaces: &[StripeId],
    ) -> Result<(), RpcError> {
        let stripe = &spec.stripe;
        self.record_replicas(spec, stripe.data_count()).await?;
        let parity = stripe.parity().iter().map(|chunk| chunk.id);
        if !self.replicas.lost_among(parity).is_empty() {
            let message = "a parity chunk was lost before its stripe was recorded";
            return Err(RpcError::new(ErrorCode::ChunkMissing, message));
        }
        let dropped: Vec<(NodeId, ChunkId)> = self.term.read_records(|metadata| {
            let replicas = stripe.data().iter().flat_map(|member| {
                let record = metadata.chunks().get(member.id);
                let nodes = record.map_or_else(Replicas::new, |record| record.replicas[..].into());
                let others = nodes.into_iter().filter(|n| !member.replicas.contains(n));
                others.map(|node| (node, member.id))
            });
            replicas.collect()
        });
        // The command removes these replicas from the metadata, and the nodes delete them only
        // afterwards. Mark them as being deleted first, so that a chunk report in between does not
        // record them again.
        self.jobs.table().begin_deletions(&dropped, Instant::now());
        let command = Command::CreateStripe(v1::LogCreateStripe {
            stripe: Some(stripe.into()),
            replaces: Some(v1::LogStripeIds::new(replaces)),
        });
        let result = self.term.apply(command).await;
        let mut kept = dropped;
        if result.is_ok() {
            self.term.read_records(|metadata| {
                let keeps_replicas = |id| {
                    metadata
                        .chunks()
                        .get(id)
                        .is_some_and(|c| c.keeps_replicas())
                };
                kept.retain(|(_, chunk)| keeps_replicas(*chunk));
            });
        }
        for (node, chunk) in kept {
            self.jobs.table().end_deletions(node, &[chunk]);
        }
        result?;
        failpoint::hit(Failpoint::StripeApplied);
        Ok(())
    }

    /// Returns why the nodes cannot hold the stripes of a policy that applies to some chunks;
    /// `None` if they can. In that situation, repair puts members wherever they fit. Nodes that are
    /// suspect or in maintenance count as available.
    pub(crate) fn topology_problem(&self, metadata: &MetaState) -> Option<String> {
        let schemes: BTreeSet<ErasureScheme> = metadata
            .chunks()
            .summary()
            .groups()
            .filter(|(group, ..)| group.role != ChunkRole::Small)
            .filter_map(|(group, ..)| metadata.chunks().erasure_scheme_of(group.subvolume))
            .collect();
        schemes.first()?;
        let mut candidates = self.placement.candidates(metadata);
        for node in candidates
            .iter_mut()
            .filter(|c| !c.is_gone() && !c.draining)
        {
            node.state = NodeState::Alive;
        }
        schemes
            .into_iter()
            .find_map(|scheme| check_topology(&candidates, scheme).err())
    }

    /// Describes what remains to be done for the chunks that were committed before `before_ns`;
    /// `None` if they are stored as their policies ask.
    pub(crate) async fn pending(
        &self,
        metadata: &MetaState,
        before_ns: i64,
    ) -> Result<Option<String>, RpcError> {
        let (latest, last_problem) = {
            let backlog = self.backlog.lock();
            (Arc::clone(&backlog.survey), backlog.last_problem.clone())
        };
        let survey = if StripeSurvey::size(metadata) <= SMALL_SCAN_MAX {
            self.survey(metadata.clone(), ChunkGrouping::ByFile).await?
        } else if latest.covers(metadata, before_ns) {
            latest
        } else {
            let reason = self.obstacle(metadata);
            return Ok(Some(
                reason.unwrap_or("the conversion is in progress").to_owned(),
            ));
        };
        if let Some(work) = survey.describe_work() {
            let reason = self.obstacle(metadata).map(str::to_owned).or(last_problem);
            return Ok(Some(match reason {
                Some(reason) => format!("{work}, but {reason}"),
                None => work,
            }));
        }
        if let Some(delay) = survey.describe_delay(before_ns) {
            return Ok(Some(delay));
        }
        let report = self.redundancy.report(metadata).await?;
        let table = self.jobs.table();
        let is_responsive = |node| {
            metadata
                .cluster()
                .node(node)
                .is_some_and(StorageNode::is_responsive)
        };
        let replicas = table.deletion_count(is_responsive) as u64 + report.stats().over_replicated;
        if replicas == 0 && table.count(JobKind::Encoding) == 0 {
            return Ok(None);
        }
        let work = format!("{} to delete", pluralize(replicas, "excess replica"));
        Ok(Some(if metadata.chunks().may_collect_garbage() {
            work
        } else {
            format!("{work}, but {DELETIONS_SUSPENDED}")
        }))
    }

    #[cfg(test)]
    pub(crate) fn stall(&self) -> impl Sized + '_ {
        self.backlog.lock()
    }
}

/// Returns the job for the verifier, given the hashes that the writer has reported.
fn verification_of(spec: &StripeSpec, hashes: &[[u8; 32]]) -> Result<StripeSpec, RpcError> {
    let mut next = StripeSpec {
        phase: StripePhase::Verify,
        ..spec.clone()
    };
    if let StripePurpose::Encode { homes, .. } = &spec.purpose {
        if hashes.len() != spec.stripe.parity().len() {
            return Err(unexpected_result());
        }
        let members = &mut next.stripe.members;
        for (member, home) in members.iter_mut().zip(homes) {
            member.replicas = Replicas::from([*home]);
        }
        for (member, hash) in members[spec.stripe.data_count()..].iter_mut().zip(hashes) {
            member.sha256 = *hash;
        }
    }
    Ok(next)
}

/// Returns the sizes of the chunks in stripes, without a scan.
pub(crate) fn totals(metadata: &MetaState) -> v1::ErasureTotals {
    let mut sums = v1::ErasureTotals::default();
    // Each stripe has M parity chunks, and every supported M divides 12. Counting 12 / M shares per
    // parity chunk thus counts the stripes in integers.
    const SHARES_PER_STRIPE: u64 = 12;
    let mut shares = 0;
    for (group, _, ChunkTotals { chunks, bytes }) in metadata.chunks().summary().groups() {
        match group.role {
            ChunkRole::Large
                if metadata
                    .chunks()
                    .erasure_scheme_of(group.subvolume)
                    .is_some() =>
            {
                sums.replicated_bytes += bytes;
            }
            ChunkRole::Small | ChunkRole::Large => {}
            ChunkRole::Data(_) => sums.data_bytes += bytes,
            ChunkRole::ReplicatedData(_) => {
                sums.data_bytes += bytes;
                sums.held_bytes += bytes * u64::from(group.replicas.saturating_sub(1));
            }
            ChunkRole::FormerMember => sums.held_bytes += bytes,
            ChunkRole::Dead(_) => sums.dead_bytes += bytes,
            ChunkRole::Parity(scheme) | ChunkRole::ShortParity(scheme) => {
                sums.parity_bytes += bytes;
                shares += chunks * (SHARES_PER_STRIPE / u64::from(scheme.parity()));
            }
        }
    }
    sums.stripes = shares / SHARES_PER_STRIPE;
    sums
}
