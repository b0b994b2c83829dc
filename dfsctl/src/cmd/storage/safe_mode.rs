//! `safe-mode status`, `enter` and `leave`.
//!
//! All subcommands print the same JSON: `{safe_mode: {since_ns, reason, timeline_conflict},
//! timeline_conflicts: [{name, evidence}], orphan_replicas, pending_deletes, garbage_bytes,
//! restore_unfinished}`. `safe_mode` is `null` while it is off.

use clap::{Args, Subcommand};
use dfs_admin_views::{
    error::CliError,
    format::{bytes, escape, format_utc, pluralize},
    health::TIMELINE_CONFLICT_REMEDIES,
};
use dfs_proto::v1::{SafeModeAction, SafeModeRequest, SafeModeResponse};

use crate::{context::Context, help::examples};

/// `dfsctl safe-mode`.
#[derive(Args, Debug)]
pub struct SafeModeArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: SafeModeCommand,
}

/// Subcommands of `dfsctl safe-mode`.
#[derive(Subcommand, Debug)]
pub enum SafeModeCommand {
    /// Show why the cluster is in safe mode, and what leaving it would delete
    #[command(after_help = examples!["dfsctl safe-mode status"])]
    Status,
    /// Stop all changes to files and all deletions, and pause the mirrors; reads continue
    #[command(after_help = examples!["dfsctl safe-mode enter --reason investigation"])]
    Enter {
        /// Reason to show in `dfsctl status`
        #[arg(
            long,
            default_value = "requested by an administrator",
            value_name = "TEXT"
        )]
        reason: String,
    },
    /// Resume changes and deletions
    #[command(after_help = examples!["dfsctl safe-mode leave"])]
    Leave {
        /// End a timeline conflict by giving up the changes that the metadata lacks; their chunks
        /// are kept until `dfsctl meta restore-finish`
        #[arg(long)]
        accept_loss: bool,
    },
}

pub(crate) fn run(context: &Context, args: &SafeModeArgs) -> Result<(), CliError> {
    let (action, reason) = match &args.command {
        SafeModeCommand::Status => (SafeModeAction::Status, ""),
        SafeModeCommand::Enter { reason } => (SafeModeAction::Enter, reason.as_str()),
        SafeModeCommand::Leave { accept_loss: false } => (SafeModeAction::Leave, ""),
        SafeModeCommand::Leave { accept_loss: true } => (SafeModeAction::AcceptLoss, ""),
    };
    let response = context.send(SafeModeRequest {
        action: action.into(),
        reason: reason.to_owned(),
        session_id: 0,
    })?;
    context.out.print(&response, &lines(&response))?;
    if matches!(args.command, SafeModeCommand::Leave { .. }) {
        context
            .out
            .note("mirrors to other clusters stay paused until `dfsctl mirror resume`");
    }
    Ok(())
}

fn lines(response: &SafeModeResponse) -> Vec<String> {
    let mut lines = Vec::new();
    let mut has_conflict = !response.timeline_conflicts.is_empty();
    match &response.safe_mode {
        Some(state) => {
            has_conflict |= state.timeline_conflict;
            let since = format_utc(state.since_ns);
            lines.push(format!("safe mode is on since {since} UTC"));
            lines.push(format!("reason: {}", escape(&state.reason)));
        }
        None => lines.push("safe mode is off".to_owned()),
    }
    if has_conflict {
        lines.push(
            "timeline conflict: storage nodes have seen metadata that the leader lacks".into(),
        );
        let conflicts = response.timeline_conflicts.iter();
        lines.extend(conflicts.map(|node| format!("  {} {}", escape(&node.name), node.evidence)));
    }
    if response.safe_mode.is_some() {
        lines.extend([
            "leaving safe mode would delete:".to_owned(),
            format!(
                "  {} and {} of unlinked files",
                pluralize(response.pending_deletes, "released replica"),
                bytes(response.garbage_bytes)
            ),
            format!(
                "  at least {}, after a grace period or a confirmation",
                pluralize(response.orphan_replicas, "orphan replica")
            ),
        ]);
    }
    if has_conflict {
        lines.push("next step:".to_owned());
        lines.extend(TIMELINE_CONFLICT_REMEDIES.map(|remedy| format!("  {remedy}")));
    }
    if response.restore_unfinished {
        lines.push("nothing is deleted until `dfsctl meta restore-finish`".to_owned());
        lines.push("credentials and tokens that were revoked in the lost changes are valid again: revoke them once more".to_owned());
    }
    lines
}
