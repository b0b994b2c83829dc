//! Removed and replaced content: `trash list`, `trash restore`, `trash empty` and `trash
//! retention`.
//!
//! JSON: `list` prints an array of `{id, path, path_hex?, reason, at_ns, expires_ns, size, mode,
//! uid, gid, mtime_ns, ino, tree}`, sorted by path and then oldest first. `restore` prints
//! `{restored: [{id, path, path_hex?}], skipped: [{path, path_hex?, code, message}]}`. `empty`
//! prints `{files, bytes, trees}`; `retention` prints `{retention_ms, files, evicted: {files, bytes,
//! trees}}`. A removed tree counts as one file of 0 bytes.

use std::{
    collections::{BTreeMap, HashMap},
    ffi::{OsStr, OsString},
    fmt,
    io::{self, BufRead, IsTerminal, Write},
    os::unix::ffi::{OsStrExt, OsStringExt},
    pin::pin,
    time::Duration,
};

use clap::{Args, Subcommand};
use dfs_common::{
    ErrorCode, FileKind, InodeId,
    units::{HumanDuration, format_utc},
};
use dfs_proto::{
    convert,
    v1::{TrashCursor, TrashEntry, TrashFilter, TrashReason},
};
use futures::{StreamExt as _, stream};
use indicatif::{ProgressBar, ProgressFinish};
use serde::Serialize;
use serde_json::json;

use super::fs::create_dir_all;
use crate::{
    connection::{Connection, stat_path},
    context::{Context, PathContext, apply_umask, owner},
    error::CliError,
    exit::ExitStatus,
    format::{bytes, escape, file_time_ns, pluralize, pluralize_with_verb},
    help::examples,
    json::{ArrayWriter, NameField},
    output::Output,
    path::{cluster_path, parent_and_name, to_path},
};

/// Entries per request.
const PAGE: u32 = 1024;
/// Maximum number of concurrent restores. If a large tree were restored serially, its entries could
/// expire before their turn.
const RESTORES_IN_FLIGHT_MAX: usize = 64;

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
        "dfsctl trash restore -r /reports",
    ])]
    Restore(RestoreArgs),
    /// Permanently delete entries before they expire
    #[command(after_help = examples!["dfsctl trash empty --older-than 12h /scratch"])]
    Empty(EmptyArgs),
    /// Show or change how long entries are kept
    #[command(after_help = examples!["dfsctl trash retention", "dfsctl trash retention 7d"])]
    Retention(RetentionArgs),
}

/// `dfsctl trash list`.
#[derive(Args, Debug)]
pub struct ListArgs {
    /// List only entries whose path starts with PREFIX
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
    /// List only entries from the last TIME
    #[arg(long, value_name = "TIME")]
    pub since: Option<HumanDuration>,
}

/// `dfsctl trash restore`.
#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// Original path (restores its newest entry), or an id from `trash list`; write ./7 for a file named 7
    #[arg(value_name = "WHAT")]
    pub what: OsString,
    /// Where to restore it [default: the original path]
    #[arg(long, value_name = "PATH", conflicts_with = "recursive")]
    pub to: Option<OsString>,
    /// Create missing parents
    #[arg(short, long)]
    pub parents: bool,
    /// Restore the newest entry of every missing file below the path
    #[arg(short, long)]
    pub recursive: bool,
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

pub(super) fn run(context: &Context, args: &TrashArgs) -> Result<(), CliError> {
    match &args.command {
        TrashCommand::List(args) => list(context, args),
        TrashCommand::Restore(args) => restore(context, args),
        TrashCommand::Empty(args) => empty(context, args),
        TrashCommand::Retention(args) => retention(context, args),
    }
}

/// The time `ago` before now, in nanoseconds since the Unix epoch. Uses cluster time, like the
/// timestamps of trash entries and events, because the local clock may be wrong.
pub(crate) async fn before_now(dfs: &Connection, ago: Duration) -> Result<i64, CliError> {
    // Unlike the cluster status, a refresh is open to every role.
    dfs.client()
        .refresh_credentials(dfs.options().deadline)
        .await?;
    Ok(before(dfs.options().credentials.cluster_time_ns(), ago))
}

/// The time `ago` before `now_ns`. At least 1, because 0 means no limit.
fn before(now_ns: i64, ago: Duration) -> i64 {
    now_ns
        .saturating_sub(i64::try_from(ago.as_nanos()).unwrap_or(i64::MAX))
        .max(1)
}

fn list(context: &Context, args: &ListArgs) -> Result<(), CliError> {
    let out = context.out;
    let path = args
        .prefix
        .as_deref()
        .unwrap_or_default()
        .as_bytes()
        .to_vec();
    context.with_client(async |dfs| {
        let since_ns = match args.since {
            Some(HumanDuration(ago)) => before_now(dfs, ago).await?,
            None => 0,
        };
        let filter = TrashFilter {
            path: path.into(),
            since_ns,
            ..TrashFilter::default()
        };
        if out.json {
            let mut array = ArrayWriter::new(out);
            for_each_page(dfs, filter, |entries| {
                let elements: Result<Vec<_>, _> = entries.iter().map(EntryJson::new).collect();
                array.extend(elements?)
            })
            .await?;
            return array.finish();
        }
        // Printed only after the first response, so that an error leaves no partial output.
        let mut heading = Some(HEADING.to_owned());
        for_each_page(dfs, filter, |entries| {
            let lines = heading
                .take()
                .into_iter()
                .chain(entries.iter().map(entry_line));
            out.lines(&lines.collect::<Vec<_>>())
        })
        .await
    })
}

/// Returns the newest `limit` trash entries, newest first, for `path` (with a leading slash) and
/// for the inode `ino`. The inode is needed because replaced content of a file with several hard
/// links is listed under only one of its paths.
pub(super) async fn former_content(
    dfs: &Connection,
    path: &[u8],
    ino: Option<InodeId>,
    limit: usize,
) -> Result<Vec<TrashEntry>, CliError> {
    let at_path = TrashFilter {
        path: path.to_vec().into(),
        subtree: true,
        ..TrashFilter::default()
    };
    let of_file = ino.map(|ino| TrashFilter {
        ino: ino.0,
        ..TrashFilter::default()
    });
    let mut found = BTreeMap::new();
    for filter in [Some(at_path), of_file].into_iter().flatten() {
        for_each_page(dfs, filter, |entries| {
            for entry in entries
                .into_iter()
                .filter(|entry| entry.path == path || ino == Some(InodeId(entry.ino)))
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
fn entry_line(entry: &TrashEntry) -> String {
    let at = format_utc(entry.at_ns);
    let id = entry.id;
    let path = escape(&entry.path);
    let reason = reason(entry);
    if entry.tree {
        format!("{at}  {reason:<8}  {:>12}  {id:>12}  {path}/", "tree")
    } else {
        format!("{at}  {reason:<8}  {:>12}  {id:>12}  {path}", entry.size)
    }
}

pub(crate) fn reason(entry: &TrashEntry) -> &'static str {
    match entry.reason() {
        TrashReason::Removed => "removed",
        TrashReason::Replaced => "replaced",
        TrashReason::Unspecified => "unknown",
    }
}

/// An element of the output of `trash list --json`.
#[derive(Serialize)]
struct EntryJson<'a> {
    #[serde(flatten)]
    path: NameField,
    reason: &'static str,
    mtime_ns: i128,
    #[serde(flatten)]
    details: &'a TrashEntry,
}

impl<'a> EntryJson<'a> {
    fn new(entry: &'a TrashEntry) -> Result<Self, CliError> {
        let mtime = convert::timestamp(entry.mtime).map_err(dfs_client::Error::from)?;
        Ok(Self {
            path: NameField::new("path", &entry.path),
            reason: reason(entry),
            mtime_ns: file_time_ns(mtime),
            details: entry,
        })
    }
}

/// A restored file in the output of `trash restore --json`.
#[derive(Serialize)]
struct RestoredJson {
    id: u64,
    #[serde(flatten)]
    path: NameField,
}

/// A file that `trash restore --json` left in the trash.
#[derive(Serialize)]
struct SkippedJson<'a> {
    #[serde(flatten)]
    path: NameField,
    code: &'static str,
    message: &'a str,
}

/// Fetches all pages and calls `on_page` with the entries of each page.
async fn for_each_page(
    dfs: &Connection,
    filter: TrashFilter,
    mut on_page: impl FnMut(Vec<TrashEntry>) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let mut after: Option<TrashCursor> = None;
    loop {
        let page = dfs.admin().list_trash(filter.clone(), after, PAGE).await?;
        on_page(page.entries)?;
        match page.next {
            Some(next) => after = Some(next),
            None => return Ok(()),
        }
    }
}

fn restore(context: &Context, args: &RestoreArgs) -> Result<(), CliError> {
    let (restored_files, skipped) = context.with_client(async |dfs| {
        if args.recursive {
            return restore_below(context, dfs, args).await;
        }
        let entry = find(dfs, &args.what).await?;
        let to = args
            .to
            .clone()
            .unwrap_or_else(|| OsString::from_vec(entry.path.to_vec()));
        let ownership = DirOwnership::of_parent(&cluster_path(&to)?, &entry);
        restore_one(dfs, &entry, &to, args.parents.then_some(&ownership)).await?;
        Ok((vec![(entry, to)], vec![]))
    })?;
    report_restored(context, args, &restored_files, &skipped)?;
    if (args.recursive || args.parents)
        && restored_files
            .iter()
            .any(|(entry, _)| !entry.tree && !is_owned_by_caller(entry))
    {
        context.out.note(
            "recreated directories are accessible only to the owner of their files; check \
             their permissions",
        );
    }
    match skipped
        .iter()
        .filter(|(_, error)| error.exit != ExitStatus::AlreadyExists)
        .count() as u64
    {
        0 => Ok(()),
        n => Err(
            CliError::local(format!("cannot restore {}", pluralize(n, "file")))
                .hint("restore them one by one with --to PATH"),
        ),
    }
}

fn report_restored(
    context: &Context,
    args: &RestoreArgs,
    restored_files: &[(TrashEntry, OsString)],
    skipped: &[(OsString, CliError)],
) -> Result<(), CliError> {
    if context.out.json {
        let restored = restored_files.iter().map(|(entry, to)| RestoredJson {
            id: entry.id,
            path: NameField::path(to.as_bytes()),
        });
        let skipped = skipped.iter().map(|(path, error)| SkippedJson {
            path: NameField::path(path.as_bytes()),
            code: error.code,
            message: &error.message,
        });
        return context.out.print_json(
            &json!({ "restored": restored.collect::<Vec<_>>(), "skipped": skipped.collect::<Vec<_>>() }),
        );
    }
    warn_skipped(context, skipped);
    if context.out.quiet {
        return Ok(());
    }
    if args.recursive {
        let trees = restored_files
            .iter()
            .filter(|(entry, _)| entry.tree)
            .count() as u64;
        let files = pluralize(restored_files.len() as u64 - trees, "file");
        return context.out.line(match trees {
            0 => format!("restored {files}"),
            _ => format!("restored {} and {files}", pluralize(trees, "tree")),
        });
    }
    restored_files.iter().try_for_each(|(entry, to)| {
        let at = format_utc(entry.at_ns);
        let to = escape(to.as_bytes());
        let content = if entry.tree {
            "tree".to_owned()
        } else {
            bytes(entry.size)
        };
        let reason = reason(entry);
        context
            .out
            .line(format!("restored {to}: {content}, {reason} at {at} UTC"))
    })
}

/// Prints why each file stays in the trash.
fn warn_skipped(context: &Context, skipped: &[(OsString, CliError)]) {
    skipped
        .iter()
        .for_each(|(_, error)| context.out.warn(&error.message));
}

/// Returns the entry `id`, if it is in the trash.
pub(crate) async fn find_by_id(dfs: &Connection, id: u64) -> Result<Option<TrashEntry>, CliError> {
    let filter = TrashFilter {
        id,
        ..TrashFilter::default()
    };
    let page = dfs.admin().list_trash(filter, None, 1).await?;
    // A filter with id 0 matches every entry.
    Ok(page.entries.into_iter().find(|entry| entry.id == id))
}

/// Finds an entry by id, or the newest one of the file at a path.
async fn find(dfs: &Connection, path_or_id: &OsStr) -> Result<TrashEntry, CliError> {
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
        Ok(attr) => Some(attr.ino).filter(|_| attr.kind == FileKind::File && attr.nlink > 1),
        // A path that does not exist is the usual case.
        Err(_) => None,
    };
    if let Some(entry) = former_content(dfs, &absolute, file, 1).await?.pop() {
        return Ok(TrashEntry {
            path: absolute.into(),
            ..entry
        });
    }
    if let Some(tree) = enclosing_tree(dfs, &absolute).await? {
        return Err(not_found_error().hint(format!(
            "it may be in a removed tree; run `dfsctl trash restore {}` to restore {}",
            tree.id,
            escape(&tree.path)
        )));
    }
    let mut descendant_count = 0;
    let filter = TrashFilter {
        path: path.clone().into(),
        subtree: true,
        ..TrashFilter::default()
    };
    for_each_page(dfs, filter, |entries| {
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
async fn enclosing_tree(dfs: &Connection, path: &[u8]) -> Result<Option<TrashEntry>, CliError> {
    let top_directory = path.split(|byte| *byte == b'/').nth(1).unwrap_or_default();
    let filter = TrashFilter {
        path: top_directory.to_vec().into(),
        subtree: true,
        ..TrashFilter::default()
    };
    let mut newest: Option<TrashEntry> = None;
    for_each_page(dfs, filter, |entries| {
        let enclosing = entries.into_iter().filter(|entry| {
            let below = path.strip_prefix(&entry.path[..]);
            entry.tree && below.is_some_and(|below| below.starts_with(b"/"))
        });
        newest = enclosing.chain(newest.take()).max_by_key(|tree| tree.at_ns);
        Ok(())
    })
    .await?;
    Ok(newest)
}

fn is_owned_by_caller(entry: &TrashEntry) -> bool {
    entry.uid == owner().0
}

/// Chooses the owner and mode of directories that a restore recreates. The trash does not keep
/// their original attributes.
pub(crate) struct DirOwnership {
    /// For each directory, the common owner of the files below it and the group of the first file;
    /// `None` if the owners differ.
    owners: HashMap<Vec<u8>, Option<(u32, u32)>>,
    caller: (u32, u32),
    mode: u32,
}

impl DirOwnership {
    fn new(entries: &[TrashEntry]) -> Self {
        let mut owners: HashMap<Vec<u8>, Option<(u32, u32)>> = HashMap::new();
        for entry in entries {
            let owner = Some((entry.uid, entry.gid));
            let path = entry.path.strip_prefix(b"/").unwrap_or(&entry.path);
            for (at, _) in path.iter().enumerate().filter(|(_, byte)| **byte == b'/') {
                match owners.get_mut(&path[..at]) {
                    Some(known) if known.is_some_and(|(uid, _)| uid == entry.uid) => {}
                    Some(known) => *known = None,
                    None => drop(owners.insert(path[..at].to_vec(), owner)),
                }
            }
        }
        Self {
            owners,
            caller: owner(),
            mode: apply_umask(0o777),
        }
    }

    /// Creates the ownership for a single file restored to `path`. Only the parent directory gets
    /// the file's owner, because higher directories may be shared.
    pub(crate) fn of_parent(path: &[u8], entry: &TrashEntry) -> Self {
        let parent = path
            .iter()
            .rposition(|byte| *byte == b'/')
            .map(|at| path[..at].to_vec());
        let owners = parent
            .map(|dir| (dir, Some((entry.uid, entry.gid))))
            .into_iter()
            .collect();
        Self {
            owners,
            caller: owner(),
            mode: apply_umask(0o777),
        }
    }

    /// Returns the mode, user and group for `dir`. A directory that contains only another user's
    /// files is private to that user. All other directories belong to the caller.
    pub(crate) fn mode_and_owner(&self, dir: &[u8]) -> (u32, (u32, u32)) {
        match self.owners.get(dir) {
            Some(Some(owner)) if owner.0 != self.caller.0 => (0o700, *owner),
            _ => (self.mode, self.caller),
        }
    }
}

/// Restores a file. If `parents` is given, also creates its missing parent directories.
pub(crate) async fn restore_one(
    dfs: &Connection,
    entry: &TrashEntry,
    to: &OsStr,
    parents: Option<&DirOwnership>,
) -> Result<(), CliError> {
    let (parent, _) = parent_and_name(to)?;
    let path = cluster_path(to)?;
    match dfs.symlink_metadata(to_path(&parent)).await {
        Err(error)
            if error.code() == ErrorCode::NotFound
                && let Some(ownership) = parents =>
        {
            create_dir_all(dfs, OsStr::from_bytes(&parent), |dir| {
                ownership.mode_and_owner(dir)
            })
            .await?;
        }
        Err(error) if error.code() == ErrorCode::NotFound => {
            return Err(CliError::not_found(format!(
                "cannot restore /{}: its parent directory does not exist",
                escape(&path)
            ))
            .hint("use --parents to recreate it, or --to PATH to restore elsewhere"));
        }
        found => found.map(drop).context("cannot find", &parent)?,
    }
    match dfs.restore_from_trash(entry.id, to_path(&path)).await {
        Err(error) if error.code() == ErrorCode::AlreadyExists => Err(CliError::from_code(
            ErrorCode::AlreadyExists,
            format!("cannot restore /{}: it already exists", escape(&path)),
        )
        .hint("use --to PATH to restore under another name, or rename the existing file")),
        Err(error) if error.code() == ErrorCode::NotFound => Err(CliError::not_found(format!(
            "cannot restore /{}: it is no longer in the trash, or its parent directory was \
             removed",
            escape(&path)
        ))),
        Err(error) if error.code() == ErrorCode::CrossDevice => Err(CliError::from_code(
            ErrorCode::CrossDevice,
            format!(
                "cannot restore /{}: it was not in this subvolume when it was removed",
                escape(&path)
            ),
        )
        .hint(
            "use --to PATH in its former subvolume, or outside all subvolumes if it had none; \
             then move it with mv(1)",
        )),
        restored => restored.context("cannot restore", &path),
    }
}

/// The restored files with their new paths, and those that stay in the trash with the reason.
type RestoreOutcome = (Vec<(TrashEntry, OsString)>, Vec<(OsString, CliError)>);

/// Whether `sorted_entries` has entries below the path of `entry`. If so, the path was a file at
/// one time and a directory at another, or it is a removed tree. The entry is then restored first.
fn has_descendants(entry: &TrashEntry, sorted_entries: &[TrashEntry]) -> bool {
    let below = [&entry.path[..], b"/"].concat();
    let next = sorted_entries.partition_point(|other| other.path < below);
    sorted_entries
        .get(next)
        .is_some_and(|other| other.path.starts_with(&below))
}

/// Restores the newest entry of every path below a directory. A file is skipped and reported if
/// its path is in use, or if it cannot be restored, for example because one of its parent
/// directories is now a file.
async fn restore_below(
    context: &Context,
    dfs: &Connection,
    args: &RestoreArgs,
) -> Result<RestoreOutcome, CliError> {
    let path = cluster_path(&args.what)?;
    let filter = TrashFilter {
        path: path.clone().into(),
        subtree: true,
        ..TrashFilter::default()
    };
    // The newest entry of a path comes last, possibly on the next page.
    let mut newest: Vec<TrashEntry> = Vec::new();
    for_each_page(dfs, filter, |entries| {
        for entry in entries {
            match newest.last_mut() {
                Some(last) if last.path == entry.path => *last = entry,
                Some(_) | None => newest.push(entry),
            }
        }
        Ok(())
    })
    .await?;
    if newest.is_empty() {
        let missing = CliError::not_found(format!(
            "nothing below {} is in the trash",
            escape(args.what.as_bytes())
        ));
        return Err(missing.hint("see `dfsctl trash list`"));
    }
    let mut restored_files = Vec::new();
    let mut skipped = Vec::new();
    let bar = match context.out.shows_progress() {
        true => ProgressBar::new(newest.len() as u64).with_finish(ProgressFinish::AndClear),
        false => ProgressBar::hidden(),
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
            let to = OsString::from_vec(entry.path.to_vec());
            let restored = restore_one(dfs, &entry, &to, Some(&ownership)).await;
            (entry, to, restored)
        });
        let mut restored = pin!(restored.buffered(in_flight));
        while let Some((entry, to, restored)) = restored.next().await {
            bar.inc(1);
            match restored {
                Ok(()) => restored_files.push((entry, to)),
                // If the cluster is unreachable, the remaining files would fail too.
                Err(error) if error.exit == ExitStatus::Unreachable => {
                    bar.finish_and_clear();
                    warn_skipped(context, &skipped);
                    return Err(error);
                }
                Err(error) => skipped.push((to, error)),
            }
        }
    }
    bar.finish_and_clear();
    if restored_files.is_empty()
        && skipped
            .iter()
            .all(|(_, error)| error.exit == ExitStatus::AlreadyExists)
    {
        warn_skipped(context, &skipped);
        return Err(CliError::from_code(
            ErrorCode::AlreadyExists,
            format!(
                "nothing was restored: {} already present",
                pluralize_with_verb(skipped.len() as u64, "file")
            ),
        )
        .hint("use --to PATH to restore individual files under another name"));
    }
    Ok((restored_files, skipped))
}

/// A filter for entries older than `ago` at `now_ns`. It has an upper bound even without `ago`, so
/// that entries that arrive during the confirmation prompt are not deleted.
fn removed_before(now_ns: i64, ago: Option<HumanDuration>) -> TrashFilter {
    let until_ns = before(now_ns, ago.map_or(Duration::ZERO, |HumanDuration(ago)| ago));
    TrashFilter {
        subtree: true,
        until_ns,
        ..TrashFilter::default()
    }
}

fn empty(context: &Context, args: &EmptyArgs) -> Result<(), CliError> {
    let path = args
        .path
        .as_deref()
        .map(cluster_path)
        .transpose()?
        .unwrap_or_default();
    let out = context.out;
    let deleted = context.with_client(async |dfs| {
        let now_ns = dfs.admin().cluster_status().await?.now_ns;
        let filter = TrashFilter {
            path: path.into(),
            ..removed_before(now_ns, args.older_than)
        };
        if !args.yes {
            let matching = purge(dfs, &filter, true).await?;
            if matching.is_empty() {
                return Ok(matching);
            }
            confirm(out, &matching.to_string()).await?;
        }
        purge(dfs, &filter, false).await
    })?;
    if out.json {
        return out.print_json(&deleted);
    }
    if out.quiet {
        return Ok(());
    }
    if deleted.is_empty() {
        return out.line("there is nothing to delete");
    }
    out.line(format!("deleted {deleted}"))
}

/// The number and size of some trash entries.
#[derive(Clone, Copy, Default, Serialize)]
pub(super) struct TrashTotals {
    /// All entries, including trees.
    files: u64,
    /// The size of a tree is not known.
    bytes: u64,
    trees: u64,
}

impl TrashTotals {
    pub(super) fn is_empty(self) -> bool {
        self.files == 0
    }
}

impl fmt::Display for TrashTotals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let file_count = self.files.saturating_sub(self.trees);
        let files = format!("{} ({})", pluralize(file_count, "file"), bytes(self.bytes));
        let trees = pluralize(self.trees, "directory tree");
        match (file_count, self.trees) {
            (_, 0) => write!(f, "{files}"),
            (0, _) => write!(f, "{trees}"),
            _ => write!(f, "{files} and {trees}"),
        }
    }
}

/// Counts the entries at or below `path` that are older than `retention`.
pub(super) async fn count_expiring(
    dfs: &Connection,
    path: &[u8],
    retention: Duration,
) -> Result<TrashTotals, CliError> {
    let now_ns = dfs.admin().cluster_status().await?.now_ns;
    let filter = TrashFilter {
        path: path.to_vec().into(),
        ..removed_before(now_ns, Some(HumanDuration(retention)))
    };
    purge(dfs, &filter, true).await
}

/// Drops all matching entries from the trash. With `dry_run`, only counts them.
pub(super) async fn purge(
    dfs: &Connection,
    filter: &TrashFilter,
    dry_run: bool,
) -> Result<TrashTotals, CliError> {
    let mut totals = TrashTotals::default();
    let mut after = None;
    loop {
        let page = dfs
            .admin()
            .empty_trash(filter.clone(), after, dry_run)
            .await?;
        totals.files += page.files;
        totals.bytes = totals.bytes.saturating_add(page.bytes);
        totals.trees += page.trees;
        match page.next {
            Some(next) => after = Some(next),
            None => return Ok(totals),
        }
    }
}

/// Asks the user to confirm the deletion of `what`.
///
/// # Errors
/// The user declined, or standard input is not a terminal.
pub(super) async fn confirm(out: Output, what: &str) -> Result<(), CliError> {
    let question = format!("permanently delete {what}?");
    let consequence = format!("{what} would be deleted permanently");
    ask(out, &question, &consequence).await
}

/// Asks the user `question`. Without a terminal, fails with the message `consequence`.
///
/// # Errors
/// As [`confirm`].
pub(super) async fn ask(out: Output, question: &str, consequence: &str) -> Result<(), CliError> {
    if out.json || !io::stdin().is_terminal() {
        return Err(CliError::usage(consequence).hint("add --yes to confirm"));
    }
    let prompted = write!(io::stderr(), "{question} [y/N] ").and_then(|()| io::stderr().flush());
    prompted.map_err(|error| CliError::io("cannot prompt for confirmation", &error))?;
    // Read in a separate thread, so that Ctrl-C can interrupt the prompt.
    let read = || -> io::Result<String> {
        let mut response = String::new();
        io::stdin().lock().read_line(&mut response)?;
        Ok(response)
    };
    let response = tokio::task::spawn_blocking(read)
        .await
        .map_err(io::Error::other)
        .flatten();
    match response
        .map_err(|error| CliError::io("cannot read the confirmation", &error))?
        .trim()
    {
        "y" | "Y" | "yes" => Ok(()),
        _ => Err(CliError::local("nothing was deleted")),
    }
}

fn retention(context: &Context, args: &RetentionArgs) -> Result<(), CliError> {
    let (expiring, (retention, files)) = context.with_client(async |dfs| {
        let mut expiring = TrashTotals::default();
        if let Some(time) = args.time {
            expiring = count_expiring(dfs, b"", time.0).await?;
            if !expiring.is_empty() && !args.yes {
                confirm(context.out, &expiring.to_string()).await?;
            }
        }
        Ok((
            expiring,
            dfs.admin()
                .trash_retention(args.time.map(|time| time.0))
                .await?,
        ))
    })?;
    if context.out.json {
        let ms = u64::try_from(retention.as_millis()).unwrap_or(u64::MAX);
        return context
            .out
            .print_json(&json!({ "retention_ms": ms, "files": files, "evicted": expiring }));
    }
    if !expiring.is_empty() {
        context.out.line(format!("deleting {expiring}"))?;
    }
    // The leader's count still includes the entries that it is about to drop.
    let kept = pluralize(files.saturating_sub(expiring.files), "file");
    match retention {
        Duration::ZERO => context
            .out
            .line(format!("the trash is disabled and contains {kept}")),
        time => context.out.line(format!(
            "the trash keeps entries for {} and contains {kept}",
            HumanDuration(time)
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recreated_directories_belong_to_owner_of_their_files() {
        let entry = |path: &'static str, uid| TrashEntry {
            path: path.into(),
            uid,
            gid: uid,
            ..TrashEntry::default()
        };
        let own = (0, 0);
        let mode = 0o755;
        let entries = [
            entry("/home/ann/x/f", 7),
            entry("/home/ann/y", 7),
            entry("/home/bob/f", 8),
            entry("/home/own/f", 0),
        ];
        let entries = [
            &entries[..],
            &[TrashEntry {
                gid: 9,
                ..entry("/home/ann/z", 7)
            }],
        ]
        .concat();
        let ownership = DirOwnership {
            caller: own,
            mode,
            ..DirOwnership::new(&entries)
        };
        let of = |dir: &str| ownership.mode_and_owner(dir.as_bytes());
        assert_eq!([of("home"), of("home/own")], [(mode, own); 2]);
        assert_eq!(
            [of("home/ann"), of("home/ann/x"), of("home/bob")],
            [7, 7, 8].map(|id| (0o700, (id, id)))
        );
        let single = DirOwnership {
            caller: own,
            mode,
            ..DirOwnership::of_parent(b"srv/a/f", &entry("f", 7))
        };
        assert_eq!(
            [
                single.mode_and_owner(b"srv"),
                single.mode_and_owner(b"srv/a")
            ],
            [(mode, own), (0o700, (7, 7))]
        );
    }

    #[test]
    fn trees_are_not_described_as_empty_files() {
        let describe = |files, bytes, trees| {
            TrashTotals {
                files,
                bytes,
                trees,
            }
            .to_string()
        };
        assert_eq!(describe(2, 1024, 0), "2 files (1.0 KiB)");
        assert_eq!(describe(1, 0, 1), "1 directory tree");
        assert_eq!(describe(3, 5, 2), "1 file (5 B) and 2 directory trees");
    }

    #[test]
    fn empty_ignores_entries_added_after_the_prompt() {
        let until_ns = |ago: Option<u64>| {
            let ago = ago.map(|seconds| HumanDuration(Duration::from_secs(seconds)));
            removed_before(5_000_000_000, ago).until_ns
        };
        assert_eq!(
            [None, Some(2), Some(9)].map(until_ns),
            [5_000_000_000, 3_000_000_000, 1]
        );
    }
}
