//! The table of the regular files that are open on this mount, and the background tasks that visit
//! them. Every reply with attributes passes through the table, so that it includes the uncommitted
//! changes of an open file.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use dfs_client::ClusterFile;
use dfs_types::{Attr, FileKind, InodeId};
use futures::FutureExt as _;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Notify, Semaphore},
    time::{Instant, sleep},
};

use super::{
    deferred::DeferredChanges,
    file_state::FileState,
    open_inode::OpenInode,
    refresh,
    uncommitted_names::{Dentry, UncommittedNames},
};
use crate::{
    context::MountContext,
    error::Error,
    kernel::{NameState, heuristics::retried_calls::Attempt, page_cache::ReplyUse},
    takeover::CheckpointLog,
    types::{AttrReply, CommitStats, EntryReply},
};

/// Minimum interval at which open files without a lease are refreshed.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Maximum number of open files that are refreshed concurrently in the background.
const REFRESHES_MAX: usize = 32;
/// Interval at which dirty files are checked for a commit that is due.
const COMMIT_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// An [`OpenInode`] locks such a map to remove its entry when it is dropped. Dropping one while the
/// lock is held would deadlock.
type InodeMap = Mutex<BTreeMap<InodeId, Weak<OpenInode>>>;

fn upgrade_all(map: &InodeMap) -> Vec<Arc<OpenInode>> {
    map.lock().values().filter_map(Weak::upgrade).collect()
}

/// The open inodes of one mount, and the names of the new files among them that are not committed
/// yet.
pub(crate) struct OpenInodes {
    mount: Arc<MountContext>,
    inodes: InodeMap,
    /// The inodes whose state is not `Clean`.
    dirty: InodeMap,
    dirty_added: Notify,
    uncommitted_names: Mutex<UncommittedNames>,
    deferred: Arc<DeferredChanges>,
    checkpoint_log: CheckpointLog,
    commit_stats: CommitStats,
    refresh_slots: Semaphore,
}

impl OpenInodes {
    pub(crate) fn new(mount: Arc<MountContext>, checkpoint_log: CheckpointLog) -> Self {
        Self {
            mount,
            inodes: Mutex::default(),
            dirty: Mutex::default(),
            dirty_added: Notify::new(),
            uncommitted_names: Mutex::default(),
            deferred: Arc::new(DeferredChanges::new(checkpoint_log.clone())),
            checkpoint_log,
            commit_stats: CommitStats::default(),
            refresh_slots: Semaphore::new(REFRESHES_MAX),
        }
    }

    pub(super) fn mount(&self) -> &Arc<MountContext> {
        &self.mount
    }

    pub(super) fn checkpoint_log(&self) -> &CheckpointLog {
        &self.checkpoint_log
    }

    pub(super) fn refresh_slots(&self) -> &Semaphore {
        &self.refresh_slots
    }

    pub(crate) fn uncommitted_names(&self) -> MutexGuard<'_, UncommittedNames> {
        self.uncommitted_names.lock()
    }

    pub(crate) fn deferred(&self) -> &Arc<DeferredChanges> {
        &self.deferred
    }

    pub(crate) fn commit_stats(&self) -> &CommitStats {
        &self.commit_stats
    }

    /// Returns the open inode of `file`. If the inode is open already, `file` is dropped.
    pub(crate) fn register(
        self: &Arc<Self>,
        file: &ClusterFile,
        state: FileState,
    ) -> Arc<OpenInode> {
        self.get_or_insert(file.ino(), state, || OpenInode::new(self, file, state))
    }

    /// Returns the open inode for a handle of the previous server. No RPC is sent until the inode
    /// is used.
    pub(crate) fn inherit(self: &Arc<Self>, ino: InodeId, state: FileState) -> Arc<OpenInode> {
        self.get_or_insert(ino, state, || OpenInode::inherited(self, ino, state))
    }

    pub(crate) fn get(&self, ino: InodeId) -> Option<Arc<OpenInode>> {
        self.inodes.lock().get(&ino)?.upgrade()
    }

    /// All open inodes, in the order of their numbers.
    pub(crate) fn all(&self) -> Vec<Arc<OpenInode>> {
        upgrade_all(&self.inodes)
    }

    /// The open inodes whose state is not `Clean`, in the order of their numbers.
    pub(crate) fn dirty(&self) -> Vec<Arc<OpenInode>> {
        upgrade_all(&self.dirty)
    }

    /// Whether the cluster may lack data that was written to any open file: the data is dirty, or
    /// its commit has failed.
    pub(crate) fn may_lack_data(&self) -> bool {
        self.has_dirty() || self.commit_stats.failed.load(Ordering::Relaxed) > 0
    }

    fn has_dirty(&self) -> bool {
        !self.dirty.lock().is_empty()
    }

    /// Records that `inode` has entered `state`.
    pub(super) fn record_state(&self, inode: &Arc<OpenInode>, state: FileState) {
        if state.is_dirty() {
            self.dirty.lock().insert(inode.ino(), Arc::downgrade(inode));
            self.dirty_added.notify_one();
        } else {
            self.dirty.lock().remove(&inode.ino());
        }
    }

    /// Returns the open inode with this number. If there is none, `create` makes one in `state`.
    fn get_or_insert(
        &self,
        ino: InodeId,
        state: FileState,
        create: impl FnOnce() -> OpenInode,
    ) -> Arc<OpenInode> {
        let mut inodes = self.inodes.lock();
        if let Some(inode) = inodes.get(&ino).and_then(Weak::upgrade) {
            return inode;
        }
        let inode = Arc::new(create());
        inodes.insert(ino, Arc::downgrade(&inode));
        if state.is_dirty() {
            self.record_state(&inode, state);
        }
        inode
    }

    /// Removes the entries of an inode that is being dropped, unless it has been opened again.
    pub(super) fn forget(&self, ino: InodeId) {
        self.remove_uncommitted_name(ino);
        for map in [&self.inodes, &self.dirty] {
            let mut map = map.lock();
            if map.get(&ino).is_some_and(|weak| weak.strong_count() == 0) {
                map.remove(&ino);
            }
        }
    }

    /// Returns the open inode of a regular file, and creates it if there is none. Its content
    /// includes every commit that other mounts have finished.
    pub(crate) async fn fetch_inode(
        self: &Arc<Self>,
        ino: InodeId,
    ) -> Result<Arc<OpenInode>, Error> {
        let inode = match self.get(ino) {
            Some(inode) => inode,
            None => {
                let file = self.mount.client().open_file(ino).boxed().await?;
                let inode = self.register(&file, FileState::Clean);
                // A concurrent call may have registered the inode first, with older content. In
                // that case `update_attr` returns false, and the inode is refreshed below.
                if inode.file().await?.update_attr(&file.attr()) {
                    return Ok(inode);
                }
                inode
            }
        };
        refresh::ensure_current(&inode).await?;
        Ok(inode)
    }

    /// Returns the file that this mount has created under `name` and not committed yet.
    pub(crate) async fn uncommitted_file(
        &self,
        dir: InodeId,
        name: &[u8],
    ) -> Result<Option<Arc<OpenInode>>, Error> {
        let Some(ino) = self.uncommitted_names().get(dir, name) else {
            return Ok(None);
        };
        let Some(inode) = self.get(ino).filter(|inode| inode.is_new()) else {
            return Ok(None);
        };
        // Another mount may have committed the file, or renamed another file to its name.
        match self
            .mount
            .client()
            .lookup(dir, name)
            .boxed()
            .await
            .map_err(Error::from)
        {
            Ok(_) => {
                self.remove_uncommitted_name(ino);
                Ok(None)
            }
            Err(error) if error.is_not_found() => Ok(Some(inode)),
            Err(error) => Err(error),
        }
    }

    /// Returns the client's file for `ino` if it has never been committed. The extended attributes
    /// of such a file exist only in the client.
    pub(crate) async fn new_file(&self, ino: InodeId) -> Result<Option<ClusterFile>, Error> {
        match self.get(ino).filter(|inode| inode.is_new()) {
            Some(inode) => Ok(Some(inode.file().await?.clone())),
            None => Ok(None),
        }
    }

    /// Passes the attributes in the response to a mutation on to the open file, if there is one.
    pub(crate) fn record_mutation(&self, attr: &Attr) {
        if let Some(inode) = self.get(attr.ino) {
            refresh::merge_attr(&inode, attr.clone());
        }
    }

    /// Fails with ESTALE for an unlinked file that is not open on this mount, so that the kernel
    /// looks its name up again.
    pub(crate) fn check_reachable(&self, attr: &Attr) -> Result<(), Error> {
        if attr.nlink > 0 || attr.kind == FileKind::Directory {
            return Ok(());
        }
        match self.get(attr.ino) {
            Some(inode) if inode.handle_count() > 0 => Ok(()),
            _ => Err(Error::Stale(attr.ino)),
        }
    }

    /// Like [`Self::check_reachable`], but always succeeds if the kernel is already retrying the
    /// system call, because a second ESTALE would reach the program.
    pub(crate) fn check_attempt(&self, attempt: Attempt, attr: &Attr) -> Result<(), Error> {
        let Attempt::First { thread } = attempt else {
            return Ok(());
        };
        self.check_reachable(attr).inspect_err(|_| {
            self.mount.path_walks().expect_retry(thread, attr.ino);
        })
    }

    /// Removes a file from the overlay of uncommitted names, and returns its directory and name.
    pub(crate) fn remove_uncommitted_name(&self, ino: InodeId) -> Option<Dentry> {
        self.uncommitted_names.lock().remove(ino)
    }

    // Replies

    /// Passes `committed`, attributes from the cluster, to the open file if there is one, and
    /// returns them with this mount's uncommitted changes applied. Also returns whether the kernel
    /// may cache them. The caller must put them into a reply.
    fn shown_attr(&self, committed: Attr) -> (Attr, bool) {
        if committed.kind != FileKind::File {
            return (committed, true);
        }
        let Some(inode) = self.get(committed.ino) else {
            let kernel = self.mount.kernel();
            let reply_use = kernel.pages().record_reply_of_closed(&committed);
            if reply_use == ReplyUse::Ignore {
                kernel.invalidate_attr(committed.ino);
            }
            return (committed, reply_use == ReplyUse::Adopt);
        };
        let mut attr = refresh::merge_attr(&inode, committed);
        let may_cache = inode.kernel_file().prepare_early_reply(&mut attr);
        (attr, may_cache)
    }

    /// Updates the size in `attr` for the reply to a setattr or link request. The kernel adopts the
    /// size in such a reply even if the inode was invalidated since the request, so it must drop
    /// its stale pages first.
    pub(crate) async fn prepare_unconditional_reply(&self, attr: &mut Attr) -> Result<(), Error> {
        if let Some(inode) = self.get(attr.ino).filter(|inode| inode.handle_count() > 0) {
            let kernel_file = inode.kernel_file();
            attr.size = kernel_file.attr_for_stat(inode.file().await?).await.size;
            kernel_file.record_reply(attr);
        }
        self.mount.kernel().pages().confirm_access(attr);
        Ok(())
    }

    /// Builds the reply for the attributes `committed`, with the uncommitted changes of this mount
    /// on top.
    pub(crate) fn attr_reply(&self, committed: Attr) -> AttrReply {
        let (attr, may_cache) = self.shown_attr(committed);
        let ttl = may_cache.then(|| self.mount.kernel().attr_ttl(&attr));
        AttrReply {
            attr,
            ttl: ttl.unwrap_or_default(),
        }
    }

    /// Like [`Self::attr_reply`], for the inode of a name.
    pub(crate) fn entry_reply(&self, dir: InodeId, name: &[u8], committed: Attr) -> EntryReply {
        let (attr, may_cache) = self.shown_attr(committed);
        self.lend_entry((dir, name), attr, may_cache)
    }

    /// Like [`Self::entry_reply`], with the attributes that the open `inode` has.
    pub(crate) async fn open_entry_reply(
        &self,
        name: (InodeId, &[u8]),
        inode: &Arc<OpenInode>,
    ) -> Result<EntryReply, Error> {
        let mut attr = inode.file().await?.attr();
        let may_cache = inode.kernel_file().prepare_early_reply(&mut attr);
        Ok(self.lend_entry(name, attr, may_cache))
    }

    fn lend_entry(&self, name: (InodeId, &[u8]), attr: Attr, may_cache: bool) -> EntryReply {
        let state = match self.uncommitted_names.lock().get(name.0, name.1) {
            Some(ino) if ino == attr.ino => NameState::Uncommitted,
            Some(_) | None => NameState::Committed,
        };
        let reply = self.mount.kernel().lend_entry(name, attr, state);
        if may_cache {
            reply
        } else {
            reply.without_attr_ttl()
        }
    }

    // Invalidation

    /// Makes the kernel ask for the attributes of `ino` before it next uses them.
    pub(crate) fn expire_attrs(&self, ino: InodeId) {
        match self.get(ino) {
            Some(inode) => inode.kernel_file().expire_attrs(),
            None => self.mount.kernel().invalidate_attr(ino),
        }
    }

    /// Like [`Self::expire_attrs`], also for inodes that the kernel is just creating.
    pub(crate) async fn recall_attrs(&self, inodes: &[InodeId]) {
        for ino in inodes {
            self.mount.kernel().wait_for_inode(*ino).await;
            self.expire_attrs(*ino);
        }
    }

    // Background tasks

    /// Periodically refreshes the open files that have no lease. No recall announces changes to
    /// those files, so their mappings would otherwise miss the commits of other mounts.
    pub(crate) async fn refresh_periodically(self: Arc<Self>) {
        loop {
            sleep(self.mount.options().attr_timeout.max(REFRESH_INTERVAL_MIN)).await;
            for inode in self.all() {
                refresh::poll_unfollowed(&inode);
            }
        }
    }

    /// Commits each dirty file when it has become idle, and at least every `commit_interval`.
    pub(crate) async fn commit_periodically(self: Arc<Self>) {
        loop {
            if !self.has_dirty() {
                self.dirty_added.notified().await;
            }
            sleep(COMMIT_CHECK_INTERVAL).await;
            let next_check = Instant::now() + COMMIT_CHECK_INTERVAL;
            for inode in self.dirty() {
                inode.commit_if_due(next_check);
            }
        }
    }
}
