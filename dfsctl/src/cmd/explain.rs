//! `explain`: diagnoses why a file is slow or unavailable, and suggests what to do.
//!
//! JSON: `{path, ino, kind, size, nlink, file_id, verdict, reasons, advice, chunks, holes, writers:
//! [{client, session_id, opened_ns, commits, chunks}], readers: [{client, session_id}], earlier:
//! [{file_id, size, reason, at_ns, expires_ns, readers}], nodes: [{node, state, last_seen_ms,
//! replicas, response_ms, read_ms, verified_ns}], unreachable, findings: [{index, chunk, health,
//! good, missing, corrupt, unreachable, unrecorded}], layout: [{index, chunk, length, nodes}]}`.
//! `layout` is present only with `--chunks`. For a chunk id, the output is the same object as in
//! `repair queue`.
//!
//! `verdict` is `good`, `slow`, `at-risk`, `unknown`, `unavailable` or `not-a-file`. `verified_ns`
//! is the oldest last-scrub time of the file's replicas on the node, or `null` if the
//! scrubber has not reached all of them yet.

use std::{collections::BTreeMap, ffi::OsString, time::Duration};

use clap::Args;
use dfs_client::{
    Client,
    fsck::{ChunkFinding, ChunkHealth, Fsck, FsckTarget},
};
use dfs_common::{Attr, ChunkId, ChunkRef, FileId, FileKind, Layout, NodeId};
use dfs_proto::v1::{self, FileReader, FileWriter, TrashEntry};
use serde::Serialize;

use super::{
    fsck::{FindingJson, FsckTotals, UnreachableJson, describe_finding, describe_replicas},
    repair, trash,
};
use crate::{
    context::{Context, PathContext},
    error::CliError,
    format::format_duration_ms,
    format::{Align, Table, bytes, escape, format_utc, hex, pluralize, pluralize_with_verb},
    json::NameField,
    path::cluster_path,
    status::{ClusterStatus, StorageNodeStatus, state_name},
};

/// A node is reported as slow if a replica stat or a block read takes longer than this.
const SLOW_THRESHOLD: Duration = Duration::from_millis(250);
/// Maximum number of earlier versions to examine, newest first.
const EARLIER_MAX: usize = 100;
/// Maximum number of earlier versions to print as text.
const EARLIER_SHOWN: usize = 10;

/// `dfsctl explain`.
#[derive(Args, Debug)]
pub struct ExplainArgs {
    /// File path or chunk id
    #[arg(value_name = "PATH")]
    pub path: OsString,
    /// Also list every chunk with its nodes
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
    layout: Option<Layout>,
    writers: Vec<FileWriter>,
    /// Readers of the current and of earlier versions.
    readers: Vec<FileReader>,
    /// Trash entries that match the path or the inode, newest first.
    earlier_versions: Vec<TrashEntry>,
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
                format!("{name} took {ms} ms to send one block of 64 KiB: its disk is slow or busy")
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
        let attr = dfs.resolve(&path).await.context("cannot explain", &path)?;
        let fsck = Fsck::new(dfs, args.verify).await?;
        let diagnosis = FileDiagnosis::gather(dfs, path.clone(), attr, &fsck).await?;
        if context.out.json {
            let mut json = diagnosis.json(&fsck);
            json.layout = args.chunks.then(|| diagnosis.layout_json());
            context.out.print_json(&json)?;
        } else {
            context.out.lines(&diagnosis.lines(&fsck))?;
            if args.chunks {
                context.out.lines(&diagnosis.chunk_lines())?;
            }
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
    /// The chunks in order, each with the index of its slot. Holes are skipped.
    fn slots(&self) -> impl Iterator<Item = (usize, &ChunkRef)> {
        let chunks = match &self.layout {
            Some(Layout::Replicated { chunks, .. }) => &chunks[..],
            None => &[],
        };
        chunks
            .iter()
            .enumerate()
            .filter(|(_, chunk)| !chunk.is_hole())
    }

    fn name_of(&self, id: NodeId) -> String {
        let replica_node = self.nodes.iter().find(|entry| entry.node.id == id.0);
        replica_node.map_or_else(
            || "a removed node".to_owned(),
            |entry| escape(entry.node.name.as_bytes()),
        )
    }

    fn chunk_lines(&self) -> Vec<String> {
        let columns = [
            ("INDEX", Align::Right),
            ("CHUNK", Align::Left),
            ("SIZE", Align::Right),
            ("NODES", Align::Left),
        ];
        let mut table = Table::new(&columns);
        for (index, chunk) in self.slots() {
            let nodes: Vec<String> = chunk.replicas.iter().map(|id| self.name_of(*id)).collect();
            table.row(vec![
                index.to_string(),
                chunk.id.to_string(),
                bytes(chunk.length.into()),
                nodes.join(", "),
            ]);
        }
        [vec![String::new()], table.lines()].concat()
    }

    fn layout_json(&self) -> Vec<SlotJson> {
        let slots = self.slots().map(|(index, chunk)| SlotJson {
            index,
            chunk: chunk.id.to_string(),
            length: chunk.length,
            nodes: chunk.replicas.iter().map(|id| self.name_of(*id)).collect(),
        });
        slots.collect()
    }

    async fn gather(
        dfs: &Client,
        path: Vec<u8>,
        attr: Attr,
        fsck: &Fsck,
    ) -> Result<Self, CliError> {
        let status = ClusterStatus::new(dfs.admin().cluster_status().await?);
        let mut diagnosis = Self {
            path,
            layout: None,
            writers: vec![],
            readers: vec![],
            earlier_versions: vec![],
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
        // Old versions of a hard-linked file may be in the trash under another path, so also search
        // by inode.
        let hard_linked_ino = Some(diagnosis.attr.ino).filter(|_| diagnosis.attr.nlink > 1);
        diagnosis.earlier_versions =
            trash::earlier_versions(dfs, &absolute, hard_linked_ino, EARLIER_MAX).await?;
        let earlier = diagnosis
            .earlier_versions
            .iter()
            .filter_map(|entry| FileId::from_slice(&entry.file_id));
        let versions: Vec<FileId> = diagnosis.attr.file_id.into_iter().chain(earlier).collect();
        let users = dfs
            .admin()
            .list_open_clients(diagnosis.attr.ino, &versions)
            .await?;
        diagnosis.writers = users.writers;
        diagnosis.readers = users.readers;
        if diagnosis.attr.file_id.is_some() {
            diagnosis.check_chunks(dfs, fsck, &status).await?;
        }
        diagnosis.verdict = diagnosis.verdict();
        diagnosis.reasons = diagnosis.reasons(fsck, &status);
        diagnosis.advice = diagnosis.advice(fsck);
        Ok(diagnosis)
    }

    /// Checks the replicas of all chunks and the nodes that store them.
    async fn check_chunks(
        &mut self,
        dfs: &Client,
        fsck: &Fsck,
        status: &ClusterStatus,
    ) -> Result<(), CliError> {
        let (_, layout, _) = dfs
            .layout(self.attr.ino)
            .await
            .context("cannot explain", &self.path)?;
        let mut replica_counts: BTreeMap<NodeId, u64> = BTreeMap::new();
        let Layout::Replicated { chunks, .. } = &layout;
        chunks
            .iter()
            .flat_map(|chunk| &chunk.replicas)
            .for_each(|node| *replica_counts.entry(*node).or_default() += 1);
        let target = FsckTarget {
            path: self.path.clone(),
            ino: self.attr.ino,
        };
        let total = &mut self.fsck_summary;
        let found = fsck
            .check(&[target], |stats| total.add_stats(stats))
            .await?;
        found.into_iter().for_each(|file| total.add_findings(file));
        let response_times: BTreeMap<NodeId, Duration> =
            fsck.stat_latencies().into_iter().collect();
        let read_times: BTreeMap<NodeId, Duration> =
            fsck.read_latencies(&layout).await?.into_iter().collect();
        self.layout = Some(layout);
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
        if self.verdict() == Verdict::Good && self.attr.file_id.is_some() {
            reasons.push(match self.fsck_summary.stats.chunks {
                0 => "the file has no chunks".to_owned(),
                n => format!(
                    "the file has {} with {} each",
                    pluralize(n, "chunk"),
                    describe_replicas(fsck, fsck.replication() as u64)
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
        if self.attr.file_id.is_none() {
            reasons.push(
                "the file has no committed content yet: its writer has not closed it".to_owned(),
            );
        }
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

    fn readers_of<'a>(&'a self, version: &'a [u8]) -> impl Iterator<Item = &'a FileReader> {
        self.readers
            .iter()
            .filter(move |reader| reader.file_id == version)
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
            format!("{} UTC", format_utc(self.attr.mtime_ns)),
        );
        if let (
            Some(id),
            Some(Layout::Replicated {
                chunk_size, chunks, ..
            }),
        ) = (self.attr.file_id, &self.layout)
        {
            row(
                "version",
                format!(
                    "{id}, {} of {}",
                    pluralize(chunks.len() as u64, "chunk"),
                    bytes(u64::from(*chunk_size))
                ),
            );
        }
        for writer in &self.writers {
            let client = escape(writer.client.as_bytes());
            let since = format_utc(writer.opened_ns);
            row(
                "writer",
                format!("{client} (session {}) since {since} UTC", writer.session_id),
            );
        }
        for reader in self.readers_of(self.attr.file_id.as_ref().map_or(&[], |id| id.as_bytes())) {
            row(
                "reader",
                format!(
                    "{} (session {})",
                    escape(reader.client.as_bytes()),
                    reader.session_id
                ),
            );
        }
        for entry in self.earlier_versions.iter().take(EARLIER_SHOWN) {
            let size = bytes(entry.size);
            let reason = trash::reason(entry);
            let at = format_utc(entry.at_ns);
            let open = match self.readers_of(&entry.file_id).count() {
                0 => String::new(),
                n => format!(", open in {}", pluralize(n as u64, "client")),
            };
            row(
                "earlier",
                format!("{}, {size}, {reason} {at} UTC{open}", hex(&entry.file_id)),
            );
        }
        if let Some(more @ 1..) = self.earlier_versions.len().checked_sub(EARLIER_SHOWN) {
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
                "chunk {} ({}): {}",
                finding.index,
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
        let holes = match &self.layout {
            Some(Layout::Replicated { chunks, .. }) => {
                chunks.iter().filter(|chunk| chunk.is_hole()).count()
            }
            None => 0,
        };
        let current = self
            .attr
            .file_id
            .as_ref()
            .map_or(&[][..], |id| id.as_bytes());
        let earlier = self
            .earlier_versions
            .iter()
            .map(|entry| EarlierVersionJson {
                file_id: hex(&entry.file_id),
                size: entry.size,
                reason: trash::reason(entry),
                at_ns: entry.at_ns,
                expires_ns: entry.expires_ns,
                readers: self.readers_of(&entry.file_id).collect(),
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
            file_id: self.attr.file_id.map(|id| id.to_string()),
            verdict: self.verdict,
            reasons: &self.reasons,
            advice: &self.advice,
            chunks: self.fsck_summary.stats.chunks,
            holes,
            writers: &self.writers,
            readers: self.readers_of(current).collect(),
            earlier: earlier.collect(),
            nodes: nodes.collect(),
            unreachable: UnreachableJson::list(fsck),
            findings: FindingJson::list(fsck, &self.fsck_summary),
            layout: None,
        }
    }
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
    file_id: Option<String>,
    verdict: Verdict,
    reasons: &'a [String],
    advice: &'a [String],
    chunks: u64,
    holes: usize,
    writers: &'a [FileWriter],
    readers: Vec<&'a FileReader>,
    earlier: Vec<EarlierVersionJson<'a>>,
    nodes: Vec<ReplicaNodeJson<'a>>,
    unreachable: Vec<UnreachableJson>,
    findings: Vec<FindingJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    layout: Option<Vec<SlotJson>>,
}

#[derive(Serialize)]
struct EarlierVersionJson<'a> {
    file_id: String,
    size: u64,
    reason: &'static str,
    at_ns: i64,
    expires_ns: i64,
    readers: Vec<&'a FileReader>,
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

#[derive(Serialize)]
struct SlotJson {
    index: usize,
    chunk: String,
    length: u32,
    nodes: Vec<String>,
}
