//! The chunks that a scan visits, and the state that its result is valid for.

use std::collections::{BTreeMap, BTreeSet};

use dfs_fsm::{ChunkGroup, ChunkRecord, ChunkRole, MetaState, ReplicaClass, StorageNode};
use dfs_types::{ChunkId, NodeId, SubvolumeId, redundancy::ChunkRedundancy};

/// The chunks on some nodes, the chunks of some groups, and the stripes of all these. The members of
/// a stripe have their redundancy in common.
pub(super) struct ScanPlan {
    nodes: BTreeSet<NodeId>,
    groups: BTreeSet<ChunkGroup>,
    size: u64,
}

impl ScanPlan {
    pub(super) fn new(
        state: &MetaState,
        includes_node: impl Fn(&StorageNode) -> bool,
        includes_group: impl Fn(ChunkGroup) -> bool,
    ) -> Self {
        let mut plan = Self {
            nodes: BTreeSet::new(),
            groups: BTreeSet::new(),
            size: state.chunks().summary().crowded_stripes(),
        };
        for node in state
            .cluster()
            .nodes()
            .iter()
            .filter(|node| includes_node(node))
        {
            let replicas = state.chunks().summary().replicas_on(node.id).chunks;
            if replicas > 0 {
                plan.nodes.insert(node.id);
                plan.size += replicas;
            }
        }
        for (group, _, totals) in state.chunks().summary().groups() {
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

    /// Calls `visit` once for each chunk.
    pub(super) fn run(&self, state: &MetaState, mut visit: impl FnMut(ChunkId, &ChunkRecord)) {
        let mut visit_with_stripe = |id: ChunkId, chunk: ChunkRecord| {
            let Some(membership) = chunk.stripe else {
                return visit(id, &chunk);
            };
            // A stripe is visited in the turn of its first selected member.
            let members = state.chunks().stripe_members(membership.id);
            let mut earlier = members.iter().take(membership.index);
            if !earlier.any(|(_, member)| self.selects(member)) {
                members.iter().for_each(|(id, member)| visit(*id, member));
            }
        };
        for node in &self.nodes {
            for (id, chunk) in state.chunks().records_on(*node, None) {
                if self.first_holder(&chunk) == Some(*node) {
                    visit_with_stripe(id, chunk);
                }
            }
        }
        for group in &self.groups {
            for (id, chunk) in state.chunks().records_in(*group) {
                if self.first_holder(&chunk).is_none() {
                    visit_with_stripe(id, chunk);
                }
            }
        }
        for stripe in state.chunks().crowded_stripes() {
            let members = state.chunks().stripe_members(stripe);
            if !members.iter().any(|(_, member)| self.selects(member)) {
                members.iter().for_each(|(id, member)| visit(*id, member));
            }
        }
    }

    fn selects(&self, chunk: &ChunkRecord) -> bool {
        self.first_holder(chunk).is_some() || self.groups.contains(&ChunkGroup::of(chunk))
    }

    /// The node in whose turn a chunk is visited.
    fn first_holder(&self, chunk: &ChunkRecord) -> Option<NodeId> {
        let mut holders = chunk.replicas.iter().copied();
        holders.find(|node| self.nodes.contains(node))
    }
}

/// The redundancy of a chunk in `group` whose replicas are all counted, and whose stripe is otherwise
/// intact.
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

/// The inputs of a scan. The default matches no state.
#[derive(Debug, Default)]
pub(super) struct ScanBasis {
    /// `None` if there was no scan.
    chunks_version: Option<u64>,
    /// The id of the newest event, which orders the changes of nodes.
    newest_event: u64,
    /// The nodes whose replicas were not counted.
    classes: BTreeMap<NodeId, ReplicaClass>,
    /// The dependency versions of these nodes.
    versions: BTreeMap<NodeId, u64>,
    factors: Vec<(SubvolumeId, u32)>,
}

impl ScanBasis {
    pub(super) fn of(state: &MetaState) -> Self {
        Self {
            chunks_version: Some(state.chunks().summary().chunks_version()),
            newest_event: state.cluster().events().last_seq(),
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

    /// Whether a replica class or a replication factor differs in `state`.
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

    pub(super) fn is_older_than(&self, other: &Self) -> bool {
        (self.chunks_version, self.newest_event) < (other.chunks_version, other.newest_event)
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

/// The factor of the cluster, and those of the subvolumes that have their own.
fn replication_factors(state: &MetaState) -> impl Iterator<Item = (SubvolumeId, u32)> {
    let policies = state
        .namespace()
        .subvolumes()
        .iter()
        .filter_map(|subvolume| Some((subvolume.id, subvolume.policy.replicas?)));
    std::iter::once((SubvolumeId::NONE, state.cluster().settings().replication)).chain(policies)
}
