//! The directories that hold multipart uploads. All state of an upload is in the cluster, so any
//! gateway can continue an upload that another has begun.
//!
//! ```text
//! ROOT/.s3-uploads.UID/               mode 0700; exists while it has uploads
//! ROOT/.s3-uploads.UID/ID/upload      its attribute names the key, and has the object's attributes
//! ROOT/.s3-uploads.UID/ID/00001       a part
//! ```
//!
//! The directory `.s3-uploads.UID` is called an *area*. ROOT is the bucket or, if the access key is
//! restricted to a subtree of the bucket, that subtree. Parts therefore count against the quota of
//! ROOT. UID is the user of the access key, or 0 if it has none.
//!
//! Parts get the replication factor, the quota and the trash retention of the subvolume that they
//! are in, and the completed object reuses their chunks. If the object's key leads into another
//! subvolume than that of ROOT, the parts are therefore stored in a *nested* area inside that
//! subvolume. The upload's id then ends with the path depth of the directory that contains the
//! nested area. Such an upload also has a directory without parts in the area of ROOT, through
//! which it is listed and expired. That directory is created first and removed last.
//!
//! Anybody who may write to ROOT can create an entry with the name of another user's area, and the
//! sticky bit may keep that user from removing the entry. The upload is then *detached*: its id has
//! a mark, and its directory is `ROOT/.s3-uploads.UID.ID`, a name that nobody can guess in advance.
//!
//! Anybody who may write to ROOT can also rename a victim's directory there, without being allowed
//! to empty it, and give it the name of an upload. The gateway expires uploads with the access key
//! of each user, so if it trusted the name, it would delete the victim's files. It therefore
//! unlinks files only in a directory that no other user can write to, and that has the
//! [`RECORD_FILE`] or the [`DIRECTORY_XATTR`]. It never descends into subdirectories.

use std::{collections::BTreeMap, future::ready, pin::pin, time::Duration};

use dfs_client::{
    Attr, Client, Dfs, ErrorCode, FileKind, ListDepth, ListQuery, ListedFile, SupersededFiles,
    XattrMode, fs::SymlinkPolicy,
};
use dfs_os::failpoint::{self, Failpoint};
use dfs_types::InodeId;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use s3s::{S3ErrorCode, dto::ETag};
use serde::{Deserialize, Serialize};

use super::{
    checksum::{ChecksumPlan, ObjectChecksum},
    destination::{FILE_MODE, PendingObject},
    object::{self, CHECKSUM_XATTR, OBJECT_XATTR, Xattrs},
    path::{self, ObjectPath, UPLOADS_PREFIX},
};
use crate::error::{GatewayError, Result, contended, ignore, reject};

/// An upload is in progress while its directory has this file. Both a completion and an abort
/// unlink it, so only one of them succeeds.
const RECORD_FILE: &[u8] = b"upload";
/// The attribute of the [`RECORD_FILE`] that holds the [`UploadRecord`].
const RECORD_XATTR: &[u8] = b"user.s3.upload";
/// An empty attribute on the directory of an upload, which identifies the directory once the
/// [`RECORD_FILE`] is gone. Releases up to 0.3.0 did not set it.
const DIRECTORY_XATTR: &[u8] = b"user.s3.multipart-directory";
/// The entry of [`UploadRecord::xattrs`] that holds the [`ChecksumPlan`]. The object does not get
/// it.
pub(crate) const PLAN_XATTR: &str = "user.s3.checksum-plan";
/// The prefix of empty attributes on the directory of an upload, followed by an octal mode. Such an
/// attribute records that a part was copied from a private file, and limits the mode of the
/// completed object.
const MODE_XATTR_PREFIX: &str = "user.s3.mode.";
/// Number of hexadecimal digits of an upload id. The id of a nested upload has [`DEPTH_DIGITS`]
/// more, which give the depth of its area.
const ID_DIGITS: usize = 48;
const DEPTH_DIGITS: usize = 4;
/// Replaces the last random digit in the id of a detached upload.
const DETACHED_MARK: char = 'x';
/// Maximum attempts to create an upload while other requests keep removing the empty area, and to
/// remove an upload while parts keep arriving.
const ATTEMPTS_MAX: usize = 32;
/// Maximum number of parts that are removed, or of uploads that are looked up, at a time.
const REQUESTS_IN_FLIGHT_MAX: usize = 32;

/// The parameters of `CreateMultipartUpload`, which are stored until the upload ends.
#[derive(Serialize, Deserialize)]
pub(crate) struct UploadRecord {
    pub(crate) key: String,
    /// The extended attributes for the completed object.
    pub(crate) xattrs: Xattrs,
}

/// An upload that is in progress.
pub(crate) struct MultipartUpload {
    pub(crate) id: String,
    pub(crate) directory: Attr,
    pub(crate) record: UploadRecord,
}

/// A part that has been uploaded.
pub(crate) struct StoredPart {
    pub(crate) attr: Attr,
    pub(crate) etag: ETag,
    /// `None` until [`UploadArea::add_checksums`].
    pub(crate) checksum: Option<ObjectChecksum>,
}

impl MultipartUpload {
    pub(crate) fn checksum_plan(&self) -> Option<ChecksumPlan> {
        ChecksumPlan::from_xattr(self.record.xattrs.get(PLAN_XATTR.as_bytes())?)
    }

    /// Keeps the object from getting more permissions than `mode`.
    pub(crate) async fn limit_mode(&self, client: &Client, mode: u32) -> Result<()> {
        // Each mode has an attribute of its own. Parts arrive concurrently, so updates of a single
        // attribute could overwrite each other.
        let name = format!("{MODE_XATTR_PREFIX}{mode:o}");
        client
            .setxattr(self.directory.ino, name.as_bytes(), b"", XattrMode::Any)
            .await?;
        Ok(())
    }

    /// Returns the mode for the completed object, within all limits from [`Self::limit_mode`].
    pub(crate) async fn mode(&self, client: &Client) -> Result<u32> {
        let names = client.listxattr(self.directory.ino).await?;
        let limits = names.iter().filter_map(|name| {
            let digits = str::from_utf8(name).ok()?.strip_prefix(MODE_XATTR_PREFIX)?;
            u32::from_str_radix(digits, 8).ok()
        });
        Ok(limits.fold(FILE_MODE, |mode, limit| mode & limit))
    }

    /// Returns the files that a completion with these parts unlinks.
    pub(crate) fn files(&self, parts: impl Iterator<Item = u16>) -> SupersededFiles {
        let parts = parts.map(|number| part_name(number).into_bytes());
        SupersededFiles {
            parent: self.directory.ino,
            names: parts.chain([RECORD_FILE.to_vec()]).collect(),
        }
    }
}

/// Where the directory of an upload is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UploadPlacement {
    InArea,
    Detached,
}

impl UploadPlacement {
    fn of(id: &str) -> Self {
        if id.contains(DETACHED_MARK) {
            Self::Detached
        } else {
            Self::InArea
        }
    }
}

/// The uploads of one access key in one bucket. Access keys with the same ROOT and the same user
/// share an area.
#[derive(Clone)]
pub(crate) struct UploadArea<'a> {
    client: &'a Client,
    /// The components of the area's path, starting with the bucket.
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

    /// Returns the area with the parts of the upload `id` for `path`: this one, or a nested one.
    pub(crate) fn holding(&self, path: ObjectPath<'_>, id: &str) -> Self {
        let depth = id
            .get(ID_DIGITS..)
            .and_then(|digits| usize::from_str_radix(digits, 16).ok());
        let names = path.names();
        let mut area = self.clone();
        if let Some(depth) = depth.filter(|depth| (1..names.len()).contains(depth)) {
            let root = names[..depth]
                .iter()
                .map(|name| String::from_utf8_lossy(name).into_owned());
            area.names.splice(..self.names.len() - 1, root);
        }
        area
    }

    fn names(&self) -> Vec<&[u8]> {
        self.names.iter().map(String::as_bytes).collect()
    }

    /// Returns the text to which an upload's id is appended to form the path of the upload's
    /// directory.
    fn prefix(&self, placement: UploadPlacement) -> String {
        let separator = match placement {
            UploadPlacement::InArea => '/',
            UploadPlacement::Detached => '.',
        };
        format!("/{}{separator}", self.names.join("/"))
    }

    fn path_of(&self, id: &str) -> String {
        self.prefix(UploadPlacement::of(id)) + id
    }

    /// Picks the directory of the area, or of a detached upload, from `attrs`, the inodes on its
    /// path. Returns `None` unless it is a directory of the area's user. Anybody who may write to
    /// ROOT can create a directory with that name, and could then read and replace the parts.
    fn directory<'b>(&self, attrs: &'b [Attr]) -> Option<&'b Attr> {
        let dir = attrs.get(self.names.len() - 1);
        dir.filter(|dir| dir.kind == FileKind::Directory && dir.uid == self.owner.0)
    }

    fn dfs(&self) -> Dfs {
        Dfs::from(self.client.clone()).with_symlink_policy(SymlinkPolicy::NoFollow)
    }

    /// Creates an upload, and returns its id. Ids sort by the time of their creation. `directories`
    /// are the existing directories on `path`, starting with the bucket.
    pub(crate) async fn begin(
        &self,
        path: ObjectPath<'_>,
        directories: &[Attr],
        record: &UploadRecord,
    ) -> Result<String> {
        let now_ns = self.client.options().credentials.cluster_time_ns();
        let new_id = || format!("{now_ns:016x}{:032x}", rand::random::<u128>());
        if let Some(id) = self.begin_as(path, directories, new_id(), record).await? {
            return Ok(id);
        }
        let id = format!("{}{DETACHED_MARK}", &new_id()[..ID_DIGITS - 1]);
        let begun = self.begin_as(path, directories, id, record).await?;
        begun.ok_or_else(|| contended(&self.prefix(UploadPlacement::InArea)))
    }

    /// Creates the upload `id`, nested if necessary, and returns its final id. Returns `None` if an
    /// area that the upload needs cannot be used.
    async fn begin_as(
        &self,
        path: ObjectPath<'_>,
        directories: &[Attr],
        id: String,
        record: &UploadRecord,
    ) -> Result<Option<String>> {
        let subvolume = directories.last().map(|deepest| deepest.subvolume);
        let outside = directories
            .iter()
            .take_while(|dir| Some(dir.subvolume) != subvolume);
        let top_depth = outside.count() + 1;
        if top_depth < self.names.len() {
            return Ok(self.create(&id, record).await?.then_some(id));
        }
        match self.begin_nested(path, &id, top_depth, record).await {
            // The key's user may not write to the root of the subvolume. Try the deepest existing
            // directory of the object's path.
            Err(error)
                if error.is(ErrorCode::PermissionDenied) && top_depth < directories.len() =>
            {
                self.begin_nested(path, &id, directories.len(), record)
                    .await
            }
            begun => begun,
        }
    }

    async fn begin_nested(
        &self,
        path: ObjectPath<'_>,
        id: &str,
        depth: usize,
        record: &UploadRecord,
    ) -> Result<Option<String>> {
        let id = format!("{id}{depth:0DEPTH_DIGITS$x}");
        if !self.create(&id, record).await? {
            return Ok(None);
        }
        let created = self.holding(path, &id).create(&id, record).await;
        if !matches!(created, Ok(true)) {
            self.remove(&id, None).await?;
        }
        Ok(created?.then_some(id))
    }

    /// Returns `false` if the area cannot be used.
    async fn create(&self, id: &str, record: &UploadRecord) -> Result<bool> {
        let value = postcard::to_vec(record).expect("strings can be serialized");
        for _ in 0..ATTEMPTS_MAX {
            match self.create_directory(id).await {
                Ok(None) => break,
                Ok(Some(dir)) => {
                    failpoint::hit(Failpoint::S3UploadCreated);
                    self.client
                        .setxattr(dir.ino, DIRECTORY_XATTR, b"", XattrMode::Any)
                        .await?;
                    let file = PendingObject::create(self.client, &dir).await?;
                    file.setxattr(RECORD_XATTR, &value, XattrMode::Any).await?;
                    file.publish(dir.ino, RECORD_FILE, 0o077, None, None)
                        .await?;
                    return Ok(true);
                }
                Err(error)
                    if error.is(ErrorCode::NotFound) || error.is(ErrorCode::AlreadyExists) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }

    async fn create_directory(&self, id: &str) -> Result<Option<Attr>> {
        let names = self.names();
        let area_name = &self.names[names.len() - 1];
        let (uid, gid) = self.owner;
        let mkdir = async |parent: &Attr, name: &str| {
            let created = self
                .client
                .mkdir(parent.ino, name.as_bytes(), 0o700, uid, gid);
            Result::Ok(created.await?.attr)
        };
        let attrs = path::look_up(self.client, &names, None).await?.attrs;
        let Some(root) = attrs.get(names.len() - 2) else {
            let message = "the directory to which the access key is restricted does not exist";
            return Err(reject(S3ErrorCode::AccessDenied, message));
        };
        if UploadPlacement::of(id) == UploadPlacement::Detached {
            return mkdir(root, &format!("{area_name}.{id}")).await.map(Some);
        }
        let area = match self.directory(&attrs) {
            // Check the mode too. Another user may have renamed a directory of the owner that
            // others can write to, and could then replace the uploads in it.
            Some(area) if area.mode & 0o722 == 0o700 => area.clone(),
            None if attrs.len() < names.len() => mkdir(root, area_name).await?,
            Some(_) | None => return Ok(None),
        };
        mkdir(&area, id).await.map(Some)
    }

    /// Returns the upload `id`, if it exists and is for `path`.
    pub(crate) async fn find(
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
        if ![ID_DIGITS, ID_DIGITS + DEPTH_DIGITS].contains(&id.len())
            || !id
                .chars()
                .all(|c| c.is_ascii_hexdigit() || c == DETACHED_MARK)
        {
            return Ok(None);
        }
        let path = self.path_of(id);
        let mut names = path::names_of(path.as_bytes());
        names.push(RECORD_FILE);
        let lookup = path::look_up(self.client, &names, Some(RECORD_XATTR)).await?;
        if self.directory(&lookup.attrs).is_none() {
            return Ok(None);
        }
        // Trust the record only if the area's user owns its file. The owner of a file can set its
        // attributes even if the file is in a directory that is private to another user.
        let record_file = lookup.attrs.get(names.len() - 1);
        let is_owned = record_file.is_some_and(|file| file.uid == self.owner.0);
        let record = lookup
            .xattrs
            .get(RECORD_XATTR)
            .filter(|_| is_owned)
            .and_then(|record| postcard::from_bytes(record).ok());
        let directory = lookup.attrs.into_iter().nth(names.len() - 2);
        let directory = directory.filter(|directory| directory.kind == FileKind::Directory);
        Ok(directory.map(|directory| (directory, record)))
    }

    /// Like [`Self::find`], but fails with `NoSuchUpload`.
    pub(crate) async fn require(&self, path: ObjectPath<'_>, id: &str) -> Result<MultipartUpload> {
        self.find(path, id).await?.ok_or_else(no_such_upload)
    }

    /// Calls `visit` for each upload.
    pub(crate) async fn for_each(&self, mut visit: impl FnMut(MultipartUpload)) -> Result<()> {
        let mut uploads = pin!(
            self.candidates()
                .await?
                .map_ok(|(id, _)| async move { self.load(&id).await })
                .try_buffer_unordered(REQUESTS_IN_FLIGHT_MAX)
        );
        while let Some(upload) = uploads.try_next().await? {
            upload.into_iter().for_each(&mut visit);
        }
        Ok(())
    }

    /// Returns the parts of an upload by number.
    pub(crate) async fn parts(&self, id: &str) -> Result<BTreeMap<u16, StoredPart>> {
        let mut parts = BTreeMap::new();
        let mut entries = pin!(self.entries(self.path_of(id) + "/", Some(OBJECT_XATTR)));
        while let Some((name, entry)) = entries.try_next().await? {
            if let (FileKind::File, Ok(number)) = (entry.attr.kind, name.parse()) {
                let part = StoredPart {
                    etag: object::etag_of(&entry.attr, entry.xattr.as_deref()),
                    attr: entry.attr,
                    checksum: None,
                };
                parts.insert(number, part);
            }
        }
        Ok(parts)
    }

    /// Fills in the checksums of `parts`. A part that has been uploaded again or modified since it
    /// was listed gets none.
    pub(crate) async fn add_checksums(
        &self,
        id: &str,
        parts: &mut BTreeMap<u16, StoredPart>,
    ) -> Result<()> {
        let mut entries = pin!(self.entries(self.path_of(id) + "/", Some(CHECKSUM_XATTR)));
        while let Some((name, entry)) = entries.try_next().await? {
            let part = name.parse().ok().and_then(|number| parts.get_mut(&number));
            if let Some(part) =
                part.filter(|part| part.attr.ino == entry.attr.ino && entry.attr.data_version == 1)
            {
                part.checksum = entry.xattr.as_deref().and_then(ObjectChecksum::from_xattr);
            }
        }
        Ok(())
    }

    /// Lists the entries that may be uploads, with their ids.
    async fn candidates(&self) -> Result<impl Stream<Item = Result<(String, ListedFile)>>> {
        let attrs = path::look_up(self.client, &self.names(), None).await?.attrs;
        let area = self.directory(&attrs).map(|_| UploadPlacement::InArea);
        let entries = stream::iter(area.into_iter().chain([UploadPlacement::Detached]))
            .flat_map(|placement| self.entries(self.prefix(placement), None));
        // The user may be allowed to write to ROOT, but not to list it.
        Ok(entries.filter(|entry| {
            ready(!matches!(entry, Err(error) if error.is(ErrorCode::PermissionDenied)))
        }))
    }

    /// Lists the entries of a directory whose paths start with `path`, with the rest of each name.
    fn entries(
        &self,
        path: String,
        xattr: Option<&'static str>,
    ) -> impl Stream<Item = Result<(String, ListedFile)>> {
        let client = self.client;
        let pages = stream::try_unfold(Some(Vec::new()), move |cursor: Option<Vec<u8>>| {
            let path = path.clone();
            async move {
                let Some(after) = cursor else {
                    return Result::Ok(None);
                };
                let query = ListQuery {
                    prefix: path.as_bytes(),
                    after: &after,
                    limit: 0,
                    depth: ListDepth::Directory,
                    xattr: xattr.map(str::as_bytes),
                };
                let page = client.list_files(query).await?;
                let cursor = page
                    .files
                    .last()
                    .filter(|_| !page.end)
                    .map(|last| last.path.clone());
                let mut entries = Vec::new();
                for entry in page.files {
                    let name =
                        String::from_utf8_lossy(entry.path.get(path.len()..).unwrap_or_default());
                    entries.push(Result::Ok((name.trim_end_matches('/').to_owned(), entry)));
                }
                Ok(Some((stream::iter(entries), cursor)))
            }
        });
        pages.try_flatten()
    }

    /// Ends an upload. Fails with `NoSuchUpload` if it has ended meanwhile.
    pub(crate) async fn abort(&self, upload: &MultipartUpload) -> Result<()> {
        match self.client.unlink(upload.directory.ino, RECORD_FILE).await {
            Ok(_) => Ok(()),
            Err(error) if error.code() == ErrorCode::NotFound => Err(no_such_upload()),
            Err(error) => Err(error.into()),
        }
    }

    /// Removes all that remains of the upload `id` for `path`, in this area and in a nested one.
    /// `ended` is the directory whose [`RECORD_FILE`] the caller has just unlinked, if any. Returns
    /// whether all is gone.
    pub(crate) async fn discard(
        &self,
        path: ObjectPath<'_>,
        id: &str,
        ended: Option<InodeId>,
    ) -> Result<bool> {
        let mut is_gone = true;
        if id.len() > ID_DIGITS {
            is_gone = self.holding(path, id).remove(id, ended).await?;
        }
        Ok(self.remove(id, ended).await? && is_gone)
    }

    /// Removes the directory of an upload with its files, and the area if that was the last.
    /// Returns whether the directory is gone. It stays if it has anything that the gateway has not
    /// put there.
    async fn remove(&self, id: &str, ended: Option<InodeId>) -> Result<bool> {
        let Some((directory, record)) = self.look_up(id).await? else {
            return Ok(true);
        };
        let has_had_record = record.is_some() || ended == Some(directory.ino);
        let is_upload =
            self.is_private(&directory) && (has_had_record || self.is_marked(&directory).await?);
        // If a gateway crashes between creating a directory and marking it, the directory is empty
        // and unidentified. So rmdir is tried even if `is_upload` is false.
        let mut is_gone = false;
        for _ in 0..ATTEMPTS_MAX {
            if is_upload {
                self.unlink_parts(id, directory.ino).await?;
                // The record is unlinked after the parts. If this removal is interrupted, the
                // record may be all that identifies the directory as an upload.
                if record.is_some() {
                    let unlinked = self.client.unlink(directory.ino, RECORD_FILE).await;
                    ignore(unlinked, ErrorCode::NotFound)?;
                }
            }
            is_gone = self.remove_empty_directory(id).await?;
            // Requests that were in progress when the upload ended may still add parts.
            if is_gone || !is_upload {
                break;
            }
        }
        if !is_gone {
            tracing::warn!(
                path = self.path_of(id),
                "a directory with the name of a multipart upload stays, because the gateway may not have \
                 created its content; rename or remove it on a mount"
            );
        } else if UploadPlacement::of(id) == UploadPlacement::InArea
            && let Err(error) = self
                .dfs()
                .remove_dir(self.prefix(UploadPlacement::InArea))
                .await
        {
            // Usually the area still has other uploads. Otherwise the removal of the next upload
            // tries again.
            tracing::trace!(%error, "the directory of the uploads remains");
        }
        Ok(is_gone)
    }

    /// Returns whether only the user of this area can create files in `directory` and set its
    /// attributes. If there is an ACL, the group bits of the mode are its mask.
    fn is_private(&self, directory: &Attr) -> bool {
        directory.uid == self.owner.0 && directory.mode & 0o022 == 0
    }

    async fn is_marked(&self, directory: &Attr) -> Result<bool> {
        match self.client.listxattr(directory.ino).await {
            Ok(names) => Ok(names.iter().any(|name| name.as_slice() == DIRECTORY_XATTR)),
            // Another gateway has removed the directory meanwhile.
            Err(error) if error.code() == ErrorCode::NotFound => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Unlinks the parts of the upload `id`. They are unlinked from the inode `directory`, because
    /// another directory may have taken its path since it was checked.
    async fn unlink_parts(&self, id: &str, directory: InodeId) -> Result<()> {
        let client = self.client;
        stream::iter(self.parts(id).await?.into_keys())
            .map(|number| async move {
                let removed = client.unlink(directory, part_name(number).as_bytes()).await;
                ignore(removed, ErrorCode::NotFound)
            })
            .buffer_unordered(REQUESTS_IN_FLIGHT_MAX)
            .try_collect::<()>()
            .await
    }

    /// Removes the directory of the upload `id` if it is empty. Returns whether it is gone.
    async fn remove_empty_directory(&self, id: &str) -> Result<bool> {
        let dfs = self.dfs();
        match dfs.remove_dir(self.path_of(id)).await {
            Err(error) if error.code() == ErrorCode::NotEmpty => Ok(false),
            removed => ignore(removed, ErrorCode::NotFound).map(|()| true),
        }
    }

    /// Removes the uploads that have received no part in the `expiry` before `now_ns`, and
    /// directories of that age which never became an upload.
    pub(crate) async fn remove_expired(&self, now_ns: i64, expiry: Duration) -> Result<()> {
        let cutoff_ns = now_ns.saturating_sub(expiry.as_nanos().try_into().unwrap_or(i64::MAX));
        let is_expired =
            |dir: &Attr| dir.kind == FileKind::Directory && dir.mtime.saturating_ns() < cutoff_ns;
        let mut entries = pin!(self.candidates().await?);
        while let Some((id, entry)) = entries.try_next().await? {
            if !is_expired(&entry.attr) {
                continue;
            }
            let path = self.path_of(&id);
            // A user of a mount can make one upload inaccessible. That must not stop the removal of
            // the remaining uploads.
            match self.remove_unless_active(&id, is_expired).await {
                Ok(true) => tracing::info!(path, "removed an abandoned multipart upload"),
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(path, %error, "cannot remove an abandoned multipart upload")
                }
            }
        }
        Ok(())
    }

    /// Removes an upload unless its parts are in a nested directory that has not expired. Returns
    /// whether it did.
    async fn remove_unless_active(
        &self,
        id: &str,
        is_expired: impl Fn(&Attr) -> bool,
    ) -> Result<bool> {
        let Some((_, record)) = self.look_up(id).await? else {
            return Ok(false);
        };
        let key = record.map(|record| record.key).unwrap_or_default();
        let Ok(path) = ObjectPath::new(&self.names[0], &key) else {
            return self.remove(id, None).await;
        };
        let holder = self.holding(path, id).look_up(id).await?;
        if holder.is_some_and(|(dir, _)| !is_expired(&dir)) {
            return Ok(false);
        }
        self.discard(path, id, None).await
    }
}

/// Returns the file name of a part.
pub(crate) fn part_name(number: u16) -> String {
    format!("{number:05}")
}

pub(crate) fn no_such_upload() -> GatewayError {
    reject(
        S3ErrorCode::NoSuchUpload,
        "the upload has been completed or aborted, or has expired",
    )
}
