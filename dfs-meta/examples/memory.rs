//! Measures the per-file memory cost of the metadata state: `scripts/meta-memory.sh [FILES]`.
//!
//! Creates single-chunk files through the real state machine, 1,000 per directory, and prints the
//! memory per file, the command throughput, and the time to write and read a snapshot. The snapshot
//! is read in a child process, so that its memory usage is that of a freshly started node. With a
//! second argument, the state is also saved to that path as a backup, and an administrator's
//! credentials for it to the same path with the extension `pem`.

use std::{
    fs::File,
    io::{BufReader, BufWriter, Write},
    path::Path,
    process::Command as Process,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use dfs_common::{
    ChunkId, ChunkRef, ChunkSlice, ClusterId, FileId, InodeId, NodeId, SessionId, Timestamp, Uuid,
    checksum::sha256,
    commit::{Edit, FileCommit, NewInode, NewLink},
    credential::{AccessScope, Capability, Role},
    node::NodeLiveness,
};
use dfs_daemon::backup;
use dfs_fsm::{ClusterSettings, Command, CommandBatch, CommandReply, FsOp, MetaState};
use dfs_rpc::security::{CERTIFICATE_LIFETIME_DEFAULT, CertificateIssuer, Credentials};

const PER_DIRECTORY: u64 = 1000;
/// Typical number of commands per log entry under load.
const BATCH: usize = 64;
const NODES: u32 = 6;
const SESSION: SessionId = SessionId(1);
const DAY_NS: i64 = 86_400_000_000_000;

fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.first().map(String::as_str) {
        Some("load") => load(
            Path::new(args.get(1).context("load FILE FILES")?),
            files(args.get(2))?,
        ),
        first => measure(
            files(first.map(str::to_owned).as_ref())?,
            args.get(1).map(Path::new),
        ),
    }
}

fn files(text: Option<&String>) -> Result<u64> {
    let files = text
        .map_or(Ok(1_000_000), |text| text.parse())
        .context("usage: memory [FILES [BACKUP]]")?;
    ensure!(
        files >= PER_DIRECTORY,
        "a meaningful result needs at least {PER_DIRECTORY} files"
    );
    Ok(files)
}

/// Returns the resident set size of this process in bytes.
fn resident_bytes() -> Result<u64> {
    let statm = std::fs::read_to_string("/proc/self/statm")?;
    let pages: u64 = statm.split(' ').nth(1).context("statm")?.parse()?;
    Ok(pages * 4096)
}

/// Returns the CPU time of this process in seconds.
fn cpu_seconds() -> Result<f64> {
    let text = std::fs::read_to_string("/proc/self/schedstat")?;
    let ns: f64 = text.split(' ').next().context("schedstat")?.parse()?;
    Ok(ns / 1e9)
}

/// Applies commands in batches with an advancing clock, as the leader does.
struct Driver {
    state: MetaState,
    now_ns: i64,
    seq: u64,
    commands: Vec<Command>,
    applied: u64,
    admin: Credentials,
}

impl Driver {
    fn new() -> Result<Self> {
        let now_ns = 1_700_000_000_000_000_000;
        let issuer = CertificateIssuer::generate(CERTIFICATE_LIFETIME_DEFAULT)?;
        let mut driver = Self {
            admin: issuer.issue("admin", Role::Admin, AccessScope::default(), Vec::new())?,
            state: MetaState::default(),
            now_ns,
            seq: 0,
            commands: Vec::new(),
            applied: 0,
        };
        driver.push(Command::InitCluster {
            cluster_id: ClusterId([1; 16]),
            settings: ClusterSettings::default(),
        })?;
        driver.push(Command::Security(issuer.bundle().clone().try_into()?))?;
        for n in 1..=NODES {
            driver.push(Command::RegisterNode {
                uuid: Uuid([u8::try_from(n)?; 16]),
                name: format!("storage-{n}"),
                address: format!("10.0.0.{n}:4000"),
                rack: String::new(),
                capacity_bytes: 1 << 44,
                incarnation: 1,
            })?;
        }
        driver.push(Command::OpenSession {
            client_id: Uuid([9; 16]),
            description: "measurement".into(),
            credential: driver.admin.credential(),
        })?;
        driver.flush()?;
        Ok(driver)
    }

    fn push(&mut self, command: Command) -> Result<()> {
        self.commands.push(command);
        if self.commands.len() == BATCH {
            self.flush()
        } else {
            Ok(())
        }
    }

    fn mutate(&mut self, op: FsOp) -> Result<()> {
        self.seq += 1;
        self.push(Command::Mutate {
            session: SESSION,
            seq: self.seq,
            acked: self.seq.saturating_sub(64),
            op,
        })
    }

    fn flush(&mut self) -> Result<()> {
        self.now_ns += 3_000_017;
        let commands = std::mem::take(&mut self.commands);
        self.applied += commands.len() as u64;
        for outcome in self.state.apply(&CommandBatch {
            now_ns: self.now_ns,
            commands,
        }) {
            if let Err(error) = outcome {
                bail!("{error}");
            }
        }
        Ok(())
    }

    /// Applies `op` in an entry of its own, and returns its reply.
    fn mutate_now(&mut self, op: FsOp) -> Result<CommandReply> {
        self.flush()?;
        self.seq += 1;
        let command = Command::Mutate {
            session: SESSION,
            seq: self.seq,
            acked: self.seq - 1,
            op,
        };
        let batch = CommandBatch {
            now_ns: self.now_ns,
            commands: vec![command],
        };
        Ok(self.state.apply(&batch).pop().context("no outcome")??)
    }

    /// Returns the new directory and the first of the inode numbers for its files.
    fn create_directory(&mut self, number: u64) -> Result<(InodeId, InodeId)> {
        let mkdir = FsOp::Mkdir {
            parent: InodeId::ROOT,
            name: format!("directory-{number:06}").into_bytes(),
            mode: 0o755,
            umask: 0,
            uid: 1000,
            gid: 1000,
        };
        let lease = FsOp::LeaseInodes {
            count: u32::try_from(PER_DIRECTORY)?,
        };
        match (self.mutate_now(mkdir)?, self.mutate_now(lease)?) {
            (CommandReply::Mutated { attr, .. }, CommandReply::InodesLeased { first }) => {
                Ok((attr.ino, first))
            }
            other => bail!("{other:?}"),
        }
    }

    fn create_file(&mut self, parent: InodeId, ino: InodeId, number: u64) -> Result<()> {
        let create = NewInode {
            link: NewLink::Exclusive,
            parent,
            name: name(number),
            mode: 0o644,
            uid: 1000,
            gid: 1000,
            btime: Timestamp::from_ns(self.now_ns),
            xattrs: Vec::new(),
            keeps_parent_mtime: false,
        };
        let first = u32::try_from(number % u64::from(NODES))?;
        let chunk = ChunkRef {
            id: ChunkId::derive(FileId::generate(ino), 0, 0),
            length: 4096,
            sha256: sha256(&number.to_be_bytes()),
            replicas: (0..3).map(|i| NodeId((first + i) % NODES + 1)).collect(),
            capability: Capability::NONE,
        };
        let data = ChunkSlice {
            chunk: 0,
            offset: 0,
            length: chunk.length,
        };
        let file = FileCommit {
            create: Some(create),
            chunks: vec![chunk],
            edits: vec![Edit::Append(data)],
            ..FileCommit::new(ino)
        };
        self.mutate(FsOp::Commit { files: vec![file] })
    }
}

fn name(number: u64) -> Vec<u8> {
    format!("part-{number:09}.bin").into_bytes()
}

fn measure(files: u64, backup_path: Option<&Path>) -> Result<()> {
    let before = resident_bytes()?;
    let mut driver = Driver::new()?;
    let started = Instant::now();
    let mut parents = Vec::new();
    let mut first_ino = 0;
    for number in 0..files {
        if number % PER_DIRECTORY == 0 {
            let (parent, first) = driver.create_directory(number / PER_DIRECTORY)?;
            parents.push(parent);
            first_ino = first.0;
        }
        let parent = *parents.last().context("a directory was created")?;
        driver.create_file(parent, InodeId(first_ino + number % PER_DIRECTORY), number)?;
    }
    driver.flush()?;
    let elapsed = started.elapsed();
    let cpu_time_s = cpu_seconds()?;
    let rss_growth = resident_bytes()? - before;
    println!(
        "{:<44} {:>10}",
        format!("memory per file ({files} files), bytes"),
        rss_growth / files
    );
    print_rate("file creation commands", driver.applied, elapsed);
    print_rate(
        "  by CPU time",
        driver.applied,
        Duration::from_secs_f64(cpu_time_s),
    );

    let path = std::env::temp_dir().join(format!("dfs-meta-memory-{}", std::process::id()));
    let result = snapshot(&driver.state, &path, files);
    std::fs::remove_file(&path).with_context(|| path.display().to_string())?;
    result?;
    backup_path.map_or(Ok(()), |path| backup(&driver, path))?;
    measure_node_failure(&mut driver)?;

    let removal_count = (files / 10).min(100_000);
    let started = Instant::now();
    remove(&mut driver, &parents, 0..removal_count)?;
    print_rate("removals without trash", removal_count, started.elapsed());
    driver.push(Command::SetTrashRetention {
        retention_ns: DAY_NS,
    })?;
    let before = resident_bytes()?;
    let started = Instant::now();
    remove(&mut driver, &parents, removal_count..2 * removal_count)?;
    print_rate("removals into the trash", removal_count, started.elapsed());
    let rss_growth = resident_bytes()?.saturating_sub(before);
    println!(
        "{:<44} {:>10}",
        "memory per trash entry, bytes",
        rss_growth / removal_count
    );
    Ok(())
}

/// Measures the reclassification after a node failure. Each command blocks all other mutations.
fn measure_node_failure(driver: &mut Driver) -> Result<()> {
    let replica_count = driver
        .state
        .node(NodeId(1))
        .context("registered above")?
        .chunk_count;
    for (from, health, what) in [
        (NodeLiveness::Alive, NodeLiveness::Dead, "dies"),
        (NodeLiveness::Dead, NodeLiveness::Alive, "returns"),
    ] {
        let started = Instant::now();
        let mut longest = Duration::ZERO;
        let mut command = Command::SetNodeHealth {
            node: NodeId(1),
            health,
            from,
        };
        loop {
            let command_started = Instant::now();
            driver.push(command)?;
            driver.flush()?;
            longest = longest.max(command_started.elapsed());
            if !driver.state.is_reclassifying() {
                break;
            }
            command = Command::Reclassify;
        }
        println!(
            "{:<44} {:>10.2}",
            format!("a node with {replica_count} chunks {what}, s"),
            started.elapsed().as_secs_f64()
        );
        println!(
            "{:<44} {:>10.3}",
            "  slowest command, s",
            longest.as_secs_f64()
        );
    }
    Ok(())
}

fn remove(driver: &mut Driver, parents: &[InodeId], numbers: std::ops::Range<u64>) -> Result<()> {
    for number in numbers {
        let parent = parents[usize::try_from(number / PER_DIRECTORY)?];
        driver.mutate(FsOp::Unlink {
            parent,
            name: name(number),
        })?;
    }
    driver.flush()
}

fn print_rate(what: &str, count: u64, elapsed: Duration) {
    println!(
        "{:<44} {:>10.0}",
        format!("{what}, per second"),
        count as f64 / elapsed.as_secs_f64()
    );
}

fn snapshot(state: &MetaState, path: &Path, files: u64) -> Result<()> {
    let started = Instant::now();
    let mut file = BufWriter::with_capacity(1 << 20, File::create(path)?);
    state.write_snapshot(&mut file)?;
    file.flush()?;
    println!(
        "{:<44} {:>10.2}",
        "snapshot write time, s",
        started.elapsed().as_secs_f64()
    );
    println!(
        "{:<44} {:>10}",
        "snapshot size per file, bytes",
        std::fs::metadata(path)?.len() / files
    );
    let mut child = Process::new(std::env::current_exe()?);
    let status = child
        .arg("load")
        .arg(path)
        .arg(files.to_string())
        .status()?;
    ensure!(status.success(), "reading the snapshot: {status}");
    Ok(())
}

/// Writes the state in the backup format.
fn backup(driver: &Driver, path: &Path) -> Result<()> {
    let settings = ClusterSettings::default();
    let counters = driver.state.counters();
    let head = backup::BackupHeader {
        cluster_id: ClusterId([1; 16]).to_string(),
        epoch: 1,
        created_ns: driver.now_ns,
        created_by: "measurement".into(),
        version: env!("CARGO_PKG_VERSION").into(),
        last_index: driver.applied,
        last_term: 1,
        chunk_size: settings.chunk_size,
        replication: settings.replication,
        write_quorum: settings.write_quorum,
        inodes: counters.inodes,
        chunks: counters.chunks,
        nodes: NODES.into(),
        pending: 0,
    };
    let mut file = BufWriter::with_capacity(1 << 20, File::create(path)?);
    backup::write(&mut file, &head, |out| driver.state.write_snapshot(out))?;
    file.flush()?;
    Ok(driver.admin.save(&path.with_extension("pem"))?)
}

fn load(path: &Path, files: u64) -> Result<()> {
    let before = resident_bytes()?;
    let started = Instant::now();
    let state =
        MetaState::read_snapshot(&mut BufReader::with_capacity(1 << 20, File::open(path)?))?;
    println!(
        "{:<44} {:>10.2}",
        "snapshot read time, s",
        started.elapsed().as_secs_f64()
    );
    println!("{:<44} {:>10.2}", "  CPU time, s", cpu_seconds()?);
    let rss_growth = resident_bytes()? - before;
    println!(
        "{:<44} {:>10}",
        "memory per file after restart, bytes",
        rss_growth / files
    );
    ensure!(state.counters().chunks == files, "{:?}", state.counters());
    Ok(())
}
