//! Background verification of stored data: `scrub status`, `start`, `pause` and `resume`.
//!
//! JSON: `status` prints `{nodes: [{node, state, reported, disks: [{disk_id, path, failed,
//! reason, scrub, started_ns, chunks, bytes, bad, done, bytes_per_s, eta_ms, next_ns, last,
//! quarantined_replicas, quarantined_bytes}]}]}`. `scrub` is `off`, `waiting`, `running` or
//! `paused`; `reported` is the number of replicas that were reported as corrupt and await
//! verification; `last` is `null` or `{started_ns, ended_ns, chunks, bytes, bad}`. The other
//! subcommands print `{command_id, accepted, not_accepted}`, where the lists contain node names.

use std::time::Duration;

use clap::{Args, Subcommand};
use dfs_admin_views::{
    connection::Connection,
    error::CliError,
    format::{bytes, escape, format_duration_ms, format_utc, hex, pluralize, pluralize_with_verb},
    node_state::{serialize_state, state_name},
};
use dfs_proto::{
    convert,
    v1::{self, NodeState, ScrubState},
};
use dfs_types::{
    ErrorCode,
    disk_report::{ScrubAction, ScrubPass},
};
use serde::Serialize;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::{context::Context, help::examples, output::Output, table::Table};

/// How long to wait for all nodes to accept a command: enough for several heartbeats and a leader
/// change.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between polls for the nodes that have accepted a command.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// `dfsctl scrub`.
#[derive(Args, Debug)]
pub struct ScrubArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: ScrubCommand,
}

/// Subcommands of `dfsctl scrub`.
#[derive(Subcommand, Debug)]
pub enum ScrubCommand {
    /// Show the progress, rate, ETA and findings of each disk
    #[command(after_help = examples!["dfsctl scrub status"])]
    Status(NodeList),
    /// Start a full pass now
    #[command(after_help = examples!["dfsctl scrub start storage-1 storage-2"])]
    Start(NodeList),
    /// Pause scrubbing until it is resumed, even across restarts
    #[command(after_help = examples!["dfsctl scrub pause"])]
    Pause(NodeList),
    /// Resume a paused scrub
    #[command(after_help = examples!["dfsctl scrub resume storage-2"])]
    Resume(NodeList),
}

/// Selects storage nodes.
#[derive(Args, Debug)]
pub struct NodeList {
    /// Names of storage nodes [default: all]
    #[arg(value_name = "NODE")]
    pub nodes: Vec<String>,
}

pub(crate) fn run(context: &Context, args: &ScrubArgs) -> Result<(), CliError> {
    let out = context.out;
    context.with_client(async |dfs| match &args.command {
        ScrubCommand::Status(selection) => {
            let nodes = fetch_nodes(dfs, selection).await?;
            out.print(&json!({ "nodes": nodes }), &lines(&nodes))
        }
        ScrubCommand::Start(nodes) => control(out, dfs, ScrubAction::Start, nodes).await,
        ScrubCommand::Pause(nodes) => control(out, dfs, ScrubAction::Pause, nodes).await,
        ScrubCommand::Resume(nodes) => control(out, dfs, ScrubAction::Resume, nodes).await,
    })
}

/// A storage node with its disks.
#[derive(Serialize)]
struct ScrubNodeView {
    #[serde(skip)]
    id: u32,
    #[serde(rename = "node")]
    name: String,
    #[serde(serialize_with = "serialize_state")]
    state: NodeState,
    reported: u64,
    #[serde(skip)]
    accepted_command: u64,
    #[serde(skip)]
    pending_command: u64,
    disks: Vec<ScrubDiskView>,
}

impl From<v1::ScrubNode> for ScrubNodeView {
    fn from(wire: v1::ScrubNode) -> Self {
        Self {
            state: wire.state(),
            id: wire.node_id,
            name: wire.name,
            reported: wire.pending_verifications,
            accepted_command: wire.applied_command,
            pending_command: wire.pending_command,
            disks: wire.disks.into_iter().map(Into::into).collect(),
        }
    }
}

#[derive(Serialize)]
struct ScrubDiskView {
    disk_id: String,
    path: String,
    failed: bool,
    reason: Option<String>,
    scrub: &'static str,
    started_ns: i64,
    chunks: u64,
    bytes: u64,
    bad: u64,
    done: f64,
    bytes_per_s: u64,
    eta_ms: Option<u64>,
    next_ns: i64,
    last: Option<ScrubPass>,
    quarantined_replicas: u64,
    quarantined_bytes: u64,
}

impl From<v1::DiskReport> for ScrubDiskView {
    fn from(disk: v1::DiskReport) -> Self {
        let scrub = disk.scrub.unwrap_or_default();
        Self {
            disk_id: hex(&disk.disk_id),
            path: disk.path,
            failed: disk.failed,
            reason: disk.failed.then_some(disk.reason),
            scrub: match scrub.state() {
                ScrubState::Unspecified | ScrubState::Off => "off",
                ScrubState::Waiting => "waiting",
                ScrubState::Running => "running",
                ScrubState::Paused => "paused",
            },
            started_ns: scrub.started_ns,
            chunks: scrub.chunks,
            bytes: scrub.bytes,
            bad: scrub.corrupt,
            done: scrub.progress,
            bytes_per_s: scrub.bytes_per_s as u64,
            eta_ms: scrub.eta_ms,
            next_ns: scrub.next_ns,
            last: scrub.last.map(Into::into),
            quarantined_replicas: disk.quarantined_replicas,
            quarantined_bytes: disk.quarantined_bytes,
        }
    }
}

impl ScrubDiskView {
    /// A cell that has a value only during a pass.
    fn while_running(&self, cell: String) -> String {
        if self.started_ns == 0 {
            "-".to_owned()
        } else {
            cell
        }
    }
}

/// The current state of the selected nodes.
async fn fetch_nodes(
    dfs: &Connection,
    selection: &NodeList,
) -> Result<Vec<ScrubNodeView>, CliError> {
    let response = dfs.admin().send(v1::ScrubStatusRequest {}).await?;
    let all: Vec<ScrubNodeView> = response.nodes.into_iter().map(Into::into).collect();
    if let Some(unknown) = selection
        .nodes
        .iter()
        .find(|word| !all.iter().any(|node| node.name == **word))
    {
        return Err(
            CliError::not_found(format!("there is no storage node {unknown}"))
                .hint("`dfsctl node list` shows the names"),
        );
    }
    let is_selected = |node: &ScrubNodeView| {
        if selection.nodes.is_empty() {
            node.state != NodeState::Decommissioned
        } else {
            selection.nodes.contains(&node.name)
        }
    };
    Ok(all.into_iter().filter(is_selected).collect())
}

fn lines(nodes: &[ScrubNodeView]) -> Vec<String> {
    let disks: Vec<_> = nodes
        .iter()
        .flat_map(|node| node.disks.iter().map(move |disk| (node, disk)))
        .collect();
    let mut lines = Table::new(&disks)
        .left("STORAGE", |(node, _)| escape(&node.name))
        .left("DISK", |(_, disk)| escape(&disk.path))
        .left("SCRUB", |(_, disk)| match disk.scrub {
            _ if disk.failed => "DISK FAILED".to_owned(),
            "waiting" => format!("next {}", format_utc(disk.next_ns)),
            state => state.to_owned(),
        })
        .right("DONE", |(_, disk)| {
            disk.while_running(format!("{:.1} %", disk.done * 100.0))
        })
        .right("RATE", |(_, disk)| {
            disk.while_running(format!("{}/s", bytes(disk.bytes_per_s)))
        })
        .right("ETA", |(_, disk)| {
            disk.eta_ms.map_or("-".into(), format_duration_ms)
        })
        .right("BAD", |(_, disk)| disk.while_running(disk.bad.to_string()))
        .left("LAST FULL PASS (UTC)", |(_, disk)| {
            disk.last.map_or("-".into(), describe_pass)
        })
        .right("QUARANTINE", |(_, disk)| {
            let size = bytes(disk.quarantined_bytes);
            format!("{} ({size})", disk.quarantined_replicas)
        })
        .lines();
    for node in nodes {
        let name = escape(&node.name);
        if node.disks.is_empty() {
            lines.push(format!(
                "{name} ({}) has not reported its disks yet",
                state_name(node.state)
            ));
        }
        if node.reported > 0 {
            let replicas = pluralize_with_verb(node.reported, "replica");
            lines.push(format!(
                "{name}: {replicas} reported as corrupt and awaiting verification"
            ));
        }
    }
    lines
}

fn describe_pass(pass: ScrubPass) -> String {
    let chunks = pluralize(pass.chunks, "chunk");
    format!("{}, {chunks}, {} bad", format_utc(pass.ended_ns), pass.bad)
}

async fn control(
    out: Output,
    dfs: &Connection,
    action: ScrubAction,
    selection: &NodeList,
) -> Result<(), CliError> {
    let (command_id, accepted, remaining) = send_command(dfs, action, selection).await?;
    let accepted: Vec<&str> = accepted.iter().map(|node| node.name.as_str()).collect();
    let not_accepted: Vec<&str> = remaining.iter().map(|node| node.name.as_str()).collect();
    let verb = match action {
        ScrubAction::Start => "started",
        ScrubAction::Pause => "paused",
        ScrubAction::Resume => "resumed",
    };
    let text = format!("{verb} scrubbing on {}", escape(&accepted.join(", ")));
    let view =
        json!({ "command_id": command_id, "accepted": accepted, "not_accepted": not_accepted });
    out.print(&view, (!accepted.is_empty()).then_some(text).as_slice())?;
    if remaining.is_empty() {
        return Ok(());
    }
    // Dead nodes were not waited for.
    let timeout_text = if remaining.iter().all(|node| node.state == NodeState::Dead) {
        String::new()
    } else {
        format!(" within {} s", COMMAND_TIMEOUT.as_secs())
    };
    let remaining: Vec<String> = remaining
        .iter()
        .map(|n| format!("{} ({})", escape(&n.name), state_name(n.state)))
        .collect();
    Err(CliError::incomplete(format!(
        "the command was not accepted{timeout_text} by {}",
        remaining.join(", ")
    ))
    .hint(
        "a node accepts the command with its next heartbeat, unless the metadata leader \
             changes first",
    ))
}

/// Sends the command and waits until the nodes accept it. Returns the command id, the nodes that
/// accepted it, and those that did not.
async fn send_command(
    dfs: &Connection,
    action: ScrubAction,
    selection: &NodeList,
) -> Result<(u64, Vec<ScrubNodeView>, Vec<ScrubNodeView>), CliError> {
    let ids: Vec<u32> = fetch_nodes(dfs, selection)
        .await?
        .iter()
        .filter(|node| node.state != NodeState::Decommissioned)
        .map(|n| n.id)
        .collect();
    // An empty list would address all nodes.
    if ids.is_empty() {
        return Err(CliError::from_code(
            ErrorCode::InvalidArgument,
            "there is no storage node to send the command to",
        )
        .hint("the selected nodes have been removed from the cluster"));
    }
    let request = |node_ids| v1::ControlScrubRequest {
        action: convert::disk::scrub_action_to_wire(action).into(),
        node_ids,
    };
    let command_id = dfs.admin().send(request(ids.clone())).await?.seq;
    let mut pending_command_id = command_id;
    let deadline = Instant::now() + COMMAND_TIMEOUT;
    loop {
        let nodes: Vec<ScrubNodeView> = fetch_nodes(dfs, selection)
            .await?
            .into_iter()
            .filter(|node| ids.contains(&node.id))
            .collect();
        let (accepted, remaining): (Vec<_>, Vec<_>) = nodes
            .into_iter()
            .partition(|node| node.accepted_command >= command_id);
        // A dead node accepts nothing, so waiting for it is pointless.
        if remaining.iter().all(|node| node.state == NodeState::Dead) || Instant::now() >= deadline
        {
            return Ok((command_id, accepted, remaining));
        }
        // A new leader does not know the command, so it is resent to the remaining nodes. The
        // resent command gets a larger id, so a node that accepts it passes the comparison with
        // `command_id` above.
        if remaining
            .iter()
            .all(|node| node.pending_command != pending_command_id)
        {
            let waiting: Vec<u32> = remaining.iter().map(|node| node.id).collect();
            pending_command_id = dfs.admin().send(request(waiting)).await?.seq;
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn each_disk_is_one_row() {
        let disk = |failed| v1::DiskReport {
            path: "/d\n".into(),
            failed,
            reason: "EIO".into(),
            quarantined_replicas: 2,
            quarantined_bytes: 8 << 20,
            scrub: Some(v1::ScrubReport {
                state: ScrubState::Running.into(),
                started_ns: 1,
                progress: 0.25,
                corrupt: 2,
                eta_ms: Some(90_000),
                last: Some(v1::ScrubPass {
                    corrupt: 3,
                    ..Default::default()
                }),
                ..Default::default()
            }),
            ..Default::default()
        };
        let node = |disks| {
            ScrubNodeView::from(v1::ScrubNode {
                name: "s".into(),
                pending_verifications: 1,
                disks,
                ..Default::default()
            })
        };
        let text = lines(&[node(vec![disk(false), disk(true)]), node(vec![])]).join("\n");
        for word in [
            "25.0 %",
            "90 s",
            "2 (8.0 MiB)",
            "running",
            "DISK FAILED",
            "has not reported",
            "1 replica is reported",
            "/d\\n",
        ] {
            assert!(text.contains(word), "{word}: {text}");
        }
        let json = json!(ScrubDiskView::from(disk(true)));
        assert_eq!(json["last"]["bad"], 3);
        assert_eq!(
            (&json["failed"], &json["reason"], &json["scrub"]),
            (&json!(true), &json!("EIO"), &json!("running"))
        );
    }
}
