//! Writes in progress, by chunk. They determine whether a new copy may stay.
//!
//! The copy of a failed upload is removed again, but never one that was acknowledged to someone. The same chunk may
//! arrive twice at once, as an upload and as a copy from another node, or it may have been here before. So the last
//! write of a chunk decides when it ends: a copy that was created by these writes and acknowledged by none of them is
//! removed. Writers never wait for each other, because two nodes that forward the same chunk to each other would wait
//! forever. But they use the same disk, so that only one copy stays.

use std::{collections::HashMap, sync::Arc};

use dfs_common::{ChunkId, ErrorCode};
use dfs_proto::status::RpcError;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;

use crate::{disks::Chosen, node::Node};

#[derive(Debug, Default)]
struct Entry {
    marks: usize,
    made: bool,
    acknowledged: bool,
    removing: bool,
    disk: Chosen,
}

/// The writes in progress.
#[derive(Debug, Default)]
pub struct Writes {
    entries: Mutex<HashMap<ChunkId, Entry>>,
}

/// A write in progress.
#[derive(Debug)]
pub struct WriteMark {
    node: Arc<Node>,
    id: ChunkId,
    disk: Chosen,
}

impl Writes {
    fn entries(&self) -> MutexGuard<'_, HashMap<ChunkId, Entry>> {
        self.entries.lock()
    }
}

impl WriteMark {
    /// Begins a write of `id` on `node`.
    ///
    /// # Errors
    /// [`ErrorCode::Unavailable`] while the copy of a failed write is being removed.
    pub fn begin(node: &Arc<Node>, id: ChunkId) -> Result<Self, RpcError> {
        let mut entries = node.writes.entries();
        let entry = entries.entry(id).or_default();
        if entry.removing {
            let message = format!("a failed copy of chunk {id} is being removed");
            return Err(RpcError::new(ErrorCode::Unavailable, message));
        }
        entry.marks += 1;
        Ok(Self {
            node: node.clone(),
            id,
            disk: entry.disk.clone(),
        })
    }

    /// The disk for the chunk.
    pub(crate) fn disk(&self) -> &Chosen {
        &self.disk
    }

    fn set(&self, change: impl FnOnce(&mut Entry)) {
        change(
            self.node
                .writes
                .entries()
                .get_mut(&self.id)
                .expect("an entry lives as long as its marks"),
        );
    }

    /// Notes that this write has created the copy: the chunk was not here before.
    pub fn made(&self) {
        self.set(|entry| entry.made = true);
    }

    /// Notes that someone is told that the chunk is stored.
    pub fn acknowledged(&self) {
        self.set(|entry| entry.acknowledged = true);
    }
}

impl Drop for WriteMark {
    fn drop(&mut self) {
        let mut entries = self.node.writes.entries();
        let entry = entries
            .get_mut(&self.id)
            .expect("an entry lives as long as its marks");
        entry.marks -= 1;
        if entry.marks > 0 {
            return;
        }
        // Without a runtime, the process is ending. The copy then stays as garbage, which the next inventory reveals.
        if entry.made && !entry.acknowledged && Handle::try_current().is_ok() {
            entry.removing = true;
            let node = self.node.clone();
            let id = self.id;
            self.node.tasks.spawn(async move {
                match node.on_disk(move |engine| engine.delete(id)).await {
                    Ok(_) => node.changes.removed(id),
                    Err(error) => tracing::info!(chunk = %id, %error, "a failed upload's copy stays as garbage"),
                }
                node.writes.entries().remove(&id);
            });
        } else {
            entries.remove(&self.id);
        }
    }
}
