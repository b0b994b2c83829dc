//! Retirement: what becomes of a file or tree that loses its last name. It goes to the *trash*,
//! from which it can be restored, or becomes *garbage*, which is deleted once no session has it
//! open.
//!
//! ```text
//!   linked ──unlinked, replaced──► trash ──expired, emptied, evicted──► garbage ──► released
//!      ▲                             │
//!      └───────── restored ──────────┘
//! ```
//!
//! A regular file that loses its last name keeps its inode, so that open descriptors continue to
//! work. It is either a trash entry or garbage, and stays fully replicated. The same holds for the
//! top directory of a removed tree; the inodes below it keep their names.
//!
//! To keep frequent rewrites from filling the trash, short-lived content is kept only while the
//! trash has few entries for its path.
//!
//! The leader lets garbage reach a minimum age before it releases it. For a file that leaves the
//! trash, that age counts from when the file entered the trash, because it has had no name since.

use std::ops::Bound;

use dfs_types::{Attr, InodeId, Timestamp};

use super::{
    inode_update::InodeUpdate,
    link,
    refcount::{RefcountChanges, move_references},
    versioned,
};
use crate::{
    command::TRASH_REASONS_VERSION,
    core_state::CoreState,
    error::ApplyError,
    query::{dentry, extent, path, subvolume},
    records::{
        DentryKey, EXTENTS, GARBAGE, GARBAGE_BY_AGE, GarbageEntry, GarbageOrigin, HistoryScope,
        Inode, InodeKind, LinkState, TRASH, TRASH_BY_AGE, TRASH_BY_PATH, TrashCursor, TrashEntry,
        TrashReason, time::seconds, trash,
    },
};

/// Content that is removed or replaced within this many seconds of its creation is short-lived.
const SHORT_LIVED_AGE_S: u32 = 10;
/// Short-lived content is not kept if its path has this many entries in the trash.
const SHORT_LIVED_ENTRIES_MAX: usize = 8;

/// The destination of an unlinked inode: the trash or garbage.
pub(crate) enum Retirement {
    Trash(TrashEntry),
    Garbage(GarbageEntry),
}

impl Retirement {
    /// Decides whether the content that `inode` had under `name` goes to the trash or becomes
    /// garbage.
    pub(crate) fn choose(
        state: &CoreState,
        now_ns: i64,
        inode: &InodeUpdate,
        name: &DentryKey,
        reason: TrashReason,
    ) -> Self {
        // A metadata node of an earlier release applies the same log, and must store the same
        // record.
        let has_all_reasons = state.cluster().header().feature_version >= TRASH_REASONS_VERSION;
        let reason = match reason {
            TrashReason::Expired | TrashReason::Salvaged if !has_all_reasons => {
                TrashReason::Removed
            }
            reason => reason,
        };
        let entry = TrashEntry {
            ino: inode.ino(),
            parent: name.parent,
            path: path::of_entry(state, name.parent, &name.name),
            ancestors: path::former_ancestors(state, name.parent),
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
    pub(crate) fn record(self, state: &mut CoreState, inode: &mut InodeUpdate) {
        inode
            .unlinked_in
            .get_or_insert(state.subvolumes().snapshot_epoch());
        let id = inode.ino();
        match self {
            Self::Trash(entry) => {
                let tables = state.tables_mut();
                tables.put(TRASH_BY_AGE, &(inode.subvolume, entry.at_ns, id), &());
                tables.put(TRASH_BY_PATH, &TrashCursor::of(id, &entry), &());
                tables.put(TRASH, &id, &entry);
                state.trash_mut().count_trash(inode, 1);
            }
            Self::Garbage(entry) => add_garbage(state, id, inode, &entry),
        }
    }

    /// Like [`Retirement::record`], for an inode that has just lost its last name.
    pub(crate) fn apply(self, state: &mut CoreState, inode: &mut InodeUpdate) {
        move_references(state, inode, LinkState::Linked, self.link_state());
        self.record(state, inode);
    }
}

/// Moves an inode that has just lost its last name to the trash, or makes it garbage if it is not
/// to be kept.
pub(crate) fn retire(
    state: &mut CoreState,
    now_ns: i64,
    inode: &mut InodeUpdate,
    name: &DentryKey,
    reason: TrashReason,
) {
    Retirement::choose(state, now_ns, inode, name, reason).apply(state, inode);
}

fn is_worth_keeping(state: &CoreState, inode: &Inode, entry: &TrashEntry) -> bool {
    if subvolume::trash_retention_of(state, inode.subvolume) == 0 {
        return false;
    }
    let Some(content) = inode.content() else {
        return true;
    };
    let age_s = seconds(entry.at_ns).saturating_sub(content.created_s);
    age_s >= SHORT_LIVED_AGE_S || !has_many_entries(state, &entry.path)
}

fn has_many_entries(state: &CoreState, path: &[u8]) -> bool {
    let mut entries = state
        .tables()
        .scan(TRASH_BY_PATH, &path.to_vec(), Bound::Unbounded);
    entries.nth(SHORT_LIVED_ENTRIES_MAX - 1).is_some()
}

/// Returns the trash entry for the content of a file that is being replaced, unless the content is
/// empty or not to be kept.
pub(crate) fn entry_for_replaced(
    state: &CoreState,
    now_ns: i64,
    inode: &InodeUpdate,
) -> Option<TrashEntry> {
    inode.content().filter(|content| content.size > 0)?;
    let ino = inode.ino();
    let reason = TrashReason::Replaced;
    match &inode.name {
        Some(name) => match Retirement::choose(state, now_ns, inode, name, reason) {
            Retirement::Trash(entry) => Some(entry),
            Retirement::Garbage(_) => None,
        },
        // Another client has unlinked the file since it was opened.
        None => trash::get(state.tables(), ino)
            .map(|entry| TrashEntry {
                reason,
                at_ns: now_ns,
                ..entry
            })
            .filter(|entry| is_worth_keeping(state, inode, entry)),
    }
}

/// Copies a file, as it was `before` its content was replaced, to a new inode in the trash. Adds
/// the references of the copy to `changes`.
///
/// # Errors
/// No inode number is left. Nothing has changed.
pub(crate) fn copy_to_trash(
    state: &mut CoreState,
    before: &CoreState,
    inode: &InodeUpdate,
    entry: TrashEntry,
    changes: &mut RefcountChanges,
) -> Result<(), ApplyError> {
    let mut copy = unnamed_copy(state, inode)?;
    if let InodeKind::File(content) = &mut copy.kind {
        let map = state.namespace_mut().allocate_extent_map();
        for extent in extent::starting_from(before.tables(), content.map(), 0) {
            let key = (map, extent.offset);
            versioned::put(state, EXTENTS, HistoryScope::NONE, &key, &extent.data());
            changes.add(extent, LinkState::Trashed);
        }
        content.map_id = map.0;
    }
    Retirement::Trash(entry).record(state, &mut copy);
    copy.store(state);
    Ok(())
}

/// Hands the extents of a file in `link_state` over to a new inode in the trash or to new garbage.
/// The caller must give the file another extent map.
///
/// # Errors
/// No inode number is left. Nothing has changed.
pub(crate) fn detach_content(
    state: &mut CoreState,
    inode: &InodeUpdate,
    link_state: LinkState,
    retirement: Retirement,
) -> Result<(), ApplyError> {
    let mut heir = unnamed_copy(state, inode)?;
    if matches!(retirement, Retirement::Garbage(_)) {
        heir.xattrs.clear();
    }
    move_references(state, &heir, link_state, retirement.link_state());
    retirement.record(state, &mut heir);
    heir.store(state);
    Ok(())
}

fn unnamed_copy(state: &mut CoreState, inode: &Inode) -> Result<InodeUpdate, ApplyError> {
    let mut copy = InodeUpdate::create(state.namespace_mut().allocate(1)?, inode.clone());
    copy.nlink = 0;
    copy.name = None;
    Ok(copy)
}

/// Removes a name and returns the resulting attributes of its inode. With its last name, a regular
/// file or a directory with entries is passed to `retire`, which makes it a trash entry or garbage.
/// Any other inode is deleted.
pub(crate) fn drop_link(
    state: &mut CoreState,
    now_ns: i64,
    mut inode: InodeUpdate,
    entry: &DentryKey,
    retire: impl FnOnce(&mut CoreState, &mut InodeUpdate),
) -> Attr {
    let ino = inode.ino();
    let is_last_name = inode.nlink == 1;
    link::remove_name(state, &mut inode, entry);
    inode.ctime = Timestamp::from_ns(now_ns);
    inode.touch(state);
    if !is_last_name {
        return inode.store(state);
    }
    if inode.content().is_some() || (inode.is_directory() && dentry::has_entries(state, ino)) {
        retire(state, &mut inode);
        return inode.store(state);
    }
    let attr = state.attr_of(ino, &inode);
    inode.delete(state);
    attr
}

/// Marks an inode as garbage. The caller updates the references to its chunks.
pub(crate) fn add_garbage(
    state: &mut CoreState,
    ino: InodeId,
    inode: &Inode,
    entry: &GarbageEntry,
) {
    state
        .tables_mut()
        .put(GARBAGE_BY_AGE, &(entry.unlinked_ns, ino), &());
    state.tables_mut().put(GARBAGE, &ino, entry);
    state.trash_mut().count_garbage(inode, 1);
}
