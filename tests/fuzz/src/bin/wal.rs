//! Salvages, opens, repairs and reads a WAL.
//!
//! `crates/dfs-raft/src/wal/fuzz.rs` has the input format.

#![no_main]

use dfs_fuzz::add_seed;

libfuzzer_sys::fuzz_target!(init: add_seeds(), |input: &[u8]| {
    let dir = tempfile::tempdir().expect("a temporary directory");
    dfs_raft::fuzz_wal(dir.path(), input);
});

fn add_seeds() {
    let header = &[1, 3][..];
    let entry = &[0, 0, 0][..];
    let vote = &[3, 0, 3, 1, 1, 1][..];
    let purge = &[5, 1, 3, 1, 1, 1][..];
    let flip = &[8, 40, 0][..];
    let next_segment = &[10, 0, 0][..];
    // Entry 0 with a membership of one voter.
    let membership = b"\x01\x00\x0d\x01\x01\x00\x02\x01\x01\x01\x01\x01\x01a\x01b";
    add_seed(&[header, vote, entry, entry, entry, purge].concat());
    add_seed(&[header, entry, flip, next_segment, entry, entry].concat());
    add_seed(&[&[0, 0][..], membership].concat());
}
