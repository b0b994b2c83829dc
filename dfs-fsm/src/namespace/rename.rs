//! Rename, including `RENAME_NOREPLACE` and `RENAME_EXCHANGE`. Never creates a directory cycle.

use dfs_common::{ErrorCode, InodeId, Timestamp};

use crate::{
    command::{ApplyResult, CommandReply},
    error::ApplyError,
    namespace::dentry::EntryName,
    record::{InodeKind, TrashReason},
    state::MetaState,
};

/// A name in a directory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct DentryKey<'a> {
    pub(crate) parent: InodeId,
    pub(crate) name: &'a [u8],
}

impl DentryKey<'_> {
    pub(crate) fn error(self, code: ErrorCode) -> ApplyError {
        MetaState::name_error(code, self.parent, self.name)
    }
}

/// How a rename treats an existing entry at the destination.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RenameMode {
    Replace,
    NoReplace,
    Exchange,
}

impl MetaState {
    pub(crate) fn rename(
        &mut self,
        now_ns: i64,
        from: DentryKey<'_>,
        to: DentryKey<'_>,
        mode: RenameMode,
    ) -> ApplyResult {
        self.check_entry(from.parent, from.name)?;
        self.check_entry(to.parent, to.name)?;
        let source = self.resolve(from.parent, from.name)?;
        if mode == RenameMode::NoReplace {
            self.check_free(to.parent, to.name)?;
        }
        self.check_cycle(source, to)?;
        let mut replaced = None;
        match (self.dentry(to.parent, to.name), mode) {
            (None, RenameMode::Exchange) => return Err(to.error(ErrorCode::NotFound)),
            (None, _) => {
                self.remove_dentry(from.parent, from.name);
            }
            (Some(target), _) if target == source => return self.mutated(source),
            (Some(target), RenameMode::Exchange) => {
                self.check_cycle(target, from)?;
                self.remove_dentry(from.parent, from.name);
                self.remove_dentry(to.parent, to.name);
                self.attach(now_ns, target, to.parent, from);
            }
            (Some(target), _) => {
                self.check_replace(source, target, to)?;
                let attr = self.drop_link(now_ns, to.parent, to.name, TrashReason::Replaced)?;
                replaced = Some(Box::new(attr));
                self.remove_dentry(from.parent, from.name);
            }
        }
        self.attach(now_ns, source, from.parent, to);
        self.entries_changed(now_ns, from.parent);
        if to.parent != from.parent {
            self.entries_changed(now_ns, to.parent);
        }
        let attr = self.attr(source)?;
        Ok(CommandReply::Mutated { attr, replaced })
    }

    /// Rejects moving a directory into itself or one of its descendants.
    fn check_cycle(&self, ino: InodeId, to: DentryKey<'_>) -> Result<(), ApplyError> {
        if self.directory(ino).is_err() {
            return Ok(());
        }
        let mut ancestor = to.parent;
        // Bounded by the number of inodes, in case a bug has created a cycle.
        for _ in 0..self.inodes.len() {
            if ancestor == ino {
                return Err(to.error(ErrorCode::InvalidArgument));
            }
            match self.inodes.get(&ancestor).map(|inode| &inode.kind) {
                Some(InodeKind::Directory { parent, .. }) if *parent != ancestor => {
                    ancestor = *parent;
                }
                Some(_) | None => return Ok(()),
            }
        }
        Err(to.error(ErrorCode::Internal))
    }

    fn check_replace(
        &self,
        source: InodeId,
        target: InodeId,
        to: DentryKey<'_>,
    ) -> Result<(), ApplyError> {
        match (self.directory(source), self.directory(target)) {
            (Ok(_), Err(_)) => Err(to.error(ErrorCode::NotDirectory)),
            (Err(_), Ok(_)) => Err(to.error(ErrorCode::IsDirectory)),
            (Ok(_), Ok(_)) if self.has_entries(target) => Err(to.error(ErrorCode::NotEmpty)),
            (Ok(_), Ok(_)) | (Err(_), Err(_)) => Ok(()),
        }
    }

    /// Gives the name `to` to an inode whose dentry in `old_parent` has been removed.
    fn attach(&mut self, now_ns: i64, ino: InodeId, old_parent: InodeId, to: DentryKey<'_>) {
        self.insert_dentry(to.parent, EntryName::from_slice(to.name), ino);
        if let Some(inode) = self.inode_mut(ino)
            && let InodeKind::Directory { parent, .. } = &mut inode.kind
        {
            *parent = to.parent;
            self.change_subdirs(old_parent, -1);
            self.change_subdirs(to.parent, 1);
        }
        self.touch(ino, |inode| inode.ctime = Timestamp::from_ns(now_ns).into());
    }
}
