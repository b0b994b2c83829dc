//! The work that only the Raft leader does: failure detection, sessions, locks, placement, repair
//! and garbage collection.
//!
//! A `Leader` is the set of components of one term. Their state is not replicated: it is dropped
//! when the term ends, and the next leader rebuilds it from heartbeats and session renewals.
//! Losing it costs time, never data. Whatever must survive a failover is proposed as a command.
//!
//! The module `nodes` has the components that track the storage nodes:
//!
//! - `liveness` keeps the time of each node's last heartbeat, the node's space usage, and reports
//!   that a node was unreachable. Its background task declares silent nodes suspect or dead.
//! - `admission` detects that this leader was started from old data: it remembers the nodes that
//!   have seen metadata changes which the leader lacks (timeline conflicts). It also remembers the
//!   nodes whose registration was refused.
//! - `disk_history` collects the position in the metadata's history that each node's disks have
//!   saved. Its task commits these positions, so that a start from an old disk image is recognized.
//! - `volumes` keeps the reported status of each volume, and the scrub commands for the nodes.
//! - `chunk_reports` decides when each node sends a full chunk report, and tracks its progress.
//! - `clocks` keeps the last clock reading of each node. Its task synchronizes this node's time
//!   with the median of the readings.
//!
//! The module `clients` has the components that keep the state of client sessions:
//!
//! - `sessions` keeps the time of each session's last renewal, and its pins: the open files and
//!   uncommitted uploads that garbage collection must leave alone. Its task expires the sessions
//!   that are not renewed.
//! - `locks` keeps the `flock` and `fcntl` locks. A session that may hold locks is marked in the
//!   replicated state, so that the next leader waits for its report. The task clears that mark from
//!   the sessions that no longer use locks.
//! - `reservations` keeps the names that are reserved for new, uncommitted files, and the locks on
//!   the names that mutations in progress may change. Its task finds out whether proposals with an
//!   unknown outcome were applied.
//! - `leases` tracks what each client may cache, the recalls that clients have not acknowledged,
//!   the changes in progress, and the health of each client's write-behind log.
//! - `space` tracks the space and quota that sessions were promised in advance (space grants), and
//!   how much the mutations in progress may add to the usage.
//!
//! The module `chunks` has the components that place chunks and maintain their replicas:
//!
//! - `placement` chooses the nodes for new chunks, and counts the bytes that it has recently placed
//!   on each node.
//! - `replicas` reconciles chunk reports with commits, which arrive in either order. It remembers
//!   the replicas that no file references yet (orphans), those that were lost before their commit,
//!   the new chunks whose last replicas may still arrive, and the replicas to verify. Its task
//!   records replicas in the metadata, drops lost ones, and deletes orphans.
//! - `redundancy` keeps statistics of the live replicas, the candidates for repair, and what the
//!   next node failure would cost. Its task computes them by scanning the chunks that may need
//!   work.
//! - `jobs` keeps the jobs that all planners have given to storage nodes, with the limits on these
//!   jobs and the backoffs after failures.
//! - `repair` plans the re-replication of under-replicated chunks, and expires the jobs that have
//!   timed out. It remembers where its scans continue.
//! - `rebalance` plans moves of replicas between nodes, including moves between storage classes. It
//!   tracks the moves in progress, and the scan for chunks whose replicas share a failure domain
//!   (the placement audit).
//! - `trim` plans the deletion of excess replicas, and remembers where its scan continues.
//! - `compaction` remembers the recently written files, and plans the copying of fragmented ranges
//!   into new chunks.
//! - `stripes` plans the creation, repacking and removal of erasure-coded stripes. It keeps the
//!   work that its last scan of the chunk records has found.
//! - `gc` expires trash entries, and deletes the unlinked files that are neither in the trash nor
//!   open. It tracks clock skew, and the unlinked files that clients still have open.
//!
//! The remaining components are modules directly below this one:
//!
//! - `expiry` traverses the subvolumes that have an expiry policy, and moves their old files to the
//!   trash. It remembers how far each traversal has come.
//! - `subvolumes` assigns the existing inodes of a directory to its new subvolume (conversion),
//!   frees the space of deleted snapshots, and runs snapshot schedules. It remembers which
//!   conversions are blocked.
//! - `events` collects the leader's observations for the event log. Its task proposes them in
//!   batches.
//! - `security` keeps the certificate issuer, the last refresh of each credential, and the address
//!   of each session. Its task rotates the keys that sign capabilities, and prunes expired join
//!   tokens.
//! - `load` keeps the current load of clients, directories and nodes, and the recent history of the
//!   load.
//!
//! `nodes::heartbeat`, `nodes::registration`, `nodes::node_admin`, `nodes::classes`,
//! `chunks::replication` and `stats` have no state; they coordinate several components for one kind
//! of request. One `housekeeping` task does the periodic work that needs neither the disk nor a
//! proposal, such as dropping expired entries. The `handover` task gives up the leadership if most
//! storage nodes cannot reach this node.
//!
//! # Concurrency
//!
//! Every component has its own lock and holds references only to the components that are created
//! before it in `Leader::new`. A component may call those earlier components while holding its
//! lock, so the lock order is from later to earlier components. Only `tokio::sync::Mutex`es are
//! held across an `await`. They serialize whole operations, such as changes to the settings of
//! subvolumes and the passes of `expiry`. Reading the replicated state takes no lock, but may wait
//! for the disk.
//!
//! Client requests never wait for planning. The planners (`repair`, `rebalance`, `trim`,
//! `compaction`, `stripes`, `gc`) are the components that decide which background work to do. They
//! work on a snapshot of the replicated state and on copies of the node and pin tables. Mutations,
//! renewals, file locks and allocations take neither a planner's lock nor that of the job table. A
//! planner reads records inside `allow_blocking`, a bounded number per round, and keeps no snapshot
//! between rounds. The locks of the planners and of the job table are `PlannerMutex`es, so a
//! heartbeat handler that waits for such a lock delays no other task. Allocation reads a status
//! that `gc` publishes, and mutations send messages to `replicas`.
//!
//! Every background task runs independently: an error or panic in one is logged, and affects
//! neither its next round nor the other tasks.

pub(crate) mod chunks;
pub mod clients;
mod controller;
mod error;
mod events;
pub(crate) mod expiry;
mod handover;
pub(crate) mod load;
pub(crate) mod nodes;
mod pause;
pub(crate) mod scan_budget;
mod security;
pub mod settings;
pub(crate) mod stats;
pub(crate) mod subvolumes;
mod tasks;
mod term;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_proto::status::RpcError;
use dfs_types::{InodeId, SessionId, SubvolumeId};
use tokio::sync::{Notify, watch};

use self::{
    chunks::{
        compaction::Compactor,
        gc::{GarbageCollector, status::GcStatus},
        jobs::JobDispatcher,
        placement::ChunkAllocator,
        rebalance::Rebalancer,
        redundancy::RedundancyMonitor,
        repair::RepairScheduler,
        replicas::ReplicaTracker,
        stripes::StripeManager,
        trim::ReplicaTrimmer,
    },
    clients::{
        leases::LeaseManager, locks::LockManager, reservations::ReservationManager,
        sessions::SessionManager, space::SpaceManager,
    },
    events::EventRecorder,
    expiry::FileExpirer,
    load::LoadMonitor,
    nodes::{
        admission::AdmissionMonitor, chunk_reports::ChunkReportScheduler, clocks::ClockTracker,
        disk_history::DiskHistory, liveness::LivenessMonitor, volumes::VolumeMonitor,
    },
    security::SecurityManager,
    subvolumes::SubvolumeManager,
    term::LeaderTerm,
};
pub use self::{
    controller::{Controller, run},
    error::{LeaderError, ReplicaPolicySource},
    settings::{CompactionSettings, CompactionThresholds, LeaderSettings, RepairSettings},
};

/// The components of one leadership term.
pub(crate) struct Leader {
    term: Arc<LeaderTerm>,
    events: Arc<EventRecorder>,
    volumes: Arc<VolumeMonitor>,
    chunk_reports: Arc<ChunkReportScheduler>,
    liveness: Arc<LivenessMonitor>,
    locks: Arc<LockManager>,
    reservations: Arc<ReservationManager>,
    sessions: Arc<SessionManager>,
    leases: Arc<LeaseManager>,
    placement: Arc<ChunkAllocator>,
    space: SpaceManager,
    gc: GarbageCollector,
    jobs: Arc<JobDispatcher>,
    replicas: Arc<ReplicaTracker>,
    repair: Arc<RepairScheduler>,
    rebalance: Rebalancer,
    trimmer: ReplicaTrimmer,
    compactor: Compactor,
    stripes: Arc<StripeManager>,
    expiry: FileExpirer,
    redundancy: Arc<RedundancyMonitor>,
    security: SecurityManager,
    clocks: ClockTracker,
    subvolumes: SubvolumeManager,
    load: LoadMonitor,
    admission: AdmissionMonitor,
    disk_history: DiskHistory,
}

impl Leader {
    fn new(term: LeaderTerm) -> Self {
        let term = Arc::new(term);
        // Several components wake `repair`, and `placement` reads the status of `gc`. They use
        // channels, because the lock order forbids calling a component that is created later.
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
        let jobs = Arc::new(JobDispatcher::new(&term));
        let replicas = Arc::new(ReplicaTracker::new(
            &term,
            &events,
            &chunk_reports,
            &sessions,
            &jobs,
            &repair_wakeup,
        ));
        let repair = Arc::new(RepairScheduler::new(
            &term,
            &events,
            &redundancy,
            &placement,
            &jobs,
            &replicas,
            repair_wakeup,
        ));
        let stripes = Arc::new(StripeManager::new(
            &term,
            &events,
            &redundancy,
            &placement,
            &jobs,
            &replicas,
        ));
        let rebalance = Rebalancer::new(
            &term,
            &events,
            &redundancy,
            &placement,
            &repair,
            &jobs,
            &stripes,
            &volumes,
        );
        let leases = LeaseManager::new(&term);
        let trimmer = ReplicaTrimmer::new(
            &term,
            &events,
            &redundancy,
            &volumes,
            &chunk_reports,
            &placement,
            &jobs,
        );
        Self {
            compactor: Compactor::new(&term, &redundancy, &placement, &jobs, &replicas),
            expiry: FileExpirer::new(&term, &events, &reservations, &sessions, &leases),
            space: SpaceManager::new(&term, &reservations, &placement),
            admission: AdmissionMonitor::new(&term),
            disk_history: DiskHistory::default(),
            security: SecurityManager::new(&term),
            clocks: ClockTracker::new(&term),
            subvolumes: SubvolumeManager::new(&term),
            load: LoadMonitor::new(term.settings().heartbeat, Instant::now()),
            term,
            events,
            redundancy,
            volumes,
            chunk_reports,
            liveness,
            locks,
            reservations,
            sessions,
            placement,
            gc,
            jobs,
            replicas,
            repair,
            rebalance,
            trimmer,
            stripes,
            leases,
        }
    }

    /// Checks linearizably that `session` exists and that this term has not ended.
    pub(crate) async fn check_session(&self, session: SessionId) -> Result<(), RpcError> {
        self.term.check_session(session).await
    }

    /// Returns the subvolumes that may store no new data, because their unlinked but still open
    /// files exceed their limits.
    pub(crate) fn unlinked_excess(&self) -> Arc<chunks::gc::unlinked_files::UnlinkedExcess> {
        self.gc.unlinked_excess()
    }

    /// Counts the unlinked file `ino` among the unlinked files of `subvolume`, although the file is
    /// older than the subvolume and does not belong to it.
    pub(crate) fn adopt_unlinked_file(&self, ino: InodeId, subvolume: SubvolumeId) {
        self.gc.adopt(ino, subvolume);
    }

    /// Releases the quota that removed directory trees still use. `dropped` lists the trash entries
    /// that have just been dropped; only the trees among them are affected.
    pub(crate) async fn dismantle_trees(&self, dropped: Vec<InodeId>) -> Result<(), RpcError> {
        self.gc.dismantle_trees(dropped).await
    }

    #[cfg(test)]
    pub(crate) async fn measure_unlinked_files(&self) {
        self.gc
            .measure_unlinked_files(&self.leases)
            .await
            .expect("measures");
    }

    pub(crate) fn admission(&self) -> &AdmissionMonitor {
        &self.admission
    }

    pub(crate) fn events(&self) -> &EventRecorder {
        &self.events
    }

    pub(crate) fn volumes(&self) -> &VolumeMonitor {
        &self.volumes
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

    pub(crate) fn leases(&self) -> &Arc<LeaseManager> {
        &self.leases
    }

    pub(crate) fn placement(&self) -> &ChunkAllocator {
        &self.placement
    }

    pub(crate) fn space(&self) -> &SpaceManager {
        &self.space
    }

    pub(crate) fn compactor(&self) -> &Compactor {
        &self.compactor
    }

    pub(crate) fn stripes(&self) -> &StripeManager {
        &self.stripes
    }

    pub(crate) fn expiry(&self) -> &FileExpirer {
        &self.expiry
    }

    pub(crate) fn rebalance(&self) -> &Rebalancer {
        &self.rebalance
    }

    pub(crate) fn jobs(&self) -> &JobDispatcher {
        &self.jobs
    }

    pub(crate) fn replicas(&self) -> &ReplicaTracker {
        &self.replicas
    }

    pub(crate) fn repair(&self) -> &RepairScheduler {
        &self.repair
    }

    pub(crate) fn redundancy(&self) -> &RedundancyMonitor {
        &self.redundancy
    }

    pub(crate) fn security(&self) -> &SecurityManager {
        &self.security
    }

    pub(crate) fn clocks(&self) -> &ClockTracker {
        &self.clocks
    }

    pub(crate) fn now_ns(&self) -> i64 {
        self.term.now_ns()
    }

    /// Returns the Raft term in which these components were created.
    pub(crate) fn term_number(&self) -> u64 {
        self.term.number()
    }

    /// Returns an id that, unlike the Raft term, also changes when the leader restarts within its
    /// term.
    pub(crate) fn incarnation(&self) -> u64 {
        self.term.incarnation()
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
            self.compactor.stall(),
            self.stripes.stall(),
            self.repair.stall(),
            self.gc.stall(),
            self.replicas.stall(),
            self.jobs.table(),
        )
    }
}

/// Runs `scan`, which reads many records of a copy of the state, on the blocking pool.
pub(crate) async fn run_scan<R: Send + 'static>(
    scan: impl FnOnce() -> R + Send + 'static,
) -> Result<R, LeaderError> {
    let result = dfs_rpc::platform::spawn_blocking(scan).await;
    result.map_err(|source| LeaderError::ScanFailed { source })
}

/// Converts a duration to nanoseconds (the unit of the cluster's timestamps), saturating.
fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

/// Converts a timestamp in nanoseconds to seconds, saturating.
pub(crate) fn whole_seconds(ns: i64) -> u32 {
    u32::try_from(ns.max(0) / 1_000_000_000).unwrap_or(u32::MAX)
}

/// Returns the time between two searches for the files or chunks that have reached an age of
/// `after_s`: 1/24 of that age, and at most a day. The searches then read a file or chunk a bounded
/// number of times before it is due, and find it at most about 4 % late.
fn aging_interval(after_s: u32) -> Duration {
    Duration::from_secs((after_s / 24).min(24 * 3600).into())
}
