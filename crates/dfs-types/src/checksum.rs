//! Chunk and block checksums.
//!
//! The writer computes the SHA-256 of each chunk once, and it is committed to the metadata. It is
//! checked when a whole chunk is verified, and by readers whose processor has SHA instructions. The
//! CRC32C of each 4 KiB block is much cheaper, so it is checked at every network hop and on every
//! disk read.

mod sha256;

use crc_fast::{CrcAlgorithm, Digest as CrcDigest};

pub use self::sha256::{Sha256, sha256, sha256_is_fast};

/// Bytes covered by one CRC32C, so that a 4 KiB read transfers only 4 KiB. The table of these
/// checksums adds 0.1 % to a chunk.
pub const BLOCK_BYTES: usize = 4 << 10;

/// CRC32C (Castagnoli, RFC 3720 appendix B.4) of `bytes`.
#[must_use]
pub fn crc32c(bytes: &[u8]) -> u32 {
    u32::try_from(crc_fast::checksum(CrcAlgorithm::Crc32Iscsi, bytes)).expect("a 32-bit CRC fits")
}

/// CRC32C of the concatenated `parts`.
#[must_use]
pub fn crc32c_of(parts: &[&[u8]]) -> u32 {
    let mut digest = CrcDigest::new(CrcAlgorithm::Crc32Iscsi);
    parts.iter().for_each(|part| digest.update(part));
    u32::try_from(digest.finalize()).expect("a 32-bit CRC fits")
}

/// CRC32C of each 4 KiB block of `bytes`; the last block may be shorter.
#[must_use]
pub fn block_crcs(bytes: &[u8]) -> Vec<u32> {
    bytes.chunks(BLOCK_BYTES).map(crc32c).collect()
}

/// Number of blocks that cover `length` bytes.
#[must_use]
pub fn block_count(length: u64) -> usize {
    usize::try_from(length.div_ceil(BLOCK_BYTES as u64)).expect("chunks are small")
}

/// A block does not match its CRC32C.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("block {block} has CRC32C {found:08x}, expected {expected:08x}")]
pub struct BlockMismatch {
    /// Index of the block, counted from where the verifier started.
    pub block: usize,
    /// The checksum from the table.
    pub expected: u32,
    /// The checksum computed from the bytes.
    pub found: u32,
}

/// Verifies a byte stream, received in pieces of any size, against a table of block CRCs.
#[derive(Debug)]
pub struct BlockVerifier {
    expected: Vec<u32>,
    block: usize,
    block_bytes_seen: usize,
    digest: CrcDigest,
}

impl BlockVerifier {
    /// A verifier for bytes that start at a block boundary.
    #[must_use]
    pub fn new(expected: Vec<u32>) -> Self {
        Self {
            expected,
            block: 0,
            block_bytes_seen: 0,
            digest: CrcDigest::new(CrcAlgorithm::Crc32Iscsi),
        }
    }

    /// Verifies the next piece.
    ///
    /// # Errors
    /// Returns the first mismatching block that ends in this piece. Bytes beyond the end of the
    /// table are reported with `expected` 0.
    pub fn update(&mut self, mut bytes: &[u8]) -> Result<(), BlockMismatch> {
        while !bytes.is_empty() {
            let take = bytes.len().min(BLOCK_BYTES - self.block_bytes_seen);
            if self.block_bytes_seen == 0 && take == BLOCK_BYTES {
                self.check(crc32c(&bytes[..take]))?;
            } else {
                self.digest.update(&bytes[..take]);
                self.block_bytes_seen += take;
                if self.block_bytes_seen == BLOCK_BYTES {
                    self.finish_block()?;
                }
            }
            bytes = &bytes[take..];
        }
        Ok(())
    }

    /// Verifies the last block, which may be partial.
    ///
    /// # Errors
    /// Returns a mismatch in the last block. Missing blocks are reported with `found` 0.
    pub fn finish(mut self) -> Result<(), BlockMismatch> {
        if self.block_bytes_seen > 0 {
            self.finish_block()?;
        }
        match self.expected.get(self.block) {
            Some(expected) => Err(BlockMismatch {
                block: self.block,
                expected: *expected,
                found: 0,
            }),
            None => Ok(()),
        }
    }

    fn finish_block(&mut self) -> Result<(), BlockMismatch> {
        let found = u32::try_from(self.digest.finalize()).expect("a 32-bit CRC fits");
        self.digest.reset();
        self.block_bytes_seen = 0;
        self.check(found)
    }

    fn check(&mut self, found: u32) -> Result<(), BlockMismatch> {
        let block = self.block;
        self.block += 1;
        match self.expected.get(block) {
            Some(expected) if *expected == found => Ok(()),
            Some(expected) => Err(BlockMismatch {
                block,
                expected: *expected,
                found,
            }),
            None => Err(BlockMismatch {
                block,
                expected: 0,
                found,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn known_answers() {
        // RFC 3720 B.4: 32 bytes of zeros; FIPS 180-2: "abc".
        assert_eq!(crc32c(&[0; 32]), 0x8a91_36aa);
        assert_eq!(sha256(b"abc")[..4], [0xba, 0x78, 0x16, 0xbf]);
        let mut parts = Sha256::default();
        ["a", "", "bc"].iter().for_each(|part| parts.update(part));
        assert_eq!(parts.finish(), sha256(b"abc"));
    }

    proptest! {
        #[test]
        fn pieces_of_any_size_verify(len in 0usize..300_000, cuts in proptest::collection::vec(1usize..100_000, 0..8)) {
            let bytes: Vec<u8> = (0..len).map(|i| (i * 31 % 251) as u8).collect();
            let mut verifier = BlockVerifier::new(block_crcs(&bytes));
            let mut rest = &bytes[..];
            for cut in cuts {
                let (head, tail) = rest.split_at(cut.min(rest.len()));
                prop_assert!(verifier.update(head).is_ok());
                rest = tail;
            }
            prop_assert!(verifier.update(rest).is_ok());
            prop_assert!(verifier.finish().is_ok());
        }

        #[test]
        fn flipped_bit_is_detected(len in 1usize..200_000, at in any::<prop::sample::Index>(), bit in 0u8..8) {
            let mut bytes = vec![5u8; len];
            let crcs = block_crcs(&bytes);
            bytes[at.index(len)] ^= 1 << bit;
            let mut verifier = BlockVerifier::new(crcs);
            prop_assert!(verifier.update(&bytes).and_then(|()| verifier.finish()).is_err());
        }
    }

    #[test]
    fn wrong_length_is_detected() {
        let bytes = vec![1u8; BLOCK_BYTES + 10];
        let mut short = BlockVerifier::new(block_crcs(&bytes));
        short
            .update(&bytes[..BLOCK_BYTES])
            .expect("the first block is intact");
        assert!(short.finish().is_err());
        let mut long = BlockVerifier::new(block_crcs(&bytes[..BLOCK_BYTES]));
        assert!(long.update(&bytes).and_then(|()| long.finish()).is_err());
    }
}
