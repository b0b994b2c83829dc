//! File operations whose errors name the cluster path.

use std::{ffi::OsStr, os::unix::ffi::OsStringExt as _};

use dfs_client::{Dfs, fs::DirBuilder};
use dfs_types::{Attr, ErrorCode, FileKind};

use crate::{
    connection::Connection,
    error::{CliError, PathContext as _},
    format::escape,
    path::{cluster_path, join_path, to_path},
};

/// Returns the attributes of the inode at the cluster path `path`. `action` starts the error
/// message.
pub async fn stat_path(dfs: &Dfs, path: &[u8], action: &str) -> Result<Attr, CliError> {
    let metadata = dfs.symlink_metadata(to_path(path)).await;
    Ok(metadata.context(action, path)?.into_attr())
}

/// The target of a symbolic link; `None` for other kinds of inode.
pub async fn link_target(
    dfs: &Connection,
    path: &[u8],
    attr: &Attr,
) -> Result<Option<Vec<u8>>, CliError> {
    if attr.kind != FileKind::Symlink {
        return Ok(None);
    }
    let target = dfs.read_link(to_path(path)).await;
    Ok(Some(
        target
            .context("cannot read", path)?
            .into_os_string()
            .into_vec(),
    ))
}

/// Creates a directory and its missing parents. `access` maps the path of each directory to its
/// mode, user and group. Concurrent creation by another client is not an error.
pub async fn create_dir_all(
    dfs: &Connection,
    path: &OsStr,
    access: impl Fn(&[u8]) -> (u32, (u32, u32)),
) -> Result<(), CliError> {
    let path = cluster_path(path)?;
    let mut prefix = Vec::new();
    for name in path.split(|b| *b == b'/').filter(|name| !name.is_empty()) {
        prefix = join_path(&prefix, name);
        let dir = to_path(&prefix);
        let (mode, (uid, gid)) = access(&prefix);
        match DirBuilder::new()
            .mode(mode)
            .owner(uid, gid)
            .create(dfs, &dir)
            .await
        {
            Err(error) if error.code() == ErrorCode::AlreadyExists => {
                let existing = dfs.symlink_metadata(&dir).await;
                if !existing.context("cannot create", &path)?.is_dir() {
                    let message = format!(
                        "cannot create /{}: {} is not a directory",
                        escape(&path),
                        escape(name)
                    );
                    return Err(CliError::from_code(ErrorCode::NotDirectory, message));
                }
            }
            created => created.context("cannot create", &path)?,
        }
    }
    Ok(())
}

/// User and group id for files that this process creates.
pub fn owner() -> (u32, u32) {
    // SAFETY: these calls cannot fail.
    unsafe { (libc::geteuid(), libc::getegid()) }
}

/// Permission bits of a new file or directory after applying the umask of this process.
pub fn apply_umask(mode: u32) -> u32 {
    // The umask can only be read by setting it. No other thread creates files at this time.
    // SAFETY: these calls cannot fail.
    let mask = unsafe {
        let mask = libc::umask(0o022);
        libc::umask(mask);
        mask
    };
    mode & !mask
}
