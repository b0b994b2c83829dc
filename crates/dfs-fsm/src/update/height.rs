//! Maintains the upper bounds on the heights of directories, which `query::depth` describes.
//!
//! A recorded height is always less than that of the parent.

use dfs_types::InodeId;

use crate::{
    core_state::CoreState,
    query::{depth, inode},
    records::DIRECTORY_HEIGHTS,
};

/// Raises the heights of the ancestors of `dir`, which has been stored with a new name.
pub(crate) fn propagate(state: &mut CoreState, mut dir: InodeId) {
    if !depth::is_limited(state) {
        return;
    }
    let mut height = depth::height_of(state, dir);
    while let Some(parent) = inode::get(state, dir).and_then(|inode| inode.parent())
        && depth::height_of(state, parent) <= height
    {
        height += 1;
        state.tables_mut().put(DIRECTORY_HEIGHTS, &parent, &height);
        dir = parent;
    }
}

/// Deletes the height of a directory that is being deleted.
pub(super) fn forget(state: &mut CoreState, dir: InodeId) {
    if depth::is_limited(state) && depth::height_of(state, dir) > 0 {
        state.tables_mut().delete(DIRECTORY_HEIGHTS, &dir);
    }
}
