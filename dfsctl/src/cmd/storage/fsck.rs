//! `fsck`: checks every chunk of every file on the storage nodes.
//!
//! JSON: `{path, verified, files, chunks, replicas, bytes, lost, unknown, unconfirmed,
//! under_replicated, missing_replicas, corrupt_replicas, unrecorded_replicas, unreachable: [{node,
//! state, error}], findings: [{path, offset, chunk, health, good, missing, corrupt, unreachable,
//! unrecorded}], findings_omitted}`. `health` is `full`, `unconfirmed`, `under-replicated`,
//! `unknown` or `lost`; the lists contain node names. `offset` is the first byte of the file that
//! the chunk stores.

use std::{ffi::OsString, os::unix::ffi::OsStrExt as _};

use clap::Args;
use dfs_admin_client::fsck::{
    ChunkFinding, ChunkHealth, Fsck, FsckEvent, FsckStats, FsckTarget, UnreachableNode,
};
use dfs_admin_views::{
    connection::Connection,
    error::CliError,
    files::stat_path,
    format::{bytes, escape, pluralize, pluralize_with_verb},
    json::NameField,
    path::{cluster_path, to_path},
};
use dfs_types::{FileKind, NodeId, node::NodeState};
use indicatif::ProgressBar;
use serde::Serialize;

use crate::{context::Context, progress::progress_bar};

/// Files that are checked together.
const BATCH_FILES: usize = 256;
/// Maximum number of findings in the report. Further ones are only counted.
const FINDINGS_MAX: usize = 10_000;

/// `dfsctl fsck`.
#[derive(Args, Debug)]
pub struct FsckArgs {
    /// File or directory
    #[arg(value_name = "PATH", default_value = "/")]
    pub path: OsString,
    /// Make the storage nodes read and verify every byte
    #[arg(long)]
    pub verify: bool,
}

/// The accumulated results of a check.
#[derive(Default, Serialize)]
pub(crate) struct FsckTotals {
    #[serde(flatten)]
    pub(crate) stats: FsckStats,
    pub(crate) lost: u64,
    pub(crate) unknown: u64,
    pub(crate) unconfirmed: u64,
    pub(crate) under_replicated: u64,
    pub(crate) missing_replicas: u64,
    pub(crate) corrupt_replicas: u64,
    pub(super) unrecorded_replicas: u64,
    pub(crate) unreachable: Vec<UnreachableNode>,
    pub(crate) findings: Vec<FindingView>,
    #[serde(rename = "findings_omitted")]
    pub(super) omitted: u64,
}

impl FsckTotals {
    /// Checks `targets` and adds the results. Calls `on_progress` with the totals so far.
    pub(crate) async fn check(
        &mut self,
        fsck: &Fsck,
        targets: &[FsckTarget],
        on_progress: impl Fn(FsckStats),
    ) -> Result<(), CliError> {
        let on_event = |event: FsckEvent<'_>| {
            self.record(fsck, event);
            on_progress(self.stats);
        };
        fsck.check(targets, on_event).await?;
        self.unreachable = fsck.unreachable();
        Ok(())
    }

    fn record(&mut self, fsck: &Fsck, event: FsckEvent<'_>) {
        match event {
            FsckEvent::Progress(stats) => {
                self.stats.files += stats.files;
                self.stats.chunks += stats.chunks;
                self.stats.encoded_chunks += stats.encoded_chunks;
                self.stats.replicas += stats.replicas;
                self.stats.bytes += stats.bytes;
            }
            FsckEvent::Finding(file, finding) => self.add_finding(fsck, &file.path, &finding),
        }
    }

    fn add_finding(&mut self, fsck: &Fsck, path: &[u8], finding: &ChunkFinding) {
        match finding.health {
            ChunkHealth::Lost => self.lost += 1,
            ChunkHealth::Unknown => self.unknown += 1,
            ChunkHealth::Unconfirmed => self.unconfirmed += 1,
            ChunkHealth::UnderReplicated => self.under_replicated += 1,
            ChunkHealth::Full => {}
        }
        self.missing_replicas += finding.missing.len() as u64;
        self.corrupt_replicas += finding.corrupt.len() as u64;
        self.unrecorded_replicas += finding.unrecorded.len() as u64;
        if finding.health == ChunkHealth::Unconfirmed && !finding.is_fault() {
            return; // Only counted: one unresponsive node may affect all its chunks.
        }
        if self.findings.len() < FINDINGS_MAX {
            self.findings.push(FindingView::new(fsck, path, finding));
        } else {
            self.omitted += 1;
        }
    }

    /// Determines the exit code from the results.
    pub(crate) fn to_exit_result(&self) -> Result<(), CliError> {
        let unreachable = self.unreachable.iter();
        let names: Vec<_> = unreachable.clone().map(|node| node.name.as_str()).collect();
        if self.lost > 0 {
            let message = format!(
                "{} lost (no good replica)",
                pluralize_with_verb(self.lost, "chunk")
            );
            return Err(CliError::damaged(message).hint(
                "bring the failed storage nodes or disks back online, or restore these files \
                 from a backup",
            ));
        }
        let faults = self.under_replicated + self.missing_replicas + self.corrupt_replicas;
        if self.unknown > 0 && names.is_empty() {
            let message = format!(
                "{} stored only in replicas that the metadata does not list",
                pluralize_with_verb(self.unknown, "chunk")
            );
            return Err(CliError::incomplete(message)
                .hint("use `--verify` to check whether these replicas are intact"));
        }
        if self.unknown > 0 {
            let chunks = pluralize_with_verb(self.unknown, "chunk");
            let names = names.join(", ");
            return Err(CliError::incomplete(format!(
                "{chunks} stored only on unreachable nodes: {names}"
            ))
            .hint("start these nodes"));
        }
        // Ignore dead nodes. Their replicas do not count as live, so failing to reach them leaves
        // no chunk unconfirmed.
        let unresponsive = unreachable.filter(|node| node.state != NodeState::Dead);
        let names: Vec<_> = unresponsive.map(|node| node.name.as_str()).collect();
        if faults == 0 && (self.unconfirmed > 0 || !names.is_empty()) {
            let unconfirmed = if self.unconfirmed > 0 {
                format!(
                    ", so {} may be under-replicated",
                    pluralize(self.unconfirmed, "chunk")
                )
            } else {
                String::new()
            };
            return Err(CliError::incomplete(format!(
                "cannot reach {}{unconfirmed}",
                names.join(", ")
            ))
            .hint(
                "start these nodes, or wait until they are declared dead and repaired, then \
                 check again",
            ));
        }
        if faults > 0 {
            let message = format!(
                "{} under-replicated; {} missing and {} corrupt",
                pluralize_with_verb(self.under_replicated, "chunk"),
                pluralize_with_verb(self.missing_replicas, "replica"),
                pluralize_with_verb(self.corrupt_replicas, "replica")
            );
            return Err(CliError::unhealthy(message).hint(
                "`dfsctl repair status` shows the repair; `dfsctl wait replicated` waits for it",
            ));
        }
        Ok(())
    }
}

/// The output of `fsck`.
#[derive(Serialize)]
struct FsckReport {
    #[serde(flatten)]
    path: NameField,
    verified: bool,
    #[serde(flatten)]
    totals: FsckTotals,
}

pub(crate) fn run(context: &Context, args: &FsckArgs) -> Result<(), CliError> {
    let path = cluster_path(&args.path)?;
    context.with_client(async |dfs| {
        let fsck = Fsck::new(dfs.client(), args.verify).await?;
        let bar = chunk_progress_bar(context, dfs, &path).await;
        let totals = walk(dfs, &path, &fsck, &bar).await;
        bar.finish_and_clear();
        let report = FsckReport {
            path: NameField::path(&path),
            verified: args.verify,
            totals: totals?,
        };
        context.out.print(&report, &lines(&report))?;
        report.totals.to_exit_result()
    })
}

/// Checks the files at or below `path`. Links and special files have no chunks.
async fn walk(
    dfs: &Connection,
    path: &[u8],
    fsck: &Fsck,
    bar: &ProgressBar,
) -> Result<FsckTotals, CliError> {
    let show = |stats: FsckStats| {
        bar.set_position(stats.chunks);
        bar.set_message(pluralize(stats.files, "file"));
    };
    let mut totals = FsckTotals::default();
    let mut targets = Vec::new();
    let attr = stat_path(dfs, path, "cannot check").await?;
    if attr.kind == FileKind::File {
        targets.push(FsckTarget {
            path: path.to_vec(),
            ino: attr.ino,
        });
    } else if attr.kind == FileKind::Directory {
        let mut files = dfs.list_files(to_path(path).join("")).await?;
        while let Some(file) = files.next_entry().await? {
            if file.metadata().is_file() {
                let path = file.path().as_os_str().as_bytes();
                targets.push(FsckTarget {
                    path: path.strip_prefix(b"/").unwrap_or(path).to_vec(),
                    ino: file.metadata().attr().ino,
                });
            }
            if targets.len() == BATCH_FILES {
                totals
                    .check(fsck, &std::mem::take(&mut targets), show)
                    .await?;
            }
        }
    }
    totals.check(fsck, &targets, show).await?;
    Ok(totals)
}

/// Returns the progress bar. It has a total only if the whole cluster is checked, because the
/// number of chunks below a path is unknown.
async fn chunk_progress_bar(context: &Context, dfs: &Connection, path: &[u8]) -> ProgressBar {
    if context.out.shows_progress()
        && path.is_empty()
        && let Ok(status) = dfs.admin().cluster_status().await
    {
        let template = "{msg} {wide_bar} {pos}/{len} chunks {per_sec} ETA {eta}";
        let bar = progress_bar(context.out, template);
        bar.set_length(status.chunks.unwrap_or_default().total);
        return bar;
    }
    progress_bar(context.out, "{msg} {spinner} {pos} chunks {per_sec}")
}

/// Formats a replica count. Only replicas that were read are called good.
pub(crate) fn describe_replicas(fsck: &Fsck, count: u64) -> String {
    if fsck.verifies() {
        pluralize(count, "good replica")
    } else {
        format!("{} found", pluralize(count, "replica"))
    }
}

/// A chunk with a problem. The lists contain node names.
#[derive(Serialize)]
pub(crate) struct FindingView {
    #[serde(flatten)]
    path: NameField,
    pub(crate) offset: u64,
    pub(crate) chunk: String,
    pub(crate) health: ChunkHealth,
    good: Vec<String>,
    missing: Vec<String>,
    corrupt: Vec<String>,
    unreachable: Vec<String>,
    unrecorded: Vec<String>,
    /// Says how many good replicas there are.
    #[serde(skip)]
    summary: String,
}

impl FindingView {
    fn new(fsck: &Fsck, path: &[u8], finding: &ChunkFinding) -> Self {
        let names = |nodes: &[NodeId]| nodes.iter().map(|node| fsck.name(*node)).collect();
        let good = finding.good.len() as u64;
        let describe = || match finding.health {
            ChunkHealth::Lost => "NO GOOD REPLICA".to_owned(),
            ChunkHealth::Unknown if finding.unreachable.is_empty() => {
                "only replicas that the metadata does not list".to_owned()
            }
            ChunkHealth::Unknown => "no good replica on the reachable nodes".to_owned(),
            ChunkHealth::Unconfirmed | ChunkHealth::UnderReplicated => {
                format!(
                    "{good} of {}",
                    describe_replicas(fsck, finding.replication as u64)
                )
            }
            ChunkHealth::Full => describe_replicas(fsck, good),
        };
        let summary = finding.stripe.map_or_else(describe, |stripe| {
            let subject = match finding.health {
                _ if stripe.is_other_member => "protects this part of the file",
                ChunkHealth::Lost => "NO GOOD REPLICA, and cannot be decoded",
                ChunkHealth::Unknown => "cannot be decoded from the reachable nodes",
                _ => "readable",
            };
            format!(
                "{subject}; {} of the {} members of its {} stripe are good",
                stripe.good_members, stripe.members, stripe.scheme
            )
        });
        Self {
            path: NameField::path(path),
            offset: finding.offset,
            chunk: finding.chunk.to_string(),
            health: finding.health,
            good: names(&finding.good),
            missing: names(&finding.missing),
            corrupt: names(&finding.corrupt),
            unreachable: names(&finding.unreachable),
            unrecorded: names(&finding.unrecorded),
            summary,
        }
    }

    /// Whether a replica is missing or corrupt.
    pub(crate) fn has_bad_replicas(&self) -> bool {
        !self.missing.is_empty() || !self.corrupt.is_empty()
    }

    /// Whether the text output lists this finding. An unrecorded replica is only counted, because
    /// the next full chunk report records it.
    pub(crate) fn is_listed(&self) -> bool {
        self.has_bad_replicas() || self.health != ChunkHealth::Full
    }

    pub(crate) fn describe(&self) -> String {
        let mut text = self.summary.clone();
        for (label, nodes) in [
            ("missing on", &self.missing),
            ("corrupt on", &self.corrupt),
            ("cannot reach", &self.unreachable),
            ("not recorded on", &self.unrecorded),
        ] {
            if !nodes.is_empty() {
                text += &format!("; {label} {}", nodes.join(", "));
            }
        }
        text
    }
}

fn lines(report: &FsckReport) -> Vec<String> {
    let total = &report.totals;
    let mut lines = Vec::new();
    for finding in total.findings.iter().filter(|finding| finding.is_listed()) {
        lines.push(format!(
            "{} at offset {}, chunk {}: {}",
            finding.path,
            finding.offset,
            finding.chunk,
            finding.describe()
        ));
    }
    if total.omitted > 0 {
        lines.push(format!(
            "... and {}",
            pluralize(total.omitted, "more finding")
        ));
    }
    for node in &total.unreachable {
        lines.push(format!(
            "cannot reach {} ({}): {}",
            escape(node.name.as_bytes()),
            node.state,
            escape(node.error.as_bytes())
        ));
    }
    lines.push(format!(
        "checked {} with {} ({}); {} {} on the nodes",
        pluralize(total.stats.files, "file"),
        pluralize(total.stats.chunks, "chunk"),
        bytes(total.stats.bytes),
        pluralize(total.stats.replicas, "replica"),
        if report.verified { "verified" } else { "found" },
    ));
    lines.push(format!(
        "chunks:    {} lost, {} unknown, {} unconfirmed, {} under-replicated",
        total.lost, total.unknown, total.unconfirmed, total.under_replicated
    ));
    lines.push(format!(
        "replicas:  {} missing, {} corrupt, {} not recorded",
        total.missing_replicas, total.corrupt_replicas, total.unrecorded_replicas
    ));
    lines
}
