//! The unit in which the data of a streamed chunk passes from its source to the local disk and to
//! other nodes.

use bytes::Bytes;

/// Target batch size: large enough to amortize a thread switch, and small enough that replication
/// starts before the node that the client sends to has received half of the chunk.
pub(crate) const BATCH_BYTES: usize = 256 << 10;

/// Consecutive pieces of a chunk.
pub(super) type Batch = Vec<Bytes>;

/// Returns a queue capacity at which sending the batches of a chunk of `length` bytes never blocks.
pub(crate) fn queue_length(length: u32) -> usize {
    length as usize / BATCH_BYTES + 2
}

/// Returns the number of bytes in a batch.
pub(crate) fn batch_bytes(batch: &[Bytes]) -> usize {
    batch.iter().map(Bytes::len).sum()
}
