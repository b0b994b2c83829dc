//! Background verification of stored data: `scrub status`, `start`, `pause` and `resume`.
//!
//! JSON: `status` prints `{nodes: [{node_id, node, state, reported, disks: [{disk_id, path, failed,
//! reason, scrub, started_ns, chunks, bytes, bad, done, bytes_per_s, eta_ms, next_ns, last,
//! quarantined_replicas, quarantined_bytes}]}]}`. `scrub` is `off`, `waiting`, `running` or
//! `paused`; `reported` is the number of replicas that were reported as corrupt and await
//! verification; `last` is `null` or `{started_ns, ended_ns, chunks, bytes, bad}`. The other
//! subcommands print `{command_id, accepted, not_accepted}`, where the lists contain node names.

use std::time::Duration;

use clap::{Args, Subcommand};
use dfs_client::Client;
use dfs_common::{
    ErrorCode,
    disk_report::{DiskReport, ScrubAction, ScrubPass, ScrubState},
};
use dfs_proto::{convert, v1};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::{
    context::Context,
    error::CliError,
    format::{Align, Table, bytes, counted, counted_is, escape, format_utc},
    health::seconds,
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
    state: String,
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
            state: convert::state(wire.state)
                .map_or_else(|_| "unknown".into(), |state| state.to_string()),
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
async fn fetch_nodes(dfs: &Client, wanted: &NodeList) -> Result<Vec<ScrubNode>, CliError> {
    let all = dfs
        .scrub_status()
        .await?
        .nodes
        .into_iter()
        .map(ScrubNode::try_from)
        .collect::<Result<Vec<_>, _>>()?;
    let is_named =
        |node: &ScrubNode, word: &String| node.name == *word || node.id.to_string() == *word;
    if let Some(unknown) = wanted
        .nodes
        .iter()
        .find(|word| !all.iter().any(|node| is_named(node, word)))
    {
        return Err(
            CliError::not_found(format!("there is no storage node {unknown}"))
                .hint("`dfsctl node list` shows the names"),
        );
    }
    let is_selected = |node: &ScrubNode| {
        if wanted.nodes.is_empty() {
            node.state != "decommissioned"
        } else {
            wanted.nodes.iter().any(|word| is_named(node, word))
        }
    };
    Ok(all.into_iter().filter(is_selected).collect())
}

fn status(context: &Context, wanted: &NodeList) -> Result<(), CliError> {
    let nodes = context.with_client(async |dfs| fetch_nodes(dfs, wanted).await)?;
    if context.out.json {
        return context
            .out
            .print_json(&json!({ "nodes": nodes.iter().map(node_json).collect::<Vec<_>>() }));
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
            let copies = counted_is(node.reported, "replica");
            lines.push(format!(
                "{name}: {copies} reported as corrupt and awaiting verification"
            ));
        }
    }
    lines
}

fn disk_row(node: &ScrubNode, disk: &DiskReport) -> Vec<String> {
    let scrub = &disk.scrub;
    let is_running = scrub.started_ns != 0;
    let what = match scrub.state {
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
                counted(pass.chunks, "chunk"),
                pass.bad
            )
        },
    );
    let when_running = |text: String| if is_running { text } else { "-".to_owned() };
    vec![
        escape(node.name.as_bytes()),
        escape(disk.path.as_bytes()),
        what,
        when_running(format!("{:.1} %", scrub.done * 100.0)),
        when_running(format!("{}/s", bytes(scrub.bytes_per_s as u64))),
        scrub.eta_ms.map_or_else(|| "-".into(), seconds),
        when_running(scrub.bad.to_string()),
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

fn node_json(node: &ScrubNode) -> Value {
    json!({
        "node_id": node.id,
        "node": node.name,
        "state": node.state,
        "reported": node.reported,
        "disks": node.disks.iter().map(disk_json).collect::<Vec<_>>(),
    })
}

fn disk_json(disk: &DiskReport) -> Value {
    let scrub = &disk.scrub;
    let pass = |pass: ScrubPass| {
        json!({
            "started_ns": pass.started_ns, "ended_ns": pass.ended_ns, "chunks": pass.chunks, "bytes": pass.bytes,
            "bad": pass.bad,
        })
    };
    json!({
        "disk_id": disk.id.to_string(),
        "path": disk.path,
        "failed": disk.failure.is_some(),
        "reason": disk.failure,
        "scrub": state_name(scrub.state),
        "started_ns": scrub.started_ns,
        "chunks": scrub.chunks,
        "bytes": scrub.bytes,
        "bad": scrub.bad,
        "done": scrub.done,
        "bytes_per_s": scrub.bytes_per_s as u64,
        "eta_ms": scrub.eta_ms,
        "next_ns": scrub.next_ns,
        "last": scrub.last.map(pass),
        "quarantined_replicas": disk.quarantined.0,
        "quarantined_bytes": disk.quarantined.1,
    })
}

fn run_command(context: &Context, verb: ScrubAction, wanted: &NodeList) -> Result<(), CliError> {
    let (number, accepted, left) =
        context.with_client(async |dfs| send_command(dfs, verb, wanted).await)?;
    let names = |nodes: &[ScrubNode]| {
        nodes
            .iter()
            .map(|node| node.name.clone())
            .collect::<Vec<_>>()
    };
    if context.out.json {
        context.out.print_json(
            &json!({ "command_id": number, "accepted": names(&accepted), "not_accepted": names(&left) }),
        )?;
    } else {
        let what = match verb {
            ScrubAction::Start => "started scrubbing",
            ScrubAction::Pause => "paused scrubbing",
            ScrubAction::Resume => "resumed scrubbing",
        };
        let told: Vec<String> = accepted
            .iter()
            .map(|node| escape(node.name.as_bytes()))
            .collect();
        if !told.is_empty() {
            context.out.line(format!("{what} on {}", told.join(", ")))?;
        }
    }
    if left.is_empty() {
        return Ok(());
    }
    // Dead nodes were not waited for.
    let within = if left.iter().all(|node| node.state == "dead") {
        String::new()
    } else {
        format!(" within {} s", COMMAND_TIMEOUT.as_secs())
    };
    let left: Vec<String> = left
        .iter()
        .map(|n| format!("{} ({})", escape(n.name.as_bytes()), n.state))
        .collect();
    Err(CliError::incomplete(format!(
        "the command was not accepted{within} by {}",
        left.join(", ")
    ))
    .hint(
        "a node accepts the command with its next heartbeat, unless the metadata leader \
             changes first",
    ))
}

/// Sends the command and waits until the nodes accept it. Returns the command id, the nodes that
/// accepted it, and those that did not.
async fn send_command(
    dfs: &Client,
    verb: ScrubAction,
    wanted: &NodeList,
) -> Result<(u64, Vec<ScrubNode>, Vec<ScrubNode>), CliError> {
    let ids: Vec<u32> = fetch_nodes(dfs, wanted)
        .await?
        .iter()
        .filter(|node| node.state != "decommissioned")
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
    let number = dfs.control_scrub(verb, &ids).await?;
    let mut pending = number;
    let deadline = Instant::now() + COMMAND_TIMEOUT;
    loop {
        let nodes: Vec<ScrubNode> = fetch_nodes(dfs, wanted)
            .await?
            .into_iter()
            .filter(|node| ids.contains(&node.id))
            .collect();
        let (accepted, left): (Vec<_>, Vec<_>) = nodes
            .into_iter()
            .partition(|node| node.accepted_command >= number);
        // A dead node accepts nothing, so waiting for it is pointless.
        if left.iter().all(|node| node.state == "dead") || Instant::now() >= deadline {
            return Ok((number, accepted, left));
        }
        // A new leader does not know the command, so it is resent to the remaining nodes. A new
        // leader assigns larger ids.
        if left.iter().all(|node| node.pending_command != pending) {
            let waiting: Vec<u32> = left.iter().map(|node| node.id).collect();
            pending = dfs.control_scrub(verb, &waiting).await?;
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
            capacity_bytes: 0,
            used_bytes: 0,
            chunk_count: 0,
            quarantined: (2, 8 << 20),
            scrub,
        };
        let id = 1;
        let accepted_command = 0;
        let pending_command = 0;
        let reported = 1;
        let node = |disks| ScrubNode {
            id,
            name: "s".into(),
            state: "alive".into(),
            reported,
            accepted_command,
            pending_command,
            disks,
        };
        let running = ScrubReport {
            state: ScrubState::Running,
            started_ns: 1,
            done: 0.25,
            bad: 2,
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
            "2 (8.00 MiB)",
            "running",
            "DISK FAILED",
            "has not reported",
            "1 replica is reported",
            "/d\\n",
        ] {
            assert!(text.contains(word), "{word}: {text}");
        }
        let json = disk_json(&disk(Some("EIO"), running));
        assert_eq!(
            (&json["failed"], &json["reason"], &json["scrub"]),
            (&json!(true), &json!("EIO"), &json!("running"))
        );
    }
}
