//! The tables of directory entries and of their reverse, the links.
//!
//! The first name of an inode is in the inode. The links are only the further names of hard links.

use dfs_common::InodeId;

use crate::kv::{Key, KeyBuffer, TableId, TableSchema};

/// (directory, name) -> inode number. Versioned.
pub(crate) const DENTRIES: TableSchema<DentryKey, u64> = TableSchema::new(TableId::Dentries);

/// A name in a directory.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct DentryKey {
    pub(crate) parent: InodeId,
    pub(crate) name: Vec<u8>,
}

impl DentryKey {
    pub(crate) fn new(parent: InodeId, name: &[u8]) -> Self {
        Self {
            parent,
            name: name.to_vec(),
        }
    }
}

impl Key for DentryKey {
    fn encode(&self, out: &mut KeyBuffer) {
        self.parent.encode(out);
        self.name.encode(out);
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        let (parent, name) = Key::decode(input)?;
        Some(Self { parent, name })
    }
}

/// (inode number, directory, name). Versioned.
pub(crate) const LINKS: TableSchema<(InodeId, DentryKey), ()> = TableSchema::new(TableId::Links);
