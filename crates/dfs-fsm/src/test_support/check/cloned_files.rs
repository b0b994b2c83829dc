//! Verifies that the list of cloned files is consistent and complete.

use dfs_types::{InodeId, SnapshotId};

use super::{tree::CurrentTree, violations::Violations};
use crate::{
    core_state::CoreState,
    query::{
        extent, history,
        replication::{self, PolicyFit},
    },
    records::{
        EXTENTS, INODES,
        cloned_file::{self, CLONED_FILE_QUEUES, CLONED_FILES},
    },
};

pub(super) fn check(state: &CoreState, tree: &CurrentTree, violations: &mut Violations) {
    let tables = state.tables();
    let header = cloned_file::header(tables);
    for (ino, position) in tables.all(CLONED_FILES) {
        let key = position.key();
        let is_valid = tree.inodes.contains_key(&ino)
            && key.1 <= header.last_sequence
            && tables.get(CLONED_FILE_QUEUES, &key) == Some(ino.0);
        violations.require(is_valid, || {
            format!("cloned file {ino} does not exist, or is not queued at {key:?}")
        });
    }
    for (key, ino) in tables.all(CLONED_FILE_QUEUES) {
        let position = tables.get(CLONED_FILES, &InodeId(ino));
        violations.require(position.is_some_and(|found| found.key() == key), || {
            format!("file {ino} is queued at {key:?}, but not listed there")
        });
    }
    if !replication::lists_cloned_files(state) || header.may_have_weak_chunks() {
        return;
    }
    check_redundancy(state, violations);
    if header.needs_sweep() {
        return;
    }
    for (ino, inode) in &tree.inodes {
        let Some(content) = inode.content() else {
            continue;
        };
        if inode.nlink == 0 || tables.contains(CLONED_FILES, ino) {
            continue;
        }
        let may_be_unlisted = extent::starting_from(tables, content.map(), 0).all(|extent| {
            state.chunk(extent.chunk).is_none_or(|chunk| {
                let fit = replication::fit(state, extent.chunk, &chunk, inode.subvolume);
                fit == PolicyFit::Own || (fit == PolicyFit::Equal && header.has_deferred_sweep)
            })
        });
        violations.require(may_be_unlisted, || {
            format!("file {ino} shares a chunk with another subvolume, but is not listed as cloned")
        });
    }
}

/// Verifies that no shared chunk is too weak for a file with a name, or for a file in a snapshot.
fn check_redundancy(state: &CoreState, violations: &mut Violations) {
    let tables = state.tables();
    let linked = tables.all(INODES).filter(|(_, inode)| inode.nlink > 0);
    let old = history::all(tables, INODES).map(|old| (old.key, old.value));
    for (ino, inode) in linked.chain(old) {
        let Some(map) = inode.content().map(|content| content.map()) else {
            continue;
        };
        let old = history::starting_from(tables, EXTENTS, &map, &(map, 0), SnapshotId(0));
        let old = old.map(|old| old.value.at(old.key.1));
        for extent in extent::starting_from(tables, map, 0).chain(old) {
            let is_too_weak = state
                .chunk(extent.chunk)
                .is_some_and(|chunk| replication::is_too_weak(state, &chunk, inode.subvolume));
            violations.require(!is_too_weak, || {
                format!(
                    "chunk {} has less redundancy than file {ino} requires",
                    extent.chunk
                )
            });
        }
    }
}
