//! The steps of a write: a file without a name gets the content and the attributes, and one commit
//! gives it the name. A failure before that leaves no trace.
//!
//! Missing directories are created just before the commit, and marked as implicit. A DELETE removes
//! implicit directories that are empty, so a write creates them again if they vanish under it.

use std::ops::{Deref, Range};

use dfs_client::{
    Attr, Client, ClusterFile, ErrorCode, FileKind, FileVersion, NewFile, PutCondition,
    SupersededFiles, XattrMode,
};
use dfs_os::failpoint::{self, Failpoint};
use dfs_types::acl::ACCESS_ACL_XATTR;
use s3s::{S3ErrorCode, dto::ETagCondition};

use crate::{
    error::{GatewayError, Result, contended, not_implemented, reject},
    implicit,
    object::{self, OBJECT_XATTR, StoredObject, Xattrs},
    path::{self, ObjectPath},
};

/// Applies to files and directories, unless their parent has a default ACL.
pub(crate) const UMASK: u32 = 0o022;
/// The mode of a new file, before the umask.
const FILE_MODE: u32 = 0o666;
/// Maximum attempts of a write whose directories are removed concurrently.
const ATTEMPTS_MAX: usize = 32;

/// A file that has no name yet. Dropping it also gives up a commit that is still being retried, which
/// could otherwise overwrite a later PUT.
pub(crate) struct PendingObject(ClusterFile);

impl PendingObject {
    /// Creates a file that belongs to the owner of `dir`, unless the access key has a user.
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

    /// Sets the attributes that are committed with the content. Without `etag`, the entity tag derives
    /// from the inode.
    pub(crate) async fn describe(&self, etag: Option<&str>, xattrs: &Xattrs) -> Result<()> {
        if let Some(etag) = etag {
            let value = object::bind_etag(self.ino(), etag);
            self.setxattr(OBJECT_XATTR.as_bytes(), &value, XattrMode::Any)
                .await?;
        }
        for (name, value) in xattrs {
            self.setxattr(name, value, XattrMode::Any).await?;
        }
        Ok(())
    }

    /// Clones `range` of the version of a file that has the attributes `source` to `offset`.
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
        // Versions only grow, so the clone is of this one if the source still has it.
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

/// The conditions of a write.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WriteConditions<'a> {
    pub(crate) if_match: Option<&'a ETagCondition>,
    pub(crate) if_none_match: Option<&'a ETagCondition>,
}

impl WriteConditions<'_> {
    /// Translates the conditions into one that the state machine evaluates with the commit.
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

/// The place of an object that is being written.
pub(crate) struct Destination<'a> {
    client: &'a Client,
    path: ObjectPath<'a>,
    names: Vec<&'a [u8]>,
    condition: Option<PutCondition>,
    /// The directories that lead to the object, as far as they exist. The first is the bucket.
    directories: Vec<Attr>,
    /// The file that had the name when the write started.
    replaced: Option<Attr>,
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
        };
        destination.replaced = destination.look_up().await?;
        Ok(destination)
    }

    /// Looks up the directories again. They may have been renamed during a long upload.
    pub(crate) async fn refresh(&mut self) -> Result<()> {
        self.look_up().await.map(drop)
    }

    /// Returns the regular file that has the name.
    async fn look_up(&mut self) -> Result<Option<Attr>> {
        let mut file = None;
        let mut attrs = path::look_up(self.client, &self.names, None).await?.attrs;
        if attrs.len() == self.names.len() && !self.path.is_directory() {
            let existing = attrs.remove(self.names.len() - 1);
            if existing.kind == FileKind::Directory {
                return Err(self.conflict(self.names.len(), "a directory"));
            }
            if self.condition == Some(PutCondition::IfAbsent) {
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

    /// Returns the deepest directory that exists.
    pub(crate) fn directory(&self) -> &Attr {
        self.directories.last().expect("the bucket exists")
    }

    /// Creates the file for the content. It gets the permissions of the file that it replaces.
    pub(crate) async fn create(&self) -> Result<PendingObject> {
        self.create_with_mode(FILE_MODE).await
    }

    /// Like [`Self::create`]. As with cp(1), a new copy of a private file is private too.
    pub(crate) async fn create_copy(&self, source: &Attr) -> Result<PendingObject> {
        let is_public = source.mode & 0o004 != 0;
        let mode = if is_public {
            FILE_MODE
        } else {
            source.mode & FILE_MODE
        };
        self.create_with_mode(mode).await
    }

    async fn create_with_mode(&self, mode: u32) -> Result<PendingObject> {
        let client = self.client;
        let dir = self.directory();
        let Some(replaced) = &self.replaced else {
            return PendingObject::create_as(client, dir, dir, mode).await;
        };
        let file = PendingObject::create_as(client, dir, replaced, replaced.mode & 0o777).await?;
        if replaced.xattrs.has_access_acl {
            let acl = client.getxattr(replaced.ino, ACCESS_ACL_XATTR).await;
            let acl = acl.map_err(|error| match error.code() {
                ErrorCode::NotFound | ErrorCode::NoAttribute => contended("the object"),
                _ => error.into(),
            })?;
            file.setxattr(ACCESS_ACL_XATTR, &acl, XattrMode::Any)
                .await?;
        }
        Ok(file)
    }

    /// Commits `file` as the object, and unlinks the files in `supersedes` in the same step.
    pub(crate) async fn publish(
        &mut self,
        file: &PendingObject,
        supersedes: Option<&SupersededFiles>,
    ) -> Result<Attr> {
        let parents = self.names.len() - 1;
        let umask = if self.replaced.is_some() { 0 } else { UMASK };
        for _ in 0..ATTEMPTS_MAX {
            let creates_directories = self.directories.len() < parents;
            let published = async {
                self.create_directories(parents).await?;
                let parent = self.directory().ino;
                let name = self.names[parents];
                let commit = file.publish(parent, name, umask, self.condition, supersedes.cloned());
                Ok::<_, GatewayError>(commit.await?.attr)
            };
            match published.await {
                Err(error) if error.is(ErrorCode::NotFound) => self.refresh().await?,
                Err(error) if creates_directories => {
                    implicit::prune(self.client, &self.names[..self.directories.len()]).await;
                    return Err(error);
                }
                result => return result,
            }
        }
        Err(contended("the directory of the key"))
    }

    /// Creates the directory that the key names, or turns the existing one into an object. It gets
    /// `xattrs` in place of those that it had.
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
        // First, because it protects the directory from being pruned.
        let marked = client.setxattr(ino, OBJECT_XATTR.as_bytes(), object::MARKER, XattrMode::Any);
        let attr = marked.await?;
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
        Ok(attr)
    }

    /// Ensures that the first `count` names are directories.
    async fn create_directories(&mut self, count: usize) -> Result<()> {
        let client = self.client;
        while self.directories.len() < count {
            let name = self.names[self.directories.len()];
            let parent = self.directory();
            let created =
                client.mkdir_with_umask(parent.ino, name, 0o777, UMASK, parent.uid, parent.gid);
            let dir = match created.await {
                Ok(change) => {
                    failpoint::hit(Failpoint::S3DirectoryCreated);
                    // Another PUT may have made it an object meanwhile.
                    let marked = implicit::mark(client, &change.attr, XattrMode::Create);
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

/// Treats the error `code` as success.
pub(crate) fn ignore<T>(
    result: std::result::Result<T, dfs_client::Error>,
    code: ErrorCode,
) -> Result<()> {
    match result {
        Err(error) if error.code() != code => Err(error.into()),
        Ok(_) | Err(_) => Ok(()),
    }
}
