//! Finds out where chunks are, and reports corrupt or missing replicas to the leader.
//!
//! A file's layout lists the replicas as of the time when it was fetched. A drain or a rebalance
//! may move them while the file stays open.

use std::{collections::BTreeSet, num::NonZeroUsize, sync::Arc, time::Duration};

use dfs_proto::{
    convert::{self, NodeAddress},
    status::RpcError,
    v1,
};
use dfs_types::{
    Attr, ChunkId, ChunkRef, ErrorCode, InodeId, NodeId, SubvolumeId,
    layout::{LAYOUT_BATCH_FILES_MAX, Layout, Replicas},
};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    Error, FileLayout,
    connection::{
        chunk,
        meta_client::{MetaClient, Retry, Route},
        storage_pool::StoragePool,
    },
    types::required_attr,
};

/// Capacity of the cache of moved chunks, in chunks. Covers 64 GiB of 4 MiB chunks in 2 MB of
/// memory.
const MOVED_MAX: NonZeroUsize = NonZeroUsize::new(16 << 10).expect("not zero");
/// Number of bad replicas whose last report is remembered.
const REPORTED_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");
/// Minimum interval between reports of the same bad replica. Reports are repeated because the
/// replacement replica may be corrupt too, or the leader may have failed before recording the first
/// report.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// How long the decoders of an erasure-coded chunk (the nodes that can reconstruct it) are used
/// before the leader is asked again. The chunk may have been rebuilt by then, or its node may be
/// back.
const DECODERS_LIFETIME: Duration = Duration::from_secs(10);

/// Where a chunk can be read.
#[derive(Debug, Default)]
pub(super) struct ChunkLocation {
    pub(super) replicas: Replicas,
    /// Nodes that can compute the chunk from its stripe; empty if it is replicated.
    pub(super) decoders: Replicas,
}

/// Latest known replicas of chunks that were not found where their layout says.
#[derive(Debug)]
struct LocationCache(Mutex<LruCache<ChunkId, Replicas>>);

impl LocationCache {
    fn new() -> Self {
        Self(Mutex::new(LruCache::new(MOVED_MAX)))
    }

    /// Returns the latest known replicas of `chunk`.
    fn replicas_of(&self, chunk: &ChunkRef) -> Replicas {
        let mut moved = self.0.lock();
        moved.get(&chunk.id).unwrap_or(&chunk.replicas).clone()
    }

    /// Updates cached entries from a freshly fetched layout.
    fn update_from(&self, layout: &Layout) {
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

/// The response to a layout request.
pub(crate) struct LayoutPage {
    pub(crate) attr: Attr,
    /// `None` if the file still has the data version `unless_data_version` of the request.
    pub(crate) layout: Option<Layout>,
    pub(crate) nodes: Vec<NodeAddress>,
}

/// Fetches layouts and replica locations. The node addresses in every response go to the storage
/// pool, so that the nodes of a known chunk can be reached.
pub(crate) struct ChunkLocator {
    meta: Arc<MetaClient>,
    storage: Arc<StoragePool>,
    moved: LocationCache,
    /// The decoders of chunks that were located recently, and when.
    decoders: Mutex<LruCache<ChunkId, (Replicas, Instant)>>,
    /// When each bad replica was last reported.
    reported: Mutex<LruCache<(ChunkId, NodeId), Instant>>,
}

impl ChunkLocator {
    pub(crate) fn new(meta: Arc<MetaClient>, storage: Arc<StoragePool>) -> Self {
        Self {
            meta,
            storage,
            moved: LocationCache::new(),
            decoders: Mutex::new(LruCache::sparse(MOVED_MAX)),
            reported: Mutex::new(LruCache::new(REPORTED_MAX)),
        }
    }

    /// Fetches up to `limit` extents of a file from `offset` on, unless the file has the data
    /// version `unless_data_version`.
    pub(crate) async fn layout_page(
        &self,
        ino: InodeId,
        offset: u64,
        limit: u32,
        unless_data_version: Option<u64>,
    ) -> Result<LayoutPage, Error> {
        self.meta.drain_log_of(ino).await?;
        let operation = format!("get the layout of inode {ino}");
        let request = || v1::GetLayoutRequest {
            ino: ino.0,
            offset,
            limit: limit.clamp(1, 4096),
            unless_data_version,
        };
        let cache = self.meta.cache();
        let ticket = cache.ticket();
        let route = Route::CachedRead(ticket.holder());
        let call = self
            .meta
            .call(route, Retry::UntilDeadline, &operation, request);
        let response = call.await?;
        let attr = required_attr(response.attr)?;
        cache.insert_attr(ticket, &attr, response.lease);
        if unless_data_version == Some(attr.data_version) {
            return Ok(LayoutPage {
                attr,
                layout: None,
                nodes: Vec::new(),
            });
        }
        let layout = response
            .layout
            .filter(|layout| (layout.start..layout.end).contains(&offset))
            .ok_or(Error::MissingField { field: "layout" })?;
        let (layout, nodes) = convert::layout(layout)?;
        self.storage.update_nodes(nodes.clone());
        self.moved.update_from(&layout);
        Ok(LayoutPage {
            attr,
            layout: Some(layout),
            nodes,
        })
    }

    /// Fetches the first `limit` extents of a file that is being opened. In a directory whose files
    /// are opened one after another, the request also fetches the layouts of other files in that
    /// directory.
    pub(crate) async fn first_page(&self, ino: InodeId, limit: u32) -> Result<FileLayout, Error> {
        let cache = self.meta.cache();
        self.meta.drain_log_of(ino).await?;
        let batch = cache.layout_batch(ino, LAYOUT_BATCH_FILES_MAX);
        if batch.len() > 1 {
            let mut layouts = self.small_layouts(&batch).await?.into_iter();
            if let Some(layout) = layouts.find(|layout| layout.attr().ino == ino) {
                return Ok(layout);
            }
        }
        let page = self.layout_page(ino, 0, limit, None).await?;
        let layout = page.layout.ok_or(Error::MissingField { field: "layout" })?;
        let layout = FileLayout::new(page.attr, layout);
        cache.insert_layout(&layout);
        Ok(layout)
    }

    /// See [`Client::small_layouts`](crate::Client::small_layouts).
    pub(crate) async fn small_layouts(&self, inodes: &[InodeId]) -> Result<Vec<FileLayout>, Error> {
        let operation = "get the layouts of files";
        let mut layouts = Vec::with_capacity(inodes.len());
        let mut missing = Vec::new();
        for ino in inodes {
            match self.meta.cache().layout(*ino) {
                Some(cached) => layouts.push(cached),
                None => missing.push(*ino),
            }
        }
        for batch in missing.chunks(LAYOUT_BATCH_FILES_MAX) {
            let request = || v1::GetLayoutsRequest {
                inodes: batch.iter().map(|ino| ino.0).collect(),
            };
            let call = self
                .meta
                .call(Route::Read, Retry::UntilDeadline, operation, request);
            let response = call.await?;
            self.storage.update_from_wire(response.nodes)?;
            for file in response.files {
                let wire = file.layout.ok_or(Error::MissingField { field: "layout" })?;
                layouts.push(self.cache_layout(required_attr(file.attr)?, wire)?);
            }
        }
        Ok(layouts)
    }

    /// Decodes the complete layout of a file, and caches it if the attributes `attr` are cached.
    pub(crate) fn cache_layout(&self, attr: Attr, wire: v1::Layout) -> Result<FileLayout, Error> {
        let (layout, nodes) = convert::layout(wire)?;
        self.storage.update_nodes(nodes);
        self.moved.update_from(&layout);
        let layout = FileLayout::new(attr, layout);
        self.meta.cache().insert_layout(&layout);
        Ok(layout)
    }

    /// Returns the latest known replicas of `chunk`.
    pub(super) fn replicas_of(&self, chunk: &ChunkRef) -> Replicas {
        self.moved.replicas_of(chunk)
    }

    /// Returns the nodes that can decode `chunk`, if it was recently found to be in a stripe.
    pub(super) fn decoders_of(&self, chunk: ChunkId) -> Replicas {
        match self.decoders.lock().get(&chunk) {
            Some((nodes, at)) if at.elapsed() < DECODERS_LIFETIME => nodes.clone(),
            _ => Replicas::new(),
        }
    }

    /// Fetches the replica locations of a chunk and caches them.
    ///
    /// # Errors
    /// `NotFound` if the chunk has been deleted, or the deadline expired.
    pub(super) async fn locate(&self, chunk: &ChunkRef) -> Result<ChunkLocation, Error> {
        let operation = format!("locate chunk {}", chunk.id);
        let request = || v1::GetChunkLocationsRequest {
            chunk_ids: vec![convert::id_bytes(chunk.id.as_bytes())],
            capabilities: vec![convert::capability_to_wire(chunk.capability)],
            ..v1::GetChunkLocationsRequest::default()
        };
        let call = self
            .meta
            .call(Route::Read, Retry::UntilDeadline, &operation, request);
        let response = call.await?;
        self.storage.update_from_wire(response.nodes)?;
        let found = response
            .chunks
            .iter()
            .find(|found| *found.chunk_id == *chunk.id.as_bytes());
        let replicas = found
            .map(|found| convert::replicas(&found.replicas))
            .unwrap_or_default();
        if !replicas.is_empty() {
            self.moved.0.lock().put(chunk.id, replicas.clone());
        }
        let decoders = response.decoders.first();
        let decoders = decoders.map_or_else(Replicas::new, |d| convert::replicas(&d.node_ids));
        if decoders.is_empty() {
            self.decoders.lock().pop(&chunk.id);
        } else {
            let entry = (decoders.clone(), Instant::now());
            self.decoders.lock().put(chunk.id, entry);
        }
        Ok(ChunkLocation { replicas, decoders })
    }

    /// Fetches the addresses of `nodes`. Returns the current write quorum of `subvolume`.
    pub(crate) async fn locate_nodes(
        &self,
        nodes: &BTreeSet<NodeId>,
        subvolume: SubvolumeId,
    ) -> Result<u32, Error> {
        let operation = "locate storage nodes";
        let request = || v1::GetChunkLocationsRequest {
            node_ids: nodes.iter().map(|node| node.0).collect(),
            subvolume: subvolume.0,
            ..v1::GetChunkLocationsRequest::default()
        };
        let call = self
            .meta
            .call(Route::Leader, Retry::UntilDeadline, operation, request);
        let response = call.await?;
        self.storage.update_from_wire(response.nodes)?;
        Ok(response.write_quorum)
    }

    /// Returns, for each of `chunks`, whether the node `id` has a replica.
    ///
    /// # Errors
    /// The node is unknown or unresponsive, or has rejected a capability.
    pub(crate) async fn stat(
        &self,
        id: NodeId,
        chunks: &[&ChunkRef],
    ) -> Result<Vec<bool>, RpcError> {
        let node = self.storage.get(id).ok_or(ErrorCode::NotFound)?;
        chunk::stat(
            &self.storage,
            &node,
            chunks,
            self.meta.options().rpc_timeout,
        )
        .await
    }

    /// Reports a corrupt or missing replica to the leader in the background, unless it was reported
    /// recently.
    pub(super) fn report_later(self: &Arc<Self>, chunk: &ChunkRef, node: NodeId, error: &RpcError) {
        let key = (chunk.id, node);
        let mut reported = self.reported.lock();
        if reported
            .get(&key)
            .is_some_and(|at| at.elapsed() < REPORT_INTERVAL)
        {
            return;
        }
        reported.put(key, Instant::now());
        drop(reported);
        let locator = self.clone();
        let chunk = chunk.clone();
        let error = error.clone();
        self.meta.tasks().spawn(async move {
            if let Err(error) = locator.report(&chunk, node, &error).await {
                // A later read may report it again.
                tracing::debug!(%error, "cannot report a bad replica");
                locator.reported.lock().pop(&key);
            }
        });
    }

    async fn report(&self, chunk: &ChunkRef, node: NodeId, error: &RpcError) -> Result<(), Error> {
        let missing = error.code == ErrorCode::ChunkMissing;
        if missing && !self.locate(chunk).await?.replicas.contains(&node) {
            tracing::debug!(chunk = %chunk.id, %node, "the chunk was deleted or has moved to other nodes");
            return Ok(());
        }
        tracing::warn!(chunk = %chunk.id, %node, %error, "found a bad replica; reading another one");
        let operation = "report a bad replica";
        let request = || v1::ReportCorruptionRequest {
            chunk_id: convert::id_bytes(chunk.id.as_bytes()),
            node_id: node.0,
            reason: error.message.clone(),
            missing,
            capability: convert::capability_to_wire(chunk.capability),
        };
        let call = self
            .meta
            .call(Route::Leader, Retry::UntilDeadline, operation, request);
        call.await.map(drop)
    }
}

#[cfg(test)]
mod tests {

    use dfs_types::credential::Capability;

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
