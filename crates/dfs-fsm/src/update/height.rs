//! Maintains the upper bounds on the heights of directories (the number of levels of directories
//! below them), which `query::depth` describes.
//!
//! The recorded height of a directory is always less than that of its parent.

use std::{cmp::Reverse, collections::BTreeMap};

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

/// Like [`propagate`] for each of `dirs`, but raises each ancestor at most once.
///
/// The directory whose tree reaches deepest goes first. In another order, each of many directories
/// along one long path could raise all its ancestors by a single level.
pub(crate) fn propagate_all(state: &mut CoreState, dirs: &[InodeId]) {
    if !depth::is_limited(state) {
        return;
    }
    let mut depths = BTreeMap::new();
    let mut dirs = dirs.to_vec();
    dirs.sort_by_cached_key(|dir| {
        let height = depth::height_of(state, *dir);
        Reverse(memoized_depth(state, *dir, &mut depths) + height)
    });
    for dir in dirs {
        propagate(state, dir);
    }
}

/// Returns the length of the path to `dir`, and adds `dir` and its ancestors to `known`.
fn memoized_depth(state: &CoreState, dir: InodeId, known: &mut BTreeMap<InodeId, u64>) -> u64 {
    let mut unknown = Vec::new();
    let mut next = Some(dir);
    while let Some(dir) = next.filter(|dir| !known.contains_key(dir)) {
        unknown.push(dir);
        next = inode::get(state, dir).and_then(|inode| inode.parent());
    }
    let mut depth = next.map_or(0, |ancestor| known[&ancestor]);
    for dir in unknown.into_iter().rev() {
        depth += 1;
        known.insert(dir, depth);
    }
    depth
}

/// Deletes the height of a directory that is being deleted.
pub(super) fn forget(state: &mut CoreState, dir: InodeId) {
    if depth::is_limited(state) && depth::height_of(state, dir) > 0 {
        state.tables_mut().delete(DIRECTORY_HEIGHTS, &dir);
    }
}
