//! Subvolumes: directory trees with their own snapshots, quota and policy.
//!
//! Subvolumes are not nested. Every inode carries the id of its subvolume, and names cannot be moved
//! or linked across a boundary, so an operation finds the rules that apply to it without walking up
//! the tree, and the usage is a sum that each change of an inode updates. All names of an inode
//! are in its subvolume.

use std::collections::BTreeSet;

use dfs_common::{InodeId, SubvolumeId, subvolume::Usage};

use super::{dentry, inode, path};
use crate::{
    core_state::CoreState,
    error::ApplyError,
    records::{DentryKey, Inode, Subvolume},
};

/// The existing subvolume whose id an inode carries, or [`SubvolumeId::NONE`].
pub(crate) fn assigned(state: &CoreState, inode: &Inode) -> SubvolumeId {
    let subvolume = state.subvolumes().get(inode.subvolume);
    subvolume.map_or(SubvolumeId::NONE, |subvolume| subvolume.id)
}

/// Like [`assigned`], but also finds the subvolume of an inode that a conversion has yet to reach.
pub(crate) fn containing(state: &CoreState, inode: &Inode) -> SubvolumeId {
    let id = assigned(state, inode);
    match inode.parent() {
        Some(parent) if id == SubvolumeId::NONE && state.subvolumes().has_conversions() => {
            path::ancestry(state, parent)
                .map(|(_, dir)| assigned(state, &dir))
                .find(|id| *id != SubvolumeId::NONE)
                .unwrap_or(SubvolumeId::NONE)
        }
        Some(_) | None => id,
    }
}

/// A subvolume whose root is `dir` or below it. It costs a walk for each subvolume.
pub(crate) fn first_within(state: &CoreState, dir: InodeId) -> Option<&Subvolume> {
    let mut subvolumes = state.subvolumes().iter();
    subvolumes.find(|subvolume| path::is_within(state, subvolume.root, dir))
}

pub(crate) fn check_quota(
    state: &CoreState,
    id: SubvolumeId,
    additional: Usage,
) -> Result<(), ApplyError> {
    let Some(Subvolume {
        root, usage, quota, ..
    }) = state.subvolumes().get(id)
    else {
        return Ok(());
    };
    for (unit, limit, used, added) in [
        ("bytes", quota.bytes, usage.bytes, additional.bytes),
        ("inodes", quota.inodes, usage.inodes, additional.inodes),
    ] {
        if let Some(limit) = limit
            && added > limit.saturating_sub(used)
        {
            return Err(ApplyError::QuotaExceeded {
                path: path::display(state, *root),
                limit,
                unit: unit.to_owned(),
            });
        }
    }
    Ok(())
}

/// Checks that the metadata of a subvolume may grow by `additional_bytes`. 0 always passes.
pub(crate) fn check_metadata_limit(
    state: &CoreState,
    id: SubvolumeId,
    additional_bytes: u64,
) -> Result<(), ApplyError> {
    if let Some(subvolume) = state.subvolumes().get(id)
        && let Some(limit) = subvolume.metadata_limit()
        && additional_bytes > limit.saturating_sub(subvolume.metadata_bytes)
    {
        let path = path::display(state, subvolume.root);
        return Err(ApplyError::MetadataLimitExceeded { path, limit });
    }
    Ok(())
}

/// Checks that detaching the directory `ino` leaves all subvolumes intact.
pub(crate) fn check_tree_removal(
    state: &CoreState,
    ino: InodeId,
    dir: &Inode,
) -> Result<(), ApplyError> {
    let contained = match state.subvolumes().get(containing(state, dir)) {
        Some(subvolume) if subvolume.root == ino => Some(subvolume),
        Some(subvolume) => return check_converted(state, subvolume),
        None => first_within(state, ino),
    };
    match contained {
        Some(subvolume) => Err(ApplyError::TreeContainsSubvolume {
            path: path::display(state, subvolume.root),
        }),
        None => Ok(()),
    }
}

pub(crate) fn check_converted(state: &CoreState, subvolume: &Subvolume) -> Result<(), ApplyError> {
    if subvolume.is_converting() {
        let path = path::display(state, subvolume.root);
        return Err(ApplyError::SubvolumeConverting { path });
    }
    Ok(())
}

/// How long the content of a subvolume stays in the trash, in nanoseconds.
pub(crate) fn trash_retention_of(state: &CoreState, id: SubvolumeId) -> i64 {
    state
        .subvolumes()
        .get(id)
        .and_then(|subvolume| subvolume.policy.trash_retention_ns)
        .unwrap_or(state.trash().retention_ns())
}

/// A hard link that keeps an inode from joining `subvolume`, which is being converted: the rules of
/// the subvolume would apply to a file outside of it. A name in a removed tree counts too, because
/// the tree can be restored.
pub(crate) fn link_outside(
    state: &CoreState,
    ino: InodeId,
    inode: &Inode,
    subvolume: SubvolumeId,
) -> Option<DentryKey> {
    if inode.nlink <= 1 || assigned(state, inode) == subvolume {
        return None;
    }
    let mut visited = BTreeSet::new();
    dentry::names_of(state, ino, inode)
        .into_iter()
        .find(|entry| {
            visited.insert(entry.parent)
                && inode::get(state, entry.parent)
                    .is_none_or(|dir| containing(state, &dir) != subvolume)
        })
}
