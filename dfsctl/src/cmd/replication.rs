//! The replication factor: `replication` and `replication set`.
//!
//! JSON: the current `{replication, write_quorum}`. `set` adds `{copy_bytes, free_bytes,
//! warnings}`: how much has to be copied after the change, and the free space on the storage nodes.

use clap::{Args, Subcommand};
use dfs_proto::v1;
use serde_json::json;

use super::trash::confirm;
use crate::{
    context::Context,
    error::CliError,
    format::{bytes, pluralize},
    help::examples,
    status::ClusterStatus,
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

pub(super) fn run(context: &Context, args: &ReplicationArgs) -> Result<(), CliError> {
    match &args.command {
        Some(ReplicationCommand::Set(args)) => set(context, args),
        None => show(context),
    }
}

fn show(context: &Context) -> Result<(), CliError> {
    let settings = context.with_client(async |dfs| {
        Ok(ClusterStatus::new(dfs.admin().cluster_status().await?).settings)
    })?;
    let replication = settings.replication;
    let write_quorum = settings.write_quorum;
    if context.out.json {
        return context
            .out
            .print_json(&json!({ "replication": replication, "write_quorum": write_quorum }));
    }
    context.out.line(describe(replication, write_quorum))
}

fn set(context: &Context, args: &SetArgs) -> Result<(), CliError> {
    let SetArgs {
        replicas,
        write_quorum,
        dry_run,
        yes,
    } = *args;
    let request = |dry_run| v1::SetReplicationRequest {
        replication: replicas,
        write_quorum,
        dry_run,
    };
    let (old_replication, response) = context.with_client(async |dfs| {
        let preview = dfs.admin().set_replication(request(true)).await?;
        let old_replication = preview.replication;
        if dry_run {
            return Ok((old_replication, preview));
        }
        if replicas < old_replication && !yes {
            confirm(
                context.out,
                &format!(
                    "{} of each chunk",
                    pluralize((old_replication - replicas).into(), "replica")
                ),
            )
            .await?;
        }
        Ok((
            old_replication,
            dfs.admin().set_replication(request(false)).await?,
        ))
    })?;
    if context.out.json {
        return context.out.print_json(&response);
    }
    let mut lines = vec![describe(response.replication, response.write_quorum)];
    if replicas > old_replication {
        lines.push(format!(
            "{} must be copied, and {} is free",
            bytes(response.copy_bytes),
            bytes(response.free_bytes)
        ));
    }
    lines.extend(
        response
            .warnings
            .iter()
            .map(|warning| format!("  ! {warning}")),
    );
    if dry_run {
        lines.push("nothing was changed".to_owned());
    } else if replicas > old_replication {
        lines
            .push("run `dfsctl wait replicated` to wait until all replicas are created".to_owned());
    }
    context.out.lines(&lines)
}

fn describe(replication: u32, write_quorum: u32) -> String {
    let replicas = pluralize(replication.into(), "replica");
    format!(
        "each chunk has {replicas}; a write is acknowledged when {} durable",
        match write_quorum {
            1 => "1 is".to_owned(),
            quorum => format!("{quorum} are"),
        }
    )
}
