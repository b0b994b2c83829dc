//! The replication factor and the redundancy of a chunk.

use dfs_common::{SubvolumeId, redundancy::ChunkRedundancy};

use crate::{
    core_state::CoreState,
    records::{ChunkRecord, ReplicaClass, StorageNode, Subvolume},
};

/// Counts the replicas of `chunk` on the nodes that `includes` accepts.
pub(crate) fn redundancy_among(
    state: &CoreState,
    chunk: &ChunkRecord,
    includes: impl Fn(&StorageNode) -> bool,
) -> ChunkRedundancy {
    let mut redundancy = ChunkRedundancy::with_replicas(0, factor_of(state, chunk.subvolume));
    let nodes = state.cluster().nodes();
    let holders = chunk.replicas.iter().filter_map(|node| nodes.get(*node));
    for node in holders.filter(|node| includes(node)) {
        let class = node.replica_class();
        redundancy.live += u32::from(class != ReplicaClass::Lost);
        redundancy.counted += u32::from(class == ReplicaClass::Counted);
    }
    redundancy
}

/// Set in the subvolume id of a chunk that files in several subvolumes may reference. Its
/// replication factor is at least the cluster's, so that a policy cannot endanger the files outside.
const SHARED_FLAG: u32 = 1 << 31;

/// The subvolume whose policy the chunks with this id follow.
pub(crate) fn governing(state: &CoreState, id: SubvolumeId) -> Option<&Subvolume> {
    state.subvolumes().get(SubvolumeId(id.0 & !SHARED_FLAG))
}

/// The replication factor for the id of a subvolume, or for the one in a chunk record.
pub(crate) fn factor_of(state: &CoreState, id: SubvolumeId) -> u32 {
    let cluster = state.cluster().header().settings.replication;
    match governing(state, id).and_then(|subvolume| subvolume.policy.replicas) {
        Some(replicas) if id.0 & SHARED_FLAG == 0 => replicas,
        Some(replicas) => replicas.max(cluster),
        None => cluster,
    }
}

/// The id for a chunk of `current` that a file in `joining` also references. The chunk follows the
/// policy of the subvolume that wants more replicas.
pub(crate) fn share(state: &CoreState, current: SubvolumeId, joining: SubvolumeId) -> SubvolumeId {
    let current = SubvolumeId(current.0 | SHARED_FLAG);
    let joining = SubvolumeId(joining.0 | SHARED_FLAG);
    let has_subvolume = governing(state, current).is_some();
    if has_subvolume && factor_of(state, current) >= factor_of(state, joining) {
        current
    } else {
        joining
    }
}

/// The number of durable replicas that a new chunk of a subvolume needs.
pub(crate) fn write_quorum_in(state: &CoreState, id: SubvolumeId) -> u32 {
    state
        .cluster()
        .header()
        .settings
        .write_quorum
        .min(factor_of(state, id))
}
