//! All options of dfsctl.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use dfs_client::config::ClientArgs;
use dfs_daemon::config::LogFormat;

use crate::{
    cmd::{
        fs, clone, cluster, dev, events, explain, fsck, meta, mount, namespace, node,
        rebalance, repair, replication, scrub, transfer, trash, wait,
    },
    exit,
};

/// Manage a dfs cluster and its files
#[derive(Parser, Debug)]
#[command(name = "dfsctl", version, after_help = exit::HELP, propagate_version = true, infer_subcommands = false)]
pub struct Cli {
    /// Options of every verb.
    #[command(flatten)]
    pub global: GlobalArgs,
    /// What to do.
    #[command(subcommand)]
    pub verb: Command,
}

/// Options of every verb.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Every verb")]
pub struct GlobalArgs {
    /// TOML file with values for the options common to all verbs
    #[arg(long, env = "DFS_CONFIG", value_name = "FILE", global = true)]
    pub config: Option<PathBuf>,
    /// Print JSON; errors are JSON too, on standard error
    #[arg(long, global = true)]
    pub json: bool,
    /// Show no progress bar and no remarks
    #[arg(short, long, global = true)]
    pub quiet: bool,
    /// What to log to standard error: a level or a filter such as `dfs_client=debug`
    #[arg(
        long,
        env = "DFS_LOG",
        value_name = "FILTER",
        default_value = "warn",
        global = true
    )]
    pub log: String,
    /// Log format
    #[arg(
        long,
        env = "DFS_LOG_FORMAT",
        value_enum,
        default_value = "text",
        global = true
    )]
    pub log_format: LogFormat,
    /// Where `upload` records which chunks are stored, for --resume [default: $XDG_STATE_HOME/dfs/uploads]
    #[arg(long, env = "DFS_MANIFEST_DIR", value_name = "DIR", global = true)]
    pub manifest_dir: Option<PathBuf>,
    /// Where `download` puts files without --out
    #[arg(
        long,
        env = "DFS_OUTPUT_DIR",
        value_name = "DIR",
        default_value = ".",
        global = true
    )]
    pub output_dir: PathBuf,
    /// The cluster and how to talk to it.
    #[command(flatten)]
    pub client: ClientArgs,
}

/// What to do.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Copy a local file into the cluster
    Upload(transfer::UploadArgs),
    /// Copy a file out of the cluster
    Download(transfer::DownloadArgs),
    /// List files by prefix, with their ids
    List(transfer::ListArgs),
    /// Remove a file by name or id
    Delete(transfer::DeleteArgs),
    /// List a directory
    Ls(namespace::LsArgs),
    /// Show the attributes of a file or directory and where its bytes are
    Stat(namespace::StatArgs),
    /// Print a file
    Cat(namespace::CatArgs),
    /// Make directories
    Mkdir(fs::MkdirArgs),
    /// Remove files and directories
    Rm(fs::RmArgs),
    /// Rename
    Mv(fs::MvArgs),
    /// Restore removed or replaced content
    Trash(trash::TrashArgs),
    /// Copy files and trees inside the cluster without moving data
    Clone(clone::CloneArgs),
    /// Show whether the cluster is healthy and what is at risk
    Status(cluster::StatusArgs),
    /// List the storage nodes
    Nodes(cluster::NodesArgs),
    /// Show used and available space
    Df(cluster::DfArgs),
    /// Check that the storage nodes hold every chunk of every file
    Fsck(fsck::FsckArgs),
    /// Explain why a file is slow or unavailable, and what to do
    Explain(explain::ExplainArgs),
    /// Show what happened to nodes, copies, repairs and settings
    Events(events::EventsArgs),
    /// Wait until the cluster reaches a given state
    Wait(wait::WaitArgs),
    /// Inspect, change and back up the metadata nodes
    Meta(meta::MetaArgs),
    /// Inspect, abort and upgrade the mounts of this machine
    Mount(mount::MountArgs),
    /// Watch and control the repair of lost copies
    Repair(repair::RepairArgs),
    /// Watch and control the scrub, which verifies stored data
    Scrub(scrub::ScrubArgs),
    /// Drain a storage node, put it in maintenance, or remove it
    Node(node::NodeArgs),
    /// Move chunks from full storage nodes to empty ones
    Rebalance(rebalance::RebalanceArgs),
    /// Show or change how many copies the cluster keeps
    Replication(replication::ReplicationArgs),
    /// Run a whole cluster on this machine
    Dev(dev::DevArgs),
}
