//! Chaos tests: a real cluster, with each process in its own network namespace, runs under many
//! kinds of faults and is then checked.
//!
//! A run consists of one cluster and several rounds. In each round, workers ([`worker`]) use three
//! mounts while the nemesis injects faults according to a schedule derived from the seed
//! ([`schedule`]). Then all faults end. Within fixed time limits the workers must make progress,
//! every node must be available, every chunk must be fully replicated, and everything that was
//! acknowledged must be readable (`audit`). The histories of the register workload must be
//! linearizable (`checker`). In [`run`], two S3 gateways suffer the same faults, and that workload
//! uses them as well as the mounts. In every run, chunks move between storage classes and files
//! expire (`lifecycle`), and the storage nodes are uneven and partly full (`growth`). Except under
//! gray faults, the schedule also starts and stops rebalances, and one that is left running must
//! end.
//!
//! During faults, operations may fail, but only within their deadline. The following always fail
//! the test: corrupt data, loss of acknowledged data, operations that exceed their deadline,
//! processes that cannot be killed or that exit unexpectedly, and panics.
//!
//! [`run_gray`] injects only [`gray`] faults, one at a time, and is stricter: a healthy mount must
//! get no error, and closed files must survive without a sync (`shared_dirs`).
//! [`run_with_copies`] adds a mirror and a backup schedule, and damages their [`copies`] as well.

mod audit;
mod checker;
pub mod copies;
mod damage;
pub mod gray;
mod growth;
pub mod journal;
mod lifecycle;
mod nemesis;
mod quota;
mod recovery;
mod register;
pub mod schedule;
mod shared_dirs;
mod snapshots;
mod tree;
pub mod worker;
mod workers;

use std::{collections::BTreeMap, fmt, time::Duration};

use anyhow::{Context as _, Result};

use crate::Cluster;

/// Settings of a run.
#[derive(Clone, Debug)]
pub struct ChaosSettings {
    /// Seed of the first round. Each further round adds 1. It also selects the disks of the
    /// cluster.
    pub seed: u64,
    /// Number of rounds on the same cluster.
    pub rounds: u64,
    /// Duration of the faults in each round.
    pub fault_duration: Duration,
    /// A fixed schedule for each round instead of the seeded one. Each fault is delayed until its
    /// preconditions hold.
    pub script: Option<Vec<schedule::ScheduledFault>>,
    /// Whether to print every fault.
    pub verbose: bool,
}

/// Results of a run.
#[derive(Clone, Default, Debug)]
pub struct ChaosReport {
    /// Violated guarantees; empty if the run passed.
    pub findings: Vec<String>,
    /// Number of faults of each kind.
    pub faults: BTreeMap<String, u64>,
    /// Number of notable events of each kind.
    pub event_counts: BTreeMap<String, u64>,
    /// Operations of the register workload: the total, and the number with an unknown outcome.
    pub operations: (usize, usize),
    /// Success and failure counts of each command (`cp`, `mv`, ...) of the directory tree,
    /// snapshot, quota, lifecycle and S3 workloads.
    pub command_counts: BTreeMap<String, (u64, u64)>,
    /// Files acknowledged in the directory tree workload and in the register workload.
    pub acknowledged: (usize, usize),
    /// Checked histories: the total, and the number for which the linearizability check was
    /// inconclusive.
    pub histories: (usize, usize),
    /// Number of completed rounds.
    pub rounds: u64,
    /// Longest time from the end of the faults until the cluster had recovered.
    pub recovery_time: Duration,
}

impl ChaosReport {
    /// Adds the results of another run.
    pub fn add(&mut self, other: Self) {
        self.findings.extend(other.findings);
        for (kind, count) in other.faults {
            *self.faults.entry(kind).or_default() += count;
        }
        for (kind, count) in other.event_counts {
            *self.event_counts.entry(kind).or_default() += count;
        }
        for (label, (succeeded, failed)) in other.command_counts {
            let sum = self.command_counts.entry(label).or_default();
            *sum = (sum.0 + succeeded, sum.1 + failed);
        }
        let sum = |a: (usize, usize), b: (usize, usize)| (a.0 + b.0, a.1 + b.1);
        self.operations = sum(self.operations, other.operations);
        self.acknowledged = sum(self.acknowledged, other.acknowledged);
        self.histories = sum(self.histories, other.histories);
        self.rounds += other.rounds;
        self.recovery_time = self.recovery_time.max(other.recovery_time);
    }
}

impl fmt::Display for ChaosReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let faults: u64 = self.faults.values().sum();
        writeln!(
            f,
            "{} rounds, {faults} faults, healed within {:.1} s",
            self.rounds,
            self.recovery_time.as_secs_f64()
        )?;
        for (kind, count) in &self.faults {
            writeln!(f, "  {kind:<22} {count:>5}")?;
        }
        let (operations, unknown) = self.operations;
        let (objects, inconclusive) = self.histories;
        writeln!(
            f,
            "{operations} register operations, {unknown} with an unknown outcome"
        )?;
        writeln!(
            f,
            "{objects} histories checked, {inconclusive} of them inconclusive"
        )?;
        for (label, (succeeded, failed)) in &self.command_counts {
            writeln!(f, "  {label:<22} {succeeded:>5} succeeded, {failed} failed")?;
        }
        let (tree_files, register_files) = self.acknowledged;
        writeln!(
            f,
            "files acknowledged: {tree_files} in the tree workload, {register_files} in the register \
             workload"
        )?;
        for (label, count) in &self.event_counts {
            writeln!(f, "  {label}: {count}")?;
        }
        writeln!(f, "{} findings", self.findings.len())?;
        self.findings
            .iter()
            .try_for_each(|finding| writeln!(f, "  FINDING: {finding}"))
    }
}

/// Nodes with small disks, and the size of these disks in bytes.
const SMALL_DISKS: [(&str, u64); 2] = [("storage-4", 768 << 20), ("meta-3", 256 << 20)];
/// The `timeout` option of the mounts. The deadline of an operation is four times as long.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(5);
/// The `timeout` option of the mounts under gray faults. It is longer than the pause that a
/// failover or a sick mount may cause, but shorter than many faults, so waiting for a fault to end
/// is an error.
const GRAY_MOUNT_TIMEOUT: Duration = Duration::from_secs(8);
/// Number of mounts.
const MOUNT_COUNT: usize = 3;
/// Number of S3 gateways in [`FaultMode::Mixed`].
const GATEWAY_COUNT: usize = 2;
/// The mounts that have a supervisor.
const SUPERVISED_MOUNTS: [&str; 2] = ["mnt-2", "mnt-3"];
/// The index of the mount with `write_behind`, which is the last one.
const WRITE_BEHIND_MOUNT: usize = 2;

/// The faults of a run, which also determine its cluster and its workloads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FaultMode {
    /// Crashes, partitions and damage, several at a time, in a cluster with S3 gateways.
    Mixed,
    /// Gray faults, one at a time.
    Gray,
    /// The faults of `Mixed`, with a mirror and a backup schedule whose data is damaged too.
    Copies,
}

/// Runs all rounds on a new cluster. Requires root and FUSE.
///
/// # Errors
/// The cluster does not come up, or something outside of the cluster fails.
pub fn run(settings: &ChaosSettings) -> Result<ChaosReport> {
    run_in_mode(settings, FaultMode::Mixed)
}

/// As [`run`], with [`gray`] faults.
///
/// # Errors
/// As [`run`].
pub fn run_gray(settings: &ChaosSettings) -> Result<ChaosReport> {
    run_in_mode(settings, FaultMode::Gray)
}

/// As [`run`], with [`copies`].
///
/// # Errors
/// As [`run`].
pub fn run_with_copies(settings: &ChaosSettings) -> Result<ChaosReport> {
    run_in_mode(settings, FaultMode::Copies)
}

fn run_in_mode(settings: &ChaosSettings, mode: FaultMode) -> Result<ChaosReport> {
    let storages = match mode {
        FaultMode::Mixed | FaultMode::Copies => growth::LARGE_NODES + 1,
        FaultMode::Gray => growth::LARGE_NODES,
    };
    let builder = Cluster::builder()
        .metas(3)
        .storages(storages)
        .storage_classes(&lifecycle::CLASSES[..storages])
        .network_namespaces_for_mounts(MOUNT_COUNT)
        .faults()
        .meta_flag("--session-lease", "12s")
        .meta_flag("--gc-grace", "5s")
        .meta_flag("--trash-retention", "2s")
        .meta_flag("--trim-grace", "5s")
        .meta_flag("--snapshot-threshold", "400");
    let (builder, timeout) = match mode {
        FaultMode::Mixed => (builder.gateways(GATEWAY_COUNT), MOUNT_TIMEOUT),
        FaultMode::Copies => (builder, MOUNT_TIMEOUT),
        FaultMode::Gray => (builder, GRAY_MOUNT_TIMEOUT),
    };
    let mut cluster = builder.build()?;
    for (name, bytes) in SMALL_DISKS {
        cluster.small_disk(name, bytes)?;
    }
    let hardware = growth::StorageHardware::new(&cluster, settings.seed, mode);
    hardware.install_first_disks(&mut cluster)?;
    cluster.start_all().context("start")?;
    let options = format!("timeout={}s", timeout.as_secs());
    let mounts = vec![
        cluster.mount_with(&format!("{options},short_circuit=on"))?,
        cluster.mount_supervised(&options)?,
        cluster.mount_supervised(&format!("{options},write_behind"))?,
    ];
    growth::write_old_files(&cluster, mounts[1].path()).context("write the old files")?;
    hardware
        .install_final_disks(&mut cluster)
        .context("install the final disks")?;
    let mut nemesis = nemesis::Nemesis::new(cluster, hardware, mounts, mode, settings.verbose)?;
    for round in 0..settings.rounds {
        nemesis.round(
            settings.seed + round,
            settings.fault_duration,
            settings.script.as_deref(),
        )?;
        if !nemesis.report.findings.is_empty() {
            break;
        }
    }
    nemesis.finish()
}
