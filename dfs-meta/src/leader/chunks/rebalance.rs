//! Moves replicas between nodes: to the storage class that their policy asks for, to even out
//! utilization, and to spread them over failure domains.
//!
//! The last two kinds of move make up the *rebalance*, which an administrator starts, and which
//! runs while the metadata says that one is in progress. Moves between storage classes always run,
//! and also take the trash off a class that is filling up. The *placement audit* also runs without
//! a rebalance. It finds the *misplaced* chunks: those whose replicas share more failure domains
//! than necessary.
//!
//! A move is a copy of low priority, followed by a *trim*, which verifies the other replicas and
//! then deletes the old one. The job table limits the copies per disk, and the planner limits the
//! moves that wait for their trim. A chunk that changes its class gets all its new replicas before
//! the first trim, so that they are verified once and not after each copy.

mod backlog;
mod class_move;
pub(crate) mod disk_progress;
pub(crate) mod placement_audit;
pub(crate) mod planner;
mod trash_move;

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
    time::Instant,
};

use dfs_fsm::{ChunkRecord, Command, EventKind, MetaState, RebalanceState};
use dfs_os::clock::unix_now_ns;
use dfs_proto::{status::RpcError, v1};
use dfs_types::{
    ChunkId, NodeId, class::StorageClass, node::NodeState, redundancy::RedundancyLevel,
};

use self::{
    backlog::MoveBacklog,
    class_move::MisclassedChunk,
    disk_progress::DiskBalanceProgress,
    placement_audit::{AuditBasis, MisplacedCount, PlacementAudit, PlacementVerdict, Topology},
    planner::{
        ClusterUsage, NodeUsage, RebalancePlanner, ReplicaMove, destination, replica_states_known,
    },
    trash_move::SpaceForecast,
};
use super::{
    jobs::{JobDispatcher, spec::JobKind, table::Job, throughput::Throughput},
    placement::{ChunkAllocator, candidate::Candidate, policy as placement},
    redundancy::{ClassReport, RedundancyMonitor, RedundancyReport, replication_factors},
    repair::RepairScheduler,
    stripes::{StripeManager, domains::DomainLimits},
};
use crate::{
    blocking::{PlannerMutex, allow_blocking},
    leader::{
        events::EventRecorder, nodes::volumes::VolumeMonitor, tasks::Trigger, term::LeaderTerm,
    },
};

/// Maximum number of chunks scanned per round for moves to emptier nodes.
const WINDOW_CHUNKS: usize = 2048;

/// Maximum number of chunks outside their class that one round examines.
const CLASS_WINDOW_CHUNKS: usize = 256;

/// A round stops after this many consecutive chunks whose move to another class waits for busy
/// nodes. The following chunks probably wait for the same nodes.
const CONSECUTIVE_BUSY_MAX: usize = 32;

/// Number of chunks that one round of the placement audit scans. No moves are planned meanwhile,
/// because the audit holds the planner's lock.
const AUDIT_CHUNKS: usize = 8192;

/// Space usage of the nodes, and the progress of the rebalance.
#[derive(Clone, Debug, Default)]
pub(crate) struct RebalanceStatus {
    /// The current rebalance, or the last one.
    pub(crate) rebalance: RebalanceState,
    /// The nodes in service, and whether each is within the tolerance.
    pub(crate) nodes: Vec<(NodeUsage, bool)>,
    /// Chunks that are being moved.
    pub(crate) active: u64,
    /// Recent throughput of moves.
    pub(crate) rate: Throughput,
    /// Misplaced chunks; `None` until the first audit is complete.
    pub(crate) misplaced: Option<MisplacedCount>,
}

enum RoundOutcome {
    Continue,
    Balanced,
    Stuck,
}

/// The result of an attempt to move a replica.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MoveAttempt {
    Started,
    /// The source or the target is at its limit, until some of its jobs in progress end.
    Busy,
    /// The move is not needed or not possible now.
    Refused,
}

#[derive(Default)]
struct RebalancerState {
    planner: RebalancePlanner,
    /// The usage that the nodes will have after all moves in progress. Computing it reads the chunk
    /// record of every move, so that is done once per tick. The rounds between two ticks only add
    /// their new moves.
    usage: ClusterUsage,
    /// A misplaced chunk that was taken from the audit while its nodes were busy.
    deferred: Option<ChunkId>,
    backlog: MoveBacklog,
    audit: PlacementAudit,
    /// Where the last round stopped among the chunks outside their class.
    class_cursor: Option<ChunkId>,
    /// Where the last round stopped among the trash on each class.
    trash_cursors: BTreeMap<StorageClass, Option<ChunkId>>,
}

/// The cluster as seen by one round.
struct ClusterView {
    metadata: MetaState,
    candidates: Vec<Candidate>,
    /// May be older than `metadata`.
    report: Arc<RedundancyReport>,
    /// May also be older than `metadata`.
    classes: Arc<ClassReport>,
    /// The nodes with a read-only volume.
    read_only: BTreeSet<NodeId>,
}

impl ClusterView {
    /// Returns whether a read-only volume keeps the chunk from being trimmed, so that a move of the
    /// chunk could not end.
    fn is_blocked(&self, record: &ChunkRecord) -> bool {
        record
            .replicas
            .iter()
            .any(|node| self.read_only.contains(node))
    }

    /// Returns whether `node` may be the target of a move, if it has space.
    fn is_usable_target(&self, node: &Candidate) -> bool {
        !node.recently_failed && !self.read_only.contains(&node.id)
    }

    /// Returns whether the next replica of a chunk that is changing its class can be copied: the
    /// copies of all earlier `moves` have arrived, and the chunk has not otherwise changed since
    /// the first move began.
    fn can_continue(&self, record: &ChunkRecord, moves: &[ReplicaMove]) -> bool {
        let redundancy = self.metadata.chunks().redundancy_of(record);
        record.is_long_lived()
            && record.stripe.is_none()
            && redundancy.live == redundancy.counted
            && redundancy.counted as usize == redundancy.wanted as usize + moves.len()
            && moves
                .iter()
                .all(|copied| record.replicas.contains(&copied.to))
            && !self.is_blocked(record)
            && replica_states_known(&record.replicas, &self.candidates)
    }

    fn has_replica(&self, node: NodeId, chunk: ChunkId) -> bool {
        self.metadata
            .chunks()
            .get(chunk)
            .is_some_and(|record| record.replicas.contains(&node))
    }

    /// Returns the usage of the nodes in service after all moves in progress.
    fn projected_usage(&self, planner: &RebalancePlanner) -> ClusterUsage {
        let uses_classes = self.metadata.chunks().uses_classes();
        let nodes = self
            .metadata
            .cluster()
            .nodes()
            .iter()
            .zip(&self.candidates)
            .filter(|(_, candidate)| candidate.state == NodeState::Alive)
            .map(|(node, candidate)| NodeUsage {
                node: node.id,
                bytes: self.metadata.chunks().summary().replicas_on(node.id).bytes,
                capacity_bytes: candidate.capacity_bytes,
                class: node.class.filter(|_| uses_classes),
            });
        planner.projected_usage(
            nodes,
            self.metadata.cluster().settings().chunk_size,
            |node, chunk| self.has_replica(node, chunk),
        )
    }

    /// Returns whether a replica of the chunk can be moved. The chunk must belong to a linked file,
    /// a snapshot or a stripe, because others are soon deleted. It must also be fully replicated,
    /// with no replica on a draining node.
    fn can_spare_replica(&self, record: &ChunkRecord) -> bool {
        let redundancy = self.metadata.chunks().redundancy_of(record);
        record.is_long_lived()
            && !record.keeps_replicas()
            && redundancy.level() == RedundancyLevel::Safe
            && redundancy.live == redundancy.counted
    }

    /// Returns whether one of the chunk's replicas can be moved now.
    fn is_movable(&self, record: &ChunkRecord) -> bool {
        self.can_spare_replica(record)
            && !self.is_blocked(record)
            && replica_states_known(
                &self.metadata.chunks().supporting_nodes(record),
                &self.candidates,
            )
    }

    /// Returns whether one of the replicas of a chunk in the trash can be moved now.
    fn is_movable_trash(&self, record: &ChunkRecord) -> bool {
        let redundancy = self.metadata.chunks().redundancy_of(record);
        redundancy.counted == redundancy.wanted
            && redundancy.live == redundancy.counted
            && !self.is_blocked(record)
            && replica_states_known(&record.replicas, &self.candidates)
    }

    /// Returns the move of a replica of this chunk that improves its spread, or that of its stripe.
    fn improving_move(
        &self,
        topology: &Topology<'_>,
        record: &ChunkRecord,
    ) -> Option<(NodeId, NodeId)> {
        let supporting = self.metadata.chunks().supporting_nodes(record);
        let (from, to) = topology.improving_move(&supporting)?;
        let find = |id: NodeId| placement::find(&self.candidates, id);
        // Leave a stripe member alone if the target is outside its storage class, and the member's
        // present rack and host hold no more members than the stripe can lose. The move would gain
        // little, and the member would be moved back to its class.
        if let Some(stripe) = record.stripe
            && !find(to)?.is_in(
                self.metadata
                    .chunks()
                    .classes_of(record.subvolume)
                    .final_class(),
            )
        {
            let others = supporting.iter().filter(|id| **id != from);
            let others = others.filter_map(|id| find(*id).filter(|node| !node.is_gone()));
            let limits = DomainLimits::new(&self.candidates, stripe.scheme);
            if limits.allow(find(from)?, &others.collect::<Vec<_>>()) {
                return None;
            }
        }
        record.replicas.contains(&from).then_some((from, to))
    }

    /// Decides for the chunks `ids`, and for the other members of their stripes, whether they are
    /// misplaced.
    ///
    /// A chunk or stripe with an excess replica gets no verdict, because its final placement
    /// depends on which replica the trim deletes. A misplaced chunk thus stays listed as misplaced
    /// until its move is complete.
    fn judge(
        &self,
        topology: &Topology<'_>,
        ids: BTreeSet<ChunkId>,
    ) -> Vec<(ChunkId, PlacementVerdict)> {
        let chunks = self.metadata.chunks();
        let mut verdicts = Vec::new();
        let mut stripes = BTreeSet::new();
        for id in ids {
            let Some(record) = chunks.get(id) else {
                verdicts.push((id, PlacementVerdict::Spread));
                continue;
            };
            let members = match record.stripe {
                Some(stripe) if stripes.insert(stripe.id) => chunks.stripe_members(stripe.id),
                Some(_) => continue,
                None => vec![(id, record)],
            };
            // Only long-lived chunks, which are not about to be deleted, are certain to be trimmed.
            let awaits_trim = members.iter().any(|(_, member)| {
                member.is_long_lived() && chunks.redundancy_of(member).is_over_replicated()
            });
            if awaits_trim {
                continue;
            }
            for (id, member) in &members {
                let can_improve = self.can_spare_replica(member)
                    && self.improving_move(topology, member).is_some();
                let verdict = if can_improve {
                    PlacementVerdict::Misplaced
                } else {
                    PlacementVerdict::Spread
                };
                verdicts.push((*id, verdict));
            }
        }
        verdicts
    }

    /// Returns whether a chunk that `planner` is not moving may be waiting for a trim.
    fn may_have_other_excess(&self, planner: &RebalancePlanner) -> bool {
        if self.report.is_outdated(&self.metadata) || self.report.is_unfinished() {
            return true;
        }
        self.report
            .over_replicated(None)
            .filter(|chunk| planner.moved_from(*chunk).is_none())
            .take(WINDOW_CHUNKS)
            .filter_map(|chunk| self.metadata.chunks().get(chunk))
            .any(|record| {
                record.is_long_lived()
                    && !self.is_blocked(&record)
                    && self
                        .metadata
                        .chunks()
                        .redundancy_of(&record)
                        .is_over_replicated()
            })
    }
}

/// Plans moves and hands them to the repair scheduler.
pub(crate) struct Rebalancer {
    term: Arc<LeaderTerm>,
    events: Arc<EventRecorder>,
    placement: Arc<ChunkAllocator>,
    repair: Arc<RepairScheduler>,
    jobs: Arc<JobDispatcher>,
    redundancy: Arc<RedundancyMonitor>,
    stripes: Arc<StripeManager>,
    volumes: Arc<VolumeMonitor>,
    state: PlannerMutex<RebalancerState>,
    disks: DiskBalanceProgress,
}

impl Rebalancer {
    #[expect(
        clippy::too_many_arguments,
        reason = "one for each component that it uses"
    )]
    pub(crate) fn new(
        term: &Arc<LeaderTerm>,
        events: &Arc<EventRecorder>,
        redundancy: &Arc<RedundancyMonitor>,
        placement: &Arc<ChunkAllocator>,
        repair: &Arc<RepairScheduler>,
        jobs: &Arc<JobDispatcher>,
        stripes: &Arc<StripeManager>,
        volumes: &Arc<VolumeMonitor>,
    ) -> Self {
        Self {
            term: Arc::clone(term),
            events: Arc::clone(events),
            placement: Arc::clone(placement),
            repair: Arc::clone(repair),
            jobs: Arc::clone(jobs),
            redundancy: Arc::clone(redundancy),
            stripes: Arc::clone(stripes),
            volumes: Arc::clone(volumes),
            state: PlannerMutex::default(),
            disks: DiskBalanceProgress::default(),
        }
    }

    /// Returns the progress of the storage nodes in moving chunks between their own disks.
    pub(crate) fn disks(&self) -> &DiskBalanceProgress {
        &self.disks
    }

    /// Returns whether a node in service may still be evening out its disks.
    fn awaits_disks(&self) -> bool {
        let metadata = self.term.snapshot();
        let started_ns = metadata.cluster().header().rebalance.started_ns;
        let nodes = metadata.cluster().nodes();
        nodes.iter().any(|node| {
            node.state() == NodeState::Alive && !self.disks.is_finished(node.id, started_ns)
        })
    }

    pub(crate) async fn start(&self) -> Result<(), RpcError> {
        self.change(Command::StartRebalance(v1::LogEmpty {})).await
    }

    pub(crate) async fn stop(&self) -> Result<(), RpcError> {
        self.end("stopped by an administrator").await
    }

    /// Ends the rebalance. An empty `reason` means that it has completed.
    async fn end(&self, reason: &str) -> Result<(), RpcError> {
        self.change(Command::EndRebalance(reason.to_owned())).await
    }

    async fn change(&self, command: Command) -> Result<(), RpcError> {
        // Queued progress events belong to the rebalance that is ending.
        self.events.flush().await?;
        self.term.apply(command).await?;
        self.repair.wake();
        Ok(())
    }

    pub(crate) async fn status(&self) -> Result<RebalanceStatus, RpcError> {
        self.term.read_linearizable(|_| ()).await?;
        let state = self.state.lock();
        let view = self.view();
        let usage = allow_blocking(|| view.projected_usage(&state.planner));
        Ok(RebalanceStatus {
            rebalance: view.metadata.cluster().header().rebalance,
            nodes: usage
                .nodes()
                .iter()
                .map(|node| (*node, usage.is_balanced(node)))
                .collect(),
            active: state.planner.active() as u64,
            rate: self.jobs.table().meter(JobKind::Move).rate(Instant::now()),
            misplaced: state.audit.count(),
        })
    }

    /// Runs a round of the placement audit and returns its result, which therefore covers every
    /// change of a chunk that has been applied.
    pub(crate) fn misplaced(&self) -> Option<MisplacedCount> {
        allow_blocking(|| self.audit_placement());
        self.state.lock().audit.count()
    }

    /// Completes the scan of the placement audit, if one is in progress, using at most half of one
    /// core.
    pub(crate) async fn finish_audit_scan(&self) -> Result<(), RpcError> {
        while self.is_audit_scanning() {
            let started = tokio::time::Instant::now();
            allow_blocking(|| self.audit_placement());
            tokio::time::sleep(started.elapsed()).await;
        }
        Ok(())
    }

    fn is_audit_scanning(&self) -> bool {
        self.state.lock().audit.is_scanning()
    }

    /// Returns the bytes that wait to be moved if they have not shrunk for ten minutes, else 0.
    pub(crate) fn stalled_bytes(&self) -> u64 {
        self.state.lock().backlog.stalled_bytes()
    }

    /// Returns the node that `chunk` is being moved away from, if any.
    pub(crate) fn moved_from(&self, chunk: ChunkId) -> Option<NodeId> {
        self.state.lock().planner.moved_from(chunk)
    }

    /// Returns whether more replicas of `chunk` are to be copied before its trim.
    pub(crate) fn awaits_copies(&self, chunk: ChunkId) -> bool {
        self.state.lock().planner.incomplete().contains(&chunk)
    }

    /// Plans moves with the capacity that repair has left. A tick also continues the audit, and
    /// ends the rebalance if nothing is left to move.
    pub(crate) async fn run(&self, trigger: Trigger) -> Result<(), RpcError> {
        if trigger == Trigger::Wakeup {
            allow_blocking(|| self.plan(trigger));
            return Ok(());
        }
        let outcome = allow_blocking(|| {
            self.audit_placement();
            self.plan(trigger)
        });
        let reason = match outcome {
            RoundOutcome::Continue => return Ok(()),
            RoundOutcome::Balanced => "",
            RoundOutcome::Stuck => {
                "no chunk can be moved: the targets are full, or would share a failure domain \
                 with another replica"
            }
        };
        if self.awaits_disks() {
            return Ok(());
        }
        tracing::info!(reason, "the rebalance has ended");
        self.end(reason).await
    }

    fn view(&self) -> ClusterView {
        let metadata = self.term.snapshot();
        ClusterView {
            candidates: self.placement.candidates(&metadata),
            report: self.redundancy.latest(),
            classes: self.redundancy.latest_classes(),
            read_only: self.volumes.read_only_nodes(),
            metadata,
        }
    }

    /// Judges the chunks that have changed since the last round, and the next batch of the scan.
    fn audit_placement(&self) {
        let RebalancerState {
            planner,
            usage,
            audit,
            ..
        } = &mut *self.state.lock();
        let view = self.view();
        let chunks = view.metadata.chunks();
        let has_space = |node: &Candidate| self.has_space(&view, node);
        let factors = replication_factors(&view.metadata).collect();
        let basis = AuditBasis::new(&view.candidates, has_space, factors);
        let summary = chunks.summary();
        let changed = audit.begin_round(basis, summary.chunks_version(), |version| {
            summary.changed_since(version)
        });
        if changed.is_empty() && !audit.is_scanning() {
            return;
        }
        // Computing the usage reads the record of every move, which is too slow for each status
        // request and each step of a scan. The usage of the last tick is good enough, unless the
        // set of nodes has changed. A node that is missing from the usage is not considered as a
        // target, so a misplaced chunk could be judged well spread, and nothing would judge it
        // again.
        let in_service = view
            .candidates
            .iter()
            .filter(|node| node.state == NodeState::Alive && node.capacity_bytes > 0);
        let known = usage.nodes().iter().map(|node| node.node);
        if !known.eq(in_service.map(|node| node.id)) {
            *usage = view.projected_usage(planner);
        }
        let topology = Topology::new(&view.candidates, usage, has_space);
        audit.update(&view.judge(&topology, changed), self.term.now_ns());
        if !audit.is_scanning() {
            return;
        }
        let mut to_judge = BTreeSet::new();
        let mut last = None;
        let records = chunks.records_after(audit.cursor()).take(AUDIT_CHUNKS);
        for (index, (chunk, record)) in records.enumerate() {
            // Only the first member of a stripe is tested here, because `judge` then covers all
            // members.
            let may_be_misplaced = record.stripe.is_none_or(|stripe| stripe.index == 0)
                && topology
                    .improving_move(&chunks.supporting_nodes(&record))
                    .is_some();
            if may_be_misplaced || audit.is_listed(chunk) {
                to_judge.insert(chunk);
            }
            last = (index + 1 == AUDIT_CHUNKS).then_some(chunk);
        }
        audit.advance_scan(&view.judge(&topology, to_judge), last);
    }

    /// Returns whether a replica fits on `node` without causing trash to be evicted.
    fn has_space(&self, view: &ClusterView, node: &Candidate) -> bool {
        let chunk_size = view.metadata.cluster().settings().chunk_size;
        node.has_headroom(chunk_size.into(), self.term.settings())
    }

    /// Plans new moves. A tick first removes the finished ones.
    fn plan(&self, trigger: Trigger) -> RoundOutcome {
        let mut state = self.state.lock();
        // Read the jobs before taking the snapshot. A job ends only after its replica is recorded,
        // so every move is seen either as a job or as a new replica.
        let table = self.jobs.table();
        let copying: HashSet<ChunkId> = table.jobs(JobKind::Move).map(Job::chunk).collect();
        let view = self.view();
        let is_repairing = table.count(JobKind::Repair) > 0;
        // Repairs and moves share the bandwidth limit that the administrator has set. While repairs
        // wait for that limit, no move may use it up.
        let is_repair_throttled =
            view.report.stats().missing_replicas > 0 && table.is_throttled(JobKind::Repair);
        drop(table);
        let mut usage = match trigger {
            Trigger::Tick => {
                let moved_bytes = self.remove_finished_moves(&mut state.planner, &view, |chunk| {
                    copying.contains(&chunk)
                });
                let usage = view.projected_usage(&state.planner);
                let bytes = self.backlog_bytes(&state.planner, &view, &usage);
                state.backlog.record(bytes, moved_bytes, Instant::now());
                usage
            }
            Trigger::Wakeup => std::mem::take(&mut state.usage),
        };

        let metadata = &view.metadata;
        // Every move ends with a trim, so none may start while trimming is suspended.
        let may_move = !is_repair_throttled && metadata.cluster().may_trim();
        if may_move {
            self.continue_class_moves(&mut state.planner, &view, &mut usage, &copying);
            self.move_between_classes(&mut state, &view, &mut usage);
        }
        let is_rebalancing = may_move && metadata.cluster().header().rebalance.running;
        let mut outcome = RoundOutcome::Continue;
        if is_rebalancing {
            outcome = self.plan_moves(&mut state, &view, &mut usage);
        }
        if !is_rebalancing || is_repairing {
            // A chunk that could not be moved may be movable in the next rebalance, or after
            // repair.
            state.planner.invalidate_scans();
            outcome = RoundOutcome::Continue;
        }
        state.usage = usage;
        if state.planner.active() > 0 {
            self.jobs.notify_planned();
        }
        outcome
    }

    /// Estimates the bytes that are being moved, or wait for a move to their class or to an emptier
    /// node.
    fn backlog_bytes(
        &self,
        planner: &RebalancePlanner,
        view: &ClusterView,
        usage: &ClusterUsage,
    ) -> u64 {
        let report = &view.classes;
        let classes: BTreeSet<_> = view
            .candidates
            .iter()
            .filter_map(|node| node.class)
            .collect();
        let incoming = classes
            .into_iter()
            .map(|class| report.incoming(class).bytes);
        // The report includes the chunks that are on their way to their class.
        let bytes = planner.active_bytes().max(incoming.sum());
        if view.metadata.cluster().header().rebalance.running {
            bytes.saturating_add(usage.surplus_bytes())
        } else {
            bytes
        }
    }

    /// Removes moves that have completed or can no longer complete, and records an event for each
    /// move that the rebalance has completed. Returns the bytes of all completed moves.
    fn remove_finished_moves(
        &self,
        planner: &mut RebalancePlanner,
        view: &ClusterView,
        is_copying: impl Fn(ChunkId) -> bool,
    ) -> u64 {
        let completed = planner.remove_finished(
            |chunk, replica_move| {
                let awaits_trim = view.metadata.chunks().get(chunk).is_some_and(|record| {
                    record.replicas.contains(&replica_move.to)
                        && record.replicas.contains(&replica_move.from)
                        && (record.is_long_lived() || record.is_replicated_trash())
                        && view
                            .metadata
                            .chunks()
                            .redundancy_of(&record)
                            .is_over_replicated()
                });
                is_copying(chunk) || awaits_trim
            },
            |chunk, replica_move| {
                view.has_replica(replica_move.to, chunk)
                    && !view.has_replica(replica_move.from, chunk)
            },
        );
        planner.recount(|chunk| {
            !view.read_only.is_empty()
                && view
                    .metadata
                    .chunks()
                    .get(chunk)
                    .is_some_and(|record| view.is_blocked(&record))
        });
        let now_ns = unix_now_ns();
        let class_of = |node| placement::find(&view.candidates, node).map(|node| node.class);
        for replica_move in &completed {
            if class_of(replica_move.from) != class_of(replica_move.to)
                && view.metadata.chunks().uses_classes()
            {
                continue;
            }
            self.events.record(EventKind::RebalanceProgress {
                chunks: 1,
                bytes: replica_move.length.into(),
                from_ns: now_ns,
                to_ns: now_ns,
            });
        }
        completed.iter().map(|done| u64::from(done.length)).sum()
    }

    /// Plans the next copy of each chunk that is changing its class and is not among `copying`.
    fn continue_class_moves(
        &self,
        planner: &mut RebalancePlanner,
        view: &ClusterView,
        usage: &mut ClusterUsage,
        copying: &HashSet<ChunkId>,
    ) {
        let incomplete = planner.incomplete().iter().copied();
        let waiting: Vec<ChunkId> = incomplete
            .filter(|chunk| !copying.contains(chunk))
            .collect();
        for chunk in waiting {
            if !self.jobs.table().can_move() {
                return;
            }
            if self.start_class_move(planner, view, usage, chunk) == MoveAttempt::Refused {
                planner.end_copies(chunk);
            }
        }
    }

    /// Plans moves for the next chunks in the trash on the storage classes that are filling up.
    /// Then plans moves for the next chunks that have replicas outside their storage class. The
    /// trash comes first, because those chunks may be waiting for the room that it takes.
    fn move_between_classes(
        &self,
        state: &mut RebalancerState,
        view: &ClusterView,
        usage: &mut ClusterUsage,
    ) {
        let report = &view.classes;
        let planner = &mut state.planner;
        for class in self.forecast(view, usage).filling_classes() {
            let cursor = state.trash_cursors.entry(class).or_default();
            let trash = report.trash_on(class, *cursor);
            self.start_class_moves(planner, view, usage, trash, cursor);
        }
        let misclassed = report.to_move(state.class_cursor);
        self.start_class_moves(planner, view, usage, misclassed, &mut state.class_cursor);
    }

    /// Plans moves for a bounded number of `chunks`. Sets `cursor` to the last chunk examined, or
    /// to `None` if the iterator is exhausted.
    fn start_class_moves(
        &self,
        planner: &mut RebalancePlanner,
        view: &ClusterView,
        usage: &mut ClusterUsage,
        chunks: impl Iterator<Item = ChunkId>,
        cursor: &mut Option<ChunkId>,
    ) {
        let mut examined = 0;
        let mut consecutive_busy = 0;
        for chunk in chunks {
            if examined == CLASS_WINDOW_CHUNKS
                || consecutive_busy == CONSECUTIVE_BUSY_MAX
                || !self.has_capacity(planner)
            {
                return;
            }
            *cursor = Some(chunk);
            if planner.moved_from(chunk).is_some() {
                continue;
            }
            examined += 1;
            match self.start_class_move(planner, view, usage, chunk) {
                MoveAttempt::Started => consecutive_busy = 0,
                MoveAttempt::Busy => consecutive_busy += 1,
                MoveAttempt::Refused => {}
            }
        }
        *cursor = None;
    }

    /// Starts the first or the next move that brings `chunk` onto its storage class or, if `chunk`
    /// is in the trash, off a class that is filling up.
    fn start_class_move(
        &self,
        planner: &mut RebalancePlanner,
        view: &ClusterView,
        usage: &mut ClusterUsage,
        chunk: ChunkId,
    ) -> MoveAttempt {
        let Some((replica_move, moves_left)) =
            self.class_move(view, usage, chunk, planner.moves_of(chunk))
        else {
            return MoveAttempt::Refused;
        };
        let attempt = self.start_move(planner, usage, chunk, replica_move);
        match attempt {
            MoveAttempt::Started if moves_left > 0 => planner.expect_copies(chunk),
            MoveAttempt::Started => planner.end_copies(chunk),
            MoveAttempt::Busy | MoveAttempt::Refused => {}
        }
        attempt
    }

    /// Returns the move of `chunk` that follows the `earlier` ones, and how many more may follow
    /// before the trim.
    fn class_move(
        &self,
        view: &ClusterView,
        usage: &ClusterUsage,
        chunk: ChunkId,
        earlier: &[ReplicaMove],
    ) -> Option<(ReplicaMove, usize)> {
        let chunks = view.metadata.chunks();
        let record = chunks.get(chunk)?;
        if earlier.is_empty() && view.classes.is_replicated_trash(chunk, &record) {
            let record = Some(record).filter(|record| view.is_movable_trash(record))?;
            // Report that no further move follows, so that each move of trash gets a trim of its
            // own. The trimmer knows the source of only one move per chunk. With several moves, it
            // would delete the other new replicas, because they are outside the class that the
            // policy names.
            return Some((self.trash_move(view, usage, &record)?, 0));
        }
        let record = Some(record).filter(|record| match earlier {
            [] => view.is_movable(record),
            _ => view.can_continue(record, earlier),
        })?;
        let policy = chunks.classes_of(record.subvolume);
        let now_s = self.term.now_s();
        // A chunk that is erasure-coded as soon as it is cold needs no move: its stripe is created
        // on the cold class, which takes less I/O.
        let awaits_encoding = record.cold_at_s(policy).is_some_and(|cold_s| {
            (self.stripes.passed_over_until_s()..=now_s).contains(&cold_s)
                && chunks.erasure_scheme_of(record.subvolume).is_some()
                && Some(chunks.erasure_after_s(record.subvolume)) <= policy.moves_after_s()
        });
        let class = record
            .wanted_class(policy, now_s)
            .filter(|_| !awaits_encoding)?;
        // The spread is judged as it will be after the trim.
        let mut outside = chunks.replicas_outside(&record, class);
        let mut supporting = chunks.supporting_nodes(&record);
        for replica_move in earlier {
            outside.retain(|node| *node != replica_move.from);
            supporting.retain(|node| *node != replica_move.from);
        }
        // The target class may fill up before all replicas have moved. So move the replicas on the
        // fullest nodes first. If the same nodes always came first, the freed space would be on too
        // few nodes to take all replicas of a new chunk.
        usage.sort_fullest_first(&mut outside);
        let misclassed = MisclassedChunk {
            length: record.length,
            class: Some(class),
            outside: &outside,
            supporting: &supporting,
            scheme: record.stripe.map(|stripe| stripe.scheme),
        };
        let replica_move = self.choose_move(view, &record, &misclassed, |_| true)?;
        let moves_left = match record.stripe {
            Some(_) => 0,
            None => outside.len() - 1,
        };
        Some((replica_move, moves_left))
    }

    /// Returns the move that takes a replica of a chunk in the trash off a node that is filling up.
    fn trash_move(
        &self,
        view: &ClusterView,
        usage: &ClusterUsage,
        record: &ChunkRecord,
    ) -> Option<ReplicaMove> {
        let forecast = self.forecast(view, usage);
        let mut sources = forecast.sources(&record.replicas).into_iter();
        sources.find_map(|from| {
            let leaving = MisclassedChunk {
                length: record.length,
                class: None,
                outside: &[from],
                supporting: &record.replicas,
                scheme: None,
            };
            self.choose_move(view, record, &leaving, |to| {
                forecast.is_relief(from, to, record.length)
            })
        })
    }

    /// Returns the free space that the nodes will have once their usage equals the projected
    /// `usage`. The usage in heartbeats would not do: it shows the effect of a move only after its
    /// trim, and by then far too many moves of trash would have been started.
    fn forecast(&self, view: &ClusterView, usage: &ClusterUsage) -> SpaceForecast {
        let nodes = usage.nodes().iter().filter_map(|projected| {
            let node = placement::find(&view.candidates, projected.node)?;
            let recorded = view.metadata.chunks().summary().replicas_on(node.id).bytes;
            let used_bytes = node.used_bytes.saturating_add(projected.bytes);
            Some((node, used_bytes.saturating_sub(recorded)))
        });
        let chunk_size = view.metadata.cluster().settings().chunk_size;
        SpaceForecast::new(nodes, chunk_size, self.term.settings())
    }

    /// Returns the next move of `misclassed` to a node that `is_eligible` accepts.
    fn choose_move(
        &self,
        view: &ClusterView,
        record: &ChunkRecord,
        misclassed: &MisclassedChunk<'_>,
        is_eligible: impl Fn(NodeId) -> bool,
    ) -> Option<ReplicaMove> {
        let table = self.jobs.table();
        let next_move = |has_room: &dyn Fn(NodeId) -> bool| {
            misclassed.next_move(
                &view.candidates,
                |node| {
                    view.is_usable_target(node)
                        && self.has_space(view, node)
                        && !record.replicas.contains(&node.id)
                        && is_eligible(node.id)
                        && has_room(node.id)
                },
                &|node| table.loads().receiving(node).bytes,
                &mut rand::rng(),
            )
        };
        // A busy target is better than none: the chunk then waits for it.
        let (from, to) =
            next_move(&|node| table.loads().can_move(node)).or_else(|| next_move(&|_| true))?;
        Some(ReplicaMove {
            length: record.length,
            from,
            to,
        })
    }

    fn plan_moves(
        &self,
        state: &mut RebalancerState,
        view: &ClusterView,
        usage: &mut ClusterUsage,
    ) -> RoundOutcome {
        // The usage omits nodes that are suspect or in maintenance. The remaining nodes may look
        // balanced or stuck without them, so the rebalance does not end until those nodes are back.
        let has_unavailable_node = view
            .candidates
            .iter()
            .any(|node| matches!(node.state, NodeState::Suspect | NodeState::Maintenance));
        let is_audit_clean = state.audit.is_done();
        if usage.all_balanced() && is_audit_clean && state.planner.active() == 0 {
            return if has_unavailable_node {
                RoundOutcome::Continue
            } else {
                RoundOutcome::Balanced
            };
        }
        // Wait until the excess replicas that an earlier leader's moves have left are trimmed. This
        // leader does not know the sources of those moves, so it cannot project the usage after
        // their trims. Do not wait while a node is unavailable, because that blocks trimming.
        if !has_unavailable_node && view.may_have_other_excess(&state.planner) {
            return RoundOutcome::Continue;
        }

        self.move_misplaced_chunks(state, view, usage);
        let planner = &mut state.planner;
        if !usage.all_balanced() {
            self.move_from_full_nodes(planner, view, usage);
        }
        // A node that has failed recently or has a read-only volume is not used as a target. That
        // is temporary, so the rebalance must not end as stuck because of it.
        let has_unusable_target = view
            .candidates
            .iter()
            .any(|node| node.state == NodeState::Alive && !view.is_usable_target(node));
        if has_unavailable_node || has_unusable_target {
            planner.invalidate_scans();
            return RoundOutcome::Continue;
        }
        let is_exhausted = usage
            .sources()
            .iter()
            .all(|source| planner.is_exhausted(*source));
        if !is_audit_clean || !is_exhausted || planner.active() > 0 {
            return RoundOutcome::Continue;
        }
        // Under-replicated chunks become movable once they are repaired.
        if view.report.is_outdated(&view.metadata) || self.repair.can_progress() {
            planner.invalidate_scans();
            return RoundOutcome::Continue;
        }
        RoundOutcome::Stuck
    }

    fn move_from_full_nodes(
        &self,
        planner: &mut RebalancePlanner,
        view: &ClusterView,
        usage: &mut ClusterUsage,
    ) {
        let mut sources = usage.sources();
        sources.retain(|source| !planner.is_exhausted(*source));
        // Split the scan window among the sources, so that a node with unmovable chunks does not
        // starve the others.
        let window = (WINDOW_CHUNKS / sources.len().max(1)).max(1);
        'sources: for source in sources {
            let mut last_chunk = planner.resume_scan(source);
            let mut scanned = 0;
            for (chunk, record) in view
                .metadata
                .chunks()
                .records_on(source, last_chunk)
                .take(window)
            {
                if !self.has_capacity(planner) || !self.can_give_up(planner, source) {
                    planner.suspend_scan(source, last_chunk);
                    continue 'sources;
                }
                last_chunk = Some(chunk);
                scanned += 1;
                if planner.moved_from(chunk).is_some() || !view.is_movable(&record) {
                    continue;
                }
                let Some(to) = self.emptier_target(view, usage, &record, source) else {
                    continue;
                };
                let replica_move = ReplicaMove {
                    length: record.length,
                    from: source,
                    to,
                };
                let attempt = self.start_move(planner, usage, chunk, replica_move);
                if attempt != MoveAttempt::Started {
                    // The move may become possible later, for example after a pending delete on the
                    // target.
                    planner.invalidate_scans();
                }
                if attempt == MoveAttempt::Busy {
                    planner.suspend_scan(source, last_chunk);
                    continue 'sources;
                }
            }
            if scanned < window {
                planner.end_scan(source);
            } else {
                planner.suspend_scan(source, last_chunk);
            }
        }
    }

    /// Returns the target for the replica on `source`; a busy one only if all are busy.
    fn emptier_target(
        &self,
        view: &ClusterView,
        usage: &ClusterUsage,
        record: &ChunkRecord,
        source: NodeId,
    ) -> Option<NodeId> {
        let reserve_bytes = self.term.settings().reserve_bytes;
        let supporting = view.metadata.chunks().supporting_nodes(record);
        let choose = |has_room: &dyn Fn(NodeId) -> bool| {
            destination(
                &supporting,
                record.length,
                source,
                usage,
                &view.candidates,
                |node| {
                    view.is_usable_target(node)
                        && node.has_space(record.length.into(), reserve_bytes)
                        && has_room(node.id)
                },
            )
        };
        let table = self.jobs.table();
        choose(&|node| table.loads().can_move(node)).or_else(|| choose(&|_| true))
    }

    fn move_misplaced_chunks(
        &self,
        state: &mut RebalancerState,
        view: &ClusterView,
        usage: &mut ClusterUsage,
    ) {
        let can_accept =
            |node: &Candidate| view.is_usable_target(node) && self.has_space(view, node);
        let mut topology = Topology::new(&view.candidates, usage, can_accept);
        while self.has_capacity(&state.planner) {
            let Some(chunk) = state
                .deferred
                .take()
                .or_else(|| state.audit.take_misplaced())
            else {
                return;
            };
            if state.planner.moved_from(chunk).is_some() {
                continue;
            }
            let record = view.metadata.chunks().get(chunk);
            let Some(record) = record.filter(|record| view.is_movable(record)) else {
                continue;
            };
            let Some((from, to)) = view.improving_move(&topology, &record) else {
                continue;
            };
            let replica_move = ReplicaMove {
                length: record.length,
                from,
                to,
            };
            match self.start_move(&mut state.planner, usage, chunk, replica_move) {
                MoveAttempt::Started => {
                    topology = Topology::new(&view.candidates, usage, can_accept);
                }
                // Keep the chunk for the next round. If it were dropped, it would have to wait
                // until the audit offers it again.
                MoveAttempt::Busy => {
                    state.deferred = Some(chunk);
                    return;
                }
                MoveAttempt::Refused => {}
            }
        }
    }

    /// Returns whether the limits of the whole cluster allow moving another chunk.
    fn has_capacity(&self, planner: &RebalancePlanner) -> bool {
        planner.has_capacity() && self.jobs.table().can_move()
    }

    /// Returns whether the limits of `node` allow moving another chunk away from it.
    fn can_give_up(&self, planner: &RebalancePlanner, node: NodeId) -> bool {
        let table = self.jobs.table();
        table.loads().can_move(node) && planner.can_give_up(node, table.loads().disks(node))
    }

    fn start_move(
        &self,
        planner: &mut RebalancePlanner,
        usage: &mut ClusterUsage,
        chunk: ChunkId,
        replica_move: ReplicaMove,
    ) -> MoveAttempt {
        let ReplicaMove { from, to, .. } = replica_move;
        // A further move of a chunk that is changing its class ignores the limit on moves that wait
        // for a trim. Such a chunk is trimmed only after its last move. If these chunks filled the
        // limit, none of them could continue, and none would ever be trimmed.
        let is_source_ready = match planner.moved_from(chunk) {
            Some(_) => self.jobs.table().loads().can_move(from),
            None => self.can_give_up(planner, from),
        };
        if !is_source_ready || !self.jobs.table().loads().can_move(to) {
            return MoveAttempt::Busy;
        }
        if !self.repair.plan_move(chunk, to) {
            return MoveAttempt::Refused;
        }
        planner.begin(chunk, replica_move);
        usage.apply_move(replica_move);
        MoveAttempt::Started
    }

    #[cfg(test)]
    pub(crate) fn stall(&self) -> impl Sized + '_ {
        self.state.lock()
    }
}
