//! Access to local files that cannot hang the command.

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use crate::mount_path::PathTranslator;

/// Timeout of one step that reads local files, which blocks if a disk hangs.
pub(super) const LOCAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs `work` on a blocking thread, which is abandoned after [`LOCAL_TIMEOUT`].
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    match tokio::time::timeout(LOCAL_TIMEOUT, tokio::task::spawn_blocking(work)).await {
        Ok(result) => result.map_err(io::Error::other)?,
        Err(_) => Err(io::Error::new(
            io::ErrorKind::TimedOut,
            format!("no response within {} s", LOCAL_TIMEOUT.as_secs()),
        )),
    }
}

/// Fails if `path` is below a dfs mount, without accessing the mount. A timeout is not sufficient
/// there: a process cannot exit while one of its threads waits for a hung FUSE server.
pub(super) fn ensure_local(path: &Path) -> io::Result<()> {
    // Removes a doubled leading slash, which would denote a cluster path.
    let normalized: PathBuf = path.components().collect();
    match PathTranslator::new().translate(&mut normalized.into_os_string()) {
        None => Ok(()),
        Some(mount) => Err(io::Error::other(format!(
            "it is on the dfs mount {}, which doctor does not access",
            mount.mount_point.display()
        ))),
    }
}

/// Returns the metadata of a configuration or credentials file, after checking that it can be read
/// into memory.
pub(super) fn stat_small_file(path: &Path) -> io::Result<std::fs::Metadata> {
    const SIZE_MAX: u64 = 16 << 20;

    ensure_local(path)?;
    let metadata = std::fs::metadata(path)?;
    if !metadata.is_file() || metadata.len() > SIZE_MAX {
        return Err(io::Error::other(
            "it is not a regular file of at most 16 MiB",
        ));
    }
    Ok(metadata)
}
