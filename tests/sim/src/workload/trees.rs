//! A write-behind mount removes a tree that another client has made, so it claims the directories
//! in bulk and logs the removals. Meanwhile the other client adds a file, which the mount never
//! unlinks.
//!
//! If that file was created, it and its directory must survive. Whatever the mount has removed and
//! synced must be gone.

use std::time::Duration;

use dfs_client::{Client, ErrorCode};
use dfs_test_model::rng::Rng;
use dfs_types::InodeId;
use dfs_vfs::Error;
use tokio::time::sleep;

use super::{EMPTY_FILE, MARKER, WorkloadState, journals, trace};
use crate::mount::{CALLER, Mount};

/// The names of the subdirectories, in the order of their removal.
const SUBDIRECTORIES: [&[u8]; 4] = [b"a", b"b", b"c", b"d"];
/// The name of the file that each subdirectory starts with.
const FILE: &[u8] = b"file";

/// Lets `maker`, which has no cache, create a tree, and `remover` remove its content.
pub(super) async fn make_and_remove(
    maker: &Client,
    remover: &Mount,
    rng: &mut Rng,
    shared: &WorkloadState,
) -> Result<(), Error> {
    let name = format!("tree-{:x}", rng.next());
    let top = make_dir(maker, shared.work_dir(), name.as_bytes()).await?;
    let mut dirs = Vec::new();
    for name in SUBDIRECTORIES {
        let dir = make_dir(maker, top, name).await?;
        maker.mknod(dir, FILE, EMPTY_FILE).await?;
        dirs.push(dir);
    }

    let marked_index = rng.below(dirs.len() as u64) as usize;
    let delay = Duration::from_millis(rng.below(300));
    let mark = async {
        sleep(delay).await;
        maker.mknod(dirs[marked_index], MARKER, EMPTY_FILE).await
    };
    let (removed, marked) = tokio::join!(remove_subdirectories(remover, top, rng), mark);
    let synced = journals::sync(remover).await;
    trace(&format!("tree {top}: {removed:?}, {synced:?}, {marked:?}"));

    if marked.is_ok() {
        let is_dir_kept = exists(maker, top, SUBDIRECTORIES[marked_index]).await?;
        if !is_dir_kept || !exists(maker, dirs[marked_index], MARKER).await? {
            shared.record_violation(format!("the removal of tree {top} has taken a new file"));
        }
    }
    synced?;
    for name in removed? {
        if exists(maker, top, &name).await? {
            shared.record_violation(format!("a synced removal in tree {top} is lost"));
        }
    }
    Ok(())
}

/// Works like `rm -r`, but spares the marker. Returns the names of the subdirectories that it has
/// removed.
async fn remove_subdirectories(
    mount: &Mount,
    top: InodeId,
    rng: &mut Rng,
) -> Result<Vec<Vec<u8>>, Error> {
    let mut removed = Vec::new();
    for (name, dir) in mount.list(top).await? {
        sleep(Duration::from_millis(rng.below(40))).await;
        mount.fs.lookup(top, &name, CALLER).await?;
        mount.list(dir).await?;
        mount.fs.lookup(dir, FILE, CALLER).await?;
        mount.fs.unlink(dir, FILE, CALLER).await?;
        match mount.fs.rmdir(top, &name, CALLER).await {
            Ok(()) => removed.push(name),
            Err(error) if error.errno() == libc::ENOTEMPTY => {}
            Err(error) => return Err(error),
        }
    }
    Ok(removed)
}

async fn make_dir(client: &Client, parent: InodeId, name: &[u8]) -> Result<InodeId, Error> {
    Ok(client.mkdir(parent, name, 0o755, 0, 0).await?.attr.ino)
}

async fn exists(client: &Client, dir: InodeId, name: &[u8]) -> Result<bool, Error> {
    match client.lookup(dir, name).await {
        Ok(_) => Ok(true),
        Err(error) if error.code() == ErrorCode::NotFound => Ok(false),
        Err(error) => Err(error.into()),
    }
}
