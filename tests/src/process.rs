//! A process under test.

use std::{
    fs::{self, OpenOptions},
    os::unix::process::{CommandExt as _, ExitStatusExt},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Resource, Rlimit, setrlimit};

use crate::{network, wait};

/// How long a process may take to end after SIGTERM.
pub const STOP_LIMIT: Duration = Duration::from_secs(60);

/// A command line that can be started repeatedly, and its current process, if any.
#[derive(Debug)]
pub struct Process {
    name: String,
    program: PathBuf,
    args: Vec<String>,
    env: Vec<(String, String)>,
    log: PathBuf,
    namespace: Option<PathBuf>,
    open_files_max: Option<u64>,
    child: Option<Child>,
}

impl Process {
    /// Describes a process without starting it.
    #[must_use]
    pub fn new(
        name: &str,
        program: PathBuf,
        args: Vec<String>,
        env: Vec<(String, String)>,
        log: PathBuf,
    ) -> Self {
        Self {
            name: name.to_owned(),
            program,
            args,
            env,
            log,
            namespace: None,
            open_files_max: None,
            child: None,
        }
    }

    /// Runs the process on the machine of this namespace, see [`crate::network`].
    #[must_use]
    pub fn on(mut self, namespace: Option<PathBuf>) -> Self {
        self.namespace = namespace;
        self
    }

    /// Name of the process in the cluster, such as `storage-2`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Log file of the process.
    #[must_use]
    pub fn log(&self) -> &Path {
        &self.log
    }

    /// Pid of the process, if it was started and has not been waited for.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Sets a flag (`--flag value`) for the next start.
    pub fn set_flag(&mut self, flag: &str, value: &str) {
        match self.args.iter().position(|arg| arg == flag) {
            Some(at) => self.args[at + 1] = value.to_owned(),
            None => self.args.extend([flag.to_owned(), value.to_owned()]),
        }
    }

    /// Sets the executable for the next starts.
    pub fn set_program(&mut self, program: PathBuf) {
        self.program = program;
    }

    /// Sets or removes an environment variable for the next starts.
    pub fn set_env(&mut self, key: &str, value: Option<&str>) {
        self.env.retain(|(known, _)| known != key);
        self.env
            .extend(value.map(|value| (key.to_owned(), value.to_owned())));
    }

    /// Sets the hard limit on open files for the next starts.
    pub fn limit_open_files(&mut self, count: u64) {
        self.open_files_max = Some(count);
    }

    /// Starts the process.
    ///
    /// # Errors
    /// The process is already running or cannot be executed.
    pub fn start(&mut self) -> Result<()> {
        ensure!(self.child.is_none(), "{} runs already", self.name);
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&self.log)?;
        let mut command = command(&self.program);
        if let Some(namespace) = &self.namespace {
            network::enter(&mut command, namespace)?;
        }
        if let Some(count) = self.open_files_max {
            let limit = Rlimit {
                current: Some(count),
                maximum: Some(count),
            };
            // SAFETY: the closure makes one system call and does not allocate.
            unsafe { command.pre_exec(move || Ok(setrlimit(Resource::Nofile, limit)?)) };
        }
        let child = command
            .args(&self.args)
            .envs(self.env.iter().map(|(key, value)| (key, value)))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("start {}", self.program.display()))?;
        self.child = Some(child);
        Ok(())
    }

    /// Sends a signal.
    ///
    /// # Errors
    /// The process is not running.
    pub fn signal(&self, signal: i32) -> Result<()> {
        let pid = self
            .pid()
            .with_context(|| format!("{} does not run", self.name))?;
        send(pid, signal)?;
        // Threads keep running until the one that receives the signal is scheduled.
        if signal == libc::SIGSTOP {
            wait::until("the process stops", || is_stopped(pid))?;
        }
        Ok(())
    }

    /// Pids of the running children; empty if the process has ended.
    #[must_use]
    pub fn children(&self) -> Vec<u32> {
        let Some(pid) = self.pid() else {
            return Vec::new();
        };
        let tasks = fs::read_dir(format!("/proc/{pid}/task"))
            .into_iter()
            .flatten()
            .flatten();
        // A thread or the whole process may end in the meantime.
        let texts = tasks.filter_map(|task| fs::read_to_string(task.path().join("children")).ok());
        let words = texts.collect::<Vec<_>>().join(" ");
        words
            .split_whitespace()
            .filter_map(|pid| pid.parse().ok())
            .collect()
    }

    /// Kills the process with SIGKILL and waits until it is gone.
    ///
    /// # Errors
    /// The process is not running.
    pub fn kill(&mut self) -> Result<()> {
        let mut child = self
            .child
            .take()
            .with_context(|| format!("{} does not run", self.name))?;
        // SIGKILL also ends stopped processes.
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// Stops the process with SIGTERM. It must end with exit code 0 in time.
    ///
    /// # Errors
    /// The process is not running, ends with another code, or takes too long. In the last case it
    /// is killed.
    pub fn stop(&mut self) -> Result<()> {
        ensure!(self.child.is_some(), "{} does not run", self.name);
        // Until the process has installed its handler, SIGTERM would kill it.
        wait::until("SIGTERM is handled", || {
            self.ended().is_some() || self.handles(libc::SIGTERM)
        })?;
        if self.ended().is_none() {
            self.signal(libc::SIGTERM)?;
        }
        let status = self.exit_within(STOP_LIMIT)?;
        ensure!(
            status.success(),
            "{} ended with {status} after SIGTERM",
            self.name
        );
        Ok(())
    }

    /// Whether the process has a handler for `signal`.
    fn handles(&self, signal: i32) -> bool {
        let caught = self
            .status("SigCgt:")
            .and_then(|mask| Ok(u64::from_str_radix(&mask, 16)?));
        caught.is_ok_and(|mask| mask & (1 << (signal - 1)) != 0)
    }

    /// Waits until the process ends by itself.
    ///
    /// # Errors
    /// The process is not running, or hangs. In the latter case it is killed.
    pub fn wait_exit(&mut self) -> Result<ExitStatus> {
        self.exit_within(wait::TIMEOUT)
    }

    /// Waits until the process ends by itself.
    ///
    /// # Errors
    /// The process is not running, or does not end within `limit`. In the latter case it is killed.
    pub fn exit_within(&mut self, limit: Duration) -> Result<ExitStatus> {
        let mut child = self
            .child
            .take()
            .with_context(|| format!("{} does not run", self.name))?;
        let ended = wait::some_within("end of process", limit, || child.try_wait().ok().flatten());
        match ended {
            Ok(status) => Ok(status),
            Err(error) => {
                child.kill()?;
                child.wait()?;
                bail!("{}: {error}", self.name)
            }
        }
    }

    /// The exit status, if the process ended without being asked to.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child
            .as_mut()
            .and_then(|child| child.try_wait().ok().flatten())
    }

    /// Peak resident memory since the start, in bytes.
    ///
    /// # Errors
    /// The process is not running.
    pub fn peak_memory(&self) -> Result<u64> {
        let kib: u64 = self
            .status("VmHWM:")?
            .trim_end_matches("kB")
            .trim()
            .parse()?;
        Ok(kib * 1024)
    }

    /// A value from /proc/PID/status, see proc_pid_status(5).
    fn status(&self, name: &str) -> Result<String> {
        let pid = self
            .pid()
            .with_context(|| format!("{} does not run", self.name))?;
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let value = status
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .with_context(|| format!("no {name}"))?;
        Ok(value.trim().to_owned())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.child.is_some() {
            // The harness ends every process that it started, even if the test failed.
            let _ = self.kill();
        }
    }
}

/// A command with a clean environment, without the caller's `DFS_*` and `RUST_LOG` variables, and
/// without coloured output.
#[must_use]
pub fn command(program: &Path) -> Command {
    let mut command = Command::new(program);
    for (key, _) in std::env::vars_os() {
        if key
            .to_str()
            .is_some_and(|key| key.starts_with("DFS_") || key == "RUST_LOG")
        {
            command.env_remove(key);
        }
    }
    command.env("NO_COLOR", "1").env("RUST_BACKTRACE", "1");
    // Tests treat storage nodes as remote. `-o short_circuit=on` overrides this.
    command.env("DFS_SHORT_CIRCUIT", "off");
    // The default follows the machine, and the bounds of tests must not. `-o mem=` overrides this.
    command.env("DFS_MEMORY", "256M");
    // On a small machine each daemon would choose one worker thread, which hides the races that a
    // real server has.
    for prefix in ["DFS", "DFS_META", "DFS_STORAGE", "DFS_S3"] {
        command.env(format!("{prefix}_WORKER_THREADS"), "4");
    }
    command
}

/// Sends `signal` to process `pid`.
///
/// # Errors
/// There is no such process.
pub fn send(pid: u32, signal: i32) -> Result<()> {
    let pid = i32::try_from(pid)?;
    // SAFETY: kill takes two numbers and accesses no memory of this process.
    let done = unsafe { libc::kill(pid, signal) };
    ensure!(
        done == 0,
        "signal {signal} to {pid}: {}",
        std::io::Error::last_os_error()
    );
    Ok(())
}

/// Whether no thread of a process can run.
fn is_stopped(pid: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter();
    threads.flatten().flatten().all(|thread| {
        let status = fs::read_to_string(thread.path().join("status")).unwrap_or_default();
        !status.contains("State:\tR") && !status.contains("State:\tS")
    })
}

/// The signal that ended a process, if any.
#[must_use]
pub fn killed_by(status: ExitStatus) -> Option<i32> {
    status.signal()
}
