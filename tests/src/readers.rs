//! The ways in which a program can read an open file. Each takes another path through the kernel.

use std::{
    fs::File,
    io::{self, Read as _},
    os::{fd::AsRawFd as _, unix::fs::FileExt as _},
};

use rustix::fs::{MemfdFlags, memfd_create, sendfile};

/// A system call that reads a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadMethod {
    /// pread(2), which asks the mount for the size when it reaches the end of the file.
    Read,
    /// mmap(2), whose pages end at the size that the kernel has cached.
    Map,
    /// sendfile(2), which stops at that size too.
    Sendfile,
}

impl ReadMethod {
    /// All methods.
    pub const ALL: [Self; 3] = [Self::Read, Self::Map, Self::Sendfile];
}

/// Reads `length` bytes at `offset`, or fewer at the end of the file. A mapping shows that end only
/// in whole pages, so with [`ReadMethod::Map`] the range must lie within the file.
///
/// # Errors
/// A system call fails.
pub fn read(file: &File, method: ReadMethod, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    let filled = match method {
        _ if length == 0 => 0,
        ReadMethod::Read => fill(length, |filled| {
            file.read_at(&mut bytes[filled..], offset + filled as u64)
        })?,
        ReadMethod::Map => {
            let mapping = SharedMapping::new(file, offset as usize + length, libc::PROT_READ)?;
            let mut copy = scratch_file()?;
            let filled = fill(length, |filled| {
                // SAFETY: the range lies within the mapping. The kernel reads it, so a page that
                // the file lacks makes the call fail, where an access by this process would raise
                // SIGBUS.
                let written = unsafe {
                    let source = mapping.address.byte_add(offset as usize + filled);
                    libc::pwrite(copy.as_raw_fd(), source, length - filled, filled as i64)
                };
                usize::try_from(written).map_err(|_| io::Error::last_os_error())
            })?;
            copy.read_exact(&mut bytes[..filled])?;
            filled
        }
        ReadMethod::Sendfile => {
            let copy = scratch_file()?;
            let mut position = offset;
            let filled = fill(length, |filled| {
                Ok(sendfile(&copy, file, Some(&mut position), length - filled)?)
            })?;
            copy.read_exact_at(&mut bytes[..filled], 0)?;
            filled
        }
    };
    bytes.truncate(filled);
    Ok(bytes)
}

/// Stores `data` at `offset` through a mapping, and has the kernel pass the pages on to the mount,
/// which does not commit them. The range must lie within the file.
///
/// # Errors
/// A system call fails.
pub fn store(file: &File, offset: u64, data: &[u8]) -> io::Result<()> {
    let protection = libc::PROT_READ | libc::PROT_WRITE;
    let mapping = SharedMapping::new(file, offset as usize + data.len(), protection)?;
    let source = scratch_file()?;
    source.write_all_at(data, 0)?;
    // SAFETY: the range lies within the mapping. The kernel writes to it, for the same reason as
    // above.
    let stored = unsafe {
        let target = mapping.address.byte_add(offset as usize);
        libc::pread(source.as_raw_fd(), target, data.len(), 0)
    };
    if usize::try_from(stored) != Ok(data.len()) {
        return Err(io::Error::other("the mapping ends before the range"));
    }
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE
        | libc::SYNC_FILE_RANGE_WRITE
        | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: plain system call without pointers.
    match unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Returns the size of a page of memory, in bytes.
#[must_use]
pub fn page_bytes() -> usize {
    // SAFETY: plain library call without pointers.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as usize }
}

/// Calls `step` with the number of bytes so far, until it has delivered `length` or delivers none.
fn fill(length: usize, mut step: impl FnMut(usize) -> io::Result<usize>) -> io::Result<usize> {
    let mut filled = 0;
    while filled < length {
        match step(filled)? {
            0 => break,
            count => filled += count,
        }
    }
    Ok(filled)
}

fn scratch_file() -> io::Result<File> {
    Ok(memfd_create("scratch", MemfdFlags::CLOEXEC)?.into())
}

/// A shared mapping of the beginning of a file.
struct SharedMapping {
    address: *mut libc::c_void,
    length: usize,
}

impl SharedMapping {
    fn new(file: &File, length: usize, protection: i32) -> io::Result<Self> {
        let anywhere = std::ptr::null_mut();
        let descriptor = file.as_raw_fd();
        // SAFETY: the kernel chooses an unused address.
        let address = unsafe {
            libc::mmap(
                anywhere,
                length,
                protection,
                libc::MAP_SHARED,
                descriptor,
                0,
            )
        };
        if address == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(Self { address, length })
    }
}

impl Drop for SharedMapping {
    fn drop(&mut self) {
        // SAFETY: this is the range that was mapped, and no reference into it exists.
        unsafe { libc::munmap(self.address, self.length) };
    }
}
