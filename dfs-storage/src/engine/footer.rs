//! The footer of a chunk file.
//!
//! ```text
//! | chunk data | CRC32C of each 4 KiB block, u32 LE | trailer, 116 bytes |
//!
//! trailer: magic "dfschunk" | version u32 | block bytes u32 | length u32 | reserved u32
//!          | chunk id 40 | upload id 16 | SHA-256 32 | CRC32C of the footer up to here, u32
//! ```
//!
//! All integers are little endian. The footer follows the data so that a chunk can be written
//! sequentially as it arrives, with page-aligned blocks. A file whose size does not match its
//! footer is corrupt.

use dfs_types::{
    ChunkId, UploadId,
    checksum::{self, BLOCK_BYTES},
    layout::CHUNK_SIZE_MAX,
};

use super::{chunk::ChunkInfo, error::FooterError};

/// Length of the trailer in bytes.
pub const TRAILER_BYTES: usize = 116;
const MAGIC: [u8; 8] = *b"dfschunk";
const VERSION: u32 = 2;

/// Length of the footer for a chunk of `length` bytes.
#[must_use]
pub fn footer_bytes(length: u32) -> usize {
    4 * checksum::block_count(u64::from(length)) + TRAILER_BYTES
}

/// Size of the file for a chunk of `length` bytes.
#[must_use]
pub fn file_bytes(length: u32) -> u64 {
    u64::from(length) + footer_bytes(length) as u64
}

/// Encodes the footer of a chunk.
#[must_use]
pub fn encode(info: &ChunkInfo) -> Vec<u8> {
    let mut out = Vec::with_capacity(footer_bytes(info.length));
    for crc in &info.block_crcs {
        out.extend_from_slice(&crc.to_le_bytes());
    }
    out.extend_from_slice(&MAGIC);
    for number in [VERSION, BLOCK_BYTES as u32, info.length, 0] {
        out.extend_from_slice(&number.to_le_bytes());
    }
    out.extend_from_slice(info.id.as_bytes());
    out.extend_from_slice(info.upload_id.as_bytes());
    out.extend_from_slice(&info.sha256);
    let crc = checksum::crc32c(&out);
    out.extend_from_slice(&crc.to_le_bytes());
    out
}

fn number(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

/// Returns the footer length, given the last [`TRAILER_BYTES`] of a file of `file_size` bytes.
///
/// # Errors
/// The trailer is invalid or does not match the file size.
pub fn size_from_trailer(trailer: &[u8], file_size: u64) -> Result<usize, FooterError> {
    if trailer.len() < TRAILER_BYTES {
        return Err(FooterError::Truncated(file_size));
    }
    if trailer[..8] != MAGIC {
        return Err(FooterError::NoMagic);
    }
    let version = number(trailer, 8);
    let block_bytes = number(trailer, 12);
    let length = number(trailer, 16);
    if version != VERSION {
        return Err(FooterError::Version(version));
    }
    if block_bytes as usize != BLOCK_BYTES
        || length == 0
        || length > CHUNK_SIZE_MAX
        || file_bytes(length) != file_size
    {
        return Err(FooterError::Size(file_size));
    }
    Ok(footer_bytes(length))
}

/// Decodes a whole footer, whose length was returned by [`size_from_trailer`].
///
/// # Errors
/// The checksum does not match, or the footer belongs to a chunk other than `id`.
pub fn decode(footer: &[u8], id: ChunkId, file_size: u64) -> Result<ChunkInfo, FooterError> {
    let table_bytes = footer
        .len()
        .checked_sub(TRAILER_BYTES)
        .ok_or(FooterError::Truncated(file_size))?;
    let (table, trailer) = footer.split_at(table_bytes);
    if size_from_trailer(trailer, file_size)? != footer.len() {
        return Err(FooterError::Size(file_size));
    }
    if checksum::crc32c(&footer[..footer.len() - 4]) != number(trailer, TRAILER_BYTES - 4) {
        return Err(FooterError::Checksum);
    }
    let found = ChunkId(trailer[24..64].try_into().expect("40 bytes"));
    if found != id {
        return Err(FooterError::OtherChunk(found));
    }
    Ok(ChunkInfo {
        id,
        upload_id: UploadId(trailer[64..80].try_into().expect("16 bytes")),
        length: number(trailer, 16),
        sha256: trailer[80..112].try_into().expect("32 bytes"),
        block_crcs: table
            .as_chunks::<4>()
            .0
            .iter()
            .map(|crc| number(crc, 0))
            .collect(),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn info(length: u32) -> ChunkInfo {
        ChunkInfo {
            id: ChunkId([3; ChunkId::LEN]),
            upload_id: UploadId([4; 16]),
            length,
            sha256: [5; 32],
            block_crcs: (0..checksum::block_count(u64::from(length)) as u32).collect(),
        }
    }

    proptest! {
        #[test]
        fn round_trips_and_detects_every_bit_flip(length in 1u32..1 << 20, at in any::<prop::sample::Index>(), bit in 0u8..8) {
            let info = info(length);
            let mut footer = encode(&info);
            prop_assert_eq!(footer.len(), footer_bytes(length));
            let size = file_bytes(length);
            prop_assert_eq!(decode(&footer, info.id, size), Ok(info.clone()));
            let at = at.index(footer.len());
            footer[at] ^= 1 << bit;
            prop_assert!(decode(&footer, info.id, size).is_err());
        }

        #[test]
        fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..400), size in any::<u64>()) {
            prop_assert!(decode(&bytes, ChunkId::MIN, size).is_err());
        }
    }

    #[test]
    fn wrong_chunk_id_and_size_are_rejected() {
        let info = info(100);
        let footer = encode(&info);
        assert_eq!(
            decode(&footer, ChunkId([9; ChunkId::LEN]), file_bytes(100)),
            Err(FooterError::OtherChunk(info.id))
        );
        assert!(matches!(
            decode(&footer, info.id, 7),
            Err(FooterError::Size(7))
        ));
    }
}
