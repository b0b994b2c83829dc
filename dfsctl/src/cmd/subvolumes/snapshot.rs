//! Snapshots of directories: `snapshot create`, `list`, `remove`, `restore`, `diff` and `schedule`.
//!
//! JSON: `create` and `remove` print a [`SnapshotView`], and `list` an array, oldest first. `diff`
//! prints an array of [`DifferenceView`], `restore` a [`RestoreView`], and `schedule` the
//! [`SubvolumeView`].

use std::{ffi::OsString, slice};

use clap::{Args, Subcommand};
use dfs_admin_views::{
    connection::Connection,
    error::CliError,
    format::{bytes, escape, format_utc, pluralize},
    path::{cluster_path, from_root, join_path},
    snapshot::{self, DifferenceKind, DifferenceView, SnapshotSizes, SnapshotView, parse_name},
    snapshot_restore::{RestorePlan, RestoreView},
    subvolume::{self, SubvolumeView},
};
use dfs_proto::v1::SetSnapshotScheduleRequest;
use dfs_types::{FileKind, SnapshotId, subvolume::SNAPSHOT_DIRECTORY};

use super::conversion::find_or_create;
use crate::{
    context::Context,
    help::examples,
    output::{ArrayWriter, Output},
    table::Table,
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
    List {
        /// Directory
        #[arg(value_name = "PATH")]
        path: OsString,
    },
    /// Permanently delete a snapshot
    #[command(after_help = examples!["dfsctl snapshot remove /data before-cleanup"])]
    #[command(alias = "delete")]
    Remove(RemoveArgs),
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

/// `dfsctl snapshot remove`.
#[derive(Args, Debug)]
pub struct RemoveArgs {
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
            Self::List { path } => path,
            Self::Remove(args) => &mut args.path,
            Self::Restore(args) => &mut args.path,
            Self::Diff(args) => &mut args.path,
            Self::Schedule(args) => &mut args.path,
        }
    }
}

pub(crate) fn run(context: &Context, args: &SnapshotArgs) -> Result<(), CliError> {
    let out = context.out;
    context.with_client(async |dfs| match &args.command {
        SnapshotCommand::Create(args) => create(out, dfs, args).await,
        SnapshotCommand::List { path } => list(out, dfs, &cluster_path(path)?).await,
        SnapshotCommand::Remove(args) => delete(out, dfs, args).await,
        SnapshotCommand::Restore(args) => restore(out, dfs, args).await,
        SnapshotCommand::Diff(args) => diff(out, dfs, args).await,
        SnapshotCommand::Schedule(args) => schedule(out, dfs, args).await,
    })
}

async fn create(out: Output, dfs: &Connection, args: &CreateArgs) -> Result<(), CliError> {
    let path = cluster_path(&args.path)?;
    let subvolume = find_or_create(out, dfs, &path).await?;
    let snapshot = snapshot::create(dfs, &subvolume, args.name.as_deref()).await?;
    let directory = join_path(&path, SNAPSHOT_DIRECTORY);
    let path = join_path(&directory, snapshot.name.as_bytes());
    out.print_change(&snapshot, &[format!("created /{}", escape(&path))])
}

async fn list(out: Output, dfs: &Connection, path: &[u8]) -> Result<(), CliError> {
    let subvolume = subvolume::find(dfs, path).await?;
    let snapshots = snapshot::list(dfs, &subvolume, SnapshotSizes::Exclusive).await?;
    out.print(&snapshots, &table_lines(&snapshots))
}

fn table_lines(snapshots: &[SnapshotView]) -> Vec<String> {
    Table::new(snapshots)
        .left("NAME", |snapshot| escape(&snapshot.name))
        .left("CREATED (UTC)", |snapshot| format_utc(snapshot.created_ns))
        .right("SIZE", |snapshot| bytes(snapshot.usage.bytes))
        .right("INODES", |snapshot| snapshot.usage.inodes)
        .right("EXCLUSIVE", |snapshot| {
            bytes(snapshot.exclusive_bytes.unwrap_or(0))
        })
        .lines()
}

async fn delete(out: Output, dfs: &Connection, args: &RemoveArgs) -> Result<(), CliError> {
    let subvolume = subvolume::find(dfs, &cluster_path(&args.path)?).await?;
    let snapshot = snapshot::find(dfs, &subvolume, &args.name, SnapshotSizes::Exclusive).await?;
    let description = format!(
        "snapshot {} of {} ({} exclusive)",
        escape(&snapshot.name),
        subvolume.path,
        bytes(snapshot.exclusive_bytes.unwrap_or(0))
    );
    if !args.yes {
        out.confirm(&description).await?;
    }
    dfs.admin().delete_snapshot(SnapshotId(snapshot.id)).await?;
    out.print_change(&snapshot, &[format!("deleted {description}")])
}

pub(crate) async fn restore(
    out: Output,
    dfs: &Connection,
    args: &RestoreArgs,
) -> Result<(), CliError> {
    let path = cluster_path(&args.path)?;
    let shown = escape(&from_root(&path));
    let name = escape(&args.name);
    let plan = RestorePlan::new(dfs, &path, &args.name).await?;
    if !args.yes {
        let consequence = format!("all changes to {shown} since snapshot {name} would be undone");
        let question = format!("undo all changes to {shown} since snapshot {name}?");
        out.ask(&question, &consequence).await?;
    }
    dfs_disaster_recovery::restore::begin_rescue(dfs.client()).await?;
    let mut spinner = None;
    let on_progress = move |progress: &RestoreView| {
        let spinner = spinner.get_or_insert_with(|| {
            let name = &progress.safety_snapshot;
            out.note(format!("saved the current state as snapshot {name}"));
            out.spinner()
        });
        spinner.set_message(progress.stats.to_string());
    };
    let restored = plan.run(dfs, on_progress).await?;
    let text = format!("restored {shown} from snapshot {name}: {}", restored.stats);
    out.print_change(&restored, &[text])
}

async fn diff(out: Output, dfs: &Connection, args: &DiffArgs) -> Result<(), CliError> {
    let subvolume = subvolume::find(dfs, &cluster_path(&args.path)?).await?;
    let from = snapshot::find(dfs, &subvolume, &args.from, SnapshotSizes::Total).await?;
    let to = match &args.to {
        Some(name) => Some(snapshot::find(dfs, &subvolume, name, SnapshotSizes::Total).await?),
        None => None,
    };
    if let Some(to) = to.as_ref().filter(|to| to.id <= from.id) {
        let message = format!("snapshot {:?} is not newer than {:?}", to.name, from.name);
        return Err(CliError::usage(message).hint("name the older snapshot first"));
    }
    let mut array = out.json.then(|| ArrayWriter::new(out));
    let print = |changes: Vec<DifferenceView>| match &mut array {
        Some(array) => array.extend(changes),
        None => out.lines(&changes.iter().map(difference_line).collect::<Vec<_>>()),
    };
    snapshot::diff(dfs, &subvolume, &from, to.as_ref(), print).await?;
    array.map_or(Ok(()), ArrayWriter::finish)
}

fn difference_line(difference: &DifferenceView) -> String {
    let symbol = match difference.change {
        DifferenceKind::Added => '+',
        DifferenceKind::Removed => '-',
        DifferenceKind::Modified => 'M',
    };
    let needs_slash = difference.kind == FileKind::Directory && difference.path.as_bytes() != b"/";
    let slash = if needs_slash { "/" } else { "" };
    format!("{symbol} {}{slash}", difference.path)
}

async fn schedule(out: Output, dfs: &Connection, args: &ScheduleArgs) -> Result<(), CliError> {
    let path = cluster_path(&args.path)?;
    let counts = [
        ("hourly", args.hourly),
        ("daily", args.daily),
        ("weekly", args.weekly),
    ];
    if counts.iter().all(|(_, count)| count.is_none()) {
        let info = subvolume::find(dfs, &path).await?;
        return out.print(&info, &schedule_lines(&info));
    }
    let info = find_or_create(out, dfs, &path).await?;
    if !args.yes {
        let snapshots = snapshot::list(dfs, &info, SnapshotSizes::Total).await?;
        let excess = count_excess(&snapshots, &counts);
        if excess > 0 {
            let snapshots = pluralize(excess, "scheduled snapshot");
            out.confirm(&format!("{snapshots} of {}", info.path))
                .await?;
        }
    }
    let request = SetSnapshotScheduleRequest {
        subvolume: info.id,
        hourly: args.hourly,
        daily: args.daily,
        weekly: args.weekly,
    };
    let info = SubvolumeView::from(dfs.admin().set_snapshot_schedule(request).await?);
    out.print_change(&info, &schedule_lines(&info))
}

/// The number of snapshots that the leader deletes once `counts` apply. A count of 0 deletes none.
fn count_excess(snapshots: &[SnapshotView], counts: &[(&str, Option<u32>)]) -> u64 {
    let mut excess = 0;
    for (period, count) in counts {
        if let Some(count @ 1..) = *count {
            let of_period = snapshots
                .iter()
                .filter(|other| other.period == Some(period));
            excess += (of_period.count() as u64).saturating_sub(count.into());
        }
    }
    excess
}

fn schedule_lines(subvolume: &SubvolumeView) -> Vec<String> {
    Table::new(slice::from_ref(subvolume))
        .left("PATH", |info| &info.path)
        .right("HOURLY", |info| info.schedule.hourly)
        .right("DAILY", |info| info.schedule.daily)
        .right("WEEKLY", |info| info.schedule.weekly)
        .lines()
}

#[cfg(test)]
mod tests {
    use dfs_proto::v1::{SnapshotInfo, SnapshotPeriod, Usage};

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
            table_lines(&[snapshot.into()]),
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
        let mut snapshots = vec![SnapshotView::from(hourly); 5];
        snapshots.push(SnapshotInfo::default().into());
        for (count, excess) in [(None, 0), (Some(0), 0), (Some(2), 3), (Some(9), 0)] {
            let counts = [("hourly", count), ("daily", Some(1))];
            assert_eq!(count_excess(&snapshots, &counts), excess, "{count:?}");
        }
    }
}
