//! An upper bound on how much metadata an operation adds. A subvolume with a byte quota also has a
//! limit on its metadata.
//!
//! The leader promises parts of that limit to sessions in advance (*space grants*). It uses this
//! bound to check that a mutation does not use up what it has promised to others, without a trial
//! run of the mutation. No command depends on the bound.

use std::collections::BTreeSet;

use dfs_proto::v1::{self, edit, mutate_request::Op};
use dfs_types::InodeId;

use super::inode;
use crate::{
    core_state::CoreState,
    limits::{EXTENT_METADATA_BYTES, INODE_METADATA_BYTES, LINK_METADATA_BYTES},
};

/// The metadata of a new inode that inherits an access ACL and a default ACL, each of less than
/// 4 KiB.
const NEW_INODE_BYTES_MAX: u64 = INODE_METADATA_BYTES + 2 * 4096;

/// Returns the bound in bytes, or `u64::MAX` if only applying `op` would tell. The bound leaves out
/// the history of recent changes in a directory's inode (see `records::claim`), because no
/// operation is refused for growing that history.
pub(crate) fn bytes_max(state: &CoreState, op: &Op) -> u64 {
    match op {
        Op::Mkdir(_) | Op::Mknod(_) => NEW_INODE_BYTES_MAX,
        Op::Rename(op) if op.whiteout.is_some() => NEW_INODE_BYTES_MAX,
        Op::Symlink(op) => NEW_INODE_BYTES_MAX + op.target.len() as u64,
        Op::Link(_) => LINK_METADATA_BYTES,
        Op::SetXattr(op) => (op.name.len() + op.value.len()) as u64,
        Op::Commit(op) => files_bytes_max(state, &op.files),
        Op::Batch(batch) => batch
            .operations()
            .map(|op| bytes_max(state, op))
            .fold(files_bytes_max(state, &batch.files), u64::saturating_add),
        Op::Restore(_) | Op::Receive(_) => u64::MAX,
        Op::LeaseInodes(_)
        | Op::Rename(_)
        | Op::Unlink(_)
        | Op::Rmdir(_)
        | Op::RemoveTree(_)
        | Op::SetAttr(_)
        | Op::RemoveXattr(_)
        | Op::Seal(_)
        | Op::ClaimDirectories(_) => 0,
    }
}

fn files_bytes_max(state: &CoreState, files: &[v1::FileCommit]) -> u64 {
    // If a file is committed twice, the second commit may copy to the trash what the first has
    // added, and `state` does not show that yet.
    let inodes: BTreeSet<_> = files.iter().map(|file| file.ino).collect();
    if inodes.len() < files.len() {
        return u64::MAX;
    }
    files
        .iter()
        .map(|file| file_bytes_max(state, file))
        .fold(0, u64::saturating_add)
}

fn file_bytes_max(state: &CoreState, file: &v1::FileCommit) -> u64 {
    let mut bytes = file.create.as_ref().map_or(0, |new| {
        let xattrs = new.xattrs.iter();
        let xattr_bytes: usize = xattrs
            .map(|xattr| xattr.name.len() + xattr.value.len())
            .sum();
        NEW_INODE_BYTES_MAX + xattr_bytes as u64
    });
    let mut may_be_emptied = file.replace || file.move_from.is_some();
    for kind in file.edits.iter().filter_map(|edit| edit.kind.as_ref()) {
        match kind {
            // The edit may also split an extent in two.
            edit::Kind::Write(_) | edit::Kind::Append(_) | edit::Kind::PunchHole(_) => {
                bytes += 2 * EXTENT_METADATA_BYTES;
            }
            edit::Kind::Copy(_) => return u64::MAX,
            edit::Kind::Truncate(_) => may_be_emptied = true,
            edit::Kind::Extend(_) => {}
        }
    }
    // The old content moves to a copy of the inode, in the trash or among the garbage.
    if may_be_emptied && let Some(old) = inode::get(state, InodeId(file.ino)) {
        bytes += old.metadata_bytes();
    }
    bytes
}
