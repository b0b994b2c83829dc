//! Administration of storage nodes: `node list`, `node drain`, `node undrain`, `node maintenance`
//! and `node remove`.
//!
//! JSON: `list` prints an array of
//! [`dfs_admin_views::status::StorageNodeStatus`], and the other commands a [`NodeChangeView`]. Its `impact` is `{stored,
//! under_replicated, endangered, lost, to_copy, free_bytes, targets, lost_paths, lost_files,
//! endangered_paths, endangered_files, files_incomplete,
//! partial}`, where each of the first five is `{chunks,
//! bytes}`. If a path is not UTF-8, `lost_paths_hex` or `endangered_paths_hex` has the bytes of all paths. With `--dry-run`
//! the exit code is that of the real command.

use clap::{Args, Subcommand};
use dfs_admin_views::{
    error::CliError,
    format::{bytes, describe_totals, escape, lower_bound_prefix, pluralize},
    node_change::NodeChangeView,
};
use dfs_proto::v1::{self, NodeAction};
use dfs_types::{ErrorCode, units::HumanDuration};

use crate::{context::Context, help::examples};

/// `dfsctl node`.
#[derive(Args, Debug)]
pub struct NodeArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: NodeCommand,
}

/// Subcommands of `dfsctl node`.
#[derive(Subcommand, Debug)]
pub enum NodeCommand {
    /// List the storage nodes and their disks
    #[command(after_help = examples!["dfsctl node list"])]
    #[command(alias = "status")]
    List,
    /// Stop placing chunks on a node and copy its chunks to other nodes
    ///
    /// Asks first if this is the last node in service, or if the other nodes cannot hold all
    /// replicas.
    #[command(after_help = examples![
        "dfsctl node drain storage-2 --dry-run",
        "dfsctl node drain storage-2",
    ])]
    Drain(DrainArgs),
    /// Cancel a drain and return the node to service
    #[command(after_help = examples!["dfsctl node undrain storage-2"])]
    Undrain(NodeSelector),
    /// Allow a node to be offline temporarily without triggering repair
    ///
    /// The node receives no new chunks. While it is offline, its replicas still count, except that
    /// chunks with only one other replica are repaired immediately. Normal failure detection
    /// resumes when the period ends.
    #[command(after_help = examples![
        "dfsctl node maintenance storage-2 --for 1h",
        "dfsctl node maintenance storage-2 --end",
    ])]
    Maintenance(MaintenanceArgs),
    /// Admit a node that is refused because its disks are an old image
    ///
    /// Use it only if the current disks are lost. The replicas that the image lacks are repaired
    /// from other nodes. If the current disks return later, they are refused in turn. The command
    /// shows the files that may lose data, and asks if there are any.
    #[command(after_help = examples!["dfsctl node accept storage-2"])]
    Accept(AcceptArgs),
    /// Remove a node from the cluster permanently
    ///
    /// Succeeds if the node is drained, or if it is dead and fully repaired. Otherwise it fails and
    /// shows what would be endangered or lost. The data directory of a removed node cannot be used
    /// again.
    #[command(after_help = examples![
        "dfsctl node remove storage-2",
        "dfsctl node remove storage-2 --dry-run",
    ])]
    Remove(RemoveArgs),
}

/// Selects a storage node.
#[derive(Args, Debug)]
pub struct NodeSelector {
    /// Name of the storage node, as in `dfsctl node list`
    #[arg(value_name = "NAME")]
    pub node: String,
    /// Show the consequences without changing anything
    #[arg(long)]
    pub dry_run: bool,
}

impl NodeSelector {
    fn request(&self, action: NodeAction) -> v1::ChangeNodeRequest {
        v1::ChangeNodeRequest {
            node: self.node.clone(),
            action: action.into(),
            dry_run: self.dry_run,
            ..Default::default()
        }
    }
}

/// `dfsctl node drain`.
#[derive(Args, Debug)]
pub struct DrainArgs {
    /// The node.
    #[command(flatten)]
    pub selector: NodeSelector,
    /// Do not ask, even if the drain cannot finish
    #[arg(short, long)]
    pub yes: bool,
}

/// `dfsctl node maintenance`.
#[derive(Args, Debug)]
pub struct MaintenanceArgs {
    /// The node.
    #[command(flatten)]
    pub selector: NodeSelector,
    /// Duration, at most 24h; repeating the command restarts it
    #[arg(long = "for", value_name = "TIME", default_value = "30m")]
    pub time: HumanDuration,
    /// End the maintenance now
    #[arg(long, conflicts_with = "time")]
    pub end: bool,
}

/// `dfsctl node accept`.
#[derive(Args, Debug)]
pub struct AcceptArgs {
    /// The node.
    #[command(flatten)]
    pub selector: NodeSelector,
    /// Do not ask, even if data may be lost
    #[arg(short, long)]
    pub yes: bool,
}

/// `dfsctl node remove`.
#[derive(Args, Debug)]
pub struct RemoveArgs {
    /// The node.
    #[command(flatten)]
    pub selector: NodeSelector,
    /// Remove the node even if chunks become under-replicated or are LOST
    #[arg(long)]
    pub force: bool,
}

pub(crate) fn run(context: &Context, args: &NodeArgs) -> Result<(), CliError> {
    let request = match &args.command {
        NodeCommand::List => return crate::cmd::monitoring::cluster::nodes(context),
        NodeCommand::Drain(args) => {
            if !args.yes && !args.selector.dry_run {
                confirm_drain(context, &args.selector)?;
            }
            args.selector.request(NodeAction::Drain)
        }
        NodeCommand::Undrain(selector) => selector.request(NodeAction::Undrain),
        NodeCommand::Maintenance(args) if args.end => {
            args.selector.request(NodeAction::EndMaintenance)
        }
        NodeCommand::Maintenance(args) => v1::ChangeNodeRequest {
            duration_ms: u64::try_from(args.time.0.as_millis()).unwrap_or(u64::MAX),
            ..args.selector.request(NodeAction::Maintenance)
        },
        NodeCommand::Accept(args) => {
            if !args.yes && !args.selector.dry_run {
                confirm_acceptance(context, &args.selector)?;
            }
            args.selector.request(NodeAction::Accept)
        }
        NodeCommand::Remove(args) => v1::ChangeNodeRequest {
            force: args.force,
            ..args.selector.request(NodeAction::Remove)
        },
    };
    let change = NodeChangeView::new(&request, context.send(request.clone())?);
    context.out.print(&change, &lines(&change))?;
    let is_rejected =
        change.action == NodeAction::Remove && !request.force && !change.blockers.is_empty();
    if change.done || !is_rejected {
        return Ok(());
    }
    let node = &change.node;
    let name = escape(&node.name);
    let outcome = if request.dry_run {
        "would not be removed"
    } else {
        "was not removed"
    };

    let next_step = match (node.state, node.admin) {
        (v1::NodeState::Dead, _) => {
            "restart it or, if other replicas exist, wait until repair has replaced its \
             replicas"
                .to_owned()
        }
        (_, v1::AdminState::Draining | v1::AdminState::Drained) => {
            "wait until it is drained and the other nodes respond (see `dfsctl status`)".to_owned()
        }
        _ => format!("run `dfsctl node drain {name}` first"),
    };
    // A replacement node may have the same name, so the hint repeats the user's argument.
    let argument = escape(&request.node);
    let is_unresponsive = matches!(node.state, v1::NodeState::Suspect | v1::NodeState::Dead);
    let loses_data = change.impact.lost.is_some_and(|lost| lost.chunks > 0);
    let precondition = if loses_data && !is_unresponsive {
        "once it is stopped, "
    } else {
        ""
    };
    Err(CliError::from_code(
        ErrorCode::NotPermitted,
        format!("{name} {outcome}: it {}", change.blockers.join("; it ")),
    )
    .hint(format!(
        "{next_step}; {precondition}`dfsctl node remove {argument} --force` removes it anyway, even if data \
         is lost"
    )))
}

/// Asks for confirmation if the replicas of the node have nowhere to go, or if no node would be
/// left in service.
fn confirm_drain(context: &Context, selector: &NodeSelector) -> Result<(), CliError> {
    let request = v1::ChangeNodeRequest {
        dry_run: true,
        ..selector.request(NodeAction::Drain)
    };
    let preview = NodeChangeView::new(&request, context.send(request.clone())?);
    // Repeating the command changes nothing.
    if matches!(
        preview.node.admin,
        v1::AdminState::Draining | v1::AdminState::Drained
    ) {
        return Ok(());
    }
    let name = escape(&preview.node.name);
    let consequence = if preview.impact.targets == 0 {
        format!("draining {name} would leave no storage node in service")
    } else if preview.blockers.is_empty() {
        return Ok(());
    } else {
        format!(
            "the drain of {name} could not finish: {}",
            preview.blockers.join("; ")
        )
    };
    for warning in &preview.warnings {
        context.out.note(format!("  ! {warning}"));
    }
    let question = format!("{consequence}; continue?");
    context.block_on(context.out.ask(&question, &consequence))
}

/// Asks for confirmation before the cluster admits a node that it has refused because its disks are
/// an old image. Asks only if the node has the only usable replica of a chunk, or chunks are
/// already missing. It is not yet known which chunks are gone from the node's disks, so every chunk
/// that depends on the node counts as at risk.
fn confirm_acceptance(context: &Context, selector: &NodeSelector) -> Result<(), CliError> {
    let request = v1::ChangeNodeRequest {
        dry_run: true,
        ..selector.request(NodeAction::Accept)
    };
    let preview = NodeChangeView::new(&request, context.send(request.clone())?);
    if preview.impact.lost.unwrap_or_default().chunks == 0 && preview.warnings.is_empty() {
        return Ok(());
    }
    let name = escape(&preview.node.name);
    for line in impact_lines(&name, &preview.impact) {
        context.out.note(line);
    }
    for warning in &preview.warnings {
        context.out.note(format!("  ! {warning}"));
    }
    let consequence = format!("data that only the other disks of {name} have would be lost");
    let question = format!("{consequence}; continue?");
    context.block_on(context.out.ask(&question, &consequence))
}

fn lines(change: &NodeChangeView) -> Vec<String> {
    let name = escape(&change.node.name);
    let impact = &change.impact;
    let mut lines = Vec::new();
    // Even maintenance can endanger chunks, because another node may be in maintenance already.
    let endangers = [impact.lost, impact.endangered]
        .into_iter()
        .flatten()
        .any(|totals| totals.chunks > 0);
    let shows_impact = match change.action {
        NodeAction::Undrain => false,
        NodeAction::Remove => true,
        NodeAction::Maintenance => change.dry_run || endangers,
        _ => change.dry_run,
    };
    if shows_impact {
        lines.extend(impact_lines(&name, impact));
        if change.node.state == v1::NodeState::Dead {
            lines.extend(unrepaired_line(impact));
        }
    }
    if change.action == NodeAction::Drain {
        lines.push(copy_line(impact, change.dry_run));
        for reason in &change.blockers {
            lines.push(format!("  ! the drain is blocked: {reason}"));
        }
    }
    for warning in &change.warnings {
        lines.push(format!("  ! {warning}"));
    }
    // With --force, the blockers describe what was lost.
    if change.action == NodeAction::Remove && (change.dry_run || change.done) {
        let subject = if change.done {
            "removed although it"
        } else {
            &name
        };
        for reason in &change.blockers {
            lines.push(format!("  ! {subject} {reason}"));
        }
    }
    if change.dry_run {
        lines.push("nothing was changed".to_owned());
    } else if change.done {
        lines.push(change.describe_result());
    }
    // Too few nodes and too little space have the same remedy.
    if change.action == NodeAction::Drain && !change.blockers.is_empty() {
        lines.push(
            "add a storage node so that the drain can finish, or lower the redundancy with \
             `dfsctl policy set`"
                .to_owned(),
        );
    }
    lines
}

/// Describes the effect of losing the node.
fn impact_lines(name: &str, impact: &v1::NodeImpact) -> Vec<String> {
    let mut lines = vec![format!(
        "{name} stores {}, including the trash; losing it now would leave:",
        describe_totals(impact.stored)
    )];
    let at_least = lower_bound_prefix(impact.partial);
    for (label, totals) in [
        ("under-replicated", impact.under_replicated),
        ("endangered", impact.endangered),
        ("lost", impact.lost),
    ] {
        lines.push(format!(
            "  {label:<18}{at_least}{}",
            describe_totals(totals)
        ));
    }
    let kinds = [
        ("LOST", impact.lost, impact.lost_files, &impact.lost_paths),
        (
            "endangered",
            impact.endangered,
            impact.endangered_files,
            &impact.endangered_paths,
        ),
    ];
    for (label, totals, _, paths) in kinds {
        if totals.unwrap_or_default().chunks > 0 {
            lines.extend(
                paths
                    .iter()
                    .map(|path| format!("    {label}: {}", escape(path))),
            );
        }
    }
    for (label, _, files, listed_paths) in kinds {
        if let Some(more @ 1..) = files.checked_sub(listed_paths.len() as u64) {
            lines.push(format!(
                "    {label}: parts of {}{}",
                lower_bound_prefix(impact.files_incomplete),
                pluralize(more, "more file")
            ));
        }
    }
    lines
}

/// Describes the unrepaired chunks of which a dead node may store a replica. Removing the node does
/// not change their current state.
fn unrepaired_line(impact: &v1::NodeImpact) -> Option<String> {
    let unrepaired = impact.to_copy.filter(|totals| totals.chunks > 0)?;
    let chunks = format!(
        "{}{}",
        lower_bound_prefix(impact.partial),
        describe_totals(Some(unrepaired))
    );
    Some(format!(
        "  not repaired yet  {chunks}, of which the node may store another replica"
    ))
}

/// Describes how much a drain has to copy, and whether there is enough space.
fn copy_line(impact: &v1::NodeImpact, is_dry_run: bool) -> String {
    let action = if is_dry_run {
        "would be copied"
    } else {
        "will be copied"
    };
    format!(
        "{}{} {action} to {} with {} free",
        lower_bound_prefix(impact.partial),
        describe_totals(impact.to_copy),
        pluralize(impact.targets.into(), "other node"),
        bytes(impact.free_bytes)
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn partial_impact_is_shown_as_lower_bound() {
        let totals = |chunks| Some(v1::ChunkTotals { chunks, bytes: 0 });
        let mut impact = v1::NodeImpact {
            stored: totals(9),
            under_replicated: totals(2),
            to_copy: totals(5),
            ..Default::default()
        };
        let text = |impact: &v1::NodeImpact| {
            [impact_lines("s", impact), vec![copy_line(impact, true)]]
                .concat()
                .join("\n")
        };
        assert!(!text(&impact).contains("at least"));
        impact.partial = true;
        let text = text(&impact);
        assert!(
            text.contains("stores 9 chunks") && text.contains("at least 2 chunks"),
            "{text}"
        );
        assert!(text.contains("at least 5 chunks"), "{text}");
    }

    #[test]
    fn maintenance_reports_endangered_chunks() {
        let request = v1::ChangeNodeRequest {
            action: NodeAction::Maintenance.into(),
            ..Default::default()
        };
        let text = |chunks| {
            let impact = v1::NodeImpact {
                endangered: Some(v1::ChunkTotals { chunks, bytes: 0 }),
                ..Default::default()
            };
            lines(&NodeChangeView::new(
                &request,
                v1::ChangeNodeResponse {
                    impact: Some(impact),
                    ..Default::default()
                },
            ))
            .join("\n")
        };
        assert!(
            text(3).contains("endangered        3 chunks"),
            "{}",
            text(3)
        );
        assert!(!text(0).contains("endangered"));
    }

    #[test]
    fn removing_dead_node_reports_unrepaired_chunks() {
        let request = v1::ChangeNodeRequest {
            action: NodeAction::Remove.into(),
            dry_run: true,
            ..Default::default()
        };
        let text = |state: v1::NodeState, chunks| {
            let node = Some(v1::NodeStatus {
                state: state.into(),
                ..Default::default()
            });
            let impact = v1::NodeImpact {
                to_copy: Some(v1::ChunkTotals { chunks, bytes: 0 }),
                ..Default::default()
            };
            lines(&NodeChangeView::new(
                &request,
                v1::ChangeNodeResponse {
                    node,
                    impact: Some(impact),
                    ..Default::default()
                },
            ))
            .join("\n")
        };
        assert!(text(v1::NodeState::Dead, 38).contains("not repaired yet  38 chunks"));
        assert!(!text(v1::NodeState::Dead, 0).contains("not repaired"));
        assert!(!text(v1::NodeState::Alive, 38).contains("not repaired"));
    }

    #[test]
    fn blocked_drain_advises_adding_a_node() {
        let request = v1::ChangeNodeRequest {
            action: NodeAction::Drain.into(),
            ..Default::default()
        };
        let mut response = v1::ChangeNodeResponse::default();
        assert!(
            !lines(&NodeChangeView::new(&request, response.clone()))
                .concat()
                .contains("add a storage node")
        );
        response
            .blockers
            .push("every chunk needs 3 replicas".into());
        assert!(
            lines(&NodeChangeView::new(&request, response.clone()))
                .concat()
                .contains("add a storage node")
        );
    }

    #[test]
    fn paths_are_escaped_once() {
        let lost = Some(v1::ChunkTotals {
            chunks: 1,
            bytes: 0,
        });
        let lost_paths = vec!["/gr\u{fc}n".into(), (&b"/a\\\xff"[..]).into()];
        let impact = v1::NodeImpact {
            lost,
            lost_paths,
            ..Default::default()
        };
        let text = impact_lines("s", &impact).join("\n");
        assert!(
            text.contains("LOST: /gr\u{fc}n\n") && text.contains(r"LOST: /a\\\377"),
            "{text}"
        );
        let response = v1::ChangeNodeResponse {
            impact: Some(impact),
            ..Default::default()
        };
        let json = json!(NodeChangeView::new(
            &v1::ChangeNodeRequest::default(),
            response
        ));
        assert_eq!(
            json["impact"]["lost_paths"],
            json!(["/gr\u{fc}n", "/a\\\u{fffd}"])
        );
        assert_eq!(
            json["impact"]["lost_paths_hex"],
            json!(["2f6772c3bc6e", "2f615cff"])
        );
        assert_eq!(json["impact"]["endangered_paths"], json!([]));
    }
}
