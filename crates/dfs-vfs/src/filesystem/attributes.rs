//! [`InodeAttributes`] reads and changes the attributes of inodes, and answers statfs(2).
//!
//! The attributes of an open file come from its [`OpenInode`], so that they include uncommitted
//! changes. Those of other inodes come from the client's metadata cache or from the cluster. The
//! size is changed by `FileIo`, because that changes the content too.
//!
//! A method that implements a system call is documented on `FileSystem`, under the same name.

use std::{sync::Arc, time::Duration};

use dfs_types::{Attr, FileKind, InodeId, SetAttr};
use futures::FutureExt as _;

use crate::{
    context::MountContext,
    dir::OpenDirs,
    error::Error,
    file::{
        file_state::FileState,
        inode_table::OpenInodes,
        open_inode::{ContentChange, OpenInode},
        refresh,
    },
    kernel::{heuristics::procfs, page_cache::PAGE_BYTES},
    permissions,
    statfs::{FetchedAttr, StatfsCache},
    takeover::{CheckpointEntry, CheckpointLog},
    types::{AttrReply, Caller, FileSystemSpace, placeholder_attr},
};

/// Preferred I/O size reported by stat(2), bytes. `cp` uses this size anyway, and it makes stdio
/// buffers large enough that line-by-line writers do not send a request per 4 KiB.
const IO_BLOCK_BYTES: u32 = 128 << 10;

pub(super) struct InodeAttributes {
    mount: Arc<MountContext>,
    inodes: Arc<OpenInodes>,
    dirs: Arc<OpenDirs>,
    statfs_cache: StatfsCache,
}

impl InodeAttributes {
    pub(super) fn new(
        mount: Arc<MountContext>,
        inodes: Arc<OpenInodes>,
        dirs: Arc<OpenDirs>,
        log: CheckpointLog,
    ) -> Self {
        Self {
            statfs_cache: StatfsCache::new(mount.options().root, log),
            mount,
            inodes,
            dirs,
        }
    }

    pub(super) async fn getattr(&self, ino: InodeId) -> Result<AttrReply, Error> {
        self.mount.kernel().confirm_inode(ino);
        // An open inode returns its last known attributes if the cluster is slow, which is
        // acceptable only for a file that is in use. A slow background refresh can keep the inode
        // of a closed file registered, so being registered is not enough.
        if let Some(inode) = self.inodes.get(ino)
            && (inode.handle_count() > 0 || inode.state() != FileState::Clean)
        {
            return refresh::getattr(&inode).await;
        }
        if let Some(cached) = self.mount.cache().attr(ino) {
            self.statfs_cache.update_attr(&cached.value);
            return Ok(self.inodes.attr_reply(cached.value));
        }
        match self.fetch_attr(ino).await {
            Ok(reply) => Ok(reply),
            Err(error) if error.is_not_found() && self.dirs.contains(ino) => Ok(AttrReply {
                attr: Attr {
                    nlink: 0,
                    ..placeholder_attr(ino)
                },
                ttl: Duration::ZERO,
            }),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn getattr_for(
        &self,
        ino: InodeId,
        caller: Caller,
    ) -> Result<AttrReply, Error> {
        let cache = self.mount.cache();
        if cache.attr(ino).is_none()
            && let Some(attr) = cache.permissions(ino)
            && procfs::path_call(caller.pid).is_some()
        {
            let ttl = Duration::ZERO;
            return Ok(AttrReply { attr, ttl });
        }
        self.getattr(ino).await
    }

    async fn fetch_attr(&self, ino: InodeId) -> Result<AttrReply, Error> {
        let fetch = self.statfs_cache.getattr(self.mount.client(), ino);
        Ok(match fetch.boxed().await? {
            FetchedAttr::Fresh(attr) => self.inodes.attr_reply(attr),
            FetchedAttr::Cached(attr) => AttrReply {
                attr,
                ttl: Duration::ZERO,
            },
        })
    }

    pub(super) async fn statfs(&self, ino: InodeId) -> Result<FileSystemSpace, Error> {
        let client = self.mount.client();
        if ino == self.mount.options().root {
            return Ok(self.statfs_cache.statfs_root(client).boxed().await);
        }
        // The attributes name the subvolume. They are usually cached, because df(1) calls stat(2)
        // first.
        let attr = match self.inodes.get(ino).and_then(|inode| inode.known_attr()) {
            Some(attr) => attr,
            None => match self.getattr(ino).await {
                Ok(reply) => reply.attr,
                Err(error) if error.is_not_found() => placeholder_attr(ino),
                Err(error) => return Err(error),
            },
        };
        // The cluster does not know a file before its first commit, so ask about its directory
        // instead.
        let dir = self.inodes.uncommitted_names().directory_of(ino);
        self.statfs_cache
            .statfs(client, dir.unwrap_or(ino), attr)
            .boxed()
            .await
    }

    pub(super) async fn prime_statfs_cache(&self) {
        let root = self.mount.options().root;
        let _ = tokio::join!(self.fetch_attr(root), self.statfs(root));
    }

    pub(super) fn io_block_bytes(&self, attr: &Attr) -> u32 {
        let is_short = attr.kind == FileKind::File
            && self
                .mount
                .client()
                .is_short_of_space(attr, IO_BLOCK_BYTES.into());
        if is_short {
            PAGE_BYTES as u32
        } else {
            IO_BLOCK_BYTES
        }
    }

    pub(super) fn defers_attrs(&self, ino: InodeId) -> bool {
        let inode = self.inodes.get(ino);
        inode.is_some_and(|inode| inode.state().defers_attrs())
    }

    /// Changes the attributes other than the size. `is_empty` says that the request has no changes.
    pub(super) async fn set_other_attrs(
        &self,
        ino: InodeId,
        mut change: SetAttr,
        is_empty: bool,
        caller: Caller,
    ) -> Result<AttrReply, Error> {
        if change.mode.is_none() && (change.changes_owner() || is_empty) {
            let attr = self.getattr(ino).await?.attr;
            if !is_empty || caller.uid == 0 || caller.uid == attr.uid {
                change.mode = permissions::mode_without_set_id(&attr, caller);
            }
        }
        if change == SetAttr::default() {
            return self.getattr(ino).await;
        }
        self.change_attr(ino, change).await
    }

    pub(super) async fn change_attr(
        &self,
        ino: InodeId,
        mut change: SetAttr,
    ) -> Result<AttrReply, Error> {
        if let Some(inode) = self.inodes.get(ino) {
            if let Some(attr) = inode.known_attr() {
                permissions::check_identity_allows_change(
                    self.mount.scope().identity,
                    &attr,
                    &change,
                )?;
            }
            // While the file is being rewritten after `O_TRUNC`, other mounts can still open its
            // old content. A change of permissions must protect that content too, so it is sent now
            // instead of with the commit.
            if inode.is_being_rewritten() && (change.mode.is_some() || change.changes_owner()) {
                let permissions = SetAttr {
                    atime: None,
                    mtime: None,
                    ..change
                };
                let attr = self.send_attr_change(ino, permissions).await?.attr;
                // Remove from `change` each value that the file now shows, because the commit need
                // not repeat it. The file shows a different value only if an earlier uncommitted
                // change overrides the value just sent. The commit would apply that earlier change,
                // so the new value must be part of the commit too.
                change.mode.take_if(|mode| *mode == attr.mode);
                change.uid.take_if(|uid| *uid == attr.uid);
                change.gid.take_if(|gid| *gid == attr.gid);
            }
            if inode.set_attr_with_commit(change).await? {
                return Ok(inode.attr_reply(inode.file().await?.attr()));
            }
        }
        if change.mtime.is_some() {
            self.keep_directory_mtime(ino).await?;
        }
        self.send_attr_change(ino, change).await
    }

    async fn send_attr_change(&self, ino: InodeId, change: SetAttr) -> Result<AttrReply, Error> {
        let attr = self.mount.client().setattr(ino, change).boxed().await?;
        Ok(self.inodes.attr_reply(attr))
    }

    /// Keeps the uncommitted files in `dir` from updating its modification time when they are
    /// committed. The application is setting that time explicitly, after it has created those
    /// files.
    async fn keep_directory_mtime(&self, dir: InodeId) -> Result<(), Error> {
        let files = self.inodes.uncommitted_names().files_in(dir);
        for ino in files {
            if let Some(file) = self.inodes.new_file(ino).await? {
                file.keep_parent_mtime().boxed().await?;
            }
        }
        Ok(())
    }

    /// Begins a truncation, fallocate(2) or clone, which clears the set-id bits unless the caller
    /// has `CAP_FSETID`.
    pub(super) async fn begin_unprivileged_write<'a>(
        &self,
        inode: &'a Arc<OpenInode>,
        handle: Option<u64>,
        caller: Caller,
    ) -> Result<ContentChange<'a>, Error> {
        if !caller.keeps_set_id() {
            self.clear_set_id(inode.ino(), caller).await?;
        }
        inode.begin_write(handle).await
    }

    pub(super) async fn clear_set_id(&self, ino: InodeId, caller: Caller) -> Result<(), Error> {
        // Avoid `getattr` for an open file. It may wait for the kernel to drop pages, and the
        // caller's write has locked some of those pages.
        let attr = match self.inodes.get(ino) {
            Some(inode) => refresh::file_for_stat(&inode).await?.attr(),
            None => self.getattr(ino).await?.attr,
        };
        if let Some(mode) = permissions::mode_without_set_id(&attr, caller) {
            self.change_attr(ino, mode_change(mode)).await?;
            self.inodes.expire_attrs(ino);
        }
        Ok(())
    }

    /// See [`StatfsCache::inherit_root`].
    pub(super) fn inherit_root(&self, attr: Attr, entry: CheckpointEntry) {
        self.statfs_cache.inherit_root(attr, entry);
    }

    /// See [`StatfsCache::inherit_space`].
    pub(super) fn inherit_space(&self, space: FileSystemSpace, entry: CheckpointEntry) {
        self.statfs_cache.inherit_space(space, entry);
    }
}

pub(super) fn mode_change(mode: u32) -> SetAttr {
    SetAttr {
        mode: Some(mode),
        ..SetAttr::default()
    }
}
