//! Starts processes, waits until they are ready, and rolls back on failure.

use std::{
    fs::File,
    net::TcpStream,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    process::{Child, Command},
    thread,
    time::{Duration, Instant},
};

use dfs_admin_views::{error::CliError, exit::ExitStatus, format::escape};
use dfs_types::credential::Role;
use rustix::process::Signal;

use super::{
    cluster::DevCluster, credentials, mounts, probe::ReadinessProbe, process, spec::ProcessName,
};
use crate::{
    context::Context,
    local::{MOUNT_PROGRAMS, failed, find_program, read_tail},
};

/// Interval between checks whether the processes are ready.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout of one attempt to connect to the console or the gateway.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Bytes from the end of the log to show when a process failed.
const TAIL_BYTES: u64 = 4 << 10;

/// Starts or resumes the processes `names`, which are in start order, and waits until they are
/// ready.
///
/// # Errors
/// A process has failed or is not ready within `timeout`. All processes that this call has started
/// are stopped again.
pub(super) fn start(
    context: &Context,
    cluster: &mut DevCluster,
    names: &[ProcessName],
    timeout: Duration,
) -> Result<(), CliError> {
    // Look for the programs first, so that the specification is not saved if one is missing.
    names.iter().try_for_each(|name| program(*name).map(drop))?;
    let _reserved = cluster.reserve_ports(names, context.out)?;
    cluster.save()?;
    let mut launcher = Launcher {
        context,
        probe: ReadinessProbe::new(context, cluster)?,
        cluster,
        started: Vec::new(),
        deadline: Instant::now() + timeout,
    };
    let mut groups = names.chunk_by(ProcessName::is_same_kind);
    let result = groups.try_for_each(|group| launcher.start_group(group));
    result.map_err(|error| launcher.roll_back(error))
}

/// A process that this command has started.
struct StartedProcess {
    name: ProcessName,
    /// The process continues to run when this value is dropped.
    child: Child,
    /// Length of its log before the start.
    log_start: u64,
}

/// Tracks the processes started by one command.
struct Launcher<'a> {
    context: &'a Context,
    probe: ReadinessProbe<'a>,
    cluster: &'a mut DevCluster,
    started: Vec<StartedProcess>,
    deadline: Instant,
}

impl Launcher<'_> {
    fn start_group(&mut self, group: &[ProcessName]) -> Result<(), CliError> {
        // Record that the cluster may hold data before the storage nodes can store any. The nodes
        // keep running if dfsctl is killed, and the next `dev up` would otherwise take their data
        // for the leftovers of a failed start and delete it.
        if matches!(group, [ProcessName::Storage(_), ..]) {
            self.cluster.mark_served()?;
            if self.has_quorum() {
                self.probe.take_root_directory()?;
            }
        }
        if group == [ProcessName::S3] && self.has_quorum() {
            self.probe.create_access_key(&self.cluster.access_key()?)?;
        }
        group
            .iter()
            .try_for_each(|name| self.ensure_running(*name))?;
        group
            .iter()
            .try_for_each(|name| self.wait_until_ready(*name))?;
        if matches!(group, [ProcessName::Meta(_) | ProcessName::Storage(_), ..])
            && !self.has_quorum()
        {
            self.context.out.note(
                "there is no leader yet, because a majority of the metadata nodes is not running",
            );
        }
        Ok(())
    }

    /// Starts the process if it is not running, and resumes it if it is paused.
    fn ensure_running(&mut self, name: ProcessName) -> Result<(), CliError> {
        let cluster = &*self.cluster;
        let running: Vec<_> = cluster.find_all(name).collect();
        if running.iter().any(|process| process.is_paused()) {
            cluster.signal(name, Signal::CONT)?;
            self.context
                .out
                .note(format!("{name} was paused and has been resumed"));
        }
        if !running.is_empty() {
            return Ok(());
        }
        if name == ProcessName::Mount {
            mounts::prepare_mount_point(cluster.spec().address(name).as_ref(), self.context.out)?;
        }
        let role = match name {
            ProcessName::Meta(_) => Role::Meta,
            ProcessName::Storage(_) => Role::Storage,
            ProcessName::Mount => Role::Client,
            ProcessName::Worker | ProcessName::Console => Role::Admin,
            ProcessName::S3 => Role::S3,
        };
        credentials::ensure(cluster, &name.to_string(), role)?;

        let log_file = cluster.log_file(name);
        // The console prints its URL, which contains the login token.
        let mode = if name == ProcessName::Console {
            0o600
        } else {
            0o666
        };
        let log = File::options()
            .create(true)
            .append(true)
            .mode(mode)
            .open(&log_file);
        let log = log.map_err(failed("open", &log_file))?;
        let log_start = log.metadata().map_err(failed("open", &log_file))?.len();
        let program = program(name)?;
        let mut command = Command::new(&program);
        command
            .args(cluster.arguments(name))
            .current_dir(cluster.dir());
        let child = process::spawn(&mut command, log, &cluster.pid_file(name));
        self.started.push(StartedProcess {
            name,
            child: child.map_err(failed(&format!("start {name} with"), &program))?,
            log_start,
        });
        Ok(())
    }

    fn wait_until_ready(&mut self, name: ProcessName) -> Result<(), CliError> {
        loop {
            let obstacle = self.obstacle(name)?;
            // Check for exited processes even if the probe has succeeded. A process can respond
            // just before it exits, for example because its node was removed from the cluster.
            let exited = self
                .started
                .iter_mut()
                .find_map(|started| Some((started.name, started.child.try_wait().transpose()?)));
            if let Some((name, status)) = exited {
                let status = status.map_err(|error| CliError::io(name, &error))?;
                return Err(self.startup_error(name, &format!("exited during startup ({status})")));
            }
            let Some(obstacle) = obstacle else {
                return Ok(());
            };
            if Instant::now() >= self.deadline {
                let mut error = self.startup_error(name, &format!("{obstacle} before the timeout"));
                error.exit = ExitStatus::Unreachable;
                return Err(error);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns why the process is not ready, or `None` if it is. While no leader can be elected, a
    /// node only needs to respond.
    fn obstacle(&self, name: ProcessName) -> Result<Option<&'static str>, CliError> {
        let address = self.cluster.spec().address(name);
        let responds = match name {
            ProcessName::Meta(_) => {
                let status = self.probe.meta_status(&address);
                if status
                    .as_ref()
                    .is_some_and(|status| status.leader.is_empty())
                    && self.has_quorum()
                {
                    return Ok(Some("did not find a leader"));
                }
                status.is_some()
            }
            ProcessName::Storage(_) => {
                let responds = self.probe.storage_responds(&address);
                if responds
                    && self.has_quorum()
                    && !self.probe.is_registered(&name.to_string(), &address)
                {
                    return Ok(Some("did not register with the leader"));
                }
                responds
            }
            ProcessName::Mount => {
                let point = Path::new(&address);
                mounts::is_mounted(point)? && mounts::responds(point)
            }
            // The worker serves no requests, so there is nothing to probe.
            ProcessName::Worker => true,
            ProcessName::Console | ProcessName::S3 => address
                .parse()
                .is_ok_and(|address| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok()),
        };
        Ok((!responds).then_some("did not respond"))
    }

    /// Whether a majority of the metadata nodes is running and not paused.
    fn has_quorum(&self) -> bool {
        let spec = self.cluster.spec();
        let running = spec.metas().filter_map(|name| self.cluster.find(name));
        running.filter(|process| !process.is_paused()).count() * 2 > spec.metas().count()
    }

    /// Describes the failure of `name`, with the end of its log if this command has started it.
    fn startup_error(&self, name: ProcessName, failure: &str) -> CliError {
        let path = self.cluster.log_file(name);
        let log = path.display();
        let Some(started) = self.started.iter().find(|started| started.name == name) else {
            return CliError::local(format!("{name} {failure}; see {log}"));
        };
        let tail =
            File::open(&path).and_then(|file| read_tail(file, started.log_start, TAIL_BYTES));
        let details = match tail {
            Ok(tail) if tail.is_empty() => format!("it wrote nothing to {log}"),
            Ok(tail) => {
                let lines: Vec<_> = tail.lines().map(|line| escape(line.as_bytes())).collect();
                format!("last lines of {log}:\n  {}", lines.join("\n  "))
            }
            Err(error) => format!("cannot read {log}: {error}"),
        };
        CliError::local(format!("{name} {failure}; {details}"))
    }

    /// Stops the processes that were started, and returns `error` with a hint.
    fn roll_back(&self, mut error: CliError) -> CliError {
        let names: Vec<_> = self.started.iter().map(|started| started.name).collect();
        if let Err(stop_error) = self.cluster.stop(&names, self.context.out) {
            self.context.out.warn(stop_error.message);
        } else if !names.is_empty() {
            error.hint.get_or_insert(format!(
                "the started processes were stopped again; their logs are in {}/log",
                self.cluster.dir().display()
            ));
        }
        error
    }
}

/// Finds the program of a process, next to dfsctl or in `PATH`.
fn program(name: ProcessName) -> Result<PathBuf, CliError> {
    let names: &[&str] = match name {
        ProcessName::Meta(_) => &["dfs-meta"],
        ProcessName::Storage(_) => &["dfs-storage"],
        ProcessName::Mount => &MOUNT_PROGRAMS,
        ProcessName::S3 => {
            return find_program(&["dfs-s3"]).ok_or_else(|| {
                CliError::not_found("cannot find the program dfs-s3").hint(
                    "put it in the directory of dfsctl or in PATH; `scripts/quickstart.sh --s3` builds it",
                )
            });
        }
        ProcessName::Worker | ProcessName::Console => {
            return std::env::current_exe()
                .map_err(|error| CliError::io("cannot find the program dfsctl", &error));
        }
    };
    find_program(names).ok_or_else(|| {
        CliError::not_found(format!("cannot find the program {}", names[0])).hint(
            "put it in the directory of dfsctl or in PATH; `cargo build --release --bins` builds \
             all programs",
        )
    })
}
