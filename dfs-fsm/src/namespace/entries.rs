//! Creating, linking and removing names. Each operation checks everything before its first change.
//!
//! Regular files are usually created by their first commit instead; see `content::commit`. Names
//! that are reserved for such files exist only in the leader's memory.

use dfs_common::{
    Attr, ErrorCode, FileKind, InodeId, Timestamp,
    acl::{ACCESS_ACL_XATTR, DEFAULT_ACL_XATTR, InitialPermissions},
    name,
    subvolume::Usage,
};

use super::{
    dentry::{self, DentryKey},
    inode::{self, FileContent, Inode, InodeKind},
    inode_update::InodeUpdate,
    link, path,
};
use crate::{
    ApplyError, ApplyResult, CommandReply, MetaState, TrashReason,
    content::trash,
    subvolumes::{self, conversion},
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
        ApplyError::entry(code, self.parent, self.name)
    }
}

/// Checks that the name is valid and that the entries of `parent` can be changed. Returns the
/// directory.
pub(crate) fn check_entry(
    state: &MetaState,
    parent: InodeId,
    name: &[u8],
) -> Result<Inode, ApplyError> {
    let dir = name::check(name)
        .and_then(|()| inode::directory(state, parent))
        .map_err(|code| ApplyError::entry(code, parent, name))?;
    if parent.is_snapshot() {
        return Err(ApplyError::ReadOnlySnapshot { ino: parent });
    }
    if path::is_in_removed_tree(state, parent) {
        return Err(ApplyError::entry(ErrorCode::NotFound, parent, name));
    }
    Ok(dir)
}

/// Like [`check_entry`], for a name that must be free.
pub(crate) fn check_free(
    state: &MetaState,
    parent: InodeId,
    name: &[u8],
) -> Result<Inode, ApplyError> {
    let dir = check_entry(state, parent, name)?;
    match dentry::get(state, parent, name) {
        Some(_) => Err(ApplyError::entry(ErrorCode::AlreadyExists, parent, name)),
        None => Ok(dir),
    }
}

/// Loads the inode of an entry that is about to be removed or renamed.
pub(super) fn resolve(
    state: &MetaState,
    parent: InodeId,
    name: &[u8],
) -> Result<InodeUpdate, ApplyError> {
    check_entry(state, parent, name)?;
    let ino = dentry::get(state, parent, name)
        .ok_or_else(|| ApplyError::entry(ErrorCode::NotFound, parent, name))?;
    InodeUpdate::load(state, ino)
}

/// Updates the times of a directory whose entries have changed.
pub(crate) fn entries_changed(state: &mut MetaState, now_ns: i64, dir: InodeId) {
    if let Ok(mut dir) = InodeUpdate::load(state, dir) {
        dir.mtime = Timestamp::from_ns(now_ns);
        dir.ctime = dir.mtime;
        dir.touch(state);
        dir.store(state);
    }
}

/// Creates an inode and its name. In a set-group-id directory, the inode inherits the group, and a
/// directory also inherits the bit. A default ACL is inherited in the same way, except by symbolic
/// links.
fn create(state: &mut MetaState, now_ns: i64, new: &NewEntry<'_>, kind: InodeKind) -> ApplyResult {
    let parent = check_free(state, new.parent, new.name)?;
    let subvolume = subvolumes::containing(state, &parent);
    let one_inode = Usage {
        bytes: 0,
        inodes: 1,
    };
    state.check_quota(subvolume, one_inode)?;
    let default_acl = match kind {
        InodeKind::Symlink { .. } => None,
        _ => parent.default_acl(),
    };
    let permissions = InitialPermissions::new(new.mode, new.umask, default_acl.as_ref());
    let now = Timestamp::from_ns(now_ns);
    let mut inode = Inode::new(kind, permissions.mode, new.uid, new.gid, now);
    inode.subvolume = subvolume;
    if let Some(acl) = permissions.access_acl {
        inode.xattrs.insert(ACCESS_ACL_XATTR.into(), acl.encode());
    }
    if inode.is_directory()
        && let Some(acl) = default_acl
    {
        inode.xattrs.insert(DEFAULT_ACL_XATTR.into(), acl.encode());
    }
    if parent.mode & S_ISGID != 0 {
        inode.gid = parent.gid;
        if inode.is_directory() {
            inode.mode |= S_ISGID;
        }
    }
    let mut inode = InodeUpdate::create(state.namespace.allocate(1)?, inode);
    link::add_name(state, &mut inode, DentryKey::new(new.parent, new.name));
    entries_changed(state, now_ns, new.parent);
    inode.reply(state)
}

pub(crate) fn mkdir(state: &mut MetaState, now_ns: i64, new: &NewEntry<'_>) -> ApplyResult {
    create(state, now_ns, new, InodeKind::EMPTY_DIRECTORY)
}

pub(crate) fn symlink(
    state: &mut MetaState,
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
    create(state, now_ns, new, InodeKind::Symlink { target })
}

pub(crate) fn mknod(
    state: &mut MetaState,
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
    create(state, now_ns, new, kind)
}

pub(crate) fn link(
    state: &mut MetaState,
    now_ns: i64,
    ino: InodeId,
    parent: InodeId,
    name: &[u8],
) -> ApplyResult {
    if ino.is_snapshot() {
        return Err(ApplyError::CrossSubvolume { ino, parent });
    }
    let mut inode = InodeUpdate::load(state, ino)?;
    if inode.is_directory() {
        return Err(ApplyError::inode(ErrorCode::NotPermitted, ino));
    }
    let dir = match inode.nlink {
        0 => return Err(ApplyError::inode(ErrorCode::NotFound, ino)),
        LINK_MAX.. => return Err(ApplyError::inode(ErrorCode::TooManyLinks, ino)),
        1..LINK_MAX => check_free(state, parent, name)?,
    };
    let subvolume = subvolumes::containing(state, &dir);
    if subvolumes::containing(state, &inode) != subvolume {
        return Err(ApplyError::CrossSubvolume { ino, parent });
    }
    conversion::adopt(state, &mut inode, subvolume);
    link::add_name(state, &mut inode, DentryKey::new(parent, name));
    inode.ctime = Timestamp::from_ns(now_ns);
    inode.touch(state);
    entries_changed(state, now_ns, parent);
    inode.reply(state)
}

pub(crate) fn unlink(
    state: &mut MetaState,
    now_ns: i64,
    parent: InodeId,
    name: &[u8],
) -> ApplyResult {
    let inode = resolve(state, parent, name)?;
    if inode.is_directory() {
        return Err(ApplyError::entry(ErrorCode::IsDirectory, parent, name));
    }
    remove(state, now_ns, inode, &DentryKey::new(parent, name))
}

pub(crate) fn rmdir(
    state: &mut MetaState,
    now_ns: i64,
    parent: InodeId,
    name: &[u8],
) -> ApplyResult {
    let inode = resolve(state, parent, name)?;
    check_empty_directory(state, &inode, parent, name)?;
    remove(state, now_ns, inode, &DentryKey::new(parent, name))
}

/// Checks that the inode of an entry is a directory that can be deleted.
pub(super) fn check_empty_directory(
    state: &MetaState,
    inode: &InodeUpdate,
    parent: InodeId,
    name: &[u8],
) -> Result<(), ApplyError> {
    if !inode.is_directory() {
        return Err(ApplyError::entry(ErrorCode::NotDirectory, parent, name));
    }
    if dentry::has_entries(state, inode.ino()) {
        return Err(ApplyError::entry(ErrorCode::NotEmpty, parent, name));
    }
    // Only an administrator may end a quota, or the trash retention of the files just deleted.
    if subvolumes::rooted_at(state, inode.ino()).is_some() {
        let path = path::display(state, inode.ino());
        return Err(ApplyError::TreeContainsSubvolume { path });
    }
    Ok(())
}

/// Detaches a directory, which becomes a trash entry or garbage with everything in it.
pub(crate) fn remove_tree(
    state: &mut MetaState,
    now_ns: i64,
    parent: InodeId,
    name: &[u8],
) -> ApplyResult {
    let inode = resolve(state, parent, name)?;
    if !inode.is_directory() {
        return Err(ApplyError::entry(ErrorCode::NotDirectory, parent, name));
    }
    subvolumes::check_tree_removal(state, inode.ino(), &inode)?;
    remove(state, now_ns, inode, &DentryKey::new(parent, name))
}

fn remove(
    state: &mut MetaState,
    now_ns: i64,
    inode: InodeUpdate,
    entry: &DentryKey,
) -> ApplyResult {
    let attr = drop_link(state, now_ns, inode, entry, |state, inode| {
        trash::retire(state, now_ns, inode, entry, TrashReason::Removed);
    });
    entries_changed(state, now_ns, entry.parent);
    Ok(CommandReply::Mutated {
        attr,
        replaced: None,
    })
}

/// Removes a name and returns the resulting attributes of its inode. With its last name, a regular
/// file or a directory with entries is passed to `retire`, which makes it a trash entry or garbage.
/// Any other inode is deleted.
pub(crate) fn drop_link(
    state: &mut MetaState,
    now_ns: i64,
    mut inode: InodeUpdate,
    entry: &DentryKey,
    retire: impl FnOnce(&mut MetaState, &mut InodeUpdate),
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
    let attr = inode.attr(state, ino);
    inode.delete(state);
    attr
}
