//! `dev start`, `stop`, `kill`, `pause` and `resume`: control one process of a local cluster.

use std::{fs, time::Duration};

use dfs_admin::error::CliError;
use dfs_sys::atomic_file::DirLock;

use super::{
    ProcessArgs,
    down::{kill as kill_running, send, stop_all},
    launch::{Launcher, reserve_ports},
    layout::{ClusterDir, Executables},
    probe::Probe,
    process::{RunningProcess, Signal},
    spec::{ClusterSpec, ProcessName},
    status::ProcessStatus,
};
use crate::context::Context;

/// How long a started process may take to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The selected process. Holds the lock of its cluster.
struct LockedProcess {
    layout: ClusterDir,
    spec: ClusterSpec,
    name: ProcessName,
    _lock: DirLock,
}

impl LockedProcess {
    fn new(context: &Context, args: &ProcessArgs) -> Result<Self, CliError> {
        let layout = ClusterDir::open(&args.cluster.dir)?;
        let lock = layout.lock(context.out)?;
        let (layout, spec) = ClusterDir::open_existing(layout.dir())?;
        if !spec.has(args.name) {
            let names: Vec<_> = spec.names().iter().map(ToString::to_string).collect();
            let error = CliError::not_found(format!("the cluster has no process {}", args.name));
            return Err(match args.name {
                ProcessName::Mount => error.hint("run `dfsctl dev up --mount PATH` to add a mount"),
                ProcessName::Console => error.hint("run `dfsctl dev up --console` to add it"),
                _ => error.hint(format!("its processes are {}", names.join(", "))),
            });
        }
        Ok(Self {
            layout,
            spec,
            name: args.name,
            _lock: lock,
        })
    }

    fn running(&self) -> Option<RunningProcess> {
        self.spec
            .matcher(self.name, &self.layout)
            .find(&self.layout.pid_file(self.name))
    }

    fn all_running(&self) -> Vec<RunningProcess> {
        self.spec
            .matcher(self.name, &self.layout)
            .find_all(&self.layout.pid_file(self.name))
    }

    fn require_running(&self) -> Result<RunningProcess, CliError> {
        let hint = format!(
            "run `dfsctl dev start {} --dir {}` to start it",
            self.name,
            self.layout.dir().display()
        );
        self.running()
            .ok_or_else(|| CliError::local(format!("{} is not running", self.name)).hint(hint))
    }
}

impl LockedProcess {
    /// Prints the result: `text`, or the process as in `dev status --json`.
    fn report(&self, context: &Context, text: String) -> Result<(), CliError> {
        if context.out.json {
            return context.out.print_json(&ProcessStatus::new(
                &self.layout,
                &self.spec,
                self.name,
            ));
        }
        if context.out.quiet {
            Ok(())
        } else {
            context.out.line(text)
        }
    }
}

pub(super) fn start(context: &Context, args: &ProcessArgs) -> Result<(), CliError> {
    let mut target = LockedProcess::new(context, args)?;
    let name = target.name;
    if let Some(running) = target.running().filter(|running| !running.paused) {
        return target.report(
            context,
            format!("{name} is already running (pid {})", running.pid),
        );
    }
    let reserved = reserve_ports(&mut target.spec, &target.layout, &[name], context.out)?;
    target.spec.served = true;
    target.spec.save(&target.layout.spec_file())?;
    if name == ProcessName::Console {
        // The port may have changed.
        target.layout.write_env(&target.spec)?;
    }
    let programs = Executables::find(name == ProcessName::Mount)?;
    let mut launch = Launcher::new(context, &target.layout, programs, START_TIMEOUT);
    let started = start_and_wait(context, &mut launch, &target.spec, &target.layout, name);
    drop(reserved);
    if let Err(error) = started {
        if launch.has_started(name) {
            launch.roll_back();
        }
        return Err(error);
    }
    let pid = target
        .running()
        .map(|running| running.pid.to_string())
        .unwrap_or_default();
    target.report(context, format!("{name} is running (pid {pid})"))
}

fn start_and_wait(
    context: &Context,
    launch: &mut Launcher<'_>,
    spec: &ClusterSpec,
    layout: &ClusterDir,
    name: ProcessName,
) -> Result<(), CliError> {
    launch.ensure_running(spec, name)?;
    let probe = Probe::new(context, layout, spec)?;
    match name {
        ProcessName::Meta(_) => {
            let running_count = spec
                .metas()
                .iter()
                .filter(|n| {
                    spec.matcher(**n, layout)
                        .find(&layout.pid_file(**n))
                        .is_some()
                })
                .count();
            if running_count * 2 > spec.meta_ports.len() {
                launch.wait_for_leader(spec, &probe, &[name])
            } else {
                context.out.note(
                    "there is no leader yet, because a majority of the metadata nodes is not \
                     running",
                );
                launch.wait_for_meta_node(spec, &probe, name)
            }
        }
        ProcessName::Storage(_) => launch.wait_for_storage_nodes(spec, &probe, &[name], false),
        ProcessName::Mount => launch.wait_for_mount(spec),
        ProcessName::Console => launch.wait_for_console(spec),
    }
}

pub(super) fn stop(context: &Context, args: &ProcessArgs) -> Result<(), CliError> {
    let target = LockedProcess::new(context, args)?;
    match stop_all(&target.layout, &target.spec, &[target.name], context.out)? {
        0 => target.report(context, format!("{} was not running", target.name)),
        _ => target.report(context, format!("{} has stopped", target.name)),
    }
}

pub(super) fn kill(context: &Context, args: &ProcessArgs) -> Result<(), CliError> {
    let target = LockedProcess::new(context, args)?;
    target.require_running()?;
    // For a mount, the supervisor is killed first, so that it cannot restart the serving process.
    for running in target.all_running() {
        kill_running(target.name, &running)?;
    }
    drop(fs::remove_file(target.layout.pid_file(target.name)));
    target.report(context, format!("{} was killed", target.name))
}

pub(super) fn pause(context: &Context, args: &ProcessArgs) -> Result<(), CliError> {
    let target = LockedProcess::new(context, args)?;
    target.require_running()?;
    target
        .all_running()
        .iter()
        .try_for_each(|running| send(target.name, running, Signal::Pause))?;
    target.report(context, format!("{} is paused", target.name))
}

pub(super) fn resume(context: &Context, args: &ProcessArgs) -> Result<(), CliError> {
    let target = LockedProcess::new(context, args)?;
    target.require_running()?;
    target
        .all_running()
        .iter()
        .try_for_each(|running| send(target.name, running, Signal::Resume))?;
    target.report(context, format!("{} is running again", target.name))
}
