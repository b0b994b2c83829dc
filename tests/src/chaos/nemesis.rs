//! Executes the schedule of a round: injects the faults, ends them in time, and supervises all
//! processes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};

use super::{
    ChaosReport, FaultMode, SMALL_DISKS, SUPERVISED_MOUNTS,
    copies::CopySites,
    damage,
    gray::{GrayFault, GrayFaultHistory},
    growth::StorageHardware,
    journal,
    schedule::{self, ClusterShape, Fault, ScheduledFault},
    shared_dirs,
    workers::Workers,
};
use crate::{
    Cluster, Mount, logs, mount,
    network::{self, Direction},
    process::{self, Process},
    wait,
};

/// Interval between supervision steps.
const TICK: Duration = Duration::from_millis(50);
/// Delay before a process that exited on its own is started again.
const RESTART_DELAY: Duration = Duration::from_millis(700);
/// Time after a full disk is freed during which its process may still exit with a disk-full error.
const EXIT_GRACE: Duration = Duration::from_secs(5);
/// Longest time until a process is gone after `kill -9`.
const KILL_TIMEOUT: Duration = Duration::from_secs(20);
/// Longest time that it takes to fill the cluster.
const FILL_TIMEOUT: Duration = Duration::from_secs(180);

/// Sends a signal to a process that may have ended in the meantime.
fn signal_if_running(pid: u32, signal: i32) -> Result<()> {
    match process::send(pid, signal) {
        Err(_) if !Path::new(&format!("/proc/{pid}")).exists() => Ok(()),
        outcome => outcome,
    }
}

/// The action that ends a fault.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Recovery {
    Start(String),
    Continue(String),
    Heal(u64),
    Free(String),
    RestoreSpeed(String),
    FreeCluster,
}

/// The cluster, its mounts, and the faults currently in effect.
pub(super) struct Nemesis {
    // Declared before the cluster, so that the mounts are dropped before their servers.
    mounts: Vec<Mount>,
    pub(super) cluster: Cluster,
    pub(super) report: ChaosReport,
    pub(super) workers: Workers,
    pub(super) gray_faults: GrayFaultHistory,
    /// Present during a round of [`FaultMode::Copies`].
    pub(super) copies: Option<CopySites>,
    hardware: StorageHardware,
    mode: FaultMode,
    shape: ClusterShape,
    recoveries: Vec<(Instant, Recovery)>,
    cuts: BTreeMap<u64, Vec<(String, String)>>,
    stopped: BTreeSet<String>,
    /// For each process, the time until which an exit is expected and is not a finding.
    may_exit_until: BTreeMap<String, Instant>,
    /// Metadata nodes whose log was corrupted, and which may therefore fail to start.
    damaged: BTreeSet<String>,
    /// Mounts that have worked since their last start.
    mounted: BTreeSet<String>,
    start_time: Instant,
    verbose: bool,
}

impl Nemesis {
    pub(super) fn new(
        cluster: Cluster,
        hardware: StorageHardware,
        mounts: Vec<Mount>,
        mode: FaultMode,
        verbose: bool,
    ) -> Result<Self> {
        let names = |kind: &str, count: usize| (1..=count).map(|i| format!("{kind}-{i}")).collect();
        let small_disks = SMALL_DISKS
            .iter()
            .map(|(name, _)| (*name).to_owned())
            .collect();
        let shape = ClusterShape {
            metas: names("meta", 3),
            storages: names("storage", cluster.storage_addresses().len()),
            mounts: names("mnt", mounts.len()),
            gateways: names("s3", cluster.gateway_addresses().len()),
            supervised: SUPERVISED_MOUNTS.map(str::to_owned).into(),
            small_disks,
        };
        let paths = mounts.iter().map(|mount| mount.path().to_owned()).collect();
        let workers = Workers::new(cluster.scratch()?, paths);
        Ok(Self {
            mounts,
            cluster,
            report: ChaosReport::default(),
            workers,
            gray_faults: GrayFaultHistory::default(),
            copies: None,
            hardware,
            mode,
            shape,
            recoveries: Vec::new(),
            cuts: BTreeMap::new(),
            stopped: BTreeSet::new(),
            may_exit_until: BTreeMap::new(),
            damaged: BTreeSet::new(),
            mounted: BTreeSet::new(),
            start_time: Instant::now(),
            verbose,
        })
    }

    pub(super) fn log(&self, text: &str) {
        if self.verbose {
            println!("{:>8.2} {text}", self.start_time.elapsed().as_secs_f64());
        }
    }

    pub(super) fn record_finding(&mut self, text: String) {
        println!(
            "{:>8.2} FINDING: {text}",
            self.start_time.elapsed().as_secs_f64()
        );
        self.report.findings.push(text);
    }

    fn record_event(&mut self, text: &str) {
        self.log(text);
        *self.report.event_counts.entry(text.to_owned()).or_default() += 1;
    }

    /// Runs one round: work under faults, then recovery and evaluation.
    pub(super) fn round(
        &mut self,
        seed: u64,
        length: Duration,
        script: Option<&[ScheduledFault]>,
    ) -> Result<()> {
        println!("round of seed {seed}");
        let erasure = ["2+1", "2+2"][(seed % 2) as usize];
        self.cluster
            .dfsctl_ok(&["erasure", "set", erasure, "--after", "0", "--yes"])?;
        if self.mode == FaultMode::Copies {
            self.copies = Some(CopySites::start(&self.cluster)?);
        }
        self.workers.start(&self.cluster, self.mode, seed)?;
        let mut start_time = Instant::now();
        for scheduled in script.map_or_else(
            || match self.mode {
                FaultMode::Mixed => schedule::plan(seed, &self.shape, length),
                FaultMode::Copies => schedule::plan_with_copies(seed, &self.shape, length),
                FaultMode::Gray => schedule::plan_gray(seed, &self.shape, length),
            },
            <[ScheduledFault]>::to_vec,
        ) {
            while start_time.elapsed() < scheduled.at {
                self.tick()?;
            }
            let due = Instant::now();
            while !self
                .inject(&scheduled)
                .with_context(|| scheduled.fault.to_string())?
                && script.is_some()
            {
                ensure!(
                    due.elapsed() < wait::TIMEOUT,
                    "never possible: {}",
                    scheduled.fault
                );
                self.tick()?;
            }
            // Delay the rest of the script too, so that no fault is cut short and no gray faults
            // overlap.
            if script.is_some() || self.mode == FaultMode::Gray {
                start_time += due.elapsed();
            }
        }
        // A gray fault excuses errors for its whole duration, so it is never cut short.
        while start_time.elapsed() < length
            || (self.mode == FaultMode::Gray && !self.recoveries.is_empty())
        {
            self.tick()?;
        }
        self.log("the faults end");
        for recovery in std::mem::take(&mut self.recoveries) {
            self.recover(recovery.1)?;
        }
        self.await_recovery()?;
        self.report.rounds += 1;
        Ok(())
    }

    /// One step: waits briefly, ends faults that are due, and checks all processes and workers.
    pub(super) fn tick(&mut self) -> Result<()> {
        thread::sleep(TICK);
        let now = Instant::now();
        let (due, rest) = std::mem::take(&mut self.recoveries)
            .into_iter()
            .partition(|(at, _)| *at <= now);
        self.recoveries = rest;
        let due: Vec<(Instant, Recovery)> = due;
        for (_, recovery) in due {
            self.recover(recovery)?;
        }
        self.supervise()?;
        for hang in self.workers.hangs() {
            self.record_finding(hang);
        }
        Ok(())
    }

    fn process(&mut self, name: &str) -> &mut Process {
        match self.shape.mounts.iter().position(|known| known == name) {
            Some(at) => self.mounts[at].process_mut(),
            None => self.cluster.node(name),
        }
    }

    fn is_up(&mut self, name: &str) -> bool {
        self.process(name).pid().is_some()
    }

    fn schedule_recovery(&mut self, after: Duration, recovery: Recovery) {
        self.recoveries.push((Instant::now() + after, recovery));
    }

    /// Injects a fault. Returns `false` if its preconditions do not hold.
    fn inject(&mut self, scheduled: &ScheduledFault) -> Result<bool> {
        let injected = match &scheduled.fault {
            Fault::Kill(name) => self.kill(name, scheduled.duration)?,
            Fault::KillAll => self.kill_all(scheduled.duration)?,
            Fault::KillLeader => match self.leader() {
                Some(name) => self.kill(&name, scheduled.duration)?,
                None => false,
            },
            Fault::KillServing(name) => self.kill_serving(name)?,
            Fault::Stop(name) => self.stop(name, scheduled.duration)?,
            Fault::StopLeader => match self.leader() {
                Some(name) => self.stop(&name, scheduled.duration)?,
                None => false,
            },
            Fault::Cut {
                host,
                direction,
                others,
            } => self.cut(host, *direction, others, scheduled)?,
            Fault::Fill(name) => self.fill(name, scheduled.duration)?,
            Fault::FlipChunks(name) => {
                self.damage_disks(name, scheduled.salt, damage::flip_chunks)?
            }
            Fault::CutChunks(name) => {
                self.damage_disks(name, scheduled.salt, damage::truncate_chunks)?
            }
            Fault::RemoveChunks(name) => {
                self.damage_disks(name, scheduled.salt, damage::remove_chunks)?
            }
            Fault::Copy(fault) => {
                let copies = self.copies.as_mut().context("this mode has no copies")?;
                let retained = copies.check_retention();
                let injected = copies.inject(*fault, scheduled.salt)?;
                if let Err(error) = retained {
                    self.record_finding(format!("{error:#}"));
                }
                injected
            }
            Fault::WipeStorage(name) => {
                let dirs = self.hardware.data_dirs(name)?.to_vec();
                self.wipe(name, &dirs, scheduled.duration)?
            }
            Fault::WipeMeta(name) => {
                let dirs = [self.cluster.data_dir(name)];
                self.wipe(name, &dirs, scheduled.duration)?
            }
            Fault::FlipLog(name) => self.damage_log(name, scheduled, damage::flip_log)?,
            Fault::CutLog(name) => self.damage_log(name, scheduled, damage::truncate_log)?,
            Fault::StartRebalance => self.request_rebalance("start")?,
            Fault::StopRebalance => self.request_rebalance("stop")?,
            Fault::Gray(fault) => self.inject_gray(fault, scheduled)?,
        };
        let duration = scheduled.duration.as_secs_f64();
        if injected {
            *self
                .report
                .faults
                .entry(scheduled.fault.kind().to_owned())
                .or_default() += 1;
            self.log(&format!("{} ({duration:.1} s)", scheduled.fault));
        } else {
            self.log(&format!("not possible now: {}", scheduled.fault));
        }
        Ok(injected)
    }

    fn inject_gray(&mut self, fault: &GrayFault, scheduled: &ScheduledFault) -> Result<bool> {
        let start = journal::now();
        let duration = scheduled.duration;
        let storages = self.shape.storages.clone();
        let hosts = [&self.shape.metas[..], &storages, &self.shape.mounts].concat();
        let injected = match fault {
            GrayFault::SilentLeader => match self.leader() {
                Some(name) => self.cut(&name, Direction::Both, &hosts, scheduled)?,
                None => false,
            },
            GrayFault::SilentStorage(name) => self.cut(name, Direction::Both, &hosts, scheduled)?,
            GrayFault::MetadataOnly(name) => {
                self.cut(name, Direction::Both, &storages, scheduled)?
            }
            GrayFault::FrozenMount(name) => self.stop(name, duration)?,
            GrayFault::SlowLink(name) => {
                self.cluster.network()?.slow_down(name, 1)?;
                self.schedule_recovery(duration, Recovery::RestoreSpeed(name.clone()));
                true
            }
            GrayFault::FullCluster => {
                self.fill_cluster()?;
                self.schedule_recovery(duration, Recovery::FreeCluster);
                true
            }
        };
        if injected {
            let end = journal::now() + u64::try_from(duration.as_nanos())?;
            self.gray_faults.record(fault, start, end);
        }
        Ok(injected)
    }

    fn kill(&mut self, name: &str, downtime: Duration) -> Result<bool> {
        if !self.is_up(name) {
            return Ok(false);
        }
        self.kill_and_wait(name)?;
        self.schedule_recovery(downtime, Recovery::Start(name.to_owned()));
        Ok(true)
    }

    /// Kills a process with `kill -9`. It is a finding if the process does not end.
    fn kill_and_wait(&mut self, name: &str) -> Result<()> {
        self.stopped.remove(name);
        self.mounted.remove(name);
        // Kill the supervisor first. Otherwise it would replace each serving process that ends.
        let children = self.process(name).children();
        let process = self.process(name);
        process.signal(libc::SIGKILL)?;
        for child in children {
            signal_if_running(child, libc::SIGKILL)?;
        }
        let process = self.process(name);
        if let Err(error) = process.exit_within(KILL_TIMEOUT) {
            self.record_finding(format!("{name} is not gone after kill -9: {error}"));
        }
        Ok(())
    }

    fn kill_all(&mut self, downtime: Duration) -> Result<bool> {
        for name in [self.shape.metas.clone(), self.shape.storages.clone()].concat() {
            self.kill(&name, downtime)?;
        }
        Ok(true)
    }

    fn kill_serving(&mut self, name: &str) -> Result<bool> {
        if !self.is_up(name) || self.stopped.contains(name) || !self.mounted.contains(name) {
            return Ok(false);
        }
        let children = self.process(name).children();
        for child in &children {
            signal_if_running(*child, libc::SIGKILL)?;
        }
        Ok(!children.is_empty())
    }

    /// Sends a signal to a process and its children.
    fn signal_all(&mut self, name: &str, signal: i32) -> Result<()> {
        self.process(name).signal(signal)?;
        for child in self.process(name).children() {
            signal_if_running(child, signal)?;
        }
        Ok(())
    }

    fn stop(&mut self, name: &str, duration: Duration) -> Result<bool> {
        if !self.is_up(name) || !self.stopped.insert(name.to_owned()) {
            return Ok(false);
        }
        self.signal_all(name, libc::SIGSTOP)?;
        self.schedule_recovery(duration, Recovery::Continue(name.to_owned()));
        Ok(true)
    }

    fn cut(
        &mut self,
        host: &str,
        direction: Direction,
        others: &[String],
        scheduled: &ScheduledFault,
    ) -> Result<bool> {
        let others: Vec<&str> = others.iter().map(String::as_str).collect();
        self.cuts
            .insert(scheduled.salt, network::cut_links(host, &others, direction));
        self.set_cuts()?;
        self.schedule_recovery(scheduled.duration, Recovery::Heal(scheduled.salt));
        Ok(!others.is_empty())
    }

    fn set_cuts(&self) -> Result<()> {
        self.cluster
            .network()?
            .cut(&self.cuts.values().flatten().cloned().collect::<Vec<_>>())
    }

    fn fill(&mut self, name: &str, duration: Duration) -> Result<bool> {
        self.cluster.disk(name)?.fill()?;
        self.may_exit_until
            .insert(name.to_owned(), Instant::now() + duration + EXIT_GRACE);
        self.schedule_recovery(duration, Recovery::Free(name.to_owned()));
        Ok(true)
    }

    /// Has a worker fill the cluster, and waits until it is full.
    fn fill_cluster(&mut self) -> Result<()> {
        let start_time = Instant::now();
        let marker = shared_dirs::full_marker(&self.workers.state);
        // An earlier fault of this round may have left the marker.
        if marker.exists() {
            fs::remove_file(&marker)?;
        }
        self.log("the cluster is being filled");
        fs::write(shared_dirs::fill_request(&self.workers.state), "")?;
        while !marker.exists() {
            ensure!(
                start_time.elapsed() < FILL_TIMEOUT,
                "the cluster is not full after {FILL_TIMEOUT:?}"
            );
            self.tick()?;
        }
        Ok(())
    }

    /// Applies `corrupt` to every disk of a storage node. Returns whether it has damaged anything.
    fn damage_disks(
        &self,
        name: &str,
        salt: u64,
        corrupt: impl Fn(&Path, u64) -> Result<usize>,
    ) -> Result<bool> {
        let mut count = 0;
        for dir in self.hardware.data_dirs(name)? {
            count += corrupt(dir, salt)?;
        }
        Ok(count > 0)
    }

    fn wipe(&mut self, name: &str, data_dirs: &[PathBuf], downtime: Duration) -> Result<bool> {
        if self.is_up(name) {
            self.kill_and_wait(name)?;
            self.schedule_recovery(downtime, Recovery::Start(name.to_owned()));
        }
        for dir in data_dirs {
            damage::empty(dir)?;
        }
        Ok(true)
    }

    fn damage_log(
        &mut self,
        name: &str,
        scheduled: &ScheduledFault,
        corrupt: impl FnOnce(&Path, u64) -> Result<bool>,
    ) -> Result<bool> {
        if self.is_up(name) {
            self.kill_and_wait(name)?;
            self.schedule_recovery(scheduled.duration, Recovery::Start(name.to_owned()));
        }
        self.damaged.insert(name.to_owned());
        corrupt(&self.cluster.data_dir(name), scheduled.salt)
    }

    /// Starts or stops a rebalance. Returns whether the leader has confirmed that within a second.
    fn request_rebalance(&self, action: &str) -> Result<bool> {
        let args = ["--deadline", "1s", "rebalance", action];
        Ok(self.cluster.dfsctl(&args)?.code == 0)
    }

    /// Name of the metadata leader, if one responds within a second.
    fn leader(&self) -> Option<String> {
        let output = self
            .cluster
            .dfsctl(&["--deadline", "1s", "status", "--json"])
            .ok()?;
        let status: serde_json::Value = serde_json::from_str(&output.stdout).ok()?;
        status["meta"]["leader"]
            .as_str()
            .filter(|name| !name.is_empty())
            .map(str::to_owned)
    }

    fn recover(&mut self, recovery: Recovery) -> Result<()> {
        self.log(&format!("{recovery:?}"));
        match recovery {
            Recovery::Start(name) => self.launch(&name),
            Recovery::Continue(name) if self.stopped.remove(&name) => {
                self.signal_all(&name, libc::SIGCONT)
            }
            Recovery::Continue(_) => Ok(()),
            Recovery::Heal(cut) => {
                self.cuts.remove(&cut);
                self.set_cuts()
            }
            Recovery::Free(name) => self.cluster.disk(&name)?.free(),
            Recovery::RestoreSpeed(name) => self.cluster.network()?.restore_speed(&name),
            Recovery::FreeCluster => Ok(fs::remove_file(shared_dirs::fill_request(
                &self.workers.state,
            ))?),
        }
    }

    fn launch(&mut self, name: &str) -> Result<()> {
        if self.is_up(name) {
            return Ok(());
        }
        // A dead predecessor may have left its entry in the mount table, so the entry does not
        // prove that the new process has mounted.
        self.mounted.remove(name);
        match self.shape.mounts.iter().position(|known| known == name) {
            Some(at) => self.mounts[at].launch(),
            None => self.cluster.start(name),
        }
    }

    /// Starts processes again that exited on their own, as an init system would.
    fn supervise(&mut self) -> Result<()> {
        let all = [
            &self.shape.metas[..],
            &self.shape.storages[..],
            &self.shape.mounts[..],
            &self.shape.gateways[..],
        ]
        .concat();
        for name in all {
            self.record_mounted(&name);
            let Some(status) = self.process(&name).ended() else {
                continue;
            };
            self.process(&name).exit_within(Duration::ZERO)?;
            let tail = logs::tail(self.process(&name).log(), 6);
            if self.damaged.remove(&name) {
                self.record_event("a metadata node rejected its corrupt log and got an empty disk");
                self.log(&tail);
                damage::empty(&self.cluster.data_dir(&name))?;
            } else if self
                .may_exit_until
                .get(&name)
                .is_some_and(|until| Instant::now() < *until)
            {
                self.record_event("a node exited because its disk was full");
            } else if self.shape.mounts.contains(&name) && !self.mounted.contains(&name) {
                self.record_event("a mount could not start during faults");
            } else {
                self.record_finding(format!("{name} exited unexpectedly with {status}:\n{tail}"));
            }
            self.mounted.remove(&name);
            self.schedule_recovery(RESTART_DELAY, Recovery::Start(name));
        }
        Ok(())
    }

    fn record_mounted(&mut self, name: &str) {
        let path = self
            .shape
            .mounts
            .iter()
            .position(|known| known == name)
            .map(|at| self.mounts[at].path());
        if path.is_some_and(mount::is_mounted) {
            self.mounted.insert(name.to_owned());
        }
    }

    /// Whether all processes are running and all mounts are mounted.
    pub(super) fn all_up(&mut self) -> bool {
        let all = [
            &self.shape.metas[..],
            &self.shape.storages[..],
            &self.shape.mounts[..],
            &self.shape.gateways[..],
        ]
        .concat();
        let paths: Vec<PathBuf> = self
            .mounts
            .iter()
            .map(|mount| mount.path().to_owned())
            .collect();
        all.iter().all(|name| self.is_up(name)) && paths.iter().all(|path| mount::is_mounted(path))
    }

    /// Path of the first mount.
    pub(super) fn mount_path(&self) -> PathBuf {
        self.mounts[0].path().to_owned()
    }

    /// Makes every later process exit a finding.
    pub(super) fn forbid_exits(&mut self) {
        self.may_exit_until.clear();
        self.damaged.clear();
    }

    /// Stops everything and checks the logs.
    pub(super) fn finish(mut self) -> Result<ChaosReport> {
        for path in fs::read_dir(self.cluster.dir().join("log"))? {
            let path = path?.path();
            for line in logs::unexpected(&path, &super::checker::expected_logs(self.mode)) {
                self.record_finding(format!("{}: {line}", path.display()));
            }
        }
        if !self.report.findings.is_empty() {
            self.cluster.keep();
            println!("logs and data are kept in {}", self.cluster.dir().display());
        }
        for mut mount in std::mem::take(&mut self.mounts) {
            if let Err(error) = mount.stop() {
                self.report
                    .findings
                    .push(format!("a mount does not stop: {error:#}"));
            }
        }
        if self.report.findings.is_empty() {
            self.cluster.mark_finished();
        }
        Ok(self.report)
    }
}
