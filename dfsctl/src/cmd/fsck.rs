//! `fsck`: checks every chunk of every file on the storage nodes.
//!
//! JSON: `{path, verified, files, chunks, replicas, bytes, lost, unknown, unconfirmed,
//! under_replicated, missing_replicas, corrupt_replicas, unrecorded_replicas, unreachable: [{node,
//! state, error}], findings: [{path, index, chunk, health, good, missing, corrupt, unreachable,
//! unrecorded}], findings_omitted}`. `health` is `full`, `unconfirmed`, `under-replicated`,
//! `unknown` or `lost`; the lists contain node names.

use std::{ffi::OsString, time::Duration};

use clap::Args;
use dfs_client::{
    Client,
    fsck::{ChunkFinding, ChunkHealth, FileFindings, Fsck as Check, FsckStats, FsckTarget},
};
use dfs_common::{FileKind, NodeId, node::NodeState};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::{Map, Value, json};

use crate::{
    context::{Context, PathContext},
    error::CliError,
    format::{bytes, counted, counted_is, escape, json_name},
    path::cluster_path,
};

/// Files per batch. Their layouts are requested together.
const PAGE: u32 = 256;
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
#[derive(Default)]
pub(super) struct FsckTotals {
    pub(super) stats: FsckStats,
    pub(super) lost: u64,
    pub(super) unknown: u64,
    pub(super) unconfirmed: u64,
    pub(super) under_replicated: u64,
    pub(super) missing_replicas: u64,
    pub(super) corrupt_replicas: u64,
    pub(super) unrecorded_replicas: u64,
    pub(super) findings: Vec<(Vec<u8>, ChunkFinding)>,
    pub(super) omitted: u64,
}

impl FsckTotals {
    pub(super) fn add_stats(&mut self, looked: FsckStats) {
        self.stats.files += looked.files;
        self.stats.chunks += looked.chunks;
        self.stats.replicas += looked.replicas;
        self.stats.bytes += looked.bytes;
    }

    pub(super) fn add_findings(&mut self, file: FileFindings) {
        for finding in file.findings {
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
                continue; // Only counted: one unresponsive node may affect all its chunks.
            }
            if self.findings.len() < FINDINGS_MAX {
                self.findings.push((file.path.clone(), finding));
            } else {
                self.omitted += 1;
            }
        }
    }

    /// Determines the exit code from the results.
    pub(super) fn verdict(&self, check: &Check) -> Result<(), CliError> {
        let unreachable = check.unreachable();
        let names: Vec<_> = unreachable.iter().map(|(name, ..)| name.as_str()).collect();
        if self.lost > 0 {
            let message = format!("{} lost (no good replica)", counted_is(self.lost, "chunk"));
            return Err(CliError::damaged(message).hint(
                "bring the failed storage nodes or disks back online, or restore these files \
                 from a backup",
            ));
        }
        let faults = self.under_replicated + self.missing_replicas + self.corrupt_replicas;
        if self.unknown > 0 && names.is_empty() {
            let message = format!(
                "{} stored only in replicas that the metadata does not list",
                counted_is(self.unknown, "chunk")
            );
            return Err(CliError::incomplete(message)
                .hint("use `--verify` to check whether these replicas are intact"));
        }
        if self.unknown > 0 {
            let chunks = counted_is(self.unknown, "chunk");
            let names = names.join(", ");
            return Err(CliError::incomplete(format!(
                "{chunks} stored only on unreachable nodes: {names}"
            ))
            .hint("start these nodes"));
        }
        // The replicas of a dead node are not live, so they leave nothing unconfirmed.
        let silent = unreachable
            .iter()
            .filter(|(_, state, _)| *state != NodeState::Dead);
        let names: Vec<_> = silent.map(|(name, ..)| name.as_str()).collect();
        if faults == 0 && (self.unconfirmed > 0 || !names.is_empty()) {
            let unconfirmed = if self.unconfirmed > 0 {
                format!(
                    ", so {} may be under-replicated",
                    counted(self.unconfirmed, "chunk")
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
                counted_is(self.under_replicated, "chunk"),
                counted_is(self.missing_replicas, "replica"),
                counted_is(self.corrupt_replicas, "replica")
            );
            return Err(CliError::unhealthy(message)
                .hint("repair has started; run `dfsctl wait healthy` to wait for it"));
        }
        Ok(())
    }
}

pub(super) fn run(context: &Context, args: &FsckArgs) -> Result<(), CliError> {
    let path = cluster_path(&args.path)?;
    context.with_client(async |dfs| {
        let bar = FsckProgress::new(context, dfs, path.is_empty()).await;
        let check = Check::new(dfs, args.verify).await?;
        let mut total = FsckTotals::default();
        let done = walk(dfs, &path, &check, &mut total, &bar).await;
        bar.0.finish_and_clear();
        done?;
        if context.out.json {
            context
                .out
                .print_json(&report_json(&path, args.verify, &check, &total))?;
        } else {
            context.out.lines(&lines(&check, &total, args.verify))?;
        }
        total.verdict(&check)
    })
}

async fn walk(
    dfs: &Client,
    path: &[u8],
    check: &Check,
    total: &mut FsckTotals,
    bar: &FsckProgress,
) -> Result<(), CliError> {
    let attr = dfs.resolve(path).await.context("cannot check", path)?;
    if attr.kind != FileKind::Directory {
        let subject = FsckTarget {
            path: path.to_vec(),
            ino: attr.ino,
        };
        let subjects = if attr.kind == FileKind::File {
            vec![subject]
        } else {
            vec![]
        };
        return check_batch(&subjects, check, total, bar).await;
    }
    let prefix = if path.is_empty() {
        vec![]
    } else {
        [path, b"/"].concat()
    };
    let mut after = vec![];
    loop {
        let page = dfs.list_files(&prefix, &after, PAGE).await?;
        let subject = |file: &dfs_client::ListedFile| FsckTarget {
            path: file.path.strip_prefix(b"/").unwrap_or(&file.path).to_vec(),
            ino: file.attr.ino,
        };
        // Links and special files have no chunks.
        let subjects: Vec<FsckTarget> = page
            .files
            .iter()
            .filter(|file| file.attr.kind == FileKind::File)
            .map(subject)
            .collect();
        check_batch(&subjects, check, total, bar).await?;
        match page.files.last() {
            Some(last) if !page.end => after.clone_from(&last.path),
            _ => return Ok(()),
        }
    }
}

async fn check_batch(
    subjects: &[FsckTarget],
    check: &Check,
    total: &mut FsckTotals,
    bar: &FsckProgress,
) -> Result<(), CliError> {
    let found = check
        .check(subjects, |looked| {
            total.add_stats(looked);
            bar.0.set_position(total.stats.chunks);
            bar.0.set_message(counted(total.stats.files, "file"));
        })
        .await?;
    found.into_iter().for_each(|file| total.add_findings(file));
    Ok(())
}

struct FsckProgress(ProgressBar);

impl FsckProgress {
    async fn new(context: &Context, dfs: &Client, is_whole: bool) -> Self {
        if !context.out.shows_progress() {
            return Self(ProgressBar::hidden());
        }
        let status = if is_whole {
            dfs.cluster_status().await.ok()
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

fn names(check: &Check, nodes: &[NodeId]) -> Vec<String> {
    nodes.iter().map(|node| check.name(*node)).collect()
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
pub(super) fn replica_noun(check: &Check) -> &'static str {
    if check.verifies() {
        "good replicas"
    } else {
        "replicas found"
    }
}

/// Describes a finding.
pub(super) fn describe_finding(check: &Check, finding: &ChunkFinding) -> String {
    let mut parts = vec![match finding.health {
        ChunkHealth::Lost => "NO GOOD REPLICA".to_owned(),
        ChunkHealth::Unknown if finding.unreachable.is_empty() => {
            "only replicas that the metadata does not list".to_owned()
        }
        ChunkHealth::Unknown => "no good replica on the reachable nodes".to_owned(),
        ChunkHealth::Unconfirmed | ChunkHealth::UnderReplicated => {
            format!(
                "{} of {} {}",
                finding.good.len(),
                check.replication(),
                replica_noun(check)
            )
        }
        ChunkHealth::Full => format!("{} {}", finding.good.len(), replica_noun(check)),
    }];
    let lists = [
        ("missing on", &finding.missing),
        ("corrupt on", &finding.corrupt),
        ("cannot reach", &finding.unreachable),
        ("not recorded on", &finding.unrecorded),
    ];
    for (what, nodes) in lists.into_iter().filter(|(_, nodes)| !nodes.is_empty()) {
        parts.push(format!("{what} {}", names(check, nodes).join(", ")));
    }
    parts.join("; ")
}

fn lines(check: &Check, total: &FsckTotals, verified: bool) -> Vec<String> {
    let mut lines = Vec::new();
    // Chunks whose only finding is an unrecorded replica are counted but not listed: the next full
    // chunk report records the replica.
    let shown = total
        .findings
        .iter()
        .filter(|(_, f)| f.is_fault() || f.health != ChunkHealth::Full);
    for (path, finding) in shown {
        let words = describe_finding(check, finding);
        lines.push(format!(
            "/{} chunk {} ({}): {words}",
            escape(path),
            finding.index,
            finding.chunk
        ));
    }
    if total.omitted > 0 {
        lines.push(format!(
            "... and {}",
            counted(total.omitted, "more finding")
        ));
    }
    for (name, state, error) in check.unreachable() {
        lines.push(format!(
            "cannot reach {} ({state}): {}",
            escape(name.as_bytes()),
            escape(error.as_bytes())
        ));
    }
    let how = if verified {
        "verified on the nodes"
    } else {
        "found on the nodes"
    };
    let FsckStats {
        files,
        chunks,
        replicas: copies,
        bytes: size,
    } = total.stats;
    lines.push(format!(
        "{}, {} ({}), {} {how}: {} lost, {} unknown, {} unconfirmed, {} under-replicated; replicas: {} missing, {} corrupt, {} not recorded",
        counted(files, "file"),
        counted(chunks, "chunk"),
        bytes(size),
        counted(copies, "replica"),
        total.lost,
        total.unknown,
        total.unconfirmed,
        total.under_replicated,
        total.missing_replicas,
        total.corrupt_replicas,
        total.unrecorded_replicas
    ));
    lines
}

/// Adds a finding to a JSON object, without its path.
pub(super) fn finding_json(object: &mut Map<String, Value>, check: &Check, finding: &ChunkFinding) {
    object.insert("index".into(), finding.index.into());
    object.insert("chunk".into(), finding.chunk.to_string().into());
    object.insert("health".into(), health_name(finding.health).into());
    for (key, nodes) in [
        ("good", &finding.good),
        ("missing", &finding.missing),
        ("corrupt", &finding.corrupt),
        ("unreachable", &finding.unreachable),
        ("unrecorded", &finding.unrecorded),
    ] {
        object.insert(key.into(), names(check, nodes).into());
    }
}

/// The unreachable nodes as JSON.
pub(super) fn unreachable_json(check: &Check) -> Value {
    let node = |(name, state, error): (String, NodeState, String)| json!({ "node": name, "state": state.to_string(), "error": error });
    check.unreachable().into_iter().map(node).collect()
}

fn report_json(path: &[u8], verified: bool, check: &Check, total: &FsckTotals) -> Value {
    let finding = |(path, finding): &(Vec<u8>, ChunkFinding)| {
        let mut object = Map::new();
        json_name(&mut object, "path", &[b"/", path.as_slice()].concat());
        finding_json(&mut object, check, finding);
        Value::Object(object)
    };
    let mut object = Map::new();
    json_name(&mut object, "path", &[b"/", path].concat());
    let figures = json!({
        "verified": verified,
        "files": total.stats.files,
        "chunks": total.stats.chunks,
        "replicas": total.stats.replicas,
        "bytes": total.stats.bytes,
        "lost": total.lost,
        "unknown": total.unknown,
        "unconfirmed": total.unconfirmed,
        "under_replicated": total.under_replicated,
        "missing_replicas": total.missing_replicas,
        "corrupt_replicas": total.corrupt_replicas,
        "unrecorded_replicas": total.unrecorded_replicas,
        "unreachable": unreachable_json(check),
        "findings": total.findings.iter().map(finding).collect::<Vec<_>>(),
        "findings_omitted": total.omitted,
    });
    if let Value::Object(figures) = figures {
        object.extend(figures);
    }
    Value::Object(object)
}
