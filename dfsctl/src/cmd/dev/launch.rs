//! Starts processes, waits until they are ready, and rolls back on failure.

use std::{
    fs::{self, File},
    io,
    net::{Ipv4Addr, TcpStream},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use dfs_admin::{error::CliError, exit::ExitStatus};
use dfs_daemon::mount_table::Mount;

use super::{
    credentials,
    layout::{ClusterDir, Executables},
    mounts,
    ports::{self, ReservedPort},
    probe::{Probe, is_alive},
    process::{self, ChildProcess, Signal},
    spec::{ClusterSpec, ProcessName},
};
use crate::{context::Context, output::Output};

/// Interval between checks whether the processes are ready.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a mount may take to respond.
pub(super) const MOUNT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of one attempt to connect to the console.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Last lines of the log to show when a process failed.
const TAIL_LINES: usize = 20;
/// How long a process may take to exit during a rollback.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a storage node must respond before it counts as started when there is no leader.
const LEADERLESS_TIME: Duration = Duration::from_secs(3);

/// Tracks the processes started by one command.
pub(super) struct Launcher<'a> {
    context: &'a Context,
    layout: &'a ClusterDir,
    programs: Executables,
    started: Vec<(ProcessName, ChildProcess)>,
    deadline: Instant,
}

impl<'a> Launcher<'a> {
    /// Creates a launcher whose processes must be ready within `timeout`.
    pub(super) fn new(
        context: &'a Context,
        layout: &'a ClusterDir,
        programs: Executables,
        timeout: Duration,
    ) -> Self {
        Self {
            context,
            layout,
            programs,
            started: vec![],
            deadline: Instant::now() + timeout,
        }
    }

    fn out(&self) -> Output {
        self.context.out
    }

    /// Whether this launcher started the process.
    pub(super) fn has_started(&self, name: ProcessName) -> bool {
        self.started.iter().any(|(started, _)| *started == name)
    }

    /// Starts the process if it is not running, and resumes it if it is paused.
    pub(super) fn ensure_running(
        &mut self,
        spec: &ClusterSpec,
        name: ProcessName,
    ) -> Result<(), CliError> {
        let running = spec
            .matcher(name, self.layout)
            .find_all(&self.layout.pid_file(name));
        if !running.is_empty() {
            if running.iter().any(|running| running.paused) {
                self.out()
                    .note(format!("{name} was paused and has been resumed"));
            }
            for paused in running.iter().filter(|running| running.paused) {
                let resumed = paused.signal(Signal::Resume);
                resumed.map_err(|error| CliError::io(format!("cannot resume {name}"), &error))?;
            }
            return Ok(());
        }
        if name == ProcessName::Mount {
            clear_mount_point(spec, self.out())?;
        }
        credentials::ensure_for_process(self.layout, spec, name)?;
        let program = spec.program(name, self.layout, self.programs.executable(name)?);
        let log = self.layout.log(name);
        if name == ProcessName::Console {
            // The console prints its URL, which contains the login token.
            let created = File::options()
                .create(true)
                .append(true)
                .mode(0o600)
                .open(&log);
            created
                .map_err(|error| CliError::io(format!("cannot open {}", log.display()), &error))?;
        }
        let pid_file = self.layout.pid_file(name);
        let started = process::start(&program, self.layout.dir(), &log, &pid_file);
        let message = || format!("cannot start {name} ({})", program.executable.display());
        self.started.push((
            name,
            started.map_err(|error| CliError::io(message(), &error))?,
        ));
        Ok(())
    }

    /// Stops the processes that were started.
    pub(super) fn roll_back(&mut self) {
        self.started
            .iter_mut()
            .for_each(|(_, started)| started.terminate());
        let deadline = Instant::now() + ROLLBACK_TIMEOUT;
        for (name, mut started) in self.started.drain(..) {
            started.reap(deadline);
            drop(fs::remove_file(self.layout.pid_file(name)));
        }
    }

    /// Polls `ready` until it returns true. `timeout_message` starts the error message, for example
    /// `mount did not respond`.
    fn wait_until(
        &mut self,
        timeout_message: &str,
        mut ready: impl FnMut(Duration) -> bool,
    ) -> Result<(), CliError> {
        let start_time = Instant::now();
        loop {
            let is_ready = ready(start_time.elapsed());
            // A process that is about to exit, for example because its node was removed, may
            // respond first.
            for (name, started) in &mut self.started {
                if let Some(exit_status) = started.exit_status() {
                    return Err(startup_error(
                        format!("{name} exited during startup ({exit_status})"),
                        *name,
                        started,
                    ));
                }
            }
            if is_ready {
                return Ok(());
            }
            if Instant::now() >= self.deadline {
                let message = format!("{timeout_message} before the timeout");
                let waited_for = timeout_message.split(' ').next().unwrap_or_default();
                let started = self
                    .started
                    .iter()
                    .find(|(name, _)| name.to_string() == waited_for);
                let mut failure = match started.or(self.started.last()) {
                    Some((name, started)) => startup_error(message, *name, started),
                    None => CliError::local(message),
                };
                failure.exit = ExitStatus::Unreachable;
                return Err(failure);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until every metadata node in `names` responds and knows a leader.
    pub(super) fn wait_for_leader(
        &mut self,
        spec: &ClusterSpec,
        probe: &Probe<'_>,
        names: &[ProcessName],
    ) -> Result<(), CliError> {
        for name in names {
            let address = spec.address(*name).unwrap_or_default();
            self.wait_until(&format!("{name} did not find a leader"), |_| {
                probe
                    .meta(&address)
                    .is_some_and(|status| !status.leader.is_empty())
            })?;
        }
        Ok(())
    }

    /// Waits until the metadata node responds, with or without a leader.
    pub(super) fn wait_for_meta_node(
        &mut self,
        spec: &ClusterSpec,
        probe: &Probe<'_>,
        name: ProcessName,
    ) -> Result<(), CliError> {
        let address = spec.address(name).unwrap_or_default();
        self.wait_until(&format!("{name} did not respond"), |_| {
            probe.meta(&address).is_some()
        })
    }

    /// Waits until the storage nodes respond and the leader considers them alive.
    pub(super) fn wait_for_storage_nodes(
        &mut self,
        spec: &ClusterSpec,
        probe: &Probe<'_>,
        names: &[ProcessName],
        leader_needed: bool,
    ) -> Result<(), CliError> {
        for name in names {
            let address = spec.address(*name).unwrap_or_default();
            let mut leaderless = false;
            self.wait_until(
                &format!("{name} did not register with the leader"),
                |elapsed| {
                    if probe.storage(&address).is_none() {
                        return false;
                    }
                    match probe.cluster() {
                        Some(status) => is_alive(&status, &name.to_string(), &address),
                        None => {
                            leaderless = !leader_needed && elapsed >= LEADERLESS_TIME;
                            leaderless
                        }
                    }
                },
            )?;
            if leaderless {
                self.out().note(format!(
                    "{name} is running, but there is no metadata leader"
                ));
            }
        }
        Ok(())
    }

    /// Waits until the mount is in the kernel's mount table and responds.
    pub(super) fn wait_for_mount(&mut self, spec: &ClusterSpec) -> Result<(), CliError> {
        let Some(point) = spec.mount.clone() else {
            return Ok(());
        };
        let point = Path::new(&point);
        self.wait_until("mount did not respond", |_| {
            is_mounted(point) && mounts::responds(point, MOUNT_TIMEOUT)
        })
    }

    /// Waits until the console accepts connections.
    pub(super) fn wait_for_console(&mut self, spec: &ClusterSpec) -> Result<(), CliError> {
        let Some(port) = spec.console_port else {
            return Ok(());
        };
        let address = (Ipv4Addr::LOCALHOST, port).into();
        self.wait_until("console did not respond", |_| {
            TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok()
        })
    }
}

/// Whether a dfs file system is mounted at `point`.
pub(super) fn is_mounted(point: &Path) -> bool {
    mounts::mounts_at(point).is_ok_and(|mounts| mounts.last().is_some_and(Mount::is_dfs))
}

fn startup_error(message: String, name: ProcessName, started: &ChildProcess) -> CliError {
    let tail = started.log_tail(TAIL_LINES);
    let log = started.log.display();
    let tail = if tail.is_empty() {
        format!("it wrote nothing to {log}")
    } else {
        format!("last lines of {log} ({name}):\n  {}", tail.join("\n  "))
    };
    CliError::local(format!("{message}; {tail}"))
}

/// Assigns a new port to each stopped storage node or console whose port was taken by another
/// process. Metadata nodes cannot change their port.
///
/// Returns the ports of all processes that will be started, reserved against other dfsctl
/// processes.
pub(super) fn reserve_ports(
    spec: &mut ClusterSpec,
    layout: &ClusterDir,
    names: &[ProcessName],
    out: Output,
) -> Result<Vec<ReservedPort>, CliError> {
    let mut reserved = vec![];
    for name in names {
        let Some(port) = spec.port(*name) else {
            continue;
        };
        if spec
            .matcher(*name, layout)
            .find(&layout.pid_file(*name))
            .is_some()
        {
            continue;
        }
        if let Some(reservation) = ReservedPort::try_reserve(port) {
            reserved.push(reservation);
            continue;
        }
        if matches!(name, ProcessName::Meta(_)) {
            return Err(CliError::local(format!("cannot start {name}: port {port} is in use")).hint(format!(
                "the port of a metadata node cannot change; find the other process with `ss \
                 -ltnp 'sport = :{port}'`, stop it, and try again"
            )));
        }
        let fresh = ports::choose(1, &spec.ports())
            .map_err(|error| CliError::io("cannot choose a port", &error))?;
        for fresh in fresh {
            out.warn(format!(
                "port {port} is in use, so {name} moves to port {}",
                fresh.port()
            ));
            let mut movable = spec.storage_ports.iter_mut().chain(&mut spec.console_port);
            if let Some(slot) = movable.find(|slot| **slot == port) {
                *slot = fresh.port();
            }
            reserved.push(fresh);
        }
    }
    Ok(reserved)
}

/// Creates the mount point and removes dead mounts from it.
fn clear_mount_point(spec: &ClusterSpec, out: Output) -> Result<(), CliError> {
    let Some(point) = &spec.mount else {
        return Ok(());
    };
    let point = Path::new(point);
    let display_path = point.display();
    let table = mounts::mounts_at(point)
        .map_err(|error| CliError::io("cannot read the mount table", &error))?;
    if let Some(other) = table.last() {
        if !other.is_dfs() {
            return Err(CliError::local(format!(
                "{display_path} has another file system mounted ({})",
                other.kind
            ))
            .hint(format!(
                "run `umount {display_path}`, or choose another --mount"
            )));
        }
        if !mounts::is_dead(point, MOUNT_TIMEOUT) {
            return Err(
                CliError::local(format!("another cluster is mounted at {display_path}")).hint(
                    format!("run `umount {display_path}`, or choose another --mount"),
                ),
            );
        }
        out.note(format!("unmounting {display_path}, whose process has died"));
        // A live mount may be below the dead one.
        while mounts::mounts_at(point)
            .is_ok_and(|remaining_mounts| remaining_mounts.last().is_some_and(Mount::is_dfs))
            && mounts::is_dead(point, MOUNT_TIMEOUT)
        {
            mounts::detach(point).map_err(|error| {
                CliError::io(
                    format!("cannot unmount {display_path}, whose process has died"),
                    &error,
                )
                .hint(format!("run `umount -l {display_path}` as root"))
            })?;
        }
    }
    match fs::create_dir_all(point) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(CliError::io(
            format!("cannot create the mount point {display_path}"),
            &error,
        )),
        _ if !point.is_dir() => Err(CliError::usage(format!(
            "{display_path} is not a directory"
        ))),
        _ => Ok(()),
    }
}
