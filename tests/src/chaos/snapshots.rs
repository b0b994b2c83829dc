//! The snapshot workload. The worker writes a *generation* of files with known content, takes a
//! snapshot with `dfsctl`, and then overwrites one live file and removes another. It verifies the
//! snapshots on both mounts until it deletes them. Every other generation is moved in from a
//! subvolume with another policy, so that its background copy races with the snapshot and with
//! those changes.
//!
//! Every generation has its own directory and snapshot name, so an operation with an unknown
//! outcome cannot affect a later one.

use std::{
    fs::{self, OpenOptions},
    io,
    os::unix::fs::FileExt as _,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::Result;
use serde_json::Value;

use super::{
    lifecycle,
    worker::{MountDir, Worker},
};
use crate::{Cluster, Output, bins, files, program};

/// The subvolume, in the root directory.
pub(super) const ROOT: &str = "snapshots";
/// The sizes of the files of a generation, in bytes.
const FILE_SIZES: [usize; 3] = [3000, 70_000, 600_000];
/// Maximum number of acknowledged snapshots that the worker keeps.
const SNAPSHOTS_MAX: usize = 3;
/// Timeout for verifying and deleting all snapshots after the faults have ended.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Creates the subvolume.
pub(super) fn prepare(cluster: &Cluster) -> Result<()> {
    let path = format!("/{ROOT}");
    cluster.dfsctl_ok(&["mkdir", &path])?;
    cluster.dfsctl_ok(&["subvolume", "create", &path])?;
    Ok(())
}

pub(super) fn work(worker: Worker) -> Result<()> {
    let mut workload = SnapshotWorkload {
        worker,
        last_generation: 0,
        retained: Vec::new(),
        last_error: String::new(),
    };
    while !workload.worker.should_stop() {
        workload.worker.pause(200, 800);
        workload.step()?;
    }
    workload.finish()
}

/// The name of a generation's directory, and of its snapshot.
fn generation_name(generation: u64) -> String {
    format!("g{generation}")
}

fn content(generation: u64, file: usize) -> Vec<u8> {
    files::noise((generation << 8) | file as u64, FILE_SIZES[file])
}

struct SnapshotWorkload {
    worker: Worker,
    last_generation: u64,
    /// The generations whose snapshot is acknowledged, and whose deletion has not been requested.
    retained: Vec<u64>,
    last_error: String,
}

impl SnapshotWorkload {
    fn step(&mut self) -> Result<()> {
        if self.retained.is_empty() {
            return self.create();
        }
        let generation = *self.worker.rng.pick(&self.retained);
        if !self.worker.rng.once_in(3) {
            let mount = usize::try_from(self.worker.rng.below(2))?;
            return self.verify(generation, mount).map(drop);
        }
        if self.retained.len() < SNAPSHOTS_MAX {
            return self.create();
        }
        // If the command fails, `finish` deletes the snapshot.
        self.retained.retain(|retained| *retained != generation);
        self.snapshot_command("delete", &[&generation_name(generation), "--yes"])
            .map(drop)
    }

    fn create(&mut self) -> Result<()> {
        self.last_generation += 1;
        let generation = self.last_generation;
        let name = generation_name(generation);
        for file in 0..FILE_SIZES.len() {
            let written = self.on_mount("write generation", 0, |root| {
                let dir = root.dir(&name)?;
                let path = dir.join(&file.to_string());
                if generation.is_multiple_of(2) {
                    return files::write(&path, &content(generation, file));
                }
                let source = root.join(&format!("../{}/{name}-{file}", lifecycle::MOVED));
                lifecycle::write_and_clone(&source, &path, &content(generation, file))?;
                fs::remove_file(source)
            })?;
            if written.is_err() {
                return Ok(());
            }
        }
        if self.snapshot_command("create", &[&name])?.is_none() {
            return Ok(());
        }
        self.retained.push(generation);

        // Whether these changes succeed does not matter, because the live files are never read.
        let overwritten = self.on_mount("overwrite generation", 0, |root| {
            let path = root.join(&format!("{name}/1"));
            let file = OpenOptions::new().write(true).open(path)?;
            file.write_all_at(b"overwritten", 1000)?;
            file.sync_all()
        })?;
        let removed = self.on_mount("remove generation", 0, |root| {
            fs::remove_file(root.join(&format!("{name}/2")))
        })?;
        self.worker
            .record_step("change generation", &overwritten.and(removed))
    }

    /// Compares a snapshot with its generation. Returns `false` if a fault has prevented that.
    fn verify(&mut self, generation: u64, mount: usize) -> Result<bool> {
        let name = generation_name(generation);
        for file in 0..FILE_SIZES.len() {
            let path = format!(".snapshot/{name}/{name}/{file}");
            let read = self.on_mount("read snapshot", mount, |root| fs::read(root.join(&path)))?;
            self.worker.record_step("read snapshot", &read)?;
            let problem = match read {
                Ok(bytes) if bytes == content(generation, file) => continue,
                Ok(bytes) => format!("has other content, of {} bytes", bytes.len()),
                Err(error) if error.kind() == io::ErrorKind::NotFound => "is missing".to_owned(),
                Err(error) => {
                    self.last_error = format!("cannot read {path} on mount {mount}: {error}");
                    return Ok(false);
                }
            };
            self.worker
                .journal
                .violation(format!("{path} on mount {mount} {problem}"))?;
        }
        Ok(true)
    }

    /// Verifies the remaining snapshots and deletes all, which must succeed after the faults.
    fn finish(&mut self) -> Result<()> {
        let start_time = Instant::now();
        while !(self.verify_retained()? && self.delete_all()?) {
            if start_time.elapsed() > CLEANUP_TIMEOUT {
                let text = format!("{}, after recovery", self.last_error);
                return Ok(self.worker.journal.violation(text)?);
            }
            self.worker.pause(500, 1000);
        }
        Ok(())
    }

    /// Verifies each retained snapshot on both mounts. Returns `false` if a read has failed.
    fn verify_retained(&mut self) -> Result<bool> {
        while let Some(&generation) = self.retained.last() {
            if !(self.verify(generation, 0)? && self.verify(generation, 1)?) {
                return Ok(false);
            }
            self.retained.pop();
        }
        Ok(true)
    }

    /// Deletes all snapshots, including unacknowledged ones. Returns `false` if a command has
    /// failed.
    fn delete_all(&mut self) -> Result<bool> {
        let Some(listed) = self.snapshot_command("list", &["--json"])? else {
            return Ok(false);
        };
        for snapshot in serde_json::from_str::<Vec<Value>>(&listed)? {
            let name = snapshot["name"].as_str().unwrap_or_default();
            if self.snapshot_command("delete", &[name, "--yes"])?.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Runs `dfsctl snapshot VERB` on the subvolume, and returns its output if it succeeds.
    fn snapshot_command(&mut self, verb: &str, args: &[&str]) -> Result<Option<String>> {
        let description = format!("snapshot {verb}");
        let mut command = Command::new(bins::path("dfsctl")?);
        command
            .args(["--meta", &self.worker.task.meta, "--deadline", "5s"])
            .args(["snapshot", verb, &format!("/{ROOT}")])
            .args(args);
        let output: Output = self
            .worker
            .timed(&description, || program::output(&mut command))??;
        let result = match output.code {
            0 => Ok(output.stdout),
            _ => Err(output.stderr),
        };
        self.worker.record_step(&description, &result)?;
        if let Err(stderr) = &result {
            self.last_error = format!("{description} fails: {stderr}");
        }
        Ok(result.ok())
    }

    fn on_mount<T>(
        &self,
        description: &str,
        mount: usize,
        operation: impl FnOnce(&MountDir) -> io::Result<T>,
    ) -> Result<io::Result<T>> {
        self.worker.in_dir(description, mount, ROOT, operation)
    }
}
