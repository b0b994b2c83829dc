//! Helpers shared by the fuzz targets in `src/bin`.

pub mod heap;
pub mod protobuf;

use std::{env, fs, path::PathBuf};

use dfs_storage::engine::ChunkInfo;
use dfs_types::{ChunkId, UploadId, checksum};

/// Adds `input` to the corpus in the directory `$DFS_FUZZ_CORPUS`, if that is set. Seeds are
/// generated at every start, so that they follow changes of the formats.
///
/// # Panics
/// The file cannot be written.
pub fn add_seed(input: &[u8]) {
    if let Some(corpus) = env::var_os("DFS_FUZZ_CORPUS") {
        let name = format!("seed-{:08x}", checksum::crc32c(input));
        fs::write(PathBuf::from(corpus).join(name), input).expect("the corpus is writable");
    }
}

/// Returns the description of a chunk with `data`.
#[must_use]
pub fn chunk_info(id: ChunkId, data: &[u8]) -> ChunkInfo {
    ChunkInfo {
        id,
        upload_id: UploadId([1; 16]),
        length: data.len() as u32,
        sha256: checksum::sha256(data),
        block_crcs: checksum::block_crcs(data),
    }
}

/// Reads the little-endian integer at `offset`, or returns `None` if `bytes` is too short.
#[must_use]
pub fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(offset..)?.first_chunk()?))
}
