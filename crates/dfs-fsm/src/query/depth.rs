//! Limits how deep directories are nested.
//!
//! Mirrors and backups transfer snapshots as a stream of pages, and every page lists all ancestors
//! of the files that it describes. Without a limit, one client could build a path that fits into no
//! message, and so stop the mirrors and backups of everything that encloses its tree.
//!
//! The *depth* of a directory is the number of its ancestors, and its *height* is the number of
//! levels of directories below it. Checking the depth of new directories is not enough, because a
//! client can move one tree to the bottom of another. A move therefore needs the height of its
//! tree, and must not traverse a large tree to find it. [`DIRECTORY_HEIGHTS`] has an upper bound,
//! which `update::height` raises. Nothing lowers the bound, so it can be too high. If the bound
//! says that a move is too deep, the move is refused only after a search has found a directory that
//! would really exceed the limit.
//!
//! Directories from before [`MIRROR_ISOLATION_VERSION`] do not count towards the heights until they
//! are moved, or something is created below them. A path can therefore exceed the limit by the
//! height that one tree had when that feature version was activated, but not by more.

use std::ops::Bound;

use dfs_types::{FileKind, InodeId};

use super::path;
use crate::{
    command::MIRROR_ISOLATION_VERSION,
    core_state::CoreState,
    error::ApplyError,
    records::{DENTRIES, DIRECTORY_HEIGHTS},
};

/// Whether the limit applies, and heights are recorded.
pub(crate) fn is_limited(state: &CoreState) -> bool {
    state.cluster().header().feature_version >= MIRROR_ISOLATION_VERSION
}

/// An upper bound on the height of a directory.
pub(crate) fn height_of(state: &CoreState, dir: InodeId) -> u64 {
    state.tables().get(DIRECTORY_HEIGHTS, &dir).unwrap_or(0)
}

/// Whether a directory has at least `depth` ancestors. It stops reading ancestors at that number.
pub(crate) fn is_at_least(state: &CoreState, dir: InodeId, depth: usize) -> bool {
    path::ancestry(state, dir).nth(depth).is_some()
}

/// Checks that `parent` may get a new directory, which may exceed the limit by `excess` levels.
pub(crate) fn check_new(
    state: &CoreState,
    parent: InodeId,
    excess: usize,
) -> Result<(), ApplyError> {
    if is_limited(state) && is_at_least(state, parent, state.limits().directory_depth + excess) {
        return Err(too_deep(state, parent));
    }
    Ok(())
}

/// Checks that the tree of `dir` may move from `old_parent`, or from the trash, to `parent`.
pub(crate) fn check_move(
    state: &CoreState,
    dir: InodeId,
    old_parent: Option<InodeId>,
    parent: InodeId,
) -> Result<(), ApplyError> {
    if !is_limited(state) || old_parent == Some(parent) {
        return Ok(());
    }
    let parent_depth = path::ancestry(state, parent).skip(1).count();
    // A tree that is too deep already must stay usable, so it may move anywhere but down.
    if old_parent.is_some_and(|old_parent| is_at_least(state, old_parent, parent_depth)) {
        return Ok(());
    }
    match state.limits().directory_depth.checked_sub(parent_depth + 1) {
        Some(room) if !is_higher_than(state, dir, room as u64) => Ok(()),
        Some(_) | None => Err(too_deep(state, parent)),
    }
}

/// Whether the height of `top` exceeds `levels`. The search descends only into directories whose
/// recorded bound exceeds the remaining levels, and usually there are none.
fn is_higher_than(state: &CoreState, top: InodeId, levels: u64) -> bool {
    let mut pending = vec![(top, levels)];
    while let Some((dir, room)) = pending.pop() {
        if height_of(state, dir) <= room {
            continue;
        }
        // Not `dentry::list`: it shows the target of a mirror as a snapshot, which has no heights.
        for (_, dentry) in state.tables().scan(DENTRIES, &dir, Bound::Unbounded) {
            if dentry.kind == FileKind::Directory {
                let Some(room) = room.checked_sub(1) else {
                    return true;
                };
                pending.push((dentry.ino, room));
            }
        }
    }
    false
}

fn too_deep(state: &CoreState, parent: InodeId) -> ApplyError {
    let limit = state.limits().directory_depth as u64;
    ApplyError::DirectoriesTooDeep { parent, limit }
}
