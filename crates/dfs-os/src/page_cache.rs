//! Reads that never wait for a disk, and may therefore run on a runtime thread.

use std::{fs::File, ops::Range, os::fd::AsRawFd as _};

/// The number of `cachestat`, which is the same on all architectures.
const SYS_CACHESTAT: libc::c_long = 451;

/// Returns whether all of `range` of `file` is in the page cache. Unlike a read, this never starts
/// any I/O. Returns `false` on kernels before Linux 6.5. The test compares the size of the cached
/// pages with the length of `range`, so it can overlook one missing page if `range` is not aligned
/// to pages.
#[must_use]
pub fn contains(file: &File, range: Range<u64>) -> bool {
    let request: [u64; 2] = [range.start, range.end.saturating_sub(range.start)];
    // The first counter is the number of cached pages.
    let mut counters = [0_u64; 5];
    let fd = file.as_raw_fd();
    // SAFETY: the descriptor is open, and the arrays have the layout of the kernel's structures.
    // `sysconf` has no preconditions.
    let (status, page_bytes) = unsafe {
        (
            libc::syscall(SYS_CACHESTAT, fd, &raw const request, &raw mut counters, 0),
            libc::sysconf(libc::_SC_PAGESIZE),
        )
    };
    status == 0 && counters[0].saturating_mul(page_bytes as u64) >= request[1]
}

/// Fills `buffer` from `offset` of `file` if that range is in the page cache, and returns whether
/// it did. Otherwise the kernel may start to read the range in the background.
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
