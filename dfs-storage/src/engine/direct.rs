//! Direct I/O for chunk writes.
//!
//! Large chunks are written with `O_DIRECT`. The client that writes a chunk also caches it, so
//! reads would rarely hit the storage node's page cache. With buffered writes, page allocation,
//! write-back and eviction took a third of the CPU time of a write, which is more than the copy
//! into an aligned buffer costs. The unaligned end of the data and the footer are still written
//! through the page cache.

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

/// The alignment that direct I/O needs for addresses, offsets and lengths. It is a multiple of
/// every common logical block size.
const ALIGN: usize = 4096;
/// Maximum size of one write. Small writes reach only half of a disk's throughput.
const BUFFER_BYTES: usize = 4 << 20;
/// Maximum number of buffers (32 MiB in total). More concurrent writes do not increase throughput.
const BUFFERS_MAX: usize = 8;
/// Minimum chunk size for direct writes. Smaller chunks go through the page cache: small files are
/// often read soon, and their cost is dominated by per-file overhead.
pub(super) const DIRECT_BYTES_MIN: u32 = 128 << 10;

/// Size of a huge page on x86-64, and on ARM with pages of 4 KiB.
const HUGE_PAGE_BYTES: usize = 2 << 20;

/// A buffer for direct writes, backed by huge pages if available.
///
/// A disk accepts a limited number of scatter-gather segments. With 4 KiB pages, a 1 MiB write
/// needs 256 segments, which can fill the queue of a virtual disk and reduce the queue depth to 1.
pub(super) struct AlignedBuffer(MmapMut);

impl AlignedBuffer {
    fn new() -> io::Result<Self> {
        // Older kernels do not align mappings to huge pages. The padding is never touched, so it
        // uses no memory.
        let memory = MmapMut::map_anon(BUFFER_BYTES + HUGE_PAGE_BYTES)?;
        if let Err(error) = memory.advise(Advice::HugePage) {
            tracing::debug!(%error, "huge pages are unavailable for direct writes");
        }
        Ok(Self(memory))
    }

    fn bytes(&mut self) -> &mut [u8] {
        let address = self.0.as_ptr().addr();
        &mut self.0[address.next_multiple_of(HUGE_PAGE_BYTES) - address..][..BUFFER_BYTES]
    }
}

/// A bounded pool of reusable buffers for direct writes.
#[derive(Default)]
pub(super) struct AlignedBufferPool {
    state: Mutex<PoolState>,
    returned: Condvar,
}

#[derive(Default)]
struct PoolState {
    allocated: usize,
    free: Vec<AlignedBuffer>,
}

impl std::fmt::Debug for AlignedBufferPool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AlignedBufferPool")
    }
}

impl AlignedBufferPool {
    /// Takes a buffer, blocking while all are in use. A buffer is held for a single write.
    fn take(&self) -> io::Result<PooledBuffer<'_>> {
        let mut state = self.state.lock();

        self.returned.wait_while(&mut state, |state| {
            state.free.is_empty() && state.allocated == BUFFERS_MAX
        });
        if state.free.is_empty() {
            state.free.push(AlignedBuffer::new()?);
            state.allocated += 1;
        }
        Ok(PooledBuffer {
            buffers: self,
            buffer: state.free.pop(),
        })
    }
}

/// Returns its buffer to the pool on drop, including during a panic: a leaked buffer would block
/// writers forever.
struct PooledBuffer<'a> {
    buffers: &'a AlignedBufferPool,
    buffer: Option<AlignedBuffer>,
}

impl PooledBuffer<'_> {
    fn bytes(&mut self) -> &mut [u8] {
        self.buffer
            .as_mut()
            .expect("the buffer is present until drop")
            .bytes()
    }
}

impl Drop for PooledBuffer<'_> {
    fn drop(&mut self) {
        let mut state = self.buffers.state.lock();
        state.free.extend(self.buffer.take());
        drop(state);
        self.buffers.returned.notify_one();
    }
}

/// Creates a file for direct writes. Returns `None` if the file system does not support `O_DIRECT`
/// (tmpfs on old kernels, some network file systems).
///
/// # Errors
/// Any other failure to create the file.
pub(super) fn create(path: &Path) -> io::Result<Option<File>> {
    match OpenOptions::new()
        .write(true)
        .create_new(true)
        .custom_flags(libc::O_DIRECT)
        .open(path)
    {
        Ok(file) => Ok(Some(file)),
        Err(error) if matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EOPNOTSUPP)) => {
            // Some file systems create the file before rejecting the flag.
            match std::fs::remove_file(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(None),
            }
        }
        Err(error) => Err(error),
    }
}

/// The write offset in a file, and the buffered data that does not fill a block yet.
#[derive(Debug, Default)]
pub(super) struct DirectWriter {
    offset: u64,
    partial_block: Vec<u8>,
    /// Whether the remaining data goes through the page cache, because the disk requires a larger
    /// alignment than [`ALIGN`].
    buffered: bool,
}

impl DirectWriter {
    /// Appends `pieces`, buffering a partial block at the end.
    ///
    /// # Errors
    /// An I/O error, or a buffer cannot be allocated.
    pub(super) fn write(
        &mut self,
        file: &File,
        buffers: &AlignedBufferPool,
        pieces: &[Bytes],
    ) -> io::Result<()> {
        let mut buffer = buffers.take()?;
        self.write_with(file, buffer.bytes(), pieces)
    }

    fn write_with(&mut self, file: &File, buffer: &mut [u8], pieces: &[Bytes]) -> io::Result<()> {
        let mut filled = self.partial_block.len();
        buffer[..filled].copy_from_slice(&self.partial_block);
        for piece in pieces {
            let mut piece = &piece[..];
            while !piece.is_empty() {
                let (head, remainder) = piece.split_at(piece.len().min(buffer.len() - filled));
                buffer[filled..filled + head.len()].copy_from_slice(head);
                filled += head.len();
                piece = remainder;
                if filled == buffer.len() {
                    self.write_blocks(file, buffer)?;
                    filled = 0;
                }
            }
        }
        let aligned = filled / ALIGN * ALIGN;
        self.write_blocks(file, &buffer[..aligned])?;
        self.partial_block.clear();
        self.partial_block
            .extend_from_slice(&buffer[aligned..filled]);
        Ok(())
    }

    /// Writes whole blocks.
    fn write_blocks(&mut self, file: &File, blocks: &[u8]) -> io::Result<()> {
        if blocks.is_empty() {
            return Ok(());
        }
        match file.write_all_at(blocks, self.offset) {
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) && !self.buffered => {
                self.buffered = true;
                clear_direct_flag(file)?;
                file.write_all_at(blocks, self.offset)?;
            }
            outcome => outcome?,
        }
        self.offset += blocks.len() as u64;
        Ok(())
    }

    /// Writes the buffered data followed by `footer`, through the page cache.
    ///
    /// # Errors
    /// An I/O error.
    pub(super) fn finish(mut self, file: &File, footer: &[u8]) -> io::Result<()> {
        if !self.buffered {
            clear_direct_flag(file)?;
        }
        self.partial_block.extend_from_slice(footer);
        file.write_all_at(&self.partial_block, self.offset)
    }
}

/// Clears `O_DIRECT` on an open file.
fn clear_direct_flag(file: &File) -> io::Result<()> {
    // SAFETY: the descriptor is open for the whole call, which accesses no memory. No other flag
    // that F_SETFL changes was set at open.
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
            fn pieces_are_written_in_order(
                pieces in proptest::collection::vec((any::<u8>(), 0usize..300_000), 0..24),
                last in proptest::collection::vec(any::<u8>(), 0..9000),
                batch in 1usize..5,
            ) {
                let dir = tempfile::tempdir().expect("tmp");
                let path = dir.path().join("chunk");
                let file = match create(&path).expect("the file is created") {
                    Some(file) => file,
                    None => File::create(&path).expect("the file is created"),
                };
                let pieces: Vec<Bytes> = pieces.into_iter().map(|(byte, length)| vec![byte; length].into()).collect();
                let buffers = AlignedBufferPool::default();
    let mut writer = DirectWriter::default();
                for part in pieces.chunks(batch) {
                    writer.write(&file, &buffers, part).expect("written");
                }
                writer.finish(&file, &last).expect("finished");
                let mut all = pieces.concat();
                all.extend(last);
                prop_assert!(std::fs::read(&path).expect("read") == all);
            }
        }
}
