//! The few permission rules that the kernel leaves to the file system.
//!
//! A request does not carry the caller's supplementary groups. Where they would matter, these rules
//! choose the more restrictive result, except when an ACL is set.
//!
//! The *scope* of the mount's credential can make the mount read-only, confine it to a subtree, and
//! limit the user and group ids that it may act as (its identity mapping). The metadata leader
//! enforces the scope. But some changes, such as writes, reach the leader only when the file is
//! committed. The scope is checked here too for those changes, so that the system call that makes
//! the change fails, and not a later `close`.

use dfs_types::{
    Attr, ErrorCode, FileKind, InodeId, SetAttr,
    acl::{MAY_WRITE, PosixAcl},
    credential::{AccessScope, IdentityMapping},
};

use crate::{
    error::Error,
    kernel::heuristics::procfs,
    types::{Caller, OpenMode, SetIdDecision},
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
/// The bit is kept for members of the inode's group. If the kernel has not decided that, this rule,
/// unlike the others, reads the caller's supplementary groups from `/proc`. Shared directories
/// typically have the bit and belong to a supplementary group of their users, so assuming that the
/// caller is not a member would clear the bit too often.
pub(crate) fn acl_clears_set_group_id(attr: &Attr, caller: Caller) -> bool {
    attr.mode & libc::S_ISGID != 0
        && match caller.set_id {
            SetIdDecision::Keep => false,
            SetIdDecision::Clear => true,
            SetIdDecision::Unknown => {
                caller.uid != 0
                    && caller.gid != attr.gid
                    && !procfs::has_supplementary_group(caller.pid, attr.gid)
            }
        }
}

/// The mode of an inode after `caller` has modified it or changed its owner; `None` if it stays the
/// same. As on ext4, a set-group-id bit without group execute permission survives if the caller has
/// `CAP_FSETID` or is in the group.
pub(crate) fn mode_without_set_id(attr: &Attr, caller: Caller) -> Option<u32> {
    let mut mode = attr.mode & !libc::S_ISUID;
    if attr.mode & libc::S_IXGRP != 0 || (!caller.keeps_set_id() && caller.gid != attr.gid) {
        mode &= !libc::S_ISGID;
    }
    (attr.kind != FileKind::Directory && mode != attr.mode).then_some(mode)
}

/// Fails if `scope` does not allow writing to a file. If the file has an access ACL, only the
/// read-only restriction is checked here, and the permission check is left to the leader.
pub(crate) fn check_scope_allows_write(scope: &AccessScope, attr: &Attr) -> Result<(), Error> {
    if scope.read_only {
        return Err(Error::DeniedByScope(ErrorCode::ReadOnly));
    }
    let is_allowed = scope.identity.allows_user(attr.uid)
        || attr.xattrs.has_access_acl
        || PosixAcl::from_mode(attr.mode).grants(scope.identity, attr.gid, MAY_WRITE);
    if is_allowed {
        Ok(())
    } else {
        Err(Error::DeniedByScope(ErrorCode::PermissionDenied))
    }
}

/// Fails if `identity` does not allow a change of the owner, group or mode of a file.
pub(crate) fn check_identity_allows_change(
    identity: IdentityMapping,
    attr: &Attr,
    change: &SetAttr,
) -> Result<(), Error> {
    let is_allowed = if identity == IdentityMapping::Trusted {
        true
    } else if identity.allows_user(attr.uid) {
        change.uid.is_none_or(|uid| uid == attr.uid)
            && change
                .gid
                .is_none_or(|gid| gid == attr.gid || identity.allows_group(gid))
    } else {
        let kept = attr.mode & !(libc::S_ISUID | libc::S_ISGID);
        !change.changes_owner()
            && change
                .mode
                .is_none_or(|mode| mode & kept == kept && mode & !attr.mode == 0)
    };
    if is_allowed {
        Ok(())
    } else {
        Err(Error::DeniedByScope(ErrorCode::NotPermitted))
    }
}

/// Fails with EROFS for an inode in a snapshot. The leader rejects changes of such inodes too, so
/// this check is needed only for changes that do not reach the leader at once.
pub(crate) fn check_not_snapshot(ino: InodeId) -> Result<(), Error> {
    if ino.is_snapshot() {
        return Err(Error::ReadOnlySnapshot);
    }
    Ok(())
}
