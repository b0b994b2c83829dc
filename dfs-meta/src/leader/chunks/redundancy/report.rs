//! The redundancy report: the statistics and the lists of chunks that repair, trimming and drains
//! are based on.
//!
//! A replica is *recorded* if the chunk record lists it, *live* if its node is also neither dead
//! nor removed, and *counted* if its node is not being drained either. The metadata keeps totals
//! for each *group* of chunks, which have the same subvolume, role and number of recorded replicas.
//! A scan therefore reads only the chunks on dead, removed or draining nodes, and the groups with
//! too few or too many replicas.

use std::{collections::BTreeMap, sync::Arc};

use dfs_fsm::{ChunkGroup, ChunkRole, ChunkTotals, ChunkUsage, MetaState, ReplicaClass};
use dfs_types::{
    ChunkId, NodeId, SubvolumeId,
    redundancy::{ChunkRedundancy, RedundancyLevel},
};
use tokio::time::Instant;

use super::{
    candidates::CandidateList,
    scan::{ChunkVisit, IncrementalScan, ScanBasis, ScanLimits, ScanPlan, assumed_redundancy},
};

/// Numbers of chunks by redundancy. Unless a field says otherwise, it counts the chunks that linked
/// files or snapshots reference.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct RedundancyStats {
    /// `full + under_replicated + missing`.
    pub(crate) chunks: u64,
    /// Chunks with at least as many live replicas as their replication factor.
    pub(crate) full: u64,
    /// Chunks with at least one live replica, but fewer than their replication factor.
    pub(crate) under_replicated: u64,
    /// Those of `under_replicated` with one live replica left.
    pub(crate) endangered: u64,
    /// Chunks without a live replica.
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
    /// Chunks of any usage, including the trash, with fewer counted replicas than their replication
    /// factor.
    pub(crate) queued: u64,
    /// Chunks of any usage, including the trash, with more counted replicas than their replication
    /// factor.
    pub(crate) over_replicated: u64,
    /// Bytes of their excess replicas.
    pub(crate) excess_bytes: u64,
    /// Like `under_replicated`, for the chunks that are kept only for the trash.
    pub(crate) trash_under_replicated: u64,
    /// Like `endangered`, for the chunks that are kept only for the trash.
    pub(crate) trash_endangered: u64,
    /// Like `missing`, for the chunks that are kept only for the trash.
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
#[derive(Clone, Debug, Default)]
struct RedundancyHistogram(BTreeMap<(ChunkGroup, ChunkUsage, ChunkRedundancy), ChunkTotals>);

impl RedundancyHistogram {
    /// Builds the histogram from the totals in the metadata, without a scan, by assuming that all
    /// recorded replicas are counted.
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

    /// Replaces the assumptions for the chunks of `visited` with their actual redundancy.
    fn correct(&mut self, state: &MetaState, visited: &Self) {
        for (&(group, usage, actual), &totals) in &visited.0 {
            let assumed = assumed_redundancy(state, group);
            *self.0.entry((group, usage, assumed)).or_default() -= totals;
            *self.0.entry((group, usage, actual)).or_default() += totals;
        }
    }

    fn stats(&self) -> RedundancyStats {
        let mut stats = RedundancyStats::default();
        for (&(_, usage, redundancy), &totals) in &self.0 {
            stats.add(usage, redundancy, totals);
        }
        stats
    }
}

/// The work that a chunk needs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum ChunkNeed {
    Trim,
    /// Another replica. The field is the current number of live replicas.
    Repair(u32),
}

/// Returns the redundancy of a chunk, and what it needs.
fn assess(visit: &ChunkVisit<'_>) -> (ChunkRedundancy, impl Iterator<Item = ChunkNeed> + use<>) {
    let usage = visit.chunk.usage();
    let mut redundancy = visit.state.chunks().redundancy_of(visit.chunk);
    // In a mirror, `ChunkId::LOST` stands for data that the source cluster had lost when it sent a
    // snapshot. An old snapshot never gets that data. The loss was reported while the snapshot was
    // the newest, and nothing can be done about it, so it no longer counts as missing.
    if visit.id == ChunkId::LOST && usage != ChunkUsage::Linked {
        redundancy = ChunkRedundancy::with_replicas(redundancy.wanted, redundancy.wanted);
    }
    let trim = redundancy.is_over_replicated().then_some(ChunkNeed::Trim);
    let repair = redundancy
        .is_under_replicated()
        .then_some(ChunkNeed::Repair(redundancy.live));
    let needs = trim.into_iter().chain(repair);
    (
        redundancy,
        needs.filter(move |_| usage != ChunkUsage::Unreferenced),
    )
}

/// The sums over the chunks that a scan has visited.
#[derive(Clone, Default)]
struct RedundancyTally {
    /// Contains no empty totals.
    visited: RedundancyHistogram,
    candidates: BTreeMap<ChunkNeed, CandidateList>,
    /// The under-replicated chunks on each draining node.
    to_drain: BTreeMap<NodeId, ChunkTotals>,
    /// Those of [`RedundancyStats::missing`] that no storage node has ever reported.
    unconfirmed_missing: u64,
}

impl RedundancyTally {
    fn count(&mut self, visit: &ChunkVisit<'_>, limits: ScanLimits) {
        let ChunkVisit { chunk, change, .. } = *visit;
        let totals = ChunkTotals::one(chunk.length);
        let (redundancy, needs) = assess(visit);
        let key = (ChunkGroup::of(chunk), chunk.usage(), redundancy);
        let bucket = self.visited.0.entry(key).or_default();
        change.apply(bucket, totals);
        if bucket.chunks == 0 {
            self.visited.0.remove(&key);
        }
        if chunk.is_unconfirmed
            && chunk.is_retained()
            && redundancy.level() == RedundancyLevel::Lost
        {
            change.apply(&mut self.unconfirmed_missing, 1);
        }
        for need in needs {
            let list = self.candidates.entry(need);
            list.or_insert_with(|| CandidateList::new(limits.candidates))
                .count(visit);
            let nodes = visit.state.cluster().nodes();
            for node in &chunk.replicas {
                if need != ChunkNeed::Trim && nodes.replica_class(*node) == ReplicaClass::Draining {
                    change.apply(self.to_drain.entry(*node).or_default(), totals);
                }
            }
        }
    }
}

/// The numbers of the last state for which a scan was complete.
#[derive(Default)]
struct RedundancyTotals {
    basis: ScanBasis,
    histogram: RedundancyHistogram,
    /// Derived from `histogram`.
    stats: RedundancyStats,
    unconfirmed_missing: u64,
    /// Has an entry for each node with [`ReplicaClass::Draining`].
    drain_remaining: BTreeMap<NodeId, ChunkTotals>,
}

impl RedundancyTotals {
    fn new(state: &MetaState, tally: &RedundancyTally) -> Self {
        let mut histogram = RedundancyHistogram::from_totals(state);
        histogram.correct(state, &tally.visited);
        let nodes = state.cluster().nodes().iter();
        let drain_remaining = nodes
            .filter(|node| node.replica_class() == ReplicaClass::Draining)
            .map(|node| (node.id, tally.to_drain.get(&node.id).copied()))
            .map(|(node, totals)| (node, totals.unwrap_or_default()));
        Self {
            basis: ScanBasis::of(state),
            stats: histogram.stats(),
            unconfirmed_missing: tally.unconfirmed_missing,
            histogram,
            drain_remaining: drain_remaining.collect(),
        }
    }
}

/// The redundancy of all chunks, and some of those that need work. Its size does not depend on the
/// number of chunks.
///
/// While a large scan is in progress, the lists have the chunks that it has found so far, and the
/// numbers are those of the previous scan.
#[derive(Default)]
pub(crate) struct RedundancyReport {
    totals: Arc<RedundancyTotals>,
    tally: RedundancyTally,
    /// `None` if there was nothing to scan.
    scan: Option<IncrementalScan>,
}

impl RedundancyReport {
    /// Returns the report for `state`, or takes one step towards it. It visits the chunks that may
    /// have too few or too many counted replicas, and takes the others from the totals. It reads
    /// from the disk, so it must run on a blocking thread.
    pub(super) fn advance(&self, state: &MetaState, limits: ScanLimits, now: Instant) -> Self {
        let plan = Self::plan(state);
        let size = plan.size();
        let previous = self.scan.as_ref().map(|scan| (scan, &self.tally));
        let (mut scan, mut tally) =
            IncrementalScan::resume(previous, plan, limits, |tally, visit| {
                tally.count(visit, limits)
            });
        for (need, list) in &mut tally.candidates {
            let is_of_kind = |visit: &ChunkVisit<'_>| assess(visit).1.any(|other| other == *need);
            // A refill of a repair list skips the groups of replicated chunks that have enough
            // recorded replicas. Repaired chunks collect in such a group, because the replica on
            // the dead node is still recorded beside the new one. Reading the group would find no
            // further repairs.
            let includes_group = |group: ChunkGroup| {
                *need == ChunkNeed::Trim
                    || !matches!(group.role, ChunkRole::Small | ChunkRole::Large)
                    || assumed_redundancy(state, group).is_under_replicated()
            };
            list.refill(&mut scan, now, &includes_group, is_of_kind);
        }
        scan.step(|visit| tally.count(visit, limits));
        let totals = if scan.is_complete() {
            Arc::new(RedundancyTotals::new(state, &tally))
        } else {
            Arc::clone(&self.totals)
        };
        Self {
            totals,
            tally,
            scan: (size > 0).then_some(scan),
        }
    }

    /// A placeholder until the first scan has finished. It counts all recorded replicas as live,
    /// lists no chunks, and is outdated.
    pub(super) fn estimate(state: &MetaState) -> Self {
        let totals = RedundancyTotals {
            basis: ScanBasis::unscanned(state),
            drain_remaining: BTreeMap::new(),
            ..RedundancyTotals::new(state, &RedundancyTally::default())
        };
        Self {
            totals: Arc::new(totals),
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
        &self.totals.basis
    }

    /// Whether the numbers may be far off: a scan has not finished, or a node has changed its
    /// replica class or a replication factor has changed since the last one.
    pub(crate) fn is_outdated(&self, state: &MetaState) -> bool {
        // A scan also starts over without a change of a node or a factor, if a disk loses very many
        // replicas at once. Until that scan ends, the numbers are those from before the loss, and
        // the health check would report OK if it trusted them.
        self.is_counting() || self.basis().is_outdated(state)
    }

    fn is_counting(&self) -> bool {
        self.scan.as_ref().is_some_and(|scan| !scan.is_complete())
    }

    /// Whether a scan of `state` would give the same numbers.
    pub(crate) fn is_current(&self, state: &MetaState) -> bool {
        self.basis().has_same_chunks(state) && !self.is_outdated(state)
    }

    /// Whether the next step may list more chunks even if no record changes.
    pub(crate) fn is_unfinished(&self) -> bool {
        let mut lists = self.tally.candidates.values();
        self.is_counting() || lists.any(CandidateList::needs_refill)
    }

    /// The number of chunk records that the last step has read.
    pub(super) fn reads(&self) -> u64 {
        self.scan.as_ref().map_or(0, IncrementalScan::reads)
    }

    /// Returns the numbers of chunks by redundancy.
    pub(crate) fn stats(&self) -> &RedundancyStats {
        &self.totals.stats
    }

    /// Returns the number of missing chunks, without those that a client has committed but that no
    /// storage node has ever reported. Such chunks may never have been stored.
    pub(crate) fn confirmed_missing(&self) -> u64 {
        let missing = self.totals.stats.missing;
        missing.saturating_sub(self.totals.unconfirmed_missing)
    }

    /// Returns the bytes to copy until every chunk has as many live replicas as `wanted` returns
    /// for its subvolume. Garbage, stripes and chunks without a live replica are left out.
    pub(crate) fn bytes_to_copy(&self, wanted: impl Fn(SubvolumeId) -> u32) -> u64 {
        let mut missing = ChunkTotals::default();
        for (&(group, usage, redundancy), totals) in &self.totals.histogram.0 {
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

    /// Returns the numbers of under-replicated and of missing chunks among those of deleted files
    /// that a snapshot in `state` may contain.
    pub(crate) fn deleted_at_risk(&self, state: &MetaState) -> (u64, u64) {
        let mut under_replicated = 0;
        let mut missing = 0;
        for (&(group, usage, redundancy), totals) in &self.totals.histogram.0 {
            if !state
                .chunks()
                .may_be_deleted_from_snapshot(group.subvolume, usage)
            {
                continue;
            }
            if redundancy.level() == RedundancyLevel::Lost {
                missing += totals.chunks;
            } else if !redundancy.has_enough_live() {
                under_replicated += totals.chunks;
            }
        }
        (under_replicated, missing)
    }

    /// Chunks with fewer counted replicas than their replication factor, as (live replicas, chunk)
    /// and sorted. Pass the last pair as `after` to continue, or `Some((0, ChunkId::MAX))` to skip
    /// the chunks without a live replica.
    pub(crate) fn under_replicated(
        &self,
        after: Option<(u32, ChunkId)>,
    ) -> impl Iterator<Item = (u32, ChunkId)> + '_ {
        let first_level = after.map_or(0, |(live, _)| live);
        let lists = self.tally.candidates.iter();
        let lists = lists.filter_map(move |(need, list)| match *need {
            ChunkNeed::Repair(live) if live >= first_level => Some((live, list)),
            _ => None,
        });
        lists.flat_map(move |(live, list)| {
            let after = after.filter(|_| live == first_level).map(|(_, id)| id);
            list.after(after).map(move |id| (live, id))
        })
    }

    /// Chunks with more counted replicas than their replication factor, sorted, after `after`.
    pub(crate) fn over_replicated(
        &self,
        after: Option<ChunkId>,
    ) -> impl Iterator<Item = ChunkId> + '_ {
        let list = self.tally.candidates.get(&ChunkNeed::Trim);
        list.into_iter().flat_map(move |list| list.after(after))
    }

    /// Returns the chunks on a draining node that have too few replicas elsewhere; `None` unless
    /// the node was live and draining at the last complete scan.
    pub(crate) fn drain_remaining(&self, node: NodeId) -> Option<ChunkTotals> {
        self.totals.drain_remaining.get(&node).copied()
    }

    /// Whether the report proves that no chunk depends on a draining node in `state`.
    pub(crate) fn proves_drained(&self, state: &MetaState, node: NodeId) -> bool {
        self.drain_remaining(node) == Some(ChunkTotals::default())
            && self.basis().covers_dependents(state, node)
    }
}
