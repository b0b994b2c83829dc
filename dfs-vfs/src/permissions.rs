//! The few permission rules that the kernel leaves to the file system.
//!
//! A request does not carry the caller's supplementary groups. Where they would matter, these rules
//! choose the more restrictive result, except when an ACL is set.

use dfs_common::{Attr, FileKind};

use crate::{
    procfs,
    types::{Caller, OpenMode},
};

/// Whether the permissions of an inode grant `mode` to `caller`, whatever its supplementary groups
/// and the entries of the inode's ACL are.
pub(crate) fn may_open(attr: &Attr, mode: OpenMode, caller: Caller) -> bool {
    let wanted = (u32::from(mode.reads()) << 2) | (u32::from(mode.modifies()) << 1);
    let granted = if caller.uid == 0 {
        0o7
    } else if caller.uid == attr.uid {
        attr.mode >> 6
    } else if attr.xattrs.has_access_acl {
        0
    } else if caller.gid == attr.gid {
        attr.mode >> 3
    } else {
        (attr.mode >> 3) & attr.mode
    };
    wanted & !granted == 0
}

/// Whether an inode loses its set-group-id bit when `caller` sets its access ACL.
///
/// Shared directories typically have that bit and belong to a supplementary group of their users,
/// so the restrictive result would be wrong too often.
pub(crate) fn acl_clears_set_group_id(attr: &Attr, caller: Caller) -> bool {
    attr.mode & libc::S_ISGID != 0
        && caller.uid != 0
        && caller.gid != attr.gid
        && !procfs::has_supplementary_group(caller.pid, attr.gid)
}

/// The mode of an inode after `caller` has modified it or changed its owner; `None` if it stays the
/// same. As on ext4, a set-group-id bit without group execute permission survives if the caller is
/// root or in the group.
pub(crate) fn mode_without_set_id(attr: &Attr, caller: Caller) -> Option<u32> {
    let mut mode = attr.mode & !libc::S_ISUID;
    if attr.mode & libc::S_IXGRP != 0 || (caller.uid != 0 && caller.gid != attr.gid) {
        mode &= !libc::S_ISGID;
    }
    (attr.kind != FileKind::Directory && mode != attr.mode).then_some(mode)
}
