//! The shared directory workload, which runs under [gray faults](super::gray).
//!
//! One worker on each mount writes batches of files. Each batch gets a new directory, because a
//! mount with write-behind logs changes only in a directory that no other client has used recently.
//! The other workers then visit that directory, possibly while the log is still pending: they list
//! it, add a file, and move it to another parent. A further worker fills the cluster on request.
//!
//! Every file has a name of its own, so each one that was closed without an error must exist at the
//! end, even though it was never synced. Every failed call goes to the journal, where it is
//! compared with the faults after the round.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context as _, Result};
use serde_json::Value;

use super::{
    MOUNT_COUNT,
    journal::{FailedCall, FileCall, JournalRecord, now},
    worker::{MountDir, Worker, WorkerKind, errno},
    workers,
};
use crate::{Cluster, bins, files, program, wait};

/// The directory of the workload, in the root directory.
const ROOT: &str = "shared";
/// The directories in [`ROOT`] between which the batches are moved.
const PARENTS: [&str; 2] = ["left", "right"];
/// The directory in [`ROOT`] for the files that fill the cluster.
const BALLAST: &str = "ballast";
/// Size of the smallest of these files, in bytes.
const BALLAST_BYTES_MIN: usize = 128 << 10;
/// Bytes after which a worker writes only tiny files, so that a long round does not fill the
/// cluster.
const WRITE_BUDGET: usize = 16 << 20;
/// Longest time until health shows dropped changes. It allows for one more fault in between.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(25);

/// Creates the directories that all workers use.
pub(super) fn prepare(cluster: &Cluster) -> Result<()> {
    cluster.dfsctl_ok(&["mkdir", &format!("/{ROOT}")])?;
    for name in PARENTS.into_iter().chain([BALLAST]) {
        cluster.dfsctl_ok(&["mkdir", &format!("/{ROOT}/{name}")])?;
    }
    Ok(())
}

/// Path of the file whose existence tells the worker [`WorkerKind::Fill`] to keep the cluster full.
pub(super) fn fill_request(state: &Path) -> PathBuf {
    state.join("fill")
}

/// Path of the file that the same worker creates when one of its files is refused.
pub(super) fn full_marker(state: &Path) -> PathBuf {
    state.join("full")
}

pub(super) fn work(worker: Worker) -> Result<()> {
    let mut workload = SharedDirWorkload {
        last_id: worker.task.number << 32,
        worker,
        written_bytes: 0,
    };
    while !workload.worker.should_stop() {
        workload.worker.pause(20, 200);
        if workload.worker.task.kind == WorkerKind::Fill {
            workload.fill_and_free()?;
        } else {
            workload.write_batch()?;
            workload.visit()?;
        }
    }
    workload.check_log(DropCause::None)
}

/// What entitles a mount with write-behind to drop changes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DropCause {
    None,
    /// Another mount has created the same name as the last change of the log.
    Conflict,
}

struct SharedDirWorkload {
    worker: Worker,
    /// The last number used in the name of a file or a batch. No other worker uses the same
    /// numbers.
    last_id: u64,
    written_bytes: usize,
}

impl SharedDirWorkload {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn has_write_behind(&self) -> bool {
        self.worker.task.kind == WorkerKind::SharedLogged
    }

    /// Makes a call on the mount with this index. Returns `None` if the call failed, and records
    /// the failure.
    fn call<T>(
        &mut self,
        mount: usize,
        call: FileCall,
        name: &str,
        operation: impl FnOnce() -> io::Result<T>,
    ) -> Result<Option<T>> {
        let start = now();
        let step = format!("shared {call:?}").to_lowercase();
        let result = self.worker.timed(&step, operation)?;
        if let Err(error) = &result {
            let failure = FailedCall {
                mount: self.mount_name(mount)?,
                call,
                name: name.to_owned(),
                errno: errno(error),
                period: start..now(),
            };
            self.worker.journal.add(&JournalRecord::Failed(failure))?;
        }
        self.worker.record_step(&step, &result)?;
        Ok(result.ok())
    }

    fn mount_name(&self, mount: usize) -> Result<String> {
        let name = self.worker.task.mounts[mount].file_name();
        Ok(name.context("unnamed mount")?.display().to_string())
    }

    fn root(&self, mount: usize) -> PathBuf {
        self.worker.task.mounts[mount].join(ROOT)
    }

    /// Path of the file, outside of the cluster, that names the latest batch of a mount.
    fn latest_batch_file(&self, mount: usize) -> Result<PathBuf> {
        let name = format!("{}.batch", self.mount_name(mount)?);
        Ok(self.worker.task.state.join(name))
    }

    /// Creates, writes and closes the file `id` in `dir`. Returns whether all calls succeeded.
    fn write_file(&mut self, mount: usize, dir: &Path, id: u64, length: usize) -> Result<bool> {
        let name = file_name(id);
        let create = || File::create(dir.join(&name));
        let Some(mut file) = self.call(mount, FileCall::Create, &name, create)? else {
            return Ok(false);
        };
        let bytes = files::noise(id, length);
        let written = self.call(mount, FileCall::Write, &name, || file.write_all(&bytes))?;
        if written.is_none() {
            // `close` may repeat the error of the write.
            self.worker.timed("close", || drop(file))?;
            return Ok(false);
        }
        let closed = self.call(mount, FileCall::Close, &name, || files::close(file))?;
        Ok(closed.is_some())
    }

    /// Writes a new file which the audit must find.
    fn add_file(&mut self, dir: &Path) -> Result<()> {
        let length = match self.worker.rng.below(8) {
            _ if self.written_bytes > WRITE_BUDGET => self.worker.rng.range(1, 1000),
            0 => self.worker.rng.range(60_000, 300_000),
            _ => self.worker.rng.range(1, 20_000),
        } as usize;
        self.written_bytes += length;
        let id = self.next_id();
        if self.write_file(0, dir, id, length)? {
            let record = JournalRecord::Closed { id, length };
            Ok(self.worker.journal.add(&record)?)
        } else {
            self.check_log(DropCause::None)
        }
    }

    /// Writes files into a new directory and into a subdirectory, which is then renamed.
    fn write_batch(&mut self) -> Result<()> {
        let batch = format!("d{:x}", self.next_id());
        let path = self.root(0).join(PARENTS[0]).join(&batch);
        // The open directory stays valid when a visitor moves it.
        let created = self.call(0, FileCall::Mkdir, &batch, || {
            fs::create_dir(&path)?;
            fs::create_dir(path.join("staging"))?;
            MountDir::open(&path)
        })?;
        let Some(dir) = created else {
            return self.check_log(DropCause::None);
        };
        fs::write(self.latest_batch_file(0)?, &batch)?;
        for _ in 0..self.worker.rng.range(3, 12) {
            self.worker.pause(20, 150);
            let subdir = *self.worker.rng.pick(&[".", "staging"]);
            self.add_file(&dir.join(subdir))?;
        }
        self.call(0, FileCall::Rename, &batch, || {
            fs::rename(dir.join("staging"), dir.join("done"))
        })?;
        if self.has_write_behind() && self.worker.rng.once_in(2) {
            self.provoke_conflict(&batch, &dir)?;
        }
        Ok(())
    }

    /// Opens a batch by its path. Returns `None` after an error, or if it was moved meanwhile.
    fn open_batch(&mut self, mount: usize, batch: &str) -> Result<Option<MountDir>> {
        for parent in PARENTS {
            let path = self.root(mount).join(parent).join(batch);
            let open = || unless_moved(MountDir::open(&path));
            if let Some(Some(dir)) = self.call(mount, FileCall::Open, batch, open)? {
                return Ok(Some(dir));
            }
        }
        Ok(None)
    }

    /// Works in the latest batch of another mount.
    fn visit(&mut self) -> Result<()> {
        let owner = self.worker.rng.range(1, MOUNT_COUNT as u64) as usize;
        let batch = fs::read_to_string(self.latest_batch_file(owner)?).unwrap_or_default();
        // Some batches stay undisturbed, so that logs grow long.
        if batch.is_empty() || self.worker.rng.once_in(2) {
            return Ok(());
        }
        let Some(dir) = self.open_batch(0, &batch)? else {
            return Ok(());
        };
        self.call(0, FileCall::List, &batch, || files::names(&dir.join(".")))?;
        self.add_file(&dir.join("."))?;
        // A logged move could conflict with another visitor's move of the same batch.
        if !self.has_write_behind() {
            let mut paths = PARENTS.map(|parent| self.root(0).join(parent).join(&batch));
            paths.rotate_left(self.worker.rng.below(2) as usize);
            self.call(0, FileCall::Rename, &batch, || {
                unless_moved(fs::rename(&paths[0], &paths[1]))
            })?;
        }
        Ok(())
    }

    /// Creates the same name on the mount with write-behind and then on another mount. If a fault
    /// holds up the log, the other mount takes the name first and the logged file is dropped.
    ///
    /// A drop also takes all later changes, so the worker makes none until the log is empty. The
    /// earlier changes must survive.
    fn provoke_conflict(&mut self, batch: &str, dir: &MountDir) -> Result<()> {
        let id = self.next_id();
        // The file is too large to be stored inline, so the log needs the storage nodes.
        self.write_file(0, &dir.join("."), id, 100_000)?;
        let mut cause = DropCause::None;
        if let Some(other) = self.open_batch(1, batch)? {
            self.write_file(1, &other.join("."), id, 100)?;
            cause = DropCause::Conflict;
        }
        self.check_log(cause)
    }

    /// Waits until the log of a mount with write-behind is empty. If the mount has dropped changes,
    /// checks the cluster's health and lets the mount continue.
    fn check_log(&mut self, cause: DropCause) -> Result<()> {
        if !self.has_write_behind() {
            return Ok(());
        }
        // Unlike a sync of the mount point, a sync of this directory does not acknowledge a drop.
        let root = self.root(0);
        let reason = loop {
            if self.worker.timed("sync", || sync_dir(&root))?.is_ok() {
                return Ok(());
            }
            if let Some(reason) = self.drop_reason()? {
                break reason;
            }
            self.worker.pause(100, 300);
        };
        if cause == DropCause::None {
            let text = format!("changes were dropped without a conflict: {reason}");
            self.worker.journal.violation(text)?;
        }

        let mut checks = Value::Null;
        let reported = wait::within("health", HEALTH_TIMEOUT, || {
            let status = self.dfsctl(&["status"]).unwrap_or_default();
            checks = status["checks"].clone();
            let mut failing = checks.as_array().into_iter().flatten();
            failing.any(|check| check["code"] == "WRITE_BEHIND_FAILED")
        });
        self.worker.record_step("health after a drop", &reported)?;
        if reported.is_err() {
            let text = format!("health does not show dropped changes ({reason}): {checks}");
            self.worker.journal.violation(text)?;
        }

        // The first sync that gets through reports the drop, and the next one succeeds.
        let mount = self.worker.task.mounts[0].clone();
        while self.worker.timed("sync", || sync_dir(&mount))?.is_err() {
            self.worker.pause(100, 300);
        }
        Ok(())
    }

    /// Asks the mount, not the cluster, why it has dropped changes.
    fn drop_reason(&self) -> Result<Option<String>> {
        let mount = self.worker.task.mounts[0].display().to_string();
        let status = self.dfsctl(&["mount", "status", &mount])?;
        let reason = status[0]["report"]["write_behind_error"].as_str();
        Ok(reason.map(str::to_owned))
    }

    /// Returns the JSON output of `dfsctl`, or null if there is none.
    fn dfsctl(&self, args: &[&str]) -> Result<Value> {
        let mut command = Command::new(bins::path("dfsctl")?);
        command
            .args(["--meta", &self.worker.task.meta])
            .args(["--deadline", "3s", "--json"])
            .args(args);
        let output = program::output(&mut command)?;
        Ok(serde_json::from_str(&output.stdout).unwrap_or_default())
    }

    /// Keeps the cluster full for as long as that is requested, and then frees the space.
    fn fill_and_free(&mut self) -> Result<()> {
        let dir = self.root(0).join(BALLAST);
        let mut length = 8 << 20;
        while fill_request(&self.worker.task.state).exists() {
            let id = self.next_id();
            if !self.write_file(0, &dir, id, length)? {
                fs::write(full_marker(&self.worker.task.state), "")?;
                // Smaller files take the rest, so that the other workers run out of space too.
                length = (length / 8).max(BALLAST_BYTES_MIN);
                self.worker.pause(20, 100);
            }
        }
        let names = self.call(0, FileCall::List, BALLAST, || files::names(&dir))?;
        for name in names.unwrap_or_default() {
            let remove = || fs::remove_file(dir.join(name));
            self.call(0, FileCall::Unlink, BALLAST, remove)?;
        }
        Ok(())
    }
}

fn file_name(id: u64) -> String {
    format!("f{id:x}")
}

fn sync_dir(path: &Path) -> io::Result<()> {
    MountDir::open(path)?.sync()
}

/// Turns `ENOENT`, which means that a batch is in the other parent, into `None`.
fn unless_moved<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Verifies after recovery that every closed file exists, wherever its directory has been moved.
pub(super) fn audit(worker: &mut Worker, mount: &MountDir) -> Result<()> {
    let root = mount.join(ROOT);
    let mut paths = BTreeMap::new();
    if root.exists() {
        find_files(&root, &mut paths)?;
    }
    for (writer, lines) in workers::journals(&worker.task.state)? {
        let mut problems = Vec::new();
        for line in lines {
            let JournalRecord::Closed { id, length } = line else {
                continue;
            };
            let name = file_name(id);
            let problem = match paths.get(&OsString::from(&name)) {
                None => "is missing".to_owned(),
                Some(path) => match worker.timed("read", || fs::read(path))? {
                    Ok(bytes) if bytes == files::noise(id, length) => continue,
                    Ok(bytes) => format!("has wrong content, {} of {length} bytes", bytes.len()),
                    Err(error) => format!("is unreadable: {error}"),
                },
            };
            problems.push(format!("{name} {problem}"));
        }
        if !problems.is_empty() {
            let text = format!("files that {writer} has closed, after recovery: {problems:?}");
            worker.journal.violation(text)?;
        }
    }
    Ok(())
}

/// Adds the path of each file below `dir` under its name.
fn find_files(dir: &Path, paths: &mut BTreeMap<OsString, PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            find_files(&entry.path(), paths)?;
        } else {
            paths.insert(entry.file_name(), entry.path());
        }
    }
    Ok(())
}
