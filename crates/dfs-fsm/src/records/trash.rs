//! The table of trash entries, and its indexes by age (for expiry) and by path (for listings).

use std::{cmp::Reverse, collections::BinaryHeap, ops::Bound, sync::Arc};

use dfs_types::{InodeId, SubvolumeId};
use prost::Message;

use crate::kv::{Key, KeyBuffer, TableId, TableSchema, TableValue, Tables};

/// Entry id -> entry. The id is the number of the unlinked inode.
pub(crate) const TRASH: TableSchema<InodeId, TrashEntry> = TableSchema::new(TableId::Trash);

/// Why content is in the trash.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TrashReason {
    /// Its last name was removed. Before feature version 4, expired and salvaged files got this
    /// reason too.
    Removed,
    /// Its name was given to another file, or it was overwritten.
    Replaced,
    /// An expiry policy removed its last name.
    Expired,
    /// A client could not commit the data to its file, and has saved it in the trash instead. The
    /// content never had the name under which it is listed.
    Salvaged,
}

/// A directory above a removed name, with its permissions at the time of the removal. These
/// permissions continue to protect the content after the directory has been deleted.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct FormerAncestor {
    /// Inode number of the directory.
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    /// Permission bits. An ACL is not recorded, so a directory with an ACL is recorded as private
    /// to its owner.
    #[prost(uint32, tag = "2")]
    pub mode: u32,
    /// Owner.
    #[prost(uint32, tag = "3")]
    pub uid: u32,
    /// Group.
    #[prost(uint32, tag = "4")]
    pub gid: u32,
}

/// Where and when a file or tree in the trash lost its name. Its attributes and content are those
/// of an unlinked inode, whose number is the id of the entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TrashEntry {
    /// The inode that had the path. It differs from the entry's id if the file was overwritten in
    /// place, in which case the old content moved to a new inode.
    pub ino: InodeId,
    /// Directory it was in.
    pub parent: InodeId,
    /// Path it had there.
    pub path: Arc<[u8]>,
    /// The nearest directories of the path, from `parent` upwards.
    pub ancestors: Vec<FormerAncestor>,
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
    #[prost(message, repeated, tag = "6")]
    ancestors: Vec<FormerAncestor>,
    /// At most one of the three flags is set. An entry without any was removed.
    #[prost(bool, tag = "7")]
    is_expired: bool,
    #[prost(bool, tag = "8")]
    is_salvaged: bool,
}

impl TableValue for TrashEntry {
    fn encode(&self) -> Vec<u8> {
        let stored = StoredTrashEntry {
            ino: self.ino.0,
            parent: self.parent.0,
            path: self.path.to_vec(),
            is_replaced: self.reason == TrashReason::Replaced,
            at_ns: self.at_ns,
            ancestors: self.ancestors.clone(),
            is_expired: self.reason == TrashReason::Expired,
            is_salvaged: self.reason == TrashReason::Salvaged,
        };
        stored.encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let stored = StoredTrashEntry::decode(bytes).ok()?;
        Some(Self {
            ino: InodeId(stored.ino),
            parent: InodeId(stored.parent),
            path: stored.path.into(),
            ancestors: stored.ancestors,
            reason: if stored.is_replaced {
                TrashReason::Replaced
            } else if stored.is_expired {
                TrashReason::Expired
            } else if stored.is_salvaged {
                TrashReason::Salvaged
            } else {
                TrashReason::Removed
            },
            at_ns: stored.at_ns,
        })
    }
}

/// Index: (the inode's subvolume, time of entry, id). Each subvolume has its own retention.
pub(crate) const TRASH_BY_AGE: TableSchema<(SubvolumeId, i64, InodeId), ()> =
    TableSchema::new(TableId::TrashByAge);

/// The entries of one subvolume that follow `after`, oldest first.
pub(crate) fn queue(
    tables: &Tables,
    subvolume: SubvolumeId,
    after: Option<(i64, InodeId)>,
) -> impl Iterator<Item = (i64, InodeId)> + use<> {
    let after = after.map(|(at_ns, id)| (subvolume, at_ns, id));
    let start = after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
    let entries = tables.scan(TRASH_BY_AGE, &subvolume, start);
    entries.map(|((_, at_ns, id), ())| (at_ns, id))
}

/// The entries of each subvolume that follow `after`, oldest first.
pub(crate) fn queues(
    tables: &Tables,
    after: Option<(i64, InodeId)>,
) -> Vec<(SubvolumeId, impl Iterator<Item = (i64, InodeId)> + use<>)> {
    let mut queues = Vec::new();
    let mut next = tables.all(TRASH_BY_AGE).next();
    while let Some(((subvolume, ..), ())) = next {
        queues.push((subvolume, queue(tables, subvolume, after)));
        let last = (subvolume, i64::MAX, InodeId(u64::MAX));
        next = tables
            .scan(TRASH_BY_AGE, &(), Bound::Excluded(&last))
            .next();
    }
    queues
}

/// All entries that follow `after`, oldest first.
pub(crate) fn by_age(
    tables: &Tables,
    after: Option<(i64, InodeId)>,
) -> impl Iterator<Item = (i64, InodeId)> + use<> {
    let mut queues = queues(tables, after);
    let mut heads: BinaryHeap<_> = queues
        .iter_mut()
        .enumerate()
        .filter_map(|(index, (_, queue))| Some(Reverse((queue.next()?, index))))
        .collect();
    std::iter::from_fn(move || {
        let Reverse((oldest, index)) = heads.pop()?;
        heads.extend(queues[index].1.next().map(|next| Reverse((next, index))));
        Some(oldest)
    })
}

/// Index: (path, time of entry, id).
pub(crate) const TRASH_BY_PATH: TableSchema<TrashCursor, ()> =
    TableSchema::new(TableId::TrashByPath);

/// Position of an entry in the trash, which is sorted by path and then by age, oldest first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TrashCursor {
    /// Path.
    pub path: Arc<[u8]>,
    /// When it entered the trash, in nanoseconds.
    pub at_ns: i64,
    /// The unlinked inode.
    pub id: InodeId,
}

impl TrashCursor {
    /// The position before all entries of a path.
    #[must_use]
    pub fn before(path: &[u8]) -> Self {
        Self {
            path: path.into(),
            at_ns: i64::MIN,
            id: InodeId(0),
        }
    }

    pub(crate) fn of(id: InodeId, entry: &TrashEntry) -> Self {
        Self {
            path: Arc::clone(&entry.path),
            at_ns: entry.at_ns,
            id,
        }
    }
}

impl Key for TrashCursor {
    fn encode(&self, out: &mut KeyBuffer) {
        Key::encode(&(self.path.to_vec(), self.at_ns, self.id), out);
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        let (path, at_ns, id): (Vec<u8>, _, _) = Key::decode(input)?;
        let path = path.into();
        Some(Self { path, at_ns, id })
    }
}

pub(crate) fn after(
    tables: &Tables,
    after: &TrashCursor,
) -> impl Iterator<Item = TrashCursor> + use<> {
    let entries = tables.scan(TRASH_BY_PATH, &(), Bound::Excluded(after));
    entries.map(|(cursor, ())| cursor)
}

pub(crate) fn get(tables: &Tables, id: InodeId) -> Option<TrashEntry> {
    tables.get(TRASH, &id)
}
