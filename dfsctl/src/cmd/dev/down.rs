//! `dev down`: stops all processes. A process is stopped before those that it depends on.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use dfs_common::mount_table::Mount;

use super::{
    Where,
    home::Home,
    launch::MOUNT_TIMEOUT,
    mounts,
    plan::{Name, Plan},
    process::{Running, Signal},
    status::Report,
};
use crate::{context::Context, failure::Failure, output::Output};

/// How long a process may take to exit cleanly.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a killed process may take to disappear. Only an uninterruptible disk wait takes longer.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn run(context: &Context, place: &Where) -> Result<(), Failure> {
    let home = Home::open(&place.dir)?;
    let _lock = home.lock(context.out)?;
    let (home, plan) = Home::with_plan(home.dir())?;
    let mut ended = 0;
    for group in [vec![Name::Mount], plan.storages(), plan.metas()] {
        let group: Vec<_> = group.into_iter().filter(|name| plan.has(*name)).collect();
        ended += end(&home, &plan, &group, context.out)?;
    }
    if context.out.json {
        return context.out.value(&Report::new(context, &home, &plan)?);
    }
    match ended {
        _ if context.out.quiet => Ok(()),
        0 => context.out.line("nothing was running"),
        1 => context.out.line(format!(
            "ended 1 process; the data stays in {}",
            home.dir().display()
        )),
        n => context.out.line(format!(
            "ended {n} processes; the data stays in {}",
            home.dir().display()
        )),
    }
}

/// Terminates the processes concurrently and kills those that do not exit in time. Returns how many were running.
pub(super) fn end(home: &Home, plan: &Plan, names: &[Name], out: Output) -> Result<u64, Failure> {
    let all = |name: &Name| plan.identity(*name, home).find_all(&home.pid_file(*name));
    let found: Vec<(Name, Vec<Running>)> = names.iter().map(|name| (*name, all(name))).collect();
    for (name, running) in &found {
        // For a mount, the first process is the supervisor, which stops the serving process itself.
        running
            .first()
            .map_or(Ok(()), |first| send(*name, first, Signal::Terminate))?;
        // A frozen process handles the signal only after it is resumed.
        running
            .iter()
            .try_for_each(|running| send(*name, running, Signal::Resume))?;
    }
    let deadline = Instant::now() + STOP_TIMEOUT;
    for (name, running) in found
        .iter()
        .flat_map(|(name, all)| all.iter().map(move |running| (name, running)))
    {
        if !running.wait_gone(deadline) {
            out.warn(format!(
                "{name} (pid {}) did not end within {} s: killed",
                running.pid,
                STOP_TIMEOUT.as_secs()
            ));
            kill(*name, running)?;
        }
    }
    for name in names {
        drop(fs::remove_file(home.pid_file(*name)));
    }
    if names.contains(&Name::Mount) {
        unmount(plan)?;
    }
    Ok(found
        .iter()
        .filter(|(_, running)| !running.is_empty())
        .count() as u64)
}

/// Kills a process and waits until it is gone.
pub(super) fn kill(name: Name, running: &Running) -> Result<(), Failure> {
    send(name, running, Signal::Kill)?;
    if running.wait_gone(Instant::now() + KILL_TIMEOUT) {
        return Ok(());
    }
    Err(Failure::local(format!(
        "{name} (pid {}) does not end although it was killed",
        running.pid
    ))
    .hint("it waits for a disk or a file system; see /proc/PID/wchan"))
}

pub(super) fn send(name: Name, running: &Running, signal: Signal) -> Result<(), Failure> {
    let sent = running.signal(signal);
    sent.map_err(|error| {
        Failure::io(
            format!("cannot signal {name} (pid {})", running.pid),
            &error,
        )
    })
}

/// Removes a mount that its process left behind.
fn unmount(plan: &Plan) -> Result<(), Failure> {
    let Some(point) = &plan.mount else {
        return Ok(());
    };
    let point = Path::new(point);
    let left =
        mounts::at(point).map_err(|error| Failure::io("cannot read the mount table", &error))?;
    // Another cluster may have been mounted there in the meantime.
    if left.last().is_some_and(Mount::is_dfs) && mounts::is_dead(point, MOUNT_TIMEOUT) {
        mounts::detach(point)
            .map_err(|error| Failure::io(format!("cannot unmount {}", point.display()), &error))?;
    }
    Ok(())
}
