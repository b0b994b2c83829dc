//! Starts, finds and signals local processes. Each runs in its own session, and a later dfsctl can
//! find it again.
//!
//! A pid file contains only the pid, so that `kill $(cat run/storage-1.pid)` works. It is only a
//! hint: a process belongs to the cluster if `/proc/PID/cmdline` contains the arguments that dfsctl
//! starts it with (its data directory or its mount point, both absolute). If the file is missing or
//! names another process, `/proc` is searched. Signals are sent through a pidfd opened before this
//! check, so that they cannot hit another process if the pid is reused.

use std::{
    ffi::OsString,
    fs::{self, File, OpenOptions},
    io::{self, Read, Seek, SeekFrom},
    os::{
        fd::{AsRawFd, FromRawFd, OwnedFd},
        unix::process::CommandExt,
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use procfs::process::Process;

use super::layout::CommandLine;

/// Interval between checks whether a process has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum number of bytes read from the end of a log.
const TAIL_BYTES: u64 = 64 << 10;

/// How to recognize a process of the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ProcessMatcher {
    /// Consecutive arguments of its command line.
    pub(super) arguments: Vec<OsString>,
}

/// A running process of the cluster.
#[derive(Debug)]
pub(super) struct RunningProcess {
    pub(super) pid: i32,
    /// Whether it is stopped by SIGSTOP.
    pub(super) paused: bool,
    pidfd: Option<OwnedFd>,
}

/// A signal that dfsctl sends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Signal {
    /// SIGTERM.
    Terminate,
    /// SIGKILL.
    Kill,
    /// SIGSTOP.
    Pause,
    /// SIGCONT.
    Resume,
}

impl Signal {
    fn number(self) -> i32 {
        match self {
            Self::Terminate => libc::SIGTERM,
            Self::Kill => libc::SIGKILL,
            Self::Pause => libc::SIGSTOP,
            Self::Resume => libc::SIGCONT,
        }
    }
}

impl ProcessMatcher {
    /// Whether `cmdline`, a list of NUL-terminated arguments, contains this matcher's arguments.
    fn matches(&self, cmdline: &[u8]) -> bool {
        let words: Vec<&[u8]> = cmdline.split(|b| *b == 0).collect();
        !self.arguments.is_empty()
            && words.windows(self.arguments.len()).any(|window| {
                window
                    .iter()
                    .zip(&self.arguments)
                    .all(|(word, argument)| *word == argument.as_encoded_bytes())
            })
    }

    /// Finds the process if it is running.
    pub(super) fn find(&self, pid_file: &Path) -> Option<RunningProcess> {
        let hinted = fs::read_to_string(pid_file)
            .ok()
            .and_then(|text| text.trim().parse().ok());
        hinted
            .and_then(|pid| self.match_pid(pid))
            .or_else(|| self.search())
    }

    /// Finds all matching processes, the one from the pid file first. A mount has two: its
    /// supervisor and the serving process.
    pub(super) fn find_all(&self, pid_file: &Path) -> Vec<RunningProcess> {
        let mut all: Vec<RunningProcess> = self.find(pid_file).into_iter().collect();
        let first_pid = all.first().map(|first| first.pid);
        for pid in pids() {
            all.extend(
                self.match_pid(pid)
                    .filter(|found| Some(found.pid) != first_pid),
            );
        }
        all
    }

    /// Searches all processes.
    fn search(&self) -> Option<RunningProcess> {
        pids().find_map(|pid| self.match_pid(pid))
    }

    fn match_pid(&self, pid: i32) -> Option<RunningProcess> {
        let own_pid = i32::try_from(std::process::id()).ok()?;
        if pid <= 1 || pid == own_pid {
            return None;
        }
        let pidfd = open_pidfd(pid);
        // A zombie has an empty command line and therefore does not match.
        let cmdline = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        if !self.matches(&cmdline) {
            return None;
        }
        let paused = matches!(state(pid)?, 'T');
        Some(RunningProcess { pid, paused, pidfd })
    }
}

fn pids() -> impl Iterator<Item = i32> {
    let processes = procfs::process::all_processes()
        .into_iter()
        .flatten()
        .flatten();
    processes.map(|process| process.pid())
}

impl RunningProcess {
    /// Sends a signal. Succeeds if the process has already exited.
    ///
    /// # Errors
    /// The kernel rejects the call, for example because the process belongs to another user.
    pub(super) fn signal(&self, signal: Signal) -> io::Result<()> {
        let number = signal.number();
        // SAFETY: plain system calls on a file descriptor that this value owns, or on a pid that
        // was just verified.
        let result = unsafe {
            match &self.pidfd {
                Some(fd) => {
                    libc::syscall(libc::SYS_pidfd_send_signal, fd.as_raw_fd(), number, 0, 0)
                }
                None => i64::from(libc::kill(self.pid, number)),
            }
        };
        match io::Error::last_os_error() {
            error if result < 0 && error.raw_os_error() != Some(libc::ESRCH) => Err(error),
            _ => Ok(()),
        }
    }

    /// Whether the process has ended. A zombie counts as ended.
    pub(super) fn has_exited(&self) -> bool {
        if let Some(fd) = &self.pidfd {
            let mut poll = libc::pollfd {
                fd: fd.as_raw_fd(),
                events: libc::POLLIN,
                revents: 0,
            };
            // SAFETY: a single valid pollfd and a timeout of zero.
            return unsafe { libc::poll(&raw mut poll, 1, 0) } > 0;
        }
        matches!(state(self.pid), None | Some('Z' | 'X'))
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

fn open_pidfd(pid: i32) -> Option<OwnedFd> {
    // SAFETY: the system call returns an error or a new file descriptor, which is owned from here
    // on.
    unsafe {
        let fd = libc::syscall(libc::SYS_pidfd_open, pid, 0);
        i32::try_from(fd)
            .ok()
            .filter(|fd| *fd >= 0)
            .map(|fd| OwnedFd::from_raw_fd(fd))
    }
}

/// The state letter of a process, as in proc_pid_stat(5).
fn state(pid: i32) -> Option<char> {
    Some(Process::new(pid).ok()?.stat().ok()?.state)
}

/// Resident memory of a process, in bytes.
pub(super) fn resident_bytes(pid: i32) -> Option<u64> {
    let resident_kib = Process::new(pid).ok()?.status().ok()?.vmrss?;
    Some(resident_kib * 1024)
}

/// A process that was just started by this dfsctl.
#[derive(Debug)]
pub(super) struct ChildProcess {
    /// The process. It continues to run when this value is dropped.
    pub(super) child: Child,
    /// File that receives its output.
    pub(super) log: PathBuf,
    log_start: u64,
}

/// Starts `program` in its own session, appends its output to `log`, and writes its pid file.
///
/// # Errors
/// The program cannot be started, or a file cannot be written.
pub(super) fn start(
    program: &CommandLine,
    directory: &Path,
    log: &Path,
    pid_file: &Path,
) -> io::Result<ChildProcess> {
    let output = OpenOptions::new().create(true).append(true).open(log)?;
    let log_start = output.metadata()?.len();
    let mut command = Command::new(&program.executable);
    command
        .args(&program.arguments)
        .current_dir(directory)
        .stdin(Stdio::null());
    command.stdout(output.try_clone()?).stderr(output);
    // Variables for dfsctl must not reach the servers: DFS_META_ADDRS, for example, has the prefix
    // of the options of dfs-meta.
    command
        .env_remove("DFS_META_ADDRS")
        .env_remove("DFS_CREDENTIALS")
        .env_remove("DFS_MOUNT")
        .env_remove("DFS_CONSOLE_URL")
        .env_remove("DFS_CONFIG");
    command.env_remove(dfs_sys::failpoint::VARIABLE);
    // The log is a file, but tracing writes color codes by default.
    command.env("NO_COLOR", "1");
    // SAFETY: setsid is async-signal-safe and touches no memory of the parent.
    unsafe {
        command.pre_exec(|| {
            if libc::setsid() < 0 {
                Err(io::Error::last_os_error())
            } else {
                Ok(())
            }
        });
    }
    let mut child = command.spawn()?;
    if let Err(error) = write_pid(pid_file, child.id()) {
        // Without a pid file, the process must not be left running.
        drop(child.kill());
        drop(child.wait());
        return Err(error);
    }
    Ok(ChildProcess {
        child,
        log: log.to_owned(),
        log_start,
    })
}

/// Replaces the file atomically, so that readers never see a partial number.
fn write_pid(path: &Path, pid: u32) -> io::Result<()> {
    let tmp = dfs_sys::atomic_file::tmp_sibling(path);
    fs::write(&tmp, format!("{pid}\n"))?;
    fs::rename(tmp, path)
}

impl ChildProcess {
    /// The exit status as text; `None` if the process is still running.
    pub(super) fn exit_status(&mut self) -> Option<String> {
        match self.child.try_wait() {
            Ok(None) => None,
            Ok(Some(status)) => Some(status.to_string()),
            Err(error) => Some(error.to_string()),
        }
    }

    /// The last `count` lines of its output.
    pub(super) fn log_tail(&self, count: usize) -> Vec<String> {
        tail(&self.log, self.log_start, count).unwrap_or_default()
    }

    /// Sends SIGTERM.
    pub(super) fn terminate(&mut self) {
        if self.exit_status().is_none()
            && let Ok(pid) = i32::try_from(self.child.id())
        {
            // SAFETY: the child has not been waited for, so its pid is still its own.
            unsafe { libc::kill(pid, libc::SIGTERM) };
        }
    }

    /// Waits until the process has ended, and kills it at `deadline`.
    pub(super) fn reap(&mut self, deadline: Instant) {
        while self.exit_status().is_none() {
            if Instant::now() >= deadline {
                drop(self.child.kill());
                drop(self.child.wait());
                return;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

fn tail(log: &Path, from: u64, count: usize) -> io::Result<Vec<String>> {
    let mut file = File::open(log)?;
    let start = from.max(file.metadata()?.len().saturating_sub(TAIL_BYTES));
    file.seek(SeekFrom::Start(start))?;
    let mut bytes = vec![];
    file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<_> = text.lines().collect();
    Ok(lines[lines.len().saturating_sub(count)..]
        .iter()
        .map(|line| dfs_admin::format::escape(line.as_bytes()))
        .collect())
}

/// Finds a program by one of its names, next to dfsctl or in `PATH`.
pub(in crate::cmd) fn find_program(names: &[&str]) -> Option<PathBuf> {
    let exe_dir = std::env::current_exe()
        .ok()
        .and_then(|exe| exe.parent().map(Path::to_owned));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories: Vec<PathBuf> = exe_dir
        .into_iter()
        .chain(std::env::split_paths(&path))
        .collect();
    directories
        .iter()
        .flat_map(|dir| names.iter().map(move |name| dir.join(name)))
        .find(|path| is_executable(path))
}

fn is_executable(path: &Path) -> bool {
    use std::os::unix::fs::PermissionsExt as _;
    fs::metadata(path).is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start_sleeper(dir: &Path, mark: &str) -> (ChildProcess, ProcessMatcher, PathBuf) {
        // With `sh -c SCRIPT ARG0 ARG...`, the arguments appear in the command line but have no
        // effect.
        let arguments = ["-c", "sleep 60; :", "sh", "--data-dir", mark]
            .map(OsString::from)
            .to_vec();
        let program = CommandLine {
            executable: "/bin/sh".into(),
            arguments,
        };
        let pid_file = dir.join("x.pid");
        let started = start(&program, dir, &dir.join("x.log"), &pid_file).expect("starts");
        let matcher = ProcessMatcher {
            arguments: vec!["--data-dir".into(), mark.into()],
        };
        (started, matcher, pid_file)
    }

    #[test]
    fn a_process_is_found_by_its_pid_file_and_without_it() {
        let dir = tempfile::tempdir().expect("tmp");
        let mark = dir.path().join("d").display().to_string();
        let (mut started, matcher, pid_file) = start_sleeper(dir.path(), &mark);
        let pid = i32::try_from(started.child.id()).expect("small");
        // The command line changes only with exec, shortly after the fork.
        let deadline = Instant::now() + Duration::from_secs(5);
        while matcher.find(&pid_file).is_none() && Instant::now() < deadline {
            thread::sleep(POLL_INTERVAL);
        }
        assert_eq!(
            matcher
                .find(&pid_file)
                .expect("found through the pid file")
                .pid,
            pid
        );
        fs::remove_file(&pid_file).expect("remove");
        assert_eq!(
            matcher
                .find(&pid_file)
                .expect("found by searching /proc")
                .pid,
            pid
        );
        started.terminate();
        started.reap(Instant::now() + Duration::from_secs(5));
        assert!(matcher.find(&pid_file).is_none());
    }

    #[test]
    fn reused_pid_does_not_match() {
        let dir = tempfile::tempdir().expect("tmp");
        let (mut started, _, pid_file) = start_sleeper(dir.path(), "/somebody/else");
        let ours = ProcessMatcher {
            arguments: vec!["--data-dir".into(), "/ours".into()],
        };
        assert!(
            ours.find(&pid_file).is_none(),
            "the pid file names a process with other arguments"
        );
        fs::write(&pid_file, "1\n").expect("write");
        assert!(ours.find(&pid_file).is_none(), "pid 1 never matches");
        fs::write(&pid_file, "-1\n").expect("write");
        assert!(
            ours.find(&pid_file).is_none(),
            "a negative pid would be a process group"
        );
        started.terminate();
        started.reap(Instant::now() + Duration::from_secs(5));
    }

    #[test]
    fn pause_resume_and_kill() {
        let dir = tempfile::tempdir().expect("tmp");
        let mark = dir.path().join("p").display().to_string();
        let (mut started, matcher, pid_file) = start_sleeper(dir.path(), &mark);
        let until = |paused: bool| {
            let deadline = Instant::now() + Duration::from_secs(5);
            while matcher
                .find(&pid_file)
                .is_none_or(|running| running.paused != paused)
            {
                assert!(
                    Instant::now() < deadline,
                    "timed out waiting for paused = {paused}"
                );
                thread::sleep(POLL_INTERVAL);
            }
            matcher.find(&pid_file).expect("runs")
        };
        until(false).signal(Signal::Pause).expect("signal");
        until(true).signal(Signal::Resume).expect("signal");
        let running = until(false);
        running.signal(Signal::Kill).expect("signal");
        assert!(
            running.wait_for_exit(Instant::now() + Duration::from_secs(5)),
            "a zombie counts as gone"
        );
        assert!(
            running.signal(Signal::Kill).is_ok(),
            "signalling an exited process succeeds"
        );
        assert!(started.exit_status().is_some());
    }

    #[test]
    fn part_of_an_argument_is_no_match() {
        let matcher = ProcessMatcher {
            arguments: vec!["--data-dir".into(), "/d/storage-1".into()],
        };
        assert!(matcher.matches(b"dfs-storage\0--data-dir\0/d/storage-1\0--rack\0r\0"));
        assert!(!matcher.matches(b"dfs-storage\0--data-dir\0/d/storage-11\0"));
        assert!(!matcher.matches(b"dfs-storage\0--data-dir\0x\0/d/storage-1\0"));
        assert!(!matcher.matches(b""));
    }

    #[test]
    fn log_tail_excludes_earlier_runs() {
        let dir = tempfile::tempdir().expect("tmp");
        let log = dir.path().join("l");
        fs::write(&log, "old\nnew 1\nnew 2\nnew 3\n").expect("write");
        assert_eq!(tail(&log, 4, 2).expect("reads"), ["new 2", "new 3"]);
        assert_eq!(tail(&log, 4, 9).expect("reads").len(), 3);
    }
}
