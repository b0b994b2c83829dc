//! Where chunks are now.
//!
//! The layout of a version names the nodes at the time when it was opened. While it stays open, its chunks may move to
//! others, because nodes are drained or the cluster is rebalanced.

use std::{num::NonZeroUsize, sync::Arc};

use dfs_common::{
    ChunkId, ChunkRef,
    layout::{Layout, Replicas},
};
use dfs_proto::{convert, v1};
use lru::LruCache;
use parking_lot::Mutex;

use crate::{Error, cluster::metadata, dfs::Shared};

/// Chunks whose new nodes are remembered: 64 GiB with chunks of 4 MiB. They take 2 MB of memory.
const MOVED_MAX: NonZeroUsize = NonZeroUsize::new(16 << 10).expect("not zero");

/// The latest answers of the metadata about chunks that were not where their layout says.
#[derive(Debug)]
pub(crate) struct Locations(Mutex<LruCache<ChunkId, Replicas>>);

impl Locations {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(LruCache::new(MOVED_MAX)))
    }

    /// The nodes that hold `chunk`, as far as this client knows.
    pub(super) fn of(&self, chunk: &ChunkRef) -> Replicas {
        let mut moved = self.0.lock();
        moved.get(&chunk.id).unwrap_or(&chunk.replicas).clone()
    }

    /// Corrects what is remembered: `layout` comes from the metadata just now.
    pub(crate) fn correct(&self, Layout::Replicated { chunks, .. }: &Layout) {
        let mut moved = self.0.lock();
        if moved.is_empty() {
            return;
        }
        for chunk in chunks {
            if let Some(known) = moved.peek_mut(&chunk.id) {
                known.clone_from(&chunk.replicas);
            }
        }
    }
}

/// Asks the metadata for the nodes that hold a chunk, and remembers them for later fetches.
///
/// # Errors
/// `NotFound` if the chunk was deleted; no answer within the deadline.
pub(super) async fn locate(shared: &Arc<Shared>, chunk: ChunkId) -> Result<Replicas, Error> {
    let request = v1::GetChunkLocationsRequest {
        chunk_ids: vec![convert::id_bytes(chunk.as_bytes())],
    };
    let what = || format!("finding chunk {chunk}");
    let locate = |c, q| async move { metadata(c).get_chunk_locations(q).await };
    let answer = shared.cluster.call(&what, request, locate).await?;
    shared.nodes.learn(
        answer
            .nodes
            .into_iter()
            .map(TryInto::try_into)
            .collect::<Result<_, _>>()?,
    );
    let found = answer
        .chunks
        .iter()
        .find(|found| *found.chunk_id == *chunk.as_bytes());
    let replicas = found
        .map(|found| convert::replicas(&found.replicas))
        .unwrap_or_default();
    if !replicas.is_empty() {
        shared.locations.0.lock().put(chunk, replicas.clone());
    }
    Ok(replicas)
}

#[cfg(test)]
mod tests {
    use dfs_common::{FileId, NodeId};

    use super::*;

    #[test]
    fn a_newer_layout_replaces_what_is_remembered() {
        let [old, moved, newest] = [1, 2, 3].map(|node| ChunkRef {
            id: ChunkId([7; 32]),
            length: 1,
            replicas: std::iter::once(NodeId(node)).collect(),
            ..ChunkRef::HOLE
        });
        let layout = |chunk: &ChunkRef| {
            let chunks = vec![ChunkRef::HOLE, chunk.clone()];
            Layout::Replicated {
                file_id: FileId([1; 16]),
                size: 2,
                chunk_size: 1,
                chunks,
            }
        };
        let locations = Locations::new();
        locations.correct(&layout(&newest));
        assert_eq!(
            locations.of(&old),
            old.replicas,
            "only what has moved is remembered"
        );
        locations.0.lock().put(old.id, moved.replicas.clone());
        assert_eq!(locations.of(&old), moved.replicas);
        locations.correct(&layout(&newest));
        assert_eq!(locations.of(&old), newest.replicas);
    }
}
