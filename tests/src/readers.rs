//! The ways in which a program can read an open file. Each takes another path through the kernel.

use std::{
    fs::File,
    io,
    os::{fd::AsRawFd as _, unix::fs::FileExt as _},
};

use anyhow::{Result, ensure};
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

/// Reads `length` bytes at `offset` with a single call, so that a short count is not hidden. A
/// mapping shows the end of the file only in whole pages, so with [`ReadMethod::Map`] the range must
/// lie within the file.
///
/// # Errors
/// A system call fails. An access to a mapping that would raise SIGBUS fails with `EFAULT`.
pub fn read(file: &File, method: ReadMethod, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    // Untouched memory would fault between the kernel's check of the size and its copy. After a
    // truncation in that pause, any file system returns zeros.
    let mut bytes = vec![u8::MAX; length];
    let count = match method {
        _ if length == 0 => 0,
        ReadMethod::Read => file.read_at(&mut bytes, offset)?,
        ReadMethod::Map => {
            let mapping = SharedMapping::new(file, offset as usize + length, libc::PROT_READ)?;
            let copy = scratch_file()?;
            // SAFETY: the range lies within the mapping. The kernel reads it, so a page that the
            // file lacks ends the call, where an access by this process would raise SIGBUS.
            let written = unsafe {
                let source = mapping.address.byte_add(offset as usize);
                libc::pwrite(copy.as_raw_fd(), source, length, 0)
            };
            if usize::try_from(written).map_err(|_| io::Error::last_os_error())? < length {
                return Err(io::Error::from_raw_os_error(libc::EFAULT));
            }
            copy.read_exact_at(&mut bytes, 0)?;
            length
        }
        ReadMethod::Sendfile => {
            let copy = scratch_file()?;
            let mut position = offset;
            let count = sendfile(&copy, file, Some(&mut position), length)?;
            copy.read_exact_at(&mut bytes[..count], 0)?;
            count
        }
    };
    bytes.truncate(count);
    Ok(bytes)
}

/// Returns what a read of `length` bytes at `offset` gets from a file with this `content`.
#[must_use]
pub fn part(content: &[u8], offset: usize, length: usize) -> &[u8] {
    &content[offset.min(content.len())..(offset + length).min(content.len())]
}

/// Checks the `bytes` that a read of `length` bytes at `offset` has returned while the file had any
/// of `versions`. Each byte must be that of a version at its offset. The read must not end before
/// the shortest version does, nor after the longest. It can end in between, as on ext4, because
/// Linux checks the size again after every few pages.
///
/// # Errors
/// No version explains the length or one of the bytes.
pub fn check<'a>(
    versions: impl IntoIterator<Item = &'a Vec<u8>>,
    offset: usize,
    length: usize,
    bytes: &[u8],
) -> Result<()> {
    let parts: Vec<&[u8]> = versions
        .into_iter()
        .map(|version| part(version, offset, length))
        .collect();
    if parts.contains(&bytes) {
        return Ok(());
    }
    let count = bytes.len();
    let counts: Vec<usize> = parts.iter().map(|part| part.len()).collect();
    let is_count_possible =
        counts.iter().any(|end| *end <= count) && counts.iter().any(|end| *end >= count);
    ensure!(
        is_count_possible,
        "got {count} bytes instead of one of {counts:?}"
    );
    for (index, byte) in bytes.iter().enumerate() {
        let mut allowed = parts.iter().map(|part| part.get(index));
        ensure!(
            allowed.any(|allowed| allowed == Some(byte)),
            "got {byte} at offset {} instead of one of {:?}",
            offset + index,
            parts.iter().map(|part| part.get(index)).collect::<Vec<_>>()
        );
    }
    Ok(())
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
