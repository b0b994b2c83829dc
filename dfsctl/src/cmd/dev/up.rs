//! `dev up`: starts the processes that are not running, waits until the cluster is ready, and
//! prints the next steps.

use std::{path::Path, time::Instant};

use super::{
    UpArgs,
    layout::{ClusterDir, Executables},
    launch::{Launcher, check_ports},
    spec::{ProcessName, ClusterSpec},
    ports::ReservedPort,
    probe::Probe,
    process::shell_quote,
    status::DevStatus,
};
use crate::{context::Context, error::CliError, health::ClusterStatus, format::counted};

/// # Errors
/// The cluster did not start. All processes started by this call are stopped again.
pub(super) fn run(context: &Context, args: &UpArgs) -> Result<(), CliError> {
    let begin = Instant::now();
    let home = ClusterDir::create(&args.cluster.dir)?;
    let _lock = home.lock(context.out)?;
    let (mut plan, reserved) = plan(context, &home, args)?;
    if let Some(mount) = &plan.mount {
        check_mount_point(Path::new(mount), &home)?;
    }
    let programs = Executables::find(plan.mount.is_some())?;
    plan.save(&home.spec_file())?;
    home.write_env(&plan)?;
    let mut launch = Launcher::new(context, &home, programs, args.ready_timeout.0);
    let brought_up = bring_up(context, &home, &mut plan, &mut launch);
    drop(reserved);
    let status = match brought_up {
        Ok(status) => status,
        Err(failure) => {
            launch.roll_back();
            let logs = home.dir().join("log");
            let stopped = format!(
                "the started processes were stopped again; their logs are in {}",
                logs.display()
            );
            return Err(if failure.hint.is_none() {
                failure.hint(stopped)
            } else {
                failure
            });
        }
    };
    if context.out.json {
        return context.out.print_json(&DevStatus::new(context, &home, &plan)?);
    }
    if context.out.quiet {
        return Ok(());
    }
    context.out.lines(&summary_lines(&home, &plan, &status, begin))
}

/// Loads or creates the specification, and reserves the ports of the processes to start.
fn plan(context: &Context, home: &ClusterDir, args: &UpArgs) -> Result<(ClusterSpec, Vec<ReservedPort>), CliError> {
    let Some(mut plan) = ClusterSpec::load(&home.spec_file())? else {
        if home.has_data() {
            return Err(CliError::local(format!(
                "{} holds data, but cluster.json is missing",
                home.dir().display()
            ))
            .hint("choose another --dir, or remove its `data` subdirectory"));
        }
        return ClusterSpec::create(args, context.out);
    };
    let runs = |name: &ProcessName| {
        plan.matcher(*name, home)
            .find(&home.pid_file(*name))
            .is_some()
    };
    let any_runs = plan.names().iter().any(runs);
    if !plan.served && !any_runs {
        home.clear_data()?;
        return ClusterSpec::create(args, context.out);
    }
    let mount = plan.mount.clone();
    let mount_runs = mount.is_some() && runs(&ProcessName::Mount);
    let changed = plan.merge_args(args, home.dir())?;
    if mount_runs && plan.mount != mount {
        let mounted = mount.unwrap_or_default();
        return Err(
            CliError::local(format!("the cluster is mounted at {mounted}"))
                .hint("run `dfsctl dev stop mount` first to mount it elsewhere"),
        );
    }
    if changed && any_runs {
        context
            .out
            .note("the new options apply only to processes started from now on; run `dev down` and \
             `dev up` to apply them to all");
    }
    let names = plan.names();
    let reserved = check_ports(&mut plan, home, &names, context.out)?;
    Ok((plan, reserved))
}

/// Rejects a mount point that would hide the cluster's own files.
fn check_mount_point(point: &Path, home: &ClusterDir) -> Result<(), CliError> {
    let own = [
        home.dir().join("data"),
        home.dir().join("run"),
        home.dir().join("log"),
    ];
    if home.dir().starts_with(point) || own.iter().any(|dir| point.starts_with(dir)) {
        return Err(CliError::usage(format!(
            "a mount at {} would hide the cluster's own files",
            point.display()
        )));
    }
    Ok(())
}

fn bring_up(
    context: &Context,
    home: &ClusterDir,
    plan: &mut ClusterSpec,
    launch: &mut Launcher<'_>,
) -> Result<ClusterStatus, CliError> {
    let metas = plan.metas();
    let storages = plan.storages();
    for name in &metas {
        launch.ensure(plan, *name)?;
    }
    let probe = Probe::new(context, plan)?;
    launch.wait_for_leader(plan, &probe, &metas)?;
    // Record this before the nodes can store anything. They keep running if this process is killed, and their data must
    // then be preserved.
    plan.mark_served(home)?;
    for name in &storages {
        launch.ensure(plan, *name)?;
    }
    launch.wait_for_storage_nodes(plan, &probe, &storages, true)?;
    if plan.mount.is_some() {
        launch.ensure(plan, ProcessName::Mount)?;
        launch.wait_for_mount(plan)?;
    }
    probe
        .cluster()
        .ok_or_else(|| CliError::unreachable("the metadata leader stopped responding"))
}

fn summary_lines(home: &ClusterDir, plan: &ClusterSpec, status: &ClusterStatus, begin: Instant) -> Vec<String> {
    let show = |path: &Path| shell_quote(path.as_os_str()).to_string_lossy().into_owned();
    let leader = status.meta.leader.as_deref().unwrap_or("unknown");
    let mut lines = vec![format!(
        "the cluster in {} is ready: {} (leader {leader}), {}, {} [{:.1} s]",
        show(home.dir()),
        counted(plan.meta_ports.len() as u64, "metadata node"),
        counted(plan.storage_ports.len() as u64, "storage node"),
        counted(plan.replication.into(), "replica"),
        begin.elapsed().as_secs_f64()
    )];
    if let Some(mount) = &plan.mount {
        lines.push(format!("it is mounted at {}", show(Path::new(mount))));
    }
    lines.push("next steps:".into());
    let dir = show(home.dir());
    lines.push(format!(
        "  . {}    # addresses, mount point and programs for this shell",
        show(&home.env_file())
    ));
    match &plan.mount {
        Some(mount) => lines.push(format!("  cp FILE {}/", show(Path::new(mount)))),
        None => {
            lines.push("  dfsctl upload --file FILE --name NAME".into());
            lines.push(format!(
                "  dfsctl dev up --dir {dir} --mount PATH    # mount it"
            ));
        }
    }
    lines.push("  dfsctl status".into());
    lines.push(format!("  dfsctl dev down --dir {dir}"));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_may_not_hide_the_cluster() {
        let dir = tempfile::tempdir().expect("tmp");
        let home = ClusterDir::create(dir.path()).expect("home");
        let inside = home.dir().to_owned();
        assert!(check_mount_point(&inside, &home).is_err());
        assert!(check_mount_point(inside.parent().expect("has one"), &home).is_err());
        assert!(check_mount_point(&inside.join("data/x"), &home).is_err());
        assert!(check_mount_point(&inside.join("mnt"), &home).is_ok());
    }
}
