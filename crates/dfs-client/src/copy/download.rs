//! Atomic, verified download of a file to the local disk.
//!
//! Files are mutable, so a download compares the file's data version before and after it has read
//! the content, and restarts if a commit came in between.

use std::{
    fs::{self, File, Metadata, OpenOptions, Permissions},
    io::{self, Write as _},
    os::{
        fd::AsFd as _,
        unix::ffi::OsStrExt as _,
        unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, fchown},
    },
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use dfs_os::atomic_file;
use dfs_types::{Attr, ErrorCode, FileKind};

use super::{
    local::{LocalEntry, PartialFile},
    local_io_error, run_blocking, run_local,
};
use crate::{Client, ClusterFile, CopyError, Error, LocalFileError, Seek};

/// Bytes per read: one chunk of the default size, so that each read needs one fetch.
const READ_BYTES: usize = 4 << 20;
/// Permission bits that a download sets. Excludes setuid, setgid and the sticky bit.
pub(super) const MODE_BITS: u32 = 0o777;
/// Maximum attempts to download a file that keeps changing.
const ATTEMPTS_MAX: u32 = 3;

/// The destination of a [`ContentSink`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SinkKind {
    /// A new regular file. Holes are skipped, and the download can restart.
    File,
    /// A pipe, a device or standard output. Holes are written as zeros.
    Stream,
}

/// Receives the content of a file.
#[derive(Debug)]
pub(super) struct ContentSink {
    file: Arc<File>,
    /// Shown in errors.
    path: PathBuf,
    kind: SinkKind,
}

impl ContentSink {
    pub(super) fn new(file: Arc<File>, path: PathBuf, kind: SinkKind) -> Self {
        Self { file, path, kind }
    }

    /// Writes the content of `source` as of one commit, and returns its attributes. `remote` is
    /// the path shown in errors. `progress(done, total)` counts bytes, including holes.
    pub(super) async fn receive(
        &self,
        source: &ClusterFile,
        remote: &[u8],
        progress: impl Fn(u64, u64),
    ) -> Result<Attr, Error> {
        let attempts = match self.kind {
            SinkKind::File => ATTEMPTS_MAX,
            SinkKind::Stream => 1,
        };
        for attempt in 0..attempts {
            if attempt > 0 {
                self.set_len(0).await?;
            }
            let before = source.attr();
            let end = self.copy(source, before.size, &progress).await?;
            source.refresh().await?;
            let after = source.attr();
            if after.data_version != before.data_version {
                continue;
            }
            if end < after.size {
                // The file ends with a hole.
                self.set_len(after.size).await?;
            }
            progress(after.size, after.size);
            return Ok(after);
        }
        let path = remote.escape_ascii().to_string();
        Err(CopyError::SourceChanged { path }.into())
    }

    /// Copies the first `size` bytes, or fewer if the file shrinks. Returns the end of the last
    /// write.
    async fn copy(
        &self,
        source: &ClusterFile,
        size: u64,
        progress: &impl Fn(u64, u64),
    ) -> Result<u64, Error> {
        let reader = source.reader();
        let mut offset = 0;
        progress(0, size);
        while offset < size {
            let mut end = size;
            if self.kind == SinkKind::File {
                match source.seek(offset, Seek::Data).await? {
                    Some(start) if start < size => offset = start,
                    _ => break,
                }
                let hole = source.seek(offset, Seek::Hole).await?;
                end = hole.map_or(size, |hole| hole.min(size));
            }
            while offset < end {
                let len = (end - offset).min(READ_BYTES as u64) as usize;
                let pieces = reader.read_at(offset, len).await?;
                if pieces.iter().all(Bytes::is_empty) {
                    return Ok(offset);
                }
                offset = self.write(pieces, offset).await?;
                progress(offset, size);
            }
        }
        Ok(offset)
    }

    /// Writes `pieces` at `offset` and returns the end offset.
    async fn write(&self, pieces: Vec<Bytes>, mut offset: u64) -> Result<u64, Error> {
        let file = Arc::clone(&self.file);
        let kind = self.kind;
        run_local("write", &self.path, move || {
            for piece in pieces {
                match kind {
                    SinkKind::File => file.write_all_at(&piece, offset)?,
                    SinkKind::Stream => (&*file).write_all(&piece)?,
                }
                offset += piece.len() as u64;
            }
            Ok(offset)
        })
        .await
    }

    async fn set_len(&self, size: u64) -> Result<(), Error> {
        let file = Arc::clone(&self.file);
        run_local("write", &self.path, move || file.set_len(size)).await
    }
}

/// The destination of the download of a single file.
#[derive(Debug)]
enum DownloadTarget {
    /// A pipe, a device or standard output, which is written directly.
    Stream(Arc<File>),
    /// A regular file, which is replaced when the download is complete.
    File {
        partial: PartialFile,
        /// The final path, after symbolic links.
        path: PathBuf,
        /// Metadata of the existing file at that path.
        replaced: Option<Box<Metadata>>,
    },
}

/// Whether `out` is the standard output of this process.
#[must_use]
pub fn is_stdout(out: &Path) -> bool {
    let stdout_metadata = io::stdout()
        .as_fd()
        .try_clone_to_owned()
        .and_then(|fd| File::from(fd).metadata());
    matches!((fs::metadata(out), stdout_metadata), (Ok(a), Ok(b)) if (a.dev(), a.ino()) == (b.dev(), b.ino()))
}

impl DownloadTarget {
    /// Opens the destination. `mode` is the mode of the remote file.
    fn open(out: &Path, mode: u32) -> Result<Self, Error> {
        if is_stdout(out) {
            // Standard output may be a file that other processes also write to, so it must not be
            // replaced.
            let stdout_fd = io::stdout()
                .as_fd()
                .try_clone_to_owned()
                .map_err(|e| local_io_error("write to", out, e))?;
            return Ok(Self::Stream(Arc::new(stdout_fd.into())));
        }
        let (path, replaced) = match fs::metadata(out) {
            Ok(meta) if meta.is_dir() => {
                return Err(LocalFileError::DestinationIsDirectory {
                    path: out.to_owned(),
                }
                .into());
            }
            // A pipe or device such as /dev/null is written directly and must not be replaced by a
            // file.
            Ok(meta) if !meta.is_file() => {
                let opened = OpenOptions::new()
                    .write(true)
                    .open(out)
                    .map_err(|e| local_io_error("open", out, e))?;
                return Ok(Self::Stream(Arc::new(opened)));
            }
            // If `out` is a symbolic link, the link stays and its target is replaced.
            Ok(meta) => (
                fs::canonicalize(out).map_err(|e| local_io_error("resolve", out, e))?,
                Some(Box::new(meta)),
            ),
            // Fail now, rather than at the rename after the whole download.
            Err(_) if out.as_os_str().as_bytes().ends_with(b"/") => {
                return Err(LocalFileError::MissingDirectory {
                    path: out.to_owned(),
                }
                .into());
            }
            Err(_) => (out.to_owned(), None),
        };
        // The umask applies to a new file. A replacement stays private until it gets the old file's
        // permissions at the end.
        let mode = if replaced.is_some() {
            0o600
        } else {
            mode & MODE_BITS
        };
        let partial = LocalEntry::at(&path)
            .and_then(|entry| PartialFile::create(entry, mode))
            .map_err(|e| local_io_error("create", &path, e))?;
        Ok(Self::File {
            partial,
            path,
            replaced,
        })
    }

    fn sink(&self, out: &Path) -> ContentSink {
        let (file, kind) = match self {
            Self::Stream(file) => (file, SinkKind::Stream),
            Self::File { partial, .. } => (partial.file(), SinkKind::File),
        };
        ContentSink::new(Arc::clone(file), out.to_owned(), kind)
    }

    /// Makes the content durable, and gives a regular file its permissions and its name.
    async fn finish(self, out: &Path) -> Result<(), Error> {
        match self {
            Self::Stream(file) => {
                let sync = move || match file.sync_all() {
                    // Pipes and terminals cannot be synced.
                    Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
                    synced => synced,
                };
                run_local("sync", out, sync).await
            }
            Self::File {
                partial,
                path,
                replaced,
            } => {
                let publish = partial.publication(move |file| {
                    replaced.map_or(Ok(()), |replaced| copy_ownership_and_mode(file, &replaced))
                });
                let finish = move || publish().and_then(|()| atomic_file::sync_parent(&path));
                run_local("write", out, finish).await
            }
        }
    }
}

/// Gives `file` the owner, group and permissions of the file that it replaces.
fn copy_ownership_and_mode(file: &File, replaced: &Metadata) -> io::Result<()> {
    let new_metadata = file.metadata()?;
    let mut mode = replaced.mode() & MODE_BITS;
    if new_metadata.gid() != replaced.gid() && fchown(file, None, Some(replaced.gid())).is_err() {
        // Do not grant the old group's permissions to a different group.
        mode &= !0o070;
    }
    if new_metadata.uid() != replaced.uid() {
        // Only root can change the owner. Otherwise the file belongs to the user who replaced it.
        let _ = fchown(file, Some(replaced.uid()), None);
    }
    // On file systems without permissions, even a no-op chmod fails for anyone but the mount's
    // owner.
    if file.metadata()?.mode() & MODE_BITS != mode {
        file.set_permissions(Permissions::from_mode(mode))?;
    }
    Ok(())
}

/// Downloads the file `remote` to `out`, verifying every chunk. The data goes to a temporary file
/// in the same directory, which is synced and renamed; a pipe or device is written directly.
/// `progress(done, total)` counts bytes.
///
/// An existing file keeps its owner and permissions. A new file gets the permissions of `remote`,
/// subject to the umask.
///
/// # Errors
/// The local file cannot be written; the file changed during each of three attempts, or during the
/// only attempt that a pipe allows; or any error of [`Client::resolve`] and
/// [`crate::FileReader::read_at`].
pub async fn download(
    dfs: &Client,
    remote: &[u8],
    out: &Path,
    progress: impl Fn(u64, u64) + Send + Sync,
) -> Result<Attr, Error> {
    let attr = dfs.resolve(remote).await?;
    if attr.kind != FileKind::File {
        let path = remote.escape_ascii().to_string();
        return Err(if attr.kind == FileKind::Directory {
            Error::rejected(ErrorCode::IsDirectory, format!("download \"{path}\""))
        } else {
            CopyError::NotRegularFile { path }.into()
        });
    }
    let source = dfs.open_file(attr.ino).await?;
    let path = out.to_owned();
    let target = run_blocking(move || DownloadTarget::open(&path, attr.mode)).await?;
    let attr = target.sink(out).receive(&source, remote, progress).await?;
    target.finish(out).await?;
    Ok(attr)
}
