//! The file system without FUSE: asynchronous functions on plain types, which can be tested without a mount.
//!
//! Inode numbers are those of the cluster and stay valid for ever. So nothing is kept for inodes that the kernel has
//! only looked up, and its lookup counts and FORGET need no bookkeeping. The kernel is told about changes by others
//! without checking whether it has cached the inode (`coherence`).

pub(crate) mod backend;
pub(crate) mod caller;
pub(crate) mod cancellation;
pub(crate) mod changers;
pub(crate) mod coherence;
mod df;
pub(crate) mod dir;
pub(crate) mod error;
pub(crate) mod file;
pub(crate) mod follow;
pub(crate) mod handles;
pub(crate) mod handover;
pub(crate) mod inode;
pub(crate) mod locks;
pub(crate) mod names;
pub(crate) mod pages;
mod publish;
pub(crate) mod ranges;
pub(crate) mod seen;
pub(crate) mod xattr;

#[cfg(test)]
mod fake;
#[cfg(test)]
mod tests;

use std::{
    num::NonZeroUsize,
    sync::{Arc, OnceLock, atomic::AtomicU64},
    time::Duration,
};

use dfs_client::{NewNode, RenameFlags};
use dfs_common::{Attr, ErrorCode, FileId, FileKind, InodeId, SetAttr, SetTime};
use futures::{StreamExt as _, stream};
use lru::LruCache;
use parking_lot::Mutex;

use backend::{Backend, Outcome};
use coherence::{Coherence, Mark, Reached};
use df::Df;
use error::Error;
use follow::Version;
use handles::Handles;
use handover::HandoverLog;
use inode::{OpenInode, OpenInodes};
use locks::LockOwners;
use names::Names;
use pages::Pages;
pub(crate) use publish::save_regularly;
use seen::Seen;

/// Number of file versions whose partial or complete SHA-256 is cached. Each takes a few hundred
/// bytes.
const SHA256S_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");
/// Number of files remembered to avoid logging a rejected write repeatedly.
const REFUSED_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");
/// Maximum number of write leases acquired concurrently before an unlink or rename.
const HOLDS_MAX: usize = 128;
/// How long rename waits to learn whether a replaced file that is open for writing has other links.
const GONE_TIMEOUT: Duration = Duration::from_secs(1);

/// Options of a mount.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Options {
    /// The inode that is the root of the mount.
    pub(crate) root: InodeId,
    /// Whether modifications of committed files are rejected with EPERM.
    pub(crate) write_once: bool,
    /// Maximum staleness of cached names and attributes; zero disables caching.
    pub(crate) cache_ttl: Duration,
    /// Whether data written by a killed process is committed.
    pub(crate) keeps_killed: bool,
}

/// Attributes, and how long the kernel may cache them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Found {
    pub(crate) attr: Attr,
    pub(crate) ttl: Duration,
}

/// Commit counters of this process.
#[derive(Debug, Default)]
pub(crate) struct Publications {
    pub(crate) done: AtomicU64,
    /// Commits that failed, so that an application got an error or data was lost.
    pub(crate) failed: AtomicU64,
}

/// A mounted file system.
pub(crate) struct Fs<B: Backend> {
    backend: Arc<B>,
    options: Options,
    coherence: Coherence,
    handover_log: HandoverLog,
    inodes: OpenInodes<B>,
    handles: Handles<file::Handle<B>>,
    dirs: Handles<dir::DirStream>,
    pages: Mutex<Pages>,
    listed: Mutex<dir::Listed>,
    seen: Mutex<Seen>,
    /// Names of files created on this mount that are not committed yet.
    pending: Mutex<Names>,
    /// Names of files created on this mount that are still open for writing.
    written: Mutex<Names>,
    sha256s: Mutex<LruCache<FileId, Arc<tokio::sync::Mutex<xattr::Hashed>>>>,
    /// Files for which a write rejected by `write_once` has been logged.
    refused: Mutex<LruCache<InodeId, ()>>,
    lock_owners: Mutex<LockOwners>,
    df: Df,
    publications: Publications,
    /// Major and minor device number of the mount, once known.
    device: OnceLock<(u32, u32)>,
}

impl<B: Backend> Fs<B> {
    pub(crate) fn new(backend: B, options: Options, handover_log: HandoverLog) -> Self {
        Self {
            options,
            coherence: Coherence::new(options.cache_ttl),
            inodes: OpenInodes::new(handover_log.clone(), backend.clock()),
            backend: Arc::new(backend),
            handover_log,
            handles: Handles::new(),
            dirs: Handles::new(),
            pages: Mutex::new(Pages::new()),
            listed: Mutex::new(dir::Listed::new()),
            seen: Mutex::new(Seen::new()),
            pending: Mutex::default(),
            written: Mutex::default(),
            sha256s: Mutex::new(LruCache::new(SHA256S_MAX)),
            refused: Mutex::new(LruCache::new(REFUSED_MAX)),
            lock_owners: Mutex::default(),
            df: Df::default(),
            publications: Publications::default(),
            device: OnceLock::new(),
        }
    }

    /// Sets the device number that the kernel assigned to the mount.
    pub(crate) fn set_device(&self, major: u32, minor: u32) {
        self.device.get_or_init(|| (major, minor));
    }

    /// Whether the process of the thread `pid` has another writable descriptor of a file of this mount.
    fn holds_another(&self, pid: u32, ino: InodeId) -> bool {
        self.device
            .get()
            .is_some_and(|device| caller::holds_another(pid, *device, ino))
    }

    /// Commit counters of this process.
    pub(crate) fn publications(&self) -> &Publications {
        &self.publications
    }

    /// Returns `attr` with any uncommitted changes applied.
    fn patched(&self, attr: Attr) -> Attr {
        match self.inodes.get(attr.ino) {
            Some(inode) => inode.patch(attr).0,
            None => attr,
        }
    }

    /// Computes the TTL of `attr`, which was requested at `seq`. It is zero while the inode has
    /// uncommitted changes or cached handles of another version, because the kernel keeps only one
    /// size per inode.
    pub(crate) fn found(&self, mark: Mark, attr: Attr) -> Found {
        let (attr, has_writer) = match self.inodes.get(attr.ino) {
            Some(inode) => inode.patch(attr),
            None => (attr, false),
        };
        let mut pages = self.pages.lock();
        pages.tell(attr.ino, attr.file_id.filter(|_| !has_writer));
        let is_passing = has_writer || pages.is_mixed(attr.ino, attr.file_id);
        drop(pages);
        let ttl = if is_passing {
            Duration::ZERO
        } else {
            self.coherence.ttl(mark, &[attr.ino])
        };
        Found { attr, ttl }
    }

    /// Maps a kernel inode number to a cluster inode. The kernel's inode 1 is the root of the
    /// mount, which may be a subdirectory.
    pub(crate) fn inode(&self, number: u64) -> InodeId {
        if number == InodeId::ROOT.0 {
            self.options.root
        } else {
            InodeId(number)
        }
    }

    pub(crate) fn coherence(&self) -> &Coherence {
        &self.coherence
    }

    /// Inodes that the kernel can use without a lookup.
    fn reached(&self) -> Reached {
        let mut dirs = self.dirs.map(dir::DirStream::ino);
        dirs.push(self.options.root);
        Reached {
            files: self.inodes.all(),
            dirs,
        }
    }

    /// Drops the cache lease and invalidates the kernel's caches. Returns whether a lease was held.
    pub(crate) fn lose_lease(&self) -> bool {
        self.coherence.lose(&self.reached())
    }

    /// Invalidates the kernel's caches after an operation with an unknown outcome, which may still
    /// take effect later.
    pub(crate) fn doubt(&self) {
        self.coherence.doubt(&self.reached());
    }

    /// Invalidates everything that the kernel cached under a previous server.
    pub(crate) fn take_over_kernel(&self) {
        self.coherence.take_over(&self.reached());
    }

    pub(crate) async fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Found, Error> {
        if let Some(found) = self.seen(parent, name) {
            return Ok(found);
        }
        let mark = self.coherence.mark();
        let attr = self.settled(parent, name).await?;
        self.make_way(&attr).await;
        Ok(self.found(mark, attr))
    }

    /// Looks up a name, retrying while it refers to a file left by a failed create. Such a file
    /// disappears within seconds once the cluster is reachable; until then it may hide a file that
    /// another mount committed under the same name.
    async fn settled(&self, parent: InodeId, name: &[u8]) -> Result<Attr, Error> {
        let mut pause = Duration::from_millis(2);
        loop {
            let attr = self.backend.lookup(parent, name).await?;
            if !self.is_left_behind(&attr) {
                return Ok(attr);
            }
            cancellation::check()?;
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(Duration::from_millis(250));
        }
    }

    /// Whether a file was created by this client, was never committed, and is not open here: its
    /// create or its writer failed, or the create is still in progress. The state resolves as soon
    /// as the cluster is reachable.
    fn is_left_behind(&self, attr: &Attr) -> bool {
        attr.kind == FileKind::File && attr.file_id.is_none() && self.inodes.get(attr.ino).is_none()
    }

    /// Runs `create`, which needs an unused name. If a file left by a failed create has the name,
    /// waits for it to disappear and retries once.
    async fn occupy<T, F>(
        &self,
        parent: InodeId,
        name: &[u8],
        act: impl Fn() -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Outcome<T>>,
    {
        match act().await {
            Err(error) if error.code == ErrorCode::AlreadyExists => {}
            outcome => return Ok(outcome?),
        }
        match self.settled(parent, name).await {
            Err(error) if !error.is_not_found() => Err(error),
            Ok(_) | Err(_) => {
                cancellation::check()?;
                Ok(act().await?)
            }
        }
    }

    /// Returns the attributes of an inode. With `handle`, the size is that of the version the
    /// handle reads.
    pub(crate) async fn getattr(&self, ino: InodeId, handle: Option<u64>) -> Result<Found, Error> {
        if let Some(found) = self.coherence.dir(ino) {
            if ino == self.options.root {
                self.know_root(&found.attr);
            }
            return Ok(found);
        }
        if ino == self.options.root {
            return self.getattr_root().await;
        }
        let mark = self.coherence.mark();
        let open = self.inodes.get(ino);
        let live_age_max = self.options.cache_ttl.min(Duration::from_secs(1));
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
                        self.claim(ino).await;
                    }
                    let attr = open
                        .as_ref()
                        .and_then(|inode| inode.orphan_attr())
                        .ok_or(error)?;
                    // No other mount can change an unlinked inode. Without a cached size, the
                    // kernel would send GETATTR before each read.
                    let found = self.found(mark, attr);
                    return Ok(match self.version_of(handle).await {
                        Some(version) => self.of_version(found, &version).await,
                        None => found,
                    });
                }
                Err(error) => return Err(error),
            },
        };
        match self.version_of(handle).await {
            Some(version) => Ok(self.of_version(self.found(mark, attr), &version).await),
            None => {
                self.make_way(&attr).await;
                Ok(self.found(mark, attr))
            }
        }
    }

    /// Adjusts attributes for a reader of `version`. The kernel requests the size before each read,
    /// so this is where the reader advances to a newer version that only extends its own. Otherwise
    /// it keeps the size of its version.
    async fn of_version(&self, mut found: Found, version: &Version<B::Reader>) -> Found {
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
            self.make_way(&found.attr).await;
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
            self.pages.lock().tell(ino, None);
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
    pub(crate) fn postpones_attrs(&self, ino: InodeId) -> bool {
        self.inodes
            .get(ino)
            .is_some_and(|inode| inode.is_unpublished_writer())
    }

    /// Changes attributes and size. `handle` is set for ftruncate(2).
    pub(crate) async fn setattr(
        &self,
        ino: InodeId,
        handle: Option<u64>,
        size: Option<u64>,
        change: SetAttr,
    ) -> Result<Found, Error> {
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
            return Ok(self.found(self.coherence.mark(), attr));
        }
        let mark = self.coherence.mark();
        match self.backend.setattr(ino, change).await.map_err(Error::from) {
            Ok(attr) => {
                self.make_way(&attr).await;
                let found = self.found(mark, attr.clone());
                self.coherence.changed_here(ino);
                if let Some(inode) = &open {
                    inode.refresh(&attr, change.mtime.is_some());
                }
                Ok(found)
            }
            Err(error) if error.is_not_found() => {
                let attr = open.as_ref().and_then(|inode| inode.change_orphan(change));
                Ok(Found {
                    attr: attr.ok_or(error)?,
                    ttl: Duration::ZERO,
                })
            }
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn readlink(&self, ino: InodeId) -> Result<Vec<u8>, Error> {
        Ok(self.backend.readlink(ino).await?)
    }

    pub(crate) async fn mkdir(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        owner: (u32, u32),
    ) -> Result<Found, Error> {
        let mark = self.coherence.mark();
        let attr = self
            .occupy(parent, name, || {
                self.backend
                    .mkdir(parent, name, mode & 0o7777, owner.0, owner.1)
            })
            .await?;
        Ok(self.made(mark, parent, attr))
    }

    pub(crate) async fn symlink(
        &self,
        parent: InodeId,
        name: &[u8],
        target: &[u8],
        owner: (u32, u32),
    ) -> Result<Found, Error> {
        let mark = self.coherence.mark();
        let attr = self
            .occupy(parent, name, || {
                self.backend.symlink(parent, name, target, owner.0, owner.1)
            })
            .await?;
        Ok(self.made(mark, parent, attr))
    }

    /// Creates a pipe, socket, device or empty file.
    pub(crate) async fn mknod(
        &self,
        parent: InodeId,
        name: &[u8],
        node: NewNode,
    ) -> Result<Found, Error> {
        let mark = self.coherence.mark();
        let attr = self
            .occupy(parent, name, || self.backend.mknod(parent, name, node))
            .await?;
        Ok(self.made(mark, parent, attr))
    }

    /// Records a new entry in `parent` and builds the reply.
    fn made(&self, mark: Mark, parent: InodeId, attr: Attr) -> Found {
        self.coherence.changed_here(parent);
        self.found(mark, attr)
    }

    /// Adds a hard link.
    pub(crate) async fn link(
        &self,
        ino: InodeId,
        parent: InodeId,
        name: &[u8],
    ) -> Result<Found, Error> {
        let mark = self.coherence.mark();
        let attr = self
            .occupy(parent, name, || self.backend.link(ino, parent, name))
            .await?;
        // The mount does not track the names of files with several links.
        self.inodes.distrust();
        self.written.lock().settle(ino);
        if let Some(inode) = self.inodes.get(ino) {
            inode.lost_name(false);
        }
        self.make_way(&attr).await;
        let found = self.made(mark, parent, attr);
        self.coherence.changed_here(ino);
        Ok(found)
    }

    /// Acquires write leases before a name is removed, because it may be the last name of a file
    /// that is open for writing here, and the cluster keeps an unlinked file only while it has a
    /// write lease. There may be thousands of such files, so the leases are acquired concurrently.
    async fn hold_written(&self) {
        let hold = |inode: Arc<OpenInode<B>>| async move {
            // An error must not fail the removal. The file's next write reports it.
            match inode.hold(&*self.backend).await {
                Ok(()) => {}
                // Another mount has removed the file, so later removals can skip it.
                Err(error) if error.is_not_found() => inode.lost_name(true),
                Err(error) => {
                    tracing::debug!(ino = inode.ino.0, %error, "cannot acquire the write lease of an open file")
                }
            }
        };
        stream::iter(self.inodes.unheld())
            .for_each_concurrent(HOLDS_MAX, hold)
            .await;
    }

    pub(crate) async fn unlink(&self, parent: InodeId, name: &[u8]) -> Result<(), Error> {
        self.hold_written().await;
        cancellation::check()?;
        let mark = self.coherence.mark();
        let (left, dir) = self.backend.unlink(parent, name).await?;
        self.coherence.dir_changed_here(parent, Some(mark), dir);
        self.unsee(parent, name);
        self.inodes.distrust();
        self.pending.lock().remove(parent, name);
        self.written.lock().remove(parent, name);
        if let Some(inode) = self.inodes.get(left.ino) {
            inode.lost_name(left.nlink == 0);
        }
        Ok(())
    }

    pub(crate) async fn rmdir(&self, parent: InodeId, name: &[u8]) -> Result<(), Error> {
        self.backend.rmdir(parent, name).await?;
        self.coherence.changed_here(parent);
        self.coherence.dir_moved_here();
        self.unsee(parent, name);
        Ok(())
    }

    pub(crate) async fn rename(
        &self,
        from: (InodeId, &[u8]),
        to: (InodeId, &[u8]),
        flags: RenameFlags,
    ) -> Result<(), Error> {
        if !flags.no_replace && !flags.exchange {
            self.hold_written().await;
            cancellation::check()?;
        }
        self.occupy(to.0, to.1, || {
            self.backend.rename(from.0, from.1, to.0, to.1, flags)
        })
        .await?;
        for (dir, name) in [from, to] {
            self.coherence.changed_here(dir);
            self.unsee(dir, name);
        }
        self.coherence.dir_moved_here();
        self.coherence.renamed_here(to.0, to.1);
        if flags.exchange {
            self.coherence.renamed_here(from.0, from.1);
        }
        self.inodes.distrust();
        self.pending.lock().rename(from, to, flags.exchange);
        let replaced = self.written.lock().rename(from, to, flags.exchange);
        self.lost_name(replaced).await;
        Ok(())
    }

    /// Handles the loss of the name by which this mount knows `ino`. Another mount may have renamed
    /// the file, so only the cluster knows whether a link remains. If none does, nothing needs to
    /// be committed.
    async fn lost_name(&self, ino: Option<InodeId>) {
        if let Some(inode) = ino.and_then(|ino| self.inodes.get(ino)) {
            inode.lost_name(false);
            // On timeout, the next commit finds out.
            let answer = tokio::time::timeout(GONE_TIMEOUT, self.is_gone(inode.ino)).await;
            if matches!(answer, Ok(Ok(true))) {
                inode.lost_name(true);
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
