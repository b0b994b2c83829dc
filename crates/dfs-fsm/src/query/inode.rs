//! Reads inodes, and presents snapshots as read-only directories below `.snapshot`.
//!
//! The number of an inode in a snapshot combines the snapshot's *slot* (a 15-bit part of its id)
//! with the number of the original inode, so no separate inode is stored for it.
//!
//! The target of a mirror is special. Readers do not see its live *working tree*, which transfers
//! change, but the last snapshot that it has received completely, its *published* snapshot. A
//! snapshot of an enclosing subvolume likewise shows what the target had published at that time.

use std::{iter, ops::Bound};

use dfs_types::{
    ErrorCode, InodeId, SnapshotId, Timestamp,
    subvolume::{Expiry, SNAPSHOT_DIRECTORY},
};

use super::history;
use crate::{
    components::optional_snapshot,
    core_state::CoreState,
    error::ApplyError,
    records::{DentryKey, INODES, Inode, InodeKind, NestedTarget, SnapshotRecord, Subvolume},
};

const SECOND_NS: i64 = 1_000_000_000;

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

/// Returns the target of a mirror that contains the inode `original` in `snapshot`, or whose top
/// directory that inode is.
pub(super) fn nested_target_of(
    state: &CoreState,
    snapshot: &SnapshotRecord,
    original: InodeId,
) -> Option<NestedTarget> {
    if snapshot.nested_targets.is_empty() {
        return None;
    }
    // A transfer may have deleted the inode from the working tree while the published snapshot
    // still showed it, so fall back to its last version before `snapshot`.
    let id = history::last_until(state.tables(), INODES, snapshot.id, &original)?.subvolume;
    let lineage = state.subvolumes().lineage(id).map(|subvolume| subvolume.id);
    // The id itself is not in the lineage if the subvolume has been removed since.
    iter::once(id)
        .chain(lineage)
        .find_map(|id| snapshot.nested_target(id))
}

/// The snapshot epoch from which `snapshot` takes the entries, names and extents of an inode. That
/// is the snapshot's own id or, within the target of a mirror, the id of the published snapshot. It
/// is `None` if that target had not published anything.
pub(super) fn epoch_in(
    state: &CoreState,
    snapshot: &SnapshotRecord,
    original: InodeId,
) -> Option<SnapshotId> {
    nested_target_of(state, snapshot, original).map_or(Some(snapshot.id), |target| target.published)
}

/// The top directory of a mirror's target has the attributes of its published snapshot. Before the
/// first snapshot is published, the directory is empty.
fn published_root(
    state: &CoreState,
    ino: InodeId,
    working: Inode,
    published: Option<SnapshotId>,
) -> Inode {
    let Some(shown) = published.and_then(|id| get(state, ino.in_snapshot(id))) else {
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
    let version_at = |epoch| history::get_at(state.tables(), INODES, epoch, &original);
    let mut inode = match nested_target_of(state, snapshot, original) {
        None => version_at(snapshot.id)?,
        Some(target) if target.root == original => {
            published_root(state, original, version_at(snapshot.id)?, target.published)
        }
        Some(target) => version_at(target.published?)?,
    };
    // A client can guess a number that combines this snapshot with an inode of another subvolume.
    // The history would have a version of that inode, because all subvolumes share the same epochs.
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
                Some(target) => {
                    published_root(state, ino, inode, optional_snapshot(target.published))
                }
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

/// Whether `inode` is a regular file that has not changed for the time of `expiry`, not counting
/// clock jumps. Symbolic links and special files never expire, because the trash could not keep
/// them.
pub(crate) fn has_expired(state: &CoreState, inode: &Inode, expiry: Expiry, now_ns: i64) -> bool {
    let Some(content) = inode.content() else {
        return false;
    };
    // A file from a backup or a mirror has the ctime of its original, but may have just arrived.
    let arrived_ns = i64::from(content.created_s) * SECOND_NS;
    let changed_ns = inode.ctime.saturating_ns().max(arrived_ns);
    is_older_than(state, changed_ns, expiry, now_ns)
}

/// Whether the time of `expiry` has passed between `changed_ns` and `now_ns`, not counting clock
/// jumps.
pub(super) fn is_older_than(
    state: &CoreState,
    changed_ns: i64,
    expiry: Expiry,
    now_ns: i64,
) -> bool {
    let jumps_ns = state.trash().clock_jumps_since_ns(changed_ns);
    let age_ns = now_ns.saturating_sub(changed_ns).saturating_sub(jumps_ns);
    expiry
        .after_s()
        .is_some_and(|after_s| age_ns >= i64::from(after_s) * SECOND_NS)
}
