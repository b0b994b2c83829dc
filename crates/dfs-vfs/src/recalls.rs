//! Passes the leader's recalls on to the kernel and to open files.
//!
//! A recall tells this mount that another client is about to change something that the mount caches
//! under a lease. The client has already updated its metadata cache when it yields the recall. This
//! module invalidates the kernel's copy, and makes open files fetch the change. The next call of
//! [`LeaseHolder::next_recalls`] acknowledges the recall, and lets the other client's change
//! proceed.

use std::sync::Arc;

use dfs_client::LeaseHolder;
use dfs_lease::{LEASE_TERM, Recall};
use tokio::time::timeout;

use crate::{
    context::MountContext,
    file::{inode_table::OpenInodes, refresh},
};

/// Applies recalls forever.
pub(crate) async fn serve(
    mount: Arc<MountContext>,
    inodes: Arc<OpenInodes>,
    mut holder: LeaseHolder,
) {
    loop {
        let recalls = holder.next_recalls().await;
        // The kernel never caches anything beyond the term of the leases. After one term,
        // everything that the kernel had cached has timed out, so the recalls can be acknowledged
        // even if an invalidation is stuck.
        drop(timeout(LEASE_TERM, apply(&mount, &inodes, &mut holder, recalls)).await);
    }
}

async fn apply(
    mount: &MountContext,
    inodes: &OpenInodes,
    holder: &mut LeaseHolder,
    recalls: Vec<Recall>,
) {
    let mut revoked_dirs = Vec::new();
    let mut changed_names = Vec::new();
    let mut changed_inodes = Vec::new();
    let mut has_unlisted_change = false;
    for recall in recalls {
        match recall {
            Recall::Name(name) => {
                // If this mount has an uncommitted file under the name, another mount may have
                // opened the same new file and be committing it.
                changed_inodes.extend(inodes.uncommitted_names().get(name.dir, &name.name));
                changed_names.push(name);
            }
            Recall::Inode(ino) => changed_inodes.push(ino),
            Recall::Unlisted(_) => has_unlisted_change = true,
            // Open files get new leases at their next periodic refresh.
            Recall::Directory(dir) => revoked_dirs.push(dir),
            Recall::Subvolume(_) | Recall::All => {}
            // The client has already sent its write-behind log to the leader. The kernel has made
            // those changes itself, so its caches are current.
            Recall::Exclusive => {}
        }
    }
    changed_inodes.sort_unstable();
    changed_inodes.dedup();
    for inode in changed_inodes.iter().filter_map(|ino| inodes.get(*ino)) {
        refresh::mark_outdated(&inode);
    }
    let kernel = mount.kernel();
    tokio::join!(
        inodes.recall_attrs(&changed_inodes),
        kernel.recall_entries(changed_names, |ino| inodes.get(ino).is_none()),
    );
    if has_unlisted_change {
        kernel.outlast_loans().await;
    }
    for dir in revoked_dirs {
        if let Some(covered) = kernel.covered_files(dir) {
            inodes.recall_attrs(&covered).await;
            holder.release(dir);
        }
    }
}
