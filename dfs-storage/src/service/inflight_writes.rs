//! Tracks in-flight writes by chunk, to decide whether a new replica is kept.
//!
//! The replica of a failed upload is deleted, but a replica that was acknowledged to a sender never
//! is. One failed write is not enough to decide that, because the same chunk can arrive
//! concurrently from a client and from another node, or may already exist. The last concurrent
//! write of a chunk to finish therefore decides: the replica is deleted if one of these writes
//! created it and none of them was acknowledged.
//!
//! Writers never wait for each other, because two nodes that forward the same chunk to each other
//! would deadlock. Concurrent writes of a chunk use the same volume, so that only one replica
//! results.

use std::{collections::HashMap, sync::Arc};

use dfs_proto::status::RpcError;
use dfs_types::{ChunkId, ErrorCode};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::{
    engine::{ChunkEntry, WriteOutcome},
    node::StorageNode,
    volume::{move_guard::ChunkLock, set::SharedPlacement},
};

#[derive(Debug, Default)]
struct InflightChunk {
    guards: usize,
    /// Whether the chunk has had more than one concurrent write.
    shared: bool,
    created: bool,
    acknowledged: bool,
    removing: bool,
    /// Keeps the chunk from being moved to another volume until the writes and their cleanup have
    /// ended.
    lock: Option<ChunkLock>,
    placement: SharedPlacement,
}

/// The in-flight writes of a node.
#[derive(Debug)]
pub(crate) struct InflightWrites {
    node: Arc<StorageNode>,
    entries: Mutex<HashMap<ChunkId, InflightChunk>>,
}

/// Registers an in-flight write until dropped.
#[derive(Debug)]
pub(crate) struct WriteGuard {
    writes: Arc<InflightWrites>,
    id: ChunkId,
    placement: SharedPlacement,
}

impl InflightWrites {
    pub(crate) fn new(node: Arc<StorageNode>) -> Self {
        Self {
            node,
            entries: Mutex::default(),
        }
    }

    /// Returns whether a write of `id` is in flight.
    pub(super) fn contains(&self, id: ChunkId) -> bool {
        self.entries.lock().contains_key(&id)
    }

    /// Registers a write of `id`.
    ///
    /// # Errors
    /// [`ErrorCode::Unavailable`] while the replica of a failed write is being deleted, or an
    /// existing replica is being moved to another disk.
    pub(crate) fn begin(self: &Arc<Self>, id: ChunkId) -> Result<WriteGuard, RpcError> {
        let lock = self.node.volumes().moves().lock_for_change(id);
        let lock = lock.map_err(|error| self.node.to_rpc_error(error))?;
        let mut entries = self.entries.lock();
        let entry = entries.entry(id).or_default();
        entry.lock.get_or_insert(lock);
        if entry.removing {
            let message = format!("a failed write of chunk {id} is being cleaned up");
            return Err(RpcError::new(ErrorCode::Unavailable, message));
        }
        entry.shared |= entry.guards > 0;
        entry.guards += 1;
        Ok(WriteGuard {
            writes: self.clone(),
            id,
            placement: entry.placement.clone(),
        })
    }
}

impl WriteGuard {
    /// Returns the volume shared by all writes of this chunk.
    pub(crate) fn placement(&self) -> &SharedPlacement {
        &self.placement
    }

    fn set(&self, change: impl FnOnce(&mut InflightChunk)) {
        let mut entries = self.writes.entries.lock();
        change(
            entries
                .get_mut(&self.id)
                .expect("an entry outlives its guards"),
        );
    }

    /// Records that the local replica is durable, also in the stats and the next chunk report.
    pub(crate) fn record_stored(&self, chunk: ChunkEntry, outcome: WriteOutcome) {
        if outcome == WriteOutcome::Created {
            self.set(|entry| entry.created = true);
        }
        let node = &self.writes.node;
        node.stats().record_write(chunk.length.into());
        node.changes().record_added(chunk);
    }

    /// Returns whether this write alone created the local replica, which therefore has this write's
    /// data. The data of an earlier or concurrent write may differ, even though its CRCs are the
    /// same.
    pub(super) fn is_sole_creator(&self) -> bool {
        let entry = &self.writes.entries.lock()[&self.id];
        entry.created && !entry.shared
    }

    /// Records that the replica is being acknowledged, so it must be kept.
    pub(crate) fn mark_acknowledged(&self) {
        self.set(|entry| entry.acknowledged = true);
    }
}

impl Drop for WriteGuard {
    fn drop(&mut self) {
        let mut entries = self.writes.entries.lock();
        let entry = entries
            .get_mut(&self.id)
            .expect("an entry outlives its guards");
        entry.guards -= 1;
        if entry.guards > 0 {
            return;
        }
        // Without a runtime the process is exiting. The replica remains as an orphan chunk, which
        // the next full chunk report reveals.
        if entry.created && !entry.acknowledged && Handle::try_current().is_ok() {
            entry.removing = true;
            let writes = self.writes.clone();
            let id = self.id;
            self.writes.node.tasks().spawn(async move {
                let node = &writes.node;
                match node.with_volumes(move |volumes| volumes.delete(id)).await {
                    Ok(_) => node.changes().record_removed(id),
                    Err(error) => tracing::info!(chunk = %id, %error, "cannot delete the replica of a failed upload; it remains as an orphan \
                     chunk"),
                }
                writes.entries.lock().remove(&id);
            });
        } else {
            entries.remove(&self.id);
        }
    }
}
