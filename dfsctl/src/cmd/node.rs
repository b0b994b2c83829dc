//! Administration of a storage node: `node drain`, `node undrain`, `node maintenance`, `node remove`.
//!
//! JSON: `{node, verb, dry_run, done, impact, obstacles, warnings}`. `node` is as in `dfsctl nodes --json`. `impact` is
//! the effect that the absence of the node would have had before the change: `{holds, under_replicated, endangered,
//! lost, to_copy, room_bytes, targets, lost_paths, lost_files, endangered_paths, endangered_files, more_files,
//! partial}`, where each of the first five is `{chunks, bytes}`. If one of the paths is not UTF-8, `lost_paths_hex` or
//! `endangered_paths_hex` has the bytes of all. With `--dry-run` the exit code is that of the real command.

use clap::{Args, Subcommand};
use dfs_common::{ErrorCode, units::Span};
use dfs_proto::v1::{self, NodeVerb as Wire};
use serde_json::{Map, Value, json};

use crate::{
    context::Context,
    failure::Failure,
    health,
    text::{bytes, counted, escape, json_names, utc},
};

/// `dfsctl node`.
#[derive(Args, Debug)]
pub struct Node {
    /// What to do.
    #[command(subcommand)]
    pub verb: NodeVerb,
}

/// What to do with a storage node.
#[derive(Subcommand, Debug)]
pub enum NodeVerb {
    /// Empty a node: it gets no new chunks, and every chunk on it is copied elsewhere
    Drain(Drain),
    /// Cancel a drain and return the node to service
    Undrain(Drain),
    /// Allow a node to be offline for a while without starting repairs
    Maintenance(Maintenance),
    /// Remove a node from the cluster for good
    Remove(Remove),
}

/// Which node, and whether anything happens.
#[derive(Args, Debug)]
pub struct Which {
    /// Name or number of the storage node, as in `dfsctl nodes`
    #[arg(value_name = "NAME")]
    pub node: String,
    /// Show the consequences without changing anything
    #[arg(long)]
    pub dry_run: bool,
}

/// `dfsctl node drain`, `dfsctl node undrain`.
#[derive(Args, Debug)]
pub struct Drain {
    /// The node, and whether anything is changed.
    #[command(flatten)]
    pub which: Which,
}

/// `dfsctl node maintenance`.
#[derive(Args, Debug)]
#[command(long_about = "\
Allow a node to be offline for a while without starting repairs

The node gets no new chunks. While it is silent its copies still count, except for chunks with only one other confirmed
copy, which are copied at once. When the period ends, normal failure detection resumes.")]
pub struct Maintenance {
    /// The node, and whether anything is changed.
    #[command(flatten)]
    pub which: Which,
    /// How long, at most 24h; running it again restarts the period
    #[arg(long = "for", value_name = "TIME", default_value = "30m")]
    pub time: Span,
    /// End it now
    #[arg(long, conflicts_with = "time")]
    pub end: bool,
}

/// `dfsctl node remove`.
#[derive(Args, Debug)]
#[command(long_about = "\
Remove a node from the cluster for good

Succeeds at once if the node is drained, or if it is dead and everything on it has been copied elsewhere. Otherwise it
is refused, and shows what would be endangered or lost. The data directory of a removed node cannot be used again; to reuse the machine,
start it with an empty one.")]
pub struct Remove {
    /// The node, and whether anything is changed.
    #[command(flatten)]
    pub which: Which,
    /// Remove the node even if chunks keep too few copies, or are LOST
    #[arg(long)]
    pub lose: bool,
}

pub(super) fn run(context: &Context, args: &Node) -> Result<(), Failure> {
    let ask = |which: &Which, verb: Wire| v1::ChangeNodeRequest {
        node: which.node.clone(),
        verb: verb.into(),
        dry_run: which.dry_run,
        ..Default::default()
    };
    let request = match &args.verb {
        NodeVerb::Drain(Drain { which }) => ask(which, Wire::Drain),
        NodeVerb::Undrain(Drain { which }) => ask(which, Wire::Undrain),
        NodeVerb::Maintenance(Maintenance {
            which, end: true, ..
        }) => ask(which, Wire::EndMaintenance),
        NodeVerb::Maintenance(Maintenance { which, time, .. }) => {
            let for_ms = u64::try_from(time.0.as_millis()).unwrap_or(u64::MAX);
            v1::ChangeNodeRequest {
                for_ms,
                ..ask(which, Wire::Maintenance)
            }
        }
        NodeVerb::Remove(Remove { which, lose }) => v1::ChangeNodeRequest {
            lose: *lose,
            ..ask(which, Wire::Remove)
        },
    };
    let answer = context.with_dfs(async |dfs| Ok(dfs.change_node(request.clone()).await?))?;
    if context.out.json {
        context.out.value(&to_json(&request, &answer))?;
    } else {
        context.out.lines(&lines(&request, &answer))?;
    }
    let is_refused =
        request.verb() == Wire::Remove && !request.lose && !answer.obstacles.is_empty();
    if answer.done || !is_refused {
        return Ok(());
    }
    let name = name_of(&answer);
    let what = if request.dry_run {
        "would not be removed"
    } else {
        "was not removed"
    };
    let node = answer.node.clone().unwrap_or_default();
    let first = match (node.state(), node.admin()) {
        (v1::NodeState::Dead, _) => {
            "start it again or, if other copies are left, wait until repair has replaced what it held".to_owned()
        }
        (_, v1::AdminState::Draining | v1::AdminState::Drained) => {
            "wait until it is drained and the other nodes answer (see `dfsctl status`)".to_owned()
        }
        _ => format!("`dfsctl node drain {name}` empties it first"),
    };
    // A node that has replaced this one may have the same name, so the command names it as this one did.
    let asked = escape(request.node.as_bytes());
    let is_silent = matches!(node.state(), v1::NodeState::Suspect | v1::NodeState::Dead);
    let loses = answer
        .impact
        .as_ref()
        .and_then(|impact| impact.lost)
        .is_some_and(|lost| lost.chunks > 0);
    let when = if loses && !is_silent {
        "once it is stopped, "
    } else {
        ""
    };
    Err(Failure::of(ErrorCode::NotPermitted, format!("{name} {what}: it {}", answer.obstacles.join("; it ")))
        .hint(format!("{first}; {when}`dfsctl node remove {asked} --lose` removes it anyway and accepts the losses")))
}

fn name_of(answer: &v1::ChangeNodeResponse) -> String {
    escape(
        answer
            .node
            .as_ref()
            .map_or(&[][..], |node| node.name.as_bytes()),
    )
}

fn verb_name(verb: Wire) -> &'static str {
    match verb {
        Wire::Unspecified => "unknown",
        Wire::Drain => "drain",
        Wire::Undrain => "undrain",
        Wire::Maintenance => "maintenance",
        Wire::EndMaintenance => "end-maintenance",
        Wire::Remove => "remove",
    }
}

fn to_json(request: &v1::ChangeNodeRequest, answer: &v1::ChangeNodeResponse) -> Value {
    let impact = answer.impact.clone().unwrap_or_default();
    let class = |class: Option<v1::ChunkClass>| {
        let v1::ChunkClass { chunks, bytes } = class.unwrap_or_default();
        json!({ "chunks": chunks, "bytes": bytes })
    };
    let mut paths = Map::new();
    json_names(&mut paths, "lost_paths", &impact.lost_paths);
    json_names(&mut paths, "endangered_paths", &impact.endangered_paths);
    let mut document = json!({
        "node": answer.node.clone().map(health::Node::new),
        "verb": verb_name(request.verb()),
        "dry_run": request.dry_run,
        "done": answer.done,
        "impact": {
            "holds": class(impact.holds),
            "under_replicated": class(impact.under_replicated),
            "endangered": class(impact.endangered),
            "lost": class(impact.lost),
            "to_copy": class(impact.to_copy),
            "room_bytes": impact.room_bytes,
            "targets": impact.targets,
            "lost_files": impact.lost_files,
            "endangered_files": impact.endangered_files,
            "more_files": impact.more_files,
            "partial": impact.partial,
        },
        "obstacles": answer.obstacles,
        "warnings": answer.warnings,
    });
    if let Some(impact) = document["impact"].as_object_mut() {
        impact.extend(paths);
    }
    document
}

fn lines(request: &v1::ChangeNodeRequest, answer: &v1::ChangeNodeResponse) -> Vec<String> {
    let name = name_of(answer);
    let impact = answer.impact.clone().unwrap_or_default();
    let mut lines = Vec::new();
    // Another node may be in maintenance already.
    let endangers = [impact.lost, impact.endangered]
        .into_iter()
        .flatten()
        .any(|class| class.chunks > 0);
    let tells_absence = match request.verb() {
        Wire::Undrain => false,
        Wire::Remove => true,
        Wire::Maintenance => request.dry_run || endangers,
        _ => request.dry_run,
    };
    if tells_absence {
        lines.extend(absence_lines(&name, &impact));
        if answer
            .node
            .as_ref()
            .is_some_and(|node| node.state() == v1::NodeState::Dead)
        {
            lines.extend(lacking_line(&impact));
        }
    }
    if matches!(request.verb(), Wire::Drain) {
        lines.extend(copy_lines(&impact, request.dry_run));
        lines.extend(
            answer
                .obstacles
                .iter()
                .map(|why| format!("  ! it cannot be emptied until this changes: {why}")),
        );
    }
    lines.extend(answer.warnings.iter().map(|what| format!("  ! {what}")));
    // The obstacles to a removal are also what is lost if the node is removed anyway.
    if request.verb() == Wire::Remove && (request.dry_run || answer.done) {
        let although = if answer.done {
            "removed although it"
        } else {
            &name
        };
        lines.extend(
            answer
                .obstacles
                .iter()
                .map(|why| format!("  ! {although} {why}")),
        );
    }
    if request.dry_run {
        lines.push("nothing was changed".to_owned());
    } else if answer.done {
        lines.push(done_line(request.verb(), &name, answer.node.as_ref()));
    }
    lines
}

/// Describes the effect of the node's absence.
fn absence_lines(name: &str, impact: &v1::NodeImpact) -> Vec<String> {
    let words = |class: Option<v1::ChunkClass>| {
        let v1::ChunkClass {
            chunks,
            bytes: length,
        } = class.unwrap_or_default();
        format!("{} ({})", counted(chunks, "chunk"), bytes(length))
    };
    let mut lines = vec![
        format!(
            "{name} holds {} that are needed, including the trash; if it were gone now:",
            words(impact.holds)
        ),
        format!(
            "  under-replicated  {}{}",
            least(impact.partial),
            words(impact.under_replicated)
        ),
        format!(
            "  endangered        {}{}",
            least(impact.partial),
            words(impact.endangered)
        ),
        format!(
            "  lost              {}{}",
            least(impact.partial),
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
                least(impact.more_files),
                counted(more, "more file")
            ));
        }
    }
    lines
}

/// Tells what a dead node may hold that is not repaired yet. Its absence changes nothing for these chunks now.
fn lacking_line(impact: &v1::NodeImpact) -> Option<String> {
    let v1::ChunkClass {
        chunks,
        bytes: length,
    } = impact.to_copy.filter(|class| class.chunks > 0)?;
    let chunks = format!(
        "{}{} ({})",
        least(impact.partial),
        counted(chunks, "chunk"),
        bytes(length)
    );
    Some(format!(
        "  not repaired yet  {chunks} with too few copies, of which it may hold another"
    ))
}

/// Comes before figures that may be too low.
fn least(is_partial: bool) -> &'static str {
    if is_partial { "at least " } else { "" }
}

/// Describes how much a drain has to copy, and whether there is enough space.
fn copy_lines(impact: &v1::NodeImpact, is_future: bool) -> Vec<String> {
    let v1::ChunkClass {
        chunks,
        bytes: length,
    } = impact.to_copy.unwrap_or_default();
    let verb = if is_future {
        "would be copied"
    } else {
        "are copied"
    };
    vec![format!(
        "{}{} ({}) {verb} to {} with {} of room",
        least(impact.partial),
        counted(chunks, "chunk"),
        bytes(length),
        counted(impact.targets.into(), "other node"),
        bytes(impact.room_bytes)
    )]
}

fn done_line(verb: Wire, name: &str, node: Option<&v1::NodeStatus>) -> String {
    // Ending a drain does not end a maintenance, and vice versa.
    match (verb, node.map(v1::NodeStatus::admin)) {
        (Wire::Undrain, Some(v1::AdminState::Maintenance)) => {
            return format!(
                "{name} is not being drained; `dfsctl node maintenance {name} --end` ends its maintenance"
            );
        }
        (Wire::EndMaintenance, Some(v1::AdminState::Draining | v1::AdminState::Drained)) => {
            return format!(
                "{name} is not in maintenance; `dfsctl node undrain {name}` puts it back into service"
            );
        }
        _ => {}
    }
    match verb {
        Wire::Drain => {
            format!(
                "{name} is being drained; when `dfsctl status` says it is drained, run `dfsctl node remove {name}`"
            )
        }
        Wire::Undrain => format!("{name} is in service"),
        Wire::Maintenance => {
            let until_ns = node.map_or(0, |node| node.maintenance_until_ns);
            format!("{name} is in maintenance until {} UTC", utc(until_ns))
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
    fn figures_of_a_search_that_was_ended_early_are_minimums() {
        let class = |chunks| Some(v1::ChunkClass { chunks, bytes: 0 });
        let mut impact = v1::NodeImpact {
            holds: class(9),
            under_replicated: class(2),
            to_copy: class(5),
            ..Default::default()
        };
        let text = |impact: &v1::NodeImpact| {
            [absence_lines("s", impact), copy_lines(impact, true)]
                .concat()
                .join("\n")
        };
        assert!(!text(&impact).contains("at least"));
        impact.partial = true;
        let text = text(&impact);
        assert!(
            text.contains("holds 9 chunks") && text.contains("at least 2 chunks"),
            "{text}"
        );
        assert!(text.contains("at least 5 chunks"), "{text}");
    }

    #[test]
    fn a_maintenance_tells_what_it_endangers() {
        let request = v1::ChangeNodeRequest {
            verb: Wire::Maintenance.into(),
            ..Default::default()
        };
        let text = |chunks| {
            let impact = v1::NodeImpact {
                endangered: Some(v1::ChunkClass { chunks, bytes: 0 }),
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
    fn the_removal_of_a_dead_node_tells_what_is_not_repaired() {
        let request = v1::ChangeNodeRequest {
            verb: Wire::Remove.into(),
            dry_run: true,
            ..Default::default()
        };
        let text = |state: v1::NodeState, chunks| {
            let node = Some(v1::NodeStatus {
                state: state.into(),
                ..Default::default()
            });
            let impact = v1::NodeImpact {
                to_copy: Some(v1::ChunkClass { chunks, bytes: 0 }),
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
        let lost = Some(v1::ChunkClass {
            chunks: 1,
            bytes: 0,
        });
        let lost_paths = vec!["/gr\u{fc}n".into(), (&b"/a\\\xff"[..]).into()];
        let impact = v1::NodeImpact {
            lost,
            lost_paths,
            ..Default::default()
        };
        let text = absence_lines("s", &impact).join("\n");
        assert!(
            text.contains("LOST: /gr\u{fc}n\n") && text.contains(r"LOST: /a\\\377"),
            "{text}"
        );
        let answer = v1::ChangeNodeResponse {
            impact: Some(impact),
            ..Default::default()
        };
        let json = to_json(&v1::ChangeNodeRequest::default(), &answer);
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
