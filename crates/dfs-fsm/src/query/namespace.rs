//! Lookups, listings and checks of names. Their cost is proportional to the result.

use dfs_types::{
    Attr, ErrorCode, InodeId,
    acl::{ACCESS_ACL_XATTR, PosixAcl},
    commit::{NewInode, NewLink},
    name,
};

use super::{dentry, inode, path, subvolume};
use crate::{
    core_state::CoreState,
    error::ApplyError,
    records::{Dentry, Inode},
};

/// Maximum number of entries in one page of a directory: with attributes about 1 MiB on the wire.
pub const READDIR_MAX: usize = 4096;

/// One entry of a directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DirEntry {
    /// Name.
    pub name: Vec<u8>,
    /// Attributes of its inode.
    pub attr: Attr,
}

/// Some entries of a directory, sorted by the bytes of their names.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DirPage<E = DirEntry> {
    /// The entries.
    pub entries: Vec<E>,
    /// Whether there are no more entries.
    pub end: bool,
    /// Parent directory; the root is its own parent.
    pub parent: InodeId,
}

pub(crate) fn lookup(state: &CoreState, parent: InodeId, name: &[u8]) -> Result<Attr, ErrorCode> {
    let directory = inode::directory(state, parent)?;
    let ino = match name {
        b"." => parent,
        b".." => directory.parent().unwrap_or(parent),
        _ => {
            dfs_types::name::check(name)?;
            dentry::get(state, parent, name).ok_or(ErrorCode::NotFound)?
        }
    };
    getattr(state, ino)
}

pub(crate) fn getattr(state: &CoreState, ino: InodeId) -> Result<Attr, ErrorCode> {
    let inode = inode::get(state, ino).ok_or(ErrorCode::NotFound)?;
    Ok(state.attr_of(ino, &inode))
}

/// Reads a page of a directory, with each entry converted by `convert`.
pub(crate) fn read_page<E>(
    state: &CoreState,
    ino: InodeId,
    after: &[u8],
    limit: usize,
    convert: impl Fn(Vec<u8>, Dentry) -> Result<E, ErrorCode>,
) -> Result<DirPage<E>, ErrorCode> {
    let parent = inode::directory(state, ino)?.parent().unwrap_or(ino);
    let mut names = dentry::list(state, ino, after).fuse();
    let mut entries = Vec::new();
    for (name, dentry) in names.by_ref().take(limit.clamp(1, READDIR_MAX)) {
        entries.push(convert(name, dentry)?);
        if state.is_step_spent() {
            break;
        }
    }
    Ok(DirPage {
        entries,
        end: names.next().is_none(),
        parent,
    })
}

pub(crate) fn getxattr(state: &CoreState, ino: InodeId, name: &[u8]) -> Result<Vec<u8>, ErrorCode> {
    let inode = inode::get(state, ino).ok_or(ErrorCode::NotFound)?;
    let value = inode.xattr(name).ok_or(ErrorCode::NoAttribute)?;
    if name == ACCESS_ACL_XATTR {
        return Ok(PosixAcl::decode(value)?.with_mode(inode.mode).encode());
    }
    Ok(value.to_vec())
}

pub(crate) fn listxattr(state: &CoreState, ino: InodeId) -> Result<Vec<Vec<u8>>, ErrorCode> {
    let inode = inode::get(state, ino).ok_or(ErrorCode::NotFound)?;
    let names = inode.xattrs.iter().map(|(name, _)| name.to_vec());
    Ok(names.collect())
}

/// Checks that the name is valid and that the entries of `parent` can be changed. Returns the
/// directory.
pub(crate) fn check_entry(
    state: &CoreState,
    parent: InodeId,
    name: &[u8],
) -> Result<Inode, ApplyError> {
    let dir = name::check(name)
        .and_then(|()| inode::directory(state, parent))
        .map_err(|code| ApplyError::entry(code, parent, name))?;
    if parent.is_snapshot() {
        return Err(ApplyError::ReadOnlySnapshot { ino: parent });
    }
    subvolume::check_writable(state, &dir)?;
    if path::is_in_removed_tree(state, parent) {
        return Err(ApplyError::entry(ErrorCode::NotFound, parent, name));
    }
    Ok(dir)
}

/// Like [`check_entry`], for a name that must be free.
pub(crate) fn check_free(
    state: &CoreState,
    parent: InodeId,
    name: &[u8],
) -> Result<Inode, ApplyError> {
    let dir = check_entry(state, parent, name)?;
    match dentry::get(state, parent, name) {
        Some(_) => Err(ApplyError::entry(ErrorCode::AlreadyExists, parent, name)),
        None => Ok(dir),
    }
}

/// Returns the regular file whose name and permissions the file `new` takes over, if there is one.
pub(crate) fn overwritten_by(state: &CoreState, new: &NewInode) -> Option<(InodeId, Inode)> {
    if !matches!(new.link, NewLink::Replacing { .. })
        || state.cluster().header().feature_version < 3
    {
        return None;
    }
    let ino = dentry::get(state, new.parent, &new.name)?;
    let inode = inode::get(state, ino)?;
    inode.content().is_some().then_some((ino, inode))
}
