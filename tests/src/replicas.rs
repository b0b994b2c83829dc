//! Locates and corrupts the replicas in the data directory of a storage node.

use std::{fs::File, io, os::unix::fs::FileExt as _};

pub use dfs_storage::engine::inspect::{
    ReplicaKind, ReplicaLocation, quarantined, replicas as list,
};

/// Flips one bit of the byte at `offset` within the data of a replica. A second call restores it.
///
/// # Errors
/// The offset is beyond the data, or the file cannot be modified.
pub fn flip_bit(replica: &ReplicaLocation, offset: u64) -> io::Result<()> {
    if offset >= replica.length {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let file = File::options().read(true).write(true).open(&replica.path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, replica.offset + offset)?;
    file.write_all_at(&[byte[0] ^ 1], replica.offset + offset)
}
