//! Subvolumes: directory trees with their own snapshots, quota and policy.
//!
//! Subvolumes are not nested. Every inode carries the id of its subvolume, and names cannot be moved
//! or linked across a boundary, so an operation finds the rules that apply to it without walking up
//! the tree, and the usage is a sum that each change of an inode updates.
//!
//! - `conversion` assigns an existing tree to a new subvolume.
//! - `history` keeps the old versions of records that snapshots need, and `view` reads them.
//! - `change_index` lists the changes of each epoch, for `diff` and `reclaim`.

pub(crate) mod change;
pub(crate) mod change_index;
pub(crate) mod conversion;
pub(crate) mod diff;
pub(crate) mod history;
pub(crate) mod reclaim;
pub(crate) mod snapshot;
pub(crate) mod subvolume;
mod table;
pub(crate) mod view;

use dfs_common::{InodeId, SubvolumeId, subvolume::Usage};

pub(crate) use self::table::SubvolumeTable;
use crate::{
    ApplyError, MetaState, Subvolume,
    namespace::{
        inode::{self, Inode},
        path,
    },
};

/// The existing subvolume whose id an inode carries, or [`SubvolumeId::NONE`].
pub(crate) fn assigned(state: &MetaState, inode: &Inode) -> SubvolumeId {
    let subvolume = state.subvolume(inode.subvolume);
    subvolume.map_or(SubvolumeId::NONE, |subvolume| subvolume.id)
}

/// Like [`assigned`], but also finds the subvolume of an inode that a conversion has yet to reach.
pub(crate) fn containing(state: &MetaState, inode: &Inode) -> SubvolumeId {
    let id = assigned(state, inode);
    match inode.parent() {
        Some(parent) if id == SubvolumeId::NONE && state.subvolumes.has_conversions() => {
            path::ancestry(state, parent)
                .map(|(_, dir)| assigned(state, &dir))
                .find(|id| *id != SubvolumeId::NONE)
                .unwrap_or(SubvolumeId::NONE)
        }
        Some(_) | None => id,
    }
}

/// The subvolume whose root is `dir`.
pub(crate) fn rooted_at(state: &MetaState, dir: InodeId) -> Option<&Subvolume> {
    let subvolume = state.subvolume(inode::get(state, dir)?.subvolume);
    subvolume.filter(|subvolume| subvolume.root == dir)
}

/// A subvolume whose root is `dir` or below it. It costs a walk for each subvolume.
fn first_within(state: &MetaState, dir: InodeId) -> Option<&Subvolume> {
    let mut subvolumes = state.subvolumes();
    subvolumes.find(|subvolume| path::is_within(state, subvolume.root, dir))
}

pub(crate) fn check_quota(
    state: &MetaState,
    id: SubvolumeId,
    additional: Usage,
) -> Result<(), ApplyError> {
    let Some(Subvolume {
        root, usage, quota, ..
    }) = state.subvolume(id)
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

/// Checks that detaching the directory `ino` leaves all subvolumes intact.
pub(crate) fn check_tree_removal(
    state: &MetaState,
    ino: InodeId,
    dir: &Inode,
) -> Result<(), ApplyError> {
    let contained = match state.subvolume(containing(state, dir)) {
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

fn check_converted(state: &MetaState, subvolume: &Subvolume) -> Result<(), ApplyError> {
    if subvolume.is_converting() {
        let path = path::display(state, subvolume.root);
        return Err(ApplyError::SubvolumeConverting { path });
    }
    Ok(())
}
