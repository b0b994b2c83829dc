//! Hides the moves of chunks between the volumes of a node from all other operations.
//!
//! A move stores the chunk on its target, and then deletes it from its source. The chunk is always
//! on one of them, but an operation that visits one volume after another could still go wrong:
//!
//! - A lookup or listing that visits the target before the move and the source after it would miss
//!   the chunk, and the leader would take the replica for lost.
//! - A deletion that visits the target before the move and the source after it would leave the new
//!   copy behind.
//! - A repeated write of the chunk that chose the source would create the chunk there again, and so
//!   believe that it had created the node's only replica. If its upload then failed, its cleanup
//!   would delete the chunk from all volumes, including the moved replica, which was acknowledged
//!   long ago.
//!
//! An I/O job never waits for a move, because the move may in turn be waiting for the disk that the
//! job occupies. Writes and deletions of a chunk that is being moved fail instead, and lookups are
//! repeated.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use dfs_types::ChunkId;
use parking_lot::Mutex;
use tokio::sync::{RwLock, RwLockReadGuard};

use crate::engine::EngineError;

#[derive(Debug)]
enum LockState {
    Moving,
    /// Held by this many writes and deletions.
    Changing(usize),
}

/// Coordinates the moves between the volumes of one node with its other operations.
#[derive(Debug, Default)]
pub(crate) struct MoveGuard {
    chunks: Mutex<BTreeMap<ChunkId, LockState>>,
    /// Number of calls of [`Self::publish`].
    generation: AtomicU64,
    /// Each listing holds a read lock while it runs. `publish` takes the write lock to wait for
    /// them.
    listings: RwLock<()>,
}

/// Locks a chunk until dropped: exclusively for a move, or shared for writes and deletions.
#[derive(Debug)]
pub(crate) struct ChunkLock {
    guard: Arc<MoveGuard>,
    id: ChunkId,
}

impl MoveGuard {
    /// Keeps a chunk from being moved while it is written or deleted.
    ///
    /// # Errors
    /// [`EngineError::Moving`].
    pub(crate) fn lock_for_change(self: &Arc<Self>, id: ChunkId) -> Result<ChunkLock, EngineError> {
        let mut chunks = self.chunks.lock();
        match chunks.entry(id).or_insert(LockState::Changing(0)) {
            LockState::Moving => return Err(EngineError::Moving(id)),
            LockState::Changing(holders) => *holders += 1,
        }
        let guard = self.clone();
        Ok(ChunkLock { guard, id })
    }

    /// Returns `None` if the chunk is being written, deleted or moved.
    pub(crate) fn lock_for_move(self: &Arc<Self>, id: ChunkId) -> Option<ChunkLock> {
        let mut chunks = self.chunks.lock();
        let Entry::Vacant(entry) = chunks.entry(id) else {
            return None;
        };
        entry.insert(LockState::Moving);
        let guard = self.clone();
        Some(ChunkLock { guard, id })
    }

    /// Runs a lookup on the volumes, and repeats it if a move may have caused a miss.
    pub(super) fn look_up<T>(
        &self,
        lookup: impl Fn() -> Result<Option<T>, EngineError>,
    ) -> Result<Option<T>, EngineError> {
        loop {
            let generation = self.generation.load(Ordering::SeqCst);
            let found = lookup()?;
            if found.is_some() || self.generation.load(Ordering::SeqCst) == generation {
                return Ok(found);
            }
        }
    }

    /// Registers a listing until the result is dropped. A chunk that reaches its target after this
    /// call stays on its source for that long, so the listing finds the chunk on at least one
    /// volume.
    pub(super) async fn begin_listing(&self) -> RwLockReadGuard<'_, ()> {
        self.listings.read().await
    }

    /// Must be called after chunks are stored on their target, and before they are deleted from
    /// their source. Makes running lookups repeat a miss, and waits for the running listings, which
    /// may have visited the target before the chunks arrived.
    pub(crate) async fn publish(&self) {
        self.generation.fetch_add(1, Ordering::SeqCst);
        drop(self.listings.write().await);
    }
}

impl Drop for ChunkLock {
    fn drop(&mut self) {
        let mut chunks = self.guard.chunks.lock();
        match chunks.get_mut(&self.id) {
            Some(LockState::Changing(holders)) if *holders > 1 => *holders -= 1,
            _ => {
                chunks.remove(&self.id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn moves_and_changes_of_a_chunk_exclude_each_other() {
        let guard = Arc::new(MoveGuard::default());
        let id = ChunkId::MIN;
        let changes = [(); 2].map(|()| guard.lock_for_change(id).expect("shared"));
        for change in changes {
            assert!(guard.lock_for_move(id).is_none());
            drop(change);
        }
        let moving = guard.lock_for_move(id).expect("unlocked");
        assert!(guard.lock_for_move(id).is_none());
        guard.lock_for_change(id).expect_err("being moved");
        drop(moving);
        assert!(guard.chunks.lock().is_empty());
    }

    #[test]
    fn miss_during_a_move_is_repeated() {
        let guard = MoveGuard::default();
        let is_moved = Cell::new(false);
        let found = guard.look_up(|| {
            if is_moved.replace(true) {
                return Ok(Some("target"));
            }
            guard.publish().now_or_never().expect("no listing");
            Ok(None)
        });
        assert_eq!(found.expect("no error"), Some("target"));
        assert_eq!(guard.look_up(|| Ok(None::<u8>)).expect("no error"), None);
    }

    #[tokio::test]
    async fn source_is_kept_until_earlier_listings_have_ended() {
        let guard = MoveGuard::default();
        let listing = guard.begin_listing().await;
        let mut publish = Box::pin(guard.publish());
        assert!((&mut publish).now_or_never().is_none());
        drop(listing);
        publish.await;
    }
}
