//! The directories of a snapshot that are exempt from expiry, as mirrors and backups carry them.
//!
//! An exemption is the policy `Expiry::Never` of a subvolume, which only an administrator can set.
//! The policy belongs to the inode of the subvolume's root, and the path of that inode is read from
//! the snapshot. A user who renames directories during a transfer therefore cannot move an
//! exemption to another directory.

use dfs_proto::v1;
use dfs_types::{InodeId, SnapshotId, name::PATH_MAX, subvolume::Expiry};
use prost::bytes::Bytes;

use super::inode;
use crate::{core_state::CoreState, records::Subvolume};

/// Maximum number of exemptions of one snapshot. When the target of a mirror is promoted to a
/// writable tree, each exemption becomes a subvolume.
const PATHS_MAX: usize = 1024;
/// Maximum total length of the exempt paths, in bytes. The record of the target contains them, and
/// every page of a transfer rewrites that record.
const BYTES_MAX: usize = 64 << 10;

/// Lists the exempt directories of `snapshot`, which is a snapshot of the subvolume `top`, by the
/// policies that are in effect now.
pub(crate) fn of_snapshot(
    state: &CoreState,
    top: &Subvolume,
    snapshot: SnapshotId,
) -> v1::ExpiryExemptions {
    let subvolumes = state.subvolumes();
    let mut paths: Vec<Vec<u8>> = Vec::new();
    if subvolumes.policy_of(top.id).expiry == Some(Expiry::Never) {
        paths.push(Vec::new());
    }
    for nested in subvolumes.iter() {
        let is_exempt = nested.policy.expiry == Some(Expiry::Never);
        // The target of a mirror has no nested subvolumes that could carry exemptions. It passes on
        // the exempt paths that it has received from its own source.
        let target = state.mirrors().target(nested.root);
        if (is_exempt || target.is_some())
            && subvolumes.is_within(nested.id, top.id)
            && let Some(path) = path_in(state, snapshot, top.root, nested.root)
        {
            let received = target.iter().flat_map(|target| &target.exempt_paths);
            paths.extend(received.map(|below| join(&path, below)));
            paths.extend(is_exempt.then_some(path));
        }
    }
    // The longest paths are dropped first, so a tenant that makes its own paths long cannot
    // displace the exemptions of other tenants.
    paths.sort_unstable_by(|a, b| (a.len(), a).cmp(&(b.len(), b)));
    paths.dedup();
    within_limits(&paths)
}

/// Copies the first `paths`, as many as fit within [`PATHS_MAX`] and [`BYTES_MAX`].
pub(crate) fn within_limits(paths: &[impl AsRef<[u8]>]) -> v1::ExpiryExemptions {
    let mut bytes = 0;
    let paths = paths.iter().take(PATHS_MAX).map_while(|path| {
        let path: &[u8] = path.as_ref();
        bytes += path.len();
        (bytes <= BYTES_MAX).then(|| Bytes::copy_from_slice(path))
    });
    v1::ExpiryExemptions {
        paths: paths.collect(),
    }
}

/// Returns the path from `top` to `dir`; `None` if `snapshot` has none, or if it is longer than
/// [`PATH_MAX`].
fn path_in(
    state: &CoreState,
    snapshot: SnapshotId,
    top: InodeId,
    mut dir: InodeId,
) -> Option<Vec<u8>> {
    let mut path = Vec::new();
    while dir != top {
        let entry = inode::get(state, dir.in_snapshot(snapshot))?.name?;
        path = join(&entry.name, &path);
        if path.len() > PATH_MAX {
            return None;
        }
        dir = entry.parent.original();
    }
    Some(path)
}

fn join(outer: &[u8], inner: &[u8]) -> Vec<u8> {
    if outer.is_empty() || inner.is_empty() {
        return [outer, inner].concat();
    }
    [outer, b"/", inner].concat()
}
