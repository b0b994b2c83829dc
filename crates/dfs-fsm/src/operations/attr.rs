//! Attributes and extended attributes of an inode.

use dfs_proto::{convert, v1};
use dfs_types::{
    ErrorCode, InodeId, Timestamp,
    acl::{ACCESS_ACL_XATTR, DEFAULT_ACL_XATTR, PosixAcl},
    attr::CAPABILITY_XATTR,
    xattr,
};

use crate::{
    command::ApplyResult,
    core_state::CoreState,
    error::ApplyError,
    query::subvolume,
    records::{ExtendedAttributes, Inode, InodeKind},
    update::inode_update::InodeUpdate,
};

pub(crate) fn set_attr(state: &mut CoreState, now_ns: i64, op: &v1::SetAttr) -> ApplyResult {
    let attrs = convert::set_attr(op)?;
    let mut inode = InodeUpdate::load(state, InodeId(op.ino))?;
    subvolume::check_writable(state, &inode)?;
    inode.set_attrs(Timestamp::from_ns(now_ns), &attrs);
    if attrs.changes_owner() && !inode.is_directory() {
        inode.xattrs.remove(CAPABILITY_XATTR);
    }
    inode.touch(state);
    inode.reply(state)
}

pub(crate) fn set_xattr(state: &mut CoreState, now_ns: i64, op: &v1::SetXattr) -> ApplyResult {
    let ino = InodeId(op.ino);
    let name = &op.name[..];
    if op.create && op.replace {
        return Err(ApplyError::inode(ErrorCode::InvalidArgument, ino));
    }
    let mut inode = InodeUpdate::load(state, ino)?;
    subvolume::check_writable(state, &inode)?;
    let acl = check_set_xattr(&inode, op)
        .and_then(|()| decode_acl(&inode.kind, name, &op.value))
        .map_err(|code| ApplyError::inode(code, ino))?;
    let bytes_before = inode.metadata_bytes();
    inode.xattrs.insert(name, &op.value);
    if let Some(acl) = acl
        && name == ACCESS_ACL_XATTR
    {
        inode.mode = acl.apply_to_mode(inode.mode);
        if acl.is_minimal() {
            inode.xattrs.remove(name);
        }
    }
    let added_bytes = inode.metadata_bytes().saturating_sub(bytes_before);
    subvolume::check_metadata_limit(state, inode.subvolume, added_bytes)?;
    inode.ctime = Timestamp::from_ns(now_ns);
    inode.touch(state);
    inode.reply(state)
}

pub(crate) fn remove_xattr(
    state: &mut CoreState,
    now_ns: i64,
    op: &v1::RemoveXattr,
) -> ApplyResult {
    let ino = InodeId(op.ino);
    let name = &op.name[..];
    let mut inode = InodeUpdate::load(state, ino)?;
    subvolume::check_writable(state, &inode)?;
    // As on Linux, removing an ACL that does not exist is not an error.
    let is_acl = matches!(name, ACCESS_ACL_XATTR | DEFAULT_ACL_XATTR);
    if !inode.xattrs.remove(name) && !is_acl {
        return Err(ApplyError::inode(ErrorCode::NoAttribute, ino));
    }
    inode.ctime = Timestamp::from_ns(now_ns);
    inode.touch(state);
    inode.reply(state)
}

/// Validates the extended attributes of a new file. Of equal names, the last one wins.
pub(super) fn initial_xattrs(
    kind: &InodeKind,
    xattrs: &[(Vec<u8>, Vec<u8>)],
) -> Result<ExtendedAttributes, ErrorCode> {
    for (name, value) in xattrs {
        xattr::check(name, value)?;
        decode_acl(kind, name, value)?;
    }
    let entries = xattrs.iter().map(|(name, value)| (&name[..], &value[..]));
    let xattrs: ExtendedAttributes = entries.collect();
    xattr::check_totals(xattrs.iter())?;
    Ok(xattrs)
}

/// Validates an ACL for an inode of `kind`. Returns `None` if `name` is not the name of an ACL.
fn decode_acl(kind: &InodeKind, name: &[u8], value: &[u8]) -> Result<Option<PosixAcl>, ErrorCode> {
    let is_allowed = match name {
        ACCESS_ACL_XATTR => !matches!(kind, InodeKind::Symlink { .. }),
        DEFAULT_ACL_XATTR => matches!(kind, InodeKind::Directory { .. }),
        _ => return Ok(None),
    };
    if !is_allowed {
        return Err(ErrorCode::InvalidArgument);
    }
    PosixAcl::decode(value).map(Some)
}

fn check_set_xattr(inode: &Inode, op: &v1::SetXattr) -> Result<(), ErrorCode> {
    let name = &op.name[..];
    let value = &op.value[..];
    xattr::check(name, value)?;
    match inode.xattr(name) {
        Some(_) if op.create => return Err(ErrorCode::AlreadyExists),
        None if op.replace => return Err(ErrorCode::NoAttribute),
        _ => {}
    }
    let others = inode.xattrs.iter().filter(|(other, _)| *other != name);
    xattr::check_totals(others.chain([(name, value)]))
}
