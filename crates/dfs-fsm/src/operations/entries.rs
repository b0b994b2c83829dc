//! Creating, linking and removing names. Each operation checks everything before its first change,
//! or rolls its changes back.
//!
//! Regular files are usually created by their first commit instead; see `commit`. Names
//! that are reserved for such files exist only in the leader's memory.

use dfs_proto::{convert, v1};
use dfs_types::{
    Attr, ErrorCode, FileKind, InodeId, SessionId, Timestamp,
    acl::{ACCESS_ACL_XATTR, DEFAULT_ACL_XATTR, InitialPermissions},
    name::LOGGED_LEVELS_MAX,
    subvolume::Usage,
};

use super::subvolume_change;
use crate::{
    command::{ApplyResult, CommandReply},
    core_state::CoreState,
    error::ApplyError,
    limits::LINK_METADATA_BYTES,
    query::{dentry, depth, inode, namespace, path, subvolume},
    records::{DentryKey, DirectoryWriter, Inode, InodeKind, S_ISGID, TrashReason},
    update::{adoption, claim, height, inode_update::InodeUpdate, link, retirement},
};

/// Maximum number of names of one inode, as on ext4.
pub(super) const LINK_MAX: u32 = 65_000;

/// The name, mode and owner of a new inode.
struct NewEntry<'a> {
    /// An inode number that the client has leased and chosen; `None` to allocate a number.
    ino: Option<InodeId>,
    parent: InodeId,
    name: &'a [u8],
    mode: u32,
    umask: u32,
    uid: u32,
    gid: u32,
}

impl NewEntry<'_> {
    fn error(&self, code: ErrorCode) -> ApplyError {
        ApplyError::entry(code, self.parent, self.name)
    }
}

/// Loads the inode of an entry that is about to be removed or renamed.
pub(super) fn resolve(
    state: &CoreState,
    parent: InodeId,
    name: &[u8],
) -> Result<InodeUpdate, ApplyError> {
    namespace::check_entry(state, parent, name)?;
    let ino = dentry::get(state, parent, name)
        .ok_or_else(|| ApplyError::entry(ErrorCode::NotFound, parent, name))?;
    InodeUpdate::load(state, ino)
}

/// Applies `umask` or the default ACL of `parent` to a new inode. In a set-group-id directory, the
/// inode inherits the group, and a directory also inherits the bit. Likewise, a default ACL
/// determines the inode's access ACL, and a directory also inherits the default ACL itself.
/// Symbolic links get no ACL.
pub(super) fn inherit_permissions(inode: &mut Inode, parent: &Inode, umask: u32) {
    let default_acl = match inode.kind {
        InodeKind::Symlink { .. } => None,
        _ => parent.default_acl(),
    };
    let permissions = InitialPermissions::new(inode.mode, umask, default_acl.as_ref());
    inode.mode = permissions.mode;
    if let Some(acl) = permissions.access_acl {
        inode.xattrs.insert(ACCESS_ACL_XATTR, &acl.encode());
    }
    if inode.is_directory()
        && let Some(acl) = default_acl
    {
        inode.xattrs.insert(DEFAULT_ACL_XATTR, &acl.encode());
    }
    if parent.mode & S_ISGID != 0 {
        inode.gid = parent.gid;
        if inode.is_directory() {
            inode.mode |= S_ISGID;
        }
    }
}

/// Creates an inode and its name.
fn create(
    state: &mut CoreState,
    now_ns: i64,
    new: &NewEntry<'_>,
    kind: InodeKind,
    writer: DirectoryWriter,
) -> ApplyResult {
    let parent = namespace::check_free(state, new.parent, new.name)?;
    if matches!(kind, InodeKind::Directory { .. }) {
        // Only a write-behind change comes with its own inode number, and it may exceed the depth
        // limit by some levels. Its client has already reported success to the application, and a
        // refusal would drop the changes that all users of that mount have queued since.
        let excess = new.ino.map_or(0, |_| LOGGED_LEVELS_MAX);
        depth::check_new(state, new.parent, excess)?;
    }
    let mut inode = new_inode(state, now_ns, new, &parent, kind)?;
    inode.writer = writer;
    link::add_name(state, &mut inode, DentryKey::new(new.parent, new.name));
    link::entries_changed(state, now_ns, new.parent);
    Ok(CommandReply::Mutated {
        attr: store_linked(state, inode),
        replaced: None,
    })
}

/// Stores an inode that has got a new name, and returns its attributes.
pub(super) fn store_linked(state: &mut CoreState, inode: InodeUpdate) -> Attr {
    let dir = inode.is_directory().then_some(inode.ino());
    let attr = inode.store(state);
    if let Some(dir) = dir {
        height::propagate(state, dir);
    }
    attr
}

/// Returns an inode without a name for the directory `parent`. If it has no number yet, this
/// allocates one, so the caller must not fail afterwards.
fn new_inode(
    state: &mut CoreState,
    now_ns: i64,
    new: &NewEntry<'_>,
    parent: &Inode,
    kind: InodeKind,
) -> Result<InodeUpdate, ApplyError> {
    let subvolume = subvolume::containing(state, parent);
    let one_inode = Usage {
        bytes: 0,
        inodes: 1,
    };
    subvolume::check_quota(state, subvolume, one_inode)?;
    let now = Timestamp::from_ns(now_ns);
    let mut inode = Inode::new(kind, new.mode, new.uid, new.gid, now);
    inode.subvolume = subvolume;
    inherit_permissions(&mut inode, parent, new.umask);
    subvolume::check_metadata_limit(state, subvolume, inode.metadata_bytes())?;
    let ino = match new.ino {
        Some(ino) => inode::check_unused(state, ino).map(|()| ino)?,
        None => state.namespace_mut().allocate(1)?,
    };
    Ok(InodeUpdate::create(ino, inode))
}

/// Like [`new_inode`], for the whiteout that `op` leaves in `parent`, if it leaves one.
pub(super) fn new_whiteout(
    state: &mut CoreState,
    now_ns: i64,
    op: &v1::Rename,
    parent: &Inode,
) -> Result<Option<InodeUpdate>, ApplyError> {
    let Some(v1::Whiteout { uid, gid }) = op.whiteout else {
        return Ok(None);
    };
    let new = NewEntry {
        ino: None,
        parent: InodeId(op.parent),
        name: &op.name,
        mode: 0,
        umask: 0,
        uid,
        gid,
    };
    let kind =
        InodeKind::new(now_ns, FileKind::CharDevice, 0, b"").map_err(|code| new.error(code))?;
    new_inode(state, now_ns, &new, parent, kind).map(Some)
}

/// Creates a directory, and records the session `creator` as its last writer (see
/// `records::claim`). `ino` is the inode number, if the client has chosen one.
pub(crate) fn mkdir(
    state: &mut CoreState,
    now_ns: i64,
    op: &v1::Mkdir,
    ino: Option<InodeId>,
    creator: SessionId,
) -> ApplyResult {
    let new = NewEntry {
        ino,
        parent: InodeId(op.parent),
        name: &op.name,
        mode: op.mode,
        umask: op.umask,
        uid: op.uid,
        gid: op.gid,
    };
    let mut writer = DirectoryWriter::default();
    writer.claim_for(claim::claimant(state, creator), &[]);
    create(state, now_ns, &new, InodeKind::EMPTY_DIRECTORY, writer)
}

pub(crate) fn symlink(
    state: &mut CoreState,
    now_ns: i64,
    op: &v1::Symlink,
    ino: Option<InodeId>,
) -> ApplyResult {
    let new = NewEntry {
        ino,
        parent: InodeId(op.parent),
        name: &op.name,
        mode: 0o777,
        umask: 0,
        uid: op.uid,
        gid: op.gid,
    };
    let kind =
        InodeKind::new(now_ns, FileKind::Symlink, 0, &op.target).map_err(|code| new.error(code))?;
    create(state, now_ns, &new, kind, DirectoryWriter::default())
}

pub(crate) fn mknod(state: &mut CoreState, now_ns: i64, op: &v1::Mknod) -> ApplyResult {
    let new = NewEntry {
        ino: None,
        parent: InodeId(op.parent),
        name: &op.name,
        mode: op.mode,
        umask: op.umask,
        uid: op.uid,
        gid: op.gid,
    };
    let kind = convert::kind(op.kind)?;
    if matches!(kind, FileKind::Directory | FileKind::Symlink) {
        return Err(new.error(ErrorCode::InvalidArgument));
    }
    let kind = InodeKind::new(now_ns, kind, op.rdev, b"").map_err(|code| new.error(code))?;
    create(state, now_ns, &new, kind, DirectoryWriter::default())
}

pub(crate) fn link(state: &mut CoreState, now_ns: i64, op: &v1::Link) -> ApplyResult {
    let ino = InodeId(op.ino);
    let parent = InodeId(op.parent);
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
        1..LINK_MAX => namespace::check_free(state, parent, &op.name)?,
    };
    let subvolume = subvolume::containing(state, &dir);
    let is_linked_outside = subvolume::link_outside(state, ino, &inode, subvolume).is_some();
    if subvolume::containing(state, &inode) != subvolume || is_linked_outside {
        return Err(ApplyError::CrossSubvolume { ino, parent });
    }
    subvolume::check_metadata_limit(state, subvolume, LINK_METADATA_BYTES)?;
    adoption::adopt(state, &mut inode, subvolume);
    link::add_name(state, &mut inode, DentryKey::new(parent, &op.name));
    inode.ctime = Timestamp::from_ns(now_ns);
    inode.touch(state);
    link::entries_changed(state, now_ns, parent);
    inode.reply(state)
}

pub(crate) fn unlink(state: &mut CoreState, now_ns: i64, op: &v1::Unlink) -> ApplyResult {
    let parent = InodeId(op.parent);
    let name = &op.name;
    let inode = resolve(state, parent, name)?;
    check_expected(&inode, InodeId(op.expected_ino), op.expected_generation)?;
    if inode.is_directory() {
        return Err(ApplyError::entry(ErrorCode::IsDirectory, parent, name));
    }
    remove(state, now_ns, inode, &DentryKey::new(parent, name))
}

pub(crate) fn rmdir(
    state: &mut CoreState,
    now_ns: i64,
    session: SessionId,
    op: &v1::Rmdir,
) -> ApplyResult {
    if op.subdirectories.is_empty() {
        return remove_directory(state, now_ns, session, op);
    }
    // Remove all directories or none. If a new file keeps one of them from being removed, the other
    // directories must keep their S3 lifecycle rules.
    state.atomically(|state| {
        for dir in &op.subdirectories {
            let removal = v1::Rmdir {
                parent: dir.parent,
                name: dir.name.clone(),
                ends_rule: op.ends_rule,
                ..v1::Rmdir::default()
            };
            remove_directory(state, now_ns, session, &removal)?;
        }
        remove_directory(state, now_ns, session, op)
    })
}

/// Like [`rmdir`], but ignores `op.subdirectories`.
fn remove_directory(
    state: &mut CoreState,
    now_ns: i64,
    session: SessionId,
    op: &v1::Rmdir,
) -> ApplyResult {
    let parent = InodeId(op.parent);
    let name = &op.name;
    let inode = resolve(state, parent, name)?;
    check_expected(&inode, InodeId(op.expected_ino), op.expected_generation)?;
    // An S3 lifecycle rule makes its directory the root of a subvolume. The S3 gateway also removes
    // directories merely because they have become empty, and the rule must then stay for the next
    // object. The subvolume is therefore removed only if the request asks for that.
    if op.ends_rule
        && let Some(own) = inode::rooted_at(state, inode.ino())
        && !dentry::has_entries(state, inode.ino())
    {
        let id = subvolume::check_root_removal(state, session, own)?;
        subvolume_change::remove(state, id);
    } else {
        check_empty_directory(state, &inode, parent, name)?;
    }
    remove(state, now_ns, inode, &DentryKey::new(parent, name))
}

/// Checks that the inode to be removed has the expected number and generation. If `ino` is 0, the
/// removal is unconditional.
fn check_expected(inode: &InodeUpdate, ino: InodeId, generation: u64) -> Result<(), ApplyError> {
    if ino.0 != 0 && (inode.ino(), inode.generation) != (ino, generation) {
        return Err(ApplyError::PreconditionFailed { ino });
    }
    Ok(())
}

/// Checks that the inode of an entry is a directory that can be deleted.
pub(super) fn check_empty_directory(
    state: &CoreState,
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
    // Removing the root of a subvolume would end its quota, and the trash retention of the files
    // that were just deleted from it. Only an administrator may do that.
    if inode::rooted_at(state, inode.ino()).is_some() {
        let path = path::display(state, inode.ino());
        return Err(ApplyError::TreeContainsSubvolume { path });
    }
    Ok(())
}

/// Detaches a directory, which goes to the trash with everything in it, or awaits deletion if the
/// trash keeps nothing. The S3 lifecycle rules within the tree end, so its files do not expire by
/// them if the tree is restored from the trash.
pub(crate) fn remove_tree(
    state: &mut CoreState,
    now_ns: i64,
    session: SessionId,
    op: &v1::RemoveTree,
) -> ApplyResult {
    let parent = InodeId(op.parent);
    let name = &op.name;
    let inode = resolve(state, parent, name)?;
    if !inode.is_directory() {
        return Err(ApplyError::entry(ErrorCode::NotDirectory, parent, name));
    }
    for id in subvolume::check_tree_removal(state, session, inode.ino(), &inode)? {
        subvolume_change::remove(state, id);
    }
    remove(state, now_ns, inode, &DentryKey::new(parent, name))
}

pub(super) fn remove(
    state: &mut CoreState,
    now_ns: i64,
    inode: InodeUpdate,
    entry: &DentryKey,
) -> ApplyResult {
    remove_with_reason(state, now_ns, inode, entry, TrashReason::Removed)
}

/// Like [`remove`], for a file that has reached the age of its expiry policy.
pub(super) fn remove_expired(
    state: &mut CoreState,
    now_ns: i64,
    inode: InodeUpdate,
    entry: &DentryKey,
) -> ApplyResult {
    remove_with_reason(state, now_ns, inode, entry, TrashReason::Expired)
}

fn remove_with_reason(
    state: &mut CoreState,
    now_ns: i64,
    inode: InodeUpdate,
    entry: &DentryKey,
    reason: TrashReason,
) -> ApplyResult {
    let attr = retirement::drop_link(state, now_ns, inode, entry, |state, inode| {
        retirement::retire(state, now_ns, inode, entry, reason);
    });
    link::entries_changed(state, now_ns, entry.parent);
    Ok(CommandReply::Mutated {
        attr,
        replaced: None,
    })
}
