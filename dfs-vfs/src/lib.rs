//! File system semantics on top of the dfs client, independent of FUSE.
//!
//! [`FileSystem`] implements inodes, open files, directories, locks and extended attributes as
//! asynchronous methods on plain types. An adapter such as `mount.dfs` translates kernel requests
//! into calls, replies with the TTLs and cache modes that they return, and implements
//! [`KernelCache`] to receive invalidations. It also runs two background tasks, [`renew_lease`] and
//! [`run_background_commits`].
//!
//! Inode numbers are the cluster's and are never reused. No state is kept for inodes that were only
//! looked up, so lookup counts and FORGET need no bookkeeping.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use dfs_common::InodeId;
//! use dfs_vfs::{CheckpointLog, FileSystem, MountOptions, OpenMode, WriteOffset};
//!
//! # async fn example(client: dfs_client::Client) -> Result<(), dfs_vfs::Error> {
//! let options = MountOptions {
//!     root: InodeId::ROOT,
//!     write_once: false,
//!     attr_timeout: Duration::from_secs(1),
//!     keeps_killed: true,
//! };
//! let fs = FileSystem::new(client, options, CheckpointLog::default());
//!
//! let mode = OpenMode::from_flags(libc::O_WRONLY | libc::O_EXCL, 0);
//! let (_, file) = fs.create(InodeId::ROOT, b"hello", 0o644, (0, 0), mode).await?;
//! fs.write(file.handle, WriteOffset::At(0), b"hello, world\n").await?;
//! fs.fsync(file.handle).await?;
//! fs.release(file.handle).await;
//! # Ok(())
//! # }
//! ```

mod backend;
mod cache_lease;
pub mod cancellation;
mod commit;
mod created_names;
mod dir;
mod dirty_owners;
mod error;
mod file;
mod handles;
mod inode;
mod lease_renewal;
mod locks;
mod page_cache;
pub mod procfs;
mod ranges;
mod readdir_cache;
mod statfs;
mod tail_follow;
mod takeover;
mod xattr;

#[cfg(test)]
mod fake;
#[cfg(test)]
mod tests;

use std::{
    num::NonZeroUsize,
    sync::{Arc, OnceLock, atomic::AtomicU64},
    time::Duration,
};

use dfs_client::{MknodOptions, RenameFlags, StatFs};
use dfs_common::{Attr, ErrorCode, FileKind, InodeId, SetAttr, SetTime};
use futures::{StreamExt as _, stream};
use lru::LruCache;
use parking_lot::Mutex;

pub use crate::{
    backend::{Backend, ClientResult, VersionReader, VersionWriter},
    cache_lease::{CacheLease, ChangeSeq, KernelCache, LeaseState},
    commit::run_background_commits,
    dir::{ListingCacheMode, ReaddirEntry},
    dirty_owners::CallerId,
    error::Error,
    file::{OpenMode, OpenReply, WriteOffset},
    lease_renewal::renew_lease,
    locks::{LockOwnerKey, abandoned_name_locks},
    page_cache::CacheMode,
    ranges::FallocateMode,
    takeover::{CheckpointEntry, CheckpointLog},
    xattr::{XattrSetMode, is_stored_xattr},
};
use crate::{
    cache_lease::OpenInodeSet,
    created_names::CreatedNames,
    handles::HandleTable,
    inode::OpenInodes,
    locks::LockOwners,
    page_cache::PageCacheTracker,
    readdir_cache::ReaddirCache,
    statfs::{RootAttr, StatfsCache},
    tail_follow::ReadVersion,
    xattr::Sha256Cache,
};

/// Number of files remembered to avoid logging a rejected write repeatedly.
const LOGGED_REJECTIONS_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");
/// Maximum number of write leases acquired concurrently before an unlink or rename.
const LEASE_CONCURRENCY: usize = 128;
/// How long rename waits to learn whether a replaced file that is open for writing has other links.
const UNLINK_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// Options of a mount.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MountOptions {
    /// The inode that is the root of the mount.
    pub root: InodeId,
    /// Whether modifications of committed files are rejected with EPERM.
    pub write_once: bool,
    /// Maximum staleness of cached names and attributes; zero disables caching.
    pub attr_timeout: Duration,
    /// Whether data written by a killed process is committed.
    pub keeps_killed: bool,
}

/// Attributes, and how long the kernel may cache them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AttrReply {
    /// The attributes, including uncommitted changes made on this mount.
    pub attr: Attr,
    /// How long the attributes may be cached; zero if not at all.
    pub ttl: Duration,
}

/// Commit counters of this process.
#[derive(Debug, Default)]
pub struct CommitStats {
    /// Commits that succeeded.
    pub succeeded: AtomicU64,
    /// Commits that failed, so that an application got an error or data was lost.
    pub failed: AtomicU64,
}

/// One mount of a cluster.
///
/// Methods are named after the system calls that they implement, and fail with an [`Error`] that
/// carries the errno. Names are byte strings without `/`; `owner` is `(uid, gid)`; offsets and
/// sizes are in bytes.
///
/// # Cancel safety
/// Dropping the future of an operation that opens, closes or locks a file can leak the handle or
/// lock. Run such operations to completion, inside a [`cancellation::scope`].
pub struct FileSystem<B: Backend> {
    backend: Arc<B>,
    options: MountOptions,
    cache: CacheLease,
    checkpoint_log: CheckpointLog,
    inodes: OpenInodes<B>,
    handles: HandleTable<file::FileHandleState<B>>,
    dirs: HandleTable<dir::DirStream>,
    pages: Mutex<PageCacheTracker>,
    cached_listings: Mutex<dir::CachedListings>,
    readdir_cache: ReaddirCache,
    /// Names of files created on this mount that are not committed yet.
    uncommitted_names: Mutex<CreatedNames>,
    /// Names of files created on this mount that are still open for writing.
    created_names: Mutex<CreatedNames>,
    sha256s: Sha256Cache,
    /// Files for which a write rejected by `write_once` has been logged.
    logged_rejections: Mutex<LruCache<InodeId, ()>>,
    lock_owners: Mutex<LockOwners>,
    statfs_cache: StatfsCache,
    commit_stats: CommitStats,
    /// Major and minor device number of the mount, once known.
    device: OnceLock<(u32, u32)>,
}

impl<B: Backend> FileSystem<B> {
    /// Creates a file system on `backend`. Open handles are recorded in `checkpoint_log`, so that
    /// another process can take over with [`Self::inherit`].
    pub fn new(backend: B, options: MountOptions, checkpoint_log: CheckpointLog) -> Self {
        Self {
            options,
            cache: CacheLease::new(options.attr_timeout),
            inodes: OpenInodes::new(checkpoint_log.clone(), backend.clock()),
            backend: Arc::new(backend),
            statfs_cache: StatfsCache::new(checkpoint_log.clone()),
            checkpoint_log,
            handles: HandleTable::new(),
            dirs: HandleTable::new(),
            pages: Mutex::new(PageCacheTracker::new()),
            cached_listings: Mutex::new(dir::CachedListings::new()),
            readdir_cache: ReaddirCache::new(),
            uncommitted_names: Mutex::default(),
            created_names: Mutex::default(),
            sha256s: Sha256Cache::new(),
            logged_rejections: Mutex::new(LruCache::new(LOGGED_REJECTIONS_MAX)),
            lock_owners: Mutex::default(),
            commit_stats: CommitStats::default(),
            device: OnceLock::new(),
        }
    }

    /// Sets the device number that the kernel assigned to the mount.
    pub fn set_device(&self, major: u32, minor: u32) {
        self.device.get_or_init(|| (major, minor));
    }

    /// Whether the process of the thread `pid` has another writable descriptor of a file of this
    /// mount.
    fn has_other_writable_fd(&self, pid: u32, ino: InodeId) -> bool {
        self.device
            .get()
            .is_some_and(|device| procfs::has_other_writable_fd(pid, *device, ino))
    }

    /// Commit counters of this process.
    pub fn commit_stats(&self) -> &CommitStats {
        &self.commit_stats
    }

    /// Returns `attr` with any uncommitted changes applied.
    fn with_uncommitted(&self, attr: Attr) -> Attr {
        match self.inodes.get(attr.ino) {
            Some(inode) => inode.patch(attr).0,
            None => attr,
        }
    }

    /// Computes the TTL of `attr`, which was requested at `seq`. It is zero while the inode has
    /// uncommitted changes or cached handles of another version, because the kernel keeps only one
    /// size per inode.
    pub fn attr_reply(&self, seq: ChangeSeq, attr: Attr) -> AttrReply {
        let (attr, has_writer) = match self.inodes.get(attr.ino) {
            Some(inode) => inode.patch(attr),
            None => (attr, false),
        };
        let mut pages = self.pages.lock();
        pages.record_size_version(attr.ino, attr.file_id.filter(|_| !has_writer));
        let is_volatile = has_writer || pages.is_mixed(attr.ino, attr.file_id);
        drop(pages);
        let ttl = if is_volatile {
            Duration::ZERO
        } else {
            self.cache.ttl(seq, &[attr.ino])
        };
        AttrReply { attr, ttl }
    }

    /// Maps a kernel inode number to a cluster inode. The kernel's inode 1 is the root of the
    /// mount, which may be a subdirectory.
    pub fn inode(&self, number: u64) -> InodeId {
        if number == InodeId::ROOT.0 {
            self.options.root
        } else {
            InodeId(number)
        }
    }

    /// The cache lease, which provides TTLs and sends invalidations.
    pub fn cache(&self) -> &CacheLease {
        &self.cache
    }

    /// Inodes that the kernel can use without a lookup.
    fn open_inode_set(&self) -> OpenInodeSet {
        let mut dirs = self.dirs.map(dir::DirStream::ino);
        dirs.push(self.options.root);
        OpenInodeSet {
            files: self.inodes.all(),
            dirs,
        }
    }

    /// Drops the cache lease and invalidates the kernel's caches. Returns whether a lease was held.
    pub(crate) fn expire_lease(&self) -> bool {
        self.cache.expire(&self.open_inode_set())
    }

    /// Invalidates the kernel's caches after an operation with an unknown outcome, which may still
    /// take effect later.
    pub fn invalidate_all(&self) {
        self.cache.invalidate_all(&self.open_inode_set());
    }

    /// Invalidates everything that the kernel cached under a previous server.
    pub fn invalidate_after_takeover(&self) {
        self.cache.take_over(&self.open_inode_set());
    }

    /// The fast path of [`Self::lookup`]: returns the attributes that a recent listing fetched for
    /// `name`, at most once.
    pub fn take_cached_entry(&self, parent: InodeId, name: &[u8]) -> Option<AttrReply> {
        let (attr, seq) = self.readdir_cache.take(&self.cache, parent, name)?;
        let is_open = self.inodes.get(attr.ino).is_some();
        (!is_open).then(|| self.attr_reply(seq, attr))
    }

    /// Looks up `name` in the directory `parent`.
    pub async fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<AttrReply, Error> {
        if let Some(found) = self.take_cached_entry(parent, name) {
            return Ok(found);
        }
        let seq = self.cache.change_seq();
        let attr = self.lookup_stable(parent, name).await?;
        self.sync_kernel_size(&attr).await;
        Ok(self.attr_reply(seq, attr))
    }

    /// Looks up a name, retrying while it refers to a file left by a failed create. Such a file
    /// disappears within seconds once the cluster is reachable; until then it may hide a file that
    /// another mount committed under the same name.
    async fn lookup_stable(&self, parent: InodeId, name: &[u8]) -> Result<Attr, Error> {
        let mut backoff = Duration::from_millis(2);
        loop {
            let attr = self.backend.lookup(parent, name).await?;
            if !self.is_failed_create(&attr) {
                return Ok(attr);
            }
            cancellation::check()?;
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(Duration::from_millis(250));
        }
    }

    /// Whether a file was created by this client, was never committed, and is not open here: its
    /// create or its writer failed, or the create is still in progress. The state resolves as soon
    /// as the cluster is reachable.
    fn is_failed_create(&self, attr: &Attr) -> bool {
        attr.kind == FileKind::File && attr.file_id.is_none() && self.inodes.get(attr.ino).is_none()
    }

    /// Runs `create`, which needs an unused name. If a file left by a failed create has the name,
    /// waits for it to disappear and retries once.
    async fn create_with_retry<T, F>(
        &self,
        parent: InodeId,
        name: &[u8],
        create: impl Fn() -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = ClientResult<T>>,
    {
        match create().await {
            Err(error) if error.code() == ErrorCode::AlreadyExists => {}
            outcome => return Ok(outcome?),
        }
        match self.lookup_stable(parent, name).await {
            Err(error) if !error.is_not_found() => Err(error),
            Ok(_) | Err(_) => {
                cancellation::check()?;
                Ok(create().await?)
            }
        }
    }

    /// Returns the attributes of an inode. With `handle`, the size is that of the version the
    /// handle reads.
    pub async fn getattr(&self, ino: InodeId, handle: Option<u64>) -> Result<AttrReply, Error> {
        if let Some(found) = self.cache.cached_dir_attr(ino) {
            if ino == self.options.root {
                self.statfs_cache.set_root(&found.attr);
            }
            return Ok(found);
        }
        if ino == self.options.root {
            return self.getattr_root().await;
        }
        let seq = self.cache.change_seq();
        let open = self.inodes.get(ino);
        let live_age_max = self.options.attr_timeout.min(Duration::from_secs(1));
        let attr = match open
            .as_ref()
            .and_then(|inode| inode.live_attr(live_age_max))
        {
            Some(attr) => attr,
            None => match self.backend.getattr(ino).await.map_err(Error::from) {
                Ok(attr) => {
                    if let Some(inode) = &open {
                        inode.refresh(&attr, false);
                    }
                    attr
                }
                Err(error) if error.is_not_found() => {
                    if open
                        .as_ref()
                        .is_some_and(|inode| inode.known_attr().is_none())
                    {
                        self.reopen_inherited(ino).await;
                    }
                    let attr = open
                        .as_ref()
                        .and_then(|inode| inode.unlinked_attr())
                        .ok_or(error)?;
                    // No other mount can change an unlinked inode. Without a cached size, the
                    // kernel would send GETATTR before each read.
                    let found = self.attr_reply(seq, attr);
                    return Ok(match self.version_of(handle).await {
                        Some(version) => self.attr_for_version(found, &version).await,
                        None => found,
                    });
                }
                Err(error) => return Err(error),
            },
        };
        match self.version_of(handle).await {
            Some(version) => Ok(self
                .attr_for_version(self.attr_reply(seq, attr), &version)
                .await),
            None => {
                self.sync_kernel_size(&attr).await;
                Ok(self.attr_reply(seq, attr))
            }
        }
    }

    async fn getattr_root(&self) -> Result<AttrReply, Error> {
        let seq = self.cache.change_seq();
        let attr = self
            .statfs_cache
            .getattr(&*self.backend, self.options.root)
            .await?;
        Ok(match attr {
            RootAttr::Fresh(attr) => self.attr_reply(seq, attr),
            RootAttr::Cached(attr) => AttrReply {
                attr,
                ttl: Duration::ZERO,
            },
        })
    }

    /// Returns space and inode usage, or the last known values if the cluster does not respond
    /// promptly.
    pub async fn statfs(&self) -> StatFs {
        self.statfs_cache.statfs(&*self.backend).await
    }

    /// Primes the statfs cache. Call before a new mount is used, so that `df` works if the cluster
    /// becomes unreachable.
    pub async fn prime_statfs_cache(&self) {
        let _ = tokio::join!(self.getattr_root(), self.statfs());
    }

    /// Adjusts attributes for a reader of `version`. The kernel requests the size before each read,
    /// so this is where the reader advances to a newer version that only extends its own. Otherwise
    /// it keeps the size of its version.
    async fn attr_for_version(
        &self,
        mut found: AttrReply,
        version: &ReadVersion<B::Reader>,
    ) -> AttrReply {
        let ino = found.attr.ino;
        let inode = self.inodes.get(ino);
        let appending = || {
            inode
                .as_ref()
                .and_then(|inode| Self::appending(inode, version))
        };
        if found.attr.size > version.size()
            && (found.attr.file_id != Some(version.id()) || appending().is_some())
        {
            self.sync_kernel_size(&found.attr).await;
            // A version that bypasses the page cache is not shared with other handles.
            self.follow(ino, version, found.attr.file_id).await;
        }
        // With a smaller size, the kernel would discard mmap writes beyond the end of this version.
        let is_mapped = inode
            .as_ref()
            .is_some_and(|inode| inode.mapped_writer().is_some());
        let is_longer = is_mapped || appending().is_some();
        let size = if is_longer {
            found.attr.size.max(version.size())
        } else {
            version.size()
        };
        if found.attr.size != size {
            self.pages.lock().record_size_version(ino, None);
            found.attr.size = size;
            found.ttl = Duration::ZERO;
        }
        if version.is_cached() {
            self.pages.lock().set_size(ino, size);
        }
        let foreign = inode.map_or(0, |inode| inode.foreign_faults());
        if foreign > 0 {
            found.ttl = Duration::ZERO;
        }
        if found.ttl.is_zero() {
            // A new mtime makes the kernel drop its pages. That is needed only when a mapping of
            // another version has filled them, not whenever another process writes.
            found.attr.mtime_ns = version.modified().saturating_add(foreign);
        }
        found
    }

    /// Whether attribute changes of a file are deferred to its first commit and so need no RPC.
    pub fn defers_attrs(&self, ino: InodeId) -> bool {
        self.inodes
            .get(ino)
            .is_some_and(|inode| inode.is_new_uncommitted())
    }

    /// Changes attributes and size. `handle` is set for ftruncate(2).
    pub async fn setattr(
        &self,
        ino: InodeId,
        handle: Option<u64>,
        size: Option<u64>,
        change: SetAttr,
    ) -> Result<AttrReply, Error> {
        if let Some(size) = size {
            self.resize(ino, handle, size).await?;
        }
        if change == SetAttr::default() {
            return self.getattr(ino, None).await;
        }
        let open = self.inodes.get(ino);
        if let Some(inode) = &open
            && let Some(attr) = inode.defer(change).await
        {
            return Ok(self.attr_reply(self.cache.change_seq(), attr));
        }
        let seq = self.cache.change_seq();
        match self.backend.setattr(ino, change).await.map_err(Error::from) {
            Ok(attr) => {
                self.sync_kernel_size(&attr).await;
                let found = self.attr_reply(seq, attr.clone());
                self.cache.record_local_change(ino);
                if let Some(inode) = &open {
                    inode.refresh(&attr, change.mtime.is_some());
                }
                Ok(found)
            }
            Err(error) if error.is_not_found() => {
                let attr = open
                    .as_ref()
                    .and_then(|inode| inode.setattr_unlinked(change));
                Ok(AttrReply {
                    attr: attr.ok_or(error)?,
                    ttl: Duration::ZERO,
                })
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the target of a symbolic link.
    pub async fn readlink(&self, ino: InodeId) -> Result<Vec<u8>, Error> {
        Ok(self.backend.readlink(ino).await?)
    }

    /// Returns the value of a stored or virtual extended attribute.
    pub async fn getxattr(&self, ino: InodeId, name: &[u8]) -> Result<Vec<u8>, Error> {
        match name {
            b"user.dfs.sha256" => self.sha256s.get(&*self.backend, ino).await,
            b"user.dfs.replicas" => xattr::replicas(&*self.backend, ino).await,
            _ if name.starts_with(xattr::VIRTUAL_PREFIX) => Err(Error::NoXattr),
            _ if is_stored_xattr(name) => Ok(self.backend.getxattr(ino, name).await?),
            _ => Err(Error::Unsupported("this extended attribute")),
        }
    }

    /// Returns the names of all stored attributes, each followed by a NUL byte. `trusted.` names
    /// are listed only for root: the kernel protects their values but leaves the names to the file
    /// system.
    pub async fn listxattr(&self, ino: InodeId, is_root: bool) -> Result<Vec<u8>, Error> {
        let mut names = self.backend.listxattr(ino).await?;
        names.retain(|name| is_root || !name.starts_with(b"trusted."));
        Ok(names
            .into_iter()
            .flat_map(|name| name.into_iter().chain([0]))
            .collect())
    }

    /// Sets an extended attribute.
    pub async fn setxattr(
        &self,
        ino: InodeId,
        name: &[u8],
        value: &[u8],
        mode: XattrSetMode,
    ) -> Result<(), Error> {
        xattr::check_writable(name)?;
        self.backend
            .setxattr(ino, name, value, mode.create, mode.replace)
            .await?;
        self.cache.record_local_change(ino);
        Ok(())
    }

    /// Removes an extended attribute.
    pub async fn removexattr(&self, ino: InodeId, name: &[u8]) -> Result<(), Error> {
        xattr::check_writable(name)?;
        self.backend.removexattr(ino, name).await?;
        self.cache.record_local_change(ino);
        Ok(())
    }

    /// Creates a directory.
    pub async fn mkdir(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        owner: (u32, u32),
    ) -> Result<AttrReply, Error> {
        let seq = self.cache.change_seq();
        let attr = self
            .create_with_retry(parent, name, || {
                self.backend
                    .mkdir(parent, name, mode & 0o7777, owner.0, owner.1)
            })
            .await?;
        Ok(self.entry_created(seq, parent, attr))
    }

    /// Creates a symbolic link to `target`.
    pub async fn symlink(
        &self,
        parent: InodeId,
        name: &[u8],
        target: &[u8],
        owner: (u32, u32),
    ) -> Result<AttrReply, Error> {
        let seq = self.cache.change_seq();
        let attr = self
            .create_with_retry(parent, name, || {
                self.backend.symlink(parent, name, target, owner.0, owner.1)
            })
            .await?;
        Ok(self.entry_created(seq, parent, attr))
    }

    /// Creates a pipe, socket, device or empty file.
    pub async fn mknod(
        &self,
        parent: InodeId,
        name: &[u8],
        node: MknodOptions,
    ) -> Result<AttrReply, Error> {
        let seq = self.cache.change_seq();
        let attr = self
            .create_with_retry(parent, name, || self.backend.mknod(parent, name, node))
            .await?;
        Ok(self.entry_created(seq, parent, attr))
    }

    /// Records a new entry in `parent` and builds the reply.
    fn entry_created(&self, seq: ChangeSeq, parent: InodeId, attr: Attr) -> AttrReply {
        self.cache.record_local_change(parent);
        self.attr_reply(seq, attr)
    }

    /// Adds a hard link.
    pub async fn link(
        &self,
        ino: InodeId,
        parent: InodeId,
        name: &[u8],
    ) -> Result<AttrReply, Error> {
        let seq = self.cache.change_seq();
        let attr = self
            .create_with_retry(parent, name, || self.backend.link(ino, parent, name))
            .await?;
        // The mount does not track the names of files with several links.
        self.inodes.expire_attrs();
        self.created_names.lock().remove_inode(ino);
        if let Some(inode) = self.inodes.get(ino) {
            inode.on_name_lost(false);
        }
        self.sync_kernel_size(&attr).await;
        let found = self.entry_created(seq, parent, attr);
        self.cache.record_local_change(ino);
        Ok(found)
    }

    /// Acquires write leases before a name is removed, because it may be the last name of a file
    /// that is open for writing here, and the cluster keeps an unlinked file only while it has a
    /// write lease. There may be thousands of such files, so the leases are acquired concurrently.
    async fn lease_open_files(&self) {
        stream::iter(self.inodes.needing_lease()).for_each_concurrent(LEASE_CONCURRENCY, |inode| async move {
            // An error must not fail the removal. The file's next write reports it.
            match inode.acquire_lease(&*self.backend).await {
                Ok(()) => {}
                // Another mount has removed the file, so later removals can skip it.
                Err(error) if error.is_not_found() => inode.on_name_lost(true),
                Err(error) => {
                    tracing::debug!(ino = inode.ino.0, %error, "cannot acquire the write lease of an open file")
                }
            }
}).await;
    }

    /// Removes a name. A file that is open on this mount stays usable until it is closed.
    pub async fn unlink(&self, parent: InodeId, name: &[u8]) -> Result<(), Error> {
        self.lease_open_files().await;
        cancellation::check()?;
        let seq = self.cache.change_seq();
        let (left, dir) = self.backend.unlink(parent, name).await?;
        self.cache.record_local_dir_change(parent, Some(seq), dir);
        self.readdir_cache.evict(parent, name);
        self.inodes.expire_attrs();
        self.uncommitted_names.lock().remove(parent, name);
        self.created_names.lock().remove(parent, name);
        if let Some(inode) = self.inodes.get(left.ino) {
            inode.on_name_lost(left.nlink == 0);
        }
        Ok(())
    }

    /// Removes an empty directory.
    pub async fn rmdir(&self, parent: InodeId, name: &[u8]) -> Result<(), Error> {
        self.backend.rmdir(parent, name).await?;
        self.cache.record_local_change(parent);
        self.cache.record_local_dir_move();
        self.readdir_cache.evict(parent, name);
        Ok(())
    }

    /// Renames atomically. `from` and `to` are `(directory, name)`.
    pub async fn rename(
        &self,
        from: (InodeId, &[u8]),
        to: (InodeId, &[u8]),
        flags: RenameFlags,
    ) -> Result<(), Error> {
        if !flags.no_replace && !flags.exchange {
            self.lease_open_files().await;
            cancellation::check()?;
        }
        self.create_with_retry(to.0, to.1, || {
            self.backend.rename(from.0, from.1, to.0, to.1, flags)
        })
        .await?;
        for (dir, name) in [from, to] {
            self.cache.record_local_change(dir);
            self.readdir_cache.evict(dir, name);
        }
        self.cache.record_local_dir_move();
        self.cache.record_local_rename(to.0, to.1);
        if flags.exchange {
            self.cache.record_local_rename(from.0, from.1);
        }
        self.inodes.expire_attrs();
        self.uncommitted_names
            .lock()
            .rename(from, to, flags.exchange);
        let replaced = self.created_names.lock().rename(from, to, flags.exchange);
        self.on_name_lost(replaced).await;
        Ok(())
    }

    /// Handles the loss of the name by which this mount knows `ino`. Another mount may have renamed
    /// the file, so only the cluster knows whether a link remains. If none does, nothing needs to
    /// be committed.
    async fn on_name_lost(&self, ino: Option<InodeId>) {
        if let Some(inode) = ino.and_then(|ino| self.inodes.get(ino)) {
            inode.on_name_lost(false);
            // On timeout, the next commit finds out.
            let response =
                tokio::time::timeout(UNLINK_CHECK_TIMEOUT, self.is_unlinked(inode.ino)).await;
            if matches!(response, Ok(Ok(true))) {
                inode.on_name_lost(true);
            }
        }
    }
}

/// Applies `change` to `attr` at time `now_ns`, leaving the ctime unchanged.
fn apply(attr: &mut Attr, change: SetAttr, now_ns: i64) {
    let time = |time: SetTime| time.at(now_ns);
    attr.mode = change.mode.unwrap_or(attr.mode);
    attr.uid = change.uid.unwrap_or(attr.uid);
    attr.gid = change.gid.unwrap_or(attr.gid);
    attr.atime_ns = change.atime.map_or(attr.atime_ns, time);
    attr.mtime_ns = change.mtime.map_or(attr.mtime_ns, time);
}
