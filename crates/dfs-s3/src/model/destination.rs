//! The steps by which an object is written. The gateway creates a file without a name, gives it the
//! content and the attributes, and then publishes it: one metadata commit gives the file its name.
//! A write that fails earlier leaves no trace.
//!
//! Missing parent directories are created just before the commit, and marked as implied (see
//! [`super::directory_mark`]). Gateways remove implied directories that stay empty, so a directory
//! can vanish between its creation and the commit. The write then creates it again.

use std::ops::{Deref, Range};

use dfs_client::{
    Attr, Client, ClusterFile, ErrorCode, FileKind, FileVersion, NewFile, PutCondition,
    SupersededFiles, XattrMode,
};
use dfs_os::failpoint::{self, Failpoint};
use dfs_types::{InodeId, SetAttr, SetTime, attr::describes_object_content};
use s3s::{S3ErrorCode, dto::ETagCondition};

use super::{
    directory::{self, KeyDirectory, UMASK},
    directory_mark::MARKER,
    object::{self, OBJECT_XATTR, STAMP_XATTR, StoredObject, Xattrs},
    path::{self, ObjectPath},
};
use crate::error::{GatewayError, Result, contended, ignore, not_implemented, reject};

/// The mode of a new file, before the umask.
pub(crate) const FILE_MODE: u32 = 0o666;
/// Maximum attempts of a write whose directories are removed concurrently.
const ATTEMPTS_MAX: usize = 32;

/// A file that has no name yet. Dropping the value discards the file, and stops the client from
/// retrying its commit. Otherwise a retry could succeed long after the S3 request has failed, and
/// overwrite the object of a later PUT. An attempt that has already been sent may still be applied.
pub(crate) struct PendingObject(ClusterFile);

impl PendingObject {
    /// Creates an unnamed file. It belongs to the user of the access key, or to the owner of `dir`
    /// if the key has no user.
    pub(crate) async fn create(client: &Client, dir: &Attr) -> Result<Self> {
        Self::create_as(client, dir, dir, FILE_MODE).await
    }

    async fn create_as(client: &Client, dir: &Attr, owner: &Attr, mode: u32) -> Result<Self> {
        let file = NewFile {
            mode,
            uid: owner.uid,
            gid: owner.gid,
            ..NewFile::default()
        };
        Ok(Self(client.create_unnamed(dir, file).await?))
    }

    /// Sets the entity tag and `xattrs`, which are committed together with the content. The content
    /// must be completely written.
    pub(crate) async fn describe(&self, etag: &str, xattrs: &Xattrs) -> Result<()> {
        let value = object::bind_etag(self.ino(), 1, etag);
        self.setxattr(OBJECT_XATTR.as_bytes(), &value, XattrMode::Any)
            .await?;
        if xattrs.keys().any(|name| describes_object_content(name)) {
            // Fix the modification time. Otherwise the commit could choose a time that differs from
            // the time in the stamp.
            let attr = self.set_attr(SetAttr {
                mtime: Some(SetTime::At(self.attr().mtime)),
                ..SetAttr::default()
            })?;
            self.setxattr(
                STAMP_XATTR.as_bytes(),
                &object::stamp_of(&attr),
                XattrMode::Any,
            )
            .await?;
        }
        for (name, value) in xattrs {
            self.setxattr(name, value, XattrMode::Any).await?;
        }
        Ok(())
    }

    /// Clones `range` of the file `source` to `offset` in this file. Fails with a retryable error
    /// if the source no longer has the version that `source` describes.
    pub(crate) async fn clone_from(
        &self,
        client: &Client,
        source: &Attr,
        range: Range<u64>,
        offset: u64,
    ) -> Result<()> {
        if range.is_empty() {
            return Ok(());
        }
        let file = client.open_file(source.ino).await?;
        self.copy_from(&file, range.start, offset, range.end - range.start)
            .await?;
        // Versions only increase. If the source has the expected version after the clone, it also
        // had that version during the clone.
        if FileVersion::of(&client.getattr(source.ino).await?) != FileVersion::of(source) {
            return Err(contended("the source of the copy"));
        }
        Ok(())
    }
}

impl Deref for PendingObject {
    type Target = ClusterFile;

    fn deref(&self) -> &ClusterFile {
        &self.0
    }
}

impl Drop for PendingObject {
    fn drop(&mut self) {
        self.0.discard();
    }
}

/// The `If-Match` and `If-None-Match` conditions of a write.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WriteConditions<'a> {
    pub(crate) if_match: Option<&'a ETagCondition>,
    pub(crate) if_none_match: Option<&'a ETagCondition>,
}

impl WriteConditions<'_> {
    pub(crate) fn is_empty(self) -> bool {
        self.if_match.is_none() && self.if_none_match.is_none()
    }

    /// Translates the conditions into a [`PutCondition`], which the metadata state machine
    /// evaluates atomically with the commit.
    async fn resolve(self, client: &Client, path: ObjectPath<'_>) -> Result<Option<PutCondition>> {
        match (self.if_match, self.if_none_match) {
            (None, None) => Ok(None),
            _ if path.is_directory() => Err(not_implemented(
                "conditions on a key that ends with a slash",
            )),
            (None, Some(ETagCondition::Any)) => Ok(Some(PutCondition::IfAbsent)),
            (_, Some(_)) => Err(not_implemented(
                "any If-None-Match on a write but a single *",
            )),
            (Some(condition), None) => {
                let current = StoredObject::require(client, path).await?;
                if condition
                    .as_etag()
                    .is_some_and(|etag| !etag.strong_cmp(&current.etag()))
                {
                    return Err(object::precondition_failed());
                }
                Ok(Some(PutCondition::IfVersion(FileVersion::of(
                    current.attr(),
                ))))
            }
        }
    }
}

/// The path to which an object is being written, with what the last lookup has found on that path.
pub(crate) struct Destination<'a> {
    client: &'a Client,
    path: ObjectPath<'a>,
    names: Vec<&'a [u8]>,
    condition: Option<PutCondition>,
    /// The directories that lead to the object, as far as they exist. The first is the bucket.
    directories: Vec<Attr>,
    /// The file that had the name when the write started.
    replaced: Option<Attr>,
    /// Whether the object's name is taken by a directory that S3 does not show. Such a directory is
    /// removed before the commit.
    has_hidden_directory: bool,
    /// The expiry policy of the deepest directory that exists.
    expire_after_s: Option<u32>,
}

impl<'a> Destination<'a> {
    /// Looks up the directories, and fails early if the write cannot succeed.
    pub(crate) async fn resolve(
        client: &'a Client,
        path: ObjectPath<'a>,
        conditions: WriteConditions<'_>,
    ) -> Result<Self> {
        let mut destination = Self {
            client,
            path,
            names: path.names(),
            condition: conditions.resolve(client, path).await?,
            directories: Vec::new(),
            replaced: None,
            has_hidden_directory: false,
            expire_after_s: None,
        };
        destination.replaced = destination.look_up().await?;
        Ok(destination)
    }

    /// Looks up the directories again. If a mount has renamed one of them during the upload, a
    /// commit to the inode from the first lookup would store the object under another key, and
    /// could replace an object there.
    pub(crate) async fn refresh(&mut self) -> Result<()> {
        self.look_up().await.map(drop)
    }

    /// Looks up the path, and records its directories. Returns the regular file that has the
    /// object's name, if there is one.
    async fn look_up(&mut self) -> Result<Option<Attr>> {
        let mut file = None;
        self.has_hidden_directory = false;
        let lookup = path::look_up(self.client, &self.names, None).await?;
        self.expire_after_s = lookup.expire_after_s;
        let mut attrs = lookup.attrs;
        if attrs.len() == self.names.len() && !self.path.is_directory() {
            let existing = attrs.remove(self.names.len() - 1);
            if existing.kind == FileKind::Directory {
                if !Box::pin(directory::is_hidden(self.client, &self.names)).await? {
                    return Err(self.conflict(self.names.len(), "a directory"));
                }
                self.has_hidden_directory = true;
            } else if self.condition == Some(PutCondition::IfAbsent) {
                return Err(object::precondition_failed());
            }
            file = Some(existing).filter(|existing| existing.kind == FileKind::File);
        }
        if attrs
            .last()
            .is_some_and(|last| last.kind != FileKind::Directory)
        {
            return Err(self.conflict(attrs.len(), "not a directory"));
        }
        self.directories = attrs;
        Ok(file)
    }

    fn conflict(&self, depth: usize, what: &str) -> GatewayError {
        let message = format!(
            "cannot store the key {:?}: /{} is {what}; choose another key, or remove that first",
            self.path.key(),
            String::from_utf8_lossy(&self.names[..depth].join(&b'/')),
        );
        reject(S3ErrorCode::InvalidRequest, message)
    }

    /// Returns the seconds after which the object will expire; `None` if it will stay.
    pub(crate) fn expire_after_s(&self) -> Option<u32> {
        self.expire_after_s
    }

    /// Returns the deepest directory that exists.
    pub(crate) fn directory(&self) -> &Attr {
        self.directories.last().expect("the bucket exists")
    }

    /// Returns the directories that lead to the object, as far as they exist. The first is the
    /// bucket.
    pub(crate) fn directories(&self) -> &[Attr] {
        &self.directories
    }

    /// Returns the mode for a new object with data from `source`. As with cp(1), the copy of a
    /// private file is private too. A copy is also private if a directory above the source keeps
    /// other users out and no directory above the destination does.
    pub(crate) fn mode_for_copy_of(&self, source: &StoredObject) -> u32 {
        if source.is_enclosed() && !object::encloses(&self.directories) {
            return 0o600;
        }
        let source = source.attr();
        let dir = self.directory();
        let has_acl = source.xattrs.has_access_acl || dir.xattrs.has_default_acl;
        let identity = self
            .client
            .options()
            .credentials
            .credential()
            .scope
            .identity;
        // The copy gets the group of the directory if that has the set-group-ID bit, and otherwise
        // the group of the access key. Both must equal the group of the source.
        let keeps_group = source.gid == dir.gid && identity.map(dir.uid, dir.gid).1 == dir.gid;
        match source.mode {
            // A world-readable source counts as public only without an ACL, since an ACL may
            // exclude some users.
            mode if mode & 0o004 != 0 && !source.xattrs.has_access_acl => FILE_MODE,
            mode if keeps_group && !has_acl => mode & 0o660,
            mode => mode & 0o600,
        }
    }

    /// Creates the file for the content of a PUT, a copy or a multipart upload.
    ///
    /// A new object gets `mode`, restricted by the umask or by the directory's default ACL. It
    /// belongs to the user of the access key, or to the owner of its directory if the key has no
    /// user. If the object replaces a file, the commit gives it the permissions which that file has
    /// at the time of the commit.
    pub(crate) async fn create(&self, mode: u32) -> Result<PendingObject> {
        let dir = self.directory();
        let (owner, mode) = match &self.replaced {
            None => (dir, mode),
            // A cluster of release 0.2.0 does not copy the permissions in the commit, and uses the
            // mode that is requested here. If the old file has an ACL, its group bits are the ACL's
            // mask. The new file would have no ACL, so these bits would grant access to the group.
            Some(replaced) if replaced.xattrs.has_access_acl => (replaced, replaced.mode & 0o700),
            Some(replaced) => (replaced, replaced.mode & 0o777),
        };
        PendingObject::create_as(self.client, dir, owner, mode).await
    }

    /// Commits `file` as the object, and unlinks the files in `supersedes` in the same step.
    pub(crate) async fn publish(
        &mut self,
        file: &PendingObject,
        supersedes: Option<&SupersededFiles>,
    ) -> Result<Attr> {
        let parents = self.names.len() - 1;
        for _ in 0..ATTEMPTS_MAX {
            let existing = self.directories.len();
            let published = async {
                if self.has_hidden_directory
                    && !Box::pin(directory::remove_hidden(self.client, &self.names)).await?
                {
                    return Err(
                        self.conflict(self.names.len(), "a directory that only a mount can remove")
                    );
                }
                self.create_directories(parents).await?;
                let parent = self.directory().ino;
                let name = self.names[parents];
                let commit = file.publish(parent, name, UMASK, self.condition, supersedes.cloned());
                Ok::<_, GatewayError>(commit.await?.attr)
            };
            match published.await {
                Err(error) if error.is(ErrorCode::NotFound) => self.refresh().await?,
                Err(error) => {
                    if let Err(error) = Box::pin(self.remove_directories(existing)).await {
                        tracing::debug!(%error, "cannot remove the directories of a failed write");
                    }
                    return Err(error);
                }
                Ok(attr) => return Ok(attr),
            }
        }
        Err(contended("the directory of the key"))
    }

    /// Removes the directories after the first `kept`, if they are still empty.
    async fn remove_directories(&self, kept: usize) -> Result<()> {
        for depth in (kept + 1..=self.directories.len()).rev() {
            if let Some(dir) = KeyDirectory::find(self.client, &self.names[..depth]).await? {
                dir.remove_if_implied().await?;
            }
        }
        Ok(())
    }

    /// Stores the object for a key that ends with a slash: creates the directory if it is missing,
    /// and marks it as an object. `xattrs` replace the S3 attributes that the directory had.
    pub(crate) async fn publish_directory(&mut self, xattrs: &Xattrs) -> Result<Attr> {
        for _ in 0..ATTEMPTS_MAX {
            match self.mark_directory(xattrs).await {
                Err(error) if error.is(ErrorCode::NotFound) => self.refresh().await?,
                result => return result,
            }
        }
        Err(contended("the directory of the key"))
    }

    async fn mark_directory(&mut self, xattrs: &Xattrs) -> Result<Attr> {
        self.create_directories(self.names.len()).await?;
        let client = self.client;
        let ino = self.directory().ino;
        // Set the mark first, because it keeps the cleanup from removing the directory.
        let marked = client.setxattr(ino, OBJECT_XATTR.as_bytes(), MARKER, XattrMode::Any);
        let attr = marked.await?;
        replace_xattrs(client, ino, xattrs).await?;
        Ok(attr)
    }

    /// Ensures that the first `count` components of the path are directories, and creates the
    /// missing ones as implied directories.
    pub(crate) async fn create_directories(&mut self, count: usize) -> Result<()> {
        let client = self.client;
        while self.directories.len() < count {
            let name = self.names[self.directories.len()];
            let parent = self.directory();
            let created =
                client.mkdir_with_umask(parent.ino, name, 0o777, UMASK, parent.uid, parent.gid);
            let dir = match created.await {
                Ok(change) => {
                    failpoint::hit(Failpoint::S3DirectoryCreated);
                    // A concurrent PUT of `dir/` may already have marked the directory as an
                    // object. That mark must stay.
                    let marked = directory::mark_implied(client, &change.attr, XattrMode::Create);
                    ignore(marked.await, ErrorCode::AlreadyExists)?;
                    change.attr
                }
                Err(error) if error.code() == ErrorCode::AlreadyExists => {
                    client.lookup(parent.ino, name).await?
                }
                Err(error) => return Err(error.into()),
            };
            if dir.kind != FileKind::Directory {
                return Err(self.conflict(self.directories.len() + 1, "not a directory"));
            }
            self.directories.push(dir);
        }
        Ok(())
    }
}

/// Gives an inode `xattrs` in place of the S3 attributes that it has, apart from its
/// [`OBJECT_XATTR`].
pub(crate) async fn replace_xattrs(client: &Client, ino: InodeId, xattrs: &Xattrs) -> Result<()> {
    for name in client.listxattr(ino).await? {
        let is_stale = name.starts_with(object::XATTR_PREFIX.as_bytes())
            && name != OBJECT_XATTR.as_bytes()
            && !xattrs.contains_key(&name);
        if is_stale {
            ignore(client.removexattr(ino, &name).await, ErrorCode::NoAttribute)?;
        }
    }
    for (name, value) in xattrs {
        client.setxattr(ino, name, value, XattrMode::Any).await?;
    }
    Ok(())
}
