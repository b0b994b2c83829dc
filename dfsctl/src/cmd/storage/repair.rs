//! Re-replication of lost replicas: `repair status`, `repair queue`, `repair now` and `repair
//! limits`.
//!
//! JSON: `status` prints the fields of `RepairProgress` and `ChunkCounts` (see admin.proto) and
//! `{deferred_repair, limits, nodes,
//! failures}`, with a [`DeferredRepair`] or `null`; `queue` prints `{total, end, paths_incomplete,
//! chunks}`; `now` prints `{backoffs_cleared, active_replicas, missing_replicas,
//! chunks}`; `limits` prints `{streams_per_node, streams_total, bytes_per_s}`, where 0 bytes per
//! second means no limit.
//!
//! A chunk is `{chunk_id, length, live, replication, nodes, state, source, target, failure, path}`,
//! where `state` is one of `next`, `running`, `grace`, `no_source`, `no_target`, `backoff`, `busy`,
//! `throttled` and `satisfied`. A failure is `{chunk_id, node, is_source, failures, ago_ms,
//! retry_in_ms, code, message}`. Nodes are given by name.

use std::{collections::BTreeMap, ffi::OsString};

use clap::{Args, Subcommand};
use dfs_admin_client::fsck::LayoutPager;
use dfs_admin_views::{
    connection::Connection,
    error::{CliError, PathContext},
    exit::code_name,
    files::stat_path,
    format::{bytes, escape, format_duration_ms, hex, pluralize, pluralize_with_verb},
    json::NameField,
    path::cluster_path,
    status::DeferredRepair,
};
use dfs_proto::{
    convert,
    v1::{self, RepairWait},
};
use dfs_types::{ChunkId, ErrorCode, FileKind, units::ByteSize};
use serde::Serialize;
use serde_json::json;

use crate::{
    context::Context,
    help::examples,
    output::Output,
    table::{Table, detail_lines},
};

/// Maximum number of failures to print.
const FAILURES_SHOWN: u32 = 20;
/// Maximum number of chunks in the output of `repair queue`.
const QUEUE_CHUNKS_SHOWN: u32 = 20;
/// Note printed when the path lookup for a chunk was cut short.
const PATHS_INCOMPLETE_NOTE: &str =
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
    #[command(after_help = examples!["dfsctl repair queue"])]
    Queue,
    /// Retry failed repairs now, for one file or chunk or for all
    #[command(after_help = examples![
        "dfsctl repair now",
        "dfsctl repair now /datasets/train.parquet",
    ])]
    Now {
        /// File path or chunk id [default: all chunks]
        #[arg(value_name = "PATH|CHUNK")]
        what: Option<OsString>,
    },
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

/// `dfsctl repair limits`.
#[derive(Args, Debug)]
pub struct LimitsArgs {
    /// Concurrent transfers per storage node, or per hard disk; small chunks share a stream
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub streams: Option<u32>,
    /// Bytes per second across all storage nodes; 0 for no limit
    #[arg(long, value_name = "SIZE")]
    pub rate: Option<ByteSize>,
}

pub(crate) fn run(context: &Context, args: &RepairArgs) -> Result<(), CliError> {
    let out = context.out;
    let work = async |dfs: &Connection| match &args.command {
        RepairCommand::Status => status(out, dfs).await,
        RepairCommand::Queue => queue(out, dfs).await,
        RepairCommand::Now { what } => now(out, dfs, what.as_ref()).await,
        RepairCommand::Limits(args) => limits(out, dfs, args).await,
    };
    match args.command {
        RepairCommand::Status => context.with_health_client(work),
        _ => context.with_client(work),
    }
}

#[derive(Serialize)]
struct RepairStatusView {
    #[serde(flatten)]
    progress: v1::RepairProgress,
    #[serde(flatten)]
    chunks: v1::ChunkCounts,
    deferred_repair: Option<DeferredRepair>,
    limits: v1::RepairLimits,
    nodes: Vec<v1::RepairNode>,
    failures: Vec<RepairFailureView>,
}

async fn status(out: Output, dfs: &Connection) -> Result<(), CliError> {
    let request = v1::RepairStatusRequest {
        failures_limit: FAILURES_SHOWN,
    };
    let wire = dfs.admin().send(request).await?;
    let cluster = dfs.admin().cluster_status().await?;
    let names = NodeNames::new(&cluster);
    let failures = wire.failures.into_iter();
    let status = RepairStatusView {
        progress: wire.progress.unwrap_or_default(),
        chunks: wire.chunks.unwrap_or_default(),
        deferred_repair: DeferredRepair::new(&cluster),
        limits: wire.limits.unwrap_or_default(),
        nodes: wire.nodes,
        failures: failures
            .map(|failure| RepairFailureView::new(failure, &names))
            .collect(),
    };
    out.print(&status, &status_lines(&status, &cluster))
}

fn status_lines(status: &RepairStatusView, cluster: &v1::ClusterStatusResponse) -> Vec<String> {
    let RepairStatusView {
        progress, chunks, ..
    } = status;
    let degraded = chunks.under_replicated.saturating_sub(chunks.endangered);
    let running = format!(
        "{} ({} urgent), {}",
        pluralize(progress.active_replicas, "replica"),
        progress.active_urgent,
        bytes(progress.active_bytes)
    );
    let excess = pluralize(progress.over_replicated, "chunk");
    let details = detail_lines(&[
        ("missing", pluralize(chunks.missing, "chunk")),
        ("endangered", pluralize(chunks.endangered, "chunk")),
        ("degraded", pluralize(degraded, "chunk")),
        ("running", running),
        (
            "over-replicated",
            format!("{excess}, {} being trimmed", progress.trimming),
        ),
        ("limits", describe_limits(status.limits)),
    ]);
    let mut headlines = Vec::from_iter(match (chunks.missing, progress.missing_replicas) {
        (1.., 0) => Some(
            "repair cannot restore the missing chunks; `dfsctl fsck /` names their files".into(),
        ),
        _ if is_only_replicating(status, cluster) => Some(format!(
            "nothing needs to be repaired; {} still replicating",
            pluralize_with_verb(chunks.under_replicated, "new chunk")
        )),
        _ => headline(progress),
    });
    headlines.extend(status.deferred_repair.iter().map(DeferredRepair::describe));
    if headlines.is_empty() {
        headlines.push("nothing needs to be repaired".into());
    }
    let mut sections = vec![headlines, details];
    if !status.nodes.is_empty() {
        let table = Table::new(&status.nodes)
            .left("STORAGE", |node| escape(&node.name))
            .right("SENDING", |node| node.sending)
            .right("BYTES", |node| bytes(node.sending_bytes))
            .right("RECEIVING", |node| node.receiving)
            .right("BYTES", |node| bytes(node.receiving_bytes));
        sections.push(table.lines());
    }
    if !status.failures.is_empty() {
        let heading =
            "these repairs failed and will be retried (`dfsctl repair now` retries immediately):";
        let mut lines = vec![heading.to_owned()];
        lines.extend(status.failures.iter().map(RepairFailureView::describe));
        sections.push(lines);
    }
    sections.join(&String::new())
}

/// Returns whether the only missing replicas are those of chunks that were just written. A write
/// returns once a quorum has the chunk, so its last replica may still be in flight.
fn is_only_replicating(status: &RepairStatusView, cluster: &v1::ClusterStatusResponse) -> bool {
    // `cluster` was fetched later than `status`, so compare its counts only with each other.
    let under_replicated = cluster.chunks.map_or(0, |chunks| chunks.under_replicated);
    under_replicated <= cluster.replicating
        && status.chunks.missing == 0
        && status.progress.active_replicas == 0
        && (1..=status.chunks.under_replicated).contains(&status.progress.missing_replicas)
}

/// Describes the repair that is running or due; `None` if there is none.
fn headline(progress: &v1::RepairProgress) -> Option<String> {
    match (progress.missing_replicas, progress.active_urgent) {
        (0, 0) => return None,
        (0, _) => {
            return Some(
                "no replica is missing, but extra replicas are being created while storage nodes \
             are unresponsive"
                    .into(),
            );
        }
        _ => {}
    }
    let missing_text = format!(
        "{} missing ({})",
        pluralize_with_verb(progress.missing_replicas, "replica"),
        bytes(progress.missing_bytes)
    );
    Some(match progress.eta_ms {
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
        None if progress.active_replicas > 0 => {
            format!(
                "{missing_text}; repair is running, but has completed nothing in the last seconds"
            )
        }
        None => {
            format!("{missing_text}, but no repair is running; `dfsctl repair queue` shows why")
        }
    })
}

async fn queue(out: Output, dfs: &Connection) -> Result<(), CliError> {
    let request = v1::RepairQueueRequest {
        limit: QUEUE_CHUNKS_SHOWN,
        ..Default::default()
    };
    let page = dfs.admin().send(request).await?;
    let chunks = chunk_views(dfs, page.chunks).await?;
    let view = json!({
        "total": page.total,
        "end": page.end,
        "paths_incomplete": page.paths_incomplete,
        "chunks": chunks,
    });
    if chunks.is_empty() {
        return out.print(&view, &["no chunk is under-replicated".into()]);
    }
    let mut lines = chunk_lines(&chunks);
    if !page.end {
        let more = page.total.saturating_sub(chunks.len() as u64);
        lines.push(format!("and {} more", pluralize(more, "chunk")));
    }
    out.print(&view, &lines)?;
    if page.paths_incomplete {
        out.note(PATHS_INCOMPLETE_NOTE);
    }
    Ok(())
}

/// Prints the replication state of a chunk, whether or not it is queued for repair.
pub(crate) async fn explain_chunk(
    out: Output,
    dfs: &Connection,
    id: ChunkId,
) -> Result<(), CliError> {
    let request = v1::RepairQueueRequest {
        chunk_ids: vec![convert::id_bytes(id.as_bytes())],
        ..Default::default()
    };
    let found = dfs.admin().send(request).await?;
    let chunks = chunk_views(dfs, found.chunks).await?;
    let Some(chunk) = chunks.first() else {
        return Err(CliError::not_found(format!("no file has a chunk {id}"))
            .hint("it may have been deleted with its file; see `dfsctl events`"));
    };
    out.print(chunk, &chunk_lines(&chunks))?;
    let path = &chunk.path;
    if !path.as_bytes().is_empty() {
        out.note(format!(
            "run `dfsctl explain {path}` for details about the file"
        ));
    } else if found.paths_incomplete {
        out.note(PATHS_INCOMPLETE_NOTE);
    }
    Ok(())
}

async fn now(out: Output, dfs: &Connection, what: Option<&OsString>) -> Result<(), CliError> {
    let response = match what {
        // A request without chunks selects all.
        None => dfs.admin().send(v1::RepairNowRequest::default()).await?,
        Some(target) => retry_chunks(dfs, &selected_chunks(dfs, target).await?).await?,
    };
    let mut chunks = chunk_views(dfs, response.chunks).await?;
    let view = json!({
        "backoffs_cleared": response.backoffs_cleared,
        "active_replicas": response.active_replicas,
        "missing_replicas": response.missing_replicas,
        "chunks": chunks,
    });
    let mut lines = vec![format!(
        "cleared {}; replicas being created: {} of {} missing",
        pluralize(response.backoffs_cleared, "retry backoff"),
        response.active_replicas,
        response.missing_replicas
    )];
    chunks.retain(|chunk| chunk.state != "satisfied");
    if !chunks.is_empty() {
        lines.extend(chunk_lines(&chunks));
    } else if what.is_some() {
        lines.push("it is fully replicated".into());
    }
    out.print(&view, &lines)
}

async fn retry_chunks(
    dfs: &Connection,
    ids: &[ChunkId],
) -> Result<v1::RepairNowResponse, CliError> {
    let mut combined = v1::RepairNowResponse::default();
    for batch in ids.chunks(CHUNKS_PER_CALL) {
        let chunk_ids = batch
            .iter()
            .map(|id| convert::id_bytes(id.as_bytes()))
            .collect();
        let response = dfs.admin().send(v1::RepairNowRequest { chunk_ids }).await?;
        combined.backoffs_cleared += response.backoffs_cleared;
        combined.chunks.extend(response.chunks);
        combined.active_replicas = response.active_replicas;
        combined.missing_replicas = response.missing_replicas;
    }
    if !ids.is_empty() && combined.chunks.is_empty() {
        return Err(CliError::not_found("no file has this chunk")
            .hint("it may have been deleted with its file"));
    }
    Ok(combined)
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

async fn limits(out: Output, dfs: &Connection, args: &LimitsArgs) -> Result<(), CliError> {
    let request = v1::SetRepairLimitsRequest {
        streams_per_node: args.streams,
        bytes_per_s: args.rate.map(|rate| rate.0),
        ..Default::default()
    };
    let limits = dfs.admin().send(request).await?.limits.unwrap_or_default();
    out.print(&limits, &[describe_limits(limits)])
}

fn describe_limits(limits: v1::RepairLimits) -> String {
    let rate = if limits.bytes_per_s == 0 {
        "no rate limit".into()
    } else {
        format!("{}/s", bytes(limits.bytes_per_s))
    };
    format!(
        "{} per node or hard disk, {} in total, {rate}",
        pluralize(limits.streams_per_node.into(), "stream"),
        limits.streams_total
    )
}

/// Names of the storage nodes, by id.
struct NodeNames(BTreeMap<u32, String>);

impl NodeNames {
    async fn fetch(dfs: &Connection) -> Result<Self, CliError> {
        Ok(Self::new(&dfs.admin().cluster_status().await?))
    }

    fn new(cluster: &v1::ClusterStatusResponse) -> Self {
        let nodes = cluster.nodes.iter();
        Self(
            nodes
                .map(|node| (node.node_id, escape(&node.name)))
                .collect(),
        )
    }

    fn name_of(&self, id: u32) -> String {
        self.0
            .get(&id)
            .cloned()
            .unwrap_or_else(|| "a removed node".to_owned())
    }
}

/// The replication state of a chunk.
#[derive(Serialize)]
struct QueuedChunkView {
    chunk_id: String,
    length: u32,
    live: u32,
    replication: u32,
    nodes: Vec<String>,
    state: &'static str,
    /// `state` in words.
    #[serde(skip)]
    reason: &'static str,
    source: Option<String>,
    target: Option<String>,
    failure: Option<RepairFailureView>,
    #[serde(flatten)]
    path: NameField,
}

impl QueuedChunkView {
    fn new(chunk: v1::QueuedChunk, names: &NodeNames) -> Self {
        let (state, reason) = match chunk.wait() {
            RepairWait::Unspecified => ("unknown", "unknown"),
            RepairWait::Next => ("next", "next in the queue"),
            RepairWait::Running => ("running", "copying"),
            RepairWait::Grace => ("grace", "new, probably still replicating"),
            RepairWait::NoSource => ("no_source", "NO SOURCE: no live node has a replica"),
            RepairWait::NoTarget => (
                "no_target",
                "NO TARGET: every live node is full, or has a replica on its host",
            ),
            RepairWait::Backoff => ("backoff", "backing off after a failure"),
            RepairWait::Busy => ("busy", "waiting for a free stream"),
            RepairWait::Throttled => ("throttled", "throttled by the rate limit"),
            RepairWait::Satisfied => ("satisfied", "fully replicated"),
        };
        Self {
            chunk_id: format_chunk_id(&chunk.chunk_id, |id| id.to_string()),
            length: chunk.length,
            live: chunk.live,
            replication: chunk.target_replication,
            nodes: chunk.replicas.iter().map(|id| names.name_of(*id)).collect(),
            state,
            reason,
            source: (chunk.source != 0).then(|| names.name_of(chunk.source)),
            target: (chunk.target != 0).then(|| names.name_of(chunk.target)),
            failure: chunk
                .failure
                .map(|failure| RepairFailureView::new(failure, names)),
            path: NameField::nullable("path", &chunk.path),
        }
    }

    fn describe_state(&self) -> String {
        let reason = self.reason;
        match (self.state, &self.source, &self.target, &self.failure) {
            ("running", Some(source), Some(target), _) => {
                format!("{reason} from {source} to {target}")
            }
            (.., Some(failure)) => format!("{reason}; {}", failure.describe()),
            _ => reason.to_owned(),
        }
    }
}

async fn chunk_views(
    dfs: &Connection,
    chunks: Vec<v1::QueuedChunk>,
) -> Result<Vec<QueuedChunkView>, CliError> {
    let names = NodeNames::fetch(dfs).await?;
    let view = |chunk| QueuedChunkView::new(chunk, &names);
    Ok(chunks.into_iter().map(view).collect())
}

fn chunk_lines(chunks: &[QueuedChunkView]) -> Vec<String> {
    Table::new(chunks)
        .left("CHUNK", |chunk| &chunk.chunk_id)
        .right("SIZE", |chunk| bytes(chunk.length.into()))
        .right("REPLICAS", |chunk| {
            format!("{}/{}", chunk.live, chunk.replication)
        })
        .left("NODES", |chunk| chunk.nodes.join(", "))
        .left("STATE", QueuedChunkView::describe_state)
        .left("FILE", |chunk| &chunk.path)
        .lines()
}

/// A failed repair.
#[derive(Serialize)]
struct RepairFailureView {
    chunk_id: String,
    node: String,
    code: &'static str,
    #[serde(flatten)]
    details: v1::RepairFailure,
}

impl RepairFailureView {
    fn new(failure: v1::RepairFailure, names: &NodeNames) -> Self {
        Self {
            chunk_id: format_chunk_id(&failure.chunk_id, |id| id.to_string()),
            node: names.name_of(failure.node_id),
            code: ErrorCode::from_wire(failure.code).map_or("unknown", code_name),
            details: failure,
        }
    }

    fn describe(&self) -> String {
        let failure = &self.details;
        format!(
            "copying chunk {} {} {} failed {} ago ({}), next retry in {}: {}",
            format_chunk_id(&failure.chunk_id, |id| id.short()),
            if failure.is_source { "from" } else { "to" },
            self.node,
            format_duration_ms(failure.ago_ms),
            pluralize(failure.failures.into(), "time"),
            format_duration_ms(failure.retry_in_ms),
            escape(&failure.message)
        )
    }
}

/// Formats a chunk id of a response with `format`, or in hexadecimal if its length is wrong.
fn format_chunk_id(id: &[u8], format: fn(ChunkId) -> String) -> String {
    ChunkId::from_slice(id).map_or_else(|| hex(id), format)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_in_flight_need_no_repair() {
        let chunks = v1::ChunkCounts {
            under_replicated: 2,
            ..Default::default()
        };
        let status = RepairStatusView {
            progress: v1::RepairProgress {
                missing_replicas: 2,
                ..Default::default()
            },
            chunks,
            deferred_repair: None,
            limits: v1::RepairLimits::default(),
            nodes: Vec::new(),
            failures: Vec::new(),
        };
        let headline = |replicating| {
            let cluster = v1::ClusterStatusResponse {
                chunks: Some(chunks),
                replicating,
                ..Default::default()
            };
            status_lines(&status, &cluster).remove(0)
        };
        assert_eq!(
            headline(2),
            "nothing needs to be repaired; 2 new chunks are still replicating"
        );
        assert!(headline(1).starts_with("2 replicas are missing"));
    }

    #[test]
    fn a_path_keeps_its_bytes_in_json() {
        let json = |path: &[u8]| {
            let chunk = v1::QueuedChunk {
                path: path.to_vec().into(),
                ..Default::default()
            };
            json!(QueuedChunkView::new(chunk, &NodeNames(BTreeMap::new())))
        };
        assert_eq!(json(b"a\\b\n")["path"], "a\\b\n");
        assert_eq!(json(b"\xff")["path_hex"], "ff");
        assert!(json(b"")["path"].is_null());
    }
}
