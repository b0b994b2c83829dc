//! Restores a file or a tree from a snapshot, with ordinary operations and clones.
//!
//! [`restore_snapshot`] walks the snapshot and the live tree side by side, twice. The first pass
//! removes every entry that differs, and the second creates the missing ones. Usage therefore never
//! exceeds the larger of the live tree's and the snapshot's, and the content of no file is
//! modified, so a restore also works near a quota and under the write-once policy.
//!
//! Every step depends only on the two trees, so an interrupted restore is completed by repeating
//! it. Memory use is one page per directory level, plus two inode numbers per hard-linked file.

mod attributes;

use std::{collections::HashMap, ffi::OsStr, fmt, os::unix::ffi::OsStrExt as _};

use dfs_client::{
    Client, DirPage, Error, copy,
    walk::{
        ENTRIES_PARALLEL, NextStep, PAGE_ENTRIES, TreeVisitor, child_path, pair_pages, walk_tree,
    },
};
use dfs_types::{Attr, ErrorCode, FileKind, InodeId};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;

/// One name in the live tree, with the inodes that it refers to now and in the snapshot.
#[derive(Clone, Debug)]
pub struct RestoreEntry {
    /// Absolute path in the live tree, for error messages.
    pub path: Vec<u8>,
    /// The live directory that contains the name.
    pub parent: InodeId,
    /// The name in `parent`.
    pub name: Vec<u8>,
    /// The inode in the snapshot.
    pub source: Option<Attr>,
    /// The inode in the live tree.
    pub live: Option<Attr>,
}

/// The changes that a restore has made. A replaced file counts as removed and as created.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize)]
pub struct RestoreStats {
    /// Number of names removed.
    pub removed: u64,
    /// Number of names created.
    pub created: u64,
    /// Number of existing inodes whose attributes were reset.
    pub updated: u64,
}

impl fmt::Display for RestoreStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} removed, {} created, {} updated",
            self.removed, self.created, self.updated
        )
    }
}

/// Makes `root.live` and everything below it equal to `root.source`: content, holes, modes, owners,
/// modification times, extended attributes and hard links. No data is copied. `progress` receives
/// cumulative statistics.
///
/// The restore is not atomic. Take a snapshot first to be able to undo it.
///
/// # Errors
/// An operation fails, for example because another client modifies the tree or deletes the
/// snapshot. The error names the path. Earlier changes remain, and calling the function again
/// continues.
pub async fn restore_snapshot(
    client: &Client,
    mut root: RestoreEntry,
    progress: impl FnMut(RestoreStats),
) -> Result<RestoreStats, Error> {
    let mut restore = SnapshotRestore {
        client,
        pass: RestorePass::Remove,
        hard_links: tokio::sync::Mutex::default(),
        stats: Mutex::default(),
        progress: Mutex::new(progress),
    };
    restore.run_pass(root.clone()).await?;
    if !root.is_reusable() {
        root.live = None;
    }
    restore.pass = RestorePass::Create;
    restore.run_pass(root).await?;
    Ok(restore.stats.into_inner())
}

impl RestoreEntry {
    /// Whether the live inode can stay, because it differs from the snapshot at most in its
    /// attributes and, for a directory, its entries.
    fn is_reusable(&self) -> bool {
        let (Some(source), Some(live)) = (&self.source, &self.live) else {
            return false;
        };
        if source.kind == FileKind::Directory {
            return live.kind == FileKind::Directory;
        }
        is_same_inode(source, live) && source.data_version == live.data_version
    }

    /// The inode in the snapshot, if it is a directory.
    fn source_directory(&self) -> Option<&Attr> {
        let source = self.source.as_ref();
        source.filter(|source| source.kind == FileKind::Directory)
    }

    fn add_path(&self, error: Error) -> Error {
        Error::Path {
            operation: "restore".to_owned(),
            path: OsStr::from_bytes(&self.path).into(),
            source: Box::new(error),
        }
    }
}

/// Whether `source`, in a snapshot, is a version of the inode `live`.
fn is_same_inode(source: &Attr, live: &Attr) -> bool {
    let original = source.ino.snapshot_parts().map(|(_, ino)| ino);
    original == Some(live.ino)
}

fn is_unchanged(source: &Attr, live: &Attr) -> bool {
    is_same_inode(source, live) && source.generation == live.generation
}

#[derive(Clone, Copy, Debug)]
enum RestorePass {
    Remove,
    Create,
}

/// A live directory, and the inode with the same path in the snapshot if there is one.
struct DirectoryPair {
    entry: RestoreEntry,
    /// The directory that has the name of `entry` now.
    live: InodeId,
}

struct SnapshotRestore<'a, P> {
    client: &'a Client,
    pass: RestorePass,
    /// The live inode of each snapshot inode that has several names. Locked while such a name is
    /// restored, so that the inode is created only once.
    hard_links: tokio::sync::Mutex<HashMap<InodeId, InodeId>>,
    stats: Mutex<RestoreStats>,
    progress: Mutex<P>,
}

impl<P: FnMut(RestoreStats)> TreeVisitor for SnapshotRestore<'_, P> {
    type Directory = DirectoryPair;
    type Error = Error;

    async fn visit(
        &self,
        directory: &mut DirectoryPair,
        after: &[u8],
        subdirectories: &mut Vec<DirectoryPair>,
    ) -> Result<NextStep, Error> {
        let pages = self.list(directory, after).await;
        let (pairs, next) = pair_pages(pages.map_err(|error| directory.entry.add_path(error))?)?;
        let mut restored = stream::iter(pairs)
            .map(|(name, [source, live])| {
                self.restore_entry(RestoreEntry {
                    path: child_path(&directory.entry.path, &name),
                    parent: directory.live,
                    name,
                    source,
                    live,
                })
            })
            .buffer_unordered(ENTRIES_PARALLEL);
        while let Some(subdirectory) = restored.try_next().await? {
            subdirectories.extend(subdirectory);
        }
        self.progress.lock()(*self.stats.lock());
        Ok(next)
    }

    async fn leave(&self, directory: &DirectoryPair) -> Result<(), Error> {
        let finished = self.finish_directory(directory).await;
        finished.map_err(|error| directory.entry.add_path(error))?;
        self.progress.lock()(*self.stats.lock());
        Ok(())
    }
}

impl<P: FnMut(RestoreStats)> SnapshotRestore<'_, P> {
    async fn run_pass(&self, root: RestoreEntry) -> Result<(), Error> {
        match self.restore_entry(root).await? {
            Some(directory) => walk_tree(self, directory).await,
            None => Ok(()),
        }
    }

    /// Returns the pages after the name `after` in the snapshot and in the live directory.
    async fn list(
        &self,
        directory: &DirectoryPair,
        after: &[u8],
    ) -> Result<[Option<DirPage>; 2], Error> {
        let list = |ino| self.client.readdir(ino, after, PAGE_ENTRIES, true);
        let live = list(directory.live).await?;
        let source = match directory.entry.source_directory() {
            Some(source) => Some(list(source.ino).await?),
            None => None,
        };
        Ok([source, Some(live)])
    }

    /// Handles one name. Returns the directory to descend into, if there is one.
    async fn restore_entry(&self, entry: RestoreEntry) -> Result<Option<DirectoryPair>, Error> {
        let directory = match self.pass {
            RestorePass::Remove => self.remove(&entry).await,
            RestorePass::Create => self.create(&entry).await,
        };
        let directory = directory.map_err(|error| entry.add_path(error))?;
        Ok(directory.map(|live| DirectoryPair { entry, live }))
    }

    /// Removes the entry unless it is reusable. A directory is not removed here, but returned so
    /// that the walk descends into it.
    async fn remove(&self, entry: &RestoreEntry) -> Result<Option<InodeId>, Error> {
        let Some(live) = &entry.live else {
            return Ok(None);
        };
        if live.kind == FileKind::Directory {
            return Ok(Some(live.ino));
        }
        if !entry.is_reusable() {
            self.client.unlink(entry.parent, &entry.name).await?;
            self.stats.lock().removed += 1;
        } else if let Some(source) = &entry.source
            && source.nlink > 1
        {
            self.hard_links.lock().await.insert(source.ino, live.ino);
        }
        Ok(None)
    }

    /// Creates the entry, or resets its attributes. Returns the live inode of a directory.
    async fn create(&self, entry: &RestoreEntry) -> Result<Option<InodeId>, Error> {
        let Some(source) = &entry.source else {
            return Ok(None);
        };
        // If another client has taken the name since the first pass, creating it fails.
        let live = entry.live.as_ref().filter(|_| entry.is_reusable());
        if source.kind == FileKind::Directory {
            return match live {
                Some(live) => Ok(Some(live.ino)),
                None => self.create_directory(entry, source).await.map(Some),
            };
        }
        if live.is_some_and(|live| is_unchanged(source, live)) {
            return Ok(None);
        }
        let mut hard_links = match source.nlink {
            1 => None,
            _ => Some(self.hard_links.lock().await),
        };
        if let Some(live) = live {
            let changes = attributes::reset(self.client, source, live.ino).await?;
            self.stats.lock().updated += u64::from(changes > 0);
            return Ok(None);
        }
        let linked = hard_links.as_ref().and_then(|links| links.get(&source.ino));
        let is_linked = match linked {
            Some(ino) => match self.client.link(*ino, entry.parent, &entry.name).await {
                // Since the snapshot, the two names have come to lie in different subvolumes, which
                // hard links cannot span. This name gets a clone instead.
                Err(error) if error.code() == ErrorCode::CrossDevice => false,
                result => result.map(|_| true)?,
            },
            None => false,
        };
        if !is_linked {
            copy::clone_tree(self.client, source, entry.parent, &entry.name, |_| {}).await?;
            let clone = self.client.lookup(entry.parent, &entry.name).await?;
            // A set-group-id directory overrides the group of the clone.
            if clone.gid != source.gid {
                attributes::reset(self.client, source, clone.ino).await?;
            }
            if let Some(links) = &mut hard_links {
                links.insert(source.ino, clone.ino);
            }
        }
        self.stats.lock().created += 1;
        Ok(None)
    }

    /// The directory stays private to its owner until [`Self::finish_directory`] sets its mode and
    /// ACLs.
    async fn create_directory(
        &self,
        entry: &RestoreEntry,
        source: &Attr,
    ) -> Result<InodeId, Error> {
        let created = self
            .client
            .mkdir(entry.parent, &entry.name, 0o700, source.uid, source.gid)
            .await?;
        self.stats.lock().created += 1;
        Ok(created.attr.ino)
    }

    /// Finishes a directory after all its entries.
    async fn finish_directory(&self, directory: &DirectoryPair) -> Result<(), Error> {
        let entry = &directory.entry;
        match (self.pass, entry.source_directory()) {
            // Not `remove_tree`, because a tree in the trash still counts against the quota.
            (RestorePass::Remove, None) => {
                self.client.rmdir(entry.parent, &entry.name).await?;
                self.stats.lock().removed += 1;
            }
            (RestorePass::Create, Some(source)) => {
                let changes = attributes::reset(self.client, source, directory.live).await?;
                self.stats.lock().updated += u64::from(changes > 0 && entry.live.is_some());
            }
            (RestorePass::Remove, Some(_)) | (RestorePass::Create, None) => {}
        }
        Ok(())
    }
}
