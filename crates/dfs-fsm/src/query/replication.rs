//! The replication factor, the erasure coding scheme and the redundancy of a chunk.
//!
//! These follow from the policy of the subvolume whose id is in the chunk's record. Clones let
//! files in different subvolumes share a chunk, so the two top bits of that id are flags, which say
//! how a shared chunk derives its policy.

use dfs_types::{
    ChunkId, NodeId, SubvolumeId,
    class::{ClassPolicy, StorageClass},
    erasure::{ERASURE_AFTER_DEFAULT_S, ErasureMode, ErasureScheme},
    layout::Replicas,
    redundancy::ChunkRedundancy,
};

use crate::{
    command::CLONED_FILES_VERSION,
    core_state::CoreState,
    records::{ChunkRecord, EarlierLayout, ReplicaClass, StorageNode, Subvolume, cloned_file},
};

/// Counts the replicas of `chunk`, and of the other members of its stripe, on the nodes that
/// `includes` accepts.
pub(crate) fn redundancy_among(
    state: &CoreState,
    chunk: &ChunkRecord,
    includes: impl Fn(&StorageNode) -> bool,
) -> ChunkRedundancy {
    let class_of = |node: NodeId| {
        let node = state.cluster().node(node);
        node.filter(|node| includes(node))
            .map_or(ReplicaClass::Lost, StorageNode::replica_class)
    };
    let is_live = |node| class_of(node) != ReplicaClass::Lost;
    let is_counted = |node| class_of(node) == ReplicaClass::Counted;
    if let Some(membership) = chunk.stripe
        && let Some(mut stripe) = state.stripe(membership.id)
    {
        // The caller may pass an earlier version of the chunk's record, whereas the stripe's record
        // lists the current replicas. Use the replicas of the given record.
        stripe.members[membership.index].replicas = chunk.replicas[..].into();
        let live = stripe.holders(is_live);
        let counted = stripe.holders(is_counted);
        if chunk.keeps_replicas() {
            let factor = factor_of(state, chunk.subvolume);
            return ChunkRedundancy::of_replicated_member(
                &live,
                &counted,
                membership.index,
                factor,
            );
        }
        return ChunkRedundancy::of_member(&live, &counted, membership.index, chunk.need());
    }
    let holders = || chunk.replicas.iter().copied();
    ChunkRedundancy::new(
        holders().filter(|node| is_live(*node)).count() as u32,
        holders().filter(|node| is_counted(*node)).count() as u32,
        match chunk.earlier_layout {
            Some(EarlierLayout::FormerMember) => 1,
            _ => factor_of(state, chunk.subvolume),
        },
    )
}

/// The nodes that hold `chunk` or another member of its stripe.
pub(crate) fn supporting_nodes(state: &CoreState, chunk: &ChunkRecord) -> Replicas {
    match chunk.stripe.and_then(|stripe| state.stripe(stripe.id)) {
        Some(stripe) => stripe.holders(|_| true).nodes(),
        None => chunk.replicas[..].into(),
    }
}

/// Set in the subvolume id of a chunk that files in several subvolumes may reference. The chunk's
/// redundancy is at least that of the cluster and of every enclosing subvolume, so that a weak
/// policy of one subvolume cannot endanger the files outside of that subvolume.
const SHARED_FLAG: u32 = 1 << 31;

/// Set together with [`SHARED_FLAG`] if the chunk was shared only between subvolumes with equal
/// policies, and `SHARED_FLAG` alone would raise the chunk's redundancy above these policies. Such
/// a *lent* chunk follows the policy of its subvolume unchanged.
const LENT_FLAG: u32 = 1 << 30;

/// The subvolume id, with flags, in the record of a lent chunk of the subvolume `id`.
fn lent_id(id: SubvolumeId) -> SubvolumeId {
    SubvolumeId(id.0 | SHARED_FLAG | LENT_FLAG)
}

/// The subvolume id, with flags, in the record of a chunk of the subvolume `id` that is shared, and
/// not lent.
fn shared_id(id: SubvolumeId) -> SubvolumeId {
    SubvolumeId(without_flag(id).0 | SHARED_FLAG)
}

/// Whether the chunks with this id have at least the redundancy of the cluster and of every
/// enclosing subvolume.
fn has_enclosing_redundancy(id: SubvolumeId) -> bool {
    id.0 & (SHARED_FLAG | LENT_FLAG) == SHARED_FLAG
}

/// The subvolume whose policy the chunks with this id follow.
pub(crate) fn governing(state: &CoreState, id: SubvolumeId) -> Option<&Subvolume> {
    state.subvolumes().lineage(without_flag(id)).next()
}

fn without_flag(id: SubvolumeId) -> SubvolumeId {
    SubvolumeId(id.0 & !(SHARED_FLAG | LENT_FLAG))
}

/// Replaces the subvolume in a chunk's subvolume id `id` by the parent of `subvolume`, and keeps
/// the flags.
fn in_parent(subvolume: &Subvolume, id: SubvolumeId) -> SubvolumeId {
    SubvolumeId(subvolume.parent.0 | id.0 & (SHARED_FLAG | LENT_FLAG))
}

/// The replication factor for `id`, which is the id of a subvolume, or the id with flags from a
/// chunk record.
pub(crate) fn factor_of(state: &CoreState, id: SubvolumeId) -> u32 {
    let cluster = state.cluster().settings().replication;
    factor_with(state, id, cluster)
}

/// Like [`factor_of`], if the factor of the cluster were `cluster`.
pub(crate) fn factor_with(state: &CoreState, id: SubvolumeId, cluster: u32) -> u32 {
    let lineage = state.subvolumes().lineage(without_flag(id));
    let mut factors = lineage.filter_map(|subvolume| subvolume.policy.replicas);
    if has_enclosing_redundancy(id) {
        factors.fold(cluster, u32::max)
    } else {
        factors.next().unwrap_or(cluster)
    }
}

/// The scheme of cold chunks, for the same ids as [`factor_of`]; `None` if they stay replicated.
pub(crate) fn scheme_of(state: &CoreState, id: SubvolumeId) -> Option<ErasureScheme> {
    let Some(subvolume) = governing(state, id) else {
        let cluster = state.cluster().header().erasure;
        return cluster.mode.and_then(ErasureMode::scheme);
    };
    let parent = in_parent(subvolume, id);
    let inherited = scheme_of(state, parent);
    match subvolume.policy.erasure.mode {
        Some(ErasureMode::On(scheme))
            if has_enclosing_redundancy(id)
                && scheme.equivalent_replicas()
                    < assured_replicas(factor_of(state, parent), inherited) =>
        {
            inherited
        }
        Some(mode) => mode.scheme(),
        None => inherited,
    }
}

/// The age in seconds at which a chunk is cold, for the same ids as [`factor_of`].
pub(crate) fn erasure_after_s(state: &CoreState, id: SubvolumeId) -> u32 {
    let policy = state.subvolumes().policy_of(without_flag(id));
    policy
        .erasure
        .after_s
        .or(state.cluster().header().erasure.after_s)
        .unwrap_or(ERASURE_AFTER_DEFAULT_S)
}

/// The storage classes in effect, for the same ids as [`factor_of`].
pub(crate) fn classes_of(state: &CoreState, id: SubvolumeId) -> ClassPolicy {
    let policy = state.subvolumes().policy_of(without_flag(id));
    policy.classes.inheriting(state.cluster().header().classes)
}

/// The redundancy that a chunk has both while it is replicated and after it is erasure coded, as an
/// equivalent number of replicas.
fn assured_replicas(factor: u32, scheme: Option<ErasureScheme>) -> u32 {
    scheme.map_or(factor, |scheme| factor.min(scheme.equivalent_replicas()))
}

/// Everything that a policy determines about the storage of a chunk. Settings without an effect are
/// left out, so that a difference in them does not make the leader copy a file's data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct StoragePolicy {
    factor: u32,
    scheme: Option<ErasureScheme>,
    erasure_after_s: Option<u32>,
    class: Option<StorageClass>,
    final_class: Option<StorageClass>,
    moves_after_s: Option<u32>,
}

impl StoragePolicy {
    /// The policy for the same ids as [`factor_of`].
    pub(crate) fn of(state: &CoreState, id: SubvolumeId) -> Self {
        let scheme = scheme_of(state, id);
        let classes = classes_of(state, id);
        Self {
            factor: factor_of(state, id),
            scheme,
            erasure_after_s: scheme.map(|_| erasure_after_s(state, id)),
            class: classes.class,
            final_class: classes.final_class(),
            moves_after_s: classes.moves_after_s(),
        }
    }

    /// A key for comparing the redundancy of policies: the result of [`assured_replicas`], and then
    /// the replication factor.
    pub(crate) fn strength(self) -> (u32, u32) {
        (assured_replicas(self.factor, self.scheme), self.factor)
    }
}

/// How the policy of a chunk relates to that of a file which references it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PolicyFit {
    /// The chunk belongs to the file's subvolume, and follows every change of its policy.
    Own,
    /// The chunk is shared or belongs to another subvolume, but the policies are equal for now.
    Equal,
    /// The policies differ, and that of the chunk tolerates at least as many failures.
    Different,
    /// The policy of the chunk tolerates fewer failures.
    Weaker,
}

impl PolicyFit {
    /// Whether the file needs its own copy of the data.
    #[must_use]
    pub fn needs_copy(self) -> bool {
        matches!(self, Self::Different | Self::Weaker)
    }
}

/// Compares the policy of the chunk `id` with that of a file in `subvolume`.
pub(crate) fn fit(
    state: &CoreState,
    id: ChunkId,
    chunk: &ChunkRecord,
    subvolume: SubvolumeId,
) -> PolicyFit {
    // The placeholder for the data that a mirror lacks has no bytes to copy.
    if id == ChunkId::LOST || is_own(state, chunk.subvolume, subvolume) {
        return PolicyFit::Own;
    }
    let followed = StoragePolicy::of(state, chunk.subvolume);
    let wanted = StoragePolicy::of(state, subvolume);
    if followed == wanted {
        PolicyFit::Equal
    } else if followed.strength() < wanted.strength() {
        PolicyFit::Weaker
    } else {
        PolicyFit::Different
    }
}

/// Whether `chunk` is shared, and has less redundancy than a file in `subvolume` requires. A chunk
/// that is not shared never counts as too weak. When its file joins a new subvolume, the chunk
/// takes that subvolume's policy, also for the versions of the file in earlier snapshots.
pub(crate) fn is_too_weak(state: &CoreState, chunk: &ChunkRecord, subvolume: SubvolumeId) -> bool {
    let strength = |id| StoragePolicy::of(state, id).strength();
    is_shared(chunk.subvolume) && strength(chunk.subvolume) < strength(subvolume)
}

/// Whether the chunks with this id may be [too weak](is_too_weak) for one of their files, because a
/// policy has changed and the leader's sweep over all files (see `query::policy_sweep`) has not
/// ended. Until then they must keep the redundancy that they have: after `mv /a/f /b`, lowering the
/// policy of `/a` would otherwise delete replicas that `/b` still requires.
pub(crate) fn is_policy_in_doubt(state: &CoreState, id: SubvolumeId) -> bool {
    is_shared(id) && cloned_file::header(state.tables()).may_have_weak_chunks()
}

/// Whether the id in a chunk record has the flag for chunks that several subvolumes may reference.
pub(crate) fn is_shared(id: SubvolumeId) -> bool {
    id.0 & SHARED_FLAG != 0
}

fn is_own(state: &CoreState, chunk: SubvolumeId, file: SubvolumeId) -> bool {
    let subvolumes = state.subvolumes();
    !is_shared(chunk) && subvolumes.resolve(chunk) == subvolumes.resolve(file)
}

/// Whether the state machine maintains the list of cloned files; see `update::cloned_files`.
pub(crate) fn lists_cloned_files(state: &CoreState) -> bool {
    state.cluster().header().feature_version >= CLONED_FILES_VERSION
}

/// Whether the files in `current` and in `joining` have the same policy, but [`SHARED_FLAG`] would
/// give their shared chunk a stronger policy. The chunk would then fit neither file, and the data
/// of both would have to be copied.
fn is_equal_only_without_flag(
    state: &CoreState,
    current: SubvolumeId,
    joining: SubvolumeId,
) -> bool {
    let policy = StoragePolicy::of(state, current);
    policy == StoragePolicy::of(state, joining)
        && policy != StoragePolicy::of(state, shared_id(current))
}

/// Returns the new subvolume id for a chunk with the id `current`, when a file in the subvolume
/// `joining` references the chunk too. The chunk follows the policy that tolerates more failures.
/// If `joining` is nested in `current`, that is `joining`, because a shared chunk also has the
/// redundancy of all enclosing subvolumes. If the two policies are equal, and that additional
/// redundancy would exceed both, the chunk is lent instead (see [`LENT_FLAG`]).
pub(crate) fn share(state: &CoreState, current: SubvolumeId, joining: SubvolumeId) -> SubvolumeId {
    if lists_cloned_files(state) {
        if is_own(state, current, joining) {
            return current;
        }
        if is_equal_only_without_flag(state, current, joining) {
            return lent_id(current);
        }
    }
    let subvolumes = state.subvolumes();
    let is_nested = subvolumes.is_within(joining, subvolumes.resolve(without_flag(current)));
    let current = shared_id(current);
    let joining = shared_id(joining);
    let strength = |id| StoragePolicy::of(state, id).strength();
    if !is_nested && strength(current) >= strength(joining) {
        current
    } else {
        joining
    }
}

/// The number of durable replicas that a new chunk of a subvolume needs.
pub(crate) fn write_quorum_in(state: &CoreState, id: SubvolumeId) -> u32 {
    state
        .cluster()
        .settings()
        .write_quorum
        .min(factor_of(state, id))
}
