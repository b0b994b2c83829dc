//! The directory tree workload: `cp -a` of a tree whose checksums are kept outside of the cluster,
//! `sha256sum -c` on both mounts, `mv`, and `rm -r`. If a command succeeds, its changes count as
//! acknowledged. With write-behind, a sync of the mount must succeed as well.

use std::{
    fs,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};

use super::{
    journal::{JournalRecord, TreeState},
    worker::{MountDir, Worker, WorkerKind, errno, harness_error},
};
use crate::{files, wait};

/// Directory that contains the trees.
pub(super) const ROOT: &str = "trees";
/// Maximum number of trees that a worker keeps in the cluster.
const TREES_MAX: usize = 4;
/// Time after which a command is killed. A command performs many operations, each of which may take
/// up to its deadline.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(45);
/// Longest time until a killed program is gone, even if the mount must first abort an operation.
pub(super) const KILL_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn work(worker: Worker) -> Result<()> {
    let mut trees = Trees {
        worker,
        created_count: 0,
        kept: Vec::new(),
    };
    while !trees.worker.should_stop() {
        trees.worker.pause(50, 400);
        trees.step()?;
    }
    Ok(())
}

/// A tree in the cluster.
struct Tree {
    number: u64,
    name: String,
    manifest: PathBuf,
    /// Whether the copy was acknowledged. If not, nothing is known about the tree.
    is_complete: bool,
}

struct Trees {
    worker: Worker,
    created_count: u64,
    kept: Vec<Tree>,
}

/// The directory [`ROOT`] of one mount.
struct TreeDir {
    mount: MountDir,
    trees: MountDir,
}

/// Result of a program.
struct ProgramOutput {
    status: ExitStatus,
    stdout: String,
    stderr: String,
}

impl Trees {
    fn step(&mut self) -> Result<()> {
        if self.kept.len() >= TREES_MAX || (!self.kept.is_empty() && self.worker.rng.once_in(5)) {
            let at = usize::try_from(self.worker.rng.below(self.kept.len() as u64))?;
            return self.remove(at);
        }
        if self.kept.is_empty() || self.worker.rng.once_in(3) {
            return self.copy();
        }
        let at = usize::try_from(self.worker.rng.below(self.kept.len() as u64))?;
        match self.worker.rng.below(4) {
            _ if !self.kept[at].is_complete => self.remove(at),
            0 => self.rename(at),
            _ => self.check(at),
        }
    }

    fn open_dir(&mut self, mount: usize) -> Result<Option<TreeDir>> {
        let path = self.worker.task.mounts[mount].clone();
        let opened = self.worker.timed("open trees", || {
            let mount = MountDir::open(&path)?;
            // A mount that has lost its log refuses changes until it is synced.
            let trees = mount.dir(ROOT).inspect_err(|_| drop(mount.sync()))?;
            std::io::Result::Ok(TreeDir { mount, trees })
        })?;
        if opened.is_err() {
            self.worker.pause(50, 300);
        }
        Ok(opened.ok())
    }

    fn record_state(&mut self, tree: &Tree, state: TreeState) -> Result<()> {
        let number = tree.number;
        let manifest = tree.manifest.clone();
        Ok(self.worker.journal.add(&JournalRecord::Tree {
            number,
            manifest,
            state,
        })?)
    }

    fn record_command(&mut self, command: &str, succeeded: bool) -> Result<()> {
        Ok(self.worker.journal.add(&JournalRecord::Step {
            what: command.to_owned(),
            succeeded,
        })?)
    }

    /// Runs a program that changes the tree `name`. Returns whether its changes are acknowledged.
    fn change(&mut self, dir: &TreeDir, program: &str, args: &[&str], name: &str) -> Result<bool> {
        let succeeded = self.run(&dir.trees, program, args)?.status.success();
        if self.worker.task.kind != WorkerKind::Logged {
            self.record_command(program, succeeded)?;
            return Ok(succeeded);
        }
        // Another mount recalls the log, or the log is left to be sent in the background.
        if self.worker.rng.once_in(2)
            && let Some(other) = self.open_dir(1)?
        {
            self.run(&other.trees, "ls", &["-l", "-R", name])?;
        } else {
            self.worker.pause(0, 1000);
        }
        let is_synced = self.worker.timed("sync", || dir.mount.sync())?.is_ok();
        self.record_command(&format!("{program} and sync"), succeeded && is_synced)?;
        Ok(succeeded && is_synced)
    }

    /// Runs a program in a directory of a mount, and kills it if it takes too long.
    fn run(&mut self, dir: &MountDir, program: &str, args: &[&str]) -> Result<ProgramOutput> {
        let mut command = Command::new(program);
        command
            .args(args)
            .env("LC_ALL", "C")
            .current_dir(dir.join("."));
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        // The program is killed when this worker ends.
        // SAFETY: one system call between fork and exec.
        unsafe {
            command.pre_exec(
                || match libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) {
                    0 => Ok(()),
                    _ => Err(std::io::Error::last_os_error()),
                },
            );
        }
        let start_time = Instant::now();
        let mut child = match command.spawn() {
            Ok(child) => child,
            // The directory disappeared with its mount.
            Err(error) => {
                let status = std::os::unix::process::ExitStatusExt::from_raw(1 << 8);
                return Ok(ProgramOutput {
                    status,
                    stdout: String::new(),
                    stderr: error.to_string(),
                });
            }
        };
        let readers = [drain(child.stdout.take()), drain(child.stderr.take())];
        let status =
            match wait::some_within(program, PROGRAM_TIMEOUT, || child.try_wait().ok().flatten()) {
                Ok(status) => status,
                Err(_) => self.kill_program(&mut child, program, start_time)?,
            };
        let [stdout, stderr] = readers.map(|reader| {
            reader
                .and_then(|reader| reader.join().ok())
                .unwrap_or_default()
        });
        Ok(ProgramOutput {
            status,
            stdout,
            stderr,
        })
    }

    fn kill_program(
        &mut self,
        child: &mut Child,
        program: &str,
        start_time: Instant,
    ) -> Result<ExitStatus> {
        child.kill()?;
        match wait::some_within(program, KILL_TIMEOUT, || child.try_wait().ok().flatten()) {
            Ok(status) => Ok(status),
            Err(_) => {
                let stack =
                    fs::read_to_string(format!("/proc/{}/stack", child.id())).unwrap_or_default();
                let text = format!(
                    "{program} cannot be killed, begun {:?} ago; it waits in\n{stack}",
                    start_time.elapsed()
                );
                self.worker.journal.violation(text)?;
                Ok(child.wait()?)
            }
        }
    }

    fn copy(&mut self) -> Result<()> {
        let Some(dir) = self.open_dir(0)? else {
            return Ok(());
        };
        self.created_count += 1;
        let number = (self.worker.task.number << 32)
            | ((self.worker.task.seed & 0xffff) << 16)
            | self.created_count;
        let source = self.worker.task.state.join(format!("source-{number:x}"));
        let manifest = source.with_extension("sha256");
        harness_error(create_tree(&source, &manifest, number), "make a tree")?;
        let mut tree = Tree {
            number,
            name: format!("t{number:x}"),
            manifest,
            is_complete: false,
        };
        self.record_state(&tree, TreeState::Unknown)?;
        let source = source.display().to_string();
        let succeeded = self.change(&dir, "cp", &["-a", &source, &tree.name], &tree.name)?;
        fs::remove_dir_all(source)?;
        if succeeded {
            self.record_state(&tree, TreeState::Complete(tree.name.clone()))?;
        }
        // The state of a partial copy is unknown, but it may need to be removed.
        tree.is_complete = succeeded;
        self.kept.push(tree);
        if succeeded {
            self.check(self.kept.len() - 1)
        } else {
            self.remove(self.kept.len() - 1)
        }
    }

    /// Verifies a tree on one of the mounts.
    fn check(&mut self, at: usize) -> Result<()> {
        let mount = usize::try_from(self.worker.rng.below(2))?;
        let Some(dir) = self.open_dir(mount)? else {
            return Ok(());
        };
        let name = self.kept[at].name.clone();
        let manifest = self.kept[at].manifest.display().to_string();
        let path = dir.trees.join(&name);
        let dir = match self.worker.timed("open tree", || MountDir::open(&path))? {
            Ok(dir) => dir,
            Err(error) => {
                if errno(&error) == libc::ENOENT {
                    self.worker
                        .journal
                        .violation(format!("tree {name} is missing on mount {mount}"))?;
                }
                return self.record_command("sha256sum", false);
            }
        };
        let output = self.run(&dir, "sha256sum", &["--check", "--quiet", &manifest])?;
        if let Some(problem) = find_violation(&output) {
            self.worker
                .journal
                .violation(format!("tree {name} on mount {mount}: {problem}"))?;
        }
        self.record_command("sha256sum", output.status.success())
    }

    fn rename(&mut self, at: usize) -> Result<()> {
        let Some(dir) = self.open_dir(0)? else {
            return Ok(());
        };
        let mut tree = self.kept.swap_remove(at);
        let to = format!("t{:x}-{:x}", tree.number, self.worker.rng.below(1 << 32));
        let from = std::mem::replace(&mut tree.name, to.clone());
        self.record_state(&tree, TreeState::Either(from.clone(), to.clone()))?;
        if self.change(&dir, "mv", &["-T", &from, &to], &to)? {
            self.record_state(&tree, TreeState::Complete(to))?;
            self.kept.push(tree);
        }
        // After an error, the tree stays under one of the two names. The audit reads it after
        // recovery.
        Ok(())
    }

    fn remove(&mut self, at: usize) -> Result<()> {
        let Some(dir) = self.open_dir(0)? else {
            return Ok(());
        };
        let tree = self.kept.swap_remove(at);
        self.record_state(&tree, TreeState::Unknown)?;
        if !self.change(&dir, "rm", &["-r", "-f", &tree.name], &tree.name)? {
            return Ok(());
        }
        self.record_state(&tree, TreeState::Removed(tree.name.clone()))?;
        let path = dir.trees.join(&tree.name);
        if self
            .worker
            .timed("look", || fs::symlink_metadata(&path))?
            .is_ok()
        {
            self.worker
                .journal
                .violation(format!("tree {} is there after rm -r", tree.name))?;
        }
        Ok(())
    }
}

fn drain(
    pipe: Option<impl std::io::Read + Send + 'static>,
) -> Option<std::thread::JoinHandle<String>> {
    let mut pipe = pipe?;
    Some(std::thread::spawn(move || {
        let mut bytes = Vec::new();
        // In case of an error, return what was read before it.
        let _ = pipe.read_to_end(&mut bytes);
        String::from_utf8_lossy(&bytes).into_owned()
    }))
}

/// The line of the `sha256sum` output that no fault can explain: wrong bytes or a missing file.
fn find_violation(output: &ProgramOutput) -> Option<String> {
    let wrong = output
        .stdout
        .lines()
        .find(|line| line.ends_with(": FAILED"));
    let lost = output
        .stderr
        .lines()
        .find(|line| line.contains("No such file or directory"));
    wrong
        .or(lost)
        .map(|line| format!("{line} ({})", output.status))
}

/// Creates a tree of random files, from empty to several chunks long, and the file with their
/// checksums.
fn create_tree(dir: &Path, manifest: &Path, seed: u64) -> std::io::Result<()> {
    let mut rng = crate::rng::Rng::new(seed, 3);
    let mut sums = String::new();
    for sub in ["a", "b/c"] {
        fs::create_dir_all(dir.join(sub))?;
        for file in 0..rng.range(3, 9) {
            let length = match rng.below(16) {
                0 => rng.range(4 << 20, 10 << 20),
                1..=4 => rng.range(60_000, 900_000),
                5 => 0,
                _ => rng.range(1, 9000),
            };
            let name = format!("{sub}/f{file}");
            let bytes = files::noise(seed ^ (file << 8), length as usize);
            fs::write(dir.join(&name), &bytes)?;
            sums.push_str(&format!("{}  {name}\n", files::sha256_of(&bytes)));
        }
    }
    fs::write(manifest, sums)
}

/// Verifies a tree after recovery, when any failure is a finding. Returns a description of the
/// failure.
pub(super) fn audit(
    worker: &mut Worker,
    mount: &MountDir,
    name: &str,
    manifest: &Path,
) -> Result<Option<String>> {
    let dir = match worker.timed("open tree", || {
        MountDir::open(&mount.join(&format!("{ROOT}/{name}")))
    })? {
        Ok(dir) => dir,
        Err(error) => return Ok(Some(error.to_string())),
    };
    let program = Command::new("sha256sum")
        .args(["--check", "--quiet"])
        .arg(manifest)
        .env("LC_ALL", "C")
        .current_dir(dir.join("."))
        .output();
    let output = program.context("sha256sum")?;
    let output_text = [output.stdout, output.stderr]
        .map(|text| String::from_utf8_lossy(&text).into_owned())
        .concat();
    Ok((!output.status.success()).then_some(output_text))
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;

    #[test]
    fn checksum_check_detects_corrupt_and_missing_files() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let tree = dir.path().join("tree");
        let manifest = dir.path().join("sums");
        create_tree(&tree, &manifest, 5)?;
        let check = || -> Result<ProgramOutput> {
            let mut command = Command::new("sha256sum");
            command
                .args(["--check", "--quiet"])
                .arg(&manifest)
                .env("LC_ALL", "C")
                .current_dir(&tree);
            let output = command.output()?;
            let [stdout, stderr] = [output.stdout, output.stderr]
                .map(|text| String::from_utf8_lossy(&text).into_owned());
            Ok(ProgramOutput {
                status: output.status,
                stdout,
                stderr,
            })
        };
        assert_eq!(find_violation(&check()?), None);
        fs::write(tree.join("a/f0"), b"other bytes")?;
        assert!(find_violation(&check()?).is_some_and(|what| what.starts_with("a/f0: FAILED")));
        fs::remove_file(tree.join("a/f0"))?;
        assert!(find_violation(&check()?).is_some_and(|what| what.contains("No such file")));
        let unreadable = ProgramOutput {
            status: ExitStatus::from_raw(1 << 8),
            stdout: "a/f1: FAILED open or read\n".into(),
            stderr: "sha256sum: a/f1: Input/output error\n".into(),
        };
        assert_eq!(
            find_violation(&unreadable),
            None,
            "faults may keep a file from being read"
        );
        Ok(())
    }
}
