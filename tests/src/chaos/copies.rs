//! A mirror and a backup schedule that run beside the mounts, while their data is damaged too.
//!
//! A worker writes the files 0, 1, 2, ... with known content, and removes most of them again. The
//! highest number in a copy therefore determines its whole content. After the faults:
//!
//! - Every snapshot of the target is exact.
//! - Every backup restores exactly, or health reports the damage, `backup verify` names the backup,
//!   and whatever is restored is right.
//! - The newest snapshot and the newest backup are complete and current.
//!
//! Neither history may ever be shorter than its retention demands.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::{
    damage,
    worker::{MountDir, Worker},
};
use crate::{Cluster, Mount, Output, bins, files, process::Process, program, wait};

/// The directory that is copied, in the root directory.
pub(super) const ROOT: &str = "copied";
/// The sizes of the files in bytes, in turn. Large chunks are erasure-coded.
const FILE_SIZES: [usize; 3] = [600_000, 3000, 70_000];
/// A file is removed after this many later ones, unless its number is a multiple of [`KEPT_EVERY`].
const WINDOW: u64 = 12;
const KEPT_EVERY: u64 = 8;
/// The number of latest copies that each side retains.
const KEEP: usize = 6;

/// Damage to a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyFault {
    /// A bit is flipped in a pack of the repository.
    FlipPack,
    /// A pack vanishes.
    RemovePack,
    /// A bit is flipped in the newest version of the index.
    FlipIndex,
    /// Bits are flipped in chunks on one storage node of the target.
    FlipTarget,
}

impl CopyFault {
    pub(super) fn kind(self) -> &'static str {
        match self {
            Self::FlipPack => "flip bit of pack",
            Self::RemovePack => "remove pack",
            Self::FlipIndex => "flip bit of index",
            Self::FlipTarget => "flip bits of target",
        }
    }
}

fn content(number: u64) -> Vec<u8> {
    files::noise(number, FILE_SIZES[(number % 3) as usize])
}

/// Writes and removes the files in order. Each step is repeated until it has succeeded.
pub(super) fn work(mut worker: Worker) -> Result<()> {
    let mut attempt = 0;
    for number in 0_u64.. {
        let mut repeat = |step: &str, operation: &dyn Fn(&MountDir, u64) -> io::Result<()>| {
            while !worker.should_stop() {
                worker.pause(100, 300);
                attempt += 1;
                let result = worker.in_dir(step, 0, ROOT, |dir| operation(dir, attempt))?;
                worker.record_step(step, &result)?;
                if result.is_ok() {
                    break;
                }
            }
            anyhow::Ok(())
        };
        repeat("write copied file", &|dir, attempt| {
            // A name of its own, because the rename of a failed attempt may still take effect.
            let partial = dir.join(&format!("partial-{attempt}"));
            files::write(&partial, &content(number))?;
            fs::rename(partial, dir.join(&number.to_string()))
        })?;
        if let Some(old) = number.checked_sub(WINDOW)
            && !old.is_multiple_of(KEPT_EVERY)
        {
            repeat(
                "remove copied file",
                &|dir, _| match fs::remove_file(dir.join(&old.to_string())) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                    result => result,
                },
            )?;
        }
        if worker.should_stop() {
            break;
        }
    }
    Ok(())
}

/// Returns the numbers of the files in `dir`, after checking their content.
fn read_files(dir: &Path) -> Result<BTreeSet<u64>> {
    let mut numbers = BTreeSet::new();
    for name in files::names(dir)? {
        if let Some(number) = name.to_str().and_then(|name| name.parse().ok()) {
            let data = fs::read(dir.join(&name)).with_context(|| format!("file {number}"))?;
            ensure!(data == content(number), "file {number} differs");
            numbers.insert(number);
        }
    }
    Ok(numbers)
}

/// Like [`read_files`], and checks that the source has had exactly these files at some time.
fn read_exact_copy(dir: &Path) -> Result<BTreeSet<u64>> {
    let numbers = read_files(dir)?;
    let newest = numbers.last().copied().unwrap_or(0);
    // The removal that follows the newest file may or may not have happened.
    for number in (0..newest).filter(|number| number + WINDOW != newest) {
        let is_expected = number.is_multiple_of(KEPT_EVERY) || number + WINDOW > newest;
        ensure!(
            numbers.contains(&number) == is_expected,
            "file {number} is wrongly present or absent among {numbers:?}"
        );
    }
    Ok(numbers)
}

/// The target cluster, the repository and the process that feeds them, for one round.
pub(super) struct CopySites {
    // In the order in which they must be dropped.
    worker: Process,
    mount: Mount,
    target: Cluster,
    dir: PathBuf,
    /// The numbers of backups and of snapshots that were seen last.
    counts: [usize; 2],
    /// The first snapshot of the target, which it must keep as the first of its week.
    first_snapshot: String,
}

impl CopySites {
    /// Creates [`ROOT`] in `source`, takes the first copies and starts the schedules. Moves the
    /// calling thread to the hub of the network of `source`.
    pub(super) fn start(source: &Cluster) -> Result<Self> {
        // The worker must reach both clusters.
        source.network()?.enter_hub()?;
        let builder = Cluster::builder().faults().expect_log("corrupt");
        let mut target = builder.expect_log("checksum").start()?;
        // The backups of an earlier round belong to no schedule, so nothing would verify them.
        let dir = tempfile::tempdir_in(source.scratch()?)?.keep();
        let args = vec![
            "worker".to_owned(),
            format!("--meta={}", source.meta_addresses()),
            source.credentials_option("admin"),
        ];
        let log = dir.join("worker.log");
        let mut sites = Self {
            worker: Process::new("worker", bins::path("dfsctl")?, args, Vec::new(), log),
            mount: target.mount()?,
            target,
            dir,
            counts: [0; 2],
            first_snapshot: String::new(),
        };
        let token = dfsctl(
            &sites.target,
            &format!("mirror token /{ROOT} --keep {KEEP}"),
        )?;
        let repository = sites.repository();
        for line in [
            format!("mkdir /{ROOT}"),
            format!("mirror create /{ROOT} --to {} --every 2s", token.trim()),
            format!("mirror sync /{ROOT}"),
            format!("backup create /{ROOT} --to {repository}"),
            format!(
                "backup schedule /{ROOT} --to {repository} --every 3s --keep {KEEP} --verify-within 1s"
            ),
        ] {
            dfsctl(source, &line)?;
        }
        sites.first_snapshot = sites.snapshots()?.pop().context("no snapshot")?;
        sites.worker.start()?;
        Ok(sites)
    }

    /// The URL and the option `--key`.
    fn repository(&self) -> String {
        format!("file://{0}/repository --key {0}/key", self.dir.display())
    }

    /// Runs a subcommand of `dfsctl backup` that needs no cluster.
    fn offline(&self, subcommand: &str, options: &str) -> Result<Output> {
        let line = format!("backup {subcommand} {} {options}", self.repository());
        program::dfsctl(&line.split_whitespace().collect::<Vec<_>>())
    }

    /// Returns the ids of the backups, oldest first.
    fn backups(&self) -> Result<Vec<String>> {
        let listed = self.offline("list", "--json")?;
        column(&listed.stdout, "id").with_context(|| format!("{listed:?}"))
    }

    /// Returns the names of the target's snapshots, oldest first.
    fn snapshots(&self) -> Result<Vec<String>> {
        let listed = dfsctl(&self.target, &format!("snapshot list /{ROOT} --json"))?;
        column(&listed, "name")
    }

    /// Returns `false` if there was nothing to damage.
    pub(super) fn inject(&self, fault: CopyFault, salt: u64) -> Result<bool> {
        let packs = self.dir.join("repository/packs");
        match fault {
            CopyFault::FlipPack => damage::flip_any_file(&packs, salt),
            CopyFault::RemovePack => Ok(damage::remove_any_file(&packs, salt)),
            CopyFault::FlipIndex => {
                damage::flip_newest_file(&self.dir.join("repository/index"), salt)
            }
            CopyFault::FlipTarget => {
                Ok(damage::flip_chunks(&self.target.data_dir("storage-1"), salt)? > 0)
            }
        }
    }

    /// Fails if a history has become shorter than its retention allows.
    pub(super) fn check_retention(&mut self) -> Result<()> {
        let snapshots = self.snapshots()?;
        ensure!(
            snapshots.contains(&self.first_snapshot),
            "the target has dropped its first snapshot"
        );
        let counts = [self.backups()?.len(), snapshots.len()];
        let before = std::mem::replace(&mut self.counts, counts);
        ensure!(
            (0..2).all(|side| counts[side] >= before[side].min(KEEP)),
            "the numbers of backups and snapshots have fallen from {before:?} to {counts:?}"
        );
        Ok(())
    }

    /// Checks all copies against `original`, which must no longer change, and ends the schedules.
    /// Returns the numbers of exact and of damaged backups.
    pub(super) fn finish(mut self, source: &Cluster, original: &Path) -> Result<[u64; 2]> {
        for listing in ["backup status --json", "mirror list --json"] {
            // The run that ends next may have begun before the last fault.
            let mut completions = BTreeSet::new();
            let mut last = String::new();
            let waited = wait::until("two more runs have succeeded", || {
                last = dfsctl(source, listing).unwrap_or_default();
                let status: Value = serde_json::from_str(&last).unwrap_or_default();
                completions.extend(status[0]["complete_ns"].as_i64());
                completions.len() > 3 && status[0]["error"].is_null()
            });
            waited.with_context(|| last)?;
        }
        self.worker.stop()?;
        self.check_retention()?;
        let current = read_exact_copy(original).context("the source")?;

        let mirror = self.mount.join(ROOT);
        ensure!(read_files(&mirror)? == current, "the target is not current");
        for name in self.snapshots()? {
            read_exact_copy(&mirror.join(".snapshot").join(&name)).context(name)?;
        }

        let health = source.status()?["checks"].to_string();
        let verified = self.offline("verify", "")?;
        let mut outcomes = [0; 2];
        let mut newest = None;
        for id in self.backups()? {
            let path = self.dir.join(&id);
            let restored = self.offline(
                "restore",
                &format!("--id {id} --to-local {}", path.display()),
            )?;
            if restored.code == 0 {
                newest = Some(read_exact_copy(&path).context(id)?);
                outcomes[0] += 1;
                continue;
            }
            ensure!(
                health.contains("REPOSITORY_DAMAGED")
                    && (verified.stdout.contains(&id) || verified.stderr.contains(&id)),
                "the damage of backup {id} is not reported: {restored:?} {health} {verified:?}"
            );
            if path.exists() {
                read_files(&path).context(id)?;
            }
            newest = None;
            outcomes[1] += 1;
        }
        ensure!(
            newest == Some(current),
            "the newest backup is damaged or not current: {health}"
        );

        let url = format!("file://{}/repository", self.dir.display());
        dfsctl(source, &format!("backup remove /{ROOT} --to {url}"))?;
        dfsctl(source, &format!("mirror remove /{ROOT}"))?;
        let listed = dfsctl(source, &format!("snapshot list /{ROOT} --json"))?;
        for name in column(&listed, "name")? {
            dfsctl(source, &format!("snapshot delete /{ROOT} {name} --yes"))?;
        }
        dfsctl(source, &format!("subvolume remove /{ROOT} --yes"))?;
        self.target.finish([self.mount])?;
        Ok(outcomes)
    }
}

fn dfsctl(cluster: &Cluster, line: &str) -> Result<String> {
    cluster.dfsctl_ok(&line.split(' ').collect::<Vec<_>>())
}

/// The strings under `key` in a JSON array of objects.
fn column(json: &str, key: &str) -> Result<Vec<String>> {
    let rows: Vec<Value> = serde_json::from_str(json)?;
    let cells = rows.iter().filter_map(|row| row[key].as_str());
    Ok(cells.map(str::to_owned).collect())
}
