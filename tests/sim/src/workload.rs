//! The client workload, which uses the public API of dfs-vfs, and the checks that run during it.
//!
//! Two in three clients mount with the default options, and the others with `visibility=commit`.

pub(crate) mod attackers;
pub(crate) mod clones;
pub(crate) mod growth;
pub(crate) mod hosts;
mod journals;
mod kept_data;
pub(crate) mod lifecycle;
mod locks;
pub(crate) mod mirror_admin;
mod quota;
pub(crate) mod subvolume_admin;
pub(crate) mod tenants;
mod trees;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use dfs_client::{Client, Credentials, MknodOptions, NewFile, PutCondition, RenameFlags};
use dfs_test_model::{
    history::{self, Call, Object, Operation, Outcome, Verdict},
    rng::Rng,
};
use dfs_types::{ErrorCode, FileKind, InodeId, SetAttr};
use dfs_vfs::{Error, FallocateMode, MountOptions, Visibility, WriteOffset};
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::RwLock, time::sleep};

use self::locks::{LockClient, LockedCounter};
use crate::{
    mount::{CALLER, FILE_BYTES_MAX, Mount, client_options, keeps_data},
    oracle::{
        self,
        claims::{self, Claim, ClaimState, Reservations},
        lifecycle::ExpiryOracle,
        logs::{self, LogAppend, LogHistory, LogRead},
        pattern,
        quota::QuotaHistory,
        ranges::{self, CELL_BYTES, CELLS, CellEdit, RangeCall, RangeOperation},
        snapshots::{self, LiveHistories, ObservedSnapshot},
        staleness::{self, CounterHistory},
        tenants::TenantHistory,
    },
    run::{Defect, SubvolumeCounts},
    stale_reader,
    world::{MS, Ns, World},
};

/// Name of the directory with the workload's files, which becomes a subvolume in most seeds.
const WORK_DIR_NAME: &str = "work";
/// Name of the directory that gets a quota in the same seeds.
const QUOTA_DIR_NAME: &str = "quota";
/// Number of files that are replaced with `O_TRUNC`.
const REGISTERS: u32 = 2;
/// Number of files that are overwritten in ranges.
const RANGE_FILES: usize = 2;
/// Number of files that are appended to.
const LOGS: usize = 2;
/// Time after which the clients compete for the next exclusive name.
const CLAIM_PERIOD: Ns = 1500 * MS;
/// Number of directories whose entries change.
const DIRECTORIES: u32 = 2;
/// Number of names in each directory.
const NAMES: u8 = 3;
/// Number of concurrent operations of a client.
const WORKERS: u64 = 3;

/// Maximum number of names that a client reserves in its new directory.
const OWN_DIRECTORY_FILES: u8 = 16;
/// Name that clients add to the new directories of other clients.
const MARKER: &[u8] = b"marker";

const EMPTY_FILE: MknodOptions = MknodOptions {
    kind: FileKind::File,
    mode: 0o644,
    umask: 0,
    uid: 0,
    gid: 0,
    rdev: 0,
};

/// State that all clients share, and that the run evaluates afterwards.
#[derive(Default, Debug)]
pub(crate) struct WorkloadState {
    inner: Mutex<WorkloadRecords>,
    /// Tells the clients to stop.
    pub(crate) stop: AtomicBool,
    /// The storage nodes whose disks were replaced, by name.
    pub(crate) wiped_nodes: Mutex<Vec<String>>,
    /// The cluster's mode of erasure coding, in the runs that have one.
    pub(crate) erasure: OnceLock<&'static str>,
    values: AtomicU64,
    /// Whether each client machine also has a mount that uses follower reads.
    has_stale_readers: bool,
}

#[derive(Default, Debug)]
pub(crate) struct WorkloadRecords {
    operations: Vec<Operation>,
    violations: Vec<String>,
    /// Checksums of all contents that a client may have committed to a register.
    contents: BTreeSet<u64>,
    /// Checksum of the content of each file that never changes.
    immutable_checksums: BTreeMap<InodeId, u64>,
    /// The other checksums that such a file may have while it is unfinished: it is not hidden, and
    /// no close has succeeded.
    unfinished_checksums: BTreeMap<InodeId, [u64; 2]>,
    /// The length of every content of a register, so that each write covers the previous one.
    register_lengths: BTreeMap<u32, usize>,
    /// The clients that have started and have not unmounted.
    pub(crate) mounted_clients: BTreeSet<String>,
    kept_files: Vec<kept_data::KeptFile>,
    /// The directories in the root, by name.
    top_dirs: BTreeMap<&'static str, InodeId>,
    registers: Vec<InodeId>,
    directories: Vec<InodeId>,
    range_files: Vec<InodeId>,
    range_histories: [Vec<RangeOperation>; RANGE_FILES],
    /// Clones of range files with their cells. They never change, and are cloned back.
    clones: Vec<(InodeId, Vec<u64>)>,
    logs: Vec<InodeId>,
    log_histories: [LogHistory; LOGS],
    /// Directory of the exclusive names.
    claims_dir: Option<InodeId>,
    claims: Vec<Claim>,
    /// The exclusive names at the end of the run.
    claimed_names: Option<BTreeMap<Vec<u8>, InodeId>>,
    /// Directory in which each client creates new files.
    staging_dirs: BTreeMap<String, InodeId>,
    /// The directory that a client has created most recently.
    newest_dir: Option<InodeId>,
    /// New directories in which the creation of [`MARKER`] has been acknowledged.
    marked_dirs: BTreeSet<InodeId>,
    /// The file whose generation the clients advance and the stale readers observe.
    pub(crate) counter: Option<InodeId>,
    pub(crate) counter_history: CounterHistory,
    pub(crate) locked_counter: LockedCounter,
    journals: Vec<journals::Journal>,
    pub(crate) hosts: hosts::HostHistory,
    pub(crate) tenants: TenantHistory,
    /// The directory with the quota, once the quota is in effect.
    quota_dir: Option<InodeId>,
    quota_history: QuotaHistory,
    pub(crate) expiry: ExpiryOracle,
    /// The clones across policies and their sources, with their checksums. They no longer change.
    cloned_across: Vec<(InodeId, u64)>,
    snapshots: Vec<ObservedSnapshot>,
    snapshot_reads: u64,
    removed_trees: u64,
    /// Work for [`Defect::CompactionUnchecked`].
    pub(crate) cell_copies: Vec<CellCopy>,
    pub(crate) reads: u64,
    pub(crate) failures: BTreeMap<String, u64>,
}

/// A file that holds a copy of one cell of a range file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CellCopy {
    pub(crate) original: InodeId,
    /// Offset of the cell in `original`, in bytes.
    pub(crate) offset: u64,
    pub(crate) copy: InodeId,
}

impl WorkloadRecords {
    /// The files that several clients change in place.
    pub(crate) fn shared_files(&self) -> Vec<InodeId> {
        [self.range_files.as_slice(), &self.logs].concat()
    }

    /// The directories whose entries several clients change.
    pub(crate) fn shared_directories(&self) -> Vec<InodeId> {
        self.directories.clone()
    }

    /// The number of recorded operations, and how many of them have an unknown result.
    pub(crate) fn operation_counts(&self) -> (usize, usize) {
        let mut unknown = Vec::new();
        unknown.extend(
            self.operations
                .iter()
                .map(|operation| operation.outcome == Outcome::Unknown),
        );
        for history in &self.range_histories {
            unknown.extend(
                history
                    .iter()
                    .map(|operation| operation.returned == Ns::MAX),
            );
        }
        for history in &self.log_histories {
            unknown.extend(
                history
                    .appends
                    .iter()
                    .map(|append| append.returned == Ns::MAX),
            );
            unknown.extend(history.reads.iter().map(|_| false));
        }
        unknown.extend(self.claims.iter().map(|claim| {
            matches!(
                claim.state,
                ClaimState::Requested | ClaimState::Granted { .. }
            )
        }));
        (
            unknown.len() + self.hosts.calls + self.tenants.file_count(),
            unknown.iter().filter(|is_unknown| **is_unknown).count(),
        )
    }

    pub(crate) fn subvolume_counts(&self, mirror_checks: u64) -> SubvolumeCounts {
        SubvolumeCounts {
            snapshots: self.snapshots.len() as u64,
            snapshot_checks: self.snapshot_reads,
            removed_trees: self.removed_trees,
            quota_rejections: self.quota_history.rejections() + self.hosts.refusals,
            mirror_checks,
        }
    }

    /// Checks all histories, and returns their violations and those found during the run.
    pub(crate) fn violations(&self, reservations: Reservations) -> Vec<String> {
        let mut violations = self.violations.clone();
        let mut objects: BTreeMap<Object, Vec<Operation>> = BTreeMap::new();
        for operation in &self.operations {
            objects
                .entry(operation.object)
                .or_default()
                .push(operation.clone());
        }
        for (object, operations) in objects {
            match history::decide(operations) {
                Verdict::Linearizable => {}
                Verdict::Violated(why) => {
                    violations.push(format!("{object:?} is not linearizable: {why}"));
                }
                Verdict::TooLong => {
                    violations.push(format!("the history of {object:?} is too long to check"));
                }
            }
        }
        for (index, history) in self.range_histories.iter().enumerate() {
            if let Err(why) = ranges::check(history) {
                violations.push(format!("range file {index} is not linearizable: {why}"));
            }
        }
        if let Err(why) = staleness::check(&self.counter_history, stale_reader::BOUND) {
            violations.push(format!("follower reads: {why}"));
        }
        // The other checks need the final reads, whose failure is a violation of its own.
        let Some(names) = &self.claimed_names else {
            return violations;
        };
        for (index, history) in self.log_histories.iter().enumerate() {
            if let Err(why) = logs::check(history) {
                violations.push(format!("log {index}: {why}"));
            }
        }
        if let Err(why) = claims::check(&self.claims, names, reservations) {
            violations.push(format!("exclusive create: {why}"));
        }
        if let Err(why) = oracle::quota::check(&self.quota_history) {
            violations.push(format!("quota: {why}"));
        }
        let live = LiveHistories {
            operations: &self.operations,
            range_files: &self.range_histories,
            logs: &self.log_histories,
        };
        // An invalid history of the live files would also be attributed to the snapshots.
        if violations.is_empty()
            && !self.snapshots.is_empty()
            && let Err(why) = snapshots::check(&self.snapshots, live)
        {
            violations.push(format!("a snapshot is not a state that has existed: {why}"));
        }
        violations
    }
}

impl WorkloadState {
    pub(crate) fn with_stale_readers() -> Self {
        Self {
            has_stale_readers: true,
            ..Self::default()
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, WorkloadRecords> {
        self.inner.lock()
    }

    pub(crate) fn record_violation(&self, text: String) {
        self.lock().violations.push(text);
    }

    /// Counts an error, and records a violation if no fault can explain it.
    fn record_failure(&self, operation: &str, error: &Error) {
        // No fault, renewal or rotation may make a server reject a valid credential.
        let is_denied = matches!(error, Error::Cluster(error)
            if matches!(error.code(), ErrorCode::Unauthenticated | ErrorCode::PermissionDenied));
        // The workload crosses no subvolume boundary, and its writers under the quota handle
        // EDQUOT.
        if is_denied || matches!(error.errno(), libc::EDQUOT | libc::EXDEV) {
            self.record_violation(format!("{operation} is denied at {}: {error}", now()));
        }
        let kind = format!("{operation}: errno {}", error.errno());
        *self.lock().failures.entry(kind).or_default() += 1;
    }

    fn work_dir(&self) -> InodeId {
        self.lock().top_dirs[WORK_DIR_NAME]
    }

    /// Returns a number that is unique in the run, and not 0.
    fn next_value(&self) -> u64 {
        self.values.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(crate) fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}

pub(crate) fn now() -> Ns {
    World::with(World::now).unwrap_or(0)
}

fn trace(line: &str) {
    World::with(|world| world.trace_line(line));
}

/// Checksum that identifies a content. Empty content has the checksum 0, like a new register.
fn digest(bytes: &[u8]) -> u64 {
    if bytes.is_empty() {
        return 0;
    }
    bytes.iter().fold(
        0xcbf2_9ce4_8422_2325 ^ bytes.len() as u64,
        |hash: u64, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3),
    ) | 1
}

/// Maps an error to an outcome: definite if the operation can no longer take effect, otherwise
/// unknown.
fn outcome_of(error: &Error) -> Outcome {
    match error.errno() {
        libc::ENOENT => Outcome::Missing,
        libc::EEXIST => Outcome::Exists,
        _ => Outcome::Unknown,
    }
}

/// The file offset of a cell.
fn cell_offset(index: usize) -> u64 {
    (index * CELL_BYTES) as u64
}

/// Creates the files and directories that the clients use. No faults occur yet.
pub(crate) async fn prepare(
    credentials: &Credentials,
    shared: &WorkloadState,
    clients: &[String],
) -> Result<(), Error> {
    let mount = Mount::connect(credentials, "first").await?;
    for name in [WORK_DIR_NAME, QUOTA_DIR_NAME] {
        let ino = make_dir(&mount, InodeId::ROOT, name.into()).await?;
        shared.lock().top_dirs.insert(name, ino);
    }
    let work_dir = shared.work_dir();
    for index in 0..DIRECTORIES {
        let ino = make_dir(&mount, work_dir, format!("dir{index}")).await?;
        shared.lock().directories.push(ino);
    }
    for client in clients {
        let ino = make_dir(&mount, work_dir, format!("new-{client}")).await?;
        shared.lock().staging_dirs.insert(client.clone(), ino);
    }
    let ino = make_dir(&mount, work_dir, "claims".into()).await?;
    shared.lock().claims_dir = Some(ino);
    let ino = make_file(&mount, InodeId::ROOT, stale_reader::COUNTER_NAME.into()).await?;
    shared.lock().counter = Some(ino);
    let ino = make_file(&mount, InodeId::ROOT, locks::FILE_NAME.into()).await?;
    shared.lock().locked_counter = LockedCounter::new(ino);
    for index in 0..REGISTERS {
        let ino = make_file(&mount, work_dir, format!("register{index}")).await?;
        shared.lock().registers.push(ino);
    }
    for index in 0..RANGE_FILES {
        let ino = make_file(&mount, work_dir, format!("ranges{index}")).await?;
        shared.lock().range_files.push(ino);
    }
    for index in 0..LOGS {
        let ino = make_file(&mount, work_dir, format!("log{index}")).await?;
        shared.lock().logs.push(ino);
    }
    mount.unmount().await
}

pub(crate) async fn make_dir(
    mount: &Mount,
    parent: InodeId,
    name: String,
) -> Result<InodeId, Error> {
    let created = mount
        .fs
        .mkdir(parent, name.as_bytes(), 0o755, CALLER)
        .await?;
    Ok(created.attr.ino)
}

async fn make_file(mount: &Mount, parent: InodeId, name: String) -> Result<InodeId, Error> {
    let created = mount.fs.mknod(parent, name.as_bytes(), EMPTY_FILE).await?;
    Ok(created.attr.ino)
}

/// Runs a client process.
pub(crate) async fn client(
    credentials: Credentials,
    name: String,
    seed: u64,
    defect: Option<Defect>,
    shared: Arc<WorkloadState>,
) {
    let mut options = MountOptions::default();
    if Rng::new(seed, 99).once_in(3) {
        options.visibility = Visibility::Commit;
    }
    shared.lock().mounted_clients.insert(name.clone());
    let mount = loop {
        match Mount::start(client_options(&credentials, &name), options).await {
            Ok(mount) => break mount,
            Err(_) => sleep(Duration::from_millis(500)).await,
        }
    };
    let gateway = Client::connect_lazy(mount.client.options().clone()).await;
    let gateway = gateway.expect("the mount has the same options");
    let locks = Arc::new(MountLocks::default());
    let mut workers = Vec::new();
    for worker in 0..WORKERS {
        let client = WorkloadClient {
            mount: mount.clone(),
            gateway: gateway.clone(),
            locks: locks.clone(),
            name: format!("{name}.{worker}"),
            staging_dir: shared.lock().staging_dirs[&name],
            shared: shared.clone(),
            defect,
            rng: Rng::new(seed, 100 + worker),
        };
        workers.push(tokio::spawn(client.work()));
    }
    let write_under_quota = quota::work(mount.clone(), seed, shared.clone());
    workers.push(tokio::spawn(write_under_quota));
    let write_journals = journals::write(gateway.clone(), name.clone(), seed, shared.clone());
    workers.push(tokio::spawn(write_journals));
    workers.push(tokio::spawn(journals::visit(
        mount.clone(),
        seed,
        shared.clone(),
    )));
    let write_kept_data = kept_data::write(gateway.clone(), name.clone(), seed, shared.clone());
    workers.push(tokio::spawn(write_kept_data));
    let lock_client = LockClient::new(mount.clone(), name.clone(), shared.clone(), defect);
    workers.push(tokio::spawn(lock_client.work(seed)));
    if shared.has_stale_readers {
        let advance = stale_reader::advance_counter(mount.clone(), seed, shared.clone());
        workers.push(tokio::spawn(advance));
        let read = stale_reader::read_counter(credentials, seed, defect, shared.clone());
        workers.push(tokio::spawn(read));
    }
    for worker in workers {
        if let Err(error) = worker.await
            && error.is_panic()
        {
            shared.record_violation(format!("client {name} panicked: {error}"));
        }
    }
    gateway.close().await;
    match mount.unmount().await {
        // The counter is the only file that is closed while the mount keeps its data.
        Ok(()) | Err(Error::Cluster(dfs_client::Error::LockLost { .. })) => {}
        Err(error) => shared.record_violation(format!(
            "{name} has dirty data after its last close: {error}"
        )),
    }
    shared.lock().mounted_clients.remove(&name);
}

/// Serializes operations within a mount. Its workers share the dirty data of a file (F1), so they
/// would otherwise read and commit each other's unfinished changes. That includes the data that the
/// mount keeps through an outage. Only appends are concurrent.
#[derive(Default)]
struct MountLocks {
    registers: [RwLock<()>; REGISTERS as usize],
    range_files: [RwLock<()>; RANGE_FILES],
    logs: [RwLock<()>; LOGS],
    /// Stands in for the kernel's lock on the directory.
    claims_dir: RwLock<()>,
}

struct WorkloadClient {
    mount: Mount,
    /// A session without caches, like that of an S3 gateway.
    gateway: Client,
    locks: Arc<MountLocks>,
    name: String,
    staging_dir: InodeId,
    shared: Arc<WorkloadState>,
    defect: Option<Defect>,
    rng: Rng,
}

impl WorkloadClient {
    async fn work(mut self) {
        while !self.shared.stopped() {
            self.pause(500).await;
            let register = self.rng.below(u64::from(REGISTERS)) as u32;
            let range_file = self.index_below(RANGE_FILES);
            let log = self.index_below(LOGS);
            let (operation, outcome) = match self.rng.below(28) {
                0..=7 if self.defect == Some(Defect::CompactionUnchecked) => {
                    ("copy cell", self.copy_cell(range_file).await)
                }
                0 | 1 => ("write register", self.write_register(register).await),
                2 | 3 => ("read register", self.read_register(register).await),
                4 => ("put", self.put().await),
                5 => ("publish", self.publish().await),
                6 => ("unlink", self.unlink().await),
                7 => ("rename", self.rename().await),
                8 => ("make", self.make().await),
                9 => {
                    let index = self.rng.below(u64::from(DIRECTORIES)) as u32;
                    ("list", self.list(index).await.map(drop))
                }
                10 | 11 => ("look up", self.lookup().await),
                12..=15 => ("write ranges", self.write_ranges(range_file).await),
                16 | 17 => ("read ranges", self.read_ranges(range_file).await),
                18 => ("clone", self.clone_ranges(range_file).await),
                19..=22 => ("append", self.append(log).await),
                23 => ("read log", self.read_log(log).await),
                24 => ("own directory", self.use_own_directory().await),
                25 => ("add marker", self.add_marker().await),
                _ => ("claim", self.claim().await),
            };
            if let Err(error) = outcome {
                self.record_failure(operation, &error);
            }
        }
    }

    async fn pause(&mut self, max_ms: u64) {
        sleep(Duration::from_millis(self.rng.range(5, max_ms))).await;
    }

    fn index_below(&mut self, bound: usize) -> usize {
        self.rng.below(bound as u64) as usize
    }

    fn new_content(&mut self) -> Vec<u8> {
        pattern(self.shared.next_value(), self.new_length())
    }

    fn new_length(&mut self) -> usize {
        let length = match self.rng.below(20) {
            // Too large for a segment, unless the chunk size splits it.
            0 => self.rng.range(263_000, 280_000),
            // Only such files have chunks that are large enough for stripes.
            5..8 if self.shared.erasure.get().is_some() => self.rng.range(263_000, 280_000),
            1..5 => self.rng.range(2_000, 70_000),
            _ => self.rng.range(20, 2_000),
        };
        length as usize
    }

    /// Closes a handle through which `written` was attempted, half of the time after an fsync.
    /// Waits through an outage, so that nearly all commits have a known outcome.
    async fn finish(&mut self, handle: u64, written: Result<(), Error>) -> Result<(), Error> {
        let synced = self.maybe_sync(handle).await;
        let closed = self.mount.close_through_outage(handle).await;
        written.and(synced).and(closed)
    }

    /// Like [`Self::finish`], for a handle that has created or truncated its file.
    async fn finish_new_content(
        &mut self,
        handle: u64,
        written: Result<(), Error>,
    ) -> Result<(), Error> {
        let synced = self.maybe_sync(handle).await;
        let closed = self.mount.close_new_content(handle, &written).await;
        written.and(synced).and(closed)
    }

    /// Calls fsync half of the time. Ignores the errors after which the data is kept.
    async fn maybe_sync(&mut self, handle: u64) -> Result<(), Error> {
        if self.rng.once_in(2) {
            return Ok(());
        }
        match self.mount.fs.fsync(handle).await {
            Err(error) if keeps_data(&error) => Ok(()),
            synced => synced,
        }
    }

    fn record(&self, object: Object, call: Call, called: Ns, outcome: Outcome) {
        let operation = Operation {
            object,
            call,
            called,
            returned: now(),
            outcome,
            client: self.name.clone(),
        };
        trace(&operation.to_string());
        self.shared.lock().operations.push(operation);
    }

    /// Records that a mutation is about to be sent. Its outcome is initially unknown: if the client
    /// dies before the response arrives, the mutation may still have taken effect. Returns the
    /// argument for [`WorkloadClient::end`].
    fn begin(&self, object: Object, call: Call) -> usize {
        let operation = Operation {
            object,
            call,
            called: now(),
            returned: Ns::MAX,
            outcome: Outcome::Unknown,
            client: self.name.clone(),
        };
        let operations = &mut self.shared.lock().operations;
        operations.push(operation);
        operations.len() - 1
    }

    /// Records the result of a change.
    fn end(&self, operation_index: usize, outcome: Outcome) {
        let operation = &mut self.shared.lock().operations[operation_index];
        operation.returned = now();
        operation.outcome = outcome;
        trace(&operation.to_string());
    }

    /// Records the result of a change that returns no value.
    fn end_with(&self, operation_index: usize, result: &Result<(), Error>) {
        let outcome = result.as_ref().map_or_else(outcome_of, |()| Outcome::Done);
        self.end(operation_index, outcome);
    }

    fn record_failure(&self, operation: &str, error: &Error) {
        self.shared.record_failure(operation, error);
        if World::with(World::keeps_trace_text) == Some(true) {
            trace(&format!("{} {operation} failed: {error}", self.name));
        }
    }

    fn record_violation(&self, text: &str) {
        self.shared
            .record_violation(format!("{} at {}: {text}", self.name, now()));
    }

    fn directory(&mut self) -> (Object, InodeId) {
        let index = self.rng.below(u64::from(DIRECTORIES));
        let ino = self.shared.lock().directories[index as usize];
        (Object::Directory(index as u32), ino)
    }

    fn name(&mut self) -> u8 {
        self.rng.below(u64::from(NAMES)) as u8
    }

    // Registers

    async fn write_register(&mut self, index: u32) -> Result<(), Error> {
        let locks = self.locks.clone();
        let _exclusive = locks.registers[index as usize].write().await;
        let ino = self.shared.lock().registers[index as usize];
        let length = self.new_length();
        let length = *self
            .shared
            .lock()
            .register_lengths
            .entry(index)
            .or_insert(length);
        let bytes = pattern(self.shared.next_value(), length);
        let value = digest(&bytes);
        self.shared.lock().contents.insert(value);
        let object = Object::Register(index);
        // The truncation is a commit of its own. If the file is hidden, no commit may show it empty.
        let truncation = match self.mount.visibility {
            Visibility::Live => Some(self.begin(object, Call::Write { value: 0 })),
            Visibility::Commit => None,
        };
        let handle = self.mount.open(ino, libc::O_WRONLY | libc::O_TRUNC).await?;
        if let Some(operation_index) = truncation {
            self.end(operation_index, Outcome::Done);
        }
        self.pause(100).await;
        let written = self.mount.write_at(handle, 0, &bytes).await;
        if written.is_err() {
            return self.finish_new_content(handle, written).await;
        }
        let operation_index = self.begin(object, Call::Write { value });
        let result = self.finish_new_content(handle, written).await;
        self.end_with(operation_index, &result);
        result
    }

    async fn read_register(&self, index: u32) -> Result<(), Error> {
        let _exclusive = self.locks.registers[index as usize].write().await;
        let ino = self.shared.lock().registers[index as usize];
        let called = now();
        let content = self.mount.read_file(ino).await.inspect_err(|error| {
            if matches!(error.errno(), libc::ENOENT | libc::ESTALE) {
                self.record_violation(&format!("register {index} is missing: {error}"));
            }
        })?;
        if content.version.is_none() {
            return Ok(());
        }
        let value = digest(&content.bytes);
        self.shared.lock().reads += 1;
        if value != 0 && !self.shared.lock().contents.contains(&value) {
            self.record_violation(&format!("register {index} has bytes that no client wrote"));
        }
        self.record(
            Object::Register(index),
            Call::Read,
            called,
            Outcome::Value(value),
        );
        Ok(())
    }

    // Directories and immutable files

    fn unique_name(&mut self) -> Vec<u8> {
        format!("{}-{:x}", self.name, self.rng.next()).into_bytes()
    }

    /// Creates a complete file with a unique name.
    async fn new_file(&mut self, bytes: &[u8]) -> Result<(Vec<u8>, InodeId), Error> {
        let name = self.unique_name();
        let (ino, handle) = self.mount.create(self.staging_dir, &name).await?;
        let written = self.fill(ino, handle, bytes).await;
        self.finish_immutable(ino, handle, written).await?;
        Ok((name, ino))
    }

    /// Closes a file after [`Self::fill`]. If that succeeds, the file must be whole from now on.
    async fn finish_immutable(
        &mut self,
        ino: InodeId,
        handle: u64,
        written: Result<(), Error>,
    ) -> Result<(), Error> {
        self.finish_new_content(handle, written).await?;
        self.shared.lock().unfinished_checksums.remove(&ino);
        Ok(())
    }

    /// Writes the content of a new immutable file in pieces, as applications do.
    async fn fill(&mut self, ino: InodeId, handle: u64, bytes: &[u8]) -> Result<(), Error> {
        self.shared
            .lock()
            .immutable_checksums
            .insert(ino, digest(bytes));
        let middle = 1 + self.index_below(bytes.len() - 1);
        if self.mount.visibility == Visibility::Live {
            let checksums = [0, digest(&bytes[..middle])];
            self.shared
                .lock()
                .unfinished_checksums
                .insert(ino, checksums);
        }
        self.mount.write_at(handle, 0, &bytes[..middle]).await?;
        if self.rng.once_in(4) {
            // A background commit may take the first piece.
            self.pause(1000).await;
        }
        self.mount
            .write_at(handle, middle as u64, &bytes[middle..])
            .await
    }

    /// Checks that a file is whole, or has one of the checksums in `unfinished`.
    async fn check_immutable(&self, ino: InodeId, unfinished: &[u64]) -> Result<(), Error> {
        let value = digest(&self.mount.read_file(ino).await?.bytes);
        self.shared.lock().reads += 1;
        let expected = self.shared.lock().immutable_checksums.get(&ino).copied();
        if expected.is_some_and(|expected| expected != value) && !unfinished.contains(&value) {
            self.record_violation(&format!(
                "inode {ino} holds {value:x} instead of {expected:x?}"
            ));
        }
        Ok(())
    }

    /// Writes a new file and renames it into a shared directory, where it must always be whole.
    async fn put(&mut self) -> Result<(), Error> {
        let bytes = self.new_content();
        if self.rng.once_in(2) {
            let (name, ino) = self.new_file(&bytes).await?;
            return self.move_to_shared_name(&name, ino, outcome_of).await;
        }
        // The rename must commit the open file first. A hidden file loses its name if that fails.
        let name = self.unique_name();
        let (ino, handle) = self.mount.create(self.staging_dir, &name).await?;
        let written = self.fill(ino, handle, &bytes).await;
        let mut moved = Ok(());
        if written.is_ok() {
            moved = self
                .move_to_shared_name(&name, ino, |_| Outcome::Unknown)
                .await;
        }
        moved.and(self.finish_immutable(ino, handle, written).await)
    }

    async fn move_to_shared_name(
        &mut self,
        staged_name: &[u8],
        ino: InodeId,
        failure_outcome: fn(&Error) -> Outcome,
    ) -> Result<(), Error> {
        let (object, dir) = self.directory();
        let name = self.name();
        let operation_index = self.begin(object, Call::Put { name, ino: ino.0 });
        let from = (self.staging_dir, staged_name);
        let to = [b'a' + name];
        let result = self
            .mount
            .fs
            .rename(from, (dir, &to), RenameFlags::default(), CALLER)
            .await;
        let outcome = result
            .as_ref()
            .map_or_else(failure_outcome, |()| Outcome::Done);
        self.end(operation_index, outcome);
        result
    }

    /// Like `put`, but with a single commit that is conditional half of the time.
    async fn publish(&mut self) -> Result<(), Error> {
        let (object, dir) = self.directory();
        let name = self.name();
        let bytes = self.new_content();
        let parent = self.gateway.getattr(dir).await?;
        let new_file = NewFile {
            mode: 0o644,
            ..NewFile::default()
        };
        let file = self.gateway.create_unnamed(&parent, new_file).await?;
        let checksum = digest(&bytes);
        self.shared
            .lock()
            .immutable_checksums
            .insert(file.ino(), checksum);
        file.write_at(0, &bytes)
            .await
            .inspect_err(|_| file.discard())?;
        let ino = file.ino().0;
        let (call, condition) = if self.rng.once_in(2) {
            (Call::Link { name, ino }, Some(PutCondition::IfAbsent))
        } else {
            (Call::Put { name, ino }, None)
        };
        let operation_index = self.begin(object, call);
        let result = file.publish(dir, &[b'a' + name], 0, condition, None).await;
        file.discard();
        let outcome = match &result {
            Ok(_) => Outcome::Done,
            Err(error) if error.code() == ErrorCode::PreconditionFailed && condition.is_some() => {
                Outcome::Exists
            }
            Err(_) => Outcome::Unknown,
        };
        self.end(operation_index, outcome);
        result?;
        Ok(())
    }

    async fn unlink(&mut self) -> Result<(), Error> {
        let (object, dir) = self.directory();
        let name = self.name();
        let operation_index = self.begin(object, Call::Unlink { name });
        let result = self.mount.fs.unlink(dir, &[b'a' + name], CALLER).await;
        self.end_with(operation_index, &result);
        result
    }

    async fn rename(&mut self) -> Result<(), Error> {
        let (object, dir) = self.directory();
        let from = self.name();
        let to = (from + 1 + self.rng.below(u64::from(NAMES) - 1) as u8) % NAMES;
        let (no_replace, exchange) =
            *self
                .rng
                .pick(&[(false, false), (true, false), (false, true)]);
        let operation_index = self.begin(
            object,
            Call::Rename {
                from,
                to,
                no_replace,
                exchange,
            },
        );
        let flags = RenameFlags {
            no_replace,
            exchange,
            whiteout: None,
        };
        let result = self
            .mount
            .fs
            .rename((dir, &[b'a' + from]), (dir, &[b'a' + to]), flags, CALLER)
            .await;
        self.end_with(operation_index, &result);
        result
    }

    async fn make(&mut self) -> Result<(), Error> {
        let (object, dir) = self.directory();
        let name = self.name();
        let operation_index = self.begin(object, Call::Make { name });
        let result = self.mount.fs.mknod(dir, &[b'a' + name], EMPTY_FILE).await;
        let created = result.inspect_err(|error| self.end(operation_index, outcome_of(error)))?;
        self.shared
            .lock()
            .immutable_checksums
            .insert(created.attr.ino, 0);
        self.end(operation_index, Outcome::Made(created.attr.ino.0));
        Ok(())
    }

    async fn list(&self, index: u32) -> Result<Vec<(Vec<u8>, InodeId)>, Error> {
        let dir = self.shared.lock().directories[index as usize];
        let called = now();
        let entries = self.mount.list(dir).await?;
        let names = entries
            .iter()
            .map(|(name, ino)| (name[0] - b'a', ino.0))
            .collect();
        self.record(
            Object::Directory(index),
            Call::List,
            called,
            Outcome::Names(names),
        );
        Ok(entries)
    }

    async fn lookup(&mut self) -> Result<(), Error> {
        let (object, dir) = self.directory();
        let name = self.name();
        let called = now();
        let result = self.mount.fs.lookup(dir, &[b'a' + name], CALLER).await;
        if let (Some(Defect::RecallsIgnored), Ok(found)) = (self.defect, &result) {
            // The kernel answers another lookup just before the timeout of the dentry.
            sleep(found.entry_ttl).await;
            let outcome = Outcome::Found(found.attr.ino.0);
            self.record(object, Call::Lookup { name }, now(), outcome);
            return Ok(());
        }
        let outcome = result
            .as_ref()
            .map_or_else(outcome_of, |found| Outcome::Found(found.attr.ino.0));
        self.record(object, Call::Lookup { name }, called, outcome);
        // This fails if the file was replaced or removed in the meantime.
        self.check_immutable(result?.attr.ino, &[]).await
    }

    // New directories

    /// Creates a directory, which is leased as empty. Lookups under the lease must find the
    /// marker as soon as another client has added it.
    async fn use_own_directory(&mut self) -> Result<(), Error> {
        let name = self.unique_name();
        let fs = Arc::clone(&self.mount.fs);
        let parent = self.shared.work_dir();
        let created = fs.mkdir(parent, &name, 0o755, CALLER).await?;
        let dir = created.attr.ino;
        self.shared.lock().newest_dir = Some(dir);
        for number in 0..OWN_DIRECTORY_FILES {
            let (_, handle) = self.mount.create(dir, &[b'a' + number]).await?;
            self.pause(30).await;
            let is_marked = self.shared.lock().marked_dirs.contains(&dir);
            let found = fs.lookup(dir, MARKER, CALLER).await;
            if is_marked && found.is_err_and(|error| error.errno() == libc::ENOENT) {
                self.record_violation(&format!("the marker in directory {dir} is missing"));
            }
            fs.release_orphan_handle(handle).await;
            if is_marked {
                break;
            }
        }
        Ok(())
    }

    async fn add_marker(&self) -> Result<(), Error> {
        let Some(dir) = self.shared.lock().newest_dir.take() else {
            return Ok(());
        };
        self.mount.fs.mknod(dir, MARKER, EMPTY_FILE).await?;
        self.shared.lock().marked_dirs.insert(dir);
        Ok(())
    }

    // Range files

    /// Commits a write, sometimes together with another write or a clone. A hole or a truncate may
    /// follow, which commits those changes and then itself.
    async fn write_ranges(&mut self, index: usize) -> Result<(), Error> {
        let locks = self.locks.clone();
        let _exclusive = locks.range_files[index].write().await;
        let ino = self.shared.lock().range_files[index];
        let handle = self.mount.open(ino, libc::O_RDWR).await?;
        let stale = match self.defect {
            Some(Defect::WholeFileWritten) => self.mount.read_open_file(ino, handle).await.ok(),
            _ => None,
        };
        // Other mounts commit in the meantime.
        self.pause(200).await;
        if let Some(stale) = stale {
            // A failure is sticky, so the next write reports it.
            let _ = self.mount.write_at(handle, 0, &stale.bytes).await;
        }
        let called = now();
        let mut edits = Vec::new();
        let edited = self.edit_ranges(handle, &mut edits).await;
        let hole = edited.as_ref().ok().cloned().flatten();
        let mut written = edited.map(drop);
        if edits.is_empty() {
            return self.finish(handle, written).await;
        }
        let may_truncate = written.is_ok() && hole.is_none();
        let length = (may_truncate && self.rng.once_in(6)).then(|| self.index_below(CELLS + 1));
        let layout_edit = hole.clone().map(CellEdit::PunchHole);
        let layout_edit = layout_edit.or(length.map(CellEdit::Truncate));
        trace(&format!(
            "{} commits {edits:?} and then {layout_edit:?} to range file {index}",
            self.name
        ));
        let position = self.record_range_call(index, RangeCall::Commit(edits), called, Ns::MAX);
        let layout_position = layout_edit.map(|edit| {
            let after = position;
            self.record_range_call(
                index,
                RangeCall::LayoutChange { edit, after },
                now(),
                Ns::MAX,
            )
        });
        if let Some(hole) = hole {
            let (offset, length) = (cell_offset(hole.start), cell_offset(hole.len()));
            let fs = &self.mount.fs;
            written = fs
                .allocate(handle, offset, length, FallocateMode::Punch, CALLER)
                .await;
        }
        if let Some(length) = length {
            let size = Some(cell_offset(length));
            let fs = &self.mount.fs;
            written = fs
                .setattr(ino, Some(handle), size, SetAttr::default(), CALLER)
                .await
                .map(drop);
        }
        if let (Some(position), Ok(())) = (layout_position, &written) {
            self.shared.lock().range_histories[index][position].returned = now();
        }
        // The accepted changes are committed even if a later call has failed.
        self.finish(handle, Ok(())).await?;
        self.shared.lock().range_histories[index][position].returned = now();
        trace(&format!("{} has committed range file {index}", self.name));
        written
    }

    /// Changes a file, and adds each change to `edits`. No time passes after the first change, so
    /// that no background commit separates them. Returns the cells that the caller is to turn into
    /// a hole.
    async fn edit_ranges(
        &mut self,
        handle: u64,
        edits: &mut Vec<CellEdit>,
    ) -> Result<Option<std::ops::Range<usize>>, Error> {
        let kind = self.rng.below(7);
        let started = now();
        match kind {
            0 | 1 => edits.extend(self.clone_cells(handle).await?),
            2 | 3 => {
                self.write_cells(handle, edits).await?;
                // A background commit may have queued behind a write that had to wait.
                if now() != started {
                    return Ok(None);
                }
            }
            _ => {}
        }
        // Any write may have to wait for a space grant, and a background commit would then take the
        // first change alone. Such a write has changed nothing yet, so it is abandoned.
        let may_wait = edits.is_empty();
        let written = tokio::select! {
            biased;
            written = self.write_cells(handle, edits) => written?,
            () = std::future::ready(()), if !may_wait => return Ok(None),
        };
        if kind == 4 && written > 0 {
            let first = self.index_below(written);
            return Ok(Some(first..written.min(first + 2)));
        }
        Ok(None)
    }

    /// Writes new values to some adjacent cells, and returns the index of the first one.
    async fn write_cells(
        &mut self,
        handle: u64,
        edits: &mut Vec<CellEdit>,
    ) -> Result<usize, Error> {
        let count = 1 + self.index_below(4);
        let first = self.index_below(CELLS - count + 1);
        let values: Vec<u64> = (0..count).map(|_| self.shared.next_value()).collect();
        self.mount
            .write_at(handle, cell_offset(first), &ranges::encode(&values))
            .await?;
        edits.push(CellEdit::Write { first, values });
        Ok(first)
    }

    /// Clones some cells of the latest clone, if there is one, to another position.
    async fn clone_cells(&mut self, handle: u64) -> Result<Option<CellEdit>, Error> {
        let Some((ino, cells)) = self.shared.lock().clones.last().cloned() else {
            return Ok(None);
        };
        let from = self.index_below(cells.len());
        let count = 1 + self.index_below((cells.len() - from).min(4));
        let first = self.index_below(CELLS - count + 1);
        let source = self.mount.open(ino, libc::O_RDONLY).await?;
        let fs = &self.mount.fs;
        let to = (handle, cell_offset(first));
        let copied = fs
            .copy_range((source, cell_offset(from)), to, cell_offset(count), CALLER)
            .await;
        fs.release(source).await;
        if copied? != cell_offset(count) {
            self.record_violation(&format!("the clone of inode {ino} is short"));
        }
        let values = cells[from..from + count].to_vec();
        Ok(Some(CellEdit::Write { first, values }))
    }

    /// Adds an operation to the history of a range file, and returns its position.
    fn record_range_call(&self, index: usize, call: RangeCall, called: Ns, returned: Ns) -> usize {
        let history = &mut self.shared.lock().range_histories[index];
        history.push(RangeOperation {
            call,
            called,
            returned,
        });
        history.len() - 1
    }

    /// Returns the cells in the content of a range file, or records a violation.
    fn decode_cells(&self, index: usize, bytes: &[u8]) -> Option<Vec<u64>> {
        self.shared.lock().reads += 1;
        let cells = ranges::decode(bytes);
        trace(&format!(
            "{} reads {cells:?} from range file {index}",
            self.name
        ));
        cells
            .inspect_err(|why| self.record_violation(&format!("range file {index}: {why}")))
            .ok()
    }

    async fn read_ranges(&self, index: usize) -> Result<(), Error> {
        let _exclusive = self.locks.range_files[index].write().await;
        let ino = self.shared.lock().range_files[index];
        let called = now();
        let content = self.mount.read_file(ino).await?;
        let version = content.version;
        if version.is_some()
            && let Some(cells) = self.decode_cells(index, &content.bytes)
        {
            self.record_range_call(index, RangeCall::Read { cells, version }, called, now());
        }
        Ok(())
    }

    /// Clones a range file to a new file, which must keep the content from the time of the call.
    async fn clone_ranges(&mut self, index: usize) -> Result<(), Error> {
        let name = self.unique_name();
        let (ino, handle) = self.mount.create(self.staging_dir, &name).await?;
        let called = now();
        let copied = self.clone_whole_file(index, handle).await;
        let returned = now();
        // The source is overwritten and compacted in the meantime.
        self.pause(500).await;
        self.finish_new_content(handle, copied).await?;
        let bytes = self.mount.read_file(ino).await?.bytes;
        let Some(cells) = self
            .decode_cells(index, &bytes)
            .filter(|cells| !cells.is_empty())
        else {
            return Ok(());
        };
        self.shared
            .lock()
            .immutable_checksums
            .insert(ino, digest(&bytes));
        self.shared.lock().clones.push((ino, cells.clone()));
        let version = None;
        self.record_range_call(index, RangeCall::Read { cells, version }, called, returned);
        Ok(())
    }

    async fn clone_whole_file(&self, index: usize, target: u64) -> Result<(), Error> {
        let _exclusive = self.locks.range_files[index].write().await;
        let ino = self.shared.lock().range_files[index];
        let source = self.mount.open(ino, libc::O_RDONLY).await?;
        let fs = &self.mount.fs;
        let copied = fs
            .copy_range((source, 0), (target, 0), FILE_BYTES_MAX as u64, CALLER)
            .await;
        fs.release(source).await;
        copied.map(drop)
    }

    /// The first half of [`Defect::CompactionUnchecked`]: copies a cell into a new chunk.
    async fn copy_cell(&mut self, index: usize) -> Result<(), Error> {
        let locks = self.locks.clone();
        let exclusive = locks.range_files[index].write().await;
        let original = self.shared.lock().range_files[index];
        let bytes = self.mount.read_file(original).await?.bytes;
        drop(exclusive);
        let cell_index = self.index_below(CELLS);
        if let Some(cell) = bytes.as_chunks::<CELL_BYTES>().0.get(cell_index) {
            let (_, copy) = self.new_file(cell).await?;
            let offset = cell_offset(cell_index);
            self.shared.lock().cell_copies.push(CellCopy {
                original,
                offset,
                copy,
            });
        }
        Ok(())
    }

    // Logs

    async fn append(&mut self, index: usize) -> Result<(), Error> {
        let locks = self.locks.clone();
        let _shared = locks.logs[index].read().await;
        let ino = self.shared.lock().logs[index];
        let handle = self
            .mount
            .open(ino, libc::O_WRONLY | libc::O_APPEND)
            .await?;
        let ids: Vec<u64> = (0..self.rng.range(1, 4))
            .map(|_| self.shared.next_value())
            .collect();
        trace(&format!("{} appends {ids:?} to log {index}", self.name));
        let position = {
            let appends = &mut self.shared.lock().log_histories[index].appends;
            appends.push(LogAppend {
                ids: ids.clone(),
                called: now(),
                returned: Ns::MAX,
            });
            appends.len() - 1
        };
        let written = self.write_records(ino, handle, &ids).await;
        self.finish(handle, written).await?;
        self.shared.lock().log_histories[index].appends[position].returned = now();
        trace(&format!("{} has appended {ids:?}", self.name));
        Ok(())
    }

    async fn write_records(&mut self, ino: InodeId, handle: u64, ids: &[u64]) -> Result<(), Error> {
        for id in ids {
            let expected = self.mount.fs.getattr(ino).await?.attr.size;
            let offset = match self.defect {
                Some(Defect::AppendAtKnownSize) => WriteOffset::At(expected),
                _ => WriteOffset::End { expected },
            };
            self.mount
                .fs
                .write(handle, offset, &logs::encode(*id))
                .await?;
            // Other handles and the background task commit in the meantime.
            self.pause(100).await;
        }
        Ok(())
    }

    async fn read_log(&self, index: usize) -> Result<(), Error> {
        let _exclusive = self.locks.logs[index].write().await;
        let ino = self.shared.lock().logs[index];
        let called = now();
        let content = self.mount.read_file(ino).await?;
        self.shared.lock().reads += 1;
        match logs::decode(&content.bytes) {
            Ok(ids) => {
                trace(&format!("{} reads {ids:?} from log {index}", self.name));
                self.shared.lock().log_histories[index]
                    .reads
                    .push(LogRead { ids, called });
            }
            Err(why) => self.record_violation(&format!("log {index}: {why}")),
        }
        Ok(())
    }

    // Exclusive names

    fn claims_dir(&self) -> InodeId {
        self.shared.lock().claims_dir.expect("`prepare` has run")
    }

    /// Creates a name for which all clients compete, and keeps the file open for a while.
    async fn claim(&mut self) -> Result<(), Error> {
        // Also recent names, whose owners may have outlasted a leader.
        let number = (now() / CLAIM_PERIOD).saturating_sub(self.rng.below(2));
        let name = number.to_string().into_bytes();
        let position = {
            let claims = &mut self.shared.lock().claims;
            claims.push(Claim {
                name: name.clone(),
                called: now(),
                held_until: Ns::MAX,
                visibility: self.mount.visibility,
                state: ClaimState::Requested,
            });
            claims.len() - 1
        };
        let exclusive = self.locks.claims_dir.write().await;
        let created = self.mount.create(self.claims_dir(), &name).await;
        drop(exclusive);
        let at = now();
        let (ino, handle) = created.inspect_err(|error| {
            if error.errno() == libc::EEXIST {
                self.update_claim(position, ClaimState::Refused { at });
            }
        })?;
        let state = match self.mount.visibility {
            Visibility::Live => ClaimState::Committed { at, ino },
            Visibility::Commit => ClaimState::Granted { at, ino },
        };
        self.update_claim(position, state);
        let bytes = pattern(self.shared.next_value(), 100);
        let written = self.fill(ino, handle, &bytes).await;
        self.pause(3000).await;
        self.shared.lock().claims[position].held_until = now();
        self.finish_immutable(ino, handle, written).await?;
        self.update_claim(position, ClaimState::Committed { at, ino });
        Ok(())
    }

    fn update_claim(&self, position: usize, state: ClaimState) {
        let claim = &mut self.shared.lock().claims[position];
        claim.state = state;
        trace(&format!(
            "{} claims {}: {state:?}",
            self.name,
            claim.name.escape_ascii()
        ));
    }

    // Final checks

    async fn read_everything(&self) -> Result<(), Error> {
        quota::audit(&self.mount, &self.shared).await?;
        journals::audit(&self.mount, &self.shared).await?;
        kept_data::audit(&self.mount, &self.shared).await?;
        let shared = self.shared.clone();
        let lock_client = LockClient::new(self.mount.clone(), self.name.clone(), shared, None);
        lock_client.audit().await?;
        for index in 0..REGISTERS {
            self.read_register(index).await?;
        }
        for index in 0..RANGE_FILES {
            self.read_ranges(index).await?;
        }
        for index in 0..LOGS {
            self.read_log(index).await?;
        }
        let mut files = self.mount.list(self.claims_dir()).await?;
        self.shared.lock().claimed_names = Some(files.iter().cloned().collect());
        for index in 0..DIRECTORIES {
            for (_, ino) in self.list(index).await? {
                self.check_immutable(ino, &[]).await?;
            }
        }
        let staging_dirs: Vec<InodeId> =
            self.shared.lock().staging_dirs.values().copied().collect();
        for dir in staging_dirs {
            files.extend(self.mount.list(dir).await?);
        }
        for (_, ino) in files {
            let unfinished = self.shared.lock().unfinished_checksums.get(&ino).copied();
            self.check_immutable(ino, unfinished.as_slice().as_flattened())
                .await?;
        }
        Ok(())
    }

    /// Checks that an open file stays readable after it was unlinked, for longer than the trash
    /// retention and the GC grace period.
    async fn check_unlinked_file_readable(&mut self) -> Result<(), Error> {
        let bytes = pattern(self.shared.next_value(), 3000);
        let (name, ino) = self.new_file(&bytes).await?;
        let handle = self.mount.open(ino, libc::O_RDONLY).await?;
        self.mount
            .fs
            .unlink(self.staging_dir, &name, CALLER)
            .await?;
        sleep(Duration::from_secs(20)).await;
        match self.mount.read_open_file(ino, handle).await {
            Ok(content) if content.bytes == bytes => {}
            Ok(_) => self.record_violation("an open unlinked file has changed"),
            Err(error) => self.record_violation(&format!("an open unlinked file is lost: {error}")),
        }
        self.mount.close(handle).await
    }
}

/// Reads everything once more after the recovery. Any failure counts.
pub(crate) async fn audit(
    credentials: &Credentials,
    seed: u64,
    shared: &Arc<WorkloadState>,
) -> Result<(), Error> {
    let mount = Mount::connect(credentials, "auditor").await?;
    let mut client = WorkloadClient {
        gateway: mount.client.clone(),
        mount,
        locks: Arc::default(),
        name: "auditor".into(),
        staging_dir: InodeId::ROOT,
        shared: shared.clone(),
        defect: None,
        rng: Rng::new(0, 0),
    };
    client.read_everything().await?;
    // The check takes long and does not depend on the faults, so a quarter of the seeds run it.
    if seed % 8 < 2 {
        client.check_unlinked_file_readable().await?;
    }
    client.mount.unmount().await
}
