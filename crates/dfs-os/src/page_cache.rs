//! Reads that never wait for a disk, and may therefore run on a runtime thread.

use std::{fs::File, os::fd::AsRawFd as _};

/// Fills `buffer` from `offset` of `file` if that range is in the page cache, and returns whether it
/// did. Otherwise the kernel may start to read the range in the background.
///
/// Errors, the end of the file, and file systems without `RWF_NOWAIT` also return `false`. The
/// caller then repeats the read on a thread that may block, which reports them.
#[must_use]
pub fn read_exact_at(file: &File, buffer: &mut [u8], offset: u64) -> bool {
    let Ok(offset) = libc::off_t::try_from(offset) else {
        return false;
    };
    let target = libc::iovec {
        iov_base: buffer.as_mut_ptr().cast(),
        iov_len: buffer.len(),
    };
    let fd = file.as_raw_fd();
    // SAFETY: the descriptor is open, and `target` describes memory that is borrowed exclusively.
    let read = unsafe { libc::preadv2(fd, &raw const target, 1, offset, libc::RWF_NOWAIT) };
    usize::try_from(read) == Ok(buffer.len())
}
