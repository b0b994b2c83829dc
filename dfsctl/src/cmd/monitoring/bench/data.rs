//! File content that is cheap to generate and to verify.
//!
//! Each 4 KiB block starts with its file number and block number, so no two blocks are equal and a
//! misplaced block is detected. The rest comes from a pool of random blocks, which repeats only
//! after 4 MiB, beyond the compression window of file systems.

use rand::Rng as _;

/// The unit of content, and the size of a random read.
pub(super) const BLOCK_BYTES: usize = 4 << 10;
/// Size of the pool. A prime, so that the repetition is not aligned with chunks.
const POOL_BLOCKS: u64 = 1031;
/// Distance in the pool between the first blocks of consecutive files.
const FILE_STRIDE_BLOCKS: u64 = 4;
const HEADER_BYTES: usize = 16;

/// The content of all files of one run. Offsets and lengths are multiples of [`BLOCK_BYTES`].
pub(super) struct ContentGenerator {
    pool: Vec<u8>,
}

impl ContentGenerator {
    pub(super) fn new() -> Self {
        let mut pool = vec![0; POOL_BLOCKS as usize * BLOCK_BYTES];
        rand::rng().fill_bytes(&mut pool);
        Self { pool }
    }

    /// Fills `buffer` with the content of file number `file` at `offset`.
    pub(super) fn fill(&self, file: u64, offset: u64, buffer: &mut [u8]) {
        let numbers = offset / BLOCK_BYTES as u64..;
        for (number, block) in numbers.zip(buffer.as_chunks_mut::<BLOCK_BYTES>().0) {
            let (header, body) = self.block(file, number);
            block[..HEADER_BYTES].copy_from_slice(&header);
            block[HEADER_BYTES..].copy_from_slice(body);
        }
    }

    /// Returns the file offset of the first block of `buffer` that differs from [`Self::fill`].
    pub(super) fn find_mismatch(&self, file: u64, offset: u64, buffer: &[u8]) -> Option<u64> {
        let numbers = offset / BLOCK_BYTES as u64..;
        let mut blocks = numbers.zip(buffer.as_chunks::<BLOCK_BYTES>().0);
        let (number, _) = blocks.find(|(number, block)| {
            let (header, body) = self.block(file, *number);
            block[..HEADER_BYTES] != header || block[HEADER_BYTES..] != *body
        })?;
        Some(number * BLOCK_BYTES as u64)
    }

    fn block(&self, file: u64, number: u64) -> ([u8; HEADER_BYTES], &[u8]) {
        let header = ((u128::from(file) << 64) | u128::from(number)).to_le_bytes();
        let start = ((file * FILE_STRIDE_BLOCKS + number) % POOL_BLOCKS) as usize * BLOCK_BYTES;
        (
            header,
            &self.pool[start + HEADER_BYTES..start + BLOCK_BYTES],
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrupt_and_misplaced_blocks_are_found() {
        let content = ContentGenerator::new();
        let mut buffer = vec![0; 3 * BLOCK_BYTES];
        content.fill(7, 8192, &mut buffer);
        assert_eq!(content.find_mismatch(7, 8192, &buffer), None);
        // These have the same pool blocks, and differ only in their headers.
        assert_eq!(
            content.find_mismatch(7 + POOL_BLOCKS, 8192, &buffer),
            Some(8192)
        );
        let shifted = 8192 + POOL_BLOCKS * 4096;
        assert_eq!(content.find_mismatch(7, shifted, &buffer), Some(shifted));
        buffer[2 * BLOCK_BYTES - 1] ^= 1;
        assert_eq!(content.find_mismatch(7, 8192, &buffer), Some(12288));
    }
}
