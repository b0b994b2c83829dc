//! Restores and drops trash entries. `update::retirement` describes their life cycle.

use dfs_proto::v1;
use dfs_types::{InodeId, SessionId, Timestamp, subvolume::Usage};

use super::entries;
use crate::{
    command::{ApplyResult, CommandReply, EXPIRY_FAILOVER_VERSION, RESTORE_OWNER_VERSION},
    core_state::CoreState,
    error::ApplyError,
    query::{dentry, depth, inode, namespace, path, subvolume},
    records::{
        DentryKey, EventKind, GarbageEntry, Inode, InodeKind, LinkState, TRASH, TRASH_BY_AGE,
        TRASH_BY_PATH, TrashCursor, TrashEntry, time::seconds, trash,
    },
    update::{
        adoption, cloned_files, inode_update::InodeUpdate, link, refcount::move_references,
        retirement,
    },
};

fn remove(state: &mut CoreState, id: InodeId, inode: &Inode, entry: &TrashEntry) {
    let tables = state.tables_mut();
    tables.delete(TRASH, &id);
    tables.delete(TRASH_BY_AGE, &(inode.subvolume, entry.at_ns, id));
    tables.delete(TRASH_BY_PATH, &TrashCursor::of(id, entry));
    state.trash_mut().count_trash(inode, -1);
}

/// Turns trash entries into garbage, which is deleted once no session has it open. Skips the ids
/// that are not in the trash.
pub(crate) fn drop_entries(state: &mut CoreState, ids: &[InodeId]) -> CommandReply {
    let mut files = 0;
    let mut bytes = 0_u64;
    for &id in ids {
        let Some((entry, inode)) = trash::get(state.tables(), id).zip(inode::get(state, id)) else {
            continue;
        };
        files += 1;
        bytes = bytes.saturating_add(inode.content().map_or(0, |file| file.allocated_bytes));
        remove(state, id, &inode, &entry);
        retirement::add_garbage(state, id, &inode, &GarbageEntry::of(entry));
        move_references(state, &inode, LinkState::Trashed, LinkState::Garbage);
    }
    CommandReply::TrashDropped { files, bytes }
}

/// Links a trash entry under a name, which must be free.
pub(crate) fn restore(
    state: &mut CoreState,
    now_ns: i64,
    session: SessionId,
    op: &v1::Restore,
) -> ApplyResult {
    let id = InodeId(op.id);
    let parent = InodeId(op.parent);
    let name = &op.name;
    let entry = trash::get(state.tables(), id).ok_or(ApplyError::NotInTrash { id })?;
    let mut inode = InodeUpdate::load(state, id)?;
    let subvolume = subvolume::containing(state, &namespace::check_free(state, parent, name)?);
    if state.cluster().header().feature_version >= RESTORE_OWNER_VERSION {
        check_former_directories(state, &entry, op)?;
    }
    // A file can only be restored into its own subvolume or a nested one, because the snapshots of
    // its subvolume may rely on the inode staying there. A tree can only be restored into its own
    // subvolume, because one command cannot assign all of its inodes to another.
    let origin = subvolume::containing(state, &inode);
    let can_join = !inode.is_directory() && state.subvolumes().is_within(subvolume, origin);
    if origin != subvolume && !can_join {
        return Err(ApplyError::CrossSubvolume { ino: id, parent });
    }
    if inode.is_directory() {
        depth::check_move(state, id, None, parent)?;
    }
    let bytes = inode.content().map_or(0, |file| file.allocated_bytes);
    subvolume::check_quota(state, subvolume, Usage { bytes, inodes: 1 })?;

    remove(state, id, &inode, &entry);
    move_references(state, &inode, LinkState::Trashed, LinkState::Linked);
    adoption::adopt(state, &mut inode, subvolume);
    // The list of files that share chunks with another subvolume keeps only files with a name. Add
    // the file, because one of its chunks may have become shared while it was in the trash.
    if bytes > 0 {
        cloned_files::list(state, id, subvolume);
    }
    // Restoring a tree resets the age of its top directory only, so an expiry policy could send its
    // files back to the trash at once. Expiry is therefore suspended, unless the credential is
    // restricted: a tenant must not be able to stop the expiry of other users' files.
    if inode.is_directory()
        && state.cluster().header().feature_version >= EXPIRY_FAILOVER_VERSION
        && state
            .cluster()
            .sessions()
            .restricted_credential(session)
            .is_none()
    {
        state.subvolumes_mut().suspend_own_expiry(subvolume);
    }
    inode.unlinked_in = None;
    inode.ctime = Timestamp::from_ns(now_ns);
    if let InodeKind::File(content) = &mut inode.kind {
        content.created_s = seconds(now_ns);
    }
    inode.touch(state);
    link::add_name(state, &mut inode, DentryKey::new(parent, name));
    link::entries_changed(state, now_ns, parent);
    let name = String::from_utf8_lossy(&path::of_entry(state, parent, name)).into_owned();
    let event = EventKind::TrashRestored { name, bytes };
    state.cluster_mut().record_event(now_ns, event);
    Ok(CommandReply::Mutated {
        attr: entries::store_linked(state, inode),
        replaced: None,
    })
}

/// Refuses a restore through a directory or symbolic link that another user has put in the place of
/// a former directory of `entry`. Anyone can take a free name in a directory such as `/tmp`, and
/// would receive the file.
///
/// The request has only the inode of the destination, and not the path by which the client has
/// found it. The other user could redirect the client's lookup, and remove the link again before
/// this check. The destination must therefore be the directory that is at the former path now,
/// unless the client sets `is_relocation` to say that its user has chosen another. Clients of
/// release 0.3.0 never set that flag, and may name any destination if no other user can change the
/// path.
fn check_former_directories(
    state: &CoreState,
    entry: &TrashEntry,
    op: &v1::Restore,
) -> Result<(), ApplyError> {
    let parent = InodeId(op.parent);
    let mut names: Vec<&[u8]> = entry.path.split(|byte| *byte == b'/').skip(1).collect();
    if names.pop() != Some(&op.name[..]) || parent == entry.parent {
        return Ok(());
    }
    let id = InodeId(op.id);
    let mut dir = InodeId::ROOT;
    let mut shared_dir = None;
    let mut has_former_path = true;
    for (depth, name) in names.iter().enumerate() {
        let former = entry.ancestors.get(names.len() - 1 - depth);
        // Note the last directory on the path in which another user can replace entries. A symbolic
        // link on the path counts as such, because its mode is 0777. That is intended, since the
        // link can lead to a shared directory.
        let container = inode::require(state, dir)?;
        let is_trusted = |uid| uid == 0 || former.is_some_and(|former| former.uid == uid);
        if container.mode & 0o022 != 0 || !is_trusted(container.uid) {
            shared_dir = Some(dir);
        }
        let Some(ino) = dentry::get(state, dir, name) else {
            has_former_path = false;
            break;
        };
        // A new directory that root owns is trusted too. When root restores files, it creates their
        // missing directories, and makes itself the owner of those whose former owner is ambiguous.
        let is_taken = former.is_some_and(|former| former.ino != ino.0)
            && !is_trusted(inode::require(state, ino)?.uid);
        // Refuse whatever the destination is, because the other user's directory can contain a
        // symbolic link that leads anywhere.
        if is_taken {
            let path = path::display(state, ino);
            return Err(ApplyError::DirectoryReplaced { id, path });
        }
        dir = ino;
    }
    let is_intended = op.is_relocation || (has_former_path && dir == parent);
    match shared_dir.filter(|_| !is_intended) {
        Some(dir) => {
            let path = path::display(state, dir);
            Err(ApplyError::PathRedirected { id, path })
        }
        None => Ok(()),
    }
}
