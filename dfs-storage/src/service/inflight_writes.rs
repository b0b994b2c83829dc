//! Tracks in-flight writes by chunk, to decide whether a new replica is kept.
//!
//! The replica of a failed upload is deleted, but an acknowledged replica never is. The same chunk
//! can arrive concurrently as an upload and as a replica, or may already exist. The last write of a
//! chunk to finish therefore decides: the replica is deleted if these writes created it and none of
//! them was acknowledged.
//!
//! Writers never wait for each other, because two nodes that forward the same chunk to each other
//! would deadlock. They share one volume, so that only one replica results.

use std::{collections::HashMap, sync::Arc};

use dfs_common::{ChunkId, ErrorCode};
use dfs_proto::status::RpcError;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;

use crate::{node::StorageNode, volume::SharedPlacement};

#[derive(Debug, Default)]
struct InflightChunk {
    guards: usize,
    created: bool,
    acknowledged: bool,
    removing: bool,
    placement: SharedPlacement,
}

/// The in-flight writes of a node.
#[derive(Debug, Default)]
pub struct InflightWrites {
    entries: Mutex<HashMap<ChunkId, InflightChunk>>,
}

/// Registers an in-flight write until dropped.
#[derive(Debug)]
pub struct WriteGuard {
    node: Arc<StorageNode>,
    id: ChunkId,
    placement: SharedPlacement,
}

impl InflightWrites {
    fn entries(&self) -> MutexGuard<'_, HashMap<ChunkId, InflightChunk>> {
        self.entries.lock()
    }
}

impl WriteGuard {
    /// Registers a write of `id` on `node`.
    ///
    /// # Errors
    /// [`ErrorCode::Unavailable`] while the replica of a failed write is being deleted.
    pub fn begin(node: &Arc<StorageNode>, id: ChunkId) -> Result<Self, RpcError> {
        let mut entries = node.writes().entries();
        let entry = entries.entry(id).or_default();
        if entry.removing {
            let message = format!("a failed write of chunk {id} is being cleaned up");
            return Err(RpcError::new(ErrorCode::Unavailable, message));
        }
        entry.guards += 1;
        Ok(Self {
            node: node.clone(),
            id,
            placement: entry.placement.clone(),
        })
    }

    /// Returns the volume shared by all writes of this chunk.
    pub(crate) fn placement(&self) -> &SharedPlacement {
        &self.placement
    }

    fn set(&self, change: impl FnOnce(&mut InflightChunk)) {
        change(
            self.node
                .writes()
                .entries()
                .get_mut(&self.id)
                .expect("an entry outlives its guards"),
        );
    }

    /// Records that this write created the replica.
    pub fn mark_created(&self) {
        self.set(|entry| entry.created = true);
    }

    /// Records that the replica is being acknowledged, so it must be kept.
    pub fn mark_acknowledged(&self) {
        self.set(|entry| entry.acknowledged = true);
    }
}

impl Drop for WriteGuard {
    fn drop(&mut self) {
        let mut entries = self.node.writes().entries();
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
            let node = self.node.clone();
            let id = self.id;
            self.node.tasks().spawn(async move {
                match node.with_engine(move |engine| engine.delete(id)).await {
                    Ok(_) => node.changes().record_removed(id),
                    Err(error) => tracing::info!(chunk = %id, %error, "cannot delete the replica of a failed upload; it remains as an orphan \
                     chunk"),
                }
                node.writes().entries().remove(&id);
            });
        } else {
            entries.remove(&self.id);
        }
    }
}
