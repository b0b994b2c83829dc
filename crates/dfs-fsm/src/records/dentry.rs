//! The tables of directory entries and of their reverse, the links. Both are *versioned*: their old
//! records are preserved for snapshots, as `query::history` describes.
//!
//! The first name of an inode is stored in the inode itself. The table of links has only the
//! further names of a file with several hard links.

use dfs_types::{FileKind, InodeId};
use prost::Message;

use super::file_kind::{decode_kind, encode_kind};
use crate::kv::{Key, KeyBuffer, TableId, TableSchema, TableValue};

/// (directory, name) -> inode. Versioned.
pub(crate) const DENTRIES: TableSchema<DentryKey, Dentry> = TableSchema::new(TableId::Dentries);

/// What a name refers to. It repeats the inode's file type, which never changes, so that a listing
/// of names reads no inodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Dentry {
    /// The number of the inode.
    pub ino: InodeId,
    /// Its type.
    pub kind: FileKind,
}

#[derive(Message)]
struct StoredDentry {
    #[prost(uint64, tag = "1")]
    ino: u64,
    #[prost(uint32, optional, tag = "2")]
    kind: Option<u32>,
}

impl TableValue for Dentry {
    fn encode(&self) -> Vec<u8> {
        let stored = StoredDentry {
            ino: self.ino.0,
            kind: Some(encode_kind(self.kind)),
        };
        stored.encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let stored = StoredDentry::decode(bytes).ok()?;
        Some(Self {
            ino: InodeId(stored.ino),
            kind: decode_kind(stored.kind?)?,
        })
    }
}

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
        Key::encode(&self.name, out);
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        let (parent, name) = Key::decode(input)?;
        Some(Self { parent, name })
    }
}

/// (inode number, directory, name). Versioned.
pub(crate) const LINKS: TableSchema<(InodeId, DentryKey), ()> = TableSchema::new(TableId::Links);

/// Directory -> an upper bound on the number of levels of directories below it, which is 0 without
/// a record. See `query::depth`.
pub(crate) const DIRECTORY_HEIGHTS: TableSchema<InodeId, u64> =
    TableSchema::new(TableId::DirectoryHeights);
