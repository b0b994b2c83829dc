//! Assigns an existing tree to a new subvolume, in bounded steps and while it is in use.
//!
//! The queue holds the assigned directories whose entries have not all been visited. Every inode of
//! the tree that is not assigned yet has an ancestor in the queue. Operations preserve this by
//! assigning every inode that they give a name in the tree.

use std::{collections::BTreeMap, ops::Bound};

use dfs_common::{InodeId, SubvolumeId};

use super::assigned;
use crate::{
    ApplyError, MetaState,
    chunks::lifecycle,
    content::extent,
    kv::{TableId, TableSchema},
    namespace::{dentry, inode::Inode, inode_update::InodeUpdate, path},
};

/// (subvolume, directory) -> the last name that was visited.
pub(crate) struct ConversionQueue;

impl TableSchema for ConversionQueue {
    const ID: TableId = TableId::ConversionQueue;
    type Key = (SubvolumeId, InodeId);
    type Value = Vec<u8>;
}

/// Whether an inode cannot have a name in `subvolume` because it is assigned to another one. This
/// happens with hard links that existed before both.
pub(crate) fn is_foreign(state: &MetaState, inode: &Inode, subvolume: SubvolumeId) -> bool {
    subvolume != SubvolumeId::NONE
        && ![SubvolumeId::NONE, subvolume].contains(&assigned(state, inode))
}

/// Assigns an inode and its chunks to `subvolume`, unless it is already assigned to one.
pub(crate) fn adopt(state: &mut MetaState, inode: &mut InodeUpdate, subvolume: SubvolumeId) {
    if subvolume == SubvolumeId::NONE || assigned(state, inode) != SubvolumeId::NONE {
        return;
    }
    inode.subvolume = subvolume;
    if inode.is_directory() {
        let key = (subvolume, inode.ino());
        state.tables.put::<ConversionQueue>(&key, &Vec::new());
    }
    let mut references = BTreeMap::new();
    for extent in extent::all(&state.tables, inode.ino()) {
        *references.entry(extent.chunk).or_default() += 1;
    }
    for (chunk, references) in references {
        lifecycle::adopt_chunk(state, chunk, references, subvolume);
    }
}

/// Runs one step.
///
/// # Errors
/// The next inode is assigned to another subvolume.
pub(super) fn step(state: &mut MetaState, id: SubvolumeId) -> Result<(), ApplyError> {
    match advance(state, id) {
        ConversionProgress::Advanced => Ok(()),
        ConversionProgress::Blocked(error) => Err(error),
    }
}

pub(super) enum ConversionProgress {
    Advanced,
    /// Nothing has changed.
    Blocked(ApplyError),
}

/// Visits a bounded number of entries, and stops early at one that is assigned to another subvolume.
pub(super) fn advance(state: &mut MetaState, id: SubvolumeId) -> ConversionProgress {
    let mut budget = state.limits.step;
    while let Some(((_, dir), after)) = queue(state, id).next() {
        for (name, ino) in dentry::list(state, dir, &after) {
            if budget == 0 {
                return ConversionProgress::Advanced;
            }
            let Ok(mut inode) = InodeUpdate::load(state, ino) else {
                continue;
            };
            if is_foreign(state, &inode, id) {
                if budget < state.limits.step {
                    return ConversionProgress::Advanced;
                }
                return ConversionProgress::Blocked(conflict(state, dir, &name, &inode));
            }
            let extents = inode.content().map_or(0, |content| content.extents);
            budget = budget.saturating_sub(extents.max(1) as usize);
            adopt(state, &mut inode, id);
            inode.store(state);
            state.tables.put::<ConversionQueue>(&(id, dir), &name);
        }
        state.tables.delete::<ConversionQueue>(&(id, dir));
        if budget == 0 {
            return ConversionProgress::Advanced;
        }
        budget -= 1;
    }
    state.subvolumes.finish_conversion(id);
    ConversionProgress::Advanced
}

fn conflict(state: &MetaState, dir: InodeId, name: &[u8], inode: &Inode) -> ApplyError {
    let other = state.subvolume(inode.subvolume);
    ApplyError::LinkedInOtherSubvolume {
        path: String::from_utf8_lossy(&path::of_entry(state, dir, name)).into_owned(),
        other: path::display(state, other.map_or(InodeId::ROOT, |other| other.root)),
    }
}

/// Empties the queue of a subvolume that is being removed.
pub(super) fn cancel(state: &mut MetaState, id: SubvolumeId) {
    for (key, _) in queue(state, id) {
        state.tables.delete::<ConversionQueue>(&key);
    }
}

fn queue(
    state: &MetaState,
    id: SubvolumeId,
) -> impl Iterator<Item = ((SubvolumeId, InodeId), Vec<u8>)> + use<> {
    state.tables.scan::<ConversionQueue>(&id, Bound::Unbounded)
}
