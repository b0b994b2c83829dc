//! `rebalance start`, `stop` and `status`: moves chunks until the storage nodes are evenly filled
//! and replicas are spread across failure domains.
//!
//! All subcommands print the same JSON: `{running, started_ns, ended_ns, chunks, bytes, active,
//! bytes_per_s, balanced, nodes: [{name, bytes, capacity_bytes, balanced, class}], misplaced:
//! {chunks, at_ns}}`. Times are in nanoseconds since the Unix epoch, or 0 if unset. `misplaced` is
//! `null` until the first placement audit ends. `class` is the storage class within which a node is
//! balanced, and is empty unless a policy names one.

use clap::{Args, Subcommand};
use dfs_admin_views::{
    error::CliError,
    format::{bytes, escape, format_utc, pluralize},
    health::describe_misplaced,
};
use dfs_proto::v1::{self, RebalanceAction};
use serde::Serialize;

use crate::{context::Context, help::examples, table::Table};

/// `dfsctl rebalance`.
#[derive(Args, Debug)]
pub struct RebalanceArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: RebalanceCommand,
}

/// Subcommands of `dfsctl rebalance`.
#[derive(Subcommand, Clone, Copy, Debug)]
pub enum RebalanceCommand {
    /// Start a rebalance, which stops by itself when the cluster is balanced
    #[command(after_help = examples!["dfsctl rebalance start"])]
    Start,
    /// Stop scheduling moves; moves that are already copied are completed
    #[command(after_help = examples!["dfsctl rebalance stop"])]
    Stop,
    /// Show node utilization, misplaced chunks and progress
    #[command(after_help = examples!["dfsctl rebalance status"])]
    Status,
}

pub(crate) fn run(context: &Context, args: &RebalanceArgs) -> Result<(), CliError> {
    let action = match args.command {
        RebalanceCommand::Start => RebalanceAction::Start,
        RebalanceCommand::Stop => RebalanceAction::Stop,
        RebalanceCommand::Status => RebalanceAction::Status,
    };
    let status = context.send(v1::RebalanceRequest {
        action: action.into(),
    })?;
    let view = RebalanceView {
        balanced: status.nodes.iter().all(|node| node.balanced),
        status,
    };
    context.out.print(&view, &lines(&view.status))
}

#[derive(Serialize)]
struct RebalanceView {
    /// Whether every node is balanced.
    balanced: bool,
    #[serde(flatten)]
    status: v1::RebalanceResponse,
}

fn lines(response: &v1::RebalanceResponse) -> Vec<String> {
    let moved = format!(
        "{} ({}) moved",
        pluralize(response.chunks, "chunk"),
        bytes(response.bytes)
    );
    let mut lines = vec![match (response.running, response.started_ns) {
        (true, started) => format!(
            "a rebalance has been running since {} UTC: {moved}, {} in progress at {}/s",
            format_utc(started),
            response.active,
            // A rate is never negative, and `as` saturates at the largest value.
            bytes(response.bytes_per_s as u64)
        ),
        (false, 0) => "no rebalance is running".to_owned(),
        (false, _) => format!(
            "no rebalance is running; the last one ended at {} UTC with {moved}",
            format_utc(response.ended_ns)
        ),
    }];
    if let Some(warning) = describe_misplaced(response.misplaced) {
        lines.push(if response.running {
            warning
        } else {
            format!("{warning}; run `dfsctl rebalance start` to move them apart")
        });
    }
    let table = Table::new(&response.nodes)
        .left("STORAGE", |node| escape(&node.name))
        .optional("CLASS", |node| {
            (!node.class.is_empty()).then(|| escape(&node.class))
        })
        .right("STORED", |node| bytes(node.bytes))
        .right("CAPACITY", |node| bytes(node.capacity_bytes))
        .right("USE%", |node| {
            let percent = node.bytes as f64 * 100.0 / node.capacity_bytes.max(1) as f64;
            format!("{percent:.2} %")
        })
        .left("BALANCED", |node| if node.balanced { "yes" } else { "NO" });
    lines.extend(table.lines());
    if response.nodes.iter().any(|node| !node.class.is_empty()) {
        lines.push("each storage class is balanced by itself".to_owned());
    }
    lines
}
