//! An in-memory filter that tells which chunks a volume does not have. With it, a node with many
//! disks usually asks only one disk for a chunk.
//!
//! The filter stores a 32-bit hash, the *fingerprint*, of each chunk id. It is loaded in the
//! background, in id order. For ids that the load has not reached yet, it answers that the volume
//! may have the chunk.
//!
//! The filter is only a hint, because it can lack a chunk that exists. It lacks a file that an
//! administrator has copied in, until the next chunk report or scrub pass lists that file. It also
//! lacks a chunk that shared its fingerprint with a chunk that has been deleted. A search that
//! finds nothing on the volumes that the filters suggest must therefore ask the other volumes too,
//! before it reports the chunk as missing.
//!
//! A fingerprint is inserted *after* its chunk has become visible. An earlier insertion could be
//! ignored because the load has not started, and the load could then list the directory before the
//! chunk appears. A fingerprint is removed *before* its chunk is deleted. A later removal could
//! erase the fingerprint of a chunk that has just been written again. With this order, a race
//! leaves at worst a fingerprint without a chunk.

use std::hash::{BuildHasher as _, RandomState};

use dfs_types::ChunkId;
use parking_lot::Mutex;

use super::{
    error::EngineError,
    shard::{self, LEAVES_PER_TOP},
};

/// Number of chunks that one step loads. Other background work on the disk waits for a step.
const CHUNKS_PER_STEP: usize = 4096;
/// A full bucket grows by its length divided by this number. Doubling would leave up to half of the
/// memory unused.
const GROWTH_DIVISOR: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum LoadProgress {
    /// The filter stays empty. A node with one volume never loads it.
    #[default]
    NotStarted,
    /// The chunks up to this id are loaded.
    Loading(Option<ChunkId>),
    Complete,
}

#[derive(Debug, Default)]
struct FilterState {
    progress: LoadProgress,
    /// One sorted bucket of fingerprints for each chunk directory, indexed by [`shard::index_of`].
    /// There are no buckets before the load starts.
    buckets: Vec<Vec<u32>>,
}

/// An approximate set of the chunks of one volume, in about 4.5 bytes per chunk.
#[derive(Debug, Default)]
pub(super) struct ChunkFilter {
    /// Randomly keyed, so that a client cannot choose ids with the same fingerprint.
    hasher: RandomState,
    state: Mutex<FilterState>,
}

impl ChunkFilter {
    fn fingerprint(&self, id: ChunkId) -> u32 {
        self.hasher.hash_one(id) as u32
    }

    pub(super) fn may_contain(&self, id: ChunkId) -> bool {
        let fingerprint = self.fingerprint(id);
        let state = self.state.lock();
        let is_loaded = match state.progress {
            LoadProgress::NotStarted => false,
            LoadProgress::Loading(last) => Some(id) <= last,
            LoadProgress::Complete => true,
        };
        !is_loaded
            || state.buckets[shard::index_of(id)]
                .binary_search(&fingerprint)
                .is_ok()
    }

    pub(super) fn insert(&self, id: ChunkId) {
        let fingerprint = self.fingerprint(id);
        let mut state = self.state.lock();
        if let Some(bucket) = state.buckets.get_mut(shard::index_of(id))
            && let Err(position) = bucket.binary_search(&fingerprint)
        {
            if bucket.len() == bucket.capacity() {
                bucket.reserve_exact(bucket.len() / GROWTH_DIVISOR + 1);
            }
            bucket.insert(position, fingerprint);
        }
    }

    pub(super) fn remove(&self, id: ChunkId) {
        let fingerprint = self.fingerprint(id);
        let mut state = self.state.lock();
        if let Some(bucket) = state.buckets.get_mut(shard::index_of(id))
            && let Ok(position) = bucket.binary_search(&fingerprint)
        {
            bucket.remove(position);
            if bucket.len() < bucket.capacity() / 2 {
                bucket.shrink_to_fit();
            }
        }
    }

    pub(super) fn is_loaded(&self) -> bool {
        self.state.lock().progress == LoadProgress::Complete
    }

    /// Loads more chunks. `list` returns the first ids above a cursor, in order, up to a limit.
    /// Calls must not overlap.
    pub(super) fn load_step(
        &self,
        list: impl FnOnce(Option<ChunkId>, usize) -> Result<Vec<ChunkId>, EngineError>,
    ) -> Result<(), EngineError> {
        let mut state = self.state.lock();
        let after = match state.progress {
            LoadProgress::NotStarted => {
                state.buckets = vec![Vec::new(); 256 * usize::from(LEAVES_PER_TOP)];
                state.progress = LoadProgress::Loading(None);
                None
            }
            LoadProgress::Loading(last) => last,
            LoadProgress::Complete => return Ok(()),
        };
        drop(state);
        let ids = list(after, CHUNKS_PER_STEP)?;
        for id in &ids {
            self.insert(*id);
        }
        self.state.lock().progress = if ids.len() < CHUNKS_PER_STEP {
            LoadProgress::Complete
        } else {
            LoadProgress::Loading(ids.last().copied())
        };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ascending ids, each pair in a bucket of its own.
    fn chunk_id(n: usize) -> ChunkId {
        let mut id = ChunkId::MIN;
        id.0[..2].copy_from_slice(&(n as u16 * 8).to_be_bytes());
        id
    }

    #[test]
    fn chunks_are_ruled_out_only_in_the_loaded_range() {
        let filter = ChunkFilter::default();
        let stored: Vec<_> = (2..CHUNKS_PER_STEP + 4).map(chunk_id).collect();
        let list = |after: Option<ChunkId>, limit: usize| -> Result<Vec<ChunkId>, EngineError> {
            let rest = stored.iter().copied().filter(|id| Some(*id) > after);
            Ok(rest.take(limit).collect())
        };
        let [low, high] = [ChunkId::MIN, ChunkId::MAX];
        assert!(filter.may_contain(low) && filter.may_contain(high));

        filter.load_step(list).expect("loads");
        assert!(!filter.is_loaded() && !filter.may_contain(low) && filter.may_contain(high));
        assert!(stored.iter().all(|id| filter.may_contain(*id)));
        // The load has passed this chunk.
        filter.insert(low);

        filter.load_step(list).expect("loads");
        assert!(filter.is_loaded() && filter.may_contain(low) && !filter.may_contain(high));
        assert!(stored.iter().all(|id| filter.may_contain(*id)));
        filter.remove(low);
        assert!(!filter.may_contain(low));
    }
}
