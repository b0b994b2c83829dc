//! Directories with their own snapshots, quota and policy: `subvolume create`, `subvolume list` and
//! `subvolume remove`.
//!
//! JSON: `create` prints a [`SubvolumeView`], and `list` an array sorted by path. `remove` prints
//! nothing.

use std::{ffi::OsString, slice};

use clap::{Args, Subcommand};
use dfs_admin_views::{
    connection::Connection,
    error::CliError,
    format::{bytes, escape},
    path::cluster_path,
    subvolume::{self, SubvolumeView},
};
use dfs_types::SubvolumeId;

use super::{conversion::find_or_create, policy};
use crate::{context::Context, help::examples, output::Output, table::Table};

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
    Create {
        /// A directory, which may be inside a subvolume or contain others
        #[arg(value_name = "PATH")]
        path: OsString,
    },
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

/// `dfsctl subvolume remove`.
#[derive(Args, Debug)]
pub struct RemoveArgs {
    /// Root of the subvolume
    #[arg(value_name = "PATH")]
    pub path: OsString,
    /// Do not ask before removing replicas, files or trash entries that only the policy keeps
    #[arg(short, long)]
    pub yes: bool,
}

pub(crate) fn run(context: &Context, args: &SubvolumeArgs) -> Result<(), CliError> {
    let out = context.out;
    context.with_client(async |dfs| match &args.command {
        SubvolumeCommand::Create { path } => {
            let subvolume = find_or_create(out, dfs, &cluster_path(path)?).await?;
            out.print_change(&subvolume, &table_lines(slice::from_ref(&subvolume)))
        }
        SubvolumeCommand::List => {
            let subvolumes = subvolume::list(dfs).await?;
            out.print(&subvolumes, &table_lines(&subvolumes))
        }
        SubvolumeCommand::Remove(args) => remove(out, dfs, args).await,
    })
}

async fn remove(out: Output, dfs: &Connection, args: &RemoveArgs) -> Result<(), CliError> {
    let path = cluster_path(&args.path)?;
    let info = subvolume::find(dfs, &path).await?;
    // With snapshots, the leader rejects the request, so there is nothing to confirm.
    if !args.yes && info.snapshots == 0 {
        policy::confirm_removal(out, dfs, &path, &info).await?;
    }
    dfs.admin().remove_subvolume(SubvolumeId(info.id)).await?;
    out.note(format!("/{} is now an ordinary directory", escape(&path)));
    Ok(())
}

fn table_lines(subvolumes: &[SubvolumeView]) -> Vec<String> {
    let mut lines = Table::new(subvolumes)
        .left("PATH", |info| &info.path)
        .left("STATE", |info| info.state)
        .right("USED", |info| bytes(info.usage.bytes))
        .right("INODES", |info| info.usage.inodes)
        .right("SNAPSHOTS", |info| info.snapshots)
        .lines();
    for reason in subvolumes.iter().filter_map(|info| info.blocked.as_ref()) {
        lines.push(format!("  ! {}", escape(reason)));
    }
    lines
}

#[cfg(test)]
mod tests {
    use dfs_proto::v1::SubvolumeInfo;
    use serde_json::json;

    use super::*;

    #[test]
    fn blocked_conversion_is_listed_with_its_reason() {
        let info = SubvolumeInfo {
            path: "/a".into(),
            converting: true,
            conversion_blocked: "/a/f has a hard link in subvolume /b".to_owned(),
            ..SubvolumeInfo::default()
        };
        let info = SubvolumeView::from(info);
        let json = json!(info);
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
