//! [`NameResolver`] finds the inode that a name in a directory refers to.
//!
//! It tries the files that this mount has created and not committed yet, then the client's metadata
//! cache, and then the cluster. It reports cache hits and misses to [`Statahead`], which prefetches
//! entries for a process that walks the directory.
//!
//! A method that implements a system call is documented on `FileSystem`, under the same name.

use std::sync::Arc;

use dfs_types::{ErrorCode, FileKind, InodeId};
use futures::FutureExt as _;

use super::attributes::InodeAttributes;
use crate::{
    context::MountContext,
    error::Error,
    file::inode_table::OpenInodes,
    kernel::heuristics::procfs,
    scan::{FilePrefetcher, Statahead},
    types::{Caller, EntryReply},
};

pub(super) struct NameResolver {
    mount: Arc<MountContext>,
    inodes: Arc<OpenInodes>,
    attributes: Arc<InodeAttributes>,
    statahead: Arc<Statahead>,
}

impl NameResolver {
    pub(super) fn new(
        mount: Arc<MountContext>,
        inodes: Arc<OpenInodes>,
        attributes: Arc<InodeAttributes>,
        file_prefetcher: Arc<FilePrefetcher>,
    ) -> Self {
        Self {
            statahead: Arc::new(Statahead::new(mount.clone(), file_prefetcher)),
            mount,
            inodes,
            attributes,
        }
    }

    pub(super) async fn lookup(
        &self,
        parent: InodeId,
        name: &[u8],
        caller: Caller,
    ) -> Result<EntryReply, Error> {
        if name == b"." || name == b".." {
            return match self.lookup_by_number(parent, name).await {
                Err(error) if error.is_not_found() => Err(Error::Stale(parent)),
                outcome => outcome,
            };
        }
        let outcome = self.lookup_name(parent, name, caller).await;
        let found = outcome.as_ref().ok().map(|found| &found.attr);
        self.mount
            .path_walks()
            .check_lookup(caller.pid, (parent, name), found)?;
        outcome
    }

    async fn lookup_name(
        &self,
        parent: InodeId,
        name: &[u8],
        caller: Caller,
    ) -> Result<EntryReply, Error> {
        if let Some(inode) = self.inodes.uncommitted_file(parent, name).await? {
            return self.inodes.open_entry_reply((parent, name), &inode).await;
        }
        let mut cached = self.mount.cache().lookup(parent, name);
        if cached.is_none() {
            self.statahead.wait_for(parent, name).await;
            cached = self.mount.cache().lookup(parent, name);
        }
        if let Some(Some(attr)) = cached {
            self.statahead.record_hit(parent, name);
            return Ok(self.inodes.entry_reply(parent, name, attr));
        }
        let is_contended = self.mount.cache().is_contended(parent);
        let intent = (is_contended && cached.is_none()).then(|| procfs::path_call(caller.pid));
        let intent = intent.flatten().unwrap_or_default();
        let outcome = self
            .mount
            .client()
            .lookup_for(parent, name, intent)
            .boxed()
            .await;
        match &outcome {
            _ if cached.is_some() || is_contended => {}
            Ok(_) => self.statahead.record_miss(parent, name),
            Err(error) if error.code() == ErrorCode::NotFound => {
                self.statahead.record_absence(parent);
            }
            Err(_) => {}
        }
        Ok(self.inodes.entry_reply(parent, name, outcome?))
    }

    /// Looks up `.` or `..`, which the kernel does to resolve a file handle. Fails with ESTALE for
    /// a directory outside the mounted subtree. A file has no pointer to its parent, so the same
    /// check is not possible for files.
    async fn lookup_by_number(&self, ino: InodeId, name: &[u8]) -> Result<EntryReply, Error> {
        let root = self.mount.options().root;
        let target = if name == b".." && ino != root {
            self.parent_of(ino).await?
        } else {
            ino
        };
        let mut attr = self.attributes.getattr(target).await?.attr;
        self.inodes.check_reachable(&attr)?;
        if attr.kind == FileKind::Directory && root != InodeId::ROOT {
            let mut ancestor = target;
            while ancestor != root {
                if ancestor == InodeId::ROOT {
                    return Err(Error::Stale(ino));
                }
                let parent = self.parent_of(ancestor).await?;
                // The top of a removed tree has no parent.
                if parent == ancestor {
                    return Err(Error::Stale(ino));
                }
                ancestor = parent;
            }
        }
        if target == root && root != InodeId::ROOT {
            // The kernel knows the root as inode 1, and must not get a second inode for it.
            attr.ino = InodeId::ROOT;
        }
        Ok(EntryReply::uncached(attr))
    }

    async fn parent_of(&self, dir: InodeId) -> Result<InodeId, Error> {
        Ok(self
            .mount
            .client()
            .readdir(dir, b"", 1, false)
            .boxed()
            .await?
            .parent)
    }
}
