//! Keeps a mount alive when its FUSE server dies.
//!
//! The supervisor is deliberately minimal. It holds the mount's descriptors, because the kernel
//! keeps a mount connected while one is open, and starts the server. If the server exits without
//! reporting an unmount, a new server receives the descriptors. Applications block in the meantime,
//! and the kernel resends their requests (`sessions::resend`).
//!
//! ```text
//!            Mounted            Ready               dies
//!   STARTING ───────► MOUNTED ─────────► SERVING ──────────► STARTING, with the descriptors
//!      │ dies, Failed                       │ Unmounted, or the kernel disconnected the mount
//!      ▼                                    ▼
//!     END                                  END
//! ```
//!
//! | the supervisor dies    | effect                                                       |
//! |------------------------|--------------------------------------------------------------|
//! | while a server runs    | the server continues; the mount ends when the server exits   |
//! | between two servers    | the kernel disconnects the mount: ENOTCONN until `umount`    |
//!
//! The binary and the configuration file may be replaced while a mount exists, so a restart uses
//! the ones that last worked ([`LastGoodBinary`]). Only an upgrade tries the installed ones, and it
//! rolls back if they fail.

use std::{
    ffi::OsString,
    fs::{File, OpenOptions},
    io::{self, Write as _},
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::OpenOptionsExt as _,
    },
    path::{Path, PathBuf},
    process::{Child, ExitStatus, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail};
use dfs_os::failpoint;
use procfs::process::Process;
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::{sync::mpsc, task::spawn_blocking, time::sleep};

use super::{
    device::{ServerState, detach},
    sessions,
    shutdown::ShutdownSignals,
    watchdog,
};
use crate::{
    channel::{ServerEvent, SupervisorChannel, SupervisorCommand, TakeoverState},
    config::Args,
    daemon::{self, StartupReport},
};

/// Number of consecutive servers that may exit before becoming ready.
const ATTEMPTS_MAX: u32 = 10;
/// Uptime below which a server's exit counts as early. A request may have crashed that server, and
/// the kernel resends the request to the next server.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// Number of consecutive early exits that are restarted without delay.
const IMMEDIATE_RESTARTS_MAX: u32 = 2;
/// Initial restart backoff; doubles after each further early exit.
const RESTART_BACKOFF: Duration = Duration::from_millis(100);
const RESTART_BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Maximum characters of an upgrade error passed to the next server, so that it fits into one
/// message.
const UPGRADE_ERROR_MAX: usize = 1000;
/// Interval between checks whether the server has died. Polling is necessary because wait(2) and
/// end of file on the channel both require the server's last thread to exit. A thread of a killed
/// server can be stuck in a dentry invalidation until the next server answers a request in that
/// directory, so the supervisor must not wait for that thread. An exit without stuck threads is
/// detected at once.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How a server exited.
struct ServerExit {
    status: Option<ExitStatus>,
    /// Whether the server reported an unmount.
    is_unmounted: bool,
    /// Whether the server became ready.
    was_ready: bool,
}

/// The binary and configuration that last served the mount. They are held open, so replacing the
/// files has no effect.
struct LastGoodBinary {
    /// `None` for the supervisor's own binary.
    binary: Option<File>,
    /// An in-memory copy, inherited by the server. `None` without a configuration file.
    config: Option<OwnedFd>,
}

impl LastGoodBinary {
    /// Path of the binary, valid in a child process.
    fn binary(&self) -> PathBuf {
        self.binary
            .as_ref()
            .map_or_else(|| PathBuf::from(daemon::OWN_BINARY), inherited)
    }
}

/// Path of an open file in a process that inherits it.
fn inherited(file: &impl AsRawFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

/// Opens the binary of process `pid`. Requires no read permission.
fn binary_of(pid: u32) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_PATH)
        .open(format!("/proc/{pid}/exe"))
}

/// Copies the configuration file to memory. If that fails, the next server rereads the file.
fn copy(config: &Path) -> Option<OwnedFd> {
    let copied = File::open(config).and_then(|mut file| {
        // No CLOEXEC, so that the server inherits the descriptor.
        let mut copy = File::from(memfd_create("dfs-config", MemfdFlags::empty())?);
        io::copy(&mut file, &mut copy)?;
        Ok(copy.into())
    });
    copied
        .inspect_err(|error| tracing::warn!(%error, "cannot keep a copy of the configuration file"))
        .ok()
}

struct Supervisor {
    mountpoint: PathBuf,
    arguments: Vec<OsString>,
    /// The configuration file, if there is one.
    config: Option<PathBuf>,
    last_good: LastGoodBinary,
    /// The binary to upgrade to, while an upgrade is in progress.
    upgrade_binary: Option<PathBuf>,
    /// The error of the last server that failed to become ready.
    last_error: Option<String>,
    takeover: Option<TakeoverState>,
    report: Option<StartupReport>,
    in_foreground: bool,
    is_stopping: bool,
}

/// Runs until the mount ends. In the background, `report` notifies the launcher.
///
/// # Errors
/// The mount could not be created (also sent through `report`), or its server crashed repeatedly.
pub(crate) fn run(
    args: &Args,
    mountpoint: &Path,
    report: Option<StartupReport>,
) -> anyhow::Result<()> {
    // SAFETY: the pointer is to a NUL-terminated string; the kernel copies it.
    unsafe { libc::prctl(libc::PR_SET_NAME, c"dfs-supervisor".as_ptr()) };
    let arguments = daemon::arguments(args).context("cannot build the FUSE server's arguments")?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map(dfs_process::runtime::keep_until_exit);
    let runtime = runtime.context("cannot start the runtime")?;
    let mut supervisor = Supervisor {
        mountpoint: mountpoint.to_owned(),
        arguments,
        // Both are known to work, because the supervisor's own binary has just parsed this
        // configuration file.
        last_good: LastGoodBinary {
            binary: None,
            config: args.config.as_deref().and_then(copy),
        },
        config: args.config.clone(),
        upgrade_binary: None,
        last_error: None,
        takeover: None,
        report,
        in_foreground: args.foreground,
        is_stopping: false,
    };
    let outcome = runtime.block_on(supervisor.supervise());
    if let Err(error) = &outcome {
        // In the background, the launcher has exited and there is no terminal, so only the log can
        // tell why the mount has ended.
        if !supervisor.in_foreground && supervisor.report.is_none() {
            tracing::error!("{error:#}");
        }
        supervisor.disconnect();
    }
    if let (Err(error), Some(report)) = (&outcome, supervisor.report.take()) {
        report
            .failed(&format!("{error:#}"))
            .context("cannot detach from the terminal")?;
    }
    outcome
}

fn describe_exit(status: Option<ExitStatus>) -> String {
    status.map_or_else(
        || "killed while blocked in the kernel".to_owned(),
        |status| status.to_string(),
    )
}

/// Whether a child process has exited, apart from threads that are stuck in the kernel.
fn has_exited(pid: u32) -> bool {
    // A child exists until it is reaped. State `Z` means that its main thread has exited.
    let stat = Process::new(pid.cast_signed()).and_then(|process| process.stat());
    stat.is_ok_and(|stat| stat.state == 'Z')
}

impl Supervisor {
    async fn supervise(&mut self) -> anyhow::Result<()> {
        let mut stop = ShutdownSignals::new()?;
        let mut attempts = 0;
        let mut early_exits = 0;
        loop {
            let started = Instant::now();
            let exit = self.serve_once(&mut stop).await?;
            if exit.is_unmounted {
                return Ok(());
            }
            let Some(takeover) = &self.takeover else {
                if exit.was_ready {
                    bail!(
                        "the FUSE server died ({}), and mount takeover requires Linux 6.9; run \
                         `umount -l {}` and mount again",
                        describe_exit(exit.status),
                        self.mountpoint.display()
                    )
                } else {
                    bail!(
                        "the FUSE server exited before mounting ({}); run with -f to see \
                             its log",
                        describe_exit(exit.status)
                    )
                }
            };
            if !sessions::is_connected(&takeover.connection) {
                // The mount was unmounted. If the server has reported an error, it failed to commit
                // the remaining data afterwards.
                return match self.last_error.take() {
                    Some(error) if exit.was_ready => Err(anyhow::Error::msg(error)),
                    Some(_) | None => Ok(()),
                };
            }
            if self.is_stopping {
                return self.unmount().await;
            }
            attempts = if exit.was_ready { 0 } else { attempts + 1 };
            early_exits = if started.elapsed() < STABLE_AFTER {
                early_exits + 1
            } else {
                0
            };
            if !exit.was_ready
                && let Some(binary) = self.upgrade_binary.take()
            {
                self.roll_back(&binary, exit.status);
            }
            if attempts >= ATTEMPTS_MAX {
                let last_error = self
                    .last_error
                    .take()
                    .unwrap_or_else(|| describe_exit(exit.status));
                bail!(
                    "the FUSE server failed to start {ATTEMPTS_MAX} times in a row; last error: \
                     {last_error}"
                );
            }
            if !self
                .takeover
                .as_ref()
                .is_some_and(|takeover| takeover.info.clean_shutdown)
            {
                tracing::error!(
                    status = describe_exit(exit.status),
                    "the FUSE server died; restarting it"
                );
            }
            if early_exits > IMMEDIATE_RESTARTS_MAX {
                let delay = RESTART_BACKOFF
                    .saturating_mul(2_u32.saturating_pow(early_exits - IMMEDIATE_RESTARTS_MAX - 1));
                tokio::select! {
                    () = sleep(delay.min(RESTART_BACKOFF_MAX)) => {}
                    _ = stop.recv() => return self.unmount().await,
                }
            }
        }
    }

    /// Makes all calls on the mount fail. Closing the descriptors is not enough while a dead server
    /// has threads that are stuck in the kernel; see [`watchdog`].
    fn disconnect(&self) {
        let takeover = self.takeover.as_ref();
        if let Some(takeover) = takeover.filter(|held| sessions::is_connected(&held.connection))
            && let Err(error) = watchdog::open_abort_file(takeover.info.device)
                .and_then(|mut file| file.write_all(b"1\n"))
        {
            tracing::warn!(%error, "cannot disconnect the mount; run `umount -f` if it hangs");
        }
    }

    /// Unmounts while no server is running.
    async fn unmount(&mut self) -> anyhow::Result<()> {
        let Some(takeover) = self.takeover.take() else {
            return Ok(());
        };
        let device = takeover.info.device;
        // Closing the descriptors aborts all requests. Otherwise unmounting could block on a reply.
        drop(takeover);
        detach(&self.mountpoint, Some(device), ServerState::Dead).await
    }

    /// Rolls back a failed upgrade to `binary`, and passes the reason to the next server for its
    /// status report.
    fn roll_back(&mut self, binary: &Path, status: Option<ExitStatus>) {
        let binary = binary.display().to_string();
        let reason = self.last_error.take().unwrap_or_else(|| {
            format!(
                "exited ({}) without an error message",
                describe_exit(status)
            )
        });
        let reason: String = reason.chars().take(UPGRADE_ERROR_MAX).collect();
        tracing::error!(
            binary,
            "upgrade failed; rolling back to the previous binary: {reason}"
        );
        if let Some(takeover) = &mut self.takeover {
            takeover.info.upgrade_error = Some(format!("{binary} cannot take over: {reason}"));
        }
    }

    /// After an upgrade, records the binary of the server `pid` as the last good one.
    fn promote_binary(&mut self, pid: u32) {
        if self.upgrade_binary.take().is_none() {
            return;
        }
        match binary_of(pid) {
            Ok(binary) => {
                self.last_good = LastGoodBinary {
                    binary: Some(binary),
                    config: self.config.as_deref().and_then(copy),
                };
            }
            Err(error) => {
                tracing::warn!(%error, "cannot open the new binary; a crash would restart the previous one");
            }
        }
    }

    fn start(&self) -> anyhow::Result<(Child, SupervisorChannel)> {
        let (ours, theirs) = SupervisorChannel::pair().context("cannot create a socket pair")?;
        let copied = self.last_good.config.as_ref().map(inherited);
        let (binary, config) = match &self.upgrade_binary {
            // The new binary reads the real file, so that errors name its path.
            Some(binary) => (binary.clone(), self.config.as_deref()),
            None => (
                self.last_good.binary(),
                copied.as_deref().or(self.config.as_deref()),
            ),
        };
        let mut command = daemon::server(&binary, config, &self.mountpoint, &self.arguments);
        if self.takeover.is_some() {
            // Failpoints apply only to the first server. The next one receives the same requests
            // and would crash too.
            command.env_remove(failpoint::VARIABLE);
        }
        if self.in_foreground {
            // Share the supervisor's log.
            command.stdout(Stdio::inherit()).stderr(Stdio::inherit());
        }
        let child = command
            .stdin(theirs.into_descriptor())
            .spawn()
            .context("cannot start the FUSE server")?;
        match &self.takeover {
            None => ours.send(&SupervisorCommand::Mount, &[]),
            Some(takeover) => ours.send(
                &SupervisorCommand::TakeOver(takeover.info.clone()),
                &takeover.descriptors(),
            ),
        }
        .context("cannot send the command to the FUSE server")?;
        Ok((child, ours))
    }

    async fn serve_once(&mut self, stop: &mut ShutdownSignals) -> anyhow::Result<ServerExit> {
        let (mut child, channel) = match self.start() {
            Ok(started) => started,
            // Another binary, or a later attempt, may succeed.
            Err(error) if self.takeover.is_some() => {
                tracing::error!("restart failed: {error:#}");
                self.last_error = Some(format!("{error:#}"));
                return Ok(ServerExit {
                    status: None,
                    is_unmounted: false,
                    was_ready: false,
                });
            }
            Err(error) => return Err(error),
        };
        if let Some(takeover) = &mut self.takeover {
            takeover.info.generation += 1;
        }
        let pid = child.id();
        let (sender, mut events) = mpsc::unbounded_channel();
        let channel = Arc::new(channel);
        let event_channel = Arc::clone(&channel);
        spawn_blocking(move || {
            // Ends when the server exits.
            while let Ok(Some(event)) = event_channel.receive_event() {
                if sender.send(event).is_err() {
                    return;
                }
            }
        });
        let mut exit = ServerExit {
            status: None,
            is_unmounted: false,
            was_ready: false,
        };
        let mut is_stuck = false;
        loop {
            let event = tokio::select! {
                event = events.recv() => event,
                _ = stop.recv() => { self.stop(pid); continue }
                () = sleep(POLL_INTERVAL), if !is_stuck => {
                    is_stuck = has_exited(pid);
                    if is_stuck {
                        channel.shutdown_read().context("cannot shut down the channel to the dead FUSE server")?;
                    }
                    continue;
                }
            };
            let Some((event, descriptors)) = event else {
                break;
            };
            self.handle_event(event, descriptors, pid, &mut exit)?;
        }
        let wait_task = spawn_blocking(move || child.wait());
        if !is_stuck {
            exit.status = Some(
                wait_task
                    .await?
                    .context("cannot wait for the FUSE server")?,
            );
        }
        // Otherwise some threads are still stuck in the kernel, and the task reaps the server in
        // the background.
        Ok(exit)
    }

    /// Handles an event from the server `pid`.
    fn handle_event(
        &mut self,
        event: ServerEvent,
        descriptors: Vec<OwnedFd>,
        pid: u32,
        exit: &mut ServerExit,
    ) -> anyhow::Result<()> {
        match event {
            ServerEvent::Mounted(info) => {
                self.takeover = Some(
                    TakeoverState::from_parts(info, descriptors)
                        .context("invalid message from the FUSE server")?,
                );
            }
            // From now on the server may execute a request and die before replying, so its
            // successor must not assume a clean shutdown.
            ServerEvent::Serving => {
                if let Some(takeover) = &mut self.takeover {
                    takeover.info.clean_shutdown = false;
                }
            }
            ServerEvent::Ready => {
                exit.was_ready = true;
                self.last_error = None;
                self.promote_binary(pid);
                if let Some(report) = self.report.take() {
                    report.ready().context("cannot detach from the terminal")?;
                }
            }
            // The mount was never created. In the foreground the server has printed the error
            // itself.
            ServerEvent::Failed(text) if self.takeover.is_none() => bail!(text),
            ServerEvent::Failed(text) => {
                tracing::error!("the FUSE server failed: {text}");
                self.last_error = Some(text);
            }
            ServerEvent::Unmounted => exit.is_unmounted = true,
            ServerEvent::Upgrade(binary) => {
                self.upgrade_binary = Some(binary);
                if let Some(takeover) = &mut self.takeover {
                    takeover.info.clean_shutdown = true;
                    takeover.info.upgrade_error = None;
                }
            }
        }
        Ok(())
    }

    fn stop(&mut self, pid: u32) {
        self.is_stopping = true;
        let pid = libc::pid_t::try_from(pid).expect("process ids are small");
        // SAFETY: plain system call without pointers, to a child that has not been reaped.
        if unsafe { libc::kill(pid, libc::SIGTERM) } == -1 {
            tracing::debug!(error = %io::Error::last_os_error(), "the FUSE server has already exited");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, process::Command};

    use super::*;
    use crate::channel::{FORMAT, MountInfo};

    /// Held by each test that runs a supervisor. The tests share a process, so the signal that one
    /// of them sends would also stop the supervisors of the others.
    static SIGNALS: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

    /// A supervisor whose server has died. Its next servers are shells that run `script`, with the
    /// command in `$order` and their sequence number in `$life`. They send events with `say`.
    fn supervisor(dir: &Path, script: &str) -> Supervisor {
        let script = format!(
            r#"order=$(dd bs=16384 count=1 2>/dev/null); echo "$order" >> orders; life=$(wc -l < orders)
            say() {{ printf %s "$1" >&0; }}
            {script}"#
        );
        let null = || OwnedFd::from(File::open("/dev/null").expect("the file exists"));
        let init = Vec::new();
        let init_reply = Vec::new();
        let info = MountInfo {
            format: FORMAT,
            init,
            init_reply,
            root: 1,
            device: 0,
            generation: 1,
            clean_shutdown: false,
            upgrade_error: None,
        };
        Supervisor {
            mountpoint: dir.to_owned(),
            arguments: vec![
                "-c".into(),
                format!("cd {}; {script}", dir.display()).into(),
            ],
            config: None,
            last_good: LastGoodBinary {
                binary: Some(File::open("/bin/sh").expect("a shell")),
                config: None,
            },
            upgrade_binary: None,
            last_error: None,
            takeover: Some(TakeoverState {
                info,
                connection: null(),
                checkpoint: null(),
            }),
            report: None,
            in_foreground: false,
            is_stopping: false,
        }
    }

    /// The takeover command that each server received.
    fn commands(dir: &Path) -> Vec<MountInfo> {
        let text = fs::read_to_string(dir.join("orders")).expect("a server was started");
        let commands = text
            .lines()
            .map(|line| serde_json::from_str(line).expect("a command"));
        commands
            .map(|command| {
                if let SupervisorCommand::TakeOver(info) = command {
                    info
                } else {
                    panic!("{command:?}")
                }
            })
            .collect()
    }

    #[tokio::test]
    async fn restart_uses_last_good_binary() {
        let _signals = SIGNALS.lock().await;
        let dir = tempfile::tempdir().expect("tmp");
        let script = r#"
            case $life in
            1) ln -s /bin/sh next; say '"Ready"'; say "{\"Upgrade\":\"$PWD/next\"}" ;;
            2) rm next; echo nonsense > next; say '"Ready"' ;;
            3) say '"Ready"'; say "{\"Upgrade\":\"$PWD/next\"}" ;;
            4) say '"Unmounted"' ;;
            esac"#;
        supervisor(dir.path(), script)
            .supervise()
            .await
            .expect("unmounted");
        let upgrade_errors: Vec<_> = commands(dir.path())
            .into_iter()
            .map(|info| info.upgrade_error)
            .collect();
        assert_eq!(upgrade_errors[..3], [None, None, None]);
        assert!(
            upgrade_errors[3]
                .as_ref()
                .is_some_and(|reason| reason.contains("next cannot take over")),
            "{upgrade_errors:?}"
        );
    }

    #[test]
    fn last_good_binary_survives_deletion() {
        let dir = tempfile::tempdir().expect("tmp");
        let next = dir.path().join("next");
        let copied = Command::new("cp")
            .arg("/bin/sh")
            .arg(&next)
            .status()
            .expect("cp");
        assert!(copied.success());
        // Runs until its standard input is closed.
        let mut serving = Command::new(&next)
            .args(["-c", "read line"])
            .stdin(Stdio::piped())
            .spawn()
            .expect("a shell");
        let mut supervisor = supervisor(dir.path(), "");
        supervisor.upgrade_binary = Some(next.clone());
        supervisor.promote_binary(serving.id());
        drop(serving.stdin.take());
        serving.wait().expect("ended");
        fs::remove_file(&next).expect("the file exists");
        let mut again = Command::new(supervisor.last_good.binary());
        let output = again
            .args(["-c", "readlink /proc/$$/exe; :"])
            .output()
            .expect("the deleted binary still starts");
        let binary = String::from_utf8(output.stdout).expect("text");
        assert_eq!(binary.trim_end(), format!("{} (deleted)", next.display()));
    }

    #[tokio::test]
    async fn replay_is_allowed_until_a_server_starts_serving() {
        let _signals = SIGNALS.lock().await;
        let dir = tempfile::tempdir().expect("tmp");
        let script = r#"
            case $life in
            1) say '"Ready"'; say '{"Upgrade":"/bin/sh"}' ;;
            2) ;;
            3) say '"Serving"' ;;
            4) say '"Unmounted"' ;;
            esac"#;
        supervisor(dir.path(), script)
            .supervise()
            .await
            .expect("unmounted");
        let clean_shutdowns: Vec<_> = commands(dir.path())
            .into_iter()
            .map(|info| info.clean_shutdown)
            .collect();
        assert_eq!(clean_shutdowns, [false, true, true, false]);
    }

    #[tokio::test]
    async fn signal_unmounts_between_servers() {
        let _signals = SIGNALS.lock().await;
        let dir = tempfile::tempdir().expect("tmp");
        // The shell dies from the forwarded signal, like a server that has not installed its
        // handlers yet.
        let mut starting = supervisor(dir.path(), "kill -TERM $PPID; exec sleep 60");
        starting.supervise().await.expect("stopped by the signal");
        assert!(starting.takeover.is_none(), "unmounted");
        let mut between = supervisor(dir.path(), "");
        let binary = dir.path().join("no program");
        fs::write(&binary, "").expect("write");
        between.last_good.binary = Some(File::open(binary).expect("the file exists"));
        // The first three attempts fail immediately, then the backoff begins.
        let signal = async {
            // SAFETY: plain system call without pointers.
            unsafe { libc::raise(libc::SIGTERM) }
        };
        let (outcome, _) = tokio::join!(between.supervise(), signal);
        outcome.expect("stopped by the signal");
        assert!(between.takeover.is_none(), "unmounted");
    }
}
