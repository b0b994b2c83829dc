//! Garbage: unlinked files and removed trees that are not in the trash. The leader releases the
//! garbage that no session has open.

use std::{ops::Bound, sync::Arc};

use dfs_common::{CredentialId, InodeId};
use prost::Message;

use super::{editor::ContentEditor, trash::Retirement};
use crate::{
    ApplyResult, CommandReply, LinkState, MetaState, TrashEntry,
    chunks::refcount,
    kv::{Direction, TableId, TableSchema, TableValue},
    namespace::{
        dentry::{self, DentryKey},
        entries,
        inode::{self, Inode},
        inode_update::InodeUpdate,
        path,
    },
};

/// Maximum number of records that one step of a background operation processes, such as the entries
/// of removed trees that one command turns into garbage: a few tens of milliseconds of work.
pub const RELEASE_STEP: usize = 1000;

/// Inode number -> entry.
pub(crate) struct Garbage;

impl TableSchema for Garbage {
    const ID: TableId = TableId::Garbage;
    type Key = InodeId;
    type Value = GarbageEntry;
}

/// Index: (time of the unlink, inode number).
pub(crate) struct GarbageByAge;

impl TableSchema for GarbageByAge {
    const ID: TableId = TableId::GarbageByAge;
    type Key = (i64, InodeId);
    type Value = ();
}

/// An unlinked inode that is not in the trash.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct GarbageEntry {
    /// When it lost its name, in nanoseconds.
    pub(crate) unlinked_ns: i64,
    pub(crate) origin: GarbageOrigin,
}

impl GarbageEntry {
    /// The entry of content that leaves or bypasses the trash.
    pub(super) fn of(entry: TrashEntry) -> Self {
        Self {
            unlinked_ns: entry.at_ns,
            origin: GarbageOrigin::Unlinked {
                parent: entry.parent,
                path: entry.path,
            },
        }
    }
}

/// Determines which restricted credentials can still use an unlinked file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum GarbageOrigin {
    /// The directory and the path of its last name.
    Unlinked { parent: InodeId, path: Arc<[u8]> },
    /// It never had a name.
    CreatedBy(CredentialId),
}

impl GarbageOrigin {
    pub(crate) fn into_path(self) -> Option<Arc<[u8]>> {
        match self {
            Self::Unlinked { path, .. } => Some(path),
            Self::CreatedBy(_) => None,
        }
    }
}

#[derive(Message)]
struct StoredGarbageEntry {
    #[prost(int64, tag = "1")]
    unlinked_ns: i64,
    #[prost(uint64, tag = "2")]
    parent: u64,
    #[prost(bytes = "vec", tag = "3")]
    path: Vec<u8>,
    #[prost(bytes = "vec", optional, tag = "4")]
    creator: Option<Vec<u8>>,
}

impl TableValue for GarbageEntry {
    fn encode(&self) -> Vec<u8> {
        let mut stored = StoredGarbageEntry {
            unlinked_ns: self.unlinked_ns,
            ..StoredGarbageEntry::default()
        };
        match &self.origin {
            GarbageOrigin::Unlinked { parent, path } => {
                stored.parent = parent.0;
                stored.path = path.to_vec();
            }
            GarbageOrigin::CreatedBy(creator) => stored.creator = Some(creator.0.to_vec()),
        }
        stored.encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let stored = StoredGarbageEntry::decode(bytes).ok()?;
        let origin = match stored.creator {
            Some(creator) => GarbageOrigin::CreatedBy(CredentialId::from_slice(&creator)?),
            None => GarbageOrigin::Unlinked {
                parent: InodeId(stored.parent),
                path: stored.path.into(),
            },
        };
        Some(Self {
            unlinked_ns: stored.unlinked_ns,
            origin,
        })
    }
}

pub(crate) fn get(state: &MetaState, ino: InodeId) -> Option<GarbageEntry> {
    state.tables.get::<Garbage>(&ino)
}

pub(crate) fn by_age(
    state: &MetaState,
    direction: Direction,
) -> impl Iterator<Item = (i64, InodeId)> + use<> {
    let tables = &state.tables;
    let entries = tables.range::<GarbageByAge>(Bound::Unbounded, Bound::Unbounded, direction);
    entries.map(|(key, ())| key)
}

pub(crate) fn release_cost(state: &MetaState, ino: InodeId) -> u64 {
    let Some(inode) = inode::get(state, ino) else {
        return 1;
    };
    match inode.content() {
        Some(content) => 1 + content.extents,
        // The size of a directory is not stored. One command releases a step for all trees.
        None => {
            1 + dentry::list(state, ino, b"")
                .take(state.limits.step)
                .count() as u64
        }
    }
}

/// Marks an inode as garbage. The caller updates the references to its chunks.
pub(super) fn insert(state: &mut MetaState, ino: InodeId, inode: &Inode, entry: &GarbageEntry) {
    state
        .tables
        .put::<GarbageByAge>(&(entry.unlinked_ns, ino), &());
    state.tables.put::<Garbage>(&ino, entry);
    state.trash.count_garbage(inode, 1);
}

/// Deletes garbage, and skips other inodes.
pub(crate) fn release(state: &mut MetaState, now_ns: i64, inodes: &[InodeId]) -> ApplyResult {
    refcount::check_gc_running(state)?;
    let mut budget = state.limits.step;
    for &ino in inodes {
        let Some(entry) = get(state, ino) else {
            continue;
        };
        let Ok(mut inode) = InodeUpdate::load(state, ino) else {
            continue;
        };
        if let Ok(content) = inode.file() {
            let mut editor = ContentEditor::new(state, &inode, content, LinkState::Garbage);
            editor.clear();
            let (_, changes) = editor.finish();
            refcount::apply(state, changes, inode.subvolume);
        } else {
            release_entries(state, now_ns, &inode, entry.unlinked_ns, &mut budget);
            if dentry::has_entries(state, ino) {
                continue;
            }
            // Removing subdirectories has changed the stored inode.
            inode = InodeUpdate::load(state, ino)?;
        }
        state.tables.delete::<Garbage>(&ino);
        state
            .tables
            .delete::<GarbageByAge>(&(entry.unlinked_ns, ino));
        state.trash.count_garbage(&inode, -1);
        inode.delete(state);
    }
    Ok(CommandReply::Done)
}

/// Unlinks entries of a directory that is garbage, until `budget` is used up. Those that have no
/// other name become garbage of the same age.
fn release_entries(
    state: &mut MetaState,
    now_ns: i64,
    dir: &InodeUpdate,
    unlinked_ns: i64,
    budget: &mut usize,
) {
    let parent = dir.ino();
    for (name, ino) in dentry::list(state, parent, b"") {
        if *budget == 0 {
            return;
        }
        let Ok(mut inode) = InodeUpdate::load(state, ino) else {
            continue;
        };
        let extents = inode.content().map_or(0, |content| content.extents);
        *budget = budget.saturating_sub(extents.max(1) as usize);
        // Otherwise the snapshots taken while the tree was in the trash would keep its data.
        if inode.nlink == 1
            && let Some(epoch) = dir.unlinked_in
        {
            inode.mark_unreachable_since(state, epoch);
        }
        let path = path::of_entry(state, parent, &name);
        let retirement = Retirement::garbage(unlinked_ns, GarbageOrigin::Unlinked { parent, path });
        let entry = DentryKey { parent, name };
        entries::drop_link(state, now_ns, inode, &entry, |state, inode| {
            retirement.apply(state, inode);
        });
    }
}
