//! The redundancy of a chunk, and changes to the replication factor.

use dfs_common::SubvolumeId;

use super::record::ChunkRecord;
use crate::{ApplyResult, MetaState, ReplicaClass};

/// The replicas of a chunk, given the current state of their nodes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ChunkRedundancy {
    /// Replicas on nodes that are neither dead nor removed.
    pub live: u32,
    /// Live replicas on nodes that are not draining.
    pub counted: u32,
    /// The replication factor of the chunk's subvolume.
    pub wanted: u32,
}

impl ChunkRedundancy {
    /// Whether repair has to add a replica.
    #[must_use]
    pub fn is_under_replicated(self) -> bool {
        self.counted < self.wanted
    }

    /// Whether a replica can be trimmed.
    #[must_use]
    pub fn is_over_replicated(self) -> bool {
        self.counted > self.wanted
    }
}

pub(crate) fn redundancy_of(state: &MetaState, chunk: &ChunkRecord) -> ChunkRedundancy {
    let mut redundancy = ChunkRedundancy {
        live: 0,
        counted: 0,
        wanted: state.replication_of(chunk.subvolume),
    };
    for node in &chunk.replicas {
        let class = state.replica_class(*node);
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
