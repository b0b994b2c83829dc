//! Verifies that the list of cloned files is consistent and complete.

use dfs_types::InodeId;

use super::{tree::CurrentTree, violations::Violations};
use crate::{
    core_state::CoreState,
    query::{
        extent,
        replication::{self, PolicyFit},
    },
    records::cloned_file::{self, CLONED_FILE_QUEUES, CLONED_FILES},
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
    if !replication::lists_cloned_files(state) || header.needs_sweep() {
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
