//! The trash: unlinked files and removed trees that can be restored.
//!
//! ```text
//!   linked ──unlinked, replaced──► trash ──expired, emptied, evicted──► garbage ──► released
//!      ▲                             │
//!      └───────── restored ──────────┘
//! ```
//!
//! A regular file that loses its last name keeps its inode, so that open descriptors continue to
//! work. It is exactly one of a trash entry and garbage, and stays fully replicated. The same holds
//! for the top directory of a removed tree; the inodes below it keep their names.
//!
//! To keep frequent rewrites from filling the trash, short-lived content is kept only while the
//! trash has few entries for its path. Content that existed at the last backup is exempt, because a
//! restore of that backup needs its chunks.
//!
//! The grace period of a file that leaves the trash counts from when it entered the trash, because
//! it has had no name since.

mod age_index;
mod entry;
mod path_index;

use std::ops::Bound;

use dfs_common::{InodeId, SubvolumeId, Timestamp, subvolume::Usage};

pub(crate) use self::{
    age_index::{TrashByAge, by_age, queues},
    entry::Trash,
    path_index::{TrashByPath, after},
};
pub use self::{
    entry::{TrashEntry, TrashReason},
    path_index::TrashCursor,
};
use super::{
    extent::{self, Extents},
    garbage::{self, GarbageEntry, GarbageOrigin},
    move_references, seconds,
};
use crate::{
    ApplyError, ApplyResult, CommandReply, EventKind, LinkState, MetaState,
    chunks::refcount::RefcountChanges,
    namespace::{
        dentry::DentryKey,
        entries,
        inode::{self, Inode, InodeKind},
        inode_update::InodeUpdate,
        link, path,
    },
    subvolumes::{
        self, conversion,
        history::{self, HistoryScope},
    },
};

/// Content that is removed or replaced within this many seconds of its creation is short-lived.
const SHORT_LIVED_AGE_S: u32 = 10;
/// Short-lived content is not kept if its path has this many entries in the trash.
const SHORT_LIVED_ENTRIES_MAX: usize = 8;

pub(crate) fn get(state: &MetaState, id: InodeId) -> Option<TrashEntry> {
    state.tables.get::<Trash>(&id)
}

/// The destination of an unlinked inode: the trash or garbage.
pub(crate) enum Retirement {
    Trash(TrashEntry),
    Garbage(GarbageEntry),
}

impl Retirement {
    /// Chooses the trash if the content that `inode` had under a name is to be kept.
    pub(crate) fn choose(
        state: &MetaState,
        now_ns: i64,
        inode: &InodeUpdate,
        name: &DentryKey,
        reason: TrashReason,
    ) -> Self {
        let entry = TrashEntry {
            ino: inode.ino(),
            parent: name.parent,
            path: path::of_entry(state, name.parent, &name.name),
            reason,
            at_ns: now_ns,
        };
        if is_worth_keeping(state, inode, &entry) {
            Self::Trash(entry)
        } else {
            Self::Garbage(GarbageEntry::of(entry))
        }
    }

    pub(crate) fn garbage(unlinked_ns: i64, origin: GarbageOrigin) -> Self {
        Self::Garbage(GarbageEntry {
            unlinked_ns,
            origin,
        })
    }

    pub(crate) fn link_state(&self) -> LinkState {
        match self {
            Self::Trash(_) => LinkState::Trashed,
            Self::Garbage(_) => LinkState::Garbage,
        }
    }

    /// Adds the entry. The caller updates the references to the inode's chunks.
    pub(crate) fn record(self, state: &mut MetaState, inode: &mut InodeUpdate) {
        inode.unlinked_in.get_or_insert(state.subvolumes.epoch());
        let id = inode.ino();
        match self {
            Self::Trash(entry) => {
                let tables = &mut state.tables;
                tables.put::<TrashByAge>(&(inode.subvolume, entry.at_ns, id), &());
                tables.put::<TrashByPath>(&TrashCursor::of(id, &entry), &());
                tables.put::<Trash>(&id, &entry);
                state.trash.count_trash(inode, 1);
            }
            Self::Garbage(entry) => garbage::insert(state, id, inode, &entry),
        }
    }

    /// Like [`Retirement::record`], for an inode that has just lost its last name.
    pub(crate) fn apply(self, state: &mut MetaState, inode: &mut InodeUpdate) {
        move_references(
            state,
            inode.ino(),
            inode,
            LinkState::Linked,
            self.link_state(),
        );
        self.record(state, inode);
    }
}

/// Moves an inode that has just lost its last name to the trash, or makes it garbage if it is not
/// to be kept.
pub(crate) fn retire(
    state: &mut MetaState,
    now_ns: i64,
    inode: &mut InodeUpdate,
    name: &DentryKey,
    reason: TrashReason,
) {
    Retirement::choose(state, now_ns, inode, name, reason).apply(state, inode);
}

fn is_worth_keeping(state: &MetaState, inode: &Inode, entry: &TrashEntry) -> bool {
    if state.trash_retention_of(inode.subvolume) == 0 {
        return false;
    }
    let Some(content) = inode.content() else {
        return true;
    };
    let age_s = seconds(entry.at_ns).saturating_sub(content.created_s);
    // May also be true for content that was created later in the second of the backup.
    let backup_s = state.trash.backup_s();
    let is_in_backup = backup_s.is_some_and(|at_s| content.created_s <= at_s);
    age_s >= SHORT_LIVED_AGE_S || is_in_backup || !has_many_entries(state, &entry.path)
}

fn has_many_entries(state: &MetaState, path: &[u8]) -> bool {
    let mut entries = state
        .tables
        .scan::<TrashByPath>(&path.to_vec(), Bound::Unbounded);
    entries.nth(SHORT_LIVED_ENTRIES_MAX - 1).is_some()
}

/// Copies a file, as it was `before` its content was replaced, to a new inode in the trash, unless
/// the content is empty or not to be kept. Adds the references of the copy to `changes`. An error
/// changes nothing.
pub(super) fn keep_replaced_content(
    state: &mut MetaState,
    before: &MetaState,
    now_ns: i64,
    inode: &InodeUpdate,
    changes: &mut RefcountChanges,
) -> Result<(), ApplyError> {
    if inode.content().is_none_or(|content| content.size == 0) {
        return Ok(());
    }
    let ino = inode.ino();
    let reason = TrashReason::Replaced;
    let entry = match &inode.name {
        Some(name) => match Retirement::choose(state, now_ns, inode, name, reason) {
            Retirement::Trash(entry) => Some(entry),
            Retirement::Garbage(_) => None,
        },
        // Another client has unlinked the file since it was opened.
        None => get(state, ino)
            .map(|entry| TrashEntry {
                reason,
                at_ns: now_ns,
                ..entry
            })
            .filter(|entry| is_worth_keeping(state, inode, entry)),
    };
    let Some(entry) = entry else {
        return Ok(());
    };
    let id = state.namespace.allocate(1)?;
    for extent in extent::all(&before.tables, ino) {
        history::put::<Extents>(
            state,
            HistoryScope::NONE,
            &(id, extent.offset),
            &extent.data(),
        );
        changes.add(extent, LinkState::Trashed);
    }
    let mut copy = InodeUpdate::create(id, Inode::clone(inode));
    copy.nlink = 0;
    copy.name = None;
    Retirement::Trash(entry).record(state, &mut copy);
    copy.store(state);
    Ok(())
}

fn remove(state: &mut MetaState, id: InodeId, inode: &Inode, entry: &TrashEntry) {
    let tables = &mut state.tables;
    tables.delete::<Trash>(&id);
    tables.delete::<TrashByAge>(&(inode.subvolume, entry.at_ns, id));
    tables.delete::<TrashByPath>(&TrashCursor::of(id, entry));
    state.trash.count_trash(inode, -1);
}

/// Turns trash entries into garbage, and skips other ids.
pub(crate) fn drop_entries(state: &mut MetaState, ids: &[InodeId]) -> CommandReply {
    let mut files = 0;
    let mut bytes = 0_u64;
    for &id in ids {
        let Some((entry, inode)) = get(state, id).zip(inode::get(state, id)) else {
            continue;
        };
        files += 1;
        bytes = bytes.saturating_add(inode.content().map_or(0, |file| file.allocated_bytes));
        remove(state, id, &inode, &entry);
        garbage::insert(state, id, &inode, &GarbageEntry::of(entry));
        move_references(state, id, &inode, LinkState::Trashed, LinkState::Garbage);
    }
    CommandReply::TrashDropped { files, bytes }
}

/// Links a trash entry under a name, which must be free.
pub(crate) fn restore(
    state: &mut MetaState,
    now_ns: i64,
    id: InodeId,
    parent: InodeId,
    name: &[u8],
) -> ApplyResult {
    let entry = get(state, id).ok_or(ApplyError::NotInTrash { id })?;
    let mut inode = InodeUpdate::load(state, id)?;
    let subvolume = subvolumes::containing(state, &entries::check_free(state, parent, name)?);
    // Snapshots may need the inode to stay in its subvolume, and a tree cannot be assigned to
    // another one in a single step.
    let origin = subvolumes::containing(state, &inode);
    if origin != subvolume && (origin != SubvolumeId::NONE || inode.is_directory()) {
        return Err(ApplyError::CrossSubvolume { ino: id, parent });
    }
    let bytes = inode.content().map_or(0, |file| file.allocated_bytes);
    state.check_quota(subvolume, Usage { bytes, inodes: 1 })?;

    remove(state, id, &inode, &entry);
    move_references(state, id, &inode, LinkState::Trashed, LinkState::Linked);
    conversion::adopt(state, &mut inode, subvolume);
    inode.unlinked_in = None;
    inode.ctime = Timestamp::from_ns(now_ns);
    if let InodeKind::File(content) = &mut inode.kind {
        content.created_s = seconds(now_ns);
    }
    inode.touch(state);
    link::add_name(state, &mut inode, DentryKey::new(parent, name));
    entries::entries_changed(state, now_ns, parent);
    let name = String::from_utf8_lossy(&path::of_entry(state, parent, name)).into_owned();
    let event = EventKind::TrashRestored { name, bytes };
    state.cluster.record_event(now_ns, event);
    inode.reply(state)
}
