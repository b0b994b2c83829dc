//! The number of copies of each chunk: `replication`, `replication set`.
//!
//! JSON: `{replication, write_quorum}`, as in force now. `set` adds `{copy_bytes, room_bytes, warnings}`: what has to be
//! copied after the change, and how much the storage nodes can take.

use clap::{Args, Subcommand};
use dfs_proto::v1;
use serde_json::json;

use super::trash::confirm;
use crate::{context::Context, failure::Failure, health::Status, text::bytes};

/// `dfsctl replication`.
#[derive(Args, Debug)]
#[command(long_about = "\
Show or change how many copies the cluster keeps

The number applies to all files, also to those that exist. Missing copies are made like other repairs, and surplus copies
are deleted once the others are confirmed.")]
pub struct Replication {
    /// What to do; shows the number if absent.
    #[command(subcommand)]
    pub verb: Option<ReplicationVerb>,
}

/// What to do about the number of copies.
#[derive(Subcommand, Debug)]
pub enum ReplicationVerb {
    /// Change the number of copies
    Set(Set),
}

/// `dfsctl replication set`.
#[derive(Args, Debug)]
pub struct Set {
    /// Copies of each chunk
    #[arg(value_name = "COPIES", value_parser = clap::value_parser!(u32).range(1..=16))]
    pub copies: u32,
    /// Copies that must be durable before a write is acknowledged [default: a majority]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=16))]
    pub write_quorum: Option<u32>,
    /// Show the consequences without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Delete surplus copies without asking
    #[arg(short, long)]
    pub yes: bool,
}

pub(super) fn run(context: &Context, args: &Replication) -> Result<(), Failure> {
    match &args.verb {
        Some(ReplicationVerb::Set(args)) => set(context, args),
        None => show(context),
    }
}

fn show(context: &Context) -> Result<(), Failure> {
    let settings =
        context.with_dfs(async |dfs| Ok(Status::new(dfs.cluster_status().await?).settings))?;
    let replication = settings.replication;
    let write_quorum = settings.write_quorum;
    if context.out.json {
        return context
            .out
            .value(&json!({ "replication": replication, "write_quorum": write_quorum }));
    }
    context.out.line(words(replication, write_quorum))
}

fn set(context: &Context, args: &Set) -> Result<(), Failure> {
    let Set {
        copies,
        write_quorum,
        dry_run,
        yes,
    } = *args;
    let request = |dry_run| v1::SetReplicationRequest {
        replication: copies,
        write_quorum,
        dry_run,
    };
    let (before, answer) = context.with_dfs(async |dfs| {
        let forecast = dfs.set_replication(request(true)).await?;
        let before = forecast.replication;
        if dry_run {
            return Ok((before, forecast));
        }
        if copies < before && !yes {
            confirm(
                context.out,
                &format!("{} of each chunk", counted(before - copies)),
            )
            .await?;
        }
        Ok((before, dfs.set_replication(request(false)).await?))
    })?;
    let v1::SetReplicationResponse {
        replication,
        write_quorum,
        copy_bytes,
        room_bytes,
        warnings,
    } = answer;
    if context.out.json {
        return context.out.value(&json!({
            "replication": replication,
            "write_quorum": write_quorum,
            "copy_bytes": copy_bytes,
            "room_bytes": room_bytes,
            "warnings": warnings,
        }));
    }
    let mut lines = vec![words(replication, write_quorum)];
    if copies > before {
        lines.push(format!(
            "{} to copy, with room for {}",
            bytes(copy_bytes),
            bytes(room_bytes)
        ));
    }
    lines.extend(warnings.iter().map(|what| format!("  ! {what}")));
    if dry_run {
        lines.push("nothing was changed".to_owned());
    } else if copies > before {
        lines.push("`dfsctl wait healthy` returns when all copies are made".to_owned());
    }
    context.out.lines(&lines)
}

fn words(replication: u32, write_quorum: u32) -> String {
    let copies = counted(replication);
    format!(
        "{copies} of each chunk; a write is acknowledged when {} durable",
        match write_quorum {
            1 => "1 is".to_owned(),
            quorum => format!("{quorum} are"),
        }
    )
}

fn counted(copies: u32) -> String {
    if copies == 1 {
        "1 copy".to_owned()
    } else {
        format!("{copies} copies")
    }
}
