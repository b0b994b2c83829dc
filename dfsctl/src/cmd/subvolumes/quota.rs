//! Limits on the space that a directory uses: `quota set`, `quota list`, `quota remove`, and `du`.
//!
//! JSON: `set` and `remove` print the [`SubvolumeView`], and `list` an array of those
//! that have a quota. `du` prints `{path, path_hex?, bytes, inodes, approximate}`.

use std::{ffi::OsString, slice};

use clap::{ArgGroup, Args, Subcommand};
use dfs_admin_views::{
    connection::Connection,
    error::{CliError, PathContext as _},
    files::stat_path,
    format::{bytes, describe_usage, percent},
    json::NameField,
    path::cluster_path,
    subvolume::{self, SubvolumeView},
};
use dfs_proto::v1::{Quota, SetQuotaRequest, SettingUpdate, Usage};
use dfs_types::units::ByteSize;
use serde::Serialize;

use super::conversion::find_or_create;
use crate::{context::Context, help::examples, output::Output, table::Table};

/// `dfsctl quota`.
#[derive(Args, Debug)]
pub struct QuotaArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: QuotaCommand,
}

/// Subcommands of `dfsctl quota`.
#[derive(Subcommand, Debug)]
pub enum QuotaCommand {
    /// Limit the bytes or inodes of a directory
    ///
    /// Makes the directory a subvolume. A limit that is not given stays unchanged. A limit below
    /// the current usage deletes nothing, but prevents growth.
    #[command(after_help = examples![
        "dfsctl quota set /teams/vision --bytes 10T --inodes 5000000",
    ])]
    Set(SetArgs),
    /// List all quotas with their usage
    #[command(after_help = examples!["dfsctl quota list"])]
    List,
    /// Remove the limits of a directory
    #[command(after_help = examples![
        "dfsctl quota remove /teams/vision",
        "dfsctl quota remove /teams/vision --inodes",
    ])]
    #[command(alias = "clear")]
    Remove(RemoveArgs),
}

/// `dfsctl quota set`.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("limits").required(true).multiple(true))]
pub struct SetArgs {
    /// Directory
    #[arg(value_name = "PATH")]
    pub path: OsString,
    /// Limit on file content, such as 500G; counts one replica and no holes
    #[arg(long, value_name = "SIZE", group = "limits")]
    pub bytes: Option<ByteSize>,
    /// Limit on the number of files, directories and other inodes
    #[arg(long, value_name = "N", group = "limits")]
    pub inodes: Option<u64>,
}

/// `dfsctl quota remove`.
#[derive(Args, Debug)]
pub struct RemoveArgs {
    /// Directory
    #[arg(value_name = "PATH")]
    pub path: OsString,
    /// Remove only the limit on bytes
    #[arg(long)]
    pub bytes: bool,
    /// Remove only the limit on inodes
    #[arg(long)]
    pub inodes: bool,
}

/// `dfsctl du`.
#[derive(Args, Debug)]
pub struct DuArgs {
    /// Directory or file; outside a dfs mount, `.` is the root of the cluster
    #[arg(value_name = "PATH", default_value = ".")]
    pub path: OsString,
}

pub(crate) fn run(context: &Context, args: &QuotaArgs) -> Result<(), CliError> {
    let out = context.out;
    context.with_client(async |dfs| match &args.command {
        QuotaCommand::Set(args) => set(out, dfs, args).await,
        QuotaCommand::List => {
            let mut subvolumes = subvolume::list(dfs).await?;
            subvolumes.retain(|info| info.quota != Quota::default());
            out.print(&subvolumes, &table_lines(&subvolumes))
        }
        QuotaCommand::Remove(args) => clear(out, dfs, args).await,
    })
}

async fn set(out: Output, dfs: &Connection, args: &SetArgs) -> Result<(), CliError> {
    let info = find_or_create(out, dfs, &cluster_path(&args.path)?).await?;
    let request = SetQuotaRequest {
        subvolume: info.id,
        bytes: args.bytes.map(|size| set_to(size.0)),
        inodes: args.inodes.map(set_to),
    };
    let info = SubvolumeView::from(dfs.admin().set_quota(request).await?);
    if info.is_over_quota(info.usage) {
        out.warn(format!(
            "{} already exceeds its quota, and cannot grow until files are deleted",
            info.path
        ));
    }
    out.print_change(&info, &table_lines(slice::from_ref(&info)))
}

/// The update that gives a setting this value.
fn set_to(value: u64) -> SettingUpdate {
    SettingUpdate { value: Some(value) }
}

async fn clear(out: Output, dfs: &Connection, args: &RemoveArgs) -> Result<(), CliError> {
    let info = subvolume::find(dfs, &cluster_path(&args.path)?).await?;
    let clears_all = !args.bytes && !args.inodes;
    let request = SetQuotaRequest {
        subvolume: info.id,
        bytes: (clears_all || args.bytes).then(SettingUpdate::default),
        inodes: (clears_all || args.inodes).then(SettingUpdate::default),
    };
    let info = SubvolumeView::from(dfs.admin().set_quota(request).await?);
    out.print_change(&info, &table_lines(slice::from_ref(&info)))
}

fn table_lines(subvolumes: &[SubvolumeView]) -> Vec<String> {
    Table::new(subvolumes)
        .left("PATH", |info| &info.path)
        .right("USED", |info| bytes(info.usage.bytes))
        .right("LIMIT", |info| info.quota.bytes.map_or("-".into(), bytes))
        .right("%", |info| percent_cell(info.usage.bytes, info.quota.bytes))
        .right("INODES", |info| info.usage.inodes)
        .right("LIMIT", |info| {
            info.quota.inodes.map_or("-".into(), |n| n.to_string())
        })
        .right("%", |info| {
            percent_cell(info.usage.inodes, info.quota.inodes)
        })
        .right("METADATA", |info| bytes(info.metadata_bytes))
        .right("LIMIT", |info| {
            info.metadata_limit_bytes.map_or("-".into(), bytes)
        })
        .right("%", |info| {
            percent_cell(info.metadata_bytes, info.metadata_limit_bytes)
        })
        .lines()
}

/// The usage in percent of the limit.
fn percent_cell(used: u64, limit: Option<u64>) -> String {
    match limit {
        None => "-".to_owned(),
        Some(0) => "100".to_owned(),
        Some(limit) => percent(used, limit).to_string(),
    }
}

/// The result of `du`.
#[derive(Serialize)]
struct TreeUsageView {
    #[serde(flatten)]
    path: NameField,
    #[serde(flatten)]
    usage: Usage,
    approximate: bool,
}

pub(crate) fn du(context: &Context, args: &DuArgs) -> Result<(), CliError> {
    let out = context.out;
    let path = cluster_path(&args.path)?;
    let response = context.with_client(async |dfs| {
        let attr = stat_path(dfs, &path, "cannot measure").await?;
        let spinner = out.spinner();
        let on_progress = |usage| spinner.set_message(format!("{} so far", describe_usage(usage)));
        let response = dfs.admin().disk_usage(attr.ino, on_progress).await;
        response.context("cannot measure", &path)
    })?;
    let view = TreeUsageView {
        path: NameField::path(&path),
        usage: response.usage.unwrap_or_default(),
        approximate: response.approximate,
    };
    if view.approximate {
        out.warn("the tree has too many hard links to track; some files are counted repeatedly");
    }
    let text = format!("{}: {}", view.path, describe_usage(view.usage));
    out.print(&view, &[text])
}

#[cfg(test)]
mod tests {
    use dfs_proto::v1::SubvolumeInfo;

    use super::*;

    #[test]
    fn table_shows_usage_against_each_limit() {
        let info = |path: &'static str, bytes, inodes| SubvolumeInfo {
            path: path.into(),
            usage: Some(Usage {
                bytes: 3 << 40,
                inodes: 1_250_000,
            }),
            quota: Some(Quota { bytes, inodes }),
            metadata_bytes: 320 << 20,
            metadata_limit_bytes: inodes.map(|_| 640 << 20),
            ..SubvolumeInfo::default()
        };
        assert_eq!(
            table_lines(&[
                info("/teams/vision", Some(10 << 40), Some(5_000_000)).into(),
                info("/frozen", Some(0), None).into(),
            ]),
            [
                "PATH              USED     LIMIT    %   INODES    LIMIT   %   METADATA      LIMIT   %",
                "/teams/vision  3.0 TiB  10.0 TiB   30  1250000  5000000  25  320.0 MiB  640.0 MiB  50",
                "/frozen        3.0 TiB       0 B  100  1250000        -   -  320.0 MiB          -   -",
            ]
        );
    }
}
