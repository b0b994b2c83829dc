//! Writes to the target directory of a tree download, and never outside it.
//!
//! Names and symbolic links come from the cluster and are not trusted, nor are the links that the
//! target directory already contains. Every system call therefore takes a directory descriptor and
//! one validated name, and never follows a link. Files are replaced by renaming, so a hard link to
//! a file elsewhere is not written through. All functions block.

use std::{
    ffi::OsStr,
    fs::{self, File},
    io,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use dfs_types::{Attr, Timestamp, name};
use rustix::{
    fd::OwnedFd,
    fs::{AtFlags, FileType, Mode, OFlags, Timespec, Timestamps, UTIME_OMIT},
    io::Errno,
};

use crate::{
    Error,
    copy::{
        download::{ContentSink, MODE_BITS, SinkKind},
        local_io_error,
    },
};

const DIRECTORY_FLAGS: OFlags = OFlags::RDONLY
    .union(OFlags::DIRECTORY)
    .union(OFlags::CLOEXEC);

/// A single path component that is neither `.` nor `..`.
#[derive(Clone, Debug)]
pub(super) struct EntryName(Vec<u8>);

impl EntryName {
    pub(super) fn new(name: &[u8]) -> Result<Self, Error> {
        name::check(name).map_err(|code| {
            Error::rejected(
                code,
                format!("create a local file named \"{}\"", name.escape_ascii()),
            )
        })?;
        Ok(Self(name.to_vec()))
    }

    fn temporary() -> Self {
        Self(format!(".dfs-download-{:016x}", rand::random::<u64>()).into_bytes())
    }

    fn as_os_str(&self) -> &OsStr {
        OsStr::from_bytes(&self.0)
    }
}

/// An open directory at or below the target of a download.
#[derive(Debug)]
pub(super) struct LocalDir {
    fd: OwnedFd,
    /// Only shown in errors.
    path: PathBuf,
}

impl LocalDir {
    /// Opens the target directory. If it is missing, creates it with its parents and gives it
    /// `mode`, plus full access for the owner. The user chose `path`, so links in it are followed.
    pub(super) fn create_root(path: &Path, mode: u32) -> Result<Self, Error> {
        let existed = path.exists();
        if !existed {
            fs::create_dir_all(path).map_err(|e| local_io_error("create", path, e))?;
        }
        let fd = rustix::fs::open(path, DIRECTORY_FLAGS, Mode::empty());
        let root = Self {
            fd: fd.map_err(|e| local_io_error("open", path, e))?,
            path: path.to_owned(),
        };
        if !existed {
            root.set_mode(mode | 0o700)?;
        }
        Ok(root)
    }

    /// Opens the directory with the relative `path`, which is empty for this directory.
    pub(super) fn open_below(&self, path: &[u8]) -> Result<Self, Error> {
        let fd = self.fd.try_clone();
        let mut directory = Self {
            fd: fd.map_err(|e| local_io_error("open", &self.path, e))?,
            path: self.path.clone(),
        };
        for name in path
            .split(|byte| *byte == b'/')
            .filter(|name| !name.is_empty())
        {
            let name = EntryName::new(name)?;
            let path = directory.path_of(&name);
            let flags = DIRECTORY_FLAGS | OFlags::NOFOLLOW;
            let fd = rustix::fs::openat(&directory.fd, name.as_os_str(), flags, Mode::empty());
            directory = Self {
                fd: fd.map_err(|e| local_io_error("open the directory", &path, e))?,
                path,
            };
        }
        Ok(directory)
    }

    /// Creates a private subdirectory unless the name exists. [`Self::open_below`] rejects a name
    /// that is not a directory.
    pub(super) fn create_subdirectory(&self, name: &EntryName) -> Result<(), Error> {
        match rustix::fs::mkdirat(&self.fd, name.as_os_str(), Mode::RWXU) {
            Ok(()) | Err(Errno::EXIST) => Ok(()),
            Err(error) => Err(local_io_error("create", &self.path_of(name), error)),
        }
    }

    /// Gives the owner full access, which an earlier download may have taken away.
    pub(super) fn make_writable(&self) -> Result<(), Error> {
        let stat =
            rustix::fs::fstat(&self.fd).map_err(|e| local_io_error("read", &self.path, e))?;
        if stat.st_mode & 0o700 == 0o700 {
            return Ok(());
        }
        self.set_mode(stat.st_mode | 0o700)
    }

    pub(super) fn set_mode(&self, mode: u32) -> Result<(), Error> {
        rustix::fs::fchmod(&self.fd, Mode::from_raw_mode(mode))
            .map_err(|e| local_io_error("set the permissions of", &self.path, e))
    }

    pub(super) fn set_mtime(&self, mtime: Timestamp) -> Result<(), Error> {
        rustix::fs::futimens(&self.fd, &timestamps(mtime))
            .map_err(|e| local_io_error("set the modification time of", &self.path, e))
    }

    /// Makes the new entries durable.
    pub(super) fn sync(&self) -> Result<(), Error> {
        rustix::fs::fsync(&self.fd).map_err(|e| local_io_error("sync", &self.path, e))
    }

    /// Whether `name` is a regular file with the size and modification time of `attr`.
    pub(super) fn has_file(&self, name: &EntryName, attr: &Attr) -> Result<bool, Error> {
        let stat = match rustix::fs::statat(&self.fd, name.as_os_str(), AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) => stat,
            Err(Errno::NOENT) => return Ok(false),
            Err(error) => return Err(local_io_error("read", &self.path_of(name), error)),
        };
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile => Ok(stat.st_size as u64 == attr.size
                && Timestamp::new(stat.st_mtime, stat.st_mtime_nsec as u32) == Some(attr.mtime)),
            // Fail now, rather than at the rename after the whole download.
            FileType::Directory => {
                Err(local_io_error("replace", &self.path_of(name), Errno::ISDIR))
            }
            _ => Ok(false),
        }
    }

    /// Makes `name` a symbolic link to `target`, replacing anything but a directory.
    pub(super) fn put_symlink(
        &self,
        name: &EntryName,
        target: &[u8],
        mtime: Timestamp,
    ) -> Result<(), Error> {
        let put = || -> rustix::io::Result<()> {
            let existing = rustix::fs::readlinkat(&self.fd, name.as_os_str(), Vec::new());
            if !existing.is_ok_and(|existing| existing.as_bytes() == target) {
                match rustix::fs::unlinkat(&self.fd, name.as_os_str(), AtFlags::empty()) {
                    Ok(()) | Err(Errno::NOENT) => {}
                    Err(error) => return Err(error),
                }
                rustix::fs::symlinkat(target, &self.fd, name.as_os_str())?;
            }
            rustix::fs::utimensat(
                &self.fd,
                name.as_os_str(),
                &timestamps(mtime),
                AtFlags::SYMLINK_NOFOLLOW,
            )
        };
        put().map_err(|e| local_io_error("create the symbolic link", &self.path_of(name), e))
    }

    fn path_of(&self, name: &EntryName) -> PathBuf {
        self.path.join(name.as_os_str())
    }
}

/// A file under a temporary name. It is removed on drop, unless it has been published.
#[derive(Debug)]
pub(super) struct PartialFile {
    directory: Arc<LocalDir>,
    file: Arc<File>,
    temporary_name: EntryName,
    name: EntryName,
}

impl PartialFile {
    /// Creates a file that will become `name` in `directory`.
    pub(super) fn create(directory: Arc<LocalDir>, name: EntryName) -> Result<Self, Error> {
        let temporary_name = EntryName::temporary();
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let fd = rustix::fs::openat(
            &directory.fd,
            temporary_name.as_os_str(),
            flags,
            Mode::RUSR | Mode::WUSR,
        )
        .map_err(|e| local_io_error("create", &directory.path_of(&name), e))?;
        Ok(Self {
            directory,
            file: Arc::new(fd.into()),
            temporary_name,
            name,
        })
    }

    pub(super) fn sink(&self) -> ContentSink {
        let path = self.directory.path_of(&self.name);
        ContentSink::new(Arc::clone(&self.file), path, SinkKind::File)
    }

    /// Returns a closure that gives the file the mode and modification time of `attr`, and then its
    /// name. The caller keeps `self`, so that the file is removed even if the download is
    /// interrupted during a long fsync.
    pub(super) fn publication(
        &self,
        attr: Attr,
    ) -> impl FnOnce() -> Result<(), Error> + Send + use<> {
        let directory = Arc::clone(&self.directory);
        let file = Arc::clone(&self.file);
        let from = self.temporary_name.clone();
        let to = self.name.clone();
        move || {
            // After a power loss, a file whose size and time match must also have its content.
            seal(&file, &attr).map_err(|e| local_io_error("write", &directory.path_of(&to), e))?;
            rustix::fs::renameat(
                &directory.fd,
                from.as_os_str(),
                &directory.fd,
                to.as_os_str(),
            )
            .map_err(|e| local_io_error("replace", &directory.path_of(&to), e))
        }
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // Either the name is gone because the file was published, or the download has already
        // failed and a second error would not help.
        let _ = rustix::fs::unlinkat(
            &self.directory.fd,
            self.temporary_name.as_os_str(),
            AtFlags::empty(),
        );
    }
}

/// Sets the mode and modification time of `file`, and syncs it.
fn seal(file: &File, attr: &Attr) -> io::Result<()> {
    rustix::fs::fchmod(file, Mode::from_raw_mode(attr.mode & MODE_BITS))?;
    rustix::fs::futimens(file, &timestamps(attr.mtime))?;
    file.sync_all()
}

/// Sets the modification time and leaves the access time unchanged.
fn timestamps(mtime: Timestamp) -> Timestamps {
    Timestamps {
        last_access: Timespec {
            tv_sec: 0,
            tv_nsec: UTIME_OMIT,
        },
        last_modification: Timespec {
            tv_sec: mtime.seconds(),
            tv_nsec: mtime.nanos().into(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_leave_the_directory_are_rejected() {
        for name in [&b""[..], b".", b"..", b"../a", b"/etc", b"a/b", b"a\0"] {
            assert!(EntryName::new(name).is_err(), "{}", name.escape_ascii());
        }
        let dir = tempfile::tempdir().expect("tmp");
        let root = LocalDir::create_root(&dir.path().join("root"), 0o755).expect("created");
        assert!(root.open_below(b"").is_ok());
        assert!(root.open_below(b"..").is_err());
    }
}
