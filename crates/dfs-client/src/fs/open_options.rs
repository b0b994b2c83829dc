//! Opening and creating files.

use std::path::Path;

use dfs_types::{ErrorCode, commit::CommitPrecondition};

use super::{
    Dfs, File, SymlinkPolicy,
    file::FileAccess,
    process_owner,
    resolve::{Resolved, entry_error},
    with_path,
};
use crate::{ClusterFile, CreateOutcome, Error, NewFile, types::check_modifiable};

/// Permission bits of a new file, unless the caller chooses others.
const FILE_MODE_DEFAULT: u32 = 0o644;
/// Maximum attempts to open a path whose file is deleted between the lookup and the open.
const OPEN_ATTEMPTS_MAX: u32 = 10;

/// Options for opening a [`File`], with the meaning that they have in [`std::fs::OpenOptions`].
///
/// Creation and truncation take effect with the first commit of the file. Until then, other
/// handles see no file, or the old content.
///
/// # Examples
/// ```
#[doc = example_start!()]
/// use dfs_client::OpenOptions;
/// use tokio::io::AsyncWriteExt as _;
///
/// for line in ["started\n", "finished\n"] {
///     let mut log = OpenOptions::new().append(true).create(true).open(&dfs, "/job.log").await?;
///     log.write_all(line.as_bytes()).await?;
///     log.close().await?;
/// }
/// assert_eq!(dfs.read("/job.log").await?, b"started\nfinished\n");
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct OpenOptions {
    access: FileAccess,
    truncate: bool,
    create: bool,
    create_new: bool,
    mode: u32,
}

impl Default for OpenOptions {
    fn default() -> Self {
        Self::new()
    }
}

impl OpenOptions {
    /// Returns options with every flag off.
    #[must_use]
    pub fn new() -> Self {
        Self {
            access: FileAccess::default(),
            truncate: false,
            create: false,
            create_new: false,
            mode: FILE_MODE_DEFAULT,
        }
    }

    /// Allows reading.
    pub fn read(&mut self, read: bool) -> &mut Self {
        self.access.read = read;
        self
    }

    /// Allows writing.
    pub fn write(&mut self, write: bool) -> &mut Self {
        self.access.write = write;
        self
    }

    /// Allows writing, and sends `AsyncWrite` writes to the end of the file. A commit places them
    /// after whatever other clients have appended, so concurrent appends lose nothing.
    pub fn append(&mut self, append: bool) -> &mut Self {
        self.access.append = append;
        self
    }

    /// Empties the file. The commit moves the old content to the trash.
    pub fn truncate(&mut self, truncate: bool) -> &mut Self {
        self.truncate = truncate;
        self
    }

    /// Creates the file if it does not exist.
    pub fn create(&mut self, create: bool) -> &mut Self {
        self.create = create;
        self
    }

    /// Creates the file, and fails if the name exists or another handle is creating it. The first
    /// commit fails with `PreconditionFailed` if a later creator of the name has committed first.
    pub fn create_new(&mut self, create_new: bool) -> &mut Self {
        self.create_new = create_new;
        self
    }

    /// Sets the permission bits of a new file. The default is `0o644`. No umask applies.
    pub fn mode(&mut self, mode: u32) -> &mut Self {
        self.mode = mode;
        self
    }

    /// Opens the regular file at `path`. The handle sees every commit that has finished before.
    ///
    /// # Errors
    /// `NotFound`, `AlreadyExists`, `IsDirectory`, or `InvalidArgument` if the options contradict
    /// each other or the inode is of another type. Opening for writing fails with `ReadOnly` in a
    /// snapshot, and with `NotPermitted` if the file exists and has the write-once policy.
    pub async fn open(&self, dfs: &Dfs, path: impl AsRef<Path>) -> Result<File, Error> {
        let path = path.as_ref();
        let file = with_path("open", path, self.open_inode(dfs, path)).await?;
        Ok(File::new(file, path, self.access))
    }

    pub(super) async fn open_inode(&self, dfs: &Dfs, path: &Path) -> Result<ClusterFile, Error> {
        self.validate()?;
        let client = dfs.client();
        let last = if self.create_new {
            SymlinkPolicy::NoFollow
        } else {
            dfs.symlink_policy()
        };
        let mut attempts = 0;
        let file = loop {
            let ino = match dfs.resolver().resolve(path, last).await? {
                Resolved::Entry {
                    parent,
                    name,
                    attr: None,
                } => {
                    if !self.create && !self.create_new {
                        return Err(entry_error(ErrorCode::NotFound, &name));
                    }
                    match client.create_file(parent, &name, self.new_file()).await? {
                        CreateOutcome::Created(file) => break file,
                        CreateOutcome::Joined(file) => {
                            check_modifiable(&file.attr())?;
                            break file;
                        }
                        CreateOutcome::Exists(attr) => attr.ino,
                    }
                }
                _ if self.create_new => {
                    return Err(Error::rejected(ErrorCode::AlreadyExists, "create the file"));
                }
                Resolved::Entry {
                    attr: Some(attr), ..
                } => attr.ino,
                Resolved::Directory(ino) => ino,
            };
            attempts += 1;
            match client.open_file(ino).await {
                // Another file may have been renamed over this one.
                Err(error)
                    if error.code() == ErrorCode::NotFound && attempts < OPEN_ATTEMPTS_MAX => {}
                Err(error) => return Err(error),
                Ok(file) => {
                    if self.access.is_writable() {
                        check_modifiable(&file.attr())?;
                    }
                    break file;
                }
            }
        };
        if self.create_new {
            file.set_precondition(CommitPrecondition::Uncreated);
        }
        if self.truncate {
            file.replace_content().await?;
        }
        Ok(file)
    }

    fn new_file(&self) -> NewFile {
        let (uid, gid) = process_owner();
        NewFile {
            mode: self.mode,
            umask: 0,
            uid,
            gid,
            exclusive: self.create_new,
        }
    }

    fn validate(&self) -> Result<(), Error> {
        let is_writable = self.access.is_writable();
        let operation = if !self.access.read && !is_writable {
            "open a file without read, write or append access"
        } else if !is_writable && (self.truncate || self.create || self.create_new) {
            "create or truncate a file without write or append access"
        } else if self.access.append && self.truncate && !self.create_new {
            "combine append and truncate"
        } else {
            return Ok(());
        };
        Err(Error::rejected(ErrorCode::InvalidArgument, operation))
    }
}
