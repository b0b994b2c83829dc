//! The current tree, read into memory.

use std::collections::BTreeMap;

use dfs_types::InodeId;

use crate::{
    core_state::CoreState,
    query::inode,
    records::{DENTRIES, DentryKey, Inode},
};

/// The current inodes and directory entries, including those of the trash and garbage.
pub(super) struct CurrentTree {
    pub(super) inodes: BTreeMap<InodeId, Inode>,
    pub(super) dentries: Vec<(DentryKey, InodeId)>,
}

impl CurrentTree {
    pub(super) fn read(state: &CoreState) -> Self {
        let dentries = state.tables().all(DENTRIES);
        Self {
            inodes: inode::after(state, None).collect(),
            dentries: dentries.map(|(key, dentry)| (key, dentry.ino)).collect(),
        }
    }

    /// Returns `ino` and its ancestors, by first names. It ends even if there is a cycle.
    pub(super) fn ancestry(&self, ino: InodeId) -> impl Iterator<Item = InodeId> {
        std::iter::successors(Some(ino), |ino| self.inodes.get(ino)?.parent())
            .take(self.inodes.len() + 1)
    }
}
