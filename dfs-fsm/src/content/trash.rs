//! Unlinked files: the trash, from which they can be restored, and garbage.
//!
//! ```text
//!   linked ──unlinked, replaced──► trash ──expired, emptied, evicted──► garbage ──► released
//!      ▲                             │
//!      └───────── restored ──────────┘
//! ```
//!
//! A regular file that loses its last name keeps its inode, so that open descriptors continue to
//! work. It is exactly one of a trash entry and garbage, and stays fully replicated. The leader
//! releases garbage that no session has open.
//!
//! To keep frequent rewrites from filling the trash, short-lived content is kept only while the
//! trash has few entries for its path. Content that existed at the last backup is exempt, because a
//! restore of that backup needs its chunks.
//!
//! The grace period of a file that leaves the trash counts from when it entered the trash, because
//! it has had no name since.

use std::{ops::Bound, sync::Arc};

use dfs_common::{Attr, InodeId, Timestamp};

use crate::{
    cluster::event::EventKind,
    command::{ApplyResult, CommandReply},
    error::ApplyError,
    namespace::dentry::EntryName,
    record::{
        FileState, GarbageEntry, GarbageOrigin, Inode, InodeKind, Shared, TrashEntry, TrashReason,
    },
    state::MetaState,
};

/// Content that is removed or replaced within this many seconds of its creation is short-lived.
const SHORT_LIVED_AGE_S: u32 = 10;
/// Short-lived content is not kept if its path has this many entries in the trash.
const SHORT_LIVED_ENTRIES_MAX: usize = 8;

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

/// Converts nanoseconds to seconds, limited to what a record can hold (until 2106).
pub(crate) fn seconds(ns: i64) -> u32 {
    u32::try_from((ns / 1_000_000_000).max(0)).unwrap_or(u32::MAX)
}

/// Changes.
impl MetaState {
    /// The trash entry for the content that `ino` has under a name; `None` if it is not to be kept.
    fn new_trash_entry(
        &self,
        now_ns: i64,
        ino: InodeId,
        parent: InodeId,
        name: &[u8],
        reason: TrashReason,
    ) -> Option<TrashEntry> {
        if self.trash_retention_ns == 0 {
            return None;
        }
        let entry = TrashEntry {
            ino,
            parent,
            path: self.path_of_entry(parent, name),
            reason,
            at_ns: now_ns,
        };
        self.is_worth_keeping(ino, &entry).then_some(entry)
    }

    fn is_worth_keeping(&self, ino: InodeId, entry: &TrashEntry) -> bool {
        let Ok(content) = self.file(ino) else {
            return false;
        };
        let age_s = seconds(entry.at_ns).saturating_sub(content.created_s);
        // May also be true for content that was created later in the second of the backup.
        let is_in_backup = self.backup_s.is_some_and(|at_s| content.created_s <= at_s);
        age_s >= SHORT_LIVED_AGE_S || is_in_backup || !self.has_many_entries(&entry.path)
    }

    fn has_many_entries(&self, path: &Arc<[u8]>) -> bool {
        self.trash_by_path
            .range(TrashCursor::before(path)..)
            .take_while(|other| other.path == *path)
            .nth(SHORT_LIVED_ENTRIES_MAX - 1)
            .is_some()
    }

    /// Moves a file that has lost its last name to the trash, or makes it garbage if it is not to be
    /// kept.
    pub(crate) fn retire_file(
        &mut self,
        now_ns: i64,
        ino: InodeId,
        parent: InodeId,
        name: &[u8],
        reason: TrashReason,
    ) {
        let Some(entry) = self.new_trash_entry(now_ns, ino, parent, name, reason) else {
            let path = self.path_of_entry(parent, name);
            return self.discard_file(now_ns, ino, GarbageOrigin::Unlinked { parent, path });
        };
        self.insert_trash(ino, Arc::new(entry));
        self.move_references(ino, Some(FileState::Linked), Some(FileState::Trashed));
    }

    /// Makes a file without a name garbage.
    pub(crate) fn discard_file(&mut self, now_ns: i64, ino: InodeId, origin: GarbageOrigin) {
        let entry = GarbageEntry {
            unlinked_ns: now_ns,
            origin,
        };
        self.insert_garbage(ino, entry);
        self.move_references(ino, Some(FileState::Linked), Some(FileState::Garbage));
    }

    /// Copies a file whose content is about to be replaced to a new inode in the trash, unless the
    /// content is empty or not to be kept.
    pub(crate) fn trash_replaced_content(&mut self, now_ns: i64, ino: InodeId) {
        let Some(inode) = self.inodes.get(&ino).cloned() else {
            return;
        };
        if inode.content().is_none_or(|content| content.size == 0) {
            return;
        }
        let entry = match self.trash.get(&ino) {
            // Another client has unlinked the file since it was opened.
            Some(entry) => Some(TrashEntry {
                reason: TrashReason::Replaced,
                at_ns: now_ns,
                ..TrashEntry::clone(entry)
            })
            .filter(|entry| self.is_worth_keeping(ino, entry)),
            None => self.dentries_of(ino).next().and_then(|(parent, name)| {
                self.new_trash_entry(now_ns, ino, parent, &name, TrashReason::Replaced)
            }),
        };
        let Some(entry) = entry else {
            return;
        };
        let id = self.allocate_inodes(1);
        let copy = Inode {
            nlink: 0,
            dentry: None,
            ..Inode::clone(&inode)
        };
        self.inodes.insert(id, Shared::new(copy));
        self.insert_trash(id, Arc::new(entry));
        self.move_references(id, None, Some(FileState::Trashed));
    }

    pub(crate) fn note_backup(&mut self, now_ns: i64) -> CommandReply {
        self.backup_s = Some(seconds(now_ns));
        CommandReply::Done
    }

    /// Adds a trash entry. The caller updates the references to its chunks.
    pub(crate) fn insert_trash(&mut self, id: InodeId, entry: Arc<TrashEntry>) {
        self.trash_by_age.insert((entry.at_ns, id));
        self.trash_by_path.insert(TrashCursor::of(id, &entry));
        self.trash.insert(id, entry);
    }

    fn remove_trash(&mut self, id: InodeId) -> Option<Arc<TrashEntry>> {
        let entry = self.trash.remove(&id)?;
        self.trash_by_age.remove(&(entry.at_ns, id));
        self.trash_by_path.remove(&TrashCursor::of(id, &entry));
        Some(entry)
    }

    /// Marks a file as garbage. The caller updates the references to its chunks.
    pub(crate) fn insert_garbage(&mut self, ino: InodeId, entry: GarbageEntry) {
        self.garbage_by_age.insert((entry.unlinked_ns, ino));
        self.garbage.insert(ino, entry);
    }

    /// Turns trash entries into garbage, and skips other ids.
    pub(crate) fn drop_trash(&mut self, ids: &[InodeId]) -> CommandReply {
        let mut files = 0;
        let mut bytes = 0_u64;
        for &id in ids {
            let Some(entry) = self.remove_trash(id) else {
                continue;
            };
            files += 1;
            bytes = bytes.saturating_add(self.attr(id).map_or(0, |attr| attr.allocated_bytes));
            let garbage = GarbageEntry {
                unlinked_ns: entry.at_ns,
                origin: GarbageOrigin::Unlinked {
                    parent: entry.parent,
                    path: Arc::clone(&entry.path),
                },
            };
            self.insert_garbage(id, garbage);
            self.move_references(id, Some(FileState::Trashed), Some(FileState::Garbage));
        }
        CommandReply::TrashDropped { files, bytes }
    }

    /// Deletes garbage, and skips other inodes.
    pub(crate) fn release_inodes(&mut self, inodes: &[InodeId]) -> ApplyResult {
        self.check_gc_running()?;
        for &ino in inodes {
            let Some(entry) = self.garbage.remove(&ino) else {
                continue;
            };
            self.garbage_by_age.remove(&(entry.unlinked_ns, ino));
            self.move_references(ino, Some(FileState::Garbage), None);
            self.inodes.remove(&ino);
        }
        Ok(CommandReply::Done)
    }

    pub(crate) fn set_trash_retention(&mut self, retention_ns: i64) -> ApplyResult {
        if retention_ns < 0 {
            return Err(ApplyError::NegativeTrashRetention);
        }
        self.trash_retention_ns = retention_ns;
        Ok(CommandReply::Done)
    }

    /// Links a trash entry under a name, which must be free.
    pub(crate) fn restore(
        &mut self,
        now_ns: i64,
        id: InodeId,
        parent: InodeId,
        name: &[u8],
    ) -> ApplyResult {
        if !self.trash.contains_key(&id) {
            return Err(ApplyError::NotInTrash { id });
        }
        self.check_free(parent, name)?;
        self.remove_trash(id);
        self.touch(id, |inode| {
            inode.nlink = 1;
            inode.ctime = Timestamp::from_ns(now_ns).into();
            if let InodeKind::File(content) = &mut inode.kind {
                content.created_s = seconds(now_ns);
            }
        });
        self.move_references(id, Some(FileState::Trashed), Some(FileState::Linked));
        self.insert_dentry(parent, EntryName::from_slice(name), id);
        self.entries_changed(now_ns, parent);
        let bytes = self.attr(id)?.allocated_bytes;
        let name = String::from_utf8_lossy(&self.path_of_entry(parent, name)).into_owned();
        self.event(now_ns, EventKind::TrashRestored { name, bytes });
        self.mutated(id)
    }
}

/// Queries.
impl MetaState {
    /// How long content stays in the trash, in nanoseconds; 0 if nothing is kept.
    #[must_use]
    pub fn trash_retention_ns(&self) -> i64 {
        self.trash_retention_ns
    }

    /// The end of the second in which the last backup was made, by cluster time in nanoseconds; 0
    /// without a backup.
    #[must_use]
    pub fn backup_ns(&self) -> i64 {
        self.backup_s
            .map_or(0, |at_s| (i64::from(at_s) + 1) * 1_000_000_000)
    }

    /// Whether the last [`Command::NoteBackup`](crate::Command::NoteBackup) covers everything in
    /// this state. `now_ns` is the time of the last command applied, which must be read after the
    /// state.
    #[must_use]
    pub fn is_covered_by_backup(&self, now_ns: i64) -> bool {
        self.backup_s == Some(seconds(now_ns))
    }

    /// A trash entry and the attributes of its inode.
    #[must_use]
    pub fn trashed(&self, id: InodeId) -> Option<(&TrashEntry, Attr)> {
        Some((self.trash.get(&id)?, self.getattr(id).ok()?))
    }

    /// The trash entries, each with the time when it was added (nanoseconds), oldest first.
    pub fn trash_by_age(&self) -> impl Iterator<Item = (i64, InodeId)> + '_ {
        self.trash_by_age.iter().copied()
    }

    /// Entries after `after`, sorted by path.
    pub fn trash_after(&self, after: TrashCursor) -> impl Iterator<Item = &TrashCursor> + '_ {
        self.trash_by_path
            .range::<_, TrashCursor>((Bound::Excluded(after), Bound::Unbounded))
    }

    /// The garbage files, each with the time when it was unlinked (nanoseconds), oldest first.
    pub fn garbage(&self) -> impl DoubleEndedIterator<Item = (i64, InodeId)> + '_ {
        self.garbage_by_age.iter().copied()
    }
}
