//! Keeps the kernel's caches of names, attributes and pages coherent with the cluster.
//!
//! The mount controls those caches in two ways: each reply carries a timeout, and notifications
//! invalidate what the kernel has cached. [`KernelState`] computes the timeouts and sends the
//! notifications. `file_view` tracks what the kernel has cached of an open file, and `page_cache`
//! of the other files. `numbering` maps inodes to the kernel's node ids, and `heuristics` guesses
//! what the kernel does not report.
//!
//! # Leases and loans
//!
//! The client's metadata cache holds *leases* from the metadata leader. They are valid for one
//! *term*, which the client keeps renewing. Before another client changes something that is leased,
//! the leader sends a *recall* and waits until this mount acknowledges it or the term ends. A
//! *loan* is the mount's record that it has allowed the kernel to cache a dentry or attributes
//! until a certain time. [`KernelLoans`] holds those records.
//!
//! The kernel may cache a dentry or attributes only while the metadata cache has the same value,
//! and never beyond the end of the term. The end of a term therefore needs no invalidation, and the
//! kernel serves nothing stale even if the mount's process is frozen. Absent names and directory
//! listings are cached only in this process. When another mount creates a name, this mount's kernel
//! thus has no dentry to invalidate.
//!
//! # Races
//!
//! To expire a dentry, the kernel takes its lock on the directory. Suppose that mounts A and B
//! replace each other's files at the same moment. A's kernel holds the directory lock during A's
//! rename, which waits for B to acknowledge a recall. B cannot do that, because its own rename
//! holds the lock in B's kernel and waits for A. Both mounts would stall until their loans run out.
//! A mount therefore does not let the kernel cache the dentries of files in a directory where
//! another client has recently changed a name. It answers those lookups from the metadata cache.
//!
//! A reply can also race with a recall: the invalidation reaches the kernel first, and the kernel
//! then caches the outdated reply. The kernel guards against this for the attributes of an inode
//! that it already has, by ignoring a reply if the inode was invalidated during the request. It has
//! no such guard for dentries, or for an inode that the reply creates. The mount delays those
//! invalidations until the kernel has had time to process the reply.

pub(crate) mod file_view;
pub(crate) mod heuristics;
pub(crate) mod numbering;
pub(crate) mod page_cache;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use dfs_client::{Client, MetadataCache};
use dfs_lease::{DentryName, EntryTarget, KernelLoans};
use dfs_types::{Attr, FileKind, InodeId};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use self::page_cache::PageCacheTracker;
use crate::types::EntryReply;

/// Maximum number of files whose attributes are invalidated in order to release the lease on their
/// directory early. See [`KernelState::covered_files`].
const RELEASED_FILES_MAX: usize = 1024;

/// Invalidation interface of the kernel's caches.
pub trait KernelCache: Send + Sync {
    /// Invalidates the attributes of an inode. Takes no lock that an operation on the inode could
    /// hold.
    fn invalidate_attr(&self, ino: InodeId);
    /// Invalidates cached data from `offset` on. Waits for reads and write-back of that range.
    fn invalidate_data(&self, ino: InodeId, offset: u64);
    /// Extends the cached size of a file to `size` bytes, without changing its data.
    fn extend_size(&self, ino: InodeId, size: u64);
    /// Makes the kernel look a name up again before its next use, without detaching what is mounted
    /// on it. Waits for operations in the directory. Returns false without doing anything if the
    /// kernel cannot do that.
    fn expire_entry(&self, parent: InodeId, name: &[u8]) -> bool;
    /// Removes a name from the kernel's cache, and detaches what is mounted on it. Waits for
    /// operations in the directory.
    fn drop_entry(&self, parent: InodeId, name: &[u8]);
    /// Whether there are submounts or bind mounts of this mount's directories.
    fn has_submounts(&self) -> bool;
}

/// Whether the cluster has the directory entry of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NameState {
    Committed,
    /// This mount has created the file and not committed it. The name refers to the file only as
    /// long as it is absent in the cluster.
    Uncommitted,
}

/// The connection to the kernel's caches, and the record of what the kernel is allowed to cache.
pub(crate) struct KernelState {
    client: Client,
    timeout_max: Duration,
    kernel: OnceLock<Arc<dyn KernelCache>>,
    /// Locked from the time the metadata cache is read until the resulting loan is recorded. A
    /// recall first changes the metadata cache and then looks for loans. So either the reply sees
    /// the changed cache and lends nothing, or the recall finds the loan.
    loans: Mutex<KernelLoans>,
    pages: PageCacheTracker,
}

impl KernelState {
    pub(crate) fn new(client: Client, timeout_max: Duration) -> Self {
        Self {
            client,
            timeout_max,
            kernel: OnceLock::new(),
            loans: Mutex::default(),
            pages: PageCacheTracker::new(),
        }
    }

    /// Only the first call has an effect.
    pub(crate) fn connect(&self, kernel: Box<dyn KernelCache>) {
        let _ = self.kernel.set(Arc::from(kernel));
    }

    /// Whether there is a kernel whose caches must be invalidated.
    pub(crate) fn is_connected(&self) -> bool {
        self.kernel.get().is_some()
    }

    pub(crate) fn has_submounts(&self) -> bool {
        let kernel = self.kernel.get();
        kernel.is_some_and(|kernel| kernel.has_submounts())
    }

    pub(crate) fn pages(&self) -> &PageCacheTracker {
        &self.pages
    }

    // Timeouts

    fn timeout(&self, remaining: Option<Duration>) -> Duration {
        KernelLoans::timeout(remaining.unwrap_or_default()).min(self.timeout_max)
    }

    /// Returns how long the kernel may cache `attr`, which may include uncommitted changes of this
    /// mount. The result is zero unless the metadata cache has the same generation of the
    /// attributes.
    pub(crate) fn attr_ttl(&self, attr: &Attr) -> Duration {
        self.lend_attr(&mut self.loans.lock(), attr)
    }

    fn lend_attr(&self, loans: &mut KernelLoans, attr: &Attr) -> Duration {
        let cache = self.client.metadata_cache();
        // The attributes of a file may be cached under the lease on its directory, and the loan
        // must be recorded for that directory. A response from the leader can move them to another
        // lease at any time, so the directory is read both before and after the attributes.
        let dir = cache.covering_directory(attr.ino);
        let cached = cache.attr(attr.ino);
        let cached = cached.filter(|cached| {
            cached.value.generation == attr.generation
                && cache.covering_directory(attr.ino) == dir
                && dir.is_none_or(|dir| loans.lend_covered(dir, attr.ino, MetadataCache::now()))
        });
        self.timeout(cached.map(|cached| cached.remaining))
    }

    /// Returns how long the kernel may cache the attributes of the uncommitted file `ino`. They are
    /// valid as long as `name` is known to be absent in the cluster.
    pub(crate) fn uncommitted_ttl(&self, name: (InodeId, &[u8]), ino: InodeId) -> Duration {
        self.lend_uncommitted(&mut self.loans.lock(), name, ino)
    }

    fn lend_uncommitted(
        &self,
        loans: &mut KernelLoans,
        (dir, name): (InodeId, &[u8]),
        ino: InodeId,
    ) -> Duration {
        let ttl = self.name_ttl(dir, name, None);
        // In a contended directory (one that many clients change), the commit gets no lease on the
        // new file. No recall would then invalidate these attributes when another mount changes the
        // file.
        let is_lent = !ttl.is_zero()
            && !self.client.metadata_cache().is_contended(dir)
            && loans.lend_covered(dir, ino, MetadataCache::now());
        if is_lent { ttl } else { Duration::ZERO }
    }

    /// Returns how long the kernel may rely on `name` referring to `ino` in the cluster, or on
    /// `name` being absent if `ino` is `None`.
    fn name_ttl(&self, dir: InodeId, name: &[u8], ino: Option<InodeId>) -> Duration {
        let cached = self.client.metadata_cache().entry(dir, name);
        let cached = cached.filter(|cached| cached.value == ino);
        self.timeout(cached.map(|cached| cached.remaining))
    }

    /// Builds the reply for a name and the attributes of its inode. Chooses the timeouts of both,
    /// and records the loan.
    pub(crate) fn lend_entry(
        &self,
        (dir, name): (InodeId, &[u8]),
        attr: Attr,
        state: NameState,
    ) -> EntryReply {
        let mut loans = self.loans.lock();
        let now = MetadataCache::now();
        let cache = self.client.metadata_cache();
        let name_ttl = self.name_ttl(dir, name, Some(attr.ino));
        // In a contended directory, names are leased one by one. The kernel may cache no dentry
        // there, because a rename would move the dentry, with its timeout, to a name on which this
        // mount has no lease.
        let is_contended = cache.is_contended(dir);
        let (entry_ttl, attr_ttl) = match state {
            // The dentry is not cached. If this process crashed, the uncommitted name would be
            // lost, and the process that takes over the mount would not know that it must
            // invalidate it.
            NameState::Uncommitted => {
                let attr_ttl = self.lend_uncommitted(&mut loans, (dir, name), attr.ino);
                (Duration::ZERO, attr_ttl)
            }
            // Other clients are changing this directory, so the dentry is not cached (see the
            // module documentation). Neither are the attributes: their recall would have to wait
            // until the kernel has certainly created the inode.
            _ if attr.kind != FileKind::Directory && (is_contended || cache.is_shared(dir)) => {
                return EntryReply::uncached(attr);
            }
            _ if is_contended => (Duration::ZERO, self.lend_attr(&mut loans, &attr)),
            _ => (name_ttl, self.lend_attr(&mut loans, &attr)),
        };
        let target = EntryTarget {
            ino: attr.ino,
            kind: attr.kind,
        };
        let is_lent = !entry_ttl.max(attr_ttl).is_zero()
            && (!self.is_connected()
                || loans.lend(DentryName::new(dir, name), target, entry_ttl, now));
        if is_lent {
            EntryReply {
                attr,
                attr_ttl,
                entry_ttl,
            }
        } else {
            EntryReply::uncached(attr)
        }
    }

    /// Records that the kernel has sent a request for `ino`. That proves that the kernel has
    /// created the inode, so an invalidation of its attributes need not be delayed.
    pub(crate) fn confirm_inode(&self, ino: InodeId) {
        self.loans.lock().confirm_inode(ino);
    }

    /// Records that a rename is about to move a dentry. The dentry keeps its timeout, so a recall
    /// of the new name must find its loan.
    pub(crate) fn prepare_move(&self, from: (InodeId, &[u8]), to: (InodeId, &[u8])) {
        let from = DentryName::new(from.0, from.1);
        let to = DentryName::new(to.0, to.1);
        self.loans
            .lock()
            .carry_over(&from, to, MetadataCache::now());
    }

    // Invalidation

    /// Returns when the kernel has expired `names`, or their loans have run out.
    pub(crate) async fn expire_entries(&self, names: Vec<DentryName>) {
        self.recall_entries(names, |_| false).await;
    }

    /// Like [`Self::expire_entries`], but drops the dentries of the files for which `may_drop`
    /// returns true. An expired dentry stays in the kernel and is looked up again before its next
    /// use, whereas a dropped dentry is removed.
    ///
    /// Dropping is more reliable. A thread that revalidates a dentry sets the new timeout only when
    /// it is scheduled after the reply. On a busy machine that can be after the expiry, and the new
    /// timeout then undoes the expiry. The thread cannot bring back a dentry that was dropped.
    ///
    /// But dropping has side effects: whatever is mounted on the name is detached, and `/proc`
    /// shows an open file as deleted. Both would be wrong if the change that caused the recall
    /// fails and the name survives. So a dentry is dropped only if there are no submounts, and
    /// callers allow it only for files that are not open.
    ///
    /// An older kernel cannot expire a dentry. There, this method waits for the timeouts of the
    /// dentries that may not be dropped.
    pub(crate) async fn recall_entries(
        &self,
        names: Vec<DentryName>,
        may_drop: impl Fn(InodeId) -> bool,
    ) {
        let now = MetadataCache::now();
        let lent: Arc<[_]> = {
            let loans = self.loans.lock();
            let with_loan = |name| Some((loans.loan(&name, now)?, name));
            names.into_iter().filter_map(with_loan).collect()
        };
        let (Some(kernel), Some(settled_at), Some(ends_at)) = (
            self.kernel.get().cloned(),
            lent.iter().map(|(loan, _)| loan.settled_at).max(),
            lent.iter().map(|(loan, _)| loan.ends_at).max(),
        ) else {
            return;
        };
        sleep_until(settled_at).await;
        let names = Arc::clone(&lent);
        let unused = lent
            .iter()
            .map(|(loan, _)| loan.file.is_some_and(&may_drop));
        let unused: Vec<_> = unused.collect();
        let expiry = dfs_rpc::platform::spawn_blocking(move || {
            let recall = |(name, is_unused): (&DentryName, bool)| {
                if is_unused && !kernel.has_submounts() {
                    kernel.drop_entry(name.dir, &name.name);
                    return true;
                }
                kernel.expire_entry(name.dir, &name.name)
            };
            let names = names.iter().map(|(_, name)| name);
            names.zip(unused).map(recall).collect::<Vec<bool>>()
        });
        match timeout(ends_at.saturating_sub(MetadataCache::now()), expiry).await {
            Ok(Ok(are_recalled)) => {
                let mut last_end = None;
                for ((loan, name), is_recalled) in lent.iter().zip(are_recalled) {
                    if is_recalled {
                        self.loans.lock().end(name, *loan);
                    } else {
                        last_end = last_end.max(Some(loan.ends_at));
                    }
                }
                if let Some(last_end) = last_end {
                    sleep_until(last_end).await;
                }
            }
            Ok(Err(error)) => {
                tracing::error!(%error, "cannot expire dentries in the kernel");
                sleep_until(ends_at).await;
            }
            Err(_) => tracing::debug!("a busy directory has kept dentries until their timeout"),
        }
    }

    /// Returns when the kernel has certainly created `ino` from an earlier reply. An invalidation
    /// before that would have no effect.
    pub(crate) async fn wait_for_inode(&self, ino: InodeId) {
        let settled_at = self.loans.lock().inode_settled_at(ino);
        sleep_until(settled_at).await;
    }

    /// Returns the files whose attributes the kernel has cached under the lease on `dir`, which has
    /// ended. The lease can be released once they are invalidated.
    ///
    /// Returns `None` if the kernel may have a dentry in `dir`, whose invalidation would need the
    /// directory lock, or the attributes of more than [`RELEASED_FILES_MAX`] files. Those loans
    /// then run out with the term.
    pub(crate) fn covered_files(&self, dir: InodeId) -> Option<Vec<InodeId>> {
        let now = MetadataCache::now();
        self.loans.lock().covered_by(dir, RELEASED_FILES_MAX, now)
    }

    /// Returns when all dentries that were lent so far have expired.
    pub(crate) async fn outlast_loans(&self) {
        let last_end = self.loans.lock().last_end();
        sleep_until(last_end).await;
    }

    /// Invalidates the attributes of an inode, including those in replies to earlier requests. If
    /// the inode may be an open file, use `OpenInodes::expire_attrs`, which tells its `FileView`.
    pub(crate) fn invalidate_attr(&self, ino: InodeId) {
        if let Some(kernel) = self.kernel.get() {
            kernel.invalidate_attr(ino);
        }
    }

    /// Invalidates the attributes of a file and its cached data from `offset` on. Waits for reads
    /// and write-back of those pages.
    pub(crate) async fn invalidate_data(&self, ino: InodeId, offset: u64) {
        self.notify_blocking(move |kernel| kernel.invalidate_data(ino, offset))
            .await;
    }

    /// Extends the cached size of a file, which is at least `old_size` bytes, to `size` bytes.
    pub(crate) async fn extend_size(&self, ino: InodeId, old_size: u64, size: u64) {
        self.notify_blocking(move |kernel| {
            kernel.extend_size(ino, size);
            // A local write beyond the old size may have preceded the notification. The kernel then
            // took the rest of the old last page for a hole and filled it with zeros, although
            // another mount has written those bytes. The notification has also left an empty page
            // in the cache. Both pages must be dropped.
            kernel.invalidate_data(ino, old_size.min(size - 1));
        })
        .await;
    }

    async fn notify_blocking(&self, notify: impl FnOnce(&dyn KernelCache) + Send + 'static) {
        let Some(kernel) = self.kernel.get().cloned() else {
            return;
        };
        let task = dfs_rpc::platform::spawn_blocking(move || notify(&*kernel));
        if let Err(error) = task.await {
            tracing::error!(%error, "cannot invalidate the kernel's page cache");
        }
    }
}

/// Sleeps until `time` on the clock of the metadata cache. If that time has passed, returns without
/// creating a timer, because even an expired timer can yield to the scheduler.
async fn sleep_until(time: Duration) {
    if let Some(remaining) = time.checked_sub(MetadataCache::now()) {
        sleep(remaining).await;
    }
}
