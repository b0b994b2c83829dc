//! Deletes garbage: the unlinked files and removed trees that are not in the trash. The leader
//! proposes the release of the garbage that no session has open.

use dfs_types::InodeId;

use crate::{
    command::{ApplyResult, CommandReply},
    core_state::CoreState,
    query::{dentry, path},
    records::{
        Dentry, DentryKey, GARBAGE, GARBAGE_BY_AGE, GarbageOrigin, InodeKind, LinkState, garbage,
    },
    update::{
        editor::ContentEditor,
        inode_update::InodeUpdate,
        refcount,
        retirement::{self, Retirement},
    },
};

/// Deletes the garbage among `inodes`, up to the work that one command should do. Skips the inodes
/// that are not garbage.
pub(crate) fn release(state: &mut CoreState, now_ns: i64, inodes: &[InodeId]) -> ApplyResult {
    state.chunks().check_gc_running()?;
    let mut budget = state.limits().step;
    for &ino in inodes {
        let extents = state.step_extents();
        if extents == 0 {
            break;
        }
        let Some(entry) = garbage::get(state.tables(), ino) else {
            continue;
        };
        let Ok(mut inode) = InodeUpdate::load(state, ino) else {
            continue;
        };
        if let Ok(content) = inode.file() {
            let mut editor = ContentEditor::new(state, &inode, content, LinkState::Garbage);
            editor.drop_last(extents);
            let (mut rest, changes) = editor.finish();
            refcount::apply(state, changes, inode.subvolume);
            if rest.extents > 0 {
                rest.data_version += 1;
                inode.kind = InodeKind::File(rest);
                inode.store(state);
                break;
            }
        } else {
            release_entries(state, now_ns, &inode, entry.unlinked_ns, &mut budget);
            if dentry::has_entries(state, ino) {
                continue;
            }
            // Removing subdirectories has changed the stored inode.
            inode = InodeUpdate::load(state, ino)?;
        }
        state.tables_mut().delete(GARBAGE, &ino);
        state
            .tables_mut()
            .delete(GARBAGE_BY_AGE, &(entry.unlinked_ns, ino));
        state.trash_mut().count_garbage(&inode, -1);
        inode.delete(state);
    }
    Ok(CommandReply::Done)
}

/// Unlinks entries of a directory that is garbage, until `budget` is used up. The inodes that have
/// no other name become garbage of the same age.
fn release_entries(
    state: &mut CoreState,
    now_ns: i64,
    dir: &InodeUpdate,
    unlinked_ns: i64,
    budget: &mut usize,
) {
    let parent = dir.ino();
    for (name, Dentry { ino, .. }) in dentry::list(state, parent, b"") {
        if *budget == 0 || state.step_extents() == 0 {
            return;
        }
        let Ok(mut inode) = InodeUpdate::load(state, ino) else {
            continue;
        };
        let extents = inode.content().map_or(0, |content| content.extents);
        *budget = budget.saturating_sub(extents.max(1) as usize);
        // The inode has been unreachable since its tree was removed. Without this mark, the
        // snapshots that were taken while the tree was in the trash would keep its data.
        if inode.nlink == 1
            && let Some(epoch) = dir.unlinked_in
        {
            inode.mark_unreachable_since(state, epoch);
        }
        let origin = GarbageOrigin::Unlinked {
            parent,
            path: path::of_entry(state, parent, &name),
            // The permissions of the ancestors are only needed for credentials with an identity
            // mapping, and these cannot reach anything in a removed tree.
            ancestors: Vec::new(),
        };
        let retirement = Retirement::garbage(unlinked_ns, origin);
        let entry = DentryKey { parent, name };
        retirement::drop_link(state, now_ns, inode, &entry, |state, inode| {
            retirement.apply(state, inode);
        });
    }
}
