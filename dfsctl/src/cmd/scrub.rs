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
use dfs_common::{
    ErrorCode,
    disk_report::{DiskReport, ScrubAction, ScrubPass, ScrubState},
    node::NodeState,
};
use dfs_proto::{convert, v1};
use serde::Serialize;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::{
    connection::Connection,
    context::Context,
    error::CliError,
    format::format_duration_ms,
    format::{Align, Table, bytes, escape, format_utc, pluralize, pluralize_with_verb},
    help::examples,
};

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

pub(super) fn run(context: &Context, args: &ScrubArgs) -> Result<(), CliError> {
    match &args.command {
        ScrubCommand::Status(nodes) => status(context, nodes),
        ScrubCommand::Start(nodes) => run_command(context, ScrubAction::Start, nodes),
        ScrubCommand::Pause(nodes) => run_command(context, ScrubAction::Pause, nodes),
        ScrubCommand::Resume(nodes) => run_command(context, ScrubAction::Resume, nodes),
    }
}

/// A storage node with its disks.
struct ScrubNode {
    id: u32,
    name: String,
    state: NodeState,
    reported: u64,
    accepted_command: u64,
    pending_command: u64,
    disks: Vec<DiskReport>,
}

impl TryFrom<v1::ScrubNode> for ScrubNode {
    type Error = CliError;

    fn try_from(wire: v1::ScrubNode) -> Result<Self, CliError> {
        let malformed =
            |error: dfs_proto::status::RpcError| CliError::from_code(error.code, error.message);
        Ok(Self {
            id: wire.node_id,
            name: wire.name,
            state: convert::state(wire.state).map_err(malformed)?,
            reported: wire.pending_verifications,
            accepted_command: wire.applied_command,
            pending_command: wire.pending_command,
            disks: wire
                .disks
                .into_iter()
                .map(TryInto::try_into)
                .collect::<Result<_, _>>()
                .map_err(malformed)?,
        })
    }
}

/// The current state of the selected nodes.
async fn fetch_nodes(dfs: &Connection, selection: &NodeList) -> Result<Vec<ScrubNode>, CliError> {
    let all = dfs
        .admin()
        .scrub_status()
        .await?
        .nodes
        .into_iter()
        .map(ScrubNode::try_from)
        .collect::<Result<Vec<_>, _>>()?;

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
    let is_selected = |node: &ScrubNode| {
        if selection.nodes.is_empty() {
            node.state != NodeState::Decommissioned
        } else {
            selection.nodes.contains(&node.name)
        }
    };
    Ok(all.into_iter().filter(is_selected).collect())
}

fn status(context: &Context, selection: &NodeList) -> Result<(), CliError> {
    let nodes = context.with_client(async |dfs| fetch_nodes(dfs, selection).await)?;
    if context.out.json {
        return context
            .out
            .print_json(&json!({ "nodes": nodes.iter().map(NodeJson::new).collect::<Vec<_>>() }));
    }
    context.out.lines(&lines(&nodes))
}

fn lines(nodes: &[ScrubNode]) -> Vec<String> {
    let mut table = Table::new(&[
        ("STORAGE", Align::Left),
        ("DISK", Align::Left),
        ("SCRUB", Align::Left),
        ("DONE", Align::Right),
        ("RATE", Align::Right),
        ("ETA", Align::Right),
        ("BAD", Align::Right),
        ("LAST FULL PASS (UTC)", Align::Left),
        ("QUARANTINE", Align::Right),
    ]);
    for node in nodes {
        for disk in &node.disks {
            table.row(disk_row(node, disk));
        }
    }
    let mut lines = table.lines();
    for node in nodes {
        let name = escape(node.name.as_bytes());
        if node.disks.is_empty() {
            lines.push(format!(
                "{name} ({}) has not reported its disks yet",
                node.state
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

fn disk_row(node: &ScrubNode, disk: &DiskReport) -> Vec<String> {
    let scrub = &disk.scrub;
    let is_running = scrub.started_ns != 0;
    let state_text = match scrub.state {
        _ if disk.failure.is_some() => "DISK FAILED".to_owned(),
        ScrubState::Waiting => format!("next {}", format_utc(scrub.next_ns)),
        state => state_name(state).to_owned(),
    };
    let last = scrub.last.map_or_else(
        || "-".to_owned(),
        |pass| {
            format!(
                "{}, {}, {} bad",
                format_utc(pass.ended_ns),
                pluralize(pass.chunks, "chunk"),
                pass.bad
            )
        },
    );
    let when_running = |text: String| if is_running { text } else { "-".to_owned() };
    vec![
        escape(node.name.as_bytes()),
        escape(disk.path.as_bytes()),
        state_text,
        when_running(format!("{:.1} %", scrub.progress * 100.0)),
        when_running(format!("{}/s", bytes(scrub.bytes_per_s as u64))),
        scrub.eta_ms.map_or_else(|| "-".into(), format_duration_ms),
        when_running(scrub.corrupt.to_string()),
        last,
        format!("{} ({})", disk.quarantined.0, bytes(disk.quarantined.1)),
    ]
}

fn state_name(state: ScrubState) -> &'static str {
    match state {
        ScrubState::Off => "off",
        ScrubState::Waiting => "waiting",
        ScrubState::Running => "running",
        ScrubState::Paused => "paused",
    }
}

/// A node in the output of `scrub status --json`.
#[derive(Serialize)]
struct NodeJson<'a> {
    node: &'a str,
    state: String,
    reported: u64,
    disks: Vec<DiskJson<'a>>,
}

impl<'a> NodeJson<'a> {
    fn new(node: &'a ScrubNode) -> Self {
        Self {
            node: &node.name,
            state: node.state.to_string(),
            reported: node.reported,
            disks: node.disks.iter().map(DiskJson::new).collect(),
        }
    }
}

#[derive(Serialize)]
struct DiskJson<'a> {
    disk_id: String,
    path: &'a str,
    failed: bool,
    reason: Option<&'a str>,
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

impl<'a> DiskJson<'a> {
    fn new(disk: &'a DiskReport) -> Self {
        let scrub = &disk.scrub;
        Self {
            disk_id: disk.id.to_string(),
            path: &disk.path,
            failed: disk.failure.is_some(),
            reason: disk.failure.as_deref(),
            scrub: state_name(scrub.state),
            started_ns: scrub.started_ns,
            chunks: scrub.chunks,
            bytes: scrub.bytes,
            bad: scrub.corrupt,
            done: scrub.progress,
            bytes_per_s: scrub.bytes_per_s as u64,
            eta_ms: scrub.eta_ms,
            next_ns: scrub.next_ns,
            last: scrub.last,
            quarantined_replicas: disk.quarantined.0,
            quarantined_bytes: disk.quarantined.1,
        }
    }
}

fn run_command(
    context: &Context,
    action: ScrubAction,
    selection: &NodeList,
) -> Result<(), CliError> {
    let (command_id, accepted, remaining) =
        context.with_client(async |dfs| send_command(dfs, action, selection).await)?;
    let names = |nodes: &[ScrubNode]| {
        nodes
            .iter()
            .map(|node| node.name.clone())
            .collect::<Vec<_>>()
    };
    if context.out.json {
        context.out.print_json(
            &json!({ "command_id": command_id, "accepted": names(&accepted), "not_accepted": names(&remaining) }),
        )?;
    } else {
        let action_text = match action {
            ScrubAction::Start => "started scrubbing",
            ScrubAction::Pause => "paused scrubbing",
            ScrubAction::Resume => "resumed scrubbing",
        };
        let accepted_names: Vec<String> = accepted
            .iter()
            .map(|node| escape(node.name.as_bytes()))
            .collect();
        if !accepted_names.is_empty() {
            context
                .out
                .line(format!("{action_text} on {}", accepted_names.join(", ")))?;
        }
    }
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
        .map(|n| format!("{} ({})", escape(n.name.as_bytes()), n.state))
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
) -> Result<(u64, Vec<ScrubNode>, Vec<ScrubNode>), CliError> {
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
    let command_id = dfs.admin().control_scrub(action, &ids).await?;
    let mut pending_command_id = command_id;
    let deadline = Instant::now() + COMMAND_TIMEOUT;
    loop {
        let nodes: Vec<ScrubNode> = fetch_nodes(dfs, selection)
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
        // A new leader does not know the command, so it is resent to the remaining nodes. A new
        // leader assigns larger ids.
        if remaining
            .iter()
            .all(|node| node.pending_command != pending_command_id)
        {
            let waiting: Vec<u32> = remaining.iter().map(|node| node.id).collect();
            pending_command_id = dfs.admin().control_scrub(action, &waiting).await?;
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use dfs_common::{Uuid, disk_report::ScrubReport};

    use super::*;

    #[test]
    fn each_disk_is_one_row() {
        let disk = |failure: Option<&str>, scrub| DiskReport {
            id: Uuid([1; 16]),
            path: "/d\n".into(),
            failure: failure.map(Into::into),
            read_only: false,
            capacity_bytes: 0,
            used_bytes: 0,
            chunk_count: 0,
            quarantined: (2, 8 << 20),
            file_system: None,
            sync_latency_ms: 0,
            scrub,
        };
        let id = 1;
        let accepted_command = 0;
        let pending_command = 0;
        let reported = 1;
        let node = |disks| ScrubNode {
            id,
            name: "s".into(),
            state: NodeState::Alive,
            reported,
            accepted_command,
            pending_command,
            disks,
        };
        let running = ScrubReport {
            state: ScrubState::Running,
            started_ns: 1,
            progress: 0.25,
            corrupt: 2,
            eta_ms: Some(90_000),
            ..ScrubReport::default()
        };
        let text = lines(&[
            node(vec![disk(None, running), disk(Some("EIO"), running)]),
            node(vec![]),
        ])
        .join("\n");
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
        let json = json!(DiskJson::new(&disk(Some("EIO"), running)));
        assert_eq!(
            (&json["failed"], &json["reason"], &json["scrub"]),
            (&json!(true), &json!("EIO"), &json!("running"))
        );
    }
}
