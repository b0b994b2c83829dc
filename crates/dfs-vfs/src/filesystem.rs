//! [`FileSystem`]: the operations of one mount.
//!
//! This module resolves handles and names, enforces the mount options, and translates system calls
//! into events of the open-file state machine. The components that it delegates to own the state.
//!
//! The future of an RPC takes several kilobytes. It is boxed, so that requests that need no RPC do
//! not have to move it.

use std::{
    collections::BTreeMap,
    num::NonZeroUsize,
    sync::{Arc, OnceLock, atomic::AtomicBool},
    time::{Duration, Instant},
};

use bytes::Bytes;
use dfs_client::{
    AppendEnd, CacheStatus, CallingThread, Client, ClusterFile, CreateOutcome, FileLayout,
    FileReader, GrantKeeper, LockRequest, LogObserver, MknodOptions, NamespaceChange, NewFile,
    RenameFlags, Seek, XattrMode,
};
use dfs_lease::DentryName;
use dfs_os::{
    failpoint::{self, Failpoint},
    record_file::InheritedRecords,
};
use dfs_types::{
    Attr, ErrorCode, FileKind, InodeId, SetAttr, XattrPresence,
    acl::{ACCESS_ACL_XATTR, DEFAULT_ACL_XATTR, InitialPermissions, PosixAcl},
    attr::CAPABILITY_XATTR,
    layout::FILE_SIZE_MAX,
    lock::{Lock, LockClass, LockMode},
};
use futures::{FutureExt as _, StreamExt as _, stream};
use lru::LruCache;
use parking_lot::Mutex;

use crate::{
    cancellation,
    context::MountContext,
    dir,
    dir::{OpenDirs, ReaddirEntry},
    error::Error,
    file::{
        descriptor::{Access, Descriptor, Origin, Syscall},
        file_state::{FileEvent, FileState},
        locks,
        locks::{LockTable, LockWait},
        open_inode::{ContentChange, OpenInode, OpenInodes, StalledCommit},
    },
    handles::HandleTable,
    kernel::{
        KernelCache,
        heuristics::{
            directory_nodes,
            directory_nodes::{DirectoryNode, DirectoryPositions},
            procfs,
            rename_race::RenameRaceDetector,
        },
        numbering::InodeNumbering,
    },
    permissions, recalls,
    scan::{FilePrefetcher, Statahead},
    statfs::{RootAttr, StatfsCache},
    takeover,
    takeover::{CheckpointEntry, CheckpointLog, CheckpointRecord},
    types::{
        AttrReply, Caller, CommitStats, EntryReply, FallocateMode, FileSystemSpace, MountOptions,
        OpenMode, OpenReply, Visibility, WRITE_BYTES_MAX, WriteOffset, placeholder_attr,
    },
    xattr,
    xattr::{Sha256Cache, XattrSetMode, is_stored_xattr},
};

/// Number of files remembered to avoid logging a rejected write repeatedly.
const LOGGED_REJECTIONS_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");
/// Number of threads whose system call can be between its first attempt and its retry.
const RETRIED_CALLS_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");
/// Maximum number of concurrent commits when all files are committed.
const COMMITS_MAX: usize = 16;
/// The smallest page size of Linux, bytes.
const PAGE_BYTES: u64 = 4096;
/// Preferred I/O size reported by stat(2), bytes. `cp` uses this size anyway, and it makes stdio
/// buffers large enough that line-by-line writers do not send a request per 4 KiB.
const IO_BLOCK_BYTES: u32 = 128 << 10;

/// One mount of a cluster.
///
/// Methods are named after the system calls that they implement, and fail with an [`Error`] that
/// carries the errno. Names are byte strings without `/`; offsets and sizes are in bytes. Like the
/// kernel, the caller checks permissions and does not change one name in two concurrent calls.
///
/// # Cancel safety
/// Dropping the future of an operation that opens, closes or locks a file can leak the handle or
/// lock. Run such operations to completion, inside a [`cancellation::scope`].
pub struct FileSystem {
    mount: Arc<MountContext>,
    inodes: Arc<OpenInodes>,
    statahead: Arc<Statahead>,
    file_prefetcher: Arc<FilePrefetcher>,
    files: HandleTable<FileHandle>,
    dirs: OpenDirs,
    locks: LockTable,
    statfs_cache: StatfsCache,
    sha256s: Sha256Cache,
    /// Files for which a write rejected as write-once has been logged.
    logged_rejections: Mutex<LruCache<InodeId, ()>>,
    /// Threads whose system call got ESTALE, each with the inode that its retry may use even if that
    /// is unlinked.
    retried_calls: Mutex<LruCache<u32, InodeId>>,
    rename_races: RenameRaceDetector,
    positions: Mutex<DirectoryPositions>,
    /// Keeps an S3 gateway from removing the mounted directory once it is empty.
    _root_pin: Option<dfs_client::PinGuard>,
}

/// An open file description.
struct FileHandle {
    inode: Arc<OpenInode>,
    access: Access,
    origin: Origin,
    /// Whether execve(2) opened the file. The handle then stays open while the program runs.
    executes: bool,
    /// The thread that opened the file, to detect scans.
    opener: u32,
    /// Holds the read-ahead state. Created by the first read.
    reader: OnceLock<FileReader>,
    /// The inode's page epoch when it was opened. Any request with this handle proves that the
    /// kernel has dropped older pages.
    page_epoch: u64,
    /// Present for a writer.
    _grant_keeper: Option<GrantKeeper>,
}

/// One of the two attempts that the kernel makes at a system call on a path.
///
/// Another mount can replace a file between the lookup and the request that uses it. The first attempt
/// then fails with ESTALE, because its name may have come from the kernel's cache. The retry has looked
/// the name up during the call, so it acts on the replaced file, as it would on a local file system.
/// There is no third attempt: the program would get the error.
#[derive(Clone, Copy)]
enum Attempt {
    First { thread: u32 },
    Retry,
}

impl FileSystem {
    /// Creates a file system on `client`. Open handles are recorded in `log`, so that another
    /// process can take over with [`Self::inherit`].
    pub fn new(client: Client, options: MountOptions, log: CheckpointLog) -> Arc<Self> {
        client.enable_salvage();
        let root_pin = (options.root != InodeId::ROOT).then(|| client.pin_inode(options.root));
        let locks = LockTable::new(client.locks().clone(), log.clone());
        let mount = Arc::new(MountContext::new(client, options));
        let inodes = Arc::new(OpenInodes::new(mount.clone(), log.clone()));
        let file_prefetcher = Arc::new(FilePrefetcher::new(mount.clone()));
        let statahead = Statahead::new(mount.clone(), file_prefetcher.clone());
        let dirs = OpenDirs::new(
            mount.clone(),
            inodes.clone(),
            file_prefetcher.clone(),
            log.clone(),
        );
        Arc::new(Self {
            inodes,
            statahead: Arc::new(statahead),
            file_prefetcher,
            files: HandleTable::new(),
            dirs,
            locks,
            statfs_cache: StatfsCache::new(log),
            sha256s: Sha256Cache::new(),
            logged_rejections: Mutex::new(LruCache::sparse(LOGGED_REJECTIONS_MAX)),
            retried_calls: Mutex::new(LruCache::sparse(RETRIED_CALLS_MAX)),
            rename_races: RenameRaceDetector::new(),
            positions: Mutex::new(DirectoryPositions::new()),
            _root_pin: root_pin,
            mount,
        })
    }

    /// Connects the kernel's caches. Only the first call has an effect.
    pub fn connect(&self, kernel: Box<dyn KernelCache>) {
        self.mount.kernel().connect(kernel);
    }

    /// Starts the metadata cache and the background tasks: recalls, refreshes, background commits and
    /// write-behind. Call it once, after [`Self::connect`] and [`Self::inherit`]. The tasks end when
    /// the file system is dropped.
    pub fn start(&self) {
        let holder = self
            .client()
            .cache_metadata(self.mount.options().attr_timeout);
        let recalls = recalls::serve(self.mount.clone(), self.inodes.clone(), holder);
        self.mount.spawn(recalls);
        self.mount.spawn(self.inodes.clone().refresh_periodically());
        let options = self.mount.options();
        if options.write_behind {
            match self.client().write_behind(self.inodes.deferred().clone()) {
                Some(sender) => self.mount.spawn(sender.run()),
                None => tracing::warn!(
                    "write_behind has no effect with a credential that is read-only or mapped to an identity"
                ),
            }
        }
        if !options.write_once && !options.commit_interval.is_zero() {
            self.mount.spawn(self.inodes.clone().commit_periodically());
        }
    }

    /// Commits the log and the shared files after an unmount, and stops the background tasks.
    pub async fn shutdown(&self) -> Result<(), Error> {
        let outcome = self.syncfs().await;
        self.stop();
        outcome
    }

    fn stop(&self) {
        self.mount.stop();
    }

    /// Commit counters of this process.
    pub fn commit_stats(&self) -> &CommitStats {
        self.inodes.commit_stats()
    }

    /// The inode numbers of this mount.
    pub fn numbering(&self) -> InodeNumbering {
        InodeNumbering::new(self.mount.options().root)
    }

    /// Maps a kernel inode number to a cluster inode.
    pub fn inode(&self, number: u64) -> InodeId {
        self.numbering().inode(number)
    }

    /// Returns the directory and name of a file that this mount has created and not committed yet.
    pub fn uncommitted_name(&self, ino: InodeId) -> Option<(InodeId, Vec<u8>)> {
        self.inodes.uncommitted_names().name_of(ino)
    }

    /// Whether names and attributes are cached under leases.
    pub fn cache_status(&self) -> CacheStatus {
        self.mount.cache().status()
    }

    /// Returns when everything that the kernel has cached so far has timed out.
    pub async fn outlast_kernel_caches(&self) {
        tokio::time::sleep(self.mount.options().attr_timeout.min(dfs_lease::LEASE_TERM)).await;
    }

    /// Whether other mounts depend on directories of this one.
    pub fn has_submounts(&self) -> bool {
        self.mount.kernel().has_submounts()
    }

    fn client(&self) -> &Client {
        self.mount.client()
    }

    // Node ids

    /// Prepares the reply to a request of `thread` that has found or created `entry` in the node `parent`.
    /// For an alias, this replaces the inode number with the node id.
    pub fn assign_node(&self, parent: u64, mut entry: EntryReply, thread: u32) -> EntryReply {
        let ino = entry.attr.ino;
        let is_in_alias = InodeNumbering::is_alias(parent);
        if is_in_alias {
            entry.entry_ttl = Duration::ZERO;
        }
        if entry.attr.kind != FileKind::Directory || ino.is_snapshot() {
            return entry;
        }
        let node = if is_in_alias {
            DirectoryNode::Alias
        } else {
            // An alias would hide the mounts below the real dentry, or detach them if that has moved.
            let may_alias = || !self.has_submounts();
            let found = (ino, self.inode(parent));
            self.positions
                .lock()
                .resolve(thread, found, Instant::now(), may_alias)
        };
        match node {
            DirectoryNode::Real => entry,
            DirectoryNode::Moving => entry.without_attr_ttl(),
            DirectoryNode::Alias => {
                // The root has the node id 1, whatever its number.
                let parent = if is_in_alias {
                    parent
                } else {
                    self.inode(parent).0
                };
                entry.attr.ino = InodeId(directory_nodes::alias(ino, parent));
                EntryReply::uncached(entry.attr)
            }
        }
    }

    /// Returns whether a listing of the node `parent` may give the kernel a dentry for `attr`, and records
    /// it if so. Only a lookup can tell whether the kernel has failed to move a dentry.
    pub fn admit_listed(&self, parent: u64, attr: &Attr) -> bool {
        if InodeNumbering::is_alias(parent) {
            return false;
        }
        if attr.kind != FileKind::Directory || attr.ino.is_snapshot() {
            return true;
        }
        let mut positions = self.positions.lock();
        let is_admitted = !positions.is_elsewhere(attr.ino, self.inode(parent));
        if is_admitted {
            positions.record(attr.ino, self.inode(parent));
        }
        is_admitted
    }

    /// Records that `thread` has sent a request for `node`.
    pub fn record_request(&self, node: u64, thread: u32) {
        self.positions.lock().confirm(thread, InodeId(node));
    }

    /// Records that the kernel has dropped `node`.
    pub fn forget(&self, node: u64) {
        if InodeNumbering::is_alias(node) {
            self.positions.lock().forget_alias(node);
        }
    }

    /// Makes the kernel notice a change that it has made through an alias, since it updates only the node
    /// that it has used. Each of the `changed` directories comes with the name that it has lost, if any.
    pub async fn expire_real_nodes(&self, changed: Vec<(InodeId, Option<Vec<u8>>)>) {
        let dirs: Vec<_> = changed.iter().map(|(dir, _)| *dir).collect();
        let names = changed
            .into_iter()
            .filter_map(|(dir, name)| Some(DentryName::new(dir, &name?)))
            .collect();
        self.mount.kernel().expire_entries(names).await;
        self.mount.kernel().recall_attrs(&dirs).await;
    }

    // Attributes

    /// Looks up `name` in the directory `parent`. To resolve file handles, `name` may also be `..`,
    /// or `.` with any kind of inode as `parent`.
    pub async fn lookup(
        &self,
        parent: InodeId,
        name: &[u8],
        caller: Caller,
    ) -> Result<EntryReply, Error> {
        if name == b"." || name == b".." {
            return match self.lookup_by_number(parent, name).await {
                Err(error) if error.is_not_found() => Err(Error::Stale(parent)),
                outcome => outcome,
            };
        }
        let outcome = self.lookup_name(parent, name, caller).await;
        let found = outcome.as_ref().ok().map(|found| &found.attr);
        if self
            .rename_races
            .has_moved(caller.pid, (parent, name), found)
            && let Some(attr) = found
            // A rename between directories holds the lock that the kernel needs to move this dentry, so
            // it is repeated anyway. Any other call needs its only retry in case the move fails.
            && !self.positions.lock().is_elsewhere(attr.ino, parent)
        {
            self.expect_retry(caller.pid, attr.ino);
            return Err(Error::Stale(attr.ino));
        }
        let mut retried_calls = self.retried_calls.lock();
        match (&outcome, retried_calls.peek_mut(&caller.pid)) {
            (Ok(found), Some(ino)) if found.attr.kind == FileKind::File => *ino = found.attr.ino,
            (Err(_), Some(_)) => drop(retried_calls.pop(&caller.pid)),
            _ => {}
        }
        outcome
    }

    async fn lookup_name(
        &self,
        parent: InodeId,
        name: &[u8],
        caller: Caller,
    ) -> Result<EntryReply, Error> {
        if let Some(inode) = self.uncommitted_file(parent, name).await? {
            let attr = inode.file().await?.attr();
            return Ok(self.inodes.entry_reply(parent, name, attr));
        }
        let mut cached = self.mount.cache().lookup(parent, name);
        if cached.is_none() {
            self.statahead.wait_for(parent, name).await;
            cached = self.mount.cache().lookup(parent, name);
        }
        if let Some(Some(attr)) = cached {
            self.statahead.record_hit(parent, name);
            return Ok(self.inodes.entry_reply(parent, name, attr));
        }
        let is_contended = self.mount.cache().is_contended(parent);
        let intent = (is_contended && cached.is_none()).then(|| procfs::path_call(caller.pid));
        let intent = intent.flatten().unwrap_or_default();
        let outcome = self.client().lookup_for(parent, name, intent).boxed().await;
        match &outcome {
            _ if cached.is_some() || is_contended => {}
            Ok(_) => self.statahead.record_miss(parent, name),
            Err(error) if error.code() == ErrorCode::NotFound => {
                self.statahead.record_absence(parent);
            }
            Err(_) => {}
        }
        Ok(self.inodes.entry_reply(parent, name, outcome?))
    }

    /// Returns the file that this mount has created under `name` and not committed yet.
    async fn uncommitted_file(
        &self,
        dir: InodeId,
        name: &[u8],
    ) -> Result<Option<Arc<OpenInode>>, Error> {
        let Some(ino) = self.inodes.uncommitted_names().get(dir, name) else {
            return Ok(None);
        };
        let Some(inode) = self.inodes.get(ino).filter(|inode| inode.is_new()) else {
            return Ok(None);
        };
        // Another mount may have committed the file, or renamed another file to its name.
        match self
            .client()
            .lookup(dir, name)
            .boxed()
            .await
            .map_err(Error::from)
        {
            Ok(_) => {
                self.inodes.remove_uncommitted_name(ino);
                Ok(None)
            }
            Err(error) if error.is_not_found() => Ok(Some(inode)),
            Err(error) => Err(error),
        }
    }

    /// Looks up `.` or `..`. A directory outside a subtree mount is stale. A file has no parent
    /// pointer, so its position cannot be checked.
    async fn lookup_by_number(&self, ino: InodeId, name: &[u8]) -> Result<EntryReply, Error> {
        let root = self.mount.options().root;
        let target = if name == b".." && ino != root {
            self.parent_of(ino).await?
        } else {
            ino
        };
        let mut attr = self.getattr(target).await?.attr;
        self.check_reachable(&attr)?;
        if attr.kind == FileKind::Directory && root != InodeId::ROOT {
            let mut ancestor = target;
            while ancestor != root {
                if ancestor == InodeId::ROOT {
                    return Err(Error::Stale(ino));
                }
                let parent = self.parent_of(ancestor).await?;
                // The top of a removed tree has no parent.
                if parent == ancestor {
                    return Err(Error::Stale(ino));
                }
                ancestor = parent;
            }
        }
        if target == root && root != InodeId::ROOT {
            // The kernel knows the root as inode 1, and must not get a second inode for it.
            attr.ino = InodeId::ROOT;
        }
        Ok(EntryReply::uncached(attr))
    }

    async fn parent_of(&self, dir: InodeId) -> Result<InodeId, Error> {
        Ok(self
            .client()
            .readdir(dir, b"", 1, false)
            .boxed()
            .await?
            .parent)
    }

    /// Returns the attributes of an inode.
    pub async fn getattr(&self, ino: InodeId) -> Result<AttrReply, Error> {
        self.mount.kernel().confirm_inode(ino);
        // A slow refresh keeps a closed file registered. Only open files may fall back to their
        // last known attributes.
        if let Some(inode) = self.inodes.get(ino)
            && (inode.handle_count() > 0 || inode.state() != FileState::Clean)
        {
            return inode.getattr(None).await;
        }
        let is_root = ino == self.mount.options().root;
        if let Some(cached) = self.mount.cache().attr(ino) {
            if is_root {
                self.statfs_cache.set_root(&cached.value);
            }
            return Ok(self.inodes.attr_reply(cached.value));
        }
        if is_root {
            return self.getattr_root().await;
        }
        match self
            .client()
            .getattr(ino)
            .boxed()
            .await
            .map_err(Error::from)
        {
            Ok(attr) => Ok(self.inodes.attr_reply(attr)),
            Err(error) if error.is_not_found() && self.dirs.contains(ino) => Ok(AttrReply {
                attr: Attr {
                    nlink: 0,
                    ..placeholder_attr(ino)
                },
                ttl: Duration::ZERO,
            }),
            Err(error) => Err(error),
        }
    }

    /// Like [`Self::getattr`], for a request that the kernel may have sent only to check permissions.
    ///
    /// It sends the same request for that as for stat(2), and several for each path. The times of a busy
    /// directory cannot be cached, so each would go to the leader. A caller that is known to be in another
    /// system call therefore gets the current permissions with earlier times, which the kernel may not keep.
    pub async fn getattr_for(&self, ino: InodeId, caller: Caller) -> Result<AttrReply, Error> {
        let cache = self.mount.cache();
        if cache.attr(ino).is_none()
            && let Some(attr) = cache.permissions(ino)
            && procfs::path_call(caller.pid).is_some()
        {
            let ttl = Duration::ZERO;
            return Ok(AttrReply { attr, ttl });
        }
        self.getattr(ino).await
    }

    /// Like [`Self::getattr`], for a request that a call on the file descriptor `handle` has caused,
    /// usually a read at the end of the file. fstat(2) does not name its handle.
    pub async fn getattr_of_handle(&self, ino: InodeId, handle: u64) -> Result<AttrReply, Error> {
        match self.files.get(handle) {
            Ok(open) => open.inode.getattr(Some(handle)).await,
            Err(_) => self.getattr(ino).await,
        }
    }

    /// Fails with ESTALE for an unlinked file that is not open on this mount, so that the kernel
    /// looks its name up again.
    fn check_reachable(&self, attr: &Attr) -> Result<(), Error> {
        if attr.nlink > 0 || attr.kind == FileKind::Directory {
            return Ok(());
        }
        match self.inodes.get(attr.ino) {
            Some(inode) if inode.handle_count() > 0 => Ok(()),
            _ => Err(Error::Stale(attr.ino)),
        }
    }

    fn begin_attempt(&self, ino: InodeId, caller: Caller) -> Attempt {
        // All threads of other PID namespaces have the id 0, so any of their requests may be a retry.
        if caller.pid == 0 || self.retried_calls.lock().pop(&caller.pid) == Some(ino) {
            Attempt::Retry
        } else {
            Attempt::First { thread: caller.pid }
        }
    }

    /// Records that the system call of `thread` has used up its one ESTALE. Its retry must get none for
    /// another reason: not because the file is unlinked, nor because an earlier call of the thread has
    /// found it under another name.
    fn expect_retry(&self, thread: u32, ino: InodeId) {
        self.retried_calls.lock().put(thread, ino);
        self.rename_races.forget(thread);
    }

    /// Like [`Self::check_reachable`], but never fails the retry of a system call.
    fn check_attempt(&self, attempt: Attempt, attr: &Attr) -> Result<(), Error> {
        let Attempt::First { thread } = attempt else {
            return Ok(());
        };
        self.check_reachable(attr).inspect_err(|_| {
            self.expect_retry(thread, attr.ino);
        })
    }

    async fn getattr_root(&self) -> Result<AttrReply, Error> {
        let root = self.mount.options().root;
        Ok(
            match self
                .statfs_cache
                .getattr(self.client(), root)
                .boxed()
                .await?
            {
                RootAttr::Fresh(attr) => self.inodes.attr_reply(attr),
                RootAttr::Cached(attr) => AttrReply {
                    attr,
                    ttl: Duration::ZERO,
                },
            },
        )
    }

    /// Returns the space and inodes that are available at `ino`, which a quota may limit. If the
    /// cluster does not respond promptly, returns the last known values of the mount's root.
    pub async fn statfs(&self, ino: InodeId) -> FileSystemSpace {
        let root = self.mount.options().root;
        // The cluster does not know a file before its first commit.
        let dir = self.inodes.uncommitted_names().directory_of(ino);
        self.statfs_cache
            .statfs(self.client(), dir.unwrap_or(ino), root)
            .boxed()
            .await
    }

    /// Primes the statfs cache. Call before a new mount is used, so that `df` works if the cluster
    /// becomes unreachable.
    pub async fn prime_statfs_cache(&self) {
        let _ = tokio::join!(self.getattr_root(), self.statfs(self.mount.options().root));
    }

    /// Returns the `st_blksize` of an inode, in bytes.
    ///
    /// stdio and Python buffer this much. A program that leaves its buffer to be flushed at exit never
    /// learns that the write has failed, so where that is likely, the size is that of a local disk.
    pub fn io_block_bytes(&self, attr: &Attr) -> u32 {
        let is_short = attr.kind == FileKind::File
            && self.client().is_short_of_space(attr, IO_BLOCK_BYTES.into());
        if is_short {
            PAGE_BYTES as u32
        } else {
            IO_BLOCK_BYTES
        }
    }

    /// Whether attribute changes of a file are deferred to its commit and so need no RPC.
    pub fn defers_attrs(&self, ino: InodeId) -> bool {
        let inode = self.inodes.get(ino);
        inode.is_some_and(|inode| inode.state().defers_attrs())
    }

    /// Changes attributes and size. `handle` is set for ftruncate(2).
    pub async fn setattr(
        &self,
        ino: InodeId,
        handle: Option<u64>,
        size: Option<u64>,
        change: SetAttr,
        caller: Caller,
    ) -> Result<AttrReply, Error> {
        let attempt = self.begin_attempt(ino, caller);
        check_not_snapshot(ino)?;
        let AttrReply { attr, .. } = if let Some(size) = size {
            let inode = self.inode_to_truncate(ino, handle, attempt).await?;
            let resize = async {
                self.truncate(&inode, handle, size, caller).await?;
                if change != SetAttr::default() {
                    self.set_other_attrs(ino, change, false, caller).await?;
                }
                // Another mount may have made the file grow since. The kernel cannot be prepared for
                // that now, because it writes back no pages during a truncation, and so drops none.
                let attr = inode.file().await?.attr();
                Ok(inode.attr_reply(Attr { size, ..attr }))
            };
            inode.resize(caller, resize).await?
        } else {
            // chown(2) with both ids -1 arrives as an empty change. So does the kernel's notice
            // before a write to a set-id file, so it cannot be refused, and only the owner's has an
            // effect.
            let is_empty = change == SetAttr::default();
            let mut reply = self.set_other_attrs(ino, change, is_empty, caller).await?;
            self.check_attempt(attempt, &reply.attr)?;
            self.inodes
                .prepare_unconditional_reply(&mut reply.attr)
                .await?;
            reply
        };
        // Older kernels adopt this reply even if the inode was invalidated since the request.
        let ttl = Duration::ZERO;
        Ok(AttrReply { attr, ttl })
    }

    /// Changes the attributes other than the size. `is_empty` says that the request has no changes.
    async fn set_other_attrs(
        &self,
        ino: InodeId,
        mut change: SetAttr,
        is_empty: bool,
        caller: Caller,
    ) -> Result<AttrReply, Error> {
        if change.mode.is_none() && (change.changes_owner() || is_empty) {
            let attr = self.getattr(ino).await?.attr;
            if !is_empty || caller.uid == 0 || caller.uid == attr.uid {
                change.mode = permissions::mode_without_set_id(&attr, caller);
            }
        }
        if change == SetAttr::default() {
            return self.getattr(ino).await;
        }
        self.change_attr(ino, change).await
    }

    async fn change_attr(&self, ino: InodeId, mut change: SetAttr) -> Result<AttrReply, Error> {
        if let Some(inode) = self.inodes.get(ino) {
            if let Some(attr) = inode.known_attr() {
                permissions::check_identity_allows_change(
                    self.mount.scope().identity,
                    &attr,
                    &change,
                )?;
            }
            // Other mounts can open the old content, so permissions cannot wait for the commit.
            if inode.is_being_rewritten() && (change.mode.is_some() || change.changes_owner()) {
                let permissions = SetAttr {
                    atime: None,
                    mtime: None,
                    ..change
                };
                let attr = self.send_attr_change(ino, permissions).await?.attr;
                // Only an earlier uncommitted change still has to be overridden by the commit.
                change.mode.take_if(|mode| *mode == attr.mode);
                change.uid.take_if(|uid| *uid == attr.uid);
                change.gid.take_if(|gid| *gid == attr.gid);
            }
            if inode.set_attr_with_commit(change).await? {
                return Ok(inode.attr_reply(inode.file().await?.attr()));
            }
        }
        if change.mtime.is_some() {
            self.keep_directory_mtime(ino).await?;
        }
        self.send_attr_change(ino, change).await
    }

    async fn send_attr_change(&self, ino: InodeId, change: SetAttr) -> Result<AttrReply, Error> {
        let attr = self.client().setattr(ino, change).boxed().await?;
        Ok(self.inodes.attr_reply(attr))
    }

    /// Prevents the commits of new files from overwriting the modification time of `dir`.
    async fn keep_directory_mtime(&self, dir: InodeId) -> Result<(), Error> {
        let files = self.inodes.uncommitted_names().files_in(dir);
        for ino in files {
            if let Some(file) = self.new_file(ino).await? {
                file.keep_parent_mtime().boxed().await?;
            }
        }
        Ok(())
    }

    /// Returns the open inode of a file that may be truncated.
    async fn inode_to_truncate(
        &self,
        ino: InodeId,
        handle: Option<u64>,
        attempt: Attempt,
    ) -> Result<Arc<OpenInode>, Error> {
        if let Some(handle) = handle {
            return Ok(Arc::clone(&self.writable(handle)?.inode));
        }
        let inode = self.fetch_inode(ino).await?;
        let attr = inode.file().await?.attr();
        self.check_attempt(attempt, &attr)?;
        self.check_write_once(&attr)?;
        permissions::check_scope_allows_write(self.mount.scope(), &attr)?;
        cancellation::check()?;
        Ok(inode)
    }

    /// Sets the size in place. Without a handle there will be no close, so it commits even a private
    /// file.
    async fn truncate(
        &self,
        inode: &Arc<OpenInode>,
        handle: Option<u64>,
        size: u64,
        caller: Caller,
    ) -> Result<(), Error> {
        inode.prepare_layout_change().await?;
        let change = self.begin_unprivileged_write(inode, handle, caller).await?;
        let outcome = change.file().truncate(size).await;
        let outcome = change.finish(outcome);
        match handle {
            Some(handle) => {
                outcome?;
                inode.commit_layout_change(handle).await
            }
            None => {
                inode
                    .commit(FileEvent::Sync, None, StalledCommit::Fail)
                    .await?;
                outcome
            }
        }
    }

    /// Begins a change for which the kernel does not say whether it clears set-id bits.
    async fn begin_unprivileged_write<'a>(
        &self,
        inode: &'a Arc<OpenInode>,
        handle: Option<u64>,
        caller: Caller,
    ) -> Result<ContentChange<'a>, Error> {
        if caller.uid != 0 {
            self.clear_set_id(inode.ino(), caller).await?;
        }
        inode.begin_write(handle).await
    }

    /// Whether the file of `handle` may have a set-user-id or set-group-id bit. Needs no RPC.
    pub fn has_set_id(&self, handle: u64) -> bool {
        let attr = self
            .files
            .get(handle)
            .ok()
            .and_then(|open| open.inode.known_attr());
        attr.is_none_or(|attr| attr.mode & (libc::S_ISUID | libc::S_ISGID) != 0)
    }

    /// Clears the set-id bits of a file that the unprivileged `caller` is about to modify.
    pub async fn clear_set_id(&self, ino: InodeId, caller: Caller) -> Result<(), Error> {
        // Getattr may wait for the kernel to drop pages, which the write of the caller has locked.
        let attr = match self.inodes.get(ino) {
            Some(inode) => inode.refreshed_file(None).await?.attr(),
            None => self.getattr(ino).await?.attr,
        };
        if let Some(mode) = permissions::mode_without_set_id(&attr, caller) {
            self.change_attr(ino, mode_change(mode)).await?;
            self.mount.kernel().invalidate_attr(ino);
        }
        Ok(())
    }

    /// Returns the target of a symbolic link.
    pub async fn readlink(&self, ino: InodeId) -> Result<Vec<u8>, Error> {
        Ok(self.client().readlink(ino).boxed().await?)
    }

    // Extended attributes

    /// The content of a file that was never committed, which also holds its extended attributes.
    async fn new_file(&self, ino: InodeId) -> Result<Option<ClusterFile>, Error> {
        match self.inodes.get(ino).filter(|inode| inode.is_new()) {
            Some(inode) => Ok(Some(inode.file().await?.clone())),
            None => Ok(None),
        }
    }

    /// Returns whether an inode has ACLs or capabilities, usually without an RPC.
    ///
    /// This does not use [`Self::getattr`], which records that the kernel receives its result.
    async fn xattr_presence(&self, ino: InodeId) -> Result<XattrPresence, Error> {
        if let Some(inode) = self.inodes.get(ino) {
            return Ok(inode.refreshed_file(None).await?.attr().xattrs);
        }
        if let Some(attr) = self.mount.cache().permissions(ino) {
            return Ok(attr.xattrs);
        }
        // These directories have attributes even during an outage, or after their removal.
        if ino == self.mount.options().root || self.dirs.contains(ino) {
            return Ok(self.getattr(ino).await?.attr.xattrs);
        }
        Ok(self.client().getattr(ino).boxed().await?.xattrs)
    }

    /// Returns the value of a stored or virtual extended attribute.
    pub async fn getxattr(&self, ino: InodeId, name: &[u8]) -> Result<Vec<u8>, Error> {
        if XattrPresence::covers(name) && self.xattr_presence(ino).await?.excludes(name) {
            return Err(Error::NoXattr);
        }
        let client = self.client();
        match name {
            b"user.dfs.sha256" => Box::pin(self.sha256s.get(client, ino)).await,
            b"user.dfs.replicas" => Box::pin(xattr::replicas(client, ino)).await,
            _ if name.starts_with(xattr::VIRTUAL_PREFIX) => Err(Error::NoXattr),
            _ if is_stored_xattr(name) => Ok(match self.inodes.get(ino) {
                Some(inode) => inode.file().await?.getxattr(name).boxed().await?,
                None => client.getxattr(ino, name).boxed().await?,
            }),
            _ => Err(Error::Unsupported("this extended attribute")),
        }
    }

    /// Returns the names of all stored attributes, each followed by a NUL byte. `trusted.` names
    /// are listed only for root: the kernel protects their values but leaves the names to the file
    /// system.
    pub async fn listxattr(&self, ino: InodeId, caller: Caller) -> Result<Vec<u8>, Error> {
        let mut names = match self.new_file(ino).await? {
            Some(file) => file.listxattr().boxed().await?,
            None => self.client().listxattr(ino).boxed().await?,
        };
        names.retain(|name| caller.uid == 0 || !name.starts_with(b"trusted."));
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
        caller: Caller,
    ) -> Result<(), Error> {
        let attempt = self.begin_attempt(ino, caller);
        xattr::check_writable(name)?;
        check_not_snapshot(ino)?;
        if !dfs_types::attr::may_set_xattr(self.mount.scope().identity, name) {
            return Err(Error::DeniedByScope(dfs_types::ErrorCode::NotPermitted));
        }
        let mode = mode.try_into()?;
        if name == ACCESS_ACL_XATTR {
            return Box::pin(self.set_access_acl(ino, value, caller, attempt)).await;
        }
        if name == DEFAULT_ACL_XATTR {
            decode_acl(value)?;
        }
        // A later commit of an earlier write or chown(2) would remove the capabilities again.
        if name == CAPABILITY_XATTR
            && let Some(inode) = self.inodes.get(ino)
        {
            inode
                .commit(FileEvent::Sync, None, StalledCommit::Fail)
                .await?;
        }
        self.store_xattr(ino, name, value, mode, attempt).await
    }

    /// Sets the access ACL of an inode, and the permission bits that correspond to it.
    async fn set_access_acl(
        &self,
        ino: InodeId,
        value: &[u8],
        caller: Caller,
        attempt: Attempt,
    ) -> Result<(), Error> {
        let acl = decode_acl(value)?;
        let attr = self.getattr(ino).await?.attr;
        let mut mode = attr.mode;
        if permissions::acl_clears_set_group_id(&attr, caller) {
            mode &= !libc::S_ISGID;
        }
        let change = mode_change(acl.apply_to_mode(mode));
        if acl.is_minimal() && !attr.xattrs.has_access_acl {
            // `cp -p` and `sed -i` set the mode of every file this way.
            let changed = self.change_attr(ino, change).await?;
            self.check_attempt(attempt, &changed.attr)?;
        } else {
            if mode != attr.mode {
                self.change_attr(ino, mode_change(mode)).await?;
            }
            self.store_xattr(ino, ACCESS_ACL_XATTR, value, XattrMode::Any, attempt)
                .await?;
            // An uncommitted chmod(2) must not undo the new mode.
            if let Some(inode) = self.inodes.get(ino)
                && inode.file().await?.is_dirty()
            {
                inode.set_attr_with_commit(change).await?;
            }
        }
        self.mount.kernel().invalidate_attr(ino);
        Ok(())
    }

    async fn store_xattr(
        &self,
        ino: InodeId,
        name: &[u8],
        value: &[u8],
        mode: XattrMode,
        attempt: Attempt,
    ) -> Result<(), Error> {
        if let Some(file) = self.new_file(ino).await? {
            file.setxattr(name, value, mode).boxed().await?;
            return Ok(());
        }
        let attr = self
            .client()
            .setxattr(ino, name, value, mode)
            .boxed()
            .await?;
        self.record_mutation(&attr);
        self.check_attempt(attempt, &attr)
    }

    /// Removes an extended attribute.
    pub async fn removexattr(
        &self,
        ino: InodeId,
        name: &[u8],
        caller: Caller,
    ) -> Result<(), Error> {
        let attempt = self.begin_attempt(ino, caller);
        xattr::check_writable(name)?;
        check_not_snapshot(ino)?;
        // `cp -a` removes the default ACL of every directory that it creates.
        if matches!(name, ACCESS_ACL_XATTR | DEFAULT_ACL_XATTR)
            && self.xattr_presence(ino).await?.excludes(name)
        {
            return Ok(());
        }
        if let Some(file) = self.new_file(ino).await? {
            file.removexattr(name).boxed().await?;
            return Ok(());
        }
        let attr = self.client().removexattr(ino, name).boxed().await?;
        self.record_mutation(&attr);
        self.check_attempt(attempt, &attr)
    }

    // Names

    /// Passes the attributes in the response to a mutation on to the open file, if there is one.
    fn record_mutation(&self, attr: &Attr) {
        if let Some(inode) = self.inodes.get(attr.ino) {
            inode.merge_attr(attr.clone());
        }
    }

    fn record_namespace_change(&self, change: &NamespaceChange) {
        for attr in [&change.attr].into_iter().chain(&change.replaced) {
            self.record_mutation(attr);
        }
    }

    /// Creates a directory.
    pub async fn mkdir(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        caller: Caller,
    ) -> Result<EntryReply, Error> {
        let client = self.client();
        let change = client
            .mkdir_with_umask(
                parent,
                name,
                mode & 0o7777,
                caller.umask,
                caller.uid,
                caller.gid,
            )
            .boxed()
            .await?;
        Ok(self.inodes.entry_reply(parent, name, change.attr))
    }

    /// Creates a symbolic link to `target`.
    pub async fn symlink(
        &self,
        parent: InodeId,
        name: &[u8],
        target: &[u8],
        caller: Caller,
    ) -> Result<EntryReply, Error> {
        let client = self.client();
        let change = client
            .symlink(parent, name, target, caller.uid, caller.gid)
            .boxed()
            .await?;
        Ok(self.inodes.entry_reply(parent, name, change.attr))
    }

    /// Creates a pipe, socket, device or empty file.
    pub async fn mknod(
        &self,
        parent: InodeId,
        name: &[u8],
        node: MknodOptions,
    ) -> Result<EntryReply, Error> {
        let change = self.client().mknod(parent, name, node).boxed().await?;
        Ok(self.inodes.entry_reply(parent, name, change.attr))
    }

    /// Adds a hard link. A private file is committed first.
    pub async fn link(
        &self,
        ino: InodeId,
        parent: InodeId,
        name: &[u8],
    ) -> Result<EntryReply, Error> {
        if let Some(inode) = self.inodes.get(ino)
            && (inode.is_new() || inode.is_being_rewritten())
        {
            if inode.link_unnamed(parent, name).await? {
                let attr = inode.file().await?.attr();
                return Ok(self
                    .inodes
                    .entry_reply(parent, name, attr)
                    .without_attr_ttl());
            }
            inode
                .commit(FileEvent::Sync, None, StalledCommit::Fail)
                .await?;
        }
        let change = self.client().link(ino, parent, name).boxed().await?;
        self.record_namespace_change(&change);
        let mut reply = self.inodes.entry_reply(parent, name, change.attr);
        self.inodes
            .prepare_unconditional_reply(&mut reply.attr)
            .await?;
        Ok(reply.without_attr_ttl())
    }

    /// Removes a name. The file stays usable through its open handles.
    pub async fn unlink(&self, parent: InodeId, name: &[u8], caller: Caller) -> Result<(), Error> {
        let uncommitted = self.uncommitted_file(parent, name).await?;
        cancellation::check()?;
        if let Some(inode) = uncommitted {
            if inode.unlink_new().await? {
                return Ok(());
            }
            cancellation::check()?;
        }
        let change = self
            .client()
            .unlink_as(parent, name, caller.uid)
            .boxed()
            .await?;
        self.record_namespace_change(&change);
        Ok(())
    }

    /// Removes an empty directory.
    pub async fn rmdir(&self, parent: InodeId, name: &[u8], caller: Caller) -> Result<(), Error> {
        cancellation::check()?;
        let change = self
            .client()
            .rmdir_as(parent, name, caller.uid)
            .boxed()
            .await?;
        self.record_namespace_change(&change);
        Ok(())
    }

    /// Renames atomically. `from` and `to` are `(directory, name)`. A private file is committed
    /// before it moves.
    pub async fn rename(
        &self,
        from: (InodeId, &[u8]),
        to: (InodeId, &[u8]),
        flags: RenameFlags,
        caller: Caller,
    ) -> Result<(), Error> {
        self.rename_races.forget(caller.pid);
        self.commit_before_move(from.0, from.1).await?;
        let target = if flags.exchange {
            self.commit_before_move(to.0, to.1).await?;
            None
        } else {
            self.uncommitted_file(to.0, to.1).await?
        };
        cancellation::check()?;
        self.mount.kernel().prepare_move(from, to);
        if flags.exchange {
            self.mount.kernel().prepare_move(to, from);
        }
        let change = self
            .client()
            .rename_as(from.0, from.1, to.0, to.1, flags, caller.uid)
            .boxed()
            .await?;
        self.record_namespace_change(&change);
        if change.attr.kind == FileKind::Directory {
            self.positions
                .lock()
                .record_rename(change.attr.ino, from.0, to.0);
        }
        if let Some(replaced) = target {
            replaced.unlink_new().await?;
        }
        Ok(())
    }

    /// Commits the file under `name` if it is private, so that its new name shows its new content.
    async fn commit_before_move(&self, dir: InodeId, name: &[u8]) -> Result<(), Error> {
        let mut moved = self.uncommitted_file(dir, name).await?;
        if moved.is_none() {
            let mut rewritten = self.inodes.all();
            rewritten.retain(|inode| inode.is_being_rewritten());
            if !rewritten.is_empty() {
                let attr = self.client().lookup(dir, name).boxed().await?;
                moved = rewritten.into_iter().find(|inode| inode.ino() == attr.ino);
            }
        }
        match moved {
            Some(inode) => {
                inode
                    .commit(FileEvent::Sync, None, StalledCommit::Fail)
                    .await
            }
            None => Ok(()),
        }
    }

    // Directories

    /// Opens a directory. Returns its handle.
    pub fn opendir(&self, ino: InodeId) -> Result<u64, Error> {
        self.mount.kernel().confirm_inode(ino);
        self.dirs.open(ino)
    }

    /// Passes the entries of the open directory `handle` to `sink`, starting at `offset`. `sink`
    /// returns `true` if it is full and did not take the entry.
    pub async fn readdir(
        &self,
        handle: u64,
        offset: u64,
        with_attrs: bool,
        sink: impl FnMut(ReaddirEntry<'_>) -> bool + Send,
    ) -> Result<(), Error> {
        self.dirs.read(handle, offset, with_attrs, sink).await
    }

    /// Waits for all logged changes, and reports their loss. Other changes of a directory are durable when
    /// they return.
    ///
    /// Only a sync of the mount's root acknowledges a loss. Otherwise any program that syncs its own files
    /// would take the error from the one that it concerns. It also waits until the data of failed files
    /// is in the trash.
    pub async fn fsyncdir(&self, dir: InodeId) -> Result<(), Error> {
        self.client().drain_log().await?;
        let is_root = dir == self.mount.options().root;
        if is_root {
            self.client().wait_for_salvage().await?;
        }
        let stalled = self.inodes.deferred().take_error();
        if is_root {
            self.client().acknowledge_log_failure()?;
        } else {
            self.client().check_log()?;
        }
        stalled
    }

    /// Closes a directory handle.
    pub fn releasedir(&self, handle: u64) {
        self.dirs.release(handle);
    }

    // Opening files

    /// Opens a regular file, with every commit that has finished on any mount (F5).
    ///
    /// # Errors
    /// ESTALE at a thread's first attempt to open an unlinked file. The kernel then resolves the
    /// path again, which leads to the file that has the name now, or through `/proc/self/fd` to the
    /// same file.
    pub async fn open(
        &self,
        ino: InodeId,
        mode: OpenMode,
        caller: Caller,
    ) -> Result<OpenReply, Error> {
        let attempt = self.begin_attempt(ino, caller);
        if mode.modifies() {
            check_not_snapshot(ino)?;
        }
        self.mount.kernel().confirm_inode(ino);
        self.file_prefetcher.wait_for(ino).await;
        let inode = self.fetch_inode(ino).await?;
        if inode.state() == FileState::Lost {
            return Err(Error::Stale(ino));
        }
        let file = inode.file().await?;
        if file.attr().nlink == 0
            && let Attempt::First { thread } = attempt
        {
            self.expect_retry(thread, ino);
            return Err(Error::Stale(ino));
        }
        if mode.modifies() {
            self.check_write_once(&file.attr())?;
        }
        let handle = self.files.allocate();
        if !mode.modifies() {
            // Before the kernel is told the size, which must belong to the version that is read.
            inode
                .fresh_readers()
                .add(handle, CallingThread::new(caller.pid));
        }
        if !mode.truncates() {
            inode.update_kernel_for_open(file).await;
        }
        self.add_handle(&inode, handle, mode, Origin::Unchanged, caller)
            .await
    }

    /// Returns the open inode of a regular file, with every commit of other mounts.
    async fn fetch_inode(&self, ino: InodeId) -> Result<Arc<OpenInode>, Error> {
        let inode = match self.inodes.get(ino) {
            Some(inode) => inode,
            None => {
                let file = self.client().open_file(ino).boxed().await?;
                let inode = self.inodes.register(&file, FileState::Clean);
                // A concurrent call may have registered an older state first.
                if inode.file().await?.update_attr(&file.attr()) {
                    return Ok(inode);
                }
                inode
            }
        };
        inode.ensure_current().await?;
        Ok(inode)
    }

    /// Creates and opens a regular file, or opens the one that has the name.
    ///
    /// # Errors
    /// The kernel checks no permissions after this call. If another mount has just created the file
    /// and its mode may deny the access, the call fails with ESTALE, so that the kernel looks the
    /// name up and decides. If that file is not committed yet, other users than its owner get EACCES.
    pub async fn create(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        open: OpenMode,
        caller: Caller,
    ) -> Result<(EntryReply, OpenReply), Error> {
        if let Some(inode) = self.uncommitted_file(parent, name).await? {
            if open.is_exclusive() {
                return Err(Error::AlreadyExists);
            }
            return self
                .open_existing(&inode.file().await?.attr(), open, caller)
                .await;
        }
        let new = NewFile {
            mode: mode & 0o7777,
            umask: caller.umask,
            uid: caller.uid,
            gid: caller.gid,
            exclusive: open.is_exclusive(),
        };
        let file = match self.client().create_file(parent, name, new).boxed().await? {
            CreateOutcome::Created(file) => file,
            CreateOutcome::Joined(file) => {
                // The reservation lacks later changes of the mode, so it grants others no access.
                let attr = file.attr();
                let is_trusted = caller.uid == 0 || caller.uid == attr.uid;
                if !is_trusted || !permissions::may_open(&attr, open, caller) {
                    return Err(Error::AccessDenied);
                }
                if open.modifies() {
                    self.check_write_once(&attr)?;
                }
                file
            }
            CreateOutcome::Exists(attr) => return self.open_existing(&attr, open, caller).await,
        };
        let state = match self.visibility(&file.attr(), open) {
            Visibility::Commit => FileState::Private,
            Visibility::Live => FileState::Shared,
        };
        let inode = self.inodes.register(&file, state);
        self.inodes
            .uncommitted_names()
            .insert(parent, name, file.ino());
        let opened = self
            .add_handle(&inode, self.files.allocate(), open, Origin::Emptied, caller)
            .await?;
        Ok((self.inodes.entry_reply(parent, name, file.attr()), opened))
    }

    /// Opens the inode that [`Self::create`] has found under its name.
    async fn open_existing(
        &self,
        attr: &Attr,
        mode: OpenMode,
        caller: Caller,
    ) -> Result<(EntryReply, OpenReply), Error> {
        if attr.kind != FileKind::File || !permissions::may_open(attr, mode, caller) {
            return Err(Error::Stale(attr.ino));
        }
        if mode.modifies() {
            self.check_write_once(attr)?;
        }
        let inode = self.fetch_inode(attr.ino).await?;
        let file = inode.file().await?;
        if !mode.truncates() {
            inode.update_kernel_for_open(file).await;
        }
        let opened = self
            .add_handle(
                &inode,
                self.files.allocate(),
                mode,
                Origin::Unchanged,
                caller,
            )
            .await?;
        let attr = inode.attr_reply(file.attr()).attr;
        Ok((EntryReply::uncached(attr), opened))
    }

    /// Creates and opens a file without a name (`O_TMPFILE`). The reply shows one link, which the
    /// kernel subtracts.
    pub async fn tmpfile(
        &self,
        parent: InodeId,
        mode: u32,
        open: OpenMode,
        caller: Caller,
    ) -> Result<(EntryReply, OpenReply), Error> {
        let dir = self.getattr(parent).await?.attr;
        let default_acl = match self.getxattr(parent, DEFAULT_ACL_XATTR).boxed().await {
            Ok(value) => Some(decode_acl(&value)?),
            Err(error) if error.errno() == libc::ENODATA => None,
            Err(error) => return Err(error),
        };
        let initial = InitialPermissions::new(mode & 0o7777, caller.umask, default_acl.as_ref());
        let new = NewFile {
            mode: initial.mode,
            umask: 0,
            uid: caller.uid,
            gid: if dir.mode & libc::S_ISGID == 0 {
                caller.gid
            } else {
                dir.gid
            },
            exclusive: true,
        };
        let file = self.client().create_unnamed(&dir, new).boxed().await?;
        // No other mount can append to this file, so its appends can be positional. That avoids
        // implicit commits, after which it could not be linked.
        file.replace_content().boxed().await?;
        if let Some(acl) = initial.access_acl {
            file.setxattr(ACCESS_ACL_XATTR, &acl.encode(), XattrMode::Any)
                .boxed()
                .await?;
        }
        let inode = self.inodes.register(&file, FileState::Unnamed);
        let opened = self
            .add_handle(&inode, self.files.allocate(), open, Origin::Emptied, caller)
            .await?;
        let attr = Attr {
            nlink: 1,
            ..file.attr()
        };
        Ok((EntryReply::uncached(attr), opened))
    }

    /// Whether a file that is created or truncated with `mode` starts private or shared (F3).
    fn visibility(&self, attr: &Attr, mode: OpenMode) -> Visibility {
        if self.mount.is_write_once(attr) {
            Visibility::Commit
        } else if mode.appends() {
            Visibility::Live
        } else {
            self.mount.options().visibility
        }
    }

    /// Adds a handle to `inode`, and applies `O_TRUNC`. `origin` says whether the file is new.
    async fn add_handle(
        &self,
        inode: &Arc<OpenInode>,
        handle: u64,
        mode: OpenMode,
        mut origin: Origin,
        caller: Caller,
    ) -> Result<OpenReply, Error> {
        let attr = inode.file().await?.attr();
        if mode.modifies() && !self.mount.scope().is_unrestricted() {
            permissions::check_scope_allows_write(self.mount.scope(), &attr)?;
        }
        // For `O_RDONLY | O_TRUNC`, the kernel checks for a running program only after this call.
        if mode.truncates() && !mode.writes() && self.is_executing(inode.ino()) {
            return Err(Error::TextBusy);
        }
        if mode.truncates() {
            if origin == Origin::Unchanged && caller.uid != 0 {
                self.clear_set_id(inode.ino(), caller).await?;
            }
            origin = Origin::Emptied;
        }
        let access = Access::of(mode, origin);
        inode.add_handle(handle, access)?;
        let begin_content = async {
            // A new file is replaced too, because another mount that shares it may commit first.
            if mode.truncates() {
                inode.replace(self.visibility(&attr, mode)).await?;
            }
            if origin == Origin::Emptied && self.mount.options().visibility == Visibility::Live {
                // This event leaves a write-once file private, and a file without a name uncommitted.
                let commit = inode.commit(FileEvent::SyncShared, Some(handle), StalledCommit::Fail);
                commit.boxed().await?;
            }
            Ok::<(), Error>(())
        };
        if let Err(error) = begin_content.await {
            inode.remove_handle(handle);
            return Err(error);
        }
        let (caching, page_epoch) = inode.cache_mode();
        let open = FileHandle {
            inode: Arc::clone(inode),
            access,
            origin,
            executes: mode.executes(),
            opener: caller.pid,
            reader: OnceLock::new(),
            page_epoch,
            _grant_keeper: (access != Access::Read).then(|| self.client().keep_space_for(&attr)),
        };
        self.files.insert(handle, open);
        failpoint::hit(Failpoint::HandleRecorded);
        Ok(OpenReply {
            handle,
            caching,
            needs_flush: access != Access::Read,
        })
    }

    /// Whether a program on this mount is running from the file.
    fn is_executing(&self, ino: InodeId) -> bool {
        self.files
            .all()
            .iter()
            .any(|open| open.executes && open.inode.ino() == ino)
    }

    /// Rejects a modification of an existing file that is write-once (F7).
    fn check_write_once(&self, attr: &Attr) -> Result<(), Error> {
        if !self.mount.is_write_once(attr) {
            return Ok(());
        }
        if self.logged_rejections.lock().put(attr.ino, ()).is_none() {
            let (cause, remedy) = if attr.write_once {
                ("the write-once policy", "change it with `dfsctl policy`")
            } else {
                ("-o write_once", "mount without write_once")
            };
            tracing::warn!(
                ino = attr.ino.0,
                "rejected a write to an existing file with EPERM because of {cause}; \
                 write a new file and rename it over the old one, or {remedy}"
            );
        }
        Err(Error::WriteOnce)
    }

    // Reading and writing

    /// Resolves a handle that the kernel has sent.
    fn handle(&self, handle: u64) -> Result<Arc<FileHandle>, Error> {
        let open = self.files.get(handle)?;
        open.inode.confirm_pages(open.page_epoch);
        Ok(open)
    }

    fn writable(&self, handle: u64) -> Result<Arc<FileHandle>, Error> {
        let open = self.handle(handle)?;
        if open.access == Access::Read {
            return Err(Error::NotWritable);
        }
        Ok(open)
    }

    /// The content of a handle's file, for reading.
    async fn readable<'a>(
        &self,
        handle: u64,
        open: &'a FileHandle,
    ) -> Result<&'a ClusterFile, Error> {
        let file = open.inode.file().await?;
        open.inode.check_failure();
        open.inode.report(handle, Syscall::Read)?;
        match open.inode.state() {
            FileState::Failed | FileState::Lost if !file.is_created() => Err(Error::DataLost),
            _ => Ok(file),
        }
    }

    /// Reads up to `len` bytes; fewer only at the end of the file.
    pub async fn read(&self, handle: u64, offset: u64, len: usize) -> Result<Vec<Bytes>, Error> {
        let open = self.handle(handle)?;
        let outcome = self.read_content(handle, &open, offset, len).await;
        // Fetching a layout may have revealed a commit of another mount.
        open.inode.invalidate_stale_pages();
        outcome
    }

    async fn read_content(
        &self,
        handle: u64,
        open: &FileHandle,
        offset: u64,
        len: usize,
    ) -> Result<Vec<Bytes>, Error> {
        let file = self.readable(handle, open).await?;
        if file.size() <= FileLayout::PREFETCH_BYTES_MAX {
            let prefetcher = &self.file_prefetcher;
            if open.reader.get().is_none() {
                prefetcher.record_read(file.ino(), open.opener);
            }
            prefetcher.wait_for(file.ino()).await;
        }
        let reader = open.reader.get_or_init(|| file.reader());
        Ok(reader.read_at(offset, len).await?)
    }

    /// Like [`Self::read`], for the kernel's page cache.
    ///
    /// # Errors
    /// EINTR if the kernel might take the bytes beyond the end of the file for zeros. It then
    /// repeats the request.
    pub async fn read_pages(
        &self,
        handle: u64,
        offset: u64,
        len: usize,
        caller: Caller,
    ) -> Result<Vec<Bytes>, Error> {
        let open = self.handle(handle)?;
        let mut outcome = self.read_content(handle, &open, offset, len).await;
        if let Ok(pieces) = &outcome {
            let read: usize = pieces.iter().map(Bytes::len).sum();
            if read < len {
                let range = offset..offset.saturating_add(len as u64);
                let end = offset + read as u64;
                let verdict = open.inode.permit_short_read(handle, range, end, caller);
                outcome = verdict.await.and(outcome);
            }
        }
        // Only after the verdict: an invalidation that overtook it would make this request look older than
        // the last invalidation. It would be rejected, and the kernel does not repeat a partly written page.
        open.inode.invalidate_stale_pages();
        outcome
    }

    /// Finds the next data or hole at or after `offset`, in whole blocks.
    pub async fn seek(&self, handle: u64, offset: u64, target: Seek) -> Result<u64, Error> {
        let open = self.handle(handle)?;
        let file = self.readable(handle, &open).await?;
        crate::file::holes::seek(file, offset, target)
            .boxed()
            .await?
            .ok_or(Error::SeekOutOfRange)
    }

    /// Like [`Self::write`] if that needs no waiting. Otherwise returns `None` and writes nothing.
    pub fn try_write(
        &self,
        handle: u64,
        offset: WriteOffset,
        data: &[u8],
    ) -> Option<Result<(), Error>> {
        // The client applies a write of this size entirely or not at all.
        if data.len() > WRITE_BYTES_MAX as usize {
            return None;
        }
        self.write(handle, offset, data).now_or_never()
    }

    /// Writes all of `data`.
    pub async fn write(&self, handle: u64, offset: WriteOffset, data: &[u8]) -> Result<(), Error> {
        let open = self.writable(handle)?;
        let outcome = Self::write_inode(&open.inode, handle, offset, data).await;
        if let Err(error) = &outcome {
            open.inode.drop_rejected_write();
            if matches!(offset, WriteOffset::Mapped(_)) && error.errno() == libc::ENOSPC {
                // The program may have exited long ago.
                tracing::warn!(ino = open.inode.ino().0, %error, "cannot write back a mapped page");
                self.inodes.deferred().record_error(error);
            }
        }
        outcome
    }

    async fn write_inode(
        inode: &Arc<OpenInode>,
        handle: u64,
        offset: WriteOffset,
        data: &[u8],
    ) -> Result<(), Error> {
        let on_behalf_of = match offset {
            // The kernel does not say whose mapping has dirtied the page.
            WriteOffset::Mapped(_) if inode.has_fenced_writer() => {
                return Err(dfs_client::Error::LockLost { ino: inode.ino() }.into());
            }
            WriteOffset::Mapped(_) if inode.has_working_writer() => None,
            _ => Some(handle),
        };
        let change = inode.begin_write(on_behalf_of).await?;
        let file = change.file();
        let outcome = match offset {
            WriteOffset::At(offset) => file.write_at(offset, data).await,
            WriteOffset::Mapped(offset) => file.write_back_at(offset, data).await,
            WriteOffset::End { expected } => {
                let expected_end = expected.saturating_add(data.len() as u64);
                // The kernel splits a write(2) at the request size limit and after a page that it
                // has only partly filled.
                let is_full = data.len() == WRITE_BYTES_MAX as usize;
                let end = if is_full || expected_end.is_multiple_of(PAGE_BYTES) {
                    AppendEnd::MayContinue
                } else {
                    AppendEnd::Complete
                };
                let outcome = file.append(data, end).await;
                if file.size() != expected_end {
                    inode.mark_pages_stale();
                    inode.record_kernel_size(expected_end);
                }
                outcome
            }
        };
        change.finish(outcome)?;
        if let WriteOffset::At(start) | WriteOffset::End { expected: start } = offset {
            let end = start.saturating_add(data.len() as u64);
            let pages_end = end.div_ceil(PAGE_BYTES).saturating_mul(PAGE_BYTES);
            inode.record_written_pages(start - start % PAGE_BYTES..pages_end);
        }
        Ok(())
    }

    /// Records that a write through `handle` was rejected without reaching this file system, so
    /// that fsync(2) and close(2) fail too.
    pub fn fail_handle(&self, handle: u64, error: &Error) {
        if let Ok(open) = self.files.get(handle) {
            open.inode.fail_handle(handle, error);
        }
    }

    /// Extends a file, or fills a range with zeros. No space is reserved, but an extension fails if the
    /// quota has no room for it, because programs rely on that before they map a file.
    pub async fn allocate(
        &self,
        handle: u64,
        offset: u64,
        len: u64,
        mode: FallocateMode,
        caller: Caller,
    ) -> Result<(), Error> {
        let open = self.writable(handle)?;
        let end = offset.checked_add(len).filter(|end| *end <= FILE_SIZE_MAX);
        let end = end.ok_or(Error::FileTooLarge)?;
        if mode == FallocateMode::Extend {
            let file = open.inode.file().await?;
            file.check_quota(offset..end).boxed().await?;
        }
        open.inode.prepare_layout_change().await?;
        let change = self
            .begin_unprivileged_write(&open.inode, Some(handle), caller)
            .await?;
        let mut outcome = Ok(());
        if matches!(mode, FallocateMode::Punch | FallocateMode::Zero) {
            outcome = change.file().punch_hole(offset, len).await;
        }
        if outcome.is_ok() && matches!(mode, FallocateMode::Extend | FallocateMode::Zero) {
            outcome = change.file().extend(end).await;
        }
        change.finish(outcome)?;
        open.inode.commit_layout_change(handle).await
    }

    /// Clones a range from one open file to another; `from` and `to` are `(handle, offset)`.
    /// Returns the number of bytes, which is less than `len` only at the end of the source.
    ///
    /// # Errors
    /// EOPNOTSUPP if the source has uncommitted changes. The kernel then reads and writes the data.
    pub async fn copy_range(
        &self,
        from: (u64, u64),
        to: (u64, u64),
        len: u64,
        caller: Caller,
    ) -> Result<u64, Error> {
        const DIRTY_SOURCE: Error = Error::Unsupported("cloning uncommitted data");
        let source = self.handle(from.0)?;
        let target = self.writable(to.0)?;
        let source = self.readable(from.0, &source).await?;
        if source.is_dirty() {
            return Err(DIRTY_SOURCE);
        }
        if len == 0 || from.1 >= source.size() {
            return Ok(0);
        }
        let change = self
            .begin_unprivileged_write(&target.inode, Some(to.0), caller)
            .await?;
        let outcome = change
            .file()
            .copy_from(source, from.1, to.1, len)
            .boxed()
            .await;
        change.finish(outcome)?.ok_or(DIRTY_SOURCE)
    }

    // Committing and closing

    /// Applies `event` for a call through `handle`, and reports the handle's sticky error.
    async fn commit_and_report(
        &self,
        handle: u64,
        open: &FileHandle,
        event: FileEvent,
        call: Syscall,
    ) -> Result<(), Error> {
        let inode = &open.inode;
        inode.check_failure();
        let outcome = if inode.is_broken(handle) {
            Ok(())
        } else {
            inode.commit(event, Some(handle), StalledCommit::Fail).await
        };
        inode.report(handle, call).and(outcome)?;
        // A program that is told of success may remove what it has copied.
        Ok(self.client().check_log()?)
    }

    /// Handles the close of one descriptor: commits the file if `handle` is a writer (F2), then
    /// releases the record locks of `lock_owner`.
    pub async fn flush(&self, handle: u64, lock_owner: u64, caller: Caller) -> Result<(), Error> {
        let open = self.handle(handle)?;
        let ino = open.inode.ino();
        let mut outcome = Ok(());
        if open.access != Access::Read {
            let event = if open.inode.is_write_once() && procfs::is_killed(caller.pid) {
                FileEvent::Kill
            } else {
                FileEvent::Close
            };
            outcome = self
                .commit_and_report(handle, &open, event, Syscall::Close)
                .await;
        }
        if self.locks.has_owner((ino, LockClass::Record, lock_owner)) {
            let committed = self
                .commit_for_unlock(handle, &open, FileEvent::SyncShared)
                .await;
            self.locks
                .unlock(ino, locks::whole_file(LockClass::Record, lock_owner))
                .boxed()
                .await;
            outcome = outcome.and(committed);
        }
        outcome
    }

    /// Commits all dirty data of the file, whichever handle wrote it, after all logged changes.
    /// Afterwards the caller sees every commit that had finished on any mount before the call (F5).
    pub async fn fsync(&self, handle: u64) -> Result<(), Error> {
        let open = self.handle(handle)?;
        let inode = &open.inode;
        self.client().drain_log().await?;
        let is_refreshed_by_commit = inode.has_unsent_changes();
        let outcome = self
            .commit_and_report(handle, &open, FileEvent::Sync, Syscall::Fsync)
            .await;
        outcome.and(self.inodes.deferred().take_error())?;
        if !is_refreshed_by_commit {
            inode.ensure_current().await?;
        }
        inode.update_kernel().await
    }

    /// Commits the log and all shared files, and reports the errors of deferred changes.
    pub async fn syncfs(&self) -> Result<(), Error> {
        self.client().drain_log().await?;
        let outcome = self.commit_open_files(FileEvent::SyncShared).await;
        outcome.and(self.fsyncdir(self.mount.options().root).await)
    }

    /// Applies `event` to every open file, and returns the first error.
    async fn commit_open_files(&self, event: FileEvent) -> Result<(), Error> {
        let mut commits = Vec::new();
        for inode in self.inodes.all() {
            commits.push(async move { inode.commit(event, None, StalledCommit::Keep).await });
        }
        let outcomes: Vec<_> = stream::iter(commits).buffered(COMMITS_MAX).collect().await;
        outcomes.into_iter().collect()
    }

    /// Closes a handle and releases its locks. The last writer commits what was written back from
    /// shared mappings after its descriptors were closed.
    pub async fn release(&self, handle: u64) {
        match self.files.remove(handle) {
            Some(open) => {
                open.inode.confirm_pages(open.page_epoch);
                self.close_handle(handle, &open).await;
            }
            // The previous server may have died between closing the handle and unlocking.
            None => self.locks.release_handle(handle).boxed().await,
        }
    }

    /// Closes a handle that no process received because its request was cancelled. If it created or
    /// truncated the file, that is undone.
    pub async fn release_orphan_handle(&self, handle: u64) {
        let Some(open) = self.files.remove(handle) else {
            return;
        };
        let inode = &open.inode;
        let is_unused = matches!(inode.state(), FileState::Private | FileState::Shared)
            && inode.handle_count() == 1;
        if open.origin == Origin::Emptied && is_unused {
            inode.discard();
        }
        self.close_handle(handle, &open).await;
        inode.invalidate_stale_pages();
    }

    async fn close_handle(&self, handle: u64, open: &FileHandle) {
        let inode = &open.inode;
        let _closing = self.locks.begin_close(handle, inode.ino());
        let mut outcome = Ok(());
        if inode.remove_handle(handle) {
            outcome = inode
                .commit(FileEvent::Release, None, StalledCommit::Keep)
                .await;
        }
        if self.locks.has_handle(handle) {
            let drained = self.client().drain_log().await.map_err(Error::from);
            let committed = inode
                .commit(FileEvent::SyncShared, None, StalledCommit::Keep)
                .await;
            outcome = outcome.and(drained).and(committed);
            self.locks.release_handle(handle).boxed().await;
        }
        if let Err(error) = outcome {
            tracing::warn!(ino = inode.ino().0, %error, "cannot commit a file at its last close");
        }
    }

    // Locks

    /// Acquires a lock through `handle`. A blocking request ends when the lock is free or
    /// `cancelled` is set. Afterwards the caller sees the names, attributes and data left by the
    /// previous holder (F5).
    pub async fn lock(
        &self,
        handle: u64,
        ino: InodeId,
        request: LockRequest,
        wait: LockWait,
        cancelled: &AtomicBool,
    ) -> Result<(), Error> {
        // Directories are locked by the kernel, so every handle here is a file's.
        let open = self.handle(handle)?;
        open.inode.check_failure();
        open.inode.report(handle, Syscall::Lock)?;
        // A lock survives a crash of this process, but a name reservation does not. Another mount
        // could then create the name again and lock a different inode.
        if open.access != Access::Read && open.inode.is_new() {
            open.inode
                .commit(FileEvent::Sync, Some(handle), StalledCommit::Fail)
                .await?;
        }
        let client = self.client();
        if request.kind == LockMode::Shared && client.locks().has_exclusive_lock(ino, request) {
            self.commit_for_unlock(handle, &open, unlock_event(&open))
                .await?;
        }
        let grant = self
            .locks
            .lock(handle, ino, request, wait, cancelled)
            .boxed()
            .await?;
        // On failure the lock stays until unlock or close, because the owner may have held part of
        // the range before.
        let inode = &open.inode;
        if inode.state() == FileState::Unnamed {
            return Ok(());
        }
        inode.revalidate(grant.attr).await?;
        inode.update_kernel().await
    }

    /// Returns a lock that conflicts with `request`.
    pub async fn test_lock(
        &self,
        ino: InodeId,
        request: LockRequest,
    ) -> Result<Option<Lock>, Error> {
        self.locks.test(ino, request).boxed().await
    }

    /// Commits the file, and releases the owner's locks in the range of `request` even if that
    /// fails.
    pub async fn unlock(
        &self,
        handle: u64,
        ino: InodeId,
        request: LockRequest,
    ) -> Result<(), Error> {
        let outcome = match self.handle(handle) {
            Ok(open) => {
                self.commit_for_unlock(handle, &open, unlock_event(&open))
                    .await
            }
            Err(error) => Err(error),
        };
        self.locks.unlock(ino, request).boxed().await;
        outcome
    }

    /// Commits what the next holder of a lock must see. Sticky errors are left for fsync(2) and
    /// close(2), because few applications check the result of an unlock.
    async fn commit_for_unlock(
        &self,
        handle: u64,
        open: &FileHandle,
        event: FileEvent,
    ) -> Result<(), Error> {
        self.client().drain_log().await?;
        open.inode
            .commit(event, Some(handle), StalledCommit::Fail)
            .await
    }

    // Takeover

    /// Commits every dirty file before another process takes over the mount. No operation may be in
    /// progress. If the cluster is unreachable, the files stay dirty.
    ///
    /// # Errors
    /// EBUSY if a file without a name would be lost.
    pub async fn commit_all(&self) -> Result<(), Error> {
        for inode in self.inodes.all() {
            if inode.state() == FileState::Unnamed {
                return Err(Error::UnlinkedFileOpen(inode.ino()));
            }
        }
        self.client().drain_log().await?;
        self.commit_open_files(FileEvent::Sync).await?;
        self.client().wait_for_salvage().await?;
        self.inodes.deferred().peek_error()
    }

    /// Checkpoints the name indexes of all open directories for as long as the returned entries
    /// live. No operation may be in progress.
    pub async fn checkpoint_listings(&self) -> Result<Vec<CheckpointEntry>, Error> {
        self.dirs.checkpoint_listings().await
    }

    /// Restores the open files, directories and lock owners of the previous server from its
    /// checkpoint records. New handles are numbered from `first`. `clean_shutdown` says whether
    /// that server exited for an upgrade instead of crashing.
    pub fn inherit(&self, records: InheritedRecords, first: u64, clean_shutdown: bool) {
        let records = takeover::decode_all(records);
        self.files.continue_at(first);
        self.dirs.continue_at(first);
        // A process that died may have recorded only some of the names.
        let mut indexes = if clean_shutdown {
            dir::name_indexes(&records)
        } else {
            BTreeMap::new()
        };
        let mut inodes = BTreeMap::new();
        let mut handles = Vec::new();
        for (record, entry) in records {
            match record {
                CheckpointRecord::Inode {
                    ino,
                    is_dirty,
                    size_max,
                } => drop(inodes.insert(ino, (is_dirty, size_max, entry))),
                CheckpointRecord::Handle {
                    handle,
                    ino,
                    access,
                    unreported,
                } => {
                    handles.push((
                        handle,
                        ino,
                        Descriptor::inherited(access, unreported),
                        entry,
                    ));
                }
                CheckpointRecord::Lock { handle, owner } => {
                    self.locks.inherit(handle, owner, entry)
                }
                CheckpointRecord::Directory { handle, ino } => {
                    let index = indexes.remove(&handle).unwrap_or_default();
                    self.dirs.inherit(handle, ino, index, entry);
                }
                CheckpointRecord::Deferred { is_at_risk: true } => {
                    tracing::warn!(error = %dfs_client::Error::LogLost, "write-behind has failed");
                    self.client().inherit_log_failure();
                    self.inodes.deferred().on_dirty();
                }
                CheckpointRecord::Names { .. }
                | CheckpointRecord::Deferred { is_at_risk: false } => {}
                CheckpointRecord::Root { ino, last } => {
                    self.statfs_cache.inherit_root(last.directory(ino), entry);
                }
                CheckpointRecord::Space(space) => self.statfs_cache.inherit_space(space, entry),
            }
        }
        for (handle, ino, mut descriptor, entry) in handles {
            let mut state = FileState::Clean;
            if inodes.get(&ino).is_some_and(|(is_dirty, ..)| *is_dirty) {
                descriptor.fail(&Error::DataLost);
                state = FileState::Lost;
            }
            let open = FileHandle {
                inode: self.inodes.inherit(ino, state),
                access: descriptor.access(),
                origin: Origin::Unchanged,
                executes: false,
                opener: 0,
                reader: OnceLock::new(),
                page_epoch: 0,
                // The subvolume is unknown until the file is used.
                _grant_keeper: None,
            };
            open.inode.inherit_handle(handle, descriptor, entry);
            self.files.insert(handle, open);
        }
        // Last, because until now these records were the only evidence of lost data.
        for (ino, (is_dirty, size_max, entry)) in inodes {
            let inode = self.inodes.get(ino);
            if is_dirty {
                tracing::warn!(
                    ino = ino.0,
                    "uncommitted data was lost with the previous server"
                );
            }
            if let Some(inode) = inode {
                inode.inherit_checkpoint(entry, size_max);
            }
        }
    }

    /// Invalidates the open files that the kernel has cached under a previous server. Its dentries and
    /// other attributes expire with the term of that server, for which other mounts wait.
    pub fn invalidate_after_takeover(&self) {
        for inode in self.inodes.all() {
            self.mount.kernel().invalidate_attr(inode.ino());
            inode.invalidate_stale_pages();
        }
    }
}

impl Drop for FileSystem {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Rejects a change of an inode in a snapshot that would not reach the leader at once.
fn check_not_snapshot(ino: InodeId) -> Result<(), Error> {
    if ino.is_snapshot() {
        return Err(Error::ReadOnlySnapshot);
    }
    Ok(())
}

fn mode_change(mode: u32) -> SetAttr {
    SetAttr {
        mode: Some(mode),
        ..SetAttr::default()
    }
}

fn decode_acl(value: &[u8]) -> Result<PosixAcl, Error> {
    PosixAcl::decode(value).map_err(|code| match code {
        ErrorCode::NoSpace => Error::AclTooLarge,
        _ => Error::InvalidArgument("access control list"),
    })
}

/// The event for an unlock through `open`. A reader never publishes a private file.
fn unlock_event(open: &FileHandle) -> FileEvent {
    match open.access {
        Access::Read => FileEvent::SyncShared,
        Access::Write | Access::Append => FileEvent::Sync,
    }
}
