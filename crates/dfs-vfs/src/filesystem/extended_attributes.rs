//! [`ExtendedAttributes`] reads and changes extended attributes, including POSIX ACLs.
//!
//! A file that has never been committed keeps its extended attributes in the client until its first
//! commit. For any other inode, a change is sent to the cluster at once. The module [`xattr`] says
//! which names are supported, and computes the virtual attributes.
//!
//! A method that implements a system call is documented on `FileSystem`, under the same name.

use std::sync::Arc;

use dfs_client::XattrMode;
use dfs_types::{
    InodeId, XattrPresence,
    acl::{ACCESS_ACL_XATTR, DEFAULT_ACL_XATTR},
    attr::CAPABILITY_XATTR,
};
use futures::FutureExt as _;

use super::attributes::{InodeAttributes, mode_change};
use crate::{
    context::MountContext,
    dir::OpenDirs,
    error::Error,
    file::{file_state::FileEvent, inode_table::OpenInodes, refresh},
    kernel::heuristics::retried_calls::Attempt,
    permissions::{self, check_not_snapshot},
    types::Caller,
    xattr::{self, Sha256Cache, XattrSetMode, decode_acl, is_stored_xattr},
};

pub(super) struct ExtendedAttributes {
    mount: Arc<MountContext>,
    inodes: Arc<OpenInodes>,
    dirs: Arc<OpenDirs>,
    attributes: Arc<InodeAttributes>,
    sha256s: Sha256Cache,
}

impl ExtendedAttributes {
    pub(super) fn new(
        mount: Arc<MountContext>,
        inodes: Arc<OpenInodes>,
        dirs: Arc<OpenDirs>,
        attributes: Arc<InodeAttributes>,
    ) -> Self {
        Self {
            sha256s: Sha256Cache::new(),
            mount,
            inodes,
            dirs,
            attributes,
        }
    }

    /// Returns whether an inode has ACLs or capabilities, usually without an RPC.
    ///
    /// For files this avoids [`InodeAttributes::getattr`], which assumes that its result is sent to
    /// the kernel and records that.
    async fn xattr_presence(&self, ino: InodeId) -> Result<XattrPresence, Error> {
        if let Some(inode) = self.inodes.get(ino) {
            return Ok(refresh::file_for_stat(&inode).await?.attr().xattrs);
        }
        if let Some(attr) = self.mount.cache().permissions(ino) {
            return Ok(attr.xattrs);
        }
        // `getattr` has fallbacks for these directories: it answers for the root during an outage,
        // and for an open directory after its removal.
        if ino == self.mount.options().root || self.dirs.contains(ino) {
            return Ok(self.attributes.getattr(ino).await?.attr.xattrs);
        }
        Ok(self.mount.client().getattr(ino).boxed().await?.xattrs)
    }

    pub(super) async fn getxattr(&self, ino: InodeId, name: &[u8]) -> Result<Vec<u8>, Error> {
        if XattrPresence::covers(name) && self.xattr_presence(ino).await?.excludes(name) {
            return Err(Error::NoXattr);
        }
        let client = self.mount.client();
        match name {
            b"user.dfs.sha256" => Box::pin(self.sha256s.get(client, ino)).await,
            b"user.dfs.replicas" => Box::pin(xattr::replicas(client, ino)).await,
            _ if name.starts_with(xattr::VIRTUAL_PREFIX) => Err(Error::NoXattr),
            _ if is_stored_xattr(name) => Ok(match self.inodes.get(ino) {
                Some(inode) => inode.file().await?.getxattr(name).boxed().await?,
                None => client.getxattr(ino, name).boxed().await?,
            }),
            _ => Err(Error::Unsupported("this extended attribute")),
        }
    }

    pub(super) async fn listxattr(&self, ino: InodeId, caller: Caller) -> Result<Vec<u8>, Error> {
        let mut names = match self.inodes.new_file(ino).await? {
            Some(file) => file.listxattr().boxed().await?,
            None => self.mount.client().listxattr(ino).boxed().await?,
        };
        names.retain(|name| caller.uid == 0 || !name.starts_with(b"trusted."));
        Ok(names
            .into_iter()
            .flat_map(|name| name.into_iter().chain([0]))
            .collect())
    }

    pub(super) async fn setxattr(
        &self,
        ino: InodeId,
        name: &[u8],
        value: &[u8],
        mode: XattrSetMode,
        caller: Caller,
    ) -> Result<(), Error> {
        let attempt = self.mount.path_walks().begin_attempt(ino, caller);
        xattr::check_writable(name)?;
        check_not_snapshot(ino)?;
        if !dfs_types::attr::may_set_xattr(self.mount.scope().identity, name) {
            return Err(Error::DeniedByScope(dfs_types::ErrorCode::NotPermitted));
        }
        let mode = mode.try_into()?;
        if name == ACCESS_ACL_XATTR {
            return Box::pin(self.set_access_acl(ino, value, caller, attempt)).await;
        }
        if name == DEFAULT_ACL_XATTR {
            decode_acl(value)?;
        }
        // A write or chown(2) removes file capabilities when it is committed. Commit such changes
        // first, or they would remove the capabilities that are set now.
        if name == CAPABILITY_XATTR
            && let Some(inode) = self.inodes.get(ino)
        {
            inode.commit(FileEvent::Sync, None).await?;
        }
        self.store_xattr(ino, name, value, mode, attempt).await
    }

    /// Sets the access ACL of an inode, and the permission bits that correspond to it.
    async fn set_access_acl(
        &self,
        ino: InodeId,
        value: &[u8],
        caller: Caller,
        attempt: Attempt,
    ) -> Result<(), Error> {
        let acl = decode_acl(value)?;
        let attr = self.attributes.getattr(ino).await?.attr;
        let mut mode = attr.mode;
        if permissions::acl_clears_set_group_id(&attr, caller) {
            mode &= !libc::S_ISGID;
        }
        let change = mode_change(acl.apply_to_mode(mode));
        if acl.is_minimal() && !attr.xattrs.has_access_acl {
            // The ACL only expresses permission bits, so a change of the mode is enough. `cp -p`
            // and `sed -i` set the mode of every file this way.
            let changed = self.attributes.change_attr(ino, change).await?;
            self.inodes.check_attempt(attempt, &changed.attr)?;
        } else {
            if mode != attr.mode {
                self.attributes.change_attr(ino, mode_change(mode)).await?;
            }
            self.store_xattr(ino, ACCESS_ACL_XATTR, value, XattrMode::Any, attempt)
                .await?;
            // An uncommitted chmod(2) must not undo the new mode.
            if let Some(inode) = self.inodes.get(ino)
                && inode.file().await?.is_dirty()
            {
                inode.set_attr_with_commit(change).await?;
            }
        }
        self.inodes.expire_attrs(ino);
        Ok(())
    }

    async fn store_xattr(
        &self,
        ino: InodeId,
        name: &[u8],
        value: &[u8],
        mode: XattrMode,
        attempt: Attempt,
    ) -> Result<(), Error> {
        if let Some(file) = self.inodes.new_file(ino).await? {
            file.setxattr(name, value, mode).boxed().await?;
            return Ok(());
        }
        let attr = self
            .mount
            .client()
            .setxattr(ino, name, value, mode)
            .boxed()
            .await?;
        self.inodes.record_mutation(&attr);
        self.inodes.check_attempt(attempt, &attr)
    }

    pub(super) async fn removexattr(
        &self,
        ino: InodeId,
        name: &[u8],
        caller: Caller,
    ) -> Result<(), Error> {
        let attempt = self.mount.path_walks().begin_attempt(ino, caller);
        xattr::check_writable(name)?;
        check_not_snapshot(ino)?;
        // Removing an absent ACL needs no RPC. `cp -a` does that for every directory that it
        // creates.
        if matches!(name, ACCESS_ACL_XATTR | DEFAULT_ACL_XATTR)
            && self.xattr_presence(ino).await?.excludes(name)
        {
            return Ok(());
        }
        if let Some(file) = self.inodes.new_file(ino).await? {
            file.removexattr(name).boxed().await?;
            return Ok(());
        }
        let attr = self.mount.client().removexattr(ino, name).boxed().await?;
        self.inodes.record_mutation(&attr);
        self.inodes.check_attempt(attempt, &attr)
    }
}
