//! The scan over the chunks by storage class. It finds the chunks that are not on the class that
//! their policy asks for, the trash on each class, and the data that would be unreadable if a class
//! were lost.
//!
//! The scan runs only while a policy names a class. A policy can move chunks to a cold class at a
//! certain age. Such a chunk becomes *cold* without a change of its record, and no index orders the
//! chunks by age. A scan therefore computes all ages as of the time at which it began. A new scan
//! starts some time after the first of the remaining *warm* chunks has become cold.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use dfs_fsm::{ChunkGroup, ChunkRecord, ChunkRole, ChunkTotals, MetaState, ReplicaClass};
use dfs_types::{
    ChunkId, NodeId, SubvolumeId,
    class::{ClassPolicy, StorageClass},
    redundancy::RedundancyLevel,
};
use tokio::time::Instant;

use super::{
    candidates::CandidateList,
    removed_trees::RemovedTreeReferences,
    scan::{ChunkVisit, IncrementalScan, ScanLimits, ScanPlan, TallyChange},
};
use crate::leader::aging_interval;

/// The sums over the chunks that a scan has visited.
#[derive(Clone, Default)]
struct ClassTotals {
    /// The chunks that belong on each class, and have a replica on another.
    incoming: BTreeMap<StorageClass, ChunkTotals>,
    /// The chunks of files and snapshots that cannot be read without a class.
    dependent: BTreeMap<(StorageClass, ChunkGroup), ChunkTotals>,
}

#[derive(Clone, Default)]
struct ClassTally {
    totals: ClassTotals,
    /// Some of the incoming chunks; `None` until there is one.
    to_move: Option<CandidateList>,
    /// Some of the replicated chunks on each class that only the trash needs.
    trash: BTreeMap<StorageClass, CandidateList>,
    /// The earliest cluster time, in seconds, at which one of the warm chunks becomes cold.
    next_cold_s: Option<u32>,
}

impl ClassTally {
    fn count(
        &mut self,
        visit: &ChunkVisit<'_>,
        trees: &RemovedTreeReferences,
        as_of_s: u32,
        limits: ScanLimits,
    ) {
        let ChunkVisit {
            state,
            chunk,
            change,
            ..
        } = *visit;
        let totals = ChunkTotals::one(chunk.length);
        if let Some(class) = missed_class(visit, trees, as_of_s) {
            change.apply(self.totals.incoming.entry(class).or_default(), totals);
            self.to_move
                .get_or_insert_with(|| CandidateList::new(limits.candidates))
                .count(visit);
        }
        for class in classes_of_trash(visit, trees) {
            self.trash
                .entry(class)
                .or_insert_with(|| CandidateList::new(limits.candidates))
                .count(visit);
        }
        let cold_s = chunk.cold_at_s(state.chunks().classes_of(chunk.subvolume));
        let cold_s = cold_s.filter(|at_s| *at_s > as_of_s);
        self.next_cold_s = self.next_cold_s.into_iter().chain(cold_s).min();
        if !chunk.is_retained() {
            return;
        }
        let nodes = state.chunks().supporting_nodes(chunk).into_iter();
        let mut classes: Vec<StorageClass> = nodes
            .filter_map(|node| state.cluster().node(node)?.class)
            .collect();
        classes.sort_unstable();
        classes.dedup();
        for class in classes {
            let without_class = state
                .chunks()
                .redundancy_among(chunk, |node| node.class != Some(class));
            if without_class.level() == RedundancyLevel::Lost {
                let key = (class, ChunkGroup::of(chunk));
                change.apply(self.totals.dependent.entry(key).or_default(), totals);
            }
        }
    }
}

/// Returns the class that a chunk should move to. Chunks that are about to be deleted stay where
/// they are.
fn missed_class(
    visit: &ChunkVisit<'_>,
    trees: &RemovedTreeReferences,
    as_of_s: u32,
) -> Option<StorageClass> {
    if trees.is_replicated_trash(visit.id, visit.chunk) {
        return None;
    }
    let chunks = visit.state.chunks();
    let chunk = Some(visit.chunk).filter(|c| c.is_long_lived() && !c.keeps_replicas())?;
    let class = chunks.wanted_class(chunk, as_of_s)?;
    (!chunks.replicas_outside(chunk, class).is_empty()).then_some(class)
}

/// Returns the classes that have a replica of a chunk, if it is replicated and only the trash needs
/// it.
fn classes_of_trash(
    visit: &ChunkVisit<'_>,
    trees: &RemovedTreeReferences,
) -> BTreeSet<StorageClass> {
    if !trees.is_replicated_trash(visit.id, visit.chunk) {
        return BTreeSet::new();
    }
    let holders = visit.chunk.replicas.iter();
    holders
        .filter_map(|node| visit.state.cluster().node(*node)?.class)
        .collect()
}

/// What the result of a scan depends on, apart from the chunk records and the time.
#[derive(Clone, Default, PartialEq, Eq)]
struct ClassRules {
    nodes: Vec<(NodeId, Option<StorageClass>, ReplicaClass)>,
    /// The class policy of the cluster, and those of the subvolumes that have their own.
    policies: Vec<(SubvolumeId, ClassPolicy)>,
}

impl ClassRules {
    fn of(state: &MetaState) -> Self {
        if !state.chunks().uses_classes() {
            return Self::default();
        }
        let nodes = state.cluster().nodes().iter();
        let subvolumes = state.namespace().subvolumes().iter();
        let ids = subvolumes
            .filter(|subvolume| subvolume.policy.classes != ClassPolicy::default())
            .map(|subvolume| subvolume.id)
            .chain([SubvolumeId::NONE]);
        Self {
            nodes: nodes
                .map(|node| (node.id, node.class, node.replica_class()))
                .collect(),
            policies: ids.map(|id| (id, state.chunks().classes_of(id))).collect(),
        }
    }
}

/// Where the chunks are in relation to their storage classes. While a large scan is in progress,
/// the numbers are those of the previous scan. The default value describes a cluster that uses no
/// classes.
#[derive(Default)]
pub(crate) struct ClassReport {
    rules: ClassRules,
    /// The cluster time, in seconds, as of which the age of chunks is judged.
    as_of_s: u32,
    /// The cluster time, in seconds, from which chunks that have become cold justify a new scan.
    expires_s: Option<u32>,
    totals: Arc<ClassTotals>,
    /// The references from directory trees in the trash. Every chunk in `tally` has been classified
    /// with exactly these counts, so a chunk whose count changes must be counted again.
    trees: RemovedTreeReferences,
    tally: ClassTally,
    scan: Option<IncrementalScan>,
}

impl ClassReport {
    /// Returns the report for `state` at the cluster time `now_s`, or takes one step towards it. It
    /// reads from the disk, so it must run on a blocking thread.
    pub(super) fn advance(&self, state: &MetaState, limits: ScanLimits, now_s: u32) -> Self {
        if !state.chunks().uses_classes() {
            return Self::default();
        }
        let mut trees = self.trees.clone();
        let changed = trees.step(state, limits.step_reads, now_s);
        // Report nothing until the removed trees have been walked. Their chunks look like live data
        // until then, so a new leader would move them back to the class that they were moved off as
        // trash.
        if !trees.is_known() {
            return Self {
                trees,
                ..Self::default()
            };
        }
        let rules = ClassRules::of(state);
        let plan = Self::plan(state);
        let is_small = plan.size() <= limits.whole_chunks;
        let continues = rules == self.rules && !self.has_expired(now_s);
        let as_of_s = if continues { self.as_of_s } else { now_s };
        let previous = self.scan.as_ref().filter(|_| continues);
        let count = |tally: &mut ClassTally, visit: &ChunkVisit<'_>| {
            tally.count(visit, &self.trees, as_of_s, limits)
        };
        let previous = previous.map(|scan| (scan, &self.tally));
        let (mut scan, mut tally) = IncrementalScan::resume(previous, plan, limits, count);
        for id in changed {
            scan.recount(id, |visit| match visit.change {
                TallyChange::Remove => tally.count(visit, &self.trees, as_of_s, limits),
                TallyChange::Add => tally.count(visit, &trees, as_of_s, limits),
            });
        }
        if let Some(list) = &mut tally.to_move {
            let is_listed = |visit: &ChunkVisit<'_>| missed_class(visit, &trees, as_of_s).is_some();
            list.refill(&mut scan, Instant::now(), &|_| true, is_listed);
        }
        for (class, list) in &mut tally.trash {
            let is_listed =
                |visit: &ChunkVisit<'_>| classes_of_trash(visit, &trees).contains(class);
            list.refill(&mut scan, Instant::now(), &|_| true, is_listed);
        }
        scan.step(|visit| tally.count(visit, &trees, as_of_s, limits));
        if !scan.is_complete() {
            return Self {
                rules,
                as_of_s,
                expires_s: None,
                totals: Arc::clone(&self.totals),
                trees,
                tally,
                scan: Some(scan),
            };
        }
        let ages_s = rules
            .policies
            .iter()
            .filter_map(|(_, policy)| policy.moves_after_s());
        let interval = ages_s.min().filter(|_| !is_small).map(aging_interval);
        let earliest_s = as_of_s.saturating_add(interval.unwrap_or_default().as_secs() as u32);
        Self {
            rules,
            as_of_s,
            expires_s: tally.next_cold_s.map(|at_s| at_s.max(earliest_s)),
            totals: Arc::new(tally.totals.clone()),
            trees,
            tally,
            scan: Some(scan),
        }
    }

    fn plan(state: &MetaState) -> ScanPlan {
        // The scan visits all members of a stripe when it finds any one of them. So it is enough to
        // read the groups of parity chunks, which are the smallest.
        ScanPlan::new(
            state,
            |_| false,
            |group| {
                group.role.scheme().is_none()
                    || matches!(group.role, ChunkRole::Parity(_) | ChunkRole::ShortParity(_))
            },
        )
    }

    /// The number of records from which a scan of `state` starts.
    pub(super) fn scan_size(state: &MetaState) -> u64 {
        Self::plan(state).size()
    }

    fn has_expired(&self, now_s: u32) -> bool {
        self.expires_s.is_some_and(|at_s| at_s <= now_s)
    }

    fn is_counting(&self) -> bool {
        self.scan.as_ref().is_some_and(|scan| !scan.is_complete())
    }

    /// Whether the next step may list more chunks even if no record changes.
    pub(super) fn is_unfinished(&self) -> bool {
        let mut lists = self.tally.to_move.iter().chain(self.tally.trash.values());
        self.is_counting() || self.trees.is_updating() || lists.any(CandidateList::needs_refill)
    }

    /// Whether the numbers may be far off in `state` at the cluster time `now_s`.
    pub(crate) fn is_outdated(&self, state: &MetaState, now_s: u32) -> bool {
        self.is_counting()
            || self.has_expired(now_s)
            || self.rules != ClassRules::of(state)
            || self.trees.may_include_restored(state)
    }

    /// Whether a chunk is replicated, and only the trash needs it. The trash includes directory
    /// trees that were removed as a whole.
    pub(crate) fn is_replicated_trash(&self, id: ChunkId, chunk: &ChunkRecord) -> bool {
        self.trees.is_replicated_trash(id, chunk)
    }

    /// Some of the chunks that have a replica outside their class, sorted, after `after`.
    pub(crate) fn to_move(&self, after: Option<ChunkId>) -> impl Iterator<Item = ChunkId> + '_ {
        let lists = self.tally.to_move.iter();
        lists.flat_map(move |list| list.after(after))
    }

    /// Some of the replicated chunks on `class` that only the trash needs, sorted, after `after`.
    pub(crate) fn trash_on(
        &self,
        class: StorageClass,
        after: Option<ChunkId>,
    ) -> impl Iterator<Item = ChunkId> + '_ {
        let lists = self.tally.trash.get(&class).into_iter();
        lists.flat_map(move |list| list.after(after))
    }

    /// The chunks that belong on `class`, and have a replica on another.
    pub(crate) fn incoming(&self, class: StorageClass) -> ChunkTotals {
        let totals = self.totals.incoming.get(&class);
        totals.copied().unwrap_or_default()
    }

    /// The chunks of files and snapshots that cannot be read without `class`, by group.
    pub(crate) fn dependent(
        &self,
        class: StorageClass,
    ) -> impl Iterator<Item = (ChunkGroup, ChunkTotals)> + '_ {
        let entries = self.totals.dependent.iter();
        entries
            .filter(move |((of, _), totals)| *of == class && totals.chunks > 0)
            .map(|((_, group), totals)| (*group, *totals))
    }
}
