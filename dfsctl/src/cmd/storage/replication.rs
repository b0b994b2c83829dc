//! `replication` and `replication set`, hidden aliases of `policy list` and `policy set` with
//! `--cluster`.
//!
//! JSON: the current `{replication, write_quorum}`. `set` adds `{copy_bytes, free_bytes,
//! warnings}`: how much has to be copied after the change, and the free space on the storage nodes.

use clap::{Args, Subcommand};
use dfs_admin_views::{connection::Connection, error::CliError, status::ClusterStatus};
use serde_json::json;

use crate::{
    cmd::subvolumes::policy::cluster::{
        ChangeMode, ClusterChange, PolicySpelling, change_defaults, describe_replication,
    },
    context::Context,
    help::examples,
    output::Output,
};

/// `dfsctl replication`.
#[derive(Args, Debug)]
pub struct ReplicationArgs {
    /// The subcommand; without one, the replication factor is shown.
    #[command(subcommand)]
    pub command: Option<ReplicationCommand>,
}

/// Subcommands of `dfsctl replication`.
#[derive(Subcommand, Debug)]
pub enum ReplicationCommand {
    /// Change the replication factor
    ///
    /// Applies to all files, including existing ones. Missing replicas are created by repair, and
    /// excess replicas are deleted once the others are confirmed.
    #[command(after_help = examples![
        "dfsctl replication set 3 --dry-run",
        "dfsctl replication set 2 --write-quorum 2 --yes",
    ])]
    Set(SetArgs),
}

/// `dfsctl replication set`.
#[derive(Args, Debug)]
pub struct SetArgs {
    /// Number of replicas of each chunk
    #[arg(value_name = "REPLICAS", value_parser = clap::value_parser!(u32).range(1..=16))]
    pub replicas: u32,
    /// Durable replicas needed to acknowledge a write [default: a majority]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=16))]
    pub write_quorum: Option<u32>,
    /// Show the consequences without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Delete excess replicas without asking for confirmation
    #[arg(short, long)]
    pub yes: bool,
}

pub(crate) fn run(context: &Context, args: &ReplicationArgs) -> Result<(), CliError> {
    let out = context.out;
    context.with_client(async |dfs| match &args.command {
        Some(ReplicationCommand::Set(args)) => set(out, dfs, args).await,
        None => show(out, dfs).await,
    })
}

async fn show(out: Output, dfs: &Connection) -> Result<(), CliError> {
    let settings = ClusterStatus::fetch(dfs).await?.settings;
    let replication = settings.replication;
    let write_quorum = settings.write_quorum;
    let view = json!({ "replication": replication, "write_quorum": write_quorum });
    out.print(&view, &[describe_replication(replication, write_quorum)])
}

async fn set(out: Output, dfs: &Connection, args: &SetArgs) -> Result<(), CliError> {
    let change = ClusterChange {
        replicas: Some(args.replicas),
        write_quorum: args.write_quorum,
        ..ClusterChange::default()
    };
    let mode = ChangeMode::from_flags(args.dry_run, args.yes);
    change_defaults(out, dfs, change, mode, PolicySpelling::Replication).await
}
