//! Creates, links and removes names, and decides which session sees which.
//!
//! A name is *published* (a dentry, seen by everyone) or *reserved* (seen by one session, for an inode that has not
//! been published yet). Both can exist at once, if another session published the name after it was reserved: the first
//! session sees its reservation, the others see the published entry, and publishing the reservation replaces it.
//! There are two exceptions: an empty new file replaces nothing that its session has not seen, and who renames something
//! to a name takes it away from all who have reserved it.
//!
//! Operations that need a free name (exclusive create, mkdir, symlink, mknod, link) also count the reservations of
//! others, so that only one of two mounts succeeds.

use dfs_common::{ErrorCode, FileId, FileKind, InodeId, SessionId, name};

use super::{
    command::{Outcome, Refusal, Reply},
    name::{EntryRef, Name},
    record::{Body, Inode, Origin, Reason, Reserved, Shared, Unpublished, Version},
    slots::Slots,
    state::State,
    version::seconds,
};

/// Most names of one inode, as on ext4.
const LINK_MAX: u32 = 65_000;

/// A new entry.
pub(super) struct New<'a> {
    pub(super) parent: InodeId,
    pub(super) name: &'a [u8],
    pub(super) mode: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
}

/// What a session finds under a name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Entry {
    /// Its own unpublished inode.
    Reserved(InodeId),
    /// The published inode, which everyone sees.
    Published(InodeId),
}

impl Entry {
    pub(super) fn ino(self) -> InodeId {
        match self {
            Self::Reserved(ino) | Self::Published(ino) => ino,
        }
    }
}

/// Visibility.
impl State {
    pub(super) fn published(&self, parent: InodeId, name: &[u8]) -> Option<InodeId> {
        self.dentries.get(&EntryRef(parent, name)).copied()
    }

    pub(super) fn resolve(
        &self,
        session: Option<SessionId>,
        parent: InodeId,
        name: &[u8],
    ) -> Option<Entry> {
        let own = session.and_then(|session| {
            self.reservations
                .get(&(parent, Name::from_slice(name), session))
        });
        match own {
            Some(ino) => Some(Entry::Reserved(*ino)),
            None => self.published(parent, name).map(Entry::Published),
        }
    }

    /// Checks that an entry can be created, and that its name is neither published nor reserved.
    pub(super) fn check_free(&self, parent: InodeId, name: &[u8]) -> Result<(), Refusal> {
        self.check_new(parent, name)?;
        if self.is_taken(parent, name) {
            return Err(Self::refuse_name(ErrorCode::AlreadyExists, parent, name));
        }
        Ok(())
    }

    /// Whether the name is published, or reserved by any session.
    pub(super) fn is_taken(&self, parent: InodeId, name: &[u8]) -> bool {
        self.published(parent, name).is_some() || self.reserved(parent, name).next().is_some()
    }

    /// The sessions that have reserved a name, with their inodes.
    fn reserved<'a>(
        &'a self,
        parent: InodeId,
        name: &'a [u8],
    ) -> impl Iterator<Item = (SessionId, InodeId)> + 'a {
        let first = (parent, Name::from_slice(name), SessionId(0));
        let same = self
            .reservations
            .range(first..)
            .take_while(move |((p, n, _), _)| (*p, n.as_slice()) == (parent, name));
        same.map(|((_, _, session), ino)| (*session, *ino))
    }

    pub(super) fn check_new(&self, parent: InodeId, name: &[u8]) -> Result<(), Refusal> {
        name::check(name)
            .and_then(|()| self.directory(parent))
            .map_err(|code| Self::refuse_name(code, parent, name))?;
        Ok(())
    }

    /// Whether a directory has published or reserved entries. Reserved ones count, because their writers could not
    /// publish acknowledged data if the directory were removed.
    pub(super) fn is_occupied(&self, ino: InodeId) -> bool {
        let reserved = self
            .reservations
            .range((ino, Name::from_slice(b""), SessionId(0))..)
            .next();
        self.names_after(ino, b"").next().is_some()
            || reserved.is_some_and(|((parent, _, _), _)| *parent == ino)
    }
}

/// Creating entries.
impl State {
    /// Creates an inode with the owner and mode of `new`. In a setgid directory, it inherits the group, and a directory
    /// also inherits the setgid bit.
    fn make_inode(&mut self, now_ns: i64, new: &New<'_>, body: Body) -> InodeId {
        let inherited = self
            .inodes
            .get(&new.parent)
            .filter(|parent| parent.mode & 0o2000 != 0)
            .map(|parent| parent.gid);
        let is_directory = matches!(body, Body::Directory { .. });
        let setgid = if inherited.is_some() && is_directory {
            0o2000
        } else {
            0
        };
        let ino = InodeId(self.next_ino);
        self.next_ino += 1;
        let inode = Inode {
            body,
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

    /// Creates a published entry. Fails if the name is not free.
    fn make(&mut self, now_ns: i64, new: &New<'_>, body: Body) -> Result<InodeId, Refusal> {
        self.check_free(new.parent, new.name)?;
        let ino = self.make_inode(now_ns, new, body);
        self.insert_dentry(new.parent, Name::from_slice(new.name), ino);
        self.entries_changed(now_ns, new.parent);
        Ok(ino)
    }

    /// Updates the times of a directory whose entries have changed.
    pub(super) fn entries_changed(&mut self, now_ns: i64, ino: InodeId) {
        self.touch(ino, |inode| {
            (inode.mtime_ns, inode.ctime_ns) = (now_ns, now_ns)
        });
    }

    pub(super) fn change_subdirs(&mut self, ino: InodeId, change: i32) {
        if let Some(Inode {
            body: Body::Directory { subdirs, .. },
            ..
        }) = self.inode_mut(ino)
        {
            *subdirs = subdirs.saturating_add_signed(change);
        }
    }

    pub(super) fn create(
        &mut self,
        now_ns: i64,
        session: SessionId,
        new: &New<'_>,
        exclusive: bool,
        file_id: FileId,
    ) -> Outcome {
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
                return Err(Self::refuse_name(
                    ErrorCode::IsDirectory,
                    new.parent,
                    new.name,
                ));
            }
            return Ok(Reply::Mutated {
                attr,
                file_id: None,
                existed: true,
            });
        }
        self.check_fresh(file_id)?;
        let ino = self.make_inode(now_ns, new, Body::File { version: None });
        let name = Name::from_slice(new.name);
        self.reservations
            .insert((new.parent, name.clone(), session), ino);
        let reserved = Reserved {
            parent: new.parent,
            name,
            replaces: None,
        };
        self.unpublished.insert(
            ino,
            Unpublished {
                session,
                names: vec![reserved],
            },
        );
        self.add_pending(now_ns, session, ino, file_id);
        self.entries_changed(now_ns, new.parent);
        Ok(Reply::Mutated {
            attr: self.attr(ino),
            file_id: Some(file_id),
            existed: false,
        })
    }

    pub(super) fn mkdir(&mut self, now_ns: i64, new: &New<'_>) -> Outcome {
        let ino = self.make(
            now_ns,
            new,
            Body::Directory {
                parent: new.parent,
                subdirs: 0,
            },
        )?;
        self.change_subdirs(new.parent, 1);
        Ok(self.mutated(ino))
    }

    pub(super) fn symlink(&mut self, now_ns: i64, new: &New<'_>, target: &[u8]) -> Outcome {
        if target.len() >= name::PATH_MAX {
            return Err(Self::refuse_name(
                ErrorCode::NameTooLong,
                new.parent,
                new.name,
            ));
        }
        if target.is_empty() || target.contains(&0) {
            return Err(Self::refuse_name(
                ErrorCode::InvalidArgument,
                new.parent,
                new.name,
            ));
        }
        let ino = self.make(
            now_ns,
            new,
            Body::Symlink {
                target: target.into(),
            },
        )?;
        Ok(self.mutated(ino))
    }

    pub(super) fn mknod(
        &mut self,
        now_ns: i64,
        new: &New<'_>,
        kind: FileKind,
        rdev: u32,
        file_id: FileId,
    ) -> Outcome {
        let body = match kind {
            FileKind::Fifo | FileKind::Socket => Body::Special { kind, rdev: 0 },
            FileKind::CharDevice | FileKind::BlockDevice => Body::Special { kind, rdev },
            FileKind::File => {
                self.check_fresh(file_id)?;
                Body::File {
                    version: Some(file_id),
                }
            }
            FileKind::Directory | FileKind::Symlink => {
                return Err(Self::refuse_name(
                    ErrorCode::InvalidArgument,
                    new.parent,
                    new.name,
                ));
            }
        };
        let ino = self.make(now_ns, new, body)?;
        if kind == FileKind::File {
            let chunk_size = self.settings.chunk_size;
            let published_s = seconds(now_ns);
            let version = Version {
                ino,
                size: 0,
                chunk_size,
                published_s,
                chunks: Slots::few(&[]),
            };
            self.versions.insert(file_id, Shared::new(version));
        }
        Ok(self.mutated(ino))
    }

    pub(super) fn link(
        &mut self,
        now_ns: i64,
        session: SessionId,
        ino: InodeId,
        parent: InodeId,
        name: &[u8],
    ) -> Outcome {
        let inode = self
            .visible(Some(session), ino)
            .map_err(|code| Self::refuse_ino(code, ino))?;
        if matches!(inode.body, Body::Directory { .. }) {
            return Err(Self::refuse_ino(ErrorCode::NotPermitted, ino));
        }
        match inode.names {
            0 => return Err(Self::refuse_ino(ErrorCode::NotFound, ino)),
            LINK_MAX.. => return Err(Self::refuse_ino(ErrorCode::TooManyLinks, ino)),
            1..LINK_MAX => self.check_free(parent, name)?,
        }
        let name = Name::from_slice(name);
        if let Some(unpublished) = self.unpublished.get_mut(&ino) {
            unpublished.names.push(Reserved {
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
impl State {
    pub(super) fn unlink(
        &mut self,
        now_ns: i64,
        session: SessionId,
        parent: InodeId,
        name: &[u8],
    ) -> Outcome {
        let refuse = |code| Self::refuse_name(code, parent, name);
        self.check_new(parent, name)?;
        let entry = self
            .resolve(Some(session), parent, name)
            .ok_or_else(|| refuse(ErrorCode::NotFound))?;
        let mut left = self
            .attr(entry.ino())
            .ok_or_else(|| refuse(ErrorCode::NotFound))?;
        if left.kind == FileKind::Directory {
            return Err(refuse(ErrorCode::IsDirectory));
        }
        match entry {
            Entry::Reserved(ino) => {
                let replaced = self.drop_reservation(now_ns, session, ino, parent, name);
                self.drop_replaced(now_ns, parent, name, replaced, Reason::Removed);
            }
            Entry::Published(_) => self.drop_dentry(now_ns, parent, name, Reason::Removed),
        }
        self.entries_changed(now_ns, parent);
        left.nlink = left.nlink.saturating_sub(1);
        left.ctime_ns = now_ns;
        left.generation += 1;
        Ok(Reply::Mutated {
            attr: Some(left),
            file_id: None,
            existed: false,
        })
    }

    pub(super) fn rmdir(
        &mut self,
        now_ns: i64,
        session: SessionId,
        parent: InodeId,
        name: &[u8],
    ) -> Outcome {
        let refuse = |code| Self::refuse_name(code, parent, name);
        self.check_new(parent, name)?;
        let entry = self
            .resolve(Some(session), parent, name)
            .ok_or_else(|| refuse(ErrorCode::NotFound))?;
        self.directory(entry.ino()).map_err(refuse)?;
        if self.is_occupied(entry.ino()) {
            return Err(refuse(ErrorCode::NotEmpty));
        }
        self.drop_dentry(now_ns, parent, name, Reason::Removed);
        self.entries_changed(now_ns, parent);
        Ok(Reply::Done)
    }

    /// Removes a published name, and also the inode if that was its last name. A directory must be empty.
    pub(super) fn drop_dentry(
        &mut self,
        now_ns: i64,
        parent: InodeId,
        name: &[u8],
        reason: Reason,
    ) {
        let Some((ino, _)) = self.remove_dentry(parent, name) else {
            return;
        };
        if self.directory(ino).is_ok() {
            self.change_subdirs(parent, -1);
        }
        if self.current_version(ino).is_some() {
            self.note_origin(ino, parent, name, reason);
        }
        self.drop_name(now_ns, ino);
    }

    /// Notes the name that a file is about to lose, if it is its last one.
    fn note_origin(&mut self, ino: InodeId, parent: InodeId, name: &[u8], reason: Reason) {
        let is_last = self.inodes.get(&ino).is_some_and(|inode| inode.names == 1);
        if is_last && self.keeps_trash() {
            let path = self.path_of_entry(parent, name);
            self.orphans.insert(
                ino,
                Origin {
                    parent,
                    path,
                    reason,
                },
            );
        }
    }

    /// Removes the published file that a session had replaced under a reserved name, which it has given up now.
    /// Otherwise the old file would return.
    pub(super) fn drop_replaced(
        &mut self,
        now_ns: i64,
        parent: InodeId,
        name: &[u8],
        replaced: Option<InodeId>,
        reason: Reason,
    ) {
        // Others may have published another file since.
        if replaced.is_some() && self.published(parent, name) == replaced {
            self.drop_dentry(now_ns, parent, name, reason);
        }
    }

    /// Takes a name away from all who have reserved it, because something else is moved there. As on a local disk, that
    /// stays, and the files that lose the name are written on without it. What they publish goes into the trash.
    pub(super) fn take_name(&mut self, now_ns: i64, parent: InodeId, name: &[u8]) {
        let reserved: Vec<_> = self.reserved(parent, name).collect();
        for (session, ino) in reserved {
            self.note_origin(ino, parent, name, Reason::Replaced);
            self.drop_reservation(now_ns, session, ino, parent, name);
        }
    }

    /// Removes a reserved name, and returns the published inode that it has replaced. The unpublished inode stays while
    /// it is being written.
    pub(super) fn drop_reservation(
        &mut self,
        now_ns: i64,
        session: SessionId,
        ino: InodeId,
        parent: InodeId,
        name: &[u8],
    ) -> Option<InodeId> {
        self.reservations
            .remove(&(parent, Name::from_slice(name), session));
        let names = self
            .unpublished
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
        self.touch(ino, |inode| {
            inode.names = inode.names.saturating_sub(1);
            inode.ctime_ns = now_ns;
        });
        self.reap(now_ns, ino);
    }

    /// Removes an inode that nobody is writing, if it has no names or was never published. Its content goes into the
    /// trash or becomes garbage, so that open readers can continue.
    pub(super) fn reap(&mut self, now_ns: i64, ino: InodeId) {
        let Some(inode) = self.inodes.get(&ino) else {
            return;
        };
        let is_written = self
            .pending_by_ino
            .range((ino, FileId([0; 16]))..)
            .next()
            .is_some_and(|(i, _)| *i == ino);
        if is_written || (inode.names > 0 && !self.unpublished.contains_key(&ino)) {
            return;
        }
        let version = match inode.body {
            Body::File { version } => version,
            Body::Directory { .. } | Body::Symlink { .. } | Body::Special { .. } => None,
        };
        if let Some(unpublished) = self.unpublished.remove(&ino) {
            for Reserved { parent, name, .. } in unpublished.names {
                // The session that reserved the name may have cached it, also in a listing. Listings stay cached until
                // the times of the directory change.
                self.entry_changed(parent, &name);
                self.reservations
                    .remove(&(parent, name, unpublished.session));
                self.entries_changed(now_ns, parent);
            }
        }
        self.inode_changed(ino);
        let origin = self.orphans.remove(&ino);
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

    /// Checks that [`State::publish_names`] can publish the reserved names of an inode.
    ///
    /// # Errors
    /// `NotFound` if the directories of all its names are gone; `AlreadyExists` if it is empty and there is no name that
    /// it may take.
    pub(super) fn check_publishable(&self, ino: InodeId, is_empty: bool) -> Result<(), Refusal> {
        let Some(Unpublished { names, .. }) = self.unpublished.get(&ino) else {
            return Ok(());
        };
        if is_empty && names.iter().all(|reserved| self.is_beaten(reserved)) {
            let message =
                format!("inode {ino} is empty, and its name is gone or belongs to another file");
            return Err(Refusal::new(ErrorCode::AlreadyExists, message));
        }
        match names.first() {
            Some(Reserved { parent, name, .. })
                if names
                    .iter()
                    .all(|reserved| self.directory(reserved.parent).is_err()) =>
            {
                Err(Self::refuse_name(ErrorCode::NotFound, *parent, name))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Refuses if another session has published a file under a reserved name of `ino`.
    pub(super) fn check_unbeaten(&self, ino: InodeId) -> Result<(), Refusal> {
        let names = self
            .unpublished
            .get(&ino)
            .map_or(&[][..], |unpublished| &unpublished.names);
        match names.iter().find(|reserved| self.is_beaten(reserved)) {
            Some(Reserved { parent, name, .. }) => {
                Err(Self::refuse_name(ErrorCode::AlreadyExists, *parent, name))
            }
            None => Ok(()),
        }
    }

    /// Whether another session has published a file under a reserved name. An empty file must not replace it: its
    /// program has opened it and found nothing to write, as with `job 2>>errors.log`.
    fn is_beaten(&self, reserved: &Reserved) -> bool {
        let published = self.published(reserved.parent, &reserved.name);
        published.is_some() && published != reserved.replaces
    }

    /// Turns the reserved names of an inode into published ones, and replaces what was published there in the meantime.
    /// [`State::check_publishable`] must have succeeded before.
    pub(super) fn publish_names(&mut self, now_ns: i64, ino: InodeId, is_empty: bool) {
        let Some(mut unpublished) = self.unpublished.remove(&ino) else {
            return;
        };
        unpublished.names.sort();
        let mut names = 0;
        for reserved in unpublished.names {
            let may_take =
                self.directory(reserved.parent).is_ok() && !(is_empty && self.is_beaten(&reserved));
            let Reserved { parent, name, .. } = reserved;
            self.reservations
                .remove(&(parent, name.clone(), unpublished.session));
            if may_take {
                self.drop_dentry(now_ns, parent, &name, Reason::Replaced);
                self.insert_dentry(parent, name, ino);
                self.entries_changed(now_ns, parent);
                names += 1;
            }
        }
        self.touch(ino, |inode| inode.names = names);
    }
}
