//! The table of directory entries.

use std::ops::Bound;

use dfs_common::{InodeId, subvolume::SNAPSHOT_DIRECTORY};

use super::{inode, invalidation};
use crate::{
    MetaState,
    kv::{Key, KeyBuffer, TableId, TableSchema},
    subvolumes::{
        self,
        history::{self, HistoryScope},
        view::InodeView,
    },
};

/// (directory, name) -> inode number. Versioned.
pub(crate) struct Dentries;

impl TableSchema for Dentries {
    const ID: TableId = TableId::Dentries;
    type Key = DentryKey;
    type Value = u64;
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
        self.name.encode(out);
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        let (parent, name) = Key::decode(input)?;
        Some(Self { parent, name })
    }
}

/// Returns the inode of an entry, which may be `.snapshot` or below it.
pub(crate) fn get(state: &MetaState, parent: InodeId, name: &[u8]) -> Option<InodeId> {
    match InodeView::of(state, parent)? {
        InodeView::Live
            if name == SNAPSHOT_DIRECTORY && subvolumes::rooted_at(state, parent).is_some() =>
        {
            Some(parent.snapshot_directory())
        }
        InodeView::Live => {
            let key = DentryKey::new(parent, name);
            state.tables.get::<Dentries>(&key).map(InodeId)
        }
        InodeView::SnapshotDirectory(subvolume) => {
            let snapshot = state.snapshot_named(subvolume.id, name)?;
            Some(subvolume.root.in_snapshot(snapshot.id))
        }
        InodeView::Snapshot { snapshot, original } => {
            inode::get(state, parent)?;
            let key = DentryKey::new(original, name);
            let ino = history::get_at::<Dentries>(&state.tables, snapshot.id, &key)?;
            Some(InodeId(ino).in_snapshot(snapshot.id))
        }
    }
}

/// The entries of an existing directory whose names are greater than `after`, sorted by name.
pub(crate) fn list(
    state: &MetaState,
    dir: InodeId,
    after: &[u8],
) -> Box<dyn Iterator<Item = (Vec<u8>, InodeId)>> {
    match InodeView::of(state, dir) {
        None => Box::new(std::iter::empty()),
        Some(InodeView::Live) => {
            let start = DentryKey::new(dir, after);
            let entries = state.tables.scan::<Dentries>(&dir, Bound::Excluded(&start));
            Box::new(entries.map(|(key, ino)| (key.name, InodeId(ino))))
        }
        Some(InodeView::SnapshotDirectory(subvolume)) => {
            let mut entries: Vec<_> = state
                .snapshots(subvolume.id)
                .filter(|snapshot| snapshot.name.as_bytes() > after)
                .map(|snapshot| {
                    let name = snapshot.name.clone().into_bytes();
                    (name, subvolume.root.in_snapshot(snapshot.id))
                })
                .collect();
            entries.sort_unstable();
            Box::new(entries.into_iter())
        }
        Some(InodeView::Snapshot { snapshot, original }) => {
            let id = snapshot.id;
            let start = DentryKey::new(original, after);
            let entries = history::scan_at::<Dentries>(&state.tables, id, &original, &start)
                .filter(move |(key, _)| *key != start);
            Box::new(entries.map(move |(key, ino)| (key.name, InodeId(ino).in_snapshot(id))))
        }
    }
}

pub(crate) fn has_entries(state: &MetaState, dir: InodeId) -> bool {
    list(state, dir, b"").next().is_some()
}

/// Adds an entry, which must not exist.
pub(super) fn insert(state: &mut MetaState, key: &DentryKey, ino: InodeId) {
    let scope = scope_of(state, key.parent);
    history::put::<Dentries>(state, scope, key, &ino.0);
    history::note_added::<Dentries>(state, scope, key);
    invalidation::entry_changed(state, key.parent, &key.name, ino);
}

/// Removes the entry for `ino`.
pub(super) fn remove(state: &mut MetaState, key: &DentryKey, ino: InodeId) {
    let scope = scope_of(state, key.parent);
    history::delete::<Dentries>(state, scope, key);
    invalidation::entry_changed(state, key.parent, &key.name, ino);
}

fn scope_of(state: &MetaState, dir: InodeId) -> HistoryScope {
    if !state.subvolumes.has_any_snapshot() {
        return HistoryScope::NONE;
    }
    inode::get(state, dir).map_or(HistoryScope::NONE, |dir| dir.history_scope())
}
