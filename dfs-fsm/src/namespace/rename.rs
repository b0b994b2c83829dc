//! Rename, including `RENAME_NOREPLACE` and `RENAME_EXCHANGE`. Never creates a directory cycle.

use dfs_common::{ErrorCode, InodeId, SessionId};

use crate::{
    command::{ApplyResult, CommandReply},
    error::ApplyError,
    namespace::{dentry::EntryName, entries::ResolvedEntry},
    record::{Inode, InodeKind, ReservedName, TrashReason},
    state::MetaState,
};

/// A name in a directory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct DentryKey<'a> {
    pub(crate) parent: InodeId,
    pub(crate) name: &'a [u8],
}

impl DentryKey<'_> {
    fn error(self, code: ErrorCode) -> ApplyError {
        MetaState::name_error(code, self.parent, self.name)
    }
}

impl MetaState {
    pub(crate) fn rename(
        &mut self,
        now_ns: i64,
        session: SessionId,
        from: DentryKey<'_>,
        to: DentryKey<'_>,
        no_replace: bool,
        exchange: bool,
    ) -> ApplyResult {
        if no_replace && exchange {
            return Err(from.error(ErrorCode::InvalidArgument));
        }
        self.check_new(from.parent, from.name)?;
        self.check_new(to.parent, to.name)?;
        let source = self
            .resolve(Some(session), from.parent, from.name)
            .ok_or_else(|| from.error(ErrorCode::NotFound))?;
        if no_replace && self.is_taken(to.parent, to.name) {
            return Err(to.error(ErrorCode::AlreadyExists));
        }
        self.check_cycle(source.ino(), to)?;
        let target = self.resolve(Some(session), to.parent, to.name);
        if exchange {
            let target = target.ok_or_else(|| to.error(ErrorCode::NotFound))?;
            return self.exchange(now_ns, (from, source), (to, target));
        }
        if target.is_some_and(|target| target.ino() == source.ino()) {
            return Ok(self.mutated(source.ino()));
        }
        self.check_replace(source, to, target)?;
        let replaced = match target {
            Some(ResolvedEntry::Reserved(ino)) => {
                self.drop_reservation(now_ns, session, ino, to.parent, to.name)
            }
            Some(ResolvedEntry::Committed(ino)) => Some(ino),
            None => None,
        };
        match source {
            ResolvedEntry::Reserved(ino) => {
                let left = self.move_reservation(session, ino, from, to, replaced);
                self.drop_replaced(now_ns, from.parent, from.name, left, TrashReason::Replaced);
            }
            ResolvedEntry::Committed(ino) => {
                self.revoke_reservations(now_ns, to.parent, to.name);
                self.drop_dentry(now_ns, to.parent, to.name, TrashReason::Replaced);
                self.move_dentry(ino, from, to);
            }
        }
        self.moved(now_ns, source.ino(), from, to);
        Ok(self.mutated(source.ino()))
    }

    /// Rejects to move a directory into itself or below itself.
    fn check_cycle(&self, ino: InodeId, to: DentryKey<'_>) -> Result<(), ApplyError> {
        if self.directory(ino).is_err() {
            return Ok(());
        }
        let mut above = to.parent;
        // Bounded by the number of inodes, in case a bug has created a cycle.
        for _ in 0..self.inodes.len() {
            if above == ino {
                return Err(to.error(ErrorCode::InvalidArgument));
            }
            match self.inodes.get(&above).map(|inode| &inode.kind) {
                Some(InodeKind::Directory { parent, .. }) if *parent != above => above = *parent,
                Some(_) | None => return Ok(()),
            }
        }
        Err(to.error(ErrorCode::Internal))
    }

    /// Checks that the source may replace the target: both the entry that this session sees and the
    /// committed one.
    fn check_replace(
        &self,
        source: ResolvedEntry,
        to: DentryKey<'_>,
        target: Option<ResolvedEntry>,
    ) -> Result<(), ApplyError> {
        let source_is_directory = self.directory(source.ino()).is_ok();
        let published = self
            .committed(to.parent, to.name)
            .map(ResolvedEntry::Committed);
        for target in target.into_iter().chain(published) {
            match (source_is_directory, self.directory(target.ino()).is_ok()) {
                (true, false) => return Err(to.error(ErrorCode::NotDirectory)),
                (false, true) => return Err(to.error(ErrorCode::IsDirectory)),
                (true, true) if self.is_occupied(target.ino()) => {
                    return Err(to.error(ErrorCode::NotEmpty));
                }
                (true, true) | (false, false) => {}
            }
        }
        Ok(())
    }

    /// Moves a reserved name to a place where it replaces the committed inode `replaces`. Returns
    /// the one that it has replaced at its old place.
    fn move_reservation(
        &mut self,
        session: SessionId,
        ino: InodeId,
        from: DentryKey<'_>,
        to: DentryKey<'_>,
        replaces: Option<InodeId>,
    ) -> Option<InodeId> {
        let name = EntryName::from_slice(to.name);
        self.reservations
            .remove(&(from.parent, EntryName::from_slice(from.name), session));
        self.reservations
            .insert((to.parent, name.clone(), session), ino);
        let names = &mut self.uncommitted.get_mut(&ino)?.names;
        let reserved = names
            .iter_mut()
            .find(|reserved| reserved.is_at(from.parent, from.name))?;
        std::mem::replace(
            reserved,
            ReservedName {
                parent: to.parent,
                name,
                replaces,
            },
        )
        .replaces
    }

    fn move_dentry(&mut self, ino: InodeId, from: DentryKey<'_>, to: DentryKey<'_>) {
        self.remove_dentry(from.parent, from.name);
        self.insert_dentry(to.parent, EntryName::from_slice(to.name), ino);
        self.reparent(ino, from.parent, to.parent);
    }

    /// If the inode is a directory, updates its parent and the counts of sub-directories.
    fn reparent(&mut self, ino: InodeId, from: InodeId, to: InodeId) {
        if let Some(Inode {
            kind: InodeKind::Directory { parent, .. },
            ..
        }) = self.inode_mut(ino)
        {
            *parent = to;
            self.change_subdirs(from, -1);
            self.change_subdirs(to, 1);
        }
    }

    fn moved(&mut self, now_ns: i64, ino: InodeId, from: DentryKey<'_>, to: DentryKey<'_>) {
        self.touch(ino, |inode| inode.ctime_ns = now_ns);
        self.entries_changed(now_ns, from.parent);
        if to.parent != from.parent {
            self.entries_changed(now_ns, to.parent);
        }
    }

    /// Swaps two committed entries. Uncommitted ones are rejected, because the swap could not
    /// become visible to everyone at once.
    fn exchange(
        &mut self,
        now_ns: i64,
        a: (DentryKey<'_>, ResolvedEntry),
        b: (DentryKey<'_>, ResolvedEntry),
    ) -> ApplyResult {
        let (from, source) = a;
        let (to, target) = b;
        let (ResolvedEntry::Committed(source), ResolvedEntry::Committed(target)) = (source, target)
        else {
            return Err(from.error(ErrorCode::NotSupported));
        };
        self.check_cycle(target, from)?;
        if source != target {
            self.revoke_reservations(now_ns, from.parent, from.name);
            self.revoke_reservations(now_ns, to.parent, to.name);
            self.remove_dentry(from.parent, from.name);
            self.remove_dentry(to.parent, to.name);
            self.insert_dentry(to.parent, EntryName::from_slice(to.name), source);
            self.insert_dentry(from.parent, EntryName::from_slice(from.name), target);
            self.reparent(source, from.parent, to.parent);
            self.reparent(target, to.parent, from.parent);
            self.touch(target, |inode| inode.ctime_ns = now_ns);
            self.moved(now_ns, source, from, to);
        }
        Ok(CommandReply::Mutated {
            attr: self.attr(source),
            file_id: None,
            existed: false,
        })
    }
}
