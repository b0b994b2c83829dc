//! The scan that repair, trimming and drains are based on.

use std::collections::BTreeMap;

use dfs_fsm::{
    ChunkGroup, ChunkRecord, ChunkRole, ChunkTotals, ChunkUsage, MetaState, ReplicaClass,
};
use dfs_types::{
    ChunkId, NodeId, SubvolumeId,
    redundancy::{ChunkRedundancy, RedundancyLevel},
};

use super::{
    candidates::{CandidateList, CandidateSelector},
    scan::{ScanBasis, ScanPlan, assumed_redundancy},
};

/// Maximum length of one list of candidates: 4 MB. There is one list of over-replicated chunks, and
/// one of under-replicated chunks for each number of live replicas.
const CANDIDATES_MAX: usize = 100_000;

/// Numbers of chunks by redundancy. Unless a field says otherwise, it counts the chunks that linked
/// files or snapshots reference.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct RedundancyStats {
    /// `full + under_replicated + missing`.
    pub(crate) chunks: u64,
    /// Those with at least as many live replicas as their replication factor.
    pub(crate) full: u64,
    /// Those with at least one live replica, but fewer than their replication factor.
    pub(crate) under_replicated: u64,
    /// Those of `under_replicated` with one live replica left.
    pub(crate) endangered: u64,
    /// Those without a live replica.
    pub(crate) missing: u64,
    /// Those of `full` that need more replicas elsewhere, because some are on draining nodes.
    pub(crate) moving: u64,
    /// Number of missing replicas of chunks that have a live one, including those of `moving`, and
    /// of missing members of stripes that can be rebuilt.
    pub(crate) missing_replicas: u64,
    /// Bytes of these replicas.
    pub(crate) missing_bytes: u64,
    /// The chunks by number of live replicas: none, one, two, three, more.
    pub(crate) by_live: [ChunkTotals; 5],
    /// Chunks of any usage with fewer counted replicas than their replication factor.
    pub(crate) queued: u64,
    /// Chunks of any usage with more counted replicas than their replication factor.
    pub(crate) over_replicated: u64,
    /// Bytes of their excess replicas.
    pub(crate) excess_bytes: u64,
    /// Like `under_replicated`, for the chunks that are kept only for the trash.
    pub(crate) trash_under_replicated: u64,
    /// Like `endangered`, for these chunks.
    pub(crate) trash_endangered: u64,
    /// Like `missing`, for these chunks.
    pub(crate) trash_missing: u64,
}

impl RedundancyStats {
    fn add(&mut self, usage: ChunkUsage, redundancy: ChunkRedundancy, totals: ChunkTotals) {
        let ChunkRedundancy {
            live,
            counted,
            wanted,
            missing,
        } = redundancy;
        let level = redundancy.level();
        let chunks = totals.chunks;
        if usage == ChunkUsage::Unreferenced {
            return;
        }
        if redundancy.is_under_replicated() {
            self.queued += chunks;
        }
        if redundancy.is_over_replicated() {
            self.over_replicated += chunks;
            self.excess_bytes += totals.times(counted - wanted).bytes;
        }
        if usage == ChunkUsage::Trash {
            match level {
                RedundancyLevel::Lost => self.trash_missing += chunks,
                RedundancyLevel::Endangered => {
                    self.trash_under_replicated += chunks;
                    self.trash_endangered += chunks;
                }
                RedundancyLevel::Degraded => self.trash_under_replicated += chunks,
                RedundancyLevel::Draining | RedundancyLevel::Safe | RedundancyLevel::Excess => {}
            }
        }
        if level != RedundancyLevel::Lost && (usage.is_retained() || usage == ChunkUsage::Stripe) {
            let missing = totals.times(missing);
            self.missing_replicas += missing.chunks;
            self.missing_bytes += missing.bytes;
        }
        if !usage.is_retained() {
            return;
        }
        self.chunks += chunks;
        self.by_live[live.min(4) as usize] += totals;
        match level {
            RedundancyLevel::Lost => self.missing += chunks,
            RedundancyLevel::Endangered => {
                self.under_replicated += chunks;
                self.endangered += chunks;
            }
            RedundancyLevel::Degraded => self.under_replicated += chunks,
            RedundancyLevel::Draining if missing > 0 => {
                self.full += chunks;
                self.moving += chunks;
            }
            RedundancyLevel::Draining | RedundancyLevel::Safe | RedundancyLevel::Excess => {
                self.full += chunks;
            }
        }
    }
}

/// The totals of all chunks by group, usage and redundancy.
#[derive(Debug, Default)]
struct RedundancyHistogram(BTreeMap<(ChunkGroup, ChunkUsage, ChunkRedundancy), ChunkTotals>);

impl RedundancyHistogram {
    /// Assumes that all recorded replicas are counted, which needs no scan.
    fn from_totals(state: &MetaState) -> Self {
        let buckets = state
            .chunks()
            .summary()
            .groups()
            .map(|(group, usage, totals)| {
                let redundancy = assumed_redundancy(state, group);
                ((group, usage, redundancy), totals)
            });
        Self(buckets.collect())
    }

    /// Replaces the assumption for one chunk with its actual `redundancy`.
    fn correct(&mut self, state: &MetaState, chunk: &ChunkRecord, redundancy: ChunkRedundancy) {
        let totals = ChunkTotals::one(chunk.length);
        let assumed = assumed_redundancy(state, ChunkGroup::of(chunk));
        *self.bucket(chunk, assumed) -= totals;
        *self.bucket(chunk, redundancy) += totals;
    }

    fn bucket(&mut self, chunk: &ChunkRecord, redundancy: ChunkRedundancy) -> &mut ChunkTotals {
        let key = (ChunkGroup::of(chunk), chunk.usage(), redundancy);
        self.0.entry(key).or_default()
    }

    fn stats(&self) -> RedundancyStats {
        let mut stats = RedundancyStats::default();
        for (&(_, usage, redundancy), &totals) in &self.0 {
            stats.add(usage, redundancy, totals);
        }
        stats
    }
}

/// The redundancy of all chunks at one instant. Its size does not depend on the number of chunks.
#[derive(Debug, Default)]
pub(crate) struct RedundancyReport {
    basis: ScanBasis,
    histogram: RedundancyHistogram,
    /// Derived from `histogram`.
    stats: RedundancyStats,
    /// By number of live replicas.
    under_replicated: BTreeMap<u32, CandidateList>,
    over_replicated: CandidateList,
    /// Has an entry for each node with [`ReplicaClass::Draining`].
    drain_remaining: BTreeMap<NodeId, ChunkTotals>,
}

impl RedundancyReport {
    /// Scans the chunks that may have too few or too many counted replicas, and takes the others
    /// from the totals. It reads from the disk, so it must run on a blocking thread.
    /// Lists that are truncated in this report are continued.
    pub(super) fn rescan(&self, state: &MetaState) -> Self {
        let mut histogram = RedundancyHistogram::from_totals(state);
        let mut under_replicated = BTreeMap::new();
        let mut over_replicated =
            CandidateSelector::following(Some(&self.over_replicated), CANDIDATES_MAX);
        let mut drain_remaining: BTreeMap<NodeId, ChunkTotals> = state
            .cluster()
            .nodes()
            .iter()
            .filter(|node| node.replica_class() == ReplicaClass::Draining)
            .map(|node| (node.id, ChunkTotals::default()))
            .collect();
        Self::plan(state).run(state, |id, chunk| {
            let mut redundancy = state.chunks().redundancy_of(chunk);
            // An old snapshot of a mirror never gets the data that its source had lost at that time.
            // That was reported while the snapshot was the newest, and nothing can be done about it.
            if id == ChunkId::LOST && chunk.usage() != ChunkUsage::Linked {
                redundancy = ChunkRedundancy::with_replicas(redundancy.wanted, redundancy.wanted);
            }
            histogram.correct(state, chunk, redundancy);
            if chunk.usage() == ChunkUsage::Unreferenced {
                return;
            }
            if redundancy.is_over_replicated() {
                over_replicated.offer(id);
            }
            if redundancy.is_under_replicated() {
                under_replicated
                    .entry(redundancy.live)
                    .or_insert_with_key(|live| {
                        let previous = self.under_replicated.get(live);
                        CandidateSelector::following(previous, CANDIDATES_MAX)
                    })
                    .offer(id);
                for node in &chunk.replicas {
                    if let Some(remaining) = drain_remaining.get_mut(node) {
                        *remaining += ChunkTotals::one(chunk.length);
                    }
                }
            }
        });
        Self {
            basis: ScanBasis::of(state),
            stats: histogram.stats(),
            histogram,
            under_replicated: under_replicated
                .into_iter()
                .map(|(live, selector)| (live, selector.finish()))
                .collect(),
            over_replicated: over_replicated.finish(),
            drain_remaining,
        }
    }

    /// A placeholder until the first scan has finished. It counts all recorded replicas as live,
    /// lists no chunks, and is outdated.
    pub(super) fn estimate(state: &MetaState) -> Self {
        let histogram = RedundancyHistogram::from_totals(state);
        Self {
            basis: ScanBasis::unscanned(state),
            stats: histogram.stats(),
            histogram,
            ..Self::default()
        }
    }

    fn plan(state: &MetaState) -> ScanPlan {
        ScanPlan::new(
            state,
            |node| node.replica_class() != ReplicaClass::Counted,
            |group| {
                let assumed = assumed_redundancy(state, group);
                assumed.level() != RedundancyLevel::Safe || assumed.is_under_replicated()
            },
        )
    }

    /// The number of records that a scan of `state` reads.
    pub(super) fn scan_size(state: &MetaState) -> u64 {
        Self::plan(state).size()
    }

    pub(super) fn basis(&self) -> &ScanBasis {
        &self.basis
    }

    /// Whether a node has changed its replica class or a replication factor has changed since the
    /// scan, or the first scan has not finished. The numbers may then be far off.
    pub(crate) fn is_outdated(&self, state: &MetaState) -> bool {
        self.basis.is_outdated(state)
    }

    /// Whether a scan of `state` would give the same numbers.
    pub(crate) fn is_current(&self, state: &MetaState) -> bool {
        self.basis.has_same_chunks(state) && !self.is_outdated(state)
    }

    /// Whether a list omits chunks.
    pub(crate) fn is_truncated(&self) -> bool {
        let mut lists = self.under_replicated.values();
        self.over_replicated.is_truncated() || lists.any(CandidateList::is_truncated)
    }

    /// Returns the numbers of chunks by redundancy.
    pub(crate) fn stats(&self) -> &RedundancyStats {
        &self.stats
    }

    /// Returns the bytes to copy until every chunk has as many live replicas as `wanted` returns for
    /// its subvolume. Garbage, stripes and chunks without a live replica are left out.
    pub(crate) fn bytes_to_copy(&self, wanted: impl Fn(SubvolumeId) -> u32) -> u64 {
        let mut missing = ChunkTotals::default();
        for (&(group, usage, redundancy), totals) in &self.histogram.0 {
            let is_lost = redundancy.level() == RedundancyLevel::Lost;
            if !is_lost
                && matches!(group.role, ChunkRole::Small | ChunkRole::Large)
                && (usage.is_retained() || matches!(usage, ChunkUsage::Trash | ChunkUsage::Backup))
            {
                missing += totals.times(wanted(group.subvolume).saturating_sub(redundancy.live));
            }
        }
        missing.bytes
    }

    /// Chunks with fewer counted replicas than their replication factor, as (live replicas, chunk)
    /// and sorted. Pass the last pair as `after` to continue, or `Some((0, ChunkId::MAX))` to skip
    /// the chunks without a live replica.
    pub(crate) fn under_replicated(
        &self,
        after: Option<(u32, ChunkId)>,
    ) -> impl Iterator<Item = (u32, ChunkId)> + '_ {
        let first_level = after.map_or(0, |(live, _)| live);
        self.under_replicated
            .range(first_level..)
            .flat_map(move |(&live, list)| {
                let after = after.filter(|_| live == first_level).map(|(_, id)| id);
                list.after(after).map(move |id| (live, id))
            })
    }

    /// Chunks with more counted replicas than their replication factor, sorted, after `after`.
    pub(crate) fn over_replicated(
        &self,
        after: Option<ChunkId>,
    ) -> impl Iterator<Item = ChunkId> + '_ {
        self.over_replicated.after(after)
    }

    /// The chunks on a node that have too few replicas elsewhere; `None` unless the node was live
    /// and draining.
    pub(crate) fn drain_remaining(&self, node: NodeId) -> Option<ChunkTotals> {
        self.drain_remaining.get(&node).copied()
    }

    /// Whether the report proves that no chunk depends on a draining node in `state`.
    pub(crate) fn proves_drained(&self, state: &MetaState, node: NodeId) -> bool {
        self.drain_remaining(node) == Some(ChunkTotals::default())
            && self.basis.covers_dependents(state, node)
    }
}
