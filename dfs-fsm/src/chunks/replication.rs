//! The redundancy of a chunk, and changes to the replication factor.

use dfs_common::{SubvolumeId, redundancy::ChunkRedundancy};

use super::record::ChunkRecord;
use crate::{ApplyResult, MetaState, ReplicaClass, StorageNode};

/// Counts the replicas of `chunk` on the nodes that `includes` accepts.
pub(crate) fn redundancy_among(
    state: &MetaState,
    chunk: &ChunkRecord,
    includes: impl Fn(&StorageNode) -> bool,
) -> ChunkRedundancy {
    let mut redundancy = ChunkRedundancy::with_replicas(0, state.replication_of(chunk.subvolume));
    let holders = chunk.replicas.iter().filter_map(|node| state.node(*node));
    for node in holders.filter(|node| includes(node)) {
        let class = node.replica_class();
        redundancy.live += u32::from(class != ReplicaClass::Lost);
        redundancy.counted += u32::from(class == ReplicaClass::Counted);
    }
    redundancy
}

/// Changes the replication factor and the write quorum.
pub(crate) fn set_replication(
    state: &mut MetaState,
    now_ns: i64,
    replication: u32,
    write_quorum: u32,
) -> ApplyResult {
    let before = state.settings().replication;
    let reply = state
        .cluster
        .set_replication(now_ns, replication, write_quorum)?;
    if replication != before {
        state.chunks.invalidate_scans();
    }
    Ok(reply)
}

/// Set in the subvolume id of a chunk that files in several subvolumes may reference. Its
/// replication factor is at least the cluster's, so that a policy cannot endanger the files outside.
const SHARED_FLAG: u32 = 1 << 31;

/// The replication factor for the id of a subvolume, or for the one in a chunk record.
pub(crate) fn factor_of(state: &MetaState, id: SubvolumeId) -> u32 {
    let cluster = state.settings().replication;
    let subvolume = state.subvolume(SubvolumeId(id.0 & !SHARED_FLAG));
    match subvolume.and_then(|subvolume| subvolume.policy.replicas) {
        Some(replicas) if id.0 & SHARED_FLAG == 0 => replicas,
        Some(replicas) => replicas.max(cluster),
        None => cluster,
    }
}

/// The id for a chunk of `current` that a file in `joining` also references. The chunk follows the
/// policy of the subvolume that wants more replicas.
pub(super) fn share(state: &MetaState, current: SubvolumeId, joining: SubvolumeId) -> SubvolumeId {
    let current = SubvolumeId(current.0 | SHARED_FLAG);
    let joining = SubvolumeId(joining.0 | SHARED_FLAG);
    let has_subvolume = state
        .subvolume(SubvolumeId(current.0 & !SHARED_FLAG))
        .is_some();
    if has_subvolume && factor_of(state, current) >= factor_of(state, joining) {
        current
    } else {
        joining
    }
}
