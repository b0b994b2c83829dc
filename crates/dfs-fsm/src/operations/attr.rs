//! Attributes and extended attributes of an inode.

use std::collections::BTreeMap;

use dfs_types::{
    ErrorCode, InodeId, SetAttr, Timestamp,
    acl::{ACCESS_ACL_XATTR, DEFAULT_ACL_XATTR, PosixAcl},
    attr::CAPABILITY_XATTR,
    xattr,
};

use crate::{
    command::ApplyResult,
    core_state::CoreState,
    error::ApplyError,
    query::subvolume,
    records::{Inode, InodeKind},
    update::inode_update::InodeUpdate,
};

/// Whether an extended attribute must already exist.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum XattrMode {
    Set,
    Create,
    Replace,
}

pub(crate) fn set_attr(
    state: &mut CoreState,
    now_ns: i64,
    ino: InodeId,
    attrs: &SetAttr,
) -> ApplyResult {
    let mut inode = InodeUpdate::load(state, ino)?;
    subvolume::check_writable(state, &inode)?;
    inode.set_attrs(Timestamp::from_ns(now_ns), attrs);
    if attrs.changes_owner() && !inode.is_directory() {
        inode.xattrs.remove(CAPABILITY_XATTR);
    }
    inode.touch(state);
    inode.reply(state)
}

pub(crate) fn set_xattr(
    state: &mut CoreState,
    now_ns: i64,
    ino: InodeId,
    name: &[u8],
    value: &[u8],
    mode: XattrMode,
) -> ApplyResult {
    let mut inode = InodeUpdate::load(state, ino)?;
    subvolume::check_writable(state, &inode)?;
    let acl = check_set_xattr(&inode, name, value, mode)
        .and_then(|()| decode_acl(&inode.kind, name, value))
        .map_err(|code| ApplyError::inode(code, ino))?;
    let bytes_before = inode.metadata_bytes();
    inode.xattrs.insert(name.to_vec(), value.to_vec());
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
    ino: InodeId,
    name: &[u8],
) -> ApplyResult {
    let mut inode = InodeUpdate::load(state, ino)?;
    subvolume::check_writable(state, &inode)?;
    // As on Linux, removing an ACL that does not exist is not an error.
    let is_acl = matches!(name, ACCESS_ACL_XATTR | DEFAULT_ACL_XATTR);
    if inode.xattrs.remove(name).is_none() && !is_acl {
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
) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, ErrorCode> {
    for (name, value) in xattrs {
        xattr::check(name, value)?;
        decode_acl(kind, name, value)?;
    }
    let xattrs: BTreeMap<_, _> = xattrs.iter().cloned().collect();
    xattr::check_totals(xattrs.iter().map(|(name, value)| (&name[..], &value[..])))?;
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

fn check_set_xattr(
    inode: &Inode,
    name: &[u8],
    value: &[u8],
    mode: XattrMode,
) -> Result<(), ErrorCode> {
    xattr::check(name, value)?;
    match (mode, inode.xattr(name).is_some()) {
        (XattrMode::Create, true) => return Err(ErrorCode::AlreadyExists),
        (XattrMode::Replace, false) => return Err(ErrorCode::NoAttribute),
        _ => {}
    }
    let others = inode
        .xattrs
        .iter()
        .map(|(name, value)| (&name[..], &value[..]))
        .filter(|(other, _)| *other != name);
    xattr::check_totals(others.chain([(name, value)]))
}
