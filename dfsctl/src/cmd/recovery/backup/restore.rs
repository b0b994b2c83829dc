//! `dfsctl backup restore`.
//!
//! A restore into a cluster reuses the mechanism of mirrors. The destination becomes a read-only
//! mirror target, receives the backup from the repository, and is then promoted, which makes it
//! writable. Each step detects whether it has already been done, so repeating the command resumes
//! an interrupted restore.

use std::{
    cell::Cell,
    ffi::{OsStr, OsString},
    io,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use clap::{ArgGroup, Args};
use dfs_admin_views::{
    connection::Connection,
    error::{CliError, PathContext as _},
    exit::ExitStatus,
    format::{bytes, escape, format_utc, pluralize},
    path::{cluster_path, join_path, parent_and_name, to_path},
    subvolume,
};
use dfs_client::RenameFlags;
use dfs_disaster_recovery::{
    StreamStats,
    restore::{self, BackupSelection, PART_NAME, ProgressFile},
};
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::v1::{
    self,
    change_mirror_request::{Change, SetTarget},
};
use dfs_types::{ErrorCode, InodeId, SnapshotId, SubvolumeId};
use serde_json::json;

use super::{RepositoryArgs, find_backup, id_of, open};
use crate::{
    cmd::recovery::mirror::{finish_promotion, revoke_senders, warn_of_suspended_expiry},
    context::Context,
    output::{Output, print_stderr},
};

/// `dfsctl backup restore`.
#[derive(Args, Debug)]
#[command(group(ArgGroup::new("destination").required(true)))]
pub struct RestoreArgs {
    /// The repository.
    #[command(flatten)]
    pub repository: RepositoryArgs,
    /// The backup, from `dfsctl backup list` [default: the newest]
    #[arg(long, value_name = "ID")]
    pub id: Option<String>,
    /// Only this file or tree, relative to the directory of the backup
    #[arg(long, value_name = "PATH")]
    pub only: Option<OsString>,
    /// The new path in this cluster; for a whole backup, it may be an empty directory
    #[arg(long, value_name = "PATH", group = "destination")]
    pub to: Option<OsString>,
    /// The new path on this machine, which needs no cluster
    #[arg(long, value_name = "PATH", group = "destination")]
    pub to_local: Option<PathBuf>,
}

pub(super) fn run(context: &Context, args: &RestoreArgs) -> Result<(), CliError> {
    let out = context.out;
    let only = args
        .only
        .as_deref()
        .map(cluster_path)
        .transpose()?
        .unwrap_or_default();
    let repository = context.block_on(open(out, &args.repository))?;
    let backups = context.block_on(repository.backups())?;
    let backup = match &args.id {
        Some(id) => find_backup(&backups, id)?,
        None => newest(&backups)?,
    };
    let selection = BackupSelection {
        repository: &repository,
        token: backup.token,
        path: &only,
    };
    context.block_on(selection.check_exists())?;
    let losses = Cell::new(0);
    let stats = match (&args.to, &args.to_local) {
        (Some(to), _) if only.is_empty() => context
            .with_client(async |dfs| restore_whole(out, dfs, selection, to, &losses).await)?,
        (Some(to), _) => {
            context.with_client(async |dfs| restore_part(out, dfs, selection, to, &losses).await)?
        }
        (None, Some(to)) => context.block_on(Box::pin(restore_local(out, selection, to)))?,
        (None, None) => return Err(CliError::usage("give --to or --to-local")),
    };
    if losses.get() > 0 {
        let count = pluralize(losses.get(), "path");
        return Err(CliError::damaged(format!(
            "the restore is complete except for the {count} above"
        ))
        .hint(
            "another backup may have them; see `dfsctl backup verify`, and use --id with --only",
        ));
    }
    let id = id_of(backup);
    let line = format!(
        "restored backup {id} of {} UTC: {}",
        format_utc(backup.taken_ns),
        describe(stats)
    );
    out.print_change(
        &json!({ "id": id, "names": stats.names, "bytes": stats.bytes }),
        &[line],
    )
}

fn describe(stats: StreamStats) -> String {
    format!("{}, {}", pluralize(stats.names, "name"), bytes(stats.bytes))
}

fn newest(backups: &[v1::StoredBackup]) -> Result<&v1::StoredBackup, CliError> {
    let newest = backups
        .last()
        .ok_or_else(|| CliError::not_found("the repository has no complete backup"))?;
    if backups.iter().any(|backup| backup.source != newest.source) {
        return Err(CliError::usage(
            "the repository has backups of several directories or clusters",
        )
        .hint("choose one from `dfsctl backup list` with --id"));
    }
    Ok(newest)
}

async fn restore_local(
    out: Output,
    selection: BackupSelection<'_>,
    to: &Path,
) -> Result<StreamStats, CliError> {
    let state = ProgressFile::open(selection, to).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => {
            CliError::already_exists(format!("cannot restore to {}: it exists", to.display()))
                .hint("give a new path, or the --id of the interrupted restore")
        }
        _ => CliError::local(format!("cannot restore to {}: {error}", to.display())),
    })?;
    let spinner = out.spinner();
    let mut problems = 0;
    let progress = |stats, problem: Option<(&Path, io::Error)>| match problem {
        Some((path, error)) => {
            problems += 1;
            spinner.suspend(|| {
                print_stderr(format!("{}: {error}", escape(path.as_os_str().as_bytes())))
            });
        }
        None => spinner.set_message(format!("restored {}", describe(stats))),
    };
    let stats = restore::to_local(selection, &state, progress).await?;
    spinner.finish_and_clear();
    if problems > 0 {
        let count = pluralize(problems, "problem");
        return Err(CliError::local(format!(
            "the restore to {} is incomplete: it has had {count}, and a directory that is listed lacks its content",
            to.display()
        )));
    }
    Ok(stats)
}

/// Restores a whole backup to `to`. The directory remains a subvolume, with the snapshot of the
/// backup. Its next backup to the same repository is therefore incremental, unless the restore has
/// omitted damaged files.
async fn restore_whole(
    out: Output,
    dfs: &Connection,
    selection: BackupSelection<'_>,
    to: &OsStr,
    losses: &Cell<u64>,
) -> Result<StreamStats, CliError> {
    let path = cluster_path(to)?;
    restore::begin_rescue(dfs.client()).await?;
    dfs.create_dir_all(to_path(&path))
        .await
        .context("cannot create", &path)?;
    let (root, _) = subvolume::look_up(dfs, &path).await?;
    let stats = receive(out, dfs, selection, root, &path, losses).await?;
    warn_of_suspended_expiry(out, dfs).await?;
    Ok(stats)
}

/// Restores a part of a backup (`--only`) into a temporary subvolume beside `to`, and then moves
/// that part to `to`.
///
/// Whoever may write to the parent can give the temporary name to another directory at any time.
/// The directory is therefore checked once, and then addressed only by its inode. Otherwise the
/// last steps would delete the snapshots, the quota and the policy of whichever subvolume has the
/// name by then.
async fn restore_part(
    out: Output,
    dfs: &Connection,
    selection: BackupSelection<'_>,
    to: &OsStr,
    losses: &Cell<u64>,
) -> Result<StreamStats, CliError> {
    let path = cluster_path(to)?;
    let (parent_path, name) = parent_and_name(to)?;
    restore::begin_rescue(dfs.client()).await?;
    dfs.create_dir_all(to_path(&parent_path))
        .await
        .context("cannot create", &parent_path)?;
    let (parent, _) = subvolume::look_up(dfs, &parent_path).await?;
    if find(dfs, parent, &name).await?.is_some() {
        return Err(CliError::already_exists(format!(
            "cannot restore to /{}: it exists",
            escape(&path)
        ))
        .hint("give a new path"));
    }
    let staging_name = format!(".dfs-restore-{:016x}", selection.id()).into_bytes();
    let staging_path = join_path(&parent_path, &staging_name);
    let client = dfs.client();
    if find(dfs, parent, &staging_name).await?.is_none() {
        client.mkdir(parent, &staging_name, 0o700, 0, 0).await?;
    }
    // Refuse a temporary directory that another user has created or can access. That user could
    // otherwise choose the files that end up at `to`.
    let attr = client.lookup(parent, &staging_name).await?;
    if attr.uid != 0 || attr.mode & 0o077 != 0 {
        let message = format!(
            "cannot use /{}: another user has created it",
            escape(&staging_path)
        );
        return Err(CliError::already_exists(message).hint("remove it"));
    }
    let staging = attr.ino;
    let mut stats = StreamStats::default();
    if find(dfs, staging, PART_NAME.as_bytes()).await?.is_none() {
        stats = receive(out, dfs, selection, staging, &staging_path, losses).await?;
    } else if client.readdir(staging, b"", 2, false).await?.entries.len() > 1 {
        let message = format!(
            "cannot use /{}: it has files that a restore has not created",
            escape(&staging_path)
        );
        return Err(CliError::already_exists(message).hint("rename it"));
    }
    failpoint::hit(Failpoint::RestoreStaged);
    if let Some(info) = subvolume::rooted_at(dfs, staging).await? {
        let id = SubvolumeId(info.id);
        finish_promotion(dfs, id).await?;
        let request = v1::ListSnapshotsRequest {
            subvolume: id.0,
            ..v1::ListSnapshotsRequest::default()
        };
        for snapshot in dfs.admin().list_snapshots(request).await? {
            if snapshot.token != selection.id() && losses.get() == 0 {
                losses.set(1);
                print_stderr("./: the interrupted restore has omitted damaged files");
            }
            dfs.admin().delete_snapshot(SnapshotId(snapshot.id)).await?;
        }
        dfs.admin().remove_subvolume(id).await?;
    }
    let flags = RenameFlags {
        no_replace: true,
        ..RenameFlags::default()
    };
    client
        .rename(staging, PART_NAME.as_bytes(), parent, &name, flags)
        .await?;
    client.rmdir(parent, &staging_name).await?;
    warn_of_suspended_expiry(out, dfs).await?;
    Ok(stats)
}

async fn find(dfs: &Connection, dir: InodeId, name: &[u8]) -> Result<Option<InodeId>, CliError> {
    match dfs.client().lookup(dir, name).await {
        Ok(attr) => Ok(Some(attr.ino)),
        Err(error) if error.code() == ErrorCode::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Restores into the directory `root`, which must be empty or have an interrupted restore. `path`
/// names the directory in error messages. Counts the paths that are not restored exactly in
/// `losses`.
async fn receive(
    out: Output,
    dfs: &Connection,
    selection: BackupSelection<'_>,
    root: InodeId,
    path: &[u8],
    losses: &Cell<u64>,
) -> Result<StreamStats, CliError> {
    let info = subvolume::rooted_at(dfs, root).await?;
    let refusal = |reason: &str| {
        CliError::from_code(
            ErrorCode::NotEmpty,
            format!("cannot restore to /{}: {reason}", escape(path)),
        )
        .hint("give a new path")
    };
    let is_empty = dfs
        .client()
        .readdir(root, b"", 1, false)
        .await?
        .entries
        .is_empty();
    match &info {
        Some(info) if let Some(target) = info.mirror_target() => {
            let state = dfs
                .admin()
                .send(v1::GetMirrorTargetRequest { subvolume: info.id })
                .await?;
            if target.interval_s != 0 || ![0, selection.id()].contains(&state.published_token) {
                return Err(refusal(
                    "it is the target of a mirror, or of another restore",
                ));
            }
        }
        _ if is_empty => {}
        _ => return Err(refusal("it is not empty")),
    }
    let info = subvolume::convert(dfs, root, info, |_| {}).await?;
    revoke_senders(dfs, &info).await?;
    let id = SubvolumeId(info.id);
    let settings = SetTarget {
        keep: 1,
        ..SetTarget::default()
    };
    dfs.admin()
        .change_mirror(id, "", Change::SetTarget(settings))
        .await?;
    let spinner = out.spinner();
    let progress = |stats| spinner.set_message(format!("restored {}", describe(stats)));
    let on_loss = |path: &[u8], reason: &str| {
        losses.set(losses.get() + 1);
        spinner.suspend(|| print_stderr(format!("./{}: {reason}", escape(path))));
    };
    let stats = restore::to_cluster(selection, dfs.client(), id, progress, on_loss)
        .await
        .map_err(|error| {
            let error = CliError::from(error);
            let retry = match error.exit {
                ExitStatus::Damaged => "`dfsctl backup verify` shows which backups are intact",
                _ => "repeat the command to resume",
            };
            error.hint(format!(
                "{retry}; `dfsctl mirror promote` and `dfsctl subvolume remove` make /{} an empty directory again",
                escape(path)
            ))
        })?;
    finish_promotion(dfs, id).await?;
    spinner.finish_and_clear();
    Ok(stats)
}
