//! [`NamespaceEditor`] creates, removes and renames directory entries.
//!
//! Most changes are one call of the client. The exceptions concern open files with content that
//! other mounts cannot see yet. Such a file is committed before it is linked or renamed, and a file
//! that has never been committed is unlinked without being created in the cluster.
//!
//! A method that implements a system call is documented on `FileSystem`, under the same name.

use std::sync::Arc;

use dfs_client::{MknodOptions, NamespaceChange, RenameFlags};
use dfs_types::{FileKind, InodeId};
use futures::FutureExt as _;

use crate::{
    cancellation,
    context::MountContext,
    error::Error,
    file::inode_table::OpenInodes,
    types::{Caller, EntryReply},
};

pub(super) struct NamespaceEditor {
    mount: Arc<MountContext>,
    inodes: Arc<OpenInodes>,
}

impl NamespaceEditor {
    pub(super) fn new(mount: Arc<MountContext>, inodes: Arc<OpenInodes>) -> Self {
        Self { mount, inodes }
    }

    fn record_namespace_change(&self, change: &NamespaceChange) {
        for attr in [&change.attr].into_iter().chain(&change.replaced) {
            self.inodes.record_mutation(attr);
        }
    }

    pub(super) async fn mkdir(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        caller: Caller,
    ) -> Result<EntryReply, Error> {
        let client = self.mount.client();
        let change = client
            .mkdir_with_umask(
                parent,
                name,
                mode & 0o7777,
                caller.umask,
                caller.uid,
                caller.gid,
            )
            .boxed()
            .await?;
        Ok(self.inodes.entry_reply(parent, name, change.attr))
    }

    pub(super) async fn symlink(
        &self,
        parent: InodeId,
        name: &[u8],
        target: &[u8],
        caller: Caller,
    ) -> Result<EntryReply, Error> {
        let client = self.mount.client();
        let change = client
            .symlink(parent, name, target, caller.uid, caller.gid)
            .boxed()
            .await?;
        Ok(self.inodes.entry_reply(parent, name, change.attr))
    }

    pub(super) async fn mknod(
        &self,
        parent: InodeId,
        name: &[u8],
        node: MknodOptions,
    ) -> Result<EntryReply, Error> {
        let change = self
            .mount
            .client()
            .mknod(parent, name, node)
            .boxed()
            .await?;
        Ok(self.inodes.entry_reply(parent, name, change.attr))
    }

    pub(super) async fn link(
        &self,
        ino: InodeId,
        parent: InodeId,
        name: &[u8],
    ) -> Result<EntryReply, Error> {
        if let Some(inode) = self.inodes.get(ino) {
            if inode.link_unnamed(parent, name).await? {
                let reply = self.inodes.open_entry_reply((parent, name), &inode).await?;
                return Ok(reply.without_attr_ttl());
            }
            inode.commit_for_new_name().await?;
        }
        let change = self.mount.client().link(ino, parent, name).boxed().await?;
        self.record_namespace_change(&change);
        let mut reply = self.inodes.entry_reply(parent, name, change.attr);
        self.inodes
            .prepare_unconditional_reply(&mut reply.attr)
            .await?;
        Ok(reply.without_attr_ttl())
    }

    pub(super) async fn unlink(
        &self,
        parent: InodeId,
        name: &[u8],
        caller: Caller,
    ) -> Result<(), Error> {
        let uncommitted = self.inodes.uncommitted_file(parent, name).await?;
        cancellation::check()?;
        if let Some(inode) = uncommitted {
            if inode.unlink_new().await? {
                return Ok(());
            }
            cancellation::check()?;
        }
        let change = self
            .mount
            .client()
            .unlink_as(parent, name, caller.uid)
            .boxed()
            .await?;
        self.record_namespace_change(&change);
        Ok(())
    }

    pub(super) async fn rmdir(
        &self,
        parent: InodeId,
        name: &[u8],
        caller: Caller,
    ) -> Result<(), Error> {
        cancellation::check()?;
        let change = self
            .mount
            .client()
            .rmdir_as(parent, name, caller.uid)
            .boxed()
            .await?;
        self.record_namespace_change(&change);
        Ok(())
    }

    pub(super) async fn rename(
        &self,
        from: (InodeId, &[u8]),
        to: (InodeId, &[u8]),
        flags: RenameFlags,
        caller: Caller,
    ) -> Result<(), Error> {
        self.mount.path_walks().begin_rename(caller.pid);
        self.commit_before_move(from.0, from.1).await?;
        let target = if flags.exchange {
            self.commit_before_move(to.0, to.1).await?;
            None
        } else {
            self.inodes.uncommitted_file(to.0, to.1).await?
        };
        cancellation::check()?;
        self.mount.kernel().prepare_move(from, to);
        if flags.exchange {
            self.mount.kernel().prepare_move(to, from);
        }
        let change = self
            .mount
            .client()
            .rename_as(from.0, from.1, to.0, to.1, flags, caller.uid)
            .boxed()
            .await?;
        self.record_namespace_change(&change);
        if change.attr.kind == FileKind::Directory {
            self.mount
                .path_walks()
                .record_directory_rename(change.attr.ino, from.0, to.0);
        }
        if let Some(replaced) = target {
            replaced.unlink_new().await?;
        }
        Ok(())
    }

    /// Commits the data that this mount has accepted for the file under `name`. A program that
    /// writes a temporary file and renames it then never publishes a part of it.
    async fn commit_before_move(&self, dir: InodeId, name: &[u8]) -> Result<(), Error> {
        if !self.inodes.may_lack_data() {
            return Ok(());
        }
        let mut moved = self.inodes.uncommitted_file(dir, name).await?;
        if moved.is_none() {
            let attr = match self.mount.cache().lookup(dir, name) {
                Some(Some(attr)) => attr,
                _ => self.mount.client().lookup(dir, name).boxed().await?,
            };
            moved = self.inodes.get(attr.ino);
        }
        match moved {
            Some(inode) => inode.commit_for_new_name().await,
            None => Ok(()),
        }
    }
}
