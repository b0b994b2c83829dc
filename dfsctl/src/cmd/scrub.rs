//! Verification of stored data: `scrub status`, `scrub start`, `scrub pause`, `scrub resume`.
//!
//! JSON: `status` prints `{nodes: [{node_id, node, state, reported, disks: [{disk_id, path, failed, reason, scrub,
//! started_ns, chunks, bytes, bad, done, bytes_per_s, eta_ms, next_ns, last, quarantined_copies,
//! quarantined_bytes}]}]}`. `scrub` is `off`, `waiting`, `running` or `paused`; `reported` is the number of copies that
//! were reported as bad and wait to be verified; `last` is `null` or `{started_ns, ended_ns, chunks, bytes, bad}`. The
//! other verbs print `{order, taken, not_taken}`, where the lists contain names of nodes.

use std::time::Duration;

use clap::{Args, Subcommand};
use dfs_client::Dfs;
use dfs_common::{
    ErrorCode,
    disk::{DiskReport, ScrubPass, ScrubState, ScrubVerb},
};
use dfs_proto::{convert, v1};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::{
    context::Context,
    failure::Failure,
    health::seconds,
    text::{Align, Table, bytes, counted, escape, utc},
};

/// Longest wait until all nodes have accepted an order: enough for several heartbeats and a change of leader.
const ORDER_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between requests to the leader for the nodes that have accepted an order.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// `dfsctl scrub`.
#[derive(Args, Debug)]
#[command(long_about = "\
Watch and control the scrub, which verifies stored data

Each storage node regularly reads every chunk on its disks in full, in the background (see its option --scrub-interval).
A bad copy is moved to the directory `quarantine` of its data directory and replaced from a good one.")]
pub struct Scrub {
    /// What to do.
    #[command(subcommand)]
    pub verb: Verb,
}

/// What to do about scrubs.
#[derive(Subcommand, Debug)]
pub enum Verb {
    /// Show the progress, speed, expected end and findings for each disk
    Status(Nodes),
    /// Start a full pass now
    Start(Nodes),
    /// Pause until `resume`, even if the storage nodes restart
    Pause(Nodes),
    /// Continue where `pause` stopped
    Resume(Nodes),
}

/// Which nodes are meant.
#[derive(Args, Debug)]
pub struct Nodes {
    /// Names or numbers of storage nodes [default: all]
    #[arg(value_name = "NODE")]
    pub nodes: Vec<String>,
}

pub(super) fn run(context: &Context, args: &Scrub) -> Result<(), Failure> {
    match &args.verb {
        Verb::Status(nodes) => status(context, nodes),
        Verb::Start(nodes) => order(context, ScrubVerb::Start, nodes),
        Verb::Pause(nodes) => order(context, ScrubVerb::Pause, nodes),
        Verb::Resume(nodes) => order(context, ScrubVerb::Resume, nodes),
    }
}

/// A storage node with its disks.
struct Node {
    id: u32,
    name: String,
    state: String,
    reported: u64,
    order_taken: u64,
    order_pending: u64,
    disks: Vec<DiskReport>,
}

impl TryFrom<v1::ScrubNode> for Node {
    type Error = Failure;

    fn try_from(wire: v1::ScrubNode) -> Result<Self, Failure> {
        let malformed = |error: dfs_proto::status::RpcError| Failure::of(error.code, error.message);
        Ok(Self {
            id: wire.node_id,
            name: wire.name,
            state: convert::state(wire.state)
                .map_or_else(|_| "unknown".into(), |state| state.to_string()),
            reported: wire.checks,
            order_taken: wire.order_taken,
            order_pending: wire.order_pending,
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
async fn ask(dfs: &Dfs, wanted: &Nodes) -> Result<Vec<Node>, Failure> {
    let all = dfs
        .scrub_status()
        .await?
        .nodes
        .into_iter()
        .map(Node::try_from)
        .collect::<Result<Vec<_>, _>>()?;
    let is_meant = |node: &Node, word: &String| node.name == *word || node.id.to_string() == *word;
    if let Some(unknown) = wanted
        .nodes
        .iter()
        .find(|word| !all.iter().any(|node| is_meant(node, word)))
    {
        return Err(
            Failure::not_found(format!("there is no storage node {unknown}"))
                .hint("`dfsctl nodes` lists them; write a name or a number"),
        );
    }
    let is_asked = |node: &Node| {
        if wanted.nodes.is_empty() {
            node.state != "decommissioned"
        } else {
            wanted.nodes.iter().any(|word| is_meant(node, word))
        }
    };
    Ok(all.into_iter().filter(is_asked).collect())
}

fn status(context: &Context, wanted: &Nodes) -> Result<(), Failure> {
    let nodes = context.with_dfs(async |dfs| ask(dfs, wanted).await)?;
    if context.out.json {
        return context
            .out
            .value(&json!({ "nodes": nodes.iter().map(node_json).collect::<Vec<_>>() }));
    }
    context.out.lines(&lines(&nodes))
}

fn lines(nodes: &[Node]) -> Vec<String> {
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
                "{name} ({}): no report about its disks yet",
                node.state
            ));
        }
        if node.reported > 0 {
            let copies = if node.reported == 1 {
                "1 copy".into()
            } else {
                format!("{} copies", node.reported)
            };
            lines.push(format!(
                "{name}: {copies} reported as bad wait to be verified"
            ));
        }
    }
    lines
}

fn disk_row(node: &Node, disk: &DiskReport) -> Vec<String> {
    let scrub = &disk.scrub;
    let is_under_way = scrub.started_ns != 0;
    let what = match scrub.state {
        _ if disk.failure.is_some() => "DISK FAILED".to_owned(),
        ScrubState::Waiting => format!("next {}", utc(scrub.next_ns)),
        state => state_name(state).to_owned(),
    };
    let last = scrub.last.map_or_else(
        || "-".to_owned(),
        |pass| {
            format!(
                "{}, {}, {} bad",
                utc(pass.ended_ns),
                counted(pass.chunks, "chunk"),
                pass.bad
            )
        },
    );
    let when_running = |text: String| if is_under_way { text } else { "-".to_owned() };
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

fn node_json(node: &Node) -> Value {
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
        "quarantined_copies": disk.quarantined.0,
        "quarantined_bytes": disk.quarantined.1,
    })
}

fn order(context: &Context, verb: ScrubVerb, wanted: &Nodes) -> Result<(), Failure> {
    let (number, taken, left) = context.with_dfs(async |dfs| give(dfs, verb, wanted).await)?;
    let names = |nodes: &[Node]| {
        nodes
            .iter()
            .map(|node| node.name.clone())
            .collect::<Vec<_>>()
    };
    if context.out.json {
        context.out.value(
            &json!({ "order": number, "taken": names(&taken), "not_taken": names(&left) }),
        )?;
    } else {
        let what = match verb {
            ScrubVerb::Start => "scrub started",
            ScrubVerb::Pause => "scrub paused",
            ScrubVerb::Resume => "scrub resumed",
        };
        let told: Vec<String> = taken
            .iter()
            .map(|node| escape(node.name.as_bytes()))
            .collect();
        if !told.is_empty() {
            context.out.line(format!("{what}: {}", told.join(", ")))?;
        }
    }
    if left.is_empty() {
        return Ok(());
    }
    // There is no wait for dead nodes.
    let within = if left.iter().all(|node| node.state == "dead") {
        String::new()
    } else {
        format!(" within {} s", ORDER_TIMEOUT.as_secs())
    };
    let left: Vec<String> = left
        .iter()
        .map(|n| format!("{} ({})", escape(n.name.as_bytes()), n.state))
        .collect();
    Err(
        Failure::incomplete(format!("not accepted{within} by {}", left.join(", "))).hint(
            "the node accepts it when it reports again, unless the metadata leader changes first",
        ),
    )
}

/// Sends the order and waits until the nodes accept it. Returns the number of the order, the nodes that accepted it,
/// and those that did not.
async fn give(
    dfs: &Dfs,
    verb: ScrubVerb,
    wanted: &Nodes,
) -> Result<(u64, Vec<Node>, Vec<Node>), Failure> {
    let ids: Vec<u32> = ask(dfs, wanted)
        .await?
        .iter()
        .filter(|node| node.state != "decommissioned")
        .map(|n| n.id)
        .collect();
    // An empty list would address all nodes.
    if ids.is_empty() {
        return Err(Failure::of(
            ErrorCode::InvalidArgument,
            "there is no storage node to send this order to",
        )
        .hint("those that were named have been removed from the cluster"));
    }
    let number = dfs.order_scrub(verb, &ids).await?;
    let mut pending = number;
    let deadline = Instant::now() + ORDER_TIMEOUT;
    loop {
        let nodes: Vec<Node> = ask(dfs, wanted)
            .await?
            .into_iter()
            .filter(|node| ids.contains(&node.id))
            .collect();
        let (taken, left): (Vec<_>, Vec<_>) = nodes
            .into_iter()
            .partition(|node| node.order_taken >= number);
        // A dead node accepts nothing, so waiting for it is pointless.
        if left.iter().all(|node| node.state == "dead") || Instant::now() >= deadline {
            return Ok((number, taken, left));
        }
        // A new leader does not know the order, so it is sent again to the remaining nodes. The numbers of a new leader
        // are larger.
        if left.iter().all(|node| node.order_pending != pending) {
            let waiting: Vec<u32> = left.iter().map(|node| node.id).collect();
            pending = dfs.order_scrub(verb, &waiting).await?;
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use dfs_common::{Uuid, disk::ScrubReport};

    use super::*;

    #[test]
    fn a_disk_is_one_row_with_what_is_known() {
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
        let order_taken = 0;
        let order_pending = 0;
        let reported = 1;
        let node = |disks| Node {
            id,
            name: "s".into(),
            state: "alive".into(),
            reported,
            order_taken,
            order_pending,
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
            "no report",
            "1 copy reported",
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
