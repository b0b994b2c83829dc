//! The progress of garbage collection, which chunk allocation and status requests read. Allocation
//! uses it to decide whether a writer that finds no space should retry or fail.
//!
//! *Replica bytes* are the size of the data times its number of replicas.

use std::time::{Duration, Instant};

use dfs_fsm::{ClusterSettings, MetaState};
use dfs_types::node::NodeLiveness;

use super::policy::PinnedGarbage;
use crate::leader::nanos;

/// Time from releasing a file until its space is reported as free: nodes receive the deletion
/// with one heartbeat and report the space with the next.
const SPACE_REPORT_DELAY: Duration = Duration::from_secs(15);
/// Time within which the space of a removed file is freed, unless a client has the file open.
const FREEING_TIME_MAX: Duration = Duration::from_secs(30);

/// What the garbage collector publishes for allocation and status requests.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct GcStatus {
    pinned: PinnedGarbage,
    trash_evicted: u64,
    evicted_at: Option<Instant>,
    /// Replica bytes of the trash that the last round needed, but could not evict.
    unevictable_bytes: u64,
    /// Until when released space is expected to appear in heartbeats.
    freeing_until: Option<Instant>,
}

impl GcStatus {
    /// Returns the unlinked files that clients had open in the last round.
    pub(crate) fn pinned(&self) -> PinnedGarbage {
        self.pinned
    }

    /// Returns the number of files that were evicted from the trash early.
    pub(crate) fn trash_evicted(&self) -> u64 {
        self.trash_evicted
    }

    pub(super) fn set_pinned(&mut self, pinned: PinnedGarbage) {
        self.pinned = pinned;
    }

    pub(super) fn set_unevictable_bytes(&mut self, bytes: u64) {
        self.unevictable_bytes = bytes;
    }

    pub(super) fn record_evicted(&mut self, files: u64, now: Instant) {
        self.trash_evicted += files;
        self.evicted_at = Some(now);
    }

    /// Returns whether trash was evicted so recently that its space may not be free yet.
    /// Erasure-coded data frees its space only when its stripes are repacked.
    pub(super) fn has_evicted_recently(&self, now: Instant) -> bool {
        self.evicted_at
            .is_some_and(|at| now.saturating_duration_since(at) < FREEING_TIME_MAX)
    }

    /// Records that enough space for a chunk is being released.
    pub(super) fn record_freeing(&mut self, now: Instant) {
        self.freeing_until = Some(now + SPACE_REPORT_DELAY);
    }

    /// Returns whether garbage collection is about to free space for a chunk, so that a writer
    /// should retry.
    pub(crate) fn expects_free_space(
        &self,
        metadata: &MetaState,
        now_ns: i64,
        now: Instant,
    ) -> bool {
        if self.freeing_until.is_some_and(|until| now < until) {
            return true;
        }
        if !metadata.chunks().may_collect_garbage() {
            return false;
        }
        let has_recent_garbage = metadata
            .namespace()
            .garbage_newest_first()
            .next()
            .is_some_and(|(since_ns, _)| now_ns.saturating_sub(since_ns) < nanos(FREEING_TIME_MAX));
        let garbage_bytes = if has_recent_garbage {
            self.unpinned_garbage_bytes(metadata)
        } else {
            0
        };
        fits_one_write(
            metadata.cluster().settings(),
            metadata
                .counters()
                .trash_replica_bytes
                .saturating_sub(self.unevictable_bytes)
                .saturating_add(garbage_bytes)
                .saturating_add(pending_delete_bytes(metadata)),
        )
    }

    /// Returns the replica bytes of unlinked files that no client has open.
    pub(super) fn unpinned_garbage_bytes(&self, metadata: &MetaState) -> u64 {
        let pinned_bytes = self
            .pinned
            .bytes
            .saturating_mul(metadata.cluster().settings().replication.into());
        metadata
            .counters()
            .garbage_replica_bytes
            .saturating_sub(pinned_bytes)
    }
}

/// Returns whether `replica_bytes` of freed space are enough for a write quorum of replicas of one
/// full chunk.
pub(super) fn fits_one_write(cluster: ClusterSettings, replica_bytes: u64) -> bool {
    replica_bytes >= u64::from(cluster.chunk_size) * u64::from(cluster.write_quorum)
}

/// Returns the bytes of pending deletes on nodes that are not dead.
pub(super) fn pending_delete_bytes(metadata: &MetaState) -> u64 {
    metadata
        .chunks()
        .summary()
        .pending_delete_stats()
        .filter(|(node, _)| {
            metadata
                .cluster()
                .node(*node)
                .is_some_and(|node| node.health != NodeLiveness::Dead)
        })
        .map(|(_, stats)| stats.bytes)
        .sum()
}
