//! `fsck`: checks every chunk of every file on the storage nodes.
//!
//! JSON: `{path, verified, files, chunks, replicas, bytes, lost, unknown, unconfirmed,
//! under_replicated, missing_replicas, corrupt_replicas, unrecorded_replicas, unreachable: [{node,
//! state, error}], findings: [{path, offset, chunk, health, good, missing, corrupt, unreachable,
//! unrecorded}], findings_omitted}`. `health` is `full`, `unconfirmed`, `under-replicated`,
//! `unknown` or `lost`; the lists contain node names. `offset` is the first byte of the file that
//! the chunk stores.

use std::{ffi::OsString, os::unix::ffi::OsStrExt as _, time::Duration};

use clap::Args;
use dfs_admin::{
    connection::Connection,
    error::CliError,
    files::stat_path,
    format::{bytes, escape, pluralize, pluralize_with_verb},
    json::NameField,
    path::{cluster_path, to_path},
};
use dfs_common::{FileKind, NodeId, node::NodeState};
use dfs_control::fsck::{ChunkFinding, ChunkHealth, Fsck, FsckEvent, FsckStats, FsckTarget};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde::Serialize;

use crate::context::Context;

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
pub(super) struct FsckTotals {
    #[serde(flatten)]
    pub(super) stats: FsckStats,
    pub(super) lost: u64,
    pub(super) unknown: u64,
    pub(super) unconfirmed: u64,
    pub(super) under_replicated: u64,
    pub(super) missing_replicas: u64,
    pub(super) corrupt_replicas: u64,
    pub(super) unrecorded_replicas: u64,
    #[serde(skip)]
    pub(super) findings: Vec<(Vec<u8>, ChunkFinding)>,
    #[serde(rename = "findings_omitted")]
    pub(super) omitted: u64,
}

impl FsckTotals {
    pub(super) fn record(&mut self, event: FsckEvent<'_>) {
        match event {
            FsckEvent::Progress(stats) => {
                self.stats.files += stats.files;
                self.stats.chunks += stats.chunks;
                self.stats.replicas += stats.replicas;
                self.stats.bytes += stats.bytes;
            }
            FsckEvent::Finding(file, finding) => self.add_finding(&file.path, finding),
        }
    }

    fn add_finding(&mut self, path: &[u8], finding: ChunkFinding) {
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
            self.findings.push((path.to_vec(), finding));
        } else {
            self.omitted += 1;
        }
    }

    /// Determines the exit code from the results.
    pub(super) fn to_exit_result(&self, fsck: &Fsck) -> Result<(), CliError> {
        let unreachable = fsck.unreachable();
        let names: Vec<_> = unreachable.iter().map(|(name, ..)| name.as_str()).collect();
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
        // The replicas of a dead node are not live, so they leave nothing unconfirmed.
        let unresponsive = unreachable
            .iter()
            .filter(|(_, state, _)| *state != NodeState::Dead);
        let names: Vec<_> = unresponsive.map(|(name, ..)| name.as_str()).collect();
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
            return Err(CliError::unhealthy(message)
                .hint("repair has started; run `dfsctl wait replicated` to wait for it"));
        }
        Ok(())
    }
}

pub(super) fn run(context: &Context, args: &FsckArgs) -> Result<(), CliError> {
    let path = cluster_path(&args.path)?;
    context.with_client(async |dfs| {
        let bar = FsckProgress::new(context, dfs, path.is_empty()).await;
        let fsck = Fsck::new(dfs.client(), args.verify).await?;
        let mut total = FsckTotals::default();
        let result = walk(dfs, &path, &fsck, &mut total, &bar).await;
        bar.0.finish_and_clear();
        result?;
        if context.out.json {
            context
                .out
                .print_json(&FsckJson::new(&path, &fsck, &total))?;
        } else {
            context.out.lines(&lines(&fsck, &total))?;
        }
        total.to_exit_result(&fsck)
    })
}

async fn walk(
    dfs: &Connection,
    path: &[u8],
    fsck: &Fsck,
    total: &mut FsckTotals,
    bar: &FsckProgress,
) -> Result<(), CliError> {
    let attr = stat_path(dfs, path, "cannot check").await?;
    if attr.kind != FileKind::Directory {
        let target = FsckTarget {
            path: path.to_vec(),
            ino: attr.ino,
        };
        let targets = if attr.kind == FileKind::File {
            vec![target]
        } else {
            vec![]
        };
        return check_batch(&targets, fsck, total, bar).await;
    }
    let mut files = dfs.list_files(to_path(path).join("")).await?;
    let mut targets = Vec::new();
    while let Some(file) = files.next_entry().await? {
        // Links and special files have no chunks.
        if file.metadata().is_file() {
            let path = file.path().as_os_str().as_bytes();
            targets.push(FsckTarget {
                path: path.strip_prefix(b"/").unwrap_or(path).to_vec(),
                ino: file.metadata().attr().ino,
            });
        }
        if targets.len() == BATCH_FILES {
            check_batch(&std::mem::take(&mut targets), fsck, total, bar).await?;
        }
    }
    check_batch(&targets, fsck, total, bar).await
}

async fn check_batch(
    targets: &[FsckTarget],
    fsck: &Fsck,
    total: &mut FsckTotals,
    bar: &FsckProgress,
) -> Result<(), CliError> {
    fsck.check(targets, |event| {
        total.record(event);
        bar.0.set_position(total.stats.chunks);
        bar.0.set_message(pluralize(total.stats.files, "file"));
    })
    .await?;
    Ok(())
}

struct FsckProgress(ProgressBar);

impl FsckProgress {
    async fn new(context: &Context, dfs: &Connection, is_whole_cluster: bool) -> Self {
        if !context.out.shows_progress() {
            return Self(ProgressBar::hidden());
        }
        let status = if is_whole_cluster {
            dfs.admin().cluster_status().await.ok()
        } else {
            None
        };
        let total = status
            .and_then(|status| status.chunks)
            .map(|chunks| chunks.total);
        let bar = ProgressBar::with_draw_target(total, ProgressDrawTarget::stderr_with_hz(10));
        let template = match total {
            Some(_) => "{msg} {wide_bar} {pos}/{len} chunks {per_sec} ETA {eta}",
            None => "{msg} {spinner} {pos} chunks {per_sec}",
        };
        bar.set_style(
            ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar()),
        );
        bar.enable_steady_tick(Duration::from_millis(500));
        Self(bar)
    }
}

fn names(fsck: &Fsck, nodes: &[NodeId]) -> Vec<String> {
    nodes.iter().map(|node| fsck.name(*node)).collect()
}

pub(super) fn health_name(health: ChunkHealth) -> &'static str {
    match health {
        ChunkHealth::Full => "full",
        ChunkHealth::UnderReplicated => "under-replicated",
        ChunkHealth::Unknown => "unknown",
        ChunkHealth::Unconfirmed => "unconfirmed",
        ChunkHealth::Lost => "lost",
    }
}

/// Formats a replica count. Only replicas that were read are called good.
pub(super) fn describe_replicas(fsck: &Fsck, count: u64) -> String {
    if fsck.verifies() {
        pluralize(count, "good replica")
    } else {
        format!("{} found", pluralize(count, "replica"))
    }
}

/// Describes a finding.
pub(super) fn describe_finding(fsck: &Fsck, finding: &ChunkFinding) -> String {
    let mut parts = vec![match finding.health {
        ChunkHealth::Lost => "NO GOOD REPLICA".to_owned(),
        ChunkHealth::Unknown if finding.unreachable.is_empty() => {
            "only replicas that the metadata does not list".to_owned()
        }
        ChunkHealth::Unknown => "no good replica on the reachable nodes".to_owned(),
        ChunkHealth::Unconfirmed | ChunkHealth::UnderReplicated => {
            format!(
                "{} of {}",
                finding.good.len(),
                describe_replicas(fsck, finding.replication as u64)
            )
        }
        ChunkHealth::Full => describe_replicas(fsck, finding.good.len() as u64),
    }];
    let lists = [
        ("missing on", &finding.missing),
        ("corrupt on", &finding.corrupt),
        ("cannot reach", &finding.unreachable),
        ("not recorded on", &finding.unrecorded),
    ];
    for (label, nodes) in lists.into_iter().filter(|(_, nodes)| !nodes.is_empty()) {
        parts.push(format!("{label} {}", names(fsck, nodes).join(", ")));
    }
    parts.join("; ")
}

fn lines(fsck: &Fsck, total: &FsckTotals) -> Vec<String> {
    let mut lines = Vec::new();
    // Chunks whose only finding is an unrecorded replica are counted but not listed: the next full
    // chunk report records the replica.
    let listed_findings = total
        .findings
        .iter()
        .filter(|(_, f)| f.is_fault() || f.health != ChunkHealth::Full);
    for (path, finding) in listed_findings {
        let description = describe_finding(fsck, finding);
        lines.push(format!(
            "/{} at offset {}, chunk {}: {description}",
            escape(path),
            finding.offset,
            finding.chunk
        ));
    }
    if total.omitted > 0 {
        lines.push(format!(
            "... and {}",
            pluralize(total.omitted, "more finding")
        ));
    }
    for (name, state, error) in fsck.unreachable() {
        lines.push(format!(
            "cannot reach {} ({state}): {}",
            escape(name.as_bytes()),
            escape(error.as_bytes())
        ));
    }
    let check_method = if fsck.verifies() {
        "verified on the nodes"
    } else {
        "found on the nodes"
    };
    lines.push(format!(
        "checked {} with {} ({}); {} {check_method}",
        pluralize(total.stats.files, "file"),
        pluralize(total.stats.chunks, "chunk"),
        bytes(total.stats.bytes),
        pluralize(total.stats.replicas, "replica"),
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

/// A finding in the `--json` output. The lists contain node names.
#[derive(Serialize)]
pub(super) struct FindingJson {
    #[serde(flatten)]
    path: NameField,
    offset: u64,
    chunk: String,
    health: &'static str,
    good: Vec<String>,
    missing: Vec<String>,
    corrupt: Vec<String>,
    unreachable: Vec<String>,
    unrecorded: Vec<String>,
}

impl FindingJson {
    pub(super) fn list(fsck: &Fsck, total: &FsckTotals) -> Vec<Self> {
        let findings = total.findings.iter().map(|(path, finding)| Self {
            path: NameField::path(path),
            offset: finding.offset,
            chunk: finding.chunk.to_string(),
            health: health_name(finding.health),
            good: names(fsck, &finding.good),
            missing: names(fsck, &finding.missing),
            corrupt: names(fsck, &finding.corrupt),
            unreachable: names(fsck, &finding.unreachable),
            unrecorded: names(fsck, &finding.unrecorded),
        });
        findings.collect()
    }
}

/// An unreachable node in the `--json` output.
#[derive(Serialize)]
pub(super) struct UnreachableJson {
    node: String,
    state: String,
    error: String,
}

impl UnreachableJson {
    pub(super) fn list(fsck: &Fsck) -> Vec<Self> {
        let nodes = fsck.unreachable().into_iter();
        nodes
            .map(|(node, state, error)| Self {
                node,
                state: state.to_string(),
                error,
            })
            .collect()
    }
}

/// The output of `fsck --json`.
#[derive(Serialize)]
struct FsckJson<'a> {
    #[serde(flatten)]
    path: NameField,
    verified: bool,
    #[serde(flatten)]
    total: &'a FsckTotals,
    unreachable: Vec<UnreachableJson>,
    findings: Vec<FindingJson>,
}

impl<'a> FsckJson<'a> {
    fn new(path: &[u8], fsck: &Fsck, total: &'a FsckTotals) -> Self {
        Self {
            path: NameField::path(path),
            verified: fsck.verifies(),
            total,
            unreachable: UnreachableJson::list(fsck),
            findings: FindingJson::list(fsck, total),
        }
    }
}
