//! Directories with their own snapshots, quota and policy: `subvolume create`, `subvolume list` and
//! `subvolume remove`. Also resolves the path arguments of `snapshot`, `quota` and `policy`.
//!
//! JSON: a subvolume is `{path, path_hex?, id, state, blocked, bytes, inodes, snapshots, quota:
//! {bytes, inodes}, policy: {replicas, write_once, trash_retention_ms}, schedule: {hourly, daily,
//! weekly}}`. `state` is `ready`, `converting` or `blocked`. A setting that is not set is `null`.
//! `create` prints one subvolume, and `list` an array sorted by path. `remove` prints nothing.

use std::{ffi::OsString, time::Duration};

use clap::{Args, Subcommand};
use dfs_common::{ErrorCode, FileKind, InodeId, SubvolumeId};
use dfs_proto::v1::SubvolumeInfo;
use serde::Serialize;
use serde_json::json;
use tokio::time::sleep;

use super::policy;
use crate::{
    connection::{Connection, stat_path},
    context::{Context, PathContext as _},
    error::CliError,
    format::{Align, Table, bytes, escape, pluralize},
    help::examples,
    json::NameField,
    output::Output,
    path::cluster_path,
};

/// Interval between requests for the progress of a conversion.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// `dfsctl subvolume`.
#[derive(Args, Debug)]
pub struct SubvolumeArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: SubvolumeCommand,
}

/// Subcommands of `dfsctl subvolume`.
#[derive(Subcommand, Debug)]
pub enum SubvolumeCommand {
    /// Make an existing directory a subvolume
    ///
    /// Takes time proportional to the number of files in it, which stay usable. If the command is
    /// interrupted, the conversion continues in the background.
    #[command(after_help = examples!["dfsctl subvolume create /teams/vision"])]
    Create(CreateArgs),
    /// List all subvolumes with their usage
    #[command(after_help = examples!["dfsctl subvolume list"])]
    List,
    /// Turn a subvolume back into an ordinary directory
    ///
    /// Keeps all files, and discards the quota, the policy and the snapshot schedule. The snapshots
    /// must be deleted first.
    #[command(after_help = examples!["dfsctl subvolume remove /teams/vision"])]
    Remove(RemoveArgs),
}

/// `dfsctl subvolume create`.
#[derive(Args, Debug)]
pub struct CreateArgs {
    /// A directory that neither contains a subvolume nor is inside one
    #[arg(value_name = "PATH")]
    pub path: OsString,
}

/// `dfsctl subvolume remove`.
#[derive(Args, Debug)]
pub struct RemoveArgs {
    /// Root of the subvolume
    #[arg(value_name = "PATH")]
    pub path: OsString,
    /// Do not ask before deleting replicas or trash entries that only the policy keeps
    #[arg(short, long)]
    pub yes: bool,
}

pub(super) fn run(context: &Context, args: &SubvolumeArgs) -> Result<(), CliError> {
    let out = context.out;
    context.with_client(async |dfs| match &args.command {
        SubvolumeCommand::Create(args) => {
            let info = find_or_create(out, dfs, &cluster_path(&args.path)?).await?;
            print_one(out, &info, table_lines)
        }
        SubvolumeCommand::List => print_all(out, dfs.admin().list_subvolumes().await?, table_lines),
        SubvolumeCommand::Remove(args) => remove(out, dfs, args).await,
    })
}

async fn remove(out: Output, dfs: &Connection, args: &RemoveArgs) -> Result<(), CliError> {
    let path = cluster_path(&args.path)?;
    let info = find(dfs, &path).await?;
    // With snapshots, the leader rejects the request, so there is nothing to confirm.
    if !args.yes && info.snapshots == 0 {
        policy::confirm_change(out, dfs, &info, &policy::clear_request(&info)).await?;
    }
    dfs.admin().remove_subvolume(SubvolumeId(info.id)).await?;
    out.note(format!("/{} is now an ordinary directory", escape(&path)));
    Ok(())
}

/// Returns the subvolume whose root is the directory at `path`.
///
/// # Errors
/// There is no such directory, or it is not the root of a subvolume.
pub(crate) async fn find(dfs: &Connection, path: &[u8]) -> Result<SubvolumeInfo, CliError> {
    let (_, info) = look_up(dfs, path).await?;
    info.ok_or_else(|| {
        CliError::not_found(format!(
            "/{} is not a subvolume, so it has no snapshots, quota or policy",
            escape(path)
        ))
        .hint("`dfsctl subvolume list` shows the subvolumes")
    })
}

/// Like [`find`], but makes an ordinary directory a subvolume, and waits for the conversion.
///
/// # Errors
/// Subvolumes would be nested, or the conversion is blocked.
pub(crate) async fn find_or_create(
    out: Output,
    dfs: &Connection,
    path: &[u8],
) -> Result<SubvolumeInfo, CliError> {
    let info = match look_up(dfs, path).await? {
        // Repeating the request retries a blocked conversion.
        (root, Some(info)) if info.converting => dfs.admin().create_subvolume(root).await?,
        (_, Some(info)) => info,
        (root, None) => {
            let info = dfs.admin().create_subvolume(root).await?;
            out.note(format!(
                "note: /{} is now a subvolume; renames and hard links into or out of it fail \
                 with EXDEV",
                escape(path)
            ));
            info
        }
    };
    wait_for_conversion(out, dfs, info).await
}

/// Returns the directory at `path`, and the subvolume whose root it is.
pub(crate) async fn look_up(
    dfs: &Connection,
    path: &[u8],
) -> Result<(InodeId, Option<SubvolumeInfo>), CliError> {
    let attr = stat_path(dfs, path, "cannot find").await?;
    let info = dfs.admin().subvolume_of(attr.ino).await;
    match info.context("cannot find", path)? {
        Some(info) if info.root != attr.ino.0 => {
            let root = escape(&info.path);
            let message = format!(
                "cannot use /{}: it is inside the subvolume {root}, and subvolumes cannot be \
                 nested",
                escape(path)
            );
            Err(CliError::usage(message).hint(format!("use {root} instead")))
        }
        None if attr.kind != FileKind::Directory => {
            let message = format!("cannot use /{}: it is not a directory", escape(path));
            Err(CliError::from_code(ErrorCode::NotDirectory, message))
        }
        info => Ok((attr.ino, info)),
    }
}

async fn wait_for_conversion(
    out: Output,
    dfs: &Connection,
    mut info: SubvolumeInfo,
) -> Result<SubvolumeInfo, CliError> {
    let spinner = out.spinner();
    while info.converting {
        let path = escape(&info.path);
        if !info.conversion_blocked.is_empty() {
            let error = CliError::from_code(ErrorCode::CrossDevice, &info.conversion_blocked);
            return Err(error.hint(format!(
                "run this command again afterwards, or cancel with `dfsctl subvolume remove {path}`"
            )));
        }
        let inodes = pluralize(info.usage.unwrap_or_default().inodes, "inode");
        spinner.set_message(format!("converting {path} to a subvolume: {inodes}"));
        sleep(POLL_INTERVAL).await;
        let current = dfs.admin().subvolume_of(InodeId(info.root)).await?;
        info = current.ok_or_else(|| {
            CliError::not_found(format!(
                "subvolume {path} was removed during its conversion"
            ))
        })?;
    }
    Ok(info)
}

/// Formats subvolumes as a table.
type TableFormatter = fn(&[SubvolumeInfo]) -> Vec<String>;

/// Prints the result of a change, unless `--quiet` is given.
pub(super) fn print_one(
    out: Output,
    info: &SubvolumeInfo,
    table: TableFormatter,
) -> Result<(), CliError> {
    if out.json {
        out.print_json(&to_json(info))
    } else if out.quiet {
        Ok(())
    } else {
        out.lines(&table(std::slice::from_ref(info)))
    }
}

/// Prints `subvolumes` sorted by path.
pub(super) fn print_all(
    out: Output,
    mut subvolumes: Vec<SubvolumeInfo>,
    table: TableFormatter,
) -> Result<(), CliError> {
    subvolumes.sort_by(|a, b| a.path.cmp(&b.path));
    if out.json {
        return out.print_json(&subvolumes.iter().map(to_json).collect::<Vec<_>>());
    }
    out.lines(&table(&subvolumes))
}

pub(crate) fn state_name(info: &SubvolumeInfo) -> &'static str {
    if !info.converting {
        "ready"
    } else if info.conversion_blocked.is_empty() {
        "converting"
    } else {
        "blocked"
    }
}

fn table_lines(subvolumes: &[SubvolumeInfo]) -> Vec<String> {
    let mut table = Table::new(&[
        ("PATH", Align::Left),
        ("STATE", Align::Left),
        ("USED", Align::Right),
        ("INODES", Align::Right),
        ("SNAPSHOTS", Align::Right),
    ]);
    for info in subvolumes {
        let usage = info.usage.unwrap_or_default();
        table.row(vec![
            escape(&info.path),
            state_name(info).to_owned(),
            bytes(usage.bytes),
            usage.inodes.to_string(),
            info.snapshots.to_string(),
        ]);
    }
    let blocked = subvolumes
        .iter()
        .filter(|info| !info.conversion_blocked.is_empty())
        .map(|info| format!("  ! {}", escape(info.conversion_blocked.as_bytes())));
    table.lines().into_iter().chain(blocked).collect()
}

#[derive(Serialize)]
struct SubvolumeJson {
    #[serde(flatten)]
    path: NameField,
    #[serde(flatten)]
    details: serde_json::Value,
}

fn to_json(info: &SubvolumeInfo) -> SubvolumeJson {
    let usage = info.usage.unwrap_or_default();
    let quota = info.quota.unwrap_or_default();
    let policy = info.policy.unwrap_or_default();
    let schedule = info.schedule.unwrap_or_default();
    SubvolumeJson {
        path: NameField::path(&info.path),
        details: json!({
            "id": info.id,
            "state": state_name(info),
            "blocked": Some(&info.conversion_blocked).filter(|reason| !reason.is_empty()),
            "bytes": usage.bytes,
            "inodes": usage.inodes,
            "snapshots": info.snapshots,
            "quota": { "bytes": quota.bytes, "inodes": quota.inodes },
            "policy": {
                "replicas": policy.replicas,
                "write_once": policy.write_once,
                "trash_retention_ms": policy.trash_retention_ns.map(|ns| ns / 1_000_000),
            },
            "schedule": {
                "hourly": schedule.hourly,
                "daily": schedule.daily,
                "weekly": schedule.weekly,
            },
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_conversion_is_listed_with_its_reason() {
        let info = SubvolumeInfo {
            path: "/a".into(),
            converting: true,
            conversion_blocked: "/a/f has a hard link in subvolume /b".to_owned(),
            ..SubvolumeInfo::default()
        };
        let json = json!(to_json(&info));
        assert_eq!(json["path"], "/a");
        assert_eq!(json["state"], "blocked");
        assert_eq!(json["quota"], json!({ "bytes": null, "inodes": null }));
        assert_eq!(
            table_lines(&[info]),
            [
                "PATH  STATE    USED  INODES  SNAPSHOTS",
                "/a    blocked   0 B       0          0",
                "  ! /a/f has a hard link in subvolume /b",
            ]
        );
    }
}
