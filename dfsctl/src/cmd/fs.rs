//! Commands that modify the namespace: `mkdir`, `rm` and `mv`. They print only errors.

use std::{
    ffi::{OsStr, OsString},
    os::unix::ffi::OsStrExt,
};

use clap::Args;
use dfs_client::{Client, RenameFlags};
use dfs_common::{ErrorCode, FileKind, InodeId};
use tokio::task::JoinSet;

use crate::{
    context::{Context, PathContext, apply_umask, owner},
    error::CliError,
    format::escape,
    path::{cluster_path, join_path, parent_and_name},
};

/// Directory entries per request.
const PAGE: u32 = 1024;
/// Maximum number of concurrent removals. The leader batches them into one log entry.
const REMOVALS_IN_FLIGHT_MAX: usize = 64;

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
    /// Fail if the destination exists
    #[arg(short, long)]
    pub no_clobber: bool,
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

pub(super) fn mkdir(context: &Context, args: &MkdirArgs) -> Result<(), CliError> {
    let mode = apply_umask(0o777);
    context.with_client(async |dfs| {
        for path in &args.paths {
            if args.parents {
                let depth = path_depth(&cluster_path(path)?);
                let access = |dir: &[u8]| {
                    let given = args.owner.filter(|_| path_depth(dir) == depth);
                    (mode, given.unwrap_or_else(owner))
                };
                create_dir_all(dfs, path, access).await?;
            } else {
                let (parent, name) = parent_and_name(path)?;
                let parent = dfs.resolve(&parent).await.context("cannot find", &parent)?;
                let (uid, gid) = args.owner.unwrap_or_else(owner);
                let result = dfs.mkdir(parent.ino, &name, mode, uid, gid).await;
                result.context("cannot create", &cluster_path(path)?)?;
            }
        }
        Ok(())
    })
}

fn path_depth(path: &[u8]) -> usize {
    let names = path.split(|byte| *byte == b'/');
    names.filter(|name| !name.is_empty()).count()
}

/// Creates a directory and its missing parents. `access` maps the path of each directory to its
/// mode, user and group. Concurrent creation by another client is not an error.
pub(super) async fn create_dir_all(
    dfs: &Client,
    path: &OsStr,
    access: impl Fn(&[u8]) -> (u32, (u32, u32)),
) -> Result<(), CliError> {
    let path = cluster_path(path)?;
    let mut parent_ino = InodeId::ROOT;
    let mut prefix = Vec::new();
    for name in path.split(|b| *b == b'/').filter(|name| !name.is_empty()) {
        if !prefix.is_empty() {
            prefix.push(b'/');
        }
        prefix.extend_from_slice(name);
        let (mode, (uid, gid)) = access(&prefix);
        let found = match dfs.mkdir(parent_ino, name, mode, uid, gid).await {
            Err(error) if error.code() == ErrorCode::AlreadyExists => {
                dfs.lookup(parent_ino, name).await
            }
            result => result.map(|change| change.attr),
        };
        let found = found.context("cannot create", &path)?;
        if found.kind != FileKind::Directory {
            let message = format!(
                "cannot create /{}: {} is not a directory",
                escape(&path),
                escape(name)
            );
            return Err(CliError::from_code(ErrorCode::NotDirectory, message));
        }
        parent_ino = found.ino;
    }
    Ok(())
}

pub(super) fn rm(context: &Context, args: &RmArgs) -> Result<(), CliError> {
    context.with_client(async |dfs| {
        for path in &args.paths {
            let (parent, name) = parent_and_name(path)?;
            let path = cluster_path(path)?;
            let parent = dfs.resolve(&parent).await.context("cannot find", &parent)?;
            let attr = dfs
                .lookup(parent.ino, &name)
                .await
                .context("cannot remove", &path)?;
            let removed = match attr.kind {
                FileKind::Directory if args.recursive => {
                    remove_contents(dfs, attr.ino).await?;
                    dfs.rmdir(parent.ino, &name).await.map(drop)
                }
                FileKind::Directory => {
                    let message = format!("cannot remove /{}: it is a directory", escape(&path));
                    return Err(CliError::from_code(ErrorCode::IsDirectory, message)
                        .hint("use `dfsctl rm -r` to remove a directory and its contents"));
                }
                _ => dfs.unlink(parent.ino, &name).await.map(drop),
            };
            removed.context("cannot remove", &path)?;
        }
        Ok(())
    })
}

/// A directory that is being emptied.
struct RemovalFrame {
    ino: InodeId,
    /// Parent and name, used to remove the directory once it is empty. `None` for the top
    /// directory, which the caller removes.
    name: Option<(InodeId, Vec<u8>)>,
    after: Vec<u8>,
    end: bool,
    /// Sub-directories found in the current page.
    directories: Vec<(Vec<u8>, InodeId)>,
}

impl RemovalFrame {
    fn new(ino: InodeId, name: Option<(InodeId, Vec<u8>)>) -> Self {
        Self {
            ino,
            name,
            after: vec![],
            end: false,
            directories: vec![],
        }
    }
}

/// Removes everything below `top`, depth first. Uses an explicit stack instead of recursion,
/// because the depth of a tree is not limited but the thread's stack is.
async fn remove_contents(dfs: &Client, top: InodeId) -> Result<(), CliError> {
    let mut stack = vec![RemovalFrame::new(top, None)];
    while let Some(frame) = stack.last_mut() {
        if let Some((name, ino)) = frame.directories.pop() {
            let parent = frame.ino;
            // Another client may have moved the directory since the page was read. In that case it
            // must not be emptied.
            match dfs.lookup(parent, &name).await {
                Ok(attr) if attr.ino == ino => {
                    stack.push(RemovalFrame::new(ino, Some((parent, name))))
                }
                other => ignore_not_found(other.map(drop))?,
            }
        } else if !frame.end {
            let page = dfs.readdir(frame.ino, &frame.after, PAGE, false).await?;
            frame.end = page.end || page.entries.is_empty();
            if let Some(last) = page.entries.last() {
                frame.after.clone_from(&last.name);
            }
            let (directories, files): (Vec<_>, Vec<_>) = page
                .entries
                .into_iter()
                .partition(|entry| entry.kind == FileKind::Directory);
            frame.directories = directories
                .into_iter()
                .map(|entry| (entry.name, entry.ino))
                .collect();
            let parent = frame.ino;
            unlink_all(dfs, parent, files.into_iter().map(|entry| entry.name)).await?;
        } else {
            let done = stack.pop().expect("the stack is not empty");
            if let Some((parent, name)) = done.name {
                ignore_not_found(dfs.rmdir(parent, &name).await.map(drop))?;
            }
        }
    }
    Ok(())
}

async fn unlink_all(
    dfs: &Client,
    parent: InodeId,
    names: impl Iterator<Item = Vec<u8>>,
) -> Result<(), CliError> {
    let mut in_flight = JoinSet::new();
    for name in names {
        if in_flight.len() >= REMOVALS_IN_FLIGHT_MAX {
            join(&mut in_flight).await?;
        }
        let dfs = dfs.clone();
        in_flight.spawn(async move { dfs.unlink(parent, &name).await.map(drop) });
    }
    while !in_flight.is_empty() {
        join(&mut in_flight).await?;
    }
    Ok(())
}

async fn join(in_flight: &mut JoinSet<Result<(), dfs_client::Error>>) -> Result<(), CliError> {
    match in_flight.join_next().await {
        Some(Ok(result)) => ignore_not_found(result),
        Some(Err(error)) => Err(CliError::from_code(ErrorCode::Internal, error)),
        None => Ok(()),
    }
}

/// Treats an entry that another client removed in the meantime as removed.
fn ignore_not_found(result: Result<(), dfs_client::Error>) -> Result<(), CliError> {
    match result {
        Err(error) if error.code() == ErrorCode::NotFound => Ok(()),
        other => Ok(other?),
    }
}

pub(super) fn mv(context: &Context, args: &MvArgs) -> Result<(), CliError> {
    let (from_parent, from_name) = parent_and_name(&args.source)?;
    let source = cluster_path(&args.source)?;
    let to = cluster_path(&args.destination)?;
    // `mv f dir/` moves into the directory, which must exist.
    let has_trailing_slash =
        args.destination.as_bytes().ends_with(b"/") && !args.no_target_directory;
    context.with_client(async |dfs| {
        let from = dfs
            .resolve(&from_parent)
            .await
            .context("cannot find", &from_parent)?;
        let (new_parent, new_name, to) = match dfs.resolve(&to).await {
            Ok(attr) if attr.kind == FileKind::Directory && !args.no_target_directory => {
                (attr, from_name.clone(), join_path(&to, &from_name))
            }
            Err(error) if error.code() != ErrorCode::NotFound || has_trailing_slash => {
                return Err(error).context("cannot move into", &to);
            }
            Ok(attr)
                if has_trailing_slash
                    || attr.kind == FileKind::Symlink && !args.no_target_directory =>
            {
                let description = if attr.kind == FileKind::Symlink {
                    "a symbolic link, which is not followed (-T replaces it)"
                } else {
                    "not a directory"
                };
                let message = format!("cannot move into /{}: it is {description}", escape(&to));
                return Err(CliError::from_code(ErrorCode::NotDirectory, message));
            }
            Ok(_) | Err(_) => {
                let (parent, name) = parent_and_name(&args.destination)?;
                (
                    dfs.resolve(&parent).await.context("cannot find", &parent)?,
                    name,
                    to.clone(),
                )
            }
        };
        let flags = RenameFlags {
            no_replace: args.no_clobber,
            exchange: false,
        };
        let renamed = dfs
            .rename(from.ino, &from_name, new_parent.ino, &new_name, flags)
            .await
            .map(drop);
        let is_not_empty = renamed
            .as_ref()
            .is_err_and(|error| error.code() == ErrorCode::NotEmpty);
        let outcome = renamed.context(&format!("cannot rename /{} to", escape(&source)), &to);
        // The default hint suggests `rm -r`, which would delete the destination.
        outcome.map_err(|error| match is_not_empty {
            true => {
                error.hint("a directory can replace only an empty directory; choose another name")
            }
            false => error,
        })
    })
}
