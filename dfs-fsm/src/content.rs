//! The content of regular files, and what becomes of files and trees that lose their last name.

pub(crate) mod commit;
pub(crate) mod compact;
mod editor;
pub(crate) mod extent;
pub(crate) mod garbage;
pub(crate) mod layout;
pub(crate) mod trash;
pub(crate) mod trash_state;

use dfs_common::InodeId;

use self::extent::{Extents, FileExtent};
use crate::{
    LinkState, MetaState,
    chunks::refcount::{self, RefcountChanges},
    namespace::inode::{self, Inode},
    subvolumes::history,
};

/// A step of more than five minutes (in nanoseconds) is a clock jump. Smaller errors are negligible
/// compared with the trash retention, and a lower threshold would make an idle cluster write more
/// often.
pub const CLOCK_JUMP_MIN_NS: i64 = 300_000_000_000;

/// Converts nanoseconds to seconds, limited to what a record can hold (until 2106).
pub(crate) fn seconds(ns: i64) -> u32 {
    u32::try_from((ns / 1_000_000_000).max(0)).unwrap_or(u32::MAX)
}

/// Records a clock jump, if any, between two batches.
///
/// Cluster time follows the leader's clock. If that clock is behind and is then corrected, or
/// another node becomes the leader, time jumps forward, and a file deleted a minute ago would
/// appear days old. Jumps are therefore subtracted from the age of trash and garbage. An idle leader
/// proposes empty batches, so a jump only occurs if a clock is wrong or the cluster was down.
pub(crate) fn advance_clock(state: &mut MetaState, from_ns: i64, to_ns: i64) {
    let by_ns = to_ns.saturating_sub(from_ns);
    if by_ns > CLOCK_JUMP_MIN_NS {
        let oldest_ns = state.oldest_removal_ns();
        state.trash.record_clock_jump(to_ns, by_ns, oldest_ns);
    }
}

/// The state under which the references of an inode's extents are counted.
pub(crate) fn state_of(state: &MetaState, ino: InodeId, inode: &Inode) -> LinkState {
    if ino.is_snapshot() {
        LinkState::Snapshot
    } else if inode.nlink > 0 {
        LinkState::Linked
    } else if trash::get(state, ino).is_some() {
        LinkState::Trashed
    } else {
        LinkState::Garbage
    }
}

/// Moves the references of all extents of a file from one state to another.
fn move_references(
    state: &mut MetaState,
    ino: InodeId,
    inode: &Inode,
    from: LinkState,
    to: LinkState,
) {
    if inode.content().is_none_or(|content| content.extents == 0) {
        return;
    }
    let mut changes = RefcountChanges::default();
    for extent in extent::all(&state.tables, ino) {
        changes.remove(extent, from);
        changes.add(extent, to);
    }
    refcount::apply(state, changes, inode.subvolume);
}

/// Streams every reference to a chunk: the extents of all files, then those in the history.
pub(crate) fn references(
    state: &MetaState,
) -> impl Iterator<Item = (FileExtent, LinkState)> + use<> {
    let historic = history::all::<Extents>(&state.tables)
        .map(|old| (old.value.at(old.key.1), LinkState::Snapshot));
    let inodes = inode::after(state, None);
    let state = state.clone();
    let current = inodes.flat_map(move |(ino, inode)| {
        let link_state = state_of(&state, ino, &inode);
        extent::all(&state.tables, ino).map(move |extent| (extent, link_state))
    });
    current.chain(historic)
}
