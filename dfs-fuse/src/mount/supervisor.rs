//! Keeps a mount alive if the process that serves it dies.
//!
//! The supervisor does as little as possible, so that nothing can make it fail. It keeps the descriptors of the mount,
//! because the kernel keeps a mount while one of them is open, and starts the serving process. If that process dies
//! without reporting the end of the mount, a new one gets the descriptors. Programs wait in the meantime, as for any
//! slow answer, and the kernel sends their requests again (`sessions::resend`).
//!
//! ```text
//!            Mounted            Ready               dies
//!   STARTING ───────► MOUNTED ─────────► SERVING ──────────► STARTING, with the descriptors
//!      │ dies, Failed                       │ Ended, or the kernel has let the mount go
//!      ▼                                    ▼
//!     END                                  END
//! ```
//!
//! | the supervisor dies              | effect                                                          |
//! |----------------------------------|-----------------------------------------------------------------|
//! | while a process serves the mount | the process continues; when it ends, the mount ends too         |
//! | between two serving processes    | the kernel ends the mount: programs get ENOTCONN until `umount` |
//!
//! Programs and configuration files are replaced while a mount exists. So the next process is started from those that
//! have served the mount ([`Proven`]). Only an upgrade tries the ones that are installed now, and if they do not work, the
//! mount continues with the proven ones.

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
use dfs_common::crash;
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

/// Number of serving processes in a row that may die before they are ready.
const TRIES_MAX: u32 = 10;
/// A process that dies sooner was perhaps killed by a request, which the next process gets again.
const STEADY_AFTER: Duration = Duration::from_secs(1);
/// Number of such early deaths in a row after which the next process starts without a pause.
const HASTY_MAX: u32 = 2;
/// Pause after the next early death; doubled after each further one.
const RESTART_PAUSE: Duration = Duration::from_millis(100);
const RESTART_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Most characters of an error that is passed to the next process, so that it fits into one message.
const REFUSAL_MAX: usize = 1000;
/// How often to check whether the serving process has ended. A killed process may hang in the kernel, where it waits
/// for a directory to drop a name. It stays there until the kernel's request in that directory is answered, which only
/// the next process can do. Everything that one could wait for happens only after its last thread has ended, so the
/// supervisor has to poll.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How a serving process ended.
struct End {
    status: Option<ExitStatus>,
    /// Whether it has reported the end of the mount.
    is_over: bool,
    /// Whether it was ready to answer requests.
    was_ready: bool,
}

/// A program and a configuration that have served the mount. They are kept open, so that nobody can replace them.
struct Proven {
    /// `None` for the running program.
    program: Option<File>,
    /// A copy in memory, which the serving process inherits. `None` without a configuration file.
    config: Option<OwnedFd>,
}

impl Proven {
    /// Path of the program, for a process that is about to be started.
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

/// Opens the program that the process `pid` runs. This needs no permission to read it.
fn program_of(pid: u32) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_PATH)
        .open(format!("/proc/{pid}/exe"))
}

/// Copies the configuration file to memory. Without a copy, the next process reads the file again.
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
    /// The installed program, if it is to take over.
    next: Option<PathBuf>,
    /// The error of the last process that did not get ready.
    refusal: Option<String>,
    handover: Option<Handover>,
    report: Option<Report>,
    in_foreground: bool,
    is_told_to_stop: bool,
}

/// Runs until the mount ends. In the background, `report` informs the process that started the supervisor.
///
/// # Errors
/// The mount could not be made (also reported through `report`), or its processes died again and again.
pub(crate) fn run(args: &Args, mountpoint: &Path, report: Option<Report>) -> anyhow::Result<()> {
    // SAFETY: the pointer is to a NUL-terminated string; the kernel copies it.
    unsafe { libc::prctl(libc::PR_SET_NAME, c"dfs-supervisor".as_ptr()) };
    let arguments =
        daemon::arguments(args).context("cannot tell the serving process its arguments")?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.context("cannot start the runtime")?;
    let mut supervisor = Supervisor {
        mountpoint: mountpoint.to_owned(),
        arguments,
        // The supervisor itself has just read this file with this program.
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
            .context("cannot leave the terminal")?;
    }
    runtime.shutdown_background();
    outcome
}

fn words(status: Option<ExitStatus>) -> String {
    status.map_or_else(
        || "killed while the kernel held it".to_owned(),
        |status| status.to_string(),
    )
}

/// Whether a child process has ended, except for threads that hang in the kernel.
fn has_ended(pid: u32) -> bool {
    // A child exists until it is waited for. State `Z` means that its main thread has ended.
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
                        "the process that served the mount died ({}), and Linux is too old for another to take over",
                        words(end.status)
                    ),
                    false => {
                        bail!(
                            "the process that was to mount ended ({}); run with -f to see its log",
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
                    "{TRIES_MAX} processes in a row could not serve the mount; the last one: {last}"
                );
            }
            if !self
                .handover
                .as_ref()
                .is_some_and(|handover| handover.facts.is_orderly)
            {
                tracing::error!(
                    status = words(end.status),
                    "the process that served the mount died: starting another one"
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

    /// Ends the mount while no process serves it.
    async fn unmount(&mut self) -> anyhow::Result<()> {
        let Some(handover) = self.handover.take() else {
            return Ok(());
        };
        let device = handover.facts.device;
        // Without its descriptors the kernel ends all requests. Otherwise unmounting could wait for an answer.
        drop(handover);
        detach(&self.mountpoint, Some(device), false).await
    }

    /// Returns from `program` to the proven one, and lets that report the reason.
    fn go_back(&mut self, program: &Path, status: Option<ExitStatus>) {
        let program = program.display().to_string();
        let why = self
            .refusal
            .take()
            .unwrap_or_else(|| format!("it ended ({}) without a message", words(status)));
        let why: String = why.chars().take(REFUSAL_MAX).collect();
        tracing::error!(
            program,
            "the new program cannot serve the mount; continuing with the old one: {why}"
        );
        if let Some(handover) = &mut self.handover {
            handover.facts.refusal = Some(format!("{program} cannot take over: {why}"));
        }
    }

    /// Notes that the process `pid` serves the mount.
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
                tracing::warn!(%error, "after a crash, the program before this one would serve the mount again");
            }
        }
    }

    fn start(&self) -> anyhow::Result<(Child, Channel)> {
        let (ours, theirs) = Channel::pair().context("cannot make sockets")?;
        let copied = self.proven.config.as_ref().map(inherited);
        let (program, config) = match &self.next {
            // Reads the file itself, so that its errors name the file.
            Some(program) => (program.clone(), self.config.as_deref()),
            None => (
                self.proven.program(),
                copied.as_deref().or(self.config.as_deref()),
            ),
        };
        let mut command = daemon::server(&program, config, &self.mountpoint, &self.arguments);
        if self.handover.is_some() {
            // Crash points are meant for the first process only. The next one gets the same requests and would die too.
            command.env_remove(crash::VARIABLE);
        }
        if self.in_foreground {
            // Uses the log of the supervisor.
            command.stdout(Stdio::inherit()).stderr(Stdio::inherit());
        }
        let child = command
            .stdin(theirs.into_descriptor())
            .spawn()
            .context("cannot start the serving process")?;
        match &self.handover {
            None => ours.send(&Order::Mount, &[]),
            Some(handover) => ours.send(
                &Order::TakeOver(handover.facts.clone()),
                &handover.descriptors(),
            ),
        }
        .context("cannot tell the serving process what to do")?;
        Ok((child, ours))
    }

    async fn serve_once(&mut self, stop: &mut Stop) -> anyhow::Result<End> {
        let (mut child, channel) = match self.start() {
            Ok(started) => started,
            // Another program, or a later attempt, may succeed.
            Err(error) if self.handover.is_some() => {
                tracing::error!("no process to serve the mount: {error:#}");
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
            // Ends when the other process ends.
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
                        channel.hang_up().context("cannot end the line to a dead process")?;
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
                    .context("cannot wait for the serving process")?,
            );
        }
        // Otherwise some of its threads still hang in the kernel. The task waits for them in the background.
        Ok(end)
    }

    /// Takes note of a report of the serving process `pid`.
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
                    Some(Handover::from_parts(facts, descriptors).context("the serving process")?);
            }
            // From now on the process may carry out requests, and die before it has answered them.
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
                    report.ready().context("cannot leave the terminal")?;
                }
            }
            // The mount was never made. In the foreground the process has printed the error itself.
            Word::Failed(text) if self.handover.is_none() => bail!(text),
            Word::Failed(text) => {
                tracing::error!("the process that was to serve the mount: {text}");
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
        // SAFETY: plain system call without pointers, to a child that was not waited for.
        if unsafe { libc::kill(pid, libc::SIGTERM) } == -1 {
            tracing::debug!(error = %io::Error::last_os_error(), "the serving process is gone already");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, process::Command};

    use super::*;
    use crate::mount::channel::{FORMAT, Facts};

    /// The supervisor of a mount whose process has died. The next ones are shells that run `script`, first with `$order`,
    /// the order that they got, and `$life`, their number. They answer with `say`.
    fn supervisor(dir: &Path, script: &str) -> Supervisor {
        let script = format!(
            r#"order=$(dd bs=16384 count=1 2>/dev/null); echo "$order" >> orders; life=$(wc -l < orders)
            say() {{ printf %s "$1" >&0; }}
            {script}"#
        );
        let null = || OwnedFd::from(File::open("/dev/null").expect("it is there"));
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

    /// The mount that each process was to take over.
    fn orders(dir: &Path) -> Vec<Facts> {
        let text = fs::read_to_string(dir.join("orders")).expect("there was a process");
        let orders = text
            .lines()
            .map(|line| serde_json::from_str(line).expect("an order"));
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
        fs::remove_file(&next).expect("it was there");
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
        // The shell dies by the signal that the supervisor passes on, like a process that does not handle signals yet.
        let mut starting = supervisor(dir.path(), "kill -TERM $PPID; exec sleep 60");
        starting.supervise().await.expect("told to stop");
        assert!(starting.handover.is_none(), "unmounted");
        let mut between = supervisor(dir.path(), "");
        let program = dir.path().join("no program");
        fs::write(&program, "").expect("write");
        between.proven.program = Some(File::open(program).expect("it is there"));
        // The first three attempts fail at once, and the pause after them begins.
        let signal = async {
            // SAFETY: plain system call without pointers.
            unsafe { libc::raise(libc::SIGTERM) }
        };
        let (outcome, _) = tokio::join!(between.supervise(), signal);
        outcome.expect("told to stop");
        assert!(between.handover.is_none(), "unmounted");
    }
}
