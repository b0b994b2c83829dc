//! The table of trash entries.

use std::sync::Arc;

use dfs_common::InodeId;
use prost::Message;

use crate::kv::{TableId, TableSchema, TableValue};

/// The number of the unlinked inode, which is the id of the entry -> entry.
pub(crate) struct Trash;

impl TableSchema for Trash {
    const ID: TableId = TableId::Trash;
    type Key = InodeId;
    type Value = TrashEntry;
}

/// Why content is in the trash.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TrashReason {
    /// Its last name was removed.
    Removed,
    /// Its name was given to another file, or it was overwritten.
    Replaced,
}

/// Where and when a file or tree in the trash lost its name. Its attributes and content are those
/// of an unlinked inode, whose number is the id of the entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TrashEntry {
    /// The inode that had the path. It differs from the id if the content was replaced.
    pub ino: InodeId,
    /// Directory it was in.
    pub parent: InodeId,
    /// Path it had there.
    pub path: Arc<[u8]>,
    /// Why it is in the trash.
    pub reason: TrashReason,
    /// When it entered the trash, in nanoseconds.
    pub at_ns: i64,
}

#[derive(Message)]
struct StoredTrashEntry {
    #[prost(uint64, tag = "1")]
    ino: u64,
    #[prost(uint64, tag = "2")]
    parent: u64,
    #[prost(bytes = "vec", tag = "3")]
    path: Vec<u8>,
    #[prost(bool, tag = "4")]
    is_replaced: bool,
    #[prost(int64, tag = "5")]
    at_ns: i64,
}

impl TableValue for TrashEntry {
    fn encode(&self) -> Vec<u8> {
        let stored = StoredTrashEntry {
            ino: self.ino.0,
            parent: self.parent.0,
            path: self.path.to_vec(),
            is_replaced: self.reason == TrashReason::Replaced,
            at_ns: self.at_ns,
        };
        stored.encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let stored = StoredTrashEntry::decode(bytes).ok()?;
        Some(Self {
            ino: InodeId(stored.ino),
            parent: InodeId(stored.parent),
            path: stored.path.into(),
            reason: if stored.is_replaced {
                TrashReason::Replaced
            } else {
                TrashReason::Removed
            },
            at_ns: stored.at_ns,
        })
    }
}
