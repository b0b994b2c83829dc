//! The entry point of the path-based API.

use std::{
    ffi::{OsStr, OsString},
    fmt,
    fs::Permissions,
    os::unix::{
        ffi::{OsStrExt as _, OsStringExt as _},
        fs::PermissionsExt as _,
    },
    path::{Path, PathBuf},
    sync::Arc,
};

use dfs_types::{ErrorCode, FileKind, InodeId, SetAttr, credential::IdentityMapping};
use tokio::time::Instant;

use super::{
    DirBuilder, File, FileVersion, Metadata, OpenOptions, PutCondition, ReadDir, SymlinkPolicy,
    dir,
    file::READ_BYTES_MAX,
    process_owner, put,
    resolve::{PathResolver, entry_error},
    with_path,
};
use crate::{
    Client, ClusterFile, CommitMode, Credentials, Error, FileReader, Options, RenameFlags,
    RestoreDestination, StatFs,
    copy::{self, CloneStats, TreeEvent, TreeStats, UploadMode, UploadSummary},
};

/// A connection to a cluster, with the operations of [`std::fs`]. Clones are cheap and share one
/// session and one memory budget.
///
/// Paths start at the root of the cluster, with or without a leading `/`. A trailing `/` is
/// ignored. New inodes belong to the effective user and group of this process. Access is limited by
/// the credential: permission bits are enforced only if the credential maps user ids.
///
/// # Errors
/// Methods list the [codes](Error::code) that are specific to them. Every method can also fail
/// because its path cannot be resolved, the credential does not allow the operation, or the cluster
/// does not respond within [`Options::deadline`]. A change that fails with a timeout, or whose
/// future is dropped, may still be applied, but never twice.
///
/// # Examples
/// ```
#[doc = example_start!()]
/// dfs.create_dir_all("/runs/7").await?;
/// dfs.write("/runs/7/loss.tmp", "0.25").await?;
/// dfs.rename("/runs/7/loss.tmp", "/runs/7/loss").await?;
/// assert_eq!(dfs.metadata("/runs/7/loss").await?.len(), 4);
/// assert_eq!(dfs.read("/runs/7/loss").await?, b"0.25");
///
/// dfs.remove_dir_all("/runs").await?;
/// assert!(!dfs.exists("/runs").await?);
/// dfs.close().await;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Dfs {
    client: Client,
    symlink_policy: SymlinkPolicy,
}

impl From<Client> for Dfs {
    fn from(client: Client) -> Self {
        Self {
            client,
            symlink_policy: SymlinkPolicy::default(),
        }
    }
}

impl fmt::Debug for Dfs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dfs")
            .field("meta", &self.options().meta)
            .finish_non_exhaustive()
    }
}

impl Dfs {
    /// Connects with default options to the cluster that issued a credentials file, such as the
    /// `/etc/dfs/client.pem` that `dfsctl join` writes. Renewed credentials are written back.
    ///
    /// # Errors
    /// [`Error::Credentials`] if the file is unusable, or as [`Dfs::connect_with`].
    pub async fn connect(credentials: impl AsRef<Path>) -> Result<Self, Error> {
        let path = credentials.as_ref().to_owned();
        let credentials = dfs_rpc::platform::spawn_blocking(move || Credentials::load(&path))
            .await?
            .map_err(|error| Error::Credentials(Arc::new(error)))?;
        Self::connect_with(Options::new(credentials.meta_addresses(), credentials)).await
    }

    /// Connects with these options, and opens a session.
    ///
    /// # Errors
    /// The options are invalid, or no metadata node responds before the deadline.
    pub async fn connect_with(options: Options) -> Result<Self, Error> {
        Client::connect(options).await.map(Self::from)
    }

    /// Sets whether this handle follows symbolic links. By default it does.
    #[must_use]
    pub fn with_symlink_policy(mut self, policy: SymlinkPolicy) -> Self {
        self.symlink_policy = policy;
        self
    }

    /// Closes the session of all clones. Uncommitted changes are lost. Without this call, the
    /// cluster keeps the session, and the names that it has reserved, until its lease expires.
    pub async fn close(&self) {
        self.client.close().await;
    }

    /// Returns the options of the connection.
    #[must_use]
    pub fn options(&self) -> &Options {
        self.client.options()
    }

    /// Returns the inode-level client of this connection, for locks, extended attributes and
    /// statistics.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    pub(super) fn symlink_policy(&self) -> SymlinkPolicy {
        self.symlink_policy
    }

    pub(super) fn resolver(&self) -> PathResolver<'_> {
        PathResolver::new(&self.client, self.symlink_policy)
    }

    /// Opens a file for reading.
    ///
    /// # Errors
    /// Same as [`OpenOptions::open`].
    pub async fn open(&self, path: impl AsRef<Path>) -> Result<File, Error> {
        OpenOptions::new().read(true).open(self, path).await
    }

    /// Opens a file for writing, and creates or empties it with its first [commit](File#commits).
    ///
    /// # Errors
    /// Same as [`OpenOptions::open`].
    pub async fn create(&self, path: impl AsRef<Path>) -> Result<File, Error> {
        replacing().open(self, path).await
    }

    /// Returns the whole content of a file, as of one commit.
    ///
    /// # Errors
    /// Same as [`Dfs::read_versioned`].
    pub async fn read(&self, path: impl AsRef<Path>) -> Result<Vec<u8>, Error> {
        Ok(self.read_versioned(path).await?.0)
    }

    /// Returns the whole content of a file and the version of that content, for [`Dfs::put`].
    ///
    /// # Errors
    /// Those of [`Dfs::open`] and [`File::read_at`], `TooLarge` if the content cannot be allocated,
    /// or `TimedOut` if it changes during every attempt until the deadline.
    pub async fn read_versioned(
        &self,
        path: impl AsRef<Path>,
    ) -> Result<(Vec<u8>, FileVersion), Error> {
        let path = path.as_ref();
        with_path("read", path, async {
            let reader = OpenOptions::new()
                .read(true)
                .open_inode(self, path)
                .await?
                .reader();
            let deadline = Instant::now() + self.options().deadline;
            loop {
                if let Some(content) = read_one_version(&reader).await? {
                    return Ok(content);
                }
                if Instant::now() >= deadline {
                    let operation = "read a file that keeps changing";
                    return Err(Error::rejected(ErrorCode::TimedOut, operation));
                }
            }
        })
        .await
    }

    /// Creates a file or replaces its content, atomically and durably.
    ///
    /// # Errors
    /// Those of [`Dfs::create`] and [`File::close`].
    pub async fn write(&self, path: impl AsRef<Path>, data: impl AsRef<[u8]>) -> Result<(), Error> {
        let path = path.as_ref();
        with_path("write", path, async {
            let file = replacing().open_inode(self, path).await?;
            write_and_commit(&file, data.as_ref()).await.map(drop)
        })
        .await
    }

    /// Like [`Dfs::write`], but only if `condition` holds at the moment of the commit. Of several
    /// writers with the same condition, at most one succeeds. Returns the new version.
    ///
    /// # Errors
    /// `PreconditionFailed` if the condition does not hold, in which case nothing has changed.
    /// After a timeout or an expired session the write may have been applied: read the file to find
    /// out.
    ///
    /// # Examples
    /// A counter that any number of clients can increment:
    /// ```
    #[doc = example_start!()]
    /// use dfs_client::{ErrorCode, PutCondition};
    ///
    /// dfs.put("/counter", "0", PutCondition::IfAbsent).await?;
    /// loop {
    ///     let (data, version) = dfs.read_versioned("/counter").await?;
    ///     let next = String::from_utf8(data)?.parse::<u64>()? + 1;
    ///     match dfs.put("/counter", next.to_string(), PutCondition::IfVersion(version)).await {
    ///         Ok(_) => break,
    ///         Err(error) if error.code() == ErrorCode::PreconditionFailed => continue,
    ///         Err(error) => return Err(error.into()),
    ///     }
    /// }
    /// assert_eq!(dfs.read("/counter").await?, b"1");
    /// # Ok(()) }
    /// ```
    pub async fn put(
        &self,
        path: impl AsRef<Path>,
        data: impl AsRef<[u8]>,
        condition: PutCondition,
    ) -> Result<FileVersion, Error> {
        let path = path.as_ref();
        let write = async {
            let file = put::open(self, path, condition).await?;
            write_and_commit(&file, data.as_ref()).await
        };
        let result = write.await;
        result.map_err(|error| put::map_error(error, condition).at_path("write", path))
    }

    /// Creates or replaces the file `to` with the content of the file `from`, atomically, and
    /// returns its size. The files share their chunks, so no data is transferred. A new file gets
    /// the permission bits of `from`, without set-id bits.
    ///
    /// # Errors
    /// Those of [`Dfs::open`] and [`Dfs::write`].
    ///
    /// # Examples
    /// ```
    #[doc = example_start!()]
    /// dfs.write("/model", "weights").await?;
    /// assert_eq!(dfs.copy("/model", "/model.bak").await?, 7);
    /// dfs.write("/model", "new weights").await?;
    /// assert_eq!(dfs.read("/model.bak").await?, b"weights");
    /// # Ok(()) }
    /// ```
    pub async fn copy(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<u64, Error> {
        let from = from.as_ref();
        let to = to.as_ref();
        let source = with_path(
            "copy",
            from,
            OpenOptions::new().read(true).open_inode(self, from),
        )
        .await?;
        with_path("copy to", to, async {
            let mode = source.attr().mode & 0o777;
            let copy = replacing().mode(mode).open_inode(self, to).await?;
            let size = copy.copy_from(&source, 0, 0, u64::MAX).await?;
            let size = size.ok_or(Error::Internal("a file that was just opened is dirty"))?;
            copy.commit(CommitMode::Foreground).await?;
            Ok(size)
        })
        .await
    }

    /// Returns the attributes of the inode at `path`, following a symbolic link.
    ///
    /// # Errors
    /// `NotFound`.
    pub async fn metadata(&self, path: impl AsRef<Path>) -> Result<Metadata, Error> {
        let path = path.as_ref();
        let attr = self.resolver().attr(path, self.symlink_policy);
        with_path("stat", path, attr).await.map(Metadata::new)
    }

    /// Like [`Dfs::metadata`], but describes a symbolic link itself.
    ///
    /// # Errors
    /// `NotFound`.
    pub async fn symlink_metadata(&self, path: impl AsRef<Path>) -> Result<Metadata, Error> {
        let path = path.as_ref();
        let attr = self.resolver().attr(path, SymlinkPolicy::NoFollow);
        with_path("stat", path, attr).await.map(Metadata::new)
    }

    /// Returns whether `path` leads to an inode.
    ///
    /// # Errors
    /// Those of [`Dfs::metadata`], except `NotFound`.
    pub async fn exists(&self, path: impl AsRef<Path>) -> Result<bool, Error> {
        match self.metadata(path).await {
            Err(error) if error.code() == ErrorCode::NotFound => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// Sets the permission bits of the inode at `path`, following a symbolic link.
    ///
    /// # Errors
    /// `NotFound`.
    pub async fn set_permissions(
        &self,
        path: impl AsRef<Path>,
        permissions: Permissions,
    ) -> Result<(), Error> {
        let path = path.as_ref();
        let change = SetAttr {
            mode: Some(permissions.mode() & 0o7777),
            ..SetAttr::default()
        };
        with_path("set the permissions of", path, async {
            let attr = self.resolver().attr(path, self.symlink_policy).await?;
            self.client.setattr(attr.ino, change).await.map(drop)
        })
        .await
    }

    /// Lists a directory, without `.` and `..`.
    ///
    /// # Errors
    /// `NotFound` or `NotDirectory`.
    ///
    /// # Examples
    /// ```
    #[doc = example_start!()]
    /// dfs.create_dir("/logs").await?;
    /// dfs.write("/logs/a", "12").await?;
    /// dfs.write("/logs/b", "345").await?;
    ///
    /// let mut bytes = 0;
    /// let mut entries = dfs.read_dir("/logs").await?;
    /// while let Some(entry) = entries.next_entry().await? {
    ///     bytes += entry.metadata().len();
    /// }
    /// assert_eq!(bytes, 5);
    /// # Ok(()) }
    /// ```
    pub async fn read_dir(&self, path: impl AsRef<Path>) -> Result<ReadDir, Error> {
        let path = path.as_ref();
        with_path("list", path, async {
            let ino = self.resolver().directory(path).await?;
            ReadDir::of_directory(&self.client, ino, path).await
        })
        .await
    }

    /// Lists everything but directories whose path starts with `prefix`, at any depth, like a
    /// listing of an object store. The prefix is compared as bytes: `/a` also matches `/ab/c`.
    /// Symbolic links are not followed.
    ///
    /// # Errors
    /// Only those that [all methods](Self#errors) have.
    pub async fn list_files(&self, prefix: impl AsRef<OsStr>) -> Result<ReadDir, Error> {
        let prefix = prefix.as_ref().as_bytes();
        let slashes = prefix.iter().take_while(|byte| **byte == b'/').count();
        ReadDir::of_prefix(&self.client, &prefix[slashes..]).await
    }

    /// Creates a directory with mode `0o755`. [`DirBuilder`] has more options.
    ///
    /// # Errors
    /// Same as [`DirBuilder::create`].
    pub async fn create_dir(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        DirBuilder::new().create(self, path).await
    }

    /// Creates a directory and its missing parents. It is not an error if they exist.
    ///
    /// # Errors
    /// Same as [`DirBuilder::create_all`].
    pub async fn create_dir_all(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        DirBuilder::new().create_all(self, path).await
    }

    /// Removes anything but a directory. A file that loses its last name goes to the trash.
    ///
    /// # Errors
    /// `NotFound` or `IsDirectory`.
    pub async fn remove_file(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        let path = path.as_ref();
        with_path("remove", path, async {
            let (parent, name) = self.resolver().parent(path).await?;
            self.client.unlink(parent, name).await.map(drop)
        })
        .await
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory` or `NotEmpty`.
    pub async fn remove_dir(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        let path = path.as_ref();
        with_path("remove", path, async {
            let (parent, name) = self.resolver().parent(path).await?;
            self.client.rmdir(parent, name).await.map(drop)
        })
        .await
    }

    /// Removes a directory and everything in it. Symbolic links are removed, not followed,
    /// including one at `path`.
    ///
    /// The removal is atomic and takes constant time, and the tree becomes one trash entry. With a
    /// credential that maps user ids, the tree is removed entry by entry instead, because the
    /// permissions of every directory must be checked.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `NotPermitted` if the tree contains an administrator's
    /// subvolume, or `NotEmpty` if another client is adding entries.
    pub async fn remove_dir_all(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        let path = path.as_ref();
        with_path("remove", path, async {
            let (parent, name) = self.resolver().parent(path).await?;
            let attr = self.client.lookup(parent, name).await?;
            let identity = self.options().credentials.credential().scope.identity;
            match attr.kind {
                FileKind::Directory if identity == IdentityMapping::Trusted => {
                    self.client.remove_tree(parent, name).await.map(drop)
                }
                FileKind::Directory => dir::remove_tree(&self.client, parent, name, attr.ino).await,
                FileKind::Symlink => self.client.unlink(parent, name).await.map(drop),
                _ => Err(entry_error(ErrorCode::NotDirectory, name)),
            }
        })
        .await
    }

    /// Renames `from` to `to` atomically, replacing what is there.
    ///
    /// # Errors
    /// Same as rename(2).
    pub async fn rename(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<(), Error> {
        self.rename_with(from.as_ref(), to.as_ref(), RenameFlags::default())
            .await
    }

    /// Like [`Dfs::rename`], but never replaces anything. With it, a file of any size can be
    /// published under a name only if that name is free.
    ///
    /// # Errors
    /// Same as [`Dfs::rename`]; also `AlreadyExists`.
    pub async fn rename_no_replace(
        &self,
        from: impl AsRef<Path>,
        to: impl AsRef<Path>,
    ) -> Result<(), Error> {
        let flags = RenameFlags {
            no_replace: true,
            exchange: false,
            whiteout: None,
        };
        self.rename_with(from.as_ref(), to.as_ref(), flags).await
    }

    async fn rename_with(&self, from: &Path, to: &Path, flags: RenameFlags) -> Result<(), Error> {
        let rename = async {
            let (parent, name) = self.resolver().parent(from).await?;
            let (new_parent, new_name) = self.resolver().parent(to).await?;
            self.client
                .rename(parent, name, new_parent, new_name, flags)
                .await
        };
        let result = rename.await.map(drop);
        result.map_err(|error| error.at_path(format!("rename {from:?} to"), to))
    }

    /// Creates the symbolic link `link`, which points to `target`.
    ///
    /// # Errors
    /// `AlreadyExists`.
    ///
    /// # Examples
    /// ```
    #[doc = example_start!()]
    /// dfs.create_dir("/v2").await?;
    /// dfs.symlink("v2", "/latest").await?;
    /// assert_eq!(dfs.read_link("/latest").await?, std::path::Path::new("v2"));
    /// assert!(dfs.metadata("/latest").await?.is_dir());
    /// assert!(dfs.symlink_metadata("/latest").await?.is_symlink());
    /// # Ok(()) }
    /// ```
    pub async fn symlink(
        &self,
        target: impl AsRef<Path>,
        link: impl AsRef<Path>,
    ) -> Result<(), Error> {
        let target = target.as_ref().as_os_str().as_bytes();
        let link = link.as_ref();
        with_path("create", link, async {
            let (parent, name) = self.resolver().parent(link).await?;
            let (uid, gid) = process_owner();
            self.client
                .symlink(parent, name, target, uid, gid)
                .await
                .map(drop)
        })
        .await
    }

    /// Returns the target of a symbolic link.
    ///
    /// # Errors
    /// `NotFound`, or `InvalidArgument` if `path` is not a symbolic link.
    pub async fn read_link(&self, path: impl AsRef<Path>) -> Result<PathBuf, Error> {
        let path = path.as_ref();
        with_path("read the link", path, async {
            let attr = self.resolver().attr(path, SymlinkPolicy::NoFollow).await?;
            Ok(OsString::from_vec(self.client.readlink(attr.ino).await?).into())
        })
        .await
    }

    /// Creates `link` as another name of `original`, which is not followed if it is a symbolic
    /// link.
    ///
    /// # Errors
    /// `NotFound`, `AlreadyExists`, or `NotPermitted` if `original` is a directory.
    pub async fn hard_link(
        &self,
        original: impl AsRef<Path>,
        link: impl AsRef<Path>,
    ) -> Result<(), Error> {
        let original = original.as_ref();
        let link = link.as_ref();
        let attr = self.resolver().attr(original, SymlinkPolicy::NoFollow);
        let attr = with_path("link to", original, attr).await?;
        with_path("create", link, async {
            let (parent, name) = self.resolver().parent(link).await?;
            self.client.link(attr.ino, parent, name).await.map(drop)
        })
        .await
    }

    /// Restores the trash entry `id`, as listed by `dfsctl trash list`, as the new file `path`.
    ///
    /// # Errors
    /// `NotFound` if the entry is not in the trash, `AlreadyExists`, or `PermissionDenied` if the
    /// file is restored to its former path, and another user may have replaced a directory on that
    /// path.
    pub async fn restore_from_trash(
        &self,
        id: u64,
        path: impl AsRef<Path>,
        destination: RestoreDestination,
    ) -> Result<(), Error> {
        let path = path.as_ref();
        with_path("restore", path, async {
            let (parent, name) = self.resolver().parent(path).await?;
            self.client
                .restore_from_trash(InodeId(id), parent, name, destination)
                .await
                .map(drop)
        })
        .await
    }

    /// Returns the space usage and inode count of the cluster.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn statfs(&self) -> Result<StatFs, Error> {
        self.client.statfs(InodeId::ROOT).await
    }

    /// Clones a file or a tree to the new path `to`, with owners, modes, times and extended
    /// attributes, and without transferring data. `progress` receives cumulative statistics.
    ///
    /// # Errors
    /// Same as [`copy::clone_tree`].
    pub async fn clone_tree(
        &self,
        from: impl AsRef<Path>,
        to: impl AsRef<Path>,
        progress: impl FnMut(CloneStats),
    ) -> Result<CloneStats, Error> {
        let from = from.as_ref();
        let to = to.as_ref();
        let source = self.resolver().attr(from, SymlinkPolicy::NoFollow);
        let source = with_path("clone", from, source).await?;
        with_path("clone to", to, async {
            let (parent, name) = self.resolver().parent(to).await?;
            copy::clone_tree(&self.client, &source, parent, name, progress).await
        })
        .await
    }

    /// Uploads a local file atomically and resumably. See [`copy::upload()`]. Like the other
    /// uploads and downloads, it resolves neither symbolic links nor `..` in `remote`.
    ///
    /// # Errors
    /// Same as [`copy::upload()`].
    pub async fn upload(
        &self,
        local: impl AsRef<Path>,
        remote: impl AsRef<Path>,
        manifest_dir: &Path,
        mode: UploadMode,
        progress: impl Fn(u64, u64) + Send + Sync,
    ) -> Result<UploadSummary, Error> {
        let remote = copy_path(remote.as_ref());
        copy::upload(
            &self.client,
            local.as_ref(),
            remote,
            manifest_dir,
            mode,
            progress,
        )
        .await
    }

    /// Downloads a file, and returns the attributes of the downloaded version. See
    /// [`copy::download()`].
    ///
    /// # Errors
    /// Same as [`copy::download()`].
    pub async fn download(
        &self,
        remote: impl AsRef<Path>,
        local: impl AsRef<Path>,
        progress: impl Fn(u64, u64) + Send + Sync,
    ) -> Result<Metadata, Error> {
        let remote = copy_path(remote.as_ref());
        let attr = copy::download(&self.client, remote, local.as_ref(), progress).await?;
        Ok(Metadata::new(attr))
    }

    /// Uploads a local directory and everything in it. See [`copy::upload_tree`].
    ///
    /// # Errors
    /// Same as [`copy::upload_tree`].
    pub async fn upload_tree(
        &self,
        local: impl AsRef<Path>,
        remote: impl AsRef<Path>,
        on_event: impl Fn(TreeEvent<'_>) + Sync,
    ) -> Result<TreeStats, Error> {
        let remote = copy_path(remote.as_ref());
        copy::upload_tree(&self.client, local.as_ref(), remote, on_event).await
    }

    /// Downloads a directory and everything in it. See [`copy::download_tree`].
    ///
    /// # Errors
    /// Same as [`copy::download_tree`].
    pub async fn download_tree(
        &self,
        remote: impl AsRef<Path>,
        local: impl AsRef<Path>,
        on_event: impl Fn(TreeEvent<'_>) + Sync,
    ) -> Result<TreeStats, Error> {
        let remote = copy_path(remote.as_ref());
        copy::download_tree(&self.client, remote, local.as_ref(), on_event).await
    }
}

/// Returns the options that create a file or replace its content.
fn replacing() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true);
    options
}

/// Returns `path` without its leading slash, so that `/a` and `a` use the same manifest, which is
/// the local progress record of an upload.
fn copy_path(path: &Path) -> &[u8] {
    let bytes = path.as_os_str().as_bytes();
    bytes.strip_prefix(b"/").unwrap_or(bytes)
}

async fn write_and_commit(file: &ClusterFile, data: &[u8]) -> Result<FileVersion, Error> {
    file.write_at(0, data).await?;
    let outcome = file.commit(CommitMode::Foreground).await?;
    Ok(FileVersion::of(&outcome.attr))
}

/// Reads a whole file. Returns `None` if the reader has moved to another version meanwhile.
async fn read_one_version(reader: &FileReader) -> Result<Option<(Vec<u8>, FileVersion)>, Error> {
    let attr = reader.file().attr();
    let version = FileVersion::of(&attr);
    let size = usize::try_from(attr.size).unwrap_or(usize::MAX);
    let mut data = Vec::new();
    data.try_reserve_exact(size)
        .map_err(|_| Error::rejected(ErrorCode::TooLarge, format!("allocate {size} bytes")))?;
    for offset in (0..attr.size).step_by(READ_BYTES_MAX) {
        let pieces = match reader.read_version(version, offset, READ_BYTES_MAX).await {
            Err(error) if error.code() == ErrorCode::PreconditionFailed => return Ok(None),
            pieces => pieces?,
        };
        for piece in pieces {
            data.extend_from_slice(&piece);
        }
    }
    Ok(Some((data, version)))
}
