//! The lifecycle workload. The worker writes files of known content into three subvolumes in turn.
//! In two of them, cold chunks go to the class `hdd`, as replicas or as stripes. In the third,
//! files expire. Half of the files in the first two are cloned from the other one, so that the
//! cluster copies them in the background, and are then overwritten in part.
//!
//! - A file outside [`SCRATCH`] never disappears, and neither does one that has just been changed.
//! - A file that is open does not expire, as long as the session of its mount lasts.
//! - After the faults, files have expired, and every acknowledged file is in place or can be
//!   restored from the trash, with the right content.

use std::{
    collections::BTreeSet,
    fs::{self, File, OpenOptions, Permissions},
    io,
    os::unix::fs::{FileExt as _, PermissionsExt as _},
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use serde_json::Value;

use super::worker::Worker;
use crate::{Cluster, bins, files, program, wait};

/// The classes of the storage nodes. A policy may name only a class with a node for each replica,
/// so new chunks are placed on any nodes, and leave the `ssd` nodes when they are cold. The last
/// node is the small one, if there is one. It is not `hdd`, so that cold chunks never wait for its
/// space.
pub(super) const CLASSES: [&str; 5] = ["ssd", "hdd", "hdd", "hdd", "ssd"];
pub(super) const MOVED: &str = "moved";
const ENCODED: &str = "encoded";
const SCRATCH: &str = "scratch";
/// The subvolumes, in the root directory.
pub(super) const ROOTS: [&str; 3] = [SCRATCH, MOVED, ENCODED];
/// A file that has a replica on `ssd` at the start of a round.
const WITNESS: &str = "moved/witness";
/// Size of the files that move, in bytes. Chunks below 256 KiB never become cold.
const COLD_FILE_BYTES: usize = 300_000;
const SCRATCH_FILE_BYTES: usize = 20_000;
/// Number of bytes that are overwritten at the start of a clone.
const OVERWRITTEN_BYTES: usize = 1000;
/// Number of files after which the worker stops writing, so that a long round does not fill the
/// cluster.
const FILES_MAX: usize = 150;
const EXPIRE_AFTER: Duration = Duration::from_secs(6);
/// Time after a change in which a file must not expire. The rest of [`EXPIRE_AFTER`] allows for
/// timestamps in whole seconds, and for the difference between cluster time and the worker's clock.
const SAFE_AGE: Duration = Duration::from_secs(4);
/// Timeout for all checks after the faults have ended.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(90);

/// Creates the subvolumes with their policies, and writes [`WITNESS`] through `mount`.
pub(super) fn prepare(cluster: &Cluster, mount: &Path) -> Result<()> {
    let cold = "--cold-class hdd --cold-after 3s --erasure";
    // Trash whose retention is set by a policy is not evicted when the cluster is full.
    let expiry = format!(
        "--expire-after {}s --trash-retention 1h",
        EXPIRE_AFTER.as_secs()
    );
    for (root, settings) in [
        (MOVED, format!("{cold} off")),
        (ENCODED, format!("{cold} 2+1")),
        (SCRATCH, expiry),
    ] {
        cluster.dfsctl_ok(&["mkdir", &format!("/{root}")])?;
        let line = format!("policy set /{root} {settings} --yes");
        let args: Vec<&str> = line.split(' ').collect();
        // The policy is refused until the leader has recorded the classes of the nodes, and while
        // the garbage of the previous round fills them.
        let mut outcome = Ok(String::new());
        let waited = wait::until("the policy is accepted", || {
            outcome = cluster.dfsctl_ok(&args);
            outcome.is_ok()
        });
        waited.with_context(|| format!("{outcome:?}"))?;
    }
    // Placement is random, so it may take several attempts.
    wait::until("a new chunk has a replica on ssd", || {
        files::write(&mount.join(WITNESS), &files::noise(0, COLD_FILE_BYTES)).is_ok()
            && explain_witness(cluster).is_ok_and(|text| names_class(&text, "ssd"))
    })
}

/// Returns whether all replicas of [`WITNESS`] are on `hdd`, and stores its explanation in
/// `detail`.
pub(super) fn has_witness_moved(cluster: &Cluster, detail: &mut String) -> bool {
    *detail = explain_witness(cluster).unwrap_or_else(|error| format!("{error:#}"));
    names_class(detail, "hdd") && !names_class(detail, "ssd")
}

/// Returns the output of `dfsctl explain` as JSON without whitespace.
fn explain_witness(cluster: &Cluster) -> Result<String> {
    let output = cluster.explain(&format!("/{WITNESS}"), &["--json"])?;
    Ok(serde_json::from_str::<Value>(&output)?.to_string())
}

fn names_class(explanation: &str, class: &str) -> bool {
    explanation.contains(&format!(r#""class":"{class}""#))
}

/// Writes `content` to `source`, and clones that file to `target`.
pub(super) fn write_and_clone(source: &Path, target: &Path, content: &[u8]) -> io::Result<()> {
    files::write(source, content)?;
    let mut clone = File::create(target)?;
    // Between two files, this calls copy_file_range(2), which shares the chunks.
    io::copy(&mut File::open(source)?, &mut clone)?;
    files::close(clone)
}

pub(super) fn work(worker: Worker) -> Result<()> {
    let mut workload = LifecycleWorkload {
        worker,
        next_number: 0,
        acknowledged: Vec::new(),
        expired: BTreeSet::new(),
        changing: None,
        open: None,
        last_error: String::new(),
    };
    while !workload.worker.should_stop() {
        workload.worker.pause(200, 600);
        workload.step()?;
    }
    workload.finish()
}

/// An acknowledged file.
#[derive(Clone, Copy)]
struct KnownFile {
    /// Determines the subvolume, the name and the content.
    number: usize,
    /// When the last acknowledged change was requested. The file's ctime is not older.
    changed_at: Instant,
}

impl KnownFile {
    fn root(self) -> &'static str {
        ROOTS[self.number % ROOTS.len()]
    }

    fn name(self) -> String {
        format!("f{}", self.number)
    }

    fn path(self) -> String {
        format!("/{}/{}", self.root(), self.name())
    }

    fn content(self) -> Vec<u8> {
        let length = match self.root() {
            SCRATCH => SCRATCH_FILE_BYTES,
            _ => COLD_FILE_BYTES,
        };
        files::noise(self.number as u64, length)
    }

    fn may_have_expired(self) -> bool {
        self.root() == SCRATCH && self.changed_at.elapsed() >= SAFE_AGE
    }
}

/// A scratch file that the worker keeps open.
struct OpenFile {
    file: KnownFile,
    _handle: File,
    /// The sessions of the mount just before the open. That of a killed predecessor may be among
    /// them.
    sessions: BTreeSet<String>,
}

/// The result of reading a file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadOutcome {
    Present,
    Missing,
    /// A fault has prevented the read.
    Failed,
}

struct LifecycleWorkload {
    worker: Worker,
    next_number: usize,
    acknowledged: Vec<KnownFile>,
    /// The numbers of the files that were seen to have expired.
    expired: BTreeSet<usize>,
    /// A scratch file whose mode the worker changes at every step.
    changing: Option<KnownFile>,
    open: Option<OpenFile>,
    last_error: String,
}

impl LifecycleWorkload {
    fn step(&mut self) -> Result<()> {
        if self.acknowledged.len() < FILES_MAX {
            self.create()?;
        }
        self.change()?;
        self.check_open_file()?;
        if !self.acknowledged.is_empty() {
            let file = *self.worker.rng.pick(&self.acknowledged);
            let mount = usize::try_from(self.worker.rng.below(2))?;
            self.read(file, mount)?;
        }
        Ok(())
    }

    fn create(&mut self) -> Result<()> {
        let file = KnownFile {
            number: self.next_number,
            changed_at: Instant::now(),
        };
        self.next_number += 1;
        let written = match file.root() {
            MOVED if self.worker.rng.once_in(2) => self.write_as_clone(file, ENCODED)?,
            ENCODED if self.worker.rng.once_in(2) => self.write_as_clone(file, MOVED)?,
            _ => self.write(file)?,
        };
        if written.is_err() {
            return Ok(());
        }
        self.acknowledged.push(file);
        if file.root() == SCRATCH {
            if self.changing.is_none() {
                self.changing = Some(file);
            } else if self.open.is_none() {
                self.keep_open(file)?;
            }
        }
        Ok(())
    }

    fn write(&mut self, file: KnownFile) -> Result<io::Result<()>> {
        let step = "write under policy";
        let written = self.worker.in_dir(step, 0, file.root(), |dir| {
            files::write(&dir.join(&file.name()), &file.content())
        })?;
        self.worker.record_step(step, &written)?;
        Ok(written)
    }

    /// Creates `file` as a clone of a file in `source_root`. The clone gets its first bytes only at
    /// about the time of its background copy, so a copy that undoes a write leaves wrong content.
    fn write_as_clone(&mut self, file: KnownFile, source_root: &str) -> Result<io::Result<()>> {
        let step = "clone across policies";
        let mut content = file.content();
        content[..OVERWRITTEN_BYTES].fill(0);
        let is_move = self.worker.rng.once_in(2);
        let cloned = self.worker.in_dir(step, 0, file.root(), |dir| {
            let source = dir.join(&format!("../{source_root}/source-{}", file.number));
            write_and_clone(&source, &dir.join(&file.name()), &content)?;
            if is_move {
                fs::remove_file(source)?;
            }
            Ok(())
        })?;
        self.worker.record_step(step, &cloned)?;
        if cloned.is_err() {
            return Ok(cloned);
        }

        self.worker.pause(0, 1500);
        let step = "overwrite clone";
        let overwritten = self.worker.in_dir(step, 0, file.root(), |dir| {
            let clone = OpenOptions::new()
                .write(true)
                .open(dir.join(&file.name()))?;
            clone.write_all_at(&file.content()[..OVERWRITTEN_BYTES], 0)?;
            files::close(clone)
        })?;
        self.worker.record_step(step, &overwritten)?;
        Ok(overwritten)
    }

    /// Renews the ctime of the changing file. It may expire if faults prevent that for long enough.
    fn change(&mut self) -> Result<()> {
        let Some(file) = self.changing else {
            return Ok(());
        };
        let step = "change scratch file";
        let mode = 0o600 | u32::try_from(self.worker.rng.below(0o100))?;
        let changed_at = Instant::now();
        let changed = self.worker.in_dir(step, 0, SCRATCH, |dir| {
            fs::set_permissions(dir.join(&file.name()), Permissions::from_mode(mode))
        })?;
        self.worker.record_step(step, &changed)?;
        if changed.is_ok() {
            self.changing = Some(KnownFile { changed_at, ..file });
        } else if self.read(file, 0)? == ReadOutcome::Missing {
            self.changing = None;
        }
        Ok(())
    }

    fn keep_open(&mut self, file: KnownFile) -> Result<()> {
        let Some(sessions) = self.sessions()?.filter(|sessions| !sessions.is_empty()) else {
            return Ok(());
        };
        let step = "open scratch file";
        let opened = self
            .worker
            .in_dir(step, 0, SCRATCH, |dir| File::open(dir.join(&file.name())))?;
        self.worker.record_step(step, &opened)?;
        // If a fault has delayed the open, the leader may have chosen the file for removal before.
        if let Ok(handle) = opened
            && !file.may_have_expired()
        {
            self.open = Some(OpenFile {
                file,
                _handle: handle,
                sessions,
            });
        }
        Ok(())
    }

    /// Reports a violation if the open file has expired although its session still exists. A mount
    /// that is killed, frozen or cut off can lose its session, and then no longer protects its open
    /// files.
    fn check_open_file(&mut self) -> Result<()> {
        let Some(file) = self.open.as_ref().map(|open| open.file) else {
            return Ok(());
        };
        // Reading the file would open it again, and so protect it even if the first open did not.
        let step = "stat scratch file";
        let exists = self
            .worker
            .in_dir(step, 1, SCRATCH, |dir| fs::exists(dir.join(&file.name())))?;
        self.worker.record_step(step, &exists)?;
        if matches!(exists, Ok(false))
            && let Some(sessions) = self.sessions()?
            && let Some(open) = self.open.take()
            && open.sessions.is_subset(&sessions)
        {
            let text = format!("{} has expired while it was open", file.path());
            self.worker.journal.violation(text)?;
        }
        Ok(())
    }

    /// Reads a file, and reports a violation if its content is wrong or it is missing too early.
    fn read(&mut self, file: KnownFile, mount: usize) -> Result<ReadOutcome> {
        let step = "read under policy";
        let read = self.worker.in_dir(step, mount, file.root(), |dir| {
            match fs::read(dir.join(&file.name())) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                result => result.map(Some),
            }
        })?;
        self.worker.record_step(step, &read)?;
        let (outcome, problem) = match read {
            Ok(Some(bytes)) if bytes == file.content() => return Ok(ReadOutcome::Present),
            Ok(Some(_)) => (ReadOutcome::Present, "has other content"),
            Ok(None) if file.may_have_expired() => {
                self.expired.insert(file.number);
                return Ok(ReadOutcome::Missing);
            }
            Ok(None) => (ReadOutcome::Missing, "is missing, but cannot have expired"),
            Err(error) => {
                self.last_error = format!("cannot read {}: {error}", file.path());
                return Ok(ReadOutcome::Failed);
            }
        };
        let text = format!("{} on mount {mount} {problem}", file.path());
        self.worker.journal.violation(text)?;
        Ok(outcome)
    }

    /// Waits until a file has expired, turns expiry off, and restores and reads all files.
    fn finish(&mut self) -> Result<()> {
        let deadline = Instant::now() + AUDIT_TIMEOUT;
        self.require("a file expires", deadline, |workload| {
            workload.step()?;
            Ok(!workload.expired.is_empty())
        })?;
        self.require("expiry is turned off", deadline, |workload| {
            let path = format!("/{SCRATCH}");
            let args = ["policy", "set", &path, "--expire-after", "off", "--yes"];
            Ok(workload.dfsctl("policy set", &args)?.is_some())
        })?;
        self.check_open_file()?;
        for file in self.acknowledged.clone() {
            let description = format!("{} is in place or in the trash", file.path());
            self.require(&description, deadline, |workload| {
                let mut outcome = workload.read(file, 0)?;
                if outcome == ReadOutcome::Missing {
                    workload.dfsctl("trash restore", &["trash", "restore", &file.path()])?;
                    outcome = workload.read(file, 1)?;
                }
                Ok(outcome == ReadOutcome::Present)
            })?;
        }
        Ok(())
    }

    /// Repeats `attempt` until it returns `true`, and reports a violation if it has not by
    /// `deadline`.
    fn require(
        &mut self,
        description: &str,
        deadline: Instant,
        mut attempt: impl FnMut(&mut Self) -> Result<bool>,
    ) -> Result<()> {
        while !attempt(self)? {
            if Instant::now() > deadline {
                let text = format!("{description}: not after recovery: {}", self.last_error);
                return Ok(self.worker.journal.violation(text)?);
            }
            self.worker.pause(200, 600);
        }
        Ok(())
    }

    /// Returns the ids of the sessions of the worker's own mount; `None` if the cluster does not
    /// respond.
    fn sessions(&mut self) -> Result<Option<BTreeSet<String>>> {
        let Some(listed) = self.dfsctl("list sessions", &["clients", "--json"])? else {
            return Ok(None);
        };
        let clients: Vec<Value> = serde_json::from_str(&listed)?;
        let path = self.worker.task.mounts[0].display().to_string();
        let own = clients.iter().filter(|client| {
            let description = client["description"].as_str();
            description.is_some_and(|description| description.contains(&path))
        });
        let sessions = own.map(|client| client["session"].to_string());
        Ok(Some(sessions.collect()))
    }

    /// Runs `dfsctl` as the step `step`, and returns its output if it succeeds.
    fn dfsctl(&mut self, step: &str, args: &[&str]) -> Result<Option<String>> {
        let mut command = Command::new(bins::path("dfsctl")?);
        command
            .args(["--meta", &self.worker.task.meta, "--deadline", "5s"])
            .args(args);
        let output = self
            .worker
            .timed(step, || program::output(&mut command))??;
        let result = match output.code {
            0 => Ok(output.stdout),
            _ => Err(output.stderr),
        };
        self.worker.record_step(step, &result)?;
        if let Err(stderr) = &result {
            self.last_error = format!("{step} fails: {stderr}");
        }
        Ok(result.ok())
    }
}
