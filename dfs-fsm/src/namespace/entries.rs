//! Creating, linking and removing names.
//!
//! Regular files are usually created by their first commit instead; see `content::commit`. Names
//! that are reserved for such files exist only in the leader's memory.

use dfs_common::{
    Attr, ErrorCode, FileKind, InodeId, Timestamp,
    acl::{ACCESS_ACL_XATTR, DEFAULT_ACL_XATTR, InitialPermissions},
    name,
};

use crate::{
    RefcountUnderflow,
    chunks::refcount::decrement,
    command::{ApplyResult, CommandReply},
    error::ApplyError,
    namespace::dentry::{EntryName, EntryRef},
    record::{FileContent, Inode, InodeKind, Shared, TrashReason},
    state::MetaState,
};

/// Maximum number of names of one inode, as on ext4.
const LINK_MAX: u32 = 65_000;
/// The set-group-id permission bit.
pub(crate) const S_ISGID: u32 = 0o2000;

/// The name, mode and owner of a new inode.
pub(crate) struct NewEntry<'a> {
    pub(crate) parent: InodeId,
    pub(crate) name: &'a [u8],
    pub(crate) mode: u32,
    pub(crate) umask: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

impl NewEntry<'_> {
    fn error(&self, code: ErrorCode) -> ApplyError {
        MetaState::name_error(code, self.parent, self.name)
    }
}

/// Lookups.
impl MetaState {
    pub(crate) fn dentry(&self, parent: InodeId, name: &[u8]) -> Option<InodeId> {
        self.dentries.get(&EntryRef(parent, name)).copied()
    }

    /// Checks that the name is valid and the parent is a directory.
    pub(crate) fn check_entry(&self, parent: InodeId, name: &[u8]) -> Result<(), ApplyError> {
        name::check(name)
            .and_then(|()| self.directory(parent))
            .map_err(|code| Self::name_error(code, parent, name))?;
        Ok(())
    }

    /// Checks that an entry can be created.
    pub(crate) fn check_free(&self, parent: InodeId, name: &[u8]) -> Result<(), ApplyError> {
        self.check_entry(parent, name)?;
        match self.dentry(parent, name) {
            Some(_) => Err(Self::name_error(ErrorCode::AlreadyExists, parent, name)),
            None => Ok(()),
        }
    }

    /// The inode of an entry that must exist.
    pub(crate) fn resolve(&self, parent: InodeId, name: &[u8]) -> Result<InodeId, ApplyError> {
        self.check_entry(parent, name)?;
        self.dentry(parent, name)
            .ok_or_else(|| Self::name_error(ErrorCode::NotFound, parent, name))
    }

    pub(crate) fn has_entries(&self, directory: InodeId) -> bool {
        self.names_after(directory, b"").next().is_some()
    }
}

/// Creating entries.
impl MetaState {
    /// Creates an inode and its name. In a set-group-id directory, the inode inherits the group, and
    /// a directory also inherits the bit. A default ACL is inherited in the same way, except by
    /// symbolic links.
    fn create(&mut self, now_ns: i64, new: &NewEntry<'_>, kind: InodeKind) -> ApplyResult {
        self.check_free(new.parent, new.name)?;
        let is_directory = matches!(kind, InodeKind::Directory { .. });
        let default_acl = match kind {
            InodeKind::Symlink { .. } => None,
            _ => self.default_acl(new.parent),
        };
        let permissions = InitialPermissions::new(new.mode, new.umask, default_acl.as_ref());
        let now = Timestamp::from_ns(now_ns);
        let mut inode = Inode::new(kind, permissions.mode, new.uid, new.gid, now);
        if let Some(acl) = permissions.access_acl {
            inode.insert_xattr(ACCESS_ACL_XATTR, acl.encode());
        }
        if is_directory && let Some(acl) = default_acl {
            inode.insert_xattr(DEFAULT_ACL_XATTR, acl.encode());
        }
        if let Some(parent) = self.inodes.get(&new.parent)
            && parent.mode & S_ISGID != 0
        {
            inode.gid = parent.gid;
            if is_directory {
                inode.mode |= S_ISGID;
            }
        }
        let ino = self.allocate_inodes(1);
        self.inodes.insert(ino, Shared::new(inode));
        self.insert_dentry(new.parent, EntryName::from_slice(new.name), ino);
        if is_directory {
            self.change_subdirs(new.parent, 1);
        }
        self.entries_changed(now_ns, new.parent);
        self.mutated(ino)
    }

    /// Updates the times of a directory whose entries have changed.
    pub(crate) fn entries_changed(&mut self, now_ns: i64, ino: InodeId) {
        let now = Timestamp::from_ns(now_ns).into();
        self.touch(ino, |inode| {
            inode.mtime = now;
            inode.ctime = now;
        });
    }

    pub(crate) fn change_subdirs(&mut self, ino: InodeId, change: i32) {
        if let Some(inode) = self.inode_mut(ino)
            && let InodeKind::Directory { subdirs, .. } = &mut inode.kind
        {
            *subdirs = subdirs.saturating_add_signed(change);
        }
    }

    pub(crate) fn mkdir(&mut self, now_ns: i64, new: &NewEntry<'_>) -> ApplyResult {
        let kind = InodeKind::Directory {
            parent: new.parent,
            subdirs: 0,
        };
        self.create(now_ns, new, kind)
    }

    pub(crate) fn symlink(
        &mut self,
        now_ns: i64,
        new: &NewEntry<'_>,
        target: &[u8],
    ) -> ApplyResult {
        if target.len() >= name::PATH_MAX {
            return Err(new.error(ErrorCode::NameTooLong));
        }
        if target.is_empty() || target.contains(&0) {
            return Err(new.error(ErrorCode::InvalidArgument));
        }
        let target = target.into();
        self.create(now_ns, new, InodeKind::Symlink { target })
    }

    pub(crate) fn mknod(
        &mut self,
        now_ns: i64,
        new: &NewEntry<'_>,
        kind: FileKind,
        rdev: u32,
    ) -> ApplyResult {
        let kind = match kind {
            FileKind::Fifo | FileKind::Socket => InodeKind::Special { kind, rdev: 0 },
            FileKind::CharDevice | FileKind::BlockDevice => InodeKind::Special { kind, rdev },
            FileKind::File => InodeKind::File(FileContent {
                data_version: 1,
                ..FileContent::new(now_ns)
            }),
            FileKind::Directory | FileKind::Symlink => {
                return Err(new.error(ErrorCode::InvalidArgument));
            }
        };
        self.create(now_ns, new, kind)
    }

    pub(crate) fn link(
        &mut self,
        now_ns: i64,
        ino: InodeId,
        parent: InodeId,
        name: &[u8],
    ) -> ApplyResult {
        let inode = self.inode(ino)?;
        if matches!(inode.kind, InodeKind::Directory { .. }) {
            return Err(Self::inode_error(ErrorCode::NotPermitted, ino));
        }
        match inode.nlink {
            0 => return Err(Self::inode_error(ErrorCode::NotFound, ino)),
            LINK_MAX.. => return Err(Self::inode_error(ErrorCode::TooManyLinks, ino)),
            1..LINK_MAX => self.check_free(parent, name)?,
        }
        self.insert_dentry(parent, EntryName::from_slice(name), ino);
        self.touch(ino, |inode| {
            inode.nlink += 1;
            inode.ctime = Timestamp::from_ns(now_ns).into();
        });
        self.entries_changed(now_ns, parent);
        self.mutated(ino)
    }
}

/// Removing entries.
impl MetaState {
    pub(crate) fn unlink(&mut self, now_ns: i64, parent: InodeId, name: &[u8]) -> ApplyResult {
        let ino = self.resolve(parent, name)?;
        if self.directory(ino).is_ok() {
            return Err(Self::name_error(ErrorCode::IsDirectory, parent, name));
        }
        self.remove(now_ns, parent, name)
    }

    pub(crate) fn rmdir(&mut self, now_ns: i64, parent: InodeId, name: &[u8]) -> ApplyResult {
        let ino = self.resolve(parent, name)?;
        self.directory(ino)
            .map_err(|code| Self::name_error(code, parent, name))?;
        if self.has_entries(ino) {
            return Err(Self::name_error(ErrorCode::NotEmpty, parent, name));
        }
        self.remove(now_ns, parent, name)
    }

    fn remove(&mut self, now_ns: i64, parent: InodeId, name: &[u8]) -> ApplyResult {
        let attr = self.drop_link(now_ns, parent, name, TrashReason::Removed)?;
        self.entries_changed(now_ns, parent);
        Ok(CommandReply::Mutated {
            attr,
            replaced: None,
        })
    }

    /// Removes a name and returns the resulting attributes of its inode. A directory must be empty.
    /// With its last name, a regular file becomes a trash entry or garbage, and any other inode is
    /// deleted.
    pub(crate) fn drop_link(
        &mut self,
        now_ns: i64,
        parent: InodeId,
        name: &[u8],
        reason: TrashReason,
    ) -> Result<Attr, ApplyError> {
        let ino = self
            .remove_dentry(parent, name)
            .ok_or_else(|| Self::name_error(ErrorCode::NotFound, parent, name))?;
        let mut decremented = None;
        self.touch(ino, |inode| {
            decremented = decrement(&mut inode.nlink);
            inode.ctime = Timestamp::from_ns(now_ns).into();
        });
        if decremented.is_none() {
            self.halt_gc(RefcountUnderflow::Inode(ino));
        }
        let attr = self.attr(ino)?;
        if attr.kind == FileKind::Directory {
            self.change_subdirs(parent, -1);
        }
        if attr.nlink == 0 && attr.kind != FileKind::File {
            self.inodes.remove(&ino);
        } else if attr.nlink == 0 && decremented.is_some() {
            self.retire_file(now_ns, ino, parent, name, reason);
        }
        Ok(attr)
    }
}
