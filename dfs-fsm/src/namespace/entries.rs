//! Creating, linking and removing names, and their visibility to sessions.
//!
//! A name is either *committed* (a dentry, visible to everyone) or *reserved* (visible to one
//! session, for an inode that has no commit yet). Both exist at once if another session commits the
//! name after it was reserved: the first session sees its reservation, the others see the dentry,
//! and committing the reservation replaces the dentry. There are two exceptions: an empty new file
//! never replaces a file that its session has not seen, and a rename onto a name revokes all
//! reservations of that name.
//!
//! Operations that need a free name (exclusive create, mkdir, symlink, mknod, link) also check the
//! reservations of other sessions, so that only one of two mounts succeeds.

use dfs_common::{ErrorCode, FileId, FileKind, InodeId, SessionId, name};

use crate::{
    RefcountUnderflow,
    chunks::refcount::decrement,
    command::{ApplyResult, CommandReply},
    content::{chunk_map::ChunkMap, version::seconds},
    error::ApplyError,
    namespace::dentry::{EntryName, EntryRef},
    record::{
        FileVersion, Inode, InodeKind, ReservedName, Shared, TrashOrigin, TrashReason,
        UncommittedInode,
    },
    state::MetaState,
};

/// Maximum number of names of one inode, as on ext4.
const LINK_MAX: u32 = 65_000;

/// A new entry.
pub(crate) struct NewEntry<'a> {
    pub(crate) parent: InodeId,
    pub(crate) name: &'a [u8],
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

/// What a session finds under a name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ResolvedEntry {
    /// Its own uncommitted inode.
    Reserved(InodeId),
    /// The committed inode, which everyone sees.
    Committed(InodeId),
}

impl ResolvedEntry {
    pub(crate) fn ino(self) -> InodeId {
        match self {
            Self::Reserved(ino) | Self::Committed(ino) => ino,
        }
    }
}

/// Visibility.
impl MetaState {
    pub(crate) fn committed(&self, parent: InodeId, name: &[u8]) -> Option<InodeId> {
        self.dentries.get(&EntryRef(parent, name)).copied()
    }

    pub(crate) fn resolve(
        &self,
        session: Option<SessionId>,
        parent: InodeId,
        name: &[u8],
    ) -> Option<ResolvedEntry> {
        let own = session.and_then(|session| {
            self.reservations
                .get(&(parent, EntryName::from_slice(name), session))
        });
        match own {
            Some(ino) => Some(ResolvedEntry::Reserved(*ino)),
            None => self.committed(parent, name).map(ResolvedEntry::Committed),
        }
    }

    /// Checks that an entry can be created, and that its name is neither committed nor reserved.
    pub(crate) fn check_free(&self, parent: InodeId, name: &[u8]) -> Result<(), ApplyError> {
        self.check_new(parent, name)?;
        if self.is_taken(parent, name) {
            return Err(Self::name_error(ErrorCode::AlreadyExists, parent, name));
        }
        Ok(())
    }

    /// Whether the name is committed, or reserved by any session.
    pub(crate) fn is_taken(&self, parent: InodeId, name: &[u8]) -> bool {
        self.committed(parent, name).is_some() || self.reserved(parent, name).next().is_some()
    }

    /// The sessions that have reserved a name, with their inodes.
    fn reserved<'a>(
        &'a self,
        parent: InodeId,
        name: &'a [u8],
    ) -> impl Iterator<Item = (SessionId, InodeId)> + 'a {
        let first = (parent, EntryName::from_slice(name), SessionId(0));
        let same = self
            .reservations
            .range(first..)
            .take_while(move |((p, n, _), _)| (*p, n.as_slice()) == (parent, name));
        same.map(|((_, _, session), ino)| (*session, *ino))
    }

    pub(crate) fn check_new(&self, parent: InodeId, name: &[u8]) -> Result<(), ApplyError> {
        name::check(name)
            .and_then(|()| self.directory(parent))
            .map_err(|code| Self::name_error(code, parent, name))?;
        Ok(())
    }

    /// Whether a directory has committed or reserved entries. Reserved ones count, because their
    /// writers could not commit acknowledged data if the directory were removed.
    pub(crate) fn is_occupied(&self, ino: InodeId) -> bool {
        let reserved = self
            .reservations
            .range((ino, EntryName::from_slice(b""), SessionId(0))..)
            .next();
        self.names_after(ino, b"").next().is_some()
            || reserved.is_some_and(|((parent, _, _), _)| *parent == ino)
    }
}

/// Creating entries.
impl MetaState {
    /// Creates an inode with the owner and mode of `new`. In a setgid directory, it inherits the
    /// group, and a directory also inherits the setgid bit.
    fn make_inode(&mut self, now_ns: i64, new: &NewEntry<'_>, body: InodeKind) -> InodeId {
        let inherited = self
            .inodes
            .get(&new.parent)
            .filter(|parent| parent.mode & 0o2000 != 0)
            .map(|parent| parent.gid);
        let is_directory = matches!(body, InodeKind::Directory { .. });
        let setgid = if inherited.is_some() && is_directory {
            0o2000
        } else {
            0
        };
        let ino = InodeId(self.next_ino);
        self.next_ino += 1;
        let inode = Inode {
            kind: body,
            mode: new.mode & 0o7777 | setgid,
            uid: new.uid,
            gid: inherited.unwrap_or(new.gid),
            names: 1,
            atime_ns: now_ns,
            mtime_ns: now_ns,
            ctime_ns: now_ns,
            generation: 1,
            xattrs: None,
            place: None,
        };
        self.inodes.insert(ino, Shared::new(inode));
        ino
    }

    /// Creates a committed entry. Fails if the name is not free.
    fn make(
        &mut self,
        now_ns: i64,
        new: &NewEntry<'_>,
        body: InodeKind,
    ) -> Result<InodeId, ApplyError> {
        self.check_free(new.parent, new.name)?;
        let ino = self.make_inode(now_ns, new, body);
        self.insert_dentry(new.parent, EntryName::from_slice(new.name), ino);
        self.entries_changed(now_ns, new.parent);
        Ok(ino)
    }

    /// Updates the times of a directory whose entries have changed.
    pub(crate) fn entries_changed(&mut self, now_ns: i64, ino: InodeId) {
        self.touch(ino, |inode| {
            (inode.mtime_ns, inode.ctime_ns) = (now_ns, now_ns)
        });
    }

    pub(crate) fn change_subdirs(&mut self, ino: InodeId, change: i32) {
        if let Some(Inode {
            kind: InodeKind::Directory { subdirs, .. },
            ..
        }) = self.inode_mut(ino)
        {
            *subdirs = subdirs.saturating_add_signed(change);
        }
    }

    pub(crate) fn create(
        &mut self,
        now_ns: i64,
        session: SessionId,
        new: &NewEntry<'_>,
        exclusive: bool,
        file_id: FileId,
    ) -> ApplyResult {
        self.check_new(new.parent, new.name)?;
        if exclusive {
            self.check_free(new.parent, new.name)?;
        }
        if let Some(entry) = self.resolve(Some(session), new.parent, new.name) {
            let attr = self.attr(entry.ino());
            if attr
                .as_ref()
                .is_some_and(|attr| attr.kind == FileKind::Directory)
            {
                return Err(Self::name_error(
                    ErrorCode::IsDirectory,
                    new.parent,
                    new.name,
                ));
            }
            return Ok(CommandReply::Mutated {
                attr,
                file_id: None,
                existed: true,
            });
        }
        self.check_fresh(file_id)?;
        let ino = self.make_inode(now_ns, new, InodeKind::File { version: None });
        let name = EntryName::from_slice(new.name);
        self.reservations
            .insert((new.parent, name.clone(), session), ino);
        let reserved = ReservedName {
            parent: new.parent,
            name,
            replaces: None,
        };
        self.uncommitted.insert(
            ino,
            UncommittedInode {
                session,
                names: vec![reserved],
            },
        );
        self.grant_lease(now_ns, session, ino, file_id);
        self.entries_changed(now_ns, new.parent);
        Ok(CommandReply::Mutated {
            attr: self.attr(ino),
            file_id: Some(file_id),
            existed: false,
        })
    }

    pub(crate) fn mkdir(&mut self, now_ns: i64, new: &NewEntry<'_>) -> ApplyResult {
        let ino = self.make(
            now_ns,
            new,
            InodeKind::Directory {
                parent: new.parent,
                subdirs: 0,
            },
        )?;
        self.change_subdirs(new.parent, 1);
        Ok(self.mutated(ino))
    }

    pub(crate) fn symlink(
        &mut self,
        now_ns: i64,
        new: &NewEntry<'_>,
        target: &[u8],
    ) -> ApplyResult {
        if target.len() >= name::PATH_MAX {
            return Err(Self::name_error(
                ErrorCode::NameTooLong,
                new.parent,
                new.name,
            ));
        }
        if target.is_empty() || target.contains(&0) {
            return Err(Self::name_error(
                ErrorCode::InvalidArgument,
                new.parent,
                new.name,
            ));
        }
        let ino = self.make(
            now_ns,
            new,
            InodeKind::Symlink {
                target: target.into(),
            },
        )?;
        Ok(self.mutated(ino))
    }

    pub(crate) fn mknod(
        &mut self,
        now_ns: i64,
        new: &NewEntry<'_>,
        kind: FileKind,
        rdev: u32,
        file_id: FileId,
    ) -> ApplyResult {
        let body = match kind {
            FileKind::Fifo | FileKind::Socket => InodeKind::Special { kind, rdev: 0 },
            FileKind::CharDevice | FileKind::BlockDevice => InodeKind::Special { kind, rdev },
            FileKind::File => {
                self.check_fresh(file_id)?;
                InodeKind::File {
                    version: Some(file_id),
                }
            }
            FileKind::Directory | FileKind::Symlink => {
                return Err(Self::name_error(
                    ErrorCode::InvalidArgument,
                    new.parent,
                    new.name,
                ));
            }
        };
        let ino = self.make(now_ns, new, body)?;
        if kind == FileKind::File {
            let chunk_size = self.settings.chunk_size;
            let commit_time_s = seconds(now_ns);
            let version = FileVersion {
                ino,
                size: 0,
                chunk_size,
                committed_s: commit_time_s,
                chunks: ChunkMap::few(&[]),
            };
            self.versions.insert(file_id, Shared::new(version));
        }
        Ok(self.mutated(ino))
    }

    pub(crate) fn link(
        &mut self,
        now_ns: i64,
        session: SessionId,
        ino: InodeId,
        parent: InodeId,
        name: &[u8],
    ) -> ApplyResult {
        let inode = self
            .visible(Some(session), ino)
            .map_err(|code| Self::inode_error(code, ino))?;
        if matches!(inode.kind, InodeKind::Directory { .. }) {
            return Err(Self::inode_error(ErrorCode::NotPermitted, ino));
        }
        match inode.names {
            0 => return Err(Self::inode_error(ErrorCode::NotFound, ino)),
            LINK_MAX.. => return Err(Self::inode_error(ErrorCode::TooManyLinks, ino)),
            1..LINK_MAX => self.check_free(parent, name)?,
        }
        let name = EntryName::from_slice(name);
        if let Some(unpublished) = self.uncommitted.get_mut(&ino) {
            unpublished.names.push(ReservedName {
                parent,
                name: name.clone(),
                replaces: None,
            });
            self.reservations.insert((parent, name, session), ino);
        } else {
            self.insert_dentry(parent, name, ino);
        }
        self.touch(ino, |inode| {
            inode.names += 1;
            inode.ctime_ns = now_ns;
        });
        self.entries_changed(now_ns, parent);
        Ok(self.mutated(ino))
    }
}

/// Removing entries.
impl MetaState {
    pub(crate) fn unlink(
        &mut self,
        now_ns: i64,
        session: SessionId,
        parent: InodeId,
        name: &[u8],
    ) -> ApplyResult {
        let reject = |code| Self::name_error(code, parent, name);
        self.check_new(parent, name)?;
        let entry = self
            .resolve(Some(session), parent, name)
            .ok_or_else(|| reject(ErrorCode::NotFound))?;
        let mut left = self
            .attr(entry.ino())
            .ok_or_else(|| reject(ErrorCode::NotFound))?;
        if left.kind == FileKind::Directory {
            return Err(reject(ErrorCode::IsDirectory));
        }
        match entry {
            ResolvedEntry::Reserved(ino) => {
                let replaced = self.drop_reservation(now_ns, session, ino, parent, name);
                self.drop_replaced(now_ns, parent, name, replaced, TrashReason::Removed);
            }
            ResolvedEntry::Committed(_) => {
                self.drop_dentry(now_ns, parent, name, TrashReason::Removed)
            }
        }
        self.entries_changed(now_ns, parent);
        left.nlink = left.nlink.saturating_sub(1);
        left.ctime_ns = now_ns;
        left.generation += 1;
        Ok(CommandReply::Mutated {
            attr: Some(left),
            file_id: None,
            existed: false,
        })
    }

    pub(crate) fn rmdir(
        &mut self,
        now_ns: i64,
        session: SessionId,
        parent: InodeId,
        name: &[u8],
    ) -> ApplyResult {
        let reject = |code| Self::name_error(code, parent, name);
        self.check_new(parent, name)?;
        let entry = self
            .resolve(Some(session), parent, name)
            .ok_or_else(|| reject(ErrorCode::NotFound))?;
        self.directory(entry.ino()).map_err(reject)?;
        if self.is_occupied(entry.ino()) {
            return Err(reject(ErrorCode::NotEmpty));
        }
        self.drop_dentry(now_ns, parent, name, TrashReason::Removed);
        self.entries_changed(now_ns, parent);
        Ok(CommandReply::Done)
    }

    /// Removes a committed name, and also the inode if that was its last name. A directory must be
    /// empty.
    pub(crate) fn drop_dentry(
        &mut self,
        now_ns: i64,
        parent: InodeId,
        name: &[u8],
        reason: TrashReason,
    ) {
        let Some((ino, _)) = self.remove_dentry(parent, name) else {
            return;
        };
        if self.directory(ino).is_ok() {
            self.change_subdirs(parent, -1);
        }
        if self.current_version(ino).is_some() {
            self.record_origin(ino, parent, name, reason);
        }
        self.drop_name(now_ns, ino);
    }

    /// Notes the name that a file is about to lose, if it is its last one.
    fn record_origin(&mut self, ino: InodeId, parent: InodeId, name: &[u8], reason: TrashReason) {
        let is_last = self.inodes.get(&ino).is_some_and(|inode| inode.names == 1);
        if is_last && self.keeps_trash() {
            let path = self.path_of_entry(parent, name);
            self.unlinked_open.insert(
                ino,
                TrashOrigin {
                    parent,
                    path,
                    reason,
                },
            );
        }
    }

    /// Removes the committed file that a session had replaced under a reserved name, which it has
    /// given up now. Otherwise the old file would return.
    pub(crate) fn drop_replaced(
        &mut self,
        now_ns: i64,
        parent: InodeId,
        name: &[u8],
        replaced: Option<InodeId>,
        reason: TrashReason,
    ) {
        // Others may have committed another file since.
        if replaced.is_some() && self.committed(parent, name) == replaced {
            self.drop_dentry(now_ns, parent, name, reason);
        }
    }

    /// Takes a name away from all who have reserved it, because something else is moved there. As
    /// on a local disk, that stays, and the files that lose the name are written on without it.
    /// What they commit goes into the trash.
    pub(crate) fn revoke_reservations(&mut self, now_ns: i64, parent: InodeId, name: &[u8]) {
        let reserved: Vec<_> = self.reserved(parent, name).collect();
        for (session, ino) in reserved {
            self.record_origin(ino, parent, name, TrashReason::Replaced);
            self.drop_reservation(now_ns, session, ino, parent, name);
        }
    }

    /// Removes a reserved name, and returns the committed inode that it has replaced. The
    /// uncommitted inode stays while it is being written.
    pub(crate) fn drop_reservation(
        &mut self,
        now_ns: i64,
        session: SessionId,
        ino: InodeId,
        parent: InodeId,
        name: &[u8],
    ) -> Option<InodeId> {
        self.reservations
            .remove(&(parent, EntryName::from_slice(name), session));
        let names = self
            .uncommitted
            .get_mut(&ino)
            .map(|unpublished| &mut unpublished.names);
        let dropped = names.and_then(|names| {
            let at = names
                .iter()
                .position(|reserved| reserved.is_at(parent, name))?;
            Some(names.remove(at))
        });
        self.drop_name(now_ns, ino);
        dropped?.replaces
    }

    fn drop_name(&mut self, now_ns: i64, ino: InodeId) {
        let mut counted = None;
        self.touch(ino, |inode| {
            counted = decrement(&mut inode.names);
            inode.ctime_ns = now_ns;
        });
        if counted.is_none() {
            self.halt_gc(RefcountUnderflow::Inode(ino));
        }
        self.reap(now_ns, ino);
    }

    /// Removes an inode that nobody is writing, if it has no names or was never committed. Its
    /// content goes into the trash or becomes garbage, so that open readers can continue.
    pub(crate) fn reap(&mut self, now_ns: i64, ino: InodeId) {
        let Some(inode) = self.inodes.get(&ino) else {
            return;
        };
        let is_written = self
            .leases_by_ino
            .range((ino, FileId([0; 16]))..)
            .next()
            .is_some_and(|(i, _)| *i == ino);
        if is_written || (inode.names > 0 && !self.uncommitted.contains_key(&ino)) {
            return;
        }
        let version = match inode.kind {
            InodeKind::File { version } => version,
            InodeKind::Directory { .. } | InodeKind::Symlink { .. } | InodeKind::Special { .. } => {
                None
            }
        };
        if let Some(unpublished) = self.uncommitted.remove(&ino) {
            for ReservedName { parent, name, .. } in unpublished.names {
                // The session that reserved the name may have cached it, also in a listing.
                // Listings stay cached until the times of the directory change.
                self.entry_changed(parent, &name);
                self.reservations
                    .remove(&(parent, name, unpublished.session));
                self.entries_changed(now_ns, parent);
            }
        }
        self.inode_changed(ino);
        let origin = self.unlinked_open.remove(&ino);
        let Some(inode) = self.inodes.remove(&ino) else {
            return;
        };
        match (version, origin) {
            (Some(version), Some(origin)) => {
                self.retire_version(now_ns, version, ino, &inode, origin)
            }
            (Some(version), None) => self.free_version(now_ns, version),
            (None, _) => {}
        }
    }

    /// Checks that [`MetaState::commit_names`] can commit the reserved names of an inode.
    ///
    /// # Errors
    /// `NotFound` if the directories of all its names are gone; `AlreadyExists` if it is empty and
    /// there is no name that it may take.
    pub(crate) fn check_committable(&self, ino: InodeId, is_empty: bool) -> Result<(), ApplyError> {
        let Some(UncommittedInode { names, .. }) = self.uncommitted.get(&ino) else {
            return Ok(());
        };
        if is_empty && names.iter().all(|reserved| self.lost_create_race(reserved)) {
            return Err(ApplyError::LostCreateRace { ino });
        }
        match names.first() {
            Some(ReservedName { parent, name, .. })
                if names
                    .iter()
                    .all(|reserved| self.directory(reserved.parent).is_err()) =>
            {
                Err(Self::name_error(ErrorCode::NotFound, *parent, name))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Rejects if another session has committed a file under a reserved name of `ino`.
    pub(crate) fn check_create_race(&self, ino: InodeId) -> Result<(), ApplyError> {
        let names = self
            .uncommitted
            .get(&ino)
            .map_or(&[][..], |unpublished| &unpublished.names);
        match names
            .iter()
            .find(|reserved| self.lost_create_race(reserved))
        {
            Some(ReservedName { parent, name, .. }) => {
                Err(Self::name_error(ErrorCode::AlreadyExists, *parent, name))
            }
            None => Ok(()),
        }
    }

    /// Whether another session has committed a file under a reserved name. An empty file must not
    /// replace it: its program has opened it and found nothing to write, as with `job
    /// 2>>errors.log`.
    fn lost_create_race(&self, reserved: &ReservedName) -> bool {
        let published = self.committed(reserved.parent, &reserved.name);
        published.is_some() && published != reserved.replaces
    }

    /// Turns the reserved names of an inode into committed ones, and replaces what was committed
    /// there in the meantime. [`MetaState::check_committable`] must have succeeded before.
    pub(crate) fn commit_names(&mut self, now_ns: i64, ino: InodeId, is_empty: bool) {
        let Some(mut unpublished) = self.uncommitted.remove(&ino) else {
            return;
        };
        unpublished.names.sort();
        let mut names = 0;
        for reserved in unpublished.names {
            let may_take = self.directory(reserved.parent).is_ok()
                && !(is_empty && self.lost_create_race(&reserved));
            let ReservedName { parent, name, .. } = reserved;
            self.reservations
                .remove(&(parent, name.clone(), unpublished.session));
            if may_take {
                self.drop_dentry(now_ns, parent, &name, TrashReason::Replaced);
                self.insert_dentry(parent, name, ino);
                self.entries_changed(now_ns, parent);
                names += 1;
            }
        }
        self.touch(ino, |inode| inode.names = names);
    }
}
