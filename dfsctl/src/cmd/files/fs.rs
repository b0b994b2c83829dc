//! Commands that modify the namespace: `mkdir`, `rm` and `mv`. They print only errors and notes.

use std::{ffi::OsString, os::unix::ffi::OsStrExt};

use clap::Args;
use dfs_admin_views::{
    connection::Connection,
    error::{CliError, PathContext},
    files::{apply_umask, create_dir_all, owner, stat_path},
    format::escape,
    path::{cluster_path, components, join_path, parent_and_name, to_path},
};
use dfs_client::fs::DirBuilder;
use dfs_types::{ErrorCode, FileKind, SubvolumeId};

use crate::context::Context;

/// `dfsctl mkdir`.
#[derive(Args, Debug)]
pub struct MkdirArgs {
    /// Create missing parents; no error if the directory exists
    #[arg(short, long)]
    pub parents: bool,
    /// Numeric owner and group of the directories, but not of their parents [default: the caller]
    #[arg(long, value_name = "UID:GID", value_parser = parse_owner)]
    pub owner: Option<(u32, u32)>,
    /// Directories
    #[arg(value_name = "PATH", required = true)]
    pub paths: Vec<OsString>,
}

/// `dfsctl rm`.
#[derive(Args, Debug)]
pub struct RmArgs {
    /// Remove directories and everything in them
    #[arg(short, long)]
    pub recursive: bool,
    /// Files and, with -r, directories
    #[arg(value_name = "PATH", required = true)]
    pub paths: Vec<OsString>,
}

/// `dfsctl mv`.
#[derive(Args, Debug)]
pub struct MvArgs {
    /// Treat DST as the new path even if it is a directory or a symbolic link
    #[arg(short = 'T', long)]
    pub no_target_directory: bool,
    /// What to rename
    #[arg(value_name = "SRC")]
    pub source: OsString,
    /// New path, or a directory to move into
    #[arg(value_name = "DST")]
    pub destination: OsString,
}

fn parse_owner(text: &str) -> Result<(u32, u32), &'static str> {
    text.split_once(':')
        .and_then(|(uid, gid)| Some((uid.parse().ok()?, gid.parse().ok()?)))
        .ok_or("expected two numbers, such as 1000:1000")
}

pub(crate) fn mkdir(context: &Context, args: &MkdirArgs) -> Result<(), CliError> {
    let mode = apply_umask(0o777);
    context.with_client(async |dfs| {
        for path in &args.paths {
            if args.parents {
                let depth = components(&cluster_path(path)?).len();
                let access = |dir: &[u8]| {
                    let given = args.owner.filter(|_| components(dir).len() == depth);
                    (mode, given.unwrap_or_else(owner))
                };
                create_dir_all(dfs, path, access).await?;
            } else {
                let (parent, _) = parent_and_name(path)?;
                let path = cluster_path(path)?;
                let (uid, gid) = args.owner.unwrap_or_else(owner);
                let created = DirBuilder::new()
                    .mode(mode)
                    .owner(uid, gid)
                    .create(dfs, to_path(&path))
                    .await;
                check_parent(dfs, &parent, &created).await?;
                created.context("cannot create", &path)?;
            }
        }
        Ok(())
    })
}

/// Returns an error that names `parent` if `result`, the outcome of an operation on one of its
/// entries, has failed because `parent` cannot be found.
pub(super) async fn check_parent<T>(
    dfs: &Connection,
    parent: &[u8],
    result: &Result<T, dfs_client::Error>,
) -> Result<(), CliError> {
    if let Err(error) = result
        && matches!(error.code(), ErrorCode::NotFound | ErrorCode::NotDirectory)
    {
        stat_path(dfs, parent, "cannot find").await?;
    }
    Ok(())
}

pub(crate) fn rm(context: &Context, args: &RmArgs) -> Result<(), CliError> {
    context.with_client(async |dfs| {
        for path in &args.paths {
            let (parent, _) = parent_and_name(path)?;
            let path = cluster_path(path)?;
            let found = dfs.symlink_metadata(to_path(&path)).await;
            check_parent(dfs, &parent, &found).await?;
            let attr = found.context("cannot remove", &path)?.into_attr();
            let removed = match attr.kind {
                FileKind::Directory if args.recursive => dfs.remove_dir_all(to_path(&path)).await,
                FileKind::Directory => {
                    let message = format!("cannot remove /{}: it is a directory", escape(&path));
                    return Err(CliError::from_code(ErrorCode::IsDirectory, message)
                        .hint("use `dfsctl rm -r` to remove a directory and its contents"));
                }
                _ => dfs.remove_file(to_path(&path)).await,
            };
            removed.context("cannot remove", &path)?;
            if attr.kind == FileKind::Directory && attr.subvolume != SubvolumeId::NONE {
                context.out.note(format!(
                    "note: a tree counts against a quota while it is in the trash; `dfsctl trash \
                     empty /{}` deletes it permanently",
                    escape(&path)
                ));
            }
        }
        Ok(())
    })
}

pub(crate) fn mv(context: &Context, args: &MvArgs) -> Result<(), CliError> {
    let (from_parent, from_name) = parent_and_name(&args.source)?;
    let source = cluster_path(&args.source)?;
    let to = cluster_path(&args.destination)?;
    // `mv f dir/` moves into the directory, which must exist.
    let has_trailing_slash =
        args.destination.as_bytes().ends_with(b"/") && !args.no_target_directory;
    context.with_client(async |dfs| {
        let (to_parent, to) = match dfs.symlink_metadata(to_path(&to)).await {
            Ok(found) if found.is_dir() && !args.no_target_directory => {
                (to.clone(), join_path(&to, &from_name))
            }
            Err(error) if error.code() != ErrorCode::NotFound || has_trailing_slash => {
                return Err(error).context("cannot move into", &to);
            }
            Ok(found) if has_trailing_slash || found.is_symlink() && !args.no_target_directory => {
                let description = if found.is_symlink() {
                    "a symbolic link, which is not followed (-T replaces it)"
                } else {
                    "not a directory"
                };
                let message = format!("cannot move into /{}: it is {description}", escape(&to));
                return Err(CliError::from_code(ErrorCode::NotDirectory, message));
            }
            Ok(_) | Err(_) => (parent_and_name(&args.destination)?.0, to.clone()),
        };
        let renamed = dfs.rename(to_path(&source), to_path(&to)).await;
        check_parent(dfs, &from_parent, &renamed).await?;
        check_parent(dfs, &to_parent, &renamed).await?;
        let is_not_empty = renamed
            .as_ref()
            .is_err_and(|error| error.code() == ErrorCode::NotEmpty);
        let outcome = renamed.context(&format!("cannot rename /{} to", escape(&source)), &to);
        // The default hint suggests `rm -r`, which would delete the destination.
        outcome.map_err(|error| {
            if is_not_empty {
                error.hint("a directory can replace only an empty directory; choose another name")
            } else {
                error
            }
        })
    })
}
