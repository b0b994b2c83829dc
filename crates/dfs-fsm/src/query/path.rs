//! Walks from an inode towards the root.

use std::sync::Arc;

use dfs_types::{InodeId, acl::ACCESS_ACL_XATTR};

use super::inode;
use crate::{
    core_state::CoreState,
    records::{FormerAncestor, Inode, garbage, trash},
};

/// Longest path in bytes. Renames can make a tree deeper than any path that a program can pass.
/// Only the end of a longer path is kept.
const PATH_MAX: usize = 4 * dfs_types::name::PATH_MAX;
/// Maximum number of directories whose permissions are recorded with a removed name.
const FORMER_ANCESTORS_MAX: usize = 32;

/// Returns `ino` and its ancestors, following the first name of a file with several hard links. The
/// last one is the root, or the top of a removed tree.
pub(crate) fn ancestry(state: &CoreState, ino: InodeId) -> impl Iterator<Item = (InodeId, Inode)> {
    let mut next = Some(ino);
    std::iter::from_fn(move || {
        let ino = next.take()?;
        let inode = inode::get(state, ino)?;
        next = inode.parent();
        Some((ino, inode))
    })
}

/// Whether `ino` is `ancestor` or below it.
pub(crate) fn is_within(state: &CoreState, ino: InodeId, ancestor: InodeId) -> bool {
    ancestry(state, ino).any(|(other, _)| other == ancestor)
}

/// Whether an existing directory is the top of a removed tree or below it.
pub(crate) fn is_in_removed_tree(state: &CoreState, dir: InodeId) -> bool {
    state.trash().tree_count() > 0 && !is_within(state, dir, InodeId::ROOT)
}

/// The path from the root to a name in a directory. If it is too long, only its end.
pub(crate) fn of_entry(state: &CoreState, parent: InodeId, name: &[u8]) -> Arc<[u8]> {
    let mut parts = vec![name.to_vec()];
    let mut length = name.len() + 1;
    for (ino, dir) in ancestry(state, parent) {
        let part = match dir.name {
            Some(entry) => entry.name,
            None if ino == InodeId::ROOT => break,
            None => match last_path(state, ino) {
                Some(path) => path[1..].to_vec(),
                None => b"...".to_vec(),
            },
        };
        length += part.len() + 1;
        if length > PATH_MAX {
            parts.push(b"...".to_vec());
            break;
        }
        parts.push(part);
    }
    parts.push(Vec::new());
    parts.reverse();
    parts.join(&b'/').into()
}

/// The owners and modes of `parent` and its nearest ancestors, to be recorded with a name that is
/// removed from `parent`. They still protect the unlinked file after these directories are deleted.
pub(crate) fn former_ancestors(state: &CoreState, parent: InodeId) -> Vec<FormerAncestor> {
    ancestry(state, parent)
        .take(FORMER_ANCESTORS_MAX)
        .map(|(ino, dir)| FormerAncestor {
            ino: ino.0,
            mode: match dir.xattr(ACCESS_ACL_XATTR) {
                Some(_) => dir.mode & !0o077,
                None => dir.mode,
            },
            uid: dir.uid,
            gid: dir.gid,
        })
        .collect()
}

/// The path of a directory, for messages.
pub(crate) fn display(state: &CoreState, dir: InodeId) -> String {
    let path = of_inode(state, dir);
    String::from_utf8_lossy(path.as_deref().unwrap_or(b"/")).into_owned()
}

/// The path that an inode without a name had last.
fn last_path(state: &CoreState, ino: InodeId) -> Option<Arc<[u8]>> {
    let trashed = trash::get(state.tables(), ino).map(|entry| entry.path);
    trashed.or_else(|| garbage::get(state.tables(), ino)?.origin.into_path())
}

/// The path of an inode, using the first name of a file with several hard links; `None` if the
/// inode has no name.
pub(crate) fn of_inode(state: &CoreState, ino: InodeId) -> Option<Arc<[u8]>> {
    let entry = inode::get(state, ino)?.name?;
    Some(of_entry(state, entry.parent, &entry.name))
}
