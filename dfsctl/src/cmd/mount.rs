//! Mounts of this machine: `mount list`, `mount status`, `mount trace`, `mount abort` and
//! `mount upgrade`.
//!
//! These commands do not contact the cluster. The kernel lists the mounts, and each mount reports
//! its state over a control socket, even while the cluster is unreachable.
//!
//! JSON: `list` and `status` print an array of `{path, source, device, state, pid?, report?}`;
//! `state` is `serving`, `upgrading`, `disconnected`, `not-responding`, `dead` or `unknown`, and
//! `report` is the status response of the mount. `abort` prints `{path, operations, detached}`, and
//! `upgrade` prints `{path, before: {pid, version}, now: {pid, version}}`.

mod trace;
mod view;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Args, Subcommand};
use dfs_admin_views::{
    error::CliError,
    format::{bytes, format_utc, pluralize},
};
use dfs_mount_control::{
    protocol::{CacheMode, MountStatus},
    socket::{ControlError, ControlSocket, UPGRADE_TIMEOUT, UpgradeOutcome},
};
use dfs_process::mount_table::Mount;
use dfs_types::units::HumanDuration;
use serde_json::json;

use self::view::TAKEOVER_HINT;
pub(super) use self::view::{MountState, MountView};
use crate::{
    context::Context,
    help::examples,
    local::{detach_mount, dfs_mounts},
    table::Table,
};

/// Maximum number of in-flight operations that `status` prints per mount.
const OPERATIONS_SHOWN: usize = 20;

/// `dfsctl mount`.
#[derive(Args, Debug)]
pub struct MountArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: MountCommand,
    /// Directory of the control sockets, if not the default
    #[arg(long, env = "DFS_RUN_DIR", value_name = "DIR", global = true)]
    pub run_dir: Option<PathBuf>,
}

/// Subcommands of `dfsctl mount`.
#[derive(Subcommand, Debug)]
pub enum MountCommand {
    /// List the mounts of this machine
    #[command(after_help = examples!["dfsctl mount list"])]
    List,
    /// Show in-flight operations, memory use and the last error of mounts
    #[command(after_help = examples!["dfsctl mount status /mnt/dfs"])]
    Status(StatusArgs),
    /// Print each operation of a mount with its process, path and duration
    ///
    /// Ends with a summary by operation. Requests that the kernel serves from its caches do not
    /// reach the mount and are not shown.
    #[command(after_help = examples![
        "dfsctl mount trace /mnt/dfs",
        "dfsctl mount trace /mnt/dfs --op flush,fsync --min-duration 10ms",
        "dfsctl mount trace /mnt/dfs --summary --duration 30s",
    ])]
    Trace(trace::TraceArgs),
    /// Fail all pending operations of a mount with EIO
    ///
    /// The mount stays in place and works again when the cluster does.
    #[command(after_help = examples![
        "dfsctl mount abort /mnt/dfs",
        "dfsctl mount abort /mnt/dfs --detach",
    ])]
    Abort(AbortArgs),
    /// Switch a mount to the installed mount.dfs without unmounting it
    ///
    /// Open files and locks are preserved.
    #[command(after_help = examples!["dfsctl mount upgrade /mnt/dfs"])]
    Upgrade(UpgradeArgs),
}

/// `dfsctl mount status`.
#[derive(Args, Debug)]
pub struct StatusArgs {
    /// Mount point [default: all]
    #[arg(value_name = "PATH")]
    pub path: Option<PathBuf>,
}

/// `dfsctl mount upgrade`.
#[derive(Args, Debug)]
pub struct UpgradeArgs {
    /// Mount point
    #[arg(value_name = "PATH")]
    pub path: PathBuf,
}

/// `dfsctl mount abort`.
#[derive(Args, Debug)]
pub struct AbortArgs {
    /// Mount point
    #[arg(value_name = "PATH")]
    pub path: PathBuf,
    /// Also unmount it lazily, which works even if its process hangs
    #[arg(long)]
    pub detach: bool,
}

pub(super) fn run(context: &Context, args: &MountArgs) -> Result<(), CliError> {
    let run_dir = args.run_dir.as_deref();
    match &args.command {
        MountCommand::List => list(context, run_dir),
        MountCommand::Status(args) => status(context, run_dir, args),
        MountCommand::Trace(args) => trace::run(context, run_dir, &find_mount(&args.path)?, args),
        MountCommand::Abort(args) => abort(context, run_dir, args),
        MountCommand::Upgrade(args) => upgrade(context, run_dir, args),
    }
}

/// Returns the last dfs mount on `path`, which hides the earlier ones.
fn find_mount(path: &Path) -> Result<Mount, CliError> {
    // Avoid `canonicalize`, which would access the mount and could hang.
    let path = std::path::absolute(path).map_err(|error| CliError::io(path.display(), &error))?;
    let found = dfs_mounts()?.into_iter().rfind(|mount| mount.path == path);
    found.ok_or_else(|| {
        CliError::not_found(format!("{} is not a dfs mount", path.display()))
            .hint("use the path that `dfsctl mount list` shows")
    })
}

fn list(context: &Context, run_dir: Option<&Path>) -> Result<(), CliError> {
    let mounts = context.block_on(MountView::query_all(run_dir, dfs_mounts()?));
    let table = Table::new(&mounts)
        .left("PATH", |mount| &mount.path)
        .left("SOURCE", |mount| &mount.source)
        .left("STATE", |mount| mount.state)
        .right("PID", |mount| {
            mount.pid.map_or("-".to_owned(), |pid| pid.to_string())
        })
        .right("WAITING", |mount| match (&mount.report, mount.pid) {
            (Some(report), _) => report.operations_in_flight.to_string(),
            (None, Some(_)) => "?".to_owned(),
            (None, None) => "-".to_owned(),
        });
    context.out.print(&mounts, &table.lines())
}

fn status(context: &Context, run_dir: Option<&Path>, args: &StatusArgs) -> Result<(), CliError> {
    let mounts = match &args.path {
        Some(path) => vec![find_mount(path)?],
        None => dfs_mounts()?,
    };
    let mounts = context.block_on(MountView::query_all(run_dir, mounts));
    let lines: Vec<_> = mounts.iter().flat_map(lines).collect();
    context.out.print(&mounts, &lines)?;
    match mounts
        .iter()
        .find(|mount| mount.state != MountState::Serving)
    {
        Some(mount) => Err(CliError::unhealthy(mount.describe()).hint(&mount.advice)),
        None => Ok(()),
    }
}

fn lines(mount: &MountView) -> Vec<String> {
    let mut lines = vec![format!("{}  {}  {}", mount.path, mount.source, mount.state)];
    let Some(report) = &mount.report else {
        return lines;
    };

    lines.push(format!(
        "  process    {} (version {}), up {}",
        report.pid,
        report.version,
        humantime::format_duration(Duration::from_secs(report.uptime_s))
    ));
    lines.push(format!("  supervisor {}", describe_supervisor(report)));
    if let Some(reason) = &report.unreachable {
        lines.push(format!("  cluster    unreachable: {reason}"));
    } else {
        lines.push("  cluster    reachable".to_owned());
    }
    if let Some(node) = &report.metadata_node {
        lines.push(format!("  metadata   follower reads from {node}"));
    }
    lines.push(format!(
        "  memory     {} of {} in use, peak {}",
        bytes(report.memory_used_bytes),
        bytes(report.memory_max_bytes),
        bytes(report.memory_peak_bytes)
    ));
    lines.push(format!("  cache      {}", describe_cache(report.cache)));
    lines.extend(describe_reads(report));
    lines.push(format!(
        "  total      {}, {} rejected, {} failed",
        pluralize(report.requests, "operation"),
        report.rejected,
        report.failed
    ));
    if let Some(reason) = &report.upgrade_error {
        lines.push(format!("  upgrade    {reason}"));
    }
    if let Some(reason) = &report.write_behind_error {
        lines.push(format!("  changes    DROPPED: {reason}"));
    }
    if let Some(reason) = &report.log_error {
        lines.push(format!("  log        unavailable: {reason}"));
    }
    if let Some(error) = &report.last_error {
        let at = format_utc(
            i64::try_from(error.at_s)
                .unwrap_or(i64::MAX)
                .saturating_mul(1_000_000_000),
        );
        lines.push(format!(
            "  last error {at}  {} of inode {}: {}",
            error.operation, error.ino, error.text
        ));
    }
    lines.push(format!(
        "  waiting    {}",
        pluralize(report.operations_in_flight, "operation")
    ));
    for operation in report.operations.iter().take(OPERATIONS_SHOWN) {
        let age = HumanDuration(Duration::from_millis(operation.age_ms));
        lines.push(format!(
            "    {age} {} of inode {} for process {}",
            operation.name, operation.ino, operation.pid
        ));
    }
    lines
}

fn describe_reads(report: &MountStatus) -> Vec<String> {
    let reads = &report.reads;
    let mut lines = vec![format!(
        "  reads      {} from storage nodes in {}, {} short-circuit; memory cache: {}",
        bytes(reads.storage_bytes),
        pluralize(reads.storage_requests, "request"),
        bytes(reads.short_circuit_bytes),
        describe_hit_rate(reads.memory_cache_hit_bytes, reads.memory_cache_miss_bytes)
    )];
    if let Some(cache) = &report.disk_cache {
        lines.push(format!(
            "  disk cache {} of {} in {}, {}, {}",
            bytes(cache.used_bytes),
            bytes(cache.size_bytes),
            cache.dir,
            describe_hit_rate(reads.disk_cache_hit_bytes, reads.disk_cache_miss_bytes),
            pluralize(cache.errors, "error")
        ));
        if let Some(problem) = &cache.problem {
            lines.push(format!("             {problem}"));
        }
    }
    lines
}

/// Rounds down, so that 100% means that nothing was missed.
fn describe_hit_rate(hit_bytes: u64, miss_bytes: u64) -> String {
    let total = u128::from(hit_bytes) + u128::from(miss_bytes);
    match (u128::from(hit_bytes) * 100).checked_div(total) {
        Some(percent) => format!("{percent}% hits"),
        None => "no lookups".to_owned(),
    }
}

fn describe_supervisor(report: &MountStatus) -> String {
    match (report.is_supervised, report.predecessors) {
        (false, _) => "none; the mount fails if its process dies".to_owned(),
        (true, 0) => "running; a new process takes over if this one dies".to_owned(),
        (true, count) => format!("running; {} so far", pluralize(count, "takeover")),
    }
}

fn describe_cache(cache: CacheMode) -> String {
    match cache {
        CacheMode::Leased => {
            "names and attributes are cached until the leader recalls them".to_owned()
        }
        CacheMode::Idle => "idle; caching resumes with the next operation".to_owned(),
        CacheMode::Brief => "names and attributes are cached for a fixed timeout".to_owned(),
        CacheMode::Lost { since_ms } => {
            let since = HumanDuration(Duration::from_millis(since_ms));
            format!("not in use, because the leader has not renewed the cache leases for {since}")
        }
    }
}

fn abort(context: &Context, run_dir: Option<&Path>, args: &AbortArgs) -> Result<(), CliError> {
    let mount = find_mount(&args.path)?;
    let socket = ControlSocket::new(run_dir, mount.device.1);
    let operations = match context.block_on(socket.abort()) {
        Ok(operations) => operations,
        Err(_) if args.detach => 0,
        Err(error) => return Err(MountView::new(&mount, Err(error)).to_error()),
    };
    if args.detach {
        detach_mount(&mount.path)?;
    }
    if context.out.json {
        let path = mount.path.to_string_lossy();
        return context.out.print_json(
            &json!({ "path": path, "operations": operations, "detached": args.detach }),
        );
    }
    let detached = if args.detach {
        " and detached the mount"
    } else {
        ""
    };
    context.out.line(format!(
        "aborted {} with EIO{detached}",
        pluralize(operations, "operation")
    ))
}

fn upgrade(context: &Context, run_dir: Option<&Path>, args: &UpgradeArgs) -> Result<(), CliError> {
    let mount = find_mount(&args.path)?;
    let socket = ControlSocket::new(run_dir, mount.device.1);
    let before = match context.block_on(socket.status()) {
        Ok(status) if !status.is_upgrading => status,
        response => return Err(MountView::new(&mount, response).to_error()),
    };
    let now = context.block_on(take_over(&socket, &mount, before.pid))?;
    let path = mount.path.to_string_lossy();
    if context.out.json {
        let process =
            |report: &MountStatus| json!({ "pid": report.pid, "version": report.version });
        return context.out.print_json(
            &json!({ "path": path, "before": process(&before), "now": process(&now) }),
        );
    }
    context.out.line(format!(
        "process {} (version {}) has handed {path} over to process {} (version {})",
        before.pid, before.version, now.pid, now.version
    ))
}

/// Replaces the process `pid`, which has just responded, and returns the status of its successor.
async fn take_over(
    socket: &ControlSocket,
    mount: &Mount,
    pid: u32,
) -> Result<MountStatus, CliError> {
    let path = mount.path.display();
    Err(match socket.upgrade(pid).await {
        Ok(UpgradeOutcome::Upgraded(status)) => return Ok(*status),
        Ok(UpgradeOutcome::Rejected(reason)) => {
            CliError::local(format!("cannot upgrade {path} (process {pid}): {reason}"))
                .hint("nothing was changed; try again, or unmount and mount again")
        }
        Ok(UpgradeOutcome::RolledBack { pid, reason }) => CliError::local(format!(
            "{path} is still served by the old version, process {pid}: {reason}"
        ))
        .hint(
            "open files and locks are unaffected; to change the version, unmount and mount again",
        ),
        Ok(UpgradeOutcome::NoSuccessor) => CliError::local(format!(
            "no new process has taken over {path} yet"
        ))
        .hint("see `dfsctl mount status` and the log of the mount (journalctl -t mount.dfs)"),
        // The process is busy, not hung.
        Err(ControlError::Unresponsive(_)) => CliError::local(format!(
            "the upgrade of {path} is still in progress after {}",
            HumanDuration(UPGRADE_TIMEOUT)
        ))
        .hint(format!(
            "{TAKEOVER_HINT}. `dfsctl mount status {path}` shows a new pid when it is done; \
             otherwise see the log of the mount"
        )),
        Err(error) => MountView::new(mount, Err(error)).to_error(),
    })
}
