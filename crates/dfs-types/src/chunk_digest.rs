//! Digests of chunk ids, by which the leader and a storage node compare their lists without sending
//! them.

use crate::{ChunkId, checksum::Sha256};

/// The digest of all chunk ids in a range. Both sides know where the range starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChunkRangeDigest {
    /// The last id of the range; `None` if the range has no end.
    pub end: Option<ChunkId>,
    /// SHA-256 of the concatenated ids, in ascending order.
    pub sha256: [u8; 32],
}

impl ChunkRangeDigest {
    /// Computes the digest of those of the ascending `ids` that are not above `end`.
    #[must_use]
    pub fn new(ids: impl IntoIterator<Item = ChunkId>, end: Option<ChunkId>) -> Self {
        let mut hasher = Sha256::default();
        ids.into_iter()
            .take_while(|id| end.is_none_or(|end| *id <= end))
            .for_each(|id| hasher.update(id.as_bytes()));
        Self {
            end,
            sha256: hasher.finish(),
        }
    }
}
