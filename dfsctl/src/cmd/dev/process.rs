//! Starts, finds and signals local processes. Each runs in its own session, and a later dfsctl can
//! find it again.
//!
//! A pid file contains only the pid, so that `kill $(cat run/storage-1.pid)` works. It is only a
//! hint: a process belongs to the cluster if `/proc/PID/cmdline` contains the arguments that dfsctl
//! starts it with (its data directory or its mount point, both absolute). If the file is missing or
//! names another process, `/proc` is searched. Signals are sent through a pidfd, so that they
//! cannot hit another process if the pid is reused.

use std::{
    fs::{self, File},
    io,
    os::{fd::OwnedFd, unix::process::CommandExt as _},
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use dfs_os::{atomic_file, failpoint};
use procfs::process::Process;
use rustix::{
    io::Errno,
    process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open, pidfd_send_signal, setsid},
};

/// Interval between checks whether a process has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Variables for dfsctl that must not reach the servers. `DFS_META_ADDRS`, for example, has the
/// prefix of the options of dfs-meta.
const DFSCTL_VARIABLES: [&str; 6] = [
    "DFS_META_ADDRS",
    "DFS_CREDENTIALS",
    "DFS_MOUNT",
    "DFS_CONSOLE_URL",
    "DFS_CONFIG",
    failpoint::VARIABLE,
];

/// A running process of the cluster.
#[derive(Debug)]
pub(super) struct RunningProcess {
    pid: Pid,
    /// Its directory in `/proc`, which never refers to a later process with the same pid.
    process: Process,
    /// `None` if the kernel has no pidfds.
    pidfd: Option<OwnedFd>,
}

impl RunningProcess {
    /// Finds the processes whose command line contains the consecutive `arguments`, the one from
    /// `pid_file` first. `/proc` is searched only when the iterator gets that far.
    pub(super) fn find(
        arguments: [String; 2],
        pid_file: &Path,
    ) -> impl Iterator<Item = Self> + use<> {
        let text = fs::read_to_string(pid_file).unwrap_or_default();
        let hint: Option<i32> = text.trim().parse().ok();
        let all = procfs::process::all_processes()
            .into_iter()
            .flatten()
            .flatten();
        let others = all.filter(move |process| Some(process.pid()) != hint);
        let hinted = hint.and_then(|pid| Process::new(pid).ok());
        let candidates = hinted.into_iter().chain(others);
        candidates.filter_map(move |process| Self::matching(process, &arguments))
    }

    fn matching(process: Process, arguments: &[String; 2]) -> Option<Self> {
        let pid = Pid::from_raw(process.pid()).filter(|pid| !pid.is_init())?;
        // A zombie has an empty command line and therefore does not match.
        let cmdline = fs::read(format!("/proc/{}/cmdline", process.pid())).ok()?;
        if pid == rustix::process::getpid() || !has_arguments(&cmdline, arguments) {
            return None;
        }
        let found = Self {
            pid,
            process,
            pidfd: pidfd_open(pid, PidfdFlags::empty()).ok(),
        };
        // The pid could have been reused since `process` was opened. If the original process still
        // exists, it was not, so the command line and the pidfd belong to that process.
        (!found.has_exited()).then_some(found)
    }

    pub(super) fn pid(&self) -> i32 {
        self.process.pid()
    }

    /// Whether the process is stopped by SIGSTOP.
    pub(super) fn is_paused(&self) -> bool {
        self.process.stat().is_ok_and(|stat| stat.state == 'T')
    }

    pub(super) fn resident_bytes(&self) -> Option<u64> {
        Some(self.process.status().ok()?.vmrss? * 1024)
    }

    /// Sends a signal. Succeeds if the process has already exited.
    ///
    /// # Errors
    /// The kernel rejects the call, for example because the process belongs to another user.
    pub(super) fn signal(&self, signal: Signal) -> io::Result<()> {
        let sent = match &self.pidfd {
            Some(pidfd) => pidfd_send_signal(pidfd, signal),
            None => kill_process(self.pid, signal),
        };
        match sent {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Whether the process has exited. A zombie counts only once its other threads are gone,
    /// because those threads keep its files open.
    fn has_exited(&self) -> bool {
        let stat = self.process.stat().ok();
        stat.is_none_or(|stat| matches!(stat.state, 'Z' | 'X') && stat.num_threads <= 1)
    }

    /// Waits until the process has ended. Returns `false` if it is still running at `deadline`.
    pub(super) fn wait_for_exit(&self, deadline: Instant) -> bool {
        while !self.has_exited() {
            if Instant::now() >= deadline {
                return false;
            }
            thread::sleep(POLL_INTERVAL);
        }
        true
    }
}

/// Whether `cmdline`, a list of NUL-terminated arguments, contains `arguments` consecutively.
fn has_arguments(cmdline: &[u8], arguments: &[String; 2]) -> bool {
    let words: Vec<&[u8]> = cmdline.split(|byte| *byte == 0).collect();
    let expected = arguments.each_ref().map(String::as_bytes);
    words.windows(2).any(|pair| pair == expected)
}

/// Starts `command` in its own session with `log` as its output, and writes its pid file.
///
/// # Errors
/// The program cannot be started, or the pid file cannot be written.
pub(super) fn spawn(command: &mut Command, log: File, pid_file: &Path) -> io::Result<Child> {
    command
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log);
    for variable in DFSCTL_VARIABLES {
        command.env_remove(variable);
    }
    // The log is a file, but tracing writes color codes by default.
    command.env("NO_COLOR", "1");
    // SAFETY: setsid is async-signal-safe and touches no memory of the parent.
    unsafe { command.pre_exec(|| Ok(setsid().map(drop)?)) };
    let mut child = command.spawn()?;
    // Atomically, so that readers never see a partial number.
    if let Err(error) = atomic_file::write_file(pid_file, format!("{}\n", child.id()).as_bytes()) {
        // Without a pid file, the process must not be left running.
        drop(child.kill().and_then(|()| child.wait()));
        return Err(error);
    }
    Ok(child)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A process that sleeps, with a command line that no other process has.
    struct Sleeper {
        child: Child,
        arguments: [String; 2],
        dir: tempfile::TempDir,
    }

    impl Sleeper {
        fn start() -> Self {
            let dir = tempfile::tempdir().expect("tmp");
            let arguments = ["sleep".to_owned(), format!("60.{}", rand::random::<u32>())];
            let log = File::create(dir.path().join("log")).expect("creates the log");
            let mut command = Command::new(&arguments[0]);
            let child = spawn(command.arg(&arguments[1]), log, &dir.path().join("pid"));
            Self {
                child: child.expect("starts"),
                arguments,
                dir,
            }
        }

        fn wait_until(&self, condition: impl Fn(&RunningProcess) -> bool) -> RunningProcess {
            let deadline = Instant::now() + Duration::from_secs(5);
            loop {
                let pid_file = self.dir.path().join("pid");
                let mut found = RunningProcess::find(self.arguments.clone(), &pid_file);
                if let Some(process) = found.find(&condition) {
                    return process;
                }
                assert!(Instant::now() < deadline, "timed out");
                thread::sleep(POLL_INTERVAL);
            }
        }
    }

    impl Drop for Sleeper {
        fn drop(&mut self) {
            drop(self.child.kill().and_then(|()| self.child.wait()));
        }
    }

    #[test]
    fn pid_file_is_only_a_hint() {
        let sleeper = Sleeper::start();
        let other = Sleeper::start();
        let pid = sleeper.wait_until(|_| true).pid();
        assert_eq!(pid.unsigned_abs(), sleeper.child.id());
        for hint in [&other.child.id().to_string(), "1", "-1", ""] {
            fs::write(sleeper.dir.path().join("pid"), hint).expect("writes");
            assert_eq!(sleeper.wait_until(|_| true).pid(), pid, "{hint}");
        }
    }

    #[test]
    fn pause_resume_and_kill() {
        let sleeper = Sleeper::start();
        let process = sleeper.wait_until(|process| !process.is_paused());
        process.signal(Signal::STOP).expect("signals");
        sleeper.wait_until(RunningProcess::is_paused);
        process.signal(Signal::CONT).expect("signals");
        sleeper.wait_until(|process| !process.is_paused());
        process.signal(Signal::KILL).expect("signals");
        let deadline = Instant::now() + Duration::from_secs(5);
        assert!(process.wait_for_exit(deadline), "a zombie counts as gone");
        process
            .signal(Signal::KILL)
            .expect("succeeds after the exit");
    }

    #[test]
    fn part_of_an_argument_is_no_match() {
        let arguments = ["--data-dir", "/d/storage-1"].map(str::to_owned);
        let matches = |cmdline: &[u8]| has_arguments(cmdline, &arguments);
        assert!(matches(
            b"dfs-storage\0--data-dir\0/d/storage-1\0--rack\0r\0"
        ));
        assert!(!matches(b"dfs-storage\0--data-dir\0/d/storage-11\0"));
        assert!(!matches(b"dfs-storage\0--data-dir\0x\0/d/storage-1\0"));
        assert!(!matches(b""));
    }
}
