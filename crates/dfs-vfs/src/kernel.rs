//! The kernel's caches: the timeouts that it is given, and the notifications that it is sent.
//!
//! The kernel may cache a dentry or attributes only while the client's metadata cache has the same,
//! and never beyond the term. The end of a term therefore needs no invalidation, and a mount whose
//! process is frozen serves nothing stale. Absent names and listings are cached only in this process,
//! so creating a name never needs the kernel's lock on another mount.
//!
//! Expiring a dentry takes the kernel's lock on its directory. If two mounts replace each other's names at the
//! same moment, each holds that lock until the other has acknowledged a recall, and both wait for their loans to
//! run out. A mount therefore lends no dentries of files where another client has recently changed a name. It
//! answers those lookups from its own cache.
//!
//! A reply can race with a recall. The kernel itself drops the attributes of an inode that was
//! invalidated during the request, but that does not cover dentries, or inodes that it has yet to
//! create. [`KernelLoans`] says when an invalidation of those is effective.

pub(crate) mod heuristics;
pub(crate) mod numbering;
pub(crate) mod page_cache;

use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use dfs_client::{Client, MetadataCache};
use dfs_lease::{DentryName, EntryTarget, KernelLoans};
use dfs_types::{Attr, FileKind, InodeId};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use self::heuristics::size_correction::{INVALIDATION_PAUSE, SizeCorrections};
use crate::types::EntryReply;

/// Maximum number of files that are invalidated in order to release the lease on their directory.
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
    /// on it. Waits for operations in the directory. Returns false without doing anything if the kernel
    /// cannot do that.
    fn expire_entry(&self, parent: InodeId, name: &[u8]) -> bool;
    /// Removes a name from the kernel's cache, and detaches what is mounted on it. Waits for operations
    /// in the directory.
    fn drop_entry(&self, parent: InodeId, name: &[u8]);
    /// Whether there are submounts or bind mounts of this mount's directories.
    fn has_submounts(&self) -> bool;
}

/// Whether a file has its name in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NameState {
    Committed,
    /// This mount is creating the file, which lasts while no other file takes the name.
    Uncommitted,
}

/// The connection to the kernel's caches, and the record of what it has been lent.
pub(crate) struct KernelState {
    client: Client,
    timeout_max: Duration,
    kernel: OnceLock<Arc<dyn KernelCache>>,
    /// Held while the metadata cache is consulted for a loan. A recall changes that cache first, so
    /// it either prevents the loan or finds it.
    loans: Mutex<KernelLoans>,
    /// Every invalidation of a file needs its permission.
    size_corrections: Arc<SizeCorrections>,
}

impl KernelState {
    pub(crate) fn new(client: Client, timeout_max: Duration) -> Self {
        Self {
            client,
            timeout_max,
            kernel: OnceLock::new(),
            loans: Mutex::default(),
            size_corrections: Arc::default(),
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

    pub(crate) fn size_corrections(&self) -> &SizeCorrections {
        &self.size_corrections
    }

    // Timeouts

    fn timeout(&self, remaining: Option<Duration>) -> Duration {
        KernelLoans::timeout(remaining.unwrap_or_default()).min(self.timeout_max)
    }

    /// Returns the timeout of attributes that are `attr` with uncommitted changes on top.
    pub(crate) fn attr_ttl(&self, attr: &Attr) -> Duration {
        self.lend_attr(&mut self.loans.lock(), attr)
    }

    fn lend_attr(&self, loans: &mut KernelLoans, attr: &Attr) -> Duration {
        let cache = self.client.metadata_cache();
        // Read before and after, because a response can put the attributes under another lease at any time.
        let dir = cache.covering_directory(attr.ino);
        let cached = cache.attr(attr.ino);
        let cached = cached.filter(|cached| {
            cached.value.generation == attr.generation
                && cache.covering_directory(attr.ino) == dir
                && dir.is_none_or(|dir| loans.lend_covered(dir, attr.ino, MetadataCache::now()))
        });
        self.timeout(cached.map(|cached| cached.remaining))
    }

    /// Returns the timeout of the attributes of `ino`, which this mount is creating under an absent name.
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
        // The commit gets no lease in a contended directory, so nothing would recall the attributes afterwards.
        let is_lent = !ttl.is_zero()
            && !self.client.metadata_cache().is_contended(dir)
            && loans.lend_covered(dir, ino, MetadataCache::now());
        if is_lent { ttl } else { Duration::ZERO }
    }

    /// Returns the time for which a name keeps referring to `ino` in the cluster, or to nothing.
    fn name_ttl(&self, dir: InodeId, name: &[u8], ino: Option<InodeId>) -> Duration {
        let cached = self.client.metadata_cache().entry(dir, name);
        let cached = cached.filter(|cached| cached.value == ino);
        self.timeout(cached.map(|cached| cached.remaining))
    }

    /// Lends the kernel a dentry with the attributes of its inode.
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
        // A rename would carry such a dentry to a name that this mount has no lease on.
        let is_contended = cache.is_contended(dir);
        let (entry_ttl, attr_ttl) = match state {
            // The name would vanish with this process, whose successor could not invalidate it.
            NameState::Uncommitted => {
                let attr_ttl = self.lend_uncommitted(&mut loans, (dir, name), attr.ino);
                (Duration::ZERO, attr_ttl)
            }
            // With attributes, a recall would have to wait until the kernel has certainly created the inode.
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

    /// Records that the kernel has named `ino` in a request.
    pub(crate) fn confirm_inode(&self, ino: InodeId) {
        self.loans.lock().confirm_inode(ino);
    }

    /// Records that the kernel is about to move a dentry, which keeps its timeout.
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

    /// Like [`Self::expire_entries`], but drops the dentries of the files for which `may_drop` holds.
    ///
    /// A thread that revalidates a dentry sets its timeout only when it runs again after the reply. On a
    /// busy machine that can be after the expiry, which it then undoes. It cannot bring back a dentry that
    /// was dropped. But the name may survive the recall, if the change fails, and dropping is then visible:
    /// mounts on the name are detached, and `/proc` shows an open file as deleted.
    ///
    /// An older kernel can only drop a dentry. For the same reason, the others are then left to time out.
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
        let expiry = dfs_rpc::sim_hooks::spawn_blocking(move || {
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

    /// Returns when the kernel has invalidated the attributes of `inodes`.
    pub(crate) async fn recall_attrs(&self, inodes: &[InodeId]) {
        for ino in inodes {
            let settled_at = self.loans.lock().inode_settled_at(*ino);
            sleep_until(settled_at).await;
            self.invalidate_attr_and_wait(*ino).await;
        }
    }

    /// Invalidates what the kernel has under the lease on `dir`, which has ended. Returns false instead if that
    /// needs the lock on the directory, or many notifications. Those loans run out with the term.
    pub(crate) async fn recall_covered(&self, dir: InodeId) -> bool {
        let now = MetadataCache::now();
        let covered = self.loans.lock().covered_by(dir, RELEASED_FILES_MAX, now);
        if let Some(inodes) = &covered {
            self.recall_attrs(inodes).await;
        }
        covered.is_some()
    }

    /// Returns when all dentries that were lent so far have expired.
    pub(crate) async fn outlast_loans(&self) {
        let last_end = self.loans.lock().last_end();
        sleep_until(last_end).await;
    }

    /// Invalidates the attributes of an inode, including those in replies to earlier requests.
    pub(crate) fn invalidate_attr(&self, ino: InodeId) {
        // A correction of the size ends with an invalidation.
        self.try_invalidate_attr(ino);
    }

    /// Like [`Self::invalidate_attr`], but waits for a correction of the size to end. Otherwise the
    /// invalidation would be left to that correction.
    pub(crate) async fn invalidate_attr_and_wait(&self, ino: InodeId) {
        while !self.try_invalidate_attr(ino) {
            sleep(INVALIDATION_PAUSE).await;
        }
    }

    /// Like [`Self::invalidate_attr`]. Returns false if it has to be left to a correction of the size.
    pub(crate) fn try_invalidate_attr(&self, ino: InodeId) -> bool {
        let Some(kernel) = self.kernel.get() else {
            return true;
        };
        let is_permitted = self
            .size_corrections
            .permit_invalidation(ino, Instant::now());
        if is_permitted {
            kernel.invalidate_attr(ino);
        }
        is_permitted
    }

    /// Invalidates the attributes of a file and its cached data from `offset` on. Waits for reads
    /// and write-back of those pages.
    pub(crate) async fn invalidate_data(&self, ino: InodeId, offset: u64) {
        self.notify_blocking(ino, move |kernel| kernel.invalidate_data(ino, offset))
            .await;
    }

    /// Extends the cached size of a file, which is at least `old_size` bytes, to `size` bytes.
    pub(crate) async fn extend_size(&self, ino: InodeId, old_size: u64, size: u64) {
        self.notify_blocking(ino, move |kernel| {
            kernel.extend_size(ino, size);
            // A write beyond the old size may have come first. The kernel then took the rest of the old last
            // page for a hole and filled it with zeros, although another mount has written those bytes.
            // The notification has also left an empty page, which would be read without read-ahead.
            kernel.invalidate_data(ino, old_size.min(size - 1));
        })
        .await;
    }

    async fn notify_blocking(
        &self,
        ino: InodeId,
        notify: impl FnOnce(&dyn KernelCache) + Send + 'static,
    ) {
        let Some(kernel) = self.kernel.get().cloned() else {
            return;
        };
        let size_corrections = Arc::clone(&self.size_corrections);
        let task = dfs_rpc::sim_hooks::spawn_blocking(move || {
            // On this thread, so that the notification follows the permission immediately.
            while !size_corrections.permit_invalidation(ino, Instant::now()) {
                std::thread::sleep(INVALIDATION_PAUSE);
            }
            notify(&*kernel);
        });
        if let Err(error) = task.await {
            tracing::error!(%error, "cannot invalidate the kernel's page cache");
        }
    }
}

/// Sleeps until `time` on the clock of the metadata cache. A timer that is due would still yield.
async fn sleep_until(time: Duration) {
    if let Some(remaining) = time.checked_sub(MetadataCache::now()) {
        sleep(remaining).await;
    }
}
