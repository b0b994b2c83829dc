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

use std::{
    io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use clap::{Args, Subcommand};
use dfs_admin::{
    error::CliError,
    format::{bytes, format_utc, pluralize},
};
use dfs_common::units::HumanDuration;
use dfs_control::mount_control::{
    self, ABORT_REQUEST, AbortResponse, CacheMode, MountEntry, MountStatus, STATUS_REQUEST,
    UPGRADE_REQUEST, UpgradeResponse,
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
    time::{Instant, sleep, timeout},
};

use crate::{
    context::Context,
    format::{Align, Table},
    help::examples,
};

/// Timeout of a control request. The mount itself waits up to one second for the cluster. If its
/// process has died, a new one usually takes over within milliseconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of an upgrade. The old process first flushes all open files.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(60);
/// Hint shown during a mount takeover.
const TAKEOVER_HINT: &str = "the mount process is flushing open files so that a new process can take over; do not kill \
 it, or unflushed data will be lost";
/// Interval between checks whether a new process has taken over a mount.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Socket errors that indicate that the peer has exited.
const PEER_EXITED: [io::ErrorKind; 3] = [
    io::ErrorKind::UnexpectedEof,
    io::ErrorKind::ConnectionReset,
    io::ErrorKind::BrokenPipe,
];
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
    /// Ends with a summary by operation. Requests that the kernel serves from its caches do not reach
    /// the mount and are not shown.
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
    let dirs = args
        .run_dir
        .clone()
        .map_or_else(mount_control::run_dirs, |dir| vec![dir]);
    match &args.command {
        MountCommand::List => list(context, &dirs),
        MountCommand::Status(args) => status(context, &dirs, args),
        MountCommand::Trace(args) => trace::run(context, &dirs, args),
        MountCommand::Abort(args) => abort(context, &dirs, args),
        MountCommand::Upgrade(args) => upgrade(context, &dirs, args),
    }
}

/// State of a mount.
#[derive(Debug)]
pub(super) enum MountState {
    /// The mount responded.
    Responding(Box<MountStatus>),
    /// The process exists but does not respond.
    Unresponsive(Option<i32>),
    /// The process has exited.
    Dead,
    /// The mount has no socket in the known directories, or the socket cannot be used.
    Unknown(String),
}

impl MountState {
    fn name(&self) -> &'static str {
        match self {
            Self::Responding(report) if report.is_upgrading => "upgrading",
            Self::Responding(report) if report.is_reachable => "serving",
            Self::Responding(_) => "disconnected",
            Self::Unresponsive(_) => "not-responding",
            Self::Dead => "dead",
            Self::Unknown(_) => "unknown",
        }
    }

    /// The error of a command that needs a response from the mount at `path`.
    fn error(&self, path: &Path) -> CliError {
        CliError::local(self.describe(path)).hint(self.advice(path).unwrap_or_default())
    }

    /// A sentence that says what the mount at `path` is doing.
    pub(super) fn describe(&self, path: &Path) -> String {
        let state = match self.name() {
            "unknown" => "in an unknown state",
            "not-responding" => "not responding",
            name => name,
        };
        format!("the mount at {} is {state}", path.display())
    }

    pub(super) fn advice(&self, path: &Path) -> Option<String> {
        let path = path.display();
        match self {
            Self::Responding(report) if report.is_upgrading => Some(TAKEOVER_HINT.to_owned()),
            Self::Responding(report) => report.unreachable.as_ref().map(|reason| {
                format!(
                    "no metadata leader responds ({reason}); see `dfsctl meta status`. The mount \
                     recovers automatically, and `dfsctl mount abort {path}` fails the \
                     pending operations"
                )
            }),
            Self::Unresponsive(Some(pid)) => Some(format!(
                "process {pid} does not respond; run `kill -9 {pid}` so that its supervisor \
                 starts a new one, or run `umount -l {path}` if there is no supervisor"
            )),
            Self::Unresponsive(None) => Some(format!(
                "the mount process does not respond; run `umount -l {path}` to unmount it"
            )),
            Self::Dead => Some(format!(
                "the mount process has exited; run `umount -l {path}` and mount again"
            )),
            Self::Unknown(reason) => Some(reason.clone()),
        }
    }
}

/// Mounts in the order of the mount table. Bind mounts of the same file system are listed once.
pub(super) fn find_mounts(path: Option<&Path>) -> Result<Vec<MountEntry>, CliError> {
    let mut all = mount_control::list_mounts()
        .map_err(|error| CliError::io("cannot read the mount table", &error))?;
    if let Some(path) = path {
        // Not with `canonicalize`, which would access the mount and could hang.
        let absolute_path =
            std::path::absolute(path).map_err(|error| CliError::io(path.display(), &error))?;
        all.retain(|mount| mount.path == absolute_path);
        // If several file systems are mounted on a path, only the last one is visible.
        all.drain(..all.len().saturating_sub(1));
        if all.is_empty() {
            return Err(CliError::not_found(format!(
                "{} is not a dfs mount",
                absolute_path.display()
            ))
            .hint("use the path that `dfsctl mount list` shows"));
        }
    }
    let mut seen = std::collections::BTreeSet::new();
    all.retain(|mount| seen.insert(mount.device));
    Ok(all)
}

/// Sends a request to the control socket of a mount. If the mount process has exited, waits for its
/// successor.
async fn send_request<T: DeserializeOwned>(
    dirs: &[PathBuf],
    mount: &MountEntry,
    request: &str,
) -> Result<T, MountState> {
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    loop {
        match try_request(dirs, mount, request).await {
            Err(MountState::Dead) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            response => return response,
        }
    }
}

/// Connects to the control socket of a mount, and also returns the socket's path.
async fn connect(
    dirs: &[PathBuf],
    mount: &MountEntry,
) -> Result<(UnixStream, PathBuf), MountState> {
    let mut last_state = MountState::Unknown(
        "cannot find the control socket of the mount; check --run-dir".to_owned(),
    );
    for dir in dirs {
        let path = mount_control::socket(dir, mount.device);
        match UnixStream::connect(&path).await {
            Ok(stream) => return Ok((stream, path)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                last_state = MountState::Dead;
            }
            Err(error) => last_state = MountState::Unknown(format!("{}: {error}", path.display())),
        }
    }
    Err(last_state)
}

async fn try_request<T: DeserializeOwned>(
    dirs: &[PathBuf],
    mount: &MountEntry,
    request: &str,
) -> Result<T, MountState> {
    let (mut stream, path) = connect(dirs, mount).await?;
    let pid = stream.peer_cred().ok().and_then(|peer| peer.pid());
    let exchange = async {
        stream.write_all(format!("{request}\n").as_bytes()).await?;
        let mut text = String::new();
        stream.read_to_string(&mut text).await?;
        serde_json::from_str(&text).map_err(io::Error::from)
    };
    let limit = if request == UPGRADE_REQUEST {
        UPGRADE_TIMEOUT
    } else {
        RESPONSE_TIMEOUT
    };
    match timeout(limit, exchange).await {
        Ok(Ok(response)) => Ok(response),
        // The process exited during the request.
        Ok(Err(error)) if PEER_EXITED.contains(&error.kind()) => Err(MountState::Dead),
        Ok(Err(error)) => Err(MountState::Unknown(format!(
            "invalid response from {}: {error}",
            path.display()
        ))),
        Err(_) => Err(MountState::Unresponsive(pid)),
    }
}

pub(super) async fn state(dirs: &[PathBuf], mount: &MountEntry) -> MountState {
    send_request(dirs, mount, STATUS_REQUEST).await.map_or_else(
        |state| state,
        |report| MountState::Responding(Box::new(report)),
    )
}

/// Returns the status of a mount, or `None` if it does not respond or this user may not query it.
/// Uses the run directory in `DFS_RUN_DIR`, or else the default ones.
pub(super) async fn query_status(mount: &MountEntry) -> Option<MountStatus> {
    let dirs = std::env::var_os("DFS_RUN_DIR")
        .map_or_else(mount_control::run_dirs, |dir| vec![dir.into()]);
    send_request(&dirs, mount, STATUS_REQUEST).await.ok()
}

fn states(
    context: &Context,
    dirs: &[PathBuf],
    found: Vec<MountEntry>,
) -> Vec<(MountEntry, MountState)> {
    context.block_on(async {
        let mut states = Vec::with_capacity(found.len());
        for mount in found {
            let state = state(dirs, &mount).await;
            states.push((mount, state));
        }
        states
    })
}

/// A mount in the output of `mount list --json` and `mount status --json`.
#[derive(Serialize)]
pub(super) struct MountJson<'a> {
    path: String,
    source: &'a str,
    device: u32,
    state: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pid: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    report: Option<&'a MountStatus>,
}

impl<'a> MountJson<'a> {
    pub(super) fn new(mount: &'a MountEntry, state: &'a MountState) -> Self {
        let (pid, report) = match state {
            MountState::Responding(report) => (Some(report.pid.into()), Some(&**report)),
            MountState::Unresponsive(pid) => (pid.map(i64::from), None),
            MountState::Dead | MountState::Unknown(_) => (None, None),
        };
        Self {
            path: mount.path.to_string_lossy().into_owned(),
            source: &mount.source,
            device: mount.device,
            state: state.name(),
            pid,
            report,
        }
    }
}

fn list(context: &Context, dirs: &[PathBuf]) -> Result<(), CliError> {
    let states = states(context, dirs, find_mounts(None)?);
    if context.out.json {
        return context.out.print_json(
            &states
                .iter()
                .map(|(mount, state)| MountJson::new(mount, state))
                .collect::<Vec<_>>(),
        );
    }
    let mut table = Table::new(&[
        ("PATH", Align::Left),
        ("SOURCE", Align::Left),
        ("STATE", Align::Left),
        ("PID", Align::Right),
        ("WAITING", Align::Right),
    ]);
    for (mount, state) in &states {
        let (pid, waiting) = match state {
            MountState::Responding(report) => (
                report.pid.to_string(),
                report.operations_in_flight.to_string(),
            ),
            MountState::Unresponsive(Some(pid)) => (pid.to_string(), "?".to_owned()),
            MountState::Unresponsive(None) | MountState::Dead | MountState::Unknown(_) => {
                ("-".to_owned(), "-".to_owned())
            }
        };
        let path = mount.path.display().to_string();
        table.row(vec![
            path,
            mount.source.clone(),
            state.name().to_owned(),
            pid,
            waiting,
        ]);
    }
    context.out.lines(&table.lines())
}

fn status(context: &Context, dirs: &[PathBuf], args: &StatusArgs) -> Result<(), CliError> {
    let states = states(context, dirs, find_mounts(args.path.as_deref())?);
    if context.out.json {
        context.out.print_json(
            &states
                .iter()
                .map(|(mount, state)| MountJson::new(mount, state))
                .collect::<Vec<_>>(),
        )?;
    } else {
        for (mount, state) in &states {
            context.out.lines(&lines(mount, state))?;
        }
    }
    let unhealthy_mounts: Vec<_> = states
        .iter()
        .filter(|(_, state)| state.name() != "serving")
        .collect();
    match unhealthy_mounts.as_slice() {
        [] => Ok(()),
        [(mount, state), ..] => {
            let error = CliError::unhealthy(state.describe(&mount.path));
            Err(match state.advice(&mount.path) {
                Some(advice) => error.hint(advice),
                None => error,
            })
        }
    }
}

fn lines(mount: &MountEntry, state: &MountState) -> Vec<String> {
    let mut lines = vec![format!(
        "{}  {}  {}",
        mount.path.display(),
        mount.source,
        state.name()
    )];
    let MountState::Responding(report) = state else {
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
            "names and attributes are cached until the cluster invalidates them".to_owned()
        }
        CacheMode::Idle => "idle; caching resumes with the next operation".to_owned(),
        CacheMode::Brief => "names and attributes are cached for a fixed timeout".to_owned(),
        CacheMode::Lost { since_ms } => {
            let since = HumanDuration(Duration::from_millis(since_ms));
            format!(
                "the cache was invalidated because no change notification has arrived for \
                 {since}"
            )
        }
    }
}

fn abort(context: &Context, dirs: &[PathBuf], args: &AbortArgs) -> Result<(), CliError> {
    let mount = find_mounts(Some(&args.path))?
        .pop()
        .expect("find fails if there is no such mount");
    let response = context.block_on(send_request::<AbortResponse>(dirs, &mount, ABORT_REQUEST));
    let operations = response.as_ref().map_or(0, |aborted| aborted.operations);
    if let Err(state) = &response
        && !args.detach
    {
        return Err(state.error(&mount.path));
    }
    if args.detach {
        detach(&mount.path)?;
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

fn upgrade(context: &Context, dirs: &[PathBuf], args: &UpgradeArgs) -> Result<(), CliError> {
    let mount = find_mounts(Some(&args.path))?
        .pop()
        .expect("find fails if there is no such mount");
    let state_error = |state: &MountState| state.error(&mount.path);
    let (before, now) = context.block_on(async {
        let before = send_request::<MountStatus>(dirs, &mount, STATUS_REQUEST).await.map_err(|state| state_error(&state))?;
        if before.is_upgrading {
            return Err(state_error(&MountState::Responding(Box::new(before))));
        }
        let response = send_request::<UpgradeResponse>(dirs, &mount, UPGRADE_REQUEST).await.map_err(|state| match state {
            // The process has just responded, so it is busy, not hung.
            MountState::Unresponsive(_) => {
                let path = mount.path.display();
let limit = HumanDuration(UPGRADE_TIMEOUT);
                let error = CliError::local(format!("the upgrade of {path} is still in progress after {limit}"));
                error.hint(format!("{TAKEOVER_HINT}. `dfsctl mount status {path}` shows a new pid when it is done; \
                 otherwise see the log of the mount"))
            }
            state => state_error(&state),
        })?;
        if let Some(reason) = response.error {
            let error =
                CliError::local(format!("cannot upgrade {} (process {}): {reason}", mount.path.display(), before.pid));
            return Err(error.hint("nothing was changed; try again, or unmount and mount again"));
        }
        let next = async {
            loop {
                match send_request::<MountStatus>(dirs, &mount, STATUS_REQUEST).await {
                    Ok(now) if now.pid != before.pid => return now,
                    Ok(_) | Err(_) => sleep(POLL_INTERVAL).await,
                }
            }
        };
        let now = timeout(UPGRADE_TIMEOUT, next).await.map_err(|_| {
            let error = CliError::local(format!("no new process has taken over {} yet", mount.path.display()));
            error.hint("see `dfsctl mount status` and the log of the mount (-o log_file=FILE)")
        })?;
        if let Some(reason) = &now.upgrade_error {
            let path = mount.path.display();
            let error =
                CliError::local(format!("{path} is still served by the old version, process {}: {reason}", now.pid));
            return Err(
                error.hint("open files and locks are unaffected; to change the version, unmount and \
                 mount again")
            );
        }
        Ok((before, now))
    })?;
    if context.out.json {
        let process =
            |report: &MountStatus| json!({ "pid": report.pid, "version": report.version });
        let path = mount.path.to_string_lossy();
        return context.out.print_json(
            &json!({ "path": path, "before": process(&before), "now": process(&now) }),
        );
    }
    context.out.line(format!(
        "process {} (version {}) has handed {} over to process {} (version {})",
        before.pid,
        before.version,
        mount.path.display(),
        now.pid,
        now.version
    ))
}

/// Unmounts lazily, which does not involve the process of the mount.
fn detach(path: &Path) -> Result<(), CliError> {
    let mut cause = String::new();
    for (program, flags) in [("umount", &["-l"][..]), ("fusermount3", &["-u", "-z"])] {
        match Command::new(program)
            .args(flags)
            .arg("--")
            .arg(path)
            .stdin(Stdio::null())
            .output()
        {
            Ok(output) if output.status.success() => return Ok(()),
            Ok(output) => cause = String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            Err(error) => cause = format!("{program}: {error}"),
        }
    }
    Err(CliError::local(format!(
        "cannot unmount {}: {cause}",
        path.display()
    )))
}
