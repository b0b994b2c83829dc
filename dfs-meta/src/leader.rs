//! The work that only the Raft leader does: failure detection, sessions, locks, placement, repair
//! and garbage collection.
//!
//! A `Leader` is the set of components of one term. Their state is not replicated: it is dropped
//! when the term ends, and the next leader rebuilds it from heartbeats and session renewals.
//! Losing it costs time, never data. Whatever must survive a failover is proposed as a command.
//!
//! | component | state | background task |
//! |---|---|---|
//! | `liveness` | heartbeat times, failure reports, node usage | declares nodes suspect or dead |
//! | `sessions` | renewal times, pins | expires sessions |
//! | `locks` | file locks | releases the locks of ended sessions |
//! | `reservations` | names of uncommitted files | resolves proposals with an unknown outcome |
//! | `placement` | bytes recently placed on each node | |
//! | `pending_replicas` | new chunks whose last replicas are in flight | |
//! | `lost_replicas` | replicas lost before their commit | drops them after the commit |
//! | `verify_queue` | replicas reported as bad | expires requests |
//! | `volumes` | volume status, scrub commands | drops removed nodes |
//! | `chunk_reports` | full chunk reports | schedules reports and rescans |
//! | `orphans` | replicas that no file references | records or deletes them |
//! | `repair` | repair jobs, backoffs | plans jobs |
//! | `compaction` | recently written files, compaction jobs | plans jobs |
//! | `excess_replicas` | trims | plans trims |
//! | `rebalance` | moves, placement audit | plans moves |
//! | `gc` | clock skew, pinned garbage | expires trash, releases unlinked files |
//! | `subvolumes` | blocked conversions | converts directories, reclaims deleted snapshots, runs snapshot schedules |
//! | `events` | unproposed events | proposes them |
//! | `security` | certificate issuer, last refreshes, session addresses | rotates capability keys, prunes expired tokens |
//! | `redundancy` | redundancy statistics, repair candidates, risks | scans the chunks that may need work |
//! | `load` | load of clients, directories and nodes, and its history | expires measurements, completes samples |
//!
//! `heartbeat`, `registration`, `reports`, `node_admin`, `replication` and `stats` have no
//! state; they coordinate several components for one kind of request.
//!
//! # Concurrency
//!
//! Every component has its own lock and holds references only to the components that are created
//! before it in `Leader::new`. It may call those while holding its lock, so that is the lock
//! order. No lock is held across an `await`, except the one that serializes changes to the settings
//! of subvolumes. Reading the replicated state takes no lock, but may wait for the disk.
//!
//! Client requests never wait for planning. The planners (`repair`, `excess_replicas`,
//! `rebalance`, `compaction`, `gc`) work on a snapshot of the replicated state and on copies of the node and pin
//! tables, and mutations, renewals, file locks and allocations never take a planner's lock.
//! A planner reads records inside `allow_blocking`, a bounded number per round, and keeps no
//! snapshot between rounds. Its lock is a `PlannerMutex`, so a heartbeat that waits for it delays
//! no other task.
//! Allocation reads a status that `gc` publishes, and mutations send messages to `orphans`.
//!
//! Every background task runs independently: an error or panic in one is logged, and affects
//! neither its next round nor the other tasks.

pub mod chunk_reports;
pub mod compaction;
mod controller;
mod error;
mod events;
pub mod excess_replicas;
pub mod gc;
pub mod heartbeat;
pub mod liveness;
pub(crate) mod load;
mod locks;
mod lost_replicas;
pub mod node_admin;
pub mod orphans;
mod pause;
mod pending_replicas;
pub mod placement;
pub mod rebalance;
pub mod redundancy;
pub mod registration;
pub mod repair;
pub mod replication;
pub mod reports;
pub mod reservations;
pub(crate) mod scan_budget;
mod security;
pub mod sessions;
pub mod settings;
pub mod stats;
pub(crate) mod subvolumes;
mod tasks;
mod term;
mod throttle;
mod verify_queue;
pub mod volumes;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_common::SessionId;
use dfs_proto::status::RpcError;
use tokio::sync::{Notify, watch};

use self::{
    chunk_reports::ChunkReportScheduler,
    compaction::Compactor,
    events::EventRecorder,
    excess_replicas::ReplicaTrimmer,
    gc::{GarbageCollector, GcStatus},
    liveness::LivenessMonitor,
    load::LoadMonitor,
    locks::LockManager,
    lost_replicas::LostReplicaTracker,
    orphans::OrphanCollector,
    pending_replicas::PendingReplicas,
    placement::ChunkAllocator,
    rebalance::driver::RebalanceDriver,
    redundancy::RedundancyMonitor,
    repair::RepairScheduler,
    reservations::ReservationManager,
    security::SecurityManager,
    sessions::SessionManager,
    subvolumes::SubvolumeManager,
    tasks::TaskSet,
    term::LeaderTerm,
    verify_queue::VerifyQueue,
    volumes::VolumeMonitor,
};
pub use self::{
    controller::{Controller, run},
    error::LeaderError,
    settings::{CompactionSettings, CompactionThresholds, LeaderSettings, RepairSettings},
};

/// Maximum number of chunks in one command: about 250 KiB in the log.
const COMMAND_CHUNKS_MAX: usize = 4096;

/// The components of one leadership term.
pub(crate) struct Leader {
    term: Arc<LeaderTerm>,
    events: Arc<EventRecorder>,
    verify_queue: VerifyQueue,
    pending_replicas: PendingReplicas,
    volumes: Arc<VolumeMonitor>,
    chunk_reports: Arc<ChunkReportScheduler>,
    liveness: Arc<LivenessMonitor>,
    orphans: Arc<OrphanCollector>,
    locks: Arc<LockManager>,
    reservations: Arc<ReservationManager>,
    sessions: Arc<SessionManager>,
    placement: Arc<ChunkAllocator>,
    gc: GarbageCollector,
    repair: Arc<RepairScheduler>,
    compactor: Arc<Compactor>,
    trimmer: Arc<ReplicaTrimmer>,
    rebalance: RebalanceDriver,
    lost_replicas: LostReplicaTracker,
    redundancy: Arc<RedundancyMonitor>,
    security: SecurityManager,
    subvolumes: SubvolumeManager,
    load: LoadMonitor,
}

impl Leader {
    fn new(term: LeaderTerm) -> Self {
        let term = Arc::new(term);
        // `liveness` wakes `repair`, and `placement` reads the status of `gc`. Both use channels,
        // because the lock order forbids calling a component that is created later.
        let repair_wakeup = Arc::new(Notify::new());
        let gc_status = watch::Sender::new(GcStatus::default());

        let events = Arc::new(EventRecorder::new(&term));
        let redundancy = Arc::new(RedundancyMonitor::new(&term, &events, &repair_wakeup));
        let volumes = Arc::new(VolumeMonitor::new(&term));
        let chunk_reports = Arc::new(ChunkReportScheduler::new(&term));
        let liveness = Arc::new(LivenessMonitor::new(
            &term,
            &events,
            &chunk_reports,
            &repair_wakeup,
        ));
        let locks = Arc::new(LockManager::new(&term));
        let reservations = Arc::new(ReservationManager::new(&term));
        let sessions = Arc::new(SessionManager::new(&term, &locks, &reservations));
        let placement = Arc::new(ChunkAllocator::new(&term, &liveness, gc_status.subscribe()));
        let gc = GarbageCollector::new(
            &term,
            &events,
            &redundancy,
            &liveness,
            &sessions,
            &placement,
            gc_status,
        );
        let repair = Arc::new(RepairScheduler::new(
            &term,
            &events,
            &redundancy,
            &placement,
            repair_wakeup,
        ));
        let compactor = Arc::new(Compactor::new(&term, &placement, &repair));
        let orphans = Arc::new(OrphanCollector::new(
            &term,
            &events,
            &chunk_reports,
            &sessions,
            &compactor,
        ));
        let trimmer = Arc::new(ReplicaTrimmer::new(
            &term,
            &events,
            &redundancy,
            &volumes,
            &chunk_reports,
            &placement,
            &repair,
        ));
        let rebalance =
            RebalanceDriver::new(&term, &events, &redundancy, &placement, &repair, &trimmer);
        let lost_replicas = LostReplicaTracker::new(&term, &events, &orphans, &repair, &trimmer);
        Self {
            verify_queue: VerifyQueue::default(),
            pending_replicas: PendingReplicas::new(&term),
            redundancy,
            security: SecurityManager::new(&term),
            subvolumes: SubvolumeManager::new(&term),
            load: LoadMonitor::new(term.settings().heartbeat, Instant::now()),
            term,
            events,
            volumes,
            chunk_reports,
            liveness,
            orphans,
            locks,
            reservations,
            sessions,
            placement,
            gc,
            repair,
            compactor,
            trimmer,
            rebalance,
            lost_replicas,
        }
    }

    /// Starts the background tasks. They run until the returned set is shut down or dropped.
    fn spawn_tasks(self: &Arc<Self>) -> TaskSet<Self> {
        let mut tasks = TaskSet::new(Arc::clone(self), self.term.settings().tick);
        tasks.periodic("liveness", |leader| Box::pin(leader.liveness.tick()));
        tasks.periodic("sessions", |leader| Box::pin(leader.sessions.tick()));
        tasks.periodic("locks", |leader| infallible(|| leader.locks.tick()));
        tasks.periodic("verify_queue", |leader| {
            infallible(|| leader.verify_queue.expire(Instant::now()))
        });
        tasks.periodic("volumes", |leader| infallible(|| leader.volumes.tick()));
        tasks.periodic("chunk_reports", |leader| {
            infallible(|| leader.chunk_reports.tick(leader.sessions.upload_horizon()))
        });
        tasks.periodic("drain", |leader| {
            Box::pin(node_admin::finish_drains(leader))
        });
        tasks.periodic("lost_replicas", |leader| {
            Box::pin(leader.lost_replicas.tick(leader.sessions.upload_horizon()))
        });
        tasks.periodic("repair", |leader| infallible(|| leader.repair.tick()));
        tasks.periodic("excess_replicas", |leader| {
            infallible(|| leader.trimmer.tick())
        });
        tasks.periodic("rebalance", |leader| Box::pin(leader.rebalance.tick()));
        tasks.periodic("compaction", |leader| {
            infallible(|| leader.compactor.tick())
        });
        tasks.periodic("gc", |leader| Box::pin(leader.gc.tick()));
        tasks.periodic("orphans", |leader| Box::pin(leader.collect_orphans()));
        tasks.periodic("security", |leader| Box::pin(leader.security.tick()));
        tasks.periodic("conversion", |leader| Box::pin(leader.subvolumes.convert()));
        tasks.periodic("reclaim", |leader| Box::pin(leader.subvolumes.reclaim()));
        tasks.periodic("snapshot_schedules", |leader| {
            Box::pin(leader.subvolumes.run_schedules())
        });
        tasks.periodic("load", |leader| {
            infallible(|| leader.load.tick(Instant::now(), leader.term.now_ns()))
        });
        tasks.continuous("reservations", |leader| {
            Box::pin(leader.reservations.resolve_proposals())
        });
        tasks.continuous("repair_wakeup", |leader| {
            Box::pin(leader.repair.plan_when_woken())
        });
        tasks.continuous("rebalance_wakeup", |leader| {
            Box::pin(leader.rebalance.plan_after_repair())
        });
        tasks.continuous("redundancy", |leader| {
            Box::pin(leader.redundancy.refresh_redundancy())
        });
        tasks.continuous("risks", |leader| {
            Box::pin(leader.redundancy.refresh_risks())
        });
        tasks.continuous("forget_replicas", |leader| {
            Box::pin(node_admin::forget_replicas(leader))
        });
        tasks.continuous("events", |leader| {
            Box::pin(leader.events.propose_when_due())
        });
        tasks
    }

    async fn collect_orphans(&self) -> Result<(), RpcError> {
        // An upload may be resumed just as its chunks expire. Its commit must not succeed then.
        self.orphans
            .tick(|node, expired| {
                self.lost_replicas.track_uncommitted(node, expired);
            })
            .await
    }

    /// Returns an id that differs between any two leadership terms.
    pub(crate) fn incarnation(&self) -> u64 {
        self.term.incarnation()
    }

    /// Checks linearizably that `session` exists and that this term has not ended.
    pub(crate) async fn check_session(&self, session: SessionId) -> Result<(), RpcError> {
        self.term.check_session(session).await
    }

    pub(crate) fn events(&self) -> &EventRecorder {
        &self.events
    }

    pub(crate) fn verify_queue(&self) -> &VerifyQueue {
        &self.verify_queue
    }

    pub(crate) fn pending_replicas(&self) -> &PendingReplicas {
        &self.pending_replicas
    }

    pub(crate) fn volumes(&self) -> &VolumeMonitor {
        &self.volumes
    }

    pub(crate) fn orphans(&self) -> &OrphanCollector {
        &self.orphans
    }

    pub(crate) fn locks(&self) -> &LockManager {
        &self.locks
    }

    pub(crate) fn reservations(&self) -> &ReservationManager {
        &self.reservations
    }

    pub(crate) fn sessions(&self) -> &SessionManager {
        &self.sessions
    }

    pub(crate) fn placement(&self) -> &ChunkAllocator {
        &self.placement
    }

    pub(crate) fn compactor(&self) -> &Compactor {
        &self.compactor
    }

    pub(crate) fn rebalance(&self) -> &RebalanceDriver {
        &self.rebalance
    }

    pub(crate) fn lost_replicas(&self) -> &LostReplicaTracker {
        &self.lost_replicas
    }

    pub(crate) fn redundancy(&self) -> &RedundancyMonitor {
        &self.redundancy
    }

    pub(crate) fn security(&self) -> &SecurityManager {
        &self.security
    }

    pub(crate) fn subvolumes(&self) -> &SubvolumeManager {
        &self.subvolumes
    }

    pub(crate) fn load(&self) -> &LoadMonitor {
        &self.load
    }

    /// Ends the term, as the loss of the quorum does.
    #[cfg(test)]
    pub(crate) fn end_term(&self) {
        self.term.end();
    }

    /// Takes the locks of all planners, as if each were in the middle of a long round.
    #[cfg(test)]
    pub(crate) fn stall_planners(&self) -> impl Sized + '_ {
        (
            self.rebalance.stall(),
            self.trimmer.stall(),
            self.compactor.stall(),
            self.repair.stall(),
            self.gc.stall(),
            self.orphans.stall(),
        )
    }
}

/// Adapts a synchronous round that cannot fail to the signature of a task.
fn infallible<'a>(round: impl FnOnce() + Send + 'a) -> tasks::Round<'a> {
    Box::pin(async move {
        round();
        Ok::<(), RpcError>(())
    })
}

/// Runs `scan`, which reads many records of a copy of the state, on the blocking pool.
pub(crate) async fn run_scan<R: Send + 'static>(
    scan: impl FnOnce() -> R + Send + 'static,
) -> Result<R, LeaderError> {
    let result = dfs_rpc::sim_hooks::spawn_blocking(scan).await;
    result.map_err(|source| LeaderError::ScanFailed { source })
}

/// Converts a duration to nanoseconds of cluster time, saturating.
fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}
