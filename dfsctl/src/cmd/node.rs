//! Administration of storage nodes: `node list`, `node drain`, `node undrain`, `node maintenance`
//! and `node remove`.
//!
//! JSON: `{node, action, dry_run, done, impact, blockers, warnings}`. `node` is as in `dfsctl node
//! list --json`. `impact` is the effect that losing the node would have had before the change:
//! `{stored, under_replicated, endangered, lost, to_copy, free_bytes, targets, lost_paths,
//! lost_files, endangered_paths, endangered_files, files_incomplete, partial}`, where each of the
//! first five is `{chunks, bytes}`. If a path is not UTF-8, `lost_paths_hex` or
//! `endangered_paths_hex` has the bytes of all paths. With `--dry-run` the exit code is that of the
//! real command.

use clap::{Args, Subcommand};
use dfs_common::{ErrorCode, units::HumanDuration};
use dfs_proto::v1::{self, NodeAction};
use serde::Serialize;

use crate::{
    context::Context,
    error::CliError,
    format::{bytes, escape, format_utc, pluralize},
    help::examples,
    json::NameListField,
    status,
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
    Drain(NodeSelector),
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
    /// Remove a node from the cluster permanently
    ///
    /// Succeeds if the node is drained, or if it is dead and fully repaired. Otherwise it fails and
    /// shows what would be endangered or lost. The data directory of a removed node cannot be used
    /// again.
    ///
    /// If a dead node and its replacement have the same name, the command prints a qualified name
    /// for each of them, such as storage-2@3f2a9c1e.
    #[command(after_help = examples![
        "dfsctl node remove storage-2",
        "dfsctl node remove storage-2@3f2a9c1e --dry-run",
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

pub(super) fn run(context: &Context, args: &NodeArgs) -> Result<(), CliError> {
    let request = match &args.command {
        NodeCommand::List => return super::cluster::nodes(context),
        NodeCommand::Drain(selector) => selector.request(NodeAction::Drain),
        NodeCommand::Undrain(selector) => selector.request(NodeAction::Undrain),
        NodeCommand::Maintenance(args) if args.end => {
            args.selector.request(NodeAction::EndMaintenance)
        }
        NodeCommand::Maintenance(args) => v1::ChangeNodeRequest {
            duration_ms: u64::try_from(args.time.0.as_millis()).unwrap_or(u64::MAX),
            ..args.selector.request(NodeAction::Maintenance)
        },
        NodeCommand::Remove(args) => v1::ChangeNodeRequest {
            force: args.force,
            ..args.selector.request(NodeAction::Remove)
        },
    };
    let response = context
        .with_client(async |dfs| Ok(dfs.admin().set_admin_state(request.clone()).await?))?;
    if context.out.json {
        context
            .out
            .print_json(&NodeChangeJson::new(&request, &response))?;
    } else {
        context.out.lines(&lines(&request, &response))?;
    }
    let is_rejected =
        request.action() == NodeAction::Remove && !request.force && !response.blockers.is_empty();
    if response.applied || !is_rejected {
        return Ok(());
    }
    let name = name_of(&response);
    let outcome = if request.dry_run {
        "would not be removed"
    } else {
        "was not removed"
    };
    let node = response.node.clone().unwrap_or_default();
    let next_step = match (node.state(), node.admin()) {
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
    let argument = escape(request.node.as_bytes());
    let is_unresponsive = matches!(node.state(), v1::NodeState::Suspect | v1::NodeState::Dead);
    let loses_data = response
        .impact
        .as_ref()
        .and_then(|impact| impact.lost)
        .is_some_and(|lost| lost.chunks > 0);
    let precondition = if loses_data && !is_unresponsive {
        "once it is stopped, "
    } else {
        ""
    };
    Err(CliError::from_code(
        ErrorCode::NotPermitted,
        format!("{name} {outcome}: it {}", response.blockers.join("; it ")),
    )
    .hint(format!(
        "{next_step}; {precondition}`dfsctl node remove {argument} --force` removes it anyway, even if data \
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

fn action_name(action: NodeAction) -> &'static str {
    match action {
        NodeAction::Unspecified => "unknown",
        NodeAction::Drain => "drain",
        NodeAction::Undrain => "undrain",
        NodeAction::Maintenance => "maintenance",
        NodeAction::EndMaintenance => "end-maintenance",
        NodeAction::Remove => "remove",
    }
}

/// The output of the commands that change a node, with `--json`.
#[derive(Serialize)]
struct NodeChangeJson<'a> {
    node: Option<status::StorageNodeStatus>,
    action: &'static str,
    dry_run: bool,
    done: bool,
    impact: Option<ImpactJson<'a>>,
    blockers: &'a [String],
    warnings: &'a [String],
}

#[derive(Serialize)]
struct ImpactJson<'a> {
    #[serde(flatten)]
    totals: &'a v1::NodeImpact,
    #[serde(flatten)]
    lost_paths: NameListField<'a>,
    #[serde(flatten)]
    endangered_paths: NameListField<'a>,
}

impl<'a> NodeChangeJson<'a> {
    fn new(request: &v1::ChangeNodeRequest, response: &'a v1::ChangeNodeResponse) -> Self {
        Self {
            node: response.node.clone().map(status::StorageNodeStatus::new),
            action: action_name(request.action()),
            dry_run: request.dry_run,
            done: response.applied,
            impact: response.impact.as_ref().map(|impact| ImpactJson {
                totals: impact,
                lost_paths: NameListField::new("lost_paths", &impact.lost_paths),
                endangered_paths: NameListField::new("endangered_paths", &impact.endangered_paths),
            }),
            blockers: &response.blockers,
            warnings: &response.warnings,
        }
    }
}

fn lines(request: &v1::ChangeNodeRequest, response: &v1::ChangeNodeResponse) -> Vec<String> {
    let name = name_of(response);
    let impact = response.impact.clone().unwrap_or_default();
    let mut lines = Vec::new();
    // Another node may be in maintenance already.
    let endangers = [impact.lost, impact.endangered]
        .into_iter()
        .flatten()
        .any(|totals| totals.chunks > 0);
    let shows_impact = match request.action() {
        NodeAction::Undrain => false,
        NodeAction::Remove => true,
        NodeAction::Maintenance => request.dry_run || endangers,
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
    if matches!(request.action(), NodeAction::Drain) {
        lines.extend(copy_lines(&impact, request.dry_run));
        lines.extend(
            response
                .blockers
                .iter()
                .map(|reason| format!("  ! the drain is blocked: {reason}")),
        );
    }
    lines.extend(
        response
            .warnings
            .iter()
            .map(|warning| format!("  ! {warning}")),
    );
    // With --force, the blockers describe what was lost.
    if request.action() == NodeAction::Remove && (request.dry_run || response.applied) {
        let subject = if response.applied {
            "removed although it"
        } else {
            &name
        };
        lines.extend(
            response
                .blockers
                .iter()
                .map(|reason| format!("  ! {subject} {reason}")),
        );
    }
    if request.dry_run {
        lines.push("nothing was changed".to_owned());
    } else if response.applied {
        lines.push(done_line(request.action(), &name, response.node.as_ref()));
    }
    // Too few nodes and too little space have the same remedy.
    if request.action() == NodeAction::Drain && !response.blockers.is_empty() {
        lines.push(
            "add a storage node so that the drain can finish, or lower the replication factor \
             with `dfsctl replication set`"
                .to_owned(),
        );
    }
    lines
}

/// Formats a number of chunks with their size.
pub(crate) fn describe_totals(totals: Option<v1::ChunkTotals>) -> String {
    let totals = totals.unwrap_or_default();
    format!(
        "{} ({})",
        pluralize(totals.chunks, "chunk"),
        bytes(totals.bytes)
    )
}

/// Describes the effect of losing the node.
fn impact_lines(name: &str, impact: &v1::NodeImpact) -> Vec<String> {
    let mut lines = vec![
        format!(
            "{name} stores {}, including the trash; losing it now would leave:",
            describe_totals(impact.stored)
        ),
        format!(
            "  under-replicated  {}{}",
            lower_bound_prefix(impact.partial),
            describe_totals(impact.under_replicated)
        ),
        format!(
            "  endangered        {}{}",
            lower_bound_prefix(impact.partial),
            describe_totals(impact.endangered)
        ),
        format!(
            "  lost              {}{}",
            lower_bound_prefix(impact.partial),
            describe_totals(impact.lost)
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

/// Prefix for counts that are lower bounds.
pub(crate) fn lower_bound_prefix(is_partial: bool) -> &'static str {
    if is_partial { "at least " } else { "" }
}

/// Describes how much a drain has to copy, and whether there is enough space.
fn copy_lines(impact: &v1::NodeImpact, is_dry_run: bool) -> Vec<String> {
    let action = if is_dry_run {
        "would be copied"
    } else {
        "will be copied"
    };
    vec![format!(
        "{}{} {action} to {} with {} free",
        lower_bound_prefix(impact.partial),
        describe_totals(impact.to_copy),
        pluralize(impact.targets.into(), "other node"),
        bytes(impact.free_bytes)
    )]
}

/// Describes an applied change, and the next step if there is one.
pub(crate) fn done_line(action: NodeAction, name: &str, node: Option<&v1::NodeStatus>) -> String {
    // Ending a drain does not end a maintenance, and vice versa.
    match (action, node.map(v1::NodeStatus::admin)) {
        (NodeAction::Undrain, Some(v1::AdminState::Maintenance)) => {
            return format!(
                "{name} is not being drained; run `dfsctl node maintenance {name} --end` to \
                 end its maintenance"
            );
        }
        (NodeAction::EndMaintenance, Some(v1::AdminState::Draining | v1::AdminState::Drained)) => {
            return format!(
                "{name} is not in maintenance; run `dfsctl node undrain {name}` to return it \
                 to service"
            );
        }
        _ => {}
    }
    match action {
        NodeAction::Drain => {
            format!(
                "{name} is being drained; when `dfsctl status` shows it as drained, run \
                 `dfsctl node remove {name}`"
            )
        }
        NodeAction::Undrain => format!("{name} is in service"),
        NodeAction::Maintenance => {
            let until_ns = node.map_or(0, |node| node.maintenance_until_ns);
            format!(
                "{name} is in maintenance until {} UTC",
                format_utc(until_ns)
            )
        }
        NodeAction::EndMaintenance => format!("{name} is in service"),
        NodeAction::Remove => format!(
            "{name} was removed; its data directory cannot be used again and may be deleted"
        ),
        NodeAction::Unspecified => String::new(),
    }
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
            action: NodeAction::Maintenance.into(),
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
    fn blocked_drain_advises_adding_a_node() {
        let request = v1::ChangeNodeRequest {
            action: NodeAction::Drain.into(),
            ..Default::default()
        };
        let mut response = v1::ChangeNodeResponse::default();
        assert!(
            !lines(&request, &response)
                .concat()
                .contains("add a storage node")
        );
        response
            .blockers
            .push("every chunk needs 3 replicas".into());
        assert!(
            lines(&request, &response)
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
        let json = json!(NodeChangeJson::new(
            &v1::ChangeNodeRequest::default(),
            &response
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
