//! An incremental scan, which keeps a *tally* (sums and lists) over a selection of the chunks up to
//! date. After the first pass, it reads a chunk record again only when the record has changed.
//!
//! The selection consists of the chunks on some nodes and the chunks in some *groups*. A group is
//! the set of chunks with the same subvolume, role and number of recorded replicas. The metadata
//! has an index of the chunks by node and one by group.
//!
//! A scan follows these indexes with a cursor, in bounded steps, and each step reads a newer
//! snapshot of the metadata. The tally always equals the sum over the chunks up to the cursor in
//! the snapshot of the last step. To keep that true, each step first subtracts the old versions of
//! the records that have changed since, and adds their new versions. These updates continue after
//! the cursor has reached the end.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{AddAssign, SubAssign},
    sync::Arc,
};

use dfs_fsm::{ChunkGroup, ChunkRecord, ChunkRole, MetaState, ReplicaClass, StorageNode};
use dfs_types::{ChunkId, NodeId, StripeId, SubvolumeId, redundancy::ChunkRedundancy};
use rand::seq::SliceRandom as _;

/// The bounds of the time and the memory that a scan takes.
#[derive(Clone, Copy)]
pub(super) struct ScanLimits {
    /// A scan of up to this many chunks takes a single step.
    pub(super) whole_chunks: u64,
    /// Number of records that a step of a larger scan reads.
    pub(super) step_reads: usize,
    /// Length of a list of candidates. There is one of over-replicated chunks, and one of
    /// under-replicated chunks for each number of live replicas.
    pub(super) candidates: usize,
}

/// Returns whether a group may contain chunks that the caller is looking for.
pub(super) type GroupFilter<'a> = dyn Fn(ChunkGroup) -> bool + 'a;

/// An index from which a scan reads chunks: that of one node, or of one group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum ScanSource {
    Node(NodeId),
    Group(ChunkGroup),
}

/// The position in a scan at which a chunk is counted. All members of a stripe share one position.
/// The derived order is the order of the scan.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum ScanPosition {
    Start,
    /// The number of a slice in the [`SliceOrder`], the first source that has the chunk, and its
    /// id.
    Chunk(usize, ScanSource, ChunkId),
    /// A stripe that has several members on one node, and that no source contains. Such a stripe
    /// has less redundancy than its groups suggest, so every scan visits it.
    Crowded(StripeId),
    End,
}

/// Whether a chunk enters or leaves a tally.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum TallyChange {
    Add,
    Remove,
}

impl TallyChange {
    pub(super) fn apply<T: AddAssign + SubAssign>(self, sum: &mut T, amount: T) {
        match self {
            Self::Add => *sum += amount,
            Self::Remove => *sum -= amount,
        }
    }
}

/// A chunk to count.
pub(super) struct ChunkVisit<'a> {
    /// The state that has this version of the record.
    pub(super) state: &'a MetaState,
    pub(super) change: TallyChange,
    pub(super) position: ScanPosition,
    pub(super) id: ChunkId,
    pub(super) chunk: &'a ChunkRecord,
}

/// The order in which a scan visits the ranges of chunk ids.
///
/// A large scan splits the ids into *slices* by their first byte, and shuffles the slices. The
/// reason is that the index of a dead node still lists the chunks that have been repaired. If every
/// leader began at the lowest id, a new leader would read all chunks that its predecessor has
/// repaired before it found any work.
#[derive(Debug)]
struct SliceOrder {
    /// The lowest and the highest first byte of each slice.
    slices: Vec<(u8, u8)>,
    /// The number of the slice of each first byte.
    numbers: [usize; 256],
}

impl SliceOrder {
    fn new(size: u64, limits: ScanLimits) -> Self {
        let mut slices = vec![(0, u8::MAX)];
        let mut numbers = [0; 256];
        if size > limits.whole_chunks {
            slices = (0..=u8::MAX).map(|byte| (byte, byte)).collect();
            slices.shuffle(&mut rand::rng());
            for (number, (byte, _)) in slices.iter().enumerate() {
                numbers[usize::from(*byte)] = number;
            }
        }
        Self { slices, numbers }
    }

    /// Returns the highest id below a slice, and the highest first byte in it.
    fn bounds(&self, number: usize) -> (Option<ChunkId>, u8) {
        let (low, high) = self.slices[number];
        let mut below = ChunkId::MAX;
        below.0[0] = low.wrapping_sub(1);
        ((low > 0).then_some(below), high)
    }
}

/// The chunks that a scan covers in one snapshot of the metadata: the chunks on some nodes, the
/// chunks of some groups, and the other members of their stripes. Stripes are included as a whole,
/// because the redundancy of a member depends on all other members.
#[derive(Clone)]
pub(super) struct ScanPlan {
    state: MetaState,
    /// The selected nodes, each with what the redundancy of its chunks depends on: whether its
    /// replicas count, and whether it is responsive.
    nodes: BTreeMap<NodeId, (ReplicaClass, bool)>,
    groups: BTreeSet<ChunkGroup>,
    size: u64,
}

impl ScanPlan {
    pub(super) fn new(
        state: &MetaState,
        includes_node: impl Fn(&StorageNode) -> bool,
        includes_group: impl Fn(ChunkGroup) -> bool,
    ) -> Self {
        let summary = state.chunks().summary();
        let mut plan = Self {
            state: state.clone(),
            nodes: BTreeMap::new(),
            groups: BTreeSet::new(),
            size: summary.crowded_stripes(),
        };
        for node in state.cluster().nodes().iter() {
            if includes_node(node) {
                let condition = (node.replica_class(), node.is_responsive());
                plan.nodes.insert(node.id, condition);
                plan.size += summary.replicas_on(node.id).chunks;
            }
        }
        for (group, _, totals) in summary.groups() {
            if includes_group(group) {
                plan.groups.insert(group);
                plan.size += totals.chunks;
            }
        }
        plan
    }

    /// The number of chunks from which the scan starts. It also reads the other members of stripes.
    pub(super) fn size(&self) -> u64 {
        self.size
    }

    /// Whether an unchanged chunk record contributes the same to a tally under this plan as under
    /// `newer`.
    fn has_same_rules(&self, newer: &Self) -> bool {
        let before = self.state.chunks();
        let after = newer.state.chunks();
        let mut subvolumes = before.summary().groups().map(|(group, ..)| group.subvolume);
        self.nodes == newer.nodes
            && subvolumes.all(|id| before.replication_of(id) == after.replication_of(id))
    }

    /// Returns the position of `unit`, which is a chunk outside any stripe, or all members of a
    /// stripe. Returns `None` if the plan does not cover the unit.
    fn position(
        &self,
        order: &SliceOrder,
        unit: &[(ChunkId, ChunkRecord)],
    ) -> Option<ScanPosition> {
        let by_source = unit.iter().find_map(|(id, chunk)| {
            let source = self.source_of(chunk)?;
            let slice = order.numbers[usize::from(id.0[0])];
            Some(ScanPosition::Chunk(slice, source, *id))
        });
        by_source.or_else(|| {
            let (_, member) = unit.first()?;
            let is_crowded = self.state.chunks().stripe_of(member)?.is_crowded();
            is_crowded.then_some(ScanPosition::Crowded(member.stripe?.id))
        })
    }

    fn source_of(&self, chunk: &ChunkRecord) -> Option<ScanSource> {
        let holder = chunk
            .replicas
            .iter()
            .find(|node| self.nodes.contains_key(node));
        let group = Some(ChunkGroup::of(chunk)).filter(|group| self.groups.contains(group));
        holder
            .copied()
            .map(ScanSource::Node)
            .or(group.map(ScanSource::Group))
    }

    /// Returns the entries after `after` in the indexes of the nodes and of those groups that
    /// `includes_group` accepts. Each entry comes with its chunk, or with all members of the
    /// chunk's stripe. Several entries may lead to the same chunks. The caller counts the chunks
    /// only at the entry whose position equals the result of `position`.
    fn entries<'a>(
        &'a self,
        order: &'a SliceOrder,
        after: ScanPosition,
        includes_group: &'a GroupFilter<'a>,
    ) -> impl Iterator<Item = (ScanPosition, Vec<(ChunkId, ChunkRecord)>)> + 'a {
        let chunks = self.state.chunks();
        let nodes = self.nodes.keys().copied();
        let nodes = nodes.filter(move |node| chunks.summary().replicas_on(*node).chunks > 0);
        let groups = self.groups.iter().copied();
        let groups = groups
            .filter(move |group| includes_group(*group))
            .map(ScanSource::Group);
        let sources = nodes.map(ScanSource::Node).chain(groups);
        let ranges = (0..order.slices.len())
            .flat_map(move |slice| sources.clone().map(move |source| (slice, source)))
            .filter(move |(slice, source)| {
                ScanPosition::Chunk(*slice, *source, ChunkId::MAX) > after
            });
        let indexed = ranges.flat_map(move |(slice, source)| {
            let (mut start, last_byte) = order.bounds(slice);
            if let ScanPosition::Chunk(number, index, id) = after
                && (number, index) == (slice, source)
            {
                start = Some(id);
            }
            let records: Box<dyn Iterator<Item = (ChunkId, ChunkRecord)>> = match source {
                ScanSource::Node(node) => Box::new(chunks.records_on(node, start)),
                ScanSource::Group(group) => Box::new(chunks.records_in(group, start)),
            };
            let records = records.take_while(move |(id, _)| id.0[0] <= last_byte);
            records.map(move |(id, chunk)| {
                let unit = match chunk.stripe {
                    Some(membership) => chunks.stripe_members(membership.id),
                    None => vec![(id, chunk)],
                };
                (ScanPosition::Chunk(slice, source, id), unit)
            })
        });
        let last_stripe = match after {
            ScanPosition::Crowded(stripe) => Some(stripe),
            _ => None,
        };
        let crowded = chunks.crowded_stripes(last_stripe);
        indexed.chain(crowded.map(move |id| (ScanPosition::Crowded(id), chunks.stripe_members(id))))
    }

    fn visit(
        &self,
        change: TallyChange,
        position: ScanPosition,
        unit: &[(ChunkId, ChunkRecord)],
        count: &mut impl FnMut(&ChunkVisit<'_>),
    ) {
        for (id, chunk) in unit {
            count(&ChunkVisit {
                state: &self.state,
                change,
                position,
                id: *id,
                chunk,
            });
        }
    }
}

/// The progress of a scan. It holds a snapshot of the metadata, which keeps the store from reusing
/// pages, so it must be moved to the current state regularly. All methods read from the disk, and
/// must run on a blocking thread.
#[derive(Clone)]
pub(super) struct IncrementalScan {
    plan: ScanPlan,
    limits: ScanLimits,
    order: Arc<SliceOrder>,
    /// The chunks up to this position are in the tally.
    cursor: ScanPosition,
    reads: u64,
}

impl IncrementalScan {
    /// Returns the scan and its tally in the state of `plan`. It continues `previous` if it can,
    /// and otherwise starts over with an empty tally.
    pub(super) fn resume<T: Clone + Default>(
        previous: Option<(&Self, &T)>,
        plan: ScanPlan,
        limits: ScanLimits,
        count: impl Fn(&mut T, &ChunkVisit<'_>),
    ) -> (Self, T) {
        let followed = previous.and_then(|(scan, tally)| {
            let mut tally = tally.clone();
            let scan = scan.follow(&plan, |visit| count(&mut tally, visit))?;
            Some((scan, tally))
        });
        followed.unwrap_or_else(|| {
            let scan = Self {
                limits,
                order: Arc::new(SliceOrder::new(plan.size, limits)),
                plan,
                cursor: ScanPosition::Start,
                reads: 0,
            };
            (scan, T::default())
        })
    }

    /// Returns this scan in the state of `plan`, and passes the changes of its tally to `count`.
    /// Returns `None` without calling `count` if a new scan is necessary or cheaper.
    fn follow(&self, plan: &ScanPlan, mut count: impl FnMut(&ChunkVisit<'_>)) -> Option<Self> {
        let version = self.plan.state.chunks().summary().chunks_version();
        let changed = plan.state.chunks().summary().changed_since(version)?;
        let is_dearer = plan.size <= self.limits.whole_chunks.min(changed.len() as u64);
        if is_dearer || !self.plan.has_same_rules(plan) {
            return None;
        }
        let versions = [(&self.plan, TallyChange::Remove), (plan, TallyChange::Add)];
        let mut reads = 0;
        let mut recount = |plan: &ScanPlan, change, unit: &[(ChunkId, ChunkRecord)]| {
            let position = plan.position(&self.order, unit);
            if let Some(position) = position.filter(|position| *position <= self.cursor) {
                plan.visit(change, position, unit, &mut count);
            }
        };
        // Collect the changes first, so that all removals precede all additions. A chunk that has
        // entered or left a stripe is visited once alone and once with the stripe. If the addition
        // came first, the removal would drop the chunk from the tally's lists again.
        let mut units = [Vec::new(), Vec::new()];
        let mut stripes = BTreeSet::new();
        for id in changed.collect::<BTreeSet<ChunkId>>() {
            for ((plan, _), units) in versions.iter().zip(&mut units) {
                reads += 1;
                match plan.state.chunks().get(id) {
                    Some(ChunkRecord {
                        stripe: Some(membership),
                        ..
                    }) => drop(stripes.insert(membership.id)),
                    chunk => {
                        let chunk = chunk.filter(|chunk| plan.source_of(chunk).is_some());
                        units.extend(chunk.map(|chunk| (id, chunk)));
                    }
                }
            }
        }
        for ((plan, change), units) in versions.into_iter().zip(units) {
            units.chunks(1).for_each(|unit| recount(plan, change, unit));
            for stripe in &stripes {
                let members = plan.state.chunks().stripe_members(*stripe);
                reads += members.len() as u64;
                recount(plan, change, &members);
            }
        }
        Some(Self {
            plan: plan.clone(),
            limits: self.limits,
            order: Arc::clone(&self.order),
            cursor: self.cursor,
            reads,
        })
    }

    /// Adds more chunks to the tally, or all if there are few.
    pub(super) fn step(&mut self, count: impl FnMut(&ChunkVisit<'_>)) {
        let reads_max = if self.plan.size <= self.limits.whole_chunks {
            usize::MAX
        } else {
            self.limits.step_reads
        };
        if !self.is_complete() {
            let stop = self.walk(self.cursor, ScanPosition::End, reads_max, &|_| true, count);
            self.cursor = stop.unwrap_or(ScanPosition::End);
        }
    }

    /// Visits chunks of the tally after `after` again, with at most about `reads_max` reads.
    /// Returns the position after which to continue, which wraps around.
    pub(super) fn revisit(
        &mut self,
        after: ScanPosition,
        reads_max: usize,
        includes_group: &GroupFilter<'_>,
        visit: impl FnMut(&ChunkVisit<'_>),
    ) -> ScanPosition {
        let reads_max = reads_max.min(self.limits.step_reads);
        let stop = self.walk(after, self.cursor, reads_max, includes_group, visit);
        stop.unwrap_or(ScanPosition::Start)
    }

    /// Removes a chunk from the tally and adds it again, so that `count` can judge it by a new
    /// rule. Skips it if the tally does not have it yet, or if it is in a stripe.
    pub(super) fn recount(&self, id: ChunkId, mut count: impl FnMut(&ChunkVisit<'_>)) {
        let chunk = self.plan.state.chunks().get(id);
        let Some(chunk) = chunk.filter(|chunk| chunk.stripe.is_none()) else {
            return;
        };
        let unit = [(id, chunk)];
        let position = self.plan.position(&self.order, &unit);
        if let Some(position) = position.filter(|position| *position <= self.cursor) {
            for change in [TallyChange::Remove, TallyChange::Add] {
                self.plan.visit(change, position, &unit, &mut count);
            }
        }
    }

    /// Returns the last position that was visited, or `None` if none is left up to `last`.
    fn walk(
        &mut self,
        after: ScanPosition,
        last: ScanPosition,
        reads_max: usize,
        includes_group: &GroupFilter<'_>,
        mut visit: impl FnMut(&ChunkVisit<'_>),
    ) -> Option<ScanPosition> {
        let plan = &self.plan;
        let reads_end = self.reads.saturating_add(reads_max as u64);
        let entries = plan.entries(&self.order, after, includes_group);
        for (position, unit) in entries.take_while(|(position, _)| *position <= last) {
            if plan.position(&self.order, &unit) == Some(position) {
                plan.visit(TallyChange::Add, position, &unit, &mut visit);
            }
            self.reads += unit.len() as u64;
            if self.reads >= reads_end {
                return Some(position);
            }
        }
        None
    }

    /// Whether the tally has all chunks of the plan.
    pub(super) fn is_complete(&self) -> bool {
        self.cursor == ScanPosition::End
    }

    /// The number of chunk records that were read since the scan moved to its current snapshot.
    pub(super) fn reads(&self) -> u64 {
        self.reads
    }
}

/// The redundancy of a chunk in `group` whose replicas are all counted, and whose stripe is
/// otherwise intact.
pub(super) fn assumed_redundancy(state: &MetaState, group: ChunkGroup) -> ChunkRedundancy {
    let replicas = u32::from(group.replicas);
    let factor = || state.chunks().replication_of(group.subvolume);
    match (group.role, group.role.scheme()) {
        (ChunkRole::ReplicatedData(scheme), _) => ChunkRedundancy {
            missing: factor().saturating_sub(replicas),
            ..ChunkRedundancy::with_replicas(
                replicas.min(1) + scheme.parity(),
                scheme.equivalent_replicas(),
            )
        },
        (ChunkRole::FormerMember, _) => ChunkRedundancy::with_replicas(replicas, 1),
        (_, Some(scheme)) => {
            ChunkRedundancy::with_replicas(replicas + scheme.parity(), scheme.equivalent_replicas())
        }
        (_, None) => ChunkRedundancy::with_replicas(replicas, factor()),
    }
}

/// The versions and node states on which the result of a scan is based. They tell whether that
/// result is still valid in a later state. The default value matches no state.
#[derive(Clone, Debug, Default)]
pub(super) struct ScanBasis {
    /// `None` if there was no scan.
    chunks_version: Option<u64>,
    /// The nodes whose replicas did not count towards the replication factor, because they were
    /// dead, removed or draining.
    classes: BTreeMap<NodeId, ReplicaClass>,
    /// The `dependency_version` of each of these nodes, which changes when a chunk comes to depend
    /// on the node.
    versions: BTreeMap<NodeId, u64>,
    factors: Vec<(SubvolumeId, u32)>,
}

impl ScanBasis {
    pub(super) fn of(state: &MetaState) -> Self {
        Self {
            chunks_version: Some(state.chunks().summary().chunks_version()),
            classes: uncounted_nodes(state).collect(),
            versions: uncounted_nodes(state)
                .map(|(node, _)| (node, state.chunks().summary().dependency_version(node)))
                .collect(),
            factors: replication_factors(state).collect(),
        }
    }

    /// The basis of an estimate, which is outdated from the start.
    pub(super) fn unscanned(state: &MetaState) -> Self {
        Self {
            classes: uncounted_nodes(state).collect(),
            ..Self::default()
        }
    }

    /// Whether a replication factor differs in `state`, or the `ReplicaClass` of a node, which says
    /// whether its replicas count.
    pub(super) fn is_outdated(&self, state: &MetaState) -> bool {
        let classes = self.classes.iter().map(|(node, class)| (*node, *class));
        self.chunks_version.is_none()
            || !classes.eq(uncounted_nodes(state))
            || !self.factors.iter().copied().eq(replication_factors(state))
    }

    /// Whether no chunk record differs in `state`.
    pub(super) fn has_same_chunks(&self, state: &MetaState) -> bool {
        self.chunks_version == Some(state.chunks().summary().chunks_version())
    }

    /// Whether the node was dead or draining, and no chunk has come to depend on it since.
    pub(super) fn covers_dependents(&self, state: &MetaState, node: NodeId) -> bool {
        self.versions.get(&node) == Some(&state.chunks().summary().dependency_version(node))
    }

    /// The nodes whose replica class differs in `other`, possibly more than once.
    pub(super) fn changed_nodes<'a>(
        &'a self,
        other: &'a Self,
    ) -> impl Iterator<Item = NodeId> + 'a {
        let nodes = self.classes.keys().chain(other.classes.keys()).copied();
        nodes.filter(|node| self.classes.get(node) != other.classes.get(node))
    }
}

fn uncounted_nodes(state: &MetaState) -> impl Iterator<Item = (NodeId, ReplicaClass)> {
    state
        .cluster()
        .nodes()
        .iter()
        .map(|node| (node.id, node.replica_class()))
        .filter(|(_, class)| *class != ReplicaClass::Counted)
}

/// Returns the replication factor of the cluster, and those of the subvolumes that have their own.
pub(crate) fn replication_factors(state: &MetaState) -> impl Iterator<Item = (SubvolumeId, u32)> {
    let policies = state
        .namespace()
        .subvolumes()
        .iter()
        .filter_map(|subvolume| Some((subvolume.id, subvolume.policy.replicas?)));
    std::iter::once((SubvolumeId::NONE, state.cluster().settings().replication)).chain(policies)
}
