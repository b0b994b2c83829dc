//! Atomic, crash-safe file operations.
//!
//! A file is written under a temporary name, synced and renamed, and then its directory is synced.
//! An error in any of the four steps fails the whole operation. On Linux, a rename is not durable
//! without the directory sync: see fsync(2).

use std::{
    ffi::CString,
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, Write},
    mem::MaybeUninit,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
};

use dfs_types::disk_report::FileSystemUsage;
use parking_lot::{Mutex, MutexGuard};

use crate::failpoint::{self, Failpoint};

/// Writes `bytes` to `path` atomically and durably. Overwrites a `.tmp` file left by an earlier
/// crash.
///
/// # Errors
/// Fails if any step fails. `path` then has either its old or its new content.
pub fn write_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    rename(&write_tmp(path, bytes)?, path)
}

/// The first half of [`write_file`]: writes `bytes` durably to a temporary file next to `path`, and
/// returns its path.
///
/// # Errors
/// Fails if the file cannot be created, written or synced.
pub fn write_tmp(path: &Path, bytes: &[u8]) -> io::Result<PathBuf> {
    let tmp = tmp_sibling(path);
    let mut file = File::create(&tmp)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    Ok(tmp)
}

/// Renames within one file system and syncs the target's directory. The source must already be
/// synced.
///
/// # Errors
/// Fails if the rename or the sync fails.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_parent(to)
}

/// Like [`rename`], with a failpoint between the rename and the sync.
///
/// # Errors
/// Fails if the rename or the sync fails.
pub fn rename_with_failpoint(point: Failpoint, from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    failpoint::hit(point);
    sync_parent(to)
}

/// Syncs the directory that contains `path`.
///
/// # Errors
/// Fails if the directory cannot be opened or synced.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    sync_dir(parent)
}

/// Syncs a directory.
///
/// # Errors
/// Fails if the directory cannot be opened or synced.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Removes a file if it exists.
///
/// # Errors
/// Fails if the file exists and cannot be removed.
pub fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Whether `error` means that the disk is full or a quota is exhausted.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Whether `error` means that the file system is read-only (EROFS).
#[must_use]
pub fn is_read_only(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::ReadOnlyFilesystem
}

/// Free space in bytes on the file system of `dir`. Some quotas are not taken into account.
///
/// # Errors
/// Fails if statvfs(3) fails.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    Ok(file_system_usage(dir)?.free_bytes)
}

/// Space and inodes of the file system of `dir`.
///
/// # Errors
/// Fails if statvfs(3) fails.
pub fn file_system_usage(dir: &Path) -> io::Result<FileSystemUsage> {
    let stats = statvfs(dir)?;
    Ok(FileSystemUsage {
        total_bytes: stats.f_blocks.saturating_mul(stats.f_frsize),
        free_bytes: stats.f_bavail.saturating_mul(stats.f_frsize),
        total_inodes: stats.f_files,
        free_inodes: stats.f_favail,
    })
}

/// Calls statvfs(3) on `path`.
///
/// # Errors
/// Fails if the call fails or `path` contains a NUL byte.
pub fn statvfs(path: &Path) -> io::Result<libc::statvfs> {
    let path = CString::new(path.as_os_str().as_bytes()).map_err(io::Error::other)?;
    let mut out = MaybeUninit::<libc::statvfs>::uninit();
    // SAFETY: `path` is NUL-terminated and `out` is valid for writes.
    if unsafe { libc::statvfs(path.as_ptr(), out.as_mut_ptr()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call succeeded, so it initialized `out`.
    Ok(unsafe { out.assume_init() })
}

/// Durably creates `dir` and its missing parents. The parent of an existing directory is synced
/// too, because the process that created it may have crashed before the sync.
///
/// # Errors
/// Fails if a directory cannot be created or synced.
pub fn create_dir_all(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return match sync_parent(dir) {
            // These errors are ignored: a process of this user cannot have created `dir` in a
            // parent that it cannot open or modify, and some file systems cannot sync directories.
            Err(e)
                if matches!(
                    e.kind(),
                    io::ErrorKind::PermissionDenied
                        | io::ErrorKind::ReadOnlyFilesystem
                        | io::ErrorKind::InvalidInput
                ) =>
            {
                Ok(())
            }
            synced => synced,
        };
    }
    if let Some(parent) = dir.parent().filter(|p| !p.as_os_str().is_empty()) {
        create_dir_all(parent)?;
    }
    match fs::create_dir(dir) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => Ok(()),
        Err(e) => Err(e),
        Ok(()) => sync_parent(dir),
    }
}

/// The temporary path for `path`, in the same directory.
#[must_use]
pub fn tmp_sibling(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".tmp");
    PathBuf::from(name)
}

/// An exclusive lock on a data directory, released on drop. The kernel also releases it when the
/// process dies, but only after all its threads have left the kernel: see [`unlock_dir`].
#[derive(Debug)]
pub struct DirLock {
    _file: Arc<File>,
    is_read_only: bool,
}

impl DirLock {
    /// Returns whether the file system was read-only when the lock was taken.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.is_read_only
    }
}

/// The lock files held by this process, by directory.
static LOCKS: Mutex<Vec<(PathBuf, Weak<File>)>> = Mutex::new(Vec::new());

fn locks() -> MutexGuard<'static, Vec<(PathBuf, Weak<File>)>> {
    LOCKS.lock()
}

/// Locks `dir` through its `LOCK` file. Returns `None` if another process holds the lock. An
/// existing lock file also works on a read-only file system.
///
/// # Errors
/// Fails if the lock file cannot be created.
pub fn lock_dir(dir: &Path) -> io::Result<Option<DirLock>> {
    let path = dir.join("LOCK");
    let opened = OpenOptions::new()
        .create(true)
        .truncate(false)
        .read(true)
        .write(true)
        .open(&path);
    let (file, is_read_only) = match opened {
        Err(error) if is_read_only(&error) && path.exists() => (File::open(&path)?, true),
        opened => (opened?, false),
    };
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(None),
        Err(TryLockError::Error(error)) => return Err(error),
    }
    let file = Arc::new(file);
    let mut locks = locks();
    locks.retain(|(_, file)| file.strong_count() > 0);
    locks.push((dir.into(), Arc::downgrade(&file)));
    Ok(Some(DirLock {
        _file: file,
        is_read_only,
    }))
}

/// Releases this process's lock on `dir`, even though its [`DirLock`] still exists. Call this just
/// before exit: if a thread hangs on one disk, the dead process keeps all its files open, including
/// the locks on other disks. On a local file system, this does no disk I/O.
///
/// # Errors
/// Fails if the lock cannot be released.
pub fn unlock_dir(dir: &Path) -> io::Result<()> {
    let lock_files: Vec<_> = locks()
        .iter()
        .filter(|(locked, _)| locked == dir)
        .filter_map(|(_, file)| file.upgrade())
        .collect();
    lock_files.iter().try_for_each(|file| file.unlock())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_replaces_file_and_leaves_no_tmp() {
        let dir = tempfile::tempdir().expect("tmp");
        let path = dir.path().join("a/b/stamp");
        create_dir_all(path.parent().expect("has a parent")).expect("dirs");
        write_file(&path, b"one").expect("write");
        write_file(&path, b"two").expect("write");
        assert_eq!(fs::read(&path).expect("read"), b"two");
        assert_eq!(
            fs::read_dir(path.parent().expect("has a parent"))
                .expect("list")
                .count(),
            1
        );
    }

    #[test]
    fn exhausted_quota_counts_as_full() {
        let is_full = |errno| is_full(&io::Error::from_raw_os_error(errno));
        assert!(is_full(libc::ENOSPC) && is_full(libc::EDQUOT) && !is_full(libc::EIO));
    }

    #[test]
    fn second_lock_is_rejected() {
        let _no_child = crate::CHILD_PROCESS.lock();
        let dir = tempfile::tempdir().expect("tmp");
        let first = lock_dir(dir.path()).expect("lock").expect("free");
        assert!(lock_dir(dir.path()).expect("lock").is_none());
        drop(first);
        let hung = lock_dir(dir.path()).expect("lock").expect("free");
        unlock_dir(dir.path()).expect("unlock");
        let next = lock_dir(dir.path())
            .expect("lock")
            .expect("unlocked without dropping the previous guard");
        drop(hung);
        assert!(lock_dir(dir.path()).expect("lock").is_none());
        drop(next);
    }
}
