//! Downloads a file to the local disk: verified and complete, or not at all.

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
use dfs_common::{Attr, ErrorCode, FileKind, durable};

use super::{blocking, local};
use crate::{Dfs, Error, Reader, Seek};

/// Bytes in one read: a chunk of the default size, so that all its pieces come from one fetch.
const STEP_BYTES: usize = 4 << 20;
/// The permission bits that a download sets. A program must not become set-user-id by being copied.
const MODE_BITS: u32 = 0o777;

/// The file that receives the bytes.
#[derive(Debug)]
struct Destination {
    file: Arc<File>,
    path: PathBuf,
    /// The final name of the file, set until the download is complete. If it is still set on drop, the temporary file
    /// is removed.
    target: Option<PathBuf>,
    /// The file that has this name so far.
    replaced: Option<Metadata>,
}

/// Whether `out` is the standard output of this process.
#[must_use]
pub fn is_stdout(out: &Path) -> bool {
    let own = io::stdout()
        .as_fd()
        .try_clone_to_owned()
        .and_then(|fd| File::from(fd).metadata());
    matches!((fs::metadata(out), own), (Ok(a), Ok(b)) if (a.dev(), a.ino()) == (b.dev(), b.ino()))
}

impl Destination {
    /// `mode` is that of the downloaded file.
    fn open(out: &Path, mode: u32) -> Result<Self, Error> {
        if is_stdout(out) {
            // Standard output may be a file to which others write too, so it must not be replaced.
            let own = io::stdout()
                .as_fd()
                .try_clone_to_owned()
                .map_err(|e| local("writing to", out, &e))?;
            return Ok(Self::direct(own.into(), out));
        }
        let (target, replaced) = match fs::metadata(out) {
            Ok(meta) if meta.is_dir() => {
                let message = format!("{} is a directory: name the file to write", out.display());
                return Err(Error::local(ErrorCode::IsDirectory, message));
            }
            // A pipe or device, like /dev/null, gets the bytes directly and must not be replaced by a file.
            Ok(meta) if !meta.is_file() => {
                let opened = OpenOptions::new()
                    .write(true)
                    .open(out)
                    .map_err(|e| local("opening", out, &e))?;
                return Ok(Self::direct(opened, out));
            }
            // If `out` is a symbolic link, the link stays and its target is replaced.
            Ok(meta) => (
                fs::canonicalize(out).map_err(|e| local("looking for", out, &e))?,
                Some(meta),
            ),
            // Everything would be downloaded before the renaming fails.
            Err(_) if out.as_os_str().as_bytes().ends_with(b"/") => {
                let message = format!(
                    "{} is not there: create the directory, and name the file to write",
                    out.display()
                );
                return Err(Error::local(ErrorCode::NotFound, message));
            }
            Err(_) => (out.to_owned(), None),
        };
        let path = target.with_file_name(format!(".dfs-download-{:08x}", rand::random::<u32>()));
        // The umask applies to a new file. One that replaces another gets its permissions at the end, and is private
        // until then.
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
        let file = Arc::new(opened.map_err(|e| local("creating", &path, &e))?);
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

    /// The next bytes to write from `done` on. A file keeps its holes, a pipe needs every byte.
    fn next_data(&self, reader: &Reader, done: u64) -> Range<u64> {
        let size = reader.size();
        if self.target.is_none() {
            return done..size;
        }
        let start = reader.seek(done, Seek::Data).unwrap_or(size);
        start..reader.seek(start, Seek::Hole).unwrap_or(size)
    }

    /// Writes `pieces` at `at`; returns the end.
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

    /// The work that completes the file, which has `size` bytes. It leaves `self` to the caller, which removes the
    /// temporary file even if the user interrupts while a large file is synced.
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
                    synced => synced.map_err(|e| local("syncing", &path, &e)),
                };
            };
            // There may be a hole at the end.
            file.set_len(size)
                .map_err(|e| local("writing", &path, &e))?;
            if let Some(replaced) = &replaced {
                keep_access(&file, replaced)
                    .map_err(|e| local("setting the permissions of", &path, &e))?;
            }
            file.sync_all().map_err(|e| local("syncing", &path, &e))?;
            durable::rename(&path, &target).map_err(|e| local("renaming to", &target, &e))
        }
    }
}

/// Gives `file` the owner, group and permissions of the file that it replaces.
fn keep_access(file: &File, replaced: &Metadata) -> io::Result<()> {
    let own = file.metadata()?;
    let mut mode = replaced.mode() & MODE_BITS;
    if own.gid() != replaced.gid() && fchown(file, None, Some(replaced.gid())).is_err() {
        // What the old group was allowed must not go to another one.
        mode &= !0o070;
    }
    if own.uid() != replaced.uid() {
        // Only root can give files away. Those of others belong to the user who replaces them.
        let _ = fchown(file, Some(replaced.uid()), None);
    }
    // On file systems without permissions, only their owner may set them, even to what they are.
    if file.metadata()?.mode() & MODE_BITS != mode {
        file.set_permissions(Permissions::from_mode(mode))?;
    }
    Ok(())
}

impl Drop for Destination {
    fn drop(&mut self) {
        if self.target.is_some() {
            // The download has failed already, and a second error would not help.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Downloads the file `remote` to `out`. The bytes are written to a temporary file beside it, which is synced and then
/// renamed; a pipe or device gets them directly. Every chunk is verified. `progress(done, total)` counts bytes.
///
/// An existing file keeps its owner and permissions, a new one gets those of `remote`, without what the umask forbids.
///
/// # Errors
/// The local file cannot be written; the errors of [`Dfs::resolve`] and [`crate::Reader::read_at`].
pub async fn download(
    dfs: &Dfs,
    remote: &[u8],
    out: &Path,
    progress: impl Fn(u64, u64) + Send + Sync,
) -> Result<Attr, Error> {
    let attr = dfs.resolve(remote).await?;
    if attr.kind != FileKind::File {
        let code = if attr.kind == FileKind::Directory {
            ErrorCode::IsDirectory
        } else {
            ErrorCode::InvalidArgument
        };
        return Err(Error::new(
            code,
            format!("\"{}\" is not a regular file", remote.escape_ascii()),
        ));
    }
    let reader = dfs.open_reader(attr.ino).await?;
    let out = out.to_owned();
    let mode = attr.mode;
    let mut destination = blocking(move || Destination::open(&out, mode)).await?;
    let mut done = 0;
    let total = reader.size();
    progress(0, total);
    let is_file = destination.target.is_some();
    while done < total {
        let data = destination.next_data(&reader, done);
        done = data.start;
        while done < data.end {
            let len =
                usize::try_from(data.end - done).map_or(STEP_BYTES, |left| left.min(STEP_BYTES));
            let pieces = reader.read_at(done, len).await?;
            let file = destination.file.clone();
            let path = destination.path.clone();
            let write = move || {
                Destination::write(&file, is_file, &pieces, done)
                    .map_err(|e| local("writing", &path, &e))
            };
            done = blocking(write).await?;
            progress(done, total);
        }
    }
    progress(done, total);
    blocking(destination.completion(total)).await?;
    destination.target = None;
    Ok(reader.attr().clone())
}
