//! Snapshots of directories: `snapshot create`, `list`, `delete`, `restore`, `diff` and `schedule`.
//!
//! JSON: a snapshot is `{name, id, created_ns, period, bytes, inodes, exclusive_bytes}`, where
//! `period` is `hourly`, `daily`, `weekly` or `null`. `create` prints one without `exclusive_bytes`,
//! `delete` prints the deleted one, and `list` an array, oldest first. `diff` prints an array of
//! `{change, path, path_hex?, kind, ino, size}`; `change` is `added`, `removed` or `modified`, and
//! `ino` is the inode number in the live tree. `restore` prints `{safety_snapshot, removed, created,
//! updated}`. `schedule` prints the [subvolume].

use std::{ffi::OsString, time::Duration};

use clap::{Args, Subcommand};
use dfs_common::{
    Attr, ErrorCode, FileKind, InodeId, SnapshotId, SubvolumeId, name,
    subvolume::SNAPSHOT_DIRECTORY,
};
use dfs_control::restore::{RestoreEntry, RestoreStats, restore_snapshot};
use dfs_proto::v1::{
    ChangeKind, ListSnapshotsRequest, SetSnapshotScheduleRequest, SnapshotChange, SnapshotInfo,
    SnapshotPeriod, SubvolumeInfo,
};
use serde::Serialize;

use super::{namespace::kind_name, subvolume, trash};
use crate::{
    connection::Connection,
    context::{Context, PathContext as _},
    error::CliError,
    format::{Align, Table, bytes, escape, format_utc, pluralize},
    help::examples,
    json::{ArrayWriter, NameField},
    output::Output,
    path::{cluster_path, components, from_root, join_path},
};

/// `dfsctl snapshot`.
#[derive(Args, Debug)]
pub struct SnapshotArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: SnapshotCommand,
}

/// Subcommands of `dfsctl snapshot`.
#[derive(Subcommand, Debug)]
pub enum SnapshotCommand {
    /// Take a snapshot of a directory
    ///
    /// The snapshot is atomic and contains everything that has been committed. The first one makes
    /// the directory a subvolume, which takes time proportional to its number of files.
    #[command(after_help = examples![
        "dfsctl snapshot create /data",
        "dfsctl snapshot create /data before-cleanup",
    ])]
    Create(CreateArgs),
    /// List the snapshots of a directory
    ///
    /// EXCLUSIVE is the data that deleting only that snapshot would free. Sizes count one replica.
    #[command(after_help = examples!["dfsctl snapshot list /data"])]
    List(ListArgs),
    /// Permanently delete a snapshot
    #[command(after_help = examples!["dfsctl snapshot delete /data before-cleanup"])]
    Delete(DeleteArgs),
    /// Return a directory or a file to its state in a snapshot
    ///
    /// First saves the current state as the snapshot before-restore-TIME. Copies no data. The
    /// restore is not atomic, so stop the programs that use the files. If it is interrupted, run it
    /// again.
    #[command(after_help = examples![
        "dfsctl snapshot restore /data before-cleanup",
        "dfsctl snapshot restore /data/labels.csv before-cleanup --yes",
    ])]
    Restore(RestoreArgs),
    /// List what has changed since a snapshot
    ///
    /// Prints + for an added name, - for a removed one and M for a modified inode, in no particular
    /// order. A rename is a removal and an addition.
    #[command(after_help = examples![
        "dfsctl snapshot diff /data monday",
        "dfsctl snapshot diff /data monday tuesday",
    ])]
    Diff(DiffArgs),
    /// Show or change how many periodic snapshots are kept
    ///
    /// Snapshots are taken on the hour, at midnight UTC, and on Mondays at midnight UTC. The oldest
    /// ones beyond each count are deleted. A count of 0 stops that period and keeps its snapshots.
    /// A count that is not given stays unchanged.
    #[command(after_help = examples![
        "dfsctl snapshot schedule /data --hourly 24 --daily 7 --weekly 4",
        "dfsctl snapshot schedule /data",
    ])]
    Schedule(ScheduleArgs),
}

/// `dfsctl snapshot create`.
#[derive(Args, Debug)]
pub struct CreateArgs {
    /// Directory
    #[arg(value_name = "PATH")]
    pub path: OsString,
    /// Name below PATH/.snapshot [default: the time in UTC]
    #[arg(value_name = "NAME", value_parser = parse_name)]
    pub name: Option<String>,
}

/// `dfsctl snapshot list`.
#[derive(Args, Debug)]
pub struct ListArgs {
    /// Directory
    #[arg(value_name = "PATH")]
    pub path: OsString,
}

/// `dfsctl snapshot delete`.
#[derive(Args, Debug)]
pub struct DeleteArgs {
    /// Directory
    #[arg(value_name = "PATH")]
    pub path: OsString,
    /// The snapshot
    #[arg(value_name = "NAME", value_parser = parse_name)]
    pub name: String,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
}

/// `dfsctl snapshot restore`.
#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// The directory that has the snapshot, or a file or directory in it
    #[arg(value_name = "PATH")]
    pub path: OsString,
    /// The snapshot
    #[arg(value_name = "NAME", value_parser = parse_name)]
    pub name: String,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
}

/// `dfsctl snapshot diff`.
#[derive(Args, Debug)]
pub struct DiffArgs {
    /// Directory
    #[arg(value_name = "PATH")]
    pub path: OsString,
    /// The older snapshot
    #[arg(value_name = "FROM", value_parser = parse_name)]
    pub from: String,
    /// The newer snapshot [default: the live tree]
    #[arg(value_name = "TO", value_parser = parse_name)]
    pub to: Option<String>,
}

/// `dfsctl snapshot schedule`.
#[derive(Args, Debug)]
pub struct ScheduleArgs {
    /// Directory
    #[arg(value_name = "PATH")]
    pub path: OsString,
    /// Number of hourly snapshots to keep
    #[arg(long, value_name = "N")]
    pub hourly: Option<u32>,
    /// Number of daily snapshots to keep
    #[arg(long, value_name = "N")]
    pub daily: Option<u32>,
    /// Number of weekly snapshots to keep
    #[arg(long, value_name = "N")]
    pub weekly: Option<u32>,
    /// Do not ask before deleting the snapshots beyond a lower count
    #[arg(short, long)]
    pub yes: bool,
}

impl SnapshotCommand {
    pub(crate) fn path_mut(&mut self) -> &mut OsString {
        match self {
            Self::Create(args) => &mut args.path,
            Self::List(args) => &mut args.path,
            Self::Delete(args) => &mut args.path,
            Self::Restore(args) => &mut args.path,
            Self::Diff(args) => &mut args.path,
            Self::Schedule(args) => &mut args.path,
        }
    }
}

pub(crate) fn parse_name(text: &str) -> Result<String, &'static str> {
    match name::check(text.as_bytes()) {
        Ok(()) => Ok(text.to_owned()),
        Err(_) => Err("expected a file name, without slashes"),
    }
}

pub(super) fn run(context: &Context, args: &SnapshotArgs) -> Result<(), CliError> {
    let out = context.out;
    context.with_client(async |dfs| match &args.command {
        SnapshotCommand::Create(args) => create(out, dfs, args).await,
        SnapshotCommand::List(args) => list(out, dfs, args).await,
        SnapshotCommand::Delete(args) => delete(out, dfs, args).await,
        SnapshotCommand::Restore(args) => restore(out, dfs, args).await,
        SnapshotCommand::Diff(args) => diff(out, dfs, args).await,
        SnapshotCommand::Schedule(args) => schedule(out, dfs, args).await,
    })
}

async fn create(out: Output, dfs: &Connection, args: &CreateArgs) -> Result<(), CliError> {
    let path = cluster_path(&args.path)?;
    let snapshot = create_snapshot(out, dfs, &path, args.name.as_deref()).await?;
    if out.json {
        return out.print_json(&SnapshotJson::new(&snapshot));
    }
    if out.quiet {
        return Ok(());
    }
    let directory = join_path(&path, SNAPSHOT_DIRECTORY);
    let path = join_path(&directory, snapshot.name.as_bytes());
    out.line(format!("created /{}", escape(&path)))
}

/// Takes a snapshot of the directory `path`, which becomes a subvolume if it is not one. The default
/// name is the cluster time.
///
/// # Errors
/// As [`subvolume::find_or_create`], or the name is in use.
pub(crate) async fn create_snapshot(
    out: Output,
    dfs: &Connection,
    path: &[u8],
    name: Option<&str>,
) -> Result<SnapshotInfo, CliError> {
    let id = SubvolumeId(subvolume::find_or_create(out, dfs, path).await?.id);
    match name {
        Some(name) => Ok(dfs.admin().create_snapshot(id, name).await?),
        None => create_with_time(dfs, id, "").await,
    }
}

/// Takes a snapshot named `prefix` followed by the cluster time, and by a counter if that name is
/// taken.
async fn create_with_time(
    dfs: &Connection,
    subvolume: SubvolumeId,
    prefix: &str,
) -> Result<SnapshotInfo, CliError> {
    let now_ns = trash::before_now(dfs, Duration::ZERO).await?;
    let time = format_utc(now_ns).replace(' ', "T").replace(':', "");
    let mut name = format!("{prefix}{time}");
    let mut counter = 1;
    loop {
        match dfs.admin().create_snapshot(subvolume, &name).await {
            Err(error) if error.code() == ErrorCode::AlreadyExists => {
                counter += 1;
                name = format!("{prefix}{time}-{counter}");
            }
            created => return Ok(created?),
        }
    }
}

/// The request for the snapshots of a subvolume, without their exclusive sizes.
pub(crate) fn list_request(info: &SubvolumeInfo) -> ListSnapshotsRequest {
    ListSnapshotsRequest {
        subvolume: info.id,
        ..ListSnapshotsRequest::default()
    }
}

/// Returns the snapshot `name` among those that `request` selects in the subvolume `info`.
async fn find(
    dfs: &Connection,
    info: &SubvolumeInfo,
    name: &str,
    request: ListSnapshotsRequest,
) -> Result<SnapshotInfo, CliError> {
    let request = ListSnapshotsRequest {
        name: name.to_owned(),
        ..request
    };
    let found = dfs.admin().list_snapshots(request).await?.pop();
    found.ok_or_else(|| {
        let path = escape(&info.path);
        CliError::not_found(format!("{path} has no snapshot named {name:?}"))
            .hint(format!("see `dfsctl snapshot list {path}`"))
    })
}

async fn list(out: Output, dfs: &Connection, args: &ListArgs) -> Result<(), CliError> {
    let info = subvolume::find(dfs, &cluster_path(&args.path)?).await?;
    let request = ListSnapshotsRequest {
        with_exclusive_bytes: true,
        ..list_request(&info)
    };
    let snapshots = dfs.admin().list_snapshots(request).await?;
    if out.json {
        return out.print_json(&snapshots.iter().map(SnapshotJson::new).collect::<Vec<_>>());
    }
    out.lines(&table_lines(&snapshots))
}

fn table_lines(snapshots: &[SnapshotInfo]) -> Vec<String> {
    let mut table = Table::new(&[
        ("NAME", Align::Left),
        ("CREATED (UTC)", Align::Left),
        ("SIZE", Align::Right),
        ("INODES", Align::Right),
        ("EXCLUSIVE", Align::Right),
    ]);
    for snapshot in snapshots {
        let usage = snapshot.usage.unwrap_or_default();
        table.row(vec![
            escape(snapshot.name.as_bytes()),
            format_utc(snapshot.created_ns),
            bytes(usage.bytes),
            usage.inodes.to_string(),
            bytes(snapshot.exclusive_bytes()),
        ]);
    }
    table.lines()
}

async fn delete(out: Output, dfs: &Connection, args: &DeleteArgs) -> Result<(), CliError> {
    let info = subvolume::find(dfs, &cluster_path(&args.path)?).await?;
    let request = ListSnapshotsRequest {
        with_exclusive_bytes: true,
        ..list_request(&info)
    };
    let snapshot = find(dfs, &info, &args.name, request).await?;
    let description = format!(
        "snapshot {} of {} ({} exclusive)",
        escape(snapshot.name.as_bytes()),
        escape(&info.path),
        bytes(snapshot.exclusive_bytes())
    );
    if !args.yes {
        trash::confirm(out, &description).await?;
    }
    dfs.admin().delete_snapshot(SnapshotId(snapshot.id)).await?;
    if out.json {
        return out.print_json(&SnapshotJson::new(&snapshot));
    }
    if out.quiet {
        return Ok(());
    }
    out.line(format!("deleted {description}"))
}

async fn restore(out: Output, dfs: &Connection, args: &RestoreArgs) -> Result<(), CliError> {
    let path = cluster_path(&args.path)?;
    let shown = escape(&from_root(&path));
    let name = escape(args.name.as_bytes());
    let plan = RestorePlan::new(dfs, &path, &args.name).await?;
    if !args.yes {
        let consequence = format!("all changes to {shown} since snapshot {name} would be undone");
        let question = format!("undo all changes to {shown} since snapshot {name}?");
        trash::ask(out, &question, &consequence).await?;
    }
    let prepared = plan.prepare(dfs).await?;
    let safety_snapshot = prepared.safety_snapshot();
    out.note(format!(
        "saved the current state as snapshot {safety_snapshot}"
    ));
    let spinner = out.spinner();
    let progress = |stats| spinner.set_message(describe_restore(stats));
    let restored = prepared.run(dfs, progress).await;
    spinner.finish_and_clear();
    let stats = restored?;
    if out.json {
        return out.print_json(&RestoreJson {
            safety_snapshot,
            stats,
        });
    }
    if out.quiet {
        return Ok(());
    }
    out.line(format!(
        "restored {shown} from snapshot {name}: {}",
        describe_restore(stats)
    ))
}

/// A validated request to restore a path from a snapshot. Creating one changes nothing.
pub(crate) struct RestorePlan {
    subvolume: SubvolumeInfo,
    snapshot: SnapshotInfo,
    /// The path to restore, relative to the root of the subvolume.
    relative_path: Vec<u8>,
}

impl RestorePlan {
    /// Plans to restore the cluster path `path` from the snapshot `name` of its subvolume.
    ///
    /// # Errors
    /// The path is not in the snapshot, its parent directory no longer exists, or the snapshot
    /// exceeds the quota.
    pub(crate) async fn new(dfs: &Connection, path: &[u8], name: &str) -> Result<Self, CliError> {
        let shown = escape(&from_root(path));
        // The path may have been deleted, so it is matched by name, not by inode.
        let subvolumes = dfs.admin().list_subvolumes().await?;
        let containing = subvolumes.into_iter().find_map(|info| {
            let relative_path = components(path)
                .strip_prefix(&components(&info.path)[..])?
                .join(&b'/');
            Some((info, relative_path))
        });
        let Some((subvolume, relative_path)) = containing else {
            let message = format!("cannot restore {shown}: it is not in a subvolume");
            return Err(CliError::not_found(message)
                .hint("`dfsctl subvolume list` shows the directories that can have snapshots"));
        };
        let snapshot = find(dfs, &subvolume, name, list_request(&subvolume)).await?;
        let plan = Self {
            subvolume,
            snapshot,
            relative_path,
        };
        plan.resolve(dfs).await?;
        if plan.relative_path.is_empty() && exceeds_quota(&plan.subvolume, &plan.snapshot) {
            let name = escape(name.as_bytes());
            let message =
                format!("cannot restore {shown}: snapshot {name} is larger than the quota");
            return Err(CliError::from_code(ErrorCode::QuotaExceeded, message)
                .hint("raise the quota with `dfsctl quota set`; nothing was changed"));
        }
        Ok(plan)
    }

    pub(crate) fn subvolume(&self) -> &SubvolumeInfo {
        &self.subvolume
    }

    pub(crate) fn snapshot(&self) -> &SnapshotInfo {
        &self.snapshot
    }

    /// Looks up the path in the snapshot and in the live tree.
    ///
    /// # Errors
    /// The path is not in the snapshot, or its parent directory no longer exists.
    pub(crate) async fn resolve(&self, dfs: &Connection) -> Result<RestoreEntry, CliError> {
        let below = components(&self.relative_path);
        resolve_entry(dfs, &self.subvolume, &self.snapshot, &below).await
    }

    /// Saves the current state as a snapshot. Resolves the path again, because the tree may have
    /// changed while the user was confirming.
    ///
    /// # Errors
    /// As [`Self::resolve`], or the snapshot cannot be created.
    pub(crate) async fn prepare(&self, dfs: &Connection) -> Result<PreparedRestore, CliError> {
        let entry = self.resolve(dfs).await?;
        let id = SubvolumeId(self.subvolume.id);
        let safety = create_with_time(dfs, id, "before-restore-").await?;
        Ok(PreparedRestore {
            entry,
            safety_snapshot: safety.name,
        })
    }
}

/// A restore that can be undone, because the current state has been saved as a snapshot.
pub(crate) struct PreparedRestore {
    entry: RestoreEntry,
    safety_snapshot: String,
}

impl PreparedRestore {
    /// The name of the snapshot of the state before the restore.
    pub(crate) fn safety_snapshot(&self) -> &str {
        &self.safety_snapshot
    }

    /// Restores the path. `progress` receives cumulative statistics. Not cancel safe: dropping the
    /// future leaves the tree partly restored.
    ///
    /// # Errors
    /// As [`restore_snapshot`]. The hint says how to complete or undo the restore.
    pub(crate) async fn run(
        &self,
        dfs: &Connection,
        progress: impl FnMut(RestoreStats),
    ) -> Result<RestoreStats, CliError> {
        let restored = restore_snapshot(dfs.client(), self.entry.clone(), progress).await;
        restored.map_err(|error| {
            let remedy = match error.code() {
                ErrorCode::QuotaExceeded => {
                    "raise the quota or delete removed trees with `dfsctl trash empty`, and "
                }
                _ => "",
            };
            CliError::from(error).hint(format!(
                "the restore is incomplete; {remedy}run the command again, or restore snapshot {} to undo it",
                self.safety_snapshot
            ))
        })
    }
}

fn exceeds_quota(subvolume: &SubvolumeInfo, snapshot: &SnapshotInfo) -> bool {
    let quota = subvolume.quota.unwrap_or_default();
    let usage = snapshot.usage.unwrap_or_default();
    quota.bytes.is_some_and(|limit| usage.bytes > limit)
        || quota.inodes.is_some_and(|limit| usage.inodes > limit)
}

/// Follows the names `below` from the root of the subvolume, in the snapshot and in the live tree.
async fn resolve_entry(
    dfs: &Connection,
    info: &SubvolumeInfo,
    snapshot: &SnapshotInfo,
    below: &[&[u8]],
) -> Result<RestoreEntry, CliError> {
    let client = dfs.client();
    let root = InodeId(info.root);
    // The root exists in both trees, so its name is never created or removed.
    let mut entry = RestoreEntry {
        path: info.path.to_vec(),
        parent: root,
        name: Vec::new(),
        source: Some(client.getattr(InodeId(snapshot.root)).await?),
        live: Some(client.getattr(root).await?),
    };
    for name in below {
        let path = join_path(&entry.path[1..], name);
        let Some(source) = look_up(dfs, entry.source.as_ref(), name, &path).await? else {
            let message = format!(
                "cannot restore /{}: it does not exist in snapshot {}",
                escape(&path),
                escape(snapshot.name.as_bytes())
            );
            return Err(CliError::not_found(message));
        };
        let Some(parent) = entry.live.filter(|live| live.kind == FileKind::Directory) else {
            let parent = escape(&entry.path);
            let message = format!(
                "cannot restore /{}: the directory {parent} no longer exists",
                escape(&path)
            );
            return Err(CliError::not_found(message).hint(format!("restore or create {parent}")));
        };
        entry = RestoreEntry {
            path: from_root(&path),
            parent: parent.ino,
            name: name.to_vec(),
            source: Some(source),
            live: look_up(dfs, Some(&parent), name, &path).await?,
        };
    }
    Ok(entry)
}

/// Returns the entry `name` of `parent`; `None` if it is missing or `parent` is not a directory.
async fn look_up(
    dfs: &Connection,
    parent: Option<&Attr>,
    name: &[u8],
    path: &[u8],
) -> Result<Option<Attr>, CliError> {
    let Some(parent) = parent.filter(|parent| parent.kind == FileKind::Directory) else {
        return Ok(None);
    };
    match dfs.client().lookup(parent.ino, name).await {
        Err(error) if error.code() == ErrorCode::NotFound => Ok(None),
        found => found.map(Some).context("cannot restore", path),
    }
}

pub(crate) fn describe_restore(stats: RestoreStats) -> String {
    format!(
        "{} removed, {} created, {} updated",
        stats.removed, stats.created, stats.updated
    )
}

async fn diff(out: Output, dfs: &Connection, args: &DiffArgs) -> Result<(), CliError> {
    let path = cluster_path(&args.path)?;
    let info = subvolume::find(dfs, &path).await?;
    let from = find(dfs, &info, &args.from, list_request(&info)).await?;
    let to = match &args.to {
        Some(name) => Some(find(dfs, &info, name, list_request(&info)).await?),
        None => None,
    };
    if let Some(to) = to.as_ref().filter(|to| to.id <= from.id) {
        let message = format!("snapshot {:?} is not newer than {:?}", to.name, from.name);
        return Err(CliError::usage(message).hint("name the older snapshot first"));
    }
    let mut array = out.json.then(|| ArrayWriter::new(out));
    let print = |changes: Vec<SnapshotChange>| {
        let changes = changes
            .into_iter()
            .map(|change| PathDifference::new(&path, change))
            .collect::<Result<Vec<_>, _>>()?;
        match &mut array {
            Some(array) => array.extend(changes.iter().map(PathDifference::to_json)),
            None => out.lines(&changes.iter().map(PathDifference::line).collect::<Vec<_>>()),
        }
    };
    let to = to.map(|to| SnapshotId(to.id));
    dfs.admin()
        .diff_snapshots(SnapshotId(from.id), to, print)
        .await?;
    array.map_or(Ok(()), ArrayWriter::finish)
}

/// One line of `snapshot diff`.
struct PathDifference {
    /// The character in the text output.
    symbol: char,
    /// The value of `change` in the JSON output.
    change: &'static str,
    /// Absolute path in the live tree.
    path: Vec<u8>,
    attr: Attr,
}

impl PathDifference {
    /// `root` is the cluster path of the subvolume.
    fn new(root: &[u8], wire: SnapshotChange) -> Result<Self, dfs_client::Error> {
        let (symbol, change) = match wire.kind() {
            ChangeKind::Added => ('+', "added"),
            ChangeKind::Removed => ('-', "removed"),
            ChangeKind::Modified => ('M', "modified"),
            ChangeKind::Unspecified => {
                return Err(dfs_client::Error::MissingField { field: "kind" });
            }
        };
        let path = match &wire.path[..] {
            [] => from_root(root),
            relative => from_root(&join_path(root, relative)),
        };
        let attr = wire
            .attr
            .ok_or(dfs_client::Error::MissingField { field: "attr" })?;
        Ok(Self {
            symbol,
            change,
            path,
            attr: attr.try_into()?,
        })
    }

    fn line(&self) -> String {
        let needs_slash = self.attr.kind == FileKind::Directory && !self.path.ends_with(b"/");
        let slash = if needs_slash { "/" } else { "" };
        format!("{} {}{slash}", self.symbol, escape(&self.path))
    }

    fn to_json(&self) -> DifferenceJson {
        let ino = self.attr.ino;
        DifferenceJson {
            change: self.change,
            path: NameField::path(&self.path),
            kind: kind_name(self.attr.kind),
            ino: ino.snapshot_parts().map_or(ino, |(_, original)| original).0,
            size: self.attr.size,
        }
    }
}

async fn schedule(out: Output, dfs: &Connection, args: &ScheduleArgs) -> Result<(), CliError> {
    let path = cluster_path(&args.path)?;
    let counts = [
        (SnapshotPeriod::Hourly, args.hourly),
        (SnapshotPeriod::Daily, args.daily),
        (SnapshotPeriod::Weekly, args.weekly),
    ];
    if counts.iter().all(|(_, count)| count.is_none()) {
        let info = subvolume::find(dfs, &path).await?;
        // The schedule is the result here, so `--quiet` does not suppress it.
        let out = Output {
            quiet: false,
            ..out
        };
        return subvolume::print_one(out, &info, schedule_lines);
    }
    let info = subvolume::find_or_create(out, dfs, &path).await?;
    if !args.yes {
        let snapshots = dfs.admin().list_snapshots(list_request(&info)).await?;
        let excess = count_excess(&snapshots, &counts);
        if excess > 0 {
            let snapshots = pluralize(excess, "scheduled snapshot");
            trash::confirm(out, &format!("{snapshots} of {}", escape(&info.path))).await?;
        }
    }
    let request = SetSnapshotScheduleRequest {
        subvolume: info.id,
        hourly: args.hourly,
        daily: args.daily,
        weekly: args.weekly,
    };
    let info = dfs.admin().set_snapshot_schedule(request).await?;
    subvolume::print_one(out, &info, schedule_lines)
}

/// The number of snapshots that the leader deletes once `counts` apply. A count of 0 deletes none.
fn count_excess(snapshots: &[SnapshotInfo], counts: &[(SnapshotPeriod, Option<u32>)]) -> u64 {
    let mut excess = 0;
    for (period, count) in counts {
        if let Some(count @ 1..) = *count {
            let of_period = snapshots.iter().filter(|other| other.period() == *period);
            excess += (of_period.count() as u64).saturating_sub(count.into());
        }
    }
    excess
}

fn schedule_lines(subvolumes: &[SubvolumeInfo]) -> Vec<String> {
    let mut table = Table::new(&[
        ("PATH", Align::Left),
        ("HOURLY", Align::Right),
        ("DAILY", Align::Right),
        ("WEEKLY", Align::Right),
    ]);
    for info in subvolumes {
        let schedule = info.schedule.unwrap_or_default();
        table.row(vec![
            escape(&info.path),
            schedule.hourly.to_string(),
            schedule.daily.to_string(),
            schedule.weekly.to_string(),
        ]);
    }
    table.lines()
}

/// The schedule that took the snapshot; `None` if a user took it.
pub(crate) fn period_name(snapshot: &SnapshotInfo) -> Option<&'static str> {
    match snapshot.period() {
        SnapshotPeriod::Unspecified => None,
        SnapshotPeriod::Hourly => Some("hourly"),
        SnapshotPeriod::Daily => Some("daily"),
        SnapshotPeriod::Weekly => Some("weekly"),
    }
}

#[derive(Serialize)]
struct SnapshotJson<'a> {
    name: &'a str,
    id: u32,
    created_ns: i64,
    period: Option<&'static str>,
    bytes: u64,
    inodes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    exclusive_bytes: Option<u64>,
}

impl<'a> SnapshotJson<'a> {
    fn new(snapshot: &'a SnapshotInfo) -> Self {
        let usage = snapshot.usage.unwrap_or_default();
        Self {
            name: &snapshot.name,
            id: snapshot.id,
            created_ns: snapshot.created_ns,
            period: period_name(snapshot),
            bytes: usage.bytes,
            inodes: usage.inodes,
            exclusive_bytes: snapshot.exclusive_bytes,
        }
    }
}

#[derive(Serialize)]
struct RestoreJson<'a> {
    safety_snapshot: &'a str,
    #[serde(flatten)]
    stats: RestoreStats,
}

#[derive(Serialize)]
struct DifferenceJson {
    change: &'static str,
    #[serde(flatten)]
    path: NameField,
    kind: &'static str,
    ino: u64,
    size: u64,
}

#[cfg(test)]
mod tests {
    use dfs_proto::v1::Usage;

    use super::*;

    #[test]
    fn table_shows_exclusive_size() {
        let snapshot = SnapshotInfo {
            name: "monday".to_owned(),
            created_ns: 1_767_603_600_000_000_000,
            usage: Some(Usage {
                bytes: 12 << 30,
                inodes: 4213,
            }),
            exclusive_bytes: Some(96 << 20),
            ..SnapshotInfo::default()
        };
        assert_eq!(
            table_lines(&[snapshot]),
            [
                "NAME    CREATED (UTC)            SIZE  INODES  EXCLUSIVE",
                "monday  2026-01-05 09:00:00  12.0 GiB    4213   96.0 MiB",
            ]
        );
    }

    #[test]
    fn only_a_lower_nonzero_count_deletes_snapshots() {
        let hourly = SnapshotInfo {
            period: SnapshotPeriod::Hourly.into(),
            ..SnapshotInfo::default()
        };
        let mut snapshots = vec![hourly; 5];
        snapshots.push(SnapshotInfo::default());
        for (count, excess) in [(None, 0), (Some(0), 0), (Some(2), 3), (Some(9), 0)] {
            let counts = [
                (SnapshotPeriod::Hourly, count),
                (SnapshotPeriod::Daily, Some(1)),
            ];
            assert_eq!(count_excess(&snapshots, &counts), excess, "{count:?}");
        }
    }
}
