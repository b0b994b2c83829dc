//! A single run: start, chaos, recovery and evaluation.

mod gray;
mod mistake;
mod scenario;
mod tenants;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, fs,
    path::{Path, PathBuf},
    sync::{Arc, Once, atomic::Ordering},
};

use dfs_fsm::{
    ChunkRole, FileExtent, MetaState, StorageNode,
    kv::{StoreFault, catch_fault},
    test_support::{MemoryStore, check},
};
use dfs_types::{
    ChunkId, ChunkRef, InodeId, StripeId, checksum::sha256, erasure::Stripe, node::NodeState,
};
use parking_lot::Mutex;

pub use self::scenario::Scenario;
use self::{gray::GrayPlan, mistake::Mistake, tenants::TenantFaults};
use crate::{
    admin::leader_client,
    cluster::{
        ClusterFeatures, DataLifecycle, ExtraActivity, Role, SSD_NODES, SimCluster,
        has_default_elections, is_mirror_seed,
    },
    faults::{FaultInjector, FaultMix},
    hardware::StorageHardware,
    oracle::{
        claims::Reservations, lifecycle::find_misclassed_chunk, mirror::MirrorOracle,
        parity::parity_chunk,
    },
    platform::SimulatedPlatform,
    shim, workload,
    world::{MS, NodeIndex, Ns, SECOND, World},
};

/// A bug that is injected on purpose, to check that the simulation detects it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Defect {
    /// Storage nodes acknowledge chunks that are not on disk.
    ChunksNotSynced,
    /// Metadata nodes acknowledge entries and votes that are not on disk.
    LogNotSynced,
    /// Directory entries that a crashed process left unsynced are never synced by its successor.
    NamesNotSynced,
    /// The write quorum is one replica.
    QuorumOfOne,
    /// A leader's clock runs far too slowly, so it serves reads long after its lease has expired.
    SlowClock,
    /// A lost repair job is never reissued.
    JobsNotLeased,
    /// Orphan chunks are never deleted.
    OrphansKept,
    /// A mount writes back the whole file as it has read it, instead of only the changed ranges.
    WholeFileWritten,
    /// A mount appends at the size that it knows, instead of letting the leader choose the offset.
    AppendAtKnownSize,
    /// Compaction installs its copy even if the bytes were overwritten in the meantime.
    CompactionUnchecked,
    /// Metadata nodes serve follower reads long after the staleness bound has passed.
    StalenessIgnored,
    /// Storage nodes forget in a power failure how far the metadata had advanced.
    TimelineNotSaved,
    /// Orphans of unknown origin are deleted without a grace period.
    OrphansDeletedAtOnce,
    /// A storage node with empty disks replaces its predecessor without a confirmation.
    EmptyNodeAccepted,
    /// The verifier of a compaction agrees with whatever the writer has stored.
    CompactionNotVerified,
    /// The verifier of a stripe agrees with whatever parity the writer has stored.
    ParityNotVerified,
    /// A mount does not pass recalls on to its kernel.
    RecallsIgnored,
    /// A new leader does not wait for the terms that its predecessor has granted.
    NoWaitAfterFailover,
    /// A mount commits what was written under a lock that it has lost.
    LockNotFenced,
    /// The source of a mirror starts a stream from a later snapshot than the target has.
    MirrorBaseMistaken,
    /// Mounts accept writes without a grant, so only the upload or the commit finds that space has
    /// run out.
    SpaceNotGranted,
    /// Any change in a directory conflicts with the changes that another mount has logged there.
    ConflictsByDirectory,
    /// The clocks of all metadata nodes run at a quarter of the speed, so a recall lasts 16 s.
    RecallsOverdue,
    /// The credentials of a hostile tenant are not restricted, so the leader believes all it says.
    ScopeIgnored,
}

/// Settings of a run.
#[derive(Clone, Debug)]
pub struct RunSettings {
    /// The seed, which determines everything in the run.
    pub seed: u64,
    /// Whether to keep the trace as text.
    pub keep_trace: bool,
    /// Defect to inject.
    pub defect: Option<Defect>,
    /// Scripted faults that replace the random ones.
    pub scenario: Option<Scenario>,
}

/// How often a run has exercised the features of subvolumes.
#[derive(Clone, Copy, Debug, Default)]
pub struct SubvolumeCounts {
    /// Snapshots that were checked against the histories of the live files.
    pub snapshots: u64,
    /// Complete reads of these snapshots, including the first one of each.
    pub snapshot_checks: u64,
    /// Acknowledged removals of a tree.
    pub removed_trees: u64,
    /// Files that were rejected with `EDQUOT` or `ENOSPC`.
    pub quota_rejections: u64,
    /// Complete comparisons of a mirror's target with a snapshot of its source.
    pub mirror_checks: u64,
}

impl fmt::Display for SubvolumeCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} snapshots, {} snapshot checks, {} removed trees, {} quota rejections, {} mirror checks",
            self.snapshots,
            self.snapshot_checks,
            self.removed_trees,
            self.quota_rejections,
            self.mirror_checks
        )
    }
}

/// Result of a run.
#[derive(Clone, Debug)]
pub struct RunReport {
    /// The seed.
    pub seed: u64,
    /// Violated guarantees.
    pub violations: Vec<String>,
    /// Checksum of the trace.
    pub hash: u64,
    /// The trace, if requested.
    pub trace: Vec<String>,
    /// Injected faults.
    pub faults: Vec<String>,
    /// Number of client operations, and how many of them have an unknown result.
    pub operations: (usize, usize),
    /// Number of files that were read and compared.
    pub reads: u64,
    /// Number of compactions of shared files that were observed; a lower bound.
    pub compactions: u64,
    /// Number of stripes that were observed; a lower bound.
    pub stripes: usize,
    /// Number of replicas that rebalances have moved between nodes; a lower bound.
    pub moves: u64,
    /// Snapshots, tree removals, quota rejections and checks of the mirror.
    pub subvolumes: SubvolumeCounts,
    /// Virtual seconds from the last fault until the cluster had recovered, and of the whole run.
    pub seconds: (f64, f64),
    /// Number of errors that clients saw, by kind.
    pub failures: BTreeMap<String, u64>,
    /// Number of times that a runtime was scheduled.
    pub turns: u64,
}

impl fmt::Display for RunReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (operations, unknown) = self.operations;
        write!(
            f,
            "seed {}: {operations} operations ({unknown} unknown), {} reads, {} compactions, {} stripes, {} moves, {}, {} faults, healed in {:.1} s, {:.1} s in all, \
             trace {:016x}",
            self.seed,
            self.reads,
            self.compactions,
            self.stripes,
            self.moves,
            self.subvolumes,
            self.faults.len(),
            self.seconds.0,
            self.seconds.1,
            self.hash
        )?;
        for violation in &self.violations {
            write!(f, "\n  VIOLATION: {violation}")?;
        }
        Ok(())
    }
}

/// Interval between checks of the cluster's state.
const POLL_INTERVAL: Ns = 500 * MS;
/// Longest time until the cluster is up.
const STARTUP_TIMEOUT: Ns = 30 * SECOND;
/// Duration of the random faults in a run without a mistake.
const CHAOS_TIME: Ns = 15 * SECOND;
/// Longest time from the last fault until the cluster has recovered.
const RECOVERY_TIMEOUT: Ns = 150 * SECOND;
/// Longest time from the last fault until all files have expired and all chunks are on their class.
/// Moves get only a share of the streams of repair.
const LIFECYCLE_TIMEOUT: Ns = 300 * SECOND;
/// Longest duration of the final reads.
const AUDIT_TIMEOUT: Ns = 90 * SECOND;
/// Guaranteed failover time with the default Raft timeouts. Doubled for seeds that double the
/// timeouts.
const FAILOVER_TIME_MAX: Ns = 2 * SECOND;

static INSTALL: Once = Once::new();

/// Runs a seed on a new thread. To repeat exactly, a process must run only one seed, because
/// libraries keep counters per process and memory addresses influence the order of some events, see
/// [`make_repeatable`].
///
/// # Panics
/// The thread cannot be created, or the simulation itself fails.
#[must_use]
pub fn run(settings: &RunSettings) -> RunReport {
    INSTALL.call_once(|| {
        assert!(shim::installed() > 0);
        dfs_rpc::platform::install(&SimulatedPlatform);
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            // A process that is dead in the simulation may still execute some code. Panics in that
            // code do not count.
            if World::with(World::is_dying) != Some(true) {
                World::with(|world| world.panics.borrow_mut().push(panic.to_string()));
                print(panic);
            }
        }));
    });
    let settings = settings.clone();
    let thread = std::thread::Builder::new()
        .name(format!("seed-{}", settings.seed))
        .stack_size(16 << 20);
    let seed = settings.seed;
    let running = thread
        .spawn(move || run_on_this_thread(&settings))
        .expect("the simulation thread starts");
    match running.join() {
        Ok(report) => report,
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            panic!("seed {seed}: {}", text.unwrap_or_default())
        }
    }
}

/// Ensures that runs of this process are repeatable. Restarts the program with memory at fixed
/// addresses, unless this has already happened.
///
/// # Errors
/// The program cannot be restarted.
pub fn make_repeatable() -> std::io::Result<()> {
    use std::os::unix::process::CommandExt as _;
    if shim::fix_addresses() {
        return Ok(());
    }
    Err(std::process::Command::new(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .exec())
}

/// Directory for the disks of the run in process `process`. All these paths have the same length,
/// because they are part of messages. They have no common parent, which would belong to one user.
#[must_use]
pub fn directory(process: u32) -> PathBuf {
    PathBuf::from(format!("/dev/shm/dfs-sim-{process:07}"))
}

/// All nodes except those whose disk was replaced. A node with a new disk is registered as a new
/// node with the same name.
fn current_nodes(state: &MetaState) -> impl Iterator<Item = &StorageNode> {
    state.cluster().nodes().iter().filter(|node| {
        !state
            .cluster()
            .nodes()
            .iter()
            .any(|other| other.name == node.name && other.id > node.id)
    })
}

struct Run {
    cluster: SimCluster,
    faults: FaultInjector,
    settings: RunSettings,
    mistake: Option<Mistake>,
    gray_plan: Option<GrayPlan>,
    /// Whether an honest and a hostile tenant take the place of the usual workload.
    has_tenants: bool,
    /// Whether a majority of the metadata nodes runs from wrong disks. Nothing else may cause safe
    /// mode.
    may_enter_safe_mode: bool,
    /// Names of the servers in whose place an image or a duplicate has run.
    replaced_nodes: Vec<String>,
    violations: Vec<String>,
    recovery_ns: Ns,
    /// The data version and extents of each shared file when it was last examined.
    layouts: BTreeMap<InodeId, (u64, Vec<FileExtent>)>,
    compactions: u64,
    stripes: BTreeSet<StripeId>,
    /// The number of replicas that each rebalance has moved, by its start time.
    moves: BTreeMap<i64, u64>,
    mirror: MirrorOracle,
}

fn run_on_this_thread(settings: &RunSettings) -> RunReport {
    let seed = settings.seed;
    let process = std::process::id();
    let root = directory(process);
    let _ = fs::remove_dir_all(&root);
    fs::create_dir_all(root.join(".removed")).expect("the disk directory is created on tmpfs");
    let world = World::new(seed, &root, settings.keep_trace);
    // Everything that uses random numbers, including every hash map, must be created while the
    // world controls this thread.
    let run = world.enter(|world| {
        let mut run = Run::new(world, settings, &root);
        run.execute(world);
        run.check_histories(world);
        run
    });
    let _ = fs::remove_dir_all(&root);
    run.report(world)
}

impl Run {
    fn new(world: &World, settings: &RunSettings, root: &Path) -> Self {
        let (settings, seed) = (settings.clone(), settings.seed);
        let is_random = settings.scenario.is_none() && settings.defect.is_none();
        let mistake = Mistake::of_seed(seed).filter(|_| is_random);
        let gray_plan = GrayPlan::of_seed(seed).filter(|_| is_random && mistake.is_none());
        let has_no_plan = is_random && mistake.is_none() && gray_plan.is_none();
        let has_tenants = has_no_plan && tenants::is_tenant_seed(seed);
        // The mistakes and the gray faults are planned for four storage nodes.
        let has_only_random_faults = has_no_plan && !has_tenants;
        let (lifecycle, storages) = if has_only_random_faults && (11..24).contains(&(seed % 37)) {
            (DataLifecycle::Managed, SSD_NODES + 4)
        } else {
            (DataLifecycle::Unused, 4)
        };
        let counts = settings
            .scenario
            .map_or([3, storages, 3], Scenario::process_counts);
        // A defect must be detected by the workload, and a rotation would lock out the operator.
        let may_rotate = is_random && mistake.is_none();
        let extra = if may_rotate && seed % 13 < 4 {
            Some(ExtraActivity::Rotation)
        } else if is_random && is_mirror_seed(seed)
            || settings.defect == Some(Defect::MirrorBaseMistaken)
        {
            Some(ExtraActivity::Mirror)
        } else {
            None
        };
        // The other runs depend on where replicas are, or on exact amounts of space and time.
        let hardware = if has_only_random_faults {
            StorageHardware::BeforeGrowth
        } else {
            StorageHardware::Equal("64M")
        };
        let features = ClusterFeatures {
            extra,
            lifecycle,
            hardware,
        };
        let cluster = SimCluster::new(world, seed, root, counts, settings.defect, features);
        let erasure = match settings.scenario {
            Some(Scenario::WrongParity) => Some("2+2"),
            _ if !is_random || seed % 23 >= 15 => None,
            // A mistake may cost two disks, which three replicas survive too.
            _ if mistake.is_some() => Some("2+2"),
            _ => Some(["2+1", "2+2", "3+1"][(seed % 23 % 3) as usize]),
        };
        if let Some(mode) = erasure {
            cluster.shared.erasure.get_or_init(|| mode);
        }
        let mut faults = FaultInjector::new(seed, &cluster);
        // These defects show only after specific faults, which would be rare among all the others.
        faults.mix = match settings.defect {
            Some(Defect::NamesNotSynced) => FaultMix::LostDirEntries,
            Some(Defect::JobsNotLeased) => FaultMix::LostResponses,
            Some(Defect::StalenessIgnored) => FaultMix::IsolatedMetaNodes,
            Some(Defect::LockNotFenced) => FaultMix::AbsentLockHolder,
            _ if mistake.is_some() => FaultMix::All,
            None if seed % 11 == 2 => FaultMix::AbsentLockHolder,
            None if seed % 11 == 8 => FaultMix::IsolatedMetaNodes,
            None if seed % 11 == 5 => FaultMix::LeaderCrashes,
            _ => FaultMix::All,
        };
        let run = Self {
            cluster,
            faults,
            settings,
            mistake,
            gray_plan,
            has_tenants,
            may_enter_safe_mode: false,
            replaced_nodes: Vec::new(),
            violations: Vec::new(),
            recovery_ns: 0,
            layouts: BTreeMap::new(),
            compactions: 0,
            stripes: BTreeSet::new(),
            moves: BTreeMap::new(),
            mirror: MirrorOracle::default(),
        };
        run.inject_defect(world);
        run
    }

    fn inject_defect(&self, world: &World) {
        world.disks().forgets_inherited = self.settings.defect == Some(Defect::NamesNotSynced);
        for (at, process) in self.cluster.processes.iter().enumerate() {
            let mut machine = world.machine(process.node);
            match (self.settings.defect, process.role) {
                (Some(Defect::ChunksNotSynced), Role::Storage)
                | (Some(Defect::LogNotSynced), Role::Meta) => {
                    machine.drops_syncs = true;
                }
                (Some(Defect::SlowClock), Role::Meta) if at % 2 == 0 => {
                    machine.drift_ppm = -900_000
                }
                (Some(Defect::RecallsOverdue), Role::Meta) => machine.drift_ppm = -750_000,
                _ => {}
            }
        }
    }

    fn execute(&mut self, world: &World) {
        let outcome = match (self.settings.scenario, self.mistake, self.gray_plan) {
            (Some(scenario), ..) => scenario.play(self, world),
            (None, Some(mistake), _) => mistake.play(self, world),
            (None, None, Some(plan)) => plan.play(self, world),
            (None, None, None) if self.has_tenants => {
                tenants::play(self, world, TenantFaults::LeaderChanges)
            }
            (None, None, None) => self.start(world).map(|()| {
                self.chaos(world, CHAOS_TIME);
                self.recover_and_audit(world);
            }),
        };
        self.violations.extend(outcome.err());
        for process in &self.cluster.processes {
            *process.probe() = crate::cluster::ProcessProbe::default();
            world.kill(process.node, true);
        }
    }

    /// Lets virtual time pass.
    fn wait(&mut self, world: &World, time: Ns) {
        let end = world.now() + time;
        while world.now() < end {
            world.script_at(end.min(world.now() + 100 * MS));
            world.run();
            let observed = catch_fault(|| {
                self.count_compactions();
                self.count_moves();
                self.check_stripes();
                self.check_quotas();
                self.check_mirror();
                self.check_expiry();
                self.check_safe_mode();
            });
            match observed {
                // After an injected disk error, the store of a leader is unreadable until the node
                // has stopped.
                Ok(()) | Err(StoreFault::Unavailable(_)) => {}
                Err(fault @ StoreFault::Corrupt(_)) => self.violations.push(fault.to_string()),
            }
        }
    }

    /// Checks that no subvolume exceeds its quota in the leader's state.
    fn check_quotas(&mut self) {
        let Some(leader) = self.cluster.leader() else {
            return;
        };
        let exceeded = leader.read_local(|state| {
            let subvolume = state.namespace().subvolumes().iter().find(|subvolume| {
                subvolume.usage.bytes > subvolume.quota.bytes.unwrap_or(u64::MAX)
                    || subvolume.usage.inodes > subvolume.quota.inodes.unwrap_or(u64::MAX)
            })?;
            Some(format!(
                "{:?} exceeds {:?}",
                subvolume.usage, subvolume.quota
            ))
        });
        self.record_once(exceeded);
    }

    /// Checks what the target of the mirror shows in the leader's state.
    fn check_mirror(&mut self) {
        let Some(leader) = self.cluster.leader() else {
            return;
        };
        let read_chunks = |chunks: &[ChunkRef]| self.cluster.read_chunks(chunks);
        let checked = leader.read_local(|state| self.mirror.check(state, read_chunks));
        self.record_once(checked.err());
    }

    /// Checks the files that have expired in the leader's state.
    fn check_expiry(&mut self) {
        let Some(leader) = self.cluster.leader() else {
            return;
        };
        let checked = leader.read_local(|state| self.cluster.shared.lock().expiry.check(state));
        self.record_once(checked.err());
    }

    /// Checks that the leader is not in safe mode without cause.
    fn check_safe_mode(&mut self) {
        if !self.may_enter_safe_mode {
            let reason = self.safe_mode_reason();
            self.record_once(reason.map(|reason| format!("safe mode without cause: {reason}")));
        }
    }

    fn safe_mode_reason(&self) -> Option<String> {
        let leader = self.cluster.leader()?;
        leader.read_local(|state| Some(state.cluster().header().safe_mode.as_ref()?.reason.clone()))
    }

    fn record_once(&mut self, violation: Option<String>) {
        if let Some(violation) = violation
            && !self.violations.contains(&violation)
        {
            self.violations.push(violation);
        }
    }

    /// Counts the shared files whose extents have changed without a commit.
    fn count_compactions(&mut self) {
        let Some(leader) = self.cluster.leader() else {
            return;
        };
        let files = self.cluster.shared.lock().shared_files();
        leader.read_local(|state| {
            for ino in files {
                let version = state
                    .namespace()
                    .getattr(ino)
                    .map_or(0, |attr| attr.data_version);
                let extents: Vec<FileExtent> = state.namespace().extents(ino, 0).collect();
                let known = self.layouts.entry(ino).or_default();
                // A deposed leader may be behind.
                if version >= known.0 {
                    self.compactions += u64::from(version == known.0 && extents != known.1);
                    *known = (version, extents);
                }
            }
        });
    }

    /// Records the progress of the current rebalance.
    fn count_moves(&mut self) {
        let Some(leader) = self.cluster.leader() else {
            return;
        };
        let rebalance = leader.read_local(|state| state.cluster().header().rebalance);
        let moves = self.moves.entry(rebalance.started_ns).or_default();
        // A deposed leader may be behind.
        *moves = rebalance.chunks.max(*moves);
    }

    /// Checks the parity of each new stripe, unless a fault has already destroyed some of its data.
    fn check_stripes(&mut self) {
        let Some(leader) = self.cluster.leader() else {
            return;
        };
        let new_stripes: Vec<Stripe> = leader.read_local(|state| {
            let groups = state.chunks().summary().groups().map(|(group, ..)| group);
            groups
                .filter(|group| {
                    matches!(group.role, ChunkRole::Parity(_) | ChunkRole::ShortParity(_))
                })
                .flat_map(|group| state.chunks().records_in(group, None))
                .filter_map(|(_, chunk)| chunk.stripe)
                .filter(|membership| self.stripes.insert(membership.id))
                .filter_map(|membership| state.chunks().stripe(membership.id))
                .collect()
        });
        for stripe in new_stripes {
            let data = self.cluster.read_chunks(stripe.data()).into_iter();
            let Some(data) = data.collect::<Option<Vec<_>>>() else {
                continue;
            };
            for (index, chunk) in stripe.parity().iter().enumerate() {
                if sha256(&parity_chunk(&data, index)) != chunk.sha256 {
                    let violation = format!("stripe {} has wrong parity", stripe.id);
                    self.record_once(Some(violation));
                }
            }
        }
    }

    /// Waits until `done` returns true, checking regularly. Returns `false` after `max`.
    fn wait_for(
        &mut self,
        world: &World,
        max: Ns,
        mut done: impl FnMut(&mut Self) -> bool,
    ) -> bool {
        let end = world.now() + max;
        while world.now() < end {
            if done(self) {
                return true;
            }
            self.wait(world, POLL_INTERVAL);
            self.faults.recover(world, &mut self.cluster, false);
        }
        done(self)
    }

    /// Starts the metadata and storage nodes. The error describes a violation.
    fn start_servers(&mut self, world: &World) -> Result<(), String> {
        for at in self.cluster.with_role(Role::Meta) {
            self.cluster.start(world, at);
        }
        let storages = self.cluster.with_role(Role::Storage);
        if self.cluster.hardware == StorageHardware::BeforeGrowth {
            // The last node and all disks but the first of each node are added to a cluster with
            // data.
            let old_nodes = &storages[..storages.len() - 1];
            self.start_storage_nodes(world, old_nodes)?;
            let credentials = self.cluster.first_client_credentials();
            let write = workload::growth::write_old_files(credentials);
            self.on_client(world, STARTUP_TIMEOUT, write)
                .map_err(|error| format!("cannot write the old files: {error}"))?;
            for &at in old_nodes {
                world.kill(self.cluster.processes[at].node, false);
            }
            // A stripe of four members or a storage class may need every node, so repair could not
            // finish while one is full. The subvolume administrator may choose such stripes too.
            let has_wide_stripes = self
                .cluster
                .shared
                .erasure
                .get()
                .is_some_and(|mode| *mode != "2+1" || self.cluster.subvolume_admin.is_some());
            let can_spare_node =
                self.cluster.lifecycle == DataLifecycle::Unused && !has_wide_stripes;
            self.cluster.hardware = if can_spare_node {
                StorageHardware::WithSmallNode
            } else {
                StorageHardware::Uneven
            };
        }
        self.start_storage_nodes(world, &storages)
    }

    /// Starts storage nodes, and waits until the leader knows as many. The error describes a
    /// violation.
    fn start_storage_nodes(&mut self, world: &World, storages: &[usize]) -> Result<(), String> {
        for &at in storages {
            self.cluster.start(world, at);
        }
        let up = self.wait_for(world, STARTUP_TIMEOUT, |run| {
            run.cluster.leader().is_some_and(|leader| {
                leader.read_local(|state| state.cluster().nodes().iter().count()) == storages.len()
            })
        });
        if !up {
            return Err("the cluster did not come up".into());
        }
        Ok(())
    }

    /// Starts all processes. The error describes a violation.
    fn start(&mut self, world: &World) -> Result<(), String> {
        self.start_servers(world)?;
        if let Some(&mode) = self.cluster.shared.erasure.get() {
            let credentials = self.cluster.issue_admin_credentials("erasure");
            let metas = credentials.meta_addresses();
            let node = self.cluster.processes[self.cluster.with_role(Role::Client)[0]].node;
            self.on_machine(world, node, STARTUP_TIMEOUT, async move {
                let leader = leader_client(&metas, &credentials);
                workload::subvolume_admin::set_erasure(&leader, 0, mode).await
            })
            .map_err(|error| format!("cannot enable erasure coding: {error}"))?;
        }
        if let Some(&admin) = self.cluster.with_role(Role::LifecycleAdmin).first() {
            let node = self.cluster.processes[admin].node;
            let credentials = self.cluster.processes[admin].credentials.clone();
            let shared = self.cluster.shared.clone();
            self.on_machine(world, node, STARTUP_TIMEOUT, async move {
                workload::lifecycle::prepare(&credentials, &shared).await
            })
            .map_err(|error| format!("cannot set the classes and the expiry: {error}"))?;
        }
        let clients: Vec<_> = self.cluster.with_role(Role::Client);
        let names: Vec<_> = clients
            .iter()
            .map(|at| self.cluster.processes[*at].name.clone())
            .collect();
        let credentials = self.cluster.first_client_credentials();
        let shared = self.cluster.shared.clone();
        let prepared = self.on_client(world, STARTUP_TIMEOUT, async move {
            workload::prepare(&credentials, &shared, &names).await
        });
        prepared.map_err(|error| format!("cannot create the initial files: {error}"))?;
        let admins = [
            Role::Admin,
            Role::SubvolumeAdmin,
            Role::MirrorAdmin,
            Role::Worker,
            Role::LifecycleAdmin,
            Role::RebalanceAdmin,
        ]
        .map(|role| self.cluster.with_role(role));
        for at in [clients, admins.concat()].concat() {
            self.cluster.start(world, at);
        }
        Ok(())
    }

    /// Kills a client and runs a task on its machine.
    fn on_client<E: ToString>(
        &mut self,
        world: &World,
        max: Ns,
        task: impl Future<Output = Result<(), E>> + Send + 'static,
    ) -> Result<(), String> {
        let node = self.cluster.processes[self.cluster.with_role(Role::Client)[0]].node;
        self.on_machine(world, node, max, task)
    }

    /// Replaces the process of a machine by a task, and waits for its result.
    fn on_machine<E: ToString>(
        &mut self,
        world: &World,
        node: NodeIndex,
        max: Ns,
        task: impl Future<Output = Result<(), E>> + Send + 'static,
    ) -> Result<(), String> {
        world.kill(node, false);
        let outcome = Arc::new(Mutex::new(None));
        let set = outcome.clone();
        world.boot(node, async move {
            let done = task.await.map_err(|error| error.to_string());
            *set.lock() = Some(done);
        });
        let get = || outcome.lock().clone();
        self.wait_for(world, max, |_| get().is_some());
        world.kill(node, false);
        get().unwrap_or_else(|| Err("timed out".into()))
    }

    fn chaos(&mut self, world: &World, duration: Ns) {
        self.wait(world, SECOND);
        let end = world.now() + duration;
        while world.now() < end {
            self.faults.inject(world, &mut self.cluster);
            let pause = self.faults.next_delay();
            self.wait(world, pause);
            self.faults.recover(world, &mut self.cluster, false);
        }
    }

    fn recover_and_audit(&mut self, world: &World) {
        world.trace_line("peace");
        self.faults.recover(world, &mut self.cluster, true);
        self.cluster.shared.stop.store(true, Ordering::Relaxed);
        let since = world.now();
        if self.cluster.lifecycle == DataLifecycle::Managed {
            self.await_lifecycle(world);
        }
        let mut missing = String::new();
        let recovered = self.wait_for(world, RECOVERY_TIMEOUT, |run| {
            match run.unrecovered_reason() {
                None => true,
                Some(reason) => {
                    missing = reason;
                    false
                }
            }
        });
        self.recovery_ns = world.now() - since;
        if !recovered {
            self.violations.push(format!(
                "not recovered {} s after the last fault: {missing}",
                RECOVERY_TIMEOUT / SECOND
            ));
        }
        self.audit(world);
        let agree = self.wait_for(world, 10 * SECOND, |run| {
            run.find_state_divergence().is_none()
        });
        if !agree {
            let description = self.find_state_divergence().unwrap_or_default();
            self.violations
                .push(format!("the metadata nodes do not agree: {description}"));
        }
        self.check_state();
        // The slow-clock defect must be detected by its effects on clients, not by a late election.
        if self.settings.defect.is_none() {
            self.check_election(world);
        }
    }

    /// Checks that all files expire, and that the chunks reach their storage classes.
    fn await_lifecycle(&mut self, world: &World) {
        let unfinished_reason = |run: &Self| {
            let Some(leader) = run.cluster.leader() else {
                return Some("no leader".to_owned());
            };
            let unexpired = run.cluster.shared.lock().expiry.find_unexpired();
            unexpired.or_else(|| leader.read_local(find_misclassed_chunk))
        };
        let is_finished = |run: &mut Self| unfinished_reason(run).is_none();
        if !self.wait_for(world, LIFECYCLE_TIMEOUT, is_finished) {
            self.violations.push(format!(
                "{} s after the last fault, {}",
                LIFECYCLE_TIMEOUT / SECOND,
                unfinished_reason(self).unwrap_or_default()
            ));
        }
    }

    /// Kills the clients, so that no unrecorded change can interfere, and reads everything.
    fn audit(&mut self, world: &World) {
        for at in self.cluster.with_role(Role::Client) {
            world.kill(self.cluster.processes[at].node, false);
        }
        // Nothing else reads the old files, so they may still have corrupt members. Such a stripe
        // does not tolerate the absence of a further node.
        if self.cluster.hardware.has_grown() {
            let read = workload::growth::read_old_files(self.cluster.first_client_credentials());
            if let Err(error) = self.on_client(world, AUDIT_TIMEOUT, read) {
                self.violations
                    .push(format!("an old file is lost: {error}"));
            }
        }
        // The same holds for the clones across policies.
        if self.cluster.lifecycle == DataLifecycle::Managed {
            let credentials = self.cluster.first_client_credentials();
            let shared = self.cluster.shared.clone();
            let read = async move { workload::clones::audit(&credentials, &shared).await };
            if let Err(error) = self.on_client(world, AUDIT_TIMEOUT, read) {
                self.violations
                    .push(format!("a clone across policies is lost: {error}"));
            }
        }
        // Parity is only read while a member is unavailable.
        let storages = self.cluster.with_role(Role::Storage);
        let absent = self
            .cluster
            .shared
            .erasure
            .get()
            .map(|_| storages[self.settings.seed as usize / 23 % storages.len()]);
        if let Some(index) = absent {
            self.cluster.power_off(world, index);
        }
        let credentials = self.cluster.first_client_credentials();
        let shared = self.cluster.shared.clone();
        let seed = self.settings.seed;
        let audited = self.on_client(world, AUDIT_TIMEOUT, async move {
            workload::audit(&credentials, seed, &shared).await
        });
        if let Err(error) = audited {
            self.violations
                .push(format!("the final read failed: {error}"));
        }
        if let Some(index) = absent {
            self.cluster.start(world, index);
        }
    }

    /// Checks that another leader is elected soon after the leader loses power or is paused for ten
    /// seconds.
    fn check_election(&mut self, world: &World) {
        let Some(at) = self.cluster.leader_index() else {
            return;
        };
        if self.settings.seed % 4 < 2 {
            world.kill(self.cluster.processes[at].node, true);
        } else {
            world.pause(self.cluster.processes[at].node, 10 * SECOND);
        }
        // A paused leader does not know that it was replaced.
        *self.cluster.processes[at].probe() = crate::cluster::ProcessProbe::default();
        let max = if has_default_elections(self.settings.seed) {
            FAILOVER_TIME_MAX
        } else {
            2 * FAILOVER_TIME_MAX
        };
        if !self.wait_for(world, max, |run| run.cluster.leader_index().is_some()) {
            self.violations
                .push(format!("no other leader within {} s", max / SECOND));
        }
    }

    /// Describes what is still wrong; `None` if the cluster has recovered.
    fn unrecovered_reason(&self) -> Option<String> {
        let Some(leader) = self.cluster.leader() else {
            return Some("no leader".into());
        };
        if let Some(client) = self.cluster.shared.lock().mounted_clients.first() {
            return Some(format!("{client} has not committed its data and unmounted"));
        }
        let reason = leader.read_local(|state| {
            if let Some(node) = current_nodes(state).find(|node| node.state() != NodeState::Alive) {
                return Some(format!("node {} is {}", node.name, node.state()));
            }
            let under_replicated = state.chunks().records_after(None).find(|(_, record)| {
                record.is_long_lived() && state.chunks().redundancy_of(record).is_under_replicated()
            });
            if let Some((chunk, record)) = under_replicated {
                return Some(format!("chunk {chunk} is under-replicated: {record:?}"));
            }
            if state.cluster().header().rebalance.running {
                return Some("the rebalance has not ended".into());
            }
            if let Some((_, ino)) = state.namespace().garbage().next() {
                return Some(format!("inode {ino} is not released"));
            }
            let pending_delete = current_nodes(state).find_map(|node| {
                state
                    .chunks()
                    .pending_deletes(node.id)
                    .next()
                    .map(|(chunk, _)| (node.id, chunk))
            });
            pending_delete
                .map(|(node, chunk)| format!("chunk {chunk} is to be deleted on node {node}"))
        });
        reason
            .or_else(|| self.find_unfinished_administration())
            .or_else(|| leader.read_local(|state| self.find_unfinished_mirror(state)))
            .or_else(|| leader.read_local(|state| self.find_snapshot_remnant(state)))
            .or_else(|| leader.read_local(|state| self.find_disk_mismatch(state)))
    }

    /// Checks that the administrator has finished, and that every process has the new authority.
    fn find_unfinished_administration(&self) -> Option<String> {
        let admin = self.cluster.admin.as_ref()?;
        admin.unfinished_reason().or_else(|| {
            let mut processes = self.cluster.processes.iter();
            processes
                .find(|process| !admin.has_completed_rotation(&process.credentials))
                .map(|process| format!("{} still trusts the old authority", process.name))
        })
    }

    /// Checks that the mirror has converged, and has then ended.
    fn find_unfinished_mirror(&self, state: &MetaState) -> Option<String> {
        let admin = self.cluster.mirror_admin.as_ref()?;
        admin.unfinished_reason().or_else(|| {
            let status = state
                .namespace()
                .mirror_status(state.namespace().mirrored_subvolumes().next()?, 0)?;
            Some(format!("the mirror has not ended: {status:?}"))
        })
    }

    /// Checks that all snapshots have been read and deleted, and that their space is freed.
    fn find_snapshot_remnant(&self, state: &MetaState) -> Option<String> {
        let admin = self.cluster.subvolume_admin.as_ref()?;
        if let Some(reason) = admin.unfinished_reason() {
            return Some(reason);
        }
        for subvolume in state.namespace().subvolumes().iter() {
            if let Some(snapshot) = state.namespace().snapshots(subvolume.id).next() {
                let error = admin.last_error();
                return Some(format!("{} is not deleted: {error}", snapshot.name));
            }
        }
        if state.namespace().subvolumes().is_reclaiming() {
            return Some("the space of deleted snapshots is not reclaimed".into());
        }
        let chunks = state.counters().snapshot_chunks;
        (chunks > 0).then(|| format!("deleted snapshots still reference {chunks} chunks"))
    }

    /// Compares the chunks on the disks with those recorded in the metadata.
    fn find_disk_mismatch(&self, state: &MetaState) -> Option<String> {
        for at in self.cluster.with_role(Role::Storage) {
            let name = &self.cluster.processes[at].name;
            let Some(node) = current_nodes(state).find(|node| node.name == *name) else {
                continue;
            };
            let recorded: BTreeSet<ChunkId> = state.chunks().ids_on(node.id, None).collect();
            let mut replicas = self.cluster.replicas(at);
            replicas.retain(|replica| !self.cluster.is_deleted_record(at, replica));
            let on_disk: BTreeSet<ChunkId> = replicas.iter().map(|replica| replica.id).collect();
            // Until a scrub or a read finds it, a corrupt replica stays recorded. In the last batch
            // of a segment it looks like a torn write, so only the node's index lists it.
            let is_hidden = |chunk: ChunkId| {
                self.faults.has_corrupted(at, chunk) && self.cluster.is_indexed(at, chunk)
            };
            let mut missing = recorded.difference(&on_disk);
            if let Some(chunk) = missing.find(|chunk| !is_hidden(**chunk)) {
                return Some(format!(
                    "{name} does not hold chunk {chunk}, which is recorded"
                ));
            }
            if let Some(chunk) = on_disk.difference(&recorded).next() {
                return Some(format!("{name} holds chunk {chunk}, which is not recorded"));
            }
        }
        None
    }

    fn find_state_divergence(&self) -> Option<String> {
        let mut first: Option<(String, u64, MetaState)> = None;
        for at in self.cluster.with_role(Role::Meta) {
            let process = &self.cluster.processes[at];
            let Some(raft) = process.probe().raft.clone() else {
                return Some(format!("{} is down", process.name));
            };
            let index = raft.status().applied_index;
            let state = raft.read_local(MetaState::clone);
            match &first {
                None => first = Some((process.name.clone(), index, state)),
                Some((name, known, expected)) => {
                    if *known != index {
                        return Some(format!(
                            "{name} has applied {known}, {} {index}",
                            process.name
                        ));
                    }
                    if *expected != state {
                        return Some(format!(
                            "{name} and {} hold different states at {index}",
                            process.name
                        ));
                    }
                }
            }
        }
        None
    }

    /// Checks the invariants of the state on every metadata node, and that its records restore it.
    fn check_state(&mut self) {
        for at in self.cluster.with_role(Role::Meta) {
            let name = self.cluster.processes[at].name.clone();
            let Some(raft) = self.cluster.processes[at].probe().raft.clone() else {
                continue;
            };
            let state = raft.read_local(MetaState::clone);
            if let Err(faults) = check(&state) {
                self.violations.push(format!(
                    "the state of {name} violates an invariant: {}",
                    faults.join("; ")
                ));
            }
            let mut store = MemoryStore::default();
            for (table, key, value) in state.records() {
                store.insert(table, &key, &value);
            }
            let restored = MetaState::open(Arc::new(store));
            if !matches!(&restored, Ok(restored) if *restored == state) {
                let fault = restored.err();
                self.violations.push(format!(
                    "the records of the state of {name} do not restore it: {fault:?}"
                ));
            }
        }
    }

    fn check_histories(&mut self, world: &World) {
        self.violations.extend(
            world
                .panics
                .borrow_mut()
                .drain(..)
                .map(|text| format!("panic: {text}")),
        );
        let reservations = if self.faults.mix == FaultMix::LeaderCrashes {
            Reservations::AreKept
        } else {
            Reservations::MayBeLost
        };
        self.violations
            .extend(self.cluster.shared.lock().violations(reservations));
    }

    fn report(self, world: World) -> RunReport {
        let seconds = |ns: Ns| ns as f64 / SECOND as f64;
        let shared = self.cluster.shared.lock();
        let operations = shared.operation_counts();
        let reads = shared.reads;
        let subvolumes = shared.subvolume_counts(self.mirror.comparisons());
        let failures = shared.failures.clone();
        drop(shared);
        let total = seconds(world.now());
        let turns = world.turns.get();
        let (hash, trace) = world.into_trace();
        RunReport {
            seed: self.settings.seed,
            violations: self.violations,
            hash,
            trace,
            faults: self.faults.log,
            operations,
            reads,
            compactions: self.compactions,
            stripes: self.stripes.len(),
            moves: self.moves.values().sum(),
            subvolumes,
            seconds: (seconds(self.recovery_ns), total),
            failures,
            turns,
        }
    }
}
