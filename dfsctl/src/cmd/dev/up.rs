//! `dev up`: starts the processes that are not running, waits until the cluster is ready, and
//! prints the next steps.

use std::{path::Path, time::Instant};

use dfs_admin::{
    error::CliError,
    format::{pluralize, shell_quote},
    status::ClusterStatus,
};

use super::{
    UpArgs, console,
    down::stop_all,
    launch::{Launcher, reserve_ports},
    layout::{ClusterDir, Executables},
    ports::ReservedPort,
    probe::Probe,
    spec::{ClusterSpec, ProcessName},
    status::DevStatus,
};
use crate::context::Context;

/// # Errors
/// The cluster did not start. All processes started by this call are stopped again.
pub(super) fn run(context: &Context, args: &UpArgs) -> Result<(), CliError> {
    let start_time = Instant::now();
    let layout = ClusterDir::create(&args.cluster.dir)?;
    let _lock = layout.lock(context.out)?;
    let (mut spec, reserved) = spec(context, &layout, args)?;
    if let Some(mount) = &spec.mount {
        check_mount_point(Path::new(mount), &layout)?;
    }
    let programs = Executables::find(spec.mount.is_some())?;
    spec.save(&layout.spec_file())?;
    layout.write_env(&spec)?;
    let mut launch = Launcher::new(context, &layout, programs, args.ready_timeout.0);
    let brought_up = bring_up(context, &layout, &mut spec, &mut launch);
    drop(reserved);
    let status = match brought_up {
        Ok(status) => status,
        Err(error) => {
            launch.roll_back();
            let logs = layout.dir().join("log");
            let rollback_hint = format!(
                "the started processes were stopped again; their logs are in {}",
                logs.display()
            );
            return Err(if error.hint.is_none() {
                error.hint(rollback_hint)
            } else {
                error
            });
        }
    };
    if context.out.json {
        return context
            .out
            .print_json(&DevStatus::new(context, &layout, &spec)?);
    }
    if context.out.quiet {
        return Ok(());
    }
    context
        .out
        .lines(&summary_lines(&layout, &spec, &status, start_time)?)
}

/// Loads or creates the specification, and reserves the ports of the processes to start.
fn spec(
    context: &Context,
    layout: &ClusterDir,
    args: &UpArgs,
) -> Result<(ClusterSpec, Vec<ReservedPort>), CliError> {
    let Some(mut spec) = ClusterSpec::load(&layout.spec_file())? else {
        if layout.has_data() {
            return Err(CliError::local(format!(
                "{} holds data, but cluster.json is missing",
                layout.dir().display()
            ))
            .hint("choose another --dir, or remove its `data` subdirectory"));
        }
        return ClusterSpec::create(args, context.out);
    };
    let is_running = |name: &ProcessName| {
        spec.matcher(*name, layout)
            .find(&layout.pid_file(*name))
            .is_some()
    };
    let any_running = spec.names().iter().any(is_running);
    if !spec.served && !any_running {
        layout.clear_data()?;
        return ClusterSpec::create(args, context.out);
    }
    let mount = spec.mount.clone();
    let mount_running = mount.is_some() && is_running(&ProcessName::Mount);
    let changed = spec.merge_args(args, layout.dir())?;
    if mount_running && spec.mount != mount {
        let mounted = mount.unwrap_or_default();
        return Err(
            CliError::local(format!("the cluster is mounted at {mounted}"))
                .hint("run `dfsctl dev stop mount` first to mount it elsewhere"),
        );
    }
    if args.no_console {
        stop_all(layout, &spec, &[ProcessName::Console], context.out)?;
    }
    if changed && any_running {
        context.out.note(
            "the new options apply only to processes started from now on; run `dev down` and \
             `dev up` to apply them to all",
        );
    }
    let names = spec.names();
    let reserved = reserve_ports(&mut spec, layout, &names, context.out)?;
    Ok((spec, reserved))
}

/// Rejects a mount point that would hide the cluster's own files.
fn check_mount_point(point: &Path, layout: &ClusterDir) -> Result<(), CliError> {
    let cluster_dirs = [
        layout.credentials_dir(),
        layout.dir().join("data"),
        layout.dir().join("run"),
        layout.dir().join("log"),
    ];
    if layout.dir().starts_with(point) || cluster_dirs.iter().any(|dir| point.starts_with(dir)) {
        return Err(CliError::usage(format!(
            "a mount at {} would hide the cluster's own files",
            point.display()
        )));
    }
    Ok(())
}

fn bring_up(
    context: &Context,
    layout: &ClusterDir,
    spec: &mut ClusterSpec,
    launch: &mut Launcher<'_>,
) -> Result<ClusterStatus, CliError> {
    let metas = spec.metas();
    let storages = spec.storages();
    for name in &metas {
        launch.ensure_running(spec, *name)?;
    }
    let probe = Probe::new(context, layout, spec)?;
    launch.wait_for_leader(spec, &probe, &metas)?;
    // Record this before the nodes can store anything. They keep running if this process is killed,
    // and their data must then be preserved.
    spec.mark_served(layout)?;
    for name in &storages {
        launch.ensure_running(spec, *name)?;
    }
    launch.wait_for_storage_nodes(spec, &probe, &storages, true)?;
    if spec.mount.is_some() {
        launch.ensure_running(spec, ProcessName::Mount)?;
        launch.wait_for_mount(spec)?;
    }
    if spec.has(ProcessName::Console) {
        launch.ensure_running(spec, ProcessName::Console)?;
        launch.wait_for_console(spec)?;
    }
    probe
        .cluster()
        .ok_or_else(|| CliError::unreachable("the metadata leader stopped responding"))
}

fn summary_lines(
    layout: &ClusterDir,
    spec: &ClusterSpec,
    status: &ClusterStatus,
    start_time: Instant,
) -> Result<Vec<String>, CliError> {
    let show = |path: &Path| shell_quote(path.as_os_str()).to_string_lossy().into_owned();
    let leader = status.meta.leader.as_deref().unwrap_or("unknown");
    let mut lines = vec![format!(
        "the cluster in {} is ready: {} (leader {leader}), {}, {} [{:.1} s]",
        show(layout.dir()),
        pluralize(spec.meta_ports.len() as u64, "metadata node"),
        pluralize(spec.storage_ports.len() as u64, "storage node"),
        pluralize(spec.replication.into(), "replica"),
        start_time.elapsed().as_secs_f64()
    )];
    if let Some(mount) = &spec.mount {
        lines.push(format!("it is mounted at {}", show(Path::new(mount))));
    }
    if let Some(url) = console::url(layout, spec)? {
        lines.push(format!("web console: {url}"));
    }
    lines.push("next steps:".into());
    let dir = show(layout.dir());
    lines.push(format!(
        "  . {}    # credentials, mount point and programs for this shell",
        show(&layout.env_file())
    ));
    match &spec.mount {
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
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_may_not_hide_the_cluster() {
        let dir = tempfile::tempdir().expect("tmp");
        let layout = ClusterDir::create(dir.path()).expect("home");
        let inside = layout.dir().to_owned();
        assert!(check_mount_point(&inside, &layout).is_err());
        assert!(
            check_mount_point(
                inside.parent().expect("the directory has a parent"),
                &layout
            )
            .is_err()
        );
        assert!(check_mount_point(&inside.join("data/x"), &layout).is_err());
        assert!(check_mount_point(&inside.join("mnt"), &layout).is_ok());
    }
}
