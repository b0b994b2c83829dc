//! Read-only operations on the namespace. Their cost is proportional to the result.

use dfs_common::{
    Attr, ErrorCode, InodeId,
    acl::{ACCESS_ACL_XATTR, PosixAcl},
};

use super::{
    dentry,
    inode::{self, InodeKind},
};
use crate::MetaState;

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
pub struct DirPage {
    /// The entries.
    pub entries: Vec<DirEntry>,
    /// Whether there are no more entries.
    pub end: bool,
    /// Parent directory; the root is its own parent.
    pub parent: InodeId,
}

pub(crate) fn lookup(state: &MetaState, parent: InodeId, name: &[u8]) -> Result<Attr, ErrorCode> {
    let directory = inode::directory(state, parent)?;
    let ino = match name {
        b"." => parent,
        b".." => directory.parent().unwrap_or(parent),
        _ => {
            dfs_common::name::check(name)?;
            dentry::get(state, parent, name).ok_or(ErrorCode::NotFound)?
        }
    };
    getattr(state, ino)
}

pub(crate) fn getattr(state: &MetaState, ino: InodeId) -> Result<Attr, ErrorCode> {
    let inode = inode::get(state, ino).ok_or(ErrorCode::NotFound)?;
    Ok(inode.attr(state, ino))
}

pub(crate) fn readdir(
    state: &MetaState,
    ino: InodeId,
    after: &[u8],
    limit: usize,
) -> Result<DirPage, ErrorCode> {
    let parent = inode::directory(state, ino)?.parent().unwrap_or(ino);
    let mut names = dentry::list(state, ino, after).fuse();
    let mut entries = Vec::new();
    for (name, child) in names.by_ref().take(limit.clamp(1, READDIR_MAX)) {
        let attr = getattr(state, child)?;
        entries.push(DirEntry { name, attr });
    }
    Ok(DirPage {
        entries,
        end: names.next().is_none(),
        parent,
    })
}

pub(crate) fn readlink(state: &MetaState, ino: InodeId) -> Result<Vec<u8>, ErrorCode> {
    match inode::get(state, ino).ok_or(ErrorCode::NotFound)?.kind {
        InodeKind::Symlink { target } => Ok(target),
        InodeKind::File(_) | InodeKind::Directory { .. } | InodeKind::Special { .. } => {
            Err(ErrorCode::InvalidArgument)
        }
    }
}

pub(crate) fn getxattr(state: &MetaState, ino: InodeId, name: &[u8]) -> Result<Vec<u8>, ErrorCode> {
    let inode = inode::get(state, ino).ok_or(ErrorCode::NotFound)?;
    let value = inode.xattr(name).ok_or(ErrorCode::NoAttribute)?;
    if name == ACCESS_ACL_XATTR {
        return Ok(PosixAcl::decode(value)?.with_mode(inode.mode).encode());
    }
    Ok(value.to_vec())
}
