//! `clone`: copies files and trees inside the cluster without moving data.
//!
//! JSON: `{files, directories, others, shared_bytes}`.

use std::{ffi::OsString, os::unix::ffi::OsStrExt};

use clap::Args;
use dfs_admin_views::{
    error::{CliError, PathContext},
    files::stat_path,
    format::{bytes, escape, pluralize},
    path::{cluster_path, join_path, parent_and_name, to_path},
};
use dfs_client::copy::CloneStats;
use dfs_types::{ErrorCode, FileKind};

use super::fs::check_parent;
use crate::context::Context;

/// `dfsctl clone`.
#[derive(Args, Debug)]
pub struct CloneArgs {
    /// Clone directories and everything in them
    #[arg(short, long)]
    pub recursive: bool,
    /// What to clone
    #[arg(value_name = "SRC")]
    pub source: OsString,
    /// New path, which must not exist, or a directory to clone into
    #[arg(value_name = "DST")]
    pub destination: OsString,
}

pub(crate) fn clone(context: &Context, args: &CloneArgs) -> Result<(), CliError> {
    let source = cluster_path(&args.source)?;
    let to = cluster_path(&args.destination)?;
    let has_trailing_slash = args.destination.as_bytes().ends_with(b"/");
    let bar = context.out.spinner();
    let cloned = context.with_client(async |dfs| {
        let attr = stat_path(dfs, &source, "cannot clone").await?;
        if attr.kind == FileKind::Directory && !args.recursive {
            let message = format!("cannot clone /{}: it is a directory", escape(&source));
            return Err(CliError::from_code(ErrorCode::IsDirectory, message)
                .hint("use `-r` to clone a directory"));
        }
        let (parent, to) = match dfs.symlink_metadata(to_path(&to)).await {
            Ok(directory) if directory.is_dir() => {
                let (_, name) = parent_and_name(&args.source)?;
                (to.clone(), join_path(&to, &name))
            }
            Ok(_) => return Err(already_exists_error(&to)),
            Err(error) if error.code() != ErrorCode::NotFound || has_trailing_slash => {
                return Err(error).context("cannot clone into", &to);
            }
            Err(_) => (parent_and_name(&args.destination)?.0, to.clone()),
        };
        let progress = |stats: CloneStats| bar.set_message(summary(stats));
        let cloned = dfs
            .clone_tree(to_path(&source), to_path(&to), progress)
            .await;
        check_parent(dfs, &parent, &cloned).await?;
        match cloned {
            Err(error) if error.code() == ErrorCode::AlreadyExists => {
                Err(already_exists_error(&to))
            }
            outcome => outcome.context("cannot clone to", &to),
        }
    });
    bar.finish_and_clear();
    let stats = cloned?;
    if context.out.json {
        return context.out.print_json(&stats);
    }
    context.out.note(format!("cloned {}", summary(stats)));
    Ok(())
}

fn already_exists_error(path: &[u8]) -> CliError {
    let message = format!("cannot clone to /{}: it already exists", escape(path));
    CliError::from_code(ErrorCode::AlreadyExists, message)
        .hint("remove it first, or choose another name")
}

fn summary(stats: CloneStats) -> String {
    let mut text = format!(
        "{} and {}",
        pluralize(stats.files, "file"),
        pluralize(stats.directories, "directory")
    );
    if stats.others > 0 {
        text.push_str(&format!(
            ", plus {}",
            pluralize(stats.others, "special file")
        ));
    }
    text.push_str(&format!("; {} shared", bytes(stats.shared_bytes)));
    text
}
