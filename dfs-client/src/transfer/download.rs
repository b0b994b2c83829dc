//! Atomic, verified download of a file to the local disk.

use std::{
    fs::{self, File, Metadata, OpenOptions, Permissions},
    io::{self, Write as _},
    ops::Range,
    os::{
        fd::AsFd as _,
        unix::ffi::OsStrExt as _,
        unix::fs::{
            FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown,
        },
    },
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use dfs_common::{Attr, ErrorCode, FileKind};
use dfs_daemon::atomic_file;

use super::{local_io_error, run_blocking};
use crate::{Client, Error, FileReader, LocalFileError, Seek, TransferError};

/// Bytes per read: one chunk of the default size, so that each read needs one fetch.
const READ_BYTES: usize = 4 << 20;
/// Permission bits that a download sets. Excludes setuid, setgid and the sticky bit.
const MODE_BITS: u32 = 0o777;

/// The file that receives the bytes.
#[derive(Debug)]
struct DownloadTarget {
    file: Arc<File>,
    path: PathBuf,
    /// Final path of the file, set until the download completes. If it is still set on drop, the
    /// temporary file is removed.
    target: Option<PathBuf>,
    /// Metadata of the existing file at the final path.
    replaced: Option<Metadata>,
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
            return Ok(Self::direct(stdout_fd.into(), out));
        }
        let (target, replaced) = match fs::metadata(out) {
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
                return Ok(Self::direct(opened, out));
            }
            // If `out` is a symbolic link, the link stays and its target is replaced.
            Ok(meta) => (
                fs::canonicalize(out).map_err(|e| local_io_error("resolve", out, e))?,
                Some(meta),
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
        let path = target.with_file_name(format!(".dfs-download-{:08x}", rand::random::<u32>()));
        // The umask applies to a new file. A replacement stays private until it gets the old file's
        // permissions at the end.
        let mode = if replaced.is_some() {
            0o600
        } else {
            mode & MODE_BITS
        };
        let opened = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&path);
        let file = Arc::new(opened.map_err(|e| local_io_error("create", &path, e))?);
        Ok(Self {
            file,
            path,
            target: Some(target),
            replaced,
        })
    }

    fn direct(file: File, out: &Path) -> Self {
        Self {
            file: Arc::new(file),
            path: out.to_owned(),
            target: None,
            replaced: None,
        }
    }

    /// Returns the next range to write at or after `done_bytes`. Holes are skipped for a file, but
    /// not for a pipe.
    fn next_data(&self, reader: &FileReader, done_bytes: u64) -> Range<u64> {
        let size = reader.size();
        if self.target.is_none() {
            return done_bytes..size;
        }
        let start = reader.seek(done_bytes, Seek::Data).unwrap_or(size);
        start..reader.seek(start, Seek::Hole).unwrap_or(size)
    }

    /// Writes `pieces` at offset `at` and returns the end offset.
    fn write(file: &File, is_file: bool, pieces: &[Bytes], mut at: u64) -> io::Result<u64> {
        for piece in pieces {
            if is_file {
                file.write_all_at(piece, at)?
            } else {
                (&*file).write_all(piece)?
            }
            at += piece.len() as u64;
        }
        Ok(at)
    }

    /// Returns a closure that finalizes the file at `size` bytes. The caller keeps `self`, so that
    /// the temporary file is removed even if the download is interrupted during a long fsync.
    fn completion(&self, size: u64) -> impl FnOnce() -> Result<(), Error> + Send + use<> {
        let file = self.file.clone();
        let path = self.path.clone();
        let target = self.target.clone();
        let replaced = self.replaced.clone();
        move || {
            let Some(target) = target else {
                return match file.sync_all() {
                    // Pipes and terminals cannot be synced.
                    Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
                    synced => synced.map_err(|e| local_io_error("sync", &path, e)),
                };
            };
            // There may be a hole at the end.
            file.set_len(size)
                .map_err(|e| local_io_error("write", &path, e))?;
            if let Some(replaced) = &replaced {
                copy_ownership_and_mode(&file, replaced)
                    .map_err(|e| local_io_error("set the permissions of", &path, e))?;
            }
            file.sync_all()
                .map_err(|e| local_io_error("sync", &path, e))?;
            atomic_file::rename(&path, &target)
                .map_err(|e| local_io_error("rename the download to", &target, e))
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

impl Drop for DownloadTarget {
    fn drop(&mut self) {
        if self.target.is_some() {
            // The download has failed already, and a second error would not help.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Downloads the file `remote` to `out`, verifying every chunk. The data goes to a temporary file
/// in the same directory, which is synced and renamed; a pipe or device is written directly.
/// `progress(done, total)` counts bytes.
///
/// An existing file keeps its owner and permissions. A new file gets the permissions of `remote`,
/// subject to the umask.
///
/// # Errors
/// The local file cannot be written, or any error of [`Client::resolve`] and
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
            TransferError::NotRegularFile { path }.into()
        });
    }
    let reader = dfs.open_reader(attr.ino).await?;
    let out = out.to_owned();
    let mode = attr.mode;
    let mut destination = run_blocking(move || DownloadTarget::open(&out, mode)).await?;
    let mut done_bytes = 0;
    let total = reader.size();
    progress(0, total);
    let is_file = destination.target.is_some();
    while done_bytes < total {
        let data = destination.next_data(&reader, done_bytes);
        done_bytes = data.start;
        while done_bytes < data.end {
            let len = usize::try_from(data.end - done_bytes)
                .map_or(READ_BYTES, |remaining| remaining.min(READ_BYTES));
            let pieces = reader.read_at(done_bytes, len).await?;
            let file = destination.file.clone();
            let path = destination.path.clone();
            done_bytes = run_blocking(move || {
                DownloadTarget::write(&file, is_file, &pieces, done_bytes)
                    .map_err(|e| local_io_error("write", &path, e))
            })
            .await?;
            progress(done_bytes, total);
        }
    }
    progress(done_bytes, total);
    run_blocking(destination.completion(total)).await?;
    destination.target = None;
    Ok(reader.attr().clone())
}
