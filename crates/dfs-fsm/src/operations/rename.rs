//! Rename, including `RENAME_NOREPLACE`, `RENAME_EXCHANGE` and `RENAME_WHITEOUT`. Never
//! creates a directory cycle.

use dfs_proto::v1;
use dfs_types::{Attr, ErrorCode, InodeId, SubvolumeId, Timestamp};

use super::entries;
use crate::{
    command::{ApplyResult, CommandReply},
    core_state::CoreState,
    error::ApplyError,
    query::{dentry, depth, namespace::check_entry, path, subvolume},
    records::{DentryKey, TrashReason},
    update::{adoption, inode_update::InodeUpdate, link, retirement},
};

/// A borrowed name in a directory.
#[derive(Clone, Copy, PartialEq, Eq)]
struct EntryRef<'a> {
    parent: InodeId,
    name: &'a [u8],
}

impl EntryRef<'_> {
    fn error(self, code: ErrorCode) -> ApplyError {
        ApplyError::entry(code, self.parent, self.name)
    }

    fn key(self) -> DentryKey {
        DentryKey::new(self.parent, self.name)
    }
}

/// How a rename treats an existing entry at the destination.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RenameMode {
    Replace,
    NoReplace,
    Exchange,
}

pub(crate) fn rename(state: &mut CoreState, now_ns: i64, op: &v1::Rename) -> ApplyResult {
    let from = EntryRef {
        parent: InodeId(op.parent),
        name: &op.name,
    };
    let to = EntryRef {
        parent: InodeId(op.new_parent),
        name: &op.new_name,
    };
    let mode = match (op.no_replace, op.exchange) {
        (false, false) => RenameMode::Replace,
        (true, false) => RenameMode::NoReplace,
        (false, true) if op.whiteout.is_none() => RenameMode::Exchange,
        (_, true) => return Err(from.error(ErrorCode::InvalidArgument)),
    };
    let from_dir = check_entry(state, from.parent, from.name)?;
    let to_dir = check_entry(state, to.parent, to.name)?;
    let mut source = entries::resolve(state, from.parent, from.name)?;
    let subvolume = subvolume::containing(state, &to_dir);
    if subvolume::containing(state, &from_dir) != subvolume {
        let ino = source.ino();
        let parent = to.parent;
        return Err(ApplyError::CrossSubvolume { ino, parent });
    }
    let target = dentry::get(state, to.parent, to.name);
    if mode == RenameMode::NoReplace && target.is_some() {
        return Err(to.error(ErrorCode::AlreadyExists));
    }
    check_move(state, &source, to, subvolume)?;

    // Once the checks have passed, neither the source nor the target inode is `from.parent` or
    // `to.parent`. The calls that load and store these directories therefore cannot conflict with
    // the `InodeUpdate`s of the source and the target.
    let mut replaced = None;
    let mut whiteout = None;
    match (target, mode) {
        (None, RenameMode::Exchange) => return Err(to.error(ErrorCode::NotFound)),
        (None, _) => {
            whiteout = entries::new_whiteout(state, now_ns, op, &from_dir)?;
            link::remove_name(state, &mut source, &from.key());
        }
        (Some(target), _) if target == source.ino() => {
            let attr = state.attr_of(target, &source);
            return Ok(CommandReply::Mutated { attr, replaced });
        }
        (Some(target), RenameMode::Exchange) => {
            let mut target = InodeUpdate::load(state, target)?;
            check_move(state, &target, from, subvolume)?;
            link::remove_name(state, &mut source, &from.key());
            link::remove_name(state, &mut target, &to.key());
            attach(state, now_ns, target, from, subvolume);
        }
        (Some(target), _) => {
            let target = InodeUpdate::load(state, target)?;
            if source.is_directory() {
                entries::check_empty_directory(state, &target, to.parent, to.name)?;
            } else if target.is_directory() {
                return Err(to.error(ErrorCode::IsDirectory));
            }
            whiteout = entries::new_whiteout(state, now_ns, op, &from_dir)?;
            let entry = to.key();
            let attr = retirement::drop_link(state, now_ns, target, &entry, |state, inode| {
                retirement::retire(state, now_ns, inode, &entry, TrashReason::Replaced);
            });
            replaced = Some(Box::new(attr));
            link::remove_name(state, &mut source, &from.key());
        }
    }
    let attr = attach(state, now_ns, source, to, subvolume);
    if let Some(mut whiteout) = whiteout {
        link::add_name(state, &mut whiteout, from.key());
        whiteout.store(state);
    }
    link::entries_changed(state, now_ns, from.parent);
    if to.parent != from.parent {
        link::entries_changed(state, now_ns, to.parent);
    }
    Ok(CommandReply::Mutated { attr, replaced })
}

/// Rejects moving a directory into itself, into one of its descendants or too deep, and moving a
/// file within a subvolume that is being converted while the file has a hard link outside of that
/// subvolume.
fn check_move(
    state: &CoreState,
    inode: &InodeUpdate,
    to: EntryRef<'_>,
    subvolume: SubvolumeId,
) -> Result<(), ApplyError> {
    let ino = inode.ino();
    if inode.is_directory() {
        if path::is_within(state, to.parent, ino) {
            return Err(to.error(ErrorCode::InvalidArgument));
        }
        depth::check_move(state, ino, inode.parent(), to.parent)?;
    }
    if subvolume::link_outside(state, ino, inode, subvolume).is_some() {
        let parent = to.parent;
        return Err(ApplyError::CrossSubvolume { ino, parent });
    }
    Ok(())
}

/// Gives the name `to` to an inode whose old name has been removed.
fn attach(
    state: &mut CoreState,
    now_ns: i64,
    mut inode: InodeUpdate,
    to: EntryRef<'_>,
    subvolume: SubvolumeId,
) -> Attr {
    adoption::adopt(state, &mut inode, subvolume);
    link::add_name(state, &mut inode, to.key());
    inode.ctime = Timestamp::from_ns(now_ns);
    inode.touch(state);
    entries::store_linked(state, inode)
}
