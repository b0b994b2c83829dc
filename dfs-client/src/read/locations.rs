//! Cache of the current locations of chunks that have moved.
//!
//! A layout lists the replicas at the time it was fetched. Drain and rebalance may move them
//! while the file stays open.

use std::{num::NonZeroUsize, sync::Arc};

use dfs_common::{
    ChunkId, ChunkRef,
    layout::{Layout, Replicas},
};
use dfs_proto::{convert, v1};
use dfs_rpc::leader::metadata_service;
use lru::LruCache;
use parking_lot::Mutex;

use crate::{Error, client::ClientInner};

/// Cache capacity in chunks. Covers 64 GiB of 4 MiB chunks in 2 MB of memory.
const MOVED_MAX: NonZeroUsize = NonZeroUsize::new(16 << 10).expect("not zero");

/// Latest known replicas of chunks that were not found where their layout says.
#[derive(Debug)]
pub(crate) struct LocationCache(Mutex<LruCache<ChunkId, Replicas>>);

impl LocationCache {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(LruCache::new(MOVED_MAX)))
    }

    /// Returns the latest known replicas of `chunk`.
    pub(super) fn replicas_of(&self, chunk: &ChunkRef) -> Replicas {
        let mut moved = self.0.lock();
        moved.get(&chunk.id).unwrap_or(&chunk.replicas).clone()
    }

    /// Updates cached entries from a freshly fetched layout.
    pub(crate) fn update_from(&self, layout: &Layout) {
        let mut moved = self.0.lock();
        if moved.is_empty() {
            return;
        }
        for chunk in &layout.chunks {
            if let Some(cached_replicas) = moved.peek_mut(&chunk.id) {
                cached_replicas.clone_from(&chunk.replicas);
            }
        }
    }
}

/// Fetches the replica locations of a chunk from the leader and caches them.
///
/// # Errors
/// `NotFound` if the chunk has been deleted, or the deadline expired.
pub(super) async fn locate(shared: &Arc<ClientInner>, chunk: &ChunkRef) -> Result<Replicas, Error> {
    let request = v1::GetChunkLocationsRequest {
        chunk_ids: vec![convert::id_bytes(chunk.id.as_bytes())],
        capabilities: vec![convert::capability_to_wire(chunk.capability)],
        ..v1::GetChunkLocationsRequest::default()
    };
    let response = shared
        .meta
        .read(
            &format!("locate chunk {}", chunk.id),
            request,
            |c, q| async move { metadata_service(c).get_chunk_locations(q).await },
        )
        .await?;
    shared.storage.update_nodes(
        response
            .nodes
            .into_iter()
            .map(TryInto::try_into)
            .collect::<Result<_, _>>()?,
    );
    let found = response
        .chunks
        .iter()
        .find(|found| *found.chunk_id == *chunk.id.as_bytes());
    let replicas = found
        .map(|found| convert::replicas(&found.replicas))
        .unwrap_or_default();
    if !replicas.is_empty() {
        shared.locations.0.lock().put(chunk.id, replicas.clone());
    }
    Ok(replicas)
}

#[cfg(test)]
mod tests {
    use dfs_common::NodeId;
    use dfs_common::credential::Capability;

    use super::*;

    #[test]
    fn newer_layout_updates_cached_locations() {
        let [old, moved, newest] = [1, 2, 3].map(|node| ChunkRef {
            id: ChunkId([7; ChunkId::LEN]),
            length: 1,
            replicas: std::iter::once(NodeId(node)).collect(),
            sha256: [0; 32],
            capability: Capability::NONE,
        });
        let layout = |chunk: &ChunkRef| Layout {
            start: 0,
            end: u64::MAX,
            extents: Vec::new(),
            chunks: vec![chunk.clone()],
        };
        let locations = LocationCache::new();
        locations.update_from(&layout(&newest));
        assert_eq!(
            locations.replicas_of(&old),
            old.replicas,
            "only moved chunks are cached"
        );
        locations.0.lock().put(old.id, moved.replicas.clone());
        assert_eq!(locations.replicas_of(&old), moved.replicas);
        locations.update_from(&layout(&newest));
        assert_eq!(locations.replicas_of(&old), newest.replicas);
    }
}
