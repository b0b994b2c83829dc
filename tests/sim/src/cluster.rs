//! The simulated processes: how each is started, and why it exited.

use std::{
    ffi::OsString,
    net::SocketAddr,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::Duration,
};

use dfs_fsm::{Command, FileExtent, MetaState};
use dfs_meta::leader;
use dfs_proto::v1::{self, log_administer::Action};
use dfs_raft::RaftHandle;
use dfs_rpc::security::{CERTIFICATE_LIFETIME_DEFAULT, CertificateIssuer, Credentials};
use dfs_storage::{
    engine::inspect::{self, ReplicaKind, ReplicaLocation},
    report::heartbeat::HeartbeatInterceptor,
    volume::set::VolumeSet,
};
use dfs_test_model::rng::Rng;
use dfs_types::{
    ChunkId, ChunkRef,
    credential::{self, AccessScope, Capability},
    units::ByteSize,
};
use parking_lot::{Mutex, MutexGuard};

use crate::{
    admin::{self, Administrator, ClusterLayout},
    false_reports::FalseReports,
    hardware::StorageHardware,
    oracle::ranges::CELL_BYTES,
    run::Defect,
    workload::{
        self, CellCopy, WorkloadState,
        mirror_admin::{self, MirrorAdministrator},
        subvolume_admin::{MarkingTime, SubvolumeAdministrator},
    },
    world::{NodeIndex, RealIoGuard, World},
};

/// WAL segment size of metadata nodes. Below the configurable minimum, so that even a short run
/// creates and deletes several segments.
const LOG_FILE_SIZE: ByteSize = ByteSize(8 << 10);

/// The certificate lifetime of seeds with [`has_short_certificates`]. A certificate is renewed
/// while two thirds of it remain, which must exceed the longest outage plus 480 s: the issuer's
/// clock may be 120 s behind, and a verifier's estimate of the leader's clock 360 s ahead after a
/// jump.
const SHORT_LIFETIME: Duration = Duration::from_secs(900);

/// Time without a renewal after which a session expires.
pub(crate) const SESSION_LEASE: Duration = Duration::from_secs(12);

/// With [`DataLifecycle::Managed`], this many storage nodes have the class `ssd`: enough for three
/// replicas, but not for every stripe. The others have `hdd`.
pub(crate) const SSD_NODES: u32 = 3;

/// Added to the last byte of a node's address to get that of its duplicate.
const DUPLICATE_HOST_OFFSET: u32 = 100;

/// Kind of a process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Role {
    Meta,
    Storage,
    Client,
    Admin,
    SubvolumeAdmin,
    MirrorAdmin,
    Worker,
    LifecycleAdmin,
    RebalanceAdmin,
}

/// What some runs do besides the workload. No run does both, because a rotation would wait for the
/// credential of a mirror that has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ExtraActivity {
    /// An [`Administrator`] rotates the certificate authority.
    Rotation,
    /// A [`MirrorAdministrator`] and a worker mirror the workload's directory.
    Mirror,
}

/// Whether a run uses storage classes and expiry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DataLifecycle {
    Unused,
    /// The storage nodes have two classes, and an administrator changes the policies.
    Managed,
}

/// What a cluster has besides its servers and clients.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterFeatures {
    pub(crate) extra: Option<ExtraActivity>,
    pub(crate) lifecycle: DataLifecycle,
    /// A cluster that is going to grow also has an administrator who rebalances it.
    pub(crate) hardware: StorageHardware,
}

/// State of a process that the run can inspect.
#[derive(Default)]
pub(crate) struct ProcessProbe {
    pub(crate) raft: Option<RaftHandle>,
    volumes: Weak<VolumeSet>,
    /// Why the process exited on its own.
    pub(crate) exit_reason: Option<String>,
}

/// A process and its machine.
pub(crate) struct Process {
    pub(crate) node: NodeIndex,
    pub(crate) role: Role,
    /// Name of the machine and its disk. A duplicate's differs from the name of its node.
    pub(crate) name: String,
    number: u32,
    address: SocketAddr,
    pub(crate) starts: u64,
    /// They outlive the process and its disk, like a file on the machine's system disk.
    pub(crate) credentials: Credentials,
    probe: Arc<Mutex<ProcessProbe>>,
}

impl Process {
    pub(crate) fn probe(&self) -> MutexGuard<'_, ProcessProbe> {
        self.probe.lock()
    }
}

/// All processes of a run.
pub(crate) struct SimCluster {
    pub(crate) processes: Vec<Process>,
    issuer: CertificateIssuer,
    root: PathBuf,
    pub(crate) shared: Arc<WorkloadState>,
    seed: u64,
    defect: Option<Defect>,
    metas: u32,
    pub(crate) lifecycle: DataLifecycle,
    pub(crate) hardware: StorageHardware,
    pub(crate) false_reports: FalseReports,
    pub(crate) admin: Option<Arc<Administrator>>,
    pub(crate) subvolume_admin: Option<Arc<SubvolumeAdministrator>>,
    pub(crate) mirror_admin: Option<Arc<MirrorAdministrator>>,
}

fn addresses(role: Role, count: u32) -> Vec<String> {
    (1..=count)
        .map(|number| address(role, number).to_string())
        .collect()
}

fn address(role: Role, number: u32) -> SocketAddr {
    let (net, port) = match role {
        Role::Meta => (1, 4001),
        Role::Storage => (2, 4000),
        Role::Client => (3, 1),
        Role::Admin => (4, 1),
        Role::SubvolumeAdmin => (5, 1),
        Role::MirrorAdmin => (6, 1),
        Role::Worker => (7, 1),
        Role::LifecycleAdmin => (8, 1),
        Role::RebalanceAdmin => (9, 1),
    };
    SocketAddr::from(([10, 0, net, number as u8], port))
}

impl SimCluster {
    pub(crate) fn new(
        world: &World,
        seed: u64,
        root: &Path,
        counts: [u32; 3],
        defect: Option<Defect>,
        features: ClusterFeatures,
    ) -> Self {
        let ClusterFeatures {
            extra,
            lifecycle,
            hardware,
        } = features;
        let mut rng = Rng::new(seed, 10);
        let mut processes = Vec::new();
        let [metas, storages, clients] = counts;
        let meta_addresses = addresses(Role::Meta, metas);
        // A run is shorter than a third of any safe lifetime, so the first certificates are nearly
        // due for renewal.
        let first_lifetime = if has_short_certificates(seed) {
            SHORT_LIFETIME * 2 / 3 + Duration::from_secs(rng.range(5, 15))
        } else {
            CERTIFICATE_LIFETIME_DEFAULT
        };
        let issuer =
            CertificateIssuer::generate(first_lifetime).expect("the world provides random numbers");
        let has_admin = extra == Some(ExtraActivity::Rotation);
        let has_mirror = extra == Some(ExtraActivity::Mirror);
        let marking_time = marking_time(seed).filter(|_| defect.is_none());
        let subvolume_admins = marking_time.is_some().into();
        for (role, credential_role, count) in [
            (Role::Meta, credential::Role::Meta, metas),
            (Role::Storage, credential::Role::Storage, storages),
            (Role::Client, credential::Role::Client, clients),
            (Role::Admin, credential::Role::Admin, has_admin.into()),
            (
                Role::SubvolumeAdmin,
                credential::Role::Admin,
                subvolume_admins,
            ),
            (
                Role::MirrorAdmin,
                credential::Role::Admin,
                has_mirror.into(),
            ),
            (Role::Worker, credential::Role::Admin, has_mirror.into()),
            (
                Role::LifecycleAdmin,
                credential::Role::Admin,
                (lifecycle == DataLifecycle::Managed).into(),
            ),
            (
                Role::RebalanceAdmin,
                credential::Role::Admin,
                (hardware == StorageHardware::BeforeGrowth).into(),
            ),
        ] {
            for number in 1..=count {
                let name = match role {
                    Role::SubvolumeAdmin => format!("subvolume-admin-{number}"),
                    Role::MirrorAdmin => format!("mirror-admin-{number}"),
                    Role::Worker => format!("worker-{number}"),
                    Role::LifecycleAdmin => format!("lifecycle-admin-{number}"),
                    Role::RebalanceAdmin => format!("rebalance-admin-{number}"),
                    _ => format!("{credential_role}-{number}"),
                };
                let scope = AccessScope::default();
                let credentials = issuer
                    .issue(&name, credential_role, scope, meta_addresses.clone())
                    .expect("the name is valid");
                // Quartz clocks deviate by tens of ppm. The leases tolerate much more than the
                // deviations used here.
                let drift = rng.below(2001) as i64 - 1000;
                let wall_offset_ns = (rng.below(4_000_000_000) as i64) - 2_000_000_000;
                let node = world.add_machine(&name, drift, wall_offset_ns);
                world.net().add_host(address(role, number).ip(), node);
                processes.push(Process {
                    node,
                    role,
                    name,
                    number,
                    address: address(role, number),
                    starts: 0,
                    credentials,
                    probe: Arc::default(),
                });
            }
        }
        // The two mounts of a machine share their credentials in memory, so they would race to
        // refresh them during a rotation. Other defects must be detected without stale readers.
        let shared = if !has_admin && matches!(defect, None | Some(Defect::StalenessIgnored)) {
            Arc::new(WorkloadState::with_stale_readers())
        } else {
            Arc::default()
        };
        let subvolume_admin = marking_time.map(|time| {
            let metas = meta_addresses.clone();
            Arc::new(SubvolumeAdministrator::new(
                metas,
                time,
                Arc::clone(&shared),
            ))
        });
        let mirror_admin = has_mirror.then(|| {
            let path = format!("/{}", mirror_admin::TARGET_NAME);
            let scope = AccessScope {
                path: path.parse().expect("the path is valid"),
                ..AccessScope::default()
            };
            let role = credential::Role::Mirror;
            let sender = issuer.issue("mirror", role, scope, meta_addresses.clone());
            let sender = sender.expect("the name is valid");
            Arc::new(MirrorAdministrator::new(
                &sender,
                defect,
                Arc::clone(&shared),
            ))
        });
        let layout = ClusterLayout {
            metas: meta_addresses,
            storages: addresses(Role::Storage, storages),
            credentials: processes.len(),
        };
        Self {
            processes,
            issuer,
            root: root.to_owned(),
            shared,
            seed,
            defect,
            metas,
            lifecycle,
            hardware,
            false_reports: FalseReports::new(seed, defect),
            admin: has_admin.then(|| Arc::new(Administrator::new(layout))),
            subvolume_admin,
            mirror_admin,
        }
    }

    /// The credentials of the first client, on whose machine the files are prepared and audited.
    pub(crate) fn first_client_credentials(&self) -> Credentials {
        let first = self.with_role(Role::Client)[0];
        self.processes[first].credentials.clone()
    }

    /// Gives a process the credentials of a cluster that has never run, as `dfsctl init` does.
    pub(crate) fn reissue_credentials(&mut self, index: usize) {
        let process = &mut self.processes[index];
        let old = process.credentials.credential();
        let addresses = addresses(Role::Meta, self.metas);
        let issued = self.issuer.issue(&old.name, old.role, old.scope, addresses);
        process.credentials = issued.expect("the name is valid");
    }

    /// Issues the credentials of an administrator who is not among the processes.
    pub(crate) fn issue_admin_credentials(&self, name: &str) -> Credentials {
        let metas = addresses(Role::Meta, self.metas);
        let role = credential::Role::Admin;
        let issued = self.issuer.issue(name, role, AccessScope::default(), metas);
        issued.expect("the name is valid")
    }

    /// Issues the credentials of a client that is not among the processes.
    pub(crate) fn issue_client_credentials(&self, name: &str, scope: AccessScope) -> Credentials {
        let metas = addresses(Role::Meta, self.metas);
        let role = credential::Role::Client;
        let issued = self.issuer.issue(name, role, scope, metas);
        issued.expect("the name is valid")
    }

    /// Passes the credentials of a process through a file, which drops their estimate of cluster
    /// time.
    pub(crate) fn copy_credentials(&self, index: usize) -> Credentials {
        let _bypass = RealIoGuard::new();
        let process = &self.processes[index];
        let dir = self.root.join("credentials");
        std::fs::create_dir_all(&dir).expect("the directory is created on tmpfs");
        let path = dir.join(&process.name);
        process
            .credentials
            .save(&path)
            .expect("the file is written");
        Credentials::load(&path).expect("the file was just written")
    }

    /// Adds a machine with a copy of the disk and the credentials of a server, as the last process.
    pub(crate) fn add_duplicate(&mut self, world: &World, original: usize) -> usize {
        let Process { role, number, .. } = self.processes[original];
        let name = format!("{}-copy", self.processes[original].name);
        let address = address(role, number + DUPLICATE_HOST_OFFSET);
        let node = world.add_machine(&name, 0, 0);
        world.net().add_host(address.ip(), node);
        world
            .disks()
            .copy(&self.disk(original), &self.root.join(&name));
        self.processes.push(Process {
            node,
            role,
            name,
            number,
            address,
            starts: 0,
            credentials: self.copy_credentials(original),
            probe: Arc::default(),
        });
        self.processes.len() - 1
    }

    /// Kills a process without notifying its peers. Its disk keeps even the unsynced changes.
    pub(crate) fn power_off(&self, world: &World, index: usize) {
        let process = &self.processes[index];
        world.kill(process.node, true);
        *process.probe() = ProcessProbe::default();
    }

    pub(crate) fn disk(&self, index: usize) -> PathBuf {
        self.root.join(&self.processes[index].name)
    }

    /// The data directories of a storage node.
    pub(crate) fn data_dirs(&self, index: usize) -> Vec<PathBuf> {
        let number = self.processes[index].number;
        self.hardware
            .data_dirs(self.seed, number, &self.disk(index))
    }

    /// The replicas on the disk of a storage node.
    pub(crate) fn replicas(&self, index: usize) -> Vec<ReplicaLocation> {
        let _bypass = RealIoGuard::new();
        self.data_dirs(index)
            .iter()
            .flat_map(|dir| inspect::replicas(dir).expect("the data directory is readable"))
            .collect()
    }

    /// Returns the content of each of `chunks`, if any disk has an intact replica.
    pub(crate) fn read_chunks(&self, chunks: &[ChunkRef]) -> Vec<Option<Vec<u8>>> {
        let mut contents = vec![None; chunks.len()];
        for index in self.with_role(Role::Storage) {
            if contents.iter().all(Option::is_some) {
                break;
            }
            let replicas = self.replicas(index);
            for (chunk, content) in chunks.iter().zip(&mut contents) {
                if content.is_none() {
                    *content = replicas
                        .iter()
                        .find_map(|replica| read_intact(replica, chunk));
                }
            }
        }
        contents
    }

    /// Whether a replica on the disk of a storage node is a record that the node has deleted. The
    /// deletion is durable in the index, but a power failure may undo its mark in the segment.
    pub(crate) fn is_deleted_record(&self, index: usize, replica: &ReplicaLocation) -> bool {
        let _bypass = RealIoGuard::new();
        let volumes = self.processes[index].probe().volumes.upgrade();
        replica.kind == ReplicaKind::Packed
            && volumes.is_some_and(|volumes| matches!(volumes.locate(replica.id), Ok(None)))
    }

    /// Whether a running storage node believes that it has a replica of `chunk`.
    pub(crate) fn is_indexed(&self, index: usize, chunk: ChunkId) -> bool {
        let _bypass = RealIoGuard::new();
        let volumes = self.processes[index].probe().volumes.upgrade();
        volumes.is_some_and(|volumes| matches!(volumes.locate(chunk), Ok(Some(_))))
    }

    pub(crate) fn with_role(&self, role: Role) -> Vec<usize> {
        (0..self.processes.len())
            .filter(|index| self.processes[*index].role == role)
            .collect()
    }

    /// Starts a process.
    pub(crate) fn start(&mut self, world: &World, index: usize) {
        let wakers = world.net().power_on(world, self.processes[index].node);
        wakers.into_iter().for_each(std::task::Waker::wake);
        let meta = addresses(Role::Meta, self.metas);
        let seed = self.seed;
        let disk = self.disk(index);
        let quorum = if self.defect == Some(Defect::QuorumOfOne) {
            1
        } else {
            2
        };
        let process = &mut self.processes[index];
        process.starts += 1;
        process.probe = Arc::default();
        let probe = process.probe.clone();
        let name = process.name.clone();
        let credentials = process.credentials.clone();
        world.trace_line(&format!("{name} starts"));
        match process.role {
            Role::Meta => {
                let args = meta_args(process, &meta, &disk, quorum, seed);
                let shared = self.shared.clone();
                world.boot(
                    process.node,
                    meta_process(args, seed, credentials, self.defect, shared, probe),
                );
            }
            Role::Storage => {
                let mut args = storage_args(process, &meta, &disk, self.hardware, seed);
                if self.lifecycle == DataLifecycle::Managed {
                    let class = if process.number <= SSD_NODES {
                        "ssd"
                    } else {
                        "hdd"
                    };
                    args.extend(["--class", class].map(OsString::from));
                }
                let interceptor = self.false_reports.interceptor(index);
                let memory = self.hardware.scarce_memory(seed);
                world.boot(
                    process.node,
                    storage_process(args, memory, credentials, interceptor, probe),
                );
            }
            Role::Client => {
                let seed = seed ^ (u64::from(process.number) << 32) ^ (process.starts << 40);
                let shared = self.shared.clone();
                let workload =
                    workload::client(credentials.clone(), name, seed, self.defect, shared);
                world.boot(process.node, async move {
                    workload.await;
                    // A rotation ends only after every client has received the new authority.
                    admin::stay_fresh(meta, credentials).await;
                });
            }
            Role::Admin => {
                let seed = seed ^ (process.starts << 40);
                let admin = self.admin.clone().expect("the seed has an administrator");
                world.boot(
                    process.node,
                    admin.run(credentials, seed, self.shared.clone()),
                );
            }
            Role::SubvolumeAdmin => {
                let seed = seed ^ (process.starts << 40);
                let admin = self.subvolume_admin.clone();
                let admin = admin.expect("the seed has subvolumes");
                world.boot(process.node, admin.run(credentials, seed));
            }
            Role::MirrorAdmin => {
                let seed = seed ^ (process.starts << 40);
                let admin = self.mirror_admin.clone().expect("the seed has a mirror");
                world.boot(process.node, admin.run(credentials, seed));
            }
            Role::Worker => world.boot(process.node, mirror_admin::run_worker(credentials)),
            Role::LifecycleAdmin => {
                let seed = seed ^ (process.starts << 40);
                let admin = workload::lifecycle::run(credentials, seed, self.shared.clone());
                world.boot(process.node, admin);
            }
            Role::RebalanceAdmin => {
                let seed = seed ^ (process.starts << 40);
                let admin = workload::growth::rebalance(credentials, seed, self.shared.clone());
                world.boot(process.node, admin);
            }
        }
    }

    /// The metadata node that is the leader, if any.
    pub(crate) fn leader_index(&self) -> Option<usize> {
        self.with_role(Role::Meta).into_iter().find(|index| {
            let probe = self.processes[*index].probe();
            probe
                .raft
                .as_ref()
                .is_some_and(|raft| raft.leadership().borrow().is_leader)
        })
    }

    /// Handle of the leader.
    pub(crate) fn leader(&self) -> Option<RaftHandle> {
        self.processes[self.leader_index()?].probe().raft.clone()
    }
}

/// Returns the content of `replica`, if it is an intact one of `chunk`.
fn read_intact(replica: &ReplicaLocation, chunk: &ChunkRef) -> Option<Vec<u8>> {
    if replica.id != chunk.id {
        return None;
    }
    let _bypass = RealIoGuard::new();
    let mut data = vec![0; chunk.length as usize];
    let file = std::fs::File::open(&replica.path).ok()?;
    file.read_exact_at(&mut data, replica.offset).ok()?;
    (dfs_types::checksum::sha256(&data) == chunk.sha256).then_some(data)
}

/// Whether the metadata nodes use the default Raft timeouts, to which the failover guarantee
/// applies. Other seeds double the timeouts, so that more events occur between heartbeats.
pub(crate) fn has_default_elections(seed: u64) -> bool {
    !seed.is_multiple_of(2)
}

/// The `--cache-size` of a seed's metadata nodes. The smaller one is below the configurable
/// minimum, so that even a short run has many checkpoints and cache misses.
fn cache_size(seed: u64) -> ByteSize {
    ByteSize(if seed % 11 < 5 { 256 << 10 } else { 1 << 20 })
}

/// When the workload's directory becomes a subvolume; `None` in the seeds without subvolumes.
fn marking_time(seed: u64) -> Option<MarkingTime> {
    match seed % 17 {
        0 | 6 | 12 => None,
        2 | 5 | 8 | 11 | 15 => Some(MarkingTime::DuringFaults),
        _ => Some(MarkingTime::BeforeFaults),
    }
}

/// Whether a seed with random faults and no rotation has a mirror. A mirror would make the
/// workload's directory a subvolume before its time.
pub(crate) fn is_mirror_seed(seed: u64) -> bool {
    marking_time(seed) == Some(MarkingTime::BeforeFaults) && seed % 29 < 12
}

/// Whether certificates are renewed during the faults.
fn has_short_certificates(seed: u64) -> bool {
    (3..7).contains(&(seed % 13))
}

fn meta_args(
    process: &Process,
    meta: &[String],
    disk: &Path,
    quorum: u32,
    seed: u64,
) -> Vec<OsString> {
    let name = &process.credentials.credential().name;
    let listen = process.address.to_string();
    let peers: Vec<_> = (1..)
        .zip(meta)
        .map(|(n, address)| {
            let address = if n == process.number {
                &listen
            } else {
                address
            };
            format!("meta-{n}={address}")
        })
        .collect();
    let peers = peers.join(",");
    let quorum = quorum.to_string();
    let session_lease = format!("{}s", SESSION_LEASE.as_secs());
    let trash = if seed.is_multiple_of(2) { "0s" } else { "3s" };
    // Only the larger size allows chunks that are stored as files instead of in segments.
    let chunk_size = if seed % 5 < 2 { "512K" } else { "64K" };
    let mut args: Vec<OsString> = [
        "dfs-meta",
        "--name",
        name,
        "--listen",
        &listen,
        "--peers",
        &peers,
        "--write-quorum",
        &quorum,
        "--chunk-size",
        chunk_size,
        "--heartbeat-interval",
        "1s",
        "--suspect-timeout",
        "3s",
        "--dead-timeout",
        "8s",
        "--session-lease",
        &session_lease,
        "--gc-grace",
        "4s",
        "--trash-retention",
        trash,
        "--trim-grace",
        "4s",
        "--snapshot-threshold",
        "150",
        "--log-retain-entries",
        "50",
    ]
    .into_iter()
    .map(OsString::from)
    .collect();
    if !has_default_elections(seed) {
        let elections = [
            "--raft-heartbeat",
            "200ms",
            "--election-timeout-max",
            "1600ms",
        ];
        args.extend(elections.map(OsString::from));
    }
    if has_short_certificates(seed) {
        args.push(format!("--certificate-lifetime={}s", SHORT_LIFETIME.as_secs()).into());
    }
    // The other seeds keep their files fragmented.
    if !seed.is_multiple_of(7) {
        args.push("--compaction-eager".into());
    }
    args.extend(["--data-dir".into(), disk.into()]);
    args
}

fn storage_args(
    process: &Process,
    meta: &[String],
    disk: &Path,
    hardware: StorageHardware,
    seed: u64,
) -> Vec<OsString> {
    let name = &process.credentials.credential().name;
    let listen = process.address.to_string();
    let meta = meta.join(",");
    let rack = format!("rack-{}", process.number);
    let capacity = hardware.disk_capacity(seed, process.number);
    let mut args: Vec<OsString> = [
        "dfs-storage",
        "--name",
        name,
        "--listen",
        &listen,
        "--meta",
        &meta,
        "--rack",
        &rack,
        "--capacity",
        &capacity,
        "--reserve",
        "64K",
        "--memory",
        "16M",
        "--stall-timeout",
        "3s",
        "--disk-kind",
        if seed % 7 < 3 { "hdd" } else { "ssd" },
        // Unix sockets are not simulated.
        "--no-short-circuit",
    ]
    .into_iter()
    .map(OsString::from)
    .collect();
    if seed.is_multiple_of(2) {
        args.extend(["--scrub-interval", "15s", "--scrub-tranquility", "1"].map(OsString::from));
    }
    args.extend(
        hardware
            .data_dirs(seed, process.number, disk)
            .into_iter()
            .flat_map(|disk| ["--data-dir".into(), disk.into()]),
    );
    args
}

/// Scales the tunables of the control loops to the shorter times of the simulation.
fn tunables(settings: leader::LeaderSettings, defect: Option<Defect>) -> leader::LeaderSettings {
    let seconds = Duration::from_secs;
    let timeout_unless_defect = |cause: Defect, time: u64| {
        seconds(if defect == Some(cause) {
            24 * 3600
        } else {
            time
        })
    };
    leader::LeaderSettings {
        orphan_grace: match defect {
            Some(Defect::OrphansDeletedAtOnce) => Duration::ZERO,
            _ => timeout_unless_defect(Defect::OrphansKept, 26),
        },
        full_report_interval: seconds(30),
        full_report_delay: seconds(5),
        placement_ttl: seconds(3),
        // A transfer has several pages, so that it can be interrupted.
        stream_page_records: 32,
        repair: leader::RepairSettings {
            job_timeout: timeout_unless_defect(Defect::JobsNotLeased, 6),
            grace: seconds(1),
            backoff: seconds(1),
            backoff_max: seconds(8),
            ..settings.repair
        },
        ..settings
    }
}

fn record_exit(probe: &Mutex<ProcessProbe>, name: &str, reason: String) {
    World::with(|world| {
        let line = format!("{name} exits: {}", world.disks().strip_root(&reason));
        world.trace_line(&line);
    });
    let mut probe = probe.lock();
    probe.raft = None;
    probe.exit_reason = Some(reason);
}

async fn meta_process(
    args: Vec<OsString>,
    seed: u64,
    credentials: Credentials,
    defect: Option<Defect>,
    shared: Arc<WorkloadState>,
    probe: Arc<Mutex<ProcessProbe>>,
) {
    let mut config = dfs_meta::config::Config::load(args).unwrap_or_else(|error| panic!("{error}"));
    config.log_file_size = LOG_FILE_SIZE;
    config.cache_size = cache_size(seed);
    // With the default limits, the leader would keep its log for every node that is down, and only
    // a wiped node would need a snapshot.
    if seed % 41 < 21 {
        config.log_retention.silence_max = Duration::from_secs(1);
    } else {
        // About a hundred entries.
        config.log_retention.memory_bytes = 16 << 10;
    }
    if defect == Some(Defect::ConflictsByDirectory) {
        // The last version in which a directory does not remember which names have changed.
        config.feature_version_max = 2;
    }
    let started = dfs_meta::server::MetaServer::start_with(
        &config,
        credentials,
        tunables(config.leader_settings(), defect),
    )
    .await;
    match started {
        Ok(mut server) => {
            probe.lock().raft = Some(server.raft());
            tokio::spawn(remove_wiped_nodes(server.raft(), shared.clone()));
            if defect == Some(Defect::CompactionUnchecked) {
                tokio::spawn(compact_unchecked(server.raft(), shared));
            }
            let reason = server.failed().await.to_string();
            server.stop().await;
            record_exit(&probe, &config.name, reason);
        }
        Err(error) => record_exit(&probe, &config.name, format!("cannot start: {error}")),
    }
}

/// Removes the former identity of each storage node whose disk was replaced, as its administrator
/// must.
async fn remove_wiped_nodes(raft: RaftHandle, shared: Arc<WorkloadState>) {
    loop {
        tokio::time::sleep(Duration::from_secs(2)).await;
        let wiped = shared.wiped_nodes.lock().clone();
        for name in wiped {
            // A disk is replaced at most once, so the first node with the name has lost it.
            let former = raft.read_local(|state| {
                let first = state
                    .cluster()
                    .nodes()
                    .iter()
                    .find(|node| node.name == name)?;
                first.is_member().then_some(first.id)
            });
            if let Some(node) = former {
                let action = Action::ForceRemove;
                // Only the leader succeeds.
                let _ = raft
                    .propose(Command::Administer(v1::LogAdminister::new(node, action)))
                    .await;
            }
        }
    }
}

/// The second half of [`Defect::CompactionUnchecked`]: commits the copies of cells.
async fn compact_unchecked(raft: RaftHandle, shared: Arc<WorkloadState>) {
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        if !raft.leadership().borrow().is_leader {
            continue;
        }
        let copies = std::mem::take(&mut shared.lock().cell_copies);
        for copy in copies {
            if let Some(command) = raft.read_local(|state| unchecked_compaction(state, copy)) {
                // A cell that is a hole by now is rejected.
                let _ = raft.propose(command).await;
            }
        }
    }
}

/// Returns a compaction that names the current extents of a cell as its sources, instead of those
/// that were copied. That defeats the compare-and-swap.
fn unchecked_compaction(state: &MetaState, cell: CellCopy) -> Option<Command> {
    let id = state.namespace().extents(cell.copy, 0).next()?.chunk;
    let record = state.chunks().get(id)?;
    let end = cell.offset + CELL_BYTES as u64;
    let extents = state.namespace().extents(cell.original, cell.offset);
    Some(dfs_fsm::compaction_command(
        cell.original,
        &ChunkRef {
            id,
            length: record.length,
            sha256: record.sha256,
            replicas: record.replicas.iter().copied().collect(),
            capability: Capability::NONE,
        },
        &extents
            .take_while(|extent| extent.offset < end)
            .map(|extent| {
                let offset = extent.offset.max(cell.offset);
                FileExtent {
                    offset,
                    length: (extent.end().min(end) - offset) as u32,
                    chunk: extent.chunk,
                    chunk_offset: extent.chunk_offset + (offset - extent.offset) as u32,
                }
            })
            .collect::<Vec<_>>(),
    ))
}

async fn storage_process(
    args: Vec<OsString>,
    scarce_memory: Option<ByteSize>,
    credentials: Credentials,
    interceptor: Box<dyn HeartbeatInterceptor>,
    probe: Arc<Mutex<ProcessProbe>>,
) {
    let mut config =
        dfs_storage::config::Config::load(args).unwrap_or_else(|error| panic!("{error}"));
    config.memory = scarce_memory.or(config.memory);
    match dfs_storage::server::StorageServer::start_with(&config, credentials, Some(interceptor))
        .await
    {
        Ok(mut server) => {
            probe.lock().volumes = Arc::downgrade(server.node().volumes());
            let reason = server.failed().await.to_string();
            server.stop().await;
            record_exit(&probe, &config.name, reason);
        }
        Err(error) => record_exit(&probe, &config.name, format!("cannot start: {error}")),
    }
}
