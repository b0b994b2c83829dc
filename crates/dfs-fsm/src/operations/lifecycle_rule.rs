//! The changes that S3 lifecycle rules make to subvolumes. Expiry is a policy of subvolumes, so a
//! rule makes its directory a subvolume, and sets the expiry there.
//!
//! Tenants cause these changes, so the changes must never undo what an administrator has done. That
//! is checked here and not only by the leader, because an administrator may have set a quota or a
//! policy since the leader looked.

use std::num::NonZeroU32;

use dfs_proto::v1;
use dfs_types::{ErrorCode, InodeId, SubvolumeId, subvolume::Expiry};

use super::subvolume_change;
use crate::{
    core_state::CoreState,
    error::ApplyError,
    query::{inode, path, subvolume},
};

/// Makes a directory a subvolume that is removed again together with its rule. Does nothing if the
/// directory is a subvolume already.
pub(super) fn create(
    state: &mut CoreState,
    now_ns: i64,
    directory: &v1::LogRuleDirectory,
) -> Result<(), ApplyError> {
    let bucket = InodeId(directory.bucket);
    let root = InodeId(directory.root);
    if !path::is_within(state, root, bucket) {
        return Err(ApplyError::inode(ErrorCode::NotFound, root));
    }
    if inode::rooted_at(state, root).is_none() {
        subvolume_change::create_for(state, now_ns, root, Some(bucket))?;
    }
    Ok(())
}

/// Sets the rule of a subvolume to `after_s` seconds, or clears it if that is 0.
pub(super) fn set(state: &mut CoreState, id: SubvolumeId, after_s: u32) -> Result<(), ApplyError> {
    let Some(seconds) = NonZeroU32::new(after_s) else {
        clear(state, id);
        return Ok(());
    };
    let current = subvolume_change::converted(state, id)?;
    subvolume::check_writable(state, &inode::require(state, current.root)?)?;
    let mut policy = current.policy;
    if matches!(policy.expiry, Some(Expiry::Never | Expiry::After(_))) {
        return Err(ApplyError::inode(ErrorCode::NotPermitted, current.root));
    }
    policy.expiry = Some(Expiry::Rule(seconds));
    subvolume_change::set_policy(state, id, policy);
    Ok(())
}

/// Clears the rule of a subvolume, and removes the subvolume if nothing else needs it. A subvolume
/// that an administrator has used for anything stays, and no longer counts as created by a rule.
fn clear(state: &mut CoreState, id: SubvolumeId) {
    let Some(current) = state.subvolumes().get(id) else {
        return;
    };
    let mut policy = current.policy;
    if matches!(policy.expiry, Some(Expiry::Rule(_))) {
        policy.expiry = None;
    }
    let is_unused = subvolume::exists_only_for_rule(state, current);
    if state.subvolumes().outlasts_its_rule(current) {
        subvolume_change::set_policy(state, id, policy);
    } else if is_unused {
        subvolume_change::remove(state, id);
    } else {
        subvolume_change::set_policy(state, id, policy);
        state.subvolumes_mut().set_rule_bucket(id, None);
    }
}
