//! `explain`: diagnoses why a file is slow or unavailable, and suggests what to do.
//!
//! JSON: `{path, ino, kind, size, allocated_bytes, nlink, verdict, reasons, advice, extents,
//! chunks, users: [{client, session_id, writing}], trash: [TRASH_ENTRY], nodes: [{node, class,
//! state, last_seen_ms, replicas, response_ms, read_ms, verified_ns}], unreachable, findings:
//! [{offset, chunk, health, good, missing, corrupt, unreachable, unrecorded}], layout: [{offset,
//! length, chunk, chunk_offset, nodes}]}`. `layout` is present only with `--chunks`. For a chunk
//! id, the output is the same object as in `repair queue`. A trash entry is a [`TrashEntryView`].
//! `class_policy` is `{class, cold_class, cold_after_s}`, as in effect for the file. Data that was
//! moved or cloned from a directory with another policy is copied in the background, so that it is
//! stored as the file's policy says. `off_policy_bytes` counts the data that waits for this copy,
//! and `under_protected_bytes` the part of it that has less redundancy until then.
//!
//! `verdict` is `good`, `slow`, `at-risk`, `unknown`, `unavailable` or `not-a-file`. `verified_ns`
//! is the oldest last-scrub time of the file's replicas on the node, or `null` if the
//! scrubber has not reached all of them yet.

use std::{collections::BTreeMap, ffi::OsString, time::Duration};

use clap::Args;
use dfs_admin_client::fsck::{ChunkHealth, Fsck, FsckTarget, LayoutPager, UnreachableNode};
use dfs_admin_views::{
    class::describe_policy,
    connection::Connection,
    error::{CliError, PathContext},
    files::stat_path,
    format::{
        bytes, escape, format_duration_ms, format_file_time, format_utc, kind_name, pluralize,
        pluralize_with_verb,
    },
    json::NameField,
    node_state::state_name,
    path::{cluster_path, from_root},
    status::{ClusterStatus, StorageNodeStatus},
    subvolume,
    trash::TrashEntryView,
};
use dfs_proto::v1::{self, FileUser};
use dfs_types::{Attr, ChunkId, ChunkRef, FileKind, Layout, NodeId, class::ClassPolicy};
use serde::{Serialize, Serializer};
use serde_json::json;

use crate::{
    cmd::{
        files::trash,
        storage::{
            fsck::{FindingView, FsckTotals, describe_replicas},
            repair,
        },
    },
    context::Context,
    table::{Table, detail_lines},
};

/// A node is reported as slow if a replica stat or a block read takes longer than this many
/// milliseconds.
const SLOW_MS: f64 = 250.0;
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
#[derive(Serialize)]
struct FileDiagnosis {
    #[serde(flatten)]
    path: NameField,
    #[serde(flatten, serialize_with = "serialize_attr")]
    attr: Attr,
    verdict: Verdict,
    reasons: Vec<String>,
    advice: Vec<String>,
    chunks: u64,
    extents: u64,
    class_policy: ClassPolicy,
    off_policy_bytes: u64,
    under_protected_bytes: u64,
    /// The sessions that have the file open.
    users: Vec<FileUser>,
    /// Trash entries that match the path or the inode, newest first.
    trash: Vec<TrashEntryView>,
    nodes: Vec<ReplicaNode>,
    unreachable: Vec<UnreachableNode>,
    findings: Vec<FindingView>,
    /// Every extent of the file; only collected with `--chunks`.
    #[serde(skip_serializing_if = "Option::is_none")]
    layout: Option<Vec<ExtentRow>>,
    #[serde(skip)]
    fsck_summary: FsckTotals,
    /// Whether the cluster has more than one storage class.
    #[serde(skip)]
    is_mixed: bool,
}

fn serialize_attr<S: Serializer>(attr: &Attr, serializer: S) -> Result<S::Ok, S::Error> {
    let fields = json!({
        "ino": attr.ino.0,
        "kind": kind_name(attr.kind),
        "size": attr.size,
        "nlink": attr.nlink,
        "allocated_bytes": attr.allocated_bytes,
    });
    fields.serialize(serializer)
}

/// A node that stores replicas of the file.
#[derive(Serialize)]
struct ReplicaNode {
    #[serde(flatten, serialize_with = "serialize_node")]
    node: StorageNodeStatus,
    replicas: u64,
    response_ms: Option<f64>,
    /// Time to send one block.
    read_ms: Option<f64>,
    /// The oldest last-verification time of the file's replicas on this node.
    verified_ns: Option<i64>,
}

fn serialize_node<S: Serializer>(
    node: &StorageNodeStatus,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let state = state_name(node.state);
    let fields = json!({
        "node": node.name,
        "class": node.class,
        "state": state,
        "last_seen_ms": node.last_seen_ms,
    });
    fields.serialize(serializer)
}

impl ReplicaNode {
    /// Which operation was slow, and the probable cause; `None` if the node is fast.
    fn describe_slowness(&self) -> Option<String> {
        let name = &self.node.name;
        match (self.response_ms, self.read_ms) {
            (Some(ms), _) if ms > SLOW_MS => Some(format!(
                "{name} took {ms:.0} ms to respond: the node or its network is busy"
            )),
            (_, Some(ms)) if ms > SLOW_MS => Some(format!(
                "{name} took {ms:.0} ms to send one block: its disk is slow or busy"
            )),
            _ => None,
        }
    }
}

pub(crate) fn run(context: &Context, args: &ExplainArgs) -> Result<(), CliError> {
    if let Some(chunk) = args
        .path
        .to_str()
        .and_then(|text| text.parse::<ChunkId>().ok())
    {
        return context
            .with_client(async |dfs| repair::explain_chunk(context.out, dfs, chunk).await);
    }
    let path = cluster_path(&args.path)?;
    context.with_client(async |dfs| {
        let attr = stat_path(dfs, &path, "cannot explain").await?;
        let fsck = Fsck::new(dfs.client(), args.verify).await?;
        let diagnosis = FileDiagnosis::gather(dfs, &path, attr, &fsck, args).await?;
        context.out.print(&diagnosis, &diagnosis.lines())?;
        let problem = diagnosis
            .reasons
            .first()
            .filter(|_| matches!(diagnosis.verdict, Verdict::AtRisk | Verdict::Slow));
        diagnosis.fsck_summary.to_exit_result()?;
        match problem {
            Some(reason) => Err(CliError::unhealthy(reason)),
            None => Ok(()),
        }
    })
}

impl FileDiagnosis {
    async fn gather(
        dfs: &Connection,
        path: &[u8],
        attr: Attr,
        fsck: &Fsck,
        args: &ExplainArgs,
    ) -> Result<Self, CliError> {
        let status = ClusterStatus::fetch(dfs).await?;
        let mut diagnosis = Self {
            path: NameField::path(path),
            chunks: 0,
            extents: 0,
            class_policy: status.storage_classes.policy,
            off_policy_bytes: 0,
            under_protected_bytes: 0,
            is_mixed: status.storage_classes.is_mixed(),
            unreachable: vec![],
            findings: vec![],
            layout: args.chunks.then(Vec::new),
            users: vec![],
            trash: vec![],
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

        // Former content of a hard-linked file may be in the trash under another path, so also
        // search by inode.
        let hard_linked_ino = (diagnosis.attr.nlink > 1).then_some(diagnosis.attr.ino);
        diagnosis.trash = trash::former_content(
            dfs,
            &trash::TrashSelection::ALL,
            &from_root(path),
            hard_linked_ino,
            TRASH_ENTRIES_MAX,
        )
        .await?;
        let request = v1::FileUsersRequest {
            ino: diagnosis.attr.ino.0,
        };
        let response = dfs.admin().send(request).await?;
        diagnosis.users = response.users;
        diagnosis.off_policy_bytes = response.off_policy_bytes;
        diagnosis.under_protected_bytes = response.under_protected_bytes;
        if status.storage_classes.in_use
            && let Some(subvolume) = subvolume::containing(dfs, diagnosis.attr.ino).await?
        {
            diagnosis.class_policy = subvolume.effective_classes;
        }
        diagnosis.check_chunks(dfs, path, fsck, &status).await?;
        diagnosis.chunks = diagnosis.fsck_summary.stats.chunks;
        diagnosis.unreachable = diagnosis.fsck_summary.unreachable.clone();
        diagnosis.findings = std::mem::take(&mut diagnosis.fsck_summary.findings);
        diagnosis.verdict = diagnosis.verdict();
        diagnosis.reasons = diagnosis.reasons(fsck, &status);
        diagnosis.advice = diagnosis.advice(fsck);
        Ok(diagnosis)
    }

    /// Checks the replicas of all chunks and the nodes that store them.
    async fn check_chunks(
        &mut self,
        dfs: &Connection,
        path: &[u8],
        fsck: &Fsck,
        status: &ClusterStatus,
    ) -> Result<(), CliError> {
        let mut replica_counts: BTreeMap<NodeId, u64> = BTreeMap::new();
        // For each node, chunks from which to read a block.
        let mut samples: Vec<ChunkRef> = Vec::new();
        let mut pager = LayoutPager::new(dfs.client(), self.attr.ino);
        while let Some(page) = pager.next().await.context("cannot explain", path)? {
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
            path: path.to_vec(),
            ino: self.attr.ino,
        };
        self.fsck_summary.check(fsck, &[target], |_| {}).await?;
        let response_times: BTreeMap<NodeId, Duration> =
            fsck.stat_latencies().into_iter().collect();
        let read_times: BTreeMap<NodeId, Duration> =
            fsck.read_latencies(&samples).await?.into_iter().collect();
        let verified: BTreeMap<NodeId, i64> =
            fsck.oldest_verification_times().into_iter().collect();
        for node in &status.nodes {
            let id = NodeId(node.id);
            if let Some(replicas) = replica_counts.get(&id) {
                self.nodes.push(ReplicaNode {
                    node: node.clone(),
                    replicas: *replicas,
                    response_ms: response_times.get(&id).copied().map(millis),
                    read_ms: read_times.get(&id).copied().map(millis),
                    verified_ns: verified.get(&id).copied().filter(|ns| *ns > 0),
                });
            }
        }
        Ok(())
    }

    /// Nodes that are not serving replicas that the file needs.
    fn unavailable_nodes(&self) -> impl Iterator<Item = &ReplicaNode> {
        let totals = &self.fsck_summary;
        // The metadata still lists a dead node's replicas, in case the node returns. Report the
        // node only while the file is degraded.
        let is_degraded =
            totals.lost + totals.unknown + totals.unconfirmed + totals.under_replicated > 0;
        self.nodes
            .iter()
            .filter(move |entry| match entry.node.state {
                // A node in maintenance is expected to be unresponsive.
                v1::NodeState::Suspect => entry.node.maintenance_until_ns == 0,
                v1::NodeState::Dead => is_degraded,
                _ => false,
            })
    }

    fn slowness_reasons(&self) -> impl Iterator<Item = String> {
        self.nodes.iter().filter_map(ReplicaNode::describe_slowness)
    }

    fn verdict(&self) -> Verdict {
        let totals = &self.fsck_summary;
        if totals.lost > 0 {
            Verdict::Unavailable
        } else if totals.unknown > 0 {
            Verdict::Unknown
        } else if totals.under_replicated + totals.missing_replicas + totals.corrupt_replicas > 0
            || self.under_protected_bytes > 0
        {
            Verdict::AtRisk
        } else if totals.unconfirmed > 0
            || self.unavailable_nodes().next().is_some()
            || self.slowness_reasons().next().is_some()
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
        reasons.extend(self.slowness_reasons());
        if !status.meta.quorum {
            reasons.push(
                "the metadata leader cannot reach a majority of the metadata nodes".to_owned(),
            );
        }
        if self.under_protected_bytes > 0 {
            reasons.push(format!(
                "{} of moved or cloned data has less redundancy than the policy of this directory asks for",
                bytes(self.under_protected_bytes)
            ));
        }
        if self.off_policy_bytes > 0 {
            reasons.push(format!(
                "{} of moved or cloned data must still be copied to the policy of this directory",
                bytes(self.off_policy_bytes)
            ));
        } else if self.verdict() == Verdict::Good {
            reasons.push(match self.fsck_summary.stats.chunks {
                0 => "the file has no chunks".to_owned(),
                n if self.fsck_summary.stats.encoded_chunks > 0 => format!(
                    "the file has {}, of which {} in intact stripes",
                    pluralize(n, "chunk"),
                    match self.fsck_summary.stats.encoded_chunks {
                        1 => "1 is".to_owned(),
                        encoded => format!("{encoded} are"),
                    }
                ),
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
        let totals = &self.fsck_summary;
        let mut reasons = Vec::new();
        if totals.lost > 0 {
            reasons.push(format!(
                "{} lost (no good replica), so reads of that data fail with EIO",
                pluralize_with_verb(totals.lost, "chunk")
            ));
        }
        if totals.unknown > 0 {
            let unknown = pluralize_with_verb(totals.unknown, "chunk");
            reasons.push(if fsck.unreachable().is_empty() {
                format!("{unknown} stored only in replicas that the metadata does not list")
            } else {
                format!("{unknown} stored only on unreachable nodes")
            });
        }
        if totals.unconfirmed > 0 {
            let unconfirmed = pluralize(totals.unconfirmed, "chunk");
            reasons.push(format!(
                "{unconfirmed} may be under-replicated: some nodes are unreachable"
            ));
        }
        if totals.under_replicated > 0 {
            reasons.push(format!(
                "{} under-replicated",
                pluralize_with_verb(totals.under_replicated, "chunk")
            ));
        }
        if totals.missing_replicas + totals.corrupt_replicas > 0 {
            reasons.push(format!(
                "{} missing and {} corrupt",
                pluralize_with_verb(totals.missing_replicas, "replica"),
                pluralize_with_verb(totals.corrupt_replicas, "replica")
            ));
        }
        reasons
    }

    /// Suggested actions for the problems of the file.
    fn advice(&self, fsck: &Fsck) -> Vec<String> {
        let totals = &self.fsck_summary;
        let mut advice: Vec<String> = Vec::new();
        if totals.lost > 0 {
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
        if totals.unknown > 0 && fsck.unreachable().is_empty() {
            advice.push("use `--verify` to check whether these replicas are intact".into());
        }

        let has_repairable_chunks = totals.lost == 0 || self.findings.iter().any(is_repairable);
        if totals.missing_replicas + totals.corrupt_replicas > 0 && has_repairable_chunks {
            let subject = if totals.lost > 0 {
                "the bad replicas of chunks that still have a good one"
            } else {
                "the bad replicas"
            };
            advice.push(format!(
                "{subject} were reported and are being replaced; see `dfsctl repair status`"
            ));
        }
        if self.off_policy_bytes > 0 {
            advice.push("`dfsctl wait placed` waits for the copy, and says what delays it".into());
        }
        let alternative = if totals.lost > 0 {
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

    fn lines(&self) -> Vec<String> {
        let mut lines = vec![format!("{}: {}", self.path, self.verdict)];
        for reason in &self.reasons {
            lines.push(format!("  - {}", escape(reason)));
        }
        for advice in &self.advice {
            lines.push(format!("  > {}", escape(advice)));
        }
        lines.push(String::new());
        lines.extend(detail_lines(&self.details()));
        if !self.nodes.is_empty() {
            lines.push(String::new());
            lines.extend(self.node_lines());
        }
        let listed_findings = self.findings.iter().filter(|finding| finding.is_listed());
        for finding in listed_findings {
            lines.push(format!(
                "offset {}, chunk {}: {}",
                finding.offset,
                finding.chunk,
                finding.describe()
            ));
        }
        for UnreachableNode { name, state, error } in &self.unreachable {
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

    fn details(&self) -> Vec<(&'static str, String)> {
        let attr = &self.attr;
        let links = pluralize(attr.nlink.into(), "link");
        let mut details = vec![
            ("inode", format!("{}, {links}", attr.ino)),
            ("size", format!("{} ({})", attr.size, bytes(attr.size))),
            ("modified", format!("{} UTC", format_file_time(attr.mtime))),
        ];
        if attr.kind == FileKind::File {
            let size = bytes(attr.allocated_bytes);
            let extents = pluralize(self.extents, "extent");
            let chunks = pluralize(self.chunks, "chunk");
            details.push(("content", format!("{size} in {extents} and {chunks}")));
            details.extend(describe_policy(self.class_policy).map(|text| ("class", text)));
        }
        for user in &self.users {
            let client = escape(&user.client);
            let role = if user.writing { "writer" } else { "open in" };
            details.push((role, format!("{client} (session {})", user.session_id)));
        }
        for entry in self.trash.iter().take(TRASH_ENTRIES_SHOWN) {
            let size = bytes(entry.size);
            let at = format_utc(entry.at_ns);
            let text = format!("id {}, {size}, {} {at} UTC", entry.id, entry.reason);
            details.push(("trash", text));
        }
        if let Some(more @ 1..) = self.trash.len().checked_sub(TRASH_ENTRIES_SHOWN) {
            let command = format!("dfsctl trash list --prefix {}", self.path);
            details.push(("", format!("and {more} more; see `{command}`")));
        }
        details
    }

    fn node_lines(&self) -> Vec<String> {
        let time = |ms: Option<f64>| ms.map_or("-".into(), |ms| format!("{ms:.1} ms"));
        Table::new(&self.nodes)
            .left("STORAGE", |entry| escape(&entry.node.name))
            .optional("CLASS", |entry| entry.node.class.filter(|_| self.is_mixed))
            .left("STATE", |entry| match entry.node.state {
                v1::NodeState::Alive => "alive".to_owned(),
                state => state_name(state).to_uppercase(),
            })
            .right("LAST SEEN", |entry| {
                format_duration_ms(entry.node.last_seen_ms)
            })
            .right("REPLICAS", |entry| entry.replicas)
            .right("RESPONSE TIME", |entry| time(entry.response_ms))
            .right("BLOCK READ TIME", |entry| time(entry.read_ms))
            .left("LAST VERIFIED (UTC)", |entry| {
                entry.verified_ns.map_or("when written".into(), format_utc)
            })
            .lines()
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
    Table::new(rows)
        .right("OFFSET", |row| row.offset)
        .right("LENGTH", |row| row.length)
        .left("CHUNK", |row| &row.chunk)
        .right("CHUNK OFFSET", |row| row.chunk_offset)
        .left("NODES", |row| escape(&row.nodes.join(", ")))
        .lines()
}

/// Whether a chunk has bad replicas and a good one to replace them from.
fn is_repairable(finding: &FindingView) -> bool {
    finding.has_bad_replicas() && finding.health != ChunkHealth::Lost
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}
