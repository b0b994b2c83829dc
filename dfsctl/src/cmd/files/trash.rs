//! Removed and replaced content: `trash list`, `trash restore`, `trash empty` and `trash
//! retention`.
//!
//! JSON: `list` prints an array of [`TrashEntryView`], sorted by path and then oldest first.
//! `restore` prints `{restored, skipped: [{path, path_hex?, code, message}]}`, where `restored`
//! lists the entries with their new paths. `empty` prints `{files, bytes, trees}`; `retention`
//! prints `{retention_ms, files, evicted: {files, bytes, trees}}`. A removed tree counts as one
//! file of 0 bytes.

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    ops::Range,
    os::unix::ffi::{OsStrExt, OsStringExt},
    pin::pin,
    time::Duration,
};

use clap::{Args, Subcommand, ValueEnum};
use dfs_admin_views::{
    connection::Connection,
    error::CliError,
    exit::{ExitStatus, code_name},
    files::stat_path,
    format::{escape, pluralize, pluralize_with_verb},
    json::NameField,
    path::cluster_path,
    trash::{
        DirOwnership, TrashEntryView, TrashTotals, destination_exists, find_by_id, list_page,
        removed_before, restore_one, subtree_filter,
    },
};
use dfs_proto::v1::{TrashCursor, TrashFilter, TrashRetentionRequest};
use dfs_types::{
    ErrorCode, FileKind, InodeId,
    units::{HumanDuration, format_utc},
};
use futures::{StreamExt as _, stream};
use indicatif::{ProgressBar, ProgressFinish};
use serde::Serialize;
use serde_json::json;

use crate::{
    cmd::{
        monitoring::events::PointInTime,
        subvolumes::policy::cluster::{ChangeMode, ClusterChange, PolicySpelling, change_defaults},
    },
    context::Context,
    help::examples,
    output::{ArrayWriter, Output},
};

/// Entries per request.
const PAGE: u32 = 1024;
/// Maximum number of concurrent restores. If a large tree were restored serially, its entries could
/// expire before their turn.
const RESTORES_IN_FLIGHT_MAX: usize = 64;
/// Number of entries of each reason that a recursive restore shows before it asks.
const SAMPLES_PER_REASON: usize = 5;

/// `dfsctl trash`.
#[derive(Args, Debug)]
pub struct TrashArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: TrashCommand,
}

/// Subcommands of `dfsctl trash`.
#[derive(Subcommand, Debug)]
pub enum TrashCommand {
    /// List the contents of the trash
    #[command(after_help = examples!["dfsctl trash list --prefix /reports/ --since 2h"])]
    List(ListArgs),
    /// Restore a file or a removed tree; never overwrites anything
    #[command(after_help = examples![
        "dfsctl trash restore /reports/q3.pdf",
        "dfsctl trash restore 1027 --to /reports/q3-old.pdf",
        "dfsctl trash restore -r /reports --reason removed --since 10m",
        "dfsctl trash restore -r /scratch --reason expired",
    ])]
    Restore(RestoreArgs),
    /// Permanently delete entries before they expire
    #[command(after_help = examples!["dfsctl trash empty --older-than 12h /scratch"])]
    Empty(EmptyArgs),
    /// Alias of `policy list --cluster` and `policy set --cluster --trash-retention`
    #[command(hide = true)]
    #[command(after_help = examples!["dfsctl trash retention", "dfsctl trash retention 7d"])]
    Retention(RetentionArgs),
}

/// `dfsctl trash list`.
#[derive(Args, Debug)]
pub struct ListArgs {
    /// List only entries whose path starts with PREFIX
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
    /// The entries to list.
    #[command(flatten)]
    pub selection: TrashSelectionArgs,
}

/// The options that select trash entries by reason and by time.
#[derive(Args, Debug)]
pub struct TrashSelectionArgs {
    /// Only entries with one of these reasons: removed, replaced, expired, salvaged
    #[arg(
        long,
        value_name = "REASON",
        value_delimiter = ',',
        hide_possible_values = true
    )]
    pub reason: Vec<TrashReasonArg>,
    /// Only entries added since TIME: a duration (10m) or a UTC time (2026-01-31T12:34)
    #[arg(long, value_name = "TIME")]
    pub since: Option<PointInTime>,
    /// Only entries added before TIME: a duration (10m) or a UTC time (2026-01-31T12:34)
    #[arg(long, value_name = "TIME")]
    pub until: Option<PointInTime>,
}

/// A value of `--reason`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum TrashReasonArg {
    /// A user or a program deleted it
    #[value(alias = "deleted")]
    Removed,
    /// It was renamed over or rewritten
    Replaced,
    /// An expiry policy removed it
    Expired,
    /// A client could not commit it to its file
    Salvaged,
}

impl TrashReasonArg {
    /// The value of [`TrashEntryView::reason`].
    fn name(self) -> &'static str {
        match self {
            Self::Removed => "removed",
            Self::Replaced => "replaced",
            Self::Expired => "expired",
            Self::Salvaged => "salvaged",
        }
    }
}

/// Selects trash entries by reason and by time.
///
/// `--since` and `--until` are either durations or UTC times. The leader applies durations, because
/// the age of an entry excludes jumps of the clock, which only the leader knows. Reasons and UTC
/// times are compared here, with the values that `trash list` prints. A leader of an earlier
/// release, which would ignore such a filter, therefore cannot widen the selection.
#[derive(PartialEq, Eq)]
pub(crate) struct TrashSelection {
    /// Empty for all reasons.
    reasons: Vec<TrashReasonArg>,
    /// The limits that are UTC times.
    added_ns: Range<i64>,
    /// The limits that are durations, as in [`TrashFilter`].
    since_ns: i64,
    until_ns: i64,
}

impl TrashSelection {
    pub(crate) const ALL: Self = Self {
        reasons: Vec::new(),
        added_ns: i64::MIN..i64::MAX,
        since_ns: 0,
        until_ns: 0,
    };

    async fn new(dfs: &Connection, args: &TrashSelectionArgs) -> Result<Self, CliError> {
        let mut selection = Self::ALL;
        selection.reasons.clone_from(&args.reason);
        match args.since {
            Some(PointInTime::Ago(ago)) => selection.since_ns = dfs.before_now(ago).await?,
            Some(PointInTime::At(at_ns)) => selection.added_ns.start = at_ns,
            None => {}
        }
        match args.until {
            Some(PointInTime::Ago(ago)) => selection.until_ns = dfs.before_now(ago).await?,
            Some(PointInTime::At(at_ns)) => selection.added_ns.end = at_ns,
            None => {}
        }
        let is_inverted = match (args.since, args.until) {
            (Some(PointInTime::Ago(since)), Some(PointInTime::Ago(until))) => since < until,
            (Some(PointInTime::At(since)), Some(PointInTime::At(until))) => since > until,
            (Some(PointInTime::Ago(_)), Some(PointInTime::At(until))) => selection.since_ns > until,
            (Some(PointInTime::At(since)), Some(PointInTime::Ago(_))) => since > selection.until_ns,
            (None, _) | (_, None) => false,
        };
        if is_inverted {
            let error =
                CliError::usage("cannot select trash entries: --since is later than --until");
            return Err(error.hint("a duration counts back from now, as in --since 2h --until 1h"));
        }
        Ok(selection)
    }

    fn is_all(&self) -> bool {
        *self == Self::ALL
    }

    fn matches(&self, entry: &TrashEntryView) -> bool {
        let has_reason = self.reasons.is_empty()
            || self
                .reasons
                .iter()
                .any(|reason| reason.name() == entry.reason);
        has_reason && self.added_ns.contains(&entry.at_ns)
    }

    /// The error for the case that no entry of `subject` is selected.
    fn no_match_error(&self, subject: &str) -> CliError {
        let error = CliError::not_found(format!("no trash entry {subject} matches the selection"));
        let has_later_reason = self.reasons.contains(&TrashReasonArg::Expired)
            || self.reasons.contains(&TrashReasonArg::Salvaged);
        error.hint(if has_later_reason {
            "see `dfsctl trash list`; release 0.3.0 recorded expired and salvaged files as \
             removed, so select those with --since and --until"
        } else {
            "see `dfsctl trash list`"
        })
    }
}

/// `dfsctl trash restore`.
#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// Original path (restores its newest entry), or an id from `trash list`; write ./7 for a file
    /// named 7
    #[arg(value_name = "WHAT")]
    pub what: OsString,
    /// Where to restore it [default: the original path]
    #[arg(long, value_name = "PATH", conflicts_with = "recursive")]
    pub to: Option<OsString>,
    /// Create missing parents
    #[arg(short, long)]
    pub parents: bool,
    /// Restore the newest selected entry of every missing file below the path; shows them and asks
    #[arg(short, long)]
    pub recursive: bool,
    /// The entries to consider.
    #[command(flatten)]
    pub selection: TrashSelectionArgs,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
}

/// `dfsctl trash empty`.
#[derive(Args, Debug)]
pub struct EmptyArgs {
    /// Delete only entries older than TIME
    #[arg(long, value_name = "TIME")]
    pub older_than: Option<HumanDuration>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
    /// Delete only entries at or below this path
    #[arg(value_name = "PATH")]
    pub path: Option<OsString>,
}

/// `dfsctl trash retention`.
#[derive(Args, Debug)]
pub struct RetentionArgs {
    /// New retention, such as 12h or 7d; older entries are deleted; 0 disables the trash
    #[arg(value_name = "TIME")]
    pub time: Option<HumanDuration>,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
}

pub(crate) fn run(context: &Context, args: &TrashArgs) -> Result<(), CliError> {
    let out = context.out;
    context.with_client(async |dfs| match &args.command {
        TrashCommand::List(args) => list(out, dfs, args).await,
        TrashCommand::Restore(args) => restore(out, dfs, args).await,
        TrashCommand::Empty(args) => empty(out, dfs, args).await,
        TrashCommand::Retention(args) => retention(out, dfs, args).await,
    })
}

async fn list(out: Output, dfs: &Connection, args: &ListArgs) -> Result<(), CliError> {
    let prefix = args.prefix.clone().unwrap_or_default();
    let selection = TrashSelection::new(dfs, &args.selection).await?;
    let filter = TrashFilter {
        path: prefix.into_vec().into(),
        ..TrashFilter::default()
    };
    if out.json {
        let mut array = ArrayWriter::new(out);
        for_each_page(dfs, &selection, filter, |entries| array.extend(entries)).await?;
        return array.finish();
    }
    // Printed only after the first response, so that an error leaves no partial output.
    let mut heading = Some(HEADING.to_owned());
    for_each_page(dfs, &selection, filter, |entries| {
        let mut lines = Vec::from_iter(heading.take());
        lines.extend(entries.iter().map(entry_line));
        out.lines(&lines)
    })
    .await
}

/// Returns the newest `limit` selected entries, newest first, for `path` (with a leading slash) and
/// for the inode `ino`. The inode is needed because replaced content of a file with several hard
/// links is listed under only one of its paths.
pub(crate) async fn former_content(
    dfs: &Connection,
    selection: &TrashSelection,
    path: &[u8],
    ino: Option<InodeId>,
    limit: usize,
) -> Result<Vec<TrashEntryView>, CliError> {
    let at_path = subtree_filter(path);
    let of_file = ino.map(|ino| TrashFilter {
        ino: ino.0,
        ..TrashFilter::default()
    });
    let mut found = BTreeMap::new();
    for filter in [Some(at_path), of_file].into_iter().flatten() {
        for_each_page(dfs, selection, filter, |entries| {
            for entry in entries
                .into_iter()
                .filter(|entry| entry.path.as_bytes() == path || ino == Some(InodeId(entry.ino)))
            {
                found.insert((entry.at_ns, entry.id), entry);
                if found.len() > limit {
                    found.pop_first();
                }
            }
            Ok(())
        })
        .await?;
    }
    Ok(found.into_values().rev().collect())
}

const HEADING: &str = "TIME (UTC)           REASON            SIZE            ID  PATH";

/// The columns have fixed widths, so that they line up across pages.
fn entry_line(entry: &TrashEntryView) -> String {
    let at = format_utc(entry.at_ns);
    let id = entry.id;
    let path = &entry.path;
    let reason = entry.reason;
    if entry.tree {
        format!("{at}  {reason:<8}  {:>12}  {id:>12}  {path}/", "tree")
    } else {
        let note = if entry.incomplete {
            " (incomplete)"
        } else {
            ""
        };
        format!(
            "{at}  {reason:<8}  {:>12}  {id:>12}  {path}{note}",
            entry.size
        )
    }
}

/// Fetches all pages and calls `on_page` with the selected entries of each page.
async fn for_each_page(
    dfs: &Connection,
    selection: &TrashSelection,
    filter: TrashFilter,
    mut on_page: impl FnMut(Vec<TrashEntryView>) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let filter = TrashFilter {
        since_ns: selection.since_ns,
        until_ns: selection.until_ns,
        ..filter
    };
    let mut after: Option<TrashCursor> = None;
    loop {
        let (mut entries, next) = list_page(dfs, filter.clone(), after, PAGE).await?;
        entries.retain(|entry| selection.matches(entry));
        on_page(entries)?;
        match next {
            Some(next) => after = Some(next),
            None => return Ok(()),
        }
    }
}

/// The result of `trash restore`.
#[derive(Default, Serialize)]
struct TrashRestoreView {
    /// The entries, with the paths to which they were restored.
    restored: Vec<TrashEntryView>,
    skipped: Vec<SkippedEntryView>,
}

/// An entry that stays in the trash.
#[derive(Serialize)]
struct SkippedEntryView {
    #[serde(flatten)]
    path: NameField,
    code: &'static str,
    message: String,
}

impl TrashRestoreView {
    fn skip(&mut self, entry: TrashEntryView, error: CliError) {
        self.skipped.push(SkippedEntryView {
            path: entry.path,
            code: error.code,
            message: error.message,
        });
    }

    /// Number of entries that were skipped for another reason than an existing file.
    fn failures(&self) -> u64 {
        let exists = code_name(ErrorCode::AlreadyExists);
        self.skipped
            .iter()
            .filter(|entry| entry.code != exists)
            .count() as u64
    }

    fn warn_skipped(&self, out: Output) {
        for entry in &self.skipped {
            out.warn(&entry.message);
        }
    }
}

/// Such as `2 trees and 5 files`.
fn describe_counts<'a>(entries: impl ExactSizeIterator<Item = &'a TrashEntryView>) -> String {
    let total = entries.len() as u64;
    let trees = entries.filter(|entry| entry.tree).count() as u64;
    let files = pluralize(total - trees, "file");
    match trees {
        0 => files,
        _ => format!("{} and {files}", pluralize(trees, "tree")),
    }
}

async fn restore(out: Output, dfs: &Connection, args: &RestoreArgs) -> Result<(), CliError> {
    let mut result = TrashRestoreView::default();
    let selection = TrashSelection::new(dfs, &args.selection).await?;
    let description = if args.recursive {
        result = restore_below(out, dfs, &selection, args).await?;
        describe_counts(result.restored.iter())
    } else {
        let mut entry = find(dfs, &selection, &args.what).await?;
        let original = OsStr::from_bytes(entry.path.as_bytes());
        let to = args.to.as_deref().unwrap_or(original);
        let ownership = DirOwnership::new(std::slice::from_ref(&entry));
        restore_one(dfs, &entry, to, args.parents.then_some(&ownership)).await?;
        let description = format!(
            "{}: {}, {} at {} UTC",
            escape(to.as_bytes()),
            entry.describe_size(),
            entry.reason,
            format_utc(entry.at_ns)
        );
        entry.path = NameField::path(to.as_bytes());
        result.restored.push(entry);
        description
    };
    result.warn_skipped(out);
    out.print_change(&result, &[format!("restored {description}")])?;
    match result.failures() {
        0 => Ok(()),
        n => Err(
            CliError::local(format!("cannot restore {}", pluralize(n, "file")))
                .hint("restore them one by one with --to PATH"),
        ),
    }
}

/// Finds an entry by id, or the newest selected one of the file at a path.
async fn find(
    dfs: &Connection,
    selection: &TrashSelection,
    path_or_id: &OsStr,
) -> Result<TrashEntryView, CliError> {
    let not_found_error = || {
        CliError::not_found(format!(
            "{} is not in the trash",
            escape(path_or_id.as_bytes())
        ))
    };
    if let Some(id) = path_or_id
        .to_str()
        .and_then(|text| text.parse::<u64>().ok())
    {
        if !selection.is_all() {
            let error = CliError::usage(format!(
                "cannot select by reason or time: {id} is the id of one entry"
            ));
            return Err(error.hint(format!("for a file named {id}, write ./{id}")));
        }
        return find_by_id(dfs, id).await?.ok_or_else(|| {
            not_found_error().hint(format!(
                "`dfsctl trash list` shows the ids; for a file named {id}, write ./{id}"
            ))
        });
    }
    let path = cluster_path(path_or_id)?;
    let absolute = [b"/", &path[..]].concat();
    let file = match stat_path(dfs, &path, "cannot find").await {
        // Former content of a hard-linked file may be in the trash under another path.
        Ok(attr) => (attr.kind == FileKind::File && attr.nlink > 1).then_some(attr.ino),
        // A path that does not exist is the usual case.
        Err(_) => None,
    };
    if let Some(entry) = former_content(dfs, selection, &absolute, file, 1)
        .await?
        .pop()
    {
        return Ok(TrashEntryView {
            path: NameField::path(&path),
            ..entry
        });
    }
    if !selection.is_all() {
        let error = selection.no_match_error(&format!("of {}", escape(&absolute)));
        return Err(match stat_path(dfs, &path, "cannot find").await {
            Ok(attr) if attr.kind == FileKind::Directory => {
                error.hint("add --recursive to restore the files below a directory")
            }
            _ => error,
        });
    }
    if let Some(tree) = enclosing_tree(dfs, &absolute).await? {
        return Err(not_found_error().hint(format!(
            "it may be in a removed tree; run `dfsctl trash restore {}` to restore {}",
            tree.id, tree.path
        )));
    }
    let mut descendant_count = 0;
    let filter = subtree_filter(&path);
    for_each_page(dfs, selection, filter, |entries| {
        descendant_count += entries.len() as u64;
        Ok(())
    })
    .await?;
    Err(not_found_error().hint(match descendant_count {
        0 => "see `dfsctl trash list`".to_owned(),
        n => format!(
            "run `dfsctl trash restore --recursive {1}` to restore {0} below it",
            pluralize(n, "file"),
            escape(path_or_id.as_bytes())
        ),
    }))
}

/// Returns the newest removed tree whose path is an ancestor of the absolute `path`.
async fn enclosing_tree(dfs: &Connection, path: &[u8]) -> Result<Option<TrashEntryView>, CliError> {
    let top_directory = path.split(|byte| *byte == b'/').nth(1).unwrap_or_default();
    let filter = subtree_filter(top_directory);
    let mut newest: Option<TrashEntryView> = None;
    for_each_page(dfs, &TrashSelection::ALL, filter, |entries| {
        let enclosing = entries.into_iter().filter(|entry| {
            let below = path.strip_prefix(entry.path.as_bytes());
            entry.tree && below.is_some_and(|below| below.starts_with(b"/"))
        });
        newest = enclosing.chain(newest.take()).max_by_key(|tree| tree.at_ns);
        Ok(())
    })
    .await?;
    Ok(newest)
}

/// Whether `sorted_entries` has entries below the path of `entry`. If so, the path was a file at
/// one time and a directory at another, or it is a removed tree. `entry` is then restored before
/// the entries below it.
fn has_descendants(entry: &TrashEntryView, sorted_entries: &[TrashEntryView]) -> bool {
    let below = [entry.path.as_bytes(), b"/"].concat();
    let next = sorted_entries.partition_point(|other| other.path.as_bytes() < &below[..]);
    sorted_entries
        .get(next)
        .is_some_and(|other| other.path.as_bytes().starts_with(&below))
}

/// Returns the entries whose paths are free, and adds the other entries to `result` as skipped.
/// This check only keeps the preview exact. If a file appears at a path afterwards, the leader
/// refuses to overwrite it.
async fn skip_existing(
    dfs: &Connection,
    entries: Vec<TrashEntryView>,
    result: &mut TrashRestoreView,
) -> Result<Vec<TrashEntryView>, CliError> {
    let lookups = stream::iter(entries).map(async |entry| {
        let path = entry.path.as_bytes();
        let path = path.strip_prefix(b"/").unwrap_or(path).to_vec();
        let found = stat_path(dfs, &path, "cannot find").await;
        (entry, path, found)
    });
    let mut lookups = pin!(lookups.buffered(RESTORES_IN_FLIGHT_MAX));
    let mut missing = Vec::new();
    while let Some((entry, path, found)) = lookups.next().await {
        match found {
            Ok(_) => result.skip(entry, destination_exists(&path)),
            Err(error) if error.exit == ExitStatus::Unreachable => return Err(error),
            // The restore reports any other obstacle.
            Err(_) => missing.push(entry),
        }
    }
    Ok(missing)
}

/// Shows the number, the times and some samples of `entries` for each reason, and asks whether to
/// restore them below the cluster path `path`.
async fn confirm_restore(
    out: Output,
    path: &[u8],
    entries: &[TrashEntryView],
) -> Result<(), CliError> {
    let mut by_reason: BTreeMap<&str, Vec<&TrashEntryView>> = BTreeMap::new();
    for entry in entries {
        by_reason.entry(entry.reason).or_default().push(entry);
    }
    let mut counts = Vec::new();
    for (reason, group) in &by_reason {
        let times = group.iter().map(|entry| entry.at_ns);
        out.note(format!(
            "{} {reason} from {} to {} UTC, including:",
            describe_counts(group.iter().copied()),
            format_utc(times.clone().min().unwrap_or_default()),
            format_utc(times.max().unwrap_or_default())
        ));
        // Neighbors in the order of paths are alike, so spread the samples over the whole group.
        for entry in group
            .iter()
            .step_by(group.len().div_ceil(SAMPLES_PER_REASON))
        {
            out.note(format!("  {}", entry_line(entry)));
        }
        counts.push(format!("{} {reason}", group.len()));
    }
    if by_reason.contains_key(TrashReasonArg::Removed.name()) {
        out.note(
            "note: programs remove journals and lock files on purpose, and an old journal corrupts \
             a live database; --reason, --since and --until select one event",
        );
    }
    let what = format!(
        "{} ({}) below /{}",
        describe_counts(entries.iter()),
        counts.join(", "),
        escape(path)
    );
    out.ask(
        &format!("restore {what}?"),
        &format!("{what} would be restored"),
    )
    .await
}

/// Restores the newest selected entry of every path below a directory. Only entries that the
/// preview has counted are restored, not those that arrive during the prompt. A file is skipped and
/// reported if its path is in use, or if it cannot be restored, for example because one of its
/// parent directories is now a file.
async fn restore_below(
    out: Output,
    dfs: &Connection,
    selection: &TrashSelection,
    args: &RestoreArgs,
) -> Result<TrashRestoreView, CliError> {
    let path = cluster_path(&args.what)?;
    let filter = subtree_filter(&path);
    // The newest entry of a path comes last, possibly on the next page.
    let mut newest: Vec<TrashEntryView> = Vec::new();
    for_each_page(dfs, selection, filter, |entries| {
        for entry in entries {
            match newest.last_mut() {
                Some(last) if last.path.as_bytes() == entry.path.as_bytes() => *last = entry,
                Some(_) | None => newest.push(entry),
            }
        }
        Ok(())
    })
    .await?;
    if newest.is_empty() && !selection.is_all() {
        return Err(selection.no_match_error(&format!("below /{}", escape(&path))));
    }
    if newest.is_empty() {
        let missing = CliError::not_found(format!(
            "nothing below {} is in the trash",
            escape(args.what.as_bytes())
        ));
        return Err(missing.hint("see `dfsctl trash list`"));
    }
    let mut result = TrashRestoreView::default();
    let newest = skip_existing(dfs, newest, &mut result).await?;
    if !args.yes && !newest.is_empty() {
        confirm_restore(out, &path, &newest).await?;
    }
    let bar = if out.shows_progress() {
        ProgressBar::new(newest.len() as u64).with_finish(ProgressFinish::AndClear)
    } else {
        ProgressBar::hidden()
    };
    let ownership = DirOwnership::new(&newest);
    let has_descendants: Vec<bool> = newest
        .iter()
        .map(|entry| has_descendants(entry, &newest))
        .collect();
    let (ancestors, others): (Vec<_>, Vec<_>) = newest
        .into_iter()
        .zip(has_descendants)
        .partition(|(_, has_descendants)| *has_descendants);
    for (entries, in_flight) in [(ancestors, 1), (others, RESTORES_IN_FLIGHT_MAX)] {
        let restored = stream::iter(entries).map(async |(entry, _)| {
            let to = OsStr::from_bytes(entry.path.as_bytes());
            let restored = restore_one(dfs, &entry, to, Some(&ownership)).await;
            (entry, restored)
        });
        let mut restored = pin!(restored.buffered(in_flight));
        while let Some((entry, restored)) = restored.next().await {
            bar.inc(1);
            match restored {
                Ok(()) => result.restored.push(entry),
                // If the cluster is unreachable, the remaining files would fail too.
                Err(error) if error.exit == ExitStatus::Unreachable => {
                    bar.finish_and_clear();
                    result.warn_skipped(out);
                    return Err(error);
                }
                Err(error) => result.skip(entry, error),
            }
        }
    }
    bar.finish_and_clear();
    if result.restored.is_empty() && result.failures() == 0 {
        result.warn_skipped(out);
        return Err(CliError::from_code(
            ErrorCode::AlreadyExists,
            format!(
                "nothing was restored: {} already present",
                pluralize_with_verb(result.skipped.len() as u64, "file")
            ),
        )
        .hint("use --to PATH to restore individual files under another name"));
    }
    Ok(result)
}

async fn empty(out: Output, dfs: &Connection, args: &EmptyArgs) -> Result<(), CliError> {
    let path = args.path.as_deref().map(cluster_path).transpose()?;
    let ago = args.older_than.map_or(Duration::ZERO, |time| time.0);
    let now_ns = dfs.admin().cluster_status().await?.now_ns;
    let filter = removed_before(&path.unwrap_or_default(), now_ns, ago);
    let mut totals = TrashTotals::default();
    if !args.yes {
        totals = dfs.admin().empty_trash(filter.clone(), true).await?.into();
        if !totals.is_empty() {
            out.confirm(&totals.to_string()).await?;
        }
    }
    if args.yes || !totals.is_empty() {
        totals = dfs.admin().empty_trash(filter, false).await?.into();
    }
    let text = if totals.is_empty() {
        "there is nothing to delete".to_owned()
    } else {
        format!("deleted {totals}")
    };
    out.print_change(&totals, &[text])
}

async fn retention(out: Output, dfs: &Connection, args: &RetentionArgs) -> Result<(), CliError> {
    if let Some(HumanDuration(time)) = args.time {
        let change = ClusterChange {
            trash_retention: Some(time),
            ..ClusterChange::default()
        };
        let mode = ChangeMode::from_flags(false, args.yes);
        return change_defaults(out, dfs, change, mode, PolicySpelling::TrashRetention).await;
    }
    let trash = dfs.admin().send(TrashRetentionRequest::default()).await?;
    let kept = pluralize(trash.files, "file");
    let line = match trash.retention_ms {
        0 => format!("the trash is disabled and contains {kept}"),
        ms => format!(
            "the trash keeps entries for {} and contains {kept}",
            HumanDuration(Duration::from_millis(ms))
        ),
    };
    let evicted = TrashTotals::default();
    let view =
        json!({ "retention_ms": trash.retention_ms, "files": trash.files, "evicted": evicted });
    out.print(&view, &[line])
}
