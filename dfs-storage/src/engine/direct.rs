//! Direct writes, which bypass the page cache.
//!
//! The bytes of a large chunk are written with `O_DIRECT`. They are rarely read back soon, because the client that
//! wrote them has them in its own cache. Allocating pages for them, writing these out and evicting others costs more
//! than the copy made here: measured, a third of all CPU time of a write. Bytes that do not fill a whole block (the end
//! of the last piece, and the footer) are kept back and written through the cache at the end.

use std::{
    fs::{File, OpenOptions},
    io,
    os::{
        fd::AsRawFd as _,
        unix::fs::{FileExt as _, OpenOptionsExt as _},
    },
    path::Path,
};

use bytes::Bytes;
use memmap2::{Advice, MmapMut};
use parking_lot::{Condvar, Mutex};

/// Alignment of addresses, offsets and lengths: a multiple of what any disk in use requires.
const ALIGN: usize = 4096;
/// Most bytes in one write. With small writes, a disk reaches only half of its throughput.
const BUFFER_BYTES: usize = 4 << 20;
/// Most buffers in use, 32 MiB in total. More simultaneous writes do not make a disk faster.
const BUFFERS_MAX: usize = 8;
/// Smaller chunks go through the page cache: small files are often read soon, and most of their cost lies elsewhere.
pub(super) const DIRECT_BYTES_MIN: u32 = 128 << 10;

/// Size of a huge page on x86-64, and on ARM with pages of 4 KiB.
const HUGE_PAGE_BYTES: usize = 2 << 20;

/// A buffer for direct writes, in huge pages if the kernel has some.
///
/// A disk takes a limited number of separate pieces of memory at once. With pages of 4 KiB, a single megabyte can fill
/// the whole queue of a virtual disk, which then works on one request at a time.
pub(super) struct Buffer(MmapMut);

impl Buffer {
    fn new() -> io::Result<Self> {
        // Older kernels do not align a mapping to huge pages. What lies outside of the aligned part is never touched,
        // so it takes no memory.
        let memory = MmapMut::map_anon(BUFFER_BYTES + HUGE_PAGE_BYTES)?;
        if let Err(error) = memory.advise(Advice::HugePage) {
            tracing::debug!(%error, "no huge pages for direct writes");
        }
        Ok(Self(memory))
    }

    fn bytes(&mut self) -> &mut [u8] {
        let address = self.0.as_ptr().addr();
        &mut self.0[address.next_multiple_of(HUGE_PAGE_BYTES) - address..][..BUFFER_BYTES]
    }
}

/// Buffers that are reused, so that writers do not need fresh memory.
#[derive(Default)]
pub(super) struct Buffers {
    state: Mutex<State>,
    returned: Condvar,
}

#[derive(Default)]
struct State {
    made: usize,
    free: Vec<Buffer>,
}

impl std::fmt::Debug for Buffers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Buffers")
    }
}

impl Buffers {
    /// Takes a buffer, and waits if all are in use. Each one is held for a single write.
    fn take(&self) -> io::Result<Lent<'_>> {
        let mut state = self.state.lock();
        let none = |state: &mut State| state.free.is_empty() && state.made == BUFFERS_MAX;
        self.returned.wait_while(&mut state, none);
        if state.free.is_empty() {
            state.free.push(Buffer::new()?);
            state.made += 1;
        }
        Ok(Lent {
            buffers: self,
            buffer: state.free.pop(),
        })
    }
}

/// A buffer that is returned when this is dropped, even by a panic: if buffers were lost, writers would wait forever.
struct Lent<'a> {
    buffers: &'a Buffers,
    buffer: Option<Buffer>,
}

impl Lent<'_> {
    fn bytes(&mut self) -> &mut [u8] {
        self.buffer.as_mut().expect("taken only by drop").bytes()
    }
}

impl Drop for Lent<'_> {
    fn drop(&mut self) {
        let mut state = self.buffers.state.lock();
        state.free.extend(self.buffer.take());
        drop(state);
        self.buffers.returned.notify_one();
    }
}

/// Creates a file for direct writes; `None` if the file system does not support them (tmpfs of old kernels, some
/// network file systems).
///
/// # Errors
/// The file cannot be created for another reason.
pub(super) fn create(path: &Path) -> io::Result<Option<File>> {
    match OpenOptions::new()
        .write(true)
        .create_new(true)
        .custom_flags(libc::O_DIRECT)
        .open(path)
    {
        Ok(file) => Ok(Some(file)),
        Err(error) if matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EOPNOTSUPP)) => {
            // Some file systems create the file and then refuse the flag.
            match std::fs::remove_file(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(None),
            }
        }
        Err(error) => Err(error),
    }
}

/// The write position in a file, and the last bytes, which do not fill a block yet.
#[derive(Debug, Default)]
pub(super) struct Tail {
    offset: u64,
    bytes: Vec<u8>,
    /// The disk requires a larger alignment than [`ALIGN`], so the rest goes through the page cache.
    refused: bool,
}

impl Tail {
    /// Appends `pieces`, except for bytes at the end that do not fill a block.
    ///
    /// # Errors
    /// The error of the disk, or there is no memory for a buffer.
    pub(super) fn write(
        &mut self,
        file: &File,
        buffers: &Buffers,
        pieces: &[Bytes],
    ) -> io::Result<()> {
        let mut buffer = buffers.take()?;
        self.write_with(file, buffer.bytes(), pieces)
    }

    fn write_with(&mut self, file: &File, buffer: &mut [u8], pieces: &[Bytes]) -> io::Result<()> {
        let mut filled = self.bytes.len();
        buffer[..filled].copy_from_slice(&self.bytes);
        for piece in pieces {
            let mut piece = &piece[..];
            while !piece.is_empty() {
                let (now, later) = piece.split_at(piece.len().min(buffer.len() - filled));
                buffer[filled..filled + now.len()].copy_from_slice(now);
                filled += now.len();
                piece = later;
                if filled == buffer.len() {
                    self.put(file, buffer)?;
                    filled = 0;
                }
            }
        }
        let whole = filled / ALIGN * ALIGN;
        self.put(file, &buffer[..whole])?;
        self.bytes.clear();
        self.bytes.extend_from_slice(&buffer[whole..filled]);
        Ok(())
    }

    /// Writes whole blocks.
    fn put(&mut self, file: &File, blocks: &[u8]) -> io::Result<()> {
        if blocks.is_empty() {
            return Ok(());
        }
        match file.write_all_at(blocks, self.offset) {
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) && !self.refused => {
                self.refused = true;
                through_the_cache(file)?;
                file.write_all_at(blocks, self.offset)?;
            }
            outcome => outcome?,
        }
        self.offset += blocks.len() as u64;
        Ok(())
    }

    /// Writes the bytes that were kept back, and then `last`. Nothing may be written directly afterwards.
    ///
    /// # Errors
    /// The error of the disk.
    pub(super) fn finish(mut self, file: &File, last: &[u8]) -> io::Result<()> {
        if !self.refused {
            through_the_cache(file)?;
        }
        self.bytes.extend_from_slice(last);
        file.write_all_at(&self.bytes, self.offset)
    }
}

/// Removes `O_DIRECT` from an open file.
fn through_the_cache(file: &File) -> io::Result<()> {
    // SAFETY: the descriptor is open for the whole call, which touches no memory of ours. The other flags that F_SETFL
    // can change were not set at open.
    match unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFL, 0) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
            #![proptest_config(ProptestConfig::with_cases(48))]
            #[test]
            fn any_pieces_end_up_in_order(
                pieces in proptest::collection::vec((any::<u8>(), 0usize..300_000), 0..24),
                last in proptest::collection::vec(any::<u8>(), 0..9000),
                batch in 1usize..5,
            ) {
                let dir = tempfile::tempdir().expect("tmp");
                let path = dir.path().join("chunk");
                let file = match create(&path).expect("made") {
                    Some(file) => file,
                    None => File::create(&path).expect("made"),
                };
                let pieces: Vec<Bytes> = pieces.into_iter().map(|(byte, length)| vec![byte; length].into()).collect();
                let buffers = Buffers::default();
    let mut tail = Tail::default();
                for part in pieces.chunks(batch) {
                    tail.write(&file, &buffers, part).expect("written");
                }
                tail.finish(&file, &last).expect("finished");
                let mut all = pieces.concat();
                all.extend(last);
                prop_assert!(std::fs::read(&path).expect("read") == all);
            }
        }
}
