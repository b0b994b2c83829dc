//! The directories that hold multipart uploads, so that any gateway can continue one.
//!
//! ```text
//! ROOT/.s3-uploads.UID/               mode 0700; exists while it has uploads
//! ROOT/.s3-uploads.UID/UPLOAD/        its attribute names the key, and has the object's attributes
//! ROOT/.s3-uploads.UID/UPLOAD/00001   a part
//! ```
//!
//! ROOT is the bucket or, if that is deeper, the subtree of the access key. Parts thus count against
//! the quota. UID is the user of the key, or 0.

use std::{collections::BTreeMap, time::Duration};

use dfs_client::{
    Attr, Client, Dfs, ErrorCode, FileKind, ListDepth, ListQuery, ListedFile, XattrMode,
    fs::SymlinkPolicy,
};
use dfs_common::InodeId;
use dfs_sys::failpoint::{self, Failpoint};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use s3s::S3ErrorCode;
use serde::{Deserialize, Serialize};

use crate::{
    destination::ignore,
    error::{GatewayError, Result, contended, reject},
    object::{OBJECT_XATTR, Xattrs},
    path::{self, ObjectPath, UPLOADS_PREFIX},
};

/// Holds the [`UploadRecord`].
const UPLOAD_XATTR: &[u8] = b"user.s3.upload";
/// Decides a race between an abort and a completion: [`ABORTED`], or the time at which a completion
/// started, in decimal nanoseconds since the Unix epoch.
const CLAIM_XATTR: &[u8] = b"user.s3.claim";
const ABORTED: &[u8] = b"aborted";
/// A completion that is older has lost its gateway. It needs only a few operations, which have deadlines.
const CLAIM_LIFETIME_NS: i64 = 900 * 1_000_000_000;
/// Number of hexadecimal digits of an upload id.
const ID_DIGITS: usize = 48;
/// Maximum attempts to create an upload while others remove the empty area.
const ATTEMPTS_MAX: usize = 32;
/// Maximum number of parts that are removed at a time.
const REMOVALS_IN_FLIGHT_MAX: usize = 32;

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
        let now_ns = self.now_ns();
        let id = format!("{now_ns:016x}{:032x}", rand::random::<u128>());
        let value = postcard::to_stdvec(record).expect("strings can be serialized");
        for _ in 0..ATTEMPTS_MAX {
            match self.create_directory(&id).await {
                Ok(dir) => {
                    failpoint::hit(Failpoint::S3UploadCreated);
                    self.client
                        .setxattr(dir.ino, UPLOAD_XATTR, &value, XattrMode::Any)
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
        if id.len() != ID_DIGITS || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(None);
        }
        let names = [self.names(), vec![id.as_bytes()]].concat();
        let mut lookup = path::look_up(self.client, &names, Some(UPLOAD_XATTR)).await?;
        self.directory(&lookup.attrs)?;
        let upload = lookup.attrs.pop().zip(lookup.xattrs.get(UPLOAD_XATTR));
        let upload = upload.and_then(|(directory, record)| parse(id, directory, record));
        Ok(upload.filter(|upload| upload.record.key == path.key()))
    }

    /// Like [`Self::find`], but fails with `NoSuchUpload`.
    pub(super) async fn require(&self, path: ObjectPath<'_>, id: &str) -> Result<MultipartUpload> {
        self.find(path, id).await?.ok_or_else(no_such_upload)
    }

    /// Calls `visit` for each upload.
    pub(super) async fn for_each(&self, mut visit: impl FnMut(MultipartUpload)) -> Result<()> {
        self.for_each_entry(&self.path(), UPLOAD_XATTR, |id, entry| {
            let upload = entry
                .xattr
                .and_then(|record| parse(id, entry.attr, &record));
            upload.into_iter().for_each(&mut visit);
        })
        .await
    }

    /// Returns the parts of an upload by number, each with its [`OBJECT_XATTR`].
    pub(super) async fn parts(&self, id: &str) -> Result<BTreeMap<u16, ListedFile>> {
        let mut parts = BTreeMap::new();
        let path = format!("{}{id}/", self.path());
        self.for_each_entry(&path, OBJECT_XATTR.as_bytes(), |name, entry| {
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
        xattr: &[u8],
        mut visit: impl FnMut(&str, ListedFile),
    ) -> Result<()> {
        let mut after = Vec::new();
        loop {
            let query = ListQuery {
                prefix: path.as_bytes(),
                after: &after,
                limit: 0,
                depth: ListDepth::Directory,
                xattr: Some(xattr),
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

    /// Runs `complete`, unless the upload has been aborted. An abort fails meanwhile.
    pub(super) async fn claim_for<T>(
        &self,
        upload: &MultipartUpload,
        complete: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let now = self.now_ns().to_string();
        let earlier = self.claim(upload, now.as_bytes()).await?;
        match earlier.as_deref() {
            Some(ABORTED) => return Err(no_such_upload()),
            Some(_) => {
                self.set_claim(upload, now.as_bytes(), XattrMode::Any)
                    .await?
            }
            None => {}
        }
        let result = complete.await;
        // After any other error, the commit may still take effect.
        let is_refused = match &result {
            Ok(_) => false,
            Err(GatewayError::S3(_)) => true,
            Err(GatewayError::Cluster(error)) => matches!(
                error.code(),
                ErrorCode::NotPermitted
                    | ErrorCode::PermissionDenied
                    | ErrorCode::PreconditionFailed
                    | ErrorCode::QuotaExceeded
            ),
        };
        // An earlier completion may still be running.
        if is_refused
            && earlier.is_none()
            && let Err(error) = self
                .client
                .removexattr(upload.directory.ino, CLAIM_XATTR)
                .await
        {
            tracing::debug!(%error, "the claim of a failed completion remains until it expires");
        }
        result
    }

    /// Removes an upload, unless it is being completed.
    pub(super) async fn abort(&self, upload: &MultipartUpload) -> Result<()> {
        let earlier = self.claim(upload, ABORTED).await?;
        let started_ns = earlier.and_then(|claim| String::from_utf8(claim).ok()?.parse().ok());
        if let Some(started_ns) = started_ns {
            if self.now_ns().saturating_sub(started_ns) < CLAIM_LIFETIME_NS {
                let message =
                    "cannot abort the upload while it is being completed; try again later";
                return Err(reject(S3ErrorCode::OperationAborted, message));
            }
            self.set_claim(upload, ABORTED, XattrMode::Any).await?;
        }
        self.remove(&upload.id, upload.directory.ino).await
    }

    /// Sets the claim if there is none, and otherwise returns it.
    async fn claim(&self, upload: &MultipartUpload, value: &[u8]) -> Result<Option<Vec<u8>>> {
        match self.set_claim(upload, value, XattrMode::Create).await {
            Err(error) if error.is(ErrorCode::AlreadyExists) => {}
            result => return result.map(|()| None),
        }
        match self
            .client
            .getxattr(upload.directory.ino, CLAIM_XATTR)
            .await
        {
            Err(error) if error.code() == ErrorCode::NotFound => Err(no_such_upload()),
            Err(error) if error.code() == ErrorCode::NoAttribute => Err(contended("the upload")),
            claim => Ok(Some(claim?)),
        }
    }

    async fn set_claim(
        &self,
        upload: &MultipartUpload,
        value: &[u8],
        mode: XattrMode,
    ) -> Result<()> {
        match self
            .client
            .setxattr(upload.directory.ino, CLAIM_XATTR, value, mode)
            .await
        {
            Err(error) if error.code() == ErrorCode::NotFound => Err(no_such_upload()),
            result => Ok(result.map(drop)?),
        }
    }

    fn now_ns(&self) -> i64 {
        self.client.options().credentials.cluster_time_ns()
    }

    /// Removes an upload with its parts, and the area if that was the last.
    pub(super) async fn remove(&self, id: &str, directory: InodeId) -> Result<()> {
        let client = self.client;
        // This ends the upload. If a later step fails, the rest expires.
        let ended = client.removexattr(directory, UPLOAD_XATTR).await;
        if !matches!(&ended, Err(error) if error.code() == ErrorCode::NotFound) {
            ignore(ended, ErrorCode::NoAttribute)?;
        }
        // One by one, because a whole tree would count against the quota while it is in the trash.
        stream::iter(self.parts(id).await?.into_keys())
            .map(|number| async move {
                let removed = client.unlink(directory, part_name(number).as_bytes()).await;
                ignore(removed, ErrorCode::NotFound)
            })
            .buffer_unordered(REMOVALS_IN_FLIGHT_MAX)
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
        self.for_each_entry(&self.path(), UPLOAD_XATTR, |id, entry| {
            if entry.attr.kind == FileKind::Directory
                && entry.attr.mtime.saturating_ns() < cutoff_ns
            {
                expired.push((id.to_owned(), entry.attr.ino));
            }
        })
        .await?;
        for (id, directory) in expired {
            self.remove(&id, directory).await?;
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

fn parse(id: &str, directory: Attr, record: &[u8]) -> Option<MultipartUpload> {
    Some(MultipartUpload {
        id: id.to_owned(),
        directory,
        record: postcard::from_bytes(record).ok()?,
    })
}

pub(super) fn no_such_upload() -> GatewayError {
    reject(
        S3ErrorCode::NoSuchUpload,
        "the upload has been completed or aborted, or has expired",
    )
}
