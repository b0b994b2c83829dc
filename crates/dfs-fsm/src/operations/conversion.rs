//! Conversion: assigns the inodes of an existing tree to a new subvolume, in bounded steps and
//! while the tree is in use.
//!
//! `CONVERSION_QUEUE` holds the directories that are assigned to the subvolume, but whose entries
//! have not all been visited. Every inode of the tree that is not assigned yet has an ancestor in
//! the queue. Operations preserve this invariant: when they give an inode a name in the tree, they
//! also assign the inode to the subvolume.

use std::ops::Bound;

use dfs_types::{InodeId, SubvolumeId};

use crate::{
    core_state::CoreState,
    error::ApplyError,
    query::{dentry, path, subvolume},
    records::{CONVERSION_QUEUE, Dentry, DentryKey},
    update::{adoption, inode_update::InodeUpdate},
};

/// Runs one step of the conversion of the subvolume `id`.
///
/// # Errors
/// The next inode has a hard link outside of the subvolume.
pub(super) fn step(state: &mut CoreState, id: SubvolumeId) -> Result<(), ApplyError> {
    match advance(state, id) {
        ConversionStep::Advanced => Ok(()),
        ConversionStep::Blocked { error, .. } => Err(error),
    }
}

pub(super) enum ConversionStep {
    Advanced,
    /// Nothing has changed, because `ino` has a hard link outside of the subvolume.
    Blocked {
        ino: InodeId,
        error: ApplyError,
    },
}

/// Visits a bounded number of entries, and stops early at an inode that has a hard link outside of
/// the subvolume.
pub(super) fn advance(state: &mut CoreState, id: SubvolumeId) -> ConversionStep {
    let mut budget = state.limits().step;
    while let Some(((_, dir), after)) = queue(state, id).next() {
        for (name, Dentry { ino, .. }) in dentry::list(state, dir, &after) {
            if budget == 0 {
                return ConversionStep::Advanced;
            }
            let Ok(mut inode) = InodeUpdate::load(state, ino) else {
                continue;
            };
            if let Some(link) = subvolume::link_outside(state, ino, &inode, id) {
                if budget < state.limits().step {
                    return ConversionStep::Advanced;
                }
                let error = conflict(state, dir, &name, &link);
                return ConversionStep::Blocked { ino, error };
            }
            let extents = inode.content().map_or(0, |content| content.extents);
            budget = budget.saturating_sub(extents.max(inode.nlink.into()) as usize);
            adoption::adopt(state, &mut inode, id);
            inode.store(state);
            state.tables_mut().put(CONVERSION_QUEUE, &(id, dir), &name);
        }
        state.tables_mut().delete(CONVERSION_QUEUE, &(id, dir));
        if budget == 0 {
            return ConversionStep::Advanced;
        }
        budget -= 1;
    }
    state.subvolumes_mut().finish_conversion(id);
    if !subvolume::invalidates_own_inodes(state, id) {
        state.subvolumes_mut().advance_policy_generation();
    }
    ConversionStep::Advanced
}

fn conflict(state: &CoreState, dir: InodeId, name: &[u8], link: &DentryKey) -> ApplyError {
    let display =
        |dir, name| String::from_utf8_lossy(&path::of_entry(state, dir, name)).into_owned();
    let mut other = display(link.parent, &link.name);
    if path::is_in_removed_tree(state, link.parent) {
        other += " (in a removed tree, which `dfsctl trash empty` deletes)";
    }
    ApplyError::LinkedOutsideSubvolume {
        path: display(dir, name),
        other,
    }
}

/// Empties the queue of a subvolume that is being removed.
pub(super) fn cancel(state: &mut CoreState, id: SubvolumeId) {
    for (key, _) in queue(state, id) {
        state.tables_mut().delete(CONVERSION_QUEUE, &key);
    }
}

fn queue(
    state: &CoreState,
    id: SubvolumeId,
) -> impl Iterator<Item = ((SubvolumeId, InodeId), Vec<u8>)> + use<> {
    state.tables().scan(CONVERSION_QUEUE, &id, Bound::Unbounded)
}
