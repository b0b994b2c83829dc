//! `doctor`: checks this machine and its connection to the cluster, and writes a support bundle.
//!
//! The command is used when something is broken, so no step depends on the success of another: a
//! check whose input is unavailable is reported as skipped. Every step has a timeout, mounts are
//! queried only through their control sockets, and files below a dfs mount are never opened.
//!
//! JSON: `{status, checks: [{code, status, object, message, next_step}], bundle}`. `status` is `OK`,
//! `SKIP`, `WARN` or `FAIL`; `next_step` and `bundle` can be `null`.

mod bundle;
mod cluster;
mod credentials;
mod host;
mod processes;
mod redact;
mod report;
mod servers;

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use dfs_admin::error::CliError;
use dfs_control::mount_control::{self, MountEntry};
use futures::future::join_all;

use self::{
    bundle::SupportBundle,
    cluster::ClusterFindings,
    processes::LocalProcess,
    report::{Check, CheckStatus, Report},
    servers::LocalServer,
};
use super::mount::{self, MountState};
use crate::{context::Context, mount_path::PathTranslator};

pub use self::report::DoctorCode;

/// Timeout of one step that reads local files, which blocks if a disk hangs.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(5);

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

/// The data that the checks have collected, for the support bundle.
struct Findings {
    processes: Vec<LocalProcess>,
    servers: Vec<LocalServer>,
    mounts: Vec<(MountEntry, MountState)>,
    cluster: ClusterFindings,
}

/// # Errors
/// The bundle cannot be written. Also fails if a check warns or fails, which sets the exit code.
pub(super) fn run(context: &Context, args: &DoctorArgs) -> Result<(), CliError> {
    if let Some(path) = &args.bundle {
        bundle::check_destination(path)?;
    }
    let spinner = context.out.spinner().with_message("running checks");
    let (checks, findings) = context.block_on(run_checks(context, args));
    let mut report = Report::new(checks);
    let written = match &args.bundle {
        Some(path) => context
            .block_on(SupportBundle::collect(context, args, &report, &findings))
            .and_then(|bundle| bundle.write(path))
            .map(|()| report.set_bundle(path)),
        None => Ok(()),
    };
    spinner.finish_and_clear();

    if context.out.json {
        context.out.print_json(&report)?;
    } else {
        context.out.lines(&report.lines())?;
    }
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

async fn check_mounts(args: &DoctorArgs) -> (Vec<Check>, Vec<(MountEntry, MountState)>) {
    let entries = match mount::find_mounts(None) {
        Ok(entries) if !entries.is_empty() => entries,
        result => {
            let reason = result.map_or_else(
                |error| error.message,
                |_| "this machine has no dfs mount".to_owned(),
            );
            let check = Check::skip(DoctorCode::Mount, "mounts", reason);
            return (vec![check], Vec::new());
        }
    };
    let dirs = args
        .run_dir
        .clone()
        .map_or_else(mount_control::run_dirs, |dir| vec![dir]);
    let states = join_all(entries.iter().map(|entry| mount::state(&dirs, entry))).await;
    let mounts: Vec<_> = entries.into_iter().zip(states).collect();
    let checks = mounts
        .iter()
        .map(|(entry, state)| check_mount(&entry.path, state))
        .collect();
    (checks, mounts)
}

fn check_mount(path: &Path, state: &MountState) -> Check {
    /// Age from which a pending operation indicates a problem. The default deadline is 30 s.
    const STALLED_MS: u64 = 30_000;

    let code = DoctorCode::Mount;
    let object = path.display();
    let advice = state.advice(path).unwrap_or_default();
    let status = match state {
        MountState::Unknown(reason) => return Check::skip(code, object, reason),
        MountState::Responding(status) if status.is_upgrading => {
            return Check::warn(code, object, state.describe(path), advice);
        }
        MountState::Responding(status) if status.is_reachable => status,
        _ => return Check::fail(code, object, state.describe(path), advice),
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
    let cache_problem = status
        .disk_cache
        .as_ref()
        .and_then(|cache| cache.problem.clone());
    match stalled
        .or(cache_problem)
        .or_else(|| status.log_error.clone())
    {
        Some(problem) => {
            let next_step = format!("run `dfsctl mount status {object}`");
            Check::warn(code, object, problem, next_step)
        }
        None => {
            let message = format!(
                "served by process {}, version {}",
                status.pid, status.version
            );
            Check::ok(code, object, message)
        }
    }
}

/// Runs `work` on a blocking thread, which is abandoned after [`LOCAL_TIMEOUT`].
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    match tokio::time::timeout(LOCAL_TIMEOUT, tokio::task::spawn_blocking(work)).await {
        Ok(result) => result.map_err(io::Error::other)?,
        Err(_) => Err(io::Error::new(
            io::ErrorKind::TimedOut,
            format!("no response within {} s", LOCAL_TIMEOUT.as_secs()),
        )),
    }
}

/// Fails if `path` is below a dfs mount, without accessing the mount. A timeout is not sufficient
/// there: a process cannot exit while one of its threads waits for a hung FUSE server.
fn ensure_local(path: &Path) -> io::Result<()> {
    // Removes a doubled leading slash, which would denote a cluster path.
    let normalized: PathBuf = path.components().collect();
    match PathTranslator::new().translate(&mut normalized.into_os_string()) {
        None => Ok(()),
        Some(mount) => Err(io::Error::other(format!(
            "it is on the dfs mount {}, which doctor does not access",
            mount.mount_point.display()
        ))),
    }
}

/// Returns the metadata of a configuration or credentials file, after checking that it can be read
/// into memory.
fn stat_small_file(path: &Path) -> io::Result<std::fs::Metadata> {
    const SIZE_MAX: u64 = 16 << 20;

    ensure_local(path)?;
    let metadata = std::fs::metadata(path)?;
    if !metadata.is_file() || metadata.len() > SIZE_MAX {
        return Err(io::Error::other(
            "it is not a regular file of at most 16 MiB",
        ));
    }
    Ok(metadata)
}
