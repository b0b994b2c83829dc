//! The client workload, which uses the public API of dfs-client, and the checks that run during it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use dfs_client::{Client, Error, MknodOptions, NewFile, Options, RenameFlags};
use dfs_common::{Attr, ErrorCode, FileKind, InodeId, SetAttr};
use dfs_rpc::backoff::BackoffPolicy;
use dfs_tests::{
    history::{Call, Object, Operation, Outcome},
    rng::Rng,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::sleep;

use crate::world::{Ns, World};

/// Number of files that keep their names.
pub(crate) const REGISTERS: u32 = 4;
/// Number of directories whose entries change.
pub(crate) const DIRECTORIES: u32 = 3;
/// Number of names in each directory.
const NAMES: u8 = 3;
/// Number of concurrent operations of a client.
const WORKERS: u64 = 2;

/// State that all clients share, and that the run evaluates afterwards.
#[derive(Default, Debug)]
pub(crate) struct WorkloadState {
    inner: Mutex<WorkloadRecords>,
    /// Tells the clients to stop.
    pub(crate) stop: AtomicBool,
    values: AtomicU64,
}

#[derive(Default, Debug)]
pub(crate) struct WorkloadRecords {
    pub(crate) operations: Vec<Operation>,
    pub(crate) violations: Vec<String>,
    /// Checksums of all contents that a client may have committed.
    contents: BTreeSet<u64>,
    /// Checksum of the content of each file that never changes, by inode.
    immutable_checksums: BTreeMap<u64, u64>,
    pub(crate) registers: Vec<u64>,
    pub(crate) directories: Vec<u64>,
    /// Directory in which each client creates new files.
    staging_dirs: BTreeMap<String, u64>,
    pub(crate) reads: u64,
    pub(crate) failures: BTreeMap<String, u64>,
}

impl WorkloadState {
    pub(crate) fn lock(&self) -> MutexGuard<'_, WorkloadRecords> {
        self.inner.lock()
    }

    fn record_violation(&self, text: String) {
        self.lock().violations.push(text);
    }

    fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}

fn now() -> Ns {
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

/// Maps an error code to an outcome: definite if the operation can no longer take effect, otherwise
/// unknown.
fn outcome_of(code: ErrorCode) -> Outcome {
    match code {
        ErrorCode::NotFound => Outcome::Missing,
        ErrorCode::AlreadyExists => Outcome::Exists,
        _ => Outcome::Unknown,
    }
}

/// Connects to the cluster, with timeouts that suit the simulation.
pub(crate) async fn connect(meta: &[String], name: &str) -> Result<Client, Error> {
    let options = Options {
        description: name.to_owned(),
        deadline: Duration::from_secs(8),
        rpc_timeout: Duration::from_secs(2),
        connect_timeout: Duration::from_secs(1),
        retry: BackoffPolicy {
            initial: Duration::from_millis(100),
            max: Duration::from_secs(1),
        },
        memory_bytes: 16 << 20,
        ..Options::new(meta.to_vec())
    };
    Client::connect(options).await
}

/// Creates the files and directories that the clients use. No faults occur yet.
pub(crate) async fn prepare(
    dfs: &Client,
    shared: &WorkloadState,
    clients: &[String],
) -> Result<(), Error> {
    for index in 0..DIRECTORIES {
        let created = dfs
            .mkdir(InodeId::ROOT, format!("dir{index}").as_bytes(), 0o755, 0, 0)
            .await?;
        shared.lock().directories.push(created.ino.0);
    }
    for client in clients {
        let created = dfs
            .mkdir(
                InodeId::ROOT,
                format!("new-{client}").as_bytes(),
                0o755,
                0,
                0,
            )
            .await?;
        shared
            .lock()
            .staging_dirs
            .insert(client.clone(), created.ino.0);
    }
    for index in 0..REGISTERS {
        let name = format!("register{index}");
        let node = MknodOptions {
            kind: FileKind::File,
            mode: 0o644,
            uid: 0,
            gid: 0,
            rdev: 0,
        };
        let created = dfs.mknod(InodeId::ROOT, name.as_bytes(), node).await?;
        shared.lock().registers.push(created.ino.0);
    }
    Ok(())
}

/// Runs a client process.
pub(crate) async fn client(meta: Vec<String>, name: String, seed: u64, shared: Arc<WorkloadState>) {
    let dfs = loop {
        match connect(&meta, &name).await {
            Ok(dfs) => break dfs,
            Err(_) if shared.stopped() => return,
            Err(_) => sleep(Duration::from_millis(500)).await,
        }
    };
    let mut workers = Vec::new();
    for worker in 0..WORKERS {
        let client = WorkloadClient {
            dfs: dfs.clone(),
            name: format!("{name}.{worker}"),
            staging_dir: shared.lock().staging_dirs[&name],
            shared: shared.clone(),
            rng: Rng::new(seed, 100 + worker),
        };
        workers.push(tokio::spawn(client.work()));
    }
    for worker in workers {
        if let Err(error) = worker.await
            && error.is_panic()
        {
            shared.record_violation(format!("client {name} panicked: {error}"));
        }
    }
    dfs.close().await;
}

struct WorkloadClient {
    dfs: Client,
    name: String,
    staging_dir: u64,
    shared: Arc<WorkloadState>,
    rng: Rng,
}

impl WorkloadClient {
    async fn work(mut self) {
        while !self.shared.stopped() {
            let pause = self.rng.range(5, 250);
            sleep(Duration::from_millis(pause)).await;
            match self.rng.below(12) {
                0 | 1 => self.write_register().await,
                2 | 3 => self.read_register().await,
                4 | 5 => self.put().await,
                6 => self.unlink().await,
                7 => self.rename().await,
                8 => self.make().await,
                9 => self.list().await,
                _ => self.lookup().await,
            }
        }
    }

    fn new_content(&mut self) -> Vec<u8> {
        let id = self.shared.values.fetch_add(1, Ordering::Relaxed);
        let length = match self.rng.below(10) {
            0 => self.rng.range(60_000, 140_000),
            1 | 2 => self.rng.range(2_000, 60_000),
            _ => self.rng.range(20, 2_000),
        };
        let mut bytes = Vec::with_capacity(length as usize + 8);
        let mut fill = Rng::new(id, 77);
        while bytes.len() < length as usize {
            bytes.extend_from_slice(&fill.next().to_le_bytes());
        }
        self.shared.lock().contents.insert(digest(&bytes));
        bytes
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

    fn record_failure(&self, operation: &str, error: &Error) {
        *self
            .shared
            .lock()
            .failures
            .entry(format!("{operation}: {:?}", error.code()))
            .or_default() += 1;
        if World::with(World::keeps_trace_text) == Some(true) {
            trace(&format!("{} {operation} failed: {error}", self.name));
        }
    }

    fn directory(&mut self) -> (Object, InodeId) {
        let index = self.rng.below(u64::from(DIRECTORIES));
        (
            Object::Directory(index as u32),
            InodeId(self.shared.lock().directories[index as usize]),
        )
    }

    fn name(&mut self) -> u8 {
        self.rng.below(u64::from(NAMES)) as u8
    }

    async fn write_register(&mut self) {
        let index = self.rng.below(u64::from(REGISTERS));
        let ino = InodeId(self.shared.lock().registers[index as usize]);
        let bytes = self.new_content();
        let value = digest(&bytes);
        let writer = match self.dfs.open_writer(ino, true).await {
            Ok(writer) => writer,
            Err(error) => return self.record_failure("open to write", &error),
        };
        if let Err(error) = writer.write_at(0, &bytes).await {
            return self.record_failure("write", &error);
        }
        let operation_index = self.begin(Object::Register(index as u32), Call::Write { value });
        let committed = if self.rng.once_in(2) {
            writer.commit(SetAttr::default()).await
        } else {
            writer.commit_and_finish(SetAttr::default()).await
        };
        let outcome = match committed {
            Ok(_) => Outcome::Done,
            Err(error) => {
                self.record_failure("publish", &error);
                Outcome::Unknown
            }
        };
        self.end(operation_index, outcome);
    }

    async fn read_register(&mut self) {
        let index = self.rng.below(u64::from(REGISTERS));
        let ino = InodeId(self.shared.lock().registers[index as usize]);
        let called = now();
        let outcome = match self.read_content(ino).await {
            Ok((value, opened)) => {
                let operation = Operation {
                    object: Object::Register(index as u32),
                    call: Call::Read,
                    called,
                    returned: opened,
                    outcome: Outcome::Value(value),
                    client: self.name.clone(),
                };
                trace(&operation.to_string());
                self.shared.lock().operations.push(operation);
                return;
            }
            Err(error) => error,
        };
        self.record_failure("read", &outcome);
        if outcome.code() == ErrorCode::NotFound {
            self.shared.record_violation(format!(
                "{} finds register {index} missing: {outcome}",
                self.name
            ));
        }
    }

    /// Reads the current content of a file. Returns its checksum and the time at which the version
    /// was chosen.
    async fn read_content(&self, ino: InodeId) -> Result<(u64, Ns), Error> {
        let reader = self.dfs.open_reader(ino).await?;
        let opened = now();
        let length = usize::try_from(reader.size()).unwrap_or(usize::MAX);
        let bytes = reader.read_at(0, length).await?.concat();
        let value = digest(&bytes);
        let mut shared = self.shared.lock();
        shared.reads += 1;
        if bytes.len() != length || (value != 0 && !shared.contents.contains(&value)) {
            let name = &self.name;
            shared.violations.push(format!(
                "{name} read {} of {length} bytes of inode {ino} that no client wrote, at \
                 {opened}",
                bytes.len()
            ));
        }
        Ok((value, opened))
    }

    /// Creates a complete file with a unique name.
    async fn new_file(&mut self) -> Result<(Vec<u8>, Attr), Error> {
        let name = format!("{}-{:x}", self.name, self.rng.next());
        let bytes = self.new_content();
        let file = NewFile {
            mode: 0o644,
            uid: 0,
            gid: 0,
            exclusive: true,
        };
        let created = self
            .dfs
            .create(InodeId(self.staging_dir), name.as_bytes(), file)
            .await?;
        self.shared
            .lock()
            .immutable_checksums
            .insert(created.attr.ino.0, digest(&bytes));
        let writer = self.dfs.open_new_writer(&created).await?;
        // Write in pieces, as applications do.
        let middle = self.rng.below(bytes.len() as u64) as usize;
        writer.write_at(0, &bytes[..middle]).await?;
        writer.write_at(middle as u64, &bytes[middle..]).await?;
        let attr = writer.commit_and_finish(SetAttr::default()).await?;
        Ok((name.into_bytes(), attr))
    }

    async fn put(&mut self) {
        let (object, dir) = self.directory();
        let name = self.name();
        let (new, attr) = match self.new_file().await {
            Ok(new) => new,
            Err(error) => return self.record_failure("new file", &error),
        };
        let operation_index = self.begin(
            object,
            Call::Put {
                name,
                ino: attr.ino.0,
            },
        );
        let renamed = self
            .dfs
            .rename(
                InodeId(self.staging_dir),
                &new,
                dir,
                &[b'a' + name],
                RenameFlags::default(),
            )
            .await;
        let outcome = match renamed {
            Ok(()) => Outcome::Done,
            Err(error) => {
                self.record_failure("put", &error);
                if error.code() == ErrorCode::NotFound {
                    self.shared
                        .record_violation(format!("{}: a new file is missing: {error}", self.name));
                }
                Outcome::Unknown
            }
        };
        self.end(operation_index, outcome);
    }

    async fn unlink(&mut self) {
        let (object, dir) = self.directory();
        let name = self.name();
        let operation_index = self.begin(object, Call::Unlink { name });
        let outcome = match self.dfs.unlink(dir, &[b'a' + name]).await {
            Ok(_) => Outcome::Done,
            Err(error) => {
                self.record_failure("unlink", &error);
                outcome_of(error.code())
            }
        };
        self.end(operation_index, outcome);
    }

    async fn rename(&mut self) {
        let (object, dir) = self.directory();
        let from = self.name();
        let to = (from + 1 + self.rng.below(u64::from(NAMES) - 1) as u8) % NAMES;
        let (no_replace, exchange) =
            [(false, false), (true, false), (false, true)][self.rng.below(3) as usize];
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
        };
        let outcome = match self
            .dfs
            .rename(dir, &[b'a' + from], dir, &[b'a' + to], flags)
            .await
        {
            Ok(()) => Outcome::Done,
            Err(error) => {
                self.record_failure("rename", &error);
                outcome_of(error.code())
            }
        };
        self.end(operation_index, outcome);
    }

    async fn make(&mut self) {
        let (object, dir) = self.directory();
        let name = self.name();
        let node = MknodOptions {
            kind: FileKind::File,
            mode: 0o600,
            uid: 0,
            gid: 0,
            rdev: 0,
        };
        let operation_index = self.begin(object, Call::Make { name });
        let outcome = match self.dfs.mknod(dir, &[b'a' + name], node).await {
            Ok(attr) => {
                self.shared.lock().immutable_checksums.insert(attr.ino.0, 0);
                Outcome::Made(attr.ino.0)
            }
            Err(error) => {
                self.record_failure("make", &error);
                outcome_of(error.code())
            }
        };
        self.end(operation_index, outcome);
    }

    async fn list(&mut self) {
        let (object, dir) = self.directory();
        let called = now();
        match self.dfs.readdir(dir, b"", 100, false).await {
            Ok(page) => {
                let names = page
                    .entries
                    .iter()
                    .map(|e| (e.name.first().map_or(0, |c| c - b'a'), e.ino.0))
                    .collect();
                self.record(object, Call::List, called, Outcome::Names(names));
            }
            Err(error) => self.record_failure("list", &error),
        }
    }

    async fn lookup(&mut self) {
        let (object, dir) = self.directory();
        let name = self.name();
        let called = now();
        let attr = match self.dfs.lookup(dir, &[b'a' + name]).await {
            Ok(attr) => attr,
            Err(error) => {
                self.record_failure("look up", &error);
                if error.code() == ErrorCode::NotFound {
                    self.record(object, Call::Lookup { name }, called, Outcome::Missing);
                }
                return;
            }
        };
        self.record(
            object,
            Call::Lookup { name },
            called,
            Outcome::Found(attr.ino.0),
        );
        match self.read_content(attr.ino).await {
            Ok((value, _)) => self.check_immutable(attr.ino, value),
            // The file was replaced or removed in the meantime.
            Err(error) => self.record_failure("read found", &error),
        }
    }

    fn check_immutable(&self, ino: InodeId, value: u64) {
        let mut shared = self.shared.lock();
        let expected = shared.immutable_checksums.get(&ino.0).copied();
        if expected.is_some_and(|expected| expected != value) {
            let name = &self.name;
            shared.violations.push(format!(
                "{name} read {value:x} in inode {ino}, which holds {expected:x?}"
            ));
        }
    }
}

/// Reads everything once more after the recovery. Any failure counts.
pub(crate) async fn audit(meta: &[String], shared: &Arc<WorkloadState>) -> Result<(), Error> {
    let dfs = connect(meta, "auditor").await?;
    let client = WorkloadClient {
        dfs: dfs.clone(),
        name: "auditor".into(),
        staging_dir: 0,
        shared: shared.clone(),
        rng: Rng::new(0, 0),
    };
    for index in 0..REGISTERS {
        let ino = InodeId(shared.lock().registers[index as usize]);
        let called = now();
        let (value, _) = client.read_content(ino).await?;
        client.record(
            Object::Register(index),
            Call::Read,
            called,
            Outcome::Value(value),
        );
    }
    for index in 0..DIRECTORIES {
        let dir = InodeId(shared.lock().directories[index as usize]);
        let called = now();
        let page = dfs.readdir(dir, b"", 100, false).await?;
        let names = page
            .entries
            .iter()
            .map(|e| (e.name.first().map_or(0, |c| c - b'a'), e.ino.0))
            .collect();
        client.record(
            Object::Directory(index),
            Call::List,
            called,
            Outcome::Names(names),
        );
        for entry in page.entries {
            let (value, _) = client.read_content(entry.ino).await?;
            client.check_immutable(entry.ino, value);
        }
    }
    let staging_dirs: Vec<u64> = shared.lock().staging_dirs.values().copied().collect();
    for dir in staging_dirs {
        for entry in dfs.readdir(InodeId(dir), b"", 4096, false).await?.entries {
            let (value, _) = client.read_content(entry.ino).await?;
            client.check_immutable(entry.ino, value);
        }
    }
    check_pinned_version_readable(&dfs, shared).await?;
    dfs.close().await;
    Ok(())
}

/// Checks that an open version stays readable after it was replaced, for longer than the GC grace
/// period.
async fn check_pinned_version_readable(
    dfs: &Client,
    shared: &Arc<WorkloadState>,
) -> Result<(), Error> {
    let ino = InodeId(shared.lock().registers[0]);
    let write = async |bytes: &[u8]| {
        let writer = dfs.open_writer(ino, true).await?;
        writer.write_at(0, bytes).await?;
        writer.commit_and_finish(SetAttr::default()).await
    };
    let old = vec![0x5a; 3000];
    write(&old).await?;
    let reader = dfs.open_reader(ino).await?;
    write(b"new").await?;
    sleep(Duration::from_secs(20)).await;
    match reader.read_at(0, old.len()).await {
        Ok(bytes) if bytes.concat() == old => Ok(()),
        Ok(_) => {
            shared.record_violation("an open version changed its bytes".into());
            Ok(())
        }
        Err(error) => {
            shared.record_violation(format!("an open version lost its bytes: {error}"));
            Ok(())
        }
    }
}
