//! The few permission rules that the kernel leaves to the file system.
//!
//! A request does not carry the caller's supplementary groups. Where they would matter, these rules
//! choose the more restrictive result.

use dfs_common::{Attr, FileKind};

use crate::types::{Caller, OpenMode};

/// Whether the permission bits grant `mode` to `caller`, whatever its supplementary groups are.
pub(crate) fn may_open(attr: &Attr, mode: OpenMode, caller: Caller) -> bool {
    let granted = if caller.uid == 0 {
        0o7
    } else if caller.uid == attr.uid {
        attr.mode >> 6
    } else if caller.gid == attr.gid {
        attr.mode >> 3
    } else {
        (attr.mode >> 3) & attr.mode
    };
    (!mode.reads() || granted & 0o4 != 0) && (!mode.modifies() || granted & 0o2 != 0)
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
