//! What happens when a lock ends: what is committed first, and who is fenced if it is lost.
//!
//! The locks are held by child processes, because the relationships between processes matter.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    path::Path,
    process::{Child, ChildStdout, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{Cluster, Mount, files};

const PYTHON_PRELUDE: &str = "
import errno, mmap, os, struct, subprocess, sys
from fcntl import *
os.chdir(sys.argv[1])
for line in sys.stdin:
    try: exec(line); print('ok', flush=True)
    except OSError as error: print(errno.errorcode[error.errno], flush=True)
";

/// A process that answers each line of input with one line of output. It exits when it is dropped.
struct Program {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Program {
    fn start(program: &str, script: &str, dir: &Path) -> Result<Self> {
        let mut child = Command::new(program)
            .args(["-c", script])
            .arg(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let output = BufReader::new(child.stdout.take().context("piped")?);
        Ok(Self { child, output })
    }

    /// Starts Python in the root of `mount`. It answers a statement with `ok` or its errno.
    fn python(mount: &Mount) -> Result<Self> {
        Self::start("python3", PYTHON_PRELUDE, mount.path())
    }

    fn ask(&mut self, line: &str) -> Result<String> {
        writeln!(self.child.stdin.as_mut().context("piped")?, "{line}")?;
        let mut answer = String::new();
        self.output.read_line(&mut answer)?;
        Ok(answer.trim().to_owned())
    }

    fn run(&mut self, line: &str) -> Result<()> {
        let answer = self.ask(line)?;
        ensure!(answer == "ok", "{line}: {answer}");
        Ok(())
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // This closes the input first. A failure shows in the answers.
        drop(self.child.wait());
    }
}

/// Two mounts that commit nothing by a timer, and the files `lock`, `data` and `log`.
fn two(cluster: &mut Cluster, options: &str) -> Result<[Mount; 2]> {
    let options = format!("commit_interval=none{options}");
    let mounts = [cluster.mount_with(&options)?, cluster.mount_with(&options)?];
    for name in ["lock", "data", "log"] {
        files::write(&mounts[1].join(name), &[0; 8])?;
    }
    Ok(mounts)
}

#[test]
fn record_lock_through_a_read_only_descriptor_ends_with_its_owner() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mounts = two(&mut cluster, "")?;
    let mut rival = Program::python(&mounts[1])?;
    rival.run("fd = os.open('lock', os.O_RDWR)")?;
    for keep_open in [
        "os.dup(fd)",
        "kept = mmap.mmap(fd, 8, prot=mmap.PROT_READ)",
        "child = subprocess.Popen(['cat'], stdin=subprocess.PIPE, pass_fds=[fd])",
    ] {
        let mut owner = Program::python(&mounts[0])?;
        owner.run("fd = os.open('lock', os.O_RDONLY); lockf(fd, LOCK_SH)")?;
        owner.run(keep_open)?;
        ensure!(rival.ask("lockf(fd, LOCK_EX | LOCK_NB)")? == "EAGAIN");
        owner.run("os.close(fd)")?;
        rival.run("lockf(fd, LOCK_EX | LOCK_NB); lockf(fd, LOCK_UN)")?;
    }
    drop(rival);
    cluster.finish(mounts)
}

#[test]
fn non_blocking_lock_succeeds_once_the_holder_has_closed_the_file() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mounts = two(&mut cluster, "")?;
    let script = "
import fcntl, sys
def lock(dir, mode):
    with open(dir + '/lock', mode) as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if mode == 'a': file.write('x')
for other in sys.argv[1:]:
    for _ in range(100): lock(sys.argv[1], 'a'); lock(other, 'r')
";
    let paths = [mounts[0].path(), mounts[1].path(), Path::new(script)];
    files::sh("python3 -c \"$3\" \"$1\" \"$2\"", &paths)?;
    cluster.finish(mounts)
}

#[test]
fn frozen_holder_delays_a_conflict_only_briefly() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mounts = two(&mut cluster, "")?;
    let mut holder = Program::python(&mounts[0])?;
    let mut rival = Program::python(&mounts[1])?;
    holder.run("fd = os.open('lock', os.O_RDONLY); flock(fd, LOCK_EX); os.close(os.dup(fd))")?;
    rival.run("fd = os.open('lock', os.O_RDONLY)")?;
    ensure!(rival.ask("flock(fd, LOCK_EX | LOCK_NB)")? == "EAGAIN");
    mounts[0].process().signal(libc::SIGSTOP)?;
    let start = Instant::now();
    let answers: Result<Vec<_>> = (0..40)
        .map(|_| rival.ask("flock(fd, LOCK_EX | LOCK_NB)"))
        .collect();
    let elapsed = start.elapsed();
    mounts[0].process().signal(libc::SIGCONT)?;
    ensure!(answers?.iter().all(|answer| answer == "EAGAIN"));
    // Waiting for the holder in each attempt would take 20 s.
    ensure!(elapsed < Duration::from_secs(10), "{elapsed:?}");
    drop((holder, rival));
    cluster.finish(mounts)
}

#[test]
fn end_of_an_exclusive_lock_commits_only_the_files_of_its_holder() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mounts = two(&mut cluster, "")?;
    let mut unrelated = Program::python(&mounts[0])?;
    unrelated.run("log = os.open('log', os.O_RDWR); os.write(log, b'unsynced')")?;
    let mut holder = Program::python(&mounts[0])?;
    let mut next = Program::python(&mounts[1])?;
    holder.run("data = os.open('data', os.O_RDWR)")?;
    next.run("fd = os.open('lock', os.O_RDONLY)")?;
    for (round, (call, ending)) in [
        ("flock", "flock(fd, LOCK_UN)"),
        ("flock", "flock(fd, LOCK_SH)"),
        ("flock", "os.close(fd)"),
        ("lockf", "lockf(fd, LOCK_UN)"),
        ("lockf", "lockf(fd, LOCK_SH)"),
        ("lockf", "os.close(os.open('lock', os.O_RDONLY))"),
    ]
    .into_iter()
    .enumerate()
    {
        holder.run(&format!(
            "fd = os.open('lock', os.O_RDWR); {call}(fd, LOCK_EX)"
        ))?;
        holder.run(&format!("os.pwrite(data, b'round {round}.', 0); {ending}"))?;
        next.run(&format!(
            "{call}(fd, LOCK_SH | LOCK_NB); {call}(fd, LOCK_UN)"
        ))?;
        let content = fs::read_to_string(mounts[1].join("data"))?;
        ensure!(content == format!("round {round}."), "{ending}: {content}");
        holder.run("os.closerange(fd, fd + 1)")?;
    }
    ensure!(fs::read(mounts[1].join("log"))? == [0; 8]);
    drop((unrelated, holder, next));
    cluster.finish(mounts)
}

#[test]
fn unlock_commits_the_files_of_descendants_but_no_hidden_file() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mounts = two(&mut cluster, ",visibility=commit")?;
    let mut holder = Program::python(&mounts[0])?;
    holder.run("fd = os.open('lock', os.O_RDWR); flock(fd, LOCK_EX)")?;
    holder.run(
        "code = 'import os; os.write(os.open(\"data\", os.O_RDWR), b\"by child\"); print(); \
         os.read(0, 1)'; \
         child = subprocess.Popen([sys.executable, '-uc', code], stdin=-1, stdout=-1); \
         child.stdout.readline()",
    )?;
    holder.run("os.write(os.open('hidden', os.O_CREAT | os.O_WRONLY), b'part')")?;
    holder.run("flock(fd, LOCK_UN)")?;
    ensure!(fs::read(mounts[1].join("data"))? == b"by child");
    ensure!(!mounts[1].join("hidden").exists());
    holder.run("child.communicate()")?;
    drop(holder);
    cluster.finish(mounts)
}

#[test]
fn unlock_commits_the_mapped_pages_of_the_locked_file() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mounts = two(&mut cluster, "")?;
    let mut programs = [Program::python(&mounts[0])?, Program::python(&mounts[1])?];
    for program in &mut programs {
        program.run("fd = os.open('data', os.O_RDWR); pages = mmap.mmap(fd, 8)")?;
    }
    for turn in 0..40 {
        programs[turn % 2].run("flock(fd, LOCK_EX); pages[0] += 1; flock(fd, LOCK_UN)")?;
    }
    let counter = fs::read(mounts[0].join("data"))?[0];
    ensure!(counter == 40, "the counter is at {counter}");
    drop(programs);
    cluster.finish(mounts)
}

#[test]
fn commands_under_a_lost_lock_change_nothing() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mounts = two(&mut cluster, "")?;
    let command = "sh -c 'read _; echo ok; read _; echo stale >data && echo ok || echo failed'";
    for script in [
        format!("cd \"$0\"; flock lock {command}"),
        format!("cd \"$0\"; ( flock 9; {command}; true ) 9>>lock"),
    ] {
        let mut job = Program::start("sh", &script, mounts[0].path())?;
        job.run("")?;
        cluster.end_session(&mounts[0])?;
        // An unrelated process is not fenced, and lets the mount learn of the loss.
        fs::create_dir(mounts[0].join("unrelated"))?;
        fs::remove_dir(mounts[0].join("unrelated"))?;
        ensure!(job.ask("")? == "failed", "{script}");
        drop(job);
        ensure!(fs::read(mounts[1].join("data"))? == [0; 8]);
    }
    cluster.finish(mounts)
}

#[test]
fn lost_lock_fails_only_the_files_of_its_holder() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mounts = two(&mut cluster, "")?;
    let mut unrelated = Program::python(&mounts[0])?;
    let mut holder = Program::python(&mounts[0])?;
    holder.run("fd = os.open('lock', os.O_RDWR); flock(fd, LOCK_EX)")?;
    holder.run("data = os.open('data', os.O_RDWR); os.write(data, b'unsynced')")?;
    unrelated.run("log = os.open('log', os.O_RDWR); os.write(log, b'unsynced')")?;
    cluster.end_session(&mounts[0])?;
    ensure!(holder.ask("os.fsync(data)")? == "EIO");
    drop(holder);
    unrelated.run("os.fsync(log)")?;
    ensure!(fs::read(mounts[1].join("log"))? == b"unsynced");
    ensure!(fs::read(mounts[1].join("data"))? == [0; 8]);
    drop(unrelated);
    cluster.finish(mounts)
}
