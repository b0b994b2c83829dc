//! Chaos tests: a real cluster, with each process in its own network namespace, runs under many
//! kinds of faults and is then checked.
//!
//! A run consists of one cluster and several rounds. In each round, workers ([`worker`]) use two
//! mounts while the nemesis injects faults according to a schedule derived from the seed
//! ([`schedule`]). Then all faults end. Within fixed time limits the workers must make progress,
//! every node must be available, every chunk must be fully replicated, and everything that was
//! acknowledged must be readable (`audit`). The histories of small files must be linearizable
//! (`checker`).
//!
//! During faults, operations may fail, but only within their deadline. Never allowed are wrong
//! bytes, loss of acknowledged data, operations that exceed their deadline, processes that cannot
//! be killed or that exit on their own, and panics.

mod audit;
mod damage;
mod nemesis;
pub mod journal;
mod checker;
mod recovery;
mod register;
pub mod schedule;
mod tree;
mod workers;
pub mod worker;

use std::{collections::BTreeMap, fmt, time::Duration};

use anyhow::{Context as _, Result};

use crate::Cluster;

/// Settings of a run.
#[derive(Clone, Debug)]
pub struct ChaosSettings {
    /// Seed of the first round. Each further round adds 1.
    pub seed: u64,
    /// Number of rounds on the same cluster.
    pub rounds: u64,
    /// Duration of the faults in each round.
    pub round: Duration,
    /// A fixed schedule for each round instead of the seeded one. Each fault waits until it is
    /// possible.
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
    pub remarks: BTreeMap<String, u64>,
    /// Number of operations on small files, and how many of them have an unknown outcome.
    pub operations: (usize, usize),
    /// Steps on trees by program: how many succeeded and how many failed.
    pub steps: BTreeMap<String, (u64, u64)>,
    /// Number of acknowledged files in trees, and of acknowledged small files.
    pub acknowledged: (usize, usize),
    /// Number of objects whose histories were checked, and how many of these were too long to decide.
    pub histories: (usize, usize),
    /// Number of completed rounds.
    pub rounds: u64,
    /// Longest time from the end of the faults until the cluster had recovered.
    pub healed_in: Duration,
}

impl ChaosReport {
    /// Adds the results of another run.
    pub fn add(&mut self, other: Self) {
        self.findings.extend(other.findings);
        for (kind, count) in other.faults {
            *self.faults.entry(kind).or_default() += count;
        }
        for (kind, count) in other.remarks {
            *self.remarks.entry(kind).or_default() += count;
        }
        for (what, (succeeded, failed)) in other.steps {
            let sum = self.steps.entry(what).or_default();
            *sum = (sum.0 + succeeded, sum.1 + failed);
        }
        let sum = |a: (usize, usize), b: (usize, usize)| (a.0 + b.0, a.1 + b.1);
        self.operations = sum(self.operations, other.operations);
        self.acknowledged = sum(self.acknowledged, other.acknowledged);
        self.histories = sum(self.histories, other.histories);
        self.rounds += other.rounds;
        self.healed_in = self.healed_in.max(other.healed_in);
    }
}

impl fmt::Display for ChaosReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let faults: u64 = self.faults.values().sum();
        writeln!(
            f,
            "{} rounds, {faults} faults, healed within {:.1} s",
            self.rounds,
            self.healed_in.as_secs_f64()
        )?;
        for (kind, count) in &self.faults {
            writeln!(f, "  {kind:<22} {count:>5}")?;
        }
        let (operations, unknown) = self.operations;
        let (objects, undecided) = self.histories;
        writeln!(
            f,
            "{operations} operations on small files, {unknown} with an unknown outcome"
        )?;
        writeln!(
            f,
            "{objects} histories checked, {undecided} of them too long to decide"
        )?;
        for (what, (succeeded, failed)) in &self.steps {
            writeln!(f, "  {what:<22} {succeeded:>5} succeeded, {failed} failed")?;
        }
        let (in_trees, small) = self.acknowledged;
        writeln!(
            f,
            "{in_trees} files of trees and {small} small files acknowledged"
        )?;
        for (what, count) in &self.remarks {
            writeln!(f, "  {what}: {count}")?;
        }
        writeln!(f, "{} findings", self.findings.len())?;
        self.findings
            .iter()
            .try_for_each(|finding| writeln!(f, "  FINDING: {finding}"))
    }
}

/// Nodes with small disks, and the size of these disks in bytes.
const SMALL_DISKS: [(&str, u64); 2] = [("storage-4", 768 << 20), ("meta-3", 256 << 20)];
/// Timeout of the mounts. An operation may take four times as long.
const DEADLINE: Duration = Duration::from_secs(5);
/// The mount that has a supervisor.
const SUPERVISED: &str = "mnt-2";

/// Runs all rounds on a new cluster. Requires root and FUSE.
///
/// # Errors
/// The cluster does not come up, or something outside of the cluster fails.
pub fn run(settings: &ChaosSettings) -> Result<ChaosReport> {
    let builder = Cluster::builder()
        .metas(3)
        .storages(4)
        .machines(2)
        .faults()
        .meta_flag("--session-lease", "12s")
        .meta_flag("--gc-grace", "5s")
        .meta_flag("--trash-retention", "2s")
        .meta_flag("--trim-grace", "5s")
        .meta_flag("--snapshot-threshold", "400");
    let mut cluster = builder.describe()?;
    for (name, bytes) in SMALL_DISKS {
        cluster.small_disk(name, bytes)?;
    }
    cluster.start_all().context("start")?;
    let options = format!("attr_timeout=0,timeout={}s", DEADLINE.as_secs());
    let mounts = vec![
        cluster.mount_with(&options)?,
        cluster.mount_supervised(&options)?,
    ];
    let mut nemesis = nemesis::Nemesis::new(cluster, mounts, settings.verbose)?;
    for round in 0..settings.rounds {
        nemesis.round(
            settings.seed + round,
            settings.round,
            settings.script.as_deref(),
        )?;
        if !nemesis.report.findings.is_empty() {
            break;
        }
    }
    nemesis.finish()
}
