//! The names of new files that are not committed yet. The cluster does not show them, so this mount
//! overlays them on its lookups and listings.

use std::{collections::BTreeMap, ops::Bound};

use dfs_types::InodeId;

/// A directory and a name in it.
pub(crate) type Dentry = (InodeId, Vec<u8>);

/// A one-to-one map between names and uncommitted files.
#[derive(Default)]
pub(crate) struct UncommittedNames {
    by_name: BTreeMap<Dentry, InodeId>,
    by_inode: BTreeMap<InodeId, Dentry>,
}

impl UncommittedNames {
    pub(crate) fn insert(&mut self, dir: InodeId, name: &[u8], ino: InodeId) {
        self.remove(ino);
        if let Some(previous) = self.by_name.insert((dir, name.to_vec()), ino) {
            self.by_inode.remove(&previous);
        }
        self.by_inode.insert(ino, (dir, name.to_vec()));
    }

    pub(crate) fn get(&self, dir: InodeId, name: &[u8]) -> Option<InodeId> {
        if self.by_name.is_empty() {
            return None;
        }
        self.by_name.get(&(dir, name.to_vec())).copied()
    }

    pub(crate) fn directory_of(&self, ino: InodeId) -> Option<InodeId> {
        self.by_inode.get(&ino).map(|(dir, _)| *dir)
    }

    pub(crate) fn name_of(&self, ino: InodeId) -> Option<Dentry> {
        self.by_inode.get(&ino).cloned()
    }

    /// Removes the name of a file and returns it.
    pub(crate) fn remove(&mut self, ino: InodeId) -> Option<Dentry> {
        let dentry = self.by_inode.remove(&ino)?;
        self.by_name.remove(&dentry);
        Some(dentry)
    }

    /// The names in `dir` that sort after `after`, in order.
    pub(crate) fn list(
        &self,
        dir: InodeId,
        after: &[u8],
    ) -> impl Iterator<Item = (&[u8], InodeId)> {
        self.by_name
            .range((Bound::Excluded((dir, after.to_vec())), Bound::Unbounded))
            .take_while(move |((parent, _), _)| *parent == dir)
            .map(|((_, name), ino)| (name.as_slice(), *ino))
    }

    pub(crate) fn files_in(&self, dir: InodeId) -> Vec<InodeId> {
        self.list(dir, b"").map(|(_, ino)| ino).collect()
    }
}
