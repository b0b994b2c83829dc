//! Decides which expiry policy applies to a file, and which empty directories expire. An expiry
//! policy moves files to the trash once they have not changed for a given time. `Expiry::Never`
//! *exempts* a subvolume from that.
//!
//! The trash does not keep empty directories, so their removal cannot be undone. A program that
//! needs such a directory creates it again with the default permissions, if it has the right to
//! create it at all. A directory therefore stays if anything suggests that it was set up on
//! purpose.

use dfs_types::{
    InodeId, SubvolumeId,
    acl::{ACCESS_ACL_XATTR, DEFAULT_ACL_XATTR},
    subvolume::{Expiry, S3_XATTR_PREFIX},
};

use super::{dentry, inode, subvolume};
use crate::{
    command::{CONSERVATIVE_EXPIRY_VERSION, EXPIRY_FAILOVER_VERSION},
    core_state::CoreState,
    records::{Inode, S_ISGID},
};

/// The sticky bit, which restricts who may remove the entries of a directory.
const S_ISVTX: u32 = 0o1000;

/// Whether [`CONSERVATIVE_EXPIRY_VERSION`] is active.
pub(crate) fn is_conservative(state: &CoreState) -> bool {
    state.cluster().header().feature_version >= CONSERVATIVE_EXPIRY_VERSION
}

/// Whether the subvolume `id` must keep its files for now, because an exemption may be missing.
///
/// When the target of a mirror is promoted to a writable tree, its nested subvolumes and exemptions
/// are created in many steps, and expiry is suspended only in the last step. A nested subvolume is
/// writable as soon as it exists, and would meanwhile lose the files that are about to be exempted.
pub(crate) fn is_withheld(state: &CoreState, id: SubvolumeId) -> bool {
    let subvolumes = state.subvolumes();
    let mut lineage = subvolumes.lineage(id);
    state.cluster().header().feature_version >= EXPIRY_FAILOVER_VERSION
        && (subvolumes.is_expiry_suspended(id)
            || lineage.any(|outer| state.mirrors().target(outer.root).is_some()))
}

/// The expiry by which the state machine judges the files of the subvolume `id`.
pub(crate) fn of_files_in(state: &CoreState, id: SubvolumeId) -> Option<Expiry> {
    let expiry = state.subvolumes().policy_of(id).expiry?;
    if expiry != Expiry::Never || is_conservative(state) {
        return Some(expiry);
    }
    // In earlier feature versions, an exemption does not override the S3 lifecycle rules below it,
    // and the shortest of these rules applies.
    let lineage = state.subvolumes().lineage(id);
    lineage
        .filter_map(|subvolume| subvolume.policy.expiry)
        .take_while(|expiry| *expiry != Expiry::Never)
        .min_by_key(|rule| rule.after_s())
}

/// Whether `dir`, which has the number `ino`, is an empty directory that its policy removes at
/// `now_ns`.
pub(crate) fn has_directory_expired(
    state: &CoreState,
    ino: InodeId,
    dir: &Inode,
    now_ns: i64,
) -> bool {
    if !is_conservative(state) || !dir.is_directory() {
        return false;
    }
    let id = subvolume::containing(state, dir);
    let expiry = state.subvolumes().policy_of(id).expiry;
    let (Some(subvolume), Some(expiry), Some(parent)) =
        (state.subvolumes().get(id), expiry, dir.parent())
    else {
        return false;
    };
    // The directories directly below the subvolume that sets the policy never expire. They are the
    // layout that an administrator has made, such as `/scratch/USER`.
    let is_first_level = subvolume.root == parent && subvolume.policy.expiry.is_some();
    subvolume.root != ino
        && !is_first_level
        && inode::is_older_than(state, dir.ctime.saturating_ns(), expiry, now_ns)
        && !dentry::has_entries(state, ino)
        && !has_user_xattr(dir)
        && inode::get(state, parent).is_some_and(|parent| !has_own_permissions(dir, &parent))
}

fn has_user_xattr(dir: &Inode) -> bool {
    let mut names = dir.xattrs.iter().map(|(name, _)| name);
    names.any(|name| name.starts_with(b"user.") && !name.starts_with(S3_XATTR_PREFIX.as_bytes()))
}

fn has_own_permissions(dir: &Inode, parent: &Inode) -> bool {
    let is_stricter =
        parent.mode & !dir.mode & 0o777 != 0 || dir.mode & !parent.mode & S_ISVTX != 0;
    // A mode such as 0711 hides the names in a directory, and counts even if the parent has the
    // same mode. The parent lets everyone pass through, and so would not protect a directory that
    // is created again with 0755.
    let hides_names = ((dir.mode & 0o011) << 2) & !dir.mode != 0;
    let has_other_acl = [ACCESS_ACL_XATTR, DEFAULT_ACL_XATTR]
        .into_iter()
        .any(|name| dir.xattr(name) != parent.xattr(name));
    (dir.uid, dir.gid) != (parent.uid, parent.gid)
        || dir.mode & !parent.mode & S_ISGID != 0
        || is_stricter
        || hides_names
        || has_other_acl
}
