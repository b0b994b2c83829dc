//! Process resource limits.

use std::io;

/// Raises the soft limit on open files to the hard limit. A server may need more than the usual
/// 1024 descriptors.
///
/// # Errors
/// Fails if getrlimit(2) or setrlimit(2) fails; the limit is then unchanged.
pub fn raise_open_file_limit() -> io::Result<()> {
    let mut limit = libc::rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };
    // SAFETY: getrlimit fills the struct that it is given.
    let mut succeeded = unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) } == 0;
    limit.rlim_cur = limit.rlim_max;
    // SAFETY: setrlimit reads the struct that it is given.
    succeeded = succeeded && unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) } == 0;
    if succeeded {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
