//! `dev`: runs a complete cluster on this machine, below one directory.
//!
//! ```text
//! DIR/cluster.json      names, ports and options of the processes
//! DIR/env               environment variables, to be sourced by a shell; mode 0600
//! DIR/credentials/      NAME.pem for each process, admin.pem and console.token; mode 0700
//! DIR/data/NAME/        data directory of each process
//! DIR/log/NAME.log      its standard output and error, appended
//! DIR/run/NAME.pid      its pid
//! DIR/LOCK              locked while a dfsctl changes the cluster
//! ```
//!
//! The processes outlive dfsctl and are not supervised, so the recorded state is only a hint. The
//! actual state comes from `/proc` (`process`), the kernel's mount table (`mounts`) and the cluster
//! itself (`probe`).
//!
//! JSON: `up`, `status` and `down` print `{dir, running, replication, meta_addrs, leader, mount:
//! {path, mounted, responding} or null, console_url or null, processes: [{name, state, pid,
//! address, resident_bytes, log}]}`, where `state` is `running`, `paused` or `dead`. `start`,
//! `stop`, `kill`, `pause` and `resume` print one element of `processes`.

mod console;
mod credentials;
mod down;
mod launch;
mod layout;
mod mounts;
mod ports;
mod probe;
mod process;
mod process_cmd;
mod spec;
mod status;
mod up;

pub(in crate::cmd) use process::find_program;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use dfs_admin::error::CliError;
use dfs_common::units::{ByteSize, HumanDuration};

use super::ca::parse_certificate_lifetime;
use crate::{context::Context, help::examples};

pub use self::spec::{ParseNameError, ProcessName};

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
    /// meta-N, storage-N, mount or console
    #[arg(value_name = "NAME")]
    pub name: ProcessName,
}

/// `dfsctl dev up`.
#[derive(Args, Debug)]
pub struct UpArgs {
    /// The cluster.
    #[command(flatten)]
    pub cluster: ClusterDirArgs,
    /// Number of metadata nodes [default: 1]
    #[arg(short = 'm', long, value_name = "M", value_parser = clap::value_parser!(u32).range(1..=9))]
    pub meta_nodes: Option<u32>,
    /// Number of storage nodes [default: 3]
    #[arg(short = 's', long, value_name = "S", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub storage_nodes: Option<u32>,
    /// Data directories per storage node [default: 1]
    #[arg(long, value_name = "D", value_parser = clap::value_parser!(u32).range(1..=16))]
    pub disks: Option<u32>,
    /// Mount the cluster at PATH
    #[arg(long, value_name = "PATH")]
    pub mount: Option<PathBuf>,
    /// Forget an earlier --mount
    #[arg(long, conflicts_with = "mount")]
    pub no_mount: bool,
    /// Do not run the web console
    #[arg(long)]
    pub no_console: bool,
    /// Forget an earlier --no-console
    #[arg(long, conflicts_with = "no_console")]
    pub console: bool,
    /// Replication factor, at most S [default: 3]
    #[arg(long, value_name = "R", value_parser = clap::value_parser!(u32).range(1..=16))]
    pub replication: Option<u32>,
    /// Heartbeat interval of the storage nodes
    #[arg(long, value_name = "TIME")]
    pub heartbeat_interval: Option<HumanDuration>,
    /// Time without a heartbeat until a storage node is suspect
    #[arg(long, value_name = "TIME")]
    pub suspect_timeout: Option<HumanDuration>,
    /// Time without a heartbeat until a storage node is dead
    #[arg(long, value_name = "TIME")]
    pub dead_timeout: Option<HumanDuration>,
    /// Capacity of each storage node
    #[arg(long, value_name = "SIZE")]
    pub capacity: Option<ByteSize>,
    /// Encrypt chunk data in transit [default: on]
    #[arg(long, value_name = "on|off", value_parser = ["on", "off"], hide_possible_values = true)]
    pub data_encryption: Option<String>,
    /// Lifetime of certificates [default: 30d]
    #[arg(long, value_name = "TIME", value_parser = parse_certificate_lifetime)]
    pub certificate_lifetime: Option<HumanDuration>,
    /// Extra argument for each dfs-meta; may be repeated
    #[arg(long, value_name = "ARG", allow_hyphen_values = true)]
    pub meta_arg: Vec<String>,
    /// Extra argument for each dfs-storage; may be repeated
    #[arg(long, value_name = "ARG", allow_hyphen_values = true)]
    pub storage_arg: Vec<String>,
    /// Extra mount option (-o); may be repeated
    #[arg(long, value_name = "OPT")]
    pub mount_opt: Vec<String>,
    /// How long to wait for the cluster
    #[arg(long, value_name = "TIME", default_value = "60s")]
    pub ready_timeout: HumanDuration,
}

pub(super) fn run(context: &Context, args: DevArgs) -> Result<(), CliError> {
    match args.command {
        DevCommand::Up(args) => up::run(context, &args),
        DevCommand::Status(cluster) => status::run(context, &cluster),
        DevCommand::Down(cluster) => down::run(context, &cluster),
        DevCommand::Start(process_args) => process_cmd::start(context, &process_args),
        DevCommand::Stop(process_args) => process_cmd::stop(context, &process_args),
        DevCommand::Kill(process_args) => process_cmd::kill(context, &process_args),
        DevCommand::Pause(process_args) => process_cmd::pause(context, &process_args),
        DevCommand::Resume(process_args) => process_cmd::resume(context, &process_args),
    }
}
