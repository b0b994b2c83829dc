//! Changes the erasure coding settings of the cluster or of a subvolume.
//!
//! The state machine accepts every setting. This module rejects those that the cluster cannot
//! satisfy in its current state.

use dfs_fsm::{ApplyError, ChunkRole, Command, MetaState};
use dfs_proto::{
    status::RpcError,
    v1::{self, log_subvolume::Change},
};
use dfs_types::{
    SubvolumeId,
    erasure::{ErasureMode, ErasurePolicy, ErasureScheme},
    node::NodeState,
    subvolume::SubvolumePolicy,
};

use super::domains::check_topology;
use crate::leader::{Leader, LeaderError, nodes::classes::PolicyChange};

/// Checks that `policy` can replace the settings of `subvolume`, or those of the cluster for
/// [`SubvolumeId::NONE`]. Returns its effect on the space.
pub(crate) async fn preview(
    leader: &Leader,
    subvolume: SubvolumeId,
    policy: ErasurePolicy,
) -> Result<v1::SetErasureResponse, RpcError> {
    let metadata = leader.term.read_linearizable(MetaState::clone).await?;
    let inherited = match metadata.namespace().subvolume(subvolume) {
        Some(own) => metadata.chunks().erasure_scheme_of(own.parent),
        None if subvolume == SubvolumeId::NONE => None,
        None => {
            let error = ApplyError::UnknownSubvolume { id: subvolume };
            return Err(LeaderError::Rejected(error).into());
        }
    };
    let scheme = policy.mode.map_or(inherited, ErasureMode::scheme);
    let (space, stored_bytes_after) = estimate_space(&metadata, subvolume, scheme);
    if scheme == metadata.chunks().erasure_scheme_of(subvolume) {
        return Ok(space);
    }
    let candidates = leader.placement.candidates(&metadata);
    let refuse = |reason| LeaderError::ErasureImpossible { reason };
    if let Some(scheme) = scheme {
        check_topology(&candidates, scheme).map_err(refuse)?;
    }
    let in_service = candidates.iter().filter(|c| c.state == NodeState::Alive);
    let free_bytes = in_service
        .map(|node| node.capacity_bytes.saturating_sub(node.used_bytes))
        .fold(0, u64::saturating_add);
    let added_bytes = stored_bytes_after.saturating_sub(space.stored_bytes);
    if added_bytes > free_bytes {
        let reason = format!(
            "the change takes another {} MiB, but only {} MiB are free",
            added_bytes.div_ceil(1 << 20),
            free_bytes >> 20
        );
        return Err(refuse(reason).into());
    }
    Ok(space)
}

/// Replaces the settings that [`preview`] has accepted.
pub(crate) async fn apply(
    leader: &Leader,
    id: SubvolumeId,
    erasure: ErasurePolicy,
) -> Result<(), RpcError> {
    if id == SubvolumeId::NONE {
        // Only the cluster's setting is checked against the storage classes here. For a subvolume,
        // the same request may also change the classes, so the `PreviewPolicy` RPC checks all new
        // settings together.
        let metadata = leader.term.snapshot();
        PolicyChange::of_subvolume(&metadata, id, |own| own.erasure = erasure)
            .check(leader, &metadata)?;
        let command = Command::SetErasurePolicy(erasure.into());
        leader.term.apply(command).await?;
    } else {
        let update = leader.subvolumes.update(id, |current| {
            let policy = SubvolumePolicy {
                erasure,
                ..current.policy
            };
            Change::SetPolicy(policy.into())
        });
        update.await?;
    }
    leader.stripes.restart();
    Ok(())
}

/// Returns the space of the affected chunks, and the bytes that they would take with `scheme`.
fn estimate_space(
    metadata: &MetaState,
    subvolume: SubvolumeId,
    scheme: Option<ErasureScheme>,
) -> (v1::SetErasureResponse, u64) {
    let mut stored_bytes_after = 0;
    let mut space = v1::SetErasureResponse {
        chunk_bytes_min: metadata.cluster().settings().encoded_bytes_min(),
        ..v1::SetErasureResponse::default()
    };
    for (group, _, totals) in metadata.chunks().summary().groups() {
        let governing = metadata.chunks().subvolume_of_group(group);
        let deciding = metadata
            .namespace()
            .subvolumes()
            .lineage(governing.map_or(SubvolumeId::NONE, |own| own.id))
            .find(|outer| outer.id == subvolume || outer.policy.erasure.mode.is_some());
        let is_affected = deciding.map_or(SubvolumeId::NONE, |outer| outer.id) == subvolume;
        let replicas = metadata.chunks().replication_of(group.subvolume);
        match group.role {
            _ if !is_affected => continue,
            ChunkRole::Small => continue,
            ChunkRole::Large => space.stored_bytes += totals.times(replicas).bytes,
            _ => space.stored_bytes += totals.bytes,
        }
        if matches!(
            group.role,
            ChunkRole::Large | ChunkRole::Data(_) | ChunkRole::ReplicatedData(_)
        ) {
            space.data_bytes += totals.bytes;
            stored_bytes_after += match scheme {
                Some(scheme) => scheme.stored_bytes(totals.bytes),
                None => totals.times(replicas).bytes,
            };
        }
    }
    (space, stored_bytes_after)
}
