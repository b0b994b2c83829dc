//! Decides how much a client may do by itself under an exclusive lease.
//!
//! What a client has decided must not fail when it reaches the leader. Space grants ensure that for
//! cluster space and quotas. For any other reason to refuse changes, the leader grants no such leases
//! while the reason exists, and recalls those that it has granted.

use dfs_fsm::MetaState;
use dfs_lease::ExclusiveMode;
use dfs_types::{SessionId, SubvolumeId, commit::LOCAL_RESERVATIONS_MAX, subvolume::Usage};

use crate::leader::Leader;

/// Returns the greatest mode in which `session` may have a directory of `subvolume`.
pub(crate) fn grantable(
    leader: &Leader,
    session: SessionId,
    subvolume: SubvolumeId,
) -> Option<ExclusiveMode> {
    let writes_behind = leader.term.read_local(|metadata| {
        let session = metadata.cluster().session(session)?;
        accepts_names(metadata, subvolume).then_some(session.writes_behind)
    })?;
    let accepts_log = writes_behind
        && leader.gc.measured_excess().check(subvolume).is_ok()
        && leader.term.raft().member_admin().disk_shortage().is_none()
        && leader.space.covers_log(session, subvolume);
    Some(if accepts_log {
        ExclusiveMode::WriteBehind
    } else {
        ExclusiveMode::Names
    })
}

/// Recalls the exclusive leases that would not be granted now.
pub(crate) fn review(leader: &Leader) {
    for ((subvolume, mode), mut holders) in leader.leases.exclusive_users() {
        holders.retain(|session| grantable(leader, *session, subvolume) < Some(mode));
        if !holders.is_empty() {
            leader.leases.recall_exclusive(holders);
        }
    }
}

/// Whether the leader would reserve any number of names that a client may reserve locally.
fn accepts_names(metadata: &MetaState, subvolume: SubvolumeId) -> bool {
    let names = Usage {
        bytes: 0,
        inodes: LOCAL_RESERVATIONS_MAX as u64,
    };
    metadata.cluster().header().safe_mode.is_none()
        && !metadata
            .namespace()
            .subvolume(subvolume)
            .is_some_and(|subvolume| {
                subvolume.is_converting() || metadata.namespace().mirror_target(subvolume).is_some()
            })
        && metadata.namespace().check_quota(subvolume, names).is_ok()
}
