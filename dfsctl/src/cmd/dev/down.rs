//! `dev down`: stops all processes, in reverse dependency order.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use dfs_admin::{error::CliError, format::pluralize};
use dfs_daemon::mount_table::Mount;

use super::{
    ClusterDirArgs,
    launch::MOUNT_TIMEOUT,
    layout::ClusterDir,
    mounts,
    process::{RunningProcess, Signal},
    spec::{ClusterSpec, ProcessName},
    status::DevStatus,
};
use crate::{context::Context, output::Output};

/// How long a process may take to exit cleanly.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a killed process may take to disappear. Only an uninterruptible disk wait takes longer.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn run(context: &Context, dir_args: &ClusterDirArgs) -> Result<(), CliError> {
    let layout = ClusterDir::open(&dir_args.dir)?;
    let _lock = layout.lock(context.out)?;
    let (layout, spec) = ClusterDir::open_existing(layout.dir())?;
    let mut stopped_count = 0;
    let clients = vec![ProcessName::Console, ProcessName::Mount];
    for group in [clients, spec.storages(), spec.metas()] {
        let group: Vec<_> = group.into_iter().filter(|name| spec.has(*name)).collect();
        stopped_count += stop_all(&layout, &spec, &group, context.out)?;
    }
    if context.out.json {
        return context
            .out
            .print_json(&DevStatus::new(context, &layout, &spec)?);
    }
    match stopped_count {
        _ if context.out.quiet => Ok(()),
        0 => context.out.line("no process was running"),
        n => context.out.line(format!(
            "stopped {}; the data is kept in {}",
            pluralize(n, "process"),
            layout.dir().display()
        )),
    }
}

/// Terminates the processes concurrently and kills those that do not exit in time. Returns how many
/// were running.
pub(super) fn stop_all(
    layout: &ClusterDir,
    spec: &ClusterSpec,
    names: &[ProcessName],
    out: Output,
) -> Result<u64, CliError> {
    let all = |name: &ProcessName| {
        spec.matcher(*name, layout)
            .find_all(&layout.pid_file(*name))
    };
    let found: Vec<(ProcessName, Vec<RunningProcess>)> =
        names.iter().map(|name| (*name, all(name))).collect();
    for (name, running) in &found {
        // For a mount, the first process is the supervisor, which stops the serving process itself.
        running
            .first()
            .map_or(Ok(()), |first| send(*name, first, Signal::Terminate))?;
        // A paused process handles the signal only after it is resumed.
        running
            .iter()
            .try_for_each(|running| send(*name, running, Signal::Resume))?;
    }
    let deadline = Instant::now() + STOP_TIMEOUT;
    for (name, running) in found
        .iter()
        .flat_map(|(name, all)| all.iter().map(move |running| (name, running)))
    {
        if !running.wait_for_exit(deadline) {
            out.warn(format!(
                "{name} (pid {}) did not exit within {} s and was killed",
                running.pid,
                STOP_TIMEOUT.as_secs()
            ));
            kill(*name, running)?;
        }
    }
    for name in names {
        drop(fs::remove_file(layout.pid_file(*name)));
    }
    if names.contains(&ProcessName::Mount) {
        unmount(spec)?;
    }
    Ok(found
        .iter()
        .filter(|(_, running)| !running.is_empty())
        .count() as u64)
}

/// Kills a process and waits until it is gone.
pub(super) fn kill(name: ProcessName, running: &RunningProcess) -> Result<(), CliError> {
    send(name, running, Signal::Kill)?;
    if running.wait_for_exit(Instant::now() + KILL_TIMEOUT) {
        return Ok(());
    }
    Err(CliError::local(format!(
        "cannot kill {name} (pid {}): it does not exit after SIGKILL",
        running.pid
    ))
    .hint("it is blocked on a disk or a file system; see /proc/PID/wchan"))
}

pub(super) fn send(
    name: ProcessName,
    running: &RunningProcess,
    signal: Signal,
) -> Result<(), CliError> {
    let sent = running.signal(signal);
    sent.map_err(|error| {
        CliError::io(
            format!("cannot signal {name} (pid {})", running.pid),
            &error,
        )
    })
}

/// Removes a mount that its process left behind.
fn unmount(spec: &ClusterSpec) -> Result<(), CliError> {
    let Some(point) = &spec.mount else {
        return Ok(());
    };
    let point = Path::new(point);
    let remaining_mounts = mounts::mounts_at(point)
        .map_err(|error| CliError::io("cannot read the mount table", &error))?;
    // Another cluster may have been mounted there in the meantime.
    if remaining_mounts.last().is_some_and(Mount::is_dfs) && mounts::is_dead(point, MOUNT_TIMEOUT) {
        mounts::detach(point)
            .map_err(|error| CliError::io(format!("cannot unmount {}", point.display()), &error))?;
    }
    Ok(())
}
