//! [`FileSystem`]: the public interface of one mount.
//!
//! `FileSystem` creates the components, starts their background tasks, and passes each operation on
//! to the component that implements it:
//!
//! | component | operations |
//! |---|---|
//! | [`NameResolver`] | lookup |
//! | [`NamespaceEditor`] | mkdir, symlink, mknod, link, unlink, rmdir, rename |
//! | [`InodeAttributes`] | getattr, setattr, statfs |
//! | [`ExtendedAttributes`] | getxattr, listxattr, setxattr, removexattr |
//! | [`FileOpener`] | open, create, tmpfile |
//! | [`FileIo`] | read, write, seek, truncate, fallocate, copy_file_range |
//! | [`FileSynchronizer`] | flush, fsync, release |
//! | [`FileLocker`] | lock, unlock |
//! | [`OpenDirs`] | opendir, readdir, releasedir |
//!
//! The future of an RPC takes several kilobytes. The components box it, so that the future of an
//! operation stays small and is cheap to move when the operation needs no RPC.

mod attributes;
mod extended_attributes;
mod file_io;
mod file_locker;
mod file_opener;
mod file_synchronizer;
mod name_resolver;
mod namespace_editor;

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use bytes::Bytes;
use dfs_client::{
    CacheStatus, Client, LockRequest, LogObserver as _, MknodOptions, RenameFlags, Seek,
};
use dfs_lease::DentryName;
use dfs_os::record_file::InheritedRecords;
use dfs_types::{Attr, InodeId, SetAttr, lock::Lock};
use futures::FutureExt as _;

use self::{
    attributes::InodeAttributes, extended_attributes::ExtendedAttributes, file_io::FileIo,
    file_locker::FileLocker, file_opener::FileOpener, file_synchronizer::FileSynchronizer,
    name_resolver::NameResolver, namespace_editor::NamespaceEditor,
};
use crate::{
    context::MountContext,
    dir::{self, OpenDirs, ReaddirEntry},
    error::Error,
    file::{
        descriptor::Descriptor,
        file_state::FileState,
        inode_table::OpenInodes,
        locks::LockWait,
        open_files::{FileHandle, OpenFiles},
        refresh,
    },
    kernel::{KernelCache, numbering::InodeNumbering},
    permissions::check_not_snapshot,
    recalls,
    scan::FilePrefetcher,
    takeover::{self, CheckpointEntry, CheckpointLog, CheckpointRecord},
    types::{
        AttrReply, Caller, CommitStats, EntryReply, FallocateMode, FileSystemSpace, MountOptions,
        OpenMode, OpenReply, WriteOffset,
    },
    xattr::XattrSetMode,
};

/// Pause before [`FileSystem::shutdown`] waits for the remaining commits again.
const SHUTDOWN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// One mount of a cluster.
///
/// Methods are named after the system calls that they implement, and fail with an [`Error`] that
/// carries the errno. Names are byte strings without `/`; offsets and sizes are in bytes. The
/// caller must do what the kernel does for a FUSE file system: check permissions, and never change
/// one name in two concurrent calls.
///
/// The codes F1 to F8 refer to the rules in `docs/semantics.md`. A *hidden* file has been created
/// or truncated by open(2), and other mounts do not see that until the file is complete (F3).
///
/// A *commit* makes the changes of a file durable and visible to other mounts. With the mount
/// option `write_behind`, changes first wait in the client's *write-behind log* after their system
/// calls have returned. The *previous server* is the process that served the mount before a crash
/// or an upgrade.
///
/// # Cancel safety
/// Dropping the future of an operation that opens, closes or locks a file can leak the handle or
/// lock. Run such operations to completion, inside a [`crate::cancellation::scope`].
pub struct FileSystem {
    resolver: NameResolver,
    namespace: NamespaceEditor,
    opener: FileOpener,
    io: FileIo,
    synchronizer: FileSynchronizer,
    locker: Arc<FileLocker>,
    xattrs: Arc<ExtendedAttributes>,
    attributes: Arc<InodeAttributes>,

    // Shared with the components above.
    mount: Arc<MountContext>,
    inodes: Arc<OpenInodes>,
    files: Arc<OpenFiles>,
    dirs: Arc<OpenDirs>,

    /// Keeps an S3 gateway from removing the mounted directory once it is empty.
    _root_pin: Option<dfs_client::PinGuard>,
}

impl FileSystem {
    /// Creates a file system on `client`. Open handles are recorded in `log`, so that another
    /// process can take over with [`Self::inherit`].
    pub fn new(client: Client, options: MountOptions, log: CheckpointLog) -> Arc<Self> {
        client.enable_salvage();
        let root_pin = (options.root != InodeId::ROOT).then(|| client.pin_inode(options.root));
        let mount = Arc::new(MountContext::new(client, options));
        let inodes = Arc::new(OpenInodes::new(mount.clone(), log.clone()));
        let files = Arc::new(OpenFiles::new());
        let prefetcher = Arc::new(FilePrefetcher::new(mount.clone()));
        let dirs = Arc::new(OpenDirs::new(
            mount.clone(),
            inodes.clone(),
            prefetcher.clone(),
            log.clone(),
        ));
        let attributes = Arc::new(InodeAttributes::new(
            mount.clone(),
            inodes.clone(),
            dirs.clone(),
            log.clone(),
        ));
        let xattrs = Arc::new(ExtendedAttributes::new(
            mount.clone(),
            inodes.clone(),
            dirs.clone(),
            attributes.clone(),
        ));
        let locker = Arc::new(FileLocker::new(
            mount.clone(),
            inodes.clone(),
            files.clone(),
            log,
        ));
        Arc::new(Self {
            resolver: NameResolver::new(
                mount.clone(),
                inodes.clone(),
                attributes.clone(),
                prefetcher.clone(),
            ),
            namespace: NamespaceEditor::new(mount.clone(), inodes.clone()),
            opener: FileOpener::new(
                mount.clone(),
                inodes.clone(),
                files.clone(),
                attributes.clone(),
                xattrs.clone(),
                prefetcher.clone(),
            ),
            io: FileIo::new(
                inodes.clone(),
                files.clone(),
                attributes.clone(),
                prefetcher,
            ),
            synchronizer: FileSynchronizer::new(
                mount.clone(),
                inodes.clone(),
                files.clone(),
                locker.clone(),
            ),
            locker,
            xattrs,
            attributes,
            mount,
            inodes,
            files,
            dirs,
            _root_pin: root_pin,
        })
    }

    /// Connects the kernel's caches. Only the first call has an effect.
    pub fn connect(&self, kernel: Box<dyn KernelCache>) {
        self.mount.kernel().connect(kernel);
    }

    /// Starts the metadata cache and the background tasks: the leader's cache invalidations
    /// (recalls), refreshes, background commits and write-behind. Call it once, after
    /// [`Self::connect`] and [`Self::inherit`]. The tasks end when the file system is dropped.
    pub fn start(&self) {
        let mut holder = self
            .client()
            .cache_metadata(self.mount.options().attr_timeout);
        holder.answer_lock_queries(self.locker.query_handler());
        self.locker.release_inherited();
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

    /// Commits the write-behind log and all files but the hidden ones after an unmount, through an
    /// outage of any length, and stops the background tasks.
    pub async fn shutdown(&self) -> Result<(), Error> {
        let outcome = loop {
            let committed = async {
                self.synchronizer.commit_visible().await?;
                self.synchronizer.fsyncdir(self.mount.options().root).await
            };
            match committed.await {
                Err(error) if error.is_outage() => {
                    tracing::warn!(%error, "unmounted, but still waiting to commit written data");
                    tokio::time::sleep(SHUTDOWN_RETRY_DELAY).await;
                }
                outcome => break outcome,
            }
        };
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

    /// Whether there are submounts or bind mounts of this mount's directories.
    pub fn has_submounts(&self) -> bool {
        self.mount.kernel().has_submounts()
    }

    fn client(&self) -> &Client {
        self.mount.client()
    }

    // Node ids

    /// Chooses the node id and adjusts the timeouts for the reply to a request of `thread` that has
    /// found or created `entry` in the node `parent`.
    ///
    /// The kernel allows only one dentry for a directory. When another mount has moved the
    /// directory, the kernel must therefore move its dentry, which can fail. The directory then
    /// gets an *alias*, a second node id (see [`InodeNumbering::is_alias`]), and the result has
    /// that id in place of the inode number.
    pub fn assign_node(&self, parent: u64, entry: EntryReply, thread: u32) -> EntryReply {
        self.mount
            .path_walks()
            .assign_node(parent, entry, thread, || self.has_submounts())
    }

    /// Returns whether a listing of the node `parent` may give the kernel a dentry for `attr`, and
    /// if so records the dentry's position.
    ///
    /// A directory whose dentry the kernel would have to move is left to a lookup, because only a
    /// repeated lookup reveals that the move has failed. No dentries are given for the entries of
    /// an alias.
    pub fn admit_listed(&self, parent: u64, attr: &Attr) -> bool {
        self.mount.path_walks().admit_listed(parent, attr)
    }

    /// Records that `thread` has sent a request for `node`. If the kernel had to move the dentry of
    /// `node` for that thread, this shows that the move has succeeded.
    pub fn record_request(&self, node: u64, thread: u32) {
        self.mount.path_walks().record_request(node, thread);
    }

    /// Records that the kernel has dropped `node`.
    pub fn forget(&self, node: u64) {
        self.mount.path_walks().forget(node);
    }

    /// Invalidates the real nodes of directories that were changed through an alias (see
    /// [`Self::assign_node`]). The kernel updates only the node through which it made the change,
    /// so the real node would stay outdated. `changed` lists each directory with the name that was
    /// removed from it, if any.
    pub async fn expire_real_nodes(&self, changed: Vec<(InodeId, Option<Vec<u8>>)>) {
        let dirs: Vec<_> = changed.iter().map(|(dir, _)| *dir).collect();
        let names = changed
            .into_iter()
            .filter_map(|(dir, name)| Some(DentryName::new(dir, &name?)))
            .collect();
        self.mount.kernel().expire_entries(names).await;
        self.inodes.recall_attrs(&dirs).await;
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
        self.resolver.lookup(parent, name, caller).await
    }

    /// Returns the attributes of an inode.
    pub async fn getattr(&self, ino: InodeId) -> Result<AttrReply, Error> {
        self.attributes.getattr(ino).await
    }

    /// Like [`Self::getattr`], for a request that the kernel may have sent only to check
    /// permissions.
    ///
    /// The kernel sends the same request for a permission check as for stat(2), and sends several
    /// for each path. The times of a directory that many clients change cannot be cached, so each
    /// of those requests would go to the leader. If `/proc` shows that the caller is in a system
    /// call that returns no attributes, the reply therefore has the current permissions with
    /// possibly outdated times, and a timeout of zero.
    pub async fn getattr_for(&self, ino: InodeId, caller: Caller) -> Result<AttrReply, Error> {
        self.attributes.getattr_for(ino, caller).await
    }

    /// Like [`Self::getattr`], for a request that names the handle `handle`. The kernel sends it
    /// before a read if it has no valid attributes. The request for fstat(2) names no handle.
    pub async fn getattr_of_handle(&self, ino: InodeId, handle: u64) -> Result<AttrReply, Error> {
        match self.files.get(handle) {
            Ok(open) => refresh::getattr_for_read(open.inode(), open.access()).await,
            Err(_) => self.attributes.getattr(ino).await,
        }
    }

    /// Returns the space and inodes that are available at `ino`, which a quota may limit. If the
    /// cluster does not respond promptly, returns the last known values of the inode's subvolume.
    ///
    /// # Errors
    /// No values are known for that subvolume, and the cluster is unreachable. Never fails for the
    /// mount's root.
    pub async fn statfs(&self, ino: InodeId) -> Result<FileSystemSpace, Error> {
        self.attributes.statfs(ino).await
    }

    /// Primes the statfs cache. Call before a new mount is used, so that `df` works if the cluster
    /// becomes unreachable.
    pub async fn prime_statfs_cache(&self) {
        self.attributes.prime_statfs_cache().await;
    }

    /// Returns the `st_blksize` of an inode, in bytes.
    ///
    /// stdio and Python use this value as their buffer size. A program that leaves its buffer to be
    /// flushed at exit never learns that the write has failed. So when space is short, the value is
    /// one page, as on a local disk, and less data can be lost unnoticed.
    pub fn io_block_bytes(&self, attr: &Attr) -> u32 {
        self.attributes.io_block_bytes(attr)
    }

    /// Whether attribute changes of a file are deferred to its commit and so need no RPC.
    pub fn defers_attrs(&self, ino: InodeId) -> bool {
        self.attributes.defers_attrs(ino)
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
        let attempt = self.mount.path_walks().begin_attempt(ino, caller);
        check_not_snapshot(ino)?;
        let AttrReply { attr, .. } = if let Some(size) = size {
            let inode = self.opener.inode_to_truncate(ino, handle, attempt).await?;
            let resize = async {
                self.io.truncate(&inode, handle, size, caller).await?;
                if change != SetAttr::default() {
                    self.attributes
                        .set_other_attrs(ino, change, false, caller)
                        .await?;
                }
                // Reply with the requested size, even if another mount has made the file grow
                // since. The kernel may learn a larger size only after it has dropped its pages. It
                // cannot do that now, because it writes back no pages during a truncation.
                let attr = inode.file().await?.attr();
                Ok(Attr { size, ..attr })
            };
            let attr = inode.kernel_file().truncate(size, resize).await?;
            inode.attr_reply(attr)
        } else {
            // chown(2) with both ids -1 arrives as an empty change, and must clear the set-id bits.
            // But the kernel also sends an empty change before a write to a set-id file, so the
            // request cannot be refused. It clears the bits only if the caller is the owner or
            // root.
            let is_empty = change == SetAttr::default();
            let mut reply = self
                .attributes
                .set_other_attrs(ino, change, is_empty, caller)
                .await?;
            self.inodes.check_attempt(attempt, &reply.attr)?;
            self.inodes
                .prepare_unconditional_reply(&mut reply.attr)
                .await?;
            reply
        };
        // Older kernels adopt the attributes in this reply even if the inode was invalidated since
        // the request. They may be outdated, so the kernel must not cache them.
        let ttl = Duration::ZERO;
        Ok(AttrReply { attr, ttl })
    }

    /// Whether the file of `handle` may have a set-user-id or set-group-id bit. Needs no RPC.
    pub fn has_set_id(&self, handle: u64) -> bool {
        self.io.has_set_id(handle)
    }

    /// Clears the set-id bits of a file that the unprivileged `caller` is about to modify.
    pub async fn clear_set_id(&self, ino: InodeId, caller: Caller) -> Result<(), Error> {
        self.attributes.clear_set_id(ino, caller).await
    }

    /// Returns the target of a symbolic link.
    pub async fn readlink(&self, ino: InodeId) -> Result<Vec<u8>, Error> {
        Ok(self.client().readlink(ino).boxed().await?)
    }

    // Extended attributes

    /// Returns the value of a stored or virtual extended attribute.
    pub async fn getxattr(&self, ino: InodeId, name: &[u8]) -> Result<Vec<u8>, Error> {
        self.xattrs.getxattr(ino, name).await
    }

    /// Returns the names of all stored attributes, each followed by a NUL byte. `trusted.` names
    /// are listed only for root: the kernel protects their values but leaves the names to the file
    /// system.
    pub async fn listxattr(&self, ino: InodeId, caller: Caller) -> Result<Vec<u8>, Error> {
        self.xattrs.listxattr(ino, caller).await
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
        self.xattrs.setxattr(ino, name, value, mode, caller).await
    }

    /// Removes an extended attribute.
    pub async fn removexattr(
        &self,
        ino: InodeId,
        name: &[u8],
        caller: Caller,
    ) -> Result<(), Error> {
        self.xattrs.removexattr(ino, name, caller).await
    }

    // Names

    /// Creates a directory.
    pub async fn mkdir(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        caller: Caller,
    ) -> Result<EntryReply, Error> {
        self.namespace.mkdir(parent, name, mode, caller).await
    }

    /// Creates a symbolic link to `target`.
    pub async fn symlink(
        &self,
        parent: InodeId,
        name: &[u8],
        target: &[u8],
        caller: Caller,
    ) -> Result<EntryReply, Error> {
        self.namespace.symlink(parent, name, target, caller).await
    }

    /// Creates a pipe, socket, device or empty file.
    pub async fn mknod(
        &self,
        parent: InodeId,
        name: &[u8],
        node: MknodOptions,
    ) -> Result<EntryReply, Error> {
        self.namespace.mknod(parent, name, node).await
    }

    /// Adds a hard link. The file's data is committed first.
    pub async fn link(
        &self,
        ino: InodeId,
        parent: InodeId,
        name: &[u8],
    ) -> Result<EntryReply, Error> {
        self.namespace.link(ino, parent, name).await
    }

    /// Removes a name. The file stays usable through its open handles.
    pub async fn unlink(&self, parent: InodeId, name: &[u8], caller: Caller) -> Result<(), Error> {
        self.namespace.unlink(parent, name, caller).await
    }

    /// Removes an empty directory.
    pub async fn rmdir(&self, parent: InodeId, name: &[u8], caller: Caller) -> Result<(), Error> {
        self.namespace.rmdir(parent, name, caller).await
    }

    /// Renames atomically. `from` and `to` are `(directory, name)`. The data of a file is
    /// committed before it moves.
    pub async fn rename(
        &self,
        from: (InodeId, &[u8]),
        to: (InodeId, &[u8]),
        flags: RenameFlags,
        caller: Caller,
    ) -> Result<(), Error> {
        self.namespace.rename(from, to, flags, caller).await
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

    /// Waits until all changes in the write-behind log are durable, and fails if any were lost.
    /// Without write-behind, changes of a directory are durable when their system calls return.
    ///
    /// Only a sync of the mount's root clears the error of a lost log. Otherwise any program that
    /// syncs its own directory would consume the error, and the program whose changes were lost
    /// would never see it. A sync of the root also waits until the data of closed files has been
    /// committed, and that of failed files has been saved in the trash.
    pub async fn fsyncdir(&self, dir: InodeId) -> Result<(), Error> {
        self.synchronizer.fsyncdir(dir).await
    }

    /// Closes a directory handle.
    pub fn releasedir(&self, handle: u64) {
        self.dirs.release(handle);
    }

    // Opening files

    /// Opens a regular file. The handle sees every commit that has finished on any mount (F5).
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
        self.opener.open(ino, mode, caller).await
    }

    /// Creates and opens a regular file, or opens the one that has the name.
    ///
    /// # Errors
    /// The kernel checks no permissions after this call. If another mount has just created the file
    /// and its mode may deny the access, the call fails with ESTALE, so that the kernel looks the
    /// name up and decides. If that file is not committed yet, users other than its owner and root
    /// get EACCES.
    pub async fn create(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        open: OpenMode,
        caller: Caller,
    ) -> Result<(EntryReply, OpenReply), Error> {
        self.opener.create(parent, name, mode, open, caller).await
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
        self.opener.tmpfile(parent, mode, open, caller).await
    }

    // Reading and writing

    /// Reads up to `len` bytes; fewer only at the end of the file.
    pub async fn read(&self, handle: u64, offset: u64, len: usize) -> Result<Vec<Bytes>, Error> {
        self.io.read(handle, offset, len).await
    }

    /// Like [`Self::read`], for the kernel's page cache. A request that has raced with a truncation
    /// may get the removed bytes. Drop the result only after the reply has been sent.
    pub async fn read_pages(
        &self,
        handle: u64,
        offset: u64,
        len: usize,
    ) -> Result<Vec<Bytes>, Error> {
        self.io.read_pages(handle, offset, len).await
    }

    /// Finds the next data or hole at or after `offset`, in whole blocks.
    pub async fn seek(&self, handle: u64, offset: u64, target: Seek) -> Result<u64, Error> {
        self.io.seek(handle, offset, target).await
    }

    /// Like [`Self::write`] if that needs no waiting. Otherwise returns `None` and writes nothing.
    pub fn try_write(
        &self,
        handle: u64,
        offset: WriteOffset,
        data: &[u8],
    ) -> Option<Result<(), Error>> {
        self.io.try_write(handle, offset, data)
    }

    /// Writes all of `data`.
    pub async fn write(&self, handle: u64, offset: WriteOffset, data: &[u8]) -> Result<(), Error> {
        self.io.write(handle, offset, data).await
    }

    /// Records that a write through `handle` was rejected without reaching this file system, so
    /// that fsync(2) and close(2) fail too.
    pub fn fail_handle(&self, handle: u64, error: &Error) {
        self.io.fail_handle(handle, error);
    }

    /// Extends a file, or fills a range with zeros. No space is reserved, but an extension fails if
    /// the quota has no room for it, because programs rely on that before they map a file.
    pub async fn allocate(
        &self,
        handle: u64,
        offset: u64,
        len: u64,
        mode: FallocateMode,
        caller: Caller,
    ) -> Result<(), Error> {
        self.io.allocate(handle, offset, len, mode, caller).await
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
        self.io.copy_range(from, to, len, caller).await
    }

    // Committing and closing

    /// Handles the close of one descriptor: commits the file if `handle` is a writer (F2), then
    /// releases the record locks of `lock_owner`.
    pub async fn flush(&self, handle: u64, lock_owner: u64, caller: Caller) -> Result<(), Error> {
        self.synchronizer.flush(handle, lock_owner, caller).await
    }

    /// Commits all dirty data of the file, whichever handle wrote it, after all logged changes.
    /// Afterwards the caller sees every commit that had finished on any mount before the call (F5).
    pub async fn fsync(&self, handle: u64) -> Result<(), Error> {
        self.synchronizer.fsync(handle).await
    }

    /// Commits the write-behind log and all files but the hidden ones, and reports the failure of any change
    /// whose system call has already returned.
    pub async fn syncfs(&self) -> Result<(), Error> {
        self.synchronizer.syncfs().await
    }

    /// Closes a handle and releases its locks. If the handle is the last writer, also commits the
    /// data that the kernel has written back from shared mappings since the descriptors were
    /// closed.
    pub async fn release(&self, handle: u64) {
        self.synchronizer.release(handle).await;
    }

    /// Closes a handle that no process received because its request was cancelled. If it created or
    /// truncated a hidden file, that is undone.
    pub async fn release_orphan_handle(&self, handle: u64) {
        self.synchronizer.release_orphan_handle(handle).await;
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
        self.locker
            .lock(handle, ino, request, wait, cancelled)
            .await
    }

    /// Returns a lock that conflicts with `request`.
    pub async fn test_lock(
        &self,
        ino: InodeId,
        request: LockRequest,
    ) -> Result<Option<Lock>, Error> {
        self.locker.test_lock(ino, request).await
    }

    /// Commits the file of `handle`, and releases the owner's locks in the range of `request`. For
    /// an exclusive lock, also commits the file's mapped pages, and the files other than hidden
    /// ones that the holder or its descendants have written.
    ///
    /// # Errors
    /// A commit has failed. If it has only missed its deadline, the lock is released in the
    /// background once the data is committed.
    pub async fn unlock(&self, handle: u64, request: LockRequest) -> Result<(), Error> {
        self.locker.unlock(handle, request).await
    }

    // Takeover

    /// Commits every dirty file before another process takes over the mount. No operation may be in
    /// progress. If the cluster is unreachable, the files stay dirty.
    ///
    /// # Errors
    /// EBUSY if a file without a name would be lost, or a hidden file published.
    pub async fn commit_all(&self) -> Result<(), Error> {
        self.synchronizer.commit_all().await?;
        self.locker.wait_for_unlocks().await
    }

    /// Records the names that each open directory has listed, so that the process that takes over
    /// the mount can resume the listings. The records exist until the returned entries are dropped.
    /// No operation may be in progress.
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
        // A server that crashed may have recorded only some of the names of a listing, so its name
        // indexes are not used.
        let mut indexes = if clean_shutdown {
            dir::name_indexes(&records)
        } else {
            BTreeMap::new()
        };
        let mut inodes = BTreeMap::new();
        let mut handles = Vec::new();
        for (record, entry) in records {
            match record {
                CheckpointRecord::Inode { ino, is_dirty } => {
                    drop(inodes.insert(ino, (is_dirty, entry)))
                }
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
                    self.locker.inherit(handle, owner, entry)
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
                    self.attributes.inherit_root(last.directory(ino), entry);
                }
                CheckpointRecord::Space(space) => self.attributes.inherit_space(space, entry),
            }
        }
        for (handle, ino, mut descriptor, entry) in handles {
            let mut state = FileState::Clean;
            if inodes.get(&ino).is_some_and(|(is_dirty, ..)| *is_dirty) {
                descriptor.fail(&Error::DataLost);
                state = FileState::Lost;
            }
            let open = FileHandle::inherited(self.inodes.inherit(ino, state), descriptor.access());
            open.inode().inherit_handle(handle, descriptor, entry);
            self.files.insert(handle, open);
        }
        // The inode records are taken over or dropped last. Until the handles' records have their
        // sticky errors, the inode records are the only evidence of lost data, and must survive
        // another crash.
        for (ino, (is_dirty, entry)) in inodes {
            let inode = self.inodes.get(ino);
            if is_dirty {
                tracing::warn!(
                    ino = ino.0,
                    "uncommitted data was lost with the previous server"
                );
            }
            if let Some(inode) = inode {
                inode.inherit_checkpoint(entry);
            }
        }
    }

    /// Invalidates the attributes and pages of open files that the kernel has cached under a
    /// previous server. Dentries and the attributes of other inodes need no invalidation: they time
    /// out by the end of that server's lease term, and changes by other mounts wait until then.
    pub fn invalidate_after_takeover(&self) {
        for inode in self.inodes.all() {
            inode.kernel_file().expire_attrs();
            inode.kernel_file().catch_up_in_background();
        }
    }
}

impl Drop for FileSystem {
    fn drop(&mut self) {
        self.stop();
    }
}
