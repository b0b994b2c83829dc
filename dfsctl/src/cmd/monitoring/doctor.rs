//! `doctor`: checks this machine and its connection to the cluster, and writes a support bundle.
//!
//! The command is used when something is broken, so no step depends on the success of another: a
//! check whose input is unavailable is reported as skipped. Every step has a timeout, mounts are
//! queried only through their control sockets, and files below a dfs mount are never opened.
//!
//! JSON: `{status, checks: [{code, status, object, message, next_step}],
//! bundle}`. `status` is `OK`, `SKIP`, `WARN` or `FAIL`; `next_step` and `bundle` can be `null`.

mod bundle;
mod cluster;
mod credentials;
mod host;
mod local_io;
mod processes;
mod redact;
mod report;
mod servers;

use std::path::PathBuf;

use clap::Args;
use dfs_admin_views::error::CliError;
use futures::future::join_all;

pub use self::report::DoctorCode;
use self::{
    bundle::{Findings, SupportBundle},
    local_io::run_blocking,
    report::{Check, CheckStatus, Report},
    servers::LocalServer,
};
use crate::{
    cmd::mount::{MountState, MountView},
    context::Context,
    local::dfs_mounts,
};

/// `dfsctl doctor`.
#[derive(Args, Debug)]
pub struct DoctorArgs {
    /// Also write a support bundle (tar.gz) to FILE, which must not exist
    #[arg(long, value_name = "FILE")]
    pub bundle: Option<PathBuf>,
    /// Directory with meta.toml and storage.toml
    #[arg(long, value_name = "DIR", default_value = "/etc/dfs")]
    pub config_dir: PathBuf,
    /// Directory of a development cluster whose logs the bundle includes
    #[arg(long, env = "DFS_DEV_DIR", value_name = "DIR")]
    pub dev_dir: Option<PathBuf>,
    /// Directory of the mounts' control sockets, if not the default
    #[arg(long, env = "DFS_RUN_DIR", value_name = "DIR")]
    pub run_dir: Option<PathBuf>,
}

/// # Errors
/// The bundle cannot be written. Also fails if a check warns or fails, which sets the exit code.
pub(crate) fn run(context: &Context, args: &DoctorArgs) -> Result<(), CliError> {
    if let Some(path) = &args.bundle {
        bundle::check_destination(path)?;
    }
    let spinner = context.out.spinner().with_message("running checks");
    let (checks, findings) = context.block_on(run_checks(context, args));
    let mut report = Report::new(checks);
    let written = match &args.bundle {
        Some(path) => context
            .block_on(SupportBundle::collect(
                context,
                args.dev_dir.as_deref(),
                &report,
                &findings,
            ))
            .and_then(|bundle| bundle.write(path))
            .map(|()| report.set_bundle(path)),
        None => Ok(()),
    };
    spinner.finish_and_clear();

    context.out.print(&report, &report.lines())?;
    written?;
    match report.status() {
        CheckStatus::Ok | CheckStatus::Skip => Ok(()),
        CheckStatus::Warn => Err(CliError::health_warning("some checks have warnings")),
        CheckStatus::Fail => Err(CliError::unhealthy("some checks have failed")),
    }
}

async fn run_checks(context: &Context, args: &DoctorArgs) -> (Vec<Check>, Findings) {
    let mut checks = Vec::new();
    let processes = run_blocking(processes::find).await.unwrap_or_else(|error| {
        let message = format!("cannot list the dfs processes: {error}");
        checks.push(Check::skip(DoctorCode::ServerProcess, "servers", message));
        Vec::new()
    });
    let servers = servers::find(&processes, &args.config_dir, &mut checks).await;

    let (host_checks, server_checks, (mount_checks, mounts), (cluster_checks, cluster)) = tokio::join!(
        host::check(&processes, &servers),
        join_all(servers.iter().map(LocalServer::check)),
        check_mounts(args),
        cluster::check(&context.global.client, &servers),
    );
    checks.extend(host_checks);
    checks.extend(server_checks.into_iter().flatten());
    checks.extend(mount_checks);
    checks.extend(cluster_checks);
    let findings = Findings {
        processes,
        servers,
        mounts,
        cluster,
    };
    (checks, findings)
}

async fn check_mounts(args: &DoctorArgs) -> (Vec<Check>, Vec<MountView>) {
    let reason = match dfs_mounts() {
        Ok(mounts) if mounts.is_empty() => "this machine has no dfs mount".to_owned(),
        Ok(mounts) => {
            let mounts = MountView::query_all(args.run_dir.as_deref(), mounts).await;
            return (mounts.iter().map(check_mount).collect(), mounts);
        }
        Err(error) => error.message,
    };
    (
        vec![Check::skip(DoctorCode::Mount, "mounts", reason)],
        Vec::new(),
    )
}

fn check_mount(mount: &MountView) -> Check {
    /// Age from which a pending operation indicates a problem. The default deadline is 30 s.
    const STALLED_MS: u64 = 30_000;

    let code = DoctorCode::Mount;
    let path = &mount.path;
    let status = match (mount.state, &mount.report) {
        (MountState::Serving, Some(status)) => status,
        (MountState::Unknown, _) => return Check::skip(code, path, &mount.advice),
        (MountState::Upgrading, _) => {
            return Check::warn(code, path, mount.describe(), &mount.advice);
        }
        _ => return Check::fail(code, path, mount.describe(), &mount.advice),
    };
    let stalled = status
        .operations
        .iter()
        // A wait for a lock has no deadline.
        .find(|operation| operation.age_ms >= STALLED_MS && operation.name != "setlkw")
        .map(|oldest| {
            format!(
                "{} has been pending for {} s",
                oldest.name,
                oldest.age_ms / 1000
            )
        });
    let problem = stalled
        .or_else(|| status.disk_cache.as_ref()?.problem.clone())
        .or_else(|| status.log_error.clone());
    if let Some(problem) = problem {
        return Check::warn(
            code,
            path,
            problem,
            format!("run `dfsctl mount status {path}`"),
        );
    }
    let message = format!(
        "served by process {}, version {}",
        status.pid, status.version
    );
    Check::ok(code, path, message)
}
