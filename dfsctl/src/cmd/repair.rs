//! Re-replication of lost replicas: `repair status`, `repair queue`, `repair now` and `repair
//! limits`.
//!
//! JSON: `status` prints the fields of `RepairProgress` and `ChunkCounts` (see admin.proto) and
//! `{limits, nodes, failures}`; `queue` prints `{total, end,
//! paths_incomplete, chunks}`; `now` prints `{backoffs_cleared, active_replicas, missing_replicas,
//! chunks}`; `limits` prints `{streams_per_node, streams_total, bytes_per_s}`, where 0 bytes per
//! second means no limit.
//!
//! A chunk is `{chunk_id, length, live, replication, nodes, state, source, target, failure, path}`,
//! where `state` is one of `next`, `running`, `grace`, `no_source`, `no_target`, `backoff`, `busy`,
//! `throttled` and `satisfied`. A failure is `{chunk_id, node, is_source, failures, ago_ms,
//! retry_in_ms, code, message}`. Nodes are given by name.

use std::{collections::BTreeMap, ffi::OsString};

use clap::{Args, Subcommand};
use dfs_common::{ChunkId, ErrorCode, FileKind, units::ByteSize};
use dfs_control::fsck::LayoutPager;
use dfs_proto::v1::{self, RepairWait};
use serde::Serialize;
use serde_json::json;

use crate::{
    connection::{Connection, stat_path},
    context::{Context, PathContext},
    error::CliError,
    format::format_duration_ms,
    format::{Align, Table, bytes, escape, hex, pluralize, pluralize_with_verb},
    help::examples,
    json::NameField,
    path::cluster_path,
};

/// Maximum number of failures to print.
const FAILURES_SHOWN: u32 = 20;
/// Note printed when the path lookup for a chunk was cut short.
pub(super) const PATHS_INCOMPLETE_NOTE: &str =
    "the search for paths was cut short, so a chunk without a path may still belong to a file";
/// Chunk ids per request.
const CHUNKS_PER_CALL: usize = 1024;

/// `dfsctl repair`.
#[derive(Args, Debug)]
pub struct RepairArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: RepairCommand,
}

/// Subcommands of `dfsctl repair`.
#[derive(Subcommand, Debug)]
pub enum RepairCommand {
    /// Show repair progress, rate, ETA and recent failures
    #[command(after_help = examples!["dfsctl repair status"])]
    Status,
    /// List under-replicated chunks, most endangered first, and why each one is waiting
    #[command(after_help = examples!["dfsctl repair queue --limit 100"])]
    Queue(QueueArgs),
    /// Retry failed repairs now, for one file or chunk or for all
    #[command(after_help = examples![
        "dfsctl repair now",
        "dfsctl repair now /datasets/train.parquet",
    ])]
    Now(NowArgs),
    /// Show or change the repair limits
    ///
    /// Chunks with one replica left get the same number of additional streams and are exempt from
    /// the rate limit. The limits are stored in the cluster.
    #[command(after_help = examples![
        "dfsctl repair limits",
        "dfsctl repair limits --streams 4 --rate 200M",
    ])]
    Limits(LimitsArgs),
}

/// `dfsctl repair queue`.
#[derive(Args, Debug)]
pub struct QueueArgs {
    /// Maximum number of chunks to show
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub limit: u32,
}

/// `dfsctl repair now`.
#[derive(Args, Debug)]
pub struct NowArgs {
    /// File path or chunk id [default: all chunks]
    #[arg(value_name = "PATH|CHUNK")]
    pub what: Option<OsString>,
}

/// `dfsctl repair limits`.
#[derive(Args, Debug)]
pub struct LimitsArgs {
    /// Concurrent transfers per storage node; small chunks share a stream
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub streams: Option<u32>,
    /// Concurrent transfers in the whole cluster
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=65536))]
    pub total: Option<u32>,
    /// Bytes per second across all storage nodes; 0 for no limit
    #[arg(long, value_name = "SIZE")]
    pub rate: Option<ByteSize>,
}

pub(super) fn run(context: &Context, args: &RepairArgs) -> Result<(), CliError> {
    match &args.command {
        RepairCommand::Status => status(context),
        RepairCommand::Queue(args) => queue(context, args),
        RepairCommand::Now(args) => now(context, args),
        RepairCommand::Limits(args) => limits(context, args),
    }
}

fn status(context: &Context) -> Result<(), CliError> {
    let (status, names) = context.with_client(async |dfs| {
        Ok((
            dfs.admin().repair_status(FAILURES_SHOWN).await?,
            NodeNames::fetch(dfs).await?,
        ))
    })?;
    if context.out.json {
        return context
            .out
            .print_json(&RepairStatusJson::new(&status, &names));
    }
    context.out.lines(&status_lines(&status, &names))
}

/// The output of `repair status --json`.
#[derive(Serialize)]
struct RepairStatusJson<'a> {
    #[serde(flatten)]
    progress: v1::RepairProgress,
    #[serde(flatten)]
    chunks: v1::ChunkCounts,
    limits: v1::RepairLimits,
    nodes: &'a [v1::RepairNode],
    failures: Vec<FailureJson<'a>>,
}

impl<'a> RepairStatusJson<'a> {
    fn new(status: &'a v1::RepairStatusResponse, names: &NodeNames) -> Self {
        Self {
            progress: status.progress.unwrap_or_default(),
            chunks: status.chunks.unwrap_or_default(),
            limits: status.limits.unwrap_or_default(),
            nodes: &status.nodes,
            failures: status
                .failures
                .iter()
                .map(|failure| FailureJson::new(failure, names))
                .collect(),
        }
    }
}

fn status_lines(status: &v1::RepairStatusResponse, names: &NodeNames) -> Vec<String> {
    let progress = status.progress.unwrap_or_default();
    let chunks = status.chunks.unwrap_or_default();
    let limits = status.limits.unwrap_or_default();
    let mut lines = vec![headline(&progress), String::new()];
    let mut details = Table::bare(&[Align::Left, Align::Left]);
    let mut row = |label: &str, value: String| details.row(vec![label.into(), value]);
    row("missing", pluralize(chunks.missing, "chunk"));
    row("endangered", pluralize(chunks.endangered, "chunk"));
    row(
        "degraded",
        pluralize(
            chunks.under_replicated - chunks.endangered.min(chunks.under_replicated),
            "chunk",
        ),
    );
    row(
        "running",
        format!(
            "{} ({} urgent), {}",
            pluralize(progress.active_replicas, "replica"),
            progress.active_urgent,
            bytes(progress.active_bytes)
        ),
    );
    row(
        "over-replicated",
        format!(
            "{}, {} being trimmed",
            pluralize(progress.over_replicated, "chunk"),
            progress.trimming
        ),
    );
    row("limits", describe_limits(limits));
    lines.extend(details.lines());
    if !status.nodes.is_empty() {
        let mut table = Table::new(&[
            ("STORAGE", Align::Left),
            ("SENDING", Align::Right),
            ("BYTES", Align::Right),
            ("RECEIVING", Align::Right),
            ("BYTES", Align::Right),
        ]);
        for node in &status.nodes {
            table.row(vec![
                escape(node.name.as_bytes()),
                node.sending.to_string(),
                bytes(node.sending_bytes),
                node.receiving.to_string(),
                bytes(node.receiving_bytes),
            ]);
        }
        lines.push(String::new());
        lines.extend(table.lines());
    }
    if !status.failures.is_empty() {
        lines.push(String::new());
        lines.push(
            "these repairs failed and will be retried (`dfsctl repair now` retries \
             immediately):"
                .into(),
        );
        lines.extend(
            status
                .failures
                .iter()
                .map(|failure| describe_failure(failure, names)),
        );
    }
    lines
}

fn headline(progress: &v1::RepairProgress) -> String {
    match (progress.missing_replicas, progress.active_urgent) {
        (0, 0) => return "nothing needs to be repaired".into(),
        (0, _) => {
            return "no replica is missing, but extra replicas are being created while storage nodes \
             are unresponsive"
                .into();
        }
        _ => {}
    }
    let missing_text = format!(
        "{} missing ({})",
        pluralize_with_verb(progress.missing_replicas, "replica"),
        bytes(progress.missing_bytes)
    );
    match progress.eta_ms {
        _ if progress.out_of_space => {
            format!(
                "{missing_text}, and no node has space for some of them; add storage nodes or delete \
             files"
            )
        }
        Some(eta) => format!(
            "{missing_text}; repair runs at {}/s ({:.0} replicas/s) and will be done in {}",
            bytes(progress.bytes_per_s as u64),
            progress.chunks_per_s,
            format_duration_ms(eta)
        ),
        None => {
            format!("{missing_text}, but no repair is running; `dfsctl repair queue` shows why")
        }
    }
}

/// Names of the storage nodes, by id.
pub(super) struct NodeNames(BTreeMap<u32, String>);

impl NodeNames {
    pub(super) async fn fetch(dfs: &Connection) -> Result<Self, CliError> {
        let nodes = dfs.admin().cluster_status().await?.nodes.into_iter();
        Ok(Self(
            nodes
                .map(|node| (node.node_id, escape(node.name.as_bytes())))
                .collect(),
        ))
    }

    fn name_of(&self, id: u32) -> String {
        self.0
            .get(&id)
            .cloned()
            .unwrap_or_else(|| "a removed node".to_owned())
    }
}

fn queue(context: &Context, args: &QueueArgs) -> Result<(), CliError> {
    let (page, names) = context.with_client(async |dfs| {
        Ok((
            dfs.admin().repair_queue(args.limit, None).await?,
            NodeNames::fetch(dfs).await?,
        ))
    })?;
    if context.out.json {
        return context.out.print_json(&json!({
            "total": page.total, "end": page.end, "paths_incomplete": page.paths_incomplete,
            "chunks": page.chunks.iter().map(|chunk| ChunkJson::new(chunk, &names)).collect::<Vec<_>>(),
        }));
    }
    if page.chunks.is_empty() {
        return context.out.line("no chunk is under-replicated");
    }
    let mut lines = chunk_lines(&page.chunks, &names);
    let shown = page.chunks.len() as u64;
    if !page.end {
        lines.push(format!(
            "and {} more",
            pluralize(page.total.saturating_sub(shown), "chunk")
        ));
    }
    context.out.lines(&lines)?;
    if page.paths_incomplete {
        context.out.note(PATHS_INCOMPLETE_NOTE);
    }
    Ok(())
}

fn now(context: &Context, args: &NowArgs) -> Result<(), CliError> {
    let (mut response, names) = context.with_client(async |dfs| {
        let names = NodeNames::fetch(dfs).await?;
        let Some(target) = &args.what else {
            return Ok((dfs.admin().repair_now(&[]).await?, names));
        };
        let mut combined = v1::RepairNowResponse::default();
        let selected_chunks = selected_chunks(dfs, target).await?;
        for batch in selected_chunks.chunks(CHUNKS_PER_CALL) {
            let response = dfs.admin().repair_now(batch).await?;
            combined.backoffs_cleared += response.backoffs_cleared;
            combined.chunks.extend(response.chunks);
            combined.active_replicas = response.active_replicas;
            combined.missing_replicas = response.missing_replicas;
        }
        if !selected_chunks.is_empty() && combined.chunks.is_empty() {
            return Err(CliError::not_found("no file has this chunk")
                .hint("it may have been deleted with its file"));
        }
        Ok((combined, names))
    })?;
    if context.out.json {
        return context.out.print_json(&json!({
            "backoffs_cleared": response.backoffs_cleared, "active_replicas": response.active_replicas, "missing_replicas": response.missing_replicas,
            "chunks": response.chunks.iter().map(|chunk| ChunkJson::new(chunk, &names)).collect::<Vec<_>>(),
        }));
    }
    let mut lines = vec![format!(
        "cleared {}; replicas being created: {} of {} missing",
        pluralize(response.backoffs_cleared, "retry backoff"),
        response.active_replicas,
        response.missing_replicas
    )];
    response
        .chunks
        .retain(|chunk| chunk.wait() != RepairWait::Satisfied);
    if !response.chunks.is_empty() {
        lines.extend(chunk_lines(&response.chunks, &names));
    } else if args.what.is_some() {
        lines.push("it is fully replicated".into());
    }
    context.out.lines(&lines)
}

/// The chunks of a file given by its path, or the chunk given by its id.
async fn selected_chunks(dfs: &Connection, target: &OsString) -> Result<Vec<ChunkId>, CliError> {
    if let Some(id) = target.to_str().and_then(|text| text.parse().ok()) {
        return Ok(vec![id]);
    }
    let path = cluster_path(target)?;
    let attr = stat_path(dfs, &path, "cannot repair").await?;
    if attr.kind != FileKind::File {
        return Err(CliError::from_code(
            ErrorCode::NotFound,
            format!("cannot repair /{}: it is not a regular file", escape(&path)),
        )
        .hint("specify a file, or run `dfsctl repair now` without a path to retry all repairs"));
    }
    let mut chunks = Vec::new();
    let mut pager = LayoutPager::new(dfs.client(), attr.ino);
    while let Some(page) = pager.next().await.context("cannot repair", &path)? {
        chunks.extend(page.layout.chunks.iter().map(|chunk| chunk.id));
    }
    chunks.sort_unstable();
    chunks.dedup();
    Ok(chunks)
}

fn limits(context: &Context, args: &LimitsArgs) -> Result<(), CliError> {
    let request = v1::SetRepairLimitsRequest {
        streams_per_node: args.streams,
        streams_total: args.total,
        bytes_per_s: args.rate.map(|rate| rate.0),
    };
    let limits =
        context.with_client(async |dfs| Ok(dfs.admin().set_repair_limits(request).await?))?;
    if context.out.json {
        return context.out.print_json(&limits);
    }
    context.out.line(describe_limits(limits))
}

fn describe_limits(limits: v1::RepairLimits) -> String {
    let rate = if limits.bytes_per_s == 0 {
        "no rate limit".into()
    } else {
        format!("{}/s", bytes(limits.bytes_per_s))
    };
    format!(
        "{} per node, {} in total, {rate}",
        pluralize(limits.streams_per_node.into(), "stream"),
        limits.streams_total
    )
}

/// A chunk of the repair queue in the `--json` output.
#[derive(Serialize)]
pub(super) struct ChunkJson<'a> {
    chunk_id: String,
    length: u32,
    live: u32,
    replication: u32,
    nodes: Vec<String>,
    state: &'static str,
    source: Option<String>,
    target: Option<String>,
    failure: Option<FailureJson<'a>>,
    #[serde(flatten)]
    path: NameField,
}

impl<'a> ChunkJson<'a> {
    pub(super) fn new(chunk: &'a v1::QueuedChunk, names: &NodeNames) -> Self {
        Self {
            chunk_id: format_chunk_id(&chunk.chunk_id, |id| id.to_string()),
            length: chunk.length,
            live: chunk.live,
            replication: chunk.target_replication,
            nodes: chunk.replicas.iter().map(|id| names.name_of(*id)).collect(),
            state: wait_name(chunk.wait()),
            source: (chunk.source != 0).then(|| names.name_of(chunk.source)),
            target: (chunk.target != 0).then(|| names.name_of(chunk.target)),
            failure: chunk
                .failure
                .as_ref()
                .map(|failure| FailureJson::new(failure, names)),
            path: NameField::nullable("path", &chunk.path),
        }
    }
}

pub(super) fn chunk_lines(chunks: &[v1::QueuedChunk], names: &NodeNames) -> Vec<String> {
    let mut table = Table::new(&[
        ("CHUNK", Align::Left),
        ("SIZE", Align::Right),
        ("REPLICAS", Align::Right),
        ("NODES", Align::Left),
        ("STATE", Align::Left),
        ("FILE", Align::Left),
    ]);
    for chunk in chunks {
        let nodes: Vec<String> = chunk.replicas.iter().map(|id| names.name_of(*id)).collect();
        table.row(vec![
            format_chunk_id(&chunk.chunk_id, |id| id.to_string()),
            bytes(chunk.length.into()),
            format!("{}/{}", chunk.live, chunk.target_replication),
            nodes.join(", "),
            describe_wait(chunk, names),
            escape(&chunk.path),
        ]);
    }
    table.lines()
}

fn describe_wait(chunk: &v1::QueuedChunk, names: &NodeNames) -> String {
    let reason = match chunk.wait() {
        RepairWait::Unspecified => "unknown",
        RepairWait::Next => "next in the queue",
        RepairWait::Running => {
            return format!(
                "copying from {} to {}",
                names.name_of(chunk.source),
                names.name_of(chunk.target)
            );
        }
        RepairWait::Grace => "new, probably still replicating",
        RepairWait::NoSource => "NO SOURCE: no live node has a replica",
        RepairWait::NoTarget => "NO TARGET: no other live node has free space",
        RepairWait::Backoff => "backing off after a failure",
        RepairWait::Busy => "waiting for a free stream",
        RepairWait::Throttled => "throttled by the rate limit",
        RepairWait::Satisfied => "fully replicated",
    };
    match &chunk.failure {
        Some(failure) => format!("{reason}; {}", describe_failure(failure, names)),
        None => reason.into(),
    }
}

fn wait_name(wait: RepairWait) -> &'static str {
    match wait {
        RepairWait::Unspecified => "unknown",
        RepairWait::Next => "next",
        RepairWait::Running => "running",
        RepairWait::Grace => "grace",
        RepairWait::NoSource => "no_source",
        RepairWait::NoTarget => "no_target",
        RepairWait::Backoff => "backoff",
        RepairWait::Busy => "busy",
        RepairWait::Throttled => "throttled",
        RepairWait::Satisfied => "satisfied",
    }
}

/// A failed repair in the `--json` output.
#[derive(Serialize)]
struct FailureJson<'a> {
    chunk_id: String,
    node: String,
    code: &'static str,
    #[serde(flatten)]
    details: &'a v1::RepairFailure,
}

impl<'a> FailureJson<'a> {
    fn new(failure: &'a v1::RepairFailure, names: &NodeNames) -> Self {
        Self {
            chunk_id: format_chunk_id(&failure.chunk_id, |id| id.to_string()),
            node: names.name_of(failure.node_id),
            code: ErrorCode::from_wire(failure.code).map_or("unknown", crate::exit::code_name),
            details: failure,
        }
    }
}

/// Formats a chunk id of a response with `format`, or in hexadecimal if its length is wrong.
fn format_chunk_id(id: &[u8], format: fn(ChunkId) -> String) -> String {
    ChunkId::from_slice(id).map_or_else(|| hex(id), format)
}

fn describe_failure(failure: &v1::RepairFailure, names: &NodeNames) -> String {
    format!(
        "copying chunk {} {} {} failed {} ago ({}), next retry in {}: {}",
        format_chunk_id(&failure.chunk_id, |id| id.short()),
        if failure.is_source { "from" } else { "to" },
        names.name_of(failure.node_id),
        format_duration_ms(failure.ago_ms),
        pluralize(failure.failures.into(), "time"),
        format_duration_ms(failure.retry_in_ms),
        escape(failure.message.as_bytes())
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_keeps_its_bytes_in_json() {
        let json = |path: &[u8]| {
            let chunk = v1::QueuedChunk {
                path: path.to_vec().into(),
                ..Default::default()
            };
            json!(ChunkJson::new(&chunk, &NodeNames(BTreeMap::new())))
        };
        assert_eq!(json(b"a\\b\n")["path"], "a\\b\n");
        assert_eq!(json(b"\xff")["path_hex"], "ff");
        assert!(json(b"")["path"].is_null());
    }
}
