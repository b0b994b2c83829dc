//! The directories that hold multipart uploads, so that any gateway can continue one.
//!
//! ```text
//! ROOT/.s3-uploads.UID/               mode 0700; exists while it has uploads
//! ROOT/.s3-uploads.UID/ID/upload      its attribute names the key, and has the object's attributes
//! ROOT/.s3-uploads.UID/ID/00001       a part
//! ```
//!
//! ROOT is the bucket or, if that is deeper, the subtree of the access key. Parts thus count against
//! the quota. UID is the user of the key, or 0.

use std::{collections::BTreeMap, time::Duration};

use dfs_client::{
    Attr, Client, Dfs, ErrorCode, FileKind, ListDepth, ListQuery, ListedFile, SupersededFiles,
    XattrMode, fs::SymlinkPolicy,
};
use dfs_os::failpoint::{self, Failpoint};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use s3s::S3ErrorCode;
use serde::{Deserialize, Serialize};

use crate::{
    destination::{PendingObject, ignore},
    error::{GatewayError, Result, contended, reject},
    object::{OBJECT_XATTR, Xattrs},
    path::{self, ObjectPath, UPLOADS_PREFIX},
};

/// An upload is in progress while its directory has this file. Both a completion and an abort unlink
/// it, so only one of them succeeds.
const RECORD_FILE: &[u8] = b"upload";
/// The attribute of the [`RECORD_FILE`] that holds the [`UploadRecord`].
const RECORD_XATTR: &[u8] = b"user.s3.upload";
/// Number of hexadecimal digits of an upload id.
const ID_DIGITS: usize = 48;
/// Maximum attempts to create an upload while others remove the empty area.
const ATTEMPTS_MAX: usize = 32;
/// Maximum number of parts that are removed, or of uploads that are looked up, at a time.
const REQUESTS_IN_FLIGHT_MAX: usize = 32;

/// What `CreateMultipartUpload` has specified.
#[derive(Serialize, Deserialize)]
pub(super) struct UploadRecord {
    pub(super) key: String,
    /// For the completed object.
    pub(super) xattrs: Xattrs,
}

/// An upload that is in progress.
pub(super) struct MultipartUpload {
    pub(super) id: String,
    pub(super) directory: Attr,
    pub(super) record: UploadRecord,
}

impl MultipartUpload {
    /// Returns the files that a completion with these parts unlinks.
    pub(super) fn files(&self, parts: impl Iterator<Item = u16>) -> SupersededFiles {
        let parts = parts.map(|number| part_name(number).into_bytes());
        SupersededFiles {
            parent: self.directory.ino,
            names: parts.chain([RECORD_FILE.to_vec()]).collect(),
        }
    }
}

/// The uploads of one access key in one bucket. Keys with the same root and user share it.
pub(crate) struct UploadArea<'a> {
    client: &'a Client,
    /// The components of its path.
    names: Vec<String>,
    owner: (u32, u32),
}

impl<'a> UploadArea<'a> {
    pub(crate) fn new(client: &'a Client, bucket: &str) -> Self {
        let scope = client.options().credentials.credential().scope;
        let owner = scope.identity.map(0, 0);
        let mut names: Vec<_> = scope
            .path
            .as_str()
            .split_terminator('/')
            .skip(1)
            .map(str::to_owned)
            .collect();
        if names.first().is_none_or(|first| first != bucket) {
            names = vec![bucket.to_owned()];
        }
        names.push(format!("{UPLOADS_PREFIX}.{}", owner.0));
        Self {
            client,
            names,
            owner,
        }
    }

    fn names(&self) -> Vec<&[u8]> {
        self.names.iter().map(String::as_bytes).collect()
    }

    fn path(&self) -> String {
        format!("/{}/", self.names.join("/"))
    }

    /// Returns the area's directory among the inodes on its path, if it exists.
    fn directory<'b>(&self, attrs: &'b [Attr]) -> Result<Option<&'b Attr>> {
        match attrs.get(self.names.len() - 1) {
            // Its creator could read and exchange the parts.
            Some(dir) if dir.uid != self.owner.0 || dir.kind != FileKind::Directory => {
                let message = format!(
                    "{} belongs to another user; remove it on a mount",
                    self.path()
                );
                Err(reject(S3ErrorCode::AccessDenied, message))
            }
            dir => Ok(dir),
        }
    }

    /// Creates an upload, and returns its id. Ids sort by the time of their creation.
    pub(super) async fn create(&self, record: &UploadRecord) -> Result<String> {
        let now_ns = self.client.options().credentials.cluster_time_ns();
        let id = format!("{now_ns:016x}{:032x}", rand::random::<u128>());
        let value = postcard::to_stdvec(record).expect("strings can be serialized");
        for _ in 0..ATTEMPTS_MAX {
            match self.create_directory(&id).await {
                Ok(dir) => {
                    failpoint::hit(Failpoint::S3UploadCreated);
                    let file = PendingObject::create(self.client, &dir).await?;
                    file.setxattr(RECORD_XATTR, &value, XattrMode::Any).await?;
                    file.publish(dir.ino, RECORD_FILE, 0o077, None, None)
                        .await?;
                    return Ok(id);
                }
                Err(error)
                    if error.is(ErrorCode::NotFound) || error.is(ErrorCode::AlreadyExists) => {}
                Err(error) => return Err(error),
            }
        }
        Err(contended(&self.path()))
    }

    async fn create_directory(&self, id: &str) -> Result<Attr> {
        let names = self.names();
        let (uid, gid) = self.owner;
        let attrs = path::look_up(self.client, &names, None).await?.attrs;
        let area = match (self.directory(&attrs)?, attrs.get(names.len() - 2)) {
            (Some(area), _) => area.ino,
            (None, Some(root)) => {
                self.client
                    .mkdir(root.ino, names[names.len() - 1], 0o700, uid, gid)
                    .await?
                    .attr
                    .ino
            }
            (None, None) => {
                let message = "the directory to which the access key is restricted does not exist";
                return Err(reject(S3ErrorCode::AccessDenied, message));
            }
        };
        Ok(self
            .client
            .mkdir(area, id.as_bytes(), 0o700, uid, gid)
            .await?
            .attr)
    }

    /// Returns the upload `id`, if it exists and is for `path`.
    pub(super) async fn find(
        &self,
        path: ObjectPath<'_>,
        id: &str,
    ) -> Result<Option<MultipartUpload>> {
        let upload = self.load(id).await?;
        Ok(upload.filter(|upload| upload.record.key == path.key()))
    }

    async fn load(&self, id: &str) -> Result<Option<MultipartUpload>> {
        let Some((directory, Some(record))) = self.look_up(id).await? else {
            return Ok(None);
        };
        Ok(Some(MultipartUpload {
            id: id.to_owned(),
            directory,
            record,
        }))
    }

    /// Returns the directory of the upload `id`, and its record unless the upload has ended.
    async fn look_up(&self, id: &str) -> Result<Option<(Attr, Option<UploadRecord>)>> {
        if id.len() != ID_DIGITS || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(None);
        }
        let names = [self.names(), vec![id.as_bytes(), RECORD_FILE]].concat();
        let lookup = path::look_up(self.client, &names, Some(RECORD_XATTR)).await?;
        self.directory(&lookup.attrs)?;
        let record = lookup
            .xattrs
            .get(RECORD_XATTR)
            .and_then(|record| postcard::from_bytes(record).ok());
        let directory = lookup.attrs.into_iter().nth(self.names.len());
        Ok(directory.map(|directory| (directory, record)))
    }

    /// Like [`Self::find`], but fails with `NoSuchUpload`.
    pub(super) async fn require(&self, path: ObjectPath<'_>, id: &str) -> Result<MultipartUpload> {
        self.find(path, id).await?.ok_or_else(no_such_upload)
    }

    /// Calls `visit` for each upload.
    pub(super) async fn for_each(&self, mut visit: impl FnMut(MultipartUpload)) -> Result<()> {
        let mut ids = Vec::new();
        self.for_each_entry(&self.path(), None, |id, _| ids.push(id.to_owned()))
            .await?;
        let mut uploads = stream::iter(ids)
            .map(|id| async move { self.load(&id).await })
            .buffer_unordered(REQUESTS_IN_FLIGHT_MAX);
        while let Some(upload) = uploads.try_next().await? {
            upload.into_iter().for_each(&mut visit);
        }
        Ok(())
    }

    /// Returns the parts of an upload by number, each with its [`OBJECT_XATTR`].
    pub(super) async fn parts(&self, id: &str) -> Result<BTreeMap<u16, ListedFile>> {
        let mut parts = BTreeMap::new();
        let path = format!("{}{id}/", self.path());
        self.for_each_entry(&path, Some(OBJECT_XATTR.as_bytes()), |name, entry| {
            if entry.attr.kind == FileKind::File {
                parts.extend(name.parse().ok().map(|number| (number, entry)));
            }
        })
        .await?;
        Ok(parts)
    }

    /// Calls `visit` with the name of each entry of the directory `path`.
    async fn for_each_entry(
        &self,
        path: &str,
        xattr: Option<&[u8]>,
        mut visit: impl FnMut(&str, ListedFile),
    ) -> Result<()> {
        let mut after = Vec::new();
        loop {
            let query = ListQuery {
                prefix: path.as_bytes(),
                after: &after,
                limit: 0,
                depth: ListDepth::Directory,
                xattr,
            };
            let page = self.client.list_files(query).await?;
            for entry in page.files {
                after.clone_from(&entry.path);
                let name = String::from_utf8_lossy(after.get(path.len()..).unwrap_or_default());
                visit(name.trim_end_matches('/'), entry);
            }
            if page.end {
                return Ok(());
            }
        }
    }

    /// Ends an upload and removes its parts. Fails with `NoSuchUpload` if it has ended meanwhile.
    pub(super) async fn abort(&self, upload: &MultipartUpload) -> Result<()> {
        match self.client.unlink(upload.directory.ino, RECORD_FILE).await {
            Ok(_) => self.remove(&upload.id).await,
            Err(error) if error.code() == ErrorCode::NotFound => Err(no_such_upload()),
            Err(error) => Err(error.into()),
        }
    }

    /// Removes the directory of an upload with its files, and the area if that was the last.
    pub(super) async fn remove(&self, id: &str) -> Result<()> {
        let client = self.client;
        let Some((directory, record)) = self.look_up(id).await? else {
            return Ok(());
        };
        let directory = directory.ino;
        // This ends the upload. If a later step fails, the rest expires.
        if record.is_some() {
            ignore(
                client.unlink(directory, RECORD_FILE).await,
                ErrorCode::NotFound,
            )?;
        }
        // One by one, because a whole tree would count against the quota while it is in the trash.
        stream::iter(self.parts(id).await?.into_keys())
            .map(|number| async move {
                let removed = client.unlink(directory, part_name(number).as_bytes()).await;
                ignore(removed, ErrorCode::NotFound)
            })
            .buffer_unordered(REQUESTS_IN_FLIGHT_MAX)
            .try_collect::<()>()
            .await?;
        let dfs = Dfs::from(client.clone()).with_symlink_policy(SymlinkPolicy::NoFollow);
        let path = format!("{}{id}", self.path());
        let removed = match dfs.remove_dir(&path).await {
            // A part has arrived meanwhile.
            Err(error) if error.code() == ErrorCode::NotEmpty => dfs.remove_dir_all(&path).await,
            removed => removed,
        };
        ignore(removed, ErrorCode::NotFound)?;
        if let Err(error) = dfs.remove_dir(self.path()).await {
            // Usually it has other uploads. If not, the next removal tries again.
            tracing::trace!(%error, "the directory of the uploads remains");
        }
        Ok(())
    }

    /// Removes the uploads that have received no part in the `expiry` before `now_ns`, and directories
    /// of that age which never became an upload.
    pub(crate) async fn remove_expired(&self, now_ns: i64, expiry: Duration) -> Result<()> {
        let cutoff_ns = now_ns.saturating_sub(expiry.as_nanos().try_into().unwrap_or(i64::MAX));
        let mut expired = Vec::new();
        self.for_each_entry(&self.path(), None, |id, entry| {
            if entry.attr.kind == FileKind::Directory
                && entry.attr.mtime.saturating_ns() < cutoff_ns
            {
                expired.push(id.to_owned());
            }
        })
        .await?;
        for id in expired {
            self.remove(&id).await?;
            tracing::info!(
                path = self.path(),
                id,
                "removed an abandoned multipart upload"
            );
        }
        Ok(())
    }
}

/// Returns the file name of a part.
pub(super) fn part_name(number: u16) -> String {
    format!("{number:05}")
}

pub(super) fn no_such_upload() -> GatewayError {
    reject(
        S3ErrorCode::NoSuchUpload,
        "the upload has been completed or aborted, or has expired",
    )
}
