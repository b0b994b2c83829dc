//! Finds mounts and removes those whose process died.
//!
//! To learn what is mounted, this module reads the kernel's mount table instead of accessing the
//! mount: a stat fails with ENOTCONN if the process of the mount is dead, and hangs if that process
//! hangs.

use std::{
    ffi::CString,
    fs, io,
    os::unix::ffi::OsStrExt as _,
    path::Path,
    process::{Command, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use dfs_daemon::mount_table::{self, Mount};

/// The mounts at `point`, the topmost last.
///
/// # Errors
/// The mount table cannot be read.
pub(super) fn mounts_at(point: &Path) -> io::Result<Vec<Mount>> {
    Ok(mount_table::read()?
        .into_iter()
        .filter(|mount| mount.path == point)
        .collect())
}

/// Detaches a mount immediately, even if processes have files open in it.
///
/// # Errors
/// Both the system call and `fusermount3` failed.
pub(super) fn detach(point: &Path) -> io::Result<()> {
    let c_point = CString::new(point.as_os_str().as_bytes())?;
    // SAFETY: the path is valid and NUL-terminated.
    if unsafe { libc::umount2(c_point.as_ptr(), libc::MNT_DETACH | libc::UMOUNT_NOFOLLOW) } == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    for program in ["fusermount3", "fusermount"] {
        let mut command = Command::new(program);
        command
            .arg("-uz")
            .arg("--")
            .arg(point)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        if command.status().is_ok_and(|status| status.success()) {
            return Ok(());
        }
    }
    Err(error)
}

/// Whether the file system at `point` responds within `timeout`.
pub(super) fn responds(point: &Path, timeout: Duration) -> bool {
    run_with_timeout(point, timeout, |point| fs::metadata(point).is_ok())
}

/// Whether the process of the mount at `point` has exited. Returns `false` if the mount does not
/// respond within `timeout`, because its process may still exist.
pub(super) fn is_dead(point: &Path, timeout: Duration) -> bool {
    run_with_timeout(point, timeout, |point| {
        let Ok(point) = CString::new(point.as_os_str().as_bytes()) else {
            return false;
        };
        let mut space = std::mem::MaybeUninit::<libc::statfs>::uninit();
        // Unlike stat, statfs is never served from the kernel's cache.
        // SAFETY: the path is valid and NUL-terminated, and the result buffer, which is not read,
        // is large enough.
        let failed = unsafe { libc::statfs(point.as_ptr(), space.as_mut_ptr()) } != 0;
        failed && io::Error::last_os_error().raw_os_error() == Some(libc::ENOTCONN)
    })
}

/// Runs `check` in a thread, because it may block forever. Returns `false` after `timeout`.
fn run_with_timeout(point: &Path, timeout: Duration, check: fn(&Path) -> bool) -> bool {
    let (sender, receiver) = mpsc::channel();
    let point = point.to_owned();
    // The thread may hang in the kernel, so it is not joined. It ends with the process.
    thread::spawn(move || sender.send(check(&point)));
    receiver.recv_timeout(timeout).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_root_is_mounted() {
        assert!(!mounts_at(Path::new("/")).expect("reads").is_empty());
        assert!(responds(Path::new("/"), Duration::from_secs(5)));
        assert!(!is_dead(Path::new("/"), Duration::from_secs(5)));
    }
}
