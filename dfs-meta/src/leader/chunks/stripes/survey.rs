//! Finds the work for erasure coding: the replicated chunks that should form stripes, and the
//! stripes that should be repacked or converted back to replicas. The survey changes nothing: the
//! caller passes the metadata, the nodes and the time.
//!
//! A chunk is *warm* until it reaches the age at which its policy encodes it, and then *cold*. A
//! deleted member stays in its stripe, because decoding needs it. *Repacking* frees that space by
//! combining the *needed* members of such stripes, whose content is still referenced, into new
//! stripes.
//!
//! The metadata indexes the chunks in *groups* by subvolume, role and number of replicas. A survey
//! reads only the groups that may need work, and stops once it has found enough. The next survey
//! continues there, so that the chunks without work are read once per pass, and work that keeps
//! failing cannot hide the rest.
//!
//! The chunks of a stripe have one policy and about the same length, because each parity chunk is
//! as long as the longest data chunk. They come from one file where possible, so that they are
//! deleted together.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use dfs_fsm::{ChunkGroup, ChunkRecord, ChunkRole, ChunkUsage, MetaState, ReplicaClass};
use dfs_types::{
    ChunkId, InodeId, StripeId, SubvolumeId, class::StorageClass, erasure::ErasureScheme,
    redundancy::MemberNeed, text::pluralize, units::HumanDuration,
};
use rand::{SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

use super::domains::{check_topology, data_count_max, restrict_to};
use crate::leader::{
    chunks::{placement::candidate::Candidate, repair::planner::responsive},
    whole_seconds,
};

/// Number of stripes to create, to repack and to convert back, at which a survey stops
/// looking for more of that kind.
const STRIPES_MAX: usize = 2048;
/// Seconds for which a new chunk with too few replicas is not encoded, because its last replica is
/// probably still being written.
const REPLICATION_TIME_S: u32 = 10;
/// Seconds for which cold chunks that do not fill a stripe wait for more chunks, before they form a
/// short stripe.
pub(super) const SETTLE_TIME_S: u32 = 3;
/// A stripe is repacked once it takes 1/N more space than its needed members would take in full
/// stripes. With the schemes 4+2 and 6+3, data thus takes at most 1.72 times its size.
const REPACK_DIVISOR: usize = 7;
const SECOND_NS: i64 = 1_000_000_000;

/// Work that takes one job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StripeTask {
    /// Form a stripe of `chunks`, which are replicated or are the needed members of `replaces`.
    Encode {
        scheme: ErasureScheme,
        chunks: Vec<ChunkId>,
        replaces: Vec<StripeId>,
    },
    /// Replicate the data of a stripe that no longer matches its policy.
    Replicate(StripeId),
}

/// How chunks of the same `ChunkClass` are combined into stripes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ChunkGrouping {
    #[default]
    ByFile,
    /// At random. In a full cluster, a stripe fits only if the replicas that it replaces are on
    /// enough different nodes, and the replicas of one file often are not.
    Random,
}

/// What chunks must have in common to share a stripe. This is unrelated to storage classes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ChunkClass {
    subvolume: SubvolumeId,
    scheme: ErasureScheme,
    size: u32,
    /// Whether a linked file or a snapshot references the chunk. Chunks in the trash get separate
    /// stripes, because they will be deleted much sooner.
    is_retained: bool,
}

impl ChunkClass {
    fn new(metadata: &MetaState, scheme: ErasureScheme, chunk: &ChunkRecord) -> Self {
        let subvolume = metadata.chunks().subvolume_of_group(ChunkGroup::of(chunk));
        Self {
            subvolume: subvolume.map_or(SubvolumeId::NONE, |subvolume| subvolume.id),
            scheme,
            size: size_class(chunk.length),
            is_retained: chunk.is_retained(),
        }
    }
}

/// Divides lengths into four classes per power of two, each of which ends at a round number.
fn size_class(length: u32) -> u32 {
    let last = length.saturating_sub(1).max(4);
    let exponent = last.ilog2();
    exponent * 4 + (last >> (exponent - 2)) % 4
}

/// The replicated chunks of one `ChunkClass` that are not in a task yet.
#[derive(Default)]
struct ChunkPool {
    /// The cold chunks, which are too few to fill a stripe.
    cold: Vec<ChunkId>,
    warm: usize,
    /// When the oldest of the warm chunks was committed and when it becomes cold, in seconds.
    oldest_warm: Option<(u32, u32)>,
    /// When the newest cold chunk was committed and when it became cold, in seconds.
    newest_cold: (u32, u32),
}

/// A stripe that takes too much space for its needed members.
struct SparseStripe {
    id: StripeId,
    needed: Vec<ChunkId>,
    members: usize,
    /// Whether the stripe has lost too many members to be decoded. It then protects nothing, so any
    /// replacement is better.
    is_broken: bool,
}

/// The work that erasure coding has to do at one instant. The default is empty and matches no
/// state.
#[derive(Debug, Default)]
pub(super) struct StripeSurvey {
    /// The state that was surveyed: the version of the chunk records, and the id of the newest
    /// event, which changes with the nodes and the subvolumes.
    basis: Option<(u64, u64)>,
    /// Cluster time in nanoseconds.
    started_ns: i64,
    tasks: Vec<StripeTask>,
    /// Why some chunks cannot be encoded with the nodes that are in service.
    blocked: Option<String>,
    /// The earliest `oldest_warm` of the [`ChunkPool`]s with at least two chunks, which is enough
    /// for a short stripe. A pool without warm chunks counts with its newest cold chunk while it
    /// waits for [`SETTLE_TIME_S`].
    oldest_warm: Option<(u32, u32)>,
    /// The earliest time in seconds at which any warm chunk becomes cold.
    next_change_s: Option<u32>,
    records: u64,
    /// Where the survey has stopped in each group that it has not read to the end.
    cursors: BTreeMap<ChunkGroup, ChunkId>,
}

impl StripeSurvey {
    /// The number of chunks from which a complete survey of `metadata` starts.
    pub(super) fn size(metadata: &MetaState) -> u64 {
        let groups = metadata.chunks().summary().groups();
        let selected = groups.filter(|(group, ..)| may_need_work(metadata, *group));
        selected.map(|(_, _, totals)| totals.chunks).sum()
    }

    /// Surveys `metadata` at the cluster time `now_ns`, from where this survey has stopped. It
    /// reads from the disk, so it must run on a blocking thread.
    pub(super) fn next(
        &self,
        metadata: &MetaState,
        candidates: &[Candidate],
        grouping: ChunkGrouping,
        now_ns: i64,
        seed: u64,
    ) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut groups: Vec<ChunkGroup> = metadata
            .chunks()
            .summary()
            .groups()
            .map(|(group, ..)| group)
            .collect();
        groups.dedup();
        groups.retain(|group| may_need_work(metadata, *group));
        groups.shuffle(&mut rng);
        let mut surveyor = Surveyor {
            metadata,
            candidates,
            now_s: whole_seconds(now_ns),
            survey: Self {
                basis: Some(basis_of(metadata)),
                started_ns: now_ns,
                ..Self::default()
            },
            placeable: BTreeMap::new(),
            capacities: BTreeMap::new(),
            pools: BTreeMap::new(),
            sparse: BTreeMap::new(),
            sparse_count: 0,
            mismatched: Vec::new(),
            listed: BTreeSet::new(),
        };
        for group in groups {
            let first = self.cursors.get(&group).copied().unwrap_or(ChunkId::MIN);
            match group.role {
                ChunkRole::Large => surveyor.visit_replicated(group, first),
                _ => surveyor.visit_members(group, first),
            }
        }
        if grouping == ChunkGrouping::Random {
            surveyor.mix_chunks(&mut rng);
        }
        surveyor.finish()
    }

    pub(super) fn tasks(&self) -> &[StripeTask] {
        &self.tasks
    }

    /// Returns the cluster time at which the survey started; `None` if it stopped before it had
    /// found all work.
    pub(super) fn complete_as_of_ns(&self) -> Option<i64> {
        (self.tasks.len() < STRIPES_MAX).then_some(self.started_ns)
    }

    /// Returns the number of records that the survey has read, less an allowance for each task that
    /// it has found.
    pub(super) fn idle_records(&self) -> u64 {
        let stripes = self.tasks.len() as u64;
        let per_stripe = 4 * u64::from(ErasureScheme::DATA_MAX);
        self.records.saturating_sub(stripes * per_stripe)
    }

    /// Whether there is nothing to do, and a survey of `metadata` at `now_ns` would find the same.
    pub(super) fn is_final(&self, metadata: &MetaState, now_ns: i64) -> bool {
        self.basis == Some(basis_of(metadata))
            && self.tasks.is_empty()
            && self
                .next_change_s
                .is_none_or(|at_s| now_ns < i64::from(at_s) * SECOND_NS)
    }

    /// Whether the survey has seen all chunks of `metadata` that were committed before `before_ns`.
    pub(super) fn covers(&self, metadata: &MetaState, before_ns: i64) -> bool {
        self.basis == Some(basis_of(metadata)) || self.started_ns >= before_ns
    }

    /// Describes the work that is due; `None` if there is none.
    pub(super) fn describe_work(&self) -> Option<String> {
        let stripes = self.tasks.len();
        let bound = if stripes >= STRIPES_MAX {
            "at least "
        } else {
            ""
        };
        (stripes > 0).then(|| format!("{bound}{} to convert", pluralize(stripes as u64, "stripe")))
    }

    /// Describes why chunks that were committed before `before_ns` must wait; `None` if none does.
    pub(super) fn describe_delay(&self, before_ns: i64) -> Option<String> {
        self.blocked.clone().or_else(|| {
            let (written_s, cold_s) = self.oldest_warm?;
            let wait_s = (i64::from(cold_s) - self.started_ns / SECOND_NS).max(1);
            let wait = HumanDuration(Duration::from_secs(wait_s.unsigned_abs()));
            (i64::from(written_s) <= before_ns / SECOND_NS)
                .then(|| format!("chunks are too new; the next one is cold in {wait}"))
        })
    }
}

fn basis_of(metadata: &MetaState) -> (u64, u64) {
    (
        metadata.chunks().summary().chunks_version(),
        metadata.cluster().events().last_seq(),
    )
}

fn may_need_work(metadata: &MetaState, group: ChunkGroup) -> bool {
    if metadata.chunks().is_policy_in_doubt(group.subvolume) {
        return false;
    }
    let policy = || metadata.chunks().erasure_scheme_of(group.subvolume);
    match group.role {
        ChunkRole::Small | ChunkRole::Parity(_) | ChunkRole::FormerMember => false,
        ChunkRole::Large => policy().is_some(),
        ChunkRole::Data(scheme) | ChunkRole::ReplicatedData(scheme) => policy() != Some(scheme),
        ChunkRole::Dead(_) | ChunkRole::ShortParity(_) => true,
    }
}

/// The scheme of a stripe, and the storage class of its members.
type StripeTarget = (ErasureScheme, Option<StorageClass>);

fn target_of(metadata: &MetaState, scheme: ErasureScheme, subvolume: SubvolumeId) -> StripeTarget {
    (
        scheme,
        metadata.chunks().classes_of(subvolume).final_class(),
    )
}

/// A survey in progress.
struct Surveyor<'a> {
    metadata: &'a MetaState,
    candidates: &'a [Candidate],
    now_s: u32,
    survey: StripeSurvey,
    placeable: BTreeMap<StripeTarget, bool>,
    /// The results of [`data_count_max`].
    capacities: BTreeMap<StripeTarget, usize>,
    pools: BTreeMap<ChunkClass, ChunkPool>,
    sparse: BTreeMap<ChunkClass, Vec<SparseStripe>>,
    sparse_count: usize,
    mismatched: Vec<StripeId>,
    /// The stripes in `sparse` and `mismatched`.
    listed: BTreeSet<StripeId>,
}

impl Surveyor<'_> {
    fn is_placeable(&mut self, scheme: ErasureScheme, subvolume: SubvolumeId) -> bool {
        let target @ (_, class) = target_of(self.metadata, scheme, subvolume);
        *self.placeable.entry(target).or_insert_with(|| {
            let Err(reason) = check_topology(&restrict_to(self.candidates, class), scheme) else {
                return true;
            };
            self.survey.blocked = Some(match class {
                Some(class) => format!("on the class {class}, {reason}"),
                None => reason,
            });
            false
        })
    }

    fn visit_replicated(&mut self, group: ChunkGroup, first: ChunkId) {
        let metadata = self.metadata;
        let Some(scheme) = metadata.chunks().erasure_scheme_of(group.subvolume) else {
            return;
        };
        if !self.is_placeable(scheme, group.subvolume) {
            return;
        }
        let mut after_s = metadata.chunks().erasure_after_s(group.subvolume);
        // Stripes are created on the cold storage class. Encoding a chunk before the policy moves
        // it there would take new data off the hot class too early.
        let classes = metadata.chunks().classes_of(group.subvolume);
        after_s = after_s.max(classes.moves_after_s().unwrap_or(0));
        if u32::from(group.replicas) < metadata.chunks().replication_of(group.subvolume) {
            after_s = after_s.max(REPLICATION_TIME_S);
        }
        let mut file: Option<InodeId> = None;
        let mut of_file: BTreeMap<ChunkClass, Vec<ChunkId>> = BTreeMap::new();
        for (id, chunk) in metadata.chunks().records_around(group, first) {
            if self.survey.tasks.len() >= STRIPES_MAX {
                self.survey.cursors.insert(group, id);
                return;
            }
            self.survey.records += 1;
            if matches!(
                chunk.usage(),
                ChunkUsage::Garbage | ChunkUsage::Unreferenced
            ) || responsive(metadata, &chunk.replicas).is_empty()
            {
                continue;
            }
            let class = ChunkClass::new(metadata, scheme, &chunk);
            let written_s = chunk.written_s.unwrap_or(0);
            let cold_s = written_s.saturating_add(after_s);
            let pool = self.pools.entry(class).or_default();
            if after_s > 0 && cold_s > self.now_s {
                pool.warm += 1;
                keep_lowest(&mut pool.oldest_warm, (written_s, cold_s));
                keep_lowest(&mut self.survey.next_change_s, cold_s);
                continue;
            }
            pool.newest_cold = pool.newest_cold.max((written_s, cold_s));
            if file.replace(id.ino()) != Some(id.ino()) {
                self.pool_leftovers(&mut of_file);
            }
            let chunks = of_file.entry(class).or_default();
            add_to_stripe(&mut self.survey.tasks, scheme, chunks, id);
        }
        self.pool_leftovers(&mut of_file);
    }

    /// Combines the chunks that fill no stripe of their own file with those of other files.
    fn pool_leftovers(&mut self, of_file: &mut BTreeMap<ChunkClass, Vec<ChunkId>>) {
        for (class, chunks) in std::mem::take(of_file) {
            let pool = self.pools.entry(class).or_default();
            for id in chunks {
                add_to_stripe(&mut self.survey.tasks, class.scheme, &mut pool.cold, id);
            }
        }
    }

    fn visit_members(&mut self, group: ChunkGroup, first: ChunkId) {
        for (id, chunk) in self.metadata.chunks().records_around(group, first) {
            let found = match group.role {
                ChunkRole::Data(_) | ChunkRole::ReplicatedData(_) => self.mismatched.len(),
                _ => self.sparse_count,
            };
            if found >= STRIPES_MAX {
                self.survey.cursors.insert(group, id);
                return;
            }
            self.survey.records += 1;
            if let Some(membership) = chunk.stripe
                && !self.listed.contains(&membership.id)
                && self.classify(membership.id, membership.scheme)
            {
                self.listed.insert(membership.id);
            }
        }
    }

    /// Lists a stripe for the work that it needs. Returns `false` if it needs none, or cannot get
    /// it.
    fn classify(&mut self, id: StripeId, scheme: ErasureScheme) -> bool {
        let metadata = self.metadata;
        let members = metadata.chunks().stripe_members(id);
        self.survey.records += members.len() as u64;
        let needed: Vec<&(ChunkId, ChunkRecord)> = members
            .iter()
            .filter(|(_, chunk)| chunk.need() == MemberNeed::Content)
            .collect();
        let Some((_, longest)) = needed.iter().max_by_key(|(_, chunk)| chunk.length) else {
            // No member is needed any more: the last one was deleted while garbage collection was
            // halted. A `Replicate` task has nothing to copy then, and just removes the stripe.
            self.mismatched.push(id);
            return true;
        };
        let is_readable = |chunk: &ChunkRecord| !responsive(metadata, &chunk.replicas).is_empty();
        let data_count = members.len() - scheme.parity() as usize;
        let readable = members.iter().filter(|(_, chunk)| is_readable(chunk));
        let are_available =
            readable.count() >= data_count || needed.iter().all(|(_, chunk)| is_readable(chunk));
        let policies = needed
            .iter()
            .map(|(_, chunk)| metadata.chunks().erasure_scheme_of(chunk.subvolume));
        if let Some(policy) = policies.into_iter().find(|policy| *policy != Some(scheme)) {
            let is_possible = are_available
                && policy.is_none_or(|policy| self.is_placeable(policy, longest.subvolume))
                && self.mismatched.len() < STRIPES_MAX;
            self.mismatched.extend(is_possible.then_some(id));
            return is_possible;
        }
        let is_live = |node| metadata.cluster().nodes().replica_class(node) != ReplicaClass::Lost;
        let stripe = metadata.chunks().stripe_of(longest);
        let is_broken = stripe.is_some_and(|stripe| !stripe.holders(is_live).is_decodable());
        let is_sparse = members.len() * scheme.data() as usize * REPACK_DIVISOR
            > needed.len() * scheme.width() as usize * (REPACK_DIVISOR + 1);
        if !(is_sparse || is_broken) || !are_available {
            return false;
        }
        let target = target_of(metadata, scheme, longest.subvolume);
        let capacity = *self
            .capacities
            .entry(target)
            .or_insert_with(|| data_count_max(&restrict_to(self.candidates, target.1), scheme));
        if needed.len() > capacity && !self.is_placeable(scheme, longest.subvolume) {
            return false;
        }
        let class = ChunkClass::new(metadata, scheme, longest);
        let of_class = self.sparse.entry(class).or_default();
        // A short stripe whose members are all needed gains nothing from being repacked alone, so
        // it counts as work only together with another stripe.
        let is_work = needed.len() < data_count || is_broken || !of_class.is_empty();
        self.sparse_count += usize::from(is_work);
        of_class.push(SparseStripe {
            id,
            needed: needed.iter().map(|(id, _)| *id).collect(),
            members: members.len(),
            is_broken,
        });
        true
    }

    /// Exchanges the chunks of the new stripes at random, within their classes.
    fn mix_chunks(&mut self, rng: &mut StdRng) {
        let metadata = self.metadata;
        let mut slots: BTreeMap<ChunkClass, Vec<&mut ChunkId>> = BTreeMap::new();
        for task in &mut self.survey.tasks {
            if let StripeTask::Encode { scheme, chunks, .. } = task
                && let Some(first) = metadata.chunks().get(chunks[0])
            {
                let class = ChunkClass::new(metadata, *scheme, &first);
                slots.entry(class).or_default().extend(chunks);
            }
        }
        for slots in slots.into_values() {
            let mut ids: Vec<ChunkId> = slots.iter().map(|slot| **slot).collect();
            ids.shuffle(rng);
            slots.into_iter().zip(ids).for_each(|(slot, id)| *slot = id);
        }
    }

    fn finish(self) -> StripeSurvey {
        let mut survey = self.survey;
        // A survey that has stopped early has not seen the chunks that would fill the pools.
        let is_complete = survey.tasks.len() < STRIPES_MAX;
        for (class, pool) in self.pools {
            // A single chunk would gain nothing from a stripe.
            if pool.cold.len() + pool.warm < 2 {
                continue;
            }
            let (written_s, cold_s) = pool.newest_cold;
            let settled_s = cold_s.saturating_add(SETTLE_TIME_S);
            if let Some(oldest) = pool.oldest_warm {
                keep_lowest(&mut survey.oldest_warm, oldest);
            } else if settled_s > self.now_s {
                keep_lowest(&mut survey.oldest_warm, (written_s, settled_s));
                keep_lowest(&mut survey.next_change_s, settled_s);
            } else if is_complete {
                survey.tasks.push(StripeTask::Encode {
                    scheme: class.scheme,
                    chunks: pool.cold,
                    replaces: Vec::new(),
                });
            }
        }
        // Replicas take more space than stripes, and a change of the scheme converts each stripe to
        // replicas first. To bound the extra space, stripes are converted back only as far as the
        // encoding tasks leave room in `STRIPES_MAX`.
        let replicated = self.mismatched.into_iter().map(StripeTask::Replicate);
        let replicated: Vec<_> = replicated
            .take(STRIPES_MAX.saturating_sub(survey.tasks.len()))
            .collect();
        for (class, stripes) in self.sparse {
            let capacity =
                self.capacities[&target_of(self.metadata, class.scheme, class.subvolume)];
            survey.tasks.extend(repack(class.scheme, capacity, stripes));
        }
        survey.tasks.extend(replicated);
        survey
    }
}

fn keep_lowest<T: Ord>(lowest: &mut Option<T>, value: T) {
    if lowest.as_ref().is_none_or(|lowest| value < *lowest) {
        *lowest = Some(value);
    }
}

/// Adds `id` to `chunks`, and turns them into a task once they fill a stripe.
fn add_to_stripe(
    tasks: &mut Vec<StripeTask>,
    scheme: ErasureScheme,
    chunks: &mut Vec<ChunkId>,
    id: ChunkId,
) {
    chunks.push(id);
    if chunks.len() == scheme.data() as usize {
        tasks.push(StripeTask::Encode {
            scheme,
            chunks: std::mem::take(chunks),
            replaces: Vec::new(),
        });
    }
}

/// Packs the needed members of `stripes` into new stripes of at most `capacity` data chunks, with
/// the first-fit decreasing heuristic for bin packing. All needed members of an old stripe go into
/// the same new stripe, so that one command replaces the old stripe, and every job frees space. The
/// tasks that free the most come first.
fn repack(
    scheme: ErasureScheme,
    capacity: usize,
    mut stripes: Vec<SparseStripe>,
) -> Vec<StripeTask> {
    stripes.sort_by_key(|stripe| stripe.needed.len());
    let mut tasks = Vec::new();
    while let Some(largest) = stripes.pop() {
        let mut room = capacity - largest.needed.len();
        let mut bin = vec![largest];
        while let Some(at) = stripes
            .partition_point(|s| s.needed.len() <= room)
            .checked_sub(1)
        {
            let stripe = stripes.remove(at);
            room -= stripe.needed.len();
            bin.push(stripe);
        }
        let before: usize = bin.iter().map(|stripe| stripe.members).sum();
        let freed = before - (capacity - room + scheme.parity() as usize);
        if freed > 0 || bin.iter().any(|stripe| stripe.is_broken) {
            let task = StripeTask::Encode {
                scheme,
                replaces: bin.iter().map(|stripe| stripe.id).collect(),
                chunks: bin.into_iter().flat_map(|stripe| stripe.needed).collect(),
            };
            tasks.push((Reverse(freed), task));
        }
    }
    tasks.sort_by_key(|(freed, _)| *freed);
    tasks.into_iter().map(|(_, task)| task).collect()
}
