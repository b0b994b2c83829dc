//! Tracks how fast each subvolume grows. When space is low, the trash of the subvolume that has
//! recently grown most is evicted first. The caller passes the metadata and the time.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use dfs_fsm::MetaState;
use dfs_types::SubvolumeId;

/// Time after which earlier growth counts half.
const HALF_LIFE: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Default)]
struct StoredBytes {
    /// Replica bytes of all chunks, whatever references them.
    total: u64,
    /// The increases of `total`, with exponential decay.
    growth: f64,
}

/// The recent growth of each subvolume. All data outside of subvolumes counts as the one subvolume
/// `SubvolumeId::NONE`.
#[derive(Clone, Debug)]
pub(super) struct SubvolumeGrowth {
    subvolumes: BTreeMap<SubvolumeId, StoredBytes>,
    chunks_version: u64,
    observed: Instant,
}

impl SubvolumeGrowth {
    pub(super) fn new(metadata: &MetaState, now: Instant) -> Self {
        Self {
            subvolumes: stored_bytes(metadata),
            chunks_version: metadata.chunks().summary().chunks_version(),
            observed: now,
        }
    }

    /// Adds the growth since the last call. It costs O(subvolumes) if any chunk has changed.
    pub(super) fn observe(&mut self, metadata: &MetaState, now: Instant) {
        if metadata.chunks().summary().chunks_version() == self.chunks_version {
            return;
        }
        let elapsed = now.saturating_duration_since(self.observed);
        let decay = 0.5_f64.powf(elapsed.div_duration_f64(HALF_LIFE));
        let earlier = std::mem::replace(self, Self::new(metadata, now));
        for (id, stored) in &mut self.subvolumes {
            let before = earlier.subvolumes.get(id).copied().unwrap_or_default();
            stored.growth =
                before.growth * decay + stored.total.saturating_sub(before.total) as f64;
        }
    }

    /// Returns the recent growth of a subvolume in bytes, counting all replicas. For a subvolume
    /// that no longer exists, returns the growth of the data outside of subvolumes.
    pub(super) fn of(&self, metadata: &MetaState, id: SubvolumeId) -> u64 {
        let id = metadata
            .namespace()
            .subvolume(id)
            .map_or(SubvolumeId::NONE, |subvolume| subvolume.id);
        self.subvolumes
            .get(&id)
            .map_or(0, |stored| stored.growth as u64)
    }
}

fn stored_bytes(metadata: &MetaState) -> BTreeMap<SubvolumeId, StoredBytes> {
    let mut subvolumes: BTreeMap<SubvolumeId, StoredBytes> = BTreeMap::new();
    for (group, _, totals) in metadata.chunks().summary().groups() {
        let id = metadata
            .chunks()
            .subvolume_of_group(group)
            .map_or(SubvolumeId::NONE, |subvolume| subvolume.id);
        let stored = subvolumes.entry(id).or_default();
        stored.total = stored
            .total
            .saturating_add(totals.times(group.replicas.into()).bytes);
    }
    subvolumes
}
