//! The trash: deleted or replaced versions that can be restored until they expire.
//!
//! ```text
//!   current ──removed, replaced──► trash ──expired, emptied, evicted──► garbage ──► released
//!      ▲                             │
//!      └───────── restored ──────────┘
//! ```
//!
//! The trash stays fully replicated. Two rules keep frequent rewrites from filling it:
//! - of the versions that one write lease replaces, only the one from before the lease is kept;
//! - a version that was current for less than `YOUNG_AGE_S` is kept only while the trash has fewer
//!   than `YOUNG_ENTRIES_MAX` entries for its path.
//!
//! Neither rule applies to versions that were current at the last backup, because a restore needs
//! their chunks.
//!
//! The grace period of a version that leaves the trash counts from when it entered the trash,
//! because it cannot have been opened since.

use std::{ops::Bound, sync::Arc};

use dfs_common::{FileId, InodeId};

use crate::{
    cluster::event::EventKind,
    command::{ApplyResult, CommandReply},
    content::version::{VersionState, seconds},
    error::ApplyError,
    namespace::dentry::EntryName,
    record::{Inode, InodeKind, Shared, TrashEntry, TrashOrigin},
    state::MetaState,
};

/// Content that was current for fewer seconds than this is young: its program overwrites the file
/// again and again.
const YOUNG_AGE_S: u32 = 10;
/// With this many entries of one path in the trash, further young content of that path is not kept.
const YOUNG_ENTRIES_MAX: usize = 8;

/// Position of an entry in the trash, which is sorted by path and then by age, oldest first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TrashCursor {
    /// Path.
    pub path: Arc<[u8]>,
    /// When it entered the trash, in nanoseconds.
    pub at_ns: i64,
    /// Version.
    pub id: FileId,
}

impl TrashCursor {
    /// The position before all entries of a path.
    #[must_use]
    pub fn before(path: &[u8]) -> Self {
        Self {
            path: path.into(),
            at_ns: i64::MIN,
            id: FileId([0; 16]),
        }
    }
}

/// Changes.
impl MetaState {
    pub(crate) fn keeps_trash(&self) -> bool {
        self.trash_retention_ns > 0
    }

    /// Moves a version that is no longer current to the trash, if it is worth keeping. Otherwise it
    /// becomes garbage.
    pub(crate) fn retire_version(
        &mut self,
        now_ns: i64,
        id: FileId,
        ino: InodeId,
        inode: &Inode,
        origin: TrashOrigin,
    ) {
        let Some(version) = self.versions.get(&id) else {
            return;
        };
        let was_current_s = seconds(now_ns).saturating_sub(version.committed_s);
        let is_young = was_current_s < YOUNG_AGE_S && !self.is_in_backup(id);
        if !self.keeps_trash() || (is_young && self.has_many(&origin.path)) {
            return self.free_version(now_ns, id);
        }
        let entry = TrashEntry {
            ino,
            parent: origin.parent,
            path: origin.path,
            reason: origin.reason,
            at_ns: now_ns,
            mode: inode.mode,
            uid: inode.uid,
            gid: inode.gid,
            atime_ns: inode.atime_ns,
            mtime_ns: inode.mtime_ns,
            ctime_ns: inode.ctime_ns,
            xattrs: inode.xattrs.clone(),
        };
        self.enter_trash(id, Arc::new(entry));
        self.move_version(id, VersionState::Current, VersionState::Trashed);
    }

    pub(crate) fn note_backup(&mut self, now_ns: i64) -> CommandReply {
        self.backup_s = Some(seconds(now_ns));
        CommandReply::Done
    }

    /// Whether a version that is current, or was until now, is also current in the last backup. May
    /// be wrong for one that was committed in the same second.
    pub(crate) fn is_in_backup(&self, id: FileId) -> bool {
        let commit_time_s = self.versions.get(&id).map(|version| version.committed_s);
        commit_time_s
            .zip(self.backup_s)
            .is_some_and(|(commit_time_s, backup_s)| commit_time_s <= backup_s)
    }

    fn has_many(&self, path: &Arc<[u8]>) -> bool {
        let same = self
            .trash_by_path
            .range(TrashCursor::before(path)..)
            .take_while(|other| other.path == *path);
        same.take(YOUNG_ENTRIES_MAX).count() == YOUNG_ENTRIES_MAX
    }

    /// Adds an entry. The caller updates the references to its chunks.
    pub(crate) fn enter_trash(&mut self, id: FileId, entry: Arc<TrashEntry>) {
        self.trash_by_age.insert((entry.at_ns, id));
        self.trash_by_path.insert(TrashCursor {
            path: Arc::clone(&entry.path),
            at_ns: entry.at_ns,
            id,
        });
        self.trash.insert(id, entry);
    }

    fn leave_trash(&mut self, id: FileId) -> Option<Arc<TrashEntry>> {
        let entry = self.trash.remove(&id)?;
        self.trash_by_age.remove(&(entry.at_ns, id));
        self.trash_by_path.remove(&TrashCursor {
            path: Arc::clone(&entry.path),
            at_ns: entry.at_ns,
            id,
        });
        Some(entry)
    }

    /// Turns entries into garbage. Those that are not in the trash are skipped.
    pub(crate) fn drop_trash(&mut self, ids: &[FileId]) -> CommandReply {
        let mut versions = 0;
        let mut bytes = 0;
        for id in ids {
            let Some(entry) = self.leave_trash(*id) else {
                continue;
            };
            versions += 1;
            bytes += self.versions.get(id).map_or(0, |version| version.size);
            self.move_version(*id, VersionState::Trashed, VersionState::Garbage);
            self.garbage.insert(*id, entry.at_ns);
            self.garbage_by_age.insert((entry.at_ns, *id));
        }
        CommandReply::TrashDropped { versions, bytes }
    }

    pub(crate) fn set_trash_retention(&mut self, retention_ns: i64) -> ApplyResult {
        if retention_ns < 0 {
            return Err(ApplyError::NegativeTrashRetention);
        }
        self.trash_retention_ns = retention_ns;
        Ok(CommandReply::Done)
    }

    /// Restores an entry as a file with a new inode. The name must be free.
    pub(crate) fn restore(
        &mut self,
        now_ns: i64,
        id: FileId,
        parent: InodeId,
        name: &[u8],
    ) -> ApplyResult {
        if !self.trash.contains_key(&id) {
            return Err(ApplyError::NotInTrash { file_id: id });
        }
        self.check_free(parent, name)?;
        let Some(entry) = self.leave_trash(id) else {
            return Err(ApplyError::NotInTrash { file_id: id });
        };
        let ino = InodeId(self.next_ino);
        self.next_ino += 1;
        let inode = Inode {
            kind: InodeKind::File { version: Some(id) },
            mode: entry.mode,
            uid: entry.uid,
            gid: entry.gid,
            names: 1,
            atime_ns: entry.atime_ns,
            mtime_ns: entry.mtime_ns,
            ctime_ns: now_ns,
            generation: 1,
            xattrs: entry.xattrs.clone(),
            place: None,
        };
        self.inodes.insert(ino, Shared::new(inode));
        if let Some(version) = self.versions.get_mut(&id).map(Shared::make_mut) {
            version.ino = ino;
            version.committed_s = seconds(now_ns);
        }
        self.move_version(id, VersionState::Trashed, VersionState::Current);
        self.insert_dentry(parent, EntryName::from_slice(name), ino);
        self.entries_changed(now_ns, parent);
        let bytes = self.versions.get(&id).map_or(0, |version| version.size);
        let name = String::from_utf8_lossy(&self.path_of_entry(parent, name)).into_owned();
        self.event(now_ns, EventKind::TrashRestored { name, bytes });
        Ok(CommandReply::Mutated {
            attr: self.attr(ino),
            file_id: Some(id),
            existed: false,
        })
    }
}

/// Queries.
impl MetaState {
    /// How long content stays in the trash, nanoseconds; 0 if nothing is kept.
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

    /// An entry and the size of its content.
    #[must_use]
    pub fn trashed(&self, id: FileId) -> Option<(&TrashEntry, u64)> {
        let entry = self.trash.get(&id)?;
        Some((
            entry,
            self.versions.get(&id).map_or(0, |version| version.size),
        ))
    }

    /// When each version entered the trash (nanoseconds), oldest first.
    pub fn trash_by_age(&self) -> impl Iterator<Item = (i64, FileId)> + '_ {
        self.trash_by_age.iter().copied()
    }

    /// Entries after `after`, sorted by path.
    pub fn trash_after(&self, after: TrashCursor) -> impl Iterator<Item = &TrashCursor> + '_ {
        self.trash_by_path
            .range::<_, TrashCursor>((Bound::Excluded(after), Bound::Unbounded))
    }
}
