//! Starts, monitors and ends the worker processes.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result};
use clap::ValueEnum as _;

use super::{
    FaultMode, MOUNT_TIMEOUT, WRITE_BEHIND_MOUNT,
    journal::{self, JournalRecord, now},
    lifecycle, quota, register, shared_dirs, snapshots,
    worker::{self, WorkerArgs, WorkerKind},
};
use crate::{Cluster, bins, history::Outcome, process, wait};

/// The number of workers of each kind. Consecutive workers use different mounts.
const WORKERS: [(WorkerKind, usize); 5] = [
    (WorkerKind::Register, 4),
    (WorkerKind::Tree, 2),
    (WorkerKind::Quota, 2),
    (WorkerKind::Snapshot, 1),
    // A sync acknowledges the loss of a log for the whole mount, so there can be only one.
    (WorkerKind::Logged, 1),
];
/// The workers under gray faults. [`WorkerKind::Logged`] is absent, because its syncs would
/// acknowledge a drop before the cluster's health is checked.
const GRAY_WORKERS: [(WorkerKind, usize); 7] = [
    (WorkerKind::Register, 2),
    (WorkerKind::Tree, 2),
    (WorkerKind::Quota, 2),
    (WorkerKind::Snapshot, 1),
    (WorkerKind::Shared, 2),
    (WorkerKind::SharedLogged, 1),
    (WorkerKind::Fill, 1),
];
/// The number of S3 workers in a cluster with gateways: one for each access key.
const S3_WORKERS: usize = 2;
/// Longest time that an operation may take. The kernel makes up to three requests for an operation
/// (two lookups and one change), each of which may take four timeouts. The mount may also be frozen
/// twice in the meantime. The rest is reserve for a busy machine.
const HANG_TIMEOUT: Duration = Duration::from_secs(3 * 4 * MOUNT_TIMEOUT.as_secs() + 2 * 12 + 16);

/// The workers of a round.
#[derive(Debug)]
pub(super) struct Workers {
    scratch: PathBuf,
    mounts: Vec<PathBuf>,
    /// Directory with the journals of this round.
    pub(super) state: PathBuf,
    running: Vec<(WorkerArgs, Child)>,
    hung: BTreeSet<String>,
}

impl Workers {
    pub(super) fn new(scratch: PathBuf, mounts: Vec<PathBuf>) -> Self {
        Self {
            state: scratch.clone(),
            scratch,
            mounts,
            running: Vec::new(),
            hung: BTreeSet::new(),
        }
    }

    /// Creates the subvolumes of a round and starts its workers.
    pub(super) fn start(&mut self, cluster: &Cluster, mode: FaultMode, seed: u64) -> Result<()> {
        self.state = self.scratch.join(format!("round-{seed}"));
        fs::create_dir_all(&self.state)?;
        self.hung.clear();
        quota::prepare(cluster)?;
        snapshots::prepare(cluster)?;
        lifecycle::prepare(cluster, &self.mounts[0])?;
        let counts = match mode {
            FaultMode::Mixed | FaultMode::Copies => WORKERS.as_slice(),
            FaultMode::Gray => {
                shared_dirs::prepare(cluster)?;
                GRAY_WORKERS.as_slice()
            }
        };
        let s3_workers = if cluster.gateway_addresses().is_empty() {
            0
        } else {
            register::s3::prepare(cluster, &self.mounts[0], &self.state)?;
            S3_WORKERS
        };
        let kinds = counts
            .iter()
            .flat_map(|&(kind, count)| std::iter::repeat_n(kind, count))
            .chain(std::iter::repeat_n(WorkerKind::S3, s3_workers))
            .chain((mode == FaultMode::Copies).then_some(WorkerKind::Copied))
            .chain([WorkerKind::Lifecycle]);
        for (number, kind) in (0..).zip(kinds) {
            self.launch(cluster, kind, number, seed)?;
        }
        Ok(())
    }

    /// Starts a worker.
    pub(super) fn launch(
        &mut self,
        cluster: &Cluster,
        kind: WorkerKind,
        number: u64,
        seed: u64,
    ) -> Result<()> {
        let mut mounts = self.mounts.clone();
        match kind {
            WorkerKind::Logged | WorkerKind::SharedLogged | WorkerKind::Audit => {
                mounts.rotate_left(WRITE_BEHIND_MOUNT);
            }
            WorkerKind::Shared | WorkerKind::Fill | WorkerKind::Copied | WorkerKind::S3 => {
                mounts.rotate_left(usize::try_from(number)? % WRITE_BEHIND_MOUNT);
            }
            WorkerKind::Register
            | WorkerKind::Tree
            | WorkerKind::Snapshot
            | WorkerKind::Quota
            | WorkerKind::Lifecycle => {
                mounts.truncate(WRITE_BEHIND_MOUNT);
                mounts.rotate_left(usize::try_from(number)? % WRITE_BEHIND_MOUNT);
            }
        }
        let task = WorkerArgs {
            kind,
            number,
            seed,
            mounts,
            meta: cluster.meta_addresses(),
            state: self.state.clone(),
        };
        let output_text = File::create(self.state.join(format!("{}.log", task.name())))?;
        let paths: Vec<_> = task
            .mounts
            .iter()
            .map(|mount| mount.display().to_string())
            .collect();
        let child = cluster
            .admin_command(&bins::path("dfs-chaos")?)?
            .args([
                "worker",
                "--kind",
                kind.to_possible_value().context("hidden kind")?.get_name(),
                "--number",
                &number.to_string(),
            ])
            .args([
                "--seed",
                &seed.to_string(),
                "--mounts",
                &paths.join(","),
                "--meta",
                &task.meta,
                "--state",
            ])
            .arg(&task.state)
            // No proxy can reach the gateways.
            .envs(["HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy"].map(|name| (name, "")))
            .stdin(Stdio::null())
            .stdout(output_text.try_clone()?)
            .stderr(output_text)
            .spawn()
            .context("cannot start a worker")?;
        self.running.push((task, child));
        Ok(())
    }

    /// Workers whose current operation takes too long. Each is reported once.
    pub(super) fn hangs(&mut self) -> Vec<String> {
        let mut found = Vec::new();
        for (task, child) in &self.running {
            let Some((since, description)) = worker::heartbeat(&task.heartbeat()) else {
                continue;
            };
            let elapsed = Duration::from_nanos(now().saturating_sub(since));
            if elapsed > HANG_TIMEOUT && self.hung.insert(task.name()) {
                let stack =
                    fs::read_to_string(format!("/proc/{}/stack", child.id())).unwrap_or_default();
                found.push(format!(
                    "{}: {description} takes {:.0} s:\n{stack}",
                    task.name(),
                    elapsed.as_secs_f64()
                ));
            }
        }
        found
    }

    /// Number of successful operations of each worker.
    pub(super) fn successes(&self) -> Result<Vec<(String, usize)>> {
        let count = |task: &WorkerArgs| -> Result<usize> {
            Ok(journal::read(&task.journal())?
                .iter()
                .filter(|line| is_success(line))
                .count())
        };
        self.running
            .iter()
            .map(|(task, _)| Ok((task.name(), count(task)?)))
            .collect()
    }

    /// Whether all workers have ended.
    pub(super) fn have_exited(&mut self) -> bool {
        self.running
            .iter_mut()
            .all(|(_, child)| child.try_wait().is_ok_and(|status| status.is_some()))
    }

    /// Asks all workers to end.
    pub(super) fn request_stop(&self) -> Result<()> {
        Ok(fs::write(worker::stop_file(&self.state), "")?)
    }

    /// Reaps the workers that have exited and kills the others. Returns the findings.
    pub(super) fn collect(&mut self) -> Result<Vec<String>> {
        let mut found = Vec::new();
        for (task, mut child) in std::mem::take(&mut self.running) {
            let name = task.name();
            let status = match child.try_wait()? {
                Some(status) => status,
                None => {
                    let current_operation =
                        worker::heartbeat(&task.heartbeat()).map(|(_, description)| description);
                    found.push(format!(
                        "{name} does not end; it is in {current_operation:?}"
                    ));
                    process::send(child.id(), libc::SIGKILL)?;
                    match wait::some_within("end", super::tree::KILL_TIMEOUT, || {
                        child.try_wait().ok().flatten()
                    }) {
                        Ok(_) => continue,
                        Err(_) => {
                            found.push(format!("{name} cannot be killed"));
                            continue;
                        }
                    }
                }
            };
            if !status.success() {
                let output_text =
                    fs::read_to_string(self.state.join(format!("{name}.log"))).unwrap_or_default();
                found.push(format!("worker {name} ended with {status}: {output_text}"));
            }
        }
        Ok(found)
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        for (_, child) in &mut self.running {
            let _ = child.kill();
        }
    }
}

fn is_success(line: &JournalRecord) -> bool {
    match line {
        JournalRecord::Returned {
            answer: outcome, ..
        } => *outcome != Outcome::Unknown,
        JournalRecord::Step { succeeded, .. } => *succeeded,
        JournalRecord::Called { .. }
        | JournalRecord::Tree { .. }
        | JournalRecord::Closed { .. }
        | JournalRecord::Failed(_)
        | JournalRecord::Violation(_) => false,
    }
}

/// The journals of a round, each with the name of its worker.
pub(super) fn journals(state: &Path) -> Result<Vec<(String, Vec<JournalRecord>)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(state)? {
        let path = entry?.path();
        if path
            .extension()
            .is_some_and(|extension| extension == "journal")
        {
            let name = path
                .file_stem()
                .map(|stem| stem.to_string_lossy().into_owned())
                .unwrap_or_default();
            found.push((name, journal::read(&path)?));
        }
    }
    found.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(found)
}
