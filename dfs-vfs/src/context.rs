//! The state that all components of one mount share.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use dfs_client::{Client, DirEntry};
use dfs_common::{Attr, FileKind, InodeId, credential::AccessScope};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::{
    cache_lease::{CacheLease, ChangeSeq, Dentry},
    close_queue::CloseQueue,
    error::Error,
    layout_cache::{CachedLayout, FileLayoutCache},
    open_inode::OpenInode,
    page_cache::PageCacheTracker,
    readdir_cache::ReaddirCache,
    scan::{FilePrefetcher, Statahead},
    takeover::CheckpointLog,
    types::{AttrReply, CommitStats, MountOptions, OpenConsistency},
    uncommitted_names::UncommittedNames,
    xattr_presence::XattrPresenceCache,
};

/// Maximum number of open files that are refreshed concurrently in the background.
const REFRESHES_MAX: usize = 32;
/// The layout cache may take this fraction of the client's memory limit, in addition to it.
const LAYOUT_CACHE_DIVISOR: u64 = 8;

/// The client, the caches and the table of open inodes of one mount.
pub(crate) struct MountContext {
    pub(crate) client: Client,
    pub(crate) options: MountOptions,
    /// The restrictions of the client's credential.
    pub(crate) scope: AccessScope,
    pub(crate) cache: CacheLease,
    pub(crate) checkpoint_log: CheckpointLog,
    pub(crate) pages: PageCacheTracker,
    pub(crate) readdir_cache: ReaddirCache,
    pub(crate) layouts: FileLayoutCache,
    pub(crate) statahead: Statahead,
    pub(crate) file_prefetcher: FilePrefetcher,
    pub(crate) xattr_presence: XattrPresenceCache,
    pub(crate) uncommitted_names: Mutex<UncommittedNames>,
    pub(crate) close_queue: CloseQueue,
    pub(crate) commit_stats: CommitStats,
    pub(crate) refresh_slots: Semaphore,
    /// An inode removes its entry when it is dropped, so none may be dropped under this lock.
    inodes: Mutex<BTreeMap<InodeId, Weak<OpenInode>>>,
    stopped: CancellationToken,
}

impl MountContext {
    pub(crate) fn new(client: Client, options: MountOptions, log: CheckpointLog) -> Self {
        Self {
            scope: client.options().credentials.credential().scope,
            layouts: FileLayoutCache::new(client.options().memory_bytes / LAYOUT_CACHE_DIVISOR),
            statahead: Statahead::new(),
            file_prefetcher: FilePrefetcher::new(client.block_cache_bytes()),
            client,
            options,
            cache: CacheLease::new(options.attr_timeout).with_root(options.root),
            checkpoint_log: log,
            pages: PageCacheTracker::new(),
            readdir_cache: ReaddirCache::new(),
            xattr_presence: XattrPresenceCache::new(),
            uncommitted_names: Mutex::default(),
            close_queue: CloseQueue::default(),
            commit_stats: CommitStats::default(),
            refresh_slots: Semaphore::new(REFRESHES_MAX),
            inodes: Mutex::default(),
            stopped: CancellationToken::new(),
        }
    }

    /// Runs `task` in the background until it ends or the mount stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(self.stopped.clone().run_until_cancelled_owned(task));
    }

    /// Cancels all background tasks.
    pub(crate) fn stop(&self) {
        self.stopped.cancel();
        self.close_queue.clear();
    }

    /// Limits a wait for background work to the client's deadline, unless the mount is `hard`.
    pub(crate) async fn with_deadline<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        let options = self.client.options();
        if options.hard {
            return Ok(work.await);
        }
        let mut timeout = self.client.stall_timeout(options.deadline);
        let outcome = timeout.wait(work).await;
        outcome.map_err(|_| Error::TimedOut(options.deadline))
    }

    pub(crate) fn open_inode(&self, ino: InodeId) -> Option<Arc<OpenInode>> {
        self.inodes.lock().get(&ino)?.upgrade()
    }

    /// All open inodes, in the order of their numbers.
    pub(crate) fn open_inodes(&self) -> Vec<Arc<OpenInode>> {
        let inodes = self.inodes.lock();
        inodes.values().filter_map(Weak::upgrade).collect()
    }

    /// Returns the open inode with this number, creating it with `create` if there is none.
    pub(crate) fn open_inode_or_insert(
        &self,
        ino: InodeId,
        create: impl FnOnce() -> OpenInode,
    ) -> Arc<OpenInode> {
        let mut inodes = self.inodes.lock();
        if let Some(inode) = inodes.get(&ino).and_then(Weak::upgrade) {
            return inode;
        }
        let inode = Arc::new(create());
        inodes.insert(ino, Arc::downgrade(&inode));
        inode
    }

    /// Removes the entry of an inode that is being dropped, unless it has been opened again.
    pub(crate) fn forget_inode(&self, ino: InodeId) {
        let mut inodes = self.inodes.lock();
        if inodes
            .get(&ino)
            .is_some_and(|weak| weak.strong_count() == 0)
        {
            inodes.remove(&ino);
        }
    }

    /// Builds the reply for `attr`, which was requested at `seq`, with the uncommitted changes of
    /// this mount on top.
    pub(crate) fn attr_reply(&self, seq: ChangeSeq, attr: Attr) -> AttrReply {
        self.cache.evict_older_attr(&attr);
        self.xattr_presence.insert(&self.cache, seq, &attr);
        let mut reply = AttrReply {
            ttl: self.cache.ttl(seq, &[attr.ino]),
            attr,
        };
        if reply.attr.kind != FileKind::File {
            return reply;
        }
        if let Some(inode) = self.open_inode(reply.attr.ino) {
            reply.attr = inode.merge_attr(reply.attr);
            if inode.is_outdated() {
                reply.ttl = Duration::ZERO;
            }
        }
        self.pages.replace_attr(&reply.attr);
        reply
    }

    /// Like [`Self::attr_reply`], for the result of a lookup.
    pub(crate) fn lookup_reply(&self, seq: ChangeSeq, attr: Attr) -> AttrReply {
        let reply = self.attr_reply(seq, attr);
        self.cache.record_entry_attr(seq, &reply);
        reply
    }

    /// Keeps `entries` of `dir`, which were requested at `seq`, for the next lookup of each name.
    pub(crate) fn cache_entries(&self, dir: InodeId, seq: ChangeSeq, entries: &[DirEntry]) {
        let cacheable = entries
            .iter()
            .filter_map(|entry| Some((entry.name.as_slice(), entry.attr.as_ref()?)))
            // A file that is open here may be visible only on this mount.
            .filter(|(_, attr)| self.open_inode(attr.ino).is_none())
            .filter(|(_, attr)| attr.kind == FileKind::Directory || attr.nlink == 1);
        self.readdir_cache.insert(&self.cache, dir, seq, cacheable);
    }

    /// Whether only the open file that has created the file with `attr` may modify it (F7).
    pub(crate) fn is_write_once(&self, attr: &Attr) -> bool {
        self.options.write_once || attr.write_once
    }

    /// Whether cached files may be used without validation: with `nocto`, under the cache lease.
    pub(crate) fn trusts_cached_files(&self) -> bool {
        self.options.open_consistency == OpenConsistency::Leased && self.cache.is_leased()
    }

    /// Returns the cached layout of a file that is not open, if it may be used without validation.
    pub(crate) fn trusted_layout(&self, ino: InodeId) -> Option<CachedLayout> {
        if !self.trusts_cached_files() {
            return None;
        }
        let cached = self.layouts.get(ino)?;
        let attr = cached.layout.attr();
        // A response can reveal a change before the change feed does.
        let is_superseded = self.pages.generation(ino) > Some(attr.generation);
        let has_changed = self.cache.has_changed(cached.requested_at, &[ino]);
        // The release of an unlinked file is not reported.
        (attr.nlink > 0 && !is_superseded && !has_changed).then_some(cached)
    }

    /// Records the attributes in the response to a mutation that was sent at `seq`.
    pub(crate) fn record_mutation(&self, seq: ChangeSeq, attr: &Attr) {
        self.cache.record_local_attr(seq, attr.clone());
        if let Some(inode) = self.open_inode(attr.ino) {
            inode.merge_attr(attr.clone());
        }
    }

    /// Removes a file from the overlay of uncommitted names, and returns its directory and name.
    pub(crate) fn remove_uncommitted_name(&self, ino: InodeId) -> Option<Dentry> {
        let (dir, name) = self.uncommitted_names.lock().remove(ino)?;
        self.cache.record_listing_change(dir);
        self.readdir_cache.evict(dir, &name);
        Some((dir, name))
    }
}
