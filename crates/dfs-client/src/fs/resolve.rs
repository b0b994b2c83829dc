//! Path resolution, as in path_resolution(7) with the root of the cluster as the root directory.

use std::{
    ffi::OsStr,
    iter::once,
    os::unix::ffi::OsStrExt as _,
    path::{Component, Path},
};

use dfs_types::{Attr, ErrorCode, FileKind, InodeId};

use crate::{Client, Error};

/// Maximum number of symbolic links in one resolution, as in Linux.
const SYMLINKS_MAX: u32 = 40;

/// Whether a [`Dfs`](super::Dfs) follows symbolic links.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SymlinkPolicy {
    /// Follow links wherever [`std::fs`] does. An absolute target starts at the root of the
    /// cluster.
    #[default]
    Follow,
    /// Never follow a link. A path that leads through one fails with `NotDirectory`.
    NoFollow,
}

/// Where a path leads.
pub(super) enum Resolved {
    /// The path is the root, or ends with `..`.
    Directory(InodeId),
    /// The path names an entry of a directory that exists.
    Entry {
        parent: InodeId,
        name: Vec<u8>,
        /// `None` if the entry does not exist.
        attr: Option<Attr>,
    },
}

/// Resolves paths. Its policy applies to all components but the last.
#[derive(Clone, Copy)]
pub(super) struct PathResolver<'a> {
    client: &'a Client,
    policy: SymlinkPolicy,
}

impl<'a> PathResolver<'a> {
    pub(super) fn new(client: &'a Client, policy: SymlinkPolicy) -> Self {
        Self { client, policy }
    }

    /// Resolves `path`. `last` applies to its last component, which need not exist.
    pub(super) async fn resolve(self, path: &Path, last: SymlinkPolicy) -> Result<Resolved, Error> {
        if path.as_os_str().is_empty() {
            return Err(Error::rejected(
                ErrorCode::NotFound,
                "resolve an empty path",
            ));
        }
        // The remaining components, last first.
        let mut remaining = Vec::new();
        push_components(&mut remaining, path);
        // The directories from below the root to the current one.
        let mut ancestors = Vec::new();
        let mut symlinks = 0;
        // The inodes of the next components, last first. `None` if they have not been looked up
        // yet.
        let mut found: Option<Vec<Attr>> = None;
        loop {
            let parent = ancestors.last().copied().unwrap_or(InodeId::ROOT);
            let Some(name) = remaining.pop() else {
                return Ok(Resolved::Directory(parent));
            };
            if name == b".." {
                ancestors.pop();
                found = None;
                continue;
            }
            if found.is_none() {
                let following = remaining.iter().rev().take_while(|name| *name != b"..");
                let names: Vec<_> = once(&name).chain(following).map(Vec::as_slice).collect();
                let mut attrs = self.client.lookup_path(parent, &names, None).await?.attrs;
                attrs.reverse();
                found = Some(attrs);
            }
            let is_last = remaining.is_empty();
            let attr = match found.as_mut().and_then(Vec::pop) {
                Some(attr) => attr,
                None if is_last => {
                    let attr = None;
                    return Ok(Resolved::Entry { parent, name, attr });
                }
                None => return Err(entry_error(ErrorCode::NotFound, &name)),
            };
            let policy = if is_last { last } else { self.policy };
            if attr.kind == FileKind::Symlink && policy == SymlinkPolicy::Follow {
                symlinks += 1;
                if symlinks > SYMLINKS_MAX {
                    return Err(Error::SymlinkLoop);
                }
                let target = self.client.readlink(attr.ino).await?;
                if target.starts_with(b"/") {
                    ancestors.clear();
                }
                push_components(&mut remaining, Path::new(OsStr::from_bytes(&target)));
                found = None;
            } else if is_last {
                let attr = Some(attr);
                return Ok(Resolved::Entry { parent, name, attr });
            } else if attr.kind == FileKind::Directory {
                ancestors.push(attr.ino);
            } else {
                return Err(entry_error(ErrorCode::NotDirectory, &name));
            }
        }
    }

    /// Returns the attributes of the inode at `path`. `last` applies to its last component.
    pub(super) async fn attr(self, path: &Path, last: SymlinkPolicy) -> Result<Attr, Error> {
        match self.resolve(path, last).await? {
            Resolved::Directory(ino) => self.client.getattr(ino).await,
            Resolved::Entry { name, attr, .. } => {
                attr.ok_or_else(|| entry_error(ErrorCode::NotFound, &name))
            }
        }
    }

    /// Returns the inode of the directory at `path`.
    pub(super) async fn directory(self, path: &Path) -> Result<InodeId, Error> {
        match self.resolve(path, self.policy).await? {
            Resolved::Directory(ino) => Ok(ino),
            Resolved::Entry { name, attr, .. } => match attr {
                Some(attr) if attr.kind == FileKind::Directory => Ok(attr.ino),
                Some(_) => Err(entry_error(ErrorCode::NotDirectory, &name)),
                None => Err(entry_error(ErrorCode::NotFound, &name)),
            },
        }
    }

    /// Returns the directory and the name of the entry at `path`, without looking the name up.
    pub(super) async fn parent(self, path: &Path) -> Result<(InodeId, &[u8]), Error> {
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            let operation = "use a path that does not end with a name";
            return Err(Error::rejected(ErrorCode::InvalidArgument, operation));
        };
        let parent = self.directory(&Path::new("/").join(parent)).await?;
        Ok((parent, name.as_bytes()))
    }
}

/// Pushes the names and `..` components of `path` in reverse order.
fn push_components(stack: &mut Vec<Vec<u8>>, path: &Path) {
    for component in path.components().rev() {
        if matches!(component, Component::Normal(_) | Component::ParentDir) {
            stack.push(component.as_os_str().as_bytes().to_vec());
        }
    }
}

pub(super) fn entry_error(code: ErrorCode, name: &[u8]) -> Error {
    Error::rejected(code, format!("use \"{}\"", name.escape_ascii()))
}
