//! Administration of storage nodes: `node list`, `node drain`, `node undrain`, `node maintenance` and `node
//! remove`.
//!
//! JSON: `{node, action, dry_run, done, impact, blockers, warnings}`. `node` is as in `dfsctl node
//! list --json`. `impact` is the effect that losing the node would have had before the change:
//! `{stored, under_replicated, endangered, lost, to_copy, free_bytes, targets, lost_paths,
//! lost_files, endangered_paths, endangered_files, more_files, partial}`, where each of the first
//! five is `{chunks, bytes}`. If a path is not UTF-8, `lost_paths_hex` or `endangered_paths_hex`
//! has the bytes of all paths. With `--dry-run` the exit code is that of the real command.

use clap::{Args, Subcommand};
use dfs_common::{ErrorCode, units::HumanDuration};
use dfs_proto::v1::{self, NodeAction as Wire};
use serde_json::{Map, Value, json};

use crate::{
    context::Context,
    error::CliError,
    format::{bytes, counted, escape, format_utc, json_names},
    health,
    help::examples,
};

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
    List,
    /// Stop placing chunks on a node and copy its chunks to other nodes
    #[command(after_help = examples![
        "dfsctl node drain storage-2 --dry-run",
        "dfsctl node drain storage-2",
    ])]
    Drain(Drain),
    /// Cancel a drain and return the node to service
    #[command(after_help = examples!["dfsctl node undrain storage-2"])]
    Undrain(Drain),
    /// Allow a node to be offline temporarily without triggering repair
    ///
    /// The node receives no new chunks. While it is offline, its replicas still count, except that
    /// chunks with only one other replica are repaired immediately. Normal failure detection
    /// resumes when the period ends.
    #[command(after_help = examples![
        "dfsctl node maintenance storage-2 --for 1h",
        "dfsctl node maintenance storage-2 --end",
    ])]
    Maintenance(Maintenance),
    /// Remove a node from the cluster permanently
    ///
    /// Succeeds if the node is drained, or if it is dead and fully repaired. Otherwise it fails and
    /// shows what would be endangered or lost. The data directory of a removed node cannot be used
    /// again.
    #[command(after_help = examples!["dfsctl node remove storage-2"])]
    Remove(Remove),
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

/// `dfsctl node drain`, `dfsctl node undrain`.
#[derive(Args, Debug)]
pub struct Drain {
    /// The node.
    #[command(flatten)]
    pub which: NodeSelector,
}

/// `dfsctl node maintenance`.
#[derive(Args, Debug)]
pub struct Maintenance {
    /// The node.
    #[command(flatten)]
    pub which: NodeSelector,
    /// Duration, at most 24h; repeating the command restarts it
    #[arg(long = "for", value_name = "TIME", default_value = "30m")]
    pub time: HumanDuration,
    /// End the maintenance now
    #[arg(long, conflicts_with = "time")]
    pub end: bool,
}

/// `dfsctl node remove`.
#[derive(Args, Debug)]
pub struct Remove {
    /// The node.
    #[command(flatten)]
    pub which: NodeSelector,
    /// Remove the node even if chunks become under-replicated or are LOST
    #[arg(long)]
    pub force: bool,
}

pub(super) fn run(context: &Context, args: &NodeArgs) -> Result<(), CliError> {
    let ask = |which: &NodeSelector, verb: Wire| v1::ChangeNodeRequest {
        node: which.node.clone(),
        action: verb.into(),
        dry_run: which.dry_run,
        ..Default::default()
    };
    let request = match &args.command {
        NodeCommand::List => return super::cluster::nodes(context),
        NodeCommand::Drain(Drain { which }) => ask(which, Wire::Drain),
        NodeCommand::Undrain(Drain { which }) => ask(which, Wire::Undrain),
        NodeCommand::Maintenance(Maintenance {
            which, end: true, ..
        }) => ask(which, Wire::EndMaintenance),
        NodeCommand::Maintenance(Maintenance { which, time, .. }) => {
            let for_ms = u64::try_from(time.0.as_millis()).unwrap_or(u64::MAX);
            v1::ChangeNodeRequest {
                duration_ms: for_ms,
                ..ask(which, Wire::Maintenance)
            }
        }
        NodeCommand::Remove(Remove { which, force }) => v1::ChangeNodeRequest {
            force: *force,
            ..ask(which, Wire::Remove)
        },
    };
    let response = context.with_client(async |dfs| Ok(dfs.change_node(request.clone()).await?))?;
    if context.out.json {
        context.out.print_json(&to_json(&request, &response))?;
    } else {
        context.out.lines(&lines(&request, &response))?;
    }
    let is_rejected =
        request.action() == Wire::Remove && !request.force && !response.blockers.is_empty();
    if response.applied || !is_rejected {
        return Ok(());
    }
    let name = name_of(&response);
    let what = if request.dry_run {
        "would not be removed"
    } else {
        "was not removed"
    };
    let node = response.node.clone().unwrap_or_default();
    let first = match (node.state(), node.admin()) {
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
    let asked = escape(request.node.as_bytes());
    let is_unresponsive = matches!(node.state(), v1::NodeState::Suspect | v1::NodeState::Dead);
    let loses = response
        .impact
        .as_ref()
        .and_then(|impact| impact.lost)
        .is_some_and(|lost| lost.chunks > 0);
    let when = if loses && !is_unresponsive {
        "once it is stopped, "
    } else {
        ""
    };
    Err(CliError::from_code(
        ErrorCode::NotPermitted,
        format!("{name} {what}: it {}", response.blockers.join("; it ")),
    )
    .hint(format!(
        "{first}; {when}`dfsctl node remove {asked} --force` removes it anyway, even if data \
         is lost"
    )))
}

fn name_of(response: &v1::ChangeNodeResponse) -> String {
    escape(
        response
            .node
            .as_ref()
            .map_or(&[][..], |node| node.name.as_bytes()),
    )
}

fn action_name(verb: Wire) -> &'static str {
    match verb {
        Wire::Unspecified => "unknown",
        Wire::Drain => "drain",
        Wire::Undrain => "undrain",
        Wire::Maintenance => "maintenance",
        Wire::EndMaintenance => "end-maintenance",
        Wire::Remove => "remove",
    }
}

fn to_json(request: &v1::ChangeNodeRequest, response: &v1::ChangeNodeResponse) -> Value {
    let impact = response.impact.clone().unwrap_or_default();
    let class = |class: Option<v1::ChunkTotals>| {
        let v1::ChunkTotals { chunks, bytes } = class.unwrap_or_default();
        json!({ "chunks": chunks, "bytes": bytes })
    };
    let mut paths = Map::new();
    json_names(&mut paths, "lost_paths", &impact.lost_paths);
    json_names(&mut paths, "endangered_paths", &impact.endangered_paths);
    let mut document = json!({
        "node": response.node.clone().map(health::StorageNodeStatus::new),
        "action": action_name(request.action()),
        "dry_run": request.dry_run,
        "done": response.applied,
        "impact": {
            "stored": class(impact.stored),
            "under_replicated": class(impact.under_replicated),
            "endangered": class(impact.endangered),
            "lost": class(impact.lost),
            "to_copy": class(impact.to_copy),
            "free_bytes": impact.free_bytes,
            "targets": impact.targets,
            "lost_files": impact.lost_files,
            "endangered_files": impact.endangered_files,
            "more_files": impact.files_incomplete,
            "partial": impact.partial,
        },
        "blockers": response.blockers,
        "warnings": response.warnings,
    });
    if let Some(impact) = document["impact"].as_object_mut() {
        impact.extend(paths);
    }
    document
}

fn lines(request: &v1::ChangeNodeRequest, response: &v1::ChangeNodeResponse) -> Vec<String> {
    let name = name_of(response);
    let impact = response.impact.clone().unwrap_or_default();
    let mut lines = Vec::new();
    // Another node may be in maintenance already.
    let endangers = [impact.lost, impact.endangered]
        .into_iter()
        .flatten()
        .any(|class| class.chunks > 0);
    let shows_impact = match request.action() {
        Wire::Undrain => false,
        Wire::Remove => true,
        Wire::Maintenance => request.dry_run || endangers,
        _ => request.dry_run,
    };
    if shows_impact {
        lines.extend(impact_lines(&name, &impact));
        if response
            .node
            .as_ref()
            .is_some_and(|node| node.state() == v1::NodeState::Dead)
        {
            lines.extend(unrepaired_line(&impact));
        }
    }
    if matches!(request.action(), Wire::Drain) {
        lines.extend(copy_lines(&impact, request.dry_run));
        lines.extend(
            response
                .blockers
                .iter()
                .map(|why| format!("  ! the drain is blocked: {why}")),
        );
    }
    lines.extend(response.warnings.iter().map(|what| format!("  ! {what}")));
    // With --force, the blockers describe what was lost.
    if request.action() == Wire::Remove && (request.dry_run || response.applied) {
        let although = if response.applied {
            "removed although it"
        } else {
            &name
        };
        lines.extend(
            response
                .blockers
                .iter()
                .map(|why| format!("  ! {although} {why}")),
        );
    }
    if request.dry_run {
        lines.push("nothing was changed".to_owned());
    } else if response.applied {
        lines.push(done_line(request.action(), &name, response.node.as_ref()));
    }
    lines
}

/// Describes the effect of losing the node.
fn impact_lines(name: &str, impact: &v1::NodeImpact) -> Vec<String> {
    let words = |class: Option<v1::ChunkTotals>| {
        let v1::ChunkTotals {
            chunks,
            bytes: length,
        } = class.unwrap_or_default();
        format!("{} ({})", counted(chunks, "chunk"), bytes(length))
    };
    let mut lines = vec![
        format!(
            "{name} stores {}, including the trash; losing it now would leave:",
            words(impact.stored)
        ),
        format!(
            "  under-replicated  {}{}",
            lower_bound_prefix(impact.partial),
            words(impact.under_replicated)
        ),
        format!(
            "  endangered        {}{}",
            lower_bound_prefix(impact.partial),
            words(impact.endangered)
        ),
        format!(
            "  lost              {}{}",
            lower_bound_prefix(impact.partial),
            words(impact.lost)
        ),
    ];
    let kinds = [
        ("LOST", impact.lost, impact.lost_files, &impact.lost_paths),
        (
            "endangered",
            impact.endangered,
            impact.endangered_files,
            &impact.endangered_paths,
        ),
    ];
    for (what, class, _, paths) in kinds {
        if class.unwrap_or_default().chunks > 0 {
            lines.extend(
                paths
                    .iter()
                    .map(|path| format!("    {what}: {}", escape(path))),
            );
        }
    }
    for (what, _, files, named) in kinds {
        if let Some(more @ 1..) = files.checked_sub(named.len() as u64) {
            lines.push(format!(
                "    {what}: parts of {}{}",
                lower_bound_prefix(impact.files_incomplete),
                counted(more, "more file")
            ));
        }
    }
    lines
}

/// Describes the unrepaired chunks of which a dead node may store a replica. Removing the node does
/// not change their current state.
fn unrepaired_line(impact: &v1::NodeImpact) -> Option<String> {
    let v1::ChunkTotals {
        chunks,
        bytes: length,
    } = impact.to_copy.filter(|class| class.chunks > 0)?;
    let chunks = format!(
        "{}{} ({})",
        lower_bound_prefix(impact.partial),
        counted(chunks, "chunk"),
        bytes(length)
    );
    Some(format!(
        "  not repaired yet  {chunks}, of which the node may store another replica"
    ))
}

/// Prefix for counts that are lower bounds.
fn lower_bound_prefix(is_partial: bool) -> &'static str {
    if is_partial { "at least " } else { "" }
}

/// Describes how much a drain has to copy, and whether there is enough space.
fn copy_lines(impact: &v1::NodeImpact, is_future: bool) -> Vec<String> {
    let v1::ChunkTotals {
        chunks,
        bytes: length,
    } = impact.to_copy.unwrap_or_default();
    let verb = if is_future {
        "would be copied"
    } else {
        "will be copied"
    };
    vec![format!(
        "{}{} ({}) {verb} to {} with {} free",
        lower_bound_prefix(impact.partial),
        counted(chunks, "chunk"),
        bytes(length),
        counted(impact.targets.into(), "other node"),
        bytes(impact.free_bytes)
    )]
}

fn done_line(verb: Wire, name: &str, node: Option<&v1::NodeStatus>) -> String {
    // Ending a drain does not end a maintenance, and vice versa.
    match (verb, node.map(v1::NodeStatus::admin)) {
        (Wire::Undrain, Some(v1::AdminState::Maintenance)) => {
            return format!(
                "{name} is not being drained; run `dfsctl node maintenance {name} --end` to \
                 end its maintenance"
            );
        }
        (Wire::EndMaintenance, Some(v1::AdminState::Draining | v1::AdminState::Drained)) => {
            return format!(
                "{name} is not in maintenance; run `dfsctl node undrain {name}` to return it \
                 to service"
            );
        }
        _ => {}
    }
    match verb {
        Wire::Drain => {
            format!(
                "{name} is being drained; when `dfsctl status` shows it as drained, run \
                 `dfsctl node remove {name}`"
            )
        }
        Wire::Undrain => format!("{name} is in service"),
        Wire::Maintenance => {
            let until_ns = node.map_or(0, |node| node.maintenance_until_ns);
            format!(
                "{name} is in maintenance until {} UTC",
                format_utc(until_ns)
            )
        }
        Wire::EndMaintenance => format!("{name} is in service"),
        Wire::Remove => format!(
            "{name} was removed; its data directory cannot be used again and may be deleted"
        ),
        Wire::Unspecified => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_impact_is_shown_as_lower_bound() {
        let class = |chunks| Some(v1::ChunkTotals { chunks, bytes: 0 });
        let mut impact = v1::NodeImpact {
            stored: class(9),
            under_replicated: class(2),
            to_copy: class(5),
            ..Default::default()
        };
        let text = |impact: &v1::NodeImpact| {
            [impact_lines("s", impact), copy_lines(impact, true)]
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
            action: Wire::Maintenance.into(),
            ..Default::default()
        };
        let text = |chunks| {
            let impact = v1::NodeImpact {
                endangered: Some(v1::ChunkTotals { chunks, bytes: 0 }),
                ..Default::default()
            };
            lines(
                &request,
                &v1::ChangeNodeResponse {
                    impact: Some(impact),
                    ..Default::default()
                },
            )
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
            action: Wire::Remove.into(),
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
            lines(
                &request,
                &v1::ChangeNodeResponse {
                    node,
                    impact: Some(impact),
                    ..Default::default()
                },
            )
            .join("\n")
        };
        assert!(text(v1::NodeState::Dead, 38).contains("not repaired yet  38 chunks"));
        assert!(!text(v1::NodeState::Dead, 0).contains("not repaired"));
        assert!(!text(v1::NodeState::Alive, 38).contains("not repaired"));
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
        let json = to_json(&v1::ChangeNodeRequest::default(), &response);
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
