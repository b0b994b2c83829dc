//! `explain`: diagnoses why a file is slow or unavailable, and suggests what to do.
//!
//! JSON: `{path, ino, kind, size, allocated_bytes, nlink, verdict, reasons, advice, extents, chunks,
//! users: [{client, session_id, writing}], trash: [{id, size, reason, at_ns, expires_ns}], nodes:
//! [{node, state, last_seen_ms, replicas, response_ms, read_ms, verified_ns}], unreachable,
//! findings: [{offset, chunk, health, good, missing, corrupt, unreachable, unrecorded}], layout:
//! [{offset, length, chunk, chunk_offset, nodes}]}`. `layout` is present only with `--chunks`. For
//! a chunk id, the output is the same object as in `repair queue`.
//!
//! `verdict` is `good`, `slow`, `at-risk`, `unknown`, `unavailable` or `not-a-file`. `verified_ns`
//! is the oldest last-scrub time of the file's replicas on the node, or `null` if the
//! scrubber has not reached all of them yet.

use std::{collections::BTreeMap, ffi::OsString, time::Duration};

use clap::Args;
use dfs_common::{Attr, ChunkId, ChunkRef, FileKind, Layout, NodeId};
use dfs_control::fsck::{ChunkFinding, ChunkHealth, Fsck, FsckTarget, LayoutPager};
use dfs_proto::v1::{self, FileUser, TrashEntry};
use serde::Serialize;

use super::{
    fsck::{FindingJson, FsckTotals, UnreachableJson, describe_finding, describe_replicas},
    repair, trash,
};
use crate::{
    connection::{Connection, stat_path},
    context::{Context, PathContext},
    error::CliError,
    format::format_duration_ms,
    format::{
        Align, Table, bytes, escape, format_file_time, format_utc, pluralize, pluralize_with_verb,
    },
    json::NameField,
    path::cluster_path,
    status::{ClusterStatus, StorageNodeStatus, state_name},
};

/// A node is reported as slow if a replica stat or a block read takes longer than this.
const SLOW_THRESHOLD: Duration = Duration::from_millis(250);
/// Maximum number of trash entries to examine, newest first.
const TRASH_ENTRIES_MAX: usize = 100;
/// Maximum number of trash entries to print as text.
const TRASH_ENTRIES_SHOWN: usize = 10;
/// Number of chunks per node among which a block is chosen to measure the read latency.
const SAMPLES_PER_NODE: u64 = 64;

/// `dfsctl explain`.
#[derive(Args, Debug)]
pub struct ExplainArgs {
    /// File path or chunk id
    #[arg(value_name = "PATH")]
    pub path: OsString,
    /// Also list every extent with its chunk and nodes
    #[arg(long)]
    pub chunks: bool,
    /// Make the storage nodes read and verify every byte
    #[arg(long)]
    pub verify: bool,
}

/// The overall state of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
enum Verdict {
    Good,
    /// Readable and fully replicated, but a node is slow or unresponsive.
    Slow,
    /// Readable, but replicas are missing or corrupt.
    AtRisk,
    /// Some chunks have no replica that could be checked.
    Unknown,
    /// Some chunks have no good replica.
    Unavailable,
    NotAFile,
}

/// The diagnosis of a file.
struct FileDiagnosis {
    path: Vec<u8>,
    attr: Attr,
    extents: u64,
    /// Every extent of the file; only collected with `--chunks`.
    layout: Option<Vec<ExtentRow>>,
    /// The sessions that have the file open.
    users: Vec<FileUser>,
    /// Trash entries that match the path or the inode, newest first.
    trash_entries: Vec<TrashEntry>,
    nodes: Vec<ReplicaNode>,
    fsck_summary: FsckTotals,
    verdict: Verdict,
    reasons: Vec<String>,
    advice: Vec<String>,
}

/// A node that stores replicas of the file.
struct ReplicaNode {
    node: StorageNodeStatus,
    replicas: u64,
    response_time: Option<Duration>,
    /// Time to send one block.
    read_time: Option<Duration>,
    /// The oldest last-verification time of the file's replicas on this node.
    verified_ns: Option<i64>,
}

impl ReplicaNode {
    /// For a slow node: which operation was slow, and the probable cause.
    fn describe_slowness(&self) -> String {
        let name = &self.node.name;
        match (self.response_time, self.read_time) {
            (Some(response_time), _) if response_time > SLOW_THRESHOLD => {
                format!(
                    "{name} took {} ms to respond: the node or its network is busy",
                    response_time.as_millis()
                )
            }
            (_, read_time) => {
                let ms = read_time.unwrap_or_default().as_millis();
                format!("{name} took {ms} ms to send one block: its disk is slow or busy")
            }
        }
    }
}

pub(super) fn run(context: &Context, args: &ExplainArgs) -> Result<(), CliError> {
    if let Some(chunk) = args
        .path
        .to_str()
        .and_then(|text| text.parse::<ChunkId>().ok())
    {
        return explain_chunk(context, chunk);
    }
    let path = cluster_path(&args.path)?;
    context.with_client(async |dfs| {
        let attr = stat_path(dfs, &path, "cannot explain").await?;
        let fsck = Fsck::new(dfs.client(), args.verify).await?;
        let diagnosis = FileDiagnosis::gather(dfs, path.clone(), attr, &fsck, args).await?;
        if context.out.json {
            context.out.print_json(&diagnosis.json(&fsck))?;
        } else {
            context.out.lines(&diagnosis.lines(&fsck))?;
        }
        let problem = diagnosis
            .reasons
            .first()
            .filter(|_| matches!(diagnosis.verdict, Verdict::AtRisk | Verdict::Slow));
        diagnosis.fsck_summary.to_exit_result(&fsck)?;
        match problem {
            Some(reason) => Err(CliError::unhealthy(reason)),
            None => Ok(()),
        }
    })
}

fn explain_chunk(context: &Context, chunk: ChunkId) -> Result<(), CliError> {
    let (found, names) = context.with_client(async |dfs| {
        Ok((
            dfs.admin().find_chunks(&[chunk]).await?,
            repair::NodeNames::fetch(dfs).await?,
        ))
    })?;
    let Some(chunk_info) = found.chunks.first() else {
        return Err(CliError::not_found(format!("no file has a chunk {chunk}"))
            .hint("it may have been deleted with its file; see `dfsctl events`"));
    };
    if context.out.json {
        return context
            .out
            .print_json(&repair::ChunkJson::new(chunk_info, &names));
    }
    context
        .out
        .lines(&repair::chunk_lines(&found.chunks, &names))?;
    let path = escape(&chunk_info.path);
    if !path.is_empty() {
        context.out.note(format!(
            "run `dfsctl explain {path}` for details about the file"
        ));
    } else if found.paths_incomplete {
        context.out.note(repair::PATHS_INCOMPLETE_NOTE);
    }
    Ok(())
}

impl FileDiagnosis {
    async fn gather(
        dfs: &Connection,
        path: Vec<u8>,
        attr: Attr,
        fsck: &Fsck,
        args: &ExplainArgs,
    ) -> Result<Self, CliError> {
        let status = ClusterStatus::new(dfs.admin().cluster_status().await?);
        let mut diagnosis = Self {
            path,
            extents: 0,
            layout: args.chunks.then(Vec::new),
            users: vec![],
            trash_entries: vec![],
            nodes: vec![],
            fsck_summary: FsckTotals::default(),
            verdict: Verdict::NotAFile,
            reasons: vec![],
            advice: vec![],
            attr,
        };
        if diagnosis.attr.kind != FileKind::File {
            diagnosis
                .reasons
                .push("only regular files have chunks".into());
            return Ok(diagnosis);
        }
        let absolute = [b"/", &diagnosis.path[..]].concat();
        // Former content of a hard-linked file may be in the trash under another path, so also
        // search by inode.
        let hard_linked_ino = Some(diagnosis.attr.ino).filter(|_| diagnosis.attr.nlink > 1);
        diagnosis.trash_entries =
            trash::former_content(dfs, &absolute, hard_linked_ino, TRASH_ENTRIES_MAX).await?;
        let open_clients = dfs.admin().list_open_clients(diagnosis.attr.ino).await?;
        diagnosis.users = open_clients.users;
        diagnosis.check_chunks(dfs, fsck, &status).await?;
        diagnosis.verdict = diagnosis.verdict();
        diagnosis.reasons = diagnosis.reasons(fsck, &status);
        diagnosis.advice = diagnosis.advice(fsck);
        Ok(diagnosis)
    }

    /// Checks the replicas of all chunks and the nodes that store them.
    async fn check_chunks(
        &mut self,
        dfs: &Connection,
        fsck: &Fsck,
        status: &ClusterStatus,
    ) -> Result<(), CliError> {
        let mut replica_counts: BTreeMap<NodeId, u64> = BTreeMap::new();
        // For each node, chunks from which to read a block.
        let mut samples: Vec<ChunkRef> = Vec::new();
        let mut pager = LayoutPager::new(dfs.client(), self.attr.ino);
        while let Some(page) = pager.next().await.context("cannot explain", &self.path)? {
            self.extents += page.layout.extents.len() as u64;
            for chunk in &page.layout.chunks {
                let mut is_sample = false;
                for node in &chunk.replicas {
                    let count = replica_counts.entry(*node).or_default();
                    *count += 1;
                    is_sample |= *count <= SAMPLES_PER_NODE;
                }
                samples.extend(is_sample.then(|| chunk.clone()));
            }
            if let Some(rows) = &mut self.layout {
                rows.extend(ExtentRow::list(&page.layout, fsck));
            }
        }
        let target = FsckTarget {
            path: self.path.clone(),
            ino: self.attr.ino,
        };
        let total = &mut self.fsck_summary;
        fsck.check(&[target], |event| total.record(event)).await?;
        let response_times: BTreeMap<NodeId, Duration> =
            fsck.stat_latencies().into_iter().collect();
        let read_times: BTreeMap<NodeId, Duration> =
            fsck.read_latencies(&samples).await?.into_iter().collect();
        let verified: BTreeMap<NodeId, i64> =
            fsck.oldest_verification_times().into_iter().collect();
        for node in &status.nodes {
            let id = NodeId(node.id);
            if let Some(replicas) = replica_counts.get(&id) {
                let node = node.clone();
                let response_time = response_times.get(&id).copied();
                let verified_ns = verified.get(&id).copied().filter(|ns| *ns > 0);
                let read_time = read_times.get(&id).copied();
                self.nodes.push(ReplicaNode {
                    node,
                    replicas: *replicas,
                    response_time,
                    read_time,
                    verified_ns,
                });
            }
        }
        Ok(())
    }

    /// Nodes that are not serving replicas that the file needs.
    fn unavailable_nodes(&self) -> impl Iterator<Item = &ReplicaNode> {
        let FsckTotals {
            lost,
            unknown,
            unconfirmed,
            under_replicated,
            ..
        } = self.fsck_summary;
        // The metadata still lists a dead node's replicas, in case the node returns. Report the
        // node only while the file is degraded.
        let is_degraded = lost + unknown + unconfirmed + under_replicated > 0;
        self.nodes
            .iter()
            .filter(move |entry| match entry.node.state {
                // A node in maintenance is expected to be unresponsive.
                v1::NodeState::Suspect => entry.node.maintenance_until_ns == 0,
                v1::NodeState::Dead => is_degraded,
                _ => false,
            })
    }

    fn slow_nodes(&self) -> impl Iterator<Item = &ReplicaNode> {
        self.nodes.iter().filter(|entry| {
            entry
                .response_time
                .max(entry.read_time)
                .is_some_and(|latency| latency > SLOW_THRESHOLD)
        })
    }

    fn verdict(&self) -> Verdict {
        let FsckTotals {
            lost,
            unknown,
            unconfirmed,
            under_replicated,
            missing_replicas,
            corrupt_replicas,
            ..
        } = self.fsck_summary;
        if lost > 0 {
            Verdict::Unavailable
        } else if unknown > 0 {
            Verdict::Unknown
        } else if under_replicated + missing_replicas + corrupt_replicas > 0 {
            Verdict::AtRisk
        } else if unconfirmed > 0
            || self.unavailable_nodes().next().is_some()
            || self.slow_nodes().next().is_some()
        {
            Verdict::Slow
        } else {
            Verdict::Good
        }
    }

    /// The problems of the file or, if there are none, its chunk and replica counts.
    fn reasons(&self, fsck: &Fsck, status: &ClusterStatus) -> Vec<String> {
        let mut reasons = self.chunk_reasons(fsck);
        for ReplicaNode { node, replicas, .. } in self.unavailable_nodes() {
            let replicas = pluralize(*replicas, "replica");
            let why = node.describe_liveness(status.settings.suspect_ms);
            reasons.push(format!(
                "{} stores {replicas} and is {}: {why}",
                node.name,
                state_name(node.state)
            ));
        }
        reasons.extend(self.slow_nodes().map(ReplicaNode::describe_slowness));
        if !status.meta.quorum {
            reasons.push(
                "the metadata leader cannot reach a majority of the metadata nodes".to_owned(),
            );
        }
        if self.verdict() == Verdict::Good {
            reasons.push(match self.fsck_summary.stats.chunks {
                0 => "the file has no chunks".to_owned(),
                n => format!(
                    "the file has {} with {} each",
                    pluralize(n, "chunk"),
                    describe_replicas(fsck, fsck.replication(self.attr.subvolume) as u64)
                ),
            });
        }
        reasons
    }

    /// The problems of the chunks and their replicas.
    fn chunk_reasons(&self, fsck: &Fsck) -> Vec<String> {
        let FsckTotals {
            lost,
            unknown,
            unconfirmed,
            under_replicated,
            missing_replicas,
            corrupt_replicas,
            ..
        } = self.fsck_summary;
        let mut reasons = Vec::new();
        if lost > 0 {
            reasons.push(format!(
                "{} lost (no good replica), so reads of that data fail with EIO",
                pluralize_with_verb(lost, "chunk")
            ));
        }
        if unknown > 0 {
            let unknown = pluralize_with_verb(unknown, "chunk");
            reasons.push(match fsck.unreachable().is_empty() {
                true => {
                    format!("{unknown} stored only in replicas that the metadata does not list")
                }
                false => format!("{unknown} stored only on unreachable nodes"),
            });
        }
        if unconfirmed > 0 {
            let unconfirmed = pluralize(unconfirmed, "chunk");
            reasons.push(format!(
                "{unconfirmed} may be under-replicated: some nodes are unreachable"
            ));
        }
        if under_replicated > 0 {
            reasons.push(format!(
                "{} under-replicated",
                pluralize_with_verb(under_replicated, "chunk")
            ));
        }
        if missing_replicas + corrupt_replicas > 0 {
            reasons.push(format!(
                "{} missing and {} corrupt",
                pluralize_with_verb(missing_replicas, "replica"),
                pluralize_with_verb(corrupt_replicas, "replica")
            ));
        }
        reasons
    }

    /// Suggested actions for the problems of the file.
    fn advice(&self, fsck: &Fsck) -> Vec<String> {
        let FsckTotals {
            lost,
            unknown,
            missing_replicas,
            corrupt_replicas,
            ..
        } = self.fsck_summary;
        let mut advice: Vec<String> = Vec::new();
        if lost > 0 {
            advice.push(
                "bring the failed nodes or disks back online, or restore the file from a \
                 backup"
                    .into(),
            );
            advice.push(
                "corrupt replicas are kept in the `quarantine` directory of each disk; if \
                 they are damaged at different offsets, the chunk can be reassembled \
                 (docs/storage.md)"
                    .into(),
            );
        }
        if unknown > 0 && fsck.unreachable().is_empty() {
            advice.push("use `--verify` to check whether these replicas are intact".into());
        }

        let has_repairable_chunks = lost == 0
            || self
                .fsck_summary
                .findings
                .iter()
                .any(|(_, finding)| is_repairable(finding));
        if missing_replicas + corrupt_replicas > 0 && has_repairable_chunks {
            let subject = if lost > 0 {
                "the bad replicas of chunks that still have a good one"
            } else {
                "the bad replicas"
            };
            advice.push(format!(
                "{subject} were reported and are being replaced; see `dfsctl repair status`"
            ));
        }
        let alternative = if lost > 0 {
            ""
        } else {
            ", or let repair replace its replicas"
        };
        advice.extend(
            self.unavailable_nodes()
                .map(|entry| format!("restart {}{alternative}", entry.node.name)),
        );
        advice
    }

    fn lines(&self, fsck: &Fsck) -> Vec<String> {
        let mut lines = vec![format!("/{}: {}", escape(&self.path), self.verdict)];
        lines.extend(
            self.reasons
                .iter()
                .map(|reason| format!("  - {}", escape(reason.as_bytes()))),
        );
        lines.extend(
            self.advice
                .iter()
                .map(|advice| format!("  > {}", escape(advice.as_bytes()))),
        );
        lines.push(String::new());
        let mut details = Table::bare(&[Align::Left, Align::Left]);
        let mut row = |key: &str, value: String| details.row(vec![key.into(), value]);
        row(
            "inode",
            format!(
                "{}, {}",
                self.attr.ino,
                pluralize(u64::from(self.attr.nlink), "link")
            ),
        );
        row(
            "size",
            format!("{} ({})", self.attr.size, bytes(self.attr.size)),
        );
        row(
            "modified",
            format!("{} UTC", format_file_time(self.attr.mtime)),
        );
        if self.attr.kind == FileKind::File {
            row(
                "content",
                format!(
                    "{} in {} and {}",
                    bytes(self.attr.allocated_bytes),
                    pluralize(self.extents, "extent"),
                    pluralize(self.fsck_summary.stats.chunks, "chunk")
                ),
            );
        }
        for user in &self.users {
            let client = escape(user.client.as_bytes());
            let role = if user.writing { "writer" } else { "open in" };
            row(role, format!("{client} (session {})", user.session_id));
        }
        for entry in self.trash_entries.iter().take(TRASH_ENTRIES_SHOWN) {
            let size = bytes(entry.size);
            let reason = trash::reason(entry);
            let at = format_utc(entry.at_ns);
            row(
                "trash",
                format!("id {}, {size}, {reason} {at} UTC", entry.id),
            );
        }
        if let Some(more @ 1..) = self.trash_entries.len().checked_sub(TRASH_ENTRIES_SHOWN) {
            row(
                "",
                format!(
                    "and {more} more; see `dfsctl trash list --prefix /{}`",
                    escape(&self.path)
                ),
            );
        }
        lines.extend(details.lines());
        if !self.nodes.is_empty() {
            lines.push(String::new());
            lines.extend(self.node_lines());
        }
        let listed_findings = self
            .fsck_summary
            .findings
            .iter()
            .filter(|(_, f)| f.is_fault() || f.health != ChunkHealth::Full);
        for (_, finding) in listed_findings {
            lines.push(format!(
                "offset {}, chunk {}: {}",
                finding.offset,
                finding.chunk,
                describe_finding(fsck, finding)
            ));
        }
        for (name, state, error) in fsck.unreachable() {
            lines.push(format!(
                "cannot reach {} ({state}): {}",
                escape(name.as_bytes()),
                escape(error.as_bytes())
            ));
        }
        if let Some(rows) = &self.layout {
            lines.push(String::new());
            lines.extend(extent_lines(rows));
        }
        lines
    }

    fn node_lines(&self) -> Vec<String> {
        let mut table = Table::new(&[
            ("STORAGE", Align::Left),
            ("STATE", Align::Left),
            ("LAST SEEN", Align::Right),
            ("REPLICAS", Align::Right),
            ("RESPONSE TIME", Align::Right),
            ("BLOCK READ TIME", Align::Right),
            ("LAST VERIFIED (UTC)", Align::Left),
        ]);
        let time = |latency: &Option<Duration>| {
            latency.map_or_else(
                || "-".into(),
                |latency| format!("{:.1} ms", millis(latency)),
            )
        };
        for ReplicaNode {
            node,
            replicas,
            response_time,
            read_time,
            verified_ns,
        } in &self.nodes
        {
            table.row(vec![
                escape(node.name.as_bytes()),
                if node.state == v1::NodeState::Alive {
                    state_name(node.state).to_owned()
                } else {
                    state_name(node.state).to_uppercase()
                },
                format_duration_ms(node.last_seen_ms),
                replicas.to_string(),
                time(response_time),
                time(read_time),
                verified_ns.map_or_else(|| "when written".into(), format_utc),
            ]);
        }
        table.lines()
    }

    fn json(&self, fsck: &Fsck) -> DiagnosisJson<'_> {
        let trash = self.trash_entries.iter().map(|entry| TrashEntryJson {
            id: entry.id,
            size: entry.size,
            reason: trash::reason(entry),
            at_ns: entry.at_ns,
            expires_ns: entry.expires_ns,
        });
        let nodes = self.nodes.iter().map(|entry| ReplicaNodeJson {
            node: &entry.node.name,
            state: state_name(entry.node.state).to_owned(),
            last_seen_ms: entry.node.last_seen_ms,
            replicas: entry.replicas,
            response_ms: entry.response_time.map(millis),
            read_ms: entry.read_time.map(millis),
            verified_ns: entry.verified_ns,
        });
        DiagnosisJson {
            path: NameField::path(&self.path),
            ino: self.attr.ino.0,
            kind: super::namespace::kind_name(self.attr.kind),
            size: self.attr.size,
            nlink: self.attr.nlink,
            allocated_bytes: self.attr.allocated_bytes,
            verdict: self.verdict,
            reasons: &self.reasons,
            advice: &self.advice,
            chunks: self.fsck_summary.stats.chunks,
            extents: self.extents,
            users: &self.users,
            trash: trash.collect(),
            nodes: nodes.collect(),
            unreachable: UnreachableJson::list(fsck),
            findings: FindingJson::list(fsck, &self.fsck_summary),
            layout: self.layout.as_deref(),
        }
    }
}

/// An extent in the output of `--chunks`.
#[derive(Serialize)]
struct ExtentRow {
    offset: u64,
    length: u32,
    chunk: String,
    chunk_offset: u32,
    nodes: Vec<String>,
}

impl ExtentRow {
    fn list(layout: &Layout, fsck: &Fsck) -> impl Iterator<Item = Self> {
        layout.extents.iter().map(|extent| {
            let chunk = &layout.chunks[extent.data.chunk as usize];
            Self {
                offset: extent.offset,
                length: extent.data.length,
                chunk: chunk.id.to_string(),
                chunk_offset: extent.data.offset,
                nodes: chunk.replicas.iter().map(|id| fsck.name(*id)).collect(),
            }
        })
    }
}

fn extent_lines(rows: &[ExtentRow]) -> Vec<String> {
    let mut table = Table::new(&[
        ("OFFSET", Align::Right),
        ("LENGTH", Align::Right),
        ("CHUNK", Align::Left),
        ("CHUNK OFFSET", Align::Right),
        ("NODES", Align::Left),
    ]);
    for row in rows {
        table.row(vec![
            row.offset.to_string(),
            row.length.to_string(),
            row.chunk.clone(),
            row.chunk_offset.to_string(),
            escape(row.nodes.join(", ").as_bytes()),
        ]);
    }
    table.lines()
}

/// Whether a chunk has bad replicas and a good one to replace them from.
fn is_repairable(finding: &ChunkFinding) -> bool {
    let has_bad_replicas = !finding.missing.is_empty() || !finding.corrupt.is_empty();
    has_bad_replicas && finding.health != ChunkHealth::Lost
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

/// The output of `explain --json`.
#[derive(Serialize)]
struct DiagnosisJson<'a> {
    #[serde(flatten)]
    path: NameField,
    ino: u64,
    kind: &'static str,
    size: u64,
    nlink: u32,
    allocated_bytes: u64,
    verdict: Verdict,
    reasons: &'a [String],
    advice: &'a [String],
    chunks: u64,
    extents: u64,
    users: &'a [FileUser],
    trash: Vec<TrashEntryJson>,
    nodes: Vec<ReplicaNodeJson<'a>>,
    unreachable: Vec<UnreachableJson>,
    findings: Vec<FindingJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    layout: Option<&'a [ExtentRow]>,
}

#[derive(Serialize)]
struct TrashEntryJson {
    id: u64,
    size: u64,
    reason: &'static str,
    at_ns: i64,
    expires_ns: i64,
}

#[derive(Serialize)]
struct ReplicaNodeJson<'a> {
    node: &'a str,
    state: String,
    last_seen_ms: u64,
    replicas: u64,
    response_ms: Option<f64>,
    read_ms: Option<f64>,
    verified_ns: Option<i64>,
}
