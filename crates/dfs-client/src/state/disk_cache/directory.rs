//! The private directory of chunk files.
//!
//! The path is checked once. All later access is relative to the open descriptor, so renaming or
//! replacing a path component has no effect.

use std::{
    fs::{self, File, Metadata, TryLockError},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

use dfs_types::ChunkId;
use rustix::{
    fs::{AtFlags, Dir, FileType, Mode, OFlags},
    io::Errno,
    process::{getegid, geteuid},
};

use super::DiskCacheError;

/// The subdirectory that belongs to the cache. Its name contains the version of the file format.
pub(super) const SUBDIRECTORY: &str = "dfs-chunks-v2";
const SUFFIX: &str = ".chunk";

/// A chunk file that a scan has found.
pub(super) struct FoundChunk {
    pub(super) id: ChunkId,
    pub(super) allocated_bytes: u64,
    /// The later of the access and modification time, in seconds since the Unix epoch.
    pub(super) last_used_s: i64,
}

pub(super) struct CacheDirectory {
    dir: File,
}

impl CacheDirectory {
    /// Opens the subdirectory of `parent`, and creates missing directories with mode 0700.
    ///
    /// # Errors
    /// A system call fails, or another user could read or replace the directory.
    pub(super) fn open(parent: &Path) -> Result<Self, DiskCacheError> {
        let open_error = |error| DiskCacheError::io("open", parent, error);
        let given = std::path::absolute(parent).map_err(open_error)?;
        prepare_ancestors(&given)?;
        // The target of a symbolic link has ancestors of its own.
        let path = given.canonicalize().map_err(open_error)?.join(SUBDIRECTORY);
        prepare_ancestors(&path)?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let dir = rustix::fs::open(&path, flags, Mode::empty())
            .map(File::from)
            .map_err(|errno| DiskCacheError::io("open", &path, errno.into()))?;
        let metadata = dir.metadata().map_err(open_error)?;
        if metadata.uid() != geteuid().as_raw() || metadata.mode() & 0o077 != 0 {
            return Err(DiskCacheError::NotPrivate { path });
        }
        Ok(Self { dir })
    }

    /// Tries to become the only writer, until this value is dropped or the process exits. Returns
    /// false if there is another one.
    pub(super) fn try_lock(&self) -> io::Result<bool> {
        match self.dir.try_lock() {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    pub(super) fn is_removed(&self) -> bool {
        self.dir
            .metadata()
            .is_ok_and(|metadata| metadata.nlink() == 0)
    }

    pub(super) fn open_for_read(&self, id: ChunkId) -> io::Result<File> {
        self.open_chunk(id, OFlags::RDONLY)
    }

    pub(super) fn open_for_write(&self, id: ChunkId) -> io::Result<File> {
        self.open_chunk(id, OFlags::WRONLY | OFlags::CREATE)
    }

    fn open_chunk(&self, id: ChunkId, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mode = Mode::RUSR | Mode::WUSR;
        Ok(rustix::fs::openat(&self.dir, file_name(id), flags, mode)?.into())
    }

    /// Removes a chunk file, if it exists.
    pub(super) fn remove(&self, id: ChunkId) -> io::Result<()> {
        match rustix::fs::unlinkat(&self.dir, file_name(id), AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Calls `visit` for each chunk file. Other entries are ignored.
    pub(super) fn scan(&self, mut visit: impl FnMut(FoundChunk)) -> io::Result<()> {
        for entry in Dir::read_from(&self.dir)? {
            let entry = entry?;
            let Some(id) = entry.file_name().to_str().ok().and_then(parse_file_name) else {
                continue;
            };
            let flags = AtFlags::SYMLINK_NOFOLLOW;
            let stat = match rustix::fs::statat(&self.dir, entry.file_name(), flags) {
                Ok(stat) => stat,
                Err(Errno::NOENT) => continue,
                Err(errno) => return Err(errno.into()),
            };
            if FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile {
                visit(FoundChunk {
                    id,
                    allocated_bytes: u64::try_from(stat.st_blocks).unwrap_or(0) * 512,
                    last_used_s: stat.st_atime.max(stat.st_mtime),
                });
            }
        }
        Ok(())
    }
}

pub(super) fn file_name(id: ChunkId) -> String {
    format!("{id}{SUFFIX}")
}

fn parse_file_name(name: &str) -> Option<ChunkId> {
    let id = name.strip_suffix(SUFFIX)?.parse().ok()?;
    (file_name(id) == name).then_some(id)
}

/// Checks `path` and its ancestors from the root down, and creates those that are missing.
fn prepare_ancestors(path: &Path) -> Result<(), DiskCacheError> {
    let mut current = PathBuf::new();
    for component in path.components() {
        current.push(component);
        let metadata = stat_or_create(&current)
            .map_err(|error| DiskCacheError::io("create", &current, error))?;
        if !is_protected(&metadata) {
            return Err(DiskCacheError::NotPrivate { path: current });
        }
    }
    Ok(())
}

/// Looks before it creates, because mkdir(2) blocks on a frozen file system.
fn stat_or_create(path: &Path) -> io::Result<Metadata> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        outcome => return outcome,
    }
    match fs::DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => fs::symlink_metadata(path),
    }
}

/// Returns whether an ancestor of the cache is safe from other users. It must belong to root or to
/// this process's user. If it is a directory, it must also be sticky, or writable only by its owner
/// and this process's group.
fn is_protected(metadata: &Metadata) -> bool {
    let mode = Mode::from_raw_mode(metadata.mode());
    let is_shared = mode.contains(Mode::WOTH)
        || (mode.contains(Mode::WGRP) && metadata.gid() != getegid().as_raw());
    let has_trusted_owner = metadata.uid() == 0 || metadata.uid() == geteuid().as_raw();
    has_trusted_owner && (metadata.is_symlink() || mode.contains(Mode::SVTX) || !is_shared)
}
