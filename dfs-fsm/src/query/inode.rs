//! Reads inodes, and presents snapshots as read-only directories below `.snapshot`.
//!
//! The number of an inode in a snapshot combines the slot of the snapshot with the number of the
//! original, so nothing is stored for it.

use std::ops::Bound;

use dfs_common::{ErrorCode, InodeId, Timestamp, subvolume::SNAPSHOT_DIRECTORY};

use super::history;
use crate::{
    components::optional_snapshot,
    core_state::CoreState,
    error::ApplyError,
    records::{DentryKey, INODES, Inode, InodeKind, SnapshotRecord, Subvolume},
};

/// The tree that an inode number refers to.
pub(crate) enum InodeOrigin<'a> {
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

impl<'a> InodeOrigin<'a> {
    /// Returns `None` if the subvolume or the snapshot does not exist.
    pub(crate) fn of(state: &'a CoreState, ino: InodeId) -> Option<Self> {
        Some(match ino.snapshot_parts() {
            None => Self::Live,
            Some((0, root)) => Self::SnapshotDirectory(rooted_at(state, root)?),
            Some((slot, original)) => Self::Snapshot {
                snapshot: state.subvolumes().snapshot_in_slot(slot)?,
                original,
            },
        })
    }
}

/// The top directory of a mirror's target has the attributes of its published snapshot. Before the
/// first one, it is empty.
fn published_root(state: &CoreState, ino: InodeId, working: Inode, published: u32) -> Inode {
    let Some(shown) = optional_snapshot(published).and_then(|id| get(state, ino.in_snapshot(id)))
    else {
        return Inode {
            kind: InodeKind::EMPTY_DIRECTORY,
            ..working
        };
    };
    Inode {
        kind: shown.kind,
        mode: shown.mode,
        uid: shown.uid,
        gid: shown.gid,
        atime: shown.atime,
        mtime: shown.mtime,
        ctime: shown.ctime,
        btime: shown.btime,
        xattrs: shown.xattrs,
        ..working
    }
}

/// Checks that a client may create an inode with the number `ino`.
pub(crate) fn check_unused(state: &CoreState, ino: InodeId) -> Result<(), ApplyError> {
    // A snapshot may still contain a deleted inode with this number.
    let is_unused = !ino.is_snapshot()
        && state.namespace().is_allocated(ino)
        && get(state, ino).is_none()
        && !history::has_old_version(state, INODES, &ino);
    if is_unused {
        Ok(())
    } else {
        Err(ApplyError::InodeNotLeased { ino })
    }
}

/// The inode of a `.snapshot` directory. The permissions of the subvolume's root and those within
/// each snapshot control the access.
fn snapshot_directory(state: &CoreState, subvolume: &Subvolume) -> Option<Inode> {
    let root = state.tables().get(INODES, &subvolume.root)?;
    let snapshots = state.subvolumes().snapshots(subvolume.id);
    let kind = InodeKind::Directory {
        subdirs: snapshots.filter(|snapshot| snapshot.is_listed()).count() as u32,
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
fn inode_in_snapshot(
    state: &CoreState,
    snapshot: &SnapshotRecord,
    original: InodeId,
) -> Option<Inode> {
    let mut inode = history::get_at(state.tables(), INODES, snapshot.id, &original)?;
    // Epochs are shared by all subvolumes, and clients can guess numbers.
    let is_covered = state
        .subvolumes()
        .is_within(inode.subvolume, snapshot.subvolume);
    if !is_covered || inode.nlink == 0 {
        return None;
    }
    if state.subvolumes().get(snapshot.subvolume)?.root == original {
        let parent = original.snapshot_directory();
        inode.name = Some(DentryKey::new(parent, snapshot.name.as_bytes()));
    } else if let Some(entry) = &mut inode.name {
        entry.parent = entry.parent.in_snapshot(snapshot.id);
    }
    Some(inode)
}

/// Returns an inode, which may be in a snapshot.
pub(crate) fn get(state: &CoreState, ino: InodeId) -> Option<Inode> {
    match InodeOrigin::of(state, ino)? {
        InodeOrigin::Live => {
            let inode = state.tables().get(INODES, &ino)?;
            Some(match state.mirrors().target(ino) {
                Some(target) => published_root(state, ino, inode, target.published),
                None => inode,
            })
        }
        InodeOrigin::SnapshotDirectory(subvolume) => snapshot_directory(state, subvolume),
        InodeOrigin::Snapshot { snapshot, original } => {
            inode_in_snapshot(state, snapshot, original)
        }
    }
}

/// Returns an inode that must exist.
pub(crate) fn require(state: &CoreState, ino: InodeId) -> Result<Inode, ApplyError> {
    get(state, ino).ok_or(ApplyError::inode(ErrorCode::NotFound, ino))
}

/// Returns an inode that must be a directory.
pub(crate) fn directory(state: &CoreState, ino: InodeId) -> Result<Inode, ErrorCode> {
    let inode = get(state, ino).ok_or(ErrorCode::NotFound)?;
    if inode.is_directory() {
        Ok(inode)
    } else {
        Err(ErrorCode::NotDirectory)
    }
}

/// The current inodes after `after`, in ascending order.
pub(crate) fn after(
    state: &CoreState,
    after: Option<InodeId>,
) -> impl Iterator<Item = (InodeId, Inode)> + use<> {
    let start = after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
    state.tables().scan(INODES, &(), start)
}

/// The subvolume whose root is `dir`.
pub(crate) fn rooted_at(state: &CoreState, dir: InodeId) -> Option<&Subvolume> {
    let subvolume = state.subvolumes().get(get(state, dir)?.subvolume);
    subvolume.filter(|subvolume| subvolume.root == dir)
}
