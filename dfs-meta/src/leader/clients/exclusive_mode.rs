//! Decides in which mode a session may have exclusive leases, which let a client reserve names or
//! log changes without asking the leader.
//!
//! The client reports such a change to the application as successful, so the change must not fail
//! when it reaches the leader. Space grants ensure this for cluster space and quotas. While there
//! is any other reason to refuse changes, such as safe mode or a full metadata disk, the leader
//! does not grant the affected mode, and recalls the leases that it has granted in that mode.

use dfs_fsm::MetaState;
use dfs_lease::ExclusiveMode;
use dfs_types::{SessionId, SubvolumeId, commit::LOCAL_RESERVATIONS_MAX, subvolume::Usage};

use crate::leader::Leader;

/// Returns the greatest mode in which `session` may have an exclusive lease on a directory of
/// `subvolume`, or `None` if it may have none.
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

/// Whether the leader would currently accept, in `subvolume`, as many new files as a client may
/// reserve locally.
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
