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
    io,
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
use dfs_common::failpoint;
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::{sync::mpsc, task::spawn_blocking, time::sleep};

use super::{
    Stop,
    channel::{Channel, Handover, Order, Word},
    detach, sessions,
};
use crate::{
    config::Args,
    daemon::{self, Report},
};

/// Number of consecutive servers that may exit before becoming ready.
const TRIES_MAX: u32 = 10;
/// A server that exits sooner may have been crashed by a request, which the kernel resends to the
/// next server.
const STEADY_AFTER: Duration = Duration::from_secs(1);
/// Number of consecutive early exits that are restarted without delay.
const HASTY_MAX: u32 = 2;
/// Initial restart backoff; doubles after each further early exit.
const RESTART_PAUSE: Duration = Duration::from_millis(100);
const RESTART_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Maximum characters of an upgrade error passed to the next server, so that it fits into one
/// message.
const REFUSAL_MAX: usize = 1000;
/// Interval between checks whether the server has died. A thread of a killed server may be stuck in
/// a dentry invalidation until a request in that directory is answered, which only the next server
/// can do. wait(2) and end of file on the channel both require the last thread to exit, so the
/// supervisor has to poll.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How a server exited.
struct End {
    status: Option<ExitStatus>,
    /// Whether the server reported an unmount.
    is_over: bool,
    /// Whether the server became ready.
    was_ready: bool,
}

/// The binary and configuration that last served the mount. They are held open, so replacing the
/// files has no effect.
struct Proven {
    /// `None` for the supervisor's own binary.
    program: Option<File>,
    /// An in-memory copy, inherited by the server. `None` without a configuration file.
    config: Option<OwnedFd>,
}

impl Proven {
    /// Path of the binary, valid in a child process.
    fn program(&self) -> PathBuf {
        self.program
            .as_ref()
            .map_or_else(|| PathBuf::from(daemon::OWN_PROGRAM), inherited)
    }
}

/// Path of an open file in a process that inherits it.
fn inherited(file: &impl AsRawFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

/// Opens the binary of process `pid`. Requires no read permission.
fn program_of(pid: u32) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_PATH)
        .open(format!("/proc/{pid}/exe"))
}

/// Copies the configuration file to memory. If that fails, the next server rereads the file.
fn copy(config: &Path) -> Option<OwnedFd> {
    let copied = File::open(config).and_then(|mut file| {
        // Without CLOEXEC: it is inherited.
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
    proven: Proven,
    /// The binary to upgrade to, while an upgrade is in progress.
    next: Option<PathBuf>,
    /// The error of the last server that failed to become ready.
    refusal: Option<String>,
    handover: Option<Handover>,
    report: Option<Report>,
    in_foreground: bool,
    is_told_to_stop: bool,
}

/// Runs until the mount ends. In the background, `report` notifies the launcher.
///
/// # Errors
/// The mount could not be created (also sent through `report`), or its server crashed repeatedly.
pub(crate) fn run(args: &Args, mountpoint: &Path, report: Option<Report>) -> anyhow::Result<()> {
    // SAFETY: the pointer is to a NUL-terminated string; the kernel copies it.
    unsafe { libc::prctl(libc::PR_SET_NAME, c"dfs-supervisor".as_ptr()) };
    let arguments =
        daemon::arguments(args).context("cannot build the FUSE server's arguments")?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.context("cannot start the runtime")?;
    let mut supervisor = Supervisor {
        mountpoint: mountpoint.to_owned(),
        arguments,
        // The supervisor's own binary has just parsed this file successfully.
        proven: Proven {
            program: None,
            config: args.config.as_deref().and_then(copy),
        },
        config: args.config.clone(),
        next: None,
        refusal: None,
        handover: None,
        report,
        in_foreground: args.foreground,
        is_told_to_stop: false,
    };
    let outcome = runtime.block_on(supervisor.supervise());
    if let (Err(error), Some(report)) = (&outcome, supervisor.report.take()) {
        report
            .failed(&format!("{error:#}"))
            .context("cannot detach from the terminal")?;
    }
    runtime.shutdown_background();
    outcome
}

fn words(status: Option<ExitStatus>) -> String {
    status.map_or_else(
        || "killed while blocked in the kernel".to_owned(),
        |status| status.to_string(),
    )
}

/// Whether a child process has exited, apart from threads that are stuck in the kernel.
fn has_ended(pid: u32) -> bool {
    // A child exists until it is reaped. State `Z` means that its main thread has exited.
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ")
        .is_some_and(|(_, state)| state.starts_with('Z'))
}

impl Supervisor {
    async fn supervise(&mut self) -> anyhow::Result<()> {
        let mut stop = Stop::new()?;
        let mut tries = 0;
        let mut hasty = 0;
        loop {
            let begun = Instant::now();
            let end = self.serve_once(&mut stop).await?;
            if end.is_over {
                return Ok(());
            }
            let Some(handover) = &self.handover else {
                match end.was_ready {
                    true => bail!(
                        "the FUSE server died ({}), and mount takeover requires Linux 6.9",
                        words(end.status)
                    ),
                    false => {
                        bail!(
                            "the FUSE server exited before mounting ({}); run with -f to see \
                             its log",
                            words(end.status)
                        )
                    }
                }
            };
            if !sessions::is_connected(&handover.devices[0]) {
                return Ok(());
            }
            if self.is_told_to_stop {
                return self.unmount().await;
            }
            tries = if end.was_ready { 0 } else { tries + 1 };
            hasty = if begun.elapsed() < STEADY_AFTER {
                hasty + 1
            } else {
                0
            };
            if !end.was_ready
                && let Some(program) = self.next.take()
            {
                self.go_back(&program, end.status);
            }
            if tries >= TRIES_MAX {
                let last = self.refusal.take().unwrap_or_else(|| words(end.status));
                bail!(
                    "the FUSE server failed to start {TRIES_MAX} times in a row; last error: \
                     {last}"
                );
            }
            if !self
                .handover
                .as_ref()
                .is_some_and(|handover| handover.facts.is_orderly)
            {
                tracing::error!(
                    status = words(end.status),
                    "the FUSE server died; restarting it"
                );
            }
            if hasty > HASTY_MAX {
                let pause =
                    RESTART_PAUSE.saturating_mul(2_u32.saturating_pow(hasty - HASTY_MAX - 1));
                tokio::select! {
                    () = sleep(pause.min(RESTART_PAUSE_MAX)) => {}
                    _ = stop.recv() => return self.unmount().await,
                }
            }
        }
    }

    /// Unmounts while no server is running.
    async fn unmount(&mut self) -> anyhow::Result<()> {
        let Some(handover) = self.handover.take() else {
            return Ok(());
        };
        let device = handover.facts.device;
        // Closing the descriptors aborts all requests. Otherwise unmounting could block on a reply.
        drop(handover);
        detach(&self.mountpoint, Some(device), false).await
    }

    /// Rolls back a failed upgrade to `program`, and passes the reason to the next server for its
    /// status report.
    fn go_back(&mut self, program: &Path, status: Option<ExitStatus>) {
        let program = program.display().to_string();
        let why = self
            .refusal
            .take()
            .unwrap_or_else(|| format!("exited ({}) without an error message", words(status)));
        let why: String = why.chars().take(REFUSAL_MAX).collect();
        tracing::error!(
            program,
            "upgrade failed; rolling back to the previous binary: {why}"
        );
        if let Some(handover) = &mut self.handover {
            handover.facts.refusal = Some(format!("{program} cannot take over: {why}"));
        }
    }

    /// After an upgrade, records the binary of the server `pid` as the last good one.
    fn rely_on(&mut self, pid: u32) {
        if self.next.take().is_none() {
            return;
        }
        match program_of(pid) {
            Ok(program) => {
                self.proven = Proven {
                    program: Some(program),
                    config: self.config.as_deref().and_then(copy),
                };
            }
            Err(error) => {
                tracing::warn!(%error, "cannot open the new binary; a crash would restart the previous one");
            }
        }
    }

    fn start(&self) -> anyhow::Result<(Child, Channel)> {
        let (ours, theirs) = Channel::pair().context("cannot create a socket pair")?;
        let copied = self.proven.config.as_ref().map(inherited);
        let (program, config) = match &self.next {
            // The new binary reads the real file, so that errors name its path.
            Some(program) => (program.clone(), self.config.as_deref()),
            None => (
                self.proven.program(),
                copied.as_deref().or(self.config.as_deref()),
            ),
        };
        let mut command = daemon::server(&program, config, &self.mountpoint, &self.arguments);
        if self.handover.is_some() {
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
        match &self.handover {
            None => ours.send(&Order::Mount, &[]),
            Some(handover) => ours.send(
                &Order::TakeOver(handover.facts.clone()),
                &handover.descriptors(),
            ),
        }
        .context("cannot send the command to the FUSE server")?;
        Ok((child, ours))
    }

    async fn serve_once(&mut self, stop: &mut Stop) -> anyhow::Result<End> {
        let (mut child, channel) = match self.start() {
            Ok(started) => started,
            // Another binary, or a later attempt, may succeed.
            Err(error) if self.handover.is_some() => {
                tracing::error!("restart failed: {error:#}");
                self.refusal = Some(format!("{error:#}"));
                return Ok(End {
                    status: None,
                    is_over: false,
                    was_ready: false,
                });
            }
            Err(error) => return Err(error),
        };
        if let Some(handover) = &mut self.handover {
            handover.facts.lives += 1;
        }
        let pid = child.id();
        let (tell, mut words) = mpsc::unbounded_channel();
        let channel = Arc::new(channel);
        let listening = Arc::clone(&channel);
        spawn_blocking(move || {
            // Ends when the server exits.
            while let Ok(Some(word)) = listening.receive::<Word>() {
                if tell.send(word).is_err() {
                    return;
                }
            }
        });
        let mut end = End {
            status: None,
            is_over: false,
            was_ready: false,
        };
        let mut is_stuck = false;
        loop {
            let word = tokio::select! {
                word = words.recv() => word,
                _ = stop.recv() => { self.stop(pid); continue }
                () = sleep(POLL_INTERVAL), if !is_stuck => {
                    is_stuck = has_ended(pid);
                    if is_stuck {
                        channel.hang_up().context("cannot shut down the channel to the dead FUSE server")?;
                    }
                    continue;
                }
            };
            let Some((word, descriptors)) = word else {
                break;
            };
            self.hear(word, descriptors, pid, &mut end)?;
        }
        let ended = spawn_blocking(move || child.wait());
        if !is_stuck {
            end.status = Some(
                ended
                    .await?
                    .context("cannot wait for the FUSE server")?,
            );
        }
        // Otherwise some threads are still stuck in the kernel, and the task reaps the server in
        // the background.
        Ok(end)
    }

    /// Handles an event from the server `pid`.
    fn hear(
        &mut self,
        word: Word,
        descriptors: Vec<OwnedFd>,
        pid: u32,
        end: &mut End,
    ) -> anyhow::Result<()> {
        match word {
            Word::Mounted(facts) => {
                self.handover =
                    Some(Handover::from_parts(facts, descriptors).context("invalid message from the FUSE server")?);
            }
            // From now on the server may execute a request and die before replying.
            Word::Serving => {
                if let Some(handover) = &mut self.handover {
                    handover.facts.is_orderly = false;
                }
            }
            Word::Ready => {
                end.was_ready = true;
                self.refusal = None;
                self.rely_on(pid);
                if let Some(report) = self.report.take() {
                    report.ready().context("cannot detach from the terminal")?;
                }
            }
            // The mount was never created. In the foreground the server has printed the error
            // itself.
            Word::Failed(text) if self.handover.is_none() => bail!(text),
            Word::Failed(text) => {
                tracing::error!("the FUSE server failed: {text}");
                self.refusal = Some(text);
            }
            Word::Ended => end.is_over = true,
            Word::Next(program) => {
                self.next = Some(program);
                if let Some(handover) = &mut self.handover {
                    handover.facts.is_orderly = true;
                    handover.facts.refusal = None;
                }
            }
        }
        Ok(())
    }

    fn stop(&mut self, pid: u32) {
        self.is_told_to_stop = true;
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
    use crate::mount::channel::{FORMAT, Facts};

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
        let answer = Vec::new();
        let facts = Facts {
            format: FORMAT,
            init,
            answer,
            root: 1,
            device: 0,
            lives: 1,
            is_orderly: false,
            refusal: None,
        };
        Supervisor {
            mountpoint: dir.to_owned(),
            arguments: vec![
                "-c".into(),
                format!("cd {}; {script}", dir.display()).into(),
            ],
            config: None,
            proven: Proven {
                program: Some(File::open("/bin/sh").expect("a shell")),
                config: None,
            },
            next: None,
            refusal: None,
            handover: Some(Handover {
                facts,
                devices: vec![null()],
                ledger: null(),
            }),
            report: None,
            in_foreground: false,
            is_told_to_stop: false,
        }
    }

    /// The takeover command that each server received.
    fn orders(dir: &Path) -> Vec<Facts> {
        let text = fs::read_to_string(dir.join("orders")).expect("a server was started");
        let orders = text
            .lines()
            .map(|line| serde_json::from_str(line).expect("a command"));
        orders
            .map(|order| {
                if let Order::TakeOver(facts) = order {
                    facts
                } else {
                    panic!("{order:?}")
                }
            })
            .collect()
    }

    #[tokio::test]
    async fn what_has_served_continues_although_something_else_was_installed() {
        let dir = tempfile::tempdir().expect("tmp");
        let script = r#"
            case $life in
            1) ln -s /bin/sh next; say '"Ready"'; say "{\"Next\":\"$PWD/next\"}" ;;
            2) rm next; echo nonsense > next; say '"Ready"' ;;
            3) say '"Ready"'; say "{\"Next\":\"$PWD/next\"}" ;;
            4) say '"Ended"' ;;
            esac"#;
        supervisor(dir.path(), script)
            .supervise()
            .await
            .expect("unmounted");
        let refusals: Vec<_> = orders(dir.path())
            .into_iter()
            .map(|facts| facts.refusal)
            .collect();
        assert_eq!(refusals[..3], [None, None, None]);
        assert!(
            refusals[3]
                .as_ref()
                .is_some_and(|why| why.contains("next cannot take over")),
            "{refusals:?}"
        );
    }

    #[test]
    fn a_program_that_has_served_can_be_started_after_it_was_removed() {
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
        supervisor.next = Some(next.clone());
        supervisor.rely_on(serving.id());
        drop(serving.stdin.take());
        serving.wait().expect("ended");
        fs::remove_file(&next).expect("the file exists");
        let mut again = Command::new(supervisor.proven.program());
        let said = again
            .args(["-c", "readlink /proc/$$/exe; :"])
            .output()
            .expect("it can still be started");
        let program = String::from_utf8(said.stdout).expect("text");
        assert_eq!(program.trim_end(), format!("{} (deleted)", next.display()));
    }

    #[tokio::test]
    async fn requests_are_repeated_only_until_a_process_may_have_carried_them_out() {
        let dir = tempfile::tempdir().expect("tmp");
        let script = r#"
            case $life in
            1) say '"Ready"'; say '{"Next":"/bin/sh"}' ;;
            2) ;;
            3) say '"Serving"' ;;
            4) say '"Ended"' ;;
            esac"#;
        supervisor(dir.path(), script)
            .supervise()
            .await
            .expect("unmounted");
        let may_repeat: Vec<_> = orders(dir.path())
            .into_iter()
            .map(|facts| facts.is_orderly)
            .collect();
        assert_eq!(may_repeat, [false, true, true, false]);
    }

    #[tokio::test]
    async fn a_signal_ends_the_mount_while_no_process_serves_it() {
        let dir = tempfile::tempdir().expect("tmp");
        // The shell dies from the forwarded signal, like a server that has not installed its
        // handlers yet.
        let mut starting = supervisor(dir.path(), "kill -TERM $PPID; exec sleep 60");
        starting.supervise().await.expect("stopped by the signal");
        assert!(starting.handover.is_none(), "unmounted");
        let mut between = supervisor(dir.path(), "");
        let program = dir.path().join("no program");
        fs::write(&program, "").expect("write");
        between.proven.program = Some(File::open(program).expect("the file exists"));
        // The first three attempts fail immediately, then the backoff begins.
        let signal = async {
            // SAFETY: plain system call without pointers.
            unsafe { libc::raise(libc::SIGTERM) }
        };
        let (outcome, _) = tokio::join!(between.supervise(), signal);
        outcome.expect("stopped by the signal");
        assert!(between.handover.is_none(), "unmounted");
    }
}
