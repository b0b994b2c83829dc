//! Presents snapshots as read-only directories below `.snapshot`.
//!
//! The number of an inode in a snapshot combines the slot of the snapshot with the number of the
//! original, so nothing is stored for it.

use dfs_common::{InodeId, Timestamp, subvolume::SNAPSHOT_DIRECTORY};

use super::{history, rooted_at};
use crate::{
    MetaState, SnapshotRecord, Subvolume,
    namespace::{
        dentry::DentryKey,
        inode::{Inode, InodeKind, Inodes},
    },
};

/// The tree that an inode number refers to.
pub(crate) enum InodeView<'a> {
    /// An inode of the current tree.
    Live,
    /// The `.snapshot` directory of a subvolume.
    SnapshotDirectory(&'a Subvolume),
    /// The version of an inode in a snapshot.
    Snapshot {
        snapshot: &'a SnapshotRecord,
        original: InodeId,
    },
}

impl<'a> InodeView<'a> {
    /// Returns `None` if the subvolume or the snapshot does not exist.
    pub(crate) fn of(state: &'a MetaState, ino: InodeId) -> Option<Self> {
        Some(match ino.snapshot_parts() {
            None => Self::Live,
            Some((0, root)) => Self::SnapshotDirectory(rooted_at(state, root)?),
            Some((slot, original)) => Self::Snapshot {
                snapshot: state.subvolumes.snapshot_in_slot(slot)?,
                original,
            },
        })
    }
}

/// The inode of a `.snapshot` directory. The permissions of the subvolume's root and those within
/// each snapshot control the access.
pub(crate) fn snapshot_directory(state: &MetaState, subvolume: &Subvolume) -> Option<Inode> {
    let root = state.tables.get::<Inodes>(&subvolume.root)?;
    let kind = InodeKind::Directory {
        subdirs: state.snapshots(subvolume.id).count() as u32,
    };
    let changed = Timestamp::from_ns(subvolume.snapshots_changed_ns);
    Some(Inode {
        nlink: 1,
        btime: root.btime,
        generation: subvolume.snapshots_generation,
        name: Some(DentryKey::new(subvolume.root, SNAPSHOT_DIRECTORY)),
        subvolume: subvolume.id,
        ..Inode::new(kind, 0o555, root.uid, root.gid, changed)
    })
}

/// The version of an inode in a snapshot, with the name that it has there.
pub(crate) fn inode_in_snapshot(
    state: &MetaState,
    snapshot: &SnapshotRecord,
    original: InodeId,
) -> Option<Inode> {
    let mut inode = history::get_at::<Inodes>(&state.tables, snapshot.id, &original)?;
    // Epochs are shared by all subvolumes, and clients can guess numbers.
    if inode.subvolume != snapshot.subvolume || inode.nlink == 0 {
        return None;
    }
    if state.subvolume(snapshot.subvolume)?.root == original {
        let parent = original.snapshot_directory();
        inode.name = Some(DentryKey::new(parent, snapshot.name.as_bytes()));
    } else if let Some(entry) = &mut inode.name {
        entry.parent = entry.parent.in_snapshot(snapshot.id);
    }
    Some(inode)
}
