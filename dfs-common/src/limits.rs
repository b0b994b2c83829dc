//! Limits that the system sets for a process.

use std::io;

/// Raises the limit of open files to the maximum. The files and connections of a server may need more than the usual
/// soft limit of 1024.
///
/// # Errors
/// The system refuses; the limit is then as before.
pub fn allow_open_files() -> io::Result<()> {
    let mut limit = libc::rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };
    // SAFETY: getrlimit fills the struct that it is given.
    let mut done = unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) } == 0;
    limit.rlim_cur = limit.rlim_max;
    // SAFETY: setrlimit reads the struct that it is given.
    done = done && unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) } == 0;
    if done {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Whether `error` means that the process has no descriptors or memory left. This says nothing about the file or the
/// connection that it wanted.
#[must_use]
pub fn is_reached(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM | libc::ENOBUFS)
    )
}
