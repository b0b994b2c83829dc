//! Crash-safe file helpers.
//!
//! A file that must exist completely or not at all is written under a temporary name, synced and renamed; then its
//! directory is synced. An error in any of the four steps is an error of the whole operation (see the rename and fsync
//! manual pages; syncing the directory is not optional on Linux file systems).

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
};

use fs4::fs_std::FileExt as _;
use parking_lot::{Mutex, MutexGuard};

use crate::crash::{self, Point};

/// Writes `bytes` to `path` atomically and durably. Replaces a `.tmp` file that an earlier crash has left beside it.
///
/// # Errors
/// Any failing step; `path` then has its old content or the new one, never a part.
pub fn write_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    rename(&write_tmp(path, bytes)?, path)
}

/// The first half of [`write_file`]: writes `bytes` durably to a file beside `path`, and returns the name of that file.
///
/// # Errors
/// Any failing step.
pub fn write_tmp(path: &Path, bytes: &[u8]) -> io::Result<PathBuf> {
    let tmp = tmp_sibling(path);
    let mut file = File::create(&tmp)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    Ok(tmp)
}

/// Renames within one file system and fsyncs the target's directory. The source must be fsynced already.
///
/// # Errors
/// Any failing step.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_parent(to)
}

/// Like [`rename`], with a crash point between the two steps.
///
/// # Errors
/// Any failing step.
pub fn rename_past(point: Point, from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    crash::point(point);
    sync_parent(to)
}

/// Fsyncs the directory that holds `path`.
///
/// # Errors
/// The directory cannot be opened or synced.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    sync_dir(parent)
}

/// Fsyncs a directory.
///
/// # Errors
/// The directory cannot be opened or synced.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Removes a file. It may be gone already.
///
/// # Errors
/// It is still there.
pub fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Whether `error` means that there is no space: on the disk, or in the quota of this process's user or of the directory.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Bytes that can still be written to the file system of `dir`. Not every quota is taken into account.
///
/// # Errors
/// The file system does not answer.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    fs4::available_space(dir)
}

/// Size of the file system of `dir` in bytes.
///
/// # Errors
/// The file system does not answer.
pub fn total_bytes(dir: &Path) -> io::Result<u64> {
    fs4::total_space(dir)
}

/// Creates `dir` and its missing parents, each durably. An existing directory is synced too, because the process that
/// created it may have died before that.
///
/// # Errors
/// Any failing step.
pub fn create_dir_all(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return match sync_parent(dir) {
            // Without the permission to open or change the parent, this process has created nothing in it. Some file
            // systems cannot sync a directory.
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

/// Restricts a data directory to its owner (mode 0700), so that local users cannot bypass file permissions.
///
/// # Errors
/// Other users have access and the mode cannot be changed, for example because another user owns `dir`.
pub fn make_private(dir: &Path) -> io::Result<()> {
    if fs::metadata(dir)?.permissions().mode() & 0o077 == 0 {
        return Ok(());
    }
    fs::set_permissions(dir, fs::Permissions::from_mode(0o700))
}

/// The temporary name next to `path`.
#[must_use]
pub fn tmp_sibling(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".tmp");
    PathBuf::from(name)
}

/// An exclusive lock on a data directory, held until this is dropped. The kernel releases it when the process dies, but
/// not before the last of its threads has returned from the kernel: see [`unlock_dir`].
#[derive(Debug)]
pub struct DirLock {
    _file: Arc<File>,
}

/// The locked files of this process, by directory.
static LOCKS: Mutex<Vec<(PathBuf, Weak<File>)>> = Mutex::new(Vec::new());

fn locks() -> MutexGuard<'static, Vec<(PathBuf, Weak<File>)>> {
    LOCKS.lock()
}

/// Locks `dir` through the file `LOCK` in it; `None` if another process holds it.
///
/// # Errors
/// The lock file cannot be created.
pub fn lock_dir(dir: &Path) -> io::Result<Option<DirLock>> {
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .read(true)
        .write(true)
        .open(dir.join("LOCK"))?;
    if !file.try_lock_exclusive()? {
        return Ok(None);
    }
    let file = Arc::new(file);
    let mut locks = locks();
    locks.retain(|(_, file)| file.strong_count() > 0);
    locks.push((dir.into(), Arc::downgrade(&file)));
    Ok(Some(DirLock { _file: file }))
}

/// Releases the lock of this process on `dir`, whoever holds its [`DirLock`]. For a process that is about to end: if one
/// of its threads hangs on a disk, all its files stay open after its death, and with them the locks on other disks. On
/// a local file system, this does not access the disk.
///
/// # Errors
/// The lock is still there.
pub fn unlock_dir(dir: &Path) -> io::Result<()> {
    let held: Vec<_> = locks()
        .iter()
        .filter(|(locked, _)| locked == dir)
        .filter_map(|(_, file)| file.upgrade())
        .collect();
    held.iter()
        .try_for_each(|file| fs4::fs_std::FileExt::unlock(&**file))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_whole_and_leaves_no_tmp() {
        let dir = tempfile::tempdir().expect("tmp");
        let path = dir.path().join("a/b/stamp");
        create_dir_all(path.parent().expect("has one")).expect("dirs");
        write_file(&path, b"one").expect("write");
        write_file(&path, b"two").expect("write");
        assert_eq!(fs::read(&path).expect("read"), b"two");
        assert_eq!(
            fs::read_dir(path.parent().expect("has one"))
                .expect("list")
                .count(),
            1
        );
    }

    #[test]
    fn an_exhausted_quota_is_a_full_disk() {
        let is_full = |errno| is_full(&io::Error::from_raw_os_error(errno));
        assert!(is_full(libc::ENOSPC) && is_full(libc::EDQUOT) && !is_full(libc::EIO));
    }

    #[test]
    fn second_lock_is_refused() {
        let dir = tempfile::tempdir().expect("tmp");
        let first = lock_dir(dir.path()).expect("lock").expect("free");
        assert!(lock_dir(dir.path()).expect("lock").is_none());
        drop(first);
        let hung = lock_dir(dir.path()).expect("lock").expect("free");
        unlock_dir(dir.path()).expect("unlock");
        let next = lock_dir(dir.path())
            .expect("lock")
            .expect("free, although the other one was not dropped");
        drop(hung);
        assert!(lock_dir(dir.path()).expect("lock").is_none());
        drop(next);
    }
}
