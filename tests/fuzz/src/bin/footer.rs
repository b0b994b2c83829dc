//! Decodes the footer of a chunk file.
//!
//! The input is the file size (u64), a byte whose lowest bit asks for a valid checksum, and the end
//! of the file.

#![no_main]

use dfs_fuzz::{add_seed, chunk_info};
use dfs_storage::engine::footer::{self, TRAILER_BYTES};
use dfs_types::{ChunkId, checksum::crc32c};

const ID: ChunkId = ChunkId([3; ChunkId::LEN]);

libfuzzer_sys::fuzz_target!(init: add_seeds(), |input: &[u8]| {
    if let Some((file_size, [flags, tail @ ..])) = input.split_first_chunk() {
        let mut tail = tail.to_vec();
        if flags & 1 == 1
            && let Some((covered, crc)) = tail.split_last_chunk_mut()
        {
            *crc = crc32c(covered).to_le_bytes();
        }
        decode(&tail, u64::from_le_bytes(*file_size));
    }
});

fn decode(tail: &[u8], file_size: u64) {
    let trailer = &tail[tail.len().saturating_sub(TRAILER_BYTES)..];
    let footer_bytes = footer::size_from_trailer(trailer, file_size);
    let Ok(info) = footer::decode(tail, ID, file_size) else {
        return;
    };
    assert_eq!(footer_bytes, Ok(tail.len()));
    assert_eq!(footer::file_bytes(info.length), file_size);
    let encoded = footer::encode(&info);
    assert_eq!(footer::decode(&encoded, ID, file_size), Ok(info));
}

fn add_seeds() {
    for length in [1, 4096, 4097, 100_000] {
        let info = chunk_info(ID, &vec![7; length]);
        let file_size = footer::file_bytes(info.length).to_le_bytes();
        add_seed(&[&file_size[..], &[1], &footer::encode(&info)].concat());
    }
}
