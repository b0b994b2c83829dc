//! The trash in the order in which it is listed.

use std::{ops::Bound, sync::Arc};

use dfs_common::InodeId;

use super::TrashEntry;
use crate::{
    MetaState,
    kv::{Key, KeyBuffer, TableId, TableSchema},
};

/// Index: (path, time of entry, id).
pub(crate) struct TrashByPath;

impl TableSchema for TrashByPath {
    const ID: TableId = TableId::TrashByPath;
    type Key = TrashCursor;
    type Value = ();
}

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
    state: &MetaState,
    after: &TrashCursor,
) -> impl Iterator<Item = TrashCursor> + use<> {
    let entries = state
        .tables
        .scan::<TrashByPath>(&(), Bound::Excluded(after));
    entries.map(|(cursor, ())| cursor)
}
