//! The format of a cached chunk: a sparse file with the chunk's bytes at their own offsets,
//! followed by a table with one 16-byte tag per block.
//!
//! ```text
//! tag = CRC32C of the block (4) | block number (4) | SHA-256(chunk id, chunk SHA-256)[..8]
//! ```
//!
//! Integers are little-endian. A tag that is zero or beyond the end of the file marks a missing
//! block. Data is written before its tag and read after it, so neither a concurrent reader nor a
//! killed writer finds a tag without its data. After a power failure, a tag can lack its data, but
//! the block then fails verification.

use std::{fs::File, io, num::NonZeroU64, ops::Range, os::unix::fs::FileExt as _};

use bytes::Bytes;
use dfs_os::failpoint::{self, Failpoint};
use dfs_types::{
    ChunkId, ChunkRef,
    checksum::{self, BLOCK_BYTES},
};
use rustix::fs::{Advice, fadvise};

const TAG_BYTES: usize = 16;
/// Ranges of at least this size are dropped from the page cache after use, because the kernel
/// already caches the same bytes for the mounted file. Smaller ranges are not worth a system call.
pub(super) const UNCACHED_BYTES_MIN: usize = 128 << 10;

type BlockTag = [u8; TAG_BYTES];

/// Identifies a chunk and its content.
#[derive(Clone, Copy, Debug)]
pub(super) struct ChunkKey {
    id: ChunkId,
    sha256: [u8; 32],
    length: u32,
}

impl ChunkKey {
    pub(super) fn new(chunk: &ChunkRef) -> Self {
        Self {
            id: chunk.id,
            sha256: chunk.sha256,
            length: chunk.length,
        }
    }

    pub(super) fn id(&self) -> ChunkId {
        self.id
    }

    fn fingerprint(&self) -> [u8; 32] {
        checksum::sha256(&[self.id.as_bytes(), &self.sha256[..]].concat())
    }

    fn tag_offset(&self, block: usize) -> u64 {
        u64::from(self.length) + (block * TAG_BYTES) as u64
    }
}

/// The cached blocks at both ends of a range. The part between them takes one request to fetch.
#[derive(Debug, Default)]
pub(crate) struct CachedEnds {
    /// The leading bytes; the whole range if all of it is cached.
    pub(crate) head: Bytes,
    /// The trailing bytes.
    pub(crate) tail: Bytes,
}

fn tag(fingerprint: &[u8; 32], block: usize, data: &[u8]) -> BlockTag {
    let mut tag = [0; TAG_BYTES];
    tag[..4].copy_from_slice(&checksum::crc32c(data).to_le_bytes());
    tag[4..8].copy_from_slice(&(block as u32).to_le_bytes());
    tag[8..].copy_from_slice(&fingerprint[..8]);
    tag
}

fn is_present(tag: &BlockTag) -> bool {
    *tag != [0; TAG_BYTES]
}

/// Returns an upper bound of the disk space that writing `len` bytes allocates: the data, its tags,
/// and a partial file system block at each end of the tags and at the end of the data.
pub(super) fn space_needed(len: usize) -> u64 {
    (len + len.div_ceil(BLOCK_BYTES) * TAG_BYTES + 3 * BLOCK_BYTES) as u64
}

/// Writes whole blocks that start at `offset` of the chunk.
pub(super) fn write(file: &File, key: &ChunkKey, offset: usize, data: &[u8]) -> io::Result<()> {
    let fingerprint = key.fingerprint();
    let first_block = offset / BLOCK_BYTES;
    let tags: Vec<BlockTag> = (first_block..)
        .zip(data.chunks(BLOCK_BYTES))
        .map(|(block, data)| tag(&fingerprint, block, data))
        .collect();
    file.write_all_at(data, offset as u64)?;
    failpoint::hit(Failpoint::CacheDataWritten);
    file.write_all_at(tags.as_flattened(), key.tag_offset(first_block))
}

/// Reads the valid blocks at both ends of `range`. Also returns the number of corrupt blocks that
/// it found, which are treated as missing.
pub(super) fn read(
    file: &File,
    key: &ChunkKey,
    range: Range<usize>,
) -> io::Result<(CachedEnds, usize)> {
    let fingerprint = key.fingerprint();
    let first_block = range.start / BLOCK_BYTES;
    let mut tags = vec![[0; TAG_BYTES]; range.len().div_ceil(BLOCK_BYTES)];
    // Disable the kernel's read-ahead, which would load pages that `read_data` does not drop from
    // the page cache afterwards. The advice is optional, so errors are ignored.
    let _ = fadvise(file, 0, None, Advice::Random);
    read_padded(file, tags.as_flattened_mut(), key.tag_offset(first_block))?;
    // Block `i` counts from the start of the range.
    let offset_of = |i: usize| (range.start + i * BLOCK_BYTES).min(range.end);
    let is_valid = |i: usize, data: &[u8]| tags[i] == tag(&fingerprint, first_block + i, data);

    let head_end = tags.iter().take_while(|tag| is_present(tag)).count();
    let mut head = read_data(file, range.start..offset_of(head_end))?;
    let valid_head_end = head
        .chunks(BLOCK_BYTES)
        .enumerate()
        .take_while(|(i, data)| is_valid(*i, data))
        .count();
    head.truncate(valid_head_end * BLOCK_BYTES);

    let rest = tags.iter().skip(valid_head_end + 1).rev();
    let tail_start = tags.len() - rest.take_while(|tag| is_present(tag)).count();
    let tail = read_data(file, offset_of(tail_start)..range.end)?;
    let last_corrupt = tail
        .chunks(BLOCK_BYTES)
        .enumerate()
        .rposition(|(i, data)| !is_valid(tail_start + i, data));
    let skipped = last_corrupt.map_or(0, |i| ((i + 1) * BLOCK_BYTES).min(tail.len()));
    let tail = tail.slice(skipped..);

    let corrupt_blocks = usize::from(valid_head_end < head_end) + usize::from(skipped > 0);
    Ok((CachedEnds { head, tail }, corrupt_blocks))
}

fn read_data(file: &File, range: Range<usize>) -> io::Result<Bytes> {
    let mut data = vec![0; range.len()];
    read_padded(file, &mut data, range.start as u64)?;
    if data.len() >= UNCACHED_BYTES_MIN {
        let len = NonZeroU64::new(data.len() as u64);
        let _ = fadvise(file, range.start as u64, len, Advice::DontNeed);
    }
    Ok(data.into())
}

/// Fills `buffer` from `offset`, and leaves the part beyond the end of the file unchanged.
fn read_padded(file: &File, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
    while !buffer.is_empty() {
        match file.read_at(buffer, offset) {
            Ok(0) => break,
            Ok(count) => {
                buffer = &mut buffer[count..];
                offset += count as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Drops the file's clean pages from the page cache, and starts the write-back of its dirty pages.
pub(super) fn release_pages(file: &File) {
    let _ = fadvise(file, 0, None, Advice::DontNeed);
}
