//! `dev`: runs a complete cluster on this machine, below one directory.
//!
//! ```text
//! DIR/cluster.json      names, ports and options of the processes
//! DIR/env               environment variables, to be sourced by a shell; mode 0600
//! DIR/credentials/      NAME.pem for each process, admin.pem, console.token and s3.key; mode 0700
//! DIR/data/NAME/        data directory of each process
//! DIR/log/NAME.log      its standard output and error, appended
//! DIR/run/NAME.pid      its pid
//! DIR/LOCK              locked while a dfsctl changes the cluster
//! ```
//!
//! The processes outlive dfsctl and are not supervised, so the recorded state is only a hint. The
//! actual state comes from `/proc` (`process`), the kernel's mount table (`mounts`) and the cluster
//! itself (`probe`). `spec` is the recorded state, `cluster` owns the directory and stops
//! processes, and `launch` starts them.
//!
//! JSON: `up`, `status` and `down` print `{dir, running, replication, meta_addrs, leader, mount:
//! {path, mounted, responding} or null, console_url or null, s3_url or null, processes: [{name,
//! state, pid, address, resident_bytes,
//! log}]}`, where `state` is `running`, `paused` or `dead`. `start`, `stop`, `kill`, `pause` and `resume` print one element of `processes`.

mod cluster;
mod credentials;
mod launch;
mod mounts;
mod ports;
mod probe;
mod process;
mod spec;
mod status;

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use clap::{Args, Subcommand};
use dfs_admin_views::{
    error::CliError,
    format::{pluralize, quote_path},
};
use dfs_types::units::HumanDuration;
use rustix::process::Signal;

pub use self::spec::{ParseNameError, ProcessName, SpecArgs};
use self::{
    cluster::DevCluster,
    status::{DevStatus, ProcessStatus},
};
use crate::{context::Context, help::examples};

/// How long `dev start` waits for the process.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// `dfsctl dev`.
#[derive(Args, Debug)]
pub struct DevArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: DevCommand,
}

/// Subcommands of `dfsctl dev`.
#[derive(Subcommand, Debug)]
pub enum DevCommand {
    /// Create or restart a local cluster; omitted options keep their previous values
    #[command(after_help = examples!["dfsctl dev up -m 3 -s 4 --mount /tmp/dfs"])]
    Up(Box<UpArgs>),
    /// Show the processes; exit code 5 if any is not running
    #[command(after_help = examples!["dfsctl dev status"])]
    Status(ClusterDirArgs),
    /// Stop all processes; the data is kept
    #[command(after_help = examples!["dfsctl dev down --dir .dfs"])]
    Down(ClusterDirArgs),
    /// Start one process and wait until it responds
    #[command(after_help = examples!["dfsctl dev start storage-2"])]
    Start(ProcessArgs),
    /// Stop one process gracefully (SIGTERM)
    #[command(after_help = examples!["dfsctl dev stop mount"])]
    Stop(ProcessArgs),
    /// Kill one process (SIGKILL)
    #[command(after_help = examples!["dfsctl dev kill meta-1"])]
    Kill(ProcessArgs),
    /// Pause one process (SIGSTOP)
    #[command(after_help = examples!["dfsctl dev pause storage-1"])]
    Pause(ProcessArgs),
    /// Resume a paused process (SIGCONT)
    #[command(after_help = examples!["dfsctl dev resume storage-1"])]
    Resume(ProcessArgs),
}

/// Selects a local cluster.
#[derive(Args, Clone, Debug)]
pub struct ClusterDirArgs {
    /// Directory of the cluster
    #[arg(
        long,
        env = "DFS_DEV_DIR",
        value_name = "DIR",
        default_value = "./.dfs"
    )]
    pub dir: PathBuf,
}

/// Selects one process of a local cluster.
#[derive(Args, Debug)]
pub struct ProcessArgs {
    /// The cluster.
    #[command(flatten)]
    pub cluster: ClusterDirArgs,
    /// meta-N, storage-N, mount, worker, console or s3
    #[arg(value_name = "NAME")]
    pub name: ProcessName,
}

/// `dfsctl dev up`.
#[derive(Args, Debug)]
pub struct UpArgs {
    /// The cluster.
    #[command(flatten)]
    pub cluster: ClusterDirArgs,
    /// The options that the cluster keeps.
    #[command(flatten)]
    pub spec: SpecArgs,
    /// How long to wait for the cluster
    #[arg(long, value_name = "TIME", default_value = "60s")]
    pub ready_timeout: HumanDuration,
}

pub(super) fn run(context: &Context, args: DevArgs) -> Result<(), CliError> {
    match args.command {
        DevCommand::Up(args) => up(context, &args),
        DevCommand::Status(args) => status(context, &args.dir),
        DevCommand::Down(args) => down(context, &args.dir),
        DevCommand::Start(args) => {
            control(context, &args, |cluster| start(context, cluster, args.name))
        }
        DevCommand::Stop(args) => control(context, &args, |cluster| {
            Ok(match cluster.stop(&[args.name], context.out)? {
                0 => "was not running".to_owned(),
                _ => "has stopped".to_owned(),
            })
        }),
        DevCommand::Kill(args) => signal(context, &args, Signal::KILL, "was killed"),
        DevCommand::Pause(args) => signal(context, &args, Signal::STOP, "is paused"),
        DevCommand::Resume(args) => signal(context, &args, Signal::CONT, "is running again"),
    }
}

fn up(context: &Context, args: &UpArgs) -> Result<(), CliError> {
    let started = Instant::now();
    let mut cluster = DevCluster::configure(&args.cluster.dir, &args.spec, context.out)?;
    let names = cluster.spec().names();
    launch::start(context, &mut cluster, &names, args.ready_timeout.0)?;
    let status = DevStatus::new(context, &cluster)?;
    context
        .out
        .print_change(&status, &status.ready_lines(started.elapsed()))
}

/// # Errors
/// Also fails if a process is not running, which sets the exit code.
fn status(context: &Context, dir: &Path) -> Result<(), CliError> {
    let status = DevStatus::new(context, &DevCluster::open(dir)?)?;
    context.out.print(&status, &status.lines())?;
    status.check_running()
}

fn down(context: &Context, dir: &Path) -> Result<(), CliError> {
    let cluster = DevCluster::open_locked(dir, context.out)?;
    let mut stopped = 0;
    for group in cluster
        .spec()
        .names()
        .chunk_by(ProcessName::is_same_kind)
        .rev()
    {
        stopped += cluster.stop(group, context.out)?;
    }
    let line = match stopped {
        0 => "no process was running".to_owned(),
        count => format!(
            "stopped {}; the data is kept in {}",
            pluralize(count, "process"),
            cluster.dir().display()
        ),
    };
    context
        .out
        .print_change(&DevStatus::new(context, &cluster)?, &[line])
}

/// Applies `action` to one process while the cluster is locked. `action` returns what has happened,
/// as the rest of a sentence that starts with the name of the process.
fn control(
    context: &Context,
    args: &ProcessArgs,
    action: impl FnOnce(&mut DevCluster) -> Result<String, CliError>,
) -> Result<(), CliError> {
    let name = args.name;
    let mut cluster = DevCluster::open_locked(&args.cluster.dir, context.out)?;
    let names = cluster.spec().names();
    if !names.contains(&name) {
        let names: Vec<_> = names.iter().map(ToString::to_string).collect();
        let error = CliError::not_found(format!("the cluster has no process {name}"));
        return Err(match name {
            ProcessName::Mount => error.hint("run `dfsctl dev up --mount PATH` to add a mount"),
            ProcessName::Console => error.hint("run `dfsctl dev up --console` to add it"),
            ProcessName::S3 => error.hint("run `dfsctl dev up --s3` to add it"),
            _ => error.hint(format!("its processes are {}", names.join(", "))),
        });
    }
    let outcome = action(&mut cluster)?;
    let status = ProcessStatus::new(&cluster, name);
    context
        .out
        .print_change(&status, &[format!("{name} {outcome}")])
}

fn start(
    context: &Context,
    cluster: &mut DevCluster,
    name: ProcessName,
) -> Result<String, CliError> {
    if let Some(process) = cluster.find(name).filter(|process| !process.is_paused()) {
        return Ok(format!("is already running (pid {})", process.pid()));
    }
    cluster.mark_served()?;
    launch::start(context, cluster, &[name], START_TIMEOUT)?;
    let process = cluster.find(name);
    let process = process.ok_or_else(|| CliError::local(format!("{name} has exited")))?;
    Ok(format!("is running (pid {})", process.pid()))
}

fn signal(
    context: &Context,
    args: &ProcessArgs,
    signal: Signal,
    outcome: &str,
) -> Result<(), CliError> {
    let name = args.name;
    control(context, args, |cluster| {
        if cluster.find(name).is_none() {
            let dir = quote_path(cluster.dir());
            return Err(
                CliError::local(format!("{name} is not running")).hint(format!(
                    "run `dfsctl dev start {name} --dir {dir}` to start it"
                )),
            );
        }
        cluster.signal(name, signal)?;
        Ok(outcome.to_owned())
    })
}
