//! Changes the namespace: `mkdir`, `rm`, `mv`. These verbs print only errors.

use std::{
    ffi::{OsStr, OsString},
    os::unix::ffi::OsStrExt,
};

use clap::Args;
use dfs_client::{Dfs, RenameFlags};
use dfs_common::{ErrorCode, FileKind, InodeId};
use tokio::task::JoinSet;

use crate::{
    context::{Context, On, below, cluster_path, masked, owner, parent_and_name},
    failure::Failure,
    text::escape,
};

/// Directory entries per request.
const PAGE: u32 = 1024;
/// Most concurrent removals. The leader combines concurrent removals into one log entry.
const REMOVALS_IN_FLIGHT_MAX: usize = 64;

/// `dfsctl mkdir`.
#[derive(Args, Debug)]
pub struct Mkdir {
    /// Create missing parents; no error if the directory exists
    #[arg(short, long)]
    pub parents: bool,
    /// Directories
    #[arg(value_name = "PATH", required = true)]
    pub paths: Vec<OsString>,
}

/// `dfsctl rm`.
#[derive(Args, Debug)]
pub struct Rm {
    /// Remove directories and everything in them
    #[arg(short, long)]
    pub recursive: bool,
    /// Files and, with -r, directories
    #[arg(value_name = "PATH", required = true)]
    pub paths: Vec<OsString>,
}

/// `dfsctl mv`.
#[derive(Args, Debug)]
pub struct Mv {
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

pub(super) fn mkdir(context: &Context, args: &Mkdir) -> Result<(), Failure> {
    let mode = masked(0o777);
    context.with_dfs(async |dfs| {
        for path in &args.paths {
            if args.parents {
                make_all(dfs, path, |_| (mode, owner())).await?;
            } else {
                let (parent, name) = parent_and_name(path)?;
                let parent = dfs.resolve(&parent).await.on("cannot find", &parent)?;
                let (uid, gid) = owner();
                let made = dfs.mkdir(parent.ino, &name, mode, uid, gid).await;
                made.on("cannot make", &cluster_path(path)?)?;
            }
        }
        Ok(())
    })
}

/// Creates a directory and its missing parents. `access` returns the mode, user and group for the path of each of them.
/// It is not an error if another client creates one of them at the same time.
pub(super) async fn make_all(
    dfs: &Dfs,
    path: &OsStr,
    access: impl Fn(&[u8]) -> (u32, (u32, u32)),
) -> Result<(), Failure> {
    let path = cluster_path(path)?;
    let mut at = InodeId::ROOT;
    let mut so_far = Vec::new();
    for name in path.split(|b| *b == b'/').filter(|name| !name.is_empty()) {
        if !so_far.is_empty() {
            so_far.push(b'/');
        }
        so_far.extend_from_slice(name);
        let (mode, (uid, gid)) = access(&so_far);
        let found = match dfs.mkdir(at, name, mode, uid, gid).await {
            Err(error) if error.code == ErrorCode::AlreadyExists => dfs.lookup(at, name).await,
            made => made,
        };
        let found = found.on("cannot make", &path)?;
        if found.kind != FileKind::Directory {
            let message = format!(
                "cannot make /{}: {} is not a directory",
                escape(&path),
                escape(name)
            );
            return Err(Failure::of(ErrorCode::NotDirectory, message));
        }
        at = found.ino;
    }
    Ok(())
}

pub(super) fn rm(context: &Context, args: &Rm) -> Result<(), Failure> {
    context.with_dfs(async |dfs| {
        for path in &args.paths {
            let (parent, name) = parent_and_name(path)?;
            let path = cluster_path(path)?;
            let parent = dfs.resolve(&parent).await.on("cannot find", &parent)?;
            let attr = dfs
                .lookup(parent.ino, &name)
                .await
                .on("cannot remove", &path)?;
            let removed = match attr.kind {
                FileKind::Directory if args.recursive => {
                    empty(dfs, attr.ino).await?;
                    dfs.rmdir(parent.ino, &name).await
                }
                FileKind::Directory => {
                    let message = format!("/{} is a directory", escape(&path));
                    return Err(Failure::of(ErrorCode::IsDirectory, message)
                        .hint("`dfsctl rm -r` removes it with its content"));
                }
                _ => dfs.unlink(parent.ino, &name).await.map(drop),
            };
            removed.on("cannot remove", &path)?;
        }
        Ok(())
    })
}

/// A directory that is being emptied.
struct Frame {
    ino: InodeId,
    /// Parent and name, used to remove the directory once it is empty. `None` for the first one, which the caller
    /// removes.
    name: Option<(InodeId, Vec<u8>)>,
    after: Vec<u8>,
    end: bool,
    /// Sub-directories found in the current page.
    directories: Vec<(Vec<u8>, InodeId)>,
}

impl Frame {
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

/// Removes everything below `top`, depth first. Uses an explicit stack instead of recursion, because the depth of a
/// tree is not limited but the thread's stack is.
async fn empty(dfs: &Dfs, top: InodeId) -> Result<(), Failure> {
    let mut stack = vec![Frame::new(top, None)];
    while let Some(frame) = stack.last_mut() {
        if let Some((name, ino)) = frame.directories.pop() {
            let parent = frame.ino;
            // Another client may have moved the directory since the page was read. In that case it must not be emptied.
            match dfs.lookup(parent, &name).await {
                Ok(attr) if attr.ino == ino => stack.push(Frame::new(ino, Some((parent, name)))),
                other => gone(other.map(drop))?,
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
            let done = stack.pop().expect("the loop saw it");
            if let Some((parent, name)) = done.name {
                gone(dfs.rmdir(parent, &name).await)?;
            }
        }
    }
    Ok(())
}

async fn unlink_all(
    dfs: &Dfs,
    parent: InodeId,
    names: impl Iterator<Item = Vec<u8>>,
) -> Result<(), Failure> {
    let mut flying = JoinSet::new();
    for name in names {
        if flying.len() >= REMOVALS_IN_FLIGHT_MAX {
            join(&mut flying).await?;
        }
        let dfs = dfs.clone();
        flying.spawn(async move { dfs.unlink(parent, &name).await.map(drop) });
    }
    while !flying.is_empty() {
        join(&mut flying).await?;
    }
    Ok(())
}

async fn join(flying: &mut JoinSet<Result<(), dfs_client::Error>>) -> Result<(), Failure> {
    match flying.join_next().await {
        Some(Ok(result)) => gone(result),
        Some(Err(error)) => Err(Failure::of(ErrorCode::Internal, error)),
        None => Ok(()),
    }
}

/// Treats an entry that another client removed in the meantime as removed.
fn gone(result: Result<(), dfs_client::Error>) -> Result<(), Failure> {
    match result {
        Err(error) if error.code == ErrorCode::NotFound => Ok(()),
        other => Ok(other?),
    }
}

pub(super) fn mv(context: &Context, args: &Mv) -> Result<(), Failure> {
    let (from_parent, from_name) = parent_and_name(&args.source)?;
    let source = cluster_path(&args.source)?;
    let to = cluster_path(&args.destination)?;
    // `mv f dir/` moves into the directory, which must exist.
    let slash = args.destination.as_bytes().ends_with(b"/") && !args.no_target_directory;
    context.with_dfs(async |dfs| {
        let from = dfs
            .resolve(&from_parent)
            .await
            .on("cannot find", &from_parent)?;
        let (new_parent, new_name, to) = match dfs.resolve(&to).await {
            Ok(attr) if attr.kind == FileKind::Directory && !args.no_target_directory => {
                (attr, from_name.clone(), below(&to, &from_name))
            }
            Err(error) if error.code != ErrorCode::NotFound || slash => {
                return Err(error).on("cannot move into", &to);
            }
            Ok(attr) if slash || attr.kind == FileKind::Symlink && !args.no_target_directory => {
                let what = if attr.kind == FileKind::Symlink {
                    "a symbolic link, which is not followed (-T replaces it)"
                } else {
                    "not a directory"
                };
                let message = format!("cannot move into /{}: it is {what}", escape(&to));
                return Err(Failure::of(ErrorCode::NotDirectory, message));
            }
            Ok(_) | Err(_) => {
                let (parent, name) = parent_and_name(&args.destination)?;
                (
                    dfs.resolve(&parent).await.on("cannot find", &parent)?,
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
            .await;
        let is_full = renamed
            .as_ref()
            .is_err_and(|error| error.code == ErrorCode::NotEmpty);
        let outcome = renamed.on(&format!("cannot rename /{} to", escape(&source)), &to);
        // The usual hint would remove what is there.
        outcome.map_err(|failure| match is_full {
            true => failure.hint("a directory replaces only an empty one: give another name"),
            false => failure,
        })
    })
}
